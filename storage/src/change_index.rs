//! The *change index*, which makes anti-entropy incremental: two replicas compare the digests of the rows that they
//! have written since their last comparison, without reading those rows.
//!
//! Each committed row gets an [entry](Entry) of 20 bytes: the position prefix of its key, a hash that identifies the
//! row, and a *stamp*. The stamp is the row's timestamp, so that all replicas assign the row to the same
//! [`ChangeWindow`]. A comparison first *seals* the index at its start time. A row that arrives afterward with an
//! older timestamp is stamped with the seal instead, which leaves it to the next comparison. Hence no row falls
//! between two comparisons, however late it arrives.
//!
//! A commit appends all its entries to a log with one blind write. The log is read into an in-memory *tail*, and a
//! full tail is written as a [run](runs) that is sorted by prefix. Runs are deleted once all replicas have been
//! compared, or when they become too large. The *floor* says from which stamp on the index is complete. A comparison
//! of an older window uses the [Merkle trees](crate::tree).
//!
//! An entry is written in the batch of its row, so no crash separates them. A duplicate entry only makes digests differ,
//! and the replicas then compare the keys themselves. The index is enabled by the first seal, so a node without peers does not pay for it.
//!
//! `docs/decisions/incremental-repair.md` gives the reasons for this design.

mod entry;
mod runs;

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

pub use self::entry::ChangeWindow;
use self::entry::{Entry, Spans};
use self::runs::Run;
use crate::batch::{Batch, ParsedRow};
use crate::engine::{Advance, Engine, WriteBatch, delete_range};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::{KeyRef, SLOTS};
use crate::options::StoreOptions;
use crate::record::mix;
use crate::tree::{PrefixRange, RangeDigest};
use crate::version::Hlc;

/// The metadata record of the floor.
pub(crate) const META_FLOOR: &str = "storage.change-index-floor";

/// The tail has one bucket for each value of the top bits of a prefix.
const BUCKET_BITS: u32 = 8;
/// A run has one entry for this many bytes of the row cache, within the given limits.
const CACHE_BYTES_PER_RUN_ENTRY: usize = 1 << 10;
const RUN_ENTRIES_MIN: usize = 8;
const RUN_ENTRIES_MAX: usize = 4 << 20;
/// A comparison reads at least one block of each run.
const RUNS_MAX: usize = 4_096;
/// The runs may have one entry for this many bytes of rows, but at least [`ENTRIES_MAX_MIN`] entries. With more
/// changes than that, it is about as cheap to read the rows.
const ROW_BYTES_PER_ENTRY: u64 = 256;
const ENTRIES_MAX_MIN: u64 = 64 * SLOTS as u64;

pub(crate) struct ChangeIndex {
    /// The lowest stamp of any future entry; zero while the index is disabled.
    seal: AtomicU64,
    floor: AtomicU64,
    next_sequence: AtomicU64,
    /// The number of entries that have been logged since the log was last read.
    unread_count: AtomicU64,
    /// Mixed into the hash of a change that may have a different effect on each replica.
    salt: u64,
    run_entries_max: usize,
    content: Mutex<Content>,
}

#[derive(Default)]
struct Content {
    /// Oldest first.
    runs: Vec<Run>,
    /// The entries of the log from `log_start` to `log_end` (exclusive), by bucket.
    tail: Vec<Vec<Entry>>,
    tail_len: usize,
    log_start: u64,
    log_end: u64,
}

impl ChangeIndex {
    /// Opens the index, whose stored seal and floor are given. `seal` is zero if there is none.
    pub(crate) fn open(
        engine: &dyn Engine,
        (seal, floor): (Hlc, Hlc),
        options: &StoreOptions,
    ) -> Result<ChangeIndex, StorageError> {
        let (mut content, mut next_sequence, mut unread_count) = (Content::default(), 0, 0);
        let read = engine.walk_range(
            Family::ChangeIndex,
            &log_key(0),
            Some(&log_key(u64::MAX)),
            &mut |key, value| {
                next_sequence = sequence_of(key)? + 1;
                unread_count += (value.len() / Entry::BYTES) as u64;
                Ok(Advance::Next)
            },
        );
        let floor = match read.and_then(|()| Run::read_all(engine)) {
            Ok(runs) => {
                content.runs = runs;
                // A window that starts at zero is that of replicas that have never been compared.
                floor.0.max(1)
            }
            // A corrupt store must still open. The salvage that follows discards the index.
            Err(StorageError::Corrupt { .. }) => u64::MAX,
            Err(error) => return Err(error),
        };
        Ok(ChangeIndex {
            seal: AtomicU64::new(seal.0),
            floor: AtomicU64::new(floor),
            next_sequence: AtomicU64::new(next_sequence),
            unread_count: AtomicU64::new(unread_count),
            salt: options.change_index_salt,
            run_entries_max: (options.row_cache_bytes / CACHE_BYTES_PER_RUN_ENTRY)
                .clamp(RUN_ENTRIES_MIN, RUN_ENTRIES_MAX),
            content: Mutex::new(content),
        })
    }

    /// The highest seal; zero while the index is disabled.
    pub(crate) fn seal(&self) -> Hlc {
        Hlc(self.seal.load(Ordering::SeqCst))
    }

    /// Enables the index, and stamps the rows of all commits that begin from now on with at least `time`.
    pub(crate) fn raise_seal(&self, time: Hlc) {
        self.seal.fetch_max(time.0.max(1), Ordering::SeqCst);
    }

    /// The earliest start of a window for which the index is complete.
    pub(crate) fn floor(&self) -> Hlc {
        Hlc(self.floor.load(Ordering::SeqCst))
    }

    /// Adds the entries of the rows of `batch` to that batch. The commit must be registered with the Merkle trees, so
    /// that a comparison can wait for it.
    pub(crate) fn log_rows(&self, batch: &mut Batch) {
        let Some((sequence, seal)) = self.begin_entry() else { return };
        let mut entries = Vec::with_capacity(batch.len() * Entry::BYTES);
        for staged in batch.staged(usize::MAX).1.flatten() {
            if let Some(ParsedRow { row, .. }) = staged.parse() {
                Entry::of_row(&row, staged.key, seal, self.salt).put(&mut entries);
            }
        }
        self.append(sequence, &entries, batch);
    }

    /// Like [`ChangeIndex::log_rows`], for a change of `key` that other replicas need not share, such as a removal
    /// of rows that they keep. The next session compares the key itself.
    pub(crate) fn log_local_change(&self, key: KeyRef<'_>, batch: &mut Batch) {
        if let Some((sequence, stamp)) = self.begin_entry() {
            let mut entries = Vec::new();
            // The hash must not equal that of a local change on another replica, which may affect other rows.
            Entry { prefix: key.prefix(), stamp, hash: mix(key.hash64(), self.salt) }.put(&mut entries);
            self.append(sequence, &entries, batch);
        }
    }

    /// The sequence number and the seal for a new log entry; `None` if the index is disabled. The seal is read last.
    /// If it is older than that of a comparison, the entry is therefore within the log that the comparison reads.
    fn begin_entry(&self) -> Option<(u64, Hlc)> {
        (self.seal() != Hlc::ZERO).then(|| (self.next_sequence.fetch_add(1, Ordering::SeqCst), self.seal()))
    }

    fn append(&self, sequence: u64, entries: &[u8], batch: &mut Batch) {
        if !entries.is_empty() {
            batch.put(Family::ChangeIndex, &log_key(sequence), entries);
            self.unread_count.fetch_add((entries.len() / Entry::BYTES) as u64, Ordering::Relaxed);
        }
    }

    /// The position in the log of the next commit.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence.load(Ordering::SeqCst)
    }

    /// Whether enough entries for a run are waiting in the log.
    pub(crate) fn is_run_due(&self) -> bool {
        self.unread_count.load(Ordering::Relaxed) >= self.run_entries_max as u64
    }

    /// Whether the log has been read up to the sequence number `end`. May block.
    pub(crate) fn is_read_up_to(&self, end: u64) -> bool {
        self.content.lock().log_end >= end
    }

    /// Reads the log up to the sequence number `end`, and writes a run whenever the tail is full. All commits below
    /// `end` must have finished. May block.
    pub(crate) fn read_log(
        &self,
        engine: &dyn Engine,
        write: WriteBatch<'_>,
        end: u64,
    ) -> Result<(), StorageError> {
        self.unread_count.store(0, Ordering::Relaxed);
        let content = &mut *self.content.lock();
        while content.log_end < end {
            if content.tail_len < self.run_entries_max {
                content.fill_tail(engine, end, self.run_entries_max)?;
            }
            if content.tail_len >= self.run_entries_max {
                content.write_run(engine, write)?;
                let entries_max =
                    (engine.disk_bytes(&[], &[u8::MAX; 32]) / ROW_BYTES_PER_ENTRY).max(ENTRIES_MAX_MIN);
                let excess_stamp = content.newest_excess_stamp(entries_max);
                excess_stamp.map_or(Ok(()), |stamp| {
                    self.delete_runs(content, engine, write, Hlc(stamp.0.saturating_add(1)))
                })?;
            }
        }
        Ok(())
    }

    /// The digests of the entries in `window`, for each of `ranges`; `None` if the window starts below the floor.
    /// Covers the entries that have been [read](ChangeIndex::read_log). May block.
    pub(crate) fn digests(
        &self,
        engine: &dyn Engine,
        window: ChangeWindow,
        ranges: &[PrefixRange],
    ) -> Result<Option<Vec<RangeDigest>>, StorageError> {
        let (content, mut spans) = (self.content.lock(), Spans::new(window, ranges));
        for span in spans.iter_mut() {
            let range = span.range();
            let buckets = content.tail.iter().take(bucket_of(range.end.saturating_sub(1)) + 1);
            buckets.skip(bucket_of(range.from)).flatten().for_each(|entry| span.add(entry));
            for run in content.runs.iter().filter(|run| run.overlaps(window)) {
                run.for_each_near(engine, range, |entry| span.add(entry))?;
            }
        }
        // Check the floor last, because a salvage may have raised it in the meantime.
        Ok((window.since >= self.floor()).then(|| spans.into_digests()))
    }

    /// Deletes the runs whose stamps are all below `cutoff`. May block.
    pub(crate) fn prune(
        &self,
        engine: &dyn Engine,
        write: WriteBatch<'_>,
        cutoff: Hlc,
    ) -> Result<(), StorageError> {
        self.delete_runs(&mut self.content.lock(), engine, write, cutoff)
    }

    fn delete_runs(
        &self,
        content: &mut Content,
        engine: &dyn Engine,
        write: WriteBatch<'_>,
        cutoff: Hlc,
    ) -> Result<(), StorageError> {
        while let Some((index, run)) =
            content.runs.iter().enumerate().find(|(_, run)| run.newest_stamp < cutoff)
        {
            let mut batch = Batch::default();
            self.floor.fetch_max(run.newest_stamp.0 + 1, Ordering::SeqCst);
            batch.put_meta(META_FLOOR, &self.floor().0.to_be_bytes());
            write(&mut batch)?;
            run.delete(engine, write)?;
            content.runs.remove(index);
        }
        Ok(())
    }

    /// Declares the index incomplete for every window that starts at or before the seal, and adds that change to
    /// `batch`. For use when rows or entries have been lost.
    pub(crate) fn invalidate(&self, batch: &mut Batch) {
        let floor = self.seal().0.saturating_add(1);
        let raise = |previous| Some(if previous == u64::MAX { floor } else { floor.max(previous) });
        let _ = self.floor.try_update(Ordering::SeqCst, Ordering::SeqCst, raise);
        batch.put_meta(META_FLOOR, &self.floor().0.to_be_bytes());
    }
}

impl Content {
    /// Reads the log up to `end` into the tail, or until the tail has `len_max` entries.
    fn fill_tail(&mut self, engine: &dyn Engine, end: u64, len_max: usize) -> Result<(), StorageError> {
        self.tail.resize_with(1 << BUCKET_BITS, Vec::new);
        engine.walk_range(
            Family::ChangeIndex,
            &log_key(self.log_end),
            Some(&log_key(end)),
            &mut |key, value| {
                self.log_end = sequence_of(key)? + 1;
                for entry in Entry::decode_all(value)? {
                    let bucket = self.tail.get_mut(bucket_of(entry.prefix.into()));
                    bucket.expect("each prefix has a bucket").push(entry);
                    self.tail_len += 1;
                }
                Ok(if self.tail_len < len_max { Advance::Next } else { Advance::Stop })
            },
        )?;
        if self.tail_len < len_max {
            self.log_end = end;
        }
        Ok(())
    }

    /// Moves the tail to a new run. A crash or an error in between leaves some entries in both the run and the log.
    fn write_run(&mut self, engine: &dyn Engine, write: WriteBatch<'_>) -> Result<(), StorageError> {
        self.tail.iter_mut().for_each(|bucket| bucket.sort_unstable_by_key(|entry| entry.prefix));
        let run = Run::describe(self.runs.last().map_or(0, |run| run.id + 1), self.tail.iter().flatten());
        run.write_header(write)?;
        self.runs.push(run);
        run.write_blocks(self.tail.iter().flatten(), write)?;
        (self.tail, self.tail_len) = (Vec::new(), 0);
        delete_range(
            engine,
            Family::ChangeIndex,
            write,
            log_key(self.log_start).to_vec(),
            &log_key(self.log_end),
        )?;
        self.log_start = self.log_end;
        Ok(())
    }

    /// The newest stamp in the oldest runs, which must be deleted to leave at most `entries_max` entries.
    fn newest_excess_stamp(&self, entries_max: u64) -> Option<Hlc> {
        let mut entry_count = 0;
        let excess = self.runs.iter().rev().enumerate().skip_while(|(index, run)| {
            entry_count += run.entry_count;
            *index == 0 || *index < RUNS_MAX && entry_count <= entries_max
        });
        excess.map(|(_, run)| run.newest_stamp).max()
    }
}

fn bucket_of(prefix: u64) -> usize {
    usize::try_from(prefix >> (u32::BITS - BUCKET_BITS)).unwrap_or(usize::MAX)
}

/// The key of a log entry: a zero byte and the big-endian sequence number. The value holds the commit's entries.
fn log_key(sequence: u64) -> [u8; 9] {
    let [a, b, c, d, e, f, g, h] = sequence.to_be_bytes();
    [0, a, b, c, d, e, f, g, h]
}

fn sequence_of(log_key: &[u8]) -> Result<u64, StorageError> {
    log_key
        .last_chunk()
        .map(|bytes| u64::from_be_bytes(*bytes))
        .filter(|sequence| *sequence < 1 << 63)
        .ok_or_else(entry::malformed)
}
