//! Black-box history checks in the style of Jepsen.
//!
//! Clients at every node run the [`append`], [`bank`] and [`counter`] workloads while a seeded schedule
//! injects faults. The [`recorder`] stores each operation's invocation time, completion time and outcome, and
//! each workload then checks the history of its own operations. The seed determines the order and the victims
//! of the faults, but not the interleaving of operations.

mod append;
mod bank;
mod counter;
mod graph;
mod recorder;
mod session;
mod workload;

use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::network::Network;
use crate::processes::{PRODUCTION_TIMEOUTS, addresses};
use crate::rng::Rng;
use crate::support::{Cluster, Node};
use Fault::{Freeze, Kill, KillAll, Partition, Restart};
use recorder::Recorder;
use workload::Anomaly;

/// How long clients use the healthy cluster before and after each fault.
const FAULT_FREE_TIME: Duration = Duration::from_millis(700);
/// How long clients send operations without pausing, just before each fault.
const BURST_TIME: Duration = Duration::from_millis(200);
/// How many times a long run injects each of a scenario's faults.
const LONG_RUN_ROUNDS: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Kills one node with SIGKILL. The node restarts when the fault ends.
    Kill,
    /// Stops one node gracefully with SIGTERM. The node restarts when the fault ends.
    Restart,
    /// Freezes one node with SIGSTOP. The node resumes when the fault ends.
    Freeze,
    /// Kills all nodes with SIGKILL. One node stays down for the duration of the fault. The others restart
    /// immediately, and must recover without that node's data.
    KillAll,
    /// A network partition that separates a pair of nodes from all other nodes.
    Partition,
}

struct Scenario {
    node_count: usize,
    /// If set, datacenters of this many nodes are connected by slow, lossy links.
    datacenter_size: Option<usize>,
    /// The arguments of `CONSISTENCY`, or `None` for the server's default.
    level: Option<&'static str>,
    /// Faults and their durations in milliseconds. Each round injects all of them, one at a time, in random
    /// order.
    faults: &'static [(Fault, u64)],
    /// Anomalies that `docs/consistency.md` permits in this scenario. They are reported, but do not fail the
    /// test.
    permitted_anomalies: &'static [Anomaly],
}

/// Crashes of single nodes and of all nodes, at STRICT QUORUM. `KillAll` is listed six times, to raise the
/// chance that a crash falls between the two phases of a commit.
const STRICT_CRASHES: Scenario = Scenario {
    node_count: 3,
    datacenter_size: None,
    level: Some("QUORUM STRICT"),
    faults: &[
        (Kill, 500),
        (Restart, 0),
        (Freeze, 1500),
        (KillAll, 500),
        (KillAll, 500),
        (KillAll, 500),
        (KillAll, 500),
        (KillAll, 500),
        (KillAll, 500),
    ],
    permitted_anomalies: &[],
};

/// Crashes and network partitions at STRICT QUORUM. One of the two partitions lasts longer than the request
/// timeout.
const STRICT_PARTITIONS: Scenario = Scenario {
    node_count: 5,
    datacenter_size: None,
    level: Some("QUORUM STRICT"),
    faults: &[
        (Kill, 500),
        (Restart, 0),
        (Freeze, 1500),
        (KillAll, 1000),
        (Partition, 1500),
        (Partition, 6500),
    ],
    permitted_anomalies: &[],
};

/// Faults of one node at a time, at the default level, SLOPPY QUORUM. Two sloppy quorums need not overlap, so
/// a plain GET may miss a write while fallbacks are in use.
const SLOPPY_SINGLE_FAULTS: Scenario = Scenario {
    node_count: 5,
    datacenter_size: None,
    level: None,
    faults: &[(Kill, 0), (Kill, 1500), (Restart, 0), (Restart, 1000), (Freeze, 500), (Freeze, 2500)],
    permitted_anomalies: &[Anomaly::StaleRead, Anomaly::NonMonotonicRead],
};

impl Scenario {
    fn run(&self, seed: u64, rounds: usize) {
        let needs_network = self.faults.iter().any(|(fault, _)| matches!(fault, Partition));
        let network = needs_network.then(|| Network::start(self.node_count)).flatten();
        let mut cluster = match &network {
            Some(network) => {
                network.datacenters(self.datacenter_size.unwrap_or(self.node_count), PRODUCTION_TIMEOUTS)
            }
            None if needs_network => return,
            None => Cluster::start_with(self.node_count, PRODUCTION_TIMEOUTS),
        };
        let (is_bursting, should_stop, started) =
            (&AtomicBool::new(false), &AtomicBool::new(false), Instant::now());
        let recorder = Recorder {
            nodes: addresses(&cluster),
            level: self.level,
            seed,
            started,
            is_bursting,
            should_stop,
        };
        let mut rng = Rng::new(seed);
        let schedule: Vec<_> = (0..rounds).flat_map(|_| rng.shuffled(self.faults.to_vec())).collect();
        let reports = thread::scope(|scope| {
            let workloads = [
                scope.spawn(|| recorder.run(&append::ListAppend)),
                scope.spawn(|| recorder.run(&bank::Bank)),
                scope.spawn(|| recorder.run(&counter::Counter { with_scripts: false })),
                scope.spawn(|| recorder.run(&counter::Counter { with_scripts: true })),
            ];
            // If a node fails to recover, the loop below panics. Catch the panic, so that the clients are
            // still stopped. Otherwise `thread::scope` would wait for them forever.
            let injection_result = panic::catch_unwind(AssertUnwindSafe(|| {
                for (fault, duration_ms) in schedule {
                    network
                        .iter()
                        .filter(|_| self.datacenter_size.is_some())
                        .for_each(|network| crate::datacenters::connect(network, 3));
                    thread::sleep(FAULT_FREE_TIME);
                    let shuffled_nodes = rng.shuffled((0..self.node_count).collect());
                    println!(
                        "seed {seed}, {:.2?}: {fault:?} for {duration_ms} ms, nodes {shuffled_nodes:?}",
                        started.elapsed()
                    );
                    is_bursting.store(true, Ordering::Relaxed);
                    thread::sleep(BURST_TIME);
                    inject(fault, &shuffled_nodes, &mut cluster, network.as_ref());
                    is_bursting.store(false, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(duration_ms));
                    revert(fault, &mut cluster.nodes[shuffled_nodes[0]], network.as_ref());
                    cluster.wait_until_ready();
                }
                thread::sleep(FAULT_FREE_TIME);
            }));
            should_stop.store(true, Ordering::Relaxed);
            injection_result.unwrap_or_else(|cause| panic::resume_unwind(cause));
            workloads.map(|workload| workload.join().unwrap())
        });
        let failures: Vec<String> =
            reports.iter().flat_map(|report| report.evaluate(self.permitted_anomalies)).collect();
        assert!(failures.is_empty(), "seed {seed}: {failures:#?}");
    }
}

/// Injects `fault`. `shuffled_nodes` lists all nodes in random order. A partition separates the first two
/// nodes from the rest. Every other fault leaves the first node down or frozen.
fn inject(fault: Fault, shuffled_nodes: &[usize], cluster: &mut Cluster, network: Option<&Network>) {
    let victim = shuffled_nodes[0];
    match fault {
        Kill => cluster.nodes[victim].kill(),
        Restart => assert!(cluster.nodes[victim].terminate().success()),
        Freeze => cluster.nodes[victim].freeze(),
        KillAll => {
            // `kill` waits for the process to exit, so the nodes die one after another. Freeze all of them
            // first, so that none can react to the death of another.
            cluster.nodes.iter().for_each(Node::freeze);
            cluster.nodes.iter_mut().for_each(Node::kill);
            for node in &shuffled_nodes[1..] {
                cluster.nodes[*node].restart();
            }
        }
        Partition => network.unwrap().cut(&shuffled_nodes[..2], &shuffled_nodes[2..]),
    }
}

fn revert(fault: Fault, victim: &mut Node, network: Option<&Network>) {
    match fault {
        Kill | Restart | KillAll => victim.restart(),
        Freeze => victim.thaw(),
        Partition => network.unwrap().heal(),
    }
}

#[test]
fn histories_at_strict_quorum_are_serializable_despite_crashes() {
    STRICT_CRASHES.run(1, 1);
}

#[test]
fn histories_at_strict_quorum_are_serializable_despite_crashes_and_partitions() {
    STRICT_PARTITIONS.run(1, 1);
}

#[test]
fn histories_at_sloppy_quorum_are_serializable_while_one_node_at_a_time_fails() {
    SLOPPY_SINGLE_FAULTS.run(1, 1);
}

#[test]
#[ignore = "long: make nightly"]
fn long_histories_are_serializable() {
    for scenario in [STRICT_CRASHES, STRICT_PARTITIONS, SLOPPY_SINGLE_FAULTS] {
        scenario.run(2, LONG_RUN_ROUNDS);
    }
}

#[test]
fn histories_at_strict_quorum_are_serializable_across_datacenters() {
    Scenario { node_count: 6, datacenter_size: Some(3), ..STRICT_PARTITIONS }.run(1, 1);
}
