//! The store's part of eviction: how much its keys weigh, and how they were used.
//!
//! The size of the files does not tell: they hold what was overwritten or deleted until they are merged.

use super::Store;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::scan::{self, Detail, PREFIX_END, Range};
use crate::slots::{SlotRun, SlotSet};
use crate::tree::PrefixRange;
use crate::usage::Usage;
use crate::version::{UnixMillis, Version};

/// What a key takes beside its name and its record.
const KEY_BYTES: usize = 8;

/// A page of keys to be weighed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weigh {
    /// The position prefix at which it begins.
    pub from: u64,
    /// It ends on the border of a prefix after so many keys, dead ones included.
    pub keys: usize,
    /// What has expired by then weighs nothing.
    pub now: UnixMillis,
    /// The slots whose keys are of interest.
    pub chosen: SlotSet,
    /// Whether these are to be named, and all others skipped.
    pub with_samples: bool,
}

/// What a page weighs: keys and values, before compression.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weighed {
    pub bytes: u64,
    /// Of these, in the slots that were chosen.
    pub chosen_bytes: u64,
    /// Of all, those that do not expire.
    pub lasting_bytes: u64,
    pub samples: Vec<Sample>,
    /// The position prefix to go on from; `None` at the end of the ring.
    pub next: Option<u64>,
}

/// A key that might be evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sample {
    pub db: u8,
    pub key: Vec<u8>,
    /// That of its newest row.
    pub version: Version,
    pub bytes: u64,
    pub expiry: Option<UnixMillis>,
    /// When it was written or read last, as far as is [known](Usage).
    pub used_at: UnixMillis,
    /// How often it was read of late.
    pub reads: u16,
}

impl Store {
    /// Weighs a page of live keys. Elements of deleted collections that it meets are removed: merging files does not do that, and purging
    /// comes late. For a thread that may block, one call at a time.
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

    /// Adds about `keys_max` keys of `run` to `page`. Answers how many it has passed.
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

    /// Bytes of all rows that were committed since the store was opened.
    pub fn bytes_written(&self) -> u64 {
        self.room.written()
    }

    /// Which keys are read.
    pub fn usage(&self) -> &Usage {
        &self.usage
    }
}
