//! Sweeping: expired rows become tombstones of the same version, and their values are freed.
//!
//! The expiry index has an entry for each row that was written with an expiry, in order of time, so a pass touches what
//! is due and nothing else. An entry goes in the batch that settles it:
//!
//! - the row is the newest of its cell: a tombstone of the same version and expiry takes its place, under the same row
//!   key. Every replica does so for itself and comes to the same bytes;
//! - the row holds siblings: those that have expired lose their values, and the row stays as it is otherwise. The next of
//!   them that expires gives it an entry again;
//! - it is superseded, or no longer there: nothing else to do;
//! - it was swept before (its value was delivered once more and swept in between): nothing else to do.
//!
//! A collection that has expired is not swept: others may have prolonged it. Its entry stays, and the key is named to whoever has it closed
//! by its leader ([`SweepStep::expired`]). Then its deadline is superseded. So are elements that were parts of a string.
//!
//! A batch that puts a value with an expiry puts its entry, so however deliveries and sweeps are interleaved, a value in
//! the engine has an entry and will be swept. For readers the tombstone and the expired value are the same, and so they
//! are for digests, which cover versions only. Sweeps need not be durable: what a crash undoes is done again.

use std::collections::BTreeSet;

use super::Store;
use super::hints::PASS_TRIES_MAX;
use crate::batch::Batch;
use crate::census::Change;
use crate::elements::{Elements, Place};
use crate::encode::{decode_row_key, decode_row_value, put_key, row_of};
use crate::engine::{Advance, Tier};
use crate::error::StorageError;
use crate::expiry::{self, Due};
use crate::family::Family;
use crate::horizon;
use crate::key::{Extent, KeyRef};
use crate::record::Life;
use crate::row::{Body, Cell, Row};
use crate::siblings::SiblingSet;
use crate::version::{UnixMillis, Version};

/// How far a pass over the due part of the expiry index has come. [`SweepPass::default`] begins one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepPass {
    /// The last entry that was looked at; empty at the beginning.
    after: Vec<u8>,
}

/// What one step of a pass came to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepStep {
    /// Index entries that were due.
    pub due: usize,
    /// Rows that became tombstones, or of which siblings were swept.
    pub swept: usize,
    /// Bytes of the values that were freed.
    pub bytes_freed: u64,
    /// Entries left to the next pass, since their keys were being written.
    pub busy: usize,
    /// Collections that have expired, and are still there, and strings that have left elements.
    pub expired: Vec<(u8, Vec<u8>)>,
    /// When the first of the entries expired.
    pub oldest: Option<UnixMillis>,
    /// Where to go on; `None` when nothing that is due is left of the pass.
    pub next: Option<SweepPass>,
}

impl Store {
    /// Looks at the next `limit` entries of the expiry index that are due at `now` and sweeps them, in one batch. For a
    /// thread that may block, one call at a time.
    ///
    /// `now` should lie behind the wall clock by as much as clocks may differ: a reader whose clock is slow may still be
    /// shown what is not swept.
    pub fn sweep(&self, pass: SweepPass, now: UnixMillis, limit: usize) -> Result<SweepStep, StorageError> {
        self.check_poison()?;
        let (due, after) = expiry::due(self.engine.as_ref(), pass.after, now, limit)?;
        let mut step = SweepStep {
            due: due.len(),
            oldest: due.first().map(|due| due.expiry),
            next: (due.len() >= limit).then_some(SweepPass { after }),
            ..SweepStep::default()
        };
        let (collections, due): (Vec<Due>, Vec<Due>) =
            due.into_iter().partition(|due| due.cell == Cell::Element { place: Place::DEADLINE });
        step.expired = self.still_there(collections)?;
        let begun: Vec<&Due> = self.begin_sweeping(&due);
        step.busy = due.len() - begun.len();
        let _under_way = self.tree.marks.enter();
        let horizons = self.horizons.all();
        let swept = self.sweep_begun(&begun, now, &horizons);
        let of_each = swept.as_deref().unwrap_or_default().iter().copied().chain(std::iter::repeat(None));
        let mut changes = Vec::new();
        for (due, of_row) in begun.into_iter().zip(of_each) {
            if swept.is_err() {
                // What the engine holds now is not known.
                let key = KeyRef::new(due.db, &due.key);
                self.cache.remove(key.hash64(), key);
                continue;
            }
            let is_newest = self.end_sweeping(due);
            let Some(Swept { freed, has_more, change }) = of_row else { continue };
            step.swept += 1;
            step.bytes_freed += freed;
            if is_newest {
                changes.push((KeyRef::new(due.db, &due.key).slot(), due.db, change));
            }
            if has_more {
                step.expired.push((due.db, due.key.clone()));
            }
        }
        self.census.apply(&changes, &horizons);
        swept.map(|_| step)
    }

    /// Those of `collections` that are still there. The entries of all others go.
    fn still_there(&self, collections: Vec<Due>) -> Result<Vec<(u8, Vec<u8>)>, StorageError> {
        let (mut expired, mut batch) = (Vec::new(), Batch::default());
        for due in collections {
            let record = self.read(KeyRef::new(due.db, &due.key).to(Extent::HEAD))?;
            let is_due = |elements: &Elements| elements.version_of(Place::DEADLINE) == Some(due.version);
            if record.elements().is_some_and(is_due) && record.is_live(UnixMillis(0)) {
                expired.push((due.db, due.key));
            } else {
                let mut entry = Vec::new();
                expiry::put_due(&mut entry, &due);
                batch.delete(Family::Expiry, &entry);
            }
        }
        if !batch.is_empty() {
            self.write_removal(&mut batch)?;
        }
        Ok(expired)
    }

    /// Those of `due` whose place in the cache could be had alone, so that nothing else of their keys is being removed.
    fn begin_sweeping<'a>(&self, due: &'a [Due]) -> Vec<&'a Due> {
        let mut held = BTreeSet::new();
        let begins = |due: &&Due| {
            let hash = KeyRef::new(due.db, &due.key).hash64();
            let place = self.cache.place(hash);
            if held.contains(&place) {
                self.cache.begin(hash, true);
                return true;
            }
            let is_begun = self.begin_alone(hash, PASS_TRIES_MAX);
            if is_begun {
                held.insert(place);
            }
            is_begun
        };
        due.iter().filter(begins).collect()
    }

    /// What is begun is over: the cache is told. Answers whether the row of `due` was the newest, as far as is known.
    fn end_sweeping(&self, due: &Due) -> bool {
        let key = KeyRef::new(due.db, &due.key);
        if due.cell == Cell::Register {
            let (cell, version, expiry) = (due.cell, due.version, Some(due.expiry));
            return self
                .cache
                .sweep(key.hash64(), &Row { key, cell, version, expiry, body: Body::Tombstone });
        }
        self.cache.remove(key.hash64(), key);
        true
    }

    /// Sweeps the rows of `begun`. Answers what became of each.
    fn sweep_begun(
        &self,
        begun: &[&Due],
        now: UnixMillis,
        horizons: &[Version],
    ) -> Result<Vec<Option<Swept>>, StorageError> {
        let (mut batch, mut swept) = (Batch::default(), Vec::with_capacity(begun.len()));
        for due in begun {
            // Before the row, which may put the next one.
            let mut entry = Vec::new();
            expiry::put_due(&mut entry, due);
            batch.delete(Family::Expiry, &entry);
            let horizon = horizon::of(horizons, due.db);
            swept.push(self.sweep_row(due, now, horizon, &mut batch)?);
        }
        if !batch.is_empty() {
            self.write_removal(&mut batch)?;
        }
        Ok(swept)
    }

    /// Adds what is left of the row of `due` at `now` to `batch`, if that is the newest of its cell and has a value that
    /// expired and was not swept.
    fn sweep_row(
        &self,
        due: &Due,
        now: UnixMillis,
        horizon: Version,
        batch: &mut Batch,
    ) -> Result<Option<Swept>, StorageError> {
        let key = KeyRef::new(due.db, &due.key);
        let mut start = Vec::new();
        put_key(&mut start, key);
        let (mut swept, mut has_siblings, mut has_more) = (None, false, false);
        // When it expires was changed since.
        let mut is_overruled = false;
        self.engine.walk_key(&start, Tier::Disk, &mut |row_key, row_value| {
            let parts = decode_row_key(row_key)?;
            has_siblings |= matches!(parts.cell, Cell::Siblings { .. });
            let is_of_string = matches!(parts.cell, Cell::Element { place } if place.is_of_string());
            has_more |= is_of_string && parts.version > due.version;
            is_overruled |=
                parts.cell == Cell::Element { place: Place::DEADLINE } && parts.version > due.version;
            if parts.cell != due.cell {
                return Ok(Advance::NextCell);
            }
            if parts.part.is_some() {
                if parts.version == due.version {
                    batch.delete(Family::Rows, row_key);
                }
                return Ok(Advance::Next);
            }
            let value = decode_row_value(row_value)?;
            let row = row_of(key, &parts, &value);
            if row.version != due.version || is_overruled {
                return Ok(Advance::Stop);
            }
            let freed = match row.body {
                Body::Value(bytes) | Body::Formed(_, bytes) => {
                    batch.sweep(&Row { body: Body::Tombstone, ..row });
                    Some((bytes.len() + value.in_parts) as u64)
                }
                Body::Siblings { base, set } => sweep_siblings(&row, base, set, now, batch)?,
                Body::Tombstone | Body::Counter { .. } => None,
            };
            let before = (!has_siblings).then(|| Life::of_row(&row, horizon));
            let change = before.map_or(Change::UNKNOWN, |_| Change { before, after: Life::NONE });
            swept = freed.map(|freed| Swept { freed, change, has_more });
            // Its parts come next.
            Ok(if value.in_parts > 0 { Advance::NextCell } else { Advance::Stop })
        })?;
        Ok(swept)
    }
}

/// What became of a row that was swept.
#[derive(Clone, Copy, Debug)]
struct Swept {
    /// How many bytes that has freed.
    freed: u64,
    /// It was a string of which there are elements.
    has_more: bool,
    /// What it makes of the key, if the row is its newest.
    change: Change,
}

/// Adds `row`, a sibling row, without the values that have expired at `now`.
fn sweep_siblings(
    row: &Row<'_>,
    base: Version,
    set: &[u8],
    now: UnixMillis,
    batch: &mut Batch,
) -> Result<Option<u64>, StorageError> {
    let mut set =
        SiblingSet::decode(set).map_err(|_| StorageError::damaged("a row's siblings do not parse"))?;
    let Some(freed) = set.sweep(now) else { return Ok(None) };
    let mut left = Vec::new();
    set.encode(&mut left);
    batch.sweep(&Row { body: Body::Siblings { base, set: &left }, ..*row });
    Ok(Some(freed as u64))
}
