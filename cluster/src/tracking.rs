//! The invalidation table for client-side caching (`CLIENT TRACKING`): it records which clients cache which
//! keys, and determines which cached values a write makes stale.
//!
//! A key is registered in the table before it is read, so that a concurrent write cannot be missed. As in
//! Redis, a client that has received an invalidation for a key receives no further ones for that key until it
//! reads the key again.
//!
//! The table learns of writes in two ways. Writes by this node's own clients are reported directly by the
//! sessions that serve those clients. Writes through other nodes are reported by the [control
//! plane](crate::control), which polls all nodes for changed keys.
//!
//! A client that tracks prefixes (`BCAST`) is notified of the same write once for each replica that stores
//! the write. One notification after the first replica has stored the write would not be enough: the client
//! could then read the old value from another replica, and cache it again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use bytes::Bytes;
use gyre_storage::{Hlc, KeyChange, KeyRef, Record, UnixMillis, Version};

/// Default for the *staleness bound* (`tracking-staleness-ms`): the longest time for which a client may keep
/// a cached value after the key has changed.
pub const STALENESS_DEFAULT: Duration = Duration::from_secs(1);
/// Limit on the total size of the invalidations for one batch of writes. If the invalidations would be
/// larger, each client is instead told to discard its whole cache.
const INVALIDATION_BYTES_MAX: usize = 32 << 20;
/// The number of bytes that each invalidation counts toward [`INVALIDATION_BYTES_MAX`], in addition to the
/// length of its key's name.
const INVALIDATION_OVERHEAD_BYTES: usize = 32;
/// When a node of the cluster stops reporting which keys have changed, all entries must be invalidated. If
/// the table has at most this many entries, clients receive one invalidation per key. Otherwise each client
/// is told to discard its whole cache.
const PER_KEY_INVALIDATIONS_MAX: usize = 1 << 16;
/// Key names up to this length do not count toward [`LONG_NAMES_BYTES_MAX`], because the limit on the number
/// of entries already keeps their total size small.
const UNCOUNTED_NAME_BYTES_MAX: usize = 128;
/// Limit on the total size of the tracked key names that are longer than [`UNCOUNTED_NAME_BYTES_MAX`]. Once
/// the limit is reached, clients may not cache any further keys with such long names.
const LONG_NAMES_BYTES_MAX: usize = 64 << 20;
/// Limit on the estimated memory use of the `BCAST` prefixes of all clients.
const PREFIXES_BYTES_MAX: usize = 128 << 20;
/// Stands in for the version of a write whose real version is not known. It is newer than any real version,
/// so such a write invalidates every cached value of the written key.
pub const UNKNOWN_VERSION: Version = Version { hlc: Hlc(u64::MAX), node: u64::MAX };

/// Identifies a client connection, for client-side caching and for pub/sub. The caller assigns the IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId(pub u128);

/// An invalidation for one client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Invalidation {
    pub client: ClientId,
    /// The key to invalidate, or `None` for the client's whole cache.
    pub key: Option<Bytes>,
    /// The database of the key, if the client is notified because the key matches one of its prefixes
    /// (`BCAST`), in which case the client may never have read the key. Otherwise `None`.
    pub broadcast_db: Option<u8>,
}

impl Invalidation {
    /// An invalidation of `key`, which `client` has read.
    pub fn key(client: ClientId, key: Vec<u8>) -> Invalidation {
        Invalidation { client, key: Some(key.into()), broadcast_db: None }
    }

    /// An invalidation of the whole cache of `client`.
    pub fn whole_cache(client: ClientId) -> Invalidation {
        Invalidation { client, key: None, broadcast_db: None }
    }
}

/// A batch of write notifications from the control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteNotifications {
    /// The writes, or `None` if any key may have changed.
    pub changes: Option<Vec<KeyChange>>,
    /// Whether the control plane is currently able to report every write within the staleness bound
    /// (`tracking-staleness-ms`).
    pub is_up_to_date: bool,
}

/// The tracking table of one node. See the [module documentation](self).
#[derive(Debug, Default)]
pub struct TrackingTable {
    /// The tracked entries, keyed by [`KeyRef::hash64`] and client.
    entries: BTreeMap<(u64, ClientId), Entry>,
    /// The sum of [`long_name_bytes`] over all entries.
    long_names_bytes: usize,
    /// The entries whose cached value has an expiry time, as (expiry time, key hash, client).
    expiry_index: BTreeSet<(UnixMillis, u64, ClientId)>,
    /// The `BCAST` prefixes of each client. A client is notified of writes to every key that matches one of
    /// its prefixes, even if it has never read the key.
    prefixes_by_client: BTreeMap<ClientId, Vec<Vec<u8>>>,
    /// The inverse of `prefixes_by_client`, so that a write need not be compared with every prefix.
    clients_by_prefix: BTreeMap<Vec<u8>, BTreeSet<ClientId>>,
    /// The [estimated memory use](prefixes_bytes) of all prefixes.
    prefixes_bytes: usize,
    /// Whether writes are being reported within the staleness bound. While they are not, clients must not
    /// cache anything.
    is_up_to_date: bool,
}

/// The table's state for one key and one client.
#[derive(Debug)]
struct Entry {
    /// The key's name. Empty if storing the name would have exceeded [`LONG_NAMES_BYTES_MAX`], in which case
    /// the client may not cache the value.
    name: Vec<u8>,
    /// The number of reads of the key by this client that are in flight.
    reads_in_flight: usize,
    /// The version of the newest write to the key that has been reported since `reads_in_flight` was last
    /// zero. [`Version::ZERO`] if there is none, and [`UNKNOWN_VERSION`] if the results of the reads in
    /// flight must not be cached.
    newest_write: Version,
    /// The value that the client has cached, if any.
    cached: Option<CachedValue>,
}

#[derive(Clone, Copy, Debug)]
struct CachedValue {
    /// The cached value reflects all writes up to this version.
    version: Version,
    expiry: Option<UnixMillis>,
}

/// The number of bytes that `name` counts toward [`LONG_NAMES_BYTES_MAX`].
fn long_name_bytes(name: &[u8]) -> usize {
    if name.len() > UNCOUNTED_NAME_BYTES_MAX { name.len() } else { 0 }
}

/// The estimated memory use of `prefixes`. Each is stored three times (twice in the table and once in the
/// client's settings), and has a set of clients in `clients_by_prefix`.
fn prefixes_bytes(prefixes: &[Vec<u8>]) -> usize {
    prefixes.iter().map(|prefix| 512 + 3 * prefix.len()).sum()
}

impl TrackingTable {
    /// The number of distinct tracked keys, and the number of entries. Scans the whole table.
    pub fn key_and_entry_counts(&self) -> (usize, usize) {
        let hashes = self.entries.keys().map(|(hash, _)| hash);
        let duplicate_count = hashes.clone().zip(hashes.skip(1)).filter(|(hash, next)| hash == next).count();
        (self.entries.len() - duplicate_count, self.entries.len())
    }

    /// The number of distinct tracked prefixes.
    pub fn count_prefixes(&self) -> usize {
        self.clients_by_prefix.len()
    }

    /// Replaces the `BCAST` prefixes of `client` with `prefixes`. Returns `false` and changes nothing if the
    /// prefixes of all clients would then use too much memory.
    pub fn set_prefixes(&mut self, client: ClientId, prefixes: Vec<Vec<u8>>) -> bool {
        let previous_bytes =
            self.prefixes_by_client.get(&client).map_or(0, |previous| prefixes_bytes(previous));
        let total_bytes = self.prefixes_bytes - previous_bytes + prefixes_bytes(&prefixes);
        if total_bytes > PREFIXES_BYTES_MAX {
            return false;
        }
        self.prefixes_bytes = total_bytes;
        for previous in self.prefixes_by_client.remove(&client).unwrap_or_default() {
            if let Some(clients) = self.clients_by_prefix.get_mut(&previous)
                && clients.remove(&client)
                && clients.is_empty()
            {
                self.clients_by_prefix.remove(&previous);
            }
        }
        for prefix in &prefixes {
            self.clients_by_prefix.entry(prefix.clone()).or_default().insert(client);
        }
        if !prefixes.is_empty() {
            self.prefixes_by_client.insert(client, prefixes);
        }
        true
    }

    /// The clients that track a prefix of `key`.
    fn clients_tracking(&self, key: &[u8]) -> BTreeSet<ClientId> {
        // Every prefix of `key` sorts at or before `key`, so search backward from `key`. Each iteration takes
        // the greatest tracked prefix within `upper_bound`. Any further match must be a prefix of the bytes
        // that this prefix has in common with `key`, so those bytes become the new bound.
        let (mut matching_clients, mut upper_bound) = (BTreeSet::new(), Included(key));
        while let Some((prefix, clients)) =
            self.clients_by_prefix.range::<[u8], _>((Unbounded, upper_bound)).next_back()
        {
            let common_len =
                prefix.iter().zip(key).take_while(|(prefix_byte, key_byte)| prefix_byte == key_byte).count();
            let (common, _) = key.split_at(common_len);
            upper_bound = if common_len == prefix.len() {
                matching_clients.extend(clients);
                Excluded(common)
            } else {
                Included(common)
            };
        }
        matching_clients
    }

    /// Whether clients may currently cache the values that they read.
    pub fn is_up_to_date(&self) -> bool {
        self.is_up_to_date
    }

    /// Registers the start of a read of `key` by `client`. A call to [`TrackingTable::finish_read`] must
    /// follow.
    ///
    /// If the table already has `entries_max` entries, another entry is evicted and its invalidation is
    /// returned.
    pub fn begin_read(
        &mut self,
        key: KeyRef<'_>,
        client: ClientId,
        entries_max: usize,
    ) -> Option<Invalidation> {
        let id = (key.hash64(), client);
        let is_full = self.entries.len() >= entries_max;
        let name_fits = self.long_names_bytes + long_name_bytes(key.key) <= LONG_NAMES_BYTES_MAX;
        let newest_write = if self.is_up_to_date && name_fits { Version::ZERO } else { UNKNOWN_VERSION };
        let new_entry = || {
            let name = if name_fits { key.key.to_vec() } else { Vec::new() };
            self.long_names_bytes += long_name_bytes(&name);
            Entry { name, reads_in_flight: 0, newest_write, cached: None }
        };
        self.entries.entry(id).or_insert_with(new_entry).reads_in_flight += 1;
        // If the table is full, evict the entry that follows this one. Entries are ordered by key hash, so
        // that is effectively a random choice.
        let next_entry =
            || self.entries.range((Excluded(id), Unbounded)).next().or(self.entries.first_key_value());
        let evicted = is_full.then(next_entry).flatten().map(|(&id, _)| id);
        evicted.and_then(|id| self.set_cached(id, None))
    }

    /// Registers the end of a read. Call this method before the reply is sent to the client. `record` is the
    /// result of the read, or `None` if the read failed.
    ///
    /// Returns `false` if the client must not cache the result, because the key may have changed during the
    /// read.
    #[must_use]
    pub fn finish_read(
        &mut self,
        key_hash: u64,
        client: ClientId,
        record: Option<&Record>,
        now: UnixMillis,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(&(key_hash, client)) else { return false };
        // If the record consists of just a register (a string value or a tombstone), it supersedes all writes
        // with a lower version. That is not so for counters, siblings and collections, which have several
        // cells: the read may have seen a new write to one cell, but missed an older write to another cell.
        // Such a record is treated as having the version zero, so that any reported write invalidates it.
        let version = record.filter(|record| record.is_register_only()).map_or(Version::ZERO, Record::base);
        let may_cache =
            record.is_some() && (entry.newest_write == Version::ZERO || entry.newest_write <= version);
        entry.reads_in_flight = entry.reads_in_flight.saturating_sub(1);
        if entry.reads_in_flight == 0 {
            entry.newest_write = Version::ZERO;
        }
        self.set_cached(
            (key_hash, client),
            record.filter(|_| may_cache).map(|record| CachedValue { version, expiry: record.expiry(now) }),
        );
        may_cache
    }

    /// Applies a batch of write notifications, and returns the resulting invalidations, including those of
    /// cached values that have expired by `now`.
    pub fn apply_notifications(
        &mut self,
        notifications: &WriteNotifications,
        now: UnixMillis,
    ) -> Vec<Invalidation> {
        self.is_up_to_date = notifications.is_up_to_date;
        let Some(changes) = &notifications.changes else {
            let is_key_by_key = !self.is_up_to_date && self.entries.len() <= PER_KEY_INVALIDATIONS_MAX;
            return if is_key_by_key { self.invalidate_key_by_key() } else { self.invalidate_all() };
        };
        let changes = changes.iter().map(|KeyChange { db, key, version }| (KeyRef::new(*db, key), *version));
        let mut invalidations = self.on_writes(changes);
        if !self.is_up_to_date {
            // Writes may be going unreported, and the table does not know which keys `BCAST` clients have
            // cached, so those clients must discard their whole cache.
            invalidations
                .extend(self.prefixes_by_client.keys().map(|&client| Invalidation::whole_cache(client)));
        }
        while let Some(&(expiry, key_hash, client)) = self.expiry_index.first()
            && expiry <= now
        {
            invalidations.extend(self.set_cached((key_hash, client), None));
        }
        invalidations
    }

    /// Calls [`TrackingTable::on_write`] for each of `changes`. If the invalidations would exceed
    /// `INVALIDATION_BYTES_MAX` in total, returns one invalidation of the whole cache for each client
    /// instead.
    pub fn on_writes<'a>(
        &mut self,
        changes: impl Iterator<Item = (KeyRef<'a>, Version)>,
    ) -> Vec<Invalidation> {
        let (mut invalidations, mut bytes) = (Vec::new(), 0);
        for (key, version) in changes {
            let key_invalidations = self.on_write(key, version);
            bytes += key_invalidations.len() * (INVALIDATION_OVERHEAD_BYTES + key.key.len());
            invalidations.extend(key_invalidations);
            if bytes > INVALIDATION_BYTES_MAX {
                let earlier = invalidations.iter().map(|earlier| earlier.client);
                let clients: BTreeSet<ClientId> = self
                    .invalidate_all()
                    .iter()
                    .map(|invalidation| invalidation.client)
                    .chain(earlier)
                    .collect();
                return clients.into_iter().map(Invalidation::whole_cache).collect();
            }
        }
        invalidations
    }

    /// Reports a write to `key` at `version`, and returns the resulting invalidations.
    pub fn on_write(&mut self, key: KeyRef<'_>, version: Version) -> Vec<Invalidation> {
        let hash = key.hash64();
        let ids = (hash, ClientId(u128::MIN))..=(hash, ClientId(u128::MAX));
        let mut stale_ids = Vec::new();
        for (&id, entry) in self.entries.range_mut(ids) {
            if entry.reads_in_flight > 0 {
                entry.newest_write = entry.newest_write.max(version);
            }
            if entry.cached.is_some_and(|cached| cached.version < version) {
                stale_ids.push(id);
            }
        }
        let mut invalidations: Vec<Invalidation> =
            stale_ids.into_iter().filter_map(|id| self.set_cached(id, None)).collect();
        let mut shared_name = None;
        for client in self.clients_tracking(key.key) {
            let name = shared_name.get_or_insert_with(|| Bytes::copy_from_slice(key.key));
            invalidations.push(Invalidation { client, key: Some(name.clone()), broadcast_db: Some(key.db) });
        }
        invalidations
    }

    /// Invalidates all entries, because any key may have changed.
    pub fn invalidate_all(&mut self) -> Vec<Invalidation> {
        let clients = self.entries.keys().map(|(_, client)| client).chain(self.prefixes_by_client.keys());
        let clients: BTreeSet<ClientId> = clients.copied().collect();
        self.expiry_index.clear();
        self.entries.retain(|_, entry| {
            (entry.newest_write, entry.cached) = (UNKNOWN_VERSION, None);
            entry.reads_in_flight > 0
        });
        self.long_names_bytes = self.entries.values().map(|entry| long_name_bytes(&entry.name)).sum();
        clients.into_iter().map(Invalidation::whole_cache).collect()
    }

    /// Like [`TrackingTable::invalidate_all`], but returns one invalidation per key. This is safer for the
    /// node-redis client library. When that library receives an invalidation of the whole cache, it discards
    /// only the replies that it has already processed. A reply that arrives just before the invalidation, but
    /// is processed later, would therefore stay cached.
    fn invalidate_key_by_key(&mut self) -> Vec<Invalidation> {
        let cached = self.entries.iter().filter(|(_, entry)| entry.cached.is_some());
        let per_key = cached.map(|(&(_, client), entry)| Invalidation::key(client, entry.name.clone()));
        let invalidations =
            per_key.chain(self.prefixes_by_client.keys().copied().map(Invalidation::whole_cache)).collect();
        self.invalidate_all();
        invalidations
    }

    /// Records which value a client has cached. `entry_id` is the key's hash and the client. If `cached` is
    /// `None` and no read is in flight, the entry is removed. Returns an invalidation for the previously
    /// cached value, if there was one.
    fn set_cached(&mut self, entry_id: (u64, ClientId), cached: Option<CachedValue>) -> Option<Invalidation> {
        let entry = self.entries.get_mut(&entry_id)?;
        let previous = std::mem::replace(&mut entry.cached, cached);
        let key = previous.map(|_| entry.name.clone());
        if cached.is_none() && entry.reads_in_flight == 0 {
            self.long_names_bytes -= long_name_bytes(&entry.name);
            self.entries.remove(&entry_id);
        }
        let expiry = |cached: Option<CachedValue>| Some((cached?.expiry?, entry_id.0, entry_id.1));
        if let Some(expiry) = expiry(previous) {
            self.expiry_index.remove(&expiry);
        }
        self.expiry_index.extend(expiry(cached));
        key.map(|key| Invalidation::key(entry_id.1, key))
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::Hlc;

    use super::*;

    const KEY: KeyRef<'static> = KeyRef::at_position(0, b"k", 7);
    const NOW: UnixMillis = UnixMillis(1_000);

    fn version(clock: u64) -> Version {
        Version { hlc: Hlc(clock), node: 1 }
    }

    fn record(clock: u64) -> Record {
        Record::from_register(version(clock), None, Some(b"value"))
    }

    fn up_to_date_table() -> TrackingTable {
        let mut table = TrackingTable::default();
        assert_eq!(
            table.apply_notifications(&WriteNotifications { changes: None, is_up_to_date: true }, NOW),
            []
        );
        table
    }

    /// Makes `client` read the record with timestamp `clock`, and calls `during_read` while the read is in
    /// flight. Returns whether the client may cache the result.
    fn read(
        table: &mut TrackingTable,
        client: u128,
        clock: u64,
        during_read: impl FnOnce(&mut TrackingTable),
    ) -> bool {
        table.begin_read(KEY, ClientId(client), 100);
        during_read(table);
        table.finish_read(KEY.hash64(), ClientId(client), Some(&record(clock)), NOW)
    }

    fn invalidation(client: u128) -> Invalidation {
        Invalidation::key(ClientId(client), b"k".to_vec())
    }

    #[test]
    fn a_client_is_notified_only_of_the_first_write_that_is_newer_than_its_cached_value() {
        let table = &mut up_to_date_table();
        assert!(read(table, 1, 5, |_| ()) && read(table, 2, 6, |_| ()));
        assert_eq!(table.key_and_entry_counts(), (1, 2));
        assert_eq!(table.on_write(KEY, version(5)), []);
        assert_eq!(table.on_write(KEY, version(6)), [invalidation(1)]);
        assert_eq!(table.on_write(KEY, version(7)), [invalidation(2)]);
        assert_eq!((table.on_write(KEY, version(8)), table.key_and_entry_counts()), (vec![], (0, 0)));
    }

    #[test]
    fn the_result_of_a_read_that_missed_a_concurrent_write_is_not_cached() {
        let table = &mut up_to_date_table();
        let write_at =
            |clock| move |table: &mut TrackingTable| assert_eq!(table.on_write(KEY, version(clock)), []);
        assert!(!read(table, 1, 5, write_at(6)));
        assert!(read(table, 1, 6, write_at(6)), "the read returned the concurrently written value");
        assert!(!read(table, 2, 6, |table| assert_eq!(table.invalidate_all().len(), 2)));
        assert_eq!(table.key_and_entry_counts(), (0, 0));
        // Two reads overlap: the first starts before the write, and finishes after the second. Only the
        // second read sees the write, so the result of the first must not be cached.
        table.begin_read(KEY, ClientId(1), 100);
        assert_eq!(table.on_write(KEY, version(7)), []);
        assert!(read(table, 1, 7, |_| ()));
        assert!(!table.finish_read(KEY.hash64(), ClientId(1), Some(&record(6)), NOW));
    }

    #[test]
    fn nothing_is_cached_unless_write_notifications_are_up_to_date() {
        let table = &mut TrackingTable::default();
        assert!(!read(table, 1, 5, |_| ()));
        let catch_up = |table: &mut TrackingTable| {
            table.apply_notifications(&WriteNotifications { changes: None, is_up_to_date: true }, NOW);
        };
        assert!(!read(table, 1, 5, catch_up));
        assert!(read(table, 1, 5, |_| ()));
        let notifications = WriteNotifications { changes: None, is_up_to_date: false };
        assert_eq!(table.apply_notifications(&notifications, NOW), [invalidation(1)]);
        assert!(!read(table, 1, 5, |_| ()));
    }

    #[test]
    fn a_large_table_is_invalidated_as_a_whole_instead_of_key_by_key() {
        let table = &mut up_to_date_table();
        for number in 0..=PER_KEY_INVALIDATIONS_MAX {
            let name = number.to_string();
            let key = KeyRef::new(0, name.as_bytes());
            table.begin_read(key, ClientId(1), usize::MAX);
            assert!(table.finish_read(key.hash64(), ClientId(1), Some(&record(5)), NOW));
        }
        let notifications = WriteNotifications { changes: None, is_up_to_date: false };
        assert_eq!(table.apply_notifications(&notifications, NOW), [Invalidation::whole_cache(ClientId(1))]);
    }

    #[test]
    fn an_entry_is_invalidated_when_its_key_expires() {
        let table = &mut up_to_date_table();
        let expiring_record = Record::from_register(version(5), Some(UnixMillis(2_000)), Some(b"value"));
        table.begin_read(KEY, ClientId(1), 100);
        assert!(table.finish_read(KEY.hash64(), ClientId(1), Some(&expiring_record), NOW));
        let no_writes = WriteNotifications { changes: Some(vec![]), is_up_to_date: true };
        assert_eq!(table.apply_notifications(&no_writes, UnixMillis(1_999)), []);
        assert_eq!(table.apply_notifications(&no_writes, UnixMillis(2_000)), [invalidation(1)]);
        assert!(table.entries.is_empty() && table.expiry_index.is_empty());
    }

    #[test]
    fn whole_caches_are_invalidated_if_long_key_names_make_the_invalidations_too_large() {
        let (table, name) = (&mut up_to_date_table(), vec![b'k'; 60_000]);
        (0..400).for_each(|client| assert!(table.set_prefixes(ClientId(client), vec![Vec::new()])));
        let invalidations = table.on_writes(std::iter::repeat_n((KeyRef::new(0, &name), version(5)), 2));
        assert_eq!(invalidations, Vec::from_iter((0..400).map(ClientId).map(Invalidation::whole_cache)));
    }

    #[test]
    fn the_prefix_index_finds_the_same_clients_as_a_comparison_with_every_prefix() {
        // The binary digits of `number` without the leading 1. This enumerates all strings of 0s and 1s.
        let bit_string = |number: u128| format!("{number:b}").into_bytes().split_off(1);
        let (mut table, numbers) = (TrackingTable::default(), || (1..32).filter(|number| number % 3 != 0));
        (1..32).for_each(|number| assert!(table.set_prefixes(ClientId(number), vec![bit_string(number)])));
        (1..11).for_each(|index| assert!(table.set_prefixes(ClientId(3 * index), Vec::new())));
        assert_eq!(table.count_prefixes(), numbers().count());
        for key in (1..128).map(bit_string) {
            let expected = numbers().filter(|&number| key.starts_with(&bit_string(number))).map(ClientId);
            assert_eq!(table.clients_tracking(&key), expected.collect());
        }
    }

    #[test]
    fn a_bcast_client_is_notified_of_keys_that_it_has_not_read() {
        let table = &mut up_to_date_table();
        table.set_prefixes(ClientId(1), vec![b"a".to_vec(), b"k".to_vec()]);
        table.set_prefixes(ClientId(2), vec![b"kk".to_vec()]);
        for _replica in 0..3 {
            assert_eq!(
                table.on_write(KEY, version(5)),
                [Invalidation { broadcast_db: Some(0), ..invalidation(1) }]
            );
        }
        table.set_prefixes(ClientId(1), Vec::new());
        assert_eq!(table.on_write(KEY, version(6)), []);
        let lagging = WriteNotifications { changes: Some(vec![]), is_up_to_date: false };
        assert_eq!(table.apply_notifications(&lagging, NOW), [Invalidation::whole_cache(ClientId(2))]);
    }

    #[test]
    fn whole_caches_are_invalidated_if_a_batch_of_writes_causes_too_many_invalidations() {
        let table = &mut up_to_date_table();
        (0..1_024).for_each(|client| assert!(table.set_prefixes(ClientId(client), vec![Vec::new()])));
        let invalidations = table.on_writes(std::iter::repeat_n((KEY, version(5)), 2_000));
        assert_eq!(invalidations, Vec::from_iter((0..1_024).map(ClientId).map(Invalidation::whole_cache)));
    }

    #[test]
    fn a_full_table_evicts_an_entry() {
        let table = &mut up_to_date_table();
        for number in 0..1_000_u64 {
            let key = number.to_string();
            let key = KeyRef::new(0, key.as_bytes());
            let evicted = table.begin_read(key, ClientId(1), 100);
            assert_eq!(evicted.is_some(), number >= 100);
            assert!(table.finish_read(key.hash64(), ClientId(1), Some(&record(5)), NOW));
            assert!(table.key_and_entry_counts().1 <= 100);
        }
    }

    #[test]
    fn long_names_are_tracked_only_within_a_limit_on_their_total_size() {
        let (mut table, client) =
            (TrackingTable { is_up_to_date: true, ..TrackingTable::default() }, ClientId(1));
        let name = |number: usize| format!("{number:05}{}", "k".repeat((64 << 10) - 5)).into_bytes();
        let may_cache = |table: &mut TrackingTable, name: &[u8]| {
            let key = KeyRef::new(0, name);
            assert_eq!(table.begin_read(key, client, usize::MAX), None);
            table.finish_read(key.hash64(), client, Some(&Record::ABSENT), UnixMillis(0))
        };
        assert_eq!((0..1_100).filter(|&number| may_cache(&mut table, &name(number))).count(), 1_024);
        assert_eq!(table.key_and_entry_counts().1, 1_024);
        assert!(may_cache(&mut table, b"short"));
        assert_eq!(table.on_write(KeyRef::new(0, &name(0)), UNKNOWN_VERSION).len(), 1);
        assert!(may_cache(&mut table, &name(2_000)) && !may_cache(&mut table, &name(2_001)));
        table.invalidate_all();
        assert!(may_cache(&mut table, &name(2_001)));
    }
}
