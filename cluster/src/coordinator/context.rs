//! The coordinator state that operations can access: configuration, peers, clock, timers and statistics.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, Record, Slot, SpillSpace, Version};
use hashbrown::HashTable;

use super::expiry::ExpiryClock;
use super::peers::Peers;
use super::read::{DeltaRepair, LargeFetch};
use super::replicas::Replicas;
use super::shell::{CompletionTag, OpId, ReadMode, Shell};
use super::statistics::Statistics;
use super::timers::Timers;
use super::transaction::{TransactionTable, WorkerTransactionState};
use crate::actor::Actor;
use crate::clock::HybridClock;
use crate::gossip::StoreHealth;
use crate::latency::LatencyEstimator;
use crate::level::{Level, Quorum, Scope};
use crate::message::{Message, RequestId};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::{GLOBAL_TAG, Ring, bit, datacenter_tag};
use crate::shipping::ShippingQueue;
use crate::time::{MonoMicros, Now};

/// The settings of a coordinator.
#[derive(Clone, Debug)]
pub struct CoordinatorConfig {
    /// This node.
    pub node: NodeId,
    /// This node's datacenter.
    pub datacenter: String,
    /// The writes that other datacenters have yet to apply. Shared by the node's workers.
    pub shipping_queue: Arc<ShippingQueue>,
    /// Whether this worker sends those writes. Exactly one does, which keeps them in order.
    pub is_shipper: bool,
    /// Where large writes from and for other datacenters are kept.
    pub spill_space: SpillSpace,
    /// The index of the worker that owns this coordinator.
    pub worker_index: u16,
    /// Identifies the current run of this node (not an OS PID). It must differ after every start, so that a
    /// [receipt](crate::receipt) (the handle by which `WAIT` looks up a write's acknowledgments) from an
    /// earlier process is not mistaken for one from this process. Defaults to the actor ID, which suffices if
    /// every start gets a new actor ID.
    pub process_id: u64,
    /// The actor ID under which this node writes its counter and sibling cells. It must change whenever the
    /// node restarts and may have lost rows (after an unclean stop without `appendfsync always`, or after the
    /// loss of a disk). Otherwise the node would compute the next row of its cell from incomplete data. On
    /// the other replicas, the new row would replace the row that this node has lost, and increments or
    /// siblings would disappear. The ID must not be 0, which is reserved for writes without a causal context
    /// ([`gyre_storage::siblings::NO_CONTEXT_ACTOR`]).
    pub actor: Actor,
    /// The *writer ID*, shared by all workers of the node. It identifies this node as the author of the list
    /// elements that it pushes, and of the increments that it commits by compare-and-set or in a transaction.
    ///
    /// The ID changes after every start, and whenever a read-modify-write (RMW) may have stored its row on
    /// other replicas but not on this node. The reason is that a [trim
    /// watermark](gyre_storage::Elements::list_watermark_after_pop) (the row that records pops from a list)
    /// removes all elements with a given writer ID up to a position. If this node kept its ID, a later pop
    /// could therefore also remove an element that only other replicas have, and that no client has popped.
    pub writer_id: Arc<AtomicU64>,
    /// The number of times that the set of live peers has changed. Shared by all workers of the node.
    pub liveness_change_count: Arc<AtomicU64>,
    /// The node's unfinished transactions, shared by all its workers.
    pub transactions: Arc<TransactionTable>,
    /// The timeout of a read, a write, a read-modify-write, and the first phase of `FLUSHDB`, which reads the
    /// members' clocks.
    pub request_timeout: Duration,
    /// How long a link may make no progress while traffic is expected on it. After three eighths of this
    /// time, new operations skip the link's peer, provided that another peer is responsive. After the full
    /// time, operations in flight stop waiting for the peer too.
    pub stall_timeout: Duration,
    /// The timeout for each page of a scan, and for the second phase of `FLUSHDB`, in which all members store
    /// the version up to which rows count as deleted.
    pub scan_timeout: Duration,
    /// The maximum number of unfinished operations; further ones are rejected. At most 8,388,608.
    pub operations_max: usize,
    /// The maximum number of writes that may continue in the background after their clients have been
    /// answered. Such a write collects the remaining acknowledgments, to count them for `WAIT` and to store
    /// hints for unresponsive replicas. Once the limit is reached, further writes do not wait for those
    /// acknowledgments, but immediately store a hint for every replica that has not replied.
    pub background_writes_max: usize,
    /// The size in bytes above which a record counts as large. For example, if the replicas return different
    /// digests for a large record, a read compares the digests a few more times before it fetches the record
    /// from other replicas. A string value that was omitted from a read ([`ReadMode::Versions`]) does not
    /// count toward the size.
    pub large_record_bytes: usize,
}

impl CoordinatorConfig {
    /// The default settings for `node`, which writes its cells as `actor`.
    #[must_use]
    pub fn new(node: NodeId, actor: u64) -> CoordinatorConfig {
        CoordinatorConfig {
            node,
            datacenter: String::new(),
            shipping_queue: Arc::default(),
            is_shipper: false,
            spill_space: SpillSpace::default(),
            worker_index: 0,
            process_id: actor,
            actor: Actor::new(actor),
            writer_id: Arc::new(AtomicU64::new(actor)),
            liveness_change_count: Arc::default(),
            transactions: Arc::default(),
            request_timeout: Duration::from_secs(2),
            stall_timeout: Duration::from_millis(800),
            scan_timeout: Duration::from_secs(10),
            operations_max: 65_536,
            background_writes_max: 65_536,
            large_record_bytes: 64 << 10,
        }
    }
}

/// All coordinator state except the operations.
pub(crate) struct CoordinatorState {
    pub(crate) config: CoordinatorConfig,
    pub(crate) clock: Arc<HybridClock>,
    /// It covers [this datacenter](Ring::local).
    pub(crate) ring: Arc<Ring>,
    /// The routing ring of all datacenters.
    pub(crate) global_ring: Arc<Ring>,
    /// The epoch in which `ring` took effect for routing requests.
    pub(crate) epoch: u64,
    /// A peer's request is rejected if the peer routed it using the ring of an epoch before `fence_epoch`.
    pub(crate) fence_epoch: u64,
    /// The previous ring. Peers may still use it to route requests until `fence_epoch` reaches `epoch`.
    pub(crate) former_ring: Option<Arc<Ring>>,
    /// The state of the local store. If the store has failed, this node counts toward no quorum, and
    /// fallbacks replace it.
    pub(crate) store_health: StoreHealth,
    pub(crate) peers: Peers,
    pub(crate) latency: LatencyEstimator,
    pub(crate) timers: Timers,
    pub(crate) statistics: Statistics,
    pub(crate) transaction_state: WorkerTransactionState,
    /// For each key hash, the RMW that most recently began to wait for the key's lock. Later RMWs of the key
    /// may join that RMW in a group commit.
    pub(crate) joinable_groups: HashTable<(u64, OpId)>,
    /// The reads that are fetching diverged copies of a large record. At most one does so for each key.
    pub(crate) large_fetches: Vec<LargeFetch>,
    /// The paged collections that reads are repairing.
    pub(crate) delta_repairs: Vec<DeltaRepair>,
    /// The outcomes of RMWs whose group commit has finished, until they are reported to the requesters.
    pub(crate) group_outcomes: Vec<(OpId, Outcome)>,
    /// Scratch space for encoding a [vote](super::cas_vote).
    pub(crate) vote_buffer: Vec<u8>,
    /// The IDs of the latest [prepared rows](super::cas_replica) that their primaries have committed.
    pub(crate) committed_prepares: VecDeque<RequestId>,
}

/// The minimum delay before a slow read is *hedged*, that is, sent to one more replica. Even a prompt reply
/// may wait for the next event-loop iteration, and that alone should not trigger a hedged read.
const HEDGE_DELAY_US_MIN: u64 = 2_000;
/// The maximum delay before a read is hedged: a replica that takes this long to reply is assumed to be stuck.
const HEDGE_DELAY_US_MAX: u64 = 500_000;
/// The delay before a read is hedged, as long as there are too few latency samples to compute a percentile.
const HEDGE_DELAY_US_DEFAULT: u64 = 50_000;

impl CoordinatorState {
    pub(crate) fn new(
        config: CoordinatorConfig,
        clock: Arc<HybridClock>,
        ring: Arc<Ring>,
    ) -> CoordinatorState {
        let mut env = CoordinatorState {
            timers: Timers::new(config.request_timeout, config.scan_timeout),
            ring: Arc::clone(ring.local(&config.datacenter)),
            global_ring: ring,
            config,
            clock,
            epoch: 0,
            fence_epoch: 0,
            former_ring: None,
            store_health: StoreHealth::Healthy,
            peers: Peers::default(),
            latency: LatencyEstimator::default(),
            statistics: Statistics::default(),
            transaction_state: WorkerTransactionState::default(),
            joinable_groups: HashTable::new(),
            large_fetches: Vec::new(),
            delta_repairs: Vec::new(),
            group_outcomes: Vec::new(),
            vote_buffer: Vec::new(),
            committed_prepares: VecDeque::new(),
        };
        env.update_live();
        env
    }

    /// Sets the global ring and the local one, and returns the previous global ring.
    pub(crate) fn replace_ring(&mut self, global_ring: Arc<Ring>) -> Arc<Ring> {
        self.ring = Arc::clone(global_ring.local(&self.config.datacenter));
        std::mem::replace(&mut self.global_ring, global_ring)
    }

    pub(crate) fn ring_for(&self, scope: Scope) -> &Arc<Ring> {
        match scope {
            Scope::Local => &self.ring,
            Scope::Gateway => {
                let own =
                    self.global_ring.datacenters().iter().find(|own| own.name == self.config.datacenter);
                own.map_or(&self.ring, |own| &own.ring)
            }
            Scope::Global => &self.global_ring,
        }
    }

    pub(crate) fn has_datacenters(&self) -> bool {
        !self.global_ring.datacenters().is_empty()
    }

    /// Whether `node` is an owner that takes no part in local operations.
    pub(crate) fn is_remote(&self, node: NodeId) -> bool {
        self.has_datacenters() && !self.ring.contains(node) && self.global_ring.contains(node)
    }

    /// The reason, if any, why an operation that needs a `quorum` of `replicas` cannot start now.
    pub(crate) fn admission_error(&self, replicas: &Replicas, quorum: Quorum) -> Option<Failure> {
        if !self.clock.is_trusted() {
            return Some(Failure::ClockUnverified);
        }
        replicas.availability_error(quorum)
    }

    /// The [writer ID](CoordinatorConfig::writer_id) to use for the keys in `slot`. The ID includes this
    /// node's position in a list that consists of the slot's replicas and then the slot's fallbacks, so two
    /// nodes that both act as primary use different IDs.
    pub(crate) fn writer_id(&self, slot: Slot, scope: Scope) -> u64 {
        let (this_node, replicas) = (self.config.node, self.global_ring.replicas(slot));
        let fallback_position =
            || Some(replicas.len() + self.global_ring.fallbacks(slot).position(|node| node == this_node)?);
        let position = replicas.iter().position(|node| *node == this_node).or_else(fallback_position);
        let base_id = self.config.writer_id.load(Ordering::Relaxed) ^ self.outage_salt(slot);
        let actor = gyre_commands::actor(base_id, position.unwrap_or(usize::MAX));
        if self.has_datacenters() {
            let is_local = self.ring_for(scope).datacenters().is_empty();
            gyre_commands::with_datacenter(
                actor,
                if is_local { datacenter_tag(&self.config.datacenter) } else { GLOBAL_TAG },
            )
        } else {
            actor
        }
    }

    /// A salt for the writer ID: zero while a majority of the replicas of `slot` is alive, and otherwise a
    /// number that differs in every outage.
    ///
    /// Without that majority, a record is read from fallbacks or from a minority of the replicas, and may
    /// lack earlier writes of this node. If this node kept its usual writer ID, an increment would overwrite
    /// this node's earlier increments, and a trim watermark would remove the list elements that this node
    /// pushed earlier.
    fn outage_salt(&self, slot: Slot) -> u64 {
        if self.peers.are_all_writable || self.replicas_of_slot(slot).has_live_majority() {
            return 0;
        }
        (self.config.liveness_change_count.load(Ordering::Relaxed) + 1).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }

    /// Switches to a new writer ID. This is necessary when an element that this node pushed may be stored on
    /// other replicas but not locally.
    pub(crate) fn rotate_writer_id(&self) {
        // The added constant is an odd number, so no ID repeats until all 2^64 have been used. It is also
        // large, so this node is unlikely to reach an ID that another node uses.
        self.config.writer_id.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    }

    pub(crate) fn expiry_clock(&self, now: Now) -> ExpiryClock {
        ExpiryClock { now: now.wall, skew_ms_max: self.clock.skew_ms_max() }
    }

    /// A version later than every version that this node has assigned or seen.
    pub(crate) fn new_version(&self, now: Now) -> Version {
        Version { hlc: self.clock.stamp_precisely(now), node: self.config.node.0 }
    }

    /// The timestamp that records when an operation that starts now was requested. It precedes every version
    /// that the operation assigns. Until the clock has been checked against the peers' clocks, the wall clock
    /// is not used, and the result is the HLC's last value, which may be far in the past.
    pub(crate) fn request_timestamp(&self, now: Now) -> Hlc {
        if self.clock.is_trusted() { self.new_version(now).hlc } else { self.clock.latest() }
    }

    /// Advances the clock by about `margin` and returns a new version. `margin` is the time that a row needs
    /// to reach other nodes, so the version is newer than those that other nodes assign while the row is on
    /// its way. If advancing the clock would put this node's HLC too far ahead of the wall clock, the result
    /// is an ordinary version.
    pub(crate) fn new_version_ahead(&self, now: Now, margin: Duration) -> Version {
        let margin_ms = u64::try_from(margin.as_millis()).unwrap_or(u64::MAX).saturating_add(1);
        if self.clock.ahead_ms(now.wall).saturating_add(margin_ms) <= self.clock.skew_ms_max() / 4 {
            self.clock.raise_to(Hlc::from_millis(self.clock.latest().millis() + margin_ms));
        }
        self.new_version(now)
    }

    /// A new version that is greater than `newest_read`. See [`HybridClock::stamp_after`].
    pub(crate) fn new_version_after(&self, now: Now, newest_read: Version) -> Version {
        self.clock.stamp_after(now, self.config.node.0, newest_read)
    }
}

/// The context that an operation receives with every input.
pub(crate) struct Context<'a> {
    pub(crate) env: &'a mut CoordinatorState,
    pub(crate) shell: &'a mut dyn Shell,
    pub(crate) now: Now,
    pub(crate) op: OpId,
    /// The operation's key, if it has one.
    pub(crate) key: KeyRef<'a>,
    /// The operation's deadline. The operation may change it by starting one of the [`Timers`].
    pub(crate) deadline: MonoMicros,
}

impl<'a> Context<'a> {
    pub(crate) fn new(
        env: &'a mut CoordinatorState,
        shell: &'a mut dyn Shell,
        now: Now,
        op: OpId,
        key: KeyRef<'a>,
    ) -> Context<'a> {
        Context { env, shell, now, op, key, deadline: now.mono }
    }

    pub(crate) fn is_self(&self, node: NodeId) -> bool {
        node == self.env.config.node
    }

    /// Reads the key from the local store, as part of a read at `level`. Returns `None` if the record is not
    /// available yet. The record then arrives later, in a response that carries `round`, the number by which
    /// the operation recognizes the request (see [`OpId::request`]).
    pub(crate) fn read_local(
        &mut self,
        round: u8,
        mode: ReadMode,
        level: impl Into<Level>,
    ) -> Option<Record> {
        let request = self.op.request(round);
        let completion = match mode {
            ReadMode::Record => CompletionTag::Op(request),
            ReadMode::Versions => CompletionTag::Versions(request),
        };
        self.env.read_committed(self.shell, self.now.mono, completion, self.key, level.into())
    }

    /// Sends a request to a peer. Returns `false` if it cannot be sent.
    pub(crate) fn send(&mut self, node: NodeId, message: &Message<'_>) -> bool {
        self.env.is_alive(node) && self.shell.send(node, message)
    }

    /// Sends a request to the `replicas` in `mask`. Returns the mask of those to which it could be sent.
    pub(crate) fn send_to_replicas(&mut self, replicas: &Replicas, mask: u16, message: &Message<'_>) -> u16 {
        let recipients = replicas.iter().filter(|&(index, _)| mask & bit(index) != 0);
        recipients.filter(|&(_, node)| self.send(node, message)).fold(0, |sent, (index, _)| sent | bit(index))
    }

    /// Schedules a call of [`on_timer`](super::operation::Operation::on_timer) in a few milliseconds, so that a
    /// waiting operation can check its state again.
    pub(crate) fn poll_soon(&mut self) {
        self.env.timers.polls.push_back((self.now.mono, self.op));
    }

    /// Schedules a call of [`on_timer`](super::operation::Operation::on_timer), with a delay equal to the 99th
    /// percentile of recent reply latencies.
    pub(crate) fn schedule_hedge(&mut self) {
        let micros = self.env.latency.p99().unwrap_or(HEDGE_DELAY_US_DEFAULT);
        let delay = Duration::from_micros(micros.clamp(HEDGE_DELAY_US_MIN, HEDGE_DELAY_US_MAX));
        self.env.timers.hedges.push_back((self.now.mono + delay, self.op));
    }
}
