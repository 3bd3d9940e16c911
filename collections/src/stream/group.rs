//! `XGROUP` subcommands. The first argument is the key's name.

use super::id::Id;
use super::shown;
use super::state::{Consumer, Group, Head, require};
use crate::limits::check_stream_name;
use crate::words::{integer, is};
use crate::{Answer, Draft, Refusal};

const NO_KEY: Refusal = Refusal::text(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an \
     empty stream automatically.",
);

/// The options that follow the ID.
#[derive(Default)]
struct Options {
    may_create: bool,
    read: Option<u64>,
}

impl Options {
    fn parse(words: &[&[u8]], is_new: bool) -> Result<Options, Refusal> {
        let (mut options, mut rest) = (Options::default(), words);
        loop {
            rest = match rest {
                [] => return Ok(options),
                [name, rest @ ..] if is_new && is(name, "mkstream") => {
                    options.may_create = true;
                    rest
                }
                [name, count, rest @ ..] if is(name, "entriesread") => {
                    let count = integer(count)?;
                    if count < -1 {
                        return Err(Refusal::text("ERR value for ENTRIESREAD must be positive or -1"));
                    }
                    options.read = u64::try_from(count).ok();
                    rest
                }
                _ => return Err(Refusal::OPTIONS),
            };
        }
    }
}

/// `XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]`.
pub(super) fn create(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [_, name, start, options @ ..] = words else { return Err(Refusal::OPTIONS) };
    check_stream_name(name)?;
    let (count, options) = (options.len(), Options::parse(options, true)?);
    let is_there = require(key)?;
    if !is_there && !options.may_create {
        return Err(NO_KEY);
    }
    if count > 3 {
        return Err(Refusal::OPTIONS);
    }
    let start = if *start == b"$" { Head::of(key).last } else { Id::parse(start, 0)? };
    if Group::find(key, name).is_some() {
        return Err(Refusal::text("BUSYGROUP Consumer Group name already exists"));
    }
    if !is_there {
        Head::change(key, key.rank(), |_| {});
    }
    let mut group = Group::new(name);
    // Remove leftovers: the other side of a partition may have delivered entries while the group was
    // destroyed here.
    group.remove(key);
    group.begin_at(key, start);
    group.read = options.read;
    group.write(key);
    Ok(Answer::Ok)
}

/// `XGROUP SETID key group id|$ [ENTRIESREAD count]`.
pub(super) fn set_id(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [name, group, start, options @ ..] = words else { return Err(Refusal::OPTIONS) };
    let (count, options) = (options.len(), Options::parse(options, false)?);
    let mut group = find(key, name, group)?;
    if count > 2 {
        return Err(Refusal::OPTIONS);
    }
    let start = if *start == b"$" { Head::of(key).last } else { Id::parse_bound(start, 0)? };
    group.begin_at(key, start);
    group.read = options.read;
    group.write(key);
    Ok(Answer::Ok)
}

/// `XGROUP DESTROY key group`: returns whether the group existed.
pub(super) fn destroy(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[_, group] = words else { return Err(Refusal::OPTIONS) };
    if !require(key)? {
        return Err(NO_KEY);
    }
    let group = Group::find(key, group);
    if let Some(group) = &group {
        group.remove(key);
    }
    Ok(Answer::flag(group.is_some()))
}

/// `XGROUP CREATECONSUMER key group consumer`: returns whether the consumer was created.
pub(super) fn create_consumer(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[name, group, consumer] = words else { return Err(Refusal::OPTIONS) };
    let group = find(key, name, group)?;
    check_stream_name(consumer)?;
    let is_new = group.consumer(key, consumer).is_none();
    if is_new {
        let consumer = Consumer { name: consumer.to_vec(), seen_ms: key.now().0, active_ms: None };
        group.write_consumer(key, &consumer);
    }
    Ok(Answer::flag(is_new))
}

/// `XGROUP DELCONSUMER key group consumer`: returns the consumer's number of pending entries.
pub(super) fn delete_consumer(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[name, group, consumer] = words else { return Err(Refusal::OPTIONS) };
    let group = find(key, name, group)?;
    if group.consumer(key, consumer).is_none() {
        return Ok(Answer::Integer(0));
    }
    let own = group.all_pending(key, Id::ZERO).filter(|pending| pending.consumer == consumer);
    let own: Vec<Id> = own.map(|pending| pending.id).collect();
    for id in &own {
        group.acknowledge(key, *id);
    }
    group.remove_consumer(key, consumer);
    Ok(Answer::count(own.len()))
}

/// Looks up a group. Fails if the stream or the group does not exist.
fn find(key: &Draft, name: &[u8], group: &[u8]) -> Result<Group, Refusal> {
    if !require(key)? {
        return Err(NO_KEY);
    }
    Group::find(key, group).ok_or_else(|| no_group(name, group))
}

pub(super) fn no_group(name: &[u8], group: &[u8]) -> Refusal {
    Refusal(
        format!("NOGROUP No such consumer group '{}' for key name '{}'", shown(group), shown(name)).into(),
    )
}
