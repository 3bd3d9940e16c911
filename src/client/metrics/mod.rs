//! Counters and histograms of a node.
//!
//! Each worker updates its own counters, without taking a lock or searching for the counter by name. Readers
//! (INFO, LATENCY, `/metrics`) sum them over all workers. Counters are monotonic, as Prometheus expects:
//! CONFIG RESETSTAT does not reset them, but records their current values as a *baseline*. INFO subtracts the
//! baseline, and `/metrics` ignores it.

mod durations;
pub mod latency;
pub mod rates;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use durations::DurationRecorder;
use gyre_cluster::control::ControlStatus;
use gyre_commands::{CommandSpec, table};
use latency::LatencyMonitor;
use parking_lot::Mutex;

pub use durations::DurationHistogram;

/// The maximum number of distinct error codes in INFO, as in Redis. An error's *code* is its first word. Once
/// the limit is reached, an error with a new code is counted only if that code is in [`SERVER_ERROR_CODES`].
const ERROR_CODES_MAX: usize = 128;
/// The maximum length of an error code. A longer code, which only a Lua script can produce, is truncated.
const ERROR_CODE_CHARS_MAX: usize = 32;
/// The error codes that the server itself produces. A script can also return errors with arbitrary codes of
/// its own.
const SERVER_ERROR_CODES: &[&str] = &[
    "BADCONTEXT",
    "BUSYGROUP",
    "BUSYKEY",
    "ERR",
    "EXECABORT",
    "INVALIDOBJ",
    "MISCONF",
    "NOAUTH",
    "NOGROUP",
    "NOPERM",
    "NOPROTO",
    "NOSCRIPT",
    "NOTBUSY",
    "OOM",
    "OVERLOADED",
    "TIMEOUT",
    "UNAVAILABLE",
    "UNBLOCKED",
    "WRONGPASS",
    "WRONGTYPE",
];
/// Minimum interval between two computations of the per-second rates ([`ClientRates`]).
const RATE_INTERVAL_MS_MIN: u64 = 1_000;

/// All statistics of a node.
pub struct Metrics {
    per_worker: Vec<Arc<WorkerCounters>>,
    errors: Mutex<BTreeMap<String, u64>>,
    /// The spikes that LATENCY reports.
    pub latency: LatencyMonitor,
    reset_baseline: Mutex<Baseline>,
    /// When the rates were last computed (in milliseconds), the totals at that time, and the rates.
    rates: Mutex<(u64, ClientTotals, ClientRates)>,
}

/// The counters of one worker.
#[derive(Default)]
struct WorkerCounters {
    /// Whether [`Metrics::worker`] has handed out the [`WorkerMetrics`] that writes to these counters.
    is_claimed: AtomicBool,
    commands: Vec<CommandCounters>,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    hits: AtomicU64,
    misses: AtomicU64,
}

#[derive(Default)]
struct CommandCounters {
    calls: AtomicU64,
    micros: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    /// Allocated on the first call, because most commands are never called.
    latency: OnceLock<DurationRecorder>,
}

/// The values of the counters at the last CONFIG RESETSTAT.
#[derive(Default)]
struct Baseline {
    commands: Vec<CommandStats>,
    totals: ClientTotals,
    expired_keys: u64,
    evicted_keys: u64,
}

/// The statistics of one command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandStats {
    /// The command's name. A subcommand's name includes the name of its parent command, as in `config|get`.
    pub name: &'static str,
    /// The number of executions.
    pub calls: u64,
    /// The total duration of all calls in microseconds, from arrival to reply.
    pub micros: u64,
    /// The number of calls that were rejected before execution, for example because the client had not
    /// authenticated or the cluster had not bootstrapped yet.
    pub rejected: u64,
    /// The number of calls that returned an error.
    pub failed: u64,
    /// The distribution of the call durations.
    pub latency: DurationHistogram,
}

/// Totals of the client traffic, summed over all commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientTotals {
    pub commands: u64,
    /// Bytes received from clients.
    pub bytes_in: u64,
    /// Bytes sent to clients.
    pub bytes_out: u64,
    /// Reads of keys that existed.
    pub hits: u64,
    /// Reads of keys that did not exist.
    pub misses: u64,
}

/// Per-second rates, averaged over at least one second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientRates {
    pub commands: u64,
    /// Bytes received from clients.
    pub bytes_in: u64,
    /// Bytes sent to clients.
    pub bytes_out: u64,
}

/// One worker's handle to its counters. It is neither `Clone` nor `Sync`, so each counter has a single
/// writer.
pub struct WorkerMetrics {
    counters: Arc<WorkerCounters>,
    not_sync: PhantomData<Cell<()>>,
}

/// Adds to a counter that only one thread writes. With a single writer, a plain load and store is enough, and
/// is cheaper than an atomic `fetch_add`.
#[inline]
fn add_to_counter(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
}

impl WorkerMetrics {
    /// Records an executed command and its duration.
    #[inline]
    pub fn record(&self, command: &CommandSpec, micros: u64) {
        let Some(command_counters) = self.counters.commands.get(command.index()) else { return };
        add_to_counter(&command_counters.calls, 1);
        add_to_counter(&command_counters.micros, micros);
        command_counters.latency.get_or_init(DurationRecorder::default).record(micros);
    }

    /// Counts a command that was rejected before execution, for example because the client had not
    /// authenticated or the cluster had not bootstrapped yet.
    pub fn count_rejected(&self, command: &CommandSpec) {
        if let Some(command_counters) = self.counters.commands.get(command.index()) {
            add_to_counter(&command_counters.rejected, 1);
        }
    }

    /// Counts a command that returned an error. The call itself is counted by [`WorkerMetrics::record`].
    pub fn count_failed(&self, command: &CommandSpec) {
        if let Some(command_counters) = self.counters.commands.get(command.index()) {
            add_to_counter(&command_counters.failed, 1);
        }
    }

    /// Counts bytes received from a client.
    #[inline]
    pub fn add_bytes_in(&self, bytes: usize) {
        add_to_counter(&self.counters.bytes_in, bytes as u64);
    }

    /// Counts bytes sent to a client.
    #[inline]
    pub fn add_bytes_out(&self, bytes: usize) {
        add_to_counter(&self.counters.bytes_out, bytes as u64);
    }

    /// Counts the read of a key as a hit or a miss.
    #[inline]
    pub fn count_lookup(&self, is_hit: bool) {
        add_to_counter(if is_hit { &self.counters.hits } else { &self.counters.misses }, 1);
    }
}

impl Metrics {
    /// Creates the statistics of a node with `worker_count` workers.
    pub fn new(worker_count: usize) -> Metrics {
        let new_counters = || {
            Arc::new(WorkerCounters {
                commands: table::all().iter().map(|_| CommandCounters::default()).collect(),
                ..WorkerCounters::default()
            })
        };
        Metrics {
            per_worker: (0..worker_count).map(|_| new_counters()).collect(),
            errors: Mutex::default(),
            latency: LatencyMonitor::default(),
            reset_baseline: Mutex::default(),
            rates: Mutex::default(),
        }
    }

    /// Returns the handle through which worker `index` updates its counters. Each worker's handle can be
    /// claimed only once.
    ///
    /// # Panics
    /// If the worker does not exist, or has already claimed its handle. With two handles, two threads could
    /// write to the same counter and overwrite each other's increments.
    pub fn worker(&self, index: usize) -> WorkerMetrics {
        let counters = self.per_worker.get(index).expect("every worker has counters");
        let is_claimed = counters.is_claimed.swap(true, Ordering::AcqRel);
        assert!(!is_claimed, "a worker may claim its counters only once");
        WorkerMetrics { counters: Arc::clone(counters), not_sync: PhantomData }
    }

    /// Counts an error reply by its code, the first word of `text`.
    pub fn count_error(&self, text: &str) {
        let code = text.split_ascii_whitespace().next().unwrap_or("ERR");
        let code = code
            .char_indices()
            .nth(ERROR_CODE_CHARS_MAX)
            .and_then(|(end, _)| code.get(..end))
            .unwrap_or(code);
        let mut errors = self.errors.lock();
        if let Some(count) = errors.get_mut(code) {
            *count += 1;
        } else if errors.len() < ERROR_CODES_MAX || SERVER_ERROR_CODES.contains(&code) {
            errors.insert(code.to_string(), 1);
        }
    }

    /// The number of error replies with each code since the last CONFIG RESETSTAT, for `INFO errorstats`.
    pub fn errors(&self) -> Vec<(String, u64)> {
        self.errors.lock().iter().map(|(code, count)| (code.clone(), *count)).collect()
    }

    /// The number of error replies with each code, for `/metrics`, which needs no authentication. An error
    /// code that a script has produced could contain stored data. Codes that are not in
    /// [`SERVER_ERROR_CODES`] are therefore not revealed, and are counted together as `OTHER`.
    pub fn public_errors(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        for (code, count) in &*self.errors.lock() {
            let server_code = SERVER_ERROR_CODES.iter().find(|server_code| *server_code == code);
            *counts.entry(*server_code.unwrap_or(&"OTHER")).or_default() += count;
        }
        counts
    }

    /// The statistics of the commands that were called or rejected since the last CONFIG RESETSTAT, sorted by
    /// name.
    pub fn commands(&self) -> Vec<CommandStats> {
        let baseline = self.reset_baseline.lock();
        let current = self.commands_since_start();
        let mut stats: Vec<CommandStats> = match baseline.commands.is_empty() {
            true => current,
            false => current
                .iter()
                .zip(&baseline.commands)
                .map(|(current, earlier)| current.since(earlier))
                .collect(),
        };
        stats.retain(|command| command.calls + command.rejected > 0);
        stats.sort_unstable_by_key(|command| command.name);
        stats
    }

    /// The totals of all workers since the last CONFIG RESETSTAT.
    pub fn totals(&self) -> ClientTotals {
        let (current, earlier) = (self.totals_since_start(), self.reset_baseline.lock().totals);
        ClientTotals {
            commands: current.commands.saturating_sub(earlier.commands),
            bytes_in: current.bytes_in.saturating_sub(earlier.bytes_in),
            bytes_out: current.bytes_out.saturating_sub(earlier.bytes_out),
            hits: current.hits.saturating_sub(earlier.hits),
            misses: current.misses.saturating_sub(earlier.misses),
        }
    }

    /// The number of keys that have expired, and the number that have been evicted, since the last CONFIG
    /// RESETSTAT.
    pub fn expired_and_evicted(&self, ControlStatus { sweep, eviction, .. }: &ControlStatus) -> (u64, u64) {
        let baseline = self.reset_baseline.lock();
        (
            sweep.rows_swept.saturating_sub(baseline.expired_keys),
            eviction.evicted_keys.saturating_sub(baseline.evicted_keys),
        )
    }

    /// The per-second rates, averaged over the time since the previous computation. If that computation was
    /// less than a second ago, returns the previous result. `now_ms` may come from any monotonic clock.
    pub fn rates(&self, now_ms: u64) -> ClientRates {
        let mut last_computation = self.rates.lock();
        let (earlier_ms, earlier, rates) = *last_computation;
        let elapsed_ms = now_ms.saturating_sub(earlier_ms);
        if elapsed_ms < RATE_INTERVAL_MS_MIN {
            return rates;
        }
        let current = self.totals_since_start();
        let rate =
            |current: u64, earlier: u64| current.saturating_sub(earlier).saturating_mul(1000) / elapsed_ms;
        let rates = ClientRates {
            commands: rate(current.commands, earlier.commands),
            bytes_in: rate(current.bytes_in, earlier.bytes_in),
            bytes_out: rate(current.bytes_out, earlier.bytes_out),
        };
        *last_computation = (now_ms, current, rates);
        rates
    }

    /// CONFIG RESETSTAT: makes the current values the new baseline. `status` provides the expiry and eviction
    /// counts.
    pub fn reset_baseline(&self, status: &ControlStatus) {
        let mut baseline = self.reset_baseline.lock();
        baseline.commands = self.commands_since_start();
        baseline.totals = self.totals_since_start();
        baseline.expired_keys = status.sweep.rows_swept;
        baseline.evicted_keys = status.eviction.evicted_keys;
        self.errors.lock().clear();
    }

    /// The statistics of all commands since startup, in the order of the command table.
    pub fn commands_since_start(&self) -> Vec<CommandStats> {
        let sum = |command: &CommandSpec| {
            let mut sum = CommandStats { name: command.name, ..CommandStats::default() };
            let command_counters =
                self.per_worker.iter().filter_map(|counters| counters.commands.get(command.index()));
            command_counters.for_each(|command_counters| sum.add(command_counters));
            sum
        };
        table::all().iter().map(sum).collect()
    }

    /// The totals of all workers since startup.
    pub fn totals_since_start(&self) -> ClientTotals {
        let mut totals = ClientTotals::default();
        for counters in &self.per_worker {
            totals.bytes_in += counters.bytes_in.load(Ordering::Relaxed);
            totals.bytes_out += counters.bytes_out.load(Ordering::Relaxed);
            totals.hits += counters.hits.load(Ordering::Relaxed);
            totals.misses += counters.misses.load(Ordering::Relaxed);
            let calls = counters
                .commands
                .iter()
                .map(|command_counters| command_counters.calls.load(Ordering::Relaxed));
            totals.commands += calls.sum::<u64>();
        }
        totals
    }
}

impl CommandStats {
    fn add(&mut self, command_counters: &CommandCounters) {
        self.calls += command_counters.calls.load(Ordering::Relaxed);
        self.micros += command_counters.micros.load(Ordering::Relaxed);
        self.rejected += command_counters.rejected.load(Ordering::Relaxed);
        self.failed += command_counters.failed.load(Ordering::Relaxed);
        if let Some(latency) = command_counters.latency.get() {
            self.latency = self.latency.merged(&latency.durations());
        }
    }

    /// The difference between these statistics and the snapshot `earlier`.
    pub fn since(&self, earlier: &CommandStats) -> CommandStats {
        CommandStats {
            name: self.name,
            calls: self.calls.saturating_sub(earlier.calls),
            micros: self.micros.saturating_sub(earlier.micros),
            rejected: self.rejected.saturating_sub(earlier.rejected),
            failed: self.failed.saturating_sub(earlier.failed),
            latency: self.latency.since(&earlier.latency),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(name: &str) -> &'static CommandSpec {
        table::lookup(name.as_bytes()).unwrap()
    }

    #[test]
    fn the_counters_of_all_workers_are_summed() {
        let metrics = Metrics::new(2);
        let (a, b) = (metrics.worker(0), metrics.worker(1));
        a.record(command("get"), 10);
        b.record(command("get"), 30);
        b.record(command("set"), 5);
        a.add_bytes_in(100);
        b.add_bytes_out(7);
        [true, true, false].into_iter().for_each(|is_hit| a.count_lookup(is_hit));
        b.count_lookup(true);
        b.count_rejected(command("ping"));
        a.count_failed(command("get"));
        let commands = metrics.commands();
        let names: Vec<&str> = commands.iter().map(|command| command.name).collect();
        assert_eq!(names, ["get", "ping", "set"]);
        assert_eq!((commands[0].calls, commands[0].micros, commands[0].failed), (2, 40, 1));
        assert_eq!(commands[0].latency.count(), 2);
        assert_eq!((commands[1].calls, commands[1].rejected), (0, 1));
        assert_eq!(
            metrics.totals(),
            ClientTotals { commands: 3, bytes_in: 100, bytes_out: 7, hits: 3, misses: 1 }
        );
    }

    #[test]
    fn a_reset_restarts_the_counts_from_zero() {
        let metrics = Metrics::new(1);
        let worker = metrics.worker(0);
        worker.record(command("get"), 10);
        metrics.count_error("WRONGTYPE Operation against …");
        metrics.reset_baseline(&ControlStatus::default());
        assert!(metrics.commands().is_empty() && metrics.errors().is_empty());
        assert_eq!(metrics.totals(), ClientTotals::default());
        worker.record(command("get"), 20);
        let commands = metrics.commands();
        assert_eq!((commands[0].calls, commands[0].micros, commands[0].latency.count()), (1, 20, 1));
        assert_eq!(metrics.commands_since_start()[command("get").index()].calls, 2);
    }

    #[test]
    #[should_panic(expected = "once")]
    fn a_worker_cannot_claim_its_counters_twice() {
        let metrics = Metrics::new(1);
        let _first = metrics.worker(0);
        let _second = metrics.worker(0);
    }

    #[test]
    fn errors_are_counted_by_code_up_to_a_limit_on_distinct_codes() {
        let metrics = Metrics::new(1);
        metrics.count_error("ERR syntax error");
        metrics.count_error("ERR no such key");
        assert_eq!(metrics.errors(), [("ERR".to_string(), 2)]);
        (0..500).for_each(|kind| metrics.count_error(&format!("E{kind} x")));
        assert_eq!(metrics.errors().len(), ERROR_CODES_MAX);
        metrics.count_error("TIMEOUT is counted although scripts have filled the table");
        let other_count = ERROR_CODES_MAX as u64 - 1;
        assert_eq!(metrics.public_errors(), [("ERR", 2), ("OTHER", other_count), ("TIMEOUT", 1)].into());
    }

    #[test]
    fn rates_are_averages_over_at_least_a_second() {
        let metrics = Metrics::new(1);
        let worker = metrics.worker(0);
        metrics.rates(10_000);
        (0..50).for_each(|_| worker.record(command("get"), 1));
        worker.add_bytes_in(4096);
        assert_eq!(metrics.rates(10_999), ClientRates::default(), "less than a second has passed");
        let rates = metrics.rates(12_000);
        assert_eq!(rates, ClientRates { commands: 25, bytes_in: 2048, bytes_out: 0 });
        assert_eq!(metrics.rates(12_100), rates);
    }
}
