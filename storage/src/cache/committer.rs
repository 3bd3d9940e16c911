//! Applies the rows of a commit to the row cache.

use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::group::GroupLocation;
use super::{RowCache, Stripe, WriteLease};
use crate::key_counts::ExpiryTransition;
use crate::record::EffectiveExpiry;
use crate::row::{Cell, Row};
use crate::version::Version;
use crate::visibility::Visibility;

/// Finishes the rows of one commit. A key's stripe stays locked until a row of another key is finished, or the
/// committer is dropped. Consecutive rows of a key, such as a transaction's deletion of a hash and the fields
/// that replace it, therefore become visible atomically.
pub(crate) struct Committer<'a> {
    cache: &'a RowCache,
    /// Whether a row that is known to be the whole record of an uncached key is added to the cache.
    pub(crate) adds_keys: bool,
    /// The key hash of the latest row, and the lock on its stripe.
    locked: Option<(u64, MutexGuard<'a, Stripe>)>,
}

#[expect(clippy::indexing_slicing, reason = "the indexes of a GroupLocation are always in range")]
impl<'a> Committer<'a> {
    pub(super) fn new(cache: &'a RowCache) -> Committer<'a> {
        Committer { cache, adds_keys: true, locked: None }
    }

    fn lock(&mut self, hash: u64) -> &mut Stripe {
        // Release the previous lock first, so that a thread never waits for a stripe while it holds another.
        self.locked.take_if(|(locked_hash, _)| *locked_hash != hash);
        let stripe = &self.cache.stripes[GroupLocation::of(hash).stripe];
        &mut self.locked.get_or_insert_with(|| (hash, stripe.lock())).1
    }

    /// Finishes the commit of `row`, which has been written to the engine. Returns the change in the key's
    /// effective expiry, or `None` if the expiry is known to be unchanged. `visibility` determines which rows
    /// are hidden, for example by `FLUSHDB`. `scratch` is a reusable buffer.
    pub(crate) fn finish(
        &mut self,
        hash: u64,
        lease: WriteLease,
        row: &Row<'_>,
        visibility: &Visibility,
        scratch: &mut Vec<u8>,
    ) -> Option<ExpiryTransition> {
        let (cache, location) = (self.cache, GroupLocation::of(hash));
        let (group, adds_keys) = (&cache.groups[location.group], self.adds_keys);
        let stripe = self.lock(hash);
        let finished = group.rows_finished.fetch_add(1, Ordering::SeqCst) + 1;
        let is_above_mark = group.raise_mark(row.version);
        let started = group.rows_started.load(Ordering::SeqCst);
        let is_newest = is_above_mark && started == finished && row.cell == Cell::Register;
        let is_complete_record =
            is_newest || lease.is_new_key && lease.started_if_sole_writer == Some(started);
        let merge = |stripe: &mut Stripe| {
            stripe.merge(hash, row, adds_keys && is_complete_record, visibility, scratch)
        };
        let transition = cache.with_element_accounting(stripe, merge);
        let transition = transition.unwrap_or_else(|| ExpiryTransition {
            before: lease.is_new_key.then_some(EffectiveExpiry::ABSENT),
            after: EffectiveExpiry::from_row(row, visibility.flush_version(row.key.db)),
        });
        (transition.before != Some(transition.after)).then_some(transition)
    }

    /// Finishes the commit of `row` without caching it. Removes the key's entry.
    pub(crate) fn finish_uncached(&mut self, hash: u64, row: &Row<'_>) {
        let (cache, location) = (self.cache, GroupLocation::of(hash));
        let stripe = self.lock(hash);
        let group = &cache.groups[location.group];
        group.raise_mark(row.version);
        group.rows_finished.fetch_add(1, Ordering::SeqCst);
        cache.with_element_accounting(stripe, |stripe| stripe.remove(hash, row.key));
    }

    /// Like [`Committer::finish`], for a register row that is too long to cache. Removes the key's entry.
    pub(crate) fn finish_long_string(
        &mut self,
        hash: u64,
        lease: WriteLease,
        row: &Row<'_>,
        flush_version: Version,
    ) -> Option<ExpiryTransition> {
        self.finish_uncached(hash, row);
        // The previous expiry is reported as unknown, so the store will have to recount the keys of the slot.
        // That is cheap, because a store that is filled with such long values has few keys.
        Some(ExpiryTransition {
            before: lease.is_new_key.then_some(EffectiveExpiry::ABSENT),
            after: EffectiveExpiry::from_row(row, flush_version),
        })
    }
}
