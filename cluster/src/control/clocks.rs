//! Clock synchronization: polls the peers' clocks and applies the offset that [`Agreement`] computes from
//! their replies.

use std::collections::BTreeSet;
use std::time::Duration;

use gyre_storage::Hlc;

use super::{Control, Effect, Here, News, send};
use crate::clock::agreement::{Agreement, ClockState, Judgement, ROUND_MS, SETTLING_ROUND_MS, Skew};
use crate::message::{ClockReading, Message};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// Interval between repeated warnings that this node's clock is wrong.
const REMIND: Duration = Duration::from_secs(60);

/// How long a starting node waits for all of its workers to connect to their peers.
const LINKED_TIME_MAX: Duration = Duration::from_secs(3);

/// State of the clock comparison.
pub(super) struct Clocks {
    agreement: Agreement,
    drift_ms_max: u64,
    /// The last reported state of this node's clock, and when it was reported.
    said: (ClockState, MonoMicros),
    /// Peers whose clocks have been reported as skewed.
    astray: BTreeSet<NodeId>,
    /// Peer skews at the last comparison.
    skews: Vec<Skew>,
}

impl Clocks {
    pub(super) fn new(drift_ms_max: u64, now: MonoMicros) -> Clocks {
        Clocks {
            agreement: Agreement::new(drift_ms_max, now),
            drift_ms_max,
            said: (ClockState::Settling, now),
            astray: BTreeSet::new(),
            skews: Vec::new(),
        }
    }

    pub(super) fn judgement(&self) -> Judgement {
        self.agreement.judgement()
    }

    pub(super) fn skews(&self) -> &[Skew] {
        &self.skews
    }

    /// Returns the events to log after a comparison.
    fn news(&mut self, now: MonoMicros) -> Vec<News> {
        let (judgement, (said, said_at)) = (self.judgement(), self.said);
        let is_reminder = judgement.state != ClockState::Agreed && now.since(said_at) >= REMIND;
        let mut news = Vec::new();
        if judgement.state != ClockState::Settling && (judgement.state != said || is_reminder) {
            self.said = (judgement.state, now);
            news.push(News::Clock(judgement));
        }
        // If this node's own clock is wrong, every peer appears skewed, so none is reported.
        for &skew in self.skews.iter().filter(|_| judgement.state == ClockState::Agreed) {
            let is_astray = skew.is_beyond(self.drift_ms_max);
            let is_new =
                if is_astray { self.astray.insert(skew.peer) } else { self.astray.remove(&skew.peer) };
            news.extend(is_new.then_some(News::PeerClock { skew, is_astray }));
        }
        news
    }
}

impl Control {
    /// Compares clocks, then requests the next readings from peers.
    pub(super) fn keep_time(&mut self, here: &mut Here, effects: &mut Vec<Effect>) -> MonoMicros {
        self.compare_clocks(here, effects);
        let asked = self.clocks.agreement.ask(&self.linked_peers());
        effects.extend(asked.into_iter().map(|peer| ask_for_clock(here, peer)));
        here.now.mono.plus_millis(if self.clock.is_settled() { ROUND_MS } else { SETTLING_ROUND_MS })
    }

    /// Handles a peer's clock reading.
    pub(super) fn hear_clock(
        &mut self,
        here: &mut Here,
        peer: NodeId,
        asked_at: MonoMicros,
        reading: ClockReading,
        hlc: Hlc,
        effects: &mut Vec<Effect>,
    ) {
        self.clocks.agreement.answered(peer, asked_at, here.now.mono, reading, hlc);
        if !self.clock.is_settled() {
            self.compare_clocks(here, effects);
        }
    }

    /// Compares clocks and applies the result, also to `context`, so that later tasks see the corrected time.
    /// Does nothing before bootstrap.
    pub(super) fn compare_clocks(&mut self, here: &mut Here, effects: &mut Vec<Effect>) {
        let Some(topology) = &self.topology else { return };
        let members: Vec<NodeId> = topology.present().map(|member| member.id).collect();
        let (now, agreement) = (here.now.mono, &mut self.clocks.agreement);
        let judgement = agreement.judge(now, here.wall_us, self.clock.now(), &members);
        self.clocks.skews = agreement.skews(now, here.wall_us);
        self.clock.set_offset(judgement.offset_us);
        here.now = self.clock.at(now);
        self.clock.follow(judgement.majority);
        // Before the node serves clients, its workers must be able to reach the peers whose clocks it
        // compared.
        let has_waited = now.since(self.started) >= LINKED_TIME_MAX;
        if agreement.is_settled() && (here.are_workers_linked || has_waited) {
            self.clock.set_settled(true);
        }
        effects.extend(self.clocks.news(now).into_iter().map(Effect::News));
    }
}

/// Requests `peer`'s clock. The reply returns to this process on the same link and echoes the send time, so
/// no state is kept.
pub(super) fn ask_for_clock(here: &Here, peer: NodeId) -> Effect {
    send(peer, &Message::Ping { nonce: here.now.mono.0 })
}
