//! Invalidation for client-side caching: finds the keys that have changed ([`crate::tracking`]).
//!
//! While any client tracks keys, this node polls its own store and every other member for the keys changed
//! since the last poll. A write acknowledged at QUORUM is stored on members that reply, so at least one of
//! them reports it, whether the row arrived by a write, a repair or a hint. A member that is considered up
//! but does not reply in time may have unreported changes. In that case all cache entries are invalidated,
//! and clients may cache nothing until the member replies or is considered down. No entry is therefore staler
//! than [`Settings::staleness`](super::Settings::staleness), even if messages are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{Change, Changes};

use super::agenda::Part;
use super::{Control, Effect, Here, NEVER, send};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::tracking::Heard;

/// Number of polls per staleness bound.
const QUESTIONS: u32 = 20;

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Tracking {
    is_on: bool,
    /// Sequence number of the first local change that has not been reported.
    own: u64,
    members: BTreeMap<NodeId, Member>,
    /// Whether clients may cache, as last reported.
    is_informed: bool,
}

/// Polling state of another member.
#[derive(Clone, Copy, Debug, Default)]
struct Member {
    /// When the outstanding poll was sent.
    asked_at: Option<MonoMicros>,
    /// When the last answered poll was sent. All changes up to that time are known.
    known_at: Option<MonoMicros>,
    process: u64,
    next: u64,
}

impl Tracking {
    /// Whether every member has replied to a poll sent within the last `timeout`.
    fn is_complete(&self, now: MonoMicros, patience: Duration) -> bool {
        self.members.values().all(|member| member.known_at.is_some_and(|at| now.since(at) < patience))
    }
}

impl Control {
    /// Starts polling if clients have begun to track keys.
    pub(super) fn look_at_tracking(&mut self, here: &Here) {
        if here.are_keys_tracked && !self.tracking.is_on {
            self.tracking.is_on = true;
            self.agenda.at(Part::Tracking, here.now.mono);
        }
    }

    /// Polls the local store and the other members for changed keys.
    pub(super) fn ask_for_changes(&mut self, here: &Here, effects: &mut Vec<Effect>) -> MonoMicros {
        if !here.are_keys_tracked {
            if std::mem::take(&mut self.tracking).is_on {
                effects.push(Effect::Changed(Heard { changes: None, is_informed: false }));
            }
            return NEVER;
        }
        let (now, staleness) = (here.now.mono, here.settings.staleness);
        // The last quarter of the bound is reserved for notifying the clients.
        let (pause, patience) = (staleness / QUESTIONS, staleness * 3 / 4);
        let members: Vec<NodeId> =
            self.topology.iter().flat_map(|topology| topology.present()).map(|member| member.id).collect();
        let is_asked =
            |id: &NodeId| *id != self.options.node && !self.peers.get(id).is_some_and(|peer| peer.is_down);
        let before = std::mem::take(&mut self.tracking.members);
        for id in members.into_iter().filter(is_asked) {
            let mut member = before.get(&id).copied().unwrap_or_default();
            // Retry, since the reply may have been lost.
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

    /// Replies to a member's poll with the local changes.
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

    /// Handles a member's reply to a poll.
    pub(super) fn hear_changes(
        &mut self,
        here: &Here,
        from: NodeId,
        (asked_at, process, changes): (MonoMicros, u64, Changes),
        effects: &mut Vec<Effect>,
    ) {
        // Ignore replies to earlier polls: the reply to the current poll repeats their changes.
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
