//! The `cmsgpack` library: MessagePack encoding and decoding.

use mlua::{Lua, MultiValue, Table, Value};

use crate::memory::Buffer;
use crate::meter::Work;
use crate::native::{Arguments, NativeError, register};
use crate::number;

/// Tables that are nested deeper than this are packed as nil (`LUACMSGPACK_MAX_NESTING` in Redis).
const PACK_DEPTH_MAX: usize = 16;
/// Maximum nesting depth when unpacking. Redis has no such constant: there, the size of Lua's stack limits
/// the depth.
const UNPACK_DEPTH_MAX: usize = 2000;
/// Maximum number of results of one `unpack`: somewhat fewer than Lua's stack can hold.
const RESULTS_MAX: usize = 7000;
/// The maximum size of an encoded number, or of the header that states the length of a string, array or map:
/// a type byte and eight more bytes.
const HEADER_BYTES_MAX: usize = 9;

pub(crate) fn library(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    register(lua, &table, "pack", pack)?;
    register(lua, &table, "unpack", |args| unpack(args, None, 0))?;
    register(lua, &table, "unpack_one", |args| unpack(args, Some(1), args.optional_integer(2, 0)?))?;
    register(lua, &table, "unpack_limit", |args| {
        unpack(args, Some(args.integer(2)?), args.optional_integer(3, 0)?)
    })?;
    for (name, text) in [
        ("_NAME", "cmsgpack"),
        ("_VERSION", "lua-cmsgpack 0.4.0"),
        ("_COPYRIGHT", "Copyright (C) 2012, Salvatore Sanfilippo"),
        ("_DESCRIPTION", "MessagePack C implementation for Lua"),
    ] {
        table.raw_set(name, text)?;
    }
    Ok(table)
}

fn pack(args: &Arguments<'_>) -> Result<Value, NativeError> {
    if args.len() == 0 {
        return Err(args.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut packer = Packer { out: Buffer::default(), work: Work::new() };
    for position in 1..=args.len() {
        packer.pack_value(args.get(position), 0)?;
    }
    Ok(Value::String(args.lua.create_string(&*packer.out)?))
}

struct Packer {
    out: Buffer,
    work: Work,
}

impl Packer {
    fn pack_value(&mut self, value: &Value, depth: usize) -> Result<(), NativeError> {
        self.work.charge_and_check(20)?;
        let out = self.out.reserve(HEADER_BYTES_MAX)?;
        match value {
            Value::String(text) => {
                let text = text.as_bytes();
                let formats = [(31, 0xa0), (0xff, 0xd9), (0xffff, 0xda), (usize::MAX, 0xdb)];
                pack_length(out, text.len(), &formats);
                self.out.extend(&text)?;
            }
            Value::Boolean(value) => out.push(if *value { 0xc3 } else { 0xc2 }),
            Value::Integer(number) => pack_integer(out, *number),
            Value::Number(number) => pack_number(out, *number),
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.pack_table(table, depth + 1)?,
            _ => out.push(0xc0),
        }
        Ok(())
    }

    fn pack_table(&mut self, table: &Table, depth: usize) -> Result<(), NativeError> {
        // A table is an array if its keys are exactly 1 to n.
        let (mut entry_count, mut largest_index, mut is_array) = (0, 0, true);
        for pair in table.pairs::<Value, Value>() {
            self.work.charge_and_check(10)?;
            match pair?.0 {
                Value::Integer(index) if (1..=i64::from(i32::MAX)).contains(&index) => {
                    largest_index = largest_index.max(index);
                }
                _ => is_array = false,
            }
            entry_count += 1;
        }
        if is_array && i64::try_from(entry_count) == Ok(largest_index) {
            pack_length(
                self.out.reserve(HEADER_BYTES_MAX)?,
                entry_count,
                &[(15, 0x90), (0xffff, 0xdc), (usize::MAX, 0xdd)],
            );
            for index in 1..=entry_count {
                self.pack_value(&table.raw_get(index)?, depth)?;
            }
            return Ok(());
        }
        pack_length(
            self.out.reserve(HEADER_BYTES_MAX)?,
            entry_count,
            &[(15, 0x80), (0xffff, 0xde), (usize::MAX, 0xdf)],
        );
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.pack_value(&key, depth)?;
            self.pack_value(&value, depth)?;
        }
        Ok(())
    }
}

/// Appends a type byte and a length. `formats` lists the maximum length and the type byte of each format. The
/// first format stores the length in the type byte, and the other formats store it in the one, two or four
/// bytes after the type byte.
fn pack_length(out: &mut Vec<u8>, length: usize, formats: &[(usize, u8)]) {
    let format_index = formats.iter().position(|(length_max, _)| length <= *length_max);
    let Some((index, (length_max, type_byte))) =
        format_index.and_then(|index| Some((index, *formats.get(index)?)))
    else {
        return;
    };
    let bytes = length.to_be_bytes();
    let length_byte_count = match length_max {
        _ if index == 0 => {
            out.push(type_byte | bytes.last().copied().unwrap_or(0));
            return;
        }
        0xff => 1,
        0xffff => 2,
        _ => 4,
    };
    out.push(type_byte);
    out.extend(bytes.iter().skip(bytes.len() - length_byte_count));
}

/// Appends `number` in the first of these formats that represents it exactly: integer, `f32` or `f64`.
fn pack_number(out: &mut Vec<u8>, number: f64) {
    let integer = number::to_integer(number);
    let single_precision = number::to_f32(number);
    if number::from_integer(integer).total_cmp(&(number + 0.0)).is_eq() {
        pack_integer(out, integer);
    } else if f64::from(single_precision).total_cmp(&number).is_eq() && !number.is_nan() {
        out.push(0xca);
        out.extend(single_precision.to_be_bytes());
    } else {
        out.push(0xcb);
        out.extend(number.to_be_bytes());
    }
}

fn pack_integer(out: &mut Vec<u8>, number: i64) {
    let (type_byte, byte_count) = match number {
        -32..=127 => (None, 1),
        128..=0xff => (Some(0xcc), 1),
        0x100..=0xffff => (Some(0xcd), 2),
        0x1_0000..=0xffff_ffff => (Some(0xce), 4),
        0x1_0000_0000.. => (Some(0xcf), 8),
        -0x80..-32 => (Some(0xd0), 1),
        -0x8000..-0x80 => (Some(0xd1), 2),
        -0x8000_0000..-0x8000 => (Some(0xd2), 4),
        _ => (Some(0xd3), 8),
    };
    out.extend(type_byte);
    out.extend(number.to_be_bytes().iter().skip(8 - byte_count));
}

/// Unpacks up to `limit` values, starting at byte `offset` of the input. The first result is the offset of
/// the next value, or -1 if the input is used up. The other results are the unpacked values. If `limit` is
/// `None`, the whole input is unpacked, and only the values are returned, without an offset.
fn unpack(args: &Arguments<'_>, limit: Option<i64>, offset: i64) -> Result<MultiValue, NativeError> {
    let input = args.text(1)?;
    let input = input.as_bytes();
    // If both the limit and the offset are 0, `unpack_limit` behaves like `unpack`: it returns all values and
    // no offset.
    let limit = limit.filter(|limit| *limit != 0 || offset != 0);
    if offset < 0 || limit.is_some_and(|limit| limit < 0) {
        // As in Redis, the number that the message calls the limit is actually the length of the input.
        return Err(NativeError::new(format!(
            "Invalid request to unpack with offset of {offset} and limit of {}.",
            input.len()
        )));
    }
    let remaining = usize::try_from(offset).ok().and_then(|offset| input.get(offset..));
    let remaining = remaining.ok_or_else(|| {
        NativeError::new(format!("Start offset {offset} greater than input length {}.", input.len()))
    })?;
    let mut unpacker = Unpacker { lua: args.lua, remaining, depth: 0, work: Work::new() };
    let mut results = Vec::new();
    while !unpacker.remaining.is_empty()
        && limit.is_none_or(|limit| i64::try_from(results.len()).is_ok_and(|count| count < limit))
    {
        if results.len() >= RESULTS_MAX {
            return Err(NativeError::new(
                "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)",
            ));
        }
        results.push(unpacker.read_value()?);
    }
    if limit.is_some() {
        let next_offset = if unpacker.remaining.is_empty() {
            -1
        } else {
            i64::try_from(input.len() - unpacker.remaining.len()).unwrap_or(-1)
        };
        results.insert(0, Value::Integer(next_offset));
    }
    Ok(MultiValue::from_vec(results))
}

struct Unpacker<'a> {
    lua: &'a Lua,
    remaining: &'a [u8],
    depth: usize,
    work: Work,
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, byte_count: usize) -> Result<&'a [u8], NativeError> {
        let (taken, remaining) = self
            .remaining
            .split_at_checked(byte_count)
            .ok_or_else(|| NativeError::new("Missing bytes in input."))?;
        self.remaining = remaining;
        Ok(taken)
    }

    /// Reads a big-endian unsigned integer of `byte_count` bytes.
    fn read_unsigned(&mut self, byte_count: usize) -> Result<u64, NativeError> {
        Ok(self.take(byte_count)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }

    fn read_signed(&mut self, byte_count: u32) -> Result<Value, NativeError> {
        let unused_bits = 64 - 8 * byte_count;
        let value = self.read_unsigned(usize::try_from(byte_count).unwrap_or(8))?;
        Ok(Value::Number(number::from_integer((value << unused_bits).cast_signed() >> unused_bits)))
    }

    fn read_length(&mut self, byte_count: usize) -> Result<usize, NativeError> {
        Ok(usize::try_from(self.read_unsigned(byte_count)?).unwrap_or(usize::MAX))
    }

    fn read_string(&mut self, length: usize) -> Result<Value, NativeError> {
        Ok(Value::String(self.lua.create_string(self.take(length)?)?))
    }

    fn read_value(&mut self) -> Result<Value, NativeError> {
        self.work.charge_and_check(20)?;
        let type_byte = self.take(1)?.first().copied().unwrap_or(0xc0);
        let inline_length = usize::from(type_byte & 0x0f);
        match type_byte {
            0..=0x7f => Ok(Value::Integer(i64::from(type_byte))),
            0xe0..=0xff => Ok(Value::Integer(i64::from(type_byte.cast_signed()))),
            0xa0..=0xbf => self.read_string(usize::from(type_byte & 0x1f)),
            0x90..=0x9f => self.read_array(inline_length),
            0x80..=0x8f => self.read_map(inline_length),
            0xcc => Ok(Value::Number(number::from_unsigned(self.read_unsigned(1)?))),
            0xcd => Ok(Value::Number(number::from_unsigned(self.read_unsigned(2)?))),
            0xce => Ok(Value::Number(number::from_unsigned(self.read_unsigned(4)?))),
            0xcf => Ok(Value::Number(number::from_unsigned(self.read_unsigned(8)?))),
            0xd0 => self.read_signed(1),
            0xd1 => self.read_signed(2),
            0xd2 => self.read_signed(4),
            0xd3 => self.read_signed(8),
            0xc0 => Ok(Value::Nil),
            0xc2 => Ok(Value::Boolean(false)),
            0xc3 => Ok(Value::Boolean(true)),
            0xca => {
                let bits = u32::try_from(self.read_unsigned(4)?).unwrap_or_default();
                Ok(Value::Number(f64::from(f32::from_bits(bits))))
            }
            0xcb => Ok(Value::Number(f64::from_bits(self.read_unsigned(8)?))),
            0xd9 => self.read_length(1).and_then(|length| self.read_string(length)),
            0xda => self.read_length(2).and_then(|length| self.read_string(length)),
            0xdb => self.read_length(4).and_then(|length| self.read_string(length)),
            0xdc => self.read_length(2).and_then(|length| self.read_array(length)),
            0xdd => self.read_length(4).and_then(|length| self.read_array(length)),
            0xde => self.read_length(2).and_then(|length| self.read_map(length)),
            0xdf => self.read_length(4).and_then(|length| self.read_map(length)),
            _ => Err(NativeError::new("Bad data format in input.")),
        }
    }

    fn read_array(&mut self, length: usize) -> Result<Value, NativeError> {
        self.enter_nested_value()?;
        let table = self.lua.create_table()?;
        for index in 1..=length {
            match self.read_value()? {
                Value::Nil => {}
                value => table.raw_set(index, value)?,
            }
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    fn read_map(&mut self, length: usize) -> Result<Value, NativeError> {
        self.enter_nested_value()?;
        let table = self.lua.create_table()?;
        for _ in 0..length {
            let (key, value) = (self.read_value()?, self.read_value()?);
            table.raw_set(key, value)?;
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    /// Enters a nested array or map. Fails if that exceeds [`UNPACK_DEPTH_MAX`].
    fn enter_nested_value(&mut self) -> Result<(), NativeError> {
        self.depth += 1;
        match self.depth > UNPACK_DEPTH_MAX {
            true => Err(NativeError::new("stack overflow (too many nested values)")),
            false => Ok(()),
        }
    }
}
