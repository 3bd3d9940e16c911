//! The local view of one member: its heartbeat, entries and liveness.

use super::about::{self, About, StoreState};
use super::api::{Cause, GossipSettings, Liveness, PeerView};
use super::entry::Entries;
use super::kept::KeptFor;
use super::message::{Delta, Digest};
use super::phi::Arrivals;
use crate::node::NodeId;
use crate::time::MonoMicros;

/// A heartbeat, which its node advances once per round. Later heartbeats compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Heartbeat {
    pub incarnation: u64,
    /// The number of rounds in that incarnation.
    pub counter: u64,
}

/// The time inputs of the failure detector.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) now: MonoMicros,
    /// When this process started, or resumed from its last pause.
    pub(super) resumed_at: MonoMicros,
}

/// The gossip state of one member.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// The default value until a heartbeat has arrived.
    pub(super) heartbeat: Heartbeat,
    /// The entries of the heartbeat's incarnation.
    pub(super) entries: Entries,
    arrivals: Arrivals,
    pub(super) liveness: Liveness,
    is_full: bool,
    /// The nodes for which the member holds hints.
    kept_for: KeptFor,
    /// Whether the member is not up but one newer heartbeat has been relayed. The next one marks it up.
    is_stirring: bool,
}

impl Peer {
    /// Creates a member of which nothing is known yet.
    pub(super) fn unheard(id: NodeId) -> Peer {
        Peer {
            id,
            heartbeat: Heartbeat::default(),
            entries: Entries::default(),
            arrivals: Arrivals::first(MonoMicros(0), 0),
            liveness: Liveness::Unknown,
            is_full: false,
            kept_for: KeptFor::default(),
            is_stirring: false,
        }
    }

    pub(super) fn digest(&self) -> Digest {
        Digest { id: self.id, heartbeat: self.heartbeat, version: self.entries.version() }
    }

    /// The incarnation and version up to which its entries are known.
    pub(super) fn progress(&self) -> (u64, u64) {
        (self.heartbeat.incarnation, self.entries.version())
    }

    /// Records a heartbeat, received from the member itself (`is_direct`) or relayed. Returns whether it
    /// marked the member up.
    ///
    /// A relayed heartbeat that is new to this node may still be old: it may be the last one of a member that
    /// died while this node was down or partitioned. It therefore takes two relayed heartbeats to mark a
    /// member up.
    pub(super) fn beat(
        &mut self,
        at: Moment,
        settings: &GossipSettings,
        heartbeat: Heartbeat,
        is_direct: bool,
    ) -> bool {
        if heartbeat < self.heartbeat || (heartbeat == self.heartbeat && !is_direct) {
            return false;
        }
        if heartbeat.incarnation > self.heartbeat.incarnation {
            self.entries = Entries::default();
            self.arrivals = Arrivals::first(at.now, settings.interval_ms);
        } else if heartbeat > self.heartbeat {
            // An interval that overlaps a local pause or the member's downtime is not a valid sample.
            let is_gap = self.liveness == Liveness::Up && self.arrivals.arrived_at() >= at.resumed_at;
            self.arrivals.heartbeat(at.now, settings.interval_ms, is_gap);
        } else {
            self.arrivals.evidence(at.now);
            if !self.is_stirring {
                return false;
            }
        }
        self.heartbeat = heartbeat;
        if self.liveness == Liveness::Up || self.out_of_service().is_some() {
            return false;
        }
        let is_up = is_direct || self.is_stirring;
        self.is_stirring = !is_up;
        if is_up {
            self.liveness = Liveness::Up;
        }
        is_up
    }

    /// Merges a delta. Returns whether it contains an update to piggyback.
    pub(super) fn learn(&mut self, delta: &Delta) -> bool {
        // Ignore a delta that would leave a gap, because the missing versions would then count as known. The
        // next exchange transfers them all.
        let fits = delta.incarnation == self.heartbeat.incarnation && delta.after <= self.entries.version();
        fits && self.entries.merge(&delta.entries)
    }

    /// Records direct evidence that the member is alive.
    pub(super) fn evidence(&mut self, now: MonoMicros) {
        self.arrivals.evidence(now);
    }

    /// The reason that the member has announced for being out of service, if any.
    fn out_of_service(&self) -> Option<Cause> {
        if about::is_stopping(&self.entries) {
            return Some(Cause::Stopping);
        }
        (about::store_of(&self.entries) == StoreState::Failed).then_some(Cause::Failed)
    }

    /// If the member's disk-full state has changed, returns whether it now has free space.
    pub(super) fn fill(&mut self) -> Option<bool> {
        let is_full = about::store_of(&self.entries) == StoreState::Full;
        (std::mem::replace(&mut self.is_full, is_full) != is_full).then_some(!is_full)
    }

    /// If the member's hint targets have changed, returns the new set.
    pub(super) fn keep(&mut self) -> Option<KeptFor> {
        let kept_for = about::kept_for(&self.entries).filter(|kept_for| *kept_for != self.kept_for)?;
        self.kept_for.clone_from(&kept_for);
        Some(kept_for)
    }

    /// Marks the member down if it is up and has announced that it is out of service.
    pub(super) fn stop(&mut self) -> Option<Cause> {
        let cause = self.out_of_service().filter(|_| self.liveness == Liveness::Up)?;
        self.liveness = Liveness::Down;
        Some(cause)
    }

    /// Marks the member down if it is up and its phi exceeds the threshold.
    pub(super) fn judge(&mut self, at: Moment, settings: &GossipSettings) -> Option<Cause> {
        if self.liveness != Liveness::Up && !self.is_stirring {
            return None;
        }
        let phi = self.arrivals.phi(at.now, at.resumed_at, settings.interval_ms);
        if phi <= settings.phi_threshold {
            return None;
        }
        self.is_stirring = false;
        if self.liveness != Liveness::Up {
            return None;
        }
        self.liveness = Liveness::Down;
        Some(Cause::Silence { phi })
    }

    pub(super) fn phi(&self, at: Moment, settings: &GossipSettings) -> Option<f64> {
        let is_heard = self.heartbeat != Heartbeat::default();
        is_heard.then(|| self.arrivals.phi(at.now, at.resumed_at, settings.interval_ms))
    }

    pub(super) fn view(&self, at: Moment, settings: &GossipSettings) -> PeerView {
        PeerView {
            id: self.id,
            liveness: self.liveness,
            phi: self.phi(at, settings),
            heartbeat: self.heartbeat,
            version: self.entries.version(),
            about: About::of(&self.entries),
        }
    }
}
