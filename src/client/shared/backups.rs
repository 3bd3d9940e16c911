//! A node's part in backups: the write pause that makes the checkpoints of all nodes one consistent cut
//! (`docs/decisions/backups.md`), and the time of the last backup.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use gyre_storage::{StorageError, Store};
use parking_lot::Mutex;

/// A pause ends by itself after this long, so that a failed backup cannot stop the cluster.
const PAUSE_DURATION_MAX: Duration = Duration::from_secs(3);
/// How often a task checks a condition during a pause.
pub const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(1);
const META_LAST_BACKUP: &str = "last-backup";

/// The backup state of a node.
#[derive(Default)]
pub struct Backups {
    /// In monotonic microseconds. It changes only while `pausing_client` is locked.
    paused_until: AtomicU64,
    pausing_client: Mutex<u64>,
    last_taken_at_seconds: AtomicU64,
    /// The number of checkpoints that exist.
    pub checkpoint_count: AtomicUsize,
    /// Takes a backup for `SAVE`, and blocks until it is done. The server installs it at startup.
    pub take: OnceLock<Arc<TakeBackup>>,
    pub save: Arc<SaveState>,
}

/// The error is a message for the operator.
pub type TakeBackup = dyn Fn() -> Result<(), String> + Send + Sync;

/// The state of the last `SAVE` or `BGSAVE` on this node.
#[derive(Default)]
pub struct SaveState {
    pub is_running: AtomicBool,
    pub has_failed: AtomicBool,
}

impl Backups {
    /// Whether commands that may write must wait.
    pub fn are_writes_paused(&self, now: MonoMicros) -> bool {
        now.0 < self.paused_until.load(Ordering::Acquire)
    }

    /// Pauses writes for the client `client_id`. Returns `false` if they are already paused.
    pub fn pause(&self, client_id: u64, now: MonoMicros) -> bool {
        let mut pausing_client = self.pausing_client.lock();
        let is_free = !self.are_writes_paused(now);
        if is_free {
            *pausing_client = client_id;
            self.paused_until.store((now + PAUSE_DURATION_MAX).0, Ordering::Release);
        }
        is_free
    }

    /// Ends the pause of the client `client_id`. Returns whether it has lasted until `now`.
    pub fn resume(&self, client_id: u64, now: MonoMicros) -> bool {
        let pausing_client = self.pausing_client.lock();
        *pausing_client == client_id && now.0 < self.paused_until.swap(0, Ordering::AcqRel)
    }

    pub fn is_in_progress(&self) -> bool {
        self.checkpoint_count.load(Ordering::Relaxed) > 0 || self.save.is_running.load(Ordering::Relaxed)
    }

    /// The Unix time of the last complete backup that includes this node; 0 if there was none.
    pub fn last_taken_at_seconds(&self) -> u64 {
        self.last_taken_at_seconds.load(Ordering::Relaxed)
    }

    /// Loads the time of the last backup from `store`.
    pub fn load(&self, store: &Store) -> Result<(), StorageError> {
        let bytes = store.meta_get(META_LAST_BACKUP)?.and_then(|bytes| bytes.try_into().ok());
        self.last_taken_at_seconds.store(bytes.map_or(0, u64::from_be_bytes), Ordering::Relaxed);
        Ok(())
    }

    /// Records a backup that was taken at the Unix time `seconds`. May block.
    pub fn record(&self, store: &Store, seconds: u64) -> Result<(), StorageError> {
        let seconds = self.last_taken_at_seconds.fetch_max(seconds, Ordering::Relaxed).max(seconds);
        store.meta_put(META_LAST_BACKUP, &seconds.to_be_bytes())
    }
}
