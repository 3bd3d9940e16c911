//! Commands on hashes, sets, sorted sets, lists and streams. [`gyre_collections`] implements them, and this
//! module runs them on the cluster's keys.
//!
//! A command that may change one key runs on the key's primary. A read-only command runs on the coordinator.
//! Commands that change several keys are [transactions](crate::client::transaction).

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::outcome::Failure;
use gyre_cluster::rmw::{self, Rmw, RmwReply, limits, put_command};
use gyre_collections::{
    CollectionError, CollectionReply, End, KeyView, NewCollection, find, find_multi_key, named_element_ids,
    replace_args, stream,
};
use gyre_protocol::Reply;
use gyre_storage::{ElementKind, KeyRef, Record, UnixMillis};

use crate::client::commands::args::is;
use crate::client::commands::options::integer;
use crate::client::commands::records::Records;
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};
use crate::client::footprint::{Footprint, abort_with_limit_error};
use crate::client::table;

/// A set operation such as `SUNION a a a` may name a key several times, and processes the key's members each
/// time. The extra members that it processes because of such repetitions are limited to this constant or to
/// the total number of members in the distinct keys, whichever is greater.
const REPEATED_MEMBERS_MAX: usize = 4 << 20;
/// The overhead that [`replace`] counts against the memory budget for each element that it writes, in
/// addition to the bytes of the element's name and value.
const ELEMENT_OVERHEAD_BYTES: usize = 128;

/// Commands that pick random elements.
const RANDOM_COMMANDS: [&str; 3] = ["srandmember", "hrandfield", "zrandmember"];

impl From<CollectionError> for CommandError {
    fn from(error: CollectionError) -> CommandError {
        if error == CollectionError::WRONG_TYPE {
            CommandError::WRONG_TYPE
        } else {
            CommandError::Text(error.0)
        }
    }
}

/// Runs a command on a single key.
pub async fn run(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (name, key) = (args.get(0), args.get(1));
    let argv: Vec<&[u8]> = args.from(2).collect();
    let is_write = table::lookup(name).is_some_and(|command| command.flags.contains("write"));
    if is_write { write(cx, key, name, &argv).await } else { read(cx, key, name, &argv).await }
}

/// Runs the command `name`, which only reads `key`.
pub async fn read(cx: &CommandContext, key: &[u8], name: &[u8], args: &[&[u8]]) -> CommandResult {
    let record =
        match cx.read_elements(cx.db(), key, ReadMode::Record, || named_element_ids(name, args)).await {
            // The collection is large and not in memory. In that case most commands run on the primary (see
            // the next arm). A command that picks random elements reads the whole collection instead, because
            // the primary's random seed changes only once per millisecond, so consecutive commands would pick
            // the same elements there.
            Err(CommandError::Cluster(Failure::LargeCollection))
                if RANDOM_COMMANDS.iter().any(|random_command| is(name, random_command)) =>
            {
                cx.read(cx.db(), key).await?
            }
            Err(CommandError::Cluster(Failure::LargeCollection)) => {
                return read_on_primary(cx, key, name, args).await;
            }
            result => result?,
        };
    read_from_record(&record, cx.now(), name, args).map(reply)
}

/// Runs the read-only command `name` on `record`.
pub fn read_from_record(
    record: &Record,
    now: UnixMillis,
    name: &[u8],
    args: &[&[u8]],
) -> Result<CollectionReply, CommandError> {
    run_on_collection(&mut collection_of(record, now), name, args)
}

/// Runs the read-only command `name` on `collection`.
fn run_on_collection(
    collection: &mut KeyView,
    name: &[u8],
    args: &[&[u8]],
) -> Result<CollectionReply, CommandError> {
    Ok((find(name).ok_or(CommandError::SYNTAX)?.run)(collection, args)?)
}

/// Runs a read-only command on the key's primary, for a large collection that is not in memory. The primary
/// waits until the collection is loaded.
async fn read_on_primary(cx: &CommandContext, key: &[u8], name: &[u8], args: &[&[u8]]) -> CommandResult {
    let commands = encode_command(name, args);
    let cx = cx.without_receipts();
    single_result(
        cx.run_on_primary(KeyRef::new(cx.db(), key), &Rmw::Collection { commands: &commands }).await?,
    )
    .map(reply)
}

/// Reads the collection at `key`.
pub async fn read_collection(cx: &CommandContext, key: &[u8]) -> Result<KeyView, CommandError> {
    Ok(collection_of(&cx.read(cx.db(), key).await?, cx.now()))
}

/// The collection in `record` at the time `now`, for read-only use.
pub fn collection_of(record: &Record, now: UnixMillis) -> KeyView {
    // The last argument is the actor ID. Nothing is written, so any ID will do. A random ID is used because
    // the ID is also mixed into the random seed of commands such as `SRANDMEMBER`.
    rmw::key_view(record, now, rand::random())
}

/// Runs the command `name` on the primary of `key`.
pub async fn write(cx: &CommandContext, key: &[u8], name: &[u8], args: &[&[u8]]) -> CommandResult {
    write_in_db(cx, cx.db(), key, name, args).await.map(reply)
}

/// Runs the command `name` on the primary of `key` in database `db`.
pub async fn write_in_db(
    cx: &CommandContext,
    db: u8,
    key: &[u8],
    name: &[u8],
    arguments: &[&[u8]],
) -> Result<CollectionReply, CommandError> {
    let commands = encode_command(name, arguments);
    single_result(cx.rmw(db, key, &Rmw::Collection { commands: &commands }).await?)
}

/// Encodes a single command so that it can be sent to the key's primary.
fn encode_command(name: &[u8], args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_command(&mut bytes, name, args.iter().copied());
    bytes
}

/// Extracts the result of a single command from the primary's reply.
pub fn single_result(reply: RmwReply) -> Result<CollectionReply, CommandError> {
    let RmwReply::Replies(results) = reply else { return Err(CommandError::SYNTAX) };
    Ok(results.into_iter().next().ok_or(CommandError::SYNTAX)??)
}

/// Converts `result` into a RESP reply.
pub fn reply(result: CollectionReply) -> Reply {
    let convert_all = |items: Vec<CollectionReply>| items.into_iter().map(reply).collect::<Vec<Reply>>();
    match result {
        CollectionReply::Nil => Reply::Null,
        CollectionReply::NilArray => Reply::NullArray,
        CollectionReply::Ok => Reply::Ok,
        CollectionReply::Integer(number) => Reply::Integer(number),
        CollectionReply::Bytes(bytes) => Reply::Bulk(bytes),
        CollectionReply::Double(number) => Reply::Double(number),
        CollectionReply::Decimal(digits) => Reply::Decimal(digits),
        CollectionReply::Array(items) => Reply::Array(convert_all(items)),
        CollectionReply::Set(items) => Reply::Set(convert_all(items)),
        CollectionReply::Map(items) => Reply::Map(pairs(items)),
        CollectionReply::Pairs(items) => Reply::Pairs(pairs(items)),
    }
}

/// Converts `items` into RESP replies, and groups every two consecutive replies into a pair.
fn pairs(items: Vec<CollectionReply>) -> Vec<(Reply, Reply)> {
    let (mut pairs, mut items) = (Vec::with_capacity(items.len() / 2), items.into_iter().map(reply));
    pairs.extend(std::iter::from_fn(|| Some((items.next()?, items.next()?))));
    pairs
}

/// Runs a command that reads several keys and may store its result in a destination key, such as
/// `SUNIONSTORE`.
pub async fn run_multi_key(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let command = find_multi_key(args.get(0)).ok_or(CommandError::SYNTAX)?;
    let argv: Vec<&[u8]> = args.from(1).collect();
    let keys = (command.key_positions)(&argv)?;
    let sources = argv.get(keys.sources).unwrap_or_default();
    let output = {
        let footprint = Footprint::default();
        footprint.add_values(cx, sources.len() * size_of::<KeyView>())?;
        let records = Records::read(cx, sources.iter().copied(), &footprint).await?;
        check_repeated_sources(&records)?;
        let sources: Vec<KeyView> = records.iter().map(|record| collection_of(record, cx.now())).collect();
        (command.run)(&sources, &argv)?
    };
    let destination = keys.destination.and_then(|index| argv.get(index).copied());
    if let (Some(destination), Some(collection)) = (destination, output.new_collection) {
        replace(cx, (cx.db(), destination), false, None, collection).await?;
    }
    Ok(reply(output.reply))
}

/// Rejects a command that names the same source keys so often that most of its time and memory would be spent
/// on the repetitions. See [`REPEATED_MEMBERS_MAX`].
fn check_repeated_sources(records: &Records) -> Result<(), CommandError> {
    let member_count = |record: &Record| {
        record
            .elements()
            .map_or(0, |elements| elements.len(ElementKind::Set) + elements.len(ElementKind::SortedSet))
    };
    let distinct_members: usize = records.distinct_records().iter().map(member_count).sum();
    let repeated_members = records.iter().map(member_count).sum::<usize>() - distinct_members;
    if repeated_members > distinct_members.max(REPEATED_MEMBERS_MAX) {
        return Err(CommandError::text(
            "ERR repeated keys add more than 4194304 members to the input: name each key once",
        ));
    }
    Ok(())
}

/// Replaces the value of a key with `collection`. `to` consists of the database number and the key. If
/// `only_if_absent` is true and the key exists, leaves the key unchanged and returns `false`.
pub async fn replace(
    cx: &CommandContext,
    to: (u8, &[u8]),
    only_if_absent: bool,
    expiry: Option<UnixMillis>,
    collection: NewCollection,
) -> Result<bool, CommandError> {
    if collection.elements.is_empty() {
        cx.rmw(to.0, to.1, &Rmw::Delete).await?;
        return Ok(true);
    }
    // Check the collection's size limits first. The primary checks them too, but if the key holds a string,
    // that string would already have been deleted (see below) when the primary rejects the collection.
    limits::check_collection(to.1, collection.elements.len())
        .map_err(|error| abort_with_limit_error(cx, error.into()))?;
    let footprint = Footprint::default();
    footprint
        .add_value(cx, collection.elements.iter().map(|(name, value)| name.len() + value.len()).sum())?;
    footprint.add_values(cx, collection.elements.len() * ELEMENT_OVERHEAD_BYTES)?;
    let args = replace_args(only_if_absent, expiry, collection);
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let result = write_in_db(cx, to.0, to.1, b"gyre.replace", &args).await;
    let result = match result {
        // The key holds a string, which must be deleted in the same transaction.
        Err(CommandError::WRONG_TYPE) if cx.transaction().is_none() => {
            return Err(CommandError::NeedsTransaction);
        }
        Err(CommandError::WRONG_TYPE) => {
            cx.rmw(to.0, to.1, &Rmw::Delete).await?;
            write_in_db(cx, to.0, to.1, b"gyre.replace", &args).await?
        }
        other => other?,
    };
    Ok(result == CollectionReply::Ok)
}

/// The elements of `record`, in the form that [`replace`] takes.
pub fn contents(record: &Record, kind: ElementKind) -> NewCollection {
    if kind == ElementKind::Stream {
        let stream_kinds = [ElementKind::Stream, ElementKind::StreamEntry].into_iter();
        let elements = stream_kinds.flat_map(|kind| {
            record.elements().into_iter().flat_map(move |record_elements| record_elements.iter(kind, 0))
        });
        return NewCollection { kind, elements: elements.map(stream::pack_element).collect() };
    }
    let elements = record.elements().into_iter().flat_map(|elements| elements.iter(kind, 0));
    let elements = elements.map(|element| (element.name().to_vec(), element.value().to_vec()));
    NewCollection { kind, elements: elements.collect() }
}

/// `SMOVE source destination member`.
pub async fn smove(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (from, to, member) = (args.get(1), args.get(2), args.get(3));
    let source = read_collection(cx, from).await?;
    if source.is_absent() {
        return Ok(Reply::Integer(0));
    }
    source.check_kind(ElementKind::Set)?;
    read_collection(cx, to).await?.check_kind(ElementKind::Set)?;
    let is_member = source.get(ElementKind::Set, member).is_some();
    if is_member && from != to {
        write(cx, from, b"srem", &[member]).await?;
        write(cx, to, b"sadd", &[member]).await?;
    }
    Ok(Reply::Integer(is_member.into()))
}

/// `RPOPLPUSH source destination`.
pub async fn rpoplpush(cx: &CommandContext, args: &Arguments) -> CommandResult {
    move_element(cx, (args.get(1), End::Right), (args.get(2), End::Left)).await
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`.
pub async fn lmove(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let (from, to) = (End::parse(args.get(3))?, End::parse(args.get(4))?);
    move_element(cx, (args.get(1), from), (args.get(2), to)).await
}

async fn move_element(
    cx: &CommandContext,
    (from, from_end): (&[u8], End),
    (to, to_end): (&[u8], End),
) -> CommandResult {
    let (pop_index, pop_command): (&[u8], &[u8]) =
        if from_end == End::Left { (b"0", b"lpop") } else { (b"-1", b"rpop") };
    let source = &mut read_collection(cx, from).await?;
    let CollectionReply::Bytes(element) = run_on_collection(source, b"lindex", &[pop_index])? else {
        return Ok(Reply::Null);
    };
    // Push before popping. Otherwise, if `from` and `to` are the same list and it has only one element, the
    // pop would delete the key, and the key's expiry would be lost.
    write(cx, to, if to_end == End::Left { b"lpush" } else { b"rpush" }, &[&element]).await?;
    write(cx, from, pop_command, &[]).await?;
    Ok(Reply::Bulk(element))
}

/// `LMPOP numkeys key … LEFT|RIGHT [COUNT count]` and `ZMPOP numkeys key … MIN|MAX [COUNT count]`.
pub async fn mpop(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let numkeys =
        integer(args.get(1)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let numkeys = numkeys.ok_or(CommandError::text("ERR numkeys should be greater than 0"))?;
    let direction_index =
        numkeys.checked_add(2).filter(|index| *index < args.len()).ok_or(CommandError::SYNTAX)?;
    let name: &[u8] = match args.get(direction_index) {
        arg if is(args.get(0), "lmpop") && is(arg, "left") => b"lpop",
        arg if is(args.get(0), "lmpop") && is(arg, "right") => b"rpop",
        arg if is(args.get(0), "zmpop") && is(arg, "min") => b"zpopmin",
        arg if is(args.get(0), "zmpop") && is(arg, "max") => b"zpopmax",
        _ => return Err(CommandError::SYNTAX),
    };
    let count = match args.from(direction_index + 1).collect::<Vec<&[u8]>>()[..] {
        [] => b"1",
        [option, count, ..] if is(option, "count") && !integer(count).is_ok_and(|count| count > 0) => {
            return Err(CommandError::text("ERR count should be greater than 0"));
        }
        [option, count] if is(option, "count") => count,
        _ => return Err(CommandError::SYNTAX),
    };
    for key in args.from(2).take(numkeys) {
        let popped = match write(cx, key, name, &[count]).await? {
            Reply::Pairs(pairs) => {
                pairs.into_iter().map(|(member, score)| Reply::Array(vec![member, score])).collect()
            }
            Reply::Array(elements) => elements,
            _ => continue,
        };
        if !popped.is_empty() {
            return Ok(Reply::Array(vec![Reply::bulk(key), Reply::Array(popped)]));
        }
    }
    Ok(Reply::NullArray)
}
