//! Invariant checkers for the history that clients observe. Invariants are numbered as in
//! `docs/simulation.md`.
//!
//! For the checkers, an operation begins when its coordinator starts it, and ends when the coordinator
//! completes it. That interval is shorter than the one that the client observes, which makes the checks
//! stricter.

pub(crate) mod chunks;
pub(crate) mod convergence;
mod elements;
pub(crate) mod forks;
pub(crate) mod handoff;
pub(crate) mod journal;
mod key;
mod linearizability;
mod order;
pub(crate) mod pages;
pub(crate) mod quorum;
pub(crate) mod receipts;
mod rmw;
mod siblings;

use std::sync::Arc;

use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::ring::Ring;
use gyre_cluster::rmw::{RmwError, RmwReply};
use gyre_storage::{FsyncPolicy, Record, UnixMillis, Version};

pub(crate) use elements::ElementLowerBound;
pub(crate) use key::KeyChecker;
pub(crate) use quorum::LowerBound;
pub(crate) use siblings::SiblingLowerBound;

use crate::environment::Env;
use crate::history::{Action, Key, KeyKind, Operation, OperationStatus};
use crate::plan::RunPlan;
use elements::ElementChecker;
use linearizability::LinearizabilityChecker;
use order::OrderChecker;
use quorum::QuorumBounds;
use rmw::{LockChecker, LogChecker, SequenceChecker};
use siblings::SiblingChecker;

/// The maximum number of appends to one key of kind [`KeyKind::Log`].
const LOG_APPENDS_MAX: usize = 500;

/// The consistency level of all flushes (`FLUSHDB` commands).
pub(crate) const FLUSH_LEVEL: Consistency = Consistency::Quorum;

/// All checkers that inspect operations.
pub(crate) struct Checkers {
    keys: Vec<KeyChecker>,
    /// Whether all wall clocks stay within the allowed skew (`max-clock-skew`) of each other.
    clocks_are_close: bool,
    /// The number of acknowledged writes that were lost because an earlier write had a greater version. Such
    /// a loss is tolerated if most clocks were wrong, or if a node started with a wrong clock and reached too
    /// few peers to notice the error.
    pub(crate) superseded_writes: u64,
    /// Whether the run injects no faults, and no node has been unresponsive so far. While this is true, no
    /// fallback is used, and the read-modify-writes of each key are *serial*: they take effect one at a time.
    is_fault_free_so_far: bool,
}

/// The result of a check. The error describes the violation.
pub(crate) type Verdict = Result<(), String>;

/// The cause of data loss on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataLoss {
    /// A power failure, which loses unsynced data.
    Power,
    /// The loss of the whole disk.
    Disk,
}

/// The writes that must survive on some node after one machine has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SurvivalGuarantee {
    /// Every write that two nodes have held ever since it was acknowledged.
    StillOnTwoNodes,
    /// Every write that two nodes had stored when it was acknowledged. One of the two copies always remains,
    /// because the simulation never makes two nodes lose rows that were written within the same second.
    AckedOnTwoNodes,
    /// No write is guaranteed to survive.
    Nothing,
}

fn guarantee_after(loss: DataLoss, fsync: FsyncPolicy) -> SurvivalGuarantee {
    match (loss, fsync) {
        (DataLoss::Disk, _) => SurvivalGuarantee::StillOnTwoNodes,
        (DataLoss::Power, FsyncPolicy::No) => SurvivalGuarantee::Nothing,
        (DataLoss::Power, _) => SurvivalGuarantee::AckedOnTwoNodes,
    }
}

/// Returns an error with the given message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}
pub(crate) use ensure;

impl Checkers {
    pub(crate) fn new(plan: &RunPlan, ring: &Arc<Ring>, env: &Env) -> Checkers {
        let checker = |(index, key): (usize, &Key)| {
            let ids = ring.replicas(key.key_ref().slot());
            let replicas: Vec<usize> = ids.iter().map(|id| env.node_indices[id]).collect();
            KeyChecker {
                kind: key.kind,
                index,
                slot: key.key_ref().slot(),
                acknowledged_versions: Vec::new(),
                bounds: QuorumBounds::new(replicas.len()),
                siblings: SiblingChecker::new(replicas.len()),
                elements: ElementChecker::new(replicas.len()),
                replicas,
                acknowledged: LowerBound::default(),
                flush_version: Version::ZERO,
                acked_on_two_nodes: Version::ZERO,
                still_on_two_nodes: Version::ZERO,
                requested_increment_sum: 0,
                has_strict_guarantees: true,
                log: LogChecker::default(),
                lock: LockChecker::default(),
                sequence: SequenceChecker::default(),
                order: OrderChecker::default(),
                linearizability: LinearizabilityChecker::default(),
            }
        };
        Checkers {
            keys: plan.keys.iter().enumerate().map(checker).collect(),
            clocks_are_close: plan.clocks_are_close(),
            superseded_writes: 0,
            is_fault_free_so_far: plan.is_fault_free(),
        }
    }

    /// Updates the replicas of each key after a ring change.
    pub(crate) fn update_replicas(&mut self, ring: &Ring, env: &Env) {
        for key in &mut self.keys {
            key.replicas = ring.replicas(key.slot).iter().map(|id| env.node_indices[id]).collect();
        }
    }

    pub(crate) fn key(&self, key: usize) -> &KeyChecker {
        &self.keys[key]
    }

    /// The lowest version of `key` that a read at STRICT QUORUM may return.
    pub(crate) fn strict_read_lower_bound(&self, key: usize) -> Version {
        let checker = &self.keys[key];
        checker.bounds.visible_to_read(checker.replicas_needed(FLUSH_LEVEL)).version
    }

    /// Whether `key` has reached the simulation's limit for operations like `action`. The limits keep the
    /// simulation fast: each row of a log key (a string to which clients keep appending) contains everything
    /// that was appended so far, and the checkers for siblings and elements keep state for every write.
    pub(crate) fn has_reached_limit(&self, key: usize, action: Action) -> bool {
        let checker = &self.keys[key];
        match action {
            Action::Append => {
                checker.kind == KeyKind::Log && checker.log.appends_requested >= LOG_APPENDS_MAX
            }
            Action::SetSibling { .. } | Action::DeleteSiblings { .. } => checker.siblings.has_reached_limit(),
            Action::AddMember | Action::Push { .. } => checker.elements.has_reached_limit(),
            _ => false,
        }
    }

    /// For each key of database `db`, the newest version that a quorum is known to hold. A flush that starts
    /// now must delete these versions.
    pub(crate) fn known_versions(&self, keys: &[Key], db: u8) -> Vec<(usize, Version)> {
        let is_in_database = |key: &usize| keys[*key].db == db;
        let known_versions = |key: usize| {
            (key, self.keys[key].bounds.visible_to_read(self.keys[key].replicas_needed(FLUSH_LEVEL)).version)
        };
        (0..keys.len()).filter(is_in_database).map(known_versions).collect()
    }

    /// Records that a flush was acknowledged. It has deleted `known_versions`, the versions that a quorum was
    /// known to hold when the flush started.
    pub(crate) fn record_flushdb(&mut self, known_versions: Vec<(usize, Version)>) {
        for (key, version) in known_versions {
            let flush_version = &mut self.keys[key].flush_version;
            *flush_version = version.max(*flush_version);
        }
    }

    /// Records that a write to `key` exceeded the limit on the number of siblings, so that some siblings were
    /// merged.
    pub(crate) fn record_sibling_merge(&mut self, key: usize) {
        self.keys[key].siblings.record_dropped_siblings();
    }

    /// Records that some node considers another node unresponsive. From now on, nodes may disagree about
    /// which node is the primary of a key.
    pub(crate) fn record_unresponsive_peer(&mut self) {
        self.is_fault_free_so_far = false;
    }

    /// Records that a node has started an operation, and sets the operation's lower bounds: the oldest state
    /// of the key that it may observe.
    pub(crate) fn begin(&mut self, operation: &mut Operation) {
        let has_strict_quorum =
            self.is_fault_free_so_far || operation.levels.quorum_mode == QuorumMode::Strict;
        let key = &mut self.keys[operation.key];
        operation.has_strict_quorum = has_strict_quorum;
        let Levels { read, write, quorum_mode } = operation.levels;
        let is_at_strict_quorum = quorum_mode == QuorumMode::Strict && read.min(write) >= Consistency::Quorum;
        key.has_strict_guarantees &= is_at_strict_quorum || operation.action.is_read();
        if has_strict_quorum {
            let replicas_needed = operation.levels.read.needed(key.bounds.replicas());
            operation.lower_bound = key.bounds.visible_to_read(replicas_needed);
            operation.version_to_supersede =
                key.bounds.visible_to_read(key.replicas_needed(operation.levels.write)).version;
            if replicas_needed + key.replicas_needed(FLUSH_LEVEL) > key.replicas.len() {
                operation.flush_version = key.flush_version;
            }
            if key.kind == KeyKind::Siblings && operation.action.is_read() {
                operation.sibling_bound = Some(Box::new(key.siblings.lower_bound(replicas_needed)));
            }
            // A pop returns the element that it removes, so it is also a read.
            if key.has_elements()
                && (operation.action.is_read() || matches!(operation.action, Action::Pop { .. }))
            {
                operation.element_bound = Some(Box::new(key.elements.lower_bound(replicas_needed)));
            }
        }
        if key.kind == KeyKind::Siblings {
            key.siblings.begin(operation);
        }
        if key.has_elements() {
            key.elements.begin(operation);
        }
        if key.kind == KeyKind::String {
            key.linearizability.begin(operation);
        }
        match operation.action {
            Action::Increment { delta } => key.requested_increment_sum += delta,
            Action::Append => key.log.appends_requested += 1,
            Action::Release { holder } => key.lock.record_release(holder),
            _ => {}
        }
    }

    /// Checks the outcome of an operation that has ended. `wall` is the current wall-clock time on the
    /// operation's coordinator.
    pub(crate) fn end(
        &mut self,
        operation: &mut Operation,
        outcome: &Outcome,
        env: &Env,
        wall: UnixMillis,
    ) -> Verdict {
        let key = &mut self.keys[operation.key];
        if operation.has_strict_quorum
            && !self.is_fault_free_so_far
            && operation.levels.quorum_mode == QuorumMode::Sloppy
        {
            operation.mark_sloppy();
        }
        operation.status = match outcome {
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnverified
                | Failure::NoPrimary
                | Failure::TransactionAborted,
            ) => OperationStatus::Unavailable,
            Outcome::Failed(Failure::Overloaded) => OperationStatus::Overloaded,
            Outcome::Failed(_) => OperationStatus::TimedOut,
            Outcome::Rejected(_) | Outcome::RmwDone(RmwReply::Nil) => OperationStatus::NoEffect,
            _ => OperationStatus::Done,
        };
        key.linearizability.end(operation, outcome);
        key.elements.end(operation);
        match outcome {
            Outcome::Failed(_) => {
                key.record_end(operation);
                return Ok(());
            }
            Outcome::Record(record) => key.check_read(operation, record, env, wall, self.clocks_are_close)?,
            Outcome::Written(version) => {
                operation.version = Some(*version);
                key.check_write(operation, env)?;
                let version = operation.version.unwrap_or_default();
                let is_superseded = key.order.is_superseded(operation, version, self.clocks_are_close);
                self.superseded_writes += u64::from(is_superseded);
                ensure!(
                    !is_superseded || !env.is_time_correct(),
                    "the write has version {version:?}, but a much earlier write has a greater one\n{operation}"
                );
            }
            Outcome::RmwDone(reply) => key.check_rmw(operation, reply, env)?,
            // The node rejected a causal context because it contains a timestamp that is ahead of the node's
            // clock. That can legitimately happen if some clock was wrong, or just after a restart.
            Outcome::Rejected(RmwError::ContextAheadOfClock) => {}
            Outcome::Rejected(_) => {
                ensure!(key.kind == KeyKind::Mixed, "a {:?} key rejected {operation}", key.kind);
            }
            other => return Err(format!("{operation} has the unexpected outcome {other:?}")),
        }
        key.record_end(operation);
        let must_be_serial =
            self.is_fault_free_so_far || key.has_strict_guarantees && operation.constrains_later_operations();
        if must_be_serial { key.check_serial_execution(operation, outcome) } else { Ok(()) }
    }

    /// Handles data loss on a replica of `key`. `replica_records` holds the key's record on each of its
    /// replicas after the loss. `node_records` holds the key's record on every node of the cluster, including
    /// fallbacks.
    ///
    /// A write that two nodes acknowledged must survive on some node. After the loss of a disk, this is
    /// required only if two nodes still held the write just before the loss. After a power failure, the write
    /// must survive unless the nodes use `appendfsync no`. With the other values of `appendfsync`, a machine
    /// loses at most its last second of writes, and the simulation never makes two machines lose rows that
    /// were written within the same second.
    pub(crate) fn handle_data_loss(
        &mut self,
        key: usize,
        replica_records: &[Record],
        node_records: &[&Record],
        loss: DataLoss,
        fsync: FsyncPolicy,
        env: &Env,
    ) -> Verdict {
        let checker = &mut self.keys[key];
        if checker.kind == KeyKind::Siblings {
            checker.siblings.handle_data_loss(
                replica_records,
                node_records,
                guarantee_after(loss, fsync),
                env.journal.dots(key),
            )?;
        }
        if checker.has_elements() {
            let element_ids = env.journal.element_ids(key);
            checker.elements.handle_data_loss(
                replica_records,
                node_records,
                guarantee_after(loss, fsync),
                element_ids,
            )?;
        }
        checker.linearizability.handle_data_loss();
        checker.has_strict_guarantees = false;
        checker.bounds.lower_to(replica_records);
        checker.acknowledged_versions.clear();
        if loss == DataLoss::Disk {
            checker.flush_version = Version::ZERO;
        }
        let surviving_state = LowerBound::from_record(
            &node_records.iter().fold(Record::ABSENT, |merged, record| merged.merge(record)),
        );
        checker.acknowledged.version = checker.acknowledged.version.min(surviving_state.version);
        checker.acknowledged.counter_value =
            checker.acknowledged.counter_value.min(surviving_state.counter_value);
        let guaranteed_version = match guarantee_after(loss, fsync) {
            SurvivalGuarantee::StillOnTwoNodes => checker.still_on_two_nodes,
            SurvivalGuarantee::AckedOnTwoNodes => checker.acked_on_two_nodes,
            SurvivalGuarantee::Nothing => Version::ZERO,
        };
        let is_purged = env.journal.is_purgeable(key, guaranteed_version, env.gc_watermark(checker.slot));
        ensure!(
            guaranteed_version <= surviving_state.version
                || surviving_state.version == Version::ZERO && is_purged,
            "after data loss on one node ({loss:?}), key {key} lacks {guaranteed_version:?}, which two nodes had acknowledged"
        );
        checker.acked_on_two_nodes = checker.acked_on_two_nodes.min(surviving_state.version);
        let mut versions: Vec<Version> =
            node_records.iter().map(|record| chunks::value_version(record)).collect();
        versions.sort_unstable();
        let version_on_two_nodes = versions.iter().rev().nth(1).copied().unwrap_or_default();
        checker.still_on_two_nodes = checker.still_on_two_nodes.min(version_on_two_nodes);
        Ok(())
    }
}
