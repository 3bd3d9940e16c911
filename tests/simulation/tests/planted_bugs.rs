//! Tests the simulation's checkers, which verify the cluster's invariants. A [`PlantedBug`] is a bug that is
//! planted on purpose, and the checkers must catch each one within a stated number of simulation runs. Each
//! run uses a different random seed.

use gyre_simulation::{PlantedBug, SeedFailure, SimulationOptions, run_seeds};

/// The number of simulations that run in parallel. It equals the number of CPU cores in CI.
const THREADS: usize = 2;

/// Each bug, with the maximum number of seeds that may be tried before it is caught. `docs/simulation.md`
/// lists how many seeds it actually takes to catch each one.
const SEED_LIMITS: [(PlantedBug, u64); 52] = [
    (PlantedBug::AckBeforeApply, 20),
    (PlantedBug::NoReadRepair, 30),
    (PlantedBug::LastArrivalWins, 10),
    (PlantedBug::ClockNotMerged, 20),
    (PlantedBug::StaleCache, 10),
    (PlantedBug::QuorumOffByOne, 20),
    (PlantedBug::HintLostInCrash, 400),
    (PlantedBug::HintDroppedEarly, 300),
    (PlantedBug::OwnClockTrusted, 2_000),
    (PlantedBug::ClockCeilingForgotten, 2_000),
    (PlantedBug::SweepAssignsVersions, 20),
    (PlantedBug::TreeMissesLeaf, 120),
    (PlantedBug::ChangesForgotten, 5),
    (PlantedBug::DirtyMarkLost, 20),
    (PlantedBug::PageLogLost, 100),
    (PlantedBug::PageContentLost, 100),
    (PlantedBug::ActorReused, 150),
    (PlantedBug::ContextTooWide, 20),
    (PlantedBug::ContextIgnored, 20),
    (PlantedBug::ForwardedTwice, 60),
    (PlantedBug::DeadlineIgnored, 400),
    (PlantedBug::PurgedByAge, 10),
    (PlantedBug::TombstonePurgedAlone, 5),
    (PlantedBug::WatermarkNotAgreed, 5),
    (PlantedBug::ExpiredMemberKeepsData, 10),
    (PlantedBug::SupersededIgnored, 60),
    (PlantedBug::CasConflictIgnored, 150),
    (PlantedBug::StoredBeforeAccepted, 10),
    (PlantedBug::RmwNotRegistered, 50),
    (PlantedBug::OldPrimaryAccepted, 60),
    (PlantedBug::FailoverRunsTwice, 60),
    (PlantedBug::KeysUnlocked, 10),
    (PlantedBug::JointQuorumIgnored, 100),
    (PlantedBug::RepairSkipsInvalidation, 20),
    (PlantedBug::AcceptanceAssumed, 60),
    (PlantedBug::ValidationSkipped, 20),
    (PlantedBug::OwnCommitsIgnored, 2_000),
    (PlantedBug::AppliedBeforePrepared, 5),
    (PlantedBug::ReadsDoNotWait, 100),
    (PlantedBug::IntentLostInCrash, 100),
    (PlantedBug::CasVoteLostInCrash, 200),
    (PlantedBug::IntentDropped, 100),
    (PlantedBug::RejectionIgnored, 30),
    (PlantedBug::RecoveryDelayed, 100),
    (PlantedBug::IncrementWithoutCas, 30),
    (PlantedBug::ValidationIgnoresIncrements, 30),
    (PlantedBug::WaitOvercounts, 5),
    (PlantedBug::WaitCountsIntents, 20),
    (PlantedBug::TimeoutReportedAsAbort, 100),
    (PlantedBug::StagedChunkSkipped, 30),
    (PlantedBug::ShipmentLost, 5),
    (PlantedBug::ShipmentSplit, 5),
];

/// Whether the bug takes so long to catch that only `make nightly` tests it. That applies to the bugs that
/// few seeds trigger, and to all but one of the tombstone GC bugs.
fn is_slow_to_catch(bug: PlantedBug) -> bool {
    match bug {
        PlantedBug::ClockCeilingForgotten
        | PlantedBug::OwnClockTrusted
        | PlantedBug::OwnCommitsIgnored
        | PlantedBug::HintLostInCrash
        | PlantedBug::HintDroppedEarly
        | PlantedBug::DeadlineIgnored => true,
        PlantedBug::TombstonePurgedAlone => false,
        _ => bug.needs_tombstone_gc(),
    }
}

#[test]
fn planted_bugs_are_caught_within_their_seed_limits() {
    assert_eq!(SEED_LIMITS.map(|(bug, _)| bug), PlantedBug::ALL, "SEED_LIMITS must list every bug");
    assert_caught(|bug| !is_slow_to_catch(bug));
}

#[test]
fn missing_key_locks_are_caught_by_the_transaction_workload() {
    let bug = Some(PlantedBug::KeysUnlocked);
    let options = SimulationOptions { bug, has_transactions: true, ..SimulationOptions::default() };
    assert!(run_seeds(0..5, options, THREADS).is_err());
}

#[test]
#[ignore = "long: make nightly"]
fn planted_bugs_that_take_long_to_find_are_caught() {
    assert_caught(is_slow_to_catch);
}

fn assert_caught(is_chosen: impl Fn(PlantedBug) -> bool) {
    for (bug, seed_limit) in SEED_LIMITS.into_iter().filter(|&(bug, _)| is_chosen(bug)) {
        let has_tombstone_gc = bug.needs_tombstone_gc();
        let has_ring_changes = bug.needs_ring_changes();
        let has_client_caching = bug.needs_client_caching();
        let has_transactions = bug.needs_transactions();
        // `ReadsDoNotWait` lets a read see only part of a transaction. But each node applies its share of a
        // transaction's writes atomically, so the bug shows only in a cluster that is large enough for the
        // keys to have different replicas.
        let nodes = match bug {
            PlantedBug::ReadsDoNotWait => Some(8),
            // The coordinator must not be a replica of the key, and its side of the partition needs fallbacks.
            PlantedBug::OwnCommitsIgnored => Some(6),
            // This bug needs a failover. In a small cluster, a link that stalls is more likely to be a link
            // to a key's primary.
            PlantedBug::OldPrimaryAccepted => Some(3),
            // With three nodes, every crash affects every key.
            PlantedBug::CasVoteLostInCrash => Some(3),
            _ => None,
        };
        let base_options = SimulationOptions { bug: Some(bug), nodes, ..SimulationOptions::default() };
        let options = SimulationOptions {
            has_tombstone_gc,
            has_ring_changes,
            has_client_caching,
            has_transactions,
            has_datacenters: matches!(bug, PlantedBug::ShipmentLost | PlantedBug::ShipmentSplit),
            ..base_options
        };
        let Err(SeedFailure { seed, message }) = run_seeds(0..seed_limit, options, THREADS) else {
            panic!("{} was not caught within {seed_limit} seeds", bug.name());
        };
        let first_line = message.lines().next().unwrap_or_default();
        println!("{}: caught after {} seeds: {first_line}", bug.name(), seed + 1);
    }
}
