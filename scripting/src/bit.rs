//! The `bit` library: bitwise operations on 32-bit integers, as in Lua BitOp.

use mlua::{Lua, Table, Value};

use crate::native::{Arguments, NativeError, register};

pub(crate) fn library(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    register(lua, &table, "tobit", |args| argument_bits(args, 1).map(to_signed_value))?;
    register(lua, &table, "bnot", |args| argument_bits(args, 1).map(|value| to_signed_value(!value)))?;
    register(lua, &table, "band", |args| fold_arguments(args, |left, right| left & right))?;
    register(lua, &table, "bor", |args| fold_arguments(args, |left, right| left | right))?;
    register(lua, &table, "bxor", |args| fold_arguments(args, |left, right| left ^ right))?;
    register(lua, &table, "lshift", |args| shift(args, |value, count| value << count))?;
    register(lua, &table, "rshift", |args| shift(args, |value, count| value >> count))?;
    register(lua, &table, "arshift", |args| {
        shift(args, |value, count| (value.cast_signed() >> count).cast_unsigned())
    })?;
    register(lua, &table, "rol", |args| shift(args, u32::rotate_left))?;
    register(lua, &table, "ror", |args| shift(args, u32::rotate_right))?;
    register(lua, &table, "bswap", |args| {
        argument_bits(args, 1).map(|value| to_signed_value(value.swap_bytes()))
    })?;
    register(lua, &table, "tohex", to_hex)?;
    Ok(table)
}

/// Rounds the argument at `position` to an integer, and returns the lowest 32 bits of that integer. As in Lua
/// BitOp, this is done by adding 2^52 + 2^51. A float of that magnitude has no fractional part, so the
/// addition rounds the argument, and leaves the integer in the lowest bits of the mantissa.
fn argument_bits(args: &Arguments<'_>, position: usize) -> Result<u32, NativeError> {
    const ROUNDING_BIAS: f64 = 6_755_399_441_055_744.0;
    let float_bits = (args.number(position)? + ROUNDING_BIAS).to_bits();
    Ok(u32::try_from(float_bits & 0xffff_ffff).unwrap_or_default())
}

/// Converts 32 bits to the signed integer that the library returns to Lua.
fn to_signed_value(value: u32) -> Value {
    Value::Integer(i64::from(value.cast_signed()))
}

/// Combines all arguments with `operation`, from left to right.
fn fold_arguments(args: &Arguments<'_>, operation: fn(u32, u32) -> u32) -> Result<Value, NativeError> {
    let first = argument_bits(args, 1)?;
    (2..=args.len())
        .try_fold(first, |value, position| Ok(operation(value, argument_bits(args, position)?)))
        .map(to_signed_value)
}

/// Shifts or rotates the first argument with `operation`. The second argument, modulo 32, is the bit count.
fn shift(args: &Arguments<'_>, operation: fn(u32, u32) -> u32) -> Result<Value, NativeError> {
    Ok(to_signed_value(operation(argument_bits(args, 1)?, argument_bits(args, 2)? & 31)))
}

/// `bit.tohex`. The absolute value of the second argument is the number of digits, which is capped at 8. A
/// negative second argument selects uppercase digits.
fn to_hex(args: &Arguments<'_>) -> Result<String, NativeError> {
    let value = argument_bits(args, 1)?;
    let signed_digit_count = if args.len() < 2 { 8 } else { argument_bits(args, 2)?.cast_signed() };
    let digit_count = usize::try_from(signed_digit_count.unsigned_abs().min(8)).unwrap_or(8);
    let text = if signed_digit_count < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(text.get(8 - digit_count..).unwrap_or_default().to_string())
}
