//! Tests with several faults at the same time (a fault storm). In each round, the test picks two of five
//! nodes with a seeded random number generator, and injects one fault into each: the node is killed, frozen
//! or partitioned from the others, or its links lose packets.

use std::thread;
use std::time::Duration;

use crate::load::{self, ClientGroup, Level};
use crate::network::Network;
use crate::processes::{PRODUCTION_TIMEOUTS, addresses};
use crate::report::verify_and_report;
use crate::rng::Rng;
use crate::support::Cluster;
use crate::switch::LinkCondition;

const NODES: usize = 5;
/// How long the faults of one round last, in milliseconds.
const FAULT_DURATION_MS: std::ops::Range<u64> = 200..3_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Freeze,
    Isolate,
    DropInbound,
    DropOutbound,
    PacketLoss,
}

const FAULTS: [Fault; 6] =
    [Fault::Kill, Fault::Freeze, Fault::Isolate, Fault::DropInbound, Fault::DropOutbound, Fault::PacketLoss];

fn inject(fault: Fault, node: usize, cluster: &mut Cluster, network: &Network) {
    let other_nodes: Vec<usize> = (0..NODES).filter(|other| *other != node).collect();
    match fault {
        Fault::Kill => cluster.nodes[node].kill(),
        Fault::Freeze => cluster.nodes[node].freeze(),
        Fault::Isolate => network.cut(&[node], &other_nodes),
        Fault::DropInbound => network.cut_one_way(&other_nodes, &[node]),
        Fault::DropOutbound => network.cut_one_way(&[node], &other_nodes),
        Fault::PacketLoss => {
            let lossy = LinkCondition { loss_per_mille: 200, ..LinkCondition::default() };
            network.set_condition(&[node], &other_nodes, lossy);
            network.set_condition(&other_nodes, &[node], lossy);
        }
    }
}

/// Reverts a process fault. Does nothing for a network fault, because the caller heals all network faults at
/// once.
fn revert(fault: Fault, node: usize, cluster: &mut Cluster) {
    match fault {
        Fault::Kill => cluster.nodes[node].restart(),
        Fault::Freeze => cluster.nodes[node].thaw(),
        Fault::Isolate | Fault::DropInbound | Fault::DropOutbound | Fault::PacketLoss => {}
    }
}

fn run_combined_faults(seed: u64, rounds: usize) {
    let Some(network) = Network::start(NODES) else { return };
    let mut cluster = network.cluster(PRODUCTION_TIMEOUTS);
    let groups = ClientGroup::for_levels(
        &[Level::One, Level::StrictQuorum, Level::SloppyQuorum],
        &addresses(&cluster),
    );
    let mut rng = Rng::new(seed);
    let groups = load::run(&groups, |progress| {
        for round in 0..rounds {
            let first = rng.below(NODES as u64) as usize;
            let second = (first + 1 + rng.below(NODES as u64 - 1) as usize) % NODES;
            let faults = [first, second].map(|node| (rng.pick(&FAULTS), node));
            // Print the schedule, so that it appears in the output of a failed test.
            println!("seed {seed}, round {round}: {faults:?}");
            for (fault, node) in faults {
                inject(fault, node, &mut cluster, &network);
            }
            let duration_ms =
                FAULT_DURATION_MS.start + rng.below(FAULT_DURATION_MS.end - FAULT_DURATION_MS.start);
            thread::sleep(Duration::from_millis(duration_ms));
            network.heal();
            for (fault, node) in faults {
                revert(fault, node, &mut cluster);
            }
            // In most rounds, the next faults hit a cluster that is still recovering from the previous ones.
            if rng.below(3) == 0 {
                cluster.wait_until_ready();
            }
        }
        cluster.wait_until_ready();
        progress.wait_for(60);
    });
    verify_and_report(&format!("{rounds} rounds of faults, seed {seed}"), &mut cluster, groups);
}

#[test]
fn combined_faults_lose_no_acknowledged_write() {
    run_combined_faults(1, 8);
}

#[test]
#[ignore = "long: make nightly"]
fn long_runs_of_combined_faults_lose_no_acknowledged_write() {
    for seed in 2..6 {
        run_combined_faults(seed, 25);
    }
}
