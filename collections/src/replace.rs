//! `gyre.replace`: an internal command that overwrites a key with a new collection, on behalf of `RENAME`,
//! `COPY`, `SORT … STORE` and similar commands. Clients cannot call it directly.

use gyre_storage::{ElementKind, UnixMillis};

use crate::args::{is_keyword, parse_i64};
use crate::{CollectionError, CollectionReply, End, KeyView, NewCollection, SingleKeyCommand, stream};

pub(crate) const COMMANDS: &[SingleKeyCommand] = &[SingleKeyCommand { name: "gyre.replace", run: replace }];

/// Builds the arguments for a `gyre.replace` command that stores `collection` at a key and sets the key's
/// expiry to `expiry`. If `only_if_absent` is true, the command leaves an existing key unchanged.
pub fn replace_args(
    only_if_absent: bool,
    expiry: Option<UnixMillis>,
    collection: NewCollection,
) -> Vec<Vec<u8>> {
    let condition = if only_if_absent { "nx" } else { "" };
    let expiry = expiry.map_or(String::new(), |expires_at| expires_at.0.to_string());
    let leading_args = [condition.into(), expiry.into_bytes(), vec![collection.kind as u8]];
    let elements = collection.elements.into_iter().flat_map(|(name, value)| [name, value]);
    leading_args.into_iter().chain(elements).collect()
}

/// `gyre.replace key condition expiry kind [name value …]`, as built by [`replace_args`]. `condition` is `nx`
/// or empty, `expiry` is a Unix time in milliseconds or empty, and `kind` is the one-byte code of an
/// [`ElementKind`].
///
/// If `condition` is `nx` and the key exists, the reply is nil. Otherwise, if the key holds a string, the
/// command fails with `WRONGTYPE`, and the caller must delete the key and retry. In all other cases the reply
/// is OK.
fn replace(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    let [condition, expiry, kind, elements @ ..] = args else { return Err(CollectionError::SYNTAX) };
    let kind = kind.first().and_then(|code| ElementKind::from_code(*code)).ok_or(CollectionError::SYNTAX)?;
    if is_keyword(condition, "nx") && !key.is_absent() {
        return Ok(CollectionReply::Nil);
    }
    if key.is_string() {
        return Err(CollectionError::WRONG_TYPE);
    }
    ElementKind::TYPES.into_iter().chain([ElementKind::StreamEntry]).for_each(|kind| key.clear(kind));
    for pair in elements.chunks(2) {
        if let &[name, value] = pair {
            match kind {
                ElementKind::List => key.push(End::Right, value),
                ElementKind::Stream => stream::unpack_element(key, name, value),
                _ => drop(key.put(kind, name, value)),
            }
        }
    }
    let expires_at =
        if expiry.is_empty() { None } else { Some(UnixMillis(parse_i64(expiry)?.unsigned_abs())) };
    key.expire(expires_at);
    Ok(CollectionReply::Ok)
}
