//! Replies to clock probes (the pings with which peers read this node's clock), and checks the time that a
//! node's control plane derives from its peers' clocks.

use gyre_cluster::message::Message;
use gyre_cluster::time::MonoMicros;

use crate::clock::true_time_ms;
use crate::environment::Env;
use crate::network::{Network, Packet};
use crate::node::{Node, Process};
use crate::planted_bug::PlantedBug;
use crate::queue::{Micros, SECOND};

/// How far the time that a node uses may be from the true time, as long as most wall clocks are correct. It
/// is the sum of the allowed clock skew (`max-clock-skew`), the small offset that even the correct clocks
/// have (at most 360 ms), and the error with which a node measures its peers' clocks.
const TIME_ERROR_MS_MAX: u64 = 1_200;
/// How often a node's time is checked.
const CHECK_INTERVAL: Micros = SECOND;

/// The state that [`Node::check_time`] keeps for one process.
#[derive(Default)]
pub(crate) struct TimeCheck {
    checked_at: Option<Micros>,
    /// Whether the time has been correct at some point since the process started.
    has_been_correct: bool,
}

impl Node {
    /// Checks that a process whose time was once correct keeps the correct time, as long as most wall clocks
    /// are correct.
    pub(crate) fn check_time(&mut self, env: &mut Env) {
        let now = env.queue.now();
        self.latest_wall_ms = self.latest_wall_ms.max(self.now(now).wall.0);
        let wall_us = self.clock.read_us(now);
        let Some(Process { time_check, hlc, .. }) = &mut self.process else { return };
        if env.bug == Some(PlantedBug::OwnClockTrusted) {
            hlc.set_offset(wall_us.cast_signed() - now.cast_signed());
        }
        let is_due = time_check.checked_at.is_none_or(|checked_at| now >= checked_at + CHECK_INTERVAL);
        if !is_due || !hlc.is_trusted() || !env.are_most_clocks_correct {
            return;
        }
        time_check.checked_at = Some(now);
        let error_ms = hlc.time_at(MonoMicros(now)).wall.0.abs_diff(true_time_ms(now));
        let is_correct = error_ms <= TIME_ERROR_MS_MAX;
        if !is_correct && time_check.has_been_correct && env.bug.is_none() {
            env.journal.record_violation(format!("the time of node {} is off by {error_ms} ms", self.index));
        }
        if !is_correct {
            env.undetected_clock_errors += 1;
            env.journal.record_clock_error();
        }
        time_check.has_been_correct |= is_correct;
    }

    /// Replies to a clock probe.
    pub(crate) fn reply_to_clock_probe(&mut self, env: &mut Env, packet: &Packet, nonce: u64) {
        let now = env.queue.now();
        let wall_us = self.clock.read_us(now);
        let Some(Process { hlc, .. }) = &self.process else { return };
        let reading = hlc.reading(MonoMicros(now), wall_us);
        let Env { queue, random, network, .. } = env;
        let link = Network::reply_link_id(packet);
        network.respond(queue, random, self.index, link, &Message::Pong { nonce, reading }, hlc.latest());
    }
}
