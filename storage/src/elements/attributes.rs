//! The attributes of a hash field, which precede the name and the value in its content:
//!
//! ```text
//! attributes = 0x80 0x00 | (position << 2 | flags) u16 | [created at u64] | [expiry u64]
//! ```
//!
//! The marker is an overlong varint, so no content without attributes starts with it.

use crate::version::{Hlc, UnixMillis};

const MARKER: [u8; 2] = [0x80, 0];
/// Like [`MARKER`], for the state of a counter, which precedes the attributes.
pub(super) const COUNTER_MARKER: [u8; 2] = [0x81, 0];
const HAS_CREATION_TIME: u16 = 1;
const HAS_EXPIRY: u16 = 2;
const POSITION_SHIFT: u32 = 2;

/// A hash field's expiry, and its place in the insertion order. The default takes no space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FieldAttributes {
    /// The timestamp of the write that added the field; `None` if that is the field's current version.
    pub created_at: Option<Hlc>,
    /// Orders the fields that one write has added. Only the lower 14 bits are stored.
    pub position: u16,
    pub expiry: Option<UnixMillis>,
}

impl FieldAttributes {
    pub(super) const ENCODED_BYTES_MAX: usize = 20;

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        if self != FieldAttributes::default() {
            let flags =
                self.created_at.map_or(0, |_| HAS_CREATION_TIME) | self.expiry.map_or(0, |_| HAS_EXPIRY);
            out.extend(MARKER);
            out.extend((self.position << POSITION_SHIFT | flags).to_le_bytes());
            self.created_at.inspect(|at| out.extend(at.0.to_le_bytes()));
            self.expiry.inspect(|at| out.extend(at.0.to_le_bytes()));
        }
    }

    /// The attributes in an element's `content`; `None` if it is malformed.
    #[inline]
    pub(super) fn decode(content: &[u8]) -> Option<FieldAttributes> {
        let (header, mut times, _) = split_attributes(content)?;
        let mut time_if =
            |flag| (header & flag != 0).then(|| times.split_off_first().copied())?.map(u64::from_le_bytes);
        let created_at = time_if(HAS_CREATION_TIME).map(Hlc);
        Some(FieldAttributes {
            created_at,
            position: header >> POSITION_SHIFT,
            expiry: time_if(HAS_EXPIRY).map(UnixMillis),
        })
    }

    /// The expiry time in an element's `content`.
    #[inline]
    pub(crate) fn expiry_in(content: &[u8]) -> Option<UnixMillis> {
        let (_, times, _) = split_attributes(content).filter(|(header, ..)| header & HAS_EXPIRY != 0)?;
        times.last().map(|time| UnixMillis(u64::from_le_bytes(*time)))
    }
}

/// The header of the attributes, their times, and the name and value.
type SplitContent<'a> = (u16, &'a [[u8; 8]], &'a [u8]);

/// Splits `content` without decoding the attributes, which most callers skip. Returns `None` if it is malformed.
#[inline]
pub(super) fn split_attributes(content: &[u8]) -> Option<SplitContent<'_>> {
    let content = split_counter(content).map_or(content, |(_, rest)| rest);
    let Some(rest) = content.strip_prefix(&MARKER) else { return Some((0, &[], content)) };
    let (header, rest) =
        rest.split_first_chunk().map(|(header, rest)| (u16::from_le_bytes(*header), rest))?;
    let time_count = usize::from(header & HAS_CREATION_TIME != 0) + usize::from(header & HAS_EXPIRY != 0);
    let (times, rest) = rest.split_at_checked(time_count * size_of::<u64>())?;
    Some((header, times.as_chunks().0, rest))
}

/// Splits `content` into the state of its counter and the rest, if it has one.
#[inline]
pub(super) fn split_counter(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = crate::varint::take(content.strip_prefix(&COUNTER_MARKER)?)?;
    rest.split_at_checked(usize::try_from(length).ok()?)
}
