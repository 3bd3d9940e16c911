//! `COMMAND DOCS` and the `HELP` subcommands.
//!
//! Each entry of the command table describes its arguments in a short notation, such as
//! `key value [GET] [EX seconds:integer]` (see `syntax.rs`). This module converts that notation into the
//! nested maps from which redis-cli builds the syntax hints that it shows while the user types.

use gyre_protocol::{Args, Reply};

use super::syntax::{self, Argument, ArgumentKind};
use super::{CommandSpec, introspect, lookup, top_level};
use crate::spec::key_spec::{KeyLocation, KeySpec};

/// `COMMAND DOCS [name …]`: a map from command names to their documentation. Unknown names are omitted.
pub fn docs(names: Args<'_>) -> Reply {
    if names.len() > introspect::NAMES_MAX {
        return Reply::error(introspect::TOO_MANY_NAMES);
    }
    let commands: Vec<&CommandSpec> = if names.is_empty() {
        top_level().collect()
    } else {
        names.iter().filter_map(introspect::by_full_name).collect()
    };
    Reply::Map(commands.into_iter().map(docs_entry).collect())
}

/// The reply to a `HELP` subcommand, as an array of lines. The first element of `args` names the container,
/// which is the command whose subcommands are listed, such as `CONFIG`.
pub fn help(args: Args<'_>) -> Reply {
    lookup(args.arg(0)).map_or(Reply::NullArray, container_help)
}

fn container_help(container: &CommandSpec) -> Reply {
    let mut lines = vec![format!(
        "{} <subcommand> [argument ...], where <subcommand> is one of:",
        container.name.to_ascii_uppercase()
    )];
    let subcommands = container.subcommands().iter().filter(|command| command.short_name() != "help");
    for command in subcommands {
        let name = command.short_name().to_ascii_uppercase();
        let arguments = syntax::display(&syntax::parse(command.arguments).unwrap_or_default());
        lines.push(format!("{name} {arguments}").trim_end().to_owned());
        lines.push(format!("    {}", command.summary));
    }
    lines.push("HELP".to_owned());
    lines.push(format!("    {}", crate::spec::HELP_SUMMARY));
    Reply::Array(lines.into_iter().map(Reply::simple).collect())
}

/// The name and the documentation of `command`, as one entry of the map that `COMMAND DOCS` returns.
fn docs_entry(command: &CommandSpec) -> (Reply, Reply) {
    let mut pairs = vec![
        ("summary", Reply::text(command.summary)),
        ("since", Reply::text(command.since)),
        ("group", Reply::text(command.group.as_ref())),
    ];
    if !command.complexity.is_empty() {
        pairs.push(("complexity", Reply::text(command.complexity)));
    }
    if let Some(deprecation) = command.deprecated {
        pairs.push(("doc_flags", Reply::Set(vec![Reply::simple("deprecated")])));
        pairs.push(("deprecated_since", Reply::text(deprecation.since)));
        pairs.push(("replaced_by", Reply::text(deprecation.replaced_by)));
    }
    let tree = syntax::parse(command.arguments).unwrap_or_default();
    if !tree.is_empty() {
        let mut spec_assigner = KeySpecAssigner { assigned_count: 0, specs: command.keys };
        pairs.push(("arguments", arguments(&tree, &mut spec_assigner)));
    }
    if !command.subcommands().is_empty() {
        pairs.push(("subcommands", Reply::Map(command.subcommands().iter().map(docs_entry).collect())));
    }
    (Reply::text(command.name), Reply::map(pairs))
}

/// `COMMAND DOCS` links each argument that is a key to the [`KeySpec`] that describes the argument's position
/// in a request. This type chooses the index of that spec. The n-th key argument gets the n-th spec, not
/// counting the specs for keys that are not among the arguments ([`KeyLocation::Derived`]). If there are more
/// key arguments than specs, the remaining arguments get the last spec.
struct KeySpecAssigner {
    /// The number of key arguments that have been assigned a spec so far.
    assigned_count: usize,
    specs: &'static [KeySpec],
}

impl KeySpecAssigner {
    /// Returns the index of the spec for the next key argument.
    fn next_spec_index(&mut self) -> usize {
        self.assigned_count += 1;
        let explicit_specs =
            self.specs.iter().enumerate().filter(|(_, spec)| spec.location != KeyLocation::Derived);
        explicit_specs.take(self.assigned_count).last().map_or(0, |(index, _)| index)
    }

    /// The index of the spec for keys whose names are derived from a pattern, as in `SORT … BY pattern`.
    /// Returns `None` if the command has no such spec.
    fn pattern_spec_index(&self) -> Option<usize> {
        self.specs.iter().position(|spec| spec.location == KeyLocation::Derived)
    }
}

fn arguments(tree: &[Argument<'_>], spec_assigner: &mut KeySpecAssigner) -> Reply {
    Reply::Array(tree.iter().map(|argument| argument_map(argument, spec_assigner)).collect())
}

fn argument_map(argument: &Argument<'_>, spec_assigner: &mut KeySpecAssigner) -> Reply {
    let kind = match &argument.kind {
        ArgumentKind::Value(kind) => kind,
        ArgumentKind::PureToken => "pure-token",
        ArgumentKind::OneOf(_) => "oneof",
        ArgumentKind::Block(_) => "block",
    };
    let mut pairs =
        vec![("name", Reply::text(argument.name.to_ascii_lowercase())), ("type", Reply::text(kind))];
    if matches!(argument.kind, ArgumentKind::Value(_) | ArgumentKind::PureToken) {
        pairs.push(("display_text", Reply::text(argument.name.to_ascii_lowercase())));
    }
    let key_spec = match kind {
        "key" => Some(spec_assigner.next_spec_index()),
        "pattern" => spec_assigner.pattern_spec_index(),
        _ => None,
    };
    if let Some(index) = key_spec {
        pairs.push(("key_spec_index", Reply::count(index)));
    }
    if let Some(token) = argument.token {
        pairs.push(("token", Reply::text(token)));
    }
    let flags = [(argument.is_optional, "optional"), (argument.is_repeatable, "multiple")];
    let flags: Vec<Reply> =
        flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| Reply::simple(name)).collect();
    if !flags.is_empty() {
        pairs.push(("flags", Reply::Array(flags)));
    }
    if let ArgumentKind::OneOf(children) | ArgumentKind::Block(children) = &argument.kind {
        pairs.push(("arguments", arguments(children, spec_assigner)));
    }
    Reply::map(pairs)
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::table::all;

    /// The value of `key` in a map.
    fn field<'r>(reply: &'r Reply, key: &str) -> &'r Reply {
        let Reply::Map(pairs) = reply else { panic!("{reply:?} is not a map") };
        &pairs
            .iter()
            .find(|(name, _)| *name == Reply::text(key))
            .unwrap_or_else(|| panic!("no field {key}"))
            .1
    }

    #[test]
    fn the_syntax_of_every_command_parses_and_matches_its_arity() {
        for command in all() {
            let tree =
                syntax::parse(command.arguments).unwrap_or_else(|| panic!("bad syntax in {}", command.name));
            let name_count = command.name.split('|').count();
            let required_arg_count: usize =
                tree.iter().filter(|argument| !argument.is_optional).map(min_arg_count).sum();
            if command.subcommands().is_empty() && command.name != "debug" {
                assert!(
                    command.accepts_arg_count(name_count + required_arg_count),
                    "{}: {}",
                    command.name,
                    command.arguments
                );
            }
            if command.arity > 0 {
                assert!(
                    tree.iter().all(|a| !a.is_optional && !a.is_repeatable),
                    "{} has a fixed arity, but its syntax has optional or repeated arguments",
                    command.name
                );
            }
        }
    }

    /// The minimum number of request arguments that `argument` consumes.
    fn min_arg_count(argument: &syntax::Argument<'_>) -> usize {
        let count = match &argument.kind {
            syntax::ArgumentKind::PureToken => return 1,
            syntax::ArgumentKind::Value(_) => 1,
            syntax::ArgumentKind::OneOf(choices) => choices.iter().map(min_arg_count).min().unwrap_or(0),
            syntax::ArgumentKind::Block(items) => {
                items.iter().filter(|item| !item.is_optional).map(min_arg_count).sum()
            }
        };
        count + usize::from(argument.token.is_some())
    }

    #[test]
    fn the_docs_of_the_set_command_have_the_fields_that_redis_cli_needs_for_syntax_hints() {
        let names: OwnedArgs = ["SET", "nosuch", "config|get"].into_iter().collect();
        let reply = docs(names.args());
        let Reply::Map(entries) = &reply else { panic!("expected a map") };
        assert_eq!(entries.len(), 2, "unknown names are omitted");
        let set = field(&reply, "set");
        assert_eq!(field(set, "group"), &Reply::text("string"));
        let Reply::Array(arguments) = field(set, "arguments") else { panic!("expected an array") };
        assert_eq!(field(&arguments[0], "key_spec_index"), &Reply::Integer(0));
        assert_eq!(field(&arguments[3], "token"), &Reply::text("GET"));
        assert_eq!(field(&arguments[3], "flags"), &Reply::Array(vec![Reply::simple("optional")]));
    }

    #[test]
    fn command_docs_without_arguments_describes_every_command() {
        let Reply::Map(entries) = docs(OwnedArgs::default().args()) else { panic!("expected a map") };
        assert_eq!(entries.len(), top_level().count());
    }

    #[test]
    fn help_lists_each_subcommand_with_its_arguments() {
        let Reply::Array(lines) = help(["config", "help"].into_iter().collect::<OwnedArgs>().args()) else {
            panic!("expected an array")
        };
        assert_eq!(
            lines[0],
            Reply::simple("CONFIG <subcommand> [argument ...], where <subcommand> is one of:")
        );
        assert!(lines.contains(&Reply::simple("SET parameter value [parameter value ...]")));
        assert_eq!(lines.len(), 1 + 2 * 5);
    }
}
