//! `LMOVE`, `RPOPLPUSH` and their blocking variants, which move an element from one list to another. A move
//! consists of a read and two writes, which are atomic because they run in a transaction.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::ElementKind;

use crate::collection::CollectionCommand;
use crate::environment::Wait;
use crate::error::CommandResult;
use crate::key_view::End;
use crate::keyspace::DynKeyspace;
use crate::multi_pop::parse_timeout;
use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler, Traits};
use crate::value::write;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::List.command("lmove", 5, Handler::Keys(|cx, args| Box::pin(lmove(cx, args))))
        .flags("write denyoom").key_specs(&[key("RW access delete"), keys(2, 0, 1, "RW insert")])
        .events('l', |log| log.element_moved(log.arg_is(3, "LEFT"), log.arg_is(4, "LEFT")))
        .arguments("source:key destination:key wherefrom:<LEFT|RIGHT> whereto:<LEFT|RIGHT>").since("6.2.0")
        .complexity("O(log N) for N elements in the longer list")
        .summary("Transfer one value atomically from either end of the source list to either end of the destination"),
    Group::List.command("rpoplpush", 3, Handler::Keys(|cx, args| Box::pin(rpoplpush(cx, args))))
        .flags("write denyoom").key_specs(&[key("RW access delete"), keys(2, 0, 1, "RW insert")])
        .events('l', |log| log.element_moved(false, true))
        .arguments("source:key destination:key").since("1.2.0")
        .complexity("O(log N) for N elements in the longer list")
        .deprecated("6.2.0", "`LMOVE ... RIGHT LEFT`")
        .summary("Transfer one value atomically from the source's tail to the destination's head"),
    Group::List.command("blmove", 6, Handler::Keys(|cx, args| Box::pin(blocking_move(cx, args, lmove))))
        .flags("write denyoom blocking")
        .key_specs(&[key("RW access delete"), keys(2, 0, 1, "RW insert")])
        .with(Traits::MULTI_STEP)
        .events('l', |log| log.element_moved(log.arg_is(3, "LEFT"), log.arg_is(4, "LEFT")))
        .arguments("source:key destination:key wherefrom:<LEFT|RIGHT> whereto:<LEFT|RIGHT> timeout:double")
        .since("6.2.0").complexity("O(log N) for N elements in the longer list")
        .summary("Like LMOVE, but wait up to a timeout while the source is empty"),
    Group::List.command("brpoplpush", 4,
        Handler::Keys(|cx, args| Box::pin(blocking_move(cx, args, rpoplpush))))
        .flags("write denyoom blocking")
        .key_specs(&[key("RW access delete"), keys(2, 0, 1, "RW insert")])
        .with(Traits::MULTI_STEP).events('l', |log| log.element_moved(false, true))
        .arguments("source:key destination:key timeout:double").since("2.2.0")
        .complexity("O(log N) for N elements in the longer list")
        .deprecated("6.2.0", "`BLMOVE ... RIGHT LEFT`")
        .summary("Like RPOPLPUSH, but wait up to a timeout while the source is empty"),
];

/// `RPOPLPUSH source destination`.
async fn rpoplpush(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    move_element(cx, (args.get(1), End::Right), (args.get(2), End::Left)).await
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`.
async fn lmove(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let (from, to) = (End::parse(args.get(3))?, End::parse(args.get(4))?);
    move_element(cx, (args.get(1), from), (args.get(2), to)).await
}

async fn move_element(
    cx: &dyn DynKeyspace,
    (from, from_end): (&[u8], End),
    (to, to_end): (&[u8], End),
) -> CommandResult {
    let (pop_index, pop_command): (&[u8], &[u8]) =
        if from_end == End::Left { (b"0", b"lpop") } else { (b"-1", b"rpop") };
    let lindex = CollectionCommand::internal("lindex", super::lindex);
    let Reply::Bulk(element) = cx.query(lindex, from, &[pop_index]).await? else {
        return Ok(Reply::Null);
    };
    // Push before popping. Otherwise, if `from` and `to` are the same list and it has only one element, the
    // pop would delete the key, and the key's expiry would be lost.
    write(cx, to, if to_end == End::Left { b"lpush" } else { b"rpush" }, &[&element]).await?;
    write(cx, from, pop_command, &[]).await?;
    Ok(Reply::Bulk(element))
}

/// `BLMOVE` and `BRPOPLPUSH`, which take the arguments of their non-blocking variant, followed by a timeout.
/// `run` is the handler of that variant.
async fn blocking_move(
    cx: &dyn DynKeyspace,
    args: &OwnedArgs,
    run: impl AsyncFn(&dyn DynKeyspace, &OwnedArgs) -> CommandResult,
) -> CommandResult {
    let timeout = parse_timeout(args.get(args.len().saturating_sub(1)))?;
    let attempt = async || Ok(Some(run(cx, args).await?).filter(|reply| *reply != Reply::Null));
    let wait =
        Wait { keys: &[args.get(1)], kind: ElementKind::List, group: None, timeout, poll_interval: None };
    // As in Redis, a timeout yields a null array. In a transaction, the command replies like `LMOVE`.
    let empty_reply = if cx.is_in_transaction() { Reply::Null } else { Reply::NullArray };
    Ok(cx.serve_blocking(args, Some(wait), &|| Box::pin(attempt())).await?.unwrap_or(empty_reply))
}
