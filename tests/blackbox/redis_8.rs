//! Field expiry, JSON, Bloom filters and the commands of tools, on a cluster. `compat/` compares their replies with Redis's.

use std::thread;

use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals};

/// Runs semicolon-separated commands, none of which may fail, and returns the last reply.
#[track_caller]
fn run(client: &mut Client, lines: &str) -> Reply {
    let mut replies = client.pipeline(&Vec::from_iter(lines.split("; ").map(String::from)));
    assert_eq!(replies.iter().find(|reply| !reply.error().is_empty()), None);
    replies.pop().unwrap()
}

fn numbers(count: usize) -> String {
    Vec::from_iter((0..count).map(|number| number.to_string())).join(" ")
}

const WRITES: &str = r#"HSETEX hash PXAT 9000000000000 FIELDS 2 z 1 a 2; HSET hash m 3; JSON.SET json $ {"b":[1],"a":2.5}; BF.INSERT bloom CAPACITY 2 ITEMS a b c d e"#;
const READS: &str = "MULTI; HGETALL hash; HPEXPIRETIME hash FIELDS 2 a m; JSON.GET json; BF.MEXISTS bloom a e x; BF.DEBUG bloom; EXEC";

#[test]
fn expired_fields_are_deleted_and_announced_without_being_accessed() {
    let cluster = Cluster::start_with(5, &["--notify-keyspace-events", "Khg"]);
    let (mut client, mut subscriber) = (cluster.client(0), cluster.client(1));
    run(&mut subscriber, "SUBSCRIBE __keyspace@0__:hash");
    run(
        &mut client,
        "MULTI; HSETEX kept PX 200 FIELDS 1 a 1; HPERSIST kept FIELDS 1 a; EXEC; HSETEX hash PX 1000 FIELDS 2 a 1 b 2",
    );
    let mut events = [(); 4].map(|()| subscriber.receive().unwrap().array().pop().unwrap().text());
    events.sort();
    assert_eq!(events, ["del", "hexpire", "hexpired", "hset"]);
    assert_eq!(client.run("KEYS *").array(), [Reply::bulk("kept")]);
}

#[test]
fn the_new_types_work_beyond_the_cache_and_fields_expire_across_a_restart() {
    let mut cluster = Cluster::start_with(3, &["--row-cache-size", "64kb"]);
    let (mut client, items) = (cluster.client(0), numbers(3_000));
    run(&mut client, &format!("BF.RESERVE filter 0.01 300000; BF.MADD filter {items}; RENAME filter bloom"));
    run(
        &mut client,
        &format!("JSON.SET json $ [{}]; JSON.ARRAPPEND json $ 0", numbers(60_000).replace(' ', ",")),
    );
    run(&mut client, &format!("HSET hash kept 1; HSETEX hash PX 500 FIELDS 1500 {items}"));
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::restart);
    cluster.wait_until_ready();
    let mut client = cluster.client(1);
    eventually_equals("the fields are deleted", &Reply::Integer(1), || client.run("HLEN hash"));
    assert_eq!(client.run(&format!("BF.MEXISTS bloom {items}")).array(), vec![Reply::Integer(1); 3_000]);
    assert_eq!(client.run("JSON.ARRLEN json"), Reply::Integer(60_001));
}

#[test]
fn writes_of_replicas_that_did_not_see_each_other_converge() {
    let mut cluster = Cluster::start(2);
    run(&mut cluster.client(0), "BF.RESERVE bloom 0.01 100; HSET hash a 1 b 2");
    let writes = [
        "BF.ADD bloom a; JSON.SET json $ 1; HPEXPIREAT hash 9000000000000 FIELDS 2 a b",
        "BF.ADD bloom b; JSON.SET json $ 2; HSET hash b 3",
    ];
    for (index, lines) in writes.into_iter().enumerate() {
        cluster.nodes[1 - index].kill();
        if index == 1 {
            cluster.nodes[1].restart();
        }
        let mut client = cluster.nodes[index].client_when_listening();
        eventually_equals("the node serves alone", &Reply::Integer(0), || {
            client.run("CONSISTENCY ONE");
            client.run("HDEL hash none")
        });
        run(&mut client, lines);
    }
    cluster.nodes[0].restart();
    cluster.wait_until_ready();
    let pair = |one, other| Reply::Array(vec![Reply::Integer(one), Reply::Integer(other)]);
    for mut client in cluster.clients() {
        run(&mut client, "CONSISTENCY ONE");
        eventually_equals(
            "the replica has both sides' writes",
            &[pair(1, 1), Reply::bulk("2"), pair(9_000_000_000_000, -1)],
            || {
                ["BF.MEXISTS bloom a b", "JSON.GET json", "HPEXPIRETIME hash FIELDS 2 a b"]
                    .map(|line| client.run(line))
            },
        );
    }
}

#[test]
fn the_new_types_survive_save_restore_and_migrate() {
    let (cluster, other) = (Cluster::start(3), Cluster::start(1));
    let mut client = cluster.client(0);
    let expected = run(&mut client, &format!("{WRITES}; {READS}"));
    assert!(client.run("LASTSAVE").integer() > 0);
    assert_eq!(
        run(&mut client, "SAVE; LASTSAVE").integer().to_string(),
        client.info("persistence", "rdb_last_save_time")
    );
    let backups = cluster.nodes[0].store_dir().with_file_name("backups");
    let port = other.nodes[0].port.to_string();
    assert_eq!(
        client.call(
            &["MIGRATE", "127.0.0.1", &port, "", "3", "20000", "KEYS", "hash", "json", "bloom"]
                .map(str::as_bytes)
        ),
        Reply::ok()
    );
    assert_eq!(client.run("EXISTS hash json bloom"), Reply::Integer(0));
    assert!(cluster.nodes[0].run_cli(&["restore", "--rollback", backups.to_str().unwrap()]).status.success());
    assert!(other.nodes[0].run_cli(&["restore", backups.to_str().unwrap()]).status.success());
    for (cluster, db) in [(&cluster, 0), (&other, 0), (&other, 3)] {
        assert_eq!(run(&mut cluster.client(0), &format!("SELECT {db}; {READS}")), expected);
    }
}

#[test]
fn the_new_types_are_subject_to_acls_and_eviction() {
    let cluster = Cluster::start(1);
    let (mut admin, mut client) = (cluster.client(0), cluster.client(0));
    run(&mut admin, &format!("{WRITES}; ACL SETUSER app on nopass ~json %R~bloom +@json +@bloom +migrate"));
    run(&mut client, "AUTH app any; JSON.DEL json a; BF.CARD bloom");
    for line in [
        "BF.ADD bloom a",
        "JSON.MGET json hash $",
        "HTTL json FIELDS 1 a",
        "MIGRATE host 1 hash 0 1 AUTH KEYS",
    ] {
        assert!(client.run(line).error().starts_with("NOPERM"), "{line}");
    }
    run(&mut admin, "CONFIG SET maxmemory-policy allkeys-lru max-data 1");
    eventually_equals("the keys are evicted", &Reply::Integer(0), || admin.run("EXISTS hash json bloom"));
}

#[test]
fn concurrent_clients_cannot_exceed_a_bound_or_win_the_same_compare_and_set() {
    let cluster = Cluster::start(3);
    run(&mut cluster.client(0), "SET version 0");
    let attempt = |mut client: Client| {
        (0..50)
            .map(|version| {
                client.run("INCREX tokens UBOUND 70").array().pop().unwrap().integer()
                    + i64::from(
                        client.run(&format!("SET version {} IFEQ {version}", version + 1)) == Reply::ok(),
                    )
            })
            .sum::<i64>()
    };
    let threads =
        Vec::from_iter(cluster.clients().into_iter().map(|client| thread::spawn(move || attempt(client))));
    assert_eq!(threads.into_iter().map(|thread| thread.join().unwrap()).sum::<i64>(), 70 + 50);
}

#[test]
fn concurrent_updates_of_a_json_document_are_not_lost_under_strict_quorums() {
    let mut cluster = Cluster::start(5);
    run(&mut cluster.client(0), r#"CONSISTENCY ALL; JSON.SET json $ {"count":0,"log":[]}"#);
    let update = |mut client: Client| {
        run(&mut client, "CONSISTENCY QUORUM STRICT");
        for _ in 0..40 {
            run(&mut client, "JSON.NUMINCRBY json .count 1; JSON.ARRAPPEND json .log 1");
        }
    };
    thread::scope(|scope| {
        cluster.clients().into_iter().for_each(|client| _ = scope.spawn(move || update(client)));
    });
    cluster.nodes[4].kill();
    let mut client = cluster.client(0);
    run(&mut client, "CONSISTENCY QUORUM STRICT");
    assert_eq!(run(&mut client, "JSON.GET json .count"), Reply::bulk("200"));
    assert_eq!(run(&mut client, "JSON.ARRLEN json .log"), Reply::Integer(200));
}

#[test]
fn sentinels_announce_a_new_master_after_shutdown() {
    let mut cluster = Cluster::start(3);
    let master_port = |client: &mut Client| {
        client.run("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").array().pop().unwrap().text()
    };
    let master = (0..3).min_by_key(|index| cluster.client(*index).status("node")).unwrap();
    let (old_port, [mut client, mut subscriber]) =
        (cluster.nodes[master].port.to_string(), [(); 2].map(|()| cluster.client((master + 1) % 3)));
    eventually("it is safe to stop a node", || {
        cluster.nodes[master].run_cli(&["status", "--can-stop"]).status.success().then_some(()).ok_or(())
    });
    eventually_equals("the lowest ID is the master", &old_port, || master_port(&mut client));
    run(&mut subscriber, "SUBSCRIBE +switch-master");
    assert!(
        cluster.client(master).try_run("SHUTDOWN SAFE").is_err()
            && cluster.nodes[master].wait_for_exit().success()
    );
    let message = subscriber.receive().unwrap().array().pop().unwrap().text();
    assert_eq!(message, format!("mymaster 127.0.0.1 {old_port} 127.0.0.1 {}", master_port(&mut client)));
    assert!(client.run("SHUTDOWN SAFE").error().contains("cannot stop safely"));
}

#[test]
fn a_paused_write_waits_for_the_end_of_the_pause() {
    let cluster = Cluster::start(1);
    let (mut admin, mut writer) = (cluster.client(0), cluster.client(0));
    run(&mut admin, "CLIENT PAUSE 999999 WRITE");
    writer.send_raw(b"PING\r\nINCR key\r\n").unwrap();
    writer.receive().unwrap();
    assert_eq!(admin.run("EXISTS key"), Reply::Integer(0));
    run(&mut admin, "CLIENT UNPAUSE");
    assert_eq!(writer.receive().unwrap(), Reply::Integer(1));
}

#[test]
fn an_addition_that_would_change_a_million_blocks_of_a_filter_is_rejected() {
    let cluster = Cluster::start(1);
    let (mut client, items) =
        (cluster.client(0), Vec::from_iter((0..5_000).map(|item| item.to_string())).join(" "));
    let reply = client.run(&format!("BF.INSERT filter ERROR 1e-70 CAPACITY 20000000 ITEMS {items}"));
    assert!(reply.error().contains("smaller batches"));
    assert_eq!(client.run("EXISTS filter"), Reply::Integer(0));
    assert_eq!(client.run(&format!("BF.INSERT filter CAPACITY 20000000 ITEMS {items}")).array().len(), 5_000);
}
