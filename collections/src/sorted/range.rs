//! Range queries on a sorted set: by rank, by score, and lexicographic among members with equal scores.

use std::ops::Range;

use gyre_storage::{Element, Place};

use crate::words::{self, bound, integer, is};
use crate::{Answer, Draft, Refusal};

use super::{KIND, members, scored};

/// The type of a range's bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

/// The range options that a command implies. Fields that are `None` are set by its arguments.
#[derive(Clone, Copy, Debug)]
pub(super) struct Form {
    by: Option<By>,
    is_reversed: Option<bool>,
    /// Whether `WITHSCORES` is allowed.
    has_scores: bool,
}

impl Form {
    pub(super) const ZRANGE: Form = Form { by: None, is_reversed: None, has_scores: true };
    pub(super) const ZRANGESTORE: Form = Form { has_scores: false, ..Form::ZRANGE };
    pub(super) const ZREVRANGE: Form = Form::of(By::Rank, true);
    pub(super) const ZRANGEBYSCORE: Form = Form::of(By::Score, false);
    pub(super) const ZREVRANGEBYSCORE: Form = Form::of(By::Score, true);
    pub(super) const ZRANGEBYLEX: Form = Form::of(By::Name, false);
    pub(super) const ZREVRANGEBYLEX: Form = Form::of(By::Name, true);

    const fn of(by: By, is_reversed: bool) -> Form {
        Form { by: Some(by), is_reversed: Some(is_reversed), has_scores: true }
    }
}

/// A range boundary, which lies between two members.
#[derive(Clone, Copy, Debug)]
enum Cut<'a> {
    /// Before members with this score, or after them if the flag is set.
    Score(f64, bool),
    /// Before the member with this name, or after it if the flag is set.
    Name(&'a [u8], bool),
    First,
    Last,
}

impl Cut<'_> {
    /// The number of members before the boundary.
    fn rank(self, key: &Draft) -> usize {
        key.score_rank(|score, name| match self {
            Cut::Score(at, is_behind) => score < at || is_behind && score == at,
            Cut::Name(at, is_behind) => name < at || is_behind && name == at,
            Cut::First => false,
            Cut::Last => true,
        })
    }
}

/// The parsed bounds of a range.
#[derive(Clone, Copy, Debug)]
enum Bounds<'a> {
    Ranks(i64, i64),
    Cuts(Cut<'a>, Cut<'a>),
}

impl<'a> Bounds<'a> {
    fn parse(by: By, start: &'a [u8], stop: &'a [u8]) -> Result<Bounds<'a>, Refusal> {
        let cuts = |cut: fn(&'a [u8], bool) -> Option<Cut<'a>>, refusal| {
            cut(start, false).zip(cut(stop, true)).ok_or(Refusal::text(refusal))
        };
        let (start, stop) = match by {
            By::Rank => return Ok(Bounds::Ranks(integer(start)?, integer(stop)?)),
            By::Score => cuts(score_cut, "ERR min or max is not a float")?,
            By::Name => cuts(name_cut, "ERR min or max not valid string range item")?,
        };
        Ok(Bounds::Cuts(start, stop))
    }

    /// The ranks of the members in the range. If `is_reversed`, rank bounds count from the last member.
    fn ranks(self, key: &Draft, is_reversed: bool) -> Range<usize> {
        let length = key.len(KIND);
        match self {
            Bounds::Cuts(start, stop) => {
                let start = start.rank(key);
                start..stop.rank(key).max(start)
            }
            Bounds::Ranks(start, stop) => {
                let Range { start, end } = words::ranks(start, stop, length);
                if is_reversed { length - end..length - start } else { start..end }
            }
        }
    }
}

/// Parses a score bound: `1` is inclusive, `(1` exclusive.
fn score_cut(word: &[u8], is_stop: bool) -> Option<Cut<'_>> {
    match word.strip_prefix(b"(") {
        Some(score) => Some(Cut::Score(bound(score)?, !is_stop)),
        None => Some(Cut::Score(bound(word)?, is_stop)),
    }
}

/// Parses a lexicographic bound: `[a` is inclusive, `(a` exclusive, and `-` and `+` are the two ends.
fn name_cut(word: &[u8], is_stop: bool) -> Option<Cut<'_>> {
    match word {
        b"-" => Some(Cut::First),
        b"+" => Some(Cut::Last),
        [b'(', name @ ..] => Some(Cut::Name(name, !is_stop)),
        [b'[', name @ ..] => Some(Cut::Name(name, is_stop)),
        _ => None,
    }
}

/// Returns the members that `args` select, in order, and whether `WITHSCORES` was given. The syntax is
/// `start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`.
pub(super) fn select<'a>(
    key: &'a Draft,
    words: &[&[u8]],
    form: Form,
) -> Result<(Vec<&'a Element>, bool), Refusal> {
    let Form { mut by, mut is_reversed, has_scores } = form;
    let (mut with_scores, mut offset, mut count) = (false, 0, -1);
    let &[start, stop, ref options @ ..] = words else { return Err(Refusal::SYNTAX) };
    let mut rest = options;
    while let Some((option, after)) = rest.split_first() {
        rest = after;
        match (option, after) {
            _ if has_scores && is(option, "WITHSCORES") => with_scores = true,
            (_, [first, second, after @ ..]) if is(option, "LIMIT") => {
                (offset, count, rest) = (integer(first)?, integer(second)?, after);
            }
            _ if is_reversed.is_none() && is(option, "REV") => is_reversed = Some(true),
            _ if by.is_none() && is(option, "BYLEX") => by = Some(By::Name),
            _ if by.is_none() && is(option, "BYSCORE") => by = Some(By::Score),
            _ => return Err(Refusal::SYNTAX),
        }
    }
    let (by, is_reversed) = (by.unwrap_or(By::Rank), is_reversed.unwrap_or(false));
    if count != -1 && by == By::Rank {
        let text = "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
        return Err(Refusal::text(text));
    }
    if with_scores && by == By::Name {
        let text = "ERR syntax error, WITHSCORES not supported in combination with BYLEX";
        return Err(Refusal::text(text));
    }
    let is_swapped = is_reversed && by != By::Rank;
    let (start, stop) = if is_swapped { (stop, start) } else { (start, stop) };
    let bounds = Bounds::parse(by, start, stop)?;
    key.require(KIND)?;

    let Range { start, end } = bounds.ranks(key, is_reversed);
    // A negative offset skips everything, and a negative count takes everything. Ranges by rank ignore the
    // offset.
    let offset = if by == By::Rank { 0 } else { offset };
    let skipped = usize::try_from(offset).unwrap_or(usize::MAX).min(end - start);
    let taken = usize::try_from(count).unwrap_or(usize::MAX).min(end - start - skipped);
    let first = if is_reversed { end - skipped - taken } else { start + skipped };
    let mut members: Vec<&Element> = key.by_score(first).take(taken).collect();
    if is_reversed {
        members.reverse();
    }
    Ok((members, with_scores))
}

/// `ZRANGE` and its older forms.
pub(super) fn answer(key: &Draft, words: &[&[u8]], form: Form) -> Result<Answer, Refusal> {
    let (found, with_scores) = select(key, words, form)?;
    Ok(members(found.into_iter().map(scored), with_scores))
}

/// `ZREMRANGEBYRANK key start stop`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`: returns the number of members
/// removed.
pub(super) fn remove(key: &mut Draft, words: &[&[u8]], by: By) -> Result<Answer, Refusal> {
    let ranks = ranks(key, words, by)?;
    let places: Vec<Place> = key.by_score(ranks.start).take(ranks.len()).map(|member| member.place).collect();
    Ok(Answer::count(places.into_iter().filter(|place| key.remove_at(*place)).count()))
}

/// `ZCOUNT key min max`.
pub(super) fn zcount(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    Ok(Answer::count(ranks(key, words, By::Score)?.len()))
}

/// `ZLEXCOUNT key min max`.
pub(super) fn zlexcount(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    Ok(Answer::count(ranks(key, words, By::Name)?.len()))
}

fn ranks(key: &Draft, words: &[&[u8]], by: By) -> Result<Range<usize>, Refusal> {
    let &[start, stop] = words else { return Err(Refusal::SYNTAX) };
    let bounds = Bounds::parse(by, start, stop)?;
    key.require(KIND)?;
    Ok(bounds.ranks(key, false))
}
