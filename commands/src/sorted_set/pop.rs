//! The commands that pop or randomly sample members of a sorted set: `ZPOPMIN`, `ZPOPMAX` and `ZRANDMEMBER`.

use gyre_protocol::Reply;
use gyre_storage::Element;

use super::KIND;
use crate::args;
use crate::collection::CollectionCommand;
use crate::error::{CommandError, CommandResult};
use crate::key_view::{End, KeyView};
use crate::random::sample_reply;
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::SortedSet.command("zpopmin", -2, Handler::Collection(|key, args| pop(key, args, End::Left, PAIRS)))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('z', |log| log.updated("zpopmin"))
        .arguments("key [count:integer]").since("5.0.0")
        .complexity("O(M log N) for M members removed and a sorted set of N members")
        .summary("Remove and return one or more members of a sorted set, lowest scores first"),
    Group::SortedSet.command("zpopmax", -2, Handler::Collection(|key, args| pop(key, args, End::Right, PAIRS)))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('z', |log| log.updated("zpopmax"))
        .arguments("key [count:integer]").since("5.0.0")
        .complexity("O(M log N) for M members removed and a sorted set of N members")
        .summary("Remove and return one or more members of a sorted set, highest scores first"),
    Group::SortedSet.command("zrandmember", -2, Handler::Collection(zrandmember))
        .flags("readonly").key_specs(&[key("RO access")]).random_elements()
        .tips(&["nondeterministic_output"])
        .arguments("key [options:(count:integer [WITHSCORES])]").since("6.2.0")
        .complexity("O(M log N) for M members returned and a sorted set of N members")
        .summary("Pick members of a sorted set uniformly at random, without removing them; a negative count allows repeats"),
];

const PAIRS: RangeFormat = RangeFormat::Pairs(|member| Reply::Double(member.score()));

/// The steps of `ZMPOP`. Unlike `ZPOPMIN` and `ZPOPMAX`, they reply with nested arrays in RESP2 too.
pub(crate) const MPOP_MIN: CollectionCommand = CollectionCommand::internal("gyre.zmpopmin", |key, args| {
    pop(key, args, End::Left, RangeFormat::Array(member_reply))
});
pub(crate) const MPOP_MAX: CollectionCommand = CollectionCommand::internal("gyre.zmpopmax", |key, args| {
    pop(key, args, End::Right, RangeFormat::Array(member_reply))
});

fn member_reply(member: &Element) -> Reply {
    Reply::Array(vec![Reply::bulk(member.name()), Reply::Double(member.score())])
}

/// `ZPOPMIN key [count]` and `ZPOPMAX key [count]`: removes and returns the members at `end`.
fn pop(key: &mut KeyView, args: &[&[u8]], end: End, format: RangeFormat) -> CommandResult {
    let count = match args {
        [] => None,
        [count] => Some(args::parse_element_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };
    key.check_kind(KIND)?;
    match count {
        Some(count) => key.pop_reply(KIND, end, count, format),
        None => Ok(key.pop(KIND, end, 1).first().map_or(Reply::Array(Vec::new()), member_reply)),
    }
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`.
fn zrandmember(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    sample_reply(key, KIND, args, "withscores", |member| Reply::Double(member.score()))
}
