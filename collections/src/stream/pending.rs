//! Commands on the pending entries list (entries delivered but not acknowledged): `XACK`, `XPENDING`,
//! `XCLAIM`, `XAUTOCLAIM`.

use std::collections::BTreeMap;

use gyre_storage::{Element, parse_integer};

use super::entry::{place, told, words as words_of};
use super::id::Id;
use super::shown;
use super::state::{Consumer, Group, Pending, require};
use crate::limits::{check_pending, check_repetitions, check_stream_name, pending_entries_max};
use crate::words::{integer, is};
use crate::{Answer, Draft, Refusal};

/// `XAUTOCLAIM` examines up to this many pending entries for each one requested.
const LOOKS: usize = 10;

/// `XACK key group id …`: returns the number of entries that were pending.
pub(super) fn xack(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [group, ids @ ..] = words else { return Err(Refusal::SYNTAX) };
    require(key)?;
    let Some(group) = Group::find(key, group) else { return Ok(Answer::Integer(0)) };
    let ids: Vec<Id> = ids.iter().map(|id| Id::parse(id, 0)).collect::<Result<_, _>>()?;
    Ok(Answer::count(ids.into_iter().filter(|id| group.acknowledge(key, *id)).count()))
}

/// Looks up `group`. `name` is the key's name, for the error message.
fn find(key: &Draft, name: &[u8], group: &[u8]) -> Result<Group, Refusal> {
    require(key)?;
    Group::find(key, group).ok_or_else(|| {
        Refusal(format!("NOGROUP No such key '{}' or consumer group '{}'", shown(name), shown(group)).into())
    })
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`. The first argument is the key's
/// name.
pub(super) fn xpending(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let (name, group, range) = match words {
        [name, group, range @ ..] if matches!(range.len(), 0 | 3..=6) => (name, group, range),
        _ => return Err(Refusal::SYNTAX),
    };
    if range.is_empty() {
        return Ok(summary(key, &find(key, name, group)?));
    }
    let (idle, range) = match range {
        [word, idle, range @ ..] if is(word, "idle") => {
            let idle = integer(idle)?;
            (idle, if range.len() < 3 { return Err(Refusal::SYNTAX) } else { range })
        }
        range => (0, range),
    };
    let [start, end, count, consumer @ ..] = range else { return Err(Refusal::SYNTAX) };
    let count = usize::try_from(integer(count)?).unwrap_or(0);
    let (start, end) = (Id::parse_start(start)?, Id::parse_end(end)?);
    let group = find(key, name, group)?;
    let is_wanted = |pending: &Pending| {
        consumer.first().is_none_or(|consumer| pending.consumer == **consumer)
            && u64::try_from(idle).map_or(true, |idle| pending.idle_ms(key) >= idle)
    };
    let all = group.all_pending(key, start).take_while(|pending| pending.id <= end);
    let told = all.filter(is_wanted).take(count).map(|pending| {
        Answer::Array(vec![
            Answer::Bytes(pending.id.text()),
            Answer::bytes(&pending.consumer),
            number(pending.idle_ms(key)),
            number(pending.count),
        ])
    });
    Ok(Answer::Array(told.collect()))
}

/// The summary form of `XPENDING`: the count, the lowest and highest ID, and the count per consumer.
fn summary(key: &Draft, group: &Group) -> Answer {
    let (mut count, mut ends, mut shares) = (0, None, BTreeMap::<Vec<u8>, usize>::new());
    for pending in group.all_pending(key, Id::ZERO) {
        count += 1;
        ends = Some((ends.map_or(pending.id, |(first, _)| first), pending.id));
        *shares.entry(pending.consumer).or_default() += 1;
    }
    let id = |id: Option<Id>| id.map_or(Answer::Nil, |id| Answer::Bytes(id.text()));
    let shares = shares.into_iter().map(|(consumer, share)| {
        Answer::Array(vec![Answer::Bytes(consumer), Answer::Bytes(share.to_string().into_bytes())])
    });
    let shares: Vec<Answer> = shares.collect();
    let shares = if shares.is_empty() { Answer::NilArray } else { Answer::Array(shares) };
    Answer::Array(vec![
        Answer::count(count),
        id(ends.map(|ends| ends.0)),
        id(ends.map(|ends| ends.1)),
        shares,
    ])
}

pub(super) fn number(number: u64) -> Answer {
    Answer::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Looks up or creates the requesting consumer, and updates its seen time.
fn asking(key: &mut Draft, group: &Group, name: &[u8]) -> Consumer {
    let known = group.consumer(key, name);
    let mut consumer = known.unwrap_or(Consumer { name: name.to_vec(), seen_ms: 0, active_ms: None });
    consumer.seen_ms = key.now().0;
    group.write_consumer(key, &consumer);
    consumer
}

/// The options that `XCLAIM` applies to each entry.
struct Claim {
    least_idle_ms: u64,
    at_ms: u64,
    count: Option<u64>,
    is_forced: bool,
    is_brief: bool,
    /// `LASTID`: the minimum for the group's last delivered ID.
    last: Id,
}

impl Claim {
    fn new(key: &Draft, least_idle: &[u8], text: &'static str) -> Result<Claim, Refusal> {
        let least_idle = parse_integer(least_idle).ok_or(Refusal::text(text))?;
        let least_idle_ms = u64::try_from(least_idle).unwrap_or(0);
        let (is_forced, is_brief) = (false, false);
        Ok(Claim { least_idle_ms, at_ms: key.now().0, count: None, is_forced, is_brief, last: Id::ZERO })
    }

    fn parse_options(&mut self, key: &Draft, words: &[&[u8]]) -> Result<(), Refusal> {
        let now = i64::try_from(key.now().0).unwrap_or(i64::MAX);
        let number = |word, text| parse_integer(word).ok_or(Refusal::text(text));
        // As in Redis, a negative or future time means now.
        let time = |ms: i64| u64::try_from(ms).unwrap_or(key.now().0).min(key.now().0);
        let mut rest = words;
        loop {
            rest = match rest {
                [] => return Ok(()),
                [name, rest @ ..] if is(name, "force") => {
                    self.is_forced = true;
                    rest
                }
                [name, rest @ ..] if is(name, "justid") => {
                    self.is_brief = true;
                    rest
                }
                [name, ms, rest @ ..] if is(name, "idle") => {
                    self.at_ms =
                        time(now.wrapping_sub(number(ms, "ERR Invalid IDLE option argument for XCLAIM")?));
                    rest
                }
                [name, ms, rest @ ..] if is(name, "time") => {
                    self.at_ms = time(number(ms, "ERR Invalid TIME option argument for XCLAIM")?);
                    rest
                }
                [name, count, rest @ ..] if is(name, "retrycount") => {
                    self.count =
                        u64::try_from(number(count, "ERR Invalid RETRYCOUNT option argument for XCLAIM")?)
                            .ok();
                    rest
                }
                [name, id, rest @ ..] if is(name, "lastid") => {
                    self.last = Id::parse(id, 0)?;
                    rest
                }
                [name, ..] => {
                    return Err(Refusal(format!("ERR Unrecognized XCLAIM option '{}'", shown(name)).into()));
                }
            }
        }
    }

    /// Transfers `pending` to `consumer` and returns the entry, if it has been idle for long enough.
    fn take(&self, key: &mut Draft, mut pending: Pending, consumer: &mut Consumer) -> Option<Answer> {
        if pending.idle_ms(key) < self.least_idle_ms {
            return None;
        }
        Some(self.give(key, &mut pending, consumer))
    }

    fn give(&self, key: &mut Draft, pending: &mut Pending, consumer: &mut Consumer) -> Answer {
        let counted = pending.count.saturating_add(u64::from(!self.is_brief));
        (pending.at_ms, pending.count) = (self.at_ms, self.count.unwrap_or(counted));
        pending.consumer.clone_from(&consumer.name);
        pending.write(key);
        consumer.active_ms = Some(key.now().0);
        match key.at(place(pending.id)).filter(|_| !self.is_brief) {
            Some(entry) => told(entry),
            None => Answer::Bytes(pending.id.text()),
        }
    }
}

/// `XCLAIM key group consumer min-idle-time id … [IDLE ms] [TIME ms] [RETRYCOUNT count] [FORCE] [JUSTID]
/// [LASTID id]`. The first argument is the key's name.
pub(super) fn xclaim(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let [name, group, consumer, least_idle, rest @ ..] = words else { return Err(Refusal::SYNTAX) };
    let mut group = find(key, name, group)?;
    let mut claim = Claim::new(key, least_idle, "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<Id> = rest.iter().map_while(|word| Id::parse(word, 0).ok()).collect();
    claim.parse_options(key, rest.get(ids.len()..).unwrap_or_default())?;
    check_stream_name(consumer)?;
    check_pending(ids.iter().map(|_| *consumer))?;
    if !claim.is_brief {
        let reply_bytes =
            |entry: &Element| entry.value().len() + words_of(entry).count() * size_of::<Answer>();
        check_repetitions(ids.iter().filter_map(|id| key.at(place(*id))), reply_bytes)?;
    }
    if claim.last > group.last {
        group.begin_at(key, claim.last);
        group.write(key);
    }
    let mut consumer = asking(key, &group, consumer);
    let mut claimed = Vec::new();
    for id in ids {
        let pending = group.pending(key, id);
        if key.at(place(id)).is_none() {
            group.acknowledge(key, id);
            continue;
        }
        match pending {
            Some(pending) => claimed.extend(claim.take(key, pending, &mut consumer)),
            None if claim.is_forced => {
                let mut pending = group.delivered(key, id, &consumer.name);
                claimed.push(claim.give(key, &mut pending, &mut consumer));
            }
            None => {}
        }
    }
    group.write_consumer(key, &consumer);
    Ok(Answer::Array(claimed))
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`: returns the next cursor, the
/// claimed entries, and the IDs of deleted entries. The first argument is the key's name.
pub(super) fn xautoclaim(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    const BAD_COUNT: Refusal = Refusal::text("ERR COUNT must be > 0");
    let [name, group, consumer, least_idle, start, options @ ..] = words else { return Err(Refusal::SYNTAX) };
    let mut claim = Claim::new(key, least_idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let (start, mut count, mut rest) = (Id::parse_start(start)?, 100, options);
    while !rest.is_empty() {
        rest = match rest {
            [name, most, rest @ ..] if is(name, "count") => {
                let most = parse_integer(most).filter(|most| (1..=i64::MAX / 16).contains(most));
                count = most.and_then(|most| usize::try_from(most).ok()).ok_or(BAD_COUNT)?;
                rest
            }
            [name, rest @ ..] if is(name, "justid") => {
                claim.is_brief = true;
                rest
            }
            _ => return Err(Refusal::SYNTAX),
        }
    }
    let group = find(key, name, group)?;
    check_stream_name(consumer)?;
    let count = count.min(pending_entries_max(consumer));
    let mut consumer = asking(key, &group, consumer);
    let (mut claimed, mut deleted, mut looks) = (Vec::new(), Vec::new(), count.saturating_mul(LOOKS));
    let looked_at: Vec<Pending> = group.all_pending(key, start).take(looks.saturating_add(1)).collect();
    let mut all = looked_at.into_iter().peekable();
    while looks > 0
        && claimed.len() + deleted.len() < count
        && let Some(pending) = all.next()
    {
        looks -= 1;
        if key.at(place(pending.id)).is_none() {
            group.acknowledge(key, pending.id);
            deleted.push(Answer::Bytes(pending.id.text()));
        } else {
            claimed.extend(claim.take(key, pending, &mut consumer));
        }
    }
    group.write_consumer(key, &consumer);
    let next = all.peek().map_or(Id::ZERO, |next| next.id);
    Ok(Answer::Array(vec![Answer::Bytes(next.text()), Answer::Array(claimed), Answer::Array(deleted)]))
}
