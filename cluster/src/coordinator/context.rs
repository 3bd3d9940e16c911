//! What operations see of their coordinator: its settings, its peers, its clock, timers and counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gyre_storage::{Hlc, KeyRef, Record, Slot, Version};
use hashbrown::HashTable;

use super::peers::Peers;
use super::replicas::Replicas;
use super::shell::{OpId, Shell, Ticket, Wanted};
use super::statistics::Statistics;
use super::timers::Timers;
use super::transaction::{Housekeeping, TransactionTable};
use crate::actor::Actor;
use crate::clock::HybridClock;
use crate::gossip::StoreState;
use crate::latency::Latency;
use crate::level::Consistency;
use crate::level::{Level, Quorum};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::ring::Ring;
use crate::time::{MonoMicros, Now};

/// The settings of a coordinator.
#[derive(Clone, Debug)]
pub struct CoordinatorConfig {
    /// This node.
    pub node: NodeId,
    /// Which worker of the node this coordinator belongs to.
    pub worker: u16,
    /// Differs after every start, so that a receipt of an earlier process matches no ledger entry. The default is `actor`, which
    /// suffices if that is new after every start.
    pub process: u64,
    /// The actor of this node's counter and sibling cells. It must be new after every start that may have lost rows (an
    /// unclean stop without `appendfsync always`, a lost disk): two rows of one actor, of which the newer knows less,
    /// lose increments and siblings. Not 0, which is [`gyre_storage::siblings::PLAIN`].
    pub actor: Actor,
    /// Under which name this node pushes elements into lists: all of its workers share it. It is new after every start, and after every change
    /// that may be stored elsewhere but not here: a [floor](gyre_storage::Elements::floor_above) says that all was seen that has this name.
    pub pusher: Arc<AtomicU64>,
    /// How often the set of live peers has changed. All workers of a node share it.
    pub liveness_changes: Arc<AtomicU64>,
    /// The node's unfinished transactions: all of its workers share them.
    pub transactions: Arc<TransactionTable>,
    /// How long a read, a write, a read-modify-write, or reading the clocks for a FLUSHDB may take.
    pub timeout: Duration,
    /// How long a link on which nothing moves though something is due is waited for. New operations pass a peer over after
    /// three eighths of it if another one answers.
    pub stall_timeout: Duration,
    /// How long each page of a scan may take, and each node to store the horizon of a FLUSHDB.
    pub scan_timeout: Duration,
    /// How many operations may be unfinished at a time; more are refused. At most 8,388,608.
    pub operations_max: usize,
    /// How many finished writes may wait for their last acknowledgements, to be counted for WAIT and to leave hints for
    /// the replicas that stay silent. A write over it does not wait: those that have not answered by then get a hint.
    pub lingering_max: usize,
    /// Records of more bytes are compared for a while before they are fetched. Not of strings that are left empty.
    pub large_bytes: usize,
}

impl CoordinatorConfig {
    /// The default settings of `node` with counter cells of `actor`.
    #[must_use]
    pub fn new(node: NodeId, actor: u64) -> CoordinatorConfig {
        CoordinatorConfig {
            node,
            worker: 0,
            process: actor,
            actor: Actor::new(actor),
            pusher: Arc::new(AtomicU64::new(actor)),
            liveness_changes: Arc::default(),
            transactions: Arc::default(),
            timeout: Duration::from_secs(2),
            stall_timeout: Duration::from_millis(800),
            scan_timeout: Duration::from_secs(10),
            operations_max: 65_536,
            lingering_max: 65_536,
            large_bytes: 64 << 10,
        }
    }
}

/// Everything of the coordinator but its operations.
pub(crate) struct Environment {
    pub(crate) config: CoordinatorConfig,
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) ring: Arc<Ring>,
    /// Since which epoch requests have gone by that ring.
    pub(crate) epoch: u64,
    /// What peers ask by an earlier epoch is rejected.
    pub(crate) fence: u64,
    /// By which peers may still ask, until a fence stands ([`super::fence`]).
    pub(crate) former_ring: Option<Arc<Ring>>,
    /// How it is with this node's store. If that has failed it holds nothing that counts, and others stand in for it.
    pub(crate) store: StoreState,
    pub(crate) peers: Peers,
    pub(crate) latency: Latency,
    pub(crate) timers: Timers,
    pub(crate) statistics: Statistics,
    pub(crate) housekeeping: Housekeeping,
    /// The last read-modify-write that waits for the lock of a key, by the key's hash: others may [join](super::modify) it.
    pub(crate) waiting: HashTable<(u64, OpId)>,
    /// Operations that have ended with one they had joined, to be told.
    pub(crate) ended: Vec<(OpId, Outcome)>,
}

/// Another replica is asked no earlier than this: turns take some time, too.
const SLOW_MICROS_MIN: u64 = 2_000;
/// And no later: what waits this long waits for a node that is stuck.
const SLOW_MICROS_MAX: u64 = 500_000;
/// When there are too few samples to tell.
const SLOW_MICROS_DEFAULT: u64 = 50_000;

impl Environment {
    pub(crate) fn new(config: CoordinatorConfig, clock: Arc<HybridClock>, ring: Arc<Ring>) -> Environment {
        let mut env = Environment {
            timers: Timers::new(config.timeout, config.scan_timeout),
            config,
            clock,
            ring,
            epoch: 0,
            fence: 0,
            former_ring: None,
            store: StoreState::Well,
            peers: Peers::default(),
            latency: Latency::default(),
            statistics: Statistics::default(),
            housekeeping: Housekeeping::default(),
            waiting: HashTable::new(),
            ended: Vec::new(),
        };
        env.update_live();
        env
    }

    /// Why nothing can be done now on `replicas`, of which a `quorum` must have a part in it, if so.
    pub(crate) fn refusal(&self, replicas: &Replicas, quorum: Quorum) -> Option<Failure> {
        if !self.clock.is_settled() {
            return Some(Failure::ClockUnsettled);
        }
        replicas.unavailable(quorum)
    }

    /// Whose changes of collections in `slot` this node makes: its name, and how far on the way around the ring it comes.
    pub(crate) fn pusher(&self, slot: Slot) -> u64 {
        let (here, replicas) = (self.config.node, self.ring.replicas(slot));
        let beyond = || Some(replicas.len() + self.ring.fallbacks(slot).position(|node| node == here)?);
        let rank = replicas.iter().position(|node| *node == here).or_else(beyond);
        let name = self.config.pusher.load(Ordering::Relaxed) ^ self.outage_salt(slot);
        gyre_collections::actor(name, rank.unwrap_or(usize::MAX))
    }

    /// Zero while a majority of the replicas of `slot` is alive, and otherwise a number that differs in every outage.
    ///
    /// Without that majority, a record comes from fallbacks or from a minority, and may lack earlier writes of this node.
    /// Under the same writer ID, an increment would overwrite their sum, and a trim watermark would remove their elements.
    fn outage_salt(&self, slot: Slot) -> u64 {
        if self.peers.is_complete {
            return 0;
        }
        let replicas = self.replicas_of(slot);
        if replicas.quorum(Consistency::Quorum).is_met_with(replicas.live_owners()) {
            return 0;
        }
        (self.config.liveness_changes.load(Ordering::Relaxed) + 1).wrapping_mul(0xbf58_476d_1ce4_e5b9)
    }

    /// Something that this node has pushed into a list may be stored elsewhere, but not here.
    pub(crate) fn rename_pusher(&self) {
        // Odd, so that all names come before one returns; far apart, so that none meets that of another node.
        self.config.pusher.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    }

    /// A version after every one this node has stamped or seen.
    pub(crate) fn stamp(&self, now: Now) -> Version {
        Version { hlc: self.clock.stamp_at(now), node: self.config.node.0 }
    }

    /// When something that begins now was asked for: before everything that is stamped for it. A clock that may not stamp yet names a time
    /// that is long past.
    pub(crate) fn asked_at(&self, now: Now) -> Hlc {
        if self.clock.is_settled() { self.stamp(now).hlc } else { self.clock.now() }
    }

    /// A version that stays ahead of what others stamp for about as long as `lead`: so long it takes to arrive. A clock that is too
    /// far ahead of the time already does not go further.
    pub(crate) fn stamp_ahead(&self, now: Now, lead: Duration) -> Version {
        let lead_ms = u64::try_from(lead.as_millis()).unwrap_or(u64::MAX).saturating_add(1);
        if self.clock.ahead_ms(now.wall).saturating_add(lead_ms) <= self.clock.drift_ms_max() / 4 {
            self.clock.raise_to(Hlc::from_millis(self.clock.now().millis() + lead_ms));
        }
        self.stamp(now)
    }

    /// See [`HybridClock::stamp_after`].
    pub(crate) fn stamp_after(&self, now: Now, seen: Version) -> Version {
        self.clock.stamp_after(now, self.config.node.0, seen)
    }
}

/// What an operation is given with every input.
pub(crate) struct Context<'a> {
    pub(crate) env: &'a mut Environment,
    pub(crate) shell: &'a mut dyn Shell,
    pub(crate) now: Now,
    pub(crate) op: OpId,
    /// Its key, if it has one.
    pub(crate) key: KeyRef<'a>,
    /// When its time is up: may be changed, by beginning one of the [`Timers`].
    pub(crate) deadline: MonoMicros,
}

impl<'a> Context<'a> {
    pub(crate) fn new(
        env: &'a mut Environment,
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

    /// Reads the key in this node's store, for a read at `level`. `None`: the record will come as a response.
    pub(crate) fn read_here(&mut self, round: u8, wanted: Wanted, level: impl Into<Level>) -> Option<Record> {
        let request = self.op.request(round);
        let ticket = match wanted {
            Wanted::Record => Ticket::Op(request),
            Wanted::Versions => Ticket::Versions(request),
        };
        self.env.read_committed(self.shell, self.now.mono, ticket, self.key, level.into())
    }

    /// Sends a request to a peer. `false` if that cannot be.
    pub(crate) fn send(&mut self, node: NodeId, message: &Message<'_>) -> bool {
        self.env.is_alive(node) && self.shell.send(node, message)
    }

    /// The operation is [told](super::operation::Operation::on_slow) when a few milliseconds have passed.
    pub(crate) fn poll_soon(&mut self) {
        self.env.timers.polls.push_back((self.now.mono, self.op));
    }

    /// After the usual time of an answer the operation is told that it is [slow](super::operation::Operation::on_slow).
    pub(crate) fn watch_for_slowness(&mut self) {
        let micros = self.env.latency.p99().unwrap_or(SLOW_MICROS_DEFAULT);
        let delay = Duration::from_micros(micros.clamp(SLOW_MICROS_MIN, SLOW_MICROS_MAX));
        self.env.timers.slow.push_back((self.now.mono + delay, self.op));
    }
}
