//! Read-modify-writes: forwarding, locking, reading and compare-and-set.

use super::{Bench, FORWARDED, QUORUM, timeout, unavailable, value};
use crate::level::Quorums;
use crate::message::{Levels, Message, Reason};
use crate::modify::{ExpiryChange, Modify, ModifyReply, SetCondition, put_command};
use crate::node::NodeId;
use crate::outcome::Outcome;

use gyre_storage::{Body, Cell, Extent, Form, KeyRef, Kind, Patch, Place, Record, Row};

const LEVELS: Levels = Levels { read: QUORUM, write: QUORUM, quorums: Quorums::Sloppy };
pub(super) const SET_NX: Modify<'static> = Modify::Set {
    value: b"mine",
    form: None,
    condition: SetCondition::Nx,
    expiry: ExpiryChange::Clear,
    get: false,
};

const APPEND: Modify<'static> = Modify::Append { value: b"!", bytes_max: 100 };

fn forwarded(bench: &Bench, node: u64) -> bool {
    matches!(bench.requests(node).first(), Some((_, Message::Modify { .. })))
}

#[test]
fn a_row_is_stored_here_once_another_replica_has_accepted_it() {
    let mut bench = Bench::new();
    let tag = bench.modify(&SET_NX, LEVELS);
    assert!(bench.shell.applies.is_empty(), "no replica has accepted the row");
    bench.serve(2, &Record::ABSENT);
    assert_eq!(bench.shell.applies.len(), 1);
    assert!(bench.is_open(tag) && !bench.shell.locks.is_empty());
    bench.commit(true);
    assert_eq!(bench.outcome(tag), Outcome::Modified(ModifyReply::Done));
    assert!(bench.shell.locks.is_empty());
    // A replica that reports a conflict still receives the row.
    bench.serve(3, &value(1, b"other"));
    assert!(matches!(bench.requests(3)[..], [(_, Message::Apply { .. })]));
}

#[test]
fn what_nobody_accepts_is_made_anew_from_what_a_read_shows() {
    let mut bench = Bench::new();
    let (theirs, tag) = (value(5, b"theirs"), bench.modify(&APPEND, LEVELS));
    bench.serve(2, &theirs);
    bench.serve(3, &theirs);
    assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty(), "the key is unlocked during the read");
    let asked = if bench.requests(2).is_empty() { 3 } else { 2 };
    bench.serve(asked, &theirs);
    bench.serve(asked, &theirs);
    bench.commit(true);
    let proposed = |bench: &Bench| match bench.requests(asked)[..] {
        [(_, Message::Change { row, .. })] => row.body == Body::string(b"theirs!", Some(Form::Raw)),
        ref other => panic!("{other:?}"),
    };
    assert!(proposed(&bench) && bench.is_open(tag));
    assert_eq!(bench.core.statistics().repeated, 1);
}

#[test]
fn if_nobody_says_whether_he_has_it_the_client_hears_that_it_may_have_been_done() {
    let mut bench = Bench::new();
    let tag = bench.modify(&SET_NX, LEVELS);
    bench.down(2);
    bench.down(3);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty());
}

#[test]
fn what_changes_nothing_writes_nothing_but_has_read_at_its_level() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"theirs"));
    let tag = bench.modify(&SET_NX, LEVELS);
    assert!(bench.is_open(tag));
    let asked = bench.shell.sent[0].to.0;
    bench.serve(asked, &value(1, b"theirs"));
    assert_eq!(bench.outcome(tag), Outcome::Modified(ModifyReply::Nil));
    assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty());
}

#[test]
fn the_written_version_is_after_the_one_read_even_if_that_lies_in_the_future() {
    let mut bench = Bench::new();
    let future = value((super::WALL.0 + 3_600_000) << 16, b"future");
    bench.shell.record = Some(future.clone());
    bench.modify(&APPEND, LEVELS);
    // This node's clock is behind the stored version, so the key is read first.
    let asked = bench.shell.sent[0].to.0;
    bench.serve(asked, &future);
    bench.serve(asked, &future);
    let written = &bench.shell.applies[0].1;
    assert!(written.base() > future.base());
    assert_eq!(written.register().unwrap().value, Some(&b"future!"[..]));
}

#[test]
fn of_a_large_collection_that_is_not_in_memory_a_change_takes_what_it_names() {
    let place = Place::named(Kind::Set, b"a");
    let mut named = Vec::new();
    place.put(&mut named);
    for (name, extent) in [(&b"sadd"[..], Extent::Places(&named)), (b"spop", Extent::Whole)] {
        let mut bench = Bench::new();
        bench.shell.record = None;
        let mut commands = Vec::new();
        put_command(&mut commands, name, [&b"a"[..]].into_iter().take(usize::from(name == b"sadd")));
        bench.modify(&Modify::Run { commands: &commands }, LEVELS);
        let ticket = bench.shell.disk_reads.remove(0);
        bench.core.too_large(&mut bench.shell, bench.now, ticket);
        let mut patch = Patch::default();
        patch.put(Place::named(Kind::Set, b"b"), b"b", b"");
        let (key, patch) = (KeyRef::new(0, b"k"), patch.into_bytes());
        let version = super::version(1);
        let row = Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) };
        let ticket = bench.shell.disk_reads.remove(0);
        bench.core.local_record(&mut bench.shell, bench.now, ticket, Some(Record::of_row(&row)));
        let requests = bench.requests(2);
        let [(_, Message::Change { row, .. })] = &requests[..] else { panic!("{requests:?}") };
        assert_eq!(row.key.extent, extent, "the other replica compares the same projection");
    }
}

#[test]
fn a_second_change_of_a_key_waits_for_the_first() {
    let mut bench = Bench::new();
    let (first, second) = (bench.modify(&SET_NX, LEVELS), bench.modify(&SET_NX, LEVELS));
    assert_eq!(bench.requests(2).len(), 1);
    [2, 3].into_iter().for_each(|node| bench.serve(node, &Record::ABSENT));
    bench.commit(true);
    assert!(!bench.is_open(first) && bench.is_open(second));
    bench.hand_locks_on();
    let (asked, held) = (bench.shell.sent.last().unwrap().to.0, bench.shell.record.clone().unwrap());
    bench.serve(asked, &held);
    assert_eq!(bench.outcome(second), Outcome::Modified(ModifyReply::Nil));
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn a_long_string_is_read_only_to_be_sent_to_who_lacks_it() {
    let mut bench = Bench::new();
    (bench.shell.versions, bench.shell.record) = (Some(value(5, b"")), Some(value(5, b"long")));
    bench.modify(&Modify::Delete, LEVELS);
    for peer in [2, 3] {
        assert!(matches!(
            bench.requests(peer)[..],
            [(_, Message::Change { row: Row { body: Body::Tombstone, .. }, .. })]
        ));
        bench.serve(peer, &value(3, b"old"));
    }
    // The peers lack the string.
    let peer = if bench.requests(2).is_empty() { 3 } else { 2 };
    bench.serve(peer, &value(3, b"old"));
    bench.serve(peer, &value(3, b"old"));
    match &bench.requests(peer)[..] {
        [(_, Message::Repair { record, .. })] => {
            assert_eq!(record.register().unwrap().value, Some(&b"long"[..]));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_lock_that_comes_too_late_is_given_back() {
    let mut bench = Bench::new();
    let first = bench.modify(&SET_NX, LEVELS);
    bench.now.mono.0 += 1_000;
    let second = bench.modify(&SET_NX, LEVELS);
    bench.wait(1_999);
    assert_eq!(bench.outcome(first), timeout(2, 0));
    bench.wait(1);
    assert_eq!(bench.outcome(second), timeout(2, 0));
    let (op, hash) = bench.shell.handed_on.remove(0);
    bench.core.locked(&mut bench.shell, bench.now, op, hash);
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn locks_are_given_back_when_replicas_fail() {
    let mut bench = Bench::new();
    let tag = bench.modify(&SET_NX, LEVELS);
    bench.down(2);
    bench.down(3);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    assert!(bench.shell.locks.is_empty());
    let tag = bench.modify(&SET_NX, LEVELS);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn it_runs_on_the_first_live_replica_and_the_answer_is_relayed() {
    let mut bench = Bench::with(3, |replicas| replicas[0] == NodeId(2) && replicas[1] == NodeId(3));
    let tag = bench.modify(&SET_NX, LEVELS);
    assert!(forwarded(&bench, 2) && bench.shell.locks.is_empty());
    bench.answer(2, |_, request| Message::Modified { request, receipt: None, result: Ok(ModifyReply::Done) });
    assert_eq!(bench.outcome(tag), Outcome::Modified(ModifyReply::Done));
    bench.down(2);
    let tag = bench.modify(&SET_NX, LEVELS);
    assert!(forwarded(&bench, 3));
    bench.answer(3, |_, request| Message::Failed {
        request,
        reason: Reason::Unavailable { needed: 2, alive: 1 },
    });
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
}

#[test]
fn what_could_not_be_sent_goes_to_the_next_and_what_was_sent_does_not() {
    let mut bench = Bench::with(3, |replicas| replicas[0] == NodeId(2) && replicas[1] == NodeId(3));
    bench.shell.full_queues.insert(NodeId(2));
    let tag = bench.modify(&Modify::Add { delta: 1 }, LEVELS);
    assert!(forwarded(&bench, 3));
    bench.down(3);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    assert!(bench.shell.locks.is_empty(), "node 3 may have applied the increment, so this node must not");
}

#[test]
fn a_forwarded_change_outlasts_the_deadline_of_its_primary() {
    let mut bench = Bench::with(3, |replicas| replicas[0] == NodeId(2));
    let tag = bench.modify(&SET_NX, LEVELS);
    bench.wait(2_400);
    assert!(bench.is_open(tag));
    bench.wait(100);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
}

#[test]
fn as_primary_for_a_peer_it_answers_the_peer() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"theirs"));
    bench.forward_from(2, SET_NX, LEVELS);
    let asked = bench.shell.sent[0].to.0;
    bench.serve(asked, &value(1, b"theirs"));
    let result = Ok(ModifyReply::Nil);
    assert!(
        matches!(&bench.responses()[..], [Message::Modified { request: FORWARDED, result: sent, .. }] if *sent == result)
    );
    assert!(bench.shell.finished.is_empty() && bench.shell.locks.is_empty());
}

#[test]
fn as_primary_for_a_peer_it_tells_why_not() {
    let mut bench = Bench::new();
    bench.down(2);
    bench.down(3);
    bench.forward_from(2, SET_NX, LEVELS);
    let reason = Reason::Unavailable { needed: 2, alive: 1 };
    assert_eq!(bench.responses(), [Message::Failed { request: FORWARDED, reason }]);
    let mut bench = Bench::with(6, |replicas| !replicas.contains(&NodeId(1)));
    bench.forward_from(2, SET_NX, Levels { quorums: Quorums::Strict, ..LEVELS });
    assert_eq!(bench.responses(), [Message::Failed { request: FORWARDED, reason: Reason::NotReplica }]);
}
