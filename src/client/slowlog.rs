//! SLOWLOG: the most recent slow commands, with truncated arguments.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Buf;
use gyre_commands::args::is_keyword;
use gyre_commands::{CommandSpec, ServerCommand};
use gyre_protocol::Args;
use parking_lot::Mutex;

use crate::config::Config;

/// The maximum number of arguments in an entry of the slow log. Redis has the same limit.
const ARGUMENTS_MAX: usize = 32;
/// The maximum number of bytes that are logged for one argument. Redis has the same limit.
const ARGUMENT_BYTES_MAX: usize = 128;
/// The maximum number of commands that are logged for one slow `EXEC`.
pub const EXEC_COMMANDS_MAX: usize = 16;
/// [`ArgumentQueue`] frees a buffer of at least this size when it becomes empty.
const IDLE_QUEUE_BYTES_MAX: usize = 32 << 10;
/// The placeholder for a credential, such as a password.
const REDACTED: &[u8] = b"(redacted)";

/// One slow command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowEntry {
    /// Increases with each entry, from 0 at startup. `SLOWLOG RESET` does not reset it.
    pub id: u64,
    /// When the command completed.
    pub unix_seconds: u64,
    /// The time from the command's arrival to its reply, in microseconds.
    pub duration_us: u64,
    pub arguments: LoggedArguments,
    pub address: SocketAddr,
    pub client_name: Vec<u8>,
}

/// A bounded log of slow commands that all workers share.
#[derive(Debug, Default)]
pub struct SlowLog {
    next_id: AtomicU64,
    entries: Mutex<VecDeque<SlowEntry>>,
}

/// Whether a command that took `duration_us` belongs in the slow log.
#[inline]
pub fn is_slow(config: &Config, duration_us: u64) -> bool {
    u64::try_from(config.slowlog_log_slower_than_micros).is_ok_and(|threshold| duration_us >= threshold)
}

impl SlowLog {
    /// Adds a command. If the log then has more than `entries_max` (`slowlog-max-len`) entries, the oldest
    /// ones are dropped.
    pub fn record(
        &self,
        entries_max: usize,
        duration_us: u64,
        unix_seconds: u64,
        arguments: LoggedArguments,
        address: SocketAddr,
        client_name: &[u8],
    ) {
        let mut entries = self.entries.lock();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let client_name = client_name.to_vec();
        entries.push_front(SlowEntry { id, unix_seconds, duration_us, arguments, address, client_name });
        entries.truncate(entries_max);
    }

    /// The `count` most recent entries, newest first.
    pub fn latest(&self, count: usize) -> Vec<SlowEntry> {
        self.entries.lock().iter().take(count).cloned().collect()
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.entries.lock().len()
    }

    /// Removes all entries, for `SLOWLOG RESET`.
    pub fn reset(&self) {
        self.entries.lock().clear();
    }
}

/// The name and arguments of a command, shortened and without credentials.
///
/// On a saturated node, every pipelined command can exceed the slow log's threshold. The arguments are
/// therefore kept in one buffer, and split only when the log is read. The buffer holds the number of
/// arguments, and then the full length and the [prefix](prefix_of) of each retained argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedArguments(Vec<u8>);

impl LoggedArguments {
    /// Shortens `args`, which are a call of `command`.
    pub fn new(command: &CommandSpec, args: Args<'_>) -> LoggedArguments {
        let mut encoded = Vec::new();
        encode_arguments(&mut encoded, command, args);
        LoggedArguments(encoded)
    }

    /// The arguments as Redis shows them in its slow log. Excess arguments are replaced by a note such as
    /// `... (3 more arguments)`, and the end of a long argument by a note such as `... (7 more bytes)`.
    pub fn render(&self) -> Vec<Vec<u8>> {
        let take_length = |bytes: &mut &[u8]| usize::try_from(bytes.get_u64_le()).expect("it was a usize");
        let (mut remaining, mut arguments) = (&self.0[..], Vec::new());
        let count = take_length(&mut remaining);
        while !remaining.is_empty() {
            let full_length = take_length(&mut remaining);
            let (prefix, rest) = remaining.split_at(full_length.min(ARGUMENT_BYTES_MAX));
            remaining = rest;
            arguments.push(with_truncation_note(prefix, full_length));
        }
        if count > arguments.len() {
            arguments.push(format!("... ({} more arguments)", count - arguments.len()).into_bytes());
        }
        arguments
    }
}

/// Appends the encoding of [`LoggedArguments`] to `out`.
fn encode_arguments(out: &mut Vec<u8>, command: &CommandSpec, args: Args<'_>) {
    let retained_count = if args.len() > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { args.len() };
    let server_command = command.server_command();
    out.extend_from_slice(&(args.len() as u64).to_le_bytes());
    for (index, argument) in args.iter().take(retained_count).enumerate() {
        let is_redacted = server_command.is_some_and(|command| is_credential(command, args, index));
        let argument = if is_redacted { REDACTED } else { argument };
        out.extend_from_slice(&(argument.len() as u64).to_le_bytes());
        out.extend_from_slice(prefix_of(argument));
    }
}

/// The [`LoggedArguments`] of a connection's commands in flight. Whether a command is slow is known only when
/// it completes, and the read buffer has been reused by then.
///
/// All commands share one buffer, so keeping the arguments costs no allocation per command.
#[derive(Default)]
pub struct ArgumentQueue {
    /// The sequence number of each command, and how many bytes of `encoded` belong to it.
    commands: VecDeque<(u32, usize)>,
    /// The encodings of `commands`, after `discarded_bytes` that are no longer needed.
    encoded: Vec<u8>,
    discarded_bytes: usize,
}

impl ArgumentQueue {
    /// Keeps the arguments of `command`, which has the number `sequence`.
    pub fn push(&mut self, sequence: u32, command: &CommandSpec, args: Args<'_>) {
        let bytes_before = self.encoded.len();
        encode_arguments(&mut self.encoded, command, args);
        self.commands.push_back((sequence, self.encoded.len() - bytes_before));
    }

    /// The arguments of each command that is queued under `sequence`.
    pub fn get(&self, sequence: u32) -> impl Iterator<Item = LoggedArguments> {
        let (_, mut remaining) = self.encoded.split_at(self.discarded_bytes);
        self.commands
            .iter()
            .map_while(move |&(queued, bytes)| Some((queued, remaining.split_off(..bytes)?)))
            .skip_while(move |&(queued, _)| queued != sequence)
            .take_while(move |&(queued, _)| queued == sequence)
            .map(|(_, encoded)| LoggedArguments(encoded.to_vec()))
    }

    /// Removes the oldest commands, up to the first whose sequence number satisfies `is_needed`.
    pub fn discard_until(&mut self, is_needed: impl Fn(u32) -> bool) {
        while let Some((_, bytes)) = self.commands.pop_front_if(|(sequence, _)| !is_needed(*sequence)) {
            self.discarded_bytes += bytes;
        }
        if self.commands.is_empty() && self.encoded.capacity() >= IDLE_QUEUE_BYTES_MAX {
            *self = ArgumentQueue::default();
        } else if self.commands.is_empty()
            || self.discarded_bytes >= IDLE_QUEUE_BYTES_MAX.max(self.encoded.len() / 2)
        {
            self.encoded.drain(..std::mem::take(&mut self.discarded_bytes));
        }
    }
}

/// The part of `argument` that is logged.
fn prefix_of(argument: &[u8]) -> &[u8] {
    argument.get(..ARGUMENT_BYTES_MAX).unwrap_or(argument)
}

/// Whether the argument at `index` is a credential in AUTH, `HELLO … AUTH`, `CONFIG SET` or `ACL SETUSER`.
#[inline]
fn is_credential(command: ServerCommand, args: Args<'_>, index: usize) -> bool {
    let argument_is = |index: usize, name: &str| is_keyword(args.arg(index), name);
    let follows = |names: &[&str]| index > 0 && names.iter().any(|name| argument_is(index - 1, name));
    match command {
        ServerCommand::Auth => index > 0,
        ServerCommand::Hello => follows(&["auth"]) || index > 1 && argument_is(index - 2, "auth"),
        ServerCommand::AclSetuser => index > 1,
        ServerCommand::ConfigSet => {
            index % 2 == 1
                && follows(&["requirepass", "cluster-secret", "cluster-secret-secondary", "masterauth"])
        }
        _ => false,
    }
}

/// Truncates a long argument as Redis does.
pub fn truncate(argument: &[u8]) -> Vec<u8> {
    with_truncation_note(prefix_of(argument), argument.len())
}

fn with_truncation_note(prefix: &[u8], full_length: usize) -> Vec<u8> {
    match full_length - prefix.len() {
        0 => prefix.to_vec(),
        excess => [prefix, format!("... ({excess} more bytes)").as_bytes()].concat(),
    }
}

#[cfg(test)]
mod tests {
    use gyre_commands::table;
    use gyre_protocol::OwnedArgs;

    use super::*;

    const CLIENT_ADDRESS: &str = "127.0.0.1:5000";

    fn parse(line: &str) -> (&'static CommandSpec, OwnedArgs) {
        let arguments: OwnedArgs = line.split(' ').collect();
        (table::resolve(arguments.args()).unwrap(), arguments)
    }

    fn shorten(line: &str) -> LoggedArguments {
        let (command, arguments) = parse(line);
        LoggedArguments::new(command, arguments.args())
    }

    fn record(log: &SlowLog, entries_max: usize, line: &str) {
        log.record(entries_max, 10, 1_700_000_000, shorten(line), CLIENT_ADDRESS.parse().unwrap(), b"app");
    }

    fn logged(line: &str) -> String {
        String::from_utf8(shorten(line).render().join(&b' ')).unwrap()
    }

    #[test]
    fn the_newest_entries_are_retained_and_ids_keep_increasing_after_a_reset() {
        let log = SlowLog::default();
        for key in ["a", "b", "c", "d"] {
            record(&log, 3, &format!("get {key}"));
        }
        let ids: Vec<u64> = log.latest(10).iter().map(|entry| entry.id).collect();
        assert_eq!(ids, [3, 2, 1]);
        assert_eq!(log.latest(1)[0].arguments.render(), [b"get".to_vec(), b"d".to_vec()]);
        log.reset();
        assert_eq!(log.len(), 0);
        record(&log, 3, "ping");
        assert_eq!(log.latest(10)[0].id, 4);
    }

    #[test]
    fn a_log_with_a_maximum_length_of_zero_keeps_no_entries() {
        let log = SlowLog::default();
        record(&log, 0, "ping");
        assert_eq!(log.len(), 0);
    }

    #[test]
    fn long_arguments_and_long_argument_lists_are_truncated_as_in_redis() {
        let at_limit = format!("set k {}", "x".repeat(128));
        assert_eq!(logged(&at_limit), at_limit);
        assert_eq!(logged(&format!("{at_limit}xx")), format!("{at_limit}... (2 more bytes)"));

        let del = |key_count| format!("del{}", " k".repeat(key_count));
        assert_eq!(logged(&del(31)), del(31));
        assert_eq!(logged(&del(32)), format!("{} ... (2 more arguments)", del(30)));
    }

    #[test]
    fn queued_arguments_are_logged_like_the_original_ones() {
        let lines =
            ["get k".into(), format!("set  {}", "v".repeat(200)), "del ".repeat(40), "auth pass".into()];
        let mut queue = ArgumentQueue::default();
        for (sequence, line) in (0..100).zip(lines.iter().cycle()) {
            let (command, arguments) = parse(line);
            (0..2).for_each(|_| queue.push(sequence, command, arguments.args()));
            queue.discard_until(|queued| queued + 2 >= sequence);
            assert_eq!(Vec::from_iter(queue.get(sequence)), [shorten(line), shorten(line)]);
            assert_eq!(queue.get(sequence.wrapping_sub(3)).next(), None);
        }
    }

    #[test]
    fn an_idle_queue_frees_a_large_buffer() {
        let (mut queue, (command, arguments)) = (ArgumentQueue::default(), parse("get k"));
        (0..10_000).for_each(|sequence| queue.push(sequence, command, arguments.args()));
        queue.discard_until(|_| false);
        assert_eq!(queue.encoded.capacity(), 0);
    }

    #[test]
    fn a_queue_that_never_becomes_empty_uses_bounded_memory() {
        let (mut queue, (command, arguments)) = (ArgumentQueue::default(), parse("get k"));
        for sequence in 0..100_000 {
            queue.push(sequence, command, arguments.args());
            queue.discard_until(|queued| queued + 3 > sequence);
            assert!(queue.get(sequence).eq([shorten("get k")]));
        }
        assert!(queue.encoded.capacity() <= 4 * IDLE_QUEUE_BYTES_MAX);
    }

    #[test]
    fn passwords_never_enter_the_log() {
        for (line, expected) in [
            ("AUTH user s3cr3t", "AUTH (redacted) (redacted)"),
            ("hello 3 AUTH user s3cr3t SETNAME me", "hello 3 AUTH (redacted) (redacted) SETNAME me"),
            ("config set maxclients 5 requirepass s3cr3t", "config set maxclients 5 requirepass (redacted)"),
            ("acl setuser me >s3cr3t", "acl setuser (redacted) (redacted)"),
            ("set auth requirepass", "set auth requirepass"),
        ] {
            assert_eq!(logged(line), expected);
            assert!(!String::from_utf8_lossy(&shorten(line).0).contains("s3cr3t"));
        }
    }

    #[test]
    fn a_threshold_of_zero_logs_every_command_and_a_negative_one_logs_none() {
        let config_with =
            |threshold| Config { slowlog_log_slower_than_micros: threshold, ..Config::default() };
        assert!(is_slow(&config_with(0), 0));
        assert!(!is_slow(&config_with(-1), u64::MAX));
        assert!(is_slow(&config_with(10), 10) && !is_slow(&config_with(10), 9));
    }
}
