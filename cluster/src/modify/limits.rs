//! Limits on key names (`docs/limits.md`). Every client write passes one of these checks before it is stored or replicated.
//!
//! The storage key of each element contains the key's name, so a write costs the name's length times its number of
//! elements. Keys that predate the limits can still be read and deleted.

use gyre_storage::{Body, Cell, KeyRef, Kind, Place, REPEATED_NAME_BYTES_MAX, Version, repeated_name_bytes};

use super::{ModifyError, NewRow};

/// The longest name of a key that holds a string.
pub const KEY_BYTES_MAX: usize = 64 << 10;
/// The longest name of a hash, set, sorted set, list or stream.
pub const COLLECTION_KEY_BYTES_MAX: usize = 1 << 10;

/// Checks that a string may be stored at `key`.
///
/// # Errors
/// [`RmwError::KeyTooLong`].
pub fn check_string(key: &[u8]) -> Result<(), ModifyError> {
    if key.len() > KEY_BYTES_MAX { Err(ModifyError::KeyTooLong) } else { Ok(()) }
}

/// Checks that one write may store a collection of `elements` at `key`.
///
/// # Errors
/// [`RmwError::KeyTooLong`] or [`RmwError::KeyRepeatedTooOften`].
pub fn check_collection(key: &[u8], elements: usize) -> Result<(), ModifyError> {
    if key.len() > COLLECTION_KEY_BYTES_MAX {
        return Err(ModifyError::KeyTooLong);
    }
    check_repeated(repeated_name_bytes(key, elements))
}

/// Checks the [`repeated_name_bytes`] of an atomic write.
pub(crate) fn check_repeated(bytes: usize) -> Result<(), ModifyError> {
    if bytes > REPEATED_NAME_BYTES_MAX { Err(ModifyError::KeyRepeatedTooOften) } else { Ok(()) }
}

/// Checks that `row` may be written to `key`, and returns its [`repeated_name_bytes`].
pub(crate) fn check_row(key: KeyRef<'_>, row: &NewRow) -> Result<usize, ModifyError> {
    let (name, row) = (key.key, row.row(key, Version::ZERO));
    if repeated_name_bytes(name, 1) == 0 || row.body == Body::Tombstone {
        return Ok(0);
    }
    if row.cell != Cell::Patch {
        return check_string(name).map(|()| 0);
    }
    let elements = row.patched_rows();
    let repeated_bytes = repeated_name_bytes(name, elements.len());
    for element in elements.filter(|element| element.body != Body::Tombstone) {
        let Cell::Element { place } = element.cell else { continue };
        match place.kind {
            Kind::Head => {}
            Kind::Chunk if place != Place::REWRITTEN => {
                check_string(name)?;
                // Repair stores all chunks of a string atomically, so the limit applies to the whole string.
                let chunks = usize::try_from(place.at).unwrap_or(usize::MAX).saturating_add(1);
                check_repeated(repeated_name_bytes(name, chunks))?;
            }
            Kind::Chunk | Kind::Sketch => check_string(name)?,
            Kind::Hash | Kind::Set | Kind::SortedSet | Kind::List | Kind::Stream | Kind::Entry => {
                check_collection(name, 1)?;
            }
        }
    }
    check_repeated(repeated_bytes).map(|()| repeated_bytes)
}
