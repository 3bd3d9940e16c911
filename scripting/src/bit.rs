//! The `bit` library: bitwise operations on 32-bit integers, as in Lua BitOp.

use mlua::{Lua, Table, Value};

use crate::native::{Arguments, Failure, add};

pub(crate) fn library(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    add(lua, &table, "tobit", |given| bits(given, 1).map(signed))?;
    add(lua, &table, "bnot", |given| bits(given, 1).map(|value| signed(!value)))?;
    add(lua, &table, "band", |given| fold(given, |one, other| one & other))?;
    add(lua, &table, "bor", |given| fold(given, |one, other| one | other))?;
    add(lua, &table, "bxor", |given| fold(given, |one, other| one ^ other))?;
    add(lua, &table, "lshift", |given| shift(given, |value, by| value << by))?;
    add(lua, &table, "rshift", |given| shift(given, |value, by| value >> by))?;
    add(lua, &table, "arshift", |given| {
        shift(given, |value, by| (value.cast_signed() >> by).cast_unsigned())
    })?;
    add(lua, &table, "rol", |given| shift(given, u32::rotate_left))?;
    add(lua, &table, "ror", |given| shift(given, u32::rotate_right))?;
    add(lua, &table, "bswap", |given| bits(given, 1).map(|value| signed(value.swap_bytes())))?;
    add(lua, &table, "tohex", to_hex)?;
    Ok(table)
}

/// The lowest 32 bits of an argument, rounded to an integer. Adding 2^52 + 2^51 moves those bits to the low
/// end of the mantissa.
fn bits(given: &Arguments<'_>, position: usize) -> Result<u32, Failure> {
    const SHIFTER: f64 = 6_755_399_441_055_744.0;
    let bits = (given.number(position)? + SHIFTER).to_bits();
    Ok(u32::try_from(bits & 0xffff_ffff).unwrap_or_default())
}

fn signed(value: u32) -> Value {
    Value::Integer(i64::from(value.cast_signed()))
}

fn fold(given: &Arguments<'_>, with: fn(u32, u32) -> u32) -> Result<Value, Failure> {
    let first = bits(given, 1)?;
    (2..=given.len()).try_fold(first, |value, position| Ok(with(value, bits(given, position)?))).map(signed)
}

fn shift(given: &Arguments<'_>, with: fn(u32, u32) -> u32) -> Result<Value, Failure> {
    Ok(signed(with(bits(given, 1)?, bits(given, 2)? & 31)))
}

fn to_hex(given: &Arguments<'_>) -> Result<String, Failure> {
    let value = bits(given, 1)?;
    let digits = if given.len() < 2 { 8 } else { bits(given, 2)?.cast_signed() };
    let count = usize::try_from(digits.unsigned_abs().min(8)).unwrap_or(8);
    let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    Ok(text.get(8 - count..).unwrap_or_default().to_string())
}
