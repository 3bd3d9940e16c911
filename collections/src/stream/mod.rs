//! Stream commands.
//!
//! An entry is an element whose element ID is the entry's ID. The stream's metadata is in [`state`]. Commands
//! that may have to name their key in an error, and all consumer group commands, receive the key's name as
//! their first argument.

mod dump;
mod entry;
mod gaps;
mod group;
mod id;
mod info;
mod pending;
mod read;
mod state;
#[cfg(test)]
mod tests;
mod trim;

use gyre_storage::{Element, Elements, Kind, NOBODY, Place};

use crate::words::integer;
use crate::{Answer, Command, Draft, Refusal};
use id::{Id, Wanted};
use state::{Head, require};

pub(crate) use dump::{dumped, restored};
pub use read::{Reading, Start, check};

pub(crate) const COMMANDS: &[Command] = &[
    Command { name: "xadd", run: xadd },
    Command { name: "xlen", run: xlen },
    Command { name: "xrange", run: xrange },
    Command { name: "xrevrange", run: xrevrange },
    Command { name: "xdel", run: xdel },
    Command { name: "xtrim", run: xtrim },
    Command { name: "xsetid", run: xsetid },
    Command { name: "xread", run: read::xread },
    Command { name: "xreadgroup", run: read::xreadgroup },
    Command { name: "xack", run: pending::xack },
    Command { name: "xpending", run: pending::xpending },
    Command { name: "xclaim", run: pending::xclaim },
    Command { name: "xautoclaim", run: pending::xautoclaim },
    Command { name: "xgroup|create", run: group::create },
    Command { name: "xgroup|setid", run: group::set_id },
    Command { name: "xgroup|destroy", run: group::destroy },
    Command { name: "xgroup|createconsumer", run: group::create_consumer },
    Command { name: "xgroup|delconsumer", run: group::delete_consumer },
    Command { name: "xinfo|stream", run: info::stream },
    Command { name: "xinfo|groups", run: info::groups },
    Command { name: "xinfo|consumers", run: info::consumers },
];

/// `XADD key [NOMKSTREAM] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id field value …`: returns the ID of
/// the new entry.
fn xadd(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let (mut trim, mut may_create, mut rest) = (trim::Options::default(), true, words);
    let wanted = loop {
        match rest {
            [] => return Err(ARITY),
            [b"*", after @ ..] => {
                rest = after;
                break Wanted::Any;
            }
            [word, after @ ..] if word.eq_ignore_ascii_case(b"nomkstream") => {
                (may_create, rest) = (false, after);
            }
            [word, after @ ..] => match trim.take(rest)? {
                Some(after) => rest = after,
                None => {
                    rest = after;
                    break Id::parse_open(word)?;
                }
            },
        }
    };
    let trim = trim.finish(false)?;
    if rest.is_empty() || rest.len() % 2 == 1 {
        return Err(ARITY);
    }
    if wanted == Wanted::Exactly(Id::ZERO) {
        return Err(Refusal::text("ERR The ID specified in XADD must be greater than 0-0"));
    }
    if !require(key)? && !may_create {
        return Ok(Answer::Nil);
    }
    // Do ordered reads before the first write: afterward, they would force a copy of the elements.
    let (Head { last, added, .. }, rank) = (Head::of(key), key.rank());
    if last == Id::MAX {
        return Err(Refusal::text(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ));
    }
    let id = match wanted {
        Wanted::Any => Id::after(last, key.now(), rank),
        Wanted::In(ms) => Id::after_in(last, ms, rank),
        Wanted::Exactly(id) => Some(id).filter(|id| *id > last),
    };
    let id = id.ok_or(Refusal::text(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))?;
    let own = Head::all(key).find(|(known, _)| *known == rank).unwrap_or_default().1;
    gaps::note_entry(key, own.last, id);
    Head::change(key, rank, |head| {
        head.last = id;
        head.added = head.added.wrapping_add(1);
    });
    entry::add(key, id, rest);
    if let Some(trim) = trim {
        trim.run(key, added.wrapping_add(1));
    }
    Ok(Answer::Bytes(id.text()))
}

const ARITY: Refusal = Refusal::text("ERR wrong number of arguments for 'xadd' command");

/// `XLEN key`.
fn xlen(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    require(key)?;
    Ok(Answer::count(key.len(Kind::Entry)))
}

/// `XRANGE key start end [COUNT count]`.
fn xrange(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [start, end, options @ ..] = words else { return Err(Refusal::SYNTAX) };
    range(key, (start, end), options, false)
}

/// `XREVRANGE key end start [COUNT count]`.
fn xrevrange(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [end, start, options @ ..] = words else { return Err(Refusal::SYNTAX) };
    range(key, (start, end), options, true)
}

fn range(
    key: &Draft,
    (start, end): (&[u8], &[u8]),
    options: &[&[u8]],
    is_back: bool,
) -> Result<Answer, Refusal> {
    let (start, end) = (Id::parse_start(start)?, Id::parse_end(end)?);
    let mut most = None;
    for option in options.chunks(2) {
        match option {
            [name, count] if name.eq_ignore_ascii_case(b"count") => {
                most = Some(usize::try_from(integer(count)?).unwrap_or(0));
            }
            _ => return Err(Refusal::SYNTAX),
        }
    }
    if !require(key)? {
        return Ok(Answer::Array(Vec::new()));
    }
    if most == Some(0) {
        return Ok(Answer::NilArray);
    }
    let (first, end) = (entry::rank_of(key, start), entry::rank_behind(key, end));
    let count = end.saturating_sub(first).min(most.unwrap_or(usize::MAX));
    let from = if is_back { end - count } else { first };
    let mut entries: Vec<Answer> = key.iter(Kind::Entry, from).take(count).map(entry::told).collect();
    if is_back {
        entries.reverse();
    }
    Ok(Answer::Array(entries))
}

/// `XDEL key id …`: returns the number of entries deleted.
fn xdel(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    if !require(key)? {
        return Ok(Answer::Integer(0));
    }
    let ids: Vec<Id> = words.iter().map(|word| Id::parse(word, 0)).collect::<Result<_, _>>()?;
    let deleted: Vec<Id> = ids.into_iter().filter(|id| key.remove_at(entry::place(*id))).collect();
    if let Some(greatest) = deleted.iter().max().filter(|greatest| **greatest > Head::of(key).deleted) {
        Head::change(key, key.rank(), |head| head.deleted = *greatest);
    }
    Ok(Answer::count(deleted.len()))
}

/// `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count]`: returns the number of entries removed.
fn xtrim(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let (mut options, mut rest) = (trim::Options::default(), words);
    while !rest.is_empty() {
        rest = options.take(rest)?.ok_or(Refusal::SYNTAX)?;
    }
    let trim = options.finish(true)?;
    if !require(key)? {
        return Ok(Answer::Integer(0));
    }
    Ok(Answer::count(trim.map_or(0, |trim| trim.run(key, Head::of(key).added))))
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`.
fn xsetid(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [id, options @ ..] = words else { return Err(Refusal::SYNTAX) };
    let (id, mut added, mut deleted) = (Id::parse(id, 0)?, None, Id::ZERO);
    for option in options.chunks(2) {
        match option {
            [name, count] if name.eq_ignore_ascii_case(b"entriesadded") => {
                let count = u64::try_from(integer(count)?);
                added = Some(count.map_err(|_| Refusal::text("ERR entries_added must be positive"))?);
            }
            [name, word] if name.eq_ignore_ascii_case(b"maxdeletedid") => {
                deleted = Id::parse(word, 0)?;
                if id < deleted {
                    return Err(Refusal::text(
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                    ));
                }
            }
            _ => return Err(Refusal::SYNTAX),
        }
    }
    if !require(key)? {
        return Err(NO_SUCH_KEY);
    }
    let present = Head::of(key);
    if id < present.deleted {
        return Err(Refusal::text(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    let length = key.len(Kind::Entry);
    if entry::last(key).is_some_and(|last| id < last) {
        return Err(Refusal::text(
            "ERR The ID specified in XSETID is smaller than the target stream top item",
        ));
    }
    if added.is_some_and(|added| length as u64 > added) {
        return Err(Refusal::text(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    let heads: Vec<u8> = Head::all(key).filter(|(_, head)| head.last > id).map(|(rank, _)| rank).collect();
    (0..=NOBODY).for_each(|rank| gaps::clear(key, rank));
    heads.into_iter().for_each(|rank| Head::change(key, rank, |head| head.last = id));
    Head::change(key, key.rank(), |head| {
        let others = present.added.wrapping_sub(head.added);
        *head = Head {
            last: id,
            deleted: if deleted == Id::ZERO { head.deleted } else { deleted },
            added: added.map_or(head.added, |added| added.wrapping_sub(others)),
        };
    });
    Ok(Answer::Ok)
}

const NO_SUCH_KEY: Refusal = Refusal::text("ERR no such key");

/// Formats a name for an error message, truncated at the first zero byte.
fn shown(name: &[u8]) -> String {
    String::from_utf8_lossy(name.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

/// The total number of consumers in all groups.
pub fn consumers(elements: &Elements) -> usize {
    state::consumers_among(elements)
}

/// The number of entries.
pub fn length(elements: &Elements) -> usize {
    elements.len(Kind::Entry)
}

/// Encodes a stream element for `gyre.replace`: its element ID followed by its name, and its value.
pub fn packed(element: &Element) -> (Vec<u8>, Vec<u8>) {
    let mut name = Vec::new();
    element.place.put(&mut name);
    name.extend_from_slice(element.name());
    (name, element.value().to_vec())
}

/// Inserts an element that [`pack_element`] has encoded into `key`.
pub(crate) fn unpack(key: &mut Draft, name: &[u8], value: &[u8]) {
    let Some((place, name)) = name.split_at_checked(PLACE_BYTES) else { return };
    let is_of_stream = |place: &Place| matches!(place.kind, Kind::Stream | Kind::Entry);
    if let Some(place) = Place::all_of(place).next().filter(is_of_stream) {
        key.put_at(place, name, value);
    }
}

const PLACE_BYTES: usize = 17;
