//! String commands on several keys, which may be on different nodes: `MGET`, `MSET`, `MSETNX`.
//!
//! Each of these commands runs as a transaction if it names several keys, and is therefore atomic.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{Record, ValueView};
use itertools::Itertools;

use crate::args::parse_at_least;
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::gather::gather;
use crate::keyspace::{DynKeyspace, Pair};
use crate::operation::Rmw;
use crate::options::{SetCondition, SetOptions, parse_set_options};
use crate::range_reply::PIECE_BYTES;
use crate::records::Records;
use crate::spec::key_spec::{counted_pairs, keys};
use crate::spec::{CommandSpec, ExpiryArgument, Group, Handler, Traits};
use crate::value::{exists, is_streamed, string_len, string_reply};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::String.command("mget", -2, Handler::Keys(|cx, args| Box::pin(mget(cx, args))))
        .flags("readonly fast").key_specs(&[keys(1, -1, 1, "RO access")])
        .tips(&["request_policy:multi_shard"])
        .arguments("key...").since("1.0.0").complexity("O(K) for K keys")
        .summary("Read several strings atomically"),
    Group::String.command("mset", -3, Handler::Keys(|cx, args| Box::pin(mset(cx, args))))
        .flags("write denyoom").key_specs(&[keys(1, -1, 2, "OW update")])
        .events('$', |log| log.strings_set(false))
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .arguments("data:(key value)...").since("1.0.1")
        .complexity("O(K log K) for K keys, which are written in one transaction")
        .summary("Write several strings in one transaction, even if they are on different nodes"),
    Group::String.command("msetnx", -3, Handler::Keys(|cx, args| Box::pin(msetnx(cx, args))))
        .flags("write denyoom").key_specs(&[keys(1, -1, 2, "OW insert")]).with(Traits::MULTI_STEP)
        .events('$', |log| log.strings_set(false))
        .arguments("data:(key value)...").since("1.0.1")
        .complexity("O(K log K) for K keys, which are written in one transaction")
        .summary("Like MSET, but write nothing if any of the keys already exists"),
    Group::String.command("msetex", -4, Handler::Keys(|cx, args| Box::pin(msetex(cx, args))))
        .flags("write denyoom movablekeys").key_specs(&[counted_pairs(1, "OW update")]).with(Traits::MULTI_STEP)
        .events('$', |log| log.strings_set_after_expiry(log.has_option(log.args.len() - 2, "KEEPTTL"))).expiry(ExpiryArgument::AroundList(2))
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"])
        .arguments("numkeys:integer data:(key value)... [condition:<NX|XX>] [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|KEEPTTL>]")
        .since("8.4.0").complexity("O(K log K) for K keys, which are written in one transaction")
        .summary("Like MSET, with an expiry, and optionally only if all or none of the keys exist"),
];

/// `MGET key …`.
async fn mget(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let footprint = Footprint::default();
    let (records, now) = (Records::read(cx, args.from(1), &footprint).await?, cx.now());
    // Charge the values to the node's memory budget before they are copied into the reply.
    let is_deferred =
        |record: &Record| is_streamed(record) && record.text(now).is_some() && cx.can_defer_reply();
    let len =
        |record| string_len(record, now).min(if is_deferred(record) { PIECE_BYTES } else { usize::MAX });
    records.iter().try_for_each(|record| footprint.add_value(cx, len(record)))?;
    let mut replies = Vec::with_capacity(records.iter().len());
    for record in records.iter() {
        replies.push(if is_deferred(record) {
            string_reply(cx, record.clone(), now).await?
        } else {
            // A key that holds a collection yields null, like a missing key.
            record.view(now).and_then(ValueView::text).map_or(Reply::Null, Reply::bulk)
        });
    }
    Ok(cx.assemble_reply(Reply::Array(replies)))
}

/// `MSET key value …`.
async fn mset(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    cx.write_many(&key_value_pairs(args, MSET_ARITY_ERROR)?).await?;
    Ok(Reply::Ok)
}

/// `MSETNX key value …`: sets all of the keys if none of them exists, and otherwise sets none.
async fn msetnx(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let pairs = key_value_pairs(args, MSETNX_ARITY_ERROR)?;
    let any_exists = gather(&pairs, |(key, _)| exists(cx, key)).await?.contains(&true);
    if !any_exists {
        cx.write_many(&pairs).await?;
    }
    Ok(Reply::Integer((!any_exists).into()))
}

const MSET_ARITY_ERROR: CommandError = CommandError::text("ERR wrong number of arguments for 'mset' command");
const MSETNX_ARITY_ERROR: CommandError =
    CommandError::text("ERR wrong number of arguments for 'msetnx' command");

/// The key-value pairs in `args`. Returns `arity_error` if the last key has no value.
fn key_value_pairs(args: &OwnedArgs, arity_error: CommandError) -> Result<Vec<Pair<'_>>, CommandError> {
    let pairs = args.from(1).step_by(2).zip(args.from(2).step_by(2));
    if args.len().is_multiple_of(2) { Err(arity_error) } else { Ok(pairs.collect()) }
}

/// `MSETEX numkeys key value … [NX | XX] [expiration]`: returns whether the keys were written.
async fn msetex(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    const BAD_COUNT: &str = "ERR invalid numkeys value";
    let count = parse_at_least(1, args.get(1), BAD_COUNT)?;
    i32::try_from(count).map_err(|_| CommandError::text(BAD_COUNT))?;
    let pairs: Vec<Pair<'_>> = args.from(2).tuples().take(count).collect();
    if pairs.len() < count {
        return Err(CommandError::text("ERR wrong number of key-value pairs"));
    }
    let SetOptions { condition, expiry, .. } =
        parse_set_options(args.from(2 + 2 * count), cx.now(), "msetex")?;
    if condition != SetCondition::Always
        && gather(&pairs, |(key, _)| exists(cx, key)).await?.contains(&(condition == SetCondition::Nx))
    {
        return Ok(Reply::Integer(0));
    }
    for (key, value) in pairs {
        cx.rmw(
            cx.db(),
            key,
            &Rmw::Set { value, encoding: None, condition: SetCondition::Always, expiry, get: false },
        )
        .await?;
    }
    Ok(Reply::Integer(1))
}
