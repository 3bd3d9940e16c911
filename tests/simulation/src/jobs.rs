//! Runs the control plane's background jobs on the simulated disk, reports their effects to the checkers, and
//! injects planted bugs.

use std::cell::RefCell;
use std::time::Duration;

use gyre_cluster::control::{Done, Input, Job};
use gyre_cluster::repair::ReplicaStore;
use gyre_cluster::sweep::Sweep;
use gyre_cluster::time::UnixMillis;
use gyre_storage::tree::{PrefixRange, RangeSum};
use gyre_storage::{
    Body, Cell, Hlc, KeyRef, PurgeHorizon, Record, Row, SLOTS, Slot, StorageError, Store, Version,
};

use crate::mutation::{Distortion, Mutation};
use crate::node::{Node, Process, node_id};
use crate::queue::Micros;
use crate::surroundings::Env;

/// Planted bug: the Merkle tree of one in this many slots omits all keys.
const MISSED_EVERY: Slot = 4;

impl Node {
    /// Runs `job`, whose simulated duration has elapsed, and passes the result to the control plane.
    pub(crate) fn work(&mut self, env: &mut Env, job: Job, took: Micros) {
        let wall = self.now(env.queue.now()).wall;
        let Some(process) = &mut self.process else { return };
        let done = process.run(env, self.index, wall, job);
        self.control(env, Input::Done { done, took: Duration::from_micros(took) });
    }
}

impl Process {
    fn run(&mut self, env: &mut Env, node: usize, wall: UnixMillis, job: Job) -> Done {
        let Process { store, distortion, .. } = self;
        match job {
            Job::Sweep(sweep) => {
                if env.mutation == Some(Mutation::SweptAnew) {
                    self.sweep_anew(node, &sweep);
                }
                let done = Job::Sweep(sweep).run(&self.store);
                if let Done::Swept(Ok(step)) = &done {
                    env.swept += step.swept as u64;
                }
                done
            }
            job @ Job::ExpireHints { .. } => {
                let expired = store.hint_counts().expired;
                let done = job.run(store);
                if store.hint_counts().expired > expired {
                    env.owed.hints_gone(env.queue.now());
                }
                done
            }
            job @ Job::DropHints { .. } => {
                let done = job.run(store);
                if matches!(done, Done::HintsDropped(_, Err(_))) {
                    env.owed.not_forgotten();
                }
                done
            }
            // Anti-entropy is still disabled, even for slots that are marked for repair.
            Job::ReadMarks if env.compare_interval.is_none() => Done::Marks(Ok(Vec::new())),
            Job::Repair { ticket, work } => {
                let replica = Replica { store, env: RefCell::new(env), stored: RefCell::default() };
                let answer = work.run(&replica);
                distortion.committed(replica.stored.into_inner());
                Done::Repaired(ticket, answer)
            }
            Job::RaiseHorizons(raised) => {
                let done = Job::RaiseHorizons(raised.clone()).run(store);
                if matches!(done, Done::HorizonsRaised(Ok(()))) {
                    raised.iter().for_each(|&(slot, horizon)| env.hide(slot, horizon.hidden));
                }
                done
            }
            Job::Purge { slots, keys } => {
                let steps = store.purge_slots(&slots, keys);
                for (&(slot, _), step) in slots.iter().zip(steps.iter().flatten()) {
                    env.purged += step.keys as u64;
                    if step.keys > 0 {
                        distortion.purged(store, slot);
                    }
                }
                Done::Purged(steps)
            }
            job @ Job::LookForKept { .. } => {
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
    fn sweep_anew(&self, node: usize, sweep: &Sweep) {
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
    let horizon = PurgeHorizon { hidden: old, counted: old, purged: old };
    for slot in env.slots.clone() {
        if store.raise_purge_horizons(&[(slot, horizon)]).is_ok() {
            env.purged += store.purge(slot, None, usize::MAX).map_or(0, |step| step.keys as u64);
        }
        env.hide(slot, old);
    }
}

impl Distortion {
    /// Planted bug: restores the older rows of the keys just purged from `slot`, as if only their tombstones
    /// were removed.
    fn purged(&mut self, store: &Store, slot: Slot) {
        let Distortion::Kept(kept) = self else { return };
        for (name, record) in kept.iter() {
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
    fn sums(&self, ranges: &[PrefixRange]) -> Result<Vec<RangeSum>, StorageError> {
        let mut sums = self.store.tree_sums(ranges)?;
        if self.env.borrow().mutation == Some(Mutation::TreeMissesLeaf) {
            for (range, sum) in ranges.iter().zip(&mut sums) {
                for missed in self.store.tree_sums(&missed(*range))? {
                    sum.sum = sum.sum.wrapping_sub(missed.sum);
                    sum.keys -= missed.keys;
                }
            }
        }
        Ok(sums)
    }

    fn held(&self) -> &Store {
        self.store
    }

    fn store(&self, rows: &[Row<'_>]) -> Result<(), StorageError> {
        let mut env = self.env.borrow_mut();
        rows.iter().for_each(|row| env.journal.received(row));
        ReplicaStore::store(self.store, rows)?;
        let stored = rows.iter().map(|row| (row.key.key.to_vec(), Record::of_row(row)));
        self.stored.borrow_mut().extend(stored);
        Ok(())
    }
}

/// The parts of `range` that the planted Merkle tree bug omits.
fn missed(range: PrefixRange) -> Vec<PrefixRange> {
    let slots = (0..SLOTS).filter(|slot| slot % MISSED_EVERY == 1);
    let parts = slots.map(|slot| {
        let whole = PrefixRange::of_slot(slot);
        PrefixRange { from: whole.from.max(range.from), end: whole.end.min(range.end) }
    });
    parts.filter(|part| !part.is_empty()).collect()
}
