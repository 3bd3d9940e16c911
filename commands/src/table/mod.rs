//! The command table, which collects the *specs* (declarations) of all commands, and finds them by name.
//!
//! To add a data command, add its spec and its handler to the file for its type. The test in `docs_page.rs`
//! then fails, and prints what to add to `docs/commands.md`.
//!
//! [`resolve`] finds the command for a request and checks its arity. [`introspect`] and [`docs`] build the
//! replies of `COMMAND` from the table.

pub mod docs;
#[cfg(test)]
mod docs_page;
pub mod introspect;
mod resolve;
mod syntax;
#[cfg(test)]
mod tests;
mod unsupported;

pub use introspect::{by_full_name, find_by_args};
pub use resolve::{resolve, wrong_arity};

use std::sync::LazyLock;

use hashbrown::HashMap;

use crate::args::is_keyword;
use crate::collection::CollectionCommand;
use crate::error::CommandError;
use crate::spec::Categories;
use crate::{
    algebra, bitmap, bloom, generic, geo, hash, hyperloglog, json, list, multi_pop, replace, scan, server,
    set, siblings, sorted_set, stream, string,
};

pub use crate::spec::{CommandSpec, Flags, Handler, KeyFlags, ServerCommand, Traits};

/// The specs of each file that declares commands.
const SECTIONS: &[&[CommandSpec]] = &[
    server::connection::COMMANDS,
    server::pubsub::COMMANDS,
    server::admin::COMMANDS,
    server::acl::COMMANDS,
    generic::object::COMMANDS,
    server::diagnostics::COMMANDS,
    server::command::COMMANDS,
    generic::dump::COMMANDS,
    generic::COMMANDS,
    server::keys::COMMANDS,
    generic::sort::COMMANDS,
    generic::expiry::COMMANDS,
    string::COMMANDS,
    string::multi_key::COMMANDS,
    string::lcs::COMMANDS,
    string::conditional::COMMANDS,
    string::increx::COMMANDS,
    bitmap::COMMANDS,
    bitmap::bitfield::COMMANDS,
    hash::COMMANDS,
    hash::expiry::COMMANDS,
    scan::COMMANDS,
    list::COMMANDS,
    list::moves::COMMANDS,
    multi_pop::COMMANDS,
    set::COMMANDS,
    algebra::COMMANDS,
    sorted_set::add::COMMANDS,
    sorted_set::COMMANDS,
    sorted_set::range::COMMANDS,
    sorted_set::pop::COMMANDS,
    sorted_set::algebra::COMMANDS,
    geo::COMMANDS,
    stream::COMMANDS,
    stream::multi_key::COMMANDS,
    stream::pending::COMMANDS,
    stream::group::COMMANDS,
    stream::info::COMMANDS,
    stream::delete::COMMANDS,
    stream::idempotence::COMMANDS,
    hyperloglog::COMMANDS,
    json::COMMANDS,
    json::update::COMMANDS,
    json::read::COMMANDS,
    bloom::COMMANDS,
    server::cluster::COMMANDS,
    server::gyre::COMMANDS,
    siblings::COMMANDS,
    server::scripting::COMMANDS,
    server::transactions::COMMANDS,
];

/// `gyre.combine key command argument …`: runs a [`Handler::Combine`] whose only source is `key`, and returns
/// the result instead of storing it. Replies with nil if the command takes too long.
pub(crate) const COMBINE: CollectionCommand = CollectionCommand::internal("gyre.combine", |key, args| {
    let (name, args) = args.split_first().ok_or(CommandError::SYNTAX)?;
    let command = lookup(name).and_then(CommandSpec::combiner).ok_or(CommandError::SYNTAX)?;
    key.search(|| Ok((command.run)(std::slice::from_ref(key), args)?.pack()))
        .unwrap_or(Ok(gyre_protocol::Reply::Null))
});

/// The internal commands, which handlers run on a collection as steps of other commands. They are listed here
/// so that the key's primary can find them by name. Clients cannot call them.
const INTERNAL_COMMANDS: &[CollectionCommand] = &[
    COMBINE,
    algebra::PROBE,
    algebra::MEMBER_IDS,
    generic::sort::SORT_ELEMENTS,
    replace::REPLACE,
    hyperloglog::MERGE,
    hash::expiry::DELETE_EXPIRED,
    json::MGET_ONE_KEY,
    json::CHECK_SET,
    stream::multi_key::XREAD_ONE_STREAM,
    stream::multi_key::XREADGROUP_ONE_STREAM,
    stream::multi_key::RESOLVE_START,
    stream::multi_key::CHECK_GROUP,
    stream::multi_key::HAS_NEW_ENTRIES,
    stream::multi_key::NEWEST_ENTRY,
    stream::CONSUMER_COUNT,
    generic::object::ENCODING,
    sorted_set::pop::MPOP_MIN,
    sorted_set::pop::MPOP_MAX,
    crate::collection::SEED,
    crate::collection::DEFER,
];

/// The maximum length of a name that can be looked up, including full names such as `xgroup|createconsumer`.
const NAME_BYTES_MAX: usize = 24;

/// All commands and subcommands, by index.
static TABLE: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let entries: Vec<&CommandSpec> = SECTIONS.iter().copied().flatten().collect();
    let is_subcommand = |entry: &&&CommandSpec| entry.is_subcommand();
    let indexed_entries = entries.iter().enumerate().map(|(index, entry)| {
        let following_subcommand_count = entries.iter().skip(index + 1).take_while(is_subcommand).count();
        let subcommands = if is_subcommand(&entry) { 0 } else { following_subcommand_count };
        let mut entry = **entry;
        (entry.index, entry.subcommands) = (index, subcommands);
        entry
    });
    indexed_entries.collect()
});

static BY_NAME: LazyLock<HashMap<&[u8], &CommandSpec>> =
    LazyLock::new(|| top_level().map(|command| (command.name.as_bytes(), command)).collect());

/// Finds a top-level command by name, ignoring case. Use [`resolve`] for subcommands.
#[inline]
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    get_ignoring_case(&BY_NAME, name)
}

/// Finds a command that a primary can run on a collection, by its full name, ignoring case.
pub fn find_collection_command(name: &[u8]) -> Option<CollectionCommand> {
    static BY_FULL_NAME: LazyLock<HashMap<&[u8], CollectionCommand>> =
        LazyLock::new(|| collection_commands().map(|command| (command.name.as_bytes(), command)).collect());
    get_ignoring_case(&BY_FULL_NAME, name)
}

pub(crate) fn collection_commands() -> impl Iterator<Item = CollectionCommand> {
    TABLE.iter().filter_map(CommandSpec::collection_command).chain(INTERNAL_COMMANDS.iter().copied())
}

#[inline]
fn get_ignoring_case<T: Copy>(map: &HashMap<&[u8], T>, name: &[u8]) -> Option<T> {
    let mut lowercase_name = [0; NAME_BYTES_MAX];
    let lowercase_name = lowercase_name.get_mut(..name.len())?;
    lowercase_name.copy_from_slice(name);
    lowercase_name.make_ascii_lowercase();
    map.get(&*lowercase_name).copied()
}

/// All commands. Each container is followed by its subcommands.
pub fn all() -> &'static [CommandSpec] {
    &TABLE
}

/// The names of all ACL categories.
pub fn category_names() -> Vec<String> {
    Categories::all().names().collect()
}

/// All commands and subcommands in the ACL category `name`, ignoring case; `None` if there is no such
/// category.
pub fn in_category(name: &[u8]) -> Option<impl Iterator<Item = &'static CommandSpec>> {
    let (_, category) = Categories::all().iter_names().find(|(category, _)| is_keyword(name, category))?;
    Some(TABLE.iter().filter(move |command| command.categories().contains(category)))
}

/// All commands, excluding subcommands.
fn top_level() -> impl Iterator<Item = &'static CommandSpec> {
    TABLE.iter().filter(|command| !command.is_subcommand())
}

impl CommandSpec {
    /// The command itself, followed by its subcommands.
    pub fn with_subcommands(&self) -> &'static [CommandSpec] {
        TABLE.get(self.index..=self.index + self.subcommands).unwrap_or_default()
    }

    /// The command's subcommands; empty unless it is a container.
    fn subcommands(&self) -> &'static [CommandSpec] {
        let first = self.index + 1;
        TABLE.get(first..first + self.subcommands).unwrap_or_default()
    }

    /// Finds a subcommand by name, ignoring case.
    fn subcommand(&self, name: &[u8]) -> Option<&'static CommandSpec> {
        self.subcommands().iter().find(|command| command.short_name().as_bytes().eq_ignore_ascii_case(name))
    }
}
