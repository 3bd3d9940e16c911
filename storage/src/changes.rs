//! Which keys have changed of late, for whoever keeps copies of their values.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use parking_lot::Mutex;

use crate::version::Version;

/// How many changes are remembered: as many as a busy node stores between two questions, four times over.
const KEPT_MAX: usize = 1 << 14;
/// And how many bytes of their keys.
const KEY_BYTES_MAX: usize = 2 << 20;

/// A row was stored, or a key has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub db: u8,
    pub key: Vec<u8>,
    /// Of the row; [`Version::ZERO`] for an expiry.
    pub version: Version,
}

/// The changes since some moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// Where the next question begins.
    pub next: u64,
    /// `None`: any key may have changed.
    pub known: Option<Vec<Change>>,
}

/// The latest changes of a store. Nothing is remembered while nobody asks.
#[derive(Debug, Default)]
pub(crate) struct ChangeLog {
    is_asked: AtomicBool,
    log: Mutex<Log>,
}

#[derive(Debug, Default)]
struct Log {
    changes: VecDeque<Change>,
    key_bytes: usize,
    /// The number of the change that comes next.
    next: u64,
    /// How many have come since somebody asked.
    unasked: usize,
}

impl ChangeLog {
    /// Takes `changes` in, which every read already sees. The caller has had a full fence since, as has whoever asks: so either this
    /// finds out about that, or a read after the answer sees the rows.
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

    /// Any key may have changed.
    pub(crate) fn lose(&self) {
        self.log.lock().lose();
    }

    /// What has changed since change number `from`.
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
        // So that nobody who has asked before asks from where the log begins now.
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
        assert!(log.log.lock().changes.is_empty(), "nobody asks any more");
        assert_eq!(known(&log, next + most + 1), None);
    }
}
