//! The read set and write set of a running transaction.

use std::ops::Range;

use gyre_storage::{Cell, Extent, KeyRef, KeysPage, LiveKey, Record, SlotSet, UnixMillis, Version};
use hashbrown::HashTable;

use super::Part;
use crate::key::KeyBuf;
use crate::modify::{self, Modify, ModifyError, ModifyReply, limits};
use crate::topology::Databases;

/// The keys that a transaction has accessed, with its own writes applied.
#[derive(Debug, Default)]
pub struct Draft {
    keys: HashTable<Drafted>,
    written_bytes: usize,
    /// The sum of [`gyre_storage::repeated_name_bytes`] over all writes, since they are committed together.
    repeated_name_bytes: usize,
}

#[derive(Debug)]
struct Drafted {
    key: KeyBuf,
    /// The record as read.
    seen: Record,
    /// The record with the transaction's own rows applied.
    present: Record,
    rows: Record,
}

/// The context in which a transaction applies a read-modify-write.
pub struct Around<'a> {
    /// The current time, which is frozen while the transaction runs.
    pub now: UnixMillis,
    /// The actor of this node's counters, and the writer ID for its list elements. See
    /// [`CoordinatorConfig`](crate::coordinator::CoordinatorConfig).
    pub actor: u64,
    pub pusher: u64,
    /// Assigns a version of this node that is later than the given one.
    pub stamp: &'a dyn Fn(Version) -> Version,
}

impl Drafted {
    fn is_of(&self, key: KeyRef<'_>) -> bool {
        self.key.key() == key.to(Extent::Whole)
    }

    fn hash(&self) -> u64 {
        self.key.key().hash64()
    }
}

impl Draft {
    /// The transaction's view of `key`; `None` if the key must be read first.
    pub fn get(&self, key: KeyRef<'_>) -> Option<&Record> {
        self.keys.find(key.hash64(), |drafted| drafted.is_of(key)).map(|drafted| &drafted.present)
    }

    /// Adds `record` to the read set, unless `key` is already in it.
    pub fn read(&mut self, key: KeyRef<'_>, record: Record) {
        if self.get(key).is_none() {
            let (seen, rows) = (record.clone(), Record::ABSENT);
            let drafted = Drafted { key: KeyBuf::of(key.to(Extent::Whole)), seen, present: record, rows };
            self.keys.insert_unique(key.hash64(), drafted, Drafted::hash);
        }
    }

    /// Applies `rmw`, which must have no causal context, to `key`, which must have been read.
    ///
    /// # Errors
    /// The key's record does not permit the operation. The write set is then unchanged.
    pub fn modify(
        &mut self,
        key: KeyRef<'_>,
        modify: &Modify<'_>,
        around: &Around<'_>,
    ) -> Result<ModifyReply, ModifyError> {
        let drafted = self.keys.find_mut(key.hash64(), |drafted| drafted.is_of(key));
        let drafted = drafted.ok_or(ModifyError::BadContext)?;
        let actor = match modify {
            Modify::Run { .. } => around.pusher,
            // Use a different cell than INCR, which builds on the local record. An in-doubt transaction may
            // be stored only on other replicas, and the writer ID then changes.
            Modify::Add { .. } => around.pusher.wrapping_add(1),
            _ => around.actor,
        };
        let change = modify::apply(modify, &drafted.present.clone().detached(), around.now, actor)?;
        if let Some(row) = change.row {
            let repeated_name_bytes = self.repeated_name_bytes + limits::check_row(key, &row)?;
            limits::check_repeated(repeated_name_bytes)?;
            self.repeated_name_bytes = repeated_name_bytes;
            self.written_bytes -= drafted.rows.bytes();
            let version = (around.stamp)(drafted.present.newest_version());
            let row = row.row(key, version);
            if row.cell == Cell::Register {
                // A register row supersedes all earlier rows, so they need not be stored.
                drafted.rows = Record::of_row(&row);
                drafted.present = drafted.rows.clone();
            } else {
                drafted.present.add(&row);
                drafted.rows.add(&row);
            }
            self.written_bytes += drafted.rows.bytes();
        }
        Ok(change.reply)
    }

    /// The size of the write set, in bytes.
    pub fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    /// Drops the keys of `databases`, which have been flushed.
    pub fn flush(&mut self, databases: Databases) {
        self.keys.retain(|drafted| !databases.iter().any(|one| one == drafted.key.key().db));
    }

    /// The written keys, each with its record before and after the transaction's writes.
    pub fn written(&self) -> impl Iterator<Item = (&KeyBuf, &Record, &Record)> {
        let written = self.keys.iter().filter(|drafted| !drafted.rows.is_absent());
        written.map(|drafted| (&drafted.key, &drafted.seen, &drafted.present))
    }

    /// Converts the read and write sets into the parts to commit.
    pub fn into_parts(self) -> Vec<Part> {
        let part = |drafted: Drafted| Part::new(drafted.key, drafted.seen.digest(), drafted.rows);
        self.keys.into_iter().map(part).collect()
    }

    /// Overlays the transaction's writes on a scan `page` of database `db` that covers this `range` of
    /// position prefixes.
    pub fn amend(&self, db: u8, range: Range<u64>, page: &mut KeysPage, now: UnixMillis) {
        let position = |name: &[u8]| u64::from(KeyRef::new(db, name).prefix());
        for (key, _, present) in self.written().filter(|(key, ..)| key.key().db == db) {
            let (name, at) = (key.key().key, u64::from(key.key().prefix()));
            if at < range.start || at >= page.next.unwrap_or(range.end) {
                continue;
            }
            page.keys.retain(|key| key.name != name);
            if present.is_live(now) {
                let (digest, expiry, kind) = (present.digest(), present.expiry(now), present.kind(now));
                page.keys.push(LiveKey { name: name.to_vec(), digest, expiry, kind });
            }
        }
        page.keys.sort_by_cached_key(|key| position(&key.name));
    }

    /// The net change that the transaction's writes make to the number of keys of database `db` in `slots`.
    pub fn growth(&self, db: u8, slots: &SlotSet, now: UnixMillis) -> i64 {
        let is_counted = |key: KeyRef<'_>| key.db == db && slots.contains(key.slot());
        let written = self.written().filter(|(key, ..)| is_counted(key.key()));
        written.map(|(_, seen, present)| i64::from(present.is_live(now)) - i64::from(seen.is_live(now))).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use gyre_storage::{Hlc, Kind, View};

    use super::*;
    use crate::modify::{ExpiryChange, SetCondition, put_command};

    const NOW: UnixMillis = UnixMillis(1_000);

    fn run(draft: &mut Draft, key: &[u8], modify: &Modify<'_>) -> Result<ModifyReply, ModifyError> {
        let last = Cell::new(100);
        let stamp = |seen: Version| {
            last.set(last.get().max(seen.hlc.0) + 1);
            Version { hlc: Hlc(last.get()), node: 1 }
        };
        draft.modify(KeyRef::new(0, key), modify, &Around { now: NOW, actor: 7, pusher: 8, stamp: &stamp })
    }

    fn set(value: &[u8]) -> Modify<'_> {
        let (condition, expiry) = (SetCondition::Always, ExpiryChange::Clear);
        Modify::Set { value, form: None, condition, expiry, get: false }
    }

    fn of(value: &[u8]) -> Record {
        Record::of_register(Version { hlc: Hlc(5), node: 2 }, None, Some(value))
    }

    #[test]
    fn a_transaction_sees_its_own_rows_and_others_get_them_all() {
        let mut draft = Draft::default();
        let of_key = |key: &'static [u8]| KeyRef::new(0, key);
        assert!(draft.get(of_key(b"n")).is_none());
        for (key, record) in [(&b"n"[..], of(b"5")), (b"s", Record::ABSENT), (b"only-read", of(b"x"))] {
            draft.read(of_key(key), record);
        }
        assert_eq!(run(&mut draft, b"n", &Modify::Add { delta: 2 }), Ok(ModifyReply::Integer(7)));
        let actors = draft.get(of_key(b"n")).unwrap().counters().map(|cell| cell.actor);
        assert!(actors.eq([9]), "a transaction does not write the cell of a plain INCR");
        assert_eq!(run(&mut draft, b"n", &set(b"1")), Ok(ModifyReply::Done));
        assert_eq!(run(&mut draft, b"n", &Modify::Add { delta: 2 }), Ok(ModifyReply::Integer(3)));
        for member in [&b"a"[..], b"b"] {
            let mut add = Vec::new();
            put_command(&mut add, b"sadd", [member].into_iter());
            run(&mut draft, b"s", &Modify::Run { commands: &add }).unwrap();
        }
        assert_eq!(run(&mut draft, b"s", &Modify::Add { delta: 1 }), Err(ModifyError::WrongType));
        assert_eq!(draft.get(of_key(b"n")).unwrap().view(NOW), Some(View::Integer(3)));
        let mut parts = draft.into_parts();
        parts.sort_by(|part, other| part.key().key.cmp(other.key().key));
        let held = [of(b"5"), of(b"x"), Record::ABSENT];
        let after: Vec<Record> = parts.iter().zip(&held).map(|(part, held)| held.merge(&part.rows)).collect();
        assert_eq!(after[0].view(NOW), Some(View::Integer(3)));
        assert_eq!(after[2].elements().unwrap().len(Kind::Set), 2);
        assert!(after[1] == held[1] && parts[1].rows.is_absent());
        assert!(parts.iter().zip(&held).all(|(part, held)| part.seen == held.digest()));
    }

    #[test]
    fn what_a_transaction_has_overwritten_is_not_stored() {
        let (mut draft, key) = (Draft::default(), KeyRef::new(0, b"n"));
        draft.read(key, of(b"5"));
        run(&mut draft, b"n", &Modify::Add { delta: 2 }).unwrap();
        run(&mut draft, b"n", &set(b"1")).unwrap();
        let cells: Vec<_> = draft.into_parts()[0].rows.rows(key).map(|row| row.cell).collect();
        assert_eq!(cells, [gyre_storage::Cell::Register]);
    }

    #[test]
    fn keys_are_counted_and_listed_as_the_transaction_sees_them() {
        let mut draft = Draft::default();
        for (key, record) in [(&b"gone"[..], of(b"1")), (b"new", Record::ABSENT), (b"same", of(b"1"))] {
            draft.read(KeyRef::new(0, key), record);
        }
        run(&mut draft, b"gone", &Modify::Delete).unwrap();
        run(&mut draft, b"new", &set(b"1")).unwrap();
        run(&mut draft, b"same", &set(b"2")).unwrap();
        let all = SlotSet::all();
        assert_eq!((draft.growth(0, &all, NOW), draft.growth(1, &all, NOW)), (0, 0));
        let key = |name: &[u8]| LiveKey { name: name.to_vec(), digest: 1, expiry: None, kind: None };
        let mut page = KeysPage { keys: vec![key(b"gone"), key(b"same"), key(b"other")], next: None };
        draft.amend(0, 0..1 << 32, &mut page, NOW);
        let mut names: Vec<&[u8]> = page.keys.iter().map(|key| &key.name[..]).collect();
        names.sort_unstable();
        assert_eq!(names, [&b"new"[..], b"other", b"same"]);
        let mut before = KeysPage { keys: vec![], next: Some(0) };
        draft.amend(0, 0..1 << 32, &mut before, NOW);
        assert!(before.keys.is_empty(), "the written keys belong to a later page");
    }
}
