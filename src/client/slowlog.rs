//! SLOWLOG: the most recent slow commands, with truncated arguments.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use gyre_commands::ServerCommand;
use gyre_commands::args::is_keyword;
use gyre_commands::{CommandSpec, table};
use gyre_protocol::Args;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::config::Config;

/// The maximum number of arguments in an entry of the slow log. Redis has the same limit.
const ARGUMENTS_MAX: usize = 32;
/// The maximum number of bytes that are logged for one argument. Redis has the same limit.
const ARGUMENT_BYTES_MAX: usize = 128;
/// The maximum number of commands that are logged for one slow `EXEC`.
pub const EXEC_COMMANDS_MAX: usize = 16;
/// [`ArgumentQueue`] frees buffers that are larger than this when it becomes empty.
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
    /// The command's name and arguments, shortened by [`shorten_arguments`].
    pub arguments: Vec<Vec<u8>>,
    pub address: SocketAddr,
    pub client_name: Vec<u8>,
}

/// A bounded log of slow commands that all workers share. Only slow commands are added, so there is little
/// contention for its lock.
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
        arguments: Vec<Vec<u8>>,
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

/// The arguments of a connection's commands in flight, as far as the slow log would show them. Whether a
/// command is slow is known only when it completes, and the read buffer has been reused by then.
///
/// All commands share the same ring buffers, so keeping the arguments costs no allocation per command.
#[derive(Default)]
pub struct ArgumentQueue {
    commands: VecDeque<QueuedCommand>,
    /// The full length of each retained argument.
    lengths: VecDeque<usize>,
    /// The first [`ARGUMENT_BYTES_MAX`] bytes of each retained argument.
    prefixes: VecDeque<u8>,
}

struct QueuedCommand {
    sequence: u32,
    argument_count: usize,
    /// How many bytes of [`ArgumentQueue::prefixes`] belong to the command.
    prefix_bytes: usize,
}

impl ArgumentQueue {
    /// Keeps the arguments of the command with the number `sequence`.
    pub fn push(&mut self, sequence: u32, args: Args<'_>) {
        let bytes_before = self.prefixes.len();
        for argument in args.iter().take(retained_count(args.len())) {
            self.lengths.push_back(argument.len());
            self.prefixes.extend(prefix_of(argument));
        }
        let prefix_bytes = self.prefixes.len() - bytes_before;
        self.commands.push_back(QueuedCommand { sequence, argument_count: args.len(), prefix_bytes });
    }

    /// The [shortened](shorten_arguments) arguments of each command that is queued under `sequence`.
    pub fn get(&mut self, sequence: u32) -> impl Iterator<Item = Vec<Vec<u8>>> {
        let (mut prefixes, mut lengths) =
            (&*self.prefixes.make_contiguous(), &*self.lengths.make_contiguous());
        self.commands.iter().filter_map(move |command| {
            let mut bytes = prefixes.split_off(..command.prefix_bytes)?;
            let retained = lengths
                .split_off(..retained_count(command.argument_count))?
                .iter()
                .filter_map(|&length| Some((bytes.split_off(..length.min(ARGUMENT_BYTES_MAX))?, length)));
            (command.sequence == sequence).then(|| render_arguments(retained, command.argument_count))
        })
    }

    /// Removes the oldest commands, up to the first whose sequence number satisfies `is_needed`.
    pub fn discard_until(&mut self, is_needed: impl Fn(u32) -> bool) {
        while let Some(command) = self.commands.pop_front_if(|command| !is_needed(command.sequence)) {
            self.lengths.drain(..retained_count(command.argument_count));
            self.prefixes.drain(..command.prefix_bytes);
        }
        if self.commands.is_empty()
            && self.prefixes.capacity() + self.lengths.capacity() * size_of::<usize>() > IDLE_QUEUE_BYTES_MAX
        {
            *self = ArgumentQueue::default();
        }
    }
}

/// Shortens the arguments as Redis does for its slow log. Excess arguments are replaced by a note such as
/// `... (3 more arguments)`, and the end of a long argument by a note such as `... (7 more bytes)`.
/// Credentials are redacted.
pub fn shorten_arguments<'a>(arguments: impl ExactSizeIterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let count = arguments.len();
    let retained =
        arguments.take(retained_count(count)).map(|argument| (prefix_of(argument), argument.len()));
    render_arguments(retained, count)
}

/// How many of a command's `count` arguments are logged.
fn retained_count(count: usize) -> usize {
    if count > ARGUMENTS_MAX { ARGUMENTS_MAX - 1 } else { count }
}

/// The part of `argument` that is logged.
fn prefix_of(argument: &[u8]) -> &[u8] {
    argument.get(..ARGUMENT_BYTES_MAX).unwrap_or(argument)
}

/// Builds the logged form of a command that has `count` arguments, from the prefix and the full length of each
/// `retained` argument.
fn render_arguments<'a>(retained: impl Iterator<Item = (&'a [u8], usize)>, count: usize) -> Vec<Vec<u8>> {
    let (prefixes, lengths): (SmallVec<[_; ARGUMENTS_MAX]>, SmallVec<[_; ARGUMENTS_MAX]>) = retained.unzip();
    let command = prefixes.first().and_then(|name| table::lookup(name));
    let may_have_credentials = !command.is_some_and(CommandSpec::is_data_command);
    let logged = prefixes.iter().zip(&lengths).enumerate().map(|(index, (prefix, length))| {
        if may_have_credentials && is_credential(&prefixes, index) {
            REDACTED.to_vec()
        } else {
            with_truncation_note(prefix, *length)
        }
    });
    let omission_note = (count > prefixes.len())
        .then(|| format!("... ({} more arguments)", count - prefixes.len()).into_bytes());
    logged.chain(omission_note).collect()
}

/// Whether the argument at `index` is a credential in AUTH, `HELLO … AUTH`, `CONFIG SET` or `ACL SETUSER`.
fn is_credential(arguments: &[&[u8]], index: usize) -> bool {
    let argument_is =
        |index: usize, name: &str| arguments.get(index).is_some_and(|argument| is_keyword(argument, name));
    let follows = |names: &[&str]| index > 0 && names.iter().any(|name| argument_is(index - 1, name));
    let names: gyre_protocol::OwnedArgs = arguments.iter().take(2).map(|name| prefix_of(name)).collect();
    match gyre_commands::table::find_by_args(names.args()).and_then(|command| command.server_command()) {
        Some(ServerCommand::Auth) => index > 0,
        Some(ServerCommand::Hello) => follows(&["auth"]) || index > 1 && argument_is(index - 2, "auth"),
        Some(ServerCommand::AclSetuser) => index > 1,
        Some(ServerCommand::ConfigSet) => {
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
    use super::*;

    const CLIENT_ADDRESS: &str = "127.0.0.1:5000";

    fn record(log: &SlowLog, arguments: &[&[u8]]) {
        log.record(
            3,
            10,
            1_700_000_000,
            shorten_arguments(arguments.iter().copied()),
            CLIENT_ADDRESS.parse().unwrap(),
            b"app",
        );
    }

    fn logged(arguments: &[&str]) -> String {
        let args = shorten_arguments(arguments.iter().map(|arg| arg.as_bytes()));
        args.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_newest_entries_are_retained_and_ids_keep_increasing_after_a_reset() {
        let log = SlowLog::default();
        for key in [b"a", b"b", b"c", b"d"] {
            record(&log, &[b"get", key]);
        }
        let ids: Vec<u64> = log.latest(10).iter().map(|entry| entry.id).collect();
        assert_eq!(ids, [3, 2, 1]);
        assert_eq!(log.latest(1)[0].arguments, [b"get".to_vec(), b"d".to_vec()]);
        log.reset();
        assert_eq!(log.len(), 0);
        record(&log, &[b"ping"]);
        assert_eq!(log.latest(10)[0].id, 4);
    }

    #[test]
    fn a_log_with_a_maximum_length_of_zero_keeps_no_entries() {
        let log = SlowLog::default();
        log.record(0, 1, 1, vec![b"ping".to_vec()], CLIENT_ADDRESS.parse().unwrap(), b"");
        assert_eq!(log.len(), 0);
    }

    #[test]
    fn long_arguments_and_long_argument_lists_are_truncated_as_in_redis() {
        let long_argument = vec![b'x'; 130];
        let args = shorten_arguments([&b"set"[..], b"k", &long_argument].into_iter());
        assert_eq!(args[2], [&[b'x'; 128][..], b"... (2 more bytes)"].concat());
        let argument_at_limit = vec![b'x'; 128];
        assert_eq!(shorten_arguments([&argument_at_limit[..]].into_iter())[0], argument_at_limit);

        let many_arguments = vec![&b"k"[..]; 33];
        let args = shorten_arguments(many_arguments.iter().copied());
        assert_eq!(args.len(), 32);
        assert_eq!(args[31], b"... (2 more arguments)");
        assert_eq!(shorten_arguments(many_arguments.iter().take(32).copied()).len(), 32);
    }

    #[test]
    fn queued_arguments_are_logged_like_the_original_ones() {
        let lines =
            ["get k".into(), format!("set  {}", "v".repeat(200)), "del ".repeat(40), "auth pass".into()];
        let commands = lines.map(|line| line.split(' ').collect::<gyre_protocol::OwnedArgs>());
        let mut queue = ArgumentQueue::default();
        for (sequence, command) in (0..100).zip(commands.iter().cycle()) {
            queue.push(sequence, command.args());
            queue.discard_until(|queued| queued + 2 >= sequence);
            assert_eq!(queue.get(sequence).next(), Some(shorten_arguments(command.from(0))));
            assert_eq!(queue.get(sequence.wrapping_sub(3)).next(), None);
        }
    }

    #[test]
    fn passwords_never_enter_the_log() {
        assert_eq!(logged(&["AUTH", "user", "pass"]), "AUTH (redacted) (redacted)");
        assert_eq!(
            logged(&["hello", "3", "AUTH", "user", "pass", "SETNAME", "me"]),
            "hello 3 AUTH (redacted) (redacted) SETNAME me"
        );
        assert_eq!(
            logged(&["config", "set", "maxclients", "5", "requirepass", "pass"]),
            "config set maxclients 5 requirepass (redacted)"
        );
        assert_eq!(logged(&["acl", "setuser", "me", ">pass"]), "acl setuser (redacted) (redacted)");
        assert_eq!(logged(&["set", "auth", "requirepass"]), "set auth requirepass");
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
