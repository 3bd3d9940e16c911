//! VC.SET and VC.DEL: writes with a causal context. Each of these commands writes the sibling cell of the
//! actor that runs it.
//!
//! The actor merges the siblings from all replicas that it has read, and drops the siblings that the context
//! *covers*, that is, those that the client had seen. The actor then adds the new value under a new *dot*
//! (the write's ID in the dotted version vector), and writes the result to its own cell. The new row
//! supersedes the actor's earlier rows. The `record` that the caller passes in must therefore contain the
//! newest of those rows, or the siblings in that row would be lost.

use gyre_storage::siblings::{Dot, NO_CONTEXT_ACTOR, Sibling, SiblingSet};
use gyre_storage::{Cell, Hlc, Record, UnixMillis, Version};

use super::context::CausalContext;
use super::{NewBody, NewRow, RmwEffect, RmwError, RmwReply, SiblingAlert};

/// The sibling count at which the operator is warned that clients are not merging a key's siblings.
pub const SIBLINGS_WARN_THRESHOLD: usize = 25;
/// If a write would leave a key with this many siblings, only the newest sibling is kept.
pub const SIBLINGS_MAX: usize = 100;
/// Maximum length of a VC.SET value. It is limited because all siblings of a key are written in one row.
pub const SIBLING_BYTES_MAX: usize = 8 << 20;
/// If a write would make the total size of a key's siblings exceed this many bytes, only the newest sibling
/// is kept.
pub const SIBLINGS_TOTAL_BYTES_MAX: usize = 32 << 20;
/// Once more than this many actors have written a key, the actors that no longer have a sibling are pruned
/// from the key's version vector. The sibling set gets a new base at the same time, which supersedes the old
/// cells of the pruned actors, so that replaced values cannot reappear from those cells.
pub const ACTORS_REBASE_THRESHOLD: usize = 256;

/// VC.SET. If `expiry` has passed at `now`, it removes the covered siblings but adds no value.
pub(super) fn set(
    record: &Record,
    now: UnixMillis,
    dot: Dot,
    context: &[u8],
    value: &[u8],
    expiry: Option<UnixMillis>,
) -> Result<RmwEffect, RmwError> {
    if value.len() > SIBLING_BYTES_MAX {
        return Err(RmwError::SiblingTooLong);
    }
    let mut merge = SiblingMerge::new(record, now, context)?;
    merge.discard_covered();
    if expiry.is_none_or(|at| at > now) {
        merge.set.put(Sibling::new(dot, expiry, value));
    }
    Ok(merge.into_effect(dot, RmwReply::Done))
}

/// VC.DEL: replies with the number of siblings deleted. Writes a row only if the context covers a stored
/// sibling, or covers a write that has not reached this node yet.
pub(super) fn delete(
    record: &Record,
    now: UnixMillis,
    dot: Dot,
    context: &[u8],
) -> Result<RmwEffect, RmwError> {
    let mut merge = SiblingMerge::new(record, now, context)?;
    let is_same_base = merge.base == record.sibling_state().base;
    let seen_writes = &merge.context.seen_writes;
    let deleted_count =
        record.siblings(now).iter().filter(|sibling| is_same_base && seen_writes.covers(sibling.dot)).count();
    let reply = RmwReply::Integer(i64::try_from(deleted_count).unwrap_or(i64::MAX));
    // A sibling that has just expired on this node's clock may still be live on another node's clock, so
    // expired siblings count here too.
    let covers_stored_sibling =
        record.sibling_state().set.siblings().iter().any(|sibling| seen_writes.covers(sibling.dot));
    if deleted_count == 0 && !covers_stored_sibling && merge.set.version_vector().descends_from(seen_writes) {
        return Ok(RmwEffect::reply_only(reply));
    }
    merge.discard_covered();
    Ok(merge.into_effect(dot, reply))
}

/// See [`super::newest_version_in_context`].
pub(super) fn newest_version_in_record_or_context(
    record: &Record,
    context: &[u8],
) -> Result<Version, RmwError> {
    let context = CausalContext::decode(context).map_err(|_| RmwError::BadContext)?;
    // It is not enough to look at the versions of the record's rows, because the version vectors of the
    // record and of the context also list writes whose rows have been superseded.
    let state = record.sibling_state();
    let timestamp = state.set.version_vector().newest_timestamp().max(context.seen_writes.newest_timestamp());
    let newest_write = Version { hlc: Hlc(timestamp), node: u64::MAX };
    Ok(record.newest_version().max(state.base).max(context.base).max(newest_write))
}

/// A key's sibling state, combined with the causal context of a write.
struct SiblingMerge<'a> {
    base: Version,
    set: SiblingSet<'a>,
    /// The dot of the *plain* value, which is the value that was written without a context, for example by
    /// SET. `None` if there is no plain value, or if a VC.SET or VC.DEL has replaced or deleted it.
    plain_dot: Option<Dot>,
    context: CausalContext,
}

impl<'a> SiblingMerge<'a> {
    fn new(record: &'a Record, now: UnixMillis, context: &[u8]) -> Result<SiblingMerge<'a>, RmwError> {
        let mut context = CausalContext::decode(context).map_err(|_| RmwError::BadContext)?;
        let state = record.sibling_state();
        let base = state.base.max(context.base);
        if context.base != base {
            // The key has received a new base since the client read it. The entry for the plain value in the
            // context's version vector therefore refers to an older plain value, and must not cover the
            // current one. The context's other entries remain valid, because the dots of siblings are never
            // reused, even after the base has changed.
            context.seen_writes.retain(|actor| actor != NO_CONTEXT_ACTOR);
        }
        // If the client has seen a SET or DEL that has not reached this node, all local siblings are
        // superseded.
        let is_local_state_superseded = base > state.base;
        let mut set = if is_local_state_superseded { SiblingSet::default() } else { state.set };
        set.retain(|sibling| sibling.is_live(now));
        let plain_dot = state
            .plain_dot
            .filter(|&plain_dot| !is_local_state_superseded && !set.version_vector().covers(plain_dot));
        Ok(SiblingMerge { base, set, plain_dot, context })
    }

    fn discard_covered(&mut self) {
        self.set.discard(&self.context.seen_writes);
        self.plain_dot = self.plain_dot.filter(|&plain_dot| !self.set.version_vector().covers(plain_dot));
    }

    /// Enforces the limits on siblings and actors, and builds the row to write.
    fn into_effect(mut self, dot: Dot, reply: RmwReply) -> RmwEffect {
        let sibling_count_alert = self.enforce_limits();
        if self.set.version_vector().len() > ACTORS_REBASE_THRESHOLD {
            self.base = Version { hlc: Hlc(dot.timestamp), node: 0 };
            self.set.prune_other_actors(dot.actor);
        }
        let mut set = Vec::new();
        self.set.encode(&mut set);
        let body = NewBody::Siblings { base: self.base, set };
        let row = NewRow { cell: Cell::Siblings { actor: dot.actor }, body, expiry: None };
        RmwEffect { row: Some(row), reply, sibling_count_alert }
    }

    /// Keeps only the newest sibling if a limit is exceeded. Returns an alert in that case, or if the number
    /// of siblings has reached the warning threshold.
    fn enforce_limits(&mut self) -> Option<SiblingAlert> {
        let sibling_count = self.set.siblings().len() + usize::from(self.plain_dot.is_some());
        let bytes: usize = self.set.siblings().iter().map(|sibling| sibling.value.len()).sum();
        if sibling_count < SIBLINGS_MAX && bytes <= SIBLINGS_TOTAL_BYTES_MAX {
            return (sibling_count >= SIBLINGS_WARN_THRESHOLD)
                .then_some(SiblingAlert::Many { sibling_count });
        }
        let newest_dot = self.set.siblings().iter().map(|sibling| sibling.dot).max();
        self.set.retain(|sibling| Some(sibling.dot) == newest_dot);
        if let Some(plain_dot) = self.plain_dot {
            self.set.observe(plain_dot);
        }
        Some(SiblingAlert::OnlyNewestKept { dropped_count: sibling_count - 1 })
    }
}

#[cfg(test)]
mod tests;
