//! Storage and execution of Lua scripts and functions.
//!
//! Every script is part of a transaction. The [`runner`] module executes the script on the same worker as the
//! rest of that transaction. [`sources`] finds the text of a script. [`requests`] finds and stops running
//! scripts on any node. All function libraries are stored in one Redis hash,
//! in a database that no client can select.

mod requests;
mod runner;
pub mod sources;

use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use gyre_commands::{CommandError, CommandSpec, Flags, Handler, Traits, table};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_scripting::{ACL_CHECK_COMMAND, ScriptCall, ScriptCode, ScriptOutput, ScriptSource};
use gyre_storage::KeyRef;

use self::runner::run_to_completion;
use crate::client::access::{MAX_DATA_EXCEEDED, is_rejected_by_max_data};
use crate::client::acl::CommandOrigin;
use crate::client::context::RunCommand;
use crate::client::databases::FUNCTIONS_DB;
use crate::client::script_state::{Libraries, LoadedLibrary};
use crate::client::slowlog::{self, LoggedArguments};
use crate::client::state::CommandContext;

pub use self::requests::ScriptRequest;

/// The time limit for loading a library, which means running its top-level code to register its functions.
const LIBRARY_LOAD_TIMEOUT: Duration = Duration::from_millis(500);

/// The names and descriptions of a library's functions may be this much larger than its source. They stay in
/// memory, and a short source can compute long ones.
const FUNCTION_INFO_EXCESS_BYTES_MAX: usize = 32 << 10;
/// The limit on the total [size](LoadedLibrary::memory_bytes) of all libraries. Each worker has a copy of
/// them.
pub const LIBRARIES_BYTES_MAX: usize = 32 << 20;

/// The error for a command that scripts may not call.
const NOT_ALLOWED_ERROR: &str = "ERR This Redis command is not allowed from script";

/// Runs a script or a function in the transaction of `cx`.
pub async fn run(
    cx: &CommandContext,
    code: ScriptCode,
    keys: Vec<Vec<u8>>,
    arguments: Vec<Vec<u8>>,
    is_read_only: bool,
) -> Reply {
    let call =
        ScriptCall { keys, arguments, now_ms: cx.now().0, seed: rand::random(), ..ScriptCall::new(code) };
    let cx = &cx.for_script();
    let has_written = Cell::new(false);
    let output =
        run_to_completion(cx, call, async |args| call_command(cx, &args, is_read_only, &has_written).await)
            .await;
    match output {
        Ok(ScriptOutput { result, .. }) => result.unwrap_or_else(|error| Reply::Error(error.into())),
        Err(error) => error.into(),
    }
}

/// Runs the top-level code of the library `name`, which registers its functions.
pub async fn load_library(
    cx: &CommandContext,
    name: String,
    code: &[u8],
) -> Result<LoadedLibrary, CommandError> {
    let source = ScriptSource::new(code);
    let loading = run_to_completion(cx, ScriptCall::new(ScriptCode::Library(source.clone())), reject_call);
    let result = tokio::time::timeout(LIBRARY_LOAD_TIMEOUT, loading).await;
    let mut output = result.map_err(|_| CommandError::text("ERR FUNCTION LOAD timeout"))??;
    let library = LoadedLibrary { name, source, functions: std::mem::take(&mut output.functions) };
    into_reply(output)?;
    if library.function_info_bytes() > code.len() + FUNCTION_INFO_EXCESS_BYTES_MAX {
        return Err(CommandError::text(
            "ERR the names and descriptions of the library's functions are much larger than its source",
        ));
    }
    Ok(library)
}

/// Compiles `source`, without running it.
async fn check_syntax(cx: &CommandContext, source: &ScriptSource) -> Result<(), CommandError> {
    run_to_completion(cx, ScriptCall::new(ScriptCode::CompileOnly(source.clone())), reject_call)
        .await
        .and_then(into_reply)
        .map(|_| ())
}

/// The reply of a finished script. Returns `Err` if the script failed or returned an error reply.
fn into_reply(output: ScriptOutput) -> Result<Reply, CommandError> {
    match output.result {
        Ok(Reply::Error(error)) => Err(CommandError::Text(error)),
        Ok(reply) => Ok(reply),
        Err(error) => Err(CommandError::Text(error.into())),
    }
}

/// Handles `redis.call` while a script is only being compiled or a library is being loaded. No command may
/// run at that time, so the reply is always an error.
async fn reject_call(_: Vec<Vec<u8>>) -> Reply {
    Reply::error("ERR redis.call can only be called inside a script invocation")
}

/// Implements `redis.acl_check_cmd`, which returns whether the ACL user who started the script may run the
/// command in `args`.
fn acl_check_cmd(cx: &CommandContext, args: &[Vec<u8>]) -> Reply {
    let arguments: OwnedArgs = args.iter().collect();
    let Some(command) = table::find_by_args(arguments.args()) else {
        return Reply::error("ERR Invalid command passed to redis.acl_check_cmd()");
    };
    let is_allowed = cx.restricted_user().is_none_or(|user| user.check(command, arguments.args()).is_ok());
    if is_allowed { Reply::Integer(1) } else { Reply::Null }
}

/// Executes a command that a script calls.
async fn call_command(
    cx: &CommandContext,
    args: &[Vec<u8>],
    is_read_only: bool,
    has_written: &Cell<bool>,
) -> Reply {
    if let Some((name, checked_command)) = args.split_first()
        && name == ACL_CHECK_COMMAND
    {
        return acl_check_cmd(cx, checked_command);
    }
    let arguments = OwnedArgs::from_slices(args.iter().map(Vec::as_slice));
    let command = match table::resolve(arguments.args()) {
        Ok(command) => command,
        Err(_) => {
            return Reply::error(match table::lookup(arguments.get(0)) {
                None => "ERR Unknown Redis command called from script",
                // The command exists, but Gyre does not support the requested subcommand.
                Some(container)
                    if matches!(container.handler, Handler::Subcommands) && arguments.len() > 1 =>
                {
                    NOT_ALLOWED_ERROR
                }
                Some(_) => "ERR Wrong number of args calling Redis command from script",
            });
        }
    };
    if command.flags.contains(Flags::NOSCRIPT) {
        return Reply::error(NOT_ALLOWED_ERROR);
    }
    if let Err(denial) = cx.authorize(CommandOrigin::Script, arguments.args()) {
        return Reply::Error(format!("ERR ACL failure in script: {}", denial.message).into());
    }
    if is_read_only && (command.flags.contains(Flags::WRITE) || command.has(Traits::PUBLISHES)) {
        return Reply::error("ERR Write commands are not allowed from read-only scripts.");
    }
    // Once a script has written, its further commands are allowed even if the node exceeds `max-data`. Redis
    // treats `maxmemory` in the same way.
    if !has_written.get() && is_rejected_by_max_data(cx.node(), command) {
        return Reply::error(MAX_DATA_EXCEEDED);
    }
    has_written.set(has_written.get() || command.flags.contains(Flags::WRITE));
    let started_at = cx.worker().now().mono;
    let reply = cx.run_command(command, &arguments).await;
    log_if_slow(cx, command, &arguments, started_at);
    // As in Redis, a `SELECT` is reported with the database that it has selected.
    if !command.flags.contains(Flags::ADMIN) {
        cx.shared().monitors.report_script_call(cx.node(), cx.db(), command, arguments.args());
    }
    reply
}

/// Adds a command that a script has called to the slow log of this node, if it was slow. The client's address is
/// known only if the script runs on the client's worker.
fn log_if_slow(cx: &CommandContext, command: &CommandSpec, arguments: &OwnedArgs, started_at: MonoMicros) {
    let (config, now) = (cx.node().config.load(), cx.worker().now());
    let duration_us = now.mono.micros_since(started_at);
    if slowlog::is_slow(&config, duration_us) {
        let client = cx.connection().map(|connection| {
            let session = connection.session.borrow();
            (session.entry.address, session.settings.name.clone())
        });
        let (address, name) = client.unwrap_or_else(|| (([0; 4], 0).into(), Vec::new()));
        let (arguments, unix_seconds) = (LoggedArguments::new(command, arguments.args()), now.wall.0 / 1_000);
        cx.shared().slowlog.record(
            config.slowlog_max_len,
            duration_us,
            unix_seconds,
            arguments,
            address,
            &name,
        );
    }
}

/// The current function libraries. A library is loaded again only if its source has changed.
pub async fn libraries(cx: &CommandContext) -> Result<Rc<Libraries>, CommandError> {
    let outside_cx = cx.outside_transaction();
    // A transaction that has changed the libraries reads them from its own write set. Any other transaction
    // reads them with an ordinary, non-transactional read. If that read were part of the transaction, all
    // transactions that call functions would conflict on `LIBRARIES_KEY`.
    let uncommitted = cx.transaction().and_then(|uncommitted| {
        uncommitted.write_set.borrow().get(KeyRef::new(FUNCTIONS_DB, LIBRARIES_KEY)).cloned()
    });
    let attempt_libraries =
        cx.transaction().filter(|_| uncommitted.is_none()).map(|attempt| &attempt.state.libraries);
    if let Some(libraries) = attempt_libraries.and_then(OnceCell::get) {
        return Ok(Rc::clone(libraries));
    }
    let record = match uncommitted {
        Some(record) if record.is_summary() => cx.read(FUNCTIONS_DB, LIBRARIES_KEY).await?,
        Some(record) => record,
        None => outside_cx.read(FUNCTIONS_DB, LIBRARIES_KEY).await?,
    };
    // The lock is held while libraries are loaded, so that concurrent requests do not each build a copy.
    let mut cached_libraries = cx.connections().libraries.lock().await;
    if cached_libraries.digest == record.digest() {
        attempt_libraries.into_iter().for_each(|cell| drop(cell.set(Rc::clone(&cached_libraries))));
        return Ok(Rc::clone(&cached_libraries));
    }
    let record = record.into_resident()?;
    let mut all_libraries = Vec::new();
    let elements = record
        .elements()
        .into_iter()
        .flat_map(|all_libraries| all_libraries.iter(gyre_storage::ElementKind::Hash, 0));
    for element in elements {
        let (name, code) = (String::from_utf8_lossy(element.name()), element.value());
        all_libraries.push(match cached_libraries.get(&name).filter(|cached| cached.source.text() == code) {
            Some(cached) => Rc::clone(cached),
            None => Rc::new(load_library(&outside_cx, name.into_owned(), code).await?),
        });
    }
    all_libraries.sort_by(|left, right| left.name.cmp(&right.name));
    let parsed_libraries = Rc::new(Libraries { digest: record.digest(), all: all_libraries });
    *cached_libraries = Rc::clone(&parsed_libraries);
    Ok(parsed_libraries)
}

/// The key of the hash that maps library names to source code.
pub const LIBRARIES_KEY: &[u8] = b"libraries";
