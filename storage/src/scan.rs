//! Range scans over the keys of the ring.

use crate::elements::ElementKind;
use crate::encode::{RowKey, decode_row_key, decode_row_value};
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::key::{KeyRef, Projection, Slot};
use crate::read::large::LargeKeyReader;
use crate::read::{RecordAssembler, Strings};
use crate::record::Record;
use crate::row::Cell;
use crate::version::{Hlc, UnixMillis, Version};
use crate::visibility::Visibility;

/// One past the last position prefix.
pub const PREFIX_END: u64 = 1 << 32;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Database, key and record of every key found, in row key order. Includes tombstones and expired keys.
    pub entries: Vec<(u8, Vec<u8>, Record)>,
    /// The position prefix of the next page; `None` at the end of the range.
    pub next: Option<u64>,
}

/// A live key, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveKey {
    pub name: Vec<u8>,
    /// The [digest](Record::digest) of its record, [without elements](Projection::NO_ELEMENTS).
    pub digest: u64,
    pub expiry: Option<UnixMillis>,
    /// The collection type; `None` for a string.
    pub kind: Option<ElementKind>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys, ordered by position prefix, length and name.
    pub keys: Vec<LiveKey>,
    /// The position prefix of the next page; `None` at the end of the range.
    pub next: Option<u64>,
}

/// Page limits. Once one is reached, the page ends at the next prefix boundary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of live keys.
    pub(crate) keys: usize,
    /// Maximum total size of the live keys.
    pub(crate) bytes: usize,
    /// Maximum number of keys scanned, live or not.
    pub(crate) scanned: usize,
}

/// The range to scan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanSpec<'a> {
    /// Only this database; all if `None`.
    pub(crate) db: Option<u8>,
    /// First position prefix.
    pub(crate) from: u64,
    /// One past the last position prefix, at most [`PREFIX_END`].
    pub(crate) end: u64,
    pub(crate) detail: Detail<'a>,
}

/// The data to read for each key. All variants except `Values` and `Versions` use bounded memory, regardless
/// of the number of elements.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Detail<'a> {
    /// The whole record.
    Values,
    /// The record without its string.
    Versions,
    /// The digest and the effective expiry.
    Digest(&'a Visibility),
    /// The effective expiry, and one element tombstone at or below this timestamp, if there is any. Ignores
    /// flush versions.
    Tombstone(&'a Visibility, Hlc),
    /// The effective expiry. The read time is also independent of the number of elements.
    Expiry(&'a Visibility),
}

impl Detail<'_> {
    /// A key with more elements than this is [read separately](Detail::read_large).
    fn elements_max(self) -> usize {
        match self {
            Detail::Values | Detail::Versions => usize::MAX,
            Detail::Digest(visibility) | Detail::Tombstone(visibility, _) | Detail::Expiry(visibility) => {
                visibility.large_elements
            }
        }
    }

    fn read_large(self, engine: &dyn Engine, key: KeyRef<'_>) -> Result<RecordAssembler, StorageError> {
        let open = |flush_version| LargeKeyReader::open(engine, key, flush_version);
        match self {
            Detail::Values | Detail::Versions => unreachable!("these detail levels have no element limit"),
            Detail::Digest(visibility) => open(visibility.flush_version(key.db))?.summary(|_, _| false),
            Detail::Tombstone(_, until) => {
                open(Version::ZERO)?.summary(|version, content| content.is_none() && version.hlc <= until)
            }
            Detail::Expiry(visibility) => open(visibility.flush_version(key.db))?.projection(&[]),
        }
    }
}

/// One page of `range`. It ends at a prefix boundary once `keys_max` keys (of any database, including dead
/// ones) or `bytes_max` bytes were scanned. Always makes progress.
pub(crate) fn page(
    engine: &dyn Engine,
    flush_versions: &FlushVersions,
    range: ScanSpec<'_>,
    keys_max: usize,
    bytes_max: usize,
) -> Result<ScanPage, StorageError> {
    let mut page = ScanPage::default();
    let mut bytes = 0;
    page.next = for_each_key(engine, range, &|_, _| true, &mut |scanned_key| {
        if let Some((db, key, record)) = scanned_key.entry {
            let record = record.apply_flush_version(flush_versions.for_db(db));
            bytes += key.len() + record.bytes();
            // Skip a key that the flush version removes entirely: it equals an absent key.
            if record != Record::ABSENT.apply_flush_version(flush_versions.for_db(db)) {
                page.entries.push((db, key.to_vec(), record));
            }
        }
        scanned_key.keys_scanned < keys_max && bytes < bytes_max
    })?;
    Ok(page)
}

/// Appends the keys of `range` that are live at `now` under `visibility` to `page`, until a limit is reached.
/// Returns the remaining limits.
pub(crate) fn live_keys(
    engine: &dyn Engine,
    visibility: &Visibility,
    range: ScanSpec<'_>,
    limits: Limits,
    now: UnixMillis,
    page: &mut KeysPage,
) -> Result<Limits, StorageError> {
    let (mut scanned, mut bytes) = (0, 0);
    page.next = for_each_key(engine, range, &|_, _| true, &mut |scanned_key| {
        scanned = scanned_key.keys_scanned;
        if let Some((db, name, record)) = scanned_key.entry {
            let (record, flush_version) =
                (visibility.apply_gc_watermark(scanned_key.slot, record), visibility.flush_version(db));
            let effective_expiry = record.effective_expiry(flush_version);
            if effective_expiry.is_live_at(now) {
                bytes += name.len() + size_of::<LiveKey>();
                let record = record.apply_flush_version(flush_version).project(Projection::NO_ELEMENTS);
                let (name, digest) = (name.to_vec(), record.digest());
                let expiry = effective_expiry.expires_at().map(UnixMillis);
                page.keys.push(LiveKey { name, digest, expiry, kind: record.kind(now) });
            }
        }
        page.keys.len() < limits.keys && bytes < limits.bytes && scanned < limits.scanned
    })?;
    let (bytes, scanned) = (limits.bytes.saturating_sub(bytes), limits.scanned.saturating_sub(scanned));
    Ok(Limits { bytes, scanned, ..limits })
}

/// A key visited by [`for_each_key`]. Carries a record only if the key was wanted.
pub(crate) struct ScannedKey<'a> {
    pub(crate) slot: Slot,
    /// Database, key and record. The key is not hashed, because scans and counts visit many keys and need no
    /// hash.
    pub(crate) entry: Option<(u8, &'a [u8], Record)>,
    /// Number of the key's sibling cells, including those that its record drops.
    pub(crate) sibling_cells: usize,
    /// Number of the key's elements, including those that its record drops.
    pub(crate) elements: usize,
    /// Length of the string that was omitted from the record.
    pub(crate) omitted_bytes: usize,
    /// Whether the key is a large collection, so that its record has only the requested [`Detail`].
    pub(crate) is_large: bool,
    /// Number of keys scanned so far, wanted or not.
    pub(crate) keys_scanned: usize,
}

/// Visits every key of `range`, with its record if `wanted` returns `true` for it. Once `visit` returns
/// `false`, stops at the end of the current prefix and returns the next prefix.
pub(crate) fn for_each_key(
    engine: &dyn Engine,
    range: ScanSpec<'_>,
    wanted: &dyn Fn(u8, &[u8]) -> bool,
    visit: &mut dyn FnMut(ScannedKey<'_>) -> bool,
) -> Result<Option<u64>, StorageError> {
    let end = range.end.min(PREFIX_END);
    let Ok(from) = u32::try_from(range.from) else { return Ok(None) };
    if range.from >= end {
        return Ok(None);
    }
    let end_key = u32::try_from(end).ok().map(u32::to_be_bytes);
    let mut walker =
        Walker { range, wanted, visit, current: None, keys_scanned: 0, should_stop: false, next: None };
    let mut start = Some(from.to_be_bytes().to_vec());
    while let Some(from) = start {
        let end = end_key.as_ref().map(|end| &end[..]);
        engine.walk_range(Family::Rows, &from, end, &mut |key, value| walker.visit_row(key, value))?;
        start = walker.read_large(engine)?;
    }
    walker.leave_key()?;
    Ok(walker.next)
}

struct Walker<'a> {
    range: ScanSpec<'a>,
    wanted: &'a dyn Fn(u8, &[u8]) -> bool,
    visit: &'a mut dyn FnMut(ScannedKey<'_>) -> bool,
    current: Option<CurrentKey>,
    keys_scanned: usize,
    should_stop: bool,
    next: Option<u64>,
}

/// The key whose rows are being scanned.
struct CurrentKey {
    /// The common prefix of its row keys.
    key_prefix: Vec<u8>,
    prefix: u32,
    db: u8,
    key_at: usize,
    assembler: Option<RecordAssembler>,
    is_large: bool,
}

impl Walker<'_> {
    fn visit_row(&mut self, row_key: &[u8], row_value: &[u8]) -> Result<Advance, StorageError> {
        let decoded_key = decode_row_key(row_key)?;
        if !self.current.as_ref().is_some_and(|current| current.owns_row(row_key)) {
            self.leave_key()?;
            let prefix_changes =
                self.current.as_ref().is_some_and(|current| current.prefix != decoded_key.prefix);
            if self.should_stop && prefix_changes {
                self.next = Some(u64::from(decoded_key.prefix));
                return Ok(Advance::Stop);
            }
            self.enter_key(&decoded_key, row_key);
        }
        let strings = if matches!(self.range.detail, Detail::Values) { Strings::All } else { Strings::None };
        match self.current.as_mut().and_then(|current| current.assembler.as_mut()) {
            Some(assembler) => {
                let advance = assembler.add_row(&decoded_key, &decode_row_value(row_value)?, strings)?;
                Ok(if assembler.elements() > self.range.detail.elements_max() {
                    Advance::Stop
                } else {
                    advance
                })
            }
            None if decoded_key.part.is_some() || matches!(decoded_key.cell, Cell::Element { .. }) => {
                Ok(Advance::NextKey)
            }
            None => Ok(Advance::NextCell),
        }
    }

    /// If the walk stopped at a large collection, reads it separately, and returns the row key at which to
    /// resume.
    fn read_large(&mut self, engine: &dyn Engine) -> Result<Option<Vec<u8>>, StorageError> {
        let detail = self.range.detail;
        let is_over_limit = |assembler: &RecordAssembler| assembler.elements() > detail.elements_max();
        let is_unread = |current: &&mut CurrentKey| {
            !current.is_large && current.assembler.as_ref().is_some_and(is_over_limit)
        };
        let Some(current) = self.current.as_mut().filter(is_unread) else { return Ok(None) };
        let key = KeyRef::new(current.db, current.key_prefix.get(current.key_at..).unwrap_or_default());
        (current.assembler, current.is_large) = (Some(detail.read_large(engine, key)?), true);
        // Greater than every cell kind.
        Ok(Some([&current.key_prefix[..], &[0xff]].concat()))
    }

    fn enter_key(&mut self, decoded_key: &RowKey<'_>, row_key: &[u8]) {
        let mut key_prefix = self.current.take().map(|current| current.key_prefix).unwrap_or_default();
        key_prefix.clear();
        key_prefix.extend_from_slice(row_key.get(..decoded_key.key_bytes).unwrap_or_default());
        let wanted = self.range.db.is_none_or(|db| db == decoded_key.db)
            && (self.wanted)(decoded_key.db, decoded_key.key);
        self.current = Some(CurrentKey {
            key_prefix,
            prefix: decoded_key.prefix,
            db: decoded_key.db,
            key_at: decoded_key.key_bytes - decoded_key.key.len(),
            assembler: wanted.then(RecordAssembler::default),
            is_large: false,
        });
    }

    /// Visits the key whose rows just ended, if any.
    fn leave_key(&mut self) -> Result<(), StorageError> {
        let Some(current) = self.current.as_mut() else { return Ok(()) };
        current.assembler.as_ref().map_or(Ok(()), RecordAssembler::check)?;
        self.keys_scanned += 1;
        let key = current.key_prefix.get(current.key_at..).unwrap_or_default();
        let sibling_cells = current.assembler.as_ref().map_or(0, RecordAssembler::sibling_cells);
        let elements = current.assembler.as_ref().map_or(0, RecordAssembler::elements);
        let omitted_bytes = current.assembler.as_ref().map_or(0, |found| found.omitted_bytes);
        let found = current.assembler.take().map(|found| (current.db, key, found.into_record()));
        let slot = KeyRef::at(current.db, key, u64::from(current.prefix) << 32).slot();
        if !(self.visit)(ScannedKey {
            slot,
            entry: found,
            sibling_cells,
            elements,
            omitted_bytes,
            is_large: current.is_large,
            keys_scanned: self.keys_scanned,
        }) {
            self.should_stop = true;
        }
        Ok(())
    }
}

impl CurrentKey {
    /// Whether `row_key` is one of this key's rows. Keys are length-prefixed, so no other key's rows begin
    /// with the same bytes.
    fn owns_row(&self, row_key: &[u8]) -> bool {
        row_key.starts_with(&self.key_prefix)
    }
}
