//! Lua scripts and functions, as Redis 7 runs them: what is behind EVAL, EVALSHA and FCALL.
//!
//! An [`Interpreter`] runs one script at a time, on a stack of its own. So a script stops in the middle whenever it
//! calls a command, and goes on when it has the reply; a long one also stops from time to time, for others' sake. What
//! drives it is a loop around [`Running::resume`]. Nothing here waits, and nothing knows what a command does.
//!
//! ```
//! use gyre_protocol::{MemoryBudget, Reply};
//! use gyre_scripting::{Call, Code, Input, Interpreter, Source, Step};
//!
//! let interpreter = Interpreter::new("7.4.0", &MemoryBudget::new(640 << 20)).unwrap();
//! let mut call = Call::new(Code::Script(Source::new(*b"return redis.call('incr', KEYS[1]) + 1")));
//! call.keys = vec![b"counter".to_vec()];
//! let mut running = interpreter.begin(call);
//! let mut input = Input::GoOn;
//! let ended = loop {
//!     match running.resume(input) {
//!         Step::Call(words) => {
//!             assert_eq!(words, [b"incr".to_vec(), b"counter".to_vec()]);
//!             input = Input::Reply(Reply::Integer(41));
//!         }
//!         Step::Pause => input = Input::GoOn,
//!         Step::Done(ended) => break ended,
//!     }
//! };
//! assert_eq!(ended.result, Ok(Reply::Integer(42)));
//! let interpreter = ended.interpreter.expect("it can run the next script");
//! # drop(interpreter);
//! ```

mod bit;
mod chunks;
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
    Call, Code, Ended, Function, Input, Interpreter, Log, LogLevel, Running, StartError, Step,
};
pub use memory::MEMORY_BYTES_MAX;
pub use redis::ACL_CHECK;
pub use source::{Sha, Source, TEXT_BYTES_MAX, sha1hex};
