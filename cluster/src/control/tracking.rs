//! Which keys change, for clients that keep copies of what they have read ([`crate::tracking`]).
//!
//! While there are any, this node asks itself and every other member which keys have changed there since it asked last. What is
//! acknowledged at QUORUM is stored by members that answer, so one of them tells, however the row came there: written, repaired or
//! handed over. If one that counts as alive does not answer in time, it may have something to tell: then all copies go, and nothing may
//! be kept until it answers or counts as down. So no copy is older than [`Settings::staleness`](super::Settings::staleness), whatever is
//! lost on the way.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{Change, Changes};

use super::agenda::Part;
use super::{Control, Effect, Here, NEVER, send};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::tracking::Heard;

/// So often within the bound all are asked.
const QUESTIONS: u32 = 20;

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Tracking {
    is_on: bool,
    /// The number of the first change of this node's own that was not told.
    own: u64,
    members: BTreeMap<NodeId, Member>,
    /// What was said last of whether copies may be kept.
    is_informed: bool,
}

/// What was heard from another member.
#[derive(Clone, Copy, Debug, Default)]
struct Member {
    /// The question under way.
    asked_at: Option<MonoMicros>,
    /// When the last one was asked that was answered: all that had changed by then is known.
    known_at: Option<MonoMicros>,
    process: u64,
    next: u64,
}

impl Tracking {
    /// Whether all of them have told everything of the last `patience`.
    fn is_complete(&self, now: MonoMicros, patience: Duration) -> bool {
        self.members.values().all(|member| member.known_at.is_some_and(|at| now.since(at) < patience))
    }
}

impl Control {
    /// Begins to ask, if clients keep copies now.
    pub(super) fn look_at_tracking(&mut self, here: &Here) {
        if here.are_keys_tracked && !self.tracking.is_on {
            self.tracking.is_on = true;
            self.agenda.at(Part::Tracking, here.now.mono);
        }
    }

    /// Asks what has changed.
    pub(super) fn ask_for_changes(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        if !here.are_keys_tracked {
            if std::mem::take(&mut self.tracking).is_on {
                effects.push(Effect::Changed(Heard { changes: None, is_informed: false }));
            }
            return NEVER;
        }
        let (now, staleness) = (here.now.mono, here.settings.staleness);
        // The rest of the time is for telling the clients.
        let (pause, patience) = (staleness / QUESTIONS, staleness * 3 / 4);
        let members: Vec<NodeId> =
            self.topology.iter().flat_map(|topology| topology.present()).map(|member| member.id).collect();
        let is_asked =
            |id: &NodeId| *id != self.options.node && !self.peers.get(id).is_some_and(|peer| peer.is_down);
        let before = std::mem::take(&mut self.tracking.members);
        for id in members.into_iter().filter(is_asked) {
            let mut member = before.get(&id).copied().unwrap_or_default();
            // An answer may be lost.
            if member.asked_at.is_none_or(|at| now.since(at) >= patience / 4) {
                member.asked_at = Some(now);
                let question =
                    Message::AskChanges { asked_at: now, process: member.process, from: member.next };
                effects.push(send(id, &question));
            }
            self.tracking.members.insert(id, member);
        }
        let Changes { next, known } = self.store.changes_since(self.tracking.own);
        self.tracking.own = next;
        self.tell_changes(now, patience, known, effects);
        now + pause
    }

    /// A member wants to know what has changed here.
    pub(super) fn answer_changes(
        &self,
        from: NodeId,
        (asked_at, process, since): (MonoMicros, u64, u64),
        effects: &mut Vec<Effect>,
    ) {
        let own = self.options.actor.process();
        let mut changes = self.store.changes_since(since);
        changes.known = changes.known.filter(|_| process == own);
        effects.push(send(from, &Message::Changes { asked_at, process: own, changes }));
    }

    /// A member has told what has changed there.
    pub(super) fn hear_changes(
        &mut self,
        here: &Here,
        from: NodeId,
        (asked_at, process, changes): (MonoMicros, u64, Changes),
        effects: &mut Vec<Effect>,
    ) {
        // The answer to an earlier question comes again with the next.
        let member = self.tracking.members.get_mut(&from).filter(|member| member.asked_at == Some(asked_at));
        let Some(member) = member else { return };
        let Changes { next, known } = changes;
        *member = Member { asked_at: None, known_at: Some(asked_at), process, next };
        self.tell_changes(here.now.mono, here.settings.staleness * 3 / 4, known, effects);
    }

    fn tell_changes(
        &mut self,
        now: MonoMicros,
        patience: Duration,
        changes: Option<Vec<Change>>,
        effects: &mut Vec<Effect>,
    ) {
        let is_informed = self.tracking.is_complete(now, patience);
        let was_informed = std::mem::replace(&mut self.tracking.is_informed, is_informed);
        let changes = changes.filter(|_| is_informed || !was_informed);
        effects.push(Effect::Changed(Heard { changes, is_informed }));
    }
}
