//! The `--freeze` scenario: one node or link at a time becomes unresponsive, because a process is paused, a
//! network path is cut or a connection stalls. Such a period is called a *freeze*, and its end a *thaw*.
//! Clients of the other nodes must be affected for at most a second, and each increment must be applied
//! exactly once.

use std::fmt;

use crate::checkers::{Verdict, ensure};
use crate::fault::FaultEvent;
use crate::history::{Operation, OperationStatus};
use crate::plan::RunPlan;
use crate::queue::{MS, Micros, SECOND};
use crate::report::SimulationReport;
use crate::runner::SeedFailure;
use crate::trace::Trace;
use crate::world::World;

/// When the first freeze begins.
const FIRST_FREEZE_AT: Micros = 10 * SECOND;
/// The duration of a freeze. Even the longest one is too short for gossip to mark a node as down.
const FREEZE_DURATION: std::ops::Range<Micros> = 500 * MS..12 * SECOND;
/// The fault-free time between two freezes.
const TIME_BETWEEN_FREEZES: std::ops::Range<Micros> = 4 * SECOND..8 * SECOND;
/// How long the cluster may take to detect a freeze. An operation that starts after this time has passed must
/// succeed if a responsive node can serve it.
const DETECTION_TIME_MAX: Micros = SECOND;
/// How long a partitioned node may take to reconnect after a thaw. During this time, the node may already
/// receive requests as a primary although it cannot reach the other replicas yet, so operations may fail.
const RECONNECT_TIME_MAX: Micros = 3 * SECOND;
/// The limit on the latency of an operation. An operation normally takes at most one second, but it may first
/// have to wait for a key lock that another delayed operation holds.
const LATENCY_MAX: Micros = 1_500 * MS;

/// A period in which a node or link was unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Freeze {
    /// The node that was paused or cut off from all other nodes. Its own clients are expected to stall.
    /// `None` if only links were affected.
    node: Option<usize>,
    started_at: Micros,
    ended_at: Micros,
}

/// The result of the scenario. The counts and the latency exclude the clients of a node that is paused or cut
/// off from all other nodes, because that node cannot serve its clients.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FreezeReport {
    /// The report of the whole run.
    pub run: SimulationReport,
    /// The number of freezes.
    pub freezes: u64,
    /// The number of successful operations.
    pub succeeded: u64,
    /// The number of failed operations that were running when a freeze began, or started during its first
    /// second.
    pub failed_at_freeze_start: u64,
    /// The number of operations that failed within `RECONNECT_TIME_MAX` after a freeze had ended.
    pub failed_after_thaw: u64,
    /// Descriptions of the operations that failed at any other time.
    pub other_failures: Vec<String>,
    /// The highest latency of any operation, in microseconds. If a freeze began while an operation was
    /// running, the latency is measured from the start of the freeze.
    pub latency_us_max: u64,
}

/// Runs a cluster of `nodes` nodes for two simulated minutes, and freezes one node or link after another.
/// `seed` determines all random choices.
///
/// # Errors
///
/// [`SeedFailure`] if a checker finds a violation, such as an increment that was applied twice, or
/// one that was acknowledged but lost. The run also fails if an operation takes 1.5 s or longer, or fails at
/// any time other than the start or the end of a freeze.
pub fn run_freeze_scenario(
    seed: u64,
    nodes: usize,
    trace: Option<Trace>,
) -> Result<FreezeReport, SeedFailure> {
    let mut world = World::new(RunPlan { trace, ..RunPlan::for_freeze(seed, nodes) });
    world.env.queue.after(FIRST_FREEZE_AT, crate::event::Event::Fault(FaultEvent::Freeze));
    let run = world.run().map_err(|message| SeedFailure { seed, message })?;
    let mut report = FreezeReport { run, freezes: world.freezes.len() as u64, ..FreezeReport::default() };
    let client_operations = world.history.all().iter().filter(|operation| operation.client.is_some());
    client_operations.for_each(|operation| report.count_operation(operation, &world.freezes));
    report.check().map_err(|message| SeedFailure { seed, message })?;
    Ok(report)
}

impl World {
    /// Freezes a random node or link, and schedules the next freeze.
    pub(crate) fn inject_freeze(&mut self) {
        if self.are_faults_stopped {
            return;
        }
        let (now, node) = (self.env.queue.now(), self.env.random.index(self.plan.node_count));
        let duration = self.env.random.log_uniform(FREEZE_DURATION);
        let other_nodes = (0..self.plan.node_count).filter(|&other_node| other_node != node);
        let affects_own_clients = match self.env.random.below(4) {
            0 => {
                self.pause(node, duration);
                true
            }
            1 => {
                self.block(
                    other_nodes.flat_map(|other_node| [(node, other_node), (other_node, node)]).collect(),
                    duration,
                );
                true
            }
            2 => {
                let other_node = (node + 1) % self.plan.node_count;
                self.block(vec![(node, other_node), (other_node, node)], duration);
                false
            }
            _ => {
                self.freeze_link(duration);
                false
            }
        };
        let node = affects_own_clients.then_some(node);
        self.freezes.push(Freeze { node, started_at: now, ended_at: now + duration });
        let gap = self.env.random.within(TIME_BETWEEN_FREEZES);
        self.schedule_fault(duration + gap, FaultEvent::Freeze);
    }
}

impl FreezeReport {
    fn check(&self) -> Verdict {
        ensure!(
            self.other_failures.is_empty(),
            "an operation failed although a majority was responsive: {self}"
        );
        ensure!(self.latency_us_max < LATENCY_MAX, "a freeze delayed an operation for too long: {self}");
        Ok(())
    }

    fn count_operation(&mut self, operation: &Operation, freezes: &[Freeze]) {
        let (Some(started_at), Some(ended_at)) = (operation.started_at, operation.ended_at) else { return };
        // The last freeze that had started when the operation ended.
        let last_freeze = freezes.iter().rev().find(|freeze| freeze.started_at <= ended_at);
        let is_on_frozen_node = last_freeze.is_some_and(|freeze| {
            freeze.node == Some(operation.node) && started_at <= freeze.ended_at + RECONNECT_TIME_MAX
        });
        if is_on_frozen_node {
            return;
        }
        // An operation may already have been waiting for a key lock when the freeze began. That wait was not
        // caused by the freeze, so it is not counted.
        let waiting_since = last_freeze.map_or(started_at, |freeze| started_at.max(freeze.started_at));
        self.latency_us_max = self.latency_us_max.max(ended_at - waiting_since);
        let is_at_freeze_start =
            last_freeze.is_some_and(|freeze| started_at <= freeze.started_at + DETECTION_TIME_MAX);
        let is_after_thaw = last_freeze.is_some_and(|freeze| {
            (freeze.ended_at..=freeze.ended_at + RECONNECT_TIME_MAX).contains(&ended_at)
        });
        match operation.status {
            OperationStatus::Done | OperationStatus::NoEffect => self.succeeded += 1,
            _ if is_at_freeze_start => self.failed_at_freeze_start += 1,
            _ if is_after_thaw => self.failed_after_thaw += 1,
            _ => self.other_failures.push(format!("{operation} {last_freeze:?}")),
        }
    }
}

impl fmt::Display for FreezeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} freezes: {} operations completed, {} failed at the start of a freeze, {} failed just after \
             the end of a freeze, {} failed at other times; maximum latency {} ms",
            self.freezes,
            self.succeeded,
            self.failed_at_freeze_start,
            self.failed_after_thaw,
            self.other_failures.len(),
            self.latency_us_max / MS
        )?;
        self.other_failures.iter().try_for_each(|operation| writeln!(f, "{operation}"))?;
        write!(f, "{}", self.run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_operation_or_an_unexpected_failure_fails_the_run() {
        let report = FreezeReport { latency_us_max: LATENCY_MAX - 1, ..FreezeReport::default() };
        assert_eq!(report.check(), Ok(()));
        assert!(FreezeReport { latency_us_max: LATENCY_MAX, ..report.clone() }.check().is_err());
        assert!(FreezeReport { other_failures: vec!["timeout".into()], ..report }.check().is_err());
    }
}
