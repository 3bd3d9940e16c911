//! Commands on the pending entries list (entries delivered but not acknowledged): `XACK`, `XPENDING`,
//! `XCLAIM`, `XAUTOCLAIM`.

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementScan, parse_integer};

use super::display_name;
use super::entry::{element_id, fields_and_values, to_reply};
use super::id::Id;
use super::pending_list::PendingEntry;
use super::pending_scan::{WITH_CONSUMER, reply_item, scan_pending};
use super::state::{Consumer, Group, KIND};
use crate::args::{is_keyword, parse_at_least, parse_i64};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::limits::{
    check_group_or_consumer_name, check_pending_name_bytes, check_repetitions, pending_entries_max,
};
use crate::range_reply::RangeReply;
use crate::spec::key_spec::key;
use crate::spec::{self, CommandSpec, Handler, Lookups, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    spec::Group::Stream.command("xack", -4, Handler::Collection(xack))
        .flags("write fast").key_specs(&[key("RW update")])
        .with(Traits::KEY_MISS_ON_WRITE)
        .arguments("key group id...").since("5.0.0").complexity("O(M log N) for M IDs given and N entries")
        .summary("Confirm that entries were processed, so that the group no longer tracks them as pending"),
    spec::Group::Stream.command("xpending", -3, Handler::NamedCollection(xpending))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .lookups(Lookups::FIRST.only_if(|args| PendingFilter::parse(&Vec::from_iter(args.from(3))).is_ok()))
        .arguments("key group [filters:([IDLE min-idle-time:integer] start end count:integer [consumer])]")
        .since("5.0.0")
        .complexity("O(M log N) for N entries and M pending entries examined; the summary form is O(C log N) for C consumers")
        .summary("Summarize or list the entries that were delivered to a group's consumers but not yet acknowledged"),
    spec::Group::Stream.command("xclaim", -6, Handler::NamedCollection(xclaim))
        .flags("write fast").key_specs(&[key("RW update")])
        .events('t', |log| log.count_increased("xgroup-createconsumer")).event_count(&super::CONSUMER_COUNT).tips(&["nondeterministic_output"])
        .with(Traits::KEY_MISS_ON_WRITE).lookups(Lookups::FIRST)
        .arguments("key group consumer min-idle-time id... [IDLE ms:integer] [TIME unix-time-milliseconds:unix-time] [RETRYCOUNT count:integer] [FORCE] [JUSTID] [LASTID lastid]")
        .since("5.0.0").complexity("O(M log N) for M IDs given and N entries")
        .summary("Reassign the named pending entries to another consumer if they have been idle for long enough"),
    spec::Group::Stream.command("xautoclaim", -6, Handler::NamedCollection(xautoclaim))
        .flags("write fast").key_specs(&[key("RW delete")])
        .events('t', |log| log.count_increased("xgroup-createconsumer")).event_count(&super::CONSUMER_COUNT).tips(&["nondeterministic_output"])
        .with(Traits::KEY_MISS_ON_WRITE).lookups(Lookups::FIRST)
        .arguments("key group consumer min-idle-time start [COUNT count:integer] [JUSTID]").since("6.2.0")
        .complexity("O(M log N) for N entries, where M is the value of COUNT")
        .summary("Scan a group's pending entries with a cursor, and reassign the idle ones to another consumer"),
    spec::Group::Stream.command("xnack", -7, Handler::NamedCollection(xnack))
        .flags("write fast").key_specs(&[key("RW update")]).events('t', |_| {})
        .arguments("key group mode:<SILENT|FAIL|FATAL> IDS ids:(numids:integer id...) [RETRYCOUNT count:integer] [FORCE]").since("8.8.0")
        .complexity("O(M log N) for M IDs given and N entries")
        .summary("Release pending entries, so that another consumer can claim them at once"),
];

/// `XAUTOCLAIM` examines up to this many pending entries for each entry that its `COUNT` requests.
const CANDIDATES_PER_ENTRY: usize = 10;

/// `XACK key group id …`: returns how many of the given entries were pending.
fn xack(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [group, ids @ ..] = args else { return Err(CommandError::SYNTAX) };
    key.check_kind(KIND)?;
    let Some(group) = Group::find(key, group) else { return Ok(Reply::Integer(0)) };
    let ids: Vec<Id> = ids.iter().map(|id| Id::parse(id, 0)).collect::<Result<_, _>>()?;
    Ok(Reply::count(ids.into_iter().filter(|id| group.acknowledge(key, *id)).count()))
}

/// Looks up the consumer group named `group`. `key_name` is used only in the error message.
fn find(key: &KeyView, key_name: &[u8], group: &[u8]) -> Result<Group, CommandError> {
    key.check_kind(KIND)?;
    Group::find(key, group).ok_or_else(|| {
        let (key_name, group) = (display_name(key_name), display_name(group));
        text_error(format!("NOGROUP No such key '{key_name}' or consumer group '{group}'"))
    })
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`. `args` begins with the key's name.
fn xpending(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [key_name, group, options @ ..] = args else { return Err(CommandError::SYNTAX) };
    let Some(PendingFilter { min_idle_ms, start, end, count, consumer }) = PendingFilter::parse(options)?
    else {
        return Ok(summary(key, &find(key, key_name, group)?));
    };
    let group = find(key, key_name, group)?;
    let min_idle_ms = u64::try_from(min_idle_ms).unwrap_or(0);

    key.reply_from_lookups(count.min(key.len(KIND)), |key| {
        let items = scan_pending(key, &group, consumer, start)
            .take_while(|pending| pending.id <= end)
            .filter_map(|pending| {
                let idle_ms = (!pending.is_released()).then(|| pending.idle_ms(key));
                idle_ms.is_none_or(|ms| ms >= min_idle_ms).then(|| reply_item(&pending, idle_ms))
            });
        RangeReply::new(ElementScan::spool(&key.spill_space(), items.take(count)), WITH_CONSUMER)
    })
}

/// The arguments of `XPENDING` that select pending entries.
struct PendingFilter<'a> {
    min_idle_ms: i64,
    start: Id,
    end: Id,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingFilter<'a> {
    /// Parses `[[IDLE min-idle-time] start end count [consumer]]`. Returns `None` if there are no arguments.
    fn parse(options: &[&'a [u8]]) -> Result<Option<PendingFilter<'a>>, CommandError> {
        let (min_idle_ms, range) = match options {
            [] => return Ok(None),
            _ if !matches!(options.len(), 3..=6) => return Err(CommandError::SYNTAX),
            [arg, min_idle_ms, range @ ..] if is_keyword(arg, "idle") => (parse_i64(min_idle_ms)?, range),
            range => (0, range),
        };
        let [start, end, count, consumer @ ..] = range else { return Err(CommandError::SYNTAX) };
        let count = usize::try_from(parse_i64(count)?).unwrap_or(0);
        let (start, end) = (Id::parse_start(start)?, Id::parse_end(end)?);
        Ok(Some(PendingFilter { min_idle_ms, start, end, count, consumer: consumer.first().copied() }))
    }
}

/// The summary form of `XPENDING`: the number of pending entries, their lowest and highest ID, and the number
/// of pending entries of each consumer.
fn summary(key: &KeyView, group: &Group) -> Reply {
    let mut by_consumer = group.pending_counts(key);
    let count = by_consumer.values().sum();
    by_consumer.entry(b"").and_modify(|count| *count = count.saturating_sub(group.released_count(key)));
    by_consumer.retain(|_, count| *count > 0);
    let id = |id: Option<Id>| id.map_or(Reply::Null, |id| Reply::Bulk(id.text()));
    let by_consumer = by_consumer.into_iter().map(|(consumer, consumer_count)| {
        Reply::Array(vec![Reply::bulk(consumer), Reply::Bulk(consumer_count.to_string().into_bytes())])
    });
    let by_consumer: Vec<Reply> = by_consumer.collect();
    let by_consumer = if count == 0 { Reply::NullArray } else { Reply::Array(by_consumer) };
    Reply::Array(vec![
        Reply::count(count),
        id(group.all_pending(key, Id::ZERO).next().map(|pending| pending.id)),
        id(group.last_pending_id(key)),
        by_consumer,
    ])
}

/// Looks up or creates the consumer `name`, and sets its `seen-time` (the time of its last request) to now.
fn touch_consumer(key: &mut KeyView, group: &Group, name: &[u8]) -> Consumer {
    let existing = group.consumer(key, name);
    let mut consumer = existing.unwrap_or(Consumer { name: name.to_vec(), seen_ms: 0, active_ms: None });
    consumer.seen_ms = key.now().0;
    group.write_consumer(key, &consumer);
    consumer
}

/// The options that `XCLAIM` or `XAUTOCLAIM` applies to each entry that it claims.
#[derive(Default)]
struct ClaimOptions {
    /// An entry is claimed only if its last delivery was at least this many milliseconds ago.
    min_idle_ms: u64,
    /// The delivery time to record, as a Unix time in milliseconds. It is the current time, unless `IDLE` or
    /// `TIME` specifies another.
    delivered_ms: u64,
    /// `RETRYCOUNT`: the delivery count to record.
    retry_count: Option<u64>,
    /// `FORCE`: claim an entry even if it is not pending.
    is_forced: bool,
    /// `JUSTID`: reply with only the entry's ID, and do not increment the entry's delivery count.
    is_just_id: bool,
    /// `LASTID`: raise the group's last delivered ID to at least this ID.
    last_id: Id,
}

impl ClaimOptions {
    /// Parses the `min-idle-time` argument, and sets all other options to their defaults. `error_text` is the
    /// error for a `min_idle` that is not an integer.
    fn new(key: &KeyView, min_idle: &[u8], error_text: &'static str) -> Result<ClaimOptions, CommandError> {
        let min_idle = parse_integer(min_idle).ok_or(CommandError::text(error_text))?;
        let min_idle_ms = u64::try_from(min_idle).unwrap_or(0);
        Ok(ClaimOptions { min_idle_ms, delivered_ms: key.now().0, ..ClaimOptions::default() })
    }

    fn parse_options(&mut self, key: &KeyView, args: &[&[u8]]) -> Result<(), CommandError> {
        let now = i64::try_from(key.now().0).unwrap_or(i64::MAX);
        let parse_number = |arg, error_text| parse_integer(arg).ok_or(CommandError::text(error_text));
        // As in Redis, a time that is negative or in the future is replaced with the current time.
        let clamp_time = |ms: i64| u64::try_from(ms).unwrap_or(key.now().0).min(key.now().0);
        let mut remaining_args = args;
        loop {
            remaining_args = match remaining_args {
                [] => return Ok(()),
                [name, remaining_args @ ..] if is_keyword(name, "force") => {
                    self.is_forced = true;
                    remaining_args
                }
                [name, remaining_args @ ..] if is_keyword(name, "justid") => {
                    self.is_just_id = true;
                    remaining_args
                }
                [name, ms, remaining_args @ ..] if is_keyword(name, "idle") => {
                    self.delivered_ms = clamp_time(
                        now.wrapping_sub(parse_number(ms, "ERR Invalid IDLE option argument for XCLAIM")?),
                    );
                    remaining_args
                }
                [name, ms, remaining_args @ ..] if is_keyword(name, "time") => {
                    self.delivered_ms =
                        clamp_time(parse_number(ms, "ERR Invalid TIME option argument for XCLAIM")?);
                    remaining_args
                }
                [name, retry_count, remaining_args @ ..] if is_keyword(name, "retrycount") => {
                    self.retry_count = u64::try_from(parse_number(
                        retry_count,
                        "ERR Invalid RETRYCOUNT option argument for XCLAIM",
                    )?)
                    .ok();
                    remaining_args
                }
                [name, id, remaining_args @ ..] if is_keyword(name, "lastid") => {
                    self.last_id = Id::parse(id, 0)?;
                    remaining_args
                }
                [name, ..] => {
                    return Err(text_error(format!(
                        "ERR Unrecognized XCLAIM option '{}'",
                        display_name(name)
                    )));
                }
            }
        }
    }

    /// If `pending` has been idle for at least `min_idle_ms`, transfers it to `consumer` and returns the
    /// reply for that entry.
    fn assign_if_idle(
        &self,
        key: &mut KeyView,
        mut pending: PendingEntry,
        consumer: &mut Consumer,
    ) -> Option<Reply> {
        (pending.is_released() || pending.idle_ms(key) >= self.min_idle_ms)
            .then(|| self.assign(key, &mut pending, consumer))
    }

    /// Transfers `pending` to `consumer`, and returns the reply for that entry.
    fn assign(&self, key: &mut KeyView, pending: &mut PendingEntry, consumer: &mut Consumer) -> Reply {
        let next_delivery_count =
            if self.is_just_id { pending.delivery_count } else { pending.next_delivery_count() };
        (pending.delivered_ms, pending.delivery_count) =
            (self.delivered_ms, self.retry_count.unwrap_or(next_delivery_count));
        pending.consumer.clone_from(&consumer.name);
        pending.write(key);
        consumer.active_ms = Some(key.now().0);
        match key.get_by_id(element_id(pending.id)).filter(|_| !self.is_just_id) {
            Some(entry) => to_reply(entry),
            None => Reply::Bulk(pending.id.text()),
        }
    }
}

/// `XCLAIM key group consumer min-idle-time id … [IDLE ms] [TIME ms] [RETRYCOUNT count] [FORCE] [JUSTID]
/// [LASTID id]`. `args` begins with the key's name.
fn xclaim(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [key_name, group, consumer, min_idle, remaining_args @ ..] = args else {
        return Err(CommandError::SYNTAX);
    };
    let mut group = find(key, key_name, group)?;
    let mut claim_options =
        ClaimOptions::new(key, min_idle, "ERR Invalid min-idle-time argument for XCLAIM")?;
    let ids: Vec<Id> = remaining_args.iter().map_while(|arg| Id::parse(arg, 0).ok()).collect();
    claim_options.parse_options(key, remaining_args.get(ids.len()..).unwrap_or_default())?;
    check_group_or_consumer_name(consumer)?;
    check_pending_name_bytes(gyre_storage::repeated_name_bytes(consumer, ids.len()))?;
    if !claim_options.is_just_id {
        let reply_bytes =
            |entry: &Element| entry.value().len() + fields_and_values(entry).count() * size_of::<Reply>();
        check_repetitions(ids.iter().filter_map(|id| key.get_by_id(element_id(*id))), reply_bytes)?;
    }
    if claim_options.last_id > group.last_delivered_id {
        group.set_start(key, claim_options.last_id);
        group.write(key);
    }
    let mut consumer = touch_consumer(key, &group, consumer);
    let mut claimed_entries = Vec::new();
    for id in ids {
        let pending = group.pending(key, id);
        if key.get_by_id(element_id(id)).is_none() {
            // The entry has been deleted from the stream, so remove it from the pending entries too.
            group.acknowledge(key, id);
            continue;
        }
        match pending {
            Some(pending) => {
                claimed_entries.extend(claim_options.assign_if_idle(key, pending, &mut consumer));
            }
            None if claim_options.is_forced => {
                let mut pending = group.new_pending(key, id, &consumer.name);
                claimed_entries.push(claim_options.assign(key, &mut pending, &mut consumer));
            }
            None => {}
        }
    }
    group.write_consumer(key, &consumer);
    Ok(Reply::Array(claimed_entries))
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`: returns the next cursor, the
/// claimed entries, and the IDs of pending entries that have been deleted from the stream. `args` begins with
/// the key's name.
fn xautoclaim(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    const INVALID_COUNT: CommandError = CommandError::text("ERR COUNT must be > 0");
    let [key_name, group, consumer, min_idle, start, options @ ..] = args else {
        return Err(CommandError::SYNTAX);
    };
    let mut claim_options =
        ClaimOptions::new(key, min_idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM")?;
    let (start, mut count, mut remaining_args) = (Id::parse_start(start)?, 100, options);
    while !remaining_args.is_empty() {
        remaining_args = match remaining_args {
            [name, limit, remaining_args @ ..] if is_keyword(name, "count") => {
                let limit = parse_integer(limit).filter(|limit| (1..=i64::MAX / 16).contains(limit));
                count = limit.and_then(|limit| usize::try_from(limit).ok()).ok_or(INVALID_COUNT)?;
                remaining_args
            }
            [name, remaining_args @ ..] if is_keyword(name, "justid") => {
                claim_options.is_just_id = true;
                remaining_args
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let group = find(key, key_name, group)?;
    check_group_or_consumer_name(consumer)?;
    let count = count.min(pending_entries_max(consumer));
    let mut consumer = touch_consumer(key, &group, consumer);
    let (mut claimed_entries, mut deleted_ids, mut attempts_left) =
        (Vec::new(), Vec::new(), count.saturating_mul(CANDIDATES_PER_ENTRY));
    attempts_left = key.limit_count(attempts_left, || {
        group.all_pending(key, start).map(|pending| super::entry::size(key, pending.id))
    });
    let candidates: Vec<PendingEntry> =
        group.all_pending(key, start).take(attempts_left.saturating_add(1)).collect();
    let mut remaining_candidates = candidates.into_iter().peekable();
    while attempts_left > 0
        && claimed_entries.len() + deleted_ids.len() < count
        && let Some(pending) = remaining_candidates.next()
    {
        attempts_left -= 1;
        if key.get_by_id(element_id(pending.id)).is_none() {
            group.acknowledge(key, pending.id);
            deleted_ids.push(Reply::Bulk(pending.id.text()));
        } else {
            claimed_entries.extend(claim_options.assign_if_idle(key, pending, &mut consumer));
        }
    }
    group.write_consumer(key, &consumer);
    let next = remaining_candidates.peek().map_or(Id::ZERO, |next| next.id);
    Ok(Reply::Array(vec![Reply::Bulk(next.text()), Reply::Array(claimed_entries), Reply::Array(deleted_ids)]))
}

/// `XNACK key group SILENT | FAIL | FATAL IDS count id … [RETRYCOUNT count] [FORCE]`: returns the number of entries released.
fn xnack(key: &mut KeyView, mut args: &[&[u8]]) -> CommandResult {
    let Some([key_name, group, mode]) = args.split_off(..3) else { return Err(CommandError::SYNTAX) };
    let group = find(key, key_name, group)?;
    let adjust: fn(u64) -> u64 = match &mode.to_ascii_lowercase()[..] {
        b"silent" => |count| count.saturating_sub(1),
        b"fail" => |count| count,
        b"fatal" => |_| i64::MAX.cast_unsigned(),
        _ => return Err(CommandError::text("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let (mut ids, mut retry_count, mut is_forced) = (None, None, false);
    while let Some(option) = args.split_off_first() {
        if is_keyword(option, "force") {
            is_forced = true;
        } else if is_keyword(option, "ids")
            && let Some(count) = args.split_off_first()
        {
            let count = parse_at_least(1, count, "ERR numids must be a positive integer")?;
            ids = Some(
                args.split_off(..count)
                    .ok_or(CommandError::text("ERR number of IDs doesn't match numids"))?,
            );
        } else if is_keyword(option, "retrycount")
            && let Some(count) = args.split_off_first()
        {
            retry_count = Some(
                u64::try_from(parse_i64(count)?)
                    .map_err(|_| CommandError::text("ERR Invalid RETRYCOUNT value, must be >= 0"))?,
            );
        } else {
            return Err(text_error(format!("ERR Unrecognized XNACK option '{}'", display_name(option))));
        }
    }
    let ids = ids.ok_or(CommandError::text("ERR syntax error, expected IDS keyword"))?;
    let mut count = 0;
    for id in ids.iter().map(|id| Id::parse(id, 0)).collect::<Result<Vec<_>, _>>()? {
        let (delivery_count, mut pending) = match group.pending(key, id) {
            Some(pending) => (pending.delivery_count, pending),
            None if is_forced && key.get_by_id(element_id(id)).is_some() => {
                (0, group.new_pending(key, id, b""))
            }
            None => continue,
        };
        (pending.consumer, pending.delivered_ms, pending.delivery_count) =
            (Vec::new(), 0, retry_count.unwrap_or(adjust(delivery_count)));
        pending.write(key);
        count += 1;
    }
    Ok(Reply::count(count))
}
