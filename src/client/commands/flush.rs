//! Commands on whole databases: `DBSIZE`, `FLUSHDB` and `FLUSHALL`.

use gyre_cluster::topology::DatabaseRange;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::SlotSet;

use crate::client::state::CommandContext;

/// `DBSIZE`.
pub async fn dbsize(cx: &CommandContext) -> CommandResult {
    cx.count_keys_in_db(&SlotSet::all()).await
}

/// `FLUSHDB [ASYNC|SYNC]`. `ASYNC` and `SYNC` behave the same: the command records a flush version, which
/// deletes all keys of the database before the reply is sent. Compaction frees the disk space of those keys
/// later.
pub async fn flushdb(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    check_mode(args)?;
    cx.flush(DatabaseRange::single(cx.db())).await?;
    Ok(Reply::Ok)
}

/// `FLUSHALL [ASYNC|SYNC]`: deletes the keys of all databases by recording a single flush version.
pub async fn flushall(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    check_mode(args)?;
    let databases = cx.node().config.load().databases;
    cx.flush(DatabaseRange::all(databases)).await?;
    Ok(Reply::Ok)
}

fn check_mode(args: &OwnedArgs) -> Result<(), CommandError> {
    let is_mode = |arg: &[u8]| args.get(1).eq_ignore_ascii_case(arg);
    match args.len() {
        1 => Ok(()),
        2 if is_mode(b"ASYNC") || is_mode(b"SYNC") => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_accepts_only_a_single_optional_async_or_sync_argument() {
        let check = |line: &str| check_mode(&line.split(' ').map(str::as_bytes).collect());
        for line in ["FLUSHALL", "FLUSHALL async", "FLUSHDB SYNC"] {
            assert_eq!(check(line), Ok(()), "{line}");
        }
        for line in ["FLUSHALL FOO", "FLUSHDB ASYNC SYNC"] {
            assert_eq!(check(line), Err(CommandError::SYNTAX), "{line}");
        }
    }
}
