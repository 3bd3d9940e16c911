//! A bounded log of recently changed keys, for invalidating client-side cache entries. The server *polls* the
//! log periodically for the changes since its previous poll.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use parking_lot::Mutex;

use crate::version::Version;

/// Maximum number of changes that the log keeps. It is four times the number of rows that a busy node commits
/// between two polls.
const CHANGES_MAX: usize = 1 << 14;
/// Maximum total size of the keys in the log, in bytes.
const KEY_BYTES_MAX: usize = 2 << 20;

/// A key that was written or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub db: u8,
    pub key: Vec<u8>,
    /// The version of the written row, or [`Version::ZERO`] if the key has expired.
    pub version: Version,
}

/// The result of a poll: the changes since a *position* in the log. A position is the sequence number of a
/// change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChanges {
    /// The position to pass to the next poll.
    pub next: u64,
    /// `None` if the log no longer has all of the requested changes. The caller must then assume that any key
    /// may have changed.
    pub changes: Option<Vec<KeyChange>>,
}

/// The most recent changes of a store. Recording starts with the first poll, and stops if more than
/// [`CHANGES_MAX`] changes are added without another poll.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    /// Whether the log is being polled. Changes are recorded only while this is true.
    is_polled: AtomicBool,
    log: Mutex<Log>,
}

#[derive(Debug, Default)]
struct Log {
    changes: VecDeque<KeyChange>,
    key_bytes: usize,
    /// Sequence number of the next change.
    next: u64,
    /// Number of changes since the last poll.
    unpolled: usize,
}

impl ChangeLog {
    /// Appends `changes`, which must already be visible to reads. The caller must have executed a full memory
    /// fence after the changes became visible. [`ChangeLog::since`] also executes a fence, after it sets
    /// `is_polled`. So a concurrent first poll cannot miss a change: either this call sees `is_polled` and
    /// records the change, or every read after the poll sees the changed rows.
    pub(crate) fn add(&self, changes: impl Iterator<Item = KeyChange>) {
        if !self.is_polled() {
            return;
        }
        let log = &mut *self.log.lock();
        for change in changes {
            log.key_bytes += change.key.len();
            log.changes.push_back(change);
            (log.next, log.unpolled) = (log.next + 1, log.unpolled + 1);
        }
        while log.changes.len() > CHANGES_MAX || log.key_bytes > KEY_BYTES_MAX {
            log.key_bytes -= log.changes.pop_front().map_or(0, |oldest| oldest.key.len());
        }
        if log.unpolled > CHANGES_MAX {
            self.is_polled.store(false, Ordering::SeqCst);
            log.invalidate();
        }
    }

    pub(crate) fn is_polled(&self) -> bool {
        self.is_polled.load(Ordering::SeqCst)
    }

    /// Discards the log, so that the next poll reports that any key may have changed.
    pub(crate) fn invalidate(&self) {
        self.log.lock().invalidate();
    }

    /// Polls the log: returns the changes at or after `position`.
    pub(crate) fn since(&self, from: u64) -> KeyChanges {
        let log = &mut *self.log.lock();
        log.unpolled = 0;
        self.is_polled.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        let first = log.next - log.changes.len() as u64;
        let skipped = from.checked_sub(first).and_then(|skipped| usize::try_from(skipped).ok());
        let retained = skipped.filter(|skipped| *skipped <= log.changes.len());
        KeyChanges {
            next: log.next,
            changes: retained.map(|skipped| log.changes.range(skipped..).cloned().collect()),
        }
    }
}

impl Log {
    fn invalidate(&mut self) {
        self.changes.clear();
        self.key_bytes = 0;
        // Skip a sequence number, so that every position returned earlier lies before the new start of the
        // log. A poll from such a position then reports that changes were lost.
        self.next += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::Hlc;

    fn changes(timestamps: std::ops::Range<u64>) -> impl Iterator<Item = KeyChange> {
        timestamps.map(|hlc| KeyChange {
            db: 0,
            key: b"k".to_vec(),
            version: Version { hlc: Hlc(hlc), node: 1 },
        })
    }

    fn polled_timestamps(log: &ChangeLog, from: u64) -> Option<Vec<u64>> {
        log.since(from).changes.map(|changes| changes.iter().map(|change| change.version.hlc.0).collect())
    }

    #[test]
    fn a_poll_returns_the_changes_since_the_given_position() {
        let log = ChangeLog::default();
        log.add(changes(0..5));
        let KeyChanges { next, .. } = log.since(0);
        log.add(changes(5..8));
        assert_eq!(polled_timestamps(&log, next), Some(vec![5, 6, 7]));
        assert_eq!(polled_timestamps(&log, next + 2), Some(vec![7]));
        assert_eq!(
            (polled_timestamps(&log, next + 3), polled_timestamps(&log, next + 4)),
            (Some(vec![]), None)
        );
        log.invalidate();
        assert_eq!(polled_timestamps(&log, next + 3), None);
    }

    #[test]
    fn the_oldest_changes_are_dropped_when_the_keys_exceed_the_size_limit() {
        let log = ChangeLog::default();
        let KeyChanges { next, .. } = log.since(0);
        log.add(changes(0..3).map(|change| KeyChange { key: vec![0; KEY_BYTES_MAX / 2], ..change }));
        assert_eq!(
            (polled_timestamps(&log, next), polled_timestamps(&log, next + 1)),
            (None, Some(vec![1, 2]))
        );
    }

    #[test]
    fn a_late_poll_reports_that_changes_were_lost() {
        let (log, limit) = (ChangeLog::default(), CHANGES_MAX as u64);
        let KeyChanges { next, .. } = log.since(0);
        log.add(changes(0..limit));
        assert_eq!(polled_timestamps(&log, next).unwrap().len(), CHANGES_MAX);
        log.add(changes(0..1));
        assert_eq!(polled_timestamps(&log, next), None);
        let KeyChanges { next, .. } = log.since(next);
        log.add(changes(0..limit + 1));
        log.add(changes(0..1));
        assert!(log.log.lock().changes.is_empty(), "recording stops when the log is no longer polled");
        assert_eq!(polled_timestamps(&log, next + limit + 1), None);
    }
}
