//! Per-slot GC progress reports: stores those of the other replicas, and builds this node's own.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{SLOTS, Slot};

use super::message::{PurgeMessage, Report, SlotReport};
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;

/// How long a report stays valid: short enough that its sender is unlikely to have restarted with less data.
pub(super) const TTL: Duration = Duration::from_secs(100);

/// The latest report of one peer.
#[derive(Debug, Default)]
struct Said {
    /// Sorted by slot.
    reports: Vec<Report>,
    /// A sum of its `hidden` and `settled` watermarks, which changes whenever one of them advances.
    progress: u64,
    at: MonoMicros,
    /// The parts received so far of an incomplete report, and its number.
    partial: Vec<Report>,
    number: u64,
    next_part: u16,
}

/// The latest reports of all peers.
#[derive(Debug, Default)]
pub(super) struct Statements(BTreeMap<NodeId, Said>);

impl Statements {
    /// Adds one part of a report by `from`, received at `now`. Returns whether it completes a report in which
    /// the peer's `hidden` or `settled` watermarks have advanced.
    pub(super) fn take(&mut self, now: MonoMicros, from: NodeId, message: PurgeMessage) -> bool {
        let PurgeMessage { number, part, is_last, reports } = message;
        let said = self.0.entry(from).or_default();
        if part == 0 {
            (said.number, said.next_part) = (number, 0);
            said.partial.clear();
        }
        let follows =
            said.partial.last().is_none_or(|last| reports.first().is_none_or(|next| last.last < next.first));
        if said.number != number || said.next_part != part || !follows {
            return false;
        }
        said.partial.extend(reports);
        said.next_part = part.saturating_add(1);
        if !is_last {
            return false;
        }
        said.reports = std::mem::take(&mut said.partial);
        said.at = now;
        let progress = progress(&said.reports);
        std::mem::replace(&mut said.progress, progress) != progress
    }

    /// The progress of `peer` in `slot`, if reported within [`TTL`].
    pub(super) fn of(&self, now: MonoMicros, peer: NodeId, slot: Slot) -> Option<SlotReport> {
        let said = self.0.get(&peer).filter(|said| now.since(said.at) <= TTL)?;
        let at = said.reports.partition_point(|report| report.last < slot);
        said.reports.get(at).filter(|report| report.first <= slot).map(|report| report.reached)
    }

    /// Discards the report of `peer`.
    pub(super) fn forget(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    /// Discards the reports of nodes that are not in `ring`.
    pub(super) fn keep_members(&mut self, ring: &Ring) {
        self.0.retain(|&peer, _| ring.contains(peer));
    }
}

fn progress(reports: &[Report]) -> u64 {
    let of = |report: &Report| {
        let slots = u64::from(report.last - report.first) + 1;
        report.reached.hidden.0.wrapping_add(report.reached.settled.0).wrapping_mul(slots)
    };
    reports.iter().map(of).fold(0, u64::wrapping_add)
}

/// Builds the report of `node` for each peer: its `progress` in the slots that both replicate.
pub(super) fn reports(
    ring: &Ring,
    node: NodeId,
    reached: impl Fn(Slot) -> SlotReport,
) -> BTreeMap<NodeId, Vec<Report>> {
    let mut to: BTreeMap<NodeId, Vec<Report>> = BTreeMap::new();
    for slot in (0..SLOTS).filter(|&slot| ring.is_replica(node, slot)) {
        let reached = reached(slot);
        for &peer in ring.replicas(slot).iter().filter(|&&peer| peer != node) {
            let reports = to.entry(peer).or_default();
            match reports.last_mut() {
                Some(last) if last.last + 1 == slot && last.reached == reached => last.last = slot,
                _ => reports.push(Report { first: slot, last: slot, reached }),
            }
        }
    }
    to
}
