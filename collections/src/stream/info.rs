//! `XINFO` subcommands. The first argument is the key's name.

use std::collections::BTreeMap;

use gyre_storage::Kind;

use super::entry::{first, told as told_entry};
use super::group::no_group;
use super::id::Id;
use super::pending::number;
use super::state::{Consumer, Group, Head, Pending, require};
use super::{NO_SUCH_KEY, trim};
use crate::words::{integer, is};
use crate::{Answer, Draft, Refusal};

/// Default `COUNT` of `XINFO STREAM … FULL`.
const TOLD: usize = 10;

/// The stream statistics behind `entries-read` and `lag`. As in Redis, those are known only if no entry in
/// between was deleted.
pub(super) struct Counts {
    head: Head,
    length: u64,
    first: Id,
}

impl Counts {
    pub(super) fn of(key: &Draft) -> Counts {
        let length = key.len(Kind::Entry) as u64;
        Counts { head: Head::of(key), length, first: first(key).unwrap_or_default() }
    }

    /// Whether an entry at or after `start` may have been deleted.
    fn has_gaps(&self, start: Id) -> bool {
        let deleted = self.head.deleted;
        self.length > 0 && deleted != Id::ZERO && self.first <= deleted && start <= deleted
    }

    /// The number of entries ever added up to `id`, if it can be determined.
    fn up_to(&self, id: Id) -> Option<u64> {
        let Head { last, deleted, added } = self.head;
        if added == 0 || id == last || self.length == 0 && id < last {
            return Some(added);
        }
        let is_whole = deleted == Id::ZERO || deleted < self.first;
        match () {
            () if id > last || !is_whole || id > self.first => None,
            () if id < self.first => Some(added.wrapping_sub(self.length)),
            () => Some(added.wrapping_sub(self.length).wrapping_add(1)),
        }
    }

    /// A group's `entries-read` after it reads `id`, given the previous value `entries_read`.
    pub(super) fn read_after(&self, read: Option<u64>, id: Id) -> Option<u64> {
        match read {
            Some(read) if !self.has_gaps(id) => Some(read.saturating_add(1)),
            read if self.head.added == 0 => read,
            _ => self.up_to(id),
        }
    }

    fn lag(&self, group: &Group) -> Answer {
        let read = match group.read {
            _ if self.head.added == 0 => Some(0),
            Some(read) if !self.has_gaps(group.last) => Some(read),
            _ => self.up_to(group.last),
        };
        let lag = read.map(|read| i64::from_ne_bytes(self.head.added.wrapping_sub(read).to_ne_bytes()));
        lag.map_or(Answer::Nil, Answer::Integer)
    }
}

fn name(name: &str) -> Answer {
    Answer::bytes(name.as_bytes())
}

fn id(id: Id) -> Answer {
    Answer::Bytes(id.text())
}

fn map<const N: usize>(pairs: [(&str, Answer); N]) -> Answer {
    Answer::Map(pairs.into_iter().flat_map(|(key, value)| [name(key), value]).collect())
}

/// `XINFO STREAM key [FULL [COUNT count]]`.
pub(super) fn stream(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let options = words.get(1..).unwrap_or_default();
    if !require(key)? {
        return Err(NO_SUCH_KEY);
    }
    let full = match options {
        [] => None,
        [full] if is(full, "full") => Some(TOLD),
        [full, option, count] if is(full, "full") && is(option, "count") => {
            Some(match usize::try_from(integer(count)?) {
                Ok(0) => usize::MAX,
                Ok(count) => count,
                Err(_) => TOLD,
            })
        }
        _ => return Err(Refusal::OPTIONS),
    };
    let (counts, groups) = (Counts::of(key), Group::all(key));
    let nodes = trim::nodes(key);
    let mut told = vec![
        ("length", Answer::count(key.len(Kind::Entry))),
        ("radix-tree-keys", Answer::count(nodes)),
        ("radix-tree-nodes", Answer::count(nodes + 1)),
        ("last-generated-id", id(counts.head.last)),
        ("max-deleted-entry-id", id(counts.head.deleted)),
        ("entries-added", number(counts.head.added)),
        ("recorded-first-entry-id", id(counts.first)),
    ];
    if let Some(count) = full {
        let entries = key.iter(Kind::Entry, 0).take(count).map(told_entry);
        told.push(("entries", Answer::Array(entries.collect())));
        let groups = groups.iter().map(|group| in_full(key, group, &counts, count));
        told.push(("groups", Answer::Array(groups.collect())));
    } else {
        let at = |rank: Option<usize>| {
            rank.and_then(|rank| key.iter(Kind::Entry, rank).next()).map_or(Answer::Nil, told_entry)
        };
        told.push(("groups", Answer::count(groups.len())));
        told.push(("first-entry", at(Some(0))));
        told.push(("last-entry", at(key.len(Kind::Entry).checked_sub(1))));
    }
    Ok(Answer::Map(told.into_iter().flat_map(|(key, value)| [name(key), value]).collect()))
}

/// Describes a group for `XINFO STREAM … FULL`, with up to `count` pending entries for the group and for each
/// consumer.
fn in_full(key: &Draft, group: &Group, counts: &Counts, count: usize) -> Answer {
    let pending: Vec<Pending> = group.all_pending(key, Id::ZERO).collect();
    let shares = shares(&pending);
    let all = pending.iter().take(count).map(|pending| {
        let consumer = Answer::bytes(&pending.consumer);
        Answer::Array(vec![id(pending.id), consumer, number(pending.at_ms), number(pending.count)])
    });
    let consumers = group.consumers(key).into_iter().map(|consumer| {
        let own = shares.get(&consumer.name[..]).map_or(&[][..], Vec::as_slice);
        let told = own
            .iter()
            .take(count)
            .map(|pending| Answer::Array(vec![id(pending.id), number(pending.at_ms), number(pending.count)]));
        map([
            ("name", Answer::bytes(&consumer.name)),
            ("seen-time", number(consumer.seen_ms)),
            ("active-time", consumer.active_ms.map_or(Answer::Integer(-1), number)),
            ("pel-count", Answer::count(own.len())),
            ("pending", Answer::Array(told.collect())),
        ])
    });
    map([
        ("name", Answer::bytes(&group.name)),
        ("last-delivered-id", id(group.last)),
        ("entries-read", group.read.map_or(Answer::Nil, number)),
        ("lag", counts.lag(group)),
        ("pel-count", Answer::count(pending.len())),
        ("pending", Answer::Array(all.collect())),
        ("consumers", Answer::Array(consumers.collect())),
    ])
}

/// Groups the pending entries by consumer.
fn shares(pending: &[Pending]) -> BTreeMap<&[u8], Vec<&Pending>> {
    let mut shares = BTreeMap::<&[u8], Vec<&Pending>>::new();
    pending.iter().for_each(|pending| shares.entry(&pending.consumer).or_default().push(pending));
    shares
}

/// `XINFO GROUPS key`.
pub(super) fn groups(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    if !require(key)? {
        return Err(NO_SUCH_KEY);
    }
    let counts = Counts::of(key);
    let groups = Group::all(key).into_iter().map(|group| {
        map([
            ("name", Answer::bytes(&group.name)),
            ("consumers", Answer::count(group.consumers(key).len())),
            ("pending", Answer::count(group.all_pending(key, Id::ZERO).count())),
            ("last-delivered-id", id(group.last)),
            ("entries-read", group.read.map_or(Answer::Nil, number)),
            ("lag", counts.lag(&group)),
        ])
    });
    Ok(Answer::Array(groups.collect()))
}

/// `XINFO CONSUMERS key group`.
pub(super) fn consumers(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[name, group] = words else { return Err(Refusal::SYNTAX) };
    if !require(key)? {
        return Err(NO_SUCH_KEY);
    }
    let group = Group::find(key, group).ok_or_else(|| no_group(name, group))?;
    let pending: Vec<Pending> = group.all_pending(key, Id::ZERO).collect();
    let (shares, now) = (shares(&pending), key.now().0);
    let consumers = group.consumers(key).into_iter().map(|Consumer { name, seen_ms, active_ms }| {
        map([
            ("name", Answer::bytes(&name)),
            ("pending", Answer::count(shares.get(&name[..]).map_or(0, Vec::len))),
            ("idle", number(now.saturating_sub(seen_ms))),
            ("inactive", active_ms.map_or(Answer::Integer(-1), |ms| number(now.saturating_sub(ms)))),
        ])
    });
    Ok(Answer::Array(consumers.collect()))
}
