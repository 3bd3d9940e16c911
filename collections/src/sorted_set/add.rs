//! `ZADD` and `ZINCRBY`.

use crate::args::{double, is};
use crate::{CollectionError, CollectionReply, KeyWriteSet};

use super::KIND;

/// The flags of `ZADD`, named as in Redis.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    /// Only add new members.
    pub(crate) nx: bool,
    /// Only update existing members.
    pub(crate) xx: bool,
    /// Update a member only if its new score is greater than its current score.
    pub(crate) gt: bool,
    /// Update a member only if its new score is less than its current score.
    pub(crate) lt: bool,
    /// Count updated members in the reply, in addition to added members.
    pub(crate) ch: bool,
    /// Add the given score to the member's current score.
    pub(crate) incr: bool,
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member …`: returns the number of members added. With `CH`,
/// the number also includes updated members. With `INCR`, the reply is the new score instead.
pub(super) fn zadd(key: &mut KeyWriteSet, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    parse_and_add(key, args, Options::default())
}

/// `ZINCRBY key increment member`: returns the new score.
pub(super) fn zincrby(key: &mut KeyWriteSet, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    parse_and_add(key, args, Options { incr: true, ..Options::default() })
}

fn parse_and_add(
    key: &mut KeyWriteSet,
    mut args: &[&[u8]],
    mut options: Options,
) -> Result<CollectionReply, CollectionError> {
    while let Some((arg, rest)) = args.split_first() {
        match arg {
            _ if is(arg, "NX") => options.nx = true,
            _ if is(arg, "XX") => options.xx = true,
            _ if is(arg, "GT") => options.gt = true,
            _ if is(arg, "LT") => options.lt = true,
            _ if is(arg, "CH") => options.ch = true,
            _ if is(arg, "INCR") => options.incr = true,
            _ => break,
        }
        args = rest;
    }
    let Options { nx, xx, gt, lt, incr, .. } = options;
    let (pairs, rest) = args.as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(CollectionError::SYNTAX);
    }
    if nx && xx {
        return Err(CollectionError::text("ERR XX and NX options at the same time are not compatible"));
    }
    if nx && (gt || lt) || gt && lt {
        return Err(CollectionError::text(
            "ERR GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if incr && pairs.len() > 1 {
        return Err(CollectionError::text("ERR INCR option supports a single increment-element pair"));
    }
    let members: Result<Vec<(f64, &[u8])>, CollectionError> =
        pairs.iter().map(|&[score, name]| Ok((double(score)?, name))).collect();
    add(key, &members?, options)
}

/// Adds `members` or updates their scores, except where a flag in `options`, such as `NX` or `GT`, prevents
/// the change. Returns the reply of `ZADD`.
pub(crate) fn add(
    key: &mut KeyWriteSet,
    members: &[(f64, &[u8])],
    options: Options,
) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    let Options { nx, xx, gt, lt, ch, incr } = options;
    let (mut added, mut updated, mut incr_reply) = (0, 0, CollectionReply::Nil);
    for &(score, name) in members {
        let old = key.score(name);
        if nx && old.is_some() {
            continue;
        }
        let score = if incr { old.unwrap_or(0.0) + score } else { score };
        if score.is_nan() {
            return Err(CollectionError::text("ERR resulting score is not a number (NaN)"));
        }
        let is_skipped = old.map_or(xx, |old| gt && score <= old || lt && score >= old);
        if is_skipped {
            continue;
        }
        if old != Some(score) {
            key.set_score(name, score);
            *(if old.is_none() { &mut added } else { &mut updated }) += 1;
        }
        incr_reply = CollectionReply::Double(score);
    }
    Ok(if incr { incr_reply } else { CollectionReply::Integer(if ch { added + updated } else { added }) })
}
