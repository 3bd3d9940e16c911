//! Node health: whether a node can serve requests, whether a problem such as a full disk is imminent, and
//! whether the cluster can tolerate stopping a node. `gyre status`, the HTTP health check, `INFO` and the
//! metrics must all report the same state.

use std::time::Duration;

use crate::operator::http_get;
use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals, ports};

/// The health state that `INFO` reports.
fn health_state(client: &mut Client) -> String {
    client.info("gyre", "health")
}

#[test]
fn a_node_is_healthy_only_while_all_slots_have_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let http_port = ports::find_free();
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(dir.path(), &format!("node{index}"))).collect();
    let (seeds, http_port_text) = (seeds(&nodes), http_port.to_string());
    for (index, node) in nodes.iter_mut().enumerate() {
        let flags = ["--seeds", &seeds, "--http-port", &http_port_text];
        node.start(if index == 0 { &flags } else { &flags[..2] });
    }
    let mut client = nodes[0].client_when_ready();
    eventually("a node can be stopped safely", || {
        let output = nodes[0].run_cli(&["status", "--can-stop"]);
        if output.status.success() { Ok(()) } else { Err(output) }
    });
    assert_eq!(health_state(&mut client), "ok");

    eventually_equals("the node is ready", &"ready\n".to_string(), || {
        http_get(http_port, "/readyz").unwrap().1
    });
    nodes[2].kill();
    eventually_equals("one node is marked down", &1, || nodes[0].down_count());
    let output = nodes[0].run_cli(&["status", "--can-stop"]);
    let text = String::from_utf8(output.stderr).unwrap();
    let down_text = format!("down: {}", nodes[2].address());
    assert!(!output.status.success() && text.contains("need all") && text.contains(&down_text), "{text}");
    assert_eq!(health_state(&mut client), "degraded");
    assert!(nodes[0].run_cli(&["status"]).status.success());
    assert!(http_get(http_port, "/healthz").unwrap().0.contains(" 200 "));

    nodes[1].kill();
    eventually_equals("two nodes are marked down", &2, || nodes[0].down_count());
    assert_eq!(health_state(&mut client), "unavailable");
    let (status_line, body) = http_get(http_port, "/healthz").unwrap();
    assert!(
        status_line.contains(" 503 ") && body.starts_with("unavailable: 16384 of 16384 slots"),
        "{status_line} {body}"
    );
    for probe in ["/livez", "/readyz"] {
        assert!(http_get(http_port, probe).unwrap().0.contains(" 200 "), "{probe}");
    }
    let output = nodes[0].run_cli(&["status"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        !output.status.success() && text.lines().all(|line| line.len() <= 120) && text.contains("iB"),
        "{text}"
    );
    assert!(text.contains(&format!("State    {}", body.trim())), "{text}");
    let metrics = http_get(http_port, "/metrics").unwrap().1;
    assert!(metrics.contains("gyre_health{state=\"unavailable\"} 1"), "{metrics}");
    assert_eq!(nodes[0].cluster_info().unwrap().0, "fail");
}

#[test]
fn no_node_is_safe_to_stop_until_a_restarted_node_has_received_its_hints() {
    let mut cluster = Cluster::start_with(3, &["--hint-replay-rate", "1"]);
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    let mut client = cluster.client(0);
    for index in 0..500 {
        assert_eq!(client.run(&format!("SET key{index} value")), Reply::ok());
    }
    cluster.nodes[2].restart();
    let reason = format!("stale until hinted handoff completes: {}", cluster.nodes[2].address());
    for node in &cluster.nodes {
        eventually("the check names the stale node", || {
            let text = String::from_utf8(node.run_cli(&["status", "--can-stop"]).stderr).unwrap();
            if text.contains(&reason) { Ok(()) } else { Err(text) }
        });
    }
    eventually("SHUTDOWN SAFE is rejected for the same reason", || {
        let reply = client.run("SHUTDOWN SAFE");
        if reply.error().contains(&reason) { Ok(()) } else { Err(reply) }
    });

    for mut client in cluster.clients() {
        assert_eq!(client.run("CONFIG SET hint-replay-rate 100000"), Reply::ok());
    }
    for node in &cluster.nodes {
        eventually("a node can be stopped safely", || {
            let output = node.run_cli(&["status", "--can-stop"]);
            if output.status.success() { Ok(()) } else { Err(output) }
        });
    }
}

/// The test freezes two of the three nodes with SIGSTOP. The remaining node rejects requests as soon as its
/// links to those peers have stalled. That node's health state must change to `unavailable` at the same time,
/// although the gossip failure detector takes longer to mark those peers as down.
#[test]
fn the_health_state_changes_as_soon_as_a_node_rejects_requests_because_its_peers_are_frozen() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    for node in &cluster.nodes[1..] {
        node.freeze();
    }
    eventually("no quorum is reachable", || match client.run("SET k v") {
        Reply::Error(error) if error.starts_with("UNAVAILABLE") => Ok(()),
        reply => Err(reply),
    });
    // Each of the node's two workers detects unresponsive peers on its own. Allow time for both workers to
    // mark those peers as unresponsive in the node's shared statistics, from which the health state is
    // computed.
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(health_state(&mut client), "unavailable");
    for node in &cluster.nodes[1..] {
        node.thaw();
    }
    eventually_equals("the node is healthy again", &"ok".to_string(), || health_state(&mut client));
}

#[test]
fn a_node_waiting_for_a_seed_reports_which_seed_it_cannot_reach_and_why() {
    let dir = tempfile::tempdir().unwrap();
    let other_cluster = Cluster::start(1);
    let (unused_port, client_port) = (ports::find_free(), other_cluster.nodes[0].port);
    for (seed, reason) in [(unused_port, "refused"), (client_port, "that is a port for clients")] {
        let seed = format!("127.0.0.1:{seed}");
        let mut node = Node::new(dir.path(), &seed);
        node.start(&["--seeds", &seed]);
        let mut client = node.client_when_listening();
        eventually("the error names the seed and the reason", || {
            let error = client.run("SET k v").error().to_string();
            let is_explained =
                error.starts_with("UNAVAILABLE") && error.contains(&seed) && error.contains(reason);
            if is_explained { Ok(()) } else { Err(error) }
        });
        let text = String::from_utf8(node.run_cli(&["status"]).stderr).unwrap();
        assert!(
            text.contains("is still bootstrapping") && text.contains(&seed) && text.contains(reason),
            "{text}"
        );
    }
}

#[test]
fn an_operator_is_warned_before_the_disk_is_full() {
    const WARNING: &str = "the disk will soon be full";
    let dir = tempfile::tempdir().unwrap();
    let disk = rustix::fs::statvfs(dir.path()).unwrap();
    // The node rejects writes once the free disk space falls below `disk-reserve`, and warns once it falls
    // below twice that amount. A reserve of three quarters of the free space therefore causes only the
    // warning.
    let (http_port, reserve_bytes) = (ports::find_free(), disk.f_bavail * disk.f_frsize / 4 * 3);
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--http-port", &http_port.to_string(), "--disk-reserve", &reserve_bytes.to_string()]);
    let mut client = node.client_when_ready();
    node.wait_for_log(WARNING);
    let text = String::from_utf8(node.run_cli(&["status"]).stdout).unwrap();
    assert!(text.contains(&format!("WARNING  {WARNING}")), "{text}");
    let metrics = http_get(http_port, "/metrics").unwrap().1;
    let gauge = |name: &str| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().trim().parse::<f64>().unwrap()
    };
    assert!(gauge("gyre_disk_free_bytes") < 2.0 * gauge("gyre_disk_reserve_bytes"), "{metrics}");
    eventually_equals("writes still succeed", &Reply::ok(), || client.run("SET k v"));
    assert_eq!(client.run("CONFIG SET disk-reserve 1mb"), Reply::ok());
    node.wait_for_log("the disk has enough free space again");
    let text = String::from_utf8(node.run_cli(&["status"]).stdout).unwrap();
    assert!(!text.contains(WARNING), "{text}");
}

#[test]
fn a_manual_repair_fails_if_a_replica_is_down() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    for arguments in [&[][..], &["--all"]] {
        let output = cluster.nodes[0].run_cli(&[&["repair"], arguments].concat());
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{arguments:?}");
        assert!(text.contains(&cluster.nodes[2].address().to_string()), "{text}");
    }
}
