//! `EVAL`, its variants, and the `SCRIPT` subcommands.

use gyre_cluster::topology::DatabaseRange;
use gyre_commands::args::is_keyword;
use gyre_commands::{CommandError, CommandResult, ServerCommand};
use gyre_protocol::{OwnedArgs, Reply, parse_i64};
use gyre_scripting::{ScriptCode, shebang};

use crate::client::databases::SCRIPTS_DB;
use crate::client::scripts::{self, ScriptRequest, sources};
use crate::client::state::CommandContext;

const NO_SCRIPT: CommandError = CommandError::text("NOSCRIPT No matching script. Please use EVAL.");

/// `EVAL script numkeys key … arg …`, `EVALSHA sha1 …`, and their read-only variants.
pub async fn eval(cx: &CommandContext, args: &OwnedArgs, command: ServerCommand) -> CommandResult {
    let is_evalsha = matches!(command, ServerCommand::Evalsha | ServerCommand::EvalshaRo);
    let is_read_only = matches!(command, ServerCommand::EvalRo | ServerCommand::EvalshaRo);
    let (keys, arguments) = keys_and_arguments(args)?;
    let source = match is_evalsha {
        true => sources::find(cx, args.get(1)).await?.ok_or(NO_SCRIPT)?,
        false => sources::cache_eval_script(cx, args.get(1)).await?,
    };
    let header = shebang::parse_script(source.text())
        .map_err(|error| CommandError::Text(format!("ERR {error}").into()))?;
    let has_no_writes_flag =
        header.flags.is_some_and(|flags| flags.contains(shebang::ScriptFlags::NO_WRITES));
    Ok(scripts::run(cx, ScriptCode::Script(source), keys, arguments, is_read_only || has_no_writes_flag)
        .await)
}

type ByteStrings = Vec<Vec<u8>>;

/// Splits the values that follow `numkeys` in `EVAL`, `FCALL` and their variants into keys and arguments. The
/// first `numkeys` values are the keys.
pub fn keys_and_arguments(args: &OwnedArgs) -> Result<(ByteStrings, ByteStrings), CommandError> {
    let key_count = parse_i64(args.get(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let key_count =
        usize::try_from(key_count).map_err(|_| CommandError::text("ERR Number of keys can't be negative"))?;
    if key_count > args.len().saturating_sub(3) {
        return Err(CommandError::text("ERR Number of keys can't be greater than number of args"));
    }
    let mut keys: ByteStrings = args.from(3).map(<[u8]>::to_vec).collect();
    let arguments = keys.split_off(key_count);
    Ok((keys, arguments))
}

/// `SCRIPT LOAD script`: makes the script available on every node, and returns its SHA-1.
pub async fn load(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    Ok(Reply::text(sources::load(cx, args.get(2)).await?.sha().to_string()))
}

/// `SCRIPT EXISTS sha1 …`.
pub async fn exists(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let mut replies = Vec::new();
    for sha in args.from(2) {
        replies.push(Reply::Integer(sources::find(cx, sha).await?.is_some().into()));
    }
    Ok(Reply::Array(replies))
}

/// `SCRIPT FLUSH [ASYNC|SYNC]`: removes the loaded scripts from all nodes.
pub async fn flush(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    check_flush_mode(args, "ERR SCRIPT FLUSH only support SYNC|ASYNC option")?;
    cx.outside_transaction().flush(DatabaseRange::single(SCRIPTS_DB)).await?;
    Ok(Reply::Ok)
}

/// Validates the optional `ASYNC` or `SYNC` argument of `SCRIPT FLUSH` and `FUNCTION FLUSH`. Any other
/// argument is rejected with `error_message`.
pub fn check_flush_mode(args: &OwnedArgs, error_message: &'static str) -> Result<(), CommandError> {
    match (args.len(), args.get(2)) {
        (2, _) => Ok(()),
        (3, mode) if is_keyword(mode, "SYNC") || is_keyword(mode, "ASYNC") => Ok(()),
        _ => Err(CommandError::text(error_message)),
    }
}

/// `SCRIPT KILL`, `FUNCTION KILL`: aborts the running scripts on all nodes, and discards their writes.
pub async fn kill(cx: &CommandContext) -> CommandResult {
    if !ScriptRequest::KillAll.broadcast(cx).await.is_empty() {
        return Ok(Reply::Ok);
    }
    Err(CommandError::text("NOTBUSY No scripts in execution right now."))
}

/// `SCRIPT SHOW sha1`.
pub async fn show(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    sources::find(cx, args.get(2))
        .await?
        .map(|source| Reply::bulk(source.text()))
        .ok_or(CommandError::text("NOSCRIPT No matching script."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key_and_argument_counts(line: &str) -> Result<(usize, usize), CommandError> {
        let args: OwnedArgs = line.split(' ').collect();
        keys_and_arguments(&args).map(|(keys, arguments)| (keys.len(), arguments.len()))
    }

    #[test]
    fn numkeys_separates_keys_from_arguments() {
        assert_eq!(key_and_argument_counts("EVAL s 2 a b c"), Ok((2, 1)));
        assert_eq!(key_and_argument_counts("EVAL s 0"), Ok((0, 0)));
        assert_eq!(key_and_argument_counts("EVAL s x"), Err(CommandError::NOT_AN_INTEGER));
        assert_eq!(
            key_and_argument_counts("EVAL s -1"),
            Err(CommandError::text("ERR Number of keys can't be negative"))
        );
        let too_many_keys_error =
            CommandError::text("ERR Number of keys can't be greater than number of args");
        assert_eq!(key_and_argument_counts("EVAL s 2 a"), Err(too_many_keys_error));
    }

    #[test]
    fn flush_accepts_at_most_one_of_async_and_sync() {
        let check = |line: &str| check_flush_mode(&line.split(' ').collect(), "no");
        for line in ["SCRIPT FLUSH", "SCRIPT FLUSH async", "FUNCTION FLUSH SYNC"] {
            assert_eq!(check(line), Ok(()), "{line}");
        }
        for line in ["SCRIPT FLUSH FOO", "SCRIPT FLUSH ASYNC SYNC"] {
            assert_eq!(check(line), Err(CommandError::text("no")), "{line}");
        }
    }
}
