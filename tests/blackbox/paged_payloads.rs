//! `DUMP` payloads that are too large to keep in memory.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::paged::{MEMORY_FLAGS, assert_bounded_memory, assert_values, fill, value};
use crate::support::{Cluster, Reply};

#[test]
fn a_bloom_filter_larger_than_the_memory_is_dumped_and_restored_in_bounded_memory() {
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    // The first layer is full after 100 items. The second one has 80 MB, of which few blocks are stored.
    client.run("BF.RESERVE sparse 1e-40 100 EXPANSION 32768");
    let items = Vec::from_iter((0..120).map(|number| number.to_string())).join(" ");
    client.run(&format!("BF.MADD sparse {items}"));
    client.run("BF.RESERVE dense 0.01 50000000");
    let (mut rng, mut chunk) = (StdRng::seed_from_u64(1), vec![0; 250_000]);
    for end in (1..=270).map(|number| 1 + number * 250_000) {
        rng.fill(&mut chunk[..]);
        assert_eq!(
            client.call(&[b"BF.LOADCHUNK", b"dense", end.to_string().as_bytes(), &chunk]),
            Reply::ok()
        );
    }
    for key in ["sparse", "dense"] {
        let Reply::Bulk(payload) = client.run(&format!("DUMP {key}")) else { panic!("no payload") };
        assert!(payload.len() > 64 << 20, "{}", payload.len());
        assert_eq!(client.call(&[b"RESTORE", b"copy", b"0", &payload, b"REPLACE"]), Reply::ok());
        for query in [format!("BF.MEXISTS # {items}"), "BF.DEBUG #".into(), "BF.SCANDUMP # 60000007".into()] {
            assert!(
                client.run(&query.replace('#', "copy")) == client.run(&query.replace('#', key)),
                "{query}"
            );
        }
        assert!(client.run("DUMP copy") == Reply::Bulk(payload));
    }
    assert_bounded_memory(&cluster);
}

#[test]
fn a_payload_larger_than_the_memory_is_restored_in_bounded_memory() {
    const LEN: usize = 80_000;
    let cluster = Cluster::start_with(1, &MEMORY_FLAGS);
    let mut client = cluster.client(0);
    fill(&mut client, "RPUSH list", 0..LEN, value);
    let Reply::Bulk(mut payload) = client.run("DUMP list") else { panic!("no payload") };
    client.run("MULTI");
    client.call(&[b"RESTORE", b"copy", b"0", &payload, b"REPLACE"]);
    assert_eq!(client.run("EXEC").array(), [Reply::ok()]);
    payload[5_000_000] ^= 1;
    assert!(client.call(&[b"RESTORE", b"other", b"0", &payload]).error().contains("checksum"));
    assert_values(client.run("SORT copy BY nosort GET #"), 0..LEN);
    client.run(&format!("SET weight1 {}", value(1).repeat(50)));
    fill(&mut client, "RPUSH short", 0..1_000, |_| "1".into());
    assert_eq!(client.run("SORT short GET weight*").array().len(), 1_000);
    assert_bounded_memory(&cluster);
}

#[test]
fn spilled_payloads_are_restored_through_any_node_and_dropped_with_a_rejected_request() {
    let cluster = Cluster::start(4);
    let mut client = cluster.client(0);
    fill(&mut client, "RPUSH list", 0..1_500, value);
    client.run("SET small value");
    let [Reply::Bulk(large), Reply::Bulk(small)] = ["DUMP list", "DUMP small"].map(|line| client.run(line))
    else {
        panic!("no payload")
    };
    for client in &mut cluster.clients() {
        assert_eq!(client.call(&[b"RESTORE", b"copy", b"0", &large, b"REPLACE"]), Reply::ok());
        assert_values(client.run("LRANGE copy 0 -1"), 0..1_500);
    }
    client.pipeline(&["ACL SETUSER ada on nopass +@all ~own", "AUTH ada any"].map(String::from));
    assert!(client.call(&[b"RESTORE", b"other", b"0", &large]).error().starts_with("NOPERM"));
    assert_eq!(client.call(&[b"RESTORE", b"own", b"0", &small]), Reply::ok());
}
