//! Reads many keys with one scan. Hint replay and range transfer process keys in ring order, and those often make up
//! most of their range. Stepping to the next row then costs a fraction of a seek.

use super::{IncludeStrings, RecordAssembler, key_prefix};
use crate::encode::{decode_row_key, decode_row_value};
use crate::engine::{Advance, Engine};
use crate::error::StorageError;
use crate::family::Family;
use crate::key::KeyRef;
use crate::options::CollectionLimits;
use crate::record::Record;

/// A scan cannot use the Bloom filters, so it is slower to start than this many point reads.
const KEYS_MIN: usize = 8;
/// The scan ends once it has skipped this many cells of other keys for each requested key that it has passed.
const SKIPPED_CELLS_PER_KEY_MAX: usize = 4;
/// The scan ends once it has read this many bytes of the requested keys.
const BYTES_MAX: usize = 1 << 20;

/// Returns the record of each of `keys` that is cheap to read by a scan, and `None` for the others: long strings,
/// collections beyond `limits`, and the keys after the point where the scan stopped paying off. May block.
pub(crate) fn read_keys(
    engine: &dyn Engine,
    keys: &[KeyRef<'_>],
    limits: CollectionLimits,
) -> Result<Vec<Option<Record>>, StorageError> {
    let mut records = vec![None; keys.len()];
    let mut wanted: Vec<_> = keys.iter().map(|key| key_prefix(*key)).zip(&mut records).collect();
    wanted.sort_by(|(a, _), (b, _)| a.cmp(b));
    wanted.dedup_by(|(a, _), (b, _)| a == b);
    let ([(first, _), .., (last, _)], true) = (&wanted[..], wanted.len() >= KEYS_MIN) else {
        return Ok(records);
    };
    // `0xff` is greater than every cell kind.
    let (start, end) = (first.clone(), [last, &[0xff][..]].concat());

    let (mut wanted, mut assembler) = (wanted.into_iter().peekable(), RecordAssembler::default());
    let (mut skips_left, mut bytes_left) = (KEYS_MIN * SKIPPED_CELLS_PER_KEY_MAX, BYTES_MAX);
    let finish = |assembler: &mut RecordAssembler| {
        let assembler = std::mem::take(assembler);
        (!assembler.is_long_string_omitted()).then(|| assembler.into_record())
    };
    engine.walk_range(Family::Rows, &start, Some(&end), &mut |row_key, value| {
        while let Some((_, record)) =
            wanted.next_if(|(prefix, _)| !row_key.starts_with(prefix) && prefix.as_slice() < row_key)
        {
            *record = finish(&mut assembler);
            skips_left += SKIPPED_CELLS_PER_KEY_MAX;
        }
        let mut advance = Advance::NextCell;
        if wanted.peek().is_some_and(|(prefix, _)| row_key.starts_with(prefix)) {
            bytes_left = bytes_left.saturating_sub(row_key.len() + value.len());
            advance = assembler.add_row(
                &decode_row_key(row_key)?,
                &decode_row_value(value)?,
                IncludeStrings::Short,
            )?;
            if assembler.exceeds(limits) {
                wanted.next();
                (assembler, advance) = (RecordAssembler::default(), Advance::NextKey);
            }
        } else {
            skips_left -= 1;
        }
        Ok(if skips_left == 0 || bytes_left == 0 { Advance::Stop } else { advance })
    })?;
    if skips_left > 0 && bytes_left > 0 {
        wanted.for_each(|(_, record)| *record = finish(&mut assembler));
    }
    Ok(records)
}
