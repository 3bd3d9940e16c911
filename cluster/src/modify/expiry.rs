//! EXPIRE, PERSIST, GETEX.

use gyre_storage::UnixMillis;

use super::{Change, ExpireCondition, ExpiryChange, Live, ModifyReply, NewRow, elements};

/// A longer string is not rewritten when only its expiry changes.
pub(super) const REWRITTEN_BYTES_MAX: usize = 1 << 10;

pub(super) fn expire(
    live: Option<Live<'_>>,
    now: UnixMillis,
    at: UnixMillis,
    condition: ExpireCondition,
) -> Change {
    let Some(live) = live.filter(|live| holds(condition, live.expiry, at)) else {
        return Change::none(ModifyReply::Integer(0));
    };
    Change::write(lasting(live, Some(at), now), ModifyReply::Integer(1))
}

/// The row that has `live` expire at `at`. Of long strings, and of what others may be adding to, it leaves the value alone.
fn lasting(live: Live<'_>, at: Option<UnixMillis>, now: UnixMillis) -> NewRow {
    match at {
        Some(at) if at <= now => NewRow::tombstone(),
        _ if live.value.len() > REWRITTEN_BYTES_MAX && !live.is_sibling => elements::expire(at),
        _ => NewRow::register(live.value.into_owned(), live.form, at, now),
    }
}

/// Whether a key that expires at `current` is to expire at `at` instead.
pub(super) fn holds(condition: ExpireCondition, present: Option<UnixMillis>, at: UnixMillis) -> bool {
    match (condition, present) {
        (ExpireCondition::Always, _)
        | (ExpireCondition::Nx | ExpireCondition::Lt, None)
        | (ExpireCondition::Xx, Some(_)) => true,
        (ExpireCondition::Nx, Some(_))
        | (ExpireCondition::Xx | ExpireCondition::Gt | ExpireCondition::XxLt, None) => false,
        (ExpireCondition::Gt, Some(present)) => at > present,
        (ExpireCondition::Lt | ExpireCondition::XxLt, Some(present)) => at < present,
    }
}

pub(super) fn persist(live: Option<Live<'_>>, now: UnixMillis) -> Change {
    match live {
        Some(live) if live.expiry.is_some() => {
            Change::write(lasting(live, None, now), ModifyReply::Integer(1))
        }
        _ => Change::none(ModifyReply::Integer(0)),
    }
}

/// GETEX: a change that would leave the expiry as it is writes nothing.
pub(super) fn get_expire(live: Option<Live<'_>>, now: UnixMillis, expiry: ExpiryChange) -> Change {
    let Some(live) = live else { return Change::none(ModifyReply::Nil) };
    let reply = ModifyReply::Bytes(live.value.to_vec());
    let new_expiry = match expiry {
        ExpiryChange::Keep => live.expiry,
        ExpiryChange::Clear => None,
        ExpiryChange::At(at) => Some(at),
    };
    let row = (new_expiry != live.expiry).then(|| lasting(live, new_expiry, now));
    Change { row, reply, crowd: None }
}
