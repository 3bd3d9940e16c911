//! The actor ID under which a process writes its counter and sibling cells.
//!
//! Each row of such a cell is computed from the previous one, so a node keeps every record that has a cell of
//! its current actor, even for a key that it does not own. Such a record delays tombstone GC. To release the
//! record, the node rotates the ID: later writes start new cells, and the record is no longer needed.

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

    /// The ID for the next row. Call it after reading the record that the row is computed from.
    #[must_use]
    pub fn current(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// The part of the ID that identifies the process, which rotation preserves.
    #[must_use]
    pub fn process(&self) -> u64 {
        self.current() % ACTOR_ROTATION
    }

    /// Switches to an unused ID. [`gyre_storage::is_same_process`] holds for the old and the new one.
    pub fn rotate(&self) {
        self.0.fetch_add(ACTOR_ROTATION, Ordering::SeqCst);
    }
}

/// Whether `record` has a live counter cell, or a sibling version vector entry, of an actor for which
/// `is_own` holds.
///
/// A sibling cell counts even if another cell supersedes it, because its actor's next row is still computed
/// from it.
#[must_use]
pub fn has_own_cell(record: &Record, is_own: impl Fn(u64) -> bool) -> bool {
    let has_counter = record.counters().any(|cell| is_own(cell.actor) && cell.base >= record.base());
    has_counter
        || record.has_siblings() && record.sibling_state().set.seen().iter().any(|dot| is_own(dot.actor))
}
