//! Reports of a replica's tombstone GC progress in each slot. This module stores the reports of the other
//! replicas, and builds this node's own reports.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::Slot;

use super::message::{GcMessage, RangeGcProgress, SlotGcProgress};
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;

/// How long a report stays valid. If the sender loses data and restarts, its last report overstates its
/// progress. A short validity period makes it unlikely that such a report is still in use after the restart.
pub(super) const REPORT_TTL: Duration = Duration::from_secs(100);

/// The latest report of one peer.
#[derive(Debug, Default)]
struct PeerReport {
    /// The contents of the last complete report, sorted by slot.
    ranges: Vec<RangeGcProgress>,
    /// The sum of the `hidden` and `settled` watermarks of all slots in `ranges`. Comparing the sums of two
    /// reports shows whether any of those watermarks has advanced.
    watermark_sum: u64,
    received_at: MonoMicros,
    /// A long report arrives in several messages, called parts. While a report is incomplete, this field
    /// holds the contents of the parts that have arrived so far.
    pending_ranges: Vec<RangeGcProgress>,
    /// The sequence number of the report in `pending_ranges`.
    pending_report_number: u64,
    /// The index of the part that must arrive next.
    next_part_index: u16,
}

/// The latest reports of all peers.
#[derive(Debug, Default)]
pub(super) struct PeerReports(BTreeMap<NodeId, PeerReport>);

impl PeerReports {
    /// Adds one part of a report from the peer `from`, received at `now`. Returns whether this part completes
    /// a report in which the peer's `hidden` or `settled` watermarks have advanced.
    pub(super) fn receive(&mut self, now: MonoMicros, from: NodeId, message: GcMessage) -> bool {
        let GcMessage { report_number, part_index, is_last, ranges } = message;
        let peer_report = self.0.entry(from).or_default();
        if part_index == 0 {
            (peer_report.pending_report_number, peer_report.next_part_index) = (report_number, 0);
            peer_report.pending_ranges.clear();
        }
        let is_in_order = peer_report
            .pending_ranges
            .last()
            .is_none_or(|previous| ranges.first().is_none_or(|next| previous.last_slot < next.first_slot));
        if peer_report.pending_report_number != report_number
            || peer_report.next_part_index != part_index
            || !is_in_order
        {
            return false;
        }
        peer_report.pending_ranges.extend(ranges);
        peer_report.next_part_index = part_index.saturating_add(1);
        if !is_last {
            return false;
        }
        peer_report.ranges = std::mem::take(&mut peer_report.pending_ranges);
        peer_report.received_at = now;
        let watermark_sum = sum_watermarks(&peer_report.ranges);
        std::mem::replace(&mut peer_report.watermark_sum, watermark_sum) != watermark_sum
    }

    /// The progress of `peer` in `slot`, if reported within [`REPORT_TTL`].
    pub(super) fn get(&self, now: MonoMicros, peer: NodeId, slot: Slot) -> Option<SlotGcProgress> {
        let peer_report =
            self.0.get(&peer).filter(|peer_report| now.since(peer_report.received_at) <= REPORT_TTL)?;
        let index = peer_report.ranges.partition_point(|range| range.last_slot < slot);
        peer_report.ranges.get(index).filter(|range| range.first_slot <= slot).map(|range| range.progress)
    }

    /// The last slot up to which `peer` has reported the same as for `slot`; `None` if it has reported nothing from there on.
    pub(super) fn range_end(&self, peer: NodeId, slot: Slot) -> Option<Slot> {
        let ranges = &self.0.get(&peer)?.ranges;
        let range = ranges.get(ranges.partition_point(|range| range.last_slot < slot))?;
        Some(if range.first_slot <= slot { range.last_slot } else { range.first_slot - 1 })
    }

    /// Discards the report of `peer`.
    pub(super) fn remove(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    /// Discards the reports of nodes that are not in `ring`.
    pub(super) fn retain_members(&mut self, ring: &Ring) {
        self.0.retain(|&peer, _| ring.contains(peer));
    }
}

fn sum_watermarks(ranges: &[RangeGcProgress]) -> u64 {
    let watermark_sum = |range: &RangeGcProgress| {
        let slots = u64::from(range.last_slot - range.first_slot) + 1;
        range.progress.hidden.0.wrapping_add(range.progress.settled.0).wrapping_mul(slots)
    };
    ranges.iter().map(watermark_sum).fold(0, u64::wrapping_add)
}

/// Builds the report that `node` sends to each peer. A report covers the slots of which both `node` and the
/// peer are replicas. `progress` returns the progress of `node` in a given slot.
pub(super) fn build_reports(
    ring: &Ring,
    node: NodeId,
    progress: impl Fn(Slot) -> SlotGcProgress,
) -> BTreeMap<NodeId, Vec<RangeGcProgress>> {
    let mut reports_by_peer: BTreeMap<NodeId, Vec<RangeGcProgress>> = BTreeMap::new();
    for slot_range in ring.ranges().filter(|slot_range| slot_range.replicas.contains(&node)) {
        let mut ranges = Vec::new();
        for slot in slot_range.slots().iter() {
            push_range(
                &mut ranges,
                RangeGcProgress { first_slot: slot, last_slot: slot, progress: progress(slot) },
            );
        }
        for &peer in slot_range.replicas.iter().filter(|&&peer| peer != node) {
            let report = reports_by_peer.entry(peer).or_default();
            ranges.iter().for_each(|range| push_range(report, *range));
        }
    }
    reports_by_peer
}

/// Appends `next` to `ranges`, or extends the last range if it is adjacent and has the same progress.
fn push_range(ranges: &mut Vec<RangeGcProgress>, next: RangeGcProgress) {
    match ranges.last_mut() {
        Some(last) if last.last_slot + 1 == next.first_slot && last.progress == next.progress => {
            last.last_slot = next.last_slot;
        }
        _ => ranges.push(next),
    }
}
