//! Tests data locality on five nodes: no command transfers a whole large collection if it needs only a part.
//!
//! A collection is *remote* if the node that runs the command is not one of its replicas. Many transactions
//! here contain `SELECT 0`, because such a transaction is never forwarded: it runs on the client's node.

use std::collections::BTreeSet;

use crate::support::cluster::peer_bytes;
use crate::support::{Client, Cluster, Reply};

const ELEMENT_COUNT: usize = 1_000;
const ELEMENT_BYTES: usize = 200;
/// The number of collections of each type. It is large enough that no node stores all of them.
const KEY_COUNT: usize = 5;

/// The pipelines to test. The keys `l#`, `s#`, `z#`, `h#` and `x#` are a large list, set, sorted set, hash
/// and stream. `#` and `@` are replaced by two different key numbers.
const CASES: &[&str] = &[
    "MULTI; HSET job a 1; ZADD z# 1 a; EXEC",
    "MULTI; ZINCRBY z0 1 b; ZINCRBY z1 1 b; ZINCRBY z2 1 b; ZINCRBY z3 1 b; ZINCRBY z4 1 b; EXEC",
    "MULTI; SELECT 0; RPUSH l# a b; RPOP l#; LPOP l#; LPUSH l# c; LINDEX l# 0; LINDEX l# -1; LLEN l#; EXEC; LLEN l#",
    "MULTI; SELECT 0; HINCRBY h# n 1; HGET h# n; EXPIREAT h# 9999999999; EXPIRETIME h#; PERSIST h#; INCR h#; EXEC",
    "EVAL return{redis.call('scard','s#'),redis.call('sadd','s@','x'),redis.call('zcard','z#')} 0",
    "LMOVE l# l@ LEFT RIGHT; BLMOVE l@ l# RIGHT LEFT 1",
    "SADD s# m; SMOVE s# s@ m; SMOVE s# s@ m; SMOVE s@ l# m",
    "MULTI; SELECT 0; LMOVE l# l@ LEFT RIGHT; SADD s# m; SMOVE s# s@ m; EXEC",
    "BLPOP none l# 1; LMPOP 2 l# l@ LEFT; BZPOPMAX none z# 1; ZMPOP 2 z# z@ MAX",
    "EXISTS l# s# z# h# x#; MGET l# s# z# h# x#; MGET l#; MSETNX l# v s@ v",
    "WATCH l# z@; MULTI; SET k v; EXEC",
    "WATCH h# z@; HINCRBY h# n 1; MULTI; SET k v; EXEC",
    "GET l#; STRLEN l#; BITCOUNT l#; BITFIELD_RO l# GET u8 0; PFCOUNT l#; LCS l# l@; TYPE l#; TTL l#",
    "OBJECT ENCODING l#; OBJECT ENCODING h#; OBJECT REFCOUNT z#",
    "XREAD COUNT 1 STREAMS x# 0; XREAD COUNT 1 STREAMS x# x@ 0 5; XREAD BLOCK 5 STREAMS x# x@ $ $",
    "XREADGROUP GROUP g c COUNT 1 STREAMS x# x@ > >; XREADGROUP GROUP none c STREAMS x# x@ > >",
    "ZRANGESTORE top z# 0 1; GEORADIUS z# 10 10 1 m; SINTER numbers s#; SINTERCARD 1 s#",
    "SORT l# ALPHA LIMIT 0 1; SORT_RO numbers GET h*->n",
    "MULTI; SELECT 0; SADD s# 1 #; SINTER s# numbers s@; SDIFF numbers s# s@; SINTERCARD 3 s# numbers s#; EXEC",
    "MULTI; SELECT 0; SINTERCARD 2 s# s@ LIMIT 3; ZINTERCARD 3 z# s# z@ LIMIT 9; SINTERCARD 2 numbers s# LIMIT 2; EXEC",
    "SINTERSTORE out s# s@ numbers; SDIFFSTORE out numbers s# s@; SMEMBERS out; SINTER s# s@ none; SDIFF none s# s@",
    "MULTI; SELECT 0; ZADD z# 0.1 1 inf #; ZINTER 4 z# s# z@ numbers WEIGHTS 3 0.7 0.1 1e-3 WITHSCORES; EXEC",
    "MULTI; SELECT 0; ZDIFF 3 numbers z# s@; ZINTERCARD 2 z# numbers; ZINTERSTORE out 2 z# numbers; ZDIFFSTORE out 2 out z@; EXEC",
    "MULTI; SELECT 0; SUNION s# z@; SDIFF l# s@; SINTER s# x#; ZUNION 2 z# z@ WEIGHTS 1; ZRANGESTORE out l# 0 1; EXEC",
    "MULTI; SELECT 0; ZRANGESTORE out z# 0 2; ZRANGE out 0 -1 WITHSCORES; ZRANGESTORE out z# 1 0; EXISTS out; EXEC",
    "MULTI; SELECT 0; GEOADD z# 10 10 p; GEORADIUS z# 10 10 1 km WITHCOORD; GEORADIUSBYMEMBER z# p 1 m STORE out; EXEC",
    "MULTI; SELECT 0; GEOSEARCHSTORE out z# FROMLONLAT 10 10 BYRADIUS 1 km STOREDIST; ZSCORE out p; EXEC",
    "MULTI; SELECT 0; SORT l# BY nosort LIMIT 1 2; SORT z# ALPHA DESC LIMIT 0 2 STORE out; LRANGE out 0 -1; SORT h#; EXEC",
    "MULTI; SELECT 1; SET l# v; SELECT 0; COPY l# s@; RENAMENX l# l@; MOVE l# 1; EXEC",
    "CLIENT TRACKING ON; HGET h# n; LLEN l#; TTL z#; EXISTS s# s@; CLIENT TRACKING OFF",
    "CONFIG SET notify-keyspace-events KA; MULTI; SELECT 0; XDEL x# 7-999; XREADGROUP GROUP g d COUNT 1 STREAMS x# >; EXEC",
    "CONFIG SET notify-keyspace-events KA; MULTI; SELECT 0; LPOP l#; EXEC; CONFIG SET notify-keyspace-events K",
];
/// Pipelines whose replies vary, and so cannot be compared with those of a single-node cluster.
const NONDETERMINISTIC_CASES: &[&str] = &[
    "SRANDMEMBER s#; HRANDFIELD h# 2; ZRANDMEMBER z#",
    "MEMORY USAGE h#",
    "CONFIG SET notify-keyspace-events KA; MULTI; SELECT 0; XADD x# * f v; EXEC; CONFIG SET notify-keyspace-events K",
];
/// These run last, because they destroy the collections.
const DESTRUCTIVE_CASES: &[&str] = &["ZRANGESTORE h# z# 0 1; ZCARD h#", "DEL l# s# z# x#"];

/// Starts a cluster with `KEY_COUNT` large collections of each type, and the small set `numbers`.
fn start_filled(node_count: usize) -> Cluster {
    let cluster = Cluster::start(node_count);
    let mut client = cluster.client(0);
    for key in 0..KEY_COUNT {
        for template in ["RPUSH l# _", "SADD s# _", "ZADD z# 1000 _", "HSET h# _ v", "XADD x# 7-* f _"] {
            let line = |index| {
                template.replace('#', &key.to_string()).replace('_', &format!("{index:0ELEMENT_BYTES$}"))
            };
            client.pipeline(&Vec::from_iter((0..ELEMENT_COUNT).map(line)));
        }
        assert_eq!(client.run(&format!("XGROUP CREATE x{key} g 0")), Reply::ok());
        client.run(&format!("SADD numbers {key}"));
    }
    cluster
}

fn lines_of(case: &str, key: usize) -> Vec<String> {
    let case = case.replace('#', &key.to_string()).replace('@', &((key + 1) % KEY_COUNT).to_string());
    case.split("; ").map(String::from).collect()
}

#[test]
fn no_command_transfers_a_collection_to_access_a_part_of_it() {
    let (cluster, single_node) = (start_filled(5), start_filled(1));
    let (mut clients, mut reference, mut excessive) = (cluster.clients(), single_node.client(0), Vec::new());
    for case in [CASES, NONDETERMINISTIC_CASES, DESTRUCTIVE_CASES].concat() {
        let mut bytes_max = 0;
        for (node, key) in (0..clients.len()).flat_map(|node| (0..KEY_COUNT).map(move |key| (node, key))) {
            let (lines, bytes_before) = (lines_of(case, key), peer_bytes(&mut clients));
            let replies = clients[node].pipeline(&lines);
            bytes_max = bytes_max.max(peer_bytes(&mut clients) - bytes_before);
            if !NONDETERMINISTIC_CASES.contains(&case) {
                assert_eq!(replies, reference.pipeline(&lines), "{lines:?} on node {node}");
            }
        }
        println!("{bytes_max:>8} bytes: {case}");
        excessive.extend((bytes_max > ELEMENT_COUNT * ELEMENT_BYTES / 4).then_some((case, bytes_max)));
    }
    assert_eq!(excessive, []);
}

#[test]
fn the_traffic_of_a_transaction_is_linear_in_its_writes_to_remote_collections() {
    let (cluster, single_node) = (start_filled(5), start_filled(1));
    let (mut clients, mut reference) = (cluster.clients(), single_node.client(0));
    // A stale replica would make a transaction run again.
    clients.iter_mut().for_each(|client| assert_eq!(client.run("CONSISTENCY ALL"), Reply::ok()));
    // Each round also reads the transaction's earlier writes, and has a command that the primary rejects.
    let round = "RPUSH l# _; LPOP l#; LRANGE l# -2 -1; ZINCRBY z# 1 _; ZRANK z# _; INCR z#";
    for (node, key) in (0..clients.len()).flat_map(|node| (0..KEY_COUNT).map(move |key| (node, key))) {
        let [short_bytes, long_bytes] = [12, 48].map(|round_count| {
            let rounds =
                (0..round_count).map(|index| round.replace('_', &format!("{index:0ELEMENT_BYTES$}")));
            let lines =
                lines_of(&format!("MULTI; SELECT 0; {}; EXEC", Vec::from_iter(rounds).join("; ")), key);
            let bytes_before = peer_bytes(&mut clients);
            assert_eq!(
                clients[node].pipeline(&lines),
                reference.pipeline(&lines),
                "key {key} on node {node}"
            );
            peer_bytes(&mut clients) - bytes_before
        });
        // The constant allows for background traffic.
        let bytes_max = 4 * short_bytes + ELEMENT_COUNT * ELEMENT_BYTES;
        assert!(long_bytes < bytes_max, "{short_bytes} and {long_bytes} bytes for key {key} on node {node}");
    }
    for case in ["LRANGE l# 0 -1", "ZRANGE z# 0 -1 WITHSCORES"] {
        let lines = Vec::from_iter((0..KEY_COUNT).flat_map(|key| lines_of(case, key)));
        assert_eq!(clients[0].pipeline(&lines), reference.pipeline(&lines));
    }
}

/// `SELECT` keeps each transaction on its client's node.
#[test]
fn transactions_on_remote_collections_are_isolated_and_read_their_own_writes() {
    let cluster = start_filled(5);
    let exec = |client: &mut Client, commands: &str| {
        let lines = lines_of(&format!("MULTI; SELECT 0; {commands}; EXEC"), 0);
        client.pipeline(&lines).pop().unwrap().array().split_off(1)
    };
    std::thread::scope(|scope| {
        for mut client in cluster.clients() {
            scope.spawn(move || {
                for _ in 0..20 {
                    let counts = exec(&mut client, "HINCRBY h0 n 1; HINCRBY h1 n 1; HINCRBY h2 n 1");
                    assert_eq!(BTreeSet::from_iter(counts).len(), 1);
                }
            });
        }
    });
    for mut client in cluster.clients() {
        assert_eq!(client.run("HGET h0 n"), Reply::bulk("100"));
        let samples = exec(&mut client, &["SRANDMEMBER s0"; 5].join("; "));
        assert!(BTreeSet::from_iter(samples).len() > 1);
        // Both transactions fetch a whole remote collection after they have buffered writes.
        let replies = exec(&mut client, "SADD s0 new; SDIFF s0 s1; SREM s0 new");
        assert_eq!(replies[1], Reply::Array(vec![Reply::bulk("new")]));
        let counts =
            exec(&mut client, "SINTERSTORE out s2 s3; ZINTERCARD 2 z2 s4; COPY s1 copy REPLACE; SCARD copy");
        assert_eq!(counts, [1_000, 1_000, 1, 1_000].map(Reply::Integer));
        exec(&mut client, &["LMOVE l0 l0 LEFT RIGHT"; ELEMENT_COUNT / 5].join("; "));
    }
    // The five clients have together rotated `l0` by its full length, so it equals `l1` again.
    assert_eq!(cluster.client(0).run("LRANGE l0 0 -1"), cluster.client(0).run("LRANGE l1 0 -1"));
}

#[test]
fn writes_to_a_remote_stream_publish_their_events() {
    let cluster = start_filled(5);
    let mut subscriber = cluster.client(0);
    assert_eq!(subscriber.run("CONFIG SET notify-keyspace-events Kt"), Reply::ok());
    subscriber.run("SUBSCRIBE __keyspace@0__:x0");
    for (node, mut client) in cluster.clients().into_iter().enumerate() {
        let read = "XREADGROUP GROUP g c# COUNT 1 STREAMS x0 >";
        let commands =
            format!("MULTI; SELECT 0; {read}; {read}; XADD x0 * f v; XADD x0 MAXLEN 1000 * f v; EXEC");
        client.pipeline(&lines_of(&commands, node));
        for event in ["xgroup-createconsumer", "xadd", "xadd", "xtrim"] {
            assert_eq!(subscriber.receive().unwrap().array()[2], Reply::bulk(event), "node {node}");
        }
    }
}

#[test]
fn xread_and_sort_read_their_keys_from_one_snapshot() {
    let cluster = Cluster::start(5);
    let (mut writer, mut readers) = (cluster.client(0), cluster.clients());
    writer.run("RPUSH ids 0 1");
    let mut write = move |round| {
        let commands = "MULTI; XADD x0 MAXLEN 1 #-1 f v; XADD x1 MAXLEN 1 #-1 f v; MSET n0 # n1 #; EXEC";
        assert_eq!(writer.pipeline(&lines_of(commands, round)).pop().unwrap().array().len(), 3);
    };
    write(0);
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| (1..200).for_each(write));
        while !writes.is_finished() {
            for reader in &mut readers {
                for read in ["XREAD STREAMS x0 x1 0 0", "XREAD BLOCK 0 STREAMS x0 x1 0 0"] {
                    let streams = reader.run(read).array();
                    assert_eq!(streams[0].clone().array()[1], streams[1].clone().array()[1], "{read}");
                }
                let values = reader.run("SORT ids GET n*").array();
                assert_eq!(values[0], values[1]);
            }
        }
    });
}

/// One node is down while the node that was restarted before it still counts as stale, so reads must consult
/// fallbacks that store a few elements of each collection.
#[test]
fn no_command_transfers_a_collection_during_a_rolling_restart() {
    const CASE: &str =
        "MULTI; HINCRBY h# n 1; ZINCRBY z@ 1 b; EXEC; HINCRBY h# n 1; HGET h# n; ZCARD z#; SADD s# m";
    let mut cluster = start_filled(5);
    let mut clients = Vec::from_iter((0..3).map(|node| cluster.client(node)));
    let run_everywhere = |clients: &mut [Client]| {
        for (node, key) in (0..clients.len()).flat_map(|node| (0..KEY_COUNT).map(move |key| (node, key))) {
            let replies = clients[node].pipeline(&lines_of(CASE, key));
            assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))), "{replies:?}");
        }
    };
    cluster.nodes[3].kill();
    cluster.wait_until_marked_down(&[3]);
    run_everywhere(&mut clients);
    cluster.nodes[3].restart();
    cluster.wait_until_ready();
    cluster.nodes[4].kill();
    cluster.wait_until_marked_down(&[4]);
    clients.push(cluster.client(3));
    // The first round may have to repair the restarted node.
    run_everywhere(&mut clients);
    let bytes_before = peer_bytes(&mut clients);
    run_everywhere(&mut clients);
    let bytes = peer_bytes(&mut clients) - bytes_before;
    assert!(bytes < 2 * ELEMENT_COUNT * ELEMENT_BYTES, "{bytes} bytes for 100 requests");
}
