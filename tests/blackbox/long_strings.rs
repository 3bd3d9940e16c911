//! Strings that are stored in chunks, and exceed the `memory` setting or the spill buffer.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::paged::{MEMORY_FLAGS, assert_bounded_memory};
use crate::support::cluster::peer_bytes;
use crate::support::{Client, Cluster, Reply, eventually_equals};

type ByteOperation = fn(u8, u8) -> u8;

#[test]
fn a_bitmap_larger_than_the_memory_is_counted_searched_combined_and_renamed_in_bounded_memory() {
    const PART_BYTES: i64 = 100_000;
    const BIT_COUNT: i64 = 1_000 * PART_BYTES * 8;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let (mut client, ones) = (cluster.client(0), Vec::from_iter((0..PART_BYTES).map(|_| u8::MAX)));
    (0..1_000).for_each(|_| _ = client.call(&[b"APPEND", b"bitmap", &ones]).integer());
    assert_eq!(client.run("BITPOS bitmap 0"), Reply::Integer(BIT_COUNT));
    client.run("SETBIT bitmap 700000001 0");
    assert_eq!(client.run("BITPOS bitmap 0 3 -1 BIT"), Reply::Integer(700_000_001));
    assert_eq!(client.run("BITCOUNT bitmap"), Reply::Integer(BIT_COUNT - 1));
    let replies = client.pipeline(&["MULTI", "BITCOUNT bitmap 3 -6 BIT", "EXEC"].map(String::from));
    assert_eq!(replies[2], Reply::Array(vec![Reply::Integer(BIT_COUNT - 9)]));
    assert!(client.run("PFADD bitmap x").error().starts_with("WRONGTYPE"));
    assert!(client.run("PFCOUNT bitmap").error().starts_with("WRONGTYPE"));
    assert_eq!(client.run("SET bitmap x IFEQ y"), Reply::Null);
    let digest = client.run("DIGEST bitmap").text();
    assert_eq!(client.run(&format!("DELEX bitmap IFDNE {digest}")), Reply::Integer(0));
    assert_eq!(client.run("BITOP NOT inverse bitmap"), Reply::Integer(BIT_COUNT / 8));
    assert_eq!(client.run("BITPOS inverse 1"), Reply::Integer(700_000_001));
    assert_eq!(client.run("RENAME bitmap renamed"), Reply::ok());
    assert_eq!(client.run("SETBIT renamed 5 0"), Reply::Integer(1));
    assert_eq!(client.run("BITCOUNT renamed"), Reply::Integer(BIT_COUNT - 2));
    assert_bounded_memory(&cluster);
}

#[test]
fn copies_and_bit_operations_of_chunked_strings_are_exact_on_every_node() {
    let cluster = Cluster::start_with(4, &["--row-cache-size", "1mb"]);
    let mut rng = StdRng::seed_from_u64(1);
    let mut random_bytes = |len| Vec::from_iter((0..len).map(|_| rng.random::<u8>()));
    // `sparse` has a gap, and ends with zeros in the middle of a chunk.
    let (dense, mut sparse) = (random_bytes(300_001), random_bytes(5_000));
    let mut client = cluster.client(0);
    dense.chunks(100_000).for_each(|part| _ = client.call(&[b"APPEND", b"dense", part]).integer());
    client.call(&[b"SET", b"plain", &dense]);
    assert_eq!(client.run("DIGEST dense"), client.run("DIGEST plain"));
    client.pipeline(&["SETBIT holes 30000000 1", "SETBIT holes 90000000 1"].map(String::from));
    let searches =
        ["BITCOUNT holes", "BITPOS holes 1", "BITPOS holes 1 30000001 -1 BIT", "BITPOS holes 0 1000000"];
    assert_eq!(
        client.pipeline(&searches.map(String::from)),
        [2, 30_000_000, 90_000_000, 8_000_000].map(Reply::Integer)
    );
    client.call(&[b"SET", b"sparse", &sparse, b"EX", b"1000"]);
    client.run("SETBIT sparse 4800000 0");
    sparse.resize(600_001, 0);
    let combined = |operation: ByteOperation| {
        let padded = dense.iter().copied().chain(std::iter::repeat(0));
        Reply::Bulk(padded.zip(&sparse).map(|(one, other)| operation(one, *other)).collect())
    };
    let operations: [(_, ByteOperation); 4] =
        [("AND", |a, b| a & b), ("XOR", |a, b| a ^ b), ("DIFF", |a, b| a & !b), ("ONE", |a, b| a ^ b)];
    for mut client in cluster.clients() {
        for (name, operation) in operations {
            assert_eq!(client.run(&format!("BITOP {name} result dense sparse")), Reply::Integer(600_001));
            assert!(client.run("GET result") == combined(operation), "{name}");
        }
        client.run("RPUSH list x");
        assert!(client.run("BITOP OR result dense list").error().starts_with("WRONGTYPE"));
        assert_eq!(client.run("COPY sparse list"), Reply::Integer(0));
        // Later commands of a transaction see the copy.
        let lines = ["MULTI", "COPY sparse list REPLACE", "RENAME list a", "APPEND a x", "GET a", "EXEC"];
        let mut replies = client.pipeline(&lines.map(String::from)).remove(5).array();
        let expected = Reply::Bulk([&sparse[..], b"x"].concat());
        assert!(replies.remove(3) == expected && client.run("GET a") == expected);
        assert!((1..=1_000).contains(&client.run("TTL a").integer()));
        assert_eq!(client.run("TYPE a").text(), "string");
    }
}

#[test]
fn no_node_fetches_a_long_bitmap_to_read_a_part_of_it() {
    const BYTES: usize = 4_000_000;
    let cluster = Cluster::start_with(4, &MEMORY_FLAGS);
    let mut clients = cluster.clients();
    (0..40).for_each(|_| _ = clients[0].call(&[b"APPEND", b"k", &vec![1; BYTES / 40]]).integer());
    // Let the slowest replica catch up.
    clients[0].run("CONSISTENCY ALL");
    clients[0].run("STRLEN k");
    let bytes_before = peer_bytes(&mut clients);
    for client in &mut clients {
        for line in ["STRLEN k", "BITCOUNT k"] {
            assert_eq!(client.run(line).integer().try_into(), Ok(BYTES));
        }
        assert_eq!(client.run("GETBIT k 15"), Reply::Integer(1));
        assert_eq!(client.run("BITPOS k 1 2"), Reply::Integer(23));
        assert_eq!(client.run("GETRANGE k -2 -1"), Reply::bulk("\x01\x01"));
        assert_eq!(client.run("BITFIELD_RO k GET u16 0"), Reply::Array(vec![Reply::Integer(257)]));
    }
    let bytes = peer_bytes(&mut clients) - bytes_before;
    assert!(bytes < BYTES / 2, "{bytes} bytes");
}

/// Creates the string `key` of 40 MB. It is first set to a plain value, which the edits then rewrite as chunks.
fn create_long_string(client: &mut Client, key: &str) -> Vec<u8> {
    const PART_BYTES: usize = 200_000;
    let value = Vec::from_iter((0..251).cycle().take(200 * PART_BYTES));
    for (index, part) in value.chunks(PART_BYTES).enumerate() {
        let reply = client.call(&[if index == 0 { b"SET" } else { b"APPEND" }, key.as_bytes(), part]);
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    }
    value
}

/// One of the four nodes is not a replica of the string.
#[test]
fn a_string_larger_than_the_memory_is_returned_by_every_node_in_bounded_memory() {
    let cluster = Cluster::start_with(4, &MEMORY_FLAGS);
    let bytes = create_long_string(&mut cluster.client(0), "k");
    let (range, value) = (Reply::Bulk(bytes[7..bytes.len() - 2].to_vec()), Reply::Bulk(bytes));
    for (index, mut client) in cluster.clients().into_iter().enumerate() {
        // The transaction cannot move to a replica of `k`, because it changes the connection's state.
        let lines = "GET k; GETRANGE k 7 -3; MGET none k; OBJECT ENCODING k; MEMORY USAGE k; GETEX k EX 1000; \
                     TTL k; INCR k; INCRBYFLOAT k 1; SET k x NX GET; DUMP k; MULTI; SELECT 0; GET k; EXEC";
        let mut replies = client.pipeline(&Vec::from_iter(lines.split("; ").map(String::from))).into_iter();
        let mut next = || replies.next().unwrap();
        assert!(next() == value && next() == range, "node {index}");
        assert!(next() == Reply::Array(vec![Reply::Null, value.clone()]));
        assert_eq!(next(), Reply::bulk("raw"));
        assert!(next().integer() >= 40_000_000);
        assert!(next() == value && (1..=1_000).contains(&next().integer()));
        assert!(next().error().contains("not an integer") && next().error().contains("not a valid float"));
        assert!(next() == value);
        assert!(matches!(next(), Reply::Bulk(payload) if payload.len() == 40_000_016));
        assert!(replies.last().unwrap().array()[1] == value);
    }
    let replies = cluster.client(0).pipeline(&["GETDEL k", "EXISTS k"].map(String::from));
    assert!(replies == [value, Reply::Integer(0)]);
    assert_bounded_memory(&cluster);
}

#[test]
fn a_sparse_string_is_returned_by_every_node_in_bounded_memory() {
    const BYTES: usize = 120_000_000;
    let cluster = Cluster::start_with(4, &MEMORY_FLAGS);
    let is_value = |reply: &Reply| matches!(reply, Reply::Bulk(bytes) if bytes.len() == BYTES && bytes.ends_with(b"\0x"));
    for mut client in cluster.clients() {
        client.run(&format!("SETRANGE k {} x", BYTES - 1)).integer();
        assert!(is_value(&client.run("MGET k").array()[0]));
        assert!(matches!(client.run("DUMP k"), Reply::Bulk(payload) if payload.len() == BYTES + 16));
        for line in ["GET k", "GETRANGE k 0 -1", "GETEX k EX 1000", "GETDEL k"] {
            assert!(is_value(&client.run(line)), "{line}");
        }
    }
    assert_bounded_memory(&cluster);
}

#[test]
fn a_transaction_streams_a_thousand_replies_of_a_sparse_string_in_bounded_memory() {
    const BYTES: usize = 500 << 20;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    cluster.client(0).run(&format!("SETRANGE k {} x", BYTES - 1)).integer();
    let mut stream = TcpStream::connect(cluster.nodes[0].address()).unwrap();
    stream.write_all(format!("MULTI\r\n{}EXEC\r\n", "GET k\r\n".repeat(1_000)).as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    let mut expect = |skipped_bytes: usize, expected: String| {
        std::io::copy(&mut reader.by_ref().take(skipped_bytes as u64), &mut std::io::sink()).unwrap();
        let mut bytes = vec![0; expected.len()];
        reader.read_exact(&mut bytes).unwrap();
        assert_eq!(String::from_utf8_lossy(&bytes), expected);
    };
    expect(0, format!("+OK\r\n{}*1000\r\n${BYTES}\r\n", "+QUEUED\r\n".repeat(1_000)));
    expect(BYTES - 1, format!("x\r\n${BYTES}\r\n"));
    assert_eq!(cluster.client(0).run("SET other v"), Reply::ok());
    assert_bounded_memory(&cluster);
}

#[test]
fn the_streamed_payload_of_a_long_string_can_be_restored() {
    let cluster = Cluster::start_with(1, &["--row-cache-size", "1mb"]);
    let mut client = cluster.client(0);
    let value = Reply::Bulk(create_long_string(&mut client, "k"));
    let Reply::Bulk(payload) = client.run("DUMP k") else { panic!("no payload") };
    assert_eq!(client.call(&[b"RESTORE", b"copy", b"0", &payload]), Reply::ok());
    let replies = client.pipeline(&["GET copy", "GETSET k x", "EXPIRE k 1000", "GET k"].map(String::from));
    assert!(replies == [value.clone(), value, Reply::Integer(1), Reply::bulk("x")]);
}

#[test]
fn every_kind_of_repair_copies_a_string_larger_than_the_memory_in_bounded_memory() {
    for (hint_bytes, repair_interval, level) in [("1mb", "0", "ONE"), ("0", "1", "ONE"), ("0", "0", "ALL")] {
        let flags = ["--max-hint-bytes", hint_bytes, "--repair-interval", repair_interval];
        let mut cluster = Cluster::start_with(3, &[&MEMORY_FLAGS[..], &flags].concat());
        cluster.nodes[2].kill();
        let value = Reply::Bulk(create_long_string(&mut cluster.client(0), "k"));
        cluster.nodes[2].restart();
        cluster.wait_until_ready();
        let mut client = cluster.client(2);
        client.run(&format!("CONSISTENCY {level}"));
        eventually_equals("the replica has the string", &true, || {
            client.run("STRLEN k") == Reply::Integer(40_000_000) && client.run("GET k") == value
        });
        assert_bounded_memory(&cluster);
    }
}

#[test]
fn read_repair_copies_many_long_strings_at_once_in_bounded_memory() {
    const PART_COUNT: usize = 200;
    const PART: &[u8] = &[b'x'; 30_000];
    let flags = ["--max-hint-bytes", "0", "--repair-interval", "0"];
    let mut cluster = Cluster::start_with(3, &[&MEMORY_FLAGS[..], &flags].concat());
    cluster.nodes[2].kill();
    let (keys, mut client) = (["a", "b", "c", "d", "e", "f", "g", "h"], cluster.client(0));
    for key in keys {
        (0..PART_COUNT).for_each(|_| _ = client.call(&[b"APPEND", key.as_bytes(), PART]).integer());
    }
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    std::thread::scope(|scope| {
        for (key, mut client) in keys.map(|key| (key, cluster.client(2))) {
            let len = Reply::Integer((PART_COUNT * PART.len()).try_into().unwrap());
            scope.spawn(move || {
                eventually_equals("a quorum agrees", &len, || client.run(&format!("STRLEN {key}")));
            });
        }
    });
    assert_bounded_memory(&cluster);
}

#[test]
fn a_replica_that_has_lost_its_disk_returns_a_long_string() {
    let mut cluster = Cluster::start_with(3, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    client.run("CONSISTENCY ALL");
    client.call(&[b"SET", b"k", &[b'x'; 300_000]]);
    assert_eq!(client.run("APPEND k x"), Reply::Integer(300_001));
    cluster.nodes[2].kill();
    cluster.nodes[2].lose_disk();
    cluster.nodes[2].restart();
    let mut client = cluster.nodes[2].client_when_ready();
    eventually_equals("the node serves", &Reply::Integer(300_001), || client.run("STRLEN k"));
    assert!(client.run("GET k") == Reply::Bulk(vec![b'x'; 300_001]));
}

#[test]
fn a_read_never_mixes_a_set_with_a_concurrent_append() {
    const ROUNDS: usize = 1_000;
    let cluster = Cluster::start_with(3, &["--quorum-mode", "strict"]);
    let [mut writer, mut appender, mut reader] = [0, 1, 2].map(|node| cluster.client(node));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                appender.run("APPEND k !");
            }
        });
        scope.spawn(|| {
            for byte in b"ab".iter().cycle().take(ROUNDS) {
                writer.call(&[b"SET", b"k", &vec![*byte; 70_000]]);
            }
            is_done.store(true, Ordering::Relaxed);
        });
        while !is_done.load(Ordering::Relaxed) {
            if let Reply::Bulk(value) = reader.run("GET k") {
                assert!(!(value.contains(&b'a') && value.contains(&b'b')), "GET has mixed two values");
            }
        }
    });
}
