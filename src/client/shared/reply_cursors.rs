//! The unsent parts of the long replies that this node is producing, for its own clients or those of other nodes.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use gyre_commands::RangeReply;
use gyre_protocol::Resp;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// A cursor that is not used for this long is dropped, because its snapshot keeps obsolete pages from being deleted.
pub const CURSOR_IDLE_TIME_MAX: Duration = Duration::from_secs(60);

/// The rest of a reply, and the protocol version of its client.
pub type ReplyCursor = (RangeReply, Resp);

/// The open cursors by ID, each with its expiry timer. A client connection has at most one.
#[derive(Default)]
pub struct ReplyCursors(Arc<Mutex<HashMap<NonZeroU64, (ReplyCursor, AbortHandle)>>>);

impl ReplyCursors {
    /// Stores `cursor`, and returns its ID. IDs are random, so that they are not reused after a restart.
    pub fn insert(&self, cursor: ReplyCursor) -> NonZeroU64 {
        let (id, cursors) = (rand::random(), Arc::clone(&self.0));
        let timer = tokio::task::spawn_local(async move {
            tokio::time::sleep(CURSOR_IDLE_TIME_MAX).await;
            cursors.lock().remove(&id);
        });
        self.0.lock().insert(id, (cursor, timer.abort_handle()));
        id
    }

    /// Removes and returns the cursor `id`, unless it has expired.
    pub fn take(&self, id: NonZeroU64) -> Option<ReplyCursor> {
        let (cursor, timer) = self.0.lock().remove(&id)?;
        timer.abort();
        Some(cursor)
    }
}
