//! Strings that are stored in chunks, and exceed the `memory` setting or the spill buffer.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::paged::{MEMORY_FLAGS, assert_bounded_memory};
use crate::support::cluster::peer_bytes;
use crate::support::{Cluster, Reply};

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
    assert_eq!(client.run("BITOP NOT inverse bitmap"), Reply::Integer(BIT_COUNT / 8));
    assert_eq!(client.run("BITPOS inverse 1"), Reply::Integer(700_000_001));
    assert_eq!(client.run("RENAME bitmap renamed"), Reply::ok());
    assert_eq!(client.run("BITCOUNT renamed"), Reply::Integer(BIT_COUNT - 1));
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
