//! `redis.*` and `math.random`: the functions that call back to the caller or use the state of the running
//! script.

use gyre_protocol::{Reply, Resp};
use mlua::{Lua, MultiValue, Scope, Table, Value};

use crate::interpreter::LogLevel;
use crate::memory::Lease;
use crate::meter::{SLICE_BYTES, Work};
use crate::native::{Arguments, Failure, lossy, results, truncated};
use crate::number;
use crate::run::Run;
use crate::source::Sha;
use crate::to_lua::{error_table, error_text, reply_bytes};

/// The pseudo-command for `redis.acl_check_cmd`. Its arguments are the command to check. The caller replies
/// with null if the script's user may not run that command.
pub const ACL_CHECK: &[u8] = b"redis.acl_check_cmd";

const LEVELS: [(&str, i64); 4] =
    [("LOG_DEBUG", 0), ("LOG_VERBOSE", 1), ("LOG_NOTICE", 2), ("LOG_WARNING", 3)];
const REPLICATIONS: [(&str, i64); 5] =
    [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)];

/// Creates the `redis` table.
pub(crate) fn library<'scope, 'env>(
    lua: &Lua,
    scope: &'scope Scope<'scope, 'env>,
    run: &'env Run<'env>,
    version: &str,
) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let adding = Adding { scope, run, table: &table };
    adding.add("call", |run, given| call(run, given, None))?;
    adding.add("pcall", |run, given| match call(run, given, None) {
        Err(failure @ Failure::Reply { .. }) => failure.into_value(given.lua),
        outcome => outcome,
    })?;
    adding.add("sha1hex", sha1hex)?;
    adding.add("error_reply", |_, given| match (given.len(), given.get(1)) {
        (1, Value::String(text)) => {
            Ok(error_table(given.lua, &lossy(&error_text(truncated(&text.as_bytes()))), false)?)
        }
        _ => Ok(error_table(given.lua, "ERR wrong number or type of arguments", false)?),
    })?;
    adding.add("status_reply", |run, given| match (given.len(), given.get(1)) {
        (1, Value::String(text)) => Ok(run.names.status(given.lua, text)?),
        _ => Ok(error_table(given.lua, "ERR wrong number or type of arguments", false)?),
    })?;
    adding.add("log", log)?;
    adding.add("setresp", |run, given| {
        only(given, "redis.setresp() requires one argument.")?;
        run.set_resp(match integer(given, 1) {
            2 => Resp::Two,
            3 => Resp::Three,
            _ => return Err(Failure::reply("RESP version must be 2 or 3.")),
        });
        Ok(Value::Nil)
    })?;
    // A script's writes are committed together when it ends, so the replication mode has no effect.
    adding.add("set_repl", |_, given| {
        only(given, "redis.set_repl() requires two arguments.")?;
        match integer(given, 1) {
            0..=3 => Ok(Value::Nil),
            _ => Err(Failure::reply(
                "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
            )),
        }
    })?;
    adding.add("replicate_commands", |_, _| Ok(Value::Boolean(true)))?;
    adding.add("breakpoint", |_, _| Ok(Value::Boolean(false)))?;
    adding.add("debug", |_, _| Ok(Value::Nil))?;
    adding.add("acl_check_cmd", |run, given| {
        let reply = call(run, given, Some(ACL_CHECK))?;
        Ok(Value::Boolean(!matches!(reply, Value::Nil | Value::Boolean(false))))
    })?;
    for (name, value) in LEVELS.into_iter().chain(REPLICATIONS) {
        table.raw_set(name, value)?;
    }
    table.raw_set("REDIS_VERSION", version)?;
    table.raw_set("REDIS_VERSION_NUM", version_number(version))?;
    Ok(table)
}

/// `math.random` and `math.randomseed`.
pub(crate) fn math<'scope, 'env>(
    lua: &Lua,
    scope: &'scope Scope<'scope, 'env>,
    run: &'env Run<'env>,
) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let adding = Adding { scope, run, table: &table };
    adding.add("random", |run, given| run.random(given).map(Value::Number))?;
    adding.add("randomseed", |run, given| {
        run.seed(given.integer(1)?);
        Ok(Value::Nil)
    })?;
    Ok(table)
}

/// Registers functions that need the script's state in a Lua table.
struct Adding<'a, 'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    run: &'env Run<'env>,
    table: &'a Table,
}

impl Adding<'_, '_, '_> {
    fn add(
        &self,
        name: &'static str,
        function: fn(&Run<'_>, &Arguments<'_>) -> Result<Value, Failure>,
    ) -> mlua::Result<()> {
        let run = self.run;
        let native = self.scope.create_function(move |lua, mut values: MultiValue| {
            let outcome = function(run, &Arguments::new(lua, name, &values));
            // The result reuses the allocation of the arguments.
            values.clear();
            results(
                lua,
                outcome.map(|value| {
                    values.push_back(value);
                    values
                }),
            )
        })?;
        self.table.raw_set(name, native)
    }
}

const NO_ARGUMENT: &str = "Please specify at least one argument for this redis lib call";

fn only(given: &Arguments<'_>, otherwise: &str) -> Result<(), Failure> {
    if given.len() == 1 { Ok(()) } else { Err(Failure::reply(otherwise)) }
}

/// An integer argument, or 0 if it is not a number, as with `lua_tonumber`.
fn integer(given: &Arguments<'_>, position: usize) -> i64 {
    given.integer(position).unwrap_or(0)
}

fn sha1hex(_: &Run<'_>, given: &Arguments<'_>) -> Result<Value, Failure> {
    only(given, "wrong number of arguments")?;
    let text = given.optional_text(1)?.map(|text| text.as_bytes());
    let slices = text.as_deref().unwrap_or_default().chunks(SLICE_BYTES);
    let sha = Sha::of_slices(slices.map(|slice| Work::new().add(slice.len()).map(|()| slice)))?;
    Ok(Value::String(given.lua.create_string(sha.to_string())?))
}

fn log(run: &Run<'_>, given: &Arguments<'_>) -> Result<Value, Failure> {
    if given.len() < 2 {
        return Err(Failure::reply("redis.log() requires two arguments or more."));
    }
    let level =
        given.integer(1).map_err(|_| Failure::reply("First argument must be a number (log level)."))?;
    let level = match level {
        0 => LogLevel::Debug,
        1 => LogLevel::Verbose,
        2 => LogLevel::Notice,
        3 => LogLevel::Warning,
        _ => return Err(Failure::reply("Invalid debug level.")),
    };
    let words = (2..=given.len()).filter_map(|position| given.optional_text(position).transpose());
    run.log(level, &words.collect::<Result<Vec<_>, _>>()?)?;
    Ok(Value::Nil)
}

/// Sends the command in `args` to the caller, with `prefix` before its name, and returns the reply. An error
/// reply becomes an `Err`.
fn call(run: &Run<'_>, given: &Arguments<'_>, prefix: Option<&[u8]>) -> Result<Value, Failure> {
    let reply = {
        let mut lease = Lease::default();
        run.meter.call(words_of(given, prefix, &mut lease)?)?
    };
    if let Reply::Error(text) = &reply {
        let text = lossy(&error_text(truncated(text.as_bytes())));
        return Err(Failure::Reply { text, is_from_command: true });
    }
    if matches!(reply, Reply::Integer(_) | Reply::Null) {
        // These take no memory in Lua.
        return Ok(run.names.value(given.lua, &reply, run.resp())?);
    }
    // The reply and its copy in Lua exist at the same time, also during pauses.
    let (bytes, mut lease) = (reply_bytes(&reply), Lease::default());
    lease.grow(bytes)?;
    run.meter.prepaid(bytes, || Ok(run.names.value(given.lua, &reply, run.resp())?))
}

/// Converts Lua arguments to command arguments, as Redis does.
fn words_of(
    given: &Arguments<'_>,
    prefix: Option<&[u8]>,
    lease: &mut Lease,
) -> Result<Vec<Vec<u8>>, Failure> {
    if given.len() == 0 {
        return Err(Failure::reply(NO_ARGUMENT));
    }
    lease.grow(given.len() * size_of::<Vec<u8>>())?;
    let mut words = Vec::with_capacity(given.len() + 1);
    words.extend(prefix.map(<[u8]>::to_vec));
    for value in given.values {
        words.push(match value {
            Value::String(text) => lease.copy(&text.as_bytes())?,
            Value::Integer(number) => number::format(number::from_integer(*number), 17).into_bytes(),
            Value::Number(number) => number::format(*number, 17).into_bytes(),
            _ => return Err(Failure::reply("Lua redis lib command arguments must be strings or integers")),
        });
    }
    Ok(words)
}

/// `7.4.0` as `0x00070400`.
fn version_number(version: &str) -> u32 {
    version.split('.').take(3).fold(0, |number, part| number << 8 | part.parse::<u32>().unwrap_or(0) & 0xff)
}
