//! Starts anti-entropy sessions when they are due, advances them, and ends them.
//!
//! Two nodes that share slots form a *pair*. One of the two, the *initiator*, runs the pair's sessions. A
//! session consists of *steps*, which are single operations on the store of either node. A slot is *verified*
//! with a peer as of a certain time if both nodes hold every row that either held at that time.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{Hlc, Slot, SlotSet};

use super::block_order::SlotComparisonOrder;
use super::message::{RepairMessage, RepairRejection};
use super::pair::{OutstandingStep, Pair};
use super::scope::{RepairMode, slots_due_for_full_pass};
use super::session::{NextAction, RepairError, RepairSession, SLOT_GROUP_KEYS_MAX, SLOT_GROUP_KEYS_MIN};
use super::work::{RepairWork, WorkOutput};
use super::{MARKS_READ_INTERVAL, Repair, RepairEffect, Requester, SAVE_INTERVAL, WorkId};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Maximum number of concurrent sessions that a node initiates.
const SESSIONS_MAX: usize = 4;
/// How long a session waits for the result of a step. The timeout is long because a step may have to
/// recompute the outdated Merkle digests of many keys, and may wait in the queue of a peer that is busy with
/// requests from other nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a node that is not the initiator repeats its request for a session. The initiator may have
/// ignored an earlier request, because the initiator's ring did not yet show that the two nodes share the
/// slots.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between calls of [`Repair::tick`] while some work is waiting for the rate limiter.
const TICK_INTERVAL_THROTTLED: Duration = Duration::from_millis(20);
/// Interval between calls of [`Repair::tick`] at all other times.
const TICK_INTERVAL_NORMAL: Duration = Duration::from_millis(500);

impl Repair {
    /// If slots have not been verified against `peer` since `due`, returns their oldest verified time, and requests
    /// a session once `clock` has passed `due`.
    pub(crate) fn verify_since(&mut self, peer: NodeId, due: Hlc, clock: Hlc) -> Option<Hlc> {
        let pair = self.pairs.get_mut(&peer)?;
        let mut slots = pair.shared_slots.clone();
        slots.subtract(&self.verified_times.slots_verified_since(peer, due));
        if clock > due && pair.session.is_none() {
            pair.request_slots(&slots, RepairMode::Incremental);
        }
        (!slots.is_empty()).then(|| self.verified_times.oldest_time(peer, &slots))
    }

    /// Runs everything that is due at `now`. `clock` is this node's hybrid logical clock.
    pub fn tick(&mut self, now: MonoMicros, clock: Hlc, effects: &mut Vec<RepairEffect>) {
        self.abort_timed_out_work(now, effects);
        self.retransmit_requests(now, effects);
        self.start_due_sessions(now, clock);
        self.request_sessions(now, effects);
        if now >= self.next_marks_read_at && !self.is_loading_repair_marks {
            self.is_loading_repair_marks = true;
            self.next_marks_read_at = now + MARKS_READ_INTERVAL;
            effects.push(RepairEffect::LoadRepairMarks);
        }
        self.start_orphan_handoff(now);
        self.resume_work(now, clock, effects);
        self.save_if_due(now, effects);
    }

    /// The maximum delay before the next call of [`tick`](Repair::tick). Calling it earlier is harmless.
    pub fn next_tick_delay(&self) -> Duration {
        if self.is_throttled { TICK_INTERVAL_THROTTLED } else { TICK_INTERVAL_NORMAL }
    }

    /// Continues all work that is not waiting for the result of a step, as far as the rate limiter allows.
    pub(super) fn resume_work(&mut self, now: MonoMicros, clock: Hlc, effects: &mut Vec<RepairEffect>) {
        self.serve_queued_steps(now, clock, effects);
        self.is_throttled = self.serve_queue.is_throttled();
        let peers: Vec<NodeId> =
            self.pairs.iter().filter(|(_, pair)| pair.session.is_some()).map(|(&peer, _)| peer).collect();
        for peer in peers {
            self.advance_session(now, clock, peer, effects);
        }
        self.advance_orphan_handoff(now, effects);
    }

    fn start_due_sessions(&mut self, now: MonoMicros, clock: Hlc) {
        let mut running_sessions = self.pairs.values().filter(|pair| pair.session.is_some()).count();
        let is_ready = |pair: &Pair| {
            pair.is_initiator && pair.is_peer_up && pair.session.is_none() && now >= pair.paused_until
        };
        let interval = self.config.interval;
        let mut ready_pairs: Vec<(bool, MonoMicros, NodeId)> = Vec::new();
        for (&peer, pair) in self.pairs.iter().filter(|(_, pair)| is_ready(pair)) {
            let is_due = !interval.is_zero() && now >= pair.session_due_at;
            if is_due || !pair.requested_slots.is_empty() {
                ready_pairs.push((pair.requested_slots.is_empty(), pair.session_due_at, peer));
            }
        }
        // Pairs for which a comparison of some slots has been requested come first. Ties are broken by the
        // time at which each pair's periodic session is due.
        ready_pairs.sort_unstable();
        for (_, _, peer) in ready_pairs {
            if running_sessions >= SESSIONS_MAX {
                return;
            }
            let Some(pair) = self.pairs.get_mut(&peer) else { continue };
            let (mut slots, mut skips_recent_rows) = (std::mem::take(&mut pair.requested_slots), false);
            if !interval.is_zero() && now >= pair.session_due_at {
                pair.session_due_at = now + interval;
                // Skip the slots that were verified within the last half interval, either before a restart or
                // in a session that ran on request.
                let half_interval_ms = u64::try_from(interval.as_millis() / 2).unwrap_or(u64::MAX);
                let recent_cutoff = Hlc::from_millis(clock.millis().saturating_sub(half_interval_ms));
                let mut due_slots = pair.shared_slots.clone();
                // If the hybrid logical clock is ahead of real time, its physical component stands still
                // until real time catches up. Slots that were verified long ago then appear to have been
                // verified recently, so no slot may be skipped.
                let previous_due_hlc = std::mem::replace(&mut pair.last_due_hlc, clock);
                let is_clock_advancing = previous_due_hlc <= recent_cutoff;
                skips_recent_rows = is_clock_advancing && slots.is_empty() && previous_due_hlc != Hlc::ZERO;
                if is_clock_advancing {
                    due_slots.subtract(&self.verified_times.slots_verified_since(peer, recent_cutoff));
                }
                if previous_due_hlc != Hlc::ZERO {
                    pair.full_slots.union_with(&slots_due_for_full_pass(previous_due_hlc, clock));
                    pair.full_slots.intersect_with(&pair.shared_slots);
                }
                slots.union_with(&due_slots);
            }
            if !slots.is_empty() {
                let block_order = SlotComparisonOrder::new(self.config.node, peer, self.ring.members());
                // Random number generators whose seeds differ in only a few bits start with similar numbers,
                // so different pairs would compare their ranges in a similar order. `fork` avoids that,
                // because it derives a new generator with a well-mixed seed.
                let rng = fastrand::Rng::with_seed(self.config.node.0 ^ peer.0.rotate_left(32)).fork();
                let session = RepairSession::new(slots, block_order, rng, pair.slot_group_keys_target, now);
                pair.session.insert(session).skips_recent_rows = skips_recent_rows;
                running_sessions += 1;
            }
        }
    }

    /// Asks a peer to start a session if slots are waiting to be compared (`requested_slots`) and the peer is
    /// the pair's initiator, because only the initiator can start a session.
    fn request_sessions(&mut self, now: MonoMicros, effects: &mut Vec<RepairEffect>) {
        let is_due = |pair: &Pair| {
            let is_retry_due =
                pair.session_requested_at.is_none_or(|at| now.since(at) >= REQUEST_RETRY_INTERVAL);
            !pair.is_initiator && pair.is_peer_up && !pair.requested_slots.is_empty() && is_retry_due
        };
        let mut messages = Vec::new();
        for (&peer, pair) in self.pairs.iter_mut().filter(|(_, pair)| is_due(pair)) {
            pair.session_requested_at = Some(now);
            let mut incremental_slots = pair.requested_slots.clone();
            incremental_slots.subtract(&pair.full_slots);
            for (mode, slots) in
                [(RepairMode::Full, &pair.full_slots), (RepairMode::Incremental, &incremental_slots)]
            {
                if !slots.is_empty() {
                    messages
                        .push((peer, RepairMessage::RequestSession { mode, slot_ranges: slots.ranges() }));
                }
            }
        }
        for (peer, message) in messages {
            self.send(peer, &message, effects);
        }
    }

    fn advance_session(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        peer: NodeId,
        effects: &mut Vec<RepairEffect>,
    ) {
        loop {
            let Some(pair) = self.pairs.get_mut(&peer) else { return };
            let Some(session) = &mut pair.session else { return };
            let oldest_verified_time = |slots: &SlotSet| self.verified_times.oldest_time(peer, slots);
            match session.next(
                (now, clock),
                &mut self.rate_limiter,
                (&pair.full_slots, &pair.discarded_slots),
                oldest_verified_time,
            ) {
                NextAction::Wait => return,
                NextAction::Throttled => return self.is_throttled = true,
                NextAction::Run { local, remote } => {
                    return self.start_step(now, peer, local, remote, effects);
                }
                NextAction::Verified { slot_ranges, mode, verified_time, peer_process_id } => {
                    pair.consecutive_failures = 0;
                    pair.on_verified(now, &SlotSet::from_ranges(&slot_ranges), mode);
                    self.verified_times.record(peer, &slot_ranges, verified_time);
                    self.needs_save = true;
                    self.send(
                        peer,
                        &RepairMessage::Verified {
                            process_id: peer_process_id,
                            mode,
                            clock: verified_time,
                            slot_ranges,
                        },
                        effects,
                    );
                }
                NextAction::Done => return self.end_session(now, peer, None, effects),
            }
        }
    }

    fn start_step(
        &mut self,
        now: MonoMicros,
        peer: NodeId,
        local: Option<RepairWork>,
        remote: Option<RepairWork>,
        effects: &mut Vec<RepairEffect>,
    ) {
        let id = self.next_step_id();
        if let Some(pair) = self.pairs.get_mut(&peer) {
            let deadline = now + STEP_TIMEOUT;
            pair.outstanding_step = Some(OutstandingStep {
                id,
                is_local_pending: local.is_some(),
                is_remote_pending: remote.is_some(),
                deadline,
            });
        }
        if let Some(work) = local {
            effects.push(RepairEffect::Work { work_id: WorkId(Requester::Session { peer, id }), work });
        }
        if let Some(work) = remote {
            self.send_request(now, peer, id, work, effects);
        }
    }

    /// Handles a peer's reply to a step. `output` holds the peer's process ID, its clock and the step's
    /// output, or the reason why the peer rejected the step.
    pub(super) fn on_response(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        from: NodeId,
        id: u64,
        output: Result<(u64, Hlc, WorkOutput), RepairRejection>,
        effects: &mut Vec<RepairEffect>,
    ) {
        self.sent_requests.remove(&(from, id));
        if self.orphan_handoff.as_ref().is_some_and(|orphan_handoff| orphan_handoff.waits_for(from, id)) {
            return self.on_handoff_output(now, output.ok().map(|(_, _, output)| output), effects);
        }
        let Some(pair) = self.pairs.get_mut(&from) else { return };
        let (Some(step), Some(session)) = (&mut pair.outstanding_step, &mut pair.session) else { return };
        if step.id != id || !std::mem::take(&mut step.is_remote_pending) {
            return;
        }
        let result = match output {
            Ok((process_id, peer_clock, output)) => session.on_remote_output(process_id, peer_clock, output),
            Err(reason) => Err(RepairError::Rejected(reason)),
        };
        self.handle_step_result(now, clock, from, result, effects);
    }

    pub(super) fn on_session_work_done(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        peer: NodeId,
        id: u64,
        output: Option<WorkOutput>,
        effects: &mut Vec<RepairEffect>,
    ) {
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        let (Some(step), Some(session)) = (&mut pair.outstanding_step, &mut pair.session) else { return };
        if step.id != id || !std::mem::take(&mut step.is_local_pending) {
            return;
        }
        let result = output.map_or(Err(RepairError::Storage), |output| session.on_local_output(output));
        self.handle_step_result(now, clock, peer, result, effects);
    }

    fn handle_step_result(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        peer: NodeId,
        result: Result<Option<NextAction>, RepairError>,
        effects: &mut Vec<RepairEffect>,
    ) {
        match result {
            Ok(Some(NextAction::Run { local, remote })) => self.start_step(now, peer, local, remote, effects),
            Ok(_) => self.advance_session(now, clock, peer, effects),
            Err(error) => self.end_session(now, peer, Some(error), effects),
        }
    }

    /// Ends the session with `peer`, if any. The slots that the session has not finished comparing are
    /// scheduled for the next session.
    pub(super) fn end_session(
        &mut self,
        now: MonoMicros,
        peer: NodeId,
        error: Option<RepairError>,
        effects: &mut Vec<RepairEffect>,
    ) {
        let Some(pair) = self.pairs.get_mut(&peer) else { return };
        let Some(session) = pair.session.take() else { return };
        pair.outstanding_step = None;
        let stats = session.stats;
        session.discarded_slots().inspect(|slots| pair.discarded_slots.union_with(slots));
        let mut unfinished_slots = session.into_unfinished();
        unfinished_slots.intersect_with(&pair.shared_slots);
        pair.requested_slots.union_with(&unfinished_slots);
        if let Some(error) = error {
            pair.back_off(now);
            pair.last_error = Some(error);
            if error == RepairError::TimedOut {
                pair.slot_group_keys_target = (pair.slot_group_keys_target / 4).max(SLOT_GROUP_KEYS_MIN);
            }
            self.totals.failed_sessions += 1;
        } else {
            pair.completed_sessions += 1;
            pair.last_error = None;
            pair.slot_group_keys_target = (pair.slot_group_keys_target * 2).min(SLOT_GROUP_KEYS_MAX);
            self.totals.completed_sessions += 1;
            self.next_save_at = now;
        }
        self.totals.add(&stats);
        effects.push(RepairEffect::SessionEnded { peer, stats, error });
    }

    fn abort_timed_out_work(&mut self, now: MonoMicros, effects: &mut Vec<RepairEffect>) {
        let is_timed_out = |step: &OutstandingStep| {
            (step.is_local_pending || step.is_remote_pending) && now >= step.deadline
        };
        let timed_out_peers: Vec<NodeId> = self
            .pairs
            .iter()
            .filter(|(_, pair)| pair.outstanding_step.as_ref().is_some_and(is_timed_out))
            .map(|(&peer, _)| peer)
            .collect();
        for peer in timed_out_peers {
            self.end_session(now, peer, Some(RepairError::TimedOut), effects);
        }
        if self.orphan_handoff.as_ref().is_some_and(|orphan_handoff| now >= orphan_handoff.deadline) {
            self.abort_orphan_handoff(now);
        }
    }

    /// Schedules sessions for the slots that are marked for repair, and clears the mark of each slot that has
    /// been verified with all other replicas since it was marked.
    ///
    /// A slot is not scheduled while one of its replicas is down. That replica is most likely the one that
    /// missed rows, and each further write that it misses can cause the slot to be marked again, so sessions
    /// among the other replicas would be wasted.
    pub(super) fn schedule_marked_slots(&mut self, effects: &mut Vec<RepairEffect>) {
        let mut requested_slots_by_peer: BTreeMap<NodeId, SlotSet> = BTreeMap::new();
        let mut repaired_marks: Vec<(Slot, Hlc)> = Vec::new();
        for (&slot, mark) in self.marks.iter().filter(|(slot, _)| self.own_slots.contains(**slot)) {
            let other_replicas =
                self.ring.replicas(slot).iter().filter(|&&replica| replica != self.config.node);
            let unverified_peers: Vec<NodeId> = other_replicas
                .copied()
                .filter(|&replica| self.verified_times.get(slot, replica) <= mark.first_seen_hlc)
                .collect();
            if unverified_peers.is_empty() {
                repaired_marks.push((slot, mark.missed_hlc));
                continue;
            }
            if !self.ring.replicas(slot).iter().all(|&replica| self.is_up(replica)) {
                continue;
            }
            for peer in unverified_peers {
                let is_in_progress =
                    self.pairs.get(&peer).and_then(|pair| pair.session.as_ref()).is_some_and(|session| {
                        session.started_at > mark.first_seen_at && session.has_yet_to_complete(slot)
                    });
                if !is_in_progress {
                    requested_slots_by_peer.entry(peer).or_default().insert(slot);
                }
            }
        }
        for (peer, slots) in requested_slots_by_peer {
            if let Some(pair) = self.pairs.get_mut(&peer) {
                pair.request_slots(&slots, RepairMode::Incremental);
            }
        }
        if !repaired_marks.is_empty() {
            self.forget_marks(&repaired_marks);
            effects.push(RepairEffect::ClearMarks(repaired_marks));
        }
    }

    pub(super) fn forget_marks(&mut self, marks: &[(Slot, Hlc)]) {
        for (slot, _) in marks {
            self.marks.remove(slot);
        }
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        node == self.config.node || self.live_peers.contains(&node)
    }

    fn save_if_due(&mut self, now: MonoMicros, effects: &mut Vec<RepairEffect>) {
        if !self.needs_save || self.verified_times_being_saved.is_some() || now < self.next_save_at {
            return;
        }
        self.needs_save = false;
        self.next_save_at = now + SAVE_INTERVAL;
        // Keep the changes since the previous save, because a peer may crash before it has saved the new times.
        let oldest_times = self
            .pairs
            .iter()
            .map(|(&peer, pair)| self.durable_verified_times.oldest_time(peer, &pair.shared_slots));
        let oldest_needed = oldest_times.min().unwrap_or_default();
        effects.push(RepairEffect::Save { verified_times: self.verified_times.encode(), oldest_needed });
        self.verified_times_being_saved = Some(self.verified_times.clone());
    }
}
