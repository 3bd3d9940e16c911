//! The initiator's side of an anti-entropy session: two nodes compare their shared slots and send each other
//! the rows that differ.
//!
//! The slots are processed in *portions*. For each portion, both sides compute the Merkle digests of its
//! ranges. Ranges that differ are split and compared again, depth first, until they hold only a few keys,
//! which are then listed. Differing keys are transferred in bounded steps, newer rows first.
//!
//! The steps of one level run in random order. Another session of either node may have reached the same
//! portion, and if both used the same order, a node that lacks rows would receive them twice.
//!
//! A range is never compared again after its keys are sent, and a key is sent at most once in each direction,
//! so concurrent writes cannot keep a portion from completing. It is complete when both sides hold everything
//! that either held at its start. Its slots are then verified as of that time, even if a later portion fails.

use gyre_storage::tree::{PrefixRange, RangeSum};
use gyre_storage::{Hlc, Outline, Place, Slot, SlotRun, SlotSet};

use super::compare::{Batch, Task, batches, cut, difference, task};
use super::message::Refusal;
use super::pace::Pace;
use super::transfer::{Transfers, rest_of};
use super::turns::{BLOCK_SLOTS, Turns};
use super::work::{
    Answer, Entry, KEYS_MAX, KeyEntry, LargeKey, Split, Want, WantElements, Work, keys_of, rows_of,
};
use crate::time::MonoMicros;

/// Number of slots in the first portion. A portion never spans blocks.
const PORTION_SLOTS_FIRST: usize = 256;
/// Approximate number of keys per portion, which bounds the rehashing in one step on either side. Reduced
/// after a timeout.
pub(super) const PORTION_KEYS_MAX: u64 = 1 << 16;
pub(super) const PORTION_KEYS_MIN: u64 = 1 << 10;

/// Why an anti-entropy session was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    /// The peer is down, or has restarted.
    #[error("the peer is down or has restarted")]
    PeerLost,
    /// The peer did not reply in time.
    #[error("the peer did not respond in time")]
    TimedOut,
    /// The peer rejected a request.
    #[error("the peer rejected a request: {0}")]
    Refused(Refusal),
    /// A reply did not match its request.
    #[error("the peer's response does not match the request")]
    Misbehaved,
    /// This node's store failed.
    #[error("this node's store failed")]
    Storage,
    #[error("the ring has changed")]
    RingChanged,
}

/// Transfer statistics of an anti-entropy session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    /// Rows received from the peer.
    pub rows_pulled: u64,
    /// Rows sent to the peer.
    pub rows_pushed: u64,
    /// Keys that the peer listed.
    pub keys_listed: u64,
    /// Ranges whose digests were compared.
    pub ranges_compared: u64,
}

/// The next action of a session.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Next {
    /// Wait for an outstanding result.
    Wait,
    /// Wait for the rate limiter.
    Slow,
    /// Run a step locally, on the peer, or on both.
    Ask {
        /// The local step.
        here: Option<Work>,
        /// The peer's step.
        there: Option<Work>,
    },
    /// These slots are in sync as of `clock`. Notify the peer.
    Verified {
        runs: Vec<SlotRun>,
        /// A time before either side read its rows.
        clock: Hlc,
        /// The id of the peer's process.
        session: u64,
    },
    /// All slots are done.
    Done,
}

/// The outstanding step.
#[derive(Debug)]
enum Awaited {
    Idle,
    Sums {
        splits: Vec<Split>,
        mine: Option<Vec<RangeSum>>,
        theirs: Option<Vec<RangeSum>>,
    },
    /// The initiator lists its keys first, so that it requests no more from the peer than it can compare.
    ListHere {
        ranges: Vec<PrefixRange>,
    },
    ListThere {
        ranges: Vec<PrefixRange>,
        mine: Vec<Vec<KeyEntry>>,
    },
    /// The peer's page covered less than the local one, so the local keys are listed again.
    ListAgain {
        ranges: Vec<PrefixRange>,
        theirs: Vec<Vec<KeyEntry>>,
    },
    /// Both sides compute the bucket digests of a large collection.
    Outlines {
        key: LargeKey,
        first: Option<Outline>,
    },
    Elements(WantElements),
    Fetch {
        wants: Vec<Want>,
        is_last: bool,
    },
    Store {
        entries: Vec<Entry>,
        is_last: bool,
    },
    Load {
        wants: Vec<Want>,
        is_last: bool,
    },
    Send {
        wants: Vec<Want>,
        is_last: bool,
    },
}

/// Slots that are compared together.
#[derive(Debug)]
struct Portion {
    slots: SlotSet,
    /// The local and the peer's clock, each taken before that side read its rows.
    clock: Hlc,
    peer_clock: Option<Hlc>,
    /// A stack of pending batches.
    todo: Vec<Batch>,
    pulls: Transfers,
    pushes: Transfers,
    /// A stack of large collections that differ.
    large: Vec<LargeKey>,
    /// Pending transfers of the current large collection; `true` means a pull.
    elements: Vec<(WantElements, bool)>,
    keys: u64,
}

/// An anti-entropy session in progress.
#[derive(Debug)]
pub(super) struct Exchange {
    /// Slots not yet assigned to a portion.
    left: SlotSet,
    turns: Turns,
    random: fastrand::Rng,
    total: usize,
    portion: Option<Portion>,
    portion_slots: usize,
    portion_keys_max: u64,
    step: Awaited,
    session: Option<u64>,
    pub(super) moved: Moved,
    pub(super) started: MonoMicros,
}

impl Exchange {
    /// Starts a session over `slots`, in the block order of `block_order` and in portions of about
    /// `portion_keys_max` keys. `random` shuffles the steps within a portion.
    pub(super) fn new(
        slots: SlotSet,
        turns: Turns,
        random: fastrand::Rng,
        portion_keys_max: u64,
        now: MonoMicros,
    ) -> Exchange {
        Exchange {
            total: slots.len(),
            left: slots,
            turns,
            random,
            portion: None,
            portion_slots: PORTION_SLOTS_FIRST,
            portion_keys_max,
            step: Awaited::Idle,
            session: None,
            moved: Moved::default(),
            started: now,
        }
    }

    /// The number of completed slots, and the total.
    pub(super) fn progress(&self) -> (usize, usize) {
        let open = self.portion.as_ref().map_or(0, |portion| portion.slots.len());
        (self.total - self.left.len() - open, self.total)
    }

    /// Whether the session has yet to complete `slot`.
    pub(super) fn covers(&self, slot: Slot) -> bool {
        self.left.contains(slot) || self.portion.as_ref().is_some_and(|portion| portion.slots.contains(slot))
    }

    /// The slots not yet assigned to a portion. The session will cover everything that they hold now.
    pub(super) fn left(&self) -> &SlotSet {
        &self.left
    }

    /// The slots that the session has not completed.
    pub(super) fn into_rest(self) -> SlotSet {
        let mut rest = self.left;
        if let Some(portion) = &self.portion {
            rest.add(&portion.slots);
        }
        rest
    }

    /// Returns the next action, or `Wait` if a step is outstanding. `clock` is this node's hybrid logical
    /// clock.
    pub(super) fn next(&mut self, now: MonoMicros, clock: Hlc, pace: &mut Pace) -> Next {
        if !matches!(self.step, Awaited::Idle) {
            return Next::Wait;
        }
        if !pace.is_free(now) {
            return Next::Slow;
        }
        if self.portion.is_none() {
            self.portion = self.next_portion(clock);
        }
        let Some(portion) = &mut self.portion else { return Next::Done };
        if let Some((wants, is_last)) = portion.pulls.take() {
            pace.pay_records(keys_of(&wants));
            let there = Some(Work::Fetch(wants.clone()));
            self.step = Awaited::Fetch { wants, is_last };
            return Next::Ask { here: None, there };
        }
        if let Some((wants, is_last)) = portion.pushes.take() {
            pace.pay_records(keys_of(&wants));
            let here = Some(Work::Fetch(wants.clone()));
            self.step = Awaited::Load { wants, is_last };
            return Next::Ask { here, there: None };
        }
        if let Some((want, is_pull)) = portion.elements.pop() {
            pace.pay_records(1);
            let work = Some(Work::Elements(want.clone()));
            self.step = Awaited::Elements(want);
            let (here, there) = if is_pull { (None, work) } else { (work, None) };
            return Next::Ask { here, there };
        }
        if let Some(key) = portion.large.pop() {
            self.step = Awaited::Outlines { key, first: None };
            return Next::Ask { here: Some(Work::Outline(key)), there: Some(Work::Outline(key)) };
        }
        match portion.todo.pop() {
            Some(Batch::Split(splits)) => self.compare(splits, pace),
            Some(Batch::List(ranges, keys)) => self.list(ranges, keys, pace),
            None => self.end_portion(),
        }
    }

    /// Starts the next portion; `None` if all slots are done.
    fn next_portion(&mut self, clock: Hlc) -> Option<Portion> {
        let slots = self.turns.take(&mut self.left, self.portion_slots);
        if slots.is_empty() {
            return None;
        }
        let whole = |run: SlotRun| Task::Split(Split { range: run.prefixes(), parts: 1 });
        let todo = batches(slots.runs().into_iter().map(whole));
        let (pulls, pushes) = (Transfers::default(), Transfers::default());
        let (large, elements) = (Vec::new(), Vec::new());
        Some(Portion { slots, clock, peer_clock: None, todo, pulls, pushes, large, elements, keys: 0 })
    }

    fn compare(&mut self, splits: Vec<Split>, pace: &mut Pace) -> Next {
        let parts = splits.iter().map(|split| usize::from(split.parts)).sum();
        pace.pay_parts(parts);
        self.moved.ranges_compared += parts as u64;
        let work = Work::Sums(splits.clone());
        self.step = Awaited::Sums { splits, mine: None, theirs: None };
        Next::Ask { here: Some(work.clone()), there: Some(work) }
    }

    fn list(&mut self, ranges: Vec<PrefixRange>, keys: u64, pace: &mut Pace) -> Next {
        pace.pay_keys(KEYS_MAX.min(usize::try_from(keys).unwrap_or(KEYS_MAX)));
        let here = Some(Work::Keys(ranges.clone()));
        self.step = Awaited::ListHere { ranges };
        Next::Ask { here, there: None }
    }

    fn end_portion(&mut self) -> Next {
        let (Some(portion), Some(session)) = (self.portion.take(), self.session) else { return Next::Wait };
        let keys = (portion.keys / portion.slots.len() as u64).max(1);
        let slots = usize::try_from(self.portion_keys_max / keys).unwrap_or(BLOCK_SLOTS);
        self.portion_slots = slots.clamp(1, BLOCK_SLOTS);
        let clock = portion.peer_clock.unwrap_or_default().min(portion.clock);
        Next::Verified { runs: portion.slots.runs(), clock, session }
    }

    /// Handles a reply from the peer. `clock` is the peer's clock before it read its rows, and `process_id` is
    /// the id of its process.
    pub(super) fn answered_there(
        &mut self,
        session: u64,
        clock: Hlc,
        answer: Answer,
    ) -> Result<Option<Next>, Trouble> {
        if *self.session.get_or_insert(session) != session {
            return Err(Trouble::PeerLost);
        }
        if let Some(portion) = &mut self.portion {
            portion.peer_clock.get_or_insert(clock);
        }
        match (std::mem::replace(&mut self.step, Awaited::Idle), answer) {
            (Awaited::Sums { splits, mine, .. }, Answer::Sums(theirs)) => {
                self.take_sums(splits, mine, Some(theirs))
            }
            (Awaited::ListThere { ranges, mine }, Answer::Keys { lists, next }) => {
                self.moved.keys_listed += lists.iter().map(Vec::len).sum::<usize>() as u64;
                let (covered, rest) = cut(&ranges, next);
                self.put_back(rest);
                if lists.len() < covered.len() {
                    return Err(Trouble::Misbehaved);
                }
                if next.is_none() {
                    self.take_difference(&ranges, &mine, &lists);
                    return Ok(None);
                }
                let here = Some(Work::Keys(covered.clone()));
                self.step = Awaited::ListAgain { ranges: covered, theirs: lists };
                Ok(Some(Next::Ask { here, there: None }))
            }
            (Awaited::Outlines { key, first }, Answer::Outline(outline)) => {
                self.take_outline(key, first, outline, false);
                Ok(None)
            }
            (Awaited::Elements(want), Answer::Elements { entry, next }) => {
                self.put_back_elements(want, next, true)?;
                self.store(Vec::from_iter(entry), true)
            }
            (Awaited::Fetch { wants, is_last }, Answer::Records { entries, next }) => {
                if let Some(portion) = &mut self.portion {
                    portion.pulls.put_back(rest_of(&wants, next, &entries), is_last);
                }
                self.store(entries, is_last)
            }
            (Awaited::Send { wants, is_last }, Answer::Merged(surplus)) => {
                if let (Some(portion), false) = (&mut self.portion, is_last) {
                    let more = |index: u16| wants.get(usize::from(index)).cloned();
                    portion.pulls.add_last(surplus.into_iter().filter_map(more));
                }
                Ok(None)
            }
            _ => Err(Trouble::Misbehaved),
        }
    }

    /// Handles a result from the local store.
    pub(super) fn answered_here(&mut self, answer: Answer) -> Result<Option<Next>, Trouble> {
        match (std::mem::replace(&mut self.step, Awaited::Idle), answer) {
            (Awaited::Sums { splits, theirs, .. }, Answer::Sums(mine)) => {
                self.take_sums(splits, Some(mine), theirs)
            }
            (Awaited::ListHere { ranges }, Answer::Keys { lists, next }) => {
                let (covered, rest) = cut(&ranges, next);
                self.put_back(rest);
                let there = Some(Work::Keys(covered.clone()));
                self.step = Awaited::ListThere { ranges: covered, mine: lists };
                Ok(Some(Next::Ask { here: None, there }))
            }
            (Awaited::ListAgain { ranges, theirs }, Answer::Keys { lists, next }) => {
                if let Some(next) = next {
                    // Concurrent writes have pushed the list beyond one page, so retry with smaller ranges.
                    let (covered, rest) = cut(&ranges, Some(next));
                    self.put_back(rest);
                    self.put_back(covered);
                } else {
                    self.take_difference(&ranges, &lists, &theirs);
                }
                Ok(None)
            }
            (Awaited::Outlines { key, first }, Answer::Outline(outline)) => {
                self.take_outline(key, first, outline, true);
                Ok(None)
            }
            (Awaited::Elements(want), Answer::Elements { entry, next }) => {
                self.put_back_elements(want, next, false)?;
                Ok(self.send(Vec::from_iter(entry), true))
            }
            (Awaited::Store { entries, is_last }, Answer::Merged(surplus)) => {
                if let (Some(portion), false) = (&mut self.portion, is_last) {
                    let more = |index: u16| entries.get(usize::from(index)).map(Entry::want);
                    portion.pushes.add_last(surplus.into_iter().filter_map(more));
                }
                Ok(None)
            }
            (Awaited::Load { wants, is_last }, Answer::Records { entries, next }) => {
                if let Some(portion) = &mut self.portion {
                    portion.pushes.put_back(rest_of(&wants, next, &entries), is_last);
                }
                Ok(self.send(entries, is_last))
            }
            _ => Err(Trouble::Misbehaved),
        }
    }

    /// Merges the records that the peer sent into the local store.
    fn store(&mut self, entries: Vec<Entry>, is_last: bool) -> Result<Option<Next>, Trouble> {
        let Some(portion) = self.portion.as_ref().filter(|_| !entries.is_empty()) else { return Ok(None) };
        if !entries.iter().all(|entry| portion.slots.contains(entry.key().slot())) {
            return Err(Trouble::Misbehaved);
        }
        self.moved.rows_pulled += rows_of(&entries);
        let here = Some(Work::Merge(entries.clone()));
        self.step = Awaited::Store { entries, is_last };
        Ok(Some(Next::Ask { here, there: None }))
    }

    /// Sends locally read records to the peer to merge.
    fn send(&mut self, entries: Vec<Entry>, is_last: bool) -> Option<Next> {
        if entries.is_empty() {
            return None;
        }
        self.moved.rows_pushed += rows_of(&entries);
        self.step = Awaited::Send { wants: entries.iter().map(Entry::want).collect(), is_last };
        Some(Next::Ask { here: None, there: Some(Work::Merge(entries)) })
    }

    /// Handles one side's bucket digests for `key`. `first` holds those of the other side, if they have
    /// arrived.
    fn take_outline(&mut self, key: LargeKey, first: Option<Outline>, outline: Outline, is_mine: bool) {
        let (Some(first), Some(portion)) = (first, &mut self.portion) else {
            return self.step = Awaited::Outlines { key, first: Some(outline) };
        };
        // The side with fewer elements sends first. Otherwise it would send back everything that it had just
        // received.
        let has_less = (outline.0.len() < first.0.len()) == is_mine;
        let want = WantElements { key, unlike: first.unlike(&outline), from: Place::FIRST };
        portion.elements = vec![(want.clone(), has_less), (want, !has_less)];
    }

    /// Queues the elements that did not fit in the page as the next transfer.
    fn put_back_elements(
        &mut self,
        want: WantElements,
        next: Option<Place>,
        is_pull: bool,
    ) -> Result<(), Trouble> {
        match (next, &mut self.portion) {
            (Some(from), _) if from <= want.from => return Err(Trouble::Misbehaved),
            (Some(from), Some(portion)) => portion.elements.push((WantElements { from, ..want }, is_pull)),
            _ => {}
        }
        Ok(())
    }

    fn take_sums(
        &mut self,
        splits: Vec<Split>,
        mine: Option<Vec<RangeSum>>,
        theirs: Option<Vec<RangeSum>>,
    ) -> Result<Option<Next>, Trouble> {
        let (Some(mine), Some(theirs)) = (&mine, &theirs) else {
            self.step = Awaited::Sums { splits, mine, theirs };
            return Ok(None);
        };
        let parts: Vec<PrefixRange> = splits.iter().flat_map(|split| split.iter()).collect();
        if mine.len() != parts.len() || theirs.len() != parts.len() {
            return Err(Trouble::Misbehaved);
        }
        let Some(portion) = &mut self.portion else { return Ok(None) };
        let is_whole = |split: &Split| split.parts == 1;
        if splits.iter().all(is_whole) {
            let keys = mine.iter().zip(theirs).map(|(mine, theirs)| mine.keys.max(theirs.keys));
            portion.keys = keys.fold(portion.keys, u64::saturating_add);
        }
        let tasks = parts.into_iter().zip(mine).zip(theirs);
        let tasks = tasks.filter_map(|((range, &mine), &theirs)| task(range, mine, theirs));
        let mut batches = batches(tasks);
        self.random.shuffle(&mut batches);
        portion.todo.extend(batches);
        Ok(None)
    }

    fn take_difference(&mut self, ranges: &[PrefixRange], mine: &[Vec<KeyEntry>], theirs: &[Vec<KeyEntry>]) {
        let difference = difference(ranges, mine, theirs);
        if let Some(portion) = &mut self.portion {
            portion.pulls.add(difference.pull);
            portion.pushes.add(difference.push);
            portion.large.extend(difference.large);
        }
    }

    /// Queues the ranges that did not fit in the page to be listed next.
    fn put_back(&mut self, ranges: Vec<PrefixRange>) {
        if let Some(portion) = &mut self.portion {
            let tasks = ranges.into_iter().map(|range| Task::List(range, KEYS_MAX as u64));
            portion.todo.extend(batches(tasks).into_iter().rev());
        }
    }
}
