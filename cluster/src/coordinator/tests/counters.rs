//! INCR: counter cells that are committed by compare-and-set.

use super::{Bench, ONE, QUORUM, WALL, counter, timeout, unavailable, value, version};
use crate::coordinator::Tag;
use crate::level::Consistency;
use crate::message::{Message, RequestId};
use crate::modify::{Modify, ModifyError, ModifyReply};
use crate::outcome::{Failure, Outcome};

use gyre_storage::{Record, UnixMillis, Version, View};

/// The actor of the test node's own cells.
const ACTOR: u64 = 11;

fn add_at(bench: &mut Bench, delta: i64, level: Consistency) -> Tag {
    bench.modify(&Modify::Add { delta }, (level, level))
}

fn add(bench: &mut Bench, delta: i64) -> Tag {
    add_at(bench, delta, QUORUM)
}

fn integer(number: i64) -> Outcome {
    Outcome::Modified(ModifyReply::Integer(number))
}

impl Bench {
    /// The row that node 2 is asked to accept.
    fn proposed(&self) -> Record {
        match &self.requests(2)[0].1 {
            Message::Change { row, .. } => Record::of_row(row),
            other => panic!("{other:?}"),
        }
    }

    /// Nodes 2 and 3 serve requests from the record `remote` until `tag` has ended.
    fn serve_all(&mut self, tag: Tag, elsewhere: &Record) -> Outcome {
        for _ in 0..10 {
            for node in [2, 3] {
                if !self.requests(node).is_empty() {
                    self.serve(node, elsewhere);
                }
            }
            self.commit(true);
            self.hand_locks_on();
        }
        self.outcome(tag)
    }
}

#[test]
fn an_increment_is_stored_here_only_once_another_replica_has_accepted_it() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(5, b"40"));
    let tag = add(&mut bench, 2);
    assert!(bench.shell.applies.is_empty());
    bench.serve(2, &value(5, b"40"));
    assert!(bench.is_open(tag));
    bench.commit(true);
    assert_eq!(bench.outcome(tag), integer(42));
    assert_eq!(bench.shell.sent.len(), 2, "one message to each replica");
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn increments_in_a_row_add_up_in_one_cell() {
    let mut bench = Bench::new();
    let mut remote = Record::ABSENT;
    for round in 1..=5 {
        let tag = add(&mut bench, 10);
        let row = bench.proposed();
        assert_eq!(bench.serve_all(tag, &remote), integer(10 * round));
        remote = remote.merge(&row);
    }
    assert_eq!(remote.counters().count(), 1);
}

#[test]
fn an_increment_counts_from_what_the_other_replicas_hold() {
    for (elsewhere, expected) in [
        (value(5, b"40").merge(&counter(99, 7, version(5), 100)), integer(142)),
        (value(6, b"1000"), integer(1002)),
        (value(6, b"text"), Outcome::Refused(ModifyError::NotAnInteger)),
    ] {
        let mut bench = Bench::new();
        bench.shell.record = Some(value(5, b"40"));
        let tag = add(&mut bench, 2);
        assert_eq!(bench.serve_all(tag, &elsewhere), expected);
        assert!(bench.shell.locks.is_empty());
    }
}

#[test]
fn an_increment_that_is_retried_is_not_overtaken_by_a_later_one() {
    let mut bench = Bench::new();
    let (first, second) = (add(&mut bench, 1), add(&mut bench, 10));
    assert_eq!(bench.serve_all(first, &value(6, b"100")), integer(101));
    assert!(bench.is_open(second));
}

#[test]
fn an_increment_in_doubt_is_not_replaced_by_the_next() {
    let mut bench = Bench::new();
    let tag = add(&mut bench, 5);
    let in_doubt = bench.proposed();
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    bench.shell.sent.clear();
    add(&mut bench, 1);
    assert_eq!(bench.proposed().merge(&in_doubt).view(WALL), Some(View::Integer(6)));
}

#[test]
fn a_refusal_comes_from_a_quorum_read_not_from_what_is_here() {
    for (here, elsewhere, expected) in [
        (value(5, b"text"), value(5, b"text"), Outcome::Refused(ModifyError::NotAnInteger)),
        (value(5, b"text"), value(6, b"7"), integer(8)),
        (value(5, b"9223372036854775807"), value(6, b"7"), integer(8)),
    ] {
        let mut bench = Bench::new();
        bench.shell.record = Some(here);
        let tag = add(&mut bench, 1);
        assert!(bench.shell.applies.is_empty() && bench.is_open(tag));
        assert_eq!(bench.serve_all(tag, &elsewhere), expected);
        assert!(bench.shell.locks.is_empty());
    }
}

#[test]
fn overflow_is_refused_and_changes_nothing() {
    let mut bench = Bench::new();
    let full = value(5, b"9223372036854775807");
    bench.shell.record = Some(full.clone());
    let tag = add(&mut bench, 1);
    let asked = bench.shell.sent[0].to.0;
    bench.serve(asked, &full);
    assert_eq!(bench.outcome(tag), Outcome::Refused(ModifyError::Overflow));
    assert!(bench.shell.applies.is_empty());
}

#[test]
fn an_expired_key_starts_anew_with_a_register() {
    let mut bench = Bench::new();
    let expired = Record::of_register(version(5), Some(UnixMillis(WALL.0 - 1)), Some(b"40"));
    bench.shell.record = Some(expired.clone());
    let tag = add(&mut bench, 2);
    assert_eq!(bench.serve_all(tag, &expired), integer(2));
    let here = bench.shell.record.clone().unwrap();
    assert_eq!((here.view(WALL), here.expiry(WALL)), (Some(View::Bytes(b"2")), None));
}

#[test]
fn a_key_that_will_expire_keeps_its_expiry() {
    let mut bench = Bench::new();
    let expiry = UnixMillis(WALL.0 + 1_000);
    let mortal = Record::of_register(version(5), Some(expiry), Some(b"40"));
    bench.shell.record = Some(mortal.clone());
    let tag = add(&mut bench, 2);
    assert_eq!(bench.serve_all(tag, &mortal), integer(42));
    let here = bench.shell.record.clone().unwrap();
    assert_eq!((here.expiry(WALL), here.view(expiry)), (Some(expiry), None));
}

#[test]
fn a_new_actor_leaves_the_cell_of_the_old_one_alone() {
    let mut bench = Bench::new();
    let before = counter(ACTOR - 1, 7, Version::ZERO, 30);
    bench.shell.record = Some(before.clone());
    let tag = add(&mut bench, 2);
    let row = bench.proposed();
    assert_eq!(bench.serve_all(tag, &before), integer(32));
    // A replica that has increments of the old actor that this node lost still counts them.
    let richer = counter(ACTOR - 1, 8, Version::ZERO, 31).merge(&row);
    assert_eq!(richer.merge(&before).view(WALL), Some(View::Integer(33)));
}

#[test]
fn the_lock_is_kept_until_the_own_cell_is_stored_even_past_the_deadline() {
    let mut bench = Bench::new();
    let tag = add(&mut bench, 1);
    bench.serve(2, &Record::ABSENT);
    bench.wait(5_000);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
    assert!(!bench.shell.locks.is_empty());
    bench.commit(true);
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn a_store_that_fails_here_fails_the_increment() {
    let mut bench = Bench::new();
    let tag = add(&mut bench, 1);
    bench.serve(2, &Record::ABSENT);
    bench.serve(3, &Record::ABSENT);
    bench.commit(false);
    assert_eq!(bench.outcome(tag), timeout(2, 1));
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn at_one_the_own_store_is_enough() {
    let mut bench = Bench::new();
    bench.down(2);
    bench.down(3);
    let tag = add_at(&mut bench, 3, ONE);
    bench.commit(true);
    assert_eq!(bench.outcome(tag), integer(3));
}

#[test]
fn without_acceptors_a_node_whose_store_has_failed_counts_no_more() {
    let mut bench = Bench::new();
    let seen = add_at(&mut bench, 5, ONE);
    bench.commit(false);
    bench.shell.is_poisoned = true;
    assert!(matches!(bench.outcome(seen), Outcome::Failed(Failure::Timeout { .. })));
    bench.shell.sent.clear();
    let tag = add_at(&mut bench, 1, ONE);
    assert_eq!(bench.outcome(tag), unavailable(1, 0));
    assert!(bench.shell.sent.is_empty(), "a cell that lacks the first increment would undo it on the replicas");
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn a_node_that_may_lack_its_own_cell_asks_a_quorum_of_the_others() {
    for level in [ONE, QUORUM] {
        let mut bench = Bench::new();
        bench.shell.record = None;
        let tag = add_at(&mut bench, 2, level);
        // The node reads once for its own cell, and once as a replica in the quorum read.
        for _ in 0..2 {
            for ticket in std::mem::take(&mut bench.shell.disk_reads) {
                bench.core.local_record(&mut bench.shell, bench.now, ticket, None);
            }
        }
        assert!(bench.shell.applies.is_empty(), "nothing is written before the quorum read ends");
        let held = value(5, b"40").merge(&counter(ACTOR, 6, version(5), 3));
        bench.serve(2, &held);
        bench.serve(3, &held);
        if level == QUORUM {
            for node in [2, 3] {
                assert!(bench.shell.applies.is_empty(), "both others must accept: this node has no vote");
                bench.answer(node, |_, request| Message::Held { request, held: RequestId(node) });
            }
            [2, 3].into_iter().for_each(|node| bench.answer(node, |_, request| Message::Applied { request }));
        }
        bench.commit(true);
        assert_eq!(bench.outcome(tag), integer(45), "{level:?}");
    }
}
