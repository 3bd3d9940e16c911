//! Epoch fencing and the announcement of epochs to peers.

use super::*;

/// Node 1 as the first of three replicas in epoch 1, and a next ring in which a fourth node replaces it for
/// every key.
fn bench() -> (Bench, Arc<Ring>) {
    let mut bench = Bench::new();
    bench.core.begin_at(1);
    let others = [2, 3, 4].map(|id| RingMember::new(NodeId(id), 16));
    (bench, Arc::new(Ring::build(&others, 3)))
}

/// The last epoch announced to `node`.
fn told(bench: &Bench, node: u64) -> Option<u64> {
    let told = bench.requests(node).into_iter().filter_map(|(_, message)| match message {
        Message::Routed { epoch } => Some(epoch),
        _ => None,
    });
    told.last()
}

fn hear(bench: &mut Bench, epoch: u64) {
    bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, Message::Routed { epoch });
}

fn ask(bench: &mut Bench) {
    let key = KeyRef::new(0, b"k");
    let message = Message::Read { request: FORWARDED, level: super::QUORUM.into(), key };
    bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
}

#[test]
fn peers_are_told_once_operations_by_the_ring_before_have_ended() {
    let (mut bench, next) = bench();
    let tag = bench.set(b"v", QUORUM);
    bench.core.set_ring(next, 2);
    bench.wait(1);
    assert_eq!(told(&bench, 2), None, "the write is still in flight on the old ring");
    assert!(!bench.core.fence(2, true), "even a forced fence waits for local operations");
    bench.commit(true);
    bench.serve(2, &Record::ABSENT);
    bench.serve(3, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    bench.wait(200);
    assert_eq!([2, 3].map(|node| told(&bench, node)), [Some(2); 2]);
    assert!(bench.core.fence(2, false));
}

#[test]
fn behind_a_fence_nothing_is_done_for_whoever_has_not_told() {
    let (mut bench, next) = bench();
    hear(&mut bench, 1);
    bench.core.set_ring(next, 2);
    bench.wait(1);
    assert!(!bench.core.fence(2, false), "a peer may still route requests by the old plan");
    ask(&mut bench);
    assert!(matches!(bench.responses()[..], [Message::Found { .. }]));
    assert!(bench.core.fence(2, true));
    ask(&mut bench);
    let refused = Message::Failed { request: FORWARDED, reason: Reason::NotReplica };
    assert_eq!(bench.responses()[1..], [refused]);
    hear(&mut bench, 2);
    ask(&mut bench);
    assert!(matches!(bench.responses()[2..], [Message::Found { .. }]));
}

#[test]
fn a_peer_that_has_not_heard_of_a_new_ring_is_led_by_the_former_one_until_a_fence_stands() {
    let (mut bench, next) = bench();
    hear(&mut bench, 1);
    bench.core.set_ring(next, 2);
    let increment = Modify::Add { delta: 1 };
    bench.forward_from(2, increment, (QUORUM, QUORUM));
    assert!(bench.responses().is_empty(), "this node executes the RMW");
    assert!(!bench.shell.locks.is_empty());
    bench.wait(2_000);
    // A peer that knows the new ring never contacts this node, and the fence rejects all others.
    hear(&mut bench, 2);
    bench.wait(1);
    assert!(bench.core.fence(2, false));
    let before = bench.responses().len();
    bench.forward_from(2, increment, (QUORUM, QUORUM));
    let refused = Message::Failed { request: FORWARDED, reason: Reason::NotReplica };
    assert_eq!(bench.responses()[before..], [refused]);
}
