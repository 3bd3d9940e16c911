//! Functions in Rust that scripts call: how they take arguments and raise errors.
//!
//! `mlua` would raise an error as userdata that owns memory outside of the Lua heap. So a function returns the value
//! that Redis would raise, followed by a marker, and the patched Lua raises that value (see [`results`]).

use std::fmt::{self, Display, Formatter};
use std::ptr;

use mlua::{IntoLuaMulti, LightUserData, Lua, LuaString, MultiValue, Table, Value};

use crate::fiber::{FUNCTION, SCRIPT};
use crate::meter::{Meter, Work};
use crate::number;
use crate::to_lua::error_table;

/// The longest error message or status reply, in bytes. Longer error messages are truncated.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// What `gyre_is_raise_marker` in `native/gyre.h` looks for. Scripts cannot create light userdata.
const RAISE_MARKER: LightUserData = LightUserData(ptr::without_provenance_mut(1));
/// Units of [`Work`] for passing one argument to Rust.
const ARGUMENT_WORK: usize = 20;

/// How deep errors look for the script's own lines.
const PLACE_LEVELS_MAX: usize = 64;

/// Why a function fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// A text, raised with the place where the script called the function.
    Text(String),
    /// An error reply, raised as a table.
    Reply { text: String, is_from_command: bool },
    /// The script was stopped or is out of memory. The [`Meter`] has its error reply.
    Stopped,
}

impl Failure {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// An error reply that is the script's own doing. `text` has no code.
    pub(crate) fn reply(text: &str) -> Self {
        Self::Reply { text: format!("ERR {text}"), is_from_command: false }
    }

    /// The Lua value for this failure of the function that a script has called: a string, or a table with `err`.
    pub(crate) fn into_value(self, lua: &Lua) -> Result<Value, Self> {
        let (Self::Text(text) | Self::Reply { text, .. }) = &self else { return Err(self) };
        // Prepaid, because a protected call fails at the C stack limit.
        Meter::current(|meter| {
            meter.prepaid(text.len(), || {
                if let Self::Reply { is_from_command, .. } = self {
                    return Ok(error_table(lua, text, is_from_command)?);
                }
                let place =
                    caller(lua).map(|(source, line)| format!("{}:{line}: ", source.trim_start_matches('@')));
                Ok(Value::String(lua.create_string(place.unwrap_or_default() + text)?))
            })
        })
    }
}

impl Display for Failure {
    fn fmt(&self, to: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) | Self::Reply { text, .. } => to.write_str(text),
            Self::Stopped => to.write_str("the script was stopped"),
        }
    }
}

impl std::error::Error for Failure {}

impl From<mlua::Error> for Failure {
    fn from(error: mlua::Error) -> Self {
        Self::Text(short(&error))
    }
}

/// The innermost line of the script, and the name of its chunk.
pub(crate) fn place(lua: &Lua) -> Option<(String, usize)> {
    (1..PLACE_LEVELS_MAX).map_while(|level| lua.inspect_stack(level, line_of)).flatten().next()
}

/// The line that has called the function that runs, if the script did so itself: what of the sandbox lies between does
/// not count, but a function in C does.
fn caller(lua: &Lua) -> Option<(String, usize)> {
    (1..PLACE_LEVELS_MAX)
        .map_while(|level| {
            lua.inspect_stack(level, |frame| (frame.source().what != "C").then(|| line_of(frame)))?
        })
        .flatten()
        .next()
}

/// The line at which a function of the script is.
fn line_of(frame: &mlua::debug::Debug<'_>) -> Option<(String, usize)> {
    let source = frame.source().source?;
    let is_script = [SCRIPT, FUNCTION].contains(&&*source);
    is_script.then(|| Some((source.into_owned(), frame.current_line()?))).flatten()
}

/// What a function returns to Lua for `outcome`. A failure is raised as soon as the function has returned.
pub(crate) fn results(lua: &Lua, outcome: Result<impl IntoLuaMulti, Failure>) -> mlua::Result<MultiValue> {
    match outcome {
        Ok(values) => values.into_lua_multi(lua),
        Err(failure) => {
            Work::new().charge(500);
            // A stopped script executes no further instruction, so it never sees the nil.
            let error = failure.into_value(lua).unwrap_or(Value::Nil);
            Ok(MultiValue::from_vec(vec![error, Value::LightUserData(RAISE_MARKER)]))
        }
    }
}

/// The text of an error, without what `mlua` puts around it.
pub(crate) fn short(error: &mlua::Error) -> String {
    match error {
        mlua::Error::SyntaxError { message, .. } => lossy(message.as_bytes()),
        mlua::Error::RuntimeError(text) | mlua::Error::MemoryError(text) => {
            lossy(text.split("\nstack traceback:").next().unwrap_or_default().as_bytes())
        }
        mlua::Error::CallbackError { cause, .. } => short(cause),
        other => other.to_string(),
    }
}

/// Adds a function to `table`.
pub(crate) fn add<R: IntoLuaMulti>(
    lua: &Lua,
    table: &Table,
    name: &'static str,
    function: impl Fn(&Arguments<'_>) -> Result<R, Failure> + 'static,
) -> mlua::Result<()> {
    let native = lua.create_function(move |lua, values: MultiValue| {
        results(lua, function(&Arguments::new(lua, name, &values)))
    })?;
    table.raw_set(name, native)
}

/// What a function was called with. Positions count from 1, as in error texts.
pub(crate) struct Arguments<'a> {
    pub(crate) lua: &'a Lua,
    name: &'static str,
    pub(crate) values: &'a MultiValue,
}

impl<'a> Arguments<'a> {
    pub(crate) fn new(lua: &'a Lua, name: &'static str, values: &'a MultiValue) -> Self {
        Work::new().charge(ARGUMENT_WORK * (1 + values.len()));
        Self { lua, name, values }
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// `nil` if it was not given.
    pub(crate) fn get(&self, position: usize) -> &Value {
        self.values.get(position.wrapping_sub(1)).unwrap_or(&Value::Nil)
    }

    /// A text, or a number as one.
    pub(crate) fn text(&self, position: usize) -> Result<LuaString, Failure> {
        self.optional_text(position)?.ok_or_else(|| self.expected(position, "string"))
    }

    /// Like [`Arguments::text`], but `None` for a value of another type.
    pub(crate) fn optional_text(&self, position: usize) -> Result<Option<LuaString>, Failure> {
        match self.get(position) {
            Value::String(text) => Ok(Some(text.clone())),
            value => Ok(message_of(value).map(|digits| self.lua.create_string(digits)).transpose()?),
        }
    }

    /// A number, or a text that is one.
    pub(crate) fn number(&self, position: usize) -> Result<f64, Failure> {
        match self.get(position) {
            Value::Number(number) => Ok(*number),
            Value::Integer(number) => Ok(number::from_integer(*number)),
            value @ Value::String(_) => {
                Work::new().add(0)?;
                self.lua.coerce_number(value.clone())?.ok_or_else(|| self.expected(position, "number"))
            }
            _ => Err(self.expected(position, "number")),
        }
    }

    /// A number without its fraction, as `luaL_checkinteger` gives it.
    pub(crate) fn integer(&self, position: usize) -> Result<i64, Failure> {
        self.number(position).map(number::to_integer)
    }

    pub(crate) fn optional_integer(&self, position: usize, default: i64) -> Result<i64, Failure> {
        if self.get(position).is_nil() { Ok(default) } else { self.integer(position) }
    }

    /// Lua's error about an argument.
    pub(crate) fn wrong(&self, position: usize, what: &str) -> Failure {
        Failure::Text(format!("bad argument #{position} to '{}' ({what})", self.name))
    }

    fn expected(&self, position: usize, kind: &str) -> Failure {
        let given = self.values.get(position.wrapping_sub(1)).map_or("no value", kind_of);
        self.wrong(position, &format!("{kind} expected, got {given}"))
    }
}

/// What `type` answers.
pub(crate) fn kind_of(value: &Value) -> &'static str {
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

/// A string or a number as the text of an error.
pub(crate) fn message_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(lossy(&text.as_bytes())),
        Value::Integer(number) => Some(number::format(number::from_integer(*number), 14)),
        Value::Number(number) => Some(number::format(*number, 14)),
        _ => None,
    }
}

/// The first [`MESSAGE_BYTES_MAX`] of `bytes`.
pub(crate) fn truncated(bytes: &[u8]) -> &[u8] {
    let bytes = bytes.get(..MESSAGE_BYTES_MAX).unwrap_or(bytes);
    Work::new().charge(bytes.len());
    bytes
}

/// `bytes` as the text of an error: [`truncated`], with invalid UTF-8 replaced.
pub(crate) fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(truncated(bytes)).into_owned()
}
