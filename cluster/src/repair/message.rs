//! Anti-entropy messages and their wire format.
//!
//! ```text
//! request   1 | id varint | work
//!   work      1 digests         count u16 × { range | parts u8 }
//!             2 keys            count u16 × range
//!             3 fetch           count u16 × want
//!             4 merge           count u16 × entry
//!             5 mark            count u16 × { slot u16 | clock u64 }
//!             6 bucket digests  range | hash u64
//!             7 elements        range | hash u64 | buckets u16 | count u16 × bucket u16 | element
//! reply     2 | id varint | process id u64 | clock u64 | result
//!   result    1 digests         count u16 × { keys varint | sum u64, if there are keys }
//!             2 keys            cursor | count u16 × { count u16 × { hash u64 | digest u64 | version | is large u8 } }
//!             3 records         cursor | count u16 × entry
//!             4 merged          count u16 × u16
//!             5 marked
//!             6 bucket digests  count u16 × sum u64
//!             7 elements        (0 ∣ 1 | element) | count u16 × entry, one at most
//! rejected  3 | id varint | reason u8
//! verified  4 | process id u64 | clock u64 | count u16 × { first slot u16 | last slot u16 }
//! wanted    5 | count u16 × { first slot u16 | last slot u16 }
//! compare   6 | count u16 × { first slot u16 | last slot u16 }
//! ```
//!
//! - A range is two varints: the gap from the end of the previous range in the message (modulo 2^32; from 0
//!   for the first), and the length.
//! - A want is `range | count u16 × hash u64`.
//! - An element is an element ID: `kind u8 | u128 BE`.
//! - A cursor is `0`, or `1 | index u16 | prefix varint`.
//! - An entry is the database, then the key and the record, each as a varint length followed by the bytes.
//!
//! Varints are LEB128, and fixed-width integers are little-endian.

use gyre_storage::tree::{PrefixRange, RangeSum};
use gyre_storage::{Hlc, OUTLINE_MAX, Outline, PREFIX_END, Place, Record, Slot, SlotRun, Unlike, Version};

use super::work::{
    Answer, Entry, KEYS_BELIEVED_MAX, KeyEntry, LISTS_MAX, LargeKey, MARKS_MAX, PARTS_MAX, PageEnd,
    RECORDS_MAX, SPLITS_MAX, Split, Want, WantElements, Work,
};
use crate::wire::{Malformed, Reader, put_count, put_option, put_varint};

/// Maximum number of slot runs in a message. Adjacent slots merge into one run, so 16,384 slots form at most
/// half as many.
const RUNS_MAX: usize = 8_192;

/// Why a peer rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// In the peer's ring, either the peer or the requester is not a replica of a requested slot.
    #[error("in its ring, the two nodes are not both replicas of the slot")]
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
    /// Requests one step. The reply is [`RepairMessage::Answer`] or [`RepairMessage::Refused`].
    Request {
        /// Request id, chosen by the requester and echoed in the reply.
        id: u64,
        work: Work,
    },
    /// The result of a step.
    Answer {
        id: u64,
        /// The id of the replying process. It changes on every restart, in which the node may have lost rows.
        session: u64,
        /// The peer's hybrid logical clock at the start of the step.
        clock: Hlc,
        answer: Answer,
    },
    /// The step was rejected or failed.
    Refused { id: u64, reason: Refusal },
    /// These slots have been synchronized: both sides now hold everything that either held at `clock`, by
    /// both of their clocks.
    Verified {
        /// The id of the receiver's process that took part.
        session: u64,
        /// When the comparison started.
        clock: Hlc,
        /// The slots, in ascending order.
        runs: Vec<SlotRun>,
    },
    /// Asks the pair's initiator to start a session over these slots soon.
    Wanted {
        /// The slots, in ascending order.
        runs: Vec<SlotRun>,
    },
    /// An operator's repair request: the receiver is to compare these slots soon, with every peer that shares
    /// any of them.
    Compare {
        /// The slots, in ascending order.
        runs: Vec<SlotRun>,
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
            RepairMessage::Answer { id, session, clock, answer } => {
                out.push(2);
                put_varint(out, *id);
                put_u64(out, *session);
                put_u64(out, clock.0);
                put_answer(out, answer);
            }
            RepairMessage::Refused { id, reason } => {
                out.push(3);
                put_varint(out, *id);
                out.push(match reason {
                    Refusal::NotReplica => 1,
                    Refusal::Overloaded => 2,
                    Refusal::Storage => 3,
                });
            }
            RepairMessage::Verified { session, clock, runs } => {
                out.push(4);
                put_u64(out, *session);
                put_u64(out, clock.0);
                put_runs(out, runs);
            }
            RepairMessage::Wanted { runs } => {
                out.push(5);
                put_runs(out, runs);
            }
            RepairMessage::Compare { runs } => {
                out.push(6);
                put_runs(out, runs);
            }
        }
    }

    /// Decodes a message that spans all of `bytes`. Allocation is proportional to the input length.
    pub fn decode(bytes: &[u8]) -> Result<RepairMessage, Malformed> {
        let mut reader = Reader::new(bytes);
        let message = take_message(&mut reader)?;
        reader.end()?;
        Ok(message)
    }
}

fn take_message(reader: &mut Reader<'_>) -> Result<RepairMessage, Malformed> {
    Ok(match reader.u8()? {
        1 => RepairMessage::Request { id: reader.varint()?, work: take_work(reader)? },
        2 => RepairMessage::Answer {
            id: reader.varint()?,
            session: reader.u64()?,
            clock: Hlc(reader.u64()?),
            answer: take_answer(reader)?,
        },
        3 => RepairMessage::Refused {
            id: reader.varint()?,
            reason: match reader.u8()? {
                1 => Refusal::NotReplica,
                2 => Refusal::Overloaded,
                3 => Refusal::Storage,
                _ => return Err(Malformed),
            },
        },
        4 => RepairMessage::Verified {
            session: reader.u64()?,
            clock: Hlc(reader.u64()?),
            runs: take_runs(reader)?,
        },
        5 => RepairMessage::Wanted { runs: take_runs(reader)? },
        6 => RepairMessage::Compare { runs: take_runs(reader)? },
        _ => return Err(Malformed),
    })
}

fn put_work(out: &mut Vec<u8>, work: &Work) {
    let mut ranges = Ranges::default();
    match work {
        Work::Sums(splits) => {
            out.push(1);
            put_count(out, splits.len());
            for split in splits {
                ranges.put(out, split.range);
                out.push(split.parts);
            }
        }
        Work::Keys(wanted) => {
            out.push(2);
            put_count(out, wanted.len());
            wanted.iter().for_each(|&range| ranges.put(out, range));
        }
        Work::Fetch(wants) => {
            out.push(3);
            put_count(out, wants.len());
            wants.iter().for_each(|want| put_want(out, &mut ranges, want));
        }
        Work::Outline(key) => {
            out.push(6);
            put_large(out, *key);
        }
        Work::Elements(WantElements { key, unlike, from }) => {
            out.push(7);
            put_large(out, *key);
            out.extend_from_slice(&unlike.buckets.to_le_bytes());
            put_count(out, unlike.differing.len());
            unlike.differing.iter().for_each(|bucket| out.extend_from_slice(&bucket.to_le_bytes()));
            from.put(out);
        }
        Work::Merge(entries) => {
            out.push(4);
            put_entries(out, entries);
        }
        Work::Mark(marks) => {
            out.push(5);
            put_count(out, marks.len());
            for (slot, clock) in marks {
                out.extend_from_slice(&slot.to_le_bytes());
                put_u64(out, clock.0);
            }
        }
    }
}

fn take_work(reader: &mut Reader<'_>) -> Result<Work, Malformed> {
    let mut ranges = Ranges::default();
    Ok(match reader.u8()? {
        1 => Work::Sums(reader.list(SPLITS_MAX, |reader| {
            let (range, parts) = (ranges.take(reader)?, reader.u8()?);
            if (1..=PARTS_MAX).contains(&parts) { Ok(Split { range, parts }) } else { Err(Malformed) }
        })?),
        2 => Work::Keys(reader.list(LISTS_MAX, |reader| ranges.take(reader))?),
        3 => {
            let mut left = RECORDS_MAX;
            Work::Fetch(reader.list(RECORDS_MAX, |reader| take_want(reader, &mut ranges, &mut left))?)
        }
        4 => Work::Merge(reader.list(RECORDS_MAX, take_entry)?),
        5 => Work::Mark(reader.list(MARKS_MAX, |reader| Ok((reader.u16()?, Hlc(reader.u64()?))))?),
        6 => Work::Outline(take_large(reader)?),
        7 => Work::Elements(WantElements {
            key: take_large(reader)?,
            unlike: Unlike { buckets: reader.u16()?, differing: reader.list(OUTLINE_MAX, Reader::u16)? },
            from: take_element(reader)?,
        }),
        _ => return Err(Malformed),
    })
}

fn put_large(out: &mut Vec<u8>, key: LargeKey) {
    Ranges::default().put(out, key.range);
    put_u64(out, key.hash);
}

fn take_large(reader: &mut Reader<'_>) -> Result<LargeKey, Malformed> {
    Ok(LargeKey { range: Ranges::default().take(reader)?, hash: reader.u64()? })
}

fn take_element(reader: &mut Reader<'_>) -> Result<Place, Malformed> {
    Place::all_of(&reader.array::<17>()?).next().ok_or(Malformed)
}

fn put_want(out: &mut Vec<u8>, ranges: &mut Ranges, want: &Want) {
    ranges.put(out, want.range);
    put_numbers(out, &want.hashes);
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    put_count(out, numbers.len());
    numbers.iter().for_each(|&number| put_u64(out, number));
}

/// Decodes a `Want` of at most `left` hashes, and subtracts their number from `left`.
fn take_want(reader: &mut Reader<'_>, ranges: &mut Ranges, left: &mut usize) -> Result<Want, Malformed> {
    let range = ranges.take(reader)?;
    let hashes = reader.list(*left, Reader::u64)?;
    *left -= hashes.len();
    if hashes.is_sorted_by(|a, b| a < b) { Ok(Want { range, hashes }) } else { Err(Malformed) }
}

fn put_answer(out: &mut Vec<u8>, answer: &Answer) {
    match answer {
        Answer::Sums(sums) => {
            out.push(1);
            put_count(out, sums.len());
            for sum in sums {
                put_varint(out, sum.keys);
                if sum.keys > 0 {
                    put_u64(out, sum.sum);
                }
            }
        }
        Answer::Keys { lists, next } => {
            out.push(2);
            put_place(out, *next);
            put_count(out, lists.len());
            for list in lists {
                put_count(out, list.len());
                for entry in list {
                    put_u64(out, entry.hash);
                    put_u64(out, entry.digest);
                    put_u64(out, entry.newest.hlc.0);
                    put_u64(out, entry.newest.node);
                    out.push(u8::from(entry.is_large));
                }
            }
        }
        Answer::Records { entries, next } => {
            out.push(3);
            put_place(out, *next);
            put_entries(out, entries);
        }
        Answer::Merged(surplus) => {
            out.push(4);
            put_count(out, surplus.len());
            surplus.iter().for_each(|index| out.extend_from_slice(&index.to_le_bytes()));
        }
        Answer::Marked => out.push(5),
        Answer::Elements { entry, next } => {
            out.push(7);
            put_option(out, *next, |out, next| next.put(out));
            put_entries(out, entry.as_slice());
        }
        Answer::Outline(Outline(sums)) => {
            out.push(6);
            put_numbers(out, sums);
        }
    }
}

fn take_answer(reader: &mut Reader<'_>) -> Result<Answer, Malformed> {
    Ok(match reader.u8()? {
        1 => Answer::Sums(reader.list(SPLITS_MAX * usize::from(PARTS_MAX), |reader| {
            let keys = reader.varint()?;
            Ok(RangeSum { sum: if keys > 0 { reader.u64()? } else { 0 }, keys })
        })?),
        2 => {
            let (next, mut left) = (take_place(reader)?, KEYS_BELIEVED_MAX);
            let lists = reader.list(LISTS_MAX, |reader| {
                let list = reader.list(left, |reader| {
                    let (hash, digest) = (reader.u64()?, reader.u64()?);
                    let newest = Version { hlc: Hlc(reader.u64()?), node: reader.u64()? };
                    let is_large = reader.u8()? != 0;
                    Ok(KeyEntry { hash, digest, newest, is_large })
                })?;
                left -= list.len();
                Ok(list)
            })?;
            Answer::Keys { lists, next }
        }
        3 => Answer::Records { next: take_place(reader)?, entries: reader.list(RECORDS_MAX, take_entry)? },
        4 => Answer::Merged(reader.list(RECORDS_MAX, Reader::u16)?),
        5 => Answer::Marked,
        6 => Answer::Outline(Outline(reader.list(OUTLINE_MAX, Reader::u64)?)),
        7 => {
            Answer::Elements { next: reader.option(take_element)?, entry: reader.list(1, take_entry)?.pop() }
        }
        _ => return Err(Malformed),
    })
}

/// Delta coder for the ranges of one message: each is relative to the previous one.
#[derive(Default)]
struct Ranges {
    end: u64,
}

impl Ranges {
    fn put(&mut self, out: &mut Vec<u8>, range: PrefixRange) {
        put_varint(out, range.from.wrapping_sub(self.end) % PREFIX_END);
        put_varint(out, range.end - range.from);
        self.end = range.end;
    }

    fn take(&mut self, reader: &mut Reader<'_>) -> Result<PrefixRange, Malformed> {
        let (gap, length) = (reader.varint()?, reader.varint()?);
        if gap >= PREFIX_END || length == 0 || length > PREFIX_END {
            return Err(Malformed);
        }
        let from = (self.end + gap) % PREFIX_END;
        self.end = from + length;
        if self.end > PREFIX_END { Err(Malformed) } else { Ok(PrefixRange { from, end: self.end }) }
    }
}

fn put_place(out: &mut Vec<u8>, place: Option<PageEnd>) {
    out.push(u8::from(place.is_some()));
    if let Some(place) = place {
        out.extend_from_slice(&place.index.to_le_bytes());
        put_varint(out, place.prefix);
    }
}

fn take_place(reader: &mut Reader<'_>) -> Result<Option<PageEnd>, Malformed> {
    reader.option(|reader| Ok(PageEnd { index: reader.u16()?, prefix: reader.varint()? }))
}

fn put_entries(out: &mut Vec<u8>, entries: &[Entry]) {
    put_count(out, entries.len());
    for entry in entries {
        out.push(entry.db);
        put_bytes(out, &entry.key);
        put_bytes(out, entry.record.encoded());
    }
}

fn take_entry(reader: &mut Reader<'_>) -> Result<Entry, Malformed> {
    let (db, key) = (reader.u8()?, take_bytes(reader)?.to_vec());
    let record = Record::decode(take_bytes(reader)?).map_err(|_| Malformed)?;
    Ok(Entry { db, key, record })
}

fn put_runs(out: &mut Vec<u8>, runs: &[SlotRun]) {
    put_count(out, runs.len());
    for run in runs {
        out.extend_from_slice(&run.first.to_le_bytes());
        out.extend_from_slice(&run.last.to_le_bytes());
    }
}

fn take_runs(reader: &mut Reader<'_>) -> Result<Vec<SlotRun>, Malformed> {
    let mut least: Slot = 0;
    reader.list(RUNS_MAX, |reader| {
        let run = SlotRun { first: reader.u16()?, last: reader.u16()? };
        if run.first < least || run.last < run.first || run.last >= gyre_storage::SLOTS {
            return Err(Malformed);
        }
        least = run.last + 1;
        Ok(run)
    })
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn take_bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let length = usize::try_from(reader.varint()?).map_err(|_| Malformed)?;
    reader.bytes(length)
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}
