//! Changes of the ring: nodes join it, leave it, or get another part of it, and nothing acknowledged is lost or hidden meanwhile.
//!
//! A change has two steps ([`Step`](crate::topology::Step)), each decided by a majority of the owners ([`crate::decide`]):
//!
//! 1. **Fill**: the new owners copy what they are to own, by the same comparisons that repair makes. Requests know nothing of it.
//! 2. **Bridge**: the old and the new owners must both agree to each request. Meanwhile each old owner puts up a *fence*: from
//!    then on it refuses what is asked by an earlier plan. Whoever still goes by one can get no majority any more. Then the new
//!    owners compare once more with enough old ones, behind their fences, and have all that was ever acknowledged.
//!
//! Then the ring is the new one. Until then all can be taken back. The steps are modelled exhaustively in
//! `cluster/tests/transition`; what is decided when, here.
//!
//! Every member drives this core once a second. It says what it has done itself ([`Progress`], by gossip), and proposes the next
//! step when all have done what it takes: the owner with the least id at once, the others later and later.

mod filled;
mod next;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{Hlc, SlotSet};

use crate::node::NodeId;
use crate::repair::Verified;
use crate::ring::Ring;
use crate::time::MonoMicros;
use crate::topology::{Layout, Plan, Topology};

pub use next::Obstacle;

/// Records a second that a node sends and takes in while the ring changes, unless configured otherwise.
pub const FILL_RATE_DEFAULT: u32 = 20_000;
/// How long an owner may be away before it is replaced, unless configured otherwise.
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(3 * 3_600);
/// How long the members must have been the same before a change begins: nodes that are started together join together.
const SETTLE: Duration = Duration::from_secs(5);
/// How much later each further owner proposes.
const PROPOSE_AFTER: Duration = Duration::from_secs(2);
/// How many owners keep proposing while no majority seems to be up. If all did, the messages would grow with the square of their number.
const MINORITY_PROPOSERS_MAX: usize = 3;
/// A fence is put up all the same if a peer still asks by an earlier plan after so long: it is frozen, or cut off.
const FENCE_FORCED_AFTER: Duration = Duration::from_secs(30);
/// Whoever is to become an owner and is down for so long is left out.
const JOINER_PATIENCE: Duration = Duration::from_secs(600);

/// What a node has done for the plan of an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The epoch.
    pub epoch: u64,
    /// What its clock showed once it refused what is asked by a plan from before requests went as they go now.
    pub fence: Option<Hlc>,
    /// How many of its slots it has compared, once for each old owner that it must compare them with.
    pub filled: u32,
    /// How many it must. If it leaves, how many hints it has yet to hand over, too.
    pub slots: u32,
    /// For how long it has known of the plan, in seconds, and how many bytes it has received for comparing since.
    pub seconds: u32,
    pub bytes: u64,
}

impl Progress {
    /// Whether it has all that it must have.
    #[must_use]
    pub const fn is_filled(&self) -> bool {
        self.filled == self.slots
    }

    /// How much of that is done, in percent.
    #[must_use]
    pub fn percent(&self) -> u8 {
        let done = u64::from(self.filled) * 100 / u64::from(self.slots.max(1));
        if self.slots == 0 { 100 } else { u8::try_from(done).unwrap_or(100) }
    }

    /// How long the rest may take, if it goes on as before; `None` while nothing can be said.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        let (done, left) = (u64::from(self.filled), u64::from(self.slots.saturating_sub(self.filled)));
        (u64::from(self.seconds) * left).checked_div(done)
    }
}

/// What is known of a member.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known {
    /// Whether it answers.
    pub is_up: bool,
    /// How long it has not, as far as this node has seen while most members answered.
    pub away: Duration,
    /// What it has said last.
    pub progress: Progress,
}

/// What the core goes by.
#[derive(Clone, Copy)]
pub struct Around<'a> {
    /// The time.
    pub now: MonoMicros,
    /// This node's hybrid clock.
    pub clock: Hlc,
    /// This node.
    pub node: NodeId,
    /// The document.
    pub topology: &'a Topology,
    /// Who keeps what by its plan, or is to.
    pub keepers: &'a Ring,
    /// What this node has compared.
    pub verified: &'a Verified,
    /// How many keys it keeps hints for.
    pub hints: u64,
    /// How many bytes it has received for comparing since it started.
    pub received: u64,
    /// An owner that is away for longer is replaced by the others; never, if that is zero.
    pub replace_after: Duration,
    /// The other members.
    pub others: &'a BTreeMap<NodeId, Known>,
}

/// What is to be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Have every coordinator refuse what is asked by an epoch before this one, if none of its peers may ask so any more, or in
    /// any case. Answered by [`Transition::fenced`].
    Fence {
        /// The epoch.
        epoch: u64,
        /// In any case.
        is_forced: bool,
    },
    /// Compare these slots soon with whoever keeps them.
    Compare(SlotSet),
    /// Propose this as the next plan.
    Propose(Plan),
}

/// See the [module](self).
#[derive(Debug)]
pub struct Transition {
    /// The epoch that is known, and since when, by both clocks.
    epoch: u64,
    known_at: MonoMicros,
    known_clock: Hlc,
    /// How many bytes had been received by then.
    received: u64,
    /// The epoch of the last fence, and what the clock showed then.
    fence: Option<(u64, Hlc)>,
    /// What the ring is to be, and since when.
    wanted: Option<(Layout, MonoMicros)>,
    /// Since when members have been down.
    down: BTreeMap<NodeId, MonoMicros>,
    /// Since when there has been something to propose.
    ready: Option<(Plan, MonoMicros)>,
    progress: Progress,
    obstacle: Option<Obstacle>,
}

impl Transition {
    /// Nothing known yet.
    #[must_use]
    pub fn new(now: MonoMicros) -> Transition {
        Transition {
            epoch: 0,
            known_at: now,
            known_clock: Hlc::ZERO,
            received: 0,
            fence: None,
            wanted: None,
            down: BTreeMap::new(),
            ready: None,
            progress: Progress::default(),
            obstacle: None,
        }
    }

    /// What this node has done, for the others.
    #[must_use]
    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// What keeps the ring from being as it is wanted, if it is not.
    #[must_use]
    pub fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref()
    }

    /// All coordinators refuse what is asked by an epoch before `epoch`, all that they had taken is stored, and then the clock
    /// showed `clock`.
    pub fn fenced(&mut self, epoch: u64, clock: Hlc) {
        if self.fence.is_none_or(|(known, _)| known < epoch) {
            self.fence = Some((epoch, clock));
        }
    }

    /// To be called once a second.
    pub fn step(&mut self, around: &Around<'_>) -> Vec<Effect> {
        let (plan, now) = (&around.topology.plan, around.now);
        let mut effects = Vec::new();
        if plan.epoch != self.epoch {
            (self.epoch, self.known_at, self.known_clock) = (plan.epoch, now, around.clock);
            self.received = around.received;
            self.ready = None;
        }
        self.note_down(around);
        let is_fenced = self.fence.is_some_and(|(epoch, _)| epoch >= plan.routed_since);
        if !is_fenced && plan.routed_since > 1 {
            let is_forced = now.since(self.known_at) >= FENCE_FORCED_AFTER;
            effects.push(Effect::Fence { epoch: plan.routed_since, is_forced });
        }
        let fence = self.fence.filter(|_| is_fenced).map(|(_, clock)| clock);
        let (filled, lacking) = filled::look(around, self.known_clock, fence);
        self.progress = Progress {
            epoch: plan.epoch,
            fence,
            seconds: u32::try_from(now.since(self.known_at).as_secs()).unwrap_or(u32::MAX),
            bytes: around.received.saturating_sub(self.received),
            ..filled
        };
        if next::is_leaving(plan, around.node) {
            // What it keeps for others it hands over first.
            self.progress.slots += u32::try_from(around.hints).unwrap_or(u32::MAX);
        }
        if !lacking.is_empty() {
            effects.push(Effect::Compare(lacking));
        }
        effects.extend(self.propose(around));
        effects
    }

    /// Proposes the next plan when it is this node's turn.
    fn propose(&mut self, around: &Around<'_>) -> Option<Effect> {
        let wanted = self.wanted(around);
        let next = next::plan(around, self.progress, &wanted);
        self.obstacle = next.as_ref().err().cloned();
        let now = around.now;
        let Ok(Some(plan)) = next else {
            self.ready = None;
            return None;
        };
        let is_settled = self.wanted.as_ref().is_some_and(|(_, since)| now.since(*since) >= SETTLE);
        if around.topology.plan.change.is_none() && !is_settled {
            return None;
        }
        let since = match &self.ready {
            Some((known, since)) if *known == plan => *since,
            _ => now,
        };
        self.ready = Some((plan.clone(), since));
        let owners = &around.topology.plan.layout.owners;
        let is_up = |owner: &&NodeId| {
            **owner == around.node || around.others.get(owner).is_some_and(|other| other.is_up)
        };
        let rank = owners.keys().filter(is_up).take_while(|&&owner| owner != around.node).count();
        if rank >= MINORITY_PROPOSERS_MAX && 2 * owners.keys().filter(is_up).count() <= owners.len() {
            return None;
        }
        let turn = since + PROPOSE_AFTER * u32::try_from(rank).unwrap_or(u32::MAX);
        (owners.contains_key(&around.node) && now >= turn).then_some(Effect::Propose(plan))
    }

    /// What the ring is to be, without those that have been down for long.
    fn wanted(&mut self, around: &Around<'_>) -> Layout {
        let mut wanted = around.topology.wanted();
        let layout = &around.topology.plan.layout;
        wanted.owners.retain(|id, _| {
            let is_gone = self.down.get(id).is_some_and(|&since| around.now.since(since) >= JOINER_PATIENCE);
            layout.owners.contains_key(id) || !is_gone
        });
        let gone = next::long_gone(around, &wanted);
        wanted.owners.retain(|id, _| !gone.contains(id));
        if self.wanted.as_ref().is_none_or(|(known, _)| *known != wanted) {
            self.wanted = Some((wanted.clone(), around.now));
        }
        wanted
    }

    fn note_down(&mut self, around: &Around<'_>) {
        for (&id, known) in around.others {
            if known.is_up {
                self.down.remove(&id);
            } else {
                self.down.entry(id).or_insert(around.now);
            }
        }
        self.down.retain(|id, _| around.others.contains_key(id));
    }
}
