//! Runs the control plane's background jobs on the simulated disk, reports their effects to the checkers, and
//! injects planted bugs (deliberate defects that test the checkers).

use std::cell::RefCell;
use std::time::Duration;

use gyre_cluster::control::{ControlInput, JobResult, StorageJob};
use gyre_cluster::repair::ReplicaStore;
use gyre_cluster::sweep::SweepRequest;
use gyre_cluster::time::UnixMillis;
use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{
    Body, Cell, ChangeWindow, GcWatermark, Hlc, KeyRef, Record, Row, SLOTS, Slot, StorageError, Store,
    Version,
};

use crate::environment::Env;
use crate::node::{Node, Process, node_id};
use crate::planted_bug::{PlantedBug, StoreBug};
use crate::queue::Micros;

/// With the planted bug `PlantedBug::TreeMissesLeaf`, one in this many slots has a Merkle tree that omits all
/// of the slot's keys.
const OMITTED_SLOT_STRIDE: Slot = 4;

impl Node {
    /// Runs `job`, whose simulated duration has elapsed, and passes the result to the control plane.
    pub(crate) fn run_job(&mut self, env: &mut Env, job: StorageJob, duration: Micros) {
        let wall = self.now(env.queue.now()).wall;
        let Some(process) = &mut self.process else { return };
        let result = process.execute_job(env, self.index, wall, job);
        self.step_control(env, ControlInput::JobDone { result, elapsed: Duration::from_micros(duration) });
    }
}

impl Process {
    fn execute_job(&mut self, env: &mut Env, node: usize, wall: UnixMillis, job: StorageJob) -> JobResult {
        let Process { store, store_bug, .. } = self;
        match job {
            StorageJob::Sweep(sweep) => {
                if env.bug == Some(PlantedBug::SweepAssignsVersions) {
                    self.sweep_with_new_versions(node, &sweep);
                }
                let result = StorageJob::Sweep(sweep).run(&self.store);
                if let JobResult::Swept(Ok(step)) = &result {
                    env.rows_swept += step.rows_swept as u64;
                }
                result
            }
            job @ StorageJob::ExpireHints { .. } => {
                let expired_before = store.hint_counts().expired;
                let result = job.run(store);
                if store.hint_counts().expired > expired_before {
                    env.handoff.record_hint_loss(env.queue.now());
                }
                result
            }
            job @ StorageJob::DeleteHints { .. } => {
                let result = job.run(store);
                if matches!(result, JobResult::HintsDeleted(_, Err(_))) {
                    env.handoff.record_failed_hint_deletion();
                }
                result
            }
            // While anti-entropy is disabled, report only the marks of incomplete slots, because the control
            // plane starts an anti-entropy session for each marked slot.
            StorageJob::LoadRepairMarks if env.repair_interval.is_none() => {
                let mut marks = store.repair_marks().unwrap_or_default();
                marks.retain(|(slot, _)| !store.is_complete(*slot));
                JobResult::RepairMarksLoaded(Ok(marks))
            }
            StorageJob::Repair { work_id, work } => {
                let replica =
                    InstrumentedStore { store, env: RefCell::new(env), stored_rows: RefCell::default() };
                let result = work.run(&replica);
                store_bug.record_committed(replica.stored_rows.into_inner());
                JobResult::RepairStepDone(work_id, result)
            }
            StorageJob::RaiseWatermarks(new_watermarks) => {
                let result = StorageJob::RaiseWatermarks(new_watermarks.clone()).run(store);
                if matches!(result, JobResult::WatermarksRaised(Ok(()))) {
                    new_watermarks
                        .iter()
                        .for_each(|&(slot, gc_watermark)| env.raise_gc_watermark(slot, gc_watermark.hidden));
                }
                result
            }
            StorageJob::Purge { slots, keys_max } => {
                let steps = store.purge_slots(&slots, keys_max);
                for (&(slot, _), step) in slots.iter().zip(steps.iter().flatten()) {
                    env.keys_purged += step.keys_purged as u64;
                    if step.keys_purged > 0 {
                        store_bug.restore_older_rows(store, slot);
                    }
                }
                JobResult::Purged(steps)
            }
            job @ StorageJob::ComputeRetentionFloor { .. } => {
                if env.bug == Some(PlantedBug::PurgedByAge) {
                    purge_by_age(store, env, wall);
                }
                job.run(store)
            }
            job => job.run(store),
        }
    }

    /// Planted bug: the expiry sweeper replaces an expired value with a tombstone that has a new version,
    /// instead of the version of the expired value.
    fn sweep_with_new_versions(&self, node: usize, sweep: &SweepRequest) {
        let mut batch = self.store.batch();
        for expired_row in self.store.due_entries(sweep.expired_by, sweep.entries_max).unwrap_or_default() {
            let key = KeyRef::new(expired_row.db, &expired_row.key);
            let newest_version =
                self.store.read(key).unwrap_or_default().register().map(|register| register.version);
            if expired_row.cell == Cell::Register && newest_version == Some(expired_row.version) {
                let version = Version { hlc: self.hlc.stamp(sweep.expired_by), node: node_id(node).0 };
                batch.push(&Row { key, cell: Cell::Register, version, expiry: None, body: Body::Tombstone });
            }
        }
        // A disk error is ignored, because the real sweeper would make no progress either.
        let _ = self.store.commit(&mut batch);
    }
}

/// Planted bug: purges every tombstone that is older than `tombstone-grace`, without agreement from the other
/// replicas.
fn purge_by_age(store: &Store, env: &mut Env, wall: UnixMillis) {
    let cutoff = Hlc::from_millis(wall.0 - env.tombstone_grace.unwrap_or_default() / 1_000);
    let gc_watermark = GcWatermark { hidden: cutoff, confirmed: cutoff, purgeable: cutoff };
    for slot in env.slots.clone() {
        if store.raise_gc_watermarks(&[(slot, gc_watermark)]).is_ok() {
            env.keys_purged += store.purge(slot, None, usize::MAX).map_or(0, |step| step.keys_purged as u64);
        }
        env.raise_gc_watermark(slot, cutoff);
    }
}

impl StoreBug {
    /// Planted bug: restores the older rows of the keys just purged from `slot`, as if tombstone GC had
    /// removed only their tombstones.
    fn restore_older_rows(&mut self, store: &Store, slot: Slot) {
        let StoreBug::OldValuesKept(old_values) = self else { return };
        for (name, record) in old_values.iter() {
            let key = KeyRef::new(0, name);
            if key.slot() == slot && store.read(key).is_ok_and(|record| record.base().hlc == Hlc::ZERO) {
                let mut batch = store.batch();
                record.rows(key).for_each(|row| batch.push(&row));
                // If the disk fails, the rows are not restored.
                let _ = store.commit(&mut batch);
            }
        }
    }
}

/// The wrapper through which anti-entropy accesses a node's store. It checks that each received row is in the
/// *journal* (the checkers' list of all rows ever created), and injects the planted bugs
/// `PlantedBug::TreeMissesLeaf` and `PlantedBug::ChangesForgotten`.
struct InstrumentedStore<'a> {
    store: &'a Store,
    env: RefCell<&'a mut Env>,
    /// The rows that were stored through this wrapper, each with the name of its key.
    stored_rows: RefCell<Vec<(Vec<u8>, Record)>>,
}

impl ReplicaStore for InstrumentedStore<'_> {
    fn change_digests(
        &self,
        mut window: ChangeWindow,
        ranges: &[PrefixRange],
    ) -> Result<Option<Vec<RangeDigest>>, StorageError> {
        if self.env.borrow().bug == Some(PlantedBug::ChangesForgotten) {
            let minute_ago = Hlc::from_millis(self.store.clock_ceiling().millis().saturating_sub(60_000));
            window.since = window.since.max(minute_ago);
        }
        self.store.change_digests(window, ranges)
    }

    fn digests(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeDigest>, StorageError> {
        let mut digests = self.store.range_digests(ranges)?;
        if self.env.borrow().bug == Some(PlantedBug::TreeMissesLeaf) {
            for (range, digest) in ranges.iter().zip(&mut digests) {
                for omitted_digest in self.store.range_digests(&omitted_ranges(*range))? {
                    digest.sum = digest.sum.wrapping_sub(omitted_digest.sum);
                    digest.keys -= omitted_digest.keys;
                }
            }
        }
        Ok(digests)
    }

    fn inner(&self) -> &Store {
        self.store
    }

    fn store_rows(&self, rows: &[Row<'_>]) -> Result<(), StorageError> {
        let mut env = self.env.borrow_mut();
        rows.iter().for_each(|row| env.journal.check_received(row));
        ReplicaStore::store_rows(self.store, rows)?;
        let stored_rows = rows.iter().map(|row| (row.key.key.to_vec(), Record::from_row(row)));
        self.stored_rows.borrow_mut().extend(stored_rows);
        Ok(())
    }
}

/// The subranges of `range` that Merkle digests omit under `PlantedBug::TreeMissesLeaf`.
fn omitted_ranges(range: PrefixRange) -> Vec<PrefixRange> {
    let slots = (0..SLOTS).filter(|slot| slot % OMITTED_SLOT_STRIDE == 1);
    let parts = slots.map(|slot| {
        let slot_range = PrefixRange::of_slot(slot);
        PrefixRange { from: slot_range.from.max(range.from), end: slot_range.end.min(range.end) }
    });
    parts.filter(|part| !part.is_empty()).collect()
}
