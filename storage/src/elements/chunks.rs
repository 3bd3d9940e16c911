//! Long strings that are changed in place.
//!
//! Their bytes stand in *chunks*, each an element, so that a change writes the chunks that it touches. The first change of a long string puts
//! all of it in chunks, and [says so](Place::REWRITTEN): its register's value is not looked at any more. What that only copies has the next version
//! after the register's: so the first changes of two sides of a partition both stay. (If another string was written meanwhile, chunks that are newer
//! lie over it.)

use std::borrow::Cow;
use std::ops::Range;

use super::{Elements, Kind, Place};
use crate::hyperloglog::HyperLogLog;
use crate::version::Version;

/// So many bytes are written to change one: an entry of the store should not be much smaller. Half of that is written to append one.
pub const CHUNK_BYTES: usize = 4 << 10;
/// No string has more: 4 GiB, which no message could bring.
const CHUNKS_MAX: u128 = 1 << 20;

impl Place {
    /// What says that the register's value is not that of the key any more: all of it stands in chunks, or it has expired, and
    /// with it what was counted on it.
    pub const REWRITTEN: Place = Place { kind: Kind::Chunk, at: u128::MAX };

    /// Whether what is there makes a string, and no collection: a part of it, or what was added to it.
    pub(crate) fn is_of_string(self) -> bool {
        matches!(self.kind, Kind::Chunk | Kind::Sketch)
    }

    /// Whether it is that of a chunk further on than any string is long. A reader would make room for all before it.
    pub(super) fn is_beyond_strings(self) -> bool {
        self.kind == Kind::Chunk && self.at >= CHUNKS_MAX && self != Place::REWRITTEN
    }

    /// The place of the chunk that begins at byte `index` × [`CHUNK_BYTES`] of its string.
    pub fn chunk(index: usize) -> Place {
        Place { kind: Kind::Chunk, at: index as u128 }
    }
}

impl Elements {
    /// Whether the register's value counts no more.
    pub(crate) fn is_rewritten(&self) -> bool {
        self.rewritten_at().is_some()
    }

    /// Since when that is so.
    pub(crate) fn rewritten_at(&self) -> Option<Version> {
        self.get(Place::REWRITTEN).map(|mark| mark.version)
    }

    fn has_chunks(&self) -> bool {
        self.len(Kind::Chunk) > usize::from(self.is_rewritten())
    }

    /// Whether they make a string, or a part of one.
    pub fn has_string(&self) -> bool {
        self.has_chunks()
            || [Kind::Chunk, Kind::Sketch].into_iter().any(|kind| self.has_others(kind))
            || self.len(Kind::Sketch) > 0
    }

    /// The string that they make with the register's `value`, if there is one.
    pub(crate) fn string(&self, value: Option<&[u8]>) -> Option<Vec<u8>> {
        let value = value.filter(|_| !self.is_rewritten());
        if self.has_chunks() {
            return Some(Text::of(value.unwrap_or_default(), self).get(0..usize::MAX).into_owned());
        }
        HyperLogLog::shown(value, self)
    }
}

/// A string, of which parts may stand in chunks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Text<'a> {
    value: &'a [u8],
    chunks: Option<&'a Elements>,
    length: usize,
}

impl<'a> From<&'a [u8]> for Text<'a> {
    fn from(value: &'a [u8]) -> Text<'a> {
        Text { value, chunks: None, length: value.len() }
    }
}

impl<'a> Text<'a> {
    /// What the register's `value` is with the chunks that there are among `elements`.
    pub(crate) fn of(value: &'a [u8], elements: &'a Elements) -> Text<'a> {
        let value = if elements.is_rewritten() { &[] } else { value };
        let behind = elements.rank_of(Place::REWRITTEN);
        let last = behind.checked_sub(1).and_then(|rank| elements.nth(Kind::Chunk, rank));
        let Some(last) = last else { return Text::from(value) };
        let end = start_of(last.place) + last.value().len();
        Text { value, chunks: Some(elements), length: end.max(value.len()) }
    }

    /// How many bytes it has.
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Whether all of it stands in chunks.
    pub fn is_in_chunks(&self) -> bool {
        self.chunks.is_some_and(Elements::is_rewritten)
    }

    /// The bytes of `range`, as far as there are any. Takes time by the length of that.
    pub fn get(&self, range: Range<usize>) -> Cow<'a, [u8]> {
        let (start, end) = (range.start.min(self.length), range.end.min(self.length));
        let Some(elements) = self.chunks else {
            return Cow::Borrowed(self.value.get(start..end).unwrap_or_default());
        };
        let mut bytes = vec![0; end.saturating_sub(start)];
        put(&mut bytes, start, 0, self.value);
        let first = elements.rank_of(Place::chunk(start / CHUNK_BYTES));
        let chunks = elements
            .iter(Kind::Chunk, first)
            .take_while(|chunk| chunk.place < Place::chunk(end.div_ceil(CHUNK_BYTES)));
        chunks.for_each(|chunk| put(&mut bytes, start, start_of(chunk.place), chunk.value()));
        Cow::Owned(bytes)
    }
}

/// Where the chunk at `place` begins in its string.
fn start_of(place: Place) -> usize {
    usize::try_from(place.at).unwrap_or(usize::MAX).saturating_mul(CHUNK_BYTES)
}

/// Puts what is `from` on in a string over those of its bytes that `bytes`, which is `start` on, has.
fn put(bytes: &mut [u8], start: usize, from: usize, new: &[u8]) {
    let to = bytes.get_mut(from.saturating_sub(start)..).unwrap_or_default();
    let new = new.get(start.saturating_sub(from)..).unwrap_or_default();
    to.iter_mut().zip(new).for_each(|(to, byte)| *to = *byte);
}
