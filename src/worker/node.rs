//! The state that all workers of a node share.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use futures_util::{StreamExt, stream};
use gyre_cluster::actor::Actor;
use gyre_cluster::clock::HybridClock;
use gyre_cluster::control::ForegroundCounts;
use gyre_cluster::control::{ControlInput, ControlStatus};
use gyre_cluster::coordinator::{Statistics, TransactionTable};
use gyre_cluster::gossip::{NodeState, PeerView, StoreHealth};
use gyre_cluster::node::NodeId;
use gyre_cluster::ring::Ring;
use gyre_cluster::shipping::ShippingQueue;
use gyre_cluster::time::{MonoMicros, Now};
use gyre_cluster::topology::{DatabaseRange, Endpoint, Member, MemberState, Rings, Topology, TopologyError};
use gyre_storage::key::murmur3_128;
use gyre_storage::{StorageError, Store, UnixMillis, Version};
use parking_lot::Mutex;

use crate::config::{Config, peer_bind};
use crate::error::NodeError;
use crate::identity::{self, LocalIdentity};
use crate::peer::table::PeerTable;
use crate::tls::TlsState;
use crate::worker::Worker;
use crate::worker::activity::Activity;
use crate::worker::control_plane::ControlPlane;
use crate::worker::disk::LoadLocks;
use crate::worker::locks::NodeKeyLocks;
use crate::worker::mailbox::Mailbox;
use crate::worker::reclamation::Reclaimer;
use crate::worker::wait_queues::WaitQueues;

/// The name of the store's metadata record that holds the topology.
pub(crate) const META_TOPOLOGY: &str = "topology";

/// The state that all workers of a node share. Built once at startup.
pub struct Node {
    /// This node's ID. Every version that this node assigns consists of a timestamp and this ID.
    pub id: NodeId,
    /// The node's persisted identity, including the history of its incarnation numbers.
    pub identity: LocalIdentity,
    /// The actor ID under which this process writes counter and sibling cells. The process computes each new
    /// row of its cell from the previous row in its own store. If that previous row had been lost, the new
    /// row would overwrite updates that other replicas still hold. The ID is therefore chosen at random at
    /// each start, so that no earlier process has used it, even if the disk or unsynced writes were lost.
    pub actor: Actor,
    /// The *writer ID*, which identifies this node as the author of the list elements that it pushes, and of
    /// the increments that it commits by compare-and-set or in a transaction.
    /// [`CoordinatorConfig::writer_id`](gyre_cluster::coordinator::CoordinatorConfig) explains when it
    /// changes.
    pub writer_id: Arc<AtomicU64>,
    /// The number of times that the set of live peers has changed. The coordinators of all workers share this
    /// counter.
    pub liveness_changes: Arc<AtomicU64>,
    /// This node's unfinished transactions, including those from before the last restart.
    pub transactions: Arc<TransactionTable>,
    /// The writes that other datacenters have yet to apply.
    pub shipping_queue: Arc<ShippingQueue>,
    /// A random ID of this process. If the other end of a connection has this node's ID, the instance ID
    /// shows whether the node has dialed itself, or has reached a second process with the same node ID.
    pub instance: u128,
    /// The settings, replaced as a whole by `CONFIG SET`.
    pub config: ArcSwap<Config>,
    /// The TLS credentials.
    pub tls: TlsState,
    pub store: Arc<Store>,
    /// The hybrid logical clock, shared so that two workers never assign the same version.
    pub clock: Arc<HybridClock>,
    /// The number of messages rejected because the sender's clock was too far ahead.
    pub clock_rejections: AtomicU64,
    /// The rings of the current topology. There are several rings because a ring transition involves both old
    /// and new owners. All rings are empty until the cluster has bootstrapped.
    pub rings: ArcSwap<Rings>,
    /// The topology, or `None` until the cluster has bootstrapped. Changed only by
    /// [`Node::install_topology`].
    pub topology: ArcSwap<Option<Topology>>,
    /// The status of background activities, published by the control plane.
    pub control_status: ArcSwap<ControlStatus>,
    /// Peer connectivity and queue statistics.
    pub peers: PeerTable,
    /// The number of connected clients. Gossip publishes this number to the peers.
    pub client_count: AtomicUsize,
    /// Whether the ACL users have been loaded since startup.
    pub are_users_loaded: AtomicBool,
    /// Whether the node has merged the topologies of a quorum since it started, and therefore knows the current
    /// cluster-wide settings.
    pub has_fetched_topology: AtomicBool,
    /// Whether the ACL denies anything to a client without credentials. True until the ACL users have been
    /// loaded.
    pub restricts_anonymous_clients: AtomicBool,
    /// Each connection that uses client-side caching (`CLIENT TRACKING`) holds a clone of this `Arc`, so the
    /// reference count shows whether there is any such connection.
    pub tracking_clients: Arc<()>,
    /// Per-key locks for read-modify-writes.
    pub locks: NodeKeyLocks,
    /// Clients blocked on keys.
    pub wait_queues: WaitQueues,
    /// Serializes the writes of large rows.
    pub large_row_lock: tokio::sync::Mutex<()>,
    pub collection_load_locks: LoadLocks,
    /// Each disk read that the watchdog monitors holds a clone, so the reference count shows whether any does.
    pub slow_reads: Arc<()>,
    /// Each worker's coordinator statistics, as of its last event-loop iteration.
    pub statistics: Vec<Mutex<Statistics>>,
    /// The progress of each worker's event loop.
    pub(super) activity: Vec<Arc<Activity>>,
    /// One mailbox per worker. Index 0 is the control plane's worker.
    pub mailboxes: Vec<Mailbox>,
    /// Wall-clock time of startup.
    pub started_at: UnixMillis,
    /// Monotonic time of startup.
    start_instant: Instant,
    /// 40 hex digits that change with every start (`run_id` in `INFO`).
    pub run_id: String,
    /// Set on SIGTERM or SIGINT: the node accepts no new connections, and then stops.
    pub is_stopping: AtomicBool,
    /// The number of workers that have finished their commands since `is_stopping` was set.
    pub(super) drained_worker_count: AtomicUsize,
    /// Set while the size of the data is at or above the `max-data` limit and no key can be evicted. This
    /// node then rejects client writes that add data, but still accepts rows from peers, including
    /// tombstones.
    pub is_over_max_data: AtomicBool,
    /// The fatal error that is stopping the process, if any. The operator must fix its cause.
    pub fatal_error: OnceLock<String>,
    /// Set if the process must exit and restart with an empty store ([`crate::control::rejoin`]).
    pub must_rejoin: AtomicBool,
    /// The store's health as it was last logged and reported to the workers and peers.
    pub announced_store_state: AnnouncedStoreState,
    /// Controls the thread that reclaims the disk space of deleted data.
    pub reclaimer: Reclaimer,
    /// The client commands of all workers.
    pub foreground_counts: Mutex<ForegroundCounts>,
    /// Serializes topology changes.
    topology_lock: Mutex<()>,
}

impl Node {
    /// Creates the node that owns `store`, with one mailbox per worker.
    ///
    /// # Errors
    /// [`NodeError`] if the stored metadata contradicts the settings, or cannot be read or written.
    pub fn new(mut config: Config, store: Store, mailboxes: Vec<Mailbox>) -> Result<Node, NodeError> {
        let tls = TlsState::new(&config)?;
        let identity = LocalIdentity::load(&store, config.node_id)?;
        let id = identity.node;
        let topology = stored_topology(&store, &config)?;
        if topology.as_ref().is_some_and(|topology| topology.member_state(id) == Some(MemberState::Left)) {
            let message = "this node has left its cluster, and its data now belongs to other nodes: start it with an empty data directory";
            return Err(NodeError::Identity { reason: message.into() });
        }
        if let Some(topology) = &topology {
            // Copy the topology's flush versions (recorded by `FLUSHDB` and `FLUSHALL`) to the store, which
            // may lack them in two cases: the node crashed after storing the topology but before storing the
            // flush versions, or it is rejoining with an empty store and has kept only the topology.
            store.set_flush_versions(&topology.flush_versions_by_database())?;
            config = config.with_cluster_settings(&topology.settings);
        }
        // The hybrid logical clock resumes from the *clock ceiling*, a persisted upper bound on the
        // timestamps in the store. The ceiling may be slightly in the future, so wait briefly for the wall
        // clock to catch up.
        std::thread::sleep(store.startup_delay(UnixMillis(wall_us() / 1_000)));
        let clock = HybridClock::new(config.max_clock_skew_ms);
        clock.set_trusted(false);
        clock.raise_to(store.startup_timestamp());
        // Use the local wall clock until it has been compared with the peers' clocks.
        let (start_instant, started_at_us) = (Instant::now(), wall_us());
        clock.set_offset(i64::try_from(started_at_us).unwrap_or(i64::MAX));
        let started_at = clock.time_at(MonoMicros(0)).wall;
        if clock.ahead_ms(started_at) > config.max_clock_skew_ms {
            tracing::warn!(
                ahead_ms = clock.ahead_ms(started_at),
                "this node's wall clock is behind the timestamps that it assigned before the restart"
            );
        }
        let rings = topology.as_ref().map(|topology| topology.plan.rings()).unwrap_or_default();
        let nonce = murmur3_128(
            &[id.0.to_be_bytes(), identity.incarnation().to_be_bytes(), started_at.0.to_be_bytes()].concat(),
        );
        let transactions = TransactionTable::load(store.transaction_log()?)
            .map_err(|_| StorageError::Corrupt { detail: "cannot parse the transaction log".into() })?;
        Ok(Node {
            id,
            transactions: Arc::new(transactions),
            shipping_queue: Arc::new(ShippingQueue::new(config.wan_queue_bytes, config.wan_compression)),
            identity,
            actor: Actor::new(rand::random()),
            writer_id: Arc::new(AtomicU64::new(rand::random())),
            liveness_changes: Arc::default(),
            instance: rand::random(),
            store: Arc::new(store),
            clock: Arc::new(clock),
            clock_rejections: AtomicU64::new(0),
            rings: ArcSwap::from_pointee(rings),
            topology: ArcSwap::from_pointee(topology),
            control_status: ArcSwap::default(),
            peers: PeerTable::new(id, mailboxes.len()),
            client_count: AtomicUsize::new(0),
            are_users_loaded: AtomicBool::new(false),
            has_fetched_topology: AtomicBool::new(false),
            restricts_anonymous_clients: AtomicBool::new(true),
            tracking_clients: Arc::default(),
            locks: NodeKeyLocks::default(),
            wait_queues: WaitQueues::default(),
            large_row_lock: tokio::sync::Mutex::default(),
            collection_load_locks: LoadLocks::default(),
            slow_reads: Arc::default(),
            statistics: mailboxes.iter().map(|_| Mutex::default()).collect(),
            activity: mailboxes.iter().map(|_| Arc::default()).collect(),
            config: ArcSwap::from_pointee(config),
            tls,
            mailboxes,
            started_at,
            start_instant,
            run_id: format!("{nonce:032x}{:08x}", std::process::id()),
            is_stopping: AtomicBool::new(false),
            drained_worker_count: AtomicUsize::new(0),
            is_over_max_data: AtomicBool::new(false),
            fatal_error: OnceLock::new(),
            must_rejoin: AtomicBool::new(false),
            announced_store_state: AnnouncedStoreState::default(),
            reclaimer: Reclaimer::default(),
            foreground_counts: Mutex::default(),
            topology_lock: Mutex::new(()),
        })
    }

    /// Whether any client uses client-side caching.
    pub fn are_keys_tracked(&self) -> bool {
        Arc::strong_count(&self.tracking_clients) > 1
    }

    /// The current ring.
    pub fn ring(&self) -> Arc<Ring> {
        Arc::clone(&self.rings.load().current)
    }

    /// The current ring of this node's datacenter.
    pub fn local_ring(&self) -> Arc<Ring> {
        Arc::clone(self.rings.load().current.local(&self.config.load().datacenter))
    }

    /// Whether `id` is in another datacenter, for which local commands must not wait.
    pub fn is_remote(&self, id: NodeId) -> bool {
        let (topology, config) = (self.topology.load(), self.config.load());
        topology
            .iter()
            .filter_map(|topology| topology.members.get(&id))
            .any(|member| member.datacenter != config.datacenter)
            && !self.local_ring().contains(id)
    }

    /// The epoch in which request routing last changed; 0 before the cluster has bootstrapped.
    pub fn routing_epoch(&self) -> u64 {
        (**self.topology.load()).as_ref().map_or(0, |topology| topology.plan.routing_epoch)
    }

    /// Time since startup.
    pub fn uptime(&self) -> Duration {
        self.start_instant.elapsed()
    }

    /// Converts a monotonic time from [`Node::now`] to an `Instant`.
    pub fn instant_of(&self, time: MonoMicros) -> Instant {
        self.start_instant + Duration::from_micros(time.0)
    }

    /// The monotonic time, and the wall-clock time as corrected by clock agreement.
    pub fn now(&self) -> Now {
        self.clock.time_at(MonoMicros(u64::try_from(self.uptime().as_micros()).unwrap_or(u64::MAX)))
    }

    /// The incarnation number of this process, which increases at every start. It also increases at runtime
    /// if the cluster has seen a higher number for this node. The higher number may have been used by this
    /// node before it lost its disk, or by a process that ran on another copy of the data directory.
    pub fn incarnation(&self) -> u64 {
        self.identity.incarnation()
    }

    /// Switches to an incarnation number above `incarnation`, and publishes the new number in the topology.
    /// Called when the data directory turns out to be a stale copy: another process has used `incarnation`
    /// since the copy was made. May block on disk I/O.
    pub fn advance_incarnation(&self, incarnation: u64) -> Result<(), StorageError> {
        self.identity.advance_if_stale(&self.store, incarnation, &self.ring())?;
        self.install_topology(|current| {
            let mut topology = current?.clone();
            // The node has lost the Paxos promises that it made after the copy was taken, so its votes must
            // no longer count. Changing the *disk ID* in its member entry achieves that: a node's votes count
            // only while this ID equals the one that the ring has recorded for that node. An error from
            // `update_member` can be ignored, because the entry was already valid when the node joined.
            let member = Member { disk_id: self.incarnation(), ..self.local_member() };
            topology.update_member(&member).ok()?.any().then_some(topology)
        })
        .map(|_| ())
    }

    /// Shuts the process down gracefully after a fatal error whose cause the operator must fix.
    pub fn stop_with_error(&self, reason: &str) {
        if self.fatal_error.set(reason.to_string()).is_ok() {
            tracing::error!(reason, "stopping");
        }
        // The SIGTERM handler is installed for the life of the process, and raising the signal cannot fail.
        let _ = signal_hook::low_level::raise(signal_hook::consts::SIGTERM);
    }

    /// Whether the node `member`, running with the incarnation number `incarnation`, is an expired member: it
    /// was down for longer than the grace period, and has not yet rejoined with an empty store.
    pub fn is_expired_member(&self, member: NodeId, incarnation: u64) -> bool {
        let topology = self.topology.load();
        (**topology).as_ref().is_some_and(|topology| topology.is_expired(member, incarnation))
    }

    /// Whether requests currently skip `member` because some worker's link to it is stalled.
    pub fn is_unresponsive(&self, member: NodeId) -> bool {
        self.statistics.iter().any(|statistics| statistics.lock().unresponsive_peers.contains(&member))
    }

    /// Whether the disk of `member` is full, so that it rejects all writes except deletes.
    pub fn is_disk_full(&self, member: NodeId) -> bool {
        if member == self.id {
            self.store.is_full()
        } else {
            self.gossip_matches(member, |state| state.store_health == StoreHealth::Full)
        }
    }

    /// Whether `member` has slots for which it serves no reads from its own store until anti-entropy has
    /// completed.
    pub fn has_incomplete_slots(&self, member: NodeId) -> bool {
        if member == self.id {
            return self.store.corruption_stats().incomplete_slots > 0;
        }
        self.gossip_matches(member, |state| state.is_incomplete)
    }

    /// Whether this node knows the state of the current process of `member`. Just after a restart of `member`,
    /// gossip still has the state of its previous process.
    pub fn knows_current_state(&self, member: &Member) -> bool {
        let is_current =
            |view: &PeerView| view.node_state.is_some() && view.heartbeat.incarnation >= member.incarnation;
        member.id == self.id || self.control_status.load().peer(member.id).is_some_and(is_current)
    }

    /// Whether the state that `peer` has published by gossip satisfies `predicate`. Returns `false` if no
    /// state has been received from `peer`.
    fn gossip_matches(&self, peer: NodeId, predicate: impl Fn(&NodeState) -> bool) -> bool {
        self.control_status.load().peer(peer).and_then(|view| view.node_state.as_ref()).is_some_and(predicate)
    }

    /// Whether the node `id` has permanently left the cluster.
    pub fn has_left(&self, id: NodeId) -> bool {
        let topology = self.topology.load();
        (**topology).as_ref().is_some_and(|topology| topology.member_state(id) == Some(MemberState::Left))
    }

    /// Whether this node is an expired member, and so must rejoin the cluster with an empty store.
    pub fn is_expired(&self) -> bool {
        self.is_expired_member(self.id, self.incarnation())
    }

    /// Builds this node's own entry in the topology's list of members.
    pub fn local_member(&self) -> Member {
        let config = self.config.load();
        let host = |announced_host: &Option<String>, bind_ip| {
            announced_host.clone().unwrap_or_else(|| default_advertised_host(bind_ip))
        };
        // In protected mode (Redis's `protected-mode`) without a password, the node rejects remote clients,
        // so advertise an address that local clients can use.
        let is_local_only = config.protected_mode && config.requirepass.is_empty();
        let client_bind = if is_local_only { config.bind.local_ip() } else { config.bind.remote_ip() };
        let peer_bind = peer_bind(&config).map_or(client_bind, |addresses| addresses.remote_ip());
        Member {
            id: self.id,
            incarnation: self.incarnation(),
            revision: 0,
            disk_id: 0,
            client_addr: Endpoint::new(
                host(&config.announce_host, client_bind),
                config.announce_port.unwrap_or(config.client_port()),
            ),
            tls_port: config.announce_tls_port.unwrap_or(config.tls_port),
            peer_addr: Endpoint::new(
                host(&config.announce_peer_host, peer_bind),
                config.announce_peer_port.unwrap_or(config.peer_port),
            ),
            rack: Some(config.rack.clone()).filter(|rack| !rack.is_empty()),
            vnodes: u32::try_from(config.vnodes).unwrap_or(u32::MAX),
            datacenter: config.datacenter.clone(),
            build: env!("CARGO_PKG_VERSION").into(),
        }
    }

    /// A copy of [`Node::statistics`], one entry per worker.
    pub fn coordinator_statistics(&self) -> Vec<Statistics> {
        self.statistics.iter().map(|statistics| statistics.lock().clone()).collect()
    }

    /// Whether this node belongs to a bootstrapped cluster.
    pub fn is_bootstrapped(&self) -> bool {
        self.topology.load().is_some()
    }

    /// Installs a new topology: persists it, then publishes it to every worker. Returns whether anything
    /// changed.
    ///
    /// `change` receives the current topology and returns the new one, or `None` to keep it.
    ///
    /// # Errors
    /// [`StorageError`] if the topology cannot be stored. It is then not published.
    pub fn install_topology(
        &self,
        change: impl FnOnce(Option<&Topology>) -> Option<Topology>,
    ) -> Result<bool, StorageError> {
        let _exclusive = self.topology_lock.lock();
        let current = self.topology.load_full();
        let Some(topology) = change((*current).as_ref()) else { return Ok(false) };
        let rings = match &*current {
            // The rings depend only on the plan, the part of the topology that assigns slots to nodes.
            // Building them is slow in a large cluster, so reuse them if the plan is unchanged, as it is
            // after `FLUSHDB` or the restart of a member.
            Some(current) if current.plan == topology.plan => self.rings.load_full(),
            _ => Arc::new(topology.plan.rings()),
        };
        if let Some(current) = &*current
            && current.plan.forced_recovery_count() != topology.plan.forced_recovery_count()
        {
            // An operator has forced a recovery after the cluster lost its quorum of slot owners. A forced
            // recovery reassigns slots without streaming their data, so this node serves no reads of its new
            // slots from its own store until anti-entropy has completed.
            let mut new_slots = identity::shared_slots(&rings.joint, self.id);
            new_slots.subtract(&identity::shared_slots(&self.rings.load().current, self.id));
            self.store.mark_incomplete(&new_slots)?;
            tracing::warn!(
                epoch = topology.plan.epoch,
                "forced recovery: lost nodes were removed from the ring, and data that only they stored is \
                 lost. The jump in the epoch is expected. Do not restart the removed nodes with their old data: \
                 until they reach this cluster, they can accept writes as a separate cluster"
            );
        }
        self.store.meta_put(META_TOPOLOGY, &topology.encode())?;
        self.store.set_flush_versions(&topology.flush_versions_by_database())?;
        if (*current).as_ref().is_none_or(|current| current.settings != topology.settings) {
            self.config.rcu(|config| config.with_cluster_settings(&topology.settings));
        }
        current.iter().for_each(|current| super::topology_log::log_changes(current, &topology));
        self.rings.store(rings);
        self.topology.store(Arc::new(Some(topology)));
        self.on_every_worker(Worker::topology_changed);
        Ok(true)
    }

    /// Merges a peer's topology into this node's.
    pub fn merge_topology(&self, from: NodeId, bytes: &[u8]) {
        let received = match Topology::decode(bytes) {
            Ok(received) => received,
            Err(error) => return tracing::warn!(peer = %from, %error, "rejected a peer's topology"),
        };
        let mut merge_error: Option<TopologyError> = None;
        let merged = self.install_topology(|current| {
            let mut merged = current?.clone();
            match merged.merge(&received) {
                Ok(changed) => changed.any().then_some(merged),
                Err(error) => {
                    merge_error = Some(error);
                    None
                }
            }
        });
        if let Some(error) = merge_error {
            tracing::error!(peer = %from, %error, "rejected a peer's topology");
        }
        if let Err(error) = merged {
            tracing::error!(%error, "cannot store the topology");
        }
    }

    /// Whether the node is stopping, and all workers that serve clients have finished their commands.
    pub fn is_drained(&self) -> bool {
        self.drained_worker_count.load(Ordering::Acquire) >= self.client_worker_count().into()
    }

    /// Number of workers that serve clients.
    pub fn client_worker_count(&self) -> u16 {
        u16::try_from(self.mailboxes.len()).unwrap_or(u16::MAX).saturating_sub(1)
    }

    /// Runs `task` on worker `index`. Drops the task if the worker has already exited during shutdown.
    pub fn on_worker(&self, index: usize, task: impl FnOnce(&Rc<Worker>) + Send + 'static) {
        if let Some(mailbox) = self.mailboxes.get(index) {
            let _ = mailbox.send(Box::new(task));
        }
    }

    /// Runs `task` on every worker.
    pub fn on_every_worker(&self, task: impl Fn(&Rc<Worker>) + Clone + Send + 'static) {
        (0..self.mailboxes.len()).for_each(|index| self.on_worker(index, task.clone()));
    }

    /// Runs `query` on every worker, and returns the results once all workers have run it.
    pub async fn query_workers<T: Send + 'static>(&self, query: fn(&Rc<Worker>) -> T) -> Vec<T> {
        let (sender, mut results) = tokio::sync::mpsc::unbounded_channel();
        // Sending fails only if the caller has stopped waiting, so that the receiver was dropped.
        self.on_every_worker(move |worker| drop(sender.send(query(worker))));
        // Each worker's closure owns a clone of `sender`. The channel closes when the last closure has run
        // and is dropped, which ends the stream.
        stream::poll_fn(|cx| results.poll_recv(cx)).collect().await
    }

    /// Runs `task` on the control plane's worker, with the control plane as its argument.
    pub fn on_control_plane(&self, task: impl FnOnce(Rc<dyn ControlPlane>) + Send + 'static) {
        self.on_worker(0, move |worker| {
            if let Some(plane) = worker.control_plane() {
                task(plane);
            }
        });
    }

    /// Sends an input to the control plane.
    pub fn notify_control(&self, input: ControlInput) {
        self.on_control_plane(|plane| plane.handle(input));
    }

    /// Applies a `FLUSHDB` or `FLUSHALL`: raises the *flush version* of `databases`, up to which all their
    /// rows count as deleted, to at least `version`. The flush version is persisted, and recorded in the
    /// topology so that it also reaches nodes that are currently down.
    pub fn raise_flush_versions(
        &self,
        databases: DatabaseRange,
        version: Version,
    ) -> Result<(), StorageError> {
        self.install_topology(|current| {
            let mut topology = current?.clone();
            topology.raise_flush_versions(databases, version);
            Some(topology)
        })
        .map(|_| ())
    }
}

/// The wall clock, in microseconds since the Unix epoch.
pub fn wall_us() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

/// The default advertised host: the bind address, or this machine's own address if the bind address is a
/// wildcard.
fn default_advertised_host(bind: IpAddr) -> String {
    if !bind.is_unspecified() {
        return bind.to_string();
    }
    // No packet is sent: connecting a datagram socket only picks the local address of the default route.
    let local_address = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
        socket.local_addr()
    });
    local_address.map_or_else(|_| Ipv4Addr::LOCALHOST.to_string(), |address| address.ip().to_string())
}

fn stored_topology(store: &Store, config: &Config) -> Result<Option<Topology>, NodeError> {
    let Some(bytes) = store.meta_get(META_TOPOLOGY)? else { return Ok(None) };
    let topology = Topology::decode(&bytes).map_err(|error| NodeError::Identity {
        reason: format!("cannot parse the stored topology: {error}"),
    })?;
    if topology.cluster_name != config.cluster_name {
        return Err(NodeError::Identity {
            reason: format!(
                "`cluster-name` is \"{}\", but the data directory belongs to cluster \"{}\"",
                config.cluster_name, topology.cluster_name
            ),
        });
    }
    Ok(Some(topology))
}

/// The store state that was last announced.
#[derive(Default)]
pub struct AnnouncedStoreState {
    /// A [`StoreHealth`], cast to `u8`.
    pub(super) health: AtomicU8,
    /// Whether free disk space was low at the last check.
    pub(super) is_disk_space_low: AtomicBool,
}

#[cfg(test)]
mod tests;
