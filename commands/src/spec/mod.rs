//! Command specs. A *spec* is a command's entry in the command table: its handler, arity, flags, key
//! positions and documentation. Dispatch, ACL checks and the replies of `COMMAND` are derived from it.
//!
//! Names, arity, flags, ACL categories, command tips and key positions are those of Redis 7.2, so that
//! clients that read `COMMAND` get what they expect.

mod builder;
mod event_classes;
pub mod events;
mod expiry_argument;
mod flags;
mod handler;
pub(crate) mod key_spec;
mod lookups;
mod server_command;
mod traits;

use gyre_protocol::Args;

use crate::collection::{CollectionCommand, ElementAccess};
use crate::multi_key::Combiner;
use events::EventSpec;
use key_spec::KeySpec;

pub use event_classes::NotificationFlags;
pub(crate) use expiry_argument::ExpiryArgument;
pub use flags::{Categories, Flags, KeyFlags};
pub use handler::{Handler, KeyEnv, KeyOp, KeyResult, ReadReply, StringUpdate};
pub use lookups::Lookups;
pub use server_command::ServerCommand;
pub use traits::Traits;

/// The summary of every `HELP` subcommand.
pub(crate) const HELP_SUMMARY: &str = "List the subcommands with their syntax and purpose";

/// An entry of the command table. A command that has subcommands, such as `CONFIG`, is called their
/// *container*.
#[derive(Clone, Copy)]
pub struct CommandSpec {
    /// The name in lowercase. A subcommand's name includes its container, as in `config|get`.
    pub name: &'static str,
    pub handler: Handler,
    /// Which elements of a collection the command may access.
    elements: ElementAccess,
    /// The number of arguments, including the names of the command and subcommand. A negative value `-n`
    /// means at least `n`.
    pub arity: isize,
    pub flags: Flags,
    /// The ACL categories, except for those that [follow from the flags](CommandSpec::categories).
    pub(crate) categories: Categories,
    /// Redis's command tips, such as `request_policy:all_nodes`, which tell proxies and cluster clients how
    /// to handle the command.
    pub(crate) tips: &'static [&'static str],
    /// Which arguments are keys.
    pub(crate) keys: &'static [KeySpec],
    /// Computes the key flags of a request, if its options decide whether the key is read or written.
    variable_key_flags: Option<fn(Args<'_>) -> KeyFlags>,
    /// Which argument, if any, holds an expiry time or a TTL.
    expiry: Option<ExpiryArgument>,
    /// Gyre's own flags, which `COMMAND` does not report.
    traits: Traits,
    /// The keyspace events that the command causes, if any.
    pub(crate) events: Option<EventSpec>,
    /// Set if the command can cause `keymiss` although it fails.
    pub lookups: Option<Lookups>,
    pub(crate) group: Group,
    /// The Redis version that introduced the command, or the Gyre version for Gyre's own commands.
    pub(crate) since: &'static str,
    /// A one-line description.
    pub(crate) summary: &'static str,
    /// The time complexity on one node, assuming that the key is in that node's row cache. The text defines
    /// each variable that it uses, as in "O(N) for N fields".
    pub(crate) complexity: &'static str,
    /// Set if the command is deprecated.
    pub(crate) deprecated: Option<Deprecation>,
    /// The arguments, in the notation of `table/syntax.rs`.
    pub(crate) arguments: &'static str,
    /// The command's index in the table. It is set when the table is built.
    pub(crate) index: usize,
    /// The number of subcommands, which is set when the table is built. The entries of the subcommands
    /// directly follow this entry.
    pub(crate) subcommands: usize,
}

/// The section of the documentation that a command belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Group {
    Bitmap,
    #[strum(serialize = "bf")]
    Bloom,
    Cluster,
    Connection,
    Generic,
    Geo,
    Gyre,
    Hash,
    Hyperloglog,
    Json,
    List,
    #[strum(serialize = "pubsub")]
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
pub(crate) struct Deprecation {
    /// The Redis version that deprecated the command.
    pub(crate) since: &'static str,
    pub(crate) replaced_by: &'static str,
}

impl PartialEq for CommandSpec {
    fn eq(&self, other: &CommandSpec) -> bool {
        self.name == other.name
    }
}

impl std::fmt::Debug for CommandSpec {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.name)
    }
}

impl CommandSpec {
    /// The command's index in the table, for use with per-command arrays such as counters.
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
        self.flags.contains(Flags::WRITE)
            || self.flags.contains(Flags::READONLY)
            || self.group == Group::Scripting
    }

    /// Whether the command is `EVAL`, `EVALSHA`, `FCALL` or one of their read-only variants.
    pub fn runs_script(&self) -> bool {
        self.group == Group::Scripting && !self.keys.is_empty()
    }

    /// The command's keyspace events, if any of them can be among the `enabled` ones.
    pub fn enabled_events(&self, enabled: NotificationFlags) -> Option<&EventSpec> {
        if enabled.is_enabled()
            && enabled.contains(events::KEY_MISS)
            && (self.variable_key_flags.is_some()
                || self.keys.iter().any(|spec| self.reports_miss(spec.flags)))
        {
            return Some(self.events.as_ref().unwrap_or(&EventSpec::READ_ONLY));
        }
        self.events.as_ref().filter(|events| events.is_enabled(enabled))
    }

    /// Whether the command causes the event `keymiss` if a key with `key_flags` does not exist. A blocking
    /// command does not, because it would repeat the event in each attempt.
    pub fn reports_miss(&self, key_flags: KeyFlags) -> bool {
        (key_flags.contains(KeyFlags::RO)
            || key_flags.contains(KeyFlags::RW) && self.has(Traits::KEY_MISS_ON_WRITE))
// `SET` reports a miss only if it returns the old value.
&& (self.variable_key_flags.is_none() || key_flags != KeyFlags::RW | KeyFlags::UPDATE)
            && self.is_data_command()
            && !self.runs_script()
            && !self.flags.contains(Flags::BLOCKING)
            && !self.has(Traits::NO_KEY_MISS)
    }

    /// Whether `arg_count`, which includes the command's name, satisfies the arity.
    pub fn accepts_arg_count(&self, arg_count: usize) -> bool {
        let required_count = self.arity.unsigned_abs();
        if self.arity < 0 { arg_count >= required_count } else { arg_count == required_count }
    }

    /// The name without the container: `get` for `config|get`.
    pub(crate) fn short_name(&self) -> &'static str {
        self.name.split_once('|').map_or(self.name, |(_, name)| name)
    }

    /// Whether the command has subcommands, which makes it a container.
    pub fn has_subcommands(&self) -> bool {
        self.subcommands > 0
    }

    /// Whether a request for this command can name keys.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Whether this is a subcommand, such as `CONFIG GET`.
    pub fn is_subcommand(&self) -> bool {
        self.name.contains('|')
    }

    /// The [`ServerCommand`] variant of this command, if its handler is in the server crate.
    pub fn server_command(&self) -> Option<ServerCommand> {
        if let Handler::Server(command) = self.handler { Some(command) } else { None }
    }

    /// Whether this is the spec of `command`.
    pub fn is(&self, command: ServerCommand) -> bool {
        self.server_command() == Some(command)
    }

    /// The command's handler, if it is a [`Handler::Combine`].
    pub fn combiner(&self) -> Option<Combiner> {
        if let Handler::Combine(combiner) = self.handler { Some(combiner) } else { None }
    }

    /// The parts of the spec that are needed to run the command on a single collection; `None` if the command
    /// has another kind of handler.
    pub fn collection_command(&self) -> Option<CollectionCommand> {
        let (Handler::Collection(run) | Handler::NamedCollection(run)) = self.handler else { return None };
        let may_add_data = self.flags.contains(Flags::DENYOOM);
        Some(CollectionCommand { name: self.name, run, elements: self.elements, may_add_data })
    }

    /// The argument that holds the destination database of `MOVE` or `COPY`, if any.
    pub fn target_db_argument<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        (self.events?.target_db)(args)
    }

    /// The index of the argument that holds an expiry time or a TTL, if any, and the number of milliseconds
    /// per unit of that argument (1 or 1,000).
    pub fn expiry_argument(&self, args: Args<'_>) -> Option<(usize, u64)> {
        self.expiry?.find(args)
    }

    /// All of the command's ACL categories. As in Redis, most follow from the flags.
    pub(crate) fn categories(&self) -> Categories {
        let has = |flag| self.flags.contains(flag);
        let implied = [
            // `EVAL_RO` is not in `@read`, because each command that a script calls gets its own ACL check.
            (has(Flags::READONLY) && !self.categories.contains(Categories::SCRIPTING), Categories::READ),
            (has(Flags::WRITE), Categories::WRITE),
            (has(Flags::ADMIN), Categories::ADMIN | Categories::DANGEROUS),
            (has(Flags::PUBSUB), Categories::PUBSUB),
            (has(Flags::BLOCKING), Categories::BLOCKING),
            (has(Flags::FAST), Categories::FAST),
            (!has(Flags::FAST), Categories::SLOW),
        ];
        self.categories | implied.into_iter().filter_map(|(applies, set)| applies.then_some(set)).collect()
    }

    /// Like [`CommandSpec::keys`], but with the exact key flags for this request, which may depend on its
    /// options.
    pub fn keys_with_access<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, KeyFlags)> + use<'a> {
        let exact_flags = self.variable_key_flags.map(|flags_of| flags_of(args));
        self.keys(args).map(move |(index, flags)| (index, exact_flags.unwrap_or(flags)))
    }

    /// The indexes of the arguments that are keys, each with its key flags.
    pub fn keys<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (usize, KeyFlags)> + use<'a> {
        self.keys.iter().flat_map(move |spec| spec.indexes(args).map(move |index| (index, spec.flags)))
    }
}
