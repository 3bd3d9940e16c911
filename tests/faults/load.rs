//! The load generator: clients that write, increment and read, fail over to another node on errors, and
//! record each outcome.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::ledger::{Counter, GroupLedger, Ledger, Register};
use crate::support::{Client, Reply, eventually};

/// The client's timeout for a connection or a reply. It is well above `stall-timeout-ms` (how long a node
/// waits for a peer), so a node normally replies in time even if one of its peers is unresponsive.
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long a client retries one operation before it gives up.
const OPERATION_TIME_MAX: Duration = Duration::from_secs(10);
/// The pause between two operations of a client, so that the load does not saturate a two-core machine.
/// Without the pause, requests would fail because of overload, and not because of the injected fault.
const THINK_TIME: Duration = Duration::from_millis(5);
/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The number of *registers* that a client writes round-robin. Here a register is a string key that only one
/// client writes (see [`Register`]).
const REGISTERS: usize = 20;
/// The number of counters that the clients of a group increment round-robin.
const COUNTERS: usize = 20;

/// The consistency level of reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    One,
    StrictQuorum,
    SloppyQuorum,
}

impl Level {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Level::One => "ONE",
            Level::StrictQuorum => "QUORUM STRICT",
            Level::SloppyQuorum => "QUORUM SLOPPY",
        }
    }
}

/// A client's workload. Increments are forwarded to the key's primary, so a fault can block them while plain
/// reads and writes still succeed. Each workload therefore has its own clients. Otherwise reads and writes
/// would appear unavailable too, because a client sends nothing while it waits for a blocked increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadKind {
    /// SET and GET.
    Registers,
    /// INCR.
    Counters,
    /// SET NX, APPEND and DEL. The resulting values are not verified, because a key may briefly have two
    /// primaries, which can overwrite each other's updates.
    ReadModifyWrites,
}

impl LoadKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            LoadKind::Registers => "SET, GET",
            LoadKind::Counters => "INCR",
            LoadKind::ReadModifyWrites => "SET NX, APPEND, DEL",
        }
    }
}

/// Clients with the same consistency level, workload and nodes.
#[derive(Clone, Debug)]
pub(crate) struct ClientGroup {
    /// The name of the side of a network partition that the clients are on. It distinguishes groups with the
    /// same level and workload, and is empty if no other group has this level and workload.
    pub(crate) side: &'static str,
    pub(crate) level: Level,
    pub(crate) kind: LoadKind,
    /// The nodes that the clients use. Their first connections are spread round-robin over these nodes.
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) client_count: usize,
}

impl ClientGroup {
    /// Creates two groups for each of `levels`: one that writes and reads registers, and one that increments
    /// counters. Each group has one client per node.
    pub(crate) fn for_levels(levels: &[Level], nodes: &[SocketAddr]) -> Vec<ClientGroup> {
        let group = |level, kind| ClientGroup {
            side: "",
            level,
            kind,
            client_count: nodes.len(),
            nodes: nodes.to_vec(),
        };
        levels
            .iter()
            .flat_map(|level| [group(*level, LoadKind::Registers), group(*level, LoadKind::Counters)])
            .collect()
    }

    /// Labels the group with `side`, to distinguish it from others with the same level and workload.
    pub(crate) fn with_side(self, side: &'static str) -> ClientGroup {
        ClientGroup { side, ..self }
    }

    /// The group's unique name, which also prefixes its register keys.
    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.counter_key_prefix(), self.side).trim().replace(' ', "-")
    }

    /// The prefix of the group's counter keys. It does not include `side`, so groups on different sides of a
    /// partition increment the same counters.
    fn counter_key_prefix(&self) -> String {
        format!("{} {}", self.level.name(), self.kind.name()).replace([' ', ','], "-").to_lowercase()
    }
}

/// The progress of the load, shared with the code that injects faults.
pub(crate) struct Progress {
    /// The number of acknowledged operations of each group.
    acknowledged: Vec<AtomicU64>,
    should_stop: AtomicBool,
}

impl Progress {
    /// Waits until every client group has completed `count` more operations successfully.
    pub(crate) fn wait_for(&self, count: u64) {
        let current = || self.acknowledged.iter().map(|group| group.load(Ordering::Relaxed));
        let before: Vec<u64> = current().collect();
        eventually(&format!("every group completes {count} more operations"), || {
            let completed: Vec<u64> =
                current().zip(&before).map(|(current, before)| current - before).collect();
            if completed.iter().all(|completed| *completed >= count) { Ok(()) } else { Err(completed) }
        });
    }
}

/// Stops the clients when the function that injects the faults returns or panics.
struct StopOnDrop<'a>(&'a Progress);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.should_stop.store(true, Ordering::Relaxed);
    }
}

/// Runs the clients of `groups` while `inject_faults` runs. Returns the ledger of each group.
pub(crate) fn run(groups: &[ClientGroup], inject_faults: impl FnOnce(&Progress)) -> Vec<GroupLedger> {
    let progress = Progress {
        acknowledged: groups.iter().map(|_| AtomicU64::new(0)).collect(),
        should_stop: AtomicBool::new(false),
    };
    let started = Instant::now();
    let ledgers = thread::scope(|scope| {
        let stop_guard = StopOnDrop(&progress);
        let clients = groups.iter().enumerate().flat_map(|(index, group)| {
            let progress = &progress;
            (0..group.client_count)
                .map(move |client_index| LoadClient::new(index, group, client_index, progress))
        });
        let threads: Vec<_> =
            clients.map(|client| scope.spawn(move || (client.group_index, client.run()))).collect();
        inject_faults(&progress);
        drop(stop_guard);
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    let ended = Instant::now();
    let group_ledger = |(index, group): (usize, &ClientGroup)| {
        let mut ledger = Ledger::new();
        let client_ledgers = ledgers.iter().filter(|(group_index, _)| *group_index == index);
        client_ledgers.for_each(|(_, client)| ledger.merge(client.clone()));
        GroupLedger { group: group.clone(), ledger, started, ended }
    };
    groups.iter().enumerate().map(group_ledger).collect()
}

/// How one attempt ended.
enum AttemptOutcome {
    /// The node replied with something other than `-UNAVAILABLE` or `-TIMEOUT`.
    Replied(Reply),
    /// The coordinator replied `-UNAVAILABLE`, which means that it sent nothing to any replica.
    Rejected,
    /// The coordinator timed out. The write may have taken effect, but its version was assigned before the
    /// timeout, so it cannot supersede a later write.
    TimedOut,
    /// The connection failed or no reply arrived. If the request was sent, its outcome is unknown, and a
    /// frozen node may still execute it.
    NoReply { was_sent: bool },
}

struct LoadClient<'a> {
    /// The index of the client's group.
    group_index: usize,
    group: &'a ClientGroup,
    /// The client's index within the group.
    client_index: usize,
    progress: &'a Progress,
    /// The current node, as an index into the group's nodes.
    node_index: usize,
    connection: Option<Client>,
    /// The registers that the client still writes (see [`Register::is_retired`]).
    registers: Vec<Register>,
    registers_created: usize,
    ledger: Ledger,
}

impl<'a> LoadClient<'a> {
    fn new(
        group_index: usize,
        group: &'a ClientGroup,
        client_index: usize,
        progress: &'a Progress,
    ) -> LoadClient<'a> {
        let mut client = LoadClient {
            group_index,
            group,
            client_index,
            progress,
            node_index: client_index % group.nodes.len(),
            connection: None,
            registers: Vec::new(),
            registers_created: 0,
            ledger: Ledger::new(),
        };
        client.registers = (0..REGISTERS).map(|_| client.new_register()).collect();
        client
    }

    fn new_register(&mut self) -> Register {
        self.registers_created += 1;
        Register::new(format!("{}:{}:{}", self.group.name(), self.client_index, self.registers_created))
    }

    /// Runs operations until the stop flag is set.
    fn run(mut self) -> Ledger {
        let mut step = 0;
        while !self.progress.should_stop.load(Ordering::Relaxed) {
            match self.group.kind {
                // Each register is written twice, then read.
                LoadKind::Registers if step % 3 < 2 => self.write(step / 3 % REGISTERS),
                LoadKind::Registers => self.read(step / 3 % REGISTERS),
                LoadKind::Counters => self.increment(step % COUNTERS),
                LoadKind::ReadModifyWrites => self.run_rmw(step),
            }
            step += 1;
            thread::sleep(THINK_TIME);
        }
        self.ledger.registers.append(&mut self.registers);
        self.ledger
    }

    fn write(&mut self, register_index: usize) {
        let (key, value) =
            (self.registers[register_index].key.clone(), self.registers[register_index].last_attempted + 1);
        let line = format!("SET {key} {value}");
        let has_succeeded = self.run_with_retries(&line, |client, outcome| {
            let register = &mut client.registers[register_index];
            match outcome {
                AttemptOutcome::Replied(reply) if *reply == Reply::ok() => {
                    (register.last_acknowledged, register.last_attempted) = (value, value);
                }
                AttemptOutcome::Replied(_) => return false,
                AttemptOutcome::Rejected | AttemptOutcome::NoReply { was_sent: false } => {}
                AttemptOutcome::TimedOut => register.last_attempted = value,
                AttemptOutcome::NoReply { was_sent: true } => {
                    (register.last_attempted, register.is_retired) = (value, true);
                }
            }
            true
        });
        if !has_succeeded || self.registers[register_index].is_retired {
            let replacement = self.new_register();
            let retired = std::mem::replace(&mut self.registers[register_index], replacement);
            self.ledger.registers.push(retired);
        }
    }

    fn increment(&mut self, counter_index: usize) {
        let key = format!("{}:{counter_index}", self.group.counter_key_prefix());
        self.run_with_retries(&format!("INCR {key}"), |client, outcome| {
            let counter: &mut Counter = client.ledger.counters.entry(key.clone()).or_default();
            match outcome {
                AttemptOutcome::Replied(Reply::Integer(_)) => {
                    counter.acknowledged += 1;
                    counter.attempted += 1;
                }
                AttemptOutcome::Replied(_) => return false,
                AttemptOutcome::Rejected | AttemptOutcome::NoReply { was_sent: false } => {}
                AttemptOutcome::TimedOut | AttemptOutcome::NoReply { was_sent: true } => {
                    counter.attempted += 1;
                }
            }
            true
        });
    }

    fn run_rmw(&mut self, step: usize) {
        let key = format!("{}:{}:rmw:{}", self.group.name(), self.client_index, step / 3 % COUNTERS);
        let line = match step % 3 {
            0 => format!("SET {key} v NX"),
            1 => format!("APPEND {key} w"),
            _ => format!("DEL {key}"),
        };
        self.run_with_retries(&line, |_, outcome| match outcome {
            AttemptOutcome::Replied(reply) => {
                matches!(reply, Reply::Simple(_) | Reply::Null | Reply::Integer(_))
            }
            _ => true,
        });
    }

    /// Reads one of the client's own registers. No other client writes the register, so this client knows
    /// which values the read may return.
    fn read(&mut self, register_index: usize) {
        let line = format!("GET {}", self.registers[register_index].key);
        self.run_with_retries(&line, |client, outcome| {
            let AttemptOutcome::Replied(reply) = outcome else { return true };
            let Some(value) = parse_number(reply) else { return false };
            if !client.registers[register_index].allows(value) {
                client.ledger.stale_reads += 1;
            }
            true
        });
    }

    /// Retries `line` on successive nodes until it succeeds or [`OPERATION_TIME_MAX`] elapses. Returns
    /// whether the command succeeded. `on_attempt` is called after every attempt, and must return whether the
    /// reply is valid for the command.
    fn run_with_retries(
        &mut self,
        line: &str,
        mut on_attempt: impl FnMut(&mut Self, &AttemptOutcome) -> bool,
    ) -> bool {
        let started = Instant::now();
        while started.elapsed() < OPERATION_TIME_MAX {
            let sent_at = Instant::now();
            let outcome = self.attempt(line);
            self.ledger.attempt_latency_max = self.ledger.attempt_latency_max.max(sent_at.elapsed());
            if !on_attempt(self, &outcome) {
                self.ledger.unexpected_replies.push(format!("{line}: {}", describe(&outcome)));
                return false;
            }
            match outcome {
                AttemptOutcome::Replied(_) => {
                    self.ledger.record_success(started);
                    self.progress.acknowledged[self.group_index].fetch_add(1, Ordering::Relaxed);
                    return true;
                }
                AttemptOutcome::Rejected => self.ledger.failures.unavailable += 1,
                AttemptOutcome::TimedOut => self.ledger.failures.timeout += 1,
                AttemptOutcome::NoReply { .. } => {
                    self.ledger.failures.connection += 1;
                    self.connection = None;
                }
            }
            self.ledger.failure_times.push(Instant::now());
            self.fail_over();
            thread::sleep(RETRY_DELAY);
        }
        self.ledger.abandoned_operations += 1;
        false
    }

    /// Fails over to the next node.
    fn fail_over(&mut self) {
        if self.group.nodes.len() > 1 {
            self.node_index = (self.node_index + 1) % self.group.nodes.len();
            self.connection = None;
        }
    }

    fn attempt(&mut self, line: &str) -> AttemptOutcome {
        if self.connection.is_none() {
            self.connection = self.connect();
        }
        let Some(connection) = self.connection.as_mut() else {
            return AttemptOutcome::NoReply { was_sent: false };
        };
        match connection.try_run(line) {
            Ok(Reply::Error(text)) if text.starts_with("UNAVAILABLE ") => AttemptOutcome::Rejected,
            Ok(Reply::Error(text)) if text.starts_with("TIMEOUT ") => AttemptOutcome::TimedOut,
            Ok(reply) => AttemptOutcome::Replied(reply),
            Err(_) => AttemptOutcome::NoReply { was_sent: true },
        }
    }

    /// Connects to the current node and sets the group's consistency level.
    fn connect(&self) -> Option<Client> {
        let mut client =
            Client::connect_with_timeout(self.group.nodes[self.node_index], REPLY_TIMEOUT).ok()?;
        let reply = client.try_run(&format!("CONSISTENCY {}", self.group.level.name())).ok()?;
        assert_eq!(reply, Reply::ok(), "CONSISTENCY must succeed");
        Some(client)
    }
}

/// The number in a GET or INCR reply; 0 for a missing key.
pub(crate) fn parse_number(reply: &Reply) -> Option<u64> {
    match reply {
        Reply::Null => Some(0),
        Reply::Bulk(bytes) => std::str::from_utf8(bytes).ok()?.parse().ok(),
        Reply::Integer(value) => u64::try_from(*value).ok(),
        _ => None,
    }
}

fn describe(outcome: &AttemptOutcome) -> String {
    match outcome {
        AttemptOutcome::Replied(reply) => format!("{reply:?}"),
        AttemptOutcome::Rejected => "rejected".into(),
        AttemptOutcome::TimedOut => "timed out".into(),
        AttemptOutcome::NoReply { .. } => "no reply".into(),
    }
}
