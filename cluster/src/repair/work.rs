//! The storage operations of an anti-entropy session. A session is a sequence of steps. Each step is one
//! self-contained storage operation, so the node that runs it keeps no state between steps. The node that
//! initiated the session either runs a step locally or asks the peer to run it.
//!
//! A *prefix* is the first 32 bits of a key's ring position, and a *range* is a range of prefixes. A *large*
//! collection is one that is too big to send whole. Its elements are grouped into *buckets*, and only the
//! buckets whose digests differ between the replicas are sent.

use gyre_storage::tree::{KeyState, PrefixRange, RangeDigest};
use gyre_storage::{
    Body, BucketDiff, BucketDigests, Cell, ChangeWindow, ElementId, ElementsPage, Hlc, KeyRef, Record, Row,
    SLOTS, Slot, SlotRange, SlotSet, StorageError, Store, Version,
};
use serde::{Deserialize, Serialize};

use super::replica::ReplicaStore;
use super::scope::{Comparison, ComparisonBounds, IN_FLIGHT_MS};
use crate::key::KeyBuf;

/// Maximum number of ranges that one step splits into subranges (see [`Split`]).
pub(super) const SPLITS_MAX: usize = 128;
/// Maximum number of subranges per split.
pub(super) const SPLIT_SUBRANGES_MAX: u8 = 16;
/// Maximum number of ranges whose keys are listed in one step.
pub(super) const LISTED_RANGES_MAX: usize = 128;
/// Soft limit on the number of keys listed in one step. A list may exceed it, because keys with the same
/// prefix are always listed together.
pub(super) const LISTED_KEYS_MAX: usize = 512;
/// Hard limit on the number of keys accepted in a peer's list. It is far above the soft limit, because many
/// keys can share a prefix if a client has deliberately chosen names whose hashes collide.
pub(super) const KEYS_ACCEPTED_MAX: usize = 64 * LISTED_KEYS_MAX;
/// Maximum number of records sent in one step. One scan of the listed ranges can then fetch all their keys.
pub(super) const RECORDS_MAX: usize = LISTED_KEYS_MAX;
/// Maximum number of slots marked for repair in one step.
pub(super) const MARKS_MAX: usize = 1_024;
/// Soft limit on the total size of the records in one step, in bytes. A record that is larger than this limit
/// is sent alone.
pub(super) const RECORDS_BYTES_MAX: usize = 256 << 10;
/// Soft limit on the memory used by the elements of one step, in bytes. It is lower on a node with little
/// memory, because each side holds several copies of them.
const ELEMENTS_BYTES_MAX: usize = 4 << 20;

/// A range divided into subranges of equal length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Split {
    pub range: PrefixRange,
    /// Number of subranges; at least 1.
    pub subrange_count: u8,
}

impl Split {
    /// The subranges in ascending order. Together they cover `range`.
    pub fn iter(self) -> impl Iterator<Item = PrefixRange> {
        divide_range(self.range, u64::from(self.subrange_count.max(1)))
    }
}

/// Divides `range` into `count` subranges, in ascending order. Their lengths differ by at most one.
pub(super) fn divide_range(range: PrefixRange, count: u64) -> impl Iterator<Item = PrefixRange> {
    let length = range.end - range.from;
    let boundary = move |index: u64| range.from + length * index / count;
    (0..count).map(move |index| PrefixRange { from: boundary(index), end: boundary(index + 1) })
}

/// The summary of one key in the lists that [`RepairWork::Keys`] produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// The hash of the key's database number and name.
    #[serde(with = "postcard::fixint::le")]
    pub hash: u64,
    /// The digest of the key's record ([`Record::state_digest`]). Replicas that agree on the key compute the
    /// same digest.
    #[serde(with = "postcard::fixint::le")]
    pub digest: u64,
    /// The newest version of any of the key's rows.
    pub newest_version: Version,
    /// Whether the key holds a large collection.
    pub is_large: bool,
}

impl KeyEntry {
    fn of(state: &KeyState) -> KeyEntry {
        KeyEntry {
            hash: state.hash,
            digest: state.digest,
            newest_version: state.newest_version,
            is_large: state.is_large,
        }
    }
}

/// The position in a list of ranges at which a page of results ends. The page covers all ranges before
/// `range_index`, and the prefixes below `prefix` in the range at `range_index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PageEnd {
    /// Index of the range in the list.
    pub range_index: u16,
    /// The first prefix that is not in the page.
    pub prefix: u64,
}

/// A request for some of the keys in one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRequest {
    /// The range that contains the keys.
    pub range: PrefixRange,
    /// The hashes of the requested keys, in ascending order.
    pub hashes: Vec<u64>,
}

impl KeyRequest {
    /// Requests the keys with these `hashes` in `range`.
    pub(super) fn new(range: PrefixRange, hashes: Vec<u64>) -> KeyRequest {
        KeyRequest { range, hashes }
    }
}

/// A key that holds a large collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeKey {
    /// The range that contains the key.
    pub range: PrefixRange,
    /// The hash of the key's database number and name.
    pub hash: u64,
}

/// A request for elements of a large collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElementsRequest {
    pub key: LargeKey,
    /// The buckets whose digests differ between the replicas. Only their elements are requested.
    pub differing_buckets: BucketDiff,
    /// The element ID at which to resume; earlier elements have been sent.
    pub from: ElementId,
}

/// A key with its record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRecord {
    key: KeyBuf,
    /// The newest row of each of the key's cells.
    pub record: Record,
}

impl KeyRecord {
    pub(super) fn new(db: u8, name: &[u8], record: Record) -> KeyRecord {
        KeyRecord { key: KeyBuf::of(KeyRef::new(db, name)), record }
    }

    /// The database number and name of the key, as a [`KeyRef`].
    pub fn key(&self) -> KeyRef<'_> {
        self.key.key()
    }

    /// A request for exactly this key.
    pub(super) fn request(&self) -> KeyRequest {
        let (key, prefix) = (self.key(), u64::from(self.key().prefix()));
        KeyRequest::new(PrefixRange { from: prefix, end: prefix + 1 }, vec![key.hash64()])
    }

    /// Size of the key and the record, in bytes.
    pub fn bytes(&self) -> usize {
        self.key().key.len() + self.record.bytes()
    }
}

/// One step of an anti-entropy session, on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairWork {
    /// Begin the comparison of some slots.
    Begin(Comparison),
    /// Compute the digests of the subranges of these ranges: of the changes in the window, if there is one, and
    /// otherwise from the Merkle trees.
    Digests(Vec<Split>, Option<ChangeWindow>),
    /// List the keys of these ranges, up to a limit.
    Keys(Vec<PrefixRange>),
    /// Compute the bucket digests of a large collection.
    BucketDigests(LargeKey),
    /// Read elements of a large collection, up to a byte limit.
    Elements(ElementsRequest),
    /// Read the records of these keys, up to a byte limit.
    Fetch(Vec<KeyRequest>),
    /// Merge these records into the local store, and report the keys for which this node has rows that the
    /// sender lacks.
    Merge(Vec<KeyRecord>),
    /// Mark these slots for repair. In each slot, at least one replica has missed rows. The timestamp that
    /// accompanies the slot is an upper bound on the timestamps of those rows.
    Mark(Vec<(Slot, Hlc)>),
}

/// The result of a [`RepairWork`] step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkOutput {
    Begun(ComparisonBounds),
    /// The digest of each subrange, in order.
    Digests(Vec<RangeDigest>),
    /// The digests are not available, because the store has discarded some of the changes in the window.
    WindowExpired,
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
    /// The records have been stored. The list holds the index of each record for whose key this node has rows
    /// that the sender lacks.
    Merged(Vec<u16>),
    /// The slots have been marked for repair.
    Marked,
}

impl RepairWork {
    /// Runs the step. May block on disk I/O.
    pub fn run(&self, store: &impl ReplicaStore) -> Result<WorkOutput, StorageError> {
        match self {
            RepairWork::Begin(comparison) => begin(store, comparison).map(WorkOutput::Begun),
            RepairWork::Digests(splits, window) => {
                let subranges: Vec<PrefixRange> = splits.iter().flat_map(|split| split.iter()).collect();
                let digests = match window {
                    Some(window) => store.change_digests(*window, &subranges)?,
                    None => Some(store.digests(&subranges)?),
                };
                Ok(digests.map_or(WorkOutput::WindowExpired, WorkOutput::Digests))
            }
            RepairWork::Keys(ranges) => list_keys(store.inner(), ranges),
            RepairWork::BucketDigests(key) => {
                bucket_digests(store.inner(), *key).map(WorkOutput::BucketDigests)
            }
            RepairWork::Elements(request) => read_elements(store.inner(), request),
            RepairWork::Fetch(requests) => fetch(store.inner(), requests),
            RepairWork::Merge(entries) => merge(store, entries).map(WorkOutput::Merged),
            RepairWork::Mark(marks) => store.inner().mark_for_repair(marks).map(|()| WorkOutput::Marked),
        }
    }

    /// Whether `is_allowed` returns true for every range of slots that the step touches.
    pub(super) fn is_within_slots(&self, is_allowed: impl Fn(SlotRange) -> bool) -> bool {
        let is_range_allowed = |range: PrefixRange| SlotRange::overlapping(range).is_some_and(&is_allowed);
        match self {
            RepairWork::Begin(comparison) => comparison.slot_ranges.iter().all(|&range| is_allowed(range)),
            RepairWork::Digests(splits, _) => splits.iter().all(|split| is_range_allowed(split.range)),
            RepairWork::Keys(ranges) => ranges.iter().all(|&range| is_range_allowed(range)),
            RepairWork::BucketDigests(key) | RepairWork::Elements(ElementsRequest { key, .. }) => {
                is_range_allowed(key.range)
            }
            RepairWork::Fetch(requests) => requests.iter().all(|request| is_range_allowed(request.range)),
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

fn single_slot(slot: Slot) -> SlotRange {
    SlotRange { first: slot, last: slot }
}

fn begin(store: &impl ReplicaStore, comparison: &Comparison) -> Result<ComparisonBounds, StorageError> {
    let slots = SlotSet::from_ranges(&comparison.slot_ranges);
    if comparison.discards_digests {
        store.inner().discard_digests(&slots)?;
    }
    Ok(ComparisonBounds {
        verified_time: comparison.verified_time,
        changes_since: store.inner().begin_comparison(&slots, comparison.start),
        key_count: store.inner().hashed_key_count(&slots),
    })
}

fn list_keys(store: &Store, ranges: &[PrefixRange]) -> Result<WorkOutput, StorageError> {
    let (mut lists, mut keys_left) = (Vec::new(), LISTED_KEYS_MAX);
    for (range_index, &range) in (0..).zip(ranges) {
        if keys_left == 0 {
            return Ok(WorkOutput::Keys { lists, next: Some(PageEnd { range_index, prefix: range.from }) });
        }
        let page = store.key_states(range, keys_left)?;
        keys_left = keys_left.saturating_sub(page.states.len());
        let mut list: Vec<KeyEntry> = page.states.iter().map(KeyEntry::of).collect();
        list.sort_unstable_by_key(|entry| entry.hash);
        // The list is truncated only if a client has deliberately given many keys the same prefix. The keys
        // with the highest hashes are then left out, and so are not compared.
        list.truncate(KEYS_ACCEPTED_MAX - LISTED_KEYS_MAX);
        lists.push(list);
        if let Some(prefix) = page.next {
            return Ok(WorkOutput::Keys { lists, next: Some(PageEnd { range_index, prefix }) });
        }
    }
    Ok(WorkOutput::Keys { lists, next: None })
}

fn bucket_digests(store: &Store, LargeKey { range, hash }: LargeKey) -> Result<BucketDigests, StorageError> {
    let name = store.find_key_by_hash(range, hash)?;
    name.map_or(Ok(BucketDigests(vec![0])), |(db, key)| store.bucket_digests(KeyRef::new(db, &key)))
}

fn read_elements(store: &Store, request: &ElementsRequest) -> Result<WorkOutput, StorageError> {
    let Some((db, key)) = store.find_key_by_hash(request.key.range, request.key.hash)? else {
        return Ok(WorkOutput::Elements { entry: None, next: None });
    };
    let ElementsPage { record, next } = store.elements_page(
        KeyRef::new(db, &key),
        &request.differing_buckets,
        request.from,
        (store.spill_space().buffer_bytes() / 4).clamp(RECORDS_BYTES_MAX, ELEMENTS_BYTES_MAX),
    )?;
    Ok(WorkOutput::Elements { entry: Some(KeyRecord::new(db, &key, record)), next })
}

fn fetch(store: &Store, requests: &[KeyRequest]) -> Result<WorkOutput, StorageError> {
    let (mut entries, mut bytes_left) = (Vec::new(), RECORDS_BYTES_MAX);
    for (range_index, request) in (0..).zip(requests) {
        if bytes_left == 0 {
            return Ok(WorkOutput::Records {
                entries,
                next: Some(PageEnd { range_index, prefix: request.range.from }),
            });
        }
        let page = store.records_of(request.range, &request.hashes, bytes_left)?;
        let records = page.entries.into_iter().map(|(db, key, record)| KeyRecord::new(db, &key, record));
        // If two keys have the same hash, both are returned.
        for entry in records.take(RECORDS_MAX - entries.len().min(RECORDS_MAX)) {
            bytes_left = bytes_left.saturating_sub(entry.bytes());
            entries.push(entry);
        }
        if let Some(prefix) = page.next {
            return Ok(WorkOutput::Records { entries, next: Some(PageEnd { range_index, prefix }) });
        }
    }
    Ok(WorkOutput::Records { entries, next: None })
}

/// Stores the rows of `entries` that are missing locally, and returns the indexes for [`WorkOutput::Merged`].
/// Concurrent writes need no coordination, because the order in which rows are stored does not matter.
fn merge(store: &impl ReplicaStore, entries: &[KeyRecord]) -> Result<Vec<u16>, StorageError> {
    // If a key holds a large collection that is not in memory, its local elements are not read. The merge
    // then assumes that this node lacks all elements in the received record, and that the sender lacks all
    // local elements.
    let keys: Vec<KeyRef<'_>> = entries.iter().map(KeyRecord::key).collect();
    let local = store.inner().read_all_for_repair(&keys)?;
    let mut rows: Vec<Row<'_>> = Vec::new();
    let (mut indexes_with_extra_rows, mut marks) = (Vec::new(), Vec::new());
    let late_before = store.inner().latest_comparison_start().millis().saturating_sub(IN_FLIGHT_MS);
    for (((index, entry), key), (local, is_whole)) in (0..).zip(entries).zip(keys).zip(&local) {
        let mut has_late_element = false;
        rows.extend(entry.record.rows_missing_in(local, key).inspect(|row| {
            has_late_element |= matches!((row.cell, row.body), (Cell::Element { .. }, Body::Value(_)))
                && row.version.hlc.millis() < late_before;
        }));
        // Digests omit the tombstones of elements. A third replica with a tombstone for this element has therefore
        // looked equal to this one, and must be compared again.
        if has_late_element && local.elements().is_some() {
            marks.push((key.slot(), entry.record.newest_version().hlc));
        }
        if !is_whole || local.rows_missing_in(&entry.record, key).next().is_some() {
            indexes_with_extra_rows.push(index);
        }
    }
    if !rows.is_empty() {
        store.store_rows(&rows)?;
    }
    if !marks.is_empty() {
        store.inner().mark_for_repair(&marks)?;
    }
    Ok(indexes_with_extra_rows)
}

impl WorkOutput {
    /// The records that the step has read.
    pub(crate) fn records(&self) -> &[KeyRecord] {
        match self {
            WorkOutput::Elements { entry, .. } => entry.as_slice(),
            WorkOutput::Records { entries, .. } => entries,
            _ => &[],
        }
    }
}
