//! Union, intersection and difference of sorted sets. A plain set counts as a sorted set in which every score
//! is 1.

use gyre_storage::{Element, Kind, score_key};

use crate::algebra::{Source, diff, inter, limit};
use crate::many::one_behind_destination;
use crate::words::{double, integer, is};
use crate::{Answer, Combined, Draft, Keys, ManyKeys, Refusal, score};

use super::{Form, KIND, Scored, members, scored, select};
use Operation::{Difference, Intersection, Union};

pub(crate) const COMMANDS: &[ManyKeys] = &[
    ManyKeys {
        name: "zunion",
        keys: |words| keys(words, "zunion", None),
        run: |keys, words| tell(keys, words, Union),
    },
    ManyKeys {
        name: "zunionstore",
        keys: |words| keys(words, "zunionstore", Some(0)),
        run: |keys, words| store(keys, words, Union),
    },
    ManyKeys {
        name: "zinter",
        keys: |words| keys(words, "zinter", None),
        run: |keys, words| tell(keys, words, Intersection),
    },
    ManyKeys {
        name: "zinterstore",
        keys: |words| keys(words, "zinterstore", Some(0)),
        run: |keys, words| store(keys, words, Intersection),
    },
    ManyKeys { name: "zintercard", keys: |words| keys(words, "zintercard", None), run: zintercard },
    ManyKeys {
        name: "zdiff",
        keys: |words| keys(words, "zdiff", None),
        run: |keys, words| tell(keys, words, Difference),
    },
    ManyKeys {
        name: "zdiffstore",
        keys: |words| keys(words, "zdiffstore", Some(0)),
        run: |keys, words| store(keys, words, Difference),
    },
    ManyKeys { name: "zrangestore", keys: one_behind_destination, run: zrangestore },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// Key positions for `[destination] numkeys key …`.
fn keys(words: &[&[u8]], name: &str, destination: Option<usize>) -> Result<Keys, Refusal> {
    let first = destination.map_or(1, |at| at + 2);
    let numkeys = integer(words.get(first - 1).ok_or(Refusal::SYNTAX)?)?;
    if numkeys < 1 {
        return Err(Refusal(format!("ERR at least 1 input key is needed for '{name}' command").into()));
    }
    let end = usize::try_from(numkeys).ok().and_then(|numkeys| first.checked_add(numkeys));
    let end = end.filter(|end| *end <= words.len()).ok_or(Refusal::SYNTAX)?;
    Ok(Keys { destination, sources: first..end })
}

/// `ZUNION numkeys key … [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`, `ZINTER` and `ZDIFF`.
fn tell(keys: &[Draft], words: &[&[u8]], operation: Operation) -> Result<Combined, Refusal> {
    let options = words.get(1 + keys.len()..).unwrap_or_default();
    let (mut found, with_scores) = combine(keys, options, operation, true)?;
    found.sort_by_key(|(name, score)| (score_key(*score), *name));
    Ok(Combined::told(members(found.into_iter(), with_scores)))
}

/// `ZUNIONSTORE destination numkeys key … [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX]`, `ZINTERSTORE` and
/// `ZDIFFSTORE`: returns the size of the result.
fn store(keys: &[Draft], words: &[&[u8]], operation: Operation) -> Result<Combined, Refusal> {
    let options = words.get(2 + keys.len()..).unwrap_or_default();
    Ok(stored(combine(keys, options, operation, false)?.0.into_iter()))
}

/// `ZINTERCARD numkeys key … [LIMIT limit]`: returns the size of the intersection.
fn zintercard(keys: &[Draft], words: &[&[u8]]) -> Result<Combined, Refusal> {
    let sources = sources(keys)?;
    let limit = limit(words.get(1 + keys.len()..).unwrap_or_default())?;
    Ok(Combined::told(Answer::count(inter(&sources).take(limit).count())))
}

/// `ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`: returns the size
/// of the result.
fn zrangestore(keys: &[Draft], words: &[&[u8]]) -> Result<Combined, Refusal> {
    let ([source], [_, _, range @ ..]) = (keys, words) else { return Err(Refusal::SYNTAX) };
    let (found, _) = select(source, range, Form::ZRANGESTORE)?;
    Ok(stored(found.into_iter().map(scored)))
}

/// Stores a sorted set of these members.
pub(crate) fn stored<'a>(members: impl Iterator<Item = Scored<'a>>) -> Combined {
    Combined::stored(KIND, members.map(|(name, score)| (name.to_vec(), score::value(score).to_vec())))
}

fn sources(keys: &[Draft]) -> Result<Vec<Source<'_>>, Refusal> {
    keys.iter().map(|key| Source::new(key, &[KIND, Kind::Set])).collect()
}

/// Returns the resulting members and scores, unordered, and whether `WITHSCORES` was given. That option is
/// accepted only if `allows_scores`.
fn combine<'a>(
    keys: &'a [Draft],
    mut options: &[&[u8]],
    operation: Operation,
    may_tell_scores: bool,
) -> Result<(Vec<Scored<'a>>, bool), Refusal> {
    let sources = sources(keys)?;
    let (mut weights, mut aggregate, mut with_scores): (_, Aggregate, _) =
        (vec![1.0; keys.len()], sum, false);
    let is_weighed = operation != Difference;
    while let Some((option, rest)) = options.split_first() {
        options = match rest {
            _ if is_weighed && rest.len() >= keys.len() && is(option, "weights") => {
                let (words, rest) = rest.split_at(keys.len());
                let read: Result<_, _> = words.iter().map(|word| double(word)).collect();
                weights = read.map_err(|_| Refusal::text("ERR weight value is not a float"))?;
                rest
            }
            [name, rest @ ..] if is_weighed && is(option, "aggregate") => {
                aggregate = match name {
                    _ if is(name, "sum") => sum,
                    _ if is(name, "min") => |one, other| if other < one { other } else { one },
                    _ if is(name, "max") => |one, other| if other > one { other } else { one },
                    _ => return Err(Refusal::SYNTAX),
                };
                rest
            }
            _ if may_tell_scores && is(option, "withscores") => {
                with_scores = true;
                rest
            }
            _ => return Err(Refusal::SYNTAX),
        }
    }
    let mut weighed: Vec<Weighed> =
        sources.iter().zip(weights).map(|(source, weight)| Weighed { source: *source, weight }).collect();
    // The order of the sources determines how sums are rounded.
    weighed.sort_by_key(|weighed| weighed.source.len());
    let found = match operation {
        Union => union(&weighed, aggregate),
        Intersection => intersection(&weighed, aggregate),
        Difference => diff(&sources).map(|member| (member.name(), score_of(member))).collect(),
    };
    Ok((found, with_scores))
}

/// Combines two scores of the same member.
type Aggregate = fn(f64, f64) -> f64;

fn sum(one: f64, other: f64) -> f64 {
    or_zero(one + other)
}

/// Maps NaN to 0, as Redis does when infinities cancel.
fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

fn score_of(member: &Element) -> f64 {
    if member.place.kind == Kind::Set { 1.0 } else { member.score() }
}

/// A source and the weight by which its scores are multiplied.
#[derive(Clone, Copy, Debug)]
struct Weighed<'a> {
    source: Source<'a>,
    weight: f64,
}

impl<'a> Weighed<'a> {
    fn members(self) -> impl Iterator<Item = (&'a Element, f64)> {
        self.source.iter().map(move |member| (member, or_zero(self.weight * score_of(member))))
    }

    /// The weighted score of `member` in this source, if it is present.
    fn score(self, member: &Element) -> Option<f64> {
        self.source.get(member).map(|member| self.weight * score_of(member))
    }
}

fn union<'a>(sources: &[Weighed<'a>], aggregate: Aggregate) -> Vec<Scored<'a>> {
    let mut all: Vec<(&Element, f64)> = sources.iter().copied().flat_map(Weighed::members).collect();
    all.sort_by_key(|(member, _)| member.place.at);
    all.dedup_by(|(next, score), (member, sum)| {
        let is_same = next.place.at == member.place.at;
        if is_same {
            *sum = aggregate(*sum, *score);
        }
        is_same
    });
    all.into_iter().map(|(member, score)| (member.name(), score)).collect()
}

fn intersection<'a>(sources: &[Weighed<'a>], aggregate: Aggregate) -> Vec<Scored<'a>> {
    let Some((smallest, others)) = sources.split_first() else { return Vec::new() };
    let joined = |(member, score): (&'a Element, f64)| {
        let join = |score, other: &Weighed| Some(aggregate(score, other.score(member)?));
        Some((member.name(), others.iter().try_fold(score, join)?))
    };
    smallest.members().filter_map(joined).collect()
}

#[cfg(test)]
mod tests {
    use crate::testing::Keys;

    #[test]
    fn sets_count_with_score_1() {
        let lines = "
            sadd s a b                       = 2
            zadd z 5 b 7 c -inf d            = 3
            zunion 2 s z WITHSCORES          = [d: -inf, a: 1, b: 6, c: 7]
            zunion 2 s z WEIGHTS 3 0 AGGREGATE MAX WITHSCORES = [c: 0, d: 0, a: 3, b: 3]
            zinter 2 s z WITHSCORES          = [b: 6]
            zdiff 2 s z                      = [a]
            zintercard 2 s z LIMIT 0         = 1
            zunionstore to 2 s z             = 4
            zunionstore to 2 s z WITHSCORES  = ERR syntax error
            zunion 3 s z                     = ERR syntax error
            zunion 0 s                       = ERR at least 1 input key is needed for 'zunion' command
            zrangestore to z (-inf 5 BYSCORE = 1
            zrange to 0 -1 WITHSCORES        = [b: 5]
            hset hash a 1                    = 1
            zunion 2 none hash               = WRONGTYPE Operation against a key holding the wrong kind of value";
        Keys::default().check(lines);
    }
}
