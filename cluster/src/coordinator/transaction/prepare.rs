//! Phase one of two-phase commit on a participant. The participant locks the keys, validates them by checking
//! that they have not changed since the transaction read them, and persists the intent. The intent has one
//! [`TransactionPart`] per key, which holds the digest of the record that the transaction read and the rows
//! that it writes.
//!
//! The wait-die rule prevents deadlock: a transaction waits for a lock that a younger transaction holds, and
//! is rejected if an older transaction holds the lock.

use gyre_storage::{PREFETCH_KEYS_MAX, Projection, UnixMillis, Version};

use super::key_locks::KeyLocks;
use super::participant::{Requester, reply_message};
use super::table::{Entry, HeldIntent};
use crate::coordinator::Coordinator;
use crate::coordinator::context::{Context, CoordinatorState};
use crate::coordinator::expiry::fence_version;
use crate::coordinator::locks::{LockResult, WaitPolicy};
use crate::coordinator::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use crate::coordinator::rmw_buf::NO_KEY;
use crate::coordinator::shell::{CompletionTag, LinkId, Shell};
use crate::level::QuorumMode;
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::time::Now;
use crate::transaction::{ExpiryAccess, Intent, TransactionId, TransactionPart};

/// The round number of the local reads that validate the keys. A *round number* is embedded in each request
/// ID, so that a result can be matched to the step that requested it.
pub(super) const VALIDATE_ROUND: u8 = 1;

/// The result of comparing a key's current record with the record that the transaction read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Validation {
    Unchanged,
    Changed,
    /// This node cannot validate the key.
    Failed(Reason),
}

/// Prefetches the keys of the next `PREFETCH_KEYS_MAX` parts, if `index` is a multiple of that number.
pub(super) fn prefetch(cx: &Context<'_>, parts: &[TransactionPart], index: usize) {
    if index.is_multiple_of(PREFETCH_KEYS_MAX) {
        cx.shell.prefetch(parts.get(index..).unwrap_or_default());
    }
}

/// Validates the key of `part` for the transaction whose priority is `rank`. Returns
/// `None` if the record must first be read from disk. The caller then passes that record to
/// [`validate_response`].
///
/// If the transaction writes the key, this call also protects concurrent blind writes from being lost. If a
/// blind write arrives after this call and has an older version than the transaction's rows, this node
/// reports it as superseded, and the node that coordinates the write resends it with a newer version.
pub(super) fn validate(
    cx: &mut Context<'_>,
    part: &TransactionPart,
    quorum_mode: QuorumMode,
    rank: Version,
) -> Option<Validation> {
    let (key, table) = (part.key(), &cx.env.config.transactions);
    if let Some(reason) = table
        .conflict(key.hash64(), part.is_write(), quorum_mode, cx.now.mono)
        .filter(|_| part.needs_validation)
    {
        return Some(Validation::Failed(reason));
    }
    let must_yield =
        if part.is_shipped { CoordinatorState::is_claimed } else { CoordinatorState::must_yield };
    if part.needs_validation && must_yield(cx.env, cx.now.mono, key.hash64(), rank) {
        return Some(Validation::Failed(Reason::Busy));
    }
    if part.is_shipped && part.dependencies.is_empty() {
        return Some(Validation::Unchanged);
    }
    if part.is_write() && !part.is_shipped && !cx.shell.begin_rmw(key, part.rows.newest_version()) {
        return Some(Validation::Changed);
    }
    if part.needs_validation && !validate_expiry(cx, part) {
        return Some(Validation::Changed);
    }
    // Wait for the whole record, even if it must be loaded from disk. A read with `Projection::WholeIfReady`
    // does not wait for a large collection to load, so a collection that is not kept in the row cache could
    // never be validated.
    let record = cx.shell.read(
        CompletionTag::Versions(cx.op.request(VALIDATE_ROUND)),
        key.with_projection(Projection::Whole),
    )?;
    Some(validate_response(part, &ResponseBody::Versions(record)))
}

/// Fences the [expiry](crate::coordinator::expiry) that the transaction has observed, or checks that no reader can
/// have observed the expiry that the transaction postpones. The key must be locked.
fn validate_expiry(cx: &mut Context<'_>, part: &TransactionPart) -> bool {
    match part.expiry {
        Some(ExpiryAccess::Observed(expiry)) => {
            // The limit keeps a wrong time from a peer from blocking later writes.
            let limit = UnixMillis(cx.now.wall.0 + cx.env.clock.skew_ms_max());
            cx.shell.record_unknown_outcome(part.key(), fence_version(expiry.min(limit)));
            true
        }
        Some(ExpiryAccess::Renewed(expiry)) if expiry <= cx.now.wall => {
            !cx.env.expiry_clock(cx.now).is_final(expiry)
                && cx.shell.begin_rmw(part.key(), fence_version(expiry))
        }
        Some(ExpiryAccess::Renewed(_)) | None => true,
    }
}

/// Validates `part` against `body`, the result of reading its key from the local store.
pub(super) fn validate_response(part: &TransactionPart, body: &ResponseBody) -> Validation {
    match body {
        ResponseBody::Found(record) | ResponseBody::Versions(record) if part.passes_validation(record) => {
            Validation::Unchanged
        }
        ResponseBody::Failed(reason) => Validation::Failed(*reason),
        _ => Validation::Changed,
    }
}

impl Coordinator {
    /// Serves a [`Message::Prepare`] from `coordinator`.
    pub(in crate::coordinator) fn serve_prepare(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        coordinator: NodeId,
        (link, request): (LinkId, RequestId),
        bytes: &[u8],
    ) {
        // An invalid request gets the same reply as a request that arrives while this node is overloaded. In
        // both cases, the coordinator only needs to know that this node has not prepared.
        let intent = Intent::decode(bytes).ok().filter(|intent| intent.id.coordinator() == coordinator);
        let Some(intent) = intent.filter(|_| self.overload_error().is_none()) else {
            return shell.respond(link, &Message::Failed { request, reason: Reason::Overloaded });
        };
        let needs_lock = |part: &&TransactionPart| intent.needs_locks() || part.has_observed_expiry();
        let locks = KeyLocks::of(intent.parts.iter().filter(|part| part.needs_validation).filter(needs_lock));
        let encoded_intent = if intent.members.is_some() { bytes.to_vec() } else { Vec::new() };
        let prepare = PrepareOp { link, request, intent, encoded_intent, locks, validating_index: None };
        self.start_operation(
            shell,
            now,
            Origin::Peer { link, request },
            NO_KEY,
            AnyOperation::Prepare(Box::new(prepare)),
        );
    }

    /// Serves a [`Message::Cancel`] for the prepare request that arrived on `link` with the ID `request`.
    pub(in crate::coordinator) fn serve_cancel(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        (link, request): (LinkId, RequestId),
        id: TransactionId,
    ) {
        if self.env.config.transactions.lock().entries.contains_key(&id) {
            self.env.cancel_intent(shell, now.mono, id);
            return self.resume_reads(shell, now);
        }
        let is_prepare = |op: &_| matches!(self.operations.get(*op), Some(in_flight) if matches!(in_flight.operation, AnyOperation::Prepare(_)));
        if let Some(op) = self.operations.find_peer_request(link, request).filter(is_prepare) {
            self.execute_action(shell, now, op, Action::Remove);
        }
    }
}

/// The operation that serves a prepare request. It ends when the intent is added to the [transaction
/// table](super::table), or when the request is answered without storing an intent, because the request was
/// rejected or the transaction only reads.
#[derive(Debug)]
pub(crate) struct PrepareOp {
    link: LinkId,
    request: RequestId,
    intent: Intent,
    encoded_intent: Vec<u8>,
    locks: KeyLocks,
    /// The index of the part being validated; `None` while waiting for a lock.
    validating_index: Option<usize>,
}

impl PrepareOp {
    /// The time and node of the transaction's first attempt, which determine its priority in conflicts.
    fn rank(&self) -> Version {
        Version { hlc: self.intent.started_at, node: self.intent.id.coordinator().0 }
    }

    fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        // The coordinator locked all keys on its own node before it sent this request. Any earlier
        // transaction of that coordinator on the same keys is therefore already decided, and is about to
        // release its locks on this node too. Waiting for such a transaction cannot deadlock, as long as the
        // waiting transaction holds no other lock on this node.
        match self.locks.acquire(
            cx,
            self.rank(),
            WaitPolicy::BehindLowerPriorityOrSameNode,
            WaitPolicy::BehindLowerPriority,
        ) {
            LockResult::Acquired => self.validate_from(cx, 0),
            LockResult::Queued => Action::Wait,
            LockResult::Rejected => self.reject(cx, Validation::Failed(Reason::Busy)),
        }
    }

    /// Validates the keys, starting at `first_index` in the intent's `parts`. If no key has changed, prepares
    /// the transaction.
    fn validate_from(&mut self, cx: &mut Context<'_>, first_index: usize) -> Action {
        let parts = self.intent.parts.iter().enumerate().skip(first_index);
        for (index, part) in parts.filter(|(_, part)| part.needs_validation) {
            self.validating_index = Some(index);
            prefetch(cx, &self.intent.parts, index);
            match validate(cx, part, self.intent.quorum_mode, self.rank()) {
                Some(Validation::Unchanged) => {}
                Some(validation) => return self.reject(cx, validation),
                None => return Action::Wait,
            }
        }
        self.prepare(cx)
    }

    fn prepare(&mut self, cx: &mut Context<'_>) -> Action {
        let (link, request, id) = (self.link, self.request, self.intent.id);
        let Some(members) = self.intent.members.take() else {
            cx.shell.respond(link, &Message::Prepared { request });
            return Action::Remove;
        };
        // Reject the request if it was routed according to an outdated ring, if this node does not take part in
        // the transaction, or if it lacks some of the rows.
        if members.epoch < cx.env.fence_epoch
            || !members.nodes.contains(&cx.env.config.node)
            || !cx.env.claim_staged_chunks(cx.now.mono, id, self.intent.parts.iter())
        {
            return self.reject(cx, Validation::Failed(Reason::Declined));
        }
        let recovery = cx.env.new_recovery_state(cx.now.mono, members.timeout_extension());
        let (parts, locks) = (std::mem::take(&mut self.intent.parts), std::mem::take(&mut self.locks));
        let intent =
            HeldIntent { parts, locks, unlogged_encoding: Some(std::mem::take(&mut self.encoded_intent)) };
        if let Some(unregistered_entry) =
            cx.env.register_transaction(cx.now.mono, id, Entry::new(members, Some(intent), recovery))
        {
            // The table already has an entry for this transaction, because another node has begun to recover
            // the transaction and has sent this node a Paxos request.
            self.locks = unregistered_entry.intent.map(|intent| intent.locks).unwrap_or_default();
            return self.reject(cx, Validation::Failed(Reason::Busy));
        }
        if let Some(body) = cx.env.log_intent(cx.shell, id, Requester::Peer { link, request }) {
            cx.shell.respond(link, &reply_message(request, &body));
        }
        Action::Remove
    }

    fn reject(&self, cx: &mut Context<'_>, validation: Validation) -> Action {
        let request = self.request;
        let reply = match validation {
            Validation::Failed(reason) => Message::Failed { request, reason },
            _ => Message::Conflict { request },
        };
        cx.shell.respond(self.link, &reply);
        Action::Remove
    }
}

impl Operation for PrepareOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        self.lock(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        match (self.validating_index, &response.body) {
            (_, ResponseBody::PeerLost) if response.from == self.intent.id.coordinator() => {
                self.on_deadline(cx)
            }
            _ if !cx.is_self(response.from) => Action::Wait,
            (None, ResponseBody::Locked) => {
                self.locks.on_granted();
                self.lock(cx)
            }
            (Some(index), body) => {
                // Validating many records on disk may take any time, as long as it makes progress.
                cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
                let part = self.intent.parts.get(index).expect("the part being validated exists");
                match validate_response(part, body) {
                    Validation::Unchanged => self.validate_from(cx, index + 1),
                    validation => self.reject(cx, validation),
                }
            }
            (None, other) => unreachable!("unexpected input while waiting for a lock: {other:?}"),
        }
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        self.reject(cx, Validation::Failed(Reason::Busy))
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        self.locks.release(cx.shell);
    }
}
