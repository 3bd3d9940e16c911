//! Stale replicas and their hint holders: which replies count toward a read quorum.

use super::*;
use crate::gossip::KeptFor;

/// A harness in which node 1 is the first of three replicas, followed by the other two replicas and their two
/// possible fallbacks.
fn bench() -> (Bench, [u64; 2], [u64; 2]) {
    let bench = Bench::with(5, |replicas| replicas[0] == NodeId(1));
    let others = [bench.replicas[1].0, bench.replicas[2].0];
    let slot = KeyRef::new(0, bench.key.as_bytes()).slot();
    let fallbacks: Vec<u64> = bench.core.env.ring.fallbacks(slot).map(|node| node.0).collect();
    (bench, others, fallbacks.try_into().unwrap())
}

fn kept_for(targets: &[u64]) -> KeptFor {
    KeptFor::of(targets.iter().map(|&node| NodeId(node)))
}

fn asked(bench: &Bench) -> Vec<u64> {
    (2..=5).filter(|&node| !bench.requests(node).is_empty()).collect()
}

#[test]
fn a_replica_that_is_back_is_left_out_while_others_are_enough() {
    let (mut bench, [stale, well], [keeper, _]) = bench();
    bench.core.set_kept(NodeId(keeper), kept_for(&[stale]));
    let tag = bench.read(QUORUM);
    assert_eq!(asked(&bench), [well]);
    bench.serve(well, &Record::ABSENT);
    assert_eq!(bench.outcome(tag), Outcome::Record(Record::ABSENT));
}

#[test]
fn replicas_that_are_back_count_together_with_who_keeps_their_rows() {
    let (mut bench, stale, [keeper, idle]) = bench();
    bench.core.set_kept(NodeId(keeper), kept_for(&stale));
    let tag = bench.read(QUORUM);
    let mut expected = [stale[0], stale[1], keeper];
    expected.sort_unstable();
    assert_eq!(asked(&bench), expected);
    stale.iter().for_each(|&node| bench.serve(node, &Record::ABSENT));
    assert!(bench.is_open(tag), "all replicas agree, but two may have missed the same write");
    let newest = value(7, b"kept");
    bench.serve(keeper, &newest);
    bench.serve(keeper, &newest);
    // Two replicas store the row before the read returns it. No other node is repaired.
    bench.commit(true);
    bench.serve(stale[0], &Record::ABSENT);
    assert_eq!(bench.outcome(tag), Outcome::Record(newest));
    assert!(bench.requests(keeper).is_empty() && bench.requests(idle).is_empty());
}

#[test]
fn a_keeper_that_has_nothing_or_is_gone_is_no_hindrance() {
    for is_gone in [false, true] {
        let (mut bench, stale, [keeper, _]) = bench();
        bench.core.set_kept(NodeId(keeper), kept_for(&stale));
        let held = value(7, b"held");
        bench.shell.record = Some(held.clone());
        let tag = bench.read(QUORUM);
        stale.iter().for_each(|&node| bench.serve(node, &held));
        assert!(bench.is_open(tag));
        if is_gone {
            bench.down(keeper);
        } else {
            bench.serve(keeper, &Record::ABSENT);
        }
        assert_eq!(bench.outcome(tag), Outcome::Record(held));
        assert!(bench.requests(keeper).len() <= usize::from(is_gone), "the hint holder receives no repair");
    }
}

#[test]
fn whoever_is_back_may_have_missed_rows_until_gossip_has_told() {
    let (mut bench, others, keepers) = bench();
    for node in others {
        bench.down(node);
        bench.core.peer_up(&mut bench.shell, NodeId(node));
    }
    bench.read(QUORUM);
    assert!(keepers.iter().all(|keeper| asked(&bench).contains(keeper)));
    bench.wait(1);
    bench.wait(3_000);
    let before = bench.shell.sent.len();
    bench.read(QUORUM);
    assert_eq!(bench.shell.sent.len(), before + 1);
}

#[test]
fn an_increment_is_not_made_on_what_two_replicas_have_missed() {
    let (mut bench, stale, [keeper, _]) = bench();
    bench.core.set_kept(NodeId(keeper), kept_for(&[1, stale[0], stale[1]]));
    let tag = bench.modify(&Modify::Add { delta: 1 }, (QUORUM, QUORUM));
    assert!(matches!(bench.requests(keeper)[0].1, Message::Read { .. } | Message::Digest { .. }));
    assert!(bench.is_open(tag) && bench.shell.applies.is_empty());
}
