//! `MONITOR`: streams the commands that the clients of all nodes send.
//!
//! A *monitor* is a client that has sent `MONITOR`, and its output has one *line* per command. The node to
//! which the monitor is connected polls every node for new lines. Each poll includes a random *monitor ID*. A
//! node starts to buffer lines for a monitor when it first sees that ID, and stops when the polls stop.
//! Monitors therefore need not register or unregister, even when nodes join or restart. The lines are not
//! sent by pub/sub, because any client that may subscribe to `*` could then read the commands.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use gyre_commands::Flags;
use gyre_protocol::{Args, Reply};
use parking_lot::Mutex;

use super::{LINES_REQUEST, MONITORING_RPC, query_all_nodes};
use crate::client::access::AuthState;
use crate::client::acl::CommandOrigin;
use crate::client::commands::{Arguments, CommandContext, CommandResult};
use crate::client::session::{Dispatch, Session};
use crate::client::{slowlog, table};
use crate::worker::Tick;
use crate::worker::node::{Node, wall_us};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// If a node receives no poll with a monitor's ID for this long, it frees that monitor's buffer. The timeout
/// is generous, because the next poll is sent only after all nodes have responded or timed out. One slow node
/// therefore lengthens the time between polls for all nodes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Once a monitor's buffer has reached this size, further lines are dropped, and the monitor is told only how
/// many were dropped.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// The lines that this node has buffered for each monitor, by monitor ID.
#[derive(Default)]
pub struct Monitors {
    /// Whether there are any monitors. If there are none, commands need not lock `buffers`.
    is_active: AtomicBool,
    buffers: Mutex<HashMap<Vec<u8>, MonitorBuffer>>,
}

#[derive(Default)]
struct MonitorBuffer {
    last_poll: MonoMicros,
    lines: Vec<u8>,
    dropped_line_count: u64,
}

impl Monitors {
    /// Removes and returns the RESP-encoded lines that were buffered for `monitor_id` since its last poll.
    pub(super) fn take_lines(&self, monitor_id: &[u8], node: &Node) -> Vec<u8> {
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
    pub fn report_script_call(&self, node: &Node, db: u8, args: Args<'_>) {
        if self.is_active.load(Ordering::Relaxed) {
            let line = format_line(wall_us(), db, "lua", &slowlog::shorten_arguments(args.iter()));
            self.add_line(&line, node.now().mono);
        }
    }

    fn add_line(&self, line: &[u8], now: MonoMicros) {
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

/// `MONITOR`. Replies once all live nodes have started to buffer lines for this monitor.
pub async fn monitor(cx: &CommandContext) -> CommandResult {
    let monitor_id = rand::random();
    let current_id = cx.with_immediate_context(|cx| {
        let current_id = *cx.settings.monitor_id.get_or_insert(monitor_id);
        cx.client.publish_settings(cx.settings);
        current_id
    });
    if current_id == Some(monitor_id) {
        fetch_lines(cx, monitor_id).await;
        tokio::task::spawn_local(stream_lines(cx.clone(), monitor_id));
    }
    Ok(Reply::Ok)
}

/// Sends new lines to the monitor until it disconnects, sends RESET, or loses the permission to run MONITOR.
async fn stream_lines(cx: CommandContext, monitor_id: u64) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let lines = fetch_lines(&cx, monitor_id).await;
        let connection = cx
            .connection()
            .filter(|candidate| candidate.session.borrow().settings.monitor_id == Some(monitor_id));
        let Some(connection) = connection else { return };
        let request: Arguments = ["monitor"].into_iter().collect();
        let user = connection.session.borrow().settings.user.id;
        if cx.clone().with_user(Some(user)).authorize(CommandOrigin::TopLevel, request.args()).is_err() {
            return connection.close();
        }
        if !lines.is_empty() {
            connection.session.borrow_mut().pipeline.write_immediate(|out| out.extend(lines));
            connection.flush(cx.worker());
        }
    }
}

/// Polls all nodes for their buffered lines, and returns them sorted by timestamp.
async fn fetch_lines(cx: &CommandContext, monitor_id: u64) -> Vec<u8> {
    let responses = query_all_nodes(cx, &[MONITORING_RPC, LINES_REQUEST, &monitor_id.to_le_bytes()]).await;
    let responses = responses.iter().filter_map(|(_, lines)| lines.as_ref());
    let mut lines: Vec<&[u8]> =
        responses.flat_map(|lines| lines.split_inclusive(|byte| *byte == b'\n')).collect();
    lines.sort_by_key(|line| line.split(|byte| *byte == b' ').next());
    lines.concat()
}

impl Session {
    /// Tries to start a request, and if it starts, reports it to the monitors. A request that has to wait is
    /// reported later, when it finally starts.
    #[inline]
    pub(in crate::client) fn dispatch_monitored(&mut self, args: Args<'_>, tick: &mut Tick<'_>) -> Dispatch {
        let dispatch = self.dispatch(args, tick);
        if self.connections.shared.monitors.is_active.load(Ordering::Relaxed)
            && matches!(dispatch, Dispatch::Handled)
        {
            self.send_to_monitors(args, tick.now.mono);
        }
        dispatch
    }

    /// Adds a line for the command `args` to the buffer of every monitor. As in Redis, unknown, forbidden and
    /// administrative commands are not reported.
    #[cold]
    fn send_to_monitors(&self, args: Args<'_>, now: MonoMicros) {
        let Ok(command) = table::resolve(args) else { return };
        let settings = &self.settings;
        let is_allowed =
            settings.auth_state != AuthState::Unauthenticated && settings.user.check(command, args).is_ok();
        if is_allowed && !command.flags.contains(Flags::ADMIN) {
            let line = format_line(
                wall_us(),
                settings.db,
                self.entry.address,
                &slowlog::shorten_arguments(args.iter()),
            );
            self.connections.shared.monitors.add_line(&line, now);
        }
    }
}

/// Formats a command as a RESP simple string, like Redis's `MONITOR`.
fn format_line(unix_us: u64, db: u8, client: impl Display, args: &[Vec<u8>]) -> Vec<u8> {
    let mut line =
        format!("+{}.{:06} [{db} {client}]", unix_us / 1_000_000, unix_us % 1_000_000).into_bytes();
    for arg in args {
        line.extend(b" \"");
        for byte in arg {
            match byte {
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
