//! GC watermarks: the timestamp up to which each slot's tombstones can be garbage collected.
//!
//! A tombstone must stay until every replica has it, or the deleted value can be resurrected. A slot's
//! watermark is a timestamp such that all its replicas are known to have every row up to that time
//! ([`GcWatermark::hidden`]). A key is *dead* at the watermark if it was deleted or had expired by then
//! ([`Record::is_dead_at`](crate::Record::is_dead_at)). Such a key is eventually treated as if it had never
//! existed. Replicas learn of a new watermark at different times, so the watermark takes effect in three
//! phases, each with its own timestamp. Each phase begins only after all replicas have completed the previous
//! one:
//!
//! 1. `hidden`: Merkle trees omit dead keys, and reads report them as absent. However, another replica may
//!    not have reached this phase yet. That replica still sees a dead key's tombstone, and would discard a
//!    counter cell whose *base* (the register row on top of which the increments apply) is older than that
//!    tombstone. So an increment of a dead key still writes a new register row as the base of its counter
//!    cell, just as an increment of an expired key does.
//! 2. `confirmed`: all replicas now hide the dead keys, so an increment can treat a dead key as a new key. It
//!    writes only a counter cell, and no register row.
//! 3. `purgeable`: no node can still write a counter cell that is based on the register row of a dead key,
//!    and a further anti-entropy session has confirmed that all replicas have the counter cells written
//!    earlier. The dead keys' rows may now be removed ([`Store::purge`](crate::Store::purge)).
//!
//! ```text
//! "storage.purge.NNNNN" (slot) = hidden u64 BE | confirmed u64 BE | purged u64 BE   (`meta` column family)
//! ```

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::batch::Batch;
use crate::engine::{Engine, read_slot_metadata};
use crate::error::StorageError;
use crate::key::{SLOTS, Slot};
use crate::version::Hlc;

const META_NAME_PREFIX: &str = "storage.purge.";

/// A slot's GC watermark, with one timestamp for each of the three phases described in the
/// module documentation. The timestamps never decrease, and `purgeable <= confirmed <= hidden` always
/// holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcWatermark {
    /// Keys that are dead at this timestamp are hidden from reads and omitted from Merkle trees.
    pub hidden: Hlc,
    /// Increments treat keys that are dead at this timestamp as new keys.
    pub confirmed: Hlc,
    /// The rows of keys that are dead at this timestamp may be removed.
    pub purgeable: Hlc,
}

impl GcWatermark {
    /// Merges `self` with `other`. For each phase, the result has the greater of the two watermarks'
    /// timestamps, capped at the timestamp of the preceding phase.
    fn merge(self, other: GcWatermark) -> GcWatermark {
        let hidden = self.hidden.max(other.hidden);
        let confirmed = self.confirmed.max(other.confirmed).min(hidden);
        GcWatermark { hidden, confirmed, purgeable: self.purgeable.max(other.purgeable).min(confirmed) }
    }

    fn encode(self) -> [u8; 24] {
        let mut out = [0; 24];
        for (field, hlc) in
            out.as_chunks_mut().0.iter_mut().zip([self.hidden, self.confirmed, self.purgeable])
        {
            *field = hlc.0.to_be_bytes();
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<GcWatermark> {
        let ([hidden, confirmed, purged], []) = bytes.as_chunks::<8>() else { return None };
        let hlc = |bytes: &[u8; 8]| Hlc(u64::from_be_bytes(*bytes));
        Some(GcWatermark { hidden: hlc(hidden), confirmed: hlc(confirmed), purgeable: hlc(purged) })
    }
}

/// The GC watermark of every slot; empty while no slot has one.
#[derive(Debug, Default)]
pub(crate) struct GcWatermarks(ArcSwap<Vec<GcWatermark>>);

impl GcWatermarks {
    /// Loads the watermarks from `engine`.
    pub(crate) fn open(engine: &dyn Engine) -> Result<GcWatermarks, StorageError> {
        let stored =
            read_slot_metadata(engine, META_NAME_PREFIX, GcWatermark::decode, "malformed GC watermark")?;
        let mut watermarks = Vec::new();
        stored.into_iter().for_each(|(slot, watermark)| set_watermark(&mut watermarks, slot, watermark));
        Ok(GcWatermarks(ArcSwap::from_pointee(watermarks)))
    }

    pub(crate) fn for_slot(&self, slot: Slot) -> GcWatermark {
        self.0.load().get(usize::from(slot)).copied().unwrap_or_default()
    }

    /// All watermarks, indexed by slot; empty if no slot has a watermark.
    pub(crate) fn all(&self) -> Arc<Vec<GcWatermark>> {
        self.0.load_full()
    }

    /// Replaces the watermarks with `merged`, the result of [`GcWatermarks::merged_with`].
    pub(crate) fn install(&self, merged: Vec<GcWatermark>) {
        self.0.store(Arc::new(merged));
    }

    /// Merges `new_watermarks` with the current watermarks, and adds a metadata record to `batch` for each
    /// watermark that advances. Returns the merged watermarks and the slots whose Merkle trees must be
    /// rehashed because their `hidden` timestamp advanced. Returns `None` if nothing advanced.
    pub(crate) fn merged_with(
        &self,
        new_watermarks: &[(Slot, GcWatermark)],
        batch: &mut Batch,
    ) -> Option<(Vec<GcWatermark>, Vec<Slot>)> {
        let mut watermarks = self.all().to_vec();
        let mut slots_to_rehash = Vec::new();
        for (slot, watermark) in new_watermarks.iter().filter(|(slot, _)| *slot < SLOTS) {
            let current = watermarks.get(usize::from(*slot)).copied().unwrap_or_default();
            let updated = current.merge(*watermark);
            if updated != current {
                set_watermark(&mut watermarks, *slot, updated);
                batch.put_meta(&meta_name(*slot), &updated.encode());
            }
            if updated.hidden > current.hidden {
                slots_to_rehash.push(*slot);
            }
        }
        (!batch.is_empty()).then_some((watermarks, slots_to_rehash))
    }
}

fn set_watermark(watermarks: &mut Vec<GcWatermark>, slot: Slot, watermark: GcWatermark) {
    if watermarks.is_empty() {
        watermarks.resize(usize::from(SLOTS), GcWatermark::default());
    }
    if let Some(entry) = watermarks.get_mut(usize::from(slot)) {
        *entry = watermark;
    }
}

fn meta_name(slot: Slot) -> String {
    format!("{META_NAME_PREFIX}{slot:05}")
}
