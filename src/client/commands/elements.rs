//! Hashes, sets, sorted sets, lists and streams: what [`gyre_collections`] makes of their commands, on the keys of the cluster.
//!
//! A command on one key that may change it is run by the key's leader; one that only reads here. Commands that change several keys are
//! [transactions](crate::client::transaction).

use gyre_cluster::coordinator::Wanted;
use gyre_cluster::modify::{self, Modify, ModifyReply, limits, put_command};
use gyre_cluster::outcome::Failure;
use gyre_collections::{
    Answer as Said, Draft, End, Refusal, Stored, find, find_many, places, replacement, stream,
};
use gyre_protocol::Reply;
use gyre_storage::{KeyRef, Kind, Record, UnixMillis};

use crate::client::commands::options::integer;
use crate::client::commands::records::Records;
use crate::client::commands::words::is;
use crate::client::commands::{Answer, Arguments, CommandError, Context};
use crate::client::footprint::{Footprint, over_limit};
use crate::client::table;

/// How many members repeated keys may add to the input of a set operation, unless the distinct keys have more.
const REPEATED_MEMBERS_MAX: usize = 4 << 20;
/// What each element of a replaced collection counts for, besides its bytes.
const STORED_ELEMENT_BYTES: usize = 128;

/// Commands that draw elements.
const DRAWING: [&str; 3] = ["srandmember", "hrandfield", "zrandmember"];

impl From<Refusal> for CommandError {
    fn from(refusal: Refusal) -> CommandError {
        if refusal == Refusal::WRONG_TYPE { CommandError::WRONG_TYPE } else { CommandError::Text(refusal.0) }
    }
}

/// A command on one key.
pub async fn run(cx: &Context, args: &Arguments) -> Answer {
    let (name, key) = (args.get(0), args.get(1));
    let words: Vec<&[u8]> = args.from(2).collect();
    let is_write = table::lookup(name).is_some_and(|command| command.flags.has("write"));
    if is_write { write(cx, key, name, &words).await } else { read(cx, key, name, &words).await }
}

/// Runs the command `name`, which only reads `key`.
pub async fn read(cx: &Context, key: &[u8], name: &[u8], words: &[&[u8]]) -> Answer {
    let record = match cx.read_elements(cx.db(), key, Wanted::Record, || places(name, words)).await {
        // The leader would draw the same for a whole millisecond.
        Err(CommandError::Cluster(Failure::Large)) if DRAWING.iter().any(|drawing| is(name, drawing)) => {
            cx.read(cx.db(), key).await?
        }
        Err(CommandError::Cluster(Failure::Large)) => return read_there(cx, key, name, words).await,
        read => read?,
    };
    read_in(&record, cx.now(), name, words).map(reply)
}

/// What the command `name`, which only reads, finds in `record`.
pub fn read_in(record: &Record, now: UnixMillis, name: &[u8], words: &[&[u8]]) -> Result<Said, CommandError> {
    run_on(&mut drafted(record, now), name, words)
}

/// What the command `name` answers that only reads.
fn run_on(draft: &mut Draft, name: &[u8], words: &[&[u8]]) -> Result<Said, CommandError> {
    Ok((find(name).ok_or(CommandError::SYNTAX)?.run)(draft, words)?)
}

/// The collection is large, and not at hand: its leader runs the command, and waits for it.
async fn read_there(cx: &Context, key: &[u8], name: &[u8], words: &[&[u8]]) -> Answer {
    let commands = command(name, words);
    let cx = cx.without_receipts();
    answer(cx.ask_leader(KeyRef::new(cx.db(), key), &Modify::Run { commands: &commands }).await?).map(reply)
}

/// What `key` has.
pub async fn draft(cx: &Context, key: &[u8]) -> Result<Draft, CommandError> {
    Ok(drafted(&cx.read(cx.db(), key).await?, cx.now()))
}

/// What `record` has `now`.
pub fn drafted(record: &Record, now: UnixMillis) -> Draft {
    // Nothing is written, so the writer id need not be unique. It only seeds the commands that pick random
    // elements.
    modify::draft(record, now, rand::random())
}

/// Has the leader of `key` run the command `name`.
pub async fn write(cx: &Context, key: &[u8], name: &[u8], words: &[&[u8]]) -> Answer {
    run_at(cx, cx.db(), key, name, words).await.map(reply)
}

/// Has the leader of `key` in database `db` run the command `name`.
pub async fn run_at(
    cx: &Context,
    db: u8,
    key: &[u8],
    name: &[u8],
    arguments: &[&[u8]],
) -> Result<Said, CommandError> {
    let commands = command(name, arguments);
    answer(cx.modify(db, key, &Modify::Run { commands: &commands }).await?)
}

/// A single command as its leader gets it.
fn command(name: &[u8], words: &[&[u8]]) -> Vec<u8> {
    let mut command = Vec::new();
    put_command(&mut command, name, words.iter().copied());
    command
}

/// What its leader has answered to it.
pub fn answer(reply: ModifyReply) -> Result<Said, CommandError> {
    let ModifyReply::Answers(answers) = reply else { return Err(CommandError::SYNTAX) };
    Ok(answers.into_iter().next().ok_or(CommandError::SYNTAX)??)
}

/// The reply that says `answer`.
pub fn reply(answer: Said) -> Reply {
    let many = |items: Vec<Said>| items.into_iter().map(reply).collect::<Vec<Reply>>();
    match answer {
        Said::Nil => Reply::Null,
        Said::NilArray => Reply::NullArray,
        Said::Ok => Reply::Ok,
        Said::Integer(number) => Reply::Integer(number),
        Said::Bytes(bytes) => Reply::Bulk(bytes),
        Said::Double(number) => Reply::Double(number),
        Said::Decimal(digits) => Reply::Decimal(digits),
        Said::Array(items) => Reply::Array(many(items)),
        Said::Set(items) => Reply::Set(many(items)),
        Said::Map(items) => Reply::Map(pairs(items)),
        Said::Pairs(items) => Reply::Pairs(pairs(items)),
    }
}

fn pairs(items: Vec<Said>) -> Vec<(Reply, Reply)> {
    let (mut pairs, mut items) = (Vec::with_capacity(items.len() / 2), items.into_iter().map(reply));
    pairs.extend(std::iter::from_fn(|| Some((items.next()?, items.next()?))));
    pairs
}

/// A command that reads several keys, and may put what comes out in the place of another.
pub async fn combine(cx: &Context, args: &Arguments) -> Answer {
    let command = find_many(args.get(0)).ok_or(CommandError::SYNTAX)?;
    let words: Vec<&[u8]> = args.from(1).collect();
    let keys = (command.keys)(&words)?;
    let sources = words.get(keys.sources).unwrap_or_default();
    let combined = {
        let footprint = Footprint::default();
        footprint.add_values(cx, sources.len() * size_of::<Draft>())?;
        let records = Records::read(cx, sources.iter().copied(), &footprint).await?;
        check_repeated_sources(&records)?;
        let sources: Vec<Draft> = records.iter().map(|record| drafted(record, cx.now())).collect();
        (command.run)(&sources, &words)?
    };
    let destination = keys.destination.and_then(|index| words.get(index).copied());
    if let (Some(destination), Some(stored)) = (destination, combined.store) {
        replace(cx, (cx.db(), destination), false, None, stored).await?;
    }
    Ok(reply(combined.answer))
}

/// Rejects sources whose repetitions would dominate the time and the memory that combining them takes.
fn check_repeated_sources(records: &Records) -> Result<(), CommandError> {
    let members =
        |record: &Record| record.elements().map_or(0, |all| all.len(Kind::Set) + all.len(Kind::SortedSet));
    let distinct: usize = records.distinct().iter().map(members).sum();
    let repeated = records.iter().map(members).sum::<usize>() - distinct;
    if repeated > distinct.max(REPEATED_MEMBERS_MAX) {
        return Err(CommandError::text(
            "ERR repeated keys add more than 4194304 members to the input: name each key once",
        ));
    }
    Ok(())
}

/// Puts `stored` in the place of whatever the key `to` has. With `is_new` only if there is nothing: `false` if there is.
pub async fn replace(
    cx: &Context,
    to: (u8, &[u8]),
    is_new: bool,
    expiry: Option<UnixMillis>,
    stored: Stored,
) -> Result<bool, CommandError> {
    if stored.elements.is_empty() {
        cx.modify(to.0, to.1, &Modify::Delete).await?;
        return Ok(true);
    }
    // The primary checks the name as well, but a string at the key would have been deleted by then.
    limits::check_collection(to.1, stored.elements.len()).map_err(|error| over_limit(cx, error.into()))?;
    let footprint = Footprint::default();
    footprint.add_value(cx, stored.elements.iter().map(|(name, value)| name.len() + value.len()).sum())?;
    footprint.add_values(cx, stored.elements.len() * STORED_ELEMENT_BYTES)?;
    let words = replacement(is_new, expiry, stored);
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let replaced = run_at(cx, to.0, to.1, b"gyre.replace", &words).await;
    let replaced = match replaced {
        // A string gives way first.
        Err(CommandError::WRONG_TYPE) => {
            cx.modify(to.0, to.1, &Modify::Delete).await?;
            run_at(cx, to.0, to.1, b"gyre.replace", &words).await?
        }
        other => other?,
    };
    Ok(replaced == Said::Ok)
}

/// The elements of `record`, as [`replace`] takes them.
pub fn contents(record: &Record, kind: Kind) -> Stored {
    if kind == Kind::Stream {
        let both = [Kind::Stream, Kind::Entry].into_iter();
        let elements =
            both.flat_map(|kind| record.elements().into_iter().flat_map(move |all| all.iter(kind, 0)));
        return Stored { kind, elements: elements.map(stream::packed).collect() };
    }
    let elements = record.elements().into_iter().flat_map(|elements| elements.iter(kind, 0));
    let elements = elements.map(|element| (element.name().to_vec(), element.value().to_vec()));
    Stored { kind, elements: elements.collect() }
}

/// `SMOVE source destination member`.
pub async fn smove(cx: &Context, args: &Arguments) -> Answer {
    let (from, to, member) = (args.get(1), args.get(2), args.get(3));
    let source = draft(cx, from).await?;
    if source.is_absent() {
        return Ok(Reply::Integer(0));
    }
    source.require(Kind::Set)?;
    draft(cx, to).await?.require(Kind::Set)?;
    let is_there = source.get(Kind::Set, member).is_some();
    if is_there && from != to {
        write(cx, from, b"srem", &[member]).await?;
        write(cx, to, b"sadd", &[member]).await?;
    }
    Ok(Reply::Integer(is_there.into()))
}

/// `RPOPLPUSH source destination`.
pub async fn rpoplpush(cx: &Context, args: &Arguments) -> Answer {
    move_element(cx, (args.get(1), End::Right), (args.get(2), End::Left)).await
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`.
pub async fn lmove(cx: &Context, args: &Arguments) -> Answer {
    let (from, to) = (End::parse(args.get(3))?, End::parse(args.get(4))?);
    move_element(cx, (args.get(1), from), (args.get(2), to)).await
}

async fn move_element(cx: &Context, (from, from_end): (&[u8], End), (to, to_end): (&[u8], End)) -> Answer {
    let (first, pop): (&[u8], &[u8]) = if from_end == End::Left { (b"0", b"lpop") } else { (b"-1", b"rpop") };
    let source = &mut draft(cx, from).await?;
    let Said::Bytes(element) = run_on(source, b"lindex", &[first])? else { return Ok(Reply::Null) };
    // It is pushed first: a list that has no other element would be gone for a moment, and its expiry with it.
    write(cx, to, if to_end == End::Left { b"lpush" } else { b"rpush" }, &[&element]).await?;
    write(cx, from, pop, &[]).await?;
    Ok(Reply::Bulk(element))
}

/// `LMPOP numkeys key … LEFT|RIGHT [COUNT count]` and `ZMPOP numkeys key … MIN|MAX [COUNT count]`.
pub async fn mpop(cx: &Context, args: &Arguments) -> Answer {
    let numkeys =
        integer(args.get(1)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let numkeys = numkeys.ok_or(CommandError::text("ERR numkeys should be greater than 0"))?;
    let end = numkeys.checked_add(2).filter(|at| *at < args.len()).ok_or(CommandError::SYNTAX)?;
    let name: &[u8] = match args.get(end) {
        word if is(args.get(0), "lmpop") && is(word, "left") => b"lpop",
        word if is(args.get(0), "lmpop") && is(word, "right") => b"rpop",
        word if is(args.get(0), "zmpop") && is(word, "min") => b"zpopmin",
        word if is(args.get(0), "zmpop") && is(word, "max") => b"zpopmax",
        _ => return Err(CommandError::SYNTAX),
    };
    let count = match args.from(end + 1).collect::<Vec<&[u8]>>()[..] {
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
                pairs.into_iter().map(|(one, other)| Reply::Array(vec![one, other])).collect()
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
