//! Two datacenters of three nodes, on a slow and lossy link that fails.

use std::thread;
use std::time::{Duration, Instant};

use crate::network::Network;
use crate::processes::PRODUCTION_TIMEOUTS;
use crate::support::{Client, Reply, eventually_equals, eventually_within};
use crate::switch::LinkCondition;

const EAST: [usize; 3] = [0, 1, 2];
const WEST: [usize; 3] = [3, 4, 5];
const HEALTHY_TIME: Duration = Duration::from_secs(4);

/// Connects the datacenters with the given one-way delay, and 0.2 % packet loss.
pub(crate) fn connect(network: &Network, delay_ms: u64) {
    let condition =
        LinkCondition { is_cut: false, loss_per_mille: 2, delay: Duration::from_millis(delay_ms) };
    network.set_condition(&EAST, &WEST, condition);
    network.set_condition(&WEST, &EAST, condition);
}

/// Writes shared and own keys until `end`, and returns the number of rounds. Each odd round deletes an older key.
fn write_until(mut client: Client, node: usize, end: Instant, expects_atomicity: bool) -> i64 {
    let mut round = 0;
    while Instant::now() < end {
        let (from, to) = (round % 3, (round + 1) % 3);
        let lines = format!(
            "INCR n; EXPIRE n 9999; HINCRBY h f 1; ZINCRBY z 1 m; SET {node}:{round} v; DEL {node}:{}; \
             MULTI; INCRBY a{to} {round}; DECRBY a{from} {round}; HINCRBY b{to} f {round}; HINCRBY b{from} f {}; EXEC; \
             HINCRBY b{to} f 0; MULTI; GET a0; GET a1; GET a2; HGET b0 f; HGET b1 f; HGET b2 f; EXEC",
            if round % 2 == 1 { round / 2 } else { -1 },
            -round
        );
        let mut replies = client.pipeline(&Vec::from_iter(lines.split("; ").map(String::from)));
        assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "node {node}: {replies:?}");
        let balances =
            replies.pop().unwrap().array().into_iter().filter(|reply| matches!(reply, Reply::Bulk(_)));
        let total: i64 = balances.map(|balance| balance.text().parse::<i64>().unwrap()).sum();
        assert!(
            total == 0 || !expects_atomicity,
            "node {node} has seen a part of a transfer in round {round}"
        );
        round += 1;
        thread::sleep(Duration::from_millis(20));
    }
    round
}

fn survive_outage(outage: Duration, does_queue_overflow: bool) {
    let Some(network) = Network::start(6) else { return };
    let queue_flags = ["--wan-queue-size", if does_queue_overflow { "50kb" } else { "32mb" }];
    let cluster = network.datacenters(3, &[PRODUCTION_TIMEOUTS, &queue_flags].concat());
    connect(&network, 40);
    let end = Instant::now() + outage + 3 * HEALTHY_TIME;
    let clients = cluster.clients().into_iter().enumerate();
    let writers =
        Vec::from_iter(clients.map(|(node, client)| {
            thread::spawn(move || write_until(client, node, end, !does_queue_overflow))
        }));
    thread::sleep(HEALTHY_TIME);
    network.cut(&EAST, &WEST);
    thread::sleep(outage);
    connect(&network, 40);
    let rounds = Vec::from_iter(writers.into_iter().map(|writer| writer.join().unwrap()));
    let total = Reply::bulk(&rounds.iter().sum::<i64>().to_string());
    for mut client in cluster.clients() {
        for (node, &count) in rounds.iter().enumerate() {
            let lines = Vec::from_iter((0..count).map(|round| format!("EXISTS {node}:{round}")));
            eventually_within(Duration::from_secs(120), "exactly the undeleted keys exist", || {
                let mut replies = (0..).zip(client.pipeline(&lines));
                replies
                    .find(|(round, reply)| *reply != Reply::Integer((*round >= count / 2).into()))
                    .map_or(Ok(()), Err)
            });
        }
        ["GET n", "HGET h f", "ZSCORE z m"]
            .into_iter()
            .for_each(|line| eventually_equals(line, &total, || client.run(line)));
    }
    println!("rounds of each node: {rounds:?}");
}

#[test]
fn both_sides_serve_through_an_outage_and_see_only_whole_transactions() {
    survive_outage(Duration::from_secs(8), false);
}

#[test]
#[ignore = "long: make nightly"]
fn both_sides_converge_after_an_outage_of_five_minutes_that_overflows_the_queues() {
    survive_outage(Duration::from_secs(300), true);
}
