//! Tests the checkers themselves: each planted bug must be caught within a stated number of seeds.

use gyre_simulation::{Failure, Mutation, Options, run_seeds};

/// The number of cores in CI.
const THREADS: usize = 2;

/// Each bug, with the number of seeds within which it must be caught. `docs/simulation.md` lists the actual
/// numbers.
const BOUNDS: [(Mutation, u64); 43] = [
    (Mutation::AckBeforeApply, 20),
    (Mutation::NoReadRepair, 30),
    (Mutation::ArrivalOrder, 10),
    (Mutation::ClockNotMerged, 20),
    (Mutation::StaleCache, 10),
    (Mutation::QuorumOffByOne, 20),
    (Mutation::HintLostInCrash, 400),
    (Mutation::HintDroppedEarly, 300),
    (Mutation::OwnClockBelieved, 2_000),
    (Mutation::ClockMarkForgotten, 2_000),
    (Mutation::SweptAnew, 20),
    (Mutation::TreeMissesLeaf, 120),
    (Mutation::DirtyMarkLost, 20),
    (Mutation::ActorReused, 150),
    (Mutation::ContextTooWide, 20),
    (Mutation::ContextIgnored, 20),
    (Mutation::ForwardedTwice, 60),
    (Mutation::DeadlineIgnored, 400),
    (Mutation::PurgedByAge, 10),
    (Mutation::TombstonePurgedAlone, 5),
    (Mutation::HorizonNotAgreed, 5),
    (Mutation::LapsedKept, 5),
    (Mutation::OvertakenIgnored, 60),
    (Mutation::ApartIgnored, 150),
    (Mutation::LeaderFirst, 10),
    (Mutation::ChangeUnmarked, 50),
    (Mutation::TakenOverAccepted, 60),
    (Mutation::TakenOverDone, 60),
    (Mutation::KeysUnlocked, 10),
    (Mutation::BridgeIgnored, 100),
    (Mutation::RepairUntold, 20),
    (Mutation::AcceptanceAssumed, 60),
    (Mutation::ValidationSkipped, 20),
    (Mutation::CoordinatorFirst, 5),
    (Mutation::ReadsDoNotWait, 100),
    (Mutation::IntentLostInCrash, 100),
    (Mutation::IntentDropped, 100),
    (Mutation::RejectionIgnored, 30),
    (Mutation::RecoveryDelayed, 100),
    (Mutation::IncrementUnchecked, 30),
    (Mutation::IncrementOverlooked, 30),
    (Mutation::WaitOvercounts, 5),
    (Mutation::WaitCountsIntents, 20),
];

/// Whether the bug is tested only nightly: rare bugs, and all but one of the tombstone GC bugs.
fn takes_long(mutation: Mutation) -> bool {
    match mutation {
        Mutation::ClockMarkForgotten
        | Mutation::OwnClockBelieved
        | Mutation::HintLostInCrash
        | Mutation::HintDroppedEarly
        | Mutation::DeadlineIgnored => true,
        Mutation::TombstonePurgedAlone => false,
        _ => mutation.is_of_purging(),
    }
}

#[test]
fn deliberate_bugs_are_caught_within_their_number_of_seeds() {
    assert_eq!(BOUNDS.map(|(mutation, _)| mutation), Mutation::ALL, "BOUNDS must list every mutation");
    catch(|mutation| !takes_long(mutation));
}

#[test]
fn transactions_without_locks_are_caught() {
    let mutation = Some(Mutation::KeysUnlocked);
    let options = Options { mutation, is_transacting: true, ..Options::default() };
    assert!(run_seeds(0..5, options, THREADS, |_, _| ()).is_err());
}

#[test]
#[ignore = "long: make nightly"]
fn bugs_that_take_long_are_caught() {
    catch(takes_long);
}

fn catch(is_chosen: impl Fn(Mutation) -> bool) {
    for (mutation, bound) in BOUNDS.into_iter().filter(|&(mutation, _)| is_chosen(mutation)) {
        let is_purging = mutation.is_of_purging();
        let is_changing = mutation.is_of_the_ring();
        let is_tracking = mutation.is_of_copies();
        let is_transacting = mutation.is_of_transactions();
        // Keys with the same replicas are applied together, so this bug needs a larger cluster.
        let nodes = (mutation == Mutation::ReadsDoNotWait).then_some(8);
        let mutation_only = Options { mutation: Some(mutation), nodes, ..Options::default() };
        let options = Options { is_purging, is_changing, is_tracking, is_transacting, ..mutation_only };
        let Err(Failure { seed, what }) = run_seeds(0..bound, options, THREADS, |_, _| ()) else {
            panic!("{} was not caught within {bound} seeds", mutation.name());
        };
        let first_line = what.lines().next().unwrap_or_default();
        println!("{}: {} seeds: {first_line}", mutation.name(), seed + 1);
    }
}
