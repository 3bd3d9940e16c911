//! Ring transitions (rebalancing): nodes join, leave or change their share of the data without any
//! acknowledged write being lost, or being missed by a read.
//!
//! The current layout of the ring and the state of any transition are recorded in the [`Plan`]. A transition
//! has two phases ([`TransitionPhase`](crate::topology::TransitionPhase)). A new plan is needed to start each
//! phase, and another to complete the transition. The *owners* (the members that store slots) decide each
//! plan by Paxos ([`crate::paxos`]).
//!
//! 1. **Streaming**: the new owners copy the data of the slots that they will own, using ordinary
//!    anti-entropy. Requests still go to the old owners only.
//! 2. **Joint**: each request needs a joint quorum of the old and the new owners. Meanwhile each old owner
//!    sets a *fence*: from then on, it rejects requests that were routed according to an earlier plan. A
//!    coordinator that still uses an earlier plan can therefore no longer reach a majority. Each new owner
//!    then runs anti-entropy again, with a set of fenced old owners that is large enough to overlap every
//!    majority of the old owners. After that, the new owners hold every acknowledged write.
//!
//! The new ring then takes effect. Until that point the transition can be rolled back. The protocol is
//! model-checked exhaustively in `cluster/tests/transition`. This module determines which plan to propose
//! next, and when to propose it.
//!
//! Every member runs this module's state machine, [`TransitionCore`], once a second, and gossips its own
//! [`TransitionProgress`]. Once all involved nodes have finished the current phase, the owners propose the
//! next plan. The owner with the lowest ID proposes immediately, and the other owners propose after
//! increasing delays.

mod next;
mod streaming;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{Hlc, SlotSet};
use serde::{Deserialize, Serialize};

use crate::node::NodeId;
use crate::repair::VerifiedTimes;
use crate::ring::Ring;
use crate::time::MonoMicros;
use crate::topology::{Layout, Plan, Topology};

pub use next::{BlockedReason, check_layout};
pub use streaming::nodes_that_copy_data;

/// Default limit on the number of records per second that a node sends and receives while streaming.
pub const STREAMING_RATE_DEFAULT: u32 = 1_000_000;
/// The streaming rate while clients are slow.
pub const STREAMING_RATE_MIN: u32 = 20_000;
/// Default time for which an owner may be down before it is removed from the ring.
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(3 * 3_600);
/// How long the desired layout (the layout that the ring should have, given the members and the operators'
/// requests) must stay unchanged before a transition starts. The delay lets nodes that were started at about
/// the same time join in a single transition.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
/// The live owners propose a plan one after another, in the order of their IDs. This is the delay between one
/// owner's proposal and the next owner's.
const PROPOSAL_STAGGER: Duration = Duration::from_secs(2);
/// The maximum number of owners that keep proposing a plan while at least half of the owners seem to be down.
/// Proposals are then likely to fail, and if all live owners kept retrying, the number of messages would be
/// quadratic in the number of owners.
const MINORITY_PROPOSERS_MAX: usize = 3;
/// A node normally sets its fence only once no peer uses an earlier plan. After this long it sets the fence
/// anyway, because a peer that has still not learned of the new plan is presumably frozen or cut off by a
/// partition.
const FENCE_FORCED_AFTER: Duration = Duration::from_secs(30);
/// A joining node that has been down for this long is left out of the desired layout.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// A node's progress on the plan of one epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransitionProgress {
    /// The epoch of the plan to which this progress refers.
    pub epoch: u64,
    /// The node's HLC value when it set its fence, that is, when it began to reject requests from epochs
    /// before [`Plan::routing_epoch`]. `None` if it has not done so yet.
    pub fenced_at: Option<Hlc>,
    /// The units of work that the node has completed. One unit is to run anti-entropy for one slot with one
    /// of the slot's old owners.
    pub units_done: u32,
    /// The units of work that the node must complete in total. For a departing node, each hint that it has
    /// yet to hand off counts as one more unit.
    pub units_total: u32,
    /// Seconds since the node learned of the plan.
    pub elapsed_seconds: u32,
    /// Bytes of anti-entropy traffic that the node has received since it learned of the plan.
    pub bytes_received: u64,
}

impl TransitionProgress {
    /// Whether the node has completed all of its work.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.units_done == self.units_total
    }

    /// The completed share of the work, in percent.
    #[must_use]
    pub fn percent(&self) -> u8 {
        let percent_done = u64::from(self.units_done) * 100 / u64::from(self.units_total.max(1));
        if self.units_total == 0 { 100 } else { u8::try_from(percent_done).unwrap_or(100) }
    }

    /// The estimated remaining time in seconds, assuming that the work continues at its average rate so far,
    /// or `None` if there is no progress to extrapolate from.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        let (done, remaining) =
            (u64::from(self.units_done), u64::from(self.units_total.saturating_sub(self.units_done)));
        (u64::from(self.elapsed_seconds) * remaining).checked_div(done)
    }
}

/// This node's view of another member.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberView {
    /// Whether the member is up.
    pub is_up: bool,
    /// How long the member has been down, counting only the time in which this node could reach a majority of
    /// the cluster.
    pub downtime: Duration,
    /// The progress that the member reported last.
    pub progress: TransitionProgress,
}

/// The inputs to [`TransitionCore::step`].
#[derive(Clone, Copy)]
pub struct TransitionContext<'a> {
    /// The current monotonic time.
    pub now: MonoMicros,
    /// The current value of this node's HLC.
    pub clock: Hlc,
    /// This node.
    pub node: NodeId,
    /// The current topology.
    pub topology: &'a Topology,
    /// The ring that lists both the current and the future owners of each slot, according to the topology's
    /// plan.
    pub joint_ring: &'a Ring,
    /// For each slot and peer, the start time of the last anti-entropy session that this node has completed
    /// with the peer.
    pub verified_times: &'a VerifiedTimes,
    /// Number of keys for which this node holds hints.
    pub hinted_key_count: u64,
    /// Anti-entropy bytes received since startup.
    pub bytes_received: u64,
    /// An owner that is down for longer than this is removed from the ring, and the other owners
    /// re-replicate its slots. Zero disables automatic removal.
    pub replace_after: Duration,
    /// The other members.
    pub other_members: &'a BTreeMap<NodeId, MemberView>,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransitionEffect {
    /// Make every worker of this node reject requests that were routed according to the ring of an epoch
    /// before `epoch`, then call [`TransitionCore::on_fenced`]. Unless `is_forced` is set, first wait until
    /// no peer can still send such requests.
    Fence {
        /// The lowest epoch that remains accepted.
        epoch: u64,
        /// Whether to fence even if a peer still uses an earlier epoch.
        is_forced: bool,
    },
    /// Run anti-entropy soon for these slots, with all of their replicas.
    Repair(SlotSet),
    /// Propose this as the next plan.
    Propose(Plan),
}

/// One node's ring transition state machine. See the [module documentation](self).
#[derive(Debug, Default)]
pub struct TransitionCore {
    /// The epoch of the current plan.
    epoch: u64,
    /// When this node learned of `epoch`, by the monotonic clock.
    learned_at: MonoMicros,
    /// When this node learned of `epoch`, by the HLC.
    learned_at_hlc: Hlc,
    /// The anti-entropy bytes that this node had received when it learned of the current epoch.
    bytes_received_at_epoch_start: u64,
    /// The lowest epoch that this node's latest fence accepts, and the time at which the fence was set.
    fence: Option<(u64, Hlc)>,
    /// The desired layout, and since when it has been unchanged.
    desired_layout: Option<(Layout, MonoMicros)>,
    /// For each member that is down, the time at which this node first saw it down.
    down_since: BTreeMap<NodeId, MonoMicros>,
    /// The plan that is ready to be proposed, and the time at which it became ready.
    ready_plan: Option<(Plan, MonoMicros)>,
    progress: TransitionProgress,
    blocked_reason: Option<BlockedReason>,
}

impl TransitionCore {
    /// Creates a state machine that knows no epoch yet.
    #[must_use]
    pub fn new(now: MonoMicros) -> TransitionCore {
        TransitionCore { learned_at: now, ..TransitionCore::default() }
    }

    /// This node's progress, to be gossiped.
    #[must_use]
    pub fn progress(&self) -> TransitionProgress {
        self.progress
    }

    /// The reason why a ring transition is waiting or cannot start, if there is one.
    #[must_use]
    pub fn blocked_reason(&self) -> Option<&BlockedReason> {
        self.blocked_reason.as_ref()
    }

    /// Reports that this node now rejects requests from epochs before `epoch`, and has stored all the writes
    /// that it accepted earlier. The caller must read `clock` from the HLC only once both of these conditions
    /// hold.
    pub fn on_fenced(&mut self, epoch: u64, clock: Hlc) {
        if self.fence.is_none_or(|(previous, _)| previous < epoch) {
            self.fence = Some((epoch, clock));
        }
    }

    /// Advances the state machine. Call once a second.
    pub fn step(&mut self, context: &TransitionContext<'_>) -> Vec<TransitionEffect> {
        let (plan, now) = (&context.topology.plan, context.now);
        let mut effects = Vec::new();
        if plan.epoch != self.epoch {
            (self.epoch, self.learned_at, self.learned_at_hlc) = (plan.epoch, now, context.clock);
            self.bytes_received_at_epoch_start = context.bytes_received;
            self.ready_plan = None;
        }
        self.update_down_since(context);
        let is_fenced = self.fence.is_some_and(|(epoch, _)| epoch >= plan.routing_epoch);
        // No fence is needed while requests still use the cluster's first ring, because no earlier ring
        // exists.
        if !is_fenced && plan.routing_epoch > 1 {
            let is_forced = now.since(self.learned_at) >= FENCE_FORCED_AFTER;
            effects.push(TransitionEffect::Fence { epoch: plan.routing_epoch, is_forced });
        }
        let fenced_at = self.fence.filter(|_| is_fenced).map(|(_, clock)| clock);
        let (work, unfinished_slots) = streaming::streaming_progress(context, self.learned_at_hlc, fenced_at);
        self.progress = TransitionProgress {
            epoch: plan.epoch,
            fenced_at,
            elapsed_seconds: u32::try_from(now.since(self.learned_at).as_secs()).unwrap_or(u32::MAX),
            bytes_received: context.bytes_received.saturating_sub(self.bytes_received_at_epoch_start),
            ..work
        };
        if next::is_leaving(plan, context.node) {
            // A departing node must hand off its hints before the transition can advance.
            self.progress.units_total += u32::try_from(context.hinted_key_count).unwrap_or(u32::MAX);
        }
        if !unfinished_slots.is_empty() {
            effects.push(TransitionEffect::Repair(unfinished_slots));
        }
        effects.extend(self.propose(context));
        effects
    }

    /// Proposes the next plan, if there is one and it is this node's turn to propose (see
    /// [`PROPOSAL_STAGGER`]).
    fn propose(&mut self, context: &TransitionContext<'_>) -> Option<TransitionEffect> {
        let desired = self.desired_layout(context);
        let next_plan = next::next_plan(context, self.progress, &desired);
        self.blocked_reason = next_plan.as_ref().err().cloned();
        let now = context.now;
        let Ok(Some(plan)) = next_plan else {
            self.ready_plan = None;
            return None;
        };
        let is_stable =
            self.desired_layout.as_ref().is_some_and(|(_, since)| now.since(*since) >= STABLE_PERIOD);
        if context.topology.plan.transition.is_none() && !is_stable {
            return None;
        }
        let since = match &self.ready_plan {
            Some((previous, since)) if *previous == plan => *since,
            _ => now,
        };
        self.ready_plan = Some((plan.clone(), since));
        let owners = &context.topology.plan.layout.owners;
        let is_up = |owner: &&NodeId| {
            **owner == context.node || context.other_members.get(owner).is_some_and(|other| other.is_up)
        };
        let rank = owners.keys().filter(is_up).take_while(|&&owner| owner != context.node).count();
        if rank >= MINORITY_PROPOSERS_MAX && 2 * owners.keys().filter(is_up).count() <= owners.len() {
            return None;
        }
        let propose_at = since + PROPOSAL_STAGGER * u32::try_from(rank).unwrap_or(u32::MAX);
        (owners.contains_key(&context.node) && now >= propose_at).then_some(TransitionEffect::Propose(plan))
    }

    /// The desired layout, excluding every joining node or owner that has been down for too long.
    fn desired_layout(&mut self, context: &TransitionContext<'_>) -> Layout {
        let mut desired = context.topology.desired_layout();
        let layout = &context.topology.plan.layout;
        desired.owners.retain(|id, _| {
            let has_timed_out =
                self.down_since.get(id).is_some_and(|&since| context.now.since(since) >= JOIN_TIMEOUT);
            layout.owners.contains_key(id) || !has_timed_out
        });
        let replaced = next::owners_to_replace(context, &desired);
        desired.owners.retain(|id, _| !replaced.contains(id));
        if self.desired_layout.as_ref().is_none_or(|(previous, _)| *previous != desired) {
            self.desired_layout = Some((desired.clone(), context.now));
        }
        desired
    }

    /// Updates `down_since` with the members that are currently down.
    fn update_down_since(&mut self, context: &TransitionContext<'_>) {
        for (&id, member) in context.other_members {
            if member.is_up {
                self.down_since.remove(&id);
            } else {
                self.down_since.entry(id).or_insert(context.now);
            }
        }
        self.down_since.retain(|id, _| context.other_members.contains_key(id));
    }
}
