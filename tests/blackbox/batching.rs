//! Tests that pipelined and concurrent commands share commits, and that this does not change their results.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::http::start_nodes;
use crate::operator::http_get;
use crate::support::client::encode;
use crate::support::{Cluster, Reply};

/// The number of operations, other than administrative ones, that the nodes with `http_ports` have
/// coordinated.
fn operation_count(http_ports: &[u16]) -> u64 {
    let metrics = String::from_iter(http_ports.iter().map(|&port| http_get(port, "/metrics").unwrap().1));
    let counters = metrics.lines().filter(|line| line.starts_with("gyre_operations_total{"));
    let data_counters = counters.filter(|line| !line.contains("admin"));
    data_counters.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

/// Repeats the commands in `unit`, which are separated by `|`, and replaces `#` with the number of the
/// repetition.
fn repeat(unit: &str, count: usize) -> Vec<String> {
    let commands = |index: usize| unit.split('|').map(move |line| line.replace('#', &index.to_string()));
    (0..count).flat_map(commands).collect()
}

#[test]
fn pipelined_transactions_share_their_commits() {
    const COUNT: usize = 2_000;
    let (nodes, http_ports, _dir) = start_nodes(3, &[]);
    for unit in [
        "MULTI|INCR a#|EXPIRE a# 100|EXEC",
        "MULTI|INCR hot|PUBLISH channel #|EXEC",
        "EVAL return(redis.call('incr',KEYS[1])) 1 b#",
        "MSET c# 1 d# 1",
        "MGET c# d#",
    ] {
        let count_before = operation_count(&http_ports);
        let replies = nodes[1].client().pipeline(&repeat(unit, COUNT));
        assert_eq!(replies.iter().find(|reply| matches!(reply, Reply::Error(_))), None);
        let count = operation_count(&http_ports) - count_before;
        assert!((1..COUNT as u64 / 2).contains(&count), "{unit}: {count} operations");
    }
}

#[test]
fn pipelined_scripts_run_in_order_even_if_they_declare_different_keys() {
    let cluster = Cluster::start(5);
    let replies = cluster.client(0).pipeline(&repeat("EVAL return(redis.call('incr','log')) 1 key#", 200));
    assert_eq!(replies, Vec::from_iter((1..=200).map(Reply::Integer)));
}

#[test]
fn a_pipeline_has_the_same_replies_as_its_commands_one_at_a_time() {
    let cluster = Cluster::start(3);
    let lines = repeat(
        "SET l# 1 NX|DEL l#|\
         SET l# x NX|DEL l#|DEL l#|HSET h# f 1|EXPIRE h# 900|HINCRBY h# f 2|PERSIST h#|INCR h#|EXPIRE h# 900 XX|\
         MULTI|INCR n|LPUSH n x|EXEC|INCR n|MSET n # l# 2|MGET n l#|HDEL h# f|EXPIRE h# 900|EXISTS h# l#",
        30,
    );
    let mut client = cluster.client(0);
    let expected = Vec::from_iter(lines.iter().map(|line| client.run(line)));
    // Repeat the commands in an empty database.
    client.run("SELECT 1");
    assert_eq!(client.pipeline(&lines), expected);
}

#[test]
fn mget_reads_one_snapshot_while_its_keys_are_written() {
    let (cluster, is_done) = (Cluster::start(5), AtomicBool::new(false));
    cluster.client(0).run("MSET a 0 b 0 c 0 first 0 second 0");
    let replies = thread::scope(|scope| {
        for (node, unit) in
            [(0, "MSET a # b # c #"), (1, "MSET c -# b -# a -#"), (2, "SET first #|SET second #")]
        {
            let (mut client, is_done) = (cluster.client(node), &is_done);
            scope.spawn(move || {
                let lines =
                    repeat(unit, 100_000).into_iter().take_while(|_| !is_done.load(Ordering::Relaxed));
                lines.for_each(|line| assert_eq!(client.run(&line), Reply::ok()));
            });
        }
        let mut clients = cluster.clients();
        let replies = Vec::from_iter((0..100).map(|round| clients[round % 5].run("MGET first a b c second")));
        is_done.store(true, Ordering::Relaxed);
        replies
    });
    for reply in replies {
        let values =
            Vec::from_iter(reply.array().into_iter().map(|value| value.text().parse::<i64>().unwrap()));
        assert!(values[1] == values[2] && values[2] == values[3], "{values:?}");
        // `first` is written before `second`, so in any snapshot it is equal to `second` or one ahead.
        assert!((0..=1).contains(&(values[0] - values[4])), "{values:?}");
    }
}

#[test]
fn an_endless_script_blocks_neither_its_batch_nor_earlier_replies() {
    let cluster = Cluster::start_with(1, &["--workers", "1", "--script-timeout-ms", "600000"]);
    let (mut slow, mut other) = (cluster.client(0), cluster.client(0));
    assert_eq!(slow.run("PING"), other.run("PING"));
    // Freeze the node, so that it receives both clients' requests in one event-loop iteration.
    cluster.nodes[0].freeze_and_wait();
    let script = encode(&[b"EVAL", b"while true do end", b"1", b"slow"]);
    slow.send_raw(&[encode(&[b"ECHO", b"early"]), script].concat()).unwrap();
    other.send_raw(b"MSET a 1 b 2\r\n").unwrap();
    cluster.nodes[0].thaw();
    assert_eq!(other.receive().unwrap(), Reply::ok());
    assert_eq!(slow.receive().unwrap(), Reply::bulk("early"));
}

#[test]
fn an_endless_contended_script_does_not_block_contended_scripts_on_other_keys() {
    // The read set keeps growing, so it is revalidated repeatedly. After a write to its key, the script therefore
    // conflicts, and runs again as a contended request.
    const SCRIPT: &[u8] = b"for i = 1, math.huge do
        if redis.call('get', KEYS[1]) == 'stop' then return 1 end
        redis.call('get', KEYS[1] .. i)
        for _ = 1, 1e6 do end
    end";
    // The scripts become contended either one after the other, or at the same time.
    for delay in [Duration::from_millis(500), Duration::ZERO] {
        let cluster = Cluster::start_with(1, &["--workers", "1", "--script-timeout-ms", "600000"]);
        let [mut slow, mut other, mut writer] = [0; 3].map(|node| cluster.client(node));
        assert_eq!(slow.run("PING"), other.run("PING"));
        cluster.nodes[0].freeze_and_wait();
        slow.send_raw(&encode(&[b"EVAL", SCRIPT, b"1", b"slow"])).unwrap();
        other.send_raw(&encode(&[b"EVAL", SCRIPT, b"1", b"other"])).unwrap();
        cluster.nodes[0].thaw();
        thread::sleep(Duration::from_millis(200));
        assert_eq!(writer.run("SET slow continue"), Reply::ok());
        thread::sleep(delay);
        assert_eq!(writer.run("SET other stop"), Reply::ok());
        assert_eq!(other.receive().unwrap(), Reply::Integer(1));
    }
}

/// A batch ends after a slow transaction, and its other requests are queued again. They must stay ahead of the requests
/// that have arrived since.
#[test]
fn slow_transactions_on_one_key_run_in_their_order_of_arrival() {
    const CLIENT_COUNT: i64 = 16;
    const TRANSACTION_COUNT: i64 = 8 * CLIENT_COUNT;
    let cluster = &Cluster::start_with(3, &["--workers", "1", "--request-timeout-ms", "60000"]);
    let members = String::from_iter((0..3_000).map(|member| format!(" 1 {member:0100}")));
    for source in 0..4 {
        assert_eq!(cluster.client(0).run(&format!("ZADD z{source}{members}")), Reply::Integer(3_000));
    }
    let run_client = |index: i64| {
        let mut client = cluster.client(usize::try_from(index % 3).unwrap());
        let store = match index % 2 {
            0 => format!("COPY z{} target REPLACE", index / 2 % 4),
            _ => "ZRANGESTORE target z0 0 -1".to_owned(),
        };
        let (mut previous, mut overtakes_max) = (0, 0);
        while previous < TRANSACTION_COUNT {
            let lines = ["MULTI", &store, "INCR count", "EXEC"].map(String::from);
            let replies = client.pipeline(&lines);
            let Some(Reply::Array(results)) = replies.last() else { panic!("{replies:?}") };
            let [_, Reply::Integer(count)] = results[..] else { panic!("{results:?}") };
            (previous, overtakes_max) = (count, overtakes_max.max(count - previous - 1));
        }
        overtakes_max
    };
    let overtakes = thread::scope(|scope| {
        let threads = Vec::from_iter((0..CLIENT_COUNT).map(|index| scope.spawn(move || run_client(index))));
        Vec::from_iter(threads.into_iter().map(|thread| thread.join().unwrap()))
    });
    // In a FIFO queue, each other client runs once between two transactions of a client.
    assert!(overtakes.iter().all(|&count| count < 2 * CLIENT_COUNT), "{overtakes:?}");
}
