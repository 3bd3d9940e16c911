//! Tests of key scans and of flushes (`FLUSHDB`, `FLUSHALL`). A scan lists keys in the order of their ring
//! positions, one page at a time, and merges the pages that the replicas return. A flush stores a *flush
//! version* on the cluster's members: all rows up to that version count as deleted.

use super::{Harness, ONE, QUORUM, timeout, unavailable};
use crate::coordinator::PREFIX_END;
use crate::level::Consistency;
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::topology::DatabaseRange;
use gyre_storage::{Hlc, KeyRef, KeysPage, LiveKey};

fn key(name: &str, digest: u64) -> LiveKey {
    LiveKey { name: name.as_bytes().to_vec(), digest, expiry: None, kind: None }
}

/// A page that holds `keys`, sorted by ring position. `next` is the cursor at which the scan continues.
fn page(keys: &[LiveKey], next: Option<u64>) -> KeysPage {
    let mut keys = keys.to_vec();
    keys.sort_by_key(prefix);
    KeysPage { keys, next }
}

/// The first 32 bits of the ring position of `key`. A scan uses such prefixes as cursors.
fn prefix(key: &LiveKey) -> u64 {
    u64::from(KeyRef::new(0, &key.name).prefix())
}

/// The outcome of a scan. `unresolved_keys` names the keys on which the replicas disagree, and `next` is the
/// cursor at which the scan continues.
fn scan_outcome(keys: &[LiveKey], unresolved_keys: &[&str], next: Option<u64>) -> Outcome {
    let mut unresolved_keys: Vec<Vec<u8>> =
        unresolved_keys.iter().map(|name| name.as_bytes().to_vec()).collect();
    unresolved_keys.sort_by_key(|name| KeyRef::new(0, name).prefix());
    Outcome::Scanned { keys: page(keys, None).keys, unresolved_keys, next }
}

fn start_scan(harness: &mut Harness, keys_max: usize, level: Consistency) -> super::Tag {
    let tag = harness.tag();
    harness.core.scan(&mut harness.shell, harness.now, tag, 0, 0, PREFIX_END, keys_max, level);
    tag
}

fn deliver_local_page(harness: &mut Harness, page: Option<KeysPage>) {
    let (completion, _) = harness.shell.scans.remove(0);
    harness.core.on_scanned(&mut harness.shell, harness.now, completion, page);
}

fn reply_with_page(harness: &mut Harness, node: u64, page: KeysPage) {
    harness.reply(node, |_, request| Message::Scanned { request, page });
}

#[test]
fn keys_on_which_replicas_disagree_are_reported_as_unresolved() {
    let mut harness = Harness::new();
    let tag = start_scan(&mut harness, 100, QUORUM);
    deliver_local_page(
        &mut harness,
        Some(page(&[key("same", 1), key("deleted there", 1), key("older", 1)], None)),
    );
    assert!(harness.is_pending(tag));
    let peer = harness.shell.sent[0].to.0;
    reply_with_page(
        &mut harness,
        peer,
        page(&[key("same", 1), key("older", 2), key("not yet here", 3)], None),
    );
    let unresolved = ["deleted there", "older", "not yet here"];
    assert_eq!(harness.outcome(tag), scan_outcome(&[key("same", 1)], &unresolved, None));
}

#[test]
fn a_merged_page_ends_where_the_shortest_page_of_any_replica_ends() {
    let mut harness = Harness::new();
    let tag = start_scan(&mut harness, 1, QUORUM);
    let full_page = page(&[key("a", 1), key("b", 1), key("c", 1)], None);
    let (first, page_end) = (full_page.keys[0].clone(), prefix(&full_page.keys[1]));
    deliver_local_page(&mut harness, Some(full_page));
    let peer = harness.shell.sent[0].to.0;
    reply_with_page(&mut harness, peer, page(std::slice::from_ref(&first), Some(page_end)));
    assert_eq!(harness.outcome(tag), scan_outcome(&[first], &[], Some(page_end)));
}

#[test]
fn a_scan_asks_another_replica_if_one_fails_or_does_not_advance_the_cursor() {
    let mut harness = Harness::new();
    let tag = start_scan(&mut harness, 10, ONE);
    deliver_local_page(&mut harness, Some(page(&[], Some(0))));
    let peer = harness.shell.sent[0].to.0;
    harness.disconnect(peer);
    let other_peer = if peer == 2 { 3 } else { 2 };
    reply_with_page(&mut harness, other_peer, page(&[], None));
    assert_eq!(harness.outcome(tag), scan_outcome(&[], &[], None));
}

/// A page is truncated if the store stops before the end of the requested range.
#[test]
fn a_scan_returns_the_cursor_of_a_truncated_page_even_if_the_page_is_empty() {
    let mut harness = Harness::new();
    let tag = start_scan(&mut harness, 10, ONE);
    deliver_local_page(&mut harness, Some(page(&[], Some(1 << 20))));
    assert_eq!(harness.outcome(tag), scan_outcome(&[], &[], Some(1 << 20)));
}

#[test]
fn a_scan_requests_consecutive_ranges_of_the_ring_without_gaps() {
    let mut harness = Harness::with_nodes(6, |_| true);
    let tag = start_scan(&mut harness, 1_000, ONE);
    let (mut scanned_until, mut page_count) = (0, 0);
    while harness.is_pending(tag) && page_count < 1_000 {
        page_count += 1;
        if let Some((completion, range)) = harness.shell.scans.pop() {
            assert_eq!(range.from, scanned_until);
            scanned_until = range.end;
            harness.core.on_scanned(&mut harness.shell, harness.now, completion, Some(KeysPage::default()));
            continue;
        }
        let node = harness
            .shell
            .sent
            .iter()
            .find(|sent| !sent.is_answered)
            .expect("a peer has an unanswered request")
            .to
            .0;
        harness.reply(node, |message, request| {
            let Message::Scan { range, .. } = message else { panic!("not a scan: {message:?}") };
            assert_eq!(range.from, scanned_until);
            scanned_until = range.end;
            Message::Scanned { request, page: KeysPage::default() }
        });
    }
    // The scan stops after a limited number of empty pages and returns a cursor.
    let Outcome::Scanned { next, .. } = harness.outcome(tag) else { panic!("not a scan") };
    assert_eq!(next.unwrap_or(PREFIX_END), scanned_until);
    assert!(page_count > 1);
}

#[test]
fn every_page_of_a_scan_has_its_own_deadline() {
    let mut harness = Harness::with_nodes(6, |_| true);
    let tag = start_scan(&mut harness, 10, ONE);
    harness.advance_ms(9_000);
    // Deliver the local store's page for each range of the ring, until the scan reaches a range for which
    // this node is not a replica.
    while !harness.shell.scans.is_empty() {
        deliver_local_page(&mut harness, Some(KeysPage::default()));
    }
    let peer = harness.shell.sent[0].to.0;
    reply_with_page(&mut harness, peer, KeysPage::default());
    harness.advance_ms(9_000);
    assert!(harness.is_pending(tag));
    harness.advance_ms(1_000);
    assert_eq!(harness.outcome(tag), timeout(1, 0));
}

const FLUSHED_DATABASES: DatabaseRange = DatabaseRange { first: 3, last: 5 };

fn flush(harness: &mut Harness) -> super::Tag {
    let tag = harness.tag();
    harness.core.flush(&mut harness.shell, harness.now, tag, FLUSHED_DATABASES, QUORUM);
    tag
}

#[test]
fn a_flush_version_is_later_than_the_clocks_of_all_members_and_is_stored_on_enough_members() {
    let mut harness = Harness::with_nodes(5, |_| true);
    let tag = flush(&mut harness);
    let latest_clock = Hlc::from_millis(super::WALL_CLOCK.0 + 400);
    for node in 2..=5 {
        assert!(harness.shell.flushes.is_empty());
        let clock = if node == 4 { latest_clock } else { Hlc::ZERO };
        harness.reply(node, |_, request| Message::ClockReply { request, clock });
    }
    let (completion, databases, flush_version) = harness.shell.flushes[0];
    assert_eq!(databases, FLUSHED_DATABASES);
    assert!(flush_version.hlc > latest_clock);
    // With five members and three replicas per key, four members must store the flush version, so that at
    // least two replicas of every key have it.
    harness.core.on_applied(&mut harness.shell, harness.now, completion, Ok(()));
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::Flushed { request });
    }
    harness.advance_ms(9_000);
    assert!(harness.is_pending(tag));
    harness.reply(5, |_, request| Message::Flushed { request });
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
}

#[test]
fn a_flush_ends_only_after_the_coordinator_has_stored_the_flush_version() {
    let mut harness = Harness::new();
    let tag = flush(&mut harness);
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    }
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::Flushed { request });
    }
    assert!(harness.is_pending(tag), "a DBSIZE on this node would still count the flushed keys");
    let (completion, ..) = harness.shell.flushes[0];
    harness.core.on_applied(&mut harness.shell, harness.now, completion, Ok(()));
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
}

#[test]
fn a_flush_sends_nothing_if_too_few_members_are_alive() {
    let mut harness = Harness::with_nodes(5, |_| true);
    harness.disconnect(2);
    harness.disconnect(3);
    let tag = flush(&mut harness);
    assert_eq!(harness.outcome(tag), unavailable(4, 3));
    assert!(harness.shell.sent.is_empty());
}

#[test]
fn an_unresponsive_member_does_not_block_a_flush() {
    let mut harness = Harness::new();
    let tag = flush(&mut harness);
    harness.reply(2, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    harness.advance_ms(2_000);
    let (completion, ..) = harness.shell.flushes[0];
    // Storing the flush version has a longer timeout than reading a clock.
    harness.advance_ms(9_000);
    assert!(harness.is_pending(tag));
    harness.core.on_applied(&mut harness.shell, harness.now, completion, Ok(()));
    harness.reply(2, |_, request| Message::Flushed { request });
    assert!(matches!(harness.outcome(tag), Outcome::Written(_)));
}

/// Only three of five nodes report their clocks. The other two may have formed the quorum of an earlier write
/// whose version is later than all three reported clocks. A flush version derived from those clocks would not
/// delete that write.
#[test]
fn a_flush_that_cannot_read_enough_clocks_deletes_nothing() {
    let mut harness = Harness::with_nodes(5, |_| true);
    let tag = flush(&mut harness);
    for node in [2, 3] {
        harness.reply(node, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    }
    harness.advance_ms(2_000);
    assert_eq!(harness.outcome(tag), unavailable(4, 3));
    assert!(harness.shell.flushes.is_empty());
}

#[test]
fn a_flush_fails_if_too_many_members_disconnect_while_it_runs() {
    let mut harness = Harness::new();
    let tag = flush(&mut harness);
    harness.disconnect(2);
    harness.reply(3, |_, request| Message::ClockReply { request, clock: Hlc::ZERO });
    harness.disconnect(3);
    assert_eq!(harness.outcome(tag), timeout(2, 0));
    assert_eq!(harness.core.live_peers(), &[] as &[NodeId]);
}
