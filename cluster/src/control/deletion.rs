//! Forgetting what was deleted: when that may be, what this node keeps for others, and who was away for too long.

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

/// How often is looked who is up, and whether anything can be forgotten.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often a node looks what it keeps for others, in parts of the grace period, and no oftener than that.
const KEPT_PARTS: u32 = 24;
const KEPT_EVERY_MIN: Duration = Duration::from_secs(5);
/// Leftovers of others that are older than this part of the grace period are forgotten, if nothing names them.
const LEFTOVER_PARTS: u32 = 2;
/// How often the log says who holds purging up, if that has changed.
const SAY_EVERY: Duration = Duration::from_secs(60);

impl Control {
    /// Lets purging go on.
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

    /// A statement about purging has come.
    pub(super) fn hear_purge(&mut self, here: &Here, from: NodeId, bytes: &[u8]) -> Result<(), Malformed> {
        let Some(purge) = &mut self.purge else { return Ok(()) };
        self.agenda.soon(Part::Purge, here.now.mono);
        purge.receive(here.now.mono, from, bytes)
    }

    /// A job for purging is done.
    pub(super) fn purge_done(&mut self, here: &Here, done: Done, took: Duration, effects: &mut Vec<Effect>) {
        let now = here.now.mono;
        match (done, &mut self.purge) {
            (Done::HorizonsRaised(result), Some(purge)) => {
                let is_stored = or_news(result, "raise purge horizons", effects).is_some();
                purge.raised(now, self.clock.mark(here.now.wall), is_stored);
            }
            (Done::Purged(steps), Some(purge)) => {
                purge.purged(now, took, or_news(steps, "remove what is dead", effects));
            }
            (Done::Kept(floor), _) => {
                let floor = or_news(floor, "look what this node keeps for others", effects);
                self.floor = floor.unwrap_or(self.floor);
                let every = (here.settings.grace / KEPT_PARTS).max(KEPT_EVERY_MIN);
                self.agenda.at(Part::Kept, now + every);
            }
            _ => {}
        }
        self.agenda.soon(Part::Purge, now);
    }

    /// Looks what this node keeps for others, once it has compared all that it keeps with all who keep it, since its disk was
    /// empty: before that it may lack what it should hold, and says nothing of what it keeps.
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
        // Once that is done.
        NEVER
    }

    /// Keeps account of who is away.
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

    /// Before when this node keeps nothing for others, if it knows.
    pub(super) fn known_floor(&self) -> Option<Hlc> {
        Some(self.floor).filter(|floor| *floor > Hlc::ZERO)
    }

    /// Whether anything can be as old as the grace period, as far as the node has a time to tell, and a store that works.
    fn may_forget(&self, here: &Here) -> bool {
        let can_be_old = here.now.wall.0 > millis(here.settings.grace);
        can_be_old && self.topology.is_some() && self.clock.is_settled() && self.store.poisoned().is_none()
    }

    /// What members say that they keep nothing for others before, this node's own word included. While members have lapsed,
    /// only those count that have this node's document, and so refuse the same ones.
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

    /// What is seen of the other members that own something.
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
