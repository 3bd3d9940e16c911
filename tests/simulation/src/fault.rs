//! Fault injection: the kinds of fault, and how each fault is scheduled, started and ended.

use gyre_cluster::clock::SKEW_MS_MAX_DEFAULT;
use gyre_storage::FsyncPolicy;

use crate::event::Event;
use crate::network::{LinkIndex, WORKERS, WorkerAddress};
use crate::queue::{HOUR, MS, Micros, SECOND};
use crate::world::World;

/// For this long after a clock is corrected, peers may still count it as wrong.
const CLOCK_SUSPICION_TIME: Micros = 6 * SECOND;

/// The time after a fault in which the nodes reconnect, and compare their clocks.
const RECONNECTION_TIME: Micros = 2 * SECOND;

/// The kinds of fault. Each run enables a subset of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// The network is partitioned into two sides.
    Partitions,
    /// The network is partitioned in one direction only: one side receives the other side's messages, but
    /// cannot send any to that side.
    OneWayPartitions,
    /// Two nodes cannot reach each other.
    PairPartitions,
    /// A few random links break.
    Disconnects,
    /// One link stays open but delivers nothing.
    FrozenLinks,
    /// A node's links become many times slower than usual.
    SlowNodes,
    /// A process is killed (kill -9). Data already written to the OS survives.
    Kills,
    /// A machine loses power, and with it all unsynced data.
    PowerLosses,
    /// All processes are killed in quick succession.
    RestartStorms,
    /// A process stops for a while (SIGSTOP).
    Pauses,
    /// A wall clock is set forward or back by less than the allowed clock skew (`SKEW_MS_MAX_DEFAULT`).
    ClockSteps,
    /// A wall clock is set forward or back by up to an hour, but only while most other clocks are correct.
    ClockJumps,
    /// A wall clock is set forward or back by up to an hour, even if most clocks are then wrong.
    ClockStorms,
    /// A wall clock runs too fast or too slow.
    ClockDrifts,
    /// A disk fails to sync.
    SyncFailures,
    /// A disk has almost no free space, so that writes to it fail.
    FullDisks,
    /// A disk becomes many times slower than usual.
    SlowDisks,
    /// A machine restarts with an empty disk.
    DiskLosses,
    /// All processes are killed at once, just after a participant has voted on or applied a transaction. A
    /// commit takes only milliseconds, so crashes at random times rarely interrupt it on all its nodes.
    CommitCrashes,
}

impl FaultKind {
    /// The kinds that apply to every workload: all except [`FaultKind::CommitCrashes`].
    pub(crate) const GENERAL: [FaultKind; 18] = [
        FaultKind::Partitions,
        FaultKind::OneWayPartitions,
        FaultKind::PairPartitions,
        FaultKind::Disconnects,
        FaultKind::FrozenLinks,
        FaultKind::SlowNodes,
        FaultKind::Kills,
        FaultKind::PowerLosses,
        FaultKind::RestartStorms,
        FaultKind::Pauses,
        FaultKind::ClockSteps,
        FaultKind::ClockJumps,
        FaultKind::ClockStorms,
        FaultKind::ClockDrifts,
        FaultKind::SyncFailures,
        FaultKind::FullDisks,
        FaultKind::SlowDisks,
        FaultKind::DiskLosses,
    ];
}

/// An external event that starts or ends a fault.
#[derive(Debug)]
pub(crate) enum FaultEvent {
    /// Injects a random fault and schedules the next one.
    Inject,
    /// Partitions the cluster into two halves for the given time.
    PartitionInHalf(Micros),
    /// Drops the messages between the given (sender, receiver) pairs of nodes for the given time.
    Block(Vec<(usize, usize)>, Micros),
    /// Ends a partition: messages can flow again between the given (sender, receiver) pairs of nodes.
    Unblock(Vec<(usize, usize)>),
    /// A frozen link resumes delivery.
    Thaw(LinkIndex),
    /// A slow node's links return to normal speed.
    RestoreSpeed(usize),
    /// A node or a link becomes unresponsive for a while.
    Freeze,
    /// Two processes are killed.
    CrashTwo,
    /// All processes are killed at the same instant.
    CrashAll,
    /// A random node goes down for a long time.
    LongOutage,
    /// An operator requests a ring change: adding a node, removing a node, changing a node's weight, or
    /// canceling the pending changes.
    RingChange,
    /// A process is killed, and restarted after the given time.
    Kill(usize, Micros),
    /// A machine is started.
    Start(usize),
    /// A node has learned that it is an expired member, and must rejoin with an empty store.
    Rejoin(usize),
    /// A paused process resumes.
    Resume(usize),
    /// A clock is corrected.
    ResetClock(usize),
    /// A disk recovers. If the disk fault has made the node's store fail, the process is restarted.
    RepairDisk(usize),
}

impl FaultEvent {
    fn ends_fault(&self) -> bool {
        use FaultEvent::{RepairDisk, ResetClock, RestoreSpeed, Resume, Start, Thaw, Unblock};
        matches!(
            self,
            Unblock(_) | Thaw(_) | RestoreSpeed(_) | Start(_) | Resume(_) | ResetClock(_) | RepairDisk(_)
        )
    }
}

impl World {
    /// Starts or ends a fault.
    pub(crate) fn handle_fault_event(&mut self, event: FaultEvent) {
        match event {
            FaultEvent::Inject | FaultEvent::CrashAll if self.are_faults_stopped => {}
            FaultEvent::Inject => {
                let kinds = self.plan.faults.clone();
                let kind = self.env.random.pick(&kinds);
                self.inject(kind);
                let gap = self.env.random.log_uniform(self.plan.fault_interval.clone());
                self.schedule_fault(gap, FaultEvent::Inject);
            }
            FaultEvent::PartitionInHalf(duration) => self.partition_in_half(duration),
            FaultEvent::Block(pairs, duration) => self.block(pairs, duration),
            FaultEvent::Unblock(pairs) => {
                let crate::environment::Env { queue, random, network, .. } = &mut self.env;
                pairs.iter().for_each(|&(from, to)| network.unblock(queue, random, from, to));
            }
            FaultEvent::Thaw(link) => {
                let crate::environment::Env { queue, random, network, .. } = &mut self.env;
                network.thaw(queue, random, link);
            }
            FaultEvent::RestoreSpeed(node) => self.set_slowdown(node, 1),
            FaultEvent::Freeze => self.inject_freeze(),
            FaultEvent::CrashTwo => self.crash_two(),
            FaultEvent::CrashAll => self.crash_all(),
            FaultEvent::LongOutage => self.start_long_outage(),
            FaultEvent::RingChange => self.request_random_ring_change(),
            FaultEvent::Kill(node, duration) => self.kill(node, duration),
            FaultEvent::Start(node) => self.start_node(node),
            FaultEvent::Rejoin(node) => self.rejoin(node),
            FaultEvent::Resume(node) => self.resume(node),
            FaultEvent::ResetClock(node) => {
                let now = self.env.queue.now();
                self.nodes[node].clock.reset(now);
                self.clock_corrected_at[node] = Some(now);
            }
            FaultEvent::RepairDisk(node) => self.repair_disk(node),
        }
    }

    pub(crate) fn schedule_fault(&mut self, delay: Micros, event: FaultEvent) {
        if event.ends_fault() {
            self.faults_end_at = self.faults_end_at.max(self.env.queue.now() + delay);
        }
        self.env.queue.after(delay, Event::Fault(event));
    }

    /// Whether a fault explains that a request finds no quorum now. A single node that is down does not, in a run that
    /// checks the latency bound.
    pub(crate) fn may_lack_quorum(&self) -> bool {
        !self.env.has_latency_bound && self.env.queue.now() <= self.faults_end_at + RECONNECTION_TIME
    }

    /// Chooses a random duration for a fault.
    fn random_fault_duration(&mut self) -> Micros {
        self.env.random.log_uniform(self.plan.fault_duration.clone())
    }

    fn inject(&mut self, kind: FaultKind) {
        let node = self.env.random.index(self.plan.node_count);
        let duration = self.random_fault_duration();
        self.env.queue.hash_word(kind as u64 * 1_000 + node as u64);
        self.faults_injected += 1;
        match kind {
            FaultKind::Partitions => self.partition(duration, false),
            FaultKind::OneWayPartitions => self.partition(duration, true),
            FaultKind::PairPartitions => {
                let other_node = self.env.random.index(self.plan.node_count);
                self.block(vec![(node, other_node), (other_node, node)], duration);
            }
            FaultKind::Disconnects => self.break_links(),
            FaultKind::FrozenLinks => self.freeze_link(duration),
            FaultKind::SlowNodes => {
                let factor = self.env.random.log_uniform(3..300) as u16;
                self.set_slowdown(node, factor);
                self.schedule_fault(duration, FaultEvent::RestoreSpeed(node));
            }
            FaultKind::Kills => self.kill(node, duration),
            FaultKind::PowerLosses if self.may_lose_unsynced_data(node) => self.lose_power(node, duration),
            FaultKind::PowerLosses => {}
            FaultKind::RestartStorms => self.start_restart_storm(),
            FaultKind::Pauses => self.pause(node, duration),
            FaultKind::ClockSteps => self.set_random_clock_offset(node, 240 * MS, duration),
            FaultKind::ClockJumps if self.may_make_clock_wrong(node) => {
                self.set_random_clock_offset(node, HOUR, duration);
            }
            FaultKind::ClockJumps => {}
            FaultKind::ClockStorms => self.set_random_clock_offset(node, HOUR, duration),
            FaultKind::ClockDrifts => {
                let drift = self.env.random.within(0..1_000) as i64 - 500;
                let now = self.env.queue.now();
                self.nodes[node].clock.set_drift(now, drift);
                self.schedule_fault(duration.min(240 * SECOND), FaultEvent::ResetClock(node));
            }
            FaultKind::SyncFailures if self.may_lose_unsynced_data(node) => {
                self.nodes[node].disk.fail_syncs(true);
                self.nodes_with_failed_sync.insert(node);
                self.schedule_fault(duration, FaultEvent::RepairDisk(node));
            }
            FaultKind::SyncFailures => {}
            FaultKind::FullDisks => {
                let free_bytes = self.env.random.below(3_000);
                self.nodes[node].disk.set_free_bytes(Some(free_bytes));
                self.schedule_fault(duration, FaultEvent::RepairDisk(node));
            }
            FaultKind::SlowDisks => {
                self.nodes[node].disk_slowdown = self.env.random.log_uniform(5..500);
                self.schedule_fault(duration, FaultEvent::RepairDisk(node));
            }
            FaultKind::DiskLosses if self.may_lose_disk(node) => self.lose_disk(node, duration),
            FaultKind::DiskLosses => {}
            FaultKind::CommitCrashes => {
                self.env.votes_until_crash.get_or_insert(self.env.random.below(40));
            }
        }
    }

    /// Cuts a random subset of the nodes off from the rest. In a one-way partition, only one direction is
    /// blocked.
    fn partition(&mut self, duration: Micros, is_one_way: bool) {
        let nodes = self.plan.node_count;
        let per_mille = self.env.random.pick(&[200, 500]);
        let is_cut_off: Vec<bool> = (0..nodes).map(|_| self.env.random.chance(per_mille)).collect();
        let is_cut_off = match self.plan.datacenters {
            Some(plan) if per_mille == 500 => {
                (0..nodes).map(|node| is_cut_off[plan.datacenter_of(node)]).collect()
            }
            _ => is_cut_off,
        };
        let mut pairs = Vec::new();
        for from in 0..nodes {
            for to in (0..nodes)
                .filter(|&to| is_cut_off[from] != is_cut_off[to] && (is_cut_off[from] || !is_one_way))
            {
                pairs.push((from, to));
            }
        }
        self.block(pairs, duration);
    }

    /// Blocks all messages from the first to the second node of each of the `pairs`, for `duration`.
    pub(crate) fn block(&mut self, pairs: Vec<(usize, usize)>, duration: Micros) {
        pairs.iter().filter(|(from, to)| from != to).for_each(|&(from, to)| self.env.network.block(from, to));
        let pairs = pairs.into_iter().filter(|(from, to)| from != to).collect();
        self.schedule_fault(duration, FaultEvent::Unblock(pairs));
    }

    fn partition_in_half(&mut self, duration: Micros) {
        let (count, half) = (self.plan.node_count, self.plan.node_count / 2);
        let pairs = (0..half).flat_map(|a| (half..count).flat_map(move |b| [(a, b), (b, a)]));
        if self.plan.datacenters.is_none() {
            return self.block(pairs.collect(), duration);
        }
        // Connections across a WAN do not fail or recover at the same instant. One node is cut off for longer,
        // so that writes arrive without the earlier ones on which they depend.
        let node = self.env.random.index(count);
        let (early, late) = pairs.partition(|&(from, to)| from == node || to == node);
        self.block(early, duration);
        self.schedule_fault(2 * SECOND, FaultEvent::Block(late, duration - 5 * SECOND / 2));
    }

    fn break_links(&mut self) {
        for _ in 0..self.env.random.within(1..8) {
            let link = self.random_link();
            if let Some(connection) = self.env.network.connection(link) {
                self.env.queue.after(0, Event::LinkBroken { link, connection });
            }
        }
    }

    fn random_link(&mut self) -> LinkIndex {
        let random = &mut self.env.random;
        let owner = WorkerAddress { node: random.index(self.plan.node_count), worker: random.index(WORKERS) };
        LinkIndex::of(owner, random.index(self.plan.node_count), self.plan.node_count)
    }

    pub(crate) fn freeze_link(&mut self, duration: Micros) {
        let link = self.random_link();
        self.env.network.freeze(link);
        self.schedule_fault(duration, FaultEvent::Thaw(link));
    }

    fn set_slowdown(&mut self, node: usize, factor: u16) {
        for peer in 0..self.plan.node_count {
            self.env.network.set_slowdown(node, peer, factor);
            self.env.network.set_slowdown(peer, node, factor);
        }
    }

    fn kill(&mut self, node: usize, duration: Micros) {
        if self.nodes[node].process.is_some() {
            self.stop_node(node, 50 * MS);
            self.schedule_fault(duration, FaultEvent::Start(node));
        }
    }

    /// Kills a random node and keeps it down for a long time, unless some node is already down. Schedules the
    /// next such outage.
    fn start_long_outage(&mut self) {
        if self.are_faults_stopped {
            return;
        }
        let (durations, grace) =
            (self.plan.outage_durations.clone(), self.plan.tombstone_grace.unwrap_or(HOUR));
        let mut duration = self.env.random.pick(&durations);
        if duration >= grace && !self.is_fully_replicated() {
            // An outage this long would make the node an expired member, and the rows that only this node
            // holds would be lost. Choose a shorter outage.
            duration = self.env.random.pick(&durations).min(grace / 2);
        }
        if self.nodes.iter().all(|node| node.process.is_some()) {
            let node = self.env.random.index(self.plan.node_count);
            self.kill(node, duration);
        }
        let gap = self.env.random.within(grace / 8..grace);
        self.schedule_fault(duration + gap, FaultEvent::LongOutage);
    }

    fn crash_all(&mut self) {
        for node in 0..self.plan.node_count {
            let duration = self.env.random.log_uniform(20 * MS..SECOND);
            self.kill(node, duration);
        }
    }

    fn start_restart_storm(&mut self) {
        for node in 0..self.plan.node_count {
            let delay = self.env.random.below(2 * SECOND);
            let duration = self.env.random.log_uniform(100 * MS..3 * SECOND);
            self.schedule_fault(delay, FaultEvent::Kill(node, duration));
        }
    }

    fn lose_power(&mut self, node: usize, duration: Micros) {
        if self.nodes[node].process.is_some() {
            self.stop_node(node, 10 * SECOND);
            self.lose_unsynced_data(node);
            self.schedule_fault(duration, FaultEvent::Start(node));
        }
    }

    fn lose_disk(&mut self, node: usize, duration: Micros) {
        self.stop_node(node, 10 * SECOND);
        self.replace_disk(node);
        self.schedule_fault(duration, FaultEvent::Start(node));
    }

    pub(crate) fn pause(&mut self, node: usize, duration: Micros) {
        if self.nodes[node].is_running() {
            self.nodes[node].is_paused = true;
            self.schedule_fault(duration, FaultEvent::Resume(node));
        }
    }

    /// Sets the wall clock of `node` to a random offset of up to `offset_max` from the true time, and
    /// schedules its correction after `duration`.
    fn set_random_clock_offset(&mut self, node: usize, offset_max: Micros, duration: Micros) {
        let now = self.env.queue.now();
        let target_offset = self.env.random.below(2 * offset_max) as i64 - offset_max as i64;
        let change = target_offset - self.nodes[node].clock.offset_us(now);
        if self.nodes[node].clock.offset_us(now).unsigned_abs() > SKEW_MS_MAX_DEFAULT * MS {
            // The clock was wrong, and this change may correct it. But the node's peers still hold readings
            // of the clock from before the change, so they consider the clock wrong for a while longer.
            self.clock_corrected_at[node] = Some(now);
        }
        self.nodes[node].clock.jump(now, change);
        self.schedule_fault(duration, FaultEvent::ResetClock(node));
    }

    /// Starts a machine, unless it is running.
    fn start_node(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        if !self.nodes[node].start(&mut self.env) {
            // A disk fault prevents the start, so retry until the disk has recovered.
            let delay = self.env.random.within(SECOND..3 * SECOND);
            self.schedule_fault(delay, FaultEvent::Start(node));
        }
    }

    fn repair_disk(&mut self, node: usize) {
        self.nodes[node].disk.set_free_bytes(None);
        self.nodes[node].disk_slowdown = 1;
        if self.nodes_with_failed_sync.remove(&node) {
            // Data written before a failed sync may be lost, even if the OS still returns it.
            self.stop_node(node, 50 * MS);
            self.lose_unsynced_data(node);
        } else if self.nodes[node].has_store_failed() {
            self.stop_node(node, 50 * MS);
        }
        self.schedule_fault(SECOND, FaultEvent::Start(node));
    }

    /// Whether the simulation may make `node` lose its unsynced data without violating the fsync policy's
    /// guarantee. Under `appendfsync everysec`, a row is guaranteed to survive unless all nodes that
    /// acknowledged it lose their unsynced data within the same second. So the simulation injects a loss only
    /// if no other node has lost rows since `node` last synced, and no node is about to lose rows because of
    /// a failed sync.
    fn may_lose_unsynced_data(&self, node: usize) -> bool {
        if self.plan.tombstone_grace.is_some() && !self.is_fully_replicated() {
            // A node that is down may become an expired member, and then discards its data. If another node
            // lost rows too, all copies of an acknowledged row could be gone.
            return false;
        }
        match self.plan.fsync {
            FsyncPolicy::Always | FsyncPolicy::No => self.nodes_with_failed_sync.is_empty(),
            FsyncPolicy::EverySecond => {
                let last_loss =
                    self.rows_lost_at.iter().enumerate().filter(|(other_node, _)| *other_node != node);
                let last_loss = last_loss.filter_map(|(_, at)| *at).max();
                self.nodes_with_failed_sync.is_empty() && last_loss.is_none_or(|at| self.synced_at[node] > at)
            }
        }
    }

    /// Whether a majority of clocks stays correct if the clock of `node` becomes wrong.
    fn may_make_clock_wrong(&self, node: usize) -> bool {
        let now = self.env.queue.now();
        let has_wrong_clock = |other_node: &&crate::node::Node| {
            other_node.index != node
                && (other_node.clock.offset_us(now).unsigned_abs() > SKEW_MS_MAX_DEFAULT * MS
                    || self.clock_corrected_at[other_node.index]
                        .is_some_and(|at| at + CLOCK_SUSPICION_TIME > now))
        };
        let wrong_clock_count = self.nodes.iter().filter(has_wrong_clock).count() + 1;
        2 * wrong_clock_count < self.plan.node_count
    }

    /// Whether the simulation may make `node` lose its disk. At most one replica of a key may lose its data,
    /// so within a run, only one node ever loses its disk. Each key must also have at least three replicas,
    /// so that the other replicas still form a majority.
    fn may_lose_disk(&self, node: usize) -> bool {
        let are_other_disks_intact = self.nodes_with_lost_disk.iter().all(|other_node| *other_node == node);
        are_other_disks_intact
            && self.plan.node_count.min(self.plan.replication_factor) >= 3
            && self.may_lose_unsynced_data(node)
    }

    /// Ends all faults at once.
    pub(crate) fn end_all_faults(&mut self) {
        self.are_faults_stopped = true;
        let now = self.env.queue.now();
        for from in 0..self.plan.node_count {
            for to in 0..self.plan.node_count {
                let crate::environment::Env { queue, random, network, .. } = &mut self.env;
                while network.is_blocked(from, to) {
                    network.unblock(queue, random, from, to);
                }
            }
            self.set_slowdown(from, 1);
            self.nodes[from].clock.reset(now);
            self.resume(from);
            self.repair_disk(from);
        }
        let crate::environment::Env { queue, random, network, .. } = &mut self.env;
        network.thaw_all(queue, random);
        self.env.network.conditions.loss_per_mille = 0;
        self.env.network.conditions.queue_full_per_10k = 0;
        self.env.network.conditions.tail_per_mille = 0;
    }
}
