//! The Lua functions `redis.*` and `math.random`. Unlike the other library functions, they depend on the
//! state of the running script, or send commands to the server. In this file, the *caller* is the server code
//! that drives the script and executes its commands.

use gyre_protocol::{Reply, Resp};
use mlua::{Lua, MultiValue, Scope, Table, Value};

use crate::interpreter::ScriptLogLevel;
use crate::memory::BufferReservation;
use crate::meter::{SLICE_BYTES, Work};
use crate::native::{Arguments, NativeError, to_lua_results, to_truncated_string, truncate_message};
use crate::number;
use crate::run::RunState;
use crate::source::Sha;
use crate::to_lua::{error_table, estimate_reply_bytes, normalize_error};

/// The name of the pseudo-command that `redis.acl_check_cmd` sends to the caller. The arguments after this
/// name are the command to check. The caller replies with null if the script's user may not run that command.
pub const ACL_CHECK_COMMAND: &[u8] = b"redis.acl_check_cmd";

const LOG_LEVELS: [(&str, i64); 4] =
    [("LOG_DEBUG", 0), ("LOG_VERBOSE", 1), ("LOG_NOTICE", 2), ("LOG_WARNING", 3)];
const REPLICATION_FLAGS: [(&str, i64); 5] =
    [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)];

/// Creates the `redis` table.
pub(crate) fn library<'scope, 'env>(
    lua: &Lua,
    scope: &'scope Scope<'scope, 'env>,
    run_state: &'env RunState<'env>,
    version: &str,
) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let registrar = Registrar { scope, run_state, table: &table };
    registrar.register("call", |run_state, args| call(run_state, args, None))?;
    registrar.register("pcall", |run_state, args| match call(run_state, args, None) {
        Err(error @ NativeError::Reply { .. }) => error.into_value(args.lua),
        outcome => outcome,
    })?;
    registrar.register("sha1hex", sha1hex)?;
    registrar.register("error_reply", |_, args| match (args.len(), args.get(1)) {
        (1, Value::String(text)) => Ok(error_table(
            args.lua,
            &to_truncated_string(&normalize_error(truncate_message(&text.as_bytes()))),
            false,
        )?),
        _ => Ok(error_table(args.lua, "ERR wrong number or type of arguments", false)?),
    })?;
    registrar.register("status_reply", |run_state, args| match (args.len(), args.get(1)) {
        (1, Value::String(text)) => Ok(run_state.field_names.status_table(args.lua, text)?),
        _ => Ok(error_table(args.lua, "ERR wrong number or type of arguments", false)?),
    })?;
    registrar.register("log", log)?;
    registrar.register("setresp", |run_state, args| {
        expect_one_arg(args, "redis.setresp() requires one argument.")?;
        run_state.set_resp(match integer_or_zero(args, 1) {
            2 => Resp::Two,
            3 => Resp::Three,
            _ => return Err(NativeError::reply("RESP version must be 2 or 3.")),
        });
        Ok(Value::Nil)
    })?;
    // A script's writes are always committed together when the script ends, so `redis.set_repl` only
    // validates its argument. The function takes one argument; the error message that asks for two is copied
    // from Redis.
    registrar.register("set_repl", |_, args| {
        expect_one_arg(args, "redis.set_repl() requires two arguments.")?;
        match integer_or_zero(args, 1) {
            0..=3 => Ok(Value::Nil),
            _ => Err(NativeError::reply(
                "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
            )),
        }
    })?;
    registrar.register("replicate_commands", |_, _| Ok(Value::Boolean(true)))?;
    registrar.register("breakpoint", |_, _| Ok(Value::Boolean(false)))?;
    registrar.register("debug", |_, _| Ok(Value::Nil))?;
    registrar.register("acl_check_cmd", |run_state, args| {
        let reply = call(run_state, args, Some(ACL_CHECK_COMMAND))?;
        Ok(Value::Boolean(!matches!(reply, Value::Nil | Value::Boolean(false))))
    })?;
    for (name, value) in LOG_LEVELS.into_iter().chain(REPLICATION_FLAGS) {
        table.raw_set(name, value)?;
    }
    table.raw_set("REDIS_VERSION", version)?;
    table.raw_set("REDIS_VERSION_NUM", version_number(version))?;
    Ok(table)
}

/// Creates a table with the functions `math.random` and `math.randomseed`.
pub(crate) fn random_functions<'scope, 'env>(
    lua: &Lua,
    scope: &'scope Scope<'scope, 'env>,
    run_state: &'env RunState<'env>,
) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let registrar = Registrar { scope, run_state, table: &table };
    registrar.register("random", |run_state, args| run_state.random(args).map(Value::Number))?;
    registrar.register("randomseed", |run_state, args| {
        run_state.reseed(args.integer(1)?);
        Ok(Value::Nil)
    })?;
    Ok(table)
}

/// Adds functions to a Lua table, and passes the script's [`RunState`] to each of them when it is called.
struct Registrar<'a, 'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    run_state: &'env RunState<'env>,
    table: &'a Table,
}

impl Registrar<'_, '_, '_> {
    fn register(
        &self,
        name: &'static str,
        function: fn(&RunState<'_>, &Arguments<'_>) -> Result<Value, NativeError>,
    ) -> mlua::Result<()> {
        let run_state = self.run_state;
        let lua_function = self.scope.create_function(move |lua, mut values: MultiValue| {
            let outcome = function(run_state, &Arguments::new(lua, name, &values));
            // Reuse the vector of arguments for the result, to save an allocation.
            values.clear();
            to_lua_results(
                lua,
                outcome.map(|value| {
                    values.push_back(value);
                    values
                }),
            )
        })?;
        self.table.raw_set(name, lua_function)
    }
}

const NO_ARGUMENT_MESSAGE: &str = "Please specify at least one argument for this redis lib call";

fn expect_one_arg(args: &Arguments<'_>, message: &str) -> Result<(), NativeError> {
    if args.len() == 1 { Ok(()) } else { Err(NativeError::reply(message)) }
}

/// An integer argument, or 0 if it is not a number, as with `lua_tonumber`.
fn integer_or_zero(args: &Arguments<'_>, position: usize) -> i64 {
    args.integer(position).unwrap_or(0)
}

fn sha1hex(_: &RunState<'_>, args: &Arguments<'_>) -> Result<Value, NativeError> {
    expect_one_arg(args, "wrong number of arguments")?;
    let text = args.try_text(1)?.map(|text| text.as_bytes());
    let slices = text.as_deref().unwrap_or_default().chunks(SLICE_BYTES);
    let sha = Sha::of_slices(slices.map(|slice| Work::new().charge_and_check(slice.len()).map(|()| slice)))?;
    Ok(Value::String(args.lua.create_string(sha.to_string())?))
}

fn log(run_state: &RunState<'_>, args: &Arguments<'_>) -> Result<Value, NativeError> {
    if args.len() < 2 {
        return Err(NativeError::reply("redis.log() requires two arguments or more."));
    }
    let level =
        args.integer(1).map_err(|_| NativeError::reply("First argument must be a number (log level)."))?;
    let level = match level {
        0 => ScriptLogLevel::Debug,
        1 => ScriptLogLevel::Verbose,
        2 => ScriptLogLevel::Notice,
        3 => ScriptLogLevel::Warning,
        _ => return Err(NativeError::reply("Invalid debug level.")),
    };
    let parts = (2..=args.len()).filter_map(|position| args.try_text(position).transpose());
    run_state.log(level, &parts.collect::<Result<Vec<_>, _>>()?)?;
    Ok(Value::Nil)
}

/// Sends the command in `args` to the caller, and returns the reply. An error reply becomes an `Err`. If
/// `pseudo_command` is given (see [`ACL_CHECK_COMMAND`]), it is inserted before the command's name.
fn call(
    run_state: &RunState<'_>,
    args: &Arguments<'_>,
    pseudo_command: Option<&[u8]>,
) -> Result<Value, NativeError> {
    let reply = {
        let mut reservation = BufferReservation::default();
        run_state.meter.call_command(command_args(args, pseudo_command, &mut reservation)?)?
    };
    if let Reply::Error(text) = &reply {
        let text = to_truncated_string(&normalize_error(truncate_message(text.as_bytes())));
        return Err(NativeError::Reply { text, is_from_command: true });
    }
    if matches!(reply, Reply::Integer(_) | Reply::Null) {
        // Integers and nulls need no memory on the Lua heap, so nothing has to be reserved.
        return Ok(run_state.field_names.to_lua(args.lua, &reply, run_state.resp())?);
    }
    // Reserve memory for both the Rust reply and its Lua copy. Both exist until the conversion ends, and the
    // script can pause during the conversion, so other requests may allocate from the shared memory budget in
    // the meantime.
    let (bytes, mut reservation) = (estimate_reply_bytes(&reply), BufferReservation::default());
    reservation.grow(bytes)?;
    run_state
        .meter
        .with_reserved_heap(bytes, || Ok(run_state.field_names.to_lua(args.lua, &reply, run_state.resp())?))
}

/// Converts Lua arguments to command arguments, as Redis does.
fn command_args(
    args: &Arguments<'_>,
    pseudo_command: Option<&[u8]>,
    reservation: &mut BufferReservation,
) -> Result<Vec<Vec<u8>>, NativeError> {
    if args.len() == 0 {
        return Err(NativeError::reply(NO_ARGUMENT_MESSAGE));
    }
    reservation.grow(args.len() * size_of::<Vec<u8>>())?;
    let mut command = Vec::with_capacity(args.len() + 1);
    command.extend(pseudo_command.map(<[u8]>::to_vec));
    for value in args.values {
        command.push(match value {
            Value::String(text) => reservation.copy(&text.as_bytes())?,
            Value::Integer(number) => number::format(number::from_integer(*number), 17).into_bytes(),
            Value::Number(number) => number::format(*number, 17).into_bytes(),
            _ => {
                return Err(NativeError::reply(
                    "Lua redis lib command arguments must be strings or integers",
                ));
            }
        });
    }
    Ok(command)
}

/// Encodes a version as a number with one byte per component: `7.4.0` becomes `0x00070400`.
fn version_number(version: &str) -> u32 {
    version.split('.').take(3).fold(0, |number, part| number << 8 | part.parse::<u32>().unwrap_or(0) & 0xff)
}
