//! A fresh node's view of its peers: their latest statuses, and the core that must agree before a cluster
//! forms.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::message::{Ballot, FORMING_NODES_MAX, SeedView, Status};
use super::{ALIVE_MS, Waiting};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Time without a status after which a node is dropped from the view, in milliseconds.
const FORGET_MS: u64 = 60_000;

/// The latest status received directly from each fresh node. Secondhand information is never used for
/// decisions.
#[derive(Debug, Default)]
pub(super) struct View {
    heard: BTreeMap<NodeId, Heard>,
}

#[derive(Debug)]
struct Heard {
    status: Status,
    at: MonoMicros,
}

impl View {
    /// Records a status received at `now`. Returns whether it reveals a new node, incarnation or seed, which
    /// should be propagated immediately.
    pub(super) fn hear(&mut self, now: MonoMicros, status: Status) -> bool {
        let is_full = self.heard.len() >= FORMING_NODES_MAX;
        match self.heard.entry(status.member.id) {
            Entry::Vacant(vacant) if !is_full => {
                vacant.insert(Heard { status, at: now });
                true
            }
            Entry::Vacant(_) => false,
            Entry::Occupied(mut known) => {
                let order = |status: &Status| (status.member.incarnation, status.seq);
                let last = known.get();
                if order(&status) <= order(&last.status) {
                    return false;
                }
                let is_news = status.member.incarnation != last.status.member.incarnation
                    || status.seeds != last.status.seeds
                    || !is_alive(now, last);
                known.insert(Heard { status, at: now });
                is_news
            }
        }
    }

    /// Drops the nodes that have been silent for [`FORGET_MS`].
    pub(super) fn forget(&mut self, now: MonoMicros) {
        self.heard.retain(|_, heard| now.micros_since(heard.at) < FORGET_MS * 1_000);
    }

    /// The node's latest status, however old.
    pub(super) fn latest(&self, node: NodeId) -> Option<&Status> {
        self.heard.get(&node).map(|heard| &heard.status)
    }

    /// The node's latest status, if it is recent.
    pub(super) fn alive(&self, now: MonoMicros, node: NodeId) -> Option<&Status> {
        self.heard.get(&node).filter(|heard| is_alive(now, heard)).map(|heard| &heard.status)
    }

    /// The latest statuses of all nodes that count as reachable.
    pub(super) fn all_alive(&self, now: MonoMicros) -> impl Iterator<Item = &Status> {
        self.heard.values().filter(move |heard| is_alive(now, heard)).map(|heard| &heard.status)
    }

    /// All nodes in the view.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.heard.keys().copied()
    }

    /// Whether the proposer's own status shows that the attempt has aborted: it ended the attempt, or
    /// restarted without forming a cluster.
    pub(super) fn is_over(&self, ballot: &Ballot) -> bool {
        self.latest(ballot.proposer).is_some_and(|status| {
            let incarnation = status.member.incarnation;
            incarnation > ballot.incarnation
                || (incarnation == ballot.incarnation && status.ended >= ballot.attempt)
        })
    }

    /// The core of `me`: itself and its transitive seeds.
    ///
    /// Returns `None` if `me` is not a transitive seed of every core node. Those nodes can form a cluster
    /// without `me`, so one of them must propose.
    ///
    /// # Errors
    /// The reason that the core is incomplete: an unreachable seed, an unresponsive node, or a node with a
    /// different replication factor.
    pub(super) fn core(
        &self,
        now: MonoMicros,
        me: NodeId,
        own_seeds: &[SeedView],
        replication_factor: u8,
    ) -> Result<Option<BTreeSet<NodeId>>, Waiting> {
        let mut core = BTreeSet::from([me]);
        let mut named_by: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        let mut open = vec![me];
        while let Some(node) = open.pop() {
            let seeds = if node == me {
                own_seeds
            } else {
                let status = self.alive(now, node).ok_or(Waiting::Silent { node })?;
                if status.replication_factor != replication_factor {
                    let (ours, theirs) = (replication_factor, status.replication_factor);
                    return Err(Waiting::ReplicationFactor { node, ours, theirs });
                }
                &status.seeds
            };
            for seed in seeds {
                let unreachable = || Waiting::Seed { addr: seed.addr.clone(), named_by: node };
                let next = seed.node.ok_or_else(unreachable)?;
                named_by.entry(next).or_default().push(node);
                if core.insert(next) {
                    open.push(next);
                }
            }
        }
        let leads_here = reach(me, &named_by);
        Ok((leads_here == core).then_some(core))
    }
}

/// All nodes that have `me` as a transitive seed, and `me` itself.
fn reach(me: NodeId, named_by: &BTreeMap<NodeId, Vec<NodeId>>) -> BTreeSet<NodeId> {
    let mut reached = BTreeSet::from([me]);
    let mut open = vec![me];
    while let Some(node) = open.pop() {
        for &namer in named_by.get(&node).map(Vec::as_slice).unwrap_or_default() {
            if reached.insert(namer) {
                open.push(namer);
            }
        }
    }
    reached
}

fn is_alive(now: MonoMicros, heard: &Heard) -> bool {
    now.micros_since(heard.at) < ALIVE_MS * 1_000
}
