//! Miscellaneous server commands: `TIME` and `DEBUG`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::Reply;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_command_replies_with_two_bulk_strings() {
        let reply = time_reply(Duration::from_micros(1_700_000_000_000_042));
        assert_eq!(reply, Reply::Array(vec![Reply::text("1700000000"), Reply::text("42")]));
    }
}
