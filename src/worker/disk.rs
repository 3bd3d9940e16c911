//! Runs blocking storage calls outside the event loop.

use gyre_cluster::message::Reason;
use gyre_storage::StorageError;

/// Maximum number of blocking disk I/O threads per worker.
pub const DISK_THREADS_MAX: usize = 16;

/// Limits the slow loads of large collections to one per key, and to a few in total. Otherwise the requests that wait
/// for one load would occupy all disk threads, and delay the reads of other keys.
#[derive(Default)]
pub struct LoadLocks([tokio::sync::Mutex<()>; DISK_THREADS_MAX / 2]);

impl LoadLocks {
    /// Waits until the key with `key_hash` may be loaded.
    pub async fn lock(&self, key_hash: u64) -> tokio::sync::MutexGuard<'_, ()> {
        let [.., high_byte] = key_hash.to_le_bytes();
        self.0.get(usize::from(high_byte) % self.0.len()).expect("the index is in range").lock().await
    }
}

/// Runs `work` on a thread that may block on disk I/O.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    join(tokio::task::spawn_blocking(work)).await
}

/// Waits for the result of `task`, and propagates its panic.
pub(super) async fn join<T>(task: tokio::task::JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// Maps a storage error to the reason reported to the requester of a write.
pub fn failure_reason(error: &StorageError) -> Reason {
    match error {
        StorageError::Full { .. } => Reason::LOCAL_DISK_FULL,
        _ => Reason::Storage,
    }
}
