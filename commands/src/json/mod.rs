//! JSON commands (`docs/json-and-bloom.md`). This module has those that span keys.

pub(crate) mod document;
mod path;
pub(crate) mod read;
#[cfg(test)]
mod tests;
pub(crate) mod update;

use gyre_protocol::{OwnedArgs, Reply};

use self::path::Path;
use crate::collection::{CollectionCommand, CollectionHandler};
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::gather::gather;
use crate::keyspace::DynKeyspace;
use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler, Traits};
use crate::value;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Json.command("json.mget", -3, Handler::Keys(|cx, args| Box::pin(mget(cx, args))))
        .flags("readonly").key_specs(&[keys(1, -2, 1, "RO access")]).arguments("key... path").since("8.0.0").complexity(COMPLEXITY)
        .summary("Read the same path of several documents atomically"),
    Group::Json.command("json.mset", -4, Handler::Keys(|cx, args| Box::pin(mset(cx, args))))
        .flags("write denyoom").key_specs(&[keys(1, -1, 3, "RW update")]).with(Traits::MULTI_STEP)
        .events('d', |log| log.updated("json.mset")).arguments("triplet:(key path value)...").since("8.0.0").complexity(COMPLEXITY)
        .summary("Like JSON.SET, for several documents in one transaction"),
    Group::Json.container("json.debug").since("8.0.0").summary("Inspect a document"),
    Group::Json.command("json.debug|memory", -3, Handler::NamedCollection(read::memory))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO")]).arguments("key [path]").since("8.0.0").complexity(COMPLEXITY)
        .summary("Report the size of the values at a path, as compact text"),
    Group::Json.help("json.debug|help").since("8.0.0"),
];

const COMPLEXITY: &str = "O(B) for a document of B bytes";

const fn read(name: &'static str, arity: isize, handler: CollectionHandler) -> CommandSpec {
    Group::Json
        .command(name, arity, Handler::Collection(handler))
        .flags("readonly")
        .key_specs(const { &[key("RO access")] })
        .since("8.0.0")
        .complexity(COMPLEXITY)
}

const fn write(name: &'static str, arity: isize, handler: CollectionHandler) -> CommandSpec {
    read(name, arity, handler).flags("write denyoom").key_specs(const { &[key("RW access update")] })
}

/// Like `JSON.GET`, but replies nil for another type or a missing path.
pub(crate) const MGET_ONE_KEY: CollectionCommand =
    CollectionCommand::internal("gyre.json.mget", |key, args| match read::get(key, args) {
        Err(error) if error == CommandError::WRONG_TYPE || error == Path::optional(args)?.not_found() => {
            Ok(Reply::Null)
        }
        result => result,
    });

/// Fails if a `JSON.SET` with one of the pairs of a path and a value would fail, after those before it. Changes nothing.
pub(crate) const CHECK_SET: CollectionCommand =
    CollectionCommand::internal("gyre.json.check", |key, args| {
        let copy = &mut key.clone().offloaded(&key.spill_space());
        args.chunks(2).try_fold(Reply::Ok, |_, pair| update::set(copy, pair))
    });

async fn mget(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let (path, footprint) = (args.get(args.len() - 1), Footprint::default());
    let values = gather(args.from(1).take(args.len() - 2), async |key| {
        let value = cx.query(MGET_ONE_KEY, key, &[path]).await?;
        footprint.add_value(cx, value.memory_bytes()).map(|()| value)
    });
    values.await.map(Reply::Array)
}

async fn mset(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let args = Vec::from_iter(args.from(1));
    let (triplets, []) = args.as_chunks() else {
        return Err(CommandError::text("ERR wrong number of arguments for 'json.mset' command"));
    };
    let mut by_key = std::collections::BTreeMap::<_, Vec<&[u8]>>::new();
    triplets.iter().for_each(|&[key, path, value]| by_key.entry(key).or_default().extend([path, value]));
    gather(&by_key, |(key, pairs)| cx.query(CHECK_SET, key, pairs)).await?;
    let mut reply = Reply::Ok;
    for [key, path, value] in triplets {
        if value::write(cx, key, b"json.set", &[path, value]).await? == Reply::Null {
            reply = Reply::Null;
        }
    }
    Ok(reply)
}
