//! Key counts: the number of live keys per slot and database, maintained without a read before a write.
//!
//! The row cache usually tells a commit the previous state of a key. The commit then applies the difference,
//! and the counts stay exact. If the previous state is unknown (the entry was evicted), the commit assumes
//! that the key already existed, and the slot is *inexact* until it is recounted. After a restart every slot
//! is *uncounted*. Recounts are optimistic: the caller registers first ([`Census::begin`]), and the result is
//! discarded if the slot changed in the meantime.
//!
//! Keys also expire without a write. Each slot is counted as of some time, and records the earliest and
//! latest expiry among its keys. Between those two times the slot is also inexact. The expiry sweeper
//! subtracts keys that have expired.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::key::{SLOTS, Slot};
use crate::record::Life;
use crate::slots::{SlotRun, SlotSet};
use crate::version::{Hlc, UnixMillis, Version};

/// Maximum number of slots that [`Census::first_alive`] returns at once. A page of keys rarely needs more.
const ALIVE_MAX: usize = 1_024;

/// Statistics on the live keys of a database, or of a subset of its slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCount {
    pub keys: u64,
    /// Number of keys that have an expiry.
    pub expiring: u64,
    /// Sum of the remaining TTLs of those keys, in milliseconds.
    pub ttl_ms: u64,
}

/// A key's effective expiry before and after a write or a sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    /// `None` if unknown.
    pub(crate) before: Option<Life>,
    pub(crate) after: Life,
}

impl Change {
    /// The key is unchanged.
    pub(crate) const NONE: Change = Change { before: Some(Life::NONE), after: Life::NONE };
    /// The key may have changed in any way.
    pub(crate) const UNKNOWN: Change = Change { before: None, after: Life::FOREVER };
}

/// The live keys of one database in one slot.
#[derive(Clone, Copy, Debug)]
struct Tally {
    /// Number of keys without an expiry. Changes to one key may be reported out of order, so this field and
    /// the next can be negative briefly.
    lasting: i32,
    expiring: i32,
    /// Lower and upper bounds on the expiry times.
    first_end: u64,
    last_end: u64,
    /// Sum of the expiry times; may wrap.
    ends: u64,
}

/// The accuracy of a slot's count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Known {
    #[default]
    Not,
    Roughly,
    Exactly,
}

#[derive(Clone, Copy, Debug, Default)]
struct SlotState {
    known: Known,
    /// The count excludes keys that expire at or before this time.
    as_of: UnixMillis,
    /// Number of changes to the slot, for validating a recount.
    changes: u32,
}

/// See the [module](self).
pub(crate) struct Census(Mutex<Counts>);

struct Counts {
    slots: Box<[SlotState]>,
    /// Indexed by database, then by slot. Empty for a database that was never written.
    databases: Vec<Vec<Tally>>,
    /// The flush versions, per database, that the counts reflect.
    horizons: Arc<Vec<Version>>,
    /// A superset of the slots whose count is inexact or includes expiring keys. [`Census::in_doubt`] examines only
    /// these, and removes the others.
    candidates: SlotSet,
    /// The time by which slots were last removed from `candidates`. If the clock goes back, all are candidates again.
    examined_at: UnixMillis,
}

/// A recount in progress: its slots, each with its change counter at the start.
pub(crate) struct Begun(Vec<(Slot, u32)>);

impl Begun {
    /// Truncates the recount to the slots before `slot`, if given.
    pub(crate) fn end_before(&mut self, slot: Option<Slot>) {
        self.0.retain(|(at, _)| slot.is_none_or(|slot| *at < slot));
    }
}

/// The result of a recount: slot, database and counts, in ring order.
#[derive(Default)]
pub(crate) struct Tallies(Vec<(Slot, u8, Tally)>);

impl Tallies {
    /// Counts a key. Keys must be added in slot order.
    pub(crate) fn add(&mut self, slot: Slot, db: u8, life: Life) {
        let mut of_slot = self.0.iter_mut().rev().take_while(|found| found.0 == slot);
        if let Some((.., tally)) = of_slot.find(|found| found.1 == db) {
            return tally.add(life);
        }
        let mut tally = Tally::default();
        tally.add(life);
        self.0.push((slot, db, tally));
    }
}

impl Default for Tally {
    fn default() -> Tally {
        Tally { lasting: 0, expiring: 0, first_end: u64::MAX, last_end: 0, ends: 0 }
    }
}

impl Tally {
    fn add(&mut self, life: Life) {
        let Some(end) = life.end() else {
            self.lasting = self.lasting.wrapping_add(1);
            return;
        };
        self.expiring = self.expiring.wrapping_add(1);
        self.first_end = self.first_end.min(end);
        self.last_end = self.last_end.max(end);
        self.ends = self.ends.wrapping_add(end);
    }

    fn remove(&mut self, life: Life) {
        let Some(end) = life.end() else {
            self.lasting = self.lasting.wrapping_sub(1);
            return;
        };
        self.expiring = self.expiring.wrapping_sub(1);
        self.ends = self.ends.wrapping_sub(end);
    }

    /// Whether some of the keys may have expired at `now`, but perhaps not all.
    fn is_in_doubt(&self, now: UnixMillis) -> bool {
        self.expiring > 0 && (self.first_end..self.last_end).contains(&now.0)
    }

    /// The keys that are live at `now`. May include some expired keys.
    fn at(&self, now: UnixMillis) -> KeyCount {
        let lasting = u64::try_from(self.lasting).unwrap_or(0);
        if self.expiring <= 0 || self.last_end <= now.0 {
            return KeyCount { keys: lasting, expiring: 0, ttl_ms: 0 };
        }
        let expiring = u64::from(self.expiring.unsigned_abs());
        let ttl = self.ends.wrapping_sub(now.0.wrapping_mul(expiring)).cast_signed();
        KeyCount { keys: lasting + expiring, expiring, ttl_ms: u64::try_from(ttl).unwrap_or(0) }
    }
}

impl std::ops::AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.ttl_ms = self.ttl_ms.saturating_add(other.ttl_ms);
    }
}

impl Census {
    /// Creates the counts with every slot uncounted.
    pub(crate) fn new(horizons: Arc<Vec<Version>>) -> Census {
        let slots = vec![SlotState::default(); usize::from(SLOTS)].into_boxed_slice();
        let (candidates, examined_at) = (SlotSet::all(), UnixMillis(0));
        Census(Mutex::new(Counts { slots, databases: Vec::new(), horizons, candidates, examined_at }))
    }

    /// Records that the store has no keys.
    pub(crate) fn set_empty(&self) {
        let mut counts = self.0.lock();
        counts.databases.clear();
        counts.slots.fill(SlotState { known: Known::Exactly, ..SlotState::default() });
    }

    /// Marks every slot as uncounted.
    pub(crate) fn forget(&self) {
        let mut counts = self.0.lock();
        counts.slots.iter_mut().for_each(|slot| slot.doubt(Known::Not));
        counts.candidates = SlotSet::all();
    }

    /// Applies `changes`, which were computed under the flush versions `flush_versions`.
    pub(crate) fn apply(&self, changes: &[(Slot, u8, Change)], horizons: &Arc<Vec<Version>>) {
        if changes.is_empty() {
            return;
        }
        let mut counts = self.0.lock();
        let has_risen = !Arc::ptr_eq(&counts.horizons, horizons);
        for &(slot, db, change) in changes {
            let is_outdated =
                has_risen && counts.horizons.get(usize::from(db)) != horizons.get(usize::from(db));
            counts.apply(slot, db, if is_outdated { Change { before: None, ..change } } else { change });
        }
    }

    /// Installs new flush versions. All commits that began before `flush_versions` took effect must have been
    /// applied. `newest` is the highest timestamp of any row, read after that point.
    pub(crate) fn flush(&self, horizons: Arc<Vec<Version>>, newest: Hlc) {
        let mut counts = self.0.lock();
        let mut known = Known::Exactly;
        for (db, horizon) in horizons.iter().enumerate() {
            if counts.horizons.get(db).copied().unwrap_or_default() == *horizon {
                continue;
            }
            let is_spared = newest >= horizon.hlc;
            if is_spared {
                known = Known::Roughly;
            }
            match counts.databases.get_mut(db) {
                // Do not clear: keys newer than the flush version remain to be counted.
                Some(tallies) if is_spared => tallies.fill(Tally::default()),
                Some(tallies) => tallies.clear(),
                None => {}
            }
        }
        counts.horizons = horizons;
        counts.candidates = SlotSet::all();
        // If no keys remain at all, previously inexact counts become exact as well.
        let is_empty = known == Known::Exactly && counts.databases.iter().all(Vec::is_empty);
        for slot in &mut counts.slots {
            slot.doubt(known);
            if is_empty && slot.known == Known::Roughly {
                slot.known = Known::Exactly;
            }
        }
    }

    /// Returns the slots among `slots` that are uncounted, and those whose count may be wrong.
    pub(crate) fn in_doubt(&self, slots: &SlotSet, now: UnixMillis) -> (SlotSet, SlotSet) {
        let mut counts = self.0.lock();
        let (mut uncounted, mut doubtful) = (SlotSet::default(), SlotSet::default());
        if now < std::mem::replace(&mut counts.examined_at, now) {
            counts.candidates = SlotSet::all();
        }
        let mut candidates = counts.candidates.clone();
        candidates.keep(slots);
        for slot in candidates.iter() {
            match counts.known(slot, now) {
                Known::Not => uncounted.insert(slot),
                Known::Roughly => doubtful.insert(slot),
                Known::Exactly if counts.has_expiring(slot) => {}
                Known::Exactly => drop(counts.candidates.remove(slot)),
            }
        }
        (uncounted, doubtful)
    }

    /// Begins a recount of the slots of `run`.
    pub(crate) fn begin(&self, run: SlotRun) -> Begun {
        let counts = self.0.lock();
        let changes = |slot| counts.slots.get(usize::from(slot)).map_or(0, |state| state.changes);
        Begun(run.iter().map(|slot| (slot, changes(slot))).collect())
    }

    /// Completes a recount of the keys that were live at `now` under the flush versions `flush_versions`. All
    /// commits that the recount may have seen must have been applied. Slots that changed since the recount
    /// began keep their counts.
    pub(crate) fn settle(
        &self,
        begun: &Begun,
        tallies: &Tallies,
        horizons: &Arc<Vec<Version>>,
        now: UnixMillis,
    ) {
        let mut counts = self.0.lock();
        if !Arc::ptr_eq(&counts.horizons, horizons) {
            return;
        }
        let mut found = tallies.0.iter().peekable();
        for &(slot, changes) in &begun.0 {
            let is_as_begun = counts.settle(slot, changes, now);
            while let Some((_, db, tally)) = found.next_if(|(at, ..)| *at == slot) {
                if is_as_begun && let Some(own) = counts.tally_mut(slot, *db) {
                    *own = *tally;
                }
            }
        }
    }

    /// The live keys of `slots` at `now`, by database. Uncounted slots are extrapolated from the others.
    pub(crate) fn count(&self, slots: &SlotSet, now: UnixMillis) -> Vec<KeyCount> {
        let counts = self.0.lock();
        let is_known =
            |slot: &Slot| counts.slots.get(usize::from(*slot)).is_some_and(|s| s.known != Known::Not);
        let known: Vec<Slot> = slots.iter().filter(is_known).collect();
        let scaled = |count: u64| match known.len() {
            0 => 0,
            known if known == slots.len() => count,
            known => {
                u64::try_from(u128::from(count) * slots.len() as u128 / known as u128).unwrap_or(u64::MAX)
            }
        };
        let of_database = |tallies: &Vec<Tally>| {
            let mut sum = KeyCount::default();
            for tally in known.iter().filter_map(|slot| tallies.get(usize::from(*slot))) {
                sum += tally.at(now);
            }
            KeyCount { keys: scaled(sum.keys), expiring: scaled(sum.expiring), ttl_ms: scaled(sum.ttl_ms) }
        };
        counts.databases.iter().map(of_database).collect()
    }

    /// The first contiguous range within `run` whose slots may have live keys of `db`, limited to
    /// [`ALIVE_MAX`] slots.
    pub(crate) fn first_alive(&self, db: u8, run: SlotRun, now: UnixMillis) -> Option<SlotRun> {
        let counts = self.0.lock();
        let tallies = counts.databases.get(usize::from(db));
        let is_alive = |slot: &Slot| {
            let tally = tallies.and_then(|tallies| tallies.get(usize::from(*slot)));
            let keys = tally.map_or(0, |tally| tally.at(now).keys);
            keys > 0 || counts.known(*slot, now) != Known::Exactly
        };
        let first = run.iter().find(is_alive)?;
        let last = (first..=run.last).take(ALIVE_MAX).take_while(is_alive).last()?;
        Some(SlotRun { first, last })
    }
}

impl Counts {
    fn tally_mut(&mut self, slot: Slot, db: u8) -> Option<&mut Tally> {
        self.candidates.insert(slot);
        let db = usize::from(db);
        if self.databases.len() <= db {
            self.databases.resize_with(db + 1, Vec::new);
        }
        let tallies = self.databases.get_mut(db)?;
        if tallies.is_empty() {
            tallies.resize(usize::from(SLOTS), Tally::default());
        }
        tallies.get_mut(usize::from(slot))
    }

    fn apply(&mut self, slot: Slot, db: u8, change: Change) {
        let Some(state) = self.slots.get_mut(usize::from(slot)) else { return };
        state.doubt(if change.before.is_some() { Known::Exactly } else { Known::Roughly });
        let as_of = state.as_of;
        let Some(tally) = self.tally_mut(slot, db) else { return };
        // Guess that a written key already existed, and that a deleted key existed if the slot has any key.
        let is_any = tally.lasting > 0;
        let guess = if change.after == Life::NONE && is_any { Life::FOREVER } else { change.after };
        let before = change.before.unwrap_or(guess);
        if before.is_left_at(as_of) {
            tally.remove(before);
        }
        if change.after.is_left_at(as_of) {
            tally.add(change.after);
        }
    }

    /// If the change counter of `slot` still equals `changes`, resets its counts to zero, marks it exact and
    /// returns `true`.
    fn settle(&mut self, slot: Slot, changes: u32, as_of: UnixMillis) -> bool {
        let Some(state) = self.slots.get_mut(usize::from(slot)).filter(|state| state.changes == changes)
        else {
            return false;
        };
        (state.known, state.as_of) = (Known::Exactly, as_of);
        self.candidates.insert(slot);
        let tallies = self.databases.iter_mut().filter_map(|tallies| tallies.get_mut(usize::from(slot)));
        tallies.for_each(|tally| *tally = Tally::default());
        true
    }

    fn has_expiring(&self, slot: Slot) -> bool {
        let mut tallies = self.databases.iter().filter_map(|tallies| tallies.get(usize::from(slot)));
        tallies.any(|tally| tally.expiring > 0)
    }

    fn known(&self, slot: Slot, now: UnixMillis) -> Known {
        let Some(&SlotState { known, as_of, .. }) = self.slots.get(usize::from(slot)) else {
            return Known::Not;
        };
        let mut tallies = self.databases.iter().filter_map(|tallies| tallies.get(usize::from(slot)));
        // A count as of a later time omits keys that are live now: the clock has been set back since.
        if now < as_of || tallies.any(|tally| tally.is_in_doubt(now)) {
            known.min(Known::Roughly)
        } else {
            known
        }
    }
}

impl SlotState {
    /// Records a change, and lowers the slot's accuracy to at most `accuracy`.
    fn doubt(&mut self, known: Known) {
        self.changes = self.changes.wrapping_add(1);
        self.known = self.known.min(known);
    }
}
