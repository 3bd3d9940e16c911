//! Commands that consist of several steps stay atomic under contention and when one step fails.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::support::client::encode;
use crate::support::{Cluster, Reply, eventually_equals};

#[test]
fn msetnx_of_one_key_succeeds_for_only_one_client() {
    let (cluster, barrier) = (Cluster::start(3), &Barrier::new(3));
    let lines = &Vec::from_iter((0..200).map(|key| format!("MSETNX {key} v")));
    let successes: i64 = thread::scope(|scope| {
        let threads = cluster.clients().into_iter().map(|mut client| {
            scope.spawn(move || {
                barrier.wait();
                client.pipeline(lines)
            })
        });
        Vec::from_iter(threads)
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .map(Reply::integer)
            .sum()
    });
    assert_eq!(successes, 200);
}

#[test]
fn a_key_is_never_absent_while_restore_changes_its_type() {
    let (cluster, is_done) = (Cluster::start(3), &AtomicBool::new(false));
    let (mut writer, mut reader) = (cluster.client(0), cluster.client(1));
    writer.run("RPUSH k element");
    let Reply::Bulk(payload) = writer.run("DUMP k") else { panic!("expected a payload") };
    thread::scope(|scope| {
        scope.spawn(move || {
            for _ in (0..1_000_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                assert_eq!(reader.run("EXISTS k"), Reply::Integer(1));
            }
        });
        for _ in 0..100 {
            writer.run("SET k string");
            assert_eq!(writer.call(&[b"RESTORE", b"k", b"0", &payload, b"REPLACE"]), Reply::ok());
        }
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_plain_read_never_sees_a_key_between_two_commands_of_a_transaction() {
    let cluster = Cluster::start_with(3, &["--workers", "2", "--quorum-mode", "strict"]);
    let large_field = format!("HSET k f 1 large {}", "x".repeat(200_000));
    // The cases share one key, so that the later ones also find the superseded counter cells of the earlier ones.
    for (first, second, probe) in [
        ("DEL k", "INCRBY k 5", "GET k"),
        ("SET k 100", "DECRBY k 5", "GET k"),
        ("DEL k", "HSET k f 1", "HGET k f"),
        ("DEL k", "RPUSH k a b c", "LRANGE k 0 -1"),
        ("DEL k", &large_field, "EXISTS k"),
    ] {
        let (mut writers, is_done) = (cluster.clients(), &AtomicBool::new(false));
        let transaction = ["MULTI", first, second, "EXEC"].map(String::from);
        writers[0].pipeline(&transaction);
        let expected = &writers[0].run(probe);
        thread::scope(|scope| {
            for mut reader in cluster.clients() {
                scope.spawn(move || {
                    for _ in (0..1_000_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                        assert_eq!(reader.run(probe), *expected, "{probe} during {first}");
                    }
                });
            }
            let rounds = if second == large_field { 60 } else { 600 };
            (0..rounds).for_each(|round| drop(writers[round % 3].pipeline(&transaction)));
            is_done.store(true, Ordering::Relaxed);
        });
    }
}

#[test]
fn a_script_queued_behind_a_slow_script_does_not_see_an_expired_key() {
    let cluster = Cluster::start(1);
    let (mut slow, mut client) = (cluster.client(0), cluster.client(0));
    slow.send_raw(&encode(&[b"EVAL", b"for i = 1, 5e7 do end", b"1", b"k"])).unwrap();
    client.run("SET lease v PX 30");
    eventually_equals("the lease expires", &Reply::Integer(0), || client.run("EXISTS lease"));
    assert_eq!(
        client.call(&[b"EVAL", b"return redis.call('EXISTS', 'lease')", b"1", b"k"]),
        Reply::Integer(0)
    );
}

#[test]
fn a_transaction_does_not_commit_if_one_command_lacks_a_quorum() {
    let mut cluster = Cluster::start_with(5, &["--quorum-mode", "strict"]);
    let mut client = cluster.client(0);
    [3, 4].into_iter().for_each(|node| cluster.nodes[node].kill());
    cluster.wait_until_marked_down(&[3, 4]);
    let [available, unavailable] = [true, false].map(|has_quorum| {
        (0..1_000).find(|key| (client.run(&format!("GET {key}")) == Reply::Null) == has_quorum).unwrap()
    });

    let script = format!("redis.call('INCR', '{available}') return redis.call('KEYS', '*')");
    assert!(client.call(&[b"EVAL", script.as_bytes(), b"0"]).error().starts_with("UNAVAILABLE"));
    assert_eq!(client.run(&format!("GET {available}")), Reply::Null, "the script must not commit");

    let replies = client.pipeline(&[
        format!("WATCH {unavailable}"),
        "MULTI".into(),
        format!("INCR {available}"),
        "EXEC".into(),
    ]);
    assert!(replies[0].error().starts_with("UNAVAILABLE"));
    assert_eq!(client.run(&format!("GET {available}")), Reply::Null, "EXEC must not commit");
}

/// With seven nodes, a key has three fallbacks, and a quorum read queries only two of them.
#[test]
fn pushes_in_and_outside_transactions_are_all_kept_while_every_replica_is_down() {
    let mut cluster = Cluster::start(7);
    for node in &mut cluster.nodes[3..] {
        node.kill();
    }
    let (mut client, mut strict_client) = (cluster.client(0), cluster.client(0));
    strict_client.run("CONSISTENCY ONE STRICT");
    let mut keys = (0..10_000).map(|key| format!("list:{key}"));
    let is_unavailable = |reply| matches!(reply, Reply::Error(error) if error.starts_with("UNAVAILABLE"));
    let key = &keys.find(|key| is_unavailable(strict_client.run(&format!("LLEN {key}")))).unwrap();
    let commands = [format!("RPUSH {key} x"), format!("EVAL return(redis.call('RPUSH',KEYS[1],1)) 1 {key}")];
    // Each worker relies on fallbacks only once it has run for a few seconds, so wait on every connection.
    let mut clients = Vec::from_iter((0..6).map(|index| (cluster.client(index % 3), &commands[index % 2])));
    for (client, command) in &mut clients {
        eventually_equals("fallbacks are in use", &false, || is_unavailable(client.run(command)));
    }
    eventually_equals("the list is empty again", &Reply::Integer(0), || client.run(&format!("DEL {key}")));
    let replies: Vec<Reply> = thread::scope(|scope| {
        let threads = Vec::from_iter(clients.into_iter().map(|(mut client, command)| {
            scope.spawn(move || Vec::from_iter((0..100).map(|_| client.run(command))))
        }));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let errors = Vec::from_iter(replies.iter().filter(|reply| !matches!(reply, Reply::Integer(_))));
    let pushes = replies.len() - errors.len();
    assert!(pushes > 550, "only {pushes} of 600 pushes succeeded: {errors:?}");
    let length = usize::try_from(client.run(&format!("LLEN {key}")).integer()).unwrap();
    assert!(length >= pushes, "{pushes} pushes were acknowledged, but the list has {length} elements");
}

#[test]
fn a_transaction_that_timed_out_does_not_run_when_its_frozen_primary_resumes() {
    let cluster = Cluster::start(3);
    let mut clients = Vec::from_iter((0..40).map(|_| cluster.client(0)));
    cluster.nodes[2].freeze_and_wait();
    for (key, client) in clients.iter_mut().enumerate() {
        client.send_raw(format!("MSET a{key} old b{key} old\r\n").as_bytes()).unwrap();
    }
    let timed_out_keys =
        Vec::from_iter((0..40).filter(|&key| clients[key].receive().unwrap() != Reply::ok()));
    assert!(!timed_out_keys.is_empty(), "the frozen node is the primary of some keys");
    for key in &timed_out_keys {
        assert_eq!(clients[0].run(&format!("SET a{key} new")), Reply::ok());
    }
    cluster.nodes[2].thaw();
    std::thread::sleep(std::time::Duration::from_secs(2));
    for key in &timed_out_keys {
        assert_eq!(clients[0].run(&format!("GET a{key}")), Reply::bulk("new"));
    }
}

/// A node that has just started is already the primary of its keys, but cannot run transactions yet.
#[test]
fn transactions_on_the_other_nodes_succeed_while_a_node_starts() {
    let mut cluster = Cluster::start(5);
    for _ in 0..5 {
        cluster.nodes[4].kill();
        cluster.wait_until_marked_down(&[4]);
        let is_done = &AtomicBool::new(false);
        thread::scope(|scope| {
            for (node, mut client) in Vec::from_iter((0..4).map(|node| (node, cluster.client(node)))) {
                scope.spawn(move || {
                    for key in (0..100_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                        assert_eq!(client.run(&format!("MSET a{node}:{key} v b{node}:{key} v")), Reply::ok());
                    }
                });
            }
            cluster.nodes[4].restart();
            cluster.wait_until_ready();
            is_done.store(true, Ordering::Relaxed);
        });
    }
}

/// The first key makes a transaction run on any node, including those that do not store the list and the counter.
/// Transactions with different levels never share a batch, so they run concurrently.
#[test]
fn concurrent_transactions_keep_their_pushes_and_increments_while_two_replicas_are_down() {
    let mut cluster = Cluster::start(5);
    cluster.nodes[3..].iter_mut().for_each(|node| node.kill());
    let (mut client, mut strict_client) = (cluster.client(0), cluster.client(0));
    strict_client.run("CONSISTENCY QUORUM STRICT");
    client.run("CONSISTENCY ALL");
    let keys = (0..10_000).map(|key| format!("list:{key}"));
    let keys = keys.filter(|key| matches!(strict_client.run(&format!("LLEN {key}")), Reply::Error(error) if error.starts_with("UNAVAILABLE")));
    for key in &Vec::from_iter(keys.take(8)) {
        for node in 0..3 {
            eventually_equals("fallbacks are in use", &Reply::Integer(0), || {
                cluster.client(node).run(&format!("DEL {key} other"))
            });
        }
        let commits: usize = thread::scope(|scope| {
            let threads = Vec::from_iter((0..6).map(|index| {
                let mut client = cluster.client(index % 3);
                client.run(["CONSISTENCY WRITE QUORUM", "CONSISTENCY WRITE ALL"][index % 2]);
                let commits = move |round: &usize| {
                    let transaction =
                        format!("MULTI,SET {index}:{round} v,INCR {{{key}}}:count,RPUSH {key} x,EXEC");
                    let lines = Vec::from_iter(transaction.split(',').map(String::from));
                    matches!(client.pipeline(&lines).pop(), Some(Reply::Array(_)))
                };
                scope.spawn(move || (0..60).filter(commits).count())
            }));
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert!(commits > 330, "only {commits} of 360 transactions committed");
        for query in [format!("LLEN {key}"), format!("INCRBY {{{key}}}:count 0")] {
            let count = usize::try_from(client.run(&query).integer()).unwrap();
            assert!(
                count >= commits,
                "{commits} transactions were acknowledged, but {query} returns {count}"
            );
        }
    }
}
