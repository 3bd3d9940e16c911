//! Verifies after a fault that every replica has every acknowledged write.

use std::collections::BTreeMap;

use crate::ledger::{Counter, GroupLedger, Ledger};
use crate::load::{Level, parse_number};
use crate::support::{Client, Cluster, Reply, eventually};

/// The number of keys that one pipeline reads, with one command for each key.
const KEYS_PER_PIPELINE: usize = 100;

/// The result of verifying the writes of one group of clients.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Verdict {
    /// The number of keys that were verified.
    pub(crate) verified_key_count: usize,
    /// The number of keys whose replicas still diverged after the cluster had recovered, before any read
    /// repair.
    pub(crate) diverged_key_count: usize,
    /// A description of each read that returned an invalid value, normally because a write was lost.
    pub(crate) lost_writes: Vec<String>,
}

/// Verifies every write of `group`, after the cluster has recovered.
///
/// 1. The keys whose replicas differ are counted with `GYRE REPLICAS`, before any read repair.
/// 2. If the group wrote at a quorum, a read at QUORUM must return every acknowledged write, whichever
///    majority of the replicas it queries. Writes at ONE have no such guarantee, so this step is skipped for
///    groups at ONE.
/// 3. Reads at ALL check and repair every replica.
/// 4. `GYRE REPLICAS` must report that all replicas agree.
/// 5. Reads at QUORUM through every node must return the expected values. Because the replicas agree (step
///    4), this proves that every replica has those values.
///
/// `counters` holds the counters of all groups, because clients on different sides of a network partition may
/// have incremented the same key.
pub(crate) fn verify(
    cluster: &Cluster,
    group: &GroupLedger,
    counters: &BTreeMap<String, Counter>,
) -> Verdict {
    let expected = ExpectedRanges::from_ledger(&group.ledger, counters);
    let keys: Vec<String> = expected.0.keys().cloned().collect();
    let mut clients = cluster.clients();
    let mut verdict = Verdict { verified_key_count: keys.len(), ..Verdict::default() };
    verdict.diverged_key_count = diverged_keys(&mut clients[0], &keys).len();
    if group.group.level != Level::One {
        read_every_key(&mut clients[0], "QUORUM", &expected, &mut verdict);
    }
    read_every_key(&mut clients[0], "ALL", &expected, &mut verdict);
    eventually("all replicas agree", || match diverged_keys(&mut clients[0], &keys) {
        keys if keys.is_empty() => Ok(()),
        keys => Err(keys),
    });
    for client in &mut clients {
        read_every_key(client, "QUORUM", &expected, &mut verdict);
    }
    verdict
}

/// The number of undelivered hints in the whole cluster.
pub(crate) fn pending_hints(cluster: &Cluster) -> i64 {
    cluster.clients().iter_mut().map(|client| hinted_keys_in(&client.run("GYRE HINTS"))).sum()
}

/// The number of hints that a reply to `GYRE HINTS` reports: the sum of all fields named `keys`, at any depth
/// of `reply`.
fn hinted_keys_in(reply: &Reply) -> i64 {
    let Reply::Array(items) = reply else { return 0 };
    let top_level_keys = match reply.field("keys") {
        Some(Reply::Integer(keys)) => *keys,
        _ => 0,
    };
    top_level_keys + items.iter().map(hinted_keys_in).sum::<i64>()
}

/// The minimum and maximum valid value of each key.
struct ExpectedRanges(BTreeMap<String, (u64, u64)>);

impl ExpectedRanges {
    fn from_ledger(ledger: &Ledger, counters: &BTreeMap<String, Counter>) -> ExpectedRanges {
        let registers = ledger
            .registers
            .iter()
            .map(|register| (register.key.clone(), (register.last_acknowledged, register.last_attempted)));
        let counters = ledger.counters.keys().map(|key| {
            let sum = counters.get(key).copied().unwrap_or_default();
            (key.clone(), (sum.acknowledged, sum.attempted))
        });
        ExpectedRanges(registers.chain(counters).collect())
    }
}

/// The keys for which some replica differs from the others or does not reply.
pub(crate) fn diverged_keys(client: &mut Client, keys: &[String]) -> Vec<String> {
    let replies = pipeline_with_retries(client, keys.iter().map(|key| format!("GYRE REPLICAS {key}")));
    let replicas_disagree = |reply: &Reply| reply.field("agree") != Some(&Reply::Integer(1));
    keys.iter()
        .zip(replies)
        .filter(|(_, reply)| replicas_disagree(reply))
        .map(|(key, _)| key.clone())
        .collect()
}

/// Reads every key at `level` and records unexpected values in `verdict`.
fn read_every_key(client: &mut Client, level: &str, expected: &ExpectedRanges, verdict: &mut Verdict) {
    assert_eq!(client.run(&format!("CONSISTENCY READ {level} STRICT")), Reply::ok());
    let replies = pipeline_with_retries(client, expected.0.keys().map(|key| format!("GET {key}")));
    for ((key, (min, max)), reply) in expected.0.iter().zip(replies) {
        if parse_number(&reply).is_none_or(|value| !(min..=max).contains(&&value)) {
            verdict.lost_writes.push(format!("{key} read at {level} is {reply:?}, expected {min} to {max}"));
        }
    }
}

/// Sends `lines` and returns their replies. Retries on errors, up to a timeout.
fn pipeline_with_retries(client: &mut Client, lines: impl Iterator<Item = String>) -> Vec<Reply> {
    let lines: Vec<String> = lines.collect();
    let mut replies: Vec<Reply> = Vec::new();
    for lines in lines.chunks(KEYS_PER_PIPELINE) {
        replies.extend(eventually("all reads are served", || {
            let replies = client.pipeline(lines);
            let error = replies.iter().find(|reply| !reply.error().is_empty());
            error.map_or_else(|| Ok(replies.clone()), |error| Err(error.clone()))
        }));
    }
    replies
}

mod tests {
    use super::*;
    use crate::ledger::all_counters;
    use crate::load::{self, ClientGroup};
    use crate::processes::{PRODUCTION_TIMEOUTS, addresses};

    #[test]
    fn a_lost_write_and_an_extra_increment_are_detected() {
        let cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
        let groups = ClientGroup::for_levels(&[Level::StrictQuorum], &addresses(&cluster));
        let groups = load::run(&groups, |progress| progress.wait_for(20));
        let mut client = cluster.client(1);
        let written_register =
            groups[0].ledger.registers.iter().find(|register| register.last_acknowledged > 0).unwrap();
        assert_eq!(client.run(&format!("DEL {}", written_register.key)), Reply::Integer(1));
        let counter = groups[1].ledger.counters.keys().next().unwrap();
        client.run(&format!("INCR {counter}"));

        let counters = all_counters(&groups);
        for (group, key) in groups.iter().zip([&written_register.key, counter]) {
            let lost_writes = verify(&cluster, group, &counters).lost_writes;
            // The wrong value is reported five times: by one read at QUORUM, one at ALL, and one at QUORUM
            // through each node.
            assert_eq!(lost_writes.len(), 5, "{lost_writes:?}");
            assert!(lost_writes.iter().all(|line| line.starts_with(&format!("{key} "))), "{lost_writes:?}");
        }
    }
}
