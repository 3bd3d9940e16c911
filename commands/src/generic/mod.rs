//! Commands on keys of any type: `DEL`, `EXISTS`, `TYPE`, `RENAME`, `COPY`, `MOVE`.

pub(crate) mod dump;
pub(crate) mod expiry;
pub(crate) mod object;
pub(crate) mod sort;

use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_storage::{Record, UnixMillis};

use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;
use crate::multi_key::NewCollection;
use crate::operation::{BulkWrite, ExpiryChange, Rmw, RmwReply, SetCondition};
use crate::options;
use crate::replace::{needs_bulk_write, replace, write_bulk_if};
use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler, KeyOp, Traits};
use crate::value::{exists, string_of, substring, type_name};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Generic.command("del", -2, Handler::EachKey(|| KeyOp::rmw(Rmw::Delete)))
        .flags("write").key_specs(&[keys(1, -1, 1, "RM delete")]).events('g', |log| log.replaced("del"))
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments("key...").since("1.0.0")
        .complexity("O(1) for one key, whatever it holds; O(K log K) for K keys, which are deleted in one transaction")
        .summary("Replace keys with tombstones, atomically, and report how many of them existed"),
    Group::Generic.command("unlink", -2, Handler::EachKey(|| KeyOp::rmw(Rmw::Delete)))
        .flags("write fast").key_specs(&[keys(1, -1, 1, "RM delete")]).events('g', |log| log.replaced("del"))
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments("key...").since("4.0.0")
        .complexity("O(1) for one key, whatever it holds; O(K log K) for K keys, which are deleted in one transaction")
        .summary("Same as DEL; in Gyre, both commands free the space later, in the background"),
    Group::Generic.command("exists", -2, Handler::EachKey(|| KeyOp::read_metadata(count_existing)))
        .flags("readonly fast").key_specs(&[keys(1, -1, 1, "RO")])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments("key...").since("1.0.0").complexity("O(K) for K keys")
        .summary("Count how many of the named keys are present"),
    Group::Generic.command("type", 2, Handler::Key(|_, _| Ok(KeyOp::read_metadata(type_of))))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("1.0.0")
        .summary("Report the type of a key's value: string, hash, list, set, zset, stream, ReJSON-RL, MBbloom-- or none"),
    Group::Generic.command("touch", -2, Handler::EachKey(|| KeyOp::read_metadata(count_existing)))
        .flags("readonly fast").key_specs(&[keys(1, -1, 1, "RO")])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments("key...").since("3.2.1").complexity("O(K) for K keys")
        .summary("Same as EXISTS: count how many of the named keys are present"),
    Group::Generic.command("rename", 3, Handler::Keys(|cx, args| Box::pin(rename(cx, args))))
        .flags("write").key_specs(&[key("RW access delete"), keys(2, 0, 1, "OW update")])
        .events('g', |log| log.key_moved("rename_from", "rename_to"))
        .arguments("key newkey:key").since("1.0.0")
        .complexity("O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten")
        .summary("Give a key a new name atomically, keeping its expiry and overwriting any key that already has that name"),
    Group::Generic.command("renamenx", 3, Handler::Keys(|cx, args| Box::pin(renamenx(cx, args))))
        .flags("write fast").key_specs(&[key("RW access delete"), keys(2, 0, 1, "OW insert")])
        .events('g', |log| log.key_moved("rename_from", "rename_to"))
        .arguments("key newkey:key").since("1.0.0")
        .complexity("O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten")
        .summary("Like RENAME, but do nothing if the target name is taken"),
    Group::Generic.command("copy", -3, Handler::Keys(|cx, args| Box::pin(copy(cx, args))))
        .flags("write denyoom").key_specs(&[key("RO access"), keys(2, 0, 1, "OW update")])
        .events('g', |log| log.recreated("copy_to")).target_db(copy_target_db)
        .arguments("source:key destination:key [DB destination-db:integer] [REPLACE]").since("6.2.0")
        .complexity("O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten")
        .summary("Duplicate a value and its expiry under another name, optionally in another database"),
    Group::Generic.command("move", 3, Handler::Keys(|cx, args| Box::pin(move_to_db(cx, args))))
        .flags("write fast").key_specs(&[key("RW access update")]).with(Traits::BARRIER)
        .with(Traits::MULTI_STEP).events('g', |log| log.key_moved("move_from", "move_to"))
        .target_db(|args| args.get(2))
        .arguments("key db:integer").since("1.0.0")
        .complexity("O(N log N) for a collection of N elements; O(B) for a string of B bytes. The whole value is rewritten")
        .summary("Transfer a key and its expiry to a different database, unless that database already has a key with the same name"),
];

const NO_SUCH_KEY: CommandError = CommandError::text("ERR no such key");
const SAME_KEY: CommandError = CommandError::text("ERR source and destination objects are the same");

/// `EXISTS` and `TOUCH` for one key: 1 if it exists, and 0 otherwise. The caller sums the results of all
/// keys.
fn count_existing(record: &Record, _: Args<'_>, now: UnixMillis) -> CommandResult {
    Ok(Reply::Integer(record.is_live(now).into()))
}

/// `TYPE key`.
fn type_of(record: &Record, _: Args<'_>, now: UnixMillis) -> CommandResult {
    Ok(Reply::simple(if record.is_live(now) { type_name(record.collection_kind(now)) } else { "none" }))
}

/// `RENAME key newkey`.
async fn rename(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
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
async fn renamenx(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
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
async fn move_to_db(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let db = options::parse_database(args.get(2), cx.database_count())?;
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
async fn copy(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let options = options::parse_copy(args.from(3), cx.database_count())?;
    let to = (options.db.unwrap_or(cx.db()), args.get(2));
    if to == (cx.db(), args.get(1)) {
        return Err(SAME_KEY);
    }
    let condition = if options.replace { SetCondition::Always } else { SetCondition::Nx };
    let is_copied = write_copy(cx, (cx.db(), args.get(1)), to, condition).await? == TransferOutcome::Done;
    Ok(Reply::Integer(i64::from(is_copied)))
}

/// The value of the last `DB` option of a `COPY` command.
fn copy_target_db(args: Args<'_>) -> Option<&[u8]> {
    args.get((3..args.len()).rfind(|&index| args.arg(index).eq_ignore_ascii_case(b"DB"))? + 1)
}

/// Writes the value of `from` to the key `to`, with the same encoding and expiry.
async fn write_copy(
    cx: &dyn DynKeyspace,
    from: DbKey<'_>,
    to: DbKey<'_>,
    condition: SetCondition,
) -> Result<TransferOutcome, CommandError> {
    let record = &cx.read_summary(from.0, from.1).await?;
    let now = cx.now();
    let expiry = record.expiry(now);
    if !record.is_live(now) {
        return Ok(TransferOutcome::NoSource);
    }
    // Check for an existing destination first, to avoid copying a large value only to have the write rejected.
    let only_if_absent = condition == SetCondition::Nx;
    if only_if_absent && cx.peek(to.0, to.1).await.is_some_and(|to| to.is_live(now)) {
        return Ok(TransferOutcome::DestinationExists);
    }
    let len = record.text(now).map_or(0, |text| text.len());
    let is_written = match record.collection_kind(now) {
        Some(kind) => {
            // For a large collection, `read_summary` may have omitted the elements, which are needed now.
            let record = if record.is_summary() { cx.read(from.0, from.1).await? } else { record.clone() };
            let elements =
                crate::order::scan_for_copy(record.elements().expect("the key holds a collection"), kind);
            replace(cx, to, only_if_absent, expiry, NewCollection { kind, elements }).await?
        }
        None if needs_bulk_write(cx, to.1, len, std::slice::from_ref(record)) => {
            let record = record.clone();
            let write =
                BulkWrite::replace_with_string(len, expiry, move |range| substring(&record, now, range));
            write_bulk_if(cx, to, only_if_absent, write).await?
        }
        None => {
            // A sparse string is stored without its runs of zeros, so the full value can be much larger than its
            // record. Count the difference against the memory budget.
            let _expansion = Footprint::for_expansion(cx, record.assembled_bytes(), record.bytes())?;
            let value = string_of(record, now)?.expect("the key is live");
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
    cx: &dyn DynKeyspace,
    from: DbKey<'_>,
    to: DbKey<'_>,
    condition: SetCondition,
) -> Result<TransferOutcome, CommandError> {
    let result = write_copy(cx, from, to, condition).await?;
    if result == TransferOutcome::Done {
        cx.rmw(from.0, from.1, &Rmw::Delete).await?;
    }
    Ok(result)
}
