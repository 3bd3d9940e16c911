//! The `cjson` library: JSON encoding and decoding, compatible with Lua CJSON 2.1.

mod read;
mod write;

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Lua, Table, Value};

use crate::native::{Arguments, Failure, add, lossy};

/// Maximum nesting depth, regardless of the settings. Redis is limited by Lua's stack instead.
const LEVELS_MAX: i64 = 2000;

/// The settings that a script can change.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    /// Whether sparse arrays are encoded as objects. Otherwise they are an error.
    converts_sparse: bool,
    /// An array is sparse if its largest index exceeds its number of items times this ratio. 0 disables the
    /// check.
    sparse_ratio: i64,
    /// Arrays up to this length are never sparse.
    sparse_safe: i64,
    encode_levels_max: i64,
    decode_levels_max: i64,
    encode_invalid: Invalid,
    decodes_invalid: bool,
    digits: i64,
    /// Accepted for compatibility; has no effect.
    keeps_buffer: bool,
}

/// How to encode NaN and infinity, which JSON cannot represent.
#[derive(Clone, Copy, PartialEq)]
enum Invalid {
    Error,
    Written,
    Null,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_levels_max: 1000,
            decode_levels_max: 1000,
            encode_invalid: Invalid::Error,
            decodes_invalid: true,
            digits: 14,
            keeps_buffer: true,
        }
    }
}

/// Creates the library table. Its functions read and update `settings`.
pub(crate) fn library(lua: &Lua, settings: &Rc<Cell<Settings>>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let with = |function: fn(&Arguments<'_>, &mut Settings) -> Result<Vec<Value>, Failure>| {
        let settings = Rc::clone(settings);
        move |given: &Arguments<'_>| {
            let mut changed = settings.get();
            let results = function(given, &mut changed);
            settings.set(changed);
            results.map(mlua::MultiValue::from_vec)
        }
    };
    add(
        lua,
        &table,
        "encode",
        with(|given, settings| {
            only(given, 1)?;
            let text = write::write(given.get(1), settings)?;
            Ok(vec![Value::String(given.lua.create_string(&*text)?)])
        }),
    )?;
    add(
        lua,
        &table,
        "decode",
        with(|given, settings| {
            only(given, 1)?;
            let text = given.text(1)?;
            let value = read::read(given.lua, &text.as_bytes(), settings)?;
            Ok(vec![value])
        }),
    )?;
    add(
        lua,
        &table,
        "encode_sparse_array",
        with(|given, settings| {
            at_most(given, 3)?;
            let converts = switch(given, 1, &mut settings.converts_sparse)?;
            let ratio = integer(given, 2, &mut settings.sparse_ratio, 0, i64::from(i32::MAX))?;
            Ok(vec![converts, ratio, integer(given, 3, &mut settings.sparse_safe, 0, i64::from(i32::MAX))?])
        }),
    )?;
    add(
        lua,
        &table,
        "encode_max_depth",
        with(|given, settings| {
            at_most(given, 1)?;
            Ok(vec![integer(given, 1, &mut settings.encode_levels_max, 1, i64::from(i32::MAX))?])
        }),
    )?;
    add(
        lua,
        &table,
        "decode_max_depth",
        with(|given, settings| {
            at_most(given, 1)?;
            Ok(vec![integer(given, 1, &mut settings.decode_levels_max, 1, i64::from(i32::MAX))?])
        }),
    )?;
    add(
        lua,
        &table,
        "encode_number_precision",
        with(|given, settings| {
            at_most(given, 1)?;
            Ok(vec![integer(given, 1, &mut settings.digits, 1, 14)?])
        }),
    )?;
    add(
        lua,
        &table,
        "encode_keep_buffer",
        with(|given, settings| {
            at_most(given, 1)?;
            Ok(vec![switch(given, 1, &mut settings.keeps_buffer)?])
        }),
    )?;
    add(
        lua,
        &table,
        "decode_invalid_numbers",
        with(|given, settings| {
            at_most(given, 1)?;
            Ok(vec![switch(given, 1, &mut settings.decodes_invalid)?])
        }),
    )?;
    add(lua, &table, "encode_invalid_numbers", with(encode_invalid))?;
    table.raw_set("null", Value::NULL)?;
    table.raw_set("_NAME", "cjson")?;
    table.raw_set("_VERSION", "2.1.0")?;
    Ok(table)
}

fn only(given: &Arguments<'_>, count: usize) -> Result<(), Failure> {
    if given.len() == count { Ok(()) } else { Err(given.wrong(1, "expected 1 argument")) }
}

fn at_most(given: &Arguments<'_>, count: usize) -> Result<(), Failure> {
    if given.len() <= count { Ok(()) } else { Err(given.wrong(count + 1, "found too many arguments")) }
}

/// Updates an integer setting if its argument is present. Returns the current value.
fn integer(
    given: &Arguments<'_>,
    position: usize,
    setting: &mut i64,
    low: i64,
    high: i64,
) -> Result<Value, Failure> {
    if !given.get(position).is_nil() {
        let value = given.integer(position)?;
        if !(low..=high).contains(&value) {
            return Err(given.wrong(1, &format!("expected integer between {low} and {high}")));
        }
        *setting = value;
    }
    Ok(Value::Integer(*setting))
}

fn switch(given: &Arguments<'_>, position: usize, setting: &mut bool) -> Result<Value, Failure> {
    match given.get(position) {
        Value::Nil => {}
        Value::Boolean(value) => *setting = *value,
        _ => *setting = option(given, position, &["off", "on"])? == 1,
    }
    Ok(Value::Boolean(*setting))
}

fn option(given: &Arguments<'_>, position: usize, options: &[&str]) -> Result<usize, Failure> {
    let text = given.text(position)?;
    let found = options.iter().position(|option| option.as_bytes() == &*text.as_bytes());
    found.ok_or_else(|| given.wrong(position, &format!("invalid option '{}'", lossy(&text.as_bytes()))))
}

fn encode_invalid(given: &Arguments<'_>, settings: &mut Settings) -> Result<Vec<Value>, Failure> {
    at_most(given, 1)?;
    settings.encode_invalid = match given.get(1) {
        Value::Nil => settings.encode_invalid,
        Value::Boolean(false) => Invalid::Error,
        Value::Boolean(true) => Invalid::Written,
        _ => match option(given, 1, &["off", "on", "null"])? {
            0 => Invalid::Error,
            1 => Invalid::Written,
            _ => Invalid::Null,
        },
    };
    Ok(vec![match settings.encode_invalid {
        Invalid::Error => Value::Boolean(false),
        Invalid::Written => Value::Boolean(true),
        Invalid::Null => Value::String(given.lua.create_string("null")?),
    }])
}
