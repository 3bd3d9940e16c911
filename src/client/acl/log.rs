//! `ACL LOG`: the requests and logins that this node has recently rejected.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use gyre_commands::CommandSpec;
use gyre_protocol::Args;
use gyre_storage::UnixMillis;
use parking_lot::Mutex;

use super::{DeniedPart, User};

/// If an equal violation occurred at most this many milliseconds ago, a violation increments the count of the
/// existing log entry instead of creating a new entry. Two violations are considered equal if all of their
/// fields except `client` are equal.
const GROUPING_WINDOW_MS: u64 = 60_000;
/// Only this many of the newest entries are searched for an equal violation.
const GROUPING_ENTRIES_MAX: usize = 10;
/// In a log entry, keys, channels and user names are truncated to this many bytes.
const NAME_BYTES_MAX: usize = 1_024;

/// A rejected request or login, and the user that attempted it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclViolation {
    /// The kind of violation, as `ACL LOG` shows it: `command`, `key`, `channel` or `auth`.
    pub reason: &'static str,
    pub origin: CommandOrigin,
    /// The name of the command, key or channel that was denied.
    pub object: Vec<u8>,
    pub user: Vec<u8>,
    /// The client that caused the latest occurrence, as `CLIENT LIST` shows it. Empty if the client is
    /// connected to another node, which has forwarded the request to this one.
    pub client: Vec<u8>,
}

impl AclViolation {
    /// Creates the violation for a request that `user` may not run. `args` is the request, `command` is its
    /// command, and `denied_part` is the part that is not permitted.
    pub fn denied_request(
        origin: CommandOrigin,
        user: &User,
        (command, args, denied_part): (&CommandSpec, Args<'_>, DeniedPart),
        client: Vec<u8>,
    ) -> AclViolation {
        let (reason, object) = match denied_part {
            DeniedPart::Command => ("command", command.name.as_bytes()),
            DeniedPart::Key(index) => ("key", args.arg(index)),
            DeniedPart::Channel(index) => ("channel", args.arg(index)),
        };
        AclViolation {
            reason,
            origin,
            object: truncate_name(object),
            user: truncate_name(&user.name),
            client,
        }
    }

    /// Creates the violation for a login that has failed because the password was wrong, or because `user` is
    /// unknown or disabled. `command` is the command that attempted the login: `AUTH` or `HELLO`.
    pub fn failed_login(origin: CommandOrigin, command: &[u8], user: &[u8], client: Vec<u8>) -> AclViolation {
        AclViolation {
            reason: "auth",
            origin,
            object: truncate_name(command),
            user: truncate_name(user),
            client,
        }
    }
}

fn truncate_name(name: &[u8]) -> Vec<u8> {
    name.get(..NAME_BYTES_MAX).unwrap_or(name).to_vec()
}

/// An entry of the log, which stands for `count` occurrences of the same violation.
#[derive(Clone, Debug)]
pub struct AclLogEntry {
    pub id: u64,
    pub count: u64,
    pub violation: AclViolation,
    /// The time of the first occurrence.
    pub first_at: UnixMillis,
    /// The time of the latest occurrence.
    pub last_at: UnixMillis,
}

/// A bounded log of this node's ACL violations, the newest first.
#[derive(Default)]
pub struct AclLog {
    next_id: AtomicU64,
    entries: Mutex<VecDeque<AclLogEntry>>,
}

impl AclLog {
    /// Adds a violation, and drops the oldest entries beyond `entries_max` (`acllog-max-len`).
    pub fn record(&self, entries_max: usize, violation: AclViolation, now: UnixMillis) {
        let mut entries = self.entries.lock();
        let is_equal = |entry: &AclLogEntry| {
            let AclViolation { reason, origin, object, user, .. } = &entry.violation;
            now.0.saturating_sub(entry.last_at.0) <= GROUPING_WINDOW_MS
                && (reason, origin, object, user)
                    == (&violation.reason, &violation.origin, &violation.object, &violation.user)
        };
        let existing_index = entries.iter().take(GROUPING_ENTRIES_MAX).position(is_equal);
        let entry = match existing_index.and_then(|index| entries.remove(index)) {
            Some(entry) => AclLogEntry { count: entry.count + 1, violation, last_at: now, ..entry },
            None => {
                let id = self.next_id.fetch_add(1, Ordering::Relaxed);
                AclLogEntry { id, count: 1, violation, first_at: now, last_at: now }
            }
        };
        entries.push_front(entry);
        entries.truncate(entries_max);
    }

    /// The newest `count` entries, the newest first.
    pub fn latest(&self, count: usize) -> Vec<AclLogEntry> {
        self.entries.lock().iter().take(count).cloned().collect()
    }

    /// `ACL LOG RESET`.
    pub fn reset(&self) {
        self.entries.lock().clear();
    }
}

/// Where a command comes from: the `context` of an `ACL LOG` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOrigin {
    TopLevel,
    Multi,
    Script,
}

impl CommandOrigin {
    /// The name of this origin in Redis's `ACL LOG`.
    pub fn name(self) -> &'static str {
        match self {
            CommandOrigin::TopLevel => "toplevel",
            CommandOrigin::Multi => "multi",
            CommandOrigin::Script => "lua",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(log: &AclLog, object: &str, now: u64) {
        let violation = AclViolation {
            reason: "key",
            origin: CommandOrigin::TopLevel,
            object: object.into(),
            user: b"u".to_vec(),
            client: now.to_string().into_bytes(),
        };
        log.record(3, violation, UnixMillis(now));
    }

    #[test]
    fn equal_violations_within_a_minute_share_an_entry() {
        let log = AclLog::default();
        [("a", 0), ("b", 1), ("a", 60_000), ("a", 120_001)]
            .into_iter()
            .for_each(|(key, now_ms)| record(&log, key, now_ms));
        let entries: Vec<_> = log
            .latest(9)
            .into_iter()
            .map(|entry| (entry.id, entry.count, entry.first_at.0, entry.last_at.0))
            .collect();
        assert_eq!(entries, [(2, 1, 120_001, 120_001), (0, 2, 0, 60_000), (1, 1, 1, 1)]);
        assert_eq!(log.latest(2)[1].violation.client, b"60000");
    }

    #[test]
    fn a_full_log_evicts_its_oldest_entries() {
        let log = AclLog::default();
        ["a", "b", "c", "d"].into_iter().for_each(|key| record(&log, key, 0));
        assert_eq!(log.latest(9).iter().map(|entry| entry.id).collect::<Vec<_>>(), [3, 2, 1]);
        log.reset();
        assert!(log.latest(9).is_empty());
    }
}
