//! The expiry sweeper: turns expired rows into tombstones of the same version, which frees their values.
//!
//! The expiry index has one entry per row that was written with an expiry, in time order, so a pass over the
//! index touches only rows that are *due*: their expiry time has passed. Each entry is deleted in the batch
//! that handles it. What else the batch does depends on the entry's row:
//!
//! - If the row is the newest of its cell, a tombstone with the same version and expiry overwrites it, under
//!   the same row key. Each replica does this independently and produces the same bytes.
//! - If the row holds siblings, the values of the expired siblings are removed, and the row is otherwise
//!   unchanged. The row gets a new index entry for the sibling that expires next.
//! - If the row is superseded or no longer exists, the batch does nothing else.
//! - If the row is already swept, the batch does nothing else. This can happen if another replica has sent
//!   its swept copy of the row.
//!
//! An expired collection is not swept, because another replica may have extended its expiry. Its entry stays,
//! and the key is reported in [`SweepStep::expired`]. The caller then asks the key's primary to delete the
//! key, and that deletion supersedes the row that holds the collection's expiry. An expired string is
//! reported in the same way if some of its data is stored as elements, which is the case for a HyperLogLog
//! and for a string that was modified in place.
//!
//! A batch that writes an expiring value also writes the value's index entry. So in whatever order commits
//! and sweeps happen, every such value in the engine has an entry and will be swept. A sweep changes neither
//! the result of a read nor the key's digest, which does not cover values. Sweeps need not be durable: if a
//! crash undoes a sweep, the index entry is restored too, and the sweep is repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use super::Store;
use super::hints::PASS_ATTEMPTS_MAX;
use crate::batch::Batch;
use crate::elements::{ElementId, Elements, with_page_reads};
use crate::encode::{assemble_row, decode_row_key, decode_row_value, put_key};
use crate::engine::{Advance, Tier};
use crate::error::StorageError;
use crate::expiry::{self, DueEntry, DueFields};
use crate::family::Family;
use crate::flush_version;
use crate::key::{KeyRef, Projection};
use crate::key_counts::ExpiryTransition;
use crate::record::EffectiveExpiry;
use crate::row::{Body, Cell, Row};
use crate::siblings::SiblingSet;
use crate::version::{UnixMillis, Version};

/// The progress of a pass over the due entries of the expiry index. [`SweepPass::default`] begins a pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepPass {
    /// The index key of the last entry examined; initially empty.
    last_index_key: Vec<u8>,
}

/// The result of one step of a pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepStep {
    /// Number of index entries that were due.
    pub due_entries: usize,
    /// Number of rows that became tombstones, or from which the values of expired siblings were removed.
    pub rows_swept: usize,
    /// Total size of the freed values.
    pub bytes_freed: u64,
    /// Number of entries left for the next pass, because their keys were being written.
    pub entries_skipped: usize,
    /// The database and name of each key that its primary must delete: expired collections that still exist,
    /// and swept strings that still have elements.
    pub expired: Vec<(u8, Vec<u8>)>,
    /// The expired hash fields. Like those of expired collections, their entries stay until the primary has deleted them.
    pub expired_fields: Vec<DueFields>,
    /// The earliest expiry time among the due entries.
    pub earliest_expiry: Option<UnixMillis>,
    /// Where to continue; `None` when the pass has no more due entries.
    pub next: Option<SweepPass>,
}

impl Store {
    /// Sweeps the next `limit` entries of the expiry index that are due at `now`, in one batch. May block;
    /// calls must not overlap.
    ///
    /// `now` should lag the wall clock by the maximum clock skew, because a reader with a slow clock
    /// still considers a value live for that long after its expiry time, and must be able to read it.
    pub fn sweep(&self, pass: SweepPass, now: UnixMillis, limit: usize) -> Result<SweepStep, StorageError> {
        self.check_poison()?;
        let (due, last_index_key) =
            expiry::due_entries(self.engine.as_ref(), pass.last_index_key, now, limit)?;
        let mut step = SweepStep {
            due_entries: due.len(),
            earliest_expiry: due.first().map(|due| due.expiry),
            next: (due.len() >= limit).then_some(SweepPass { last_index_key }),
            ..SweepStep::default()
        };
        let mut batch = Batch::default();
        step.expired_fields =
            self.find_expired_fields(&due, |entry| batch.delete(Family::Expiry, &expiry::index_key(entry)))?;
        let (collection_entries, due): (Vec<DueEntry>, Vec<DueEntry>) = due
            .into_iter()
            .filter(|due| due.cell.hash_field().is_none())
            .partition(|due| due.cell == Cell::Element { id: ElementId::EXPIRY });
        step.expired = self.find_expired_collections(collection_entries, batch)?;
        let acquired_entries: Vec<&DueEntry> = self.begin_sweeping(&due);
        step.entries_skipped = due.len() - acquired_entries.len();
        let _in_flight_guard = self.tree.marks.register_commit();
        let flush_versions = self.flush_versions.all();
        let sweep_result = self.sweep_entries(&acquired_entries, now, &flush_versions);
        let results = sweep_result
            .as_deref()
            .unwrap_or_default()
            .iter()
            .copied()
            .chain(std::iter::repeat(EntryResult::default()));
        let mut transitions = Vec::new();
        for (due, result) in acquired_entries.into_iter().zip(results) {
            self.paged.find(KeyRef::new(due.db, &due.key)).inspect(|collection| collection.invalidate_head());
            if sweep_result.is_err() {
                // It is unknown whether the engine has the swept row, so drop the key from the cache.
                let key = KeyRef::new(due.db, &due.key);
                self.cache.finish_deletion(key.hash64(), key);
                continue;
            }
            let is_newest = self.end_sweeping(due);
            if result.awaits_deletion {
                step.expired.push((due.db, due.key.clone()));
            }
            let Some(SweptRow { bytes_freed, transition }) = result.swept_row else { continue };
            step.rows_swept += 1;
            step.bytes_freed += bytes_freed;
            if is_newest {
                transitions.push((KeyRef::new(due.db, &due.key).slot(), due.db, transition));
            }
        }
        self.key_counts.apply(&transitions, &flush_versions);
        sweep_result.map(|_| step)
    }

    /// Whether this process has stored or swept a hash field with an expiry.
    pub fn has_seen_expiring_fields(&self) -> bool {
        self.has_seen_expiring_fields.load(Ordering::Relaxed)
    }

    /// The hash fields of `due` that are unchanged since their index entries were written. Calls `obsolete` with the
    /// entries of the other fields. May block.
    pub fn find_expired_fields(
        &self,
        due: &[DueEntry],
        mut obsolete: impl FnMut(&DueEntry),
    ) -> Result<Vec<DueFields>, StorageError> {
        let (mut by_key, mut expired) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for (id, entry) in due.iter().filter_map(|entry| Some((entry.cell.hash_field()?, entry))) {
            by_key.entry((entry.db, &entry.key)).or_default().push((id, entry));
        }
        if by_key.is_empty() {
            return Ok(expired);
        }
        self.has_seen_expiring_fields.store(true, Ordering::Relaxed);
        for ((db, key), entries) in by_key {
            let (mut all_ids, mut ids) = (Vec::new(), Vec::new());
            entries.iter().for_each(|(id, _)| id.put(&mut all_ids));
            let record = self.read(KeyRef::new(db, key).with_projection(Projection::Elements(&all_ids)))?;
            for (id, entry) in entries {
                let version = with_page_reads(|| record.elements()?.with_element(id, |field| field.version))?;
                // An older version means that the row is still being committed.
                if version.is_some_and(|version| version <= entry.version) {
                    id.put(&mut ids);
                } else {
                    obsolete(entry);
                }
            }
            expired.extend((!ids.is_empty()).then(|| DueFields { db, key: key.clone(), ids }));
        }
        Ok(expired)
    }

    /// Processes the due index entries of collections. Returns the database and name of each collection that
    /// still exists and whose expiry has not changed since its index entry was written. Deletes the remaining
    /// entries from the index.
    fn find_expired_collections(
        &self,
        collection_entries: Vec<DueEntry>,
        mut batch: Batch,
    ) -> Result<Vec<(u8, Vec<u8>)>, StorageError> {
        let mut expired_keys = Vec::new();
        for entry in collection_entries {
            let record =
                self.read(KeyRef::new(entry.db, &entry.key).with_projection(Projection::NO_ELEMENTS))?;
            let has_expiry_of_entry =
                |elements: &Elements| elements.version_of(ElementId::EXPIRY) == Some(entry.version);
            if record.elements().is_some_and(has_expiry_of_entry) && record.is_live(UnixMillis(0)) {
                expired_keys.push((entry.db, entry.key));
            } else {
                batch.delete(Family::Expiry, &expiry::index_key(&entry));
            }
        }

        self.write_unsynced(&mut batch)?;
        Ok(expired_keys)
    }

    /// Registers the sweep of each entry of `due` with the row cache, and returns the entries for which that
    /// succeeded. The cache hashes keys into *groups*, and a sweep can *acquire* a group only while no other
    /// write to a key of that group is in flight. This ensures that no rows of the swept keys are being
    /// removed concurrently.
    fn begin_sweeping<'a>(&self, due: &'a [DueEntry]) -> Vec<&'a DueEntry> {
        let mut held_groups = BTreeSet::new();
        let try_acquire = |due: &&DueEntry| {
            let hash = KeyRef::new(due.db, &due.key).hash64();
            let group = self.cache.group_index(hash);
            if held_groups.contains(&group) {
                self.cache.begin(hash, true);
                return true;
            }
            let is_acquired = self.begin_exclusive(hash, PASS_ATTEMPTS_MAX);
            if is_acquired {
                held_groups.insert(group);
            }
            is_acquired
        };
        due.iter().filter(try_acquire).collect()
    }

    /// Tells the row cache that the sweep of `entry` has ended. Returns whether the entry's row was the key's
    /// newest, as far as the cache knows.
    fn end_sweeping(&self, entry: &DueEntry) -> bool {
        let key = KeyRef::new(entry.db, &entry.key);
        if entry.cell == Cell::Register {
            let (cell, version, expiry) = (entry.cell, entry.version, Some(entry.expiry));
            return self
                .cache
                .finish_sweep(key.hash64(), &Row { key, cell, version, expiry, body: Body::Tombstone });
        }
        self.cache.finish_deletion(key.hash64(), key);
        true
    }

    /// Sweeps the rows of `entries`, which [`Store::begin_sweeping`] must have registered. Returns one result
    /// per entry.
    fn sweep_entries(
        &self,
        entries: &[&DueEntry],
        now: UnixMillis,
        flush_versions: &[Version],
    ) -> Result<Vec<EntryResult>, StorageError> {
        let (mut batch, mut results) = (Batch::default(), Vec::with_capacity(entries.len()));
        for entry in entries {
            // Delete the entry first, because sweeping the row may add a new index entry for that row.
            batch.delete(Family::Expiry, &expiry::index_key(entry));
            let flush_version = flush_version::for_db(flush_versions, entry.db);
            let result = self.sweep_row(entry, now, flush_version, &mut batch)?;
            if result.awaits_deletion {
                batch.put(Family::Expiry, &expiry::index_key(entry), &[]);
            }
            results.push(result);
        }

        self.write_unsynced(&mut batch)?;
        Ok(results)
    }

    /// Adds the swept form of the row of `entry` to `batch`, if that row is the newest of its cell and has an
    /// unswept value that has expired at `now`.
    fn sweep_row(
        &self,
        entry: &DueEntry,
        now: UnixMillis,
        flush_version: Version,
        batch: &mut Batch,
    ) -> Result<EntryResult, StorageError> {
        let key = KeyRef::new(entry.db, &entry.key);
        let mut key_prefix = Vec::new();
        put_key(&mut key_prefix, key);
        let (mut result, mut has_siblings, mut has_elements) = (EntryResult::default(), false, false);
        // Whether a newer row has changed the key's expiry since the row of `entry` was written.
        let mut is_expiry_changed = false;
        self.engine.walk_key(&key_prefix, Tier::Disk, &mut |row_key, row_value| {
            let decoded_key = decode_row_key(row_key)?;
            has_siblings |= matches!(decoded_key.cell, Cell::Siblings { .. });
            let is_string_element =
                matches!(decoded_key.cell, Cell::Element { id } if id.is_string_element());
            has_elements |= is_string_element && decoded_key.version > entry.version;
            is_expiry_changed |= decoded_key.cell == Cell::Element { id: ElementId::EXPIRY }
                && decoded_key.version > entry.version;
            if decoded_key.cell != entry.cell {
                return Ok(Advance::NextCell);
            }
            if decoded_key.part_index.is_some() {
                if decoded_key.version == entry.version {
                    batch.delete(Family::Rows, row_key);
                }
                return Ok(Advance::Next);
            }
            let value = decode_row_value(row_value)?;
            let row = assemble_row(key, &decoded_key, &value);
            if row.version != entry.version || is_expiry_changed {
                return Ok(Advance::Stop);
            }
            let bytes_freed = match row.body {
                Body::Value(bytes) | Body::ValueWithEncoding(_, bytes) => {
                    batch.put_swept(&Row { body: Body::Tombstone, ..row });
                    Some((bytes.len() + value.long_string_len) as u64)
                }
                Body::Siblings { base, set } => sweep_siblings(&row, base, set, now, batch)?,
                Body::Tombstone | Body::Counter { .. } => None,
            };
            let before = (!has_siblings).then(|| EffectiveExpiry::from_row(&row, flush_version));
            let transition = before.map_or(ExpiryTransition::UNKNOWN, |_| ExpiryTransition {
                before,
                after: EffectiveExpiry::ABSENT,
            });
            result.swept_row = bytes_freed.map(|bytes_freed| SweptRow { bytes_freed, transition });
            result.awaits_deletion = has_elements && entry.version > flush_version;
            // A long string is stored in separate parts after its row. Continue the walk to delete them too.
            Ok(if value.long_string_len > 0 { Advance::NextCell } else { Advance::Stop })
        })?;
        Ok(result)
    }
}

/// The result of processing an entry of the expiry index.
#[derive(Clone, Copy, Debug, Default)]
struct EntryResult {
    /// `None` if there was nothing to sweep.
    swept_row: Option<SweptRow>,
    /// Whether the row is a string that also has elements. The entry then stays until the primary has deleted the key.
    awaits_deletion: bool,
}

/// The result of sweeping a row.
#[derive(Clone, Copy, Debug)]
struct SweptRow {
    /// Number of bytes freed.
    bytes_freed: u64,
    /// The key's state (whether it exists, and until when) before and after the sweep, which is used to
    /// update the key counts. It applies only if the swept row is the key's newest.
    transition: ExpiryTransition,
}

/// Adds the sibling row `row` to `batch`, without the values that have expired at `now`. Returns the number
/// of bytes freed, or `None` if there was nothing to sweep.
fn sweep_siblings(
    row: &Row<'_>,
    base: Version,
    set: &[u8],
    now: UnixMillis,
    batch: &mut Batch,
) -> Result<Option<u64>, StorageError> {
    let mut set =
        SiblingSet::decode(set).map_err(|_| StorageError::corrupt("malformed sibling set in a row"))?;
    let Some(bytes_freed) = set.sweep(now) else { return Ok(None) };
    let mut encoded = Vec::new();
    set.encode(&mut encoded);
    batch.put_swept(&Row { body: Body::Siblings { base, set: &encoded }, ..*row });
    Ok(Some(bytes_freed as u64))
}
