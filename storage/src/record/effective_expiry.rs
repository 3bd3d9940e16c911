//! A key's *effective expiry*: the time at which the key as a whole ceases to exist. It is derived from all
//! the key's rows, because a key can have several expiries: one for its register (the cell that holds its
//! string value), one for each sibling, and one for its collection.
//!
//! Several functions here take a `flush_version` argument. They ignore the rows at or below that version,
//! which `FLUSHDB` has deleted.

use super::{Record, Register};
use crate::elements::Elements;
use crate::row::{Body, Row};
use crate::version::{Hlc, UnixMillis, Version};

/// A key's effective expiry: the first Unix millisecond at which the key no longer exists for any read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EffectiveExpiry(u64);

impl EffectiveExpiry {
    /// The key does not exist.
    pub(crate) const ABSENT: EffectiveExpiry = EffectiveExpiry(0);
    /// The key never expires.
    pub(crate) const NEVER: EffectiveExpiry = EffectiveExpiry(u64::MAX);

    /// The effective expiry of a value with `expiry`.
    pub(crate) fn from_expiry(expiry: Option<UnixMillis>) -> EffectiveExpiry {
        expiry.map_or(EffectiveExpiry::NEVER, |at| EffectiveExpiry(at.0.min(u64::MAX - 1)))
    }

    /// Whether the key still exists at `now`.
    pub(crate) fn is_live_at(self, now: UnixMillis) -> bool {
        self.0 > now.0
    }

    /// The expiry time; `None` if the key never expires.
    pub(crate) fn expires_at(self) -> Option<u64> {
        (self != EffectiveExpiry::NEVER).then_some(self.0)
    }

    /// The effective expiry of a key whose only row is `row`.
    pub(crate) fn from_row(row: &Row<'_>, flush_version: Version) -> EffectiveExpiry {
        match (Register::from_row(row), row.body) {
            (Some(register), _) if register.version > flush_version => register.effective_expiry(),
            (Some(_), _) => EffectiveExpiry::ABSENT,
            // Without a register row, a counter cell contributes to the value only if its base (the version
            // that its increments build on) is `flush_version`.
            (None, Body::Counter { base, .. }) if base == flush_version && row.version > flush_version => {
                EffectiveExpiry::NEVER
            }
            (None, Body::Counter { .. }) => EffectiveExpiry::ABSENT,
            (None, _) => Record::from_row(row).effective_expiry(flush_version),
        }
    }
}

/// The node in the version of an [expiry tombstone](Record::expiry_tombstone). No node has this ID.
const NO_NODE: u64 = 0;

impl Register<'_> {
    /// Whether this is an [expiry tombstone](Record::expiry_tombstone).
    pub fn is_expiry_tombstone(&self) -> bool {
        self.version.node == NO_NODE
    }

    fn effective_expiry(&self) -> EffectiveExpiry {
        if self.value.is_some() { EffectiveExpiry::from_expiry(self.expiry) } else { EffectiveExpiry::ABSENT }
    }
}

impl Record {
    /// If the key has expired, the version of a tombstone that deletes it as of its expiry. All datacenters compute the
    /// same version, so the counters and elements that they write afterward merge.
    pub fn expiry_tombstone(&self, now: UnixMillis) -> Option<Version> {
        if self.is_purge_marker() {
            // A tombstone at or below the GC watermark would itself be hidden.
            return self.purge_marker_base();
        }
        let expiry = self.string_expiry().filter(|_| self.has_expired(now) && !self.has_siblings())?;
        let newest = self.elements().map_or(Version::ZERO, Elements::newest_version).max(self.base());
        Some(Version {
            hlc: Hlc::from_millis(expiry.0).max(Hlc(newest.hlc.0.saturating_add(1))),
            node: NO_NODE,
        })
    }

    /// The key's effective expiry: [`Record::view`] returns a value before that time, and `None` from then
    /// on. Cheap for keys without siblings.
    pub(crate) fn effective_expiry(&self, flush_version: Version) -> EffectiveExpiry {
        if let Some((_, expiry)) = self.simple_string().filter(|_| self.base() > flush_version) {
            return EffectiveExpiry::from_expiry(expiry);
        }
        if self.elements().is_some_and(|elements| !elements.is_newer_than(flush_version)) {
            return self.clone().without_flushed_elements(flush_version).effective_expiry(flush_version);
        }
        let collection = self.elements().filter(|elements| elements.kind().is_some());
        // A key can have both a string and a collection. Clients then see only the string until it expires,
        // and the collection afterward. So the key exists until both have expired.
        self.effective_string_expiry(flush_version).max(
            collection
                .map_or(EffectiveExpiry::ABSENT, |elements| EffectiveExpiry::from_expiry(elements.expiry())),
        )
    }

    /// The time at which the key expired, if it has expired by `now` and has not been swept or deleted.
    pub fn expired_at(&self, now: UnixMillis) -> Option<UnixMillis> {
        let expiry = self.effective_expiry(Version::ZERO);
        (expiry != EffectiveExpiry::ABSENT && !expiry.is_live_at(now)).then_some(UnixMillis(expiry.0))
    }

    /// The effective expiry of the key's string value.
    pub(super) fn effective_string_expiry(&self, flush_version: Version) -> EffectiveExpiry {
        if self.has_sibling_cells() {
            self.apply_flush_version(flush_version).effective_sibling_expiry()
        } else {
            self.effective_plain_expiry(flush_version)
        }
    }

    /// The effective expiry of the [plain value](Record::plain_view), the string that was written without a
    /// causal context.
    fn effective_plain_expiry(&self, flush_version: Version) -> EffectiveExpiry {
        let register = self.register().filter(|register| register.version > flush_version);
        let elements = self.elements();
        debug_assert!(elements.is_none_or(|elements| elements.is_newer_than(flush_version)));
        let exists = register.is_some_and(|register| register.value.is_some())
            && !elements.is_some_and(Elements::is_rewritten)
            || elements.is_some_and(Elements::has_string)
            || self.has_counters() && self.active_counters_above(flush_version).next().is_some();
        match elements.and_then(Elements::expiry_override) {
            _ if !exists => EffectiveExpiry::ABSENT,
            Some(expiry) => EffectiveExpiry::from_expiry(expiry),
            None if register.is_some_and(|register| register.is_swept()) => EffectiveExpiry::ABSENT,
            None => EffectiveExpiry::from_expiry(register.and_then(|register| register.expiry)),
        }
    }

    /// For a key with siblings: the latest effective expiry among its siblings, including the plain value
    /// (the one written without a causal context), unless a write with a causal context has replaced that
    /// value.
    fn effective_sibling_expiry(&self) -> EffectiveExpiry {
        let state = self.sibling_state();
        // No expiry is as early as time 0, so this filter removes only the siblings whose values the expiry
        // sweeper has freed.
        let unswept_siblings = state.set.siblings().iter().filter(|sibling| sibling.is_live(UnixMillis(0)));
        let latest_expiry = unswept_siblings
            .map(|sibling| EffectiveExpiry::from_expiry(sibling.expiry))
            .fold(EffectiveExpiry::ABSENT, EffectiveExpiry::max);
        match state.plain_dot {
            Some(dot) if !state.set.version_vector().covers(dot) => {
                latest_expiry.max(self.effective_plain_expiry(Version::ZERO))
            }
            _ => latest_expiry,
        }
    }
}
