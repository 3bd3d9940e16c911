//! The `struct` library for Lua scripts: packs numbers and strings into C struct layouts, and unpacks them.

use mlua::{Lua, MultiValue, Table, Value};

use crate::memory::Buffer;
use crate::meter::Work;
use crate::native::{Arguments, NativeError, register};
use crate::number;

/// Maximum size of an integer, in bytes (`MAXINTSIZE` in Redis).
const INTEGER_BYTES_MAX: usize = 32;
/// Maximum number of results of one `unpack`: somewhat fewer than Lua's stack can hold.
const RESULTS_MAX: usize = 7000;

pub(crate) fn library(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    register(lua, &table, "pack", pack)?;
    register(lua, &table, "unpack", unpack)?;
    register(lua, &table, "size", size)?;
    Ok(table)
}

/// One item of a format string, such as `i4` or `>`.
struct Item {
    /// The character that starts the item and determines its type.
    specifier: u8,
    /// The number of bytes that the item takes in the packed data.
    bytes: usize,
    /// Padding bytes before the item, for alignment.
    padding: usize,
}

/// A parser for format strings.
struct FormatParser<'a> {
    remaining: &'a [u8],
    is_big_endian: bool,
    alignment_max: usize,
    work: Work,
}

impl<'a> FormatParser<'a> {
    fn new(format_string: &'a [u8]) -> Self {
        let work = Work::new();
        Self { remaining: work.until_nul(format_string), is_big_endian: false, alignment_max: 1, work }
    }

    /// Parses the next item. `offset` is the current position in the packed data, which determines the item's
    /// padding.
    fn next_item(&mut self, offset: usize) -> Result<Option<Item>, NativeError> {
        self.work.charge_and_check(10)?;
        let Some((specifier, remaining)) = self.remaining.split_first() else { return Ok(None) };
        self.remaining = remaining;
        let bytes = match specifier {
            b'B' | b'b' | b'x' => 1,
            b'H' | b'h' => 2,
            b'f' => 4,
            b'L' | b'l' | b'T' | b'd' => 8,
            b'c' => self.parse_number(1)?,
            b'i' | b'I' => {
                let bytes = self.parse_number(4)?;
                if bytes > INTEGER_BYTES_MAX {
                    return Err(NativeError::new(format!(
                        "integral size {bytes} is larger than limit of {INTEGER_BYTES_MAX}"
                    )));
                }
                bytes
            }
            _ => 0,
        };
        let padding = if bytes == 0 || *specifier == b'c' {
            0
        } else {
            let alignment = bytes.min(self.alignment_max);
            alignment.wrapping_sub(offset & (alignment - 1)) & (alignment - 1)
        };
        Ok(Some(Item { specifier: *specifier, bytes, padding }))
    }

    /// Applies an item that packs no value. `<` and `>` set the byte order, `!` sets the alignment, and a
    /// space is ignored. Any other character is an error.
    fn apply_option(&mut self, specifier: u8, args: &Arguments<'_>) -> Result<(), NativeError> {
        match specifier {
            b' ' => {}
            b'>' => self.is_big_endian = true,
            b'<' => self.is_big_endian = false,
            b'!' => {
                let alignment_max = self.parse_number(8)?;
                if !alignment_max.is_power_of_two() {
                    return Err(NativeError::new(format!("alignment {alignment_max} is not a power of 2")));
                }
                self.alignment_max = alignment_max;
            }
            _ => {
                return Err(
                    args.bad_argument(1, &format!("invalid format option '{}'", char::from(specifier)))
                );
            }
        }
        Ok(())
    }

    /// Parses the decimal number that follows an item's specifier. Returns `default` if there is none.
    fn parse_number(&mut self, default: usize) -> Result<usize, NativeError> {
        let digits = self.work.prefix_len(self.remaining, |byte| byte.is_ascii_digit())?;
        if digits == 0 {
            return Ok(default);
        }
        let (text, remaining) = self.remaining.split_at(digits);
        self.remaining = remaining;
        let number = str::from_utf8(text).ok().and_then(|text| text.parse::<i32>().ok());
        number
            .and_then(|number| usize::try_from(number).ok())
            .ok_or_else(|| NativeError::new("integral size overflow"))
    }
}

fn pack(args: &Arguments<'_>) -> Result<Value, NativeError> {
    let text = args.text(1)?;
    let text = text.as_bytes();
    let mut parser = FormatParser::new(&text);
    let mut buffer = Buffer::default();
    let mut arg_position = 2;
    while let Some(Item { specifier, bytes, padding }) = parser.next_item(buffer.len())? {
        let packed = buffer.reserve(padding + INTEGER_BYTES_MAX)?;
        packed.resize(packed.len() + padding, 0);
        match specifier {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                put_integer(packed, args.number(arg_position)?, bytes, parser.is_big_endian);
                arg_position += 1;
            }
            b'x' => packed.push(0),
            b'f' => {
                let number = number::to_f32(args.number(arg_position)?);
                packed.extend(if parser.is_big_endian { number.to_be_bytes() } else { number.to_le_bytes() });
                arg_position += 1;
            }
            b'd' => {
                let number = args.number(arg_position)?;
                packed.extend(if parser.is_big_endian { number.to_be_bytes() } else { number.to_le_bytes() });
                arg_position += 1;
            }
            b'c' | b's' => {
                let text = args.text(arg_position)?;
                arg_position += 1;
                let text = text.as_bytes();
                let bytes = if bytes == 0 { text.len() } else { bytes };
                // As in Redis, the error message is off by one: it names the argument after the string.
                buffer.extend(
                    text.get(..bytes).ok_or_else(|| args.bad_argument(arg_position, "string too short"))?,
                )?;
                if specifier == b's' {
                    buffer.push(0)?;
                }
            }
            _ => parser.apply_option(specifier, args)?,
        }
    }
    Ok(Value::String(args.lua.create_string(&*buffer)?))
}

fn put_integer(out: &mut Vec<u8>, number: f64, bytes: usize, is_big_endian: bool) {
    let value = number::to_integer_bits(number).to_le_bytes();
    let little_endian = value.into_iter().chain([0; INTEGER_BYTES_MAX]).take(bytes);
    let start = out.len();
    out.extend(little_endian);
    if is_big_endian && let Some(integer_bytes) = out.get_mut(start..) {
        integer_bytes.reverse();
    }
}

fn unpack(args: &Arguments<'_>) -> Result<MultiValue, NativeError> {
    let (format_string, data) = (args.text(1)?, args.text(2)?);
    let (format_string, data) = (format_string.as_bytes(), data.as_bytes());
    let start_position = args.optional_integer(3, 1)?;
    if start_position == 0 {
        return Err(args.bad_argument(3, "offset must be 1 or greater"));
    }
    let too_short_error = || args.bad_argument(2, "data string too short");
    let mut offset = usize::try_from(start_position).map_err(|_| too_short_error())? - 1;
    let mut parser = FormatParser::new(&format_string);
    let mut results = Vec::new();
    while let Some(Item { specifier, mut bytes, padding }) = parser.next_item(offset)? {
        offset = offset.saturating_add(padding);
        let remaining = data.get(offset..).ok_or_else(too_short_error)?;
        let item = remaining.get(..bytes).ok_or_else(too_short_error)?;
        if results.len() >= RESULTS_MAX {
            return Err(NativeError::new("stack overflow (too many results)"));
        }
        let little_endian_bytes = || -> Vec<u8> {
            if parser.is_big_endian { item.iter().rev().copied().collect() } else { item.to_vec() }
        };
        match specifier {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                results.push(Value::Number(decode_integer(
                    &little_endian_bytes(),
                    specifier.is_ascii_lowercase(),
                )));
            }
            b'x' => {}
            b'f' => {
                let bytes = little_endian_bytes().try_into().unwrap_or_default();
                results.push(Value::Number(f64::from(f32::from_le_bytes(bytes))));
            }
            b'd' => {
                let bytes = little_endian_bytes().try_into().unwrap_or_default();
                results.push(Value::Number(f64::from_le_bytes(bytes)));
            }
            b'c' => {
                if bytes == 0 {
                    // `c0` reads a string whose length is the value that was unpacked just before it.
                    let length = match results.pop() {
                        Some(Value::Number(length)) => length,
                        Some(value) => args.lua.coerce_number(value)?.unwrap_or(-1.0),
                        None => -1.0,
                    };
                    if length < 0.0 {
                        return Err(NativeError::new("format 'c0' needs a previous size"));
                    }
                    bytes = usize::try_from(number::to_integer(length)).map_err(|_| too_short_error())?;
                }
                let item = remaining.get(..bytes).ok_or_else(too_short_error)?;
                results.push(Value::String(args.lua.create_string(item)?));
            }
            b's' => {
                let length =
                    Some(parser.work.until_nul(remaining).len()).filter(|length| *length < remaining.len());
                let length = length.ok_or_else(|| NativeError::new("unfinished string in data"))?;
                results.push(Value::String(
                    args.lua.create_string(remaining.get(..length).unwrap_or_default())?,
                ));
                bytes = length + 1;
            }
            _ => parser.apply_option(specifier, args)?,
        }
        offset += bytes;
    }
    results.push(Value::Integer(i64::try_from(offset + 1).unwrap_or(i64::MAX)));
    Ok(MultiValue::from_vec(results))
}

/// Decodes a little-endian integer. Only the lowest eight bytes are used.
fn decode_integer(little_endian: &[u8], is_signed: bool) -> f64 {
    let value = little_endian.iter().take(8).rev().fold(0_u64, |value, byte| value << 8 | u64::from(*byte));
    if !is_signed {
        return number::from_unsigned(value);
    }
    let unused_bits = 64 - 8 * u32::try_from(little_endian.len().clamp(1, 8)).unwrap_or(8);
    number::from_integer((value << unused_bits).cast_signed() >> unused_bits)
}

fn size(args: &Arguments<'_>) -> Result<Value, NativeError> {
    let format_string = args.text(1)?;
    let format_string = format_string.as_bytes();
    let mut parser = FormatParser::new(&format_string);
    let mut offset = 0_usize;
    while let Some(Item { specifier, bytes, padding }) = parser.next_item(offset)? {
        match specifier {
            b's' => return Err(args.bad_argument(1, "option 's' has no fixed size")),
            b'c' if bytes == 0 => return Err(args.bad_argument(1, "option 'c0' has no fixed size")),
            specifier if !specifier.is_ascii_alphanumeric() => parser.apply_option(specifier, args)?,
            _ => {}
        }
        offset = offset.saturating_add(padding).saturating_add(bytes);
    }
    Ok(Value::Integer(i64::try_from(offset).unwrap_or(i64::MAX)))
}
