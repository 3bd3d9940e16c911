//! Tests pipelining. A client that sends very long pipelines or reads slowly receives every reply, and the
//! server's memory use stays bounded. Pipelined commands follow the ordering rules, and a change of
//! permissions or limits applies to the very next command.

use std::io::ErrorKind;
use std::time::Duration;

use crate::support::client::encode;
use crate::support::client::encode_line;
use crate::support::node::Node;
use crate::support::{Client, Cluster, Reply, eventually_equals};

/// The most memory that a node may use in these tests. It is much less than the total size of the replies to
/// a pipeline.
const PEAK_BYTES_MAX: u64 = 600 << 20;

#[test]
fn a_client_may_send_a_whole_pipeline_before_it_reads_any_reply() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    let value = Reply::Bulk(vec![b'v'; 1_000]);
    client.call(&[b"SET", b"v", &[b'v'; 1_000]]);
    for (line, count, reply) in [("GET v", 150_000, value), ("SET other x", 1_100_000, Reply::ok())] {
        client.send_raw(&encode_line(line).repeat(count)).unwrap();
        for index in 0..count {
            assert!(client.receive().unwrap() == reply, "reply {index} to {line}");
        }
    }
}

#[test]
fn large_replies_are_produced_only_as_fast_as_the_client_reads() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    let value = vec![b'v'; 10 << 20];
    assert_eq!(client.call(&[b"SET", b"m", &value]), Reply::ok());
    // The first 300 replies are tiny. If the server concluded that the later replies will be small too, it
    // would start all the large reads at once and exceed `PEAK_BYTES_MAX`.
    client.send_raw(&encode_line("GET none").repeat(300)).unwrap();
    client.send_raw(&encode_line("GET m").repeat(200)).unwrap();
    client.send_raw(&encode_line("GETRANGE m 0 -1").repeat(50)).unwrap();
    for _ in 0..300 {
        assert_eq!(client.receive().unwrap(), Reply::Null);
    }
    let value = Reply::Bulk(value);
    for index in 0..250 {
        assert!(client.receive().unwrap() == value, "reply {index}");
    }
    let peak = cluster.nodes[0].peak_memory_bytes();
    assert!(peak < PEAK_BYTES_MAX, "peak memory use of {peak} bytes for replies of 2.5 GB in total");
}

#[test]
fn replies_queued_behind_a_slow_command_use_bounded_memory() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("SET k v");
    // This `WAIT` asks for more replicas than exist, so it blocks until its timeout of one second.
    client.send_raw(&encode_line("WAIT 7 1000")).unwrap();
    client.send_raw(&encode_line("COMMAND DOCS").repeat(4_000)).unwrap();
    assert_eq!(client.receive().unwrap(), Reply::Integer(1));
    let first_reply = client.receive().unwrap();
    assert!(!first_reply.clone().array().is_empty());
    for _ in 1..4_000 {
        assert!(client.receive().unwrap() == first_reply);
    }
    let peak = cluster.nodes[0].peak_memory_bytes();
    assert!(peak < PEAK_BYTES_MAX, "peak memory use of {peak} bytes");
}

#[test]
fn a_node_accepts_only_a_limited_amount_of_input_from_a_client_that_reads_no_replies() {
    const MIB: usize = 1 << 20;
    let cluster = Cluster::start_with(1, &["--client-query-buffer-limit", "1mb"]);
    let mut observer = cluster.client(0);
    assert_eq!(observer.call(&[b"SET", b"m", &vec![b'v'; 10 * MIB]]), Reply::ok());
    let input_bytes = |client: &mut Client| {
        let stats = client.run("INFO stats").text();
        let bytes = stats.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:"));
        bytes.unwrap().parse::<usize>().unwrap()
    };
    let input_bytes_before = input_bytes(&mut observer);
    let mut client =
        Client::connect_with_timeout(cluster.nodes[0].address(), Duration::from_secs(2)).unwrap();
    // Both the requests and the replies are too large to fit in the kernel's socket buffers.
    client.send_raw(&encode_line("GET m").repeat(10)).unwrap();
    let set_request = encode(&[b"SET", b"k", &vec![b'v'; 100_000]]);
    let error = client.send_raw(&set_request.repeat(1_000)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    let bytes = input_bytes(&mut observer) - input_bytes_before;
    assert!((MIB..4 * MIB).contains(&bytes), "the node has read {bytes} bytes");
}

#[test]
fn a_half_closed_connection_receives_all_replies_before_eof() {
    let cluster = Cluster::start(1);
    let mut writer = cluster.client(0);
    writer.call(&[b"SET", b"v", &[b'v'; 1_000]]);
    for (request, count, reply_bytes) in
        [("PING\r\n", 2, 7), ("PING\r\n", 100_000, 7), ("GET v\r\n", 50_000, 1_009)]
    {
        let mut client = cluster.client(0);
        client.send_raw(request.repeat(count).as_bytes()).unwrap();
        client.finish_sending();
        assert_eq!(client.read_until_close().unwrap().len(), count * reply_bytes, "{count} × {request}");
    }
    // An incomplete request gets no reply.
    let mut client = cluster.client(0);
    client.send_raw(b"PING\r\nPI").unwrap();
    client.finish_sending();
    assert_eq!(client.read_until_close().unwrap(), b"+PONG\r\n");
}

#[test]
fn pipelined_commands_on_a_key_run_in_order_even_if_the_key_moves_between_databases() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    for round in 0..200 {
        let lines = [
            format!("SET e {round}"),
            "MOVE e 1".into(),
            "SELECT 1".into(),
            "GET e".into(),
            "COPY e e DB 2".into(),
            "SELECT 2".into(),
            "GETDEL e".into(),
            "SELECT 1".into(),
            "DEL e".into(),
            "SELECT 0".into(),
        ];
        let replies = client.pipeline(&lines);
        let value = Reply::bulk(&round.to_string());
        assert_eq!([&replies[1], &replies[3], &replies[6]], [&Reply::Integer(1), &value, &value]);
    }
}

#[test]
fn the_client_reply_command_suppresses_replies() {
    let cluster = Cluster::start(1);
    // In `lines`, the character `|` separates the commands of one pipeline.
    for (lines, expected) in [
        ("CLIENT REPLY SKIP|CLIENT REPLY SKIP|ECHO 1|ECHO 2", "$1\r\n2\r\n"),
        ("CLIENT REPLY SKIP|CLIENT REPLY ON|ECHO 1", "+OK\r\n$1\r\n1\r\n"),
        ("CLIENT REPLY SKIP|GET none|GET none", "$-1\r\n"),
        ("CLIENT REPLY SKIP|RESET|ECHO 1", "$1\r\n1\r\n"),
        ("CLIENT REPLY OFF|CLIENT REPLY SKIP|ECHO 1|CLIENT REPLY ON", "+OK\r\n"),
        ("CLIENT REPLY OFF|RESET|ECHO 1", "+RESET\r\n$1\r\n1\r\n"),
    ] {
        let mut client = cluster.client(0);
        client.send_raw(format!("{}\r\n", lines.replace('|', "\r\n")).as_bytes()).unwrap();
        client.finish_sending();
        assert_eq!(String::from_utf8(client.read_until_close().unwrap()).unwrap(), expected, "{lines}");
    }
}

/// The small write overtakes the large one on its way to the replicas, so the large one is resent with a
/// newer version. The small write must still win, because the client sent it last.
#[test]
fn the_last_of_several_pipelined_sets_of_a_key_wins() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    let lines = [format!("SET k {}", "x".repeat(2 << 20)), "SET k last".to_owned(), "STRLEN k".to_owned()];
    for _ in 0..20 {
        assert_eq!(client.pipeline(&lines), [Reply::ok(), Reply::ok(), Reply::Integer(4)]);
    }
}

#[test]
fn a_pipelined_write_waits_for_an_earlier_sort_or_blocking_read() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.run("RPUSH list 1");
    client.run("SET value_1 old");
    let replies = client.pipeline(&["SORT list GET value_*", "SET value_1 new"].map(String::from));
    assert_eq!(replies[0], Reply::Array(vec![Reply::bulk("old")]));
    client.send_raw(&["XREAD BLOCK 0 STREAMS s 0", "GETDEL later"].map(encode_line).concat()).unwrap();
    let mut other = cluster.client(0);
    eventually_equals("the client blocks", &"1".to_owned(), || other.info("clients", "blocked_clients"));
    other.run("SET later v");
    other.run("XADD s 1 field value");
    assert_eq!(client.receive().unwrap().array().len(), 1);
    assert_eq!(client.receive().unwrap(), Reply::bulk("v"));
}

#[test]
fn a_blocked_xread_returns_what_a_transaction_has_added_to_each_of_its_streams() {
    let cluster = Cluster::start(3);
    let (mut consumer, mut producer) = (cluster.client(0), cluster.client(0));
    producer.run("XADD a 1 field old");
    consumer.send_raw(&encode_line("XREAD BLOCK 0 STREAMS a b $ $")).unwrap();
    eventually_equals("the client blocks", &"1".to_owned(), || producer.info("clients", "blocked_clients"));
    producer.pipeline(&["MULTI", "XADD a 2 field new", "XADD b 2 field new", "EXEC"].map(String::from));
    assert_eq!(consumer.receive().unwrap(), producer.run("XREAD STREAMS a b 1 1"));
}

#[test]
fn a_blocked_xread_reports_an_overwritten_stream_only_when_another_stream_gets_an_entry() {
    let cluster = Cluster::start(3);
    let (mut consumer, mut producer) = (cluster.client(0), cluster.client(0));
    let mut overwrite_while_blocked = |later_commands: &[&str]| {
        producer.pipeline(&["DEL a b", "XADD a 1 field old", "XADD b 1 field old"].map(String::from));
        consumer.send_raw(&encode_line("XREAD BLOCK 0 STREAMS a b $ $")).unwrap();
        eventually_equals("the client blocks", &"1".to_owned(), || {
            producer.info("clients", "blocked_clients")
        });
        producer.run("SET a text");
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(producer.info("clients", "blocked_clients"), "1");
        later_commands.iter().for_each(|command| drop(producer.run(command)));
        assert_eq!(consumer.receive().unwrap(), producer.run("XREAD STREAMS a b 1 1"));
    };
    overwrite_while_blocked(&["DEL a", "XADD a 2 field new"]);
    overwrite_while_blocked(&["XADD b 2 field new"]);
}

#[test]
fn a_pipelined_push_to_a_job_queue_waits_for_the_earlier_writes_of_the_job_data() {
    let cluster = Cluster::start_with(3, &["--stall-timeout-ms", "10000"]);
    let (mut producer, mut consumer) = (cluster.client(0), cluster.client(1));
    for (round, enqueue) in
        ["LPUSH KEY job", "ZADD KEY 1 job", "XADD KEY * job 1"].iter().cycle().take(9).enumerate()
    {
        let queue = format!("queue:{round}");
        let jobs = Vec::from_iter((0..20).map(|job| format!("job:{round}:{job}")));
        let mut lines = Vec::from_iter(jobs.iter().map(|job| encode_line(&format!("HSET {job} data x"))));
        lines.push(encode_line(&enqueue.replace("KEY", &queue)));
        // This delays the writes for which the frozen node is the primary.
        cluster.nodes[2].freeze_and_wait();
        producer.send_raw(&lines.concat()).unwrap();
        std::thread::sleep(Duration::from_millis(50));
        let counts = [queue, jobs.join(" ")].map(|keys| consumer.run(&format!("EXISTS {keys}")).integer());
        cluster.nodes[2].thaw();
        let has_failed =
            (0..lines.len()).filter(|_| matches!(producer.receive().unwrap(), Reply::Error(_))).count() > 0;
        // If the queue exists, the data of all 20 jobs must exist too.
        assert!(matches!(counts, [0, _] | [1, 20]) || has_failed, "{enqueue}: {counts:?}");
    }
}

#[test]
fn the_node_closes_the_connection_at_once_if_a_blocked_client_hangs_up() {
    let cluster = Cluster::start(1);
    let mut observer = cluster.client(0);
    for line in [
        "BLPOP l 0.9",
        "BZPOPMIN z 0.9",
        "BLMOVE l m LEFT LEFT 0.9",
        "XREAD BLOCK 900 STREAMS s $",
        "WAIT 9 900",
    ] {
        // The `SET` would run if the blocking command reached its timeout.
        let mut client = cluster.client(0);
        client.send_raw(&[line, "SET timed-out 1"].map(encode_line).concat()).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        client.finish_sending();
        assert!(
            client.read_until_close().unwrap().is_empty() || line.starts_with("WAIT"),
            "{line} has replied"
        );
        assert_eq!(observer.run("EXISTS timed-out"), Reply::Integer(0), "{line}");
    }
}

#[test]
fn blocked_clients_keep_waiting_while_requests_for_their_keys_time_out() {
    let cluster = Cluster::start_with(3, &["--quorum-mode", "strict", "--stall-timeout-ms", "3000"]);
    let mut producer = cluster.client(0);
    let mut consumers = Vec::new();
    // With this many keys, each node is the primary of some.
    for key in 0..20 {
        assert_eq!(producer.run(&format!("XGROUP CREATE s{key} g 0 MKSTREAM")), Reply::ok());
        for line in [
            format!("BLPOP l{key} 0"),
            format!("BLMOVE l{key} taken{key} LEFT LEFT 0"),
            format!("XREAD BLOCK 0 STREAMS s{key} 0"),
            format!("XREADGROUP GROUP g c BLOCK 0 STREAMS s{key} >"),
        ] {
            let mut consumer = cluster.client(0);
            consumer.send_raw(&encode_line(&line)).unwrap();
            consumers.push(consumer);
        }
    }
    eventually_equals("the clients block", &"80".to_owned(), || producer.info("clients", "blocked_clients"));
    cluster.nodes[1..].iter().for_each(Node::freeze);
    // In this time, each client polls its key, and that request times out.
    std::thread::sleep(Duration::from_secs(6));
    assert_eq!(producer.info("clients", "blocked_clients"), "80");
}

#[test]
fn a_stopping_node_disconnects_blocked_clients_without_a_reply() {
    let mut cluster = Cluster::start(1);
    let mut observer = cluster.client(0);
    let consumers = ["BLPOP l 0", "BLMOVE l m LEFT LEFT 0", "XREAD BLOCK 0 STREAMS s $"].map(|line| {
        let mut consumer = cluster.client(0);
        consumer.send_raw(&["PING", line, "ECHO later"].map(encode_line).concat()).unwrap();
        consumer
    });
    eventually_equals("the clients block", &"3".to_owned(), || observer.info("clients", "blocked_clients"));
    assert!(cluster.nodes[0].terminate().success());
    for consumer in consumers {
        assert_eq!(String::from_utf8_lossy(&consumer.read_until_close().unwrap()), "+PONG\r\n");
    }
}

#[test]
fn blocked_clients_keep_waiting_while_their_keys_have_no_quorum() {
    let mut cluster = Cluster::start_with(3, &["--quorum-mode", "strict"]);
    let mut producer = cluster.client(0);
    producer.run("XGROUP CREATE s g 0 MKSTREAM");
    let lines = ["BLPOP l 0", "XREAD BLOCK 0 STREAMS s 0", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"];
    let consumers = lines.map(|line| {
        let mut consumer = cluster.client(0);
        consumer.send_raw(&encode_line(line)).unwrap();
        consumer
    });
    eventually_equals("the clients block", &"3".to_owned(), || producer.info("clients", "blocked_clients"));
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    // A blocked command retries at least once in this time.
    std::thread::sleep(Duration::from_secs(3));
    cluster.nodes[1..].iter_mut().for_each(Node::restart);
    for line in ["RPUSH l job", "XADD s * job 1"] {
        eventually_equals(line, &false, || matches!(producer.run(line), Reply::Error(_)));
    }
    for mut consumer in consumers {
        assert!(!consumer.receive().unwrap().array().is_empty());
    }
}

#[test]
fn blocked_clients_time_out_although_their_keys_have_data_that_they_cannot_take() {
    let mut cluster = Cluster::start_with(3, &["--quorum-mode", "strict"]);
    let (mut producer, mut consumers) = (cluster.client(0), Vec::new());
    for key in 0..3 {
        producer.run(&format!("XGROUP CREATE s{key} g 0 MKSTREAM"));
        for line in [
            format!("BLPOP l{key} 4"),
            format!("XREAD BLOCK 4000 STREAMS s{key} 0"),
            format!("XREADGROUP GROUP g c BLOCK 4000 STREAMS s{key} >"),
        ] {
            let mut consumer = cluster.client(0);
            consumer.send_raw(&encode_line(&line)).unwrap();
            consumers.push(consumer);
        }
    }
    eventually_equals("the clients block", &"9".to_owned(), || producer.info("clients", "blocked_clients"));
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    producer.run("CONSISTENCY ONE");
    for line in (0..3).flat_map(|key| [format!("RPUSH l{key} job"), format!("XADD s{key} * job 1")]) {
        eventually_equals(&line, &false, || matches!(producer.run(&line), Reply::Error(_)));
    }
    eventually_equals("the clients time out", &"0".to_owned(), || {
        producer.info("clients", "blocked_clients")
    });
}

#[test]
fn clients_wait_instead_of_failing_when_they_exceed_the_limit_of_operations() {
    // Together, the clients send more than the 65,536 operations that a coordinator accepts.
    const CLIENTS: usize = 300;
    const DEPTH: usize = 250;
    let flags = ["--workers", "1", "--request-timeout-ms", "60000", "--stall-timeout-ms", "60000"];
    let cluster = Cluster::start_with(3, &flags);
    let mut clients = Vec::from_iter((0..CLIENTS).map(|_| cluster.client(0)));
    for client in &mut clients {
        assert_eq!(client.run("SET k v"), Reply::ok());
    }
    // The node receives all requests at once when it resumes, and cannot complete any while its peers are
    // frozen.
    cluster.nodes.iter().for_each(Node::freeze_and_wait);
    for (index, client) in clients.iter_mut().enumerate() {
        let requests = (0..DEPTH).flat_map(|key| encode_line(&format!("SET {index}:{key} v")));
        client.send_raw(&Vec::from_iter(requests)).unwrap();
    }
    cluster.nodes[0].thaw();
    // Give the node time to start as many requests as it will. The result is ignored: the `PING` times out
    // under backpressure, and otherwise returns once all requests have started.
    let mut last = Client::connect_with_timeout(cluster.nodes[0].address(), Duration::from_secs(1)).unwrap();
    let _ = last.try_run("PING");
    cluster.nodes.iter().for_each(Node::thaw);
    for client in &mut clients {
        (0..DEPTH).for_each(|_| assert_eq!(client.receive().unwrap(), Reply::ok()));
    }
}

/// Sends the commands in `lines`, which are separated by semicolons, at once. Returns the last reply.
fn last_reply(client: &mut Client, lines: &str) -> Reply {
    client.pipeline(&Vec::from_iter(lines.split(';').map(String::from))).pop().unwrap()
}

#[test]
fn a_change_of_permissions_applies_to_the_next_pipelined_command() {
    let cluster = Cluster::start(1);
    let client = &mut cluster.client(0);
    assert_eq!(last_reply(client, "ACL SETUSER app on >p ~* +@all; AUTH app p"), Reply::ok());
    for (revoke, grant) in [
        ("ACL SETUSER app -set", "ACL SETUSER app +set"),
        ("ACL SETUSER app resetkeys", "ACL SETUSER app allkeys"),
        ("MULTI; ACL SETUSER app -set; EXEC", "MULTI; ACL SETUSER app +set; EXEC"),
        ("ACL SETUSER app -set", "MULTI; AUTH default p; EXEC"),
        ("AUTH app p", "HELLO 2 AUTH default p"),
    ] {
        let rejection = last_reply(client, &format!("{revoke}; SET k v"));
        assert!(rejection.error().starts_with("NOPERM"), "{revoke}: {rejection:?}");
        assert_eq!(last_reply(client, &format!("{grant}; SET k v")), Reply::ok(), "{grant}");
    }
    client.send_raw(b"AUTH app p\r\nACL DELUSER app\r\nDEL k\r\n").unwrap();
    assert_eq!([client.receive().unwrap(), client.receive().unwrap()], [Reply::ok(), Reply::Integer(1)]);
    assert!(client.receive().is_err());
    assert_eq!(cluster.client(0).run("GET k"), Reply::bulk("v"));
}

#[test]
fn a_change_of_the_request_size_limit_applies_to_the_next_pipelined_command() {
    let cluster = Cluster::start_with(1, &["--proto-max-bulk-len", "1mb"]);
    let client = &mut cluster.client(0);
    let lines = format!("CONFIG SET proto-max-bulk-len 4mb; SET k {}", "v".repeat(2 << 20));
    assert_eq!(last_reply(client, &lines), Reply::ok());
}
