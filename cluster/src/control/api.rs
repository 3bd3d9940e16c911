//! Inputs, effects and status of the control plane.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hint, Hlc, Record, Sample, SlotSet, StorageError};

use super::forming::SeedNews;
use super::job::{Done, Job};
use crate::actor::Actor;
use crate::clock::agreement::{Judgement, Skew};
use crate::decide::Standing;
use crate::evict::{EvictionStatus, Limit};
use crate::forming::FormingOptions;
use crate::gossip::{Cause, GossipSettings, KeptFor, PeerView};
use crate::hints::{HINT_WINDOW_DEFAULT, REPLAY_RATE_DEFAULT, TargetStatus};
use crate::message::ClockReading;
use crate::node::NodeId;
use crate::purge::absence::Vote;
use crate::purge::{GRACE_DEFAULT, PurgeStatus};
use crate::repair::{INTERVAL_DEFAULT, Moved, RATE_DEFAULT, RepairStatus, Trouble};
use crate::ring::Ring;
use crate::sweep::{SWEEP_INTERVAL_DEFAULT, SweepStatus};
use crate::time::{MonoMicros, Now};
use crate::topology::{Endpoint, Plan, Topology};
use crate::tracking::{Heard, STALENESS_DEFAULT};
use crate::transition::{FILL_RATE_DEFAULT, Obstacle, Progress, REPLACE_AFTER_DEFAULT};

/// Parameters that are fixed for the lifetime of the process.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub node: NodeId,
    /// The actor id for this process's counter cells. It changes on every start.
    pub actor: Actor,
    /// Random seed for peer selection.
    pub random: u64,
    /// How long a coordinator waits for replicas.
    pub request_timeout: Duration,
    /// Addresses of the configured seed nodes.
    pub seeds: Vec<Endpoint>,
    /// Bootstrap options; `None` if the node already belongs to a cluster.
    pub forming: Option<FormingOptions>,
}

/// Settings that an operator can change at run time.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub gossip: GossipSettings,
    /// The grace period: the minimum age of a tombstone before tombstone GC, and how long a member must be
    /// down before it expires. A value greater than the time since 1970 disables both.
    pub grace: Duration,
    /// How long a node may be down before hints are no longer stored for it. Capped at half of `grace`.
    pub hint_window: Duration,
    /// Hint replay rate, in keys per second.
    pub hint_rate: u32,
    /// Interval between anti-entropy sessions. If zero, anti-entropy runs only where rows are known to be
    /// missing.
    pub repair_interval: Duration,
    /// Records per second that anti-entropy sends and receives.
    pub repair_rate: u32,
    /// Replaces `repair_rate` during a ring transition, for streaming.
    pub fill_rate: u32,
    /// An owner that is down for longer than this is replaced by the other nodes. Zero disables replacement.
    pub replace_after: Duration,
    /// Interval between runs of the expiry sweeper.
    pub sweep_interval: Duration,
    /// Maximum staleness of a client-side cache entry ([`crate::tracking`]).
    pub staleness: Duration,
    /// The data size limit and eviction policy.
    pub limit: Limit,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            gossip: GossipSettings::default(),
            grace: GRACE_DEFAULT,
            hint_window: HINT_WINDOW_DEFAULT,
            hint_rate: REPLAY_RATE_DEFAULT,
            repair_interval: INTERVAL_DEFAULT,
            repair_rate: RATE_DEFAULT,
            fill_rate: FILL_RATE_DEFAULT,
            replace_after: REPLACE_AFTER_DEFAULT,
            sweep_interval: SWEEP_INTERVAL_DEFAULT,
            staleness: STALENESS_DEFAULT,
            limit: Limit::default(),
        }
    }
}

/// State that the control plane cannot observe itself. The shell passes it with every input.
#[derive(Clone, Copy, Debug)]
pub struct Here {
    pub now: Now,
    /// The wall clock, in microseconds since the Unix epoch.
    pub wall_us: u64,
    pub settings: Settings,
    /// This process's incarnation number. It can increase while the process runs ([`crate::starts`]).
    pub incarnation: u64,
    /// Number of connected clients.
    pub clients: u64,
    /// Whether any client uses client-side caching.
    pub are_keys_tracked: bool,
    /// Whether all workers are connected to the same set of peers.
    pub are_workers_linked: bool,
    /// Whether the process is shutting down.
    pub is_stopping: bool,
}

/// An event for the control plane.
#[derive(Debug)]
pub enum Input {
    /// Time has passed, or [`Here`] or the state of the store has changed.
    Tick,
    /// The state of the connection to a seed has changed.
    Seed {
        /// Index into the configured seeds.
        seed: usize,
        news: SeedNews,
    },
    /// The link to a peer has opened or closed.
    Linked { peer: NodeId, is_linked: bool },
    /// A peer has replied to a [`Message::Ping`](crate::message::Message::Ping) with its clock reading.
    Clock {
        peer: NodeId,
        /// When the ping was sent; also its nonce.
        asked_at: MonoMicros,
        reading: ClockReading,
        /// The timestamp of the reply.
        hlc: Hlc,
    },
    /// The cluster has been bootstrapped, or its topology document has changed.
    Topology {
        topology: Box<Topology>,
        /// The current and future replicas of each slot ([`Rings::keepers`](crate::topology::Rings)).
        ring: Arc<Ring>,
    },
    /// A message has arrived.
    Message {
        from: NodeId,
        /// The encoded [`Message`](crate::message::Message).
        bytes: Vec<u8>,
    },
    /// A [`Job`] has completed.
    Done {
        done: Done,
        /// Its run time, excluding the wait for a thread.
        took: Duration,
    },
    /// The replay of a hint has completed.
    Replayed {
        target: NodeId,
        hint: Hint,
        /// The record that the target now holds; `None` if it did not acknowledge.
        record: Option<Record>,
    },
    /// [`Effect::Evict`] has completed and deleted `keys` keys.
    Evicted { keys: u64 },
    /// Every coordinator has applied [`Effect::Fence`], and all writes accepted before the fence are stored.
    Fenced {
        /// The epoch.
        epoch: u64,
    },
    /// An operator requests anti-entropy for all of this node's slots, with all of their replicas.
    Repair,
    /// An operator requests anti-entropy for these slots, run by all of their replicas.
    RepairEverywhere(SlotSet),
}

/// An action for the shell to perform.
#[derive(Debug)]
pub enum Effect {
    /// Send a message. Without a link it is dropped, and the sender times out or sends it again.
    Send {
        to: NodeId,
        /// The encoded [`Message`](crate::message::Message).
        bytes: Vec<u8>,
    },
    /// Run a storage operation on a thread that may block. Completes with [`Input::Done`].
    Job(Job),
    /// Have a coordinator [replay](crate::coordinator::Coordinator::replay) the record of the hinted key.
    /// Completes with [`Input::Replayed`].
    Replay { target: NodeId, hint: Hint },
    /// Have a coordinator [close](crate::coordinator::Coordinator::close) a key whose collection has expired.
    Close { db: u8, key: Vec<u8> },
    /// Have a coordinator [evict](crate::coordinator::Coordinator::evict) these keys. Completes with
    /// [`Input::Evicted`].
    Evict(Vec<Sample>),
    /// Notify every coordinator that the failure detector considers the peer up or down.
    Judged {
        peer: NodeId,
        /// Why the peer is down; `None` if it is up.
        down: Option<Cause>,
    },
    /// Notify every coordinator whether the peer has free disk space.
    Room { peer: NodeId, has_room: bool },
    /// Notify every coordinator of the targets for which `holder`, possibly this node, now holds hints.
    Kept { keeper: NodeId, kept_for: KeptFor },
    /// Connect to a node that is not yet in any topology document. Emitted repeatedly.
    Dial {
        node: NodeId,
        /// The node's peer address.
        addr: Endpoint,
    },
    /// The node has joined a cluster: install its topology document.
    Join {
        topology: Box<Topology>,
        /// Set if the cluster knows this node as a member with data that this disk lacks: the incarnation
        /// under which it reclaims that identity.
        lost_as: Option<u64>,
    },
    /// Exit with this message: the problem needs an operator.
    GiveUp(String),
    /// Have every coordinator [reject](crate::coordinator::Coordinator::fence) requests from earlier epochs.
    /// Completes with [`Input::Fenced`] once all of them do and the writes accepted earlier are stored.
    Fence {
        /// The epoch.
        epoch: u64,
        /// Fence even if a peer may still send requests from an earlier epoch.
        is_forced: bool,
    },
    /// The owners have chosen this plan by Paxos: write it to the topology document.
    Decided(Box<Plan>),
    /// Mark this member as expired in the topology document.
    Lapse(Vote),
    /// Invalidate client-side cache entries for these changes.
    Changed(Heard),
    /// Log this event.
    News(News),
}

/// An event to report to the operator.
#[derive(Debug)]
pub enum News {
    /// A storage operation failed.
    Failed {
        /// The operation, worded to follow "cannot".
        what: &'static str,
        error: StorageError,
    },
    /// A peer sent a malformed message.
    Refused {
        peer: NodeId,
        /// The protocol that the message belongs to.
        what: &'static str,
    },
    /// Bootstrap is still waiting, for this reason.
    NotFormed(String),
    /// Paxos failed to choose the next ring plan and will be retried. Lists the voters that did not reply,
    /// and those that rejected the proposal with their reasons.
    Undecided(Standing),
    /// A file failed its checksum; salvage is starting.
    Damaged,
    /// Salvage has completed or failed.
    Mended {
        /// Number of slots that may have lost rows.
        lost: Result<usize, StorageError>,
        /// Whether those slots have other replicas.
        has_replicas: bool,
    },
    /// The result of comparing this node's wall clock with its peers'. Repeated while the clock is wrong.
    Clock(Judgement),
    /// A peer's clock skew has exceeded the limit or returned within it. Reported only while this node's own
    /// clock is correct.
    PeerClock {
        /// The peer and its skew.
        skew: Skew,
        /// Whether the skew exceeds the limit.
        is_astray: bool,
    },
    /// The given peer has been down for longer than the hint window, so no more hints are stored for it.
    HintsClosed(NodeId),
    /// An anti-entropy session has ended.
    Exchanged {
        peer: NodeId,
        moved: Moved,
        /// Why the session was aborted, if it was.
        trouble: Option<Trouble>,
    },
    /// These nodes now block tombstone GC.
    PurgingHeldUp(Vec<NodeId>),
}

/// A snapshot of the control plane's state.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The reason that bootstrap is waiting; empty once the cluster exists.
    pub awaited: String,
    /// The result of the last clock comparison.
    pub clock: Judgement,
    /// The skew of each peer's wall clock at that comparison.
    pub skews: Vec<Skew>,
    /// The gossip state of the other members after the last round, sorted by id.
    pub peers: Vec<PeerView>,
    /// How long this node has observed each down member to be down.
    pub away: BTreeMap<NodeId, Duration>,
    /// Hint replay status for each target.
    pub hints: Vec<TargetStatus>,
    pub repair: RepairStatus,
    pub purge: PurgeStatus,
    pub sweep: SweepStatus,
    pub eviction: EvictionStatus,
    /// This node's progress in the ring transition.
    pub progress: Progress,
    /// The obstacle, if any, that keeps the ring from reaching its desired layout.
    pub obstacle: Option<Obstacle>,
}

impl Status {
    /// The gossip state of `peer`.
    pub fn peer(&self, peer: NodeId) -> Option<&PeerView> {
        let place = self.peers.binary_search_by_key(&peer, |view| view.id).ok()?;
        self.peers.get(place)
    }
}
