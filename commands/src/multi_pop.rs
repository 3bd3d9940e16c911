//! Commands that pop from the first non-empty one of several lists or sorted sets: `LMPOP`, `ZMPOP`, and the
//! blocking pops such as `BLPOP`.

use std::time::Duration;

use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::ElementKind;

use crate::args::{is_keyword, parse_at_least, parse_i64, parse_text};
use crate::environment::{Wait, finish_attempt};
use crate::error::{CommandError, CommandResult};
use crate::keyspace::DynKeyspace;
use crate::sorted_set::pop::{MPOP_MAX, MPOP_MIN};
use crate::spec::key_spec::{counted_keys, keys};
use crate::spec::{CommandSpec, Group, Handler, Traits};
use crate::value::write;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::List.command("lmpop", -4, Handler::Keys(|cx, args| Box::pin(mpop(cx, args.args(), LIST))))
        .flags("write movablekeys").key_specs(&[counted_keys(1, "RW access delete")])
        .events('l', |log| log.updated(if log.follows_keys(2, "LEFT") { "lpop" } else { "rpop" }))
        .arguments("numkeys:integer key... where:<LEFT|RIGHT> [COUNT count:integer]").since("7.0.0")
        .complexity("O(K + M log N) for K keys, M elements removed and a list of N elements")
        .summary("Find the first non-empty list among the keys, and take up to COUNT values off one of its ends"),
    Group::List.command("blpop", -3,
        Handler::Keys(|cx, args| Box::pin(blocking_pop(cx, args, ElementKind::List, b"lpop"))))
        .flags("write blocking").key_specs(&[keys(1, -2, 1, "RW access delete")])
        .with(Traits::BARRIER).events('l', |log| log.updated("lpop"))
        .arguments("key... timeout:double").since("2.0.0")
        .complexity("O(K + log N) for K keys and a list of N elements")
        .summary("Like LPOP on the first non-empty list; if all are empty, wait until a client of any node pushes a value"),
    Group::List.command("brpop", -3,
        Handler::Keys(|cx, args| Box::pin(blocking_pop(cx, args, ElementKind::List, b"rpop"))))
        .flags("write blocking").key_specs(&[keys(1, -2, 1, "RW access delete")])
        .with(Traits::BARRIER).events('l', |log| log.updated("rpop"))
        .arguments("key... timeout:double").since("2.0.0")
        .complexity("O(K + log N) for K keys and a list of N elements")
        .summary("Like RPOP on the first non-empty list; if all are empty, wait until a client of any node pushes a value"),
    Group::List.command("blmpop", -5, Handler::Keys(|cx, args| Box::pin(blocking_mpop(cx, args, LIST))))
        .flags("write blocking movablekeys").key_specs(&[counted_keys(2, "RW access delete")])
        .with(Traits::BARRIER)
        .events('l', |log| log.updated(if log.follows_keys(3, "LEFT") { "lpop" } else { "rpop" }))
        .arguments("timeout:double numkeys:integer key... where:<LEFT|RIGHT> [COUNT count:integer]")
        .since("7.0.0").complexity("O(K + M log N) for K keys, M elements removed and a list of N elements")
        .summary("Like LMPOP, but wait up to a timeout while all of the lists are empty"),
    Group::SortedSet.command("zmpop", -4,
        Handler::Keys(|cx, args| Box::pin(mpop(cx, args.args(), SORTED_SET))))
        .flags("write movablekeys").key_specs(&[counted_keys(1, "RW access delete")])
        .events('z', |log| log.updated(if log.follows_keys(2, "MIN") { "zpopmin" } else { "zpopmax" }))
        .arguments("numkeys:integer key... where:<MIN|MAX> [COUNT count:integer]").since("7.0.0")
        .complexity("O(K + M log N) for K keys, M members removed and a sorted set of N members")
        .summary("Find the first non-empty sorted set among the keys, and take up to COUNT members off one of its ends"),
    Group::SortedSet.command("bzpopmin", -3,
        Handler::Keys(|cx, args| Box::pin(blocking_pop(cx, args, ElementKind::SortedSet, b"zpopmin"))))
        .flags("write blocking fast").key_specs(&[keys(1, -2, 1, "RW access delete")])
        .with(Traits::BARRIER).events('z', |log| log.updated("zpopmin"))
        .arguments("key... timeout:double").since("5.0.0")
        .complexity("O(K + log N) for K keys and a sorted set of N members")
        .summary("Like ZPOPMIN on the first non-empty key; if all are empty, wait until a client of any node adds a member"),
    Group::SortedSet.command("bzpopmax", -3,
        Handler::Keys(|cx, args| Box::pin(blocking_pop(cx, args, ElementKind::SortedSet, b"zpopmax"))))
        .flags("write blocking fast").key_specs(&[keys(1, -2, 1, "RW access delete")])
        .with(Traits::BARRIER).events('z', |log| log.updated("zpopmax"))
        .arguments("key... timeout:double").since("5.0.0")
        .complexity("O(K + log N) for K keys and a sorted set of N members")
        .summary("Like ZPOPMAX on the first non-empty key; if all are empty, wait until a client of any node adds a member"),
    Group::SortedSet.command("bzmpop", -5,
        Handler::Keys(|cx, args| Box::pin(blocking_mpop(cx, args, SORTED_SET))))
        .flags("write blocking movablekeys").key_specs(&[counted_keys(2, "RW access delete")])
        .with(Traits::BARRIER)
        .events('z', |log| log.updated(if log.follows_keys(3, "MIN") { "zpopmin" } else { "zpopmax" }))
        .arguments("timeout:double numkeys:integer key... where:<MIN|MAX> [COUNT count:integer]")
        .since("7.0.0")
        .complexity("O(K + M log N) for K keys, M members removed and a sorted set of N members")
        .summary("Like ZMPOP, but wait up to a timeout while all of the keys are empty"),
];

/// Describes how to pop from either end of a list or a sorted set.
#[derive(Clone, Copy)]
struct PopCommands {
    kind: ElementKind,
    /// For each end, its keyword and the command that pops from it.
    pops: [(&'static str, &'static [u8]); 2],
}

const LIST: PopCommands =
    PopCommands { kind: ElementKind::List, pops: [("left", b"lpop"), ("right", b"rpop")] };
const SORTED_SET: PopCommands = PopCommands {
    kind: ElementKind::SortedSet,
    pops: [("min", MPOP_MIN.name.as_bytes()), ("max", MPOP_MAX.name.as_bytes())],
};

/// `BLPOP key … timeout`, `BRPOP`, `BZPOPMIN`, `BZPOPMAX`: returns the key and the element popped from it.
/// `name` is the non-blocking command to try on each key, such as `lpop`.
async fn blocking_pop(
    cx: &dyn DynKeyspace,
    args: &OwnedArgs,
    kind: ElementKind,
    name: &[u8],
) -> CommandResult {
    let keys: Vec<&[u8]> = args.from(1).take(args.len().saturating_sub(2)).collect();
    let timeout = parse_timeout(args.get(args.len().saturating_sub(1)))?;

    let attempt = async || {
        for key in &keys {
            let popped = match write(cx, key, name, &[]).await? {
                Reply::Bulk(element) => vec![Reply::Bulk(element)],
                Reply::Pairs(pairs) => {
                    pairs.into_iter().flat_map(|(member, score)| [member, score]).collect()
                }
                Reply::Array(member) => member,
                _ => continue,
            };
            if !popped.is_empty() {
                return Ok(Some(Reply::Array([Reply::bulk(*key)].into_iter().chain(popped).collect())));
            }
        }
        Ok(None)
    };
    let wait = Some(Wait { keys: &keys, kind, group: None, timeout, poll_interval: None });
    Ok(cx.serve_blocking(args, wait, &|| Box::pin(attempt())).await?.unwrap_or(Reply::NullArray))
}

/// `LMPOP numkeys key … LEFT|RIGHT [COUNT count]` and `ZMPOP numkeys key … MIN|MAX [COUNT count]`.
async fn mpop(cx: &dyn DynKeyspace, args: Args<'_>, ends: PopCommands) -> CommandResult {
    let numkeys = parse_at_least(1, args.arg(1), "ERR numkeys should be greater than 0")?;
    let direction_index =
        numkeys.checked_add(2).filter(|index| *index < args.len()).ok_or(CommandError::SYNTAX)?;
    let end = ends.pops.into_iter().find(|(keyword, _)| is_keyword(args.arg(direction_index), keyword));
    let (_, name) = end.ok_or(CommandError::SYNTAX)?;
    let count = match args.from(direction_index + 1).iter().collect::<Vec<&[u8]>>()[..] {
        [] => b"1",
        [option, count, ..]
            if is_keyword(option, "count") && !parse_i64(count).is_ok_and(|count| count > 0) =>
        {
            return Err(CommandError::text("ERR count should be greater than 0"));
        }
        [option, count] if is_keyword(option, "count") => count,
        _ => return Err(CommandError::SYNTAX),
    };
    for key in args.from(2).iter().take(numkeys) {
        match write(cx, key, name, &[count]).await? {
            Reply::NullArray => {}
            Reply::Array(popped) if popped.is_empty() => {}
            popped => return Ok(cx.assemble_reply(Reply::Array(vec![Reply::bulk(key), popped]))),
        }
    }
    Ok(Reply::NullArray)
}

/// `BLMPOP` and `BZMPOP`, which take a timeout followed by the arguments of [`mpop`].
async fn blocking_mpop(cx: &dyn DynKeyspace, args: &OwnedArgs, ends: PopCommands) -> CommandResult {
    let timeout = parse_timeout(args.get(1))?;
    let keys =
        Vec::from_iter(const { counted_keys(2, "") }.indexes(args.args()).map(|index| args.get(index)));
    let attempt = async || {
        // Skip one argument, so that the timeout is at index 0, where `mpop` expects the command name.
        let reply = mpop(cx, args.args().from(1), ends).await;
        finish_attempt(cx, args, reply.map(|reply| (reply != Reply::NullArray).then_some(reply))).await
    };
    let wait = Some(Wait { keys: &keys, kind: ends.kind, group: None, timeout, poll_interval: None });
    Ok(cx.serve_blocking(args, wait, &|| Box::pin(attempt())).await?.unwrap_or(Reply::NullArray))
}

/// Parses a timeout in seconds. Returns `None` for 0, which means no limit.
pub(crate) fn parse_timeout(text: &[u8]) -> Result<Option<Duration>, CommandError> {
    let invalid_error = CommandError::text("ERR timeout is not a float or out of range");
    match parse_text::<f64>(text) {
        Some(seconds) if seconds < 0.0 => Err(CommandError::text("ERR timeout is negative")),
        Some(0.0) => Ok(None),
        Some(seconds) => Duration::try_from_secs_f64(seconds).map(Some).map_err(|_| invalid_error),
        None => Err(invalid_error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_a_number_of_seconds_that_may_be_fractional() {
        assert_eq!(parse_timeout(b"0"), Ok(None));
        assert_eq!(parse_timeout(b"0.25"), Ok(Some(Duration::from_millis(250))));
        for (text, expected) in [
            (&b"-1"[..], "ERR timeout is negative"),
            (b"x", "ERR timeout is not a float or out of range"),
            (b"nan", "ERR timeout is not a float or out of range"),
            (b"1e300", "ERR timeout is not a float or out of range"),
        ] {
            assert_eq!(parse_timeout(text), Err(CommandError::text(expected)));
        }
    }
}
