//! The storage operations of an anti-entropy session. Each step is stateless; the initiator runs it locally
//! or requests it from the peer.

use gyre_storage::tree::{KeyState, PrefixRange, RangeSum};
use gyre_storage::{
    ElementsPage, Extent, Hlc, KeyRef, Outline, Place, Record, Row, SLOTS, Slot, SlotRun, StorageError,
    Store, Unlike, Version,
};

use super::replica::ReplicaStore;

/// Maximum number of ranges compared in one step, counted before splitting.
pub(super) const SPLITS_MAX: usize = 128;
/// Maximum number of subranges per split.
pub(super) const PARTS_MAX: u8 = 16;
/// Maximum number of ranges whose keys are listed in one step.
pub(super) const LISTS_MAX: usize = 128;
/// Soft limit on the keys listed in one step: a list always includes all keys with its last prefix.
pub(super) const KEYS_MAX: usize = 512;
/// Hard limit on the keys accepted in a peer's list. Few keys share a prefix unless they were crafted to.
pub(super) const KEYS_BELIEVED_MAX: usize = 64 * KEYS_MAX;
/// Maximum number of records sent in one step.
pub(super) const RECORDS_MAX: usize = 256;
/// Maximum number of slots marked in one step.
pub(super) const MARKS_MAX: usize = 1_024;
/// Soft limit on the record bytes in one step. A larger record is sent alone.
pub(super) const BYTES_MAX: usize = 256 << 10;
/// Soft limit on the memory used by the elements of one step, in bytes.
const ELEMENTS_BYTES_MAX: usize = 4 << 20;

/// A range divided into equal subranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Split {
    pub range: PrefixRange,
    /// Number of subranges; at least 1.
    pub parts: u8,
}

impl Split {
    /// The subranges in ascending order. Together they cover `range`.
    pub fn iter(self) -> impl Iterator<Item = PrefixRange> {
        parts_of(self.range, u64::from(self.parts.max(1)))
    }
}

/// Divides `range` into `parts` ascending subranges of equal length, up to rounding.
pub(super) fn parts_of(range: PrefixRange, parts: u64) -> impl Iterator<Item = PrefixRange> {
    let length = range.end - range.from;
    let border = move |part: u64| range.from + length * part / parts;
    (0..parts).map(move |part| PrefixRange { from: border(part), end: border(part + 1) })
}

/// An entry of a key list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyEntry {
    /// The hash of database and key.
    pub hash: u64,
    /// The digest of its state: equal for equal states.
    pub digest: u64,
    /// The newest version of any of its rows.
    pub newest: Version,
    /// Whether the key holds a large collection.
    pub is_large: bool,
}

impl KeyEntry {
    fn of(state: &KeyState) -> KeyEntry {
        KeyEntry { hash: state.hash, digest: state.digest, newest: state.newest, is_large: state.is_large }
    }
}

/// The end of a page within a list of ranges. The page covers everything before `prefix` in range `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageEnd {
    /// Index of the range in the list.
    pub index: u16,
    /// The first prefix that is not in the page.
    pub prefix: u64,
}

/// A request for keys of one range, identified by their hashes in ascending order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// The range that contains the keys.
    pub range: PrefixRange,
    pub hashes: Vec<u64>,
}

impl Want {
    /// Requests the keys with these `hashes` in `range`.
    pub(super) fn whole(range: PrefixRange, hashes: Vec<u64>) -> Want {
        Want { range, hashes }
    }
}

/// A key with a large collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeKey {
    /// The range that contains the key.
    pub range: PrefixRange,
    pub hash: u64,
}

/// A request for elements of a large collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantElements {
    pub key: LargeKey,
    pub unlike: Unlike,
    /// The element ID at which to resume; earlier elements have been sent.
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
    /// The key, with its ring position.
    pub fn key(&self) -> KeyRef<'_> {
        KeyRef::new(self.db, &self.key)
    }

    /// A request for exactly this key.
    pub(super) fn want(&self) -> Want {
        let (key, prefix) = (self.key(), u64::from(self.key().prefix()));
        Want::whole(PrefixRange { from: prefix, end: prefix + 1 }, vec![key.hash64()])
    }

    /// Size of the key and the record, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.record.bytes()
    }
}

/// One step of an anti-entropy session, on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Work {
    /// Compute the Merkle digests of the subranges of these ranges.
    Sums(Vec<Split>),
    /// List the keys of these ranges, up to a limit.
    Keys(Vec<PrefixRange>),
    /// Compute the bucket digests of a large collection.
    Outline(LargeKey),
    /// Read elements of a large collection, up to a byte limit.
    Elements(WantElements),
    /// Read the records of these keys, up to a byte limit.
    Fetch(Vec<Want>),
    /// Merge these records, and report the keys for which this node has additional rows.
    Merge(Vec<Entry>),
    /// Mark these slots for repair: some node has missed rows in them, up to these timestamps.
    Mark(Vec<(Slot, Hlc)>),
}

/// The result of a [`Work`] step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The digest of each subrange, in order.
    Sums(Vec<RangeSum>),
    /// A page of key lists.
    Keys {
        /// One list per range, each sorted by hash.
        lists: Vec<Vec<KeyEntry>>,
        /// The end of the page; `None` if it covers all ranges.
        next: Option<PageEnd>,
    },
    Outline(Outline),
    /// A page of elements.
    Elements {
        /// `None` if the key does not exist.
        entry: Option<Entry>,
        /// The start of the next page, if any.
        next: Option<Place>,
    },
    /// A page of records.
    Records {
        /// Ordered by range, then by prefix.
        entries: Vec<Entry>,
        /// The end of the page; `None` if it covers all requested keys.
        next: Option<PageEnd>,
    },
    /// The records are stored. Holds the indexes of those for which this node has rows that the sender
    /// lacked.
    Merged(Vec<u16>),
    /// The slots are marked.
    Marked,
}

impl Work {
    /// Runs the step. May block on disk I/O.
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

    /// Whether `is_allowed` accepts every slot that the step touches.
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

    /// Number of records that the step sends or stores.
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

/// Total number of rows in these records.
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
        // Only crafted keys share a prefix in such numbers. Those with the highest hashes are not compared.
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
        // If two keys have the same hash, both are returned.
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

/// Stores the rows that are missing locally. Concurrent writes need no coordination, because rows commute.
fn merge(store: &impl ReplicaStore, entries: &[Entry]) -> Result<Vec<u16>, StorageError> {
    // For a large collection that is not in memory, assume that each side lacks all of the other's elements.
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
