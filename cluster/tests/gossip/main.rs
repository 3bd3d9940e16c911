//! Tests of how gossip detects failures and spreads state, in simulated clusters of 10 and 50 nodes. A
//! failing test prints its random seed, and `GYRE_SEED=n` runs only that seed. For measurements of larger
//! clusters, run `cargo run --release -p gyre-cluster --example gossip_figures`.

#![expect(clippy::indexing_slicing, reason = "test code, where a panic is a test failure")]

mod world;

use gyre_cluster::gossip::{GossipSettings, Liveness, TopologyFingerprint};
use gyre_cluster::time::MonoMicros;
use world::{Verdict, World};

/// The number of random seeds with which each test runs.
const SEED_COUNT: u64 = 5;

/// Runs `check` on clusters of 10 and 50 nodes, with several random seeds. Each cluster first runs for
/// `warmup_ms` of simulated time.
fn for_each_cluster(warmup_ms: u64, check: impl Fn(&mut World) + std::panic::RefUnwindSafe) {
    let chosen_seed = std::env::var("GYRE_SEED").ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = chosen_seed.map_or(0..SEED_COUNT, |seed| seed..seed + 1);
    for (node_count, seed) in
        [10, 50].into_iter().flat_map(|node_count| seeds.clone().map(move |seed| (node_count, seed)))
    {
        let outcome = std::panic::catch_unwind(|| {
            let mut world = World::new(node_count, seed, GossipSettings::default());
            world.run_for_ms(warmup_ms);
            check(&mut world);
        });
        if let Err(panic) = outcome {
            eprintln!("the test failed with {node_count} nodes and GYRE_SEED={seed}");
            std::panic::resume_unwind(panic);
        }
    }
}

/// Whether the node `observer` considers the node `peer` to be up.
fn is_up(world: &World, observer: usize, peer: usize) -> bool {
    // The time affects only the suspicion level in the view, not the liveness.
    let view = world.gossip(observer).peer(world.id(peer), gyre_cluster::time::MonoMicros(0));
    observer == peer || view.is_some_and(|view| view.liveness == Liveness::Up)
}

/// All ordered pairs of distinct nodes.
fn pairs(world: &World) -> impl Iterator<Item = (usize, usize)> + use<> {
    let node_count = world.node_count();
    (0..node_count).flat_map(move |a| (0..node_count).map(move |b| (a, b))).filter(|(a, b)| a != b)
}

/// Every occasion so far on which a node has marked a peer down.
fn down_verdicts(world: &World) -> Vec<Verdict> {
    world.verdicts.iter().copied().filter(|verdict| !verdict.is_up).collect()
}

#[test]
fn nodes_that_start_together_mark_each_other_up_within_seconds() {
    for_each_cluster(8_000, |world| {
        assert!(pairs(world).all(|(a, b)| is_up(world, a, b)));
        assert!(pairs(world).all(|(a, b)| {
            let view = world.gossip(a).peer(world.id(b), MonoMicros(world.now_us())).unwrap();
            view.node_state.is_some()
        }));
    });
}

#[test]
fn every_node_detects_the_crash_of_a_peer_after_17_to_27_seconds() {
    for_each_cluster(120_000, |world| {
        world.run_for_random_offset();
        let (crashed, crashed_at_us) = (world.random_node(), world.now_us());
        world.crash(crashed);
        world.run_for_ms(30_000);
        let verdicts = down_verdicts(world);
        assert_eq!(verdicts.len(), world.node_count() - 1, "each surviving node marks one peer down");
        for verdict in verdicts {
            assert_eq!(verdict.peer, crashed);
            let after_ms = (verdict.at_us - crashed_at_us) / 1_000;
            assert!((17_000..27_000).contains(&after_ms), "detected after {after_ms} ms");
        }
    });
}

#[test]
fn a_crashed_node_is_marked_up_again_within_seconds_of_its_restart() {
    for_each_cluster(60_000, |world| {
        let crashed = world.random_node();
        world.crash(crashed);
        world.run_for_ms(60_000);
        assert!(pairs(world).filter(|(_, b)| *b == crashed).all(|(a, b)| !is_up(world, a, b)));
        world.restart(crashed);
        world.run_for_ms(8_000);
        assert!(pairs(world).all(|(a, b)| is_up(world, a, b)));
    });
}

#[test]
fn a_restarted_node_does_not_consider_an_already_crashed_peer_to_be_up() {
    for_each_cluster(60_000, |world| {
        let (crashed, restarted) = (0, 1);
        world.crash(crashed);
        world.run_for_ms(60_000);
        world.crash(restarted);
        world.restart(restarted);
        let verdict_count = world.verdicts.len();
        world.run_for_ms(60_000);
        let verdicts = &world.verdicts[verdict_count..];
        assert!(!verdicts.iter().any(|verdict| verdict.observer == restarted && verdict.peer == crashed));
        assert!(
            pairs(world)
                .filter(|(_, b)| *b != crashed)
                .filter(|(a, _)| *a != crashed)
                .all(|(a, b)| is_up(world, a, b))
        );
    });
}

#[test]
fn a_node_that_was_paused_for_a_minute_is_marked_up_again_and_marks_no_peer_down() {
    for_each_cluster(60_000, |world| {
        let paused = world.random_node();
        world.pause(paused, 60_000);
        world.run_for_ms(59_000);
        assert_eq!(down_verdicts(world).len(), world.node_count() - 1, "all peers have marked the node down");
        world.run_for_ms(9_000);
        assert!(pairs(world).all(|(a, b)| is_up(world, a, b)));
        assert!(down_verdicts(world).iter().all(|verdict| verdict.observer != paused));
    });
}

#[test]
fn nodes_on_opposite_sides_of_a_partition_consider_each_other_down_until_it_heals() {
    for_each_cluster(60_000, |world| {
        let half = world.node_count() / 2;
        world.partition(|node| node < half);
        world.run_for_ms(60_000);
        assert!(pairs(world).all(|(a, b)| is_up(world, a, b) == ((a < half) == (b < half))));
        world.partition(|_| false);
        world.run_for_ms(10_000);
        assert!(pairs(world).all(|(a, b)| is_up(world, a, b)));
    });
}

#[test]
fn no_node_is_marked_down_when_twenty_percent_of_messages_are_lost() {
    for_each_cluster(20_000, |world| {
        world.loss_per_mille = 200;
        world.run_for_ms(300_000);
        assert_eq!(down_verdicts(world), []);
    });
}

#[test]
fn a_change_in_the_state_of_one_node_reaches_all_nodes_within_six_seconds() {
    for_each_cluster(20_000, |world| {
        for _ in 0..5 {
            world.run_for_random_offset();
            let node = world.random_node();
            let change = world.change_state(node);
            world.run_for_ms(10_000);
            let delays_us =
                world.propagation_delays_us(change).expect("the change reaches all nodes in ten seconds");
            assert!(delays_us[delays_us.len() - 1] < 6_000_000, "{delays_us:?}");
        }
    });
}

#[test]
fn a_new_topology_reaches_all_nodes() {
    for_each_cluster(20_000, |world| {
        let old_fingerprint = TopologyFingerprint::of(world.topology(0));
        let mut new_topology = world.topology(0).clone();
        new_topology.plan.epoch += 1;
        world.install_topology(0, new_topology.clone());
        world.run_for_ms(10_000);
        assert_ne!(TopologyFingerprint::of(&new_topology), old_fingerprint);
        assert!((0..world.node_count()).all(|node| *world.topology(node) == new_topology));
    });
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = World::new(20, seed, GossipSettings::default());
        world.loss_per_mille = 100;
        world.run_for_ms(30_000);
        world.crash(3);
        world.run_for_ms(30_000);
        (world.verdicts.clone(), world.take_sent_bytes())
    };
    assert!(run(1) == run(1));
    assert!(run(1) != run(2));
}
