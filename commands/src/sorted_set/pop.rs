//! The commands that pop or randomly sample members of a sorted set: `ZPOPMIN`, `ZPOPMAX` and `ZRANDMEMBER`.

use gyre_protocol::Reply;

use super::{KIND, members_reply, name_and_score};
use crate::args;
use crate::error::{CommandError, CommandResult};
use crate::key_view::{End, KeyView};
use crate::random::sample_reply;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::SortedSet.command("zpopmin", -2, Handler::Collection(|key, args| pop(key, args, false)))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('z', |log| log.updated("zpopmin"))
        .arguments("key [count:integer]").since("5.0.0")
        .complexity("O(M log N) for M members removed and a sorted set of N members")
        .summary("Remove and return one or more members of a sorted set, lowest scores first"),
    Group::SortedSet.command("zpopmax", -2, Handler::Collection(|key, args| pop(key, args, true)))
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

/// `ZPOPMIN key [count]`: removes and returns the members with the lowest scores. If `is_zpopmax` is true,
/// the command is `ZPOPMAX`, which takes the members with the highest scores instead.
fn pop(key: &mut KeyView, args: &[&[u8]], is_zpopmax: bool) -> CommandResult {
    let count = match args {
        [] => None,
        [count] => Some(args::parse_element_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };
    key.check_kind(KIND)?;
    let popped = key.pop(KIND, if is_zpopmax { End::Right } else { End::Left }, count.unwrap_or(1));
    Ok(match (members_reply(popped.iter().map(name_and_score), true), count) {
        // Without a count, the member and its score form a flat array.
        (Reply::Pairs(pair), None) => Reply::Array(pair.into_iter().flat_map(<[Reply; 2]>::from).collect()),
        (pairs, _) => pairs,
    })
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`.
fn zrandmember(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    sample_reply(key, KIND, args, "withscores", |member| Reply::Double(member.score()))
}
