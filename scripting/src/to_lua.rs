//! Converts command replies to Lua values.

use gyre_protocol::{Reply, Resp, double};
use mlua::{Lua, LuaString, Table, Value};

use crate::meter::Work;
use crate::native::to_truncated_string;
use crate::number;

/// The names of the table fields that identify reply types in Lua, such as `ok` in `{ok = "OK"}`. Each
/// interpreter creates these Lua strings only once. The conversion functions are methods of this struct,
/// because they need the names.
pub(crate) struct FieldNames {
    pub(crate) ok: LuaString,
    pub(crate) err: LuaString,
    pub(crate) double: LuaString,
    pub(crate) big_number: LuaString,
    pub(crate) verbatim_string: LuaString,
    pub(crate) format: LuaString,
    pub(crate) string: LuaString,
    pub(crate) map: LuaString,
    pub(crate) set: LuaString,
}

impl FieldNames {
    pub(crate) fn new(lua: &Lua) -> mlua::Result<Self> {
        let name = |name: &str| lua.create_string(name);
        Ok(Self {
            ok: name("ok")?,
            err: name("err")?,
            double: name("double")?,
            big_number: name("big_number")?,
            verbatim_string: name("verbatim_string")?,
            format: name("format")?,
            string: name("string")?,
            map: name("map")?,
            set: name("set")?,
        })
    }

    /// The Lua table for a status reply: `{ok = text}`.
    pub(crate) fn status_table(&self, lua: &Lua, text: &LuaString) -> mlua::Result<Value> {
        single_field_table(lua, &self.ok, text)
    }

    /// Converts `reply` to the result of `redis.call`, in the RESP version that the script has selected.
    ///
    /// The recursion cannot overflow the stack, because command replies nest only a few levels deep.
    pub(crate) fn to_lua(&self, lua: &Lua, reply: &Reply, resp: Resp) -> mlua::Result<Value> {
        Work::new().charge_and_check(20).map_err(mlua::Error::external)?;
        let text = |bytes: &[u8]| Ok(Value::String(lua.create_string(bytes)?));
        let is_resp2 = resp == Resp::Two;
        match reply {
            Reply::Ok => single_field_table(lua, &self.ok, lua.create_string("OK")?),
            Reply::Simple(line) => single_field_table(lua, &self.ok, lua.create_string(line.as_bytes())?),
            Reply::Error(line) => {
                error_table(lua, &to_truncated_string(&normalize_error(line.as_bytes())), true)
            }
            Reply::Integer(value) => Ok(Value::Number(number::from_integer(*value))),
            // `Raw` holds a reply that another node has already encoded. The commands that a script calls
            // never return `Raw`; it is listed only to make the match exhaustive.
            Reply::Bulk(bytes) | Reply::Raw(bytes) => text(bytes),
            Reply::ByProtocol(replies) => {
                let [two, three] = &**replies;
                self.to_lua(lua, if is_resp2 { two } else { three }, resp)
            }
            Reply::Deferred { .. } => unreachable!("no reply to a script is deferred"),
            Reply::Null | Reply::NullArray if is_resp2 => Ok(Value::Boolean(false)),
            Reply::Null | Reply::NullArray => Ok(Value::Nil),
            Reply::Array(items) | Reply::Push(items) | Reply::Multiple(items) => {
                self.array_table(lua, items, resp)
            }
            Reply::Set(items) if is_resp2 => self.array_table(lua, items, resp),
            Reply::Set(items) => {
                let set = lua.create_table_with_capacity(0, items.len())?;
                for item in items {
                    set_if_key_is_valid(&set, self.to_lua(lua, item, resp)?, true)?;
                }
                single_field_table(lua, &self.set, set)
            }
            Reply::Map(pairs) if is_resp2 => self.flat_pairs_table(lua, pairs, resp),
            Reply::ByKey(pairs) if is_resp2 => self.nested_pairs_table(lua, pairs, resp),
            Reply::Map(pairs) | Reply::ByKey(pairs) => {
                let map = lua.create_table_with_capacity(0, pairs.len())?;
                for (key, value) in pairs {
                    set_if_key_is_valid(&map, self.to_lua(lua, key, resp)?, self.to_lua(lua, value, resp)?)?;
                }
                single_field_table(lua, &self.map, map)
            }
            Reply::Pairs(pairs) if is_resp2 => self.flat_pairs_table(lua, pairs, resp),
            Reply::Pairs(pairs) => self.nested_pairs_table(lua, pairs, resp),
            Reply::Double(value) if is_resp2 => text(double::format(*value).as_bytes()),
            Reply::Double(value) => single_field_table(lua, &self.double, *value),
            Reply::Decimal(digits) if is_resp2 => text(digits),
            Reply::Decimal(digits) => {
                let value = str::from_utf8(digits).ok().and_then(|digits| digits.parse::<f64>().ok());
                single_field_table(lua, &self.double, value.unwrap_or(f64::NAN))
            }
            Reply::Boolean(value) if is_resp2 => Ok(Value::Integer(i64::from(*value))),
            Reply::Boolean(value) => Ok(Value::Boolean(*value)),
            Reply::BigNumber(digits) if is_resp2 => text(digits.as_bytes()),
            Reply::BigNumber(digits) => single_field_table(lua, &self.big_number, lua.create_string(digits)?),
            Reply::Verbatim { text: bytes, .. } if is_resp2 => text(bytes),
            Reply::Verbatim { format, text: bytes } => {
                let verbatim = lua.create_table_with_capacity(0, 2)?;
                verbatim.raw_set(&self.string, lua.create_string(bytes)?)?;
                verbatim.raw_set(&self.format, lua.create_string(format)?)?;
                single_field_table(lua, &self.verbatim_string, verbatim)
            }
        }
    }

    fn array_table(&self, lua: &Lua, items: &[Reply], resp: Resp) -> mlua::Result<Value> {
        let table = lua.create_table_with_capacity(items.len(), 0)?;
        for (index, item) in items.iter().enumerate() {
            table.raw_set(index + 1, self.to_lua(lua, item, resp)?)?;
        }
        Ok(Value::Table(table))
    }

    fn nested_pairs_table(&self, lua: &Lua, pairs: &[(Reply, Reply)], resp: Resp) -> mlua::Result<Value> {
        let table = lua.create_table_with_capacity(pairs.len(), 0)?;
        for (index, (first, second)) in pairs.iter().enumerate() {
            let pair = lua.create_table_with_capacity(2, 0)?;
            pair.raw_set(1, self.to_lua(lua, first, resp)?)?;
            pair.raw_set(2, self.to_lua(lua, second, resp)?)?;
            table.raw_set(index + 1, pair)?;
        }
        Ok(Value::Table(table))
    }

    fn flat_pairs_table(&self, lua: &Lua, pairs: &[(Reply, Reply)], resp: Resp) -> mlua::Result<Value> {
        let table = lua.create_table_with_capacity(pairs.len() * 2, 0)?;
        for (index, item) in pairs.iter().flat_map(|(key, value)| [key, value]).enumerate() {
            table.raw_set(index + 1, self.to_lua(lua, item, resp)?)?;
        }
        Ok(Value::Table(table))
    }
}

/// The estimated size of one value in Lua, such as an array element, not counting the contents of a string.
pub(crate) const VALUE_BYTES: usize = 48;
/// The estimated size of a small table.
const TABLE_BYTES: usize = 128;

/// Estimates the memory that `reply` takes, which is about the same in Rust and in Lua.
pub(crate) fn estimate_reply_bytes(reply: &Reply) -> usize {
    Work::new().charge(1);
    VALUE_BYTES
        + match reply {
            Reply::Integer(_) | Reply::Null | Reply::NullArray | Reply::Boolean(_) => 0,
            Reply::Ok | Reply::Double(_) => TABLE_BYTES,
            Reply::Bulk(bytes) | Reply::Raw(bytes) => bytes.len(),
            Reply::Deferred { .. } => 0,
            Reply::ByProtocol(replies) => replies.iter().map(estimate_reply_bytes).sum(),
            Reply::Decimal(bytes) | Reply::Verbatim { text: bytes, .. } => TABLE_BYTES + bytes.len(),
            Reply::Simple(line) | Reply::Error(line) => TABLE_BYTES + line.len(),
            Reply::BigNumber(digits) => TABLE_BYTES + digits.len(),
            Reply::Array(items) | Reply::Push(items) | Reply::Multiple(items) | Reply::Set(items) => {
                TABLE_BYTES + items.iter().map(estimate_reply_bytes).sum::<usize>()
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::ByKey(pairs) => {
                TABLE_BYTES
                    + pairs
                        .iter()
                        .map(|(first, second)| estimate_reply_bytes(first) + estimate_reply_bytes(second))
                        .sum::<usize>()
            }
        }
}

/// Creates the Lua table for an error reply: `{err = text}`. As in Redis, an error that a command returned
/// also gets the field `ignore_error_stats_update`, which means that the error statistics have already
/// counted this error.
pub(crate) fn error_table(lua: &Lua, text: &str, is_from_command: bool) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 2)?;
    table.raw_set("err", text)?;
    if is_from_command {
        table.raw_set("ignore_error_stats_update", true)?;
    }
    Ok(Value::Table(table))
}

/// A table with one field.
fn single_field_table(lua: &Lua, name: &LuaString, value: impl mlua::IntoLua) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

/// Sets `table[key]` to `value`. Does nothing if `key` is `nil` or NaN, which Lua does not allow as keys.
fn set_if_key_is_valid(table: &Table, key: Value, value: impl mlua::IntoLua) -> mlua::Result<()> {
    match key {
        Value::Nil => Ok(()),
        Value::Number(number) if number.is_nan() => Ok(()),
        key => table.raw_set(key, value),
    }
}

/// Normalizes an error to the form `CODE message` for the `err` field, and removes a leading `-`. If the text
/// has several words, the first one is taken as the code. Otherwise the text is prefixed with the code `ERR`.
pub(crate) fn normalize_error(text: &[u8]) -> Vec<u8> {
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let (code, message) = match text.iter().position(|byte| *byte == b' ') {
        Some(space) => text.split_at(space),
        None => (&b"ERR"[..], text),
    };
    let is_line_break = |byte: &u8| matches!(byte, b'\r' | b'\n');
    let message = message.strip_prefix(b" ").unwrap_or(message);
    let start = message.iter().position(|byte| !is_line_break(byte)).unwrap_or(message.len());
    let end = message.iter().rposition(|byte| !is_line_break(byte)).map_or(start, |last| last + 1);
    [code, b" ", message.get(start..end).unwrap_or_default()].concat()
}

#[cfg(test)]
mod tests {
    use super::normalize_error;

    #[test]
    fn an_error_without_a_code_is_prefixed_with_err() {
        for (input, expected) in [
            ("-MY_ERR custom msg", "MY_ERR custom msg"),
            ("MY_ERR custom msg", "MY_ERR custom msg"),
            ("oops", "ERR oops"),
            ("-oops", "ERR oops"),
            ("WRONGTYPE two\r\n", "WRONGTYPE two"),
            ("", "ERR "),
        ] {
            assert_eq!(normalize_error(input.as_bytes()), expected.as_bytes(), "{input:?}");
        }
    }
}
