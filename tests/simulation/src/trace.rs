//! `--trace`: prints the messages, faults and operation outcomes that occur during a given period of a
//! simulation run, to help find out why the run fails.

use std::fmt::Arguments;

use gyre_cluster::message::Message;

use crate::environment::Env;
use crate::event::Event;
use crate::queue::SECOND;

/// The period to trace, and the function that prints one line for each event in that period.
#[derive(Clone, Copy, Debug)]
pub struct Trace {
    /// The start and the end of the period, in simulated seconds.
    pub period_seconds: (f64, f64),
    pub print_line: fn(Arguments<'_>),
}

impl Env {
    fn is_tracing(&self) -> bool {
        self.trace
            .is_some_and(|Trace { period_seconds: (from, to), .. }| (from..to).contains(&self.now_seconds()))
    }

    fn now_seconds(&self) -> f64 {
        self.queue.now() as f64 / SECOND as f64
    }

    /// Prints `line` with the current time, if the time is within the traced period.
    pub(crate) fn trace(&self, line: Arguments<'_>) {
        if let Some(trace) = self.trace.filter(|_| self.is_tracing()) {
            (trace.print_line)(format_args!("{:.6} {line}", self.now_seconds()));
        }
    }

    /// Prints `event`, unless it is internal to a node.
    pub(crate) fn trace_event(&self, event: &Event) {
        match event {
            _ if !self.is_tracing() => {}
            Event::Packet(packet) => {
                let (from, to) = packet.sender_and_receiver(self.network.nodes);
                let message = Message::decode(&packet.bytes).expect("simulated messages are well-formed");
                self.trace(format_args!("{from} -> {to}: {message:?}"));
            }
            Event::Worker { .. } | Event::Node { .. } | Event::ClientStep { .. } => {}
            _ => self.trace(format_args!("{event:?}")),
        }
    }
}
