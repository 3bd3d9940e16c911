//! Anti-entropy with Merkle trees (DeCandia et al. 2007, section 4.7): the replicas of a slot converge
//! without any client reads or writes.
//!
//! Any two nodes that share slots form a *pair*, and compare those slots in a *session*, once per
//! [`interval`](RepairConfig::interval). A slot is compared sooner if it is [marked for
//! repair](gyre_storage::Store::repair_marks), which happens when a hint for one of its keys had to be
//! dropped. The store maintains a digest of the keys in each range of ring positions. The nodes compare these
//! digests, then the keys of the ranges that differ, and finally send the differing rows in both directions.
//! The elements of a large collection are grouped into *buckets*: the nodes compare a digest of each bucket,
//! and send only the buckets that differ.
//!
//! Sessions are *incremental*: where both nodes still know which rows they have written since the slots were last
//! compared, the digests cover only those rows (`scope`). The Merkle trees of all rows serve the first comparison,
//! the comparison after a long outage, and the [full](RepairMode::Full) passes.
//!
//! Unlike in Dynamo, the digest of a range is the sum of the hashes of its keys, not a hash of the digests of
//! its subranges. Any range can therefore be compared, whatever the shape and depth of either tree, and the
//! replicas need not exchange their trees level by level. An attacker could hide a difference between
//! replicas by crafting keys whose hashes cancel out in the sum. That is acceptable, because anyone who can
//! write keys can do more harm by simply deleting data.
//!
//! A hash of both node IDs selects one node of each pair as the *initiator*. Only the initiator starts
//! sessions, so a pair runs one session at a time. A session consists of *steps*: single operations on the
//! store of either node ([`RepairWork`]), such as computing digests or merging records. The other node
//! serves each step that the initiator requests, and keeps no state between steps. The initiator
//! needs little memory: it traverses the tree depth first, so it holds only the records of one step, and the
//! ranges that it has yet to compare at each level of the current path. One token bucket per node limits the
//! rate of all steps: those of the sessions that the node initiates, and those that it serves for its peers.
//!
//! A session processes the slots in groups, each with a limited number of keys.
//! When a group is complete, its slots are *verified* as of the time at which the group started: both
//! nodes hold every row that either held at that time. That time is their *verified time*
//! ([`VerifiedTimes`]). Verified times remain valid if a later group fails, and are persisted across
//! restarts.
//!
//! A slot can also be marked for repair on a node that is not one of its replicas, because the node acted as
//! a fallback for one of those replicas. The rows that the node holds in that slot are *orphaned*, and the
//! node hands them off to the replicas.
//!
//! [`Repair`] is a pure state machine. The shell calls [`tick`](Repair::tick) periodically (see
//! [`next_tick_delay`](Repair::next_tick_delay)), passes in messages and the results of effects, and performs
//! the effects that the state machine emits.

mod block_order;
mod compare;
mod message;
mod orphan_handoff;
mod pair;
mod rate_limiter;
mod replica;
mod retransmit;
mod schedule;
mod scope;
mod serve;
mod session;
mod slot_group;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
mod verified;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::{Hlc, Slot, SlotSet};

pub use message::{RepairMessage, RepairRejection};
pub use replica::ReplicaStore;
pub use scope::{Comparison, ComparisonBounds, RepairMode};
pub use session::{RepairError, TransferStats};
pub use status::{PairState, PairStatus, RepairStatus, RepairTotals};
pub use verified::VerifiedTimes;
pub use work::{
    ElementsRequest, KeyEntry, KeyRecord, KeyRequest, LargeKey, PageEnd, RepairWork, Split, WorkOutput,
};

use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;
use crate::wire::Malformed;
use orphan_handoff::OrphanHandoff;
use pair::{Pair, is_initiator};
use rate_limiter::RateLimiter;
use retransmit::SentRequest;
use serve::ServeQueue;

/// Default interval between the anti-entropy sessions of a pair of nodes.
pub const REPAIR_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);
/// Default limit on the number of records per second that a node sends and receives for anti-entropy. Hinted
/// handoff has the same default rate.
pub const REPAIR_RATE_DEFAULT: u32 = 2_000;
/// How often the list of slots that are marked for repair is read from the store.
const MARKS_READ_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between periodic saves of the verified times.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// The settings of anti-entropy.
#[derive(Clone, Copy, Debug)]
pub struct RepairConfig {
    /// This node.
    pub node: NodeId,
    /// Identifies the current run of this node. It is not an OS PID, and changes on every restart.
    pub process_id: u64,
    /// The actor ID under which this process writes counter and sibling cells. The handoff of orphaned rows
    /// does not delete a record in which this process has written such a cell, because this process computes
    /// the cell's next row from its local copy.
    pub actor: u64,
    /// Interval between the sessions of a pair. If it is zero, sessions run only on request and for slots
    /// marked for repair.
    pub interval: Duration,
    /// The number of records per second that this node may send and receive in total; at least 1.
    pub rate: u32,
}

impl RepairConfig {
    /// The default settings.
    pub fn new(node: NodeId, process_id: u64, actor: u64) -> RepairConfig {
        RepairConfig { node, process_id, actor, interval: REPAIR_INTERVAL_DEFAULT, rate: REPAIR_RATE_DEFAULT }
    }
}

/// An ID by which the result of a step is matched to its request. The shell passes it back unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkId(Requester);

impl WorkId {
    /// The other node of the session.
    pub(crate) fn peer(self) -> Option<NodeId> {
        match self.0 {
            Requester::Session { peer, .. } | Requester::Peer { peer, .. } => Some(peer),
            Requester::OrphanHandoff { .. } => None,
        }
    }
}

/// On whose behalf a local step runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requester {
    /// A session that this node has initiated with `peer`.
    Session { peer: NodeId, id: u64 },
    /// The handoff of orphaned rows.
    OrphanHandoff { id: u64 },
    /// A request from `peer`. `clock` is this node's hybrid logical clock at the start of the step.
    Peer { peer: NodeId, id: u64, clock: Hlc },
}

/// An action for the shell to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum RepairEffect {
    /// Send a message without waiting for a reply.
    Send {
        to: NodeId,
        /// The encoded [`RepairMessage`].
        bytes: Vec<u8>,
    },
    /// Run this step against the local store, on a thread that may block ([`RepairWork::run`]). Pass the
    /// result to [`Repair::on_work_done`].
    Work {
        /// Must be passed back with the result.
        work_id: WorkId,
        work: RepairWork,
    },
    /// Read the slots that are marked for repair. Pass the result to [`Repair::on_repair_marks_loaded`].
    LoadRepairMarks,
    /// Clear these repair marks, each given as its slot and timestamp
    /// ([`Store::clear_repair_marks`](gyre_storage::Store::clear_repair_marks)). No result is expected.
    ClearMarks(Vec<(Slot, Hlc)>),
    /// Delete these records, which this node held as a fallback and has now handed off to their replicas
    /// ([`Store::delete_fallback_rows`](gyre_storage::Store::delete_fallback_rows)). No result is expected.
    DeleteRecords(Vec<KeyRecord>),
    /// Call [`Store::persist_comparisons`](gyre_storage::Store::persist_comparisons), and then persist the verified
    /// times. All rows that were committed earlier must become durable first. Otherwise a crash could lose those
    /// rows, while the persisted times still state that this node holds them. Pass the result to
    /// [`Repair::on_saved`].
    Save {
        /// The encoded [`VerifiedTimes`].
        verified_times: Vec<u8>,
        /// The store may discard its record of the changes before this time.
        oldest_needed: Hlc,
    },
    /// Log that a session has ended.
    SessionEnded {
        peer: NodeId,
        stats: TransferStats,
        /// Why the session was aborted, if it was.
        error: Option<RepairError>,
    },
}

/// What this node knows about the repair mark of one slot.
#[derive(Clone, Copy, Debug)]
struct RepairMark {
    /// The timestamp of the newest row that some replica has missed. It is stored with the mark.
    missed_hlc: Hlc,
    /// When this node first read the mark, with its current `missed_hlc`, from the store. `first_seen_hlc` is
    /// that time on the hybrid logical clock, and `first_seen_at` is the same time on the monotonic clock.
    /// The rows that caused the mark were stored before then, so any comparison of the slot that starts later
    /// covers them.
    first_seen_hlc: Hlc,
    first_seen_at: MonoMicros,
}

/// The anti-entropy state machine of one node. See the [module documentation](self).
#[derive(Debug)]
pub struct Repair {
    config: RepairConfig,
    ring: Arc<Ring>,
    /// The slots of which this node is a replica.
    own_slots: SlotSet,
    pairs: BTreeMap<NodeId, Pair>,
    /// Live peers, whether or not they share slots with this node.
    live_peers: BTreeSet<NodeId>,
    /// Members that have been down for longer than the tombstone grace period
    /// ([`crate::topology::MemberExpiry`]). They will discard their data before they rejoin, so the handoff
    /// of orphaned rows does not wait for them.
    expired_members: BTreeSet<NodeId>,
    /// The current verified times, which might not have been persisted yet.
    verified_times: VerifiedTimes,
    /// The verified times that were last persisted.
    durable_verified_times: Arc<VerifiedTimes>,
    /// The verified times that are being persisted, while a save is in flight.
    verified_times_being_saved: Option<VerifiedTimes>,
    needs_save: bool,
    next_save_at: MonoMicros,
    rate_limiter: RateLimiter,
    /// Whether any work is waiting for the rate limiter.
    is_throttled: bool,
    last_step_id: u64,
    /// The unanswered requests, by peer and step ID.
    sent_requests: BTreeMap<(NodeId, u64), SentRequest>,
    serve_queue: ServeQueue,
    orphan_handoff: Option<OrphanHandoff>,
    handoff_paused_until: MonoMicros,
    marks: BTreeMap<Slot, RepairMark>,
    next_marks_read_at: MonoMicros,
    is_loading_repair_marks: bool,
    totals: RepairTotals,
}

impl Repair {
    /// Creates the state machine from the persisted `verified_times`. Every peer is considered down until
    /// [`peer_up`](Repair::peer_up) is called for it.
    pub fn new(
        config: RepairConfig,
        ring: Arc<Ring>,
        verified_times: VerifiedTimes,
        now: MonoMicros,
    ) -> Repair {
        let mut repair = Repair {
            config,
            ring: Arc::new(Ring::empty()),
            own_slots: SlotSet::default(),
            pairs: BTreeMap::new(),
            live_peers: BTreeSet::new(),
            expired_members: BTreeSet::new(),
            durable_verified_times: Arc::new(verified_times.clone()),
            verified_times,
            verified_times_being_saved: None,
            needs_save: false,
            next_save_at: now,
            rate_limiter: RateLimiter::new(config.rate, now),
            is_throttled: false,
            // A peer must not mistake a new request for the retransmission of one from before a restart.
            last_step_id: config.process_id.rotate_left(32),
            sent_requests: BTreeMap::new(),
            serve_queue: ServeQueue::default(),
            orphan_handoff: None,
            handoff_paused_until: now,
            marks: BTreeMap::new(),
            next_marks_read_at: now,
            is_loading_repair_marks: false,
            totals: RepairTotals::default(),
        };
        repair.apply_ring(now, ring);
        repair
    }

    /// Sets the ring. If the slots that this node shares with a peer have changed, the session with that peer
    /// is aborted.
    pub fn set_ring(&mut self, now: MonoMicros, ring: Arc<Ring>, effects: &mut Vec<RepairEffect>) {
        if Arc::ptr_eq(&ring, &self.ring) {
            return;
        }
        let previous_shared_slots: Vec<(NodeId, SlotSet)> =
            self.pairs.iter().map(|(&peer, pair)| (peer, pair.shared_slots.clone())).collect();
        self.apply_ring(now, ring);
        for (peer, shared_slots) in previous_shared_slots {
            if self.pairs.get(&peer).is_none_or(|pair| pair.shared_slots != shared_slots) {
                self.end_session(now, peer, Some(RepairError::RingChanged), effects);
            }
        }
        self.pairs.retain(|_, pair| !pair.shared_slots.is_empty());
        self.orphan_handoff = None;
    }

    /// Sets the expired members, which the handoff of orphaned rows skips.
    pub fn set_expired_members(&mut self, expired_members: BTreeSet<NodeId>) {
        self.expired_members = expired_members;
    }

    fn apply_ring(&mut self, now: MonoMicros, ring: Arc<Ring>) {
        let node = self.config.node;
        let mut shared_slots_by_peer: BTreeMap<NodeId, SlotSet> = BTreeMap::new();
        self.own_slots = SlotSet::default();
        for range in ring.ranges().filter(|range| range.replicas.contains(&node)) {
            self.own_slots.insert_range(range.slots());
            for &peer in range.replicas.iter().filter(|&&peer| peer != node) {
                shared_slots_by_peer.entry(peer).or_default().insert_range(range.slots());
            }
        }
        for pair in self.pairs.values_mut() {
            pair.shared_slots = SlotSet::default();
        }
        for (peer, slots) in shared_slots_by_peer {
            let pair =
                self.pairs.entry(peer).or_insert_with(|| Pair::new(is_initiator(node, peer), peer, now));
            pair.is_peer_up = self.live_peers.contains(&peer);
            pair.requested_slots.intersect_with(&slots);
            pair.full_slots.intersect_with(&slots);
            pair.shared_slots = slots;
        }
        if !ring.members().is_empty() {
            self.verified_times.retain_shared_slots(&ring, node);
        }
        self.ring = ring;
    }

    /// Sets the interval between sessions, and the rate limit in records per second.
    pub fn set_limits(&mut self, now: MonoMicros, interval: Duration, rate: u32) {
        self.rate_limiter.set_rate(rate);
        self.config.rate = rate;
        if interval != self.config.interval {
            self.config.interval = interval;
            self.pairs
                .values_mut()
                .for_each(|pair| pair.session_due_at = pair.session_due_at.min(now + interval));
        }
    }

    /// Marks `peer` as up. Idempotent.
    pub fn peer_up(&mut self, peer: NodeId) {
        self.live_peers.insert(peer);
        if let Some(pair) = self.pairs.get_mut(&peer) {
            pair.mark_peer_up();
        }
    }

    /// Marks `peer` as down. Idempotent.
    pub fn peer_down(&mut self, now: MonoMicros, peer: NodeId, effects: &mut Vec<RepairEffect>) {
        if !self.live_peers.remove(&peer) {
            return;
        }
        if let Some(pair) = self.pairs.get_mut(&peer) {
            pair.is_peer_up = false;
        }
        self.serve_queue.drop_requests_of(peer);
        if self.orphan_handoff.as_ref().is_some_and(|orphan_handoff| orphan_handoff.involves(peer)) {
            self.abort_orphan_handoff(now);
        }
        self.end_session(now, peer, Some(RepairError::PeerLost), effects);
    }

    /// Schedules anti-entropy for `slots` with every peer that shares any of them. Returns the number of such
    /// peers.
    pub fn request_repair(&mut self, slots: &SlotSet, mode: RepairMode) -> usize {
        let mut peer_count = 0;
        for pair in self.pairs.values_mut() {
            let mut requested_slots = slots.clone();
            requested_slots.intersect_with(&pair.shared_slots);
            if !requested_slots.is_empty() {
                peer_count += 1;
                pair.request_slots(&requested_slots, mode);
            }
        }
        peer_count
    }

    /// Like [`request_repair`](Repair::request_repair), but also asks the other live replicas of `slots` to
    /// compare those slots with each other. Returns the number of live nodes that are replicas of any of
    /// `slots`, which may include this node.
    pub fn request_repair_on_all_replicas(
        &mut self,
        slots: &SlotSet,
        mode: RepairMode,
        effects: &mut Vec<RepairEffect>,
    ) -> usize {
        let mut replicas: BTreeSet<NodeId> = BTreeSet::new();
        slots.iter().for_each(|slot| replicas.extend(self.ring.replicas(slot)));
        replicas.retain(|&replica| self.is_up(replica));
        self.request_repair(slots, mode);
        let replica_count = replicas.len();
        replicas.remove(&self.config.node);
        let message = RepairMessage::RepairSlots { mode, slot_ranges: slots.ranges() };
        replicas.into_iter().for_each(|replica| self.send(replica, &message, effects));
        replica_count
    }

    /// Total size of the anti-entropy messages received since the process started, in bytes.
    #[must_use]
    pub fn bytes_received(&self) -> u64 {
        self.totals.bytes_received
    }

    /// Handles a message from the peer `from`.
    ///
    /// # Errors
    /// Returns [`Malformed`], and changes nothing, if `bytes` cannot be decoded.
    pub fn receive(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        from: NodeId,
        bytes: &[u8],
        effects: &mut Vec<RepairEffect>,
    ) -> Result<(), Malformed> {
        let message = RepairMessage::decode(bytes)?;
        self.totals.bytes_received += bytes.len() as u64;
        match message {
            RepairMessage::Request { id, work } => self.on_request(now, clock, from, id, work, effects),
            RepairMessage::Response { id, process_id, clock: peer_clock, output } => {
                self.on_response(now, clock, from, id, Ok((process_id, peer_clock, output)), effects);
            }
            RepairMessage::Rejected { id, reason } => {
                self.on_response(now, clock, from, id, Err(reason), effects);
            }
            RepairMessage::Verified { process_id, mode, clock, slot_ranges } => {
                let Some(pair) = self.pairs.get_mut(&from) else { return Ok(()) };
                let is_shared = slot_ranges.iter().all(|&run| pair.shared_slots.contains_range(run));
                if process_id == self.config.process_id && is_shared {
                    pair.on_verified(now, &SlotSet::from_ranges(&slot_ranges), mode);
                    self.verified_times.record(from, &slot_ranges, clock);
                    self.needs_save = true;
                    if pair.requested_slots.is_empty() {
                        // All requested slots are done. Save the verified times at once: an operator who
                        // requested the repair may be waiting for it, and a slot counts as verified only once
                        // its verified time is persisted.
                        self.next_save_at = now;
                    }
                }
            }
            RepairMessage::RepairSlots { mode, slot_ranges } => {
                if self.ring.contains(from) {
                    self.request_repair(&SlotSet::from_ranges(&slot_ranges), mode);
                }
            }
            RepairMessage::RequestSession { mode, slot_ranges } => {
                if let Some(pair) = self.pairs.get_mut(&from) {
                    pair.request_slots(&SlotSet::from_ranges(&slot_ranges), mode);
                }
            }
        }
        self.resume_work(now, clock, effects);
        Ok(())
    }

    /// Handles the result of a local step. `output` is `None` if the store failed.
    pub fn on_work_done(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        work_id: WorkId,
        output: Option<WorkOutput>,
        effects: &mut Vec<RepairEffect>,
    ) {
        match work_id.0 {
            Requester::Session { peer, id } => {
                self.on_session_work_done(now, clock, peer, id, output, effects);
            }
            Requester::OrphanHandoff { id } => self.on_handoff_work_done(now, id, output, effects),
            Requester::Peer { peer, id, clock } => self.on_peer_work_done(peer, id, clock, output, effects),
        }
        self.resume_work(now, clock, effects);
    }

    /// Handles the result of [`RepairEffect::LoadRepairMarks`]. `marks` is `None` if the store failed.
    pub fn on_repair_marks_loaded(
        &mut self,
        now: MonoMicros,
        clock: Hlc,
        marks: Option<Vec<(Slot, Hlc)>>,
        effects: &mut Vec<RepairEffect>,
    ) {
        self.is_loading_repair_marks = false;
        let Some(marks) = marks else { return };
        let previous_marks = std::mem::take(&mut self.marks);
        let mark = |(slot, missed_hlc): (Slot, Hlc)| {
            let unchanged_mark =
                previous_marks.get(&slot).filter(|mark| mark.missed_hlc == missed_hlc).copied();
            (
                slot,
                unchanged_mark.unwrap_or(RepairMark {
                    missed_hlc,
                    first_seen_hlc: clock,
                    first_seen_at: now,
                }),
            )
        };
        self.marks = marks.into_iter().map(mark).collect();
        self.schedule_marked_slots(effects);
    }

    /// Handles the result of [`RepairEffect::Save`].
    pub fn on_saved(&mut self, is_saved: bool) {
        let Some(saved_times) = self.verified_times_being_saved.take() else { return };
        if is_saved {
            self.durable_verified_times = Arc::new(saved_times);
        } else {
            self.needs_save = true;
        }
    }

    /// The last persisted verified times. They remain valid if this node or its peers crash.
    pub fn verified_times(&self) -> &Arc<VerifiedTimes> {
        &self.durable_verified_times
    }

    fn send(&mut self, to: NodeId, message: &RepairMessage, effects: &mut Vec<RepairEffect>) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.totals.bytes_sent += bytes.len() as u64;
        effects.push(RepairEffect::Send { to, bytes });
    }

    fn next_step_id(&mut self) -> u64 {
        self.last_step_id = self.last_step_id.wrapping_add(1);
        self.last_step_id
    }
}
