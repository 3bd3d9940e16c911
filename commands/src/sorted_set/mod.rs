//! Sorted set commands.

pub(crate) mod add;
pub(crate) mod algebra;
pub(crate) mod pop;
pub(crate) mod range;

use gyre_protocol::Reply;
use gyre_storage::ElementKind;

use crate::args::is_keyword;
use crate::collection::NameArgs;
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

pub(crate) use add::{ZaddOptions, add_members};
pub(crate) use algebra::{store_as_sorted_set, with_score};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::SortedSet.command("zrem", -3, Handler::Collection(zrem))
        .flags("write fast").key_specs(&[key("RW delete")]).named_elements(KIND, NameArgs::All)
        .events('z', |log| log.updated("zrem"))
        .arguments("key member...").since("1.2.0")
        .complexity("O(M log N) for M members given and a sorted set of N members")
        .summary("Remove the given members, and report how many were present"),
    Group::SortedSet.command("zscore", 3, Handler::Collection(zscore))
        .flags("readonly fast").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::One(0))
        .arguments("key member").since("1.2.0").complexity("O(log N) for N members")
        .summary("Look up one member's score; the reply is nil if the member is missing"),
    Group::SortedSet.command("zmscore", -3, Handler::Collection(zmscore))
        .flags("readonly fast").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::All)
        .arguments("key member...").since("6.2.0")
        .complexity("O(M log N) for M members given and a sorted set of N members")
        .summary("Like ZSCORE, for several members at once"),
    Group::SortedSet.command("zcard", 2, Handler::Collection(zcard))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("1.2.0")
        .summary("Report a sorted set's size"),
    Group::SortedSet.command("zrank", -3, Handler::Collection(|key, args| rank(key, args, false)))
        .flags("readonly fast").key_specs(&[key("RO access")])
        .arguments("key member [WITHSCORE]").since("2.0.0").complexity("O(log N) for N members")
        .summary("Report a member's rank, which is the number of members that sort before it"),
    Group::SortedSet.command("zrevrank", -3, Handler::Collection(|key, args| rank(key, args, true)))
        .flags("readonly fast").key_specs(&[key("RO access")])
        .arguments("key member [WITHSCORE]").since("2.0.0").complexity("O(log N) for N members")
        .summary("Report a member's reverse rank, which is the number of members that sort after it"),
];

pub(crate) const KIND: ElementKind = ElementKind::SortedSet;

/// `ZREM key member …`: returns the number of members removed.
fn zrem(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::count(args.iter().filter(|name| key.remove(KIND, name)).count()))
}

/// `ZSCORE key member`.
fn zscore(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(args.first().and_then(|name| key.score(name)).map_or(Reply::Null, Reply::Double))
}

/// `ZMSCORE key member …`.
fn zmscore(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    let score = |name: &&[u8]| key.score(name).map_or(Reply::Null, Reply::Double);
    Ok(Reply::Array(args.iter().map(score).collect()))
}

/// `ZCARD key`.
fn zcard(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::count(key.len(KIND)))
}

/// `ZRANK key member [WITHSCORE]`, or `ZREVRANK` if `is_reversed` is true: returns the number of members that
/// precede `member`. `ZRANK` orders the members by ascending score, and `ZREVRANK` by descending score.
fn rank(key: &KeyView, args: &[&[u8]], is_reversed: bool) -> CommandResult {
    let (&name, with_score) = match args {
        [name] => (name, false),
        [name, option] if is_keyword(option, "WITHSCORE") => (name, true),
        [_, _] | [] => return Err(CommandError::SYNTAX),
        _ if is_reversed => {
            return Err(CommandError::text("ERR wrong number of arguments for 'zrevrank' command"));
        }
        _ => return Err(CommandError::text("ERR wrong number of arguments for 'zrank' command")),
    };
    key.check_kind(KIND)?;
    let Some(score) = key.score(name) else {
        return Ok(if with_score { Reply::NullArray } else { Reply::Null });
    };
    let preceding_count = key.score_rank(|other_score, other_name| (other_score, other_name) < (score, name));
    let rank = Reply::count(if is_reversed { key.len(KIND) - preceding_count - 1 } else { preceding_count });
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}

#[cfg(test)]
mod tests;
