//! The encoding of shipped writes.
//!
//! ```text
//! batch  0 | write …       or       1 | length of the writes u32 LE | the writes as an LZ4 block
//! write  part … | 0
//! part   1 | database u8 | length, key | dependencies | length, record
//! ```

use gyre_storage::{KeyRef, Record};

use crate::key::KeyBuf;
use crate::transaction::{Dependencies, TransactionPart};
use crate::wire::{Malformed, Reader, put_length_prefixed};

/// The limit for the writes of a batch. Anti-entropy transfers a larger write.
pub(super) const BATCH_BYTES_MAX: usize = 16 << 20;

/// The rows of one key, and their dependencies.
pub(crate) type ShippedRows<'a> = (KeyRef<'a>, &'a Record, &'a Dependencies);

/// Encodes rows that must be applied atomically. Returns `None` if they are too large.
pub(crate) fn encode_write(parts: &[ShippedRows<'_>]) -> Option<Vec<u8>> {
    let bytes: usize = parts.iter().map(|(key, rows, _)| key.key.len() + rows.bytes() + 32).sum();
    let mut out = (bytes <= BATCH_BYTES_MAX).then(|| Vec::with_capacity(bytes))?;
    for (key, rows, dependencies) in parts {
        out.extend([1, key.db]);
        put_length_prefixed(&mut out, key.key);
        dependencies.put(&mut out);
        put_length_prefixed(&mut out, rows.encoded());
    }
    out.push(0);
    (out.len() <= BATCH_BYTES_MAX).then_some(out)
}

pub(super) fn encode_batch(writes: &[u8], compresses: bool) -> Vec<u8> {
    if compresses {
        [&[1], &lz4_flex::block::compress_prepend_size(writes)[..]].concat()
    } else {
        [&[0], writes].concat()
    }
}

/// Decodes a batch into its writes, each with at least one part.
///
/// # Errors
/// [`Malformed`], also if the batch is empty or too large.
pub fn decode_batch(bytes: &[u8]) -> Result<Vec<Vec<TransactionPart>>, Malformed> {
    let mut reader = Reader::new(bytes);
    let writes = if reader.bool()? {
        let length =
            Some(reader.u32()? as usize).filter(|length| *length <= BATCH_BYTES_MAX).ok_or(Malformed)?;
        &lz4_flex::block::decompress(reader.take_remaining(), length).map_err(|_| Malformed)?[..]
    } else {
        reader.take_remaining()
    };
    if (1..=BATCH_BYTES_MAX).contains(&writes.len()) {
        Reader::new(writes).until_end(decode_write)
    } else {
        Err(Malformed)
    }
}

fn decode_write(reader: &mut Reader<'_>) -> Result<Vec<TransactionPart>, Malformed> {
    let mut parts = Vec::with_capacity(1);
    while reader.bool()? {
        let (key, dependencies) =
            (KeyBuf::of(KeyRef::new(reader.u8()?, reader.length_prefixed()?)), Dependencies::read(reader)?);
        let rows = Record::decode(reader.length_prefixed()?)
            .ok()
            .filter(|rows| !rows.is_absent())
            .ok_or(Malformed)?;
        parts.push(TransactionPart { dependencies, is_shipped: true, ..TransactionPart::new(key, 0, rows) });
    }
    if parts.is_empty() { Err(Malformed) } else { Ok(parts) }
}
