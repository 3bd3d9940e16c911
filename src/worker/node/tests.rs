//! Tests of a node's start from its stored state.

use gyre_storage::Hlc;

use super::*;
use crate::worker::mailbox::mailbox;

#[test]
fn a_flushdb_that_was_interrupted_by_a_crash_takes_effect_after_the_restart() {
    let config = Config { workers: 1, ..Config::default() };
    let flush_version = Version { hlc: Hlc(7), node: 1 };
    let mut topology = Topology::bootstrap(1, &config.cluster_name, 3, []);
    topology.raise_flush_version(2, flush_version);
    let store = Store::in_memory();
    store.meta_put(META_TOPOLOGY, &topology.encode()).unwrap();
    let node = Node::new(config, store, vec![mailbox().0]).unwrap();
    assert_eq!(node.store.flush_version(2), flush_version);
    assert!(node.clock.latest() >= flush_version.hlc);
}

/// A nearly full disk may have space for the flush versions, but not for the larger topology.
#[test]
fn the_clock_resumes_after_a_flush_version_that_the_stored_topology_lacks() {
    let config = Config { workers: 1, ..Config::default() };
    let in_one_hour_ms = wall_us() / 1_000 + 3_600_000;
    let flush_version = Version { hlc: Hlc(in_one_hour_ms << 16), node: 1 };
    let store = Store::in_memory();
    store.meta_put(META_TOPOLOGY, &Topology::bootstrap(1, &config.cluster_name, 3, []).encode()).unwrap();
    store.set_flush_versions(&[Version::ZERO, flush_version]).unwrap();
    let node = Node::new(config, store, vec![mailbox().0]).unwrap();
    assert!(node.clock.latest() >= flush_version.hlc);
}
