//! The code of an interpreter's *fiber*, which is a coroutine with its own native stack. The fiber starts
//! Lua, and then runs one script at a time until the interpreter is shut down.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use corosensei::Yielder;
use gyre_protocol::{MemoryBudget, Reply};
use mlua::chunk::ChunkMode;
use mlua::{Function as LuaFunction, Lua, LuaOptions, LuaString, StdLib, Table, Value};

use crate::chunk_cache::ChunkCache;
use crate::host;
use crate::interpreter::{FunctionInfo, ScriptCall, ScriptCode, ScriptLogLine};
use crate::memory::BufferReservation;
use crate::meter::{Meter, Work};
use crate::native::{NativeError, error_message, string_or_number_to_text};
use crate::run::RunState;
use crate::shebang::{self, ScriptFlags};
use crate::source::{ScriptSource, TEXT_BYTES_MAX};
use crate::to_lua::VALUE_BYTES;

/// Maximum heap size of an idle interpreter. If a script leaves a larger heap, a full garbage collection
/// runs.
const IDLE_HEAP_BYTES_MAX: usize = 4 << 20;
/// Maximum heap size after the full garbage collection that [`IDLE_HEAP_BYTES_MAX`] triggers. If the heap is
/// still larger, the interpreter is discarded, together with its compiled scripts.
const RETAINED_HEAP_BYTES_MAX: usize = 3 << 20;
/// The memory that is reserved for a script before it starts, in addition to the current heap size.
const INITIAL_RESERVATION_BYTES: usize = 128 << 10;
/// Maximum total size of the names and descriptions of a library's functions. The size is limited because
/// the server keeps these strings in memory after the library has been loaded.
const FUNCTION_INFO_BYTES_MAX: usize = 4 << 20;

/// The names under which code appears in error messages. Lua calls a unit of compiled code a *chunk*.
pub(crate) const SCRIPT_CHUNK_NAME: &str = "@user_script";
pub(crate) const FUNCTION_CHUNK_NAME: &str = "@user_function";

/// A message to the fiber from its *caller*, the `Interpreter` that resumes the fiber.
pub(crate) enum FiberInput {
    /// Starts a script.
    Call(Box<ScriptCall>),
    /// Starts the fiber, or resumes a paused script.
    Continue,
    /// The reply to [`FiberOutput::Command`].
    Reply(Reply),
    /// Stops the running script, with the given error message.
    Stop(String),
    /// Stops the running script, if any, and shuts the interpreter down.
    Shutdown,
}

/// A message from the fiber to the caller.
pub(crate) enum FiberOutput {
    /// Lua has started.
    Ready,
    /// The script has called a command with these arguments, and waits for the reply.
    Command(Vec<Vec<u8>>),
    /// The script has used up its time slice.
    Pause,
    Done(Box<FiberResult>),
}

impl FiberOutput {
    /// The result of resuming a fiber that has already exited.
    pub(crate) fn interpreter_failed() -> Self {
        Self::Done(Box::new(FiberResult::error("ERR the Lua interpreter has failed".to_string())))
    }
}

/// The outcome of one script execution.
pub(crate) struct FiberResult {
    pub(crate) result: Result<Reply, String>,
    pub(crate) functions: Vec<FunctionInfo>,
    pub(crate) logs: Vec<ScriptLogLine>,
    /// Whether the interpreter may run another script.
    pub(crate) is_reusable: bool,
}

impl FiberResult {
    pub(crate) fn error(text: String) -> Self {
        Self { result: Err(text), functions: Vec::new(), logs: Vec::new(), is_reusable: true }
    }
}

/// The fiber's entry point. Runs scripts until the interpreter is shut down. A panic is caught here, and ends
/// the interpreter.
pub(crate) fn fiber_main(
    yielder: &Yielder<FiberInput, FiberOutput>,
    version: &str,
    budget: &Arc<MemoryBudget>,
) {
    let result = catch_unwind(AssertUnwindSafe(|| serve(yielder, version, budget)));
    if let Ok(Err(error)) = result {
        yielder.suspend(FiberOutput::Done(Box::new(FiberResult::error(error.to_string()))));
    }
}

fn serve(
    yielder: &Yielder<FiberInput, FiberOutput>,
    version: &str,
    budget: &Arc<MemoryBudget>,
) -> mlua::Result<()> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
    Meter::install(&lua, yielder, budget, |meter| {
        let run = RunState::new(&lua, meter)?;
        lua.scope(|scope| {
            let host = host::functions(&lua, scope, &run, version)?;
            let sandbox = Sandbox::new(&lua, &run, &host)?;
            let mut input = meter.suspend(FiberOutput::Ready);
            while let FiberInput::Call(call) = input {
                let fiber_result = sandbox.run(&call);
                drop(call);
                input = meter.suspend(FiberOutput::Done(Box::new(fiber_result)));
            }
            Ok(())
        })
    })
}

/// Why a script failed to produce a reply.
enum ExecutionError {
    /// The text of the error reply.
    Message(String),
    /// The error value that the script raised.
    Raised(Value),
    /// A Lua API call failed outside of the script's own code.
    Lua(mlua::Error),
}

impl From<mlua::Error> for ExecutionError {
    fn from(error: mlua::Error) -> Self {
        Self::Lua(error)
    }
}

impl From<NativeError> for ExecutionError {
    fn from(error: NativeError) -> Self {
        Self::Message(format!("ERR {error}"))
    }
}

/// A Lua state with the sandbox installed.
struct Sandbox<'a> {
    lua: &'a Lua,
    run: &'a RunState<'a>,
    chunk_cache: ChunkCache,
    /// The compiled scripts, at the indexes that `chunk_cache` assigns.
    compiled_code: Table,
    run_script: LuaFunction,
    load_library: LuaFunction,
    run_function: LuaFunction,
    /// Drops the references to the last script's values.
    reset: LuaFunction,
    /// The environment (table of globals) in which function libraries run.
    library_globals: Table,
}

impl<'a> Sandbox<'a> {
    fn new(lua: &'a Lua, run: &'a RunState<'a>, host: &Table) -> mlua::Result<Self> {
        let load_builtin = |name: &str, text: &str| {
            lua.load(text).set_name(format!("={name}")).set_mode(ChunkMode::Text).into_function()
        };
        load_builtin("strings", include_str!("lua/strings.lua"))?.call::<()>(host)?;
        let sandbox: Table = load_builtin("sandbox", include_str!("lua/sandbox.lua"))?.call(host)?;
        // All code compiled from now on uses the sandbox's globals.
        lua.set_globals(sandbox.raw_get("globals")?)?;
        Ok(Self {
            lua,
            run,
            chunk_cache: ChunkCache::default(),
            compiled_code: lua.create_table()?,
            run_script: sandbox.raw_get("run_script")?,
            load_library: sandbox.raw_get("load_library")?,
            run_function: sandbox.raw_get("run_function")?,
            reset: sandbox.raw_get("reset")?,
            library_globals: sandbox.raw_get("library_globals")?,
        })
    }

    fn run(&self, call: &ScriptCall) -> FiberResult {
        let (mut functions, mut reservation) = (Vec::new(), BufferReservation::default());
        self.run.begin(call);
        let outcome = self.execute(call, &mut functions, &mut reservation);
        let name = || match &call.code {
            ScriptCode::Script(source) | ScriptCode::CompileOnly(source) => source.sha().to_string(),
            ScriptCode::Library(_) => String::new(),
            ScriptCode::Function { name, .. } => name.clone(),
        };
        let result = outcome.map_err(|error| match error {
            ExecutionError::Message(text) => text,
            ExecutionError::Raised(error_value) => Self::format_raised_error(&error_value, &name()),
            ExecutionError::Lua(error) => {
                format!("ERR Error running script {}, {}", name(), error_message(&error))
            }
        });
        // Collect garbage before `Meter::end` lifts the script's time and memory limits. That way a long
        // garbage collection pauses regularly to let other requests run, and the heap counts against the
        // memory budget until the garbage has been freed.
        let is_reusable = self.collect_garbage_for_reuse() && !self.run.meter.is_out_of_memory();
        let result = self.run.meter.end().map_or(result, Err);
        FiberResult { result, functions, logs: self.run.take_logs(), is_reusable }
    }

    /// Compiles and runs `call`. The reply's memory is charged to `reservation`. If `call` loads a library,
    /// the functions that the library registers are stored in `functions`.
    fn execute(
        &self,
        call: &ScriptCall,
        functions: &mut Vec<FunctionInfo>,
        reservation: &mut BufferReservation,
    ) -> Result<Reply, ExecutionError> {
        let meter = self.run.meter;
        if meter.try_reserve_heap(INITIAL_RESERVATION_BYTES).is_err() {
            // The node's memory budget is exhausted. The first 512 KiB of the heap do not count against the
            // budget, so a small script can still run if the memory of earlier scripts is freed first.
            self.chunk_cache.clear();
            self.compiled_code.clear()?;
            self.collect_garbage()?;
        }
        let code = match &call.code {
            ScriptCode::Script(source) | ScriptCode::CompileOnly(source) => {
                self.compiled_code(source, false)?
            }
            ScriptCode::Library(source) | ScriptCode::Function { library: source, .. } => {
                self.compiled_code(source, true)?
            }
        };
        if let ScriptCode::CompileOnly(_) = &call.code {
            return Ok(Reply::Ok);
        }
        let argument_bytes =
            call.keys.iter().chain(&call.arguments).map(|text| VALUE_BYTES + text.len()).sum();
        let (keys, arguments) = meter.with_reserved_heap(argument_bytes, || {
            Ok((self.string_table(&call.keys)?, self.string_table(&call.arguments)?))
        })?;
        let (is_ok, value): (bool, Value) = meter.run_protected(|| match &call.code {
            ScriptCode::Library(_) => self.load_library.call(code),
            ScriptCode::Function { name, .. } => {
                self.run_function.call((code, name.as_str(), keys, arguments))
            }
            ScriptCode::Script(_) | ScriptCode::CompileOnly(_) => {
                self.run_script.call((code, keys, arguments))
            }
        })?;
        if !is_ok {
            return Err(ExecutionError::Raised(value));
        }
        if let (ScriptCode::Library(_), Value::Table(functions_by_name)) = (&call.code, &value) {
            *functions = registered_functions(functions_by_name)?;
            return match functions.is_empty() {
                true => Err(ExecutionError::Message("ERR No functions registered".to_string())),
                false => Ok(Reply::Ok),
            };
        }
        Ok(self.run.field_names.to_reply(value, self.run.resp(), reservation)?)
    }

    /// Returns the compiled script or library from the cache, or compiles it.
    fn compiled_code(&self, source: &ScriptSource, is_library: bool) -> Result<LuaFunction, ExecutionError> {
        let key = (source.sha(), is_library);
        if let Some(index) = self.chunk_cache.get(key) {
            return Ok(self.compiled_code.raw_get(index)?);
        }
        let (name, code_kind, code) = match is_library {
            true => (
                FUNCTION_CHUNK_NAME,
                "function",
                shebang::parse_library(source.text()).map(|library| library.code),
            ),
            false => (
                SCRIPT_CHUNK_NAME,
                "script (new function)",
                shebang::parse_script(source.text()).map(|script| script.code),
            ),
        };
        let code = code.map_err(|text| ExecutionError::Message(format!("ERR {text}")))?;
        let function = self.run.meter.run_protected(|| compile(self.lua, name, code));
        let function = function
            .map_err(|text| ExecutionError::Message(format!("ERR Error compiling {code_kind}: {text}")))?;
        if is_library {
            function.set_environment(self.library_globals.clone())?;
        }
        if let Some((index, evicted)) = self.chunk_cache.insert(key, source.text().len()) {
            evicted.into_iter().try_for_each(|index| self.compiled_code.raw_set(index, Value::Nil))?;
            self.compiled_code.raw_set(index, &function)?;
        }
        Ok(function)
    }

    fn string_table(&self, strings: &[Vec<u8>]) -> Result<Table, NativeError> {
        let table = self.lua.create_table_with_capacity(strings.len(), 0)?;
        for (index, text) in strings.iter().enumerate() {
            Work::new().charge_and_check(10)?;
            table.raw_set(index + 1, self.lua.create_string(text)?)?;
        }
        Ok(table)
    }

    /// Formats the error reply for an error that the script raised. `error_value` is the value that the
    /// sandbox's error handler returned. `name` is the script's SHA-1 or the function's name, and is empty
    /// while a library is being loaded.
    fn format_raised_error(error_value: &Value, name: &str) -> String {
        let Value::Table(error_value) = error_value else {
            let text =
                string_or_number_to_text(error_value).unwrap_or_else(|| "execution failure".to_string());
            return match name.is_empty() {
                true => format!("ERR Error registering functions: ERR {text}"),
                false => format!("ERR Error running script {name}, {text}"),
            };
        };
        // Use raw access, because a metamethod would run script code without time or memory limits.
        let field = |field: &str| {
            error_value.raw_get::<Value>(field).ok().and_then(|value| string_or_number_to_text(&value))
        };
        let text = field("err").unwrap_or_else(|| "ERR unknown error".to_string());
        match (field("source"), field("line")) {
            _ if name.is_empty() => format!("ERR Error registering functions: {text}"),
            (Some(source), Some(line)) => format!("{text} script: {name}, on {source}:{line}."),
            _ => text,
        }
    }

    /// Collects garbage if the heap is large. Returns whether the interpreter is small enough to reuse.
    fn collect_garbage_for_reuse(&self) -> bool {
        self.lua.used_memory() <= IDLE_HEAP_BYTES_MAX
            || self.collect_garbage().is_ok() && self.lua.used_memory() <= RETAINED_HEAP_BYTES_MAX
    }

    /// Collects garbage until the heap stops shrinking noticeably. One cycle is not enough, because each
    /// cycle at most halves the size of Lua's table of interned strings, and of Lua's scratch buffer.
    fn collect_garbage(&self) -> mlua::Result<()> {
        self.reset.call::<()>(())?;
        loop {
            let heap_bytes_before = self.lua.used_memory();
            self.lua.gc_collect()?;
            if self.lua.used_memory() >= heap_bytes_before - heap_bytes_before / 8 {
                return Ok(());
            }
        }
    }
}

/// Compiles Lua source code. Rejects bytecode.
pub(crate) fn compile(lua: &Lua, name: &'static str, code: &[u8]) -> Result<LuaFunction, String> {
    if code.len() > TEXT_BYTES_MAX {
        return Err("script too large".to_string());
    }
    if code.first() == Some(&0x1b) {
        return Err("attempt to load a binary chunk".to_string());
    }
    // Gyre's patched Lua lexer does not count the time that it spends on whitespace and comments. To make up
    // for that, count one unit of work for each byte of the source here. This pauses the script if its time
    // slice is used up.
    Work::new().charge(code.len());
    lua.load(code)
        .set_name(name)
        .set_mode(ChunkMode::Text)
        .into_function()
        .map_err(|error| error_message(&error))
}

fn registered_functions(functions_by_name: &Table) -> Result<Vec<FunctionInfo>, NativeError> {
    let (mut functions, mut bytes) = (Vec::new(), 0);
    for pair in functions_by_name.pairs::<LuaString, Table>() {
        Work::new().charge_and_check(200)?;
        let (name, function) = pair?;
        let description: Option<LuaString> = function.raw_get("description")?;
        bytes += size_of::<FunctionInfo>() + name.as_bytes().len();
        bytes += description.as_ref().map_or(0, |text| text.as_bytes().len());
        if bytes > FUNCTION_INFO_BYTES_MAX {
            return Err(NativeError::new(format!(
                "the names and descriptions of a library's functions exceed {FUNCTION_INFO_BYTES_MAX} bytes; split the library"
            )));
        }
        let flags: Table = function.raw_get("flags")?;
        functions.push(FunctionInfo {
            name: name.to_string_lossy(),
            description: description.map(|text| text.to_string_lossy()),
            flags: flags
                .pairs::<String, bool>()
                .filter_map(|pair| ScriptFlags::from_name(&pair.ok()?.0))
                .collect(),
        });
    }
    functions.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(functions)
}
