//! Peer liveness for request routing. A peer counts as alive if it has a link and is neither suspected nor
//! unresponsive.
//!
//! A frozen process, a paused machine, a hung disk and a cut cable all look the same: the link makes no
//! progress although traffic is expected. The failure detector ([`crate::gossip`]) decides whether such a
//! peer is dead, but it is slow. Routing needs less certainty, because using another node costs at most a
//! hint.
//!
//! New operations therefore skip a peer once its link has stalled for three eighths of the [stall
//! timeout](super::CoordinatorConfig::stall_timeout) while another peer responds. If no peer responds, this
//! node may be the one that is partitioned, or all peers may be waiting for the same disk, so the full
//! timeout applies. Operations already in flight wait for the peer for the full timeout, and no longer. The
//! peer is used again as soon as anything arrives from it.
//!
//! A worker that was itself paused finds all its links stalled, so it measures stalls from the time it
//! resumed. Records that it read before the pause may since have been modified by a node that replaced it
//! ([`Environment::has_paused_since`]).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Coordinator;
use super::context::Environment;
use super::keepers::Keepers;
use super::operation::{Content, Response};
use super::replicas::Replicas;
use super::shell::Shell;
use crate::gossip::StoreState;
use crate::level::Consistency;
use crate::message::Levels;
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::bit;
use crate::time::{MonoMicros, Now};

/// How often an idle worker should call [`Coordinator::tick`], so that it detects unresponsive peers before
/// it sends them requests.
pub const IDLE_TICK: Duration = Duration::from_millis(300);

/// Links are checked once an operation has been in flight for this long, and then at this interval.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// A check that is late by this much indicates that this worker was paused.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// After a start or a long pause, links and the failure detector may take this long to show which peers are
/// alive.
const SETTLES_WITHIN: Duration = Duration::from_secs(3);
/// After a longer pause, peers may have closed their links.
const LONG_PAUSE_MIN: Duration = Duration::from_millis(1_500);

/// Each check may ping every peer, so with more links than this the interval between checks grows in
/// proportion.
const LINKS_AT_FULL_PACE: usize = 100;
/// The same threshold for an idle worker.
const IDLE_LINKS_AT_FULL_PACE: usize = 20;

/// A worker's view of its peers. All lists are sorted.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    pub(crate) linked: Vec<NodeId>,
    /// Peers that the failure detector suspects, with or without a link.
    suspected: Vec<NodeId>,
    /// Unresponsive peers: their links have stalled.
    silent: Vec<NodeId>,
    /// Unresponsive peers that have exceeded the stall timeout, so that operations in flight no longer wait
    /// for them.
    given_up: Vec<NodeId>,
    live: Vec<NodeId>,
    /// Peers whose disks are full, whether alive or not.
    full: Vec<NodeId>,
    /// Whether every ring member is alive and accepts writes. This is the common case, and it saves the
    /// lookup of each replica.
    pub(crate) is_complete: bool,
    /// Tracks the returned nodes that may still lack rows.
    pub(crate) keepers: Keepers,
    /// When the links were last checked.
    looked_at: MonoMicros,
    /// When this worker resumed after its last pause.
    resumed_at: MonoMicros,
    /// Whether a link has stalled but has not reached the stall timeout yet.
    is_alert: bool,
    /// The time from which a peer that counts as down is likely to be down; `None` before the first check.
    pub(crate) settled_at: Option<MonoMicros>,
    /// Whether every member was alive at the last check.
    was_complete: bool,
}

impl Environment {
    /// Whether `node` is this node with a working store, or a linked peer that is neither suspected nor
    /// unresponsive.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.store != StoreState::Failed;
        }
        self.peers.live.binary_search(&node).is_ok()
    }

    /// Whether the disk of `node` is known to be full.
    pub(crate) fn is_full(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.store == StoreState::Full;
        }
        self.peers.full.binary_search(&node).is_ok()
    }

    pub(crate) fn takes_rows(&self, node: NodeId) -> bool {
        self.is_alive(node) && !self.is_full(node)
    }

    /// Recomputes the set of live peers after a state change.
    pub(crate) fn update_live(&mut self) {
        self.statistics.silent.clone_from(&self.peers.silent);
        let before = std::mem::replace(&mut self.peers.live, self.peers.linked.clone());
        self.peers
            .live
            .retain(|peer| !self.peers.suspected.contains(peer) && !self.peers.silent.contains(peer));
        if self.peers.live != before {
            self.config.liveness_changes.fetch_add(1, Ordering::Relaxed);
        }
        let back = self.peers.live.iter().filter(|peer| !before.contains(peer));
        // If no peer was alive, this node was the one that was unreachable.
        let here = before.is_empty().then_some(&self.config.node);
        back.chain(here).for_each(|&node| self.peers.keepers.note_return(node));
        self.peers.is_complete = self.ring.members().iter().all(|&member| self.takes_rows(member));
    }

    /// When the links must be checked next; `None` while no operation is in flight and no peer is
    /// unresponsive.
    pub(crate) fn next_look(&self) -> Option<MonoMicros> {
        let again = self.look_after(LATE_AFTER, LINKS_AT_FULL_PACE);
        let late = self.timers.oldest().map(|begun| again.max(begun + LATE_AFTER));
        let alert = self.peers.is_alert.then_some(again);
        // Unresponsive peers are probed repeatedly.
        let silent = (!self.peers.silent.is_empty()).then(|| self.next_idle_look());
        [late, alert, silent].into_iter().flatten().min()
    }

    fn next_idle_look(&self) -> MonoMicros {
        self.look_after(IDLE_TICK, IDLE_LINKS_AT_FULL_PACE)
    }

    /// The time `wait` after the last check, or proportionally later if there are more than `links` links.
    fn look_after(&self, wait: Duration, links: usize) -> MonoMicros {
        let times = u32::try_from(self.peers.linked.len().div_ceil(links)).unwrap_or(u32::MAX);
        self.peers.looked_at + wait.saturating_mul(times.max(1))
    }

    /// Whether this worker has run for long enough, since its start or its last long pause, to know which peers are down.
    pub(crate) fn is_view_settled(&self, now: MonoMicros) -> bool {
        self.peers.settled_at.is_some_and(|at| at <= now) && !self.has_missed_events(now)
    }

    fn has_missed_events(&self, now: MonoMicros) -> bool {
        self.peers.was_complete && now > self.next_idle_look() + LONG_PAUSE_MIN
    }

    /// The failure of a read-modify-write or a transaction that would rely on fallbacks too early.
    ///
    /// Without a majority of real replicas, such operations are not serializable. That is the price of sloppy
    /// quorums in a partition. It must not be paid merely because this node has just started, or because a
    /// second replica is briefly slow.
    pub(crate) fn premature_fallback(
        &self,
        replicas: &Replicas,
        levels: Levels,
        now: MonoMicros,
    ) -> Option<Failure> {
        if !replicas.has_stand_ins() || levels.read.min(levels.write) < Consistency::Quorum {
            return None;
        }
        let (majority, owners) = (replicas.quorum(Consistency::Quorum), replicas.live_owners());
        let Peers { silent, given_up, .. } = &self.peers;
        let may_be_alive = |&index: &usize| {
            let owner = replicas.owner(index);
            !self.is_view_settled(now) || silent.contains(&owner) && !given_up.contains(&owner)
        };
        let hoped_for =
            (0..replicas.len()).filter(may_be_alive).fold(owners, |mask, index| mask | bit(index));
        let failure = Failure::Unavailable { needed: majority.needed(), alive: owners.count_ones() as usize };
        (!majority.is_met_with(owners) && majority.is_met_with(hoped_for)).then_some(failure)
    }

    /// Whether this worker was paused after `since`, a time at which an operation that is still in flight had
    /// already started.
    pub(crate) fn has_paused_since(&self, then: MonoMicros, now: MonoMicros) -> bool {
        let is_pausing = |due| then <= due && now > due + PAUSE_MIN;
        self.peers.resumed_at > then || self.next_look().is_some_and(is_pausing)
    }
}

impl Coordinator {
    /// Reports that this worker now has a link to `peer`.
    pub fn peer_up(&mut self, shell: &mut dyn Shell, peer: NodeId) {
        set(&mut self.env.peers.linked, peer, true);
        self.env.update_live();
        self.greet(shell, peer);
    }

    /// Reports the loss of this worker's link to `peer`, or of the link that carried the peer's replies. All
    /// outstanding replies are lost. When a link is replaced, this call must precede
    /// [`peer_up`](Coordinator::peer_up).
    pub fn peer_down(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        if set(&mut self.env.peers.linked, peer, false) {
            self.forget_to_tell(peer);
            self.heard(peer);
            self.env.update_live();
            self.forbid_failover(peer);
            self.lose(shell, now, peer);
        }
    }

    /// Reports that data has arrived from `peer` on this worker's link. An unresponsive peer is used again.
    /// Cheap.
    pub fn heard(&mut self, peer: NodeId) {
        if set(&mut self.env.peers.silent, peer, false) {
            set(&mut self.env.peers.given_up, peer, false);
            self.env.update_live();
        }
    }

    /// Reports that the failure detector suspects `peer`, which now counts as down even if it has a link.
    /// Operations in flight continue, and still count its replies.
    pub fn suspect(&mut self, peer: NodeId) {
        set(&mut self.env.peers.suspected, peer, true);
        self.env.update_live();
    }

    /// Reports that the failure detector considers `peer` alive again. This is the initial state of every
    /// peer.
    pub fn trust(&mut self, peer: NodeId) {
        if set(&mut self.env.peers.suspected, peer, false) {
            self.env.update_live();
        }
    }

    /// Sets whether the disk of `peer` is full. A full peer receives no values, and takes part in reads and
    /// deletions only if the quorum needs it.
    pub fn set_full(&mut self, peer: NodeId, is_full: bool) {
        set(&mut self.env.peers.full, peer, is_full);
        self.env.update_live();
    }

    /// Sets the state of the local store. With a failed or full store, this node still coordinates but counts
    /// as a replica that is down: fallbacks replace it, hints are stored for it, and the next replica is the
    /// primary for read-modify-writes. A full store still takes part in operations that need no space, if the
    /// quorum needs it.
    pub fn set_store(&mut self, store: StoreState) {
        self.env.store = store;
        self.env.update_live();
    }

    /// The peers that count as alive, in ascending order.
    #[must_use]
    pub fn live_peers(&self) -> &[NodeId] {
        &self.env.peers.live
    }

    /// Whether `peer` is alive and has free disk space.
    #[must_use]
    pub fn takes_rows(&self, peer: NodeId) -> bool {
        self.env.takes_rows(peer)
    }

    /// Checks the links for unresponsive peers, if a check is due.
    pub(super) fn look(&mut self, shell: &mut dyn Shell, now: Now) {
        let env = &mut self.env;
        let regular = env.next_idle_look();
        let due = env.next_look().unwrap_or(regular);
        if now.mono < due.min(regular) {
            return;
        }
        if now.mono > due + PAUSE_MIN {
            env.peers.resumed_at = now.mono;
        }
        if env.peers.settled_at.is_none() || env.has_missed_events(now.mono) {
            env.peers.settled_at = Some(now.mono + SETTLES_WITHIN);
        }
        (env.peers.looked_at, env.peers.was_complete) = (now.mono, env.peers.is_complete);
        let resumed_at = env.peers.resumed_at;
        let stall = |&peer: &NodeId| {
            let since = shell.stalled_since(peer, now.mono)?;
            Some((peer, now.mono.since(since.max(resumed_at))))
        };
        let stalls: Vec<(NodeId, Duration)> = env.peers.linked.iter().filter_map(stall).collect();
        let (given_up_after, silent_after) = (env.config.stall_timeout, env.config.stall_timeout * 3 / 8);
        let still = stalls.iter().filter(|(_, stall)| *stall >= silent_after / 2).count();
        let others_answer = still < env.peers.linked.len();
        // A peer keeps its unresponsive or timed-out state until data arrives from it.
        let after = |patience, known: &[NodeId]| -> Vec<NodeId> {
            let is_over = |&&(peer, stall): &&(NodeId, Duration)| stall >= patience || known.contains(&peer);
            stalls.iter().filter(is_over).map(|&(peer, _)| peer).collect()
        };
        let silent = after(if others_answer { silent_after } else { given_up_after }, &env.peers.silent);
        let given_up = after(given_up_after, &env.peers.given_up);
        env.peers.is_alert = given_up.len() < stalls.len();
        if silent != env.peers.silent {
            let fallen = silent.iter().filter(|peer| !env.peers.silent.contains(peer)).count();
            env.statistics.fallen_silent += fallen as u64;
            env.peers.silent = silent;
            env.update_live();
        }
        env.peers.given_up.clone_from(&given_up);
        // At every check: an operation that was waiting for a lock may have contacted the peer since the last one.
        for peer in given_up {
            self.lose(shell, now, peer);
        }
    }

    /// Stops all operations in flight from waiting for `peer`.
    fn lose(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        self.env.housekeeping.check_soon(now.mono);
        for op in self.operations.ids() {
            let lost = Response { from: peer, round: 0, content: Content::Lost };
            self.drive(shell, now, op, |operation, cx| operation.on_response(cx, lost));
        }
    }
}

/// Inserts `node` into a sorted list, or removes it. Returns whether the list changed.
fn set(ascending: &mut Vec<NodeId>, node: NodeId, is_in: bool) -> bool {
    match ascending.binary_search(&node) {
        Ok(at) if !is_in => {
            ascending.remove(at);
        }
        Err(at) if is_in => ascending.insert(at, node),
        _ => return false,
    }
    true
}
