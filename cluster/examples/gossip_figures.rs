//! Simulates gossip to produce the measurements that `docs/performance.md` reports.
//!
//! `cargo run --release -p gyre-cluster --example gossip_figures -- NODES [MEASUREMENT…]` prints the results
//! of the named measurements. By default it runs all of them except `threshold`.
//!
//! - `loss`: the amount of gossip traffic, and the number of *false suspicions* (cases in which a node marks
//!   a live peer as down), at several rates of message loss. `loss:PERCENT:SECONDS` measures one loss rate
//!   for the given duration.
//! - `spread`: how long a change to one node's state takes to reach the other nodes.
//! - `crash`: how long the other nodes take to detect a crash.
//! - `threshold`: false suspicions and crash detection times for several thresholds of the failure detector.
//!
//! Each simulated cluster is a [`World`], which records a *verdict* whenever a node marks a peer as up or
//! down. The clusters use the random seeds 1, 2, and so on. The output names the seeds that were used.

#![expect(
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a measurement tool with no untrusted input"
)]

#[path = "../tests/gossip/world.rs"]
#[allow(dead_code, reason = "the gossip tests use the parts of this module that the example does not")]
mod world;

use std::time::Instant;

use gyre_cluster::gossip::GossipSettings;
use gyre_cluster::time::MonoMicros;
use world::World;

/// Simulation parameters for one cluster size.
struct Scenario {
    node_count: usize,
    /// Number of simulated clusters, each with its own random seed, starting at 1.
    cluster_count: u64,
    /// Warm-up time before measuring, in seconds.
    warmup_s: u64,
    /// Message loss rates at which false suspicions are counted, in percent.
    loss_percents: Vec<u64>,
    /// Run time at each loss rate, in seconds.
    run_per_loss_rate_s: u64,
    /// Run time without message loss after the last loss rate, in seconds. Message loss raises the mean
    /// interval between heartbeats that each failure detector has observed, and this time lets that mean
    /// return to normal before the next measurement.
    recovery_s: u64,
    /// Number of state changes whose propagation is measured in each cluster.
    change_count: usize,
    /// Time allowed for each change to reach all nodes, in seconds.
    propagation_wait_s: u64,
    /// Number of nodes that crash simultaneously in each cluster.
    crash_count: usize,
    /// Time for which the surviving nodes are observed after the crash, in seconds.
    crash_observation_s: u64,
}

impl Scenario {
    fn for_cluster_size(node_count: usize) -> Scenario {
        let all_loss_percents = &[1, 5, 20];
        let (cluster_count, loss_percents, run_per_loss_rate_s): (u64, &[u64], u64) = match node_count {
            0..=20 => (50, all_loss_percents, 3_600),
            21..=200 => (20, all_loss_percents, 3_600),
            201..=2_000 => (1, all_loss_percents, 600),
            _ => (1, &[20], 30),
        };
        let is_large = node_count > 2_000;
        Scenario {
            node_count,
            cluster_count,
            warmup_s: if is_large { 30 } else { 150 },
            loss_percents: loss_percents.to_vec(),
            run_per_loss_rate_s,
            recovery_s: if is_large { 0 } else { 150 },
            change_count: if is_large { 2 } else { 10 },
            propagation_wait_s: if is_large { 10 } else { 20 },
            crash_count: if node_count > 200 { 10 } else { 1 },
            crash_observation_s: if is_large { 80 } else { 60 },
        }
    }

    fn warmed_up_world(&self, seed: u64, settings: GossipSettings) -> World {
        let mut world = World::new(self.node_count, seed, settings);
        world.run_for_ms(self.warmup_s * 1_000);
        world
    }

    /// Runs `measure` on `first_world`, the cluster with random seed 1, and then on a new, warmed-up cluster
    /// for each remaining seed.
    fn for_each_cluster(&self, first_world: &mut World, mut measure: impl FnMut(&mut World)) {
        measure(first_world);
        (2..=self.cluster_count)
            .for_each(|seed| measure(&mut self.warmed_up_world(seed, GossipSettings::default())));
    }
}

fn main() {
    let mut args = std::env::args().skip(1);
    let Some(node_count) = args.next().and_then(|text| text.parse().ok()) else {
        eprintln!("usage: gossip_figures NODES [loss] [spread] [crash] [threshold]");
        return;
    };
    let measurements: Vec<String> = args.collect();
    let is_selected = |measurement: &str| {
        measurements.iter().any(|arg| arg.split(':').next() == Some(measurement))
            || (measurements.is_empty() && measurement != "threshold")
    };
    let (mut scenario, started) = (Scenario::for_cluster_size(node_count), Instant::now());
    let custom_loss =
        measurements.iter().find_map(|measurement| measurement.strip_prefix("loss:")?.split_once(':'));
    if let Some((percent, seconds)) = custom_loss.and_then(|(p, s)| Some((p.parse().ok()?, s.parse().ok()?)))
    {
        (scenario.loss_percents, scenario.run_per_loss_rate_s) = (vec![percent], seconds);
    }
    println!("{node_count} nodes, random seeds 1 to {}", scenario.cluster_count);
    let mut world = scenario.warmed_up_world(1, GossipSettings::default());
    println!("({:.0} s of real time to warm up)", started.elapsed().as_secs_f64());
    if is_selected("spread") {
        measure_propagation(&scenario, &mut world);
    }
    if is_selected("loss") {
        measure_loss(&scenario, &mut world);
    }
    if is_selected("crash") {
        measure_crash_detection(&scenario, &mut world);
    }
    if is_selected("threshold") {
        compare_thresholds(&scenario);
    }
    println!("({:.0} s of real time)", started.elapsed().as_secs_f64());
}

/// Measures false suspicions and traffic at several loss rates, with all nodes up.
fn measure_loss(scenario: &Scenario, world: &mut World) {
    for percent in &scenario.loss_percents {
        world.loss_per_mille = percent * 10;
        world.verdicts.clear();
        world.take_sent_bytes();
        let started = Instant::now();
        world.run_for_ms(scenario.run_per_loss_rate_s * 1_000);
        let real_s = started.elapsed().as_secs_f64();
        let sent_bytes = world.take_sent_bytes();
        let (total_bytes, busiest_node_bytes) =
            (sent_bytes.iter().sum::<u64>(), sent_bytes.iter().max().copied().unwrap_or(0));
        let per_s = |bytes: u64| bytes / scenario.run_per_loss_rate_s;
        let false_suspicions = world.verdicts.iter().filter(|verdict| !verdict.is_up).count();
        println!(
            "{percent} % message loss for {} s: {false_suspicions} false suspicions; \
             {} bytes sent per node per second ({} by the busiest node), longest message {} bytes; \
             {:.1} µs of CPU per node per second",
            scenario.run_per_loss_rate_s,
            per_s(total_bytes / scenario.node_count as u64),
            per_s(busiest_node_bytes),
            world.longest_message_bytes,
            real_s * 1e6 / (scenario.run_per_loss_rate_s as f64 * scenario.node_count as f64),
        );
        println!("  phi values at the end, on a sample of the nodes: {}", summarize(phi_values(world)));
    }
    world.loss_per_mille = 0;
    world.run_for_ms(scenario.recovery_s * 1_000);
}

/// Returns the current phi values of a sample of the nodes. A node has one phi value for each peer. The
/// higher the value, the more likely the node's failure detector considers the peer to be down.
fn phi_values(world: &World) -> Vec<f64> {
    let step = (world.node_count() / 100).max(1);
    let observers = (0..world.node_count()).step_by(step);
    observers
        .flat_map(|observer| {
            world.gossip(observer).peers(MonoMicros(world.now_us())).filter_map(|peer| peer.phi)
        })
        .collect()
}

/// Measures the number of gossip rounds needed for a state change to reach all nodes, without message loss. A
/// round takes one second.
fn measure_propagation(scenario: &Scenario, first_world: &mut World) {
    let (mut rounds_to_half, mut rounds_to_all) = (Vec::new(), Vec::new());
    scenario.for_each_cluster(first_world, |world| {
        for _ in 0..scenario.change_count {
            world.run_for_random_offset();
            let node = world.random_node();
            let change = world.change_state(node);
            world.run_for_ms(scenario.propagation_wait_s * 1_000);
            let delays_us = world.propagation_delays_us(change).expect("the change has reached all nodes");
            rounds_to_half.push(delays_us[delays_us.len() / 2] as f64 / 1e6);
            rounds_to_all.push(delays_us[delays_us.len() - 1] as f64 / 1e6);
        }
    });
    println!("rounds until a change reaches half of the nodes: {}", summarize(rounds_to_half));
    println!("rounds until a change reaches all nodes: {}", summarize(rounds_to_all));
}

/// Measures how many seconds each surviving node takes to detect a crash, without message loss.
fn measure_crash_detection(scenario: &Scenario, first_world: &mut World) {
    let (mut detection_times_s, mut undetected_total) = (Vec::new(), 0);
    scenario.for_each_cluster(first_world, |world| {
        let (times_s, undetected_count) = crash_and_observe(scenario, world);
        detection_times_s.extend(times_s);
        undetected_total += undetected_count;
    });
    println!("seconds until a surviving node detects a crash: {}", summarize(detection_times_s));
    println!("cases in which a surviving node did not detect a crash: {undetected_total}");
}

/// Crashes some nodes. Returns the detection time in seconds for each pair of survivor and crashed node, and
/// the number of pairs in which the survivor did not detect the crash.
fn crash_and_observe(scenario: &Scenario, world: &mut World) -> (Vec<f64>, usize) {
    world.run_for_random_offset();
    let mut crashed_nodes = Vec::new();
    while crashed_nodes.len() < scenario.crash_count {
        let node = world.random_node();
        if !crashed_nodes.contains(&node) {
            world.crash(node);
            crashed_nodes.push(node);
        }
    }
    let crashed_at_us = world.now_us();
    world.verdicts.clear();
    world.run_for_ms(scenario.crash_observation_s * 1_000);
    let down_verdicts: Vec<_> = world.verdicts.iter().filter(|verdict| !verdict.is_up).collect();
    let false_suspicions =
        down_verdicts.iter().filter(|verdict| !crashed_nodes.contains(&verdict.peer)).count();
    assert_eq!(false_suspicions, 0, "a live node was marked as down");
    let times_s: Vec<f64> =
        down_verdicts.iter().map(|verdict| (verdict.at_us - crashed_at_us) as f64 / 1e6).collect();
    let undetected_count = crashed_nodes.len() * (scenario.node_count - crashed_nodes.len()) - times_s.len();
    (times_s, undetected_count)
}

/// Compares several values of the phi threshold, above which the failure detector marks a peer as down. For
/// each value, counts the false suspicions under message loss, and measures how long crash detection takes.
fn compare_thresholds(scenario: &Scenario) {
    for phi_threshold in [1.0, 2.0, 3.0, 4.0, 5.0, 8.0, 12.0] {
        let settings = GossipSettings { phi_threshold, ..GossipSettings::default() };
        let mut world = scenario.warmed_up_world(1, settings);
        let mut false_suspicion_counts = Vec::new();
        for percent in &scenario.loss_percents {
            world.loss_per_mille = percent * 10;
            world.verdicts.clear();
            world.run_for_ms(scenario.run_per_loss_rate_s * 1_000);
            false_suspicion_counts.push(world.verdicts.iter().filter(|verdict| !verdict.is_up).count());
        }
        let mut times_s = Vec::new();
        for seed in 1..=scenario.cluster_count {
            let mut world = scenario.warmed_up_world(seed, settings);
            world.run_for_random_offset();
            let (crashed_at_us, crashed_node) = (world.now_us(), world.random_node());
            world.crash(crashed_node);
            world.verdicts.clear();
            world.run_for_ms(scenario.crash_observation_s * 1_000);
            let down_verdicts =
                world.verdicts.iter().filter(|verdict| !verdict.is_up && verdict.peer == crashed_node);
            times_s.extend(down_verdicts.map(|verdict| (verdict.at_us - crashed_at_us) as f64 / 1e6));
        }
        println!(
            "threshold {phi_threshold}: {false_suspicion_counts:?} false suspicions in {} s at {:?} % message loss; \
             seconds to detect a crash: {}",
            scenario.run_per_loss_rate_s,
            scenario.loss_percents,
            summarize(times_s)
        );
    }
}

/// Formats the mean, median, 99th percentile and maximum of `values`.
fn summarize(mut values: Vec<f64>) -> String {
    if values.is_empty() {
        return "none".into();
    }
    values.sort_unstable_by(f64::total_cmp);
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    let value_at = |quantile: f64| values[((values.len() - 1) as f64 * quantile).round() as usize];
    format!(
        "mean {mean:.2}, p50 {:.2}, p99 {:.2}, max {:.2} ({} values)",
        value_at(0.5),
        value_at(0.99),
        value_at(1.0),
        values.len()
    )
}
