//! The interface of commands that compute a result from *source* collections and may store it at a
//! *destination* key, such as `SUNIONSTORE`. The `combine` module runs these commands.

use std::ops::Range;

use gyre_protocol::Reply;
use gyre_storage::ElementKind;

use crate::error::CommandError;
use crate::key_view::KeyView;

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
#[derive(Clone, Debug, PartialEq)]
pub struct MultiKeyResult {
    pub reply: Reply,
    /// The new value of the destination key, or `None` if the command stores nothing.
    pub new_collection: Option<NewCollection>,
}

/// A collection to store at a destination key. If the collection has no elements, the key is deleted instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCollection {
    pub kind: ElementKind,
    /// The name and value of each element.
    pub elements: Vec<(Vec<u8>, Vec<u8>)>,
}

impl MultiKeyResult {
    /// Encodes the result for another node, as the array `reply [kind [name value …]]`.
    pub(crate) fn pack(self) -> Reply {
        let mut items = vec![self.reply];
        if let Some(NewCollection { kind, elements }) = self.new_collection {
            items.push(Reply::bulk([kind as u8]));
            items.extend(elements.into_iter().flat_map(|(name, value)| [name, value]).map(Reply::Bulk));
        }
        Reply::Array(items)
    }

    /// Decodes the output of [`MultiKeyResult::pack`].
    pub(crate) fn unpack(packed: Reply) -> Option<MultiKeyResult> {
        let Reply::Array(items) = packed else { return None };
        let mut items = items.into_iter();
        let reply = items.next()?;
        let mut next = || if let Reply::Bulk(bytes) = items.next()? { Some(bytes) } else { None };
        let Some(code) = next() else { return Some(MultiKeyResult::reply_only(reply)) };
        let kind = ElementKind::from_code(*code.first()?)?;
        let elements = std::iter::from_fn(|| next().zip(next())).collect();
        Some(MultiKeyResult { reply, new_collection: Some(NewCollection { kind, elements }) })
    }

    /// A result that consists only of `reply`. Nothing is stored.
    pub(crate) fn reply_only(reply: Reply) -> MultiKeyResult {
        MultiKeyResult { reply, new_collection: None }
    }

    /// The result of a command that stores `elements` as a new collection, and replies with their number.
    pub(crate) fn store_and_count(
        kind: ElementKind,
        elements: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> MultiKeyResult {
        let elements: Vec<_> = elements.collect();
        MultiKeyResult {
            reply: Reply::count(elements.len()),
            new_collection: Some(NewCollection { kind, elements }),
        }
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
