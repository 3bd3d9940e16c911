//! Cluster-wide key counts. Every replica keeps count of its keys ([`gyre_storage::Store::count_keys`]). The
//! coordinator asks one replica of each slot for its count, and adds up the replies.

use std::collections::BTreeMap;

use gyre_storage::{KeyCount, SlotSet};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::rmw_buf::NO_KEY;
use super::shell::{CompletionTag, Shell, Tag};
use crate::level::Consistency;
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::time::Now;

impl Coordinator {
    /// Counts the existing keys in `slots`, querying one replica per slot. On success, the outcome is
    /// [`Outcome::Counted`].
    pub fn count(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, slots: &SlotSet) {
        let count = CountOp { remaining_slots: slots.clone(), ..CountOp::default() };
        let origin = Origin::admin_operation(tag, Consistency::One);
        self.start_operation(shell, now, origin, NO_KEY, AnyOperation::Count(Box::new(count)));
    }
}

#[derive(Debug, Default)]
pub(crate) struct CountOp {
    /// The slots whose counts have yet to be requested, for the first time or after a failure.
    remaining_slots: SlotSet,
    /// Outstanding requests: the node, the request's number (see `round`) and the slots. A node can appear
    /// more than once, because the slots of a node that has failed are reassigned to other nodes.
    outstanding_requests: Vec<(NodeId, u8, SlotSet)>,
    /// The number of the latest request. Each request gets a new number, which is part of its request ID, so
    /// that a reply can be matched to its request.
    round: u8,
    /// The nodes that failed to report counts.
    failed_nodes: Vec<NodeId>,
    /// The totals, indexed by database number.
    counts: Vec<KeyCount>,
}

impl CountOp {
    /// Requests the counts of the remaining slots, and finishes when all have been counted.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        while !self.remaining_slots.is_empty() {
            let Some(assignments) = self.assign_slots(cx) else {
                return Action::fail(Failure::Unavailable { needed: 1, alive: 0 });
            };
            self.remaining_slots = SlotSet::default();
            for (node, slots) in assignments {
                self.round = self.round.wrapping_add(1);
                let request = cx.op.request(self.round);
                let is_sent = if cx.is_self(node) {
                    cx.shell.count(CompletionTag::Op(request), &slots);
                    true
                } else {
                    cx.send(node, &Message::Count { request, slots: slots.clone() })
                };
                if is_sent {
                    self.outstanding_requests.push((node, self.round, slots));
                } else {
                    self.failed_nodes.push(node);
                    self.remaining_slots.union_with(&slots);
                }
            }
        }
        if !self.outstanding_requests.is_empty() {
            return Action::Wait;
        }
        Action::Finish(Outcome::Counted(std::mem::take(&mut self.counts)))
    }

    /// Chooses the node that counts each remaining slot: this node if it is one of the slot's replicas, and
    /// otherwise the first live replica. A node with a full disk is chosen only as a last resort. Returns
    /// `None` if a slot has no usable replica.
    fn assign_slots(&self, cx: &Context<'_>) -> Option<BTreeMap<NodeId, SlotSet>> {
        let is_usable = |node: &NodeId| cx.env.is_alive(*node) && !self.failed_nodes.contains(node);
        // A node with a full disk receives no new writes, so its counts may be stale.
        let has_current_counts = |node: &NodeId| is_usable(node) && !cx.env.has_full_disk(*node);
        let this_node = Some(cx.env.config.node).filter(has_current_counts);
        let (mut local_slots, mut assignments) = (SlotSet::default(), BTreeMap::<NodeId, SlotSet>::new());
        for slot in self.remaining_slots.iter() {
            let replicas = cx.env.ring.owners(slot);
            if this_node.is_some_and(|this_node| replicas.contains(&this_node)) {
                local_slots.insert(slot);
            } else {
                let preferred_node = replicas.iter().find(|node| has_current_counts(node));
                let node = preferred_node.or_else(|| replicas.iter().find(|node| is_usable(node)))?;
                assignments.entry(*node).or_default().insert(slot);
            }
        }
        assignments
            .extend(this_node.filter(|_| !local_slots.is_empty()).map(|this_node| (this_node, local_slots)));
        Some(assignments)
    }
}

impl Operation for CountOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        // Counting may have to scan the store, so it uses the timeout of scans, which is longer.
        cx.deadline = cx.env.timers.scans.start(cx.now.mono, cx.op);
        self.advance(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let is_match =
            |(node, round, _): &mut (NodeId, u8, _)| *node == response.from && response.applies_to(*round);
        let completed_requests: Vec<_> = self.outstanding_requests.extract_if(.., is_match).collect();
        if completed_requests.is_empty() {
            return Action::Wait;
        }
        if let ResponseBody::Counted(counts) = response.body {
            if self.counts.len() < counts.len() {
                self.counts.resize(counts.len(), KeyCount::default());
            }
            self.counts.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        } else {
            completed_requests.iter().for_each(|(.., slots)| self.remaining_slots.union_with(slots));
            self.failed_nodes.push(response.from);
        }
        self.advance(cx)
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::time_out(1, 0)
    }
}
