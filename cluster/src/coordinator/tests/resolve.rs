//! A compare-and-set that one acceptor has rejected, and the other may have stored.

use gyre_storage::{KeyRef, Record, Version};

use super::modifies::SET_NX;
use super::{Bench, QUORUM, timeout, value};
use crate::coordinator::Tag;
use crate::level::Quorums;
use crate::message::{CasMode, Message, Reason};
use crate::modify::ModifyReply;
use crate::outcome::Outcome;

/// The mode and the row version of the only unanswered request to node 2, which must be a CAS.
fn cas(bench: &Bench) -> (CasMode, Version) {
    match bench.requests(2)[..] {
        [(_, Message::Change { mode, row, .. })] => (mode, row.version),
        ref other => panic!("{other:?}"),
    }
}

fn reject(bench: &mut Bench) {
    bench.answer(2, |_, request| Message::Apart { request });
}

/// Starts a `SET NX` that node 2 rejects and node 3 never answers. Returns its tag and its row's version.
fn in_doubt(bench: &mut Bench) -> (Tag, Version) {
    let tag = bench.modify(&SET_NX, (QUORUM, QUORUM));
    let (_, version) = cas(bench);
    reject(bench);
    bench.down(3);
    (tag, version)
}

/// The result of validating a write of the key on this node.
fn write_conflict(bench: &Bench) -> Option<Reason> {
    let key_hash = KeyRef::new(0, bench.key.as_bytes()).hash64();
    bench.core.env.config.transactions.conflict(key_hash, true, Quorums::Strict, bench.now.mono)
}

#[test]
fn the_same_row_is_proposed_again_before_any_other_write() {
    let mut bench = Bench::new();
    let (tag, version) = in_doubt(&mut bench);
    assert!(bench.shell.locks.is_empty(), "a transaction may be waiting for the lock");
    assert_eq!(write_conflict(&bench), Some(Reason::Busy));
    bench.serve(2, &Record::ABSENT);
    assert_eq!(cas(&bench), (CasMode::Resolve, version));
    bench.serve(2, &Record::ABSENT);
    assert_eq!(write_conflict(&bench), Some(Reason::Busy), "the row is not stored here yet");
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Modified(ModifyReply::Done));
    assert_eq!(write_conflict(&bench), None);
}

#[test]
fn the_outcome_is_unknown_if_the_key_has_changed() {
    let mut bench = Bench::new();
    let (tag, _) = in_doubt(&mut bench);
    let other = value(1, b"other");
    bench.serve(2, &other);
    bench.serve(2, &other);
    bench.commit(true);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    assert_eq!((&bench.shell.record, write_conflict(&bench)), (&Some(other), None));
}

#[test]
fn the_outcome_is_unknown_if_the_read_fails() {
    let mut bench = Bench::new();
    let (tag, _) = in_doubt(&mut bench);
    bench.answer(2, |_, request| Message::Failed { request, reason: Reason::InDoubt });
    assert_eq!((bench.outcome(tag), write_conflict(&bench)), (timeout(2, 0), None));
}

#[test]
fn the_number_of_attempts_is_limited() {
    let mut bench = Bench::new();
    let (tag, _) = in_doubt(&mut bench);
    for _ in 0..3 {
        assert!(bench.is_open(tag));
        bench.serve(2, &Record::ABSENT);
        reject(&mut bench);
    }
    assert_eq!((bench.outcome(tag), write_conflict(&bench)), (timeout(2, 0), None));
    assert!(bench.shell.applies.is_empty());
}
