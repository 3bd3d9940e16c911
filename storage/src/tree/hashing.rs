//! Computes Merkle digests and [key states](KeyState) from the rows of a range. A key has no state, and is
//! omitted from digests, if all of its rows are hidden by the GC watermark or by the *flush version*, the
//! version up to which `FLUSHDB` or `FLUSHALL` has deleted the database's rows.

use crate::engine::Engine;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::record::{Record, mix};
use crate::scan::{self, Detail, ScanPage, ScanSpec};
use crate::tree::{KeyState, KeyStates, PrefixRange, RangeDigest};
use crate::version::UnixMillis;
use crate::visibility::Visibility;

/// Anti-entropy treats a collection as large, and sends only the elements that differ, if its elements take
/// more bytes than this. It does the same if the number of elements exceeds the store's threshold for large
/// collections.
const LARGE_COLLECTION_BYTES: usize = 64 << 10;

impl Visibility {
    /// The state of `key`; `None` if the key has no visible rows.
    fn key_state(&self, key: KeyRef<'_>, record: Record, has_many_elements: bool) -> Option<KeyState> {
        let record = self.apply_gc_watermark(key.slot(), record);
        let flush_version = self.flush_version(key.db);
        let digest = record.state_digest(flush_version)?;
        let has_value = record.apply_flush_version(flush_version).is_live(UnixMillis(0));
        let is_large = has_many_elements
            || record.elements().is_some_and(|elements| elements.bytes() > LARGE_COLLECTION_BYTES);
        Some(KeyState {
            hash: key.hash64(),
            digest,
            newest_version: record.newest_version(),
            has_value,
            is_large,
        })
    }
}

/// Calls `visit` with the position prefix (the top 32 bits of the ring position) and the Merkle hash of each
/// key of `range`, in ring order. Skips keys that have no visible rows.
pub(crate) fn for_each_hash(
    engine: &dyn Engine,
    visibility: &Visibility,
    range: PrefixRange,
    mut visit: impl FnMut(u32, u64),
) -> Result<(), StorageError> {
    for_each_key(engine, range, Detail::Digest(visibility), &|_, _| true, &mut |key, record, _| {
        if let Some(digest) =
            visibility.apply_gc_watermark(key.slot(), record).state_digest(visibility.flush_version(key.db))
        {
            visit(key.prefix(), mix(mix(0, key.hash64()), digest));
        }
        true
    })?;
    Ok(())
}

/// The Merkle digest of `range`, computed from its rows.
pub(crate) fn digest_of(
    engine: &dyn Engine,
    visibility: &Visibility,
    range: PrefixRange,
) -> Result<RangeDigest, StorageError> {
    let mut total = RangeDigest::default();
    for_each_hash(engine, visibility, range, |_, hash| total += RangeDigest { sum: hash, keys: 1 })?;
    Ok(total)
}

/// One page of the key states of `range`. Once `keys_max` keys have been scanned, including those without a
/// state, the page ends before the next key with a different position prefix.
pub(crate) fn states(
    engine: &dyn Engine,
    visibility: &Visibility,
    range: PrefixRange,
    keys_max: usize,
) -> Result<KeyStates, StorageError> {
    let mut states = Vec::new();
    let next = for_each_key(engine, range, Detail::Digest(visibility), &|_, _| true, &mut |key,
                                                                                           record,
                                                                                           (
        keys_scanned,
        is_large,
    )| {
        states.extend(visibility.key_state(key, record, is_large));
        keys_scanned < keys_max
    })?;
    Ok(KeyStates { states, next })
}

/// One page of the records of those keys in `range` whose hash is in `hashes`, which must be sorted. Once the
/// keys and records on the page take `bytes_max` bytes, the page ends before the next key with a different
/// position prefix.
pub(crate) fn records(
    engine: &dyn Engine,
    visibility: &Visibility,
    range: PrefixRange,
    hashes: &[u64],
    bytes_max: usize,
) -> Result<ScanPage, StorageError> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let is_wanted = |db, key: &[u8]| hashes.binary_search(&KeyRef::new(db, key).hash64()).is_ok();
    let next = for_each_key(engine, range, Detail::Values, &is_wanted, &mut |key, record, _| {
        let flush_version = visibility.flush_version(key.db);
        let record = visibility.apply_gc_watermark(key.slot(), record);
        if record.state_digest(flush_version).is_some() {
            let record = record.apply_flush_version(flush_version);
            bytes += key.key.len() + record.bytes();
            entries.push((key.db, key.key.to_vec(), record));
        }
        bytes < bytes_max
    })?;
    Ok(ScanPage { entries, next })
}

/// Visits each key of `range` that satisfies `is_wanted`, until `visit` returns `false`. `visit` receives the
/// key, its record, the number of keys scanned so far, and whether the key is a large collection. Returns the
/// prefix at which to continue, if the scan stopped early.
fn for_each_key(
    engine: &dyn Engine,
    range: PrefixRange,
    detail: Detail<'_>,
    is_wanted: &dyn Fn(u8, &[u8]) -> bool,
    visit: &mut impl FnMut(KeyRef<'_>, Record, (usize, bool)) -> bool,
) -> Result<Option<u64>, StorageError> {
    let spec = ScanSpec { db: None, from: range.from, end: range.end, detail };
    scan::for_each_key(engine, spec, is_wanted, &mut |scanned_key| {
        let Some((db, key, record)) = scanned_key.entry else { return true };
        visit(KeyRef::new(db, key), record, (scanned_key.keys_scanned, scanned_key.is_large))
    })
}
