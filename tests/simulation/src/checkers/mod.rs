//! Invariant checkers for the history that clients observe. Invariants are numbered as in
//! `docs/simulation.md`.
//!
//! An operation's interval runs from when its node starts it to when its node ends it. This is stricter than
//! the interval that the client observes.

pub(crate) mod convergence;
mod elements;
pub(crate) mod held;
pub(crate) mod journal;
mod key;
mod linear;
mod modifies;
mod order;
pub(crate) mod owed;
pub(crate) mod receipts;
mod siblings;

use std::sync::Arc;

use gyre_cluster::level::{Consistency, Quorums};
use gyre_cluster::message::Levels;
use gyre_cluster::modify::{ModifyError, ModifyReply};
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::ring::Ring;
use gyre_storage::{FsyncPolicy, Record, UnixMillis, Version};

pub(crate) use elements::ElementFloor;
pub(crate) use held::Floor;
pub(crate) use key::KeyWatch;
pub(crate) use siblings::SiblingFloor;

use crate::history::{Action, End, Key, Kind, Operation};
use crate::plan::Plan;
use crate::surroundings::Env;
use elements::ElementWatch;
use held::Held;
use linear::LinearWatch;
use modifies::{LockWatch, LogWatch, SequenceWatch};
use order::OrderWatch;
use siblings::SiblingWatch;

/// The maximum number of appends to one log key.
const LOG_WORDS_MAX: usize = 500;

/// The consistency level of all flushes.
pub(crate) const FLUSH_LEVEL: Consistency = Consistency::Quorum;

/// All checkers that inspect operations.
pub(crate) struct Checkers {
    keys: Vec<KeyWatch>,
    /// Whether all wall clocks stay within the allowed drift of each other.
    clocks_are_close: bool,
    /// The number of acknowledged writes that lost to earlier ones, because most clocks were wrong or a node
    /// started with too few peers.
    pub(crate) overtaken: u64,
    /// Whether every node has reached every other in time so far, so that read-modify-writes are serial and
    /// no fallback is used.
    is_serial: bool,
}

type Verdict = Result<(), String>;

/// The cause of data loss on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// A power failure, which loses unsynced data.
    Power,
    /// The loss of the whole disk.
    Disk,
}

/// The writes that must survive on some node after one machine has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Promised {
    /// Writes that two nodes held from their acknowledgment until now.
    HeldTwice,
    /// Writes that two nodes had stored when they were acknowledged. No two nodes lose rows from the same
    /// second.
    Durable,
    Nothing,
}

fn promised_by(loss: Loss, fsync: FsyncPolicy) -> Promised {
    match (loss, fsync) {
        (Loss::Disk, _) => Promised::HeldTwice,
        (Loss::Power, FsyncPolicy::No) => Promised::Nothing,
        (Loss::Power, _) => Promised::Durable,
    }
}

/// Fails with a message unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}
pub(crate) use ensure;

impl Checkers {
    pub(crate) fn new(plan: &Plan, ring: &Arc<Ring>, env: &Env) -> Checkers {
        let watch = |(index, key): (usize, &Key)| {
            let ids = ring.replicas(key.key_ref().slot());
            let replicas: Vec<usize> = ids.iter().map(|id| env.names[id]).collect();
            KeyWatch {
                kind: key.kind,
                index,
                slot: key.key_ref().slot(),
                settled: Vec::new(),
                held: Held::new(replicas.len()),
                siblings: SiblingWatch::new(replicas.len()),
                elements: ElementWatch::new(replicas.len()),
                replicas,
                acknowledged: Floor::default(),
                flushed: Version::ZERO,
                durable: Version::ZERO,
                held_twice: Version::ZERO,
                asked: 0,
                is_strict: true,
                log: LogWatch::default(),
                lock: LockWatch::default(),
                sequence: SequenceWatch::default(),
                order: OrderWatch::default(),
                linear: LinearWatch::default(),
            }
        };
        Checkers {
            keys: plan.keys.iter().enumerate().map(watch).collect(),
            clocks_are_close: plan.clocks_are_close(),
            overtaken: 0,
            is_serial: plan.is_calm(),
        }
    }

    /// Updates the replicas of each key after a ring change.
    pub(crate) fn follow(&mut self, ring: &Ring, env: &Env) {
        for key in &mut self.keys {
            key.replicas = ring.replicas(key.slot).iter().map(|id| env.names[id]).collect();
        }
    }

    pub(crate) fn key(&self, key: usize) -> &KeyWatch {
        &self.keys[key]
    }

    /// The minimum version of a key that every read at STRICT QUORUM returns.
    pub(crate) fn strictly_seen(&self, key: usize) -> Version {
        let watch = &self.keys[key];
        watch.held.seen_by(watch.needed(FLUSH_LEVEL)).version
    }

    /// Whether the key has reached its limit for this kind of operation. Each row of a log contains the whole
    /// log, and the sibling checker's state grows with each write.
    pub(crate) fn is_full(&self, key: usize, action: Action) -> bool {
        let watch = &self.keys[key];
        match action {
            Action::Append => watch.kind == Kind::Log && watch.log.asked >= LOG_WORDS_MAX,
            Action::SetSibling { .. } | Action::DeleteSiblings { .. } => watch.siblings.is_full(),
            Action::AddMember | Action::Push { .. } => watch.elements.is_full(),
            _ => false,
        }
    }

    /// The versions known to be written for the keys of database `db`. A flush that starts now must delete
    /// them.
    pub(crate) fn known(&self, keys: &[Key], db: u8) -> Vec<(usize, Version)> {
        let is_there = |key: &usize| keys[*key].db == db;
        let known =
            |key: usize| (key, self.keys[key].held.seen_by(self.keys[key].needed(FLUSH_LEVEL)).version);
        (0..keys.len()).filter(is_there).map(known).collect()
    }

    /// Records that an acknowledged flush has deleted the versions that were known when it started.
    pub(crate) fn flushed(&mut self, known: Vec<(usize, Version)>) {
        for (key, version) in known {
            let flushed = &mut self.keys[key].flushed;
            *flushed = version.max(*flushed);
        }
    }

    /// Records that a write to `key` had to merge siblings.
    pub(crate) fn merged_siblings(&mut self, key: usize) {
        self.keys[key].siblings.merged();
    }

    /// Records that some node considers another unresponsive. From now on, nodes may disagree about
    /// primaries.
    pub(crate) fn somebody_was_silent(&mut self) {
        self.is_serial = false;
    }

    /// Records that a node has started an operation, and sets the operation's lower bounds.
    pub(crate) fn begin(&mut self, operation: &mut Operation) {
        let is_binding = self.is_serial || operation.levels.quorums == Quorums::Strict;
        let key = &mut self.keys[operation.key];
        operation.is_binding = is_binding;
        let Levels { read, write, quorums } = operation.levels;
        let is_strict = quorums == Quorums::Strict && read.min(write) >= Consistency::Quorum;
        key.is_strict &= is_strict || operation.action.is_read();
        if is_binding {
            let needed = operation.levels.read.needed(key.held.replicas());
            operation.floor = key.held.seen_by(needed);
            operation.replaces = key.held.seen_by(key.needed(operation.levels.write)).version;
            if needed + key.needed(FLUSH_LEVEL) > key.replicas.len() {
                operation.flushed = key.flushed;
            }
            if key.kind == Kind::Siblings && operation.action.is_read() {
                operation.siblings = Some(Box::new(key.siblings.floor(needed)));
            }
            // A pop returns the element that it removes, so it is also a read.
            if key.has_elements()
                && (operation.action.is_read() || matches!(operation.action, Action::Pop { .. }))
            {
                operation.elements = Some(Box::new(key.elements.floor(needed)));
            }
        }
        if key.kind == Kind::Siblings {
            key.siblings.begin(operation);
        }
        if key.has_elements() {
            key.elements.begin(operation);
        }
        if key.kind == Kind::String {
            key.linear.begin(operation);
        }
        match operation.action {
            Action::Add { delta } => key.asked += delta,
            Action::Append => key.log.asked += 1,
            Action::Release { holder } => key.lock.release(holder),
            _ => {}
        }
    }

    /// Checks the outcome of an operation that has ended. `wall` is its node's clock.
    pub(crate) fn end(
        &mut self,
        operation: &mut Operation,
        outcome: &Outcome,
        env: &Env,
        wall: UnixMillis,
    ) -> Verdict {
        let key = &mut self.keys[operation.key];
        if operation.is_binding && !self.is_serial && operation.levels.quorums == Quorums::Sloppy {
            operation.unbind();
        }
        operation.end = match outcome {
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnsettled
                | Failure::NobodyLeads,
            ) => End::Unavailable,
            Outcome::Failed(Failure::Overloaded) => End::Overloaded,
            Outcome::Failed(_) => End::TimedOut,
            Outcome::Refused(_) | Outcome::Modified(ModifyReply::Nil) => End::Refused,
            _ => End::Done,
        };
        key.linear.end(operation, outcome);
        key.elements.end(operation);
        match outcome {
            Outcome::Failed(_) => {
                key.ended(operation);
                return Ok(());
            }
            Outcome::Record(record) => key.read(operation, record, env, wall, self.clocks_are_close)?,
            Outcome::Written(version) => {
                operation.version = Some(*version);
                key.written(operation, env)?;
                let version = operation.version.unwrap_or_default();
                let is_overtaken = key.order.is_overtaken(operation, version, self.clocks_are_close);
                self.overtaken += u64::from(is_overtaken);
                ensure!(
                    !is_overtaken || !env.are_times_right(),
                    "the write has version {version:?}, but a much earlier write has a greater one\n{operation}"
                );
            }
            Outcome::Modified(reply) => key.modified(operation, reply, env)?,
            // Expected if a clock was wrong, and just after a restart.
            Outcome::Refused(ModifyError::ContextAhead) => {}
            Outcome::Refused(_) => {
                ensure!(key.kind == Kind::Mixed, "a {:?} key rejected {operation}", key.kind);
            }
            other => return Err(format!("{operation} has the unexpected outcome {other:?}")),
        }
        key.ended(operation);
        let is_serial = self.is_serial || key.is_strict && operation.is_promise();
        if is_serial { key.serial(operation, outcome) } else { Ok(()) }
    }

    /// Handles data loss on a replica of `key`. `records` is now the state of each replica, and `node_records`
    /// that of every node.
    ///
    /// A write that two nodes acknowledged must survive on some node. After a disk loss, this always applies
    /// if two nodes held the write until then. After a power failure, it applies except under
    /// `appendfsync no` (the plan never lets two machines lose rows from the same second).
    pub(crate) fn rows_lost(
        &mut self,
        key: usize,
        records: &[Record],
        anywhere: &[&Record],
        loss: Loss,
        fsync: FsyncPolicy,
        env: &Env,
    ) -> Verdict {
        let watch = &mut self.keys[key];
        if watch.kind == Kind::Siblings {
            watch.siblings.rows_lost(records, anywhere, promised_by(loss, fsync), env.journal.dots(key))?;
        }
        if watch.has_elements() {
            let places = env.journal.places(key);
            watch.elements.rows_lost(records, anywhere, promised_by(loss, fsync), places)?;
        }
        watch.linear.rows_lost();
        watch.is_strict = false;
        watch.held.cap(records);
        watch.settled.clear();
        if loss == Loss::Disk {
            watch.flushed = Version::ZERO;
        }
        let left = Floor::of(&anywhere.iter().fold(Record::ABSENT, |all, record| all.merge(record)));
        watch.acknowledged.version = watch.acknowledged.version.min(left.version);
        watch.acknowledged.count = watch.acknowledged.count.min(left.count);
        let promised = match promised_by(loss, fsync) {
            Promised::HeldTwice => watch.held_twice,
            Promised::Durable => watch.durable,
            Promised::Nothing => Version::ZERO,
        };
        let is_gone = env.journal.is_dead(key, promised, env.hidden(watch.slot));
        ensure!(
            promised <= left.version || left.version == Version::ZERO && is_gone,
            "after data loss on one node ({loss:?}), key {key} lacks {promised:?}, which two nodes had acknowledged"
        );
        watch.durable = watch.durable.min(left.version);
        let mut versions: Vec<Version> = anywhere.iter().map(|record| record.base()).collect();
        versions.sort_unstable();
        let held_twice = versions.iter().rev().nth(1).copied().unwrap_or_default();
        watch.held_twice = watch.held_twice.min(held_twice);
        Ok(())
    }
}
