//! The expiry of hash fields (`docs/decisions/field-expiry.md`), and the other commands that take a `FIELDS` list.

use std::collections::BTreeSet;

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, FieldAttributes, UnixMillis};

use super::{KIND, SPOOLED_VALUES, hmget, spool_fields, values};
use crate::args::{is_keyword, number, parse_at_least, parse_double, parse_i64, printable};
use crate::collection::{CollectionCommand, CollectionHandler, ElementAccess, NameArgs, encode_command};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::{KeyView, datacenter_of};
use crate::operation::expiry::is_satisfied;
use crate::operation::{ExpireCondition, ExpiryChange};
use crate::options::{TimeFormat, invalid_expire_time, to_unix_millis};
use crate::spec::events::EventLog;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, ExpiryArgument, Group, Handler, Lookups};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    command("hexpire", -6, |key, args| hexpire(key, args, TimeFormat::SECONDS, "hexpire"))
        .flags("write fast").key_specs(&[key("RW update")]).events('h', hexpire_events).expiry(ExpiryArgument::Seconds(2))
        .arguments("key seconds:integer [condition:<NX|XX|GT|LT>] FIELDS fields:(numfields:integer field...)")
        .summary("Make fields of a hash expire after a number of seconds"),
    command("hpexpire", -6, |key, args| hexpire(key, args, TimeFormat::MILLIS, "hpexpire"))
        .flags("write fast").key_specs(&[key("RW update")]).events('h', hexpire_events).expiry(ExpiryArgument::Millis(2))
        .arguments("key milliseconds:integer [condition:<NX|XX|GT|LT>] FIELDS fields:(numfields:integer field...)")
        .summary("Make fields of a hash expire after a number of milliseconds"),
    command("hexpireat", -6, |key, args| hexpire(key, args, TimeFormat::AT_SECONDS, "hexpireat"))
        .flags("write fast").key_specs(&[key("RW update")]).events('h', hexpire_events).expiry(ExpiryArgument::Seconds(2))
        .arguments("key unix-time-seconds:unix-time [condition:<NX|XX|GT|LT>] FIELDS fields:(numfields:integer field...)")
        .summary("Make fields of a hash expire at a Unix timestamp in seconds"),
    command("hpexpireat", -6, |key, args| hexpire(key, args, TimeFormat::AT_MILLIS, "hpexpireat"))
        .flags("write fast").key_specs(&[key("RW update")]).events('h', hexpire_events).expiry(ExpiryArgument::Millis(2))
        .arguments("key unix-time-milliseconds:unix-time [condition:<NX|XX|GT|LT>] FIELDS fields:(numfields:integer field...)")
        .summary("Make fields of a hash expire at a Unix timestamp in milliseconds"),
    command("httl", -5, |key, args| httl(key, args, TimeFormat::SECONDS))
        .flags("readonly fast").key_specs(&[key("RO access")]).lookups(Lookups::FIRST).tips(&["nondeterministic_output"])
        .summary("Show how many seconds remain until each field expires"),
    command("hpttl", -5, |key, args| httl(key, args, TimeFormat::MILLIS))
        .flags("readonly fast").key_specs(&[key("RO access")]).lookups(Lookups::FIRST).tips(&["nondeterministic_output"])
        .summary("Show how many milliseconds remain until each field expires"),
    command("hexpiretime", -5, |key, args| httl(key, args, TimeFormat::AT_SECONDS))
        .flags("readonly fast").key_specs(&[key("RO access")]).lookups(Lookups::FIRST)
        .summary("Show when each field expires, as a Unix timestamp in seconds"),
    command("hpexpiretime", -5, |key, args| httl(key, args, TimeFormat::AT_MILLIS))
        .flags("readonly fast").key_specs(&[key("RO access")]).lookups(Lookups::FIRST)
        .summary("Show when each field expires, as a Unix timestamp in milliseconds"),
    command("hpersist", -5, hpersist)
        .flags("write fast").key_specs(&[key("RW update")]).events('h', |log| log.updated("hpersist"))
        .summary("Clear the TTL of fields, so that they never expire"),
    command("hgetdel", -5, hgetdel)
        .flags("write fast").key_specs(&[key("RW access delete")]).events('h', |log| log.updated("hdel")).since("8.0.0")
        .summary("Read fields and delete them in one atomic step"),
    command("hgetex", -5, hgetex)
        .flags("write fast").key_specs(&[key("RW access update")]).expiry(ExpiryArgument::AroundList(1))
        .events('h', hgetex_events).since("8.0.0")
        .arguments("key [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|PERSIST>] FIELDS fields:(numfields:integer field...)")
        .summary("Read fields, and in the same step change or cancel their expiry"),
    command("hsetex", -6, hsetex)
        .flags("write denyoom fast").key_specs(&[key("RW update")]).expiry(ExpiryArgument::AroundList(2))
        .named_elements(KIND, NameArgs::Fields(2)).since("8.0.0")
        .events('h', |log| if *log.reply == Reply::Integer(1) { log.all(["hset"].into_iter().chain(expiry_event(log, HSETEX))) })
        .arguments("key [key-condition:<NX|XX>] [condition:<FNX|FXX>] [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time|KEEPTTL>] FIELDS fields:(numfields:integer data:(field value)...)")
        .summary("Write fields together with their expiry, optionally only if all or none of them exist"),
];

const fn command(name: &'static str, arity: isize, handler: CollectionHandler) -> CommandSpec {
    Group::Hash
        .command(name, arity, Handler::Collection(handler))
        .named_elements(KIND, NameArgs::Fields(1))
        .arguments("key FIELDS fields:(numfields:integer field...)")
        .since("7.4.0")
        .complexity("O(M log N) for M fields given and a hash of N fields")
}

/// Redis's limit on the expiry time of a field.
const EXPIRY_MS_MAX: i64 = (1 << 46) - 1;

pub(super) const NO_FIELD: Reply = Reply::Integer(-2);
pub(super) const NO_EXPIRY: Reply = Reply::Integer(-1);
const DELETED: Reply = Reply::Integer(2);
const NO_FIELD_LIST: CommandError = CommandError::text("ERR missing FIELDS argument");

/// See [`delete_expired_fields`].
pub(crate) const DELETE_EXPIRED: CollectionCommand = CollectionCommand {
    elements: ElementAccess::Named(KIND, NameArgs::EncodedIds),
    ..CollectionCommand::internal("gyre.hexpired", |key, args| {
        let ids = args.iter().flat_map(|ids| ElementId::decode_all(ids));
        let expired = Vec::from_iter(
            ids.filter(|id| key.with_element(*id, |field| field.is_expired(key.now())) == Some(true)),
        );
        let mut reply =
            Vec::from_iter(expired.iter().filter_map(|id| key.with_element(*id, super::name_reply)));
        key.remove_all(expired.iter().copied());
        reply.push(Reply::Boolean(key.is_absent()));
        Ok(if expired.is_empty() { Reply::Null } else { Reply::Array(reply) })
    })
};

/// The encoded command that deletes those of the fields with the encoded `ids` that have expired. It replies nil if there
/// are none, and otherwise with their names, followed by a boolean that tells whether the hash has become empty.
pub fn delete_expired_fields(ids: &[u8]) -> Vec<u8> {
    encode_command(DELETE_EXPIRED.name.as_bytes(), &[ids])
}

fn hexpire<'a>(
    key: &mut KeyView,
    mut args: &'a [&'a [u8]],
    format: TimeFormat,
    command: &'static str,
) -> CommandResult {
    use ExpireCondition::{Gt, Lt, Nx, Xx};
    key.check_kind(KIND)?;
    let at = parse_time(args.split_off_first().ok_or(CommandError::SYNTAX)?, format, key.now(), command)?;
    let (mut names, mut conditions) = (None, Vec::new());
    while let Some(option) = args.split_off_first() {
        if !is_keyword(option, "fields") {
            let known = [("nx", Nx), ("xx", Xx), ("gt", Gt), ("lt", Lt)]
                .into_iter()
                .find(|(name, _)| is_keyword(option, name));
            conditions.push(known.ok_or_else(|| unknown_argument(option))?.1);
        } else if args.len() < 2 && names.is_none() {
            return Err(CommandError::text("ERR FIELDS requires at least numfields and one field argument"));
        } else {
            take_list(&mut args, &mut names, 1, "ERR Parameter `numFields` should be greater than 0")?;
        }
    }
    let (names, condition) = (names.ok_or(NO_FIELD_LIST)?, conditions.pop().unwrap_or_default());
    if conditions.iter().any(|other| *other != condition) {
        return Err(CommandError::text("ERR Multiple condition flags specified"));
    }
    let (should_set, is_past) = (|old| is_satisfied(condition, old, at), at <= key.now());
    let fields = set_expiries(key, names, Some(at), should_set)?;
    Ok(reply_for_each(fields, |old| {
        if is_past && should_set(old) { DELETED } else { Reply::flag(should_set(old)) }
    }))
}

fn hexpire_events(log: &mut EventLog<'_>) {
    match log.reply {
        Reply::Array(results) if results.contains(&DELETED) => log.touched("hdel"),
        Reply::Array(results) if results.contains(&Reply::Integer(1)) => log.touched("hexpire"),
        _ => {}
    }
}

pub(super) fn httl(key: &mut KeyView, args: &[&[u8]], format: TimeFormat) -> CommandResult {
    let (base_ms, unit_ms) =
        (if format.is_relative { key.now().0 } else { 0 }, if format.is_seconds { 1_000 } else { 1 });
    let fields = only_list(key, args)?.iter().map(|name| key.with_field(name, Element::attributes));
    Ok(reply_for_each(fields, |expiry| {
        expiry.map_or(NO_EXPIRY, |at| number((at.0 - base_ms).div_ceil(unit_ms)))
    }))
}

fn hpersist(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let fields = set_expiries(key, only_list(key, args)?, None, |_| true)?;
    Ok(reply_for_each(fields, |old| old.map_or(NO_EXPIRY, |_| Reply::Integer(1))))
}

fn hgetdel(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    get_and_expire(key, only_list(key, args)?, Some(UnixMillis(0)))
}

fn hgetex(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    let options = Options::parse(args, HGETEX, key.now())?;
    match options.expiry {
        Some(change) => get_and_expire(key, options.list, change.apply(None)),
        None if key.is_wide(KIND, options.list.len()) => {
            key.require_offload().and_then(|()| hmget(key, options.list))
        }
        None => hmget(key, options.list),
    }
}

fn hgetex_events(log: &mut EventLog<'_>) {
    let has_field =
        matches!(log.reply, Reply::Array(values) if values.iter().any(|value| *value != Reply::Null));
    match expiry_event(log, HGETEX) {
        // As in Redis, setting the same time again is an event too.
        Some(event) if has_field => log.touched(event),
        event => log.updated(event.unwrap_or("hpersist")),
    }
}

fn get_and_expire(key: &mut KeyView, names: &[&[u8]], expiry: Option<UnixMillis>) -> CommandResult {
    if key.is_wide(KIND, names.len()) {
        key.require_offload()?;
        let (mut seen_ids, is_kept) = (BTreeSet::new(), expiry.is_none_or(|at| at > key.now()));
        let fields = spool_fields(key, names, |id| is_kept || seen_ids.insert(id))?;
        set_expiries(key, names, expiry, |_| true)?;
        return key.reply_with(fields, SPOOLED_VALUES);
    }
    let values = values(key, names)?.into_iter().zip(names);
    Ok(Reply::Array(
        values.map(|(value, name)| if set_expiry(key, name, expiry) { value } else { Reply::Null }).collect(),
    ))
}

fn hsetex(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let options = Options::parse(args, HSETEX, key.now())?;
    key.check_kind(KIND)?;
    let (pairs, _) = options.list.as_chunks();
    let is_allowed = options.must_key_exist.is_none_or(|must_exist| key.is_absent() != must_exist)
        && options
            .must_fields_exist
            .is_none_or(|must_exist| pairs.iter().all(|[name, _]| key.field(name).is_some() == must_exist));
    for [name, value] in pairs.iter().filter(|_| is_allowed) {
        key.set_field(name, value, |old| options.expiry.unwrap_or_default().apply(old));
    }
    if is_allowed {
        // A field that expires at once also counts as a write.
        key.touch();
    }
    Ok(Reply::flag(is_allowed))
}

/// The event for the expiry time in the options, if there is one.
fn expiry_event(log: &EventLog<'_>, syntax: Syntax) -> Option<&'static str> {
    let at = Options::parse(&Vec::from_iter(log.args.from(2)), syntax, log.now).ok()?.expiry?.apply(None)?;
    Some(if at <= log.now { "hdel" } else { "hexpire" })
}

/// Calls `reply` with the expiry of each field that exists.
fn reply_for_each(
    fields: impl IntoIterator<Item = Option<FieldAttributes>>,
    reply: impl Fn(Option<UnixMillis>) -> Reply,
) -> Reply {
    Reply::Array(
        fields.into_iter().map(|field| field.map_or(NO_FIELD, |field| reply(field.expiry))).collect(),
    )
}

/// Sets the `expiry` of those fields whose old expiry satisfies `should_set`. Returns what it has found for each name.
pub(super) fn set_expiries(
    key: &mut KeyView,
    names: &[&[u8]],
    expiry: Option<UnixMillis>,
    should_set: impl Fn(Option<UnixMillis>) -> bool,
) -> Result<Vec<Option<FieldAttributes>>, CommandError> {
    let (is_wide, is_kept) = (key.is_wide(KIND, names.len()), expiry.is_none_or(|at| at > key.now()));
    if is_wide {
        key.require_offload()?;
    }
    let mut bulk_ids = BTreeSet::new();
    let found = Vec::from_iter(names.iter().map(|name| {
        let (id, old, is_counter) = key.with_field(name, |field| {
            (field.id, field.attributes(), is_kept && may_be_incremented_remotely(key, field))
        })?;
        if bulk_ids.contains(&id) {
            return is_kept.then_some(FieldAttributes { expiry, ..old });
        }
        if old.expiry != expiry && should_set(old.expiry) {
            if is_wide && !is_counter {
                bulk_ids.insert(id);
            } else {
                set_expiry(key, name, expiry);
            }
        }
        Some(old)
    }));
    if !bulk_ids.is_empty() {
        key.set_expiries_in_bulk(bulk_ids, expiry)?;
    }
    Ok(found)
}

fn may_be_incremented_remotely(key: &KeyView, field: &Element) -> bool {
    datacenter_of(key.actor()).is_some() && parse_double(field.value()).is_ok()
}

/// Returns whether the field existed.
fn set_expiry(key: &mut KeyView, name: &[u8], expiry: Option<UnixMillis>) -> bool {
    let Some(field) = key.field(name).cloned() else { return false };
    if field.attributes().expiry != expiry {
        let write = |key: &mut KeyView| _ = key.set_field(name, field.value(), |_| expiry);
        if expiry.is_none_or(|at| at > key.now()) && may_be_incremented_remotely(key, &field) {
            // Writing the number again would undo the concurrent increments of other datacenters.
            key.increment(KIND, name, (0, 0.0), write);
        } else {
            write(key);
        }
    }
    true
}

/// How the options of `HGETEX` and `HSETEX` differ.
#[derive(Clone, Copy, PartialEq)]
struct Syntax {
    command: &'static str,
    args_per_field: usize,
    /// The option that takes the place of an expiry time, and its effect.
    keyword: (&'static str, ExpiryChange),
}

const HGETEX: Syntax =
    Syntax { command: "hgetex", args_per_field: 1, keyword: ("PERSIST", ExpiryChange::Clear) };
const HSETEX: Syntax =
    Syntax { command: "hsetex", args_per_field: 2, keyword: ("KEEPTTL", ExpiryChange::Keep) };

#[derive(Default)]
struct Options<'a> {
    list: &'a [&'a [u8]],
    expiry: Option<ExpiryChange>,
    must_fields_exist: Option<bool>,
    must_key_exist: Option<bool>,
}

impl<'a> Options<'a> {
    fn parse(mut args: &'a [&'a [u8]], syntax: Syntax, now: UnixMillis) -> Result<Options<'a>, CommandError> {
        let (mut options, mut list, (keyword, keyword_effect)) = (Options::default(), None, syntax.keyword);
        while let Some(option) = args.split_off_first() {
            let (is, format) = (|name| is_keyword(option, name), TimeFormat::from_option(option));
            if is("fields") {
                if args.is_empty() && list.is_none() {
                    return Err(text_error(format!(
                        "ERR wrong number of arguments for '{}' command",
                        syntax.command
                    )));
                }
                take_list(&mut args, &mut list, syntax.args_per_field, "ERR invalid number of fields")?;
            } else if (format.is_some() || is(keyword)) && options.expiry.is_some() {
                return Err(text_error(format!(
                    "ERR Only one of EX, PX, EXAT, PXAT or {keyword} arguments can be specified"
                )));
            } else if let Some(format) = format {
                let time = args.split_off_first().ok_or(CommandError::text("ERR missing expire time"))?;
                options.expiry = Some(ExpiryChange::At(parse_time(time, format, now, syntax.command)?));
            } else if is(keyword) {
                options.expiry = Some(keyword_effect);
            } else if syntax == HSETEX && (is("fnx") || is("fxx")) {
                if options.must_fields_exist.replace(is("fxx")).is_some() {
                    return Err(CommandError::text("ERR Only one of FXX or FNX arguments can be specified"));
                }
            } else if syntax == HSETEX && (is("nx") || is("xx")) && options.must_key_exist.is_none() {
                options.must_key_exist = Some(is("xx"));
            } else {
                return Err(unknown_argument(option));
            }
        }
        Ok(Options { list: list.ok_or(NO_FIELD_LIST)?, ..options })
    }
}

/// Moves the counted list at the start of `args` to `list`.
fn take_list<'a>(
    args: &mut &'a [&'a [u8]],
    list: &mut Option<&'a [&'a [u8]]>,
    args_per_field: usize,
    bad_count: &'static str,
) -> Result<(), CommandError> {
    if list.is_some() {
        return Err(CommandError::text("ERR FIELDS keyword specified multiple times"));
    }
    let count = parse_at_least(1, args.split_off_first().ok_or(CommandError::SYNTAX)?, bad_count)?;
    i32::try_from(count).map_err(|_| CommandError::text(bad_count))?;
    *list = Some(
        args.split_off(..count * args_per_field)
            .ok_or(CommandError::text("ERR wrong number of arguments"))?,
    );
    Ok(())
}

/// Checks the key's type, and parses `FIELDS count field …`.
fn only_list<'a>(key: &KeyView, args: &'a [&'a [u8]]) -> Result<&'a [&'a [u8]], CommandError> {
    key.check_kind(KIND)?;
    let [keyword, count, names @ ..] = args else { return Err(CommandError::SYNTAX) };
    if !is_keyword(keyword, "fields") {
        return Err(CommandError::text(
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    let count = parse_at_least(1, count, "ERR Number of fields must be a positive integer")?;
    (count == names.len())
        .then_some(names)
        .ok_or(CommandError::text("ERR The `numfields` parameter must match the number of arguments"))
}

fn parse_time(
    arg: &[u8],
    format: TimeFormat,
    now: UnixMillis,
    command: &'static str,
) -> Result<UnixMillis, CommandError> {
    let time = Some(parse_i64(arg)?)
        .filter(|time| *time >= 0)
        .ok_or(CommandError::text("ERR invalid expire time, must be >= 0"))?;
    let at_ms = to_unix_millis(time, format, now).filter(|at_ms| *at_ms <= EXPIRY_MS_MAX);
    at_ms.map(|at_ms| UnixMillis(at_ms.unsigned_abs())).ok_or_else(|| invalid_expire_time(command))
}

fn unknown_argument(option: &[u8]) -> CommandError {
    text_error(format!("ERR unknown argument: {}", printable(option)))
}

#[cfg(test)]
mod tests {
    use crate::testing::Keyspace;

    #[test]
    fn an_expired_field_is_hidden_before_it_is_deleted() {
        let mut keys = Keyspace::default();
        keys.check("hsetex h PX 100 FIELDS 2 a 1 b 2 = 1\nhincrby h a 1 = 2\nhset h b 3 = 0");
        keys.clock += 100;
        keys.check(
            "
            hmget h a b = [nil 3]
            hlen h = 1
            hgetall h = {b: 3}
            hscan h 0 = [0 [b 3]]
            hrandfield h -4 = [b b b b]
            hpersist h FIELDS 2 a b = [-2 -1]
            hdel h a = 0
            hincrby h a 5 = 5
            httl h FIELDS 1 a = [-1]
            hkeys h = [b a]",
        );
    }
}
