//! Tests that stream commands reply as in Redis, that no entry is lost in a network partition, and that the
//! stored size of a long-lived stream stays proportional to its number of entries.
//!
//! Some handlers expect the key's name as their first argument. In a line such as `xpending s s g`, the first
//! `s` selects the key, and the second `s` is that argument. The handlers of `xread` and `xreadgroup` read a
//! single stream, and their arguments differ from those that clients send (see `read.rs`).

use std::collections::BTreeSet;

use gyre_protocol::Reply;
use gyre_storage::{ElementKind, Elements, Hlc, Patch, UnixMillis, Version};
use proptest::prelude::*;

use crate::testing::Keyspace;
use crate::{CommandEnv, KeyView, actor, table};

#[test]
fn replies_match_redis() {
    let lines = "
        xlen s                              = 0
        xadd s nomkstream * a 1             = nil
        xadd s 0-0 a 1                      = ERR The ID specified in XADD must be greater than 0-0
        xadd s 1-1 a                        = ERR wrong number of arguments for 'xadd' command
        xadd s 1-1 a 1                      = 1-1
        xadd s 1-* b 2                      = 1-2
        xadd s 1-2 c 3                      = ERR The ID specified in XADD is equal or smaller than the target stream top item
        xadd s 5 c 3 d 4                    = 5-0
        xrange s - +                        = [[1-1 [a 1]] [1-2 [b 2]] [5-0 [c 3 d 4]]]
        xrange s (1-1 + count 1             = [[1-2 [b 2]]]
        xrange s - + count 0                = nil array
        xrevrange s + 1-2                   = [[5-0 [c 3 d 4]] [1-2 [b 2]]]
        xrevrange s (5-0 - count 1          = [[1-2 [b 2]]]
        xread s 1-2 0                       = [[5-0 [c 3 d 4]]]
        xread s $ 0                         = nil
        xgroup|create s s g 1-1             = OK
        xgroup|create s s g 1-1             = BUSYGROUP Consumer Group name already exists
        xreadgroup s s none c 0 ack >       = NOGROUP No such key 's' or consumer group 'none' in XREADGROUP with GROUP option
        xreadgroup s s g c1 1 ack >         = [[1-2 [b 2]]]
        xreadgroup s s g c2 9 ack >         = [[5-0 [c 3 d 4]]]
        xreadgroup s s g c2 9 ack >         = nil
        xreadgroup s s g c1 9 ack 0         = [[1-2 [b 2]]]
        xpending s s g                      = [2 1-2 5-0 [[c1 1] [c2 1]]]
        xack s g 1-2 1-1                    = 1
        xpending s s g - + 9 c1             = []
        xclaim s s g c1 0 5 justid          = [5-0]
        xadd s 6 e 5                        = 6-0
        xclaim s s g c1 0 9 lastid 6        = []
        xreadgroup s s g c2 9 ack >         = nil
        xdel s 6 5 7                        = 2
        xreadgroup s s g c1 9 ack 0         = [[5-0 nil array]]
        xautoclaim s s g c3 0 -             = [0-0 [] [5-0]]
        xinfo|groups s s                    = [{consumers: 3, entries-read: 3, lag: 0, last-delivered-id: 6-0, name: g, pending: 0}]
        xtrim s limit 0                     = ERR syntax error, XTRIM must be called with a trimming strategy
        xtrim s maxlen 1                    = 1
        xtrim s minid 9                     = 1
        xlen s                              = 0
        xadd s 5-0 a 1                      = ERR The ID specified in XADD is equal or smaller than the target stream top item
        xsetid s 4                          = ERR The ID specified in XSETID is smaller than current max_deleted_entry_id
        xsetid s 7                          = OK
        xgroup|delconsumer s s g c3         = 0
        xgroup|destroy s s g                = 1
        xgroup|destroy s s g                = 0
        lpush s a                           = WRONGTYPE Operation against a key holding the wrong kind of value
        xinfo|consumers s s g               = NOGROUP No such consumer group 'g' for key name 's'";
    Keyspace::default().check(lines);
}

/// A large ID is an entry ID that does not fit into the element ID of a pending entry, and is hashed instead
/// (see `state.rs`).
#[test]
fn pending_entries_with_large_ids_are_listed_in_id_order() {
    let mut keys = Keyspace::default();
    keys.check(
        "xadd s 5-18446744073709551615 a 1    = 5-18446744073709551615
         xadd s 6 a 1                         = 6-0
         xadd s 18446744073709551615-1 a 1    = 18446744073709551615-1
         xgroup|create s s g 0                = OK",
    );
    keys.query("xreadgroup s s g c 0 ack >");
    keys.check(
        "xreadgroup s s g c 0 ack 5-7 = [[5-18446744073709551615 [a 1]] [6-0 [a 1]] [18446744073709551615-1 [a 1]]]
         xreadgroup s s g c 0 ack 6   = [[18446744073709551615-1 [a 1]]]
         xack s g 5-18446744073709551615 18446744073709551615-1 = 2
         xpending s s g               = [1 6-0 6-0 [[c 1]]]",
    );
}

/// One side of a network partition: its copy of the stream, and the node that acts as the primary there.
struct Side {
    elements: Elements,
    /// The primary's position in the key's preference list.
    rank: usize,
    /// Identifies the primary's writes. A real primary changes this ID after a write with an unknown outcome.
    writer_id: u64,
}

impl Side {
    fn new(rank: usize) -> Side {
        Side { elements: Elements::default(), rank, writer_id: 7 }
    }

    /// Runs a command and applies its changes. `clock` is the current time in ticks of half a millisecond,
    /// and also serves as the timestamp of the changes. Returns the reply, and the changes as an encoded
    /// [`Patch`].
    fn run(&mut self, clock: u64, line: &str) -> (Reply, Vec<u8>) {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let env = CommandEnv {
            now: UnixMillis(clock / 2),
            actor: actor(self.writer_id, self.rank),
            random_seed: 0,
        };
        let mut key_view = KeyView::new(self.elements.clone(), None, env);
        let reply =
            (table::find_collection_command(args[0]).unwrap().run)(&mut key_view, &args[1..]).unwrap();
        let patch = key_view.into_patch().into_bytes();
        self.apply(clock, &patch);
        (reply, patch)
    }

    fn version(&self, clock: u64) -> Version {
        Version { hlc: Hlc(clock), node: self.rank as u64 }
    }

    fn apply(&mut self, clock: u64, patch: &[u8]) {
        let version = self.version(clock);
        for row in Patch::decode(patch, version).unwrap() {
            self.elements.put(row.id, row.version, row.content);
        }
    }

    fn merge(&mut self, other_elements: &Elements) {
        for (element_id, version, content) in other_elements.rows() {
            self.elements.put(element_id, version, content);
        }
    }
}

#[test]
fn xsetid_lowers_the_ids_that_an_earlier_primary_has_stored() {
    let mut side = Side::new(0);
    side.run(1, "xadd 9 a 1");
    side.run(2, "xdel 9");
    side.rank = 1;
    side.run(3, "xsetid 9 maxdeletedid 2");
    // `XSETID` rejects an ID that is below the highest deleted ID.
    side.run(4, "xsetid 3");
    assert_eq!(side.run(5, "xadd 4 a 1").0, Reply::bulk(b"4-0"));
}

/// The IDs of the entries that `reply` lists.
fn entry_ids(reply: &Reply) -> Vec<Vec<u8>> {
    let Reply::Array(entries) = reply else { return Vec::new() };
    let id = |entry: &Reply| match entry {
        Reply::Array(parts) => match &parts[..] {
            [Reply::Bulk(id), ..] => id.clone(),
            _ => panic!("{entry:?}"),
        },
        _ => panic!("{entry:?}"),
    };
    entries.iter().map(id).collect()
}

proptest! {
    /// Two nodes act as the stream's primary, either in turn or, as during a partition, at the same time.
    /// Each step consists of a side and a number that selects the action: add entries (0 to 3), read new
    /// entries (4 to 7), acknowledge pending entries (8), acknowledge and delete them (9), or merge the two
    /// sides (10 and 11).
    #[test]
    fn every_entry_is_delivered_to_the_group_and_none_is_lost_in_a_partition(
        steps in prop::collection::vec((0usize..2, 0u8..12), 0..300), has_explicit_ids in any::<bool>()
    ) {
        let mut sides = [Side::new(0), Side::new(1)];
        sides[0].run(1, "xgroup|create s g 0 mkstream");
        let initial_elements = sides[0].elements.clone();
        sides[1].merge(&initial_elements);
        let (mut added_ids, mut deleted_ids, mut delivered_ids, mut acknowledged_ids) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        // Steps are 32 clock ticks apart, so that each command within a step can have its own timestamp.
        for (clock, (side, action)) in (2u64..).step_by(32).zip(steps) {
            match action {
                0..4 => {
                    // With `has_explicit_ids`, the clients on both sides choose the entry IDs themselves.
                    for clock in clock..clock + 5 {
                        let id = if has_explicit_ids { format!("{clock}-1") } else { "*".to_owned() };
                        let reply = sides[side].run(clock, &format!("xadd {id} a b")).0;
                        let Reply::Bulk(id) = reply else { panic!("{reply:?}") };
                        prop_assert!(added_ids.insert(id), "an ID was generated twice");
                    }
                }
                4..8 => {
                    let count = (action - 4) * 5;
                    let reply = sides[side].run(clock, &format!("xreadgroup s g c {count} ack >")).0;
                    for id in entry_ids(&reply) {
                        delivered_ids.insert(id);
                    }
                }
                8 | 9 => {
                    let pending = sides[side].run(clock, "xpending s g - + 9").0;
                    for (clock, id) in (clock + 1..).step_by(2).zip(entry_ids(&pending)) {
                        let id = String::from_utf8(id).unwrap();
                        sides[side].run(clock, &format!("xack g {id}"));
                        acknowledged_ids.insert(id.clone().into_bytes());
                        if action == 9 {
                            sides[side].run(clock + 1, &format!("xdel {id}"));
                            deleted_ids.insert(id.into_bytes());
                        }
                    }
                }
                _ => {
                    let snapshots = [sides[0].elements.clone(), sides[1].elements.clone()];
                    sides[0].merge(&snapshots[1]);
                    sides[1].merge(&snapshots[0]);
                    prop_assert_eq!(sides[0].elements.digest(), sides[1].elements.digest());
                }
            }
        }
        let other_elements = sides[1].elements.clone();
        sides[0].merge(&other_elements);
        let remaining_ids = entry_ids(&sides[0].run(100_000, "xrange - +").0);
        prop_assert_eq!(remaining_ids, sorted_by_id(added_ids.difference(&deleted_ids)));
        delivered_ids.extend(entry_ids(&sides[0].run(100_001, "xreadgroup s g c 0 ack >").0));
        let text = |id: &Vec<u8>| String::from_utf8(id.clone()).unwrap();
        let missing_ids: Vec<String> = added_ids.difference(&delivered_ids).map(text).collect();
        prop_assert!(missing_ids.is_empty(), "{missing_ids:?} were never delivered");
        // Every entry that was delivered but not acknowledged must still be pending, so that it can be
        // claimed.
        let pending: BTreeSet<Vec<u8>> = entry_ids(&sides[0].run(100_002, "xpending s g - + 999").0).into_iter().collect();
        let unacknowledged_ids = delivered_ids.difference(&acknowledged_ids);
        let missing_ids: Vec<String> = unacknowledged_ids.filter(|id| !pending.contains(*id)).map(text).collect();
        prop_assert!(missing_ids.is_empty(), "{missing_ids:?} are missing from the pending list");
    }

    #[test]
    fn without_a_partition_each_entry_is_delivered_once_even_across_failovers(
        steps in prop::collection::vec((0usize..2, 0u8..8), 0..200)
    ) {
        let mut sides = [Side::new(0), Side::new(1)];
        sides[0].run(1, "xgroup|create s g 0 mkstream");
        let (mut added_ids, mut delivered_ids) = (Vec::new(), Vec::new());
        for (clock, (side, action)) in (2u64..).zip(steps) {
            let other_elements = sides[1 - side].elements.clone();
            sides[side].merge(&other_elements);
            if action < 4 {
                let Reply::Bulk(id) = sides[side].run(clock, "xadd * a b").0 else { panic!() };
                added_ids.push(id);
            } else {
                let reply = sides[side].run(clock, &format!("xreadgroup s g c {} noack >", action - 4)).0;
                delivered_ids.extend(entry_ids(&reply));
            }
        }
        prop_assert_eq!(&delivered_ids, &added_ids[..delivered_ids.len()]);
        prop_assert_eq!(sorted_by_id(added_ids.iter()), added_ids);
    }

    /// Replicas that receive all changes converge, whatever the order in which the changes arrive.
    #[test]
    fn the_order_in_which_changes_arrive_does_not_matter(
        steps in prop::collection::vec((0usize..2, 0u8..6), 0..200)
    ) {
        let (mut sides, mut log) = ([Side::new(0), Side::new(1)], Vec::new());
        for (clock, (side, action)) in (1u64..).zip(steps) {
            let line = match action {
                0..3 => "xadd * a b",
                3 => "xadd maxlen 3 * a b",
                4 => "xgroup|create s g 0 mkstream",
                _ => "xtrim maxlen 1",
            };
            if action == 4 && sides[side].elements.len(ElementKind::Stream) > 0 {
                continue;
            }
            log.push((side, clock, sides[side].run(clock, line).1));
        }
        // `Side::apply` takes the node ID in a change's version from `rank`, so set it to the writer's rank.
        let apply = |replica: &mut Side, (side, clock, patch): &(usize, u64, Vec<u8>)| {
            replica.rank = *side;
            replica.apply(*clock, patch);
        };
        let (mut forward, mut backward) = (Side::new(0), Side::new(0));
        log.iter().for_each(|change| apply(&mut forward, change));
        log.iter().rev().for_each(|change| apply(&mut backward, change));
        prop_assert_eq!(forward.elements.digest(), backward.elements.digest());
        let (first_elements, other_elements) = (sides[0].elements.clone(), sides[1].elements.clone());
        sides[0].merge(&other_elements);
        sides[1].merge(&first_elements);
        prop_assert_eq!(sides[0].elements.digest(), forward.elements.digest());
        prop_assert_eq!(sides[1].elements.digest(), forward.elements.digest());
    }
}

#[test]
fn an_entry_that_arrives_after_newer_entries_from_the_same_primary_is_delivered_once() {
    for reads_before_merge in [true, false] {
        let mut side = Side::new(0);
        side.run(1, "xgroup|create s g 0 mkstream");
        side.run(2, "xadd * a b");
        // The next `XADD` is stored only on another replica. Its outcome is unknown to the primary, which
        // therefore changes its `writer_id`.
        let mut replica = Side { elements: side.elements.clone(), ..Side::new(0) };
        let Reply::Bulk(late_id) = replica.run(3, "xadd * a b").0 else { panic!("no ID") };
        side.writer_id += 1;
        side.run(4, "xadd * a b");
        let read = |side: &mut Side, clock| entry_ids(&side.run(clock, "xreadgroup s g c 0 noack >").0);
        let mut delivered_ids = if reads_before_merge { read(&mut side, 5) } else { Vec::new() };
        side.merge(&replica.elements);
        delivered_ids.extend(read(&mut side, 6));
        delivered_ids.extend(read(&mut side, 7));
        assert!(delivered_ids.len() == 3 && delivered_ids.contains(&late_id), "{delivered_ids:?}");
    }
}

#[test]
fn an_entry_that_arrives_after_its_header_is_delivered() {
    let (mut reader, mut writer) = (Side::new(0), Side::new(1));
    reader.run(1, "xgroup|create s g 0 mkstream");
    writer.run(2, "xadd 2 a b");
    for (id, version, content) in writer.elements.rows().filter(|(id, ..)| id.kind == ElementKind::Stream) {
        reader.elements.put(id, version, content);
    }
    reader.run(3, "xadd 9 a b");
    consume(&mut reader, 4, 0);
    reader.merge(&writer.elements);
    assert_eq!(entry_ids(&reader.run(6, "xreadgroup s g c 0 ack >").0), [b"2-0"]);
}

#[test]
fn an_id_that_xsetid_makes_available_again_is_not_mistaken_for_a_skipped_entry() {
    let (mut side, read) = (Side::new(0), "xreadgroup s g c 0 noack >");
    let lines = [
        "xgroup|create s g 0 mkstream",
        "xsetid 50",
        "xadd 60 a b",
        read,
        "xtrim maxlen 0",
        "xsetid 10",
        "xadd 50 a b",
    ];
    (1..).zip(lines).for_each(|(clock, line)| drop(side.run(clock, line)));
    assert_eq!(side.run(9, read).0, Reply::Null);
}

#[test]
fn a_late_entry_is_delivered_after_many_restarts_of_the_primary() {
    let mut side = Side::new(0);
    side.run(1, "xgroup|create s g 0 mkstream");
    let mut replica = Side { elements: side.elements.clone(), ..Side::new(0) };
    let Reply::Bulk(late_id) = replica.run(2, "xadd * a b").0 else { panic!("no ID") };
    for clock in (10..1_000).step_by(10) {
        side.writer_id += 1;
        side.run(clock, "xadd * a b");
        consume(&mut side, clock + 1, 1);
    }
    side.merge(&replica.elements);
    assert_eq!(entry_ids(&side.run(1_000, "xreadgroup s g c 0 ack >").0), [late_id]);
}

proptest! {
    /// Two primaries add entries, and a third node delivers them while it receives them in any order.
    #[test]
    fn each_entry_is_delivered_once_in_whichever_order_the_entries_arrive(
        steps in prop::collection::vec((0usize..2, any::<u8>(), 0usize..3), 1..60)
    ) {
        let (mut writers, mut reader) = ([Side::new(0), Side::new(1)], Side::new(2));
        reader.run(1, "xgroup|create s g 0 mkstream");
        let (mut writes, mut added_ids, mut delivered_ids) = (Vec::new(), Vec::new(), Vec::new());
        for (clock, (writer, arrival, read_count)) in (2u64..).zip(steps) {
            let (Reply::Bulk(id), patch) = writers[writer].run(clock, "xadd * a b") else { panic!("no ID") };
            added_ids.push(id);
            writes.push((arrival, clock, patch, read_count));
        }
        writes.sort();
        for (clock, (_, written_at, patch, count)) in (100u64..).zip(writes) {
            reader.apply(written_at, &patch);
            if count > 0 {
                delivered_ids.extend(entry_ids(&reader.run(clock, &format!("xreadgroup s g c {count} ack >")).0));
            }
        }
        delivered_ids.extend(entry_ids(&reader.run(200, "xreadgroup s g c 0 ack >").0));
        prop_assert_eq!(sorted_by_id(delivered_ids.iter()), sorted_by_id(added_ids.iter()));
        let pending_ids = entry_ids(&reader.run(201, "xpending s g - + 100").0);
        prop_assert_eq!(pending_ids, sorted_by_id(added_ids.iter()));
    }
}

/// Delivers up to `count` entries and acknowledges them. Uses the timestamps from `clock` to `clock + 1`.
fn consume(side: &mut Side, clock: u64, count: usize) {
    let ids = entry_ids(&side.run(clock, &format!("xreadgroup s g c {count} ack >")).0).join(&b' ');
    side.run(clock + 1, &format!("xack g {}", String::from_utf8(ids).unwrap()));
}

proptest! {
    /// An `XREADGROUP` is stored only on an unreachable replica. Randomly chosen primaries then deliver and
    /// acknowledge the same entries. Afterward the replica returns, and the three nodes take turns as the
    /// primary.
    #[test]
    fn a_delivery_that_arrives_late_does_not_make_an_acknowledged_entry_pending(
        unreachable_rank in 0usize..3, is_replay in any::<bool>(), is_trimmed in any::<bool>(),
        reads in prop::collection::vec((0usize..3, 1usize..20), 5..12),
    ) {
        let mut side = Side::new(0);
        side.run(1, "xgroup|create s g 0 mkstream");
        (2..300).for_each(|clock| drop(side.run(clock, "xadd * a b")));
        if is_replay {
            consume(&mut side, 300, 3);
            side.run(302, "xgroup|setid s g 0");
        }
        let mut replica = Side { elements: side.elements.clone(), ..Side::new(unreachable_rank) };
        replica.run(303, "xreadgroup s g lost 5 ack >");
        for (clock, (rank, count)) in (400..).step_by(2).zip(reads) {
            side.rank = rank;
            consume(&mut side, clock, count);
        }
        if is_trimmed {
            side.run(499, "xtrim maxlen 50");
        }
        side.merge(&replica.elements);
        for clock in (500..580).step_by(2) {
            prop_assert_eq!(side.run(clock, "xpending s g - + 9").0, Reply::Array(Vec::new()));
            side.rank = (side.rank + 1) % 3;
            consume(&mut side, clock, 1);
        }
    }
}

#[test]
fn entries_that_each_side_of_a_partition_has_added_and_delivered_stay_pending() {
    let mut side = Side::new(0);
    side.run(1, "xgroup|create s g 0 mkstream");
    let mut other_side = Side { elements: side.elements.clone(), ..Side::new(1) };
    for (clock, side) in [(10, &mut other_side), (20, &mut side)] {
        side.run(clock, "xadd * a b");
        side.run(clock + 1, "xreadgroup s g c 0 ack >");
    }
    side.merge(&other_side.elements);
    assert_eq!(entry_ids(&side.run(30, "xpending s g - + 9").0).len(), 2);
}

#[test]
fn a_deleted_entry_stays_pending_when_another_primary_replays_the_stream() {
    let mut side = Side::new(0);
    let lines =
        ["xgroup|create s g 0 mkstream", "xadd 1 a b", "xadd 2 a b", "xreadgroup s g c 0 ack >", "xdel 1"];
    (1..).zip(lines).for_each(|(clock, line)| drop(side.run(clock, line)));
    side.rank = 1;
    side.run(10, "xgroup|setid s g 0");
    side.run(11, "xreadgroup s g c 0 ack >");
    assert_eq!(entry_ids(&side.run(12, "xpending s g - + 9").0), [b"1-0", b"2-0"]);
}

/// Sorts entry IDs, given as text, in numeric order.
fn sorted_by_id<'a>(ids: impl Iterator<Item = &'a Vec<u8>>) -> Vec<Vec<u8>> {
    let numeric_id = |id: &Vec<u8>| {
        let text = String::from_utf8(id.clone()).unwrap();
        let (ms, sequence) = text.split_once('-').unwrap();
        (ms.parse::<u64>().unwrap(), sequence.parse::<u64>().unwrap())
    };
    let mut sorted_ids: Vec<Vec<u8>> = ids.cloned().collect();
    sorted_ids.sort_by_key(numeric_id);
    sorted_ids
}

/// Every ten minutes for a year, an entry is added, read, acknowledged and removed. The test runs with each
/// way of removing entries: `MAXLEN`, `MAXLEN ~` and `XDEL`.
#[test]
fn a_stream_that_has_run_for_a_year_does_not_accumulate_tombstones() {
    const STEPS: u64 = 365 * 24 * 6;
    for (xadd_line, uses_xdel, has_stuck_entry) in [
        ("xadd maxlen 10 * a b", false, true),
        ("xadd maxlen ~ 10 * a b", false, false),
        ("xadd * a b", true, false),
        ("xadd * a b", true, true),
    ] {
        let mut side = Side::new(0);
        side.run(1, "xgroup|create s g 0 mkstream");
        let mut rows_max = 0;
        // Ten minutes are 1,200,000 clock ticks.
        for clock in (1..=STEPS).map(|step| step * 1_200_000) {
            side.run(clock, xadd_line);
            for id in entry_ids(&side.run(clock + 1, "xreadgroup s g c 0 ack >").0) {
                // If `has_stuck_entry` is true, the first entry is never acknowledged, and stays pending
                // forever.
                if has_stuck_entry && clock == 1_200_000 {
                    continue;
                }
                let id = String::from_utf8(id).unwrap();
                side.run(clock + 2, &format!("xack g {id}"));
                if uses_xdel {
                    side.run(clock + 3, &format!("xdel {id}"));
                }
            }
            rows_max = rows_max.max(side.elements.rows().count());
        }
        let row_limit = if xadd_line.contains('~') { 350 } else { 200 };
        assert!(
            rows_max <= row_limit,
            "{xadd_line}, XDEL {uses_xdel}, stuck entry {has_stuck_entry}: {rows_max} rows"
        );
    }
}
