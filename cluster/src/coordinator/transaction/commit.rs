//! The coordinator's side of Paxos Commit (Gray and Lamport, 2006), for a transaction whose commands have
//! already run optimistically, that is, without locks and with their writes buffered.
//!
//! A transaction consists of one [`TransactionPart`] per key, which holds the digest of the record that the
//! transaction read and the rows that it writes. The *participants* are the nodes that are asked to prepare
//! the transaction. The *acceptors* are the replicas of one of its keys, which vote on the outcome. The *read
//! level* and the *write level* are the consistency levels that the client has chosen for reads and for
//! writes. A transaction has *fresh reads* if it has read all its keys at the read level, rather than from a
//! single replica.
//!
//! 1. **Validate.** The coordinator locks all keys on its own node. If it is a replica of a key, it also
//!    checks that the key has not changed since the transaction read it. It then [stages](stage) any bulk writes.
//! 2. **Prepare.** The other replicas [lock and validate](super::prepare) the keys, and persist the rows as
//!    an intent.
//! 3. **Propose.** Once a majority of each key's replicas has prepared, the coordinator persists its own
//!    intent and vote, and asks the other acceptors to vote for *commit*. With three replicas, one more vote
//!    completes the majority. In that case, an acceptor that votes already knows that the transaction has
//!    committed, so it persists its vote and applies the rows in a single batch.
//! 4. **[Apply](apply).** The coordinator sends the decision to the remaining participants, and the rows to
//!    replicas that did not prepare.
//!
//! Before step 3, the coordinator may cancel the transaction. From step 3 on, only Paxos decides the outcome.
//! If the proposal does not get a majority, this node [recovers](super::recovery) the transaction as it would
//! any other unfinished transaction, and the commit operation waits for the result of that recovery.
//!
//! If a key has changed, the attempt has no effect and the caller must run the transaction again
//! ([`Outcome::Aborted`]).
//!
//! If a key's quorum needs fallbacks, because a majority of its replicas is down, that key is prepared
//! without validation. The transaction is then still atomic, but it is isolated only from [this node's
//! writes](super::recent_commits) of that key. At the write level ONE, steps 2 and 3 are skipped. A read-only
//! transaction ends after step 2, and persists nothing.

mod apply;
mod decide;
mod request;
mod retry;
mod stage;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gyre_storage::Version;

use self::apply::RowRequests;
pub use self::request::CommitRequest;
use self::retry::RetryState;
use self::stage::Staging;
use super::key_locks::KeyLocks;
use super::prepare::{VALIDATE_ROUND, Validation, prefetch, validate, validate_response};
use super::recent_commits::ReadPoint;
use crate::coordinator::context::Context;
use crate::coordinator::locks::{LockResult, WaitPolicy};
use crate::coordinator::operation::{Action, Operation, Response, ResponseBody};
use crate::coordinator::replicas::Replicas;
use crate::level::{Consistency, Quorum, Scope};
use crate::message::{Levels, Reason};
use crate::node::NodeId;
use crate::outcome::{AbortCause, Failure, Outcome};
use crate::ring::bit;
use crate::time::MonoMicros;
use crate::transaction::paxos::{Decision, Proposer};
use crate::transaction::{TransactionId, TransactionMembers, TransactionPart};

/// The round number of the prepare requests. A *round number* is embedded in each request ID, so that a reply
/// can be matched to the step that sent the request. Round 1 is [`VALIDATE_ROUND`].
const PREPARE_ROUND: u8 = 2;
/// The round number of the requests to vote for *commit*.
const VOTE_ROUND: u8 = 3;
/// The round number of the requests that announce the decision.
const DECIDE_ROUND: u8 = 4;
/// The round numbers that the requests to stage chunks use in turn.
const STAGE_ROUNDS: Range<u8> = 5..37;
/// The round number of the first request that sends rows to a node that holds no intent. Each further request
/// to that node uses the next higher number, so that a duplicate reply is not mistaken for the reply to
/// another request.
const FIRST_ROWS_ROUND: u8 = STAGE_ROUNDS.end;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Locking,
    /// The local record of a key is being read for validation. The value is the key's index in `parts`.
    Validating(usize),
    /// The attempt has yielded to another operation, and aborts at its next poll. It holds no locks.
    Yielding,
    Staging,
    Preparing,
    /// This node's intent and vote are being persisted.
    Persisting,
    Proposing(Proposer),
    /// The transaction has committed, and its rows are being applied. The value is the time of the decision.
    Applying(MonoMicros),
    /// The attempt had no effect, and the transaction must run again. This operation is kept only so that the
    /// next attempt can take over the transaction's lock priority and any locks that are still held.
    Aborted,
}

/// The replicas of one key, and which of them have prepared the transaction and stored the key's rows. The
/// `u16` fields are bitmasks with one bit for each index in `replicas`.
#[derive(Debug)]
struct KeyProgress {
    replicas: Replicas,
    /// The replicas that are asked to prepare the transaction.
    participant_mask: u16,
    /// Counts the replicas that have prepared the transaction.
    prepare_quorum: Quorum,
    /// The replicas that have refused to prepare, because they hold the intent of an earlier transaction that
    /// is in doubt.
    in_doubt_mask: u16,
    /// Counts the replicas that have stored the key's rows.
    write_quorum: Quorum,
}

/// The state of a participant, as far as the coordinator knows it. The coordinator's own node may be one of
/// the participants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParticipantState {
    Preparing,
    /// The participant holds the intent, and has answered all requests so far.
    Prepared,
    Voting,
    Applying,
    Applied,
    /// The participant holds no intent, for example because it has rejected the prepare request. It is sent
    /// the rows if the transaction commits.
    NoIntent,
    /// The participant has stopped replying, and may hold the intent.
    Unreachable,
}

/// One attempt to commit a transaction, as described in the [module documentation](self).
#[derive(Debug)]
pub(crate) struct CommitOp {
    id: TransactionId,
    parts: Vec<TransactionPart>,
    /// One element for each element of `parts`, in the same order.
    key_progress: Vec<KeyProgress>,
    levels: Levels,
    has_fresh_reads: bool,
    /// See [`CommitRequest::read_point`].
    read_point: Option<ReadPoint>,
    /// See [`CommitRequest::uncached_bytes`].
    uncached_bytes: usize,
    retry: RetryState,
    /// Whether a node has rejected this attempt in favor of another operation that is still in progress.
    has_yielded: bool,
    /// Whether a participant has rejected a key because of its rows, rather than because of a lock.
    has_failed_validation: bool,
    /// The locks of the keys. When the transaction is added to this node's transaction table, the locks move
    /// into the transaction's entry in that table.
    locks: KeyLocks,
    /// When the [lock timeout](CommitRequest::lock_timeout) ends.
    lock_deadline: Option<MonoMicros>,
    phase: Phase,
    /// `None` until the staging of bulk writes begins.
    staging: Option<Box<Staging>>,
    /// Whether this node could not read its store to validate a key, and therefore does not prepare the
    /// transaction itself.
    is_abstaining: bool,
    /// The acceptors and all other nodes that take part in the commit. `None` if no intent is persisted,
    /// because the transaction only reads or its write level is ONE.
    members: Option<TransactionMembers>,
    participants: BTreeMap<NodeId, ParticipantState>,
    /// The participants of a read-only transaction that are not needed for a majority. As in a hedged read,
    /// they are asked only if another participant is slow or rejects the transaction.
    spare_participants: Vec<NodeId>,
    /// The participants that had prepared when *commit* was proposed, including those that stopped replying
    /// after they had prepared. The nodes keep their Paxos records, which hold the decision, until all of
    /// these participants have applied the rows.
    prepared_at_proposal: Vec<NodeId>,
    /// The decision to commit or abort, set as soon as this node has stored it. The decision may come from
    /// another node that has recovered the transaction.
    learned_decision: Arc<OnceLock<Decision>>,
    /// The outstanding requests to store rows, for each node that did not receive those rows in an intent.
    row_requests: BTreeMap<NodeId, RowRequests>,
    /// The transaction does not time out before this time, even if the request timeout has passed. This gives
    /// a large transaction extra time, in proportion to the number of bytes that it validates and writes.
    earliest_deadline: MonoMicros,
    /// Whether the transaction gets more time when it reaches its deadline. The value starts as `None`. It
    /// becomes `Some(true)` when the transaction is granted a lock after waiting for it, because that is a
    /// sign of progress. When the first deadline is reached, the value becomes `Some(false)` and no longer
    /// changes, so the deadline is extended at most once.
    may_extend_deadline: Option<bool>,
    has_reported_outcome: bool,
    /// Whether the rows did not fit into the shipping queue of some datacenter.
    has_shipping_gap: bool,
}

impl CommitOp {
    /// Whether the rows come from another datacenter.
    fn is_shipped(&self) -> bool {
        self.parts.first().is_some_and(|part| part.is_shipped)
    }

    pub(crate) fn has_failed_validation(&self) -> bool {
        self.has_failed_validation
    }

    fn new(
        parts: Vec<TransactionPart>,
        levels: Levels,
        has_fresh_reads: bool,
        locks: KeyLocks,
        retry: RetryState,
    ) -> CommitOp {
        CommitOp {
            id: TransactionId(Version::ZERO),
            key_progress: Vec::with_capacity(parts.len()),
            parts,
            levels,
            has_fresh_reads,
            read_point: None,
            uncached_bytes: 0,
            retry,
            has_yielded: false,
            has_failed_validation: false,
            locks,
            lock_deadline: None,
            phase: Phase::Locking,
            staging: None,
            is_abstaining: false,
            members: None,
            participants: BTreeMap::new(),
            spare_participants: Vec::new(),
            prepared_at_proposal: Vec::new(),
            learned_decision: Arc::default(),
            row_requests: BTreeMap::new(),
            earliest_deadline: MonoMicros::default(),
            may_extend_deadline: None,
            has_reported_outcome: false,
            has_shipping_gap: false,
        }
    }

    /// Chooses the replicas and the participants of each key.
    fn choose_participants(&mut self, cx: &Context<'_>) -> Result<(), Failure> {
        let Levels { read, write, quorum_mode } = self.levels;
        for part in &mut self.parts {
            let scope = if part.is_shipped { Scope::Gateway } else { self.levels.scope() };
            let replicas = cx.env.replicas(part.key(), scope, quorum_mode);
            let quorum = replicas.quorum(read.max(write));
            let needs_space =
                part.rows.elements().is_some() || part.is_write() && part.rows.is_live(cx.now.wall);
            let replicas = if needs_space { replicas } else { replicas.for_read_or_delete(quorum) };
            let error = cx.env.admission_error(&replicas, quorum);
            if let Some(failure) =
                error.or_else(|| cx.env.premature_fallback_error(&replicas, self.levels, cx.now.mono))
            {
                return Err(failure);
            }
            let mut prepare_quorum = replicas.quorum(Consistency::Quorum);
            part.needs_validation = read.min(write) >= Consistency::LocalQuorum
                && prepare_quorum.is_met_with(replicas.live_owners());
            let participant_mask = match () {
                () if part.needs_validation => replicas.live_owners(),
                () if part.is_write() && write >= Consistency::LocalQuorum => replicas.live_contacts(),
                () => 0,
            };
            // A replica that is not asked to prepare counts as failed. However, if no replica is asked, the
            // key needs no prepare phase, and all its replicas count as prepared.
            for index in (0..replicas.len()).filter(|&index| participant_mask & bit(index) == 0) {
                if participant_mask == 0 { prepare_quorum.ack(index) } else { prepare_quorum.fail(index) }
            }
            self.key_progress.push(KeyProgress {
                replicas,
                participant_mask,
                prepare_quorum,
                in_doubt_mask: 0,
                write_quorum: replicas.quorum(write),
            });
        }
        Ok(())
    }

    /// Acquires the locks that the transaction does not hold yet, following the wait-die rule to prevent
    /// deadlock. While the transaction holds locks, it waits only for younger transactions. Before it waits
    /// for an older one, it releases all of its locks.
    fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        if self.locks.acquire(
            cx,
            self.retry.priority.rank,
            WaitPolicy::BehindAny,
            WaitPolicy::BehindLowerPriority,
        ) != LockResult::Acquired
        {
            return Action::Wait;
        }
        self.validate_from(cx, 0)
    }

    /// Validates the keys for which this node is a replica, starting at `first_index` in `parts`. If no key
    /// has changed, starts the prepare phase.
    ///
    /// While all replicas of a key are down, a fallback validates the key too, because it may be executing the
    /// key's read-modify-writes. Two writes that one node computes from the same record would assign the same
    /// ID to different list elements or stream entries, and one of those elements or entries would be lost.
    fn validate_from(&mut self, cx: &mut Context<'_>, first_index: usize) -> Action {
        let local_node = cx.env.config.node;
        let parts = self.parts.iter().zip(&self.key_progress).enumerate().skip(first_index);
        for (index, (part, _)) in parts
            .filter(|(_, (_, progress))| progress.replicas.eligible_primary_index_of(local_node).is_some())
        {
            self.phase = Phase::Validating(index);
            prefetch(cx, &self.parts, index);
            match validate(cx, part, self.levels.quorum_mode, self.retry.priority.rank) {
                Some(Validation::Unchanged) => {}
                Some(validation) => return self.on_validation_failed(cx, validation),
                None => return Action::Wait,
            }
        }
        self.prepare(cx)
    }

    /// Handles a key whose local validation has failed.
    fn on_validation_failed(&mut self, cx: &mut Context<'_>, validation: Validation) -> Action {
        match validation {
            Validation::Failed(Reason::BlockedByIntent) => Action::fail(Failure::BlockedByIntent),
            Validation::Failed(Reason::Busy) => self.yield_locally(cx),
            Validation::Failed(_) => {
                self.is_abstaining = true;
                self.prepare(cx)
            }
            // The key has changed, and a retry that reads only this node's records would not be allowed to
            // commit. Keeping the locks for such a retry would only delay other operations.
            _ if self.is_shipped() => {
                // The other replicas may have the dependencies.
                (self.is_abstaining, self.has_failed_validation) = (true, true);
                self.prepare(cx)
            }
            _ if self.may_have_missed_rows(cx) => self.retry_with_fresh_reads(cx),
            // The key has changed. Keep the locks, so that the keys cannot change between the next attempt's
            // local reads and its validation.
            _ => self.report_conflict(cx, false),
        }
    }

    /// Whether the coordinator may still abort the transaction on its own. That is safe until it starts to
    /// persist its own vote, because no node can have voted for *commit* before then.
    fn may_cancel(&self) -> bool {
        matches!(
            self.phase,
            Phase::Locking | Phase::Validating(_) | Phase::Yielding | Phase::Staging | Phase::Preparing
        )
    }

    /// The [`TransactionPart`] and the `KeyProgress` of each key that the transaction writes.
    fn written_parts(&self) -> impl Iterator<Item = (&TransactionPart, &KeyProgress)> {
        self.parts.iter().zip(&self.key_progress).filter(|(part, _)| part.is_write())
    }

    /// Counts, for each written key, the nodes that have applied the key's rows, and returns the lowest
    /// count. Returns `None` if the transaction has not committed or writes nothing.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        let lowest_count = self.written_parts().map(|(_, progress)| progress.write_quorum.acked()).min();
        lowest_count.filter(|_| matches!(self.phase, Phase::Applying(_)))
    }

    /// Ends the operation with an unknown outcome.
    fn time_out(&self) -> Action {
        Action::time_out(
            self.key_progress.iter().map(|progress| progress.write_quorum.needed()).max().unwrap_or_default(),
            0,
        )
    }

    /// Continues the commit as far as possible with the replies received so far.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        match self.phase {
            Phase::Staging => self.advance_staging(cx),
            Phase::Preparing => self.advance_preparing(cx),
            Phase::Proposing(_) => self.advance_proposing(cx),
            Phase::Applying(_) => self.advance_applying(cx),
            _ => Action::Wait,
        }
    }

    /// Keeps the operation of a committed transaction alive after it has reported its outcome, so that the
    /// other replicas still get the rows. For such a transaction, `Action::Finish` is replaced with
    /// `Action::Background`. Any other action is returned unchanged.
    fn intercept_finish(&mut self, cx: &mut Context<'_>, action: Action) -> Action {
        let Action::Finish(outcome) = action else { return action };
        assert!(!self.has_reported_outcome, "a transaction reports its outcome only once");
        self.has_reported_outcome = true;
        self.retry.priority.release(cx);
        // After a timeout, list elements that the transaction pushed may be stored on other replicas but not
        // on this node. This node must then switch to a new *writer ID*, the ID with which it labels the
        // elements that it pushes. A pop removes all elements that have a given writer ID, up to some
        // position in the list. If this node kept the old ID, a later pop could therefore remove an element
        // that this node has never seen (see `CoordinatorConfig::writer_id`).
        if matches!(outcome, Outcome::Failed(Failure::Timeout { .. })) {
            cx.env.rotate_writer_id();
        }
        if matches!(self.phase, Phase::Applying(_)) {
            Action::Background(Some(outcome))
        } else {
            Action::Finish(outcome)
        }
    }
}

impl KeyProgress {
    /// The index of `node` in `replicas`, if `node` is asked to prepare this key.
    fn participant_index(&self, node: NodeId) -> Option<usize> {
        self.replicas.index_of(node).filter(|&index| self.participant_mask & bit(index) != 0)
    }
}

impl Operation for CommitOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if self.parts.is_empty() {
            return Action::Finish(Outcome::Committed);
        }
        if let Err(failure) = self.choose_participants(cx) {
            return Action::fail(failure);
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        self.id = TransactionId(cx.env.new_version(cx.now));
        self.retry.priority.begin_attempt(self.id.0);
        if self.retry.priority.renew_pause(cx) {
            cx.poll_soon();
        }
        let action = self.lock(cx);
        if self.phase == Phase::Locking && self.lock_deadline.is_some() {
            cx.poll_soon();
        }
        self.intercept_finish(cx, action)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let is_local = cx.is_self(response.from);
        let action = match (self.phase, &response.body) {
            (Phase::Locking, ResponseBody::Locked) => {
                self.locks.on_granted();
                self.may_extend_deadline.get_or_insert(true);
                self.lock(cx)
            }
            (Phase::Validating(index), body) if is_local && response.round == VALIDATE_ROUND => {
                // Validating many records on disk may take any time, as long as it makes progress.
                cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
                match validate_response(self.parts.get(index).expect("the part being validated exists"), body)
                {
                    Validation::Unchanged => self.validate_from(cx, index + 1),
                    validation => self.on_validation_failed(cx, validation),
                }
            }
            (Phase::Locking | Phase::Validating(_) | Phase::Yielding | Phase::Aborted, _) => Action::Wait,
            (Phase::Staging, _) => self.on_stage_reply(cx, &response),
            (Phase::Persisting, body) if is_local && response.round == VOTE_ROUND => {
                self.on_persisted(cx, body)
            }
            _ if response.round >= FIRST_ROWS_ROUND => self.on_rows_reply(cx, &response),
            _ => {
                self.record_reply(cx, &response);
                if !matches!(response.body, ResponseBody::Prepared) {
                    self.ask_spare_participants(cx);
                }
                self.advance(cx)
            }
        };
        self.intercept_finish(cx, action)
    }

    /// Called periodically while replies are outstanding.
    fn on_timer(&mut self, cx: &mut Context<'_>) -> Action {
        let is_pausing = self.retry.priority.renew_pause(cx);
        match self.phase {
            Phase::Locking if self.lock_deadline.is_some_and(|at| at <= cx.now.mono) => {
                // The operation must end, so that the lock that it has requested is released when it is granted.
                let retry_id = cx.op.request(0);
                return Action::Finish(Outcome::Aborted {
                    retry_id,
                    needs_fresh_reads: false,
                    cause: AbortCause::Conflict,
                });
            }
            Phase::Yielding => return self.report_conflict(cx, true),
            Phase::Aborted if is_pausing => {}
            Phase::Aborted => return Action::Wait,
            Phase::Staging => self.skip_staging_nodes(|node| !cx.is_self(node) && !cx.env.is_alive(node)),
            Phase::Applying(decided_at) => self.handle_stragglers(cx, decided_at),
            _ => {
                self.ask_spare_participants(cx);
                self.skip_unresponsive(cx);
            }
        }
        cx.poll_soon();
        let action = self.advance(cx);
        self.intercept_finish(cx, action)
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        if self.phase == Phase::Aborted || self.has_reported_outcome && cx.now.mono >= self.earliest_deadline
        {
            return Action::Remove;
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        if self.phase == Phase::Staging {
            self.skip_staging_nodes(|_| true);
            let action = self.advance(cx);
            return self.intercept_finish(cx, action);
        }
        let is_extended = self.may_extend_deadline.replace(false) == Some(true) && self.may_cancel();
        if is_extended || cx.now.mono < self.earliest_deadline {
            return Action::Wait;
        }
        // A transaction that can still be canceled has had no effect. Otherwise the outcome is unknown.
        let action =
            if self.may_cancel() { Action::fail(Failure::TransactionAborted) } else { self.time_out() };
        self.intercept_finish(cx, action)
    }

    fn advance_background(&mut self, cx: &mut Context<'_>) -> Action {
        self.advance(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        match self.phase {
            Phase::Applying(_) => self.finish_apply(cx),
            Phase::Persisting | Phase::Proposing(_) => {
                cx.env.expedite_recovery(cx.now.mono, self.id, Duration::ZERO);
            }
            _ => self.cancel(cx),
        }
        self.locks.release(cx.shell);
        self.retry.priority.release(cx);
    }
}
