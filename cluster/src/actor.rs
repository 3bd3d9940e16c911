//! The actor ID under which a process writes its counter and sibling cells.
//!
//! Each new row of such a cell is computed from the cell's previous row. A node must therefore keep every
//! record that contains a cell written under the node's current actor ID, even if the node is not a replica
//! of that record's key (for example, because it wrote the cell as a fallback). However, such a record
//! delays tombstone GC for as long as the node keeps it. To be able to delete the record, the node *rotates*
//! its actor ID, that is, switches to a new ID without restarting. Later writes then start new cells, so they
//! no longer need the old record.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use gyre_storage::{ACTOR_ROTATION_STEP, Record};

/// The current actor ID of a process. All clones of an `Actor` share the same ID.
#[derive(Clone, Debug)]
pub struct Actor(Arc<AtomicU64>);

impl Actor {
    /// Starts with the ID `first_id`, which no earlier process may have used.
    #[must_use]
    pub fn new(first_id: u64) -> Actor {
        Actor(Arc::new(AtomicU64::new(first_id)))
    }

    /// The actor ID under which to write the next row.
    ///
    /// Call this method only after reading the record that the row is computed from. If the ID were obtained
    /// before the read, the node could rotate the ID and delete the record in between. The new row would then
    /// be written to the old ID's cell without building on that cell's previous row.
    #[must_use]
    pub fn current(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// The bits of the ID that identify the process. Rotation does not change them.
    #[must_use]
    pub fn process_bits(&self) -> u64 {
        self.current() % ACTOR_ROTATION_STEP
    }

    /// Switches to an unused ID. [`gyre_storage::is_same_process`] still recognizes the old and the new ID as
    /// IDs of the same process.
    pub fn rotate(&self) {
        self.0.fetch_add(ACTOR_ROTATION_STEP, Ordering::SeqCst);
    }
}

/// Whether `record` has a cell that was written under one of the caller's own actor IDs. `is_own_actor_id`
/// tells which IDs those are.
///
/// A counter cell is ignored if a `SET` or `DEL` has superseded it. An actor is considered to have a sibling
/// cell if it appears in the version vector of the record's siblings. That remains the case after another
/// cell has superseded the actor's cell, because the actor's next row is still computed from its old cell.
#[must_use]
pub fn has_own_cell(record: &Record, is_own_actor_id: impl Fn(u64) -> bool) -> bool {
    let has_counter = record.counters().any(|cell| is_own_actor_id(cell.actor) && cell.base >= record.base());
    has_counter
        || record.has_siblings()
            && record.sibling_state().set.version_vector().iter().any(|dot| is_own_actor_id(dot.actor))
}
