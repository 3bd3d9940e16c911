//! The mapping of key hashes to the row cache's *stripes*, each of which has its own lock and hash table, and
//! to the *groups* within a stripe. Each group keeps counters that show how many rows of its keys are
//! currently being committed. See the [parent module](super) for how these counters keep the cache from
//! becoming stale.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::version::{Hlc, Version};

pub(super) const STRIPES: usize = 256;
pub(super) const GROUPS_PER_STRIPE: usize = 256;

/// The state of a group of keys. The fields are adjacent so that an access costs a single CPU cache miss.
pub(super) struct Group {
    /// The number of rows whose commit has begun.
    pub(super) rows_started: AtomicU64,
    /// The number of rows whose commit has finished. Changes only under the stripe's lock.
    pub(super) rows_finished: AtomicU64,
    /// High-water mark: the highest version of any row whose commit has finished, stored as a timestamp and a
    /// node ID. Accessed only under the stripe's lock.
    mark: [AtomicU64; 2],
}

impl Group {
    pub(super) fn new(mark: Version) -> Group {
        let mark = [AtomicU64::new(mark.hlc.0), AtomicU64::new(mark.node)];
        Group { rows_started: AtomicU64::default(), rows_finished: AtomicU64::default(), mark }
    }

    /// Raises the mark to `version`. Returns whether `version` was above the previous mark.
    pub(super) fn raise_mark(&self, version: Version) -> bool {
        let [hlc, node] = &self.mark;
        let mark = Version { hlc: Hlc(hlc.load(Ordering::Relaxed)), node: node.load(Ordering::Relaxed) };
        let is_above_mark = version > mark;
        if is_above_mark {
            hlc.store(version.hlc.0, Ordering::Relaxed);
            node.store(version.node, Ordering::Relaxed);
        }
        is_above_mark
    }
}

/// The index of a key's stripe, and the index of its group among the groups of all stripes.
pub(super) struct GroupLocation {
    pub(super) stripe: usize,
    pub(super) group: usize,
}

impl GroupLocation {
    pub(super) fn of(hash: u64) -> GroupLocation {
        // Use the middle bits of the hash, because the stripe's hash table uses the bits at both ends:
        // `hashbrown` selects a bucket by the low bits, and stores the top seven bits as a tag.
        let bits = (hash >> 40) as usize;
        let stripe = bits % STRIPES;
        GroupLocation { stripe, group: stripe * GROUPS_PER_STRIPE + (bits / STRIPES) % GROUPS_PER_STRIPE }
    }
}
