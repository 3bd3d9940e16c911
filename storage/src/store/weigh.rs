//! The store's part of eviction: size accounting and sampling of keys with their access statistics.
//!
//! File sizes are no measure of live data, because files retain overwritten and deleted rows until they are
//! compacted.

use super::Store;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::scan::{self, Detail, PREFIX_END, Range};
use crate::slots::{SlotRun, SlotSet};
use crate::tree::PrefixRange;
use crate::usage::Usage;
use crate::version::{UnixMillis, Version};

/// Overhead of a key, in addition to its name and its record.
const KEY_BYTES: usize = 8;

/// A request to measure one page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weigh {
    /// The position prefix at which the page begins.
    pub from: u64,
    /// The page ends at a prefix boundary after this many keys, including dead ones.
    pub keys: usize,
    /// Keys that have expired at this time are not counted.
    pub now: UnixMillis,
    /// The slots of interest.
    pub chosen: SlotSet,
    /// Whether to return the keys of those slots as samples, and skip all other slots.
    pub with_samples: bool,
}

/// The size of a page's keys and values, before compression.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weighed {
    pub bytes: u64,
    /// The part of `bytes` in the chosen slots.
    pub chosen_bytes: u64,
    /// The part of `bytes` in keys without an expiry.
    pub lasting_bytes: u64,
    pub samples: Vec<Sample>,
    /// The position prefix of the next page; `None` at the end of the ring.
    pub next: Option<u64>,
}

/// An eviction candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub db: u8,
    pub key: Vec<u8>,
    /// The version of its newest row.
    pub version: Version,
    pub bytes: u64,
    pub expiry: Option<UnixMillis>,
    /// The time of its last write or [known](AccessStats) read.
    pub used_at: UnixMillis,
    /// Its recent read count.
    pub reads: u16,
}

impl Store {
    /// Measures a page of live keys. Also removes the elements of any deleted collection that it finds,
    /// because compaction does not, and tombstone GC runs late. May block; calls must not overlap.
    pub fn weigh(&self, asked: &Weigh) -> Result<Weighed, StorageError> {
        let (mut page, mut keys_left) = (Weighed::default(), asked.keys);
        let runs = if asked.with_samples { asked.chosen.runs() } else { SlotSet::all().runs() };
        for run in runs.into_iter().map(SlotRun::prefixes).filter(|run| run.end > asked.from) {
            let run = PrefixRange { from: run.from.max(asked.from), ..run };
            keys_left = keys_left.saturating_sub(self.weigh_run(asked, run, keys_left, &mut page)?);
            if keys_left == 0 {
                page.next = page.next.or((run.end < PREFIX_END).then_some(run.end));
                break;
            }
        }
        Ok(page)
    }

    /// Adds about `keys_max` keys of `run` to `page`. Returns the number scanned.
    fn weigh_run(
        &self,
        asked: &Weigh,
        run: PrefixRange,
        keys_max: usize,
        page: &mut Weighed,
    ) -> Result<usize, StorageError> {
        let counted = self.counted();
        let range = Range { db: None, from: run.from, end: run.end, detail: Detail::Digest(&counted) };
        let (mut passed, mut deleted) = (0, Vec::new());
        page.next = scan::each_key(self.engine.as_ref(), range, &|_, _| true, &mut |seen| {
            passed = seen.keys;
            let Some((db, key, record)) = seen.found else { return true };
            let record = counted.alive(seen.slot, record).without_old_elements(counted.horizon(db));
            let life = record.life(counted.horizon(db));
            if life.is_left_at(asked.now) {
                let bytes = (KEY_BYTES + key.len() + record.bytes() + seen.bytes_left_out) as u64;
                let is_chosen = asked.chosen.contains(seen.slot);
                page.bytes += bytes;
                page.lasting_bytes += if life.end().is_none() { bytes } else { 0 };
                page.chosen_bytes += if is_chosen { bytes } else { 0 };
                if asked.with_samples {
                    let (read_at, reads) = self.usage.of(KeyRef::new(db, key).hash64());
                    let (version, expiry) = (record.newest_version(), life.end().map(UnixMillis));
                    let used_at = read_at.max(UnixMillis(version.hlc.millis()));
                    page.samples.push(Sample {
                        db,
                        key: key.to_vec(),
                        version,
                        bytes,
                        expiry,
                        used_at,
                        reads,
                    });
                }
            } else if seen.elements > 0 && record.elements().is_none() && record.base() != Version::ZERO {
                deleted.push((db, key.to_vec(), record.base()));
            }
            passed < keys_max
        })?;
        for (db, key, base) in deleted {
            self.remove_elements_until(KeyRef::new(db, &key), base)?;
        }
        Ok(passed)
    }

    /// Total size of the rows committed since the store was opened.
    pub fn bytes_written(&self) -> u64 {
        self.room.written()
    }

    /// The access statistics of keys.
    pub fn usage(&self) -> &Usage {
        &self.usage
    }
}
