//! Closes the gaps of [log shipping](crate::shipping) by anti-entropy, and measures the replication lag.
//!
//! Anti-entropy copies key by key. It yields to the shipping queues, so that it does not deliver a part of a
//! transaction that is still queued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_storage::Hlc;

use super::api::{ControlContext, DatacenterStatus};
use super::timers::Task;
use super::{Control, NEVER};
use crate::node::NodeId;
use crate::repair::{WorkId, WorkOutput};
use crate::ring::Datacenter;
use crate::shipping::{BACKLOG_AGE, ShippingState};
use crate::time::MonoMicros;
use crate::topology::Topology;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The time within which all nodes learn of a backlog.
const BACKLOG_NOTICE_TIME: Duration = Duration::from_secs(2);
/// The time that the rows of a gap take to reach their local replicas, plus the skew of the hybrid logical clocks.
const GAP_MARGIN_MS: u64 = 500;
/// Queued writes are discarded after `tombstone-grace` divided by this number, before they could revive deleted data.
const QUEUE_AGE_DIVISOR: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Datacenters {
    /// The members whose replicas no local operation of this node uses.
    pub(super) remote_nodes: BTreeSet<NodeId>,
    pub(super) announced: ShippingState,
    pub(super) statuses: Vec<DatacenterStatus>,
    /// The latest gap of any node, or the latest event that may have caused one.
    last_gap: Hlc,
    /// Since when each datacenter has had an open gap.
    behind_since: BTreeMap<String, MonoMicros>,
    /// When this node last saw a peer go down or return.
    disturbed_at: MonoMicros,
    is_repair_postponed: bool,
}

impl Datacenters {
    pub(super) fn postpones_repair_with(&self, peer: NodeId) -> bool {
        self.is_repair_postponed && self.remote_nodes.contains(&peer)
    }
}

impl Control {
    pub(super) fn on_datacenters_changed(&mut self, context: &ControlContext, topology: &Topology) {
        let own = &self.options.datacenter;
        let has_local_ring = topology.plan.layout.owner_counts().contains_key(&own[..])
            && self.ring.local(own).datacenters().is_empty();
        let remote = topology.current_members().filter(|member| has_local_ring && member.datacenter != *own);
        self.datacenters.remote_nodes = remote.map(|member| member.id).collect();
        if self.topology.as_ref().is_none_or(|current| current.plan != topology.plan) {
            self.on_possible_gap(context);
            self.timers.schedule(Task::Datacenters, context.now.mono);
        }
    }

    /// A node that goes down loses its queue. One that returns may have a backlog that it has yet to announce.
    pub(super) fn on_possible_gap(&mut self, context: &ControlContext) {
        if !self.ring.datacenters().is_empty() {
            self.datacenters.last_gap = self.datacenters.last_gap.max(self.clock.latest());
            self.datacenters.disturbed_at = context.now.mono;
            self.postpone_remote_repair(context, true);
        }
    }

    fn postpone_remote_repair(&mut self, context: &ControlContext, is_postponed: bool) {
        if std::mem::replace(&mut self.datacenters.is_repair_postponed, is_postponed) != is_postponed {
            self.linked_peers().into_iter().for_each(|peer| self.on_peer_changed(context, peer));
        }
    }

    pub(super) fn check_datacenters(&mut self, context: &ControlContext) -> MonoMicros {
        let (ring, queue, now) =
            (Arc::clone(&self.ring), Arc::clone(&self.options.shipping_queue), context.now.mono);
        let others =
            Vec::from_iter(ring.datacenters().iter().filter(|other| other.name != self.options.datacenter));
        let age_max = context.settings.tombstone_grace / QUEUE_AGE_DIVISOR;
        // A datacenter that is no longer on the ring receives nothing more.
        let has_left = |name: &str| {
            others.iter().all(|other| other.name != name)
                && self.topology.iter().all(|topology| topology.plan.transition.is_none())
        };
        if queue.discard(|name, created_at| now.since(created_at) > age_max || has_left(name)) {
            queue.record_gap(self.clock.mark(context.now.wall));
        }
        let has_backlog = others.iter().any(|other| {
            queue.has_backlog(&other.name, now)
                && other.ring.members().iter().any(|node| self.is_available(*node))
        });
        let own_state = ShippingState { last_gap: queue.last_gap(), has_backlog };
        if std::mem::replace(&mut self.datacenters.announced, own_state) != own_state {
            self.announce_node_state(context);
        }
        let peers =
            self.gossip.iter().flat_map(|gossip| gossip.peers(now)).filter(|view| self.is_alive(view.id));
        let states =
            Vec::from_iter(peers.filter_map(|view| Some(view.node_state?.shipping)).chain([own_state]));
        self.datacenters.last_gap =
            states.iter().map(|state| state.last_gap).fold(self.datacenters.last_gap, Hlc::max);
        let may_have_backlog = states.iter().any(|state| state.has_backlog)
            || now.since(self.datacenters.disturbed_at) < BACKLOG_NOTICE_TIME;
        self.postpone_remote_repair(context, may_have_backlog && !others.is_empty());
        self.datacenters.statuses = others.iter().map(|other| self.close_gaps(context, other)).collect();
        if ring.datacenters().is_empty() { NEVER } else { now + CHECK_INTERVAL }
    }

    /// Requests anti-entropy with the nodes of `other` that have not been compared since the last gap.
    fn close_gaps(&mut self, context: &ControlContext, other: &Datacenter) -> DatacenterStatus {
        let (clock, due) = (
            self.clock.mark(context.now.wall),
            Hlc::from_millis(self.datacenters.last_gap.millis() + GAP_MARGIN_MS),
        );
        let reachable =
            Vec::from_iter(other.ring.members().iter().copied().filter(|node| self.is_available(*node)));
        let verified_times = reachable.iter().filter_map(|peer| self.repair.verify_since(*peer, due, clock));
        let verified_time = verified_times.min().or(reachable.is_empty().then_some(Hlc::ZERO));
        // The age of a gap is measured in monotonic time, because `clock` stands still until it is trusted.
        let now = context.now.mono;
        let noticed_at = self.datacenters.behind_since.remove(&other.name).unwrap_or(now);
        let behind_since = verified_time.map(|time| {
            let verified_age_ms = clock.millis().saturating_sub(time.millis());
            noticed_at.max(MonoMicros(now.0.saturating_sub(verified_age_ms * 1_000)))
        });
        self.datacenters.behind_since.extend(behind_since.map(|since| (other.name.clone(), since)));
        let gap_age =
            behind_since.map_or(Duration::ZERO, |since| now.since(since).max(Duration::from_millis(1)));
        let queue = self.options.shipping_queue.status(&other.name, now);
        DatacenterStatus { name: other.name.clone(), lag: queue.lag.max(gap_age), queue }
    }

    /// When to pass on `output`, if it has rows for another datacenter that may still be in a shipping queue.
    pub(super) fn remote_repair_delay(
        &self,
        context: &ControlContext,
        work_id: WorkId,
        output: &WorkOutput,
    ) -> Option<MonoMicros> {
        work_id.peer().filter(|peer| {
            self.datacenters.remote_nodes.contains(peer) && !self.streaming_targets.contains(peer)
        })?;
        let newest = output.records().iter().map(|entry| entry.record.newest_version().hlc).max()?;
        let age = Duration::from_millis(context.now.wall.0.saturating_sub(newest.millis()));
        Some(context.now.mono + BACKLOG_NOTICE_TIME.checked_sub(age)?)
    }

    /// Whether expired keys must be kept, because another datacenter may have extended their expiry.
    pub(super) fn must_postpone_expiry(&self, context: &ControlContext) -> bool {
        self.datacenters.is_repair_postponed
            || self
                .datacenters
                .statuses
                .iter()
                .any(|status| (BACKLOG_AGE..context.settings.hint_window).contains(&status.lag))
    }
}
