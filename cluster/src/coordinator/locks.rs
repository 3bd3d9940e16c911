//! Who gets the lock of a key next, for shells that keep such locks.

use std::collections::VecDeque;

use gyre_storage::{Hlc, Version};

use crate::node::NodeId;
use crate::ring::PLACES_MAX;

/// For whom a key is to be locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Who comes first: the least. Transactions by their age, and then the changes of single keys by the place of the node that leads them, in
    /// the key's preference list. The node is the one that leads it, or runs the transaction.
    pub rank: Version,
    pub waits_for: Waits,
}

impl Claim {
    /// That of a change of a single key, led by `leader`, whose place in the key's preference list is `place`.
    pub(crate) fn of_change(leader: NodeId, place: usize, waits_for: Waits) -> Claim {
        let place = u64::try_from(place).unwrap_or(u64::MAX).min(PLACES_MAX as u64);
        let rank = Version { hlc: Hlc(u64::MAX - PLACES_MAX as u64 + place), node: leader.0 };
        Claim { rank, waits_for }
    }
}

/// For whom an operation waits that wants a lock, so that nobody waits in a circle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waits {
    /// For everybody: it has locked nothing else.
    All,
    /// For those that do not come before it: it has locked other keys, or its leader has locked the key on other nodes.
    Later,
    /// The same, and for those of its own leader, which has given the key up for them.
    LaterOrOwn,
}

/// What becomes of a [`Claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lock {
    /// The lock is the operation's.
    Taken,
    /// Another operation has it. [`Coordinator::locked`](super::Coordinator::locked) follows when it is this one's turn, also when it has
    /// ended meanwhile.
    Queued,
    /// Somebody has it or waits for it who comes first. Nothing follows.
    Refused,
}

/// A key that is locked, and who waits for it, first come, first served.
#[derive(Debug)]
pub struct LockedKey<W> {
    /// The rank of whoever has it.
    holder: Version,
    waiters: VecDeque<(Version, W)>,
}

impl<W> LockedKey<W> {
    /// A key that was free, and is locked for `claim`.
    #[must_use]
    pub fn new(claim: Claim) -> LockedKey<W> {
        LockedKey { holder: claim.rank, waiters: VecDeque::new() }
    }

    /// Has `waiter` wait, if its `claim` may.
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

    /// The lock is given back, and is now that of the waiter returned. `None`: the key is free.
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
            "its leader has given the key up"
        );
        assert_eq!(key.queue(claim(7, 2, Waits::All), 'c'), Lock::Queued, "that has locked nothing yet");
        assert_eq!(
            key.queue(claim(8, 1, Waits::LaterOrOwn), 'd'),
            Lock::Refused,
            "one of another leader waits"
        );
        assert_eq!(key.queue(claim(4, 2, Waits::Later), 'd'), Lock::Queued);
        assert_eq!(key.queue(claim(5, 1, Waits::Later), 'e'), Lock::Refused, "one before it waits");
        assert_eq!(
            [key.pass_on(), key.pass_on(), key.pass_on(), key.pass_on()],
            [Some('b'), Some('c'), Some('d'), None]
        );
        assert_eq!(key.queue(claim(4, 2, Waits::Later), 'f'), Lock::Queued, "those before it are gone");
    }

    #[test]
    fn transactions_come_before_changes_of_single_keys_and_these_by_place() {
        let rank = |node, place| Claim::of_change(NodeId(node), place, Waits::All).rank;
        assert!(Version { hlc: Hlc::from_millis(1 << 44), node: 9 } < rank(3, 0));
        assert!(rank(3, 0) < rank(2, 1) && rank(3, PLACES_MAX) == rank(3, usize::MAX));
    }
}
