//! Small metadata records: those that the store's callers save under names of their choice, and the store's
//! own *clock ceiling*, a persisted upper bound on all row timestamps.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Store;
use crate::batch::Batch;
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::options::FsyncPolicy;
use crate::version::{Hlc, UnixMillis};

pub(super) const META_CLOCK_CEILING: &str = "storage.clock_mark";
/// Prefix of the callers' record names, so that they cannot collide with the store's own.
const META_CALLER_PREFIX: &str = "user.";
/// The end of the range of the callers' record names: it sorts after all names with [`META_CALLER_PREFIX`].
const META_CALLER_END: &str = "user/";

/// The name of a dummy record that is written to test whether a full disk accepts writes again.
const PROBE_NAME: &str = "room";

/// When a timestamp exceeds the clock ceiling, the ceiling is set this far ahead of that timestamp. Commits
/// therefore need to write the ceiling only once per `CLOCK_CEILING_LEAD_MS`.
const CLOCK_CEILING_LEAD_MS: u64 = 400;

/// The name under which [`Store::meta_put`] saves the record `name`.
pub(super) fn caller_name(name: &str) -> String {
    [META_CALLER_PREFIX, name].concat()
}

/// Reads the timestamp in the record `name`. Returns zero if there is no such record.
pub(super) fn read_timestamp(engine: &dyn Engine, name: &str) -> Result<Hlc, StorageError> {
    let Some(bytes) = engine.get(Family::Meta, name.as_bytes())? else { return Ok(Hlc::ZERO) };
    let bytes = bytes.try_into().map_err(|_| StorageError::corrupt("malformed timestamp in the metadata"))?;
    Ok(Hlc(u64::from_be_bytes(bytes)))
}

impl Store {
    /// Returns the metadata record `name`, if it exists.
    pub fn meta_get(&self, name: &str) -> Result<Option<Vec<u8>>, StorageError> {
        if let Some(bytes) = self.pending_meta.lock().get(name) {
            return Ok(Some(bytes.clone()));
        }
        self.engine.get(Family::Meta, caller_name(name).as_bytes())
    }

    /// Writes the metadata record `name` and syncs it to disk. Intended for small data, such as the node's
    /// identity, topology and clock.
    ///
    /// If the disk has no space even for this record, the record is kept in memory until space is available,
    /// so that the node can start and serve reads.
    pub fn meta_put(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        let mut pending_records = self.pending_meta.lock();
        pending_records.insert(name.into(), bytes.into());
        match self.write_caller_meta(&pending_records) {
            Ok(()) => pending_records.clear(),
            Err(StorageError::Full { .. }) => {}
            Err(error) => {
                pending_records.remove(name);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Like [`Store::meta_put`], but fails instead of keeping the record in memory.
    ///
    /// # Errors
    /// [`StorageError::Full`] if the disk is full.
    pub fn meta_put_or_fail(&self, name: &str, bytes: &[u8]) -> Result<(), StorageError> {
        self.write_caller_meta(&BTreeMap::from([(name.to_string(), bytes.to_vec())]))
    }

    /// Atomically replaces all the callers' metadata records with `records`, and syncs.
    pub fn meta_replace_all(&self, records: &[(&str, &[u8])]) -> Result<(), StorageError> {
        let mut batch = Batch::default();
        let (start, end) = (META_CALLER_PREFIX.as_bytes(), Some(META_CALLER_END.as_bytes()));
        self.engine.walk_range(Family::Meta, start, end, &mut |name, _| {
            batch.delete(Family::Meta, name);
            Ok(Advance::Next)
        })?;
        for (name, bytes) in records {
            batch.put_meta(&caller_name(name), bytes);
        }
        self.write_meta(&mut batch)?;
        self.sync()
    }

    fn write_caller_meta(&self, records: &BTreeMap<String, Vec<u8>>) -> Result<(), StorageError> {
        let mut batch = Batch::default();
        for (name, bytes) in records {
            batch.put_meta(&caller_name(name), bytes);
        }
        self.write_meta(&mut batch)?;
        self.sync()
    }

    /// Writes metadata records without syncing. The caller makes them durable afterward with [`Store::sync`].
    /// If the write itself synced, concurrent commits would have to wait for the disk, either on a lock that
    /// the caller holds or inside the engine.
    pub(super) fn write_meta(&self, batch: &mut Batch) -> Result<(), StorageError> {
        self.check_poison()?;
        self.engine.write(batch.encoded(), false).map_err(|error| self.handle_write_error(&error))
    }

    /// Resumes writes once disk space is available, and writes the rows and metadata records that were kept
    /// in memory while the disk was full. An error means that the engine still cannot write.
    pub(super) fn resume_writes(&self) -> Result<(), StorageError> {
        self.engine.make_writable()?;
        self.write_rejected_rows()?;
        let mut pending_records = self.pending_meta.lock();
        // Write at least one record, to find out whether the disk accepts writes again.
        pending_records.entry(PROBE_NAME.into()).or_default();
        self.write_caller_meta(&pending_records)?;
        pending_records.clear();
        Ok(())
    }

    /// Raises the clock ceiling to at least `hlc`, with the same durability as a commit. A coordinator needs
    /// this when it assigns a timestamp to a row that only other nodes store, because no local commit raises
    /// the ceiling then. Writes to disk only if the ceiling is below `hlc`, which happens at most a few times
    /// per second.
    pub fn persist_clock(&self, hlc: Hlc) -> Result<(), StorageError> {
        if hlc <= self.clock_ceiling() {
            return Ok(());
        }
        self.raise_clock_ceiling(hlc)?;
        if self.fsync == FsyncPolicy::Always { self.sync() } else { Ok(()) }
    }

    /// The clock ceiling: a persisted upper bound on all row timestamps, less than half a second ahead of the
    /// newest one. A node that assigns only timestamps above the ceiling never repeats a version, regardless
    /// of its wall clock.
    pub fn clock_ceiling(&self) -> Hlc {
        Hlc(self.clock_ceiling.load(Ordering::Acquire))
    }

    /// The timestamp from which a starting node's hybrid logical clock must resume: the greatest of the
    /// [clock ceiling](Store::clock_ceiling) and the flush versions.
    ///
    /// A flush version can exceed the ceiling, for example if the disk had no space left to raise the
    /// ceiling. A write with a lower timestamp would be acknowledged, but would count as flushed.
    pub fn startup_timestamp(&self) -> Hlc {
        self.flush_versions.all().iter().map(|version| version.hlc).fold(self.clock_ceiling(), Hlc::max)
    }

    /// How long a process that has opened this store at `now` must wait before it contacts its peers. The
    /// delay is at most 400 ms.
    ///
    /// The process's hybrid logical clock resumes from the [clock ceiling](Store::clock_ceiling), which may
    /// still be in the future. Without the wait, peers would advance their own clocks to these future
    /// timestamps. That would add to the clock skew, and healthy nodes could end up rejecting each other's
    /// messages as too far in the future. CockroachDB waits at startup for a similar reason.
    pub fn startup_delay(&self, now: UnixMillis) -> Duration {
        Duration::from_millis(self.clock_ceiling().millis().saturating_sub(now.0).min(CLOCK_CEILING_LEAD_MS))
    }

    /// If the clock ceiling is behind `hlc`, moves it ahead of `hlc`. The ceiling enters the write-ahead log
    /// before the rows that are written afterward, so a crash cannot preserve such a row but lose the
    /// ceiling.
    pub(super) fn raise_clock_ceiling(&self, hlc: Hlc) -> Result<(), StorageError> {
        let _meta_guard = self.meta_lock.lock();
        if hlc <= self.clock_ceiling() {
            return Ok(());
        }
        let ceiling = hlc.0.saturating_add(CLOCK_CEILING_LEAD_MS << 16);
        let mut batch = Batch::default();
        batch.put_meta(META_CLOCK_CEILING, &ceiling.to_be_bytes());
        self.write_meta(&mut batch)?;
        self.clock_ceiling.store(ceiling, Ordering::Release);
        Ok(())
    }
}
