//! Failover fences. Once a new primary has taken over a read-modify-write (RMW), the replicas must reject the
//! former primary's row for that RMW, or it could be applied twice.
//!
//! The fences of individual keys are kept in memory. The former primary may resend its row at any later time,
//! so the store also persists one upper bound on all fences, the *failover ceiling*. After a restart, that
//! ceiling is the fence of every key.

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

/// Upper bounds on the fences of all keys.
#[derive(Debug)]
pub(super) struct FailoverCeiling {
    /// The ceiling on disk. The lock is held until a new value has been synced.
    persisted: Mutex<Hlc>,
    /// The ceiling when the store was opened.
    at_startup: Hlc,
    /// An upper bound on the fences that were lost together with rows that anti-entropy has since restored.
    at_last_repair: AtomicU64,
}

impl FailoverCeiling {
    pub(super) fn open(engine: &dyn Engine) -> Result<FailoverCeiling, StorageError> {
        let at_startup = read_timestamp(engine, &caller_name(META_FAILOVER_CEILING))?;
        Ok(FailoverCeiling {
            persisted: Mutex::new(at_startup),
            at_startup,
            at_last_repair: AtomicU64::new(0),
        })
    }
}

impl Store {
    /// Records a primary failover for the key with `hash`: a new primary has taken over the RMWs that were
    /// requested up to `requested_at`. May block on a sync, regardless of the fsync policy.
    pub fn record_failover(&self, hash: u64, requested_at: Hlc) {
        self.timestamp_bounds.record_failover(hash, requested_at);
        // After an error, the store rejects all writes, including the new primary's row.
        let _ = self.raise_failover_ceiling(requested_at);
    }

    /// Whether another node may have [taken over](Store::record_failover) an RMW requested at `requested_at`.
    /// After a restart, this is true for every request that was made before the restart.
    pub fn may_have_failed_over(&self, hash: u64, requested_at: Hlc) -> bool {
        self.timestamp_bounds.failed_over_until(hash).max(self.failover_ceiling.at_startup) >= requested_at
    }

    /// Whether this store may ever have recorded a failover that covers an RMW requested at `requested_at`.
    /// Unlike for [`Store::may_have_failed_over`], a restart alone does not make this true.
    pub fn has_recorded_failover(&self, hash: u64, requested_at: Hlc) -> bool {
        let FailoverCeiling { at_startup, at_last_repair, .. } = &self.failover_ceiling;
        let forgotten_until = Hlc(at_last_repair.load(Ordering::Acquire)).max(*at_startup);
        self.timestamp_bounds.latest_recorded_failover(hash).max(forgotten_until) >= requested_at
    }

    /// Accounts for the fences that the store has lost along with rows. Must be called once the rows are
    /// restored, and before they become readable. A row that a new primary has written is newer than its fence.
    pub(super) fn restore_lost_fences(&self) -> Result<(), StorageError> {
        let newest = self.newest.load(Ordering::Acquire);
        self.failover_ceiling.at_last_repair.fetch_max(newest, Ordering::AcqRel);
        self.raise_failover_ceiling(Hlc(newest))
    }

    fn raise_failover_ceiling(&self, fence: Hlc) -> Result<(), StorageError> {
        let mut persisted = self.failover_ceiling.persisted.lock();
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
        assert!(store.has_recorded_failover(7, requested_at));
        drop(store);
        assert!(open(&disk).has_recorded_failover(7, requested_at));
    }
}
