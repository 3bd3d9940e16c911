//! Encodes Lua values as JSON.

use mlua::{Table, Value};

use super::{DEPTH_MAX, InvalidNumbers, Settings};
use crate::memory::Buffer;
use crate::meter::Work;
use crate::native::{NativeError, type_name};
use crate::number;

pub(super) fn write(value: &Value, settings: &Settings) -> Result<Buffer, NativeError> {
    let mut writer = Writer { out: Buffer::default(), settings, depth: 0, work: Work::new() };
    writer.value(value)?;
    Ok(writer.out)
}

struct Writer<'a> {
    out: Buffer,
    settings: &'a Settings,
    depth: i64,
    work: Work,
}

/// The error for a value that cannot be encoded. The message is that of Lua CJSON, including the British
/// spelling "serialise".
fn serialize_error(value: &Value, reason: &str) -> NativeError {
    NativeError::new(format!("Cannot serialise {}: {reason}", type_name(value)))
}

impl Writer<'_> {
    fn value(&mut self, value: &Value) -> Result<(), NativeError> {
        self.work.charge_and_check(20)?;
        match value {
            Value::String(text) => self.text(&text.as_bytes())?,
            Value::Integer(_) | Value::Number(_) => self.number(value)?,
            Value::Boolean(value) => self.out.extend(if *value { &b"true"[..] } else { b"false" })?,
            Value::Nil => self.out.extend(b"null")?,
            value if value.is_null() => self.out.extend(b"null")?,
            Value::Table(table) => {
                self.depth += 1;
                if self.depth > self.settings.encode_depth_max.min(DEPTH_MAX) {
                    return Err(NativeError::new(format!(
                        "Cannot serialise, excessive nesting ({})",
                        self.depth
                    )));
                }
                match self.array_length(table)? {
                    Some(length) if length > 0 => self.array(table, length)?,
                    _ => self.object(table)?,
                }
                self.depth -= 1;
            }
            other => return Err(serialize_error(other, "type not supported")),
        }
        Ok(())
    }

    /// The length of `table` as a JSON array, that is, its largest index. Returns `None` if the table must be
    /// encoded as an object. That is the case if it has a key that is not a positive integer, or if it is a
    /// sparse array and `encodes_sparse_as_object` is set.
    fn array_length(&mut self, table: &Table) -> Result<Option<i64>, NativeError> {
        let (mut largest_index, mut item_count) = (0, 0_i64);
        for pair in table.pairs::<Value, Value>() {
            self.work.charge_and_check(10)?;
            let index = match pair?.0 {
                Value::Integer(index) => index,
                // mlua represents a whole number as `Value::Number` if it does not fit in an `i64`.
                Value::Number(index) if index.fract() == 0.0 => number::to_integer(index),
                _ => return Ok(None),
            };
            if index < 1 {
                return Ok(None);
            }
            largest_index = largest_index.max(index);
            item_count += 1;
        }
        let Settings { sparse_ratio, never_sparse_length_max, encodes_sparse_as_object, .. } = *self.settings;
        if sparse_ratio > 0
            && largest_index > item_count.saturating_mul(sparse_ratio)
            && largest_index > never_sparse_length_max
        {
            if !encodes_sparse_as_object {
                return Err(serialize_error(&Value::Table(table.clone()), "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok(Some(largest_index))
    }

    fn array(&mut self, table: &Table, length: i64) -> Result<(), NativeError> {
        self.out.push(b'[')?;
        for index in 1..=length {
            if index > 1 {
                self.out.push(b',')?;
            }
            self.value(&table.raw_get(index)?)?;
        }
        self.out.push(b']')
    }

    fn object(&mut self, table: &Table) -> Result<(), NativeError> {
        self.out.push(b'{')?;
        let mut is_first = true;
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            if !is_first {
                self.out.push(b',')?;
            }
            is_first = false;
            match &key {
                Value::String(text) => self.text(&text.as_bytes())?,
                Value::Integer(_) | Value::Number(_) => {
                    self.out.push(b'"')?;
                    self.number(&key)?;
                    self.out.push(b'"')?;
                }
                other => return Err(serialize_error(other, "table key must be a number or string")),
            }
            self.out.push(b':')?;
            self.value(&value)?;
        }
        self.out.push(b'}')
    }

    fn number(&mut self, value: &Value) -> Result<(), NativeError> {
        let number = match value {
            Value::Integer(number) => number::from_integer(*number),
            Value::Number(number) => *number,
            _ => 0.0,
        };
        if !number.is_finite() {
            match self.settings.encode_invalid_numbers {
                InvalidNumbers::Error => return Err(serialize_error(value, "must not be NaN or Inf")),
                InvalidNumbers::Literal if number.is_nan() => return self.out.extend(b"nan"),
                InvalidNumbers::Literal => {}
                InvalidNumbers::Null => return self.out.extend(b"null"),
            }
        }
        let digits = usize::try_from(self.settings.precision).unwrap_or(14);
        self.out.extend(number::format(number, digits).as_bytes())
    }

    fn text(&mut self, text: &[u8]) -> Result<(), NativeError> {
        self.out.push(b'"')?;
        let mut unwritten = text;
        loop {
            // Find the longest prefix that needs no escaping, and copy it in one piece.
            let is_special = |byte: u8| matches!(byte, b'"' | b'\\' | b'/' | 0..0x20 | 0x7f);
            let plain_len = self.work.prefix_len(unwritten, |byte| !is_special(byte))?;
            let (plain_prefix, remainder) = unwritten.split_at(plain_len);
            self.out.extend(plain_prefix)?;
            let Some((byte, after_special_byte)) = remainder.split_first() else { break };
            unwritten = after_special_byte;
            self.work.charge(10);
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend(&[b'\\', *byte])?,
                0x08 => self.out.extend(b"\\b")?,
                b'\t' => self.out.extend(b"\\t")?,
                b'\n' => self.out.extend(b"\\n")?,
                0x0c => self.out.extend(b"\\f")?,
                b'\r' => self.out.extend(b"\\r")?,
                _ => self.out.extend(format!("\\u{byte:04x}").as_bytes())?,
            }
        }
        self.out.push(b'"')
    }
}
