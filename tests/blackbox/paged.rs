//! Collections that are larger than the `memory` setting.

use std::ops::Range;

use rand::distr::Alphanumeric;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::client::encode_line;
use crate::support::cluster::peer_bytes;
use crate::support::{Client, Cluster, Node, Reply, eventually_equals};

pub(crate) const MEMORY_FLAGS: [&str; 2] = ["--memory", "32mb"];
/// 1.25 × `memory` + 64 MiB.
const RESIDENT_BYTES_MAX: u64 = 104 << 20;
const VALUE_BYTES: usize = 1_000;
/// Only read repair can update a stale replica. Collections of more than 64 KiB are paged.
const NO_REPAIR_FLAGS: [&str; 6] =
    ["--max-hint-bytes", "0", "--repair-interval", "0", "--row-cache-size", "1mb"];

pub(crate) fn value(number: usize) -> String {
    format!("{number:0>VALUE_BYTES$}")
}

pub(crate) fn incompressible_value(number: usize) -> String {
    let mut rng = StdRng::seed_from_u64(number as u64);
    String::from_iter((0..VALUE_BYTES).map(|_| char::from(rng.sample(Alphanumeric))))
}

/// Runs `command` with the arguments of each of `numbers`, a hundred at a time.
pub(crate) fn fill(
    client: &mut Client,
    command: &str,
    numbers: Range<usize>,
    arguments: impl Fn(usize) -> String,
) {
    for batch in Vec::from_iter(numbers).chunks(100) {
        let arguments = Vec::from_iter(batch.iter().copied().map(&arguments));
        client.run(&format!("{command} {}", arguments.join(" "))).integer();
    }
}

pub(crate) fn assert_values(reply: Reply, numbers: impl Iterator<Item = usize>) {
    assert!(reply.array().into_iter().map(Reply::text).eq(numbers.map(value)));
}

#[test]
fn a_list_of_ten_times_the_memory_is_searched_and_returned_in_bounded_memory() {
    const LEN: usize = 340_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    fill(&mut client, "RPUSH list", 0..LEN, value);
    assert_eq!(client.run(&format!("LPOS list {} RANK -1", value(7))), Reply::Integer(7));
    assert_eq!(client.run(&format!("LREM list 0 {}", value(0))), Reply::Integer(1));
    assert_values(client.run("LRANGE list 0 -1"), 1..LEN);
    let peak = cluster.nodes[0].peak_memory_bytes();
    assert!(peak < RESIDENT_BYTES_MAX, "peak of {} MiB", peak >> 20);
}

#[test]
fn a_list_larger_than_the_memory_is_renamed_sorted_dumped_and_trimmed_in_bounded_memory() {
    const LEN: usize = 80_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    fill(&mut client, "RPUSH old", 0..LEN, value);
    assert_eq!(client.run("RENAME old list"), Reply::ok());
    assert_values(client.run("SORT list ALPHA DESC"), (0..LEN).rev());
    assert!(matches!(client.run("DUMP list"), Reply::Bulk(payload) if payload.len() > LEN * VALUE_BYTES));
    let mut replies =
        client.pipeline(&["MULTI", "LRANGE list 0 -1", "LTRIM list 5 9", "EXEC"].map(String::from));
    assert_values(replies.remove(3).array().remove(0), 0..LEN);
    assert_values(client.run("LRANGE list 0 -1"), 5..10);
    let peak = cluster.nodes[0].peak_memory_bytes();
    assert!(peak < RESIDENT_BYTES_MAX, "peak of {} MiB", peak >> 20);
}

#[test]
fn compactions_rewrite_staged_chunks_and_pages_only_a_few_times() {
    const LEN: usize = 100_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let (mut client, node) = (cluster.client(0), &cluster.nodes[0]);
    fill(&mut client, "RPUSH old", 0..LEN, incompressible_value);
    let bytes_before = node.written_bytes();
    assert_eq!(client.run("RENAME old new"), Reply::ok());
    assert_eq!(client.run("LLEN new").integer().try_into(), Ok(LEN));
    // The spill file, the chunks, the rows and the pages account for a factor of 7 without any compaction.
    let amplification = (node.written_bytes() - bytes_before) / (LEN * VALUE_BYTES) as u64;
    assert!((7..15).contains(&amplification), "write amplification of {amplification}");
}

#[test]
fn pops_samples_and_searches_of_more_than_the_memory_use_bounded_memory() {
    const LEN: usize = 40_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    fill(&mut client, "GEOADD z", 0..LEN, |number| format!("{} 0 {}", number as f64 / 1e4, value(number)));
    assert_values(client.run("GEOSEARCH z FROMLONLAT -1 0 BYRADIUS 1000 km DESC"), (0..LEN).rev());
    assert_eq!(client.run("ZRANDMEMBER z 39999").array().len(), LEN - 1);
    assert_eq!(client.run("ZRANDMEMBER z -40000").array().len(), LEN);
    assert_eq!(client.run("ZPOPMIN z 39999").array().len(), 2 * (LEN - 1));
    assert_values(client.run("ZRANGE z 0 -1"), LEN - 1..LEN);
    let peak = cluster.nodes[0].peak_memory_bytes();
    assert!(peak < RESIDENT_BYTES_MAX, "peak of {} MiB", peak >> 20);
}

#[test]
fn long_pops_and_stream_reads_have_the_same_results_on_every_node() {
    const LEN: usize = 2_500;
    let cluster = Cluster::start_with(4, &NO_REPAIR_FLAGS);
    cluster
        .client(0)
        .pipeline(&Vec::from_iter((0..600).map(|number| format!("XADD stream * f {}", value(number)))));
    for mut client in cluster.clients() {
        let entries = client.run("XRANGE stream - +");
        assert!(
            client.run("XREAD BLOCK 0 STREAMS stream 0")
                == Reply::Array(vec![Reply::Array(vec![Reply::bulk("stream"), entries])])
        );
        fill(&mut client, "RPUSH list", 0..2 * LEN, value);
        assert_eq!(client.run("TTL list"), Reply::Integer(-1));
        client.run("EXPIRE list 1000");
        assert_values(
            client.run(&format!("BLMPOP 0 1 list RIGHT COUNT {LEN}")).array().remove(1),
            (LEN..2 * LEN).rev(),
        );
        assert_values(client.run("LPOP list 1000000"), 0..LEN);
        fill(&mut client, "SADD set", 0..LEN, value);
        let mut members = Vec::from_iter(
            ["SPOP set 2400", "SPOP set 100"]
                .iter()
                .flat_map(|line| client.run(line).array())
                .map(Reply::text),
        );
        members.sort();
        assert!(members.into_iter().eq((0..LEN).map(value)));
    }
}

#[test]
fn bulk_writes_have_the_same_results_on_replicas_and_other_nodes() {
    let cluster = Cluster::start_with(5, &NO_REPAIR_FLAGS);
    let member = |number| format!("{number} {number:0>100}");
    fill(&mut cluster.client(0), "ZADD z", 0..6_000, member);
    for mut client in cluster.clients() {
        let Reply::Bulk(payload) = client.run("DUMP z") else { panic!("no payload") };
        assert_eq!(client.call(&[b"RESTORE", b"a", b"0", &payload, b"REPLACE"]), Reply::ok());
        for (line, expected) in [
            ("ZREMRANGEBYSCORE a 0 (4000", 4_000),
            ("ZDIFFSTORE b 2 z a", 4_000),
            ("ZUNIONSTORE b 2 a b", 6_000),
            (
                "EVAL redis.call('rename','b','c');redis.call('zpopmin','c');return(redis.call('zcard','c')) 0",
                5_999,
            ),
            ("EXISTS b", 0),
        ] {
            assert_eq!(client.run(line), Reply::Integer(expected), "{line}");
        }
        assert!(client.run("ZRANGE c 0 -1 WITHSCORES") == client.run("ZRANGE z 1 -1 WITHSCORES"));
    }
}

/// The nodes are killed as soon as a read at level ONE sees the first chunk of the new key.
#[test]
fn a_bulk_write_is_completed_after_all_nodes_crash_while_they_apply_it() {
    const LEN: usize = 15_000;
    let mut cluster = Cluster::start_with(3, &NO_REPAIR_FLAGS);
    let (mut writer, mut observer) = (cluster.client(0), cluster.client(1));
    fill(&mut writer, "RPUSH old", 0..LEN, value);
    observer.run("CONSISTENCY ONE");
    writer.send_raw(&encode_line("RENAME old new")).unwrap();
    eventually_equals("a chunk is applied", &Reply::Integer(1), || observer.run("EXISTS new"));
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::restart);
    cluster.wait_until_ready();
    let mut client = cluster.client(2);
    assert_values(client.run("LRANGE new 0 -1"), 0..LEN);
    assert_eq!(client.run("EXISTS old"), Reply::Integer(0));
}

/// One of the four nodes is not a replica.
#[test]
fn long_replies_keep_their_order_in_pipelines_transactions_and_scripts_on_every_node() {
    const LEN: usize = 2_000;
    let cluster = Cluster::start_with(4, &NO_REPAIR_FLAGS);
    fill(&mut cluster.client(0), "ZADD z", 0..LEN, |number| format!("{number} {}", value(number)));
    for mut client in cluster.clients() {
        let lines = "ZCARD z; ZRANGE z 0 -1; PING; ZREVRANGE z 0 -6; ZADD z -1 x; ZREM z x; MULTI; ZRANGE z 0 -1; EXEC; \
                     EVAL return(redis.call('zrange','z',0,-1)) 0";
        let replies = client.pipeline(&Vec::from_iter(lines.split("; ").map(String::from)));
        assert_values(replies[1].clone(), 0..LEN);
        assert_values(replies[3].clone(), (5..LEN).rev());
        assert_values(replies[8].clone().array().remove(0), 0..LEN);
        assert_values(replies[9].clone(), 0..LEN);
    }
}

#[test]
fn a_slow_client_receives_a_snapshot_that_no_push_message_interrupts() {
    const LEN: usize = 30_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let (mut reader, mut writer) = (cluster.client(0), cluster.client(0));
    fill(&mut writer, "RPUSH list", 0..LEN, value);
    reader.run("HELLO 3");
    reader.run("SUBSCRIBE news");
    reader.send_raw(&encode_line("LRANGE list 0 -1")).unwrap();
    eventually_equals("the reply has begun", &true, || {
        writer.info("stats", "total_net_output_bytes").parse::<usize>().unwrap() > 1 << 20
    });
    assert_eq!(writer.run("PUBLISH news hello"), Reply::Integer(1));
    assert_eq!(writer.run("DEL list"), Reply::Integer(1));
    assert_values(reader.receive().unwrap(), 0..LEN);
    assert!(format!("{:?}", reader.receive().unwrap()).contains(&format!("{:?}", Reply::bulk("hello"))));
}

/// Each node is stale once, so one of them is the key's primary.
#[test]
fn read_repair_transfers_only_the_writes_that_a_replica_has_missed() {
    const LEN: usize = 10_000;
    let mut cluster = Cluster::start_with(3, &NO_REPAIR_FLAGS);
    let mut client = cluster.client(0);
    client.run("CONSISTENCY ALL");
    fill(&mut client, "RPUSH list", 0..LEN, value);
    for stale in 0..3 {
        cluster.nodes[stale].terminate();
        let mut client = cluster.client((stale + 1) % 3);
        assert_eq!(client.run("RPOP list"), Reply::bulk(&value(LEN - 1 + stale)));
        fill(&mut client, "RPUSH list", LEN - 1 + stale..LEN + 1 + stale, value);
        cluster.nodes[stale].restart();
        cluster.wait_until_ready();
        let mut clients = cluster.clients();
        let bytes_before = peer_bytes(&mut clients);
        for level in ["ALL", "ONE"] {
            clients[stale].run(&format!("CONSISTENCY {level}"));
            assert_values(clients[stale].run("LRANGE list -4 -1"), LEN - 3 + stale..LEN + 1 + stale);
        }
        let bytes = peer_bytes(&mut clients) - bytes_before;
        assert!(bytes < LEN * VALUE_BYTES / 2, "{bytes} bytes to repair node {stale}");
    }
}

#[test]
fn read_repair_copies_a_collection_that_a_replica_has_missed_entirely() {
    const LEN: usize = 6_000;
    let mut cluster = Cluster::start_with(3, &NO_REPAIR_FLAGS);
    for stale in 0..3 {
        cluster.nodes[stale].terminate();
        fill(&mut cluster.client((stale + 1) % 3), &format!("RPUSH {{list}}{stale}"), 0..LEN, value);
        cluster.nodes[stale].restart();
        cluster.wait_until_ready();
        let mut client = cluster.client(stale);
        for level in ["ALL", "ONE"] {
            client.run(&format!("CONSISTENCY {level}"));
            assert_values(client.run(&format!("LRANGE {{list}}{stale} 0 -1")), 0..LEN);
        }
    }
}

/// Each command of a transaction has its own version, and a hint replays only the rows from its version on.
#[test]
fn hinted_handoff_delivers_every_command_of_a_transaction_on_a_large_collection() {
    let mut cluster = Cluster::start_with(3, &["--repair-interval", "0"]);
    let mut client = cluster.client(0);
    client.run("CONSISTENCY ALL");
    fill(&mut client, "RPUSH list", 0..1_500, value);
    client.run("CONSISTENCY QUORUM");
    cluster.nodes[2].terminate();
    let lines = ["MULTI", "RPUSH list a", "RPUSH list b", "COPY list copy", "EXPIRE copy 1000", "EXEC"];
    client.pipeline(&lines.map(String::from));
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut stale = cluster.client(2);
    stale.run("CONSISTENCY ONE");
    for line in ["LLEN list", "LLEN copy"] {
        eventually_equals(line, &Reply::Integer(1_502), || stale.run(line));
    }
}

/// With three nodes the replicas hold the hints, and with four a fallback does.
#[test]
fn hinted_handoff_of_a_large_collection_completes_only_when_the_target_has_every_row() {
    const LEN: usize = 4_000;
    // At this rate, anti-entropy takes much longer than the test. A fallback keeps a hint for two request timeouts.
    let flags = [
        "--repair-interval",
        "0",
        "--repair-rate",
        "1",
        "--row-cache-size",
        "1mb",
        "--request-timeout-ms",
        "5000",
    ];
    for node_count in [3, 4] {
        let mut cluster = Cluster::start_with(node_count, &flags);
        let (mut client, stale_address) = (cluster.client(0), cluster.nodes[2].address().to_string());
        let tag = (0..100).map(|number| format!("{{{number}}}")).find(|tag| {
            let replicas = client.run(&format!("GYRE RING KEY {tag}")).field("replicas").cloned().unwrap();
            replicas
                .array()
                .iter()
                .any(|node| node.field("address").cloned().unwrap().text() == stale_address)
        });
        let (list, set) = tag.map(|tag| (format!("{tag}list"), format!("{tag}set"))).unwrap();
        client.run("CONSISTENCY ALL");
        fill(&mut client, &format!("RPUSH {list}"), 0..100, value);
        fill(&mut client, &format!("SADD {set}"), 0..100, value);
        client.run("CONSISTENCY QUORUM");
        cluster.nodes[2].terminate();
        cluster.wait_until_marked_down(&[2]);
        fill(&mut client, &format!("RPUSH {list}"), 100..LEN, value);
        fill(&mut client, &format!("SADD {set}"), 100..LEN, value);
        fill(&mut client, &format!("SREM {set}"), 0..200, value);
        assert_eq!(client.run(&format!("LTRIM {list} 50 -1")), Reply::ok());

        cluster.nodes[2].restart();
        eventually_equals("hinted handoff has completed", &"1".to_string(), || client.status("can-stop"));
        let mut restarted = cluster.nodes[2].client_when_ready();
        restarted.run("CONSISTENCY ONE STRICT");
        assert_eq!(restarted.run(&format!("SCARD {set}")).integer(), 3_800, "{node_count} nodes");
        assert_values(restarted.run(&format!("LRANGE {list} 0 -1")), 50..LEN);
    }
}

#[test]
fn a_sample_that_visits_many_cached_pages_succeeds() {
    let cluster = Cluster::start_with(1, &["--row-cache-size", "8mb"]);
    let mut client = cluster.client(0);
    fill(&mut client, "SADD set", 0..20_000, |number| number.to_string());
    (0..50).for_each(|_| assert_eq!(client.run("SRANDMEMBER set 500").array().len(), 500));
}

#[test]
fn a_group_reads_a_large_stream_in_parts_and_drops_a_consumer_in_bulk() {
    const LEN: usize = 12_000;
    let cluster = Cluster::start_with(3, &NO_REPAIR_FLAGS);
    let mut client = cluster.client(0);
    client.pipeline(&Vec::from_iter((0..LEN).map(|number| format!("XADD s * f {}", value(number)))));
    client.run("XGROUP CREATE s g 0");
    let mut read = |consumer| match client.run(&format!("XREADGROUP GROUP g {consumer} STREAMS s >")) {
        Reply::Array(mut streams) => streams.remove(0).array().remove(1).array().len(),
        _ => 0,
    };
    let (first, second) = (read("a"), ["b"; 8].map(&mut read).iter().sum::<usize>());
    assert!(first > 0 && second > 0 && first + second == LEN, "{first} and {second} entries");
    let claimed = client.run("XAUTOCLAIM s g a 0 0 COUNT 9999999 JUSTID").array().remove(1);
    assert_eq!(claimed.array().len(), first);
    assert_eq!(client.run("XGROUP DELCONSUMER s g a").integer().try_into(), Ok(first));
    assert_eq!(client.run("XPENDING s g").array().remove(0).integer().try_into(), Ok(second));
    assert_eq!(client.run("XINFO CONSUMERS s g").array().len(), 1);
}

#[test]
fn commands_that_name_more_fields_than_fit_in_memory_use_bounded_memory() {
    const LEN: usize = 12_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let (mut client, long_value) = (cluster.client(0), |number| value(number).repeat(6));
    fill(&mut client, "HSET h", 0..LEN, |number| format!("{number} {}", long_value(number)));
    assert!(client.run("HSCAN h 0 COUNT 99999").array().remove(1).array().len() < 2_000);
    // The last two names are a repeated one and a missing one.
    let names = Vec::from_iter((0..LEN).chain([0, LEN]).map(|number| number.to_string())).join(" ");
    let list = format!("FIELDS {} {names}", LEN + 2);
    let mut check = |line: String, [each, repeated]: [i64; 2]| {
        let numbers = client.run(&line).array().into_iter().map(Reply::integer);
        assert!(numbers.eq(std::iter::repeat_n(each, LEN).chain([repeated, -2])), "{line:.20}");
    };
    check(format!("HEXPIREAT h 9999999999 NX {list}"), [1, 0]);
    check(format!("HEXPIRETIME h {list}"), [9_999_999_999; 2]);
    check(format!("HPERSIST h {list}"), [1, -1]);
    for (line, value_count) in [(format!("HMGET h {names}"), LEN + 1), (format!("HGETDEL h {list}"), LEN)] {
        let expected = (0..LEN + 2)
            .map(|at| if at < value_count { Reply::bulk(&long_value(at % LEN)) } else { Reply::Null });
        assert!(client.run(&line).array().into_iter().eq(expected), "{line:.20}");
    }
    assert_eq!(client.run("EXISTS h"), Reply::Integer(0));
    let peak = cluster.nodes[0].peak_memory_bytes();
    assert!(peak < RESIDENT_BYTES_MAX, "peak of {} MiB", peak >> 20);
}

#[test]
fn a_bulk_write_fails_promptly_while_one_replica_is_down_and_another_has_lost_its_disk() {
    let mut cluster = Cluster::start_with(4, &["--row-cache-size", "1mb"]);
    let mut client = cluster.client(0);
    client.run("CONSISTENCY ALL");
    fill(&mut client, "SADD set", 0..3_000, value);
    let replicas = client.run("GYRE REPLICAS set").field("replicas").unwrap().clone().array();
    let [intact, wiped, down] = [0, 1, 2].map(|rank| {
        let address = replicas[rank].field("address").unwrap().clone().text();
        cluster.nodes.iter().position(|node| node.address().to_string() == address).unwrap()
    });
    [wiped, down].into_iter().for_each(|node| cluster.nodes[node].kill());
    cluster.nodes[wiped].lose_disk();
    cluster.nodes[wiped].restart();
    eventually_equals("the node has returned", &1, || cluster.nodes[intact].down_count());
    let mut client = cluster.client(intact);
    eventually_equals("the commit is abandoned", &true, || {
        client.run("SUNIONSTORE set set").error().contains("could not be prepared")
    });
}

#[test]
fn hash_events_after_a_bulk_write_are_those_of_redis() {
    let cluster = Cluster::start_with(1, &["--row-cache-size", "1mb", "--notify-keyspace-events", "Kh"]);
    let (mut client, mut subscriber) = (cluster.client(0), cluster.client(0));
    fill(&mut client, "HSET h", 0..40, |number| format!("{number} {}", value(number).repeat(30)));
    client.pipeline(&["HDEL h 2", "HLEN h"].map(String::from));
    subscriber.run("SUBSCRIBE __keyspace@0__:h");
    let wide = format!("HEXPIREAT h 9999999999 FIELDS 300{}", " 1".repeat(300));
    client.pipeline(
        &["MULTI", &wide, "HDEL h 2", "HGETEX h EXAT 9999999999 FIELDS 1 1", "HSET h a b", "EXEC"]
            .map(String::from),
    );
    for event in ["hexpire", "hexpire", "hset"] {
        assert_eq!(subscriber.receive().unwrap().array().pop().unwrap().text(), event);
    }
}

pub(crate) fn assert_bounded_memory(cluster: &Cluster) {
    let peaks = Vec::from_iter(cluster.nodes.iter().map(|node| node.peak_memory_bytes() >> 20));
    assert!(peaks.iter().all(|peak| peak << 20 < RESIDENT_BYTES_MAX), "peaks of {peaks:?} MiB");
}

#[test]
fn a_transaction_on_many_medium_collections_does_not_hold_them_in_memory() {
    const KEY_COUNT: usize = 400;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    for key in 0..KEY_COUNT {
        fill(&mut client, &format!("HSET hash{key}"), 0..400, |field| format!("{field} {}", value(field)));
    }
    client.run("MULTI");
    client.pipeline(&Vec::from_iter((0..KEY_COUNT).map(|key| format!("HGET hash{key} {key}"))));
    assert_values(client.run("EXEC"), 0..KEY_COUNT);
    let keys = Vec::from_iter((0..KEY_COUNT).map(|key| format!("hash{key}"))).join(" ");
    assert_eq!(client.run(&format!("UNLINK {keys}")).integer().try_into(), Ok(KEY_COUNT));
    assert_bounded_memory(&cluster);
}

/// The collections are too small for the store to page them. One of the four nodes is not a replica of each.
#[test]
fn a_transaction_on_many_unpaged_collections_does_not_hold_them_in_memory() {
    const KEY_COUNT: usize = 2_000;
    const LEN: usize = 50;
    // The collections take 100 MB. Small caches separate that from the memory that a node has anyway.
    let flags = [&MEMORY_FLAGS[..], &["--row-cache-size", "4mb", "--block-cache-size", "2mb"]].concat();
    for node_count in [1, 4] {
        let cluster = Cluster::start_with(node_count, &flags);
        let mut client = cluster.client(0);
        for key in 0..KEY_COUNT {
            fill(&mut client, &format!("ZADD z{key}"), 0..LEN, |rank| {
                format!("{rank} {}", value(key + rank))
            });
        }
        let keys = Vec::from_iter((0..KEY_COUNT).map(|key| format!("z{key}"))).join(" ");
        assert_eq!(client.run(&format!("EXISTS {keys}")).integer().try_into(), Ok(KEY_COUNT));
        let union_len = client.run(&format!("ZUNIONSTORE union {KEY_COUNT} {keys}")).integer();
        assert_eq!(union_len.try_into(), Ok(KEY_COUNT + LEN - 1));
        client.run("MULTI");
        for command in ["ZADD z# 1000 last", "ZRANGE z# -2 -1"] {
            client
                .pipeline(&Vec::from_iter((0..KEY_COUNT).map(|key| command.replace('#', &key.to_string()))));
        }
        for (key, reply) in client.run("EXEC").array().into_iter().skip(KEY_COUNT).enumerate() {
            assert_eq!(reply.array(), [Reply::bulk(&value(key + LEN - 1)), Reply::bulk("last")]);
        }
        assert_bounded_memory(&cluster);
    }
}

#[test]
fn many_concurrent_long_replies_use_bounded_memory() {
    const LEN: usize = 1_500;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    fill(&mut cluster.client(0), "RPUSH list", 0..LEN, value);
    let mut clients = Vec::from_iter((0..200).map(|_| cluster.client(0)));
    clients.iter_mut().for_each(|client| client.send_raw(&encode_line("LRANGE list 0 -1")).unwrap());
    clients.iter_mut().for_each(|client| assert_values(client.receive().unwrap(), 0..LEN));
    assert_bounded_memory(&cluster);
}

#[test]
fn many_concurrent_replies_that_are_too_short_to_be_streamed_use_bounded_memory() {
    // The shorter lists are read whole from disk, and the longer one from cached pages.
    for (key_count, len) in [(300, 100), (1, 200)] {
        let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
        let mut clients = Vec::from_iter((0..300).map(|_| cluster.client(0)));
        (0..key_count).for_each(|key| fill(&mut clients[0], &format!("RPUSH {key}"), 0..len, value));
        assert_values(clients[0].run("LRANGE 0 0 -1"), 0..len);
        for _ in 0..3 {
            for (index, client) in clients.iter_mut().enumerate() {
                client.send_raw(&encode_line(&format!("LRANGE {} 0 -1", index % key_count))).unwrap();
            }
            clients.iter_mut().for_each(|client| assert_values(client.receive().unwrap(), 0..len));
        }
        assert_bounded_memory(&cluster);
    }
}

#[test]
fn a_pop_of_many_large_elements_does_not_hold_them_in_memory() {
    const LEN: usize = 400;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let (mut client, large_value) = (cluster.client(0), |number| value(number).repeat(150));
    for number in 0..LEN {
        client.run(&format!("RPUSH list {}", large_value(number))).integer();
    }
    let popped = client.run(&format!("LPOP list {}", LEN - 1)).array();
    assert!(popped.into_iter().map(Reply::text).eq((0..LEN - 1).map(large_value)));
    assert_bounded_memory(&cluster);
}

#[test]
fn no_command_fetches_a_large_collection_while_its_primary_rebuilds_or_most_replicas_are_down() {
    const LEN: usize = 30_000;
    let mut cluster = Cluster::start_with(4, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    client.run("CONSISTENCY ALL");
    fill(&mut client, "RPUSH list", 0..LEN, |number| value(number).repeat(2));
    let report = client.run("GYRE REPLICAS list");
    assert_eq!(report.field("agree"), Some(&Reply::Integer(1)));
    let [wiped, down, intact] = [0, 1, 2].map(|rank| {
        let address =
            report.field("replicas").unwrap().clone().array()[rank].field("address").unwrap().clone().text();
        cluster.nodes.iter().position(|node| node.address().to_string() == address).unwrap()
    });
    cluster.nodes[wiped].kill();
    cluster.nodes[wiped].lose_disk();
    cluster.nodes[wiped].restart();
    cluster.nodes[wiped].client_when_ready();
    cluster
        .nodes
        .iter()
        .for_each(|node| eventually_equals("the node has returned", &0, || node.down_count()));
    for (index, client) in cluster.clients().iter_mut().enumerate() {
        eventually_equals("the node serves", &Reply::Integer(1), || client.run("EXISTS list"));
        assert_eq!(client.run("LPOP list").text(), value(index).repeat(2));
        assert_eq!(client.run("LRANGE list 1 500").array().len(), 500);
        assert_eq!(client.run("RPOPLPUSH list other").text(), value(LEN - 1 - index).repeat(2));
    }
    assert_bounded_memory(&cluster);
    [wiped, down].into_iter().for_each(|node| cluster.nodes[node].kill());
    eventually_equals("the loss is noticed", &2, || cluster.nodes[intact].down_count());
    assert!(cluster.client(intact).run("LLEN list").error().starts_with("UNAVAILABLE"));
    assert!(cluster.nodes[intact].peak_memory_bytes() < RESIDENT_BYTES_MAX);
}
