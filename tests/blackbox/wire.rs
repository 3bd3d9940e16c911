//! Tests how a node handles malformed and very large input from the network.

use crate::support::{Client, Cluster, Reply, eventually_equals};

#[test]
fn a_malformed_request_gets_the_same_error_as_in_redis_and_closes_the_connection() {
    let cluster = Cluster::start(1);
    let cases: [(&[u8], &str); 10] = [
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*many\r\n", "invalid multibulk length"),
        (b"*1\r\n$999999999999\r\n", "invalid bulk length"),
        (b"*1\r\n$-5\r\n", "invalid bulk length"),
        (b"*2\r\n$3\r\nGET\r\n$x\r\n", "invalid bulk length"),
        (b"*1\r\n:5\r\n", "expected '$', got ':'"),
        (b"*1\r\n*1\r\n$4\r\nPING\r\n", "expected '$', got '*'"),
        (b"SET k \"open\r\n", "unbalanced quotes in request"),
        (&[b'*'; 70_000], "too big mbulk count string"),
        (&[b'x'; 70_000], "too big inline request"),
    ];
    for (bytes, error) in cases {
        let mut client = cluster.client(0);
        // The PING that precedes the malformed bytes must still get its reply. Sending those bytes may fail,
        // because the server may close the connection before it has read all of them.
        client.send_raw(b"*1\r\n$4\r\nPING\r\n").unwrap();
        let _ = client.send_raw(bytes);
        let prefix = String::from_utf8_lossy(&bytes[..bytes.len().min(30)]);
        let reply = String::from_utf8(client.read_until_close().unwrap()).unwrap();
        assert_eq!(reply, format!("+PONG\r\n-ERR Protocol error: {error}\r\n"), "{prefix}");
    }
    assert_eq!(cluster.client(0).run("PING"), Reply::Simple("PONG".into()));
}

#[test]
fn the_peer_port_survives_garbage_input() {
    let cluster = Cluster::start(2);
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 4096], b"*1\r\n$4\r\nPING\r\n", &[0; 100_000]] {
        let mut outsider = Client::try_connect(("127.0.0.1", cluster.nodes[0].peer_port)).unwrap();
        // Errors are ignored, because the server may close the connection while the bytes are still being
        // sent. The server's reply does not matter either.
        let _ = outsider.send_raw(bytes);
        outsider.finish_sending();
        let _ = outsider.read_until_close();
    }
    assert_eq!(cluster.client(1).run("SET k v"), Reply::ok());
    assert_eq!(cluster.client(0).run("GET k"), Reply::bulk("v"));
}

#[test]
fn unknown_commands_and_wrong_arities_leave_the_connection_open() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    assert!(client.run("NOSUCH a b").error().starts_with("ERR unknown command 'NOSUCH'"));
    assert_eq!(client.run("GET"), Reply::Error("ERR wrong number of arguments for 'get' command".into()));
    assert!(client.run("CONFIG NOSUCH").error().starts_with("ERR unknown subcommand 'NOSUCH'"));
    client.send_raw(b"\r\n\r\nPING inline\r\nSET inline 'a b'\r\n").unwrap();
    assert_eq!(client.receive().unwrap(), Reply::bulk("inline"));
    assert_eq!(client.receive().unwrap(), Reply::ok());
    assert_eq!(client.run("GET inline"), Reply::bulk("a b"));
    assert_eq!(client.run("QUIT"), Reply::ok());
    assert_eq!(client.read_until_close().unwrap(), b"");
}

#[test]
fn a_command_may_have_more_than_a_million_arguments() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    let arguments: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain((0..1_100_000).map(|_| &b"x"[..])).collect();
    assert_eq!(client.call(&arguments), Reply::Integer(0));
}

#[test]
fn strings_are_limited_by_the_proto_max_bulk_len_of_the_node_that_receives_the_command() {
    const LONG_VALUE_BYTES: usize = (512 << 20) + 1;
    let cluster = Cluster::start(3);
    let (mut client, mut other_node_client) = (cluster.client(0), cluster.client(1));
    let expected_error = Reply::Error("ERR string exceeds maximum allowed size (proto-max-bulk-len)".into());
    assert_eq!(client.run("CONFIG SET proto-max-bulk-len 1mb"), Reply::ok());
    // Only node 0 has the lower limit. Each node is the primary of some of these keys, so the loop shows that
    // the limit comes from the node that receives the command, and not from the primary that runs it.
    for key in 0..10 {
        assert_eq!(client.run(&format!("SETRANGE k{key} 1048575 x")), Reply::Integer(1 << 20));
        assert_eq!(client.run(&format!("APPEND k{key} x")), expected_error);
        assert_eq!(client.run(&format!("SETRANGE k{key} 1048576 x")), expected_error);
        assert_eq!(other_node_client.run(&format!("APPEND k{key} x")), Reply::Integer((1 << 20) + 1));
    }
    let single_node = Cluster::start(1);
    let mut client = single_node.client(0);
    assert_eq!(client.run("CONFIG SET proto-max-bulk-len 1gb"), Reply::ok());
    assert_eq!(client.call(&[b"SET", b"long", &vec![b'v'; LONG_VALUE_BYTES]]), Reply::ok());
    assert_eq!(client.run("STRLEN long"), Reply::Integer(i64::try_from(LONG_VALUE_BYTES).unwrap()));
}

#[test]
fn a_command_sent_byte_by_byte_is_parsed() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    for byte in b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" {
        client.send_raw(&[*byte]).unwrap();
    }
    assert_eq!(client.receive().unwrap(), Reply::ok());
    assert_eq!(client.receive().unwrap(), Reply::bulk("a\r\nb"));
}

#[test]
fn values_of_64_mib_are_replicated() {
    let cluster = Cluster::start(3);
    let (mut writer, mut reader) = (cluster.client(0), cluster.client(1));
    let value: Vec<u8> =
        (0..64_u32 << 20).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    assert_eq!(writer.call(&[b"SET", b"large", &value]), Reply::ok());
    assert_eq!(writer.run("STRLEN large"), Reply::Integer(64 << 20));
    let reply = reader.call(&[b"GET", b"large"]);
    assert!(reply == Reply::Bulk(value), "the value differs");
    assert_eq!(reader.run("SET small v"), Reply::ok());
    assert_eq!(reader.run("DEL large"), Reply::Integer(1));
    eventually_equals("no node is marked down", &0, || cluster.nodes[0].down_count());
}

#[test]
fn a_blocking_move_replies_with_a_null_array_after_its_timeout() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.send_raw(b"BRPOPLPUSH a b 0.01\r\nMULTI\r\nBRPOPLPUSH a b 0\r\nEXEC\r\nQUIT\r\n").unwrap();
    assert_eq!(client.read_until_close().unwrap(), b"*-1\r\n+OK\r\n+QUEUED\r\n*1\r\n$-1\r\n+OK\r\n");
}
