//! Anti-entropy with Merkle trees (DeCandia et al. 2007, section 4.7): the replicas of a slot converge
//! without any client reads or writes.
//!
//! Every pair of nodes that share slots compares them once per [`interval`](RepairConfig::interval), and
//! promptly for slots that are [marked for repair](gyre_storage::Store::marked_slots) because a hint could
//! not be kept. The nodes compare digests of ranges of ring positions, which the store maintains, then the
//! keys of the ranges that differ, and finally send the differing rows in both directions. For a large
//! collection they compare digests of buckets of elements, and send only the buckets that differ.
//!
//! Unlike in Dynamo, the digest of a range is a sum of strong hashes, not a hash of hashes. Any range can
//! therefore be compared, whatever the shape and depth of either tree, and trees need not be exchanged node
//! by node. A sum does not resist keys chosen so that their hashes cancel, but an attacker able to write such
//! keys could also delete them.
//!
//! A hash of both node ids selects the *initiator* of each pair. The other node [serves](serve) individual
//! steps statelessly. A pair thus runs one session at a time, and the initiator's state is bounded by the
//! ranges of one descent and the records of one step. A [session](exchange) processes the slots in portions.
//! A completed portion stays verified if a later one fails, and across restarts ([`Verified`]). One token
//! bucket per node limits both initiated and served steps.
//!
//! Marked slots that this node does not replicate are [handled separately](stray): it was the fallback for
//! all of their replicas.
//!
//! This is a state machine. The shell calls [`step`](Repair::step) periodically (see [`wait`](Repair::wait)),
//! passes in messages and results, and performs the effects.

mod compare;
mod exchange;
mod message;
mod pace;
mod pair;
mod replica;
mod schedule;
mod serve;
mod status;
mod stray;
#[cfg(test)]
mod tests;
mod transfer;
mod turns;
mod verified;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hlc, Slot, SlotSet};

pub use exchange::{Moved, Trouble};
pub use message::{Refusal, RepairMessage};
pub use replica::ReplicaStore;
pub use status::{PairState, PairStatus, RepairStatus, Totals};
pub use verified::{Verified, VerifiedSlot};
pub use work::{Answer, Entry, KeyEntry, LargeKey, PageEnd, Split, Want, WantElements, Work};

use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;
use crate::wire::Malformed;
use pace::Pace;
use pair::{Pair, drives};
use serve::Served;
use stray::Stray;

/// Default interval between the anti-entropy sessions of a pair of nodes.
pub const INTERVAL_DEFAULT: Duration = Duration::from_secs(600);
/// Default number of records per second that a node sends and receives for anti-entropy; equal to the hint
/// replay rate.
pub const RATE_DEFAULT: u32 = 2_000;
/// Interval between reads of the repair marks.
const MARKS_EVERY: Duration = Duration::from_secs(5);
/// Minimum interval between periodic saves of the verified times.
const SAVE_EVERY: Duration = Duration::from_secs(10);

/// The settings of anti-entropy.
#[derive(Clone, Copy, Debug)]
pub struct RepairConfig {
    /// This node.
    pub node: NodeId,
    /// The id of this process. It changes on every restart.
    pub session: u64,
    /// The actor id for this node's counter cells.
    pub actor: u64,
    /// Interval between the sessions of a pair. If zero, sessions run only on request and for slots marked
    /// for repair.
    pub interval: Duration,
    /// Records per second; at least 1.
    pub rate: u32,
}

impl RepairConfig {
    /// The default settings.
    pub fn new(node: NodeId, session: u64, actor: u64) -> RepairConfig {
        RepairConfig { node, session, actor, interval: INTERVAL_DEFAULT, rate: RATE_DEFAULT }
    }
}

/// Matches the result of a step to its request. Opaque to the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkId(Asker);

/// The origin of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asker {
    Exchange {
        peer: NodeId,
        id: u64,
    },
    /// The handoff of orphaned rows.
    Stray {
        id: u64,
    },
    Peer {
        peer: NodeId,
        id: u64,
        clock: Hlc,
    },
}

/// An action for the shell to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a message without waiting for a reply.
    Send {
        to: NodeId,
        /// The encoded [`RepairMessage`].
        bytes: Vec<u8>,
    },
    /// Run this step against the local store, on a thread that may block ([`Work::run`]). Pass the result to
    /// [`Repair::worked`].
    Work {
        /// Identifies the result.
        ticket: WorkId,
        work: Work,
    },
    /// Read the slots that are marked for repair. Pass the result to [`Repair::marked`].
    ReadMarks,
    /// Clear these marks ([`Store::clear_marks`](gyre_storage::Store::clear_marks)). No result is expected.
    ClearMarks(Vec<(Slot, Hlc)>),
    /// Delete these records, which were held for other nodes
    /// ([`Store::forget`](gyre_storage::Store::forget)). No result is expected.
    Forget(Vec<Entry>),
    /// Persist these verified times, together with every row committed earlier. Pass the result to
    /// [`Repair::saved`].
    Save(Vec<u8>),
    /// Log that a session has ended.
    Ended {
        peer: NodeId,
        moved: Moved,
        /// Why the session was aborted, if it was.
        trouble: Option<Trouble>,
    },
}

/// A slot marked for repair.
#[derive(Clone, Copy, Debug)]
struct Mark {
    /// The stored value of the mark.
    clock: Hlc,
    /// When this value was first read, by the hybrid logical and the monotonic clock. The rows that caused
    /// the mark were stored earlier.
    seen: Hlc,
    seen_at: MonoMicros,
}

/// The anti-entropy state machine of one node. See the [module](self).
#[derive(Debug)]
pub struct Repair {
    config: RepairConfig,
    ring: Arc<Ring>,
    /// The slots this node is a replica of.
    own: SlotSet,
    pairs: BTreeMap<NodeId, Pair>,
    /// Live peers, whether or not they share slots with this node.
    up: BTreeSet<NodeId>,
    /// Expired members ([`crate::topology::Lapse`]). They will rejoin empty, so no handoff waits for them.
    lapsed: BTreeSet<NodeId>,
    verified: Verified,
    /// The verified times last persisted, and those being persisted.
    durable: Arc<Verified>,
    saving: Option<Verified>,
    is_changed: bool,
    save_at: MonoMicros,
    pace: Pace,
    /// Whether any work is waiting for the rate limiter.
    is_slowed: bool,
    last_id: u64,
    served: Served,
    stray: Option<Stray>,
    stray_paused_until: MonoMicros,
    marks: BTreeMap<Slot, Mark>,
    marks_at: MonoMicros,
    is_reading_marks: bool,
    totals: Totals,
}

impl Repair {
    /// Creates the state machine from the persisted `verified` times. Every node is considered down until
    /// [`peer_up`](Repair::peer_up).
    pub fn new(config: RepairConfig, ring: Arc<Ring>, verified: Verified, now: MonoMicros) -> Repair {
        let mut repair = Repair {
            config,
            ring: Arc::new(Ring::empty()),
            own: SlotSet::default(),
            pairs: BTreeMap::new(),
            up: BTreeSet::new(),
            lapsed: BTreeSet::new(),
            durable: Arc::new(verified.clone()),
            verified,
            saving: None,
            is_changed: false,
            save_at: now,
            pace: Pace::new(config.rate, now),
            is_slowed: false,
            last_id: 0,
            served: Served::default(),
            stray: None,
            stray_paused_until: now,
            marks: BTreeMap::new(),
            marks_at: now,
            is_reading_marks: false,
            totals: Totals::default(),
        };
        repair.use_ring(now, ring);
        repair
    }

    /// Sets the ring. Aborts the sessions with peers whose shared slots have changed.
    pub fn set_ring(&mut self, now: MonoMicros, ring: Arc<Ring>, effects: &mut Vec<Effect>) {
        if Arc::ptr_eq(&ring, &self.ring) {
            return;
        }
        let before: Vec<(NodeId, SlotSet)> =
            self.pairs.iter().map(|(&peer, pair)| (peer, pair.shared.clone())).collect();
        self.use_ring(now, ring);
        for (peer, shared) in before {
            if self.pairs.get(&peer).is_none_or(|pair| pair.shared != shared) {
                self.end(now, peer, Some(Trouble::RingChanged), effects);
            }
        }
        self.pairs.retain(|_, pair| !pair.shared.is_empty());
        self.stray = None;
    }

    /// Sets the expired members, which the handoff of orphaned rows skips.
    pub fn set_lapsed(&mut self, lapsed: BTreeSet<NodeId>) {
        self.lapsed = lapsed;
    }

    fn use_ring(&mut self, now: MonoMicros, ring: Arc<Ring>) {
        let node = self.config.node;
        let mut shared: BTreeMap<NodeId, SlotSet> = BTreeMap::new();
        self.own = SlotSet::default();
        for slot in (0..gyre_storage::SLOTS).filter(|&slot| ring.is_replica(node, slot)) {
            self.own.insert(slot);
            for &other in ring.replicas(slot).iter().filter(|&&other| other != node) {
                shared.entry(other).or_default().insert(slot);
            }
        }
        for pair in self.pairs.values_mut() {
            pair.shared = SlotSet::default();
        }
        for (peer, slots) in shared {
            let pair = self.pairs.entry(peer).or_insert_with(|| Pair::new(drives(node, peer), peer, now));
            pair.is_up = self.up.contains(&peer);
            pair.wanted.keep(&slots);
            pair.shared = slots;
        }
        if !ring.members().is_empty() {
            self.verified.keep_replicas(&ring, node);
        }
        self.ring = ring;
    }

    /// Sets the session interval and the rate, in records per second.
    pub fn set_limits(&mut self, now: MonoMicros, interval: Duration, rate: u32) {
        self.pace.set_rate(rate);
        self.config.rate = rate;
        if interval != self.config.interval {
            self.config.interval = interval;
            self.pairs.values_mut().for_each(|pair| pair.due_at = pair.due_at.min(now + interval));
        }
    }

    /// Marks `peer` as up. Idempotent.
    pub fn peer_up(&mut self, peer: NodeId) {
        self.up.insert(peer);
        if let Some(pair) = self.pairs.get_mut(&peer) {
            pair.set_up();
        }
    }

    /// Marks `peer` as down. Idempotent.
    pub fn peer_down(&mut self, now: MonoMicros, peer: NodeId, effects: &mut Vec<Effect>) {
        if !self.up.remove(&peer) {
            return;
        }
        if let Some(pair) = self.pairs.get_mut(&peer) {
            pair.is_up = false;
        }
        self.served.forget(peer);
        if self.stray.as_ref().is_some_and(|stray| stray.needs(peer)) {
            self.end_stray(now);
        }
        self.end(now, peer, Some(Trouble::PeerLost), effects);
    }

    /// Schedules anti-entropy for `slots` with every peer that shares any of them. Returns the number of such
    /// peers.
    pub fn request(&mut self, slots: &SlotSet) -> usize {
        let mut count = 0;
        for pair in self.pairs.values_mut() {
            let mut wanted = slots.clone();
            wanted.keep(&pair.shared);
            count += usize::from(!wanted.is_empty());
            pair.want(&wanted);
        }
        count
    }

    /// Like [`request`](Repair::request), but between all pairs of live replicas of `slots`. Returns the
    /// number of those replicas, which may include this node.
    pub fn request_everywhere(&mut self, slots: &SlotSet, effects: &mut Vec<Effect>) -> usize {
        let mut replicas: BTreeSet<NodeId> = BTreeSet::new();
        slots.iter().for_each(|slot| replicas.extend(self.ring.replicas(slot)));
        replicas.retain(|&replica| self.is_up(replica));
        self.request(slots);
        let count = replicas.len();
        replicas.remove(&self.config.node);
        let message = RepairMessage::Compare { runs: slots.runs() };
        replicas.into_iter().for_each(|replica| self.send(replica, &message, effects));
        count
    }

    /// Total bytes of messages received since the start.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.totals.bytes_received
    }

    /// Handles a message from the peer `from`.
    ///
    /// # Errors
    /// Returns [`Malformed`], and changes nothing, if `bytes` do not decode.
    pub fn receive(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        from: NodeId,
        bytes: &[u8],
        effects: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        let message = RepairMessage::decode(bytes)?;
        self.totals.bytes_received += bytes.len() as u64;
        match message {
            RepairMessage::Request { id, work } => self.asked(now, clock, from, id, work, effects),
            RepairMessage::Answer { id, session, clock: theirs, answer } => {
                self.answered(now, clock, from, id, Ok((session, theirs, answer)), effects);
            }
            RepairMessage::Refused { id, reason } => {
                self.answered(now, clock, from, id, Err(reason), effects);
            }
            RepairMessage::Verified { session, clock, runs } => {
                let Some(pair) = self.pairs.get_mut(&from) else { return Ok(()) };
                let is_shared = runs.iter().all(|&run| pair.shared.contains_run(run));
                if session == self.config.session && is_shared {
                    pair.wanted.subtract(&SlotSet::of(&runs));
                    pair.verified_at = Some(now);
                    self.verified.note(from, &runs, clock);
                    self.is_changed = true;
                    if pair.wanted.is_empty() {
                        // All requested slots are done. Save at once, since the requester may be waiting.
                        self.save_at = now;
                    }
                }
            }
            RepairMessage::Compare { runs } => {
                if self.ring.contains(from) {
                    self.request(&SlotSet::of(&runs));
                }
            }
            RepairMessage::Wanted { runs } => {
                if let Some(pair) = self.pairs.get_mut(&from) {
                    let mut wanted = SlotSet::of(&runs);
                    wanted.keep(&pair.shared);
                    pair.want(&wanted);
                }
            }
        }
        self.go_on(now, clock, effects);
        Ok(())
    }

    /// Handles the result of a local step; `None` if the store failed.
    pub fn worked(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        ticket: WorkId,
        answer: Option<Answer>,
        effects: &mut Vec<Effect>,
    ) {
        match ticket.0 {
            Asker::Exchange { peer, id } => self.worked_for_exchange(now, clock, peer, id, answer, effects),
            Asker::Stray { id } => self.worked_for_stray(now, id, answer, effects),
            Asker::Peer { peer, id, clock } => self.worked_for_peer(peer, id, clock, answer, effects),
        }
        self.go_on(now, clock, effects);
    }

    /// Handles the result of [`Effect::ReadMarks`]; `None` if the store failed.
    pub fn marked(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        marks: Option<Vec<(Slot, Hlc)>>,
        effects: &mut Vec<Effect>,
    ) {
        self.is_reading_marks = false;
        let Some(marks) = marks else { return };
        let known = std::mem::take(&mut self.marks);
        let mark = |(slot, value): (Slot, Hlc)| {
            let same = known.get(&slot).filter(|mark| mark.clock == value).copied();
            (slot, same.unwrap_or(Mark { clock: value, seen: clock, seen_at: now }))
        };
        self.marks = marks.into_iter().map(mark).collect();
        self.want_marked(effects);
    }

    /// Handles the result of [`Effect::Save`].
    pub fn saved(&mut self, is_saved: bool) {
        let Some(saved) = self.saving.take() else { return };
        if is_saved {
            self.durable = Arc::new(saved);
        } else {
            self.is_changed = true;
        }
    }

    /// The last persisted verified times. They remain valid if this node or its peers crash.
    pub fn verified(&self) -> &Arc<Verified> {
        &self.durable
    }

    fn send(&mut self, to: NodeId, message: &RepairMessage, effects: &mut Vec<Effect>) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.totals.bytes_sent += bytes.len() as u64;
        effects.push(Effect::Send { to, bytes });
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}
