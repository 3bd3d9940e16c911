//! Union, intersection and difference of sorted sets. A source key may also hold a plain (unsorted) set,
//! which is treated as a sorted set in which every score is 1. This module also implements `ZRANGESTORE`.

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, ElementKind, Sorter};
use itertools::Itertools;

use super::KIND;
use super::range::{RangeForm, members_format, select_range};
use crate::algebra::{SourceKey, diff, intersect, parse_limit};
use crate::args::{is_keyword, parse_double, parse_i64};
use crate::error::{CommandError, text_error};
use crate::key_view::KeyView;
use crate::multi_key::SourceScan::{FirstAndSmaller, Smallest, SmallestUntilLimit};
use crate::multi_key::{destination_and_one_source, spill_space};
use crate::spec::key_spec::{counted_keys, key, keys};
use crate::spec::{CommandSpec, Group, Handler, Lookups};
use crate::{KeyPositions, MultiKeyResult, score};
use Operation::{Difference, Intersection, Union};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::SortedSet.command("zrangestore", -5, Handler::combine(destination_and_one_source, zrangestore))
        .flags("write denyoom").key_specs(&[key("OW update"), keys(2, 0, 1, "RO access")])
        .events('z', |log| log.replaced("zrangestore"))
        .arguments("dst:key src:key min max [sortby:<BYSCORE|BYLEX>] [REV] [LIMIT offset-count:(offset:integer count:integer)]")
        .since("6.2.0")
        .complexity("O(log N + M log M) for a source of N members; M is the number of members stored, plus the previous size of the destination")
        .summary("Run ZRANGE, and overwrite the destination key with the result"),
    Group::SortedSet.command("zunion", -3,
        Handler::combine(|args| key_positions(args, "zunion", None), |keys, args| combine_and_reply(keys, args, Union)))
        .flags("readonly movablekeys").key_specs(&[counted_keys(1, "RO access")])
        .lookups(Lookups::ANY_SETS)
        .arguments("numkeys:integer key... [WEIGHTS weight:integer...] [AGGREGATE aggregate:<SUM|MIN|MAX|COUNT>] [WITHSCORES]")
        .since("6.2.0").complexity("O(N log N) for a total of N members across all keys")
        .summary("List the members that occur in at least one of the sorted sets, with their scores weighted and aggregated"),
    Group::SortedSet.command("zunionstore", -4,
        Handler::combine(|args| key_positions(args, "zunionstore", Some(0)), |keys, args| combine_and_store(keys, args, Union)))
        .flags("write denyoom movablekeys").key_specs(&[key("OW update"), counted_keys(2, "RO access")])
        .events('z', |log| log.replaced("zunionstore"))
        .lookups(Lookups::ANY_SETS)
        .arguments("destination:key numkeys:integer key... [WEIGHTS weight:integer...] [AGGREGATE aggregate:<SUM|MIN|MAX|COUNT>]")
        .since("2.0.0")
        .complexity("O(N log N) for a total of N members across all keys, including the destination")
        .summary("Run ZUNION, and overwrite the destination key with the result"),
    Group::SortedSet.command("zinter", -3,
        Handler::join(Smallest, |args| key_positions(args, "zinter", None), |keys, args| combine_and_reply(keys, args, Intersection)))
        .flags("readonly movablekeys").key_specs(&[counted_keys(1, "RO access")])
        .lookups(Lookups::ANY_SETS)
        .arguments("numkeys:integer key... [WEIGHTS weight:integer...] [AGGREGATE aggregate:<SUM|MIN|MAX|COUNT>] [WITHSCORES]")
        .since("6.2.0")
        .complexity("O(K * M log N) for K keys, with M members in the smallest set and N in the largest")
        .summary("List the members that all of the sorted sets have in common, with their scores weighted and aggregated"),
    Group::SortedSet.command("zinterstore", -4,
        Handler::join(Smallest, |args| key_positions(args, "zinterstore", Some(0)), |keys, args| combine_and_store(keys, args, Intersection)))
        .flags("write denyoom movablekeys").key_specs(&[key("OW update"), counted_keys(2, "RO access")])
        .events('z', |log| log.replaced("zinterstore"))
        .lookups(Lookups::ANY_SETS)
        .arguments("destination:key numkeys:integer key... [WEIGHTS weight:integer...] [AGGREGATE aggregate:<SUM|MIN|MAX|COUNT>]")
        .since("2.0.0")
        .complexity("O(N log N) for a total of N members across all keys, including the destination")
        .summary("Run ZINTER, and overwrite the destination key with the result"),
    Group::SortedSet.command("zintercard", -3,
        Handler::join(SmallestUntilLimit, |args| key_positions(args, "zintercard", None), zintercard))
        .flags("readonly movablekeys").key_specs(&[counted_keys(1, "RO access")])
        .lookups(Lookups::ANY_SETS)
        .arguments("numkeys:integer key... [LIMIT limit:integer]").since("7.0.0")
        .complexity("O(K * M log N) for K keys, with M members in the smallest set and N in the largest")
        .summary("Count the members that all of the sorted sets have in common, and stop counting at LIMIT"),
    Group::SortedSet.command("zdiff", -3,
        Handler::join(FirstAndSmaller, |args| key_positions(args, "zdiff", None), |keys, args| combine_and_reply(keys, args, Difference)))
        .flags("readonly movablekeys").key_specs(&[counted_keys(1, "RO access")])
        .lookups(Lookups::ANY_SETS)
        .arguments("numkeys:integer key... [WITHSCORES]").since("6.2.0")
        .complexity("O(N log N) for a total of N members across all keys")
        .summary("List the members of the first sorted set that occur in none of the others, in score order"),
    Group::SortedSet.command("zdiffstore", -4,
        Handler::join(FirstAndSmaller, |args| key_positions(args, "zdiffstore", Some(0)), |keys, args| combine_and_store(keys, args, Difference)))
        .flags("write denyoom movablekeys").key_specs(&[key("OW update"), counted_keys(2, "RO access")])
        .events('z', |log| log.replaced("zdiffstore"))
        .lookups(Lookups::ANY_SETS)
        .arguments("destination:key numkeys:integer key...").since("6.2.0")
        .complexity("O(N log N) for a total of N members across all keys, including the destination")
        .summary("Run ZDIFF, and overwrite the destination key with the result"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// Finds the keys of a command whose arguments begin with `[destination] numkeys key …`. `command_name` is
/// used only in an error message. `destination` is the position of the destination key, if the command has
/// one.
fn key_positions(
    args: &[&[u8]],
    command_name: &str,
    destination: Option<usize>,
) -> Result<KeyPositions, CommandError> {
    let first_source_index = destination.map_or(1, |at| at + 2);
    let numkeys = parse_i64(args.get(first_source_index - 1).ok_or(CommandError::SYNTAX)?)?;
    if numkeys < 1 {
        return Err(text_error(format!("ERR at least 1 input key is needed for '{command_name}' command")));
    }
    let end = usize::try_from(numkeys).ok().and_then(|numkeys| first_source_index.checked_add(numkeys));
    let end = end.filter(|end| *end <= args.len()).ok_or(CommandError::SYNTAX)?;
    Ok(KeyPositions { destination, sources: first_source_index..end })
}

/// `ZUNION numkeys key … [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`, `ZINTER` and `ZDIFF`.
fn combine_and_reply(
    keys: &[KeyView],
    args: &[&[u8]],
    operation: Operation,
) -> Result<MultiKeyResult, CommandError> {
    let options = args.get(1 + keys.len()..).unwrap_or_default();
    combine(keys, options, operation, true, |members, with_scores| {
        MultiKeyResult::list(
            keys,
            Sorter::by_score(&spill_space(keys)).sort(members),
            members_format(with_scores),
        )
    })
}

/// `ZUNIONSTORE destination numkeys key … [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX]`, `ZINTERSTORE` and
/// `ZDIFFSTORE`: returns the size of the result.
fn combine_and_store(
    keys: &[KeyView],
    args: &[&[u8]],
    operation: Operation,
) -> Result<MultiKeyResult, CommandError> {
    let options = args.get(2 + keys.len()..).unwrap_or_default();
    combine(keys, options, operation, false, |members, _| MultiKeyResult::store(keys, KIND, members))
}

/// `ZINTERCARD numkeys key … [LIMIT limit]`: returns the size of the intersection.
fn zintercard(keys: &[KeyView], args: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    let sources = to_sources(keys)?;
    let limit = parse_limit(args.get(1 + keys.len()..).unwrap_or_default())?;
    Ok(MultiKeyResult::reply_only(Reply::count(intersect(&sources).take(limit).count())))
}

/// `ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`: returns the size
/// of the result.
fn zrangestore(keys: &[KeyView], args: &[&[u8]]) -> Result<MultiKeyResult, CommandError> {
    let ([source], [_, _, range @ ..]) = (keys, args) else { return Err(CommandError::SYNTAX) };
    let (members, _) = select_range(source, range, RangeForm::ZRANGESTORE)?;
    Ok(store_as_sorted_set(source, members))
}

/// The result of a command that stores `members` as a sorted set at the destination key, and replies with the
/// number of members.
pub(crate) fn store_as_sorted_set(
    source: &KeyView,
    members: impl Iterator<Item = Element>,
) -> MultiKeyResult {
    MultiKeyResult::store(
        std::slice::from_ref(source),
        KIND,
        Sorter::by_id(&source.spill_space()).sort(members),
    )
}

/// `member`, which belongs to a set or sorted set, as a member of a sorted set with `score`.
pub(crate) fn with_score(member: &Element, score: f64) -> Element {
    Element::new(ElementId { kind: KIND, ..member.id }, member.version, member.name(), &score::encode(score))
}

/// Interprets each of `keys` as a sorted set or a set. Fails if a key holds another type.
fn to_sources(keys: &[KeyView]) -> Result<Vec<SourceKey<'_>>, CommandError> {
    keys.iter().map(|key| SourceKey::new(key, &[KIND, ElementKind::Set])).collect()
}

/// Parses `options`, and applies `operation` to `keys`. Passes the resulting members to `finish`, in
/// ID order, and whether `WITHSCORES` was given. That option is accepted only if
/// `allows_withscores` is true.
fn combine(
    keys: &[KeyView],
    mut options: &[&[u8]],
    operation: Operation,
    allows_withscores: bool,
    finish: impl FnOnce(&mut dyn Iterator<Item = Element>, bool) -> MultiKeyResult,
) -> Result<MultiKeyResult, CommandError> {
    let sources = to_sources(keys)?;
    let (mut weights, mut aggregate, mut with_scores): (_, Aggregate, _) =
        (vec![1.0; keys.len()], sum, false);
    let (allows_weights, mut ignores_scores) = (operation != Difference, false);
    while let Some((option, remaining_args)) = options.split_first() {
        options = match remaining_args {
            _ if allows_weights && remaining_args.len() >= keys.len() && is_keyword(option, "weights") => {
                let (args, remaining_args) = remaining_args.split_at(keys.len());
                let parsed: Result<_, _> = args.iter().map(|arg| parse_double(arg)).collect();
                weights = parsed.map_err(|_| CommandError::text("ERR weight value is not a float"))?;
                remaining_args
            }
            [name, remaining_args @ ..] if allows_weights && is_keyword(option, "aggregate") => {
                ignores_scores = is_keyword(name, "count");
                aggregate = match name {
                    _ if ignores_scores || is_keyword(name, "sum") => sum,
                    _ if is_keyword(name, "min") => |one, other| if other < one { other } else { one },
                    _ if is_keyword(name, "max") => |one, other| if other > one { other } else { one },
                    _ => return Err(CommandError::SYNTAX),
                };
                remaining_args
            }
            _ if allows_withscores && is_keyword(option, "withscores") => {
                with_scores = true;
                remaining_args
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let mut weighted: Vec<WeightedSource> = sources
        .iter()
        .zip(weights)
        .map(|(source, weight)| WeightedSource { source: *source, weight, ignores_scores })
        .collect();
    // Sort the sources from smallest to largest, as Redis does. The order in which scores are summed affects
    // floating-point rounding, so another order could give a different result than in Redis.
    weighted.sort_by_key(|weighted| weighted.source.len());
    let members: &mut dyn Iterator<Item = (Element, f64)> = match operation {
        Union => &mut union(&weighted, aggregate),
        Intersection => &mut intersection(&weighted, aggregate),
        Difference => &mut diff(&sources).map(|member| (member.clone(), score_of(&member))),
    };
    Ok(finish(&mut members.map(|(member, score)| with_score(&member, score)), with_scores))
}

/// Combines two scores of the same member.
type Aggregate = fn(f64, f64) -> f64;

fn sum(one: f64, other: f64) -> f64 {
    nan_to_zero(one + other)
}

/// Maps NaN to 0, as Redis does for results such as `inf + -inf` and `0 * inf`.
fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// The score of `member`, which is 1 for a member of an unsorted set.
fn score_of(member: &Element) -> f64 {
    if member.id.kind == ElementKind::Set { 1.0 } else { member.score() }
}

/// A source key and the weight by which its scores are multiplied.
#[derive(Clone, Copy, Debug)]
struct WeightedSource<'a> {
    source: SourceKey<'a>,
    weight: f64,
    /// `AGGREGATE COUNT`: each member counts as having the score 1.
    ignores_scores: bool,
}

impl WeightedSource<'_> {
    fn weighted(&self, member: &Element) -> f64 {
        if self.ignores_scores { self.weight } else { self.weight * score_of(member) }
    }

    fn members(self) -> impl Iterator<Item = (Element, f64)> {
        self.source.iter().map(move |member| (member.clone(), nan_to_zero(self.weighted(&member))))
    }

    /// The weighted score of `member` in this source, if it is present.
    fn score(self, member: &Element) -> Option<f64> {
        self.source.get(member).map(|member| self.weighted(&member))
    }
}

#[expect(clippy::result_large_err, reason = "`coalesce` returns both items in `Err`")]
fn union(sources: &[WeightedSource<'_>], aggregate: Aggregate) -> impl Iterator<Item = (Element, f64)> {
    // A member has the same raw ID in every source, so merging makes its occurrences adjacent.
    let runs = sources
        .iter()
        .enumerate()
        .map(|(index, source)| source.members().map(move |member| ((member.0.id.raw, index), member)));
    let merged = runs.kmerge_by(|one, other| one.0 < other.0).map(|(_, member)| member);
    merged.coalesce(move |one, next| {
        if one.0.id.raw == next.0.id.raw { Ok((one.0, aggregate(one.1, next.1))) } else { Err((one, next)) }
    })
}

fn intersection(
    sources: &[WeightedSource<'_>],
    aggregate: Aggregate,
) -> impl Iterator<Item = (Element, f64)> {
    let with_aggregated_score = move |(member, score): (Element, f64)| {
        let aggregate_with = |score, other: &WeightedSource| Some(aggregate(score, other.score(&member)?));
        sources.iter().skip(1).try_fold(score, aggregate_with).map(|score| (member, score))
    };
    sources.iter().take(1).flat_map(|smallest| smallest.members()).filter_map(with_aggregated_score)
}

#[cfg(test)]
mod tests {
    use crate::testing::Keyspace;

    #[test]
    fn replies_match_redis_and_members_of_unsorted_sets_have_a_score_of_1() {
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
        Keyspace::default().check(lines);
    }
}
