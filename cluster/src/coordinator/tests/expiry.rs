//! Tests of the fences that keep a late renewal from reviving an expired key.

use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, Row, UnixMillis, Version};

use super::transactions::part;
use super::{Harness, ONE, PEER_REQUEST_ID, QUORUM, WALL_CLOCK, value, version};
use crate::coordinator::locks::{LockRequest, WaitPolicy};
use crate::coordinator::{OpId, Shell};
use crate::level::QuorumMode;
use crate::message::{CasMode, Message};
use crate::outcome::Outcome;
use crate::rmw::{Rmw, SetCondition};
use crate::transaction::{ExpiryAccess, TransactionPart};

const EXPIRY: UnixMillis = WALL_CLOCK;
const FENCE: Hlc = Hlc::from_millis(EXPIRY.0);

fn lease() -> Record {
    Record::from_register(version(7), Some(EXPIRY), Some(b"holder"))
}

/// `harness`, with a key that has just expired on this node.
fn with_lease(mut harness: Harness) -> Harness {
    harness.shell.record = Some(lease());
    harness
}

impl Harness {
    fn has_fence_request(&self, node: u64) -> bool {
        matches!(self.pending_requests(node).first(), Some((_, Message::CancelCas { ballot: FENCE, .. })))
    }

    /// Answers all requests as replicas with `record` would, until none remains.
    fn reply_to_all(&mut self, record: &Record) {
        for node in [2, 3].repeat(8) {
            if !self.pending_requests(node).is_empty() {
                self.reply_as_replica(node, record);
            }
        }
    }

    /// Answers the digest request of a quorum read.
    fn reply_to_read(&mut self, record: &Record) {
        self.reply_as_replica(self.replicas[1].0, record);
    }

    fn lock_key(&mut self) -> u64 {
        let key_hash = KeyRef::new(0, self.key.as_bytes()).hash64();
        let request = LockRequest { rank: Version::ZERO, wait_policy: WaitPolicy::Never };
        self.shell.lock(key_hash, OpId::default(), request);
        key_hash
    }

    fn lease_part(&self, access: ExpiryAccess) -> TransactionPart {
        let is_written = matches!(access, ExpiryAccess::Renewed(_));
        let mut part = TransactionPart { expiry: Some(access), ..part(&self.key, &lease(), is_written) };
        if is_written {
            // A transaction's versions come from the hybrid logical clock, which keeps advancing while it runs.
            part.rows = value(FENCE.0 + 1, b"holder");
        }
        part
    }

    /// Whether this node prepares a transaction that renews the lease.
    fn prepares_renewal(&mut self) -> bool {
        self.receive_prepare(1, vec![self.lease_part(ExpiryAccess::Renewed(EXPIRY))]);
        self.commit_batch();
        matches!(self.responses().pop().unwrap(), Message::Prepared { .. })
    }

    /// Whether this node accepts a compare-and-set of the lease with the timestamp `hlc`.
    fn accepts_cas(&mut self, hlc: Hlc, mode: CasMode) -> bool {
        let name = self.key.clone();
        let (key, body) = (KeyRef::new(0, name.as_bytes()), Body::Value(b"holder"));
        let row = Row { key, cell: Cell::Register, version: version(hlc.0), expiry: None, body };
        let (request, quorum_mode) = (PEER_REQUEST_ID, QuorumMode::Strict);
        let expected_digest = self.shell.record.as_ref().unwrap().digest();
        let cas = Message::Cas {
            request,
            requested_at: Hlc(u64::MAX),
            expected_digest,
            mode,
            primary_index: 0,
            quorum_mode,
            row,
        };
        self.receive_from(2, cas);
        self.commit_batch();
        matches!(self.responses().pop().unwrap(), Message::Applied { .. })
    }
}

#[test]
fn a_quorum_read_fences_a_majority_before_it_reports_an_expiry() {
    let mut harness = with_lease(Harness::new());
    let tag = harness.read(QUORUM);
    harness.reply_to_read(&lease());
    assert!(harness.is_pending(tag) && harness.has_fence_request(2) && harness.has_fence_request(3));
    assert_eq!(harness.shell.newest_in_doubt_hlc, FENCE);
    harness.reply_to_all(&lease());
    assert_eq!(harness.outcome(tag), Outcome::Record(lease()));
}

#[test]
fn a_read_waits_for_a_renewal_that_is_being_committed_and_returns_its_row() {
    let mut harness = with_lease(Harness::new());
    let (key_hash, tag) = (harness.lock_key(), harness.read(QUORUM));
    harness.reply_to_read(&lease());
    harness.reply(2, |_, request| Message::Conflict { request });
    harness.reply_as_replica(3, &lease());
    assert!(harness.is_pending(tag) && harness.pending_requests(2).is_empty());
    let renewed = value(FENCE.0 - 1, b"holder");
    harness.shell.record = Some(renewed.clone());
    harness.shell.unlock(key_hash);
    harness.advance_ms(10);
    harness.reply_to_all(&renewed);
    assert_eq!(harness.outcome(tag), Outcome::Record(renewed));
}

#[test]
fn a_read_ends_although_the_key_is_always_locked_and_every_new_value_has_expired() {
    let mut harness = with_lease(Harness::new());
    harness.lock_key();
    let tag = harness.read(QUORUM);
    harness.reply_to_read(&lease());
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::Conflict { request });
    }
    let rewritten = Record::from_register(version(8), Some(UnixMillis(EXPIRY.0 + 1)), Some(b"next"));
    harness.shell.record = Some(rewritten.clone());
    harness.advance_ms(10);
    harness.reply_to_read(&rewritten);
    assert_eq!(harness.outcome(tag), Outcome::Record(rewritten));
}

#[test]
fn a_single_replica_waits_for_the_lock_until_the_key_needs_no_fence() {
    let mut harness = with_lease(Harness::with_nodes(1, |_| true));
    let tag = harness.read(QUORUM);
    assert_eq!(harness.outcome(tag), Outcome::Record(lease()));
    harness.lock_key();
    let tag = harness.read(QUORUM);
    harness.advance_ms(2 * harness.clock.skew_ms_max() - 20);
    assert!(harness.is_pending(tag));
    harness.advance_ms(20);
    assert_eq!(harness.outcome(tag), Outcome::Record(lease()));
}

#[test]
fn reads_at_level_one_and_reads_of_old_expiries_send_no_fence() {
    let mut harness = with_lease(Harness::new());
    let local_tag = harness.read(ONE);
    harness.advance_ms(2 * harness.clock.skew_ms_max());
    let quorum_tag = harness.read(QUORUM);
    harness.reply_to_read(&lease());
    assert_eq!(
        [local_tag, quorum_tag].map(|tag| harness.outcome(tag)),
        [(); 2].map(|()| Outcome::Record(lease()))
    );
    assert_eq!(harness.shell.newest_in_doubt_hlc, Hlc::ZERO);
}

#[test]
fn an_rmw_that_only_observes_an_expiry_fences_it_too() {
    let mut harness = with_lease(Harness::new());
    let tag = harness.rmw(&Rmw::set(b"other", SetCondition::Xx, None), (QUORUM, QUORUM));
    harness.reply_to_read(&lease());
    assert!(harness.is_pending(tag) && harness.has_fence_request(2));
    harness.reply_to_all(&lease());
    assert!(matches!(harness.outcome(tag), Outcome::RmwDone(_)));
}

#[test]
fn a_late_renewal_is_prepared_unless_a_reader_may_have_observed_the_expiry() {
    assert!(with_lease(Harness::new()).prepares_renewal());

    let mut harness = with_lease(Harness::new());
    harness.commit_transaction(vec![harness.lease_part(ExpiryAccess::Observed(EXPIRY))], None);
    harness.reply_prepared(3);
    assert!(!harness.prepares_renewal());

    let mut harness = with_lease(Harness::new());
    harness.advance_ms(harness.clock.skew_ms_max());
    assert!(!harness.prepares_renewal());
}

#[test]
fn a_read_only_transaction_that_has_observed_an_expiry_waits_for_the_lock() {
    let mut harness = with_lease(Harness::new());
    harness.lock_key();
    let tag = harness.commit_transaction(vec![harness.lease_part(ExpiryAccess::Observed(EXPIRY))], None);
    assert!(harness.is_pending(tag) && harness.shell.sent.is_empty());
}

#[test]
fn a_proposal_from_before_a_final_expiry_is_rejected_unless_it_is_a_recovery() {
    let (before, after) = (Hlc(FENCE.0 - 1), Hlc(FENCE.0 + 1));
    assert!(with_lease(Harness::new()).accepts_cas(before, CasMode::Store));
    let swept = Record::from_register(version(7), Some(EXPIRY), None);
    for record in [lease(), swept] {
        let accepts = |hlc, mode| {
            let mut harness = Harness::new();
            harness.shell.record = Some(record.clone());
            harness.advance_ms(harness.clock.skew_ms_max());
            harness.accepts_cas(hlc, mode)
        };
        assert!(!accepts(before, CasMode::Store));
        assert!(accepts(after, CasMode::Store) && accepts(before, CasMode::Repeat { ballot: after }));
    }
}
