//! Who waits for a key to get something, as `BLPOP` does. The node that leads the changes of a key keeps them in line.
//!
//! Whoever is woken keeps its place while it tries what it wants. The next one is woken when the key has changed, as by what it has taken, or
//! when it leaves; but not by both, since two that try at once may pass each other. If somebody was faster it comes back to its old place.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use gyre_storage::{Hlc, KeyRef, Kind, Record, Store, UnixMillis};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// What a client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// That the key is a collection of this kind.
    pub kind: Kind,
    /// Who reads a stream waits for another [newest entry](newest_entry) than this one, together with all others that do.
    pub unlike: Option<u64>,
}

impl Wanted {
    /// Whether `record` has it.
    fn is_in(self, record: &Record, now: UnixMillis) -> bool {
        record.kind(now) == Some(self.kind) && self.unlike.is_none_or(|seen| seen != newest_entry(record))
    }
}

/// Tells the newest entry of a stream from others; 0 if it has none.
pub fn newest_entry(record: &Record) -> u64 {
    let newest = record.elements().and_then(|all| all.nth(Kind::Entry, all.len(Kind::Entry).checked_sub(1)?));
    newest.map_or(0, |entry| entry.version.hlc.0)
}

/// Where somebody stands in line: since when it waits, and a number of its own.
type Place = (Hlc, u64);

struct Waiting {
    db: u8,
    key: Vec<u8>,
    wanted: Wanted,
    /// `None` once it is woken.
    wake: Option<oneshot::Sender<()>>,
}

/// Those that wait for one key.
#[derive(Default)]
struct Line {
    places: BTreeMap<Place, Waiting>,
    /// Who was woken last to take from the key and has not left yet, and the digest of what it was woken for.
    taker: Option<(Place, Option<u64>)>,
}

/// All that wait on this node, by the hash of their key.
#[derive(Default)]
pub struct Waits {
    keys: Mutex<HashMap<u64, Line>>,
    count: AtomicUsize,
    next: AtomicU64,
    /// Clients of other nodes, by a number of theirs. Dropping this has them leave the line.
    guests: Mutex<HashMap<u64, oneshot::Sender<()>>>,
}

/// What is about to be committed that somebody may wait for.
pub struct Touched {
    hashes: BTreeSet<u64>,
    /// Whoever comes later may have looked before the commit.
    next: u64,
}

impl Waits {
    /// Gets in line for `key` to have what is `wanted`, behind all who wait `since` longer.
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
        // It may have come since the client has looked. What is not in memory may never be: whoever was sent to look would do so without end.
        if store.try_read(key).is_ok_and(|record| record.is_some_and(|record| wanted.is_in(&record, now))) {
            line.wake(store, now);
        }
        InLine { waits: self, hash, place, store, now, woken }
    }

    /// Ends when a client of another node is [called off](Waits::call_off). `guest` is a number that no other client has.
    pub fn host(&self, guest: u64) -> oneshot::Receiver<()> {
        let (ends, ended) = oneshot::channel();
        self.guests.lock().insert(guest, ends);
        ended
    }

    /// The client of another node needs its place no more.
    pub fn call_off(&self, guest: u64) {
        self.guests.lock().remove(&guest);
    }

    /// Which of the keys of `hashes` somebody waits for; to be asked before these are committed.
    pub fn touched(&self, hashes: impl Iterator<Item = u64>) -> Touched {
        let next = self.next.load(Ordering::SeqCst);
        if self.count.load(Ordering::SeqCst) == 0 {
            return Touched { hashes: BTreeSet::new(), next };
        }
        let keys = self.keys.lock();
        // A key may have several rows, and wakes one all the same.
        let hashes: BTreeSet<u64> = hashes.filter(|hash| keys.contains_key(hash)).collect();
        Touched { hashes, next }
    }

    /// These are committed: wakes whoever may have waited for that.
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
    /// Wakes all that only read what they find, or the first that would take it; nobody if one was woken for the very same.
    fn wake(&mut self, store: &Store, now: UnixMillis) {
        let Some(first) = self.places.values().next() else { return };
        // What is not in memory they have to look for.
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

/// A place in a line, until this is dropped.
pub struct InLine<'a> {
    waits: &'a Waits,
    hash: u64,
    place: Place,
    store: &'a Store,
    now: UnixMillis,
    /// Ends when it is its turn to try.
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
        // There is something: nobody waits.
        assert!(is_woken(&join(LIST, 10)));
        drop(other);
        assert!(waits.keys.lock().is_empty() && waits.count.load(Ordering::SeqCst) == 0);
    }

    #[test]
    fn the_next_one_is_woken_by_a_change_or_by_the_first_leaving_but_not_by_both() {
        let (waits, store) = (Waits::default(), Store::in_memory());
        let join = |since| waits.join(&store, NOW, KeyRef::new(0, b"k"), LIST, Hlc(since));
        let (first, second) = (join(1), join(2));
        // The same row again is no change.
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
        // What is noted of groups is nothing to read.
        push(&waits, &store, 2, b"k", Kind::Stream);
        assert!(readers.iter().all(|reader| !is_woken(reader)));
        push(&waits, &store, 3, b"k", Kind::Entry);
        assert!(readers.iter().all(is_woken));
    }
}
