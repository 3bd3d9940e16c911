//! Acknowledged writes survive a crash and a graceful shutdown.

use std::thread;

use crate::support::{Node, Reply, eventually_equals};

/// Kills a node under load, restarts it, and checks that it still has every acknowledged write.
/// `fsync_policy` is the value of the `appendfsync` setting.
fn assert_survives_kill_under_load(fsync_policy: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--appendfsync", fsync_policy]);
    let mut client = node.client_when_ready();
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET ready v"));
    let mut clients: Vec<_> = (0..3).map(|_| node.client()).collect();
    let acknowledged_counts: Vec<usize> = thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .enumerate()
            .map(|(writer, client)| {
                scope.spawn(move || {
                    let try_write = |key: &usize| {
                        let line = format!("SET w{writer}:{key} value:{key}");
                        client.try_run(&line).is_ok_and(|reply| reply == Reply::ok())
                    };
                    (0..1_000_000).take_while(try_write).count()
                })
            })
            .collect();
        let mut observer = client;
        eventually_equals("the clients have written some keys", &true, || {
            observer.run("DBSIZE").integer() > 200
        });
        node.kill();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert!(acknowledged_counts.iter().sum::<usize>() > 100, "{acknowledged_counts:?}");
    node.restart();
    let mut client = node.client_when_ready();
    eventually_equals("the restarted node serves requests", &Reply::bulk("v"), || client.run("GET ready"));
    for (writer, count) in acknowledged_counts.into_iter().enumerate() {
        let lines: Vec<String> = (0..count).map(|key| format!("GET w{writer}:{key}")).collect();
        for (key, reply) in client.pipeline(&lines).into_iter().enumerate() {
            assert_eq!(reply, Reply::bulk(&format!("value:{key}")), "w{writer}:{key} ({count} keys written)");
        }
    }
}

#[test]
fn with_appendfsync_always_a_killed_node_keeps_every_acknowledged_write() {
    assert_survives_kill_under_load("always");
}

/// Only the process is killed, so even the writes that have not been synced survive in the operating system's
/// page cache.
#[test]
fn with_appendfsync_everysec_a_killed_node_keeps_every_acknowledged_write() {
    assert_survives_kill_under_load("everysec");
}

#[test]
fn on_sigterm_a_node_shuts_down_gracefully_and_persists_all_data() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--appendfsync", "no"]);
    let mut client = node.client_when_ready();
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET k v"));
    assert_eq!(client.run("INCRBY n 41"), Reply::Integer(41));
    let status = node.terminate();
    assert!(status.success(), "{status}");
    assert!(node.log().contains("stopped; all acknowledged writes are on disk"), "{}", node.log());
    node.restart();
    let mut client = node.client_when_ready();
    eventually_equals("the restarted node serves requests", &Reply::bulk("v"), || client.run("GET k"));
    assert_eq!(client.run("INCR n"), Reply::Integer(42));
    assert_eq!(client.run("SET k w"), Reply::ok());
    assert_eq!(client.run("GET k"), Reply::bulk("w"));
}
