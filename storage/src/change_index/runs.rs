//! The *runs* of the change index: immutable sequences of entries, sorted by prefix. Integers in keys are big-endian.
//!
//! ```text
//! header  1 | run ID                                 oldest stamp | newest stamp | number of entries
//! block   2 | run ID | last prefix | block number    entries
//! ```

use super::entry::{ChangeWindow, Entry, malformed};
use crate::batch::Batch;
use crate::engine::{Advance, Engine, WriteBatch, delete_range, write_if_full};
use crate::error::StorageError;
use crate::family::Family;
use crate::tree::PrefixRange;
use crate::version::Hlc;

const HEADER_TAG: u8 = 1;
const BLOCK_TAG: u8 = 2;

/// A block takes about 4 KiB.
const BLOCK_ENTRIES: usize = 200;

/// The header of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) id: u64,
    oldest_stamp: Hlc,
    pub(super) newest_stamp: Hlc,
    pub(super) entry_count: u64,
}

impl Run {
    /// The header of a new run that consists of `entries`.
    pub(super) fn describe<'a>(id: u64, entries: impl Iterator<Item = &'a Entry>) -> Run {
        let empty = Run { id, oldest_stamp: Hlc(u64::MAX), newest_stamp: Hlc::ZERO, entry_count: 0 };
        entries.fold(empty, |run, entry| Run {
            id,
            oldest_stamp: run.oldest_stamp.min(entry.stamp),
            newest_stamp: run.newest_stamp.max(entry.stamp),
            entry_count: run.entry_count + 1,
        })
    }

    /// All stored runs, by ascending ID.
    pub(super) fn read_all(engine: &dyn Engine) -> Result<Vec<Run>, StorageError> {
        let mut runs = Vec::new();
        engine.walk_range(Family::ChangeIndex, &[HEADER_TAG], Some(&[BLOCK_TAG]), &mut |key, value| {
            let id = key.last_chunk().map(|id| u64::from_be_bytes(*id)).filter(|id| *id < 1 << 63);
            let (Some(id), (&[oldest, newest, count], [])) = (id, value.as_chunks()) else {
                return Err(malformed());
            };
            let [oldest_stamp, newest_stamp] = [oldest, newest].map(u64::from_be_bytes).map(Hlc);
            runs.push(Run {
                id,
                oldest_stamp,
                newest_stamp,
                entry_count: u64::from_be_bytes(count).min(1 << 32),
            });
            Ok(Advance::Next)
        })?;
        Ok(runs)
    }

    pub(super) fn overlaps(&self, window: ChangeWindow) -> bool {
        self.newest_stamp >= window.since && self.oldest_stamp < window.until
    }

    fn key(&self, tag: u8, suffix: &[u32]) -> Vec<u8> {
        let suffix = suffix.iter().flat_map(|number| number.to_be_bytes());
        [tag].into_iter().chain(self.id.to_be_bytes()).chain(suffix).collect()
    }

    /// Writes the header. It precedes the blocks, so that the blocks of an unfinished run are deleted too.
    pub(super) fn write_header(&self, write: WriteBatch<'_>) -> Result<(), StorageError> {
        let mut batch = Batch::default();
        let fields = [self.oldest_stamp.0, self.newest_stamp.0, self.entry_count].map(u64::to_be_bytes);
        batch.put(Family::ChangeIndex, &self.key(HEADER_TAG, &[]), fields.as_flattened());
        write(&mut batch)
    }

    /// Writes `entries`, which must be sorted by prefix.
    pub(super) fn write_blocks<'a>(
        &self,
        mut entries: impl Iterator<Item = &'a Entry>,
        write: WriteBatch<'_>,
    ) -> Result<(), StorageError> {
        let (mut batch, mut block) = (Batch::default(), Vec::new());
        for number in 0.. {
            block.clear();
            let block_entries = entries.by_ref().take(BLOCK_ENTRIES).inspect(|entry| entry.put(&mut block));
            let Some(last) = block_entries.last() else { break };
            batch.put(Family::ChangeIndex, &self.key(BLOCK_TAG, &[last.prefix, number]), &block);
            write_if_full(&mut batch, write)?;
        }
        write(&mut batch)
    }

    /// Visits the entries of the blocks that may overlap `range`.
    pub(super) fn for_each_near(
        &self,
        engine: &dyn Engine,
        range: PrefixRange,
        mut visit: impl FnMut(&Entry),
    ) -> Result<(), StorageError> {
        let Ok(first_prefix) = u32::try_from(range.from) else { return Ok(()) };
        let (start, end) = (self.key(BLOCK_TAG, &[first_prefix]), self.key(BLOCK_TAG, &[u32::MAX; 2]));
        let walk = engine.walk_range(Family::ChangeIndex, &start, Some(&end), &mut |_, block| {
            let last = Entry::decode_all(block)?.inspect(&mut visit).last();
            let is_past_range = last.is_some_and(|last| u64::from(last.prefix) >= range.end);
            Ok(if is_past_range { Advance::Stop } else { Advance::Next })
        });
        walk.map(drop)
    }

    pub(super) fn delete(&self, engine: &dyn Engine, write: WriteBatch<'_>) -> Result<(), StorageError> {
        let (start, end) = (self.key(BLOCK_TAG, &[]), self.key(BLOCK_TAG, &[u32::MAX; 2]));
        delete_range(engine, Family::ChangeIndex, write, start, &end)?;
        let mut batch = Batch::default();
        batch.delete(Family::ChangeIndex, &self.key(HEADER_TAG, &[]));
        write(&mut batch)
    }
}
