//! Tests the simulation's checkers, which verify the cluster's invariants. A [`Mutation`] is a bug that is
//! planted on purpose, and the checkers must catch each one within a stated number of simulation runs. Each
//! run uses a different random seed.

use gyre_simulation::{Mutation, SeedFailure, SimulationOptions, run_seeds};

/// The number of simulations that run in parallel. It equals the number of CPU cores in CI.
const THREADS: usize = 2;

/// Each bug, with the maximum number of seeds that may be tried before it is caught. `docs/simulation.md`
/// lists how many seeds it actually takes to catch each one.
const SEED_LIMITS: [(Mutation, u64); 44] = [
    (Mutation::AckBeforeApply, 20),
    (Mutation::NoReadRepair, 30),
    (Mutation::LastArrivalWins, 10),
    (Mutation::ClockNotMerged, 20),
    (Mutation::StaleCache, 10),
    (Mutation::QuorumOffByOne, 20),
    (Mutation::HintLostInCrash, 400),
    (Mutation::HintDroppedEarly, 300),
    (Mutation::OwnClockTrusted, 2_000),
    (Mutation::ClockCeilingForgotten, 2_000),
    (Mutation::SweepAssignsVersions, 20),
    (Mutation::TreeMissesLeaf, 120),
    (Mutation::DirtyMarkLost, 20),
    (Mutation::ActorReused, 150),
    (Mutation::ContextTooWide, 20),
    (Mutation::ContextIgnored, 20),
    (Mutation::ForwardedTwice, 60),
    (Mutation::DeadlineIgnored, 400),
    (Mutation::PurgedByAge, 10),
    (Mutation::TombstonePurgedAlone, 5),
    (Mutation::WatermarkNotAgreed, 5),
    (Mutation::ExpiredMemberKeepsData, 5),
    (Mutation::SupersededIgnored, 60),
    (Mutation::CasConflictIgnored, 150),
    (Mutation::StoredBeforeAccepted, 10),
    (Mutation::RmwNotRegistered, 50),
    (Mutation::OldPrimaryAccepted, 60),
    (Mutation::FailoverRunsTwice, 60),
    (Mutation::KeysUnlocked, 10),
    (Mutation::JointQuorumIgnored, 100),
    (Mutation::RepairSkipsInvalidation, 20),
    (Mutation::AcceptanceAssumed, 60),
    (Mutation::ValidationSkipped, 20),
    (Mutation::AppliedBeforePrepared, 5),
    (Mutation::ReadsDoNotWait, 100),
    (Mutation::IntentLostInCrash, 100),
    (Mutation::IntentDropped, 100),
    (Mutation::RejectionIgnored, 30),
    (Mutation::RecoveryDelayed, 100),
    (Mutation::IncrementWithoutCas, 30),
    (Mutation::ValidationIgnoresIncrements, 30),
    (Mutation::WaitOvercounts, 5),
    (Mutation::WaitCountsIntents, 20),
    (Mutation::TimeoutReportedAsAbort, 100),
];

/// Whether the bug takes so long to catch that only `make nightly` tests it. That applies to the bugs that
/// few seeds trigger, and to all but one of the tombstone GC bugs.
fn is_slow_to_catch(mutation: Mutation) -> bool {
    match mutation {
        Mutation::ClockCeilingForgotten
        | Mutation::OwnClockTrusted
        | Mutation::HintLostInCrash
        | Mutation::HintDroppedEarly
        | Mutation::DeadlineIgnored => true,
        Mutation::TombstonePurgedAlone => false,
        _ => mutation.needs_tombstone_gc(),
    }
}

#[test]
fn planted_bugs_are_caught_within_their_seed_limits() {
    assert_eq!(
        SEED_LIMITS.map(|(mutation, _)| mutation),
        Mutation::ALL,
        "SEED_LIMITS must list every mutation"
    );
    assert_caught(|mutation| !is_slow_to_catch(mutation));
}

#[test]
fn missing_key_locks_are_caught_by_the_transaction_workload() {
    let mutation = Some(Mutation::KeysUnlocked);
    let options = SimulationOptions { mutation, has_transactions: true, ..SimulationOptions::default() };
    assert!(run_seeds(0..5, options, THREADS, |_, _| ()).is_err());
}

#[test]
#[ignore = "long: make nightly"]
fn planted_bugs_that_take_long_to_find_are_caught() {
    assert_caught(is_slow_to_catch);
}

fn assert_caught(is_chosen: impl Fn(Mutation) -> bool) {
    for (mutation, seed_limit) in SEED_LIMITS.into_iter().filter(|&(mutation, _)| is_chosen(mutation)) {
        let has_tombstone_gc = mutation.needs_tombstone_gc();
        let has_ring_changes = mutation.needs_ring_changes();
        let has_client_caching = mutation.needs_client_caching();
        let has_transactions = mutation.needs_transactions();
        // `ReadsDoNotWait` lets a read see only part of a transaction. But each node applies its share of a
        // transaction's writes atomically, so the bug shows only in a cluster that is large enough for the
        // keys to have different replicas.
        let nodes = match mutation {
            Mutation::ReadsDoNotWait => Some(8),
            // This bug needs a failover. In a small cluster, a link that stalls is more likely to be a link
            // to a key's primary.
            Mutation::OldPrimaryAccepted => Some(3),
            _ => None,
        };
        let base_options =
            SimulationOptions { mutation: Some(mutation), nodes, ..SimulationOptions::default() };
        let options = SimulationOptions {
            has_tombstone_gc,
            has_ring_changes,
            has_client_caching,
            has_transactions,
            ..base_options
        };
        let Err(SeedFailure { seed, message }) = run_seeds(0..seed_limit, options, THREADS, |_, _| ()) else {
            panic!("{} was not caught within {seed_limit} seeds", mutation.name());
        };
        let first_line = message.lines().next().unwrap_or_default();
        println!("{}: caught after {} seeds: {first_line}", mutation.name(), seed + 1);
    }
}
