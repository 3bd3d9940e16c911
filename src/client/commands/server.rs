//! Commands that concern the node as a whole: `TIME`, `SAVE`, `SHUTDOWN` and others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gyre_commands::args::{is_keyword, number};
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply};
use tokio::sync::oneshot;

use crate::client::context::SyncCommandContext;
use crate::client::health;
use crate::client::shared::backups::Backups;
use crate::client::state::CommandContext;

const DEBUG_NOT_ALLOWED: CommandError = CommandError::text(
    "ERR DEBUG command not allowed. Gyre does not implement it, because it can crash, block or corrupt a server.",
);

/// `TIME`: the Unix time in seconds and the microseconds within that second, as bulk strings.
pub fn time() -> Reply {
    time_reply(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn time_reply(since_epoch: Duration) -> Reply {
    Reply::Array(vec![
        Reply::text(since_epoch.as_secs().to_string()),
        Reply::text(since_epoch.subsec_micros().to_string()),
    ])
}

/// `DEBUG …`: always rejected.
pub fn debug() -> CommandResult {
    Err(DEBUG_NOT_ALLOWED)
}

/// `MODULE LIST`.
pub fn modules() -> Reply {
    let describe = |(name, version)| {
        Reply::map([
            ("name", Reply::text(name)),
            ("ver", Reply::Integer(version)),
            ("path", Reply::text("")),
            ("args", Reply::Array(Vec::new())),
        ])
    };
    Reply::Array(crate::client::MODULES.map(describe).into())
}

/// `SHUTDOWN [NOSAVE | SAVE] [NOW] [FORCE] [SAFE] [ABORT]`. The node always syncs its data. As in Redis, there is no reply.
pub fn shutdown(cx: &mut SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    for option in args.from(1) {
        match &option.to_ascii_lowercase()[..] {
            b"nosave" | b"save" | b"now" | b"force" => {}
            b"safe" => health::check(cx.node)
                .cannot_stop_reason
                .map_or(Ok(()), |reason| Err(text_error(format!("ERR cannot stop safely: {reason}"))))?,
            b"abort" => return Err(CommandError::text("ERR No shutdown in progress.")),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    tracing::warn!(client = %cx.client.address, "a client has sent SHUTDOWN");
    signal_hook::low_level::raise(signal_hook::consts::SIGTERM)
        .map_err(|error| text_error(format!("ERR cannot stop: {error}")))?;
    cx.settings.close_after_reply = true;
    Ok(Reply::Multiple(Vec::new()))
}

/// `LASTSAVE`: the time of the last backup. Without one, as in Redis, the time at which the node started.
pub fn lastsave(cx: &SyncCommandContext<'_>) -> Reply {
    number(match cx.shared.backups.last_taken_at_seconds() {
        0 => (SystemTime::now() - cx.node.uptime()).duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        seconds => seconds,
    })
}

/// `SAVE`.
pub async fn save(cx: &CommandContext) -> CommandResult {
    let result = start_backup(&cx.shared().backups)?.await.unwrap_or_else(|error| Err(error.to_string()));
    result.map(|()| Reply::Ok).map_err(|reason| text_error(format!("ERR the backup has failed: {reason}")))
}

/// `BGSAVE [SCHEDULE]`.
pub fn bgsave(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    if args.len() > 2 || args.get(1).is_some_and(|option| !is_keyword(option, "schedule")) {
        return Err(CommandError::SYNTAX);
    }
    start_backup(&cx.shared.backups).map(|_| Reply::simple("Background saving started"))
}

fn start_backup(backups: &Backups) -> Result<oneshot::Receiver<Result<(), String>>, CommandError> {
    let (take, state) = (
        Arc::clone(backups.take.get().ok_or(CommandError::text("LOADING the server is starting"))?),
        Arc::clone(&backups.save),
    );
    if state.is_running.swap(true, Ordering::AcqRel) {
        return Err(CommandError::text("ERR Background save already in progress"));
    }
    let (sender, receiver) = oneshot::channel();
    // Unlike a blocking task, a thread does not delay a shutdown.
    std::thread::spawn(move || {
        let result =
            take().inspect_err(|reason| tracing::error!(reason, "the backup for SAVE or BGSAVE has failed"));
        state.has_failed.store(result.is_err(), Ordering::Relaxed);
        state.is_running.store(false, Ordering::Release);
        sender.send(result)
    });
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_command_replies_with_two_bulk_strings() {
        let reply = time_reply(Duration::from_micros(1_700_000_000_000_042));
        assert_eq!(reply, Reply::Array(vec![Reply::text("1700000000"), Reply::text("42")]));
    }
}
