//! What the store asks of an engine, and how it walks the rows of one.

pub(crate) mod memory;
#[cfg(feature = "rocksdb")]
pub(crate) mod rocks;

use std::path::Path;

use crate::batch::Batch;
use crate::elements::Place;
use crate::encode::{KIND_ELEMENT, KIND_REGISTER, VERSION_BYTES, decode_row_key};
use crate::error::StorageError;
use crate::family::Family;
use crate::room::Space;
use crate::stats::{DamageStats, EngineStats};
use crate::tree::PrefixRange;

/// How deep a read may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tier {
    /// Memtables and the block cache; stops where the disk would be touched.
    Memory,
    /// All the way.
    Disk,
    /// All the way, for what is long and read rarely: the block cache keeps nothing of it.
    Past,
}

/// What a walk does after a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Advance {
    /// Goes on with the following entry.
    Next,
    /// Goes on behind the older versions of this row's cell.
    NextCell,
    /// Goes on behind all rows of this row's key.
    NextKey,
    /// Goes on at this element of this row's key, which must be further on.
    Element(Place),
    /// Goes on behind all elements of this row's key.
    Register,
    /// Ends.
    Stop,
}

/// How a walk ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Walk {
    /// At its end or at the visitor's word.
    Done,
    /// Where the disk would have been touched ([`Tier::Memory`] only).
    Incomplete,
}

/// Looks at one entry (key, value) and says how to go on. It must not call the engine: that might wait for itself.
pub(crate) type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Advance, StorageError> + 'a;

/// Puts the copy of a damaged database in its place, with a last batch.
pub(crate) type Replace<'a> = dyn FnMut(&mut Batch) -> Result<(), StorageError> + 'a;
/// Is told which ranges hold the prefixes of all rows that could not be read, and has the copy put in place.
pub(crate) type Finish<'a> = dyn FnMut(&[PrefixRange], &mut Replace<'_>) -> Result<(), StorageError> + 'a;

/// A sorted, durable map with atomic batches.
///
/// Every write is blind. A batch written is seen by every walk that starts later. One walk sees a batch whole or,
/// if it is written meanwhile, possibly not at all.
pub(crate) trait Engine: Send + Sync {
    /// Writes an encoded [`crate::Batch`]: in the operating system's hands on return, on stable storage if `sync`.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there is no room: nothing is written then, and later writes may succeed.
    fn write(&self, batch: &[u8], sync: bool) -> Result<(), StorageError>;

    /// Waits while so much waits to be flushed that writes would soon have to.
    fn make_room(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Walks the entries of the row family that begin with `key`, which is the shared part of one key's rows.
    fn walk_key(&self, key: &[u8], tier: Tier, visit: &mut Visit<'_>) -> Result<Walk, StorageError>;

    /// Walks the entries of `family` from `start` to before `end` (to the last one if that is `None`), in order.
    fn walk_range(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError>;

    /// The value of one entry.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;

    /// Puts everything written so far on stable storage.
    fn sync(&self) -> Result<(), StorageError>;

    /// How much room there is; [`Space::ENDLESS`] if that is not known.
    fn space(&self) -> Space;

    /// Takes writes again, if it was shut for want of room. To be called when there is room.
    fn make_writable(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Lets go of what reads keep for the next one and did not use since the last call.
    fn release(&self);

    /// Whether batches will reach the families they name. Asked before the first one is written.
    fn check(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// What the engine counts.
    fn stats(&self) -> EngineStats;

    /// What is known of damage on disk.
    fn damage(&self) -> DamageStats {
        DamageStats::default()
    }

    /// Has a copy of all that can be read take the place of a database that was found damaged. That is read and written
    /// meanwhile, but for a last moment. Where rows cannot be read nothing is left, as it may be older, if the node
    /// `has_replicas` to ask instead.
    fn mend(&self, _has_replicas: bool, _finish: &mut Finish<'_>) -> Result<(), StorageError> {
        Ok(())
    }

    /// Makes the directory `to`, a database with all that was written so far.
    fn checkpoint(&self, _to: &Path) -> Result<(), StorageError> {
        Err(StorageError::Failed { what: "this engine has no files".into() })
    }

    /// Writes memory to files and merges them all, dropping superseded rows. For tests and maintenance.
    fn compact(&self) -> Result<(), StorageError>;
}

/// A position in a sorted map.
pub(crate) trait Cursor {
    /// Goes to the first entry at or after `key`.
    fn seek(&mut self, key: &[u8]);
    /// Goes to the following entry.
    fn advance(&mut self);
    /// The entry here, `None` past the last one.
    fn entry(&self) -> Option<(&[u8], &[u8])>;
}

/// How many older versions are stepped over before a seek is cheaper (a step costs about a tenth of a seek).
const STEPS_BEFORE_SEEK: usize = 8;

/// Walks `cursor` from `start` while `within` holds of the keys.
pub(crate) fn walk(
    cursor: &mut impl Cursor,
    start: &[u8],
    within: impl Fn(&[u8]) -> bool,
    visit: &mut Visit<'_>,
) -> Result<(), StorageError> {
    cursor.seek(start);
    let mut cell = Vec::new();
    while let Some((key, value)) = cursor.entry() {
        if !within(key) {
            break;
        }
        match visit(key, value)? {
            Advance::Stop => break,
            Advance::Next => cursor.advance(),
            Advance::NextCell => {
                cell.clear();
                let shared = key.len().saturating_sub(VERSION_BYTES);
                cell.extend_from_slice(key.get(..shared).unwrap_or_default());
                leave_cell(cursor, &mut cell);
            }
            leap @ (Advance::NextKey | Advance::Element(_) | Advance::Register) => {
                cell.clear();
                cell.extend_from_slice(key.get(..decode_row_key(key)?.key_bytes).unwrap_or_default());
                match leap {
                    Advance::Element(place) => {
                        cell.push(KIND_ELEMENT);
                        place.put(&mut cell);
                    }
                    Advance::Register => cell.push(KIND_REGISTER),
                    // No kind of cell is as great.
                    _ => cell.push(0xff),
                }
                cursor.seek(&cell);
            }
        }
    }
    Ok(())
}

/// Goes to the first entry that does not begin with `cell`.
fn leave_cell(cursor: &mut impl Cursor, cell: &mut Vec<u8>) {
    for _ in 0..STEPS_BEFORE_SEEK {
        cursor.advance();
        if !cursor.entry().is_some_and(|(key, _)| key.starts_with(cell)) {
            return;
        }
    }
    // Behind the oldest version there can be: all ones, then one byte more.
    cell.extend_from_slice(&[0xff; VERSION_BYTES]);
    cell.push(0);
    cursor.seek(cell);
}
