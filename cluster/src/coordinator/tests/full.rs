//! Nodes whose stores accept no writes. A node with a full disk still serves reads; a node with a failed
//! store does not.

use gyre_storage::{KeyRef, Record, SlotSet};

use super::{ALL, Bench, ONE, QUORUM, unavailable, value};
use crate::gossip::StoreState;
use crate::message::{Levels, Message, Reason};
use crate::modify::{Modify, ModifyReply};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};

const LEVELS: Levels = Levels { read: QUORUM, write: QUORUM, quorums: crate::level::Quorums::Sloppy };

fn full(needed: usize, taking: usize) -> Outcome {
    Outcome::Failed(Failure::DiskFull { needed, taking })
}

#[test]
fn a_full_node_gets_no_rows_and_somebody_keeps_a_hint_for_it() {
    let mut bench = Bench::with(4, |replicas| replicas[0] == NodeId(1));
    let (owner, other) = (bench.replicas[1], bench.replicas[2]);
    let fourth = (2..=4).map(NodeId).find(|node| !bench.replicas.contains(node)).unwrap();
    bench.core.set_full(owner, true);
    let tag = bench.set(b"v", QUORUM);
    assert!(bench.requests(owner.0).is_empty());
    let requests = bench.requests(fourth.0);
    let [(_, Message::Apply { hints, .. })] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(hints.iter().collect::<Vec<_>>(), [owner]);
    bench.commit(true);
    bench.serve(other.0, &Record::ABSENT);
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
    // The full node has missed that write, so reads use other replicas. It still receives deletions, which
    // free space.
    bench.read(QUORUM);
    assert!(bench.requests(owner.0).is_empty() && bench.requests(other.0).len() == 1);
    let (tag, name) = (bench.tag(), bench.key.clone());
    let key = KeyRef::new(0, name.as_bytes());
    bench.core.write(&mut bench.shell, bench.now, tag, key, None, None, QUORUM);
    bench.serve(owner.0, &Record::ABSENT);
    assert!(bench.is_open(tag), "the acknowledgment of a full node does not count");
    bench.core.set_full(owner, false);
    bench.set(b"w", QUORUM);
    assert_eq!(bench.requests(owner.0).len(), 1);
}

#[test]
fn where_too_few_replicas_have_room_values_are_refused_and_reads_and_deletions_go_on() {
    for is_here in [true, false] {
        let mut bench = Bench::new();
        if is_here {
            bench.core.set_store(StoreState::Full);
        } else {
            bench.core.set_full(NodeId(3), true);
        }
        bench.core.set_full(NodeId(2), true);
        let held = value(7, b"held");
        bench.shell.record = Some(held.clone());
        let set = bench.set(b"v", QUORUM);
        assert_eq!(bench.outcome(set), full(2, 1));
        assert!(bench.shell.sent.is_empty());
        let append = bench.modify(&Modify::Append { value: b"v", bytes_max: 100 }, LEVELS);
        if is_here {
            // The primary, which has free space, returns the same error.
            let reason = Reason::DiskFull { needed: 2, taking: 1 };
            bench.answer(3, |_, request| Message::Failed { request, reason });
        }
        assert_eq!(bench.outcome(append), full(2, 1));
        assert!(bench.shell.applies.is_empty() && bench.shell.locks.is_empty());

        let read = bench.read(QUORUM);
        let asked = (2..=3).find(|&node| !bench.requests(node).is_empty()).unwrap();
        bench.serve(asked, &held);
        assert_eq!(bench.outcome(read), Outcome::Record(held.clone()));

        let delete = bench.modify(&Modify::Delete, LEVELS);
        let asked = (2..=3).find(|&node| !bench.requests(node).is_empty()).unwrap();
        bench.serve(asked, &held);
        bench.commit(true);
        assert_eq!(bench.outcome(delete), Outcome::Modified(ModifyReply::Integer(1)));
    }
}

#[test]
fn a_level_that_nobody_could_meet_is_unavailable_full_disks_or_not() {
    let mut bench = Bench::new();
    bench.core.set_full(NodeId(2), true);
    bench.down(3);
    let tag = bench.set(b"v", ALL);
    assert_eq!(bench.outcome(tag), unavailable(3, 1));
}

#[test]
fn a_node_whose_store_has_failed_answers_nothing_from_it() {
    let mut bench = Bench::new();
    bench.shell.record = Some(value(7, b"frozen"));
    bench.core.set_store(StoreState::Failed);
    let fresh = value(9, b"fresh");
    let (first, second) = (bench.replicas[1].0, bench.replicas[2].0);
    let one = bench.read(ONE);
    bench.serve(first, &fresh);
    assert_eq!(bench.outcome(one), Outcome::Record(fresh.clone()));
    let quorum = bench.read(QUORUM);
    bench.serve(first, &fresh);
    bench.serve(second, &fresh);
    assert_eq!(bench.outcome(quorum), Outcome::Record(fresh));
    let tag = bench.tag();
    bench.core.count(&mut bench.shell, bench.now, tag, &SlotSet::all());
    let is_asked = |node| !bench.requests(node).is_empty();
    assert!(bench.shell.counts.is_empty() && (is_asked(2) || is_asked(3)));
    bench.set(b"v", QUORUM);
    assert!(bench.shell.applies.is_empty());
    bench.down(2);
    bench.down(3);
    let one = bench.read(ONE);
    assert_eq!(bench.outcome(one), unavailable(1, 0));
}
