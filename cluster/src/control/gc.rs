//! Drives tombstone GC and member expiry.
//!
//! The *retention floor* is the timestamp of the oldest data that a node holds for other nodes, such as
//! hints. A tombstone must be kept if it is newer than the floor of at least one node. Otherwise that node
//! could later deliver an older value, and bring the deleted key back.
//!
//! *Member expiry* marks a member as expired once it has been down for longer than the *grace period* (the
//! setting `tombstone-grace`), so that tombstone GC can continue without that member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::Hlc;

use super::timers::Task;
use super::{Control, ControlContext, ControlEffect, ControlEvent, JobResult, StorageJob, ok_or_log, send};
use crate::gossip::TopologyFingerprint;
use crate::message::Message;
use crate::node::NodeId;
use crate::time::{MonoMicros, millis};
use crate::tombstone_gc::member_expiry::{MemberExpiryEffect, ObservedMember};
use crate::tombstone_gc::{GcEffect, TombstoneGc};
use crate::wire::Malformed;

/// Interval at which this node checks which members are down, and whether tombstone GC can run.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between log messages about a change in the nodes that block tombstone GC.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

impl Control {
    /// Advances tombstone GC, and returns the time at which it should next run.
    pub(super) fn run_gc(&mut self, context: &ControlContext) -> MonoMicros {
        let (now, grace_period) = (context.now.mono, context.settings.tombstone_grace);
        if !self.can_run_gc(context) {
            return now + CHECK_INTERVAL;
        }
        let (retention_floors, members) = (self.retention_floors(), self.ring.members().iter().copied());
        let unavailable_members: Vec<NodeId> = members.filter(|&member| !self.is_available(member)).collect();
        let gc = self.gc.get_or_insert_with(|| {
            let hlc = self.clock.mark(context.now.wall);
            let watermarks = |slot| self.store.gc_watermark(slot);
            TombstoneGc::new(self.options.node, grace_period, Arc::clone(&self.ring), watermarks, now, hlc)
        });
        gc.set_grace(grace_period);
        gc.set_ring(Arc::clone(&self.ring));
        gc.set_expired_members(self.expired_members.clone());
        unavailable_members.into_iter().for_each(|member| gc.peer_down(member));
        let mut core_effects = Vec::new();
        gc.step(context.now, self.repair.verified_times(), &retention_floors, &mut core_effects);
        self.effects.extend(core_effects.into_iter().map(|effect| match effect {
            GcEffect::Send { to, bytes } => send(to, &Message::TombstoneGc { bytes: &bytes }),
            GcEffect::RaiseWatermarks(watermarks) => {
                ControlEffect::Job(StorageJob::RaiseWatermarks(watermarks))
            }
            GcEffect::Purge { slots, keys_max } => ControlEffect::Job(StorageJob::Purge { slots, keys_max }),
        }));
        let (next_run, blocked_by) = (now + gc.next_step_delay(now), gc.status().blocked_by());
        if now.since(self.gc_blockers_logged.0) >= LOG_INTERVAL && self.gc_blockers_logged.1 != blocked_by {
            self.effects.push(ControlEffect::Log(ControlEvent::GcBlocked(blocked_by.clone())));
            self.gc_blockers_logged = (now, blocked_by);
        }
        next_run
    }

    /// Handles a tombstone GC message from a peer.
    pub(super) fn on_gc_message(
        &mut self,
        context: &ControlContext,
        from: NodeId,
        bytes: &[u8],
    ) -> Result<(), Malformed> {
        let Some(gc) = &mut self.gc else { return Ok(()) };
        self.timers.schedule_soon(Task::TombstoneGc, context.now.mono);
        gc.receive(context.now.mono, from, bytes)
    }

    /// Handles a completed tombstone GC job.
    pub(super) fn on_gc_job_done(
        &mut self,
        context: &ControlContext,
        job_result: JobResult,
        elapsed: Duration,
    ) {
        let now = context.now.mono;
        match (job_result, &mut self.gc) {
            (JobResult::WatermarksRaised(result), Some(gc)) => {
                let is_stored = ok_or_log(result, "raise the GC watermarks", &mut self.effects).is_some();
                gc.on_watermarks_raised(now, self.clock.mark(context.now.wall), is_stored);
            }
            (JobResult::Purged(steps), Some(gc)) => {
                gc.on_purged(now, elapsed, ok_or_log(steps, "purge tombstones", &mut self.effects));
            }

            _ => {}
        }
        self.timers.schedule_soon(Task::TombstoneGc, now);
    }

    /// Tracks how long members have been down. Marks a member as expired once all other members agree that it
    /// has been down for longer than the grace period.
    pub(super) fn track_downtime(&mut self, context: &ControlContext) -> MonoMicros {
        let now = context.now.mono;
        if self.can_run_gc(context) {
            let (observed_members, has_complete_data) =
                (self.observed_members(), self.known_retention_floor().is_some());
            let grace_period = context.settings.tombstone_grace;
            let core_effects = self.downtimes.step(
                now,
                grace_period,
                &self.ring,
                &observed_members,
                &self.expired_members,
                has_complete_data,
            );
            self.effects.extend(core_effects.into_iter().map(|effect| match effect {
                MemberExpiryEffect::Save(bytes) => ControlEffect::Job(StorageJob::SaveDowntimes(bytes)),
                MemberExpiryEffect::Expire(vote) => ControlEffect::ExpireMember(vote),
            }));
        }
        now + CHECK_INTERVAL
    }

    /// This node's retention floor, or `None` if it is not known yet.
    pub(super) fn known_retention_floor(&self) -> Option<Hlc> {
        Some(self.retention_floor).filter(|retention_floor| *retention_floor > Hlc::ZERO)
    }

    /// Whether tombstone GC can run: it is enabled, the cluster exists, this node has checked its clock
    /// against its peers' clocks, and the store has not failed. Tombstone GC is disabled if the grace period
    /// is longer than the time that has passed since the Unix epoch.
    pub(super) fn can_run_gc(&self, context: &ControlContext) -> bool {
        let is_gc_enabled = context.now.wall.0 > millis(context.settings.tombstone_grace);
        is_gc_enabled
            && self.topology.is_some()
            && self.clock.is_trusted()
            && self.store.poison_error().is_none()
    }

    /// The retention floors of all members, including this node. While any member is expired, a peer's floor
    /// is included only if that peer has the same topology as this node. Only then is it certain that the
    /// peer knows which members are expired, and will reject old data that those members send.
    fn retention_floors(&self) -> BTreeMap<NodeId, Hlc> {
        let required_topology = self.topology.as_ref().filter(|_| !self.expired_members.is_empty());
        let required_topology = required_topology.map(|topology| TopologyFingerprint::of(topology));
        let peer_floors = self.peer_views.iter().filter_map(|view| {
            let node_state = view.node_state.as_ref()?;
            let has_required_topology =
                required_topology.is_none_or(|fingerprint| node_state.topology_fingerprint == fingerprint);
            Some((view.id, node_state.retention_floor.filter(|_| has_required_topology)?))
        });
        peer_floors.chain([(self.options.node, self.retention_floor)]).collect()
    }

    /// What this node knows about each other member of the ring, as input to member expiry.
    fn observed_members(&self) -> BTreeMap<NodeId, ObservedMember> {
        let (this_node, ring) = (self.options.node, &self.ring);
        let members = self.topology.iter().flat_map(|topology| topology.members.values());
        let other_members = members.filter(|member| ring.contains(member.id) && member.id != this_node);
        other_members
            .map(|member| {
                let node_state = self.peer_view(member.id).and_then(|view| view.node_state.as_ref());
                let observed_member = ObservedMember {
                    is_up: self.is_alive(member.id),
                    incarnation: member.incarnation,
                    // A node gossips a floor only once it has all of its data.
                    has_complete_data: node_state
                        .is_some_and(|node_state| node_state.retention_floor.is_some()),
                    votes: node_state.map(|node_state| node_state.expiry_votes.clone()).unwrap_or_default(),
                };
                (member.id, observed_member)
            })
            .collect()
    }
}
