//! `gyre.replace`: an internal command that overwrites a key with a new collection, for RENAME, COPY, SORT
//! STORE and similar commands. Clients cannot call it.

use gyre_storage::{Kind, UnixMillis};

use crate::words::{integer, is};
use crate::{Answer, Command, Draft, End, Refusal, Stored, stream};

pub(crate) const COMMANDS: &[Command] = &[Command { name: "gyre.replace", run: replace }];

/// Builds the arguments of `gyre.replace` that set a key to `collection` with `expiry`. With `only_if_absent`, the key
/// must not exist yet.
pub fn replacement(is_new: bool, expiry: Option<UnixMillis>, stored: Stored) -> Vec<Vec<u8>> {
    let condition = if is_new { "nx" } else { "" };
    let expiry = expiry.map_or(String::new(), |at| at.0.to_string());
    let head = [condition.into(), expiry.into_bytes(), vec![stored.kind as u8]];
    let elements = stored.elements.into_iter().flat_map(|(name, value)| [name, value]);
    head.into_iter().chain(elements).collect()
}

/// Replies OK, or nil if the key exists and the condition is `nx`.
fn replace(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [condition, expiry, kind, elements @ ..] = words else { return Err(Refusal::SYNTAX) };
    let kind = kind.first().and_then(|code| Kind::of_code(*code)).ok_or(Refusal::SYNTAX)?;
    if is(condition, "nx") && !key.is_absent() {
        return Ok(Answer::Nil);
    }
    if key.is_string() {
        return Err(Refusal::WRONG_TYPE);
    }
    Kind::TYPES.into_iter().chain([Kind::Entry]).for_each(|kind| key.clear(kind));
    for pair in elements.chunks(2) {
        if let &[name, value] = pair {
            match kind {
                Kind::List => key.push(End::Right, value),
                Kind::Stream => stream::unpack(key, name, value),
                _ => drop(key.put(kind, name, value)),
            }
        }
    }
    let at = if expiry.is_empty() { None } else { Some(UnixMillis(integer(expiry)?.unsigned_abs())) };
    key.expire(at);
    Ok(Answer::Ok)
}
