//! Per-key lock queues with wait-die deadlock prevention (Rosenkrantz, Stearns, Lewis 1978), for use by
//! shells.

use std::collections::VecDeque;

use gyre_storage::{Hlc, Version};

use crate::node::NodeId;
use crate::ring::PLACES_MAX;

/// A request for a key's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The priority; the lowest value wins. Transactions come first, oldest first. Single-key
    /// read-modify-writes (RMWs) follow, ordered by their primary's index in the key's preference list. The
    /// `node` field is the RMW's primary or the transaction's coordinator.
    pub rank: Version,
    pub waits_for: Waits,
}

impl Claim {
    /// The request of a single-key RMW whose primary `primary` has the index `index` in the key's preference
    /// list.
    pub(crate) fn of_change(leader: NodeId, place: usize, waits_for: Waits) -> Claim {
        let place = u64::try_from(place).unwrap_or(u64::MAX).min(PLACES_MAX as u64);
        let rank = Version { hlc: Hlc(u64::MAX - PLACES_MAX as u64 + place), node: leader.0 };
        Claim { rank, waits_for }
    }
}

/// The holders and waiters behind which a lock request may queue without risking deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waits {
    /// Any: the operation holds no other lock.
    All,
    /// Only those of equal or lower priority: the operation holds locks on other keys, or its primary holds
    /// this key's lock on other nodes.
    Later,
    /// Like `LowerPriority`, and also those of its own primary, which has already released the key for them.
    LaterOrOwn,
}

/// The result of a [`LockRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// The operation now holds the lock.
    Taken,
    /// Another operation holds the lock. The shell calls [`Coordinator::locked`](super::Coordinator::locked)
    /// when it grants the lock, even if the operation has ended by then.
    Queued,
    /// A holder or waiter has higher priority. The request is not queued.
    Refused,
}

/// A locked key and its FIFO queue of waiters.
#[derive(Debug)]
pub struct LockedKey<W> {
    /// The priority of the lock holder.
    holder: Version,
    waiters: VecDeque<(Version, W)>,
}

impl<W> LockedKey<W> {
    /// Locks a free key for `request`.
    #[must_use]
    pub fn new(claim: Claim) -> LockedKey<W> {
        LockedKey { holder: claim.rank, waiters: VecDeque::new() }
    }

    /// Queues `waiter` if its `request` permits waiting.
    pub fn queue(&mut self, claim: Claim, waiter: W) -> Lock {
        let Claim { rank, waits_for } = claim;
        let mut others = std::iter::once(self.holder).chain(self.waiters.iter().map(|(rank, _)| *rank));
        let may_wait = match waits_for {
            Waits::All => true,
            Waits::Later => others.all(|other| other >= rank),
            Waits::LaterOrOwn => {
                others.clone().all(|other| other >= rank) || others.all(|other| other.node == rank.node)
            }
        };
        if !may_wait {
            return Lock::Refused;
        }
        self.waiters.push_back((rank, waiter));
        Lock::Queued
    }

    /// Releases the lock and grants it to the next waiter, which is returned. Returns `None` if the key is
    /// now free.
    #[must_use]
    pub fn pass_on(&mut self) -> Option<W> {
        let (rank, waiter) = self.waiters.pop_front()?;
        self.holder = rank;
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_locked_something_else_waits_only_for_those_that_come_after_it() {
        let claim = |rank, node, waits_for| Claim { rank: Version { hlc: Hlc(rank), node }, waits_for };
        let mut key = LockedKey::new(claim(5, 1, Waits::All));
        assert_eq!(key.queue(claim(6, 2, Waits::Later), 'a'), Lock::Refused);
        assert_eq!(key.queue(claim(6, 2, Waits::LaterOrOwn), 'a'), Lock::Refused);
        assert_eq!(key.queue(claim(6, 1, Waits::Later), 'a'), Lock::Refused);
        assert_eq!(
            key.queue(claim(6, 1, Waits::LaterOrOwn), 'b'),
            Lock::Queued,
            "its primary has already released the key"
        );
        assert_eq!(key.queue(claim(7, 2, Waits::All), 'c'), Lock::Queued, "it holds no other lock");
        assert_eq!(
            key.queue(claim(8, 1, Waits::LaterOrOwn), 'd'),
            Lock::Refused,
            "a request of another primary is queued"
        );
        assert_eq!(key.queue(claim(4, 2, Waits::Later), 'd'), Lock::Queued);
        assert_eq!(key.queue(claim(5, 1, Waits::Later), 'e'), Lock::Refused, "a request of higher priority is queued");
        assert_eq!(
            [key.pass_on(), key.pass_on(), key.pass_on(), key.pass_on()],
            [Some('b'), Some('c'), Some('d'), None]
        );
        assert_eq!(key.queue(claim(4, 2, Waits::Later), 'f'), Lock::Queued, "no request of higher priority remains");
    }

    #[test]
    fn transactions_come_before_changes_of_single_keys_and_these_by_place() {
        let rank = |node, place| Claim::of_change(NodeId(node), place, Waits::All).rank;
        assert!(Version { hlc: Hlc::from_millis(1 << 44), node: 9 } < rank(3, 0));
        assert!(rank(3, 0) < rank(2, 1) && rank(3, PLACES_MAX) == rank(3, usize::MAX));
    }
}
