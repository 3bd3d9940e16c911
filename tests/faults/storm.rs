//! Combined faults: a seeded schedule of kills, freezes, partitions and packet loss on two of five nodes at a
//! time.

use std::thread;
use std::time::Duration;

use crate::dice::Dice;
use crate::load::{self, Group, Level};
use crate::network::Network;
use crate::processes::{FLAGS, addresses};
use crate::report::conclude;
use crate::support::Cluster;
use crate::wire::Condition;

const NODES: usize = 5;
/// How long the faults of one round last, in milliseconds.
const LASTING_MS: std::ops::Range<u64> = 200..3_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Freeze,
    CutOff,
    Deaf,
    Mute,
    Lossy,
}

const FAULTS: [Fault; 6] =
    [Fault::Kill, Fault::Freeze, Fault::CutOff, Fault::Deaf, Fault::Mute, Fault::Lossy];

fn begin(fault: Fault, node: usize, cluster: &mut Cluster, network: &Network) {
    let others: Vec<usize> = (0..NODES).filter(|other| *other != node).collect();
    match fault {
        Fault::Kill => cluster.nodes[node].kill(),
        Fault::Freeze => cluster.nodes[node].freeze(),
        Fault::CutOff => network.cut(&[node], &others),
        Fault::Deaf => network.cut_one_way(&others, &[node]),
        Fault::Mute => network.cut_one_way(&[node], &others),
        Fault::Lossy => {
            let lossy = Condition { loss_per_mille: 200, ..Condition::default() };
            network.set(&[node], &others, lossy);
            network.set(&others, &[node], lossy);
        }
    }
}

/// Reverts a process fault. Network faults are healed all at once.
fn end(fault: Fault, node: usize, cluster: &mut Cluster) {
    match fault {
        Fault::Kill => cluster.nodes[node].restart(),
        Fault::Freeze => cluster.nodes[node].thaw(),
        Fault::CutOff | Fault::Deaf | Fault::Mute | Fault::Lossy => {}
    }
}

fn storm(seed: u64, rounds: usize) {
    let Some(network) = Network::start(NODES) else { return };
    let mut cluster = network.cluster(FLAGS);
    let groups = Group::of_each(&[Level::One, Level::Quorum, Level::SloppyQuorum], &addresses(&cluster));
    let mut dice = Dice::new(seed);
    let groups = load::run(&groups, |progress| {
        for round in 0..rounds {
            let first = dice.below(NODES as u64) as usize;
            let second = (first + 1 + dice.below(NODES as u64 - 1) as usize) % NODES;
            let faults = [first, second].map(|node| (dice.pick(&FAULTS), node));
            // Print the schedule, so that it appears in the output of a failed test.
            println!("seed {seed}, round {round}: {faults:?}");
            for (fault, node) in faults {
                begin(fault, node, &mut cluster, &network);
            }
            let lasting = LASTING_MS.start + dice.below(LASTING_MS.end - LASTING_MS.start);
            thread::sleep(Duration::from_millis(lasting));
            network.heal();
            for (fault, node) in faults {
                end(fault, node, &mut cluster);
            }
            // In most rounds, the next faults hit a cluster that is still recovering from the previous ones.
            if dice.below(3) == 0 {
                cluster.wait_formed();
            }
        }
        cluster.wait_formed();
        progress.wait_for(60);
    });
    conclude(&format!("storm of {rounds} rounds, seed {seed}"), &mut cluster, groups);
}

#[test]
fn a_storm_of_faults_costs_no_acknowledged_write() {
    storm(1, 8);
}

#[test]
#[ignore = "long: make nightly"]
fn long_storms_of_faults_cost_no_acknowledged_write() {
    for seed in 2..6 {
        storm(seed, 25);
    }
}
