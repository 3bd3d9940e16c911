//! The apply phase. After the decision to commit, the coordinator delivers the rows to every replica, and
//! then deletes the transaction's Paxos records, in which the nodes have stored their votes and the decision.
//!
//! A *participant* is a node that was asked to prepare the transaction. If it holds the intent, it only needs
//! to be sent the decision. All other replicas are sent the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{CommitOp, DECIDE_ROUND, FIRST_ROWS_ROUND, KeyProgress, PREPARE_ROUND, ParticipantState, Phase};
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, Response, ResponseBody};
use crate::coordinator::read::apply_rows;
use crate::coordinator::shell::CompletionTag;
use crate::coordinator::transaction::participant::Requester;
use crate::level::QuorumStatus;
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::ring::bit;
use crate::time::MonoMicros;
use crate::transaction::paxos::{Decision, PaxosRequest};

/// How long after the decision the coordinator still waits for a participant to prepare. A participant that
/// takes longer may be waiting for a lock, and its pending prepare request may block later transactions of
/// the same coordinator. The coordinator therefore cancels that request and sends the participant the rows
/// instead.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(50);

/// The unanswered requests that ask one node to store rows.
///
/// Each request has its own *round number*, which is embedded in the request ID, so that a reply can be
/// matched to its request.
#[derive(Debug, Default)]
pub(super) struct RowRequests {
    /// The number of outstanding requests for each round number. A count exceeds one only if the round
    /// numbers have wrapped around.
    outstanding: BTreeMap<u8, usize>,
    /// The round number of the latest request.
    latest_round: u8,
    /// Whether the node has failed to store a row.
    has_failed: bool,
}

impl RowRequests {
    /// Registers a request, and returns its round number. A round number is a single byte, so the numbers
    /// wrap around after about 220 requests.
    fn register_request(&mut self) -> u8 {
        self.latest_round = self.latest_round.wrapping_add(1).max(FIRST_ROWS_ROUND);
        *self.outstanding.entry(self.latest_round).or_default() += 1;
        self.latest_round
    }

    /// Registers a reply. Returns whether a request with the number `round` was outstanding.
    fn register_reply(&mut self, round: u8) -> bool {
        let Some(count) = self.outstanding.get_mut(&round) else { return false };
        *count -= 1;
        if *count == 0 {
            self.outstanding.remove(&round);
        }
        true
    }

    fn is_waiting(&self) -> bool {
        !self.outstanding.is_empty()
    }
}

impl CommitOp {
    pub(super) fn must_ship(&self, cx: &Context<'_>) -> bool {
        !self.is_shipped()
            && self.key_progress.first().is_some_and(|progress| cx.must_ship(&progress.replicas))
    }

    /// Starts the apply phase of a committed transaction.
    pub(super) fn begin_apply(&mut self, cx: &mut Context<'_>) -> Action {
        self.phase = Phase::Applying(cx.now.mono);
        if self.must_ship(cx) {
            let chunks = self.staging.as_mut().map(|staging| std::mem::take(&mut staging.shipped_chunks));
            self.has_shipping_gap = !cx.ship_transaction(&self.parts, &chunks.unwrap_or_default());
        }
        let local_node = cx.env.config.node;
        if self.members.is_some()
            && self.participants.get(&local_node).is_none_or(|state| *state == ParticipantState::NoIntent)
        {
            // This node has prepared no rows, so its entry in the transaction table holds nothing but the key
            // locks. Release those locks.
            cx.env.cancel_intent(cx.shell, cx.now.mono, self.id);
        }
        let mut non_participants = BTreeSet::new();
        for KeyProgress { replicas, participant_mask, write_quorum, .. } in &mut self.key_progress {
            for index in (0..replicas.len()).filter(|&index| *participant_mask & bit(index) == 0) {
                if replicas.has_live_contact(index) {
                    non_participants.insert(replicas.contact(index));
                } else {
                    write_quorum.fail(index);
                }
            }
        }
        non_participants.into_iter().for_each(|node| self.send_rows(cx, node, false));
        Vec::from_iter(self.participants.keys().copied())
            .into_iter()
            .for_each(|node| self.send_decision_or_rows(cx, node));
        for (part, KeyProgress { replicas, .. }) in
            self.written_parts().filter(|(_, progress)| progress.replicas.index_of(local_node).is_some())
        {
            for index in (0..replicas.len()).filter(|&index| replicas.is_absent(index)) {
                cx.shell.store_hint(replicas.owner(index), part.key(), part.oldest_version());
            }
        }
        self.advance(cx)
    }

    /// Sends the decision to the participant `node` if that node has prepared, or sends the rows if the node
    /// holds no intent. Does nothing if the participant is in any other state.
    pub(super) fn send_decision_or_rows(&mut self, cx: &mut Context<'_>, node: NodeId) {
        match self.participants.get(&node) {
            Some(ParticipantState::Prepared) => {
                self.participants.insert(node, ParticipantState::Applying);
                let (request, step) = (cx.op.request(DECIDE_ROUND), PaxosRequest::Decide(Decision::Commit));
                let reply = if cx.is_self(node) {
                    cx.env.handle_paxos_request(
                        cx.shell,
                        cx.now.mono,
                        (self.id, None),
                        step,
                        Requester::Local(request),
                    )
                } else {
                    let message = Message::Paxos { request, transaction: self.id, step, members: None };
                    (!cx.shell.send(node, &message)).then_some(ResponseBody::PeerLost)
                };
                if let Some(body) = reply {
                    self.record_reply(cx, &Response { from: node, round: DECIDE_ROUND, body });
                }
            }
            Some(ParticipantState::NoIntent) => self.send_rows(cx, node, true),
            _ => {}
        }
    }

    /// Sends `node` the transaction's rows for some of the keys that `node` stores. If `is_participant` is
    /// set, these are the keys that `node` was asked to prepare. Otherwise they are the keys that it was not
    /// asked to prepare.
    fn send_rows(&mut self, cx: &mut Context<'_>, node: NodeId, is_participant: bool) {
        let requests = self.row_requests.entry(node).or_default();
        for (part, progress) in
            self.parts.iter().zip(&mut self.key_progress).filter(|(part, _)| part.is_write())
        {
            let position = progress.replicas.index_of(node);
            let Some(index) =
                position.filter(|_| progress.participant_index(node).is_some() == is_participant)
            else {
                continue;
            };
            if part.bulk.is_some() {
                // The node receives these rows through hinted handoff.
                progress.write_quorum.fail(index);
                continue;
            }
            let key = part.key();
            let mut cx = Context::new(cx.env, cx.shell, cx.now, cx.op, key);
            if cx.is_self(node) {
                let completion = CompletionTag::Op(cx.op.request(requests.register_request()));
                apply_rows(cx.shell, completion, key, &part.rows);
            } else {
                let round = requests.register_request();
                let request = cx.op.request(round);
                if !cx.send(node, &Message::MergeRows { request, key, record: part.rows.clone() }) {
                    requests.register_reply(round);
                    progress.write_quorum.fail(index);
                    continue;
                }
            }
            if progress.replicas.is_fallback(index) {
                cx.store_hint_on(node, progress.replicas.owner(index), part.oldest_version());
            }
        }
    }

    /// Handles a node's reply to a request to store rows. The quorums are checked only after the node has
    /// answered all such requests, because checking them after every reply would take time quadratic in the
    /// number of keys.
    pub(super) fn on_rows_reply(&mut self, cx: &mut Context<'_>, response: &Response) -> Action {
        let node = response.from;
        let Some(requests) = self.row_requests.get_mut(&node) else { return Action::Wait };
        if !requests.register_reply(response.round) {
            return Action::Wait;
        }
        requests.has_failed |=
            !matches!(response.body, ResponseBody::Applied | ResponseBody::Superseded { .. });
        if requests.is_waiting() {
            return Action::Wait;
        }
        let is_stored = !requests.has_failed;
        let has_no_intent = self.participants.get(&node) == Some(&ParticipantState::NoIntent);
        self.for_each_key_of(node, |progress, index| {
            match (progress.participant_index(node).is_none() || has_no_intent, is_stored) {
                (true, true) if !progress.write_quorum.has_failed(index) => progress.write_quorum.ack(index),
                (true, _) => progress.write_quorum.fail(index),
                (false, _) => {}
            }
        });
        self.advance(cx)
    }

    /// Resends the decision to participants that could not store it because they were still persisting the
    /// result of another Paxos request. Also cancels the prepare requests that are still unanswered after
    /// [`STRAGGLER_TIMEOUT`], and sends the rows to those participants instead.
    pub(super) fn handle_stragglers(&mut self, cx: &mut Context<'_>, decided_at: MonoMicros) {
        // A participant that has staged a bulk write is worth waiting for, because repairing it costs much more.
        let is_past_straggler_timeout = self.staging.is_none()
            && cx.now.mono >= decided_at.max(self.earliest_deadline) + STRAGGLER_TIMEOUT;
        for (node, state) in self.participants.clone() {
            match state {
                ParticipantState::Preparing if is_past_straggler_timeout => {
                    cx.shell.send(
                        node,
                        &Message::Cancel { request: cx.op.request(PREPARE_ROUND), transaction: self.id },
                    );
                    self.participants.insert(node, ParticipantState::NoIntent);
                }
                ParticipantState::Prepared => {}
                _ => continue,
            }
            self.send_decision_or_rows(cx, node);
        }
    }

    /// Reports the outcome once this node has applied its own rows and every written key is stored on as many
    /// replicas as the consistency level requires. After that, ends the operation once all other nodes have
    /// replied.
    pub(super) fn advance_applying(&mut self, cx: &mut Context<'_>) -> Action {
        let local_node = cx.env.config.node;
        let is_awaited = |state: &ParticipantState| {
            !matches!(
                state,
                ParticipantState::Applied | ParticipantState::NoIntent | ParticipantState::Unreachable
            )
        };
        if self.row_requests.get(&local_node).is_some_and(RowRequests::is_waiting)
            || self.participants.get(&local_node).is_some_and(is_awaited)
        {
            return Action::Wait;
        }
        self.locks.release(cx.shell);
        if self.has_reported_outcome {
            let has_all_replies = !self.row_requests.values().any(RowRequests::is_waiting)
                && !self.participants.values().any(is_awaited);
            return if has_all_replies { Action::Remove } else { Action::Wait };
        }
        if self.written_parts().any(|(_, progress)| progress.write_quorum.status() == QuorumStatus::Lost) {
            return self.time_out();
        }
        if self.written_parts().all(|(_, progress)| progress.write_quorum.status() == QuorumStatus::Met) {
            return Action::Finish(Outcome::Committed);
        }
        Action::Wait
    }

    /// Stores hints for the replicas that may lack rows. Then deletes the transaction's Paxos records, but
    /// only if the rows have been applied by all participants that had prepared when *commit* was proposed. A
    /// participant that still holds the intent may need the records to learn the decision.
    pub(super) fn finish_apply(&self, cx: &mut Context<'_>) {
        if self.has_shipping_gap {
            // Applying a large write takes long, and anti-entropy must start afterward.
            cx.env.record_shipping_gap(cx.now);
        }
        self.store_missing_hints(cx);
        self.notify_unreachable(cx);
        let has_applied = |node: &NodeId| self.participants.get(node) == Some(&ParticipantState::Applied);
        if self.members.is_some() && self.prepared_at_proposal.iter().all(has_applied) {
            let local_node = cx.env.config.node;
            let other_nodes =
                self.participants.keys().copied().filter(|node| *node != local_node && has_applied(node));
            cx.forget_transaction(self.id, other_nodes.chain([local_node]));
        }
    }

    /// Tells each participant that has stopped replying whether to apply or discard its intent. Such a node
    /// may be paused rather than dead. Without this message, it would keep the keys locked after it resumes,
    /// until it times out and recovers the transaction itself.
    fn notify_unreachable(&self, cx: &mut Context<'_>) {
        let unreachable = self.participants.iter().filter(|(_, state)| {
            matches!(state, ParticipantState::Unreachable | ParticipantState::Preparing)
        });
        for (&node, _) in unreachable {
            let message = if self.prepared_at_proposal.contains(&node) {
                let (request, step) = (cx.op.request(DECIDE_ROUND), PaxosRequest::Decide(Decision::Commit));
                Message::Paxos { request, transaction: self.id, step, members: None }
            } else {
                Message::Cancel { request: cx.op.request(PREPARE_ROUND), transaction: self.id }
            };
            cx.shell.send(node, &message);
        }
    }

    /// For each replica that may lack a key's rows, stores a hint on a node that has them.
    fn store_missing_hints(&self, cx: &mut Context<'_>) {
        let local_node = cx.env.config.node;
        for (part, KeyProgress { replicas, write_quorum, .. }) in self.written_parts() {
            if write_quorum.acked() == 0 || !replicas.has_absent_owners() && write_quorum.have_all_acked() {
                continue;
            }
            let has_local_rows =
                replicas.index_of(local_node).is_some_and(|index| write_quorum.has_acked(index));
            let missed_version = part.oldest_version();
            let mut cx = Context::new(cx.env, cx.shell, cx.now, cx.op, part.key());
            for index in 0..replicas.len() {
                // The earlier hint of a bulk write may have been replayed before the last chunk was applied.
                let has_rows_or_hint = write_quorum.has_acked(index)
                    || has_local_rows && replicas.is_absent(index) && part.bulk.is_none();
                let holders =
                    replicas.iter().filter(|&(index, _)| write_quorum.has_acked(index)).map(|(_, node)| node);
                let mut holders = has_local_rows.then_some(local_node).into_iter().chain(holders);
                if !has_rows_or_hint
                    && !holders.any(|holder| cx.store_hint_on(holder, replicas.owner(index), missed_version))
                {
                    cx.shell.record_dropped_hint(part.key(), missed_version);
                }
            }
        }
    }
}
