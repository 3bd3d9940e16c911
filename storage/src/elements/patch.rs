//! Element patches. A *patch* holds all element writes of one command in a single row, so that replicas
//! receive, accept and store those writes atomically.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::element::{Element, split_content};
use super::watermarks::is_valid_watermark;
use super::{ElementId, ElementKind, Elements, StreamTrim};
use crate::varint;
use crate::version::{Hlc, UnixMillis, Version};

/// A reserved ID that belongs to no element. A patch entry with this ID sets the version of the entries that
/// follow it.
const VERSION_DIRECTIVE: ElementId = ElementId { kind: ElementKind::Metadata, raw: u128::MAX };

/// The initial capacity of a patch, which is enough for most commands. Growing a buffer in small steps would
/// cost more than encoding the patch.
const TYPICAL_BYTES: usize = 256;
/// The initial capacity of a decoded patch.
const TYPICAL_ENTRY_COUNT: usize = 8;

/// A list of entries, each of which writes or deletes one element. An entry has the version of the row that
/// carries the patch, unless it follows a `VERSION_DIRECTIVE`. Each entry is encoded as follows:
///
/// ```text
/// kind u8 | ID u128 BE | varint: (length of content + 1), or 0 for a deletion | content
/// ```
///
/// An element's content is the length of the name (varint), the name, and the value. The content of the entry
/// that sets the collection's expiry is a Unix time in milliseconds. The content of a trim watermark is its
/// position (u64 BE; for streams, see `StreamTrim::content`). The content of a `VERSION_DIRECTIVE` is the
/// version of all following entries (hlc u64 BE, node u64 BE). `BE` means big-endian.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Patch(Vec<u8>);

/// One entry of a [`Patch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatchedElement<'a> {
    pub id: ElementId,
    pub version: Version,
    /// `None` for a tombstone.
    pub content: Option<&'a [u8]>,
}

impl Patch {
    /// Creates a patch with all rows of `elements`. The row that carries the patch must have the version
    /// `elements.newest_version()`.
    pub(crate) fn from_elements(elements: &Elements) -> Patch {
        let (mut patch, mut current_version) =
            (Patch(Vec::with_capacity(elements.bytes())), elements.newest_version());
        let mut rows: Vec<_> = elements.rows().collect();
        rows.sort_by_key(|(_, version, _)| Reverse(*version));
        for (id, version, content) in rows {
            if std::mem::replace(&mut current_version, version) != version {
                patch.set_version(version);
            }
            patch.put_entry(id, content);
        }
        patch
    }

    /// Returns a copy of the patch `encoded` that sets the collection's expiry to `expiry`, replacing any
    /// expiry that `encoded` sets.
    ///
    /// # Panics
    /// If `encoded` is malformed.
    pub fn with_expiry(encoded: &[u8], expiry: Option<UnixMillis>) -> Patch {
        let mut patch = Patch(Vec::with_capacity(encoded.len() + 2 * size_of::<ElementId>()));
        patch.set_expiry(expiry);
        let mut current_version = Version { hlc: Hlc(u64::MAX), node: u64::MAX };
        let entries = Patch::decode(encoded, current_version).expect("the patch is valid");
        for entry in entries.iter().filter(|entry| entry.id != ElementId::EXPIRY) {
            if std::mem::replace(&mut current_version, entry.version) != entry.version {
                patch.set_version(entry.version);
            }
            patch.put_entry(entry.id, entry.content);
        }
        patch
    }

    /// Adds an entry with the [encoded](Element::content) `content`, or a deletion if that is `None`.
    pub(crate) fn put_entry(&mut self, id: ElementId, content: Option<&[u8]>) {
        self.put_id(id);
        varint::put(&mut self.0, content.map_or(0, |content| content.len() as u64 + 1));
        self.0.extend_from_slice(content.unwrap_or_default());
    }

    /// Whether the patch has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets `element`, with its attributes. Its version is ignored.
    pub fn put_element(&mut self, element: &Element) {
        self.put_entry(element.id, Some(&element.content));
    }

    /// The length of the encoded form.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// The element IDs that the patch affects.
    pub fn ids(&self) -> BTreeSet<ElementId> {
        Patch::decode(&self.0, Version::ZERO).unwrap_or_default().iter().map(|element| element.id).collect()
    }

    /// Adds an entry that writes the element `id`.
    pub fn put(&mut self, id: ElementId, name: &[u8], value: &[u8]) {
        self.put_id(id);
        self.0.reserve(size_of::<ElementId>() + name.len() + value.len());
        let name_len = name.len() as u64;
        varint::put(&mut self.0, (varint::length(name_len) + name.len() + value.len() + 1) as u64);
        varint::put(&mut self.0, name_len);
        self.0.extend_from_slice(name);
        self.0.extend_from_slice(value);
    }

    /// Sets the collection's expiry; `None` removes it.
    pub fn set_expiry(&mut self, expiry: Option<UnixMillis>) {
        self.put_id(ElementId::EXPIRY);
        varint::put(&mut self.0, if expiry.is_some() { 9 } else { 0 });
        self.0.extend(expiry.into_iter().flat_map(|expiry| expiry.0.to_be_bytes()));
    }

    /// Advances the list's trim watermark `watermark_id` to the position `up_to`. Each such watermark belongs
    /// to one actor (one run of a node's process) and one end of the list. The watermark deletes the elements
    /// that its actor has pushed at positions from [`LIST_MIDDLE`](super::LIST_MIDDLE) outward to `up_to`.
    /// See [`Elements::list_watermark_after_pop`](super::Elements::list_watermark_after_pop).
    pub fn trim_list(&mut self, watermark_id: ElementId, up_to: u64) {
        self.put_id(watermark_id);
        varint::put(&mut self.0, 9);
        self.0.extend_from_slice(&up_to.to_be_bytes());
    }

    /// Advances a stream's trim watermark, deleting the elements that `trim` covers.
    pub fn trim_stream(&mut self, trim: &StreamTrim) {
        self.put_id(trim.watermark_id);
        let content = trim.content();
        varint::put(&mut self.0, content.len() as u64 + 1);
        self.0.extend_from_slice(&content);
    }

    /// Assigns `version` to all entries that are added after this call. `version` must be older than the
    /// version of the row that carries the patch.
    pub fn set_version(&mut self, version: Version) {
        self.put_id(VERSION_DIRECTIVE);
        varint::put(&mut self.0, 17);
        self.0.extend_from_slice(&version.hlc.0.to_be_bytes());
        self.0.extend_from_slice(&version.node.to_be_bytes());
    }

    /// Adds an entry that deletes the element `id`.
    pub fn delete(&mut self, id: ElementId) {
        self.put_id(id);
        self.0.push(0);
    }

    fn put_id(&mut self, id: ElementId) {
        if self.0.capacity() == 0 {
            self.0.reserve(TYPICAL_BYTES);
        }
        id.put(&mut self.0);
    }

    /// The encoded form.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Decodes a patch. `version` is the version of the row that carries it. Returns `None` if `bytes` is
    /// malformed.
    pub fn decode(bytes: &[u8], mut version: Version) -> Option<Vec<PatchedElement<'_>>> {
        let (mut elements, mut remaining) = (Vec::with_capacity(TYPICAL_ENTRY_COUNT), bytes);
        while !remaining.is_empty() {
            let (&kind, tail) = remaining.split_first()?;
            let (raw, tail) = tail.split_first_chunk::<16>()?;
            let id = ElementId { kind: ElementKind::from_code(kind)?, raw: u128::from_be_bytes(*raw) };
            let (content, tail) = take_content(id, tail)?;
            remaining = tail;
            if id == VERSION_DIRECTIVE {
                let (hlc, node) = content?.split_first_chunk()?;
                let node = u64::from_be_bytes(node.try_into().ok()?);
                version = version.min(Version { hlc: Hlc(u64::from_be_bytes(*hlc)), node });
            } else {
                elements.push(PatchedElement { id, version, content });
            }
        }
        Some(elements)
    }
}

/// Parses the content of the element `id` from the front of `bytes`. The content is preceded by a varint,
/// which is the content's length plus 1, or 0 for a tombstone. Returns the content and the remaining bytes,
/// or `None` if the content is malformed.
pub(super) fn take_content(id: ElementId, bytes: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
    let (length, tail) = varint::take(bytes)?;
    let length = usize::try_from(length).ok()?;
    let (content, tail) = tail.split_at_checked(length.saturating_sub(1))?;
    let is_valid_metadata =
        || if id == VERSION_DIRECTIVE { content.len() == 16 } else { is_valid_watermark(id, content) };
    let is_valid = length == 0
        || id.kind == ElementKind::Metadata && is_valid_metadata()
        || split_content(content).is_some();
    is_valid.then_some(((length > 0).then_some(content), tail))
}
