//! An anti-entropy session, in which two nodes compare their shared slots and send each other the rows that
//! differ. The node that runs the session is the *initiator*. It proceeds in *steps*: operations of limited
//! size on its own store, on the peer's store, or on both.
//!
//! The slots are processed in groups. Both sides agree on a [scope](super::scope), and compute the digests of the
//! ranges of ring positions that a group covers. Ranges that differ are split and compared again, depth first,
//! until they hold only a few keys. Both sides then *list* those keys, that is, report the hash, digest and
//! newest version of each. The output of one step is limited in size, and is called a *page*. If a key
//! differs, the side with the newer version sends its record. If the receiver has rows of that key that the
//! sender lacks, it sends its own record back.
//!
//! The subranges that differ after a split are processed in random order, because one of the two nodes may be
//! comparing the same slots with a third node. If both sessions used the same order, a node that lacks rows
//! would receive them twice.
//!
//! A range is never compared again after its keys are sent, and a key is sent at most once in each direction,
//! so concurrent writes cannot keep a group from completing. A group is complete when both sides hold
//! every row that either held when the group started. Its slots then count as *verified* as of that start
//! time, even if a later group fails.

use gyre_storage::tree::PrefixRange;
use gyre_storage::{ChangeWindow, ElementId, Hlc, Slot, SlotRange, SlotSet};

use super::block_order::{SLOTS_PER_BLOCK_USIZE, SlotComparisonOrder};
use super::compare::{Batch, split_at_page_end};
use super::message::RepairRejection;
use super::rate_limiter::RateLimiter;
use super::scope::{Comparison, IN_FLIGHT_MS, RepairMode};
use super::slot_group::SlotGroup;
use super::transfer::remaining_requests;
use super::work::{
    ElementsRequest, KeyEntry, KeyRecord, KeyRequest, LISTED_KEYS_MAX, LargeKey, RepairWork, Split,
    WorkOutput, count_keys, count_rows,
};
use crate::time::MonoMicros;

/// Number of slots in the first group. The size of each later group is computed from the number of keys
/// per slot in the group before it. A group always lies within one [block](super::block_order) of
/// consecutive slots.
const FIRST_SLOT_GROUP_LEN: usize = 256;
/// Bounds of the target number of keys per group. The target limits the duration of a step, because in a
/// single step either side may have to rehash all keys of the group to bring its Merkle digests up to date.
/// The target starts at the maximum, and is reduced after a session times out.
pub(super) const SLOT_GROUP_KEYS_MAX: u64 = 1 << 16;
pub(super) const SLOT_GROUP_KEYS_MIN: u64 = 1 << 10;

/// Why an anti-entropy session was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RepairError {
    /// The peer is down, or has restarted.
    #[error("the peer is down or has restarted")]
    PeerLost,
    /// The peer did not reply in time.
    #[error("the peer did not respond in time")]
    TimedOut,
    /// The peer rejected a request.
    #[error("the peer rejected a request: {0}")]
    Rejected(RepairRejection),
    /// A reply did not match its request.
    #[error("the peer's response does not match the request")]
    UnexpectedResponse,
    /// This node's store failed.
    #[error("this node's store failed")]
    Storage,
    #[error("the ring has changed")]
    RingChanged,
}

/// Transfer statistics of an anti-entropy session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransferStats {
    /// Rows received from the peer.
    pub rows_pulled: u64,
    /// Rows sent to the peer.
    pub rows_pushed: u64,
    /// Keys in the key lists that the peer sent.
    pub keys_listed: u64,
    /// Ranges whose digests were compared.
    pub ranges_compared: u64,
}

/// The next action of a session.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum NextAction {
    /// Wait for an outstanding result.
    Wait,
    /// Wait for the rate limiter.
    Throttled,
    /// Run a step locally, on the peer, or on both.
    Run {
        /// The local step.
        local: Option<RepairWork>,
        /// The peer's step.
        remote: Option<RepairWork>,
    },
    /// These slots are in sync as of `verified_time`. Notify the peer.
    Verified {
        slot_ranges: Vec<SlotRange>,
        mode: RepairMode,
        /// The start time of the group. Neither side read any rows of these slots before this time.
        verified_time: Hlc,
        /// The ID of the peer's process.
        peer_process_id: u64,
    },
    /// All slots have been compared.
    Done,
}

/// The outstanding step. To *pull* records, the session reads them on the peer (`Fetch`) and then stores them
/// locally (`Store`). To *push* records, it reads them locally (`Load`) and then sends them to the peer
/// (`Send`). If the receiver has rows of a key that the sender lacks, the key is sent back in a *second
/// round* (see [`TransferQueue`]).
#[derive(Debug)]
enum PendingStep {
    Idle,
    /// Both sides run the same step. The second field holds the output of the side that has finished first.
    Both(SharedStep, Option<WorkOutput>),
    /// The initiator lists its own keys of `ranges`. The resulting page may cover only some of these ranges.
    ListLocal {
        ranges: Vec<PrefixRange>,
    },
    /// The peer lists its keys of the ranges that the initiator's page covered.
    ListRemote {
        ranges: Vec<PrefixRange>,
        ours: Vec<Vec<KeyEntry>>,
    },
    /// The peer's page covered fewer ranges than the local one, so the local keys are listed again for those
    /// ranges.
    ListAgain {
        ranges: Vec<PrefixRange>,
        theirs: Vec<Vec<KeyEntry>>,
    },
    /// One side reads a page of the elements of a large collection, which are then sent to the other side.
    Elements(ElementsRequest),
    Fetch {
        requests: Vec<KeyRequest>,
        is_second_round: bool,
    },
    Store {
        entries: Vec<KeyRecord>,
        is_second_round: bool,
    },
    Load {
        requests: Vec<KeyRequest>,
        is_second_round: bool,
    },
    Send {
        requests: Vec<KeyRequest>,
        is_second_round: bool,
    },
}

/// A step that both sides run.
#[derive(Debug)]
enum SharedStep {
    /// The changes from `until` on are left to the next session.
    Begin {
        until: Hlc,
    },
    Digests(Vec<Split>),
    /// A digest of each *bucket* (group of elements) of a large collection.
    BucketDigests(LargeKey),
}

/// An anti-entropy session in progress.
#[derive(Debug)]
pub(super) struct RepairSession {
    /// Slots not yet assigned to a group.
    unstarted_slots: SlotSet,
    /// Whether the rows that may still be in flight are left to the next session.
    pub(super) skips_recent_rows: bool,
    block_order: SlotComparisonOrder,
    rng: fastrand::Rng,
    total_slots: usize,
    group: Option<SlotGroup>,
    /// The maximum number of slots in the next group.
    next_slot_group_len: usize,
    slot_group_keys_target: u64,
    step: PendingStep,
    /// The ID of the peer's process, from the peer's first reply. A different ID in a later reply means that
    /// the peer has restarted.
    peer_process_id: Option<u64>,
    pub(super) stats: TransferStats,
    pub(super) started_at: MonoMicros,
}

impl RepairSession {
    /// Starts a session over `slots`, in `block_order` and in groups of about `slot_group_keys_target` keys.
    /// `rng` randomizes the order in which the differing ranges of a group are processed.
    pub(super) fn new(
        slots: SlotSet,
        block_order: SlotComparisonOrder,
        rng: fastrand::Rng,
        slot_group_keys_target: u64,
        now: MonoMicros,
    ) -> RepairSession {
        RepairSession {
            total_slots: slots.len(),
            unstarted_slots: slots,
            skips_recent_rows: false,
            block_order,
            rng,
            group: None,
            next_slot_group_len: FIRST_SLOT_GROUP_LEN,
            slot_group_keys_target,
            step: PendingStep::Idle,
            peer_process_id: None,
            stats: TransferStats::default(),
            started_at: now,
        }
    }

    /// The number of completed slots, and the total number of slots in the session.
    pub(super) fn progress(&self) -> (usize, usize) {
        let started_slots = self.group.as_ref().map_or(0, |group| group.slots.len());
        (self.total_slots - self.unstarted_slots.len() - started_slots, self.total_slots)
    }

    /// Whether the session has yet to complete `slot`.
    pub(super) fn has_yet_to_complete(&self, slot: Slot) -> bool {
        self.unstarted_slots.contains(slot)
            || self.group.as_ref().is_some_and(|group| group.slots.contains(slot))
    }

    /// The slots not yet assigned to a group. Their comparison has not started, so it will cover every row
    /// that exists in these slots now.
    pub(super) fn unstarted_slots(&self) -> &SlotSet {
        &self.unstarted_slots
    }

    /// The slots of the current group, if both sides have discarded their digests.
    pub(super) fn discarded_slots(&self) -> Option<&SlotSet> {
        let has_begun = !matches!(self.step, PendingStep::Both(SharedStep::Begin { .. }, _));
        self.group
            .as_ref()
            .filter(|group| has_begun && group.mode == RepairMode::Full)
            .map(|group| &group.slots)
    }

    /// The slots that the session has not completed.
    pub(super) fn into_unfinished(self) -> SlotSet {
        let mut unfinished_slots = self.unstarted_slots;
        if let Some(group) = &self.group {
            unfinished_slots.union_with(&group.slots);
        }
        unfinished_slots
    }

    /// Returns the next action, or `Wait` if a step is outstanding. `clock` is this node's hybrid logical
    /// clock. `full_slots` are the slots that need [`RepairMode::Full`], and `discarded_slots` those of them whose digests
    /// have already been discarded.
    pub(super) fn next(
        &mut self,
        (now, clock): (MonoMicros, Hlc),
        rate_limiter: &mut RateLimiter,
        (full_slots, discarded_slots): (&SlotSet, &SlotSet),
        oldest_verified_time: impl FnOnce(&SlotSet) -> Hlc,
    ) -> NextAction {
        if !matches!(self.step, PendingStep::Idle) {
            return NextAction::Wait;
        }
        if !rate_limiter.has_tokens(now) {
            return NextAction::Throttled;
        }
        let Some(group) = &mut self.group else {
            return self.begin_slot_group(clock, (full_slots, discarded_slots), oldest_verified_time);
        };
        if let Some((requests, is_second_round)) = group.pulls.take() {
            rate_limiter.charge_records(count_keys(&requests));
            let remote = Some(RepairWork::Fetch(requests.clone()));
            self.step = PendingStep::Fetch { requests, is_second_round };
            return NextAction::Run { local: None, remote };
        }
        if let Some((requests, is_second_round)) = group.pushes.take() {
            rate_limiter.charge_records(count_keys(&requests));
            let local = Some(RepairWork::Fetch(requests.clone()));
            self.step = PendingStep::Load { requests, is_second_round };
            return NextAction::Run { local, remote: None };
        }
        if let Some((request, is_pull)) = group.element_transfers.pop() {
            rate_limiter.charge_records(1);
            let work = Some(RepairWork::Elements(request.clone()));
            self.step = PendingStep::Elements(request);
            let (local, remote) = if is_pull { (None, work) } else { (work, None) };
            return NextAction::Run { local, remote };
        }
        if let Some(key) = group.large_keys.pop() {
            return self.run_on_both(SharedStep::BucketDigests(key), RepairWork::BucketDigests(key));
        }
        let window = group.window;
        match group.pending_batches.pop() {
            Some(Batch::Split(splits)) => self.compare_digests(splits, window, rate_limiter),
            Some(Batch::List(ranges, keys)) => self.list_keys(ranges, keys, rate_limiter),
            None => self.finish_slot_group(),
        }
    }

    /// Starts the next group, unless all slots are done.
    fn begin_slot_group(
        &mut self,
        clock: Hlc,
        (full_slots, discarded_slots): (&SlotSet, &SlotSet),
        oldest_verified_time: impl FnOnce(&SlotSet) -> Hlc,
    ) -> NextAction {
        let mut slots = self.block_order.take_next_slots(&mut self.unstarted_slots, self.next_slot_group_len);
        if slots.is_empty() {
            return NextAction::Done;
        }
        let is_full = slots.iter().any(|slot| full_slots.contains(slot));
        if is_full {
            self.unstarted_slots.union_with(&slots);
            slots.intersect_with(full_slots);
            self.unstarted_slots.subtract(&slots);
        }
        let mode = if is_full { RepairMode::Full } else { RepairMode::Incremental };
        let recent =
            self.skips_recent_rows.then(|| Hlc::from_millis(clock.millis().saturating_sub(IN_FLIGHT_MS)));
        let (start, until) = (recent.unwrap_or(clock), recent.unwrap_or(Hlc(u64::MAX)));
        let comparison = Comparison {
            slot_ranges: slots.ranges(),
            discards_digests: is_full && !slots.iter().all(|slot| discarded_slots.contains(slot)),
            start,
            verified_time: if is_full { Hlc::ZERO } else { oldest_verified_time(&slots) },
        };
        self.group = Some(SlotGroup { slots, mode, start, ..SlotGroup::default() });
        self.run_on_both(SharedStep::Begin { until }, RepairWork::Begin(comparison))
    }

    fn run_on_both(&mut self, step: SharedStep, work: RepairWork) -> NextAction {
        self.step = PendingStep::Both(step, None);
        NextAction::Run { local: Some(work.clone()), remote: Some(work) }
    }

    fn compare_digests(
        &mut self,
        splits: Vec<Split>,
        window: Option<ChangeWindow>,
        rate_limiter: &mut RateLimiter,
    ) -> NextAction {
        let subrange_count = splits.iter().map(|split| usize::from(split.subrange_count)).sum();
        rate_limiter.charge_subranges(subrange_count);
        self.stats.ranges_compared += subrange_count as u64;
        self.run_on_both(SharedStep::Digests(splits.clone()), RepairWork::Digests(splits, window))
    }

    fn list_keys(
        &mut self,
        ranges: Vec<PrefixRange>,
        key_count: u64,
        rate_limiter: &mut RateLimiter,
    ) -> NextAction {
        rate_limiter.charge_keys(LISTED_KEYS_MAX.min(usize::try_from(key_count).unwrap_or(LISTED_KEYS_MAX)));
        let local = Some(RepairWork::Keys(ranges.clone()));
        self.step = PendingStep::ListLocal { ranges };
        NextAction::Run { local, remote: None }
    }

    fn finish_slot_group(&mut self) -> NextAction {
        let (Some(group), Some(peer_process_id)) = (self.group.take(), self.peer_process_id) else {
            return NextAction::Wait;
        };
        let keys_per_slot = (group.key_count / group.slots.len() as u64).max(1);
        let slots =
            usize::try_from(self.slot_group_keys_target / keys_per_slot).unwrap_or(SLOTS_PER_BLOCK_USIZE);
        self.next_slot_group_len = slots.clamp(1, SLOTS_PER_BLOCK_USIZE);
        let (slot_ranges, mode) = (group.slots.ranges(), group.mode);
        NextAction::Verified { slot_ranges, mode, verified_time: group.start, peer_process_id }
    }

    /// Handles a reply from the peer. `peer_clock` is the time on the peer's clock before the peer read its
    /// rows.
    pub(super) fn on_remote_output(
        &mut self,
        peer_process_id: u64,
        peer_clock: Hlc,
        output: WorkOutput,
    ) -> Result<Option<NextAction>, RepairError> {
        if *self.peer_process_id.get_or_insert(peer_process_id) != peer_process_id {
            return Err(RepairError::PeerLost);
        }
        if let Some(group) = &mut self.group {
            group.start = group.start.min(peer_clock);
        }
        match (std::mem::replace(&mut self.step, PendingStep::Idle), output) {
            (PendingStep::Both(step, ours), theirs) => self.on_shared_step_output(step, ours, Some(theirs)),
            (PendingStep::ListRemote { ranges, ours }, WorkOutput::Keys { lists, next }) => {
                self.stats.keys_listed += lists.iter().map(Vec::len).sum::<usize>() as u64;
                let (covered, remaining_ranges) = split_at_page_end(&ranges, next);
                self.group().requeue_ranges(remaining_ranges);
                if lists.len() < covered.len() {
                    return Err(RepairError::UnexpectedResponse);
                }
                if next.is_none() {
                    self.group().queue_difference(&ranges, &ours, &lists);
                    return Ok(None);
                }
                let local = Some(RepairWork::Keys(covered.clone()));
                self.step = PendingStep::ListAgain { ranges: covered, theirs: lists };
                Ok(Some(NextAction::Run { local, remote: None }))
            }
            (PendingStep::Elements(request), WorkOutput::Elements { entry, next }) => {
                self.requeue_elements(request, next, true)?;
                // Elements are sent in both directions anyway, so no second round is needed. Passing `true`
                // for `is_second_round` keeps one from being queued.
                self.store_records(Vec::from_iter(entry), true)
            }
            (PendingStep::Fetch { requests, is_second_round }, WorkOutput::Records { entries, next }) => {
                if let Some(group) = &mut self.group {
                    group.pulls.requeue(remaining_requests(&requests, next, &entries), is_second_round);
                }
                self.store_records(entries, is_second_round)
            }
            (PendingStep::Send { requests, is_second_round }, WorkOutput::Merged(send_back_indexes)) => {
                if let (Some(group), false) = (&mut self.group, is_second_round) {
                    let request_for = |index: u16| requests.get(usize::from(index)).cloned();
                    group.pulls.add_second_round(send_back_indexes.into_iter().filter_map(request_for));
                }
                Ok(None)
            }
            _ => Err(RepairError::UnexpectedResponse),
        }
    }

    /// Handles a result from the local store.
    pub(super) fn on_local_output(&mut self, output: WorkOutput) -> Result<Option<NextAction>, RepairError> {
        match (std::mem::replace(&mut self.step, PendingStep::Idle), output) {
            (PendingStep::Both(step, theirs), ours) => self.on_shared_step_output(step, Some(ours), theirs),
            (PendingStep::ListLocal { ranges }, WorkOutput::Keys { lists, next }) => {
                let (covered, remaining_ranges) = split_at_page_end(&ranges, next);
                self.group().requeue_ranges(remaining_ranges);
                let remote = Some(RepairWork::Keys(covered.clone()));
                self.step = PendingStep::ListRemote { ranges: covered, ours: lists };
                Ok(Some(NextAction::Run { local: None, remote }))
            }
            (PendingStep::ListAgain { ranges, theirs }, WorkOutput::Keys { lists, next }) => {
                if let Some(next) = next {
                    // Concurrent writes have added keys, and the local key lists no longer fit in one page.
                    // Retry with smaller ranges.
                    let (covered, remaining_ranges) = split_at_page_end(&ranges, Some(next));
                    self.group().requeue_ranges(remaining_ranges);
                    self.group().requeue_ranges(covered);
                } else {
                    self.group().queue_difference(&ranges, &lists, &theirs);
                }
                Ok(None)
            }
            (PendingStep::Elements(request), WorkOutput::Elements { entry, next }) => {
                self.requeue_elements(request, next, false)?;
                Ok(self.send_records(Vec::from_iter(entry), true))
            }
            (PendingStep::Store { entries, is_second_round }, WorkOutput::Merged(send_back_indexes)) => {
                if let (Some(group), false) = (&mut self.group, is_second_round) {
                    let request_for = |index: u16| entries.get(usize::from(index)).map(KeyRecord::request);
                    group.pushes.add_second_round(send_back_indexes.into_iter().filter_map(request_for));
                }
                Ok(None)
            }
            (PendingStep::Load { requests, is_second_round }, WorkOutput::Records { entries, next }) => {
                if let Some(group) = &mut self.group {
                    group.pushes.requeue(remaining_requests(&requests, next, &entries), is_second_round);
                }
                Ok(self.send_records(entries, is_second_round))
            }
            _ => Err(RepairError::UnexpectedResponse),
        }
    }

    /// Merges the records that the peer sent into the local store.
    fn store_records(
        &mut self,
        entries: Vec<KeyRecord>,
        is_second_round: bool,
    ) -> Result<Option<NextAction>, RepairError> {
        let Some(group) = self.group.as_ref().filter(|_| !entries.is_empty()) else { return Ok(None) };
        if !entries.iter().all(|entry| group.slots.contains(entry.key().slot())) {
            return Err(RepairError::UnexpectedResponse);
        }
        self.stats.rows_pulled += count_rows(&entries);
        let local = Some(RepairWork::Merge(entries.clone()));
        self.step = PendingStep::Store { entries, is_second_round };
        Ok(Some(NextAction::Run { local, remote: None }))
    }

    /// Sends records from the local store to the peer, which merges them into its own store.
    fn send_records(&mut self, entries: Vec<KeyRecord>, is_second_round: bool) -> Option<NextAction> {
        if entries.is_empty() {
            return None;
        }
        self.stats.rows_pushed += count_rows(&entries);
        self.step =
            PendingStep::Send { requests: entries.iter().map(KeyRecord::request).collect(), is_second_round };
        Some(NextAction::Run { local: None, remote: Some(RepairWork::Merge(entries)) })
    }

    /// If some of the requested elements did not fit in the last page, queues a transfer of those elements,
    /// which runs next.
    fn requeue_elements(
        &mut self,
        request: ElementsRequest,
        next: Option<ElementId>,
        is_pull: bool,
    ) -> Result<(), RepairError> {
        match (next, &mut self.group) {
            (Some(from), _) if from <= request.from => return Err(RepairError::UnexpectedResponse),
            (Some(from), Some(group)) => {
                group.element_transfers.push((ElementsRequest { from, ..request }, is_pull));
            }
            _ => {}
        }
        Ok(())
    }

    /// Continues once both sides have finished `step`.
    fn on_shared_step_output(
        &mut self,
        step: SharedStep,
        ours: Option<WorkOutput>,
        theirs: Option<WorkOutput>,
    ) -> Result<Option<NextAction>, RepairError> {
        let group = self.group.as_mut().expect("a step belongs to a group");
        match (step, ours, theirs) {
            (step, first, None) | (step, None, first) => self.step = PendingStep::Both(step, first),
            (SharedStep::Begin { until }, Some(WorkOutput::Begun(ours)), Some(WorkOutput::Begun(theirs))) => {
                group.begin(ours, theirs, until);
            }
            (
                SharedStep::Digests(splits),
                Some(WorkOutput::Digests(ours)),
                Some(WorkOutput::Digests(theirs)),
            ) => {
                if !group.queue_differing_ranges(&splits, (&ours, &theirs), &mut self.rng) {
                    return Err(RepairError::UnexpectedResponse);
                }
            }
            (SharedStep::Digests(_), Some(WorkOutput::WindowExpired), _)
            | (SharedStep::Digests(_), _, Some(WorkOutput::WindowExpired))
                if group.window.is_some() =>
            {
                group.compare(None);
            }
            (
                SharedStep::BucketDigests(key),
                Some(WorkOutput::BucketDigests(ours)),
                Some(WorkOutput::BucketDigests(theirs)),
            ) => group.queue_differing_buckets(key, &ours, &theirs),
            _ => return Err(RepairError::UnexpectedResponse),
        }
        Ok(None)
    }

    fn group(&mut self) -> &mut SlotGroup {
        self.group.as_mut().expect("a step belongs to a group")
    }
}
