//! `--trace`: prints the messages, faults and outcomes of a period of a run, to help find out why a seed
//! fails.

use std::fmt::Arguments;

use gyre_cluster::message::Message;

use crate::environment::Env;
use crate::event::Event;
use crate::queue::SECOND;

impl Env {
    fn is_tracing(&self) -> bool {
        self.trace.is_some_and(|(from, to)| (from..to).contains(&self.seconds()))
    }

    fn seconds(&self) -> f64 {
        self.queue.now() as f64 / SECOND as f64
    }

    /// Prints `line` with the current time, if the time is within the traced period.
    pub(crate) fn trace(&self, line: Arguments<'_>) {
        if self.is_tracing() {
            println!("{:.6} {line}", self.seconds());
        }
    }

    /// Prints `event`, unless it is internal to a node.
    pub(crate) fn trace_event(&self, event: &Event) {
        match event {
            _ if !self.is_tracing() => {}
            Event::Packet(packet) => {
                let (from, to) = packet.direction(self.network.nodes);
                let message = Message::decode(&packet.bytes).expect("simulated messages are well-formed");
                self.trace(format_args!("{from} -> {to}: {message:?}"));
            }
            Event::Worker { .. } | Event::Node { .. } | Event::ClientStep { .. } => {}
            _ => self.trace(format_args!("{event:?}")),
        }
    }
}
