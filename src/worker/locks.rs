//! Per-key locks that serialize read-modify-writes across this node's workers.
//!
//! Keys are identified by a 64-bit hash. Two keys with the same hash share one lock, which causes unnecessary
//! waiting but no incorrect result. The table of locks is divided into *stripes*, each with its own mutex.
//! Locking or unlocking a key briefly holds the mutex of one stripe, which is rarely contended.

use gyre_cluster::coordinator::{LockRequest, LockResult, LockedKey, OpId};
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use parking_lot::Mutex;

/// The number of stripes.
const STRIPES: usize = 64;
/// The maximum capacity, in keys, that a stripe keeps allocated while it is empty.
const IDLE_STRIPE_KEYS_MAX: usize = 112;

/// An operation that waits for a key lock, identified by the index of its worker and by its ID in that
/// worker's coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockWaiter {
    pub worker: usize,
    pub op: OpId,
}

/// The keys locked on this node, each with a FIFO queue of waiters.
pub struct NodeKeyLocks {
    stripes: Box<[Mutex<Stripe>]>,
}

/// The locked keys of a stripe, each with its hash.
type Stripe = HashTable<(u64, LockedKey<LockWaiter>)>;

impl Default for NodeKeyLocks {
    fn default() -> Self {
        NodeKeyLocks { stripes: std::iter::repeat_with(Mutex::default).take(STRIPES).collect() }
    }
}

impl NodeKeyLocks {
    /// Acquires the lock of `key_hash` if the lock is free. If it is held, the wait policy in `request`
    /// determines whether `waiter` is queued for the lock or the request is rejected.
    pub fn lock(&self, key_hash: u64, waiter: LockWaiter, request: LockRequest) -> LockResult {
        let Some(stripe) = self.stripe(key_hash) else { return LockResult::Acquired };
        match stripe.lock().entry(key_hash, |(hash, _)| *hash == key_hash, |(hash, _)| *hash) {
            Entry::Occupied(entry) => entry.into_mut().1.try_enqueue(request, waiter),
            Entry::Vacant(entry) => {
                entry.insert((key_hash, LockedKey::new(request)));
                LockResult::Acquired
            }
        }
    }

    /// Releases the lock of `key_hash` and passes it to the next waiter, if there is one. Returns that
    /// waiter.
    pub fn unlock(&self, key_hash: u64) -> Option<LockWaiter> {
        let mut stripe = self.stripe(key_hash)?.lock();
        let mut entry = stripe.find_entry(key_hash, |(hash, _)| *hash == key_hash).ok()?;
        let next_waiter = entry.get_mut().1.release();
        if next_waiter.is_none() {
            entry.remove();
        }
        if stripe.is_empty() && stripe.capacity() > IDLE_STRIPE_KEYS_MAX {
            *stripe = HashTable::new();
        }
        next_waiter
    }

    fn stripe(&self, key_hash: u64) -> Option<&Mutex<Stripe>> {
        self.stripes.get(stripe_index(key_hash))
    }
}

fn stripe_index(key_hash: u64) -> usize {
    (key_hash >> 32) as usize % STRIPES
}

#[cfg(test)]
mod tests {
    use gyre_cluster::coordinator::WaitPolicy;
    use gyre_storage::Version;

    use super::*;

    fn waiter(worker: usize) -> LockWaiter {
        LockWaiter { worker, op: OpId::default() }
    }

    fn acquires_at_once(locks: &NodeKeyLocks, key: u64, worker: usize) -> bool {
        locks.lock(
            key,
            waiter(worker),
            LockRequest { rank: Version::ZERO, wait_policy: WaitPolicy::BehindAny },
        ) == LockResult::Acquired
    }

    #[test]
    fn waiters_get_the_lock_in_fifo_order() {
        let locks = NodeKeyLocks::default();
        assert!(acquires_at_once(&locks, 7, 0));
        assert!(!acquires_at_once(&locks, 7, 1) && !acquires_at_once(&locks, 7, 2));
        assert_eq!(locks.unlock(7), Some(waiter(1)));
        assert!(!acquires_at_once(&locks, 7, 3), "the lock was handed to the next waiter");
        assert_eq!(
            [locks.unlock(7), locks.unlock(7), locks.unlock(7)],
            [Some(waiter(2)), Some(waiter(3)), None]
        );
        assert!(acquires_at_once(&locks, 7, 4), "the lock is free again");
    }

    #[test]
    fn different_keys_in_the_same_stripe_are_locked_independently() {
        let locks = NodeKeyLocks::default();
        // All these keys are in stripe 0.
        assert!((0..5).all(|key| acquires_at_once(&locks, key, 0)));
        assert!(!acquires_at_once(&locks, 3, 1));
        assert_eq!([locks.unlock(0), locks.unlock(4), locks.unlock(1)], [None; 3]);
        assert_eq!(locks.unlock(3), Some(waiter(1)));
        assert!(acquires_at_once(&locks, 0, 2) && !acquires_at_once(&locks, 2, 2));
    }
}
