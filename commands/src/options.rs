//! Parsers for the arguments of the string and key commands. They accept the same syntax as Redis 7.2, and
//! return the same errors.

use gyre_storage::{UnixMillis, parse_integer};

use crate::args::{is_keyword, parse_i64, printable};
use crate::error::{CommandError, text_error};
use crate::operation::ExpireCondition;

pub use crate::operation::{ExpiryChange, SetCondition};

const NX_CONFLICT: CommandError =
    CommandError::text("ERR NX and XX, GT or LT options at the same time are not compatible");
const GT_LT_CONFLICT: CommandError =
    CommandError::text("ERR GT and LT options at the same time are not compatible");
const BAD_OFFSET: CommandError = CommandError::text("ERR offset is out of range");
pub const BAD_BIT_OFFSET: CommandError =
    CommandError::text("ERR bit offset is not an integer or out of range");
const BAD_BIT: CommandError = CommandError::text("ERR bit is not an integer or out of range");
/// The message is copied exactly from Redis, which says "must between" instead of "must be between".
const OUT_OF_I32_RANGE: CommandError =
    CommandError::text("ERR value is out of range, value must between -2147483648 and 2147483647");
const BAD_DATABASE: CommandError = CommandError::text("ERR DB index is out of range");
const BAD_CURSOR: CommandError = CommandError::text("ERR invalid cursor");

/// The options that follow `SET key value`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetOptions<'a> {
    /// `IFEQ` or one of its variants, with its operand.
    pub comparison: Option<(Comparison, &'a [u8])>,
    /// `NX`, `XX`.
    pub condition: SetCondition,
    /// `EX`, `PX`, `EXAT`, `PXAT` or `KEEPTTL`. [`ExpiryChange::Clear`] if none of these options is given.
    pub expiry: ExpiryChange,
    /// `GET`: whether to reply with the key's previous value.
    pub get: bool,
}

/// How to interpret an expiry argument: its unit, and whether it is a duration or a Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeFormat {
    /// Whether the time is in seconds rather than milliseconds.
    pub is_seconds: bool,
    /// Whether the time counts from now rather than from the Unix epoch.
    pub is_relative: bool,
}

impl TimeFormat {
    /// `EX`, `EXPIRE`, `SETEX`.
    pub const SECONDS: TimeFormat = TimeFormat { is_seconds: true, is_relative: true };
    /// `PX`, `PEXPIRE`, `PSETEX`.
    pub const MILLIS: TimeFormat = TimeFormat { is_seconds: false, is_relative: true };
    /// `EXAT`, `EXPIREAT`.
    pub const AT_SECONDS: TimeFormat = TimeFormat { is_seconds: true, is_relative: false };
    /// `PXAT`, `PEXPIREAT`.
    pub const AT_MILLIS: TimeFormat = TimeFormat { is_seconds: false, is_relative: false };

    pub(crate) fn from_option(option: &[u8]) -> Option<TimeFormat> {
        [
            ("ex", TimeFormat::SECONDS),
            ("px", TimeFormat::MILLIS),
            ("exat", TimeFormat::AT_SECONDS),
            ("pxat", TimeFormat::AT_MILLIS),
        ]
        .into_iter()
        .find_map(|(name, format)| is_keyword(option, name).then_some(format))
    }
}

/// Parses the options of `SET`, which follow the value.
pub fn parse_set<'a>(
    mut options: impl Iterator<Item = &'a [u8]>,
    now: UnixMillis,
) -> Result<SetOptions<'a>, CommandError> {
    parse_set_options(&mut options, now, "set")
}

/// Like [`parse_set`], with the name of the `command` for errors.
pub(crate) fn parse_set_options<'a>(
    mut options: impl Iterator<Item = &'a [u8]>,
    now: UnixMillis,
    command: &'static str,
) -> Result<SetOptions<'a>, CommandError> {
    let mut parsed_options = SetOptions::default();
    let mut time_option = None;
    while let Some(option) = options.next() {
        match TimeFormat::from_option(option) {
            Some(format) if parsed_options.expiry != ExpiryChange::Keep => {
                time_option = Some(expiry_option(time_option, format, options.next())?);
            }
            Some(_) => return Err(CommandError::SYNTAX),
            None if is_keyword(option, "nx") && parsed_options.condition != SetCondition::Xx => {
                parsed_options.condition = SetCondition::Nx;
            }
            None if is_keyword(option, "xx") && parsed_options.condition != SetCondition::Nx => {
                parsed_options.condition = SetCondition::Xx;
            }
            None if is_keyword(option, "get") && command == "set" => parsed_options.get = true,
            None if is_keyword(option, "keepttl") && time_option.is_none() => {
                parsed_options.expiry = ExpiryChange::Keep;
            }
            None => {
                let is_allowed = |new: &Comparison| {
                    command == "set"
                        && parsed_options.condition == SetCondition::Always
                        && parsed_options.comparison.is_none_or(|(old, _)| old == *new)
                };
                parsed_options.comparison = Some(
                    Comparison::from_option(option)
                        .filter(is_allowed)
                        .zip(options.next())
                        .ok_or(CommandError::SYNTAX)?,
                );
            }
        }
    }
    if let Some((format, argument)) = time_option {
        parsed_options.expiry = ExpiryChange::At(parse_expiry_time(argument, format, now, command)?);
    }
    Ok(parsed_options)
}

/// Parses the options of `GETEX`, which follow the key. Without options, the expiry is unchanged.
/// The outer error reports invalid syntax, and the inner error an invalid time.
pub fn parse_getex<'a>(
    mut options: impl Iterator<Item = &'a [u8]>,
    now: UnixMillis,
) -> Result<Result<ExpiryChange, CommandError>, CommandError> {
    let mut persist = false;
    let mut time_option = None;
    while let Some(option) = options.next() {
        match TimeFormat::from_option(option) {
            Some(format) if !persist => {
                time_option = Some(expiry_option(time_option, format, options.next())?);
            }
            None if is_keyword(option, "persist") && time_option.is_none() => persist = true,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(match time_option {
        Some((format, argument)) => parse_expiry_time(argument, format, now, "getex").map(ExpiryChange::At),
        None if persist => Ok(ExpiryChange::Clear),
        None => Ok(ExpiryChange::Keep),
    })
}

/// Parses the options of a command, such as `VC.SET`, that accepts only `EX`, `PX`, `EXAT` or `PXAT`.
/// `command` is the command's name, for use in error messages.
pub fn parse_expiry_only<'a>(
    mut options: impl Iterator<Item = &'a [u8]>,
    now: UnixMillis,
    command: &'static str,
) -> Result<Option<UnixMillis>, CommandError> {
    let mut time_option = None;
    while let Some(option) = options.next() {
        let format = TimeFormat::from_option(option).ok_or(CommandError::SYNTAX)?;
        time_option = Some(expiry_option(time_option, format, options.next())?);
    }
    time_option.map(|(format, argument)| parse_expiry_time(argument, format, now, command)).transpose()
}

/// Returns the `format` of an expiry option together with its `argument`, which must be present.
/// `previous_option` is the previous expiry option of the same command, if any. Repeating an option, as in
/// `EX 5 EX 6`, replaces the earlier value, but mixing options, as in `EX 5 PX 6`, is a syntax error.
fn expiry_option<'a>(
    previous_option: Option<(TimeFormat, &'a [u8])>,
    format: TimeFormat,
    argument: Option<&'a [u8]>,
) -> Result<(TimeFormat, &'a [u8]), CommandError> {
    match (previous_option, argument) {
        (Some((previous_format, _)), _) if previous_format != format => Err(CommandError::SYNTAX),
        (_, Some(argument)) => Ok((format, argument)),
        (_, None) => Err(CommandError::SYNTAX),
    }
}

/// Parses the expiry time of `SET`, `SETEX`, `PSETEX` and `GETEX`. The argument must be positive, and the
/// resulting time in milliseconds must fit in an `i64`.
pub fn parse_expiry_time(
    argument: &[u8],
    format: TimeFormat,
    now: UnixMillis,
    command: &'static str,
) -> Result<UnixMillis, CommandError> {
    let time_value = parse_i64(argument)?;
    if time_value <= 0 {
        return Err(invalid_expire_time(command));
    }
    let unix_millis = to_unix_millis(time_value, format, now).ok_or_else(|| invalid_expire_time(command))?;
    u64::try_from(unix_millis).map(UnixMillis).map_err(|_| invalid_expire_time(command))
}

/// Parses the time and the condition of `EXPIRE` and its variants. A time before the Unix epoch is clamped to
/// the epoch. Clamping does not change the effect of the command, because any time in the past deletes the
/// key.
pub fn parse_expire_command<'a>(
    time: &[u8],
    options: impl Iterator<Item = &'a [u8]>,
    format: TimeFormat,
    now: UnixMillis,
    command: &'static str,
) -> Result<(UnixMillis, ExpireCondition), CommandError> {
    let condition = parse_expire_condition(options)?;
    let unix_millis =
        to_unix_millis(parse_i64(time)?, format, now).ok_or_else(|| invalid_expire_time(command))?;
    Ok((UnixMillis(u64::try_from(unix_millis).unwrap_or(0)), condition))
}

fn parse_expire_condition<'a>(
    options: impl Iterator<Item = &'a [u8]>,
) -> Result<ExpireCondition, CommandError> {
    let (mut nx, mut xx, mut gt, mut lt) = (false, false, false, false);
    for option in options {
        let flag = match () {
            () if is_keyword(option, "nx") => &mut nx,
            () if is_keyword(option, "xx") => &mut xx,
            () if is_keyword(option, "gt") => &mut gt,
            () if is_keyword(option, "lt") => &mut lt,
            () => return Err(unsupported_option(option)),
        };
        *flag = true;
    }
    match (nx, xx, gt, lt) {
        (true, _, _, _) if xx || gt || lt => Err(NX_CONFLICT),
        (_, _, true, true) => Err(GT_LT_CONFLICT),
        (true, _, _, _) => Ok(ExpireCondition::Nx),
        (_, _, true, _) => Ok(ExpireCondition::Gt),
        (_, true, _, true) => Ok(ExpireCondition::XxLt),
        (_, _, _, true) => Ok(ExpireCondition::Lt),
        (_, true, _, _) => Ok(ExpireCondition::Xx),
        _ => Ok(ExpireCondition::Always),
    }
}

/// Converts `time_value` to milliseconds since the Unix epoch; `None` on overflow.
pub(crate) fn to_unix_millis(time_value: i64, format: TimeFormat, now: UnixMillis) -> Option<i64> {
    let millis = if format.is_seconds { time_value.checked_mul(1_000)? } else { time_value };
    let start = if format.is_relative { i64::try_from(now.0).ok()? } else { 0 };
    millis.checked_add(start)
}

pub(crate) fn invalid_expire_time(command: &'static str) -> CommandError {
    text_error(format!("ERR invalid expire time in '{command}' command"))
}

fn unsupported_option(option: &[u8]) -> CommandError {
    text_error(format!("ERR Unsupported option {}", printable(option)))
}

/// Parses the offset of `SETRANGE`, in bytes.
pub fn parse_offset(argument: &[u8]) -> Result<u64, CommandError> {
    u64::try_from(parse_i64(argument)?).map_err(|_| BAD_OFFSET)
}

/// Parses the offset of `SETBIT` and `GETBIT`, in bits. The addressed bit must lie within the first
/// `bytes_max` bytes.
pub fn parse_bit_offset(argument: &[u8], bytes_max: u64) -> Result<u64, CommandError> {
    let offset =
        parse_integer(argument).and_then(|offset| u64::try_from(offset).ok()).ok_or(BAD_BIT_OFFSET)?;
    if offset >> 3 >= bytes_max { Err(BAD_BIT_OFFSET) } else { Ok(offset) }
}

/// Parses the bit value that `SETBIT` writes.
pub fn parse_bit(argument: &[u8]) -> Result<bool, CommandError> {
    match argument {
        b"0" => Ok(false),
        b"1" => Ok(true),
        _ => Err(BAD_BIT),
    }
}

/// Parses the database number of `SELECT`, `COPY` and `MOVE`. It must be less than `database_count`.
pub fn parse_database(argument: &[u8], database_count: usize) -> Result<u8, CommandError> {
    let index = i32::try_from(parse_i64(argument)?).map_err(|_| OUT_OF_I32_RANGE)?;
    let exists = usize::try_from(index).is_ok_and(|index| index < database_count);
    u8::try_from(index).ok().filter(|_| exists).ok_or(BAD_DATABASE)
}

/// The options that follow `COPY source destination`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyOptions {
    /// `DB`: the destination's database, if one is given.
    pub db: Option<u8>,
    /// `REPLACE`: whether to overwrite the destination key if it exists.
    pub replace: bool,
}

/// Parses the options of `COPY`.
pub fn parse_copy<'a>(
    mut options: impl Iterator<Item = &'a [u8]>,
    database_count: usize,
) -> Result<CopyOptions, CommandError> {
    let mut parsed_options = CopyOptions::default();
    while let Some(option) = options.next() {
        if is_keyword(option, "replace") {
            parsed_options.replace = true;
        } else if is_keyword(option, "db") {
            let argument = options.next().ok_or(CommandError::SYNTAX)?;
            parsed_options.db = Some(parse_database(argument, database_count)?);
        } else {
            return Err(CommandError::SYNTAX);
        }
    }
    Ok(parsed_options)
}

/// The options that follow `SCAN cursor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanOptions<'a> {
    /// `MATCH`. `None` matches every key.
    pub pattern: Option<&'a [u8]>,
    /// `COUNT`: the approximate number of keys to examine.
    pub count: usize,
    /// `TYPE`. `None` matches every type.
    pub type_name: Option<&'a [u8]>,
}

/// Parses the cursor of `SCAN` as Redis does, with optional leading spaces and a sign.
pub fn parse_cursor(argument: &[u8]) -> Result<u64, CommandError> {
    // Redis parses a C string, which ends at the first NUL.
    let argument = argument.split(|byte| *byte == 0).next().unwrap_or_default();
    match argument.trim_ascii_start() {
        // `strtoull` negates the negative numbers that Redis's own parser has not recognized.
        [b'-', digits @ ..] if parse_i64(argument).is_err() && !digits.starts_with(b"+") => {
            crate::args::parse_text(digits).map(u64::wrapping_neg).ok_or(BAD_CURSOR)
        }
        digits => crate::args::parse_text(digits).ok_or(BAD_CURSOR),
    }
}

/// Parses the options of `SCAN`, which follow the cursor.
pub fn parse_scan<'a>(mut options: impl Iterator<Item = &'a [u8]>) -> Result<ScanOptions<'a>, CommandError> {
    let mut parsed_options = ScanOptions { pattern: None, count: 10, type_name: None };
    while let Some(option) = options.next() {
        let argument = options.next().ok_or(CommandError::SYNTAX)?;
        match () {
            () if is_keyword(option, "match") => parsed_options.pattern = Some(argument),
            () if is_keyword(option, "count") => {
                let count = usize::try_from(parse_i64(argument)?).unwrap_or(0);
                parsed_options.count = if count == 0 { return Err(CommandError::SYNTAX) } else { count };
            }
            () if is_keyword(option, "type") => parsed_options.type_name = Some(argument),
            () => return Err(CommandError::SYNTAX),
        }
    }
    Ok(parsed_options)
}

/// A condition on the current value of a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    pub(crate) expects_equal: bool,
    /// Whether the operand is a `DIGEST` instead of a value.
    pub(crate) is_by_digest: bool,
}

impl Comparison {
    pub(crate) fn from_option(option: &[u8]) -> Option<Comparison> {
        let index = ["ifeq", "ifne", "ifdeq", "ifdne"].iter().position(|name| is_keyword(option, name))?;
        Some(Comparison { expects_equal: index % 2 == 0, is_by_digest: index >= 2 })
    }
}

#[cfg(test)]
mod tests;
