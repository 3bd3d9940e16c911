//! The *retention floor*: the timestamp of the oldest data that a node holds for other nodes. Tombstone GC
//! must not pass it on any node, or delivering that data could resurrect deleted keys.
//!
//! Such data takes three forms. A hint names a key for which another node missed rows. A repair mark says
//! that other nodes missed rows that no hint names. *Orphaned rows* belong to slots that the node does not
//! replicate, and have neither a hint nor a mark. They remain either because they could not be deleted at the
//! time, in which case this module deletes them, or because the node's own actor depends on them, in which
//! case it rotates the [`Actor`] and deletes them in the next pass.

use gyre_storage::{Hlc, KeyRef, Record, SLOTS, Slot, StorageError, Store};

use crate::actor::{Actor, has_own_cell};
use crate::node::NodeId;
use crate::ring::Ring;

/// Page limits of the scan, in keys and bytes.
const PAGE_KEYS: usize = 256;
const PAGE_BYTES: usize = 256 << 10;
/// Number of bits below the slot in a position prefix.
const SLOT_SHIFT: u32 = 18;

/// The node whose retention floor is computed.
#[derive(Clone, Debug)]
pub struct Keeper {
    pub node: NodeId,
    /// The actor id of its current process.
    pub actor: Actor,
}

/// Computes the retention floor of `holder`. The result is at most `clock`, the node's hybrid logical clock
/// at the start of the call, and is [`Hlc::ZERO`] while the node holds data of unknown age. Also deletes
/// orphaned rows older than `delete_before`.
///
/// Scans all slots that the node does not replicate, so call it on a thread that may block.
pub fn floor(
    store: &Store,
    ring: &Ring,
    keeper: &Keeper,
    clock: Hlc,
    forget_before: Hlc,
) -> Result<Hlc, StorageError> {
    let is_foreign = |slot: Slot| !ring.is_replica(keeper.node, slot);
    if store.marked_slots()?.iter().any(|&(slot, _)| is_foreign(slot)) {
        return Ok(Hlc::ZERO);
    }
    let mut floor = store.hint_stats().iter().map(|stats| stats.oldest).fold(clock, Hlc::min);
    let (actor, mut pins_old_record) = (keeper.actor.current(), false);
    let mut may_delete = |record: &Record| {
        let is_old = record.newest_version().hlc < forget_before;
        let is_pinned = is_old && has_own_cell(record, |other| other == actor);
        pins_old_record |= is_pinned;
        is_old && !is_pinned
    };
    let mut slot = 0;
    while slot < SLOTS {
        let end = (slot..SLOTS).find(|&at| is_foreign(at) != is_foreign(slot)).unwrap_or(SLOTS);
        if is_foreign(slot) {
            floor = floor.min(leftovers(store, slot..end, &mut may_delete)?);
        }
        slot = end;
    }
    if pins_old_record {
        keeper.actor.rotate();
    }
    Ok(floor)
}

/// Deletes the old orphaned rows in `slots`, and returns the timestamp of the oldest remaining row.
fn leftovers(
    store: &Store,
    slots: std::ops::Range<Slot>,
    may_delete: &mut impl FnMut(&Record) -> bool,
) -> Result<Hlc, StorageError> {
    let (mut from, end) = (u64::from(slots.start) << SLOT_SHIFT, u64::from(slots.end) << SLOT_SHIFT);
    let mut floor = Hlc(u64::MAX);
    loop {
        let page = store.scan(None, from, end, PAGE_KEYS, PAGE_BYTES, false)?;
        for (db, name, record) in &page.entries {
            let key = KeyRef::new(*db, name);
            let is_gone = may_delete(record) && store.forget(key, record)?;
            if !is_gone {
                floor = record.rows(key).map(|row| row.version.hlc).fold(floor, Hlc::min);
            }
        }
        match page.next {
            Some(next) => from = next,
            None => return Ok(floor),
        }
    }
}
