//! Per-key lock queues with wait-die deadlock prevention (Rosenkrantz, Stearns, Lewis 1978). Implementations
//! of [`Shell::lock`](super::Shell::lock) are built on them.

use std::collections::VecDeque;

use gyre_storage::{Hlc, Version};

use crate::node::NodeId;
use crate::ring::PREFERENCE_LIST_LEN_MAX;

/// A request for a key's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRequest {
    /// The request's rank: a lower rank means a higher priority. It decides only whether a request may wait;
    /// waiters get the lock in FIFO order. Older transactions outrank younger ones, and all transactions
    /// outrank single-key read-modify-writes (RMWs). If two nodes both act as a key's primary, the RMW of the
    /// one that is earlier in the preference list has priority.
    ///
    /// The rank is represented as a [`Version`], whose `node` field is the RMW's primary or the
    /// transaction's coordinator.
    pub rank: Version,
    pub wait_policy: WaitPolicy,
}

impl LockRequest {
    /// The request of a single-key RMW whose `primary` is at `index` in the key's preference list. An RMW
    /// must use the same `index` on every node, or two primaries could each wait for the other.
    pub(crate) fn for_rmw(primary: NodeId, index: u8, wait_policy: WaitPolicy) -> LockRequest {
        let index = u64::from(index).min(PREFERENCE_LIST_LEN_MAX as u64);
        let rank = Version { hlc: Hlc(u64::MAX - PREFERENCE_LIST_LEN_MAX as u64 + index), node: primary.0 };
        LockRequest { rank, wait_policy }
    }
}

/// Determines when a request may wait for a lock that is taken. The restrictions prevent deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitPolicy {
    /// The request may wait behind any other, because the operation holds no other lock.
    BehindAny,
    /// The request may wait only behind requests of equal or lower priority. This policy is for an operation
    /// that holds locks on other keys. A compare-and-set on a replica also uses it, because the same RMW
    /// holds the key's lock on other nodes.
    BehindLowerPriority,
    /// Like `BehindLowerPriority`, but the request may also wait if the holder and all waiters come from the
    /// same node as the request itself. Only a transaction uses this policy. The transaction's coordinator
    /// locked the same keys locally before sending the request. Its earlier operations on those keys have
    /// therefore been decided, and are about to release the lock.
    BehindLowerPriorityOrSameNode,
    /// The request succeeds only if the lock is free.
    Never,
}

/// The result of a [`LockRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockResult {
    /// The operation now holds the lock.
    Acquired,
    /// Another operation holds the lock, and the request has been queued. The shell (the I/O layer) calls
    /// [`Coordinator::on_locked`](super::Coordinator::on_locked) when it grants the lock, even if the waiting
    /// operation has ended by then.
    Queued,
    /// The lock is taken, and the request's [`WaitPolicy`] does not let it wait, because the holder or a
    /// waiter has higher priority. The request is not queued.
    Rejected,
}

/// A locked key and its FIFO queue of waiters. `W` is the type by which the shell identifies a waiter.
#[derive(Debug)]
pub struct LockedKey<W> {
    /// The rank of the lock holder.
    holder_rank: Version,
    waiters: VecDeque<(Version, W)>,
}

impl<W> LockedKey<W> {
    /// Locks a free key for `request`.
    #[must_use]
    pub fn new(request: LockRequest) -> LockedKey<W> {
        LockedKey { holder_rank: request.rank, waiters: VecDeque::new() }
    }

    /// Queues `waiter` if the wait policy of `request` permits it to wait, and otherwise rejects the request.
    pub fn try_enqueue(&mut self, request: LockRequest, waiter: W) -> LockResult {
        let LockRequest { rank, wait_policy } = request;
        let mut ranks_ahead =
            std::iter::once(self.holder_rank).chain(self.waiters.iter().map(|(rank, _)| *rank));
        let may_wait = match wait_policy {
            WaitPolicy::BehindAny => true,
            WaitPolicy::Never => false,
            WaitPolicy::BehindLowerPriority => ranks_ahead.all(|other_rank| other_rank >= rank),
            WaitPolicy::BehindLowerPriorityOrSameNode => {
                ranks_ahead.clone().all(|other_rank| other_rank >= rank)
                    || ranks_ahead.all(|other_rank| other_rank.node == rank.node)
            }
        };
        if !may_wait {
            return LockResult::Rejected;
        }
        self.waiters.push_back((rank, waiter));
        LockResult::Queued
    }

    /// Releases the lock and grants it to the next waiter, which is returned. Returns `None` if the key is
    /// now free.
    #[must_use]
    pub fn release(&mut self) -> Option<W> {
        let (rank, waiter) = self.waiters.pop_front()?;
        self.holder_rank = rank;
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_that_holds_other_locks_does_not_wait_behind_higher_priority_requests() {
        let request =
            |rank, node, wait_policy| LockRequest { rank: Version { hlc: Hlc(rank), node }, wait_policy };
        let mut locked_key = LockedKey::new(request(5, 1, WaitPolicy::BehindAny));
        assert_eq!(
            locked_key.try_enqueue(request(6, 2, WaitPolicy::BehindLowerPriority), 'a'),
            LockResult::Rejected
        );
        assert_eq!(
            locked_key.try_enqueue(request(6, 2, WaitPolicy::BehindLowerPriorityOrSameNode), 'a'),
            LockResult::Rejected
        );
        assert_eq!(
            locked_key.try_enqueue(request(6, 1, WaitPolicy::BehindLowerPriority), 'a'),
            LockResult::Rejected
        );
        assert_eq!(
            locked_key.try_enqueue(request(6, 1, WaitPolicy::BehindLowerPriorityOrSameNode), 'b'),
            LockResult::Queued,
            "the request may wait because the holder comes from the same node"
        );
        assert_eq!(
            locked_key.try_enqueue(request(7, 2, WaitPolicy::BehindAny), 'c'),
            LockResult::Queued,
            "an operation without other locks may always wait"
        );
        assert_eq!(
            locked_key.try_enqueue(request(8, 1, WaitPolicy::BehindLowerPriorityOrSameNode), 'd'),
            LockResult::Rejected,
            "a request from another node is already in the queue"
        );
        assert_eq!(
            locked_key.try_enqueue(request(4, 2, WaitPolicy::BehindLowerPriority), 'd'),
            LockResult::Queued
        );
        assert_eq!(
            locked_key.try_enqueue(request(5, 1, WaitPolicy::BehindLowerPriority), 'e'),
            LockResult::Rejected,
            "a request of higher priority is already in the queue"
        );
        assert_eq!(
            [locked_key.release(), locked_key.release(), locked_key.release(), locked_key.release()],
            [Some('b'), Some('c'), Some('d'), None]
        );
        assert_eq!(
            locked_key.try_enqueue(request(4, 2, WaitPolicy::BehindLowerPriority), 'f'),
            LockResult::Queued,
            "no request of higher priority remains"
        );
    }

    #[test]
    fn transactions_have_priority_over_rmws_and_rmws_are_ordered_by_the_index_of_their_primary() {
        let rank = |node, index| LockRequest::for_rmw(NodeId(node), index, WaitPolicy::BehindAny).rank;
        assert!(Version { hlc: Hlc::from_millis(1 << 44), node: 9 } < rank(3, 0));
        let index_max = u8::try_from(PREFERENCE_LIST_LEN_MAX).unwrap();
        assert!(rank(3, 0) < rank(2, 1) && rank(3, index_max) == rank(3, u8::MAX));
    }
}
