//! Decides whether a transaction commits: the coordinator's side of the prepare phase and of Paxos ballot
//! zero, the ballot in which the coordinator proposes *commit*.
//!
//! A *part* is the transaction's read and writes of one key. The *participants* are the nodes that are asked
//! to prepare, and the *acceptors* are those that vote on the outcome. The [parent module](super) describes
//! the protocol.

use std::sync::Arc;
use std::time::Duration;

use super::{CommitOp, DECIDE_ROUND, KeyProgress, PREPARE_ROUND, ParticipantState, Phase, VOTE_ROUND};
use crate::coordinator::context::Context;
use crate::coordinator::operation::{Action, Response, ResponseBody};
use crate::coordinator::transaction::participant::Requester;
use crate::coordinator::transaction::recovery::DEPARTURE_TIMEOUT;
use crate::coordinator::transaction::table::{Entry, HeldIntent};
use crate::level::{Consistency, QuorumStatus};
use crate::message::{Message, Reason};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::bit;
use crate::transaction::paxos::{Ballot, Decision, NextStep, PaxosReply, PaxosRequest, Proposer};
use crate::transaction::{Intent, TransactionMembers, TransactionPart};

/// The assumed rate at which a node writes an intent to disk.
const INTENT_WRITE_BYTES_PER_MS: usize = 5_000;
/// The assumed rate at which a node reads records from disk in order to validate them.
const VALIDATION_BYTES_PER_MS: usize = 20_000;

impl CommitOp {
    /// The extra time that the transaction gets for each phase: the estimated time in which a node validates its reads
    /// and writes its intent.
    fn timeout_extension_ms(&self) -> u32 {
        let written_bytes: usize =
            self.written_parts().map(|(part, _)| part.rows.bytes() + part.key().key.len()).sum();
        let ms = written_bytes / INTENT_WRITE_BYTES_PER_MS + self.uncached_bytes / VALIDATION_BYTES_PER_MS;
        u32::try_from(ms).unwrap_or(u32::MAX)
    }

    /// Asks the participants to prepare.
    pub(super) fn prepare(&mut self, cx: &mut Context<'_>) -> Action {
        if !self.has_fresh_reads && self.may_have_missed_rows(cx) {
            return self.report_insufficient_reads(cx);
        }
        if self.has_claimed_sloppy_write(cx) {
            return self.yield_locally(cx);
        }
        if self.may_collide(cx) {
            return self.retry_with_fresh_reads(cx);
        }
        if self.staging.is_none() && self.has_bulk_writes() {
            return self.begin_staging(cx);
        }
        if let Some(staging) = &self.staging {
            let local_node = cx.env.config.node;
            self.is_abstaining |= staging.failed_nodes.contains(&local_node)
                || !cx.env.claim_staged_chunks(cx.now.mono, self.id, self.parts_of(local_node));
        }
        self.phase = Phase::Preparing;
        for KeyProgress { replicas, participant_mask, .. } in &self.key_progress {
            for index in (0..replicas.len()).filter(|&index| participant_mask & bit(index) != 0) {
                self.participants.entry(replicas.contact(index)).or_insert(ParticipantState::Preparing);
            }
        }
        let extension_ms = self.timeout_extension_ms();
        self.earliest_deadline = cx.now.mono + 2 * Duration::from_millis(extension_ms.into());
        self.members = self.choose_members(cx, extension_ms);
        let (intent_without_parts, local_node) = (self.intent_without_parts(), cx.env.config.node);
        self.add_to_table(cx, &intent_without_parts);
        if !intent_without_parts.needs_locks() && !self.is_abstaining && self.written_parts().next().is_none()
        {
            self.choose_spare_participants(local_node);
        }
        self.send_prepare(cx, &intent_without_parts, Vec::from_iter(self.participants.keys().copied()));
        if self.participants.keys().any(|&node| node != local_node) {
            // `on_timer` asks the spare participants and skips unresponsive ones.
            cx.poll_soon();
        }
        self.advance(cx)
    }

    /// The fields of the intent that are the same for all participants.
    fn intent_without_parts(&self) -> Intent {
        Intent {
            id: self.id,
            started_at: self.retry.priority.rank.hlc,
            quorum_mode: self.levels.quorum_mode,
            members: self.members.clone(),
            parts: Vec::new(),
        }
    }

    /// For a read-only transaction, marks as many participants as possible as *spare*, while the rest still
    /// form a majority for every key. A spare is asked only if another participant is slow or rejects the
    /// transaction. Each coordinator starts with the node after itself, which spreads the load.
    fn choose_spare_participants(&mut self, local_node: NodeId) {
        let nodes = self.participants.range(local_node..).chain(self.participants.range(..local_node));
        for node in Vec::from_iter(nodes.map(|(node, _)| *node).filter(|node| *node != local_node)) {
            self.spare_participants.push(node);
            let has_majority = |progress: &KeyProgress| {
                let spares =
                    self.spare_participants.iter().filter_map(|spare| progress.participant_index(*spare));
                progress
                    .prepare_quorum
                    .is_met_with(spares.fold(progress.participant_mask, |mask, index| mask & !bit(index)))
            };
            if self.key_progress.iter().all(has_majority) {
                self.participants.remove(&node);
            } else {
                self.spare_participants.pop();
            }
        }
    }

    pub(super) fn ask_spare_participants(&mut self, cx: &mut Context<'_>) {
        if self.phase == Phase::Preparing && !self.spare_participants.is_empty() {
            let nodes = std::mem::take(&mut self.spare_participants);
            self.participants.extend(nodes.iter().map(|node| (*node, ParticipantState::Preparing)));
            self.send_prepare(cx, &self.intent_without_parts(), nodes);
        }
    }

    fn send_prepare(&mut self, cx: &mut Context<'_>, intent_without_parts: &Intent, nodes: Vec<NodeId>) {
        let (local_node, request) = (cx.env.config.node, cx.op.request(PREPARE_ROUND));
        // The participants that store all keys of the transaction receive the same intent, so it is encoded
        // only once for them.
        let mut shared_encoding = None;
        for node in nodes {
            let reply = if node == local_node {
                // This node has already validated its keys. It *abstains* if it could not read them.
                Some(if self.is_abstaining {
                    ResponseBody::Failed(Reason::Storage)
                } else {
                    ResponseBody::Prepared
                })
            } else if self.staging.as_ref().is_some_and(|staging| staging.failed_nodes.contains(&node)) {
                Some(ResponseBody::Failed(Reason::Declined))
            } else {
                let has_all_keys =
                    self.key_progress.iter().all(|progress| progress.participant_index(node).is_some());
                let subset_encoding =
                    (!has_all_keys).then(|| intent_without_parts.encode_with(self.parts_of(node)));
                let bytes = subset_encoding.as_ref().unwrap_or_else(|| {
                    shared_encoding.get_or_insert_with(|| intent_without_parts.encode_with(self.parts.iter()))
                });
                (!cx.send(node, &Message::Prepare { request, bytes }))
                    .then_some(ResponseBody::Failed(Reason::Overloaded))
            };
            if let Some(body) = reply {
                self.record_reply(cx, &Response { from: node, round: PREPARE_ROUND, body });
            }
        }
    }

    /// Whether the transaction may have missed newer rows because it has read its keys from a single replica,
    /// rather than at the client's consistency level for reads. Validation normally detects such stale reads,
    /// but cannot be relied on in three cases: the read level is ALL; the read level is QUORUM and some key
    /// is not validated; or a replica of some key is still waiting for hinted handoff.
    pub(super) fn may_have_missed_rows(&self, cx: &Context<'_>) -> bool {
        let read = self.levels.read;
        self.parts.iter().zip(&self.key_progress).any(|(part, progress)| {
            read > Consistency::Quorum
                || read > Consistency::One && !part.needs_validation
                || cx.env.has_stale_replica(&progress.replicas, part.key(), self.levels.quorum_mode)
        })
    }

    /// The written keys that the replicas do not validate, because the quorum needs fallbacks.
    pub(super) fn sloppy_writes(&self) -> impl Iterator<Item = (&TransactionPart, &KeyProgress)> {
        let uses_quorums = self.levels.read.min(self.levels.write) >= Consistency::LocalQuorum;
        self.written_parts()
            .filter(move |(part, _)| uses_quorums && !part.needs_validation && !part.is_shipped)
    }

    /// Whether an older transaction has claimed priority on the key of a sloppy write.
    fn has_claimed_sloppy_write(&self, cx: &Context<'_>) -> bool {
        let rank = self.retry.priority.rank;
        self.sloppy_writes().any(|(part, _)| cx.env.must_yield(cx.now.mono, part.key().hash64(), rank))
    }

    /// Whether a sloppy write may [collide](super::super::recent_commits) with another write of this node.
    fn may_collide(&self, cx: &Context<'_>) -> bool {
        let Some(read_point) = self.read_point else { return false };
        self.sloppy_writes().any(|(part, progress)| {
            let is_validated_locally =
                !self.is_abstaining && progress.replicas.owner_index_of(cx.env.config.node).is_some();
            cx.env.has_liveness_changed_since(read_point)
                || !is_validated_locally && cx.env.may_have_written_since(part.key().hash64(), read_point)
        })
    }

    /// The parts that `node` is asked to prepare.
    fn parts_of(&self, node: NodeId) -> impl Iterator<Item = &TransactionPart> {
        let parts = self.parts.iter().zip(&self.key_progress);
        parts.filter(move |(_, progress)| progress.participant_index(node).is_some()).map(|(part, _)| part)
    }

    /// Chooses the nodes that take part in the commit. Returns `None` if none of the keys that the
    /// transaction writes has to be prepared.
    ///
    /// The acceptors are the replicas of one key. If possible, it is a key that this node stores. This node
    /// is then an acceptor itself, and its own vote saves a round trip.
    fn choose_members(&self, cx: &Context<'_>, timeout_extension_ms: u32) -> Option<TransactionMembers> {
        let local_node = cx.env.config.node;
        self.written_parts().find(|(_, progress)| progress.participant_mask != 0)?;
        let candidates =
            self.parts.iter().zip(&self.key_progress).filter(|(_, progress)| progress.participant_mask != 0);
        let (part, progress) = candidates.min_by_key(|(part, progress)| {
            (!part.needs_validation, progress.participant_index(local_node).is_none())
        })?;
        let replicas = progress.replicas.current_owners_only();
        let acceptors: Vec<NodeId> = if part.needs_validation {
            (0..replicas.len()).map(|index| replicas.owner(index)).collect()
        } else {
            replicas
                .iter()
                .filter(|(index, _)| progress.participant_mask & bit(*index) != 0)
                .map(|(_, node)| node)
                .collect()
        };
        let mut nodes: Vec<NodeId> =
            self.participants.keys().chain(&acceptors).copied().chain([local_node]).collect();
        nodes.sort_unstable();
        nodes.dedup();
        Some(TransactionMembers {
            acceptors,
            nodes,
            slot: part.key().slot(),
            epoch: cx.env.epoch,
            timeout_extension_ms,
        })
    }

    /// Adds the transaction to this node's transaction table, before any other node can know of the
    /// transaction. The new table entry takes over the key locks.
    fn add_to_table(&mut self, cx: &mut Context<'_>, intent_without_parts: &Intent) {
        let Some(members) = self.members.clone() else { return };
        let local_node = cx.env.config.node;
        let mut parts = Vec::with_capacity(self.parts.len());
        parts.extend(self.parts_of(local_node).filter(|_| !self.is_abstaining).cloned());
        // If no other node takes part and the rows fit in one atomic batch, the intent need not be logged.
        let commits_in_one_batch =
            members.nodes == [local_node] && !parts.iter().any(|part| cx.env.is_large(part));
        let unlogged_encoding = (!parts.is_empty() && !commits_in_one_batch)
            .then(|| intent_without_parts.encode_with(parts.iter()));
        let intent = HeldIntent { parts, locks: std::mem::take(&mut self.locks), unlogged_encoding };
        let recovery = cx.env.new_recovery_state(cx.now.mono, members.timeout_extension());
        let mut entry = Entry::new(members, Some(intent), recovery);
        entry.learned_decision = Some(Arc::clone(&self.learned_decision));
        assert!(
            cx.env.register_transaction(cx.now.mono, self.id, entry).is_none(),
            "transaction IDs are unique"
        );
    }

    /// Records a node's reply to one of three requests: the prepare request, the request for its vote, or the
    /// announcement of the decision. Also handles `ResponseBody::PeerLost`, which means that the node will
    /// send no more replies.
    pub(super) fn record_reply(&mut self, cx: &mut Context<'_>, response: &Response) {
        let (node, body) = (response.from, &response.body);
        if matches!(body, ResponseBody::PeerLost) {
            self.row_requests.remove(&node);
            self.for_each_key_of(node, |progress, index| progress.write_quorum.fail(index));
        }
        let Some(&current_state) = self.participants.get(&node) else { return };
        let next_state = match (current_state, response.round, body) {
            (ParticipantState::Applied | ParticipantState::NoIntent, ..) => return,
            (_, _, ResponseBody::PeerLost) => ParticipantState::Unreachable,
            (ParticipantState::Preparing, PREPARE_ROUND, ResponseBody::Prepared) => {
                ParticipantState::Prepared
            }
            (ParticipantState::Preparing, PREPARE_ROUND, _) => ParticipantState::NoIntent,
            (
                ParticipantState::Voting,
                VOTE_ROUND,
                ResponseBody::Voted(PaxosReply::Decided(Decision::Commit)),
            )
            | (
                ParticipantState::Applying,
                DECIDE_ROUND,
                ResponseBody::Voted(PaxosReply::Decided(Decision::Commit)),
            ) => ParticipantState::Applied,
            (ParticipantState::Voting, VOTE_ROUND, _) => ParticipantState::Prepared,
            // The participant is still persisting the result of another Paxos request, sent by a node that is
            // recovering this transaction. The next call of `on_timer` resends the decision.
            (ParticipantState::Applying, DECIDE_ROUND, ResponseBody::Failed(Reason::Busy)) => {
                self.participants.insert(node, ParticipantState::Prepared);
                return;
            }
            (ParticipantState::Applying, DECIDE_ROUND, _) => ParticipantState::NoIntent,
            _ => return,
        };
        self.participants.insert(node, next_state);
        if current_state == ParticipantState::Preparing
            && next_state == ParticipantState::Prepared
            && matches!(self.phase, Phase::Preparing | Phase::Persisting)
        {
            self.prepared_at_proposal.push(node);
        }
        self.has_yielded |= matches!(body, ResponseBody::Failed(Reason::Busy));
        self.has_failed_validation |= matches!(body, ResponseBody::Conflict);
        let is_in_doubt = matches!(body, ResponseBody::Failed(Reason::BlockedByIntent));
        for progress in &mut self.key_progress {
            let Some(index) = progress.participant_index(node) else { continue };
            match next_state {
                ParticipantState::Prepared => progress.prepare_quorum.ack(index),
                ParticipantState::Applied => progress.write_quorum.ack(index),
                _ => progress.prepare_quorum.fail(index),
            }
            progress.in_doubt_mask |= if is_in_doubt { bit(index) } else { 0 };
        }
        if current_state == ParticipantState::Voting {
            self.count_vote(node, if let ResponseBody::Voted(reply) = body { Some(*reply) } else { None });
        }
        if matches!(self.phase, Phase::Applying(_)) {
            self.send_decision_or_rows(cx, node);
        }
    }

    /// Calls `visit` for each key that `node` stores, with the key's progress and the index of `node` among
    /// the key's replicas.
    pub(super) fn for_each_key_of(&mut self, node: NodeId, mut visit: impl FnMut(&mut KeyProgress, usize)) {
        for progress in &mut self.key_progress {
            if let Some(index) = progress.replicas.index_of(node) {
                visit(progress, index);
            }
        }
    }

    fn count_vote(&mut self, node: NodeId, reply: Option<PaxosReply>) {
        let index =
            self.members.iter().flat_map(|members| &members.acceptors).position(|&acceptor| acceptor == node);
        if let (Phase::Proposing(proposer), Some(index)) = (&mut self.phase, index) {
            proposer.on_reply(index, reply);
        }
    }

    /// Stops waiting for unresponsive nodes, since the transaction can be retried or recovered without them.
    /// If such a node replies later, its reply still counts.
    pub(super) fn skip_unresponsive(&mut self, cx: &Context<'_>) {
        let is_unresponsive = |node: NodeId| !cx.is_self(node) && !cx.env.is_alive(node);
        for (node, state) in
            Vec::from_iter(self.participants.clone()).into_iter().filter(|(node, _)| is_unresponsive(*node))
        {
            match state {
                ParticipantState::Preparing => {
                    self.for_each_key_of(node, |progress, index| progress.prepare_quorum.fail(index));
                }
                ParticipantState::Voting => self.count_vote(node, None),
                _ => {}
            }
        }
    }

    /// Ends the prepare phase once a majority of each key's replicas has prepared, or once that has become
    /// impossible.
    pub(super) fn advance_preparing(&mut self, cx: &mut Context<'_>) -> Action {
        // Fail instead of retrying if so many of a key's replicas are blocked by a transaction in doubt that
        // the remaining ones are not a majority.
        if self.key_progress.iter().any(|progress| {
            !progress
                .prepare_quorum
                .without_replies()
                .is_met_with(progress.participant_mask & !progress.in_doubt_mask)
                && progress.in_doubt_mask != 0
        }) {
            return Action::fail(Failure::BlockedByIntent);
        }
        if self.key_progress.iter().any(|progress| progress.prepare_quorum.status() == QuorumStatus::Lost)
            || self.learned_decision.get().is_some()
        {
            // A bulk write is too expensive to repeat until enough replicas can read their stores again.
            let is_conflict =
                self.has_yielded || self.has_failed_validation || self.learned_decision.get().is_some();
            if self.has_bulk_writes() && self.retry.has_conflicted && !is_conflict {
                return Action::fail(Failure::TransactionAborted);
            }
            return self.retry_with_fresh_reads(cx);
        }
        if self.key_progress.iter().any(|progress| progress.prepare_quorum.status() == QuorumStatus::Pending)
        {
            return Action::Wait;
        }
        if self.written_parts().next().is_none() {
            return Action::Finish(Outcome::Committed);
        }
        // From now on, a quorum read of these keys finds the transaction's intent or its rows.
        let key_hashes = self.sloppy_writes().map(|(part, _)| part.key().hash64());
        cx.env.config.transactions.recent_commits.record(key_hashes);
        let Some(members) = &self.members else { return self.begin_apply(cx) };
        // The deadline may be postponed for a busy node, but by much less than recovery waits for this node.
        let deadline = self.earliest_deadline + cx.env.config.request_timeout;
        if cx.now.mono > cx.env.timers.suspended_until.clamp(deadline, deadline + DEPARTURE_TIMEOUT / 2) {
            // The deadline has passed although its timer has not fired, so this process must have been
            // paused. In the meantime, another node may have aborted the transaction and deleted the Paxos
            // records without waiting for this node. Proposing *commit* now could contradict that abort.
            return self.retry_with_fresh_reads(cx);
        }
        let local_node = cx.env.config.node;
        self.phase = Phase::Persisting;
        // This node persists a vote only if it is a participant. It can be an acceptor without being a
        // participant if its disk is full or its store has failed.
        let is_voting = |state: &ParticipantState| {
            *state == ParticipantState::Prepared || members.acceptors.contains(&local_node)
        };
        if !self.participants.get(&local_node).is_some_and(is_voting) {
            return self.propose(cx, None);
        }
        let step = PaxosRequest::AcceptCommit { is_decisive: members.acceptors == [local_node] };
        match cx.env.handle_paxos_request(
            cx.shell,
            cx.now.mono,
            (self.id, None),
            step,
            Requester::Local(cx.op.request(VOTE_ROUND)),
        ) {
            Some(body) => self.on_persisted(cx, &body),
            None => Action::Wait,
        }
    }

    /// Handles the result of persisting this node's intent and vote.
    pub(super) fn on_persisted(&mut self, cx: &mut Context<'_>, body: &ResponseBody) -> Action {
        match (body, self.learned_decision.get()) {
            (ResponseBody::Voted(PaxosReply::Decided(Decision::Commit)), Some(Decision::Commit)) => {
                let (from, body) =
                    (cx.env.config.node, ResponseBody::Voted(PaxosReply::Decided(Decision::Commit)));
                // This node has applied the rows. `record_reply` counts that reply only in the state
                // `Voting`.
                self.participants.entry(from).and_modify(|state| *state = ParticipantState::Voting);
                self.record_reply(cx, &Response { from, round: VOTE_ROUND, body });
                self.begin_apply(cx)
            }
            (_, Some(Decision::Commit)) => self.begin_apply(cx),
            (ResponseBody::Voted(reply @ (PaxosReply::Accepted(_) | PaxosReply::Abstained)), None) => {
                self.propose(cx, Some(*reply))
            }
            // After a failed write, the vote may or may not be on disk.
            (ResponseBody::Failed(Reason::Storage | Reason::DiskFull { .. }), _) => self.time_out(),
            // A node that is recovering the transaction has already started a higher ballot, so this node has
            // not voted at ballot zero.
            _ => self.retry_with_fresh_reads(cx),
        }
    }

    /// Requests a vote for *commit* from each acceptor that has already prepared. An acceptor that prepares
    /// later is not asked, because by then another node may have recovered the transaction, aborted it and
    /// deleted its Paxos records. The vote of the late acceptor could then commit a transaction that has
    /// already been aborted.
    fn propose(&mut self, cx: &mut Context<'_>, own_vote: Option<PaxosReply>) -> Action {
        // Check again for a decision, because another worker of this node may at any moment receive one from
        // a node that is recovering the transaction.
        match self.learned_decision.get() {
            Some(Decision::Commit) => return self.begin_apply(cx),
            Some(Decision::Abort) => return self.retry_with_fresh_reads(cx),
            None => {}
        }
        let acceptors =
            &self.members.as_ref().expect("only a transaction with acceptors is proposed").acceptors;
        let (local_node, mut proposer) = (cx.env.config.node, Proposer::new(Ballot::ZERO, acceptors.len()));
        if let Some(index) = acceptors.iter().position(|&acceptor| acceptor == local_node) {
            proposer.on_reply(index, own_vote);
        }
        // A decisive voter replies only after it has applied the rows, which takes long for a bulk write.
        let is_decisive = proposer.is_one_vote_short() && self.staging.is_none();
        let (request, step) = (cx.op.request(VOTE_ROUND), PaxosRequest::AcceptCommit { is_decisive });
        let message = Message::Paxos { request, transaction: self.id, step, members: None };
        for (index, &node) in acceptors.iter().enumerate().filter(|&(_, &node)| node != local_node) {
            if self.participants.get(&node) == Some(&ParticipantState::Prepared) && cx.send(node, &message) {
                self.participants.insert(node, ParticipantState::Voting);
            } else {
                proposer.on_reply(index, None);
            }
        }
        self.phase = Phase::Proposing(proposer);
        self.advance(cx)
    }

    /// Acts on the decision if there is one, and otherwise waits for more votes or for recovery.
    pub(super) fn advance_proposing(&mut self, cx: &mut Context<'_>) -> Action {
        let Phase::Proposing(proposer) = &mut self.phase else {
            unreachable!("only called in the proposing phase")
        };
        // A decision that this node has stored, and has acknowledged to a recovering node, takes precedence
        // over the votes. Once the decision has been acknowledged, the other nodes may delete their Paxos
        // records, and from then on they reply as if the transaction had never received a vote.
        match self
            .learned_decision
            .get()
            .map_or_else(|| proposer.advance(), |decision| NextStep::Decided(*decision))
        {
            NextStep::Decided(Decision::Commit) => self.begin_apply(cx),
            // If this node is not in the ring, for example because it has not joined yet, the other nodes
            // delete their Paxos records without waiting for its acknowledgment. They may therefore have
            // committed the transaction and deleted the records, after which a later ballot finds no votes
            // and decides *abort*. The real outcome is thus unknown.
            NextStep::Decided(Decision::Abort) if !cx.env.ring.contains(cx.env.config.node) => {
                self.time_out()
            }
            NextStep::Decided(Decision::Abort) => self.retry_with_fresh_reads(cx),
            NextStep::Failed => {
                // Ballot zero cannot reach a majority, so recovery must decide with a higher ballot.
                cx.env.expedite_recovery(cx.now.mono, self.id, Duration::ZERO);
                Action::Wait
            }
            NextStep::Pending => Action::Wait,
            NextStep::Propose { .. } => unreachable!("ballot zero has no first phase"),
        }
    }

    /// Aborts the transaction: discards all intents and releases all locks.
    pub(super) fn cancel(&mut self, cx: &mut Context<'_>) {
        debug_assert_ne!(
            self.learned_decision.get(),
            Some(&Decision::Commit),
            "a committed transaction must not be canceled"
        );
        let message = Message::Cancel { request: cx.op.request(PREPARE_ROUND), transaction: self.id };
        let has_table_entry = self.members.take().is_some();
        for (node, state) in std::mem::take(&mut self.participants) {
            let may_hold_locks_or_intent = state == ParticipantState::Preparing
                || has_table_entry && state != ParticipantState::NoIntent;
            if may_hold_locks_or_intent && !cx.is_self(node) {
                cx.shell.send(node, &message);
            }
        }
        if has_table_entry {
            cx.env.cancel_intent(cx.shell, cx.now.mono, self.id);
        }
        self.locks.release(cx.shell);
    }
}
