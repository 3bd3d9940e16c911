//! Range scans over the keys of the ring.
//!
//! A *position prefix* is the top 32 bits of a key's ring position. On disk, each of the key's rows is stored
//! under a *row key* that begins with this prefix. The bounds of a scan are position prefixes. Several keys
//! can have the same prefix. A scan returns its results in pages, and all keys with the same prefix are on
//! the same page, so a prefix is enough to say where the next page begins.

use crate::elements::ElementKind;
use crate::encode::{RowKey, decode_row_key, decode_row_value};
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::key::{KeyRef, Projection, Slot};
use crate::read::large::LargeKeyReader;
use crate::read::{IncludeStrings, RecordAssembler};
use crate::record::Record;
use crate::row::Cell;
use crate::version::{Hlc, UnixMillis, Version};
use crate::visibility::Visibility;

/// One past the last position prefix.
pub const PREFIX_END: u64 = 1 << 32;

/// A scan that needs no elements holds at most this many bytes of a key's elements in memory.
const ASSEMBLED_BYTES_MAX: usize = 1 << 20;

/// One page of a scan that returns records.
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
    /// The [digest](Record::digest) of the key's record, computed
    /// [without the elements](Projection::NO_ELEMENTS).
    pub digest: u64,
    pub expiry: Option<UnixMillis>,
    /// The collection type; `None` for a string.
    pub kind: Option<ElementKind>,
}

/// One page of a scan that returns only live keys, without their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys, ordered by position prefix, then by the length of the name, and then by the name itself.
    pub keys: Vec<LiveKey>,
    /// The position prefix of the next page; `None` at the end of the range.
    pub next: Option<u64>,
}

/// Limits on a page. Once a limit is reached, the page ends after the last key with the current prefix.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageLimits {
    /// Maximum number of live keys.
    pub(crate) keys: usize,
    /// Maximum total size of the [`LiveKey`] entries, including their names.
    pub(crate) bytes: usize,
    /// Maximum number of keys scanned, live or not.
    pub(crate) keys_scanned: usize,
}

/// The range to scan, and the data to read for each key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanSpec<'a> {
    /// The database to scan; `None` to scan all databases.
    pub(crate) db: Option<u8>,
    /// First position prefix.
    pub(crate) from: u64,
    /// One past the last position prefix, at most [`PREFIX_END`].
    pub(crate) end: u64,
    pub(crate) detail: Detail<'a>,
}

/// The data to read for each key. A key's [effective expiry](crate::record::EffectiveExpiry) is the time at
/// which the key ceases to exist. All variants except `Values` and `Versions` use bounded memory, regardless
/// of the number of elements.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Detail<'a> {
    /// The whole record.
    Values,
    /// The record with all its rows and their versions, but with an empty string in place of its string
    /// value.
    Versions,
    /// The digest and the effective expiry.
    Digest(&'a Visibility),
    /// The effective expiry, and one element tombstone that is no newer than the given timestamp, if the key
    /// has such a tombstone. This tells tombstone GC whether the key has something to remove. Rows that
    /// `FLUSHDB` has deleted are not filtered out.
    ElementTombstone(&'a Visibility, Hlc),
    /// Only the effective expiry. This is fast even for a large collection, because the scan skips most of
    /// the elements.
    Expiry(&'a Visibility),
}

impl Detail<'_> {
    /// Whether the scan has assembled so much of a key that it must [read it separately](Detail::read_large).
    fn is_over_limit(self, assembler: &mut RecordAssembler) -> bool {
        match self {
            Detail::Values | Detail::Versions => false,
            Detail::Digest(visibility)
            | Detail::ElementTombstone(visibility, _)
            | Detail::Expiry(visibility) => {
                assembler.element_count() > visibility.large_collection_threshold
                    || assembler.element_bytes() > ASSEMBLED_BYTES_MAX
            }
        }
    }

    fn read_large(self, engine: &dyn Engine, key: KeyRef<'_>) -> Result<RecordAssembler, StorageError> {
        let open = |flush_version| LargeKeyReader::open(engine, key, flush_version);
        match self {
            Detail::Values | Detail::Versions => unreachable!("these detail levels have no element limit"),
            Detail::Digest(visibility) => open(visibility.flush_version(key.db))?.read_summary(|_, _| false),
            Detail::ElementTombstone(_, hlc_max) => open(Version::ZERO)?
                .read_summary(|version, content| content.is_none() && version.hlc <= hlc_max),
            Detail::Expiry(visibility) => open(visibility.flush_version(key.db))?.read_projection(&[]),
        }
    }
}

/// Scans one page of the range in `spec`. Once `keys_max` keys or `bytes_max` bytes have been scanned, the
/// page ends after the last key with the current prefix. All keys count toward `keys_max`, including deleted
/// keys, expired keys and keys of other databases. At least one key is scanned, however low the limits are.
pub(crate) fn page(
    engine: &dyn Engine,
    flush_versions: &FlushVersions,
    spec: ScanSpec<'_>,
    keys_max: usize,
    bytes_max: usize,
) -> Result<ScanPage, StorageError> {
    let mut page = ScanPage::default();
    let mut bytes = 0;
    page.next = for_each_key(engine, spec, &|_, _| true, &mut |scanned_key| {
        if let Some((db, key, record)) = scanned_key.entry {
            let record = record.apply_flush_version(flush_versions.for_db(db));
            bytes += key.len() + record.bytes();
            // Skip a key if `FLUSHDB` has deleted all its rows, because it is then equivalent to an absent
            // key.
            if record != Record::ABSENT.apply_flush_version(flush_versions.for_db(db)) {
                page.entries.push((db, key.to_vec(), record));
            }
        }
        scanned_key.keys_scanned < keys_max && bytes < bytes_max
    })?;
    Ok(page)
}

/// Appends to `page` the keys in the range of `spec` that are live at `now`, until a limit is reached.
/// `visibility` is used to hide keys that were deleted by `FLUSHDB` or that tombstone GC is removing. Returns
/// what is left of `limits`, for use in a further call that appends to the same page.
pub(crate) fn live_keys(
    engine: &dyn Engine,
    visibility: &Visibility,
    spec: ScanSpec<'_>,
    limits: PageLimits,
    now: UnixMillis,
    page: &mut KeysPage,
) -> Result<PageLimits, StorageError> {
    let (mut keys_scanned, mut bytes) = (0, 0);
    page.next = for_each_key(engine, spec, &|_, _| true, &mut |scanned_key| {
        keys_scanned = scanned_key.keys_scanned;
        if let Some((db, name, record)) = scanned_key.entry {
            let (record, flush_version) =
                (visibility.apply_gc_watermark(scanned_key.slot, record), visibility.flush_version(db));
            let effective_expiry = record.effective_expiry(flush_version);
            if effective_expiry.is_live_at(now) {
                bytes += name.len() + size_of::<LiveKey>();
                let record = record.apply_flush_version(flush_version).project(Projection::NO_ELEMENTS);
                let (name, digest) = (name.to_vec(), record.digest());
                let expiry = effective_expiry.expires_at().map(UnixMillis);
                page.keys.push(LiveKey { name, digest, expiry, kind: record.collection_kind(now) });
            }
        }
        page.keys.len() < limits.keys && bytes < limits.bytes && keys_scanned < limits.keys_scanned
    })?;
    let (bytes, keys_scanned) =
        (limits.bytes.saturating_sub(bytes), limits.keys_scanned.saturating_sub(keys_scanned));
    Ok(PageLimits { bytes, keys_scanned, ..limits })
}

/// A key visited by [`for_each_key`]. It includes a record only if the key is in the requested database and
/// passes the `is_wanted` filter.
pub(crate) struct ScannedKey<'a> {
    pub(crate) slot: Slot,
    /// Database, key and record. The key is not a [`KeyRef`], because creating one hashes the key, and most
    /// scans do not need the hash.
    pub(crate) entry: Option<(u8, &'a [u8], Record)>,
    /// Number of the key's sibling cells on disk, including superseded ones that are not in its record.
    pub(crate) sibling_cell_count: usize,
    /// Number of the key's elements on disk, including superseded ones that are not in its record.
    pub(crate) element_count: usize,
    /// Length of the key's string value, if that value was omitted from the record.
    pub(crate) omitted_string_bytes: usize,
    /// Whether the key is a large collection, so that its record has only the requested [`Detail`].
    pub(crate) is_large: bool,
    /// Number of keys scanned so far, including those that were filtered out.
    pub(crate) keys_scanned: usize,
}

/// Calls `visit` for every key in the range of `spec`. The key's record is read only if `is_wanted` returns
/// `true` for the key's database and name. Once `visit` has returned `false`, the scan visits the remaining
/// keys with the current prefix, and returns the prefix at which to continue. Returns `None` at the end of
/// the range.
pub(crate) fn for_each_key(
    engine: &dyn Engine,
    spec: ScanSpec<'_>,
    is_wanted: &dyn Fn(u8, &[u8]) -> bool,
    visit: &mut dyn FnMut(ScannedKey<'_>) -> bool,
) -> Result<Option<u64>, StorageError> {
    let end = spec.end.min(PREFIX_END);
    let Ok(from) = u32::try_from(spec.from) else { return Ok(None) };
    if spec.from >= end {
        return Ok(None);
    }
    let end_key = u32::try_from(end).ok().map(u32::to_be_bytes);
    let mut walker = Walker {
        spec,
        is_wanted,
        visit,
        current: None,
        keys_scanned: 0,
        should_stop: false,
        next_prefix: None,
    };
    let mut start = Some(from.to_be_bytes().to_vec());
    while let Some(from) = start {
        let end = end_key.as_ref().map(|end| &end[..]);
        engine.walk_range(Family::Rows, &from, end, &mut |key, value| walker.visit_row(key, value))?;
        start = walker.read_large(engine)?;
    }
    walker.leave_key()?;
    Ok(walker.next_prefix)
}

/// The state of [`for_each_key`] during its *walk*, the iteration over the rows in the storage engine.
struct Walker<'a> {
    spec: ScanSpec<'a>,
    is_wanted: &'a dyn Fn(u8, &[u8]) -> bool,
    visit: &'a mut dyn FnMut(ScannedKey<'_>) -> bool,
    current: Option<CurrentKey>,
    keys_scanned: usize,
    /// Set once `visit` has returned `false`. The walk then stops at the next position prefix.
    should_stop: bool,
    /// The position prefix at which the next page begins.
    next_prefix: Option<u64>,
}

/// The key whose rows are being scanned.
struct CurrentKey {
    /// The bytes with which all row keys of this key begin: position prefix, database, key length and key
    /// name.
    row_key_prefix: Vec<u8>,
    position_prefix: u32,
    db: u8,
    /// The offset of the key name in `row_key_prefix`.
    name_offset: usize,
    /// `None` if the key is filtered out, so that its record is not read.
    assembler: Option<RecordAssembler>,
    is_large: bool,
}

impl Walker<'_> {
    fn visit_row(&mut self, row_key: &[u8], row_value: &[u8]) -> Result<Advance, StorageError> {
        let decoded_key = decode_row_key(row_key)?;
        if !self.current.as_ref().is_some_and(|current| current.owns_row(row_key)) {
            self.leave_key()?;
            let has_new_prefix =
                self.current.as_ref().is_some_and(|current| current.position_prefix != decoded_key.prefix);
            if self.should_stop && has_new_prefix {
                self.next_prefix = Some(u64::from(decoded_key.prefix));
                return Ok(Advance::Stop);
            }
            self.enter_key(&decoded_key, row_key);
        }
        let strings = if matches!(self.spec.detail, Detail::Values) {
            IncludeStrings::All
        } else {
            IncludeStrings::None
        };
        match self.current.as_mut().and_then(|current| current.assembler.as_mut()) {
            Some(assembler) => {
                let advance = assembler.add_row(&decoded_key, &decode_row_value(row_value)?, strings)?;
                Ok(if self.spec.detail.is_over_limit(assembler) { Advance::Stop } else { advance })
            }
            None if decoded_key.part_index.is_some() || matches!(decoded_key.cell, Cell::Element { .. }) => {
                Ok(Advance::NextKey)
            }
            None => Ok(Advance::NextCell),
        }
    }

    /// If the walk has stopped at a large collection, reads that collection separately, and returns the row
    /// key at which the walk resumes.
    fn read_large(&mut self, engine: &dyn Engine) -> Result<Option<Vec<u8>>, StorageError> {
        let detail = self.spec.detail;
        let Some(current) = self.current.as_mut().filter(|current| !current.is_large) else {
            return Ok(None);
        };
        if !current.assembler.as_mut().is_some_and(|assembler| detail.is_over_limit(assembler)) {
            return Ok(None);
        }
        let key =
            KeyRef::new(current.db, current.row_key_prefix.get(current.name_offset..).unwrap_or_default());
        (current.assembler, current.is_large) = (Some(detail.read_large(engine, key)?), true);
        // `0xff` is greater than every cell kind, so the walk resumes after all rows of this key.
        Ok(Some([&current.row_key_prefix[..], &[0xff]].concat()))
    }

    fn enter_key(&mut self, decoded_key: &RowKey<'_>, row_key: &[u8]) {
        let mut row_key_prefix =
            self.current.take().map(|current| current.row_key_prefix).unwrap_or_default();
        row_key_prefix.clear();
        row_key_prefix.extend_from_slice(row_key.get(..decoded_key.key_prefix_len).unwrap_or_default());
        let is_wanted = self.spec.db.is_none_or(|db| db == decoded_key.db)
            && (self.is_wanted)(decoded_key.db, decoded_key.key);
        self.current = Some(CurrentKey {
            row_key_prefix,
            position_prefix: decoded_key.prefix,
            db: decoded_key.db,
            name_offset: decoded_key.key_prefix_len - decoded_key.key.len(),
            assembler: is_wanted.then(RecordAssembler::default),
            is_large: false,
        });
    }

    /// Passes the current key, if there is one, to the `visit` callback. Called when the walk has left the
    /// key's rows.
    fn leave_key(&mut self) -> Result<(), StorageError> {
        let Some(current) = self.current.as_mut() else { return Ok(()) };
        current.assembler.as_ref().map_or(Ok(()), RecordAssembler::check_no_missing_parts)?;
        self.keys_scanned += 1;
        let key = current.row_key_prefix.get(current.name_offset..).unwrap_or_default();
        let sibling_cell_count = current.assembler.as_ref().map_or(0, RecordAssembler::sibling_cell_count);
        let element_count = current.assembler.as_ref().map_or(0, RecordAssembler::element_count);
        let omitted_string_bytes =
            current.assembler.as_ref().map_or(0, |assembler| assembler.omitted_string_bytes);
        let entry = current.assembler.take().map(|assembler| (current.db, key, assembler.into_record()));
        let slot = KeyRef::at_position(current.db, key, u64::from(current.position_prefix) << 32).slot();
        if !(self.visit)(ScannedKey {
            slot,
            entry,
            sibling_cell_count,
            element_count,
            omitted_string_bytes,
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
        row_key.starts_with(&self.row_key_prefix)
    }
}
