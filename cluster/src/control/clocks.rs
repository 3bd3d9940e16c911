//! Drives clock agreement: asks the peers for readings of their clocks, and lets [`ClockAgreement`] compute
//! the cluster time (the time that most nodes' clocks agree on) from those readings.

use std::collections::BTreeSet;
use std::time::Duration;

use gyre_storage::Hlc;

use super::{Control, ControlContext, ControlEffect, ControlEvent, send};
use crate::clock::agreement::{
    ClockAgreement, ClockState, ClockVerdict, ROUND_INTERVAL_MS, STARTUP_ROUND_INTERVAL_MS, Skew,
};
use crate::message::{ClockReading, Message};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Interval between repeated warnings that this node's clock is wrong.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Before a starting node serves clients, it waits at most this long for all of its workers to connect to the
/// peers.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(3);

/// State of the periodic comparison of this node's clock with its peers' clocks.
pub(super) struct ClockComparison {
    agreement: ClockAgreement,
    skew_ms_max: u64,
    /// The last logged state of this node's clock, and when it was logged.
    last_logged: (ClockState, MonoMicros),
    /// Peers whose clocks have been logged as skewed.
    skewed_peers: BTreeSet<NodeId>,
    /// How far each peer's clock was from this node's clock at the last comparison.
    skews: Vec<Skew>,
}

impl ClockComparison {
    pub(super) fn new(skew_ms_max: u64, now: MonoMicros) -> ClockComparison {
        ClockComparison {
            agreement: ClockAgreement::new(skew_ms_max, now),
            skew_ms_max,
            last_logged: (ClockState::Settling, now),
            skewed_peers: BTreeSet::new(),
            skews: Vec::new(),
        }
    }

    pub(super) fn verdict(&self) -> ClockVerdict {
        self.agreement.verdict()
    }

    pub(super) fn skews(&self) -> &[Skew] {
        &self.skews
    }

    /// Returns the events to log after a comparison.
    fn events_to_log(&mut self, now: MonoMicros) -> Vec<ControlEvent> {
        let (verdict, (logged_state, logged_at)) = (self.verdict(), self.last_logged);
        let is_reminder_due =
            verdict.state != ClockState::Agreed && now.since(logged_at) >= LOG_REPEAT_INTERVAL;
        let mut events = Vec::new();
        if verdict.state != ClockState::Settling && (verdict.state != logged_state || is_reminder_due) {
            self.last_logged = (verdict.state, now);
            events.push(ControlEvent::Clock(verdict));
        }
        // If this node's own clock is wrong, every peer appears skewed, so no peer is logged as skewed.
        for &skew in self.skews.iter().filter(|_| verdict.state == ClockState::Agreed) {
            let is_skewed = skew.exceeds(self.skew_ms_max);
            let has_changed = if is_skewed {
                self.skewed_peers.insert(skew.peer)
            } else {
                self.skewed_peers.remove(&skew.peer)
            };
            events.extend(has_changed.then_some(ControlEvent::PeerClock { skew, is_skewed }));
        }
        events
    }
}

impl Control {
    /// Compares clocks, then requests the next readings from peers. Returns the time at which the next
    /// comparison is due.
    pub(super) fn compare_and_probe_clocks(&mut self, context: &mut ControlContext) -> MonoMicros {
        self.compare_clocks(context);
        let targets = self.clock_comparison.agreement.select_probe_targets(&self.linked_peers());
        self.effects.extend(targets.into_iter().map(|peer| clock_probe(context, peer)));
        context.now.mono.plus_millis(if self.clock.is_trusted() {
            ROUND_INTERVAL_MS
        } else {
            STARTUP_ROUND_INTERVAL_MS
        })
    }

    /// Handles a peer's clock reading.
    pub(super) fn on_clock_reading(
        &mut self,
        context: &mut ControlContext,
        peer: NodeId,
        sent_at: MonoMicros,
        reading: ClockReading,
        hlc: Hlc,
    ) {
        self.clock_comparison.agreement.record_response(peer, sent_at, context.now.mono, reading, hlc);
        if !self.clock.is_trusted() {
            self.compare_clocks(context);
        }
    }

    /// Compares this node's clock with its peers' clocks, and corrects this node's time accordingly. Also
    /// updates `context.now`, so that later tasks in the same step see the corrected time. Does nothing until
    /// the node belongs to a cluster.
    pub(super) fn compare_clocks(&mut self, context: &mut ControlContext) {
        let Some(topology) = &self.topology else { return };
        let members: Vec<NodeId> = topology.current_members().map(|member| member.id).collect();
        let (now, agreement) = (context.now.mono, &mut self.clock_comparison.agreement);
        let verdict = agreement.run_round(now, context.wall_us, self.clock.latest(), &members);
        self.clock_comparison.skews = agreement.skews(now, context.wall_us);
        self.clock.set_offset(verdict.offset_us);
        context.now = self.clock.time_at(now);
        self.clock.set_majority_hlc(verdict.majority_hlc);
        // Marking the clock as trusted lets the node start to serve clients. The control plane has reached
        // enough peers to compare clocks, but the workers have connections of their own, and client requests
        // would fail without those connections. So wait for the workers to connect, but no longer than
        // `CONNECT_WAIT_MAX`.
        let has_wait_expired = now.since(self.started_at) >= CONNECT_WAIT_MAX;
        if agreement.has_cluster_time() && (context.do_workers_have_same_peers || has_wait_expired) {
            self.clock.set_trusted(true);
        }
        self.effects.extend(self.clock_comparison.events_to_log(now).into_iter().map(ControlEffect::Log));
    }
}

/// Requests a reading of `peer`'s clock. The request carries its send time, which the reply echoes, so this
/// node need not remember the request. A monotonic time is meaningful only within one process. The echoed
/// time always comes from the current process, because the reply returns on the link that carried the
/// request, and no link survives a restart.
fn clock_probe(context: &ControlContext, peer: NodeId) -> ControlEffect {
    send(peer, &Message::Ping { nonce: context.now.mono.0 })
}
