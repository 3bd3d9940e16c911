//! `XREAD` and `XREADGROUP`, executed on one stream at a time.

use gyre_storage::{Element, Kind};

use super::entry::{fields, id_of, rank_behind, told, writer};
use super::id::Id;
use super::info::Counts;
use super::state::{Consumer, Group, Head, Pending, require};
use super::{entry, gaps, shown};
use crate::limits::{check_stream_name, pending_entries_max};
use crate::words::{integer, is};
use crate::{Answer, Draft, Refusal};

/// Minimum interval between updates of a consumer's seen time by reads that return nothing, so that most
/// polls write nothing.
const SEEN_MS: u64 = 1_000;

/// The parsed arguments of `XREAD` or `XREADGROUP`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading<'a> {
    /// The group and the consumer.
    pub group: Option<(&'a [u8], &'a [u8])>,
    /// How long to block if there are no entries, in milliseconds. 0 blocks forever; `None` does not block.
    pub block_ms: Option<u64>,
    /// Maximum number of entries per stream; 0 means no limit.
    pub count: usize,
    /// `NOACK`: delivered entries count as acknowledged.
    pub is_acknowledged: bool,
    /// Each key with its start ID argument.
    pub streams: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Reading<'a> {
    /// Parses the arguments of `XREADGROUP` if `is_xreadgroup`, and otherwise of `XREAD`.
    pub fn parse(words: &[&'a [u8]], is_of_group: bool) -> Result<Reading<'a>, Refusal> {
        let mut reading =
            Reading { group: None, block_ms: None, count: 0, is_acknowledged: false, streams: Vec::new() };
        let mut rest = words;
        loop {
            rest = match rest {
                [name, ms, rest @ ..] if is(name, "block") => {
                    reading.block_ms = Some(time_out(ms)?);
                    rest
                }
                [name, count, rest @ ..] if is(name, "count") => {
                    reading.count = usize::try_from(integer(count)?).unwrap_or(0);
                    rest
                }
                [name, streams @ ..] if is(name, "streams") && !streams.is_empty() => {
                    if streams.len() % 2 == 1 {
                        return Err(Refusal::text(
                            "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
                        ));
                    }
                    let (keys, starts) = streams.split_at(streams.len() / 2);
                    reading.streams = keys.iter().copied().zip(starts.iter().copied()).collect();
                    break;
                }
                [name, _, _, ..] if is(name, "group") && !is_of_group => {
                    return Err(Refusal::text(
                        "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                [name, group, consumer, rest @ ..] if is(name, "group") => {
                    check_stream_name(group)?;
                    check_stream_name(consumer)?;
                    reading.group = Some((group, consumer));
                    rest
                }
                [name, ..] if is(name, "noack") && !is_of_group => {
                    return Err(Refusal::text(
                        "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                [name, rest @ ..] if is(name, "noack") => {
                    reading.is_acknowledged = true;
                    rest
                }
                _ => return Err(Refusal::SYNTAX),
            }
        }
        if is_of_group && reading.group.is_none() {
            return Err(Refusal::text("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(reading)
    }
}

fn time_out(word: &[u8]) -> Result<u64, Refusal> {
    let ms = integer(word).map_err(|_| Refusal::text("ERR timeout is not an integer or out of range"))?;
    u64::try_from(ms).map_err(|_| Refusal::text("ERR timeout is negative"))
}

/// The ID after which a stream is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start(Id);

impl Start {
    /// Parses the start argument of `XREAD`: an ID, or `$` for the stream's current last ID.
    pub fn parse(key: &Draft, word: &[u8]) -> Result<Start, Refusal> {
        require(key)?;
        match word {
            b"$" => Ok(Start(Head::of(key).last)),
            b">" => Err(Refusal::text(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            )),
            _ => Id::parse(word, 0).map(Start),
        }
    }

    /// Formats the ID as an argument for `XREAD`.
    pub fn text(self) -> Vec<u8> {
        self.0.text()
    }
}

/// `XREAD` on one stream, with the arguments `start count`. Returns nil if there are no entries.
pub(super) fn xread(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[start, count] = words else { return Err(Refusal::SYNTAX) };
    let (Start(start), count) = (Start::parse(key, start)?, most(count)?);
    let entries = key.iter(Kind::Entry, rank_behind(key, start)).take(count);
    Ok(some(entries.map(told).collect()))
}

/// Checks that `XREADGROUP` can read `key`, named `name`, with this `group` and `start` argument.
pub fn check(key: &Draft, name: &[u8], group: &[u8], start: &[u8]) -> Result<(), Refusal> {
    look_up(key, name, group, start).map(drop)
}

/// Returns the group and, if `start` requests the consumer's history, the ID after which it begins.
fn look_up(key: &Draft, name: &[u8], group: &[u8], start: &[u8]) -> Result<(Group, Option<Id>), Refusal> {
    require(key)?;
    let found = Group::find(key, group).ok_or_else(|| {
        let (name, group) = (shown(name), shown(group));
        let text = format!(
            "NOGROUP No such key '{name}' or consumer group '{group}' in XREADGROUP with GROUP option"
        );
        Refusal(text.into())
    })?;
    match start {
        b">" => Ok((found, None)),
        b"$" => Err(Refusal::text(
            "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying \
             a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
        )),
        _ => Ok((found, Some(Id::parse(start, 0)?))),
    }
}

/// `XREADGROUP` on one stream, with the arguments `key group consumer count noack|ack start`. Returns nil if
/// there are no new entries.
pub(super) fn xreadgroup(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[name, group, consumer, count, acknowledged, start] = words else { return Err(Refusal::SYNTAX) };
    let (mut group, start) = look_up(key, name, group, start)?;
    let (count, now) = (most(count)?, key.now().0);
    let known = group.consumer(key, consumer);
    let mut consumer =
        known.clone().unwrap_or(Consumer { name: consumer.to_vec(), seen_ms: 0, active_ms: None });
    let answer = match start {
        Some(start) => Answer::Array(history(key, &group, &consumer.name, start, count)),
        None => {
            let delivered = deliver(key, &mut group, count.min(pending_entries_max(&consumer.name)));
            if !is(acknowledged, "noack") && !delivered.is_empty() {
                consumer.active_ms = Some(now);
                for (id, _) in &delivered {
                    // If the group was rewound, the entry may still be pending for a consumer.
                    group.acknowledge(key, *id);
                    group.delivered(key, *id, &consumer.name).write(key);
                }
            }
            some(delivered.into_iter().map(|(_, entry)| entry).collect())
        }
    };
    if known.is_none() || answer != Answer::Nil || now.saturating_sub(consumer.seen_ms) >= SEEN_MS {
        consumer.seen_ms = now;
        group.write_consumer(key, &consumer);
    }
    Ok(answer)
}

/// Returns up to `count` entries that are new to the group, and advances the group past them.
fn deliver(key: &mut Draft, group: &mut Group, count: usize) -> Vec<(Id, Answer)> {
    let marks = group.marks(key);
    let mark_of =
        |rank: u8| marks.iter().find(|(known, _)| *known == rank).map_or(group.last, |(_, mark)| *mark);
    let first = marks.iter().map(|(_, mark)| *mark).min().unwrap_or(group.last);
    let is_new = |entry: &&Element| id_of(entry) > mark_of(writer(entry));
    let late = gaps::late_entries(key, marks.iter().map(|(rank, _)| *rank));
    group.late.retain(|id| late.contains(id));
    let missed = late.iter().filter(|id| **id > group.start && !group.late.contains(id));
    let missed = missed.filter_map(|id| key.at(entry::place(*id))).filter(|entry| !is_new(entry)).take(count);
    let mut delivered: Vec<(Id, Answer)> = missed.map(|entry| (id_of(entry), told(entry))).collect();
    let (passed_over, count) = (delivered.len(), count - delivered.len());
    let entries = key.iter(Kind::Entry, rank_behind(key, first)).filter(is_new).take(count);
    delivered.extend(entries.map(|entry| (id_of(entry), told(entry))));
    group.late.extend(delivered.iter().map(|(id, _)| *id).filter(|id| late.contains(id)));
    let counts = Counts::of(key);
    for (id, _) in delivered.iter().filter(|(id, _)| *id > group.last) {
        group.read = counts.read_after(group.read, *id);
    }
    let is_behind = marks.iter().any(|(_, mark)| *mark < group.last);
    if let Some((last, _)) = delivered.iter().skip(passed_over).next_back() {
        group.pass(key, &marks, *last, delivered.len() - passed_over == count);
        group.write(key);
    } else if passed_over > 0 {
        group.write(key);
    } else if is_behind {
        // Advance the per-rank cursors, or the next read would scan the same entries again.
        group.pass(key, &marks, group.last, false);
        group.write(key);
    }
    delivered
}

/// The consumer's pending entries after `start`. Each counts as delivered again.
fn history(key: &mut Draft, group: &Group, consumer: &[u8], start: Id, count: usize) -> Vec<Answer> {
    let Some(start) = start.next() else { return Vec::new() };
    let own = group.all_pending(key, start).filter(|pending| pending.consumer == consumer);
    let own: Vec<Pending> = own.take(count).collect();
    let now = key.now().0;
    let told = own.into_iter().map(|mut pending| {
        let entry = key.at(entry::place(pending.id)).map(fields);
        if entry.is_some() {
            (pending.at_ms, pending.count) = (now, pending.count.saturating_add(1));
            pending.write(key);
        }
        Answer::Array(vec![Answer::Bytes(pending.id.text()), entry.unwrap_or(Answer::NilArray)])
    });
    told.collect()
}

fn some(entries: Vec<Answer>) -> Answer {
    if entries.is_empty() { Answer::Nil } else { Answer::Array(entries) }
}

fn most(count: &[u8]) -> Result<usize, Refusal> {
    Ok(match usize::try_from(integer(count)?).unwrap_or(0) {
        0 => usize::MAX,
        count => count,
    })
}
