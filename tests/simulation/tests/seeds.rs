//! Runs the simulation with a fixed set of random seeds, all of which must pass. Also checks that the same
//! seed always produces the same run. The slow tests run only in `make nightly`.

use std::ops::Range;

use gyre_simulation::{
    SeedFailure, SimulationOptions, SimulationReport, Trace, replay_command, run_crash_scenario,
    run_freeze_scenario, run_partition_scenario, run_scale_out_scenario, run_seed, run_seeds,
};

/// The number of simulations that run in parallel. It equals the number of CPU cores in CI.
const THREADS: usize = 2;

/// Unwraps a result. On failure, panics with the command that replays the seed.
fn expect_pass(
    result: Result<SimulationReport, SeedFailure>,
    options: SimulationOptions,
) -> SimulationReport {
    result.unwrap_or_else(|SeedFailure { seed, message }| {
        panic!("seed {seed} failed: {message}\nto reproduce: {}", replay_command(seed, options))
    })
}

#[test]
fn simulations_with_two_hundred_different_seeds_pass() {
    let options = SimulationOptions::default();
    let report = expect_pass(run_seeds(0..200, options, THREADS), options);
    println!("{report}");
    // Check that the runs included enough operations and faults. Without them, passing would prove nothing.
    assert!(report.done > 200_000 && report.faults_injected > 1_000 && report.crashes > 500, "{report}");
    assert!(
        report.batches_lost > 100 && report.stores_failed > 20 && report.peers_marked_down > 50,
        "{report}"
    );
    assert!(report.disks_filled > 20, "{report}");
    assert!(report.hints_replayed > 1_000 && report.keys_checked_after_handoff > 1_000, "{report}");
    assert!(report.repair_sessions > 20_000 && report.rows_repaired > 1_000, "{report}");
    assert!(report.flushes_acknowledged > 300, "{report}");
}

#[test]
fn the_executor_is_deterministic() {
    let options = SimulationOptions { has_transactions: true, ..SimulationOptions::default() };
    let hash = |seed| expect_pass(run_seed(seed, options), options).hash;
    (0..6).for_each(|seed| assert_eq!(hash(seed), hash(seed), "seed {seed}"));
}

#[test]
fn tracing_does_not_change_a_run() {
    let options = SimulationOptions { has_transactions: true, ..SimulationOptions::default() };
    let trace = Trace { period_seconds: (0.0, f64::INFINITY), print_line: |line| drop(line.to_string()) };
    let hash = |seed, options| expect_pass(run_seed(seed, options), options).hash;
    for seed in 0..4 {
        let traced_hash = hash(seed, SimulationOptions { trace: Some(trace), ..options });
        assert_eq!(traced_hash, hash(seed, options), "seed {seed}");
    }
}

#[test]
fn the_same_seed_produces_the_same_events() {
    let hash = |seed| run_seed(seed, SimulationOptions::default()).map(|report| report.hash);
    let hash_pairs: Vec<_> = (300..330).map(|seed| (hash(seed), hash(seed))).collect();
    assert!(hash_pairs.iter().all(|(first, second)| first == second && first.is_ok()), "{hash_pairs:?}");
    let mut hashes: Vec<u64> = hash_pairs.into_iter().flat_map(|(first, _)| first).collect();
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(hashes.len(), 30, "different seeds must produce different event hashes");
}

#[test]
#[ignore = "long: make nightly"]
fn runs_of_four_simulated_hours_pass() {
    let options = SimulationOptions { hours: Some(4.0), ..SimulationOptions::default() };
    expect_pass(run_seeds(0..4, options, THREADS), options);
}

/// Nodes are down for 2, 4, 80 and 200 hours, and `tombstone-grace` is 72 hours. To shorten the run, all
/// these times are divided by 120.
#[test]
#[ignore = "long: make nightly"]
fn tombstones_are_purged_without_resurrecting_data() {
    run_tombstone_gc(0..2);
}

#[test]
#[ignore = "long: make nightly"]
fn tombstones_are_purged_without_resurrecting_data_across_many_seeds() {
    run_tombstone_gc(2..20);
}

fn run_tombstone_gc(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let options = SimulationOptions { has_tombstone_gc: true, ..SimulationOptions::default() };
    let report = expect_pass(run_seeds(seeds, options, THREADS), options);
    println!("{report}");
    // A node that tombstone GC has stopped waiting for (an expired member) must rejoin without its data. Not
    // every long outage leads to that, so in some runs no member rejoins.
    assert!(
        report.keys_purged > 500 * seed_count
            && (seed_count < 10 || report.members_rejoined * 2 > seed_count),
        "{report}"
    );
}

/// Nodes keep joining, leaving and changing their number of vnodes.
#[test]
fn no_acknowledged_write_is_lost_while_the_ring_changes() {
    let options = SimulationOptions { has_ring_changes: true, ..SimulationOptions::default() };
    let report = expect_pass(run_seeds(0..12, options, THREADS), options);
    println!("{report}");
    assert!(report.ring_decisions > 80 && report.done > 40_000, "{report}");
}

/// No client-side cache entry stays stale for longer than `tracking-staleness-ms`.
#[test]
fn client_side_cache_staleness_is_bounded() {
    let options = SimulationOptions { has_client_caching: true, ..SimulationOptions::default() };
    let report = expect_pass(run_seeds(0..40, options, THREADS), options);
    println!("{report}");
    assert!(report.cache_entries > 10_000 && report.invalidations > 5_000, "{report}");
}

/// Transactions transfer money between accounts, and move jobs between lists. No client may ever observe that
/// money or a job is duplicated or missing.
#[test]
fn transactions_are_atomic_under_any_fault() {
    let options = SimulationOptions { has_transactions: true, ..SimulationOptions::default() };
    let report = expect_pass(run_seeds(0..30, options, THREADS), options);
    println!("{report}");
    let [committed, rejected, outcome_unknown] = report.transaction_outcomes;
    // The number of transactions that cannot reach a quorum depends only on the faults.
    let failed = rejected - report.transactions_without_quorum + outcome_unknown;
    assert!(committed > 30_000 && failed < committed / 40, "{failed} failed: {report}");
    assert!(report.requests_forwarded > 5_000 && report.large_collection_reads > 100, "{report}");
    assert!(report.remote_key_calls > 100 && report.applied_chunks > 100, "{report}");
}

/// In these seeds, ring transitions follow each other while one node at a time is killed or paused. Such runs
/// check the latency bound and the order of the jobs.
#[test]
fn a_single_fault_during_a_ring_transition_neither_stalls_nor_reorders_commands() {
    let options = SimulationOptions { has_transactions: true, ..SimulationOptions::default() };
    for seed in [168, 454, 2_688, 7_570] {
        let report = expect_pass(run_seed(seed, options), options);
        assert!(report.ring_decisions >= 6 && report.faults_injected >= 4, "{report}");
    }
}

#[test]
#[ignore = "long: make nightly"]
fn ten_nodes_join_a_cluster_of_fifty_despite_a_partition_during_the_transition() {
    let report = run_scale_out_scenario(0, 60, None)
        .unwrap_or_else(|failure| panic!("seed 0 failed: {}", failure.message));
    println!("{report}");
    assert!(report.node_counts == (50, 10) && report.run.done > 10_000, "{report}");
    // `paxos_messages` is the mean number of Paxos messages per node. A ring transition has two steps, and to
    // decide each step, Paxos sends every owner two requests and one notification. The limit leaves room for
    // competing proposals.
    assert!(report.paxos_messages < 40.0 && report.transition_seconds < 300, "{report}");
}

#[test]
#[ignore = "long: make nightly"]
fn simulations_of_a_cluster_of_100_nodes_pass() {
    let options = SimulationOptions { nodes: Some(100), ..SimulationOptions::default() };
    expect_pass(run_seeds(0..2, options, THREADS), options);
}

#[test]
fn a_frozen_node_or_link_delays_operations_on_other_nodes_by_less_than_one_and_a_half_seconds() {
    for (seed, nodes) in (0..12).zip([3, 3, 5, 4].into_iter().cycle()) {
        let report = run_freeze_scenario(seed, nodes, None)
            .unwrap_or_else(|failure| panic!("seed {seed} failed: {}", failure.message));
        println!("{nodes} nodes, seed {seed}: {report}");
        assert!(
            report.freezes > 5 && report.succeeded > 10_000 && report.failed_at_freeze_start > 0,
            "{report}"
        );
    }
}

#[test]
#[ignore = "long: make nightly"]
fn reads_see_acknowledged_writes_while_nodes_crash_two_at_a_time() {
    let (mut stale_reads, mut reads) = (0, 0);
    for seed in 0..4 {
        let report = run_crash_scenario(seed, 5, None)
            .unwrap_or_else(|failure| panic!("seed {seed} failed: {}", failure.message));
        println!("{report}");
        assert!(report.crashes >= 5, "{report}");
        (stale_reads, reads) = (stale_reads + report.stale_reads, reads + report.reads);
    }
    assert!(reads > 50_000 && stale_reads == 0, "{stale_reads} of {reads} reads were stale");
}

#[test]
fn both_sides_of_a_partition_serve_requests_and_converge_after_it_heals() {
    for seed in 0..3 {
        let report = run_partition_scenario(seed, 50, None)
            .unwrap_or_else(|failure| panic!("seed {seed} failed: {}", failure.message));
        println!("{report}");
        assert!(
            report.halves.iter().all(|half| half.done > 5_000),
            "both halves must serve requests: {report}"
        );
        assert!(
            report.contended_strings > 50 && report.discarded_writes > 0 && report.contended_counters > 20,
            "{report}"
        );
    }
}

#[test]
fn datacenters_converge_and_global_quorums_are_serializable_under_any_fault() {
    let options = SimulationOptions { has_datacenters: true, ..SimulationOptions::default() };
    let report = expect_pass(run_seeds(0..12, options, THREADS), options);
    assert!(report.transaction_outcomes[0] > 5_000, "{report}");
}

/// In these seeds, a gateway holds a write whose dependency is still queued when the link fails, and the outage
/// lasts longer than the gateway's timeouts.
#[test]
fn an_outage_does_not_make_a_gateway_commit_writes_without_their_dependencies() {
    let options = SimulationOptions { has_datacenters: true, ..SimulationOptions::default() };
    for seed in [40, 136, 184, 256, 296] {
        expect_pass(run_seeds(seed..seed + 1, options, 1), options);
    }
}

/// In this seed, the queues overflow, and two workers of a gateway hold writes that depend on the gap.
#[test]
fn the_workers_of_a_gateway_wait_for_a_gap_only_once() {
    let options = SimulationOptions { has_datacenters: true, ..SimulationOptions::default() };
    expect_pass(run_seeds(380..381, options, 1), options);
}

/// In seed 4, the shipping queues overflow.
#[test]
#[ignore = "long: make nightly"]
fn datacenters_serve_without_errors_through_an_outage_of_an_hour() {
    let options =
        SimulationOptions { has_datacenters: true, hours: Some(1.0), ..SimulationOptions::default() };
    for seed in [0, 4] {
        expect_pass(run_seeds(seed..seed + 1, options, THREADS), options);
    }
}

#[test]
fn ordinary_seeds_that_once_failed_pass() {
    let options = SimulationOptions::default();
    let seeds = [
        8_022,  // A resent write found the disk full, and was reported as having had no effect.
        17_874, // Read repair of a paged list pulled from eight hint holders, one after the other.
        19_177, // A node dropped its vote, and then accepted a delayed proposal for the same record.
        19_872, // A checkpoint after a failed commit made the pages skip a commit of the next process.
    ];
    for seed in seeds {
        expect_pass(run_seeds(seed..seed + 1, options, 1), options);
    }
}

/// An increment made a hidden sibling cell visible again, but not on a replica that had been rebuilt without it.
#[test]
fn a_tombstone_gc_seed_that_once_failed_passes() {
    run_tombstone_gc(11..12);
}

#[test]
fn transaction_seeds_that_once_failed_pass() {
    let options = SimulationOptions { has_transactions: true, ..SimulationOptions::default() };
    let seeds = [
        1_185,  // A transaction gave up while it was waiting for older ones.
        7_587,  // The retries of a read-modify-write overflowed the stack.
        9_420,  // A read gave up while a committed transaction was being applied.
        9_623,  // A transaction yielded in a busy loop.
        13_017, // A resumed node honored an old priority claim.
        13_947, // A bulk write starved.
        17_370, // A read kept waiting for a frozen replica.
        17_627, // A read kept counting on a dead replica.
    ];
    for seed in seeds {
        expect_pass(run_seeds(seed..seed + 1, options, 1), options);
    }
}
