//! Anti-entropy messages and their wire format.
//!
//! A node asks its peer to run one *step*, an operation on the peer's store ([`RepairWork`]), and receives
//! the output ([`WorkOutput`]). In the diagram, each line has the name of a variant, its tag byte, and its
//! fields, which are separated by `|`. `count u16 × item` is a count followed by that many items.
//!
//! ```text
//! Request         1 | id varint | work
//!   work      1 digests         count u16 × { range | number of subranges u8 }
//!             2 keys            count u16 × range
//!             3 fetch           count u16 × key request
//!             4 merge           count u16 × key record
//!             5 mark            count u16 × { slot u16 | clock u64 }
//!             6 bucket digests  range | hash u64
//!             7 elements        range | hash u64 | total buckets u16 | count u16 × bucket u16 | element ID
//! Response        2 | id varint | process id u64 | clock u64 | output
//!   output    1 digests         count u16 × { key count varint | digest u64, omitted if the key count is 0 }
//!             2 keys            page end | count u16 × { count u16 × key entry }
//!             3 records         page end | count u16 × key record
//!             4 merged          count u16 × record index u16
//!             5 marked
//!             6 bucket digests  count u16 × digest u64
//!             7 elements        optional element ID | count u16 (0 or 1) × key record
//! Rejected        3 | id varint | reason u8
//! Verified        4 | process id u64 | clock u64 | count u16 × { first slot u16 | last slot u16 }
//! RequestSession  5 | count u16 × { first slot u16 | last slot u16 }
//! RepairSlots     6 | count u16 × { first slot u16 | last slot u16 }
//! ```
//!
//! - A key's *prefix* is the first 32 bits of its ring position, and a range is an interval of prefixes. A
//!   range is encoded as two varints: its distance from the end of the previous range in the message (modulo
//!   2^32), and its length. The distance of the first range is measured from 0.
//! - A key request is `range | count u16 × hash u64`. A hash identifies a key.
//! - An element ID identifies an element of a collection: `kind u8 | big-endian u128`. The elements of a
//!   large collection are grouped into *buckets*, each of which has its own digest.
//! - An optional field is the byte 0, or the byte 1 followed by the field.
//! - A key entry summarizes one key: `hash u64 | digest u64 | version | is large u8`. The last field is 1 if
//!   the key holds a large collection.
//! - `mark` asks the peer to mark slots for repair, and `marked` confirms that it has done so. `merge` sends
//!   records for the peer to merge into its store. For some of those keys, the peer may have rows that the
//!   requester lacks. `merged` identifies those keys.
//! - A page end says where an output stops if it could not cover all requested ranges. It is optional, and
//!   consists of `range index u16 | prefix varint`.
//! - A key record is the database number (`u8`), then the key and the record, each as a varint length
//!   followed by the bytes.
//!
//! Varints are LEB128, and fixed-width integers are little-endian unless stated otherwise.

use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{
    BucketDiff, BucketDigests, DIGEST_BUCKETS_MAX, ElementId, Hlc, PREFIX_END, Record, Slot, SlotRange,
    Version,
};

use super::work::{
    ElementsRequest, KEYS_ACCEPTED_MAX, KeyEntry, KeyRecord, KeyRequest, LISTED_RANGES_MAX, LargeKey,
    MARKS_MAX, PageEnd, RECORDS_MAX, RepairWork, SPLIT_SUBRANGES_MAX, SPLITS_MAX, Split, WorkOutput,
};
use crate::wire::{Malformed, Reader, put_count, put_option, put_varint};

/// Maximum number of ranges of consecutive slots in a message. Two ranges are separated by at least one slot, so
/// the 16,384 slots form at most 8,192 ranges.
const SLOT_RANGES_MAX: usize = 8_192;

/// Why a peer rejected a request. In the error messages, "its" refers to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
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
#[derive(Clone, Debug, PartialEq, Eq)]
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
        process_id: u64,
        /// When the comparison started: the lower of the two nodes' clocks at that moment.
        clock: Hlc,
        /// The slots, as ranges in ascending order.
        slot_ranges: Vec<SlotRange>,
    },
    /// Asks the receiver to compare these slots with the sender soon. Only one node of each pair, the
    /// *initiator*, starts sessions, so the other node has to ask for one.
    RequestSession {
        /// The slots, as ranges in ascending order.
        slot_ranges: Vec<SlotRange>,
    },
    /// An operator's repair request: the receiver is to compare these slots soon, with every peer that shares
    /// any of them.
    RepairSlots {
        /// The slots, as ranges in ascending order.
        slot_ranges: Vec<SlotRange>,
    },
}

impl RepairMessage {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            RepairMessage::Request { id, work } => {
                out.push(1);
                put_varint(out, *id);
                put_work(out, work);
            }
            RepairMessage::Response { id, process_id, clock, output } => {
                out.push(2);
                put_varint(out, *id);
                put_u64(out, *process_id);
                put_u64(out, clock.0);
                put_output(out, output);
            }
            RepairMessage::Rejected { id, reason } => {
                out.push(3);
                put_varint(out, *id);
                out.push(match reason {
                    RepairRejection::NotReplica => 1,
                    RepairRejection::Overloaded => 2,
                    RepairRejection::Storage => 3,
                });
            }
            RepairMessage::Verified { process_id, clock, slot_ranges } => {
                out.push(4);
                put_u64(out, *process_id);
                put_u64(out, clock.0);
                put_slot_ranges(out, slot_ranges);
            }
            RepairMessage::RequestSession { slot_ranges } => {
                out.push(5);
                put_slot_ranges(out, slot_ranges);
            }
            RepairMessage::RepairSlots { slot_ranges } => {
                out.push(6);
                put_slot_ranges(out, slot_ranges);
            }
        }
    }

    /// Decodes a message that occupies all of `bytes`. The allocated memory is proportional to the length of
    /// `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<RepairMessage, Malformed> {
        let mut reader = Reader::new(bytes);
        let message = read_message(&mut reader)?;
        reader.expect_end()?;
        Ok(message)
    }
}

fn read_message(reader: &mut Reader<'_>) -> Result<RepairMessage, Malformed> {
    Ok(match reader.u8()? {
        1 => RepairMessage::Request { id: reader.varint()?, work: read_work(reader)? },
        2 => RepairMessage::Response {
            id: reader.varint()?,
            process_id: reader.u64()?,
            clock: Hlc(reader.u64()?),
            output: read_output(reader)?,
        },
        3 => RepairMessage::Rejected {
            id: reader.varint()?,
            reason: match reader.u8()? {
                1 => RepairRejection::NotReplica,
                2 => RepairRejection::Overloaded,
                3 => RepairRejection::Storage,
                _ => return Err(Malformed),
            },
        },
        4 => RepairMessage::Verified {
            process_id: reader.u64()?,
            clock: Hlc(reader.u64()?),
            slot_ranges: read_slot_ranges(reader)?,
        },
        5 => RepairMessage::RequestSession { slot_ranges: read_slot_ranges(reader)? },
        6 => RepairMessage::RepairSlots { slot_ranges: read_slot_ranges(reader)? },
        _ => return Err(Malformed),
    })
}

fn put_work(out: &mut Vec<u8>, work: &RepairWork) {
    let mut range_codec = RangeDeltaCodec::default();
    match work {
        RepairWork::Digests(splits) => {
            out.push(1);
            put_count(out, splits.len());
            for split in splits {
                range_codec.put(out, split.range);
                out.push(split.subrange_count);
            }
        }
        RepairWork::Keys(listed_ranges) => {
            out.push(2);
            put_count(out, listed_ranges.len());
            listed_ranges.iter().for_each(|&range| range_codec.put(out, range));
        }
        RepairWork::Fetch(requests) => {
            out.push(3);
            put_count(out, requests.len());
            requests.iter().for_each(|request| put_key_request(out, &mut range_codec, request));
        }
        RepairWork::BucketDigests(key) => {
            out.push(6);
            put_large_key(out, *key);
        }
        RepairWork::Elements(ElementsRequest { key, differing_buckets, from }) => {
            out.push(7);
            put_large_key(out, *key);
            out.extend_from_slice(&differing_buckets.bucket_count.to_le_bytes());
            put_count(out, differing_buckets.differing_indexes.len());
            differing_buckets
                .differing_indexes
                .iter()
                .for_each(|bucket| out.extend_from_slice(&bucket.to_le_bytes()));
            from.put(out);
        }
        RepairWork::Merge(entries) => {
            out.push(4);
            put_key_records(out, entries);
        }
        RepairWork::Mark(marks) => {
            out.push(5);
            put_count(out, marks.len());
            for (slot, clock) in marks {
                out.extend_from_slice(&slot.to_le_bytes());
                put_u64(out, clock.0);
            }
        }
    }
}

fn read_work(reader: &mut Reader<'_>) -> Result<RepairWork, Malformed> {
    let mut range_codec = RangeDeltaCodec::default();
    Ok(match reader.u8()? {
        1 => RepairWork::Digests(reader.list(SPLITS_MAX, |reader| {
            let (range, subrange_count) = (range_codec.read(reader)?, reader.u8()?);
            if (1..=SPLIT_SUBRANGES_MAX).contains(&subrange_count) {
                Ok(Split { range, subrange_count })
            } else {
                Err(Malformed)
            }
        })?),
        2 => RepairWork::Keys(reader.list(LISTED_RANGES_MAX, |reader| range_codec.read(reader))?),
        3 => {
            let mut hashes_left = RECORDS_MAX;
            RepairWork::Fetch(
                reader.list(RECORDS_MAX, |reader| {
                    read_key_request(reader, &mut range_codec, &mut hashes_left)
                })?,
            )
        }
        4 => RepairWork::Merge(reader.list(RECORDS_MAX, read_key_record)?),
        5 => RepairWork::Mark(reader.list(MARKS_MAX, |reader| Ok((reader.u16()?, Hlc(reader.u64()?))))?),
        6 => RepairWork::BucketDigests(read_large_key(reader)?),
        7 => RepairWork::Elements(ElementsRequest {
            key: read_large_key(reader)?,
            differing_buckets: BucketDiff {
                bucket_count: reader.u16()?,
                differing_indexes: reader.list(DIGEST_BUCKETS_MAX, Reader::u16)?,
            },
            from: read_element_id(reader)?,
        }),
        _ => return Err(Malformed),
    })
}

fn put_large_key(out: &mut Vec<u8>, key: LargeKey) {
    RangeDeltaCodec::default().put(out, key.range);
    put_u64(out, key.hash);
}

fn read_large_key(reader: &mut Reader<'_>) -> Result<LargeKey, Malformed> {
    Ok(LargeKey { range: RangeDeltaCodec::default().read(reader)?, hash: reader.u64()? })
}

fn read_element_id(reader: &mut Reader<'_>) -> Result<ElementId, Malformed> {
    ElementId::decode_all(&reader.array::<17>()?).next().ok_or(Malformed)
}

fn put_key_request(out: &mut Vec<u8>, range_codec: &mut RangeDeltaCodec, request: &KeyRequest) {
    range_codec.put(out, request.range);
    put_u64_list(out, &request.hashes);
}

fn put_u64_list(out: &mut Vec<u8>, numbers: &[u64]) {
    put_count(out, numbers.len());
    numbers.iter().for_each(|&number| put_u64(out, number));
}

/// Decodes a `KeyRequest` of at most `hashes_left` hashes, and subtracts the number of decoded hashes from
/// `hashes_left`.
fn read_key_request(
    reader: &mut Reader<'_>,
    range_codec: &mut RangeDeltaCodec,
    hashes_left: &mut usize,
) -> Result<KeyRequest, Malformed> {
    let range = range_codec.read(reader)?;
    let hashes = reader.list(*hashes_left, Reader::u64)?;
    *hashes_left -= hashes.len();
    if hashes.is_sorted_by(|a, b| a < b) { Ok(KeyRequest { range, hashes }) } else { Err(Malformed) }
}

fn put_output(out: &mut Vec<u8>, output: &WorkOutput) {
    match output {
        WorkOutput::Digests(digests) => {
            out.push(1);
            put_count(out, digests.len());
            for digest in digests {
                put_varint(out, digest.keys);
                if digest.keys > 0 {
                    put_u64(out, digest.sum);
                }
            }
        }
        WorkOutput::Keys { lists, next } => {
            out.push(2);
            put_page_end(out, *next);
            put_count(out, lists.len());
            for list in lists {
                put_count(out, list.len());
                for entry in list {
                    put_u64(out, entry.hash);
                    put_u64(out, entry.digest);
                    put_u64(out, entry.newest_version.hlc.0);
                    put_u64(out, entry.newest_version.node);
                    out.push(u8::from(entry.is_large));
                }
            }
        }
        WorkOutput::Records { entries, next } => {
            out.push(3);
            put_page_end(out, *next);
            put_key_records(out, entries);
        }
        WorkOutput::Merged(record_indexes) => {
            out.push(4);
            put_count(out, record_indexes.len());
            record_indexes.iter().for_each(|index| out.extend_from_slice(&index.to_le_bytes()));
        }
        WorkOutput::Marked => out.push(5),
        WorkOutput::Elements { entry, next } => {
            out.push(7);
            put_option(out, *next, |out, next| next.put(out));
            put_key_records(out, entry.as_slice());
        }
        WorkOutput::BucketDigests(BucketDigests(digests)) => {
            out.push(6);
            put_u64_list(out, digests);
        }
    }
}

fn read_output(reader: &mut Reader<'_>) -> Result<WorkOutput, Malformed> {
    Ok(match reader.u8()? {
        1 => WorkOutput::Digests(reader.list(SPLITS_MAX * usize::from(SPLIT_SUBRANGES_MAX), |reader| {
            let keys = reader.varint()?;
            Ok(RangeDigest { sum: if keys > 0 { reader.u64()? } else { 0 }, keys })
        })?),
        2 => {
            let (next, mut keys_left) = (read_page_end(reader)?, KEYS_ACCEPTED_MAX);
            let lists = reader.list(LISTED_RANGES_MAX, |reader| {
                let list = reader.list(keys_left, |reader| {
                    let (hash, digest) = (reader.u64()?, reader.u64()?);
                    let newest_version = Version { hlc: Hlc(reader.u64()?), node: reader.u64()? };
                    let is_large = reader.u8()? != 0;
                    Ok(KeyEntry { hash, digest, newest_version, is_large })
                })?;
                keys_left -= list.len();
                Ok(list)
            })?;
            WorkOutput::Keys { lists, next }
        }
        3 => WorkOutput::Records {
            next: read_page_end(reader)?,
            entries: reader.list(RECORDS_MAX, read_key_record)?,
        },
        4 => WorkOutput::Merged(reader.list(RECORDS_MAX, Reader::u16)?),
        5 => WorkOutput::Marked,
        6 => WorkOutput::BucketDigests(BucketDigests(reader.list(DIGEST_BUCKETS_MAX, Reader::u64)?)),
        7 => WorkOutput::Elements {
            next: reader.option(read_element_id)?,
            entry: reader.list(1, read_key_record)?.pop(),
        },
        _ => return Err(Malformed),
    })
}

/// Encodes or decodes the ranges of one message. The start of each range is written as its distance from the
/// end of the previous range.
#[derive(Default)]
struct RangeDeltaCodec {
    previous_end: u64,
}

impl RangeDeltaCodec {
    fn put(&mut self, out: &mut Vec<u8>, range: PrefixRange) {
        put_varint(out, range.from.wrapping_sub(self.previous_end) % PREFIX_END);
        put_varint(out, range.end - range.from);
        self.previous_end = range.end;
    }

    fn read(&mut self, reader: &mut Reader<'_>) -> Result<PrefixRange, Malformed> {
        let (gap, length) = (reader.varint()?, reader.varint()?);
        if gap >= PREFIX_END || length == 0 || length > PREFIX_END {
            return Err(Malformed);
        }
        let from = (self.previous_end + gap) % PREFIX_END;
        self.previous_end = from + length;
        if self.previous_end > PREFIX_END {
            Err(Malformed)
        } else {
            Ok(PrefixRange { from, end: self.previous_end })
        }
    }
}

fn put_page_end(out: &mut Vec<u8>, page_end: Option<PageEnd>) {
    out.push(u8::from(page_end.is_some()));
    if let Some(page_end) = page_end {
        out.extend_from_slice(&page_end.range_index.to_le_bytes());
        put_varint(out, page_end.prefix);
    }
}

fn read_page_end(reader: &mut Reader<'_>) -> Result<Option<PageEnd>, Malformed> {
    reader.option(|reader| Ok(PageEnd { range_index: reader.u16()?, prefix: reader.varint()? }))
}

fn put_key_records(out: &mut Vec<u8>, entries: &[KeyRecord]) {
    put_count(out, entries.len());
    for entry in entries {
        out.push(entry.db);
        put_bytes(out, &entry.key);
        put_bytes(out, entry.record.encoded());
    }
}

fn read_key_record(reader: &mut Reader<'_>) -> Result<KeyRecord, Malformed> {
    let (db, key) = (reader.u8()?, read_bytes(reader)?.to_vec());
    let record = Record::decode(read_bytes(reader)?).map_err(|_| Malformed)?;
    Ok(KeyRecord { db, key, record })
}

fn put_slot_ranges(out: &mut Vec<u8>, slot_ranges: &[SlotRange]) {
    put_count(out, slot_ranges.len());
    for range in slot_ranges {
        out.extend_from_slice(&range.first.to_le_bytes());
        out.extend_from_slice(&range.last.to_le_bytes());
    }
}

fn read_slot_ranges(reader: &mut Reader<'_>) -> Result<Vec<SlotRange>, Malformed> {
    let mut min_slot: Slot = 0;
    reader.list(SLOT_RANGES_MAX, |reader| {
        let range = SlotRange { first: reader.u16()?, last: reader.u16()? };
        if range.first < min_slot || range.last < range.first || range.last >= gyre_storage::SLOTS {
            return Err(Malformed);
        }
        min_slot = range.last + 1;
        Ok(range)
    })
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn read_bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let length = usize::try_from(reader.varint()?).map_err(|_| Malformed)?;
    reader.bytes(length)
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}
