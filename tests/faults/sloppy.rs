//! Sloppy quorums: both sides of a network partition serve requests, and their hints drain after it heals.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::frozen::NOTICED_WITHIN;
use crate::load::{self, Group, Level, Work};
use crate::network::Network;
use crate::processes::{FLAGS, rolling_restart};
use crate::report::conclude;
use crate::verify::pending_hints;

/// The number of operations that each group completes between two steps of a scenario.
const SOME: u64 = 60;
/// The number of operations that each group completes after all nodes have detected the partition.
const MANY: u64 = 300;
/// The minimum duration of the partition.
const BROKEN_FOR: Duration = Duration::from_secs(8);
/// For this long after its start, a node executes no read-modify-write on fallbacks: see `docs/consistency.md`.
const STARTING_FOR: Duration = Duration::from_secs(3);

#[test]
fn a_rolling_restart_fails_no_operation_of_a_client_that_goes_elsewhere() {
    let report = rolling_restart(&[Level::SloppyQuorum]);
    report.expect_nothing_behind();
    for (group, _) in &report.groups {
        // Connections close when a node stops, but every reply is a success: a stopping node first announces
        // its shutdown, then finishes the requests that it has received. (An increment may be rejected by a
        // primary that has just started.)
        let failures = group.ledger.failures;
        assert_eq!(failures.timeout, 0, "{}", group.group.name());
        if group.group.work == Work::Registers {
            assert_eq!(failures.unavailable, 0);
        }
    }
}

#[test]
fn both_sides_of_a_partition_serve_and_their_hints_drain_after_it() {
    const SIDES: [(&str, &[usize]); 2] = [("side of two", &[0, 1]), ("side of three", &[2, 3, 4])];
    let Some(network) = Network::start(5) else { return };
    let mut cluster = network.cluster(FLAGS);
    thread::sleep(STARTING_FOR);
    let groups = SIDES.iter().flat_map(|(side, nodes)| {
        let nodes: Vec<SocketAddr> = nodes.iter().map(|node| cluster.nodes[*node].address()).collect();
        Group::of_each(&[Level::SloppyQuorum], &nodes).into_iter().map(|group| group.on(side))
    });
    let groups: Vec<Group> = groups.collect();
    let mut served = Instant::now()..Instant::now();
    let groups = load::run(&groups, |progress| {
        progress.wait_for(SOME);
        let cut_at = Instant::now();
        network.cut(SIDES[0].1, SIDES[1].1);
        progress.wait_for(MANY);
        thread::sleep(BROKEN_FOR.saturating_sub(cut_at.elapsed()));
        served = cut_at + NOTICED_WITHIN..Instant::now();
        assert!(pending_hints(&cluster) > 0, "fallbacks must hold hints");
        network.heal();
        cluster.wait_formed();
        progress.wait_for(SOME);
    });
    let report = conclude("partition into two and three nodes", &mut cluster, groups);
    report.expect_nothing_behind();
    report.expect_prompt(&served);
}
