//! A node's replies as a replica in another coordinator's operation.

use super::{Bench, LINK, WALL, value};
use crate::coordinator::scan::PREFIX_END;
use crate::level::Consistency;
use crate::message::{CasMode, HintTargets, Message, Reason, RequestId, ScanRange};
use crate::modify::Modify;
use crate::node::NodeId;
use crate::topology::Databases;

use gyre_storage::{Body, Cell, Hlc, KeyRef, KeysPage, Record, Row, Version};

const REQUEST: RequestId = RequestId(5);
const KEY: KeyRef<'static> = KeyRef::at(0, b"k", 1);

fn row(hlc: u64) -> Row<'static> {
    let version = Version { hlc: Hlc(hlc), node: 2 };
    Row { key: KEY, cell: Cell::Register, version, expiry: None, body: Body::Value(b"v") }
}

fn receive(bench: &mut Bench, message: Message<'_>) {
    bench.core.receive(&mut bench.shell, bench.now, NodeId(2), LINK, message);
}

#[test]
fn a_row_is_acknowledged_once_it_is_stored() {
    let mut bench = Bench::new();
    receive(&mut bench, Message::Apply { request: REQUEST, row: row(1), hints: HintTargets::NONE });
    assert!(bench.responses().is_empty());
    bench.commit(true);
    assert_eq!(bench.responses(), [Message::Applied { request: REQUEST }]);
}

#[test]
fn a_row_that_could_not_be_stored_is_refused() {
    let mut bench = Bench::new();
    receive(&mut bench, Message::Apply { request: REQUEST, row: row(1), hints: HintTargets::NONE });
    bench.commit(false);
    assert_eq!(bench.responses(), [Message::Failed { request: REQUEST, reason: Reason::Storage }]);
    assert_eq!(bench.core.in_flight(), 0);
}

#[test]
fn records_and_digests_are_read_for_peers_from_memory_or_disk() {
    let record = value(7, b"w");
    let mut bench = Bench::new();
    for is_on_disk in [false, true] {
        bench.shell.record = (!is_on_disk).then(|| record.clone());
        receive(&mut bench, Message::Read { request: REQUEST, level: super::QUORUM.into(), key: KEY });
        receive(&mut bench, Message::Digest { request: REQUEST, level: super::QUORUM.into(), key: KEY });
        for ticket in std::mem::take(&mut bench.shell.disk_reads) {
            bench.core.local_record(&mut bench.shell, bench.now, ticket, Some(record.clone()));
        }
        let found = Message::Found { request: REQUEST, record: record.clone() };
        let digested = Message::Digested { request: REQUEST, digest: record.digest() };
        assert_eq!(bench.responses(), [found, digested]);
        bench.shell.responses.clear();
    }
    bench.shell.record = None;
    receive(&mut bench, Message::Read { request: REQUEST, level: super::QUORUM.into(), key: KEY });
    let ticket = bench.shell.disk_reads.remove(0);
    bench.core.local_record(&mut bench.shell, bench.now, ticket, None);
    assert_eq!(bench.responses(), [Message::Failed { request: REQUEST, reason: Reason::Storage }]);
}

#[test]
fn a_repair_stores_every_row_and_is_answered_once_or_not_at_all() {
    let rows = value(7, b"w").merge(&super::counter(1, 8, super::version(7), 3));
    let mut bench = Bench::new();
    receive(&mut bench, Message::Repair { request: REQUEST, key: KEY, record: rows.clone() });
    assert_eq!(bench.shell.applies.len(), 2);
    bench.commit(true);
    assert_eq!(bench.responses(), [Message::Applied { request: REQUEST }]);
    assert_eq!(bench.shell.record, Some(rows.clone()));
    receive(&mut bench, Message::Repair { request: RequestId::NONE, key: KEY, record: rows });
    bench.commit(true);
    assert_eq!(bench.responses().len(), 1);
    receive(&mut bench, Message::Repair { request: REQUEST, key: KEY, record: Record::ABSENT });
    assert_eq!(bench.responses().len(), 2);
}

#[test]
fn a_horizon_is_set_and_moves_the_clock() {
    let mut bench = Bench::new();
    let version = Version { hlc: Hlc::from_millis(WALL.0 + 300), node: 2 };
    let databases = Databases::one(4);
    receive(&mut bench, Message::Horizon { request: REQUEST, databases, version });
    let (ticket, flushed, set) = bench.shell.horizons[0];
    assert_eq!((flushed, set), (databases, version));
    assert!(bench.clock.stamp(WALL) > version.hlc);
    bench.core.applied(&mut bench.shell, bench.now, ticket, Ok(()));
    assert_eq!(bench.responses(), [Message::HorizonSet { request: REQUEST }]);
}

#[test]
fn clocks_are_told() {
    let mut bench = Bench::new();
    let clock = bench.clock.stamp(WALL);
    receive(&mut bench, Message::ClockRead { request: REQUEST });
    assert_eq!(bench.responses(), [Message::ClockReply { request: REQUEST, clock }]);
}

#[test]
fn pages_for_peers_are_bounded_whatever_they_ask() {
    let mut bench = Bench::new();
    let range = ScanRange { db: 0, from: 3, end: u64::MAX, keys_max: u32::MAX, bytes_max: u32::MAX };
    receive(&mut bench, Message::Scan { request: REQUEST, range });
    for (_, bounded) in &bench.shell.scans {
        assert_eq!((bounded.from, bounded.end), (3, PREFIX_END));
        assert!(bounded.keys_max <= 200_000 && bounded.bytes_max <= 4 << 20);
    }
    let (scan, page) = (bench.shell.scans[0].0, KeysPage { keys: Vec::new(), next: Some(9) });
    bench.core.scanned(&mut bench.shell, bench.now, scan, Some(page.clone()));
    let scanned = Message::Scanned { request: REQUEST, page };
    assert_eq!(bench.responses(), [scanned]);
}

#[test]
fn answers_to_nothing_are_ignored() {
    let mut bench = Bench::new();
    for request in [REQUEST, RequestId::NONE, RequestId(u64::MAX)] {
        receive(&mut bench, Message::Applied { request });
        receive(&mut bench, Message::Found { request, record: Record::ABSENT });
        receive(&mut bench, Message::Failed { request, reason: Reason::Storage });
    }
    assert!(bench.responses().is_empty() && bench.shell.finished.is_empty());
}

/// Peer 2 proposes a row computed from `record`.
fn propose(bench: &mut Bench, record: &Record, mode: CasMode) {
    let name = bench.key.clone();
    let row = Row { key: KeyRef::new(0, name.as_bytes()), ..row(WALL.0 << 16) };
    let (request, asked_at, made_from) = (REQUEST, row.version.hlc, record.digest());
    receive(
        bench,
        Message::Change { request, asked_at, made_from, mode, quorums: crate::level::Quorums::Strict, row },
    );
}

const APPLIED: Message<'static> = Message::Applied { request: REQUEST };
const APART: Message<'static> = Message::Apart { request: REQUEST };

#[test]
fn a_replica_accepts_a_row_if_it_holds_what_that_was_made_from() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(1, b"old"));
    propose(&mut bench, &value(2, b"other"), CasMode::Store);
    assert_eq!((bench.responses(), bench.shell.applies.len()), (vec![APART], 0));
    propose(&mut bench, &value(1, b"old"), CasMode::Store);
    assert_eq!((bench.responses().len(), bench.shell.locks.len()), (1, 1), "it is not stored yet");
    bench.commit(true);
    assert_eq!(bench.responses(), [APART, APPLIED]);
    // A duplicate message.
    propose(&mut bench, &value(1, b"old"), CasMode::Store);
    assert_eq!(bench.responses(), [APART, APPLIED, APPLIED]);
    assert!(bench.shell.locks.is_empty());
    // A newer read-modify-write is in doubt, and its row may still appear.
    bench.shell.doubtful = Hlc(u64::MAX);
    let (there, name) = (bench.shell.record.clone().unwrap(), bench.key.clone().into_bytes());
    let other = Row { key: KeyRef::new(0, &name), ..row((WALL.0 << 16) + 1) };
    receive(
        &mut bench,
        Message::Change {
            request: REQUEST,
            asked_at: other.version.hlc,
            made_from: there.digest(),
            mode: CasMode::Store,
            quorums: crate::level::Quorums::Strict,
            row: other,
        },
    );
    assert_eq!(bench.responses()[3], APART);
}

#[test]
fn a_row_that_is_held_is_stored_when_it_is_decided() {
    for is_decided in [true, false] {
        let mut bench = Bench::new();
        propose(&mut bench, &Record::ABSENT, CasMode::Prepare);
        let held = match bench.responses()[..] {
            [Message::Held { request: REQUEST, held }] => held,
            ref other => panic!("{other:?}"),
        };
        assert!(bench.shell.applies.is_empty() && bench.shell.locks.len() == 1);
        receive(&mut bench, Message::Settle { request: REQUEST, held, is_decided });
        assert_eq!(bench.shell.applies.len(), usize::from(is_decided));
        if is_decided {
            // A duplicate decision arrives while the row is being stored.
            receive(&mut bench, Message::Settle { request: REQUEST, held, is_decided });
            assert_eq!((bench.responses().len(), bench.shell.applies.len()), (1, 1));
        }
        bench.commit(true);
        assert_eq!(bench.responses()[1..].first(), is_decided.then_some(&APPLIED));
        assert!(bench.shell.locks.is_empty());
        // A duplicate or late decision arrives.
        receive(&mut bench, Message::Settle { request: REQUEST, held, is_decided: true });
        let refused = Message::Failed { request: REQUEST, reason: Reason::NotReplica };
        assert_eq!(bench.responses().last(), Some(&refused));
    }
}

#[test]
fn nobody_waits_in_a_circle() {
    for (is_first, others) in [(true, 0), (false, 1)] {
        let mut bench =
            Bench::with(3, |replicas| (replicas[0] == NodeId(1)) == is_first && replicas[2] == NodeId(3));
        // This node acts as primary itself, because the other nodes are presumed dead.
        bench.forward_from(2, Modify::Add { delta: 1 }, (Consistency::Quorum, Consistency::Quorum));
        propose(&mut bench, &Record::ABSENT, CasMode::Store);
        let refused = bench.responses().iter().filter(|response| **response == APART).count();
        assert_eq!(refused, 1 - others, "only the primary that is earlier in the preference list waits");
    }
}

#[test]
fn a_repeated_cas_waits_for_a_lock_holder_of_higher_priority() {
    let mut bench = Bench::with(3, |replicas| replicas[0] == NodeId(1) && replicas[2] == NodeId(3));
    bench.forward_from(2, Modify::Add { delta: 1 }, (Consistency::Quorum, Consistency::Quorum));
    propose(&mut bench, &Record::ABSENT, CasMode::Resolve);
    assert_eq!(bench.responses(), []);
}
