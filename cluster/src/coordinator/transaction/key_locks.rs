//! The keys that a transaction has locked on a node, or is going to.

use std::collections::BTreeSet;

use gyre_storage::Version;

use crate::coordinator::context::Context;
use crate::coordinator::locks::{Claim, Lock, Waits};
use crate::coordinator::shell::Shell;
use crate::transaction::Part;

/// Keys that are locked one after the other.
#[derive(Debug, Default)]
pub(super) struct KeyLocks {
    hashes: Vec<u64>,
    /// How many of them are locked, from the first on.
    taken: usize,
}

impl KeyLocks {
    /// Those of all `parts`. None is locked yet.
    pub(super) fn of<'a>(parts: impl Iterator<Item = &'a Part>) -> KeyLocks {
        let mut hashes: Vec<u64> = parts.map(|part| part.key().hash64()).collect();
        hashes.sort_unstable();
        hashes.dedup();
        KeyLocks { hashes, taken: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Takes what is missing. For the first it waits as `first` says, and for the others as `others` does. If one of those is refused all are given
    /// back, and that one comes first.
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

    /// The one that was queued for is locked now.
    pub(super) fn took_next(&mut self) {
        self.taken += 1;
    }

    /// Whether the keys of all `parts` are locked.
    pub(super) fn have(&self, parts: &[Part]) -> bool {
        let locked: BTreeSet<u64> = self.hashes.iter().take(self.taken).copied().collect();
        parts.iter().all(|part| locked.contains(&part.key().hash64()))
    }

    /// Forgets those that are not locked.
    pub(super) fn keep_taken(&mut self) {
        self.hashes.truncate(self.taken);
    }

    pub(super) fn give_back(&mut self, shell: &mut dyn Shell) {
        let taken = std::mem::take(&mut self.taken);
        self.hashes.iter().take(taken).for_each(|hash| shell.unlock(*hash));
    }
}
