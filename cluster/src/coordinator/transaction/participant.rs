//! A node's work as a two-phase commit participant and as a Paxos acceptor of a transaction. The node
//! persists the intent and its own votes, and applies or discards the intent once it learns the decision. It
//! replies to a request only after the resulting state is in the store.
//!
//! In this file, an *entry* is the state of one transaction in the node's [transaction table](super::table),
//! and a *record* is the Paxos state in that entry: the node's promise, its vote and the decision.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_storage::repeated_name_bytes;

use super::log;
use super::recovery::OTHER_PROPOSER_GRACE;
use super::table::{Entry, HeldIntent, RecoveryState, TableState};
use crate::coordinator::Coordinator;
use crate::coordinator::context::CoordinatorState;
use crate::coordinator::operation::ResponseBody;
use crate::coordinator::shell::{CompletionTag, LinkId, LogKey, Shell};
use crate::message::{Message, Reason, RequestId};
use crate::time::{MonoMicros, Now};
use crate::transaction::paxos::{Ballot, Decision, PaxosReply, PaxosRequest, TransactionRecord};
use crate::transaction::{TransactionId, TransactionMembers, TransactionPart};

/// The recipient of a reply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Requester {
    Peer {
        link: LinkId,
        request: RequestId,
    },
    /// An operation that runs on this worker.
    Local(RequestId),
}

/// An update of an entry that is being written to the store.
#[derive(Debug)]
pub(super) struct PendingWrite {
    record: TransactionRecord,
    requester: Requester,
    /// The reply to send after the write; `None` if the write serves a prepare request rather than a Paxos
    /// request.
    reply: Option<PaxosReply>,
    /// The steps of the update that were most recently submitted to the store.
    steps: Steps,
    /// How many results the store has yet to report for those steps.
    outstanding_results: usize,
    failure: Option<Reason>,
    /// Whether the coordinator has [canceled](CoordinatorState::cancel_intent) the intent during the write.
    is_canceled: bool,
}

/// Which of four possible steps a [`PendingWrite`] performs: writing the intent to the transaction log,
/// writing the record to that log, applying the next [staged chunk](super::staging), and applying the other rows.
/// The steps must reach the disk in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Steps {
    logs_intent: bool,
    logs_record: bool,
    applies_chunk: bool,
    applies_rows: bool,
}

impl CoordinatorState {
    /// The initial recovery state of an entry that is created at `now`, with timeouts that are longer by
    /// `extension`. Recovery starts at `recover_at`. If there is still no decision at `in_doubt_at`, a little
    /// later, the transaction is reported as in doubt, and operations on its keys stop waiting for it and
    /// fail.
    pub(super) fn new_recovery_state(&self, now: MonoMicros, extension: Duration) -> RecoveryState {
        let recover_at = now + self.config.request_timeout / 2 + extension;
        RecoveryState {
            recover_at,
            in_doubt_at: recover_at + self.config.request_timeout / 8,
            ..RecoveryState::default()
        }
    }

    /// Adds `entry` to the table. If the transaction already has an entry, leaves the table unchanged and
    /// gives `entry` back to the caller.
    pub(super) fn register_transaction(
        &mut self,
        now: MonoMicros,
        id: TransactionId,
        entry: Entry,
    ) -> Option<Entry> {
        self.schedule_recovery_check(now);
        let mut state = self.config.transactions.lock();
        if state.entries.contains_key(&id) {
            return Some(entry);
        }
        self.config.transactions.insert(&mut state, id, entry);
        None
    }

    /// Persists the intent of the entry that was just [registered](CoordinatorState::register_transaction).
    /// Returns the reply if it is available immediately. Otherwise `requester` receives the reply once the
    /// intent is stored.
    pub(super) fn log_intent(
        &mut self,
        shell: &mut dyn Shell,
        id: TransactionId,
        requester: Requester,
    ) -> Option<ResponseBody> {
        self.start_write(shell, id, requester, |entry| (entry.record, None))
    }

    /// Handles a Paxos request. The caller must pass the transaction's `members` if the request may [create a
    /// record](PaxosRequest::creates_record) on this node.
    ///
    /// Returns the reply if it is available immediately. Otherwise returns `None`, and `requester` receives
    /// the reply once the write to the store has completed.
    pub(super) fn handle_paxos_request(
        &mut self,
        shell: &mut dyn Shell,
        now: MonoMicros,
        (id, members): (TransactionId, Option<&TransactionMembers>),
        request: PaxosRequest,
        requester: Requester,
    ) -> Option<ResponseBody> {
        if let Some(members) =
            members.filter(|members| request.creates_record() && members.nodes.contains(&self.config.node))
        {
            self.register_transaction(
                now,
                id,
                Entry::new(members.clone(), None, self.new_recovery_state(now, Duration::ZERO)),
            );
        }
        let slot = self.config.transactions.lock().entries.get(&id).map(|entry| entry.members.slot);
        let is_store_intact = slot.is_none_or(|slot| shell.is_complete(slot));
        let in_doubt_at = self.new_recovery_state(now, Duration::ZERO).in_doubt_at;
        let reply = self.start_write(shell, id, requester, |entry| {
            match request {
                PaxosRequest::RequestPromise(ballot) => entry.recovery.postpone_for(ballot, now),
                // The commit is making progress, so each further phase gets a timeout of its own. Otherwise a
                // few slow disk writes in a row would fail the operations that wait for the transaction.
                PaxosRequest::AcceptCommit { .. } | PaxosRequest::Decide(Decision::Commit)
                    if now < entry.recovery.in_doubt_at =>
                {
                    entry.recovery.in_doubt_at = entry.recovery.in_doubt_at.max(in_doubt_at);
                }
                _ => {}
            }
            let mut record = entry.record;
            let reply = record.handle(request, entry.intent.is_some(), is_store_intact);
            (record, Some(reply))
        });
        if let (PaxosRequest::Decide(_), Some(ResponseBody::Failed(Reason::Busy))) = (request, &reply) {
            // The sender might not resend the decision, so start recovery early to learn it.
            self.expedite_recovery(now, id, OTHER_PROPOSER_GRACE);
        }
        reply
    }

    /// Calls `compute_update` to compute a new record and a reply from the entry of transaction `id`, and
    /// starts to persist that record. Returns the reply if it is available immediately.
    fn start_write(
        &mut self,
        shell: &mut dyn Shell,
        id: TransactionId,
        requester: Requester,
        compute_update: impl FnOnce(&mut Entry) -> (TransactionRecord, Option<PaxosReply>),
    ) -> Option<ResponseBody> {
        let table = Arc::clone(&self.config.transactions);
        let mut state = table.lock();
        let Some(entry) = state.entries.get_mut(&id) else {
            return Some(ResponseBody::Voted(PaxosReply::Rejected(Ballot::ZERO)));
        };
        // An entry without acceptors is left over from a partially written intent, and is about to be
        // deleted.
        if entry.pending_write.is_some() || entry.members.acceptors.is_empty() {
            return Some(ResponseBody::Failed(Reason::Busy));
        }
        let (record, reply) = compute_update(entry);
        let (steps, failure, is_canceled) = (Steps::default(), None, false);
        entry.pending_write = Some(PendingWrite {
            record,
            requester,
            reply,
            steps,
            outstanding_results: 0,
            failure,
            is_canceled,
        });
        self.continue_write(shell, &mut state, id).map(|(_, body)| body)
    }

    /// Starts the next steps of the entry's write. If no step is left, ends the write and returns its reply.
    fn continue_write(
        &mut self,
        shell: &mut dyn Shell,
        state: &mut TableState,
        id: TransactionId,
    ) -> Option<(Requester, ResponseBody)> {
        let entry = state.entries.get_mut(&id).expect("an entry is not removed during its write");
        let mut write = entry.pending_write.take().expect("the entry has a write in progress");
        let has_applied_rows = write.failure.is_none() && write.steps.applies_rows;
        if write.failure.is_none() {
            entry.on_written(&write);
            write.steps =
                if has_applied_rows { Steps::default() } else { self.next_steps(entry, &write.record) };
            write.outstanding_results = self.start_steps(shell, id, entry, &write);
            if write.outstanding_results > 0 {
                entry.pending_write = Some(write);
                return None;
            }
        }
        // Release the intent if it has been applied or aborted. Without a decision, release it only if the
        // coordinator has canceled it, or if the write for the prepare request has failed.
        let should_release_intent = match entry.record.decision {
            _ if has_applied_rows => true,
            Some(Decision::Commit) => write.failure.is_none(),
            Some(Decision::Abort) => true,
            None => write.is_canceled || write.reply.is_none() && write.failure.is_some(),
        };
        if should_release_intent {
            self.release_intent(shell, state, id);
        }
        let body = match (write.failure, write.reply) {
            (Some(reason), _) => ResponseBody::Failed(reason),
            (None, Some(reply)) => ResponseBody::Voted(reply),
            (None, None) if should_release_intent => ResponseBody::Failed(Reason::Busy),
            (None, None) => ResponseBody::Prepared,
        };
        Some((write.requester, body))
    }

    /// The steps that must be performed next, so that the state of `entry` on disk eventually matches
    /// `record`.
    ///
    /// A batch is atomic, so all steps usually go into the same batch. However, the store may put a large
    /// value into a separate batch, which could reach the disk out of order. If the intent or its rows are
    /// large, the steps are therefore submitted one at a time, each after the previous one has been stored.
    fn next_steps(&self, entry: &Entry, record: &TransactionRecord) -> Steps {
        let logs_record = *record != entry.record;
        let Some(intent) = entry.intent.as_ref().filter(|_| record.decision != Some(Decision::Abort)) else {
            return Steps { logs_record, ..Steps::default() };
        };
        let (logs_intent, applies_rows) =
            (intent.unlogged_encoding.is_some(), record.decision == Some(Decision::Commit));
        let is_large = intent
            .unlogged_encoding
            .as_ref()
            .is_some_and(|bytes| bytes.len() >= self.config.large_record_bytes)
            || applies_rows && intent.parts.iter().any(|part| self.is_large(part));
        match is_large {
            true if logs_intent => Steps { logs_intent, ..Steps::default() },
            true if logs_record => Steps { logs_record, ..Steps::default() },
            true if applies_rows && intent.parts.iter().any(|part| !part.chunks().is_empty()) => {
                Steps { applies_chunk: true, ..Steps::default() }
            }
            // Only this node takes part in the transaction. No other node will ask for the decision, so the
            // decision need not be logged.
            false if applies_rows && entry.members.nodes == [self.config.node] => {
                Steps { applies_rows, ..Steps::default() }
            }
            _ => Steps { logs_intent, logs_record, applies_rows, applies_chunk: false },
        }
    }

    /// Whether the rows that the transaction writes to the key of `part` are so large that the store may
    /// write them in a separate batch. The size includes the key's name, which is stored again with each
    /// element of a collection.
    pub(super) fn is_large(&self, part: &TransactionPart) -> bool {
        let name_bytes = |rows| repeated_name_bytes(part.key().key, rows);
        let elements = part.rows.elements().filter(|_| name_bytes(1) > 0);
        part.bulk.is_some()
            || part.rows.bytes() + elements.map_or(0, |elements| name_bytes(elements.rows().count()))
                >= self.config.large_record_bytes
    }

    /// Submits the steps of `write` to the store. Returns how many results the store will report for them.
    fn start_steps(
        &mut self,
        shell: &mut dyn Shell,
        id: TransactionId,
        entry: &mut Entry,
        write: &PendingWrite,
    ) -> usize {
        let (completion, steps, mut result_count) = (CompletionTag::Transaction(id), write.steps, 0);
        if steps == Steps::default() {
            return 0;
        }
        self.delete_obsolete_log_entries(shell);
        if let Some(HeldIntent { unlogged_encoding: Some(bytes), .. }) =
            entry.intent.as_ref().filter(|_| steps.logs_intent)
        {
            entry.logged_chunk_count = 0;
            for (key, chunk) in log::chunks(id, bytes) {
                shell.set_log_entry(completion, &key, Some(chunk));
                (entry.logged_chunk_count, result_count) = (entry.logged_chunk_count + 1, result_count + 1);
            }
        }
        if steps.logs_record {
            shell.set_log_entry(
                completion,
                &log::record_key(id),
                Some(&log::record_value(&write.record, &entry.members)),
            );
            result_count += 1;
        }
        if steps.applies_chunk {
            self.config.transactions.applied_chunk_count.fetch_add(1, Ordering::SeqCst);
            let part = entry.next_staged_part();
            shell.apply_staged_chunk(completion, part.key(), &log::staged_chunk_key(id, part.chunks().start));
            result_count += 1;
        }
        let parts = entry.intent.iter().filter(|_| steps.applies_rows).flat_map(|intent| &intent.parts);
        for part in parts.filter(|part| part.is_write()) {
            if shell.apply_if_large(completion, part.key(), &part.rows) {
                result_count += 1;
            } else {
                part.rows.for_each_row(part.key(), |row| {
                    shell.apply(completion, row);
                    result_count += 1;
                });
            }
            // The coordinator normally sends the rows to the other replicas. If the transaction is being
            // recovered because the coordinator may have failed, or if this node is a fallback, store hints
            // so that hinted handoff delivers the rows.
            let (local_node, replicas) = (self.config.node, self.ring.replicas(part.key().slot()));
            if entry.recovery.ballot != Ballot::ZERO
                || entry.recovery.attempts > 0
                || !replicas.contains(&local_node)
            {
                for &replica in replicas.iter().filter(|&&replica| replica != local_node) {
                    shell.store_hint(replica, part.key(), part.oldest_version());
                }
            }
        }
        result_count
    }

    /// Drops the intent of transaction `id` and releases its locks. Also removes the entry, unless its record
    /// holds a promise, a vote or a decision.
    fn release_intent(&mut self, shell: &mut dyn Shell, state: &mut TableState, id: TransactionId) {
        if let Some(mut intent) = self.config.transactions.take_intent(state, id) {
            intent.locks.release(shell);
        }
        let Some(entry) = state.entries.get_mut(&id) else { return };
        if let Some(staged) = state.staged_chunks.get_mut(&id) {
            staged.intent_entry_count = staged.intent_entry_count.max(entry.logged_chunk_count);
        }
        self.transaction_state
            .obsolete_log_keys
            .extend(log::chunk_keys(id, std::mem::take(&mut entry.logged_chunk_count)));
        if entry.record == TransactionRecord::default() {
            state.entries.remove(&id);
        }
    }

    /// Discards the intent of a transaction that will not commit, or that has committed without this node as
    /// a participant. This node's Paxos votes are kept.
    pub(super) fn cancel_intent(&mut self, shell: &mut dyn Shell, now: MonoMicros, id: TransactionId) {
        self.schedule_recovery_check(now);
        let table = Arc::clone(&self.config.transactions);
        let mut state = table.lock();
        match state.entries.get_mut(&id) {
            Some(Entry { pending_write: Some(write), .. }) => write.is_canceled = true,
            // A committed intent may have been applied in part. Recovery applies the rest.
            Some(entry) if entry.record.decision != Some(Decision::Commit) => {
                self.release_intent(shell, &mut state, id);
            }
            _ => {}
        }
    }

    /// Deletes the record of a transaction whose decision no node needs any more.
    pub(super) fn delete_record(&mut self, shell: &mut dyn Shell, now: MonoMicros, id: TransactionId) {
        self.schedule_recovery_check(now);
        let table = Arc::clone(&self.config.transactions);
        let mut state = table.lock();
        // An entry with a write in progress cannot be deleted now. Because the entry stays in the table, this
        // node will later recover the transaction, and that recovery ends by deleting the entry.
        let Some(entry) = state.entries.get_mut(&id).filter(|entry| entry.pending_write.is_none()) else {
            return;
        };
        if std::mem::take(&mut entry.record) != TransactionRecord::default() {
            self.transaction_state.obsolete_log_keys.push(log::record_key(id));
        }
        self.release_intent(shell, &mut state, id);
    }

    pub(in crate::coordinator) fn delete_obsolete_log_entries(&mut self, shell: &mut dyn Shell) {
        self.transaction_state
            .obsolete_log_keys
            .drain(..)
            .for_each(|key| shell.set_log_entry(CompletionTag::LogDeletion(key), &key, None));
    }

    /// Deletes the log entries with `keys` together with the next write to the log, or at the next check of the
    /// table.
    pub(in crate::coordinator) fn delete_log_entries_soon(
        &mut self,
        now: MonoMicros,
        keys: impl IntoIterator<Item = LogKey>,
    ) {
        self.transaction_state.obsolete_log_keys.extend(keys);
        self.schedule_recovery_check(now);
    }
}

impl Entry {
    /// The part whose staged chunk is applied next.
    fn next_staged_part(&mut self) -> &mut TransactionPart {
        let mut parts = self.intent.iter_mut().flat_map(|intent| &mut intent.parts);
        parts.find(|part| !part.chunks().is_empty()).expect("a chunk remains")
    }

    /// Updates the entry after the store has completed the steps of `write`.
    fn on_written(&mut self, write: &PendingWrite) {
        if let Some(intent) = self.intent.as_mut().filter(|_| write.steps.logs_intent) {
            intent.unlogged_encoding = None;
        }
        if write.steps.applies_chunk {
            self.next_staged_part().bulk.iter_mut().for_each(|bulk| bulk.chunks.start += 1);
        }
        if write.steps.logs_record {
            debug_assert!(write.record.promised >= self.record.promised, "promised ballots never decrease");
            debug_assert!(self.record.decision.is_none(), "a decision is final");
            self.record = write.record;
        }
        let is_decision_stored = write.steps.logs_record || write.steps.applies_rows;
        if let (Some(learned_decision), Some(decision), true) =
            (&self.learned_decision, write.record.decision, is_decision_stored)
        {
            let first_decision = *learned_decision.get_or_init(|| decision);
            assert_eq!(first_decision, decision, "a transaction has only one outcome");
        }
    }
}

impl Coordinator {
    /// Serves a [`Message::Paxos`].
    pub(in crate::coordinator) fn serve_paxos(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        transaction: (TransactionId, Option<&TransactionMembers>),
        step: PaxosRequest,
        requester: Requester,
    ) {
        if let Some(body) = self.env.handle_paxos_request(shell, now.mono, transaction, step, requester) {
            self.reply(shell, now, requester, body);
        }
    }

    /// Serves a [`Message::Forget`].
    pub(in crate::coordinator) fn serve_forget(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        id: TransactionId,
    ) {
        self.env.delete_record(shell, now.mono, id);
    }

    /// Handles one of the results that the store reports for the [`PendingWrite`] of transaction `id`.
    pub(in crate::coordinator) fn on_transaction_written(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        id: TransactionId,
        failure: Option<Reason>,
    ) {
        let table = Arc::clone(&self.env.config.transactions);
        let mut state = table.lock();
        let entry = state.entries.get_mut(&id).expect("an entry is not removed during its write");
        let write = entry.pending_write.as_mut().expect("the entry has a write in progress");
        if write.steps.applies_chunk && failure.is_none() {
            // A bulk write may take any time, as long as it makes progress.
            entry.recovery.in_doubt_at = entry
                .recovery
                .in_doubt_at
                .max(self.env.new_recovery_state(now.mono, Duration::ZERO).in_doubt_at);
            match write.requester {
                Requester::Local(request) => self.extend_deadline(request, now.mono),
                Requester::Peer { link, request } => shell.respond(link, &Message::InProgress { request }),
            }
        }
        (write.outstanding_results, write.failure) =
            (write.outstanding_results - 1, write.failure.or(failure));
        let ready_reply = if write.outstanding_results == 0 {
            self.env.continue_write(shell, &mut state, id)
        } else {
            None
        };
        drop(state);
        if let Some((requester, body)) = ready_reply {
            self.env.schedule_recovery_check(now.mono);
            self.reply(shell, now, requester, body);
            self.resume_reads(shell, now);
        }
    }

    fn reply(&mut self, shell: &mut dyn Shell, now: Now, requester: Requester, body: ResponseBody) {
        match requester {
            Requester::Local(request) => self.deliver(shell, now, self.env.config.node, request, body),
            Requester::Peer { link, request } => shell.respond(link, &reply_message(request, &body)),
        }
    }
}

/// The reply message for a result of [`CoordinatorState::handle_paxos_request`] or
/// [`CoordinatorState::log_intent`].
pub(super) fn reply_message(request: RequestId, body: &ResponseBody) -> Message<'static> {
    match *body {
        ResponseBody::Prepared => Message::Prepared { request },
        ResponseBody::Voted(reply) => Message::Voted { request, reply },
        ResponseBody::Failed(reason) => Message::Failed { request, reason },
        ref other => unreachable!("unexpected reply of a participant: {other:?}"),
    }
}
