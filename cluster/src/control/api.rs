//! Inputs, effects and status of the control plane.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{EvictionSample, Hint, Hlc, SlotSet, StorageError};

use super::bootstrap::SeedEvent;
use super::job::{JobResult, StorageJob};
use super::pacer::ForegroundCounts;
use crate::actor::Actor;
use crate::bootstrap::{AdmissionError, BootstrapOptions};
use crate::clock::agreement::{ClockVerdict, Skew};
use crate::evict::{DataLimit, EvictionStatus};
use crate::gossip::{DownCause, GossipSettings, HintTargetSet, PeerView};
use crate::hints::{HINT_WINDOW_DEFAULT, HintTargetStatus, REPLAY_RATE_DEFAULT};
use crate::message::ClockReading;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::paxos::ProposalStatus;
use crate::repair::RepairMode;
use crate::repair::{REPAIR_INTERVAL_DEFAULT, REPAIR_RATE_DEFAULT, RepairError, RepairStatus, TransferStats};
use crate::ring::Ring;
use crate::shipping::{QueueStatus, ShippingQueue};
use crate::sweep::{SWEEP_INTERVAL_DEFAULT, SweepStatus};
use crate::time::{MonoMicros, Now};
use crate::tombstone_gc::member_expiry::ExpiryVote;
use crate::tombstone_gc::{GRACE_DEFAULT, GcStatus};
use crate::topology::{Endpoint, Plan, Topology};
use crate::tracking::{STALENESS_DEFAULT, WriteNotifications};
use crate::transition::{BlockedReason, REPLACE_AFTER_DEFAULT, STREAMING_RATE_DEFAULT, TransitionProgress};

/// Parameters that are fixed for the lifetime of the process.
#[derive(Clone, Debug)]
pub struct ControlOptions {
    /// This node.
    pub node: NodeId,
    /// This node's datacenter.
    pub datacenter: String,
    /// The queue of the node's coordinators.
    pub shipping_queue: Arc<ShippingQueue>,
    /// The actor ID for this process's counter and sibling cells. It changes on every start.
    pub actor: Actor,
    /// Seed of the random number generator that chooses the peers to gossip with.
    pub random_seed: u64,
    /// How long a coordinator waits for replicas.
    pub request_timeout: Duration,
    /// Addresses of the configured seed nodes.
    pub seeds: Vec<Endpoint>,
    /// Bootstrap options; `None` if the node already belongs to a cluster.
    pub bootstrap: Option<BootstrapOptions>,
}

/// Settings that an operator can change at run time.
#[derive(Clone, Copy, Debug)]
pub struct ControlSettings {
    pub gossip: GossipSettings,
    /// The grace period: the age that a tombstone must reach before tombstone GC removes it, and also how
    /// long a member must be down before it *expires* (tombstone GC stops waiting for it). A value greater
    /// than the time that has passed since the Unix epoch disables both tombstone GC and member expiry.
    pub tombstone_grace: Duration,
    /// How long a node may be down before hints are no longer stored for it. Capped at half of
    /// `tombstone_grace`.
    pub hint_window: Duration,
    /// The maximum rate at which hints are *replayed* (delivered to the replicas that missed the writes), in keys per
    /// second.
    pub hint_rate: u32,
    /// Interval between anti-entropy sessions. If zero, anti-entropy runs only where rows are known to be
    /// missing.
    pub repair_interval: Duration,
    /// Maximum number of records per second that anti-entropy sends and receives.
    pub repair_rate: u32,
    /// The limit that applies instead of `repair_rate` during a ring transition, in which anti-entropy
    /// streams data to the new owners.
    pub streaming_rate: u32,
    /// If an owner (a member that stores slots) is down for longer than this, the other nodes take over its
    /// slots. Zero disables this automatic replacement.
    pub replace_after: Duration,
    /// Interval between runs of the expiry sweeper.
    pub sweep_interval: Duration,
    /// Maximum staleness of a client-side cache entry ([`crate::tracking`]).
    pub tracking_staleness: Duration,
    /// The data size limit and eviction policy.
    pub data_limit: DataLimit,
}

impl Default for ControlSettings {
    fn default() -> ControlSettings {
        ControlSettings {
            gossip: GossipSettings::default(),
            tombstone_grace: GRACE_DEFAULT,
            hint_window: HINT_WINDOW_DEFAULT,
            hint_rate: REPLAY_RATE_DEFAULT,
            repair_interval: REPAIR_INTERVAL_DEFAULT,
            repair_rate: REPAIR_RATE_DEFAULT,
            streaming_rate: STREAMING_RATE_DEFAULT,
            replace_after: REPLACE_AFTER_DEFAULT,
            sweep_interval: SWEEP_INTERVAL_DEFAULT,
            tracking_staleness: STALENESS_DEFAULT,
            data_limit: DataLimit::default(),
        }
    }
}

/// State that the control plane cannot observe itself. The I/O shell passes it with every input.
#[derive(Clone, Copy, Debug)]
pub struct ControlContext {
    pub now: Now,
    /// The operating system's wall clock, in microseconds since the Unix epoch. In contrast, `now.wall` is
    /// the cluster time: the time that most nodes' clocks agree on.
    pub wall_us: u64,
    pub settings: ControlSettings,
    /// This process's incarnation number. It can increase while the process runs ([`crate::incarnation`]).
    pub incarnation: u64,
    /// Whether any client uses client-side caching.
    pub are_keys_tracked: bool,
    /// Whether all of this node's workers have links to the same set of peers.
    pub do_workers_have_same_peers: bool,
    /// Whether the process is shutting down.
    pub is_stopping: bool,
    pub foreground: ForegroundCounts,
}

/// An event for the control plane.
#[derive(Debug)]
pub enum ControlInput {
    /// Time has passed, or [`ControlContext`] or the state of the store has changed.
    Tick,
    /// The state of the connection to a seed has changed.
    Seed {
        /// Index into the configured seeds.
        seed_index: usize,
        event: SeedEvent,
    },
    /// The link to a peer has opened or closed.
    LinkChanged { peer: NodeId, is_linked: bool },
    /// A peer has replied to a [`Message::Ping`](crate::message::Message::Ping) with its clock reading.
    ClockReading {
        peer: NodeId,
        /// When the ping was sent. The ping carries this time in its field `nonce`, and the reply echoes it.
        sent_at: MonoMicros,
        reading: ClockReading,
        /// The peer's hybrid logical clock when it replied.
        hlc: Hlc,
    },
    /// The cluster has been bootstrapped, or its topology has changed.
    Topology {
        topology: Box<Topology>,
        /// The replicas of each slot, including the nodes that will become replicas when the ring transition
        /// in progress completes ([`Rings::joint`](crate::topology::Rings)).
        ring: Arc<Ring>,
    },
    /// A message has arrived.
    Message {
        from: NodeId,
        /// The encoded [`Message`](crate::message::Message).
        bytes: Vec<u8>,
    },
    /// A [`StorageJob`] has completed.
    JobDone {
        result: JobResult,
        /// How long the job ran, excluding the time that it waited for a thread.
        elapsed: Duration,
    },
    /// Some or all hints of a [`ControlEffect::ReplayHints`] have been replayed.
    HintsReplayed {
        target: NodeId,
        /// Each hint, with the outcome of [`Coordinator::replay`](crate::coordinator::Coordinator::replay).
        outcomes: Vec<(Hint, Outcome)>,
    },
    /// [`ControlEffect::Evict`] has completed and deleted `key_count` keys.
    Evicted { key_count: u64 },
    /// The coordinator of every worker on this node has applied [`ControlEffect::Fence`], and all writes
    /// accepted before the fence are stored.
    Fenced {
        /// The epoch of that fence.
        epoch: u64,
    },
    /// An operator requests anti-entropy.
    Repair {
        /// These slots are repaired on all of their replicas. If `None`, this node repairs all of its own slots with
        /// their other replicas.
        slots: Option<SlotSet>,
        mode: RepairMode,
    },
}

/// An action for the I/O shell to perform.
///
/// Each worker of a node has its own [`Coordinator`](crate::coordinator::Coordinator). Below, "a coordinator"
/// and "every coordinator" refer to these coordinators of the local node.
#[derive(Debug)]
pub enum ControlEffect {
    /// Send a message. If there is no link to `to`, the message is dropped, and the task that sent it either
    /// times out or sends it again.
    Send {
        to: NodeId,
        /// The encoded [`Message`](crate::message::Message).
        bytes: Vec<u8>,
    },
    /// Run a storage operation on a thread that may block. Completes with [`ControlInput::JobDone`].
    Job(StorageJob),
    /// Have a coordinator [replay](crate::coordinator::Coordinator::replay) each hint, that is, send the
    /// record of the hinted key to `target`. Completes with [`ControlInput::HintsReplayed`].
    ReplayHints { target: NodeId, hints: Vec<Hint> },
    /// Have a coordinator [delete](crate::coordinator::Coordinator::delete_if_expired) a key that holds an
    /// expired collection.
    DeleteExpired { db: u8, key: Vec<u8> },
    /// Like `DeleteExpired`, for fields of a hash.
    DeleteExpiredFields(gyre_storage::DueFields),
    /// Have a coordinator [evict](crate::coordinator::Coordinator::evict) these keys. Completes with
    /// [`ControlInput::Evicted`].
    Evict(Vec<EvictionSample>),
    /// Notify every coordinator that the failure detector considers the peer up or down.
    PeerLiveness {
        peer: NodeId,
        /// Why the peer is down; `None` if it is up.
        down_cause: Option<DownCause>,
    },
    /// Notify every coordinator whether the peer has free disk space.
    PeerDiskSpace { peer: NodeId, has_free_space: bool },
    /// Notify every coordinator whether `member`, which may be this node, is rebuilding lost data.
    Completeness { member: NodeId, is_incomplete: bool },
    /// The slots that this node has given away were deleted. A compaction would free their space.
    OrphansDeleted,
    /// The cluster has refused to admit this node.
    Rejected(AdmissionError),
    /// Notify every coordinator that `holder`, which may be this node, now holds hints for the nodes in
    /// `hint_targets`.
    HintTargets { holder: NodeId, hint_targets: HintTargetSet },
    /// Connect to a node during bootstrap, before any topology lists it. This effect may be emitted many
    /// times for the same node.
    Dial {
        node: NodeId,
        /// The node's peer address.
        addr: Endpoint,
    },
    /// The node has joined a cluster: install its topology.
    Join {
        topology: Box<Topology>,
        /// `Some` if this node was already a member of the cluster but has lost its disk. Holds the
        /// incarnation number under which the node reclaims its membership.
        rejoin_incarnation: Option<u64>,
    },
    /// Exit the process with this message, because of a problem that only an operator can resolve.
    Exit(String),
    /// Have every coordinator [reject](crate::coordinator::Coordinator::fence) requests from earlier epochs.
    /// Completes with [`ControlInput::Fenced`] once all coordinators reject such requests, and the writes
    /// that they accepted earlier are stored.
    Fence {
        /// The earliest epoch whose requests are still accepted.
        epoch: u64,
        /// Whether to set the fence even if a peer may still send requests from an earlier epoch.
        is_forced: bool,
    },
    /// The owners have chosen this plan (the assignment of slots to nodes for an epoch) by Paxos. Write it to
    /// the topology.
    PlanDecided(Box<Plan>),
    /// Mark a member as expired in the topology. The vote says which member.
    ExpireMember(ExpiryVote),
    /// Invalidate client-side cache entries for these changes.
    Invalidate(WriteNotifications),
    /// Log this event.
    Log(ControlEvent),
}

/// An event to report to the operator.
#[derive(Debug)]
pub enum ControlEvent {
    /// A storage operation failed.
    Failed {
        /// The operation, as a phrase that completes the log message "cannot …", such as "read hints".
        description: &'static str,
        error: StorageError,
    },
    /// A peer sent a malformed message.
    MalformedMessage {
        peer: NodeId,
        /// The name of the protocol that the message belongs to, such as "gossip".
        description: &'static str,
    },
    /// Bootstrap is still waiting, for this reason.
    BootstrapWaiting(String),
    /// Paxos failed to choose the assignment of slots for the next epoch, and will be retried. The status
    /// lists the voters that did not reply, the voters that rejected the proposal, and the reason for each
    /// rejection.
    PaxosFailed(ProposalStatus),
    /// A file failed its checksum, so *salvage* is starting: the readable data is copied into a new store.
    CorruptionDetected,
    /// Salvage has completed or failed.
    Salvaged {
        /// Number of slots that may have lost rows, or the error if salvage has failed.
        affected_slots: Result<usize, StorageError>,
        /// Whether other nodes have replicas of those slots, from which the lost rows can be restored.
        has_replicas: bool,
    },
    /// The result of comparing this node's wall clock with its peers' clocks. The event is repeated
    /// periodically as long as this node's clock is wrong.
    Clock(ClockVerdict),
    /// A peer's clock skew has exceeded `max-clock-skew`, or is back within that limit. Reported
    /// only while this node's own clock is correct.
    PeerClock {
        /// The peer and its skew.
        skew: Skew,
        /// Whether the skew exceeds the limit.
        is_skewed: bool,
    },
    /// The given peer has been down for longer than [`ControlSettings::hint_window`], so no more hints are
    /// stored for it.
    HintWindowExceeded(NodeId),
    /// An anti-entropy session has ended.
    RepairSessionEnded {
        peer: NodeId,
        stats: TransferStats,
        /// Why the session was aborted, if it was.
        error: Option<RepairError>,
    },
    /// The set of nodes that block tombstone GC has changed, and now consists of these nodes.
    GcBlocked(Vec<NodeId>),
}

/// A snapshot of the control plane's state.
#[derive(Clone, Debug, Default)]
pub struct ControlStatus {
    /// The reason that bootstrap is waiting; empty once the cluster exists.
    pub bootstrap_wait_reason: String,
    /// The result of the last clock comparison.
    pub clock_verdict: ClockVerdict,
    /// The skew of each peer's wall clock at that comparison.
    pub skews: Vec<Skew>,
    /// The state of the other members after the last gossip round, sorted by ID.
    pub peers: Vec<PeerView>,
    /// For each member that is down, how long this node has observed it to be down.
    pub downtimes: BTreeMap<NodeId, Duration>,
    /// The status of hint replay, with one entry for each peer that this node holds hints for.
    pub hints: Vec<HintTargetStatus>,
    pub repair: RepairStatus,
    /// The replication to each other datacenter.
    pub datacenters: Vec<DatacenterStatus>,
    pub gc: GcStatus,
    pub sweep: SweepStatus,
    pub eviction: EvictionStatus,
    /// This node's progress in the ring transition.
    pub transition_progress: TransitionProgress,
    /// The reason, if any, why the ring cannot reach its desired layout.
    pub transition_blocked_reason: Option<BlockedReason>,
}

impl ControlStatus {
    /// The gossip state of `peer`.
    pub fn peer(&self, peer: NodeId) -> Option<&PeerView> {
        let index = self.peers.binary_search_by_key(&peer, |view| view.id).ok()?;
        self.peers.get(index)
    }
}

/// The state of the replication between this node and another datacenter.
#[derive(Clone, Debug)]
pub struct DatacenterStatus {
    /// The other datacenter.
    pub name: String,
    /// For how long writes may have been missing: those in the queue, or those of a gap that is still open.
    pub lag: Duration,
    /// This node's queue.
    pub queue: QueueStatus,
}
