//! What goes into the control plane, and what comes out.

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

/// What is known when the process starts, and stays so.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub node: NodeId,
    /// The actor of this process's counter cells: another after each start.
    pub actor: Actor,
    /// Random bits, which pick peers.
    pub random: u64,
    /// How long a coordinator waits for replicas.
    pub request_timeout: Duration,
    /// Where the configured seeds are.
    pub seeds: Vec<Endpoint>,
    /// What a node begins with that belongs to no cluster yet.
    pub forming: Option<FormingOptions>,
}

/// What an operator may change while the process runs.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub gossip: GossipSettings,
    /// How old a deletion must be before its record may go, and how long a member must be away before its data lapses. Neither
    /// happens where that is more than the time since 1970.
    pub grace: Duration,
    /// How long a node may be down before no more hints are kept for it; at most half of `grace` counts.
    pub hint_window: Duration,
    /// Keys a second that are handed over for hints.
    pub hint_rate: u32,
    /// How often replicas are compared; zero is only where rows are known to be missing.
    pub repair_interval: Duration,
    /// Records a second that repair sends and takes in.
    pub repair_rate: u32,
    /// The same while the ring changes.
    pub fill_rate: u32,
    /// An owner that is away for longer is replaced by the others; never, if that is zero.
    pub replace_after: Duration,
    /// How often expired rows are swept.
    pub sweep_interval: Duration,
    /// How old a copy may be that a client keeps ([`crate::tracking`]).
    pub staleness: Duration,
    /// How much the keys may weigh.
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

/// How things stand where the control plane cannot look: told with every input.
#[derive(Clone, Copy, Debug)]
pub struct Here {
    pub now: Now,
    /// What the wall clock shows, in microseconds since the Unix epoch.
    pub wall_us: u64,
    pub settings: Settings,
    /// Which start of the node this process is. It may rise ([`crate::starts`]).
    pub incarnation: u64,
    /// How many clients are connected.
    pub clients: u64,
    /// Whether clients keep copies of what they read.
    pub are_keys_tracked: bool,
    /// Whether every worker has a link to each peer that any of them has one to.
    pub are_workers_linked: bool,
    /// Whether the process is about to end.
    pub is_stopping: bool,
}

/// Something that has happened.
#[derive(Debug)]
pub enum Input {
    /// Time has passed, or something has changed that [`Here`] or the store tell.
    Tick,
    /// Something has become of a seed.
    Seed {
        /// Its place in the settings.
        seed: usize,
        news: SeedNews,
    },
    /// There is a link to this peer, or no longer.
    Linked { peer: NodeId, is_linked: bool },
    /// A peer has told its clock, in the answer to a [`Message::Ping`](crate::message::Message::Ping).
    Clock {
        peer: NodeId,
        /// When it was asked: the number of the question.
        asked_at: MonoMicros,
        reading: ClockReading,
        /// The stamp of its message.
        hlc: Hlc,
    },
    /// The cluster has formed, or its document has changed.
    Topology {
        topology: Box<Topology>,
        /// Who keeps what by it, or is to ([`Rings::keepers`](crate::topology::Rings)).
        ring: Arc<Ring>,
    },
    /// A message has arrived.
    Message {
        from: NodeId,
        /// The encoded [`Message`](crate::message::Message).
        bytes: Vec<u8>,
    },
    /// A job is done.
    Done {
        done: Done,
        /// How long it took, without waiting for a thread.
        took: Duration,
    },
    /// The record of a hint's key was handed over; `None`: the target has not acknowledged it.
    Replayed {
        target: NodeId,
        hint: Hint,
        /// What it has now.
        record: Option<Record>,
    },
    /// [`Effect::Evict`] is done, and so many keys are gone.
    Evicted { keys: u64 },
    /// Every coordinator has done what [`Effect::Fence`] asked for, and what they had taken before is stored.
    Fenced {
        /// The epoch.
        epoch: u64,
    },
    /// An operator wants all that this node keeps compared soon, with all who keep the same.
    Repair,
    /// The same of these slots, by all of their replicas.
    RepairEverywhere(SlotSet),
}

/// What the shell shall do.
#[derive(Debug)]
pub enum Effect {
    /// Send this message. Without a link it is dropped; it will be missed in time, or said again.
    Send {
        to: NodeId,
        /// The encoded [`Message`](crate::message::Message).
        bytes: Vec<u8>,
    },
    /// Do this with the store, where it may wait for the disk; answered by [`Input::Done`].
    Job(Job),
    /// Have a coordinator [hand over](crate::coordinator::Coordinator::replay) the record of the hint's key; answered by
    /// [`Input::Replayed`].
    Replay { target: NodeId, hint: Hint },
    /// Have a coordinator [close](crate::coordinator::Coordinator::close) a key whose collection has expired.
    Close { db: u8, key: Vec<u8> },
    /// Have a coordinator [evict](crate::coordinator::Coordinator::evict) these keys; answered by [`Input::Evicted`].
    Evict(Vec<Sample>),
    /// For every coordinator: the peer counts as up, or as down for this cause.
    Judged {
        peer: NodeId,
        /// Why it is down, if it is.
        down: Option<Cause>,
    },
    /// For every coordinator: the peer's disk is full, or no longer.
    Room { peer: NodeId, has_room: bool },
    /// For every coordinator: `keeper`, which may be this node, keeps hints for those from now on.
    Kept { keeper: NodeId, kept_for: KeptFor },
    /// See to it that there is a link to this node, which no document names yet. Said again and again.
    Dial {
        node: NodeId,
        /// Where it can be dialled.
        addr: Endpoint,
    },
    /// The node belongs to this cluster from now on: put its document into force.
    Join {
        topology: Box<Topology>,
        /// The node's seat is that of a member with data, which this disk does not hold: as which incarnation it takes it.
        lost_as: Option<u64>,
    },
    /// End the process: only an operator can mend this.
    GiveUp(String),
    /// Have every coordinator [refuse](crate::coordinator::Coordinator::fence) what is asked by an epoch before this one. If all
    /// of them do, and what they had taken before is stored, answered by [`Input::Fenced`].
    Fence {
        /// The epoch.
        epoch: u64,
        /// Also if some peer may still ask so.
        is_forced: bool,
    },
    /// The owners have decided this plan: the topology document is to have it.
    Decided(Box<Plan>),
    /// The topology document is to say that this member's data has lapsed.
    Lapse(Vote),
    /// For clients that keep copies: what was heard of changes.
    Changed(Heard),
    /// For the log.
    News(News),
}

/// What an operator may want to know.
#[derive(Debug)]
pub enum News {
    /// Something could not be done with the store.
    Failed {
        /// What, after "cannot".
        what: &'static str,
        error: StorageError,
    },
    /// A peer's message is damaged.
    Refused {
        peer: NodeId,
        /// What it was about.
        what: &'static str,
    },
    /// What the formation of the cluster waits for.
    NotFormed(String),
    /// The owners could not decide how the ring goes on: who is silent, and who has refused why. It is tried again.
    Undecided(Standing),
    /// A file does not match its checksums: it is mended.
    Damaged,
    /// That has ended, or failed.
    Mended {
        /// Of how many slots rows may be lost.
        lost: Result<usize, StorageError>,
        /// Whether other nodes keep them.
        has_replicas: bool,
    },
    /// How this node's wall clock stands to those of the others; said again while it is wrong.
    Clock(Judgement),
    /// A peer's wall clock is far from this node's, which is right; or no longer.
    PeerClock {
        /// The peer, and how far.
        skew: Skew,
        /// Whether it is far.
        is_astray: bool,
    },
    /// No more hints are kept for this node: it is down for longer than the window.
    HintsClosed(NodeId),
    /// An exchange has ended.
    Exchanged {
        peer: NodeId,
        moved: Moved,
        /// Why before its end, if so.
        trouble: Option<Trouble>,
    },
    /// These nodes hold the purging of deletions up from now on.
    PurgingHeldUp(Vec<NodeId>),
}

/// How everything stands.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// What the formation of the cluster waits for; empty once there is one.
    pub awaited: String,
    /// What came of the last comparison of clocks.
    pub clock: Judgement,
    /// How far the peers' wall clocks are from this node's, as of then.
    pub skews: Vec<Skew>,
    /// What gossip knows of the other members, ascending by id, as of its last round.
    pub peers: Vec<PeerView>,
    /// How long members have been down, as far as this node has seen.
    pub away: BTreeMap<NodeId, Duration>,
    /// The replay of hints, by target.
    pub hints: Vec<TargetStatus>,
    pub repair: RepairStatus,
    pub purge: PurgeStatus,
    pub sweep: SweepStatus,
    pub eviction: EvictionStatus,
    /// What this node has done for a change of the ring.
    pub progress: Progress,
    /// What the ring waits for to be as it is wanted.
    pub obstacle: Option<Obstacle>,
}

impl Status {
    /// What gossip knows of `peer`.
    pub fn peer(&self, peer: NodeId) -> Option<&PeerView> {
        let place = self.peers.binary_search_by_key(&peer, |view| view.id).ok()?;
        self.peers.get(place)
    }
}
