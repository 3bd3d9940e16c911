//! The statistics of a simulation run, and how they are printed.

use std::fmt;

use crate::checkers::Checkers;
use crate::checkers::convergence::ConvergenceCounts;
use crate::environment::Env;
use crate::history::{Operation, OperationStatus};
use crate::plan::RunPlan;
use crate::queue::HOUR;
use crate::rejections::RejectionCounts;

/// The statistics of one run, or the sum of several.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SimulationReport {
    pub runs: u64,
    /// The number of nodes, summed over all runs.
    pub nodes: u64,
    /// The hash of all events of the run. Two runs with the same seed have the same hash.
    pub hash: u64,
    /// Simulated time, in hours.
    pub hours: f64,
    pub events: u64,
    /// Operations that clients requested.
    pub operations: u64,
    /// Operations that completed, including read-modify-writes that wrote nothing, such as a SET NX of a key
    /// that exists.
    pub done: u64,
    /// Operations that were rejected before any request was sent to a replica.
    pub rejected: u64,
    /// The rejected operations, by cause.
    pub rejections_by_cause: RejectionCounts,
    /// Operations that timed out.
    pub timed_out: u64,
    /// Operations that were still in progress when their node stopped.
    pub lost_in_crashes: u64,
    /// Operations whose clients stopped waiting for the reply.
    pub abandoned: u64,
    /// Rows that were created, each with a newly assigned version.
    pub rows_created: u64,
    /// Write batches that stores committed.
    pub commits: u64,
    /// The chunks of bulk writes that replicas have applied.
    pub applied_chunks: u64,
    /// Faults injected.
    pub faults_injected: u64,
    /// Process crashes.
    pub crashes: u64,
    /// Write batches that were lost in power failures.
    pub batches_lost: u64,
    /// Disks that were replaced by empty ones.
    pub disks_lost: u64,
    /// Stores that stopped accepting writes because their disk failed.
    pub stores_failed: u64,
    /// Messages that were rejected because their sender's clock was too far ahead, or because their sender
    /// was an expired member (a node that had been down for longer than `tombstone-grace`).
    pub messages_rejected: u64,
    /// Acknowledged writes that lost to an earlier write. The earlier write had the greater version, because
    /// some clock was further ahead than allowed.
    pub superseded_writes: u64,
    /// The number of times that a node used a wrong time although most clocks were correct. This happens if a
    /// node starts with a wrong clock and reaches too few peers to notice.
    pub undetected_clock_errors: u64,
    /// The number of times that a disk became full.
    pub disks_filled: u64,
    /// The number of times that a node marked a peer as down.
    pub peers_marked_down: u64,
    /// The number of times that a worker marked a peer as unresponsive because the link to that peer had
    /// stalled.
    pub link_stalls: u64,
    /// Records sent by hinted handoff.
    pub hints_replayed: u64,
    /// Expired rows that the expiry sweeper has processed.
    pub rows_swept: u64,
    /// Keys whose rows tombstone GC has removed.
    pub keys_purged: u64,
    /// Expired members that discarded their data and rejoined the cluster.
    pub members_rejoined: u64,
    /// Steps of ring transitions that were decided by Paxos.
    pub ring_decisions: u64,
    /// Database flushes (as by `FLUSHDB`) that were started.
    pub flushes_started: u64,
    /// Database flushes that were acknowledged.
    pub flushes_acknowledged: u64,
    /// The numbers of transactions that were committed, were rejected, and ended with an unknown outcome, in
    /// this order.
    pub transaction_outcomes: [u64; 3],
    /// Those of the rejected transactions that were sent to a stopped node, or that found no quorum during a fault
    /// that can remove it.
    pub transactions_without_quorum: u64,
    /// Transaction retries.
    pub transaction_retries: u64,
    /// Requests that the executor has forwarded to another node or worker.
    pub requests_forwarded: u64,
    /// Reads of the executor that were declined, so that their request had to move to a large collection.
    pub large_collection_reads: u64,
    /// RPCs for a summary of a large collection, or for the evaluation of a command on it.
    pub remote_key_calls: u64,
    /// Client-side cache entries created.
    pub cache_entries: u64,
    /// Client-side cache entries invalidated.
    pub invalidations: u64,
    /// Anti-entropy sessions that completed.
    pub repair_sessions: u64,
    /// Rows that anti-entropy sessions sent.
    pub rows_repaired: u64,
    /// Keys for which the simulation checked that every replica had the newest row after hinted handoff,
    /// without the help of anti-entropy or read repair.
    pub keys_checked_after_handoff: u64,
    /// Operations on strings that passed the linearizability check.
    pub linearizable_operations: u64,
    /// The numbers of keys whose replicas agreed and disagreed after all faults had ended and all hints were
    /// delivered, but before the final reads at consistency level ALL.
    pub convergence_after_healing: ConvergenceCounts,
}

impl SimulationReport {
    pub(crate) fn new(plan: &RunPlan) -> SimulationReport {
        SimulationReport { runs: 1, nodes: plan.node_count as u64, ..SimulationReport::default() }
    }

    pub(crate) fn count_operation(&mut self, operation: &Operation) {
        self.operations += 1;
        match operation.status {
            OperationStatus::Done | OperationStatus::NoEffect => self.done += 1,
            OperationStatus::Unavailable | OperationStatus::Overloaded => self.rejected += 1,
            OperationStatus::TimedOut => self.timed_out += 1,
            OperationStatus::Lost => self.lost_in_crashes += 1,
            OperationStatus::Pending => {}
        }
    }

    /// Copies the statistics that other parts of the simulation have collected. Call it at the end of a run.
    pub(crate) fn finish(&mut self, env: &Env, checkers: &Checkers, faults_injected: u64) {
        self.superseded_writes = checkers.superseded_writes;
        self.hash = env.queue.hash();
        self.hours = env.queue.now() as f64 / HOUR as f64;
        self.rows_created = env.journal.rows_created();
        (self.commits, self.applied_chunks) = (env.commits, env.applied_chunks);
        self.undetected_clock_errors = env.undetected_clock_errors;
        self.peers_marked_down = env.peers_marked_down;
        self.link_stalls = env.link_stalls.len() as u64;
        self.disks_filled = env.disks_filled;
        self.hints_replayed = env.hints_replayed;
        self.rows_swept = env.rows_swept;
        self.keys_purged = env.keys_purged;
        self.repair_sessions = env.repair_sessions;
        self.rows_repaired = env.rows_repaired;
        self.faults_injected = faults_injected;
    }

    /// Adds the statistics of another run.
    pub fn add(&mut self, other: &SimulationReport) {
        self.runs += other.runs;
        self.nodes += other.nodes;
        self.hash ^= other.hash;
        self.hours += other.hours;
        self.events += other.events;
        self.operations += other.operations;
        self.done += other.done;
        self.rejected += other.rejected;
        self.rejections_by_cause.add(&other.rejections_by_cause);
        self.timed_out += other.timed_out;
        self.lost_in_crashes += other.lost_in_crashes;
        self.abandoned += other.abandoned;
        self.rows_created += other.rows_created;
        self.commits += other.commits;
        self.applied_chunks += other.applied_chunks;
        self.faults_injected += other.faults_injected;
        self.crashes += other.crashes;
        self.batches_lost += other.batches_lost;
        self.disks_lost += other.disks_lost;
        self.stores_failed += other.stores_failed;
        self.messages_rejected += other.messages_rejected;
        self.superseded_writes += other.superseded_writes;
        self.undetected_clock_errors += other.undetected_clock_errors;
        self.peers_marked_down += other.peers_marked_down;
        self.link_stalls += other.link_stalls;
        self.disks_filled += other.disks_filled;
        self.hints_replayed += other.hints_replayed;
        self.cache_entries += other.cache_entries;
        self.invalidations += other.invalidations;
        self.keys_checked_after_handoff += other.keys_checked_after_handoff;
        self.rows_swept += other.rows_swept;
        self.keys_purged += other.keys_purged;
        self.members_rejoined += other.members_rejoined;
        self.ring_decisions += other.ring_decisions;
        self.flushes_started += other.flushes_started;
        self.flushes_acknowledged += other.flushes_acknowledged;
        self.transaction_outcomes
            .iter_mut()
            .zip(other.transaction_outcomes)
            .for_each(|(sum, count)| *sum += count);
        self.transaction_retries += other.transaction_retries;
        self.requests_forwarded += other.requests_forwarded;
        self.large_collection_reads += other.large_collection_reads;
        self.transactions_without_quorum += other.transactions_without_quorum;
        self.remote_key_calls += other.remote_key_calls;
        self.repair_sessions += other.repair_sessions;
        self.rows_repaired += other.rows_repaired;
        self.linearizable_operations += other.linearizable_operations;
        self.convergence_after_healing.converged += other.convergence_after_healing.converged;
        self.convergence_after_healing.diverged += other.convergence_after_healing.diverged;
    }
}

impl fmt::Display for SimulationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} runs with {} nodes in total: {:.2} simulated hours, {} events, hash {:016x}",
            self.runs, self.nodes, self.hours, self.events, self.hash
        )?;
        writeln!(
            f,
            "operations: {} requested, {} completed, {} rejected, {} timed out, {} interrupted by a crash; \
             clients stopped waiting for {}; {} passed the linearizability check",
            self.operations,
            self.done,
            self.rejected,
            self.timed_out,
            self.lost_in_crashes,
            self.abandoned,
            self.linearizable_operations
        )?;
        writeln!(f, "{}", self.rejections_by_cause)?;
        let [committed, rejected, outcome_unknown] = self.transaction_outcomes;
        if committed > 0 {
            let retries = self.transaction_retries;
            writeln!(
                f,
                "transactions: {committed} committed, {rejected} rejected, {outcome_unknown} with an \
                 unknown outcome; {retries} retries, {} requests forwarded, {} large reads declined, \
                 {} calls for remote keys",
                self.requests_forwarded, self.large_collection_reads, self.remote_key_calls
            )?;
        }
        writeln!(
            f,
            "faults: {} injected, {} crashes, {} batches lost in power failures; {} disks were lost, {} \
             failed and {} became full; {} messages rejected because of clock skew, {} writes superseded \
             by earlier ones ({} undetected clock errors); peers were marked as down {} times and as \
             unresponsive {} times",
            self.faults_injected,
            self.crashes,
            self.batches_lost,
            self.disks_lost,
            self.stores_failed,
            self.disks_filled,
            self.messages_rejected,
            self.superseded_writes,
            self.undetected_clock_errors,
            self.peers_marked_down,
            self.link_stalls
        )?;
        write!(
            f,
            "data: {} rows created in {} commits, {} records sent by hinted handoff, {} expired rows swept, \
             {} keys purged by tombstone GC, {} expired members rejoined, {} of {} flushes acknowledged, \
             {} rows sent in {} anti-entropy sessions, {} ring transition steps decided, \
             {} client-side cache entries created ({} invalidated); after all hints were delivered, the \
             replicas of {} keys were equal (hinted handoff was checked for {} keys), and those of {} \
             more keys converged later",
            self.rows_created,
            self.commits,
            self.hints_replayed,
            self.rows_swept,
            self.keys_purged,
            self.members_rejoined,
            self.flushes_acknowledged,
            self.flushes_started,
            self.rows_repaired,
            self.repair_sessions,
            self.ring_decisions,
            self.cache_entries,
            self.invalidations,
            self.convergence_after_healing.converged,
            self.keys_checked_after_handoff,
            self.convergence_after_healing.diverged
        )
    }
}
