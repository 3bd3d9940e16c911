//! Runs the control plane's background jobs on the simulated disk, reports their effects to the checkers, and
//! injects planted bugs.

use std::cell::RefCell;
use std::time::Duration;

use gyre_cluster::control::{ControlInput, JobResult, StorageJob};
use gyre_cluster::repair::ReplicaStore;
use gyre_cluster::sweep::SweepRequest;
use gyre_cluster::time::UnixMillis;
use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{
    Body, Cell, GcWatermark, Hlc, KeyRef, Record, Row, SLOTS, Slot, StorageError, Store, Version,
};

use crate::environment::Env;
use crate::mutation::{Distortion, Mutation};
use crate::node::{Node, Process, node_id};
use crate::queue::Micros;

/// Planted bug: the Merkle tree of one in this many slots omits all keys.
const OMITTED_SLOT_STRIDE: Slot = 4;

impl Node {
    /// Runs `job`, whose simulated duration has elapsed, and passes the result to the control plane.
    pub(crate) fn run_job(&mut self, env: &mut Env, job: StorageJob, duration: Micros) {
        let wall = self.now(env.queue.now()).wall;
        let Some(process) = &mut self.process else { return };
        let done = process.run(env, self.index, wall, job);
        self.control(env, ControlInput::JobDone { result: done, elapsed: Duration::from_micros(duration) });
    }
}

impl Process {
    fn run(&mut self, env: &mut Env, node: usize, wall: UnixMillis, job: StorageJob) -> JobResult {
        let Process { store, distortion, .. } = self;
        match job {
            StorageJob::Sweep(sweep) => {
                if env.mutation == Some(Mutation::SweepAssignsVersions) {
                    self.sweep_with_new_versions(node, &sweep);
                }
                let done = StorageJob::Sweep(sweep).run(&self.store);
                if let JobResult::Swept(Ok(step)) = &done {
                    env.swept += step.swept as u64;
                }
                done
            }
            job @ StorageJob::ExpireHints { .. } => {
                let expired = store.hint_counts().expired;
                let done = job.run(store);
                if store.hint_counts().expired > expired {
                    env.handoff.hints_lost(env.queue.now());
                }
                done
            }
            job @ StorageJob::DropHints { .. } => {
                let done = job.run(store);
                if matches!(done, JobResult::HintsDropped(_, Err(_))) {
                    env.handoff.hint_deletion_failed();
                }
                done
            }
            // Anti-entropy is still disabled, even for slots that are marked for repair.
            StorageJob::ReadMarks if env.repair_interval.is_none() => JobResult::Marks(Ok(Vec::new())),
            StorageJob::Repair { work_id: ticket, work: run_job } => {
                let replica = Replica { store, env: RefCell::new(env), stored: RefCell::default() };
                let result = run_job.run(&replica);
                distortion.committed(replica.stored.into_inner());
                JobResult::Repaired(ticket, result)
            }
            StorageJob::RaiseWatermarks(raised) => {
                let done = StorageJob::RaiseWatermarks(raised.clone()).run(store);
                if matches!(done, JobResult::WatermarksRaised(Ok(()))) {
                    raised
                        .iter()
                        .for_each(|&(slot, gc_watermark)| env.raise_gc_watermark(slot, gc_watermark.hidden));
                }
                done
            }
            StorageJob::Purge { slots, keys } => {
                let steps = store.purge_slots(&slots, keys);
                for (&(slot, _), step) in slots.iter().zip(steps.iter().flatten()) {
                    env.purged += step.keys as u64;
                    if step.keys > 0 {
                        distortion.purged(store, slot);
                    }
                }
                JobResult::Purged(steps)
            }
            job @ StorageJob::ComputeRetentionFloor { .. } => {
                if env.mutation == Some(Mutation::PurgedByAge) {
                    purge_by_age(store, env, wall);
                }
                job.run(store)
            }
            job => job.run(store),
        }
    }

    /// Planted bug: the sweeping replica deletes an expired key by creating a new tombstone with its own
    /// version.
    fn sweep_with_new_versions(&self, node: usize, sweep: &SweepRequest) {
        let mut batch = self.store.batch();
        for due in self.store.expired(sweep.until, sweep.limit).unwrap_or_default() {
            let key = KeyRef::new(due.db, &due.key);
            let newest = self.store.read(key).unwrap_or_default().register().map(|register| register.version);
            if due.cell == Cell::Register && newest == Some(due.version) {
                let version = Version { hlc: self.hlc.stamp(sweep.until), node: node_id(node).0 };
                batch.push(&Row { key, cell: Cell::Register, version, expiry: None, body: Body::Tombstone });
            }
        }
        // If the disk fails, the real sweeper makes no progress either.
        let _ = self.store.commit(&mut batch);
    }
}

/// Planted bug: purges every tombstone that is old enough, without agreement from the other replicas.
fn purge_by_age(store: &Store, env: &mut Env, wall: UnixMillis) {
    let old = Hlc::from_millis(wall.0 - env.grace.unwrap_or_default() / 1_000);
    let gc_watermark = GcWatermark { hidden: old, counted: old, purged: old };
    for slot in env.slots.clone() {
        if store.raise_gc_watermarks(&[(slot, gc_watermark)]).is_ok() {
            env.purged += store.purge(slot, None, usize::MAX).map_or(0, |step| step.keys as u64);
        }
        env.raise_gc_watermark(slot, old);
    }
}

impl Distortion {
    /// Planted bug: restores the older rows of the keys just purged from `slot`, as if only their tombstones
    /// were removed.
    fn purged(&mut self, store: &Store, slot: Slot) {
        let Distortion::Unpurged(old_values) = self else { return };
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

/// A node's store, instrumented for the checkers.
struct Replica<'a> {
    store: &'a Store,
    env: RefCell<&'a mut Env>,
    stored: RefCell<Vec<(Vec<u8>, Record)>>,
}

impl ReplicaStore for Replica<'_> {
    fn digests(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeDigest>, StorageError> {
        let mut sums = self.store.range_digests(ranges)?;
        if self.env.borrow().mutation == Some(Mutation::TreeMissesLeaf) {
            for (range, sum) in ranges.iter().zip(&mut sums) {
                for omitted in self.store.range_digests(&omitted_ranges(*range))? {
                    sum.sum = sum.sum.wrapping_sub(omitted.sum);
                    sum.keys -= omitted.keys;
                }
            }
        }
        Ok(sums)
    }

    fn inner(&self) -> &Store {
        self.store
    }

    fn store(&self, rows: &[Row<'_>]) -> Result<(), StorageError> {
        let mut env = self.env.borrow_mut();
        rows.iter().for_each(|row| env.journal.received(row));
        ReplicaStore::store(self.store, rows)?;
        let stored = rows.iter().map(|row| (row.key.key.to_vec(), Record::from_row(row)));
        self.stored.borrow_mut().extend(stored);
        Ok(())
    }
}

/// The parts of `range` that the planted Merkle tree bug omits.
fn omitted_ranges(range: PrefixRange) -> Vec<PrefixRange> {
    let slots = (0..SLOTS).filter(|slot| slot % OMITTED_SLOT_STRIDE == 1);
    let parts = slots.map(|slot| {
        let whole = PrefixRange::of_slot(slot);
        PrefixRange { from: whole.from.max(range.from), end: whole.end.min(range.end) }
    });
    parts.filter(|part| !part.is_empty()).collect()
}
