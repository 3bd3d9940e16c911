//! Drives eviction, which keeps the data within its size limit ([`crate::evict`]).
//!
//! A key's primary decides whether to evict the key, so it needs to know how often the key is read. A read
//! does not always reach the primary, so the other replicas send the primary their *access counts* (how often
//! they have read each key) in a [`Message::KeyUsage`]. Each entry of that message is a key's hash (`u64`),
//! followed by the number of recent reads of that key (`u16`). A lost message is not resent, because the loss
//! only makes the choice of keys to evict less accurate.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{AccessReport, MeasuredPage, SLOTS, StorageError};

use super::timers::Task;
use super::{Control, ControlContext, ControlEffect, StorageJob, ok_or_log, send};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::{Malformed, Reader};

/// Interval at which this task checks how many bytes the store has written, and sends access counts to the
/// primaries.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks while no data size limit is set.
const CHECK_INTERVAL_IDLE: Duration = Duration::from_secs(1);

impl Control {
    /// Advances eviction, and returns the time at which it should next run.
    pub(super) fn run_eviction(&mut self, context: &ControlContext) -> MonoMicros {
        let limit = context.settings.data_limit;
        if limit.bytes > 0 && limit.policy.needs_access_tracking() {
            self.store.access_stats().enable(context.now.wall, limit.access_tracking_bytes);
            self.send_access_counts();
        } else {
            self.store.access_stats().disable();
        }
        if self.clock.is_trusted() {
            let mut evictor = std::mem::take(&mut self.evictor);
            let primary_slots =
                || (0..SLOTS).filter(|slot| self.primary_of(*slot) == Some(self.options.node)).collect();
            let request = evictor.step(context.now, limit, self.store.bytes_written(), primary_slots);
            self.effects.extend(request.map(|request| ControlEffect::Job(StorageJob::Measure(request))));
            self.evictor = evictor;
        }
        context.now.mono + if limit.bytes > 0 { CHECK_INTERVAL } else { CHECK_INTERVAL_IDLE }
    }

    /// Handles a page (one batch) of keys whose sizes the store has measured, and evicts the keys that the
    /// evictor selects.
    pub(super) fn on_page_read(
        &mut self,
        context: &ControlContext,
        page: Result<MeasuredPage, StorageError>,
    ) {
        let page = ok_or_log(page, "measure key sizes for max-data", &mut self.effects);
        let keys_to_evict = self.evictor.on_page_read(context.now.mono, context.settings.data_limit, page);
        self.effects.extend((!keys_to_evict.is_empty()).then_some(ControlEffect::Evict(keys_to_evict)));
        self.timers.schedule(Task::Evict, context.now.mono);
    }

    fn send_access_counts(&mut self) {
        let mut messages_by_primary = BTreeMap::<NodeId, Vec<u8>>::new();
        for (slot, AccessReport { hash, reads }) in self.store.access_stats().take_reports() {
            if let Some(primary) = self.primary_of(slot).filter(|primary| *primary != self.options.node) {
                messages_by_primary
                    .entry(primary)
                    .or_default()
                    .extend(hash.to_le_bytes().into_iter().chain(reads.to_le_bytes()));
            }
        }
        self.effects.extend(
            messages_by_primary.iter().map(|(primary, bytes)| send(*primary, &Message::KeyUsage { bytes })),
        );
    }

    /// Handles a [`Message::KeyUsage`]: adds another replica's access counts to this node's statistics.
    pub(super) fn on_access_counts(&self, bytes: &[u8]) -> Result<(), Malformed> {
        let mut reader = Reader::new(bytes);
        // Read entries until the message is exhausted: `Reader::expect_end` returns an error as long as
        // unread bytes remain.
        while reader.expect_end().is_err() {
            self.store
                .access_stats()
                .apply_report(AccessReport { hash: reader.u64()?, reads: reader.u16()? });
        }
        Ok(())
    }
}
