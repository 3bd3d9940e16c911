//! The handoff of an orphaned collection that does not fit in one step.

use super::MINUTE;
use super::world::{World, version};

#[test]
fn a_large_orphaned_collection_is_handed_off_in_pages() {
    let mut world = World::new(2, 1);
    let key = (0..100).map(|n| format!("key-{n}")).find(|key| world.replicas(key) == [2]).unwrap();
    world.node(1).put_members(&key, 0..100_000, true, version(1_000, 1));
    world.node(1).record_dropped_hint(&key, version(1_000, 1));
    world.run_for(MINUTE);
    assert!(world.node(2).read(&key) == world.node(1).read(&key));
    assert!(world.node(1).store.repair_marks().unwrap().is_empty());
}
