//! Remembers which slots tombstone GC has scanned completely. After a restart, GC repeats its last pass over every
//! slot, in case that pass was interrupted. After a clean shutdown, the store can skip the passes that were not.

use std::collections::BTreeMap;

use super::PurgeStep;
use crate::key::Slot;
use crate::version::Hlc;

/// The state of the latest pass over each slot. Each map holds the GC watermark of the pass.
#[derive(Debug, Default)]
pub(super) struct PurgePasses {
    /// The passes in progress that have not skipped a key so far.
    running: BTreeMap<Slot, Hlc>,
    /// The passes that have ended without skipping a key.
    completed: BTreeMap<Slot, Hlc>,
    /// The passes that the previous process had completed, and that this process has not been asked to repeat yet.
    pub(super) restored: BTreeMap<Slot, Hlc>,
}

impl PurgePasses {
    /// Begins a pass over `slot`. Returns `false` if the previous process has already completed it.
    pub(super) fn begin(&mut self, slot: Slot, watermark: Hlc) -> bool {
        let is_needed = self.restored.remove(&slot) != Some(watermark);
        if is_needed { &mut self.running } else { &mut self.completed }.insert(slot, watermark);
        is_needed
    }

    /// Records a `step` of the pass over `slot`, which has used `watermark`.
    pub(super) fn record(&mut self, slot: Slot, watermark: Hlc, step: &PurgeStep) {
        if self.running.remove(&slot) == Some(watermark) && step.keys_skipped == 0 {
            if step.next.is_some() { &mut self.running } else { &mut self.completed }.insert(slot, watermark);
        }
    }

    /// The passes that the next process need not repeat.
    pub(super) fn save(&self) -> Vec<(Slot, Hlc)> {
        self.restored.iter().chain(&self.completed).map(|(slot, watermark)| (*slot, *watermark)).collect()
    }
}
