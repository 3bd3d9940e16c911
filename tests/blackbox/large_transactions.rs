//! Transactions whose many small writes together exceed the `memory` setting.

use std::thread;

use crate::paged::{MEMORY_FLAGS, assert_bounded_memory, assert_values, fill, value};
use crate::support::{Client, Cluster, Reply};

/// Runs each of `templates` in one transaction, once for each number below `count`, which replaces `#`.
fn run_for_each(client: &mut Client, count: usize, templates: &[&str]) -> Vec<Reply> {
    client.run("MULTI");
    for template in templates {
        client.pipeline(&Vec::from_iter((0..count).map(|number| template.replace('#', &number.to_string()))));
    }
    client.run("EXEC").array()
}

/// One of the four nodes is not a replica of each key.
#[test]
fn a_transaction_copies_many_medium_collections_in_bounded_memory_and_reads_its_copies() {
    const KEY_COUNT: usize = 600;
    const LEN: usize = 50;
    let cluster = Cluster::start_with(4, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    fill(&mut client, "ZADD source", 0..LEN, |rank| format!("{rank} {}", value(rank)));
    let templates = ["COPY source z#", "ZREMRANGEBYRANK z# 0 0", "ZRANGE z# 0 0"];
    for reply in run_for_each(&mut client, KEY_COUNT, &templates).into_iter().skip(2 * KEY_COUNT) {
        assert_values(reply, 1..2);
    }
    for key in (0..KEY_COUNT).step_by(7) {
        assert_values(cluster.client(key % 4).run(&format!("ZRANGE z{key} 0 -1")), 1..LEN);
    }
    assert_bounded_memory(&cluster);
}

#[test]
fn a_script_fills_and_drains_a_list_larger_than_the_memory_in_bounded_memory() {
    const LEN: usize = 60_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    let script = "for number = 0, ARGV[1] - 1 do
            redis.call('RPUSH', KEYS[1], string.rep('0', 1000 - #tostring(number)) .. number)
            if number % 10 == 0 then redis.call('LPOP', KEYS[1]) end
        end";
    assert_eq!(
        client.call(&[b"EVAL", script.as_bytes(), b"1", b"list", LEN.to_string().as_bytes()]),
        Reply::Null
    );
    assert_values(client.run("LRANGE list 0 -1"), LEN / 10..LEN);
    assert_bounded_memory(&cluster);
}

#[test]
fn a_transaction_has_more_bulk_writes_than_a_node_has_spill_files() {
    const KEY_COUNT: usize = 300;
    const LEN: usize = 100;
    let cluster = Cluster::start_with(1, &["--row-cache-size", "4kb"]);
    let mut client = cluster.client(0);
    fill(&mut client, "RPUSH source", 0..LEN, value);
    assert_eq!(
        run_for_each(&mut client, KEY_COUNT, &["COPY source list#"]),
        vec![Reply::Integer(1); KEY_COUNT]
    );
    assert_values(client.run(&format!("LRANGE list{} 0 -1", KEY_COUNT - 1)), 0..LEN);
}

/// On a single node, staging a small chunk waits for neither a peer nor a disk thread.
#[test]
fn other_clients_are_served_while_a_transaction_stages_thousands_of_small_chunks() {
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let script = b"for field = 1, 50000 do redis.call('HSET', field % 100, field, string.rep('v', 1000)) end";
    let (node, mut client) = (&cluster.nodes[0], cluster.client(0));
    thread::scope(|scope| {
        let transaction = scope.spawn(|| cluster.client(0).call(&[b"EVAL", script, b"0"]));
        while !transaction.is_finished() {
            let bytes_before = node.written_bytes();
            assert_eq!(client.run("PING").text(), "PONG");
            let bytes = node.written_bytes() - bytes_before;
            assert!(bytes < 40_000_000, "{bytes} bytes were written during one PING");
            thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_eq!(transaction.join().unwrap(), Reply::Null);
    });
}
