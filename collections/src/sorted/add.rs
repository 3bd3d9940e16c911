//! `ZADD` and `ZINCRBY`.

use crate::words::{double, is};
use crate::{Answer, Draft, Refusal};

use super::KIND;

/// The flags of `ZADD`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    pub(crate) nx: bool,
    pub(crate) xx: bool,
    pub(crate) gt: bool,
    pub(crate) lt: bool,
    pub(crate) ch: bool,
    pub(crate) incr: bool,
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member …`: returns the number of members added; with `CH`,
/// added or updated; with `INCR`, the new score.
pub(super) fn zadd(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    parse(key, words, Options::default())
}

/// `ZINCRBY key increment member`: returns the new score.
pub(super) fn zincrby(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    parse(key, words, Options { incr: true, ..Options::default() })
}

fn parse(key: &mut Draft, mut words: &[&[u8]], mut options: Options) -> Result<Answer, Refusal> {
    while let Some((word, rest)) = words.split_first() {
        match word {
            _ if is(word, "NX") => options.nx = true,
            _ if is(word, "XX") => options.xx = true,
            _ if is(word, "GT") => options.gt = true,
            _ if is(word, "LT") => options.lt = true,
            _ if is(word, "CH") => options.ch = true,
            _ if is(word, "INCR") => options.incr = true,
            _ => break,
        }
        words = rest;
    }
    let Options { nx, xx, gt, lt, incr, .. } = options;
    let (pairs, rest) = words.as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(Refusal::SYNTAX);
    }
    if nx && xx {
        return Err(Refusal::text("ERR XX and NX options at the same time are not compatible"));
    }
    if nx && (gt || lt) || gt && lt {
        return Err(Refusal::text("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if incr && pairs.len() > 1 {
        return Err(Refusal::text("ERR INCR option supports a single increment-element pair"));
    }
    let members: Result<Vec<(f64, &[u8])>, Refusal> =
        pairs.iter().map(|&[score, name]| Ok((double(score)?, name))).collect();
    add(key, &members?, options)
}

/// Adds members with their scores.
pub(crate) fn add(key: &mut Draft, members: &[(f64, &[u8])], options: Options) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    let Options { nx, xx, gt, lt, ch, incr } = options;
    let (mut added, mut updated, mut last) = (0, 0, Answer::Nil);
    for &(score, name) in members {
        let old = key.score(name);
        if nx && old.is_some() {
            continue;
        }
        let score = if incr { old.unwrap_or(0.0) + score } else { score };
        if score.is_nan() {
            return Err(Refusal::text("ERR resulting score is not a number (NaN)"));
        }
        let is_skipped = old.map_or(xx, |old| gt && score <= old || lt && score >= old);
        if is_skipped {
            continue;
        }
        if old != Some(score) {
            key.set_score(name, score);
            *(if old.is_none() { &mut added } else { &mut updated }) += 1;
        }
        last = Answer::Double(score);
    }
    Ok(if incr { last } else { Answer::Integer(if ch { added + updated } else { added }) })
}
