//! The active-active workload: clients in all datacenters write the same keys at `LOCAL_QUORUM`.

use std::collections::BTreeMap;
use std::rc::Rc;

use gyre_cluster::level::Consistency;
use gyre_executor::{Request, Transaction};
use gyre_protocol::Reply;

use super::program::{decode_reply, integer_in, parse_command};
use super::{client_options, single_key};
use crate::checkers::{Verdict, ensure};
use crate::event::Event;
use crate::network::WorkerAddress;
use crate::queue::{MS, Micros, SECOND};
use crate::world::World;

/// The time that the nodes need to connect and to compare their clocks.
const STARTUP_TIME: Micros = 4 * SECOND;
/// Without faults, a write is visible in all datacenters after the one-way delay plus this time.
const VISIBILITY_TIME: Micros = 300 * MS;
/// The increment of each counter, and the command that reads it.
const COUNTERS: [(&str, &str); 4] = [
    ("INCR plain", "GET plain"),
    ("INCR volatile", "GET volatile"),
    ("HINCRBY hash field 1", "HGET hash field"),
    ("ZINCRBY board 1 member", "ZSCORE board member"),
];
/// Writes that must merely converge. `#` stands for a unique number.
const OTHER_WRITES: [(&str, &str); 9] = [
    ("SET string #", "GET string"),
    ("RPUSH list #", "LRANGE list 0 -1"),
    ("LPOP list", "LLEN list"),
    ("XADD stream * field #", "XRANGE stream - +"),
    ("JSON.SET document $ #", "JSON.GET document"),
    ("ZADD board # other", "ZRANGE board 0 -1 WITHSCORES"),
    ("ZINCRBY board 1 other", "ZRANK board other"),
    ("ZREM board other", "ZCARD board"),
    ("HSET hash # value", "HLEN hash"),
];
/// Sets of three accounts whose balances add up to zero: how to add to account `#`, and how to read it.
const LEDGERS: [(&str, &str); 4] = [
    ("INCRBY shared:#", "GET shared:#"),
    ("HINCRBY fields:# shared", "HGET fields:# shared"),
    ("EVAL add 1 owned:#", "GET owned:#"),
    ("HINCRBY fields:# owned", "HGET fields:# owned"),
];

/// Reads whose replies add up to zero.
const BULK_AUDIT: [&str; 3] = ["SCARD copy", "SCARD moved", "GET size"];

fn audit(read: &str) -> Vec<String> {
    ["0", "1", "2"].map(|account| read.replace('#', account)).into()
}

#[derive(Clone, Copy, Debug)]
enum Effect {
    Counts(usize),
    Adds(u64),
    Removes(u64),
    /// Reads a counter, which must have at least this value.
    Sees(i64),
    Audits,
    ReadsGlobally,
    Other,
}

#[derive(Default)]
pub(super) struct Expectations {
    /// The acknowledged and the attempted increments of each counter.
    counts: [(i64, i64); COUNTERS.len()],
    /// When each increment of each counter was acknowledged.
    counted_at: [Vec<Micros>; COUNTERS.len()],
    /// Whether each acknowledged member must be in the set (`None` if its removal has an unknown outcome), and the node that added it.
    members: BTreeMap<u64, (Option<bool>, usize)>,
}

impl World {
    /// Clients do not wait for their replies, which a crash discards.
    pub(super) fn submit_local_commands(&mut self, client: usize) {
        let delay = self.env.random.below(self.plan.think_time_max) + MS;
        self.env.queue.after(delay, Event::ClientStep { client });
        self.clients[client].reconnect(&mut self.env.random, self.plan.node_count);
        let address = WorkerAddress { node: self.clients[client].node, worker: self.clients[client].worker };
        if self.env.queue.now() < STARTUP_TIME || !self.nodes[address.node].is_running() {
            return;
        }
        self.transactions.last_id += 1;
        let (id, mut levels) = (self.transactions.last_id, self.levels(self.transactions.last_id));
        let (lines, effect) = self.pick_commands(address.node, id);
        let is_global = matches!(effect, Effect::ReadsGlobally);
        if is_global {
            levels.read = Consistency::All;
        }
        let is_transaction = lines.len() > 1 || !is_global && self.env.random.chance(200);
        let worker = self.task_worker(address);
        let (host, executor) = (worker.host.clone(), Rc::clone(&worker.executor));
        worker.tasks.spawn(async move {
            let finish = |reply: Reply| {
                host.effect(move |world| {
                    let verdict = world.check_local_reply(address.node, effect, reply);
                    world.record_if_violation(verdict);
                });
            };
            if !is_transaction {
                return finish(single_key::run(&host, levels, &lines[0], None).await.0);
            }
            let mut transaction = Transaction::default();
            lines
                .iter()
                .map(|line| parse_command(line))
                .for_each(|(command, args)| transaction.push(command, args));
            transaction.is_exec = lines.len() > 1;
            let request = Request::new(id, client_options(levels), [Rc::new(transaction)]);
            executor
                .submit(&host, &request, async |_: &[usize], replies: Vec<Reply>| {
                    replies.into_iter().for_each(finish);
                })
                .await;
        });
    }

    fn pick_commands(&mut self, node: usize, id: u64) -> (Vec<String>, Effect) {
        let (now, wan) = (self.env.queue.now(), self.plan.datacenters.expect("the plan has datacenters"));
        let is_undisturbed = self.plan.faults.is_empty()
            && wan.queue_bytes.is_none()
            && self.plan.partition_in_half.is_some_and(|(start, _)| now < start);
        let (random, expected) = (&mut self.env.random, &mut self.transactions.merged);
        let ((add, read), account) = (random.pick(&LEDGERS), random.index(3));
        let add_to = |account: usize| add.replace('#', &(account % 3).to_string());
        let may_add = !add.contains("owned") || wan.datacenter_of(node) == 0;
        match random.index(20) {
            counter @ 0..4 => {
                expected.counts[counter].1 += 1;
                let expire = (counter == 1).then(|| "EXPIRE volatile 100000000".into());
                ([COUNTERS[counter].0.into()].into_iter().chain(expire).collect(), Effect::Counts(counter))
            }
            4 => (vec![format!("SADD set {id}"), format!("BF.ADD filter {id}")], Effect::Adds(id)),
            5 if id.is_multiple_of(2)
                && let Some((&member, state)) =
                    expected.members.iter_mut().find(|(_, state)| **state == (Some(true), node)) =>
            {
                state.0 = None;
                (vec![format!("SREM set {member}")], Effect::Removes(member))
            }
            6..9 | 13 | 14 if may_add => (
                vec![format!("{} -{id}", add_to(account)), format!("{} {id}", add_to(account + 1))],
                Effect::Other,
            ),
            // A single command also writes a total that includes the earlier transfers.
            15 if may_add && !add.starts_with("EVAL") => {
                (vec![format!("{} 0", add_to(account))], Effect::Other)
            }
            9 | 10 => (vec![random.pick(&OTHER_WRITES).0.replace('#', &id.to_string())], Effect::Other),
            11 | 12 if is_undisturbed => {
                let counter = random.index(3);
                let due_count = expected.counted_at[counter]
                    .partition_point(|at| at + wan.one_way_delay + VISIBILITY_TIME < now);
                (
                    vec![COUNTERS[counter].1.into()],
                    Effect::Sees(due_count.try_into().expect("the count is small")),
                )
            }
            16 | 17
                if wan.has_global_reads
                    && self.plan.partition_in_half.is_some_and(|(start, _)| now + 2 * SECOND < start) =>
            {
                (vec![format!("GET shared:{account}")], Effect::ReadsGlobally)
            }
            // The two copies are bulk writes, which must appear together with the number of their members.
            18 if self.plan.has_bulk_writes() && wan.datacenter_of(node) == 0 && id.is_multiple_of(4) => {
                let count = 10 + id % 23;
                let members: Vec<String> = (0..count).map(|member| format!("{id}:{member}")).collect();
                let lines = format!(
                    "DEL source; SADD source {}; COPY source copy REPLACE; RENAME source moved; SET size -{}",
                    members.join(" "),
                    2 * count
                );
                (lines.split("; ").map(String::from).collect(), Effect::Other)
            }
            18 | 19 if self.plan.has_bulk_writes() => (BULK_AUDIT.map(String::from).into(), Effect::Audits),
            _ => (audit(read), Effect::Audits),
        }
    }

    fn check_local_reply(&mut self, node: usize, effect: Effect, reply: Reply) -> Verdict {
        let (expected, has_faults) = (&mut self.transactions.merged, !self.plan.faults.is_empty());
        let has_gaps = has_faults || self.plan.datacenters.is_some_and(|plan| plan.queue_bytes.is_some());
        self.report.transaction_outcomes[usize::from(matches!(reply, Reply::Error(_)))] += 1;
        let reply = if let Reply::Raw(bytes) = &reply { decode_reply(&mut &bytes[..]) } else { reply };
        match (effect, reply) {
            (_, Reply::Error(error)) => {
                ensure!(has_faults, "{effect:?} has failed on node {node} without a local fault: {error}");
            }
            (Effect::Counts(counter), _) => {
                expected.counts[counter].0 += 1;
                expected.counted_at[counter].push(self.env.queue.now());
            }
            (Effect::Sees(due_count), reply) => ensure!(
                integer_in(&reply) >= due_count,
                "node {node} has read {reply:?}, although {due_count} increments should have arrived"
            ),
            (Effect::Adds(member), _) => _ = expected.members.insert(member, (Some(true), node)),
            (Effect::Removes(member), _) => _ = expected.members.insert(member, (Some(false), node)),
            (Effect::Audits, reply) if !has_gaps => {
                ensure!(
                    matches!(&reply, Reply::Array(balances) if balances.iter().map(integer_in).sum::<i64>() == 0),
                    "node {node} has seen a part of a transfer: {reply:?}"
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the final state of all replicas.
    pub(crate) fn check_datacenters(&self) -> Verdict {
        let (expected, request_count) = (&self.transactions.merged, self.env.network.wan_request_count);
        ensure!(
            request_count == 0 || self.plan.datacenters.is_some_and(|plan| plan.has_global_reads),
            "{request_count} requests at a local level have crossed the WAN"
        );
        let number = |line: &str| {
            self.converged_reply(line)
                .map(|reply| if let Reply::Double(score) = reply { score as i64 } else { integer_in(&reply) })
        };
        for ((_, read), (acknowledged, attempted)) in COUNTERS.into_iter().zip(expected.counts) {
            let count = number(read)?;
            ensure!(
                (acknowledged..=attempted).contains(&count),
                "{read} is {count} instead of {acknowledged} to {attempted}"
            );
        }
        for (member, (is_present, _)) in &expected.members {
            let is_found = number(&format!("SISMEMBER set {member}"))? == 1;
            ensure!(*is_present != Some(!is_found), "member {member} is lost or revived (found: {is_found})");
            ensure!(
                self.converged_reply(&format!("BF.EXISTS filter {member}"))? == Reply::Boolean(true),
                "the filter lacks {member}"
            );
        }
        for (_, read) in LEDGERS {
            let total = audit(read).iter().map(|line| number(line)).sum::<Result<i64, _>>()?;
            ensure!(total == 0, "the balances of {read} add up to {total}");
        }
        let excess_count = BULK_AUDIT.into_iter().map(number).sum::<Result<i64, _>>()?;
        ensure!(excess_count == 0, "the copies have {excess_count} members too many");
        OTHER_WRITES.into_iter().try_for_each(|(_, read)| self.converged_reply(read).map(drop))
    }
}
