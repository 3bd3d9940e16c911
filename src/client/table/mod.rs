//! The command table: a row says what a command is called, takes and touches, and names the function that runs it.
//!
//! A new command is a row in [`rows`], a function in [`crate::client::commands`] and its test; the test in `page.rs` then
//! says what to put into docs/commands.md. [`resolve`] finds the row of a request and checks its arity; [`introspect`] and
//! [`docs`] answer `COMMAND` from the rows.

pub mod docs;
mod flags;
pub mod introspect;
mod key_spec;
#[cfg(test)]
mod page;
mod refusals;
mod resolve;
mod rows;
mod syntax;
#[cfg(test)]
mod tests;

pub use introspect::{by_full_name, named};
pub use resolve::{EXEC_REFUSED, resolve, wrong_arity};

use std::sync::LazyLock;

use futures_util::future::LocalBoxFuture;
use gyre_protocol::Args;
use hashbrown::HashMap;

pub use self::flags::Words;

use self::flags::{CATEGORIES, categories, flags};
use self::key_spec::{
    KeySpec, Place, counted_keys, half_behind, key_anywhere_behind, key_behind, keys, keys_of_data,
};
use crate::client::commands::{Answer, Arguments, Context, Immediate};
use crate::client::hot::Request;
use crate::client::session::Taken;

/// What runs a command whose arity is checked.
#[derive(Clone, Copy)]
pub enum Run {
    /// Nothing: only its subcommands are run.
    Subcommands,
    /// Answers where the request is parsed. Reads or changes the connection or this node, and asks no replica.
    AtOnce(fn(&mut Immediate<'_>, Args<'_>) -> Answer),
    /// A task of the worker, which may wait for replicas.
    Task(for<'a> fn(&'a Context, &'a Arguments) -> LocalBoxFuture<'a, Answer>),
}

/// One row of the table.
#[derive(Clone, Copy)]
pub struct Command {
    /// In lower case; a subcommand with its container: `config|get`.
    pub name: &'static str,
    pub run: Run,
    /// Starts it without a task if it is in its plain form ([`crate::client::hot`]).
    pub hot: Option<fn(Request<'_, '_>) -> Option<Taken>>,
    /// Number of arguments, the name (and the subcommand's) included; when negative, at least so many.
    pub arity: isize,
    pub flags: Words,
    /// Its ACL categories, but for those that [follow from its flags](Command::categories).
    categories: Words,
    /// Hints for proxies and cluster clients (`request_policy:…`).
    tips: &'static [&'static str],
    /// Which arguments are keys.
    keys: &'static [KeySpec],
    /// It waits because it was asked to, so it is never slow (WAIT).
    pub waits: bool,
    /// It touches more than the keys it names, so nothing else of its connection runs beside it.
    pub is_alone: bool,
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
    number: usize,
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
const ROW: Command = Command {
    name: "",
    run: Run::Subcommands,
    hot: None,
    arity: 0,
    flags: flags(""),
    categories: categories(""),
    tips: &[],
    keys: &[],
    waits: false,
    is_alone: false,
    group: Group::Generic,
    since: "",
    summary: "",
    complexity: "O(1)",
    deprecated: None,
    arguments: "",
    number: 0,
    subcommands: 0,
};

/// What containers of subcommands leave out.
const CONTAINER: Command = Command { arity: -2, complexity: "See the subcommands", ..ROW };

/// What `HELP` subcommands leave out.
const HELP: Command = Command {
    run: Run::AtOnce(|_, args| Ok(docs::help(args))),
    arity: 2,
    flags: flags("loading stale"),
    summary: "List the subcommands with their syntax and purpose",
    ..ROW
};

/// The longest name of a command, without subcommand.
const NAME_BYTES_MAX: usize = 20;

/// Every row, by number.
static TABLE: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let rows: Vec<&Command> = rows::CHAPTERS.iter().copied().flatten().collect();
    let is_subcommand = |row: &&&Command| row.name.contains('|');
    let numbered = rows.iter().enumerate().map(|(number, row)| {
        let following = rows.iter().skip(number + 1).take_while(is_subcommand).count();
        let subcommands = if is_subcommand(&row) { 0 } else { following };
        Command { number, subcommands, ..**row }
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
    Some(TABLE.iter().filter(move |command| command.categories().any(|own| own == *category)))
}

/// Every command without the subcommands.
fn top_level() -> impl Iterator<Item = &'static Command> {
    TABLE.iter().filter(|command| !command.name.contains('|'))
}

impl Command {
    /// Its place in [`all`]: for arrays of counters.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Whether it concerns nothing but its connection.
    pub fn is_of_connection(&self) -> bool {
        self.group == Group::Connection
    }

    /// Whether it is run although the connection queues commands for EXEC.
    pub fn is_run_in_multi(&self) -> bool {
        matches!(self.name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset")
    }

    /// Whether it needs nothing of its connection.
    pub fn is_about_data(&self) -> bool {
        self.flags.has("write") || self.flags.has("readonly") || self.group == Group::Scripting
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
    pub fn is_for_subscribers(&self) -> bool {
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
    pub fn accepts(&self, arguments: usize) -> bool {
        let exact = self.arity.unsigned_abs();
        if self.arity < 0 { arguments >= exact } else { arguments == exact }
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
        TABLE.get(self.number..=self.number + self.subcommands).unwrap_or_default()
    }

    /// Its subcommands, if it is a container.
    fn subcommands(&self) -> &'static [Command] {
        let first = self.number + 1;
        TABLE.get(first..first + self.subcommands).unwrap_or_default()
    }

    /// The subcommand of that name, in any case.
    fn subcommand(&self, name: &[u8]) -> Option<&'static Command> {
        self.subcommands().iter().find(|command| command.short_name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// All of its ACL categories. As in Redis most follow from the flags.
    fn categories(&self) -> impl Iterator<Item = &'static str> {
        let (flags, own) = (self.flags, self.categories);
        let follows = move |category: &str| match category {
            // What a script may do its own commands say.
            "read" => flags.has("readonly") && !own.has("scripting"),
            "dangerous" => flags.has("admin"),
            "slow" => !flags.has("fast"),
            "write" | "admin" | "pubsub" | "blocking" | "fast" => flags.has(category),
            _ => false,
        };
        CATEGORIES.iter().copied().filter(move |category| own.has(category) || follows(category))
    }

    /// Indexes of the arguments that are keys, with what the command does to each.
    pub fn keys<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, Words)> + use<'a> {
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
