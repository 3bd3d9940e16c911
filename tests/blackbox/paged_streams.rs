//! Streams whose pending entries exceed the `memory` setting.

use gyre_rdb::{ConsumerGroup, PendingEntry, StreamConsumer, StreamValue, Value};

use crate::operator::http_get;
use crate::paged::{MEMORY_FLAGS, assert_bounded_memory, value};
use crate::support::{Cluster, Reply, ports};

#[test]
fn all_entries_and_pending_entries_of_a_large_stream_are_listed_in_bounded_memory() {
    const LEN: usize = 60_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    client.run("XGROUP CREATE s g 0 MKSTREAM");
    for batch in 0..LEN / 500 {
        client.pipeline(&Vec::from_iter((1..=500).map(|at| format!("XADD s {batch}-{at} f {}", value(at)))));
        client.run(&format!("XREADGROUP GROUP g {} STREAMS s >", batch % 2));
    }
    let list = |reply: &Reply, name| reply.field(name).unwrap().clone().array();
    let ids = |items: Vec<Reply>| Vec::from_iter(items.into_iter().map(|item| item.array().remove(0).text()));
    let info = client.run("XINFO STREAM s FULL COUNT 0");
    let (all_ids, group) = (ids(list(&info, "entries")), list(&info, "groups").remove(0));
    assert!(all_ids.len() == LEN && ids(list(&group, "pending")) == all_ids);
    for name in 0..2 {
        let own_ids = Vec::from_iter(all_ids.chunks(500).skip(name).step_by(2).flatten().cloned());
        assert!(ids(list(&list(&group, "consumers")[name], "pending")) == own_ids);
        assert!(ids(client.run(&format!("XPENDING s g - + {LEN} {name}")).array()) == own_ids);
    }
    let Reply::Bulk(payload) = client.run("DUMP s") else { panic!("no payload") };
    assert_eq!(client.call(&[b"RESTORE", b"copy", b"0", &payload]), Reply::ok());
    assert_eq!(client.run("XPENDING copy g"), client.run("XPENDING s g"));
    assert_bounded_memory(&cluster);
}

/// Starts a node that has a stream `s` with `len` entries, all of which are pending in the group `g`.
fn start_with_pending_entries(len: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start_with(1, &[&MEMORY_FLAGS, flags].concat());
    let mut client = cluster.client(0);
    client.run("XGROUP CREATE s g 0 MKSTREAM");
    for batch in 1..=len / 1_000 {
        client.pipeline(&Vec::from_iter((0..1_000).map(|at| format!("XADD s {batch}-{at} f v"))));
        client.run("XREADGROUP GROUP g reader STREAMS s >");
    }
    assert_eq!(client.run("XPENDING s g").array().remove(0).integer().try_into(), Ok(len));
    cluster
}

#[test]
fn a_claim_of_the_longest_idle_entries_reads_only_a_few_pages() {
    let http_port = ports::find_free();
    let cluster = start_with_pending_entries(100_000, &["--http-port", &http_port.to_string()]);
    let page_read_count = || -> u64 {
        let (_, metrics) = http_get(http_port, "/metrics").unwrap();
        metrics.lines().find_map(|line| line.strip_prefix("gyre_page_reads_total ")).unwrap().parse().unwrap()
    };
    let mut client = cluster.client(0);
    client.run("XCLAIM s g reader 0 90-1 80-1 70-1 TIME 5");
    client.run("XCLAIM s g reader 0 99-1 TIME 4");
    client.run("XDEL s 70-1");
    let reads_before = page_read_count();
    let mut streams = client.run("XREADGROUP GROUP g other COUNT 4 CLAIM 0 STREAMS s >").array();
    let entries = streams.remove(0).array().remove(1).array();
    let ids = Vec::from_iter(entries.into_iter().map(|entry| entry.array().remove(0).text()));
    assert_eq!(ids, ["99-1", "80-1", "90-1", "1-0"]);
    let read_count = page_read_count() - reads_before;
    assert!(read_count < 200, "{read_count} pages were read");
}

#[test]
fn a_consumer_rereads_all_of_its_many_small_entries_in_bounded_memory() {
    const LEN: usize = 150_000;
    let cluster = start_with_pending_entries(LEN, &[]);
    let mut client = cluster.client(0);
    client.pipeline(
        &["XDEL s 2-0", "XGROUP CREATE other g 0 MKSTREAM", "XADD other 1-1 f v"].map(String::from),
    );
    let mut streams = client.run("XREADGROUP GROUP g reader STREAMS other s > 1-0").array();
    let (history, new_entries) =
        (streams.remove(1).array().remove(1).array(), streams.remove(0).array().remove(1));
    assert_eq!((history.len(), new_entries.array().len()), (LEN - 1, 1));
    assert_eq!(history[0], client.run("XRANGE s 1-1 1-1").array()[0]);
    assert_eq!(history[999], Reply::Array(vec![Reply::bulk("2-0"), client.run("XREAD STREAMS none 0")]));
    let delivery_counts = ["1-0", "1-1", "2-0", "150-999"].map(|id| {
        client.run(&format!("XPENDING s g {id} {id} 1")).array().remove(0).array().remove(3).integer()
    });
    assert_eq!(delivery_counts, [1, 2, 1, 2]);

    // The commands that continue in the next call limit the number of entries, however small these are.
    let claimed = client.run(&format!("XAUTOCLAIM s g other 0 3-0 COUNT {LEN} JUSTID")).array();
    assert_eq!(claimed[0], Reply::bulk("5-48"));
    client.run("XGROUP CREATE s second 0");
    let delivered =
        client.run("XREADGROUP GROUP second reader STREAMS s >").array().remove(0).array().remove(1);
    assert_eq!(delivered.array().len(), 2_048);
    assert_bounded_memory(&cluster);
}

#[test]
fn a_trim_examines_and_removes_any_number_of_pending_entries_in_bounded_memory() {
    const LEN: usize = 300_000;
    let cluster = start_with_pending_entries(LEN, &[]);
    let mut client = cluster.client(0);
    client.run("XACK s g 200-0");
    assert_eq!(client.run("XTRIM s MAXLEN 10 ACKED"), Reply::Integer(1));
    client.run("XDEL s 100-0");
    assert_eq!(client.run("XTRIM s MAXLEN 10 DELREF").integer().try_into(), Ok(LEN - 12));
    // The trim has not removed the entry 100-0, which therefore remains pending.
    let summary = client.run("XPENDING s g").array();
    assert_eq!(summary[..3], [Reply::Integer(11), Reply::bulk("100-0"), Reply::bulk("300-999")]);
    assert_eq!(client.run("XLEN s"), Reply::Integer(10));
    assert_bounded_memory(&cluster);
}

#[test]
fn pending_entries_larger_than_the_memory_are_restored_and_dumped_in_bounded_memory() {
    let consumers =
        Vec::from_iter((0..3).map(|name| StreamConsumer { name: vec![name], seen_ms: 1, active_ms: None }));
    let entry = |(id, consumer)| PendingEntry { id, consumer, delivered_ms: 1, delivery_count: 1 };
    let pending = (1..=600_000).zip((0..3).cycle()).map(entry).collect();
    let groups =
        vec![ConsumerGroup { name: b"g".to_vec(), last_id: 0, entries_read: None, consumers, pending }];
    let payload = gyre_rdb::dump(&Value::Stream(StreamValue { groups, ..StreamValue::default() }));
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    assert_eq!(client.call(&[b"RESTORE", b"s", b"0", &payload]), Reply::ok());
    assert!(client.run("DUMP s") == Reply::Bulk(payload));
    assert_bounded_memory(&cluster);
}
