//! Range queries on a sorted set: by rank, by score, and by name (lexicographically) among members with equal
//! scores.

use std::ops::Range;

use gyre_protocol::Reply;
use gyre_storage::ElementScan;

use super::KIND;
use crate::args::{self, is_keyword, parse_i64, parse_score_bound};
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::SortedSet.command("zcount", 4, Handler::Collection(zcount))
        .flags("readonly fast").key_specs(&[key("RO access")])
        .arguments("key min:double max:double").since("2.0.0").complexity("O(log N) for N members")
        .summary("Count the members whose scores are between min and max"),
    Group::SortedSet.command("zlexcount", 4, Handler::Collection(zlexcount))
        .flags("readonly fast").key_specs(&[key("RO access")])
        .arguments("key min max").since("2.8.9").complexity("O(log N) for N members")
        .summary("Count the members that are lexicographically between min and max; all scores must be equal"),
    Group::SortedSet.command("zrange", -4,
        Handler::Collection(|key, args| zrange(key, args, RangeForm::ZRANGE)))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key start stop [sortby:<BYSCORE|BYLEX>] [REV] [LIMIT offset-count:(offset:integer count:integer)] [WITHSCORES]")
        .since("1.2.0").complexity("O(log N + M) for M members returned and a sorted set of N members")
        .summary("Read a range of members by rank, by score or lexicographically, in either direction"),
    Group::SortedSet.command("zrevrange", -4,
        Handler::Collection(|key, args| zrange(key, args, RangeForm::ZREVRANGE)))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key start:integer stop:integer [WITHSCORES]").since("1.2.0")
        .complexity("O(log N + M) for M members returned and a sorted set of N members")
        .deprecated("6.2.0", "`ZRANGE ... REV`")
        .summary("Read the members between two ranks, counting from the highest score"),
    Group::SortedSet.command("zrangebyscore", -4,
        Handler::Collection(|key, args| zrange(key, args, RangeForm::ZRANGEBYSCORE)))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key min:double max:double [WITHSCORES] [LIMIT offset-count:(offset:integer count:integer)]")
        .since("1.0.5").complexity("O(log N + M) for M members returned and a sorted set of N members")
        .deprecated("6.2.0", "`ZRANGE ... BYSCORE`")
        .summary("Read the members between two scores, lowest first"),
    Group::SortedSet.command("zrevrangebyscore", -4,
        Handler::Collection(|key, args| zrange(key, args, RangeForm::ZREVRANGEBYSCORE)))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key max:double min:double [WITHSCORES] [LIMIT offset-count:(offset:integer count:integer)]")
        .since("2.2.0").complexity("O(log N + M) for M members returned and a sorted set of N members")
        .deprecated("6.2.0", "`ZRANGE ... BYSCORE REV`")
        .summary("Read the members between two scores, highest first"),
    Group::SortedSet.command("zrangebylex", -4,
        Handler::Collection(|key, args| zrange(key, args, RangeForm::ZRANGEBYLEX)))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key min max [LIMIT offset-count:(offset:integer count:integer)]").since("2.8.9")
        .complexity("O(log N + M) for M members returned and a sorted set of N members")
        .deprecated("6.2.0", "`ZRANGE ... BYLEX`")
        .summary("Read the members in a lexicographic range, in byte order; all scores must be equal"),
    Group::SortedSet.command("zrevrangebylex", -4,
        Handler::Collection(|key, args| zrange(key, args, RangeForm::ZREVRANGEBYLEX)))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key max min [LIMIT offset-count:(offset:integer count:integer)]").since("2.8.9")
        .complexity("O(log N + M) for M members returned and a sorted set of N members")
        .deprecated("6.2.0", "`ZRANGE ... BYLEX REV`")
        .summary("Read the members in a lexicographic range, in reverse byte order; all scores must be equal"),
    Group::SortedSet.command("zremrangebyrank", 4,
        Handler::Collection(|key, args| remove(key, args, RangeBy::Rank)))
        .flags("write").key_specs(&[key("RW delete")]).events('z', |log| log.updated("zremrangebyrank"))
        .arguments("key start:integer stop:integer").since("2.0.0")
        .complexity("O(M log N) for M members removed and a sorted set of N members")
        .summary("Delete the members between two ranks, and report how many there were"),
    Group::SortedSet.command("zremrangebyscore", 4,
        Handler::Collection(|key, args| remove(key, args, RangeBy::Score)))
        .flags("write").key_specs(&[key("RW delete")]).events('z', |log| log.updated("zremrangebyscore"))
        .arguments("key min:double max:double").since("1.2.0")
        .complexity("O(M log N) for M members removed and a sorted set of N members")
        .summary("Delete the members between two scores, and report how many there were"),
    Group::SortedSet.command("zremrangebylex", 4,
        Handler::Collection(|key, args| remove(key, args, RangeBy::Lex)))
        .flags("write").key_specs(&[key("RW delete")]).events('z', |log| log.updated("zremrangebylex"))
        .arguments("key min max").since("2.8.9")
        .complexity("O(M log N) for M members removed and a sorted set of N members")
        .summary("Delete the members in a lexicographic range, and report how many there were; all scores must be equal"),
];

/// What the `start` and `stop` arguments of a range are: ranks, scores, or member names (`Lex`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// The range options that a command's name implies: `ZREVRANGEBYSCORE`, for example, implies `BYSCORE` and
/// `REV`. If a field is `None`, the command's arguments determine that option.
#[derive(Clone, Copy, Debug)]
pub(super) struct RangeForm {
    by: Option<RangeBy>,
    is_reversed: Option<bool>,
    /// Whether `WITHSCORES` is allowed.
    allows_withscores: bool,
}

impl RangeForm {
    pub(super) const ZRANGE: RangeForm = RangeForm { by: None, is_reversed: None, allows_withscores: true };
    pub(super) const ZRANGESTORE: RangeForm = RangeForm { allows_withscores: false, ..RangeForm::ZRANGE };
    pub(super) const ZREVRANGE: RangeForm = RangeForm::new(RangeBy::Rank, true);
    pub(super) const ZRANGEBYSCORE: RangeForm = RangeForm::new(RangeBy::Score, false);
    pub(super) const ZREVRANGEBYSCORE: RangeForm = RangeForm::new(RangeBy::Score, true);
    pub(super) const ZRANGEBYLEX: RangeForm = RangeForm::new(RangeBy::Lex, false);
    pub(super) const ZREVRANGEBYLEX: RangeForm = RangeForm::new(RangeBy::Lex, true);

    const fn new(by: RangeBy, is_reversed: bool) -> RangeForm {
        RangeForm { by: Some(by), is_reversed: Some(is_reversed), allows_withscores: true }
    }
}

/// A point between two members at which a range starts or ends. An inclusive or exclusive bound by score or
/// by name is parsed into such a point.
#[derive(Clone, Copy, Debug)]
enum Boundary<'a> {
    /// Before members with this score, or after them if the `bool` is true.
    Score(f64, bool),
    /// Before the member with this name, or after it if the `bool` is true.
    Lex(&'a [u8], bool),
    /// Before the first member.
    First,
    /// After the last member.
    Last,
}

impl Boundary<'_> {
    /// The number of members before the boundary.
    fn rank(self, key: &KeyView) -> usize {
        match self {
            Boundary::Score(value, is_after) => {
                key.score_rank(|score, _| score < value || is_after && score == value)
            }
            Boundary::Lex(value, is_after) => key.name_rank(|name| name < value || is_after && name == value),
            Boundary::First => 0,
            Boundary::Last => key.len(KIND),
        }
    }
}

/// The parsed `start` and `stop` arguments of a range.
#[derive(Clone, Copy, Debug)]
enum Bounds<'a> {
    /// A range by rank. Both ranks are inclusive, and a negative rank counts from the end.
    Ranks(i64, i64),
    /// A range by score or by name.
    Boundaries(Boundary<'a>, Boundary<'a>),
}

impl<'a> Bounds<'a> {
    fn parse(by: RangeBy, start: &'a [u8], stop: &'a [u8]) -> Result<Bounds<'a>, CommandError> {
        let boundaries = |parse_boundary: fn(&'a [u8], bool) -> Option<Boundary<'a>>, message| {
            parse_boundary(start, false).zip(parse_boundary(stop, true)).ok_or(CommandError::text(message))
        };
        let (start, stop) = match by {
            RangeBy::Rank => return Ok(Bounds::Ranks(parse_i64(start)?, parse_i64(stop)?)),
            RangeBy::Score => boundaries(score_boundary, "ERR min or max is not a float")?,
            RangeBy::Lex => boundaries(lex_boundary, "ERR min or max not valid string range item")?,
        };
        Ok(Bounds::Boundaries(start, stop))
    }

    /// The ranks of the members in the range. The returned ranks always count from the lowest score. If
    /// `is_reversed` is true, the numbers in [`Bounds::Ranks`] count from the highest score.
    fn ranks(self, key: &KeyView, is_reversed: bool) -> Range<usize> {
        let length = key.len(KIND);
        match self {
            Bounds::Boundaries(start, stop) => {
                let start = start.rank(key);
                start..stop.rank(key).max(start)
            }
            Bounds::Ranks(start, stop) => {
                let Range { start, end } = args::indexes_to_rank_range(start, stop, length);
                if is_reversed { length - end..length - start } else { start..end }
            }
        }
    }
}

/// Parses a score bound: `1` is inclusive, `(1` is exclusive. `is_stop` is true for the upper bound of a
/// range, and false for the lower bound.
fn score_boundary(arg: &[u8], is_stop: bool) -> Option<Boundary<'_>> {
    match arg.strip_prefix(b"(") {
        Some(score) => Some(Boundary::Score(parse_score_bound(score)?, !is_stop)),
        None => Some(Boundary::Score(parse_score_bound(arg)?, is_stop)),
    }
}

/// Parses a lexicographic bound: `[a` is inclusive, `(a` is exclusive, and `-` and `+` are the start and the
/// end of the sorted set. `is_stop` is true for the upper bound of a range.
fn lex_boundary(arg: &[u8], is_stop: bool) -> Option<Boundary<'_>> {
    match arg {
        b"-" => Some(Boundary::First),
        b"+" => Some(Boundary::Last),
        [b'(', name @ ..] => Some(Boundary::Lex(name, !is_stop)),
        [b'[', name @ ..] => Some(Boundary::Lex(name, is_stop)),
        _ => None,
    }
}

/// Returns the members that `args` select, in order, and whether `WITHSCORES` was given. The syntax of `args`
/// is `start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`.
pub(super) fn select_range(
    key: &KeyView,
    args: &[&[u8]],
    form: RangeForm,
) -> Result<(ElementScan, bool), CommandError> {
    let RangeForm { mut by, mut is_reversed, allows_withscores } = form;
    let (mut with_scores, mut offset, mut count) = (false, 0, -1);
    let &[start, stop, ref options @ ..] = args else { return Err(CommandError::SYNTAX) };
    let mut unparsed_args = options;
    while let Some((option, following_args)) = unparsed_args.split_first() {
        unparsed_args = following_args;
        match (option, following_args) {
            _ if allows_withscores && is_keyword(option, "WITHSCORES") => with_scores = true,
            (_, [first, second, following_args @ ..]) if is_keyword(option, "LIMIT") => {
                (offset, count, unparsed_args) = (parse_i64(first)?, parse_i64(second)?, following_args);
            }
            _ if is_reversed.is_none() && is_keyword(option, "REV") => is_reversed = Some(true),
            _ if by.is_none() && is_keyword(option, "BYLEX") => by = Some(RangeBy::Lex),
            _ if by.is_none() && is_keyword(option, "BYSCORE") => by = Some(RangeBy::Score),
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let (by, is_reversed) = (by.unwrap_or(RangeBy::Rank), is_reversed.unwrap_or(false));
    if count != -1 && by == RangeBy::Rank {
        let text = "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
        return Err(CommandError::text(text));
    }
    if with_scores && by == RangeBy::Lex {
        let text = "ERR syntax error, WITHSCORES not supported in combination with BYLEX";
        return Err(CommandError::text(text));
    }
    // In a reversed range by score or by name, the client gives the upper bound first.
    let is_swapped = is_reversed && by != RangeBy::Rank;
    let (start, stop) = if is_swapped { (stop, start) } else { (start, stop) };
    let bounds = Bounds::parse(by, start, stop)?;
    key.check_kind(KIND)?;

    let Range { start, end } = bounds.ranks(key, is_reversed);
    // With `LIMIT`, a negative offset selects no members, and a negative count selects all members from the
    // offset on. Ranges by rank ignore the offset.
    let offset = if by == RangeBy::Rank { 0 } else { offset };
    let skipped_count = usize::try_from(offset).unwrap_or(usize::MAX).min(end - start);
    let taken_count = usize::try_from(count).unwrap_or(usize::MAX).min(end - start - skipped_count);
    let first = if is_reversed { end - skipped_count - taken_count } else { start + skipped_count };
    Ok((key.elements().scan_by_score(first..first + taken_count).reversed_if(is_reversed), with_scores))
}

/// `ZRANGE`, and the older commands that it replaces, such as `ZREVRANGE` and `ZRANGEBYSCORE`.
fn zrange(key: &mut KeyView, args: &[&[u8]], form: RangeForm) -> CommandResult {
    let (members, with_scores) = select_range(key, args, form)?;
    key.reply_with(members, members_format(with_scores))
}

pub(super) fn members_format(with_scores: bool) -> RangeFormat {
    if with_scores {
        RangeFormat::Pairs(|member| Reply::Double(member.score()))
    } else {
        RangeFormat::Array(|member| Reply::bulk(member.name()))
    }
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`. Returns the number of members
/// removed.
fn remove(key: &mut KeyView, args: &[&[u8]], by: RangeBy) -> CommandResult {
    let ranks = ranks(key, args, by)?;
    Ok(Reply::count(key.remove_scanned(key.elements().scan_by_score(ranks))?))
}

/// `ZCOUNT key min max`.
fn zcount(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    Ok(Reply::count(ranks(key, args, RangeBy::Score)?.len()))
}

/// `ZLEXCOUNT key min max`.
fn zlexcount(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    Ok(Reply::count(ranks(key, args, RangeBy::Lex)?.len()))
}

/// Parses the arguments `start stop`, and returns the ranks of the members in that range.
fn ranks(key: &KeyView, args: &[&[u8]], by: RangeBy) -> Result<Range<usize>, CommandError> {
    let &[start, stop] = args else { return Err(CommandError::SYNTAX) };
    let bounds = Bounds::parse(by, start, stop)?;
    key.check_kind(KIND)?;
    Ok(bounds.ranks(key, false))
}
