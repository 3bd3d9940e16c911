//! Failover fences. Once a new primary has taken over a read-modify-write (RMW), the replicas must reject the
//! former primary's row for that RMW, or it could be applied twice.
//!
//! The fences of individual keys are kept in memory. The former primary may resend its row at any later time,
//! so the store also persists one upper bound on all fences, the *failover ceiling*. After a restart, that
//! ceiling is the fence of every key.
//!
//! Keys do not share fences in hash buckets. A fence also blocks the recovery of an RMW whose outcome is
//! unknown, so a collision would make a key unavailable for as long as one of its replicas is down.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::Store;
use super::metadata::{caller_name, read_timestamp};
use crate::engine::Engine;
use crate::error::StorageError;
use crate::version::Hlc;

/// Saved with [`Store::meta_put`], which retries the write if the disk is full.
const META_FAILOVER_CEILING: &str = "failover-ceiling";

/// The ceiling is set this far ahead of a fence, so that the RMWs that fail over together share a few syncs.
const CEILING_LEAD_MS: u64 = 400;

/// The maximum number of keys that have their own fence. Beyond it, the older half of the fences is merged into
/// one fence for all keys.
const FENCED_KEYS_MAX: usize = 1 << 18;

/// The fences of all keys.
#[derive(Debug)]
pub(super) struct Fences {
    /// The recent fences, by key hash.
    by_key: Mutex<BTreeMap<u64, Hlc>>,
    /// The newest fence in `by_key`. Nearly all requests are newer, and so need no lookup.
    newest: AtomicU64,
    /// An upper bound on the fences that were evicted from `by_key`, or were lost in a restart.
    evicted_until: AtomicU64,
    /// The ceiling on disk. The lock is held until a new value has been synced.
    persisted: Mutex<Hlc>,
    /// An upper bound on the fences that were lost together with rows that anti-entropy has since restored.
    at_last_repair: AtomicU64,
}

impl Fences {
    pub(super) fn open(engine: &dyn Engine) -> Result<Fences, StorageError> {
        let at_startup = read_timestamp(engine, &caller_name(META_FAILOVER_CEILING))?;
        Ok(Fences {
            persisted: Mutex::new(at_startup),
            by_key: Mutex::default(),
            newest: AtomicU64::new(0),
            evicted_until: AtomicU64::new(at_startup.0),
            at_last_repair: AtomicU64::new(0),
        })
    }

    fn raise(&self, hash: u64, fence: Hlc) {
        let mut by_key = self.by_key.lock();
        self.newest.fetch_max(fence.0, Ordering::SeqCst);
        by_key.entry(hash).and_modify(|existing| *existing = fence.max(*existing)).or_insert(fence);
        if by_key.len() > FENCED_KEYS_MAX {
            let median = *Vec::from_iter(by_key.values().copied()).select_nth_unstable(FENCED_KEYS_MAX / 2).1;
            self.evicted_until.fetch_max(median.0, Ordering::SeqCst);
            by_key.retain(|_, fence| *fence > median);
        }
    }

    /// Whether a fence may apply to the RMW of the key with `hash` that was requested at `requested_at`.
    fn may_cover(&self, hash: u64, requested_at: Hlc) -> bool {
        // `evicted_until` is read last, because a concurrent eviction raises it before it removes the fence.
        requested_at.0 <= self.newest.load(Ordering::SeqCst)
            && self.by_key.lock().get(&hash).is_some_and(|fence| requested_at <= *fence)
            || requested_at.0 <= self.evicted_until.load(Ordering::SeqCst)
    }
}

impl Store {
    /// Records a primary failover for the key with `hash`: a new primary has taken over the RMWs that were
    /// requested up to `requested_at`. May block on a sync, regardless of the fsync policy.
    pub fn record_failover(&self, hash: u64, requested_at: Hlc) {
        self.fences.raise(hash, requested_at);
        // After an error, the store rejects all writes, including the new primary's row.
        let _ = self.raise_failover_ceiling(requested_at);
    }

    /// Whether another node may have [taken over](Store::record_failover) an RMW requested at `requested_at`.
    /// After a restart, this is true for every request that was made before the restart, and after the repair
    /// of an incomplete slot, for every request that is not newer than all stored rows.
    pub fn may_have_failed_over(&self, hash: u64, requested_at: Hlc) -> bool {
        requested_at <= self.timestamp_bounds.initial_bound || self.has_recorded_failover(hash, requested_at)
    }

    /// Whether this store may ever have recorded a failover that covers an RMW requested at `requested_at`.
    /// Unlike for [`Store::may_have_failed_over`], a restart alone does not make this true.
    pub fn has_recorded_failover(&self, hash: u64, requested_at: Hlc) -> bool {
        requested_at.0 <= self.fences.at_last_repair.load(Ordering::Acquire)
            || self.fences.may_cover(hash, requested_at)
    }

    /// Accounts for the fences that the store has lost along with rows. Must be called once the rows are
    /// restored, and before they become readable. A row that a new primary has written is newer than its fence.
    pub(super) fn restore_lost_fences(&self) -> Result<(), StorageError> {
        let newest = self.newest.load(Ordering::Acquire);
        self.fences.at_last_repair.fetch_max(newest, Ordering::AcqRel);
        self.raise_failover_ceiling(Hlc(newest))
    }

    fn raise_failover_ceiling(&self, fence: Hlc) -> Result<(), StorageError> {
        let mut persisted = self.fences.persisted.lock();
        if *persisted < fence {
            let ceiling = Hlc(fence.0.saturating_add(Hlc::from_millis(CEILING_LEAD_MS).0));
            self.meta_put(META_FAILOVER_CEILING, &ceiling.0.to_be_bytes())?;
            *persisted = ceiling;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::{Body, Cell, Hlc, KeyRef, MemoryDisk, Row, SlotSet, Store, StoreOptions, Version};

    fn open(disk: &MemoryDisk) -> Store {
        Store::open_memory(disk, &StoreOptions::new("")).unwrap()
    }

    fn write(store: &Store, hlc: Hlc) {
        let (mut batch, key, version) = (store.batch(), KeyRef::new(0, b"k"), Version { hlc, node: 1 });
        batch.push(&Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") });
        store.commit(&mut batch).unwrap();
    }

    #[test]
    fn a_fence_survives_a_power_loss() {
        let (disk, fence) = (MemoryDisk::new(), Hlc::from_millis(1_000));
        open(&disk).record_failover(7, fence);
        disk.crash(0);
        let store = open(&disk);
        assert!(store.has_recorded_failover(7, fence) && store.may_have_failed_over(7, fence));
        assert!(!store.has_recorded_failover(7, Hlc::from_millis(2_000)));
    }

    #[test]
    fn a_fence_does_not_affect_other_keys() {
        let (store, fence) = (Store::in_memory(), Hlc::from_millis(1_000));
        (1..10_000).for_each(|hash| store.record_failover(hash, fence));
        assert!(!store.has_recorded_failover(0, fence) && !store.may_have_failed_over(0, fence));
    }

    #[test]
    fn an_evicted_fence_still_applies() {
        let (store, count) = (Store::in_memory(), super::FENCED_KEYS_MAX as u64 + 10);
        (1..=count).for_each(|hash| store.record_failover(hash, Hlc(hash)));
        assert!(store.fences.by_key.lock().len() < super::FENCED_KEYS_MAX);
        assert!((1..=count).all(|hash| store.has_recorded_failover(hash, Hlc(hash))));
        assert!(!store.has_recorded_failover(1, Hlc(count)));
    }

    #[test]
    fn a_restart_is_not_a_recorded_failover() {
        let disk = MemoryDisk::new();
        write(&open(&disk), Hlc::from_millis(2_000));
        assert!(!open(&disk).has_recorded_failover(7, Hlc::from_millis(1_000)));
    }

    #[test]
    fn a_repaired_store_assumes_that_the_restored_rows_may_stem_from_a_failover() {
        let (disk, requested_at) = (MemoryDisk::new(), Hlc::from_millis(1_000));
        let store = open(&disk);
        store.mark_incomplete(&SlotSet::all()).unwrap();
        write(&store, Hlc::from_millis(2_000));
        store.clear_repair_marks(&store.repair_marks().unwrap()).unwrap();
        assert!(store.has_recorded_failover(7, requested_at) && store.may_have_failed_over(7, requested_at));
        assert!(!store.may_have_failed_over(7, Hlc::from_millis(2_001)));
        drop(store);
        assert!(open(&disk).has_recorded_failover(7, requested_at));
    }
}
