//! The interface of commands that compute a result from *source* collections and may store it at a
//! *destination* key, such as `SUNIONSTORE`. The `combine` module runs these commands.

use std::ops::Range;

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, ElementKind, ElementScan, SpillSpace, Version};

use crate::error::CommandError;
use crate::key_view::KeyView;
use crate::operation::reply_codec;
use crate::range_reply::{QueryReply, RangeFormat, RangeReply};

/// The handler of a multi-key command. `sources` are the keys that it reads, and `args` are all of the
/// command's arguments, including the key names.
pub type MultiKeyHandler = fn(sources: &[KeyView], args: &[&[u8]]) -> Result<MultiKeyResult, CommandError>;

/// A command that reads several keys, and may overwrite a destination key.
#[derive(Clone, Copy, Debug)]
pub struct Combiner {
    /// Finds the positions of the key names in `args`.
    pub key_positions: fn(args: &[&[u8]]) -> Result<KeyPositions, CommandError>,
    pub run: MultiKeyHandler,
    pub(crate) scan: SourceScan,
}

/// The sources that a [`Combiner`] iterates over. In the other sources, it only looks up members by ID. Those
/// sources therefore need not be fetched in full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceScan {
    All,
    /// An intersection scans the source with the fewest members, or the first such source if there is a tie.
    Smallest,
    /// Like `Smallest`, but only counts the members, up to the `LIMIT` that may follow the sources.
    SmallestUntilLimit,
    /// A difference scans the first source, and any source that has fewer members.
    FirstAndSmaller,
}

/// The positions of the keys among a command's arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPositions {
    /// The position of the key that the result overwrites, if the command stores its result.
    pub destination: Option<usize>,
    /// The positions of the keys that the command reads.
    pub sources: Range<usize>,
}

/// The result of a multi-key command.
#[derive(Debug)]
pub enum MultiKeyResult {
    Reply(QueryReply),
    /// The new value of the destination key. The reply is the number of its elements.
    Store(NewCollection),
}

/// A collection to store at a destination key. If the collection has no elements, the key is deleted instead.
#[derive(Clone, Debug)]
pub struct NewCollection {
    pub kind: ElementKind,
    /// The elements, in ID order. Their versions are ignored, and so are the IDs of list elements.
    pub elements: ElementScan,
}

/// A field or member for a [`NewCollection`].
pub(crate) fn named_element(kind: ElementKind, name: &[u8], value: &[u8]) -> Element {
    Element::new(ElementId::from_name(kind, name), Version::ZERO, name, value)
}

/// A list element for a [`NewCollection`].
pub(crate) fn list_element(value: &[u8]) -> Element {
    Element::new(ElementId { kind: ElementKind::List, raw: 0 }, Version::ZERO, b"", value)
}

/// Where a command on `sources` keeps its intermediate results.
pub(crate) fn spill_space(sources: &[KeyView]) -> SpillSpace {
    sources.first().map(KeyView::spill_space).unwrap_or_default()
}

impl MultiKeyResult {
    /// Encodes the result for another node, as the array `reply` or `nil kind [name value …]`.
    pub(crate) fn pack(self) -> Reply {
        Reply::Array(match self {
            MultiKeyResult::Reply(_) => vec![self.into_reply()],
            MultiKeyResult::Store(NewCollection { kind, elements }) => {
                let elements =
                    elements.flat_map(|element| [element.name(), element.value()].map(Reply::bulk));
                [Reply::Null, Reply::bulk([kind as u8])].into_iter().chain(elements).collect()
            }
        })
    }

    /// The whole reply.
    pub fn into_reply(self) -> Reply {
        self.into_query_reply().into_reply()
    }

    pub(crate) fn into_query_reply(self) -> QueryReply {
        match self {
            MultiKeyResult::Reply(reply) => reply,
            MultiKeyResult::Store(collection) => QueryReply::Whole(Reply::count(collection.elements.len())),
        }
    }

    /// Decodes the output of [`MultiKeyResult::pack`].
    pub(crate) fn unpack(packed: Reply) -> Option<MultiKeyResult> {
        let Reply::Array(items) = packed else { return None };
        let mut items = items.into_iter();
        let reply = items.next()?;
        let mut next = || if let Reply::Bulk(bytes) = items.next()? { Some(bytes) } else { None };
        let Some(code) = next() else { return Some(MultiKeyResult::reply_only(reply)) };
        let kind = ElementKind::from_code(*code.first()?)?;
        let elements = Vec::from_iter(std::iter::from_fn(|| Some(named_element(kind, &next()?, &next()?))));
        elements
            .is_sorted_by(|one, next| one.id < next.id)
            .then(|| MultiKeyResult::store(&[], kind, elements))
    }

    /// A result that consists only of `reply`. Nothing is stored.
    pub(crate) fn reply_only(reply: Reply) -> MultiKeyResult {
        MultiKeyResult::Reply(QueryReply::Whole(reply))
    }

    /// A reply that lists `elements`, which are computed from `sources`.
    pub(crate) fn list(
        sources: &[KeyView],
        elements: impl Iterator<Item = Element>,
        format: RangeFormat,
    ) -> MultiKeyResult {
        let reply = RangeReply::new(ElementScan::spool(&spill_space(sources), elements), format);
        MultiKeyResult::Reply(QueryReply::of(reply, sources.iter().any(KeyView::is_paged)))
    }

    /// An array of `items`, which are computed from `source`.
    pub(crate) fn array(source: &KeyView, items: impl Iterator<Item = Reply>) -> MultiKeyResult {
        if !source.is_paged() {
            return MultiKeyResult::reply_only(Reply::Array(items.collect()));
        }
        let encode = |item| {
            let mut bytes = Vec::new();
            reply_codec::encode(&item, &mut bytes);
            list_element(&bytes)
        };
        let format = RangeFormat::Array(|element| {
            reply_codec::decode(element.value()).expect("the item was encoded above")
        });
        MultiKeyResult::list(std::slice::from_ref(source), items.map(encode), format)
    }

    /// A result that stores `elements`, which are computed from `sources` and are in ID order.
    pub(crate) fn store(
        sources: &[KeyView],
        kind: ElementKind,
        elements: impl IntoIterator<Item = Element>,
    ) -> MultiKeyResult {
        MultiKeyResult::Store(NewCollection {
            kind,
            elements: ElementScan::spool(&spill_space(sources), elements),
        })
    }
}

/// Finds the keys of a command whose arguments are `key …`, that is, only source keys.
pub(crate) fn all_sources(args: &[&[u8]]) -> Result<KeyPositions, CommandError> {
    Ok(KeyPositions { destination: None, sources: 0..args.len() })
}

/// Finds the keys of a command whose arguments are `destination key …`.
pub(crate) fn destination_and_sources(args: &[&[u8]]) -> Result<KeyPositions, CommandError> {
    Ok(KeyPositions { destination: Some(0), sources: args.len().min(1)..args.len() })
}

/// Finds the keys of a command whose arguments begin with `destination source`, and contain no other keys.
pub(crate) fn destination_and_one_source(args: &[&[u8]]) -> Result<KeyPositions, CommandError> {
    if args.len() < 2 {
        Err(CommandError::SYNTAX)
    } else {
        Ok(KeyPositions { destination: Some(0), sources: 1..2 })
    }
}
