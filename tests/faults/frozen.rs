//! Checks that a frozen node (one that is stopped with SIGSTOP) delays the clients of other nodes by at most
//! about one second. Requests that are in flight get a reply within that second, and later requests succeed.

use std::thread;
use std::time::{Duration, Instant};

use crate::load::{self, ClientGroup, Level, LoadKind};
use crate::processes::{PRODUCTION_TIMEOUTS, addresses};
use crate::report::verify_and_report;
use crate::support::{Client, Cluster, Reply};

/// How long the other nodes may take to detect an unresponsive node or link: one second, plus a margin for a
/// busy machine. After that time, the fault must no longer cause requests to fail.
pub(crate) const DETECTION_TIME_MAX: Duration = Duration::from_millis(1_800);
/// How long the node stays frozen: too short for gossip to mark it down.
const FREEZE_DURATION: Duration = Duration::from_secs(8);
/// The number of operations that each group of clients completes between two steps of a scenario.
const OPERATIONS_PER_STEP: u64 = 60;

#[test]
fn a_frozen_node_delays_clients_of_other_nodes_by_at_most_about_a_second() {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    let other_nodes = [addresses(&cluster)[0], addresses(&cluster)[2]];
    let group = |kind| ClientGroup {
        side: "",
        level: Level::SloppyQuorum,
        kind,
        nodes: other_nodes.to_vec(),
        client_count: 4,
    };
    let groups = [LoadKind::Registers, LoadKind::Counters, LoadKind::ReadModifyWrites].map(group);
    let mut failure_free_period = Instant::now()..Instant::now();
    let groups = load::run(&groups, |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        let frozen_at = Instant::now();
        cluster.nodes[1].freeze();
        thread::sleep(FREEZE_DURATION);
        failure_free_period = frozen_at + DETECTION_TIME_MAX..Instant::now();
        cluster.nodes[1].thaw();
        cluster.wait_until_ready();
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report("SIGSTOP of a node without clients", &mut cluster, groups)
        .assert_low_latency(&failure_free_period);
}

/// The node freezes while no client sends any request. Its peers must nevertheless detect the freeze, so that
/// even the first command that a client sends afterward succeeds.
#[test]
fn no_command_fails_after_a_node_has_frozen_in_an_idle_cluster() {
    let cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    cluster.nodes[1].freeze();
    thread::sleep(DETECTION_TIME_MAX);
    for node in [0, 2] {
        // Use several connections to reach several workers: a node assigns connections to its workers
        // round-robin.
        let mut clients: Vec<Client> = (0..4).map(|_| cluster.client(node)).collect();
        for key in 0..40 {
            let client = &mut clients[key % 4];
            for (line, expected) in [
                (format!("SET k:{key} v"), Reply::ok()),
                (format!("GET k:{key}"), Reply::bulk("v")),
                (format!("APPEND k:{key} w"), Reply::Integer(2)),
                (format!("SET k:{key} v NX"), Reply::Null),
                (format!("DEL k:{key}"), Reply::Integer(1)),
                (format!("INCR k:{key}"), Reply::Integer(1)),
                (format!("DEL k:{key}"), Reply::Integer(1)),
            ] {
                let sent_at = Instant::now();
                assert_eq!(client.run(&line), expected, "{line}");
                let elapsed = sent_at.elapsed();
                assert!(elapsed < DETECTION_TIME_MAX, "{line} took {elapsed:?}");
            }
        }
    }
    cluster.nodes[1].thaw();
}
