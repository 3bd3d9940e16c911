//! The `--transactions` scenario. As in the server, the first attempt of a multi-key transaction reads its
//! keys from the local store or at ONE. If that data turns out to be stale, the next attempt reads at QUORUM.
//! Transactions move money between accounts and move jobs (list elements) between lists, while single-key
//! commands modify the same keys.
//!
//! Each transaction must be atomic under any fault. `transactions/invariants.rs` checks this and the other
//! invariants.

mod invariants;
mod program;

use std::collections::BTreeMap;

use gyre_cluster::coordinator::{ReadMode, Tag};
use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::{Levels, RequestId};
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::rmw::RmwReply;
use gyre_cluster::transaction::WriteSet;
use gyre_storage::{KeyRef, Record, Version};

pub(crate) use invariants::TransactionChecker;
use invariants::TransactionStatus;
use program::{Observations, Program, ProgramEnv};

use crate::event::Event;
use crate::node::node_id;
use crate::operations::OPERATION_TIME_MAX;
use crate::plan::RunPlan;
use crate::queue::{MS, Micros, SECOND};
use crate::world::World;

/// Every operation has a unique number, its *tag*. This bit is set in the tags of the transaction workload,
/// to distinguish its operations from those of the other workloads.
const TRANSACTION_TAG_BIT: u64 = 1 << 60;
/// The placeholder for the key index in the tag of a commit or of a single-key command. A tag encodes a
/// transaction ID, a retry count and a key index, but only a transaction's reads need the key index, to
/// identify the key that was read.
const NO_KEY_INDEX: u64 = 0xff;
/// The transaction ID in the tag of an operation that only releases locks, after a transaction has been
/// abandoned.
const NO_TRANSACTION: u64 = 0;
/// The maximum number of attempts per transaction.
const ATTEMPTS_MAX: u64 = 12;

/// The maximum latency of a command, including its retries, while a single node other than the client's own
/// is down or paused.
const LATENCY_MAX: Micros = 1_500 * MS;

/// The settings of a run with transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransactionSettings {
    pub(crate) quorum_mode: QuorumMode,
    /// Whether committed transactions must be serializable. That is not required if fallbacks may let both
    /// sides of a network partition keep serving.
    pub(crate) is_serializable: bool,
    /// Whether commands on healthy nodes must finish within [`LATENCY_MAX`]. This is required only of runs in
    /// which a single node fails at a time.
    pub(crate) has_latency_bound: bool,
}

/// The state of the transaction workload.
#[derive(Debug, Default)]
pub(crate) struct TransactionWorkload {
    last_id: u64,
    in_progress: BTreeMap<u64, ActiveTransaction>,
    pub(crate) checker: TransactionChecker,
}

/// A transaction or single-key command in progress, with the state of its current attempt.
#[derive(Debug)]
struct ActiveTransaction {
    client: usize,
    node: usize,
    worker: usize,
    /// What the transaction or command does.
    program: Program,
    write_set: WriteSet,
    /// The number of pending reads.
    pending_reads: usize,
    /// Whether one of the reads has failed.
    has_read_failed: bool,
    /// The number of retries so far.
    retries: u64,
    /// Whether the attempt reads at QUORUM. It does if the previous attempt read stale data from the local
    /// store or at ONE.
    reads_at_quorum: bool,
    started_at: Micros,
    /// When the most recent attempt to commit started. For a single-key command, when the command started.
    commit_started_at: Option<Micros>,
    /// The ID under which the locks of the previous, aborted attempt stay reserved for the next attempt.
    retry_id: Option<RequestId>,
    /// The values that the program has read, for the checker.
    observed: Observations,
}

/// Whether the operation `tag` belongs to the transaction workload.
pub(crate) fn is_transaction_tag(tag: Tag) -> bool {
    tag.0 >> 60 == 1
}

fn tag_of(id: u64, retries: u64, key_index: u64) -> Tag {
    Tag(TRANSACTION_TAG_BIT | id << 16 | retries << 8 | key_index)
}

fn id_of(tag: Tag) -> u64 {
    (tag.0 & !TRANSACTION_TAG_BIT) >> 16
}

/// Runs the read-only `program` on the records that the transaction has already read into `write_set`, and
/// returns the values that the program has seen.
fn observe(program: Program, write_set: &mut WriteSet, now: Micros) -> Observations {
    let now = gyre_storage::UnixMillis(crate::clock::true_time_ms(now));
    program.run(0, write_set, &ProgramEnv { now, actor: 1, writer_id: &|_| 1, stamp: &|observed| observed })
}

impl World {
    /// Submits a client's next transaction or command.
    pub(crate) fn submit_transaction(&mut self, client: usize) {
        let is_busy = self.transactions.in_progress.values().any(|transaction| transaction.client == client);
        if self.are_clients_stopped || is_busy {
            return;
        }
        self.transactions.last_id += 1;
        let id = self.transactions.last_id;
        let program = Program::pick(&mut self.env.random, self.transactions.checker.job_count());
        let (node, worker) = (self.clients[client].node, self.clients[client].worker);
        let transaction = ActiveTransaction {
            client,
            node,
            worker,
            program,
            write_set: WriteSet::default(),
            pending_reads: 0,
            has_read_failed: false,
            retries: 0,
            reads_at_quorum: false,
            started_at: self.env.queue.now(),
            commit_started_at: None,
            retry_id: None,
            observed: Observations::default(),
        };
        self.transactions.in_progress.insert(id, transaction);
        let delay = self.env.random.within(20..300);
        self.env.queue.after(delay, Event::Invoke { node, tag: tag_of(id, 0, NO_KEY_INDEX) });
    }

    /// Starts a transaction or command that has reached its node.
    pub(crate) fn begin_transaction(&mut self, node: usize, tag: Tag) {
        let id = id_of(tag);
        let Some(transaction) = self.transactions.in_progress.get_mut(&id) else { return };
        transaction.started_at = self.env.queue.now();
        self.transactions.checker.begin(id, transaction.program, self.env.queue.now());
        if self.nodes[node].process.is_none() {
            return self.end_transaction(id, TransactionStatus::Rejected);
        }
        if transaction.program.is_transaction() {
            return self.read_keys(id);
        }
        transaction.commit_started_at = Some(self.env.queue.now());
        let (worker, program) = (transaction.worker, transaction.program);
        let levels = self.levels();
        if let (Program::ReadLedger { account }, true) = (program, self.reads_wait_for_intents()) {
            self.mark_visible_transfers(account);
        }
        self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            let name = program::key_name(program.keys()[0]);
            let (key, value) = (KeyRef::new(0, &name), program::value_with_id(id));
            shell.env.receipts.begin(tag, key.hash64(), shell.env.queue.now());
            let mut commands = Vec::new();
            match program.single_key_rmw(&value, &mut commands) {
                Some(rmw) => core.read_modify_write(shell, now, tag, key, &rmw, levels),
                None if matches!(program, Program::ReadLedger { .. } | Program::ReadSequence) => {
                    core.read(shell, now, tag, key, ReadMode::Record, levels.read_level());
                }
                None => drop(core.write(shell, now, tag, key, Some(&value), None, levels.write_level())),
            }
        });
    }

    /// Prepares the checker for a read of the *ledger* of `account`, which lists the account's transfers.
    /// Examines the recent transfers to or from `account` whose outcome the checker does not know yet. If
    /// some replica already has such a transfer in the ledger of the transfer's other account, the transfer
    /// is marked as visible, which means that the read must return it too.
    fn mark_visible_transfers(&mut self, account: usize) {
        let now = self.env.queue.now();
        for (id, account) in
            self.transactions.checker.undecided_transfers(account, now.saturating_sub(SECOND))
        {
            let ledger_read = Program::ReadLedger { account };
            let name = program::key_name(ledger_read.keys()[0]);
            let key = KeyRef::new(0, &name);
            let replicas =
                self.ring.replicas(key.slot()).iter().map(|id| &self.nodes[self.env.node_indices[id]]);
            let is_visible = replicas.filter(|node| node.process.is_some()).any(|node| {
                let mut write_set = WriteSet::default();
                write_set.add_to_read_set(key, node.stored_record(key));
                observe(ledger_read, &mut write_set, now).ledger.contains(&id)
            });
            if is_visible {
                self.transactions.checker.mark_visible(id, now);
            }
        }
    }

    fn levels(&self) -> Levels {
        let quorum_mode = self.plan.transactions.map_or(QuorumMode::Strict, |settings| settings.quorum_mode);
        Levels { read: Consistency::Quorum, write: Consistency::Quorum, quorum_mode }
    }

    /// Reads the transaction's keys. The first attempt reads locally or at ONE.
    fn read_keys(&mut self, id: u64) {
        let mut levels = self.levels();
        let can_read_locally =
            self.plan.node_count <= self.plan.replication_factor && self.env.random.chance(500);
        let Some(transaction) = self.transactions.in_progress.get_mut(&id) else { return };
        let reads_at_quorum = transaction.reads_at_quorum;
        if !reads_at_quorum {
            levels.read = Consistency::One;
        }
        let (retries, keys) = (transaction.retries, transaction.program.keys());
        transaction.write_set = WriteSet::default();
        transaction.pending_reads = keys.len();
        let (node, worker) = (transaction.node, transaction.worker);
        let mut write_set = WriteSet::default();
        self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            for key in keys {
                let name = program::key_name(key);
                let key_ref = KeyRef::new(0, &name);
                if !reads_at_quorum && can_read_locally {
                    write_set.add_to_read_set(key_ref, shell.store.read(key_ref).unwrap_or_default());
                } else {
                    let tag = tag_of(id, retries, key as u64);
                    core.read(shell, now, tag, key_ref, ReadMode::Record, levels.read_level());
                }
            }
        });
        if !reads_at_quorum && can_read_locally {
            transaction.write_set = write_set;
            transaction.pending_reads = 0;
            self.run_transaction(id);
        }
    }

    /// Runs the transaction on the records that were read, and commits it.
    fn run_transaction(&mut self, id: u64) {
        let levels = self.levels();
        let Some(transaction) = self.transactions.in_progress.get_mut(&id) else { return };
        let mut write_set = std::mem::take(&mut transaction.write_set);
        let (reads_at_quorum, retry_id) = (transaction.reads_at_quorum, transaction.retry_id.take());
        transaction.commit_started_at = Some(self.env.queue.now());
        let (node, worker, program) = (transaction.node, transaction.worker, transaction.program);
        let tag = tag_of(id, transaction.retries, NO_KEY_INDEX);
        let Some(process) = &self.nodes[node].process else { return };
        if !process.hlc.is_trusted() {
            // The node has not yet compared its clock with its peers' clocks, so it cannot assign versions.
            return self.end_transaction(id, TransactionStatus::Rejected);
        }
        let actor = process.actor.current();
        let observed = self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            let (hlc, store) = (shell.hlc, shell.store);
            let stamp = |observed: Version| {
                let version = hlc.stamp_after(now, node_id(node).0, observed);
                let _ = store.persist_clock(version.hlc);
                version
            };
            let observed = program.run(
                id,
                &mut write_set,
                &ProgramEnv { now: now.wall, actor, writer_id: &|key| core.writer_id(key), stamp: &stamp },
            );
            let parts = write_set.take_parts();
            let rows = parts
                .iter()
                .filter(|part| !part.rows.is_absent())
                .map(|part| (part.key().hash64(), part.rows.newest_version()));
            shell.env.receipts.begin_transaction(tag, rows.collect());
            core.commit(shell, now, tag, parts, levels, reads_at_quorum, retry_id);
            observed
        });
        if let (Some(transaction), Some(observed)) = (self.transactions.in_progress.get_mut(&id), observed) {
            transaction.observed = observed;
        }
    }

    /// Handles the outcome of one of a transaction's operations.
    pub(crate) fn handle_transaction_outcome(&mut self, tag: Tag, outcome: Outcome) {
        let (id, key_index) = (id_of(tag), tag.0 & 0xff);
        let retries = tag.0 >> 8 & 0xff;
        if id == NO_TRANSACTION {
            return;
        }
        let Some(transaction) =
            self.transactions.in_progress.get_mut(&id).filter(|transaction| transaction.retries == retries)
        else {
            return self
                .record_if_violation(Err(format!("transaction {id} ended a second time, with {outcome:?}")));
        };
        if key_index != NO_KEY_INDEX {
            transaction.pending_reads -= 1;
            match outcome {
                Outcome::Record(record) => {
                    transaction
                        .write_set
                        .add_to_read_set(KeyRef::new(0, &program::key_name(key_index as usize)), record);
                }
                _ => transaction.has_read_failed = true,
            }
            match (transaction.pending_reads, transaction.has_read_failed) {
                (0, true) => self.end_transaction(id, TransactionStatus::Rejected),
                (0, false) => self.run_transaction(id),
                _ => {}
            }
            return;
        }
        let (node, started_at) = (transaction.node, transaction.commit_started_at.unwrap_or_default());
        let elapsed = self.env.queue.now() - started_at;
        if elapsed > 2 * OPERATION_TIME_MAX && self.resumed_at[node] < started_at {
            let message = format!("transaction {id} took {} ms: {:?}", elapsed / MS, transaction.program);
            return self.record_if_violation(Err(message));
        }
        let status = match outcome {
            Outcome::Aborted { retry_id, needs_fresh_reads, .. } if retries + 1 < ATTEMPTS_MAX => {
                transaction.retries += 1;
                transaction.reads_at_quorum = needs_fresh_reads;
                transaction.retry_id = Some(retry_id);
                self.report.transaction_retries += 1;
                return self.read_keys(id);
            }
            Outcome::Aborted { retry_id, .. } => {
                transaction.retry_id = Some(retry_id);
                TransactionStatus::Rejected
            }
            Outcome::Record(record) => {
                self.check_single_key_read(id, record);
                TransactionStatus::Done(None)
            }
            Outcome::Committed => TransactionStatus::Done(None),
            Outcome::RmwDone(reply) => {
                if let (Program::IncrementSequence, RmwReply::Integer(number)) = (transaction.program, reply)
                {
                    transaction.observed.sequence_value = Some(number);
                }
                TransactionStatus::Done(None)
            }
            Outcome::Written(version) => TransactionStatus::Done(Some(version)),
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnverified
                | Failure::BlockedByIntent
                | Failure::NoPrimary
                | Failure::TransactionAborted
                | Failure::Overloaded,
            ) => TransactionStatus::Rejected,
            Outcome::Failed(_) => TransactionStatus::OutcomeUnknown,
            other_outcome => {
                return self.record_if_violation(Err(format!(
                    "transaction {id} has the unexpected outcome {other_outcome:?}"
                )));
            }
        };
        self.end_transaction(id, status);
    }

    /// Whether reads outside transactions always wait for the intents of prepared transactions. In some runs
    /// they do not, because a sloppy read ignores an intent if the replicas that decide the transaction's
    /// outcome are on the other side of a partition.
    fn reads_wait_for_intents(&self) -> bool {
        self.plan.transactions.is_some_and(|settings| settings.is_serializable)
    }

    /// Checks `record`, which is the result of the single-key read with the ID `id`.
    fn check_single_key_read(&mut self, id: u64, record: Record) {
        let (now, reads_wait_for_intents) = (self.env.queue.now(), self.reads_wait_for_intents());
        let Some(transaction) = self.transactions.in_progress.get_mut(&id) else { return };
        let mut write_set = WriteSet::default();
        write_set.add_to_read_set(KeyRef::new(0, &program::key_name(transaction.program.keys()[0])), record);
        transaction.observed = observe(transaction.program, &mut write_set, now);
        let (Program::ReadLedger { account }, true) = (transaction.program, reads_wait_for_intents) else {
            transaction.observed.sequence_value =
                transaction.observed.sequence_value.filter(|_| reads_wait_for_intents);
            return;
        };
        let verdict = self.transactions.checker.check_ledger_read(
            account,
            &transaction.observed.ledger,
            (transaction.started_at, now),
        );
        self.record_if_violation(verdict);
    }

    fn end_transaction(&mut self, id: u64, status: TransactionStatus) {
        let Some(transaction) = self.transactions.in_progress.remove(&id) else { return };
        if transaction.retry_id.is_some() {
            // As in the server, an empty commit releases the locks that were kept for the next attempt.
            let (tag, levels) = (tag_of(NO_TRANSACTION, 0, NO_KEY_INDEX), self.levels());
            self.nodes[transaction.node].step(&mut self.env, transaction.worker, |core, shell, now| {
                core.commit(shell, now, tag, Vec::new(), levels, false, transaction.retry_id);
            });
        }
        let now = self.env.queue.now();
        let outcome_index = match status {
            TransactionStatus::Done(_) => 0,
            TransactionStatus::Rejected => 1,
            TransactionStatus::OutcomeUnknown => 2,
        };
        self.report.transaction_outcomes[outcome_index] += 1;
        let (elapsed, has_latency_bound) = (
            now - transaction.started_at,
            self.plan.transactions.is_some_and(|settings| settings.has_latency_bound),
        );
        let was_never_paused = self.resumed_at[transaction.node] < transaction.started_at
            && !self.nodes[transaction.node].is_paused;
        if has_latency_bound && was_never_paused && elapsed > LATENCY_MAX {
            self.record_if_violation(Err(format!(
                "transaction {id} took {} ms with one node down: {transaction:?}",
                elapsed / MS
            )));
        }
        let is_serializable = self.plan.transactions.is_some_and(|settings| settings.is_serializable);
        let commit_started_at = transaction.commit_started_at.unwrap_or(now);
        let ActiveTransaction { client, program, observed, .. } = transaction;
        let verdict =
            self.transactions.checker.end(id, status, (commit_started_at, now), &observed, is_serializable);
        let verdict = verdict.map_err(|message| {
            format!("{message}\ntransaction {id} of node {}: {program:?}", transaction.node)
        });
        self.record_if_violation(verdict);
        let has_failed = !matches!(status, TransactionStatus::Done(_));
        let is_after_recovery = self.recovered_at.is_some_and(|at| commit_started_at >= at);
        if has_failed && is_after_recovery && is_serializable && transaction.retries + 1 < ATTEMPTS_MAX {
            self.record_if_violation(Err(format!(
                "transaction {id} failed after the cluster had recovered: {program:?} {status:?}"
            )));
        }
        if has_failed && self.env.random.chance(700) || self.env.random.chance(100) {
            self.clients[client].reconnect(&mut self.env.random, self.plan.node_count);
        }
        let delay = self.env.random.below(self.plan.think_time_max) + MS;
        self.env.queue.after(delay, Event::ClientStep { client });
    }

    /// Ends the transactions of a stopped node. A transaction that was committing has an unknown outcome.
    pub(crate) fn end_transactions_on_node(&mut self, node: usize) {
        let id_if_on_node =
            |(id, transaction): (&u64, &ActiveTransaction)| (transaction.node == node).then_some(*id);
        let interrupted_ids: Vec<u64> =
            self.transactions.in_progress.iter().filter_map(id_if_on_node).collect();
        for id in interrupted_ids {
            let is_committing = self.transactions.in_progress[&id].commit_started_at.is_some();
            self.end_transaction(
                id,
                if is_committing { TransactionStatus::OutcomeUnknown } else { TransactionStatus::Rejected },
            );
        }
    }

    /// Adds the run's parameters to a failure message.
    pub(crate) fn describe_transaction_failure(&self, message: &str) -> String {
        let RunPlan { node_count, replication_factor, faults, transactions, has_ring_changes, fsync, .. } =
            &self.plan;
        let now = self.env.queue.now() as f64 / SECOND as f64;
        format!(
            "at {now:.6} s: {message}\n{node_count} nodes, replication factor {replication_factor}, \
             {transactions:?}, fsync policy {fsync:?}, ring changes: {has_ring_changes}, faults {faults:?}"
        )
    }

    /// Checks the final state of the transaction workload.
    pub(crate) fn check_transactions(&mut self) -> Result<(), String> {
        if let Some((id, transaction)) = self.transactions.in_progress.first_key_value() {
            return Err(format!("transaction {id} never ended: {transaction:?}"));
        }
        let is_serializable = self.plan.transactions.is_some_and(|settings| settings.is_serializable);
        let now = self.env.queue.now();
        let mut write_set = WriteSet::default();
        for key in 0..program::KEY_COUNT {
            let name = program::key_name(key);
            let key_ref = KeyRef::new(0, &name);
            let replicas = self.ring.replicas(key_ref.slot()).iter().map(|id| self.env.node_indices[id]);
            let records: Vec<_> =
                replicas.map(|node| (node, self.nodes[node].stored_record(key_ref))).collect();
            let normalized =
                |index: usize| crate::checkers::convergence::normalize(&records[index].1, key_ref);
            if let Some(index) = (1..records.len()).find(|&index| normalized(index) != normalized(0)) {
                let name = String::from_utf8_lossy(&name).into_owned();
                return Err(format!("the replicas of {name} differ: {:?}, {:?}", records[0], records[index]));
            }
            write_set.add_to_read_set(key_ref, records[0].1.clone());
        }
        for program in [Program::ReadAccounts, Program::ReadLists] {
            let observed = observe(program, &mut write_set, now);
            if is_serializable {
                self.transactions.checker.check_snapshot(&observed, (now, now))?;
            } else {
                self.transactions.checker.check_nothing_lost(&observed)?;
            }
        }
        if !is_serializable {
            return Ok(());
        }
        let number = observe(Program::ReadSequence, &mut write_set, now).sequence_value.unwrap_or_default();
        self.transactions.checker.check_final_sequence_value(number, now)?;
        self.transactions.checker.check_lost_updates()
    }
}
