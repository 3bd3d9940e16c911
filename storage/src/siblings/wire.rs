//! The encoding of version vectors and sibling sets in rows, records, messages and causal contexts.
//!
//! ```text
//! vector   count varint | count × { actor u64 | timestamp u64 }    by ascending actor
//! set      format u8 = 1 | vector
//!          count varint | count × sibling header                    by ascending actor, then timestamp
//!          values
//! header   actor index varint | timestamp offset varint | expiry ms varint (0: none) | value length varint
//! ```
//!
//! In a sibling's header, `actor index` is the position of the sibling's actor in the vector, and
//! `timestamp offset` is that actor's timestamp in the vector minus the sibling's timestamp.
//!
//! A set that has a *swept* sibling, one whose value has expired and was freed, uses format 2. Format 2
//! differs from format 1 only in the field `value length`. That field is 0 for a swept sibling, and is the
//! value's length plus 1 for any other sibling. A swept sibling must have an expiry.
//!
//! Integers are little-endian, and varints are LEB128 in shortest form. The encoding is canonical: each set
//! has exactly one valid encoding.

use crate::varint;
use crate::version::UnixMillis;
use crate::wire::{Malformed, Reader};

use super::{ACTORS_MAX, Dot, ENCODED_SIBLINGS_MAX, NO_CONTEXT_ACTOR, Sibling, SiblingSet, VersionVector};

const FORMAT: u8 = 1;
const FORMAT_SWEPT: u8 = 2;
const VECTOR_ENTRY_BYTES: usize = 16;

impl VersionVector {
    /// Appends the encoded form. Only the first [`ACTORS_MAX`] actors are encoded. If there are more, the
    /// encoded vector covers fewer writes than `self`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let count = self.0.len().min(ACTORS_MAX);
        varint::put(out, count as u64);
        for (actor, timestamp) in self.0.iter().take(count) {
            out.extend_from_slice(&actor.to_le_bytes());
            out.extend_from_slice(&timestamp.to_le_bytes());
        }
    }

    /// Decodes the output of [`VersionVector::encode`] from the front of `bytes`. Also returns the remaining
    /// bytes.
    pub fn decode(bytes: &[u8]) -> Result<(VersionVector, &[u8]), Malformed> {
        let mut reader = Reader::new(bytes);
        let count = read_count(&mut reader, ACTORS_MAX)?;
        let (words, _) = reader.bytes(count * VECTOR_ENTRY_BYTES)?.as_chunks::<8>();
        let (pairs, _) = words.as_chunks::<2>();
        let pairs = pairs
            .iter()
            .map(|[actor, timestamp]| (u64::from_le_bytes(*actor), u64::from_le_bytes(*timestamp)));
        let vector = VersionVector(pairs.collect());
        let is_in_order = vector.0.is_sorted_by(|a, b| a.0 < b.0) && vector.0.iter().all(|entry| entry.1 > 0);
        if is_in_order { Ok((vector, reader.take_remaining())) } else { Err(Malformed) }
    }
}

impl<'a> SiblingSet<'a> {
    /// Appends the encoded form. The set must have at most [`ACTORS_MAX`] actors and [`ENCODED_SIBLINGS_MAX`]
    /// siblings.
    pub fn encode(&self, out: &mut Vec<u8>) {
        debug_assert!(self.version_vector.len() <= ACTORS_MAX, "the writer must limit the number of actors");
        debug_assert!(
            self.siblings.len() <= ENCODED_SIBLINGS_MAX,
            "the writer must limit the number of siblings"
        );
        let has_swept_sibling = self.swept_count() > 0;
        out.push(if has_swept_sibling { FORMAT_SWEPT } else { FORMAT });
        self.version_vector.encode(out);
        varint::put(out, self.siblings.len() as u64);
        for sibling in &self.siblings {
            let Dot { timestamp, actor } = sibling.dot;
            let actor_index = self.version_vector.0.partition_point(|entry| entry.0 < actor);
            varint::put(out, actor_index as u64);
            varint::put(out, self.version_vector.last_timestamp_of(actor).saturating_sub(timestamp));
            varint::put(out, sibling.expiry.map_or(0, |at| at.0));
            let length = sibling.value.len() as u64;
            varint::put(out, if has_swept_sibling && !sibling.is_swept { length + 1 } else { length });
        }
        self.siblings.iter().for_each(|sibling| out.extend_from_slice(sibling.value));
    }

    /// Decodes the output of [`SiblingSet::encode`]. Trailing bytes are an error. Allocations are bounded by
    /// the input length.
    pub fn decode(bytes: &'a [u8]) -> Result<SiblingSet<'a>, Malformed> {
        let (&format, rest) = bytes.split_first().ok_or(Malformed)?;
        if format != FORMAT && format != FORMAT_SWEPT {
            return Err(Malformed);
        }
        let may_be_swept = format == FORMAT_SWEPT;
        let (version_vector, rest) = VersionVector::decode(rest)?;
        let mut reader = Reader::new(rest);
        let count = read_count(&mut reader, ENCODED_SIBLINGS_MAX)?;
        // Each sibling header takes at least four bytes.
        let mut headers = Vec::with_capacity(count.min(rest.len() / 4));
        for _ in 0..count {
            headers.push(read_header(&mut reader, &version_vector, may_be_swept)?);
        }
        let mut siblings = Vec::with_capacity(headers.len());
        for (sibling, length) in headers {
            siblings.push(Sibling { value: reader.bytes(length)?, ..sibling });
        }
        let is_in_order = siblings.is_sorted_by(|a, b| super::sort_key(a.dot) < super::sort_key(b.dot));
        let set = SiblingSet { version_vector, siblings };
        let matches_format = (set.swept_count() > 0) == may_be_swept;
        if reader.is_empty() && is_in_order && matches_format { Ok(set) } else { Err(Malformed) }
    }
}

/// Parses a sibling header. Returns the sibling without its value, and the value's length.
fn read_header<'a>(
    reader: &mut Reader<'a>,
    version_vector: &VersionVector,
    may_be_swept: bool,
) -> Result<(Sibling<'a>, usize), Malformed> {
    let (actor_index, timestamp_offset) = (reader.varint()?, reader.varint()?);
    let (expiry, length) = (reader.varint()?, reader.varint()?);
    let actor_index = usize::try_from(actor_index).map_err(|_| Malformed)?;
    let &(actor, last_timestamp) =
        version_vector.0.get(actor_index).filter(|entry| entry.0 != NO_CONTEXT_ACTOR).ok_or(Malformed)?;
    let timestamp =
        last_timestamp.checked_sub(timestamp_offset).filter(|&timestamp| timestamp > 0).ok_or(Malformed)?;
    let expiry = (expiry > 0).then_some(UnixMillis(expiry));
    let is_swept = may_be_swept && length == 0;
    if is_swept && expiry.is_none() {
        return Err(Malformed);
    }
    let length = if may_be_swept { length.saturating_sub(1) } else { length };
    let length = usize::try_from(length).map_err(|_| Malformed)?;
    Ok((Sibling { dot: Dot { timestamp, actor }, expiry, value: &[], is_swept }, length))
}

fn read_count(reader: &mut Reader<'_>, limit: usize) -> Result<usize, Malformed> {
    usize::try_from(reader.varint()?).ok().filter(|&count| count <= limit).ok_or(Malformed)
}
