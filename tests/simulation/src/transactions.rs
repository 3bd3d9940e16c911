//! The `--transactions` scenario, in which clients send real commands to the production executor.
//! Transactions move money between accounts and move jobs (list elements) between lists, while single-key
//! commands modify the same keys.
//!
//! Each transaction must be atomic under any fault. `transactions/invariants.rs` checks this and the other
//! invariants.
//!
//! A client has one *request* in progress at a time. It consists of *steps*: either one single-key command,
//! or one or more pipelined transactions. A step's `Program` determines its commands.

mod commands;
mod datacenters;
mod documents;
mod host;
mod invariants;
mod pipeline;
mod program;
mod single_key;
mod tasks;
mod workers;

use std::collections::BTreeMap;
use std::rc::Rc;

use gyre_cluster::coordinator::Tag;
use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::Failure;
use gyre_executor::{ClientOptions, Request, Transaction};
use gyre_protocol::{Reply, Resp};
use gyre_storage::{KeyRef, Record, UnixMillis, Version};

pub(crate) use host::ForwardedRequest;
pub(crate) use invariants::TransactionChecker;
use invariants::TransactionStatus;
use pipeline::{CommitPoint, Pipeline, Step};
use program::{Observations, Program};
use workers::TaskWorkers;

use crate::checkers::ensure;
use crate::event::Event;
use crate::network::WorkerAddress;
use crate::plan::RunPlan;
use crate::queue::{MS, Micros, SECOND};
use crate::world::World;

/// Every operation has a unique number, its *tag*. This bit is set in the tags of the transaction workload,
/// to distinguish its operations from those of the other workloads.
const TRANSACTION_TAG_BIT: u64 = 1 << 60;
/// The share of the requests that are pipelines of several transactions.
const PIPELINES_PER_MILLE: u64 = 100;
/// The TTL that `EXPIRE` sets, which outlasts any run.
const TTL_SECONDS: u64 = 100_000_000;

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
#[derive(Default)]
pub(crate) struct TransactionWorkload {
    last_id: u64,
    commit_count: u64,
    /// The requests in progress, by ID. A request's steps have consecutive IDs, starting at the request's ID.
    in_progress: BTreeMap<u64, Pipeline>,
    /// When the latest step of any request ended.
    pub(crate) last_step_ended_at: Micros,
    workers: TaskWorkers,
    merged: datacenters::Expectations,
    pub(crate) checker: TransactionChecker,
}

impl TransactionWorkload {
    pub(crate) fn new(plan: &RunPlan) -> TransactionWorkload {
        let may_lose_votes = plan.replication_factor.min(plan.node_count) > 3
            || plan.has_ring_changes && !plan.has_one_fault_at_a_time();
        TransactionWorkload { checker: TransactionChecker::new(may_lose_votes), ..Default::default() }
    }

    /// Finds the step that runs `transaction`, unless its request has ended. The match is unique, because a
    /// request never contains two equal transactions.
    fn step_mut(&mut self, request_id: u64, transaction: &Transaction) -> Option<&mut Step> {
        self.in_progress.get_mut(&request_id)?.steps.iter_mut().find(|step| *step.transaction == *transaction)
    }

    /// Records that `transaction` may commit from now on, even if its client receives no reply.
    fn allow_effect(&mut self, request_id: u64, transaction: &Transaction) {
        if let Some(step) = self.step_mut(request_id, transaction) {
            step.may_have_effect = true;
        }
    }

    /// Records the position of `transaction` in the commit order. Fails if it has already committed.
    fn record_commit(
        &mut self,
        request_id: u64,
        transaction: &Transaction,
        started_at: Micros,
    ) -> Result<(), String> {
        self.commit_count += 1;
        let commit = CommitPoint { position: self.commit_count, started_at };
        let Some(step) = self.step_mut(request_id, transaction) else { return Ok(()) };
        ensure!(step.commit.replace(commit).is_none(), "transaction {} committed twice", step.id);
        Ok(())
    }
}

/// Whether the operation `tag` belongs to the transaction workload.
pub(crate) fn is_transaction_tag(tag: Tag) -> bool {
    tag.0 >> 60 == 1
}

/// Runs the read-only `program` on the records that `record_of` returns.
fn observe(program: Program, record_of: impl Fn(KeyRef<'_>) -> Record, now: Micros) -> Observations {
    let now = UnixMillis(crate::clock::true_time_ms(now));
    let replies = program.commands(0).into_iter().map(|line| {
        let (command, args) = program::parse_command(&line);
        single_key::read_reply(command, &args, &record_of(KeyRef::new(0, args.get(1))), now)
    });
    program.observe(&Reply::Array(replies.collect()))
}

impl World {
    /// Submits a client's next command, transaction, or pipeline of transactions.
    pub(crate) fn submit_transaction(&mut self, client: usize) {
        let is_busy = self.transactions.in_progress.values().any(|pipeline| pipeline.client == client);
        if self.are_clients_stopped || is_busy {
            return;
        }
        if self.plan.is_active_active() {
            return self.submit_local_commands(client);
        }
        let programs = if self.env.random.chance(PIPELINES_PER_MILLE) {
            Program::pick_pipeline(&mut self.env.random)
        } else {
            vec![Program::pick(&mut self.env.random, self.transactions.checker.job_count())]
        };
        let id = self.transactions.last_id + 1;
        self.transactions.last_id += programs.len() as u64;
        let (node, worker) = (self.clients[client].node, self.clients[client].worker);
        let steps = (id..).zip(programs).map(|(id, program)| Step::new(id, program, &self.plan)).collect();
        let (address, started_at) = (WorkerAddress { node, worker }, self.env.queue.now());
        self.transactions.in_progress.insert(id, Pipeline { client, address, started_at, steps });
        let delay = self.env.random.within(20..300);
        self.env.queue.after(delay, Event::Invoke { node, tag: Tag(TRANSACTION_TAG_BIT | id) });
    }

    /// Starts a request that has reached its node.
    pub(crate) fn begin_transaction(&mut self, node: usize, tag: Tag) {
        let id = tag.0 & !TRANSACTION_TAG_BIT;
        let levels = self.levels(id);
        let Some(Pipeline { address, started_at, steps, .. }) = self.transactions.in_progress.get_mut(&id)
        else {
            return;
        };
        let address = *address;
        *started_at = self.env.queue.now();
        for step in steps.iter() {
            self.env.trace(format_args!("{node}: begins transaction {}: {:?}", step.id, step.program));
            self.transactions.checker.begin(step.id, step.program, *started_at);
        }
        if self.nodes[node].process.is_none() {
            self.report.transactions_without_quorum += steps.len() as u64;
            return self.end_transactions_on_node(node);
        }
        if let [Step { program, ref mut may_have_effect, .. }] = steps[..]
            && !program.is_transaction()
        {
            *may_have_effect = true;
            return self.begin_single_key_command(address, id, program);
        }
        let request =
            Request::new(id, client_options(levels), steps.iter().map(|step| Rc::clone(&step.transaction)));
        let worker = self.task_worker(address);
        let (host, executor) = (worker.host.clone(), Rc::clone(&worker.executor));
        worker.tasks.spawn(async move {
            let deliver = async |indexes: &[usize], replies: Vec<Reply>| {
                for (&index, reply) in indexes.iter().zip(replies) {
                    host.effect(move |world| world.handle_reply(id, index, &reply, None));
                }
            };
            executor.submit(&host, &request, deliver).await;
        });
    }

    fn begin_single_key_command(&mut self, address: WorkerAddress, id: u64, program: Program) {
        if let (Program::ReadLedger { account }, true) = (program, self.is_serializable()) {
            self.mark_visible_transfers(account);
        }
        let (key, levels) = (program::key_name(program.keys()[0]), self.levels(id));
        // Sometimes pipeline an expiry change after the command, to test that both can run as one
        // read-modify-write.
        let chained = match self.env.random.below(8) {
            0 => Some(format!("EXPIRE {key} {TTL_SECONDS}")),
            1 => Some(format!("PERSIST {key}")),
            _ => None,
        };
        let worker = self.task_worker(address);
        let host = worker.host.clone();
        worker.tasks.spawn(async move {
            let (reply, version) =
                single_key::run(&host, levels, &program.commands(id)[0], chained.as_deref()).await;
            host.effect(move |world| world.handle_reply(id, 0, &reply, version));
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
            let key = KeyRef::new(0, name.as_bytes());
            let replicas =
                self.ring.replicas(key.slot()).iter().map(|id| &self.nodes[self.env.node_indices[id]]);
            let is_visible = replicas.filter(|node| node.process.is_some()).any(|node| {
                observe(ledger_read, |key| node.stored_record(key), now).ledgers[0].1.contains(&id)
            });
            if is_visible {
                self.transactions.checker.mark_visible(id, now);
            }
        }
    }

    /// The levels of the request `id`. They vary in runs with fallbacks, because a node serializes the contended
    /// transactions that have equal levels, which would hide their conflicts on keys that no replica validates.
    fn levels(&self, id: u64) -> Levels {
        let quorum_mode = self.plan.transactions.map_or(QuorumMode::Strict, |settings| settings.quorum_mode);
        let level = if self.plan.is_active_active() { Consistency::LocalQuorum } else { Consistency::Quorum };
        let writes_to_all = id.is_multiple_of(3) && !self.is_serializable() && !self.plan.is_active_active();
        Levels { read: level, write: if writes_to_all { Consistency::All } else { level }, quorum_mode }
    }

    fn is_serializable(&self) -> bool {
        self.plan.transactions.is_some_and(|settings| settings.is_serializable)
    }

    /// Handles the reply to the step `index` of a request. For a blind write, `version` is the written
    /// version.
    fn handle_reply(&mut self, request_id: u64, index: usize, reply: &Reply, version: Option<Version>) {
        let may_lack_quorum = self.may_lack_quorum();
        let pipeline = self.transactions.in_progress.get_mut(&request_id).expect("a step has one reply");
        let step = &mut pipeline.steps[index];
        self.env.trace(format_args!("transaction {} replies {reply:?}", step.id));
        let status = if let Reply::Error(error) = reply {
            // Like a real client, the simulated one has only the text of the error.
            let lacks_quorum = error.starts_with("UNAVAILABLE needed")
                || error.starts_with("MISCONF the disk is full")
                || *error == Failure::ClockUnverified.to_string();
            self.report.transactions_without_quorum += u64::from(lacks_quorum && may_lack_quorum);
            match error.split(' ').next() {
                Some("TIMEOUT") => step.status_without_result(),
                Some("UNAVAILABLE" | "MISCONF") => TransactionStatus::Rejected,
                _ if *error == Failure::Overloaded.to_string() => TransactionStatus::Rejected,
                _ => {
                    let message = format!("transaction {} has the unexpected reply {error}", step.id);
                    return self.record_if_violation(Err(message));
                }
            }
        } else {
            step.observed = step.program.observe(reply);
            TransactionStatus::Done(version)
        };
        self.end_step(request_id, index, status);
    }

    /// Ends the step `index` of a request, and the request too if no other step is in progress.
    fn end_step(&mut self, request_id: u64, index: usize, status: TransactionStatus) {
        self.transactions.last_step_ended_at = self.env.queue.now();
        let mut pipeline =
            self.transactions.in_progress.remove(&request_id).expect("the request is in progress");
        assert_eq!(pipeline.steps[index].status.replace(status), None, "a step has one reply");
        let outcome_index = match status {
            TransactionStatus::Done(_) => 0,
            TransactionStatus::Rejected => 1,
            TransactionStatus::OutcomeUnknown => 2,
        };
        self.report.transaction_outcomes[outcome_index] += 1;
        let step @ Step { id, program, .. } = &pipeline.steps[index];
        let verdict = self.check_step(&pipeline, step, status).map_err(|message| {
            format!("{message}\ntransaction {id} of node {}: {program:?}, {status:?}", pipeline.address.node)
        });
        self.record_if_violation(verdict);
        if pipeline.steps.iter().any(|step| step.status.is_none()) {
            self.transactions.in_progress.insert(request_id, pipeline);
            return;
        }
        self.record_if_violation(pipeline.check_order(self.is_serializable()));
        let (client, has_failed) = (pipeline.client, !pipeline.steps.iter().all(Step::is_done));
        if has_failed && self.env.random.chance(700) || self.env.random.chance(100) {
            self.clients[client].reconnect(&mut self.env.random, self.plan.node_count);
        }
        let delay = self.env.random.below(self.plan.think_time_max) + MS;
        self.env.queue.after(delay, Event::ClientStep { client });
    }

    /// Checks the latency, the status and the observed values of a step that has just ended.
    fn check_step(
        &mut self,
        pipeline: &Pipeline,
        step: &Step,
        status: TransactionStatus,
    ) -> Result<(), String> {
        let (node, now, is_serializable) =
            (pipeline.address.node, self.env.queue.now(), self.is_serializable());
        let was_paused = self.resumed_at[node] >= pipeline.started_at || self.nodes[node].is_paused;
        let elapsed = now - pipeline.started_at;
        ensure!(
            !self.env.has_latency_bound || was_paused || elapsed <= LATENCY_MAX,
            "a transaction took {} ms with one node down",
            elapsed / MS
        );
        ensure!(
            status != TransactionStatus::Rejected || step.commit.is_none(),
            "a committed transaction was reported as rejected"
        );
        let start = step.commit.map_or(pipeline.started_at, |commit| commit.started_at);
        self.transactions.checker.end(step.id, status, (start, now), &step.observed, is_serializable)?;
        let is_after_recovery = self.recovered_at.is_some_and(|at| start >= at);
        ensure!(
            step.is_done() || !is_after_recovery || !is_serializable,
            "a transaction failed after the cluster had recovered"
        );
        Ok(())
    }

    /// Cancels the tasks of a stopped node, and ends the requests of its clients.
    pub(crate) fn end_transactions_on_node(&mut self, node: usize) {
        self.transactions.workers.by_node.remove(&node);
        let pipelines =
            self.transactions.in_progress.iter().filter(|(_, pipeline)| pipeline.address.node == node);
        let interrupted = Vec::from_iter(pipelines.flat_map(|(&id, pipeline)| {
            let unfinished = pipeline.steps.iter().enumerate().filter(|(_, step)| step.status.is_none());
            unfinished.map(move |(index, step)| (id, index, step.status_without_result()))
        }));
        for (id, index, status) in interrupted {
            self.end_step(id, index, status);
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
        if let Some(id) = self.transactions.in_progress.keys().next() {
            return Err(format!("request {id} never ended"));
        }
        for (node, workers) in &self.transactions.workers.by_node {
            ensure!(workers.iter().all(|worker| worker.tasks.is_empty()), "node {node} has unfinished tasks");
        }
        let (now, is_serializable) = (self.env.queue.now(), self.is_serializable());
        let mut final_records = BTreeMap::new();
        for key in 0..program::KEY_COUNT {
            let name = program::key_name(key);
            let key_ref = KeyRef::new(0, name.as_bytes());
            let replicas = self.ring.replicas(key_ref.slot()).iter().map(|id| self.env.node_indices[id]);
            let records: Vec<_> =
                replicas.map(|node| (node, self.nodes[node].stored_record(key_ref))).collect();
            let normalized =
                |index: usize| crate::checkers::convergence::normalize(&records[index].1, key_ref);
            if let Some(index) = (1..records.len()).find(|&index| normalized(index) != normalized(0)) {
                return Err(format!("the replicas of {name} differ: {:?}, {:?}", records[0], records[index]));
            }
            final_records.insert(name.into_bytes(), records[0].1.clone());
        }
        let record_of = |key: KeyRef<'_>| final_records[key.key].clone();
        for program in [Program::ReadAccounts, Program::ReadLists] {
            let observed = observe(program, record_of, now);
            if program == Program::ReadAccounts && self.plan.has_documents() {
                self.check_documents(&observed)?;
            }
            if is_serializable {
                self.transactions.checker.check_snapshot(&observed, (now, now))?;
            } else {
                self.transactions.checker.check_nothing_lost(&observed)?;
            }
        }
        if !is_serializable {
            return Ok(());
        }
        let number = observe(Program::ReadSequence, record_of, now).sequence_value.unwrap_or_default();
        self.transactions.checker.check_final_sequence_value(number, now)?;
        self.transactions.checker.check_lost_updates()
    }
}

fn client_options(levels: Levels) -> ClientOptions {
    ClientOptions {
        db: 0,
        levels,
        resp: Resp::Two,
        user: None,
        needs_select_permission: false,
        needs_changed_keys: false,
        accepts_deferred_reply: false,
    }
}

impl World {
    /// The reply of every replica to the read-only command `line`. Fails if they differ.
    fn converged_reply(&self, line: &str) -> Result<Reply, String> {
        let ((command, args), now) =
            (program::parse_command(line), UnixMillis(crate::clock::true_time_ms(self.env.queue.now())));
        let key = KeyRef::new(0, args.get(1));
        let records = self
            .ring
            .replicas(key.slot())
            .iter()
            .map(|id| self.nodes[self.env.node_indices[id]].stored_record(key));
        let mut replies =
            Vec::from_iter(records.map(|record| single_key::read_reply(command, &args, &record, now)));
        replies.dedup();
        ensure!(replies.len() == 1, "the replicas differ in {line}: {replies:?}");
        Ok(replies.remove(0))
    }
}
