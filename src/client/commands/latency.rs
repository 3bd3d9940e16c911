//! The `LATENCY` subcommands. They report a latency histogram for each command, and the *spikes* that the
//! latency monitor has recorded. As in Redis, an *event* is a named kind of operation, such as `command`. A
//! spike is an occasion on which such an operation took at least `latency-monitor-threshold` milliseconds.

use gyre_commands::CommandResult;
use gyre_commands::args::{is_keyword, number, printable};
use gyre_commands::error::text_error;
use gyre_protocol::{Args, Reply};

use crate::client::metrics::CommandStats;
use crate::client::metrics::latency::{LatencyMonitor, Spike};
use crate::config::Config;

/// The width of the graph that `LATENCY GRAPH` draws. Each column shows one of the latest spikes.
const GRAPH_COLUMNS: usize = 80;
const GRAPH_ROWS: u64 = 4;

/// `LATENCY LATEST`: for each event, returns its name, the time and duration of its latest spike, and the
/// duration of its longest spike. Durations are in milliseconds.
pub fn latest(monitor: &LatencyMonitor) -> Reply {
    let describe_event = |(name, spike, longest_ms): (&'static str, Spike, u64)| {
        Reply::Array(vec![
            Reply::text(name),
            number(spike.unix_seconds),
            number(spike.duration_ms),
            number(longest_ms),
        ])
    };
    Reply::Array(monitor.latest().into_iter().map(describe_event).collect())
}

/// `LATENCY HISTORY event`: the time of each spike, and its duration in milliseconds.
pub fn history(monitor: &LatencyMonitor, args: Args<'_>) -> Reply {
    let spike = |spike: Spike| Reply::Array(vec![number(spike.unix_seconds), number(spike.duration_ms)]);
    Reply::Array(monitor.history(args.arg(2)).into_iter().map(spike).collect())
}

/// `LATENCY RESET [event …]`: returns the number of events that were cleared.
pub fn reset(monitor: &LatencyMonitor, args: Args<'_>) -> Reply {
    let names: Vec<&[u8]> = args.from(2).into_iter().collect();
    Reply::count(monitor.reset(&names))
}

/// `LATENCY DOCTOR`.
pub fn doctor(monitor: &LatencyMonitor, config: &Config) -> Reply {
    Reply::verbatim(monitor.doctor(config.latency_monitor_threshold_ms))
}

/// `LATENCY GRAPH event`: draws the latest spikes as columns, with the newest on the right.
pub fn graph(monitor: &LatencyMonitor, args: Args<'_>) -> CommandResult {
    let name = args.arg(2);
    let spikes = monitor.history(name);
    let first_index = spikes.len().saturating_sub(GRAPH_COLUMNS);
    let durations_ms: Vec<u64> = spikes.iter().skip(first_index).map(|spike| spike.duration_ms).collect();
    let (Some(max_ms), Some(min_ms)) = (durations_ms.iter().max(), durations_ms.iter().min()) else {
        return Err(text_error(format!("ERR No samples available for event '{}'", printable(name))));
    };
    let heading =
        format!("{} - high {max_ms} ms, low {min_ms} ms\n{}\n", printable(name), "-".repeat(GRAPH_COLUMNS));
    Ok(Reply::verbatim(heading + &draw_columns(&durations_ms, *max_ms)))
}

/// `LATENCY HISTOGRAM [command …]`: for each command, returns the number of calls, and how many of them took
/// at most 1, 2, 4, … microseconds.
pub fn histogram(commands: &[CommandStats], args: Args<'_>) -> Reply {
    let names = args.from(2);
    let is_wanted = |command: &CommandStats| {
        let matches_name = |name: &[u8]| {
            is_keyword(name, command.name)
                || command.name.split_once('|').is_some_and(|(container, _)| is_keyword(name, container))
        };
        command.calls > 0 && (names.is_empty() || names.iter().any(matches_name))
    };
    let entry = |command: &CommandStats| {
        let buckets = command.latency.cumulative_counts().into_iter();
        let counts = buckets.map(|(micros, count)| (number(micros), number(count))).collect();
        let fields = [("calls", number(command.calls)), ("histogram_usec", Reply::Map(counts))];
        (Reply::text(command.name), Reply::map(fields))
    };
    Reply::Map(commands.iter().filter(|command| is_wanted(command)).map(entry).collect())
}

/// Draws a column of `#` for each duration, scaled so that a duration of `max_ms` fills all rows. Every
/// column is at least one row high.
fn draw_columns(durations_ms: &[u64], max_ms: u64) -> String {
    let height = |value: u64| (value * GRAPH_ROWS).div_ceil(max_ms.max(1)).max(1);
    let row = |row: u64| -> String {
        let cells: String =
            durations_ms.iter().map(|&value| if height(value) >= row { '#' } else { ' ' }).collect();
        format!("{}\n", cells.trim_end())
    };
    (1..=GRAPH_ROWS).rev().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::commands::fixtures::args;
    use crate::client::metrics::Metrics;
    use gyre_commands::CommandError;
    use gyre_commands::table::resolve;

    fn monitor() -> LatencyMonitor {
        let monitor = LatencyMonitor::default();
        for (second, millis) in [(1, 10), (2, 40), (3, 1)] {
            monitor.record(1, "command", millis * 1000, second);
        }
        monitor
    }

    #[test]
    fn latency_latest_and_latency_history_report_the_recorded_spikes() {
        assert_eq!(
            latest(&monitor()),
            Reply::Array(vec![Reply::Array(vec![Reply::text("command"), number(3), number(1), number(40)])])
        );
        let history = |line: &str| history(&monitor(), args(line).args());
        let Reply::Array(spikes) = history("LATENCY HISTORY command") else { panic!("expected an array") };
        assert_eq!(spikes.len(), 3);
        assert_eq!(spikes[1], Reply::Array(vec![number(2), number(40)]));
        assert_eq!(history("LATENCY HISTORY fork"), Reply::Array(Vec::new()));
    }

    #[test]
    fn reset_returns_the_number_of_cleared_events() {
        let monitor = monitor();
        assert_eq!(reset(&monitor, args("LATENCY RESET fork").args()), Reply::Integer(0));
        assert_eq!(reset(&monitor, args("LATENCY RESET").args()), Reply::Integer(1));
    }

    #[test]
    fn latency_histogram_covers_the_named_commands_or_all_commands_if_none_is_named() {
        let metrics = Metrics::new(1);
        let worker = metrics.worker(0);
        for line in ["get k", "config get *", "set k v"] {
            worker.record(resolve(args(line).args()).unwrap(), 3);
        }
        let names = |line: &str| {
            let Reply::Map(entries) = histogram(&metrics.commands(), args(line).args()) else {
                panic!("expected a map")
            };
            entries.into_iter().map(|(name, _)| name).collect::<Vec<_>>()
        };
        assert_eq!(names("LATENCY HISTOGRAM").len(), 3);
        assert_eq!(names("LATENCY HISTOGRAM Get nosuch"), [Reply::text("get")]);
        assert_eq!(names("LATENCY HISTOGRAM config"), [Reply::text("config|get")]);
        let Reply::Map(entries) = histogram(&metrics.commands(), args("LATENCY HISTOGRAM get").args()) else {
            panic!("expected a map")
        };
        let expected = Reply::map([
            ("calls", Reply::Integer(1)),
            ("histogram_usec", Reply::Map(vec![(Reply::Integer(4), Reply::Integer(1))])),
        ]);
        assert_eq!(entries[0].1, expected);
    }

    #[test]
    fn a_graph_has_a_column_for_each_spike() {
        let Ok(Reply::Verbatim { text, .. }) = graph(&monitor(), args("LATENCY GRAPH command").args()) else {
            panic!("expected text")
        };
        let text = String::from_utf8(text).unwrap();
        let rows: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(rows, [" #", " #", " #", "###"]);
        let unknown_event_result = graph(&monitor(), args("LATENCY GRAPH fork").args());
        let Err(CommandError::Text(text)) = unknown_event_result else { panic!("expected an error") };
        assert_eq!(text, "ERR No samples available for event 'fork'");
    }
}
