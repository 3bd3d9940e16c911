//! The seeds that every commit must pass, and a test that each seed is deterministic.

use std::ops::Range;

use gyre_simulation::{
    Failure, Options, Report, crash, freeze, grow, replay_command, run_seed, run_seeds, split,
};

/// The number of cores in CI.
const THREADS: usize = 2;

/// Unwraps a result. On failure, prints the command that replays the seed.
fn expect(result: Result<Report, Failure>, options: Options) -> Report {
    result.unwrap_or_else(|Failure { seed, what }| {
        panic!("seed {seed} failed: {what}\nto reproduce: {}", replay_command(seed, options))
    })
}

#[test]
fn two_hundred_seeds_hold() {
    let options = Options::default();
    let report = expect(run_seeds(0..200, options, THREADS, |_, _| ()), options);
    println!("{report}");
    // Coverage checks: a run without faults or work proves nothing.
    assert!(report.done > 200_000 && report.strikes > 1_000 && report.stops > 500, "{report}");
    assert!(report.batches_lost > 100 && report.poisoned > 20 && report.suspicions > 50, "{report}");
    assert!(report.fillings > 20, "{report}");
    assert!(report.replayed > 1_000 && report.owed > 1_000, "{report}");
    assert!(report.exchanges > 20_000 && report.exchanged > 1_000, "{report}");
    assert!(report.flushed > 300, "{report}");
}

#[test]
fn one_seed_is_one_history() {
    let hash = |seed| run_seed(seed, Options::default()).map(|report| report.hash);
    let twice: Vec<_> = (300..330).map(|seed| (hash(seed), hash(seed))).collect();
    assert!(twice.iter().all(|(first, second)| first == second && first.is_ok()), "{twice:?}");
    let mut all: Vec<u64> = twice.into_iter().flat_map(|(first, _)| first).collect();
    all.dedup();
    assert_eq!(all.len(), 30, "different seeds must have different hashes");
}

#[test]
fn hours_hold() {
    let options = Options { hours: Some(4.0), ..Options::default() };
    expect(run_seeds(0..4, options, THREADS, |_, _| ()), options);
}

/// Nodes are down for 2, 4, 80 and 200 hours with a grace period of 72 hours, all scaled down by 120.
#[test]
fn deletions_are_forgotten_and_stay_deleted() {
    purge(0..2);
}

#[test]
#[ignore = "long: make nightly"]
fn deletions_stay_deleted_in_many_clusters() {
    purge(2..20);
}

fn purge(seeds: Range<u64>) {
    let number = seeds.end - seeds.start;
    let options = Options { is_purging: true, ..Options::default() };
    let report = expect(run_seeds(seeds, options, THREADS, |_, _| ()), options);
    println!("{report}");
    // A long outage does not always expire the member, so some seeds have no expired member.
    assert!(report.purged > 500 * number && (number < 10 || report.lapses * 2 > number), "{report}");
}

/// Nodes keep joining, leaving and changing weight.
#[test]
fn nothing_is_lost_while_the_ring_changes() {
    let options = Options { is_changing: true, ..Options::default() };
    let report = expect(run_seeds(0..12, options, THREADS, |_, _| ()), options);
    println!("{report}");
    assert!(report.ring_changes > 80 && report.done > 40_000, "{report}");
}

/// No client-side cache entry stays stale for longer than the bound.
#[test]
fn what_clients_keep_is_never_old() {
    let options = Options { is_tracking: true, ..Options::default() };
    let report = expect(run_seeds(0..40, options, THREADS, |_, _| ()), options);
    println!("{report}");
    assert!(report.copies > 10_000 && report.copies_dropped > 5_000, "{report}");
}

/// Money and jobs move between keys, and no client ever observes one duplicated or missing.
#[test]
fn transactions_are_whole_whatever_fails() {
    let options = Options { is_transacting: true, ..Options::default() };
    let report = expect(run_seeds(0..30, options, THREADS, |_, _| ()), options);
    println!("{report}");
    let [committed, refused, in_doubt] = report.transactions;
    assert!(committed > 30_000 && refused + in_doubt < committed / 4, "{report}");
}

#[test]
fn ten_nodes_join_fifty_and_the_network_splits_while_the_ring_passes_to_them() {
    let report = grow(0, 60).unwrap_or_else(|failure| panic!("seed 0 failed: {}", failure.what));
    println!("{report}");
    assert!(report.nodes == (50, 10) && report.run.done > 10_000, "{report}");
    // Each of the two steps sends every owner two requests and one notification, and some proposals collide.
    assert!(report.decide_messages < 40.0 && report.seconds < 300, "{report}");
}

#[test]
fn a_large_cluster_holds() {
    let options = Options { nodes: Some(100), ..Options::default() };
    expect(run_seeds(0..2, options, THREADS, |_, _| ()), options);
}

#[test]
fn a_node_or_a_link_that_freezes_costs_the_others_a_second() {
    for (seed, nodes) in (0..12).zip([3, 3, 5, 4].into_iter().cycle()) {
        let report =
            freeze(seed, nodes).unwrap_or_else(|failure| panic!("seed {seed} failed: {}", failure.what));
        println!("{nodes} nodes, seed {seed}: {report}");
        assert!(report.freezes > 5 && report.done > 10_000 && report.failed_at_first > 0, "{report}");
        assert!(report.failed_otherwise.is_empty(), "{report}");
        // At most one second, except for an operation whose key is locked by another stalled operation.
        assert!(report.longest < 1_500_000, "{report}");
    }
}

#[test]
fn what_was_acknowledged_is_seen_while_nodes_crash_two_at_a_time() {
    let (mut stale, mut reads) = (0, 0);
    for seed in 0..4 {
        let report = crash(seed, 5).unwrap_or_else(|failure| panic!("seed {seed} failed: {}", failure.what));
        println!("{report}");
        assert!(report.crashes >= 5, "{report}");
        (stale, reads) = (stale + report.stale, reads + report.reads);
    }
    assert!(reads > 50_000 && stale == 0, "{stale} of {reads}");
}

#[test]
fn both_halves_of_fifty_nodes_serve_and_agree_when_they_meet_again() {
    for seed in 0..3 {
        let report = split(seed, 50).unwrap_or_else(|failure| panic!("seed {seed} failed: {}", failure.what));
        println!("{report}");
        for half in report.halves {
            assert!(half.done > 5_000, "both halves must serve requests: {report}");
            assert_eq!(half.failed_later, 0, "no operation may fail once the partition is detected: {report}");
        }
        assert!(report.contended > 50 && report.discarded > 0 && report.counters > 20, "{report}");
        assert_eq!(report.run.before_reads.different, 0, "hinted handoff alone must make the replicas converge: {report}");
    }
}
