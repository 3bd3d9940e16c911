//! Key counts: the number of live keys per slot and database, maintained without making a write read the key
//! from disk first.
//!
//! A commit usually finds the previous state of a key in the row cache. It then adjusts the counts by the
//! difference between that state and the new one, and the counts stay exact. If the previous state is unknown
//! (because the cache entry was evicted), the commit assumes that the key already existed, and the slot is
//! *inexact* until it is recounted. After a crash, every slot is *uncounted*: nothing is known about its
//! number of keys. A recount scans a slot's keys without blocking writes: the caller first takes a snapshot
//! of the slot's change counter ([`KeyCounts::begin_recount`]), and the result is discarded if the slot has
//! changed by the end of the scan.
//!
//! Keys also expire without a write. So each slot's count refers to a particular time, and is stored together
//! with the earliest and the latest expiry among the slot's keys. While the current time lies between these
//! two expiries, it is unknown how many of the keys have expired, so the slot is inexact during that period
//! too. The expiry sweeper subtracts expired keys from the counts as it processes them.

mod saved;

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::key::{SLOTS, Slot};
use crate::record::EffectiveExpiry;
use crate::slots::{SlotRange, SlotSet};
use crate::version::{Hlc, UnixMillis, Version};

pub(crate) use saved::SavedKeyCounts;

/// Maximum number of slots that [`KeyCounts::first_nonempty_range`] returns at once. One page of a key listing,
/// such as `SCAN`, rarely spans more slots.
const LIVE_SLOTS_MAX: usize = 1_024;

/// Statistics on the live keys of a database, or of a subset of its slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCount {
    pub keys: u64,
    /// Number of keys that have an expiry.
    pub expiring: u64,
    /// Sum of the remaining TTLs of the keys that have an expiry, in milliseconds.
    pub ttl_sum_ms: u64,
}

/// The change in a key's [`EffectiveExpiry`] (the time at which the key ceases to exist) that is caused by a
/// write or by the expiry sweeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpiryTransition {
    /// The effective expiry before the change; `None` if it is unknown.
    pub(crate) before: Option<EffectiveExpiry>,
    pub(crate) after: EffectiveExpiry,
}

impl ExpiryTransition {
    /// A transition that leaves the counts unchanged.
    pub(crate) const UNCHANGED: ExpiryTransition =
        ExpiryTransition { before: Some(EffectiveExpiry::ABSENT), after: EffectiveExpiry::ABSENT };
    /// A transition for a key that may have changed in any way.
    pub(crate) const UNKNOWN: ExpiryTransition =
        ExpiryTransition { before: None, after: EffectiveExpiry::NEVER };
}

/// The live keys of one database in one slot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct SlotCount {
    /// Number of keys without an expiry. Changes to one key may be reported out of order, so `persistent` and
    /// `expiring` can briefly be negative.
    persistent: i32,
    /// Number of keys with an expiry.
    expiring: i32,
    /// Lower and upper bounds on the expiry times.
    earliest_expiry: u64,
    latest_expiry: u64,
    /// Sum of the expiry times, modulo 2^64.
    expiry_sum: u64,
}

/// The accuracy of a slot's count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Accuracy {
    #[default]
    Uncounted,
    Inexact,
    Exact,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct SlotState {
    accuracy: Accuracy,
    /// The count excludes keys that expire at or before this time.
    as_of: UnixMillis,
    /// The slot's change counter. The result of a recount is accepted only if this counter has not changed
    /// during the recount.
    change_counter: u32,
}

/// The key counts of all slots and databases.
pub(crate) struct KeyCounts(Mutex<Counts>);

struct Counts {
    slots: Box<[SlotState]>,
    /// Indexed by database, then by slot. Empty for a database that was never written.
    databases: Vec<Vec<SlotCount>>,
    /// Each database's *flush version*: the version of the latest `FLUSHDB` or `FLUSHALL` that the counts
    /// reflect.
    flush_versions: Arc<Vec<Version>>,
    /// A superset of the counted slots whose count is inexact or includes expiring keys.
    /// [`KeyCounts::slots_to_recount`] examines only the slots in this set, and removes from the set any slot
    /// that is uncounted, or is exact and has no expiring keys.
    recount_candidates: SlotSet,
    /// The slots whose accuracy is [`Accuracy::Uncounted`].
    uncounted_slots: SlotSet,
    /// The latest time that the count of any slot refers to. If the clock goes back before this time, all
    /// slots become recount candidates again.
    latest_as_of: UnixMillis,
}

/// A recount in progress: the slots being recounted, each with the value that its change counter had when the
/// recount began.
pub(crate) struct Recount(Vec<(Slot, u32)>);

impl Recount {
    /// Removes `slot` and all later slots from the recount. Does nothing if `slot` is `None`.
    pub(crate) fn end_before(&mut self, slot: Option<Slot>) {
        self.0.retain(|(entry_slot, _)| slot.is_none_or(|slot| *entry_slot < slot));
    }
}

/// The result of a recount: a list of (slot, database number, key count) tuples, sorted by slot.
#[derive(Default)]
pub(crate) struct RecountResult(Vec<(Slot, u8, SlotCount)>);

impl RecountResult {
    /// Counts a key. Keys must be added in slot order.
    pub(crate) fn add(&mut self, slot: Slot, db: u8, effective_expiry: EffectiveExpiry) {
        let mut counts_of_slot = self.0.iter_mut().rev().take_while(|entry| entry.0 == slot);
        if let Some((.., slot_count)) = counts_of_slot.find(|entry| entry.1 == db) {
            return slot_count.add(effective_expiry);
        }
        let mut slot_count = SlotCount::default();
        slot_count.add(effective_expiry);
        self.0.push((slot, db, slot_count));
    }
}

impl Default for SlotCount {
    fn default() -> SlotCount {
        SlotCount { persistent: 0, expiring: 0, earliest_expiry: u64::MAX, latest_expiry: 0, expiry_sum: 0 }
    }
}

impl SlotCount {
    fn add(&mut self, effective_expiry: EffectiveExpiry) {
        let Some(expiry) = effective_expiry.expires_at() else {
            self.persistent = self.persistent.wrapping_add(1);
            return;
        };
        self.expiring = self.expiring.wrapping_add(1);
        self.earliest_expiry = self.earliest_expiry.min(expiry);
        self.latest_expiry = self.latest_expiry.max(expiry);
        self.expiry_sum = self.expiry_sum.wrapping_add(expiry);
    }

    fn remove(&mut self, effective_expiry: EffectiveExpiry) {
        let Some(expiry) = effective_expiry.expires_at() else {
            self.persistent = self.persistent.wrapping_sub(1);
            return;
        };
        self.expiring = self.expiring.wrapping_sub(1);
        self.expiry_sum = self.expiry_sum.wrapping_sub(expiry);
    }

    /// Whether `now` lies between the earliest and the latest expiry, so that it is unknown how many of the
    /// keys have expired.
    fn is_inexact(&self, now: UnixMillis) -> bool {
        self.expiring > 0 && (self.earliest_expiry..self.latest_expiry).contains(&now.0)
    }

    /// Statistics on the keys that are live at `now`. If the count is inexact at that time, they may also
    /// include some expired keys.
    fn live_at(&self, now: UnixMillis) -> KeyCount {
        let persistent = u64::try_from(self.persistent).unwrap_or(0);
        if self.expiring <= 0 || self.latest_expiry <= now.0 {
            return KeyCount { keys: persistent, expiring: 0, ttl_sum_ms: 0 };
        }
        let expiring = u64::from(self.expiring.unsigned_abs());
        let ttl_sum = self.expiry_sum.wrapping_sub(now.0.wrapping_mul(expiring)).cast_signed();
        KeyCount { keys: persistent + expiring, expiring, ttl_sum_ms: u64::try_from(ttl_sum).unwrap_or(0) }
    }
}

impl std::ops::AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.ttl_sum_ms = self.ttl_sum_ms.saturating_add(other.ttl_sum_ms);
    }
}

impl KeyCounts {
    /// Creates the counts with every slot uncounted.
    pub(crate) fn new(flush_versions: Arc<Vec<Version>>) -> KeyCounts {
        let slots = vec![SlotState::default(); usize::from(SLOTS)].into_boxed_slice();
        KeyCounts(Mutex::new(Counts {
            slots,
            databases: Vec::new(),
            flush_versions,
            recount_candidates: SlotSet::default(),
            uncounted_slots: SlotSet::all(),
            latest_as_of: UnixMillis(0),
        }))
    }

    /// Records that the store has no keys.
    pub(crate) fn set_empty(&self) {
        let mut counts = self.0.lock();
        counts.databases.clear();
        counts.uncounted_slots = SlotSet::default();
        counts.slots.fill(SlotState { accuracy: Accuracy::Exact, ..SlotState::default() });
    }

    /// Marks every slot as uncounted.
    pub(crate) fn invalidate(&self) {
        let mut counts = self.0.lock();
        counts.slots.iter_mut().for_each(|slot| slot.record_change(Accuracy::Uncounted));
        counts.uncounted_slots = SlotSet::all();
    }

    /// Updates the counts for `transitions`. `flush_versions` must be the flush versions that were in effect
    /// when the transitions were computed. If a database has been flushed since, the previous state of its
    /// keys counts as unknown.
    pub(crate) fn apply(
        &self,
        transitions: &[(Slot, u8, ExpiryTransition)],
        flush_versions: &Arc<Vec<Version>>,
    ) {
        if transitions.is_empty() {
            return;
        }
        let mut counts = self.0.lock();
        let have_flush_versions_changed = !Arc::ptr_eq(&counts.flush_versions, flush_versions);
        for &(slot, db, transition) in transitions {
            let is_outdated = have_flush_versions_changed
                && counts.flush_versions.get(usize::from(db)) != flush_versions.get(usize::from(db));
            counts.apply(
                slot,
                db,
                if is_outdated { ExpiryTransition { before: None, ..transition } } else { transition },
            );
        }
    }

    /// Installs new flush versions, and resets the counts of the databases that `FLUSHDB` or `FLUSHALL` has
    /// emptied. The caller must first wait until every commit that began under the old flush versions has
    /// called [`KeyCounts::apply`]. `newest_row_hlc` is the highest timestamp of any row in the store, and
    /// must be read after that wait.
    pub(crate) fn apply_flush(&self, flush_versions: Arc<Vec<Version>>, newest_row_hlc: Hlc) {
        let mut counts = self.0.lock();
        let mut accuracy = Accuracy::Exact;
        for (db, flush_version) in flush_versions.iter().enumerate() {
            if counts.flush_versions.get(db).copied().unwrap_or_default() == *flush_version {
                continue;
            }
            let has_newer_rows = newest_row_hlc >= flush_version.hlc;
            if has_newer_rows {
                accuracy = Accuracy::Inexact;
            }
            match counts.databases.get_mut(db) {
                // Zero the counts but keep the vector. An empty vector would mean that the database has no
                // keys, but the keys that are newer than the flush version still exist, and must be
                // recounted.
                Some(slot_counts) if has_newer_rows => slot_counts.fill(SlotCount::default()),
                Some(slot_counts) => slot_counts.clear(),
                None => {}
            }
        }
        counts.flush_versions = flush_versions;
        counts.recount_candidates = SlotSet::all();
        // If no keys remain at all, previously inexact counts become exact as well.
        let is_empty = accuracy == Accuracy::Exact && counts.databases.iter().all(Vec::is_empty);
        for slot in &mut counts.slots {
            slot.record_change(accuracy);
            if is_empty && slot.accuracy == Accuracy::Inexact {
                slot.accuracy = Accuracy::Exact;
            }
        }
    }

    /// Returns two subsets of `slots`: the uncounted slots and the inexact slots.
    pub(crate) fn slots_to_recount(&self, slots: &SlotSet, now: UnixMillis) -> (SlotSet, SlotSet) {
        let mut counts = self.0.lock();
        if now < counts.latest_as_of {
            counts.latest_as_of = counts.slots.iter().map(|slot| slot.as_of).max().unwrap_or_default();
            counts.recount_candidates = SlotSet::all();
        }
        let (mut recount_candidates, mut inexact) = (counts.recount_candidates.clone(), SlotSet::default());
        recount_candidates.intersect_with(slots);
        for slot in recount_candidates.iter() {
            match counts.accuracy(slot, now) {
                Accuracy::Inexact => inexact.insert(slot),
                Accuracy::Exact if counts.has_expiring(slot) => {}
                Accuracy::Exact | Accuracy::Uncounted => drop(counts.recount_candidates.remove(slot)),
            }
        }
        let mut uncounted = counts.uncounted_slots.clone();
        uncounted.intersect_with(slots);
        (uncounted, inexact)
    }

    /// Begins a recount of the slots in `range`.
    pub(crate) fn begin_recount(&self, range: SlotRange) -> Recount {
        let counts = self.0.lock();
        let change_counter =
            |slot| counts.slots.get(usize::from(slot)).map_or(0, |state| state.change_counter);
        Recount(range.iter().map(|slot| (slot, change_counter(slot))).collect())
    }

    /// Stores the result of a recount. `now` and `flush_versions` are the time and the flush versions that
    /// the recount used to decide which keys are live. Every commit whose rows the recount may have read must
    /// already have called [`KeyCounts::apply`]. Slots that have changed since the recount began keep their
    /// previous counts.
    pub(crate) fn finish_recount(
        &self,
        recount: &Recount,
        slot_counts: &RecountResult,
        flush_versions: &Arc<Vec<Version>>,
        now: UnixMillis,
    ) {
        let mut counts = self.0.lock();
        if !Arc::ptr_eq(&counts.flush_versions, flush_versions) {
            return;
        }
        let mut results = slot_counts.0.iter().peekable();
        for &(slot, change_counter) in &recount.0 {
            let is_unchanged = counts.finish_recount(slot, change_counter, now);
            while let Some((_, db, slot_count)) = results.next_if(|(entry_slot, ..)| *entry_slot == slot) {
                if is_unchanged && let Some(stored_count) = counts.slot_count_mut(slot, *db) {
                    *stored_count = *slot_count;
                }
            }
        }
    }

    /// Statistics on the keys of `slots` that are live at `now`, indexed by database number. The numbers for
    /// uncounted slots are extrapolated from the counted slots.
    pub(crate) fn count(&self, slots: &SlotSet, now: UnixMillis) -> Vec<KeyCount> {
        let counts = self.0.lock();
        let is_counted = |slot: &Slot| {
            counts.slots.get(usize::from(*slot)).is_some_and(|s| s.accuracy != Accuracy::Uncounted)
        };
        let counted_slots: Vec<Slot> = slots.iter().filter(is_counted).collect();
        let extrapolate = |count: u64| match counted_slots.len() {
            0 => 0,
            counted_slots if counted_slots == slots.len() => count,
            counted_slots => u64::try_from(u128::from(count) * slots.len() as u128 / counted_slots as u128)
                .unwrap_or(u64::MAX),
        };
        let count_database = |slot_counts: &Vec<SlotCount>| {
            let mut sum = KeyCount::default();
            for slot_count in counted_slots.iter().filter_map(|slot| slot_counts.get(usize::from(*slot))) {
                sum += slot_count.live_at(now);
            }
            KeyCount {
                keys: extrapolate(sum.keys),
                expiring: extrapolate(sum.expiring),
                ttl_sum_ms: extrapolate(sum.ttl_sum_ms),
            }
        };
        counts.databases.iter().map(count_database).collect()
    }

    /// The first contiguous range within `range` whose slots may have live keys of `db`, limited to
    /// [`LIVE_SLOTS_MAX`] slots.
    pub(crate) fn first_nonempty_range(
        &self,
        db: u8,
        range: SlotRange,
        now: UnixMillis,
    ) -> Option<SlotRange> {
        let counts = self.0.lock();
        let slot_counts = counts.databases.get(usize::from(db));
        let may_have_live_keys = |slot: &Slot| {
            let slot_count = slot_counts.and_then(|slot_counts| slot_counts.get(usize::from(*slot)));
            let keys = slot_count.map_or(0, |slot_count| slot_count.live_at(now).keys);
            keys > 0 || counts.accuracy(*slot, now) != Accuracy::Exact
        };
        let first = range.iter().find(may_have_live_keys)?;
        let last = (first..=range.last).take(LIVE_SLOTS_MAX).take_while(may_have_live_keys).last()?;
        Some(SlotRange { first, last })
    }
}

impl Counts {
    fn slot_count_mut(&mut self, slot: Slot, db: u8) -> Option<&mut SlotCount> {
        self.recount_candidates.insert(slot);
        let db = usize::from(db);
        if self.databases.len() <= db {
            self.databases.resize_with(db + 1, Vec::new);
        }
        let slot_counts = self.databases.get_mut(db)?;
        if slot_counts.is_empty() {
            slot_counts.resize(usize::from(SLOTS), SlotCount::default());
        }
        slot_counts.get_mut(usize::from(slot))
    }

    fn apply(&mut self, slot: Slot, db: u8, transition: ExpiryTransition) {
        let Some(state) = self.slots.get_mut(usize::from(slot)) else { return };
        state.record_change(if transition.before.is_some() { Accuracy::Exact } else { Accuracy::Inexact });
        let as_of = state.as_of;
        let Some(slot_count) = self.slot_count_mut(slot, db) else { return };
        // If the previous state is unknown, guess it. A written key is assumed to have existed with the same
        // expiry. A deleted key is assumed to have existed without an expiry if the slot has any keys without
        // an expiry, and otherwise not to have existed.
        let has_persistent_keys = slot_count.persistent > 0;
        let assumed_before = if transition.after == EffectiveExpiry::ABSENT && has_persistent_keys {
            EffectiveExpiry::NEVER
        } else {
            transition.after
        };
        let before = transition.before.unwrap_or(assumed_before);
        if before.is_live_at(as_of) {
            slot_count.remove(before);
        }
        if transition.after.is_live_at(as_of) {
            slot_count.add(transition.after);
        }
    }

    /// If the change counter of `slot` still equals `change_counter`, marks the slot as exact, resets its
    /// counts to zero and returns `true`. The caller then fills in the counts that the recount has found.
    fn finish_recount(&mut self, slot: Slot, change_counter: u32, as_of: UnixMillis) -> bool {
        let Some(state) =
            self.slots.get_mut(usize::from(slot)).filter(|state| state.change_counter == change_counter)
        else {
            return false;
        };
        (state.accuracy, state.as_of) = (Accuracy::Exact, as_of);
        self.uncounted_slots.remove(slot);
        self.latest_as_of = self.latest_as_of.max(as_of);
        let slot_counts =
            self.databases.iter_mut().filter_map(|slot_counts| slot_counts.get_mut(usize::from(slot)));
        slot_counts.for_each(|slot_count| *slot_count = SlotCount::default());
        true
    }

    fn has_expiring(&self, slot: Slot) -> bool {
        let mut slot_counts =
            self.databases.iter().filter_map(|slot_counts| slot_counts.get(usize::from(slot)));
        slot_counts.any(|slot_count| slot_count.expiring > 0)
    }

    fn accuracy(&self, slot: Slot, now: UnixMillis) -> Accuracy {
        let Some(&SlotState { accuracy, as_of, .. }) = self.slots.get(usize::from(slot)) else {
            return Accuracy::Uncounted;
        };
        let mut slot_counts =
            self.databases.iter().filter_map(|slot_counts| slot_counts.get(usize::from(slot)));
        // `now < as_of` means that the clock has been set back since the slot was counted. The count may then
        // omit keys that had expired at `as_of` but are live at `now`.
        if now < as_of || slot_counts.any(|slot_count| slot_count.is_inexact(now)) {
            accuracy.min(Accuracy::Inexact)
        } else {
            accuracy
        }
    }
}

impl SlotState {
    /// Records a change, and lowers the slot's accuracy to at most `accuracy`.
    fn record_change(&mut self, accuracy: Accuracy) {
        self.change_counter = self.change_counter.wrapping_add(1);
        self.accuracy = self.accuracy.min(accuracy);
    }
}
