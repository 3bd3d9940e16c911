//! Limits on key names (`docs/limits.md`). Every client write passes one of these checks before it is stored
//! or replicated.
//!
//! The storage key of each element of a collection contains the collection's name. The name therefore takes
//! up its length in bytes once for every element that a write stores. A key that exceeds the limits because
//! it was written before they were introduced can still be read and deleted.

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

/// Checks that the copies of key names in one atomic write are within the limit. `bytes` is their total size,
/// as computed by [`repeated_name_bytes`].
pub(crate) fn check_repeated_name_bytes(bytes: usize) -> Result<(), RmwError> {
    if bytes > REPEATED_NAME_BYTES_MAX { Err(RmwError::KeyRepeatedTooOften) } else { Ok(()) }
}

/// Checks that `row` may be written to `key`, and returns its [`repeated_name_bytes`].
pub(crate) fn check_row(key: KeyRef<'_>, row: &NewRow) -> Result<usize, RmwError> {
    let (name, row) = (key.key, row.to_row(key, Version::ZERO));
    // A name that is too short to count as repeated is within all limits, and a deletion is always allowed.
    if repeated_name_bytes(name, 1) == 0 || row.body == Body::Tombstone {
        return Ok(0);
    }
    // Only a patch, which is a row that carries changes to several elements, stores the name more than once.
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
                // A long string is stored as one element per chunk. Repair stores all chunks atomically, so
                // the limit must hold for all chunks up to this one, and not only for those in this write.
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
