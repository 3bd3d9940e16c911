//! The public API: interpreters, running scripts, and the messages that the caller exchanges with them.

use std::fmt;
use std::io;
use std::mem;
use std::sync::Arc;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};
use gyre_protocol::{MemoryBudget, Reply};

use crate::fiber::{self, Finished, Given, Taken};
use crate::source::Source;

/// Stack size of an interpreter. Lua nests at most 200 C calls, and the one with the largest frame
/// (`string.gsub`) takes 9 KiB. Only the pages that are touched use memory.
const STACK_BYTES: usize = 8 << 20;

/// One invocation of a script.
///
/// A script's behavior depends only on these fields and on the replies that it receives, so it can be retried
/// from the start.
#[derive(Clone, Debug)]
pub struct Call {
    pub code: Code,
    pub keys: Vec<Vec<u8>>,
    pub arguments: Vec<Vec<u8>>,
    /// The initial value of `os.clock`, in milliseconds.
    pub now_ms: u64,
    /// The seed of `math.random`.
    pub seed: u64,
}

impl Call {
    /// A call of `code` without keys and arguments.
    pub fn new(code: Code) -> Self {
        Self { code, keys: Vec::new(), arguments: Vec::new(), now_ms: 0, seed: 0 }
    }
}

/// The code to run.
#[derive(Clone, Debug)]
pub enum Code {
    /// A script.
    Script(Source),
    /// A script that is only compiled: the result is `OK`.
    Check(Source),
    /// A library, which is loaded to list [its functions](ScriptOutput::functions).
    Library(Source),
    /// A function of a library. The library's code runs again before each call, so no variable keeps its
    /// value between calls.
    Function { library: Source, name: String },
}

/// A function that a library has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    pub name: String,
    pub description: Option<String>,
    pub flags: crate::shebang::Flags,
}

/// The input with which a script is resumed.
#[derive(Debug)]
pub enum Input {
    /// Starts the script, or resumes it after [`ScriptStep::Pause`].
    GoOn,
    /// The reply to [`ScriptStep::Command`].
    Reply(Reply),
    /// Stops the script with this error, which it cannot catch. The script runs no further instruction and
    /// calls no command. The next step is [`ScriptStep::Done`], unless a large heap must be freed first,
    /// which takes more [`ScriptStep::Pause`] steps.
    Stop(String),
}

/// Why a script has returned control to the caller.
#[derive(Debug)]
pub enum Step {
    /// The script calls this command, and waits for [`ScriptInput::Reply`].
    Call(Vec<Vec<u8>>),
    /// The script has used up its time slice of about a millisecond.
    Pause,
    Done(Box<Ended>),
}

/// The outcome of a finished script.
#[derive(Debug)]
pub struct Ended {
    /// The interpreter, ready for the next call. `None` if it must not be reused, for example after running
    /// out of memory.
    pub interpreter: Option<Interpreter>,
    /// The script's return value, or the error that ended it. An error of either kind begins with its code
    /// (`ERR …`).
    pub result: Result<Reply, String>,
    /// The functions that a [library](ScriptCode::Library) has registered, sorted by name.
    pub functions: Vec<Function>,
    /// The first thousand lines that the script passed to `redis.log`.
    pub logs: Vec<Log>,
}

/// A line that a script passed to `redis.log`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Log {
    pub level: LogLevel,
    pub text: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Debug,
    Verbose,
    Notice,
    Warning,
}

/// An interpreter could not be created.
#[derive(Debug)]
#[non_exhaustive]
pub enum StartError {
    /// Its stack could not be allocated.
    Stack(io::Error),
    /// The Lua state could not be initialized.
    Lua(String),
}

impl fmt::Display for StartError {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stack(error) => write!(to, "cannot allocate the stack of a Lua interpreter: {error}"),
            Self::Lua(text) => write!(to, "cannot initialize a Lua interpreter: {text}"),
        }
    }
}

impl std::error::Error for StartError {}

/// A Lua state that runs on its own stack, as a coroutine. It cannot move to another thread.
pub struct Interpreter {
    fiber: Coroutine<Given, Taken, ()>,
}

impl Interpreter {
    /// Creates an interpreter whose scripts see `version` as `redis.REDIS_VERSION`.
    ///
    /// A running script's memory counts against `budget`, except for the first 512 KiB, and the script ends
    /// with an error if the budget is exhausted. An idle interpreter uses none of the budget, and its heap is
    /// at most 4 MiB.
    pub fn new(version: &str, budget: &Arc<MemoryBudget>) -> Result<Self, StartError> {
        let stack = DefaultStack::new(STACK_BYTES).map_err(StartError::Stack)?;
        let (version, budget) = (version.to_string(), Arc::clone(budget));
        let fiber = Coroutine::with_stack(stack, move |yielder, _| fiber::live(yielder, &version, &budget));
        let mut interpreter = Self { fiber };
        match interpreter.resume(Given::GoOn) {
            Taken::Ready => Ok(interpreter),
            Taken::Done(finished) => Err(StartError::Lua(finished.result.err().unwrap_or_default())),
            _ => Err(StartError::Lua("unexpected message from the interpreter during startup".to_string())),
        }
    }

    /// Prepares `call`. It starts with the first [`ScriptExecution::resume`].
    pub fn begin(self, call: Call) -> Running {
        Running(State::Prepared(self, Box::new(call)))
    }

    fn resume(&mut self, given: Given) -> Taken {
        if self.fiber.done() {
            return Taken::broken();
        }
        match self.fiber.resume(given) {
            CoroutineResult::Yield(taken) => taken,
            CoroutineResult::Return(()) => Taken::broken(),
        }
    }
}

impl fmt::Debug for Interpreter {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.debug_struct("Interpreter").finish_non_exhaustive()
    }
}

impl Drop for Interpreter {
    /// Resumes the fiber until it exits normally. Its stack must not be unwound by force, because it holds
    /// Lua's C frames.
    fn drop(&mut self) {
        while !self.fiber.done() {
            let _ = self.fiber.resume(Given::End);
        }
    }
}

/// A script in progress. It may be dropped at any time, but that frees its heap without pausing, which blocks
/// for up to half a second. [`ScriptInput::Stop`] does not block.
#[derive(Debug)]
pub struct Running(State);

#[derive(Debug)]
enum State {
    Prepared(Interpreter, Box<Call>),
    Begun(Interpreter),
    Ended,
}

impl Running {
    /// Runs the script until its next step.
    ///
    /// If called again after [`ScriptStep::Done`], it returns an error result.
    pub fn resume(&mut self, input: Input) -> Step {
        let (mut interpreter, given) = match (mem::replace(&mut self.0, State::Ended), input) {
            (State::Prepared(interpreter, _), Input::Stop(text)) => {
                return done(Some(interpreter), Finished::error(text));
            }
            (State::Prepared(interpreter, call), _) => (interpreter, Given::Call(call)),
            (State::Begun(interpreter), Input::GoOn) => (interpreter, Given::GoOn),
            (State::Begun(interpreter), Input::Reply(reply)) => (interpreter, Given::Reply(reply)),
            (State::Begun(interpreter), Input::Stop(text)) => (interpreter, Given::Stop(text)),
            (State::Ended, _) => return done(None, Finished::error("ERR the script has already finished".to_string())),
        };
        let step = match interpreter.resume(given) {
            Taken::Call(words) => Step::Call(words),
            Taken::Pause | Taken::Ready => Step::Pause,
            Taken::Done(finished) => {
                let is_usable = finished.is_usable && !interpreter.fiber.done();
                return done(is_usable.then_some(interpreter), *finished);
            }
        };
        self.0 = State::Begun(interpreter);
        step
    }
}

fn done(interpreter: Option<Interpreter>, finished: Finished) -> Step {
    let Finished { result, functions, logs, .. } = finished;
    Step::Done(Box::new(Ended { interpreter, result, functions, logs }))
}
