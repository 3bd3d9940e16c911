//! The key locks that a transaction holds or needs on one node.

use std::collections::BTreeSet;

use gyre_storage::Version;

use crate::coordinator::context::Context;
use crate::coordinator::locks::{Claim, Lock, Waits};
use crate::coordinator::shell::Shell;
use crate::transaction::Part;

/// A list of key locks that are acquired in order.
#[derive(Debug, Default)]
pub(super) struct KeyLocks {
    hashes: Vec<u64>,
    /// The length of the prefix of `hashes` that is locked.
    taken: usize,
}

impl KeyLocks {
    /// The locks for the keys of `parts`, none of them acquired yet.
    pub(super) fn of<'a>(parts: impl Iterator<Item = &'a Part>) -> KeyLocks {
        let mut hashes: Vec<u64> = parts.map(|part| part.key().hash64()).collect();
        hashes.sort_unstable();
        hashes.dedup();
        KeyLocks { hashes, taken: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Acquires the missing locks, with the wait policy `first` for the first lock and `others` for the rest.
    /// If one of the rest is rejected, releases all locks and starts over with that one.
    pub(super) fn take(&mut self, cx: &mut Context<'_>, rank: Version, first: Waits, others: Waits) -> Lock {
        while let Some(&hash) = self.hashes.get(self.taken) {
            let waits_for = if self.taken == 0 { first } else { others };
            match cx.shell.lock(hash, cx.op, Claim { rank, waits_for }) {
                Lock::Taken => self.taken += 1,
                Lock::Refused if self.taken > 0 => {
                    let busy = self.taken;
                    self.give_back(cx.shell);
                    self.hashes.swap(0, busy);
                }
                other => return other,
            }
        }
        Lock::Taken
    }

    /// Records that the queued lock has been granted.
    pub(super) fn took_next(&mut self) {
        self.taken += 1;
    }

    /// Whether the keys of all `parts` are locked.
    pub(super) fn have(&self, parts: &[Part]) -> bool {
        let locked: BTreeSet<u64> = self.hashes.iter().take(self.taken).copied().collect();
        parts.iter().all(|part| locked.contains(&part.key().hash64()))
    }

    /// Removes the keys that are not locked from the list.
    pub(super) fn keep_taken(&mut self) {
        self.hashes.truncate(self.taken);
    }

    pub(super) fn give_back(&mut self, shell: &mut dyn Shell) {
        let taken = std::mem::take(&mut self.taken);
        self.hashes.iter().take(taken).for_each(|hash| shell.unlock(*hash));
    }
}
