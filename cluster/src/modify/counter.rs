//! INCR and its kin on counter cells, INCRBYFLOAT on registers.

use gyre_storage::{Cell, Form, Record, UnixMillis, View, parse_integer};

use super::{Change, Live, ModifyError, ModifyReply, NewBody, NewRow};
use gyre_collections::extended::Extended;

/// Adds the `deltas`, one after the other, to the actor's own cell on the present base, as one row.
///
/// A register that has expired still is the newest register, and nothing counts on it; adding to such a key
/// therefore starts a new register, like SET. So does adding to a key with siblings, whose newest is the number.
pub(super) fn add_all(
    deltas: impl ExactSizeIterator<Item = i64>,
    record: &Record,
    now: UnixMillis,
    actor: u64,
) -> (Option<NewRow>, Vec<Result<ModifyReply, ModifyError>>) {
    let mut value = match present(record, now) {
        Err(refusal) => return (None, vec![Err(refusal); deltas.len()]),
        Ok(present) => present,
    };
    let (mut all, mut is_any) = (0i64, false);
    let replies = deltas.map(|delta| {
        value = value.checked_add(delta).ok_or(ModifyError::Overflow)?;
        (all, is_any) = (all.wrapping_add(delta), true);
        Ok(ModifyReply::Integer(value))
    });
    let replies = replies.collect();
    (is_any.then(|| sum(record, now, actor, (value, all))), replies)
}

/// The number that `record` is.
fn present(record: &Record, now: UnixMillis) -> Result<i64, ModifyError> {
    match record.view(now) {
        None => Ok(0),
        Some(View::Integer(number)) => Ok(number),
        Some(View::Elements(_)) => Err(ModifyError::WrongType),
        Some(View::Bytes(bytes)) => parse_integer(bytes).ok_or(ModifyError::NotAnInteger),
    }
}

/// The row that makes `value` of `record`, which is `delta` more than it was.
fn sum(record: &Record, now: UnixMillis, actor: u64, (value, delta): (i64, i64)) -> NewRow {
    if record.has_siblings() || record.has_expired(now) {
        let expiry = record.expiry(now);
        let text = value.to_string().into_bytes();
        return NewRow::register(text, None, expiry, now);
    }
    let base = record.base();
    let own = record.counting().find(|cell| cell.actor == actor);
    // The own sum may wrap although the value does not: other actors' sums make up for it, modulo 2^64.
    let sum = own.map_or(0, |cell| cell.sum).wrapping_add(delta);
    NewRow { cell: Cell::Counter { actor }, body: NewBody::Counter { base, sum }, expiry: None }
}

/// INCRBYFLOAT: writes the sum's text as a register, keeping the expiry.
pub(super) fn add_float(
    live: Option<&Live<'_>>,
    now: UnixMillis,
    delta: &[u8],
) -> Result<Change, ModifyError> {
    let present = match live {
        Some(live) => Extended::parse(&live.value).ok_or(ModifyError::NotAFloat)?,
        None => Extended::ZERO,
    };
    let delta = Extended::parse(delta).ok_or(ModifyError::NotAFloat)?;
    let sum = present.plus(delta).ok_or(ModifyError::NotFinite)?;
    let text = sum.to_text().into_bytes();
    let row = Live::replaced(live, text.clone(), Some(Form::Text), now);
    Ok(Change::write(row, ModifyReply::Bytes(text)))
}
