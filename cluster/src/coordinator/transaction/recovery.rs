//! Recovery of unfinished transactions. If the coordinator does not finish a transaction, any node that has
//! an entry for it in its [transaction table](super::table) takes over as follows:
//!
//! 1. If the node does not know the decision, it runs a ballot of [Paxos](crate::transaction::paxos) among
//!    the *acceptors*, the replicas that vote on the transaction's outcome.
//! 2. The node announces the decision to all nodes that take part in the transaction. These nodes apply or
//!    discard their intents.
//! 3. Once all of these nodes have acknowledged the decision, the recovering node asks them to delete their
//!    *records* of the transaction. A node's record holds its Paxos votes and the decision.
//!
//! An attempt that fails is repeated with exponential backoff. An intent is never dropped because of a
//! timeout.

use std::time::Duration;

use gyre_storage::SLOTS;

use super::participant::Requester;
use super::table::{Entry, RecoveryState};
use crate::coordinator::Coordinator;
use crate::coordinator::context::{Context, CoordinatorState};
use crate::coordinator::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use crate::coordinator::rmw_buf::NO_KEY;
use crate::coordinator::shell::Shell;
use crate::coordinator::timers::BUSY_TIME_MAX;
use crate::message::Message;
use crate::node::NodeId;
use crate::ring::bit;
use crate::time::{MonoMicros, Now};
use crate::transaction::paxos::{Ballot, Decision, NextStep, PaxosReply, PaxosRequest, Proposer};
use crate::transaction::{TransactionId, TransactionMembers};

/// How often a worker checks the transaction table for transactions that need recovery, as long as the table
/// is not empty.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A transaction's coordinator, participants and acceptors start its recovery one after another, at this
/// interval, so that their ballots rarely compete.
const STAGGER_INTERVAL: Duration = Duration::from_millis(40);
/// The longest delay before a node starts recovery, as a multiple of [`STAGGER_INTERVAL`].
const STAGGER_STEPS_MAX: usize = 6;
/// How long a node postpones its own recovery of a transaction if another node may still be finishing that
/// transaction.
pub(super) const OTHER_PROPOSER_GRACE: Duration = Duration::from_millis(200);
/// The pause after the first failed attempt. The pause doubles with each further attempt, at most
/// [`BACKOFF_DOUBLINGS_MAX`] times.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const BACKOFF_DOUBLINGS_MAX: u32 = 4;
/// How long recovery waits for an unreachable node before it continues without that node. This applies only
/// to an acceptor that is being removed from the ring, and to a coordinator that is not in the ring.
pub(super) const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(30);

/// The round number of the requests of Paxos phase 1. A *round number* is embedded in each request ID, so
/// that a reply can be matched to the step that sent the request.
const PROMISE_ROUND: u8 = 1;
/// The round number of the requests of Paxos phase 2.
const ACCEPT_ROUND: u8 = 2;
/// The round number of the requests that announce the decision.
const ANNOUNCE_ROUND: u8 = 3;

impl RecoveryState {
    /// Postpones this node's recovery of the transaction, so that the proposer that is running `ballot` has
    /// time to finish.
    pub(super) fn postpone_for(&mut self, ballot: Ballot, now: MonoMicros) {
        self.ballot = self.ballot.max(ballot);
        self.recover_at = self.recover_at.max(now + self.backoff());
    }

    fn backoff(&self) -> Duration {
        INITIAL_BACKOFF * (1 << self.attempts.min(BACKOFF_DOUBLINGS_MAX))
    }
}

impl CoordinatorState {
    pub(in crate::coordinator) fn schedule_recovery_check(&mut self, now: MonoMicros) {
        self.transaction_state.check_table_at.get_or_insert(now + CHECK_INTERVAL);
    }

    /// Schedules the recovery of transaction `id` to start after at most `delay`, unless recovery has already
    /// started.
    pub(super) fn expedite_recovery(&mut self, now: MonoMicros, id: TransactionId, delay: Duration) {
        if let Some(entry) = self.config.transactions.lock().entries.get_mut(&id)
            && entry.recovery.attempts == 0
        {
            entry.recovery.recover_at = entry.recovery.recover_at.min(now + delay);
            entry.recovery.is_expedited = true;
        }
        self.schedule_recovery_check(now);
    }

    /// Postpones the timeouts of the transactions that may be unfinished only because `busy_node` is slow.
    /// Recovery would abort them.
    pub(in crate::coordinator) fn postpone_recoveries(&self, now: Now, busy_node: NodeId) {
        let recover_at = now.mono + self.config.stall_timeout;
        for (id, Entry { members, recovery, .. }) in &mut self.config.transactions.lock().entries {
            if recovery.attempts == 0
                && !recovery.is_expedited
                && Duration::from_millis(now.wall.0.saturating_sub(id.0.hlc.millis())) < BUSY_TIME_MAX
                && members.nodes.contains(&busy_node)
                && members.nodes.iter().all(|&node| self.is_reachable(node))
            {
                recovery.recover_at = recovery.recover_at.max(recover_at);
                recovery.in_doubt_at = recovery.in_doubt_at.max(recover_at + OTHER_PROPOSER_GRACE);
            }
        }
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        node == self.config.node || self.is_alive(node)
    }

    /// Whether `node` has left the cluster since a transaction's `members` were chosen.
    fn has_left(&self, node: NodeId, members: &TransactionMembers) -> bool {
        !self.is_reachable(node) && self.epoch >= members.epoch && !self.global_ring.contains(node)
    }

    /// Whether the records of transaction `id` may be deleted although `node` has not acknowledged the
    /// decision.
    ///
    /// That is allowed if `node` has left the cluster. However, an unreachable coordinator that is not in the
    /// ring has not necessarily left, because a new node serves clients before it joins the ring. If such a
    /// coordinator missed an abort and the records were deleted, a delayed prepare request could let that
    /// coordinator commit the transaction after all. The records are therefore kept until the coordinator has
    /// timed out and can no longer propose *commit*.
    fn is_ack_optional(&self, node: NodeId, (id, entry): (TransactionId, &Entry), now: MonoMicros) -> bool {
        let commit_timeout = self.config.request_timeout + 2 * entry.members.timeout_extension();
        let has_timed_out = now >= entry.recovery.in_doubt_at + commit_timeout + DEPARTURE_TIMEOUT;
        self.has_left(node, &entry.members) && (node != id.coordinator() || has_timed_out)
    }

    /// Whether the acceptor `node` of `entry` will never vote again.
    ///
    /// That is true of a node that has left the cluster. It is also true of an unreachable node that a ring
    /// transition is removing, once the transaction has been in doubt for [`DEPARTURE_TIMEOUT`]. The second
    /// case avoids a deadlock: a dead node stays in the ring until the transition has ended, and the
    /// transition in turn waits until the intents are resolved.
    fn will_never_vote(&self, node: NodeId, entry: &Entry, now: MonoMicros) -> bool {
        let remains_owner = |slot| {
            let (masks, index) = (
                self.global_ring.owner_masks(slot),
                self.global_ring.replicas(slot).iter().position(|&id| id == node),
            );
            masks.new == 0 || index.is_some_and(|index| masks.new & bit(index) != 0)
        };
        let is_overdue = !self.is_reachable(node) && now >= entry.recovery.in_doubt_at + DEPARTURE_TIMEOUT;
        self.has_left(node, &entry.members)
            || is_overdue && self.global_ring.contains(node) && !(0..SLOTS).any(remains_owner)
    }

    /// How long this node waits before it recovers a transaction: one [`STAGGER_INTERVAL`] for each live node
    /// in the transaction's `members` that has a lower ID than this node.
    fn stagger_delay(&self, members: &TransactionMembers) -> Duration {
        let lower_id_count =
            members.nodes.iter().filter(|&&node| node < self.config.node && self.is_alive(node)).count();
        STAGGER_INTERVAL * u32::try_from(lower_id_count.min(STAGGER_STEPS_MAX)).unwrap_or_default()
    }

    /// Updates the timeouts of `entry`, and releases its locks if the transaction is in doubt. Returns a
    /// recovery operation if an attempt is due and enough nodes are reachable for it to succeed.
    fn check_entry(
        &self,
        shell: &mut dyn Shell,
        now: MonoMicros,
        id: TransactionId,
        entry: &mut Entry,
    ) -> Option<RecoveryOp> {
        if entry.recovery.attempts == 0 && !self.is_reachable(id.coordinator()) {
            entry.recovery.is_expedited = true;
            // A nonzero ballot means that another node has begun the recovery. Wait for that node, but only
            // briefly, because its decision may never reach this node.
            let grace =
                if entry.recovery.ballot == Ballot::ZERO { Duration::ZERO } else { OTHER_PROPOSER_GRACE };
            entry.recovery.recover_at =
                entry.recovery.recover_at.min(now + grace + self.stagger_delay(&entry.members));
        }
        if now < entry.recovery.recover_at.min(entry.recovery.in_doubt_at) {
            return None;
        }
        let (members, is_decided) = (&entry.members, entry.record.decision.is_some());
        let abstentions: Vec<bool> =
            members.acceptors.iter().map(|&node| self.will_never_vote(node, entry, now)).collect();
        let voters = members
            .acceptors
            .iter()
            .zip(&abstentions)
            .filter(|&(&node, &will_never_vote)| will_never_vote || self.is_reachable(node));
        let has_quorum = 2 * voters.count() > members.acceptors.len();
        let departed_nodes: Vec<NodeId> = members
            .nodes
            .iter()
            .copied()
            .filter(|&node| self.is_ack_optional(node, (id, entry), now))
            .collect();
        if let Some(intent) = entry.intent.as_mut().filter(|_| now >= entry.recovery.in_doubt_at) {
            intent.locks.release(shell);
            let has_fallbacks = self.ring.members().len() > self.ring.replicas_per_slot();
            entry.recovery.is_partitioned =
                !has_quorum && !is_decided && has_fallbacks && self.is_liveness_known(now);
        }
        let may_succeed = if is_decided {
            let is_reachable_or_departed =
                |&node: &NodeId| self.is_reachable(node) || departed_nodes.contains(&node);
            entry.intent.is_some() || members.nodes.iter().all(is_reachable_or_departed)
        } else {
            has_quorum
        };
        if now < entry.recovery.recover_at || entry.pending_write.is_some() || !may_succeed {
            return None;
        }
        let recovery = &mut entry.recovery;
        recovery.ballot = recovery.ballot.max(entry.record.promised).next(self.config.node.0);
        // This `recover_at` only keeps a second attempt from starting while this one runs. When this attempt
        // ends, `clean_up` sets the actual time of the next one.
        (recovery.attempts, recovery.recover_at) =
            (recovery.attempts.saturating_add(1), now + 2 * self.config.request_timeout);
        let mut proposer = Proposer::new(recovery.ballot, members.acceptors.len());
        for index in (0..abstentions.len()).filter(|&index| abstentions.get(index) == Some(&true)) {
            proposer.on_reply(index, Some(PaxosReply::Abstained));
        }
        let (members, sequence, ballot) = (members.clone(), entry.sequence, recovery.ballot);
        Some(RecoveryOp {
            id,
            members,
            sequence,
            ballot,
            proposer,
            round: PROMISE_ROUND,
            awaited_nodes: Vec::new(),
            departed_nodes,
            has_missing_ack: false,
        })
    }
}

impl Coordinator {
    /// Makes this worker recover the transactions that were [loaded](super::TransactionTable::load) at
    /// startup.
    pub fn recover_transactions(&mut self, now: Now) {
        for entry in self.env.config.transactions.lock().entries.values_mut() {
            if entry.recovery.in_doubt_at == MonoMicros::default() {
                entry.recovery = RecoveryState {
                    recover_at: now.mono,
                    ..self.env.new_recovery_state(now.mono, Duration::ZERO)
                };
            }
        }
        let obsolete_keys = std::mem::take(&mut self.env.config.transactions.lock().obsolete_vote_keys);
        self.env.delete_log_entries_soon(now.mono, obsolete_keys);
    }

    /// Resumes blocked reads, and starts the recovery attempts that are due.
    pub(in crate::coordinator) fn tick_transactions(&mut self, shell: &mut dyn Shell, now: Now) {
        if self.env.transaction_state.check_table_at.take_if(|at| *at <= now.mono).is_some() {
            self.check_transactions(shell, now);
            self.recover_votes(shell, now);
        }
        if self.env.transaction_state.retry_reads_at <= now.mono {
            self.resume_reads(shell, now);
        }
    }

    fn check_transactions(&mut self, shell: &mut dyn Shell, now: Now) {
        let (mut due_recoveries, mut incomplete_ids) = (Vec::new(), Vec::new());
        let mut state = self.env.config.transactions.lock();
        for (&id, entry) in &mut state.entries {
            if entry.members.acceptors.is_empty() {
                incomplete_ids.push(id);
            } else if self.has_ring() {
                due_recoveries.extend(self.env.check_entry(shell, now.mono, id, entry));
            }
        }
        let has_claims =
            self.env.config.transactions.expire_claims(&mut state, self.env.timers.expired_until(now.mono));
        let is_empty = state.entries.is_empty() && state.votes.is_empty() && !has_claims;
        drop(state);
        incomplete_ids.into_iter().for_each(|id| self.env.delete_record(shell, now.mono, id));
        let has_staged_chunks = self.env.expire_staged_chunks(now.mono);
        self.env.delete_obsolete_log_entries(shell);
        if !is_empty || has_staged_chunks {
            self.env.schedule_recovery_check(now.mono);
        }
        for recovery in due_recoveries {
            self.start_operation(
                shell,
                now,
                Origin::Background,
                NO_KEY,
                AnyOperation::Recovery(Box::new(recovery)),
            );
        }
    }
}

/// One attempt to finish a transaction.
#[derive(Debug)]
pub(crate) struct RecoveryOp {
    id: TransactionId,
    members: TransactionMembers,
    /// The [sequence number](Entry::sequence) of the table entry that is being recovered.
    sequence: u64,
    ballot: Ballot,
    proposer: Proposer,
    /// The round number of the current request: [`PROMISE_ROUND`], [`ACCEPT_ROUND`] or [`ANNOUNCE_ROUND`].
    round: u8,
    /// The nodes that have not yet replied to the current request.
    awaited_nodes: Vec<NodeId>,
    /// The nodes that have left the cluster, and need not acknowledge the decision.
    departed_nodes: Vec<NodeId>,
    /// Whether some node has failed to acknowledge the decision.
    has_missing_ack: bool,
}

impl RecoveryOp {
    /// Runs `access` on the table entry that is being recovered, unless that entry has been deleted.
    fn with_entry<T>(&self, cx: &Context<'_>, access: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let mut state = cx.env.config.transactions.lock();
        state.entries.get_mut(&self.id).filter(|entry| entry.sequence == self.sequence).map(access)
    }

    /// Starts the next phase of the recovery by sending the Paxos request `step` to `nodes`. `round` is the
    /// request's round number.
    fn send_round(
        &mut self,
        cx: &mut Context<'_>,
        round: u8,
        nodes: Vec<NodeId>,
        step: PaxosRequest,
    ) -> Action {
        (self.round, self.awaited_nodes) = (round, nodes.clone());
        let request = cx.op.request(round);
        let message =
            Message::Paxos { request, transaction: self.id, step, members: Some(self.members.clone()) };
        for node in nodes {
            let reply = if cx.is_self(node) {
                cx.env.handle_paxos_request(
                    cx.shell,
                    cx.now.mono,
                    (self.id, None),
                    step,
                    Requester::Local(request),
                )
            } else {
                (!cx.send(node, &message)).then_some(ResponseBody::PeerLost)
            };
            if let Some(reply) = reply {
                self.record_reply(cx, node, &reply);
            }
        }
        self.advance(cx)
    }

    fn record_reply(&mut self, cx: &Context<'_>, from: NodeId, body: &ResponseBody) {
        let Some(position) = self.awaited_nodes.iter().position(|&node| node == from) else { return };
        self.awaited_nodes.swap_remove(position);
        let reply = if let ResponseBody::Voted(reply) = *body { Some(reply) } else { None };
        if self.round == ANNOUNCE_ROUND {
            self.has_missing_ack |=
                !matches!(reply, Some(PaxosReply::Decided(_))) && !self.departed_nodes.contains(&from);
        } else if let Some(index) = self.members.acceptors.iter().position(|&node| node == from) {
            self.proposer.on_reply(index, reply);
        }
        if let Some(PaxosReply::Rejected(promised_ballot)) = reply {
            self.with_entry(cx, |entry| entry.recovery.ballot = entry.recovery.ballot.max(promised_ballot));
        }
    }

    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        let Some(known_decision) = self.with_entry(cx, |entry| entry.record.decision) else {
            return Action::Remove;
        };
        if self.round == ANNOUNCE_ROUND {
            return if self.awaited_nodes.is_empty() { self.finish(cx) } else { Action::Wait };
        }
        // Only one update of a table entry can be written to the store at a time. Before this node sends
        // itself the next request, it must therefore wait for its own reply to the previous one.
        if self.awaited_nodes.contains(&cx.env.config.node) {
            return Action::Wait;
        }
        match known_decision.map_or_else(|| self.proposer.advance(), NextStep::Decided) {
            NextStep::Pending => Action::Wait,
            NextStep::Failed => Action::Remove,
            NextStep::Propose { vote, acceptors } => {
                let promised_acceptors = self
                    .members
                    .acceptors
                    .iter()
                    .enumerate()
                    .filter(|(index, _)| acceptors & bit(*index) != 0);
                self.send_round(
                    cx,
                    ACCEPT_ROUND,
                    promised_acceptors.map(|(_, node)| *node).collect(),
                    PaxosRequest::Accept(vote),
                )
            }
            NextStep::Decided(decision) => {
                if decision == Decision::Commit {
                    // The coordinator may not have shipped the transaction.
                    cx.env.record_shipping_gap(cx.now);
                }
                let statistics = &mut cx.env.statistics;
                statistics.recovered_commits +=
                    u64::from(known_decision.is_none() && decision == Decision::Commit);
                statistics.recovered_aborts +=
                    u64::from(known_decision.is_none() && decision == Decision::Abort);
                self.send_round(
                    cx,
                    ANNOUNCE_ROUND,
                    self.members.nodes.clone(),
                    PaxosRequest::Decide(decision),
                )
            }
        }
    }

    fn finish(&self, cx: &mut Context<'_>) -> Action {
        if !self.has_missing_ack {
            cx.forget_transaction(self.id, self.members.nodes.iter().copied());
        }
        Action::Remove
    }
}

impl Context<'_> {
    /// Asks `nodes`, which may include this node, to delete their records of transaction `id`.
    pub(super) fn forget_transaction(&mut self, id: TransactionId, nodes: impl Iterator<Item = NodeId>) {
        for node in nodes {
            if self.is_self(node) {
                self.env.delete_record(self.shell, self.now.mono, id);
            } else {
                self.send(node, &Message::Forget { transaction: id });
            }
        }
    }
}

impl Operation for RecoveryOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        if self.with_entry(cx, |entry| entry.record.decision) == Some(None) {
            return self.send_round(
                cx,
                PROMISE_ROUND,
                self.members.acceptors.clone(),
                PaxosRequest::RequestPromise(self.ballot),
            );
        }
        self.advance(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        if response.applies_to(self.round) {
            self.record_reply(cx, response.from, &response.body);
        }
        self.advance(cx)
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::Remove
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        let staggered_start = cx.now.mono + cx.env.stagger_delay(&self.members);
        self.with_entry(cx, |entry| entry.recovery.recover_at = staggered_start + entry.recovery.backoff());
    }
}
