//! The `--grow` scenario: many nodes (a sixth of the cluster's final size) join a large cluster at once, and
//! the network is partitioned into two halves during the ring transition.

use std::fmt;

use gyre_cluster::topology::{Directive, Plan, TransitionPhase};

use crate::event::Event;
use crate::fault::FaultEvent;
use crate::node::node_id;
use crate::plan::RunPlan;
use crate::queue::{MINUTE, MS, Micros, SECOND};
use crate::report::SimulationReport;
use crate::runner::SeedFailure;
use crate::trace::Trace;
use crate::world::World;

/// When the operator requests that the new nodes join.
const JOIN_AT: Micros = 20 * SECOND;
/// The duration of the partition.
const PARTITION_DURATION: Micros = 60 * SECOND;
/// The time limit for each of the scenario's two waits. The scenario first waits for the ring transition to
/// reach its last phase, `joint`, in which requests need a quorum of both the old and the new owners. It then
/// waits for the transition to complete.
const WAIT_TIME_MAX: Micros = 15 * MINUTE;

/// The result of the scenario.
#[derive(Clone, Debug, PartialEq)]
pub struct ScaleOutReport {
    /// The report of the whole run.
    pub run: SimulationReport,
    /// The number of owners before the transition, and the number of nodes that joined.
    pub node_counts: (usize, usize),
    /// The number of seconds from the join request until all nodes used the new ring. This period includes
    /// the partition.
    pub transition_seconds: u64,
    /// The mean number of Paxos messages that a node sent during the transition.
    pub paxos_messages: f64,
    /// The mean number of bytes that a node sent in topology messages during the transition.
    pub topology_bytes: f64,
    /// The mean number of gossip bytes that a node sent per second, divided by the number of members.
    pub gossip_bytes_per_member_per_second: f64,
}

/// Grows a cluster to `nodes` nodes. `seed` determines all random choices.
///
/// # Errors
///
/// [`SeedFailure`] if a checker finds a violation, or the ring transition does not complete in time.
pub fn run_scale_out_scenario(
    seed: u64,
    nodes: usize,
    trace: Option<Trace>,
) -> Result<ScaleOutReport, SeedFailure> {
    let mut world = World::new(RunPlan { trace, ..RunPlan::for_grow(seed, nodes) });
    let owners = world.plan.initial_owner_count;
    let failure = |message| SeedFailure { seed, message };
    world.run_until(JOIN_AT).map_err(failure)?;
    let traffic_before = world.env.network.control_traffic;
    for member in owners..nodes {
        world.request_ring_change(0, |topology, at| {
            topology.set_directive(node_id(member), at, Directive::OwnShare { rack: None, vnodes: 8 });
        });
    }
    // The transition does not wait for the nodes that have no data to move, so it may complete before those
    // nodes have learned of the `joint` phase. The partition therefore starts as soon as any node enters that
    // phase.
    let is_joint = |plan: &Plan| plan.phase() == Some(TransitionPhase::Joint);
    world
        .run_until_ring_state("reach the joint phase", |world| world.ring_plans().any(is_joint))
        .map_err(failure)?;
    world.env.queue.after(0, Event::Fault(FaultEvent::PartitionInHalf(PARTITION_DURATION)));
    let is_final = |plan: &Plan| plan.transition.is_none() && plan.layout.owners.len() == nodes;
    world.run_until_ring_state("complete", |world| world.ring_plans().all(is_final)).map_err(failure)?;
    let duration = world.env.queue.now() - JOIN_AT;
    let traffic_after = world.env.network.control_traffic;
    let run = world.run().map_err(failure)?;
    let mean_per_node =
        |total_before: u64, total_after: u64| (total_after - total_before) as f64 / nodes as f64;
    Ok(ScaleOutReport {
        run,
        node_counts: (owners, nodes - owners),
        transition_seconds: duration / SECOND,
        paxos_messages: mean_per_node(traffic_before.paxos_messages, traffic_after.paxos_messages),
        topology_bytes: mean_per_node(traffic_before.topology_bytes, traffic_after.topology_bytes),
        gossip_bytes_per_member_per_second: mean_per_node(
            traffic_before.gossip_bytes,
            traffic_after.gossip_bytes,
        ) / (duration as f64 / SECOND as f64)
            / nodes as f64,
    })
}

impl World {
    /// The ring plan (the ring's layout and any transition in progress) of each running node.
    fn ring_plans(&self) -> impl Iterator<Item = &Plan> {
        self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.topology.plan))
    }

    /// Runs the simulation until `is_reached` returns `true`. `goal` describes the awaited state in the error
    /// message.
    fn run_until_ring_state(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&World) -> bool,
    ) -> Result<(), String> {
        let deadline = self.env.queue.now() + WAIT_TIME_MAX;
        while !is_reached(self) {
            if self.env.queue.now() > deadline {
                let blocker = self.ring_transition_blocker().unwrap_or("all nodes use the new ring".into());
                return Err(format!("the ring transition did not {goal} in time: {blocker}"));
            }
            self.run_until(self.env.queue.now() + MS)?;
        }
        Ok(())
    }
}

impl fmt::Display for ScaleOutReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ScaleOutReport {
            run,
            node_counts,
            transition_seconds,
            paxos_messages,
            topology_bytes,
            gossip_bytes_per_member_per_second,
        } = self;
        writeln!(
            f,
            "a cluster of {} nodes grew by {} in {transition_seconds} s, including a partition of {} s; on average, \
             each node sent {paxos_messages:.1} Paxos messages, {:.1} kB of topology documents, and \
             {gossip_bytes_per_member_per_second:.1} bytes of gossip per second for each member",
            node_counts.0,
            node_counts.1,
            PARTITION_DURATION / SECOND,
            topology_bytes / 1e3,
        )?;
        write!(f, "{run}")
    }
}
