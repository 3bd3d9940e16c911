//! INCR and its variants, which write counter cells, and INCRBYFLOAT, which writes a register.

use gyre_storage::{Cell, Record, StringEncoding, UnixMillis, ValueView, parse_integer};

use super::{NewBody, NewRow, RmwEffect, RmwError, RmwReply};
use crate::extended::Extended;

/// Adds each of `deltas` in turn to the actor's counter cell. Returns one reply per delta, and one row that
/// combines all deltas that could be added.
///
/// A counter cell cannot be based on an expired register, so incrementing an expired key writes a new
/// register, like SET. Incrementing a key with siblings also writes a new register, which holds the newest
/// sibling's value plus the deltas.
pub(crate) fn add_all(
    deltas: impl ExactSizeIterator<Item = i64>,
    record: &Record,
    now: UnixMillis,
    actor: u64,
) -> (Option<NewRow>, Vec<Result<RmwReply, RmwError>>) {
    let mut value = match current_value(record, now) {
        Err(error) => return (None, vec![Err(error); deltas.len()]),
        Ok(current) => current,
    };
    let (mut total_delta, mut has_added_any_delta) = (0i64, false);
    let replies = deltas.map(|delta| {
        value = value.checked_add(delta).ok_or(RmwError::Overflow)?;
        (total_delta, has_added_any_delta) = (total_delta.wrapping_add(delta), true);
        Ok(RmwReply::Integer(value))
    });
    let replies = replies.collect();
    (has_added_any_delta.then(|| increment_row(record, now, actor, (value, total_delta))), replies)
}

/// The key's current value as an integer, or 0 if the key does not exist.
pub(crate) fn current_value(record: &Record, now: UnixMillis) -> Result<i64, RmwError> {
    if record.has_chunks()
        && let Some(text) = record.text_to_parse(now)
    {
        return parse_integer(&text).ok_or(RmwError::NotAnInteger);
    }
    match record.view(now) {
        None => Ok(0),
        Some(ValueView::Integer(number)) => Ok(number),
        Some(ValueView::Elements(_)) => Err(RmwError::WrongType),
        Some(ValueView::Bytes(bytes)) => parse_integer(bytes).ok_or(RmwError::NotAnInteger),
    }
}

/// The row that adds `delta` to the key in `record`. `value` is the key's value after the addition.
fn increment_row(record: &Record, now: UnixMillis, actor: u64, (value, delta): (i64, i64)) -> NewRow {
    if record.has_siblings() || record.has_expired(now) {
        let expiry = record.expiry(now);
        let text = value.to_string().into_bytes();
        return NewRow::register(text, None, expiry, now);
    }
    let base = record.base();
    let own_cell = record.active_counters().find(|cell| cell.actor == actor);
    // This actor's sum may overflow even though the key's value does not, for example if other actors have
    // decremented the key. Wrapping is harmless, because the sums of all actors are added modulo 2^64.
    let sum = own_cell.map_or(0, |cell| cell.sum).wrapping_add(delta);
    NewRow { cell: Cell::Counter { actor }, body: NewBody::Counter { base, sum }, expiry: None }
}

/// INCRBYFLOAT: writes the sum as text in a register row, and keeps the expiry.
pub(super) fn add_float(record: &Record, now: UnixMillis, delta: &[u8]) -> Result<RmwEffect, RmwError> {
    let current = match record.text_to_parse(now) {
        Some(text) => Extended::parse(&text).ok_or(RmwError::NotAFloat)?,
        None => Extended::ZERO,
    };
    let delta = Extended::parse(delta).ok_or(RmwError::NotAFloat)?;
    let sum = current.checked_add(delta).ok_or(RmwError::NotFinite)?;
    let text = sum.to_text().into_bytes();
    let row = NewRow::register(text.clone(), Some(StringEncoding::Embstr), record.expiry(now), now);
    Ok(RmwEffect::write(row, RmwReply::Bytes(text)))
}
