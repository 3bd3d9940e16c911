//! Which peers count as alive: those with a link that are neither suspected nor silent.
//!
//! A process that is frozen, a machine that is paused, a disk that hangs and a cable that is cut look the same from here:
//! nothing moves on a link though something is due. Whether such a peer is dead the failure detector decides
//! ([`crate::gossip`]), and takes its time. Whom to ask needs no such certainty, since asking another node costs a hint at
//! most. So a peer counts as down for what begins from now on as soon as its link has stood still for three eighths of the
//! [stall timeout](super::CoordinatorConfig::stall_timeout) while another peer answers. If none does, this node may be the one
//! that is cut off, or all of them may wait for one disk: then it takes all of it. That long whatever is under way waits for
//! the peer, too, and no longer. At its first sign of life the peer is one like any other again.
//!
//! A worker that was itself paused finds all its links still. That counts from when it went on, and what it had read before
//! may have been changed since by whoever stood in for it ([`Environment::has_paused_since`]).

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

/// How often a worker without operations should call [`Coordinator::tick`] all the same, so that whoever has fallen silent
/// meanwhile is known before it is asked.
pub const IDLE_TICK: Duration = Duration::from_millis(300);

/// Links are looked at once an operation is under way for so long, and again after as long.
const LATE_AFTER: Duration = Duration::from_millis(50);
/// A look that comes so much too late says that this worker was paused.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// After a start or a long pause, links and the failure detector may take this long to show who is alive.
const SETTLES_WITHIN: Duration = Duration::from_secs(3);
/// After a longer pause, peers may have closed their links.
const LONG_PAUSE_MIN: Duration = Duration::from_millis(1_500);

/// Each look may ask every peer for a sign of life. So with more links than this they are looked at more rarely in proportion,
const LINKS_AT_FULL_PACE: usize = 100;
/// and while nothing is under way with more than this.
const IDLE_LINKS_AT_FULL_PACE: usize = 20;

/// What a worker knows of its peers. All lists ascend.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    pub(crate) linked: Vec<NodeId>,
    /// Those that the failure detector suspects, with or without a link.
    suspected: Vec<NodeId>,
    /// Those whose links stand still.
    silent: Vec<NodeId>,
    /// Those of them for which nothing under way waits any longer.
    given_up: Vec<NodeId>,
    live: Vec<NodeId>,
    /// Those whose disks are full, alive or not.
    full: Vec<NodeId>,
    /// Whether every member of the ring is alive and takes rows: what is the case nearly always, and then nobody need be
    /// looked up.
    pub(crate) is_complete: bool,
    /// Who may lack rows though it is back.
    pub(crate) keepers: Keepers,
    /// When the links were looked at last.
    looked_at: MonoMicros,
    /// When this worker went on after its last pause.
    resumed_at: MonoMicros,
    /// Some link stands still, and not everything has followed from that.
    is_alert: bool,
    /// From when on a peer that counts as down is likely to be down; `None` before the first look.
    pub(crate) settled_at: Option<MonoMicros>,
    /// Whether every member was alive at the last look.
    was_complete: bool,
}

impl Environment {
    /// Whether `node` is this node and its store works, or a peer with a link that is neither suspected nor silent.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.store != StoreState::Failed;
        }
        self.peers.live.binary_search(&node).is_ok()
    }

    /// Whether the disk of `node` is full, as far as known.
    pub(crate) fn is_full(&self, node: NodeId) -> bool {
        if node == self.config.node {
            return self.store == StoreState::Full;
        }
        self.peers.full.binary_search(&node).is_ok()
    }

    pub(crate) fn takes_rows(&self, node: NodeId) -> bool {
        self.is_alive(node) && !self.is_full(node)
    }

    /// Who is alive has changed.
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
        // Without any peer it was this node that was away.
        let here = before.is_empty().then_some(&self.config.node);
        back.chain(here).for_each(|&node| self.peers.keepers.note_return(node));
        self.peers.is_complete = self.ring.members().iter().all(|&member| self.takes_rows(member));
    }

    /// When the links must be looked at next; `None` while nothing is under way and nobody silent.
    pub(crate) fn next_look(&self) -> Option<MonoMicros> {
        let again = self.look_after(LATE_AFTER, LINKS_AT_FULL_PACE);
        let late = self.timers.oldest().map(|begun| again.max(begun + LATE_AFTER));
        let alert = self.peers.is_alert.then_some(again);
        // Whoever is silent is asked again and again.
        let silent = (!self.peers.silent.is_empty()).then(|| self.next_idle_look());
        [late, alert, silent].into_iter().flatten().min()
    }

    fn next_idle_look(&self) -> MonoMicros {
        self.look_after(IDLE_TICK, IDLE_LINKS_AT_FULL_PACE)
    }

    /// `wait` after the last look, or later if there are more than `links` links.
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
    /// Without a majority of real replicas, such operations are not serial. That is the price of sloppy quorums in a partition. It must not
    /// be paid because this node has just started, or because a second replica is slow for a moment.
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

    /// Whether this worker has stood still since `then`, when an operation that is still under way had begun.
    pub(crate) fn has_paused_since(&self, then: MonoMicros, now: MonoMicros) -> bool {
        let is_pausing = |due| then <= due && now > due + PAUSE_MIN;
        self.peers.resumed_at > then || self.next_look().is_some_and(is_pausing)
    }
}

impl Coordinator {
    /// This worker has a link to `peer` now.
    pub fn peer_up(&mut self, shell: &mut dyn Shell, peer: NodeId) {
        set(&mut self.env.peers.linked, peer, true);
        self.env.update_live();
        self.greet(shell, peer);
    }

    /// This worker's link to `peer` is gone, or the one that its answers came by, and with it every answer that was to come.
    /// Must come before [`peer_up`](Coordinator::peer_up) when a link is replaced.
    pub fn peer_down(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        if set(&mut self.env.peers.linked, peer, false) {
            self.forget_to_tell(peer);
            self.heard(peer);
            self.env.update_live();
            self.forbid_failover(peer);
            self.lose(shell, now, peer);
        }
    }

    /// Something has come from `peer` on this worker's link: if it had fallen silent, it is asked again. Cheap.
    pub fn heard(&mut self, peer: NodeId) {
        if set(&mut self.env.peers.silent, peer, false) {
            set(&mut self.env.peers.given_up, peer, false);
            self.env.update_live();
        }
    }

    /// The failure detector takes `peer` for dead: from now on it counts as down, link or no link. What is under way
    /// goes on, and answers of it that still come count.
    pub fn suspect(&mut self, peer: NodeId) {
        set(&mut self.env.peers.suspected, peer, true);
        self.env.update_live();
    }

    /// The failure detector takes `peer` for alive again. That is how all peers begin.
    pub fn trust(&mut self, peer: NodeId) {
        if set(&mut self.env.peers.suspected, peer, false) {
            self.env.update_live();
        }
    }

    /// The disk of `peer` is full, or no longer: it takes no values, and its part of reads and deletions only where these
    /// need it.
    pub fn set_full(&mut self, peer: NodeId, is_full: bool) {
        set(&mut self.env.peers.full, peer, is_full);
        self.env.update_live();
    }

    /// This node's store has failed, or is full, or no longer. It goes on to coordinate, and counts as down among the
    /// replicas: stand-ins take its place, hints are kept for it, and the next replica leads read-modify-writes. If it is
    /// full it still has a part in what takes no room where that needs it.
    pub fn set_store(&mut self, store: StoreState) {
        self.env.store = store;
        self.env.update_live();
    }

    /// The peers that count as alive, ascending.
    #[must_use]
    pub fn live_peers(&self) -> &[NodeId] {
        &self.env.peers.live
    }

    /// Whether `peer` is alive and its disk has room.
    #[must_use]
    pub fn takes_rows(&self, peer: NodeId) -> bool {
        self.env.takes_rows(peer)
    }

    /// Looks who has fallen silent, if it is time.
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
        // Who was given up before stays so until it is heard.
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
        let before = std::mem::replace(&mut env.peers.given_up, given_up.clone());
        for peer in given_up.into_iter().filter(|peer| !before.contains(peer)) {
            self.lose(shell, now, peer);
        }
    }

    /// No operation under way waits for `peer` any longer.
    fn lose(&mut self, shell: &mut dyn Shell, now: Now, peer: NodeId) {
        self.env.housekeeping.check_soon(now.mono);
        for op in self.operations.ids() {
            let lost = Response { from: peer, round: 0, content: Content::Lost };
            self.drive(shell, now, op, |operation, cx| operation.on_response(cx, lost));
        }
    }
}

/// Puts `node` into an ascending list, or takes it out. Whether that has changed the list.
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
