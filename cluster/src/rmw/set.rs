//! SET with conditions, GETDEL, and the deletions.

use gyre_storage::{StringEncoding, UnixMillis};

use super::{ExpiryChange, LiveValue, NewRow, RmwEffect, RmwReply, SetCondition};

/// SET: the reply with `get` is the old value whether or not the condition held, as in Redis 7.
pub(super) fn set(
    live: Option<&LiveValue<'_>>,
    now: UnixMillis,
    (value, form): (&[u8], Option<StringEncoding>),
    condition: SetCondition,
    expiry: ExpiryChange,
    get: bool,
) -> RmwEffect {
    let is_satisfied = match condition {
        SetCondition::Always => true,
        SetCondition::Nx => live.is_none(),
        SetCondition::Xx => live.is_some(),
    };
    let reply = match (get, live) {
        (true, Some(old)) => RmwReply::Bytes(old.value.to_vec()),
        (false, _) if is_satisfied => RmwReply::Done,
        _ => RmwReply::Nil,
    };
    if !is_satisfied {
        return RmwEffect::none(reply);
    }
    let expiry = match expiry {
        ExpiryChange::Keep => live.and_then(|live| live.expiry),
        ExpiryChange::Clear => None,
        ExpiryChange::At(at) => Some(at),
    };
    RmwEffect::write(NewRow::register(value.to_vec(), form, expiry, now), reply)
}

/// The value and `Done` if it `is_satisfied`, else nothing and `Nil`.
pub(super) fn set_if(
    is_satisfied: bool,
    now: UnixMillis,
    value: &[u8],
    expiry: Option<UnixMillis>,
) -> RmwEffect {
    if is_satisfied {
        RmwEffect::write(NewRow::register(value.to_vec(), None, expiry, now), RmwReply::Done)
    } else {
        RmwEffect::none(RmwReply::Nil)
    }
}

pub(super) fn get_delete(live: Option<LiveValue<'_>>) -> RmwEffect {
    match live {
        Some(live) => RmwEffect::write(NewRow::tombstone(), RmwReply::Bytes(live.value.into_owned())),
        None => RmwEffect::none(RmwReply::Nil),
    }
}

/// A tombstone and 1 if `is_satisfied`, else nothing and 0.
pub(super) fn delete_if(is_satisfied: bool) -> RmwEffect {
    if is_satisfied {
        RmwEffect::write(NewRow::tombstone(), RmwReply::Integer(1))
    } else {
        RmwEffect::none(RmwReply::Integer(0))
    }
}
