//! The steps with which every scenario ends: verifying the writes, printing the result table, and asserting
//! the properties that must hold under every fault.

use std::io::{self, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::ledger::{GroupLedger, all_counters};
use crate::load::Level;
use crate::support::{Cluster, eventually_equals};
use crate::verify::{Verdict, pending_hints, verify};

/// The header of the result table. A client retries an operation that fails, and the three error columns
/// count every failed attempt. For the columns about keys and lost writes, see [`Verdict`].
const HEADER: &str = "\
| scenario | level | commands | acknowledged operations | UNAVAILABLE errors | TIMEOUT errors | \
connection errors | operations that failed every retry | keys verified | keys whose replicas differed | \
lost writes | periods of unavailability (ms) | slowest operation (ms) |
|---|---|---|---|---|---|---|---|---|---|---|---|---|";

/// The longest time that a node may take to reply: one second, plus a margin for a busy machine.
const REPLY_TIME_MAX: Duration = Duration::from_millis(1_800);

/// The results of a scenario, for each group of clients.
pub(crate) struct Report {
    pub(crate) groups: Vec<(GroupLedger, Verdict)>,
}

impl Report {
    /// Asserts that every failed operation succeeded on a retry, on the same node or another.
    pub(crate) fn assert_all_succeeded(&self) {
        for (group, _) in &self.groups {
            let name = group.group.name();
            assert_eq!(group.ledger.abandoned_operations, 0, "{name}: an operation failed on every node");
        }
    }

    /// Asserts that no reply, not even an error, took much longer than a second, and that no attempt failed
    /// during `failure_free_period`.
    pub(crate) fn assert_low_latency(&self, failure_free_period: &Range<Instant>) {
        for (group, _) in &self.groups {
            let (name, ledger) = (group.group.name(), &group.ledger);
            let longest = ledger.attempt_latency_max;
            assert!(longest < REPLY_TIME_MAX, "{name}: a reply took {longest:?}");
            let failed_attempts =
                ledger.failure_times.iter().filter(|at| failure_free_period.contains(*at)).count();
            assert_eq!(
                failed_attempts, 0,
                "{name}: operations failed after the fault should have been detected"
            );
        }
    }

    /// Asserts that hinted handoff alone had brought every replica up to date, before the reads in [`verify`]
    /// could trigger read repair.
    pub(crate) fn assert_no_stale_replicas(&self) {
        for (group, verdict) in &self.groups {
            assert_eq!(
                verdict.diverged_key_count,
                0,
                "{}: hints left some replicas stale",
                group.group.name()
            );
        }
    }
}

/// Waits until the cluster has recovered and all hints are delivered, verifies every acknowledged write on
/// every replica, and prints the result table. Asserts that no write was lost and no reply was invalid.
pub(crate) fn verify_and_report(scenario: &str, cluster: &mut Cluster, groups: Vec<GroupLedger>) -> Report {
    cluster.wait_until_ready();
    eventually_equals("all hints are delivered", &0, || pending_hints(cluster));
    let counters = all_counters(&groups);
    let groups: Vec<_> = groups
        .into_iter()
        .map(|group| {
            let verdict = verify(cluster, &group, &counters);
            (group, verdict)
        })
        .collect();
    let rows: Vec<String> =
        groups.iter().map(|(group, verdict)| table_row(scenario, group, verdict)).collect();
    // Write to standard error directly, so that the measurements are shown even if the test passes.
    let _ = writeln!(io::stderr(), "\n{HEADER}\n{}\n", rows.join("\n"));
    for (group, verdict) in &groups {
        let (name, ledger) = (group.group.name(), &group.ledger);
        assert!(verdict.lost_writes.is_empty(), "{name}: lost writes: {:#?}", verdict.lost_writes);
        assert!(ledger.unexpected_replies.is_empty(), "{name}: {:#?}", ledger.unexpected_replies);
        // Only STRICT QUORUM rules out stale reads. They are allowed at ONE, and also at SLOPPY QUORUM, where
        // the two sides of a network partition can each form a quorum.
        assert!(
            ledger.stale_reads == 0 || group.group.level != Level::StrictQuorum,
            "{name}: {} stale reads",
            ledger.stale_reads
        );
        assert!(ledger.acknowledged > 0, "{name}: no operation was acknowledged");
    }
    Report { groups }
}

fn table_row(scenario: &str, group: &GroupLedger, verdict: &Verdict) -> String {
    let ledger = &group.ledger;
    let failures = &ledger.failures;
    let side = group.group.side;
    let side = if side.is_empty() { String::new() } else { format!(", {side}") };
    let cells = [
        scenario.to_string(),
        group.group.level.name().to_string(),
        format!("{}{side}", group.group.kind.name()),
        ledger.acknowledged.to_string(),
        failures.unavailable.to_string(),
        failures.timeout.to_string(),
        failures.connection.to_string(),
        ledger.abandoned_operations.to_string(),
        verdict.verified_key_count.to_string(),
        verdict.diverged_key_count.to_string(),
        verdict.lost_writes.len().to_string(),
        periods(&group.unavailable_periods()),
        ledger.latency_max.as_millis().to_string(),
    ];
    format!("| {} |", cells.join(" | "))
}

/// Formats periods in milliseconds, in order. Summarizes a long list by its count, maximum and sum.
fn periods(periods: &[Duration]) -> String {
    const LISTED_MAX: usize = 4;
    let sum: Duration = periods.iter().sum();
    let longest = periods.iter().max().copied().unwrap_or_default();
    match periods.len() {
        0 => "-".into(),
        1..=LISTED_MAX => {
            periods.iter().map(|period| period.as_millis().to_string()).collect::<Vec<_>>().join(", ")
        }
        count => format!("{count} times, longest {}, total {}", longest.as_millis(), sum.as_millis()),
    }
}

mod tests {
    use super::*;

    #[test]
    fn short_lists_of_periods_are_printed_and_long_ones_summarized() {
        let sample_periods =
            |count: u64| (1..=count).map(|n| Duration::from_millis(n * 100)).collect::<Vec<_>>();
        assert_eq!(periods(&sample_periods(0)), "-");
        assert_eq!(periods(&sample_periods(3)), "100, 200, 300");
        assert_eq!(periods(&sample_periods(5)), "5 times, longest 500, total 1500");
    }
}
