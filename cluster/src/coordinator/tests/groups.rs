//! Tests of group commit: read-modify-writes (RMWs) that wait for the lock of the same key form a *group*,
//! and are committed together as one row.

use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::Reply;
use gyre_storage::Record;

use super::{Harness, QUORUM, REQUESTED_AT, timeout, value};
use crate::coordinator::Tag;
use crate::level::Consistency;
use crate::message::Message;
use crate::outcome::Outcome;
use crate::rmw::{Rmw, RmwError, RmwReply, put_command};

/// Starts a command on the collection at the harness's key. `args` holds the command's name and arguments,
/// without the key.
fn start_command(harness: &mut Harness, args: &[&[u8]]) -> Tag {
    let mut commands = Vec::new();
    put_command(&mut commands, args[0], args[1..].iter().copied());
    harness.rmw(&Rmw::Collection { commands: &commands }, (QUORUM, QUORUM))
}

fn add(harness: &mut Harness, delta: i64) -> Tag {
    harness.rmw(&Rmw::Add { delta }, (QUORUM, QUORUM))
}

fn collection_outcome(reply: CommandResult) -> Outcome {
    Outcome::RmwDone(RmwReply::Replies(vec![reply]))
}

/// Notifies the next waiting operation that it has been granted the lock.
fn grant_next_lock(harness: &mut Harness) {
    let (op, hash) = harness.shell.granted_locks.remove(0);
    harness.core.on_locked(&mut harness.shell, harness.now, op, hash);
    harness.commit_votes();
}

#[test]
fn commands_that_wait_for_the_same_lock_are_committed_as_one_row_but_get_separate_replies() {
    let mut harness = Harness::new();
    let first = start_command(&mut harness, &[b"sadd", b"a"]);
    let waiting = [
        start_command(&mut harness, &[b"sadd", b"b"]),
        start_command(&mut harness, &[b"sadd", b"b", b"c"]),
        start_command(&mut harness, &[b"lpush", b"d"]),
        start_command(&mut harness, &[b"scard"]),
    ];
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.commit_batch();
    assert_eq!(harness.outcome(first), collection_outcome(Ok(Reply::Integer(1))));
    grant_next_lock(&mut harness);
    assert!(harness.shell.granted_locks.is_empty(), "no other operation waits for the lock");
    let stored = harness.shell.record.clone().unwrap();
    assert_eq!(harness.pending_requests(2).len(), 1, "one message to each replica");
    harness.reply_as_replica(2, &stored);
    assert!(waiting.iter().all(|&tag| harness.is_pending(tag)));
    assert_eq!(harness.shell.row_batch.len(), 1);
    harness.commit_batch();
    let expected = [Ok(1), Ok(1), Err(CommandError::WRONG_TYPE), Ok(3)];
    for (tag, expected) in waiting.into_iter().zip(expected) {
        assert_eq!(harness.outcome(tag), collection_outcome(expected.map(Reply::Integer)));
    }
    assert!(harness.shell.locks.is_empty());
}

#[test]
fn waiting_increments_are_committed_as_one_row_and_each_returns_its_own_result() {
    let mut harness = Harness::new();
    harness.shell.record = Some(value(5, b"9223372036854775800"));
    let first = add(&mut harness, 2);
    let waiting = [add(&mut harness, 3), add(&mut harness, 10), add(&mut harness, -1)];
    harness.reply_as_replica(2, &value(5, b"9223372036854775800"));
    harness.commit_batch();
    let sum = |sum| Outcome::RmwDone(RmwReply::Integer(sum));
    assert_eq!(harness.outcome(first), sum(9_223_372_036_854_775_802));
    let stored = harness.shell.record.clone().unwrap();
    grant_next_lock(&mut harness);
    harness.reply_as_replica(2, &stored);
    assert_eq!(harness.shell.row_batch.len(), 1);
    harness.commit_batch();
    assert_eq!(harness.outcome(waiting[0]), sum(9_223_372_036_854_775_805));
    assert_eq!(harness.outcome(waiting[1]), Outcome::Rejected(RmwError::Overflow));
    assert_eq!(harness.outcome(waiting[2]), sum(9_223_372_036_854_775_804));
}

#[test]
fn only_consecutive_rmws_of_the_same_kind_and_consistency_level_form_a_group() {
    let mut harness = Harness::new();
    add(&mut harness, 1);
    add(&mut harness, 1);
    harness.rmw(&Rmw::Delete, (QUORUM, QUORUM));
    // This increment must not join the group of the previous increment, because it would then overtake the
    // deletion.
    add(&mut harness, 1);
    harness.rmw(&Rmw::Add { delta: 1 }, (QUORUM, Consistency::All));
    let waiter_count = harness
        .shell
        .locks
        .values_mut()
        .flat_map(|locked_key| std::iter::from_fn(|| locked_key.release()))
        .count();
    // The first RMW holds the lock. Each of the other four waits separately, so none has joined a group.
    assert_eq!(waiter_count, 4);
}

#[test]
fn all_commands_of_a_group_time_out_when_the_first_command_of_the_group_does() {
    let mut harness = Harness::new();
    let first = add(&mut harness, 1);
    harness.advance_ms(1_000);
    let second = add(&mut harness, 1);
    harness.advance_ms(900);
    let third = add(&mut harness, 1);
    harness.advance_ms(100);
    assert_eq!(harness.outcome(first), timeout(2, 0));
    harness.commit_batch();
    grant_next_lock(&mut harness);
    harness.advance_ms(1_000);
    assert!(
        !harness.is_pending(second) && !harness.is_pending(third),
        "the third increment has joined the group of the second, so both time out together"
    );
    super::votes::run_recovery(&mut harness, &[(2, &Record::ABSENT), (3, &Record::ABSENT)]);
    assert_eq!(harness.core.unfinished_operations(), 0);
}

#[test]
fn the_cas_of_a_group_carries_the_request_time_of_its_oldest_forwarded_command() {
    let mut harness = Harness::new();
    start_command(&mut harness, &[b"sadd", b"a"]);
    let local_command = start_command(&mut harness, &[b"sadd", b"b"]);
    let mut commands = Vec::new();
    put_command(&mut commands, b"sadd", [&b"c"[..]].into_iter());
    harness.receive_forwarded_rmw(2, Rmw::Collection { commands: &commands }, (QUORUM, QUORUM));
    harness.reply_as_replica(2, &Record::ABSENT);
    harness.commit_batch();
    grant_next_lock(&mut harness);
    let requested_at = match harness.pending_requests(2)[..] {
        [(_, Message::Cas { requested_at, .. })] => requested_at,
        ref other => panic!("{other:?}"),
    };
    assert_eq!(requested_at, REQUESTED_AT);
    let stored = harness.shell.record.clone().unwrap();
    harness.reply_as_replica(2, &stored);
    harness.commit_batch();
    assert_eq!(harness.outcome(local_command), collection_outcome(Ok(Reply::Integer(1))));
    assert!(matches!(harness.responses()[..], [Message::RmwResult { result: Ok(_), .. }]));
}
