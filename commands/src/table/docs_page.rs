//! Checks that docs/commands.md lists exactly the commands of the command table.

use super::{CommandSpec, top_level};
use crate::spec::Group;

const DOCUMENT: &str = include_str!("../../../docs/commands.md");

/// The sections of docs/commands.md, in order.
const SECTIONS: [(Group, &str); 19] = [
    (Group::String, "Strings and counters"),
    (Group::Bitmap, "Bitmaps"),
    (Group::Hash, "Hashes"),
    (Group::List, "Lists"),
    (Group::Set, "Sets"),
    (Group::SortedSet, "Sorted sets"),
    (Group::Geo, "Geospatial indexes"),
    (Group::Stream, "Streams"),
    (Group::Hyperloglog, "HyperLogLog"),
    (Group::Json, "JSON"),
    (Group::Bloom, "Bloom filters"),
    (Group::Generic, "Keys"),
    (Group::PubSub, "Pub/sub"),
    (Group::Transactions, "Transactions"),
    (Group::Connection, "Connection"),
    (Group::Server, "Server"),
    (Group::Cluster, "Cluster"),
    (Group::Gyre, "Gyre-specific commands"),
    (Group::Scripting, "Scripts and functions"),
];

#[test]
fn the_documentation_lists_exactly_the_commands_in_the_command_table() {
    let command_lists = command_lists();
    assert!(DOCUMENT.contains(&command_lists), "docs/commands.md should end with:\n{command_lists}");
}

/// The expected text: for each section, a heading and one line per command.
fn command_lists() -> String {
    let mut commands: Vec<&CommandSpec> = top_level().collect();
    commands.sort_by_key(|command| command.name);
    let mut text = String::new();
    for (group, title) in SECTIONS {
        let lines: Vec<String> =
            commands.iter().filter(|command| command.group == group).map(|command| line(command)).collect();
        text += &format!("\n## {title}\n\n{}", lines.concat());
    }
    let listed_count = text.lines().filter(|line| line.starts_with("- ")).count();
    assert_eq!(listed_count, commands.len(), "a command group has no section");
    text
}

/// The line for one command. It lists the command's subcommands if there are any, and otherwise gives the
/// command's summary.
fn line(command: &CommandSpec) -> String {
    let name = command.name.to_ascii_uppercase();
    let summary = command.summary.trim_end_matches('.');
    let subcommands =
        command.subcommands().iter().map(|subcommand| subcommand.short_name().to_ascii_uppercase());
    let subcommands: Vec<String> = subcommands.filter(|name| name != "HELP").collect();
    match subcommands.is_empty() {
        true => format!("- `{name}`: {summary}\n"),
        false => format!("- `{name}` {}\n", subcommands.join(", ")),
    }
}
