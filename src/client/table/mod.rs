//! The command table: a row says what a command is called, takes and touches, and names the function that runs it.
//!
//! A new command is a row in [`rows`], a function in [`crate::client::commands`] and its test; the test in `page.rs` then
//! says what to put into docs/commands.md. [`resolve`] finds the row of a request and checks its arity; [`introspect`] and
//! [`docs`] answer `COMMAND_REQUEST` from the rows.

pub mod docs;
mod flags;
pub mod introspect;
mod key_spec;
#[cfg(test)]
mod page;
mod resolve;
mod rows;
mod syntax;
#[cfg(test)]
mod tests;
mod unsupported;

pub use introspect::{by_full_name, find_by_args};
pub use resolve::{EXEC_ABORT_PREFIX, resolve, wrong_arity};

use std::sync::LazyLock;

use futures_util::future::LocalBoxFuture;
use gyre_protocol::Args;
use hashbrown::HashMap;

pub use self::flags::FlagSet;

use self::flags::{CATEGORIES, categories, flags};
use self::key_spec::{
    KeyLocation, KeySpec, counted_keys, derived_keys, first_half_after, key_after, key_anywhere_after, keys,
};
use crate::client::commands::{Arguments, CommandContext, CommandResult, ImmediateContext};
use crate::client::fast_path::FastPathRequest;
use crate::client::session::Dispatch;

/// What runs a command whose arity is checked.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Nothing: only its subcommands are run.
    Subcommands,
    /// Answers where the request is parsed. Reads or changes the connection or this node, and asks no replica.
    Immediate(fn(&mut ImmediateContext<'_>, Args<'_>) -> CommandResult),
    /// A task of the worker, which may wait for replicas.
    Task(for<'a> fn(&'a CommandContext, &'a Arguments) -> LocalBoxFuture<'a, CommandResult>),
}

/// One row of the table.
#[derive(Clone, Copy)]
pub struct Command {
    /// In lower case; a subcommand with its container: `config|get`.
    pub name: &'static str,
    pub handler: Handler,
    /// Starts it without a task if it is in its plain form ([`crate::client::fast_path`]).
    pub fast_path: Option<fn(FastPathRequest<'_, '_>) -> Option<Dispatch>>,
    /// Number of arguments, the name (and the subcommand's) included; when negative, at least so many.
    pub arity: isize,
    pub flags: FlagSet,
    /// Its ACL categories, but for those that [follow from its flags](Command::categories).
    categories: FlagSet,
    /// Hints for proxies and cluster clients (`request_policy:…`).
    tips: &'static [&'static str],
    /// Which arguments are keys.
    keys: &'static [KeySpec],
    /// It waits because it was asked to, so it is never slow (WAIT).
    pub is_latency_exempt: bool,
    /// It touches more than the keys it names, so nothing else of its connection runs beside it.
    pub is_barrier: bool,
    group: Group,
    /// The version of Redis that had it first; for Gyre's own commands Gyre's version.
    since: &'static str,
    /// One line.
    summary: &'static str,
    /// The time that one node needs once the key is in its row cache. Each note defines its own variables.
    complexity: &'static str,
    /// Whether there is something better.
    deprecated: Option<Deprecation>,
    /// What it takes, in the notation of [`syntax`].
    arguments: &'static str,
    /// Filled in by the table: its place there, and how many subcommands follow.
    index: usize,
    subcommands: usize,
}

/// The chapter of the manual that a command belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Group {
    Bitmap,
    Cluster,
    Connection,
    Generic,
    Geo,
    Gyre,
    Hash,
    Hyperloglog,
    List,
    PubSub,
    Scripting,
    Server,
    Set,
    SortedSet,
    Stream,
    String,
    Transactions,
}

/// Since when there is something better.
#[derive(Clone, Copy)]
struct Deprecation {
    /// The version of Redis.
    since: &'static str,
    replaced_by: &'static str,
}

/// What rows leave out.
const DEFAULTS: Command = Command {
    name: "",
    handler: Handler::Subcommands,
    fast_path: None,
    arity: 0,
    flags: flags(""),
    categories: categories(""),
    tips: &[],
    keys: &[],
    is_latency_exempt: false,
    is_barrier: false,
    group: Group::Generic,
    since: "",
    summary: "",
    complexity: "O(1)",
    deprecated: None,
    arguments: "",
    index: 0,
    subcommands: 0,
};

/// What containers of subcommands leave out.
const CONTAINER: Command = Command { arity: -2, complexity: "See the subcommands", ..DEFAULTS };

/// What `HELP` subcommands leave out.
const HELP: Command = Command {
    handler: Handler::Immediate(|_, args| Ok(docs::help(args))),
    arity: 2,
    flags: flags("loading stale"),
    summary: "List the subcommands with their syntax and purpose",
    ..DEFAULTS
};

/// The longest name of a command, without subcommand.
const NAME_BYTES_MAX: usize = 20;

/// Every row, by number.
static TABLE: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let rows: Vec<&Command> = rows::SECTIONS.iter().copied().flatten().collect();
    let is_subcommand = |row: &&&Command| row.name.contains('|');
    let numbered = rows.iter().enumerate().map(|(index, row)| {
        let following = rows.iter().skip(index + 1).take_while(is_subcommand).count();
        let subcommands = if is_subcommand(&row) { 0 } else { following };
        Command { index, subcommands, ..**row }
    });
    numbered.collect()
});

static BY_NAME: LazyLock<HashMap<&[u8], &Command>> =
    LazyLock::new(|| top_level().map(|command| (command.name.as_bytes(), command)).collect());

/// The command of that name, in any case. Subcommands: [`resolve`].
#[inline]
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    let mut lower = [0; NAME_BYTES_MAX];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.get(&*lower).copied()
}

/// Every command and, behind its container, every subcommand.
pub fn all() -> &'static [Command] {
    &TABLE
}

/// The names of all ACL categories.
pub fn category_names() -> &'static [&'static str] {
    CATEGORIES
}

/// Every command, and every subcommand, of an ACL category, whose name may be in any case. `None`: there is no such category.
pub fn in_category(name: &[u8]) -> Option<impl Iterator<Item = &'static Command>> {
    let category = CATEGORIES.iter().find(|category| category.as_bytes().eq_ignore_ascii_case(name))?;
    Some(TABLE.iter().filter(move |command| command.categories().any(|candidate| candidate == *category)))
}

/// Every command without the subcommands.
fn top_level() -> impl Iterator<Item = &'static Command> {
    TABLE.iter().filter(|command| !command.name.contains('|'))
}

impl Command {
    /// Its place in [`all`]: for arrays of counters.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Whether it concerns nothing but its connection.
    pub fn is_connection_local(&self) -> bool {
        self.group == Group::Connection
    }

    /// Whether it is run although the connection queues commands for EXEC.
    pub fn bypasses_multi_queue(&self) -> bool {
        matches!(self.name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset")
    }

    /// Whether it needs nothing of its connection.
    pub fn is_data_command(&self) -> bool {
        self.flags.contains("write") || self.flags.contains("readonly") || self.group == Group::Scripting
    }

    /// Whether it is EVAL, EVALSHA, FCALL or one of their read-only variants.
    pub fn runs_script(&self) -> bool {
        self.group == Group::Scripting && !self.keys.is_empty()
    }

    /// Whether it changes what its connection listens to.
    pub fn changes_subscriptions(&self) -> bool {
        self.group == Group::PubSub && self.name.ends_with("subscribe")
    }

    /// Whether a connection may run it that has subscribed in RESP2.
    pub fn is_allowed_while_subscribed(&self) -> bool {
        self.changes_subscriptions() || matches!(self.name, "ping" | "quit" | "reset")
    }

    /// The class of keyspace events that its changes belong to.
    pub fn event_class(&self) -> char {
        match self.group {
            Group::Hash => 'h',
            Group::List => 'l',
            Group::Set => 's',
            Group::SortedSet | Group::Geo => 'z',
            Group::Stream => 't',
            // What it stores is a list.
            _ if self.name == "sort" => 'l',
            Group::Generic => 'g',
            _ if self.name == "getdel" || self.name == "getex" => 'g',
            _ => '$',
        }
    }

    /// Whether a request of so many arguments, the name included, has the right number.
    pub fn accepts_arg_count(&self, arg_count: usize) -> bool {
        let exact = self.arity.unsigned_abs();
        if self.arity < 0 { arg_count >= exact } else { arg_count == exact }
    }

    /// The name without its container's: `get` of `config|get`.
    fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, name)| name)
    }

    /// Whether it is a container.
    pub fn has_subcommands(&self) -> bool {
        self.subcommands > 0
    }

    /// The command itself and, if it is a container, all that is in it.
    pub fn with_subcommands(&self) -> &'static [Command] {
        TABLE.get(self.index..=self.index + self.subcommands).unwrap_or_default()
    }

    /// Its subcommands, if it is a container.
    fn subcommands(&self) -> &'static [Command] {
        let first = self.index + 1;
        TABLE.get(first..first + self.subcommands).unwrap_or_default()
    }

    /// The subcommand of that name, in any case.
    fn subcommand(&self, name: &[u8]) -> Option<&'static Command> {
        self.subcommands().iter().find(|command| command.short_name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// All of its ACL categories. As in Redis most follow from the flags.
    fn categories(&self) -> impl Iterator<Item = &'static str> {
        let (flags, explicit) = (self.flags, self.categories);
        let is_implied = move |category: &str| match category {
            // What a script may do its own commands say.
            "read" => flags.contains("readonly") && !explicit.contains("scripting"),
            "dangerous" => flags.contains("admin"),
            "slow" => !flags.contains("fast"),
            "write" | "admin" | "pubsub" | "blocking" | "fast" => flags.contains(category),
            _ => false,
        };
        CATEGORIES.iter().copied().filter(move |category| explicit.contains(category) || is_implied(category))
    }

    /// Indexes of the arguments that are keys, with what the command does to each.
    pub fn keys<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, FlagSet)> + use<'a> {
        self.keys.iter().flat_map(move |spec| spec.indexes(args).map(move |index| (index, spec.flags)))
    }
}

impl Group {
    /// The name in `COMMAND DOCS`.
    fn name(self) -> &'static str {
        match self {
            Self::Bitmap => "bitmap",
            Self::Cluster => "cluster",
            Self::Connection => "connection",
            Self::Generic => "generic",
            Self::Geo => "geo",
            Self::Gyre => "gyre",
            Self::Hash => "hash",
            Self::Hyperloglog => "hyperloglog",
            Self::List => "list",
            Self::PubSub => "pubsub",
            Self::Scripting => "scripting",
            Self::Server => "server",
            Self::Set => "set",
            Self::SortedSet => "sorted-set",
            Self::Stream => "stream",
            Self::String => "string",
            Self::Transactions => "transactions",
        }
    }
}
