//! Sorted set commands.

mod add;
mod algebra;
mod pop;
mod range;

use gyre_storage::{Element, Kind};

use crate::words::is;
use crate::{Answer, Command, Draft, Refusal};

pub(crate) use add::{Options, add};
pub(crate) use algebra::{COMMANDS as MANY_KEYS, stored};
use range::{Form, select};

pub(crate) const COMMANDS: &[Command] = &[
    Command { name: "zadd", run: add::zadd },
    Command { name: "zincrby", run: add::zincrby },
    Command { name: "zrem", run: zrem },
    Command { name: "zscore", run: zscore },
    Command { name: "zmscore", run: zmscore },
    Command { name: "zcard", run: zcard },
    Command { name: "zrank", run: |key, words| rank(key, words, false) },
    Command { name: "zrevrank", run: |key, words| rank(key, words, true) },
    Command { name: "zcount", run: range::zcount },
    Command { name: "zlexcount", run: range::zlexcount },
    Command { name: "zrange", run: |key, words| range::answer(key, words, Form::ZRANGE) },
    Command { name: "zrevrange", run: |key, words| range::answer(key, words, Form::ZREVRANGE) },
    Command { name: "zrangebyscore", run: |key, words| range::answer(key, words, Form::ZRANGEBYSCORE) },
    Command { name: "zrevrangebyscore", run: |key, words| range::answer(key, words, Form::ZREVRANGEBYSCORE) },
    Command { name: "zrangebylex", run: |key, words| range::answer(key, words, Form::ZRANGEBYLEX) },
    Command { name: "zrevrangebylex", run: |key, words| range::answer(key, words, Form::ZREVRANGEBYLEX) },
    Command { name: "zremrangebyrank", run: |key, words| range::remove(key, words, range::By::Rank) },
    Command { name: "zremrangebyscore", run: |key, words| range::remove(key, words, range::By::Score) },
    Command { name: "zremrangebylex", run: |key, words| range::remove(key, words, range::By::Name) },
    Command { name: "zpopmin", run: |key, words| pop::pop(key, words, false) },
    Command { name: "zpopmax", run: |key, words| pop::pop(key, words, true) },
    Command { name: "zrandmember", run: pop::zrandmember },
];

pub(crate) const KIND: Kind = Kind::SortedSet;

/// The name and the score of a member.
pub(crate) type Scored<'a> = (&'a [u8], f64);

/// A reply that lists members, optionally with their scores.
fn members<'a>(members: impl Iterator<Item = Scored<'a>>, with_scores: bool) -> Answer {
    if with_scores {
        Answer::Pairs(
            members.flat_map(|(name, score)| [Answer::bytes(name), Answer::Double(score)]).collect(),
        )
    } else {
        Answer::Array(members.map(|(name, _)| Answer::bytes(name)).collect())
    }
}

pub(crate) fn scored(member: &Element) -> Scored<'_> {
    (member.name(), member.score())
}

/// `ZREM key member …`: returns the number of members removed.
fn zrem(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(words.iter().filter(|name| key.remove(KIND, name)).count()))
}

/// `ZSCORE key member`.
fn zscore(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(words.first().and_then(|name| key.score(name)).map_or(Answer::Nil, Answer::Double))
}

/// `ZMSCORE key member …`.
fn zmscore(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    let score = |name: &&[u8]| key.score(name).map_or(Answer::Nil, Answer::Double);
    Ok(Answer::Array(words.iter().map(score).collect()))
}

/// `ZCARD key`.
fn zcard(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(key.len(KIND)))
}

/// `ZRANK key member [WITHSCORE]`, or `ZREVRANK`: returns the number of members before `member`.
fn rank(key: &Draft, words: &[&[u8]], is_reversed: bool) -> Result<Answer, Refusal> {
    let (&name, with_score) = match words {
        [name] => (name, false),
        [name, option] if is(option, "WITHSCORE") => (name, true),
        [_, _] | [] => return Err(Refusal::SYNTAX),
        _ if is_reversed => {
            return Err(Refusal::text("ERR wrong number of arguments for 'zrevrank' command"));
        }
        _ => return Err(Refusal::text("ERR wrong number of arguments for 'zrank' command")),
    };
    key.require(KIND)?;
    let Some(score) = key.score(name) else {
        return Ok(if with_score { Answer::NilArray } else { Answer::Nil });
    };
    let before = key.score_rank(|other, other_name| (other, other_name) < (score, name));
    let rank = Answer::count(if is_reversed { key.len(KIND) - before - 1 } else { before });
    Ok(if with_score { Answer::Array(vec![rank, Answer::Double(score)]) } else { rank })
}

#[cfg(test)]
mod tests;
