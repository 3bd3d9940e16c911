//! Peer liveness for request routing. A peer counts as alive if this worker has a link to it, the failure
//! detector does not suspect it of being down, and it is not *unresponsive* as described below.
//!
//! A frozen process, a paused machine, a hung disk and a cut cable all look the same: the link *stalls*, that
//! is, it makes no progress although traffic is expected. The failure detector ([`crate::gossip`]) decides
//! whether such a peer is down, but takes a long time to do so. Routing needs less certainty, because wrongly
//! skipping a live peer only means that the peer receives the write later, by hinted handoff.
//!
//! New operations therefore skip a peer once its link has stalled for three eighths of the [stall
//! timeout](super::CoordinatorConfig::stall_timeout) while another peer is still responding. The stalled peer
//! then counts as unresponsive. If no peer responds, this node may be the one that is partitioned, or all
//! peers may share one slow disk. In that case, peers are skipped only after the full stall timeout.
//! Operations already in flight stop waiting for the peer after the full stall timeout, except for reads
//! that have a quorum without it. The peer is used again as soon as anything arrives from it.
//!
//! If this worker was itself paused, because its process was suspended or it executed a large command, all
//! its links appear to have stalled. A pause therefore counts toward a stall only up to [`PAUSE_CREDIT`]. It
//! does not restart the measurement, or a worker with recurring pauses would never detect a frozen peer. A
//! pause has a second consequence: another node may have taken over as primary and modified the records that
//! this worker read before the pause. Operations must check for that ([`CoordinatorState::has_paused_since`]).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Coordinator;
use super::context::CoordinatorState;
use super::hint_holders::HintHolders;
use super::operation::{AnyOperation, Response, ResponseBody};
use super::replicas::Replicas;
use super::shell::Shell;
use crate::gossip::StoreHealth;
use crate::level::Consistency;
use crate::message::Levels;
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::bit;
use crate::time::{MonoMicros, Now};

/// How often an idle worker checks its links, so that it detects unresponsive peers before it sends them
/// requests.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Links are checked once an operation has been in flight for this long, and then at this interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A link check that is late by more than this indicates that this worker was paused.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// How much a late link check adds to the duration of a stall, however late it is. During the rest of the time,
/// replies may have arrived unread, or a ping may have been dropped and not resent.
pub(super) const PAUSE_CREDIT: Duration = CHECK_INTERVAL.saturating_add(PAUSE_MIN);
/// A link to another datacenter may be silent for this much longer than a local one.
const WAN_ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// After a start or a long pause, a worker may need this long to learn which peers are alive, because it must
/// first open its links and hear from the failure detector.
const LIVENESS_WARMUP_TIME: Duration = Duration::from_secs(3);
/// A pause of more than this counts as long: peers may have closed their links to this worker in the
/// meantime.
const LONG_PAUSE_MIN: Duration = Duration::from_millis(1_500);

/// Each check may ping every peer. To limit the rate of pings, the interval between checks grows in
/// proportion to the number of links once a worker has more than this many.
const LINKS_PER_INTERVAL: usize = 100;
/// Like `LINKS_PER_INTERVAL`, for the checks of an idle worker.
const IDLE_LINKS_PER_INTERVAL: usize = 20;

/// A link that was stalled at the last check.
#[derive(Debug)]
struct Stall {
    peer: NodeId,
    /// When the stall began. This distinguishes it from earlier stalls of the same link.
    since: MonoMicros,
    /// For how long this worker has observed the stall, which excludes most of its own pauses.
    observed: Duration,
}

/// A worker's view of its peers. All lists of node IDs are sorted.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// Peers to which this worker has a link.
    pub(crate) linked: Vec<NodeId>,
    /// Peers that the failure detector suspects of being down, whether or not this worker has a link to them.
    suspected: Vec<NodeId>,
    /// Unresponsive peers: their links have stalled.
    unresponsive: Vec<NodeId>,
    /// Unresponsive peers that have exceeded the stall timeout, so that operations in flight no longer wait
    /// for them.
    timed_out: Vec<NodeId>,
    /// Peers that count as alive: they have a link, and are neither suspected nor unresponsive.
    pub(crate) live: Vec<NodeId>,
    /// Peers whose disks are full, whether alive or not.
    disk_full: Vec<NodeId>,
    /// The members that are rebuilding lost data, which may include this node.
    pub(crate) incomplete: Vec<NodeId>,
    /// Whether every ring member is alive and accepts writes. In this common case, an operation need not look
    /// up the state of each replica.
    pub(crate) are_all_writable: bool,
    /// Tracks the nodes that are back after being down and may still lack rows, and the nodes that hold hints
    /// for them.
    pub(crate) hint_holders: HintHolders,
    /// When the links were last checked.
    checked_at: MonoMicros,
    /// When this worker resumed after its last pause.
    resumed_at: MonoMicros,
    stalls: Vec<Stall>,
    /// Whether a link has stalled but has not reached the stall timeout yet.
    has_pending_stall: bool,
    /// The time from which this worker's view of which peers are down can be trusted: `LIVENESS_WARMUP_TIME`
    /// after its start or its last long pause. `None` before the first check.
    pub(crate) liveness_known_at: Option<MonoMicros>,
    /// The value of `are_all_writable` at the last check.
    were_all_writable: bool,
}

impl Peers {
    /// Finds the links that are stalled at `now`, and adds up to `elapsed` to the observed duration of each.
    /// Pings the peers whose links are silent.
    fn observe_stalls(&mut self, shell: &mut dyn Shell, now: MonoMicros, elapsed: Duration) {
        let observe = |&peer: &NodeId| {
            let since = shell.stalled_since(peer, now)?;
            let previous = self.stalls.iter().find(|stall| (stall.peer, stall.since) == (peer, since));
            let observed = previous.map_or(Duration::ZERO, |stall| stall.observed) + elapsed;
            Some(Stall { peer, since, observed: observed.min(now.since(since)) })
        };
        self.stalls = self.linked.iter().filter_map(observe).collect();
    }
}

impl CoordinatorState {
    /// Whether `node` is this node with a working store, or a linked peer that is neither suspected nor
    /// unresponsive.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.store_health != StoreHealth::Failed;
        }
        self.peers.live.binary_search(&node).is_ok()
    }

    /// Whether the disk of `node` is known to be full.
    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.store_health == StoreHealth::Full;
        }
        self.peers.disk_full.binary_search(&node).is_ok()
    }

    pub(crate) fn accepts_writes(&self, node: NodeId) -> bool {
        self.is_alive(node) && !self.has_full_disk(node)
    }

    /// Recomputes the set of live peers after a link, a peer or the local store has changed its state.
    pub(crate) fn update_live(&mut self) {
        self.statistics.unresponsive_peers.clone_from(&self.peers.unresponsive);
        let previously_live = std::mem::replace(&mut self.peers.live, self.peers.linked.clone());
        self.peers
            .live
            .retain(|peer| !self.peers.suspected.contains(peer) && !self.peers.unresponsive.contains(peer));
        if self.peers.live != previously_live {
            self.config.liveness_change_count.fetch_add(1, Ordering::Relaxed);
        }
        let returned_peers = self.peers.live.iter().filter(|peer| !previously_live.contains(peer));
        // If no peer was alive before, this node was probably the unreachable one, so it may have missed
        // writes too.
        let local = previously_live.iter().all(|peer| self.is_remote(*peer)).then_some(&self.config.node);
        returned_peers.chain(local).for_each(|&node| self.peers.hint_holders.record_return(node));
        self.peers.are_all_writable = self.ring.members().iter().all(|&member| self.accepts_writes(member));
    }

    /// When the links must be checked next; `None` while no operation is in flight and no link is known to
    /// have stalled.
    pub(crate) fn next_check(&self) -> Option<MonoMicros> {
        let earliest = self.next_check_after(CHECK_INTERVAL, LINKS_PER_INTERVAL);
        let for_operations =
            self.timers.oldest_start_time().map(|started_at| earliest.max(started_at + CHECK_INTERVAL));
        let for_stalls = self.peers.has_pending_stall.then_some(earliest);
        // Keep checking while a peer is unresponsive, even if no operation is in flight.
        let for_unresponsive_peers = (!self.peers.unresponsive.is_empty()).then(|| self.next_idle_check());
        [for_operations, for_stalls, for_unresponsive_peers].into_iter().flatten().min()
    }

    /// When the links must be checked next even if the worker is idle.
    pub(super) fn next_idle_check(&self) -> MonoMicros {
        self.next_check_after(IDLE_CHECK_INTERVAL, IDLE_LINKS_PER_INTERVAL)
    }

    /// The time of the next check. That is normally `interval` after the last check. If this worker has more
    /// than `links_per_interval` links, the interval is lengthened in proportion.
    fn next_check_after(&self, interval: Duration, links_per_interval: usize) -> MonoMicros {
        let factor = u32::try_from(self.peers.linked.len().div_ceil(links_per_interval)).unwrap_or(u32::MAX);
        self.peers.checked_at + interval.saturating_mul(factor.max(1))
    }

    /// Whether this worker has run for long enough, since its start or its last long pause, to know which
    /// peers are down.
    pub(crate) fn is_liveness_known(&self, now: MonoMicros) -> bool {
        self.peers.liveness_known_at.is_some_and(|at| at <= now) && !self.has_had_long_pause(now)
    }

    /// Whether this worker has just been paused for so long that peers may have closed their links. Returns
    /// `false` if a member was already down, unresponsive or out of disk space before the pause.
    fn has_had_long_pause(&self, now: MonoMicros) -> bool {
        self.peers.were_all_writable && now > self.next_idle_check() + LONG_PAUSE_MIN
    }

    /// Returns an error if a read-modify-write or a transaction would rely on fallbacks for its quorum,
    /// although the replicas that they replace may still be alive.
    ///
    /// Without a majority of the key's own replicas, such operations are not serializable. With sloppy
    /// quorums, that risk is accepted during a network partition. But it must not be taken merely because
    /// this node has just started, or because one replica is down and another is briefly slow.
    pub(crate) fn premature_fallback_error(
        &self,
        replicas: &Replicas,
        levels: Levels,
        now: MonoMicros,
    ) -> Option<Failure> {
        if !replicas.has_fallbacks() || levels.read.min(levels.write) < Consistency::LocalQuorum {
            return None;
        }
        let (majority, live_owners) = (replicas.quorum(Consistency::Quorum), replicas.live_owners());
        let Peers { unresponsive, timed_out, .. } = &self.peers;
        let may_be_alive = |&index: &usize| {
            let owner = replicas.owner(index);
            !self.is_liveness_known(now) || unresponsive.contains(&owner) && !timed_out.contains(&owner)
        };
        let possibly_alive =
            (0..replicas.len()).filter(may_be_alive).fold(live_owners, |mask, index| mask | bit(index));
        let failure =
            Failure::Unavailable { needed: majority.needed(), alive: live_owners.count_ones() as usize };
        (!majority.is_met_with(live_owners) && majority.is_met_with(possibly_alive)).then_some(failure)
    }

    /// Whether this worker was paused after `since`. The caller must be an operation that has been in flight
    /// since that time or earlier: a pause is detected when a link check runs late, and links are checked
    /// frequently only while operations are in flight.
    pub(crate) fn has_paused_since(&self, since: MonoMicros, now: MonoMicros) -> bool {
        let is_check_overdue = |due| since <= due && now > due + PAUSE_MIN;
        self.peers.resumed_at > since || self.next_check().is_some_and(is_check_overdue)
    }
}

impl Coordinator {
    /// Reports that this worker now has a link to `peer`.
    pub fn peer_up(&mut self, shell: &mut dyn Shell, peer: NodeId) {
        insert_or_remove(&mut self.env.peers.linked, peer, true);
        self.env.update_live();
        self.announce_epoch_to(shell, peer);
    }

    /// Reports that this worker has lost its link to `peer`. If requests and replies use separate links, the
    /// loss of either one must be reported. No outstanding reply from `peer` will arrive. When a link is
    /// replaced, this call must precede [`peer_up`](Coordinator::peer_up).
    pub fn peer_down(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        if insert_or_remove(&mut self.env.peers.linked, peer, false) {
            self.cancel_announcement(peer);
            self.on_peer_activity(peer);
            self.env.update_live();
            self.forbid_failover(peer);
            self.stop_waiting_for(shell, now, peer);
        }
    }

    /// Reports that data has arrived from `peer` on this worker's link. If the peer was marked as
    /// unresponsive, the mark is removed. This method is cheap enough to call whenever data arrives.
    pub fn on_peer_activity(&mut self, peer: NodeId) {
        if insert_or_remove(&mut self.env.peers.unresponsive, peer, false) {
            insert_or_remove(&mut self.env.peers.timed_out, peer, false);
            self.env.update_live();
        }
    }

    /// Reports that the failure detector suspects `peer` of being down. The peer now counts as down even if
    /// it has a link. Operations in flight continue, and the peer's replies still count toward their quorums.
    pub fn suspect(&mut self, peer: NodeId) {
        insert_or_remove(&mut self.env.peers.suspected, peer, true);
        self.env.update_live();
    }

    /// Reports that the failure detector considers `peer` alive again. Initially no peer is suspected.
    pub fn clear_suspicion(&mut self, peer: NodeId) {
        if insert_or_remove(&mut self.env.peers.suspected, peer, false) {
            self.env.update_live();
        }
    }

    /// Sets whether the disk of `peer` is full. Such a peer is sent no writes that need space, and takes part
    /// in reads and deletions only if the quorum needs it.
    pub fn set_disk_full(&mut self, peer: NodeId, is_full: bool) {
        insert_or_remove(&mut self.env.peers.disk_full, peer, is_full);
        self.env.update_live();
    }

    /// Sets whether `member`, which may be this node, is rebuilding lost data. Other replicas are then preferred as
    /// primaries, because `member` would have to fetch the whole record for each command.
    pub fn set_incomplete(&mut self, member: NodeId, is_incomplete: bool) {
        insert_or_remove(&mut self.env.peers.incomplete, member, is_incomplete);
    }

    /// Sets the state of the local store. With a failed or full store, this node still coordinates requests,
    /// but in its role as a replica it counts as down: fallbacks replace it, hints are stored for it, and the
    /// next replica is the primary for read-modify-writes. With a full store, this node still takes part in
    /// operations that need no disk space, if their quorum cannot be met without it.
    pub fn set_store_health(&mut self, health: StoreHealth) {
        self.env.store_health = health;
        self.env.update_live();
    }

    /// The peers that count as alive, in ascending order.
    #[must_use]
    pub fn live_peers(&self) -> &[NodeId] {
        &self.env.peers.live
    }

    /// Whether `peer` is alive and has free disk space.
    #[must_use]
    pub fn accepts_writes(&self, peer: NodeId) -> bool {
        self.env.accepts_writes(peer)
    }

    /// Checks the links for unresponsive peers, if a check is due.
    pub(super) fn check_links(&mut self, shell: &mut dyn Shell, now: Now) {
        let env = &mut self.env;
        let idle_check_at = env.next_idle_check();
        let due = env.next_check().unwrap_or(idle_check_at);
        if now.mono < due.min(idle_check_at) {
            return;
        }
        if now.mono > due + PAUSE_MIN {
            env.peers.resumed_at = now.mono;
        }
        let is_late = now.mono > due.min(idle_check_at) + PAUSE_MIN;
        let elapsed = if is_late { PAUSE_CREDIT } else { now.mono.since(env.peers.checked_at) };
        env.peers.observe_stalls(shell, now.mono, elapsed);
        if env.peers.liveness_known_at.is_none() || env.has_had_long_pause(now.mono) {
            env.peers.liveness_known_at = Some(now.mono + LIVENESS_WARMUP_TIME);
        }
        (env.peers.checked_at, env.peers.were_all_writable) = (now.mono, env.peers.are_all_writable);
        let stall = |&Stall { peer, observed, .. }: &Stall| {
            let allowance = if env.is_remote(peer) { WAN_ROUND_TRIP_MAX } else { Duration::ZERO };
            (peer, observed.saturating_sub(allowance))
        };
        let stalls: Vec<(NodeId, Duration)> = env.peers.stalls.iter().map(stall).collect();
        let (timed_out_after, unresponsive_after) =
            (env.config.stall_timeout, env.config.stall_timeout * 3 / 8);
        let stalled_count = stalls.iter().filter(|(_, stall)| *stall >= unresponsive_after / 2).count();
        let is_any_peer_responding = stalled_count < env.peers.linked.len();
        // A peer keeps its unresponsive or timed-out state until data arrives from it.
        let peers_stalled_for = |timeout, already_marked: &[NodeId]| -> Vec<NodeId> {
            let has_exceeded =
                |&&(peer, stall): &&(NodeId, Duration)| stall >= timeout || already_marked.contains(&peer);
            stalls.iter().filter(has_exceeded).map(|&(peer, _)| peer).collect()
        };
        let unresponsive = peers_stalled_for(
            if is_any_peer_responding { unresponsive_after } else { timed_out_after },
            &env.peers.unresponsive,
        );
        let timed_out = peers_stalled_for(timed_out_after, &env.peers.timed_out);
        env.peers.has_pending_stall = timed_out.len() < stalls.len();
        let newly_unresponsive = Vec::from_iter(
            unresponsive.iter().copied().filter(|peer| !env.peers.unresponsive.contains(peer)),
        );
        if unresponsive != env.peers.unresponsive {
            env.statistics.times_marked_unresponsive += newly_unresponsive.len() as u64;
            env.peers.unresponsive = unresponsive;
            env.update_live();
        }
        env.peers.timed_out.clone_from(&timed_out);
        // Report a timed-out peer to all operations at every check, not just when the peer first times out:
        // an operation that was waiting for a lock may have contacted the peer since the previous check.
        for peer in timed_out {
            self.stop_waiting_for(shell, now, peer);
        }
        for peer in newly_unresponsive {
            self.stop_waiting_early(shell, now, peer);
        }
    }

    /// Stops some operations from waiting for `peer` as soon as new operations skip it: the reads that already have
    /// a quorum, and the forwarded RMWs that have waited through an earlier stall.
    fn stop_waiting_early(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        for op in self.operations.ids() {
            let should_stop = match self.operations.operation(op) {
                Some(AnyOperation::Read(read)) => read.is_waiting_beyond_quorum(),
                Some(AnyOperation::Forward(forward)) => {
                    forward.is_overdue(now, self.env.config.stall_timeout)
                }
                _ => false,
            };
            if should_stop {
                let peer_lost = Response { from: peer, round: 0, body: ResponseBody::PeerLost };
                self.drive(shell, now, op, |operation, cx| operation.on_response(cx, peer_lost));
            }
        }
    }

    /// Stops all operations in flight from waiting for `peer`.
    fn stop_waiting_for(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        self.env.transaction_state.expedite_check(now.mono);
        for op in self.operations.ids() {
            let peer_lost = Response { from: peer, round: 0, body: ResponseBody::PeerLost };
            self.drive(shell, now, op, |operation, cx| operation.on_response(cx, peer_lost));
        }
    }
}

/// Inserts `node` into a sorted list if `should_contain` is set, and otherwise removes it. Returns whether
/// the list changed.
fn insert_or_remove(sorted: &mut Vec<NodeId>, node: NodeId, should_contain: bool) -> bool {
    match sorted.binary_search(&node) {
        Ok(at) if !should_contain => {
            sorted.remove(at);
        }
        Err(at) if should_contain => sorted.insert(at, node),
        _ => return false,
    }
    true
}
