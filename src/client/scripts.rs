//! Scripts and functions: where their texts are, and how they run.
//!
//! Texts are keys of databases that no client can choose, so every node has them, and backups do. A script runs on the worker that runs its
//! transaction, and stops whenever it calls a command or has run for a while: others are served meanwhile.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gyre_protocol::Reply;
use gyre_scripting::{
    ACL_CHECK, Call, Code, Ended, Function, Input, Interpreter, LogLevel, Running, Sha, Source, Step,
};
use gyre_storage::{KeyRef, Version};
use hashbrown::HashMap;
use parking_lot::Mutex;

use crate::client::access::{OVERWEIGHT, lacks_room};
use crate::client::commands::{Arguments, CommandError, Context, REDIS_VERSION};
use crate::client::jobs;
use crate::client::table::{self, Run};

/// Where the texts of functions are, and those of scripts, by their SHA-1.
pub const FUNCTIONS_DB: u8 = 254;
pub const SCRIPTS_DB: u8 = 255;

/// Whether database `db` has keys of clients.
pub fn is_of_clients(db: u8) -> bool {
    db < FUNCTIONS_DB
}

/// Texts that a node keeps in memory take no more.
const KNOWN_BYTES_MAX: usize = 64 << 20;
/// A worker keeps so many idle interpreters.
const IDLE_MAX: usize = 8;

/// A library has so long to register its functions.
const LOADED_WITHIN: Duration = Duration::from_millis(500);

const NO_SCRIPT: CommandError = CommandError::text("NOSCRIPT No matching script. Please use EVAL.");
const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
const KILLED: &str = "ERR Error running script: Script killed by user with SCRIPT KILL.";

/// What a node knows of scripts.
#[derive(Default)]
pub struct Scripts {
    known: Mutex<Known>,
    /// Those that run.
    running: Mutex<Vec<Arc<AtomicBool>>>,
}

#[derive(Default)]
struct Known {
    sources: HashMap<Sha, (Source, Uses)>,
    bytes: usize,
    /// The deletion horizon by which they are known.
    since: Version,
}

/// How often a script was sent whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Uses {
    Once,
    /// All nodes can read it.
    Stored,
}

impl Known {
    fn renew(&mut self, horizon: Version) {
        if self.since < horizon || self.bytes > KNOWN_BYTES_MAX {
            *self = Known { since: horizon, ..Known::default() };
        }
    }

    fn add(&mut self, source: &Source, uses: Uses) {
        if self.sources.insert(source.sha(), (source.clone(), uses)).is_none() {
            self.bytes += source.text().len();
        }
    }
}

impl Scripts {
    /// How many are known, by the deletion `horizon` of their database.
    pub fn count(&self, horizon: Version) -> usize {
        let mut known = self.known.lock();
        known.renew(horizon);
        known.sources.len()
    }
}

/// Interpreters of a worker that run nothing.
pub type Interpreters = RefCell<Vec<Interpreter>>;

/// The script of EVAL. What is only sent once need not be known to all nodes.
pub async fn of_text(cx: &Context, text: &[u8]) -> Result<Source, CommandError> {
    let (source, scripts) = (Source::new(text), &cx.shared().scripts);
    let is_second = {
        let mut known = scripts.known.lock();
        known.renew(cx.node().store.horizon(SCRIPTS_DB));
        let uses = known.sources.get(&source.sha()).map(|(_, uses)| *uses);
        if uses.is_none() {
            known.add(&source, Uses::Once);
        }
        uses == Some(Uses::Once)
    };
    if is_second {
        keep(cx, &source).await?;
    }
    Ok(source)
}

/// Makes `source` known to all nodes.
pub async fn keep(cx: &Context, source: &Source) -> Result<(), CommandError> {
    let name = source.sha().to_string();
    cx.outside().write(SCRIPTS_DB, name.as_bytes(), Some(source.text()), None).await?;
    let mut known = cx.shared().scripts.known.lock();
    known.renew(cx.node().store.horizon(SCRIPTS_DB));
    known.add(source, Uses::Stored);
    Ok(())
}

/// The script that `digits` name.
pub async fn of_sha(cx: &Context, digits: &[u8]) -> Result<Source, CommandError> {
    let sha = Sha::parse(digits).ok_or(NO_SCRIPT)?;
    let known = {
        let mut known = cx.shared().scripts.known.lock();
        known.renew(cx.node().store.horizon(SCRIPTS_DB));
        known.sources.get(&sha).cloned()
    };
    if let Some((source, uses)) = known {
        if uses == Uses::Once {
            keep(cx, &source).await?;
        }
        return Ok(source);
    }
    let (cx, name) = (cx.outside(), sha.to_string());
    let record = cx.read(SCRIPTS_DB, name.as_bytes()).await?;
    let text = record.view(cx.now()).and_then(gyre_storage::View::text).ok_or(NO_SCRIPT)?;
    let source = Source::new(&*text);
    cx.shared().scripts.known.lock().add(&source, Uses::Stored);
    Ok(source)
}

/// Ends all scripts that run on this node. Answers whether there was one.
pub fn kill(scripts: &Scripts) -> bool {
    let running = scripts.running.lock();
    running.iter().for_each(|is_killed| is_killed.store(true, Ordering::Relaxed));
    !running.is_empty()
}

/// Takes a script off the list that has ended.
struct Runs<'a> {
    scripts: &'a Scripts,
    is_killed: Arc<AtomicBool>,
}

impl<'a> Runs<'a> {
    fn begin(scripts: &'a Scripts) -> Runs<'a> {
        let is_killed = Arc::new(AtomicBool::new(false));
        scripts.running.lock().push(Arc::clone(&is_killed));
        Runs { scripts, is_killed }
    }
}

impl Drop for Runs<'_> {
    fn drop(&mut self) {
        self.scripts.running.lock().retain(|other| !Arc::ptr_eq(other, &self.is_killed));
    }
}

/// Runs a script or a function in the transaction of `cx`.
pub async fn run(
    cx: &Context,
    code: Code,
    keys: Vec<Vec<u8>>,
    arguments: Vec<Vec<u8>>,
    is_read_only: bool,
) -> Reply {
    let call = Call { keys, arguments, now_ms: cx.now().0, seed: rand::random(), ..Call::new(code) };
    let cx = &cx.scripted();
    let has_written = Cell::new(false);
    let ended =
        drive(cx, call, async |words| call_command(cx, &words, is_read_only, &has_written).await).await;
    match ended {
        Ok(Ended { result, .. }) => result.unwrap_or_else(|error| Reply::Error(error.into())),
        Err(error) => error.into(),
    }
}

/// The functions of a library.
pub async fn functions_of(cx: &Context, library: Source) -> Result<Vec<Function>, CommandError> {
    let loading = drive(cx, Call::new(Code::Library(library)), refuse);
    let loaded = tokio::time::timeout(LOADED_WITHIN, loading).await;
    let mut ended = loaded.map_err(|_| CommandError::text("ERR FUNCTION LOAD timeout"))??;
    let functions = std::mem::take(&mut ended.functions);
    result(ended).map(|_| functions)
}

/// Compiles `source`, without running it.
pub async fn check(cx: &Context, source: &Source) -> Result<(), CommandError> {
    drive(cx, Call::new(Code::Check(source.clone())), refuse).await.and_then(result).map(|_| ())
}

/// What `ended` gives, if it is no error.
fn result(ended: Ended) -> Result<Reply, CommandError> {
    match ended.result {
        Ok(Reply::Error(error)) => Err(CommandError::Text(error)),
        Ok(reply) => Ok(reply),
        Err(error) => Err(CommandError::Text(error.into())),
    }
}

/// The answer to commands of what is only looked at.
async fn refuse(_: Vec<Vec<u8>>) -> Reply {
    Reply::error("ERR redis.call can only be called inside a script invocation")
}

fn interpreter(cx: &Context) -> Result<Interpreter, CommandError> {
    let idle = cx.connections().interpreters.borrow_mut().pop();
    let new =
        || Interpreter::new(REDIS_VERSION).map_err(|error| CommandError::Text(format!("ERR {error}").into()));
    idle.map_or_else(new, Ok)
}

fn put_back(cx: &Context, interpreter: Option<Interpreter>) {
    let mut idle = cx.connections().interpreters.borrow_mut();
    if idle.len() < IDLE_MAX {
        idle.extend(interpreter);
    }
}

/// Runs `call`, whose commands `answer` does.
async fn drive(
    cx: &Context,
    call: Call,
    answer: impl AsyncFn(Vec<Vec<u8>>) -> Reply,
) -> Result<Ended, CommandError> {
    let runs = Runs::begin(&cx.shared().scripts);
    let mut running: Running = interpreter(cx)?.begin(call);
    let mut input = Input::GoOn;
    loop {
        if runs.is_killed.load(Ordering::Relaxed) {
            if let Some(transaction) = cx.transaction() {
                transaction.kill();
            }
            input = Input::Stop(KILLED.into());
        }
        match running.resume(input) {
            Step::Call(words) => input = Input::Reply(answer(words).await),
            Step::Pause => {
                tokio::task::yield_now().await;
                input = Input::GoOn;
            }
            Step::Done(mut ended) => {
                put_back(cx, ended.interpreter.take());
                for line in &ended.logs {
                    let text = String::from_utf8_lossy(&line.text);
                    match line.level {
                        LogLevel::Debug | LogLevel::Verbose => tracing::debug!("script: {text}"),
                        LogLevel::Notice => tracing::info!("script: {text}"),
                        LogLevel::Warning => tracing::warn!("script: {text}"),
                    }
                }
                return Ok(*ended);
            }
        }
    }
}

/// Whether the user of the script may send the request `words`.
fn may_call(cx: &Context, words: &[Vec<u8>]) -> Reply {
    let arguments: Arguments = words.iter().collect();
    let Some(command) = table::named(arguments.args()) else {
        return Reply::error("ERR Invalid command passed to redis.acl_check_cmd()");
    };
    let may_call = cx.user().is_none_or(|user| user.check(command, arguments.args()).is_ok());
    if may_call { Reply::Integer(1) } else { Reply::Null }
}

/// Does what a script calls.
async fn call_command(
    cx: &Context,
    words: &[Vec<u8>],
    is_read_only: bool,
    has_written: &Cell<bool>,
) -> Reply {
    if let Some((name, request)) = words.split_first()
        && name == ACL_CHECK
    {
        return may_call(cx, request);
    }
    let arguments = Arguments::of(words.iter().map(Vec::as_slice));
    let command = match table::resolve(arguments.args()) {
        Ok(command) => command,
        Err(_) => {
            return Reply::error(match table::lookup(arguments.get(0)) {
                None => "ERR Unknown Redis command called from script",
                // A subcommand that Gyre does not have.
                Some(container) if matches!(container.run, Run::Subcommands) && arguments.len() > 1 => {
                    NOT_ALLOWED
                }
                Some(_) => "ERR Wrong number of args calling Redis command from script",
            });
        }
    };
    if command.flags.has("noscript") {
        return Reply::error(NOT_ALLOWED);
    }
    if let Err((_, reason)) = cx.check("lua", arguments.args()) {
        return Reply::Error(format!("ERR ACL failure in script: {reason}").into());
    }
    if is_read_only && command.flags.has("write") {
        return Reply::error("ERR Write commands are not allowed from read-only scripts.");
    }
    // As in Redis, one that has begun to write is not stopped half way.
    if !has_written.get() && lacks_room(cx.node(), command) {
        return Reply::error(OVERWEIGHT);
    }
    has_written.set(has_written.get() || command.flags.has("write"));
    jobs::call(cx, command, &arguments).await
}

/// Kept by name: what a node has read of all libraries.
#[derive(Default)]
pub struct Libraries {
    /// The digest of what they were read from.
    digest: u64,
    pub all: Vec<Library>,
}

/// Functions that were loaded together.
pub struct Library {
    pub name: String,
    pub source: Source,
    pub functions: Vec<Function>,
}

/// All libraries as they are now.
pub async fn libraries(cx: &Context) -> Result<Rc<Libraries>, CommandError> {
    let outside = cx.outside();
    // A transaction sees what it has loaded itself. Else they are no part of it: all that call functions would hold each other up.
    let own = cx
        .transaction()
        .and_then(|own| own.draft.borrow().get(KeyRef::new(FUNCTIONS_DB, LIBRARIES)).cloned());
    let record = match own {
        Some(record) => record,
        None => outside.read(FUNCTIONS_DB, LIBRARIES).await?,
    };
    let present = Rc::clone(&cx.connections().libraries.borrow());
    if present.digest == record.digest() {
        return Ok(present);
    }
    let mut all = Vec::new();
    let elements = record.elements().into_iter().flat_map(|all| all.iter(gyre_storage::Kind::Hash, 0));
    for element in elements {
        let source = Source::new(element.value());
        let functions = functions_of(&outside, source.clone()).await?;
        all.push(Library { name: String::from_utf8_lossy(element.name()).into_owned(), source, functions });
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    let read = Rc::new(Libraries { digest: record.digest(), all });
    *cx.connections().libraries.borrow_mut() = Rc::clone(&read);
    Ok(read)
}

/// The hash that has the text of each library by its name.
pub const LIBRARIES: &[u8] = b"libraries";
