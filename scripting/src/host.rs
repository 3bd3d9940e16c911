//! The host interface of the Lua sandbox: the Rust functions that the sandbox's Lua code uses. Some of these
//! functions form the libraries that the sandbox exposes to scripts, such as `redis` and `cjson`. The rest
//! are helpers that scripts cannot access.

use std::rc::Rc;

use mlua::{Lua, LuaString, Scope, Table};

use crate::fiber::compile;
use crate::memory::Buffer;
use crate::meter::{SLICE_BYTES, Work};
use crate::native::{Arguments, NativeError, register, script_location, to_truncated_string};
use crate::run::RunState;
use crate::shebang::ScriptFlags;
use crate::source::TEXT_BYTES_MAX;
use crate::{bit, json, msgpack, pattern, redis, structs};

/// Builds the `host` table that `lua/sandbox.lua` and `lua/strings.lua` receive.
pub(crate) fn functions<'scope, 'env>(
    lua: &Lua,
    scope: &'scope Scope<'scope, 'env>,
    run: &'env RunState<'env>,
    version: &str,
) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    host.raw_set("TEXT_BYTES_MAX", TEXT_BYTES_MAX)?;
    host.raw_set("redis", redis::library(lua, scope, run, version)?)?;
    host.raw_set("math", redis::random_functions(lua, scope, run)?)?;
    host.raw_set("bit", bit::library(lua)?)?;
    host.raw_set("struct", structs::library(lua)?)?;
    host.raw_set("cjson", json::library(lua, &run.json_settings)?)?;
    host.raw_set("cmsgpack", msgpack::library(lua)?)?;
    host.raw_set("new_cjson", lua.create_function(|lua, ()| json::library(lua, &Rc::default()))?)?;

    host.raw_set("clock", scope.create_function(|_, ()| Ok(run.clock_seconds()))?)?;
    host.raw_set("location", lua.create_function(|lua, ()| Ok(script_location(lua).unzip()))?)?;
    let is_flag = |_: &Lua, name: LuaString| {
        Ok(ScriptFlags::from_name(&to_truncated_string(&name.as_bytes())).is_some())
    };
    host.raw_set("is_flag", lua.create_function(is_flag)?)?;
    let compile = |lua: &Lua, code: LuaString| {
        Ok(match compile(lua, run.chunk_name(), &code.as_bytes()) {
            Ok(function) => (Some(function), None),
            Err(text) => (None, Some(text)),
        })
    };
    host.raw_set("compile", scope.create_function(compile)?)?;
    register(lua, &host, "find", pattern::find)?;
    register(lua, &host, "match", pattern::match_first)?;
    register(lua, &host, "search", pattern::search_next)?;
    register(lua, &host, "gsub", pattern::substitute)?;
    register(lua, &host, "rep", repeat)?;
    register(lua, &host, "raise", |args| {
        Err::<(), _>(NativeError::new(to_truncated_string(&args.text(1)?.as_bytes())))
    })?;
    Ok(host)
}

/// `string.rep`. Checks the result's size against the memory limit before allocating the result.
fn repeat(args: &Arguments<'_>) -> Result<LuaString, NativeError> {
    let (text, count) = (args.text(1)?, usize::try_from(args.integer(2)?).unwrap_or(0));
    let text = text.as_bytes();
    let length = text.len().saturating_mul(count);
    let mut buffer = Buffer::default();
    let bytes = buffer.reserve(length)?;
    // For speed, a short string is first repeated into a block of up to `SLICE_BYTES` bytes, and the result
    // is built from copies of that block.
    let block = text.repeat(count.min(SLICE_BYTES.checked_div(text.len()).unwrap_or(0)));
    let block = if block.is_empty() { &*text } else { &block };
    while bytes.len() < length {
        let missing_bytes = length - bytes.len();
        let slice = block.get(..missing_bytes).unwrap_or(block);
        bytes.extend_from_slice(slice);
        Work::new().charge_bytes(slice.len())?;
    }
    Ok(args.lua.create_string(&*buffer)?)
}
