//! Orders the expiry of a key relative to the writes that extend its TTL.
//!
//! An expiry changes no version, so validation by digests cannot detect it. A *renewal*, such as `PERSIST`, that
//! was computed before the expiry could therefore commit after another client has seen the key as absent, and
//! the key would reappear. Two rules prevent that:
//!
//! - A quorum read or a transaction that finds a recently expired key first *fences* a majority of the replicas,
//!   which then reject the renewals from before the expiry. As with CockroachDB's timestamp cache, a write is
//!   retried only if a reader has observed the state that the write would invalidate.
//! - Once a key has been expired for `max-clock-skew`, replicas reject such renewals without a fence. Readers
//!   then need no fence, and the expiry sweeper may remove the value.
//!
//! See `docs/decisions/expiry-fences.md`.

use gyre_storage::{Hlc, UnixMillis, Version};

/// A node's current time, for comparisons with the expiry times of keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiryClock {
    pub(super) now: UnixMillis,
    pub(super) skew_ms_max: u64,
}

impl ExpiryClock {
    /// Whether a reader that observes `expiry` must fence the replicas. A replica's clock may be behind, so this
    /// period lasts for `max-clock-skew` after the expiry has become [final](ExpiryClock::is_final).
    pub(super) fn needs_fence(self, expiry: UnixMillis) -> bool {
        self.elapsed_ms(expiry).is_some_and(|elapsed_ms| elapsed_ms / 2 < self.skew_ms_max)
    }

    /// Whether `expiry` has passed so long ago that no renewal from before that time is accepted.
    pub(super) fn is_final(self, expiry: UnixMillis) -> bool {
        self.elapsed_ms(expiry).is_some_and(|elapsed_ms| elapsed_ms >= self.skew_ms_max)
    }

    /// The time since `expiry`; `None` if it is in the future.
    fn elapsed_ms(self, expiry: UnixMillis) -> Option<u64> {
        self.now.0.checked_sub(expiry.0)
    }
}

/// The version up to which the fence for `expiry` rejects writes. `expiry` must have passed.
pub(super) fn fence_version(expiry: UnixMillis) -> Version {
    Version { hlc: Hlc::from_millis(expiry.0), node: 0 }
}
