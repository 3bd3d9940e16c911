//! The phases of a run: fault injection, healing, and the final checks. Invariants are numbered as in
//! `docs/simulation.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_cluster::clock::agreement::ClockState;
use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::Outcome;
use gyre_storage::tree::PrefixRange;
use gyre_storage::{Hlc, KeyRef, PREFIX_END, Record, SlotSet, StorageError, Store, SweepPass, UnixMillis};

use crate::checkers::convergence::normalize;
use crate::clock::true_time_ms;
use crate::environment::slots_of;
use crate::event::Event;
use crate::history::{Action, Key};
use crate::network::WORKERS;
use crate::node::{Node, Process, node_id};
use crate::operations::OPERATION_TIME_MAX;
use crate::queue::{HOUR, MS, Micros, SECOND};
use crate::report::SimulationReport;
use crate::workload::PlannedOperation;
use crate::world::World;

/// The number of operations from a key's history that are printed with a violation.
const HISTORY_LINES: usize = 30;

/// How long the cluster may take to recover after all faults have ended. If a node's clock was an hour ahead,
/// its peers reject its messages until that hour has passed.
const RECOVERY_TIME_MAX: Micros = 2 * HOUR;
/// How long the delivery of all hints may take. After many failed deliveries to a node, a hint holder waits
/// one minute before it tries again.
const HINT_REPLAY_TIME_MAX: Micros = 5 * 60 * SECOND;
/// The anti-entropy interval during the final checks, for runs in which anti-entropy was disabled until then.
const REPAIR_INTERVAL: Micros = 10 * SECOND;
/// How long anti-entropy may take to compare all slots, in addition to the wait for its next scheduled
/// sessions. A message that was lost during the faults blocks an anti-entropy session for one minute.
const REPAIR_TIME_MAX: Micros = 10 * 60 * SECOND;
/// How long clients keep running after the cluster has recovered.
const RUN_TIME_AFTER_RECOVERY: Micros = 3 * SECOND;
/// How long tombstone GC may take to purge all tombstones, as a multiple of `tombstone-grace`. A tombstone
/// must first be one grace period old, and then waits for the GC watermark, which advances in steps of a
/// third of the grace period.
const PURGE_GRACE_PERIODS_MAX: Micros = 3;
/// How long the simulation waits for the operations in flight to end and for the messages in flight to
/// arrive. No operation takes longer than this.
const DRAIN_TIME: Micros = 10 * SECOND;
/// A duplicate that arrives after its transaction has ended stages a chunk, which expires after three request timeouts.
const STAGED_CHUNK_LIFETIME: Micros = 3 * crate::control::REQUEST_TIMEOUT.as_secs() * SECOND;

/// The client-visible content of a record.
#[derive(Debug, PartialEq)]
struct VisibleValue {
    /// The value, formatted with `Debug`.
    text: String,
    /// The number of siblings.
    sibling_count: usize,
    expiry: Option<UnixMillis>,
}

impl World {
    /// Runs all phases.
    ///
    /// # Errors
    /// Returns the violation, with the history of the affected key.
    pub(crate) fn run(&mut self) -> Result<SimulationReport, String> {
        let result = self.run_phases();
        self.report.finish(&self.env, &self.checkers, self.faults_injected);
        if self.plan.transactions.is_some() {
            return result
                .map(|()| self.report.clone())
                .map_err(|message| self.describe_transaction_failure(&message));
        }
        match result {
            Ok(()) => Ok(self.report.clone()),
            Err(message) => Err(format!(
                "at {:.6} s: {message}\n{} nodes, replication factor {}, fsync policy {:?}, clock skew up \
                 to {} µs, faults {:?}\nlast operations on {} (replicas {:?}):\n{}",
                self.env.queue.now() as f64 / SECOND as f64,
                self.plan.node_count,
                self.plan.replication_factor,
                self.plan.fsync,
                self.plan.clock_skew_max,
                self.plan.faults,
                String::from_utf8_lossy(&self.plan.keys[self.last_checked_key].name),
                self.checkers.key(self.last_checked_key).replicas,
                self.history.format_last_operations(self.last_checked_key, HISTORY_LINES),
            )),
        }
    }

    /// Lets the operations and messages in flight end, after the clients have stopped.
    ///
    /// With transactions, the network creates no further duplicates meanwhile. A late duplicate of a decision
    /// recreates the transaction's record, and the recovery that deletes it sends the decision again, so the
    /// network could keep the cluster busy for any length of time.
    fn drain(&mut self) -> Result<(), String> {
        let duplicates_per_mille = self.env.network.conditions.duplicates_per_mille;
        if self.plan.transactions.is_some() {
            self.env.network.conditions.duplicates_per_mille = 0;
        }
        self.run_until(self.env.queue.now() + DRAIN_TIME)?;
        // The steps of a pipeline run one after the other, so the next one may start after its client has stopped.
        while self.env.queue.now() < self.transactions.last_step_ended_at + DRAIN_TIME {
            self.run_until(self.transactions.last_step_ended_at + DRAIN_TIME)?;
        }
        let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        if processes.any(|process| process.store.has_staged_chunks() == Ok(true)) {
            self.run_until(self.env.queue.now() + STAGED_CHUNK_LIFETIME)?;
        }
        self.wait_for_background_operations()?;
        self.env.network.conditions.duplicates_per_mille = duplicates_per_mille;
        Ok(())
    }

    /// Waits until no node is still running an operation that its control plane has recently started, such as
    /// a hint replay. The control plane starts such operations even after the clients have stopped.
    fn wait_for_background_operations(&mut self) -> Result<(), String> {
        let deadline = self.env.queue.now() + HINT_REPLAY_TIME_MAX;
        let is_busy = |process: &Process, now: Micros| {
            now < process.control.last_operation_at + OPERATION_TIME_MAX
                && process.workers.iter().any(|worker| worker.core.borrow().unfinished_operations() > 0)
        };
        loop {
            let now = self.env.queue.now();
            let mut processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
            if now > deadline || !processes.any(|process| is_busy(process, now)) {
                return Ok(());
            }
            self.run_until(now + 10 * MS)?;
        }
    }

    fn run_phases(&mut self) -> Result<(), String> {
        self.run_until(self.plan.duration)?;
        self.are_clients_stopped = true;
        self.end_all_faults();
        self.make_all_nodes_owners()?;
        self.wait_for_recovery()?;
        self.wait_for_final_ring()?;
        self.recovered_at = Some(self.env.queue.now());
        self.are_clients_stopped = false;
        (0..self.clients.len()).for_each(|client| self.env.queue.after(0, Event::ClientStep { client }));
        self.run_until(self.env.queue.now() + RUN_TIME_AFTER_RECOVERY + self.plan.think_time_max)?;
        self.are_clients_stopped = true;
        self.drain()?;
        self.check_idle()?;
        self.check_linearizability()?;
        self.drain_hints()?;
        if self.plan.is_active_active() {
            // After a mere outage of the link, the datacenters must converge without periodic anti-entropy.
            if self.plan.faults.is_empty() {
                self.run_until(self.env.queue.now() + DRAIN_TIME)?;
            } else {
                self.run_anti_entropy()?;
            }
            return self.check_datacenters();
        }
        if self.plan.transactions.is_some() {
            self.run_anti_entropy()?;
            return self.check_transactions();
        }
        if self.plan.repair_interval.is_none() {
            let checked_keys = self.checkers.check_hinted_handoff(
                &self.plan,
                &self.nodes,
                &self.history,
                &self.env.handoff,
            )?;
            self.report.keys_checked_after_handoff += checked_keys as u64;
            if self.plan.network_conditions.duplicates_per_mille == 0 {
                // This check is skipped if the network duplicates messages, because a late duplicate of a
                // repair message can leave a row on a fallback without a hint.
                self.env.handoff.check_fallback_rows_deleted(&self.nodes, &self.ring)?;
            }
        }
        self.report.convergence_after_healing =
            self.checkers.count_converged_keys(&self.plan.keys, &self.nodes, &self.env);
        if self.plan.ends_with_repair {
            self.run_anti_entropy()?;
            self.sweep_all_nodes()?;
            self.check_replicas_equal()?;
            self.check_merkle_digests()?;
        }
        self.read_all_keys()?;
        self.sweep_all_nodes()?;
        self.check_replicas_equal()?;
        self.check_keyspace()?;
        self.run_tombstone_gc()
    }

    /// Runs until every node is up, is connected to every other node, and is considered alive by all of them.
    fn wait_for_recovery(&mut self) -> Result<(), String> {
        let deadline = self.env.queue.now() + RECOVERY_TIME_MAX;
        while !self.has_recovered() {
            if self.env.queue.now() > deadline {
                return Err(format!("the cluster has not recovered: {}", self.recovery_blocker()));
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
        // Wait until the messages that were sent before the recovery have arrived, so that any failure that
        // they cause is not attributed to the recovered cluster.
        self.run_until(self.env.queue.now() + DRAIN_TIME)
    }

    fn has_recovered(&self) -> bool {
        self.recovery_blocker().is_empty()
    }

    /// Describes why the cluster has not recovered yet, or returns an empty string if it has.
    fn recovery_blocker(&self) -> String {
        let true_time = UnixMillis(true_time_ms(self.env.queue.now()));
        for node in &self.nodes {
            if !node.is_running() || node.has_store_failed() {
                return format!("node {} is not running", node.index);
            }
            let Some(process) = &node.process else { continue };
            if process.store.is_full() {
                return format!("node {} has a full disk", node.index);
            }
            if process.store.corruption_stats().incomplete_slots > 0 {
                return format!("node {} has not restored the rows of its lost disk", node.index);
            }
            if !process.hlc.is_trusted() || process.control.core.clock().state != ClockState::Agreed {
                return format!("node {} has not agreed on the time with its peers", node.index);
            }
        }
        if let Some(message) =
            self.describe_rejected_clock(true_time).or_else(|| self.describe_expired_members())
        {
            return message;
        }
        for node_index in 0..self.plan.node_count {
            for peer in (0..self.plan.node_count).filter(|&peer| peer != node_index) {
                if !self.env.network.is_linked(node_index, peer) {
                    return format!("node {node_index} has no link to node {peer}");
                }
                let control = self.nodes[node_index].process.as_ref().map(|process| &process.control.core);
                if !control.is_some_and(|control| control.is_available(node_id(peer))) {
                    return format!("node {node_index} believes that node {peer} is down or has a full disk");
                }
            }
        }
        String::new()
    }

    /// Looks for a node whose hybrid logical clock is so far ahead that another node rejects its timestamps.
    /// Returns a message that says how far ahead the clock is, or `None` if there is no such node.
    fn describe_rejected_clock(&self, true_time: UnixMillis) -> Option<String> {
        let processes: Vec<_> = self.nodes.iter().filter_map(|node| node.process.as_ref()).collect();
        for observer in &processes {
            let accepted_ms_max = observer
                .control
                .core
                .clock()
                .majority_hlc
                .millis()
                .max(true_time.0)
                .max(observer.hlc.latest().millis());
            if let Some(process_ahead) =
                processes.iter().find(|process| process.hlc.latest().millis() > accepted_ms_max)
            {
                return Some(format!("a clock is {} ms ahead", process_ahead.hlc.ahead_ms(true_time)));
            }
        }
        None
    }

    /// Describes the members that some node still lists as expired: either they have not rejoined, or that
    /// node has not learned that they have rejoined. Returns `None` if there are none.
    fn describe_expired_members(&self) -> Option<String> {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let expired: BTreeSet<_> = processes.flat_map(|process| process.topology.expired_members()).collect();
        (!expired.is_empty()).then(|| format!("the expired members {expired:?} have not rejoined"))
    }

    /// Checks linearizability (invariant 14).
    fn check_linearizability(&mut self) -> Result<(), String> {
        self.report.linearizable_operations +=
            self.checkers.check_linearizability().map_err(|(key, message)| {
                self.last_checked_key = key;
                message
            })? as u64;
        Ok(())
    }

    /// Runs until no node holds a hint (invariant 6).
    fn drain_hints(&mut self) -> Result<(), String> {
        let deadline = self.env.queue.now() + HINT_REPLAY_TIME_MAX;
        while let Some(message) = self.nodes.iter().find_map(|node| {
            let stats = node.process.as_ref()?.store.hint_stats();
            (!stats.is_empty()).then(|| format!("node {} still holds hints: {stats:?}", node.index))
        }) {
            if self.env.queue.now() > deadline {
                return Err(message);
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
        Ok(())
    }

    /// Runs periodic anti-entropy until every node has compared each of its slots with the other replicas of
    /// that slot. Only sessions that start after this call count, so that they see the rows that hinted
    /// handoff has delivered.
    fn run_anti_entropy(&mut self) -> Result<(), String> {
        if self.env.repair_interval.is_none() {
            self.env.repair_interval = Some(REPAIR_INTERVAL);
            self.env.settings.repair_interval = Duration::from_micros(REPAIR_INTERVAL);
        }
        let interval = self.env.repair_interval.unwrap_or_default();
        let deadline = self.env.queue.now() + REPAIR_TIME_MAX + 3 * interval;
        let called_at = Hlc::from_millis(true_time_ms(self.env.queue.now()));
        loop {
            let unfinished_node =
                self.nodes.iter().find(|node| !node.has_repaired_since(&self.ring, called_at));
            let Some(unfinished_node) = unfinished_node else { return Ok(()) };
            if self.env.queue.now() > deadline {
                return Err(format!(
                    "node {} has not completed anti-entropy: {}",
                    unfinished_node.index,
                    unfinished_node.repair_and_gc_status(deadline)
                ));
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
    }

    /// Checks that the Merkle digests of all replicas agree.
    fn check_merkle_digests(&mut self) -> Result<(), String> {
        for slot in slots_of(&self.plan.keys) {
            let range = PrefixRange::of_slot(slot);
            let digests = |node: &Node| node.with_store(|store| store.range_digests(&[range]));
            let replicas = self.ring.replicas(slot).iter().map(|id| &self.nodes[self.env.node_indices[id]]);
            let mut digests = replicas.map(|node| (node.index, digests(node)));
            let gc_watermarks =
                self.nodes.iter().map(|node| node.with_store(|store| store.gc_watermark(slot).hidden));
            let first_replica = digests.next();
            if gc_watermarks.collect::<BTreeSet<Hlc>>().len() > 1 {
                // Replicas advance their GC watermarks at different times, and a digest omits the deleted
                // keys below the watermark. The digests of this slot may therefore differ.
                continue;
            }
            if let Some(differing_replica) = digests
                .find(|(_, digests)| Some(digests) != first_replica.as_ref().map(|(_, digests)| digests))
            {
                return Err(format!(
                    "the Merkle digests of slot {slot} differ: {first_replica:?}, {differing_replica:?}"
                ));
            }
        }
        Ok(())
    }

    /// Runs the simulation until tombstone GC has purged every key that is deleted or expired now. Checks
    /// that no such key remains on any disk, and that live data is unchanged.
    fn run_tombstone_gc(&mut self) -> Result<(), String> {
        let Some(grace) = self.env.tombstone_grace else { return Ok(()) };
        let values_before = self.visible_values();
        let deadline = self.env.queue.now() + PURGE_GRACE_PERIODS_MAX * grace + REPAIR_TIME_MAX;
        let deleted_before = Hlc::from_millis(true_time_ms(self.env.queue.now()));
        while let Some(message) = self.describe_leftover_tombstone(deleted_before) {
            if self.env.queue.now() > deadline {
                return Err(message);
            }
            self.run_until(self.env.queue.now() + 10 * SECOND)?;
        }
        for (key, (before, after)) in values_before.iter().zip(self.visible_values()).enumerate() {
            self.last_checked_key = key;
            for (before, after) in before.iter().zip(&after) {
                let is_resurrected = before.is_none() && after.is_some();
                let is_changed =
                    before.as_ref().is_some_and(|visible| visible.expiry.is_none()) && before != after;
                if is_resurrected || is_changed {
                    return Err(format!(
                        "tombstone GC changed a replica's visible value from {before:?} to {after:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn describe_leftover_tombstone(&self, deleted_before: Hlc) -> Option<String> {
        self.nodes
            .iter()
            .find_map(|node| node.describe_leftover_tombstone(self.env.queue.now(), deleted_before))
    }

    /// The client-visible content of each key, on each of the key's replicas.
    fn visible_values(&self) -> Vec<Vec<Option<VisibleValue>>> {
        let true_time = UnixMillis(true_time_ms(self.env.queue.now()));
        let visible = |record: &Record| {
            let text = format!("{:?}", record.view(true_time)?);
            Some(VisibleValue {
                text,
                sibling_count: record.siblings(true_time).len(),
                expiry: record.expiry(true_time),
            })
        };
        let replica_values = |(index, key): (usize, &Key)| {
            let replicas = self.checkers.key(index).replicas.iter();
            replicas.map(|&node| visible(&self.nodes[node].stored_record(key.key_ref()))).collect()
        };
        self.plan.keys.iter().enumerate().map(replica_values).collect()
    }

    /// Checks for leaks: every operation has ended, and every lock is free (invariant 10).
    fn check_idle(&self) -> Result<(), String> {
        if let Some(operation) = self.history.pending().next() {
            return Err(format!("an operation never ended\n{operation}"));
        }
        for node in &self.nodes {
            let Some(process) = &node.process else { continue };
            if process.locks.locked_count() > 0 {
                return Err(format!("node {} holds {} locks", node.index, process.locks.locked_count()));
            }
            if !process.transactions.is_empty() {
                return Err(format!(
                    "node {} has unfinished transactions: {:?}",
                    node.index, process.transactions
                ));
            }
            if process.store.has_staged_chunks() == Ok(true) {
                return Err(format!("node {} has staged chunks that no transaction refers to", node.index));
            }
            let in_flight: usize =
                process.workers.iter().map(|worker| worker.core.borrow().unfinished_operations()).sum();
            if in_flight > 0 {
                return Err(format!("node {} still has {in_flight} operations in flight", node.index));
            }
        }
        Ok(())
    }

    /// Reads every key at QUORUM and then at ALL, and checks that every write that is guaranteed to survive
    /// is present. As a side effect, read repair updates every replica.
    fn read_all_keys(&mut self) -> Result<(), String> {
        for key in 0..self.plan.keys.len() {
            self.last_checked_key = key;
            for level in [Consistency::Quorum, Consistency::All] {
                let node = self.env.random.index(self.plan.node_count);
                let worker = self.env.random.index(WORKERS);
                let levels = Levels { read: level, write: level, quorum_mode: QuorumMode::Strict };
                let tag = self.submit_operation(
                    None,
                    node,
                    worker,
                    PlannedOperation { key, action: Action::Get, levels },
                );
                let Outcome::Record(record) = self.wait_for_outcome(tag)? else {
                    return Err(format!(
                        "a read failed after the cluster had healed\n{}",
                        self.history.get(tag)
                    ));
                };
                if level == Consistency::All {
                    let true_time = UnixMillis(true_time_ms(self.env.queue.now()));
                    self.checkers.check_final_state(key, &record, true_time, &self.env)?;
                }
            }
        }
        self.run_until(self.env.queue.now() + SECOND)
    }

    /// Runs the expiry sweeper on every node now, instead of waiting until each node runs it on its own
    /// schedule. First lets the deletions finish that those scheduled runs have started, because replicas differ
    /// while a deletion is in flight.
    fn sweep_all_nodes(&mut self) -> Result<(), String> {
        self.wait_for_background_operations()?;
        let until = UnixMillis(true_time_ms(self.env.queue.now()));
        let sweep = |store: &Store| {
            let mut pass = Some(SweepPass::default());
            while let Some(from) = pass {
                pass = store.sweep(from, until, 1_000).ok().and_then(|step| step.next);
            }
        };
        self.nodes.iter().for_each(|node| node.with_store(sweep));
        Ok(())
    }

    /// Checks invariant 6: all replicas of every key are equal, cell for cell, both in reads of single keys
    /// and in a full scan.
    fn check_replicas_equal(&mut self) -> Result<(), String> {
        for (index, key) in self.plan.keys.iter().enumerate() {
            self.last_checked_key = index;
            self.checkers.check_replicas_equal(index, key, &self.nodes, &self.env)?;
        }
        for node in &self.nodes {
            self.check_scan(node)?;
        }
        Ok(())
    }

    /// Compares the key count that a node's store maintains with the number of live keys in `entries`, the
    /// result of a full scan. If the store has marked the counts of some slots as out of date, those slots
    /// are recounted first.
    fn check_key_count(&self, node: &Node, entries: &[(u8, Vec<u8>, Record)]) -> Result<(), String> {
        let now = UnixMillis(true_time_ms(self.env.queue.now()));
        let (live_count, counts) = node
            .with_store(|store| {
                let is_live = |(db, name, record): &&(u8, Vec<u8>, Record)| {
                    let gc_watermark = store.gc_watermark(KeyRef::new(*db, name).slot());
                    record.apply_gc_watermark(gc_watermark.hidden).view(now).is_some()
                };
                let live_count = entries.iter().filter(is_live).count() as u64;
                // Recount all marked slots now. The server does this in small steps, in the background.
                while store.recount_step(now, usize::MAX)? {}
                Ok::<_, StorageError>((live_count, store.count_keys(&SlotSet::all(), now)?))
            })
            .map_err(|error| error.to_string())?;
        let stored_count: u64 = counts.iter().map(|count| count.keys).sum();
        if stored_count != live_count {
            return Err(format!(
                "node {} has {live_count} live keys, but its key count is {stored_count}",
                node.index
            ));
        }
        Ok(())
    }

    /// Checks that a full scan of a node's disk returns the same keys and bytes as reads through the row
    /// cache.
    fn check_scan(&self, node: &Node) -> Result<(), String> {
        let page = node.with_store(|store| store.scan(None, 0, PREFIX_END, usize::MAX, usize::MAX, true));
        let page = page.map_err(|error| error.to_string())?;
        self.check_key_count(node, &page.entries)?;
        let mut scanned_records: BTreeMap<&[u8], &Record> =
            page.entries.iter().map(|(_, name, record)| (&name[..], record)).collect();
        for key in &self.plan.keys {
            let scan_result = scanned_records.remove(&key.name[..]).cloned().unwrap_or_default();
            let scan_result =
                scan_result.apply_flush_version(node.with_store(|store| store.flush_version(key.db)));
            let read_result = node.stored_record(key.key_ref());
            // Deleted and expired rows below the GC watermark may still be on disk, but reads hide them.
            let gc_watermark = self.env.gc_watermark(key.key_ref().slot());
            let normalized =
                |record: &Record| normalize(&record.apply_gc_watermark(gc_watermark), key.key_ref());
            if normalized(&read_result) != normalized(&scan_result) {
                return Err(format!(
                    "node {}: a read of {} returns {read_result:?}, but a scan returns {scan_result:?}",
                    node.index,
                    String::from_utf8_lossy(&key.name)
                ));
            }
        }
        if let Some((name, record)) = scanned_records.first_key_value() {
            return Err(format!(
                "node {}: found a key that no operation wrote: {} {record:?}",
                node.index,
                String::from_utf8_lossy(name)
            ));
        }
        Ok(())
    }
}
