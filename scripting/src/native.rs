//! Argument handling and error raising for Rust functions that scripts call.
//!
//! These functions do not return their errors to `mlua`, which would raise them as userdata. Such userdata
//! owns memory outside of the Lua heap, where the script's heap limit does not count it. Instead, a failing
//! function returns two values: the error value that Redis would raise, and [`RAISE_MARKER`]. The patched Lua
//! interpreter recognizes the marker and raises the error value (see [`to_lua_results`]).

use std::fmt::{self, Display, Formatter};
use std::ptr;

use mlua::{IntoLuaMulti, LightUserData, Lua, LuaString, MultiValue, Table, Value};

use crate::fiber::{FUNCTION_CHUNK_NAME, SCRIPT_CHUNK_NAME};
use crate::meter::{Meter, Work};
use crate::number;
use crate::to_lua::error_table;

/// Maximum length of an error message or status reply, in bytes. Longer error messages are truncated.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The last return value of a function that raises an error. `gyre_is_raise_marker` in `native/gyre.h` checks
/// for it. A script cannot forge the marker, because scripts cannot create light userdata.
const RAISE_MARKER: LightUserData = LightUserData(ptr::without_provenance_mut(1));
/// The cost of passing one argument from Lua to Rust, in units of [`Work`].
const ARGUMENT_WORK: usize = 20;

/// Maximum number of stack frames to search for the script's line number when an error is reported.
const STACK_SEARCH_DEPTH_MAX: usize = 64;

/// An error from a Rust function that a script has called.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NativeError {
    /// An error message. It is raised as a Lua string, prefixed with the source location of the call.
    Text(String),
    /// An error reply. It is raised as a Lua table with an `err` field. `is_from_command` is set if the error
    /// is the reply of a command that the script has called.
    Reply { text: String, is_from_command: bool },
    /// The script was stopped or is out of memory. The error reply for the client is stored in the [`Meter`].
    Stopped,
}

impl NativeError {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// An error reply that does not come from a command. This function prefixes `text` with the error code
    /// `ERR`.
    pub(crate) fn reply(text: &str) -> Self {
        Self::Reply { text: format!("ERR {text}"), is_from_command: false }
    }

    /// Converts the error to the Lua value to raise: a string, or a table with an `err` field. Fails for
    /// [`NativeError::Stopped`], and if there is no memory for the value.
    pub(crate) fn into_value(self, lua: &Lua) -> Result<Value, Self> {
        let (Self::Text(text) | Self::Reply { text, .. }) = &self else { return Err(self) };
        // Reserve the memory in advance, so that the allocation cannot fail. If it could fail, `mlua` would
        // create the value inside a protected call (`lua_pcall`), and that call would itself fail if the
        // script had reached Lua's limit on nested C calls.
        Meter::with_current(|meter| {
            meter.with_reserved_heap(text.len(), || {
                if let Self::Reply { is_from_command, .. } = self {
                    return Ok(error_table(lua, text, is_from_command)?);
                }
                let location = caller_location(lua)
                    .map(|(source, line)| format!("{}:{line}: ", source.trim_start_matches('@')));
                Ok(Value::String(lua.create_string(location.unwrap_or_default() + text)?))
            })
        })
    }
}

impl Display for NativeError {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) | Self::Reply { text, .. } => formatter.write_str(text),
            Self::Stopped => formatter.write_str("the script was stopped"),
        }
    }
}

impl std::error::Error for NativeError {}

impl From<mlua::Error> for NativeError {
    fn from(error: mlua::Error) -> Self {
        Self::Text(error_message(&error))
    }
}

/// The chunk name (the source name in Lua's error messages) and line number of the script's innermost stack
/// frame.
pub(crate) fn script_location(lua: &Lua) -> Option<(String, usize)> {
    (1..STACK_SEARCH_DEPTH_MAX)
        .map_while(|level| lua.inspect_stack(level, script_location_of_frame))
        .flatten()
        .next()
}

/// The chunk name and line number from which the script called the current function. Skips the frames of the
/// sandbox's own Lua code, and returns `None` if the caller is a C function.
fn caller_location(lua: &Lua) -> Option<(String, usize)> {
    (1..STACK_SEARCH_DEPTH_MAX)
        .map_while(|level| {
            lua.inspect_stack(level, |frame| {
                (frame.source().what != "C").then(|| script_location_of_frame(frame))
            })?
        })
        .flatten()
        .next()
}

/// The chunk name and current line of `frame`, if it belongs to the script.
fn script_location_of_frame(frame: &mlua::debug::Debug<'_>) -> Option<(String, usize)> {
    let source = frame.source().source?;
    let is_script = [SCRIPT_CHUNK_NAME, FUNCTION_CHUNK_NAME].contains(&&*source);
    is_script.then(|| Some((source.into_owned(), frame.current_line()?))).flatten()
}

/// Converts `outcome` to the values that a function returns to Lua. For an error, these are the error value
/// and [`RAISE_MARKER`], so Lua raises the error as soon as the function has returned.
pub(crate) fn to_lua_results(
    lua: &Lua,
    outcome: Result<impl IntoLuaMulti, NativeError>,
) -> mlua::Result<MultiValue> {
    match outcome {
        Ok(values) => values.into_lua_multi(lua),
        Err(native_error) => {
            Work::new().charge(500);
            // If the script was stopped, there is no error value, and nil takes its place. A stopped script
            // executes no further instruction, so it never sees that nil.
            let error = native_error.into_value(lua).unwrap_or(Value::Nil);
            Ok(MultiValue::from_vec(vec![error, Value::LightUserData(RAISE_MARKER)]))
        }
    }
}

/// The message of an error, without the context and traceback that `mlua` adds.
pub(crate) fn error_message(error: &mlua::Error) -> String {
    match error {
        mlua::Error::SyntaxError { message, .. } => to_truncated_string(message.as_bytes()),
        mlua::Error::RuntimeError(text) | mlua::Error::MemoryError(text) => {
            to_truncated_string(text.split("\nstack traceback:").next().unwrap_or_default().as_bytes())
        }
        mlua::Error::CallbackError { cause, .. } => error_message(cause),
        other => other.to_string(),
    }
}

/// Adds the Rust function `function` to `table` under `name`, so that scripts can call it.
pub(crate) fn register<R: IntoLuaMulti>(
    lua: &Lua,
    table: &Table,
    name: &'static str,
    function: impl Fn(&Arguments<'_>) -> Result<R, NativeError> + 'static,
) -> mlua::Result<()> {
    let lua_function = lua.create_function(move |lua, values: MultiValue| {
        to_lua_results(lua, function(&Arguments::new(lua, name, &values)))
    })?;
    table.raw_set(name, lua_function)
}

/// The arguments of a function call. Positions count from 1, as in error messages.
pub(crate) struct Arguments<'a> {
    pub(crate) lua: &'a Lua,
    function_name: &'static str,
    pub(crate) values: &'a MultiValue,
}

impl<'a> Arguments<'a> {
    pub(crate) fn new(lua: &'a Lua, function_name: &'static str, values: &'a MultiValue) -> Self {
        Work::new().charge(ARGUMENT_WORK * (1 + values.len()));
        Self { lua, function_name, values }
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// The argument at `position`, or `nil` if it is absent.
    pub(crate) fn get(&self, position: usize) -> &Value {
        self.values.get(position.wrapping_sub(1)).unwrap_or(&Value::Nil)
    }

    /// A string argument. A number is converted to a string.
    pub(crate) fn text(&self, position: usize) -> Result<LuaString, NativeError> {
        self.try_text(position)?.ok_or_else(|| self.type_error(position, "string"))
    }

    /// Like [`Arguments::text`], but returns `None` if the argument is neither a string nor a number.
    pub(crate) fn try_text(&self, position: usize) -> Result<Option<LuaString>, NativeError> {
        match self.get(position) {
            Value::String(text) => Ok(Some(text.clone())),
            value => Ok(string_or_number_to_text(value)
                .map(|digits| self.lua.create_string(digits))
                .transpose()?),
        }
    }

    /// A numeric argument. A numeric string is converted to a number.
    pub(crate) fn number(&self, position: usize) -> Result<f64, NativeError> {
        match self.get(position) {
            Value::Number(number) => Ok(*number),
            Value::Integer(number) => Ok(number::from_integer(*number)),
            value @ Value::String(_) => {
                Work::new().charge_and_check(0)?;
                self.lua.coerce_number(value.clone())?.ok_or_else(|| self.type_error(position, "number"))
            }
            _ => Err(self.type_error(position, "number")),
        }
    }

    /// A numeric argument truncated to an integer, like `luaL_checkinteger`.
    pub(crate) fn integer(&self, position: usize) -> Result<i64, NativeError> {
        self.number(position).map(number::to_integer)
    }

    /// Like [`Arguments::integer`], but returns `default` if the argument is absent or `nil`.
    pub(crate) fn optional_integer(&self, position: usize, default: i64) -> Result<i64, NativeError> {
        if self.get(position).is_nil() { Ok(default) } else { self.integer(position) }
    }

    /// Lua's "bad argument" error.
    pub(crate) fn bad_argument(&self, position: usize, reason: &str) -> NativeError {
        NativeError::Text(format!("bad argument #{position} to '{}' ({reason})", self.function_name))
    }

    fn type_error(&self, position: usize, expected_type: &str) -> NativeError {
        let actual_type = self.values.get(position.wrapping_sub(1)).map_or("no value", type_name);
        self.bad_argument(position, &format!("{expected_type} expected, got {actual_type}"))
    }
}

/// The type name that Lua's `type` returns.
pub(crate) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil",
        Value::Boolean(_) => "boolean",
        Value::Integer(_) | Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Table(_) => "table",
        Value::Function(_) => "function",
        Value::Thread(_) => "thread",
        _ => "userdata",
    }
}

/// Converts a Lua string or number to a Rust string of limited length, for example to use it as an error
/// message. Returns `None` for other types.
pub(crate) fn string_or_number_to_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(to_truncated_string(&text.as_bytes())),
        Value::Integer(number) => Some(number::format(number::from_integer(*number), 14)),
        Value::Number(number) => Some(number::format(*number, 14)),
        _ => None,
    }
}

/// `bytes`, cut to a length of at most [`MESSAGE_BYTES_MAX`].
pub(crate) fn truncate_message(bytes: &[u8]) -> &[u8] {
    let bytes = bytes.get(..MESSAGE_BYTES_MAX).unwrap_or(bytes);
    Work::new().charge(bytes.len());
    bytes
}

/// Converts at most the first [`MESSAGE_BYTES_MAX`] bytes of the input to a string, replacing invalid UTF-8.
pub(crate) fn to_truncated_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(truncate_message(bytes)).into_owned()
}
