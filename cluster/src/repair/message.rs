//! Anti-entropy messages and their wire format.
//!
//! A node asks its peer to run one *step*, an operation on the peer's store ([`RepairWork`]), and receives
//! the output ([`WorkOutput`]). Messages are encoded with postcard (see `codec.rs`). To reduce traffic, steps
//! and outputs are first converted to the compact forms [`WireWork`] and [`WireOutput`].

use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{
    BucketDiff, BucketDigests, ChangeWindow, DIGEST_BUCKETS_MAX, ElementId, Hlc, PREFIX_END, Record, SLOTS,
    Slot, SlotRange,
};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::scope::{Comparison, ComparisonBounds, RepairMode};
use super::work::{
    ElementsRequest, KEYS_ACCEPTED_MAX, KeyEntry, KeyRecord, KeyRequest, LISTED_RANGES_MAX, LargeKey,
    MARKS_MAX, PageEnd, RECORDS_MAX, RepairWork, SPLIT_SUBRANGES_MAX, SPLITS_MAX, Split, WorkOutput,
};
use crate::codec::{self, List};
use crate::wire::Malformed;

/// Maximum number of ranges of consecutive slots in a message. Two ranges are separated by at least one slot, so
/// the 16,384 slots form at most 8,192 ranges.
const SLOT_RANGES_MAX: usize = 8_192;
/// Maximum number of range digests in a response.
const DIGESTS_MAX: usize = SPLITS_MAX * SPLIT_SUBRANGES_MAX as usize;

/// Why a peer rejected a request. In the error messages, "its" refers to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RepairRejection {
    /// According to the peer's copy of the ring, either the peer or the requester is not a replica of a
    /// requested slot.
    #[error("according to its ring, the two nodes are not both replicas of the slot")]
    NotReplica,
    /// The peer's request queue is full.
    #[error("its request queue is full")]
    Overloaded,
    /// The peer's store failed.
    #[error("its store failed")]
    Storage,
}

/// A message of the anti-entropy protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairMessage {
    /// Requests one step. The reply is [`RepairMessage::Response`] or [`RepairMessage::Rejected`].
    Request {
        /// Request ID, chosen by the requester and echoed in the reply.
        id: u64,
        work: RepairWork,
    },
    /// The result of a step.
    Response {
        id: u64,
        /// Identifies the current run of the replying node. It is not an OS PID, and changes on every
        /// restart. The requester must detect a restart, because the replying node may have lost rows when it
        /// stopped.
        #[serde(with = "postcard::fixint::le")]
        process_id: u64,
        /// The replying node's hybrid logical clock at the start of the step.
        clock: Hlc,
        output: WorkOutput,
    },
    /// The step was rejected or failed.
    Rejected { id: u64, reason: RepairRejection },
    /// The node that runs the anti-entropy session tells its peer that these slots are in sync: both nodes
    /// now hold every row that either held at the time `clock`.
    Verified {
        /// The `process_id` that the receiver reported during the session. If the receiver has restarted
        /// since, it ignores the message.
        #[serde(with = "postcard::fixint::le")]
        process_id: u64,
        mode: RepairMode,
        /// When the comparison started: the lower of the two nodes' clocks at that moment.
        clock: Hlc,
        /// The slots, as ranges in ascending order.
        #[serde(serialize_with = "write_slot_ranges", deserialize_with = "read_slot_ranges")]
        slot_ranges: Vec<SlotRange>,
    },
    /// Asks the receiver to compare these slots with the sender soon. Only one node of each pair, the
    /// *initiator*, starts sessions, so the other node has to ask for one.
    RequestSession {
        mode: RepairMode,
        /// The slots, as ranges in ascending order.
        #[serde(serialize_with = "write_slot_ranges", deserialize_with = "read_slot_ranges")]
        slot_ranges: Vec<SlotRange>,
    },
    /// An operator's repair request: the receiver is to compare these slots soon, with every peer that shares
    /// any of them.
    RepairSlots {
        mode: RepairMode,
        /// The slots, as ranges in ascending order.
        #[serde(serialize_with = "write_slot_ranges", deserialize_with = "read_slot_ranges")]
        slot_ranges: Vec<SlotRange>,
    },
}

impl RepairMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        codec::append(self, out);
    }

    /// Decodes a message that occupies all of `bytes`. The allocated memory is proportional to the length of
    /// `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<RepairMessage, Malformed> {
        codec::decode(bytes)
    }
}

/// A hash or digest, in little-endian order. A varint would be longer.
type Hash = [u8; 8];
/// A range of prefixes: its distance from the end of the previous range (modulo 2^32), and its length.
type RangeDelta = (u64, u64);

/// The encoded form of [`RepairWork`]. `R` is a [`KeyRecord`], which is borrowed for encoding.
#[derive(Serialize, Deserialize)]
enum WireWork<R> {
    Begin(
        #[serde(serialize_with = "write_slot_ranges", deserialize_with = "read_slot_ranges")] Vec<SlotRange>,
        bool,
        Hlc,
        Hlc,
    ),
    Digests(List<(RangeDelta, u8), SPLITS_MAX>, Option<ChangeWindow>),
    Keys(List<RangeDelta, LISTED_RANGES_MAX>),
    BucketDigests(RangeDelta, Hash),
    Elements(RangeDelta, Hash, u16, List<u16, DIGEST_BUCKETS_MAX>, WireElementId),
    Fetch(List<(RangeDelta, List<Hash, RECORDS_MAX>), RECORDS_MAX>),
    Merge(List<R, RECORDS_MAX>),
    Mark(List<(Slot, Hlc), MARKS_MAX>),
}

impl Serialize for RepairWork {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let mut previous_end = 0;
        let mut delta = |PrefixRange { from, end }| {
            (from.wrapping_sub(std::mem::replace(&mut previous_end, end)) % PREFIX_END, end - from)
        };
        let work = match self {
            RepairWork::Begin(Comparison { slot_ranges, discards_digests, start, verified_time }) => {
                WireWork::Begin(slot_ranges.clone(), *discards_digests, *start, *verified_time)
            }
            RepairWork::Digests(splits, window) => WireWork::Digests(
                splits.iter().map(|split| (delta(split.range), split.subrange_count)).collect(),
                *window,
            ),
            RepairWork::Keys(ranges) => WireWork::Keys(ranges.iter().copied().map(delta).collect()),
            RepairWork::BucketDigests(key) => {
                WireWork::BucketDigests(delta(key.range), key.hash.to_le_bytes())
            }
            RepairWork::Elements(ElementsRequest { key, differing_buckets: diff, from }) => {
                WireWork::Elements(
                    delta(key.range),
                    key.hash.to_le_bytes(),
                    diff.bucket_count,
                    List(diff.differing_indexes.clone()),
                    WireElementId(*from),
                )
            }
            RepairWork::Fetch(requests) => {
                WireWork::Fetch(requests.iter().map(|keys| (delta(keys.range), pack(&keys.hashes))).collect())
            }
            RepairWork::Merge(entries) => WireWork::Merge(entries.iter().collect()),
            RepairWork::Mark(marks) => WireWork::Mark(List(marks.clone())),
        };
        work.serialize(output)
    }
}

impl<'de> Deserialize<'de> for RepairWork {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<RepairWork, D::Error> {
        let mut previous_end = 0;
        let mut range = |(gap, length): RangeDelta| {
            let from = gap.wrapping_add(previous_end) % PREFIX_END;
            previous_end = from.saturating_add(length);
            let is_valid = gap < PREFIX_END && length > 0 && previous_end <= PREFIX_END;
            codec::check::<_, D::Error>(PrefixRange { from, end: previous_end }, |_| is_valid)
        };
        Ok(match WireWork::deserialize(input)? {
            WireWork::Begin(slot_ranges, discards_digests, start, verified_time) => {
                RepairWork::Begin(Comparison { slot_ranges, discards_digests, start, verified_time })
            }
            WireWork::Digests(List(splits), window) => {
                let splits = splits.into_iter().map(|(delta, subrange_count)| {
                    let split = Split { range: range(delta)?, subrange_count };
                    codec::check(split, |split| (1..=SPLIT_SUBRANGES_MAX).contains(&split.subrange_count))
                });
                RepairWork::Digests(splits.collect::<Result<_, D::Error>>()?, window)
            }
            WireWork::Keys(List(deltas)) => {
                RepairWork::Keys(deltas.into_iter().map(range).collect::<Result<_, _>>()?)
            }
            WireWork::BucketDigests(delta, hash) => {
                RepairWork::BucketDigests(LargeKey { range: range(delta)?, hash: u64::from_le_bytes(hash) })
            }
            WireWork::Elements(delta, hash, bucket_count, List(differing_indexes), WireElementId(from)) => {
                let key = LargeKey { range: range(delta)?, hash: u64::from_le_bytes(hash) };
                let differing_buckets = BucketDiff { bucket_count, differing_indexes };
                RepairWork::Elements(ElementsRequest { key, differing_buckets, from })
            }
            WireWork::Fetch(List(requests)) => {
                let hash_count: usize = requests.iter().map(|(_, hashes)| hashes.0.len()).sum();
                let requests = requests.into_iter().map(|(delta, hashes)| {
                    let keys = KeyRequest::new(range(delta)?, unpack(hashes));
                    codec::check(keys, |keys| {
                        hash_count <= RECORDS_MAX && keys.hashes.is_sorted_by(|a, b| a < b)
                    })
                });
                RepairWork::Fetch(requests.collect::<Result<_, D::Error>>()?)
            }
            WireWork::Merge(List(entries)) => RepairWork::Merge(entries),
            WireWork::Mark(List(marks)) => RepairWork::Mark(marks),
        })
    }
}

/// The encoded form of [`WorkOutput`]. `R` is a [`KeyRecord`], which is borrowed for encoding.
#[derive(Serialize, Deserialize)]
enum WireOutput<R> {
    /// The key count of each range, and then the digests of only those ranges that have keys.
    Digests(List<u64, DIGESTS_MAX>, List<Hash, DIGESTS_MAX>),
    Keys(List<List<KeyEntry, KEYS_ACCEPTED_MAX>, LISTED_RANGES_MAX>, Option<PageEnd>),
    BucketDigests(List<Hash, DIGEST_BUCKETS_MAX>),
    Elements(Option<R>, Option<WireElementId>),
    Records(List<R, RECORDS_MAX>, Option<PageEnd>),
    Merged(List<u16, RECORDS_MAX>),
    Marked,
    Begun(ComparisonBounds),
    WindowExpired,
}

impl Serialize for WorkOutput {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let compact = match self {
            WorkOutput::Digests(digests) => WireOutput::Digests(
                digests.iter().map(|digest| digest.keys).collect(),
                digests
                    .iter()
                    .filter(|digest| digest.keys > 0)
                    .map(|digest| digest.sum.to_le_bytes())
                    .collect(),
            ),
            WorkOutput::Keys { lists, next } => {
                WireOutput::Keys(lists.iter().cloned().map(List).collect(), *next)
            }
            WorkOutput::BucketDigests(digests) => WireOutput::BucketDigests(pack(&digests.0)),
            WorkOutput::Elements { entry, next } => {
                WireOutput::Elements(entry.as_ref(), next.map(WireElementId))
            }
            WorkOutput::Records { entries, next } => WireOutput::Records(entries.iter().collect(), *next),
            WorkOutput::Merged(indexes) => WireOutput::Merged(List(indexes.clone())),
            WorkOutput::Marked => WireOutput::Marked,
            WorkOutput::Begun(bounds) => WireOutput::Begun(*bounds),
            WorkOutput::WindowExpired => WireOutput::WindowExpired,
        };
        compact.serialize(output)
    }
}

impl<'de> Deserialize<'de> for WorkOutput {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<WorkOutput, D::Error> {
        Ok(match WireOutput::deserialize(input)? {
            WireOutput::Digests(List(key_counts), sums) => {
                let mut sums = unpack(sums).into_iter();
                let digest = |keys| Some(RangeDigest { keys, sum: if keys > 0 { sums.next()? } else { 0 } });
                match (key_counts.into_iter().map(digest).collect(), sums.next()) {
                    (Some(digests), None) => WorkOutput::Digests(digests),
                    _ => return Err(Error::custom(Malformed)),
                }
            }
            WireOutput::Keys(List(lists), next) => {
                if lists.iter().map(|list| list.0.len()).sum::<usize>() > KEYS_ACCEPTED_MAX {
                    return Err(Error::custom(Malformed));
                }
                WorkOutput::Keys { lists: lists.into_iter().map(|list| list.0).collect(), next }
            }
            WireOutput::BucketDigests(digests) => WorkOutput::BucketDigests(BucketDigests(unpack(digests))),
            WireOutput::Elements(entry, next) => WorkOutput::Elements { entry, next: next.map(|id| id.0) },
            WireOutput::Records(List(entries), next) => WorkOutput::Records { entries, next },
            WireOutput::Merged(List(indexes)) => WorkOutput::Merged(indexes),
            WireOutput::Marked => WorkOutput::Marked,
            WireOutput::Begun(bounds) => WorkOutput::Begun(bounds),
            WireOutput::WindowExpired => WorkOutput::WindowExpired,
        })
    }
}

impl Serialize for KeyRecord {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (self.key().db, Bytes(self.key().key), Bytes(self.record.encoded())).serialize(output)
    }
}

impl<'de> Deserialize<'de> for KeyRecord {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<KeyRecord, D::Error> {
        let (db, key, record) = <(u8, &[u8], &[u8])>::deserialize(input)?;
        let record = Record::decode(record).map_err(|_| Error::custom(Malformed))?;
        Ok(KeyRecord::new(db, key, record))
    }
}

/// Bytes that are serialized with one copy. Serde writes a plain slice byte by byte.
struct Bytes<'a>(&'a [u8]);

impl Serialize for Bytes<'_> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_bytes(self.0)
    }
}

/// An element ID, encoded as by [`ElementId::put`].
struct WireElementId(ElementId);

impl Serialize for WireElementId {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        (self.0.kind as u8, self.0.raw.to_be_bytes()).serialize(output)
    }
}

impl<'de> Deserialize<'de> for WireElementId {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<WireElementId, D::Error> {
        let bytes = <[u8; 17]>::deserialize(input)?;
        ElementId::decode_all(&bytes).next().map(WireElementId).ok_or_else(|| Error::custom(Malformed))
    }
}

fn pack<const MAX: usize>(hashes: &[u64]) -> List<Hash, MAX> {
    hashes.iter().map(|hash| hash.to_le_bytes()).collect()
}

fn unpack<const MAX: usize>(hashes: List<Hash, MAX>) -> Vec<u64> {
    hashes.0.into_iter().map(u64::from_le_bytes).collect()
}

fn write_slot_ranges<S: Serializer>(ranges: &[SlotRange], output: S) -> Result<S::Ok, S::Error> {
    output.collect_seq(ranges.iter().map(|range| (range.first, range.last)))
}

fn read_slot_ranges<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<SlotRange>, D::Error> {
    let pairs = codec::list::<SLOT_RANGES_MAX, _, _>(input)?;
    let ranges: Vec<_> = pairs.into_iter().map(|(first, last)| SlotRange { first, last }).collect();
    codec::check(ranges, |ranges| {
        ranges.iter().all(|range| range.first <= range.last && range.last < SLOTS)
            && ranges.is_sorted_by(|a, b| a.last < b.first)
    })
}
