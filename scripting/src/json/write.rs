//! Encodes Lua values as JSON.

use mlua::{Table, Value};

use super::{Invalid, LEVELS_MAX, Settings};
use crate::memory::Buffer;
use crate::meter::Work;
use crate::native::{Failure, kind_of};
use crate::number;

pub(super) fn write(value: &Value, settings: &Settings) -> Result<Buffer, Failure> {
    let mut writer = Writer { out: Buffer::default(), settings, levels: 0, work: Work::new() };
    writer.value(value)?;
    Ok(writer.out)
}

struct Writer<'a> {
    out: Buffer,
    settings: &'a Settings,
    levels: i64,
    work: Work,
}

fn refusal(value: &Value, reason: &str) -> Failure {
    Failure::new(format!("Cannot serialise {}: {reason}", kind_of(value)))
}

impl Writer<'_> {
    fn value(&mut self, value: &Value) -> Result<(), Failure> {
        self.work.add(20)?;
        match value {
            Value::String(text) => self.text(&text.as_bytes())?,
            Value::Integer(_) | Value::Number(_) => self.number(value)?,
            Value::Boolean(value) => self.out.extend(if *value { &b"true"[..] } else { b"false" })?,
            Value::Nil => self.out.extend(b"null")?,
            value if value.is_null() => self.out.extend(b"null")?,
            Value::Table(table) => {
                self.levels += 1;
                if self.levels > self.settings.encode_levels_max.min(LEVELS_MAX) {
                    return Err(Failure::new(format!(
                        "Cannot serialise, excessive nesting ({})",
                        self.levels
                    )));
                }
                match self.array_length(table)? {
                    Some(length) if length > 0 => self.array(table, length)?,
                    _ => self.object(table)?,
                }
                self.levels -= 1;
            }
            other => return Err(refusal(other, "type not supported")),
        }
        Ok(())
    }

    /// The largest index, if all keys are positive integers.
    fn array_length(&mut self, table: &Table) -> Result<Option<i64>, Failure> {
        let (mut largest, mut items) = (0, 0_i64);
        for pair in table.pairs::<Value, Value>() {
            self.work.add(10)?;
            let index = match pair?.0 {
                Value::Integer(index) => index,
                // An integral value outside the range of Lua integers.
                Value::Number(index) if index.fract() == 0.0 => number::to_integer(index),
                _ => return Ok(None),
            };
            if index < 1 {
                return Ok(None);
            }
            largest = largest.max(index);
            items += 1;
        }
        let Settings { sparse_ratio, sparse_safe, converts_sparse, .. } = *self.settings;
        if sparse_ratio > 0 && largest > items.saturating_mul(sparse_ratio) && largest > sparse_safe {
            if !converts_sparse {
                return Err(refusal(&Value::Table(table.clone()), "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok(Some(largest))
    }

    fn array(&mut self, table: &Table, length: i64) -> Result<(), Failure> {
        self.out.push(b'[')?;
        for index in 1..=length {
            if index > 1 {
                self.out.push(b',')?;
            }
            self.value(&table.raw_get(index)?)?;
        }
        self.out.push(b']')?;
        Ok(())
    }

    fn object(&mut self, table: &Table) -> Result<(), Failure> {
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
                other => return Err(refusal(other, "table key must be a number or string")),
            }
            self.out.push(b':')?;
            self.value(&value)?;
        }
        self.out.push(b'}')?;
        Ok(())
    }

    fn number(&mut self, value: &Value) -> Result<(), Failure> {
        let number = match value {
            Value::Integer(number) => number::from_integer(*number),
            Value::Number(number) => *number,
            _ => 0.0,
        };
        if !number.is_finite() {
            match self.settings.encode_invalid {
                Invalid::Error => return Err(refusal(value, "must not be NaN or Inf")),
                Invalid::Written if number.is_nan() => {
                    self.out.extend(b"nan")?;
                    return Ok(());
                }
                Invalid::Written => {}
                Invalid::Null => {
                    self.out.extend(b"null")?;
                    return Ok(());
                }
            }
        }
        let digits = usize::try_from(self.settings.digits).unwrap_or(14);
        self.out.extend(number::format(number, digits).as_bytes())?;
        Ok(())
    }

    fn text(&mut self, text: &[u8]) -> Result<(), Failure> {
        self.out.push(b'"')?;
        let mut rest = text;
        loop {
            // Copy a run of bytes that need no escaping at once.
            let is_special = |byte: u8| matches!(byte, b'"' | b'\\' | b'/' | 0..0x20 | 0x7f);
            let plain = self.work.span(rest, |byte| !is_special(byte))?;
            let (copied, other) = rest.split_at(plain);
            self.out.extend(copied)?;
            let Some((byte, behind)) = other.split_first() else { break };
            rest = behind;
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
