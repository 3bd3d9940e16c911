//! Decoder for encoded write batches.

use super::{HEADER_BYTES, TAG_DELETE, TAG_DELETE_FAMILY, TAG_PUT, TAG_PUT_FAMILY};
use crate::error::StorageError;
use crate::family::Family;
use crate::wire::{Malformed, Reader};

/// One operation of an encoded batch. It is a put if `value` is `Some`, and a deletion otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Operation<'a> {
    pub(crate) family: Family,
    pub(crate) key: &'a [u8],
    pub(crate) value: Option<&'a [u8]>,
}

/// Iterates over the operations of an encoded batch.
pub(crate) fn operations(encoded: &[u8]) -> impl Iterator<Item = Result<Operation<'_>, StorageError>> {
    let mut reader = Reader::new(encoded.get(HEADER_BYTES..).unwrap_or_default());
    std::iter::from_fn(move || {
        let operation = (!reader.is_empty()).then(|| read_operation(&mut reader))?;
        if operation.is_err() {
            reader.take_remaining();
        }
        Some(operation.map_err(|_| StorageError::corrupt("malformed write batch")))
    })
}

/// Decodes the next operation.
fn read_operation<'a>(reader: &mut Reader<'a>) -> Result<Operation<'a>, Malformed> {
    let tag = reader.u8()?;
    let family = match tag {
        TAG_PUT | TAG_DELETE => Family::Rows,
        TAG_PUT_FAMILY | TAG_DELETE_FAMILY => {
            let id = reader.varint()?;
            Family::ALL.into_iter().find(|family| *family as u64 == id).ok_or(Malformed)?
        }
        _ => return Err(Malformed),
    };
    let key = reader.length_prefixed()?;
    let value = if matches!(tag, TAG_PUT | TAG_PUT_FAMILY) { Some(reader.length_prefixed()?) } else { None };
    Ok(Operation { family, key, value })
}
