//! The simulated world: machines, the network, clients and faults, advanced one event at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gyre_cluster::coordinator::{Shell, Tag};
use gyre_cluster::message::Message;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::ring::Ring;
use gyre_storage::Record;

use crate::checkers::{Checkers, DataLoss};
use crate::client::Client;
use crate::client_cache::CacheEntries;
use crate::control::CONTROL_WORKER;
use crate::environment::Env;
use crate::event::{Event, NodeEvent};
use crate::fault::FaultEvent;
use crate::flush::KnownVersions;
use crate::freeze::Freeze;
use crate::history::{History, OperationStatus};
use crate::membership::initial_topology;
use crate::network::{LinkIndex, Network, Packet};
use crate::node::{Node, node_id};
use crate::plan::RunPlan;
use crate::queue::{MS, Micros, SECOND};
use crate::report::SimulationReport;
use crate::transactions::{TransactionWorkload, is_transaction_tag};

/// The number of vnodes per node. It is low, so that even in a small cluster the placement of keys varies
/// from seed to seed.
const VNODES: u32 = 8;

/// The maximum number of events per node in one simulated second. A higher rate indicates a livelock.
const EVENTS_PER_SECOND_MAX: u64 = 100_000;

/// A cluster with its clients and faults.
pub(crate) struct World {
    pub(crate) plan: RunPlan,
    pub(crate) ring: Arc<Ring>,
    pub(crate) env: Env,
    pub(crate) nodes: Vec<Node>,
    pub(crate) clients: Vec<Client>,
    pub(crate) history: History,
    pub(crate) checkers: Checkers,
    pub(crate) report: SimulationReport,
    /// The description of the first invariant violation that was found.
    pub(crate) violation: Option<String>,
    /// The index of the key that was checked last. A failure report shows the history of this key.
    pub(crate) last_checked_key: usize,
    /// The outcomes of operations that no client requested, such as the final reads that check every key. The
    /// map is keyed by the operation's tag (its unique ID).
    pub(crate) internal_outcomes: BTreeMap<u64, Outcome>,
    /// Whether fault injection has stopped.
    pub(crate) are_faults_stopped: bool,
    /// Whether clients have stopped starting new operations.
    pub(crate) are_clients_stopped: bool,
    /// When the cluster is considered to have recovered from all faults. Operations that start later must
    /// succeed.
    pub(crate) recovered_at: Option<Micros>,
    /// The current simulated second, and the number of events that had been processed when that second began.
    /// They are used to detect livelocks.
    event_rate_window: (Micros, u64),
    /// The number of faults injected.
    pub(crate) faults_injected: u64,
    /// When the last of the faults that were injected so far ends.
    pub(crate) faults_end_at: Micros,
    /// The causal context that each `VC.GET` returned, keyed by the operation's tag.
    pub(crate) causal_contexts: BTreeMap<u64, Vec<u8>>,
    /// Nodes whose disk has failed to sync, so that a restart may lose rows.
    pub(crate) nodes_with_failed_sync: BTreeSet<usize>,
    /// The client-side cache entries.
    pub(crate) cache_entries: CacheEntries,
    /// Nodes that have lost their disk.
    pub(crate) nodes_with_lost_disk: BTreeSet<usize>,
    /// For each `FLUSHDB` in progress, keyed by its tag: the versions of the rows that were known to have
    /// been written when the command started. The command must delete those rows.
    pub(crate) pending_flushes: BTreeMap<u64, KnownVersions>,
    /// When each node's clock was last corrected.
    pub(crate) clock_corrected_at: Vec<Option<Micros>>,
    /// When each node last lost rows.
    pub(crate) rows_lost_at: Vec<Option<Micros>>,
    /// The start and end of each node's last outage. The end is `None` while the outage lasts.
    pub(crate) last_outages: Vec<Option<(Micros, Option<Micros>)>>,
    /// When each node last synced its store to disk.
    pub(crate) synced_at: Vec<Micros>,
    /// When each node last resumed after a pause.
    pub(crate) resumed_at: Vec<Micros>,
    /// The periods in which the `--freeze` scenario has frozen a node or a link.
    pub(crate) freezes: Vec<Freeze>,
    /// How many times the `--crash` scenario has crashed two nodes at once.
    pub(crate) double_crashes: u64,
    /// The state of the transaction workload.
    pub(crate) transactions: TransactionWorkload,
}

impl World {
    pub(crate) fn new(plan: RunPlan) -> World {
        let topology = initial_topology(&plan, VNODES);
        let mut env = Env::new(&plan, topology);
        env.network.wan = plan.datacenters.map(|plan| (plan.nodes_per_datacenter, plan.one_way_delay));
        let ring = Arc::clone(&env.rings.current);
        let checkers = Checkers::new(&plan, &ring, &env);
        let nodes = (0..plan.node_count).map(|index| Node::new(index, plan.store_options())).collect();
        let clients = (0..plan.client_count).map(|_| Client::new(&mut env.random, plan.node_count)).collect();
        let mut world = World {
            ring,
            env,
            nodes,
            clients,
            history: History::default(),
            checkers,
            report: SimulationReport::new(&plan),
            violation: None,
            last_checked_key: 0,
            internal_outcomes: BTreeMap::new(),
            are_faults_stopped: false,
            are_clients_stopped: false,
            recovered_at: None,
            event_rate_window: (0, 0),
            faults_injected: 0,
            faults_end_at: 0,
            causal_contexts: BTreeMap::new(),
            nodes_with_failed_sync: BTreeSet::new(),
            cache_entries: CacheEntries::new(),
            nodes_with_lost_disk: BTreeSet::new(),
            pending_flushes: BTreeMap::new(),
            clock_corrected_at: vec![None; plan.node_count],
            rows_lost_at: vec![None; plan.node_count],
            last_outages: vec![None; plan.node_count],
            synced_at: vec![0; plan.node_count],
            resumed_at: vec![0; plan.node_count],
            freezes: Vec::new(),
            double_crashes: 0,
            transactions: TransactionWorkload::new(&plan),
            plan,
        };
        world.initialize();
        world
    }

    fn initialize(&mut self) {
        for index in 0..self.plan.node_count {
            let skew = self.env.random.below(2 * self.plan.clock_skew_max + 1) as i64
                - self.plan.clock_skew_max as i64;
            self.nodes[index].clock.jump(0, skew);
            self.nodes[index].disk.set_cold(self.plan.has_cold_disk);
            let is_started = self.nodes[index].start(&mut self.env);
            assert!(is_started, "a node must start on an empty disk");
        }
        for client in 0..self.clients.len() {
            let delay = self.env.random.within(500 * MS..2 * SECOND);
            self.env.queue.after(delay, Event::ClientStep { client });
        }
        if let Some((at, duration)) = self.plan.partition_in_half {
            self.env.queue.after(at, Event::Fault(FaultEvent::PartitionInHalf(duration)));
        }
        if !self.plan.outage_durations.is_empty() {
            let delay = self.env.random.within(0..self.plan.tombstone_grace.unwrap_or(1).max(1));
            self.env.queue.after(delay, Event::Fault(FaultEvent::LongOutage));
        }
        // Schedule random ring changes, unless the plan's duration is zero. A duration of zero means that a
        // scripted scenario controls the run: it advances the simulation, requests the ring changes that it
        // needs, and then stops the clients.
        if self.plan.has_ring_changes && self.plan.duration > 0 {
            self.env.queue.after(5 * SECOND, Event::Fault(FaultEvent::RingChange));
        }
        if self.plan.flushdb_interval.is_some() {
            self.env.queue.after(SECOND, Event::FlushDb);
        }
        if !self.plan.faults.is_empty() {
            self.env.queue.after(2 * SECOND, Event::Fault(FaultEvent::Inject));
        }
    }

    /// Processes all events up to `end`, stopping at the first violation.
    ///
    /// # Errors
    /// Returns the violation.
    pub(crate) fn run_until(&mut self, end: Micros) -> Result<(), String> {
        while let Some(event) = self.env.queue.next_until(end) {
            self.report.events += 1;
            self.check_livelock()?;
            self.dispatch(event);
            if !self.env.link_stalls.is_empty() {
                self.checkers.record_unresponsive_peer();
            }
            self.deliver_outcomes();
            while self.poll_next_task() {
                self.report.events += 1;
                self.check_livelock()?;
                self.deliver_outcomes();
            }
            self.deliver_invalidations()?;
            if self.env.has_conflicting_plans {
                return Err("two different ring plans were decided for one epoch".into());
            }
            let violation = self.violation.take().or_else(|| self.env.journal.take_violation());
            let violation = violation.or_else(|| self.env.pages.take_violation());
            if let Some(message) = violation.or_else(|| self.env.receipts.take_violation()) {
                return Err(message);
            }
        }
        Ok(())
    }

    /// Detects a livelock, in which a protocol's state machine produces events endlessly, so that simulated
    /// time stops advancing.
    fn check_livelock(&mut self) -> Result<(), String> {
        let second = self.env.queue.now() / SECOND;
        if self.event_rate_window.0 != second {
            self.event_rate_window = (second, self.report.events);
        }
        let events = self.report.events - self.event_rate_window.1;
        if events < EVENTS_PER_SECOND_MAX * self.plan.node_count as u64 {
            return Ok(());
        }
        Err(format!("livelock: {events} events in one simulated second"))
    }

    /// If `verdict` is an error, records it as a violation. Only the first violation is kept.
    pub(crate) fn record_if_violation(&mut self, verdict: Result<(), String>) {
        if let Err(message) = verdict {
            self.violation.get_or_insert(message);
        }
    }

    fn dispatch(&mut self, event: Event) {
        if let Some(node) = event.node(self.plan.node_count)
            && self.nodes[node].is_paused
        {
            self.nodes[node].backlog.push(event);
            return;
        }
        event.add_to_trace_hash(&mut self.env.queue);
        self.env.trace_event(&event);
        match event {
            Event::Packet(packet) => self.handle_packet(packet),
            Event::LinkTimeout { link, connection } => {
                if self.env.network.is_stalled(link, connection) {
                    self.handle_link_down(link, connection);
                }
            }
            Event::LinkBroken { link, connection } => self.handle_link_down(link, connection),
            Event::Dial { link } => self.dial(link),
            Event::Worker { address, generation, payload } => {
                if self.nodes[address.node].generation == generation {
                    self.nodes[address.node].handle_worker_event(&mut self.env, address.worker, payload);
                    self.check_disk(address.node);
                }
            }
            Event::Node { node, generation, payload } => {
                if self.nodes[node].generation == generation {
                    self.handle_node_event(node, payload);
                }
            }
            Event::Invoke { node, tag } => self.invoke(node, tag),
            Event::ClientStep { client } => self.run_client_step(client),
            Event::ClientTimeout { tag } => self.handle_client_timeout(tag),
            Event::Fault(fault) => self.handle_fault_event(fault),
            Event::FlushDb => self.start_flush(),
        }
    }

    fn handle_packet(&mut self, packet: Packet) {
        let Env { queue, random, network, .. } = &mut self.env;
        let Some(packet) = network.try_deliver(queue, random, packet) else { return };
        let receiver = packet.receiver(self.plan.node_count);
        if !self.nodes[receiver].receive(&mut self.env, &packet) {
            self.report.messages_rejected += 1;
            let (link, connection) = (packet.link, packet.connection);
            // The receiver has rejected the message's timestamp as too far ahead, and closes the link. If the
            // message was a request, the link's owner (the worker that sends requests on it) notices the
            // closure only after it has received the replies that are already in flight.
            let now = self.env.queue.now();
            let noticed_at =
                if packet.is_response { now } else { self.env.network.close_at_peer(link).max(now) + MS };
            self.env.queue.at(noticed_at, Event::LinkBroken { link, connection });
        }
    }

    fn handle_link_down(&mut self, link: LinkIndex, connection: u32) {
        let Env { queue, random, network, .. } = &mut self.env;
        if !network.disconnect(queue, random, link, connection) {
            return;
        }
        let (owner, peer) = (link.owner(self.plan.node_count), link.peer(self.plan.node_count));
        self.nodes[owner.node].step(&mut self.env, owner.worker, |core, shell, now| {
            core.peer_down(shell, now, node_id(peer));
        });
        self.nodes[owner.node].handle_link_change(&mut self.env, owner.worker, peer, false);
        self.notify_link_closed(link, connection);
    }

    /// Tells the worker that served the requests on `link` that the link has closed.
    fn notify_link_closed(&mut self, link: LinkIndex, connection: u32) {
        let (peer, worker) = (
            link.peer(self.plan.node_count),
            Network::serving_worker(link, connection, self.plan.node_count),
        );
        let id = Network::link_id_of(link, connection);
        self.nodes[peer].step(&mut self.env, worker, |core, shell, now| core.link_closed(shell, now, id));
    }

    /// Tries to connect `link` from its *owner* (the worker that sends requests on it) to its peer. Schedules
    /// another attempt if that fails.
    fn dial(&mut self, link: LinkIndex) {
        let (owner, peer) = (link.owner(self.plan.node_count), link.peer(self.plan.node_count));
        if self.nodes[owner.node].process.is_none() || self.env.network.is_open(link) {
            return;
        }
        let is_reachable = self.nodes[peer].is_running()
            && !self.env.network.is_blocked(owner.node, peer)
            && !self.env.network.is_blocked(peer, owner.node);
        if !is_reachable || self.rejects_connection(owner.node, peer) || !self.env.network.connect(link) {
            let Env { queue, random, network, .. } = &mut self.env;
            return network.redial(queue, random, link);
        }
        self.record_outage_end(owner.node);
        self.record_outage_end(peer);
        self.nodes[owner.node].step(&mut self.env, owner.worker, |core, shell, now| {
            shell.send(node_id(peer), &Message::Ping { nonce: now.mono.0 });
            core.peer_up(shell, node_id(peer));
        });
        self.nodes[owner.node].handle_link_change(&mut self.env, owner.worker, peer, true);
        if owner.worker == CONTROL_WORKER {
            self.send_topology(owner.node, peer);
        }
    }

    fn handle_node_event(&mut self, node: usize, payload: NodeEvent) {
        let is_sync = matches!(payload, NodeEvent::Sync | NodeEvent::Compact);
        self.nodes[node].handle_node_event(&mut self.env, payload);
        if is_sync && !self.nodes[node].has_store_failed() {
            self.synced_at[node] = self.env.queue.now();
        }
        self.check_disk(node);
    }

    /// Runs the maintenance tasks of the node's store. If the node's disk has just failed, also schedules an
    /// event in which a simulated operator repairs the disk.
    fn check_disk(&mut self, node: usize) {
        self.nodes[node].maintain_store(&mut self.env);
        let is_new_failure = self.nodes[node].has_store_failed()
            && !std::mem::replace(&mut self.nodes[node].is_store_failure_detected, true);
        if is_new_failure {
            self.report.stores_failed += 1;
            let delay = self.env.random.within(SECOND..10 * SECOND);
            self.env.queue.after(delay, Event::Fault(FaultEvent::RepairDisk(node)));
        }
    }

    /// Stops the process of `node` abruptly, as in a crash. Its peers notice within `detection_time_max`.
    pub(crate) fn stop_node(&mut self, node: usize, detection_time_max: Micros) {
        if self.nodes[node].process.is_none() {
            return;
        }
        self.report.crashes += 1;
        self.cache_entries.retain(|(entry_node, _), _| *entry_node != node);
        self.record_outage_start(node);
        self.end_transactions_on_node(node);
        self.env.bug.inspect(|bug| bug.damage_in_crash(&self.nodes[node].disk));
        for event in self.nodes[node].stop() {
            // All of the node's queued events are discarded. For a client request, the history must also
            // record that the client gets no reply. Transactions were already ended above.
            if let Event::Invoke { tag, .. } = event
                && !is_transaction_tag(tag)
            {
                self.end_as_lost(tag);
            }
        }
        for (link, connection) in self.env.network.open_links_of(node) {
            self.notify_link_closed(link, connection);
        }
        let Env { queue, random, network, .. } = &mut self.env;
        network.handle_node_stop(queue, random, node, detection_time_max);
        self.env.journal.record_stop(node);
        self.env.handoff.record_stop(node, self.env.queue.now());
        let is_running_on_node = |operation: &&crate::history::Operation| {
            operation.node == node
                && operation.status == OperationStatus::Pending
                && operation.started_at.is_some()
        };
        let tags: Vec<Tag> =
            self.history.pending().filter(is_running_on_node).map(|operation| operation.tag).collect();
        tags.into_iter().for_each(|tag| self.end_as_lost(tag));
    }

    /// Simulates a power failure on the machine of a stopped node: discards a random number of the newest
    /// batches that were not yet synced to disk.
    pub(crate) fn lose_unsynced_data(&mut self, node: usize) {
        let unsynced_batches = self.nodes[node].disk.unsynced_batches();
        let surviving_batches = self.env.random.index(unsynced_batches + 1);
        self.nodes[node].disk.crash(surviving_batches);
        self.report.batches_lost += (unsynced_batches - surviving_batches) as u64;
        self.rows_lost_at[node] = Some(self.env.queue.now());
        self.env.journal.record_clock_ceiling_loss(node);
        if unsynced_batches != surviving_batches {
            self.handle_data_loss(node, DataLoss::Power);
        }
    }

    /// Replaces the disk of a stopped node with an empty one.
    pub(crate) fn replace_disk(&mut self, node: usize) {
        self.nodes[node].lose_disk(self.plan.has_cold_disk);
        self.nodes_with_failed_sync.remove(&node);
        self.nodes_with_lost_disk.insert(node);
        self.report.disks_lost += 1;
        self.rows_lost_at[node] = Some(self.env.queue.now());
        self.env.journal.record_clock_ceiling_loss(node);
        self.handle_data_loss(node, DataLoss::Disk);
    }

    /// Tells the checkers that `node` has lost data. For the keys that the node may have stored, the checkers
    /// then expect reads to return only what the replicas still hold.
    pub(crate) fn handle_data_loss(&mut self, node: usize, loss: DataLoss) {
        self.env.forks.is_disabled = true;
        self.env.handoff.record_hint_loss(self.env.queue.now());
        if loss == DataLoss::Disk {
            // The node may have acknowledged a `FLUSHDB` that is still in progress, and has now lost its
            // record of that command. The checkers therefore no longer require any `FLUSHDB` in progress to
            // delete anything.
            self.pending_flushes.values_mut().for_each(Vec::clear);
        }
        let records_by_node: Vec<Vec<Record>> =
            self.nodes.iter().map(|node| self.all_records(node)).collect();
        for key in 0..self.plan.keys.len() {
            let replicas = self.checkers.key(key).replicas.clone();
            // With sloppy quorums, the node may have been a fallback for one of the replicas.
            if !replicas.contains(&node) && self.plan.sloppy_per_mille == 0 {
                continue;
            }
            let records: Vec<Record> =
                replicas.iter().map(|&replica| records_by_node[replica][key].clone()).collect();
            let records_on_all_nodes: Vec<&Record> =
                records_by_node.iter().map(|records| &records[key]).collect();
            let verdict = self.checkers.handle_data_loss(
                key,
                &records,
                &records_on_all_nodes,
                loss,
                self.plan.fsync,
                &self.env,
            );
            if verdict.is_err() {
                self.last_checked_key = key;
            }
            self.record_if_violation(verdict);
        }
        let checkers = &self.checkers;
        self.history
            .mark_affected_by_data_loss(|operation| checkers.key(operation.key).replicas.contains(&node));
    }

    fn all_records(&self, node: &Node) -> Vec<Record> {
        node.with_store(|store| {
            self.plan.keys.iter().map(|key| crate::node::stored_record(store, key.key_ref())).collect()
        })
    }

    /// Resumes a paused process, and delivers the events that arrived meanwhile.
    pub(crate) fn resume(&mut self, node: usize) {
        if !std::mem::replace(&mut self.nodes[node].is_paused, false) {
            return;
        }
        self.resumed_at[node] = self.env.queue.now();
        for event in std::mem::take(&mut self.nodes[node].backlog) {
            self.env.queue.after(0, event);
        }
    }
}
