//! Model checking of the atomic commit protocol (`docs/decisions/atomic-commit.md`), with `stateright`. The search
//! is exhaustive for three nodes and one recovery. The larger models have too many states: they are searched
//! breadth-first up to a limit, and by random executions, which go deeper.
#![allow(clippy::indexing_slicing, reason = "a wrong index fails the test")]

mod model;

use model::{Action, Bug, CommitModel};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// A breadth-first search ends once it has generated this many states, including repeated ones.
const SEARCHED_STATES_MAX: usize = 60_000_000;
/// The number of executions that a random search tries, and the number of actions that it attempts in each.
const EXECUTIONS: u64 = 1_000_000;
const ACTIONS_PER_EXECUTION: usize = 100;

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

/// Searches `model` breadth-first, until it finds a violation or reaches [`SEARCHED_STATES_MAX`].
fn search(model: CommitModel) -> impl Checker<CommitModel> {
    let checker = model.checker().target_state_count(SEARCHED_STATES_MAX);
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("explored {} distinct states, to depth {}", checker.unique_state_count(), checker.max_depth());
    checker
}

/// Runs random executions of `model`. Returns the first safety property that one violates, and its actions. (The
/// random checker of `stateright` cannot weight actions, and fails to reconstruct its counterexamples.)
fn find_violation(model: &CommitModel) -> Option<(&'static str, Vec<Action>)> {
    let (mut random, mut properties) = (fastrand::Rng::with_seed(0), model.properties());
    properties.retain(|property| property.expectation == Expectation::Always);
    for execution in 0..EXECUTIONS {
        let (mut state, mut history) = (model.init_states().remove(0), Vec::new());
        // Each execution has its own mix of actions (swarm testing; Groce et al., 2012).
        let [crash, abort, recovery, loss] = [(); 4].map(|()| 1 << random.u8(0..5));
        let weight = |action: &Action| match action {
            Action::Crash(_) => crash,
            Action::Abort => abort,
            Action::StartRecovery(_) => recovery,
            Action::Deliver { is_reply_lost: true, .. } => loss,
            _ => 16,
        };
        for _ in 0..ACTIONS_PER_EXECUTION {
            let mut actions = Vec::new();
            model.actions(&state, &mut actions);
            actions.retain(|action| random.u8(..16) < weight(action));
            let Some(action) = random.choice(actions) else { continue };
            let Some(next_state) = model.next_state(&state, action) else { continue };
            state = next_state;
            history.push(action);
            if let Some(property) = properties.iter().find(|property| !(property.condition)(model, &state)) {
                println!("found a violation in execution {execution}");
                return Some((property.name, history));
            }
        }
    }
    None
}

#[test]
fn a_transaction_on_three_nodes_commits_atomically() {
    let checker = three_nodes(1).checker().spawn_dfs().join();
    println!("explored {} distinct states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn a_partial_search_finds_no_violation_on_keys_with_different_replicas() {
    search(four_nodes(1)).assert_properties();
    assert_eq!(find_violation(&four_nodes(2)), None);
}

#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn a_partial_search_finds_no_violation_with_competing_recoveries() {
    search(three_nodes(2)).assert_properties();
    assert_eq!(find_violation(&three_nodes(3)), None);
}

/// The bug on four nodes needs an order of events that random executions rarely hit.
#[test]
#[ignore = "takes minutes: part of `make nightly`"]
fn random_executions_find_the_planted_bugs_on_three_nodes() {
    for (bug, model) in planted_bugs().into_iter().filter(|(_, model)| model.node_count == 3) {
        assert!(find_violation(&CommitModel { bug: Some(bug), ..model }).is_some(), "{bug:?} was not found");
    }
}

/// Each [`Bug`] is a deliberate deviation from the protocol, and must violate one of the model's two safety
/// properties, "atomic" and "recoverable" (see `model.rs`).
fn planted_bugs() -> [(Bug, CommitModel); 6] {
    [
        (Bug::IntentInMemory, three_nodes(0)),
        (Bug::IntentTimesOut, three_nodes(0)),
        (Bug::CoordinatorCreatesEntryLate, three_nodes(1)),
        (Bug::CoordinatorIgnoresDecision, three_nodes(1)),
        (Bug::RecordsDeletedEarly, three_nodes(1)),
        (Bug::DecisionNotPersisted, four_nodes(1)),
    ]
}

#[test]
fn every_planted_bug_is_found() {
    for (bug, model) in planted_bugs() {
        let violations = search(CommitModel { bug: Some(bug), ..model }).discoveries();
        println!("finished the search for the planted bug {bug:?}");
        assert!(
            violations.contains_key("atomic") || violations.contains_key("recoverable"),
            "{bug:?} was not found"
        );
    }
}
