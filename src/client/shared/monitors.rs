//! Buffers this node's output for `MONITOR`. A *monitor* is a client that has run that command, on any node.
//! The monitor's node polls all nodes for their buffered lines.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use gyre_commands::CommandSpec;
use gyre_protocol::Args;
use parking_lot::Mutex;

use crate::client::slowlog::LoggedArguments;
use crate::worker::node::{Node, wall_us};

/// If a node receives no poll with a monitor's ID for this long, it frees that monitor's buffer. The timeout
/// is generous, because the next poll is sent only after all nodes have responded or timed out. One slow node
/// therefore lengthens the time between polls for all nodes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Once a monitor's buffer has reached this size, further lines are dropped, and the monitor is told only how
/// many were dropped.
const BUFFER_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
struct MonitorBuffer {
    last_poll: MonoMicros,
    lines: Vec<u8>,
    dropped_line_count: u64,
}

/// The lines that this node has buffered for each monitor, by monitor ID.
#[derive(Default)]
pub struct Monitors {
    /// Whether there are any monitors. If there are none, commands need not lock `buffers`.
    pub is_active: AtomicBool,
    buffers: Mutex<HashMap<Vec<u8>, MonitorBuffer>>,
}

impl Monitors {
    /// Removes and returns the RESP-encoded lines that were buffered for `monitor_id` since its last poll.
    pub fn take_lines(&self, monitor_id: &[u8], node: &Node) -> Vec<u8> {
        let MonitorBuffer { mut lines, dropped_line_count, .. } =
            self.swap_buffer(monitor_id, node.now().mono);
        if dropped_line_count > 0 {
            let note = format!("({dropped_line_count} commands not shown)");
            lines.extend(format_line(wall_us(), 0, node.local_member().client_addr, &[note.into()]));
        }
        lines
    }

    /// Replaces the buffer of `monitor_id` with an empty one, and returns the old buffer. Also frees the
    /// buffers of other monitors whose polls have stopped.
    fn swap_buffer(&self, monitor_id: &[u8], now: MonoMicros) -> MonitorBuffer {
        let mut buffers = self.buffers.lock();
        buffers.retain(|id, buffer| id == monitor_id || now.since(buffer.last_poll) < IDLE_TIMEOUT);
        self.is_active.store(true, Ordering::Relaxed);
        buffers
            .insert(monitor_id.into(), MonitorBuffer { last_poll: now, ..MonitorBuffer::default() })
            .unwrap_or_default()
    }

    /// Reports a command that a script has called in the database `db`.
    pub fn report_script_call(&self, node: &Node, db: u8, command: &CommandSpec, args: Args<'_>) {
        if self.is_active.load(Ordering::Relaxed) {
            let line = format_line(wall_us(), db, "lua", &LoggedArguments::new(command, args).render());
            self.add_line(&line, node.now().mono);
        }
    }

    /// Appends `line` to every monitor's buffer, and frees the buffers of monitors whose polls have stopped.
    pub fn add_line(&self, line: &[u8], now: MonoMicros) {
        let mut buffers = self.buffers.lock();
        buffers.retain(|_, buffer| now.since(buffer.last_poll) < IDLE_TIMEOUT);
        self.is_active.store(!buffers.is_empty(), Ordering::Relaxed);
        for buffer in buffers.values_mut() {
            if buffer.lines.len() < BUFFER_BYTES_MAX {
                buffer.lines.extend_from_slice(line);
            } else {
                buffer.dropped_line_count += 1;
            }
        }
    }
}

/// Formats a command as a RESP simple string, like Redis's `MONITOR`.
pub fn format_line(unix_us: u64, db: u8, client: impl Display, args: &[Vec<u8>]) -> Vec<u8> {
    let mut line =
        format!("+{}.{:06} [{db} {client}]", unix_us / 1_000_000, unix_us % 1_000_000).into_bytes();
    for arg in args {
        line.extend(b" \"");
        for byte in arg {
            match byte {
                // Unlike `escape_ascii`, Redis does not escape single quotes.
                b'\'' => line.push(*byte),
                _ => line.extend(byte.escape_ascii()),
            }
        }
        line.push(b'"');
    }
    line.extend(b"\r\n");
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_bytes_are_escaped_so_that_a_command_takes_one_line() {
        let line = format_line(7_000_042, 3, "a:1", &[b"get".into(), b"'\"\\\r\n\xff".into()]);
        assert_eq!(line.strip_suffix(b"\r\n").unwrap(), br#"+7.000042 [3 a:1] "get" "'\"\\\r\n\xff""#);
    }

    #[test]
    fn the_buffer_is_bounded_and_is_freed_when_the_polls_stop() {
        let (monitors, now) = (Monitors::default(), MonoMicros(0));
        monitors.swap_buffer(b"m", now);
        (0..5).for_each(|_| monitors.add_line(&vec![b'x'; BUFFER_BYTES_MAX / 2], now));
        let buffer = monitors.swap_buffer(b"m", now);
        assert_eq!((buffer.lines.len(), buffer.dropped_line_count), (BUFFER_BYTES_MAX, 3));
        assert!(monitors.is_active.load(Ordering::Relaxed));
        monitors.add_line(b"x", MonoMicros(IDLE_TIMEOUT.as_secs() * 1_000_000));
        assert!(!monitors.is_active.load(Ordering::Relaxed));
    }
}
