//! The `--ring` scenario: under faults, nodes keep joining, leaving, rejoining and changing weight, and
//! operators cancel such changes. At the end, every node is an owner, and the usual invariants are checked
//! against the final ring.

use std::sync::Arc;

use gyre_cluster::message::Message;
use gyre_cluster::topology::{Order, Topology};
use gyre_storage::{Hlc, Version};

use crate::clock::truth_ms;
use crate::fault::FaultEvent;
use crate::node::{Process, node_id};
use crate::queue::{MINUTE, Micros, SECOND};
use crate::world::World;

/// The deadline for a transition after all faults have ended. Fences may have to be forced at each step.
const CHANGED_TIME_MAX: Micros = 10 * MINUTE;
/// The time between two operator orders.
const GAP: std::ops::Range<Micros> = 5 * SECOND..60 * SECOND;

impl World {
    /// Submits a random topology order through a random node, and schedules the next one.
    pub(crate) fn order_something(&mut self) {
        if self.is_healing {
            return;
        }
        let (node, member) = (self.env.random.index(self.plan.nodes), self.env.random.index(self.plan.nodes));
        let (choice, vnodes) = (self.env.random.below(10), self.env.random.within(4..16) as u32);
        self.order(node, |topology, at| match choice {
            0..4 => drop(topology.order(node_id(member), at, Order::Leave { is_dead: false })),
            4..9 => drop(topology.order(node_id(member), at, Order::Own { rack: None, vnodes })),
            _ => topology.order_no_change(at),
        });
        let gap = self.env.random.within(GAP);
        self.later(gap, FaultEvent::Order);
    }

    /// Applies `change` to the topology document of `node`, if it is running.
    pub(crate) fn order(&mut self, node: usize, change: impl FnOnce(&mut Topology, Version)) {
        let Some(Process { topology, hlc, .. }) = &self.nodes[node].process else { return };
        let mut topology = topology.clone();
        change(&mut topology, Version { hlc: hlc.now(), node: node_id(node).0 });
        self.nodes[node].install(&mut self.env, topology);
    }

    /// Orders all nodes to become owners. The order is submitted on every node, because nodes that have left
    /// receive no updates.
    pub(crate) fn order_all(&mut self) -> Result<(), String> {
        if !self.plan.is_changing {
            return Ok(());
        }
        // Wait until all nodes are running.
        self.run_until(self.env.queue.now() + 5 * SECOND)?;
        let nodes = self.plan.nodes;
        let at = Version { hlc: Hlc::from_millis(truth_ms(self.env.queue.now())), node: u64::MAX };
        for node in 0..nodes {
            self.order(node, |topology, _| {
                for member in 0..nodes {
                    topology.order(node_id(member), at, Order::Own { rack: None, vnodes: 8 });
                }
            });
        }
        Ok(())
    }

    /// Runs until all nodes are owners, then makes the checkers use that ring.
    pub(crate) fn settle_ring(&mut self) -> Result<(), String> {
        if !self.plan.is_changing {
            return Ok(());
        }
        let end = self.env.queue.now() + CHANGED_TIME_MAX;
        while let Some(what) = self.what_changes() {
            if self.env.queue.now() > end {
                return Err(what);
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
        let Some(process) = &self.nodes[0].process else { return Ok(()) };
        self.report.ring_changes += process.topology.plan.epoch - 1;
        self.ring = Arc::clone(&process.rings.present);
        self.checkers.follow(&self.ring, &self.env);
        Ok(())
    }

    /// Describes why the nodes have not all reached the final ring, or returns `None` if they have.
    pub(crate) fn what_changes(&self) -> Option<String> {
        let processes = || self.nodes.iter().filter_map(|node| Some((node.index, node.process.as_ref()?)));
        let (_, first) = processes().next()?;
        let plan = &first.topology.plan;
        if plan.change.is_some() || plan.layout.owners.len() < self.plan.nodes {
            let obstacles = processes().map(|(index, process)| {
                let transition = process.control.core.transition();
                format!("{index}: {:?} {:?}", transition.obstacle(), transition.progress())
            });
            return Some(format!(
                "the ring transition has not completed: {plan:?}\n{}",
                obstacles.collect::<Vec<_>>().join("\n")
            ));
        }
        let other = processes().find(|(_, process)| process.topology.plan != *plan);
        other.map(|(index, _)| format!("node {index} uses a different ring plan"))
    }

    /// Sends the topology document to a newly connected peer, as the server does.
    pub(crate) fn tell_peer(&mut self, owner: usize, peer: usize) {
        let Some(Process { topology, .. }) = &self.nodes[owner].process else { return };
        if self.plan.is_changing {
            let bytes = topology.encode();
            self.nodes[owner].send(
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
