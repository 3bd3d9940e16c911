//! Bit commands: `SETBIT`, `GETBIT`, `BITCOUNT`, `BITPOS`, `BITOP`.

pub(crate) mod bitfield;
pub(crate) mod bits;

use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::{Record, StringEncoding, UnixMillis};

use crate::args::{is_keyword, number, parse_i64, parse_text};
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;
use crate::operation::{BulkWrite, ExpiryChange, Rmw, SetCondition};
use crate::options::{self};
use crate::records::Records;
use crate::replace::needs_bulk_write;
use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler, KeyEnv, KeyOp, KeyResult, Lookups};
use crate::value::{string_len, string_of, substring, with_string};
use bits::{BitOperation, BitRange, BitopAccumulator, RangeUnit, is_backward};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Bitmap.command("setbit", 4, Handler::Key(setbit))
        .flags("write denyoom").key_specs(&[key("RW access update")])
        .events('$', |log| log.updated("setbit"))
        .arguments("key offset:integer value:integer").since("2.2.0")
        .complexity("O(B) for a string of B bytes; a string longer than 64 KiB is split into 4 KiB chunks on its first update, after which an update rewrites only the affected chunks")
        .summary("Write one bit, padding the string with zeros as needed, and reply with the old bit"),
    Group::Bitmap.command("getbit", 3, Handler::Key(getbit))
        .flags("readonly fast").key_specs(&[key("RO access")]).arguments("key offset:integer").since("2.2.0")
        .summary("Read one bit; offsets beyond the end of the string read as 0"),
    Group::Bitmap.command("bitcount", -2, Handler::Key(|args, _| parse_count_range(args).map(|_| KeyOp::read(bitcount))))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key [range:(start:integer end:integer [unit:<BYTE|BIT>])]").since("2.6.0")
        .complexity("O(B) for B bytes in the range")
        .summary("Report how many bits are 1 in a string or in a range of it"),
    Group::Bitmap.command("bitpos", -3, Handler::Key(bitpos))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key bit:integer [range:(start:integer [end-unit-block:(end:integer [unit:<BYTE|BIT>])])]")
        .since("2.8.7").complexity("O(B) for B bytes in the range")
        .summary("Locate the lowest offset at which a string has the given bit value, 0 or 1"),
    Group::Bitmap.command("bitop", -4, Handler::Keys(|cx, args| Box::pin(bitop(cx, args))))
        .flags("write denyoom").key_specs(&[keys(2, 0, 1, "OW update"), keys(3, -1, 1, "RO access")])
        .events('$', |log| log.replaced("set"))
        .lookups(Lookups::until_rejected(|record, now| record.collection_kind(now).is_none()).only_if(|args| bit_operation(args).is_ok()))
        .arguments("operation:<AND|OR|XOR|NOT|DIFF|DIFF1|ANDOR|ONE> destkey:key key...").since("2.6.0")
        .complexity("O(K * B) for K source keys, the longest of which has B bytes")
        .summary("Compute AND, OR, XOR or NOT of strings, and write the result to the destination key"),
];

const BAD_BIT_ARGUMENT: CommandError = CommandError::text("ERR The bit argument must be 1 or 0.");
const BITOP_NOT_NEEDS_SINGLE_SOURCE: CommandError =
    CommandError::text("ERR BITOP NOT must be called with a single source key.");

/// A `BITOP` whose result has at least this many bytes yields to the event loop after each source key, so
/// that it does not hold up other clients.
const YIELD_THRESHOLD_BYTES: usize = 1 << 20;

/// `SETBIT key offset value`.
fn setbit<'a>(args: Args<'a>, env: &KeyEnv) -> KeyResult<'a> {
    let offset = options::parse_bit_offset(args.arg(2), env.string_bytes_max)?;
    let bit = options::parse_bit(args.arg(3))?;
    Ok(KeyOp::rmw(Rmw::SetBit { offset, bit }))
}

/// `GETBIT key offset`.
fn getbit<'a>(args: Args<'a>, env: &KeyEnv) -> KeyResult<'a> {
    // Reject invalid arguments before the key is read.
    options::parse_bit_offset(args.arg(2), env.string_bytes_max)?;
    Ok(KeyOp::read(|record, args, now| {
        // This closure cannot capture variables, so it parses the offset again. The limit was checked above.
        let offset = options::parse_bit_offset(args.arg(2), u64::MAX)?;
        let byte_index = usize::try_from(offset / 8).unwrap_or(usize::MAX);
        with_string(record, now, |text| {
            let bytes = text.unwrap_or_default().get(byte_index..byte_index.saturating_add(1));
            Reply::Integer(i64::from(bits::bit_at(&bytes, offset % 8)))
        })
    }))
}

/// `BITCOUNT key [start end [BYTE|BIT]]`. As in Redis, the range is not validated if the key does not exist.
fn bitcount(record: &Record, args: Args<'_>, now: UnixMillis) -> CommandResult {
    let (start, end, unit) = parse_count_range(args)?;
    with_string(record, now, |text| {
        let Some(text) = text else { return Ok(Reply::Integer(0)) };
        let range = if args.len() == 2 {
            Some(BitRange::all(text.len()))
        } else {
            BitRange::resolve(text.len(), start, end, unit).filter(|_| !is_backward(start, end))
        };
        let count_ones = |(bytes, range)| bits::count_ones(&text.get(bytes), range);
        let windows = range.into_iter().flat_map(BitRange::windows).filter(|(bytes, _)| !text.is_hole(bytes));
        Ok(number(windows.map(count_ones).sum::<u64>()))
    })?
}

/// `BITPOS key bit [start [end [BYTE|BIT]]]`.
///
/// Unless `end` is given, the string is treated as padded with zeros, so a search for 0 in a string of ones
/// returns the position of the first bit after the end of the string.
fn bitpos<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    // Reject invalid arguments before the key is read.
    parse_searched_bit(args.arg(2)).and(parse_search_range(args))?;
    Ok(KeyOp::read(|record, args, now| {
        let bit = parse_searched_bit(args.arg(2))?;
        with_string(record, now, |text| {
            let Some(text) = text else { return Ok(Reply::Integer(if bit { -1 } else { 0 })) };
            let (start, end, unit) = parse_search_range(args)?;
            let Some(range) = BitRange::resolve(text.len(), start, end.unwrap_or(-1), unit) else {
                return Ok(Reply::Integer(-1));
            };
            let mut windows = range.windows().filter(|(bytes, _)| !bit || !text.is_hole(bytes));
            let position = windows.find_map(|(bytes, range)| {
                Some(bytes.start as u64 * 8 + bits::find_bit(&text.get(bytes), range, bit)?)
            });
            Ok(match position {
                Some(position) => number(position),
                None if !bit && end.is_none() => Reply::count(text.len() * 8),
                None => Reply::Integer(-1),
            })
        })?
    }))
}

/// `BITOP AND|OR|XOR|NOT destination key …`.
async fn bitop(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let operation = bit_operation(args.args())?;
    let footprint = Footprint::default();
    let sources = Records::read(cx, args.from(3), &footprint).await?;
    let now = cx.now();
    if sources.distinct_records().iter().any(|source| source.collection_kind(now).is_some()) {
        return Err(CommandError::WRONG_TYPE);
    }
    let length = sources.distinct_records().iter().map(|source| string_len(source, now)).max().unwrap_or(0);
    if needs_bulk_write(cx, args.get(2), length, sources.distinct_records()) {
        let sources = Vec::from_iter(sources.into_records_with_counts());
        let write = BulkWrite::replace_with_string(length, None, move |range| {
            let mut result = BitopAccumulator::new(operation, range.len());
            for (source, occurrences) in &sources {
                result.add(&substring(source, now, range.clone()), *occurrences);
            }
            result.into_bytes()
        });
        return cx.write_bulk(cx.db(), args.get(2), write).await.map(|()| Reply::count(length));
    }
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

/// Parses the operation of a `BITOP`, and checks that it suits the number of sources.
fn bit_operation(args: Args<'_>) -> Result<BitOperation, CommandError> {
    match parse_text(args.arg(1)).ok_or(CommandError::SYNTAX)? {
        BitOperation::Not if args.len() != 4 => Err(BITOP_NOT_NEEDS_SINGLE_SOURCE),
        BitOperation::Diff | BitOperation::Diff1 | BitOperation::AndOr if args.len() < 5 => {
            Err(crate::error::text_error(format!(
                "ERR BITOP {} must be called with at least two source keys.",
                args.arg(1).to_ascii_uppercase().escape_ascii()
            )))
        }
        operation => Ok(operation),
    }
}

/// Computes the result of a `BITOP`, which is `length` bytes long. A source that is stored in chunks must be
/// copied into one contiguous buffer. To save memory, only one source is copied at a time.
async fn combine(
    cx: &dyn DynKeyspace,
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
            cx.yield_now().await;
        }
    }
    Ok(result.into_bytes())
}

/// Parses the optional unit at argument `index`. The default is bytes.
fn parse_unit(args: Args<'_>, index: usize) -> Result<RangeUnit, CommandError> {
    match () {
        () if args.len() <= index || is_keyword(args.arg(index), "byte") => Ok(RangeUnit::Byte),
        () if is_keyword(args.arg(index), "bit") => Ok(RangeUnit::Bit),
        () => Err(CommandError::SYNTAX),
    }
}

fn parse_searched_bit(arg: &[u8]) -> Result<bool, CommandError> {
    match parse_i64(arg)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(BAD_BIT_ARGUMENT),
    }
}

/// The start, end and unit of a `BITCOUNT`.
fn parse_count_range(args: Args<'_>) -> Result<(i64, i64, RangeUnit), CommandError> {
    match args.len() {
        2 => Ok((0, -1, RangeUnit::Byte)),
        4 | 5 => Ok((parse_i64(args.arg(2))?, parse_i64(args.arg(3))?, parse_unit(args, 4)?)),
        _ => Err(CommandError::SYNTAX),
    }
}

/// The start, end and unit of a `BITPOS`.
fn parse_search_range(args: Args<'_>) -> Result<(i64, Option<i64>, RangeUnit), CommandError> {
    if args.len() > 6 {
        return Err(CommandError::SYNTAX);
    }
    let (start, unit) = (args.get(3).map_or(Ok(0), parse_i64)?, parse_unit(args, 5)?);
    Ok((start, args.get(4).map(parse_i64).transpose()?, unit))
}
