//! Tests of reply order, of which commands may overlap, and of the memory that replies take.

use gyre_protocol::MemoryBudget;
use gyre_storage::{Hlc, Record, Version};

use super::*;
use crate::client::table::lookup;

fn pipeline() -> Pipeline {
    Pipeline::starting_at(0, MemoryBudget::new(usize::MAX).reservation())
}

#[test]
fn a_reply_that_exceeds_the_budget_becomes_an_error_that_says_whether_the_command_was_executed() {
    let budget = MemoryBudget::new(2 * REPLY_BYTES_MAX);
    let mut pipeline = Pipeline::starting_at(0, budget.reservation());
    let large = "x".repeat(REPLY_BYTES_MAX * 3 / 2);
    let [first, second] = [1, 2].map(|key| pipeline.begin(pending(key, Access::Read)));
    let write = pipeline.begin(Pending { command: lookup(b"lpop").unwrap(), ..pending(3, Access::Modify) });
    [first, second, write].into_iter().for_each(|sequence| answer(&mut pipeline, sequence, &large));
    assert!(pipeline.out == format!("{large}-{REPLY_TOO_LARGE}\r\n-{REPLY_DROPPED}\r\n").as_bytes());
    assert!(budget.used_bytes() > 0);
    pipeline.out = Vec::new();
    pipeline.release();
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn small_replies_that_exceed_the_budget_keep_further_commands_waiting() {
    let mut pipeline = Pipeline::starting_at(0, MemoryBudget::new(0).reservation());
    while pipeline.has_room() {
        let sequence = pipeline.begin(pending(1, Access::Read));
        answer(&mut pipeline, sequence, &"x".repeat(1_000));
    }
    assert!(pipeline.is_over_budget() && pipeline.out.len() < 2 * UNCOUNTED_OUTPUT_BYTES);
    assert!(pipeline.out.iter().all(|byte| *byte == b'x'), "no reply is dropped");
    pipeline.out.clear();
    pipeline.release();
    assert!(pipeline.has_room() && !pipeline.is_over_budget());
}

fn pending(key_hash: u64, access: Access) -> Pending {
    Pending {
        key_hash,
        access,
        resp: Resp::Two,
        render: Render::Ok,
        command: lookup(b"get").unwrap(),
        started_us: 0,
        silent: false,
    }
}

fn answer(pipeline: &mut Pipeline, sequence: u32, text: &str) {
    pipeline.complete_with(sequence, |out, _, _| out.extend_from_slice(text.as_bytes())).unwrap();
}

#[test]
fn replies_leave_in_request_order() {
    let mut pipeline = pipeline();
    let first = pipeline.begin(pending(1, Access::Read));
    let second = pipeline.begin(pending(2, Access::Read));
    pipeline.immediate(|out| out.push(b'c'));
    let fourth = pipeline.begin(pending(3, Access::Read));
    answer(&mut pipeline, fourth, "d");
    answer(&mut pipeline, second, "b");
    assert_eq!(pipeline.out, b"");
    answer(&mut pipeline, first, "a");
    assert_eq!(pipeline.out, b"abcd");
    assert_eq!(pipeline.waiting(), 0);
}

#[test]
fn messages_keep_their_order_around_a_reply_and_long_ones_are_shared() {
    let (short, long) = (Bytes::from_static(b">m"), Bytes::from(vec![b'>'; SHARED_BYTES_MIN + 1]));
    let mut pipeline = pipeline();
    pipeline.post(&short, Resp::Two, false);
    let subscribe = pipeline.begin(pending(0, Access::Barrier));
    pipeline.post(&short, Resp::Three, true);
    assert_eq!(pipeline.out, b"*m");
    answer(&mut pipeline, subscribe, "+");
    assert_eq!(pipeline.out, b"*m+>m", "the message follows the reply");
    pipeline.post(&long, Resp::Two, false);
    pipeline.post(&short, Resp::Two, false);
    assert_eq!((pipeline.out.len(), pipeline.unsent()), (6, 5 + long.len() + 2));
    assert!(!pipeline.feed());
    assert!(pipeline.out.starts_with(b"*m+>m*>>") && pipeline.out.ends_with(b">*m"));
}

#[test]
fn a_read_waits_for_a_write_of_its_key_only() {
    let mut pipeline = pipeline();
    let write = pipeline.begin(pending(1, Access::Blind));
    assert!(pipeline.may_begin(2, Access::Read));
    assert!(pipeline.may_begin(1, Access::Blind));
    for access in [Access::Read, Access::Add, Access::Modify, Access::Barrier] {
        assert!(!pipeline.may_begin(1, access), "{access:?}");
    }
    answer(&mut pipeline, write, "");
    assert!(pipeline.may_begin(1, Access::Read));
}

#[test]
fn additions_queue_up_and_other_modifications_wait() {
    let mut pipeline = pipeline();
    let add = pipeline.begin(pending(1, Access::Add));
    assert!(pipeline.may_begin(1, Access::Add));
    assert!(!pipeline.may_begin(1, Access::Modify));
    answer(&mut pipeline, add, "");
    pipeline.begin(pending(1, Access::Modify));
    assert!(!pipeline.may_begin(1, Access::Modify));
}

#[test]
fn a_barrier_runs_alone() {
    let mut pipeline = pipeline();
    let barrier = pipeline.begin(pending(0, Access::Barrier));
    assert!(!pipeline.may_begin(1, Access::Read));
    answer(&mut pipeline, barrier, "");
    assert!(pipeline.may_begin(1, Access::Read));
}

#[test]
fn the_number_under_way_is_bounded() {
    let mut pipeline = pipeline();
    for key in 0..IN_FLIGHT_MAX as u64 {
        assert!(pipeline.may_begin(key, Access::Read));
        pipeline.begin(pending(key, Access::Read));
    }
    assert!(!pipeline.may_begin(u64::MAX, Access::Read));
}

#[test]
fn no_command_begins_while_replies_wait_for_the_client() {
    let mut pipeline = pipeline();
    pipeline.immediate(|out| out.resize(REPLY_BYTES_MAX, b'x'));
    assert!(!pipeline.has_room());
    pipeline.out.clear();
    assert!(pipeline.has_room());
}

#[test]
fn no_command_begins_while_replies_wait_for_an_earlier_one() {
    let mut pipeline = pipeline();
    let first = pipeline.begin(pending(1, Access::Read));
    while pipeline.has_room() {
        pipeline.immediate(|out| out.push(b'x'));
    }
    assert!(pipeline.started.len() < REPLY_BYTES_MAX / 32, "the commands themselves count, too");
    answer(&mut pipeline, first, "");
    assert!(pipeline.has_room());
    assert_eq!(pipeline.started_bytes, 0);
}

#[test]
fn replies_are_expected_to_be_as_long_as_the_last_ones() {
    let mut pipeline = pipeline();
    let mut read = || {
        let sequence = pipeline.begin(Pending { render: Render::Value, ..pending(1, Access::Read) });
        (sequence, pipeline.has_room())
    };
    let (first, _) = read();
    let begun = 1 + std::iter::from_fn(|| Some(read())).take_while(|(_, has_room)| *has_room).count() + 1;
    assert_eq!(begun, REPLY_BYTES_MAX / EXPECTED_BYTES_START, "no reply size is known yet");
    answer(&mut pipeline, first, &"x".repeat(REPLY_BYTES_MAX / 2));
    pipeline.out.clear();
    for sequence in 1..u32::try_from(begun).unwrap() {
        answer(&mut pipeline, sequence, "");
    }
    assert_eq!(pipeline.started_bytes, 0);
    assert!((EXPECTED_BYTES_MIN..EXPECTED_BYTES_START).contains(&pipeline.expected_bytes));
    // One whose size is known counts for no more.
    pipeline.begin(Pending { render: Render::Value, ..pending(1, Access::Read) });
    pipeline.expect(7);
    assert_eq!(pipeline.started_bytes, 7);
}

#[test]
fn an_unknown_or_answered_command_is_not_answered_again() {
    let mut pipeline = pipeline();
    pipeline.begin(pending(1, Access::Read));
    let second = pipeline.begin(pending(2, Access::Read));
    answer(&mut pipeline, second, "b");
    assert!(pipeline.complete_with(second, |_, _, _| ()).is_none());
    assert!(pipeline.complete_with(99, |_, _, _| ()).is_none());
}

#[test]
fn a_long_string_is_sent_bit_by_bit_and_in_its_place() {
    let mut pipeline = pipeline();
    let reads: Vec<u32> = (0..3).map(|key| pipeline.begin(pending(key, Access::Read))).collect();
    let value = vec![b'v'; gyre_storage::PART_BYTES + 1];
    let record = Record::of_register(Version { hlc: Hlc(1), node: 1 }, None, Some(&value));
    answer(&mut pipeline, reads[2], "third");
    pipeline.complete(reads[0], &Outcome::Record(record), 0).unwrap();
    answer(&mut pipeline, reads[1], "second ");
    pipeline.immediate(|out| out.extend_from_slice(b" fourth"));
    let (mut sent, mut has_more) = (Vec::new(), true);
    while has_more {
        has_more = pipeline.feed();
        assert!(pipeline.out.len() <= 2 * FED_BYTES);
        sent.append(&mut pipeline.out);
    }
    let value = String::from_utf8(value).unwrap();
    assert!(sent == format!("${}\r\n{value}\r\nsecond third fourth", value.len()).into_bytes());
}

#[test]
fn a_silent_command_leaves_no_bytes() {
    let mut pipeline = pipeline();
    let first = pipeline.begin(Pending { silent: true, ..pending(1, Access::Read) });
    answer(&mut pipeline, first, "a");
    assert_eq!(pipeline.out, b"");
}
