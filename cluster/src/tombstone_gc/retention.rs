//! The *retention floor*: the timestamp of the oldest data that a node holds for other nodes. The GC
//! watermark must not pass the retention floor of any node, or delivering that data could resurrect deleted
//! keys.
//!
//! Such data takes three forms:
//!
//! - A *hint* names a key for which another node has missed rows.
//! - A *repair mark* on a slot says that other nodes have missed some of the slot's rows, and that no hint
//!   names the keys of those rows.
//! - *Orphaned rows* belong to a slot of which the node is not a replica, and have neither a hint nor a
//!   repair mark.
//!
//! Orphaned rows exist for one of two reasons. Either they were not deleted after their handoff, in which case
//! [`compute_floor`] deletes them. Or they were kept on purpose, because the key has a counter cell or
//! sibling cell of the node's current [`Actor`], and the node needs that cell to compute its next write to
//! the key. In that case `compute_floor` switches the node to a new actor ID. The node then no longer needs
//! the cell, and the next call of `compute_floor` can delete the rows.

use std::sync::atomic::AtomicBool;

use gyre_storage::{Hlc, Record, SLOTS, Slot, SlotRange, StorageError, Store};

use crate::actor::{Actor, has_own_cell};
use crate::node::NodeId;
use crate::ring::Ring;

/// The node whose retention floor is computed, and its actor ID.
#[derive(Clone, Debug)]
pub struct NodeAndActor {
    pub node: NodeId,
    /// The actor ID of the node's current process.
    pub actor: Actor,
}

/// Computes the retention floor of a node. The result is at most `clock`, which is the time of the node's
/// hybrid logical clock at the start of the call. The result is [`Hlc::ZERO`] while the node has a repair
/// mark on a slot of which it is not a replica, because the age of the missed rows is then unknown. Also
/// deletes orphaned rows older than `delete_before`. Once `is_canceled` is set, stops and returns [`Hlc::ZERO`].
///
/// This function scans all slots of which the node is not a replica, so call it on a thread that may block.
pub fn compute_floor(
    store: &Store,
    ring: &Ring,
    local: &NodeAndActor,
    clock: Hlc,
    delete_before: Hlc,
    is_canceled: &AtomicBool,
) -> Result<Hlc, StorageError> {
    let is_non_replica_slot = |slot: Slot| !ring.is_replica(local.node, slot);
    if store.repair_marks()?.iter().any(|&(slot, _)| is_non_replica_slot(slot)) {
        return Ok(Hlc::ZERO);
    }
    let mut oldest_timestamp =
        store.hint_stats().iter().map(|stats| stats.oldest_missed_hlc).fold(clock, Hlc::min);
    let (actor, mut has_record_needed_by_actor) = (local.actor.current(), false);
    let mut may_delete = |record: &Record| {
        let is_old = record.newest_version().hlc < delete_before;
        let is_needed_by_actor = is_old && has_own_cell(record, |cell_actor| cell_actor == actor);
        has_record_needed_by_actor |= is_needed_by_actor;
        is_old && !is_needed_by_actor
    };
    let mut slot = 0;
    while slot < SLOTS {
        let end = (slot..SLOTS)
            .find(|&later_slot| is_non_replica_slot(later_slot) != is_non_replica_slot(slot))
            .unwrap_or(SLOTS);
        if is_non_replica_slot(slot) {
            let range = SlotRange { first: slot, last: end - 1 }.prefixes();
            oldest_timestamp =
                oldest_timestamp.min(store.delete_orphaned_rows(range, is_canceled, &mut may_delete)?);
        }
        slot = end;
    }
    if has_record_needed_by_actor {
        local.actor.rotate();
    }
    Ok(oldest_timestamp)
}
