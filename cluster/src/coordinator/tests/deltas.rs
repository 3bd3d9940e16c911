//! Tests of the read repair of paged collections, in which the replicas exchange deltas.

use std::ops::Range;

use gyre_storage::Projection;

use super::hint_holders::{harness, hash, hint_targets};
use super::*;

/// A read of a paged hash. Each of the key's three replicas and two hint holders has different fields.
struct DivergedRead {
    harness: Harness,
    tag: Tag,
    replicas: [u64; 2],
    hint_holders: [u64; 2],
    /// The record of each peer.
    records: BTreeMap<u64, Record>,
}

impl DivergedRead {
    /// Starts the read, and runs it until it first requests a delta. Each peer has `field_count` fields.
    fn start(field_count: u128) -> DivergedRead {
        let (mut harness, replicas, hint_holders) = harness();
        for node in hint_holders {
            harness.core.set_hint_targets(NodeId(node), hint_targets(&[1, replicas[0], replicas[1]]));
        }
        harness.shell.record = Some(hash(0..1));
        let records = (2..=5).map(|node| (node, hash(fields_of(node, field_count)))).collect();
        let tag = harness.read(QUORUM);
        let mut read = DivergedRead { harness, tag, replicas, hint_holders, records };
        for _ in 0..100 {
            (2..=5).for_each(|node| read.answer_up_to_delta(node));
            if !read.peers_asked_for_delta().is_empty() {
                return read;
            }
            read.harness.advance_ms(1);
        }
        panic!("the read has not requested a delta");
    }

    fn peers_asked_for_delta(&self) -> Vec<u64> {
        let is_asked =
            |&node: &u64| self.harness.pending_requests(node).iter().any(|(_, sent)| is_delta_read(sent));
        (2..=5).filter(is_asked).collect()
    }

    fn has_pushed(&self) -> bool {
        let mut sent = self.harness.shell.sent.iter().map(|sent| Message::decode(&sent.bytes).unwrap());
        sent.any(|message| matches!(message, Message::MergeRows { .. }))
    }

    fn answer_up_to_delta(&mut self, node: u64) {
        while self.harness.pending_requests(node).first().is_some_and(|(_, sent)| !is_delta_read(sent)) {
            self.answer_oldest(node);
        }
    }

    /// Answers the requests that the `nodes` have received so far, and commits the local batch.
    fn round_trip(&mut self, nodes: &[u64]) {
        let counts: Vec<usize> =
            nodes.iter().map(|&node| self.harness.pending_requests(node).len()).collect();
        for (&node, count) in nodes.iter().zip(counts) {
            (0..count).for_each(|_| self.answer_oldest(node));
        }
        self.harness.commit_batch();
    }

    fn answer_oldest(&mut self, node: u64) {
        let stored = self.records.get_mut(&node).unwrap();
        self.harness.reply(node, |message, request| match message {
            Message::Digest { scope, .. } => Message::DigestReply { request, digest: scope.digest(stored) },
            Message::Read { key, .. } => match key.projection {
                Projection::WholeUnlessPaged => Message::Failed { request, reason: Reason::LargeCollection },
                Projection::Delta(cursor) => {
                    Message::Found { request, record: stored.clone().into_delta(cursor).unwrap() }
                }
                _ => Message::Found { request, record: stored.clone() },
            },
            Message::MergeRows { record, .. } => {
                *stored = stored.merge(record);
                Message::Applied { request }
            }
            other => panic!("unexpected request: {other:?}"),
        });
    }

    /// The digest of the union of this node's initial record and those of the `nodes`.
    fn merged_digest(&self, nodes: &[u64]) -> u64 {
        nodes.iter().fold(hash(0..1), |merged, node| merged.merge(&self.records[node])).digest()
    }

    fn replica_digests(&self) -> [u64; 2] {
        self.replicas.map(|node| self.records[&node].digest())
    }
}

fn fields_of(node: u64, count: u128) -> Range<u128> {
    u128::from(node) * count..u128::from(node + 1) * count
}

fn is_delta_read(message: &Message<'_>) -> bool {
    matches!(message, Message::Read { key, .. } if matches!(key.projection, Projection::Delta(_)))
}

#[test]
fn an_exchange_pulls_from_all_peers_in_one_round_trip_and_pushes_to_all_replicas_in_another() {
    let mut read = DivergedRead::start(10);
    let merged = read.merged_digest(&[2, 3, 4, 5]);
    assert_eq!(read.peers_asked_for_delta(), [2, 3, 4, 5]);
    read.round_trip(&[2, 3, 4, 5]);
    read.round_trip(&[2, 3, 4, 5]);
    assert_eq!(read.replica_digests(), [merged; 2]);
    // The read ends once it has compared the digests again.
    for _ in 0..2 {
        read.harness.advance_ms(10);
        read.round_trip(&[2, 3, 4, 5]);
    }
    assert!(matches!(read.harness.outcome(read.tag), Outcome::Record(record) if record.digest() == merged));
}

#[test]
fn concurrent_pulls_of_several_batches_advance_independently_and_end_before_the_pushes_begin() {
    // The fields of each peer fill three batches.
    let mut read = DivergedRead::start(625);
    let (merged, slow) = (read.merged_digest(&[2, 3, 4, 5]), read.hint_holders[0]);
    let others: Vec<u64> = (2..=5).filter(|&node| node != slow).collect();
    (0..3).for_each(|_| read.round_trip(&others));
    assert!(read.peers_asked_for_delta() == [slow] && !read.has_pushed());
    (0..4).for_each(|_| read.round_trip(&[2, 3, 4, 5]));
    assert_eq!(read.replica_digests(), [merged; 2]);
}

#[test]
fn an_exchange_continues_without_a_peer_that_fails_or_does_not_reply() {
    for is_silent in [false, true] {
        let mut read = DivergedRead::start(10);
        let failed = read.hint_holders[0];
        let others: Vec<u64> = (2..=5).filter(|&node| node != failed).collect();
        let merged = read.merged_digest(&others);
        read.round_trip(&others);
        if is_silent {
            let timeout = read.harness.core.env.config.request_timeout;
            read.harness.advance_ms(u64::try_from(timeout.as_millis()).unwrap() + 1);
        } else {
            read.harness.disconnect(failed);
        }
        read.round_trip(&others);
        assert_eq!(read.replica_digests(), [merged; 2]);
    }
}
