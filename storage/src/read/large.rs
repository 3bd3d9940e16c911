//! Reading a key whose elements may be more than memory holds: some of them, or what all of them add up to.

use std::collections::BTreeSet;

use super::{Found, Strings};
use crate::elements::{Kind, Place};
use crate::encode::{KIND_REGISTER, decode_row_key, decode_row_value, put_key};
use crate::engine::{Advance, Engine, Tier};
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::row::{Body, Cell};
use crate::version::Version;

/// How often a summary is begun anew since its key was replaced meanwhile.
const TRIES_MAX: usize = 8;

/// What becomes of an element that is [passed](Large::pass).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    Keep,
    /// It is left out, but the record has the lengths and the digest that it would have with it.
    Count,
    Skip,
    /// It is left out, and all behind it.
    Stop,
}

/// A key on disk.
pub(crate) struct Large<'a> {
    engine: &'a dyn Engine,
    /// What its rows begin with.
    shared: Vec<u8>,
    /// Elements up to this are void. The register stands behind them, so it is looked at first.
    base: Version,
}

impl<'a> Large<'a> {
    /// `key`, of which all is void that is no newer than `horizon`.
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

    /// The version up to which elements are void.
    pub(crate) fn base(&self) -> Version {
        self.base
    }

    /// The record with what concerns all its elements. Each other one that is not void, from the place `from` on, is shown to `choose`: its newest
    /// row, as [`Elements::put`](crate::Elements::put) takes it.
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

    /// The record with the digest and the lengths of all its elements, but of these themselves only the first that `is_wanted`, if any is. Strings
    /// are left empty. Takes time by the number of elements, and no memory.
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
            // What was counted cannot be taken out again.
            if oldest.is_none_or(|oldest| oldest > self.base) {
                return Ok(found);
            }
        }
        Err(StorageError::Failed { what: "a large key is replaced faster than it can be read".into() })
    }

    /// The record with the elements at `places`, and of what kinds there are more. Long strings are left empty.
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
