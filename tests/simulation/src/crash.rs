//! The `--crash` scenario: repeatedly kills two processes, and restarts them about a second later. There are
//! no other faults. The scenario counts the reads that miss an acknowledged write. Such reads should be very
//! rare, even though the restarted nodes have missed some writes. They cannot be ruled out: while two of a key's
//! three replicas are down, sloppy quorums need not overlap.

use std::collections::BTreeMap;
use std::fmt;

use crate::event::Event;
use crate::fault::FaultEvent;
use crate::history::{Action, KeyKind, Operation, OperationStatus};
use crate::plan::RunPlan;
use crate::queue::{MS, Micros, SECOND};
use crate::report::SimulationReport;
use crate::runner::SeedFailure;
use crate::trace::Trace;
use crate::world::World;

/// The time of the first crash.
const FIRST_CRASH_AT: Micros = 10 * SECOND;
/// How long a killed process stays down: long enough for fallbacks to replace both killed nodes.
const DOWNTIME: std::ops::Range<Micros> = 500 * MS..1_500 * MS;
/// The time from the restart of both processes until the next crash. It is so short that the hints from one
/// crash are often still undelivered when the next crash occurs.
const TIME_BETWEEN_CRASHES: std::ops::Range<Micros> = 4 * SECOND..16 * SECOND;
/// The maximum number of stale reads (reads that miss an acknowledged write) listed in the report.
const EXAMPLES_MAX: usize = 20;

/// The result of the scenario.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CrashReport {
    /// The report of the whole run.
    pub run: SimulationReport,
    /// The number of times that a pair of processes was killed.
    pub crashes: u64,
    /// The number of successful reads.
    pub reads: u64,
    /// The number of reads that missed a write or an increment that had been acknowledged before the read
    /// started.
    pub stale_reads: u64,
    /// Descriptions of the first stale reads.
    pub stale_read_examples: Vec<String>,
}

/// Runs a cluster of `nodes` nodes for two simulated minutes, and repeatedly kills and restarts two of them.
/// `seed` determines all random choices.
///
/// # Errors
/// [`SeedFailure`] if a checker finds a violation.
pub fn run_crash_scenario(seed: u64, nodes: usize, trace: Option<Trace>) -> Result<CrashReport, SeedFailure> {
    let mut world = World::new(RunPlan { trace, ..RunPlan::for_crash(seed, nodes) });
    world.env.queue.after(FIRST_CRASH_AT, Event::Fault(FaultEvent::CrashTwo));
    let run = world.run().map_err(|message| SeedFailure { seed, message })?;
    let mut report = CrashReport { run, crashes: world.double_crashes, ..CrashReport::default() };
    let mut operations_by_key: BTreeMap<usize, Vec<&Operation>> = BTreeMap::new();
    for operation in world.history.all().iter().filter(|operation| operation.client.is_some()) {
        operations_by_key.entry(operation.key).or_default().push(operation);
    }
    operations_by_key
        .iter()
        .for_each(|(&key, operations)| report.count_stale_reads(world.plan.keys[key].kind, operations));
    Ok(report)
}

impl World {
    /// Kills two processes at about the same time, and schedules the next crash.
    pub(crate) fn crash_two(&mut self) {
        if self.are_faults_stopped {
            return;
        }
        // From now on, the checkers no longer require sloppy reads to observe earlier writes. A stale read
        // therefore does not fail the run, and `count_stale_reads` counts it afterward.
        self.checkers.record_unresponsive_peer();
        let first = self.env.random.index(self.plan.node_count);
        let second =
            (first + self.env.random.within(1..self.plan.node_count as u64) as usize) % self.plan.node_count;
        let mut last_restart_delay = 0;
        for node in [first, second] {
            let (delay, downtime) = (self.env.random.below(100 * MS), self.env.random.within(DOWNTIME));
            last_restart_delay = last_restart_delay.max(delay + downtime);
            self.schedule_fault(delay, FaultEvent::Kill(node, downtime));
        }
        self.double_crashes += 1;
        let gap = self.env.random.within(TIME_BETWEEN_CRASHES);
        self.schedule_fault(last_restart_delay + gap, FaultEvent::CrashTwo);
    }
}

impl CrashReport {
    /// Counts the stale reads of one key. A read is stale if it misses a write that was acknowledged before
    /// the read started.
    fn count_stale_reads(&mut self, kind: KeyKind, operations: &[&Operation]) {
        let successful_operations =
            operations.iter().copied().filter(|operation| operation.status == OperationStatus::Done);
        let (mut reads, mut writes): (Vec<&Operation>, Vec<&Operation>) =
            successful_operations.partition(|operation| operation.action.is_read());
        reads.retain(|read| read.action == Action::Get);
        reads.sort_by_key(|read| read.started_at);
        writes.sort_by_key(|write| write.ended_at);
        let mut writes = writes.into_iter().peekable();
        let (mut newest_write, mut increment_sum) = (None::<&Operation>, 0);
        for read in reads {
            while let Some(write) = writes.next_if(|write| write.ended_at < read.started_at) {
                newest_write = newest_write.filter(|newest| newest.version > write.version).or(Some(write));
                increment_sum += if let Action::Increment { delta } = write.action { delta } else { 0 };
            }
            let is_stale = match kind {
                KeyKind::Counter => read.counter_value < Some(increment_sum),
                _ => newest_write.is_some_and(|write| read.version < write.version),
            };
            self.reads += 1;
            self.stale_reads += u64::from(is_stale);
            if is_stale && self.stale_read_examples.len() < EXAMPLES_MAX {
                let write_description = newest_write.map(ToString::to_string).unwrap_or_default();
                self.stale_read_examples.push(format!("{write_description}\n{read}"));
            }
        }
    }
}

impl fmt::Display for CrashReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CrashReport { run, crashes, reads, stale_reads, stale_read_examples } = self;
        writeln!(
            f,
            "{crashes} two-node crashes: {stale_reads} of {reads} reads missed an acknowledged write"
        )?;
        stale_read_examples.iter().try_for_each(|operation| writeln!(f, "{operation}"))?;
        write!(f, "{run}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_that_misses_an_acknowledged_write_is_counted() {
        let mut world = World::new(RunPlan::for_crash(0, 5));
        world.run_until(FIRST_CRASH_AT).expect("the run has no faults");
        for kind in [KeyKind::Register, KeyKind::Counter] {
            let key =
                world.plan.keys.iter().position(|key| key.kind == kind).expect("the plan has this kind");
            let is_done_on_key =
                |operation: &&Operation| operation.key == key && operation.status == OperationStatus::Done;
            let mut operations: Vec<&Operation> = world.history.all().iter().filter(is_done_on_key).collect();
            let last_read = operations.iter().rfind(|operation| operation.action == Action::Get);
            let last_read = (*last_read.expect("the key has been read")).clone();
            let stale_read = Operation { version: None, counter_value: Some(0), ..last_read };
            let mut report = CrashReport::default();
            report.count_stale_reads(kind, &operations);
            assert_eq!(report.stale_reads, 0, "{kind:?}");
            operations.push(&stale_read);
            report.count_stale_reads(kind, &operations);
            assert_eq!(report.stale_reads, 1, "{kind:?}");
        }
    }
}
