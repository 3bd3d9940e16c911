//! Replies that list a range of a collection's elements, such as those of `HGETALL` and `ZRANGE`, or that return a
//! range of a string that is stored in chunks.
//!
//! The range of a paged collection can be larger than memory. Such a *long reply* is produced in pieces, from a
//! snapshot, as fast as the client reads it.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::iter::Take;
use std::ops::Range;

use gyre_protocol::{Reply, Resp, Writer};
use gyre_storage::{Element, ElementScan, Record, UnixMillis};
use itertools::Itertools;

/// The approximate maximum size of a piece, in bytes. A reply that takes more memory than this is long.
pub const PIECE_BYTES: usize = 256 << 10;

/// See [`LongReply::write_piece`].
type WritePiece = dyn FnMut(&mut Vec<u8>, Resp, usize) -> bool + Send;

/// A reply that is encoded in pieces.
pub struct LongReply(Box<WritePiece>);

impl LongReply {
    pub(crate) fn new(
        write_piece: impl FnMut(&mut Vec<u8>, Resp, usize) -> bool + Send + 'static,
    ) -> LongReply {
        LongReply(Box::new(write_piece))
    }

    /// The reply `reply`, in which `take` replaces each [`Reply::Deferred`] by the reply that its cursor identifies.
    pub fn assemble(reply: Reply, take: &impl Fn(u64) -> LongReply) -> LongReply {
        let assemble = |item| LongReply::assemble(item, take);
        match reply {
            Reply::Deferred { cursor, .. } => take(cursor),
            _ if !has_deferred_part(&reply) => reply.into(),
            Reply::Array(items) => {
                LongReply::sequence(items.into_iter().map(assemble).collect(), |writer, len| {
                    writer.array(len);
                })
            }
            Reply::ByKey(pairs) => {
                let pair = |(key, value)| {
                    LongReply::sequence([key, value].map(assemble).into(), |writer, len| {
                        if writer.resp() == Resp::Two {
                            writer.array(len);
                        }
                    })
                };
                LongReply::sequence(pairs.into_iter().map(pair).collect(), |writer, len| {
                    if writer.resp() == Resp::Two { writer.array(len) } else { writer.map(len) }
                })
            }
            _ => unreachable!("no other reply has deferred parts"),
        }
    }

    /// `items`, preceded by the header that `write_header` derives from their number.
    fn sequence(mut items: VecDeque<LongReply>, write_header: fn(&mut Writer<'_>, usize)) -> LongReply {
        let mut unwritten_len = Some(items.len());
        LongReply::new(move |out, resp, bytes_max| {
            unwritten_len.take().into_iter().for_each(|len| write_header(&mut Writer::new(out, resp), len));
            while out.len() < bytes_max
                && items.pop_front_if(|item| item.write_piece(out, resp, bytes_max)).is_some()
            {}
            items.is_empty()
        })
    }

    /// Appends the next piece, which may be empty, to `out`. The piece ends with the element that fills `out` to
    /// `bytes_max`. Returns whether it was the last one. May block, and must be called within
    /// [`gyre_storage::with_page_reads`].
    pub fn write_piece(&mut self, out: &mut Vec<u8>, resp: Resp, bytes_max: usize) -> bool {
        self.0(out, resp, bytes_max)
    }
}

/// Whether an item of `reply` is a [`Reply::Deferred`], so that the reply must be [assembled](LongReply::assemble).
pub fn has_deferred_part(reply: &Reply) -> bool {
    let is_deferred = |item: &Reply| matches!(item, Reply::Deferred { .. });
    match reply {
        Reply::Array(items) => items.iter().any(is_deferred),
        Reply::ByKey(pairs) => pairs.iter().any(|(_, value)| is_deferred(value)),
        _ => false,
    }
}

impl From<Reply> for LongReply {
    fn from(reply: Reply) -> LongReply {
        LongReply::new(move |out, resp, _| {
            reply.write(&mut Writer::new(out, resp));
            true
        })
    }
}

impl From<RangeReply> for LongReply {
    fn from(reply: RangeReply) -> LongReply {
        let convert = |items: Vec<RangeReply>| items.into_iter().map(LongReply::from).collect();
        match reply.0 {
            Shape::Range(range) => {
                let mut rest = Some(range);
                LongReply::new(move |out, resp, bytes_max| {
                    rest = rest.take().and_then(|rest| rest.write_piece(out, resp, bytes_max));
                    rest.is_none()
                })
            }
            Shape::String(mut string) => {
                let mut unwritten_len = Some(string.range.len());
                LongReply::new(move |out, _, bytes_max| {
                    out.extend(
                        unwritten_len.take().into_iter().flat_map(|len| format!("${len}\r\n").into_bytes()),
                    );
                    out.extend(string.take_prefix(bytes_max));
                    if string.range.is_empty() {
                        out.extend(b"\r\n");
                    }
                    string.range.is_empty()
                })
            }
            Shape::Whole(reply) => reply.into(),
            Shape::Array(items) => LongReply::sequence(convert(items), |writer, len| writer.array(len)),
            Shape::Map(items) => LongReply::sequence(convert(items), |writer, len| writer.map(len / 2)),
        }
    }
}

/// The reply of a command on a collection.
#[derive(Debug)]
pub enum QueryReply {
    Whole(Reply),
    /// The reply has yet to be produced, because it may not fit in memory.
    Long(Box<RangeReply>),
}

impl QueryReply {
    /// The whole reply. May read pages.
    pub fn into_reply(self) -> Reply {
        match self {
            QueryReply::Whole(reply) => reply,
            QueryReply::Long(reply) => reply.into_reply(),
        }
    }

    /// Builds `reply`, unless it is long and its source [is streamed](crate::value::is_streamed).
    pub(crate) fn of(reply: RangeReply, is_streamed: bool) -> QueryReply {
        if is_streamed && reply.is_long() {
            QueryReply::Long(Box::new(reply))
        } else {
            QueryReply::Whole(reply.into_reply())
        }
    }
}

/// The type of a reply, and the function that converts an element to one of its items.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RangeFormat {
    Array(fn(&Element) -> Reply),
    Set(fn(&Element) -> Reply),
    /// The function computes the value for the element's name.
    Map(fn(&Element) -> Reply),
    /// Like `Map`, for a [`Reply::Pairs`].
    Pairs(fn(&Element) -> Reply),
}

impl RangeFormat {
    /// The reply that lists `elements`.
    pub(crate) fn reply<E: Borrow<Element>>(self, elements: impl Iterator<Item = E>) -> Reply {
        let pair = |value: fn(&Element) -> Reply| {
            move |element: E| (Reply::bulk(element.borrow().name()), value(element.borrow()))
        };
        match self {
            RangeFormat::Array(item) => {
                Reply::Array(elements.map(|element| item(element.borrow())).collect())
            }
            RangeFormat::Set(item) => Reply::Set(elements.map(|element| item(element.borrow())).collect()),
            RangeFormat::Map(value) => Reply::Map(elements.map(pair(value)).collect()),
            RangeFormat::Pairs(value) => Reply::Pairs(elements.map(pair(value)).collect()),
        }
    }
}

/// A reply whose elements have yet to be read. Its methods may read pages, so they must be called within
/// [`gyre_storage::with_page_reads`].
#[derive(Clone, Debug)]
pub struct RangeReply(Shape);

#[derive(Clone, Debug)]
enum Shape {
    Range(ElementRange),
    String(StringRange),
    Whole(Reply),
    Array(Vec<RangeReply>),
    /// Keys alternate with their values.
    Map(Vec<RangeReply>),
}

#[derive(Clone, Debug)]
struct ElementRange {
    elements: Take<ElementScan>,
    format: RangeFormat,
    is_header_written: bool,
}

/// A range of the bytes of a string in a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct StringRange {
    /// [`Record::text`] must return the string at `now`.
    pub(crate) record: Record,
    pub(crate) now: UnixMillis,
    pub(crate) range: Range<usize>,
}

impl StringRange {
    /// Removes and returns the first `len` bytes, or all if there are fewer. May read pages.
    pub(crate) fn take_prefix(&mut self, len: usize) -> Vec<u8> {
        let start = self.range.start;
        self.range.start += len.min(self.range.len());
        self.record.text(self.now).expect("the key holds a string").get(start..self.range.start).into_owned()
    }
}

impl From<StringRange> for RangeReply {
    fn from(string: StringRange) -> RangeReply {
        RangeReply(Shape::String(string))
    }
}

impl RangeReply {
    pub(crate) fn new(elements: ElementScan, format: RangeFormat) -> RangeReply {
        RangeReply::prefix(elements, usize::MAX, format)
    }

    /// Lists the first `count` of `elements`.
    pub(crate) fn prefix(elements: ElementScan, count: usize, format: RangeFormat) -> RangeReply {
        RangeReply(Shape::Range(ElementRange {
            elements: elements.take(count),
            format,
            is_header_written: false,
        }))
    }

    pub(crate) fn array(items: impl Iterator<Item = RangeReply>) -> RangeReply {
        RangeReply(Shape::Array(items.collect()))
    }

    /// A map of `fields`, followed by `ranges`.
    pub(crate) fn map<'k>(
        fields: impl IntoIterator<Item = (&'k str, Reply)>,
        ranges: impl IntoIterator<Item = (&'k str, RangeReply)>,
    ) -> RangeReply {
        let whole = |reply| RangeReply(Shape::Whole(reply));
        let pairs = fields.into_iter().map(|(name, value)| (name, whole(value))).chain(ranges);
        RangeReply(Shape::Map(pairs.flat_map(|(name, value)| [whole(Reply::text(name)), value]).collect()))
    }

    /// Whether the reply should be produced in pieces.
    pub(crate) fn is_long(&self) -> bool {
        self.memory_bytes(PIECE_BYTES) > PIECE_BYTES
    }

    /// Approximately the memory that the whole reply would take. Stops counting beyond `bytes_max`.
    pub(crate) fn memory_bytes(&self, bytes_max: usize) -> usize {
        match &self.0 {
            Shape::Range(range) => range.memory_bytes(bytes_max),
            Shape::String(string) => string.range.len(),
            Shape::Whole(reply) => reply.memory_bytes(),
            Shape::Array(items) | Shape::Map(items) => {
                items.iter().fold(0, |bytes, item| bytes + item.memory_bytes(bytes_max.saturating_sub(bytes)))
            }
        }
    }

    /// The whole reply.
    pub(crate) fn into_reply(self) -> Reply {
        match self.0 {
            Shape::Range(range) => range.format.reply(range.elements),
            Shape::String(mut string) => Reply::Bulk(string.take_prefix(usize::MAX)),
            Shape::Whole(reply) => reply,
            Shape::Array(items) => Reply::Array(items.into_iter().map(RangeReply::into_reply).collect()),
            Shape::Map(items) => Reply::Map(items.into_iter().map(RangeReply::into_reply).tuples().collect()),
        }
    }
}

impl ElementRange {
    fn memory_bytes(&self, bytes_max: usize) -> usize {
        let (mut bytes, mut elements) =
            (self.elements.len() * size_of::<(Reply, Reply)>(), self.elements.clone());
        while bytes <= bytes_max
            && let Some(element) = elements.next()
        {
            bytes += match self.format {
                RangeFormat::Array(item) | RangeFormat::Set(item) => item(&element).memory_bytes(),
                RangeFormat::Map(_) | RangeFormat::Pairs(_) => element.name().len() + element.value().len(),
            };
        }
        bytes
    }

    /// Appends the next piece of the encoded reply to `out`. Returns the rest of the reply, if any.
    fn write_piece(mut self, out: &mut Vec<u8>, resp: Resp, bytes_max: usize) -> Option<ElementRange> {
        if !std::mem::replace(&mut self.is_header_written, true) {
            let (writer, len) = (&mut Writer::new(out, resp), self.elements.len());
            match self.format {
                RangeFormat::Set(_) => writer.set(len),
                RangeFormat::Map(_) => writer.map(len),
                RangeFormat::Pairs(_) if resp == Resp::Two => writer.array(2 * len),
                RangeFormat::Array(_) | RangeFormat::Pairs(_) => writer.array(len),
            }
        }
        while out.len() < bytes_max {
            let (element, writer) = (self.elements.next()?, &mut Writer::new(out, resp));
            match self.format {
                RangeFormat::Array(item) | RangeFormat::Set(item) => item(&element).write(writer),
                RangeFormat::Map(value) | RangeFormat::Pairs(value) => {
                    if matches!((self.format, resp), (RangeFormat::Pairs(_), Resp::Three)) {
                        writer.array(2);
                    }
                    writer.bulk(element.name());
                    value(&element).write(writer);
                }
            }
        }
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use gyre_storage::{ElementId, ElementKind, Elements, Hlc, Version};

    use super::*;

    #[test]
    fn the_pieces_of_a_reply_are_short_and_add_up_to_the_whole_reply() {
        let (mut elements, version) = (Elements::default(), Version { hlc: Hlc(1), node: 1 });
        for name in (0..3_000_u32).map(u32::to_be_bytes) {
            let id = ElementId::from_name(ElementKind::Hash, &name);
            elements.overwrite(id, version, Some(&Element::new(id, version, &name, &name.repeat(50))));
        }
        let formats = [RangeFormat::Array, RangeFormat::Set, RangeFormat::Map, RangeFormat::Pairs];
        for format in formats.map(|format| format(|element| Reply::bulk(element.value()))) {
            for (resp, len) in [(Resp::Two, 3_000), (Resp::Three, 3_000), (Resp::Three, 0)] {
                let reply = RangeReply::new(elements.scan(ElementKind::Hash, 0..len), format);
                assert_eq!(reply.is_long(), len > 0);
                let (mut rest, mut pieces, mut whole) =
                    (Some(LongReply::from(reply.clone())), Vec::new(), Vec::new());
                while rest.is_some() {
                    let start = pieces.len();
                    rest.take_if(|rest| rest.write_piece(&mut pieces, resp, start + 10_000));
                    assert!(pieces.len() - start < 10_300);
                }
                reply.into_reply().write(&mut Writer::new(&mut whole, resp));
                assert!(pieces == whole, "{format:?} in {resp:?}");
            }
        }
    }
}
