//! An in-memory engine on a simulated disk with fault injection, for tests and simulation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard};

use crate::batch::operations;
use crate::disk_space::DiskSpace;
use crate::engine::{Cursor, Engine, Tier, Visitor, WalkResult, walk};
use crate::error::StorageError;
use crate::family::Family;
use crate::flush_version::FlushVersions;
use crate::stats::EngineStats;
use crate::superseded::SupersededFilter;
use crate::tree::PrefixRange;

/// The total size that the disk reports after [`MemoryDisk::set_free_bytes`] has limited its free space.
const LIMITED_DISK_BYTES: u64 = 32 << 10;

type Entries = BTreeMap<EntryKey, Vec<u8>>;

/// A key that sorts like its bytes. Most comparisons are decided by its first bytes, which are stored inline.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EntryKey {
    /// The first bytes in big-endian order, padded with zeros.
    prefix: (u128, u128),
    bytes: Vec<u8>,
}

impl EntryKey {
    fn new(bytes: Vec<u8>) -> EntryKey {
        let mut words = [[0; size_of::<u128>()]; 2];
        words.as_flattened_mut().iter_mut().zip(&bytes).for_each(|(target, byte)| *target = *byte);
        EntryKey { prefix: words.map(u128::from_be_bytes).into(), bytes }
    }
}

/// A simulated disk. Cheap to clone: all clones share one disk, and its data remains after the store that
/// uses it has been closed.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Arc<RwLock<DiskState>>,
    hang: Arc<Hang>,
}

/// Blocks callers during an injected disk hang.
#[derive(Debug, Default)]
struct Hang {
    /// A pair: whether the disk is hanging, and the number of blocked callers.
    state: Mutex<(bool, usize)>,
    state_changed: Condvar,
}

#[derive(Debug, Default)]
struct DiskState {
    families: [Entries; Family::ALL.len()],
    /// The entries replaced by each batch since the last sync, oldest batch first.
    undo_log: Vec<Vec<ReplacedEntry>>,
    /// Number of rows that walks (iterator scans) have visited or stepped over.
    rows_read: AtomicU64,
    has_write_fault: bool,
    has_sync_fault: bool,
    /// Free space in bytes; `None` for unlimited.
    free_bytes: Option<u64>,
    /// Whether [`Tier::Memory`] reads behave as if all data were on disk only.
    is_cold: bool,
}

/// An item of the undo log: the value that `key` had before a write, or `None` if it did not exist.
#[derive(Debug)]
struct ReplacedEntry {
    family: Family,
    key: Vec<u8>,
    value: Option<Vec<u8>>,
}

impl MemoryDisk {
    /// An empty disk.
    pub fn new() -> MemoryDisk {
        MemoryDisk::default()
    }

    /// Simulates a power failure: of the batches written since the last sync, all but the first
    /// `surviving_batches` are lost. Also clears injected write and sync faults.
    pub fn crash(&self, surviving_batches: usize) {
        let mut disk = self.state.write();
        while disk.undo_log.len() > surviving_batches {
            let batch = disk.undo_log.pop().unwrap_or_default();
            for replaced_entry in batch.into_iter().rev() {
                disk.put(replaced_entry.family, replaced_entry.key, replaced_entry.value);
            }
        }
        disk.undo_log.clear();
        disk.has_write_fault = false;
        disk.has_sync_fault = false;
    }

    /// Number of batches that a crash could lose now.
    pub fn unsynced_batches(&self) -> usize {
        self.state.read().undo_log.len()
    }

    /// Total number of rows that walks (iterator scans) have visited or stepped over.
    pub fn rows_read(&self) -> u64 {
        self.state.read().rows_read.load(Ordering::Relaxed)
    }

    /// Sets whether writes fail.
    pub fn fail_writes(&self, should_fail: bool) {
        self.state.write().has_write_fault = should_fail;
    }

    /// Sets whether syncs fail.
    pub fn fail_syncs(&self, should_fail: bool) {
        self.state.write().has_sync_fault = should_fail;
    }

    /// Limits the free space to `bytes`, on a disk that reports a size of 32 KiB. A write that does not fit
    /// fails. `None` removes the limit.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.state.write().free_bytes = bytes;
    }

    /// Sets whether disk reads and syncs block. Memory-only reads never block, and neither do writes that do
    /// not request a sync.
    pub fn set_hanging(&self, is_hanging: bool) {
        self.hang.state.lock().0 = is_hanging;
        self.hang.state_changed.notify_all();
    }

    /// Number of reads and syncs that are blocked by the hang.
    pub fn blocked_callers(&self) -> usize {
        self.hang.state.lock().1
    }

    fn wait_while_hanging(&self) {
        let mut state = self.hang.state.lock();
        state.1 += 1;
        while state.0 {
            self.hang.state_changed.wait(&mut state);
        }
        state.1 -= 1;
    }

    /// Discards the dirty marks, which record the parts of the Merkle trees that must be rehashed, as if they
    /// had never been persisted. The simulation injects this bug on purpose, to verify that the simulation's
    /// checks detect such a loss.
    pub fn lose_dirty_marks(&self) {
        self.state.write().entries_mut(Family::Dirty).clear();
    }

    /// Passes the key and the value of each entry of the `pages` column family to `edit`, and deletes the entry
    /// unless `edit` returns `true`. Tests use this to damage the derived data of paged collections.
    pub fn edit_page_entries(&self, mut edit: impl FnMut(&[u8], &mut Vec<u8>) -> bool) {
        self.state.write().entries_mut(Family::Pages).retain(|key, value| edit(&key.bytes, value));
    }

    /// Sets whether the disk is *cold*, which means that none of its data is cached. Memory-only reads then
    /// report that they would need disk I/O.
    pub fn set_cold(&self, is_cold: bool) {
        self.state.write().is_cold = is_cold;
    }
}

impl DiskState {
    /// Consumes `bytes` of free space.
    ///
    /// # Errors
    /// [`StorageError::Full`] if fewer than `bytes` bytes are free. The free space is then unchanged.
    fn consume_space(&mut self, bytes: u64) -> Result<(), StorageError> {
        let Some(free_bytes) = &mut self.free_bytes else { return Ok(()) };
        let remaining = free_bytes.checked_sub(bytes);
        *free_bytes =
            remaining.ok_or_else(|| StorageError::Full { detail: "injected fault: no space left".into() })?;
        Ok(())
    }

    fn entries(&self, family: Family) -> &Entries {
        self.families.get(family as usize).expect("every family has an entry")
    }

    fn entries_mut(&mut self, family: Family) -> &mut Entries {
        self.families.get_mut(family as usize).expect("every family has an entry")
    }

    /// Sets or removes an entry, and returns the previous value.
    fn put(&mut self, family: Family, key: Vec<u8>, value: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let (entries, key) = (self.entries_mut(family), EntryKey::new(key));
        match value {
            Some(value) => entries.insert(key, value),
            None => entries.remove(&key),
        }
    }
}

/// An engine that stores its entries on a [`MemoryDisk`].
#[derive(Debug)]
pub(crate) struct MemoryEngine {
    disk: MemoryDisk,
    flush_versions: FlushVersions,
}

impl MemoryEngine {
    /// Opens `disk`. Compactions drop the rows that `FLUSHDB` has deleted, according to `flush_versions`.
    pub(crate) fn new(disk: MemoryDisk, flush_versions: FlushVersions) -> MemoryEngine {
        MemoryEngine { disk, flush_versions }
    }
}

impl Engine for MemoryEngine {
    fn write(&self, batch: &[u8], sync: bool) -> Result<(), StorageError> {
        let decoded = operations(batch).collect::<Result<Vec<_>, _>>()?;
        if sync {
            self.disk.wait_while_hanging();
        }
        let mut disk = self.disk.state.write();
        if disk.has_write_fault {
            return Err(StorageError::Failed { detail: "injected write fault".into() });
        }
        if sync && disk.has_sync_fault {
            return Err(StorageError::Failed { detail: "injected sync fault".into() });
        }
        disk.consume_space(batch.len() as u64)?;
        let mut replaced_entries = Vec::with_capacity(decoded.len());
        for operation in decoded {
            let value =
                disk.put(operation.family, operation.key.to_vec(), operation.value.map(<[u8]>::to_vec));
            replaced_entries.push(ReplacedEntry {
                family: operation.family,
                key: operation.key.to_vec(),
                value,
            });
        }
        if sync {
            disk.undo_log.clear();
        } else {
            disk.undo_log.push(replaced_entries);
        }
        Ok(())
    }

    fn walk_key(
        &self,
        key_prefix: &[u8],
        tier: Tier,
        visit: &mut Visitor<'_>,
    ) -> Result<WalkResult, StorageError> {
        if tier == Tier::Disk {
            self.disk.wait_while_hanging();
        }
        let disk = self.disk.state.read();
        if tier == Tier::Memory && disk.is_cold {
            return Ok(WalkResult::NeedsDiskIo);
        }
        let mut cursor = MapCursor::new(&disk, Family::Rows);
        walk(&mut cursor, key_prefix, |entry_key| entry_key.starts_with(key_prefix), visit)?;
        Ok(WalkResult::Done)
    }

    fn walk_range(
        &self,
        family: Family,
        start: &[u8],
        end: Option<&[u8]>,
        visit: &mut Visitor<'_>,
    ) -> Result<(), StorageError> {
        self.disk.wait_while_hanging();
        let disk = self.disk.state.read();
        let mut cursor = MapCursor::new(&disk, family);
        walk(&mut cursor, start, |entry_key| end.is_none_or(|end| entry_key < end), visit)
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.disk.wait_while_hanging();
        Ok(self.disk.state.read().entries(family).get(&EntryKey::new(key.to_vec())).cloned())
    }

    fn disk_space(&self) -> DiskSpace {
        self.disk.state.read().free_bytes.map_or(DiskSpace::UNLIMITED, |free_bytes| DiskSpace {
            size_bytes: LIMITED_DISK_BYTES,
            free_bytes,
        })
    }

    fn release_idle(&self) {}

    fn sync(&self) -> Result<(), StorageError> {
        self.disk.wait_while_hanging();
        let mut disk = self.disk.state.write();
        if disk.has_sync_fault {
            return Err(StorageError::Failed { detail: "injected sync fault".into() });
        }
        disk.undo_log.clear();
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let disk = self.disk.state.read();
        EngineStats {
            rows_estimated: disk.entries(Family::Rows).len() as u64,
            memtable_bytes: disk
                .entries(Family::Rows)
                .iter()
                .map(|(k, v)| (k.bytes.len() + v.len()) as u64)
                .sum(),
            ..EngineStats::default()
        }
    }

    fn compact(&self, _range: PrefixRange) -> Result<(), StorageError> {
        let mut superseded_filter = SupersededFilter::new(self.flush_versions.all());
        let mut disk = self.disk.state.write();
        // Treat all writes as synced, because RocksDB compacts only data that it has flushed to files.
        // Otherwise a crash could undo a newer row after the compaction has dropped the older row of the same
        // cell, and both rows would be lost.
        disk.undo_log.clear();
        let [rows, ..] = &mut disk.families;
        rows.retain(|key, value| !superseded_filter.should_drop(&key.bytes, value));
        Ok(())
    }
}

struct MapCursor<'a> {
    entries: &'a Entries,
    /// Counts the visited entries; `None` unless the cursor is on [`Family::Rows`].
    rows_read: Option<&'a AtomicU64>,
    current: Option<(&'a EntryKey, &'a Vec<u8>)>,
    /// The entries after `current`.
    following: std::collections::btree_map::Range<'a, EntryKey, Vec<u8>>,
}

impl<'a> MapCursor<'a> {
    fn new(disk: &'a RwLockReadGuard<'_, DiskState>, family: Family) -> MapCursor<'a> {
        let rows_read = (family == Family::Rows).then_some(&disk.rows_read);
        MapCursor { entries: disk.entries(family), rows_read, current: None, following: Default::default() }
    }
}

impl Cursor for MapCursor<'_> {
    fn seek(&mut self, key: &[u8]) {
        self.following = self.entries.range(EntryKey::new(key.to_vec())..);
        self.advance();
    }

    fn advance(&mut self) {
        self.current = self.following.next();
        if let (Some(_), Some(rows_read)) = (self.current, self.rows_read) {
            rows_read.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn entry(&self) -> Option<(&[u8], &[u8])> {
        self.current.map(|(key, value)| (key.bytes.as_slice(), value.as_slice()))
    }
}
