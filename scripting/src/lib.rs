//! Lua scripts and functions, compatible with Redis 7: the runtime for `EVAL`, `EVALSHA` and `FCALL`.
//!
//! An [`Interpreter`] is a coroutine with its own native stack, and runs one script at a time. A script is
//! suspended whenever it calls a command, and is resumed with the reply. A long-running script also pauses
//! periodically, so that other requests can run. The caller drives a script by calling
//! [`ScriptExecution::resume`] in a loop. This crate never blocks, and executes no commands itself.
//!
//! ```
//! use gyre_protocol::{MemoryBudget, Reply};
//! use gyre_scripting::{Interpreter, ScriptCall, ScriptCode, ScriptInput, ScriptSource, ScriptStep};
//!
//! let interpreter = Interpreter::new("7.4.0", &MemoryBudget::new(640 << 20)).unwrap();
//! let source = ScriptSource::new(*b"return redis.call('incr', KEYS[1]) + 1");
//! let mut call = ScriptCall::new(ScriptCode::Script(source));
//! call.keys = vec![b"counter".to_vec()];
//! let mut execution = interpreter.begin(call);
//! let mut input = ScriptInput::Continue;
//! let output = loop {
//!     match execution.resume(input) {
//!         ScriptStep::Command(command) => {
//!             assert_eq!(command, [b"incr".to_vec(), b"counter".to_vec()]);
//!             input = ScriptInput::Reply(Reply::Integer(41));
//!         }
//!         ScriptStep::Pause => input = ScriptInput::Continue,
//!         ScriptStep::Done(output) => break output,
//!     }
//! };
//! assert_eq!(output.result, Ok(Reply::Integer(42)));
//! let interpreter = output.interpreter.expect("the interpreter is reusable");
//! # drop(interpreter);
//! ```

mod bit;
mod chunk_cache;
mod fiber;
mod from_lua;
mod host;
mod interpreter;
mod json;
mod memory;
mod meter;
mod msgpack;
mod native;
mod number;
mod pattern;
mod random;
mod redis;
mod run;
mod source;
mod structs;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod to_lua;

pub mod shebang;

pub use interpreter::{
    FunctionInfo, Interpreter, InterpreterStartError, ScriptCall, ScriptCode, ScriptExecution, ScriptInput,
    ScriptLogLevel, ScriptLogLine, ScriptOutput, ScriptStep,
};
pub use memory::MEMORY_BYTES_MAX;
pub use redis::ACL_CHECK_COMMAND;
pub use source::{ScriptSource, Sha, TEXT_BYTES_MAX, sha1hex};
