//! Tests the order of replies, which commands may be in flight together, and how much memory replies may use.

use gyre_cluster::node::NodeId;
use gyre_commands::table::lookup;
use gyre_protocol::MemoryBudget;
use gyre_storage::{Hlc, Record, Version};

use super::*;

const INCREMENT: Access = Access::Increment { primary: Some(NodeId(1)) };

fn pipeline() -> Pipeline {
    Pipeline::starting_at(0, MemoryBudget::new(usize::MAX).reservation())
}

#[test]
fn a_reply_that_exceeds_the_budget_becomes_an_error_that_says_whether_the_command_was_executed() {
    let budget = MemoryBudget::new(2 * REPLY_MEMORY_BYTES_MAX);
    let mut pipeline = Pipeline::starting_at(0, budget.reservation());
    let large_reply = "x".repeat(REPLY_MEMORY_BYTES_MAX * 3 / 2);
    let [first, second] = [1, 2].map(|key| pipeline.begin(pending_command(key, Access::Read)));
    let write = pipeline
        .begin(PendingCommand { command: lookup(b"lpop").unwrap(), ..pending_command(3, Access::Rmw) });
    [first, second, write].into_iter().for_each(|sequence| complete(&mut pipeline, sequence, &large_reply));
    assert!(pipeline.out == format!("{large_reply}-{REPLY_TOO_LARGE}\r\n-{REPLY_DROPPED}\r\n").as_bytes());
    assert!(budget.used_bytes() > 0);
    pipeline.out = Vec::new();
    pipeline.release_memory();
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn small_replies_that_exceed_the_budget_are_kept_but_no_further_command_starts() {
    let mut pipeline = Pipeline::starting_at(0, MemoryBudget::new(0).reservation());
    while pipeline.has_capacity() {
        let sequence = pipeline.begin(pending_command(1, Access::Read));
        complete(&mut pipeline, sequence, &"x".repeat(1_000));
    }
    assert!(pipeline.is_over_budget() && pipeline.out.len() < 2 * UNCOUNTED_OUTPUT_BYTES);
    assert!(pipeline.out.iter().all(|byte| *byte == b'x'), "no reply is dropped");
    pipeline.out.clear();
    pipeline.release_memory();
    assert!(pipeline.has_capacity() && !pipeline.is_over_budget());
}

fn pending_command(key_hash: u64, access: Access) -> PendingCommand {
    PendingCommand {
        key_hash,
        access,
        resp: Resp::Two,
        shape: ReplyShape::Ok,
        command: lookup(b"get").unwrap(),
        started_us: 0,
        is_suppressed: false,
    }
}

fn complete(pipeline: &mut Pipeline, sequence: u32, text: &str) {
    pipeline.complete_with(sequence, |out, _| out.extend_from_slice(text.as_bytes())).unwrap();
}

#[test]
fn replies_are_sent_in_request_order() {
    let mut pipeline = pipeline();
    let first = pipeline.begin(pending_command(1, Access::Read));
    let second = pipeline.begin(pending_command(2, Access::Read));
    pipeline.write_immediate(|out| out.push(b'c'));
    let fourth = pipeline.begin(pending_command(3, Access::Read));
    complete(&mut pipeline, fourth, "d");
    complete(&mut pipeline, second, "b");
    assert_eq!(pipeline.out, b"");
    complete(&mut pipeline, first, "a");
    assert_eq!(pipeline.out, b"abcd");
    assert_eq!(pipeline.in_flight(), 0);
}

#[test]
fn a_pubsub_message_can_wait_for_a_pending_reply_and_a_long_message_is_copied_only_when_sent() {
    let (short_message, long_message) =
        (Bytes::from_static(b">m"), Bytes::from(vec![b'>'; SHARED_MESSAGE_BYTES_MIN + 1]));
    let mut pipeline = pipeline();
    pipeline.write_message(&short_message, Resp::Two, false);
    let subscribe = pipeline.begin(pending_command(0, Access::Barrier));
    pipeline.write_message(&short_message, Resp::Three, true);
    assert_eq!(pipeline.out, b"*m");
    complete(&mut pipeline, subscribe, "+");
    assert_eq!(pipeline.out, b"*m+>m", "the message follows the reply");
    pipeline.write_message(&long_message, Resp::Two, false);
    pipeline.write_message(&short_message, Resp::Two, false);
    assert_eq!((pipeline.out.len(), pipeline.unsent_bytes()), (6, 5 + long_message.len() + 2));
    assert!(!pipeline.refill_output());
    assert!(pipeline.out.starts_with(b"*m+>m*>>") && pipeline.out.ends_with(b">*m"));
}

#[test]
fn a_blind_write_in_flight_delays_barriers_and_all_commands_on_its_key_except_blind_writes() {
    let mut pipeline = pipeline();
    let write = pipeline.begin(pending_command(1, Access::BlindWrite));
    assert!(pipeline.may_start(2, Access::Read));
    assert!(pipeline.may_start(1, Access::BlindWrite));
    for access in [Access::Read, INCREMENT, Access::Rmw, Access::Barrier] {
        assert!(!pipeline.may_start(1, access), "{access:?}");
    }
    complete(&mut pipeline, write, "");
    assert!(pipeline.may_start(1, Access::Read));
}

#[test]
fn increments_of_one_key_may_run_concurrently_but_other_read_modify_writes_may_not() {
    let mut pipeline = pipeline();
    let increment = pipeline.begin(pending_command(1, INCREMENT));
    assert!(pipeline.may_start(1, INCREMENT));
    assert!(
        !pipeline.may_start(1, Access::Increment { primary: Some(NodeId(2)) }),
        "the primary has changed"
    );
    assert!(!pipeline.may_start(1, Access::Rmw));
    complete(&mut pipeline, increment, "");
    pipeline.begin(pending_command(1, Access::Rmw));
    assert!(!pipeline.may_start(1, Access::Rmw));
}

#[test]
fn no_command_starts_while_a_barrier_is_in_flight() {
    let mut pipeline = pipeline();
    let barrier = pipeline.begin(pending_command(0, Access::Barrier));
    assert!(!pipeline.may_start(1, Access::Read));
    complete(&mut pipeline, barrier, "");
    assert!(pipeline.may_start(1, Access::Read));
}

#[test]
fn the_number_of_commands_in_flight_is_bounded() {
    let mut pipeline = pipeline();
    for key in 0..IN_FLIGHT_MAX as u64 {
        assert!(pipeline.may_start(key, Access::Read));
        pipeline.begin(pending_command(key, Access::Read));
    }
    assert!(!pipeline.may_start(u64::MAX, Access::Read));
}

#[test]
fn no_command_starts_while_the_unsent_output_is_at_its_limit() {
    let mut pipeline = pipeline();
    pipeline.write_immediate(|out| out.resize(REPLY_MEMORY_BYTES_MAX, b'x'));
    assert!(!pipeline.has_capacity());
    pipeline.out.clear();
    assert!(pipeline.has_capacity());
}

#[test]
fn no_command_starts_while_too_many_replies_are_queued_behind_an_unfinished_command() {
    let mut pipeline = pipeline();
    let first = pipeline.begin(pending_command(1, Access::Read));
    while pipeline.has_capacity() {
        pipeline.write_immediate(|out| out.push(b'x'));
    }
    assert!(
        pipeline.reply_slots.len() < REPLY_MEMORY_BYTES_MAX / 32,
        "the slots take less memory than the replies"
    );
    complete(&mut pipeline, first, "");
    assert_eq!(pipeline.unsent_bytes(), REPLY_MEMORY_BYTES_MAX);
    pipeline.discard_output();
    assert!(pipeline.has_capacity());
    assert_eq!(pipeline.reply_slot_bytes, 0);
}

#[test]
fn the_expected_reply_size_adapts_to_the_sizes_of_recent_replies() {
    let mut pipeline = pipeline();
    let mut start_read = || {
        let sequence =
            pipeline.begin(PendingCommand { shape: ReplyShape::Value, ..pending_command(1, Access::Read) });
        (sequence, pipeline.has_capacity())
    };
    let (first, _) = start_read();
    // The two extra reads are `first` and the read that uses up the capacity, which `take_while` drops.
    let started_count = 1
        + std::iter::from_fn(|| Some(start_read())).take_while(|(_, has_capacity)| *has_capacity).count()
        + 1;
    assert_eq!(started_count, REPLY_MEMORY_BYTES_MAX / INITIAL_EXPECTED_BYTES, "no reply size is known yet");
    complete(&mut pipeline, first, &"x".repeat(REPLY_MEMORY_BYTES_MAX / 2));
    pipeline.out.clear();
    for sequence in 1..u32::try_from(started_count).unwrap() {
        complete(&mut pipeline, sequence, "");
    }
    assert_eq!(pipeline.reply_slot_bytes, 0);
    assert!((EXPECTED_BYTES_MIN..INITIAL_EXPECTED_BYTES).contains(&pipeline.expected_reply_bytes));
    // A reply whose size is known is counted with exactly that size.
    pipeline.begin(PendingCommand { shape: ReplyShape::Value, ..pending_command(1, Access::Read) });
    pipeline.expect_reply_bytes(7);
    assert_eq!(pipeline.reply_slot_bytes, 7);
}

#[test]
fn completing_an_unknown_or_already_completed_command_has_no_effect() {
    let mut pipeline = pipeline();
    pipeline.begin(pending_command(1, Access::Read));
    let second = pipeline.begin(pending_command(2, Access::Read));
    complete(&mut pipeline, second, "b");
    assert!(pipeline.complete_with(second, |_, _| ()).is_none());
    assert!(pipeline.complete_with(99, |_, _| ()).is_none());
}

#[test]
fn a_long_string_is_sent_in_chunks_and_in_order() {
    let mut pipeline = pipeline();
    let reads: Vec<u32> = (0..3).map(|key| pipeline.begin(pending_command(key, Access::Read))).collect();
    let value = vec![b'v'; gyre_storage::PART_BYTES + 1];
    let record = Record::from_register(Version { hlc: Hlc(1), node: 1 }, None, Some(&value));
    complete(&mut pipeline, reads[2], "third");
    pipeline.complete_with_value(reads[0], &record, UnixMillis(0)).unwrap();
    complete(&mut pipeline, reads[1], "second ");
    pipeline.write_immediate(|out| out.extend_from_slice(b" fourth"));
    let (mut sent, mut has_more) = (Vec::new(), true);
    while has_more {
        has_more = pipeline.refill_output();
        assert!(pipeline.out.len() <= 2 * OUTPUT_CHUNK_BYTES);
        sent.append(&mut pipeline.out);
    }
    let value = String::from_utf8(value).unwrap();
    assert!(sent == format!("${}\r\n{value}\r\nsecond third fourth", value.len()).into_bytes());
}

#[test]
fn a_suppressed_reply_writes_no_bytes() {
    let mut pipeline = pipeline();
    let first = pipeline.begin(PendingCommand { is_suppressed: true, ..pending_command(1, Access::Read) });
    complete(&mut pipeline, first, "a");
    assert_eq!(pipeline.out, b"");
}

#[test]
fn a_push_waits_only_for_other_commands_that_write_other_keys() {
    let lpush = lookup(b"lpush").unwrap();
    for (name, key_hash, access, may_push) in [
        ("hset", 2, Access::Rmw, false),
        ("set", 2, Access::BlindWrite, false),
        ("incr", 2, INCREMENT, false),
        ("zadd", 2, Access::Rmw, false),
        ("get", 2, Access::Read, true),
        ("lpush", 2, Access::Rmw, true),
        ("rpop", 1, Access::Rmw, true),
    ] {
        let (mut pipeline, command) = (pipeline(), lookup(name.as_bytes()).unwrap());
        let earlier = pipeline.begin(PendingCommand { command, ..pending_command(key_hash, access) });
        assert_eq!(pipeline.may_signal(lpush, 1), may_push, "{name}");
        complete(&mut pipeline, earlier, "");
        assert!(pipeline.may_signal(lpush, 1));
    }
}
