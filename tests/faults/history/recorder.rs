//! Runs a workload with clients at every node, records its history, and reports the result of its checker.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::session::{Failure, Session};
use super::workload::{Anomaly, Operation, Violation, Workload, anomalies};
use crate::rng::Rng;
use crate::support::eventually;

/// The number of *teams* of clients that run in parallel. A team consists of one client per node, and works
/// on one key group (the keys that share a prefix; see [`Workload`]) at a time. Transactions on the same key
/// group conflict, so each team commits only one transaction at a time. Running several teams lets a fault
/// interrupt several commits, which may be in different phases.
const TEAMS: usize = 4;
/// The number of acknowledged operations after which a team moves to a new key group. The limit keeps the
/// lists of the `append` workload short, and bounds the running time of the checkers, which is quadratic in
/// the number of operations on a key group. Failed operations do not count toward the limit, so the clients
/// keep using a key group for as long as a fault makes its keys unavailable.
const OPERATIONS_PER_KEY_GROUP: i64 = 400;
/// The longest pause between two operations of a client. The pauses keep a small machine from being
/// overloaded.
const THINK_TIME_MS_MAX: u64 = 60;
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// The test fails unless at least this many operations of each kind were acknowledged, because a history
/// without acknowledged operations would pass every check.
const ACKNOWLEDGED_MIN: usize = 10;
/// The report prints one example of each anomaly, truncated to this many characters.
const EVIDENCE_CHARS_MAX: usize = 3000;

type WorkloadOperation<W> = Operation<<W as Workload>::Input, <W as Workload>::Output>;

pub(super) struct Recorder<'a> {
    pub(super) nodes: Vec<SocketAddr>,
    /// The arguments of `CONSISTENCY`, or `None` for the server's default.
    pub(super) level: Option<&'static str>,
    pub(super) seed: u64,
    pub(super) started: Instant,
    /// Set just before a fault is injected. Clients then skip their pauses, so that the fault interrupts many
    /// operations.
    pub(super) is_bursting: &'a AtomicBool,
    /// Set once the cluster has recovered from the last fault.
    pub(super) should_stop: &'a AtomicBool,
}

impl Recorder<'_> {
    /// Runs `workload` until `should_stop` is set, then reads the final state and checks each key group.
    pub(super) fn run<W: Workload>(&self, workload: &W) -> Report {
        let acknowledged_by_team = &[const { AtomicI64::new(0) }; TEAMS];
        let mut histories: BTreeMap<String, Vec<WorkloadOperation<W>>> = BTreeMap::new();
        thread::scope(|scope| {
            let spawn = |client| scope.spawn(move || self.run_client(workload, client, acknowledged_by_team));
            let clients: Vec<_> = (0..TEAMS * self.nodes.len()).map(spawn).collect();
            for (prefix, operation) in clients.into_iter().flat_map(|client| client.join().unwrap()) {
                histories.entry(prefix).or_default().push(operation);
            }
        });
        let mut report = Report { workload: workload.name(), ..Report::default() };
        for (prefix, mut history) in histories {
            history.sort_by_key(|operation| operation.invoked_at);
            for operation in &history {
                report.count::<W>(operation);
            }
            history.extend((0..self.nodes.len()).map(|node| self.final_read::<W>(&prefix, node, self.level)));
            history.push(self.final_read::<W>(&prefix, 0, Some("ALL STRICT")));
            let add_key_prefix = |(anomaly, evidence)| (anomaly, format!("{prefix}: {evidence}"));
            report.violations.extend(W::check(&history).into_iter().map(add_key_prefix));
        }
        report
    }

    /// Returns the operations of one client, each with the prefix of its key group. `acknowledged_by_team`
    /// holds the number of acknowledged operations of each team.
    fn run_client<W: Workload>(
        &self,
        workload: &W,
        client: usize,
        acknowledged_by_team: &[AtomicI64],
    ) -> Vec<(String, WorkloadOperation<W>)> {
        let (team, node) = (client / self.nodes.len(), client % self.nodes.len());
        let mut rng = Rng::new(self.seed << 8 | client as u64);
        let mut history = Vec::new();
        while !self.should_stop.load(Ordering::Relaxed) {
            let Some(mut session) = Session::connect(self.nodes[node], self.level) else {
                thread::sleep(RECONNECT_DELAY);
                continue;
            };
            let mut is_session_usable = true;
            while is_session_usable && !self.should_stop.load(Ordering::Relaxed) {
                let key_group = acknowledged_by_team[team].load(Ordering::Relaxed) / OPERATIONS_PER_KEY_GROUP;
                let prefix = format!("{}:{team}:{key_group}", workload.name());
                let id = i64::try_from(history.len() * self.nodes.len() + node).unwrap();
                let operation =
                    self.record::<W>(&mut session, node, &prefix, workload.generate(&mut rng, id));
                is_session_usable = operation.outcome.is_ok();
                acknowledged_by_team[team].fetch_add(is_session_usable.into(), Ordering::Relaxed);
                history.push((prefix, operation));
                if !is_session_usable || !self.is_bursting.load(Ordering::Relaxed) {
                    thread::sleep(Duration::from_millis(rng.below(THINK_TIME_MS_MAX + 1)));
                }
            }
        }
        history
    }

    fn final_read<W: Workload>(
        &self,
        prefix: &str,
        node: usize,
        level: Option<&str>,
    ) -> WorkloadOperation<W> {
        eventually(&format!("node {node} reads the final state of {prefix}"), || {
            let mut session = Session::connect(self.nodes[node], level).ok_or("no connection")?;
            let read = self.record::<W>(&mut session, node, prefix, W::final_read());
            if read.outcome.is_ok() { Ok(read) } else { Err(format!("{read:?}")) }
        })
    }

    fn record<W: Workload>(
        &self,
        session: &mut Session,
        node: usize,
        prefix: &str,
        input: W::Input,
    ) -> WorkloadOperation<W> {
        let invoked_at = self.started.elapsed();
        let outcome = W::execute(session, prefix, &input);
        Operation { node, invoked_at, completed_at: self.started.elapsed(), input, outcome }
    }
}

/// The result of one workload.
#[derive(Default)]
pub(super) struct Report {
    workload: &'static str,
    /// The number of operations, by their kind (see [`Workload::label`]) and then by their outcome.
    counts: BTreeMap<&'static str, BTreeMap<String, usize>>,
    violations: Vec<Violation>,
}

impl Report {
    fn count<W: Workload>(&mut self, operation: &WorkloadOperation<W>) {
        let code = |error: &str| error.split(' ').next().unwrap().to_string();
        let outcome = match &operation.outcome {
            Ok(_) => "ok".to_string(),
            Err(Failure::Rejected(error)) => format!("rejected {}", code(error)),
            Err(Failure::Unknown(error)) => format!("unknown {}", code(error)),
        };
        *self.counts.entry(W::label(&operation.input)).or_default().entry(outcome).or_default() += 1;
    }

    /// Prints the counts and one example of each anomaly. Returns a message for each problem that must fail
    /// the test. Anomalies that are listed in `permitted_anomalies` do not fail it.
    pub(super) fn evaluate(&self, permitted_anomalies: &[Anomaly]) -> Vec<String> {
        let mut failures = Vec::new();
        for (label, outcomes) in &self.counts {
            println!("{}, {label}: {outcomes:?}", self.workload);
            if outcomes.get("ok").is_none_or(|count| *count < ACKNOWLEDGED_MIN) {
                failures.push(format!("{}: too few acknowledged operations of kind {label}", self.workload));
            }
        }
        if self.counts.is_empty() {
            failures.push(format!("{}: no client could connect", self.workload));
        }
        for anomaly in anomalies(&self.violations) {
            let cases: Vec<_> = self.violations.iter().filter(|(found, _)| *found == anomaly).collect();
            let summary = format!("{}: {} cases of {anomaly:?}", self.workload, cases.len());
            println!("{summary}; first example: {:.EVIDENCE_CHARS_MAX$}", cases[0].1);
            if !permitted_anomalies.contains(&anomaly) {
                failures.push(summary);
            }
        }
        failures
    }
}
