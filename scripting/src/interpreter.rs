//! What the caller sees: an interpreter, a script that runs, and the steps between.

use std::fmt;
use std::io;
use std::mem;
use std::sync::Arc;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};
use gyre_protocol::{MemoryBudget, Reply};

use crate::fiber::{self, Finished, Given, Taken};
use crate::source::Source;

/// The stack of an interpreter. Lua nests 200 calls of functions in C at most, and the greediest of them (`string.gsub`)
/// takes 9 KiB. Only what is touched is memory.
const STACK_BYTES: usize = 8 << 20;

/// One call of a script.
///
/// A script depends on nothing but this and the replies it gets, so it can be run again from the start.
#[derive(Clone, Debug)]
pub struct Call {
    pub code: Code,
    pub keys: Vec<Vec<u8>>,
    pub arguments: Vec<Vec<u8>>,
    /// What `os.clock` begins with.
    pub now_ms: u64,
    /// What `math.random` begins with.
    pub seed: u64,
}

impl Call {
    /// A call of `code` without keys and arguments.
    pub fn new(code: Code) -> Self {
        Self { code, keys: Vec::new(), arguments: Vec::new(), now_ms: 0, seed: 0 }
    }
}

/// What is to run.
#[derive(Clone, Debug)]
pub enum Code {
    /// A script.
    Script(Source),
    /// A script that is only compiled: the result is `OK`.
    Check(Source),
    /// The code of a library, to learn [its functions](Ended::functions).
    Library(Source),
    /// A function of a library. The library's code runs before it every time, so that no variable of its outlives the
    /// call.
    Function { library: Source, name: String },
}

/// A function that a library has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    pub name: String,
    pub description: Option<String>,
    pub flags: crate::shebang::Flags,
}

/// What a script goes on with.
#[derive(Debug)]
pub enum Input {
    /// At the start and after [`Step::Pause`].
    GoOn,
    /// After [`Step::Call`].
    Reply(Reply),
    /// Ends the script with this error, whatever it does. The script runs no further instruction and calls no command.
    /// The next step is [`Step::Done`], unless a large heap must be freed first: that takes more [`Step::Pause`]s.
    Stop(String),
}

/// Where a script has stopped.
#[derive(Debug)]
pub enum Step {
    /// It calls a command, and waits for [`Input::Reply`].
    Call(Vec<Vec<u8>>),
    /// It has run for about a millisecond.
    Pause,
    Done(Box<Ended>),
}

/// What is left of a call.
#[derive(Debug)]
pub struct Ended {
    /// Ready for the next call; `None` if it should not be used again, as after a lack of memory.
    pub interpreter: Option<Interpreter>,
    /// What the script returns, or the error that ended it. Both begin with a code (`ERR …`) if they are errors.
    pub result: Result<Reply, String>,
    /// What a [library](Code::Library) has registered, by name.
    pub functions: Vec<Function>,
    /// What the script gave to `redis.log`, the first thousand lines.
    pub logs: Vec<Log>,
}

/// A line for the log.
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

/// No interpreter could be made.
#[derive(Debug)]
#[non_exhaustive]
pub enum StartError {
    /// There is no memory for its stack.
    Stack(io::Error),
    /// Lua did not start.
    Lua(String),
}

impl fmt::Display for StartError {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stack(error) => write!(to, "no stack for Lua: {error}"),
            Self::Lua(text) => write!(to, "Lua did not start: {text}"),
        }
    }
}

impl std::error::Error for StartError {}

/// One Lua state on a stack of its own. It stays on the thread that made it.
pub struct Interpreter {
    fiber: Coroutine<Given, Taken, ()>,
}

impl Interpreter {
    /// An interpreter whose scripts see `version` as `redis.REDIS_VERSION`.
    ///
    /// A running script draws its memory from `budget`, except for the first 512 KiB, and ends with an error if the
    /// budget is exhausted. An idle interpreter draws nothing, and its heap is at most 4 MiB.
    pub fn new(version: &str, budget: &Arc<MemoryBudget>) -> Result<Self, StartError> {
        let stack = DefaultStack::new(STACK_BYTES).map_err(StartError::Stack)?;
        let (version, budget) = (version.to_string(), Arc::clone(budget));
        let fiber = Coroutine::with_stack(stack, move |yielder, _| fiber::live(yielder, &version, &budget));
        let mut interpreter = Self { fiber };
        match interpreter.resume(Given::GoOn) {
            Taken::Ready => Ok(interpreter),
            Taken::Done(finished) => Err(StartError::Lua(finished.result.err().unwrap_or_default())),
            _ => Err(StartError::Lua("out of step".to_string())),
        }
    }

    /// Prepares `call`. It starts with the first [`Running::resume`].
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
    /// Lets everything on the interpreter's stack end as it would by itself. The stack is never unwound from outside, as
    /// there are frames of Lua on it.
    fn drop(&mut self) {
        while !self.fiber.done() {
            let _ = self.fiber.resume(Given::End);
        }
    }
}

/// A script that has not ended yet. May be dropped at any time, but that frees its heap without a pause, which takes
/// up to half a second. [`Input::Stop`] does not block.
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
    /// After [`Step::Done`] there is nothing to resume: this then gives an error as the result.
    pub fn resume(&mut self, input: Input) -> Step {
        let (mut interpreter, given) = match (mem::replace(&mut self.0, State::Ended), input) {
            (State::Prepared(interpreter, _), Input::Stop(text)) => {
                return done(Some(interpreter), Finished::error(text));
            }
            (State::Prepared(interpreter, call), _) => (interpreter, Given::Call(call)),
            (State::Begun(interpreter), Input::GoOn) => (interpreter, Given::GoOn),
            (State::Begun(interpreter), Input::Reply(reply)) => (interpreter, Given::Reply(reply)),
            (State::Begun(interpreter), Input::Stop(text)) => (interpreter, Given::Stop(text)),
            (State::Ended, _) => return done(None, Finished::error("ERR the script has ended".to_string())),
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
