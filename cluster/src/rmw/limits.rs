//! Limits on key names (`docs/limits.md`). Every client write passes one of these checks before it is stored
//! or replicated.
//!
//! The storage key of each element contains the key's name, so a write costs the name's length times its
//! number of elements. Keys that predate the limits can still be read and deleted.

use gyre_storage::{
    Body, Cell, ElementId, ElementKind, KeyRef, REPEATED_NAME_BYTES_MAX, Version, repeated_name_bytes,
};

use super::{NewRow, RmwError};

/// Maximum length of the name of a key that holds a string.
pub const KEY_BYTES_MAX: usize = 64 << 10;
/// Maximum length of the name of a hash, set, sorted set, list or stream.
pub const COLLECTION_KEY_BYTES_MAX: usize = 1 << 10;

/// Checks that a string may be stored at `key`.
///
/// # Errors
/// [`RmwError::KeyTooLong`].
pub fn check_string(key: &[u8]) -> Result<(), RmwError> {
    if key.len() > KEY_BYTES_MAX { Err(RmwError::KeyTooLong) } else { Ok(()) }
}

/// Checks that one write may store a collection with this number of `elements` at `key`.
///
/// # Errors
/// [`RmwError::KeyTooLong`] or [`RmwError::KeyRepeatedTooOften`].
pub fn check_collection(key: &[u8], elements: usize) -> Result<(), RmwError> {
    if key.len() > COLLECTION_KEY_BYTES_MAX {
        return Err(RmwError::KeyTooLong);
    }
    check_repeated_name_bytes(repeated_name_bytes(key, elements))
}

/// Checks the [`repeated_name_bytes`] of an atomic write.
pub(crate) fn check_repeated_name_bytes(bytes: usize) -> Result<(), RmwError> {
    if bytes > REPEATED_NAME_BYTES_MAX { Err(RmwError::KeyRepeatedTooOften) } else { Ok(()) }
}

/// Checks that `row` may be written to `key`, and returns its [`repeated_name_bytes`].
pub(crate) fn check_row(key: KeyRef<'_>, row: &NewRow) -> Result<usize, RmwError> {
    let (name, row) = (key.key, row.to_row(key, Version::ZERO));
    if repeated_name_bytes(name, 1) == 0 || row.body == Body::Tombstone {
        return Ok(0);
    }
    if row.cell != Cell::Patch {
        return check_string(name).map(|()| 0);
    }
    let elements = row.patched_rows();
    let repeated_bytes = repeated_name_bytes(name, elements.len());
    for element in elements.filter(|element| element.body != Body::Tombstone) {
        let Cell::Element { id: element_id } = element.cell else { continue };
        match element_id.kind {
            ElementKind::Metadata => {}
            ElementKind::Chunk if element_id != ElementId::REWRITTEN => {
                check_string(name)?;
                // Repair stores all chunks of a string atomically, so the limit applies to the whole string.
                let chunks = usize::try_from(element_id.raw).unwrap_or(usize::MAX).saturating_add(1);
                check_repeated_name_bytes(repeated_name_bytes(name, chunks))?;
            }
            ElementKind::Chunk | ElementKind::Sketch => check_string(name)?,
            ElementKind::Hash
            | ElementKind::Set
            | ElementKind::SortedSet
            | ElementKind::List
            | ElementKind::Stream
            | ElementKind::StreamEntry => {
                check_collection(name, 1)?;
            }
        }
    }
    check_repeated_name_bytes(repeated_bytes).map(|()| repeated_bytes)
}
