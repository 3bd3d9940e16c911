//! The `--ring` scenario: while faults are injected, nodes keep joining, leaving, rejoining and changing
//! their number of vnodes, and operators cancel some of these changes. At the end, every node is an *owner*
//! (it has tokens on the ring), and the usual invariants are checked against the final ring.

use std::sync::Arc;

use gyre_cluster::message::Message;
use gyre_cluster::topology::{Directive, Topology};
use gyre_storage::{Hlc, Version};

use crate::clock::true_time_ms;
use crate::fault::FaultEvent;
use crate::node::{Process, node_id};
use crate::queue::{MINUTE, Micros, SECOND};
use crate::world::World;

/// How long a ring transition may take after all faults have ended. The limit is generous because each step
/// of the transition may wait for unresponsive nodes for a while before it proceeds without them.
const TRANSITION_TIME_MAX: Micros = 10 * MINUTE;
/// The minimum and maximum interval between requests for a ring change.
const REQUEST_INTERVAL: std::ops::Range<Micros> = 5 * SECOND..60 * SECOND;

impl World {
    /// Requests a random ring change through a random node, and schedules the next one.
    pub(crate) fn request_random_ring_change(&mut self) {
        if self.are_faults_stopped {
            return;
        }
        if self.plan.has_one_fault_at_a_time() {
            self.request_single_node_change();
            return self.schedule_fault(SECOND, FaultEvent::RingChange);
        }
        let (node, member) =
            (self.env.random.index(self.plan.node_count), self.env.random.index(self.plan.node_count));
        let (choice, vnodes) = (self.env.random.below(10), self.env.random.within(4..16) as u32);
        self.request_ring_change(node, |topology, version| match choice {
            0..4 => {
                topology.set_directive(node_id(member), version, Directive::Leave { is_dead: false });
            }
            4..9 => {
                topology.set_directive(node_id(member), version, Directive::OwnShare { rack: None, vnodes });
            }
            _ => topology.cancel_pending_changes(version),
        });
        let gap = self.env.random.within(REQUEST_INTERVAL);
        self.schedule_fault(gap, FaultEvent::RingChange);
    }

    /// Requests that one node joins, leaves or changes its number of vnodes, unless a change is pending. The
    /// next transition then replaces at most one replica of each key.
    fn request_single_node_change(&mut self) {
        let topologies = self.nodes.iter().map(|node| Some(&node.process.as_ref()?.topology));
        // A node that is down may be the only one that knows of a pending change.
        let Some(topologies) = topologies.collect::<Option<Vec<&Topology>>>() else { return };
        let plans = topologies.iter().map(|topology| &topology.plan);
        let plan = plans.max_by_key(|plan| plan.epoch).expect("the cluster has nodes");
        let owners = &plan.layout.owners;
        let owner_indices = Vec::from_iter(owners.keys().map(|id| self.env.node_indices[id]));
        let is_stable = |&index: &usize| {
            topologies[index].plan == *plan && topologies[index].desired_layout().is_same_ring(&plan.layout)
        };
        if plan.transition.is_some() || !owner_indices.iter().all(is_stable) {
            return;
        }
        let member = node_id(self.env.random.index(self.plan.node_count));
        let directive = if owners.contains_key(&member) && owners.len() > self.plan.replication_factor {
            Directive::Leave { is_dead: false }
        } else {
            Directive::OwnShare { rack: None, vnodes: self.env.random.within(4..16) as u32 }
        };
        let node = self.env.random.pick(&owner_indices);
        self.request_ring_change(node, |topology, version| {
            topology.set_directive(member, version, directive);
        });
    }

    /// Applies `change` to the topology of `node`, if that node's process is up. `change` also receives a
    /// version that has the latest timestamp of the node's clock.
    pub(crate) fn request_ring_change(&mut self, node: usize, change: impl FnOnce(&mut Topology, Version)) {
        let Some(Process { topology, hlc, .. }) = &self.nodes[node].process else { return };
        let mut topology = topology.clone();
        change(&mut topology, Version { hlc: hlc.latest(), node: node_id(node).0 });
        self.nodes[node].install_topology(&mut self.env, topology);
    }

    /// Requests that all nodes become owners. The request is submitted on every node, because nodes that have
    /// left the ring receive no topology updates.
    pub(crate) fn make_all_nodes_owners(&mut self) -> Result<(), String> {
        if !self.plan.has_ring_changes {
            return Ok(());
        }
        // Give the nodes that were down enough time to restart.
        self.run_until(self.env.queue.now() + 5 * SECOND)?;
        let nodes = self.plan.node_count;
        let version = Version { hlc: Hlc::from_millis(true_time_ms(self.env.queue.now())), node: u64::MAX };
        for node in 0..nodes {
            self.request_ring_change(node, |topology, _| {
                for member in 0..nodes {
                    topology.set_directive(
                        node_id(member),
                        version,
                        Directive::OwnShare { rack: None, vnodes: 8 },
                    );
                }
            });
        }
        Ok(())
    }

    /// Runs until all nodes are owners, then makes the checkers use the resulting ring.
    pub(crate) fn wait_for_final_ring(&mut self) -> Result<(), String> {
        if !self.plan.has_ring_changes {
            return Ok(());
        }
        let deadline = self.env.queue.now() + TRANSITION_TIME_MAX;
        while let Some(message) = self.ring_transition_blocker() {
            if self.env.queue.now() > deadline {
                return Err(message);
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
        let Some(process) = &self.nodes[0].process else { return Ok(()) };
        self.report.ring_decisions += process.topology.plan.epoch - 1;
        self.ring = Arc::clone(&process.rings.current);
        self.checkers.update_replicas(&self.ring, &self.env);
        Ok(())
    }

    /// Describes why the nodes have not all reached the final ring, or returns `None` if they have.
    pub(crate) fn ring_transition_blocker(&self) -> Option<String> {
        let processes = || self.nodes.iter().filter_map(|node| Some((node.index, node.process.as_ref()?)));
        let (_, first_process) = processes().next()?;
        let ring_plan = &first_process.topology.plan;
        if ring_plan.transition.is_some() || ring_plan.layout.owners.len() < self.plan.node_count {
            let blocked_reasons = processes().map(|(index, process)| {
                let transition = process.control.core.transition();
                format!("{index}: {:?} {:?}", transition.blocked_reason(), transition.progress())
            });
            return Some(format!(
                "the ring transition has not completed: {ring_plan:?}\n{}",
                blocked_reasons.collect::<Vec<_>>().join("\n")
            ));
        }
        let differing_node = processes().find(|(_, process)| process.topology.plan != *ring_plan);
        differing_node.map(|(index, _)| format!("node {index} uses a different ring plan"))
    }

    /// Sends the topology of node `sender` to `peer`, as the server does on each new connection. `sender` is
    /// the node that has just opened the link between the two.
    pub(crate) fn send_topology(&mut self, sender: usize, peer: usize) {
        let Some(Process { topology, .. }) = &self.nodes[sender].process else { return };
        if self.plan.has_ring_changes {
            let bytes = topology.encode();
            self.nodes[sender].send_control_message(
                &mut self.env,
                node_id(peer),
                &encoded(&Message::Topology { bytes: &bytes }),
            );
        }
    }
}

fn encoded(message: &Message<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}
