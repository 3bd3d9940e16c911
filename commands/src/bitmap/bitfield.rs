//! `BITFIELD` and `BITFIELD_RO`, which treat a string as an array of integers of arbitrary bit widths.

use std::collections::BTreeSet;

use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::{CHUNK_BYTES, parse_integer};

use crate::args::{is_keyword, parse_i64, parse_text};
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;
use crate::operation::Rmw;
use crate::operation::bitfield::{BitAction, BitField, BitSubcommand, Overflow};
use crate::options::{BAD_BIT_OFFSET, parse_bit_offset};
use crate::spec::events::EventLog;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler, KeyFlags};
use crate::value::{rmw, with_string};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Bitmap.command("bitfield", -2, Handler::Keys(|cx, args| Box::pin(bitfield(cx, args))))
        .flags("write denyoom").key_specs(&[key("RW access update variable_flags")])
        .variable_key_flags(bitfield_key_flags).events('$', bitfield_events)
        .arguments("key [operation:<GET get-block:(encoding offset:integer)|write:([OVERFLOW overflow-block:<WRAP|SAT|FAIL>] write-operation:<SET set-block:(encoding offset:integer value:integer)|INCRBY incrby-block:(encoding offset:integer increment:integer)>)>...]")
        .since("3.2.0").complexity("O(M) for M operations; if any of them writes, add the cost of a SETBIT")
        .summary("Read, write or increment integers of up to 64 bits that are packed into a string"),
    Group::Bitmap.command("bitfield_ro", -2, Handler::Keys(|cx, args| Box::pin(bitfield_ro(cx, args))))
        .flags("readonly fast").key_specs(&[key("RO access")])
        .arguments("key [GET get-block:(encoding offset:integer)]...").since("6.0.0")
        .complexity("O(M) for M operations")
        .summary("Read integers of up to 64 bits that are packed into a string"),
];

const BAD_TYPE: CommandError = CommandError::text(
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
);
const BAD_OVERFLOW: CommandError = CommandError::text("ERR Invalid OVERFLOW type specified");
const BITFIELD_RO_NEEDS_GET: CommandError =
    CommandError::text("ERR BITFIELD_RO only supports the GET subcommand");

/// `BITFIELD key [GET type offset | [OVERFLOW WRAP|SAT|FAIL] SET|INCRBY type offset value …]`. If all
/// subcommands are `GET`, the command runs as a plain read rather than as a read-modify-write.
async fn bitfield(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let subcommands = parse(args, cx.string_bytes_max())?;
    if subcommands.iter().all(|subcommand| subcommand.action == BitAction::Get) {
        return read_fields(cx, args.get(1), &subcommands).await;
    }
    let footprint = Footprint::default();
    footprint.add_values(cx, memory_to_rewrite_chunks(&subcommands))?;
    let mut encoded_subcommands = Vec::new();
    subcommands.iter().for_each(|subcommand| subcommand.encode(&mut encoded_subcommands));
    rmw(cx, args.get(1), Rmw::BitField { subcommands: &encoded_subcommands }).await
}

/// The events of `BITFIELD`. As in Redis, there is no `setbit` if all writes have failed under `OVERFLOW FAIL`,
/// although the string was created or padded for them.
fn bitfield_events(log: &mut EventLog<'_>) {
    let read_count = log.args.from(2).iter().filter(|arg| is_keyword(arg, "get")).count();
    let Reply::Array(results) = log.reply else { return };
    // Only a failed write has a null result.
    if results.iter().filter(|result| **result != Reply::Null).count() > read_count {
        log.updated("setbit");
    } else {
        log.created();
    }
}

/// The number of bytes to count against the memory budget for executing `subcommands`. A string is edited in
/// chunks of [`CHUNK_BYTES`], and every chunk that a subcommand touches is rewritten in full.
fn memory_to_rewrite_chunks(subcommands: &[BitSubcommand]) -> usize {
    /// There are three copies of a rewritten chunk in memory: in the buffer in which it is edited, in the new
    /// row, and in the key's record.
    const COPIES: usize = 3;
    let chunk_index_of = |bit: u64| bit / 8 / CHUNK_BYTES as u64;
    let first_and_last_bits = subcommands.iter().flat_map(|subcommand| {
        [subcommand.field.offset, subcommand.field.offset + u64::from(subcommand.field.bits) - 1]
    });
    first_and_last_bits.map(chunk_index_of).collect::<BTreeSet<u64>>().len() * CHUNK_BYTES * COPIES
}

/// `BITFIELD_RO key [GET type offset …]`.
async fn bitfield_ro(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let subcommands = parse(args, cx.string_bytes_max())?;
    if subcommands.iter().any(|subcommand| subcommand.action != BitAction::Get) {
        return Err(BITFIELD_RO_NEEDS_GET);
    }
    read_fields(cx, args.get(1), &subcommands).await
}

async fn read_fields(cx: &dyn DynKeyspace, key: &[u8], subcommands: &[BitSubcommand]) -> CommandResult {
    with_string(&cx.read_summary(cx.db(), key).await?, cx.now(), |text| {
        let text = text.unwrap_or_default();
        Reply::Array(
            subcommands.iter().map(|subcommand| Reply::Integer(subcommand.field.get_chunked(text))).collect(),
        )
    })
}

/// Parses the subcommands. Their offsets must lie within a string of `bytes_max` bytes.
fn parse(args: &OwnedArgs, bytes_max: u64) -> Result<Vec<BitSubcommand>, CommandError> {
    let (mut subcommands, mut overflow) = (Vec::new(), Overflow::Wrap);
    let mut remaining_args = args.from(2);
    while let Some(keyword) = remaining_args.next() {
        let (action, argument_count) = match remaining_args.len() {
            2.. if is_keyword(keyword, "get") => (BitAction::Get, 2),
            3.. if is_keyword(keyword, "set") => (BitAction::Set, 3),
            3.. if is_keyword(keyword, "incrby") => (BitAction::Add, 3),
            1.. if is_keyword(keyword, "overflow") => {
                overflow = remaining_args.next().and_then(parse_text).ok_or(BAD_OVERFLOW)?;
                continue;
            }
            _ => return Err(CommandError::SYNTAX),
        };
        let field = parse_field(&mut remaining_args, bytes_max)?;
        let operand =
            if argument_count == 3 { parse_i64(remaining_args.next().unwrap_or_default())? } else { 0 };
        subcommands.push(BitSubcommand { field, action, overflow, operand });
    }
    Ok(subcommands)
}

/// Parses a type and an offset. For example, `i8 100` is the signed 8-bit field at bit offset 100. An offset
/// that begins with `#` is multiplied by the width of the type, so `i8 #12` is the field at bit offset 96.
fn parse_field<'a>(
    remaining_args: &mut impl Iterator<Item = &'a [u8]>,
    bytes_max: u64,
) -> Result<BitField, CommandError> {
    let (type_arg, offset_arg) =
        (remaining_args.next().unwrap_or_default(), remaining_args.next().unwrap_or_default());
    let (is_signed, width) = match type_arg {
        [b'i', width @ ..] => (true, width),
        [b'u', width @ ..] => (false, width),
        _ => return Err(BAD_TYPE),
    };
    let bits = parse_integer(width).and_then(|bits| u8::try_from(bits).ok()).ok_or(BAD_TYPE)?;
    if !(1..=63 + u8::from(is_signed)).contains(&bits) {
        return Err(BAD_TYPE);
    }
    let offset = match offset_arg {
        [b'#', index @ ..] => {
            let index = parse_bit_offset(index, bytes_max)?;
            index.checked_mul(bits.into()).filter(|offset| offset >> 3 < bytes_max).ok_or(BAD_BIT_OFFSET)?
        }
        offset => parse_bit_offset(offset, bytes_max)?,
    };
    Ok(BitField { is_signed, bits, offset })
}

/// How the `BITFIELD` request `args` accesses its key.
fn bitfield_key_flags(args: Args<'_>) -> KeyFlags {
    let mut remaining_args = args.from(2).iter();
    while let Some(token) = remaining_args.next() {
        let operand_count = match remaining_args.len() {
            2.. if is_keyword(token, "get") => 2,
            1.. if token.eq_ignore_ascii_case(b"OVERFLOW") => 1,
            _ => return KeyFlags::RW | KeyFlags::ACCESS | KeyFlags::UPDATE,
        };
        remaining_args.nth(operand_count - 1);
    }
    KeyFlags::RO | KeyFlags::ACCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Vec<BitSubcommand>, CommandError> {
        parse(&format!("bitfield k {line}").split_whitespace().map(str::as_bytes).collect(), 100)
    }

    #[test]
    fn an_overflow_option_applies_only_to_the_subcommands_after_it() {
        let subcommands = parse_line("incrby i8 #2 -1 OVERFLOW sat SET u63 3 7 get i64 0").unwrap();
        let field = BitField { is_signed: true, bits: 8, offset: 16 };
        let first_subcommand =
            BitSubcommand { field, action: BitAction::Add, overflow: Overflow::Wrap, operand: -1 };
        assert_eq!(subcommands[0], first_subcommand);
        assert_eq!((subcommands[1].overflow, subcommands[1].operand), (Overflow::Saturate, 7));
        assert_eq!(
            (subcommands[2].action, subcommands[2].field.bits, subcommands.len()),
            (BitAction::Get, 64, 3)
        );
        assert_eq!(parse_line(""), Ok(vec![]));
    }

    #[test]
    fn invalid_arguments_are_rejected_as_in_redis() {
        for line in ["get u64 0", "get i65 0", "get u0 0", "get x8 0", "get i 0", "get u08 0"] {
            assert_eq!(parse_line(line), Err(BAD_TYPE), "{line}");
        }
        for line in ["get u8 800", "get u8 #100", "get u8 -1", "get u8 #", "get i8 #9223372036854775807"] {
            assert_eq!(parse_line(line), Err(BAD_BIT_OFFSET), "{line}");
        }
        assert_eq!(parse_line("overflow x"), Err(BAD_OVERFLOW));
        for line in ["get u8", "set u8 0", "overflow", "x u8 0 1"] {
            assert_eq!(parse_line(line), Err(CommandError::SYNTAX), "{line}");
        }
    }
}
