//! Streaming reads of a collection that may not fit in memory: a projection of its elements, or a summary of
//! all.

use std::collections::BTreeSet;

use super::{Found, Strings};
use crate::elements::{Kind, Place};
use crate::encode::{KIND_REGISTER, decode_row_key, decode_row_value, put_key};
use crate::engine::{Advance, Engine, Tier};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::row::{Body, Cell};
use crate::version::Version;

/// Maximum number of attempts at a summary, which restarts if the key is replaced concurrently.
const TRIES_MAX: usize = 8;

/// What [`Large::pass`] does with an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    Keep,
    /// Omit the element, but include it in the record's lengths and digest.
    Count,
    Skip,
    /// Omit the element and all that follow.
    Stop,
}

/// A reader for one key on disk.
pub(crate) struct Large<'a> {
    engine: &'a dyn Engine,
    /// The common prefix of the key's row keys.
    shared: Vec<u8>,
    /// Elements at or below this version are superseded. The register sorts after them, so it is read
    /// separately first.
    base: Version,
}

impl<'a> Large<'a> {
    /// Opens `key`, ignoring rows at or below the flush version `flush_version`.
    pub(crate) fn open(
        engine: &'a dyn Engine,
        key: KeyRef<'_>,
        horizon: Version,
    ) -> Result<Large<'a>, StorageError> {
        let (mut shared, mut base) = (Vec::new(), horizon);
        put_key(&mut shared, key);
        engine.walk_key(&[&shared[..], &[KIND_REGISTER]].concat(), Tier::Disk, &mut |row_key, _| {
            base = base.max(decode_row_key(row_key)?.version);
            Ok(Advance::Stop)
        })?;
        Ok(Large { engine, shared, base })
    }

    /// The version up to which elements are superseded.
    pub(crate) fn base(&self) -> Version {
        self.base
    }

    /// Reads the record with its collection-wide rows. Passes the newest row of every other element that is
    /// not superseded, from ID `from` on, to `choose`, in the form that
    /// [`Elements::put`](crate::Elements::put) accepts.
    pub(crate) fn pass(
        &self,
        strings: Strings,
        from: Place,
        mut choose: impl FnMut(Place, Version, Option<&[u8]>) -> Choice,
    ) -> Result<Found, StorageError> {
        let mut found = Found::default();
        found.cells.elements_mut().raise_base(self.base);
        found.cells.elements_mut().put_off_order();
        self.engine.walk_key(&self.shared, Tier::Past, &mut |row_key, row_value| {
            let (key, value) = (decode_row_key(row_key)?, decode_row_value(row_value)?);
            let elements = found.cells.elements_mut();
            let place = match key.cell {
                Cell::Element { place } if !concerns_all(place) => place,
                _ => return found.take(&key, &value, strings),
            };
            if place < from {
                return Ok(Advance::Element(from));
            }
            if key.version <= self.base || elements.is_taken(place, key.version, value.body.bytes()) {
                found.elements += 1;
                return Ok(Advance::NextCell);
            }
            match choose(place, key.version, value.body.bytes()) {
                Choice::Keep => return found.take(&key, &value, strings),
                Choice::Count => elements.count(place, key.version, value.body.bytes()),
                Choice::Skip => {}
                Choice::Stop => return Ok(Advance::Register),
            }
            Ok(Advance::NextCell)
        })?;
        found.check()?;
        Ok(found)
    }

    /// Reads the record with the digest and lengths of all elements, but keeps only the first element that
    /// satisfies `is_wanted`, if any. Strings are left empty. Takes linear time and constant memory.
    pub(crate) fn summary(
        mut self,
        is_wanted: impl Fn(Version, Option<&[u8]>) -> bool,
    ) -> Result<Found, StorageError> {
        for _ in 0..TRIES_MAX {
            let (mut oldest, mut has_one) = (None::<Version>, false);
            let found = self.pass(Strings::None, Place::FIRST, |_, version, content| {
                oldest = Some(oldest.map_or(version, |oldest| oldest.min(version)));
                let is_kept = is_wanted(version, content) && !std::mem::replace(&mut has_one, true);
                if is_kept { Choice::Keep } else { Choice::Count }
            })?;
            self.base = found.complete.as_ref().map_or(self.base, |record| record.base().max(self.base));
            // If a new register superseded elements that were already counted, start over: they cannot be
            // subtracted.
            if oldest.is_none_or(|oldest| oldest > self.base) {
                return Ok(found);
            }
        }
        Err(StorageError::Failed { what: "a large key was overwritten during every attempt to read it".into() })
    }

    /// Reads a projection: the elements with the IDs in `ids`, and the kinds that have other elements.
    /// Long strings are left empty.
    pub(crate) fn excerpt(&self, places: &[u8]) -> Result<Found, StorageError> {
        let named: BTreeSet<Place> = Place::all_of(places).chain([Place::REWRITTEN]).collect();
        let mut found = Found::default();
        self.engine.walk_key(&self.shared, Tier::Disk, &mut |row_key, row_value| {
            let (key, value) = (decode_row_key(row_key)?, decode_row_value(row_value)?);
            let place = match key.cell {
                Cell::Element { place } if !concerns_all(place) && !named.contains(&place) => place,
                _ => return found.take(&key, &value, Strings::Short),
            };
            let elements = found.cells.elements_mut();
            if key.version > self.base
                && value.body != Body::Tombstone
                && !elements.is_taken(place, key.version, value.body.bytes())
            {
                elements.see_others(place.kind.bit());
            }
            if !elements.has_others(place.kind) {
                return Ok(Advance::NextCell);
            }
            let next_kind = Kind::of_code(place.kind as u8 + 1).map(|kind| Place { kind, at: 0 });
            let next = named.range(place..).next().copied().into_iter().chain(next_kind).min();
            Ok(next.map_or(Advance::Register, Advance::Element))
        })?;
        Ok(found)
    }
}

fn concerns_all(place: Place) -> bool {
    place.kind == Kind::Head || place == Place::REWRITTEN
}
