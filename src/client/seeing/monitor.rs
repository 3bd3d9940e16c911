//! `MONITOR`: what the clients of all nodes send.
//!
//! A monitor polls every node for new lines, and a node buffers lines for each monitor that has polled recently. No
//! registration is therefore needed when nodes or monitors come and go. Pub/sub is not used, because any client that may
//! subscribe to `*` could then read the commands.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gyre_cluster::time::MonoMicros;
use gyre_protocol::{Args, Reply};
use parking_lot::Mutex;

use super::{LINES, SEE, ask_all};
use crate::client::access::Standing;
use crate::client::acl::Origin;
use crate::client::commands::{Answer, Arguments, Context};
use crate::client::session::{Session, Taken};
use crate::client::{slowlog, table};
use crate::worker::Turn;
use crate::worker::node::{Node, wall_us};

const FETCH_EVERY: Duration = Duration::from_millis(50);
/// A monitor that has not fetched for so long is gone. It may have waited for another node meanwhile.
const ABSENCE_MAX: Duration = Duration::from_secs(10);
/// With so much waiting for a monitor further commands are only counted.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// The monitors that fetch from this node, by name.
#[derive(Default)]
pub struct Monitors {
    /// All that a command looks at while there are none.
    are_any: AtomicBool,
    waiting: Mutex<HashMap<Vec<u8>, Waiting>>,
}

#[derive(Default)]
struct Waiting {
    since: MonoMicros,
    lines: Vec<u8>,
    missed: u64,
}

impl Monitors {
    /// The lines since monitor `name` has fetched last, as they are sent to it.
    pub(super) fn take(&self, name: &[u8], node: &Node) -> Vec<u8> {
        let Waiting { mut lines, missed, .. } = self.renew(name, node.now().mono);
        if missed > 0 {
            let note = format!("({missed} commands not shown)");
            lines.extend(line(wall_us(), 0, node.member().client_addr, &[note.into()]));
        }
        lines
    }

    fn renew(&self, name: &[u8], now: MonoMicros) -> Waiting {
        let mut all = self.waiting.lock();
        all.retain(|other, waiting| other == name || now.since(waiting.since) < ABSENCE_MAX);
        self.are_any.store(true, Ordering::Relaxed);
        all.insert(name.into(), Waiting { since: now, ..Waiting::default() }).unwrap_or_default()
    }

    fn add(&self, line: &[u8], now: MonoMicros) {
        let mut all = self.waiting.lock();
        all.retain(|_, waiting| now.since(waiting.since) < ABSENCE_MAX);
        self.are_any.store(!all.is_empty(), Ordering::Relaxed);
        for waiting in all.values_mut() {
            if waiting.lines.len() < WAITING_BYTES_MAX {
                waiting.lines.extend_from_slice(line);
            } else {
                waiting.missed += 1;
            }
        }
    }
}

/// `MONITOR`. Answers once all nodes that are up write down what they are sent.
pub async fn monitor(cx: &Context) -> Answer {
    let name = rand::random();
    let present = cx.at_once(|cx| {
        let present = *cx.settings.monitor.get_or_insert(name);
        cx.client.note_settings(cx.settings);
        present
    });
    if present == Some(name) {
        fetch(cx, name).await;
        tokio::task::spawn_local(follow(cx.copy(), name));
    }
    Ok(Reply::Ok)
}

/// Sends the client lines until it disconnects, sends RESET, or loses the permission for MONITOR.
async fn follow(cx: Context, name: u64) {
    loop {
        tokio::time::sleep(FETCH_EVERY).await;
        let lines = fetch(&cx, name).await;
        let connection = cx.connection().filter(|one| one.session.borrow().settings.monitor == Some(name));
        let Some(connection) = connection else { return };
        let request: Arguments = ["monitor"].into_iter().collect();
        let user = connection.session.borrow().settings.user.id;
        if cx.copy().of_user(Some(user)).authorize(Origin::TopLevel, request.args()).is_err() {
            return connection.close();
        }
        if !lines.is_empty() {
            connection.session.borrow_mut().pipeline.immediate(|out| out.extend(lines));
            connection.flush(cx.worker());
        }
    }
}

/// What waits at all nodes, in the order of its times.
async fn fetch(cx: &Context, name: u64) -> Vec<u8> {
    let answers = ask_all(cx, &[SEE, LINES, &name.to_le_bytes()]).await;
    let answers = answers.iter().filter_map(|(_, lines)| lines.as_ref());
    let mut lines: Vec<&[u8]> =
        answers.flat_map(|lines| lines.split_inclusive(|byte| *byte == b'\n')).collect();
    lines.sort_by_key(|line| line.split(|byte| *byte == b' ').next());
    lines.concat()
}

impl Session {
    /// Takes a request, and shows it to monitors.
    #[inline]
    pub(in crate::client) fn take_seen(&mut self, args: Args<'_>, turn: &mut Turn<'_>) -> Taken {
        let taken = self.take(args, turn);
        if self.connections.shared.monitors.are_any.load(Ordering::Relaxed) && matches!(taken, Taken::Yes) {
            self.show(args, turn.now.mono);
        }
        taken
    }

    /// As in Redis, neither what is unknown or forbidden is shown, nor administration.
    #[cold]
    fn show(&self, args: Args<'_>, now: MonoMicros) {
        let Ok(command) = table::resolve(args) else { return };
        let settings = &self.settings;
        let is_allowed =
            settings.standing != Standing::LoggedOut && settings.user.check(command, args).is_ok();
        if is_allowed && !command.flags.has("admin") {
            let line = line(wall_us(), settings.db, self.entry.address, &slowlog::shorten(args.iter()));
            self.connections.shared.monitors.add(&line, now);
        }
    }
}

/// A simple string in the format of Redis.
fn line(unix_us: u64, db: u8, client: impl Display, words: &[Vec<u8>]) -> Vec<u8> {
    let mut line =
        format!("+{}.{:06} [{db} {client}]", unix_us / 1_000_000, unix_us % 1_000_000).into_bytes();
    for word in words {
        line.extend(b" \"");
        for byte in word {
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
    fn a_command_is_one_line_whatever_its_bytes() {
        let line = line(7_000_042, 3, "a:1", &[b"get".into(), b"'\"\\\r\n\xff".into()]);
        assert_eq!(line.strip_suffix(b"\r\n").unwrap(), br#"+7.000042 [3 a:1] "get" "'\"\\\r\n\xff""#);
    }

    #[test]
    fn what_waits_is_bounded_and_ends_with_its_monitor() {
        let (monitors, now) = (Monitors::default(), MonoMicros(0));
        monitors.renew(b"m", now);
        (0..5).for_each(|_| monitors.add(&vec![b'x'; WAITING_BYTES_MAX / 2], now));
        let waiting = monitors.renew(b"m", now);
        assert_eq!((waiting.lines.len(), waiting.missed), (WAITING_BYTES_MAX, 3));
        assert!(monitors.are_any.load(Ordering::Relaxed));
        monitors.add(b"x", MonoMicros(ABSENCE_MAX.as_secs() * 1_000_000));
        assert!(!monitors.are_any.load(Ordering::Relaxed));
    }
}
