//! Invalidation for client-side caching: finds the keys that have changed ([`crate::tracking`]).
//!
//! While any client has enabled `CLIENT TRACKING`, this node polls its own store and every other member for
//! the keys changed since the last poll. A write acknowledged at QUORUM is stored on a majority of its key's
//! replicas, so the poll finds it as long as one replica of that majority answers. Members report every new
//! row, whether it arrived by a write, by a repair or by hinted handoff.
//!
//! If a member is considered up but does not reply in time, it may have changes that this node does not know
//! about. In that case all cache entries are invalidated, and clients must not cache anything until the
//! member replies or is considered down. Therefore no cache entry stays outdated for longer than the
//! *staleness bound* ([`tracking_staleness`](super::ControlSettings::tracking_staleness)), even if messages
//! are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use gyre_storage::{KeyChange, KeyChanges};

use super::timers::Task;
use super::{Control, ControlContext, ControlEffect, NEVER, send};
use crate::message::Message;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::tracking::WriteNotifications;

/// The poll interval is the staleness bound divided by this number.
const POLLS_PER_STALENESS_BOUND: u32 = 20;

/// State of the task that polls for changed keys. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Tracking {
    is_enabled: bool,
    /// The store numbers its changes sequentially. This is the number of the first local change that has not
    /// been passed on to the clients yet.
    next_local_change: u64,
    members: BTreeMap<NodeId, PollState>,
    /// Whether clients may cache, according to the last [`ControlEffect::Invalidate`] that was emitted.
    is_caching_allowed: bool,
}

/// Polling state of another member.
#[derive(Clone, Copy, Debug, Default)]
struct PollState {
    /// When the outstanding poll was sent.
    sent_at: Option<MonoMicros>,
    /// The time at which this node sent the most recent poll that the member has answered. This node knows of
    /// all changes on the member up to that time.
    complete_as_of: Option<MonoMicros>,
    /// The process ID in the member's last reply. It is not an OS PID, but a number that changes when the
    /// member restarts.
    process_id: u64,
    /// Sequence number of the first change that the member's process has not reported yet.
    next_change: u64,
}

impl Tracking {
    /// Whether every polled member has replied to a poll sent within the last `timeout`.
    fn have_all_members_replied(&self, now: MonoMicros, timeout: Duration) -> bool {
        self.members.values().all(|member| member.complete_as_of.is_some_and(|at| now.since(at) < timeout))
    }
}

impl Control {
    /// Starts polling if clients have begun to track keys.
    pub(super) fn start_tracking_if_needed(&mut self, context: &ControlContext) {
        if context.are_keys_tracked && !self.tracking.is_enabled {
            self.tracking.is_enabled = true;
            self.timers.schedule(Task::PollChangedKeys, context.now.mono);
        }
    }

    /// Polls the local store and the other members for changed keys. Returns the time of the next poll.
    pub(super) fn poll_changes(&mut self, context: &ControlContext) -> MonoMicros {
        if !context.are_keys_tracked {
            if std::mem::take(&mut self.tracking).is_enabled {
                self.effects.push(ControlEffect::Invalidate(WriteNotifications {
                    changes: None,
                    is_up_to_date: false,
                }));
            }
            return NEVER;
        }
        let (now, staleness) = (context.now.mono, context.settings.tracking_staleness);
        // Members have three quarters of the staleness bound to reply. The last quarter is reserved for
        // notifying the clients.
        let (poll_interval, timeout) = (staleness / POLLS_PER_STALENESS_BOUND, staleness * 3 / 4);
        let members: Vec<NodeId> = self
            .topology
            .iter()
            .flat_map(|topology| topology.current_members())
            // Writes from other datacenters are reported by the local replicas that apply them.
            .filter(|member| !self.datacenters.remote_nodes.contains(&member.id))
            .map(|member| member.id)
            .collect();
        let is_polled =
            |id: &NodeId| *id != self.options.node && !self.peers.get(id).is_some_and(|peer| peer.is_down);
        let previous_states = std::mem::take(&mut self.tracking.members);
        for id in members.into_iter().filter(is_polled) {
            let mut member = previous_states.get(&id).copied().unwrap_or_default();
            // Send a poll if none is outstanding, or if the reply is so late that it may have been lost.
            if member.sent_at.is_none_or(|at| now.since(at) >= timeout / 4) {
                member.sent_at = Some(now);
                let request = Message::ChangesRequest {
                    requested_at: now,
                    run_id: member.process_id,
                    from_sequence: member.next_change,
                };
                self.effects.push(send(id, &request));
            }
            self.tracking.members.insert(id, member);
        }
        let KeyChanges { next_position: next_change, changes: changed_keys } =
            self.store.changes_since(self.tracking.next_local_change);
        self.tracking.next_local_change = next_change;
        self.emit_invalidation(now, timeout, changed_keys);
        now + poll_interval
    }

    /// Replies to a member's poll with the local changes starting at sequence number `first_change`. Sequence
    /// numbers are valid only within one process, so if this node has restarted and `process_id` refers to
    /// its previous process, the reply says that any key may have changed.
    pub(super) fn on_changes_request(
        &mut self,
        from: NodeId,
        (sent_at, process_id, first_change): (MonoMicros, u64, u64),
    ) {
        let own_process_id = self.options.actor.process_bits();
        let mut changes = self.store.changes_since(first_change);
        changes.changes = changes.changes.filter(|_| process_id == own_process_id);
        self.effects
            .push(send(from, &Message::Changes { requested_at: sent_at, run_id: own_process_id, changes }));
    }

    /// Handles a member's reply to a poll.
    pub(super) fn on_changes_response(
        &mut self,
        context: &ControlContext,
        from: NodeId,
        (sent_at, process_id, changes): (MonoMicros, u64, KeyChanges),
    ) {
        // Ignore replies to earlier polls: the reply to the current poll repeats their changes.
        let member = self.tracking.members.get_mut(&from).filter(|member| member.sent_at == Some(sent_at));
        let Some(member) = member else { return };
        let KeyChanges { next_position: next_change, changes: changed_keys } = changes;
        *member = PollState { sent_at: None, complete_as_of: Some(sent_at), process_id, next_change };
        self.emit_invalidation(context.now.mono, context.settings.tracking_staleness * 3 / 4, changed_keys);
    }

    /// Emits an effect that lists the changed keys and says whether clients may cache values. If `changes` is
    /// `None`, or if caching was allowed until now and no longer is, all cache entries are invalidated.
    fn emit_invalidation(&mut self, now: MonoMicros, timeout: Duration, changes: Option<Vec<KeyChange>>) {
        let is_caching_allowed = self.tracking.have_all_members_replied(now, timeout);
        let was_caching_allowed =
            std::mem::replace(&mut self.tracking.is_caching_allowed, is_caching_allowed);
        let changes = changes.filter(|_| is_caching_allowed || !was_caching_allowed);
        self.effects.push(ControlEffect::Invalidate(WriteNotifications {
            changes,
            is_up_to_date: is_caching_allowed,
        }));
    }
}
