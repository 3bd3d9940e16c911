//! Removes (purges) the rows of keys that are *dead* at the GC watermark, that is, keys that had been deleted
//! or had expired by the watermark's timestamp. A *pass* scans one slot for such keys. The passes run in
//! *steps* of bounded size, with pauses between the steps.

use std::time::Duration;

use gyre_storage::{Hlc, PurgeStep, Slot};

use super::api::GcEffect;
use super::{RETRY_DELAY, TombstoneGc};
use crate::time::MonoMicros;

/// Maximum number of keys per step.
const KEYS_PER_STEP_MAX: usize = 256;
/// Maximum number of slots per step. A step covers many slots because most slots have few keys or none. With
/// a separate step for each slot, scheduling the steps would cost more than scanning the slots.
const SLOTS_PER_STEP_MAX: usize = 256;
/// Pause after a step, as a multiple of the step's duration.
const PAUSE_FACTOR: u32 = 9;
/// Minimum pause after a pass that skipped *busy* keys: keys that were being written, or for which this node
/// held a hint.
const PAUSE_AFTER_BUSY_KEYS: Duration = Duration::from_secs(1);

/// Progress of a pass over one slot. The pass removes the rows of the keys that are dead at `watermark`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RemovalPass {
    watermark: Hlc,
    /// The ring position at which to resume, or `None` to start at the beginning of the slot.
    resume_position: Option<u64>,
    /// Whether the pass has skipped a busy key, in which case the pass must be repeated.
    has_skipped_keys: bool,
}

impl RemovalPass {
    /// A new pass from the start of the slot.
    pub(super) fn new(watermark: Hlc) -> RemovalPass {
        RemovalPass { watermark, resume_position: None, has_skipped_keys: false }
    }
}

/// State of row removal.
#[derive(Debug)]
pub(super) enum RemovalState {
    /// No step is running.
    Idle {
        /// The earliest time at which the next step may start.
        next_step_at: MonoMicros,
    },
    /// A step is running.
    Running {
        /// The step's slots, each with its pass.
        passes: Vec<(Slot, RemovalPass)>,
    },
}

impl TombstoneGc {
    /// Starts the next removal step, if one is due.
    pub(super) fn start_removal_step(&mut self, now: MonoMicros, effects: &mut Vec<GcEffect>) {
        self.status.slots_to_purge = self.pending_passes.len();
        if !matches!(self.removal_state, RemovalState::Idle { next_step_at } if next_step_at <= now) {
            return;
        }
        // Start at the cursor and wrap around, so that low-numbered slots whose passes keep being repeated
        // cannot starve the slots after them.
        let passes_from_cursor = self
            .pending_passes
            .range(self.removal_cursor..)
            .chain(self.pending_passes.range(..self.removal_cursor));
        let passes: Vec<(Slot, RemovalPass)> =
            passes_from_cursor.map(|(&slot, &pass)| (slot, pass)).take(SLOTS_PER_STEP_MAX).collect();
        if passes.is_empty() {
            return;
        }
        effects.push(GcEffect::Purge {
            slots: passes.iter().map(|&(slot, pass)| (slot, pass.resume_position)).collect(),
            keys_max: KEYS_PER_STEP_MAX,
        });
        self.removal_state = RemovalState::Running { passes };
    }

    /// Handles the result of a [`GcEffect::Purge`] step that ran for `elapsed`. `results` has one entry for
    /// each slot that the step reached, in order, or is `None` if the step failed.
    pub fn on_purged(&mut self, now: MonoMicros, elapsed: Duration, results: Option<Vec<PurgeStep>>) {
        let RemovalState::Running { passes } = &mut self.removal_state else { return };
        let passes = std::mem::take(passes);
        let Some(results) = results else {
            self.removal_state = RemovalState::Idle { next_step_at: now + RETRY_DELAY };
            return;
        };
        let mut pause = elapsed * PAUSE_FACTOR;
        for ((slot, pass), result) in passes.into_iter().zip(results) {
            if self.on_slot_purged(slot, pass, result) {
                pause = pause.max(PAUSE_AFTER_BUSY_KEYS);
            }
        }
        self.removal_state = RemovalState::Idle { next_step_at: now + pause };
        if self.pending_passes.is_empty() {
            // The next watermark may have been waiting for this replica.
            self.next_report_at = self.next_report_at.min(now);
            self.request_check(now);
        }
    }

    /// Records the result for one slot. Returns whether the slot needs another pass because busy keys were
    /// skipped.
    fn on_slot_purged(&mut self, slot: Slot, pass: RemovalPass, result: PurgeStep) -> bool {
        self.removal_cursor = slot;
        self.status.keys_examined += result.keys_scanned as u64;
        self.status.keys_purged += result.keys_purged as u64;
        self.status.rows_purged += result.rows_purged as u64;
        if self.pending_passes.get(&slot) != Some(&pass) {
            // The watermark has advanced in the meantime, and a new pass has replaced this one.
            return false;
        }
        let has_skipped_keys = pass.has_skipped_keys || result.keys_skipped > 0;
        if result.next.is_some() {
            self.pending_passes
                .insert(slot, RemovalPass { resume_position: result.next, has_skipped_keys, ..pass });
            return false;
        }
        self.removal_cursor = slot.saturating_add(1);
        if has_skipped_keys {
            self.pending_passes.insert(slot, RemovalPass::new(pass.watermark));
        } else {
            self.pending_passes.remove(&slot);
            if let Some(state) = self.slot_states.get_mut(usize::from(slot)) {
                state.removed_up_to = pass.watermark;
            }
        }
        has_skipped_keys
    }
}
