//! The responder's side of anti-entropy. The node that runs a session sends its peer, the responder, one
//! request for each *step*: a single operation on the responder's store. The responder keeps no session state
//! between steps. It only checks each request, and limits the concurrency, queue length and rate of the
//! steps.

use std::collections::VecDeque;

use gyre_storage::{Hlc, SlotSet};

use super::message::{RepairMessage, RepairRejection};
use super::work::{RepairWork, WorkOutput, count_rows};
use super::{Repair, RepairEffect, Requester, WorkId};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Maximum number of steps that this node runs for its peers at the same time.
const RUNNING_STEPS_MAX: usize = 4;
/// Maximum number of queued steps across all peers.
const QUEUED_STEPS_MAX: usize = 1_024;
/// Maximum number of queued steps per peer. A peer runs at most one session with this node, and so normally
/// has one step outstanding, or two while it also hands off orphaned rows (rows of keys for which the peer is
/// not a replica).
const QUEUED_STEPS_PER_PEER_MAX: usize = 4;

/// The queue of steps that peers have requested.
#[derive(Debug, Default)]
pub(super) struct ServeQueue {
    /// The steps that have not started yet, each with the requesting peer and the request ID.
    queued_steps: VecDeque<(NodeId, u64, RepairWork)>,
    /// The requesting peer and the request ID of each step that has started.
    running_steps: Vec<(NodeId, u64)>,
}

impl ServeQueue {
    /// Whether queued steps are being delayed by the rate limiter, rather than by the concurrency limit.
    pub(super) fn is_throttled(&self) -> bool {
        !self.queued_steps.is_empty() && self.running_steps.len() < RUNNING_STEPS_MAX
    }

    pub(super) fn queued_count(&self) -> usize {
        self.queued_steps.len()
    }

    /// Drops the queued steps of `peer`.
    pub(super) fn drop_requests_of(&mut self, peer: NodeId) {
        self.queued_steps.retain(|(from, ..)| *from != peer);
    }
}

impl Repair {
    pub(super) fn on_request(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        from: NodeId,
        id: u64,
        work: RepairWork,
        effects: &mut Vec<RepairEffect>,
    ) {
        let queued_steps = &self.serve_queue.queued_steps;
        let is_retransmission = self.serve_queue.running_steps.contains(&(from, id))
            || queued_steps.iter().any(|(peer, queued_id, _)| *peer == from && *queued_id == id);
        if is_retransmission {
            return;
        }
        let is_full = queued_steps.len() >= QUEUED_STEPS_MAX
            || queued_steps.iter().filter(|(peer, ..)| *peer == from).count() >= QUEUED_STEPS_PER_PEER_MAX;
        let rejection = match () {
            () if !self.is_authorized(from, &work) => Some(RepairRejection::NotReplica),
            () if is_full => Some(RepairRejection::Overloaded),
            () => None,
        };
        if let Some(reason) = rejection {
            return self.send(from, &RepairMessage::Rejected { id, reason }, effects);
        }
        self.serve_queue.queued_steps.push_back((from, id, work));
        self.serve_queued_steps(now, clock, effects);
    }

    /// Whether `from` may request `work`. Only another replica of a slot may read the slot's rows. In
    /// contrast, any member of the ring may send rows for this node's slots, or mark those slots for repair,
    /// because any member may have stored such rows while it acted as a fallback.
    fn is_authorized(&self, from: NodeId, work: &RepairWork) -> bool {
        match work {
            RepairWork::Merge(_) | RepairWork::Mark(_) => {
                self.ring.contains(from) && work.is_within_slots(|run| self.own_slots.contains_range(run))
            }
            RepairWork::Begin(_)
            | RepairWork::Digests(..)
            | RepairWork::Keys(_)
            | RepairWork::BucketDigests(_)
            | RepairWork::Elements(_)
            | RepairWork::Fetch(_) => {
                let pair = self.pairs.get(&from);
                pair.is_some_and(|pair| work.is_within_slots(|run| pair.shared_slots.contains_range(run)))
            }
        }
    }

    /// Starts queued steps, within the rate and concurrency limits.
    pub(super) fn serve_queued_steps(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        effects: &mut Vec<RepairEffect>,
    ) {
        while self.serve_queue.running_steps.len() < RUNNING_STEPS_MAX
            && !self.serve_queue.queued_steps.is_empty()
            && self.rate_limiter.has_tokens(now)
            && let Some((peer, id, mut work)) = self.serve_queue.queued_steps.pop_front()
        {
            self.rate_limiter.charge_records(work.record_count());
            if let RepairWork::Begin(comparison) = &mut work {
                let oldest =
                    self.verified_times.oldest_time(peer, &SlotSet::from_ranges(&comparison.slot_ranges));
                comparison.start = comparison.start.min(clock);
                comparison.verified_time = comparison.verified_time.min(oldest);
            }
            if let RepairWork::Digests(splits, _) = &work {
                self.rate_limiter
                    .charge_subranges(splits.iter().map(|split| usize::from(split.subrange_count)).sum());
            }
            if let RepairWork::Merge(entries) = &work {
                self.totals.rows_received += count_rows(entries);
            }
            self.serve_queue.running_steps.push((peer, id));
            effects.push(RepairEffect::Work { work_id: WorkId(Requester::Peer { peer, id, clock }), work });
        }
    }

    pub(super) fn on_peer_work_done(
        &mut self,
        peer: NodeId,
        id: u64,
        clock: Hlc,
        output: Option<WorkOutput>,
        effects: &mut Vec<RepairEffect>,
    ) {
        self.serve_queue.running_steps.retain(|&step| step != (peer, id));
        self.totals.steps_served += 1;
        match &output {
            Some(WorkOutput::Keys { lists, .. }) => {
                self.rate_limiter.charge_keys(lists.iter().map(Vec::len).sum());
            }
            Some(WorkOutput::Records { entries, .. }) => {
                self.totals.rows_sent += count_rows(entries);
            }
            _ => {}
        }
        let process_id = self.config.process_id;
        let message = match output {
            Some(output) => RepairMessage::Response { id, process_id, clock, output },
            None => RepairMessage::Rejected { id, reason: RepairRejection::Storage },
        };
        self.send(peer, &message, effects);
    }
}
