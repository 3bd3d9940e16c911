//! Hashes, sets, sorted sets and lists, accessed through every node. The tests in `compat/` check that each
//! command gives the same replies as in Redis.

use std::collections::BTreeSet;
use std::thread;

use crate::support::{Client, Cluster, Reply, eventually_equals};

/// The strings in an array reply.
fn texts(reply: Reply) -> Vec<String> {
    reply.array().into_iter().map(Reply::text).collect()
}

#[test]
fn collections_are_identical_on_all_nodes_before_and_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    for (number, client) in (0_i64..).zip(&mut clients) {
        assert_eq!(
            client.run(&format!("HSET hash f{number} {number} shared {number}")).integer(),
            if number == 0 { 2 } else { 1 }
        );
        assert_eq!(client.run(&format!("RPUSH list e{number}")).integer(), number + 1);
        assert_eq!(client.run(&format!("ZADD sorted {} m{number}", 9 - number)), Reply::Integer(1));
        assert_eq!(
            client.run(&format!("SADD set m{number} again")).integer(),
            if number == 0 { 2 } else { 1 }
        );
    }
    clients[1].run("HDEL hash f1");
    clients[2].run("EXPIRE set 100000");
    assert_eq!(
        clients[0].run("GET hash").error(),
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    );
    let check = |client: &mut Client| {
        let fields: BTreeSet<String> = texts(client.run("HKEYS hash")).into_iter().collect();
        assert_eq!(fields, ["f0", "f2", "shared"].map(String::from).into());
        assert_eq!(client.run("HGET hash shared"), Reply::bulk("2"));
        assert_eq!(texts(client.run("LRANGE list 0 -1")), ["e0", "e1", "e2"]);
        assert_eq!(texts(client.run("ZRANGE sorted 0 -1")), ["m2", "m1", "m0"]);
        assert_eq!(client.run("SCARD set"), Reply::Integer(4));
        assert!(client.run("TTL set").integer() > 99_000);
        assert_eq!(client.run("DBSIZE"), Reply::Integer(4));
    };
    clients.iter_mut().for_each(check);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.restart());
    cluster.wait_until_ready();
    for client in &mut cluster.clients() {
        eventually_equals("the list is readable again", &Reply::Integer(3), || client.run("LLEN list"));
        check(client);
    }
}

/// One of the four nodes is not a replica of the key. That node forwards its clients' read commands to the
/// key's primary, instead of fetching the whole collection.
#[test]
fn a_large_collection_can_be_read_through_a_non_replica() {
    const FIELDS: usize = 5_000;
    let cluster = Cluster::start(4);
    let mut clients = cluster.clients();
    let value = "x".repeat(100);
    let fields: Vec<String> = (0..FIELDS).map(|number| format!("field-{number} {value}")).collect();
    assert_eq!(clients[0].run(&format!("HSET hash {}", fields.join(" "))).integer(), 5_000);
    for client in &mut clients {
        for number in 0..100 {
            assert_eq!(client.run(&format!("HGET hash field-{number}")), Reply::bulk(&value));
        }
        assert_eq!(client.run("HLEN hash").integer(), 5_000);
        assert_eq!(client.run("HEXISTS hash none").integer(), 0);
        assert_eq!(texts(client.run("HRANDFIELD hash 3")).len(), 3);
        assert!(matches!(client.run("ZCARD hash"), Reply::Error(text) if text.starts_with("WRONGTYPE")));
        let (mut cursor, mut matched_fields) = ("0".to_string(), 0);
        loop {
            let page = client.run(&format!("HSCAN hash {cursor} MATCH *99 COUNT 2000"));
            let Reply::Array(parts) = page else { panic!("{page:?}") };
            let [next_cursor, fields] = &parts[..] else { panic!("expected a cursor and a page") };
            cursor = next_cursor.clone().text();
            matched_fields += texts(fields.clone()).len() / 2;
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(matched_fields, 50);
    }
}

/// Large writes take a different path from small ones: they are committed by a background thread, which may
/// block on disk I/O.
#[test]
fn large_writes_to_a_collection_keep_its_replicas_identical() {
    const ELEMENT_COUNT: usize = 10_000;
    let mut cluster = Cluster::start(3);
    let [first_client, second_client, _] = &mut cluster.clients()[..] else { panic!("expected three nodes") };
    let long_value = "x".repeat(300_000);
    first_client.run("HSET hash short 1");
    assert_eq!(first_client.run(&format!("HSET hash long {long_value}")), Reply::Integer(1));
    let members: Vec<String> = (0..ELEMENT_COUNT).map(|number| format!("member-{number}")).collect();
    assert_eq!(second_client.run(&format!("RPUSH list {}", members.join(" "))).integer(), 10_000);
    second_client.run("RENAME list feed");
    first_client.run("LTRIM feed 0 99");
    assert_eq!(first_client.run(&format!("SADD set {}", members.join(" "))).integer(), 10_000);
    let check = |client: &mut Client| {
        assert_eq!(client.run("HGET hash long"), Reply::bulk(&long_value));
        assert_eq!(client.run("HLEN hash"), Reply::Integer(2));
        assert_eq!(client.run("LLEN feed"), Reply::Integer(100));
        assert_eq!(client.run("SCARD set"), Reply::Integer(10_000));
    };
    cluster.clients().iter_mut().for_each(check);
    cluster.nodes[2].kill();
    second_client.run(&format!("HSET hash long {long_value} other {long_value}"));
    second_client.run("HDEL hash other");
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    cluster.nodes[1].kill();
    let mut restarted_client = cluster.client(2);
    eventually_equals("the restarted node returns the up-to-date hash", &Reply::Integer(2), || {
        restarted_client.run("HLEN hash")
    });
    check(&mut restarted_client);
}

#[test]
fn concurrent_pops_through_all_nodes_return_each_element_once() {
    const ELEMENTS: usize = 300;
    let cluster = Cluster::start(3);
    let elements: Vec<String> = (0..ELEMENTS).map(|number| number.to_string()).collect();
    cluster.client(0).run(&format!("RPUSH queue {}", elements.join(" ")));
    let pop_until_empty = |client: &mut Client| {
        let pop_next = || match client.run("LPOP queue") {
            Reply::Null => None,
            element => Some(element.text()),
        };
        std::iter::from_fn(pop_next).collect::<Vec<String>>()
    };
    let popped_by_client: Vec<Vec<String>> = thread::scope(|scope| {
        let clients = cluster.clients().into_iter().chain(cluster.clients());
        let threads: Vec<_> =
            clients.map(|mut client| scope.spawn(move || pop_until_empty(&mut client))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut popped_numbers: Vec<usize> =
        popped_by_client.iter().flatten().map(|element| element.parse().unwrap()).collect();
    popped_numbers.sort_unstable();
    assert_eq!(popped_numbers, (0..ELEMENTS).collect::<Vec<usize>>());
    for client in &mut cluster.clients() {
        assert_eq!(client.run("EXISTS queue"), Reply::Integer(0));
    }
}

#[test]
fn srandmember_samples_independently_on_each_call() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    let members: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    client.run(&format!("SADD set {}", members.join(" ")));
    let samples = client.pipeline(&vec!["SRANDMEMBER set".to_string(); 100]);
    let samples: BTreeSet<String> = samples.into_iter().map(Reply::text).collect();
    assert!(samples.len() > 50, "{samples:?}");
}

#[test]
fn a_restarted_node_receives_every_element_that_it_missed() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.run("SADD set stays goes");
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    client.run("SREM set goes");
    client.run("SADD set comes");
    cluster.nodes[2].restart();
    let mut restarted_client = cluster.nodes[2].client_when_ready();
    eventually_equals("the restarted node serves requests", &Reply::ok(), || {
        restarted_client.run("CONSISTENCY ONE")
    });
    let members = |client: &mut Client| match client.run("SMEMBERS set") {
        members @ Reply::Array(_) => texts(members).into_iter().collect::<BTreeSet<String>>(),
        _ => BTreeSet::new(),
    };
    eventually_equals("hinted handoff has run", &["comes", "stays"].map(String::from).into(), || {
        members(&mut restarted_client)
    });
}

/// After a restart, a large collection has to be loaded into memory. Commands that access only specific
/// elements, such as `ZSCORE`, do not wait until the collection has been loaded. Commands that need the whole
/// collection, such as `ZRANK`, do wait.
#[test]
fn a_large_collection_is_usable_immediately_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    for first in (0..6_000).step_by(1_000) {
        let members = (first..first + 1_000).map(|number| format!("{number} member:{number}"));
        client.run(&format!("ZADD board {}", members.collect::<Vec<String>>().join(" ")));
    }
    client.run("EXPIRE board 100000");
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.restart());
    cluster.wait_until_ready();
    let [mut client, mut other_client] = [1, 2].map(|node| cluster.client(node));
    eventually_equals("the restarted node serves requests", &Reply::bulk("5977"), || {
        client.run("ZSCORE board member:5977")
    });
    for (command, number) in [
        ("ZADD board CH 1 member:5977 2 new", 2),
        ("ZREM board member:5 member:missing", 1),
        ("EXISTS board", 1),
        ("ZCARD board", 6_000),
        ("ZRANK board new", 4),
    ] {
        assert_eq!(client.run(command), Reply::Integer(number), "{command}");
    }
    assert_eq!(
        client.run("SADD board x").error(),
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    );
    assert!(other_client.run("TTL board").integer() > 99_000);
    assert_eq!(other_client.run("DEL board"), Reply::Integer(1));
    assert_eq!(client.run("ZCARD board"), Reply::Integer(0));
}

/// A read of a large collection that is not in the row cache is retried once the collection has been loaded.
/// By then, the pipelined `SELECT` has already switched the connection to another database, but the retry
/// must use the database that was selected when the read was sent.
#[test]
fn a_pipelined_read_of_an_uncached_large_collection_is_answered_in_order_from_the_right_database() {
    let mut cluster = Cluster::start(1);
    let members: Vec<String> = (0..6_000).map(|number| format!("member:{number}")).collect();
    assert_eq!(cluster.client(0).run(&format!("SADD set {}", members.join(" "))), Reply::Integer(6_000));
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.restart());
    cluster.wait_until_ready();
    let mut client = cluster.client(0);
    client.send_raw(b"SISMEMBER set member:7\r\nSCARD set\r\nSELECT 1\r\nSCARD set\r\n").unwrap();
    let [is_member, count, _, count_in_db_1] = [(); 4].map(|()| client.receive().unwrap());
    assert_eq!([is_member, count, count_in_db_1], [1, 6_000, 0].map(Reply::Integer));
}

#[test]
fn a_stale_replica_neither_resurrects_an_emptied_large_set_nor_blocks_writes_to_it() {
    // This is a regression test for a bug that was found with the Python library `channels_redis`. When a
    // replica reads only some elements of a large collection, its response includes a flag that tells whether
    // the collection has other elements. The bug occurred when the responses of two replicas differed only in
    // that flag. Read repair copied only the requested elements, so the difference remained, and a
    // read-modify-write was retried until it timed out. Hints and anti-entropy are disabled here, so that a
    // replica that misses writes stays stale.
    let mut cluster = Cluster::start_with(3, &["--max-hint-bytes", "0", "--repair-interval", "0"]);
    let members: String = (0..2_000).map(|member| format!(" {member}")).collect();
    // Node 2 will become stale. The test uses 24 keys so that node 2 is almost certainly the primary of at
    // least one of them.
    let (keys, mut client) = (0..24, cluster.client(0));
    client.run("CONSISTENCY ALL");
    keys.clone().for_each(|key| assert_eq!(client.run(&format!("SADD {key}{members}")).integer(), 2_000));
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    client.run("CONSISTENCY QUORUM");
    keys.clone().for_each(|key| assert_eq!(client.run(&format!("SREM {key}{members}")).integer(), 2_000));
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut restarted_client = cluster.client(2);
    for key in keys {
        if key % 2 == 0 {
            assert_eq!(restarted_client.run(&format!("EXISTS {key}")), Reply::Integer(0), "{key}");
        }
        assert_eq!(restarted_client.run(&format!("SADD {key} new")), Reply::Integer(1), "{key}");
    }
}
