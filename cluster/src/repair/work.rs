//! The storage operations of an anti-entropy session. Each step is stateless; the initiator runs it locally
//! or requests it from the peer.

use gyre_storage::tree::{KeyState, PrefixRange, RangeDigest};
use gyre_storage::{
    BucketDiff, BucketDigests, ElementId, ElementsPage, Hlc, KeyRef, Projection, Record, Row, SLOTS, Slot,
    SlotRun, StorageError, Store, Version,
};

use super::replica::ReplicaStore;

/// Maximum number of ranges compared in one step, counted before splitting.
pub(super) const SPLITS_MAX: usize = 128;
/// Maximum number of subranges per split.
pub(super) const PARTS_MAX: u8 = 16;
/// Maximum number of ranges whose keys are listed in one step.
pub(super) const LISTS_MAX: usize = 128;
/// Soft limit on the keys listed in one step: a list never ends between two keys with the same prefix (ring
/// position).
pub(super) const LISTED_KEYS_MAX: usize = 512;
/// Hard limit on the keys accepted in a peer's list. Few keys share a prefix unless they were crafted to.
pub(super) const KEYS_ACCEPTED_MAX: usize = 64 * LISTED_KEYS_MAX;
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
    let boundary = move |part: u64| range.from + length * part / parts;
    (0..parts).map(move |part| PrefixRange { from: boundary(part), end: boundary(part + 1) })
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
pub struct KeyRequest {
    /// The range that contains the keys.
    pub range: PrefixRange,
    pub hashes: Vec<u64>,
}

impl KeyRequest {
    /// Requests the keys with these `hashes` in `range`.
    pub(super) fn new(range: PrefixRange, hashes: Vec<u64>) -> KeyRequest {
        KeyRequest { range, hashes }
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
pub struct ElementsRequest {
    pub key: LargeKey,
    pub differing_buckets: BucketDiff,
    /// The element ID at which to resume; earlier elements have been sent.
    pub from: ElementId,
}

/// A key with its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRecord {
    pub db: u8,
    pub key: Vec<u8>,
    /// The newest row of each of its cells.
    pub record: Record,
}

impl KeyRecord {
    /// The key, with its ring position.
    pub fn key(&self) -> KeyRef<'_> {
        KeyRef::new(self.db, &self.key)
    }

    /// A request for exactly this key.
    pub(super) fn request(&self) -> KeyRequest {
        let (key, prefix) = (self.key(), u64::from(self.key().prefix()));
        KeyRequest::new(PrefixRange { from: prefix, end: prefix + 1 }, vec![key.hash64()])
    }

    /// Size of the key and the record, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.record.bytes()
    }
}

/// One step of an anti-entropy session, on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairWork {
    /// Compute the Merkle digests of the subranges of these ranges.
    Digests(Vec<Split>),
    /// List the keys of these ranges, up to a limit.
    Keys(Vec<PrefixRange>),
    /// Compute the bucket digests of a large collection.
    BucketDigests(LargeKey),
    /// Read elements of a large collection, up to a byte limit.
    Elements(ElementsRequest),
    /// Read the records of these keys, up to a byte limit.
    Fetch(Vec<KeyRequest>),
    /// Merge these records, and report the keys for which this node has additional rows.
    Merge(Vec<KeyRecord>),
    /// Mark these slots for repair: some node has missed rows in them, up to these timestamps.
    Mark(Vec<(Slot, Hlc)>),
}

/// The result of a [`RepairWork`] step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkOutput {
    /// The digest of each subrange, in order.
    Digests(Vec<RangeDigest>),
    /// A page of key lists.
    Keys {
        /// One list per range, each sorted by hash.
        lists: Vec<Vec<KeyEntry>>,
        /// The end of the page; `None` if it covers all ranges.
        next: Option<PageEnd>,
    },
    BucketDigests(BucketDigests),
    /// A page of elements.
    Elements {
        /// `None` if the key does not exist.
        entry: Option<KeyRecord>,
        /// The start of the next page, if any.
        next: Option<ElementId>,
    },
    /// A page of records.
    Records {
        /// Ordered by range, then by prefix.
        entries: Vec<KeyRecord>,
        /// The end of the page; `None` if it covers all requested keys.
        next: Option<PageEnd>,
    },
    /// The records are stored. Holds the indexes of those for which this node has rows that the sender
    /// lacked.
    Merged(Vec<u16>),
    /// The slots are marked.
    Marked,
}

impl RepairWork {
    /// Runs the step. May block on disk I/O.
    pub fn run(&self, store: &impl ReplicaStore) -> Result<WorkOutput, StorageError> {
        match self {
            RepairWork::Digests(splits) => {
                let parts: Vec<PrefixRange> = splits.iter().flat_map(|split| split.iter()).collect();
                store.digests(&parts).map(WorkOutput::Digests)
            }
            RepairWork::Keys(ranges) => list_keys(store.inner(), ranges),
            RepairWork::BucketDigests(key) => {
                bucket_digests(store.inner(), *key).map(WorkOutput::BucketDigests)
            }
            RepairWork::Elements(request) => elements(store.inner(), request),
            RepairWork::Fetch(requests) => fetch(store.inner(), requests),
            RepairWork::Merge(entries) => merge(store, entries).map(WorkOutput::Merged),
            RepairWork::Mark(marks) => store.inner().mark_slots(marks).map(|()| WorkOutput::Marked),
        }
    }

    /// Whether `is_allowed` accepts every slot that the step touches.
    pub(super) fn is_within_slots(&self, is_allowed: impl Fn(SlotRun) -> bool) -> bool {
        let is_within = |range: PrefixRange| SlotRun::overlapping(range).is_some_and(&is_allowed);
        match self {
            RepairWork::Digests(splits) => splits.iter().all(|split| is_within(split.range)),
            RepairWork::Keys(ranges) => ranges.iter().all(|&range| is_within(range)),
            RepairWork::BucketDigests(key) | RepairWork::Elements(ElementsRequest { key, .. }) => {
                is_within(key.range)
            }
            RepairWork::Fetch(requests) => requests.iter().all(|request| is_within(request.range)),
            RepairWork::Merge(entries) => {
                entries.iter().all(|entry| is_allowed(single_slot(entry.key().slot())))
            }
            RepairWork::Mark(marks) => {
                marks.iter().all(|&(slot, _)| slot < SLOTS && is_allowed(single_slot(slot)))
            }
        }
    }

    /// Number of records that the step sends or stores.
    pub(super) fn record_count(&self) -> usize {
        match self {
            RepairWork::BucketDigests(_) | RepairWork::Elements(_) => 1,
            RepairWork::Fetch(requests) => count_keys(requests),
            RepairWork::Merge(entries) => entries.len(),
            _ => 0,
        }
    }
}

pub(super) fn count_keys(requests: &[KeyRequest]) -> usize {
    requests.iter().map(|request| request.hashes.len()).sum()
}

/// Total number of rows in these records.
pub(super) fn count_rows(entries: &[KeyRecord]) -> u64 {
    entries.iter().map(|entry| entry.record.rows(entry.key()).count() as u64).sum()
}

fn single_slot(slot: Slot) -> SlotRun {
    SlotRun { first: slot, last: slot }
}

fn list_keys(store: &Store, ranges: &[PrefixRange]) -> Result<WorkOutput, StorageError> {
    let (mut lists, mut remaining) = (Vec::new(), LISTED_KEYS_MAX);
    for (index, &range) in (0..).zip(ranges) {
        if remaining == 0 {
            return Ok(WorkOutput::Keys { lists, next: Some(PageEnd { index, prefix: range.from }) });
        }
        let page = store.key_states(range, remaining)?;
        remaining = remaining.saturating_sub(page.states.len());
        let mut list: Vec<KeyEntry> = page.states.iter().map(KeyEntry::of).collect();
        list.sort_unstable_by_key(|entry| entry.hash);
        // Only crafted keys share a prefix in such numbers. Those with the highest hashes are not compared.
        list.truncate(KEYS_ACCEPTED_MAX - LISTED_KEYS_MAX);
        lists.push(list);
        if let Some(prefix) = page.next {
            return Ok(WorkOutput::Keys { lists, next: Some(PageEnd { index, prefix }) });
        }
    }
    Ok(WorkOutput::Keys { lists, next: None })
}

fn bucket_digests(store: &Store, LargeKey { range, hash }: LargeKey) -> Result<BucketDigests, StorageError> {
    let name = store.find_key_by_hash(range, hash)?;
    name.map_or(Ok(BucketDigests(vec![0])), |(db, key)| store.bucket_digests(KeyRef::new(db, &key)))
}

fn elements(store: &Store, request: &ElementsRequest) -> Result<WorkOutput, StorageError> {
    let Some((db, key)) = store.find_key_by_hash(request.key.range, request.key.hash)? else {
        return Ok(WorkOutput::Elements { entry: None, next: None });
    };
    let ElementsPage { record, next } = store.elements_page(
        KeyRef::new(db, &key),
        &request.differing_buckets,
        request.from,
        ELEMENTS_BYTES_MAX,
    )?;
    Ok(WorkOutput::Elements { entry: Some(KeyRecord { db, key, record }), next })
}

fn fetch(store: &Store, requests: &[KeyRequest]) -> Result<WorkOutput, StorageError> {
    let (mut entries, mut remaining) = (Vec::new(), BYTES_MAX);
    for (index, request) in (0..).zip(requests) {
        if remaining == 0 {
            return Ok(WorkOutput::Records {
                entries,
                next: Some(PageEnd { index, prefix: request.range.from }),
            });
        }
        let page = store.records_of(request.range, &request.hashes, remaining)?;
        let found = page.entries.into_iter().map(|(db, key, record)| KeyRecord { db, key, record });
        // If two keys have the same hash, both are returned.
        for entry in found.take(RECORDS_MAX - entries.len().min(RECORDS_MAX)) {
            remaining = remaining.saturating_sub(entry.bytes());
            entries.push(entry);
        }
        if let Some(prefix) = page.next {
            return Ok(WorkOutput::Records { entries, next: Some(PageEnd { index, prefix }) });
        }
    }
    Ok(WorkOutput::Records { entries, next: None })
}

/// Stores the rows that are missing locally. Concurrent writes need no coordination, because the order in
/// which rows are stored does not matter.
fn merge(store: &impl ReplicaStore, entries: &[KeyRecord]) -> Result<Vec<u16>, StorageError> {
    // For a large collection that is not in memory, assume that each side lacks all of the other's elements.
    let read = |entry: &KeyRecord| match store.inner().read_for_repair(entry.key())? {
        Some(record) => Ok((record, false)),
        None => Ok((
            store
                .inner()
                .read_for_repair(entry.key().with_projection(Projection::NO_ELEMENTS))?
                .unwrap_or_default(),
            true,
        )),
    };
    let local: Vec<(Record, bool)> = entries.iter().map(read).collect::<Result<_, StorageError>>()?;
    let mut rows: Vec<Row<'_>> = Vec::new();
    let mut with_extra_rows = Vec::new();
    for ((index, entry), (local, is_large)) in (0..).zip(entries).zip(&local) {
        rows.extend(entry.record.rows_missing_in(local, entry.key()));
        if *is_large || local.rows_missing_in(&entry.record, entry.key()).next().is_some() {
            with_extra_rows.push(index);
        }
    }
    if !rows.is_empty() {
        store.store_rows(&rows)?;
    }
    Ok(with_extra_rows)
}
