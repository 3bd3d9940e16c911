//! Commands on keys of any type: `DEL`, `EXISTS`, `TYPE`, `RENAME`, `COPY`, `MOVE`.

use std::collections::HashSet;

use gyre_cluster::rmw::{ExpiryChange, Rmw, RmwReply, SetCondition};
use gyre_protocol::{Args, Reply};
use gyre_storage::{Record, ValueView};

use crate::client::commands::gather::sum;
use crate::client::commands::options;
use crate::client::commands::value::{exists, rmw_changed_key_count, type_name};
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult, collections};
use crate::client::footprint::Footprint;

const NO_SUCH_KEY: CommandError = CommandError::text("ERR no such key");
const SAME_KEY: CommandError = CommandError::text("ERR source and destination objects are the same");

/// `DEL key …`, `UNLINK key …`: how many of the keys existed.
pub async fn del(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let keys: HashSet<&[u8]> = args.from(1).collect();
    sum(keys, |key| rmw_changed_key_count(cx, key, Rmw::Delete)).await.map(Reply::Integer)
}

/// `EXISTS key …`, `TOUCH key …`: how many of the keys exist. A key that is named twice counts twice.
pub async fn count_existing(cx: &CommandContext, args: &Arguments) -> CommandResult {
    sum(args.from(1), async |key| exists(cx, key).await.map(i64::from)).await.map(Reply::Integer)
}

/// `TYPE key`.
pub async fn type_of(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let record = cx.read_metadata(cx.db(), args.get(1)).await?;
    Ok(Reply::simple(if record.is_live(cx.now()) {
        type_name(record.collection_kind(cx.now()))
    } else {
        "none"
    }))
}

/// `RENAME key newkey`.
pub async fn rename(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (from, to) = ((cx.db(), args.get(1)), (cx.db(), args.get(2)));
    if from == to {
        return if exists(cx, args.get(1)).await? { Ok(Reply::Ok) } else { Err(NO_SUCH_KEY) };
    }
    match transfer(cx, from, to, SetCondition::Always).await? {
        TransferOutcome::NoSource => Err(NO_SUCH_KEY),
        TransferOutcome::Done | TransferOutcome::DestinationExists => Ok(Reply::Ok),
    }
}

/// `RENAMENX key newkey`.
pub async fn renamenx(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (from, to) = ((cx.db(), args.get(1)), (cx.db(), args.get(2)));
    if from == to {
        return if exists(cx, args.get(1)).await? { Ok(Reply::Integer(0)) } else { Err(NO_SUCH_KEY) };
    }
    match transfer(cx, from, to, SetCondition::Nx).await? {
        TransferOutcome::NoSource => Err(NO_SUCH_KEY),
        TransferOutcome::Done => Ok(Reply::Integer(1)),
        TransferOutcome::DestinationExists => Ok(Reply::Integer(0)),
    }
}

/// `MOVE key db`.
pub async fn move_to_db(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let db = options::parse_database(args.get(2), cx.node().config.load().databases)?;
    if db == cx.db() {
        return Err(SAME_KEY);
    }
    let key = args.get(1);
    match transfer(cx, (cx.db(), key), (db, key), SetCondition::Nx).await? {
        TransferOutcome::Done => Ok(Reply::Integer(1)),
        TransferOutcome::NoSource | TransferOutcome::DestinationExists => Ok(Reply::Integer(0)),
    }
}

/// `COPY source destination [DB db] [REPLACE]`.
pub async fn copy(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let options = options::parse_copy(args.from(3), cx.node().config.load().databases)?;
    let to = (options.db.unwrap_or(cx.db()), args.get(2));
    if to == (cx.db(), args.get(1)) {
        return Err(SAME_KEY);
    }
    let record = cx.read(cx.db(), args.get(1)).await?;
    let condition = if options.replace { SetCondition::Always } else { SetCondition::Nx };
    let is_copied = write_copy(cx, &record, to, condition).await? == TransferOutcome::Done;
    Ok(Reply::Integer(i64::from(is_copied)))
}

/// The value of the last `DB` option of a `COPY` command.
pub fn copy_target_db(args: Args<'_>) -> Option<&[u8]> {
    args.get((3..args.len()).rfind(|&index| args.arg(index).eq_ignore_ascii_case(b"DB"))? + 1)
}

/// Writes the value in `record` to the key `to`, with the same encoding and expiry.
async fn write_copy(
    cx: &CommandContext,
    record: &Record,
    to: DbKey<'_>,
    condition: SetCondition,
) -> Result<TransferOutcome, CommandError> {
    let now = cx.now();
    let expiry = record.expiry(now);
    // A sparse string is stored without its runs of zeros, so the full value can be much larger than its
    // record. Count the difference against the memory budget.
    let _expansion = Footprint::for_expansion(cx, record.assembled_bytes(), record.bytes())?;
    let is_written = match record.view(now) {
        None => return Ok(TransferOutcome::NoSource),
        // Check for an existing destination first, to avoid copying a large value only to have the write
        // rejected.
        Some(_)
            if condition == SetCondition::Nx
                && cx.peek(to.0, to.1).await.is_some_and(|to| to.is_live(now)) =>
        {
            false
        }
        Some(ValueView::Elements(kind)) => {
            let only_if_absent = condition == SetCondition::Nx;
            collections::replace(cx, to, only_if_absent, expiry, collections::contents(record, kind)).await?
        }
        Some(view) => {
            let value = view.text().unwrap_or_default();
            let expiry = expiry.map_or(ExpiryChange::Clear, ExpiryChange::At);
            let set =
                Rmw::Set { value: &value, encoding: record.encoding(now), condition, expiry, get: false };
            cx.rmw(to.0, to.1, &set).await? == RmwReply::Done
        }
    };
    Ok(if is_written { TransferOutcome::Done } else { TransferOutcome::DestinationExists })
}

/// A database number and a key.
type DbKey<'a> = (u8, &'a [u8]);

/// The outcome of copying or moving a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferOutcome {
    /// The value and its expiry were written to the destination.
    Done,
    /// The source does not exist.
    NoSource,
    /// The destination already exists, and was left unchanged.
    DestinationExists,
}

/// Copies the key `from` to `to`, and deletes `from` if that succeeds.
async fn transfer(
    cx: &CommandContext,
    from: DbKey<'_>,
    to: DbKey<'_>,
    condition: SetCondition,
) -> Result<TransferOutcome, CommandError> {
    let record = cx.read(from.0, from.1).await?;
    let result = write_copy(cx, &record, to, condition).await?;
    if result == TransferOutcome::Done {
        cx.rmw(from.0, from.1, &Rmw::Delete).await?;
    }
    Ok(result)
}
