//! The `cjson` library: JSON encoding and decoding, compatible with Lua CJSON 2.1.

mod read;
mod write;

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Lua, Table, Value};

use crate::native::{Arguments, NativeError, register, to_truncated_string};

/// Maximum nesting depth, regardless of the settings. Redis has no such fixed limit, but fails when Lua's
/// stack is full.
const DEPTH_MAX: i64 = 2000;

/// C's `INT_MAX`, the largest value that lua-cjson accepts for an integer setting.
const INT_MAX: i64 = i32::MAX as i64;

/// The settings that a script can change.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    /// Whether sparse arrays are encoded as objects. Otherwise, encoding a sparse array fails.
    encodes_sparse_as_object: bool,
    /// An array is sparse if its largest index is greater than `sparse_ratio` times the number of items in
    /// the array. If `sparse_ratio` is 0, no array counts as sparse.
    sparse_ratio: i64,
    /// An array whose largest index is at most this number never counts as sparse.
    never_sparse_length_max: i64,
    encode_depth_max: i64,
    decode_depth_max: i64,
    encode_invalid_numbers: InvalidNumbers,
    /// Whether decoding accepts numbers that JSON forbids, such as NaN, infinity and hexadecimal numbers.
    decodes_invalid_numbers: bool,
    /// The number of significant digits of an encoded number.
    precision: i64,
    /// The value of `cjson.encode_keep_buffer`. This setting exists only for compatibility, and has no
    /// effect.
    keeps_buffer: bool,
}

/// How to encode NaN and infinity, which JSON cannot represent.
#[derive(Clone, Copy, PartialEq)]
enum InvalidNumbers {
    /// Encoding fails.
    Error,
    /// They are encoded as `nan`, `inf` or `-inf`, although that is not valid JSON.
    Literal,
    /// They are encoded as `null`.
    Null,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            encodes_sparse_as_object: false,
            sparse_ratio: 2,
            never_sparse_length_max: 10,
            encode_depth_max: 1000,
            decode_depth_max: 1000,
            encode_invalid_numbers: InvalidNumbers::Error,
            decodes_invalid_numbers: true,
            precision: 14,
            keeps_buffer: true,
        }
    }
}

/// Creates the library table. Its functions read and update `settings`.
pub(crate) fn library(lua: &Lua, settings: &Rc<Cell<Settings>>) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let add = |name, function: fn(&Arguments<'_>, &mut Settings) -> Result<Vec<Value>, NativeError>| {
        let settings = Rc::clone(settings);
        register(lua, &table, name, move |args: &Arguments<'_>| {
            let mut updated_settings = settings.get();
            let results = function(args, &mut updated_settings);
            settings.set(updated_settings);
            results.map(mlua::MultiValue::from_vec)
        })
    };
    add("encode", |args, settings| {
        expect_arg_count(args, 1)?;
        let text = write::write(args.get(1), settings)?;
        Ok(vec![Value::String(args.lua.create_string(&*text)?)])
    })?;
    add("decode", |args, settings| {
        expect_arg_count(args, 1)?;
        let text = args.text(1)?;
        let value = read::read(args.lua, &text.as_bytes(), settings)?;
        Ok(vec![value])
    })?;
    add("encode_sparse_array", |args, settings| {
        expect_args_at_most(args, 3)?;
        let sparse_as_object = update_boolean_setting(args, 1, &mut settings.encodes_sparse_as_object)?;
        let ratio = update_integer_setting(args, 2, &mut settings.sparse_ratio, 0, INT_MAX)?;
        Ok(vec![
            sparse_as_object,
            ratio,
            update_integer_setting(args, 3, &mut settings.never_sparse_length_max, 0, INT_MAX)?,
        ])
    })?;
    add("encode_max_depth", |args, settings| {
        expect_args_at_most(args, 1)?;
        Ok(vec![update_integer_setting(args, 1, &mut settings.encode_depth_max, 1, INT_MAX)?])
    })?;
    add("decode_max_depth", |args, settings| {
        expect_args_at_most(args, 1)?;
        Ok(vec![update_integer_setting(args, 1, &mut settings.decode_depth_max, 1, INT_MAX)?])
    })?;
    add("encode_number_precision", |args, settings| {
        expect_args_at_most(args, 1)?;
        Ok(vec![update_integer_setting(args, 1, &mut settings.precision, 1, 14)?])
    })?;
    add("encode_keep_buffer", |args, settings| {
        expect_args_at_most(args, 1)?;
        Ok(vec![update_boolean_setting(args, 1, &mut settings.keeps_buffer)?])
    })?;
    add("decode_invalid_numbers", |args, settings| {
        expect_args_at_most(args, 1)?;
        Ok(vec![update_boolean_setting(args, 1, &mut settings.decodes_invalid_numbers)?])
    })?;
    add("encode_invalid_numbers", encode_invalid_numbers)?;
    table.raw_set("null", Value::NULL)?;
    table.raw_set("_NAME", "cjson")?;
    table.raw_set("_VERSION", "2.1.0")?;
    Ok(table)
}

fn expect_arg_count(args: &Arguments<'_>, count: usize) -> Result<(), NativeError> {
    if args.len() == count { Ok(()) } else { Err(args.bad_argument(1, "expected 1 argument")) }
}

fn expect_args_at_most(args: &Arguments<'_>, count: usize) -> Result<(), NativeError> {
    if args.len() <= count { Ok(()) } else { Err(args.bad_argument(count + 1, "found too many arguments")) }
}

/// If the script has passed an argument at `position`, checks that it is between `min` and `max`, and stores
/// it in `setting`. Returns the resulting value of `setting`.
fn update_integer_setting(
    args: &Arguments<'_>,
    position: usize,
    setting: &mut i64,
    min: i64,
    max: i64,
) -> Result<Value, NativeError> {
    if !args.get(position).is_nil() {
        let value = args.integer(position)?;
        if !(min..=max).contains(&value) {
            return Err(args.bad_argument(1, &format!("expected integer between {min} and {max}")));
        }
        *setting = value;
    }
    Ok(Value::Integer(*setting))
}

/// Like [`update_integer_setting`], for an argument that is a boolean, `"on"` or `"off"`.
fn update_boolean_setting(
    args: &Arguments<'_>,
    position: usize,
    setting: &mut bool,
) -> Result<Value, NativeError> {
    match args.get(position) {
        Value::Nil => {}
        Value::Boolean(value) => *setting = *value,
        _ => *setting = option_index(args, position, &["off", "on"])? == 1,
    }
    Ok(Value::Boolean(*setting))
}

/// Looks up the string argument at `position` in `options`, and returns its index there.
fn option_index(args: &Arguments<'_>, position: usize, options: &[&str]) -> Result<usize, NativeError> {
    let text = args.text(position)?;
    let index = options.iter().position(|option| option.as_bytes() == &*text.as_bytes());
    index.ok_or_else(|| {
        args.bad_argument(position, &format!("invalid option '{}'", to_truncated_string(&text.as_bytes())))
    })
}

/// `cjson.encode_invalid_numbers`: updates the setting if an argument is present, and returns the setting's
/// value.
fn encode_invalid_numbers(args: &Arguments<'_>, settings: &mut Settings) -> Result<Vec<Value>, NativeError> {
    expect_args_at_most(args, 1)?;
    settings.encode_invalid_numbers = match args.get(1) {
        Value::Nil => settings.encode_invalid_numbers,
        Value::Boolean(false) => InvalidNumbers::Error,
        Value::Boolean(true) => InvalidNumbers::Literal,
        _ => match option_index(args, 1, &["off", "on", "null"])? {
            0 => InvalidNumbers::Error,
            1 => InvalidNumbers::Literal,
            _ => InvalidNumbers::Null,
        },
    };
    Ok(vec![match settings.encode_invalid_numbers {
        InvalidNumbers::Error => Value::Boolean(false),
        InvalidNumbers::Literal => Value::Boolean(true),
        InvalidNumbers::Null => Value::String(args.lua.create_string("null")?),
    }])
}
