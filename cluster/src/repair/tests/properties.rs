//! Property test: an anti-entropy session leaves both nodes with the union of their rows, whatever rows they
//! start with, and even if messages are lost.

use std::time::Duration;

use gyre_storage::{KeyRef, Record, SlotSet};
use proptest::prelude::*;

use super::world::{World, hash_sequence_number, version};
use crate::node::NodeId;
use crate::repair::RepairMode;

/// Patterns of message loss. Each function takes a message's sequence number, and returns whether to drop the
/// message.
const LOSS_PATTERNS: [fn(u64) -> bool; 5] = [
    |_| false,
    |n| hash_sequence_number(n) % 53 == 2,
    |n| hash_sequence_number(n) % 91 == 1,
    |n| n < 4,
    |n| hash_sequence_number(n) % 67 == 5,
];

/// A generated write. Its four parts are a bit mask of the nodes that store it (bit 0 for node 1, bit 1 for
/// node 2), the number of the key, the operation, and the timestamp in milliseconds. Operation 0 deletes the
/// key and 1 sets it. Any higher operation number increments the key's counter, and also serves as the ID of
/// the actor that makes the increment.
type Write = (u8, u8, u8, u64);

fn apply_write(world: &mut World, (node_mask, key, operation, timestamp_ms): Write) {
    // The keys use only three different hash tags, and therefore fall into three slots, so that the compared
    // ranges contain several keys.
    let key = format!("{{{}}}{key}", key % 3);
    for node in [1, 2].into_iter().filter(|node| node_mask >> (node - 1) & 1 == 1) {
        let (base, row_version) = (version(5, 1), version(timestamp_ms + 1, u64::from(operation)));
        match operation {
            0 => world.node(node).delete(&key, row_version),
            1 => world.node(node).put(&key, &timestamp_ms.to_le_bytes(), row_version),
            actor => {
                // An increment must be newer than the value that it adds to, whose timestamp is 5.
                let row_version = version(timestamp_ms + 6, u64::from(actor));
                world.node(node).put_counter(&key, u64::from(actor), base, 1, row_version);
            }
        }
    }
}

fn request_repair(world: &mut World) {
    for id in [1, 2] {
        assert_eq!(world.node(id).core.request_repair(&SlotSet::all(), RepairMode::Incremental), 1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn both_nodes_end_up_with_the_union_of_their_rows(
        writes in prop::collection::vec((1u8..4, 0u8..60, 0u8..4, 0u64..50), 0..200),
        later_writes in prop::collection::vec((1u8..4, 0u8..60, 0u8..4, 50u64..90), 0..20),
        loss_pattern in 0..LOSS_PATTERNS.len(),
    ) {
        let mut world = World::new(2, 2);
        world.should_drop = LOSS_PATTERNS[loss_pattern];
        writes.iter().for_each(|&write| apply_write(&mut world, write));
        let keys: Vec<String> = (0..60u8).map(|key| format!("{{{}}}{key}", key % 3)).collect();
        world.run_for(Duration::from_secs(12));
        later_writes.iter().for_each(|&write| apply_write(&mut world, write));
        let read = |world: &World, node: u64, key: &str| -> Record {
            world.nodes[&NodeId(node)].store.read(KeyRef::new(0, key.as_bytes())).unwrap()
        };
        let unions: Vec<Record> =
            keys.iter().map(|key| read(&world, 1, key).merge(&read(&world, 2, key))).collect();
        request_repair(&mut world);
        world.run_until_idle(Duration::from_secs(36_000));
        world.should_drop = |_| false;
        request_repair(&mut world);
        world.run_until_idle(Duration::from_secs(36_000));
        world.assert_replicas_equal();
        for (key, union) in keys.iter().zip(&unions) {
            for node in [1, 2] {
                prop_assert_eq!(read(&world, node, key).digest(), union.digest(), "{} on {}", key, node);
            }
        }
    }
}
