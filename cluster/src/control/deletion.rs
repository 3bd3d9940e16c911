//! Drives tombstone GC, the retention floor (the oldest data held for other nodes), and member expiry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::Hlc;

use super::agenda::Part;
use super::{Control, Done, Effect, Here, Job, NEVER, News, or_news, send};
use crate::gossip::TopologyMark;
use crate::message::Message;
use crate::node::NodeId;
use crate::purge::absence::{AbsenceEffect, Seen};
use crate::purge::kept::Keeper;
use crate::purge::{self, Purge, has_compared_all};
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// Interval between checks of member liveness and of whether tombstone GC can run.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The retention floor is recomputed this many times per grace period, but at most once per `KEPT_EVERY_MIN`.
const KEPT_PARTS: u32 = 24;
const KEPT_EVERY_MIN: Duration = Duration::from_secs(5);
/// Orphaned rows that no hint or mark refers to are deleted once they are older than the grace period divided
/// by this.
const LEFTOVER_PARTS: u32 = 2;
/// Minimum interval between log messages about a change in the nodes that block tombstone GC.
const SAY_EVERY: Duration = Duration::from_secs(60);

impl Control {
    /// Advances tombstone GC.
    pub(super) fn purge(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let (now, grace) = (here.now.mono, here.settings.grace);
        if !self.may_forget(here) {
            return now + LOOK_EVERY;
        }
        let (floors, members) = (self.floors(), self.ring.members().iter().copied());
        let unheard: Vec<NodeId> = members.filter(|&member| !self.takes_rows(member)).collect();
        let purge = self.purge.get_or_insert_with(|| {
            let clock = self.clock.mark(here.now.wall);
            let horizons = |slot| self.store.purge_horizon(slot);
            Purge::new(self.options.node, grace, Arc::clone(&self.ring), horizons, now, clock)
        });
        purge.set_grace(grace);
        purge.set_ring(Arc::clone(&self.ring));
        purge.set_lapsed(self.lapsed.clone());
        unheard.into_iter().for_each(|member| purge.peer_down(member));
        let mut wanted = Vec::new();
        purge.step(here.now, self.repair.verified(), &floors, &mut wanted);
        effects.extend(wanted.into_iter().map(|effect| match effect {
            purge::Effect::Send { to, bytes } => send(to, &Message::Purge { bytes: &bytes }),
            purge::Effect::Raise(raised) => Effect::Job(Job::RaiseHorizons(raised)),
            purge::Effect::Purge { slots, keys } => Effect::Job(Job::Purge { slots, keys }),
        }));
        let (again, held_up_by) = (now + purge.wait(now), purge.status().held_up_by());
        if now.since(self.held_up.0) >= SAY_EVERY && self.held_up.1 != held_up_by {
            effects.push(Effect::News(News::PurgingHeldUp(held_up_by.clone())));
            self.held_up = (now, held_up_by);
        }
        again
    }

    /// Handles a peer's tombstone GC report.
    pub(super) fn hear_purge(&mut self, here: &Here, from: NodeId, bytes: &[u8]) -> Result<(), Malformed> {
        let Some(purge) = &mut self.purge else { return Ok(()) };
        self.agenda.soon(Part::Purge, here.now.mono);
        purge.receive(here.now.mono, from, bytes)
    }

    /// Handles a completed tombstone GC job.
    pub(super) fn purge_done(&mut self, here: &Here, done: Done, took: Duration, effects: &mut Vec<Effect>) {
        let now = here.now.mono;
        match (done, &mut self.purge) {
            (Done::HorizonsRaised(result), Some(purge)) => {
                let is_stored = or_news(result, "raise the GC watermarks", effects).is_some();
                purge.raised(now, self.clock.mark(here.now.wall), is_stored);
            }
            (Done::Purged(steps), Some(purge)) => {
                purge.purged(now, took, or_news(steps, "purge tombstones", effects));
            }
            (Done::Kept(floor), _) => {
                let floor = or_news(floor, "scan the data held for other nodes", effects);
                self.floor = floor.unwrap_or(self.floor);
                let every = (here.settings.grace / KEPT_PARTS).max(KEPT_EVERY_MIN);
                self.agenda.at(Part::Kept, now + every);
            }
            _ => {}
        }
        self.agenda.soon(Part::Purge, now);
    }

    /// Recomputes the retention floor. A node that started with an empty disk first has to complete
    /// anti-entropy for all of its slots with all of their replicas: until then it may lack data, and it
    /// publishes no floor.
    pub(super) fn look_for_kept(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let node = self.options.node;
        let is_whole = || has_compared_all(self.repair.verified(), &self.ring, &self.lapsed, node);
        if !self.may_forget(here) || !is_whole() {
            return here.now.mono + KEPT_EVERY_MIN;
        }
        let clock = self.clock.mark(here.now.wall);
        let old_ms = millis(here.settings.grace / LEFTOVER_PARTS);
        effects.push(Effect::Job(Job::LookForKept {
            ring: Arc::clone(&self.ring),
            keeper: Keeper { node, actor: self.options.actor.clone() },
            clock,
            forget_before: Hlc::from_millis(clock.millis().saturating_sub(old_ms)),
        }));
        // Rescheduled when the job completes.
        NEVER
    }

    /// Tracks how long members have been down.
    pub(super) fn watch_absences(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        let now = here.now.mono;
        if self.may_forget(here) {
            let (seen, is_whole) = (self.seen(), self.known_floor().is_some());
            let grace = here.settings.grace;
            let wanted = self.absences.step(now, grace, &self.ring, &seen, &self.lapsed, is_whole);
            effects.extend(wanted.into_iter().map(|effect| match effect {
                AbsenceEffect::Save(bytes) => Effect::Job(Job::SaveAbsences(bytes)),
                AbsenceEffect::Lapse(vote) => Effect::Lapse(vote),
            }));
        }
        now + LOOK_EVERY
    }

    /// The retention floor, if known: this node holds no older data for other nodes.
    pub(super) fn known_floor(&self) -> Option<Hlc> {
        Some(self.floor).filter(|floor| *floor > Hlc::ZERO)
    }

    /// Whether tombstone GC can run: data can be as old as the grace period, the cluster exists, the clock
    /// has settled, and the store has not failed.
    fn may_forget(&self, here: &Here) -> bool {
        let can_be_old = here.now.wall.0 > millis(here.settings.grace);
        can_be_old && self.topology.is_some() && self.clock.is_settled() && self.store.poisoned().is_none()
    }

    /// The retention floors of all members, including this node. While any member is expired, a floor counts
    /// only if its node has the same topology document as this one, and therefore rejects the same members.
    fn floors(&self) -> BTreeMap<NodeId, Hlc> {
        let refusing = self.topology.as_ref().filter(|_| !self.lapsed.is_empty());
        let refusing = refusing.map(|topology| TopologyMark::of(topology));
        let said = self.views.iter().filter_map(|view| {
            let about = view.about.as_ref()?;
            let counts = refusing.is_none_or(|mark| about.topology == mark);
            Some((view.id, about.floor.filter(|_| counts)?))
        });
        said.chain([(self.options.node, self.floor)]).collect()
    }

    /// The observed state of the other members of the ring.
    fn seen(&self) -> BTreeMap<NodeId, Seen> {
        let (own, ring) = (self.options.node, &self.ring);
        let members = self.topology.iter().flat_map(|topology| topology.members.values());
        let others = members.filter(|member| ring.contains(member.id) && member.id != own);
        others
            .map(|member| {
                let about = self.view(member.id).and_then(|view| view.about.as_ref());
                let seen = Seen {
                    is_up: self.is_seen(member.id),
                    incarnation: member.incarnation,
                    is_whole: about.is_some_and(|about| about.floor.is_some()),
                    votes: about.map(|about| about.away.clone()).unwrap_or_default(),
                };
                (member.id, seen)
            })
            .collect()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
