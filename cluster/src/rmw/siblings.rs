//! VC.SET and VC.DEL: writes with a context, each into the sibling cell of the actor that serves it.
//!
//! The actor takes all that it and the replicas it has read know, drops what the context has seen, adds the new value
//! under a new dot, and writes the result as its own cell. A row so written descends from the actor's earlier ones: the
//! caller must see to it that `record` has the newest of them.

use gyre_storage::siblings::{Dot, PLAIN, Sibling, SiblingSet};
use gyre_storage::{Cell, Hlc, Record, UnixMillis, Version};

use super::context::CausalContext;
use super::{NewBody, NewRow, RmwEffect, RmwError, RmwReply, SiblingAlert};

/// The sibling count at which the operator is warned that writers do not merge.
pub const SIBLINGS_WARN_THRESHOLD: usize = 25;
/// A write that would leave so many siblings keeps only the newest.
pub const SIBLINGS_MAX: usize = 100;
/// The longest value of VC.SET. All siblings of a key are written together.
pub const SIBLING_BYTES_MAX: usize = 8 << 20;
/// A write that would leave more bytes of siblings keeps only the newest.
pub const SIBLINGS_BYTES_MAX: usize = 32 << 20;
/// A key that so many actors have written moves to a new base, without the actors of which nothing is left.
pub const ACTORS_REBASE_THRESHOLD: usize = 256;

/// VC.SET: a value whose time has passed at `now` only replaces.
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
    let mut merge = SiblingMerge::of(record, now, context)?;
    merge.discard();
    if expiry.is_none_or(|at| at > now) {
        merge.set.put(Sibling::new(dot, expiry, value));
    }
    let (row, sibling_alert) = merge.into_row(dot);
    Ok(RmwEffect { row: Some(row), reply: RmwReply::Done, sibling_alert })
}

/// VC.DEL: answers how many values it has deleted. Writes nothing if the context has seen nothing that is not known to
/// be replaced already.
pub(super) fn delete(
    record: &Record,
    now: UnixMillis,
    dot: Dot,
    context: &[u8],
) -> Result<RmwEffect, RmwError> {
    let mut merge = SiblingMerge::of(record, now, context)?;
    let is_current = merge.base == record.sibling_state().base;
    let seen = &merge.context.seen;
    let live = record.siblings(now).iter().filter(|sibling| is_current && seen.covers(sibling.dot)).count();
    let reply = RmwReply::Integer(i64::try_from(live).unwrap_or(i64::MAX));
    if live == 0 && merge.set.seen().descends(seen) {
        return Ok(RmwEffect::none(reply));
    }
    merge.discard();
    let (row, sibling_alert) = merge.into_row(dot);
    Ok(RmwEffect { row: Some(row), reply, sibling_alert })
}

/// See [`super::newest_version_in_context`].
pub(super) fn seen(record: &Record, context: &[u8]) -> Result<Version, RmwError> {
    let context = CausalContext::decode(context).map_err(|_| RmwError::BadContext)?;
    // Sets know of events whose rows are void, too.
    let state = record.sibling_state();
    let event = state.set.seen().newest().max(context.seen.newest());
    let event = Version { hlc: Hlc(event), node: u64::MAX };
    Ok(record.newest_version().max(state.base).max(context.base).max(event))
}

/// What is known of a key when it is written with a context.
struct SiblingMerge<'a> {
    base: Version,
    set: SiblingSet<'a>,
    /// The value that was written without a context, if no context has seen it.
    plain: Option<Dot>,
    context: CausalContext,
}

impl<'a> SiblingMerge<'a> {
    fn of(record: &'a Record, now: UnixMillis, context: &[u8]) -> Result<SiblingMerge<'a>, RmwError> {
        let mut context = CausalContext::decode(context).map_err(|_| RmwError::BadContext)?;
        let state = record.sibling_state();
        let base = state.base.max(context.base);
        if context.base != base {
            // Of the value without a context another one was seen. Dots of siblings are never repeated, on no base.
            context.seen.retain(|actor| actor != PLAIN);
        }
        // The context has seen the key set or deleted, and this node has not: all that is known here was replaced.
        let is_replaced = base > state.base;
        let mut set = if is_replaced { SiblingSet::default() } else { state.set };
        set.retain(|sibling| sibling.is_live(now));
        let plain = state.plain.filter(|&plain| !is_replaced && !set.seen().covers(plain));
        Ok(SiblingMerge { base, set, plain, context })
    }

    fn discard(&mut self) {
        self.set.discard(&self.context.seen);
        self.plain = self.plain.filter(|&plain| !self.set.seen().covers(plain));
    }

    /// The row to write, within all bounds.
    fn into_row(mut self, dot: Dot) -> (NewRow, Option<SiblingAlert>) {
        let sibling_alert = self.enforce_limits();
        if self.set.seen().len() > ACTORS_REBASE_THRESHOLD {
            self.base = Version { hlc: Hlc(dot.event), node: 0 };
            self.set.prune_other_actors(dot.actor);
        }
        let mut set = Vec::new();
        self.set.encode(&mut set);
        let body = NewBody::Siblings { base: self.base, set };
        (NewRow { cell: Cell::Siblings { actor: dot.actor }, body, expiry: None }, sibling_alert)
    }

    /// Keeps only the newest sibling if there are too many; says how many there are if they are many.
    fn enforce_limits(&mut self) -> Option<SiblingAlert> {
        let siblings = self.set.siblings().len() + usize::from(self.plain.is_some());
        let bytes: usize = self.set.siblings().iter().map(|sibling| sibling.value.len()).sum();
        if siblings < SIBLINGS_MAX && bytes <= SIBLINGS_BYTES_MAX {
            return (siblings >= SIBLINGS_WARN_THRESHOLD).then_some(SiblingAlert::Many { siblings });
        }
        let newest = self.set.siblings().iter().map(|sibling| sibling.dot).max();
        self.set.retain(|sibling| Some(sibling.dot) == newest);
        if let Some(plain) = self.plain {
            self.set.observe(plain);
        }
        Some(SiblingAlert::Merged { dropped: siblings - 1 })
    }
}

#[cfg(test)]
mod tests;
