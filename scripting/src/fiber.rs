//! The code that runs on an interpreter's own stack (its *fiber*). It starts Lua, and runs one script at a
//! time until it is shut down.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use corosensei::Yielder;
use gyre_protocol::{MemoryBudget, Reply};
use mlua::chunk::ChunkMode;
use mlua::{Function as LuaFunction, Lua, LuaOptions, LuaString, StdLib, Table, Value};

use crate::chunks::Chunks;
use crate::host;
use crate::interpreter::{Call, Code, Function, Log};
use crate::memory::Lease;
use crate::meter::{Meter, Work};
use crate::native::{Failure, message_of, short};
use crate::run::Run;
use crate::shebang::{self, Flags};
use crate::source::{Source, TEXT_BYTES_MAX};
use crate::to_lua::VALUE_BYTES;

/// The largest heap of an idle interpreter. Above it, garbage is collected when a script has ended.
const IDLE_BYTES_MAX: usize = 4 << 20;
/// An interpreter whose heap is larger after that collection is discarded, together with its compiled scripts.
const LASTING_BYTES_MAX: usize = 3 << 20;
/// The heap that is reserved for a script before it starts, in addition to what the interpreter holds.
const INITIAL_BYTES: usize = 128 << 10;
/// Maximum total size of the names and descriptions of a library's functions, which the server stores.
const FUNCTIONS_BYTES_MAX: usize = 4 << 20;

/// The chunk names that appear in error messages.
pub(crate) const SCRIPT: &str = "@user_script";
pub(crate) const FUNCTION: &str = "@user_function";

/// A message from the caller to the fiber.
pub(crate) enum Given {
    Call(Box<Call>),
    GoOn,
    Reply(Reply),
    Stop(String),
    /// Stops the running script, if any, and shuts the interpreter down.
    End,
}

/// A message from the fiber to the caller.
pub(crate) enum Taken {
    /// Lua has started.
    Ready,
    Call(Vec<Vec<u8>>),
    Pause,
    Done(Box<Finished>),
}

impl Taken {
    /// The result of resuming a fiber that has already exited.
    pub(crate) fn broken() -> Self {
        Self::Done(Box::new(Finished::error("ERR the Lua interpreter has failed".to_string())))
    }
}

/// The outcome of one script execution.
pub(crate) struct Finished {
    pub(crate) result: Result<Reply, String>,
    pub(crate) functions: Vec<Function>,
    pub(crate) logs: Vec<Log>,
    pub(crate) is_usable: bool,
}

impl Finished {
    pub(crate) fn error(text: String) -> Self {
        Self { result: Err(text), functions: Vec::new(), logs: Vec::new(), is_usable: true }
    }
}

/// The fiber's entry point. Runs scripts until it is shut down. A panic is caught here, and ends the
/// interpreter.
pub(crate) fn live(yielder: &Yielder<Given, Taken>, version: &str, budget: &Arc<MemoryBudget>) {
    let served = catch_unwind(AssertUnwindSafe(|| serve(yielder, version, budget)));
    if let Ok(Err(error)) = served {
        yielder.suspend(Taken::Done(Box::new(Finished::error(error.to_string()))));
    }
}

fn serve(yielder: &Yielder<Given, Taken>, version: &str, budget: &Arc<MemoryBudget>) -> mlua::Result<()> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
    Meter::install(&lua, yielder, budget, |meter| {
        let run = Run::new(&lua, meter)?;
        lua.scope(|scope| {
            let host = host::functions(&lua, scope, &run, version)?;
            let machine = Machine::new(&lua, &run, &host)?;
            let mut given = meter.suspend(Taken::Ready);
            while let Given::Call(call) = given {
                let finished = machine.run(&call);
                drop(call);
                given = meter.suspend(Taken::Done(Box::new(finished)));
            }
            Ok(())
        })
    })
}

/// Why a script failed to produce a reply.
enum Trouble {
    /// The text of the error reply.
    Told(String),
    /// The error value that the script raised.
    Raised(Value),
    /// A Lua API call failed outside of the script's own code.
    Lua(mlua::Error),
}

impl From<mlua::Error> for Trouble {
    fn from(error: mlua::Error) -> Self {
        Self::Lua(error)
    }
}

impl From<Failure> for Trouble {
    fn from(failure: Failure) -> Self {
        Self::Told(format!("ERR {failure}"))
    }
}

/// A Lua state with the sandbox installed.
struct Machine<'a> {
    lua: &'a Lua,
    run: &'a Run<'a>,
    chunks: Chunks,
    /// The compiled scripts, at the indexes that `chunks` assigns.
    compiled: Table,
    run_script: LuaFunction,
    load_library: LuaFunction,
    run_function: LuaFunction,
    /// Drops the references to the last script's values.
    reset: LuaFunction,
    /// The environment of libraries.
    library_globals: Table,
}

impl<'a> Machine<'a> {
    fn new(lua: &'a Lua, run: &'a Run<'a>, host: &Table) -> mlua::Result<Self> {
        let own = |name: &str, text: &str| {
            lua.load(text).set_name(format!("={name}")).set_mode(ChunkMode::Text).into_function()
        };
        own("strings", include_str!("lua/strings.lua"))?.call::<()>(host)?;
        let sandbox: Table = own("sandbox", include_str!("lua/sandbox.lua"))?.call(host)?;
        // All code compiled from now on uses the sandbox's globals.
        lua.set_globals(sandbox.raw_get("globals")?)?;
        Ok(Self {
            lua,
            run,
            chunks: Chunks::default(),
            compiled: lua.create_table()?,
            run_script: sandbox.raw_get("run_script")?,
            load_library: sandbox.raw_get("load_library")?,
            run_function: sandbox.raw_get("run_function")?,
            reset: sandbox.raw_get("reset")?,
            library_globals: sandbox.raw_get("library_globals")?,
        })
    }

    fn run(&self, call: &Call) -> Finished {
        let (mut functions, mut lease) = (Vec::new(), Lease::default());
        self.run.begin(call);
        let outcome = self.execute(call, &mut functions, &mut lease);
        let name = || match &call.code {
            Code::Script(source) | Code::Check(source) => source.sha().to_string(),
            Code::Library(_) => String::new(),
            Code::Function { name, .. } => name.clone(),
        };
        let result = outcome.map_err(|trouble| match trouble {
            Trouble::Told(text) => text,
            Trouble::Raised(problem) => Self::told(&problem, &name()),
            Trouble::Lua(error) => format!("ERR Error running script {}, {}", name(), short(&error)),
        });
        // Collect garbage while the meter still runs, so that freeing a large heap can pause, and the heap
        // stays reserved until it is freed.
        let is_usable = self.tidy() && !self.run.meter.is_out_of_memory();
        let result = self.run.meter.end().map_or(result, Err);
        Finished { result, functions, logs: self.run.take_logs(), is_usable }
    }

    /// Compiles and runs `call`. The result's memory is charged to `reservation`.
    fn execute(
        &self,
        call: &Call,
        functions: &mut Vec<Function>,
        lease: &mut Lease,
    ) -> Result<Reply, Trouble> {
        let meter = self.run.meter;
        if meter.try_reserve_heap(INITIAL_BYTES).is_err() {
            // The budget is exhausted. Free the memory of earlier scripts, so that a small script can run
            // without using the budget.
            self.chunks.clear();
            self.compiled.clear()?;
            self.collect()?;
        }
        let code = match &call.code {
            Code::Script(source) | Code::Check(source) => self.compiled(source, false)?,
            Code::Library(source) | Code::Function { library: source, .. } => self.compiled(source, true)?,
        };
        if let Code::Check(_) = &call.code {
            return Ok(Reply::Ok);
        }
        let bytes = call.keys.iter().chain(&call.arguments).map(|text| VALUE_BYTES + text.len()).sum();
        let (keys, arguments) =
            meter.prepaid(bytes, || Ok((self.texts(&call.keys)?, self.texts(&call.arguments)?)))?;
        let (is_done, value): (bool, Value) = meter.protected(|| match &call.code {
            Code::Library(_) => self.load_library.call(code),
            Code::Function { name, .. } => self.run_function.call((code, name.as_str(), keys, arguments)),
            Code::Script(_) | Code::Check(_) => self.run_script.call((code, keys, arguments)),
        })?;
        if !is_done {
            return Err(Trouble::Raised(value));
        }
        if let (Code::Library(_), Value::Table(registered)) = (&call.code, &value) {
            *functions = registered_functions(registered)?;
            return match functions.is_empty() {
                true => Err(Trouble::Told("ERR No functions registered".to_string())),
                false => Ok(Reply::Ok),
            };
        }
        Ok(self.run.names.reply(value, self.run.resp(), lease)?)
    }

    /// Returns the compiled script or library from the cache, or compiles it.
    fn compiled(&self, source: &Source, is_library: bool) -> Result<LuaFunction, Trouble> {
        let key = (source.sha(), is_library);
        if let Some(place) = self.chunks.get(key) {
            return Ok(self.compiled.raw_get(place)?);
        }
        let (name, what, code) = match is_library {
            true => (FUNCTION, "function", shebang::library(source.text()).map(|library| library.code)),
            false => {
                (SCRIPT, "script (new function)", shebang::script(source.text()).map(|script| script.code))
            }
        };
        let code = code.map_err(|text| Trouble::Told(format!("ERR {text}")))?;
        let function = self.run.meter.protected(|| compile(self.lua, name, code));
        let function =
            function.map_err(|text| Trouble::Told(format!("ERR Error compiling {what}: {text}")))?;
        if is_library {
            function.set_environment(self.library_globals.clone())?;
        }
        if let Some((place, freed)) = self.chunks.insert(key, source.text().len()) {
            freed.into_iter().try_for_each(|place| self.compiled.raw_set(place, Value::Nil))?;
            self.compiled.raw_set(place, &function)?;
        }
        Ok(function)
    }

    fn texts(&self, texts: &[Vec<u8>]) -> Result<Table, Failure> {
        let table = self.lua.create_table_with_capacity(texts.len(), 0)?;
        for (index, text) in texts.iter().enumerate() {
            Work::new().add(10)?;
            table.raw_set(index + 1, self.lua.create_string(text)?)?;
        }
        Ok(table)
    }

    /// Formats the error reply for an error that the script raised. `raised` is the value that the sandbox's
    /// error handler returned.
    fn told(problem: &Value, name: &str) -> String {
        let Value::Table(problem) = problem else {
            let text = message_of(problem).unwrap_or_else(|| "execution failure".to_string());
            return match name.is_empty() {
                true => format!("ERR Error registering functions: ERR {text}"),
                false => format!("ERR Error running script {name}, {text}"),
            };
        };
        // Use raw access, because a metamethod would run the script's code outside of its limits.
        let field = |field: &str| problem.raw_get::<Value>(field).ok().and_then(|value| message_of(&value));
        let text = field("err").unwrap_or_else(|| "ERR unknown error".to_string());
        match (field("source"), field("line")) {
            _ if name.is_empty() => format!("ERR Error registering functions: {text}"),
            (Some(source), Some(line)) => format!("{text} script: {name}, on {source}:{line}."),
            _ => text,
        }
    }

    /// Collects garbage if the heap is large. Returns whether the interpreter is small enough to reuse.
    fn tidy(&self) -> bool {
        self.lua.used_memory() <= IDLE_BYTES_MAX
            || self.collect().is_ok() && self.lua.used_memory() <= LASTING_BYTES_MAX
    }

    /// Collects garbage until the heap stops shrinking: each cycle only halves Lua's string table and scratch buffer.
    fn collect(&self) -> mlua::Result<()> {
        self.reset.call::<()>(())?;
        loop {
            let before = self.lua.used_memory();
            self.lua.gc_collect()?;
            if self.lua.used_memory() >= before - before / 8 {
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
    // The lexer does not count whitespace and comments.
    Work::new().charge(code.len());
    lua.load(code).set_name(name).set_mode(ChunkMode::Text).into_function().map_err(|error| short(&error))
}

fn registered_functions(registered: &Table) -> Result<Vec<Function>, Failure> {
    let (mut functions, mut bytes) = (Vec::new(), 0);
    for pair in registered.pairs::<LuaString, Table>() {
        Work::new().add(200)?;
        let (name, function) = pair?;
        let description: Option<LuaString> = function.raw_get("description")?;
        bytes += size_of::<Function>() + name.as_bytes().len();
        bytes += description.as_ref().map_or(0, |text| text.as_bytes().len());
        if bytes > FUNCTIONS_BYTES_MAX {
            return Err(Failure::new(format!(
                "the names and descriptions of a library's functions exceed {FUNCTIONS_BYTES_MAX} bytes; split the library"
            )));
        }
        let flags: Table = function.raw_get("flags")?;
        functions.push(Function {
            name: name.to_string_lossy(),
            description: description.map(|text| text.to_string_lossy()),
            flags: flags.pairs::<String, bool>().filter_map(|pair| Flags::named(&pair.ok()?.0)).collect(),
        });
    }
    functions.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(functions)
}
