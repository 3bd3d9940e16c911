//! Tests of epoch fencing. Each version of the ring has a sequence number, its epoch. A node tells its peers
//! the epoch of the ring that it uses to route requests. Once a node has set a fence at an epoch, it rejects
//! the requests of peers that have not announced that epoch.

use super::*;

/// Returns a harness whose ring has epoch 1, and in which node 1 is the first of the test key's three
/// replicas. Also returns the ring of the next epoch, in which node 4 has replaced node 1 for every key.
fn harness() -> (Harness, Arc<Ring>) {
    let mut harness = Harness::new();
    harness.core.resume_at_epoch(1);
    let next_members = [2, 3, 4].map(|id| RingMember::new(NodeId(id), 16));
    (harness, Arc::new(Ring::build(&next_members, 3)))
}

/// The last epoch announced to `node`.
fn last_announced_epoch(harness: &Harness, node: u64) -> Option<u64> {
    let mut epochs = harness.pending_requests(node).into_iter().filter_map(|(_, message)| match message {
        Message::RoutingEpoch { epoch } => Some(epoch),
        _ => None,
    });
    epochs.next_back()
}

fn receive_epoch(harness: &mut Harness, epoch: u64) {
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, Message::RoutingEpoch { epoch });
}

fn receive_read(harness: &mut Harness) {
    let key = KeyRef::new(0, b"k");
    let message = Message::Read { request: PEER_REQUEST_ID, level: super::QUORUM.into(), key };
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, message);
}

#[test]
fn the_new_epoch_is_announced_only_after_the_operations_on_the_old_ring_have_ended() {
    let (mut harness, next_ring) = harness();
    let tag = harness.set(b"v", QUORUM);
    harness.core.set_ring(next_ring, 2);
    harness.advance_ms(1);
    assert_eq!(last_announced_epoch(&harness, 2), None, "the write is still in flight on the old ring");
    // `fence` tries to set a fence at the given epoch, and returns whether the fence is set. The argument
    // `true` forces the fence, which means that it is set even if some peers have not announced the epoch.
    assert!(!harness.core.fence(2, true), "even a forced fence waits for this node's own operations");
    harness.commit_batch();
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.reply_as_replica(3, &Record::ABSENT);
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
    harness.advance_ms(200);
    assert_eq!([2, 3].map(|node| last_announced_epoch(&harness, node)), [Some(2); 2]);
    assert!(harness.core.fence(2, false));
}

#[test]
fn a_fence_rejects_peers_that_have_not_announced_its_epoch() {
    let (mut harness, next_ring) = harness();
    receive_epoch(&mut harness, 1);
    harness.core.set_ring(next_ring, 2);
    harness.advance_ms(1);
    assert!(!harness.core.fence(2, false), "a peer may still route requests by the old ring");
    receive_read(&mut harness);
    assert!(matches!(harness.responses()[..], [Message::Found { .. }]));
    // A forced fence (the argument `true`) is set even though the peer has not announced the new epoch.
    assert!(harness.core.fence(2, true));
    receive_read(&mut harness);
    let rejection = Message::Failed { request: PEER_REQUEST_ID, reason: Reason::Declined };
    assert_eq!(harness.responses()[1..], [rejection]);
    receive_epoch(&mut harness, 2);
    receive_read(&mut harness);
    assert!(matches!(harness.responses()[2..], [Message::Found { .. }]));
}

#[test]
fn an_rmw_routed_by_the_old_ring_is_served_until_the_fence_is_set() {
    let (mut harness, next_ring) = harness();
    receive_epoch(&mut harness, 1);
    harness.core.set_ring(next_ring, 2);
    let increment = Rmw::Add { delta: 1 };
    harness.receive_forwarded_rmw(2, increment, (QUORUM, QUORUM));
    assert!(harness.responses().is_empty(), "this node executes the RMW");
    assert!(!harness.shell.locks.is_empty());
    harness.advance_ms(2_000);
    // A peer that routes by the new ring never forwards a read-modify-write (RMW) to this node, and the fence
    // rejects peers that route by the old ring. Once the fence is set, this node therefore stops acting as
    // primary.
    receive_epoch(&mut harness, 2);
    harness.advance_ms(1);
    assert!(harness.core.fence(2, false));
    let earlier_reply_count = harness.responses().len();
    harness.receive_forwarded_rmw(2, increment, (QUORUM, QUORUM));
    let rejection = Message::Failed { request: PEER_REQUEST_ID, reason: Reason::Declined };
    assert_eq!(harness.responses()[earlier_reply_count..], [rejection]);
}

/// A replica may send this reply on the link that carried the request, which has no announced epoch.
#[test]
fn a_former_primary_learns_of_a_failover_despite_the_fence() {
    let mut harness = Harness::new();
    harness.core.resume_at_epoch(2);
    let failover = Message::Failover { key_hash: 7, requested_at: REQUESTED_AT };
    harness.core.receive(&mut harness.shell, harness.now, NodeId(2), LINK, failover);
    assert!(harness.shell.has_recorded_failover(7, REQUESTED_AT));
}
