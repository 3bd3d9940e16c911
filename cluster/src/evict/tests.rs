//! Tests of the evictor against an in-memory store.

use std::ops::Range;

use gyre_storage::{Body, Cell, Hlc, KeyRef, Row, SLOTS, Store, UnixMillis, Version};

use super::*;

/// The data limit in these tests, which leaves room for about 10,000 keys.
const LIMIT_BYTES: u64 = 1_300_000;

struct Node {
    store: Store,
    evictor: Evictor,
    limit: DataLimit,
    primary_slots: SlotSet,
    now_ms: u64,
}

impl Node {
    fn new(policy: &str) -> Node {
        let policy = EvictionPolicy::parse(policy).unwrap();
        let limit =
            DataLimit { bytes: LIMIT_BYTES, policy, client_databases: 1, access_tracking_bytes: 1 << 20 };
        Node {
            store: Store::in_memory(),
            evictor: Evictor::default(),
            limit,
            primary_slots: (0..SLOTS).collect(),
            now_ms: 1_000,
        }
    }

    fn put(&mut self, key: KeyRef<'_>, expiry: Option<u64>, body: Body<'_>) {
        self.now_ms += 1;
        let (mut batch, version) =
            (self.store.batch(), Version { hlc: Hlc::from_millis(self.now_ms), node: 1 });
        batch.push(&Row { key, cell: Cell::Register, version, expiry: expiry.map(UnixMillis), body });
        self.store.commit(&mut batch).unwrap();
    }

    fn set(&mut self, keys: Range<u32>, expiry: Option<u64>) {
        keys.for_each(|key| self.put(KeyRef::new(0, &key.to_le_bytes()), expiry, Body::Value(&[0; 100])));
    }

    /// Reads `keys` and returns how many exist. The LRU and LFU policies count these reads as accesses.
    fn count_live(&mut self, keys: Range<u32>) -> usize {
        self.now_ms += 1_000;
        let now = UnixMillis(self.now_ms);
        self.store.access_stats().enable(now, self.limit.access_tracking_bytes);
        let read = |key: &u32| self.store.try_read(KeyRef::new(0, &key.to_le_bytes())).unwrap().unwrap();
        keys.filter(|key| read(key).is_live(now)).count()
    }

    /// Runs the evictor until it is idle.
    fn run(&mut self) -> EvictionStatus {
        let now = Now { mono: MonoMicros(self.now_ms * 1_000), wall: UnixMillis(self.now_ms) };
        for _ in 0..100 {
            let request =
                self.evictor.step(now, self.limit, self.store.bytes_written(), || self.primary_slots.clone());
            let Some(request) = request else { return self.evictor.status() };
            for victim in self.evictor.on_page_read(now.mono, self.limit, self.store.measure(&request).ok()) {
                self.put(KeyRef::new(victim.db, &victim.key), None, Body::Tombstone);
                self.evictor.on_evicted(1);
            }
        }
        panic!("the evictor never became idle");
    }
}

#[test]
fn eviction_shrinks_the_data_to_ninety_percent_of_the_limit() {
    for policy in ["allkeys-lru", "allkeys-lfu", "allkeys-random"] {
        let mut node = Node::new(policy);
        node.set(0..30_000, None);
        let (status, remaining_keys) = (node.run(), node.count_live(0..30_000));
        assert!(
            (8_800..9_200).contains(&remaining_keys) && !status.must_reject_new_data,
            "{policy}: {remaining_keys} keys remain, {status:?}"
        );
        assert_eq!(status.evicted_keys, 30_000 - remaining_keys as u64);
    }
}

#[test]
fn overwritten_and_expired_values_do_not_count_toward_the_limit() {
    let mut node = Node::new("allkeys-lru");
    node.set(10_000..20_000, Some(1));
    for _ in 0..3 {
        node.set(0..8_000, None);
        assert_eq!(node.run().evicted_keys, 0);
    }
}

#[test]
fn lru_keeps_recently_read_keys_and_lfu_keeps_frequently_read_keys() {
    let remaining_keys = |policy| {
        let mut node = Node::new(policy);
        node.set(0..12_000, None);
        // The first 1,000 keys are read most often but least recently. The last 1,000 are read most recently.
        for keys in [0..1_000, 0..1_000, 1_000..11_000, 11_000..12_000] {
            node.count_live(keys);
        }
        node.run();
        (node.count_live(0..1_000), node.count_live(11_000..12_000))
    };
    assert_eq!([remaining_keys("allkeys-lru"), remaining_keys("allkeys-lfu")], [(0, 1_000), (1_000, 1_000)]);
}

#[test]
fn volatile_policies_never_evict_keys_without_an_expiry() {
    let mut node = Node::new("volatile-ttl");
    node.set(0..5_000, None);
    node.set(5_000..7_000, Some(1 << 41));
    node.set(7_000..12_000, Some(1 << 40));
    assert!(node.run().evicted_keys > 2_000);
    assert_eq!(node.count_live(0..7_000), 7_000);
    node.set(12_000..20_000, None);
    node.run();
    assert_eq!(
        (node.count_live(0..5_000), node.count_live(5_000..12_000), node.count_live(12_000..20_000)),
        (5_000, 0, 8_000)
    );
    assert!(node.run().must_reject_new_data);
}

#[test]
fn under_noeviction_a_full_node_rejects_new_data_until_keys_expire_or_the_limit_is_removed() {
    let mut node = Node::new("noeviction");
    node.set(0..9_800, None);
    assert!(!node.run().must_reject_new_data);
    node.set(9_800..11_000, Some(50_000));
    assert!(node.run().must_reject_new_data);
    node.now_ms = 50_000;
    assert!(!node.run().must_reject_new_data);
    node.limit.bytes = 1;
    assert!(node.run().must_reject_new_data);
    node.limit.bytes = 0;
    assert_eq!(node.run(), EvictionStatus::default());
}

#[test]
fn a_node_frees_only_its_share_of_the_excess_and_never_evicts_internal_keys() {
    let mut node = Node::new("allkeys-lru");
    node.primary_slots = (0..SLOTS).step_by(3).collect();
    node.set(0..12_000, None);
    // With zero client databases, all keys count as internal, that is, as Gyre's own data.
    node.limit.client_databases = 0;
    assert_eq!(node.run().evicted_keys, 0);
    node.limit.client_databases = 1;
    assert!((900..1_100).contains(&node.run().evicted_keys));
}

#[test]
fn a_node_rejects_new_data_only_if_the_keys_that_no_node_may_evict_exceed_the_limit() {
    let mut node = Node::new("volatile-lru");
    node.primary_slots = SlotSet::default();
    node.set(0..12_000, Some(1 << 40));
    assert!(!node.run().must_reject_new_data, "the keys' primaries will evict them");
    node.primary_slots = SlotSet::all();
    node.set(0..11_990, None);
    assert!(node.run().must_reject_new_data, "too few keys are evictable");
}

#[test]
fn no_other_key_is_evicted_if_evicting_one_oversized_key_frees_enough_space() {
    let mut node = Node::new("allkeys-lru");
    node.set(0..500, None);
    node.put(KeyRef::new(0, b"large"), None, Body::Value(&vec![0; 2_000_000]));
    assert_eq!((node.run().evicted_keys, node.count_live(0..500)), (1, 500));
}
