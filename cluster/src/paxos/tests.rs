//! Unit tests of individual Paxos properties. `simulation.rs` tests the protocol as a whole, under faults.

use std::collections::VecDeque;

use super::*;

const DEADLINE: MonoMicros = MonoMicros(1_000);

/// A test cluster in which messages are delivered and acceptor state is saved immediately, and no node
/// crashes. All nodes start in epoch 7, which is an arbitrary number.
struct Cluster {
    nodes: Vec<Paxos>,
    /// Nodes that are unreachable.
    unresponsive_nodes: BTreeSet<NodeId>,
    /// Nodes on which every value fails validation.
    rejecting_nodes: BTreeSet<NodeId>,
}

fn voters(node_count: u64) -> BTreeSet<Voter> {
    (1..=node_count).map(|node| Voter { node: NodeId(node), disk_id: 1 }).collect()
}

fn ballot(round: u64, timestamp: u64, node: u64) -> EpochBallot {
    EpochBallot { round, stamp: Version { hlc: Hlc(timestamp), node } }
}

impl Cluster {
    fn new(node_count: u64) -> Cluster {
        let all_voters = voters(node_count);
        let nodes =
            all_voters.iter().map(|me| Paxos::start(*me, 7, all_voters.clone(), None).unwrap()).collect();
        Cluster { nodes, unresponsive_nodes: BTreeSet::new(), rejecting_nodes: BTreeSet::new() }
    }

    fn node(&mut self, node: u64) -> &mut Paxos {
        self.nodes.iter_mut().find(|paxos| paxos.local_voter.node.0 == node).unwrap()
    }

    /// Makes `node` propose `value` with the given `timestamp`, delivers all resulting messages, and returns
    /// the effects other than saves and sends.
    fn propose(&mut self, node: u64, timestamp: u64, value: &str) -> Vec<PaxosEffect> {
        let mut effects = Vec::new();
        self.node(node).propose(Hlc(timestamp), DEADLINE, value.into(), &mut effects).unwrap();
        let mut outcome = Vec::new();
        let mut pending: VecDeque<_> = effects.into_iter().map(|effect| (node, effect)).collect();
        while let Some((sender, effect)) = pending.pop_front() {
            let (mut effects, mut receiver) = (Vec::new(), sender);
            match effect {
                PaxosEffect::Save(_) => self.node(sender).on_saved(true, &mut effects),
                PaxosEffect::Send { to, message } if !self.unresponsive_nodes.contains(&to) => {
                    receiver = to.0;
                    let is_rejecting = self.rejecting_nodes.contains(&to);
                    // The text of the rejection is only an example. A real acceptor might give this reason
                    // when it rejects a proposal to remove a supposedly dead node.
                    let validate =
                        |_: &[u8]| if is_rejecting { Err("the node is alive".into()) } else { Ok(()) };
                    self.node(receiver).receive(NodeId(sender), message, &validate, &mut effects);
                }
                PaxosEffect::Send { .. } => {}
                other_effect => outcome.push(other_effect),
            }
            pending.extend(effects.into_iter().map(|effect| (receiver, effect)));
        }
        outcome
    }
}

fn decided(value: &str) -> Vec<PaxosEffect> {
    vec![PaxosEffect::Decided { epoch: 7, value: value.into() }]
}

#[test]
fn a_proposal_is_decided_with_a_majority_and_times_out_without_one() {
    assert_eq!(Cluster::new(1).propose(1, 10, "a"), decided("a"));
    let mut cluster = Cluster::new(3);
    cluster.unresponsive_nodes.insert(NodeId(3));
    assert_eq!(cluster.propose(1, 10, "a"), decided("a"));
    cluster.unresponsive_nodes.insert(NodeId(2));
    assert_eq!(cluster.propose(1, 11, "b"), []);
    let status =
        ProposalStatus { unresponsive_acceptors: [NodeId(2), NodeId(3)].into(), rejections: BTreeMap::new() };
    assert_eq!(cluster.node(1).status(), Some(status.clone()));
    let mut effects = Vec::new();
    cluster.node(1).tick(MonoMicros(999), &mut effects);
    assert_eq!(effects, []);
    cluster.node(1).tick(DEADLINE, &mut effects);
    assert_eq!(effects, [PaxosEffect::Failed(status)]);
}

#[test]
fn a_later_proposer_adopts_the_decided_value_even_if_that_value_now_fails_validation() {
    let mut cluster = Cluster::new(3);
    cluster.unresponsive_nodes.insert(NodeId(3));
    assert_eq!(cluster.propose(1, 10, "a"), decided("a"));
    cluster.unresponsive_nodes = [NodeId(1)].into();
    cluster.rejecting_nodes = [NodeId(2), NodeId(3)].into();
    assert_eq!(cluster.propose(2, 11, "b"), decided("a"));
    assert_eq!(cluster.propose(3, 12, "c"), decided("a"));
}

#[test]
fn a_proposal_that_a_majority_finds_invalid_fails_and_reports_the_rejection_reasons() {
    let mut cluster = Cluster::new(3);
    cluster.rejecting_nodes = [NodeId(2)].into();
    assert_eq!(cluster.propose(1, 10, "a"), decided("a"), "a minority cannot block a proposal");
    let mut cluster = Cluster::new(3);
    cluster.rejecting_nodes = [NodeId(2), NodeId(3)].into();
    let outcome = cluster.propose(1, 10, "a");
    let [PaxosEffect::Failed(status)] = outcome.as_slice() else { panic!("{outcome:?}") };
    assert_eq!(status.rejections[&NodeId(3)], PaxosRejection::Invalid("the node is alive".into()));
}

#[test]
fn a_retry_outbids_the_ballot_of_a_node_whose_clock_is_ahead() {
    let mut cluster = Cluster::new(3);
    let future_ballot = ballot(0, u64::MAX, 1);
    for node in &mut cluster.nodes {
        assert_eq!(node.acceptor.promise(future_ballot, None, &|_| Ok(())), Ok(None));
    }
    assert!(matches!(cluster.propose(2, 10, "b").as_slice(), [PaxosEffect::Failed(_)]));
    assert_eq!(cluster.propose(2, 11, "b"), decided("b"));
}

#[test]
fn a_node_that_lost_its_disk_may_propose_but_has_no_vote() {
    let mut cluster = Cluster::new(3);
    let voter_with_new_disk = Voter { node: NodeId(3), disk_id: 2 };
    cluster.nodes[2] = Paxos::start(voter_with_new_disk, 7, voters(3), None).unwrap();
    cluster.unresponsive_nodes = [NodeId(2)].into();
    assert_eq!(cluster.propose(1, 10, "a"), []);
    assert_eq!(cluster.node(1).status().unwrap().rejections, [(NodeId(3), PaxosRejection::NotAVoter)].into());
    cluster.unresponsive_nodes.clear();
    assert_eq!(cluster.propose(3, 11, "b"), decided("b"));

    // A proposer also ignores promises made under the new disk ID.
    let mut proposer = Paxos::start(Voter { node: NodeId(1), disk_id: 1 }, 7, voters(3), None).unwrap();
    let mut effects = Vec::new();
    proposer.propose(Hlc(5), DEADLINE, b"c".to_vec(), &mut effects).unwrap();
    proposer.on_saved(true, &mut effects);
    effects.clear();
    for (disk_id, expected_accepts) in [(2, 0), (1, 2)] {
        let body = PaxosBody::Promise { disk_id, accepted: None };
        let promise = PaxosMessage { epoch: 7, ballot: ballot(0, 5, 1), body };
        proposer.receive(NodeId(3), promise, &|_| Ok(()), &mut effects);
        let accepts_sent = effects.iter().filter(|effect| matches!(effect, PaxosEffect::Send { .. })).count();
        assert_eq!(
            accepts_sent, expected_accepts,
            "`Accept` messages after a promise with disk ID {disk_id}"
        );
    }
}

#[test]
fn a_promise_is_persisted_before_it_is_sent_and_survives_a_restart() {
    let (me, mut effects) = (Voter { node: NodeId(1), disk_id: 1 }, Vec::new());
    let mut voter = Paxos::start(me, 7, voters(3), None).unwrap();
    let prepare = |timestamp, node| {
        let body = PaxosBody::Prepare(Some(b"a".to_vec()));
        PaxosMessage { epoch: 7, ballot: ballot(0, timestamp, node), body }
    };
    voter.receive(NodeId(2), prepare(20, 2), &|_| Ok(()), &mut effects);
    voter.receive(NodeId(3), prepare(30, 3), &|_| Ok(()), &mut effects);
    assert!(matches!(effects.as_slice(), [PaxosEffect::Save(_)]), "expected a single save: {effects:?}");
    effects.clear();
    voter.on_saved(false, &mut effects);
    let [PaxosEffect::Save(state)] = effects.as_slice() else {
        panic!("no reply may be sent after a failed save")
    };
    let mut restarted_voter = Paxos::start(me, 7, voters(3), Some(state)).unwrap();
    let state = state.clone();
    effects.clear();
    voter.on_saved(true, &mut effects);
    assert!(matches!(effects.as_slice(), [PaxosEffect::Send { to: NodeId(3), .. }]), "{effects:?}");

    effects.clear();
    restarted_voter.receive(NodeId(2), prepare(29, 2), &|_| Ok(()), &mut effects);
    let body = PaxosBody::Rejected(PaxosRejection::Promised(ballot(0, 30, 3)));
    let message = PaxosMessage { epoch: 7, ballot: ballot(0, 29, 2), body };
    assert_eq!(effects, [PaxosEffect::Send { to: NodeId(2), message }]);
    assert_eq!(Paxos::start(me, 7, voters(3), Some(&state[1..])).err(), Some(Malformed));
    let outdated_voter = Paxos::start(me, 6, voters(3), Some(&state)).unwrap();
    assert!(!outdated_voter.has_vote(), "the topology is from an earlier epoch than the acceptor state");
}

#[test]
fn the_topology_is_sent_to_a_node_that_is_in_an_earlier_epoch() {
    let mut cluster = Cluster::new(3);
    cluster.node(1).enter_epoch(8, voters(3));
    cluster.node(1).enter_epoch(7, voters(1));
    assert_eq!(
        cluster.propose(2, 10, "a"),
        [vec![PaxosEffect::SendTopology(NodeId(2)); 2], decided("a")].concat()
    );
    assert_eq!(
        cluster.propose(1, 11, "b"),
        [PaxosEffect::SendTopology(NodeId(2)), PaxosEffect::SendTopology(NodeId(3))]
    );
}

#[test]
fn messages_round_trip_and_truncated_or_padded_input_is_rejected() {
    let (ballot, value, disk_id) = (ballot(3, 4, 5), vec![7; 9], 6);
    let bodies = [
        PaxosBody::Prepare(None),
        PaxosBody::Prepare(Some(value.clone())),
        PaxosBody::Promise { disk_id, accepted: Some((ballot, value.clone())) },
        PaxosBody::Accept(value),
        PaxosBody::Accepted { disk_id },
        PaxosBody::Rejected(PaxosRejection::Promised(ballot)),
        PaxosBody::Rejected(PaxosRejection::NotAVoter),
        PaxosBody::Rejected(PaxosRejection::Invalid("é".repeat(REASON_BYTES_MAX / 2))),
        PaxosBody::EpochNotReached,
    ];
    for body in bodies {
        let message = PaxosMessage { epoch: 7, ballot, body };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(PaxosMessage::decode(&bytes), Ok(message));
        (0..bytes.len()).for_each(|end| assert_eq!(PaxosMessage::decode(&bytes[..end]), Err(Malformed)));
        bytes.push(0);
        assert_eq!(PaxosMessage::decode(&bytes), Err(Malformed));
    }
}

#[test]
fn oversized_values_are_rejected_and_oversized_rejection_reasons_are_truncated() {
    let mut cluster = Cluster::new(1);
    let oversized_input = vec![0; VALUE_BYTES_MAX + 1];
    let result = cluster.node(1).propose(Hlc(1), DEADLINE, oversized_input.clone(), &mut Vec::new());
    assert_eq!(result, Err(ValueTooLong(VALUE_BYTES_MAX + 1)));
    let round_trip = |body| {
        let mut bytes = Vec::new();
        PaxosMessage { epoch: 7, ballot: ballot(0, 1, 1), body }.encode(&mut bytes);
        PaxosMessage::decode(&bytes).map(|message| message.body)
    };
    assert_eq!(round_trip(PaxosBody::Accept(oversized_input)), Err(Malformed));
    let reason = |text: String| PaxosBody::Rejected(PaxosRejection::Invalid(text));
    let (oversized_input, truncated_reason) =
        (format!("a{}", "é".repeat(200)), format!("a{}", "é".repeat(127)));
    assert_eq!(round_trip(reason(oversized_input)), Ok(reason(truncated_reason)));
}
