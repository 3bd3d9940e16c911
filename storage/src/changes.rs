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
    pub next_position: u64,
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
    next_position: u64,
    /// Number of changes since the last poll.
    changes_since_poll: usize,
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
            (log.next_position, log.changes_since_poll) = (log.next_position + 1, log.changes_since_poll + 1);
        }
        while log.changes.len() > CHANGES_MAX || log.key_bytes > KEY_BYTES_MAX {
            log.key_bytes -= log.changes.pop_front().map_or(0, |oldest| oldest.key.len());
        }
        if log.changes_since_poll > CHANGES_MAX {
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
    pub(crate) fn since(&self, position: u64) -> KeyChanges {
        let log = &mut *self.log.lock();
        log.changes_since_poll = 0;
        self.is_polled.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        let first_position = log.next_position - log.changes.len() as u64;
        let skip_count =
            position.checked_sub(first_position).and_then(|skip_count| usize::try_from(skip_count).ok());
        let valid_skip_count = skip_count.filter(|skip_count| *skip_count <= log.changes.len());
        KeyChanges {
            next_position: log.next_position,
            changes: valid_skip_count.map(|skip_count| log.changes.range(skip_count..).cloned().collect()),
        }
    }
}

impl Log {
    fn invalidate(&mut self) {
        self.changes.clear();
        self.key_bytes = 0;
        // Skip a sequence number, so that every position returned earlier lies before the new start of the
        // log. A poll from such a position then reports that changes were lost.
        self.next_position += 1;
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

    fn polled_timestamps(log: &ChangeLog, position: u64) -> Option<Vec<u64>> {
        log.since(position).changes.map(|changes| changes.iter().map(|change| change.version.hlc.0).collect())
    }

    #[test]
    fn a_poll_returns_the_changes_since_the_given_position() {
        let log = ChangeLog::default();
        log.add(changes(0..5));
        let KeyChanges { next_position, .. } = log.since(0);
        log.add(changes(5..8));
        assert_eq!(polled_timestamps(&log, next_position), Some(vec![5, 6, 7]));
        assert_eq!(polled_timestamps(&log, next_position + 2), Some(vec![7]));
        assert_eq!(
            (polled_timestamps(&log, next_position + 3), polled_timestamps(&log, next_position + 4)),
            (Some(vec![]), None)
        );
        log.invalidate();
        assert_eq!(polled_timestamps(&log, next_position + 3), None);
    }

    #[test]
    fn the_oldest_changes_are_dropped_when_the_keys_exceed_the_size_limit() {
        let log = ChangeLog::default();
        let KeyChanges { next_position, .. } = log.since(0);
        log.add(changes(0..3).map(|change| KeyChange { key: vec![0; KEY_BYTES_MAX / 2], ..change }));
        assert_eq!(
            (polled_timestamps(&log, next_position), polled_timestamps(&log, next_position + 1)),
            (None, Some(vec![1, 2]))
        );
    }

    #[test]
    fn a_late_poll_reports_that_changes_were_lost() {
        let (log, limit) = (ChangeLog::default(), CHANGES_MAX as u64);
        let KeyChanges { next_position, .. } = log.since(0);
        log.add(changes(0..limit));
        assert_eq!(polled_timestamps(&log, next_position).unwrap().len(), CHANGES_MAX);
        log.add(changes(0..1));
        assert_eq!(polled_timestamps(&log, next_position), None);
        let KeyChanges { next_position, .. } = log.since(next_position);
        log.add(changes(0..limit + 1));
        log.add(changes(0..1));
        assert!(log.log.lock().changes.is_empty(), "recording stops when the log is no longer polled");
        assert_eq!(polled_timestamps(&log, next_position + limit + 1), None);
    }
}
