//! Transactions, scripts and blocking commands, run concurrently through all nodes.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use crate::support::{Client, Cluster, Reply, eventually};

fn call(client: &mut Client, args: &[&str]) -> Reply {
    client.call(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>())
}

/// Reads all accounts in one transaction, and returns the sum of their balances.
fn total_balance(client: &mut Client, account_count: usize) -> i64 {
    client.run("MULTI");
    (0..account_count).for_each(|account| drop(client.run(&format!("GET account{account}"))));
    let Reply::Array(values) = client.run("EXEC") else { panic!("expected an array") };
    values.into_iter().map(|value| value.text().parse::<i64>().unwrap()).sum()
}

/// Regression test: a node used to scan all keys of a transaction for each row that it stored. That took
/// quadratic time, and blocked a worker for minutes.
#[test]
fn a_transaction_on_a_large_number_of_keys_completes() {
    const KEYS: usize = 150_000;
    let cluster = Cluster::start_with(1, &["--request-timeout-ms", "600000"]);
    let pairs: String = (0..KEYS).map(|key| format!(" {key} v")).collect();
    let mut client = cluster.client(0);
    assert_eq!(client.run(&format!("MSET{pairs}")), Reply::ok());
    assert_eq!(client.run(&format!("EXISTS 0 {}", KEYS - 1)), Reply::Integer(2));
}

#[test]
fn concurrent_transfers_preserve_the_total_balance() {
    const ACCOUNTS: usize = 4;
    let cluster = Cluster::start(3);
    for account in 0..ACCOUNTS {
        assert_eq!(cluster.client(0).run(&format!("SET account{account} 100")), Reply::ok());
    }
    let script = "redis.call('DECRBY',KEYS[1],ARGV[1]) redis.call('INCRBY',KEYS[2],ARGV[1])";
    thread::scope(|scope| {
        for (node, mut client) in cluster.clients().into_iter().enumerate() {
            scope.spawn(move || {
                for round in 0..60 {
                    let (from, to) = ((round + node) % ACCOUNTS, (round * 2 + 1) % ACCOUNTS);
                    if round % 2 == 0 {
                        client.run("MULTI");
                        client.run(&format!("DECRBY account{from} {round}"));
                        client.run(&format!("INCRBY account{to} {round}"));
                        let reply = client.run("EXEC");
                        assert!(matches!(reply, Reply::Array(_)), "{reply:?}");
                    } else {
                        let (from, to) = (format!("account{from}"), format!("account{to}"));
                        let amount = round.to_string();
                        let reply = call(&mut client, &["EVAL", script, "2", &from, &to, &amount]);
                        assert_eq!(reply, Reply::Null);
                    }
                }
            });
        }
        for mut client in cluster.clients() {
            scope.spawn(move || (0..40).for_each(|_| assert_eq!(total_balance(&mut client, ACCOUNTS), 400)));
        }
    });
}

#[test]
fn contending_msets_all_succeed_and_are_never_partially_visible() {
    const KEYS: usize = 8;
    let cluster = Cluster::start(3);
    // Each writer starts with a different key, so the transactions run on different nodes.
    let pairs = |first: usize, value: &str| -> Vec<String> {
        (0..KEYS).flat_map(|key| [format!("key{}", (first + key) % KEYS), value.to_owned()]).collect()
    };
    thread::scope(|scope| {
        for writer in 0..24 {
            let mut client = cluster.client(writer % 3);
            scope.spawn(move || {
                for round in 0..25 {
                    let reply = client.run(&format!(
                        "MSET {}",
                        pairs(writer + round, &format!("{writer}-{round}")).join(" ")
                    ));
                    assert_eq!(reply, Reply::ok());
                }
            });
        }
        for mut client in cluster.clients() {
            scope.spawn(move || {
                for _ in 0..20 {
                    client.run("MULTI");
                    client.run("MGET key0 key1 key2 key3 key4 key5 key6 key7");
                    let Reply::Array(replies) = client.run("EXEC") else { panic!("expected an array") };
                    let [Reply::Array(values)] = &replies[..] else { panic!("{replies:?}") };
                    assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
                }
            });
        }
    });
}

/// The total number of requests that the nodes have received from each other and served.
fn peer_requests_served(cluster: &Cluster) -> i64 {
    let served_by =
        |mut client: Client| client.info("gyre", "replica_requests_served").parse::<i64>().unwrap();
    cluster.clients().into_iter().map(served_by).sum()
}

#[test]
fn a_script_needs_few_peer_requests_however_many_commands_it_calls() {
    const RUNS: i64 = 40;
    let cluster = Cluster::start(3);
    let script = "for i = 1, 20 do redis.call('INCR', KEYS[1] .. 'id') redis.call('LPUSH', KEYS[1] .. 'wait', i) \
                  redis.call('RPOPLPUSH', KEYS[1] .. 'wait', KEYS[1] .. 'active') end return redis.call('DEL', KEYS[1] .. 'active')";
    let request_counts = cluster.clients().into_iter().map(|mut client| {
        let run = |client: &mut Client| {
            assert_eq!(call(client, &["EVAL", script, "1", "queue:"]), Reply::Integer(1));
        };
        run(&mut client);
        let before = peer_requests_served(&cluster);
        (0..RUNS).for_each(|_| run(&mut client));
        peer_requests_served(&cluster) - before
    });
    // For each script, the primary sends three messages to each of the two other replicas: prepare, commit
    // and unlock. If the client's node is not the primary, forwarding the script takes a seventh message.
    let fewest_requests = request_counts.min().unwrap();
    assert!(fewest_requests <= 7 * RUNS, "{fewest_requests} messages for {RUNS} scripts");
}

#[test]
fn watch_prevents_lost_updates_across_nodes() {
    const INCREMENTS_PER_CLIENT: i64 = 30;
    let cluster = Cluster::start(3);
    let increments: i64 = thread::scope(|scope| {
        let increment_repeatedly = |client: &mut Client| {
            let mut increments = 0;
            while increments < INCREMENTS_PER_CLIENT {
                client.run("WATCH count");
                let current = client.run("GET count");
                let current = if current == Reply::Null { 0 } else { current.text().parse::<i64>().unwrap() };
                client.run("MULTI");
                client.run(&format!("SET count {}", current + 1));
                match client.run("EXEC") {
                    Reply::Array(_) => increments += 1,
                    reply => assert_eq!(reply, Reply::Null),
                }
            }
            increments
        };
        let threads: Vec<_> = cluster
            .clients()
            .into_iter()
            .map(|mut client| scope.spawn(move || increment_repeatedly(&mut client)))
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(cluster.client(1).run("GET count"), Reply::bulk(&increments.to_string()));
}

#[test]
fn each_pushed_element_goes_to_exactly_one_blocked_client_in_the_cluster() {
    const POPS_PER_CLIENT: usize = 40;
    let cluster = Cluster::start(3);
    let elements: Vec<String> = thread::scope(|scope| {
        let pop_repeatedly = |client: &mut Client| -> Vec<String> {
            (0..POPS_PER_CLIENT)
                .map(|_| {
                    let reply = client.run("BLPOP none queue 30");
                    let Reply::Array(popped) = reply else { panic!("not woken: {reply:?}") };
                    assert_eq!(popped[0], Reply::bulk("queue"));
                    popped[1].clone().text()
                })
                .collect()
        };
        let threads: Vec<_> = cluster
            .clients()
            .into_iter()
            .map(|mut client| scope.spawn(move || pop_repeatedly(&mut client)))
            .collect();
        let mut producers = cluster.clients();
        for element in 0..3 * POPS_PER_CLIENT {
            assert!(producers[element % 3].run(&format!("RPUSH queue {element}")).integer() > 0);
        }
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(elements.iter().collect::<BTreeSet<_>>().len(), 3 * POPS_PER_CLIENT);
    assert_eq!(cluster.client(0).run("LLEN queue"), Reply::Integer(0));
}

#[test]
fn blmove_keeps_waiting_while_a_required_replica_is_down() {
    let mut cluster = Cluster::start(3);
    let (mut waiter, mut producer) = (cluster.client(0), cluster.client(0));
    waiter.run("CONSISTENCY ALL");
    thread::scope(|scope| {
        let blmove_thread = scope.spawn(move || waiter.run("BLMOVE from to LEFT RIGHT 60"));
        eventually("the client blocks", || {
            let info = producer.run("INFO clients").text();
            if info.contains("blocked_clients:1") { Ok(()) } else { Err(info) }
        });
        assert!(cluster.nodes[1].terminate().success());
        cluster.wait_until_marked_down(&[1]);
        assert_eq!(producer.run("RPUSH from x"), Reply::Integer(1));
        cluster.nodes[1].restart();
        assert_eq!(blmove_thread.join().unwrap(), Reply::bulk("x"));
    });
}

#[test]
fn a_loaded_script_runs_on_every_node_and_can_be_killed_from_any_node() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    let sha = call(&mut clients[0], &["SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"]).text();
    for (earlier_calls, client) in clients.iter_mut().enumerate() {
        let reply = call(client, &["EVALSHA", &sha, "1", "n"]);
        assert_eq!(reply, Reply::Integer(i64::try_from(earlier_calls).unwrap() + 1));
    }
    let library = "#!lua name=l\nredis.register_function('next', function(keys) return redis.call('INCR', keys[1]) end)";
    assert_eq!(call(&mut clients[1], &["FUNCTION", "LOAD", library]), Reply::bulk("l"));
    assert_eq!(clients[2].run("FCALL next 1 n"), Reply::Integer(4));
    thread::scope(|scope| {
        let mut script_client = cluster.client(0);
        let script_thread = scope.spawn(move || {
            call(&mut script_client, &["EVAL", "redis.call('SET','x','1') while true do end", "1", "x"])
        });
        // Other clients are served while the script runs.
        eventually("the script is killed", || {
            assert!(clients[0].run("INCR others").integer() > 0);
            match clients[1].run("SCRIPT KILL") {
                Reply::Error(text) => Err(text),
                _ => Ok(()),
            }
        });
        assert!(script_thread.join().unwrap().error().contains("killed"));
    });
    assert_eq!(clients[2].run("GET x"), Reply::Null, "the killed script's write must be discarded");
}

/// Regression test. Once a blocked client has been served, the next client in the queue is woken. If the
/// first client was blocked on two keys and both keys received a push, a bug woke the next two clients at
/// once. In about one of 200 rounds, the third client was then served before the second.
#[test]
#[ignore = "sensitive to timing on a busy machine; run by `make nightly`"]
fn clients_blocked_on_two_keys_are_served_in_fifo_order() {
    let cluster = Cluster::start(3);
    let mut producer = cluster.client(0);
    let mut waiters = [0; 3].map(|node| cluster.client(node));
    let (rounds, mut out_of_order) = (1_500, 0);
    for round in 0..rounds {
        let (key_a, key_b) = (format!("a{{{round}}}"), format!("b{{{round}}}"));
        for (count, waiter) in (1..).zip(&mut waiters) {
            waiter.send_raw(format!("BLPOP {key_a} {key_b} 30\r\n").as_bytes()).unwrap();
            let info_line = format!("blocked_clients:{count}\r");
            assert!((0..100_000).any(|_| producer.run("INFO clients").text().contains(&info_line)));
        }
        // Blocked clients wait in a queue on the key's primary. The `RPUSHX` is only a barrier: it pushes
        // nothing, because the list does not exist. It reaches the primary after the clients' requests to
        // join the queue, so once it has returned, all three clients are queued.
        assert_eq!(producer.run(&format!("RPUSHX {key_a} 0")), Reply::Integer(0));
        for command in ["MULTI", &format!("RPUSH {key_a} 1 2"), &format!("RPUSH {key_b} 3"), "EXEC"] {
            producer.run(command);
        }
        let expected_replies = [(&key_a, "1"), (&key_a, "2"), (&key_b, "3")];
        let expected_replies =
            expected_replies.map(|(key, element)| Reply::Array(vec![Reply::bulk(key), Reply::bulk(element)]));
        out_of_order +=
            usize::from(waiters.each_mut().map(|waiter| waiter.receive().unwrap()) != expected_replies);
    }
    // Besides waiting to be woken, each blocked client retries its command once a second. On a busy machine,
    // such a retry may coincide with the push and take an element ahead of a client that has waited longer.
    assert!(out_of_order <= 1, "in {out_of_order} of {rounds} rounds a client was served out of order");
}

#[test]
fn a_disconnected_blocked_client_pops_nothing_and_its_pipeline_is_dropped() {
    let cluster = Cluster::start(1);
    let (mut waiter, mut producer) = (cluster.client(0), cluster.client(0));
    waiter.send_raw(b"BLPOP queue 1e19\r\nRPUSH queue unexpected\r\n").unwrap();
    let mut wait_for_blocked_clients = |count: usize| {
        eventually("blocked_clients has the expected value", || {
            let info = producer.run("INFO clients").text();
            if info.contains(&format!("blocked_clients:{count}")) { Ok(()) } else { Err(info) }
        });
    };
    wait_for_blocked_clients(1);
    drop(waiter);
    wait_for_blocked_clients(0);
    assert_eq!(producer.run("RPUSH queue job"), Reply::Integer(1));
    assert_eq!(producer.run("LPOP queue"), Reply::bulk("job"));
}

#[test]
fn watch_counts_the_same_commands_as_writes_as_redis_on_every_node() {
    const STREAM: &str = "XADD k 1 f v;XGROUP CREATE k g 0";
    let cases = [
        (STREAM, "XREADGROUP GROUP g c STREAMS k >;XACK k g 1;XGROUP CREATE k h 0", false),
        (STREAM, "XGROUP DESTROY k g", false),
        (STREAM, "XADD k 2 f v;XDEL k 2", true),
        (STREAM, "XTRIM k MAXLEN 0", true),
        (STREAM, "EXPIRE k 100;PERSIST k", true),
        ("XGROUP CREATE k g 0 MKSTREAM", "XADD k MAXLEN 0 * f v", true),
        ("DEL k", "LTRIM k 0 -1", false),
        ("DEL k", "SET k 1;FLUSHDB", true),
        ("DEL k", "MULTI;SADD k a;FLUSHDB;FLUSHALL;EXEC", true),
        ("DEL k", "MULTI;DEL k;FLUSHDB;EXEC", false),
        ("FLUSHDB", "HSET k f v;FLUSHALL;FLUSHDB", true),
        ("SET k 1;FLUSHDB", "SET other 1;FLUSHDB", false),
        ("SET k 1;DEL k", "FLUSHDB", false),
        ("RPUSH k a;LTRIM k 0 -1", "LTRIM k 0 -1", true),
        ("RPUSH k a;LTRIM k 0 -1", "MULTI;LTRIM k 0 -1;EXEC", true),
        ("RPUSH k a;LTRIM k 0 -1", "LREM k 0 b", false),
        ("PFADD k a", "PFMERGE k", true),
        ("SETRANGE k 0 a", "SETRANGE k 0 a", true),
        ("SETRANGE k 99999 a", "SETRANGE k 99999 a", true),
        ("SETRANGE k 99999 a;SETRANGE k 99999 a", "STRLEN k", false),
    ];
    // One of the four nodes is not a replica of the key.
    let cluster = Cluster::start(4);
    let mut writer = cluster.client(0);
    let mut write = |lines: &str| {
        lines.split(';').for_each(|line| assert!(!matches!(writer.run(line), Reply::Error(_)), "{line}"));
    };
    write("CONSISTENCY ALL");
    for mut watcher in (0..4).map(|node| cluster.client(node)) {
        for (setup, change, aborts) in cases {
            write(&format!("DEL k;{setup}"));
            assert_eq!(watcher.run("WATCH k"), Reply::ok());
            write(change);
            assert_eq!(watcher.run("MULTI"), Reply::ok());
            assert_eq!(watcher.run("EXEC") != Reply::Array(Vec::new()), aborts, "{setup}, then {change}");
        }
    }
}

#[test]
fn watch_of_an_expired_key_ignores_its_removal_but_not_a_new_value() {
    let cluster = Cluster::start(4);
    let mut writer = cluster.client(0);
    assert_eq!(writer.run("CONSISTENCY ALL"), Reply::ok());
    for mut watcher in cluster.clients() {
        for setup in ["RPUSH k a", "SET k 1"] {
            for (change, aborts) in [
                ("LPOP k", false),
                ("MULTI;HDEL k f;EXEC", false),
                ("LPOP k;FLUSHDB", false),
                ("SET k 1;DEL k", true),
                ("LPOP k;INCR k;DEL k", true),
                ("RPUSH k a;LPOP k", true),
                ("SET k 1;FLUSHDB", true),
            ] {
                ["DEL k", setup, "PEXPIRE k 20"].into_iter().for_each(|line| drop(writer.run(line)));
                thread::sleep(Duration::from_millis(30));
                assert_eq!(watcher.run("WATCH k"), Reply::ok());
                change.split(';').for_each(|line| drop(writer.run(line)));
                assert_eq!(watcher.run("MULTI"), Reply::ok());
                assert_eq!(watcher.run("EXEC") != Reply::Array(Vec::new()), aborts, "{setup}, then {change}");
            }
        }
    }
}

#[test]
fn watch_detects_a_push_even_if_the_element_is_popped_again() {
    let cluster = Cluster::start(3);
    let (mut watcher, mut writer) = (cluster.client(0), cluster.client(1));
    writer.run("RPUSH old first");
    for key in ["new", "old"] {
        watcher.run(&format!("WATCH {key}"));
        writer.run(&format!("RPUSH {key} x"));
        writer.run(&format!("RPOP {key}"));
        watcher.run("MULTI");
        watcher.run(&format!("RPUSH {key} y"));
        assert_eq!(watcher.run("EXEC"), Reply::Null, "{key}");
    }
}

#[test]
fn a_transaction_can_load_a_function_and_then_call_it() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("MULTI");
    call(
        &mut client,
        &["FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() return 1 end)"],
    );
    client.run("FCALL f 0");
    assert_eq!(client.run("EXEC").array(), [Reply::bulk("l"), Reply::Integer(1)]);
}

#[test]
fn hello_and_select_pipelined_after_a_transaction_take_effect_only_after_it() {
    let cluster = Cluster::start(3);
    for node in 0..3 {
        for (requests, expected) in [
            ("MULTI, HGETALL none, EXEC, HELLO 3, ", "+OK\r\n+QUEUED\r\n*1\r\n*0\r\n%"),
            ("EVAL return{map={}} 1 none, HELLO 3, ", "*0\r\n%"),
        ] {
            let mut client = cluster.client(node);
            client.send_raw(requests.replace(", ", "\r\n").as_bytes()).unwrap();
            client.finish_sending();
            let replies = String::from_utf8(client.read_until_close().unwrap()).unwrap();
            assert!(replies.starts_with(expected), "{requests}: {replies:?}");
        }
    }
    let mut client = cluster.client(0);
    client.pipeline(&["MULTI", "SELECT 1", "EXEC", "SELECT 2"].map(String::from));
    assert!(client.run("CLIENT INFO").text().contains(" db=2 "));
}

/// Node 2 misses writes to 300 keys. It is a replica of all these keys, and the primary of some. A replica
/// that has stale data for one of a transaction's keys rejects the transaction. A retry with quorum reads
/// might never update node 2, because read repair updates only the replicas that a read queries. The
/// transactions on these keys must nevertheless succeed. They cannot rely on anti-entropy, which the test
/// disables, or on hinted handoff, which the test slows down.
#[test]
fn a_transaction_repairs_a_primary_that_has_missed_a_write() {
    let mut cluster = Cluster::start_with(3, &["--repair-interval", "0", "--hint-replay-rate", "1"]);
    assert!(cluster.nodes[2].terminate().success());
    cluster.wait_until_marked_down(&[2]);
    let missed_writes: Vec<String> = (0..300).map(|key| format!("SET key:{key} 0")).collect();
    assert!(cluster.client(0).pipeline(&missed_writes).iter().all(|reply| *reply == Reply::ok()));
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut clients = cluster.clients();
    for (first, index) in (0..300).step_by(15).zip((0..3).cycle()) {
        let pairs: String = (first..first + 15).map(|key| format!(" key:{key} 1")).collect();
        assert_eq!(clients[index].run(&format!("MSET{pairs}")), Reply::ok(), "first key: {first}");
    }
}

#[test]
fn a_transaction_on_a_large_collection_commits_even_if_the_row_cache_is_disabled() {
    let cluster = Cluster::start_with(3, &["--row-cache-size", "0"]);
    let mut client = cluster.client(0);
    let elements: String = (0..5_000).map(|element| format!(" {element}")).collect();
    assert_eq!(client.run(&format!("RPUSH list{elements}")), Reply::Integer(5_000));
    let replies = client.pipeline(&["MULTI", "RPUSH list last", "LLEN list", "EXEC"].map(String::from));
    assert_eq!(replies[3], Reply::Array(vec![Reply::Integer(5_001); 2]));
}
