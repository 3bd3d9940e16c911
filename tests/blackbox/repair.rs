//! `GYRE REPAIR` and `gyre repair`: an operator starts anti-entropy on demand, and `gyre repair status` shows
//! when it has completed. A *session* is one run of anti-entropy between two nodes.

use serde_json::Value;

use crate::support::{Cluster, Reply, eventually};

/// Runs `gyre repair` with `arguments` against node `index` and returns its JSON output.
fn repair(cluster: &Cluster, index: usize, arguments: &[&str]) -> Value {
    cluster.nodes[index].run_cli_json(&[&["repair"], arguments].concat())
}

#[test]
fn a_manual_repair_runs_anti_entropy_and_reports_its_completion() {
    // An interval of 0 disables periodic anti-entropy.
    let cluster = Cluster::start_with(3, &["--repair-interval", "0"]);
    let mut client = cluster.client(0);
    assert_eq!(client.run("MSET a 1 b 2 c 3"), Reply::ok());
    let status_before = eventually("the node knows its peers", || {
        let status = repair(&cluster, 1, &["status"]);
        if status["peers"].as_array().is_some_and(|peers| peers.len() == 2) {
            Ok(status)
        } else {
            Err(status)
        }
    });
    assert_eq!(
        (status_before["interval-seconds"].as_u64(), status_before["completed"].as_u64()),
        (Some(0), Some(0))
    );
    let peers = status_before["peers"].as_array().unwrap();
    assert!(peers.iter().all(|peer| peer["slots"] == 16_384 && peer["state"] == "idle"), "{status_before:#}");

    let status_after = repair(&cluster, 1, &["--all"]);
    let peers = status_after["peers"].as_array().unwrap();
    assert!(
        peers.iter().all(|peer| peer["oldest-unrepaired-seconds"].as_u64() < Some(60)),
        "{status_after:#}"
    );
    let completed_sessions = |status: &Value| status["completed"].as_u64().unwrap();
    let sessions: u64 = (0..3).map(|index| completed_sessions(&repair(&cluster, index, &["status"]))).sum();
    assert!(sessions >= 3, "three pairs of nodes completed only {sessions} sessions");

    // First repair one slot on all of its replicas, which takes one session for each of the three pairs of
    // replicas. Then repair all slots of node 0, which takes one session with each of its two peers.
    repair(&cluster, 0, &["--slot", "77"]);
    repair(&cluster, 0, &["--full"]);
    let sessions_afterward: u64 =
        (0..3).map(|index| completed_sessions(&repair(&cluster, index, &["status"]))).sum();
    assert!(sessions_afterward >= sessions + 3 + 2, "{sessions} before, {sessions_afterward} after");
    let text = String::from_utf8(cluster.nodes[0].run_cli(&["repair", "status"]).stdout).unwrap();
    assert!(text.contains("on request only") && text.contains("16384"), "{text}");
}

#[test]
fn invalid_repair_arguments_are_rejected() {
    let cluster = Cluster::start(1);
    let mut client = cluster.client(0);
    for (line, error) in [
        ("GYRE REPAIR SLOT 16384", "ERR Invalid slot"),
        ("GYRE REPAIR SLOT x", "ERR Invalid slot"),
        ("GYRE REPAIR SLOT", "ERR syntax error"),
        ("GYRE REPAIR STATUS FULL", "ERR syntax error"),
        ("GYRE REPAIR NOW", "ERR syntax error"),
    ] {
        assert_eq!(client.run(line).error(), error, "{line}");
    }
    // A single node has no peers, so there is nothing to repair.
    assert_eq!(client.run("GYRE REPAIR ALL"), Reply::ok());
    let status =
        eventually("the repair status is available", || Ok::<Reply, ()>(client.run("GYRE REPAIR STATUS")));
    assert_eq!(status.field("oldest-unrepaired-seconds"), Some(&Reply::Null));
}
