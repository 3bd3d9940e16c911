//! Runs blocking storage calls outside the event loop.

use gyre_cluster::message::Reason;
use gyre_storage::StorageError;

/// Maximum number of blocking disk I/O threads per worker.
pub const DISK_THREADS_MAX: usize = 16;

/// Runs `work` on a thread that may block on disk I/O.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Maps a storage error to the reason reported to the requester of a write.
pub fn failure_reason(error: &StorageError) -> Reason {
    match error {
        StorageError::Full { .. } => Reason::LOCAL_DISK_FULL,
        _ => Reason::Storage,
    }
}
