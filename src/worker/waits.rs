//! Wait queues for blocking commands such as `BLPOP`. A key's primary keeps the FIFO queue of its waiters.
//!
//! A woken waiter keeps its queue position while it retries its command. The next waiter is woken when the
//! key changes (for example, by the first waiter's pop) or when the first leaves the queue, but not by both
//! events, because two concurrent retries could overtake each other. A waiter that loses the race to another
//! client returns to its old position.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use gyre_storage::{Hlc, KeyRef, Kind, Record, Store, UnixMillis};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The condition that a blocked client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The key must be a collection of this kind.
    pub kind: Kind,
    /// For stream readers: the [newest entry](newest_entry) must differ from this one. All such readers are
    /// woken together.
    pub unlike: Option<u64>,
}

impl Wanted {
    /// Whether `record` satisfies the condition.
    fn is_in(self, record: &Record, now: UnixMillis) -> bool {
        record.kind(now) == Some(self.kind) && self.unlike.is_none_or(|seen| seen != newest_entry(record))
    }
}

/// A value that identifies the newest entry of a stream; 0 if the stream is empty.
pub fn newest_entry(record: &Record) -> u64 {
    let newest = record.elements().and_then(|all| all.nth(Kind::Entry, all.len(Kind::Entry).checked_sub(1)?));
    newest.map_or(0, |entry| entry.version.hlc.0)
}

/// A queue position: the time at which the client began to wait, and a unique sequence number.
type Place = (Hlc, u64);

struct Waiting {
    db: u8,
    key: Vec<u8>,
    wanted: Wanted,
    /// `None` once the waiter has been woken.
    wake: Option<oneshot::Sender<()>>,
}

/// The wait queue of one key.
#[derive(Default)]
struct Line {
    places: BTreeMap<Place, Waiting>,
    /// The consuming waiter that was woken last and is still queued, and the digest of the record for which
    /// it was woken.
    taker: Option<(Place, Option<u64>)>,
}

/// All waiters on this node, by key hash.
#[derive(Default)]
pub struct Waits {
    keys: Mutex<HashMap<u64, Line>>,
    count: AtomicUsize,
    next: AtomicU64,
    /// Remote waiters (clients of other nodes), by ID. Dropping the sender removes the waiter from its queue.
    guests: Mutex<HashMap<u64, oneshot::Sender<()>>>,
}

/// The keys of a pending commit that have waiters.
pub struct Touched {
    hashes: BTreeSet<u64>,
    /// The next waiter sequence number. Waiters from this number on may have checked their key before the
    /// commit.
    next: u64,
}

impl Waits {
    /// Joins the queue of `key` to wait for `condition`, behind all waiters with an earlier `since`.
    pub fn join<'a>(
        &'a self,
        store: &'a Store,
        now: UnixMillis,
        key: KeyRef<'_>,
        wanted: Wanted,
        since: Hlc,
    ) -> InLine<'a> {
        let (sender, woken) = oneshot::channel();
        let (hash, place) = (key.hash64(), (since, self.next.fetch_add(1, Ordering::SeqCst)));
        let waiting = Waiting { db: key.db, key: key.key.to_vec(), wanted, wake: Some(sender) };
        self.count.fetch_add(1, Ordering::SeqCst);
        let mut keys = self.keys.lock();
        let line = keys.entry(hash).or_default();
        line.places.insert(place, waiting);
        // The data may have arrived since the client checked. Do not wake for an uncached record: it may
        // never be cached, and the waiter would retry forever.
        if store.try_read(key).is_ok_and(|record| record.is_some_and(|record| wanted.is_in(&record, now))) {
            line.wake(store, now);
        }
        InLine { waits: self, hash, place, store, now, woken }
    }

    /// Registers the remote waiter with the unique ID `waiter_id`. The receiver completes when the waiter is
    /// [canceled](Waits::call_off).
    pub fn host(&self, guest: u64) -> oneshot::Receiver<()> {
        let (ends, ended) = oneshot::channel();
        self.guests.lock().insert(guest, ends);
        ended
    }

    /// Cancels a remote waiter.
    pub fn call_off(&self, guest: u64) {
        self.guests.lock().remove(&guest);
    }

    /// Selects the keys in `hashes` that have waiters. Must be called before the commit.
    pub fn touched(&self, hashes: impl Iterator<Item = u64>) -> Touched {
        let next = self.next.load(Ordering::SeqCst);
        if self.count.load(Ordering::SeqCst) == 0 {
            return Touched { hashes: BTreeSet::new(), next };
        }
        let keys = self.keys.lock();
        // Deduplicate: several rows of one key must wake only one waiter.
        let hashes: BTreeSet<u64> = hashes.filter(|hash| keys.contains_key(hash)).collect();
        Touched { hashes, next }
    }

    /// After a commit, wakes the waiters that it may have unblocked.
    pub fn committed(&self, store: &Store, now: UnixMillis, Touched { hashes, next }: Touched) {
        if hashes.is_empty() && next == self.next.load(Ordering::SeqCst) {
            return;
        }
        let mut keys = self.keys.lock();
        for hash in hashes {
            if let Some(line) = keys.get_mut(&hash) {
                line.wake(store, now);
            }
        }
        let is_late = |line: &Line| line.places.keys().any(|(_, number)| *number >= next);
        keys.values_mut().filter(|line| is_late(line)).for_each(|line| line.wake(store, now));
    }
}

impl Line {
    /// Wakes all matching non-consuming readers, or the first consuming waiter. Does nothing if a consumer
    /// was already woken for the same record.
    fn wake(&mut self, store: &Store, now: UnixMillis) {
        let Some(first) = self.places.values().next() else { return };
        // If the record is not in memory, the waiters must check for themselves.
        let record = store.try_read(KeyRef::new(first.db, &first.key)).ok().flatten();
        let digest = record.as_ref().map(Record::digest);
        let is_empty = record.as_ref().is_some_and(|record| record.kind(now).is_none());
        if is_empty || self.taker.is_some_and(|(_, seen)| seen == digest) {
            return;
        }
        for (place, Waiting { wanted, wake, .. }) in &mut self.places {
            if record.as_ref().is_none_or(|record| wanted.is_in(record, now))
                && let Some(wake) = wake.take()
            {
                let _ = wake.send(());
                if wanted.unlike.is_none() {
                    self.taker = Some((*place, digest));
                    return;
                }
            }
        }
    }
}

/// A position in a wait queue, released on drop.
pub struct InLine<'a> {
    waits: &'a Waits,
    hash: u64,
    place: Place,
    store: &'a Store,
    now: UnixMillis,
    /// Completes when the waiter should retry its command.
    pub woken: oneshot::Receiver<()>,
}

impl Drop for InLine<'_> {
    fn drop(&mut self) {
        let mut keys = self.waits.keys.lock();
        if let Some(line) = keys.get_mut(&self.hash) {
            line.places.remove(&self.place);
            if line.taker.take_if(|(taker, _)| *taker == self.place).is_some() {
                line.wake(self.store, self.now);
            }
            if line.places.is_empty() {
                keys.remove(&self.hash);
            }
        }
        self.waits.count.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Body, Cell, MemoryDisk, Patch, Place as At, Row, StoreOptions, Version};

    use super::*;

    const NOW: UnixMillis = UnixMillis(1_000);
    const LIST: Wanted = Wanted { kind: Kind::List, unlike: None };

    fn push(waits: &Waits, store: &Store, clock: u64, key: &[u8], kind: Kind) {
        let mut patch = Patch::default();
        patch.put(At { kind, at: clock.into() }, b"", b"x");
        let (key, patch) = (KeyRef::new(0, key), patch.into_bytes());
        let version = Version { hlc: Hlc(clock), node: 1 };
        let mut batch = store.batch();
        batch.push(&Row { key, cell: Cell::Patch, version, expiry: None, body: Body::Value(&patch) });
        let touched = waits.touched(batch.hashes());
        store.commit(&mut batch).unwrap();
        waits.committed(store, NOW, touched);
    }

    fn is_woken(place: &InLine<'_>) -> bool {
        !place.woken.is_empty()
    }

    #[test]
    fn who_waits_longest_is_woken_first() {
        let (waits, store) = (Waits::default(), Store::in_memory());
        let join = |wanted, since| waits.join(&store, NOW, KeyRef::new(0, b"k"), wanted, Hlc(since));
        let (late, early) = (join(LIST, 9), join(LIST, 3));
        let other = join(Wanted { kind: Kind::SortedSet, unlike: None }, 1);
        push(&waits, &store, 1, b"elsewhere", Kind::List);
        assert!(!is_woken(&late) && !is_woken(&early) && !is_woken(&other));
        push(&waits, &store, 2, b"k", Kind::List);
        assert!(!is_woken(&late) && is_woken(&early) && !is_woken(&other));
        drop((early, late));
        // The list is not empty, so a new waiter is woken at once.
        assert!(is_woken(&join(LIST, 10)));
        drop(other);
        assert!(waits.keys.lock().is_empty() && waits.count.load(Ordering::SeqCst) == 0);
    }

    #[test]
    fn the_next_one_is_woken_by_a_change_or_by_the_first_leaving_but_not_by_both() {
        let (waits, store) = (Waits::default(), Store::in_memory());
        let join = |since| waits.join(&store, NOW, KeyRef::new(0, b"k"), LIST, Hlc(since));
        let (first, second) = (join(1), join(2));
        // A duplicate row is not a change.
        push(&waits, &store, 1, b"k", Kind::List);
        push(&waits, &store, 1, b"k", Kind::List);
        let third = join(3);
        assert!(is_woken(&first) && !is_woken(&second) && !is_woken(&third));
        push(&waits, &store, 2, b"k", Kind::List);
        assert!(is_woken(&second));
        drop(first);
        assert!(!is_woken(&third));
        drop(second);
        assert!(is_woken(&third));
    }

    #[test]
    fn who_comes_is_not_sent_to_look_for_what_is_not_in_memory() {
        let waits = Waits::default();
        let store = Store::open_memory(
            &MemoryDisk::new(),
            &StoreOptions { row_cache_bytes: 0, large_elements: 0, ..StoreOptions::new("") },
        )
        .unwrap();
        push(&waits, &store, 1, b"k", Kind::Set);
        assert_eq!(store.try_read(KeyRef::new(0, b"k")).unwrap(), None);
        assert!(!is_woken(&waits.join(&store, NOW, KeyRef::new(0, b"k"), LIST, Hlc(1))));
    }

    #[test]
    fn all_who_read_a_stream_are_woken_by_its_next_entry() {
        let (waits, store, key) = (Waits::default(), Store::in_memory(), KeyRef::new(0, b"k"));
        push(&waits, &store, 1, b"k", Kind::Stream);
        push(&waits, &store, 1, b"k", Kind::Entry);
        let seen = newest_entry(&store.read(key).unwrap());
        let wanted = Wanted { kind: Kind::Stream, unlike: Some(seen) };
        let readers = [1, 2].map(|since| waits.join(&store, NOW, key, wanted, Hlc(since)));
        assert!(readers.iter().all(|reader| !is_woken(reader)));
        // Consumer group metadata does not wake readers.
        push(&waits, &store, 2, b"k", Kind::Stream);
        assert!(readers.iter().all(|reader| !is_woken(reader)));
        push(&waits, &store, 3, b"k", Kind::Entry);
        assert!(readers.iter().all(is_woken));
    }
}
