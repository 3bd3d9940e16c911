//! Tests that the index of pending entries agrees with a scan of the elements, and that commands do not scan.

use gyre_storage::{Elements, Hlc, Patch, UnixMillis, Version};
use proptest::prelude::*;

use super::super::delivery_history::DeliveryHistory;
use super::super::pending_scan::scan_pending;
use super::super::state::GROUP_SHIFT;
use super::*;
use crate::testing::run;
use crate::{CommandEnv, actor};

const CONSUMERS: [&[u8]; 3] = [b"a", b"b", b""];
const RANKS: [u8; 4] = [0, 1, 2, SHARED_RANK];

/// The elements of a stream on one replica.
#[derive(Default)]
struct Replica {
    elements: Elements,
    clock: u64,
}

impl Replica {
    fn view(&self, rank: usize) -> KeyView {
        let env = CommandEnv { now: UnixMillis(1), actor: actor(7, rank), random_seed: 0 };
        KeyView::new(self.elements.clone(), None, env)
    }

    fn commit(&mut self, key: KeyView) {
        self.clock += 1;
        let patch = key.into_patch().into_bytes();
        for row in Patch::decode(&patch, Version { hlc: Hlc(self.clock), node: 1 }).unwrap() {
            self.elements.put(row.id, row.version, row.content);
        }
    }

    fn run(&mut self, rank: usize, line: &str) {
        let mut key = self.view(rank);
        run(&mut key, line).unwrap();
        self.commit(key);
    }
}

/// Maps `number` to an entry ID. Some IDs are large, because of their time or their sequence number.
fn entry_id(number: u64) -> Id {
    match number % 8 {
        0 => Id::new(number, u64::MAX),
        1 => Id::new(1 << 50 | number, 0),
        _ => Id::new(number, number % 3),
    }
}

/// The group's pending entries, found without the index.
fn scan(key: &KeyView, group: &Group) -> Vec<PendingEntry> {
    let is_pending = |element: &&Element| {
        element.id.raw >> GROUP_SHIFT == group.number
            && element.id.raw >> SECTION_SHIFT & 3 >= PENDING_SECTION
    };
    let stored = key.iter(KIND, 0).filter(is_pending).map(PendingEntry::decode);
    let mut entries = Vec::from_iter(stored.filter(|pending| !group.is_stale(key, pending)));
    entries.sort_by_key(|pending| (pending.id, pending.element_id));
    entries.dedup_by_key(|pending| pending.id);
    entries
}

fn assert_index_matches_scan(key: &KeyView, group: &Group, start_id: Id) {
    let entries = scan(key, group);
    let from_start = || entries.iter().filter(|pending| pending.id >= start_id).cloned();
    assert!(group.all_pending(key, start_id).eq(from_start()));
    assert_eq!(group.pending_count(key), entries.len());
    assert_eq!(group.last_pending_id(key), entries.last().map(|pending| pending.id));
    let mut counts = BTreeMap::new();
    entries.iter().for_each(|pending| *counts.entry(&pending.consumer[..]).or_default() += 1);
    assert_eq!(group.pending_counts(key), counts);
    for consumer in CONSUMERS {
        let expected = from_start().filter(|pending| pending.consumer == consumer);
        assert!(group.pending_of(key, consumer, start_id).eq(expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Each change selects a group, an entry, a rank and a consumer, or removes the element if the consumer is out of
    /// range. The result has stale and duplicate elements, as after partitions. Larger cases have a stored index.
    #[test]
    fn listings_and_counts_equal_those_of_a_scan(
        commands in prop::collection::vec(
            prop::collection::vec((0usize..2, 1u64..200, 0usize..4, 0usize..4), 0..200), 1..10),
        history in prop::collection::btree_map(1u64..200, 0u8..3, 0..5),
        start in 0u64..200,
    ) {
        let ranges = history.into_iter().map(|(end, rank)| (rank, Id::new(end, 1))).collect();
        let mut groups = [Group::new(b"one"), Group::new(b"two")];
        groups[0].delivery_history = DeliveryHistory { start_id: Id::new(1, 0), ranges };
        let mut replica = Replica::default();
        for changes in commands {
            let mut key = replica.view(0);
            assert_index_matches_scan(&key, &groups[0], entry_id(start));
            for (group, number, rank, consumer) in changes {
                let (group, id) = (&groups[group], entry_id(number));
                let element_id = group.pending_element_id(id, RANKS[rank]);
                match CONSUMERS.get(consumer) {
                    Some(name) => PendingEntry { element_id, ..group.new_pending(&key, id, name) }.write(&mut key),
                    None => drop(key.remove_by_id(element_id)),
                }
            }
            groups.iter().for_each(|group| assert_index_matches_scan(&key, group, entry_id(start)));
            replica.commit(key);
        }
    }
}

/// Two primaries in turn deliver `count` entries to the consumer `busy`, and one more to the consumer `idle`.
fn stream_with_pending(first_ms: u64, count: u64) -> Replica {
    let mut replica = Replica::default();
    replica.run(0, "xgroup|create s g 0 mkstream");
    for ms in first_ms..=first_ms + count {
        replica.run(0, &format!("xadd {ms} f v"));
    }
    for rank in [0, 1] {
        replica.run(rank, &format!("xreadgroup s g busy {} ack >", count / 2));
    }
    replica.run(1, "xreadgroup s g idle 1 ack >");
    replica
}

#[test]
fn commands_do_not_visit_pending_entries_that_they_do_not_return() {
    const PENDING_COUNT: u64 = 5_000;
    for (first_ms, is_redelivered) in [(1, false), (1 << 50, false), (1, true)] {
        let mut replica = stream_with_pending(first_ms, PENDING_COUNT);
        if is_redelivered {
            replica.run(1, "xgroup|setid s g 0");
            replica.run(1, &format!("xreadgroup s g busy {PENDING_COUNT} ack >"));
        }
        for line in [
            "xpending s g",
            "xpending s g - + 2",
            "xpending s g - + 2 idle",
            "xinfo|groups s",
            "xinfo|consumers s g",
            "xinfo|stream s full",
            "xreadgroup s g idle 0 ack 0",
            "xautoclaim s g idle 0 - count 2",
            "xgroup|delconsumer s g idle",
        ] {
            // Visiting a pending entry allocates the name of its consumer, and building an index allocates its size.
            let usage = allocation_counter::measure(|| drop(run(&mut replica.view(1), line).unwrap()));
            assert!(usage.count_total < PENDING_COUNT / 5, "{line}: {usage:?}");
            assert!(usage.bytes_total < PENDING_COUNT * 40, "{line}: {usage:?}");
        }
    }
}

#[test]
fn released_entries_are_counted_without_visiting_them() {
    const PENDING_COUNT: u64 = 5_000;
    let mut replica = stream_with_pending(1, PENDING_COUNT);
    let ids = (1..=PENDING_COUNT).join(" ");
    replica.run(1, &format!("xnack s g fail ids {PENDING_COUNT} {ids}"));
    let key = replica.view(1);
    let group = Group::find(&key, b"g").unwrap();
    assert_eq!(gyre_storage::with_scan_limit(16, || group.released_count(&key) as u64), Some(PENDING_COUNT));
}

#[test]
fn a_trim_that_skips_many_pending_entries_leaves_the_event_loop() {
    for (pending_count, expected) in
        [(1_000, Ok(gyre_protocol::Reply::Integer(0))), (20_000, Err(CommandError::NeedsOffload))]
    {
        let replica = stream_with_pending(1, pending_count);
        assert_eq!(run(&mut replica.view(1), "xtrim maxlen 0 acked"), expected);
    }
}

#[test]
fn listing_pending_entries_counts_toward_the_scan_limit() {
    let key = stream_with_pending(1, 5_000).view(1);
    let group = Group::find(&key, b"g").unwrap();
    for consumer in [None, Some(b"busy")] {
        let list = |count| scan_pending(&key, &group, consumer, Id::ZERO).take(count).count();
        assert_eq!(gyre_storage::with_scan_limit(64, || list(100)), Some(100));
        assert_eq!(gyre_storage::with_scan_limit(64, || list(usize::MAX)), None);
    }
}

#[test]
fn commands_after_a_failover_do_not_scan_the_entries_of_the_previous_primary() {
    const RUN_LEN: u64 = 10_000;
    let mut replica = Replica::default();
    replica.run(0, "xgroup|create s g 0 mkstream");
    // The last two primaries have added entries before.
    for (run_index, rank) in (0..).zip([0, 1, 0, 1]) {
        let first_ms = 1 + run_index * RUN_LEN;
        let delivery = gyre_storage::with_scan_limit(32, || {
            replica.run(rank, &format!("xadd {first_ms} f v"));
            run(&mut replica.view(rank), "xreadgroup s g reader 0 noack >").unwrap()
        });
        let Some(gyre_protocol::Reply::Array(entries)) = delivery else {
            panic!("run {run_index}: {delivery:?}")
        };
        assert_eq!(entries.len(), 1);
        (first_ms + 1..first_ms + RUN_LEN).for_each(|ms| replica.run(rank, &format!("xadd {ms} f v")));
        replica.run(rank, "xreadgroup s g reader 0 noack >");
    }
}

#[test]
fn after_a_partition_the_entry_that_ends_an_idle_range_is_delivered_first() {
    let mut replica = Replica::default();
    replica.run(0, "xgroup|create s g 0 mkstream");
    replica.run(1, "xadd 1 f v");
    (2..2_000).for_each(|ms| replica.run(0, &format!("xadd {ms} f v")));
    let mut other_side = Replica { elements: replica.elements.clone(), clock: 1 << 20 };
    other_side.run(1, "xadd 2000 f v");
    other_side.run(1, "xadd 2002 f v");
    replica.run(0, "xadd 2001 f v");
    replica.run(0, "xreadgroup s g reader 0 noack >");
    for (id, version, content) in other_side.elements.rows() {
        replica.elements.put(id, version, content);
    }
    let expected = run(&mut replica.view(0), "xrange 2000 2000").unwrap();
    assert_eq!(run(&mut replica.view(0), "xreadgroup s g reader 1 noack >").unwrap(), expected);
}
