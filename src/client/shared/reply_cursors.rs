//! The unsent parts of the long replies that this node is producing, for its own clients or those of other nodes.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use gyre_commands::{LongReply, PIECE_BYTES};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// A cursor that is not used for this long is dropped, because its snapshot keeps obsolete pages from being deleted.
pub const CURSOR_IDLE_TIME_MAX: Duration = Duration::from_secs(60);

/// The size of one piece of each open reply together, unless the pieces would be shorter than [`PIECE_BYTES_MIN`].
const ALL_PIECES_BYTES: usize = 1 << 20;
const PIECE_BYTES_MIN: usize = 16 << 10;

/// The open cursors. Clones share them.
#[derive(Clone, Default)]
pub struct ReplyCursors {
    /// The cursors between two pieces, by ID, each with its expiry timer.
    idle: Arc<Mutex<HashMap<NonZeroU64, (LongReply, AbortHandle)>>>,
    /// Has one weak reference for each piece that is being produced.
    pieces_in_progress: Arc<()>,
}

impl ReplyCursors {
    /// Returns the size in bytes of a new piece, and a guard to hold while it is produced. Every client buffers two
    /// pieces, so they shrink as the number of long replies grows.
    pub fn begin_piece(&self) -> (usize, Weak<()>) {
        let guard = Arc::downgrade(&self.pieces_in_progress);
        let reply_count = Arc::weak_count(&self.pieces_in_progress) + self.idle.lock().len();
        ((ALL_PIECES_BYTES / reply_count).clamp(PIECE_BYTES_MIN, PIECE_BYTES), guard)
    }

    /// Stores `cursor`, and returns its ID. IDs are random, so that they are not reused after a restart.
    pub fn insert(&self, cursor: LongReply) -> NonZeroU64 {
        self.insert_until(cursor, std::future::ready(()))
    }

    /// Like [`ReplyCursors::insert`], but the cursor does not count as idle as long as the returned guard exists.
    pub fn insert_uncommitted(&self, cursor: LongReply) -> (NonZeroU64, UncommittedCursor) {
        let (sender, dropped) = oneshot::channel();
        let id = self.insert_until(cursor, dropped);
        (id, UncommittedCursor { cursors: self.clone(), id: Some(id), _keepalive: sender })
    }

    fn insert_until(&self, cursor: LongReply, idle_start: impl Future + 'static) -> NonZeroU64 {
        let (id, cursors) = (rand::random(), Arc::clone(&self.idle));
        let timer = tokio::task::spawn_local(async move {
            idle_start.await;
            tokio::time::sleep(CURSOR_IDLE_TIME_MAX).await;
            cursors.lock().remove(&id);
        });
        self.idle.lock().insert(id, (cursor, timer.abort_handle()));
        id
    }

    /// Removes and returns the cursor `id`, unless it has expired.
    pub fn take(&self, id: NonZeroU64) -> Option<LongReply> {
        let (cursor, timer) = self.idle.lock().remove(&id)?;
        timer.abort();
        Some(cursor)
    }
}

/// Closes a cursor of a transaction's attempt, unless that attempt commits.
pub struct UncommittedCursor {
    cursors: ReplyCursors,
    _keepalive: oneshot::Sender<()>,
    /// `None` once the attempt has committed.
    pub id: Option<NonZeroU64>,
}

impl Drop for UncommittedCursor {
    fn drop(&mut self) {
        self.id.and_then(|id| self.cursors.take(id));
    }
}
