//! Determines the `keymiss` events of a command that fails.
//!
//! Redis publishes `keymiss` when it looks up a key, so a failing command reports the absent keys that it has
//! looked up before the error. Most commands validate their arguments first and cannot fail on an absent key,
//! so they report nothing. The others declare the order of their checks as [`Lookups`].

use gyre_protocol::Args;
use gyre_storage::{ElementKind, Record, UnixMillis};

use super::events::KeyTransition;

/// How a command interleaves its key lookups with the checks that can make it fail.
#[derive(Clone, Copy)]
pub struct Lookups {
    /// Whether the arguments that are validated before the first lookup are valid.
    pub(crate) is_reached: fn(Args<'_>) -> bool,
    /// Whether the command continues with the next key after it has found this existing key.
    pub(crate) accepts: fn(&Record, UnixMillis) -> bool,
}

impl Lookups {
    /// All keys are looked up before anything is validated.
    pub(crate) const FIRST: Lookups = Lookups::until_rejected(|_, _| true);
    /// The keys are looked up in order, until one is not a set.
    pub(crate) const SETS: Lookups =
        Lookups::until_rejected(|record, now| record.collection_kind(now) == Some(ElementKind::Set));
    /// The keys are looked up in order, until one is neither a set nor a sorted set.
    pub(crate) const ANY_SETS: Lookups = Lookups::until_rejected(|record, now| {
        matches!(record.collection_kind(now), Some(ElementKind::Set | ElementKind::SortedSet))
    });

    /// The keys are looked up in order, until `accepts` returns `false` for one that exists.
    pub(crate) const fn until_rejected(accepts: fn(&Record, UnixMillis) -> bool) -> Lookups {
        Lookups { is_reached: |_| true, accepts }
    }

    /// Like `self`, but no key is looked up unless the request satisfies `is_valid`.
    pub(crate) const fn only_if(self, is_valid: fn(Args<'_>) -> bool) -> Lookups {
        Lookups { is_reached: is_valid, ..self }
    }

    /// The `keys` for which the failed request `args` causes `keymiss`, in order.
    pub fn misses<'a, 'k>(
        self,
        args: Args<'_>,
        keys: &'a [KeyTransition<'k>],
        now: UnixMillis,
    ) -> impl Iterator<Item = &'a KeyTransition<'k>> + use<'a, 'k> {
        let keys = if (self.is_reached)(args) { keys } else { &[] };
        keys.iter()
            .filter(|key| key.reports_miss)
            .take_while(move |key| !key.before.is_live(now) || (self.accepts)(&key.before, now))
            .filter(move |key| !key.before.is_live(now))
    }
}
