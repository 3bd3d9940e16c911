//! From a request to its row, or to Redis's words about why there is none.

use gyre_protocol::{Args, Reply};

use super::{Command, lookup, refusals};
use crate::client::commands::words::{ECHO_BYTES_MAX, echo, shown};

/// The row of the command, or subcommand, that `args` names, with the right number of arguments.
///
/// # Errors
/// The error reply: unknown command, unknown subcommand or wrong number of arguments. The connection stays.
#[inline]
pub fn resolve(args: Args<'_>) -> Result<&'static Command, Reply> {
    let Some(mut command) = lookup(args.arg(0)) else {
        return Err(unknown_command(args));
    };
    if command.subcommands > 0 && args.len() > 1 {
        command = match command.subcommand(args.arg(1)) {
            Some(subcommand) => subcommand,
            None => return Err(refusals::explain(args).unwrap_or_else(|| unknown_subcommand(args))),
        };
    }
    if command.accepts(args.len()) { Ok(command) } else { Err(wrong_arity(command)) }
}

#[cold]
fn unknown_command(args: Args<'_>) -> Reply {
    let mut arguments = String::new();
    for arg in args.from(1) {
        if arguments.len() >= ECHO_BYTES_MAX {
            break;
        }
        let echo = echo(arg, ECHO_BYTES_MAX - arguments.len());
        arguments.push('\'');
        arguments.push_str(&echo);
        arguments.push_str("' ");
    }
    let name = shown(args.arg(0));
    Reply::Error(format!("ERR unknown command '{name}', with args beginning with: {arguments}").into())
}

#[cold]
fn unknown_subcommand(args: Args<'_>) -> Reply {
    let container = shown(args.arg(0)).to_ascii_uppercase();
    let name = shown(args.arg(1));
    Reply::Error(format!("ERR unknown subcommand '{name}'. Try {container} HELP.").into())
}

/// Begins the error of an EXEC that is refused.
pub const EXEC_REFUSED: &str = "EXECABORT Transaction discarded because of:";

/// The error for a request with too few or too many arguments.
#[cold]
pub fn wrong_arity(command: &Command) -> Reply {
    // An EXEC that is refused does away with what was queued.
    let code = if command.name == "exec" { EXEC_REFUSED } else { "ERR" };
    Reply::Error(format!("{code} wrong number of arguments for '{}' command", command.name).into())
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;

    fn resolved(words: &[&str]) -> Result<&'static str, String> {
        let owned: OwnedArgs = words.iter().collect();
        resolve(owned.args()).map(|command| command.name).map_err(|reply| match reply {
            Reply::Error(text) => text.into_owned(),
            other => panic!("{other:?} is not an error"),
        })
    }

    #[test]
    fn commands_and_subcommands_are_found() {
        assert_eq!(resolved(&["get", "k"]), Ok("get"));
        assert_eq!(resolved(&["Config", "GeT", "*"]), Ok("config|get"));
        assert_eq!(resolved(&["COMMAND"]), Ok("command"));
        assert_eq!(resolved(&["CLIENT", "no-evict", "on"]), Ok("client|no-evict"));
    }

    #[test]
    fn errors_are_in_the_words_of_redis() {
        let text = |words: &[&str]| resolved(words).unwrap_err();
        assert_eq!(text(&["foo", "a", "b"]), "ERR unknown command 'foo', with args beginning with: 'a' 'b' ");
        assert_eq!(text(&["foo"]), "ERR unknown command 'foo', with args beginning with: ");
        assert_eq!(text(&["get"]), "ERR wrong number of arguments for 'get' command");
        assert_eq!(text(&["get", "a", "b"]), "ERR wrong number of arguments for 'get' command");
        assert_eq!(text(&["config"]), "ERR wrong number of arguments for 'config' command");
        assert_eq!(text(&["CONFIG", "SET", "a"]), "ERR wrong number of arguments for 'config|set' command");
        assert_eq!(text(&["client", "Nope"]), "ERR unknown subcommand 'Nope'. Try CLIENT HELP.");
    }

    #[test]
    fn an_error_repeats_no_more_than_128_bytes_of_each_kind() {
        let long = "x".repeat(200);
        let expected = format!(
            "ERR unknown command '{}', with args beginning with: '{}' '{}' ",
            "x".repeat(128),
            "y".repeat(100),
            "x".repeat(25)
        );
        assert_eq!(resolved(&[&long, &"y".repeat(100), &long, "z"]).unwrap_err(), expected);
    }
}
