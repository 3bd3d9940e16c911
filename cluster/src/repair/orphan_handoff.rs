//! Handoff of orphaned rows. A slot can be marked for repair on a node that is not one of the slot's
//! replicas. The rows that the node holds in that slot are then *orphaned*, and the node must pass them on to
//! the replicas.
//!
//! Such a mark arises in two cases: the node acted as a fallback for replicas that were down, but had no
//! space to store a hint; or it coordinated a write that a replica missed, and no node was available to hold
//! the hint. The rows that the node holds in such a slot may then exist nowhere else, and the replicas of the
//! slot may differ from each other.
//!
//! The node sends all of its records in these slots to every replica, which stores the rows that it lacks.
//! The node deletes its own copy of a record once all replicas have stored it. Finally it asks every replica
//! to mark the slots for repair, so that the replicas run anti-entropy with each other even if this node
//! fails, and then clears its own marks.
//!
//! The handoff starts once all replicas of a slot are up. It does not wait for expired members, which have
//! been down for longer than `tombstone-grace`, because they will rejoin with an empty store and get the rows
//! from the other replicas.
//!
//! As in [hinted handoff](crate::hints), a record is not deleted if it has a counter or sibling cell that was
//! written by this node's current process, because the process computes the next row of such a cell from its
//! local copy. A later handoff may send such a record again, which is harmless.

use std::time::Duration;

use gyre_storage::tree::PrefixRange;
use gyre_storage::{BucketDiff, ElementId, Hlc, Slot, SlotRange, is_same_process};

use super::compare::{Difference, difference, split_at_page_end};
use super::transfer::{TransferQueue, remaining_requests};
use super::work::{
    ElementsRequest, KeyRecord, KeyRequest, LISTED_RANGES_MAX, RepairWork, WorkOutput, count_rows,
};
use super::{Repair, RepairEffect, Requester, WorkId};
use crate::actor::has_own_cell;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// How long a handoff may go without progress before it is aborted. The timer restarts whenever records or
/// marks are sent to a replica.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failed handoff.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The current *step* of a handoff: the operation whose result the handoff is waiting for. A step runs on the
/// store of this node or of a replica.
#[derive(Debug)]
enum HandoffStep {
    Idle,
    /// Listing the local keys.
    ListKeys {
        ranges: Vec<PrefixRange>,
    },
    /// Reading the records of the listed keys from the local store.
    LoadRecords {
        requests: Vec<KeyRequest>,
    },
    /// Reading a page of a large collection from the local store.
    LoadElements(ElementsRequest),
    /// Sending the records to the replica at `replica_index`.
    SendRecords {
        entries: Vec<KeyRecord>,
        replica_index: usize,
    },
    /// Asking the replica at `replica_index` to mark the slots for repair.
    MarkSlots {
        replica_index: usize,
    },
}

/// The handoff of a group of slots that all have the same replicas.
#[derive(Debug)]
pub(super) struct OrphanHandoff {
    /// The slots, each with the timestamp of its repair mark.
    slots: Vec<(Slot, Hlc)>,
    replicas: Vec<NodeId>,
    /// The ranges of ring positions whose keys have not been listed yet.
    unlisted_ranges: Vec<PrefixRange>,
    /// The listed keys whose records have not been read yet.
    unread_keys: TransferQueue,
    /// The next page of each listed large collection.
    unread_pages: Vec<ElementsRequest>,
    /// Whether the records that are being sent are whole. A collection of several pages is left for
    /// [tombstone GC](crate::tombstone_gc) to delete.
    are_records_whole: bool,
    step: HandoffStep,
    /// The request ID of the outstanding step.
    step_id: u64,
    /// The peer whose reply is outstanding; `None` for a local step.
    awaited_peer: Option<NodeId>,
    pub(super) deadline: MonoMicros,
}

/// A sorted list of replicas, and a list of marked slots that have those replicas. Each slot is paired with
/// the timestamp of its repair mark.
type SlotGroup = (Vec<NodeId>, Vec<(Slot, Hlc)>);

impl OrphanHandoff {
    pub(super) fn involves(&self, replica: NodeId) -> bool {
        self.replicas.contains(&replica)
    }

    pub(super) fn waits_for(&self, peer: NodeId, step_id: u64) -> bool {
        self.step_id == step_id && self.awaited_peer == Some(peer)
    }
}

impl Repair {
    /// Starts a handoff for the first orphaned slot whose replicas are all up, together with further orphaned
    /// slots that have the same replicas. An orphaned slot is a marked slot that this node does not
    /// replicate.
    pub(super) fn start_orphan_handoff(&mut self, now: MonoMicros) {
        if self.orphan_handoff.is_some() || now < self.handoff_paused_until {
            return;
        }
        let orphaned_marks = self.marks.iter().filter(|(slot, _)| !self.own_slots.contains(**slot));
        let mut group: Option<SlotGroup> = None;
        for (&slot, mark) in orphaned_marks {
            let all_replicas = self.ring.replicas(slot).iter().copied();
            let mut replicas: Vec<NodeId> =
                all_replicas.filter(|replica| !self.expired_members.contains(replica)).collect();
            replicas.sort_unstable();
            let are_replicas_up = !replicas.is_empty() && replicas.iter().all(|&replica| self.is_up(replica));
            match &mut group {
                None if are_replicas_up => group = Some((replicas, vec![(slot, mark.missed_hlc)])),
                Some((group_replicas, slots))
                    if *group_replicas == replicas && slots.len() < LISTED_RANGES_MAX =>
                {
                    slots.push((slot, mark.missed_hlc));
                }
                _ => {}
            }
        }
        let Some((replicas, slots)) = group else { return };
        let range = |&(slot, _): &(Slot, Hlc)| SlotRange { first: slot, last: slot }.prefixes();
        self.orphan_handoff = Some(OrphanHandoff {
            unlisted_ranges: slots.iter().map(range).collect(),
            slots,
            replicas,
            unread_keys: TransferQueue::default(),
            unread_pages: Vec::new(),
            are_records_whole: true,
            step: HandoffStep::Idle,
            step_id: 0,
            awaited_peer: None,
            deadline: now + HANDOFF_TIMEOUT,
        });
    }

    /// Starts the next step, unless one is outstanding.
    pub(super) fn advance_orphan_handoff(&mut self, now: MonoMicros, effects: &mut Vec<RepairEffect>) {
        let Some(handoff) = &mut self.orphan_handoff else { return };
        if !matches!(handoff.step, HandoffStep::Idle) {
            return;
        }
        if !self.rate_limiter.has_tokens(now) {
            return self.is_throttled = true;
        }
        if let Some((requests, _)) = handoff.unread_keys.take() {
            self.rate_limiter.charge_records(requests.iter().map(|request| request.hashes.len()).sum());
            handoff.step = HandoffStep::LoadRecords { requests: requests.clone() };
            return self.start_handoff_step(now, None, RepairWork::Fetch(requests), effects);
        }
        if let Some(request) = handoff.unread_pages.pop() {
            self.rate_limiter.charge_records(1);
            handoff.step = HandoffStep::LoadElements(request.clone());
            return self.start_handoff_step(now, None, RepairWork::Elements(request), effects);
        }
        if !handoff.unlisted_ranges.is_empty() {
            let ranges = std::mem::take(&mut handoff.unlisted_ranges);
            handoff.step = HandoffStep::ListKeys { ranges: ranges.clone() };
            return self.start_handoff_step(now, None, RepairWork::Keys(ranges), effects);
        }
        self.mark_on_replica(now, 0, effects);
    }

    fn start_handoff_step(
        &mut self,
        now: MonoMicros,
        peer: Option<NodeId>,
        work: RepairWork,
        effects: &mut Vec<RepairEffect>,
    ) {
        let id = self.next_step_id();
        if let Some(handoff) = &mut self.orphan_handoff {
            (handoff.step_id, handoff.awaited_peer) = (id, peer);
        }
        match peer {
            Some(peer) => self.send_request(now, peer, id, work, effects),
            None => {
                effects.push(RepairEffect::Work { work_id: WorkId(Requester::OrphanHandoff { id }), work });
            }
        }
    }

    pub(super) fn on_handoff_work_done(
        &mut self,
        now: MonoMicros,
        id: u64,
        output: Option<WorkOutput>,
        effects: &mut Vec<RepairEffect>,
    ) {
        if self
            .orphan_handoff
            .as_ref()
            .is_none_or(|handoff| handoff.step_id != id || handoff.awaited_peer.is_some())
        {
            return;
        }
        self.on_handoff_output(now, output, effects);
    }

    /// Handles the result of the outstanding step. `output` is `None` if the step failed or was rejected.
    pub(super) fn on_handoff_output(
        &mut self,
        now: MonoMicros,
        output: Option<WorkOutput>,
        effects: &mut Vec<RepairEffect>,
    ) {
        let Some(handoff) = &mut self.orphan_handoff else { return };
        match (std::mem::replace(&mut handoff.step, HandoffStep::Idle), output) {
            (HandoffStep::ListKeys { ranges }, Some(WorkOutput::Keys { lists, next })) => {
                let (covered, remaining_ranges) = split_at_page_end(&ranges, next);
                handoff.unlisted_ranges = remaining_ranges;
                let Difference { to_push, large_keys, .. } =
                    difference(&covered, &lists, &vec![Vec::new(); lists.len()]);
                let first_page = |key| ElementsRequest {
                    key,
                    differing_buckets: BucketDiff::all(),
                    from: ElementId::FIRST,
                };
                handoff.unread_keys.add(to_push);
                handoff.unread_pages.extend(large_keys.into_iter().map(first_page));
            }
            (HandoffStep::LoadElements(request), Some(WorkOutput::Elements { entry, next })) => {
                handoff.are_records_whole = request.from == ElementId::FIRST && next.is_none();
                handoff.unread_pages.extend(next.map(|from| ElementsRequest { from, ..request }));
                if let Some(entry) = entry {
                    self.send_to_replica(now, vec![entry], 0, effects);
                }
            }
            (HandoffStep::LoadRecords { requests }, Some(WorkOutput::Records { entries, next })) => {
                handoff.are_records_whole = true;
                handoff.unread_keys.requeue(remaining_requests(&requests, next, &entries), false);
                if !entries.is_empty() {
                    self.send_to_replica(now, entries, 0, effects);
                }
            }
            (HandoffStep::SendRecords { entries, replica_index }, Some(WorkOutput::Merged(_))) => {
                self.send_to_replica(now, entries, replica_index + 1, effects);
            }
            (HandoffStep::MarkSlots { replica_index }, Some(WorkOutput::Marked)) => {
                self.mark_on_replica(now, replica_index + 1, effects);
            }
            _ => self.abort_orphan_handoff(now),
        }
    }

    /// Sends `entries` to the replica at `replica_index`. If that index is past the last replica, all
    /// replicas have the records, so this function deletes the local copies instead. It keeps the records
    /// that have a counter or sibling cell written by this process.
    fn send_to_replica(
        &mut self,
        now: MonoMicros,
        entries: Vec<KeyRecord>,
        replica_index: usize,
        effects: &mut Vec<RepairEffect>,
    ) {
        let Some(handoff) = &mut self.orphan_handoff else { return };
        handoff.deadline = now + HANDOFF_TIMEOUT;
        let Some(&replica) = handoff.replicas.get(replica_index) else {
            let is_own_actor = |actor| is_same_process(actor, self.config.actor);
            let deletable_records: Vec<KeyRecord> =
                entries.into_iter().filter(|entry| !has_own_cell(&entry.record, is_own_actor)).collect();
            if handoff.are_records_whole && !deletable_records.is_empty() {
                effects.push(RepairEffect::DeleteRecords(deletable_records));
            }
            return;
        };
        self.totals.rows_sent += count_rows(&entries);
        handoff.step = HandoffStep::SendRecords { entries: entries.clone(), replica_index };
        self.start_handoff_step(now, Some(replica), RepairWork::Merge(entries), effects);
    }

    /// Asks the replica at `replica_index` to mark the slots for repair. If that index is past the last
    /// replica, all replicas have marked the slots, so this function ends the handoff and clears the local
    /// marks instead.
    fn mark_on_replica(&mut self, now: MonoMicros, replica_index: usize, effects: &mut Vec<RepairEffect>) {
        let Some(handoff) = &mut self.orphan_handoff else { return };
        handoff.deadline = now + HANDOFF_TIMEOUT;
        let slots = handoff.slots.clone();
        let Some(&replica) = handoff.replicas.get(replica_index) else {
            self.orphan_handoff = None;
            self.forget_marks(&slots);
            self.totals.orphaned_slots_handed_off += slots.len() as u64;
            return effects.push(RepairEffect::ClearMarks(slots));
        };
        handoff.step = HandoffStep::MarkSlots { replica_index };
        self.start_handoff_step(now, Some(replica), RepairWork::Mark(slots), effects);
    }

    /// Aborts the handoff. It restarts from the beginning after a pause.
    pub(super) fn abort_orphan_handoff(&mut self, now: MonoMicros) {
        self.orphan_handoff = None;
        self.handoff_paused_until = now + RETRY_DELAY;
    }
}
