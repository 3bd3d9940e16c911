//! Decoder for encoded write batches.

use super::{HEADER_BYTES, TAG_DELETE, TAG_DELETE_FAMILY, TAG_PUT, TAG_PUT_FAMILY};
use crate::encode::take_varint;
use crate::error::StorageError;
use crate::family::Family;

/// One operation of an encoded batch. It is a put if `value` is `Some`, and a deletion otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Operation<'a> {
    pub(crate) family: Family,
    pub(crate) key: &'a [u8],
    pub(crate) value: Option<&'a [u8]>,
}

/// Iterates over the operations of an encoded batch.
pub(crate) fn operations(encoded: &[u8]) -> impl Iterator<Item = Result<Operation<'_>, StorageError>> {
    let mut remaining = encoded.get(HEADER_BYTES..).unwrap_or_default();
    std::iter::from_fn(move || {
        if remaining.is_empty() {
            return None;
        }
        let parsed = take_operation(remaining);
        remaining = parsed.map_or(&[], |(_, after_operation)| after_operation);
        Some(
            parsed
                .map(|(operation, _)| operation)
                .ok_or_else(|| StorageError::corrupt("malformed write batch")),
        )
    })
}

/// Decodes the operation at the front of `bytes`. Returns the operation and the remaining bytes, or `None` if
/// the operation is malformed.
fn take_operation(bytes: &[u8]) -> Option<(Operation<'_>, &[u8])> {
    let (&tag, remaining) = bytes.split_first()?;
    let (family, remaining) = match tag {
        TAG_PUT | TAG_DELETE => (Family::Rows, remaining),
        TAG_PUT_FAMILY | TAG_DELETE_FAMILY => {
            let (id, remaining) = take_varint(remaining)?;
            (Family::ALL.into_iter().find(|family| *family as usize == id)?, remaining)
        }
        _ => return None,
    };
    let (key_len, remaining) = take_varint(remaining)?;
    let (key, remaining) = remaining.split_at_checked(key_len)?;
    if matches!(tag, TAG_DELETE | TAG_DELETE_FAMILY) {
        return Some((Operation { family, key, value: None }, remaining));
    }
    let (value_len, remaining) = take_varint(remaining)?;
    let (value, remaining) = remaining.split_at_checked(value_len)?;
    Some((Operation { family, key, value: Some(value) }, remaining))
}
