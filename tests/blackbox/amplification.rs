//! Tests of the protection against *memory amplification*, in which a small request makes a node allocate
//! gigabytes. Every such request must either be served in bounded memory, or be rejected before it writes
//! anything (`docs/limits.md`). In this file, "the budget" is the memory budget that all requests on a node
//! share.
//!
//! Some tests create large values as *sparse strings*, with `SETRANGE` at a high offset. The leading zeros of
//! such a string are not stored, so the string is quick to write.

use std::io::{Read, Write};
use std::net::TcpStream;

use gyre_rdb::{ConsumerGroup, PendingEntry, StreamConsumer, StreamValue, Value};

use crate::support::client::encode;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals, ports};

const MIB: usize = 1 << 20;
/// The most memory that a node may use in these tests. A test node's memory budget is 640 MiB. Without the
/// server's limits, each of the abusive requests below would take several gigabytes.
const PEAK_BYTES_MAX: u64 = 1 << 30;
const KEY_TOO_LONG_ERROR: &str = "ERR key name is too long";
/// Each element of a collection is stored with its own copy of the key name. This error rejects a write in
/// which those copies would be too large in total.
const KEY_NAME_COPIES_ERROR: &str = "ERR key name length times number of elements";

/// `head`, followed by `times` copies of `tail`, all separated by spaces.
fn repeated(head: &str, tail: &str, times: usize) -> String {
    head.to_string() + &format!(" {tail}").repeat(times)
}

/// The numbers in `range` as command arguments, each preceded by a space.
fn number_arguments(range: std::ops::Range<usize>) -> String {
    range.map(|number| format!(" {number}")).collect()
}

fn integer_reply(value: usize) -> Reply {
    Reply::Integer(value.try_into().unwrap())
}

#[track_caller]
fn assert_fails(reply: &Reply, prefix: &str) {
    assert!(reply.error().starts_with(prefix), "expected {prefix}, got {:.200}", format!("{reply:?}"));
}

#[track_caller]
fn assert_memory_bounded(node: &Node) {
    assert!(node.peak_memory_bytes() < PEAK_BYTES_MAX, "peak of {} MiB", node.peak_memory_bytes() >> 20);
}

/// Runs `commands` in a transaction, and returns the reply to `EXEC`.
fn transaction(client: &mut Client, commands: impl IntoIterator<Item = String>) -> Reply {
    let lines: Vec<String> = ["MULTI".into()].into_iter().chain(commands).chain(["EXEC".into()]).collect();
    client.pipeline(&lines).pop().unwrap()
}

fn eval(client: &mut Client, script: &str) -> Reply {
    client.call(&[b"EVAL", script.as_bytes(), b"0"])
}

#[test]
fn an_overlong_key_name_is_rejected_without_side_effects() {
    let cluster = Cluster::start(3);
    // Each of these key names is one byte too long: the limit is 64 KiB for the name of a string, and 1 KiB
    // for the name of a collection.
    let (string_key, collection_key) = ("s".repeat((64 << 10) + 1), "c".repeat(1025));
    for mut client in cluster.clients() {
        client.pipeline(&["SADD set a".into(), "SET string v".into(), format!("SET {collection_key} old")]);
        let dump = gyre_rdb::dump(&Value::Set(vec![b"a".to_vec()]));
        assert_fails(
            &client.call(&[b"RESTORE", collection_key.as_bytes(), b"0", &dump, b"REPLACE"]),
            KEY_TOO_LONG_ERROR,
        );
        for line in [
            format!("SET {string_key} v"),
            format!("SET {string_key} v NX"),
            format!("INCR {string_key}"),
            format!("PFADD {string_key} a"),
            format!("MSET string new {string_key} v"),
            format!("RENAME string {string_key}"),
            format!("HSET {collection_key}2 f v"),
            format!("XADD {collection_key}2 * f v"),
            format!("SMOVE set {collection_key}2 a"),
            format!("RENAME set {collection_key}"),
            format!("SUNIONSTORE {collection_key} set"),
        ] {
            assert_fails(&client.run(&line), KEY_TOO_LONG_ERROR);
            assert_fails(&transaction(&mut client, ["SET string new".into(), line]), KEY_TOO_LONG_ERROR);
        }
        let script = "redis.call('set', 'string', 'new') redis.pcall('sadd', string.rep('x', 1025), 'a')";
        assert_fails(&eval(&mut client, script), KEY_TOO_LONG_ERROR);
        assert_eq!(client.run("GET string"), Reply::bulk("v"));
        assert_eq!(client.run("SCARD set"), Reply::Integer(1));
        assert_eq!(client.run(&format!("GET {collection_key}")), Reply::bulk("old"));
        assert_eq!(client.run(&format!("SET {} v", &string_key[1..])), Reply::ok());
        assert_eq!(client.run(&format!("HMSET {} f v", &collection_key[1..])), Reply::ok());
    }
}

#[test]
fn key_name_length_times_element_count_is_limited_per_write() {
    let cluster = Cluster::start(1);
    let (mut client, key) = (cluster.client(0), "k".repeat(1024));
    assert_fails(&client.run(&format!("SADD {key}{}", number_arguments(0..80_000))), KEY_NAME_COPIES_ERROR);
    let halves = [0..40_000, 40_000..80_000].map(|half| format!("SADD {key}{}", number_arguments(half)));
    assert_fails(&transaction(&mut client, halves), KEY_NAME_COPIES_ERROR);
    assert_fails(&client.run(&format!("SETRANGE {key} 500000000 x")), KEY_NAME_COPIES_ERROR);
    assert_eq!(client.run("DBSIZE"), Reply::Integer(0));
}

#[test]
fn a_replica_catches_up_even_if_it_missed_more_elements_than_fit_in_one_write() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    let (mut client, key) = (cluster.client(0), "k".repeat(1024));
    for half in [0..36_000, 36_000..72_000] {
        assert_eq!(client.run(&format!("SADD {key}{}", number_arguments(half))), integer_reply(36_000));
    }
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let mut client = cluster.client(2);
    assert_eq!(client.run("CONSISTENCY ALL"), Reply::ok());
    eventually_equals("all replicas have the set", &integer_reply(72_000), || {
        client.run(&format!("SCARD {key}"))
    });
}

/// A large write is committed on a background thread, so that it does not hold up the event loop. The long
/// key name makes the `RPUSH` in this test a large write, because each element is stored with a copy of that
/// name.
#[test]
fn a_large_rpush_that_is_committed_on_a_background_thread_wakes_a_blocked_client() {
    let cluster = Cluster::start(1);
    let (mut blocked_client, mut client, key) = (cluster.client(0), cluster.client(0), "k".repeat(1024));
    blocked_client.send_raw(&encode(&[b"BLPOP", key.as_bytes(), b"0"])).unwrap();
    eventually_equals("the client blocks", &"1".to_string(), || client.info("clients", "blocked_clients"));
    assert_eq!(client.run(&format!("RPUSH {key}{}", number_arguments(0..1_000))), Reply::Integer(1_000));
    assert_eq!(blocked_client.receive().unwrap(), Reply::Array(vec![Reply::bulk(&key), Reply::bulk("0")]));
}

#[test]
fn commands_with_repeated_or_very_long_arguments_use_bounded_memory() {
    let cluster = Cluster::start(1);
    let (mut client, value) = (cluster.client(0), "v".repeat(MIB));
    for line in [
        format!("SET string {value}"),
        format!("HSET hash f {value}"),
        format!("RPUSH list {value} {value}"),
        format!("XADD stream 1-1 f {value}"),
        format!("SADD set{}", number_arguments(0..10_000)),
        format!("PFADD sketch{}", number_arguments(0..5_000)),
        "XGROUP CREATE stream g 0".into(),
        "XREADGROUP GROUP g c STREAMS stream >".into(),
    ] {
        assert_eq!(client.run(&line).error(), "");
    }
    let with_repeated_streams = |head: &str| repeated(&repeated(head, "stream", 5_000), "0", 5_000);
    for (line, error) in [
        (repeated("MGET", "string", 5_000), "OOM"),
        (repeated("SORT list ALPHA", "GET #", 5_000), "OOM"),
        (repeated("SORT list ALPHA STORE sorted", "GET #", 5_000), "OOM"),
        (format!("SORT set BY {value}*"), "OOM"),
        (with_repeated_streams("XREAD STREAMS"), "OOM"),
        (with_repeated_streams("XREADGROUP GROUP g c STREAMS"), "OOM"),
        (repeated("HMGET hash", "f", 5_000), "ERR repeated elements"),
        (repeated("XCLAIM stream g c 0", "1-1", 5_000), "ERR repeated elements"),
        (repeated("SUNION", "set", 50_000), "ERR repeated keys"),
        (repeated("ZUNION 50000", "set", 50_000), "ERR repeated keys"),
        ("HRANDFIELD hash -5000 WITHVALUES".into(), "ERR value is out of range"),
        (repeated("COMMAND DOCS", "client", 100_000), "ERR too many command names"),
        (repeated("COMMAND INFO", "client", 100_000), "ERR too many command names"),
        (format!("XREADGROUP GROUP g {value} STREAMS stream >"), "ERR group or consumer name"),
        (format!("SSCAN set 0 MATCH *[{value}]"), "ERR pattern is too long"),
        (format!("KEYS *{value}"), "ERR pattern is too long"),
        (format!("PSUBSCRIBE *{value}"), "ERR pattern is too long"),
        (format!("CLIENT SETNAME {value}"), "ERR client name"),
    ] {
        assert_fails(&client.run(&line), error);
    }
    assert_eq!(client.run(&repeated("PFCOUNT", "sketch", 200_000)), client.run("PFCOUNT sketch"));
    assert_eq!(client.run(&repeated("PFMERGE merged", "sketch", 200_000)), Reply::ok());
    // The XOR of an odd number of copies is the string itself, in which each byte has five set bits. The XOR
    // of an even number of copies has no set bits.
    for (times, expected_set_bits) in [(5_001, 5 * MIB), (5_000, 0)] {
        assert_eq!(client.run(&repeated("BITOP XOR result", "string", times)), integer_reply(MIB));
        assert_eq!(client.run("BITCOUNT result"), integer_reply(expected_set_bits));
    }
    assert_eq!(client.run("EXISTS sorted"), Reply::Integer(0));
    assert_memory_bounded(&cluster.nodes[0]);
}

#[test]
fn bitfield_accesses_only_the_chunks_that_contain_its_fields() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    // A string that is changed in place is stored in chunks of 4 KiB. The field at bit 32760 spans two
    // chunks, and the last `GET` reads beyond the end of the string.
    let reply = client
        .run("BITFIELD k SET u8 0 7 SET u16 32760 258 SET u8 #500000000 9 GET u16 32760 GET u8 #500000001");
    assert_eq!(reply, Reply::Array([0, 0, 0, 258, 0].map(Reply::Integer).into()));
    assert_eq!(client.run("GETRANGE k 4095 4096"), Reply::bulk("\x01\x02"));
    assert_eq!(client.run("GETRANGE k -1 -1"), Reply::bulk("\t"));
    assert!(cluster.nodes[0].peak_memory_bytes() < 400 << 20);
}

#[test]
fn commands_that_would_expand_sparse_strings_beyond_the_budget_are_rejected() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    let keys = number_arguments(0..20);
    for key in keys.split_whitespace() {
        assert_eq!(client.run(&format!("SETRANGE {key} {} x", 500 * MIB)), integer_reply(500 * MIB + 1));
    }
    // A script receives each reply as a whole.
    for line in ["DUMP 0".into(), format!("MGET{keys}")] {
        assert_fails(&client.run(&format!("EVAL return(redis.call(unpack(ARGV))) 0 {line}")), "OOM");
    }
    for line in ["VC.GET 0", "LCS 0 1"] {
        assert_fails(&client.run(line), "OOM");
    }
    assert_fails(&client.run("PFCOUNT 0 1"), "WRONGTYPE");
    assert_eq!(client.run("OBJECT ENCODING 0").text(), "raw");
    assert_eq!(client.run("DBSIZE"), integer_reply(20));
    // These commands expand only a part at a time.
    assert_eq!(client.run("COPY 0 d"), Reply::Integer(1));
    assert_eq!(client.run("BITOP OR d d 1"), integer_reply(500 * MIB + 1));
    assert_memory_bounded(&cluster.nodes[0]);
}

#[test]
fn restore_uses_bounded_memory_for_small_payloads_that_expand() {
    let cluster = Cluster::start(1);
    for (name_bytes, entries, error) in
        [(500_000, 10_000, "ERR group or consumer name"), (1_000, 100_000, "ERR consumer name length")]
    {
        let consumers = vec![StreamConsumer { name: vec![b'c'; name_bytes], seen_ms: 0, active_ms: None }];
        let pending = (1..=entries)
            .map(|id| PendingEntry { id, consumer: 0, delivered_ms: 0, delivery_count: 1 })
            .collect();
        let groups =
            vec![ConsumerGroup { name: b"g".to_vec(), last_id: 0, entries_read: None, consumers, pending }];
        let dump = gyre_rdb::dump(&Value::Stream(StreamValue { groups, ..StreamValue::default() }));
        assert_fails(&cluster.client(0).call(&[b"RESTORE", b"s", b"0", &dump]), error);
    }
    // Each element takes only one byte in the payload, but would take hundreds of bytes of memory if the
    // elements were written in one batch.
    let dump = gyre_rdb::dump(&Value::List(vec![Vec::new(); 3_000_000]));
    assert_eq!(cluster.client(0).call(&[b"RESTORE", b"s", b"0", &dump]), Reply::ok());
    assert_memory_bounded(&cluster.nodes[0]);
}

#[test]
fn a_transaction_or_script_that_exceeds_the_budget_fails_as_a_whole() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    assert_eq!(client.run(&format!("SETRANGE big {} x", 16 * MIB)), integer_reply(16 * MIB + 1));
    assert_eq!(client.call(&[b"SET", b"plain", &vec![b'x'; 16 * MIB]]), Reply::ok());
    for command in ["GET plain", "COPY plain copy{}"] {
        let commands = (0..1_000).map(|index| command.replace("{}", &index.to_string()));
        assert_fails(&transaction(&mut client, ["SET marker 1".into()].into_iter().chain(commands)), "OOM");
    }
    for call in ["'set', 'k' .. i", "'publish', 'channel'"] {
        let body = format!("local s = string.rep('x', 2^24) for i = 1, 100 do redis.pcall({call}, s) end");
        assert_fails(&eval(&mut client, &format!("redis.call('set', 'marker', 1) {body}")), "OOM");
    }
    assert_eq!(client.run("DBSIZE"), Reply::Integer(2));
    // Values that a script has overwritten, and replies that it has already received, do not count against
    // the budget.
    for key in ["big", "plain"] {
        let script = format!("for i = 1, 24 do redis.call('copy', '{key}', 'copy', 'replace') end return 1");
        assert_eq!(eval(&mut client, &script), Reply::Integer(1));
    }
    // Nor do copies of a chunked string, which are bulk writes.
    let copies = transaction(&mut client, (0..300).map(|index| format!("COPY big copy{index}")));
    assert_eq!(copies.array(), vec![Reply::Integer(1); 300]);
    assert_memory_bounded(&cluster.nodes[0]);
}

#[test]
fn a_script_that_exceeds_a_limit_does_not_affect_the_other_scripts_in_its_group_commit() {
    let cluster = Cluster::start(1);
    let overlong_key = "k".repeat(2_000);
    let mut clients: Vec<Client> = (0..16).map(|_| cluster.client(0)).collect();
    // The Lua `for` loop runs long enough for the script to be suspended. Meanwhile the other scripts arrive
    // and wait for the same key, so that several of them are committed together.
    let script =
        "redis.call('incr', KEYS[1]) for i = 1, 300000 do end return redis.call('hset', ARGV[1], 'f', 'v')";
    for (index, client) in clients.iter_mut().enumerate() {
        let key = if index % 2 == 0 { format!("hash{index}") } else { overlong_key.clone() };
        client.send_raw(&encode(&[b"EVAL", script.as_bytes(), b"1", b"counter", key.as_bytes()])).unwrap();
    }
    for pair in clients.chunks_mut(2) {
        assert_eq!(pair[0].receive().unwrap(), Reply::Integer(1));
        assert_fails(&pair[1].receive().unwrap(), KEY_TOO_LONG_ERROR);
    }
    assert_eq!(cluster.client(0).run("GET counter"), Reply::bulk("8"));
}

#[test]
fn unread_replies_and_uploads_share_one_budget() {
    let http_port = ports::find_free();
    let cluster = Cluster::start_with(1, &["--http-port", &http_port.to_string()]);
    let mut client = cluster.client(0);
    // A string that is stored in chunks would be streamed.
    assert_eq!(client.call(&[b"SET", b"large", &vec![b'x'; 30 * MIB]]), Reply::ok());
    let mut slow_readers = Vec::new();
    for _ in 0..21 {
        let mut slow_reader = TcpStream::connect(cluster.nodes[0].address()).unwrap();
        slow_reader.write_all("GET large\r\n".repeat(1_000).as_bytes()).unwrap();
        let mut first_byte = [0];
        slow_reader.read_exact(&mut first_byte).unwrap();
        assert_eq!(&first_byte, b"$");
        slow_readers.push(slow_reader);
    }
    // No slow reader has read its first reply to the end. These replies occupy 630 MiB of the 640
    // MiB budget, so the requests with large values below must be rejected.
    assert_fails(&client.run("GET large"), "OOM");
    assert_eq!(client.run("SET small v"), Reply::ok());

    let value = vec![b'v'; 24 * MIB];
    let put = || {
        let mut stream = TcpStream::connect(("127.0.0.1", http_port)).unwrap();
        let head =
            format!("PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", value.len());
        // The node may reply and close the connection before it has read the whole request.
        let _ = stream.write_all(&[head.as_bytes(), &value].concat());
        let mut status = [0; 12];
        stream.read_exact(&mut status).map(|()| String::from_utf8_lossy(&status[9..]).into_owned()).unwrap()
    };
    assert_eq!(put(), "503");
    let mut sender = cluster.client(0);
    let _ = sender.send_raw(&encode(&[b"SET", b"k", &value]));
    assert_fails(&sender.receive().unwrap(), "OOM");
    assert_eq!(client.run("EXISTS k"), Reply::Integer(0));

    drop(slow_readers);
    eventually("the budget is free again", || Some(put()).filter(|status| status == "204").ok_or(()));
    assert_eq!(client.call(&[b"SET", b"k", &value]), Reply::ok());
    assert_memory_bounded(&cluster.nodes[0]);
}

#[test]
fn many_clients_that_read_one_large_value_share_the_budget() {
    let (dir, http_port) = (tempfile::tempdir().unwrap(), ports::find_free());
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--http-port", &http_port.to_string()]);
    let mut client = node.client_when_ready();
    let value = vec![b'x'; 3 * MIB];
    assert_eq!(client.call(&[b"HSET", b"hash", b"f", &value]), integer_reply(1));
    assert_eq!(client.call(&[b"SET", b"string", &value]), Reply::ok());
    for (port, request) in
        [(node.port, "HGET hash f\r\n"), (http_port, "GET /kv/string HTTP/1.1\r\nHost: localhost\r\n\r\n")]
    {
        let mut readers: Vec<_> =
            (0..600).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
        readers.iter_mut().for_each(|reader| reader.write_all(request.as_bytes()).unwrap());
        readers.iter_mut().for_each(|reader| reader.read_exact(&mut [0]).unwrap());
        // Allow 50% more memory than in the other tests, because the allocator rounds sizes up and keeps
        // freed memory for a while.
        assert!(
            node.peak_memory_bytes() < PEAK_BYTES_MAX * 3 / 2,
            "{request}: {} MiB",
            node.peak_memory_bytes() >> 20
        );
    }
}

/// A string that is changed in place is stored in chunks of 4 KiB (32,768 bits), and each subcommand in this
/// test changes a different chunk.
#[test]
fn a_bitfield_command_that_changes_too_many_chunks_is_rejected() {
    let cluster = Cluster::start(1);
    let subcommands: String = (0..100_000_u64).map(|chunk| format!(" SET u1 {} 1", chunk * 32_768)).collect();
    assert_fails(&cluster.client(0).run(&format!("BITFIELD b{subcommands}")), "OOM");
    assert_memory_bounded(&cluster.nodes[0]);
}

#[test]
fn a_long_transaction_does_not_block_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--workers", "1"]);
    let (mut busy_client, mut observer) = (node.client_when_ready(), node.client());
    busy_client.run(&format!("SADD set{}", number_arguments(0..20_000)));
    let slow_commands = std::iter::repeat_n("SINTERCARD 2 set set".to_string(), 200);
    let (set_name_running, set_name_done) =
        ("CLIENT SETNAME running".to_string(), "CLIENT SETNAME done".to_string());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            transaction(
                &mut busy_client,
                [set_name_running, "CLIENT TRACKING OFF".into()]
                    .into_iter()
                    .chain(slow_commands)
                    .chain([set_name_done, "CLIENT TRACKING OFF".into()]),
            )
        });
        // `CLIENT LIST` reads each connection's name from a copy of that connection's settings. The
        // transaction contains `CLIENT TRACKING OFF` only because that command updates the copy even in the
        // middle of a transaction. `observer` can therefore see the name `running` while the transaction
        // runs.
        eventually("CLIENT LIST shows the running transaction", || {
            observer.run("CLIENT LIST").text().contains("name=running").then_some(()).ok_or(())
        });
    });
}

/// Sends `requests` on a new connection, and aborts the connection with a TCP reset instead of reading their
/// replies.
fn send_and_reset(node: &Node, requests: &[u8]) {
    let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    // Errors are ignored, because the node closes this connection if it already has `maxclients` clients. If
    // the node accepts the connection, the reply to `PING` shows that the node has read the requests.
    let _ = stream.write_all(&[&encode(&[b"PING"])[..], requests].concat());
    let _ = stream.read(&mut [0; 1]);
    socket2::SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO)).unwrap();
}

/// Starts an endless script that holds the lock of the key `hot`. Dropping the returned client ends the
/// script.
fn lock_hot_key(node: &Node) -> Client {
    let mut lock_holder = node.client();
    let script = b"redis.call('incr', 'hot') while true do end";
    lock_holder.send_raw(&encode(&[b"EVAL", script, b"1", b"hot"])).unwrap();
    lock_holder
}

#[test]
fn disconnected_clients_count_toward_maxclients_until_their_commands_end() {
    let cluster = Cluster::start(1);
    let (node, mut admin) = (&cluster.nodes[0], cluster.nodes[0].client());
    assert_eq!(admin.run("CONFIG SET maxclients 20"), Reply::ok());
    let lock_holder = lock_hot_key(node);
    let transaction_requests = [encode(&[b"MULTI"]), encode(&[b"INCR", b"hot"]), encode(&[b"EXEC"])].concat();
    (0..200).for_each(|_| send_and_reset(node, &transaction_requests));
    let rejected_count: usize = admin.info("stats", "rejected_connections").parse().unwrap();
    assert!(rejected_count >= 150, "only {rejected_count} connections were rejected");
    drop(lock_holder);
    eventually_equals("a new client is admitted", &Some(integer_reply(1)), || {
        node.client().try_run("EXISTS hot").ok()
    });
}

#[test]
fn scripts_that_wait_for_a_key_count_against_the_budget() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let _lock_holder = lock_hot_key(node);
    let mut arguments: Vec<&[u8]> = vec![b"EVAL", b"return redis.call('incr', 'hot')", b"1", b"hot"];
    arguments.resize(1_000_000, b"");
    let request = encode(&arguments);
    let mut clients: Vec<Client> = (0..14).map(|_| node.client()).collect();
    clients.iter_mut().for_each(|client| client.send_raw(&request).unwrap());
    assert_fails(&clients.last_mut().unwrap().receive().unwrap(), "OOM");
}

#[test]
fn a_script_cannot_write_thousands_of_long_key_names() {
    let cluster = Cluster::start(3);
    let mut client = cluster.nodes[0].client();
    let script = "local name = string.rep('k', 65000) for i = 1, 1000 do redis.call('incr', name .. i) end";
    assert_fails(&eval(&mut client, script), "OOM");
    assert_eq!(client.run("DBSIZE"), integer_reply(0));
}

#[test]
fn failed_logins_do_not_restart_the_login_timeout() {
    let cluster = Cluster::start(1);
    let mut admin = cluster.nodes[0].client();
    assert_eq!(admin.run("CONFIG SET requirepass secret"), Reply::ok());
    let mut unauthenticated_client = cluster.nodes[0].client();
    // The node closes an unauthenticated connection once its idle time exceeds the login timeout. A failed
    // login must therefore not reset the idle time, or a client could stay connected forever without logging
    // in.
    eventually("the connection counts as idle", || {
        assert_fails(&unauthenticated_client.run("AUTH wrong"), "WRONGPASS");
        unauthenticated_client.run("RESET");
        let list = admin.run("CLIENT LIST").text();
        if list.lines().any(|line| !line.contains(" idle=0 ")) { Ok(()) } else { Err(list) }
    });
}

#[test]
fn watched_keys_count_against_the_budget_until_they_are_unwatched() {
    let cluster = Cluster::start(1);
    let (mut client, name) = (cluster.nodes[0].client(), "k".repeat(60_000));
    let watch =
        |client: &mut Client, number: usize| client.call(&[b"WATCH", format!("{number}{name}").as_bytes()]);
    let error = (0..8_000).map(|number| watch(&mut client, number)).find(|reply| *reply != Reply::ok());
    assert_fails(&error.unwrap(), "OOM");
    assert_eq!(client.run("UNWATCH"), Reply::ok());
    assert_eq!(watch(&mut client, 0), Reply::ok());
}

#[test]
fn a_channel_name_that_is_too_costly_to_match_against_the_patterns_is_rejected_on_every_node() {
    let cluster = Cluster::start(2);
    let mut subscriber = cluster.client(0);
    for number in 0..50 {
        subscriber.run(&format!("PSUBSCRIBE *{}b{number}", "a".repeat(500)));
    }
    let (long_channel, matching_channel) = ("a".repeat(MIB), format!("{}b7", "a".repeat(500)));
    for mut publisher in [cluster.client(0), cluster.client(1)] {
        assert_fails(&publisher.run(&format!("PUBLISH {long_channel} m")), "ERR channel name is too long");
        assert_eq!(publisher.run(&format!("SPUBLISH {long_channel} m")), integer_reply(0));
        assert_eq!(publisher.run(&format!("PUBLISH {matching_channel} m")), integer_reply(1));
    }
    drop(subscriber);
    for mut publisher in [cluster.client(0), cluster.client(1)] {
        eventually("the long channel name is accepted", || {
            match publisher.run(&format!("PUBLISH {long_channel} m")) {
                reply if reply == integer_reply(0) => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
    }
}

#[test]
fn the_total_size_of_the_tracked_prefixes_on_a_node_is_limited() {
    let cluster = Cluster::start(1);
    let prefixes: String = (0..1_024).map(|number| format!(" PREFIX {number:04}")).collect();
    let request = format!("CLIENT TRACKING ON BCAST{prefixes}");
    let mut clients: Vec<Client> = (0..251).map(|_| cluster.client(0)).collect();
    let [first, others @ .., last] = &mut clients[..] else { unreachable!() };
    for client in others.iter_mut().chain([&mut *first]) {
        assert_eq!(client.run(&request), Reply::ok());
    }
    assert_fails(&last.run(&request), "ERR The clients of this node track too many prefixes");
    assert_eq!(last.run("CLIENT GETREDIR"), Reply::Integer(-1), "tracking is still off");
    assert_eq!(first.run("CLIENT TRACKING OFF"), Reply::ok());
    assert_eq!(last.run(&request), Reply::ok());
}

#[test]
fn other_clients_are_served_while_the_messages_of_a_transaction_are_matched_against_patterns() {
    let cluster = Cluster::start_with(1, &["--workers", "1"]);
    let (mut subscriber, mut publisher) = (cluster.client(0), cluster.client(0));
    subscriber.run(&format!("PSUBSCRIBE *{}b", "a".repeat(100)));
    subscriber.run("SUBSCRIBE marker");
    let script = "redis.call('PUBLISH', 'marker', 'first') \
        for i = 1, 100 do redis.call('PUBLISH', string.rep('a', 60000), 'm') end \
        redis.call('PUBLISH', 'marker', 'last')";
    let mut other = cluster.client(0);
    let script_thread = std::thread::spawn(move || eval(&mut publisher, script));
    let mut next_payload = || subscriber.receive().unwrap().array().pop().unwrap().text();
    assert_eq!(next_payload(), "first");
    assert_eq!(other.run("PUBLISH marker between"), integer_reply(1));
    assert_eq!([next_payload(), next_payload()], ["between", "last"]);
    script_thread.join().unwrap();
}

#[test]
fn the_keys_that_a_blocked_client_waits_for_count_against_the_budget() {
    let cluster = Cluster::start(1);
    let (mut client, keys) = (cluster.client(0), number_arguments(0..300_000));
    for line in [
        format!("BLPOP{keys} 0.01"),
        format!("BZMPOP 0.01 300000{keys} MIN"),
        format!("XREAD BLOCK 10 STREAMS{keys}{}", " 0".repeat(300_000)),
    ] {
        assert_fails(&client.run(&line), "OOM");
    }
    assert_eq!(client.run("RPUSH 999 element"), integer_reply(1));
    assert_eq!(client.run(&format!("BLPOP{} 0", number_arguments(0..1_000))).array().len(), 2);
}

#[test]
fn a_request_that_takes_too_long_to_publish_loses_only_its_own_messages() {
    let cluster = Cluster::start_with(1, &["--script-timeout-ms", "1000"]);
    let (mut subscriber, mut slow, mut other) = (cluster.client(0), cluster.client(0), cluster.client(0));
    subscriber.run("SUBSCRIBE marker");
    // The script queues its messages, and then loops until `pattern_subscriber` has subscribed. The pattern
    // makes the queued messages slow to deliver, because each of their long channel names is matched against
    // it.
    let script = "for i = 1, 2000 do redis.call('PUBLISH', ARGV[1], 'm') end \
        redis.call('PUBLISH', 'marker', 'dropped') \
        while redis.call('PUBLISH', string.rep('a', 200) .. 'b', '') == 0 do end";
    slow.send_raw(&encode(&[b"EVAL", script.as_bytes(), b"1", b"key", &vec![b'a'; 20_000]])).unwrap();
    std::thread::sleep(std::time::Duration::from_millis(300));
    // This request joins the group commit of the running script.
    other
        .send_raw(&encode(&[b"EVAL", b"redis.call('PUBLISH', 'marker', 'delivered')", b"1", b"key"]))
        .unwrap();
    let mut pattern_subscriber = cluster.client(0);
    pattern_subscriber.run(&format!("PSUBSCRIBE *{}b", "a".repeat(200)));
    assert_eq!(subscriber.receive().unwrap().array().pop().unwrap().text(), "delivered");
}
