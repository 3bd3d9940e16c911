//! Tests that, with sloppy quorums, both sides of a network partition serve requests, and that all hints are
//! delivered after the partition heals.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::frozen::DETECTION_TIME_MAX;
use crate::load::{self, ClientGroup, Level, LoadKind};
use crate::network::Network;
use crate::processes::{PRODUCTION_TIMEOUTS, rolling_restart};
use crate::report::verify_and_report;
use crate::verify::pending_hints;

/// The number of operations that each group of clients completes between two steps of a scenario.
const OPERATIONS_PER_STEP: u64 = 60;
/// The number of operations that each group of clients completes while the network is partitioned.
const OPERATIONS_DURING_PARTITION: u64 = 300;
/// The minimum duration of the partition.
const PARTITION_TIME_MIN: Duration = Duration::from_secs(8);
/// For this long after it has started, a node rejects read-modify-writes that would need fallbacks to reach a
/// quorum. See `docs/consistency.md`.
const WARM_UP_TIME: Duration = Duration::from_secs(3);

#[test]
fn every_operation_succeeds_during_a_rolling_restart_if_clients_retry_on_another_node() {
    let report = rolling_restart(&[Level::SloppyQuorum]);
    report.assert_no_stale_replicas();
    for (group, _) in &report.groups {
        // Clients lose their connections when a node stops, but no request times out, because a stopping node
        // first announces its shutdown, and then finishes the requests that it has received. No SET or GET is
        // rejected either. Only an increment may be rejected, by a primary that has just started.
        let failures = group.ledger.failures;
        assert_eq!(failures.timeout, 0, "{}", group.group.name());
        if group.group.kind == LoadKind::Registers {
            assert_eq!(failures.unavailable, 0);
        }
    }
}

#[test]
fn both_sides_of_a_partition_serve_requests_and_deliver_their_hints_after_it_heals() {
    const SIDES: [(&str, &[usize]); 2] = [("two-node side", &[0, 1]), ("three-node side", &[2, 3, 4])];
    let Some(network) = Network::start(5) else { return };
    let mut cluster = network.cluster(PRODUCTION_TIMEOUTS);
    thread::sleep(WARM_UP_TIME);
    let groups = SIDES.iter().flat_map(|(side, nodes)| {
        let nodes: Vec<SocketAddr> = nodes.iter().map(|node| cluster.nodes[*node].address()).collect();
        ClientGroup::for_levels(&[Level::SloppyQuorum], &nodes).into_iter().map(|group| group.with_side(side))
    });
    let groups: Vec<ClientGroup> = groups.collect();
    let mut failure_free_period = Instant::now()..Instant::now();
    let groups = load::run(&groups, |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        let cut_at = Instant::now();
        network.cut(SIDES[0].1, SIDES[1].1);
        progress.wait_for(OPERATIONS_DURING_PARTITION);
        thread::sleep(PARTITION_TIME_MIN.saturating_sub(cut_at.elapsed()));
        failure_free_period = cut_at + DETECTION_TIME_MAX..Instant::now();
        assert!(pending_hints(&cluster) > 0, "fallbacks must hold hints");
        network.heal();
        cluster.wait_until_ready();
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    let report = verify_and_report("partition into two and three nodes", &mut cluster, groups);
    report.assert_no_stale_replicas();
    report.assert_low_latency(&failure_free_period);
}
