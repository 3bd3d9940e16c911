//! The actor ID under which a process writes its counter and sibling cells.
//!
//! Each new row of such a cell is computed from the cell's previous row. A node must therefore keep every
//! record that has a cell of its current actor, even if the node is not a replica of that key. A record that
//! is kept outside its replicas delays tombstone GC. To be able to delete the record, the node *rotates* its
//! actor ID, that is, switches to a new ID without restarting. Later writes then start new cells, so the
//! record is no longer needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use gyre_storage::{ACTOR_ROTATION, Record};

/// The current actor ID of a process. Clones share it.
#[derive(Clone, Debug)]
pub struct Actor(Arc<AtomicU64>);

impl Actor {
    /// Starts with the ID `first`, which no earlier process may have used.
    #[must_use]
    pub fn new(first: u64) -> Actor {
        Actor(Arc::new(AtomicU64::new(first)))
    }

    /// The ID for the next row. Call it after reading the record that the row is computed from. An ID
    /// obtained earlier might have been rotated in the meantime, and the record with that ID's cell deleted.
    #[must_use]
    pub fn current(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// The bits of the ID that identify the process. Rotation does not change them.
    #[must_use]
    pub fn process(&self) -> u64 {
        self.current() % ACTOR_ROTATION
    }

    /// Switches to an unused ID. [`gyre_storage::is_same_process`] returns true for the old ID and the new
    /// ID.
    pub fn rotate(&self) {
        self.0.fetch_add(ACTOR_ROTATION, Ordering::SeqCst);
    }
}

/// Whether `record` has a cell of an actor for which `is_own` returns true. That is either a counter cell
/// that no `SET` or `DEL` has superseded, or an entry in the version vector of the record's siblings.
///
/// A sibling cell counts even if another cell supersedes it, because its actor's next row is still computed
/// from it.
#[must_use]
pub fn has_own_cell(record: &Record, is_own: impl Fn(u64) -> bool) -> bool {
    let has_counter = record.counters().any(|cell| is_own(cell.actor) && cell.base >= record.base());
    has_counter
        || record.has_siblings() && record.sibling_state().set.seen().iter().any(|dot| is_own(dot.actor))
}
