//! The interface of commands on a single collection, such as `HSET` or `LRANGE`.
//!
//! Such a command is a pure function of its arguments and a `KeyView`, which holds the key's elements and
//! buffers changes to them. The coordinator can therefore run a read itself, and send a write to the key's
//! primary as a command name and arguments.

use gyre_protocol::Reply;
use gyre_storage::{ElementId, ElementKind, SpillSpace};

use crate::args::{is_keyword, parse_text};
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::operation::{RmwReply, put_command};
use crate::range_reply::QueryReply;

/// The handler of a command on a single collection. `args` are normally the arguments after the key.
///
/// All changes that the handler makes to the view are replicated as one row. If the compare-and-set of that
/// row fails, the handler runs again, so its result must depend only on its arguments and on the view.
pub type CollectionHandler = fn(&mut KeyView, args: &[&[u8]]) -> CommandResult;

/// A command that can be sent to a primary, by name, in an [`Rmw::Collection`](crate::rmw::Rmw::Collection).
/// It is either a client command, derived from its `CommandSpec`, or an internal step of another command.
#[derive(Clone, Copy, Debug)]
pub struct CollectionCommand {
    pub name: &'static str,
    pub run: CollectionHandler,
    pub(crate) elements: ElementAccess,
    /// Whether the command may add data, and is therefore rejected when the disk is full.
    pub may_add_data: bool,
}

impl CollectionCommand {
    /// Declares an internal step of another command. A primary looks it up by `name`, in the command table or
    /// among the internal commands.
    pub(crate) const fn internal(name: &'static str, run: CollectionHandler) -> Self {
        Self { name, run, elements: ElementAccess::Any, may_add_data: false }
    }

    pub(crate) const fn adding_data(self) -> Self {
        Self { may_add_data: true, ..self }
    }

    /// Runs the command, which must be read-only, on `view`. Keeps large intermediate results in `space`,
    /// and does not build a long reply.
    ///
    /// # Errors
    /// The error of the command.
    pub fn query(
        &self,
        view: KeyView,
        space: Option<&SpillSpace>,
        args: &[&[u8]],
    ) -> Result<QueryReply, CommandError> {
        let mut view = match space {
            Some(space) => view.offloaded(space),
            None => view,
        };
        view.defers_long_reply = true;
        let result = (self.run)(&mut view, args);
        view.long_reply.map_or(result.map(QueryReply::Whole), |reply| Ok(QueryReply::Long(reply)))
    }
}

/// The internal command `gyre.defer`, which precedes a read that is sent to the primary. That read then fails with
/// [`CommandError::LongReply`] instead of building a long reply.
pub(crate) const DEFER: CollectionCommand = CollectionCommand::internal("gyre.defer", |key, _| {
    key.defers_long_reply = true;
    Ok(Reply::Ok)
});

/// The internal command `gyre.seed`, which precedes a read such as `SRANDMEMBER` that is sent to the primary,
/// and sets its random seed. The default seed of an unchanged key changes only once per millisecond, so
/// consecutive reads would otherwise pick the same elements.
pub(crate) const SEED: CollectionCommand = CollectionCommand::internal("gyre.seed", |key, args| {
    let seed = args.first().and_then(|seed| seed.first_chunk()).ok_or(CommandError::SYNTAX)?;
    key.set_random_seed(u64::from_le_bytes(*seed));
    Ok(Reply::Ok)
});

/// The elements that a command may access. This determines how the command runs on a large collection that is
/// on disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ElementAccess {
    /// Any element, so the whole collection must be loaded.
    Any,
    /// Like `Any`, but the command picks elements at random, so it also needs a seed.
    Random,
    /// Only the fields or members that the arguments name, so the rest of the collection need not be loaded.
    Named(ElementKind, NameArgs),
}

/// Which of a command's arguments are element names. Only the arguments after the key are considered.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NameArgs {
    /// The argument at this index.
    One(usize),
    /// All arguments.
    All,
    /// The arguments after any leading options ([`LEADING_OPTIONS`]) form groups of this size, and the last
    /// argument of each group is a name. For example, `ZADD` takes groups of two: `score member`.
    LastOfGroup(usize),
    /// The arguments form pairs, such as `field value`, and the first argument of each pair is a name.
    FirstOfPair,
    /// The names follow `FIELDS count`, and each starts a group of this many arguments.
    Fields(usize),
    /// The only argument holds encoded element IDs.
    EncodedIds,
}

/// See [`ElementAccess::named_ids`].
const PROJECTED_FIELDS_MAX: usize = 256;

/// The options of `ZADD` and `GEOADD`, which precede the members.
const LEADING_OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];

impl ElementAccess {
    /// A superset of the IDs of the elements that the command accesses, given its arguments after the key.
    /// Returns `None` if the command may access elements that its arguments do not name, or if it names
    /// so many hash fields that their values may not fit in memory.
    pub(crate) fn named_ids(self, args: &[&[u8]]) -> Option<Vec<ElementId>> {
        match self {
            ElementAccess::Any | ElementAccess::Random => None,
            ElementAccess::Named(ElementKind::Hash, NameArgs::All | NameArgs::Fields(1))
                if args.len() > PROJECTED_FIELDS_MAX =>
            {
                None
            }
            ElementAccess::Named(_, NameArgs::EncodedIds) => {
                Some(ElementId::decode_all(args.first()?).collect())
            }
            ElementAccess::Named(kind, name_args) => Some(
                name_args.select(args).into_iter().map(|name| ElementId::from_name(kind, name)).collect(),
            ),
        }
    }
}

impl NameArgs {
    /// The names among `args`, the arguments after the key.
    pub(crate) fn select<'a>(self, args: &[&'a [u8]]) -> Vec<&'a [u8]> {
        let is_option = |arg: &&&[u8]| LEADING_OPTIONS.iter().any(|option| is_keyword(arg, option));
        match self {
            NameArgs::One(index) => args.get(index).copied().into_iter().collect(),
            NameArgs::All => args.to_vec(),
            NameArgs::Fields(group_len) => {
                let mut list = args.iter().copied().skip_while(|arg| !is_keyword(arg, "fields")).skip(1);
                let count = list.next().and_then(parse_text).unwrap_or(0);
                list.step_by(group_len).take(count).collect()
            }
            NameArgs::EncodedIds => Vec::new(),
            NameArgs::FirstOfPair => args.iter().step_by(2).copied().collect(),
            NameArgs::LastOfGroup(group_len) => {
                let option_count = args.iter().take_while(is_option).count();
                args.iter().skip(option_count + group_len - 1).step_by(group_len).copied().collect()
            }
        }
    }
}

/// Encodes a single command so that it can be sent to the key's primary.
pub(crate) fn encode_command(name: &[u8], args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_command(&mut bytes, name, args.iter().copied());
    bytes
}

/// Extracts the result of a single command from the primary's reply, ignoring a preceding [`SEED`] or [`DEFER`].
pub(crate) fn single_result(reply: RmwReply) -> CommandResult {
    let RmwReply::Replies(results) = reply else { return Err(CommandError::SYNTAX) };
    results.into_iter().next_back().ok_or(CommandError::SYNTAX)?
}

impl From<RmwReply> for Reply {
    fn from(reply: RmwReply) -> Reply {
        match reply {
            RmwReply::Done => Reply::Ok,
            RmwReply::Nil => Reply::Null,
            RmwReply::Integer(number) => Reply::Integer(number),
            RmwReply::Bytes(bytes) => Reply::Bulk(bytes),
            RmwReply::Replies(_) | RmwReply::Chain(..) => single_result(reply).unwrap_or_else(Reply::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::table::collection_commands;
    use crate::testing::Keyspace;

    proptest! {
        /// A projection is a partial copy of a collection, which contains only the requested elements.
        #[test]
        fn commands_behave_the_same_on_a_projection_of_the_named_elements(
            setup in prop_oneof![Just("hset"), Just("sadd"), Just("zadd")],
            numbers in prop::collection::vec(0u8..9, 0..9),
            args in prop::collection::vec("[0-9]|nx|xx|gt|ch|incr", 0..7),
        ) {
            let mut keys = Keyspace::default();
            let numbers: Vec<String> = numbers.iter().map(u8::to_string).collect();
            let numbers: Vec<&[u8]> = numbers.iter().map(String::as_bytes).collect();
            let _ = keys.run(setup.as_bytes(), &[&[&b"key"[..]], &numbers[..]].concat());
            let args: Vec<&[u8]> = args.iter().map(String::as_bytes).collect();
            for CollectionCommand { name, run, elements, .. } in collection_commands() {
                let run = |mut key: KeyView| {
                    let reply = run(&mut key, &args);
                    key.finish_command();
                    (reply, key.into_patch())
                };
                let Some(ids) = elements.named_ids(&args) else { continue };
                let projection = keys.elements(b"key").projection(ids.into_iter());
                prop_assert_eq!(run(keys.key_view(b"key")), run(keys.key_view_with(projection)), "{} {:?}", name, args);
            }
        }
    }
}
