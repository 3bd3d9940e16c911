//! The builder with which commands are declared. A command's *spec* (its entry in the command table) is
//! written as a constructor on [`Group`], followed by one call for each field of [`CommandSpec`] that differs
//! from its default.
//!
//! Lists of specs are exempt from rustfmt, so that related calls can share a line. By convention, the calls
//! that affect behavior come first, and the documentation last.

use gyre_protocol::Args;
use gyre_storage::ElementKind;

use super::events::{EventLog, EventSpec};
use super::key_spec::KeySpec;
use super::{
    Categories, CommandSpec, Deprecation, ExpiryArgument, Flags, Group, HELP_SUMMARY, Handler, KeyFlags,
    Lookups, ServerCommand, Traits,
};
use crate::collection::{CollectionCommand, ElementAccess, NameArgs};

impl Group {
    /// A command of this group, in the group's ACL category.
    pub(crate) const fn command(self, name: &'static str, arity: isize, handler: Handler) -> CommandSpec {
        CommandSpec {
            name,
            handler,
            elements: ElementAccess::Any,
            arity,
            flags: Flags::empty(),
            categories: self.category(),
            tips: &[],
            keys: &[],
            variable_key_flags: None,
            expiry: None,
            traits: Traits::empty(),
            events: None,
            lookups: None,
            group: self,
            since: "",
            summary: "",
            complexity: "O(1)",
            deprecated: None,
            arguments: "",
            index: 0,
            subcommands: 0,
        }
    }

    /// A command that only groups subcommands. Their specs must directly follow this one.
    pub(crate) const fn container(self, name: &'static str) -> CommandSpec {
        self.command(name, -2, Handler::Subcommands).acl("").complexity("See the subcommands")
    }

    /// A `HELP` subcommand.
    pub(crate) const fn help(self, name: &'static str) -> CommandSpec {
        self.command(name, 2, Handler::Server(ServerCommand::Help))
            .flags("loading stale")
            .summary(HELP_SUMMARY)
    }

    const fn category(self) -> Categories {
        match self {
            Self::Bitmap => Categories::BITMAP,
            Self::Connection => Categories::CONNECTION,
            Self::Generic => Categories::KEYSPACE,
            Self::Bloom => Categories::BLOOM,
            Self::Json => Categories::JSON,
            Self::Geo => Categories::GEO,
            Self::Hash => Categories::HASH,
            Self::Hyperloglog => Categories::HYPERLOGLOG,
            Self::List => Categories::LIST,
            Self::Scripting => Categories::SCRIPTING,
            Self::Set => Categories::SET,
            Self::SortedSet => Categories::SORTEDSET,
            Self::Stream => Categories::STREAM,
            Self::String => Categories::STRING,
            Self::Transactions => Categories::TRANSACTION,
            Self::Cluster | Self::Gyre | Self::PubSub | Self::Server => Categories::empty(),
        }
    }
}

impl CommandSpec {
    /// Sets Redis's command flags from their space-separated `names`.
    pub(crate) const fn flags(self, names: &str) -> Self {
        Self { flags: Flags::parse(names), ..self }
    }

    /// Replaces the group's default ACL category with the space-separated `names`.
    pub(crate) const fn acl(self, names: &str) -> Self {
        Self { categories: Categories::parse(names), ..self }
    }

    pub(crate) const fn key_specs(self, keys: &'static [KeySpec]) -> Self {
        Self { keys, ..self }
    }

    pub(crate) const fn variable_key_flags(self, flags_of: fn(Args<'_>) -> KeyFlags) -> Self {
        Self { variable_key_flags: Some(flags_of), ..self }
    }

    pub(crate) const fn expiry(self, argument: ExpiryArgument) -> Self {
        Self { expiry: Some(argument), ..self }
    }

    pub(crate) const fn with(self, traits: Traits) -> Self {
        Self { traits: self.traits.union(traits), ..self }
    }

    /// Declares that the command accesses only the fields or members that its arguments name, so the rest of
    /// a large collection need not be loaded.
    pub(crate) const fn named_elements(self, kind: ElementKind, names: NameArgs) -> Self {
        Self { elements: ElementAccess::Named(kind, names), ..self }
    }

    /// Declares that the command reads randomly chosen elements, as `SRANDMEMBER` does.
    pub(crate) const fn random_elements(self) -> Self {
        Self { elements: ElementAccess::Random, ..self }
    }

    /// Declares the command's keyspace events. `class` is their letter in `notify-keyspace-events`, and
    /// `describe` generates them after the command has succeeded.
    pub(crate) const fn events(self, class: char, describe: fn(&mut EventLog<'_>)) -> Self {
        Self { events: Some(EventSpec::new(class, describe)), ..self }
    }

    /// Declares which keys the command has looked up if it fails.
    pub(crate) const fn lookups(self, lookups: Lookups) -> Self {
        Self { lookups: Some(lookups), ..self }
    }

    pub(crate) const fn tips(self, tips: &'static [&'static str]) -> Self {
        Self { tips, ..self }
    }

    pub(crate) const fn arguments(self, arguments: &'static str) -> Self {
        Self { arguments, ..self }
    }

    pub(crate) const fn since(self, since: &'static str) -> Self {
        Self { since, ..self }
    }

    pub(crate) const fn complexity(self, complexity: &'static str) -> Self {
        Self { complexity, ..self }
    }

    pub(crate) const fn summary(self, summary: &'static str) -> Self {
        Self { summary, ..self }
    }

    pub(crate) const fn deprecated(self, since: &'static str, replaced_by: &'static str) -> Self {
        Self { deprecated: Some(Deprecation { since, replaced_by }), ..self }
    }

    /// Sets [`EventSpec::target_db`]. Must follow `events`.
    pub(crate) const fn target_db(mut self, target_db: for<'a> fn(Args<'a>) -> Option<&'a [u8]>) -> Self {
        self.events.as_mut().expect("`events` must be called first").target_db = target_db;
        self
    }

    /// Sets [`EventSpec::count`]. Must follow [`CommandSpec::events`].
    pub(crate) const fn event_count(mut self, query: &'static CollectionCommand) -> Self {
        self.events.as_mut().expect("the command has events").count = Some(query);
        self
    }
}
