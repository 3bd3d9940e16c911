//! Sorted set commands.

mod add;
mod algebra;
mod pop;
mod range;

use gyre_storage::{Element, ElementKind};

use crate::args::is_keyword;
use crate::{CollectionError, CollectionReply, KeyView, SingleKeyCommand};

pub(crate) use add::{ZaddOptions, add_members};
pub(crate) use algebra::{MULTI_KEY_COMMANDS, store_as_sorted_set};
use range::{RangeForm, select_range};

pub(crate) const COMMANDS: &[SingleKeyCommand] = &[
    SingleKeyCommand { name: "zadd", run: add::zadd },
    SingleKeyCommand { name: "zincrby", run: add::zincrby },
    SingleKeyCommand { name: "zrem", run: zrem },
    SingleKeyCommand { name: "zscore", run: zscore },
    SingleKeyCommand { name: "zmscore", run: zmscore },
    SingleKeyCommand { name: "zcard", run: zcard },
    SingleKeyCommand { name: "zrank", run: |key, args| rank(key, args, false) },
    SingleKeyCommand { name: "zrevrank", run: |key, args| rank(key, args, true) },
    SingleKeyCommand { name: "zcount", run: range::zcount },
    SingleKeyCommand { name: "zlexcount", run: range::zlexcount },
    SingleKeyCommand { name: "zrange", run: |key, args| range::zrange(key, args, RangeForm::ZRANGE) },
    SingleKeyCommand { name: "zrevrange", run: |key, args| range::zrange(key, args, RangeForm::ZREVRANGE) },
    SingleKeyCommand {
        name: "zrangebyscore",
        run: |key, args| range::zrange(key, args, RangeForm::ZRANGEBYSCORE),
    },
    SingleKeyCommand {
        name: "zrevrangebyscore",
        run: |key, args| range::zrange(key, args, RangeForm::ZREVRANGEBYSCORE),
    },
    SingleKeyCommand {
        name: "zrangebylex",
        run: |key, args| range::zrange(key, args, RangeForm::ZRANGEBYLEX),
    },
    SingleKeyCommand {
        name: "zrevrangebylex",
        run: |key, args| range::zrange(key, args, RangeForm::ZREVRANGEBYLEX),
    },
    SingleKeyCommand {
        name: "zremrangebyrank",
        run: |key, args| range::remove(key, args, range::RangeBy::Rank),
    },
    SingleKeyCommand {
        name: "zremrangebyscore",
        run: |key, args| range::remove(key, args, range::RangeBy::Score),
    },
    SingleKeyCommand {
        name: "zremrangebylex",
        run: |key, args| range::remove(key, args, range::RangeBy::Lex),
    },
    SingleKeyCommand { name: "zpopmin", run: |key, args| pop::pop(key, args, false) },
    SingleKeyCommand { name: "zpopmax", run: |key, args| pop::pop(key, args, true) },
    SingleKeyCommand { name: "zrandmember", run: pop::zrandmember },
];

pub(crate) const KIND: ElementKind = ElementKind::SortedSet;

/// The name and the score of a member.
pub(crate) type NameAndScore<'a> = (&'a [u8], f64);

/// A reply that lists members, optionally with their scores.
fn members_reply<'a>(members: impl Iterator<Item = NameAndScore<'a>>, with_scores: bool) -> CollectionReply {
    if with_scores {
        CollectionReply::Pairs(
            members
                .flat_map(|(name, score)| [CollectionReply::bytes(name), CollectionReply::Double(score)])
                .collect(),
        )
    } else {
        CollectionReply::Array(members.map(|(name, _)| CollectionReply::bytes(name)).collect())
    }
}

pub(crate) fn name_and_score(member: &Element) -> NameAndScore<'_> {
    (member.name(), member.score())
}

/// `ZREM key member …`: returns the number of members removed.
fn zrem(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::count(args.iter().filter(|name| key.remove(KIND, name)).count()))
}

/// `ZSCORE key member`.
fn zscore(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(args.first().and_then(|name| key.score(name)).map_or(CollectionReply::Nil, CollectionReply::Double))
}

/// `ZMSCORE key member …`.
fn zmscore(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    let score = |name: &&[u8]| key.score(name).map_or(CollectionReply::Nil, CollectionReply::Double);
    Ok(CollectionReply::Array(args.iter().map(score).collect()))
}

/// `ZCARD key`.
fn zcard(key: &mut KeyView, _: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::count(key.len(KIND)))
}

/// `ZRANK key member [WITHSCORE]`, or `ZREVRANK` if `is_reversed` is true: returns the number of members that
/// precede `member`. `ZRANK` orders the members by ascending score, and `ZREVRANK` by descending score.
fn rank(key: &KeyView, args: &[&[u8]], is_reversed: bool) -> Result<CollectionReply, CollectionError> {
    let (&name, with_score) = match args {
        [name] => (name, false),
        [name, option] if is_keyword(option, "WITHSCORE") => (name, true),
        [_, _] | [] => return Err(CollectionError::SYNTAX),
        _ if is_reversed => {
            return Err(CollectionError::text("ERR wrong number of arguments for 'zrevrank' command"));
        }
        _ => return Err(CollectionError::text("ERR wrong number of arguments for 'zrank' command")),
    };
    key.check_kind(KIND)?;
    let Some(score) = key.score(name) else {
        return Ok(if with_score { CollectionReply::NilArray } else { CollectionReply::Nil });
    };
    let preceding_count = key.score_rank(|other_score, other_name| (other_score, other_name) < (score, name));
    let rank = CollectionReply::count(if is_reversed {
        key.len(KIND) - preceding_count - 1
    } else {
        preceding_count
    });
    Ok(if with_score { CollectionReply::Array(vec![rank, CollectionReply::Double(score)]) } else { rank })
}

#[cfg(test)]
mod tests;
