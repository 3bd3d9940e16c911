//! Model checking of the atomic commit protocol (`docs/decisions/atomic-commit.md`), by exhaustive search
//! with `stateright`.
#![allow(clippy::indexing_slicing, reason = "a wrong index fails the test")]

mod model;

use model::{Bug, CommitModel};
use stateright::{Checker, HasDiscoveries, Model};

/// A model with three nodes, all of which are replicas of the transaction's only key. A *recovery* is a
/// node's attempt to finish the transaction in place of the coordinator. The model allows at most
/// `recoveries_max` recoveries.
fn three_nodes(recoveries_max: u8) -> CommitModel {
    CommitModel {
        node_count: 3,
        replicas_by_key: vec![0b111],
        acceptors: vec![0, 1, 2],
        recoveries_max,
        bug: None,
    }
}

/// A model with four nodes, and two keys that have different replicas. The coordinator (node 0) is not one of
/// the Paxos acceptors that vote on the outcome, so its proposal to commit needs the votes of two other nodes
/// instead of one.
fn four_nodes(recoveries_max: u8) -> CommitModel {
    CommitModel {
        node_count: 4,
        replicas_by_key: vec![0b0111, 0b1110],
        acceptors: vec![1, 2, 3],
        recoveries_max,
        bug: None,
    }
}

/// Explores all states of `model`, and asserts that all of its properties hold.
fn verify(model: CommitModel) {
    let checker = model.checker().spawn_dfs().join();
    println!("explored {} distinct states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn a_transaction_on_three_nodes_commits_atomically() {
    verify(three_nodes(1));
}

#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn a_transaction_on_keys_with_different_replicas_commits_atomically() {
    verify(four_nodes(1));
}

#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn competing_recoveries_reach_the_same_decision() {
    verify(three_nodes(2));
}

/// Shows that the model can detect protocol bugs: each [`Bug`] is a deliberate deviation from the protocol,
/// and must violate one of the model's two safety properties, "atomic" and "recoverable" (see `model.rs`).
#[test]
fn every_planted_bug_is_found() {
    let bugs = [
        (Bug::IntentInMemory, three_nodes(0)),
        (Bug::IntentTimesOut, three_nodes(0)),
        (Bug::CoordinatorCreatesEntryLate, three_nodes(1)),
        (Bug::CoordinatorIgnoresDecision, three_nodes(1)),
        (Bug::RecordsDeletedEarly, three_nodes(1)),
        (Bug::DecisionNotPersisted, four_nodes(1)),
    ];
    for (bug, model) in bugs {
        let checker = CommitModel { bug: Some(bug), ..model }.checker();
        let violations = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join().discoveries();
        println!("finished the search for the planted bug {bug:?}");
        assert!(
            violations.contains_key("atomic") || violations.contains_key("recoverable"),
            "{bug:?} was not found"
        );
    }
}
