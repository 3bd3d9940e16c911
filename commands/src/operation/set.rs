//! Conditional SET, GETDEL, and deletions.

use gyre_storage::{StringEncoding, UnixMillis};

use super::{ExpiryChange, LiveValue, NewRow, RmwEffect, RmwReply, SetCondition};

/// Runs SET. `live_value` is the key's current value, if it has one. If `get` (the GET option) is true, the
/// reply is the old value whether or not `condition` holds, as in Redis 7.
pub(super) fn set(
    live_value: Option<&LiveValue<'_>>,
    now: UnixMillis,
    (value, encoding): (&[u8], Option<StringEncoding>),
    condition: SetCondition,
    expiry: ExpiryChange,
    get: bool,
) -> RmwEffect {
    let is_satisfied = match condition {
        SetCondition::Always => true,
        SetCondition::Nx => live_value.is_none(),
        SetCondition::Xx => live_value.is_some(),
    };
    let reply = match (get, live_value) {
        (true, Some(old)) => RmwReply::Bytes(old.value.to_vec()),
        (false, _) if is_satisfied => RmwReply::Done,
        _ => RmwReply::Nil,
    };
    if !is_satisfied {
        return RmwEffect::reply_only(reply);
    }
    let expiry = expiry.apply(live_value.and_then(|live_value| live_value.expiry));
    RmwEffect::write(NewRow::register(value.to_vec(), encoding, expiry, now), reply)
}

/// If `is_satisfied`, writes `value` and replies with `Done`. Otherwise replies with `Nil`.
pub(super) fn set_if(
    is_satisfied: bool,
    now: UnixMillis,
    value: &[u8],
    expiry: Option<UnixMillis>,
) -> RmwEffect {
    if is_satisfied {
        RmwEffect::write(NewRow::register(value.to_vec(), None, expiry, now), RmwReply::Done)
    } else {
        RmwEffect::reply_only(RmwReply::Nil)
    }
}

pub(super) fn get_delete(live_value: Option<LiveValue<'_>>) -> RmwEffect {
    match live_value {
        Some(live_value) => {
            RmwEffect::write(NewRow::tombstone(), RmwReply::Bytes(live_value.value.into_owned()))
        }
        None => RmwEffect::reply_only(RmwReply::Nil),
    }
}

/// If `is_satisfied`, writes a tombstone and replies with 1. Otherwise replies with 0.
pub(super) fn delete_if(is_satisfied: bool) -> RmwEffect {
    if is_satisfied {
        RmwEffect::write(NewRow::tombstone(), RmwReply::Integer(1))
    } else {
        RmwEffect::reply_only(RmwReply::Integer(0))
    }
}
