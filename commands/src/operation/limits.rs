//! Limits on key names (`docs/limits.md`). Every client write passes one of these checks before it is stored
//! or replicated.
//!
//! On disk, the row key of each element of a collection contains the collection's name. A write therefore
//! stores one copy of the name for every element, and a small request with a long name could cause a huge
//! write.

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

/// Checks that one write may store a collection of `element_count` elements at `key`.
///
/// # Errors
/// [`RmwError::KeyTooLong`] or [`RmwError::KeyNameCopiesTooLarge`].
pub fn check_collection(key: &[u8], element_count: usize) -> Result<(), RmwError> {
    if key.len() > COLLECTION_KEY_BYTES_MAX {
        return Err(RmwError::KeyTooLong);
    }
    check_repeated_name_bytes(repeated_name_bytes(key, element_count))
}

/// Checks that the copies of key names in one atomic write are within the limit. `bytes` is their total size,
/// as computed by [`repeated_name_bytes`].
pub fn check_repeated_name_bytes(bytes: usize) -> Result<(), RmwError> {
    if bytes > REPEATED_NAME_BYTES_MAX { Err(RmwError::KeyNameCopiesTooLarge) } else { Ok(()) }
}

/// Checks that `row` may be written to `key`, and returns its [`repeated_name_bytes`].
pub fn check_row(key: KeyRef<'_>, row: &NewRow) -> Result<usize, RmwError> {
    let (name, row) = (key.key, row.to_row(key, Version::ZERO));
    // `repeated_name_bytes` is 0 if the name is so short that its copies are negligible. Such a name is
    // within all limits. A deletion is always allowed.
    if repeated_name_bytes(name, 1) == 0 || row.body == Body::Tombstone {
        return Ok(0);
    }
    // Only a patch, which is a row that carries changes to several elements, stores the name more than once.
    if row.cell != Cell::Patch {
        return check_string(name).map(|()| 0);
    }
    let elements = row.element_rows();
    let repeated_bytes = repeated_name_bytes(name, elements.len());
    for element in elements.filter(|element| element.body != Body::Tombstone) {
        let Cell::Element { id: element_id } = element.cell else { continue };
        match element_id.kind {
            ElementKind::Metadata => {}
            ElementKind::Chunk if element_id != ElementId::REWRITTEN => {
                check_string(name)?;
                // A long string is stored as one element per chunk. Anti-entropy may later store all chunks
                // of the string in one atomic write. The limit must therefore hold for all chunks from the
                // start of the string up to this one, and not only for the chunks in this write.
                let chunk_count = element_id.chunk_index() + 1;
                check_repeated_name_bytes(repeated_name_bytes(name, chunk_count))?;
            }
            ElementKind::Chunk | ElementKind::Sketch => check_string(name)?,
            ElementKind::Hash
            | ElementKind::Set
            | ElementKind::SortedSet
            | ElementKind::List
            | ElementKind::Stream
            | ElementKind::StreamEntry
            | ElementKind::Json
            | ElementKind::Bloom
            | ElementKind::Increments => {
                check_collection(name, 1)?;
            }
        }
    }
    check_repeated_name_bytes(repeated_bytes).map(|()| repeated_bytes)
}
