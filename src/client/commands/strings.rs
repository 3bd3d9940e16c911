//! String commands on one key.

use gyre_cluster::rmw::{ExpiryChange, Rmw, SetCondition};
use gyre_protocol::Reply;

use crate::client::commands::bitmap::{clamp_range, is_backward};
use crate::client::commands::options::{self, SetOptions, TimeFormat};
use crate::client::commands::value::{exists, rmw, rmw_changed_key_count, value_reply, with_string};
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};

const DECREMENT_OVERFLOW: CommandError = CommandError::text("ERR decrement would overflow");

/// `GET key`.
pub async fn get(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let record = cx.read(cx.db(), args.get(1)).await?;
    value_reply(&record, cx.now())
}

/// `SET key value [NX|XX] [GET] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL]`.
pub async fn set(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let options = options::parse_set(args.from(3), cx.now())?;
    let (key, value) = (args.get(1), args.get(2));
    match options {
        SetOptions { condition: SetCondition::Always, expiry: ExpiryChange::Clear, get: false } => {
            cx.write(cx.db(), key, Some(value), None).await?;
            Ok(Reply::Ok)
        }
        SetOptions { condition: SetCondition::Always, expiry: ExpiryChange::At(expiry_time), get: false } => {
            cx.write(cx.db(), key, Some(value), Some(expiry_time)).await?;
            Ok(Reply::Ok)
        }
        SetOptions { condition, expiry, get } => {
            rmw(cx, key, Rmw::Set { value, encoding: None, condition, expiry, get }).await
        }
    }
}

/// `SETNX key value`.
pub async fn setnx(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let set = Rmw::Set {
        value: args.get(2),
        encoding: None,
        condition: SetCondition::Nx,
        expiry: ExpiryChange::Clear,
        get: false,
    };
    rmw_changed_key_count(cx, args.get(1), set).await.map(Reply::Integer)
}

/// `SETEX key seconds value` and `PSETEX key milliseconds value`.
pub async fn setex(
    cx: &CommandContext,
    args: &Arguments,
    format: TimeFormat,
    command: &'static str,
) -> CommandResult {
    let expiry_time = options::parse_expiry_time(args.get(2), format, cx.now(), command)?;
    cx.write(cx.db(), args.get(1), Some(args.get(3)), Some(expiry_time)).await?;
    Ok(Reply::Ok)
}

/// `GETSET key value`.
pub async fn getset(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let set = Rmw::Set {
        value: args.get(2),
        encoding: None,
        condition: SetCondition::Always,
        expiry: ExpiryChange::Clear,
        get: true,
    };
    rmw(cx, args.get(1), set).await
}

/// `GETDEL key`.
pub async fn getdel(cx: &CommandContext, args: &Arguments) -> CommandResult {
    rmw(cx, args.get(1), Rmw::GetDelete).await
}

/// `GETEX key [EX s|PX ms|EXAT s|PXAT ms|PERSIST]`. Without options, it is a plain read.
pub async fn getex(cx: &CommandContext, args: &Arguments) -> CommandResult {
    match options::parse_getex(args.from(2), cx.now()) {
        Ok(ExpiryChange::Keep) => get(cx, args).await,
        Ok(expiry) => rmw(cx, args.get(1), Rmw::GetExpire { expiry }).await,
        Err(error) if error == CommandError::SYNTAX => Err(error),
        // The expiry time is invalid. Like Redis, report that only if the key exists.
        Err(invalid_time_error) if exists(cx, args.get(1)).await? => Err(invalid_time_error),
        Err(_) => Ok(Reply::Null),
    }
}

/// `APPEND key value`.
pub async fn append(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let bytes_max = cx.string_bytes_max();
    rmw(cx, args.get(1), Rmw::Append { value: args.get(2), bytes_max }).await
}

/// `STRLEN key`.
pub async fn strlen(cx: &CommandContext, args: &Arguments) -> CommandResult {
    with_string(cx, args.get(1), |text| Reply::count(text.map_or(0, |text| text.len()))).await
}

/// `SETRANGE key offset value`.
pub async fn setrange(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (offset, bytes_max) = (options::parse_offset(args.get(2))?, cx.string_bytes_max());
    rmw(cx, args.get(1), Rmw::SetRange { offset, value: args.get(3), bytes_max }).await
}

/// `GETRANGE key start end`, and `SUBSTR`, its old name.
pub async fn getrange(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (start, end) = (options::integer(args.get(2))?, options::integer(args.get(3))?);
    with_string(cx, args.get(1), |text| {
        let text = text.unwrap_or_default();
        let range = clamp_range(text.len(), start, end).filter(|_| !is_backward(start, end));
        Reply::Bulk(range.map(|(start, end)| text.get(start..end).into_owned()).unwrap_or_default())
    })
    .await
}

/// `INCR key`, `DECR key`: adds `delta`.
pub async fn add(cx: &CommandContext, args: &Arguments, delta: i64) -> CommandResult {
    rmw(cx, args.get(1), Rmw::Add { delta }).await
}

/// `INCRBY key increment`.
pub async fn incrby(cx: &CommandContext, args: &Arguments) -> CommandResult {
    add(cx, args, options::integer(args.get(2))?).await
}

/// `DECRBY key decrement`.
pub async fn decrby(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let delta = options::integer(args.get(2))?.checked_neg().ok_or(DECREMENT_OVERFLOW)?;
    add(cx, args, delta).await
}

/// `INCRBYFLOAT key increment`.
pub async fn incrbyfloat(cx: &CommandContext, args: &Arguments) -> CommandResult {
    rmw(cx, args.get(1), Rmw::AddFloat { delta: args.get(2) }).await
}
