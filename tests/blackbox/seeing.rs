//! Cluster-wide monitoring: any node reports the activity of all nodes.

use crate::support::{Client, Cluster, Reply, eventually, eventually_equals};

/// Starts three nodes that tolerate stalls on a busy machine and log every command as slow.
fn start() -> Cluster {
    let cluster = Cluster::start_with(3, &["--slowlog-log-slower-than", "0", "--stall-timeout-ms", "10000"]);
    cluster.wait_noticed(&[]);
    cluster
}

#[test]
fn the_overview_has_what_other_nodes_do_and_who_is_down() {
    let mut cluster = start();
    cluster.nodes[2].kill();
    cluster.wait_noticed(&[2]);
    let mut client = cluster.client(1);
    eventually("the first node reports the activity", || {
        client.pipeline(&vec!["APPEND hot x".into(); 100]);
        let seen = cluster.nodes[0].operate_json(&["top"]);
        let node = |index: usize| {
            let address = cluster.nodes[index].address().to_string();
            seen["nodes"].as_array().unwrap().iter().find(|node| node["address"] == address).unwrap()
        };
        let is_shown = seen["commands"][0][0] == "append"
            && seen["hot_keys"][0]["key"] == "hot"
            && seen["slow_commands"][0]["command"] == "APPEND hot x"
            && node(1)["traffic"]["p99_us"].is_u64()
            && [0, 1].iter().any(|index| node(*index)["load"]["hints"].as_u64() > Some(0))
            && node(2)["state"] == "down";
        if is_shown { Ok(()) } else { Err(seen) }
    });
}

#[test]
fn all_nodes_answer_what_the_user_may_ask_of_one() {
    let mut cluster = start();
    cluster.client(1).run("STRLEN slow");
    cluster.nodes[2].kill();
    let mut client = cluster.client(0);
    eventually_equals("each node reports its own slow log", &[Reply::Integer(0), Reply::Integer(1), Reply::Null], || {
        client.run("SLOWLOG RESET");
        let all = client.run("GYRE ALL SLOWLOG LEN");
        [0, 1, 2].map(|index| all.field(&cluster.nodes[index].address().to_string()).unwrap().clone())
    });
    assert!(client.run("GYRE ALL CONFIG RESETSTAT").error().starts_with("ERR GYRE ALL takes"));
    assert_eq!(client.run("ACL SETUSER a on >b +gyre|all +latency"), Reply::ok());
    assert_eq!(client.run("AUTH a b"), Reply::ok());
    assert!(client.run("GYRE ALL SLOWLOG GET").error().starts_with("NOPERM"));
    assert_eq!(client.run("GYRE ALL LATENCY LATEST").array().len(), 6);
}

/// The next command that `monitor` receives.
fn shown(monitor: &mut Client) -> String {
    let Reply::Simple(line) = monitor.receive().unwrap() else { panic!("expected a simple string") };
    line.split_once("] ").unwrap().1.replace('"', "")
}

#[test]
fn a_monitor_sees_each_command_of_every_node_once_and_no_password() {
    let cluster = start();
    let mut monitor = cluster.client(0);
    assert_eq!([monitor.run("MONITOR"), monitor.run("MONITOR")], [Reply::ok(), Reply::ok()]);
    for mut client in cluster.clients() {
        // The GET has to wait for the SET.
        client.pipeline(&["SET k v", "GET k", "CONFIG GET port", "AUTH secret"].map(String::from));
        assert_eq!([(); 3].map(|()| shown(&mut monitor)), ["SET k v", "GET k", "AUTH (redacted)"]);
    }
    let is_listed = || cluster.client(0).run("CLIENT LIST").text().contains("flags=O");
    assert!(is_listed());
    assert_eq!(monitor.run("RESET"), Reply::Simple("RESET".into()));
    assert!(!is_listed());
}

#[test]
fn the_list_of_clients_shows_what_they_hold() {
    let cluster = Cluster::start(1);
    let [mut asker, mut halfway, mut deaf] = [(); 3].map(|()| cluster.client(0));
    halfway.send_raw(b"MULTI\r\nPING\r\nGET unended").unwrap();
    assert_eq!(deaf.call(&[b"SET", b"long", &vec![b'x'; 1 << 20]]), Reply::ok());
    deaf.send_raw(&b"GET long\r\n".repeat(100)).unwrap();
    eventually("both clients are listed", || {
        let list = asker.run("CLIENT LIST").text();
        let is_behind = |line: &str| line.contains(" events=rw ") && !line.contains(" omem=0 ");
        if list.contains(" multi=1 qbuf=11 ") && list.lines().any(is_behind) { Ok(()) } else { Err(list) }
    });
}
