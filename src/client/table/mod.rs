//! The command table. Each entry defines a command's name, arguments, keys and handler.
//!
//! To add a command, add an entry to [`definitions`], and add a handler and its tests to
//! [`crate::client::commands`]. The test in `docs_page.rs` then fails, and prints what to add to
//! docs/commands.md.
//!
//! [`resolve`] finds the command for a request and checks its arity. [`introspect`] and [`docs`] build the
//! replies of `COMMAND` from the table.

mod definitions;
pub mod docs;
#[cfg(test)]
mod docs_page;
mod flags;
pub mod introspect;
mod key_spec;
mod resolve;
mod syntax;
#[cfg(test)]
mod tests;
mod traits;
mod unsupported;

pub use introspect::{by_full_name, find_by_args};
pub use resolve::{EXEC_ABORT_PREFIX, resolve, wrong_arity};

use std::sync::LazyLock;

use futures_util::future::LocalBoxFuture;
use gyre_protocol::Args;
use hashbrown::HashMap;

pub use self::flags::FlagSet;
pub use self::traits::Traits;

use self::flags::{CATEGORIES, categories, flags};
use self::key_spec::{
    KeyLocation, KeySpec, counted_keys, derived_keys, first_half_after, key_after, key_anywhere_after, keys,
};
use crate::client::commands::{Arguments, CommandContext, CommandResult, ImmediateContext};
use crate::client::events::EventSpec;
use crate::client::fast_path::FastPathRequest;
use crate::client::session::Dispatch;
use crate::config::KeyEvents;

/// How a command is run, after its arity has been checked.
#[derive(Clone, Copy)]
pub enum Handler {
    /// The command only groups subcommands, as `CONFIG` does. Each subcommand has its own handler.
    Subcommands,
    /// Runs synchronously when the request is parsed. It may read or change the state of the connection or
    /// this node, but contacts no replica.
    Immediate(fn(&mut ImmediateContext<'_>, Args<'_>) -> CommandResult),
    /// Runs as a task on the worker, and may wait for replicas.
    Task(for<'a> fn(&'a CommandContext, &'a Arguments) -> LocalBoxFuture<'a, CommandResult>),
}

/// An entry of the command table. A command that has subcommands, such as `CONFIG`, is called their
/// *container*.
#[derive(Clone, Copy)]
pub struct Command {
    /// The name in lowercase. A subcommand's name includes its container, as in `config|get`.
    pub name: &'static str,
    pub handler: Handler,
    /// An optional, faster handler that starts the command's common forms without spawning a task (see
    /// [`crate::client::fast_path`]). If it returns `None`, `handler` runs the request.
    pub fast_path: Option<fn(FastPathRequest<'_, '_>) -> Option<Dispatch>>,
    /// The number of arguments, including the names of the command and subcommand. A negative value `-n`
    /// means at least `n`.
    pub arity: isize,
    pub flags: FlagSet,
    /// The ACL categories, except for those that [follow from the flags](Command::categories).
    categories: FlagSet,
    /// Redis's command tips, such as `request_policy:all_nodes`, which tell proxies and cluster clients how
    /// to handle the command.
    tips: &'static [&'static str],
    /// Which arguments are keys.
    keys: &'static [KeySpec],
    traits: Traits,
    /// The keyspace events that the command causes, if any.
    events: Option<EventSpec>,
    group: Group,
    /// The Redis version that introduced the command, or the Gyre version for Gyre's own commands.
    since: &'static str,
    /// A one-line description.
    summary: &'static str,
    /// The time complexity on one node, assuming that the key is in that node's row cache. The text defines
    /// each variable that it uses, as in "O(N) for N fields".
    complexity: &'static str,
    /// Set if the command is deprecated.
    deprecated: Option<Deprecation>,
    /// The arguments, in the notation of [`syntax`].
    arguments: &'static str,
    /// The command's index in the table. It is set when the table is built.
    index: usize,
    /// The number of subcommands, which is set when the table is built. The entries of the subcommands
    /// directly follow this entry.
    subcommands: usize,
}

/// The section of the documentation that a command belongs to.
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

/// When a command was deprecated, and what replaces it.
#[derive(Clone, Copy)]
struct Deprecation {
    /// The Redis version that deprecated the command.
    since: &'static str,
    replaced_by: &'static str,
}

/// Default values for the fields that an entry omits.
const DEFAULTS: Command = Command {
    name: "",
    handler: Handler::Subcommands,
    fast_path: None,
    arity: 0,
    flags: flags(""),
    categories: categories(""),
    tips: &[],
    keys: &[],
    traits: Traits::empty(),
    events: None,
    group: Group::Generic,
    since: "",
    summary: "",
    complexity: "O(1)",
    deprecated: None,
    arguments: "",
    index: 0,
    subcommands: 0,
};

/// Default values for container commands.
const CONTAINER: Command = Command { arity: -2, complexity: "See the subcommands", ..DEFAULTS };

/// Default values for `HELP` subcommands.
const HELP: Command = Command {
    handler: Handler::Immediate(|_, args| Ok(docs::help(args))),
    arity: 2,
    flags: flags("loading stale"),
    summary: "List the subcommands with their syntax and purpose",
    ..DEFAULTS
};

/// The maximum length of a command's name, excluding its subcommand.
const NAME_BYTES_MAX: usize = 20;

/// All commands and subcommands, by index.
static TABLE: LazyLock<Vec<Command>> = LazyLock::new(|| {
    let entries: Vec<&Command> = definitions::SECTIONS.iter().copied().flatten().collect();
    let is_subcommand = |entry: &&&Command| entry.name.contains('|');
    let indexed_entries = entries.iter().enumerate().map(|(index, entry)| {
        let following_subcommand_count = entries.iter().skip(index + 1).take_while(is_subcommand).count();
        let subcommands = if is_subcommand(&entry) { 0 } else { following_subcommand_count };
        Command { index, subcommands, ..**entry }
    });
    indexed_entries.collect()
});

static BY_NAME: LazyLock<HashMap<&[u8], &Command>> =
    LazyLock::new(|| top_level().map(|command| (command.name.as_bytes(), command)).collect());

/// Finds a top-level command by name, ignoring case. Use [`resolve`] for subcommands.
#[inline]
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    let mut lowercase_name = [0; NAME_BYTES_MAX];
    let lowercase_name = lowercase_name.get_mut(..name.len())?;
    lowercase_name.copy_from_slice(name);
    lowercase_name.make_ascii_lowercase();
    BY_NAME.get(&*lowercase_name).copied()
}

/// All commands. Each container is followed by its subcommands.
pub fn all() -> &'static [Command] {
    &TABLE
}

/// The names of all ACL categories.
pub fn category_names() -> &'static [&'static str] {
    CATEGORIES
}

/// All commands and subcommands in the ACL category `name`, ignoring case; `None` if there is no such
/// category.
pub fn in_category(name: &[u8]) -> Option<impl Iterator<Item = &'static Command>> {
    let category = CATEGORIES.iter().find(|category| category.as_bytes().eq_ignore_ascii_case(name))?;
    Some(TABLE.iter().filter(move |command| command.categories().any(|candidate| candidate == *category)))
}

/// All commands, excluding subcommands.
fn top_level() -> impl Iterator<Item = &'static Command> {
    TABLE.iter().filter(|command| !command.name.contains('|'))
}

impl Command {
    /// The command's index in [`all`], for use with per-command arrays such as counters.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Whether the command affects only its own connection.
    pub fn is_connection_local(&self) -> bool {
        self.group == Group::Connection
    }

    /// Whether the command has all of `traits`.
    pub fn has(&self, traits: Traits) -> bool {
        self.traits.contains(traits)
    }

    /// Whether the command operates only on data, and so does not need access to the state of the client's
    /// connection.
    pub fn is_data_command(&self) -> bool {
        self.flags.contains("write") || self.flags.contains("readonly") || self.group == Group::Scripting
    }

    /// Whether the command is EVAL, EVALSHA, FCALL or one of their read-only variants.
    pub fn runs_script(&self) -> bool {
        self.group == Group::Scripting && !self.keys.is_empty()
    }

    /// The command's keyspace events, if any of them can be among the `enabled` ones.
    pub fn enabled_events(&self, enabled: KeyEvents) -> Option<&EventSpec> {
        self.events.as_ref().filter(|events| events.is_enabled(enabled))
    }

    /// Whether `arg_count`, which includes the command's name, satisfies the arity.
    pub fn accepts_arg_count(&self, arg_count: usize) -> bool {
        let required_count = self.arity.unsigned_abs();
        if self.arity < 0 { arg_count >= required_count } else { arg_count == required_count }
    }

    /// The name without the container: `get` for `config|get`.
    fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, name)| name)
    }

    /// Whether the command has subcommands, which makes it a container.
    pub fn has_subcommands(&self) -> bool {
        self.subcommands > 0
    }

    /// The command itself, followed by its subcommands.
    pub fn with_subcommands(&self) -> &'static [Command] {
        TABLE.get(self.index..=self.index + self.subcommands).unwrap_or_default()
    }

    /// The command's subcommands; empty unless it is a container.
    fn subcommands(&self) -> &'static [Command] {
        let first = self.index + 1;
        TABLE.get(first..first + self.subcommands).unwrap_or_default()
    }

    /// Finds a subcommand by name, ignoring case.
    fn subcommand(&self, name: &[u8]) -> Option<&'static Command> {
        self.subcommands().iter().find(|command| command.short_name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// All of the command's ACL categories. As in Redis, most follow from the flags.
    fn categories(&self) -> impl Iterator<Item = &'static str> {
        let (flags, explicit_categories) = (self.flags, self.categories);
        let is_implied = move |category: &str| match category {
            // `EVAL_RO` and the other read-only scripting commands are not in `@read`, because each command
            // that a script calls gets its own ACL check.
            "read" => flags.contains("readonly") && !explicit_categories.contains("scripting"),
            "dangerous" => flags.contains("admin"),
            "slow" => !flags.contains("fast"),
            "write" | "admin" | "pubsub" | "blocking" | "fast" => flags.contains(category),
            _ => false,
        };
        CATEGORIES
            .iter()
            .copied()
            .filter(move |category| explicit_categories.contains(category) || is_implied(category))
    }

    /// The indexes of the arguments that are keys, each with its key flags.
    pub fn keys<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, FlagSet)> + use<'a> {
        self.keys.iter().flat_map(move |spec| spec.indexes(args).map(move |index| (index, spec.flags)))
    }
}

impl Group {
    /// The group's name in the reply of `COMMAND DOCS`.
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
