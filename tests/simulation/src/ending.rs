//! The phases of a run: fault injection, healing, and the final checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_cluster::clock::agreement::ClockState;
use gyre_cluster::level::{Consistency, Quorums};
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::Outcome;
use gyre_storage::tree::PrefixRange;
use gyre_storage::{Hlc, KeyRef, PREFIX_END, Record, SlotSet, StorageError, Store, SweepPass, UnixMillis};

use crate::checkers::convergence::meaning;
use crate::clock::truth_ms;
use crate::event::Event;
use crate::history::{Action, Key};
use crate::network::WORKERS;
use crate::node::{Node, node_id};
use crate::queue::{HOUR, Micros, SECOND};
use crate::report::Report;
use crate::surroundings::slots_of;
use crate::workload::Intent;
use crate::world::World;

/// The number of operations from a key's history that are printed with a violation.
const HISTORY_LINES: usize = 30;

/// Peers accept a clock that was an hour ahead once that hour has passed.
const SETTLE_TIME_MAX: Micros = 2 * HOUR;
/// The deadline for replaying all hints. The backoff for a target that has failed often is one minute.
const HINTS_TIME_MAX: Micros = 5 * 60 * SECOND;
/// The anti-entropy interval in the final phase, if anti-entropy was disabled before.
const COMPARE_INTERVAL: Micros = 10 * SECOND;
/// The deadline for frequent anti-entropy to complete. An earlier lost message blocks a session for one
/// minute.
const COMPARED_TIME_MAX: Micros = 10 * 60 * SECOND;
/// How long clients keep running after the cluster has recovered.
const RECOVERED_TIME: Micros = 3 * SECOND;
/// The deadline for purging all tombstones, in grace periods. A tombstone must be one grace period old, and
/// GC watermarks advance in thirds of one.
const PURGED_GRACES: Micros = 3;
/// An upper bound on the duration of any operation.
const DRAIN_TIME: Micros = 10 * SECOND;

/// The client-visible content of a record.
#[derive(Debug, PartialEq)]
struct Shown {
    view: String,
    siblings: usize,
    expiry: Option<UnixMillis>,
}

impl World {
    /// Runs all phases.
    ///
    /// # Errors
    /// Returns the violation, with the history of the affected key.
    pub(crate) fn run(&mut self) -> Result<Report, String> {
        let result = self.phases();
        self.report.finish(&self.env, &self.checkers, self.strikes);
        if self.plan.transactions.is_some() {
            return result.map(|()| self.report.clone()).map_err(|what| self.about_transactions(&what));
        }
        match result {
            Ok(()) => Ok(self.report.clone()),
            Err(what) => Err(format!(
                "at {:.6} s: {what}\n{} nodes, RF {}, {:?}, skew {} µs, faults {:?}\nlast operations on {} (replicas {:?}):\n{}",
                self.env.queue.now() as f64 / SECOND as f64,
                self.plan.nodes,
                self.plan.replication,
                self.plan.fsync,
                self.plan.skew,
                self.plan.faults,
                String::from_utf8_lossy(&self.plan.keys[self.judged].name),
                self.checkers.key(self.judged).replicas,
                self.history.tail(self.judged, HISTORY_LINES),
            )),
        }
    }

    fn phases(&mut self) -> Result<(), String> {
        self.run_until(self.plan.duration)?;
        self.is_resting = true;
        self.heal();
        self.order_all()?;
        self.settle()?;
        self.settle_ring()?;
        self.recovered_at = Some(self.env.queue.now());
        self.is_resting = false;
        (0..self.clients.len()).for_each(|client| self.env.queue.after(0, Event::Client { client }));
        self.run_until(self.env.queue.now() + RECOVERED_TIME + self.plan.think)?;
        self.is_resting = true;
        self.run_until(self.env.queue.now() + DRAIN_TIME)?;
        self.check_idle()?;
        self.check_linear()?;
        self.drain_hints()?;
        if self.plan.transactions.is_some() {
            self.compare_everything()?;
            return self.check_transactions();
        }
        if self.plan.compare_interval.is_none() {
            let owed = self.checkers.check_owed(&self.plan, &self.nodes, &self.history, &self.env.owed)?;
            self.report.owed += owed as u64;
            if self.plan.weather.repeats_per_mille == 0 {
                // A repair message that is duplicated and arrives late carries no hint.
                self.env.owed.check_forgotten(&self.nodes, &self.ring)?;
            }
        }
        self.report.before_reads = self.checkers.agreement(&self.plan.keys, &self.nodes, &self.env);
        if self.plan.ends_by_comparing {
            self.compare_everything()?;
            self.sweep_everything();
            self.check_equal()?;
            self.check_roots()?;
        }
        self.read_everything()?;
        self.sweep_everything();
        self.check_equal()?;
        self.find_everything()?;
        self.purge_everything()
    }

    /// Runs until every node is up, is connected to every other node, and is considered alive by all of them.
    fn settle(&mut self) -> Result<(), String> {
        let end = self.env.queue.now() + SETTLE_TIME_MAX;
        while !self.is_settled() {
            if self.env.queue.now() > end {
                return Err(format!("the cluster has not recovered: {}", self.what_is_missing()));
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
        // Drain the messages sent before the recovery, so that they are not attributed to the recovered
        // cluster.
        self.run_until(self.env.queue.now() + DRAIN_TIME)
    }

    fn is_settled(&self) -> bool {
        self.what_is_missing().is_empty()
    }

    /// Describes why the cluster has not recovered yet, or returns an empty string if it has.
    fn what_is_missing(&self) -> String {
        let truth = UnixMillis(truth_ms(self.env.queue.now()));
        for node in &self.nodes {
            if !node.is_running() || node.is_poisoned() {
                return format!("node {} is not running", node.index);
            }
            let Some(process) = &node.process else { continue };
            if process.store.is_full() {
                return format!("node {} has a full disk", node.index);
            }
            if !process.hlc.is_settled() || process.control.core.clock().state != ClockState::Agreed {
                return format!("node {} has not agreed on the time with its peers", node.index);
            }
        }
        if let Some(what) = self.who_is_refused(truth).or_else(|| self.who_has_lapsed()) {
            return what;
        }
        for owner in 0..self.plan.nodes {
            for peer in (0..self.plan.nodes).filter(|&peer| peer != owner) {
                if !self.env.network.is_linked(owner, peer) {
                    return format!("node {owner} has no link to {peer}");
                }
                let control = self.nodes[owner].process.as_ref().map(|process| &process.control.core);
                if !control.is_some_and(|control| control.takes_rows(node_id(peer))) {
                    return format!("node {owner} considers node {peer} down, or its disk full");
                }
            }
        }
        String::new()
    }

    /// Describes a hybrid logical clock that is so far ahead that another node rejects it.
    fn who_is_refused(&self, truth: UnixMillis) -> Option<String> {
        let clocks: Vec<_> = self.nodes.iter().filter_map(|node| node.process.as_ref()).collect();
        for here in &clocks {
            let followed =
                here.control.core.clock().majority.millis().max(truth.0).max(here.hlc.now().millis());
            if let Some(ahead) = clocks.iter().find(|there| there.hlc.now().millis() > followed) {
                return Some(format!("a clock is {} ms ahead", ahead.hlc.ahead_ms(truth)));
            }
        }
        None
    }

    /// Describes the expired members that have not rejoined empty, or that some node does not know to have
    /// rejoined.
    fn who_has_lapsed(&self) -> Option<String> {
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let lapsed: BTreeSet<_> = processes.flat_map(|process| process.topology.lapsed()).collect();
        (!lapsed.is_empty()).then(|| format!("the expired members {lapsed:?} have not rejoined"))
    }

    /// Checks linearizability (invariant 14).
    fn check_linear(&mut self) -> Result<(), String> {
        self.report.judged += self.checkers.check_linear().map_err(|(key, what)| {
            self.judged = key;
            what
        })? as u64;
        Ok(())
    }

    /// Runs until no node holds a hint (invariant 6).
    fn drain_hints(&mut self) -> Result<(), String> {
        let end = self.env.queue.now() + HINTS_TIME_MAX;
        while let Some(what) = self.nodes.iter().find_map(|node| {
            let stats = node.process.as_ref()?.store.hint_stats();
            (!stats.is_empty()).then(|| format!("node {} still holds hints: {stats:?}", node.index))
        }) {
            if self.env.queue.now() > end {
                return Err(what);
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
        Ok(())
    }

    /// Runs periodic anti-entropy until every node has completed a full pass that started after the hints
    /// drained.
    fn compare_everything(&mut self) -> Result<(), String> {
        if self.env.compare_interval.is_none() {
            self.env.compare_interval = Some(COMPARE_INTERVAL);
            self.env.settings.repair_interval = Duration::from_micros(COMPARE_INTERVAL);
        }
        let interval = self.env.compare_interval.unwrap_or_default();
        let end = self.env.queue.now() + COMPARED_TIME_MAX + 3 * interval;
        let since = Hlc::from_millis(truth_ms(self.env.queue.now()));
        loop {
            let open = self.nodes.iter().find(|node| !node.has_compared_since(&self.ring, since));
            let Some(open) = open else { return Ok(()) };
            if self.env.queue.now() > end {
                return Err(format!("node {} has not completed anti-entropy: {}", open.index, open.status(end)));
            }
            self.run_until(self.env.queue.now() + SECOND)?;
        }
    }

    /// Checks that the Merkle digests of all replicas agree.
    fn check_roots(&mut self) -> Result<(), String> {
        for slot in slots_of(&self.plan.keys) {
            let range = PrefixRange::of_slot(slot);
            let sums = |node: &Node| node.with_store(|store| store.tree_sums(&[range]));
            let replicas = self.ring.replicas(slot).iter().map(|id| &self.nodes[self.env.names[id]]);
            let mut sums = replicas.map(|node| (node.index, sums(node)));
            let horizons =
                self.nodes.iter().map(|node| node.with_store(|store| store.purge_horizon(slot).hidden));
            let first = sums.next();
            if horizons.collect::<BTreeSet<Hlc>>().len() > 1 {
                // Replicas advance their GC watermarks at different times.
                continue;
            }
            if let Some(other) = sums.find(|(_, sums)| Some(sums) != first.as_ref().map(|(_, sums)| sums)) {
                return Err(format!("the Merkle digests of slot {slot} differ: {first:?}, {other:?}"));
            }
        }
        Ok(())
    }

    /// Lets the nodes' own tombstone GC purge everything deleted or expired by now. Checks that none of it
    /// remains on any disk, and that live data is unchanged.
    fn purge_everything(&mut self) -> Result<(), String> {
        let Some(grace) = self.env.grace else { return Ok(()) };
        let live = self.live_keys();
        let end = self.env.queue.now() + PURGED_GRACES * grace + COMPARED_TIME_MAX;
        let dead_before = Hlc::from_millis(truth_ms(self.env.queue.now()));
        while let Some(what) = self.dead_left(dead_before) {
            if self.env.queue.now() > end {
                return Err(what);
            }
            self.run_until(self.env.queue.now() + 10 * SECOND)?;
        }
        for (key, (before, after)) in live.iter().zip(self.live_keys()).enumerate() {
            self.judged = key;
            for (before, after) in before.iter().zip(&after) {
                let is_back = before.is_none() && after.is_some();
                let is_gone = before.as_ref().is_some_and(|shown| shown.expiry.is_none()) && before != after;
                if is_back || is_gone {
                    return Err(format!(
                        "tombstone GC changed a replica's visible value from {before:?} to {after:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    fn dead_left(&self, dead_before: Hlc) -> Option<String> {
        self.nodes.iter().find_map(|node| node.dead_left(self.env.queue.now(), dead_before))
    }

    /// The client-visible content of each replica of each key.
    fn live_keys(&self) -> Vec<Vec<Option<Shown>>> {
        let truth = UnixMillis(truth_ms(self.env.queue.now()));
        let shown = |record: &Record| {
            let view = format!("{:?}", record.view(truth)?);
            Some(Shown { view, siblings: record.siblings(truth).len(), expiry: record.expiry(truth) })
        };
        let held = |(index, key): (usize, &Key)| {
            let replicas = self.checkers.key(index).replicas.iter();
            replicas.map(|&node| shown(&self.nodes[node].holds(key.key_ref()))).collect()
        };
        self.plan.keys.iter().enumerate().map(held).collect()
    }

    /// Checks for leaks: every operation has ended, and every lock is free (invariant 10).
    fn check_idle(&self) -> Result<(), String> {
        if let Some(operation) = self.history.unsettled().next() {
            return Err(format!("an operation never ended\n{operation}"));
        }
        for node in &self.nodes {
            let Some(process) = &node.process else { continue };
            if process.locks.held() > 0 {
                return Err(format!("node {} holds {} locks", node.index, process.locks.held()));
            }
            if !process.transactions.is_empty() {
                return Err(format!(
                    "node {} has unfinished transactions: {:?}",
                    node.index, process.transactions
                ));
            }
            let left: usize = process.workers.iter().map(|worker| worker.core.in_flight()).sum();
            if left > 0 {
                return Err(format!("node {} still has {left} operations in flight", node.index));
            }
        }
        Ok(())
    }

    /// Reads every key at QUORUM, then at ALL. Checks that no required write is lost; read repair then
    /// updates every replica.
    fn read_everything(&mut self) -> Result<(), String> {
        for key in 0..self.plan.keys.len() {
            self.judged = key;
            for level in [Consistency::Quorum, Consistency::All] {
                let node = self.env.random.index(self.plan.nodes);
                let worker = self.env.random.index(WORKERS);
                let levels = Levels { read: level, write: level, quorums: Quorums::Strict };
                let tag = self.ask(None, node, worker, Intent { key, action: Action::Get, levels });
                let Outcome::Record(record) = self.outcome_of(tag)? else {
                    return Err(format!("a read failed after the cluster had healed\n{}", self.history.get(tag)));
                };
                if level == Consistency::All {
                    let wall = UnixMillis(truth_ms(self.env.queue.now()));
                    self.checkers.check_end(key, &record, wall, &self.env)?;
                }
            }
        }
        self.run_until(self.env.queue.now() + SECOND)
    }

    /// Runs the expiry sweeper on every replica, as each would itself a little later.
    fn sweep_everything(&mut self) {
        let until = UnixMillis(truth_ms(self.env.queue.now()));
        let sweep = |store: &Store| {
            let mut pass = Some(SweepPass::default());
            while let Some(from) = pass {
                pass = store.sweep(from, until, 1_000).ok().and_then(|step| step.next);
            }
        };
        self.nodes.iter().for_each(|node| node.with_store(sweep));
    }

    /// Checks invariant 6: all replicas of every key are equal, cell for cell, both in point reads and in a
    /// full scan.
    fn check_equal(&mut self) -> Result<(), String> {
        for (index, key) in self.plan.keys.iter().enumerate() {
            self.judged = index;
            self.checkers.check_equal(index, key, &self.nodes, &self.env)?;
        }
        for node in &self.nodes {
            self.check_scan(node)?;
        }
        Ok(())
    }

    /// Checks that a node's incrementally maintained key count matches a full scan, after uncertain counts
    /// are recomputed.
    fn check_count(&self, node: &Node, entries: &[(u8, Vec<u8>, Record)]) -> Result<(), String> {
        let now = UnixMillis(truth_ms(self.env.queue.now()));
        let (live, counts) = node
            .with_store(|store| {
                let is_live = |(db, name, record): &&(u8, Vec<u8>, Record)| {
                    let horizon = store.purge_horizon(KeyRef::new(*db, name).slot());
                    record.without_dead(horizon.hidden).view(now).is_some()
                };
                let live = entries.iter().filter(is_live).count() as u64;
                // The server does this incrementally in the background.
                while store.settle_counts(now, usize::MAX)? {}
                Ok::<_, StorageError>((live, store.count_keys(&SlotSet::all(), now)?))
            })
            .map_err(|error| error.to_string())?;
        let counted: u64 = counts.iter().map(|count| count.keys).sum();
        if counted != live {
            return Err(format!("node {}: {live} live keys, {counted} counted", node.index));
        }
        Ok(())
    }

    /// Checks that a full scan of a node's disk returns the same keys and bytes as reads through the row
    /// cache.
    fn check_scan(&self, node: &Node) -> Result<(), String> {
        let page = node.with_store(|store| store.scan(None, 0, PREFIX_END, usize::MAX, usize::MAX, true));
        let page = page.map_err(|error| error.to_string())?;
        self.check_count(node, &page.entries)?;
        let mut scanned: BTreeMap<&[u8], &Record> =
            page.entries.iter().map(|(_, name, record)| (&name[..], record)).collect();
        for key in &self.plan.keys {
            let scanned = scanned.remove(&key.name[..]).cloned().unwrap_or_default();
            let scanned = scanned.under_horizon(node.with_store(|store| store.horizon(key.db)));
            let read = node.holds(key.key_ref());
            // Dead rows below the GC watermark may still be on disk, but reads hide them.
            let hidden = self.env.hidden(key.key_ref().slot());
            let alive = |record: &Record| meaning(&record.without_dead(hidden), key.key_ref());
            if alive(&read) != alive(&scanned) {
                return Err(format!(
                    "node {}: a read of {} returns {read:?}, but a scan returns {scanned:?}",
                    node.index,
                    String::from_utf8_lossy(&key.name)
                ));
            }
        }
        if let Some((name, record)) = scanned.first_key_value() {
            return Err(format!(
                "node {}: found a key that no operation wrote: {} {record:?}",
                node.index,
                String::from_utf8_lossy(name)
            ));
        }
        Ok(())
    }
}
