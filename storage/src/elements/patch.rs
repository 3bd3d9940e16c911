//! What a change does to elements, as one row: it travels, is accepted and is stored as a whole.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::floors::is_floor;
use super::{Clearing, Elements, Kind, Place};
use crate::varint;
use crate::version::{Hlc, UnixMillis, Version};

/// No element, but a word to whoever reads the patch.
const OLDER: Place = Place { kind: Kind::Head, at: u128::MAX };

/// Rows of elements, most of which have the version of the row that brings them. Encoded:
///
/// ```text
/// { kind u8 | place u128 BE | 0: a deletion ∣ 1 + length of content varint | content }
/// ```
/// The content is the length of the name (varint), the name, and the value; of a deadline the Unix time in milliseconds, of a floor how
/// far it reaches (u64 BE; in streams as [`Clearing::content`] has it), and at [`OLDER`] the version that all elements behind it have (hlc u64 BE, node u64 BE).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Patch(Vec<u8>);

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatchedElement<'a> {
    pub place: Place,
    pub version: Version,
    /// `None`: it is deleted.
    pub content: Option<&'a [u8]>,
}

impl Patch {
    /// All rows of `elements`, to be brought by a row of their newest version.
    pub(crate) fn of(elements: &Elements) -> Patch {
        let (mut patch, mut last) = (Patch(Vec::with_capacity(elements.bytes())), elements.newest());
        let mut rows: Vec<_> = elements.rows().collect();
        rows.sort_by_key(|(_, version, _)| Reverse(*version));
        for (place, version, content) in rows {
            if std::mem::replace(&mut last, version) != version {
                patch.older(version);
            }
            patch.place(place);
            varint::put(&mut patch.0, content.map_or(0, |content| content.len() as u64 + 1));
            patch.0.extend_from_slice(content.unwrap_or_default());
        }
        patch
    }

    /// Whether it says nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The places it says something of.
    pub fn places(&self) -> BTreeSet<Place> {
        Patch::read(&self.0, Version::ZERO).unwrap_or_default().iter().map(|element| element.place).collect()
    }

    /// There is an element at `place`.
    pub fn put(&mut self, place: Place, name: &[u8], value: &[u8]) {
        self.0.reserve(2 * size_of::<Place>() + name.len() + value.len());
        self.place(place);
        let name_bytes = name.len() as u64;
        varint::put(&mut self.0, (varint::length(name_bytes) + name.len() + value.len() + 1) as u64);
        varint::put(&mut self.0, name_bytes);
        self.0.extend_from_slice(name);
        self.0.extend_from_slice(value);
    }

    /// All expire at `at`, or never.
    pub fn expire(&mut self, at: Option<UnixMillis>) {
        self.place(Place::DEADLINE);
        varint::put(&mut self.0, if at.is_some() { 9 } else { 0 });
        self.0.extend(at.into_iter().flat_map(|at| at.0.to_be_bytes()));
    }

    /// All that was pushed up to `reach` is gone: see [`Elements::floor_above`](super::Elements::floor_above).
    pub fn raise_floor(&mut self, floor: Place, reach: u64) {
        self.place(floor);
        varint::put(&mut self.0, 9);
        self.0.extend_from_slice(&reach.to_be_bytes());
    }

    /// All that `clearing` covers is gone.
    pub fn clear(&mut self, clearing: &Clearing) {
        self.place(clearing.floor);
        let content = clearing.content();
        varint::put(&mut self.0, content.len() as u64 + 1);
        self.0.extend_from_slice(&content);
    }

    /// What is added from now on has this version, which is older than that of the row.
    pub fn older(&mut self, version: Version) {
        self.place(OLDER);
        varint::put(&mut self.0, 17);
        self.0.extend_from_slice(&version.hlc.0.to_be_bytes());
        self.0.extend_from_slice(&version.node.to_be_bytes());
    }

    /// There is none.
    pub fn delete(&mut self, place: Place) {
        self.place(place);
        self.0.push(0);
    }

    fn place(&mut self, place: Place) {
        place.put(&mut self.0);
    }

    /// The encoded form.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// What `bytes` say, brought by a row of `version`; `None` if they are no patch.
    pub fn read(bytes: &[u8], mut version: Version) -> Option<Vec<PatchedElement<'_>>> {
        let (mut elements, mut rest) = (Vec::new(), bytes);
        while !rest.is_empty() {
            let (&kind, after) = rest.split_first()?;
            let (at, after) = after.split_first_chunk::<16>()?;
            let place = Place { kind: Kind::of_code(kind)?, at: u128::from_be_bytes(*at) };
            let (content, after) = take_content(place, after)?;
            rest = after;
            if place == OLDER {
                let (hlc, node) = content?.split_first_chunk()?;
                let node = u64::from_be_bytes(node.try_into().ok()?);
                version = version.min(Version { hlc: Hlc(u64::from_be_bytes(*hlc)), node });
            } else {
                elements.push(PatchedElement { place, version, content });
            }
        }
        Some(elements)
    }
}

/// What `bytes` say of `place`, behind its length + 1, or 0 for a deletion; and what follows. `None` if it is no content.
pub(crate) fn take_content(place: Place, bytes: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
    let (length, after) = varint::take(bytes)?;
    let length = usize::try_from(length).ok()?;
    let (content, after) = after.split_at_checked(length.saturating_sub(1))?;
    let is_head = || if place == OLDER { content.len() == 16 } else { is_floor(place, content) };
    let is_well = length == 0 || place.kind == Kind::Head && is_head() || is_content(content);
    (is_well && !place.is_beyond_strings()).then_some(((length > 0).then_some(content), after))
}

/// Whether these are the length of a name, and at least as many bytes.
fn is_content(content: &[u8]) -> bool {
    varint::take(content).is_some_and(|(name, rest)| rest.len() as u64 >= name)
}
