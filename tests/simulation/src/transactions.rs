//! The `--transactions` scenario. As in the server, a multi-key transaction first runs on local or nearby
//! data, and is retried on a quorum read if that was stale. Transactions move money between accounts and jobs
//! between lists, while single-key commands modify the same keys.
//!
//! Each transaction must be atomic under any fault; `invariants.rs` checks the invariants.

mod books;
mod program;

use std::collections::BTreeMap;

use gyre_cluster::coordinator::{Tag, Wanted};
use gyre_cluster::level::{Consistency, Quorums};
use gyre_cluster::message::{Levels, RequestId};
use gyre_cluster::modify::ModifyReply;
use gyre_cluster::outcome::{Failure, Outcome};
use gyre_cluster::transaction::{Around, Draft};
use gyre_storage::{KeyRef, Record, Version};

pub(crate) use books::Books;
use books::End;
use program::{Program, Seen};

use crate::event::Event;
use crate::node::node_id;
use crate::plan::Plan;
use crate::queue::{MS, Micros, SECOND};
use crate::traffic::OPERATION_TIME_MAX;
use crate::world::World;

/// The tag bit that distinguishes this workload's operations from those on the plan's keys.
const TRANSACTION: u64 = 1 << 60;
/// The key index in the tag of a commit or a single-key command.
const COMMIT: u64 = 0xff;
/// The transaction ID in the tag of an operation that only releases locks, after the client has given up.
const NOBODY: u64 = 0;
/// The maximum number of attempts per transaction.
const TRIES_MAX: u64 = 12;

/// While one node is killed or frozen, no command at another node takes longer, its retries included.
const LATENCY_MAX: Micros = 1_500 * MS;

/// The settings of a run with transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub(crate) quorums: Quorums,
    /// Whether committed transactions must be serializable. They need not be if both sides of a network
    /// partition keep serving.
    pub(crate) is_isolated: bool,
    /// Whether only one node at a time fails, so that nothing at the other nodes may take longer than [`LATENCY_MAX`].
    pub(crate) is_timely: bool,
}

/// The state of the transaction workload.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    last: u64,
    open: BTreeMap<u64, Attempt>,
    pub(crate) books: Books,
}

/// A transaction or single-key command in progress.
#[derive(Debug)]
struct Attempt {
    client: usize,
    node: usize,
    worker: usize,
    program: Program,
    draft: Draft,
    /// The number of pending reads.
    unread: usize,
    /// Whether one of the reads has failed.
    is_unreadable: bool,
    /// The number of retries so far.
    tries: u64,
    /// Whether the attempt reads at the client's read level, because nearby data was stale.
    is_fresh: bool,
    begun_at: Micros,
    /// When the last commit started.
    committed_at: Option<Micros>,
    held: Option<RequestId>,
    seen: Seen,
}

/// Whether the operation `tag` belongs to the transaction workload.
pub(crate) fn is_of_transaction(tag: Tag) -> bool {
    tag.0 >> 60 == 1
}

fn tag_of(id: u64, tries: u64, place: u64) -> Tag {
    Tag(TRANSACTION | id << 16 | tries << 8 | place)
}

fn id_of(tag: Tag) -> u64 {
    (tag.0 & !TRANSACTION) >> 16
}

/// Runs the read-only `program` on records that were already read, and returns its observations.
fn look(program: Program, draft: &mut Draft, now: Micros) -> Seen {
    let now = gyre_storage::UnixMillis(crate::clock::truth_ms(now));
    program.run(0, draft, &Around { now, actor: 1, pusher: 1, stamp: &|seen| seen })
}

impl World {
    /// Submits a client's next transaction or command.
    pub(crate) fn transact(&mut self, client: usize) {
        let is_busy = self.transactions.open.values().any(|attempt| attempt.client == client);
        if self.is_resting || is_busy {
            return;
        }
        self.transactions.last += 1;
        let id = self.transactions.last;
        let program = Program::pick(&mut self.env.random, self.transactions.books.jobs());
        let (node, worker) = (self.clients[client].node, self.clients[client].worker);
        let attempt = Attempt {
            client,
            node,
            worker,
            program,
            draft: Draft::default(),
            unread: 0,
            is_unreadable: false,
            tries: 0,
            is_fresh: false,
            begun_at: self.env.queue.now(),
            committed_at: None,
            held: None,
            seen: Seen::default(),
        };
        self.transactions.open.insert(id, attempt);
        let delay = self.env.random.within(20..300);
        self.env.queue.after(delay, Event::Invoke { node, tag: tag_of(id, 0, COMMIT) });
    }

    /// Starts a transaction or command that has reached its node.
    pub(crate) fn begin_transaction(&mut self, node: usize, tag: Tag) {
        let id = id_of(tag);
        let Some(attempt) = self.transactions.open.get_mut(&id) else { return };
        attempt.begun_at = self.env.queue.now();
        self.transactions.books.begin(id, attempt.program, self.env.queue.now());
        if self.nodes[node].process.is_none() {
            return self.end_transaction(id, End::Refused);
        }
        if attempt.program.is_transaction() {
            return self.read_all(id);
        }
        attempt.committed_at = Some(self.env.queue.now());
        let (worker, program) = (attempt.worker, attempt.program);
        let levels = self.levels();
        if let (Program::Peek { account }, true) = (program, self.reads_wait_for_intents()) {
            self.find_visible_transfers(account);
        }
        self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            let name = program::name(program.keys()[0]);
            let (key, value) = (KeyRef::new(0, &name), program::value(id));
            shell.env.receipts.begin(tag, key.hash64(), shell.env.queue.now());
            let mut commands = Vec::new();
            match program.single(&value, &mut commands) {
                Some(modify) => core.modify(shell, now, tag, key, &modify, levels),
                None if matches!(program, Program::Peek { .. } | Program::Glance) => {
                    core.read(shell, now, tag, key, Wanted::Record, levels.reading());
                }
                None => drop(core.write(shell, now, tag, key, Some(&value), None, levels.writing())),
            }
        });
    }

    /// Finds the undecided transfers of `account` that some replica already has in the other account's ledger.
    /// A read of this account's ledger must return them too.
    fn find_visible_transfers(&mut self, account: usize) {
        let now = self.env.queue.now();
        for (id, account) in self.transactions.books.undecided_transfers(account, now.saturating_sub(SECOND))
        {
            let peek = Program::Peek { account };
            let name = program::name(peek.keys()[0]);
            let key = KeyRef::new(0, &name);
            let replicas = self.ring.replicas(key.slot()).iter().map(|id| &self.nodes[self.env.names[id]]);
            let is_visible = replicas.filter(|node| node.process.is_some()).any(|node| {
                let mut draft = Draft::default();
                draft.read(key, node.holds(key));
                look(peek, &mut draft, now).ledger.contains(&id)
            });
            if is_visible {
                self.transactions.books.mark_visible(id, now);
            }
        }
    }

    fn levels(&self) -> Levels {
        let quorums = self.plan.transactions.map_or(Quorums::Strict, |terms| terms.quorums);
        Levels { read: Consistency::Quorum, write: Consistency::Quorum, quorums }
    }

    /// Reads the transaction's keys. The first attempt reads locally or at ONE.
    fn read_all(&mut self, id: u64) {
        let mut levels = self.levels();
        let is_near = self.plan.nodes <= self.plan.replication && self.env.random.chance(500);
        let Some(attempt) = self.transactions.open.get_mut(&id) else { return };
        let is_fresh = attempt.is_fresh;
        if !is_fresh {
            levels.read = Consistency::One;
        }
        let (tries, keys) = (attempt.tries, attempt.program.keys());
        attempt.draft = Draft::default();
        attempt.unread = keys.len();
        let (node, worker) = (attempt.node, attempt.worker);
        let mut draft = Draft::default();
        self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            for key in keys {
                let name = program::name(key);
                let key_ref = KeyRef::new(0, &name);
                if !is_fresh && is_near {
                    draft.read(key_ref, shell.store.read(key_ref).unwrap_or_default());
                } else {
                    let tag = tag_of(id, tries, key as u64);
                    core.read(shell, now, tag, key_ref, Wanted::Record, levels.reading());
                }
            }
        });
        if !is_fresh && is_near {
            attempt.draft = draft;
            attempt.unread = 0;
            self.run_transaction(id);
        }
    }

    /// Runs the transaction on the records that were read, and commits it.
    fn run_transaction(&mut self, id: u64) {
        let levels = self.levels();
        let Some(attempt) = self.transactions.open.get_mut(&id) else { return };
        let mut draft = std::mem::take(&mut attempt.draft);
        let (is_fresh, held) = (attempt.is_fresh, attempt.held.take());
        attempt.committed_at = Some(self.env.queue.now());
        let (node, worker, program) = (attempt.node, attempt.worker, attempt.program);
        let tag = tag_of(id, attempt.tries, COMMIT);
        let Some(process) = &self.nodes[node].process else { return };
        if !process.hlc.is_settled() {
            // The node's clock is not yet trusted, so it cannot assign versions.
            return self.end_transaction(id, End::Refused);
        }
        let (actor, pusher) = (process.actor.current(), process.pusher());
        let seen = self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
            let (hlc, store) = (shell.hlc, shell.store);
            let stamp = |seen: Version| {
                let version = hlc.stamp_after(now, node_id(node).0, seen);
                let _ = store.persist_clock(version.hlc);
                version
            };
            let seen = program.run(id, &mut draft, &Around { now: now.wall, actor, pusher, stamp: &stamp });
            let parts = draft.into_parts();
            let rows = parts
                .iter()
                .filter(|part| !part.rows.is_absent())
                .map(|part| (part.key().hash64(), part.rows.newest_version()));
            shell.env.receipts.begin_transaction(tag, rows.collect());
            core.commit(shell, now, tag, parts, levels, is_fresh, held);
            seen
        });
        if let (Some(attempt), Some(seen)) = (self.transactions.open.get_mut(&id), seen) {
            attempt.seen = seen;
        }
    }

    /// Handles the outcome of one of a transaction's operations.
    pub(crate) fn transacted(&mut self, tag: Tag, outcome: Outcome) {
        let (id, place) = (id_of(tag), tag.0 & 0xff);
        let tries = tag.0 >> 8 & 0xff;
        if id == NOBODY {
            return;
        }
        let Some(attempt) = self.transactions.open.get_mut(&id).filter(|attempt| attempt.tries == tries)
        else {
            return self.violated(Err(format!("transaction {id} ended a second time, with {outcome:?}")));
        };
        if place != COMMIT {
            attempt.unread -= 1;
            match outcome {
                Outcome::Record(record) => {
                    attempt.draft.read(KeyRef::new(0, &program::name(place as usize)), record);
                }
                _ => attempt.is_unreadable = true,
            }
            match (attempt.unread, attempt.is_unreadable) {
                (0, true) => self.end_transaction(id, End::Refused),
                (0, false) => self.run_transaction(id),
                _ => {}
            }
            return;
        }
        let (node, begun_at) = (attempt.node, attempt.committed_at.unwrap_or_default());
        let took = self.env.queue.now() - begun_at;
        if took > 2 * OPERATION_TIME_MAX && self.resumed_at[node] < begun_at {
            let what = format!("transaction {id} took {} ms: {:?}", took / MS, attempt.program);
            return self.violated(Err(what));
        }
        let end = match outcome {
            Outcome::Stale { held, is_behind } if tries + 1 < TRIES_MAX => {
                attempt.tries += 1;
                attempt.is_fresh = is_behind;
                attempt.held = Some(held);
                self.report.transactions_repeated += 1;
                return self.read_all(id);
            }
            Outcome::Stale { held, .. } => {
                let (worker, levels) = (attempt.worker, self.levels());
                let tag = tag_of(NOBODY, 0, COMMIT);
                self.nodes[node].step(&mut self.env, worker, |core, shell, now| {
                    core.commit(shell, now, tag, Vec::new(), levels, false, Some(held));
                });
                End::Refused
            }
            Outcome::Record(record) => {
                self.read_plainly(id, record);
                End::Done(None)
            }
            Outcome::Committed => End::Done(None),
            Outcome::Modified(reply) => {
                if let (Program::Increment, ModifyReply::Integer(number)) = (attempt.program, reply) {
                    attempt.seen.number = Some(number);
                }
                End::Done(None)
            }
            Outcome::Written(version) => End::Done(Some(version)),
            Outcome::Failed(
                Failure::Unavailable { .. }
                | Failure::DiskFull { .. }
                | Failure::ClockUnsettled
                | Failure::InDoubt
                | Failure::NobodyLeads
                | Failure::Overloaded,
            ) => End::Refused,
            Outcome::Failed(_) => End::InDoubt,
            other => return self.violated(Err(format!("transaction {id} has the unexpected outcome {other:?}"))),
        };
        self.end_transaction(id, end);
    }

    /// A sloppy read ignores an intent whose acceptors are on the other side of a partition.
    fn reads_wait_for_intents(&self) -> bool {
        self.plan.transactions.is_some_and(|terms| terms.is_isolated)
    }

    /// Checks `record`, which the plain read of attempt `id` has returned.
    fn read_plainly(&mut self, id: u64, record: Record) {
        let (now, is_checked) = (self.env.queue.now(), self.reads_wait_for_intents());
        let Some(attempt) = self.transactions.open.get_mut(&id) else { return };
        let mut draft = Draft::default();
        draft.read(KeyRef::new(0, &program::name(attempt.program.keys()[0])), record);
        attempt.seen = look(attempt.program, &mut draft, now);
        let (Program::Peek { account }, true) = (attempt.program, is_checked) else {
            attempt.seen.number = attempt.seen.number.filter(|_| is_checked);
            return;
        };
        let verdict =
            self.transactions.books.judge_shown(account, &attempt.seen.ledger, (attempt.begun_at, now));
        self.violated(verdict);
    }

    fn end_transaction(&mut self, id: u64, end: End) {
        let Some(attempt) = self.transactions.open.remove(&id) else { return };
        let now = self.env.queue.now();
        let place = match end {
            End::Done(_) => 0,
            End::Refused => 1,
            End::InDoubt => 2,
        };
        self.report.transactions[place] += 1;
        let (took, is_timely) =
            (now - attempt.begun_at, self.plan.transactions.is_some_and(|terms| terms.is_timely));
        let was_running =
            self.resumed_at[attempt.node] < attempt.begun_at && !self.nodes[attempt.node].is_paused;
        if is_timely && was_running && took > LATENCY_MAX {
            self.violated(Err(format!(
                "transaction {id} took {} ms with one node down: {attempt:?}",
                took / MS
            )));
        }
        let is_isolated = self.plan.transactions.is_some_and(|terms| terms.is_isolated);
        let since = attempt.committed_at.unwrap_or(now);
        let Attempt { client, program, seen, .. } = attempt;
        let verdict = self.transactions.books.end(id, end, (since, now), &seen, is_isolated);
        let verdict =
            verdict.map_err(|what| format!("{what}\ntransaction {id} of node {}: {program:?}", attempt.node));
        self.violated(verdict);
        let has_failed = !matches!(end, End::Done(_));
        let is_late = self.recovered_at.is_some_and(|at| since >= at);
        if has_failed && is_late && is_isolated && attempt.tries + 1 < TRIES_MAX {
            self.violated(Err(format!(
                "transaction {id} failed after the cluster had recovered: {program:?} {end:?}"
            )));
        }
        if has_failed && self.env.random.chance(700) || self.env.random.chance(100) {
            self.clients[client].reconnect(&mut self.env.random, self.plan.nodes);
        }
        let delay = self.env.random.below(self.plan.think) + MS;
        self.env.queue.after(delay, Event::Client { client });
    }

    /// Ends the transactions of a stopped node. Those that were committing are in doubt.
    pub(crate) fn transactions_lost(&mut self, node: usize) {
        let is_there = |(id, attempt): (&u64, &Attempt)| (attempt.node == node).then_some(*id);
        let lost: Vec<u64> = self.transactions.open.iter().filter_map(is_there).collect();
        for id in lost {
            let is_committing = self.transactions.open[&id].committed_at.is_some();
            self.end_transaction(id, if is_committing { End::InDoubt } else { End::Refused });
        }
    }

    /// Adds the run's parameters to a failure message.
    pub(crate) fn about_transactions(&self, what: &str) -> String {
        let Plan { nodes, replication, faults, transactions, is_changing, fsync, .. } = &self.plan;
        let now = self.env.queue.now() as f64 / SECOND as f64;
        format!(
            "at {now:.6} s: {what}\n{nodes} nodes, RF {replication}, {transactions:?}, {fsync:?}, \
             ring changes {is_changing}, faults {faults:?}"
        )
    }

    /// Checks the final state of the transaction workload.
    pub(crate) fn check_transactions(&mut self) -> Result<(), String> {
        if let Some((id, attempt)) = self.transactions.open.first_key_value() {
            return Err(format!("transaction {id} never ended: {attempt:?}"));
        }
        let is_isolated = self.plan.transactions.is_some_and(|terms| terms.is_isolated);
        let now = self.env.queue.now();
        let mut draft = Draft::default();
        for key in 0..program::KEYS {
            let name = program::name(key);
            let key_ref = KeyRef::new(0, &name);
            let owners = self.ring.replicas(key_ref.slot()).iter().map(|id| self.env.names[id]);
            let records: Vec<_> = owners.map(|node| (node, self.nodes[node].holds(key_ref))).collect();
            let meaning = |at: usize| crate::checkers::convergence::meaning(&records[at].1, key_ref);
            if let Some(at) = (1..records.len()).find(|&at| meaning(at) != meaning(0)) {
                let name = String::from_utf8_lossy(&name).into_owned();
                return Err(format!("the replicas of {name} differ: {:?}, {:?}", records[0], records[at]));
            }
            draft.read(key_ref, records[0].1.clone());
        }
        for program in [Program::Audit, Program::Count] {
            let seen = look(program, &mut draft, now);
            if is_isolated {
                self.transactions.books.judge(&seen, (now, now))?;
            } else {
                self.transactions.books.judge_kept(&seen)?;
            }
        }
        if !is_isolated {
            return Ok(());
        }
        let number = look(Program::Glance, &mut draft, now).number.unwrap_or_default();
        self.transactions.books.judge_last_number(number, now)?;
        self.transactions.books.check_order()
    }
}
