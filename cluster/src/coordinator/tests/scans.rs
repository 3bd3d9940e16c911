//! Scans, whose pages of ring positions are merged across replicas, and flushes.

use super::{Bench, ONE, QUORUM, timeout, unavailable};
use crate::coordinator::PREFIX_END;
use crate::level::Consistency;
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::topology::Databases;
use gyre_storage::{Hlc, KeyRef, KeysPage, LiveKey};

fn key(name: &str, digest: u64) -> LiveKey {
    LiveKey { name: name.as_bytes().to_vec(), digest, expiry: None, kind: None }
}

/// A page of these keys, in ring order.
fn page(keys: &[LiveKey], next: Option<u64>) -> KeysPage {
    let mut keys = keys.to_vec();
    keys.sort_by_key(prefix);
    KeysPage { keys, next }
}

fn prefix(key: &LiveKey) -> u64 {
    u64::from(KeyRef::new(0, &key.name).prefix())
}

fn scanned(keys: &[LiveKey], doubtful: &[&str], next: Option<u64>) -> Outcome {
    let mut doubtful: Vec<Vec<u8>> = doubtful.iter().map(|name| name.as_bytes().to_vec()).collect();
    doubtful.sort_by_key(|name| KeyRef::new(0, name).prefix());
    Outcome::Scanned { keys: page(keys, None).keys, doubtful, next }
}

fn start(bench: &mut Bench, keys_max: usize, level: Consistency) -> super::Tag {
    let tag = bench.tag();
    bench.core.scan(&mut bench.shell, bench.now, tag, 0, 0, PREFIX_END, keys_max, level);
    tag
}

fn scanned_here(bench: &mut Bench, page: Option<KeysPage>) {
    let (ticket, _) = bench.shell.scans.remove(0);
    bench.core.scanned(&mut bench.shell, bench.now, ticket, page);
}

fn scanned_at(bench: &mut Bench, node: u64, page: KeysPage) {
    bench.answer(node, |_, request| Message::Scanned { request, page });
}

#[test]
fn keys_that_replicas_do_not_agree_on_are_to_be_read() {
    let mut bench = Bench::new();
    let tag = start(&mut bench, 100, QUORUM);
    scanned_here(&mut bench, Some(page(&[key("same", 1), key("deleted there", 1), key("older", 1)], None)));
    assert!(bench.is_open(tag));
    let asked = bench.shell.sent[0].to.0;
    scanned_at(&mut bench, asked, page(&[key("same", 1), key("older", 2), key("not yet here", 3)], None));
    let doubtful = ["deleted there", "older", "not yet here"];
    assert_eq!(bench.outcome(tag), scanned(&[key("same", 1)], &doubtful, None));
}

#[test]
fn a_page_ends_where_the_shortest_answer_ends() {
    let mut bench = Bench::new();
    let tag = start(&mut bench, 1, QUORUM);
    let all = page(&[key("a", 1), key("b", 1), key("c", 1)], None);
    let (first, cut) = (all.keys[0].clone(), prefix(&all.keys[1]));
    scanned_here(&mut bench, Some(all));
    let asked = bench.shell.sent[0].to.0;
    scanned_at(&mut bench, asked, page(std::slice::from_ref(&first), Some(cut)));
    assert_eq!(bench.outcome(tag), scanned(&[first], &[], Some(cut)));
}

#[test]
fn a_replica_that_fails_is_replaced_and_one_that_stands_still_fails() {
    let mut bench = Bench::new();
    let tag = start(&mut bench, 10, ONE);
    scanned_here(&mut bench, Some(page(&[], Some(0))));
    let asked = bench.shell.sent[0].to.0;
    bench.down(asked);
    let other = if asked == 2 { 3 } else { 2 };
    scanned_at(&mut bench, other, page(&[], None));
    assert_eq!(bench.outcome(tag), scanned(&[], &[], None));
}

#[test]
fn a_page_that_took_long_ends_the_scan_though_it_is_empty() {
    let mut bench = Bench::new();
    let tag = start(&mut bench, 10, ONE);
    scanned_here(&mut bench, Some(page(&[], Some(1 << 20))));
    assert_eq!(bench.outcome(tag), scanned(&[], &[], Some(1 << 20)));
}

#[test]
fn a_scan_walks_every_range_and_asks_its_replicas() {
    let mut bench = Bench::with(6, |_| true);
    let tag = start(&mut bench, 1_000, ONE);
    let (mut covered, mut pages) = (0, 0);
    while bench.is_open(tag) && pages < 1_000 {
        pages += 1;
        if let Some((ticket, range)) = bench.shell.scans.pop() {
            assert_eq!(range.from, covered);
            covered = range.end;
            bench.core.scanned(&mut bench.shell, bench.now, ticket, Some(KeysPage::default()));
            continue;
        }
        let node = bench.shell.sent.iter().find(|sent| !sent.is_answered).expect("a peer has an unanswered request").to.0;
        bench.answer(node, |message, request| {
            let Message::Scan { range, .. } = message else { panic!("not a scan: {message:?}") };
            assert_eq!(range.from, covered);
            covered = range.end;
            Message::Scanned { request, page: KeysPage::default() }
        });
    }
    // The scan stops after a limited number of empty pages and returns a cursor.
    let Outcome::Scanned { next, .. } = bench.outcome(tag) else { panic!("not a scan") };
    assert_eq!(next.unwrap_or(PREFIX_END), covered);
    assert!(pages > 1);
}

#[test]
fn every_page_has_its_own_deadline() {
    let mut bench = Bench::with(6, |_| true);
    let tag = start(&mut bench, 10, ONE);
    bench.wait(9_000);
    // Serve the local ranges, up to the first range that this node does not replicate.
    while !bench.shell.scans.is_empty() {
        scanned_here(&mut bench, Some(KeysPage::default()));
    }
    let asked = bench.shell.sent[0].to.0;
    scanned_at(&mut bench, asked, KeysPage::default());
    bench.wait(9_000);
    assert!(bench.is_open(tag));
    bench.wait(1_000);
    assert_eq!(bench.outcome(tag), timeout(1, 0));
}

const FLUSHED: Databases = Databases { first: 3, last: 5 };

fn flush(bench: &mut Bench) -> super::Tag {
    let tag = bench.tag();
    bench.core.flush(&mut bench.shell, bench.now, tag, FLUSHED, QUORUM);
    tag
}

#[test]
fn a_flush_is_after_every_clock_and_on_enough_members() {
    let mut bench = Bench::with(5, |_| true);
    let tag = flush(&mut bench);
    let ahead = Hlc::from_millis(super::WALL.0 + 400);
    for node in 2..=5 {
        assert!(bench.shell.horizons.is_empty());
        let clock = if node == 4 { ahead } else { Hlc::ZERO };
        bench.answer(node, |_, request| Message::ClockReply { request, clock });
    }
    let (ticket, databases, horizon) = bench.shell.horizons[0];
    assert_eq!(databases, FLUSHED);
    assert!(horizon.hlc > ahead);
    // With five members and three replicas per key, four must store the flush version to cover two replicas
    // of every key.
    bench.core.applied(&mut bench.shell, bench.now, ticket, Ok(()));
    for node in [2, 3] {
        bench.answer(node, |_, request| Message::HorizonSet { request });
    }
    bench.wait(9_000);
    assert!(bench.is_open(tag));
    bench.answer(5, |_, request| Message::HorizonSet { request });
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
}

#[test]
fn a_flush_ends_once_the_node_that_was_asked_shows_it() {
    let mut bench = Bench::new();
    let tag = flush(&mut bench);
    for node in [2, 3] {
        bench.answer(node, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    }
    for node in [2, 3] {
        bench.answer(node, |_, request| Message::HorizonSet { request });
    }
    assert!(bench.is_open(tag), "the next DBSIZE of this client would still count the keys");
    let (ticket, ..) = bench.shell.horizons[0];
    bench.core.applied(&mut bench.shell, bench.now, ticket, Ok(()));
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
}

#[test]
fn a_flush_without_enough_members_sends_nothing() {
    let mut bench = Bench::with(5, |_| true);
    bench.down(2);
    bench.down(3);
    let tag = flush(&mut bench);
    assert_eq!(bench.outcome(tag), unavailable(4, 3));
    assert!(bench.shell.sent.is_empty());
}

#[test]
fn a_member_that_is_stuck_does_not_stop_a_flush() {
    let mut bench = Bench::new();
    let tag = flush(&mut bench);
    bench.answer(2, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    bench.wait(2_000);
    let (ticket, ..) = bench.shell.horizons[0];
    // Storing the flush version has a longer timeout than reading a clock.
    bench.wait(9_000);
    assert!(bench.is_open(tag));
    bench.core.applied(&mut bench.shell, bench.now, ticket, Ok(()));
    bench.answer(2, |_, request| Message::HorizonSet { request });
    assert!(matches!(bench.outcome(tag), Outcome::Written(_)));
}

/// With three replicas per key on five nodes, two nodes may hold a version that no other clock has observed.
#[test]
fn a_flush_that_cannot_read_enough_clocks_deletes_nothing() {
    let mut bench = Bench::with(5, |_| true);
    let tag = flush(&mut bench);
    for node in [2, 3] {
        bench.answer(node, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    }
    bench.wait(2_000);
    assert_eq!(bench.outcome(tag), unavailable(4, 3));
    assert!(bench.shell.horizons.is_empty());
}

#[test]
fn a_dead_member_fails_the_flush_only_when_too_many_die() {
    let mut bench = Bench::new();
    let tag = flush(&mut bench);
    bench.down(2);
    bench.answer(3, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    bench.down(3);
    assert_eq!(bench.outcome(tag), timeout(2, 0));
    assert_eq!(bench.core.live_peers(), &[] as &[NodeId]);
}
