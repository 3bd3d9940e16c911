//! The store's part of *salvage*, which recovers the readable data from corrupted files. This module also
//! tracks *incomplete* slots, which may have lost rows. Reads and key counts of an incomplete slot fail until
//! anti-entropy has restored its rows.

use parking_lot::{Mutex, RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard};

use super::Store;
use crate::batch::Batch;
use crate::error::StorageError;
use crate::incomplete;
use crate::key::Slot;
use crate::slots::{SlotRange, SlotSet};
use crate::stats::CorruptionStats;

/// A reader-writer lock whose writer is a salvage. The turnstile keeps overlapping background scans from starving
/// the writer (Downey, *The Little Book of Semaphores*, section 4.2).
#[derive(Default)]
pub(super) struct SalvageLock {
    /// Held by a writer while it waits for the readers to finish.
    turnstile: Mutex<()>,
    lock: RecursiveRwLock<()>,
}

impl SalvageLock {
    /// Acquires shared access after any waiting writer. The thread must not already hold the lock.
    pub(super) fn read(&self) -> RecursiveRwLockReadGuard<'_, ()> {
        drop(self.turnstile.lock());
        self.lock.read()
    }

    /// Acquires shared access ahead of a writer that is waiting for other readers, so that a client's read is not
    /// delayed by a long scan. The thread may already have shared access.
    pub(super) fn read_urgent(&self) -> RecursiveRwLockReadGuard<'_, ()> {
        self.lock.read()
    }

    fn write(&self) -> RecursiveRwLockWriteGuard<'_, ()> {
        let _turnstile = self.turnstile.lock();
        self.lock.write()
    }
}

impl Store {
    /// Statistics on detected corruption.
    pub fn corruption_stats(&self) -> CorruptionStats {
        CorruptionStats {
            incomplete_slots: self.incomplete_slots.all().len() as u64,
            ..self.engine.corruption_stats()
        }
    }

    /// Whether any slot is not [complete](Store::is_complete).
    pub fn has_incomplete_slots(&self) -> bool {
        !self.incomplete_slots.is_empty()
    }

    /// Whether `slot` is complete: this node still has every row that it has acknowledged for the slot. See
    /// [`Store::mark_incomplete`].
    pub fn is_complete(&self, slot: Slot) -> bool {
        self.incomplete_slots.check(std::iter::once(slot)).is_ok()
    }

    /// Salvages a [corrupt](Store::corruption_stats) store by replacing its files with a copy of all readable
    /// data. Reads and writes continue, except for a final pause that takes about as long as opening the
    /// store. Returns the slots that lost rows. Blocks the calling thread.
    ///
    /// If other replicas have the data (`has_other_replicas`), reads of those slots then fail, as after
    /// [`Store::mark_incomplete`]. Otherwise the loss is permanent, and older versions of the lost rows may
    /// reappear.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there is no space for a second copy of all rows, [`StorageError::Corrupt`]
    /// if metadata records or hints are unreadable, and any I/O error. After an error, the store is
    /// unchanged.
    pub fn salvage(&self, has_other_replicas: bool) -> Result<SlotSet, StorageError> {
        self.check_poison()?;
        let mut lost_slots = SlotSet::default();
        self.engine.salvage(has_other_replicas, &mut |gaps, replace_database| {
            gaps.iter()
                .filter_map(|gap| SlotRange::overlapping(*gap))
                .for_each(|range| lost_slots.union_with(&SlotSet::from_ranges(&[range])));
            let incomplete_slots = if has_other_replicas { lost_slots.clone() } else { SlotSet::default() };
            let _salvage_guard = self.salvage_lock.write();
            // If a row was lost, an older version of it may become visible again, which changes the key
            // counts.
            self.invalidate_key_counts();
            self.write_incomplete(&incomplete_slots, &SlotSet::all(), |batch| {
                self.paged.drop_collections(&self.paged.all(), batch, replace_database)
            })
        })?;
        Ok(lost_slots)
    }

    /// Durably declares `slots` incomplete: they may lack rows, so reads of these slots fail until
    /// anti-entropy has restored the rows from the other replicas. The slots are [marked for
    /// repair](Store::repair_marks), and become complete when the marks are
    /// [cleared](Store::clear_repair_marks).
    pub fn mark_incomplete(&self, slots: &SlotSet) -> Result<(), StorageError> {
        self.write_incomplete(slots, slots, |batch| self.write_meta(batch))?;
        self.sync()
    }

    /// Calls `write` to persist that `slots` are incomplete, and that the Merkle trees of `stale_slots` must
    /// be rehashed.
    fn write_incomplete(
        &self,
        slots: &SlotSet,
        stale_slots: &SlotSet,
        write: impl FnOnce(&mut Batch) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        // Keep `clear_repair_marks` from running concurrently. A concurrent call would work from a list of
        // repair marks that predates this change, and could wrongly declare these slots complete.
        let _removal = self.hints.begin_removal();
        let current = self.incomplete_slots.all();
        let mut incomplete_slots = SlotSet::clone(&current);
        incomplete_slots.union_with(slots);
        let mut batch = Batch::default();
        incomplete::put(&incomplete_slots, &mut batch);
        self.change_index.invalidate(&mut batch);
        for slot in slots.iter() {
            self.renew_repair_mark(&mut batch, slot, self.clock_ceiling())?;
        }
        self.tree.make_stale(&stale_slots.iter().collect::<Vec<_>>(), batch, |batch| {
            // Make reads of the slots fail before calling `write`, because in a salvage that call switches to
            // the salvaged copy, in which rows are missing.
            self.incomplete_slots.install(incomplete_slots);
            write(batch).inspect_err(|_| self.incomplete_slots.install(SlotSet::clone(&current)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_urgent_readers_overtake_a_waiting_salvage() {
        let (lock, order) = (SalvageLock::default(), Mutex::new(Vec::new()));
        let record = |name| order.lock().push(name);
        // Gives a thread time to block. If it is slower, the expected order still holds.
        let pause = || thread::sleep(Duration::from_millis(20));
        thread::scope(|scope| {
            let _first_scan = lock.read();
            scope.spawn(|| drop((lock.write(), record("salvage"))));
            assert!((0..1000).inspect(|_| pause()).any(|_| lock.turnstile.is_locked()));
            scope.spawn(|| drop((lock.read(), record("second scan"))));
            pause();
            drop((lock.read_urgent(), record("client")));
        });
        assert_eq!(order.into_inner(), ["client", "salvage", "second scan"]);
    }
}
