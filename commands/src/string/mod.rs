//! String commands on one key.

pub(crate) mod conditional;
pub(crate) mod increx;
pub(crate) mod lcs;
pub(crate) mod multi_key;
mod subsequence;

use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::{Record, UnixMillis};

use crate::args::{is_keyword, parse_i64};
use crate::bitmap::bits::{clamp_range, is_backward};
use crate::error::{CommandError, CommandResult};
use crate::keyspace::DynKeyspace;
use crate::operation::{ExpiryChange, Rmw, RmwReply, SetCondition};
use crate::options::{self, SetOptions, TimeFormat};
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, ExpiryArgument, Group, Handler, KeyEnv, KeyFlags, KeyOp, KeyResult, Traits};
use crate::value::{substring_reply, with_string};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::String.command("get", 2, Handler::Key(|_, _| Ok(KeyOp::Get)))
        .flags("readonly fast").key_specs(&[key("RO access")]).arguments("key").since("1.0.0")
        .summary("Read a string at the connection's consistency level; the reply is nil if the key is missing"),
    Group::String.command("set", -3, Handler::Key(set))
        .flags("write denyoom").key_specs(&[key("RW access update variable_flags")])
        .variable_key_flags(set_key_flags).events('$', |log| log.strings_set(log.has_option(3, "KEEPTTL")))
        .expiry(ExpiryArgument::InOptions(3))
        .with(Traits::KEY_MISS_ON_WRITE)
        .arguments("key value [condition:<NX|XX|IFEQ ifeq-value|IFNE ifne-value|IFDEQ ifdeq-digest|IFDNE ifdne-digest>] [GET] [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|KEEPTTL>]")
        .since("1.0.0")
        .summary("Write a string, replacing whatever the key holds; options add a condition or an expiry"),
    Group::String.command("setnx", 3, Handler::Key(setnx))
        .flags("write denyoom fast").key_specs(&[key("OW insert")]).events('$', |log| log.strings_set(false))
        .arguments("key value").since("1.0.0").deprecated("2.6.12", "`SET ... NX`")
        .summary("Create a string, but never overwrite an existing key; reply 1 if the string was written"),
    Group::String.command("setex", 4,
        Handler::Key(|args, env| setex(args, env, TimeFormat::SECONDS, "setex")))
        .flags("write denyoom").key_specs(&[key("OW update")]).events('$', |log| log.strings_set(false))
        .expiry(ExpiryArgument::Seconds(2))
        .arguments("key seconds:integer value").since("2.0.0").deprecated("2.6.12", "`SET ... EX`")
        .summary("Write a string that expires after a number of seconds"),
    Group::String.command("psetex", 4,
        Handler::Key(|args, env| setex(args, env, TimeFormat::MILLIS, "psetex")))
        .flags("write denyoom").key_specs(&[key("OW update")]).events('$', |log| log.strings_set(false))
        .expiry(ExpiryArgument::Millis(2))
        .arguments("key milliseconds:integer value").since("2.6.0").deprecated("2.6.12", "`SET ... PX`")
        .summary("Write a string that expires after a number of milliseconds"),
    Group::String.command("getset", 3, Handler::Key(getset))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .events('$', |log| log.strings_set(false))
        .with(Traits::KEY_MISS_ON_WRITE)
        .arguments("key value").since("1.0.0").deprecated("6.2.0", "`SET ... GET`")
        .summary("Replace a string atomically, and reply with the old value"),
    Group::String.command("getdel", 2, Handler::Key(|_, _| Ok(KeyOp::rmw(Rmw::GetDelete))))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('g', |log| log.replaced("del"))
        .with(Traits::KEY_MISS_ON_WRITE)
        .arguments("key").since("6.2.0")
        .summary("Read a string and delete its key in one atomic step"),
    Group::String.command("getex", -2, Handler::Key(getex))
        .flags("write fast").key_specs(&[key("RW access update")]).events('g', |log| log.expiry_changed())
        .expiry(ExpiryArgument::InOptions(2))
        .with(Traits::KEY_MISS_ON_WRITE)
        .arguments("key [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|PERSIST>]")
        .since("6.2.0")
        .summary("Read a string, and in the same step change or cancel its expiry"),
    Group::String.command("append", 3, Handler::Key(append))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).events('$', |log| log.touched("append"))
        .arguments("key value").since("2.0.0")
        .complexity("O(B) for a string of B bytes; a string longer than 64 KiB is split into 4 KiB chunks on its first update, after which an update rewrites only the affected chunks")
        .summary("Append bytes to a string, and return its new length"),
    Group::String.command("strlen", 2, Handler::Key(|_, _| Ok(KeyOp::read(strlen))))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("2.2.0")
        .summary("Report how many bytes a string has"),
    Group::String.command("setrange", 4, Handler::Key(setrange))
        .flags("write denyoom").key_specs(&[key("RW update")])
        .events('$', |log| if !log.arg_is(3, "") { log.touched("setrange") })
        .arguments("key offset:integer value").since("2.2.0")
        .complexity("O(B) for a string of B bytes; a string longer than 64 KiB is split into 4 KiB chunks on its first update, after which an update rewrites only the affected chunks")
        .summary("Write bytes into a string, starting at an offset, and pad the string with zeros as needed"),
    Group::String.command("getrange", 4, Handler::Keys(|cx, args| Box::pin(getrange(cx, args))))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key start:integer end:integer").since("2.4.0").complexity("O(B) for B bytes returned")
        .summary("Read the bytes between two offsets, inclusive; negative offsets count from the end"),
    Group::String.command("substr", 4, Handler::Keys(|cx, args| Box::pin(getrange(cx, args))))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key start:integer end:integer").since("1.0.0").complexity("O(B) for B bytes returned")
        .deprecated("2.0.0", "`GETRANGE`")
        .summary("Same as GETRANGE"),
    Group::String.command("incr", 2, Handler::Key(|_, _| Ok(KeyOp::rmw(Rmw::Add { delta: 1 }))))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .events('$', |log| log.updated("incrby"))
        .arguments("key").since("1.0.0")
        .summary("Add 1 to a counter; increments made on both sides of a network partition are all kept"),
    Group::String.command("incrby", 3, Handler::Key(incrby))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .events('$', |log| log.updated("incrby"))
        .arguments("key increment:integer").since("1.0.0")
        .summary("Add a signed integer to a counter; increments made on both sides of a network partition are all kept"),
    Group::String.command("decr", 2, Handler::Key(|_, _| Ok(KeyOp::rmw(Rmw::Add { delta: -1 }))))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .events('$', |log| log.updated("incrby"))
        .arguments("key").since("1.0.0")
        .summary("Subtract 1 from a counter; decrements made on both sides of a network partition are all kept"),
    Group::String.command("decrby", 3, Handler::Key(decrby))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .events('$', |log| log.updated("incrby"))
        .arguments("key decrement:integer").since("1.0.0")
        .summary("Subtract a signed integer from a counter; decrements made on both sides of a network partition are all kept"),
    Group::String.command("incrbyfloat", 3, Handler::Key(incrbyfloat))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .events('$', |log| log.updated("incrbyfloat"))
        .arguments("key increment:double").since("2.6.0")
        .summary("Add a decimal number to a numeric string, and reply with the sum"),
];

const DECREMENT_OVERFLOW: CommandError = CommandError::text("ERR decrement would overflow");

/// `SET key value [NX|XX] [GET] [EX s|PX ms|EXAT s|PXAT ms|KEEPTTL]`.
fn set<'a>(args: Args<'a>, env: &KeyEnv) -> KeyResult<'a> {
    let SetOptions { condition, expiry, get, comparison } = options::parse_set(args.from(3).iter(), env.now)?;
    if comparison.is_some() {
        return Ok(KeyOp::Update(conditional::set));
    }
    let value = args.arg(2);
    Ok(match (condition, expiry, get) {
        (SetCondition::Always, ExpiryChange::Clear, false) => KeyOp::Write { value, expiry: None },
        (SetCondition::Always, ExpiryChange::At(at), false) => KeyOp::Write { value, expiry: Some(at) },
        _ => KeyOp::rmw(Rmw::Set { value, encoding: None, condition, expiry, get }),
    })
}

/// `SETNX key value`.
fn setnx<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    let set = Rmw::set(args.arg(2), SetCondition::Nx, None);
    Ok(KeyOp::Rmw { rmw: set, reply: |reply| Reply::Integer((reply != RmwReply::Nil).into()) })
}

/// `SETEX key seconds value` and `PSETEX key milliseconds value`.
fn setex<'a>(args: Args<'a>, env: &KeyEnv, format: TimeFormat, command: &'static str) -> KeyResult<'a> {
    let expiry = Some(options::parse_expiry_time(args.arg(2), format, env.now, command)?);
    Ok(KeyOp::Write { value: args.arg(3), expiry })
}

/// `GETSET key value`.
fn getset<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    let set = Rmw::Set {
        value: args.arg(2),
        encoding: None,
        condition: SetCondition::Always,
        expiry: ExpiryChange::Clear,
        get: true,
    };
    Ok(KeyOp::rmw(set))
}

/// `GETEX key [EX s|PX ms|EXAT s|PXAT ms|PERSIST]`. Without options, it is a plain read.
fn getex<'a>(args: Args<'a>, env: &KeyEnv) -> KeyResult<'a> {
    Ok(match options::parse_getex(args.from(2).iter(), env.now)? {
        Ok(ExpiryChange::Keep) => KeyOp::Get,
        Ok(expiry) => KeyOp::rmw(Rmw::GetExpire { expiry }),
        // The expiry time is invalid. Like Redis, report that only if the key exists.
        Err(_) => KeyOp::read_metadata(|record, args, now| {
            if record.is_live(now) {
                options::parse_getex(args.from(2).iter(), now)??;
            }
            Ok(Reply::Null)
        }),
    })
}

/// `APPEND key value`.
fn append<'a>(args: Args<'a>, env: &KeyEnv) -> KeyResult<'a> {
    let bytes_max = env.string_bytes_max;
    Ok(KeyOp::rmw(Rmw::Append { value: args.arg(2), bytes_max }))
}

/// `STRLEN key`.
fn strlen(record: &Record, _: Args<'_>, now: UnixMillis) -> CommandResult {
    with_string(record, now, |text| Reply::count(text.map_or(0, |text| text.len())))
}

/// `SETRANGE key offset value`.
fn setrange<'a>(args: Args<'a>, env: &KeyEnv) -> KeyResult<'a> {
    let (offset, bytes_max) = (options::parse_offset(args.arg(2))?, env.string_bytes_max);
    Ok(KeyOp::rmw(Rmw::SetRange { offset, value: args.arg(3), bytes_max }))
}

/// `GETRANGE key start end`, and `SUBSTR`, its old name.
async fn getrange(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let (start, end) = (parse_i64(args.get(2))?, parse_i64(args.get(3))?);
    let select = move |len| {
        clamp_range(len, start, end)
            .filter(|_| !is_backward(start, end))
            .map_or(0..0, |(start, end)| start..end)
    };
    substring_reply(cx, cx.read_summary(cx.db(), args.get(1)).await?, cx.now(), select).await
}

/// `INCRBY key increment`.
fn incrby<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    Ok(KeyOp::rmw(Rmw::Add { delta: parse_i64(args.arg(2))? }))
}

/// `DECRBY key decrement`.
fn decrby<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    let delta = parse_i64(args.arg(2))?.checked_neg().ok_or(DECREMENT_OVERFLOW)?;
    Ok(KeyOp::rmw(Rmw::Add { delta }))
}

/// `INCRBYFLOAT key increment`.
fn incrbyfloat<'a>(args: Args<'a>, _: &KeyEnv) -> KeyResult<'a> {
    Ok(KeyOp::rmw(Rmw::AddFloat { delta: args.arg(2) }))
}

/// How the `SET` request `args` accesses its key.
fn set_key_flags(args: Args<'_>) -> KeyFlags {
    if args.from(3).iter().any(|option| is_keyword(option, "get")) {
        KeyFlags::RW | KeyFlags::ACCESS | KeyFlags::UPDATE
    } else if args.from(3).iter().any(|option| options::Comparison::from_option(option).is_some()) {
        KeyFlags::RW | KeyFlags::UPDATE
    } else {
        KeyFlags::OW | KeyFlags::UPDATE
    }
}
