//! Clusters with several datacenters.

use std::time::{Duration, Instant};

use crate::support::client::encode_line;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals, eventually_within};

fn start(size: usize, flags: &[&str]) -> Cluster {
    Cluster::start_with_node_factory(2 * size, &[&["--workers", "1"], flags].concat(), |index, dir, name| {
        Node::new(dir, name).in_datacenter(index / size)
    })
}

/// Runs the commands in `lines`, none of which may fail, and returns the last reply.
fn run(client: &mut Client, lines: &str) -> Reply {
    let mut replies = client.pipeline(&Vec::from_iter(lines.split("; ").map(String::from)));
    assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{lines}: {replies:?}");
    replies.pop().unwrap()
}

fn expect(client: &mut Client, line: &str, value: &str) {
    eventually_equals(line, &Reply::bulk(value), || client.run(line));
}

fn wait_for_datacenters(node: &Node, count: usize) {
    eventually_within(Duration::from_secs(120), "the datacenters are in sync", || {
        let status = node.run_cli_json(&["status"]);
        let datacenters = status["datacenters"].as_array().unwrap();
        let synced_count = datacenters.iter().filter(|other| other["lag-seconds"] == 0.0).count();
        (datacenters.len() == count && synced_count + 1 == count && status["transition"].is_null())
            .then_some(())
            .ok_or(status.to_string())
    });
}

/// A command that waited for a frozen node would take the whole stall timeout of ten seconds.
#[test]
fn local_commands_do_not_wait_for_a_frozen_datacenter_which_then_receives_their_effects() {
    let cluster = start(3, &["--wan-compression", "yes"]);
    let [mut east, mut west, mut blocked, mut subscriber, mut cache] =
        [0, 3, 4, 5, 4].map(|node| cluster.client(node));
    run(&mut west, "CONSISTENCY EACH_QUORUM; SELECT 1; SET flushed 1; SELECT 0; CONSISTENCY LOCAL_QUORUM");
    blocked.send_raw(&encode_line("BLPOP jobs 0")).unwrap();
    subscriber.run("SUBSCRIBE news");
    run(&mut cache, "HELLO 3; CLIENT TRACKING ON; GET a");
    eventually_equals("the subscription is known", &Reply::Integer(1), || {
        east.run("PUBSUB NUMSUB news").array().remove(1)
    });
    cluster.nodes[3..].iter().for_each(Node::freeze);
    let started_at = Instant::now();
    let sha = run(&mut east, "MSET a 1 b 2; RPUSH jobs job; PUBLISH news hello; SCAN 0; DBSIZE; WAIT 2 0; ACL SETUSER ada on nopass +@all; \
        EVAL return(redis.call('publish','other',1)) 0; SELECT 1; FLUSHDB; SELECT 0; SCRIPT LOAD return'x'").text();
    east.call(&[
        b"FUNCTION",
        b"LOAD",
        b"#!lua name=l\nredis.register_function('f', function() return 'y' end)",
    ])
    .text();
    assert!(east.run(&format!("EVALSHA {:040} 0", 0)).error().starts_with("NOSCRIPT"));
    cluster.client(1).run("PSUBSCRIBE *");
    assert!(started_at.elapsed() < Duration::from_secs(9));
    cluster.nodes[3..].iter().for_each(Node::thaw);
    assert_eq!(blocked.receive().unwrap().array()[1], Reply::bulk("job"));
    assert_eq!(subscriber.receive().unwrap().array()[2], Reply::bulk("hello"));
    assert!(format!("{:?}", cache.receive()).contains(&format!("{:?}", Reply::bulk("invalidate"))));
    for (line, value) in [("GET b", "2"), (&format!("EVALSHA {sha} 0"), "x"), ("FCALL f 0", "y")] {
        expect(&mut west, line, value);
    }
    eventually_equals("the flush arrives", &Reply::Integer(0), || run(&mut west, "SELECT 1; EXISTS flushed"));
    eventually_equals("the user arrives", &Reply::ok(), || west.run("AUTH ada any"));
    let advertised = west.run("CLUSTER NODES").text();
    cluster
        .nodes
        .iter()
        .enumerate()
        .for_each(|(index, node)| assert_eq!(advertised.contains(&node.address().to_string()), index >= 3));
}

#[test]
fn a_write_crosses_the_wan_once() {
    let cluster = start(3, &["--repair-interval", "0"]);
    cluster.nodes.iter().for_each(|node| wait_for_datacenters(node, 2));
    let wan_bytes = || -> u64 {
        let sent_by = |node: &Node| -> u64 {
            let status = node.run_cli_json(&["status"]);
            let remote = status["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|peer| peer["datacenter"] != **node.datacenter().unwrap());
            remote.map(|peer| peer["sent-bytes"].as_u64().unwrap()).sum()
        };
        cluster.nodes.iter().map(sent_by).sum()
    };
    let bytes_before = wan_bytes();
    cluster.client(0).pipeline(&Vec::from_iter(
        (0..1_000).map(|key| format!("{} {key} {key:04000}", ["SET", "RPUSH"][key % 2])),
    ));
    eventually_equals("all keys arrive", &Reply::Integer(1_000), || cluster.client(5).run("DBSIZE"));
    let bytes = wan_bytes() - bytes_before;
    assert!((4_000_000..5_000_000).contains(&bytes), "{bytes}");
}

#[test]
fn concurrent_increments_add_up_after_an_expiry_in_a_paged_set_and_in_a_copy() {
    let mut cluster = start(1, &["--wan-delay-ms", "200", "--row-cache-size", "1mb"]);
    let mut clients = cluster.clients();
    let members = String::from_iter((0..5_000).map(|number| format!(" 4 {number}")));
    run(
        &mut clients[0],
        &format!(
            "CONSISTENCY ALL; ZADD z{members}; MULTI; SET a 9 PX 50; SET b 9 PX 50; HSET h f 9; PEXPIRE h 50; EXEC"
        ),
    );
    for client in &mut clients {
        run(
            client,
            "CONSISTENCY LOCAL_QUORUM; INCREX c EX 999; INCR a; EXPIRE a 999; HINCRBY h f 1; ZINCRBY z 3 top; MULTI; INCR b; EXPIRE b 999; EXEC",
        );
    }
    for _ in 0..2 {
        for client in &mut cluster.clients() {
            [("GET a", "2"), ("GET b", "2"), ("GET c", "2"), ("HGET h f", "2"), ("ZSCORE z top", "6")]
                .into_iter()
                .for_each(|(line, value)| expect(client, line, value));
            assert_eq!(client.run("ZREVRANK z top"), Reply::Integer(0));
            assert_eq!(run(client, "COPY h copy REPLACE; HGET copy f"), Reply::bulk("2"));
        }
        cluster.nodes.iter_mut().for_each(Node::kill);
        cluster.nodes.iter_mut().for_each(Node::restart);
        cluster.wait_until_ready();
    }
}

#[test]
fn a_datacenter_is_added_and_the_first_one_is_decommissioned() {
    let mut cluster = Cluster::start(1);
    let mut old = cluster.client(0);
    old.run("SET before 1");
    (0..2).for_each(|_| cluster.add(&["--datacenter", "west"]));
    eventually("the missing node is reported", || {
        old.run("GYRE TOPOLOGY")
            .field("waiting")
            .cloned()
            .filter(|reply| {
                matches!(reply, Reply::Bulk(_)) && reply.clone().text().contains("too few nodes (2)")
            })
            .ok_or(())
    });
    assert!(old.run("GYRE TOPOLOGY FACTOR 2 north").error().contains("unknown datacenter"));
    assert!(cluster.nodes[0].run_cli(&["topology", "set", "rf=2", "datacenter=west"]).status.success());
    wait_for_datacenters(&cluster.nodes[1], 2);
    assert!(cluster.nodes[1].run_cli(&["decommission", "--datacenter", "dc1"]).status.success());
    assert!(cluster.client(1).run("GYRE TOPOLOGY LEAVE-DATACENTER west").error().contains("last datacenter"));
    let mut count = 0;
    eventually_within(Duration::from_secs(120), "the old datacenter has left", || {
        count = old.run("INCR during").integer();
        cluster.nodes[0].log().contains("has been decommissioned").then_some(()).ok_or(())
    });
    expect(&mut cluster.client(2), "GET before", "1");
    expect(&mut cluster.client(2), "GET during", &count.to_string());
}

#[test]
fn global_levels_fail_without_effect_until_a_lost_datacenter_is_removed() {
    let mut cluster = start(1, &[]);
    let mut client = cluster.client(0);
    assert!(client.run("GYRE TOPOLOGY LEAVE-DATACENTER dc2 DEAD").error().contains("is responding"));
    cluster.nodes[1].kill();
    cluster.nodes[1].set_environment("GYRE_DATACENTER", "dc1");
    cluster.nodes[1].restart();
    cluster.nodes[1].wait_for_exit();
    cluster.nodes[1].wait_for_log("belongs to the datacenter");
    eventually_equals("the loss is noticed", &"degraded".into(), || client.status("state"));
    for level in ["QUORUM", "EACH_QUORUM", "ALL"] {
        client.run(&format!("CONSISTENCY {level}"));
        assert!(client.run("SET key 1").error().starts_with("UNAVAILABLE"), "{level}");
    }
    assert!(cluster.nodes[0].run_cli(&["remove", "--datacenter", "dc2"]).status.success());
    eventually_equals("ALL is available again", &Reply::Integer(1), || client.run("INCR key"));
}

#[test]
fn a_global_increment_completes_while_both_datacenters_write_its_key() {
    let cluster = start(1, &["--wan-delay-ms", "40"]);
    let [mut global, east, west] = [0, 0, 1].map(|node| cluster.client(node));
    let local_count: usize = std::thread::scope(|scope| {
        let writers = [east, west].map(|mut client| {
            scope.spawn(move || {
                (1..20_000)
                    .find(|_| {
                        std::thread::sleep(Duration::from_millis(5));
                        run(&mut client, "HINCRBY hash field 1; EXISTS done") == Reply::Integer(1)
                    })
                    .unwrap()
            })
        });
        run(&mut global, "CONSISTENCY QUORUM");
        (0..5).for_each(|_| _ = run(&mut global, "HINCRBY hash field 1"));
        run(&mut global, "SET done 1");
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });
    expect(&mut global, "HGET hash field", &(local_count + 5).to_string());
}

#[test]
fn late_writes_count_beside_a_field_expiry_and_in_the_lag_of_a_group() {
    let cluster = start(1, &["--wan-delay-ms", "100"]);
    let [mut east, mut west] = [0, 1].map(|node| cluster.client(node));
    run(&mut east, "XGROUP CREATE log group 0 MKSTREAM; XADD log 1 a b; HSET hash field 1");
    expect(&mut west, "HGET hash field", "1");
    run(&mut east, "XADD log 2 a b; HINCRBY hash field 2");
    let read = "XREADGROUP GROUP group consumer STREAMS log >";
    run(&mut west, &format!("HEXPIRE hash 999 FIELDS 1 field; XADD log 3 a b; {read}"));
    expect(&mut west, "HGET hash field", "3");
    let group = run(&mut west, &format!("{read}; XINFO GROUPS log")).array().remove(0);
    assert_eq!(group.field("lag"), Some(&Reply::Integer(0)));
}

#[test]
fn a_node_with_a_mistyped_datacenter_does_not_keep_others_from_joining() {
    let mut cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    cluster.add(&["--datacenter", "dcl"]);
    eventually_equals("the node waits", &true, || {
        matches!(client.run("GYRE TOPOLOGY").field("waiting"), Some(Reply::Bulk(_)))
    });
    cluster.add(&[]);
    eventually_within(Duration::from_secs(120), "the other node has joined", || {
        cluster.nodes[0].log().contains("nodes_on_ring=2").then_some(()).ok_or(())
    });
}

#[test]
fn large_messages_and_monitor_do_not_wait_for_a_frozen_datacenter() {
    let cluster = start(1, &[]);
    let [mut publisher, mut monitor, mut subscriber] = [0, 0, 1].map(|node| cluster.client(node));
    subscriber.run("SUBSCRIBE news");
    eventually_equals("the subscription is known", &Reply::Integer(1), || {
        publisher.run("PUBSUB NUMSUB news").array().remove(1)
    });
    cluster.nodes[1].freeze();
    let started_at = Instant::now();
    monitor.run("MONITOR");
    let messages = [3_000_000, 1, 300_000, 2, 1_000_000, 3].map(|length| "m".repeat(length));
    for message in &messages {
        assert_eq!(publisher.call(&[b"PUBLISH", b"news", message.as_bytes()]), Reply::Integer(1));
        monitor.receive().unwrap();
    }
    assert!(started_at.elapsed() < Duration::from_secs(5));
    cluster.nodes[1].thaw();
    for message in &messages {
        assert_eq!(subscriber.receive().unwrap().array().remove(2).text().len(), message.len());
    }
}

#[test]
fn bulk_writes_and_transactions_larger_than_the_queue_appear_as_a_whole() {
    let cluster = start(3, &["--memory", "64mb", "--wan-queue-size", "4mb", "--wan-delay-ms", "10"]);
    cluster.nodes.iter().for_each(|node| wait_for_datacenters(node, 2));
    let [mut east, mut west] = [0, 4].map(|node| cluster.client(node));
    let mut expect_atomic_change = |audit: &str, before: [i64; 3], after: [i64; 3]| {
        eventually_within(Duration::from_secs(60), "the transaction arrives", || {
            let replies = run(&mut west, &format!("MULTI; {audit}; EXEC")).array();
            let numbers = Vec::from_iter(replies.into_iter().map(Reply::integer));
            assert!(numbers == before || numbers == after, "{audit}: {numbers:?}");
            (numbers == after).then_some(()).ok_or(())
        });
    };
    let pushes = String::from_iter((0..20_000).map(|number| format!("RPUSH list {number:01000}; ")));
    run(&mut east, &format!("MULTI; SET first 1; {pushes}SET last 1; EXEC"));
    expect_atomic_change("EXISTS first; LLEN list; EXISTS last", [0; 3], [1, 20_000, 1]);
    run(&mut east, "MULTI; COPY list copy; RENAME list moved; EXEC");
    expect_atomic_change("LLEN list; LLEN copy; LLEN moved", [20_000, 0, 0], [0, 20_000, 20_000]);
}

#[test]
fn a_write_at_each_quorum_is_visible_to_the_next_local_read_in_another_datacenter() {
    let cluster = start(1, &["--wan-delay-ms", "40"]);
    let [mut east, mut west] = [0, 1].map(|node| cluster.client(node));
    run(&mut east, "CONSISTENCY EACH_QUORUM");
    for (write, read) in
        [("SET a 1", "GET a"), ("INCR b", "GET b"), ("HSET c f 1", "HGET c f"), ("MSET d 1 e 1", "GET e")]
    {
        run(&mut east, write);
        assert_eq!(west.run(read), Reply::bulk("1"), "{write}");
    }
}
