//! The invalidation table for client-side caching (`CLIENT TRACKING`): which clients cache which keys, and
//! which entries are stale.
//!
//! A key is registered before it is read, so that a concurrent write cannot be missed. As in Redis, a client
//! receives one invalidation, and another only after it has read the key again. Local clients report the
//! writes that go through this node, and the [control plane](crate::control) reports all others.
//!
//! A client that tracks prefixes (`BCAST`) is notified each time a replica stores a write. Notifying it only
//! for the first replica would not be enough, because the others may still serve the old value at that point.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use bytes::Bytes;
use gyre_storage::{Change, Hlc, KeyRef, Record, UnixMillis, Version};

/// Default bound on the staleness of a client-side cache entry.
pub const STALENESS_DEFAULT: Duration = Duration::from_secs(1);
/// A batch of writes that would cause more invalidations than this invalidates everything instead.
const INVALIDATIONS_MAX: usize = 1 << 20;
/// Up to this many entries are invalidated by name when a member stops reporting its writes.
const NAMED_INVALIDATIONS_MAX: usize = 1 << 16;
/// The number of entries is limited, which bounds the memory of names up to this length.
const UNCOUNTED_NAME_BYTES_MAX: usize = 128;
/// The limit on all longer names together. Beyond it, clients may not cache keys with such names.
const LONG_NAMES_BYTES_MAX: usize = 64 << 20;
/// A sentinel version that is newer than any real one.
pub const UNKNOWN: Version = Version { hlc: Hlc(u64::MAX), node: u64::MAX };

/// Identifies a connection whose client caches keys. The caller assigns the IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reader(pub u128);

/// An invalidation for one client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outdated {
    pub reader: Reader,
    /// The key to invalidate, or `None` for the client's whole cache.
    pub key: Option<Bytes>,
    /// The database of the key, if the reader is notified because of a prefix (`BCAST`) and may never have read it.
    pub broadcast_db: Option<u8>,
}

impl Outdated {
    /// `client` has read `key`, and must discard its value.
    pub fn key(reader: Reader, key: Vec<u8>) -> Outdated {
        Outdated { reader, key: Some(key.into()), broadcast_db: None }
    }

    /// `client` must discard all cached values.
    pub fn all(reader: Reader) -> Outdated {
        Outdated { reader, key: None, broadcast_db: None }
    }
}

/// A batch of write notifications from the control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heard {
    /// The writes, or `None` if any key may have changed.
    pub changes: Option<Vec<Change>>,
    /// Whether all further writes will be reported within the staleness bound.
    pub is_informed: bool,
}

/// The tracking table of one node. See the [module](self).
#[derive(Debug, Default)]
pub struct Copies {
    /// The tracked entries, keyed by [`KeyRef::hash64`] and client.
    copies: BTreeMap<(u64, Reader), Copy>,
    /// The sum of [`long_name_bytes`] over all entries.
    long_names_bytes: usize,
    expiring: BTreeSet<(UnixMillis, u64, Reader)>,
    /// The `BCAST` prefixes of each client, which is notified of every matching key whether or not it has
    /// read it.
    prefixes: BTreeMap<Reader, Vec<Vec<u8>>>,
    /// Whether writes are being reported in time. While they are not, clients must not cache anything.
    is_informed: bool,
}

#[derive(Debug)]
struct Copy {
    /// Empty if there was no space for it. The value is then never cached.
    name: Vec<u8>,
    /// Number of reads in flight.
    reads: usize,
    /// The version of the newest write since the first of those reads began.
    changed: Version,
    /// The value that the client has cached, if any.
    held: Option<Held>,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    /// The cached value reflects all writes up to this version.
    version: Version,
    expiry: Option<UnixMillis>,
}

/// What `name` counts against [`LONG_NAMES_BYTES_MAX`].
fn long_name_bytes(name: &[u8]) -> usize {
    if name.len() > UNCOUNTED_NAME_BYTES_MAX { name.len() } else { 0 }
}

impl Copies {
    /// The number of distinct tracked keys, and the number of entries. Scans the whole table.
    pub fn count(&self) -> (usize, usize) {
        let hashes = self.copies.keys().map(|(hash, _)| hash);
        let repeated = hashes.clone().zip(hashes.skip(1)).filter(|(one, next)| one == next).count();
        (self.copies.len() - repeated, self.copies.len())
    }

    /// The number of distinct tracked prefixes.
    pub fn count_prefixes(&self) -> usize {
        self.prefixes.values().flatten().collect::<BTreeSet<_>>().len()
    }

    /// Replaces the `BCAST` prefixes of `client` with `prefixes`.
    pub fn listen(&mut self, reader: Reader, prefixes: Vec<Vec<u8>>) {
        if prefixes.is_empty() {
            self.prefixes.remove(&reader);
        } else {
            self.prefixes.insert(reader, prefixes);
        }
    }

    /// Whether clients may currently cache the values that they read.
    pub fn is_informed(&self) -> bool {
        self.is_informed
    }

    /// Registers the start of a read of `key` by `client`. A call to [`TrackingTable::finish_read`] must follow.
    ///
    /// If the table already has `copies_max` entries, another entry is evicted and its invalidation is
    /// returned.
    pub fn begin(&mut self, key: KeyRef<'_>, reader: Reader, copies_max: usize) -> Option<Outdated> {
        let id = (key.hash64(), reader);
        let is_full = self.copies.len() >= copies_max;
        let fits = self.long_names_bytes + long_name_bytes(key.key) <= LONG_NAMES_BYTES_MAX;
        let changed = if self.is_informed && fits { Version::ZERO } else { UNKNOWN };
        let new = || {
            let name = if fits { key.key.to_vec() } else { Vec::new() };
            self.long_names_bytes += long_name_bytes(&name);
            Copy { name, reads: 0, changed, held: None }
        };
        self.copies.entry(id).or_insert_with(new).reads += 1;
        // Hashes are random, so evicting the next entry is random eviction.
        let next = || self.copies.range((Excluded(id), Unbounded)).next().or(self.copies.first_key_value());
        let surplus = is_full.then(next).flatten().map(|(&id, _)| id);
        surplus.and_then(|id| self.hold(id, None))
    }

    /// Completes a read before its reply is sent. `record` is `None` if the read failed.
    ///
    /// Returns `false` if the client must not cache the result, because the key may have changed during the
    /// read.
    #[must_use]
    pub fn read(&mut self, key_hash: u64, reader: Reader, record: Option<&Record>, now: UnixMillis) -> bool {
        let Some(copy) = self.copies.get_mut(&(key_hash, reader)) else { return false };
        // Only a plain record has a version that covers all earlier writes. One actor's cell may be newer
        // than an unseen write by another.
        let version = record.filter(|record| record.is_plain()).map_or(Version::ZERO, Record::base);
        let is_fresh = record.is_some() && (copy.changed == Version::ZERO || copy.changed <= version);
        copy.reads = copy.reads.saturating_sub(1);
        if copy.reads == 0 {
            copy.changed = Version::ZERO;
        }
        self.hold(
            (key_hash, reader),
            record.filter(|_| is_fresh).map(|record| Held { version, expiry: record.expiry(now) }),
        );
        is_fresh
    }

    /// Applies a batch of write notifications and the expiries up to `now`, and returns the resulting
    /// invalidations.
    pub fn hear(&mut self, heard: &Heard, now: UnixMillis) -> Vec<Outdated> {
        self.is_informed = heard.is_informed;
        let Some(changes) = &heard.changes else {
            let by_name = !self.is_informed && self.copies.len() <= NAMED_INVALIDATIONS_MAX;
            return if by_name { self.invalidate_by_name() } else { self.outdate_all() };
        };
        let changes = changes.iter().map(|Change { db, key, version }| (KeyRef::new(*db, key), *version));
        let mut outdated = self.changed_many(changes);
        if !self.is_informed {
            // The table does not know which keys `BCAST` clients have read in the meantime.
            outdated.extend(self.prefixes.keys().map(|&reader| Outdated::all(reader)));
        }
        while let Some(&(at, key_hash, reader)) = self.expiring.first()
            && at <= now
        {
            outdated.extend(self.hold((key_hash, reader), None));
        }
        outdated
    }

    /// Calls [`TrackingTable::on_write`] for each of `changes`, and bounds the number of invalidations returned.
    pub fn changed_many<'a>(
        &mut self,
        changes: impl Iterator<Item = (KeyRef<'a>, Version)>,
    ) -> Vec<Outdated> {
        let mut outdated = Vec::new();
        for (key, version) in changes {
            outdated.extend(self.changed(key, version));
            if outdated.len() > INVALIDATIONS_MAX {
                let earlier = outdated.iter().map(|earlier| earlier.reader);
                let readers: BTreeSet<Reader> =
                    self.outdate_all().iter().map(|all| all.reader).chain(earlier).collect();
                return readers.into_iter().map(Outdated::all).collect();
            }
        }
        outdated
    }

    /// Reports a write to `key` at `version`, and returns the resulting invalidations.
    pub fn changed(&mut self, key: KeyRef<'_>, version: Version) -> Vec<Outdated> {
        let hash = key.hash64();
        let ids = (hash, Reader(u128::MIN))..=(hash, Reader(u128::MAX));
        let mut old = Vec::new();
        for (&id, copy) in self.copies.range_mut(ids) {
            if copy.reads > 0 {
                copy.changed = copy.changed.max(version);
            }
            if copy.held.is_some_and(|held| held.version < version) {
                old.push(id);
            }
        }
        let mut outdated: Vec<Outdated> = old.into_iter().filter_map(|id| self.hold(id, None)).collect();
        let mut shared_name = None;
        for (&reader, prefixes) in &self.prefixes {
            if prefixes.iter().any(|prefix| key.key.starts_with(prefix)) {
                let name = shared_name.get_or_insert_with(|| Bytes::copy_from_slice(key.key));
                outdated.push(Outdated { reader, key: Some(name.clone()), broadcast_db: Some(key.db) });
            }
        }
        outdated
    }

    /// Invalidates all entries, because any key may have changed.
    pub fn outdate_all(&mut self) -> Vec<Outdated> {
        let readers = self.copies.keys().map(|(_, reader)| reader).chain(self.prefixes.keys());
        let readers: BTreeSet<Reader> = readers.copied().collect();
        self.expiring.clear();
        self.copies.retain(|_, copy| {
            (copy.changed, copy.held) = (UNKNOWN, None);
            copy.reads > 0
        });
        self.long_names_bytes = self.copies.values().map(|copy| long_name_bytes(&copy.name)).sum();
        readers.into_iter().map(Outdated::all).collect()
    }

    /// Like [`Copies::outdate_all`], but names the keys. node-redis applies an invalidation of all keys only
    /// to the replies that it has already processed, and would cache one that arrives just before it.
    fn invalidate_by_name(&mut self) -> Vec<Outdated> {
        let cached = self.copies.iter().filter(|(_, copy)| copy.held.is_some());
        let named = cached.map(|(&(_, reader), copy)| Outdated::key(reader, copy.name.clone()));
        let invalidations = named.chain(self.prefixes.keys().copied().map(Outdated::all)).collect();
        self.outdate_all();
        invalidations
    }

    /// Sets the client's cached value for a key to `cached`. Returns an invalidation for the previous value, if
    /// there was one.
    fn hold(&mut self, id: (u64, Reader), held: Option<Held>) -> Option<Outdated> {
        let copy = self.copies.get_mut(&id)?;
        let before = std::mem::replace(&mut copy.held, held);
        let key = before.map(|_| copy.name.clone());
        if held.is_none() && copy.reads == 0 {
            self.long_names_bytes -= long_name_bytes(&copy.name);
            self.copies.remove(&id);
        }
        let expiry = |held: Option<Held>| Some((held?.expiry?, id.0, id.1));
        if let Some(expiry) = expiry(before) {
            self.expiring.remove(&expiry);
        }
        self.expiring.extend(expiry(held));
        key.map(|key| Outdated::key(id.1, key))
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::Hlc;

    use super::*;

    const KEY: KeyRef<'static> = KeyRef::at(0, b"k", 7);
    const NOW: UnixMillis = UnixMillis(1_000);

    fn version(clock: u64) -> Version {
        Version { hlc: Hlc(clock), node: 1 }
    }

    fn record(clock: u64) -> Record {
        Record::of_register(version(clock), None, Some(b"value"))
    }

    fn informed() -> Copies {
        let mut copies = Copies::default();
        assert_eq!(copies.hear(&Heard { changes: None, is_informed: true }, NOW), []);
        copies
    }

    /// Makes `client` read the record with timestamp `clock`, and runs `during_read` during the read.
    fn read(copies: &mut Copies, reader: u128, clock: u64, meanwhile: impl FnOnce(&mut Copies)) -> bool {
        copies.begin(KEY, Reader(reader), 100);
        meanwhile(copies);
        copies.read(KEY.hash64(), Reader(reader), Some(&record(clock)), NOW)
    }

    fn outdated(reader: u128) -> Outdated {
        Outdated::key(Reader(reader), b"k".to_vec())
    }

    #[test]
    fn each_reader_is_told_once_of_what_it_has_not_seen() {
        let copies = &mut informed();
        assert!(read(copies, 1, 5, |_| ()) && read(copies, 2, 6, |_| ()));
        assert_eq!(copies.count(), (1, 2));
        assert_eq!(copies.changed(KEY, version(5)), []);
        assert_eq!(copies.changed(KEY, version(6)), [outdated(1)]);
        assert_eq!(copies.changed(KEY, version(7)), [outdated(2)]);
        assert_eq!((copies.changed(KEY, version(8)), copies.count()), (vec![], (0, 0)));
    }

    #[test]
    fn what_changes_while_it_is_read_is_not_kept() {
        let copies = &mut informed();
        let has_changed =
            |clock| move |copies: &mut Copies| assert_eq!(copies.changed(KEY, version(clock)), []);
        assert!(!read(copies, 1, 5, has_changed(6)));
        assert!(read(copies, 1, 6, has_changed(6)), "the read has seen that write");
        assert!(!read(copies, 2, 6, |copies| assert_eq!(copies.outdate_all().len(), 2)));
        assert_eq!(copies.count(), (0, 0));
        // One read starts before the write, and finishes after a second read has started.
        copies.begin(KEY, Reader(1), 100);
        assert_eq!(copies.changed(KEY, version(7)), []);
        assert!(read(copies, 1, 7, |_| ()));
        assert!(!copies.read(KEY.hash64(), Reader(1), Some(&record(6)), NOW));
    }

    #[test]
    fn nothing_is_kept_before_changes_are_heard_of() {
        let copies = &mut Copies::default();
        assert!(!read(copies, 1, 5, |_| ()));
        let inform = |copies: &mut Copies| {
            copies.hear(&Heard { changes: None, is_informed: true }, NOW);
        };
        assert!(!read(copies, 1, 5, inform));
        assert!(read(copies, 1, 5, |_| ()));
        let heard = Heard { changes: None, is_informed: false };
        assert_eq!(copies.hear(&heard, NOW), [outdated(1)]);
        assert!(!read(copies, 1, 5, |_| ()));
    }

    #[test]
    fn a_large_table_is_invalidated_without_names() {
        let copies = &mut informed();
        for number in 0..=NAMED_INVALIDATIONS_MAX {
            let name = number.to_string();
            let key = KeyRef::new(0, name.as_bytes());
            copies.begin(key, Reader(1), usize::MAX);
            assert!(copies.read(key.hash64(), Reader(1), Some(&record(5)), NOW));
        }
        let heard = Heard { changes: None, is_informed: false };
        assert_eq!(copies.hear(&heard, NOW), [Outdated::all(Reader(1))]);
    }

    #[test]
    fn what_expires_is_told_in_time() {
        let copies = &mut informed();
        let expiring = Record::of_register(version(5), Some(UnixMillis(2_000)), Some(b"value"));
        copies.begin(KEY, Reader(1), 100);
        assert!(copies.read(KEY.hash64(), Reader(1), Some(&expiring), NOW));
        let nothing = Heard { changes: Some(vec![]), is_informed: true };
        assert_eq!(copies.hear(&nothing, UnixMillis(1_999)), []);
        assert_eq!(copies.hear(&nothing, UnixMillis(2_000)), [outdated(1)]);
        assert!(copies.copies.is_empty() && copies.expiring.is_empty());
    }

    #[test]
    fn who_listens_to_a_prefix_is_told_of_what_it_has_not_read() {
        let copies = &mut informed();
        copies.listen(Reader(1), vec![b"a".to_vec(), b"k".to_vec()]);
        copies.listen(Reader(2), vec![b"kk".to_vec()]);
        for _replica in 0..3 {
            assert_eq!(copies.changed(KEY, version(5)), [Outdated { broadcast_db: Some(0), ..outdated(1) }]);
        }
        copies.listen(Reader(1), Vec::new());
        assert_eq!(copies.changed(KEY, version(6)), []);
        let in_doubt = Heard { changes: Some(vec![]), is_informed: false };
        assert_eq!(copies.hear(&in_doubt, NOW), [Outdated::all(Reader(2))]);
    }

    #[test]
    fn too_many_invalidations_become_one_for_each_reader() {
        let copies = &mut informed();
        (0..1_024).for_each(|reader| copies.listen(Reader(reader), vec![Vec::new()]));
        let outdated = copies.changed_many(std::iter::repeat_n((KEY, version(5)), 2_000));
        assert_eq!(outdated, Vec::from_iter((0..1_024).map(Reader).map(Outdated::all)));
    }

    #[test]
    fn there_is_a_bound() {
        let copies = &mut informed();
        for number in 0..1_000_u64 {
            let key = number.to_string();
            let key = KeyRef::new(0, key.as_bytes());
            let surplus = copies.begin(key, Reader(1), 100);
            assert_eq!(surplus.is_some(), number >= 100);
            assert!(copies.read(key.hash64(), Reader(1), Some(&record(5)), NOW));
            assert!(copies.count().1 <= 100);
        }
    }

    #[test]
    fn long_names_are_tracked_only_within_a_limit_on_their_total_size() {
        let (mut copies, reader) = (Copies { is_informed: true, ..Copies::default() }, Reader(1));
        let name = |number: usize| format!("{number:05}{}", "k".repeat((64 << 10) - 5)).into_bytes();
        let may_cache = |copies: &mut Copies, name: &[u8]| {
            let key = KeyRef::new(0, name);
            assert_eq!(copies.begin(key, reader, usize::MAX), None);
            copies.read(key.hash64(), reader, Some(&Record::ABSENT), UnixMillis(0))
        };
        assert_eq!((0..1_100).filter(|&number| may_cache(&mut copies, &name(number))).count(), 1_024);
        assert_eq!(copies.count().1, 1_024);
        assert!(may_cache(&mut copies, b"short"));
        assert_eq!(copies.changed(KeyRef::new(0, &name(0)), UNKNOWN).len(), 1);
        assert!(may_cache(&mut copies, &name(2_000)) && !may_cache(&mut copies, &name(2_001)));
        copies.outdate_all();
        assert!(may_cache(&mut copies, &name(2_001)));
    }
}
