//! The commands that change a string's expiry: EXPIRE, PERSIST and GETEX.

use gyre_storage::hyperloglog::HyperLogLog;
use gyre_storage::{Patch, UnixMillis, parse_integer};

use super::{ExpireCondition, ExpiryChange, LiveValue, NewRow, RmwEffect, RmwReply, row_from_patch};

/// When only the expiry of a string changes, a string of up to this length is written again, in a register
/// row with the new expiry. For a longer string, only the expiry is written, in a row of its own.
pub(super) const EXPIRY_REWRITE_BYTES_MAX: usize = 1 << 10;

pub(super) fn expire(
    live_value: Option<LiveValue<'_>>,
    now: UnixMillis,
    at: UnixMillis,
    condition: ExpireCondition,
) -> RmwEffect {
    let Some(live_value) = live_value.filter(|live_value| is_satisfied(condition, live_value.expiry, at))
    else {
        return RmwEffect::reply_only(RmwReply::Integer(0));
    };
    RmwEffect::write(row_with_expiry(live_value, Some(at), now), RmwReply::Integer(1))
}

/// The row that sets the expiry of `live_value` to `at`. For an integer, or a string longer than
/// [`EXPIRY_REWRITE_BYTES_MAX`], the row holds only the expiry, unless the key has siblings.
///
/// A new register row would supersede the counter cells of an integer. If it reached only one replica at
/// first, it would later undo the increments that the other replicas have acknowledged in the meantime.
///
/// A HyperLogLog is not written again either, however short it is, because that would discard the items that
/// other nodes are concurrently adding with PFADD.
fn row_with_expiry(live_value: LiveValue<'_>, at: Option<UnixMillis>, now: UnixMillis) -> NewRow {
    let can_omit_value = live_value.value.len() > EXPIRY_REWRITE_BYTES_MAX
        || parse_integer(&live_value.value).is_some()
        || HyperLogLog::parse(&live_value.value).is_ok();
    match at {
        Some(at) if at <= now => NewRow::tombstone(),
        _ if can_omit_value && !live_value.has_siblings => expiry_row(at),
        _ => NewRow::register(live_value.value.into_owned(), live_value.encoding, at, now),
    }
}

/// Whether `condition` allows changing the expiry from `current_expiry` to `at`.
pub(crate) fn is_satisfied(
    condition: ExpireCondition,
    current_expiry: Option<UnixMillis>,
    at: UnixMillis,
) -> bool {
    match (condition, current_expiry) {
        (ExpireCondition::Always, _)
        | (ExpireCondition::Nx | ExpireCondition::Lt, None)
        | (ExpireCondition::Xx, Some(_)) => true,
        (ExpireCondition::Nx, Some(_))
        | (ExpireCondition::Xx | ExpireCondition::Gt | ExpireCondition::XxLt, None) => false,
        (ExpireCondition::Gt, Some(current_expiry)) => at > current_expiry,
        (ExpireCondition::Lt | ExpireCondition::XxLt, Some(current_expiry)) => at < current_expiry,
    }
}

pub(super) fn persist(live_value: Option<LiveValue<'_>>, now: UnixMillis) -> RmwEffect {
    match live_value {
        Some(live_value) if live_value.expiry.is_some() => {
            RmwEffect::write(row_with_expiry(live_value, None, now), RmwReply::Integer(1))
        }
        _ => RmwEffect::reply_only(RmwReply::Integer(0)),
    }
}

/// GETEX. As in Redis, setting an expiry counts as a write even if the key already has that expiry.
pub(super) fn getex(live_value: Option<LiveValue<'_>>, now: UnixMillis, expiry: ExpiryChange) -> RmwEffect {
    let Some(live_value) = live_value else { return RmwEffect::reply_only(RmwReply::Nil) };
    let reply = RmwReply::Bytes(live_value.value.to_vec());
    let new_expiry = expiry.apply(live_value.expiry);
    let is_write = matches!(expiry, ExpiryChange::At(_)) || new_expiry != live_value.expiry;
    let row = is_write.then(|| row_with_expiry(live_value, new_expiry, now));
    RmwEffect { row, reply, sibling_count_alert: None }
}

/// A row that changes only the key's expiry.
pub(super) fn expiry_row(at: Option<UnixMillis>) -> NewRow {
    let mut patch = Patch::default();
    patch.set_expiry(at);
    row_from_patch(patch)
}
