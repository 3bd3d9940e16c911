//! A key's effective expiry, derived from all its rows.

use super::{Record, Register};
use crate::elements::Elements;
use crate::row::{Body, Row};
use crate::version::{UnixMillis, Version};

/// A key's effective expiry: the first Unix millisecond at which the key no longer exists for any read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Life(u64);

impl Life {
    /// The key does not exist.
    pub(crate) const NONE: Life = Life(0);
    /// The key never expires.
    pub(crate) const FOREVER: Life = Life(u64::MAX);

    /// The effective expiry of a value with `expiry`.
    pub(crate) fn until(expiry: Option<UnixMillis>) -> Life {
        expiry.map_or(Life::FOREVER, |at| Life(at.0.min(u64::MAX - 1)))
    }

    /// Whether the key still exists at `now`.
    pub(crate) fn is_left_at(self, now: UnixMillis) -> bool {
        self.0 > now.0
    }

    /// The expiry time; `None` if the key never expires.
    pub(crate) fn end(self) -> Option<u64> {
        (self != Life::FOREVER).then_some(self.0)
    }

    /// The effective expiry of a key whose only row is `row`, under the flush version `flush_version`.
    pub(crate) fn of_row(row: &Row<'_>, horizon: Version) -> Life {
        match (Register::of(row), row.body) {
            (Some(register), _) if register.version > horizon => register.life(),
            (Some(_), _) => Life::NONE,
            (None, Body::Counter { base, .. }) if base == horizon && row.version > horizon => Life::FOREVER,
            (None, Body::Counter { .. }) => Life::NONE,
            (None, _) => Record::of_row(row).life(horizon),
        }
    }
}

impl Register<'_> {
    fn life(&self) -> Life {
        if self.value.is_some() { Life::until(self.expiry) } else { Life::NONE }
    }
}

impl Record {
    /// The effective expiry under the flush version `flush_version`: the key has a [view](Record::view) before that
    /// time, and none after. Cheap for keys without siblings.
    pub(crate) fn life(&self, horizon: Version) -> Life {
        let elements = self.elements().map(|elements| elements.since(horizon));
        let collection = elements.filter(|elements| elements.kind().is_some());
        // A string takes precedence over elements.
        self.string_life(horizon)
            .max(collection.map_or(Life::NONE, |elements| Life::until(elements.expiry())))
    }

    /// The effective expiry of the key's string value.
    pub(super) fn string_life(&self, horizon: Version) -> Life {
        if self.has_sibling_cells() {
            self.under_horizon(horizon).life_of_siblings()
        } else {
            self.plain_life(horizon)
        }
    }

    /// The effective expiry of the [plain view](Record::plain_view).
    fn plain_life(&self, horizon: Version) -> Life {
        let register = self.register().filter(|register| register.version > horizon);
        let elements = self.elements().map(|elements| elements.since(horizon));
        let elements = elements.as_deref();
        let is_there = register.is_some_and(|register| register.value.is_some())
            && !elements.is_some_and(Elements::is_rewritten)
            || elements.is_some_and(Elements::has_string)
            || self.counting_above(horizon).next().is_some();
        match elements.and_then(Elements::deadline) {
            _ if !is_there => Life::NONE,
            Some(deadline) => Life::until(deadline),
            None if register.is_some_and(|register| register.is_swept()) => Life::NONE,
            None => Life::until(register.and_then(|register| register.expiry)),
        }
    }

    /// The latest effective expiry of any visible value.
    fn life_of_siblings(&self) -> Life {
        let state = self.sibling_state();
        let live = state.set.siblings().iter().filter(|sibling| sibling.is_live(UnixMillis(0)));
        let longest = live.map(|sibling| Life::until(sibling.expiry)).fold(Life::NONE, Life::max);
        match state.plain {
            Some(dot) if !state.set.seen().covers(dot) => longest.max(self.plain_life(Version::ZERO)),
            _ => longest,
        }
    }
}
