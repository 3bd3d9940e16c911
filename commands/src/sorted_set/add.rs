//! `ZADD` and `ZINCRBY`.

use gyre_protocol::Reply;

use super::KIND;
use crate::args::{is_keyword, parse_double};
use crate::collection::NameArgs;
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::SortedSet.command("zadd", -4, Handler::Collection(zadd))
        .flags("write denyoom fast").key_specs(&[key("RW update")]).with(Traits::SIGNALS)
        .named_elements(KIND, NameArgs::LastOfGroup(2))
        .events('z', |log| {
            log.updated(if log.has_leading_option(2, "INCR", &["NX", "XX", "GT", "LT", "CH"]) { "zincr" } else { "zadd" });
        })
        .arguments("key [condition:<NX|XX>] [comparison:<GT|LT>] [CH] [INCR] score-member:(score:double member)...")
        .since("1.2.0").complexity("O(M log N) for M members given and a sorted set of N members")
        .summary("Assign scores to members, inserting the members that are new; options can make the write conditional"),
    Group::SortedSet.command("zincrby", 4, Handler::Collection(zincrby))
        .flags("write denyoom fast").key_specs(&[key("RW access update")]).with(Traits::SIGNALS)
        .named_elements(KIND, NameArgs::LastOfGroup(2)).events('z', |log| log.updated("zincr"))
        .arguments("key increment:integer member").since("1.2.0").complexity("O(log N) for N members")
        .summary("Add a number to one member's score; if the score is changed on both sides of a network partition, only the later result is kept"),
];

/// The flags of `ZADD`, named as in Redis.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ZaddOptions {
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
fn zadd(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    parse_and_add(key, args, ZaddOptions::default())
}

/// `ZINCRBY key increment member`: returns the new score.
fn zincrby(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    parse_and_add(key, args, ZaddOptions { incr: true, ..ZaddOptions::default() })
}

fn parse_and_add(key: &mut KeyView, mut args: &[&[u8]], mut options: ZaddOptions) -> CommandResult {
    while let Some((arg, remaining_args)) = args.split_first() {
        match arg {
            _ if is_keyword(arg, "NX") => options.nx = true,
            _ if is_keyword(arg, "XX") => options.xx = true,
            _ if is_keyword(arg, "GT") => options.gt = true,
            _ if is_keyword(arg, "LT") => options.lt = true,
            _ if is_keyword(arg, "CH") => options.ch = true,
            _ if is_keyword(arg, "INCR") => options.incr = true,
            _ => break,
        }
        args = remaining_args;
    }
    let ZaddOptions { nx, xx, gt, lt, incr, .. } = options;
    let (pairs, remaining_args) = args.as_chunks::<2>();
    if pairs.is_empty() || !remaining_args.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    if nx && xx {
        return Err(CommandError::text("ERR XX and NX options at the same time are not compatible"));
    }
    if nx && (gt || lt) || gt && lt {
        return Err(CommandError::text("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if incr && pairs.len() > 1 {
        return Err(CommandError::text("ERR INCR option supports a single increment-element pair"));
    }
    let members: Result<Vec<(f64, &[u8])>, CommandError> =
        pairs.iter().map(|&[score, name]| Ok((parse_double(score)?, name))).collect();
    add_members(key, &members?, options)
}

/// Adds `members` or updates their scores, except where a flag in `options`, such as `NX` or `GT`, prevents
/// the change. Returns the reply of `ZADD`.
pub(crate) fn add_members(
    key: &mut KeyView,
    members: &[(f64, &[u8])],
    options: ZaddOptions,
) -> CommandResult {
    key.check_kind(KIND)?;
    let ZaddOptions { nx, xx, gt, lt, ch, incr } = options;
    let (mut added_count, mut updated_count, mut incr_reply) = (0, 0, Reply::Null);
    for &(operand, name) in members {
        let old_score = key.score(name);
        if nx && old_score.is_some() {
            continue;
        }
        let score = if incr { old_score.unwrap_or(0.0) + operand } else { operand };
        if score.is_nan() {
            return Err(CommandError::text("ERR resulting score is not a number (NaN)"));
        }
        let is_skipped =
            old_score.map_or(xx, |old_score| gt && score <= old_score || lt && score >= old_score);
        if is_skipped {
            continue;
        }
        if old_score != Some(score) {
            if incr {
                key.increment(KIND, name, (0, operand), |key| {
                    key.set_score(name, score);
                });
            } else {
                key.set_score(name, score);
            }
            *(if old_score.is_none() { &mut added_count } else { &mut updated_count }) += 1;
        }
        incr_reply = Reply::Double(score);
    }
    Ok(if incr {
        incr_reply
    } else {
        Reply::Integer(if ch { added_count + updated_count } else { added_count })
    })
}
