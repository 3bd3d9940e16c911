//! The human-readable statistics of a run.

use std::fmt;

use crate::checkers::Checkers;
use crate::checkers::convergence::Agreement;
use crate::history::{End, Operation};
use crate::plan::Plan;
use crate::queue::HOUR;
use crate::refusals::Refusals;
use crate::surroundings::Env;

/// The statistics of one run, or the sum of several.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    pub runs: u64,
    /// The total number of nodes.
    pub nodes: u64,
    /// The hash of the event trace, which is equal for two runs of the same seed.
    pub hash: u64,
    /// Simulated time, in hours.
    pub hours: f64,
    pub events: u64,
    /// Operations that clients requested.
    pub operations: u64,
    /// Operations that completed, including RMWs that had no effect because of the value they read.
    pub done: u64,
    /// Operations that were rejected before anything was sent.
    pub unavailable: u64,
    /// The rejected operations, by cause.
    pub refusals: Refusals,
    /// Operations that timed out.
    pub timed_out: u64,
    /// Operations whose node stopped.
    pub lost: u64,
    /// Operations that their clients abandoned.
    pub given_up: u64,
    /// Versions assigned.
    pub stamps: u64,
    /// Batches committed.
    pub commits: u64,
    /// Faults injected.
    pub strikes: u64,
    /// Process crashes.
    pub stops: u64,
    /// Batches lost in power failures.
    pub batches_lost: u64,
    /// Disks that were replaced by empty ones.
    pub disks_lost: u64,
    /// Stores that stopped accepting writes because their disk failed.
    pub poisoned: u64,
    /// Messages rejected because their sender's clock was too far ahead.
    pub clock_refusals: u64,
    /// Acknowledged writes that lost to earlier ones, because some clock was further ahead than allowed.
    pub overtaken: u64,
    /// How often a node that started with too few peers used a wrong time, although most clocks were correct.
    pub strays: u64,
    /// How often a disk became full.
    pub fillings: u64,
    /// How often a node marked a peer as down.
    pub suspicions: u64,
    /// How often a worker marked a peer as unresponsive because its link had stalled.
    pub silences: u64,
    /// Records sent by hinted handoff.
    pub replayed: u64,
    /// Expired rows swept.
    pub swept: u64,
    pub purged: u64,
    /// Expired members that rejoined empty.
    pub lapses: u64,
    /// Ring transition steps that were decided.
    pub ring_changes: u64,
    /// Database flushes that were started.
    pub flushes: u64,
    /// Database flushes that were acknowledged.
    pub flushed: u64,
    /// Transactions that were committed, rejected, and in doubt.
    pub transactions: [u64; 3],
    /// Transaction retries.
    pub transactions_repeated: u64,
    /// Client-side cache entries created.
    pub copies: u64,
    /// Client-side cache entries invalidated.
    pub copies_dropped: u64,
    /// Anti-entropy sessions that completed.
    pub exchanges: u64,
    /// Rows that anti-entropy sessions sent.
    pub exchanged: u64,
    /// Keys whose newest row hinted handoff alone had to deliver to every replica, and did.
    pub owed: u64,
    /// Operations on strings that passed the linearizability check.
    pub judged: u64,
    /// Replica agreement after healing, before every key was read at ALL.
    pub before_reads: Agreement,
}

impl Report {
    pub(crate) fn new(plan: &Plan) -> Report {
        Report { runs: 1, nodes: plan.nodes as u64, ..Report::default() }
    }

    pub(crate) fn count(&mut self, operation: &Operation) {
        self.operations += 1;
        match operation.end {
            End::Done | End::Refused => self.done += 1,
            End::Unavailable | End::Overloaded => self.unavailable += 1,
            End::TimedOut => self.timed_out += 1,
            End::Lost => self.lost += 1,
            End::Pending => {}
        }
    }

    pub(crate) fn finish(&mut self, env: &Env, checkers: &Checkers, strikes: u64) {
        self.overtaken = checkers.overtaken;
        self.hash = env.queue.hash();
        self.hours = env.queue.now() as f64 / HOUR as f64;
        self.stamps = env.journal.stamps();
        self.commits = env.commits;
        self.strays = env.strays;
        self.suspicions = env.suspicions;
        self.silences = env.silences;
        self.fillings = env.fillings;
        self.replayed = env.replayed;
        self.swept = env.swept;
        self.purged = env.purged;
        self.exchanges = env.exchanges;
        self.exchanged = env.exchanged;
        self.strikes = strikes;
    }

    /// Adds another run.
    pub fn add(&mut self, other: &Report) {
        self.runs += other.runs;
        self.nodes += other.nodes;
        self.hash ^= other.hash;
        self.hours += other.hours;
        self.events += other.events;
        self.operations += other.operations;
        self.done += other.done;
        self.unavailable += other.unavailable;
        self.refusals.add(&other.refusals);
        self.timed_out += other.timed_out;
        self.lost += other.lost;
        self.given_up += other.given_up;
        self.stamps += other.stamps;
        self.commits += other.commits;
        self.strikes += other.strikes;
        self.stops += other.stops;
        self.batches_lost += other.batches_lost;
        self.disks_lost += other.disks_lost;
        self.poisoned += other.poisoned;
        self.clock_refusals += other.clock_refusals;
        self.overtaken += other.overtaken;
        self.strays += other.strays;
        self.suspicions += other.suspicions;
        self.silences += other.silences;
        self.fillings += other.fillings;
        self.replayed += other.replayed;
        self.copies += other.copies;
        self.copies_dropped += other.copies_dropped;
        self.owed += other.owed;
        self.swept += other.swept;
        self.purged += other.purged;
        self.lapses += other.lapses;
        self.ring_changes += other.ring_changes;
        self.flushes += other.flushes;
        self.flushed += other.flushed;
        self.transactions.iter_mut().zip(other.transactions).for_each(|(sum, more)| *sum += more);
        self.transactions_repeated += other.transactions_repeated;
        self.exchanges += other.exchanges;
        self.exchanged += other.exchanged;
        self.judged += other.judged;
        self.before_reads.equal += other.before_reads.equal;
        self.before_reads.different += other.before_reads.different;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} runs with {} nodes in total: {:.2} simulated hours, {} events, hash {:016x}",
            self.runs, self.nodes, self.hours, self.events, self.hash
        )?;
        writeln!(
            f,
            "operations: {} requested, {} done, {} unavailable, {} timed out, {} lost in crashes, {} abandoned; {} checked as linearizable",
            self.operations,
            self.done,
            self.unavailable,
            self.timed_out,
            self.lost,
            self.given_up,
            self.judged
        )?;
        writeln!(f, "{}", self.refusals)?;
        let [committed, refused, in_doubt] = self.transactions;
        if committed > 0 {
            let repeated = self.transactions_repeated;
            writeln!(
                f,
                "transactions: {committed} committed, {refused} rejected, {in_doubt} in doubt; {repeated} retries"
            )?;
        }
        writeln!(
            f,
            "faults: {} injected, {} crashes, {} batches lost in power failures; {} disks lost, {} failed and {} full; \
             {} messages rejected for clock drift, {} writes superseded by earlier ones ({} undetected clock errors); \
             peers were marked down {} times and unresponsive {} times",
            self.strikes,
            self.stops,
            self.batches_lost,
            self.disks_lost,
            self.poisoned,
            self.fillings,
            self.clock_refusals,
            self.overtaken,
            self.strays,
            self.suspicions,
            self.silences
        )?;
        write!(
            f,
            "rows: {} created in {} commits, {} sent by hinted handoff, {} swept; {} keys purged, {} expired members rejoined, \
             {} of {} flushes acknowledged, {} rows sent in {} anti-entropy sessions, {} ring decisions, \
             {} client-side cache entries ({} invalidated); after healing, {} keys had converged \
             ({} were required to), and {} more converged later",
            self.stamps,
            self.commits,
            self.replayed,
            self.swept,
            self.purged,
            self.lapses,
            self.flushed,
            self.flushes,
            self.exchanged,
            self.exchanges,
            self.ring_changes,
            self.copies,
            self.copies_dropped,
            self.before_reads.equal,
            self.owed,
            self.before_reads.different
        )
    }
}
