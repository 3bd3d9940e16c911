//! Tests that SCAN, KEYS, DBSIZE and FLUSHDB cover the keys of the whole cluster, whichever node receives the
//! command.

use std::collections::{BTreeMap, BTreeSet};

use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals};

const KEYS: usize = 1500;

/// Runs a full SCAN with `options`, and counts how many times each key appears in the replies.
fn scan(client: &mut Client, options: &str) -> BTreeMap<String, usize> {
    let mut occurrences = BTreeMap::new();
    let mut cursor = "0".to_string();
    for _ in 0..10 * KEYS {
        let mut page = client.run(&format!("SCAN {cursor} {options}")).array();
        let keys = page.pop().unwrap().array();
        cursor = page.pop().unwrap().text();
        for key in keys {
            *occurrences.entry(key.text()).or_default() += 1;
        }
        if cursor == "0" {
            return occurrences;
        }
    }
    panic!("SCAN did not terminate");
}

#[test]
fn scan_on_any_node_returns_every_key_once_even_while_a_node_is_down() {
    let mut cluster = Cluster::start(3);
    let lines: Vec<String> = (0..KEYS).map(|key| format!("SET scan:{key} v")).collect();
    assert!(cluster.client(0).pipeline(&lines).iter().all(|reply| *reply == Reply::ok()));
    cluster.client(1).run("DEL scan:0 scan:1");
    let expected: BTreeMap<String, usize> = (2..KEYS).map(|key| (format!("scan:{key}"), 1)).collect();
    for client in &mut cluster.clients() {
        assert_eq!(scan(client, "COUNT 100"), expected);
        assert_eq!(client.run("DBSIZE"), Reply::Integer(i64::try_from(KEYS).unwrap() - 2));
    }
    cluster.nodes[1].kill();
    assert_eq!(scan(&mut cluster.client(0), "COUNT 1000"), expected);
    let matching = scan(&mut cluster.client(2), "MATCH scan:14?? COUNT 500");
    assert_eq!(matching.len(), 100);
    let found: BTreeSet<String> =
        cluster.client(2).run("KEYS scan:99?").array().into_iter().map(Reply::text).collect();
    assert_eq!(found, (990..1000).map(|key| format!("scan:{key}")).collect());
}

/// With five nodes, the ring has hundreds of ranges with different replicas, and most of them are empty.
#[test]
fn keys_and_randomkey_find_the_few_keys_of_a_five_node_cluster() {
    let cluster = Cluster::start(5);
    let mut client = cluster.client(0);
    assert_eq!(client.run("RANDOMKEY"), Reply::Null);
    // The slots of these keys are 0, 2047, 2048 and 16383: the ends of the ring and of its first subrange.
    let names = ["k596", "k41946", "k2423", "k10322"];
    for name in names {
        client.run(&format!("SET {name} v"));
        assert_eq!(client.run("RANDOMKEY").text(), name);
        assert_eq!(client.run("KEYS *").array().into_iter().map(Reply::text).collect::<Vec<_>>(), [name]);
        client.run(&format!("DEL {name}"));
    }
    client.run(&format!("MSET {} v {} v", names[0], names[1]));
    let change = [format!("DEL {}", names[1]), format!("MSET {} v {} v", names[2], names[3])];
    let lines = [&["MULTI".into()], &change[..], &["KEYS *".into(), "EXEC".into()]].concat();
    let keys = client.pipeline(&lines).pop().unwrap().array().pop().unwrap().array();
    assert_eq!(keys.into_iter().map(Reply::text).collect::<Vec<_>>(), [names[0], names[2], names[3]]);
}

#[test]
fn a_single_scan_call_skips_all_deleted_expired_and_flushed_keys_even_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let empty_page = Reply::Array(vec![Reply::bulk("0"), Reply::Array(Vec::new())]);
    let check = |cluster: &Cluster, cause: &str| {
        for client in &mut cluster.clients() {
            eventually_equals(&format!("after {cause}, SCAN is empty"), &empty_page, || client.run("SCAN 0"));
            assert_eq!(client.run("DBSIZE"), Reply::Integer(0));
            assert_eq!(client.run("RANDOMKEY"), Reply::Null);
        }
    };
    for (cause, options) in [("FLUSHALL", ""), ("expiry", "PX 300"), ("DEL", "")] {
        let writes: Vec<String> = (0..KEYS).map(|key| format!("SET removed:{key} v {options}")).collect();
        assert!(cluster.client(0).pipeline(&writes).iter().all(|reply| *reply == Reply::ok()));
        let deletions: Vec<String> = match cause {
            "DEL" => (0..KEYS).map(|key| format!("DEL removed:{key}")).collect(),
            "FLUSHALL" => vec![cause.into()],
            _ => Vec::new(),
        };
        assert!(cluster.client(1).pipeline(&deletions).iter().all(|reply| reply.error().is_empty()));
        check(&cluster, cause);
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::restart);
    cluster.wait_until_ready();
    check(&cluster, "a restart");
}

#[test]
fn info_reports_keys_per_database_and_keyspace_hits() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    assert_eq!(clients[0].run("SET a 1"), Reply::ok());
    let keyspace = |client: &mut Client| client.run("INFO keyspace").text();
    let expected_keyspace = "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n".to_string();
    for client in &mut clients {
        eventually_equals("each node counts the key", &expected_keyspace, || keyspace(client));
    }
    clients[0].run("SELECT 3");
    clients[0].run("SET b 1 EX 100");
    let lines = keyspace(&mut clients[0]);
    let (_, ttl) = lines.split_once("db3:keys=1,expires=1,avg_ttl=").unwrap();
    assert!((90_000..=100_000).contains(&ttl.trim().parse::<u32>().unwrap()), "{lines}");
    for command in ["GET b", "GET nothing", "EXISTS b b nothing", "GETDEL b", "GETDEL b"] {
        clients[0].run(command);
    }
    let stats = clients[0].run("INFO stats").text();
    assert!(stats.contains("\r\nkeyspace_hits:4\r\nkeyspace_misses:3\r\n"), "{stats}");
}

#[test]
fn scan_returns_all_unchanged_keys_while_other_keys_are_added_and_deleted() {
    let cluster = Cluster::start(3);
    let (mut scanner, mut writer) = (cluster.client(0), cluster.client(1));
    let lines: Vec<String> = (0..300).map(|key| format!("SET stable:{key} v")).collect();
    writer.pipeline(&lines);
    let mut scanned_keys = BTreeSet::new();
    let mut cursor = "0".to_string();
    for round in 0..1000 {
        writer.run(&format!("SET churn:{round} v"));
        writer.run(&format!("DEL churn:{}", round / 2));
        let mut page = scanner.run(&format!("SCAN {cursor} COUNT 10 MATCH stable:*")).array();
        scanned_keys.extend(page.pop().unwrap().array().into_iter().map(Reply::text));
        cursor = page.pop().unwrap().text();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!((cursor.as_str(), scanned_keys.len()), ("0", 300));
}

#[test]
fn flushdb_empties_one_database_on_all_nodes() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    for client in &mut clients {
        client.run("SELECT 3");
    }
    let lines: Vec<String> = (0..100).map(|key| format!("SET k:{key} v")).collect();
    clients[0].pipeline(&lines);
    clients[2].run("SELECT 4");
    clients[2].run("SET k:0 other");
    assert_eq!(clients[1].run("FLUSHDB"), Reply::ok());
    assert_eq!(clients[0].run("GET k:0"), Reply::Null);
    // FLUSHDB replies once a quorum has applied it. The third node may not have applied it yet, so DBSIZE may
    // briefly still count the old keys.
    eventually("DBSIZE is 0", || match clients[0].run("DBSIZE") {
        Reply::Integer(0) => Ok(()),
        other => Err(other),
    });
    assert_eq!(clients[2].run("GET k:0"), Reply::bulk("other"));
    assert_eq!(clients[0].run("SET k:0 again"), Reply::ok());
    assert_eq!(clients[1].run("GET k:0"), Reply::bulk("again"));
}

#[test]
fn flushall_empties_every_database_on_all_nodes() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    for (db, client) in [0, 7, 15].into_iter().zip(&mut clients) {
        assert_eq!(client.run(&format!("SELECT {db}")), Reply::ok());
        assert_eq!(client.run("SET k v"), Reply::ok());
    }
    assert_eq!(cluster.client(1).run("FLUSHALL"), Reply::ok());
    for client in &mut clients {
        assert_eq!(client.run("GET k"), Reply::Null);
        assert_eq!(client.run("SET k again"), Reply::ok());
        assert_eq!(client.run("DBSIZE"), Reply::Integer(1));
    }
}
