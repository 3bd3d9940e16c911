//! The key locks that a transaction holds or needs on one node.

use std::collections::BTreeSet;

use gyre_storage::Version;

use crate::coordinator::context::Context;
use crate::coordinator::locks::{LockRequest, LockResult, WaitPolicy};
use crate::coordinator::shell::Shell;
use crate::transaction::TransactionPart;

/// A list of key locks that are acquired in order.
#[derive(Debug, Default)]
pub(super) struct KeyLocks {
    /// The hashes of the keys. A lock is identified by the hash of its key.
    hashes: Vec<u64>,
    /// How many of the locks are held. They are always the first ones in `hashes`.
    acquired_count: usize,
}

impl KeyLocks {
    /// The locks for the keys of `parts`, none of them acquired yet. A transaction has one
    /// [`TransactionPart`] per key.
    pub(super) fn of<'a>(parts: impl Iterator<Item = &'a TransactionPart>) -> KeyLocks {
        let mut hashes: Vec<u64> = parts.map(|part| part.key().hash64()).collect();
        hashes.sort_unstable();
        hashes.dedup();
        KeyLocks { hashes, acquired_count: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Acquires the locks that are not held yet. `rank` is the transaction's priority under the wait-die
    /// rule, which prevents deadlock: the lower the rank, the higher the priority.
    ///
    /// `policy_without_locks` determines which other operations the transaction may wait for while it holds
    /// no lock, and `policy_with_locks` applies once it holds at least one. If the request for a lock is
    /// rejected while the transaction holds other locks, this method releases all locks and starts over,
    /// beginning with the lock that it did not get.
    pub(super) fn acquire(
        &mut self,
        cx: &mut Context<'_>,
        rank: Version,
        policy_without_locks: WaitPolicy,
        policy_with_locks: WaitPolicy,
    ) -> LockResult {
        while let Some(&hash) = self.hashes.get(self.acquired_count) {
            let wait_policy = if self.acquired_count == 0 { policy_without_locks } else { policy_with_locks };
            match cx.shell.lock(hash, cx.op, LockRequest { rank, wait_policy }) {
                LockResult::Acquired => self.acquired_count += 1,
                LockResult::Rejected if self.acquired_count > 0 => {
                    let rejected_index = self.acquired_count;
                    self.release(cx.shell);
                    self.hashes.swap(0, rejected_index);
                }
                other => return other,
            }
        }
        LockResult::Acquired
    }

    /// Records that the lock that the transaction was waiting for has been granted.
    pub(super) fn on_granted(&mut self) {
        self.acquired_count += 1;
    }

    /// Whether the keys of all `parts` are locked.
    pub(super) fn are_held_for(&self, parts: &[TransactionPart]) -> bool {
        let locked_hashes: BTreeSet<u64> = self.hashes.iter().take(self.acquired_count).copied().collect();
        parts.iter().all(|part| locked_hashes.contains(&part.key().hash64()))
    }

    /// Shortens the list to the locks that are held.
    pub(super) fn retain_acquired(&mut self) {
        self.hashes.truncate(self.acquired_count);
    }

    pub(super) fn release(&mut self, shell: &mut dyn Shell) {
        let acquired_count = std::mem::take(&mut self.acquired_count);
        self.hashes.iter().take(acquired_count).for_each(|hash| shell.unlock(*hash));
    }
}
