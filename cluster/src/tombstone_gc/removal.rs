//! Removes (purges) the rows of keys that are *dead* at the GC watermark, that is, keys that had been deleted
//! or had expired by then. A *pass* scans one slot for such keys. The passes run in *steps* of bounded size,
//! with pauses between the steps.

use std::time::Duration;

use gyre_storage::{Hlc, PurgeStep, Slot};

use super::api::GcEffect;
use super::{RETRY_DELAY, TombstoneGc};
use crate::time::MonoMicros;

/// Maximum number of keys per step.
const STEP_KEYS: usize = 256;
/// Maximum number of slots per step. A step covers many slots because most slots have few keys or none. With
/// a separate step for each slot, scheduling the steps would cost more than scanning the slots.
const STEP_SLOTS: usize = 256;
/// Pause after a step, as a multiple of the step's duration.
const PAUSE_FACTOR: u32 = 9;
/// Minimum pause after a pass that skipped *busy* keys: keys that were being written, or for which this node
/// held a hint.
const PAUSE_AFTER_BUSY: Duration = Duration::from_secs(1);

/// Progress of a pass over one slot. The pass removes the rows of the keys that are dead at `watermark`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pass {
    watermark: Hlc,
    /// The ring position at which to resume, or `None` to start at the beginning of the slot.
    from: Option<u64>,
    /// Whether the pass has skipped a busy key, in which case the pass must be repeated.
    is_partial: bool,
}

impl Pass {
    /// A new pass from the start of the slot.
    pub(super) fn new(watermark: Hlc) -> Pass {
        Pass { watermark, from: None, is_partial: false }
    }
}

/// State of row removal.
#[derive(Debug)]
pub(super) enum Removal {
    /// No step is running.
    Idle {
        /// The earliest start of the next step.
        until: MonoMicros,
    },
    /// A step is running.
    Running {
        /// The step's slots, each with its pass.
        slots: Vec<(Slot, Pass)>,
    },
}

impl TombstoneGc {
    /// Starts the next removal step, if one is due.
    pub(super) fn start_removal_step(&mut self, now: MonoMicros, effects: &mut Vec<GcEffect>) {
        self.status.slots_waiting = self.pending_passes.len();
        if !matches!(self.removal, Removal::Idle { until } if until <= now) {
            return;
        }
        // Start at the cursor and wrap around, so that low-numbered slots whose passes keep being repeated
        // cannot starve the slots after them.
        let in_order =
            self.pending_passes.range(self.cursor..).chain(self.pending_passes.range(..self.cursor));
        let slots: Vec<(Slot, Pass)> = in_order.map(|(&slot, &pass)| (slot, pass)).take(STEP_SLOTS).collect();
        if slots.is_empty() {
            return;
        }
        effects.push(GcEffect::Purge {
            slots: slots.iter().map(|&(slot, pass)| (slot, pass.from)).collect(),
            keys: STEP_KEYS,
        });
        self.removal = Removal::Running { slots };
    }

    /// Handles the result of a [`GcEffect::Purge`] step that ran for `elapsed`. `results` has one entry for
    /// each slot that the step reached, in order, or is `None` if the step failed.
    pub fn on_purged(&mut self, now: MonoMicros, elapsed: Duration, results: Option<Vec<PurgeStep>>) {
        let Removal::Running { slots } = &mut self.removal else { return };
        let slots = std::mem::take(slots);
        let Some(results) = results else {
            self.removal = Removal::Idle { until: now + RETRY_DELAY };
            return;
        };
        let mut pause = elapsed * PAUSE_FACTOR;
        for ((slot, pass), step) in slots.into_iter().zip(results) {
            if self.on_slot_purged(slot, pass, step) {
                pause = pause.max(PAUSE_AFTER_BUSY);
            }
        }
        self.removal = Removal::Idle { until: now + pause };
    }

    /// Records the result for one slot. Returns whether the slot needs another pass because busy keys were
    /// skipped.
    fn on_slot_purged(&mut self, slot: Slot, pass: Pass, step: PurgeStep) -> bool {
        self.cursor = slot;
        self.status.keys_examined += step.scanned as u64;
        self.status.keys_purged += step.keys as u64;
        self.status.rows_purged += step.rows as u64;
        if self.pending_passes.get(&slot) != Some(&pass) {
            // The watermark has advanced in the meantime, and a new pass has replaced this one.
            return false;
        }
        let is_partial = pass.is_partial || step.busy > 0;
        if step.next.is_some() {
            self.pending_passes.insert(slot, Pass { from: step.next, is_partial, ..pass });
            return false;
        }
        self.cursor = slot.saturating_add(1);
        if is_partial {
            self.pending_passes.insert(slot, Pass::new(pass.watermark));
        } else {
            self.pending_passes.remove(&slot);
            if let Some(state) = self.slot_states.get_mut(usize::from(slot)) {
                state.removed = pass.watermark;
            }
        }
        is_partial
    }
}
