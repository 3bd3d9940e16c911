//! Unit tests of individual bootstrap properties. The module `simulation` tests these properties together,
//! under faults.
//!
//! To form a cluster, one node (the *proposer*) starts an *attempt*, in which it asks other nodes to
//! *promise* that they will not form any other cluster. The proposer's *required* nodes are its seeds, their
//! seeds, and so on. Any other node that it invites to the new cluster is *optional*.

use proptest::collection::vec;
use proptest::prelude::*;

use super::attempt::{ATTEMPT_TIMEOUT_MS, OPTIONAL_NODES_TIMEOUT_MS};
use super::simulation::{SETTLE_MS, World, address, member};
use super::*;

const ACTIVE: Option<MemberState> = Some(MemberState::Active);
const JOINING: Option<MemberState> = Some(MemberState::Joining);

fn at(ms: u64) -> MonoMicros {
    MonoMicros(0).plus_millis(ms)
}

fn options(id: u64, incarnation: u64, seeds: &[usize]) -> BootstrapOptions {
    BootstrapOptions {
        member: member(NodeId(id), usize::try_from(id).unwrap(), incarnation),
        cluster_name: "test".into(),
        replication_factor: 3,
        seeds: seeds.iter().map(|&seed| address(seed)).collect(),
        settle_ms: SETTLE_MS,
        random_bits: 5,
        has_previous_cluster_data: false,
    }
}

fn start(options: BootstrapOptions, promise: Option<Promise>) -> (Bootstrap, Vec<BootstrapEffect>) {
    let mut effects = Vec::new();
    (Bootstrap::start(options, promise, at(0), &mut effects), effects)
}

fn step(bootstrap: &mut Bootstrap, ms: u64, event: BootstrapEvent) -> Vec<BootstrapEffect> {
    let mut effects = Vec::new();
    bootstrap.step(at(ms), event, &mut effects);
    effects
}

fn message(from: u64, message: BootstrapMessage) -> BootstrapEvent {
    BootstrapEvent::Message { from: NodeId(from), message }
}

fn ballot(proposer: u64, incarnation: u64, attempt: u64) -> BootstrapBallot {
    let cluster_id = u128::from(proposer << 32 | incarnation << 16 | attempt);
    BootstrapBallot { proposer: NodeId(proposer), incarnation, attempt, cluster_id }
}

fn propose(ballot: BootstrapBallot) -> BootstrapEvent {
    let message = BootstrapMessage::Propose { ballot, addr: address(9), replication_factor: 3 };
    BootstrapEvent::Message { from: ballot.proposer, message }
}

/// A status of node `id`. Each seed is given as the index of its address and the ID of the node at that
/// address, or 0 if the seed is unreachable.
fn status(
    id: u64,
    incarnation: u64,
    seq: u64,
    aborted_attempts: u64,
    seeds: &[(usize, u64)],
) -> BootstrapMessage {
    let to_seed_connection =
        |&(seed, node): &(usize, u64)| SeedConnection { addr: address(seed), node: NodeId::new(node) };
    BootstrapMessage::Status(Box::new(BootstrapStatus {
        member: member(NodeId(id), usize::try_from(id).unwrap(), incarnation),
        seq,
        replication_factor: 3,
        aborted_attempts,
        seeds: seeds.iter().map(to_seed_connection).collect(),
        reachable_nodes: vec![(NodeId(3), address(3))],
    }))
}

/// The messages sent by `effects`, excluding statuses.
fn sent_messages(effects: &[BootstrapEffect]) -> Vec<&BootstrapMessage> {
    let sent = effects.iter().filter_map(|effect| match effect {
        BootstrapEffect::Send { message, .. } => Some(message),
        _ => None,
    });
    sent.filter(|message| !matches!(message, BootstrapMessage::Status(_))).collect()
}

#[test]
fn a_node_without_seeds_forms_a_single_node_cluster_immediately() {
    let (bootstrap, effects) = start(options(1, 1, &[]), None);
    let [BootstrapEffect::Join { topology, .. }] = &effects[..] else { panic!("{effects:?}") };
    assert!(bootstrap.is_done() && topology.cluster_id != 0);
    assert_eq!(topology.plan.rings().routing.members(), [NodeId(1)]);
}

#[test]
fn a_node_whose_only_seed_is_itself_forms_a_cluster_after_waiting_for_other_nodes() {
    let mut world = World::fault_free(&[(&[0], 0)]);
    assert_eq!(world.states_at(SETTLE_MS / 2), [None]);
    assert_eq!(world.states_at(SETTLE_MS + 500), [ACTIVE]);
}

#[test]
fn nodes_that_start_together_form_one_cluster_soon_after_the_settling_time() {
    let seed_configurations: [&[&[usize]]; 5] = [
        &[&[0, 1, 2], &[0, 1, 2], &[0, 1, 2]],
        &[&[0], &[0], &[0]],
        &[&[1, 2], &[0, 2], &[0, 1]],
        &[&[1], &[2], &[0]],
        &[&[0, 1], &[1, 2], &[2, 0, 3], &[1]],
    ];
    for seeds in seed_configurations {
        let processes: Vec<(&[usize], u64)> = seeds.iter().map(|&seeds| (seeds, 0)).collect();
        let mut world = World::fault_free(&processes);
        let states = world.states_at(SETTLE_MS + 1_500);
        assert!(states.iter().all(|&state| state == ACTIVE), "{seeds:?}: {states:?}");
    }
}

#[test]
fn fifty_nodes_form_one_cluster() {
    let processes: Vec<(&[usize], u64)> = (0..50).map(|i| (&[0, 1, 2][..], i * 20)).collect();
    let states = World::fault_free(&processes).states_at(10_000);
    assert!(states.iter().all(|&state| state == ACTIVE), "{states:?}");
}

#[test]
fn a_node_that_starts_after_the_cluster_has_formed_is_admitted_in_the_joining_state() {
    let mut world = World::fault_free(&[(&[0, 1], 0), (&[0, 1], 0), (&[1], 9_000), (&[2], 15_000)]);
    assert_eq!(world.states_at(8_000), [ACTIVE, ACTIVE, None, None]);
    assert_eq!(world.states_at(20_000), [ACTIVE, ACTIVE, JOINING, JOINING]);
}

#[test]
fn no_cluster_forms_while_a_seed_is_unreachable() {
    let mut world = World::fault_free(&[(&[0, 1, 2], 0), (&[0, 1, 2], 0), (&[0, 1, 2], 3_600_000)]);
    assert_eq!(world.states_at(3_600_000), [None, None, None]);
    assert!(world.wait_reason(0).to_string().contains("seed sim:2"), "{}", world.wait_reason(0));
    assert_eq!(world.states_at(3_605_000), [ACTIVE, ACTIVE, ACTIVE]);
    // The same holds if the unreachable node is only a seed of a seed.
    let mut world = World::fault_free(&[(&[1], 0), (&[2], 0), (&[0], 100_000)]);
    assert_eq!(world.states_at(99_000), [None, None, None]);
}

#[test]
fn an_optional_node_is_included_in_a_new_cluster_even_if_one_of_its_own_seeds_is_down() {
    // Process 0 is the proposer. Process 1 is an optional node, and one of its seeds, process 2, is down.
    let mut world = World::fault_free(&[(&[0], 0), (&[0, 2], 0), (&[0], 50_000)]);
    assert_eq!(world.states_at(5_000), [ACTIVE, ACTIVE, None]);
}

#[test]
fn a_promise_is_binding_until_the_proposer_aborts_the_attempt() {
    let (mut bootstrap, _) = start(options(5, 1, &[1]), None);
    let first_ballot = ballot(2, 1, 1);
    let effects = step(&mut bootstrap, 1, propose(first_ballot));
    let saved_promise = Promise { ballot: first_ballot, addr: address(9) };
    assert_eq!(
        effects[0],
        BootstrapEffect::SavePromise(saved_promise),
        "the promise is persisted before it is sent"
    );
    assert_eq!(sent_messages(&effects), [&BootstrapMessage::Promised { ballot: first_ballot }]);
    let repeated_effects = step(&mut bootstrap, 2, propose(first_ballot));
    assert!(
        sent_messages(&repeated_effects) == [&BootstrapMessage::Promised { ballot: first_ballot }]
            && !repeated_effects.contains(&effects[0])
    );

    let other_ballot = ballot(1, 1, 1);
    let busy = BootstrapMessage::Busy { ballot: other_ballot, other_proposer: NodeId(2) };
    assert_eq!(sent_messages(&step(&mut bootstrap, 3_600_000, propose(other_ballot))), [&busy]);
    let status_without_abort = message(2, status(2, 1, 8, 0, &[]));
    step(&mut bootstrap, 3_600_001, status_without_abort);
    assert_eq!(sent_messages(&step(&mut bootstrap, 3_600_002, propose(other_ballot))), [&busy]);
    step(&mut bootstrap, 3_600_003, message(2, status(2, 1, 9, 1, &[])));
    let effects_after_abort = step(&mut bootstrap, 3_600_004, propose(other_ballot));
    assert_eq!(sent_messages(&effects_after_abort), [&BootstrapMessage::Promised { ballot: other_ballot }]);
    assert!(
        step(&mut bootstrap, 3_600_005, propose(first_ballot)).is_empty(),
        "a proposal for an aborted attempt is ignored"
    );
}

#[test]
fn a_promise_survives_a_restart_of_the_node_that_gave_it_but_not_a_restart_of_the_proposer() {
    let promise = Promise { ballot: ballot(2, 4, 1), addr: address(2) };
    let saved_promise = Some(Promise::decode(&promise.encode()).unwrap());
    let (mut bootstrap, effects) = start(options(5, 2, &[]), saved_promise);
    assert!(effects.is_empty(), "a node that has promised must not form a single-node cluster");
    let dial = BootstrapEffect::Dial { node: NodeId(2), addr: address(2) };
    assert!(step(&mut bootstrap, 100, BootstrapEvent::Tick).contains(&dial));
    assert_eq!(bootstrap.wait_reason(at(100)), WaitReason::AwaitingOutcome(Box::new(promise)));
    step(&mut bootstrap, 200, message(2, status(2, 5, 1, 0, &[])));
    assert!(!matches!(bootstrap.wait_reason(at(200)), WaitReason::AwaitingOutcome(_)));
}

#[test]
fn a_proposer_yields_to_another_proposer_only_if_the_other_has_a_lower_id() {
    let start_proposer = || {
        let (mut bootstrap, _) = start(options(5, 1, &[6]), None);
        step(&mut bootstrap, 0, BootstrapEvent::SeedResolved { seed_index: 0, node: NodeId(6) });
        let mut effects = Vec::new();
        for ms in (0..=SETTLE_MS).step_by(100) {
            effects = step(&mut bootstrap, ms, message(6, status(6, 1, ms + 1, 0, &[(5, 5)])));
        }
        let [BootstrapMessage::Propose { ballot, .. }] = sent_messages(&effects)[..] else {
            panic!("{effects:?}")
        };
        let ballot = *ballot;
        (bootstrap, ballot)
    };
    let (mut bootstrap, own_ballot) = start_proposer();
    let higher_id_ballot = ballot(8, 1, 1);
    let effects = step(&mut bootstrap, 600, propose(higher_id_ballot));
    assert_eq!(
        sent_messages(&effects),
        [&BootstrapMessage::Busy { ballot: higher_id_ballot, other_proposer: NodeId(5) }]
    );
    let effects = step(&mut bootstrap, 601, message(6, BootstrapMessage::Promised { ballot: own_ballot }));
    assert!(matches!(&effects[0], BootstrapEffect::Join { topology, .. } if topology.members.len() == 2));

    let (mut bootstrap, own_ballot) = start_proposer();
    let lower_id_ballot = ballot(2, 1, 1);
    let effects = step(&mut bootstrap, 600, propose(lower_id_ballot));
    assert_eq!(sent_messages(&effects), [&BootstrapMessage::Promised { ballot: lower_id_ballot }]);
    let effects = step(&mut bootstrap, 700, message(6, BootstrapMessage::Promised { ballot: own_ballot }));
    assert!(!bootstrap.is_done() && sent_messages(&effects).is_empty(), "node 5 has aborted its own attempt");
}

/// Returns node 5 at the moment it proposes a cluster, together with the ballot that identifies its attempt,
/// and the time in milliseconds. Nodes 6 and 7 are the seeds of node 5, and both have node 5 as a seed, so
/// these three nodes are required. Node 8 is no node's seed, so it is optional.
fn proposer_with_two_seeds() -> (Bootstrap, BootstrapBallot, u64) {
    let (mut bootstrap, _) = start(options(5, 1, &[6, 7]), None);
    step(&mut bootstrap, 0, BootstrapEvent::SeedResolved { seed_index: 0, node: NodeId(6) });
    step(&mut bootstrap, 0, BootstrapEvent::SeedResolved { seed_index: 1, node: NodeId(7) });
    for ms in (0..=10 * SETTLE_MS).step_by(100) {
        let effects = deliver_statuses(&mut bootstrap, ms);
        if let Some(BootstrapMessage::Propose { ballot, .. }) = sent_messages(&effects).first() {
            assert_eq!(sent_messages(&effects).len(), 3, "the optional node is invited too");
            return (bootstrap, *ballot, ms);
        }
    }
    panic!("node 5 did not propose a cluster: {}", bootstrap.wait_reason(at(10 * SETTLE_MS)));
}

/// Delivers a status from each of the nodes 6, 7 and 8 to node 5 at the time `ms`, and returns the effects.
fn deliver_statuses(bootstrap: &mut Bootstrap, ms: u64) -> Vec<BootstrapEffect> {
    let peers: [(u64, &[(usize, u64)]); 3] = [(6, &[(5, 5), (7, 7)]), (7, &[(5, 5)]), (8, &[(6, 6)])];
    let statuses = peers.map(|(id, seeds)| message(id, status(id, 1, ms + 1, 0, seeds)));
    statuses.into_iter().flat_map(|status| step(bootstrap, ms, status)).collect()
}

#[test]
fn a_proposer_needs_a_promise_from_every_required_node() {
    let (mut bootstrap, ballot, proposed_at) = proposer_with_two_seeds();
    for id in [6, 8] {
        step(&mut bootstrap, proposed_at, message(id, BootstrapMessage::Promised { ballot }));
    }
    // Node 7 gives its promise to a different attempt, so that promise does not count.
    step(
        &mut bootstrap,
        proposed_at,
        message(7, BootstrapMessage::Promised { ballot: BootstrapBallot { attempt: 9, ..ballot } }),
    );
    let mut aborted_attempts = 0;
    for ms in (proposed_at..proposed_at + ATTEMPT_TIMEOUT_MS + 300).step_by(100) {
        for effect in deliver_statuses(&mut bootstrap, ms) {
            if let BootstrapEffect::Send { message: BootstrapMessage::Status(status), .. } = effect {
                aborted_attempts = status.aborted_attempts;
            }
        }
        assert!(!bootstrap.is_done());
    }
    assert_eq!(aborted_attempts, ballot.attempt, "the proposer reports that it has aborted the attempt");
    step(
        &mut bootstrap,
        proposed_at + ATTEMPT_TIMEOUT_MS + 400,
        message(7, BootstrapMessage::Promised { ballot }),
    );
    assert!(!bootstrap.is_done(), "a late promise does not create a cluster");
}

#[test]
fn an_unresponsive_optional_node_is_left_out_of_the_new_cluster() {
    let (mut bootstrap, ballot, proposed_at) = proposer_with_two_seeds();
    for id in [6, 7] {
        step(&mut bootstrap, proposed_at, message(id, BootstrapMessage::Promised { ballot }));
    }
    assert!(!bootstrap.is_done(), "the proposer waits for the optional node");
    deliver_statuses(&mut bootstrap, proposed_at + OPTIONAL_NODES_TIMEOUT_MS - 1);
    let effects = step(&mut bootstrap, proposed_at + OPTIONAL_NODES_TIMEOUT_MS, BootstrapEvent::Tick);
    let BootstrapEffect::Join { topology, .. } = &effects[0] else { panic!("{effects:?}") };
    assert_eq!(topology.plan.rings().routing.members(), [5, 6, 7].map(NodeId));
    assert_eq!(sent_messages(&effects).len(), 2, "the nodes that promised receive the topology");
}

#[test]
fn a_proposer_that_loses_its_link_to_a_seed_forms_no_cluster_until_the_link_is_restored() {
    let (mut bootstrap, ballot, proposed_at) = proposer_with_two_seeds();
    step(&mut bootstrap, proposed_at, message(6, BootstrapMessage::Promised { ballot }));
    step(&mut bootstrap, proposed_at, BootstrapEvent::SeedLost { seed_index: 1 });
    for id in [7, 8] {
        step(&mut bootstrap, proposed_at, message(id, BootstrapMessage::Promised { ballot }));
    }
    assert!(!bootstrap.is_done());
    step(&mut bootstrap, proposed_at + 1, BootstrapEvent::SeedResolved { seed_index: 1, node: NodeId(7) });
    assert!(bootstrap.is_done());
}

#[test]
fn a_node_that_lost_its_disk_rejoins_with_a_higher_incarnation_number() {
    // Node 1 started seven times and then lost its disk, so its incarnation number starts again at 1.
    let mut topology = Topology::bootstrap(9, "test", 3, [member(NodeId(1), 0, 7), member(NodeId(2), 0, 1)]);
    let topology_message =
        |topology: &Topology| message(2, BootstrapMessage::Topology(Box::new(topology.clone())));
    let (mut bootstrap, _) = start(options(1, 1, &[2]), None);
    let cluster_exists = message(2, BootstrapMessage::ClusterExists { cluster_id: 9, addr: member_addr() });
    let effects = step(&mut bootstrap, 1, cluster_exists);
    let [request @ BootstrapMessage::RequestAdmission { .. }] = sent_messages(&effects)[..] else {
        panic!("{effects:?}")
    };
    let (changes, reply) = handle_fresh_node(&mut topology, &member_addr(), NodeId(1), request);
    assert!(!changes.any(), "a node is not readmitted under an incarnation number that it has used before");
    assert_eq!(reply, Some(BootstrapMessage::Topology(Box::new(topology.clone()))));

    let effects = step(&mut bootstrap, 2, topology_message(&topology));
    let request = sent_messages(&effects)[0].clone();
    assert!(!bootstrap.is_done());
    let stale_topology = topology.clone();
    let (changes, _) = handle_fresh_node(&mut topology, &member_addr(), NodeId(1), &request);
    assert!(changes.members && !changes.plan, "the assignment of slots does not change");
    assert!(
        !handle_fresh_node(&mut topology, &member_addr(), NodeId(1), &request).0.any(),
        "admission is idempotent"
    );
    // If a member sends a topology from before the admission, the node repeats its request.
    assert_eq!(sent_messages(&step(&mut bootstrap, 3, topology_message(&stale_topology))), [&request]);
    let effects = step(&mut bootstrap, 4, topology_message(&topology));
    let [BootstrapEffect::Join { topology, incarnation: 8, has_lost_disk: true }] = &effects[..] else {
        panic!("{effects:?}")
    };
    let entry = &topology.members[&NodeId(1)];
    assert_eq!((topology.member_state(NodeId(1)), entry.incarnation, entry.disk_id), (ACTIVE, 8, 8));
}

#[test]
fn rejoining_fails_if_another_process_has_claimed_the_node_id() {
    let topology_with_incarnation = |incarnation| {
        let topology = Topology::bootstrap(9, "test", 3, [member(NodeId(1), 0, incarnation)]);
        message(2, BootstrapMessage::Topology(Box::new(topology)))
    };
    let (mut bootstrap, _) = start(options(1, 1, &[2]), None);
    step(&mut bootstrap, 1, topology_with_incarnation(7));
    let effects = step(&mut bootstrap, 2, topology_with_incarnation(9));
    assert_eq!(effects[0], BootstrapEffect::Rejected(AdmissionError::IdInUse { id: NodeId(1) }));
}

#[test]
fn a_node_with_data_from_a_previous_cluster_may_help_form_a_new_cluster_but_not_join_an_existing_one() {
    let options_with_data = || BootstrapOptions { has_previous_cluster_data: true, ..options(1, 1, &[2]) };
    let rejection = [BootstrapEffect::Rejected(AdmissionError::HasPreviousClusterData { cluster: 9 })];
    let (mut bootstrap, _) = start(options_with_data(), None);
    let effects = step(
        &mut bootstrap,
        1,
        message(2, BootstrapMessage::ClusterExists { cluster_id: 9, addr: member_addr() }),
    );
    assert!(effects.starts_with(&rejection) && !bootstrap.is_done(), "{effects:?}");
    let topology = Topology::bootstrap(9, "test", 3, [1, 2].map(|id| member(NodeId(id), 0, 1)));
    let topology_message = message(2, BootstrapMessage::Topology(Box::new(topology)));
    let (mut bootstrap, _) = start(options_with_data(), None);
    let effects = step(&mut bootstrap, 1, topology_message.clone());
    assert!(effects.starts_with(&rejection), "{effects:?}");

    let promise = Promise { ballot: BootstrapBallot { cluster_id: 9, ..ballot(2, 1, 1) }, addr: address(2) };
    let (mut bootstrap, _) = start(options_with_data(), Some(promise));
    step(&mut bootstrap, 1, topology_message);
    assert!(bootstrap.is_done(), "a node with data may join the cluster that it has promised to form");
}

#[test]
fn a_node_that_joins_the_cluster_it_promised_to_form_does_not_report_a_lost_disk() {
    let topology = Topology::bootstrap(9, "test", 3, [1, 2].map(|id| member(NodeId(id), 0, 1)));
    let promise = Promise { ballot: BootstrapBallot { cluster_id: 9, ..ballot(2, 1, 1) }, addr: address(2) };
    let (mut bootstrap, _) = start(options(1, 2, &[2]), Some(promise));
    let effects = step(&mut bootstrap, 1, message(2, BootstrapMessage::Topology(Box::new(topology))));
    assert!(matches!(&effects[..], [BootstrapEffect::Join { has_lost_disk: false, .. }]));
}

#[test]
fn a_node_cannot_join_with_a_wrong_cluster_name_or_request_admission_for_another_node() {
    let rejection = |topology: Topology| {
        let (mut bootstrap, _) = start(options(1, 1, &[2]), None);
        let effects = step(&mut bootstrap, 1, message(2, BootstrapMessage::Topology(Box::new(topology))));
        let BootstrapEffect::Rejected(error) = &effects[0] else { panic!("{effects:?}") };
        error.to_string()
    };
    let text = rejection(Topology::bootstrap(9, "prod", 3, []));
    assert!(text.contains("prod") && text.contains("test"), "{text}");
    let mut topology = Topology::bootstrap(9, "test", 3, [member(NodeId(2), 2, 1)]);
    let request = BootstrapMessage::RequestAdmission { member: Box::new(member(NodeId(1), 1, 1)) };
    let (changes, reply) = handle_fresh_node(&mut topology, &member_addr(), NodeId(7), &request);
    assert!(!changes.any() && reply.is_none(), "a node cannot request admission for another node");
}

#[test]
fn mismatched_replication_factors_block_bootstrap_and_are_reported() {
    let (mut bootstrap, _) = start(options(1, 1, &[2]), None);
    step(&mut bootstrap, 0, BootstrapEvent::SeedResolved { seed_index: 0, node: NodeId(2) });
    let BootstrapMessage::Status(mut peer_status) = status(2, 1, 1, 0, &[(1, 1)]) else { unreachable!() };
    peer_status.replication_factor = 5;
    step(&mut bootstrap, 0, message(2, BootstrapMessage::Status(peer_status)));
    let expected_reason = WaitReason::ReplicationFactorMismatch { node: NodeId(2), ours: 3, theirs: 5 };
    assert_eq!(bootstrap.wait_reason(at(0)), expected_reason);
}

#[test]
fn a_status_that_arrives_after_a_newer_one_is_ignored() {
    let (mut bootstrap, _) = start(options(1, 1, &[2]), None);
    step(&mut bootstrap, 0, BootstrapEvent::SeedResolved { seed_index: 0, node: NodeId(2) });
    step(&mut bootstrap, 0, message(2, status(2, 1, 9, 0, &[(1, 1)])));
    step(&mut bootstrap, 1, message(2, status(2, 1, 8, 0, &[(4, 0)])));
    assert_eq!(bootstrap.wait_reason(at(1)), WaitReason::Settling { nodes: 2 });
}

#[test]
fn every_message_round_trips_and_is_rejected_if_truncated_or_extended() {
    let member = Box::new(member(NodeId(4), 4, 2));
    let ballot = ballot(7, 8, 9);
    let messages = [
        status(1, 2, 3, 4, &[(5, 6), (7, 0)]),
        BootstrapMessage::Propose { ballot, addr: address(1), replication_factor: 3 },
        BootstrapMessage::Promised { ballot },
        BootstrapMessage::Busy { ballot, other_proposer: NodeId(3) },
        BootstrapMessage::ClusterExists { cluster_id: 1 << 99, addr: member_addr() },
        BootstrapMessage::RequestAdmission { member: member.clone() },
        BootstrapMessage::Topology(Box::new(Topology::bootstrap(3, "name", 3, [*member]))),
        BootstrapMessage::Rejected(AdmissionError::IdInUse { id: NodeId(3) }),
        BootstrapMessage::Rejected(AdmissionError::ClusterNameMismatch {
            cluster: "a".into(),
            node: "b".into(),
        }),
        BootstrapMessage::Rejected(AdmissionError::ClusterFull),
        BootstrapMessage::Rejected(AdmissionError::HasPreviousClusterData { cluster: 1 << 98 }),
    ];
    for message in messages {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(BootstrapMessage::decode(&bytes), Ok(message));
        for length in 0..bytes.len() {
            assert!(BootstrapMessage::decode(&bytes[..length]).is_err());
        }
        bytes.push(0);
        assert!(BootstrapMessage::decode(&bytes).is_err());
    }
}

proptest! {
    #[test]
    fn random_bytes_are_rejected_or_decode_to_a_message_that_encodes_to_the_same_bytes(
        kind in 0u8..10,
        noise in vec(prop_oneof![Just(0u8), Just(1), Just(2), any::<u8>()], 0..120),
    ) {
        let bytes = [&[kind][..], &noise].concat();
        if let Ok(message) = BootstrapMessage::decode(&bytes) {
            let mut reencoded = Vec::new();
            message.encode(&mut reencoded);
            prop_assert_eq!(reencoded, bytes);
        }
        // An encoded promise is longer than 26 bytes, which is the minimum size of its ballot alone.
        prop_assert!(Promise::decode(&noise).is_err() || noise.len() > 26);
    }
}

fn member_addr() -> Endpoint {
    Endpoint::new("member", 1)
}

#[test]
fn a_seed_that_has_heard_from_a_member_dials_it_and_never_forms_a_cluster() {
    let (mut bootstrap, _) = start(options(1, 1, &[1]), None);
    step(
        &mut bootstrap,
        1,
        message(2, BootstrapMessage::ClusterExists { cluster_id: 9, addr: member_addr() }),
    );
    step(&mut bootstrap, 2, BootstrapEvent::SeedIsSelf { seed_index: 0 });
    for second in 1..60 {
        let effects = step(&mut bootstrap, second * 1_000, BootstrapEvent::Tick);
        assert!(effects.contains(&BootstrapEffect::Dial { node: NodeId(2), addr: member_addr() }));
    }
    assert!(!bootstrap.is_done());
}
