//! The row cache: a write-through cache of each key's newest record. It is never stale, and a write never has
//! to read from disk to update it.
//!
//! Keys hash to *stripes* (one lock and one table each) and to *groups* within a stripe. A group counts the
//! rows whose commit has begun (`rows_started`) and those whose commit has finished (`rows_finished`). A row
//! whose commit has begun but not finished is *in flight*. Once its commit has finished, the row is
//! *committed*. The group's high-water mark (*mark*) is the highest version of its committed rows. The
//! *engine* is the storage engine behind the cache, normally RocksDB.
//!
//! - **Write.** A commit registers its rows ([`RowCache::begin`]), writes them to the engine, and then
//!   calls [`Committer::finish`] for each row. That call raises the mark and, under the stripe lock, merges
//!   the row into the key's entry, if there is one. If there is none, a register row (a string value or a
//!   tombstone) creates an entry, but only if its version is above the previous mark and no other row of the
//!   group is in flight. The row is then provably the key's newest, and it supersedes all counter and sibling
//!   cells. Consecutive rows of one key are finished under one acquisition of the lock, so that readers see all
//!   of them or none.
//! - **Miss.** A reader takes a [`FillLease`], reads the engine, and caches the record only if no row of the
//!   group was in flight when it took the lease, and no commit in the group has begun since. The record that
//!   it has read is then still current.
//! - **Delete.** [`crate::Store::delete_fallback_rows`] deletes rows from the engine. The group counts the
//!   deletion as one row in flight. The deletion begins only while no row of the group is in flight
//!   ([`RowCache::begin_exclusive`]), so every row that it deletes is committed. It ends by removing the
//!   entry ([`RowCache::finish_deletion`]). A reader that may have read the deleted rows took its lease
//!   before the deletion ended, so its result is not cached. A row whose commit finishes during the deletion
//!   is merged into the old entry and removed with it. If a peer sends a deleted row again, the row is not
//!   above the mark, so it creates no entry.
//! - **Expiry sweep.** [`crate::Store::sweep`] replaces an expired row with a tombstone of the same version.
//!   A sweep follows the same steps as a deletion, but puts the tombstone into the entry instead of removing
//!   the entry. If a peer sends the expired row again, the entry may hold the tombstone while the engine
//!   holds the expired row, or the reverse, until the next sweep. Readers cannot observe the difference,
//!   because the key is expired in either form.
//! - **Absent keys.** A Bloom filter ([`key_filter`]) tracks which keys the engine may have. A row's key is
//!   added when its commit begins, before the row is written. So a key that is not in the filter has no
//!   visible row, and a lookup returns [`Lookup::Absent`] at once. The filter also shows when a row is the
//!   first row of a new key. Whichever cell that row belongs to, it is the key's whole record. Such a row
//!   creates an entry if no other row of the group was in flight when its commit began, and no other commit
//!   in the group has begun since.
//!
//! So an entry always contains every committed row of its key, and a new entry never lacks an in-flight row
//! that a reader may already have seen in the engine. Reads are therefore monotonic.
//!
//! Each stripe has a budget in bytes, and evicts entries with the CLOCK algorithm to stay within it.
//!
//! For each write, the cache also reports the change in the key's *effective expiry*: the time from which the
//! key no longer exists for reads. The store needs these reports for its [key counts](crate::key_counts).

mod budget;
mod committer;
mod elements;
mod entry;
mod group;
mod key_filter;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as TableEntry;
use parking_lot::{Mutex, MutexGuard};

use self::budget::ELEMENTS_BUDGET_DIVISOR;
use self::committer::Committer;
use self::entry::{Entry, encode_row, is_too_large, merge_into, put_entry_key};
use self::group::{GROUPS_PER_STRIPE, Group, GroupLocation, STRIPES};
use self::key_filter::KeyFilter;
pub(crate) use self::key_filter::SavedKeyFilter;
use crate::key::KeyRef;
use crate::key_counts::ExpiryTransition;
use crate::record::{Collection, Record, RecordBuilder};
use crate::row::{Cell, Row};
use crate::version::Version;
use crate::visibility::Visibility;

/// Memory overhead of an entry: its hash table bucket (at the typical load factor), and an allocation header.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// An entry may use at most the stripe's budget divided by this number.
const ENTRY_BUDGET_DIVISOR: usize = 8;

/// The size of the Bloom filter is the cache's budget divided by this number.
const KEY_FILTER_DIVISOR: usize = 32;

/// Number of keys prefetched at a time: roughly the number of memory loads that a CPU can have outstanding.
pub const PREFETCH_KEYS_MAX: usize = 16;

/// The newest record per key, in bounded memory.
pub(crate) struct RowCache {
    stripes: Box<[Mutex<Stripe>]>,
    /// The groups of all stripes, ordered by stripe.
    groups: Box<[Group]>,
    key_filter: KeyFilter,
    /// The number of lookups that returned [`Lookup::Absent`].
    absent_lookups: AtomicU64,
    /// Total bytes of elements in all stripes.
    elements_bytes: AtomicUsize,
    bytes_max: usize,
    /// The current limit on `elements_bytes`.
    elements_bytes_max: AtomicUsize,
    /// The sum of the stripes' `lent_bytes`.
    lent_bytes: AtomicUsize,
}

/// The state of the cache when a row's commit began.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteLease {
    /// Whether the Bloom filter has shown that the key had no earlier row.
    is_new_key: bool,
    /// The group's `rows_started` counter, or `None` if another row of the group was in flight.
    started_if_sole_writer: Option<u64>,
}

/// The result of a cache lookup.
#[derive(Debug)]
pub(crate) enum Lookup {
    /// The key's record.
    Hit(Record),
    /// The engine has no row of the key.
    Absent,
    /// The caller must read the engine, then pass the result and this lease to [`RowCache::fill`].
    Miss(FillLease),
}

/// The state of a key's group before the engine was read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FillLease {
    /// The group's `rows_started` counter, or `None` if a row of the group was in flight.
    started_if_idle: Option<u64>,
}

#[derive(Default)]
struct Stripe {
    table: HashTable<Entry>,
    bytes: usize,
    /// The stripe's share of the cache's budget.
    bytes_max: usize,
    /// The part of `bytes_max` that collections or the rest of the process use instead.
    lent_bytes: usize,
    /// See [`RowCache::new`].
    collection_bytes_max: usize,
    /// Total size of the collection elements in this stripe. It is not included in `bytes`, because a single
    /// collection may exceed a stripe's budget.
    elements_bytes: usize,
    /// The CLOCK hand: the next bucket that eviction examines.
    hand: usize,
    hits: u64,
    misses: u64,
}

#[expect(clippy::indexing_slicing, reason = "the indexes of a GroupLocation are always in range")]
impl RowCache {
    /// Creates a cache of about `bytes_max` bytes for a store that has no version above `initial_mark`. A
    /// collection is evicted when it outgrows `collection_bytes_max`.
    pub(crate) fn new(bytes_max: usize, collection_bytes_max: usize, initial_mark: Version) -> RowCache {
        let new_stripe = || {
            Mutex::new(Stripe { bytes_max: bytes_max / STRIPES, collection_bytes_max, ..Stripe::default() })
        };
        RowCache {
            stripes: std::iter::repeat_with(new_stripe).take(STRIPES).collect(),
            groups: std::iter::repeat_with(|| Group::new(initial_mark))
                .take(STRIPES * GROUPS_PER_STRIPE)
                .collect(),
            key_filter: KeyFilter::new(bytes_max / KEY_FILTER_DIVISOR),
            absent_lookups: AtomicU64::default(),
            elements_bytes: AtomicUsize::default(),
            bytes_max,
            elements_bytes_max: AtomicUsize::new(bytes_max / ELEMENTS_BUDGET_DIVISOR),
            lent_bytes: AtomicUsize::default(),
        }
    }

    /// Looks up `key`.
    pub(crate) fn get(&self, key: KeyRef<'_>) -> Lookup {
        self.get_hashed(key, key.hash64())
    }

    fn get_hashed(&self, key: KeyRef<'_>, hash: u64) -> Lookup {
        let location = GroupLocation::of(hash);
        let mut stripe = self.stripes[location.stripe].lock();
        if let Some(entry) = stripe.table.find_mut(hash, |entry| entry.has_key(key)) {
            entry.is_visited = true;
            let record = entry.record();
            stripe.hits += 1;
            return Lookup::Hit(record);
        }
        if !self.key_filter.may_contain(hash) {
            self.absent_lookups.fetch_add(1, Ordering::Relaxed);
            return Lookup::Absent;
        }
        stripe.misses += 1;
        let group = &self.groups[location.group];
        let started = group.rows_started.load(Ordering::SeqCst);
        Lookup::Miss(FillLease {
            started_if_idle: (started == group.rows_finished.load(Ordering::SeqCst)).then_some(started),
        })
    }

    /// Whether `key` is cached. Unlike [`RowCache::get`], affects neither eviction nor the statistics.
    pub(crate) fn contains(&self, key: KeyRef<'_>) -> bool {
        let hash = key.hash64();
        let stripe = self.stripes[GroupLocation::of(hash).stripe].lock();
        stripe.table.find(hash, |entry| entry.has_key(key)).is_some()
    }

    /// Prefetches the entries of up to [`PREFETCH_KEYS_MAX`] key hashes into the CPU cache. An ordinary
    /// lookup waits for three consecutive CPU cache misses. Here, the misses of different keys overlap. All
    /// locks are taken before the first lookup, because a CPU does not read ahead across a lock acquisition.
    /// Contended stripes are skipped, so the call never blocks.
    pub(crate) fn prefetch(&self, hashes: impl Iterator<Item = u64> + Clone) {
        let mut stripes = [const { None }; PREFETCH_KEYS_MAX];
        for (stripe, hash) in stripes.iter_mut().zip(hashes.clone()) {
            *stripe = self.stripes[GroupLocation::of(hash).stripe].try_lock();
        }
        let mut entries = [const { None }; PREFETCH_KEYS_MAX];
        for ((entry, stripe), hash) in entries.iter_mut().zip(&stripes).zip(hashes.clone()) {
            let stripe: Option<&MutexGuard<'_, Stripe>> = stripe.as_ref();
            *entry = stripe.and_then(|stripe| stripe.table.find(hash, |entry| entry.hash == hash));
        }
        // Read from each entry so that the CPU loads it. The values that are read do not matter.
        let read_byte = |bytes: &[u8], index| usize::from(bytes.get(index).copied().unwrap_or(0));
        let read_entry = |Entry { bytes, collection, .. }: &Entry| {
            let elements = collection.as_ref().map_or(0, |c| Arc::strong_count(c) ^ c.elements().prefetch());
            let head = read_byte(bytes, bytes.len() / 2) ^ read_byte(bytes, bytes.len().wrapping_sub(1));
            Arc::strong_count(bytes) ^ head ^ elements
        };
        let checksum = entries.iter().zip(hashes).fold(0, |sum, (entry, hash)| {
            // A key without an entry will be looked up in the Bloom filter next.
            sum ^ entry.map_or_else(|| usize::from(self.key_filter.has_bits(hash)), read_entry)
        });
        std::hint::black_box(checksum);
    }

    /// Caches `record`, which was read from the engine after `lease` was taken, unless the record may be
    /// stale or is too large. Returns the record that the reader must use.
    ///
    /// If another reader has filled the entry in the meantime, the entry's record is returned. The reason is
    /// that `record` may include an in-flight row that the entry lacks. If this reader returned that row, the
    /// next reader, which uses the entry, would see older data.
    pub(crate) fn fill(&self, key: KeyRef<'_>, lease: FillLease, record: Record) -> Record {
        self.fill_hashed(key, key.hash64(), lease, record)
    }

    fn fill_hashed(&self, key: KeyRef<'_>, hash: u64, lease: FillLease, record: Record) -> Record {
        let location = GroupLocation::of(hash);
        let mut stripe = self.stripes[location.stripe].lock();
        if let Some(entry) = stripe.table.find(hash, |entry| entry.has_key(key)) {
            return entry.record();
        }
        let started = self.groups[location.group].rows_started.load(Ordering::SeqCst);
        if lease.started_if_idle != Some(started) || !stripe.is_cacheable(key, record.head().len()) {
            return record;
        }
        let mut bytes = Vec::with_capacity(1 + key.key.len() + record.head().len());
        put_entry_key(&mut bytes, key);
        bytes.extend_from_slice(record.head());
        self.with_element_accounting(&mut stripe, |stripe| {
            stripe.insert_if_absent(hash, key, &bytes, record.collection().cloned());
        });
        record
    }

    /// Registers a row that is about to be written to the engine. `may_exist` is the result of
    /// [`RowCache::may_contain`].
    pub(crate) fn begin(&self, hash: u64, may_exist: bool) -> WriteLease {
        let group = &self.groups[GroupLocation::of(hash).group];
        let started = group.rows_started.fetch_add(1, Ordering::SeqCst) + 1;
        let is_sole_writer = group.rows_finished.load(Ordering::SeqCst) + 1 == started;
        let is_new_key = !may_exist && !self.key_filter.insert(hash) && self.key_filter.is_complete();
        WriteLease { is_new_key, started_if_sole_writer: is_sole_writer.then_some(started) }
    }

    /// Whether the Bloom filter contains `hash`. Call this for all rows of a batch before calling
    /// [`RowCache::begin`] for any of them, so that the memory loads overlap.
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        // Also prefetch the counter that `begin` updates.
        std::hint::black_box(self.groups[GroupLocation::of(hash).group].rows_started.load(Ordering::Relaxed));
        self.key_filter.has_bits(hash)
    }

    /// Returns a handle through which a thread finishes the rows of one commit.
    pub(crate) fn committer(&self) -> Committer<'_> {
        Committer::new(self)
    }

    /// Ends the commit of a row that was registered with [`RowCache::begin`] but was not written.
    pub(crate) fn abandon(&self, hash: u64) {
        let location = GroupLocation::of(hash);
        let _stripe = self.stripes[location.stripe].lock();
        self.groups[location.group].rows_finished.fetch_add(1, Ordering::SeqCst);
    }

    /// Adds `hash`, the hash of a key that exists in the engine, to the Bloom filter.
    pub(crate) fn add_to_filter(&self, hash: u64) {
        self.key_filter.insert(hash);
    }

    /// Records whether the Bloom filter contains every key of the engine.
    pub(crate) fn set_filter_complete(&self, is_complete: bool) {
        self.key_filter.set_complete(is_complete);
    }

    /// Whether the Bloom filter contains every key of the engine.
    pub(crate) fn is_filter_complete(&self) -> bool {
        self.key_filter.is_complete()
    }

    /// Copies the Bloom filter, if it is complete and not too full.
    pub(crate) fn save_filter(&self) -> Option<SavedKeyFilter> {
        self.key_filter.save()
    }

    /// Fills the Bloom filter from `saved`, which must hold every key of the engine. Returns whether it fits.
    pub(crate) fn restore_filter(&self, saved: &SavedKeyFilter) -> bool {
        self.key_filter.restore(saved)
    }

    /// The number of keys up to which the Bloom filter is useful.
    pub(crate) fn filter_keys_max(&self) -> usize {
        self.key_filter.keys_max()
    }

    /// The group index of `hash`. [`RowCache::begin_exclusive`] can succeed for only one key of a group at a
    /// time.
    pub(crate) fn group_index(&self, hash: u64) -> usize {
        GroupLocation::of(hash).group
    }

    /// Like [`RowCache::begin`], for a deletion or a sweep. Returns `false`, and begins nothing, if a row of
    /// the group is in flight.
    pub(crate) fn begin_exclusive(&self, hash: u64) -> bool {
        let location = GroupLocation::of(hash);
        let _stripe = self.stripes[location.stripe].lock();
        let Group { rows_started, rows_finished, .. } = &self.groups[location.group];
        let rows_finished = rows_finished.load(Ordering::SeqCst);
        rows_started
            .compare_exchange(rows_finished, rows_finished + 1, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok()
    }

    /// Ends a sweep that was registered as a row in flight. Applies `tombstone` to the key's entry, unless
    /// the entry has a newer register row. Returns `false` if the entry shows that the expired row is not the
    /// key's current register row, and `true` otherwise, including when the key has no entry.
    pub(crate) fn finish_sweep(&self, hash: u64, tombstone: &Row<'_>) -> bool {
        let location = GroupLocation::of(hash);
        let mut stripe = self.stripes[location.stripe].lock();
        self.groups[location.group].rows_finished.fetch_add(1, Ordering::SeqCst);
        self.with_element_accounting(&mut stripe, |stripe| stripe.apply_sweep(hash, tombstone))
    }

    /// Ends a deletion of rows of `key` that was registered as a row in flight, and removes the key's entry.
    pub(crate) fn finish_deletion(&self, hash: u64, key: KeyRef<'_>) {
        let location = GroupLocation::of(hash);
        let mut stripe = self.stripes[location.stripe].lock();
        self.groups[location.group].rows_finished.fetch_add(1, Ordering::SeqCst);
        self.with_element_accounting(&mut stripe, |stripe| stripe.remove(hash, key));
    }

    /// Returns, in this order: the number of hits, the number of lookups of keys known to be absent, the
    /// number of misses, the number of entries, and the total size of the entries in bytes.
    pub(crate) fn stats(&self) -> [u64; 5] {
        let absent = self.absent_lookups.load(Ordering::Relaxed);
        self.stripes.iter().fold([0, absent, 0, 0, 0], |[hits, absent, misses, entries, bytes], stripe| {
            let stripe = stripe.lock();
            [
                hits + stripe.hits,
                absent,
                misses + stripe.misses,
                entries + stripe.table.len() as u64,
                bytes + stripe.bytes as u64,
            ]
        })
    }
}

impl Stripe {
    /// Merges `row` into the key's entry. If there is no entry, creates one only if `is_complete_record` is
    /// true, meaning that the row is the key's whole record. Returns the change in effective expiry if an
    /// entry existed.
    fn merge(
        &mut self,
        hash: u64,
        row: &Row<'_>,
        is_complete_record: bool,
        visibility: &Visibility,
        scratch: &mut Vec<u8>,
    ) -> Option<ExpiryTransition> {
        scratch.clear();
        let Some(entry) = self.table.find_mut(hash, |entry| entry.has_key(row.key)) else {
            if is_complete_record && self.is_cacheable(row.key, row.bytes()) {
                put_entry_key(scratch, row.key);
                let collection = encode_row(row, scratch);
                self.insert_if_absent(hash, row.key, scratch, collection);
            }
            return None;
        };
        if matches!(row.cell, Cell::Patch | Cell::Element { .. }) {
            let bytes_before = entry.elements_bytes();
            let transition = elements::merge(entry, row, visibility);
            let bytes_after = entry.elements_bytes();
            self.elements_bytes = self.elements_bytes - bytes_before + bytes_after;
            if is_too_large(entry.collection.as_deref(), self.collection_bytes_max) {
                self.remove(hash, row.key);
            }
            return Some(transition);
        }
        let bytes_before = entry.elements_bytes();
        let old_size = entry.size();
        let Some(transition) = merge_into(entry, row, visibility, scratch) else {
            return Some(ExpiryTransition::UNCHANGED);
        };
        let new_size = scratch.len() + ENTRY_OVERHEAD_BYTES;
        if new_size > self.bytes_max / ENTRY_BUDGET_DIVISOR {
            self.remove(hash, row.key);
            return Some(transition);
        }
        match Arc::get_mut(&mut entry.bytes) {
            Some(bytes) if bytes.len() == scratch.len() => bytes.copy_from_slice(scratch),
            _ => entry.bytes = Arc::from(scratch.as_slice()),
        }
        if let Some(collection) = &entry.collection {
            // The register row supersedes all elements that are not newer than it.
            let remaining = collection.elements().newer_than(entry.record_base());
            entry.collection = (!remaining.is_empty()).then(|| Arc::new(Collection::from(remaining)));
            self.elements_bytes = self.elements_bytes - bytes_before + entry.elements_bytes();
        }
        self.bytes = self.bytes - old_size + new_size;
        self.evict();
        Some(transition)
    }

    fn is_cacheable(&self, key: KeyRef<'_>, record_bytes: usize) -> bool {
        1 + key.key.len() + record_bytes + ENTRY_OVERHEAD_BYTES <= self.bytes_max / ENTRY_BUDGET_DIVISOR
    }

    /// Inserts an entry with the encoded key and record in `bytes`, unless the key already has one.
    fn insert_if_absent(
        &mut self,
        hash: u64,
        key: KeyRef<'_>,
        bytes: &[u8],
        collection: Option<Arc<Collection>>,
    ) {
        if is_too_large(collection.as_deref(), self.collection_bytes_max) {
            return;
        }
        let entry_bytes = bytes.len() + ENTRY_OVERHEAD_BYTES;
        let Ok(record_offset) = u32::try_from(1 + key.key.len()) else { return };
        if let TableEntry::Vacant(vacant) =
            self.table.entry(hash, |entry| entry.has_key(key), |entry| entry.hash)
        {
            let entry = Entry { hash, bytes: Arc::from(bytes), record_offset, is_visited: false, collection };
            self.elements_bytes += entry.elements_bytes();
            vacant.insert(entry);
            self.bytes += entry_bytes;
            self.evict();
        }
    }

    fn remove(&mut self, hash: u64, key: KeyRef<'_>) {
        if let Ok(occupied) = self.table.find_entry(hash, |entry| entry.has_key(key)) {
            let (entry, _) = occupied.remove();
            self.bytes -= entry.size();
            self.elements_bytes -= entry.elements_bytes();
        }
    }

    /// Evicts each entry that holds a collection and has not been looked up since the previous call.
    fn evict_collections(&mut self) {
        self.table.retain(|entry| {
            let is_retained = entry.collection.is_none() || std::mem::take(&mut entry.is_visited);
            if !is_retained {
                self.bytes -= entry.size();
                self.elements_bytes -= entry.elements_bytes();
            }
            is_retained
        });
    }

    fn apply_sweep(&mut self, hash: u64, tombstone: &Row<'_>) -> bool {
        let Some(entry) = self.table.find_mut(hash, |entry| entry.has_key(tombstone.key)) else {
            return true;
        };
        let record = entry.record();
        if record.base() != tombstone.version {
            return false;
        }
        if record.elements().is_some() || record.has_sibling_cells() {
            self.remove(hash, tombstone.key);
            return true;
        }
        let old_size = entry.size();
        let (mut builder, mut bytes) = (RecordBuilder::default(), Vec::new());
        builder.add(tombstone);
        record.counters().for_each(|cell| builder.add_counter(cell));
        put_entry_key(&mut bytes, tombstone.key);
        builder.encode_into(&mut bytes);
        entry.bytes = Arc::from(bytes);
        self.bytes = self.bytes - old_size + entry.size();
        true
    }

    /// CLOCK eviction: removes entries that were not looked up since the hand last passed, until the stripe
    /// is within its budget.
    fn evict(&mut self) {
        while self.bytes > self.bytes_max - self.lent_bytes {
            self.hand = if self.hand + 1 < self.table.num_buckets() { self.hand + 1 } else { 0 };
            match self.table.get_bucket_mut(self.hand) {
                Some(entry) if entry.is_visited => entry.is_visited = false,
                Some(entry) => {
                    self.bytes -= entry.size();
                    self.elements_bytes -= entry.elements_bytes();
                    if let Ok(occupied) = self.table.get_bucket_entry(self.hand) {
                        occupied.remove();
                    }
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
