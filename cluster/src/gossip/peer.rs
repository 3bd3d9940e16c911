//! The local view of one member: its heartbeat, its entries (the versioned items of state that it publishes)
//! and its liveness.

use super::api::{DownCause, GossipSettings, Liveness, PeerView};
use super::entry::GossipEntries;
use super::hint_targets::HintTargetSet;
use super::message::{Delta, Digest};
use super::node_state::{self, NodeState, StoreHealth};
use super::phi::ArrivalWindow;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// A heartbeat, which a node advances once per gossip round. Heartbeats are ordered by incarnation and then
/// by counter, so a later one is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Heartbeat {
    pub incarnation: u64,
    /// The number of rounds that the node has run in this incarnation.
    pub counter: u64,
}

/// The time inputs of the failure detector.
#[derive(Clone, Copy, Debug)]
pub(super) struct DetectorTime {
    pub(super) now: MonoMicros,
    /// When this process started, or resumed from its last pause.
    pub(super) resumed_at: MonoMicros,
}

/// The gossip state of one member. The local node keeps its own state in this type too.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// The member's latest heartbeat, or the default value if none has arrived.
    pub(super) heartbeat: Heartbeat,
    /// The entries that the member has published in the incarnation that `heartbeat` names.
    pub(super) entries: GossipEntries,
    arrivals: ArrivalWindow,
    pub(super) liveness: Liveness,
    /// Whether the member has reported that its disk is full.
    is_disk_full: bool,
    /// Whether the member has reported that it may have lost data.
    is_incomplete: bool,
    /// The nodes for which the member holds hints.
    hint_targets: HintTargetSet,
    /// Whether another node has relayed a new heartbeat of this member while the member was not marked up. A
    /// second relayed heartbeat marks the member up.
    has_relayed_heartbeat: bool,
}

impl Peer {
    /// Creates the state of a member about which nothing is known yet.
    pub(super) fn new(id: NodeId) -> Peer {
        Peer {
            id,
            heartbeat: Heartbeat::default(),
            entries: GossipEntries::default(),
            arrivals: ArrivalWindow::new(MonoMicros(0), 0),
            liveness: Liveness::Unknown,
            is_disk_full: false,
            is_incomplete: false,
            hint_targets: HintTargetSet::default(),
            has_relayed_heartbeat: false,
        }
    }

    pub(super) fn digest(&self) -> Digest {
        Digest { id: self.id, heartbeat: self.heartbeat, version: self.entries.version() }
    }

    /// The member's incarnation, and the version up to which this node has the member's entries.
    pub(super) fn incarnation_and_version(&self) -> (u64, u64) {
        (self.heartbeat.incarnation, self.entries.version())
    }

    /// Records a heartbeat. `is_direct` is true if it came from the member itself, and false if another node
    /// relayed it. Returns whether the member has just been marked up.
    ///
    /// A relayed heartbeat that is new to this node does not prove that the member is alive: it may be the
    /// last one of a member that died while this node was down or partitioned. It therefore takes two relayed
    /// heartbeats to mark a member up.
    pub(super) fn record_heartbeat(
        &mut self,
        time: DetectorTime,
        settings: &GossipSettings,
        heartbeat: Heartbeat,
        is_direct: bool,
    ) -> bool {
        if heartbeat < self.heartbeat || (heartbeat == self.heartbeat && !is_direct) {
            return false;
        }
        if heartbeat.incarnation > self.heartbeat.incarnation {
            self.entries = GossipEntries::default();
            self.arrivals = ArrivalWindow::new(time.now, settings.interval_ms);
        } else if heartbeat > self.heartbeat {
            // The gap since the previous heartbeat is not a valid sample for the failure detector if, during
            // that gap, this process was paused or the member was down.
            let should_record_gap =
                self.liveness == Liveness::Up && self.arrivals.arrived_at() >= time.resumed_at;
            self.arrivals.record_heartbeat(time.now, settings.interval_ms, should_record_gap);
        } else {
            self.arrivals.record_contact(time.now);
            if !self.has_relayed_heartbeat {
                return false;
            }
        }
        self.heartbeat = heartbeat;
        if self.liveness == Liveness::Up || self.out_of_service_cause().is_some() {
            return false;
        }
        let is_up = is_direct || self.has_relayed_heartbeat;
        self.has_relayed_heartbeat = !is_up;
        if is_up {
            self.liveness = Liveness::Up;
        }
        is_up
    }

    /// Merges the entries in `delta`. Returns whether they contain an [urgent](node_state::is_urgent) update.
    pub(super) fn apply_delta(&mut self, delta: &Delta) -> bool {
        // Ignore the delta if it omits entries that this node lacks. If it were applied, this node's digest
        // of the member would report a higher version than those entries have, so no peer would ever send
        // them. The next exchange transfers all missing entries.
        let is_contiguous =
            delta.incarnation == self.heartbeat.incarnation && delta.after_version <= self.entries.version();
        is_contiguous && self.entries.merge(&delta.entries)
    }

    /// Records direct evidence that the member is alive.
    pub(super) fn record_contact(&mut self, now: MonoMicros) {
        self.arrivals.record_contact(now);
    }

    /// The reason that the member has announced for being out of service, if any.
    fn out_of_service_cause(&self) -> Option<DownCause> {
        if node_state::is_stopping(&self.entries) {
            return Some(DownCause::Stopping);
        }
        (node_state::store_health(&self.entries) == StoreHealth::Failed).then_some(DownCause::StoreFailed)
    }

    /// If the member's disk-full state has changed, returns whether it now has free space.
    pub(super) fn poll_disk_space(&mut self) -> Option<bool> {
        let is_disk_full = node_state::store_health(&self.entries) == StoreHealth::Full;
        (std::mem::replace(&mut self.is_disk_full, is_disk_full) != is_disk_full).then_some(!is_disk_full)
    }

    /// If the member has begun or finished to rebuild lost data, returns whether it is now incomplete.
    pub(super) fn poll_completeness(&mut self) -> Option<bool> {
        let is_incomplete = node_state::is_incomplete(&self.entries);
        (std::mem::replace(&mut self.is_incomplete, is_incomplete) != is_incomplete).then_some(is_incomplete)
    }

    /// If the member's hint targets have changed, returns the new set.
    pub(super) fn poll_hint_targets(&mut self) -> Option<HintTargetSet> {
        let hint_targets = node_state::hint_targets(&self.entries)
            .filter(|hint_targets| *hint_targets != self.hint_targets)?;
        self.hint_targets.clone_from(&hint_targets);
        Some(hint_targets)
    }

    /// Marks the member down if it is up and has announced that it is out of service (it is shutting down, or
    /// its store has failed). Returns the cause if the member was marked down.
    pub(super) fn poll_out_of_service(&mut self) -> Option<DownCause> {
        let cause = self.out_of_service_cause().filter(|_| self.liveness == Liveness::Up)?;
        self.liveness = Liveness::Down;
        Some(cause)
    }

    /// Marks the member down if it is up and its phi (the failure detector's suspicion level) exceeds the
    /// threshold.
    pub(super) fn detect_failure(
        &mut self,
        time: DetectorTime,
        settings: &GossipSettings,
    ) -> Option<DownCause> {
        if self.liveness != Liveness::Up && !self.has_relayed_heartbeat {
            return None;
        }
        let phi = self.arrivals.phi(time.now, time.resumed_at, settings.interval_ms);
        if phi <= settings.phi_threshold {
            return None;
        }
        self.has_relayed_heartbeat = false;
        if self.liveness != Liveness::Up {
            return None;
        }
        self.liveness = Liveness::Down;
        Some(DownCause::Silence { phi })
    }

    pub(super) fn phi(&self, time: DetectorTime, settings: &GossipSettings) -> Option<f64> {
        let has_heartbeat = self.heartbeat != Heartbeat::default();
        has_heartbeat.then(|| self.arrivals.phi(time.now, time.resumed_at, settings.interval_ms))
    }

    pub(super) fn view(&self, time: DetectorTime, settings: &GossipSettings) -> PeerView {
        PeerView {
            id: self.id,
            liveness: self.liveness,
            phi: self.phi(time, settings),
            heartbeat: self.heartbeat,
            version: self.entries.version(),
            node_state: NodeState::from_entries(&self.entries),
        }
    }
}
