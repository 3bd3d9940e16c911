//! Tests with concurrent clients on all nodes: a counter reflects each increment exactly once, and only one
//! of several competing conditional writes succeeds.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;

use crate::support::{Client, Cluster, Reply};

#[test]
fn concurrent_increments_through_all_nodes_are_each_applied_once() {
    const COMMANDS_PER_CLIENT: usize = 150;
    let cluster = Cluster::start(3);
    let replies: Vec<i64> = thread::scope(|scope| {
        let increment_repeatedly = |client: &mut Client| -> Vec<i64> {
            (0..COMMANDS_PER_CLIENT).map(|_| client.run("INCR hits").integer()).collect()
        };
        let clients = cluster.clients().into_iter().chain(cluster.clients());
        let threads: Vec<_> =
            clients.map(|mut client| scope.spawn(move || increment_repeatedly(&mut client))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let expected = 6 * COMMANDS_PER_CLIENT;
    for client in &mut cluster.clients() {
        assert_eq!(client.run("GET hits"), Reply::bulk(&expected.to_string()));
    }
    // As long as no node joins, leaves or fails, no two `INCR` commands return the same value, so the values
    // can serve as IDs.
    let distinct_replies: BTreeSet<i64> = replies.iter().copied().collect();
    assert_eq!(
        (distinct_replies.len(), distinct_replies.last().copied()),
        (expected, i64::try_from(expected).ok())
    );
}

/// A plain `SET` does not pass this test, because it may be resent after a client has taken its value.
#[test]
fn a_set_with_get_or_in_a_transaction_takes_effect_exactly_once() {
    const VALUE_COUNT: usize = 600;
    let cluster = Cluster::start(3);
    let mut taken: Vec<Reply> = Vec::new();
    let is_finished = AtomicBool::new(false);
    thread::scope(|scope| {
        let take_values = |mut client: Client| -> Vec<Reply> {
            let polls = (0..1_000 * VALUE_COUNT).take_while(|_| !is_finished.load(Ordering::Relaxed));
            polls.map(|_| client.run("GETDEL token")).filter(|reply| *reply != Reply::Null).collect()
        };
        let consumers = Vec::from_iter(
            cluster.clients().into_iter().map(|client| scope.spawn(move || take_values(client))),
        );
        let mut producer = cluster.client(0);
        for value in 0..VALUE_COUNT {
            if value % 2 == 0 {
                taken.push(producer.run(&format!("SET token v{value} GET")));
            } else {
                taken.push(producer.run("GETDEL token"));
                producer.run("MULTI");
                producer.run(&format!("SET token v{value}"));
                assert_eq!(producer.run("EXEC"), Reply::Array(vec![Reply::ok()]));
            }
        }
        is_finished.store(true, Ordering::Relaxed);
        taken.extend(consumers.into_iter().flat_map(|consumer| consumer.join().unwrap()));
        taken.push(producer.run("GETDEL token"));
    });
    taken.retain(|reply| *reply != Reply::Null);
    assert_eq!(taken.len(), VALUE_COUNT);
    let expected: BTreeSet<Reply> = (0..VALUE_COUNT).map(|value| Reply::bulk(&format!("v{value}"))).collect();
    assert_eq!(BTreeSet::from_iter(taken), expected);
}

#[test]
fn no_acknowledged_increment_is_lost_when_a_node_dies() {
    const COMMANDS_PER_CLIENT: usize = 200;
    let mut cluster = Cluster::start(3);
    // `indeterminate_sum` is the sum of the increments that timed out, and so may or may not have been
    // applied.
    let (acknowledged_sum, indeterminate_sum) = (AtomicI64::new(0), AtomicI64::new(0));
    let clients = [cluster.client(0), cluster.client(1), cluster.client(0), cluster.client(1)];
    let victim = &mut cluster.nodes[2];
    thread::scope(|scope| {
        for mut client in clients {
            let (acknowledged_sum, indeterminate_sum) = (&acknowledged_sum, &indeterminate_sum);
            scope.spawn(move || {
                for _ in 0..COMMANDS_PER_CLIENT {
                    match client.run("INCRBY hits 3") {
                        Reply::Integer(_) => acknowledged_sum.fetch_add(3, Ordering::Relaxed),
                        reply if reply.error().starts_with("TIMEOUT") => {
                            indeterminate_sum.fetch_add(3, Ordering::Relaxed)
                        }
                        reply if reply.error().starts_with("UNAVAILABLE") => 0,
                        other => panic!("{other:?}"),
                    };
                }
            });
        }
        // Kill the node after 100 increments rather than after a fixed time, so that the clients are still
        // running even on a fast machine.
        while acknowledged_sum.load(Ordering::Relaxed) < 3 * 100 {
            thread::yield_now();
        }
        victim.kill();
    });
    let (acknowledged_sum, indeterminate_sum) =
        (acknowledged_sum.into_inner(), indeterminate_sum.into_inner());
    let value: i64 = cluster.client(1).run("GET hits").text().parse().unwrap();
    assert!(
        (acknowledged_sum..=acknowledged_sum + indeterminate_sum).contains(&value),
        "counter: {value}, acknowledged sum: {acknowledged_sum}, indeterminate sum: {indeterminate_sum}"
    );
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    for client in &mut cluster.clients() {
        assert_eq!(client.run("GET hits"), Reply::bulk(&value.to_string()));
    }
}

#[test]
fn exactly_one_concurrent_set_nx_succeeds() {
    const KEYS: usize = 40;
    let cluster = Cluster::start(3);
    // With a numeric token, the command runs as a transaction, and otherwise as a compare-and-set.
    let token = |client: usize| if client < 2 { client.to_string() } else { format!("client-{client}") };
    let acquired_keys: Vec<Vec<usize>> = thread::scope(|scope| {
        let clients = cluster.clients().into_iter().chain(cluster.clients());
        let threads: Vec<_> = clients
            .enumerate()
            .map(|(client_number, mut client)| {
                scope.spawn(move || {
                    let try_acquire = |key: &usize| {
                        client.run(&format!("SET lock:{key} {} NX", token(client_number))) == Reply::ok()
                    };
                    (0..KEYS).filter(try_acquire).collect()
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut client = cluster.client(0);
    for key in 0..KEYS {
        let winning_clients: Vec<usize> =
            (0..6).filter(|client_number| acquired_keys[*client_number].contains(&key)).collect();
        assert_eq!(winning_clients.len(), 1, "lock:{key} was acquired by the clients {winning_clients:?}");
        assert_eq!(client.run(&format!("GET lock:{key}")), Reply::bulk(&token(winning_clients[0])));
    }
}

#[test]
fn concurrent_appends_through_all_nodes_are_all_applied() {
    const COMMANDS_PER_CLIENT: usize = 40;
    let cluster = Cluster::start(3);
    thread::scope(|scope| {
        for (letter, mut client) in ["a", "b", "c"].into_iter().zip(cluster.clients()) {
            scope.spawn(move || {
                for _ in 0..COMMANDS_PER_CLIENT {
                    client.run(&format!("APPEND log {letter}")).integer();
                }
            });
        }
    });
    let log = cluster.client(2).run("GET log").text();
    for letter in ["a", "b", "c"] {
        assert_eq!(log.matches(letter).count(), COMMANDS_PER_CLIENT, "{log}");
    }
}

#[test]
fn a_pipeline_preserves_reply_order_and_per_key_order() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(1);
    let mut lines = Vec::new();
    let mut expected = Vec::new();
    for key in 0..150 {
        let steps = [
            (format!("SET p:{key} 1"), Reply::ok()),
            (format!("INCR p:{key}"), Reply::Integer(2)),
            ("INCR shared".to_string(), Reply::Integer(key + 1)),
            (format!("APPEND p:{key} 0"), Reply::Integer(2)),
            (format!("GET p:{key}"), Reply::bulk("20")),
            (format!("SET p:{key} 5"), Reply::ok()),
            (format!("INCRBY p:{key} 5"), Reply::Integer(10)),
            ("PING".to_string(), Reply::Simple("PONG".into())),
            (
                format!("MGET p:{key} shared"),
                Reply::Array(vec![Reply::bulk("10"), Reply::bulk(&(key + 1).to_string())]),
            ),
            (format!("DEL p:{key}"), Reply::Integer(1)),
            (format!("GET p:{key}"), Reply::Null),
            (
                "NOSUCH command".to_string(),
                Reply::Error("ERR unknown command 'NOSUCH', with args beginning with: 'command' ".into()),
            ),
        ];
        for (line, reply) in steps {
            lines.push(line);
            expected.push(reply);
        }
    }
    let replies = client.pipeline(&lines);
    for ((line, reply), expected) in lines.iter().zip(&replies).zip(&expected) {
        assert_eq!(reply, expected, "{line}");
    }
}

/// With five nodes, the coordinator of the later write is often not a replica of the key and has not seen the
/// earlier write.
#[test]
fn a_write_through_any_node_replaces_an_earlier_acknowledged_write() {
    let cluster = Cluster::start(5);
    let mut clients = cluster.clients();
    for round in 0..4_000 {
        let (first_node, second_node) = (round % 5, (round + 1 + round / 5 % 4) % 5);
        let key = round % 300;
        assert_eq!(clients[first_node].run(&format!("SET later:{key} {round}")), Reply::ok());
        assert_eq!(clients[second_node].run(&format!("SET later:{key} last")), Reply::ok());
        assert_eq!(clients[first_node].run(&format!("GET later:{key}")), Reply::bulk("last"), "{round}");
    }
}
