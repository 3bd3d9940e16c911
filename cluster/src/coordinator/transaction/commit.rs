//! The coordinator's side of Paxos Commit (Gray and Lamport, 2006), for a transaction that has run
//! optimistically.
//!
//! 1. **Validate.** The coordinator locks all keys locally, and compares its own replicas with the
//!    transaction's read set.
//! 2. **Prepare.** The other replicas [lock and validate](super::prepare) the keys, and persist the rows as
//!    an intent.
//! 3. **Propose.** Once a majority of each key's replicas has prepared, the coordinator persists its own
//!    intent and vote, and asks the other acceptors to vote for *commit*. With three replicas their vote
//!    decides, and they apply the rows in the same write.
//! 4. **[Apply](apply).** The coordinator sends the decision to the remaining participants, and the rows to
//!    replicas that did not prepare.
//!
//! Until step 3 the coordinator may cancel the transaction. From then on only Paxos decides: if a vote fails,
//! the node [recovers](super::recovery) the transaction as it would any other, and this operation waits for
//! the result.
//!
//! If a key has changed, the attempt has no effect and the caller must run the transaction again
//! ([`Outcome::Stale`]).
//!
//! A key whose quorum needs fallbacks is prepared without validation: that is atomic, but not isolated. At
//! the write level ONE, steps 2 and 3 are skipped. A read-only transaction ends after step 2, and persists
//! nothing.

mod apply;
mod decide;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use gyre_storage::Version;

use self::apply::RowRequests;
use super::key_locks::KeyLocks;
use super::prepare::{VALIDATING, Validation, validate, validate_response};
use crate::coordinator::Coordinator;
use crate::coordinator::context::Context;
use crate::coordinator::locks::{LockResult, WaitPolicy};
use crate::coordinator::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use crate::coordinator::replicas::Replicas;
use crate::coordinator::rmw_buf::NO_KEY;
use crate::coordinator::shell::{OpId, Shell, Tag};
use crate::coordinator::statistics::OperationClass;
use crate::level::{Consistency, Quorum};
use crate::message::{Levels, Reason, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::bit;
use crate::time::{MonoMicros, Now};
use crate::transaction::paxos::{Decision, Proposer};
use crate::transaction::{Part, TransactionId, TransactionMembers};

/// The rounds of requests, after [`VALIDATING`].
const PREPARING: u8 = 2;
const VOTING: u8 = 3;
const DECIDING: u8 = 4;
/// Rows sent to nodes without an intent use this round and all later ones, so that their replies can be
/// distinguished.
const SENDING_ROWS: u8 = 5;

impl Coordinator {
    /// Commits the `parts` of a transaction atomically, if no key has changed since the transaction read it.
    ///
    /// Ends in [`Outcome::Committed`], or in [`Outcome::Stale`], without any effect, if a key has changed.
    /// `has_fresh_reads` states that all keys were read at the read level. `retry_id` is the handle that the
    /// previous attempt of the same transaction returned.
    #[expect(
        clippy::too_many_arguments,
        reason = "the shell, time and tag precede the transaction's arguments"
    )]
    pub fn commit(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        parts: Vec<Part>,
        levels: impl Into<Levels>,
        has_fresh_reads: bool,
        retry_id: Option<RequestId>,
    ) {
        let levels = levels.into();
        let (mut locks, rank) = retry_id.map(|retry_id| self.take_locks(retry_id)).unwrap_or_default();
        if parts.is_empty() || !locks.covers(&parts) || self.overload_error().is_some() {
            locks.release(shell);
            locks = KeyLocks::of(parts.iter());
        }
        let commit = CommitOp::new(parts, levels, has_fresh_reads, (locks, rank));
        let origin = Origin::Client { tag, class: OperationClass::Rmw, level: levels.write };
        self.begin(shell, now, origin, NO_KEY, AnyOperation::Commit(Box::new(commit)));
    }

    /// Takes over the locks and the priority of the previous attempt `retry_id`.
    fn take_locks(&mut self, retry_id: RequestId) -> (KeyLocks, Version) {
        let retry_id = OpId::of_request(retry_id).0;
        match self.operations.operation(retry_id) {
            Some(AnyOperation::Commit(stale)) if stale.phase == Phase::Stale => {
                let (mut locks, rank) = (std::mem::take(&mut stale.locks), stale.rank);
                locks.retain_acquired();
                drop(self.operations.remove(retry_id));
                (locks, rank)
            }
            _ => (KeyLocks::default(), Version::ZERO),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Locking,
    /// Reading the local record of the part at this index.
    Validating(usize),
    Preparing,
    /// This node's intent and vote are being persisted.
    Persisting,
    Proposing(Proposer),
    /// The transaction was committed at this time.
    Applying(MonoMicros),
    /// The attempt had no effect. The next attempt inherits its priority and any locks.
    Stale,
}

/// The replicas of one key, and which of them have prepared and written it. Subsets are masks of replica
/// indexes.
#[derive(Debug)]
struct KeyProgress {
    replicas: Replicas,
    /// The replicas that are asked to prepare.
    participants: u8,
    prepared: Quorum,
    /// The replicas that cannot vote because an earlier transaction is in doubt there.
    in_doubt: u8,
    written: Quorum,
}

/// The coordinator's view of a participant, which may be its own node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Participant {
    Preparing,
    /// The participant holds the intent and has no outstanding request.
    Prepared,
    Voting,
    Applying,
    Applied,
    /// The participant holds no intent, and receives the rows if the transaction commits.
    Rejected,
    /// The participant has stopped replying, and may hold the intent.
    Lost,
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct CommitOp {
    id: TransactionId,
    parts: Vec<Part>,
    /// One for each part.
    key_progress: Vec<KeyProgress>,
    levels: Levels,
    has_fresh_reads: bool,
    /// The wait-die priority: the time and node of the first commit attempt. The older transaction wins.
    rank: Version,
    /// The key locks, until they pass to this node's entry in the transaction table.
    locks: KeyLocks,
    phase: Phase,
    /// Whether this node has no vote because its store could not be read.
    is_abstaining: bool,
    /// `None` if the rows are applied without persisting an intent.
    members: Option<TransactionMembers>,
    participants: BTreeMap<NodeId, Participant>,
    /// The participants that had prepared when *commit* was proposed, even if they were lost by then. The
    /// record is kept until all of them have applied the rows.
    prepared_at_proposal: Vec<NodeId>,
    /// The decision, once this node has acknowledged one, possibly to a recovery on another node.
    learned_decision: Arc<OnceLock<Decision>>,
    /// The outstanding requests to store rows, for each node that did not prepare them.
    row_requests: BTreeMap<NodeId, RowRequests>,
    /// A large transaction may run until this time, regardless of the request timeout.
    allowed_until: MonoMicros,
    /// Whether the first timeout only extends the deadline, because the transaction is advancing in the lock
    /// queues. `None` until the transaction is granted a lock that it has waited for, or times out.
    may_extend_deadline: Option<bool>,
    is_finished: bool,
}

impl CommitOp {
    fn new(
        parts: Vec<Part>,
        levels: Levels,
        has_fresh_reads: bool,
        (locks, rank): (KeyLocks, Version),
    ) -> CommitOp {
        CommitOp {
            id: TransactionId(Version::ZERO),
            key_progress: Vec::with_capacity(parts.len()),
            parts,
            levels,
            has_fresh_reads,
            rank,
            locks,
            phase: Phase::Locking,
            is_abstaining: false,
            members: None,
            participants: BTreeMap::new(),
            prepared_at_proposal: Vec::new(),
            learned_decision: Arc::default(),
            row_requests: BTreeMap::new(),
            allowed_until: MonoMicros::default(),
            may_extend_deadline: None,
            is_finished: false,
        }
    }

    /// Chooses the replicas and the participants of each key.
    fn route(&mut self, cx: &Context<'_>) -> Result<(), Failure> {
        let Levels { read, write, quorum_mode } = self.levels;
        for part in &mut self.parts {
            let replicas = cx.env.replicas(part.key(), quorum_mode);
            let quorum = replicas.quorum(read.max(write));
            let needs_space = part.rows.is_live(cx.now.wall) || part.rows.elements().is_some();
            let replicas = if needs_space { replicas } else { replicas.for_read_or_delete(quorum) };
            let error = cx.env.admission_error(&replicas, quorum);
            if let Some(failure) =
                error.or_else(|| cx.env.premature_fallback_error(&replicas, self.levels, cx.now.mono))
            {
                return Err(failure);
            }
            let mut prepared = replicas.quorum(Consistency::Quorum);
            part.is_validated =
                read.min(write) >= Consistency::Quorum && prepared.is_met_with(replicas.live_owners());
            let participants = match () {
                () if part.is_validated => replicas.live_owners(),
                () if part.writes() && write >= Consistency::Quorum => replicas.live_contacts(),
                () => 0,
            };
            for index in (0..replicas.len()).filter(|&index| participants & bit(index) == 0) {
                if participants == 0 { prepared.ack(index) } else { prepared.fail(index) }
            }
            self.key_progress.push(KeyProgress {
                replicas,
                participants,
                prepared,
                in_doubt: 0,
                written: replicas.quorum(write),
            });
        }
        Ok(())
    }

    /// Acquires the missing locks by wait-die: while holding locks, waits only for younger transactions, and
    /// otherwise releases its locks first.
    fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        if self.locks.acquire(cx, self.rank, WaitPolicy::Any, WaitPolicy::LowerPriority)
            != LockResult::Acquired
        {
            return Action::Wait;
        }
        self.validate_from(cx, 0)
    }

    fn validate_from(&mut self, cx: &mut Context<'_>, first: usize) -> Action {
        let local = cx.env.config.node;
        let parts = self.parts.iter().zip(&self.key_progress).enumerate().skip(first);
        for (index, (part, _)) in
            parts.filter(|(_, (_, progress))| progress.replicas.owner_index_of(local).is_some())
        {
            self.phase = Phase::Validating(index);
            match validate(cx, part, self.levels.quorum_mode) {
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
            Validation::Failed(Reason::InDoubt) => Action::fail(Failure::InDoubt),
            Validation::Failed(Reason::Busy) => self.retry_with_fresh_reads(cx),
            Validation::Failed(_) => {
                self.is_abstaining = true;
                self.prepare(cx)
            }
            // Keep the locks, so that the keys cannot change between the next attempt's local reads and its
            // validation.
            _ => self.retry(cx, false),
        }
    }

    /// Cancels the attempt, so that the transaction runs again with reads at the read level. Such reads wait
    /// for intents, so all locks are released.
    fn retry_with_fresh_reads(&mut self, cx: &mut Context<'_>) -> Action {
        self.cancel(cx);
        self.retry(cx, true)
    }

    fn retry(&mut self, cx: &mut Context<'_>, is_behind: bool) -> Action {
        cx.env.statistics.conflict_retries += 1;
        self.phase = Phase::Stale;
        Action::Background(Some(Outcome::Stale { retry_id: cx.op.request(0), is_behind }))
    }

    /// Whether no node can have voted for *commit*, or ever will.
    fn may_cancel(&self) -> bool {
        matches!(self.phase, Phase::Locking | Phase::Validating(_) | Phase::Preparing)
    }

    /// The parts that write their key, each with the progress of its replicas.
    fn written_parts(&self) -> impl Iterator<Item = (&Part, &KeyProgress)> {
        self.parts.iter().zip(&self.key_progress).filter(|(part, _)| part.writes())
    }

    /// How many nodes have applied the rows of the least replicated key; `None` unless the transaction has
    /// committed a write.
    pub(crate) fn acknowledged(&self) -> Option<usize> {
        let lowest = self.written_parts().map(|(_, progress)| progress.written.acked()).min();
        lowest.filter(|_| matches!(self.phase, Phase::Applying(_)))
    }

    /// Ends the operation with an unknown outcome.
    fn time_out(&self) -> Action {
        Action::time_out(
            self.key_progress.iter().map(|progress| progress.written.needed()).max().unwrap_or_default(),
            0,
        )
    }

    /// Advances as far as the replies allow.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        match self.phase {
            Phase::Preparing => self.advance_preparing(cx),
            Phase::Proposing(_) => self.advance_proposing(cx),
            Phase::Applying(_) => self.advance_applying(cx),
            _ => Action::Wait,
        }
    }

    /// After the reply, a committed transaction continues in the background until the other replicas have the
    /// rows.
    fn finalize(&mut self, cx: &mut Context<'_>, action: Action) -> Action {
        let Action::Finish(outcome) = action else { return action };
        assert!(!self.is_finished, "a transaction reports its outcome only once");
        self.is_finished = true;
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
    /// The replica index of `node`, if it is a participant.
    fn participant_index(&self, node: NodeId) -> Option<usize> {
        self.replicas.index_of(node).filter(|&index| self.participants & bit(index) != 0)
    }
}

impl Operation for CommitOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if self.parts.is_empty() {
            return Action::Finish(Outcome::Committed);
        }
        if let Err(failure) = self.route(cx) {
            return Action::fail(failure);
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        self.id = TransactionId(cx.env.stamp(cx.now));
        if self.rank == Version::ZERO {
            self.rank = self.id.0;
        }
        let action = self.lock(cx);
        self.finalize(cx, action)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let is_local = cx.is_self(response.from);
        let action = match (self.phase, &response.content) {
            (Phase::Locking, Content::Locked) => {
                self.locks.on_granted();
                self.may_extend_deadline.get_or_insert(true);
                self.lock(cx)
            }
            (Phase::Validating(index), content) if is_local && response.round == VALIDATING => {
                match validate_response(
                    self.parts.get(index).expect("the part being validated exists"),
                    content,
                ) {
                    Validation::Unchanged => self.validate_from(cx, index + 1),
                    validation => self.on_validation_failed(cx, validation),
                }
            }
            (Phase::Locking | Phase::Validating(_) | Phase::Stale, _) => Action::Wait,
            (Phase::Persisting, content) if is_local && response.round == VOTING => {
                self.on_persisted(cx, content)
            }
            _ if response.round >= SENDING_ROWS => self.on_rows_reply(cx, &response),
            _ => {
                self.record_reply(cx, &response);
                self.advance(cx)
            }
        };
        self.finalize(cx, action)
    }

    /// Called periodically while replies are outstanding.
    fn on_slow(&mut self, cx: &mut Context<'_>) -> Action {
        match self.phase {
            Phase::Stale => return Action::Wait,
            Phase::Applying(since) => self.handle_stragglers(cx, since),
            _ => self.skip_unresponsive(cx),
        }
        cx.poll_soon();
        let action = self.advance(cx);
        self.finalize(cx, action)
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        if self.phase == Phase::Stale || self.is_finished && cx.now.mono >= self.allowed_until {
            return Action::Remove;
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        let is_extended = self.may_extend_deadline.replace(false) == Some(true) && self.may_cancel();
        if is_extended || cx.now.mono < self.allowed_until {
            return Action::Wait;
        }
        let action = if self.may_cancel() { Action::fail(Failure::NoPrimary) } else { self.time_out() };
        self.finalize(cx, action)
    }

    fn advance_background(&mut self, cx: &mut Context<'_>) -> Action {
        self.advance(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        match self.phase {
            Phase::Applying(_) => self.finish_apply(cx),
            Phase::Persisting | Phase::Proposing(_) => cx.env.expedite_recovery(cx.now.mono, self.id),
            _ => self.cancel(cx),
        }
        self.locks.release(cx.shell);
    }
}
