//! Resolves a request to its entry in the command table, or to the error that Redis would return.

use gyre_protocol::{Args, Reply};

use super::{CommandSpec, lookup, unsupported};
use crate::args::{QUOTED_BYTES_MAX, printable, printable_prefix};
use crate::spec::ServerCommand;

/// Finds the command or subcommand that `args` name, and checks the number of arguments.
///
/// # Errors
/// Returns the error reply for an unknown command, an unknown subcommand or a wrong number of arguments. The
/// connection stays open.
#[inline]
pub fn resolve(args: Args<'_>) -> Result<&'static CommandSpec, Reply> {
    let Some(mut command) = lookup(args.arg(0)) else {
        return Err(unknown_command(args));
    };
    if command.subcommands > 0 && args.len() > 1 {
        command = match command.subcommand(args.arg(1)) {
            Some(subcommand) => subcommand,
            None => return Err(unsupported::specific_error(args).unwrap_or_else(|| unknown_subcommand(args))),
        };
    }
    if command.accepts_arg_count(args.len()) { Ok(command) } else { Err(wrong_arity(command)) }
}

#[cold]
fn unknown_command(args: Args<'_>) -> Reply {
    let mut arguments = String::new();
    for arg in args.from(1) {
        if arguments.len() >= QUOTED_BYTES_MAX {
            break;
        }
        let echo = printable_prefix(arg, QUOTED_BYTES_MAX - arguments.len());
        arguments.push('\'');
        arguments.push_str(&echo);
        arguments.push_str("' ");
    }
    let name = printable(args.arg(0));
    if let Some(feature) = unsupported::feature_of(args.arg(0)) {
        // Clients detect missing features by the beginning of this message.
        return Reply::error(format!(
            "ERR unknown command '{name}': not supported, because Gyre does not implement {feature}"
        ));
    }
    let separator = if args.len() > 1 { ", with args beginning with: " } else { "" };
    Reply::error(format!("ERR unknown command '{name}'{separator}{arguments}"))
}

#[cold]
fn unknown_subcommand(args: Args<'_>) -> Reply {
    let container = printable(args.arg(0)).to_ascii_uppercase();
    let name = printable(args.arg(1));
    Reply::Error(format!("ERR unknown subcommand '{name}'. Try {container} HELP.").into())
}

/// The start of the error for a rejected EXEC.
const EXEC_ABORT_PREFIX: &str = "EXECABORT Transaction discarded because of:";

/// The error for a request with too few or too many arguments.
#[cold]
pub fn wrong_arity(command: &CommandSpec) -> Reply {
    // When EXEC is rejected, the queued commands are discarded. The error then starts with `EXECABORT`
    // instead of `ERR`, so that the client knows that they were discarded.
    let prefix = if command.is(ServerCommand::Exec) { EXEC_ABORT_PREFIX } else { "ERR" };
    Reply::Error(format!("{prefix} wrong number of arguments for '{}' command", command.name).into())
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;

    fn resolve_to_name(args: &[&str]) -> Result<&'static str, String> {
        let owned_args: OwnedArgs = args.iter().collect();
        resolve(owned_args.args()).map(|command| command.name).map_err(|reply| match reply {
            Reply::Error(text) => text.into_owned(),
            other => panic!("{other:?} is not an error"),
        })
    }

    #[test]
    fn commands_and_subcommands_are_found() {
        assert_eq!(resolve_to_name(&["get", "k"]), Ok("get"));
        assert_eq!(resolve_to_name(&["Config", "GeT", "*"]), Ok("config|get"));
        assert_eq!(resolve_to_name(&["COMMAND"]), Ok("command"));
        assert_eq!(resolve_to_name(&["CLIENT", "no-evict", "on"]), Ok("client|no-evict"));
    }

    #[test]
    fn errors_have_the_same_text_as_in_redis() {
        let error_text = |args: &[&str]| resolve_to_name(args).unwrap_err();
        assert_eq!(
            error_text(&["foo", "a", "b"]),
            "ERR unknown command 'foo', with args beginning with: 'a' 'b' "
        );
        assert_eq!(error_text(&["foo"]), "ERR unknown command 'foo'");
        assert_eq!(error_text(&["get"]), "ERR wrong number of arguments for 'get' command");
        assert_eq!(error_text(&["get", "a", "b"]), "ERR wrong number of arguments for 'get' command");
        assert_eq!(error_text(&["config"]), "ERR wrong number of arguments for 'config' command");
        assert_eq!(
            error_text(&["CONFIG", "SET", "a"]),
            "ERR wrong number of arguments for 'config|set' command"
        );
        assert_eq!(error_text(&["client", "Nope"]), "ERR unknown subcommand 'Nope'. Try CLIENT HELP.");
    }

    #[test]
    fn the_error_for_an_unknown_command_truncates_the_name_and_the_argument_list_to_128_bytes_each() {
        let long_text = "x".repeat(200);
        let expected = format!(
            "ERR unknown command '{}', with args beginning with: '{}' '{}' ",
            "x".repeat(128),
            "y".repeat(100),
            "x".repeat(25)
        );
        assert_eq!(resolve_to_name(&[&long_text, &"y".repeat(100), &long_text, "z"]).unwrap_err(), expected);
    }
}
