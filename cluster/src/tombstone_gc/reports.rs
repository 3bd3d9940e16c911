//! Reports of a replica's GC progress in each slot. This module stores the reports of the other replicas, and
//! builds this node's own reports.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{SLOTS, Slot};

use super::message::{GcMessage, RangeReport, SlotReport};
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
    reports: Vec<RangeReport>,
    /// The sum of the `hidden` and `settled` watermarks of all slots in `ranges`. Comparing the sums of two
    /// reports shows whether any of those watermarks has advanced.
    checksum: u64,
    received_at: MonoMicros,
    /// A long report arrives in several messages, called parts. While a report is incomplete, this field
    /// holds the contents of the parts that have arrived so far.
    partial: Vec<RangeReport>,
    /// The sequence number of the report in `pending_ranges`.
    report_number: u64,
    /// The index of the part that must arrive next.
    next_part: u16,
}

/// The latest reports of all peers.
#[derive(Debug, Default)]
pub(super) struct PeerReports(BTreeMap<NodeId, PeerReport>);

impl PeerReports {
    /// Adds one part of a report from the peer `from`, received at `now`. Returns whether this part completes
    /// a report in which the peer's `hidden` or `settled` watermarks have advanced.
    pub(super) fn receive(&mut self, now: MonoMicros, from: NodeId, message: GcMessage) -> bool {
        let GcMessage { report_number, part, is_last, reports } = message;
        let peer_report = self.0.entry(from).or_default();
        if part == 0 {
            (peer_report.report_number, peer_report.next_part) = (report_number, 0);
            peer_report.partial.clear();
        }
        let is_in_order = peer_report
            .partial
            .last()
            .is_none_or(|last| reports.first().is_none_or(|next| last.last < next.first));
        if peer_report.report_number != report_number || peer_report.next_part != part || !is_in_order {
            return false;
        }
        peer_report.partial.extend(reports);
        peer_report.next_part = part.saturating_add(1);
        if !is_last {
            return false;
        }
        peer_report.reports = std::mem::take(&mut peer_report.partial);
        peer_report.received_at = now;
        let checksum = progress_checksum(&peer_report.reports);
        std::mem::replace(&mut peer_report.checksum, checksum) != checksum
    }

    /// The progress of `peer` in `slot`, if reported within [`REPORT_TTL`].
    pub(super) fn get(&self, now: MonoMicros, peer: NodeId, slot: Slot) -> Option<SlotReport> {
        let peer_report =
            self.0.get(&peer).filter(|peer_report| now.since(peer_report.received_at) <= REPORT_TTL)?;
        let index = peer_report.reports.partition_point(|report| report.last < slot);
        peer_report.reports.get(index).filter(|report| report.first <= slot).map(|report| report.progress)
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

fn progress_checksum(reports: &[RangeReport]) -> u64 {
    let checksum = |report: &RangeReport| {
        let slots = u64::from(report.last - report.first) + 1;
        report.progress.hidden.0.wrapping_add(report.progress.settled.0).wrapping_mul(slots)
    };
    reports.iter().map(checksum).fold(0, u64::wrapping_add)
}

/// Builds the report that `node` sends to each peer. A report covers the slots of which both `node` and the
/// peer are replicas. `progress` returns the progress of `node` in a given slot.
pub(super) fn build_reports(
    ring: &Ring,
    node: NodeId,
    progress: impl Fn(Slot) -> SlotReport,
) -> BTreeMap<NodeId, Vec<RangeReport>> {
    let mut by_peer: BTreeMap<NodeId, Vec<RangeReport>> = BTreeMap::new();
    for slot in (0..SLOTS).filter(|&slot| ring.is_replica(node, slot)) {
        let progress = progress(slot);
        for &peer in ring.replicas(slot).iter().filter(|&&peer| peer != node) {
            let reports = by_peer.entry(peer).or_default();
            match reports.last_mut() {
                Some(last) if last.last + 1 == slot && last.progress == progress => last.last = slot,
                _ => reports.push(RangeReport { first: slot, last: slot, progress }),
            }
        }
    }
    by_peer
}
