//! Cluster-wide monitoring: any node reports the activity of all nodes.

use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

/// Starts three nodes that record every command in the slow log. Their stall timeout is long, so that they do
/// not consider each other unresponsive on a busy machine.
fn start_cluster() -> Cluster {
    let cluster = Cluster::start_with(3, &["--slowlog-log-slower-than", "0", "--stall-timeout-ms", "10000"]);
    // Wait until no node is marked as down.
    cluster.wait_until_marked_down(&[]);
    cluster
}

/// The *overview* is the summary of the whole cluster that `gyre top` prints.
#[test]
fn the_overview_shows_the_activity_of_other_nodes_and_lists_down_nodes() {
    let mut cluster = start_cluster();
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    let mut client = cluster.client(1);
    eventually("node 0 reports the activity on node 1", || {
        client.pipeline(&vec!["APPEND hot x".into(); 100]);
        let overview = cluster.nodes[0].run_cli_json(&["top"]);
        let node = |index: usize| {
            let address = cluster.nodes[index].address().to_string();
            overview["nodes"].as_array().unwrap().iter().find(|node| node["address"] == address).unwrap()
        };
        let is_complete = overview["commands"][0][0] == "append"
            && overview["hot_keys"][0]["key"] == "hot"
            && overview["slow_commands"][0]["command"] == "APPEND hot x"
            && node(1)["traffic"]["p99_us"].is_u64()
            && [0, 1].iter().any(|index| node(*index)["load"]["hints"].as_u64() > Some(0))
            && node(2)["state"] == "down";
        if is_complete { Ok(()) } else { Err(overview) }
    });
}

#[test]
fn the_gyre_all_command_runs_a_permitted_command_on_every_node() {
    let mut cluster = start_cluster();
    // As in Redis, `SLOWLOG RESET` is itself the first entry of the new log.
    cluster.client(1).pipeline(&["SLOWLOG RESET", "STRLEN slow"].map(String::from));
    cluster.nodes[2].kill();
    let mut client = cluster.client(0);
    eventually_equals(
        "each node reports its own slow log",
        &[Reply::Integer(1), Reply::Integer(2), Reply::Null],
        || {
            client.run("SLOWLOG RESET");
            let replies_by_node = client.run("GYRE ALL SLOWLOG LEN");
            [0, 1, 2].map(|index| {
                replies_by_node.field(&cluster.nodes[index].address().to_string()).unwrap().clone()
            })
        },
    );
    assert!(client.run("GYRE ALL CONFIG RESETSTAT").error().starts_with("ERR GYRE ALL takes"));
    assert_eq!(client.run("ACL SETUSER a on >b +gyre|all +latency"), Reply::ok());
    assert_eq!(client.run("AUTH a b"), Reply::ok());
    assert!(client.run("GYRE ALL SLOWLOG GET").error().starts_with("NOPERM"));
    // The reply has an address and a result for each of the three nodes.
    assert_eq!(client.run("GYRE ALL LATENCY LATEST").array().len(), 6);
}

/// Reads the next line of `MONITOR` output from `monitor`, and returns the command that the line shows.
fn next_command(monitor: &mut Client) -> String {
    let Reply::Simple(line) = monitor.receive().unwrap() else { panic!("expected a simple string") };
    line.split_once("] ").unwrap().1.replace('"', "")
}

#[test]
fn monitor_shows_each_command_from_every_node_once_with_passwords_redacted() {
    let cluster = start_cluster();
    let mut monitor = cluster.client(0);
    assert_eq!([monitor.run("MONITOR"), monitor.run("MONITOR")], [Reply::ok(), Reply::ok()]);
    for mut client in cluster.clients() {
        // The node postpones the `GET` until the `SET` of the same key has completed. `MONITOR` must not show
        // the `GET` a second time when it finally runs. As in Redis, `MONITOR` omits administrative commands
        // such as `CONFIG`.
        client.pipeline(&["SET k v", "GET k", "CONFIG GET port", "AUTH secret"].map(String::from));
        assert_eq!([(); 3].map(|()| next_command(&mut monitor)), ["SET k v", "GET k", "AUTH (redacted)"]);
    }
    cluster.client(1).run("EVAL redis.call('echo',ARGV[1]) 0 hello");
    assert!(next_command(&mut monitor).starts_with("EVAL"));
    assert!(
        matches!(monitor.receive().unwrap(), Reply::Simple(line) if line.ends_with(r#" [0 lua] "echo" "hello""#))
    );
    cluster.client(1).run("EVAL redis.call('select',3) 0");
    assert!(next_command(&mut monitor).starts_with("EVAL"));
    let line = monitor.receive().unwrap();
    assert!(matches!(&line, Reply::Simple(line) if line.ends_with(r#" [3 lua] "select" "3""#)), "{line:?}");
    // In `CLIENT LIST`, the flag `O` marks a client that is running `MONITOR`.
    let is_monitor_listed = || cluster.client(0).run("CLIENT LIST").text().contains("flags=O");
    assert!(is_monitor_listed());
    assert_eq!(monitor.run("RESET"), Reply::Simple("RESET".into()));
    assert!(!is_monitor_listed());
}

#[test]
fn client_list_shows_buffers_and_queued_commands() {
    let cluster = Cluster::start(1);
    let [mut observer, mut mid_request_client, mut slow_reader] = [(); 3].map(|()| cluster.client(0));
    mid_request_client.send_raw(b"MULTI\r\nPING\r\nGET unended").unwrap();
    assert_eq!(slow_reader.call(&[b"SET", b"long", &vec![b'x'; 1 << 20]]), Reply::ok());
    slow_reader.send_raw(&b"GET long\r\n".repeat(100)).unwrap();
    eventually("both clients are listed", || {
        let list = observer.run("CLIENT LIST").text();
        let has_unsent_replies = |line: &str| line.contains(" events=rw ") && !line.contains(" omem=0 ");
        if list.contains(" multi=1 qbuf=11 ") && list.lines().any(has_unsent_replies) {
            Ok(())
        } else {
            Err(list)
        }
    });
}

#[test]
fn the_slow_log_shows_the_arguments_of_every_kind_of_command() {
    let cluster = start_cluster();
    let mut client = cluster.client(0);
    let lines = [
        "SET k v",
        "GET k",
        "INCRBY n 2",
        "LPUSH l a",
        "LPUSH l b",
        "LLEN l",
        "MSET a 1 b 2",
        "BLPOP l 0",
        "ECHO a",
        "PUBLISH c m",
        "MULTI",
        "HSET h a b",
        "INCR n",
    ];
    client.pipeline(&lines.map(String::from));
    client.run("EXEC");
    let line_of =
        |entry: Reply| Vec::from_iter(entry.array().remove(3).array().into_iter().map(Reply::text)).join(" ");
    let logged: Vec<String> = client.run("SLOWLOG GET 100").array().into_iter().map(line_of).collect();
    assert!(lines.iter().all(|line| logged.iter().any(|entry| entry == line)), "{logged:?}");
}

#[test]
fn the_slow_log_shows_the_commands_that_a_script_calls() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("CONFIG SET slowlog-log-slower-than 0");
    client.run("EVAL redis.call('incrby',KEYS[1],7) 1 counter");
    let arguments_of =
        |entry: Reply| Vec::from_iter(entry.array().remove(3).array().into_iter().map(Reply::text));
    let logged = Vec::from_iter(client.run("SLOWLOG GET 100").array().into_iter().map(arguments_of));
    assert!(logged.iter().any(|arguments| arguments == &["incrby", "counter", "7"]), "{logged:?}");
}

#[test]
fn every_kind_of_command_counts_its_errors() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    client.run("SADD key member");
    for (line, count) in
        ["GET key", "STRLEN key", "INCR key", "LLEN key", "LMOVE key b LEFT LEFT"].iter().zip(1..)
    {
        client.run(line);
        assert_eq!(client.info("errorstats", "errorstat_WRONGTYPE"), format!("count={count}"), "{line}");
    }
}

#[test]
fn the_slow_log_excludes_the_time_for_which_a_command_was_blocked() {
    let cluster = Cluster::start_with(1, &["--slowlog-log-slower-than", "1900000"]);
    let mut client = cluster.client(0);
    client.pipeline(&["SLOWLOG RESET", "BLPOP l 2", "XREAD BLOCK 2000 STREAMS s $"].map(String::from));
    assert_eq!(client.run("SLOWLOG GET").array(), []);
}

#[test]
fn monitor_shows_the_calls_of_a_pipelined_script_before_the_next_script() {
    let cluster = Cluster::start(1);
    let mut monitor = cluster.client(0);
    assert_eq!(monitor.run("MONITOR"), Reply::ok());
    cluster.client(0).pipeline(&vec!["EVAL redis.call('INCR',KEYS[1]) 1 n".to_owned(); 2]);
    let lines = [(); 4].map(|()| monitor.receive().unwrap().text());
    assert_eq!(lines.each_ref().map(|line| line.contains("lua]")), [false, true, false, true], "{lines:?}");
}
