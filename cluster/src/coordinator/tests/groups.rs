//! Group commit of the read-modify-writes that wait for one key's lock.

use gyre_collections::{Answer, Refusal};
use gyre_storage::Record;

use super::{ASKED_AT, Bench, QUORUM, timeout, value};
use crate::coordinator::Tag;
use crate::level::Consistency;
use crate::message::Message;
use crate::modify::{Modify, ModifyError, ModifyReply, put_command};
use crate::outcome::Outcome;

fn run(bench: &mut Bench, words: &[&[u8]]) -> Tag {
    let mut commands = Vec::new();
    put_command(&mut commands, words[0], words[1..].iter().copied());
    bench.modify(&Modify::Run { commands: &commands }, (QUORUM, QUORUM))
}

fn add(bench: &mut Bench, delta: i64) -> Tag {
    bench.modify(&Modify::Add { delta }, (QUORUM, QUORUM))
}

fn answers(answer: Result<Answer, Refusal>) -> Outcome {
    Outcome::Modified(ModifyReply::Answers(vec![answer]))
}

/// Grants the lock to the next waiter.
fn hand_on(bench: &mut Bench) {
    let (op, hash) = bench.shell.handed_on.remove(0);
    bench.core.locked(&mut bench.shell, bench.now, op, hash);
}

#[test]
fn commands_that_wait_are_one_row_and_each_has_its_answer() {
    let mut bench = Bench::new();
    let first = run(&mut bench, &[b"sadd", b"a"]);
    let waiting = [
        run(&mut bench, &[b"sadd", b"b"]),
        run(&mut bench, &[b"sadd", b"b", b"c"]),
        run(&mut bench, &[b"lpush", b"d"]),
        run(&mut bench, &[b"scard"]),
    ];
    bench.serve(2, &Record::ABSENT);
    bench.commit(true);
    assert_eq!(bench.outcome(first), answers(Ok(Answer::Integer(1))));
    hand_on(&mut bench);
    assert!(bench.shell.handed_on.is_empty(), "no other operation waits for the lock");
    let held = bench.shell.record.clone().unwrap();
    assert_eq!(bench.requests(2).len(), 1, "one message to each replica");
    bench.serve(2, &held);
    assert!(waiting.iter().all(|&tag| bench.is_open(tag)));
    assert_eq!(bench.shell.applies.len(), 1);
    bench.commit(true);
    let expected = [Ok(1), Ok(1), Err(Refusal::WRONG_TYPE), Ok(3)];
    for (tag, expected) in waiting.into_iter().zip(expected) {
        assert_eq!(bench.outcome(tag), answers(expected.map(Answer::Integer)));
    }
    assert!(bench.shell.locks.is_empty());
}

#[test]
fn increments_that_wait_are_one_and_each_has_its_own_sum() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(5, b"9223372036854775800"));
    let first = add(&mut bench, 2);
    let waiting = [add(&mut bench, 3), add(&mut bench, 10), add(&mut bench, -1)];
    bench.serve(2, &value(5, b"9223372036854775800"));
    bench.commit(true);
    let sum = |sum| Outcome::Modified(ModifyReply::Integer(sum));
    assert_eq!(bench.outcome(first), sum(9_223_372_036_854_775_802));
    let held = bench.shell.record.clone().unwrap();
    hand_on(&mut bench);
    bench.serve(2, &held);
    assert_eq!(bench.shell.applies.len(), 1);
    bench.commit(true);
    assert_eq!(bench.outcome(waiting[0]), sum(9_223_372_036_854_775_805));
    assert_eq!(bench.outcome(waiting[1]), Outcome::Refused(ModifyError::Overflow));
    assert_eq!(bench.outcome(waiting[2]), sum(9_223_372_036_854_775_804));
}

#[test]
fn only_what_is_alike_and_of_one_level_is_changed_at_once() {
    let mut bench = Bench::new();
    add(&mut bench, 1);
    add(&mut bench, 1);
    bench.modify(&Modify::Delete, (QUORUM, QUORUM));
    // This increment must not join a group that precedes the deletion.
    add(&mut bench, 1);
    bench.modify(&Modify::Add { delta: 1 }, (QUORUM, Consistency::All));
    let waiting = bench.shell.locks.values_mut().flat_map(|key| std::iter::from_fn(|| key.pass_on())).count();
    assert_eq!(waiting, 4);
}

#[test]
fn who_waits_too_long_hears_so_by_himself_and_the_others_go_on() {
    let mut bench = Bench::new();
    let first = add(&mut bench, 1);
    bench.wait(1_000);
    let second = add(&mut bench, 1);
    bench.wait(900);
    let third = add(&mut bench, 1);
    bench.wait(100);
    assert_eq!(bench.outcome(first), timeout(2, 0));
    bench.commit(true);
    hand_on(&mut bench);
    bench.wait(1_000);
    assert!(!bench.is_open(second) && !bench.is_open(third), "a member ends with the operation that it has joined");
    assert_eq!(bench.core.in_flight(), 0);
}

#[test]
fn a_group_is_as_old_as_its_oldest() {
    let mut bench = Bench::new();
    run(&mut bench, &[b"sadd", b"a"]);
    let own = run(&mut bench, &[b"sadd", b"b"]);
    let mut commands = Vec::new();
    put_command(&mut commands, b"sadd", [&b"c"[..]].into_iter());
    bench.forward_from(2, Modify::Run { commands: &commands }, (QUORUM, QUORUM));
    bench.serve(2, &Record::ABSENT);
    bench.commit(true);
    hand_on(&mut bench);
    let asked_at = match bench.requests(2)[..] {
        [(_, Message::Change { asked_at, .. })] => asked_at,
        ref other => panic!("{other:?}"),
    };
    assert_eq!(asked_at, ASKED_AT);
    let held = bench.shell.record.clone().unwrap();
    bench.serve(2, &held);
    bench.commit(true);
    assert_eq!(bench.outcome(own), answers(Ok(Answer::Integer(1))));
    assert!(matches!(bench.responses()[..], [Message::Modified { result: Ok(_), .. }]));
}
