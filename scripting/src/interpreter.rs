//! The public API: interpreters, scripts in progress, and the messages that the caller exchanges with a
//! script.

use std::fmt;
use std::io;
use std::mem;
use std::sync::Arc;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};
use gyre_protocol::{MemoryBudget, Reply};

use crate::fiber::{self, FiberInput, FiberOutput, FiberResult};
use crate::source::ScriptSource;

/// Stack size of an interpreter. Lua nests at most 200 C calls, and the largest stack frame of such a call
/// (that of `string.gsub`) takes 9 KiB. A page of the stack uses memory only once it has been touched.
const STACK_BYTES: usize = 8 << 20;

/// One invocation of a script.
///
/// A script's behavior depends only on these fields and on the replies that it receives, so the script can be
/// retried from the start.
#[derive(Clone, Debug)]
pub struct ScriptCall {
    pub code: ScriptCode,
    pub keys: Vec<Vec<u8>>,
    pub arguments: Vec<Vec<u8>>,
    /// The initial value of `os.clock`, in milliseconds.
    pub now_ms: u64,
    /// The seed of `math.random`.
    pub seed: u64,
}

impl ScriptCall {
    /// A call of `code` with no keys and no arguments.
    pub fn new(code: ScriptCode) -> Self {
        Self { code, keys: Vec::new(), arguments: Vec::new(), now_ms: 0, seed: 0 }
    }
}

/// The code to run.
#[derive(Clone, Debug)]
pub enum ScriptCode {
    /// A script to run, as for `EVAL`.
    Script(ScriptSource),
    /// A script that is compiled but not run. If it compiles, the result is `OK`.
    CompileOnly(ScriptSource),
    /// A function library (`FUNCTION LOAD`), whose code is run to find out which functions it registers.
    /// Those functions are returned in [`ScriptOutput::functions`].
    Library(ScriptSource),
    /// A function of a library. The library's code runs again before each call, so no variable keeps its
    /// value between calls.
    Function { library: ScriptSource, name: String },
}

/// A function that a library has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionInfo {
    pub name: String,
    pub description: Option<String>,
    pub flags: crate::shebang::ScriptFlags,
}

/// The input with which a script is resumed.
#[derive(Debug)]
pub enum ScriptInput {
    /// Starts the script, or resumes it after [`ScriptStep::Pause`].
    Continue,
    /// The reply to [`ScriptStep::Command`].
    Reply(Reply),
    /// Stops the script with this error message. The script cannot catch the error, runs no further
    /// instruction, and calls no further command. [`ScriptExecution::resume`] then normally returns
    /// [`ScriptStep::Done`]. If the script's heap is large, `resume` keeps returning [`ScriptStep::Pause`]
    /// until that heap has been freed.
    Stop(String),
}

/// Why a script has returned control to the caller.
#[derive(Debug)]
pub enum ScriptStep {
    /// The script calls this command, and waits for [`ScriptInput::Reply`].
    Command(Vec<Vec<u8>>),
    /// The script has used up its time slice of about a millisecond.
    Pause,
    Done(Box<ScriptOutput>),
}

/// The outcome of a finished script.
#[derive(Debug)]
pub struct ScriptOutput {
    /// The interpreter, ready for the next call. `None` if it must not be reused, for example because the
    /// script has run out of memory.
    pub interpreter: Option<Interpreter>,
    /// The script's return value, or the error that ended it. The text of an `Err` begins with an error code
    /// (`ERR …`), as does the text of a [`Reply::Error`] that the script returns.
    pub result: Result<Reply, String>,
    /// The functions that a [library](ScriptCode::Library) has registered, sorted by name.
    pub functions: Vec<FunctionInfo>,
    /// The first 1,000 lines that the script passed to `redis.log`.
    pub logs: Vec<ScriptLogLine>,
}

/// A line that a script passed to `redis.log`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptLogLine {
    pub level: ScriptLogLevel,
    pub text: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptLogLevel {
    Debug,
    Verbose,
    Notice,
    Warning,
}

/// An interpreter could not be created.
#[derive(Debug)]
#[non_exhaustive]
pub enum InterpreterStartError {
    /// The interpreter's stack could not be allocated.
    Stack(io::Error),
    /// The Lua state could not be initialized.
    Lua(String),
}

impl fmt::Display for InterpreterStartError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stack(error) => {
                write!(formatter, "cannot allocate the stack of a Lua interpreter: {error}")
            }
            Self::Lua(text) => write!(formatter, "cannot initialize a Lua interpreter: {text}"),
        }
    }
}

impl std::error::Error for InterpreterStartError {}

/// A Lua state that runs on its own stack, as a coroutine. It cannot move to another thread.
pub struct Interpreter {
    fiber: Coroutine<FiberInput, FiberOutput, ()>,
}

impl Interpreter {
    /// Creates an interpreter in which `redis.REDIS_VERSION` has the value `version`.
    ///
    /// A running script's memory counts against `budget`, except for the first 512 KiB, and the script ends
    /// with an error if the budget is exhausted. An idle interpreter uses none of the budget, and its heap is
    /// at most 4 MiB.
    pub fn new(version: &str, budget: &Arc<MemoryBudget>) -> Result<Self, InterpreterStartError> {
        let stack = DefaultStack::new(STACK_BYTES).map_err(InterpreterStartError::Stack)?;
        let (version, budget) = (version.to_string(), Arc::clone(budget));
        let fiber =
            Coroutine::with_stack(stack, move |yielder, _| fiber::fiber_main(yielder, &version, &budget));
        let mut interpreter = Self { fiber };
        match interpreter.resume(FiberInput::Continue) {
            FiberOutput::Ready => Ok(interpreter),
            FiberOutput::Done(fiber_result) => {
                Err(InterpreterStartError::Lua(fiber_result.result.err().unwrap_or_default()))
            }
            _ => Err(InterpreterStartError::Lua(
                "unexpected message from the interpreter during startup".to_string(),
            )),
        }
    }

    /// Prepares `call`. The script starts running at the first [`ScriptExecution::resume`].
    pub fn begin(self, call: ScriptCall) -> ScriptExecution {
        ScriptExecution(State::Prepared(self, Box::new(call)))
    }

    fn resume(&mut self, fiber_input: FiberInput) -> FiberOutput {
        if self.fiber.done() {
            return FiberOutput::interpreter_failed();
        }
        match self.fiber.resume(fiber_input) {
            CoroutineResult::Yield(fiber_output) => fiber_output,
            CoroutineResult::Return(()) => FiberOutput::interpreter_failed(),
        }
    }
}

impl fmt::Debug for Interpreter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Interpreter").finish_non_exhaustive()
    }
}

impl Drop for Interpreter {
    /// Resumes the interpreter's coroutine (its *fiber*) until it exits normally. Dropping a suspended
    /// coroutine would unwind its stack, which is unsafe here, because the stack holds frames of Lua's C
    /// code.
    fn drop(&mut self) {
        while !self.fiber.done() {
            let _ = self.fiber.resume(FiberInput::Shutdown);
        }
    }
}

/// A script in progress. It may be dropped at any time, but dropping frees its Lua heap all at once, which
/// blocks the thread for up to half a second. To avoid blocking, end the script with [`ScriptInput::Stop`],
/// which frees the heap gradually, over several calls to [`ScriptExecution::resume`].
#[derive(Debug)]
pub struct ScriptExecution(State);

#[derive(Debug)]
enum State {
    Prepared(Interpreter, Box<ScriptCall>),
    Started(Interpreter),
    Finished,
}

impl ScriptExecution {
    /// Runs the script until it calls a command, pauses or ends.
    ///
    /// After [`ScriptStep::Done`], any further call returns another `Done` whose result is an error.
    pub fn resume(&mut self, input: ScriptInput) -> ScriptStep {
        let (mut interpreter, fiber_input) = match (mem::replace(&mut self.0, State::Finished), input) {
            (State::Prepared(interpreter, _), ScriptInput::Stop(text)) => {
                return done_step(Some(interpreter), FiberResult::error(text));
            }
            (State::Prepared(interpreter, call), _) => (interpreter, FiberInput::Call(call)),
            (State::Started(interpreter), ScriptInput::Continue) => (interpreter, FiberInput::Continue),
            (State::Started(interpreter), ScriptInput::Reply(reply)) => {
                (interpreter, FiberInput::Reply(reply))
            }
            (State::Started(interpreter), ScriptInput::Stop(text)) => (interpreter, FiberInput::Stop(text)),
            (State::Finished, _) => {
                return done_step(
                    None,
                    FiberResult::error("ERR the script has already finished".to_string()),
                );
            }
        };
        let step = match interpreter.resume(fiber_input) {
            FiberOutput::Command(command) => ScriptStep::Command(command),
            FiberOutput::Pause | FiberOutput::Ready => ScriptStep::Pause,
            FiberOutput::Done(fiber_result) => {
                let is_reusable = fiber_result.is_reusable && !interpreter.fiber.done();
                return done_step(is_reusable.then_some(interpreter), *fiber_result);
            }
        };
        self.0 = State::Started(interpreter);
        step
    }
}

fn done_step(interpreter: Option<Interpreter>, fiber_result: FiberResult) -> ScriptStep {
    let FiberResult { result, functions, logs, .. } = fiber_result;
    ScriptStep::Done(Box::new(ScriptOutput { interpreter, result, functions, logs }))
}
