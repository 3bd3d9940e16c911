//! The `SLOWLOG` subcommands.

use gyre_commands::args::{number, too_many_arguments};
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply, parse_i64};

use crate::client::slowlog::{SlowEntry, SlowLog};

/// The default number of entries that `SLOWLOG GET` returns.
const COUNT_DEFAULT: usize = 10;

/// `SLOWLOG GET [count]`. A count of -1 returns all entries.
pub fn get(log: &SlowLog, args: Args<'_>) -> CommandResult {
    if args.len() > 3 {
        return Err(too_many_arguments(args.arg(0), args.arg(1)));
    }
    let count = match args.get(2).map(parse_i64) {
        None => COUNT_DEFAULT,
        Some(Some(-1)) => usize::MAX,
        Some(parsed_count) => parsed_count
            .and_then(|count| usize::try_from(count).ok())
            .ok_or(CommandError::text("ERR count should be greater than or equal to -1"))?,
    };
    Ok(Reply::Array(log.latest(count).into_iter().map(entry_reply).collect()))
}

/// `SLOWLOG LEN`.
pub fn len(log: &SlowLog) -> Reply {
    Reply::count(log.len())
}

/// `SLOWLOG RESET`.
pub fn reset(log: &SlowLog) -> Reply {
    log.reset();
    Reply::Ok
}

/// Formats one entry with the same fields as Redis: ID, Unix time in seconds, duration in microseconds,
/// arguments, client address and client name.
fn entry_reply(entry: SlowEntry) -> Reply {
    Reply::Array(vec![
        number(entry.id),
        number(entry.unix_seconds),
        number(entry.duration_us),
        Reply::Array(entry.arguments.render().into_iter().map(Reply::Bulk).collect()),
        Reply::text(entry.address.to_string()),
        Reply::Bulk(entry.client_name),
    ])
}

#[cfg(test)]
mod tests {
    use gyre_commands::table;
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::client::slowlog::LoggedArguments;

    fn log(entry_count: usize) -> SlowLog {
        let log = SlowLog::default();
        for _ in 0..entry_count {
            let args = OwnedArgs::from_iter(["get", "k"]);
            let arguments = LoggedArguments::new(table::lookup(b"get").unwrap(), args.args());
            log.record(128, 42, 1_700_000_000, arguments, ([127, 0, 0, 1], 5000).into(), b"app");
        }
        log
    }

    fn run_get(log: &SlowLog, line: &str) -> CommandResult {
        get(log, line.split_whitespace().collect::<OwnedArgs>().args())
    }

    fn entry_count(result: CommandResult) -> usize {
        match result {
            Ok(Reply::Array(entries)) => entries.len(),
            other => panic!("not an array: {other:?}"),
        }
    }

    #[test]
    fn get_returns_ten_entries_by_default() {
        let log = log(12);
        assert_eq!(entry_count(run_get(&log, "SLOWLOG GET")), 10);
        assert_eq!(entry_count(run_get(&log, "SLOWLOG GET 3")), 3);
        assert_eq!(entry_count(run_get(&log, "SLOWLOG GET -1")), 12);
        for line in ["SLOWLOG GET -2", "SLOWLOG GET many"] {
            let error = CommandError::text("ERR count should be greater than or equal to -1");
            assert_eq!(run_get(&log, line), Err(error), "{line}");
        }
    }

    #[test]
    fn an_entry_has_the_same_six_fields_as_in_redis() {
        let Ok(Reply::Array(entries)) = run_get(&log(1), "SLOWLOG GET") else { panic!("expected an array") };
        assert_eq!(
            entries,
            [Reply::Array(vec![
                Reply::Integer(0),
                Reply::Integer(1_700_000_000),
                Reply::Integer(42),
                Reply::Array(vec![Reply::bulk("get"), Reply::bulk("k")]),
                Reply::text("127.0.0.1:5000"),
                Reply::bulk("app"),
            ])]
        );
    }

    #[test]
    fn reset_empties_the_log() {
        let log = log(2);
        assert_eq!(len(&log), Reply::Integer(2));
        assert_eq!(reset(&log), Reply::Ok);
        assert_eq!(len(&log), Reply::Integer(0));
    }
}
