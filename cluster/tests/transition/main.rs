//! Exhaustive model check of a ring transition: in any order of events, a read never misses a write that has
//! already been acknowledged, or whose value an earlier read has returned.
//!
//! **Modeled**: one key, one transition from its old owners to its new owners, and one write and two reads at
//! QUORUM. The write's coordinator may fail at any point. The first read may return the written value before
//! the write is acknowledged. The second read starts after the write was acknowledged or the first read
//! returned its value, and must find that value. A transition advances in *steps* (`Step` in `state.rs`):
//! `Streaming`, `Joint`, and finally `Completed` or `Canceled`. Each coordinator may be partitioned or
//! frozen, so it may still act according to any earlier step. The following events can happen in any order:
//! old owners are fenced, owners run anti-entropy, former owners delete the key, and the transition is
//! canceled. A *fenced* node no longer replies to coordinators that have not learned of the step `Joint`.
//! Quorums are evaluated by the same `Quorum` type that the server uses.
//!
//! **Not modeled**: how Paxos decides the steps (in the model, each decision is a single event), fallbacks
//! and hints, the consistency levels ONE and ALL, read-modify-writes, a second transition, and the details of
//! how a node sets its fence. In the model, setting a fence is a single event.
//!
//! **Result**: for the transitions below, the rules (`rules.rs`) are safe in every reachable state. To show
//! that the model can detect protocol bugs, each safety rule is removed in turn (`PlantedBug` in `state.rs`),
//! and each time the search finds a read that misses the write.

#![allow(clippy::indexing_slicing, reason = "test code, where a panic is a test failure")]

mod explorer;
mod rules;
mod state;

use explorer::{Outcome, explore};
use rules::Model;
use state::PlantedBug;

/// Checks all states of a transition from `old_owners` to `new_owners`, in which the owners
/// `dead_owners` have been declared dead. Each letter in these strings names one node.
///
/// Also asserts that the number of reachable states is `expected_state_count`. Otherwise, a mistake in the
/// rules that prevented some event from ever happening could make the check pass without testing that event.
fn assert_safe(old_owners: &str, new_owners: &str, dead_owners: &str, expected_state_count: usize) {
    let outcome = explore(&Model::new(old_owners, new_owners, dead_owners, None));
    assert_eq!(
        outcome,
        Outcome::Safe { state_count: expected_state_count },
        "{old_owners} to {new_owners}, declared dead: {dead_owners:?}"
    );
}

#[test]
fn no_read_misses_the_write_while_one_of_three_owners_is_replaced() {
    assert_safe("ABC", "ABD", "", 3_602_589);
}

#[test]
fn no_read_misses_the_write_if_an_owner_declared_dead_still_responds() {
    assert_safe("ABC", "ABD", "C", 308_281);
}

#[test]
fn no_read_misses_the_write_while_the_number_of_owners_changes() {
    assert_safe("A", "ABC", "", 12_716);
    assert_safe("AB", "ABC", "", 79_465);
    assert_safe("ABC", "A", "", 49_560);
}

#[test]
fn no_read_misses_the_write_while_the_only_owner_is_replaced() {
    assert_safe("A", "B", "", 1_528);
}

#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn no_read_misses_the_write_while_two_of_three_owners_are_replaced() {
    assert_safe("ABC", "ADE", "", 47_298_634);
}

#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn a_partial_search_finds_no_missed_write_when_three_owners_become_five_or_five_become_three() {
    for (old_owners, new_owners) in [("ABC", "ABCDE"), ("ABCDE", "ABC")] {
        assert_eq!(
            explore(&Model::new(old_owners, new_owners, "", None)),
            Outcome::StateLimitReached,
            "{old_owners} to {new_owners}"
        );
    }
}

#[test]
fn removing_any_single_rule_makes_a_read_miss_the_write() {
    for (bug, old_owners, new_owners) in [
        (PlantedBug::NoFences, "ABC", "ABD"),
        (PlantedBug::JointReadsNeedOnlyOldQuorum, "ABC", "ABD"),
        (PlantedBug::JointWritesNeedOnlyOldQuorum, "ABC", "ABD"),
        (PlantedBug::JointReadsQueryOnlyOldOwners, "ABC", "ABD"),
        (PlantedBug::OneSourceFewer, "ABC", "ABD"),
        (PlantedBug::NewOwnersSkipRepair, "ABC", "ABD"),
        (PlantedBug::RespondsAfterDeletion, "ABC", "ABD"),
        // This bug matters only if the transition reduces the number of nodes that a quorum needs.
        (PlantedBug::RemainingOwnersSkipRepair, "ABC", "A"),
    ] {
        let outcome = explore(&Model::new(old_owners, new_owners, "", Some(bug)));
        assert!(
            matches!(outcome, Outcome::Counterexample(_)),
            "{bug:?}, {old_owners} to {new_owners}: {outcome:?}"
        );
    }
}
