//! The `--split` scenario: a cluster is partitioned in half, while clients in both halves send requests at
//! SLOPPY QUORUM. Both halves must keep serving. After the partition ends, all replicas must converge, and no
//! hint may remain.

use std::collections::BTreeMap;
use std::fmt;

use gyre_storage::Version;

use crate::checkers::{Verdict, ensure};
use crate::environment::LinkStall;
use crate::history::{Action, KeyKind, Operation, OperationStatus};
use crate::plan::RunPlan;
use crate::queue::{MS, Micros, SECOND};
use crate::report::SimulationReport;
use crate::runner::SeedFailure;
use crate::trace::Trace;
use crate::world::World;

/// When the partition starts.
pub(crate) const PARTITION_START: Micros = 20 * SECOND;
/// The duration of the partition.
pub(crate) const PARTITION_DURATION: Micros = 120 * SECOND;
/// How long the two halves may take to detect the partition. Operations may fail until then.
const DETECTION_TIME_MAX: Micros = 30 * SECOND;
/// The coordinator's stall timeout: how long a peer is unresponsive before fallbacks may replace it.
const STALL_TIMEOUT: Micros = 800 * MS;

/// Counts of the operations in one half of the cluster during the partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionHalfStats {
    /// Operations that the nodes of this half started.
    pub requested: u64,
    /// Operations that completed.
    pub done: u64,
    /// Failed operations that started in the first 30 seconds of the partition.
    pub failed_initially: u64,
    /// Later operations that were rejected while packet loss made a peer unresponsive. If a second replica is
    /// in the other half, a read-modify-write does not rely on fallbacks until that peer has timed out.
    pub rejected_during_stall: u64,
    /// All other failed operations.
    pub failed_later: u64,
}

/// The result of the scenario.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartitionReport {
    /// The report of the whole run.
    pub run: SimulationReport,
    /// The statistics of each half.
    pub halves: [PartitionHalfStats; 2],
    /// The number of plain string keys (neither counters nor keys with siblings) that both halves have set or
    /// deleted.
    pub contended_strings: u64,
    /// The number of acknowledged writes to those keys that last-write-wins discarded. For each key, these
    /// are all writes of the half that did not write last.
    pub discarded_writes: u64,
    /// The total number of acknowledged writes to plain strings during the partition.
    pub acknowledged_writes: u64,
    /// The number of counters that both halves incremented. None of their increments is lost.
    pub contended_counters: u64,
    /// The number of keys that both halves wrote with causal contexts, and the number of acknowledged writes
    /// to those keys. Each such write either survived or was superseded by a write whose context covered it.
    pub sibling_keys_and_writes: (u64, u64),
}

/// Partitions a cluster of `nodes` nodes into two halves. `seed` determines all random choices.
///
/// # Errors
///
/// [`SeedFailure`] if a checker finds a violation, such as a replica that lacks a row after all
/// hints have been delivered, or if an operation fails after the first 30 seconds of the partition.
pub fn run_partition_scenario(
    seed: u64,
    nodes: usize,
    trace: Option<Trace>,
) -> Result<PartitionReport, SeedFailure> {
    let mut world = World::new(RunPlan { trace, ..RunPlan::for_split(seed, nodes) });
    let run = world.run().map_err(|message| SeedFailure { seed, message })?;
    let half_of = |operation: &Operation| usize::from(operation.node >= nodes / 2);
    let partition_period = PARTITION_START..PARTITION_START + PARTITION_DURATION;
    let operations_during_partition = world.history.all().iter().filter(|operation| {
        operation.client.is_some() && operation.started_at.is_some_and(|at| partition_period.contains(&at))
    });
    let mut halves = [PartitionHalfStats::default(); 2];
    let mut writes: BTreeMap<usize, [Vec<Version>; 2]> = BTreeMap::new();
    let mut incremented_by_half: BTreeMap<usize, [bool; 2]> = BTreeMap::new();
    let mut sibling_writes: BTreeMap<usize, [u64; 2]> = BTreeMap::new();
    for operation in operations_during_partition {
        let half = half_of(operation);
        let replicas = &world.checkers.key(operation.key).replicas;
        let is_during_stall = || {
            let is_on_involved_node =
                |stall: &&LinkStall| stall.node == operation.node || replicas.contains(&stall.node);
            let stalls = world.env.link_stalls.iter().filter(is_on_involved_node);
            is_explained_by_stall(operation.action, operation.ended_at.unwrap_or_default(), stalls)
        };
        halves[half].count_operation(operation, is_during_stall);
        let is_done = operation.status == OperationStatus::Done;
        match (world.plan.keys[operation.key].kind, operation.action) {
            (KeyKind::Register, Action::Set { .. } | Action::Delete) if is_done => {
                writes.entry(operation.key).or_default()[half].extend(operation.version);
            }
            (KeyKind::Counter, Action::Increment { .. }) if is_done => {
                incremented_by_half.entry(operation.key).or_default()[half] = true;
            }
            (KeyKind::Siblings, Action::SetSibling { .. }) if is_done => {
                sibling_writes.entry(operation.key).or_default()[half] += 1;
            }
            _ => {}
        }
    }
    let contended_writes = writes.values().filter(|[a, b]| !a.is_empty() && !b.is_empty());
    // For each key, the half that did not write last loses. All of its writes to the key count as discarded,
    // including those that the same half had already overwritten.
    let discarded_count =
        |[a, b]: &[Vec<Version>; 2]| if a.iter().max() < b.iter().max() { a.len() } else { b.len() };
    let report = PartitionReport {
        run,
        halves,
        contended_strings: contended_writes.clone().count() as u64,
        discarded_writes: contended_writes.map(discarded_count).sum::<usize>() as u64,
        acknowledged_writes: writes.values().flatten().map(Vec::len).sum::<usize>() as u64,
        sibling_keys_and_writes: sibling_writes
            .values()
            .filter(|halves| halves.iter().all(|writes| *writes > 0))
            .fold((0, 0), |(keys, writes), halves| (keys + 1, writes + halves[0] + halves[1])),
        contended_counters: incremented_by_half.values().filter(|halves| **halves == [true, true]).count()
            as u64,
    };
    report.check().map_err(|message| SeedFailure { seed, message })?;
    Ok(report)
}

/// Whether one of `stalls`, which occurred on the coordinator or on a replica of the key, explains why `action`
/// was rejected at the time `rejected_at`. Reads and blind writes use fallbacks at once, so no stall does.
fn is_explained_by_stall<'a>(
    action: Action,
    rejected_at: Micros,
    mut stalls: impl Iterator<Item = &'a LinkStall>,
) -> bool {
    action.is_rmw() && stalls.any(|stall| (stall.at..stall.at + STALL_TIMEOUT).contains(&rejected_at))
}

impl PartitionReport {
    fn check(&self) -> Verdict {
        ensure!(
            self.halves.iter().all(|half| half.failed_later == 0),
            "an operation failed after the partition was detected: {self}"
        );
        ensure!(
            self.run.convergence_after_healing.diverged == 0,
            "the replicas differ after hinted handoff: {self}"
        );
        Ok(())
    }
}

impl PartitionHalfStats {
    /// Counts `operation`. `is_during_stall` tells whether a link stall explains its rejection.
    fn count_operation(&mut self, operation: &Operation, is_during_stall: impl Fn() -> bool) {
        self.requested += 1;
        let started_at = operation.started_at.unwrap_or_default();
        match operation.status {
            OperationStatus::Done | OperationStatus::NoEffect => self.done += 1,
            _ if started_at < PARTITION_START + DETECTION_TIME_MAX => self.failed_initially += 1,
            OperationStatus::Unavailable if is_during_stall() => self.rejected_during_stall += 1,
            _ => self.failed_later += 1,
        }
    }
}

impl fmt::Display for PartitionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, half) in ["first half", "second half"].iter().zip(self.halves) {
            writeln!(
                f,
                "{name}: {} operations, {} completed, {} failed in the first {} s, {} were rejected during a stall, \
                 {} failed later",
                half.requested,
                half.done,
                half.failed_initially,
                DETECTION_TIME_MAX / SECOND,
                half.rejected_during_stall,
                half.failed_later
            )?;
        }
        writeln!(
            f,
            "last-write-wins discarded {} of {} acknowledged writes to plain strings, on {} keys that both \
             halves wrote; no increment was lost on the {} counters that both halves incremented; none of \
             the {} values was lost on the {} keys that both halves wrote with causal contexts",
            self.discarded_writes,
            self.acknowledged_writes,
            self.contended_strings,
            self.contended_counters,
            self.sibling_keys_and_writes.1,
            self.sibling_keys_and_writes.0
        )?;
        write!(f, "{}", self.run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_explains_only_the_rejection_of_a_read_modify_write_within_the_stall_timeout() {
        let stalls = [LinkStall { node: 0, at: SECOND }];
        let is_explained = |action, at| is_explained_by_stall(action, at, stalls.iter());
        assert!(is_explained(Action::Append, SECOND + MS));
        assert!(
            !is_explained(Action::Append, SECOND - MS)
                && !is_explained(Action::Append, SECOND + STALL_TIMEOUT)
        );
        assert!(!is_explained(Action::Get, SECOND + MS) && !is_explained(Action::Delete, SECOND + MS));
    }

    #[test]
    fn a_late_failure_or_a_diverged_replica_fails_the_run() {
        let passing = PartitionReport {
            halves: [PartitionHalfStats { failed_initially: 1, ..PartitionHalfStats::default() }; 2],
            ..PartitionReport::default()
        };
        assert!(passing.check().is_ok());
        let (mut failed_late, mut diverged) = (passing.clone(), passing);
        failed_late.halves[1].failed_later = 1;
        diverged.run.convergence_after_healing.diverged = 1;
        assert!(failed_late.check().is_err() && diverged.check().is_err());
    }
}
