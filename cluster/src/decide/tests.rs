//! Unit tests of individual Paxos properties. `simulation.rs` tests them together, under faults.

use std::collections::VecDeque;

use super::*;

const SOON: MonoMicros = MonoMicros(1_000);

/// A fault-free cluster in which messages and saves complete immediately.
struct Calm {
    nodes: Vec<Decide>,
    /// Nodes that are unreachable.
    silent: BTreeSet<NodeId>,
    /// Nodes on which every value fails validation.
    doubtful: BTreeSet<NodeId>,
}

fn voters(count: u64) -> BTreeSet<Voter> {
    (1..=count).map(|node| Voter { node: NodeId(node), disk: 1 }).collect()
}

fn ballot(round: u64, clock: u64, node: u64) -> Ballot {
    Ballot { round, stamp: Version { hlc: Hlc(clock), node } }
}

impl Calm {
    fn of(count: u64) -> Calm {
        let all = voters(count);
        let nodes = all.iter().map(|me| Decide::start(*me, 7, all.clone(), None).unwrap()).collect();
        Calm { nodes, silent: BTreeSet::new(), doubtful: BTreeSet::new() }
    }

    fn node(&mut self, node: u64) -> &mut Decide {
        self.nodes.iter_mut().find(|decide| decide.me.node.0 == node).unwrap()
    }

    /// Has `node` propose `value`, and returns the outcome.
    fn propose(&mut self, node: u64, clock: u64, value: &str) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.node(node).propose(Hlc(clock), SOON, value.into(), &mut effects).unwrap();
        let mut outcome = Vec::new();
        let mut open: VecDeque<_> = effects.into_iter().map(|effect| (node, effect)).collect();
        while let Some((at, effect)) = open.pop_front() {
            let (mut effects, mut by) = (Vec::new(), at);
            match effect {
                Effect::Save(_) => self.node(at).saved(true, &mut effects),
                Effect::Send { to, message } if !self.silent.contains(&to) => {
                    by = to.0;
                    let is_doubtful = self.doubtful.contains(&to);
                    let judge = |_: &[u8]| if is_doubtful { Err("the node is alive".into()) } else { Ok(()) };
                    self.node(by).receive(NodeId(at), message, &judge, &mut effects);
                }
                Effect::Send { .. } => {}
                other => outcome.push(other),
            }
            open.extend(effects.into_iter().map(|effect| (by, effect)));
        }
        outcome
    }
}

fn decided(value: &str) -> Vec<Effect> {
    vec![Effect::Decided { epoch: 7, value: value.into() }]
}

#[test]
fn a_majority_decides_and_one_voter_is_one() {
    assert_eq!(Calm::of(1).propose(1, 10, "a"), decided("a"));
    let mut three = Calm::of(3);
    three.silent.insert(NodeId(3));
    assert_eq!(three.propose(1, 10, "a"), decided("a"));
    three.silent.insert(NodeId(2));
    assert_eq!(three.propose(1, 11, "b"), []);
    let standing = Standing { silent: [NodeId(2), NodeId(3)].into(), refused: BTreeMap::new() };
    assert_eq!(three.node(1).standing(), Some(standing.clone()));
    let mut effects = Vec::new();
    three.node(1).tick(MonoMicros(999), &mut effects);
    assert_eq!(effects, []);
    three.node(1).tick(SOON, &mut effects);
    assert_eq!(effects, [Effect::Failed(standing)]);
}

#[test]
fn what_was_decided_is_found_again_even_by_those_who_doubt_it() {
    let mut three = Calm::of(3);
    three.silent.insert(NodeId(3));
    assert_eq!(three.propose(1, 10, "a"), decided("a"));
    three.silent = [NodeId(1)].into();
    three.doubtful = [NodeId(2), NodeId(3)].into();
    assert_eq!(three.propose(2, 11, "b"), decided("a"));
    assert_eq!(three.propose(3, 12, "c"), decided("a"));
}

#[test]
fn a_proposal_that_a_majority_sees_to_be_untrue_fails_with_their_reasons() {
    let mut three = Calm::of(3);
    three.doubtful = [NodeId(2)].into();
    assert_eq!(three.propose(1, 10, "a"), decided("a"), "a minority cannot block a proposal");
    let mut three = Calm::of(3);
    three.doubtful = [NodeId(2), NodeId(3)].into();
    let outcome = three.propose(1, 10, "a");
    let [Effect::Failed(standing)] = outcome.as_slice() else { panic!("{outcome:?}") };
    assert_eq!(standing.refused[&NodeId(3)], Refusal::Untrue("the node is alive".into()));
}

#[test]
fn a_clock_that_was_far_ahead_is_outbid_by_the_second_try() {
    let mut three = Calm::of(3);
    let ahead = ballot(0, u64::MAX, 1);
    for node in &mut three.nodes {
        assert_eq!(node.vote.promise(ahead, None, &|_| Ok(())), Ok(None));
    }
    assert!(matches!(three.propose(2, 10, "b").as_slice(), [Effect::Failed(_)]));
    assert_eq!(three.propose(2, 11, "b"), decided("b"));
}

#[test]
fn a_node_that_lost_its_disk_may_propose_but_has_no_vote() {
    let mut three = Calm::of(3);
    let back = Voter { node: NodeId(3), disk: 2 };
    three.nodes[2] = Decide::start(back, 7, voters(3), None).unwrap();
    three.silent = [NodeId(2)].into();
    assert_eq!(three.propose(1, 10, "a"), []);
    assert_eq!(three.node(1).standing().unwrap().refused, [(NodeId(3), Refusal::NoVote)].into());
    three.silent.clear();
    assert_eq!(three.propose(3, 11, "b"), decided("b"));

    // A proposer also ignores promises made under the new disk ID.
    let mut one = Decide::start(Voter { node: NodeId(1), disk: 1 }, 7, voters(3), None).unwrap();
    let mut effects = Vec::new();
    one.propose(Hlc(5), SOON, b"c".to_vec(), &mut effects).unwrap();
    one.saved(true, &mut effects);
    effects.clear();
    for (disk, accepts) in [(2, 0), (1, 2)] {
        let content = Content::Promise { disk, accepted: None };
        let promise = DecideMessage { epoch: 7, ballot: ballot(0, 5, 1), content };
        one.receive(NodeId(3), promise, &|_| Ok(()), &mut effects);
        let sent = effects.iter().filter(|effect| matches!(effect, Effect::Send { .. })).count();
        assert_eq!(sent, accepts, "disk {disk}");
    }
}

#[test]
fn nothing_is_promised_before_it_is_saved_and_a_restart_keeps_it() {
    let (me, mut effects) = (Voter { node: NodeId(1), disk: 1 }, Vec::new());
    let mut voter = Decide::start(me, 7, voters(3), None).unwrap();
    let prepare = |clock, node| {
        let content = Content::Prepare(Some(b"a".to_vec()));
        DecideMessage { epoch: 7, ballot: ballot(0, clock, node), content }
    };
    voter.receive(NodeId(2), prepare(20, 2), &|_| Ok(()), &mut effects);
    voter.receive(NodeId(3), prepare(30, 3), &|_| Ok(()), &mut effects);
    assert!(matches!(effects.as_slice(), [Effect::Save(_)]), "one save at a time: {effects:?}");
    effects.clear();
    voter.saved(false, &mut effects);
    let [Effect::Save(document)] = effects.as_slice() else { panic!("a failed save must not release replies") };
    let mut restarted = Decide::start(me, 7, voters(3), Some(document)).unwrap();
    let document = document.clone();
    effects.clear();
    voter.saved(true, &mut effects);
    assert!(matches!(effects.as_slice(), [Effect::Send { to: NodeId(3), .. }]), "{effects:?}");

    effects.clear();
    restarted.receive(NodeId(2), prepare(29, 2), &|_| Ok(()), &mut effects);
    let content = Content::Refused(Refusal::Promised(ballot(0, 30, 3)));
    let message = DecideMessage { epoch: 7, ballot: ballot(0, 29, 2), content };
    assert_eq!(effects, [Effect::Send { to: NodeId(2), message }]);
    assert_eq!(Decide::start(me, 7, voters(3), Some(&document[1..])).err(), Some(Malformed));
    let older = Decide::start(me, 6, voters(3), Some(&document)).unwrap();
    assert!(!older.has_vote(), "the topology is older than the vote");
}

#[test]
fn whoever_is_behind_is_told_the_topology() {
    let mut three = Calm::of(3);
    three.node(1).enter(8, voters(3));
    three.node(1).enter(7, voters(1));
    assert_eq!(three.propose(2, 10, "a"), [vec![Effect::Tell(NodeId(2)); 2], decided("a")].concat());
    assert_eq!(three.propose(1, 11, "b"), [Effect::Tell(NodeId(2)), Effect::Tell(NodeId(3))]);
}

#[test]
fn every_message_is_read_back_and_no_other_bytes_are() {
    let (ballot, value, disk) = (ballot(3, 4, 5), vec![7; 9], 6);
    let contents = [
        Content::Prepare(None),
        Content::Prepare(Some(value.clone())),
        Content::Promise { disk, accepted: Some((ballot, value.clone())) },
        Content::Accept(value),
        Content::Accepted { disk },
        Content::Refused(Refusal::Promised(ballot)),
        Content::Refused(Refusal::NoVote),
        Content::Refused(Refusal::Untrue("é".repeat(REASON_BYTES_MAX / 2))),
        Content::Behind,
    ];
    for content in contents {
        let message = DecideMessage { epoch: 7, ballot, content };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(DecideMessage::decode(&bytes), Ok(message));
        (0..bytes.len()).for_each(|end| assert_eq!(DecideMessage::decode(&bytes[..end]), Err(Malformed)));
        bytes.push(0);
        assert_eq!(DecideMessage::decode(&bytes), Err(Malformed));
    }
}

#[test]
fn what_is_too_long_is_refused_or_cut() {
    let mut one = Calm::of(1);
    let long = vec![0; VALUE_BYTES_MAX + 1];
    let refused = one.node(1).propose(Hlc(1), SOON, long.clone(), &mut Vec::new());
    assert_eq!(refused, Err(TooLong(VALUE_BYTES_MAX + 1)));
    let read_back = |content| {
        let mut bytes = Vec::new();
        DecideMessage { epoch: 7, ballot: ballot(0, 1, 1), content }.encode(&mut bytes);
        DecideMessage::decode(&bytes).map(|message| message.content)
    };
    assert_eq!(read_back(Content::Accept(long)), Err(Malformed));
    let reason = |text: String| Content::Refused(Refusal::Untrue(text));
    let (long, cut) = (format!("a{}", "é".repeat(200)), format!("a{}", "é".repeat(127)));
    assert_eq!(read_back(reason(long)), Ok(reason(cut)));
}
