//! String commands on several keys, which may be on different nodes: `MGET`, `MSET`, `MSETNX`.
//!
//! `MGET` reads each key independently. `MSET` and `MSETNX` run as transactions.

use gyre_protocol::Reply;
use gyre_storage::{KeyRef, ValueView};

use crate::client::commands::gather::gather;
use crate::client::commands::records::Records;
use crate::client::commands::value::{exists, string_len};
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};
use crate::client::footprint::Footprint;

/// `MGET key …`.
pub async fn mget(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let footprint = Footprint::default();
    let (records, now) = (Records::read(cx, args.from(1), &footprint).await?, cx.now());
    records.iter().try_for_each(|record| footprint.add_value(cx, string_len(record, now)))?;
    // A key that holds a collection yields null, like a missing key.
    let texts = records.iter().map(|record| record.view(now).and_then(ValueView::text));
    Ok(Reply::Array(texts.map(|text| text.map_or(Reply::Null, Reply::bulk)).collect()))
}

/// `MSET key value …`.
pub async fn mset(cx: &CommandContext, args: &Arguments) -> CommandResult {
    set_all(cx, key_value_pairs(args, MSET_ARITY_ERROR)?).await?;
    Ok(Reply::Ok)
}

/// `MSETNX key value …`: sets all of the keys if none of them exists, and otherwise sets none.
pub async fn msetnx(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let pairs = key_value_pairs(args, MSETNX_ARITY_ERROR)?;
    let any_exists = gather(pairs.clone(), |(key, _)| exists(cx, key)).await?.contains(&true);
    if !any_exists {
        set_all(cx, pairs).await?;
    }
    Ok(Reply::Integer((!any_exists).into()))
}

const MSET_ARITY_ERROR: CommandError = CommandError::text("ERR wrong number of arguments for 'mset' command");
const MSETNX_ARITY_ERROR: CommandError =
    CommandError::text("ERR wrong number of arguments for 'msetnx' command");

/// A key and its value.
type Pair<'a> = (&'a [u8], &'a [u8]);

/// The key-value pairs in `args`. Returns `arity_error` if the last key has no value.
fn key_value_pairs(
    args: &Arguments,
    arity_error: CommandError,
) -> Result<impl Iterator<Item = Pair<'_>> + Clone, CommandError> {
    let pairs = args.from(1).step_by(2).zip(args.from(2).step_by(2));
    if args.len().is_multiple_of(2) { Err(arity_error) } else { Ok(pairs) }
}

/// Writes `pairs` in order, so the last value wins if a key occurs twice.
async fn set_all(
    cx: &CommandContext,
    pairs: impl Iterator<Item = Pair<'_>> + Clone,
) -> Result<(), CommandError> {
    // A transaction reads each key before writing it. Read all keys concurrently now, so that the writes
    // below do not wait for one read after another.
    if let Some(transaction) = cx.transaction() {
        transaction.read_many(cx, pairs.clone().map(|(key, _)| KeyRef::new(cx.db(), key))).await?;
    }
    for (key, value) in pairs {
        cx.write(cx.db(), key, Some(value), None).await?;
    }
    Ok(())
}
