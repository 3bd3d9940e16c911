//! Groups of the row cache: counters of in-flight rows, and the mapping from key hashes to groups.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::version::{Hlc, Version};

pub(super) const STRIPES: usize = 256;
pub(super) const GROUPS_PER_STRIPE: usize = 256;

/// The state of a group. The fields are adjacent so that an access costs a single cache miss.
pub(super) struct Group {
    pub(super) started: AtomicU64,
    /// Changes only under the stripe's lock.
    pub(super) finished: AtomicU64,
    /// High-water mark: the highest finished version, as timestamp and node ID. Accessed only under the
    /// stripe's lock.
    mark: [AtomicU64; 2],
}

impl Group {
    pub(super) fn new(mark: Version) -> Group {
        let mark = [AtomicU64::new(mark.hlc.0), AtomicU64::new(mark.node)];
        Group { started: AtomicU64::default(), finished: AtomicU64::default(), mark }
    }

    /// Raises the mark to `version`. Returns whether `version` was above the previous mark.
    pub(super) fn raise_mark(&self, version: Version) -> bool {
        let [hlc, node] = &self.mark;
        let mark = Version { hlc: Hlc(hlc.load(Ordering::Relaxed)), node: node.load(Ordering::Relaxed) };
        let is_above = version > mark;
        if is_above {
            hlc.store(version.hlc.0, Ordering::Relaxed);
            node.store(version.node, Ordering::Relaxed);
        }
        is_above
    }
}

/// A stripe index and a global group index.
pub(super) struct GroupLocation {
    pub(super) stripe: usize,
    pub(super) group: usize,
}

impl GroupLocation {
    pub(super) fn of(hash: u64) -> GroupLocation {
        // Use the middle bits: the stripe's hash table takes its bucket from the low bits, and its tag from
        // the top seven.
        let bits = (hash >> 40) as usize;
        let stripe = bits % STRIPES;
        GroupLocation { stripe, group: stripe * GROUPS_PER_STRIPE + (bits / STRIPES) % GROUPS_PER_STRIPE }
    }
}
