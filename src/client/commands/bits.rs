//! Bit commands: `SETBIT`, `GETBIT`, `BITCOUNT`, `BITPOS`, `BITOP`.

use gyre_cluster::rmw::{ExpiryChange, Rmw, SetCondition};
use gyre_protocol::Reply;
use gyre_storage::{Record, StringEncoding};

use crate::client::commands::args::{is, number};
use crate::client::commands::bitmap::{
    self, BitOperation, BitRange, BitopAccumulator, RangeUnit, is_backward,
};
use crate::client::commands::options::{self, integer};
use crate::client::commands::records::Records;
use crate::client::commands::value::{rmw, string_len, string_of, with_string};
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};
use crate::client::footprint::Footprint;

const BAD_BIT_ARGUMENT: CommandError = CommandError::text("ERR The bit argument must be 1 or 0.");
const BITOP_NOT_NEEDS_SINGLE_SOURCE: CommandError =
    CommandError::text("ERR BITOP NOT must be called with a single source key.");

/// A `BITOP` whose result has at least this many bytes yields to the event loop after each source key, so
/// that it does not hold up other clients.
const YIELD_THRESHOLD_BYTES: usize = 1 << 20;

/// `SETBIT key offset value`.
pub async fn setbit(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let offset = options::parse_bit_offset(args.get(2), cx.string_bytes_max())?;
    let bit = options::parse_bit(args.get(3))?;
    rmw(cx, args.get(1), Rmw::SetBit { offset, bit }).await
}

/// `GETBIT key offset`.
pub async fn getbit(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let offset = options::parse_bit_offset(args.get(2), cx.string_bytes_max())?;
    let byte_index = usize::try_from(offset / 8).unwrap_or(usize::MAX);
    with_string(cx, args.get(1), |text| {
        let bytes = text.unwrap_or_default().get(byte_index..byte_index.saturating_add(1));
        Reply::Integer(i64::from(bitmap::bit_at(&bytes, offset % 8)))
    })
    .await
}

/// `BITCOUNT key [start end [BYTE|BIT]]`. As in Redis, the range is not validated if the key does not exist.
pub async fn bitcount(cx: &CommandContext, args: &Arguments) -> CommandResult {
    with_string(cx, args.get(1), |text| {
        let Some(text) = text else { return Ok(Reply::Integer(0)) };
        let range = match args.len() {
            2 => Some(BitRange::all(text.len())),
            4 | 5 => match (integer(args.get(2))?, integer(args.get(3))?) {
                (start, end) if is_backward(start, end) => None,
                (start, end) => BitRange::resolve(text.len(), start, end, parse_unit(args, 4)?),
            },
            _ => return Err(CommandError::SYNTAX),
        };
        let count_ones = |(bytes, range)| bitmap::count_ones(&text.get(bytes), range);
        Ok(number(range.map(BitRange::byte_indexes_and_bit_range).map_or(0, count_ones)))
    })
    .await?
}

/// `BITPOS key bit [start [end [BYTE|BIT]]]`.
///
/// Unless `end` is given, the string is treated as padded with zeros, so a search for 0 in a string of ones
/// returns the position of the first bit after the end of the string.
pub async fn bitpos(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let bit = match integer(args.get(2))? {
        0 => false,
        1 => true,
        _ => return Err(BAD_BIT_ARGUMENT),
    };
    with_string(cx, args.get(1), |text| {
        let Some(text) = text else { return Ok(Reply::Integer(if bit { -1 } else { 0 })) };
        if args.len() > 6 {
            return Err(CommandError::SYNTAX);
        }
        let start = if args.len() > 3 { integer(args.get(3))? } else { 0 };
        let unit = parse_unit(args, 5)?;
        let end = if args.len() > 4 { Some(integer(args.get(4))?) } else { None };
        let Some(range) = BitRange::resolve(text.len(), start, end.unwrap_or(-1), unit) else {
            return Ok(Reply::Integer(-1));
        };
        let (bytes, range) = range.byte_indexes_and_bit_range();
        let skipped_bits = bytes.start as u64 * 8;
        Ok(match bitmap::find_bit(&text.get(bytes), range, bit) {
            Some(position) => number(skipped_bits + position),
            None if !bit && end.is_none() => Reply::count(text.len() * 8),
            None => Reply::Integer(-1),
        })
    })
    .await?
}

/// `BITOP AND|OR|XOR|NOT destination key …`.
pub async fn bitop(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let operation = BitOperation::from_name(args.get(1)).ok_or(CommandError::SYNTAX)?;
    if operation == BitOperation::Not && args.len() != 4 {
        return Err(BITOP_NOT_NEEDS_SINGLE_SOURCE);
    }
    let footprint = Footprint::default();
    let sources = Records::read(cx, args.from(3), &footprint).await?;
    let length =
        sources.distinct_records().iter().map(|source| string_len(source, cx.now())).max().unwrap_or(0);
    // A sparse string is stored without its runs of zeros, so the result can be much larger than the records
    // of the sources. Count the difference against the memory budget.
    let _expansion =
        Footprint::for_expansion(cx, length, sources.distinct_records().iter().map(Record::bytes).sum())?;
    let result = combine(cx, operation, sources, length).await?;
    let rmw = match result.as_slice() {
        [] => Rmw::Delete,
        value => Rmw::Set {
            value,
            encoding: Some(StringEncoding::Raw),
            condition: SetCondition::Always,
            expiry: ExpiryChange::Clear,
            get: false,
        },
    };
    cx.rmw(cx.db(), args.get(2), &rmw).await?;
    Ok(Reply::count(result.len()))
}

/// Computes the result of a `BITOP`, which is `length` bytes long. A source that is stored in chunks must be
/// copied into one contiguous buffer. To save memory, only one source is copied at a time.
async fn combine(
    cx: &CommandContext,
    operation: BitOperation,
    sources: Records,
    length: usize,
) -> Result<Vec<u8>, CommandError> {
    let footprint = Footprint::default();
    footprint.add_value(cx, length)?;
    let mut result = BitopAccumulator::new(operation, length);
    for (source, occurrences) in sources.into_records_with_counts() {
        result.add(&string_of(&source, cx.now())?.unwrap_or_default(), occurrences);
        if length >= YIELD_THRESHOLD_BYTES {
            drop(source);
            tokio::task::yield_now().await;
        }
    }
    Ok(result.into_bytes())
}

/// Parses the optional unit at argument `index`. The default is bytes.
fn parse_unit(args: &Arguments, index: usize) -> Result<RangeUnit, CommandError> {
    match () {
        () if args.len() <= index || is(args.get(index), "byte") => Ok(RangeUnit::Byte),
        () if is(args.get(index), "bit") => Ok(RangeUnit::Bit),
        () => Err(CommandError::SYNTAX),
    }
}
