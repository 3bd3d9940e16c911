//! Converts a script's return value to a reply.

use gyre_protocol::{Reply, Resp};
use mlua::{Table, Value};

use crate::memory::BufferReservation;
use crate::meter::Work;
use crate::native::{MESSAGE_BYTES_MAX, NativeError, to_truncated_string};
use crate::number;
use crate::to_lua::FieldNames;

/// Maximum nesting depth of a reply. Redis has no fixed limit, but fails when Lua's stack is full. If a table
/// is nested deeper than this limit, Gyre replaces it with the error that Redis returns for a full stack.
const DEPTH_MAX: usize = 1000;
/// Maximum total number of items in a reply. Without this limit, a small table could expand to a huge reply
/// by referencing itself or another table many times.
const ITEMS_MAX: usize = 4 << 20;

struct ReplyBuilder<'a> {
    field_names: &'a FieldNames,
    resp: Resp,
    depth: usize,
    item_count: usize,
    reservation: &'a mut BufferReservation,
    work: Work,
}

impl FieldNames {
    /// Converts `value` to a reply in the RESP version that the script has selected. The reply's memory is
    /// charged to `reservation`.
    pub(crate) fn to_reply(
        &self,
        value: Value,
        resp: Resp,
        reservation: &mut BufferReservation,
    ) -> Result<Reply, NativeError> {
        ReplyBuilder { field_names: self, resp, depth: 0, item_count: 0, reservation, work: Work::new() }
            .reply(value)
    }
}

impl ReplyBuilder<'_> {
    fn reply(&mut self, value: Value) -> Result<Reply, NativeError> {
        self.item_count += 1;
        self.work.charge_and_check(20)?;
        if self.item_count > ITEMS_MAX {
            return Err(NativeError::new("the reply of the script is too large"));
        }
        match value {
            Value::String(text) => Ok(Reply::Bulk(self.reservation.copy(&text.as_bytes())?)),
            Value::Boolean(value) if self.resp == Resp::Three => Ok(Reply::Boolean(value)),
            Value::Boolean(true) => Ok(Reply::Integer(1)),
            Value::Integer(number) => Ok(Reply::Integer(number)),
            Value::Number(number) => Ok(Reply::Integer(number::to_integer(number))),
            Value::Table(table) if self.depth < DEPTH_MAX => {
                self.depth += 1;
                let reply = self.table(&table);
                self.depth -= 1;
                reply
            }
            Value::Table(_) => Ok(Reply::error("ERR reached lua stack limit")),
            _ => Ok(Reply::Null),
        }
    }

    /// Converts a table. As in Redis, a field such as `err`, `ok` or `map` selects the reply's type. A table
    /// without such a field becomes an array, which ends before the first nil.
    fn table(&mut self, table: &Table) -> Result<Reply, NativeError> {
        let field_names = self.field_names;
        if let Value::String(text) = table.raw_get(&field_names.err)? {
            return Ok(Reply::error(self.error_text(&text.as_bytes())?));
        }
        if let Value::String(text) = table.raw_get(&field_names.ok)? {
            return Ok(match &*text.as_bytes() {
                b"OK" => Reply::Ok,
                text => Reply::simple(self.single_line_text(text)?),
            });
        }
        if let Value::Number(number) = as_number(table.raw_get(&field_names.double)?) {
            return Ok(Reply::Double(number));
        }
        if let Value::String(digits) = table.raw_get(&field_names.big_number)? {
            return Ok(Reply::BigNumber(self.single_line_text(&digits.as_bytes())?));
        }
        if let Value::Table(verbatim) = table.raw_get(&field_names.verbatim_string)?
            && let Value::String(format) = verbatim.raw_get(&field_names.format)?
            && let Value::String(text) = verbatim.raw_get(&field_names.string)?
        {
            let mut format_code = [b' '; 3];
            format_code.iter_mut().zip(&*format.as_bytes()).for_each(|(letter, byte)| *letter = *byte);
            return Ok(Reply::Verbatim {
                format: format_code,
                text: self.reservation.copy(&text.as_bytes())?,
            });
        }
        if let Value::Table(map) = table.raw_get(&field_names.map)? {
            let mut pairs = Vec::new();
            for pair in map.pairs::<Value, Value>() {
                let (key, value) = pair?;
                self.reservation.reserve(&mut pairs, 1)?;
                pairs.push((self.reply(key)?, self.reply(value)?));
            }
            return Ok(Reply::Map(pairs));
        }
        if let Value::Table(set) = table.raw_get(&field_names.set)? {
            let mut items = Vec::new();
            for pair in set.pairs::<Value, Value>() {
                self.reservation.reserve(&mut items, 1)?;
                items.push(self.reply(pair?.0)?);
            }
            return Ok(Reply::Set(items));
        }
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(items)),
                item => {
                    self.reservation.reserve(&mut items, 1)?;
                    items.push(self.reply(item)?);
                }
            }
        }
    }

    /// Converts `bytes` to the text of an error reply, and reserves memory for that text.
    fn error_text(&mut self, bytes: &[u8]) -> Result<String, NativeError> {
        let text = to_truncated_string(bytes);
        self.reservation.grow(text.capacity())?;
        Ok(text)
    }

    /// Converts `bytes` to text with spaces in place of line breaks, and reserves memory for that text.
    fn single_line_text(&mut self, bytes: &[u8]) -> Result<String, NativeError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(NativeError::new(format!(
                "a status reply or big number is limited to {MESSAGE_BYTES_MAX} bytes; return a string instead"
            )));
        }
        let line = to_truncated_string(bytes).replace(['\r', '\n'], " ");
        self.reservation.grow(line.capacity())?;
        Ok(line)
    }
}

/// Converts a `Value::Integer` to a `Value::Number`, and returns any other value unchanged.
fn as_number(value: Value) -> Value {
    match value {
        Value::Integer(number) => Value::Number(number::from_integer(number)),
        other => other,
    }
}
