//! Storage for hints and repair marks. A hint names a key for which another node, the *target*, has missed a
//! write. When a hint is dropped or expires, the slot of its key gets a *repair mark* instead, so that
//! anti-entropy repairs the whole slot. Hints and marks are written without reading their previous values.
//!
//! ```text
//! hint key    target u64 BE | prefix u32 BE | db u8 | key        in the hints family
//! hint value  missed timestamp u64 BE | sequence u64 BE
//! mark        "storage.mark.NNNNN" (slot) = timestamp, u64 BE    in the meta family
//! ```
//!
//! (`prefix` is the top 32 bits of the key's ring position, and BE means big-endian. Below, the hint key is
//! called the *engine key*, to distinguish it from the Redis key that it contains.)
//!
//! Hints are a set of keys per target, not a log: a key written a thousand times has one hint. A hint is
//! committed in the same batch as the row that the target has missed. For each target, an in-memory index
//! ([`HintIndex`]) holds the hashes of the hinted keys and, for each key, the timestamp of the oldest missed
//! write. So the number and size of the hints are known exactly, although a write does not check on disk
//! whether its key already has a hint.
//!
//! After a hint has been *replayed* (its key's record was delivered to the target), it is removed only if its
//! stored value is still the same. Every write of a hint assigns a new sequence number, so an unchanged value
//! means that the target has missed no further write. The timestamp alone would not prove that, because hints
//! do not always arrive in timestamp order.
//!
//! The removal of hints, repair marks or fallback rows (rows that this node stores on behalf of a replica
//! that is down) is optimistic ([`Removal`]). A removal first reads the entries to remove, which may be slow,
//! without blocking commits. Meanwhile, concurrent commits record the hints and marks that they add. The
//! removal then deletes the entries that it has read, except those whose key or slot has received such a new
//! hint or mark. Commits that contain hints can run concurrently with each other, and are blocked only while
//! the removal writes its deletions. Commits that contain neither hints nor marks take no lock.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use crate::batch::{Batch, StagedHint};
use crate::engine::{Advance, Engine, read_slot_metadata};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, Slot};
use crate::version::{Hlc, Version};

/// Length of a hint's value.
pub(crate) const VALUE_BYTES: usize = 16;
/// Length of the fields that precede the Redis key in the engine key of a hint.
const HEADER_BYTES: usize = 8 + 4 + 1;
/// Estimated number of bytes that a hint takes in addition to the Redis key: the other fields of its entry,
/// the engine's overhead, and the key's hash in the in-memory index.
const OVERHEAD_BYTES: u64 = 64;
const REPAIR_MARK_PREFIX: &str = "storage.mark.";

/// A note that a node has missed one or more writes to a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Hint {
    pub db: u8,
    pub key: Vec<u8>,
    /// Timestamp of the missed row. If several rows were missed, this is the timestamp of the row whose hint
    /// was written last, which need not be the newest row.
    pub missed_hlc: Hlc,
    /// Sequence number that distinguishes this hint from earlier and later hints for the same key.
    pub sequence: u64,
}

impl Hint {
    /// Encodes a hint's value.
    pub(crate) fn encode_value(missed_hlc: Hlc, sequence: u64) -> [u8; VALUE_BYTES] {
        (u128::from(missed_hlc.0) << 64 | u128::from(sequence)).to_be_bytes()
    }

    /// The key with its ring position.
    pub fn key(&self) -> KeyRef<'_> {
        KeyRef::new(self.db, &self.key)
    }
}

/// Statistics on the hints for one target node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HintStats {
    /// The node that missed the writes.
    pub target: u64,
    /// Number of keys that have a hint for this node.
    pub keys: u64,
    /// Approximate size of the hints.
    pub bytes: u64,
    /// Lower bound on the timestamps of the missed rows. Each complete [`HintExpiryPass`] resets the bound to
    /// the exact minimum.
    pub oldest_missed_hlc: Hlc,
    /// Lower bound on the sequence numbers of all future hints for this node.
    pub next_sequence: u64,
}

/// Statistics on the hints for all targets. All fields except `bytes` count events since the store was
/// opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintCounts {
    /// Approximate current size of all hints.
    pub bytes: u64,
    /// Hints committed, including those that replaced a hint for the same key.
    pub stored: u64,
    /// Hints removed after delivery to their target.
    pub replayed: u64,
    /// Hints not stored, because the size limit was reached or the target has been down too long. Their slots
    /// are marked for repair.
    pub dropped: u64,
    /// Hints removed because of their age. Their slots are marked for repair.
    pub expired: u64,
    /// Keys whose fallback rows this node has delivered to the replicas and then deleted.
    pub fallback_keys_deleted: u64,
}

/// The progress of one pass over all hints, which takes several calls of [`crate::Store::expire_hints`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintExpiryPass {
    /// Nodes that no longer own any slot. Their hints are removed regardless of age.
    departed_nodes: BTreeSet<u64>,
    /// The engine key of the last hint examined; initially empty.
    last_engine_key: Vec<u8>,
    /// For each target, the oldest [`Hint::missed_hlc`] among the hints that the pass has kept so far.
    oldest_by_target: BTreeMap<u64, Hlc>,
}

/// Appends the engine key of the hint for `target` and `key`.
pub(crate) fn put_key(out: &mut Vec<u8>, target: u64, key: KeyRef<'_>) {
    out.extend_from_slice(&target.to_be_bytes());
    out.extend_from_slice(&key.prefix().to_be_bytes());
    out.push(key.db);
    out.extend_from_slice(key.key);
}

/// How many bytes [`put_key`] appends.
pub(crate) fn key_bytes(key: KeyRef<'_>) -> usize {
    HEADER_BYTES + key.key.len()
}

pub(crate) fn repair_mark_name(slot: Slot) -> String {
    format!("{REPAIR_MARK_PREFIX}{slot:05}")
}

/// Decodes an entry into its target and its hint.
fn decode(key: &[u8], value: &[u8]) -> Result<(u64, Hint), StorageError> {
    let decoded = key.split_first_chunk::<8>().and_then(|(target, rest)| {
        let (_prefix, rest) = rest.split_first_chunk::<4>()?;
        let (&db, key) = rest.split_first()?;
        let (missed_hlc, sequence) = value.split_first_chunk::<8>()?;
        let (missed_hlc, sequence) =
            (Hlc(u64::from_be_bytes(*missed_hlc)), u64::from_be_bytes(sequence.try_into().ok()?));
        Some((u64::from_be_bytes(*target), Hint { db, key: key.to_vec(), missed_hlc, sequence }))
    });
    decoded.ok_or_else(|| StorageError::corrupt("malformed hint"))
}

/// Up to `limit` hints for `target` in ring order, starting after the hint `after`. If `after` is `None`,
/// starts at the target's first hint.
pub(crate) fn page(
    engine: &dyn Engine,
    target: u64,
    after: Option<&Hint>,
    limit: usize,
) -> Result<Vec<Hint>, StorageError> {
    let mut start = Vec::new();
    match after {
        Some(hint) => {
            put_key(&mut start, target, hint.key());
            start.push(0);
        }
        None => start.extend_from_slice(&target.to_be_bytes()),
    }
    let end = target.checked_add(1).map(u64::to_be_bytes);
    let mut hints = Vec::new();
    engine.walk_range(Family::Hints, &start, end.as_ref().map(|end| &end[..]), &mut |key, value| {
        if hints.len() >= limit {
            return Ok(Advance::Stop);
        }
        hints.push(decode(key, value)?.1);
        Ok(Advance::Next)
    })?;
    Ok(hints)
}

/// Those of `hints` that are still stored for `target` with the same value, each with its engine key. Scans the range
/// that they span, so they should come from one [`page`].
pub(crate) fn find_unchanged<'a>(
    engine: &dyn Engine,
    target: u64,
    hints: &'a [Hint],
) -> Result<Vec<(Vec<u8>, &'a Hint)>, StorageError> {
    let with_engine_key = |hint: &'a Hint| {
        let (key, mut engine_key) = (hint.key(), Vec::with_capacity(HEADER_BYTES + hint.key.len()));
        put_key(&mut engine_key, target, key);
        (engine_key, hint)
    };
    let mut sorted = Vec::from_iter(hints.iter().map(with_engine_key));
    sorted.sort_by(|(left, _), (right, _)| left.cmp(right));
    let Some(((first, _), (last, _))) = sorted.first().zip(sorted.last()) else { return Ok(sorted) };
    let (start, end) = (first.clone(), [last, &[0][..]].concat());
    let (mut remaining, mut unchanged) = (sorted.into_iter().peekable(), Vec::new());
    engine.walk_range(Family::Hints, &start, Some(&end), &mut |stored_key, value| {
        let mut candidates =
            std::iter::from_fn(|| remaining.next_if(|(key, _)| key.as_slice() <= stored_key));
        unchanged.extend(candidates.find(|(key, hint)| {
            key == stored_key && value == Hint::encode_value(hint.missed_hlc, hint.sequence)
        }));
        Ok(Advance::Next)
    })?;
    Ok(unchanged)
}

/// The slots marked for repair, ascending, each with the timestamp up to which rows may be missing.
pub(crate) fn marks(engine: &dyn Engine) -> Result<Vec<(Slot, Hlc)>, StorageError> {
    let decode = |value: &[u8]| Some(Hlc(u64::from_be_bytes(value.try_into().ok()?)));
    read_slot_metadata(engine, REPAIR_MARK_PREFIX, decode, "malformed repair mark")
}

/// The in-memory index of one target's hints.
#[derive(Debug, Default)]
struct TargetIndex {
    /// For the hash of each hinted key, the timestamp of the oldest write that the target missed. The
    /// timestamp is 0 (unknown) for a hint that was loaded from disk, because the disk holds only the
    /// timestamp that was recorded last.
    keys: HashMap<u64, Hlc>,
    bytes: u64,
    /// See [`HintStats::oldest_missed_hlc`].
    oldest_missed_hlc: Hlc,
}

impl TargetIndex {
    /// Adds a hint. Returns the number of bytes added.
    fn add(&mut self, hash: u64, key_len: usize, missed_hlc: Hlc) -> u64 {
        self.oldest_missed_hlc =
            if self.keys.is_empty() { missed_hlc } else { self.oldest_missed_hlc.min(missed_hlc) };
        let entry = self
            .keys
            .entry(hash)
            .and_modify(|oldest_missed_hlc| *oldest_missed_hlc = missed_hlc.min(*oldest_missed_hlc));
        let Entry::Vacant(vacant_entry) = entry else { return 0 };
        vacant_entry.insert(missed_hlc);
        let bytes = hint_bytes(key_len);
        self.bytes += bytes;
        bytes
    }

    /// Removes a hint. Returns the number of bytes freed.
    fn remove(&mut self, hash: u64, key_len: usize) -> u64 {
        if self.keys.remove(&hash).is_none() {
            return 0;
        }
        if self.keys.is_empty() {
            self.keys.shrink_to_fit();
        }
        let bytes = hint_bytes(key_len).min(self.bytes);
        self.bytes -= bytes;
        bytes
    }
}

fn hint_bytes(key_len: usize) -> u64 {
    key_len as u64 + OVERHEAD_BYTES
}

/// The in-memory index of all hints.
#[derive(Debug, Default)]
pub(crate) struct HintIndex {
    /// Commits that contain hints hold this lock for reading. A removal holds it for writing while it writes
    /// its deletions.
    commit_lock: RwLock<()>,
    /// Serializes removals.
    removal_lock: Mutex<()>,
    /// The hints and repair marks committed since the current removal began.
    concurrent_commits: Mutex<Option<ConcurrentCommits>>,
    targets: Mutex<BTreeMap<u64, TargetIndex>>,
    /// Targets for which no new hints are stored; see [`crate::Store::set_hints_disabled`].
    closed_targets: RwLock<BTreeSet<u64>>,
    /// The sequence number of the next hint.
    next_sequence: AtomicU64,
    bytes: AtomicU64,
    bytes_max: AtomicU64,
    stored: AtomicU64,
    replayed: AtomicU64,
    dropped: AtomicU64,
    expired: AtomicU64,
    fallback_keys_deleted: AtomicU64,
}

impl HintIndex {
    /// Builds the index by reading all hints in `engine`.
    pub(crate) fn open(engine: &dyn Engine, bytes_max: u64) -> Result<HintIndex, StorageError> {
        let mut targets: BTreeMap<u64, TargetIndex> = BTreeMap::new();
        let (mut bytes, mut newest_sequence) = (0, 0);
        engine.walk_range(Family::Hints, &[], None, &mut |key, value| {
            let (target, hint) = decode(key, value)?;
            let index = targets.entry(target).or_default();
            bytes += index.add(hint.key().hash64(), hint.key.len(), hint.missed_hlc);
            // The oldest missed write of this key is unknown: the disk holds only the last one recorded.
            index.keys.insert(hint.key().hash64(), Hlc::ZERO);
            newest_sequence = newest_sequence.max(hint.sequence);
            Ok(Advance::Next)
        })?;
        let (targets, bytes) = (Mutex::new(targets), AtomicU64::new(bytes));
        let next_sequence = AtomicU64::new(newest_sequence.saturating_add(1));
        Ok(HintIndex {
            targets,
            bytes,
            next_sequence,
            bytes_max: AtomicU64::new(bytes_max),
            ..HintIndex::default()
        })
    }

    /// Adds a hint to `batch`. Marks the key's slot for repair instead if `target` is *closed* (it has been
    /// down so long that no new hints are stored for it), or if the size limit has been reached and `target`
    /// has no hint for this key yet. Returns whether a hint was added.
    pub(crate) fn stage(
        &self,
        batch: &mut Batch,
        target: u64,
        key: KeyRef<'_>,
        missed_version: Version,
    ) -> bool {
        let is_full = self.bytes.load(Ordering::Relaxed) >= self.bytes_max.load(Ordering::Relaxed);
        let is_accepted = !self.closed_targets.read().contains(&target)
            && (!is_full || self.contains(target, key.hash64()));
        if is_accepted {
            batch.put_hint(
                target,
                key,
                missed_version.hlc,
                self.next_sequence.fetch_add(1, Ordering::Relaxed),
            );
        } else {
            batch.record_dropped_hint(key, missed_version);
        }
        is_accepted
    }

    fn contains(&self, target: u64, hash: u64) -> bool {
        self.targets.lock().get(&target).is_some_and(|index| index.keys.contains_key(&hash))
    }

    /// The timestamp of the first (oldest) write that `target` missed for the key with `hash`; 0 if there is
    /// no hint or the timestamp is unknown.
    pub(crate) fn first_missed(&self, target: u64, hash: u64) -> Hlc {
        let targets = self.targets.lock();
        targets.get(&target).and_then(|index| index.keys.get(&hash)).copied().unwrap_or_default()
    }

    /// Whether any target has a hint for the key with `hash`.
    pub(crate) fn has_hint_for_any_target(&self, hash: u64) -> bool {
        self.targets.lock().values().any(|index| index.keys.contains_key(&hash))
    }

    /// Returns a guard that prevents removals from writing their deletions. A commit that contains hints or
    /// repair marks must acquire the guard before it writes its batch, and hold the guard until it has called
    /// [`HintIndex::record_stored`] and [`HintIndex::record_repair_marks`].
    pub(crate) fn commit_guard(&self) -> RwLockReadGuard<'_, ()> {
        self.commit_lock.read()
    }

    /// Begins a removal. The caller may then read from disk without blocking commits.
    pub(crate) fn begin_removal(&self) -> Removal<'_> {
        let guard = self.removal_lock.lock();
        *self.concurrent_commits.lock() = Some(ConcurrentCommits::default());
        Removal { index: self, _guard: guard }
    }

    /// Records that repair marks for `slots` have been written to the engine.
    pub(crate) fn record_repair_marks(&self, slots: &[Slot]) {
        if let Some(concurrent_commits) = self.concurrent_commits.lock().as_mut() {
            concurrent_commits.marked_slots.extend(slots);
        }
    }

    /// Records the hints of a committed batch.
    pub(crate) fn record_stored(&self, hints: &[StagedHint]) {
        if let Some(concurrent_commits) = self.concurrent_commits.lock().as_mut() {
            concurrent_commits.hinted_key_hashes.extend(hints.iter().map(|hint| hint.hash));
        }
        let mut targets = self.targets.lock();
        for hint in hints {
            let index = targets.entry(hint.target).or_default();
            let bytes = index.add(hint.hash, hint.key_len, hint.missed_timestamp);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        self.stored.fetch_add(hints.len() as u64, Ordering::Relaxed);
    }

    /// Counts hints that [`HintIndex::stage`] replaced with repair marks.
    pub(crate) fn record_dropped(&self, count: u64) {
        self.dropped.fetch_add(count, Ordering::Relaxed);
    }

    /// Records the removal of `hints`. They count as expired if `have_expired` is set, and as replayed
    /// otherwise.
    pub(crate) fn record_removed(&self, hints: &[(u64, Hint)], have_expired: bool) {
        let mut targets = self.targets.lock();
        for (target, hint) in hints {
            let Some(index) = targets.get_mut(target) else { continue };
            let bytes = index.remove(hint.key().hash64(), hint.key.len());
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        let counter = if have_expired { &self.expired } else { &self.replayed };
        counter.fetch_add(hints.len() as u64, Ordering::Relaxed);
    }

    /// Counts a key whose fallback rows were deleted.
    pub(crate) fn record_handed_off(&self) {
        self.fallback_keys_deleted.fetch_add(1, Ordering::Relaxed);
    }

    /// Records, for each target, the oldest missed timestamp that an expiry pass over all hints has found.
    /// The pass may have overlooked hints that were added while it ran. That does no harm: such hints are for
    /// recent writes, so they are not the oldest.
    pub(crate) fn record_oldest(&self, oldest_by_target: &BTreeMap<u64, Hlc>) {
        for (target, index) in self.targets.lock().iter_mut() {
            if let Some(&oldest_in_pass) = oldest_by_target.get(target) {
                index.oldest_missed_hlc = oldest_in_pass;
            }
        }
    }

    /// Statistics for each target that has hints, ordered by node ID.
    pub(crate) fn stats(&self) -> Vec<HintStats> {
        let next_sequence = self.next_sequence.load(Ordering::Relaxed);
        let targets = self.targets.lock();
        let targets_with_hints = targets.iter().filter(|(_, index)| !index.keys.is_empty());
        targets_with_hints
            .map(|(&target, index)| {
                let (keys, bytes) = (index.keys.len() as u64, index.bytes);
                HintStats { target, keys, bytes, oldest_missed_hlc: index.oldest_missed_hlc, next_sequence }
            })
            .collect()
    }

    pub(crate) fn counts(&self) -> HintCounts {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        HintCounts {
            bytes: load(&self.bytes),
            stored: load(&self.stored),
            replayed: load(&self.replayed),
            dropped: load(&self.dropped),
            expired: load(&self.expired),
            fallback_keys_deleted: load(&self.fallback_keys_deleted),
        }
    }

    pub(crate) fn set_bytes_max(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    pub(crate) fn set_closed(&self, target: u64, is_closed: bool) {
        let mut closed_targets = self.closed_targets.write();
        if is_closed {
            closed_targets.insert(target);
        } else {
            closed_targets.remove(&target);
        }
    }
}

/// The hints and repair marks that were committed while a removal was reading.
#[derive(Debug, Default)]
pub(crate) struct ConcurrentCommits {
    /// Hashes of the hinted keys. The set needs no size limit of its own, because each hash is also in the
    /// index, whose size is limited.
    hinted_key_hashes: HashSet<u64>,
    marked_slots: BTreeSet<Slot>,
}

impl ConcurrentCommits {
    /// Whether the key with `hash` has a hint that the removal may not have seen.
    pub(crate) fn has_hint(&self, hash: u64) -> bool {
        self.hinted_key_hashes.contains(&hash)
    }

    /// Whether `slot` was marked for repair again after the removal began.
    pub(crate) fn has_mark(&self, slot: Slot) -> bool {
        self.marked_slots.contains(&slot)
    }
}

/// A removal in progress. Only one removal runs at a time: [`HintIndex::begin_removal`] blocks until the
/// previous `Removal` has been dropped.
pub(crate) struct Removal<'a> {
    index: &'a HintIndex,
    _guard: MutexGuard<'a, ()>,
}

impl Removal<'_> {
    /// Calls `write`, which must delete the entries that the removal has found, except those whose key or
    /// slot has received a new hint or repair mark in the meantime. The argument of `write` lists the keys
    /// and slots to skip. Commits that contain hints are blocked during the call, so `write` must not read
    /// from or wait for the disk.
    pub(crate) fn finish<T>(self, write: impl FnOnce(&ConcurrentCommits) -> T) -> T {
        let _exclusive = self.index.commit_lock.write();
        let concurrent_commits = mem::take(&mut *self.index.concurrent_commits.lock()).unwrap_or_default();
        write(&concurrent_commits)
    }
}

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        *self.index.concurrent_commits.lock() = None;
    }
}

/// Returns the next `limit` hints of `pass`, each with its target, and advances `pass` past them.
pub(crate) fn next_hints_in_pass(
    engine: &dyn Engine,
    pass: &mut HintExpiryPass,
    limit: usize,
) -> Result<Vec<(u64, Hint)>, StorageError> {
    let mut start = pass.last_engine_key.clone();
    if !start.is_empty() {
        start.push(0);
    }
    let mut hints = Vec::new();
    engine.walk_range(Family::Hints, &start, None, &mut |key, value| {
        if hints.len() >= limit {
            return Ok(Advance::Stop);
        }
        hints.push(decode(key, value)?);
        pass.last_engine_key.clear();
        pass.last_engine_key.extend_from_slice(key);
        Ok(Advance::Next)
    })?;
    Ok(hints)
}

impl HintExpiryPass {
    /// A pass that also removes all hints for `departed_nodes`, which no longer own any slot.
    #[must_use]
    pub fn with_departed(departed_nodes: BTreeSet<u64>) -> HintExpiryPass {
        HintExpiryPass { departed_nodes, ..HintExpiryPass::default() }
    }

    pub(crate) fn has_departed(&self, target: u64) -> bool {
        self.departed_nodes.contains(&target)
    }

    /// Records a hint that has not expired.
    pub(crate) fn record_retained(&mut self, target: u64, missed_hlc: Hlc) {
        let oldest_hlc = self.oldest_by_target.entry(target).or_insert(missed_hlc);
        *oldest_hlc = missed_hlc.min(*oldest_hlc);
    }

    pub(crate) fn oldest_by_target(&self) -> &BTreeMap<u64, Hlc> {
        &self.oldest_by_target
    }
}
