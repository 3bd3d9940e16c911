//! The encoding of shipped writes.
//!
//! ```text
//! batch  write …
//! write  part … | 0
//! part   1 | database u8 | length, key | dependencies | length, record | option of the oldest timestamp of its chunks
//! ```

use gyre_storage::{Hlc, KeyRef, Record, SpilledBlocks};

use crate::key::KeyBuf;
use crate::transaction::{BulkPart, Dependencies, TransactionPart};
use crate::wire::{Malformed, Reader, put_length_prefixed, put_option, put_u64};

/// What a write does to one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShippedRows<'a> {
    pub(crate) key: KeyRef<'a>,
    pub(crate) rows: &'a Record,
    pub(crate) dependencies: &'a Dependencies,
    /// If set, it has at least one chunk.
    pub(crate) bulk: Option<&'a BulkPart>,
}

/// Encodes rows that must be applied atomically.
pub(super) fn encode_write(parts: &[ShippedRows<'_>]) -> Vec<u8> {
    let mut out =
        Vec::with_capacity(parts.iter().map(|part| part.key.key.len() + part.rows.bytes() + 32).sum());
    for ShippedRows { key, rows, dependencies, bulk } in parts {
        out.extend([1, key.db]);
        put_length_prefixed(&mut out, key.key);
        dependencies.put(&mut out);
        put_length_prefixed(&mut out, rows.encoded());
        put_option(&mut out, *bulk, |out, bulk| put_u64(out, bulk.oldest_timestamp.0));
    }
    out.push(0);
    out
}

/// Decodes a batch into its writes. `chunks` has an element for each part with bulk writes.
pub(super) fn decode_batch(
    bytes: &[u8],
    chunks: Vec<SpilledBlocks>,
) -> Result<Vec<Vec<TransactionPart>>, Malformed> {
    let mut chunks = chunks.into_iter();
    let writes = Reader::new(bytes).until_end(|reader| decode_write(reader, &mut chunks))?;
    if writes.is_empty() || chunks.len() > 0 { Err(Malformed) } else { Ok(writes) }
}

fn decode_write(
    reader: &mut Reader<'_>,
    chunks: &mut impl Iterator<Item = SpilledBlocks>,
) -> Result<Vec<TransactionPart>, Malformed> {
    let mut parts = Vec::with_capacity(1);
    while reader.bool()? {
        let (key, dependencies) =
            (KeyBuf::of(KeyRef::new(reader.u8()?, reader.length_prefixed()?)), Dependencies::read(reader)?);
        let rows = Record::decode(reader.length_prefixed()?)
            .ok()
            .filter(|rows| !rows.is_absent())
            .ok_or(Malformed)?;
        let bulk = reader.option(|reader| {
            Ok(Box::new(BulkPart::new(Hlc(reader.u64()?), [chunks.next().ok_or(Malformed)?])))
        })?;
        parts.push(TransactionPart {
            dependencies,
            is_shipped: true,
            bulk,
            ..TransactionPart::new(key, 0, rows)
        });
    }
    if parts.is_empty() { Err(Malformed) } else { Ok(parts) }
}
