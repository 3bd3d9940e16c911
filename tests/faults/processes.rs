//! Process faults: crashes, freezes and restarts.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use crate::load::{self, ClientGroup, Level};
use crate::report::{Report, verify_and_report};
use crate::support::{Cluster, Node, Reply};

/// Flags that select the production timeouts. Other tests use longer timeouts, so that they also pass on a
/// busy machine.
pub(crate) const PRODUCTION_TIMEOUTS: &[&str] =
    &["--request-timeout-ms", "5000", "--stall-timeout-ms", "800"];
/// The number of operations that each group of clients completes between two steps of a scenario, so that
/// there is load before, during and after a fault.
const OPERATIONS_PER_STEP: u64 = 60;

pub(crate) fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().map(Node::address).collect()
}

/// Client groups at ONE and at STRICT QUORUM, whose clients connect to all nodes.
pub(crate) fn groups_at_one_and_quorum(cluster: &Cluster) -> Vec<ClientGroup> {
    ClientGroup::for_levels(&[Level::One, Level::StrictQuorum], &addresses(cluster))
}

/// Kills and restarts one node in each of `rounds` rounds, while clients are running. The node to kill is
/// chosen round-robin.
fn kill_in_a_loop(rounds: usize) {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    let groups = load::run(&groups_at_one_and_quorum(&cluster), |progress| {
        for round in 0..rounds {
            let victim = round % cluster.nodes.len();
            progress.wait_for(OPERATIONS_PER_STEP);
            cluster.nodes[victim].kill();
            progress.wait_for(OPERATIONS_PER_STEP);
            cluster.nodes[victim].restart();
            cluster.wait_until_ready();
        }
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report(&format!("kill -9 and restart, {rounds} times"), &mut cluster, groups);
}

#[test]
fn no_acknowledged_write_is_lost_when_nodes_are_killed_in_a_loop() {
    kill_in_a_loop(6);
}

#[test]
#[ignore = "long: make nightly"]
fn no_acknowledged_write_is_lost_when_nodes_are_killed_forty_times() {
    kill_in_a_loop(40);
}

/// Freezes a node for `duration` while clients are running.
fn freeze_under_load(duration: Duration) {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    let groups = load::run(&groups_at_one_and_quorum(&cluster), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        cluster.nodes[1].freeze();
        thread::sleep(duration);
        cluster.nodes[1].thaw();
        cluster.wait_until_ready();
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report(&format!("SIGSTOP for {} s", duration.as_secs()), &mut cluster, groups);
}

#[test]
fn freezing_a_node_for_5_s_loses_no_acknowledged_write() {
    freeze_under_load(Duration::from_secs(5));
}

#[test]
#[ignore = "long: make nightly"]
fn freezing_a_node_for_60_s_loses_no_acknowledged_write() {
    freeze_under_load(Duration::from_secs(60));
}

/// Gracefully restarts one node after another while clients run at each consistency level in `levels`. Every
/// operation must eventually succeed.
pub(crate) fn rolling_restart(levels: &[Level]) -> Report {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    let groups = load::run(&ClientGroup::for_levels(levels, &addresses(&cluster)), |progress| {
        for node in 0..cluster.nodes.len() {
            progress.wait_for(OPERATIONS_PER_STEP);
            assert!(cluster.nodes[node].terminate().success());
            progress.wait_for(OPERATIONS_PER_STEP);
            cluster.nodes[node].restart();
            cluster.wait_until_ready();
        }
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    let report = verify_and_report("rolling restart", &mut cluster, groups);
    report.assert_all_succeeded();
    report
}

#[test]
fn during_a_rolling_restart_the_cluster_stays_available_and_loses_no_write_at_levels_one_and_quorum() {
    rolling_restart(&[Level::One, Level::StrictQuorum]);
}

#[test]
fn the_first_command_sent_to_a_restarted_node_succeeds() {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    for index in 0..6 {
        let node = &mut cluster.nodes[index % 3];
        assert!(node.terminate().success());
        node.restart();
        assert_eq!(node.client_when_ready().run(&format!("SET k{index} v")), Reply::ok());
        cluster.wait_until_ready();
    }
}
