//! What one side of an exchange does with its store: each step by itself, without memory of the one before. The driver
//! does it for itself and asks the same of its peer.

use gyre_storage::tree::{KeyState, PrefixRange, RangeSum};
use gyre_storage::{
    ElementsPage, Extent, Hlc, KeyRef, Outline, Place, Record, Row, SLOTS, Slot, SlotRun, StorageError,
    Store, Unlike, Version,
};

use super::replica::ReplicaStore;

/// Ranges that are compared in one step, before they are cut into parts.
pub(super) const SPLITS_MAX: usize = 128;
/// Parts that a range is cut into at most.
pub(super) const PARTS_MAX: u8 = 16;
/// Ranges whose keys are listed in one step.
pub(super) const LISTS_MAX: usize = 128;
/// Keys that are listed in one step, about: a list ends with the group of equal prefixes that reaches it.
pub(super) const KEYS_MAX: usize = 512;
/// Keys of one list that a peer is believed: groups of equal prefixes are small unless somebody makes them large.
pub(super) const KEYS_BELIEVED_MAX: usize = 64 * KEYS_MAX;
/// Records that are sent in one step.
pub(super) const RECORDS_MAX: usize = 256;
/// Slots that are marked in one step.
pub(super) const MARKS_MAX: usize = 1_024;
/// Bytes of records in one step, about: one longer record goes by itself.
pub(super) const BYTES_MAX: usize = 256 << 10;
/// Bytes that the elements of one step take in memory, about.
const ELEMENTS_BYTES_MAX: usize = 4 << 20;

/// A range, cut into equal parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Split {
    pub range: PrefixRange,
    /// How many parts, at least 1.
    pub parts: u8,
}

impl Split {
    /// The parts, ascending: all of `range`.
    pub fn iter(self) -> impl Iterator<Item = PrefixRange> {
        parts_of(self.range, u64::from(self.parts.max(1)))
    }
}

/// `range`, cut into so many parts, ascending, as long as each other but for rounding.
pub(super) fn parts_of(range: PrefixRange, parts: u64) -> impl Iterator<Item = PrefixRange> {
    let length = range.end - range.from;
    let border = move |part: u64| range.from + length * part / parts;
    (0..parts).map(move |part| PrefixRange { from: border(part), end: border(part + 1) })
}

/// What a key list says of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyEntry {
    /// The hash of database and key.
    pub hash: u64,
    /// The digest of its state: equal for equal states.
    pub digest: u64,
    /// The newest version of any of its rows.
    pub newest: Version,
    /// Whether it has a large collection.
    pub is_large: bool,
}

impl KeyEntry {
    fn of(state: &KeyState) -> KeyEntry {
        KeyEntry { hash: state.hash, digest: state.digest, newest: state.newest, is_large: state.is_large }
    }
}

/// Where in a list of ranges a page ends: everything before `prefix` of range `index` is in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageEnd {
    /// The range's place in the list.
    pub index: u16,
    /// The first prefix that is not in the page.
    pub prefix: u64,
}

/// Keys wanted of a range: their hashes, ascending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// Where they are.
    pub range: PrefixRange,
    pub hashes: Vec<u64>,
}

impl Want {
    /// Wants all of these.
    pub(super) fn whole(range: PrefixRange, hashes: Vec<u64>) -> Want {
        Want { range, hashes }
    }
}

/// A key with a large collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeKey {
    /// Where it is.
    pub range: PrefixRange,
    pub hash: u64,
}

/// Elements wanted of a large collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantElements {
    pub key: LargeKey,
    pub unlike: Unlike,
    /// Those before have been sent.
    pub from: Place,
}

/// A key with its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub db: u8,
    pub key: Vec<u8>,
    /// The newest row of each of its cells.
    pub record: Record,
}

impl Entry {
    /// The key with its place on the ring.
    pub fn key(&self) -> KeyRef<'_> {
        KeyRef::new(self.db, &self.key)
    }

    /// Wants this very key.
    pub(super) fn want(&self) -> Want {
        let (key, prefix) = (self.key(), u64::from(self.key().prefix()));
        Want::whole(PrefixRange { from: prefix, end: prefix + 1 }, vec![key.hash64()])
    }

    /// Bytes of key and record.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.record.bytes()
    }
}

/// One step of an exchange, on one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Work {
    /// The sums of the parts of these ranges.
    Sums(Vec<Split>),
    /// The keys of these ranges, up to a bounded number.
    Keys(Vec<PrefixRange>),
    /// The outline of a large collection.
    Outline(LargeKey),
    /// Elements of one, up to a bounded number of bytes.
    Elements(WantElements),
    /// The records of these keys, up to a bounded number of bytes.
    Fetch(Vec<Want>),
    /// Take these records in, and say of which keys this side has more.
    Merge(Vec<Entry>),
    /// Some node misses rows of these slots, up to these clocks: mark them.
    Mark(Vec<(Slot, Hlc)>),
}

/// What came of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A sum for each part, in order.
    Sums(Vec<RangeSum>),
    /// The keys of each range, and how far the lists go if not to the end.
    Keys {
        /// By range, ascending by hash.
        lists: Vec<Vec<KeyEntry>>,
        /// Where they end.
        next: Option<PageEnd>,
    },
    Outline(Outline),
    /// A page of elements.
    Elements {
        /// `None`: there is no such key.
        entry: Option<Entry>,
        /// Where the next one begins.
        next: Option<Place>,
    },
    /// Records, and how far they go if not to the end.
    Records {
        /// By range, then by prefix.
        entries: Vec<Entry>,
        /// Where they end.
        next: Option<PageEnd>,
    },
    /// The records are stored; of those at these places this side has rows that the sender had not.
    Merged(Vec<u16>),
    /// The slots are marked.
    Marked,
}

impl Work {
    /// Does it. May touch the disk.
    pub fn run(&self, store: &impl ReplicaStore) -> Result<Answer, StorageError> {
        match self {
            Work::Sums(splits) => {
                let parts: Vec<PrefixRange> = splits.iter().flat_map(|split| split.iter()).collect();
                store.sums(&parts).map(Answer::Sums)
            }
            Work::Keys(ranges) => keys(store.held(), ranges),
            Work::Outline(key) => outline(store.held(), *key).map(Answer::Outline),
            Work::Elements(want) => elements(store.held(), want),
            Work::Fetch(wants) => fetch(store.held(), wants),
            Work::Merge(entries) => merge(store, entries).map(Answer::Merged),
            Work::Mark(marks) => store.held().mark_slots(marks).map(|()| Answer::Marked),
        }
    }

    /// Whether all of it lies in slots for which `may` says so.
    pub(super) fn lies_within(&self, may: impl Fn(SlotRun) -> bool) -> bool {
        let is_within = |range: PrefixRange| SlotRun::touching(range).is_some_and(&may);
        match self {
            Work::Sums(splits) => splits.iter().all(|split| is_within(split.range)),
            Work::Keys(ranges) => ranges.iter().all(|&range| is_within(range)),
            Work::Outline(key) | Work::Elements(WantElements { key, .. }) => is_within(key.range),
            Work::Fetch(wants) => wants.iter().all(|want| is_within(want.range)),
            Work::Merge(entries) => entries.iter().all(|entry| may(one(entry.key().slot()))),
            Work::Mark(marks) => marks.iter().all(|&(slot, _)| slot < SLOTS && may(one(slot))),
        }
    }

    /// Records that are sent or stored for it.
    pub(super) fn records(&self) -> usize {
        match self {
            Work::Outline(_) | Work::Elements(_) => 1,
            Work::Fetch(wants) => keys_of(wants),
            Work::Merge(entries) => entries.len(),
            _ => 0,
        }
    }
}

pub(super) fn keys_of(wants: &[Want]) -> usize {
    wants.iter().map(|want| want.hashes.len()).sum()
}

/// How many rows these records have.
pub(super) fn rows_of(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.record.rows(entry.key()).count() as u64).sum()
}

fn one(slot: Slot) -> SlotRun {
    SlotRun { first: slot, last: slot }
}

fn keys(store: &Store, ranges: &[PrefixRange]) -> Result<Answer, StorageError> {
    let (mut lists, mut left) = (Vec::new(), KEYS_MAX);
    for (index, &range) in (0..).zip(ranges) {
        if left == 0 {
            return Ok(Answer::Keys { lists, next: Some(PageEnd { index, prefix: range.from }) });
        }
        let page = store.key_states(range, left)?;
        left = left.saturating_sub(page.states.len());
        let mut list: Vec<KeyEntry> = page.states.iter().map(KeyEntry::of).collect();
        list.sort_unstable_by_key(|entry| entry.hash);
        // A group of so many keys with one prefix is made on purpose; those with the greatest hashes stay uncompared.
        list.truncate(KEYS_BELIEVED_MAX - KEYS_MAX);
        lists.push(list);
        if let Some(prefix) = page.next {
            return Ok(Answer::Keys { lists, next: Some(PageEnd { index, prefix }) });
        }
    }
    Ok(Answer::Keys { lists, next: None })
}

fn outline(store: &Store, LargeKey { range, hash }: LargeKey) -> Result<Outline, StorageError> {
    let name = store.name_of(range, hash)?;
    name.map_or(Ok(Outline(vec![0])), |(db, key)| store.outline(KeyRef::new(db, &key)))
}

fn elements(store: &Store, want: &WantElements) -> Result<Answer, StorageError> {
    let Some((db, key)) = store.name_of(want.key.range, want.key.hash)? else {
        return Ok(Answer::Elements { entry: None, next: None });
    };
    let ElementsPage { record, next } =
        store.elements_page(KeyRef::new(db, &key), &want.unlike, want.from, ELEMENTS_BYTES_MAX)?;
    Ok(Answer::Elements { entry: Some(Entry { db, key, record }), next })
}

fn fetch(store: &Store, wants: &[Want]) -> Result<Answer, StorageError> {
    let (mut entries, mut left) = (Vec::new(), BYTES_MAX);
    for (index, want) in (0..).zip(wants) {
        if left == 0 {
            return Ok(Answer::Records { entries, next: Some(PageEnd { index, prefix: want.range.from }) });
        }
        let page = store.records_of(want.range, &want.hashes, left)?;
        let found = page.entries.into_iter().map(|(db, key, record)| Entry { db, key, record });
        // Two keys of one hash are both found.
        for entry in found.take(RECORDS_MAX - entries.len().min(RECORDS_MAX)) {
            left = left.saturating_sub(entry.bytes());
            entries.push(entry);
        }
        if let Some(prefix) = page.next {
            return Ok(Answer::Records { entries, next: Some(PageEnd { index, prefix }) });
        }
    }
    Ok(Answer::Records { entries, next: None })
}

/// Stores what is missing here, blindly of what is written at the same time: rows commute.
fn merge(store: &impl ReplicaStore, entries: &[Entry]) -> Result<Vec<u16>, StorageError> {
    // Of a large collection that is not at hand all elements are taken to be missing, on both sides.
    let read = |entry: &Entry| match store.held().read_held(entry.key())? {
        Some(whole) => Ok((whole, false)),
        None => Ok((store.held().read_held(entry.key().to(Extent::HEAD))?.unwrap_or_default(), true)),
    };
    let own: Vec<(Record, bool)> = entries.iter().map(read).collect::<Result<_, StorageError>>()?;
    let mut rows: Vec<Row<'_>> = Vec::new();
    let mut surplus = Vec::new();
    for ((index, entry), (own, is_large)) in (0..).zip(entries).zip(&own) {
        rows.extend(entry.record.rows_missing_in(own, entry.key()));
        if *is_large || own.rows_missing_in(&entry.record, entry.key()).next().is_some() {
            surplus.push(index);
        }
    }
    if !rows.is_empty() {
        store.store(&rows)?;
    }
    Ok(surplus)
}
