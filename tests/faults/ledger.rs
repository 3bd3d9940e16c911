//! A *ledger* is the log that the load generator's clients keep during a test run. It records which writes
//! were acknowledged, which have an unknown outcome, and when operations succeeded.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::load::ClientGroup;

/// The shortest gap between two successful operations that counts as unavailability.
const UNAVAILABLE_GAP_MIN: Duration = Duration::from_millis(100);

/// A string key to which a single client writes increasing numbers.
#[derive(Clone, Debug)]
pub(crate) struct Register {
    pub(crate) key: String,
    /// The newest acknowledged value; 0 until a write has been acknowledged.
    pub(crate) last_acknowledged: u64,
    /// The newest value that was sent, regardless of the outcome.
    pub(crate) last_attempted: u64,
    /// Whether the client has stopped writing this key, which it does after a write got no reply. A frozen
    /// node may execute that write whenever it resumes, and so overwrite later writes. If the client kept
    /// writing, the test could not tell such an overwrite from a lost write.
    pub(crate) is_retired: bool,
}

impl Register {
    pub(crate) fn new(key: String) -> Register {
        Register { key, last_acknowledged: 0, last_attempted: 0, is_retired: false }
    }

    /// Whether a read may return `value`: the newest acknowledged write, or one sent later.
    pub(crate) fn allows(&self, value: u64) -> bool {
        (self.last_acknowledged..=self.last_attempted).contains(&value)
    }
}

/// The tally of increments for a key that clients increment by one at a time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counter {
    /// The number of increments that were acknowledged.
    pub(crate) acknowledged: u64,
    /// The number of increments that were acknowledged or have an unknown outcome.
    pub(crate) attempted: u64,
}

impl Counter {
    fn merge(&mut self, other: Counter) {
        self.acknowledged += other.acknowledged;
        self.attempted += other.attempted;
    }
}

/// The counters of all `groups`, summed by key.
pub(crate) fn all_counters(groups: &[GroupLedger]) -> BTreeMap<String, Counter> {
    let mut sums: BTreeMap<String, Counter> = BTreeMap::new();
    for (key, counter) in groups.iter().flat_map(|group| &group.ledger.counters) {
        sums.entry(key.clone()).or_default().merge(*counter);
    }
    sums
}

/// Counts of failed attempts, by cause.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Failures {
    /// `-UNAVAILABLE`: the coordinator rejected the request without contacting any replica.
    pub(crate) unavailable: u64,
    /// `-TIMEOUT`: the outcome is unknown.
    pub(crate) timeout: u64,
    /// Refused or reset connections, and missing replies.
    pub(crate) connection: u64,
}

/// The results of the operations of one client, or of all clients in a group.
#[derive(Clone, Debug)]
pub(crate) struct Ledger {
    pub(crate) registers: Vec<Register>,
    pub(crate) counters: BTreeMap<String, Counter>,
    /// The number of acknowledged operations, including reads.
    pub(crate) acknowledged: u64,
    pub(crate) failures: Failures,
    /// The number of operations that the client gave up on, because every attempt failed, on every node.
    pub(crate) abandoned_operations: u64,
    /// The number of reads that returned an older value than the client's own last acknowledged write to that
    /// key.
    pub(crate) stale_reads: u64,
    /// Descriptions of the replies that were invalid for their command, and that no fault can explain.
    pub(crate) unexpected_replies: Vec<String>,
    /// The time at which each successful operation ended.
    pub(crate) success_times: Vec<Instant>,
    /// The highest latency of an operation, including retries on other nodes.
    pub(crate) latency_max: Duration,
    /// The highest latency of a single attempt, whether it succeeded or failed.
    pub(crate) attempt_latency_max: Duration,
    /// The time of each failed attempt.
    pub(crate) failure_times: Vec<Instant>,
}

/// The ledger of all clients of one group.
pub(crate) struct GroupLedger {
    pub(crate) group: ClientGroup,
    pub(crate) ledger: Ledger,
    pub(crate) started: Instant,
    pub(crate) ended: Instant,
}

impl Ledger {
    pub(crate) fn new() -> Ledger {
        Ledger {
            registers: Vec::new(),
            counters: BTreeMap::new(),
            acknowledged: 0,
            failures: Failures::default(),
            abandoned_operations: 0,
            stale_reads: 0,
            unexpected_replies: Vec::new(),
            success_times: Vec::new(),
            latency_max: Duration::ZERO,
            attempt_latency_max: Duration::ZERO,
            failure_times: Vec::new(),
        }
    }

    pub(crate) fn record_success(&mut self, started: Instant) {
        let now = Instant::now();
        self.acknowledged += 1;
        self.success_times.push(now);
        self.latency_max = self.latency_max.max(now - started);
    }

    /// Adds the ledger of another client of the group to this one.
    pub(crate) fn merge(&mut self, other: Ledger) {
        self.registers.extend(other.registers);
        for (key, counter) in other.counters {
            self.counters.entry(key).or_default().merge(counter);
        }
        self.acknowledged += other.acknowledged;
        self.failures.unavailable += other.failures.unavailable;
        self.failures.timeout += other.failures.timeout;
        self.failures.connection += other.failures.connection;
        self.abandoned_operations += other.abandoned_operations;
        self.stale_reads += other.stale_reads;
        self.unexpected_replies.extend(other.unexpected_replies);
        self.success_times.extend(other.success_times);
        self.latency_max = self.latency_max.max(other.latency_max);
        self.attempt_latency_max = self.attempt_latency_max.max(other.attempt_latency_max);
        self.failure_times.extend(other.failure_times);
    }
}

impl GroupLedger {
    /// The lengths of the gaps in which no operation of the group succeeded, in chronological order.
    pub(crate) fn unavailable_periods(&self) -> Vec<Duration> {
        let mut times = self.ledger.success_times.clone();
        times.push(self.started);
        times.push(self.ended);
        times.sort_unstable();
        times.windows(2).map(|pair| pair[1] - pair[0]).filter(|gap| *gap >= UNAVAILABLE_GAP_MIN).collect()
    }
}

mod tests {
    use super::*;
    use crate::load::Level;

    #[test]
    fn a_register_allows_the_newest_acknowledged_value_and_later_ones_only() {
        let register = Register { last_acknowledged: 3, last_attempted: 5, ..Register::new("r".into()) };
        assert_eq!((0..8).filter(|value| register.allows(*value)).collect::<Vec<_>>(), [3, 4, 5]);
    }

    #[test]
    fn unavailability_is_also_detected_at_the_start_and_end_of_a_run() {
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let mut ledger = Ledger::new();
        ledger.success_times = vec![at(350), at(300), at(900)];
        let group = ClientGroup::for_levels(&[Level::One], &[]).remove(0);
        let group = GroupLedger { group, ledger, started, ended: at(1_000) };
        assert_eq!(group.unavailable_periods(), [300, 550, 100].map(Duration::from_millis));
    }
}
