//! Records: the newest row of every cell of one key, in one allocation.
//!
//! The row cache holds records, reads return them, and replicas exchange and merge them. A record is kept in
//! its encoded form even in memory, so passing it on costs only a reference count update or a single copy. In
//! the following layout, the numbers after `flags` are bit values, and brackets enclose optional fields:
//!
//! ```text
//! flags: u8 (1 register, 2 tombstone, 4 expiry, 8 siblings, 16 and 32 string encoding) | counter cells: u16
//! [register version: hlc u64, node u64] [expiry ms: u64]
//! counter cells × { actor u64, version (hlc, node), base (hlc, node), sum i64 }      by ascending actor
//! [sibling cells, see record/siblings.rs]
//! value bytes to the end
//! ```
//! This encoding is called the record's *head*. A collection's elements are held separately ([`Elements`]),
//! because they are numerous and change individually.
//!
//! All integers are little-endian. A tombstone with an expiry is a *swept* row: its value has expired, and
//! the expiry sweeper has removed the value to free its space. Such a row keeps the version and the expiry of
//! the original row.

use std::sync::{Arc, OnceLock};

use crate::elements::{ElementId, Elements};
use crate::key::Projection;
use crate::row::{Body, Cell, Row, StringEncoding};
use crate::version::{Hlc, UnixMillis, Version};

mod builder;
mod effective_expiry;
mod elements;
mod paged;
mod rows;
mod siblings;
mod summary;
#[cfg(test)]
mod tests;
mod view;
mod visibility;

pub use builder::RecordBuilder;
pub(crate) use effective_expiry::EffectiveExpiry;
use elements::{decode_elements, encode_elements};
pub(crate) use paged::SnapshotId;
pub use siblings::{LiveSibling, SiblingCell, SiblingState};
pub use view::{ValueView, parse_integer};

const REGISTER_FLAG: u8 = 1;
const TOMBSTONE_FLAG: u8 = 2;
const EXPIRY_FLAG: u8 = 4;
const SIBLINGS_FLAG: u8 = 8;
/// The first byte of an encoded record with elements, whose format is described in `record/elements.rs`. This
/// byte takes the place of the flags byte. The two cannot be confused, because no flag has the value 64.
const ELEMENTS_MARKER: u8 = 64;
/// The position of the two bits of the string encoding in the flags byte.
const ENCODING_SHIFT: u32 = 4;
/// Length of the flags byte plus the number of counter cells.
const HEADER_BYTES: usize = 3;
const COUNTER_BYTES: usize = 48;

/// The newest row of every cell of one key. Cheap to clone; immutable.
#[derive(Clone, Default)]
pub struct Record {
    /// The encoded record without its elements.
    head: Option<SharedBytes>,
    /// The key's collection elements.
    elements: Option<Arc<Collection>>,
}

/// The elements of a record, with cached values that are derived from them. Besides the elements of a Redis
/// collection, the elements can be pieces of a string: the *chunks* of a long string that was modified in
/// place, or each actor's additions to a HyperLogLog.
#[derive(Default)]
pub(crate) struct Collection {
    elements: Elements,
    /// The encoded record, computed on first use.
    encoded: OnceLock<Vec<u8>>,
    /// The string assembled from the register and the chunks or HyperLogLog additions. It is computed when a
    /// reader first needs the whole string.
    string: OnceLock<Option<Vec<u8>>>,
    /// Set if the record is an unmodified snapshot of a paged collection.
    snapshot_id: Option<SnapshotId>,
}

/// A collection is cloned in order to be modified, so the cached encoding and string are not copied.
impl Clone for Collection {
    fn clone(&self) -> Collection {
        Collection::from(self.elements.clone())
    }
}

impl From<Elements> for Collection {
    fn from(elements: Elements) -> Collection {
        Collection { elements, encoded: OnceLock::new(), string: OnceLock::new(), snapshot_id: None }
    }
}

impl Collection {
    /// Mutable access to the elements. Invalidates the cached encoding and string.
    pub(crate) fn elements_mut(&mut self) -> &mut Elements {
        (self.encoded, self.string, self.snapshot_id) = (OnceLock::new(), OnceLock::new(), None);
        &mut self.elements
    }

    pub(crate) fn elements(&self) -> &Elements {
        &self.elements
    }
}

/// An encoded record, which occupies `bytes[start..]`. The row cache stores the key in `bytes[..start]`, so
/// that an entry needs only one allocation.
#[derive(Clone)]
struct SharedBytes {
    bytes: Arc<[u8]>,
    start: usize,
}

impl PartialEq for Record {
    fn eq(&self, other: &Record) -> bool {
        let shares_elements =
            self.elements.as_ref().map(Arc::as_ptr) == other.elements.as_ref().map(Arc::as_ptr);
        self.head() == other.head() && (shares_elements || self.elements() == other.elements())
    }
}

impl Eq for Record {}

/// The encoded form.
impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        self.encoded()
    }
}

/// The newest row of a key's *register*, the cell that holds the key's string value or tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Register<'a> {
    pub version: Version,
    /// The time from which the value counts as deleted.
    pub expiry: Option<UnixMillis>,
    /// The value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The encoding that `OBJECT ENCODING` reports for the string, if it cannot be inferred from the bytes.
    pub encoding: Option<StringEncoding>,
}

impl<'a> Register<'a> {
    /// Converts `row` to a `Register`; `None` if it is not a register row.
    pub(crate) fn from_row(row: &Row<'a>) -> Option<Register<'a>> {
        if row.cell == Cell::Register { Register::new(row.version, row.expiry, row.body) } else { None }
    }

    /// A register with `body`; `None` if `body` is not valid for a register.
    pub(crate) fn new(version: Version, expiry: Option<UnixMillis>, body: Body<'a>) -> Option<Register<'a>> {
        let (value, encoding) = match body {
            Body::Value(bytes) => (Some(bytes), None),
            Body::ValueWithEncoding(encoding, bytes) => (Some(bytes), Some(encoding)),
            Body::Tombstone => (None, None),
            Body::Counter { .. } | Body::Siblings { .. } => return None,
        };
        Some(Register { version, expiry, value, encoding })
    }

    /// Whether the row has expired at `now`. A swept row always counts as expired, even if `now` is behind
    /// the clock of the node that swept it.
    pub fn is_expired(&self, now: UnixMillis) -> bool {
        self.is_swept() || self.expiry.is_some_and(|expiry| expiry <= now)
    }

    /// Whether this is a row that expired and whose value was freed.
    pub fn is_swept(&self) -> bool {
        self.expiry.is_some() && self.value.is_none()
    }

    /// Whether `other` replaces `self` in a merge. That is the case if `other` is newer, or if both are the
    /// same row and the expiry sweeper has freed the value in `self` but not in `other`.
    ///
    /// Preferring the value to its swept tombstone is deliberate. Readers see no difference, because the
    /// value has expired. But if a wrong clock caused the row to be swept too early, this rule allows the
    /// value to be restored from a replica that still has it.
    pub(crate) fn is_superseded_by(&self, other: &Register<'_>) -> bool {
        self.version < other.version
            || self.version == other.version && self.is_swept() && other.value.is_some()
    }
}

/// The newest row of one counter cell of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CounterCell {
    /// The actor that owns the cell.
    pub actor: u64,
    pub version: Version,
    /// The register version that the sum is relative to.
    pub base: Version,
    /// The sum of the increments that the actor has applied on top of that register version.
    pub sum: i64,
}

/// The error that [`Record::decode`] returns for corrupt or malicious input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed record")]
pub struct MalformedRecord;

impl Record {
    /// The record of a key that has no rows.
    pub const ABSENT: Record = Record { head: None, elements: None };

    /// A record that consists of one register row.
    pub fn from_register(version: Version, expiry: Option<UnixMillis>, value: Option<&[u8]>) -> Record {
        Register { version, expiry, value, encoding: None }.to_record()
    }

    /// A record that consists of `row` alone.
    pub fn from_row(row: &Row<'_>) -> Record {
        if let Some(register) = Register::from_row(row) {
            return register.to_record();
        }
        let mut builder = RecordBuilder::default();
        builder.add(row);
        builder.build()
    }

    /// Whether the key has no rows. A key that has a tombstone is not absent, because a tombstone is a row.
    pub fn is_absent(&self) -> bool {
        self.head.is_none() && self.elements.is_none()
    }

    /// The encoded form; empty for [`Record::ABSENT`].
    pub fn encoded(&self) -> &[u8] {
        match &self.elements {
            None => self.head(),
            Some(collection) => {
                collection.encoded.get_or_init(|| encode_elements(self.head(), &collection.elements))
            }
        }
    }

    /// Approximate size of the encoded form.
    pub fn bytes(&self) -> usize {
        self.head().len() + self.elements().map_or(0, Elements::bytes)
    }

    /// The encoded form without the elements.
    pub(crate) fn head(&self) -> &[u8] {
        self.head.as_ref().and_then(|shared| shared.bytes.get(shared.start..)).unwrap_or_default()
    }

    /// The key's elements, if any were written after its register row. If the key also has a live string,
    /// clients see the string and not the collection.
    pub fn elements(&self) -> Option<&Elements> {
        self.elements.as_ref().map(|collection| &collection.elements)
    }

    /// Reduces the record to the elements that `projection` requests.
    #[must_use]
    pub(crate) fn project(self, projection: Projection<'_>) -> Record {
        match (projection, self.elements()) {
            (Projection::Elements(ids), Some(elements)) => {
                let elements = elements.projection(ElementId::decode_all(ids));
                self.with_elements(elements)
            }
            _ => self,
        }
    }

    /// Replaces the record's elements. All of `elements` must be newer than the register.
    #[must_use]
    pub(crate) fn with_elements(self, elements: Elements) -> Record {
        self.with_collection((!elements.is_empty()).then(|| Arc::new(Collection::from(elements))))
    }

    /// The reference-counted pointer to the elements, through which another record can share them.
    pub(crate) fn collection(&self) -> Option<&Arc<Collection>> {
        self.elements.as_ref()
    }

    /// Replaces the record's elements with those of another record, which must have the same register.
    pub(crate) fn with_collection(self, elements: Option<Arc<Collection>>) -> Record {
        Record { head: self.head, elements }
    }

    /// Creates a record from the encoding in `bytes[start..]`. The bytes are not validated, so they must have
    /// been produced by this crate. Returns [`Record::ABSENT`] if that range is empty.
    pub(crate) fn from_shared(bytes: &Arc<[u8]>, start: usize) -> Record {
        if start >= bytes.len() {
            return Record::ABSENT;
        }
        Record { head: Some(SharedBytes { bytes: Arc::clone(bytes), start }), elements: None }
    }

    pub(crate) fn from_bytes(bytes: Arc<[u8]>) -> Record {
        Record { head: Some(SharedBytes { bytes, start: 0 }), elements: None }
    }

    /// Decodes a record, validating everything that the accessors rely on.
    pub fn decode(bytes: &[u8]) -> Result<Record, MalformedRecord> {
        let Some(&flags) = bytes.first() else { return Ok(Record::ABSENT) };
        if flags == ELEMENTS_MARKER {
            return decode_elements(bytes).ok_or(MalformedRecord);
        }
        let encoding = StringEncoding::from_code(flags >> ENCODING_SHIFT).ok_or(MalformedRecord)?;
        let has_valid_flags = flags & REGISTER_FLAG != 0 || flags & (TOMBSTONE_FLAG | EXPIRY_FLAG) == 0;
        let record = Record::from_bytes(Arc::from(bytes));
        if flags & SIBLINGS_FLAG != 0 {
            record.check_siblings()?;
        }
        let Some(value_offset) = record.value_offset() else { return Err(MalformedRecord) };
        let has_value = flags & (REGISTER_FLAG | TOMBSTONE_FLAG) == REGISTER_FLAG;
        let is_sorted_by_actor = record.counters().is_sorted_by(|a, b| a.actor < b.actor);
        let has_valid_length = bytes.len() == value_offset || (has_value && bytes.len() > value_offset);
        if !has_valid_flags || !has_valid_length || !is_sorted_by_actor || encoding.is_some() && !has_value {
            return Err(MalformedRecord);
        }
        Ok(record)
    }

    /// The newest register row, if there is one.
    #[inline]
    pub fn register(&self) -> Option<Register<'_>> {
        let bytes = self.head();
        let flags = *bytes.first().filter(|flags| *flags & REGISTER_FLAG != 0)?;
        let version = version_at(bytes, HEADER_BYTES)?;
        let expiry =
            if flags & EXPIRY_FLAG != 0 { Some(UnixMillis(u64_at(bytes, HEADER_BYTES + 16)?)) } else { None };
        let value = if flags & TOMBSTONE_FLAG != 0 { None } else { bytes.get(self.value_offset()?..) };
        let encoding = StringEncoding::from_code(flags >> ENCODING_SHIFT).flatten();
        Some(Register { version, expiry, value, encoding })
    }

    /// The value and expiry of a record that consists of one register row with a value. Most strings have such
    /// a record, and can be read without the rules that combine several cells.
    #[inline]
    fn simple_string(&self) -> Option<(&[u8], Option<UnixMillis>)> {
        match (self.head().split_first_chunk()?, &self.elements) {
            ((&[REGISTER_FLAG, 0, 0], rest), None) => Some((rest.get(16..)?, None)),
            ((&[flags, 0, 0], rest), None) if flags == REGISTER_FLAG | EXPIRY_FLAG => {
                Some((rest.get(24..)?, Some(UnixMillis(u64_at(rest, 16)?))))
            }
            _ => None,
        }
    }

    /// The version of the newest register row, or [`Version::ZERO`] if there is none. New counter rows use it
    /// as their base.
    pub fn base(&self) -> Version {
        let head = self.head();
        let has_register = head.first().is_some_and(|flags| flags & REGISTER_FLAG != 0);
        version_at(head, HEADER_BYTES).filter(|_| has_register).unwrap_or(Version::ZERO)
    }

    /// All counter cells, by ascending actor, including those that a newer register row has superseded.
    pub fn counters(&self) -> impl Iterator<Item = CounterCell> + '_ {
        let bytes = self.head();
        let start = HEADER_BYTES + self.register_bytes();
        let count = usize::from(self.counter_count());
        let (cells, _) = bytes.get(start..).unwrap_or_default().as_chunks::<COUNTER_BYTES>();
        cells.iter().take(count).filter_map(|cell| {
            Some(CounterCell {
                actor: u64_at(cell, 0)?,
                version: version_at(cell, 8)?,
                base: version_at(cell, 24)?,
                sum: i64::from_le_bytes(cell.get(40..48)?.try_into().ok()?),
            })
        })
    }

    /// Whether the record has counter cells at all (most records have none).
    pub fn has_counters(&self) -> bool {
        self.counter_count() > 0
    }

    /// Whether the record has no counter cells, sibling cells or elements, which is the common case.
    pub fn is_register_only(&self) -> bool {
        !self.has_counters() && !self.has_sibling_cells() && self.elements.is_none()
    }

    /// The greatest version of any row in the record; [`Version::ZERO`] if the record has no rows.
    pub fn newest_version(&self) -> Version {
        self.newest_version_from_base(Version::ZERO)
    }

    /// Like [`Record::newest_version`], but ignores the counter and sibling cells that the register has
    /// superseded. Such a cell has no effect, although a stale replica may have written it recently.
    pub fn newest_effective_version(&self) -> Version {
        self.newest_version_from_base(self.base())
    }

    fn newest_version_from_base(&self, base_min: Version) -> Version {
        if self.is_register_only() {
            return self.base();
        }
        let newest_register_or_element =
            self.elements().map_or(self.base(), |elements| elements.newest_version().max(self.base()));
        let counters = self.counters().filter(|cell| cell.base >= base_min).map(|cell| cell.version);
        let siblings = self.all_sibling_cells().filter(|cell| cell.base >= base_min).map(|cell| cell.version);
        counters.chain(siblings).fold(newest_register_or_element, Version::max)
    }

    /// A 64-bit digest of the newest version of each cell. If two replicas have the same digest for a key,
    /// they have equivalent records. Values are not hashed, because a version identifies its row. Counter
    /// cells whose base is older than the register are excluded. Such cells can never contribute to the value
    /// again. Including them could also make the digests of replicas differ needlessly: a cached record may
    /// lack these cells, because a write such as `SET` puts its register row in the row cache without reading
    /// the key's other cells.
    pub fn digest(&self) -> u64 {
        self.digest_with(Elements::digest)
    }

    /// Like [`Record::digest`], but ignores a stream's consumer groups, as `WATCH` does.
    pub fn digest_without_groups(&self) -> u64 {
        self.digest_with(Elements::digest_without_groups)
    }

    /// Like [`Record::digest`], but also covers the version of the newest element row, even if that row is a
    /// tombstone. It thus differs between a replica that has added and removed an element, and one that has
    /// missed both writes.
    pub fn digest_with_deletions(&self) -> u64 {
        self.digest_with(|elements| match elements.digest() {
            0 => 0,
            digest => mix(digest, elements.newest_version().hlc.0),
        })
    }

    fn digest_with(&self, digest_elements: impl FnOnce(&Elements) -> u64) -> u64 {
        let base = self.base();
        let digest = mix(mix(0, base.hlc.0), base.node);
        if self.is_register_only() {
            return digest;
        }
        let digest = self.counters().filter(|cell| cell.base >= base).fold(digest, |digest, cell| {
            mix(mix(mix(digest, cell.actor), cell.version.hlc.0), cell.version.node)
        });
        // Invert the bits of the actor ID, to distinguish the actor's sibling cell from its counter cell.
        let digest = self.sibling_cells().fold(digest, |digest, cell| {
            mix(mix(mix(digest, !cell.actor), cell.version.hlc.0), cell.version.node)
        });
        match self.elements().map_or(0, digest_elements) {
            0 => digest,
            // The expiry sweeper freed the value before a write that extended its expiry arrived. Make the
            // digest differ from that of replicas that still have the value, so that repair restores the
            // value on this replica.
            elements_digest if self.is_swept_too_early() => mix(mix(digest, elements_digest), 1),
            elements_digest => mix(digest, elements_digest),
        }
    }

    /// A 64-bit digest of the state that replicas must agree on: [`Record::digest`] plus the expiry, computed
    /// without the rows at or below `flush_version`, which `FLUSHDB` has deleted. Returns `None` if no row
    /// remains, in which case the key is equivalent to an absent key.
    ///
    /// An expired value and its swept tombstone, which has the same version and expiry, have the same digest.
    /// Counter cells that the register has superseded do not affect the digest, and do not count as remaining
    /// rows.
    pub fn state_digest(&self, flush_version: Version) -> Option<u64> {
        let record = self.apply_flush_version(flush_version);
        let base = record.base();
        let has_elements = record.elements().is_some();
        let has_cells = record.counters().any(|cell| cell.base >= base) || record.has_siblings();
        if base <= flush_version && !has_cells && !has_elements {
            return None;
        }
        let expiry = record.register().and_then(|register| register.expiry);
        Some(mix(record.digest(), expiry.map_or(0, |expiry| expiry.0)))
    }

    /// The union of two records of one key: the newest row of each cell. Commutative, associative and
    /// idempotent. If both records have the same row, but its value has been swept in only one of them, the
    /// result has the value.
    pub fn merge(&self, other: &Record) -> Record {
        if let Some(later) = self.later_snapshot(other) {
            return later.clone();
        }
        if other.is_absent() || self == other {
            return self.clone();
        }
        if self.is_absent() {
            return other.clone();
        }
        if self.is_register_only() && other.is_register_only() {
            return match (self.register(), other.register()) {
                (own_register, Some(other_register))
                    if own_register
                        .is_none_or(|own_register| own_register.is_superseded_by(&other_register)) =>
                {
                    other.clone()
                }
                _ => self.clone(),
            };
        }
        let mut builder = RecordBuilder::from(self);
        builder.add_record(other);
        builder.build()
    }

    /// Merges `row` into the record. Elements are updated in place, unless a clone of the record shares them.
    pub fn add(&mut self, row: &Row<'_>) {
        let base = self.base();
        if let (Cell::Patch | Cell::Element { .. }, Some(collection)) = (row.cell, &mut self.elements) {
            let elements = Arc::make_mut(collection).elements_mut();
            elements.raise_base(base);
            return elements.put_row(row);
        }
        let mut builder = RecordBuilder::from(&*self);
        builder.add(row);
        *self = builder.build();
    }

    fn counter_count(&self) -> u16 {
        self.head().get(1..3).and_then(|b| b.try_into().ok()).map_or(0, u16::from_le_bytes)
    }

    /// Length of the encoded version and expiry of the register; 0 if the record has no register.
    fn register_bytes(&self) -> usize {
        match self.head().first() {
            Some(flags) if flags & REGISTER_FLAG != 0 => 16 + if flags & EXPIRY_FLAG != 0 { 8 } else { 0 },
            _ => 0,
        }
    }

    /// The offset of the value; `None` if the record is shorter than its header claims.
    fn value_offset(&self) -> Option<usize> {
        let offset = self.siblings_offset() + self.sibling_block_bytes()?;
        (offset <= self.head().len()).then_some(offset)
    }

    /// The offset of the sibling cells, if there are any.
    fn siblings_offset(&self) -> usize {
        HEADER_BYTES + self.register_bytes() + usize::from(self.counter_count()) * COUNTER_BYTES
    }
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let counters: Vec<_> = self.counters().collect();
        let mut out = f.debug_struct("Record");
        out.field("register", &self.register()).field("counters", &counters);
        if self.has_sibling_cells() {
            out.field("siblings", &self.all_sibling_cells().collect::<Vec<_>>());
        }
        if let Some(elements) = self.elements() {
            out.field("elements", &elements.rows().collect::<Vec<_>>());
        }
        out.finish()
    }
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?))
}

fn version_at(bytes: &[u8], offset: usize) -> Option<Version> {
    Some(Version { hlc: Hlc(u64_at(bytes, offset)?), node: u64_at(bytes, offset + 8)? })
}

/// Mixes `word` into the hash `state`, and returns the new state. The function is derived from the finalizer
/// of murmur3.
pub(crate) fn mix(state: u64, word: u64) -> u64 {
    let mut x = (state.rotate_left(23) ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
    x ^= x >> 33;
    x.wrapping_mul(0xc4ce_b9fe_1a85_ec53)
}
