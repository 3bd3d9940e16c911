//! Primary failover: read-modify-writes (RMWs) whose first primary rejects them, stops, or becomes
//! unresponsive.

use std::time::Duration;

use gyre_storage::{Body, Hlc, KeyRef, Record, Row, Version};

use super::modifies::SET_NX;
use super::{ASKED_AT, Bench, FORWARDED, LINK, ONE, QUORUM, timeout, value};
use crate::level::Consistency;
use crate::message::{CasMode, Message, Reason, RequestId};
use crate::modify::{Modify, ModifyReply, put_command};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};

const ADD: Modify<'static> = Modify::Add { delta: 1 };
const APPEND: Modify<'static> = Modify::Append { value: b"!", bytes_max: 100 };

/// Four nodes. Node 1 is not a replica of the key; node 2 is its primary, and node 3 is next.
fn bench() -> Bench {
    Bench::with(4, |replicas| replicas[..2] == [NodeId(2), NodeId(3)] && !replicas.contains(&NodeId(1)))
}

/// `None` unless an RMW was forwarded to `node`; otherwise whether a previous primary may have applied it.
fn is_taken_over(bench: &Bench, node: u64) -> Option<bool> {
    match bench.requests(node)[..] {
        [(_, Message::Modify { former_primary, .. })] => Some(former_primary.is_some()),
        _ => None,
    }
}

fn refuse(bench: &mut Bench, node: u64) {
    bench.answer(node, |_, request| Message::Failed { request, reason: Reason::NotReplica });
}

#[test]
fn if_the_first_replica_does_not_lead_the_second_does() {
    for modify in [APPEND, ADD] {
        let mut bench = bench();
        let tag = bench.modify(&modify, (QUORUM, QUORUM));
        refuse(&mut bench, 2);
        assert_eq!(is_taken_over(&bench, 3), Some(false), "the first replica has applied nothing");
        refuse(&mut bench, 3);
        assert_eq!(bench.outcome(tag), Outcome::Failed(Failure::NobodyLeads));
        assert_eq!(bench.shell.sent.len(), 2);
    }
}

#[test]
fn what_a_node_that_stops_has_not_answered_another_does() {
    let mut bench = bench();
    let (first, second) = (bench.modify(&ADD, (ONE, ONE)), bench.modify(&ADD, (ONE, ONE)));
    bench.answer(2, |_, request| Message::Modified {
        request,
        receipt: None,
        result: Ok(ModifyReply::Integer(1)),
    });
    bench.core.peer_closes(&mut bench.shell, bench.now, NodeId(3));
    assert!(bench.is_open(second), "the RMW was forwarded to another node");
    bench.core.peer_closes(&mut bench.shell, bench.now, NodeId(2));
    bench.down(2);
    assert_eq!(bench.outcome(first), Outcome::Modified(ModifyReply::Integer(1)));
    assert_eq!(is_taken_over(&bench, 3), Some(false));
    assert!(bench.is_open(second));
}

#[test]
fn a_change_whose_leader_falls_silent_is_taken_over_once_and_an_increment_never() {
    let mut bench = bench();
    let increment = bench.modify(&ADD, (QUORUM, QUORUM));
    let at_one = bench.modify(&APPEND, (ONE, QUORUM));
    let change = bench.modify(&APPEND, (QUORUM, QUORUM));
    bench.freeze([2]);
    bench.pass(bench.core.env.config.stall_timeout + Duration::from_millis(50));
    assert_eq!((bench.outcome(increment), bench.outcome(at_one)), (timeout(2, 0), timeout(2, 0)));
    assert_eq!(is_taken_over(&bench, 3), Some(true));
    // Node 3 has applied nothing, but node 2 may have applied the RMW.
    refuse(&mut bench, 3);
    assert_eq!(bench.outcome(change), timeout(2, 0));
}

#[test]
fn a_command_that_may_have_crashed_its_primary_is_not_sent_to_the_next_replica() {
    let mut bench = bench();
    let in_flight = bench.modify(&APPEND, (QUORUM, QUORUM));
    bench.down(2);
    assert_eq!((bench.outcome(in_flight), is_taken_over(&bench, 3)), (timeout(2, 0), None));
    bench.modify(&APPEND, (QUORUM, QUORUM));
    assert_eq!(is_taken_over(&bench, 3), Some(false), "later commands go to the next replica");
}

/// Node 2 fails an RMW over from node 3 to node 1, which then reads `record`.
fn taken_over(modify: Modify<'_>, record: &Record) -> Bench {
    let mut bench = Bench::new();
    bench.shell.record = Some(record.clone());
    bench.down(3);
    bench.hand_from(2, modify, (QUORUM, QUORUM), true);
    assert_eq!(bench.shell.taken_over, ASKED_AT);
    let told = bench.requests(2).remove(0);
    assert!(matches!(told, (0, Message::TakeOver { asked_at: ASKED_AT, .. })), "{told:?}");
    bench.shell.sent[0].is_answered = true;
    bench.serve(2, record);
    bench
}

#[test]
fn what_has_not_been_done_the_new_leader_does() {
    let record = value(ASKED_AT.0 - 1, b"old");
    let mut bench = taken_over(APPEND, &record);
    bench.serve(2, &record);
    bench.commit(true);
    let result = Ok(ModifyReply::Integer(4));
    assert!(
        matches!(&bench.responses()[..], [Message::Modified { request: FORWARDED, result: sent, .. }] if *sent == result)
    );
}

#[test]
fn what_may_have_been_done_is_not_done_again() {
    let bench = taken_over(SET_NX, &value(ASKED_AT.0 + 1, b"mine"));
    let reason = Reason::Timeout { needed: 2, acked: 0 };
    assert_eq!(bench.responses(), [Message::Failed { request: FORWARDED, reason }]);
    assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty());
}

/// Simulation seeds 3005 and 3060 with five nodes. Node 2 may have accepted the first attempt, which node 3 would not know.
#[test]
fn the_former_primary_does_not_accept_a_repeated_push() {
    let mut commands = Vec::new();
    put_command(&mut commands, b"rpush", [&b"job"[..]].into_iter());
    let mut bench = Bench::new();
    bench.shell.record = Some(Record::ABSENT);
    bench.hand_from(2, Modify::Run { commands: &commands }, (QUORUM, QUORUM), true);
    let reader = bench.shell.sent.last().unwrap().to.0;
    // The two announcements of the failover have no reply.
    bench.shell.sent.drain(..2);
    bench.serve(reader, &Record::ABSENT);
    assert!(matches!(bench.requests(2)[..], [(_, Message::Change { .. })]));
    assert!(bench.requests(3).is_empty());
}

#[test]
fn nobody_accepts_what_has_been_taken_over() {
    let mut bench = Bench::new();
    bench.shell.record = Some(Record::ABSENT);
    let name = bench.key.clone();
    let key = KeyRef::new(0, name.as_bytes());
    let receive = |bench: &mut Bench, message| {
        bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
    };
    receive(&mut bench, Message::TakeOver { key_hash: key.hash64(), asked_at: ASKED_AT });
    let row = Row {
        key,
        cell: gyre_storage::Cell::Register,
        version: Version { hlc: Hlc(ASKED_AT.0 + 9), node: 2 },
        expiry: None,
        body: Body::string(b"v", None),
    };
    for asked_at in [ASKED_AT, Hlc(ASKED_AT.0 + 1)] {
        let (request, made_from) = (RequestId(asked_at.0), Record::ABSENT.digest());
        receive(
            &mut bench,
            Message::Change {
                request,
                asked_at,
                made_from,
                mode: CasMode::Store,
                quorums: crate::level::Quorums::Strict,
                row,
            },
        );
    }
    bench.commit(true);
    let (refused, accepted) = (RequestId(ASKED_AT.0), RequestId(ASKED_AT.0 + 1));
    let applied = Message::Applied { request: accepted };
    let told = Message::TakeOver { key_hash: key.hash64(), asked_at: ASKED_AT };
    assert_eq!(bench.responses(), [told, Message::Apart { request: refused }, applied]);
}

#[test]
fn a_leader_that_wakes_up_leaves_to_the_other_what_that_has_taken_over() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"old"));
    bench.shell.taken_over = ASKED_AT;
    bench.forward_from(2, APPEND, (QUORUM, Consistency::Quorum));
    let reason = Reason::NotReplica;
    assert_eq!(bench.responses(), [Message::Failed { request: FORWARDED, reason }]);
    assert!(bench.shell.sent.is_empty() && bench.shell.locks.is_empty());
}

#[test]
fn a_primary_that_needs_fallbacks_declines_a_command_that_may_fail_over() {
    let mut bench = Bench::with(6, |replicas| replicas[0] == NodeId(1) && !replicas.contains(&NodeId(6)));
    bench.replicas.clone()[1..].iter().for_each(|replica| bench.down(replica.0));
    let name = bench.key.clone();
    let forwarded = |may_fail_over, deadline| Message::Modify {
        request: FORWARDED,
        key: gyre_storage::KeyRef::new(0, name.as_bytes()),
        deadline,
        asked_at: ASKED_AT,
        former_primary: None,
        may_fail_over,
        levels: (QUORUM, QUORUM).into(),
        modify: APPEND,
    };
    bench.receive_from(6, forwarded(true, bench.now.wall));
    assert_eq!(bench.responses(), [Message::Failed { request: FORWARDED, reason: Reason::NotReplica }]);
    assert!(bench.shell.sent.is_empty());
    bench.receive_from(6, forwarded(false, bench.now.wall));
    assert!(bench.responses().len() == 1 && !bench.shell.sent.is_empty(), "it uses fallbacks");
}
