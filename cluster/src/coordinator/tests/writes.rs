//! Writes: success, rejection and timeout at each consistency level.

use super::{ALL, Bench, LINK, ONE, QUORUM, timeout, unavailable};
use crate::coordinator::OperationClass;
use crate::message::{HintTargets, Message, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};

use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, Row, Version};

#[test]
fn a_write_goes_to_all_replicas_and_is_done_when_a_majority_has_it() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", QUORUM);
    assert_eq!((bench.requests(2).len(), bench.requests(3).len(), bench.shell.applies.len()), (1, 1, 1));
    bench.commit(true);
    assert!(bench.is_open(tag));
    bench.serve(3, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    assert_eq!(bench.replicated(tag), (2, false));
    bench.serve(2, &Record::ABSENT);
    assert_eq!(bench.replicated(tag), (3, true));
    assert_eq!(bench.core.in_flight(), 0);
}

#[test]
fn every_replica_gets_the_same_row() {
    let mut bench = Bench::new();
    bench.set(b"v", QUORUM);
    let here = bench.shell.applies[0].1.clone();
    for node in [2, 3] {
        let requests = bench.requests(node);
        let (_, Message::Apply { row, .. }) = &requests[0] else { panic!("no row") };
        assert_eq!(Record::of_row(row), here);
        assert_eq!(row.version.node, 1);
    }
}

#[test]
fn one_is_done_with_the_first_and_all_with_the_last() {
    let mut bench = Bench::new();
    let (one, all) = (bench.set(b"v", ONE), bench.set(b"v", ALL));
    bench.commit(true);
    assert!(matches!(bench.outcome(one), Outcome::Written(_)));
    for node in [2, 2, 3] {
        assert!(bench.is_open(all));
        bench.serve(node, &Record::ABSENT);
    }
    bench.serve(3, &Record::ABSENT);
    assert!(matches!(bench.outcome(all), Outcome::Written(_)));
}

#[test]
fn nothing_is_sent_when_too_few_replicas_are_alive() {
    let mut bench = Bench::new();
    bench.down(2);
    bench.down(3);
    let tag = bench.set(b"v", QUORUM);
    assert_eq!(bench.outcome(tag), unavailable(2, 1));
    assert!(bench.shell.sent.is_empty() && bench.shell.applies.is_empty());
    let one = bench.set(b"v", ONE);
    bench.commit(true);
    assert!(matches!(bench.outcome(one), Outcome::Written(_)));
    assert_eq!(bench.core.statistics().ends(OperationClass::Write, QUORUM).unavailable, 1);
}

#[test]
fn a_write_ends_in_a_timeout_that_counts_and_late_answers_change_nothing() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", QUORUM);
    bench.commit(true);
    bench.wait(1_999);
    assert!(bench.is_open(tag));
    bench.wait(1);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
    bench.serve(2, &Record::ABSENT);
    bench.serve(3, &Record::ABSENT);
    assert_eq!(bench.shell.finished.len(), 1);
}

#[test]
fn a_write_in_a_line_that_moves_has_its_time_from_there() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", QUORUM);
    bench.commit(true);
    bench.wait(1_500);
    let Message::Apply { request, .. } = bench.requests(2)[0].1 else { panic!("not a write") };
    bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, Message::Underway { request });
    bench.wait(1_999);
    assert!(bench.is_open(tag));
    bench.wait(1);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
}

#[test]
fn a_write_ends_early_when_its_level_cannot_be_met_any_more() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", QUORUM);
    bench.commit(true);
    bench.refuse(2);
    assert!(bench.is_open(tag));
    bench.down(3);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
}

#[test]
fn a_full_queue_and_a_failed_store_count_as_failed_replicas() {
    let mut bench = Bench::new();
    bench.shell.full_queues.insert(NodeId(2));
    let tag = bench.set(b"v", QUORUM);
    bench.serve(3, &Record::ABSENT);
    bench.commit(false);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
}

#[test]
fn a_node_that_is_no_replica_stores_nothing() {
    let mut bench = Bench::with(6, |replicas| !replicas.contains(&NodeId(1)));
    let tag = bench.set(b"v", QUORUM);
    assert!(bench.shell.applies.is_empty());
    let replicas = bench.replicas.clone();
    bench.serve(replicas[2].0, &Record::ABSENT);
    bench.serve(replicas[0].0, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
}

#[test]
fn operations_over_the_bound_are_refused() {
    let mut bench = Bench::new();
    for _ in 0..8 {
        bench.set(b"v", QUORUM);
    }
    let sent = bench.shell.sent.len();
    let (write, read) = (bench.set(b"v", QUORUM), bench.read(QUORUM));
    assert_eq!(bench.outcome(write), Outcome::Failed(Failure::Overloaded));
    assert_eq!(bench.outcome(read), Outcome::Failed(Failure::Overloaded));
    assert_eq!(bench.shell.sent.len(), sent);
    bench.wait(2_000);
    assert_eq!(bench.core.in_flight(), 0);
    bench.set(b"v", QUORUM);
    assert_eq!(bench.core.in_flight(), 1);
}

#[test]
fn a_tombstone_has_no_expiry() {
    let mut bench = Bench::new();
    let tag = bench.tag();
    let name = bench.key.clone();
    let key = KeyRef::new(0, name.as_bytes());
    bench.core.write(&mut bench.shell, bench.now, tag, key, None, Some(super::WALL), ONE);
    let register = bench.shell.applies[0].1.register().unwrap();
    assert_eq!((register.value, register.expiry), (None, None));
}

#[test]
fn a_write_that_may_not_replace_an_earlier_one_is_stamped_anew_and_once() {
    let mut bench = Bench::new();
    let tag = bench.set(b"v", QUORUM);
    bench.commit(true);
    let first = bench.shell.applies.len();
    bench.answer(2, |_, request| Message::Overtaken { request, by_change: false });
    assert!(bench.is_open(tag) && bench.shell.applies.len() > first);
    // A reply to the first round no longer counts.
    bench.serve(3, &Record::ABSENT);
    assert!(bench.is_open(tag));
    let version = |bench: &Bench| match bench.requests(3)[..] {
        [(_, Message::Apply { row, .. })] => (row.version, row.body == Body::Value(b"v")),
        ref other => panic!("{other:?}"),
    };
    let (again, is_same) = version(&bench);
    assert!(is_same);
    bench.commit(true);
    // Any row that is newer still was written concurrently.
    bench.answer(3, |_, request| Message::Overtaken { request, by_change: false });
    assert_eq!(bench.outcome(tag), Outcome::Written(again));
    assert_eq!(bench.core.statistics().overtaken, 1);
}

#[test]
fn a_replica_says_that_it_may_have_a_newer_string() {
    for (newest, is_overtaken) in [(9, false), (10, true), (11, true)] {
        let mut bench = Bench::new();
        bench.shell.newest = Hlc(newest);
        let (request, key, version) = (RequestId(7), KeyRef::new(0, b"k"), Version { hlc: Hlc(10), node: 2 });
        let row = Row { key, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") };
        let message = Message::Apply { request, row, hints: HintTargets::NONE };
        bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
        bench.commit(true);
        let answer = match is_overtaken {
            true => Message::Overtaken { request, by_change: false },
            false => Message::Applied { request },
        };
        assert_eq!(Message::decode(&bench.shell.responses[0]).unwrap(), answer);
    }
}
