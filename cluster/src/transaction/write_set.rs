//! The read set and write set of a running transaction.
//!
//! A transaction runs optimistically: it remembers the digest of each record that it reads, and buffers its
//! writes here, where its later commands see them. The commit validates the digests and stores the rows.
//!
//! A *remote key* is a large collection of which the transaction has fetched only a *summary*: the record
//! without its elements. See the `remote` module.

mod bulk;
mod evaluation_cache;
mod remote;
mod spill;

use std::ops::{Range, RangeInclusive};

use gyre_storage::{Cell, KeyRef, KeysPage, LiveKey, Projection, Record, SlotSet, UnixMillis, Version};
use hashbrown::HashTable;

use super::dependencies::Dependencies;
use super::{ExpiryAccess, TransactionPart};
use crate::key::KeyBuf;
use crate::rmw::{self, ExpiryChange, NewRow, Rmw, RmwError, RmwReply, SetCondition, limits};
use crate::topology::DatabaseRange;

pub use evaluation_cache::EvaluationCache;
pub use remote::Evaluation;
pub use spill::SpillTask;

/// A transaction's read set as well as its write set. For each key that the transaction has read or written,
/// it holds the record as first read, and the record with the transaction's own writes applied.
#[derive(Debug, Default)]
pub struct WriteSet {
    /// The keys, in the order in which they were first read.
    entries: Vec<Entry>,
    /// The hash of each key, and its position in `entries`.
    positions: HashTable<(u64, usize)>,
    /// The total size of the rows that the transaction has written.
    written_bytes: usize,
    /// The size of the pages that the transaction has copied in order to write to paged collections.
    copied_page_bytes: usize,
    /// The extra bytes that long key names add to the transaction's writes, because on disk the row of every
    /// element repeats the name of its collection ([`gyre_storage::repeated_name_bytes`]). All of the
    /// transaction's writes are committed together, so `limits::check_repeated_name_bytes` is applied to
    /// this total, not just to each write.
    repeated_name_bytes: usize,
    /// The `FLUSHDB` and `FLUSHALL` commands that the transaction has executed, oldest first, with at most
    /// one for each range of databases. Each has a *flush version*, and deletes all rows up to that version.
    flushes: Vec<(DatabaseRange, Version)>,
    /// Whether any key is or was a [remote key](remote).
    has_remote_keys: bool,
}

#[derive(Debug)]
struct Entry {
    key: KeyBuf,
    /// The digest of the record as the transaction first read it.
    read_digest: u64,
    dependencies: Dependencies,
    /// The record as the transaction first read it. `None` until `current` differs from it.
    original: Option<Record>,
    /// The record with the transaction's own rows applied.
    current: Record,
    /// The rows that the transaction has written.
    written_rows: Record,
    /// The version of the rows that had created the key before a flush in the same transaction discarded them.
    flushed_creation: Option<Version>,
    /// For a remote key, how many more bytes may be spent on running commands on a replica before the whole
    /// collection is fetched instead. If this is `Some`, `current` is only a summary.
    remote_budget_bytes: Option<usize>,
    bulk: Option<Box<bulk::BulkWrites>>,
    /// The size of the pages that were copied for this key since it was last [spilled](spill).
    copied_page_bytes: usize,
    /// Whether the first access to the key was a blind write, so that no result depends on the record that was read.
    /// `None` before the first access.
    is_blind: Option<bool>,
}

/// The context in which a transaction applies a read-modify-write.
pub struct WriteSetEnv<'a> {
    /// The current time, which is frozen while the transaction runs.
    pub now: UnixMillis,

    /// The *writer ID*, which takes the place of `actor` when the transaction modifies a collection or
    /// increments a counter. The node switches to a new writer ID whenever one of its writes may be stored on
    /// other replicas but not locally. Its later writes then go to different cells, and cannot overwrite the
    /// write that is missing locally.
    pub writer_id: u64,
    /// A function that takes a version, and returns a new, later version from this node's clock.
    pub version_after: &'a dyn Fn(Version) -> Version,
}

impl Entry {
    /// How the transaction depends on the key's expiry, if its commands have run at the times in `period`.
    fn expiry_access(&self, period: &RangeInclusive<UnixMillis>) -> Option<ExpiryAccess> {
        let original = self.original.as_ref().unwrap_or(&self.current);
        if self.written_rows.is_absent() {
            return original.expired_at(*period.end()).map(ExpiryAccess::Observed);
        }
        let is_renewed = |expiry: &UnixMillis| self.is_blind != Some(true) && self.current.is_live(*expiry);
        original.expiry(*period.start()).filter(is_renewed).map(ExpiryAccess::Renewed)
    }

    fn replace_current(&mut self, record: Record) {
        (self.remote_budget_bytes, self.bulk) = (None, None);
        self.original.get_or_insert(std::mem::replace(&mut self.current, record));
    }
}

impl WriteSet {
    /// Reserves space for `key_count` more keys.
    pub fn reserve(&mut self, key_count: usize) {
        self.entries.reserve(key_count);
        self.positions.reserve(key_count, |(hash, _)| *hash);
    }

    #[inline]
    fn position(&self, key: KeyRef<'_>) -> Option<usize> {
        let has_key = |&(hash, position): &(u64, usize)| {
            hash == key.hash64()
                && self
                    .entries
                    .get(position)
                    .map(|entry| entry.key.key())
                    .is_some_and(|own| (own.db, own.key) == (key.db, key.key))
        };
        self.positions.find(key.hash64(), has_key).map(|(_, position)| *position)
    }

    fn entry_mut(&mut self, key: KeyRef<'_>) -> &mut Entry {
        self.position(key).and_then(|position| self.entries.get_mut(position)).expect("the key was read")
    }

    /// The transaction's view of `key`; `None` if the key must be read first.
    #[inline]
    pub fn get(&self, key: KeyRef<'_>) -> Option<&Record> {
        self.entries.get(self.position(key)?).map(|entry| &entry.current)
    }

    /// Like [`WriteSet::get`], for a command whose result depends on the record.
    #[inline]
    pub fn read(&mut self, key: KeyRef<'_>) -> Option<&Record> {
        let entry = self.position(key).and_then(|position| self.entries.get_mut(position))?;
        entry.is_blind.get_or_insert(false);
        Some(&entry.current)
    }

    /// Adds `record` to the read set, unless `key` is already in it.
    pub fn add_to_read_set(&mut self, key: KeyRef<'_>, record: Record) {
        if self.position(key).is_some() {
            return;
        }
        let read_digest = record.digest();
        let (current, original) = match self.flush_version(key.db) {
            Some(version) => (record.apply_flush_version(version), Some(record)),
            None => (record, None),
        };
        self.positions.insert_unique(key.hash64(), (key.hash64(), self.entries.len()), |(hash, _)| *hash);
        let key = KeyBuf::of(key.with_projection(Projection::Whole));
        self.entries.push(Entry {
            key,
            read_digest,
            dependencies: Dependencies::NONE,
            original,
            current,
            written_rows: Record::ABSENT,
            flushed_creation: None,
            remote_budget_bytes: None,
            bulk: None,
            copied_page_bytes: 0,
            is_blind: None,
        });
    }

    /// Applies `rmw` to `key`. The key must have been added with [`WriteSet::add_to_read_set`], and `rmw`
    /// must not carry a causal context. On a remote key, it must be a `Set` or a `Delete`.
    ///
    /// # Errors
    /// If the operation cannot be applied to the key's record, for example because the key has the wrong
    /// type. The write set is then unchanged.
    pub fn apply_rmw(
        &mut self,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
        env: &WriteSetEnv<'_>,
    ) -> Result<RmwReply, RmwError> {
        let position = self.position(key).ok_or(RmwError::BadContext)?;
        let entry = self.entries.get_mut(position).expect("the position is valid");
        let is_blind = matches!(rmw, Rmw::Set { condition: SetCondition::Always, get: false, expiry, .. } if *expiry != ExpiryChange::Keep);
        entry.is_blind.get_or_insert(is_blind && entry.written_rows.is_absent());
        // An increment uses a cell that no `INCR` outside a transaction overwrites. If the transaction ends up in doubt,
        // its rows may be stored only on other replicas. The node then changes its writer ID, and with it the cell.
        let actor = env.writer_id.wrapping_add(matches!(rmw, Rmw::Add { .. }).into());
        // If the RMW expands a sparse string, the expanded copy must not stay in the row cache.
        let detached = entry.current.elements().map(|_| entry.current.clone().detach_from_cache());
        let mut effect =
            rmw::apply_in_transaction(rmw, detached.as_ref().unwrap_or(&entry.current), env.now, actor)?;
        drop(detached);
        let has_datacenters = gyre_commands::datacenter_of(env.writer_id).is_some();
        if has_datacenters
            && effect.row.is_some()
            && entry.written_rows.is_absent()
            && let Some(version) = entry.current.expiry_tombstone(env.now)
        {
            self.add_row_at(
                position,
                key,
                &NewRow::tombstone(),
                &WriteSetEnv { version_after: &|_| version, ..*env },
            )?;
            return self.apply_rmw(key, rmw, env);
        }
        if let (Rmw::Add { .. }, RmwReply::Integer(sum), Some(_)) = (rmw, &effect.reply, &effect.row)
            && entry.written_rows.register().is_some_and(|register| !register.is_expiry_tombstone())
        {
            // Replace the transaction's own register row instead of adding a counter row to it. A quorum read
            // may return a register row without the later increments, so that row must hold a committed value.
            let (value, condition, expiry) = (sum.to_string(), SetCondition::Always, ExpiryChange::Keep);
            let set = Rmw::Set { value: value.as_bytes(), encoding: None, condition, expiry, get: false };
            effect.row = rmw::apply_in_transaction(&set, &entry.current, env.now, actor)?.row;
        }
        effect.row.map_or(Ok(()), |row| self.add_row_at(position, key, &row, env)).map(|()| effect.reply)
    }

    /// Writes `row`, with a new version, to `key`, whose entry is at `position`.
    #[inline]
    fn add_row_at(
        &mut self,
        position: usize,
        key: KeyRef<'_>,
        row: &NewRow,
        env: &WriteSetEnv<'_>,
    ) -> Result<(), RmwError> {
        let entry = self.entries.get_mut(position).expect("the position is valid");
        let repeated_name_bytes = self.repeated_name_bytes + limits::check_row(key, row)?;
        limits::check_repeated_name_bytes(repeated_name_bytes)?;
        self.repeated_name_bytes = repeated_name_bytes;
        self.written_bytes -= entry.written_rows.bytes();
        let version = (env.version_after)(entry.current.newest_version());
        let row = row.to_row(key, version);
        if gyre_commands::datacenter_of(env.writer_id).is_some() {
            let original = entry.original.as_ref().unwrap_or(&entry.current);
            entry.dependencies.add_timestamp(original.newest_effective_version().hlc);
            entry.dependencies.add_inputs(original, &row);
        }
        if row.cell == Cell::Register {
            // A register row supersedes all earlier rows, so they need not be stored.
            entry.written_rows = Record::from_row(&row);
            entry.replace_current(entry.written_rows.clone());
        } else {
            debug_assert!(entry.remote_budget_bytes.is_none(), "a summary cannot be modified");
            entry.original.get_or_insert_with(|| entry.current.clone());
            let old_page_bytes = entry.current.modified_page_bytes();
            entry.current.add(&row);
            let copied_page_bytes = entry.current.modified_page_bytes().saturating_sub(old_page_bytes);
            entry.copied_page_bytes += copied_page_bytes;
            self.copied_page_bytes += copied_page_bytes;
            entry.written_rows.add(&row);
        }
        self.written_bytes += entry.written_rows.bytes();
        Ok(())
    }

    /// The memory that the transaction's writes take, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.written_bytes + self.copied_page_bytes
    }

    /// Applies a `FLUSHDB` or `FLUSHALL`: hides all rows of `databases` up to `flush_version` from the
    /// transaction, and discards its earlier writes to those databases. Its earlier reads are still validated
    /// at the commit.
    pub fn flush(&mut self, databases: DatabaseRange, flush_version: Version) {
        self.flushes.retain(|(earlier, _)| *earlier != databases);
        self.flushes.push((databases, flush_version));
        for entry in self.entries.iter_mut().filter(|entry| databases.contains(entry.key.key().db)) {
            entry.replace_current(Record::ABSENT.apply_flush_version(flush_version));
            let discarded_rows = std::mem::take(&mut entry.written_rows);
            self.written_bytes -= discarded_rows.bytes();
            if !discarded_rows.is_absent()
                && entry.original.as_ref().is_some_and(|record| !record.is_live(UnixMillis(0)))
            {
                entry.flushed_creation = Some(discarded_rows.newest_version());
            }
        }
    }

    /// The database ranges and versions of the transaction's `FLUSHDB` and `FLUSHALL` commands. The caller
    /// must store them once the transaction has committed.
    pub fn flushes(&self) -> &[(DatabaseRange, Version)] {
        &self.flushes
    }

    /// The version of the transaction's latest `FLUSHDB` or `FLUSHALL` that covers `db`, if any.
    fn flush_version(&self, db: u8) -> Option<Version> {
        self.flushes.iter().rfind(|(databases, _)| databases.contains(db)).map(|(_, version)| *version)
    }

    /// The read set: each key, with the digest of the record that was read.
    pub fn read_digests(&self) -> impl ExactSizeIterator<Item = (&KeyBuf, u64)> {
        self.entries.iter().map(|entry| (&entry.key, entry.read_digest))
    }

    /// The written keys, each with its record before and after the transaction's writes.
    pub fn written_keys(&self) -> impl Iterator<Item = (&KeyBuf, &Record, &Record)> {
        let written_keys = self.entries.iter().filter(|entry| !entry.written_rows.is_absent());
        written_keys
            .map(|entry| (&entry.key, entry.original.as_ref().unwrap_or(&entry.current), &entry.current))
    }

    /// Removes all keys, and returns the input of the commit: one [`TransactionPart`] per key, with the
    /// digest of the record that was read and the rows to write. `period` covers the times at which the commands have run.
    pub fn take_parts(&mut self, period: &RangeInclusive<UnixMillis>) -> Vec<TransactionPart> {
        let part = |entry: Entry| {
            let expiry = entry.expiry_access(period);
            // A key that was created and flushed leaves a tombstone, by which `WATCH` detects the write.
            let flushed_creation = entry.flushed_creation.filter(|_| entry.written_rows.is_absent());
            let rows = flushed_creation
                .map_or(entry.written_rows, |version| Record::from_register(version, None, None));
            let bulk = entry.bulk.map(|bulk| Box::new(bulk.into_part()));
            TransactionPart {
                bulk,
                expiry,
                dependencies: entry.dependencies,
                ..TransactionPart::new(entry.key, entry.read_digest, rows)
            }
        };
        self.positions = HashTable::new();
        std::mem::take(&mut self.entries).into_iter().map(part).collect()
    }

    /// Adjusts `page`, one page of a key scan of database `db`, so that it reflects the transaction's writes.
    /// `range` is the range of ring positions ([`KeyRef::prefix`]) that was scanned.
    pub fn overlay_page(&self, db: u8, range: Range<u64>, page: &mut KeysPage, now: UnixMillis) {
        if self.flush_version(db).is_some() {
            page.keys.clear();
        }
        let position = |name: &[u8]| u64::from(KeyRef::new(db, name).prefix());
        for (key, _, current) in self.written_keys().filter(|(key, ..)| key.key().db == db) {
            let (name, key_position) = (key.key().key, u64::from(key.key().prefix()));
            if key_position < range.start || key_position >= page.next.unwrap_or(range.end) {
                continue;
            }
            page.keys.retain(|key| key.name != name);
            if current.is_live(now) {
                let (digest, expiry, kind) =
                    (current.digest(), current.expiry(now), current.collection_kind(now));
                page.keys.push(LiveKey { name: name.to_vec(), digest, expiry, kind });
            }
        }
        page.keys.sort_by_cached_key(|key| position(&key.name));
    }

    /// Adjusts `stored_count`, the number of keys of database `db` in `slots`, so that it reflects the
    /// transaction's writes.
    pub fn overlay_count(&self, db: u8, slots: &SlotSet, stored_count: u64, now: UnixMillis) -> u64 {
        let (mut live_before, mut live_after) = (0, 0);
        for (key, original, current) in self.written_keys() {
            if key.key().db == db && slots.contains(key.key().slot()) {
                live_before += u64::from(original.is_live(now));
                live_after += u64::from(current.is_live(now));
            }
        }
        let is_flushed = self.flush_version(db).is_some();
        live_after + if is_flushed { 0 } else { stored_count.saturating_sub(live_before) }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use gyre_storage::{ElementKind, Hlc, ValueView};

    use super::*;
    use crate::rmw::put_command;

    pub(super) const NOW: UnixMillis = UnixMillis(1_000);

    pub(super) fn run(write_set: &mut WriteSet, key: &[u8], rmw: &Rmw<'_>) -> Result<RmwReply, RmwError> {
        let last_timestamp = Cell::new(100);
        let version_after = |after: Version| {
            last_timestamp.set(last_timestamp.get().max(after.hlc.0) + 1);
            Version { hlc: Hlc(last_timestamp.get()), node: 1 }
        };
        write_set.apply_rmw(
            KeyRef::new(0, key),
            rmw,
            &WriteSetEnv { now: NOW, writer_id: 8, version_after: &version_after },
        )
    }

    fn set(value: &[u8]) -> Rmw<'_> {
        let (condition, expiry) = (SetCondition::Always, ExpiryChange::Clear);
        Rmw::Set { value, encoding: None, condition, expiry, get: false }
    }

    fn record_of(value: &[u8]) -> Record {
        Record::from_register(Version { hlc: Hlc(5), node: 2 }, None, Some(value))
    }

    #[test]
    fn a_transaction_reads_its_own_writes_and_passes_all_of_them_to_the_commit() {
        let mut write_set = WriteSet::default();
        let key_ref = |key: &'static [u8]| KeyRef::new(0, key);
        assert!(write_set.get(key_ref(b"n")).is_none());
        for (key, record) in
            [(&b"n"[..], record_of(b"5")), (b"s", Record::ABSENT), (b"only-read", record_of(b"x"))]
        {
            write_set.add_to_read_set(key_ref(key), record);
        }
        assert_eq!(run(&mut write_set, b"n", &Rmw::Add { delta: 2 }), Ok(RmwReply::Integer(7)));
        let actors = write_set.get(key_ref(b"n")).unwrap().counters().map(|cell| cell.actor);
        assert!(actors.eq([9]), "a transaction must not share a counter cell with a plain INCR");
        assert_eq!(run(&mut write_set, b"n", &set(b"1")), Ok(RmwReply::Done));
        assert_eq!(run(&mut write_set, b"n", &Rmw::Add { delta: 2 }), Ok(RmwReply::Integer(3)));
        for member in [&b"a"[..], b"b"] {
            let mut add = Vec::new();
            put_command(&mut add, b"sadd", [member].into_iter());
            run(&mut write_set, b"s", &Rmw::Collection { commands: &add }).unwrap();
        }
        assert_eq!(run(&mut write_set, b"s", &Rmw::Add { delta: 1 }), Err(RmwError::WrongType));
        assert_eq!(write_set.get(key_ref(b"n")).unwrap().view(NOW), Some(ValueView::Bytes(b"3")));
        let mut parts = write_set.take_parts(&(NOW..=NOW));
        parts.sort_by(|part, other| part.key().key.cmp(other.key().key));
        let stored = [record_of(b"5"), record_of(b"x"), Record::ABSENT];
        let merged: Vec<Record> =
            parts.iter().zip(&stored).map(|(part, stored)| stored.merge(&part.rows)).collect();
        assert_eq!(merged[0].view(NOW), Some(ValueView::Bytes(b"3")));
        assert_eq!(merged[2].elements().unwrap().len(ElementKind::Set), 2);
        assert!(merged[1] == stored[1] && parts[1].rows.is_absent());
        assert!(parts.iter().zip(&stored).all(|(part, stored)| part.read_digest == stored.digest()));
    }

    #[test]
    fn rows_overwritten_within_a_transaction_are_not_stored() {
        let (mut write_set, key) = (WriteSet::default(), KeyRef::new(0, b"n"));
        write_set.add_to_read_set(key, record_of(b"5"));
        run(&mut write_set, b"n", &Rmw::Add { delta: 2 }).unwrap();
        run(&mut write_set, b"n", &set(b"1")).unwrap();
        let cells: Vec<_> =
            write_set.take_parts(&(NOW..=NOW))[0].rows.rows(key).map(|row| row.cell).collect();
        assert_eq!(cells, [gyre_storage::Cell::Register]);
    }

    #[test]
    fn an_increment_of_a_value_that_the_transaction_has_written_replaces_that_value() {
        let (key, expiry) = (KeyRef::new(0, b"n"), UnixMillis(9_000));
        let expiring_set = Rmw::set(b"100", SetCondition::Always, Some(expiry));
        for (first, value, expiry) in [(expiring_set, &b"105"[..], Some(expiry)), (Rmw::Delete, b"5", None)] {
            let mut write_set = WriteSet::default();
            write_set.add_to_read_set(key, record_of(b"1"));
            run(&mut write_set, b"n", &first).unwrap();
            run(&mut write_set, b"n", &Rmw::Add { delta: 5 }).unwrap();
            let rows = write_set.take_parts(&(NOW..=NOW)).remove(0).rows;
            assert_eq!(rows, Record::from_register(rows.base(), expiry, Some(value)));
        }
    }

    #[test]
    fn a_part_reports_the_expiry_that_the_transaction_has_observed_or_postponed() {
        let (key, past, future) = (KeyRef::new(0, b"k"), NOW, UnixMillis(NOW.0 + 1));
        let keep_ttl = Rmw::Set {
            value: b"1",
            encoding: None,
            condition: SetCondition::Always,
            expiry: ExpiryChange::Keep,
            get: false,
        };
        let cases = [
            (past, true, None, Some(ExpiryAccess::Observed(past))),
            (past, true, Some(set(b"1")), None),
            (future, true, None, None),
            (future, true, Some(set(b"1")), Some(ExpiryAccess::Renewed(future))),
            (future, false, Some(set(b"1")), None),
            (future, true, Some(keep_ttl), None),
            (future, true, Some(Rmw::Delete), None),
        ];
        for (expiry, is_read, write, expected) in cases {
            let mut write_set = WriteSet::default();
            let record = Record::from_register(Version { hlc: Hlc(5), node: 2 }, Some(expiry), Some(b"0"));
            write_set.add_to_read_set(key, record);
            if is_read {
                write_set.read(key).unwrap();
            }
            write.iter().for_each(|write| drop(run(&mut write_set, b"k", write).unwrap()));
            let access = write_set.take_parts(&(NOW..=NOW))[0].expiry;
            assert_eq!(access, expected, "{expiry:?}, {is_read}, {write:?}");
        }
    }

    #[test]
    fn key_counts_and_scans_within_a_transaction_reflect_its_writes() {
        let mut write_set = WriteSet::default();
        for (key, record) in
            [(&b"gone"[..], record_of(b"1")), (b"new", Record::ABSENT), (b"same", record_of(b"1"))]
        {
            write_set.add_to_read_set(KeyRef::new(0, key), record);
        }
        run(&mut write_set, b"gone", &Rmw::Delete).unwrap();
        run(&mut write_set, b"new", &set(b"1")).unwrap();
        run(&mut write_set, b"same", &set(b"2")).unwrap();
        let all_slots = SlotSet::all();
        assert_eq!([0, 1].map(|db| write_set.overlay_count(db, &all_slots, 3, NOW)), [3, 3]);
        let key = |name: &[u8]| LiveKey { name: name.to_vec(), digest: 1, expiry: None, kind: None };
        let mut page = KeysPage { keys: vec![key(b"gone"), key(b"same"), key(b"other")], next: None };
        write_set.overlay_page(0, 0..1 << 32, &mut page, NOW);
        let mut names: Vec<&[u8]> = page.keys.iter().map(|key| &key.name[..]).collect();
        names.sort_unstable();
        assert_eq!(names, [&b"new"[..], b"other", b"same"]);
        let mut earlier_page = KeysPage { keys: vec![], next: Some(0) };
        write_set.overlay_page(0, 0..1 << 32, &mut earlier_page, NOW);
        assert!(earlier_page.keys.is_empty(), "the written keys belong to a later page");
    }
}
