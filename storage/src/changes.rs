//! A bounded log of recently changed keys, for invalidating client-side cache entries.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use parking_lot::Mutex;

use crate::version::Version;

/// Maximum number of retained changes: four times what a busy node stores between two polls.
const KEPT_MAX: usize = 1 << 14;
/// Maximum total size of the retained keys.
const KEY_BYTES_MAX: usize = 2 << 20;

/// A key that was written or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub db: u8,
    pub key: Vec<u8>,
    /// The row's version; [`Version::ZERO`] for an expiry.
    pub version: Version,
}

/// The changes since a position in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// The position for the next poll.
    pub next: u64,
    /// `None` if changes were lost, so that any key may have changed.
    pub known: Option<Vec<Change>>,
}

/// The most recent changes of a store. Records nothing unless it is being polled.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    is_asked: AtomicBool,
    log: Mutex<Log>,
}

#[derive(Debug, Default)]
struct Log {
    changes: VecDeque<Change>,
    key_bytes: usize,
    /// Sequence number of the next change.
    next: u64,
    /// Number of changes since the last poll.
    unasked: usize,
}

impl ChangeLog {
    /// Appends `changes`, which must already be visible to reads. The caller must have executed a full fence
    /// since, as the poller does. So either this call observes the poll, or a read after the poll sees the
    /// rows.
    pub(crate) fn add(&self, changes: impl Iterator<Item = Change>) {
        if !self.is_asked() {
            return;
        }
        let log = &mut *self.log.lock();
        for change in changes {
            log.key_bytes += change.key.len();
            log.changes.push_back(change);
            (log.next, log.unasked) = (log.next + 1, log.unasked + 1);
        }
        while log.changes.len() > KEPT_MAX || log.key_bytes > KEY_BYTES_MAX {
            log.key_bytes -= log.changes.pop_front().map_or(0, |oldest| oldest.key.len());
        }
        if log.unasked > KEPT_MAX {
            self.is_asked.store(false, Ordering::SeqCst);
            log.lose();
        }
    }

    pub(crate) fn is_asked(&self) -> bool {
        self.is_asked.load(Ordering::SeqCst)
    }

    /// Discards the log, so that the next poll reports that any key may have changed.
    pub(crate) fn lose(&self) {
        self.log.lock().lose();
    }

    /// Returns the changes from sequence number `from` on.
    pub(crate) fn since(&self, from: u64) -> Changes {
        let log = &mut *self.log.lock();
        log.unasked = 0;
        self.is_asked.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        let first = log.next - log.changes.len() as u64;
        let skipped = from.checked_sub(first).and_then(|skipped| usize::try_from(skipped).ok());
        let known = skipped.filter(|skipped| *skipped <= log.changes.len());
        Changes {
            next: log.next,
            known: known.map(|skipped| log.changes.range(skipped..).cloned().collect()),
        }
    }
}

impl Log {
    fn lose(&mut self) {
        self.changes.clear();
        self.key_bytes = 0;
        // Skip a number, so that no position returned earlier equals the new start of the log.
        self.next += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::Hlc;

    fn changes(clocks: std::ops::Range<u64>) -> impl Iterator<Item = Change> {
        clocks.map(|clock| Change {
            db: 0,
            key: b"k".to_vec(),
            version: Version { hlc: Hlc(clock), node: 1 },
        })
    }

    fn known(log: &ChangeLog, from: u64) -> Option<Vec<u64>> {
        log.since(from).known.map(|changes| changes.iter().map(|change| change.version.hlc.0).collect())
    }

    #[test]
    fn who_has_asked_is_told_what_came_since() {
        let log = ChangeLog::default();
        log.add(changes(0..5));
        let Changes { next, .. } = log.since(0);
        log.add(changes(5..8));
        assert_eq!(known(&log, next), Some(vec![5, 6, 7]));
        assert_eq!(known(&log, next + 2), Some(vec![7]));
        assert_eq!((known(&log, next + 3), known(&log, next + 4)), (Some(vec![]), None));
        log.lose();
        assert_eq!(known(&log, next + 3), None);
    }

    #[test]
    fn long_keys_take_bounded_memory() {
        let log = ChangeLog::default();
        let Changes { next, .. } = log.since(0);
        log.add(changes(0..3).map(|change| Change { key: vec![0; KEY_BYTES_MAX / 2], ..change }));
        assert_eq!((known(&log, next), known(&log, next + 1)), (None, Some(vec![1, 2])));
    }

    #[test]
    fn whoever_asks_too_late_learns_that_anything_may_have_changed() {
        let (log, most) = (ChangeLog::default(), KEPT_MAX as u64);
        let Changes { next, .. } = log.since(0);
        log.add(changes(0..most));
        assert_eq!(known(&log, next).unwrap().len(), KEPT_MAX);
        log.add(changes(0..1));
        assert_eq!(known(&log, next), None);
        let Changes { next, .. } = log.since(next);
        log.add(changes(0..most + 1));
        log.add(changes(0..1));
        assert!(log.log.lock().changes.is_empty(), "recording stops when the log is no longer polled");
        assert_eq!(known(&log, next + most + 1), None);
    }
}
