//! Hash commands, such as `HSET` and `HGET`. Each field is a separately versioned element. A handler works on
//! a `KeyView`, which holds the key's elements and buffers changes to them.

pub(crate) mod expiry;
pub(crate) mod subkeys;

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, ElementKind, ElementScan, UnixMillis, Version};

use crate::args::parse_i64;
use crate::collection::NameArgs;
use crate::error::{CommandError, CommandResult};
use crate::extended::Extended;
use crate::key_view::KeyView;
use crate::limits::check_repetitions;
use crate::order;
use crate::random::sample_reply;
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Hash.command("hset", -4, Handler::Collection(hset))
        .flags("write denyoom fast").key_specs(&[key("RW update")])
        .named_elements(KIND, NameArgs::FirstOfPair).events('h', |log| log.touched("hset"))
        .arguments("key field-value:(field value)...").since("2.0.0")
        .complexity("O(M log N) for M fields given and a hash of N fields")
        .summary("Write fields of a hash, and report how many are new; each field is versioned separately"),
    Group::Hash.command("hsetnx", 4, Handler::Collection(hsetnx))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).named_elements(KIND, NameArgs::One(0))
        .events('h', |log| log.updated("hset"))
        .arguments("key field value").since("2.0.0").complexity("O(log N) for N fields")
        .summary("Add a field to a hash, but never overwrite an existing one"),
    Group::Hash.command("hmset", -4, Handler::Collection(hmset))
        .flags("write denyoom fast").key_specs(&[key("RW update")])
        .named_elements(KIND, NameArgs::FirstOfPair).events('h', |log| log.touched("hset"))
        .arguments("key field-value:(field value)...").since("2.0.0")
        .complexity("O(M log N) for M fields given and a hash of N fields").deprecated("4.0.0", "`HSET`")
        .summary("Like HSET, but reply OK instead of a count"),
    Group::Hash.command("hget", 3, Handler::Collection(hget))
        .flags("readonly fast").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::One(0))
        .arguments("key field").since("2.0.0").complexity("O(log N) for N fields")
        .summary("Look up one field's value; the reply is nil if the field is missing"),
    Group::Hash.command("hmget", -3, Handler::Collection(hmget))
        .flags("readonly fast").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::All)
        .arguments("key field...").since("2.0.0")
        .complexity("O(M log N) for M fields given and a hash of N fields")
        .summary("Look up several fields, with nil for each missing one"),
    Group::Hash.command("hdel", -3, Handler::Collection(hdel))
        .flags("write fast").key_specs(&[key("RW delete")]).named_elements(KIND, NameArgs::All)
        .events('h', |log| log.updated("hdel"))
        .arguments("key field...").since("2.0.0")
        .complexity("O(M log N) for M fields given and a hash of N fields")
        .summary("Delete the given fields, and report how many of them existed"),
    Group::Hash.command("hexists", 3, Handler::Collection(hexists))
        .flags("readonly fast").key_specs(&[key("RO")]).named_elements(KIND, NameArgs::One(0))
        .arguments("key field").since("2.0.0").complexity("O(log N) for N fields")
        .summary("Reply 1 if the hash has this field, and 0 otherwise"),
    Group::Hash.command("hlen", 2, Handler::Collection(hlen))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("2.0.0")
        .summary("Report a hash's field count"),
    Group::Hash.command("hstrlen", 3, Handler::Collection(hstrlen))
        .flags("readonly fast").key_specs(&[key("RO")]).named_elements(KIND, NameArgs::One(0))
        .arguments("key field").since("3.2.0").complexity("O(log N) for N fields")
        .summary("Report the length of one field's value, in bytes"),
    Group::Hash.command("hkeys", 2, Handler::Collection(hkeys))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output_order"])
        .arguments("key").since("2.0.0").complexity("O(N) for N fields")
        .summary("List a hash's field names; a small hash is in insertion order"),
    Group::Hash.command("hvals", 2, Handler::Collection(hvals))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output_order"])
        .arguments("key").since("2.0.0").complexity("O(N) for N fields")
        .summary("List the values of a hash's fields; a small hash is in insertion order"),
    Group::Hash.command("hgetall", 2, Handler::Collection(hgetall))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output_order"])
        .arguments("key").since("2.0.0").complexity("O(N) for N fields")
        .summary("Read an entire hash as name-value pairs; a small hash is in insertion order"),
    Group::Hash.command("hincrby", 4, Handler::Collection(hincrby))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .named_elements(KIND, NameArgs::One(0)).events('h', |log| log.touched("hincrby"))
        .arguments("key field increment:integer").since("2.0.0").complexity("O(log N) for N fields")
        .summary("Add a signed integer to a field; if the field is changed on both sides of a network partition, only the later result is kept"),
    Group::Hash.command("hincrbyfloat", 4, Handler::Collection(hincrbyfloat))
        .flags("write denyoom fast").key_specs(&[key("RW access update")])
        .named_elements(KIND, NameArgs::One(0)).events('h', |log| log.touched("hincrbyfloat"))
        .arguments("key field increment:double").since("2.6.0").complexity("O(log N) for N fields")
        .summary("Add a decimal number to a field; if the field is changed on both sides of a network partition, only the later result is kept"),
    Group::Hash.command("hrandfield", -2, Handler::Collection(hrandfield))
        .flags("readonly").key_specs(&[key("RO access")]).random_elements()
        .tips(&["nondeterministic_output"])
        .arguments("key [options:(count:integer [WITHVALUES])]").since("6.2.0")
        .complexity("O(M log N) for M fields returned and a hash of N fields")
        .summary("Pick fields of a hash uniformly at random; a negative count allows repeats"),
];

const KIND: ElementKind = ElementKind::Hash;

/// `HSET key field value …`: returns the number of fields added.
fn hset(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    put_all(key, args, "ERR wrong number of arguments for 'hset' command").map(Reply::count)
}

/// `HMSET key field value …`.
fn hmset(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    put_all(key, args, "ERR wrong number of arguments for 'hmset' command").map(|_| Reply::Ok)
}

/// Sets field-value pairs, and returns the number of fields added. `arity_error` is the error message to
/// return if `args` is empty, or if the last field has no value.
fn put_all(key: &mut KeyView, args: &[&[u8]], arity_error: &'static str) -> Result<usize, CommandError> {
    let (pairs, leftover_args) = args.as_chunks::<2>();
    if pairs.is_empty() || !leftover_args.is_empty() {
        return Err(CommandError::text(arity_error));
    }
    key.check_kind(KIND)?;
    Ok(pairs.iter().filter(|[field, value]| key.set_field(field, value, |_| None)).count())
}

/// `HSETNX key field value`: returns whether the field was added. An existing field is left unchanged.
fn hsetnx(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    let &[field, value] = args else { return Err(CommandError::SYNTAX) };
    Ok(Reply::flag(key.field(field).is_none() && key.set_field(field, value, |_| None)))
}

/// `HGET key field`.
pub(crate) fn hget(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(args.first().map_or(Reply::Null, |field| field_value_reply(key, field)))
}

/// `HMGET key field …`.
fn hmget(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    if !key.is_wide(KIND, args.len()) {
        return values(key, args).map(Reply::Array);
    }
    if key.defers_long_reply {
        key.require_offload().map_err(|_| CommandError::LongReply)?;
    }
    let fields = spool_fields(key, args, |_| true)?;
    key.reply_with(fields, SPOOLED_VALUES)
}

/// The format for the result of [`spool_fields`].
const SPOOLED_VALUES: RangeFormat =
    RangeFormat::Array(|field| if field.id == ElementId::UNUSED { Reply::Null } else { value_reply(field) });

/// Like [`values`], in bounded memory. A field counts as missing unless it `is_returned`.
fn spool_fields(
    key: &KeyView,
    names: &[&[u8]],
    mut is_returned: impl FnMut(ElementId) -> bool,
) -> Result<ElementScan, CommandError> {
    check_repetitions(names.iter().filter_map(|name| key.with_field(name, Element::clone)), |field| {
        field.value().len()
    })?;
    let missing = || Element::new(ElementId::UNUSED, Version::ZERO, b"", b"");
    let fields =
        names.iter().map(|name| key.with_field(name, Element::clone).filter(|field| is_returned(field.id)));
    Ok(ElementScan::spool(&key.spill_space(), fields.map(|field| field.unwrap_or_else(missing))))
}

/// The value of each field in `args`, or nil.
fn values(key: &KeyView, args: &[&[u8]]) -> Result<Vec<Reply>, CommandError> {
    let fields: Vec<Option<&Element>> = args.iter().map(|field| key.field(field)).collect();
    // Naming a large field many times could otherwise produce a reply far larger than the hash.
    check_repetitions(fields.iter().copied().flatten(), |field| field.value().len())?;
    Ok(fields.into_iter().map(|field| field.map_or(Reply::Null, value_reply)).collect())
}

fn field_value_reply(key: &KeyView, field: &[u8]) -> Reply {
    key.field(field).map_or(Reply::Null, value_reply)
}

/// `HDEL key field …`: returns the number of fields removed.
fn hdel(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    if key.is_wide(KIND, args.len()) {
        return Ok(Reply::count(
            expiry::set_expiries(key, args, Some(UnixMillis(0)), |_| true)?.iter().flatten().count(),
        ));
    }
    Ok(Reply::count(args.iter().filter(|field| key.remove_field(field)).count()))
}

/// `HEXISTS key field`.
fn hexists(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::flag(args.first().is_some_and(|field| key.field(field).is_some())))
}

/// `HLEN key`: returns the number of fields.
fn hlen(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    // As in Redis, the length of a large hash includes expired fields until they are deleted.
    let is_counted = key.has_expiring_fields() && order::is_small(key.elements(), KIND);
    Ok(Reply::count(if is_counted {
        key.iter(KIND, 0).filter(|field| !field.is_expired(key.now())).count()
    } else {
        key.len(KIND)
    }))
}

/// `HSTRLEN key field`: returns the length of the value in bytes.
fn hstrlen(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    let field = args.first().and_then(|field| key.field(field));
    Ok(Reply::count(field.map_or(0, |field| field.value().len())))
}

/// `HKEYS key`.
fn hkeys(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    list(key, RangeFormat::Array(name_reply))
}

/// `HVALS key`.
fn hvals(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    list(key, RangeFormat::Array(value_reply))
}

/// `HGETALL key`.
fn hgetall(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    list(key, RangeFormat::Map(value_reply))
}

fn list(key: &mut KeyView, format: RangeFormat) -> CommandResult {
    key.check_kind(KIND)?;
    key.list_visible(KIND, format)
}

fn name_reply(field: &Element) -> Reply {
    Reply::bulk(field.name())
}

fn value_reply(field: &Element) -> Reply {
    Reply::bulk(field.value())
}

/// `HINCRBY key field increment`.
fn hincrby(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[field, increment] = args else { return Err(CommandError::SYNTAX) };
    let increment = parse_i64(increment)?;
    key.check_kind(KIND)?;
    let current_value = key.field(field).map_or(Ok(0), |field| parse_i64(field.value()));
    let current_value = current_value.map_err(|_| CommandError::text("ERR hash value is not an integer"))?;
    let sum = current_value.checked_add(increment);
    let sum = sum.ok_or(CommandError::text("ERR increment or decrement would overflow"))?;
    key.increment(KIND, field, (increment, 0.0), |key| {
        _ = key.set_field(field, sum.to_string().as_bytes(), |expiry| expiry);
    });
    Ok(Reply::Integer(sum))
}

/// `HINCRBYFLOAT key field increment`.
fn hincrbyfloat(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[field, increment] = args else { return Err(CommandError::SYNTAX) };
    let amount = crate::args::parse_double(increment).unwrap_or(f64::INFINITY);
    let increment = Extended::parse(increment).ok_or(CommandError::NOT_A_FLOAT)?;
    // Adding zero fails only if the increment is infinite, for which Redis has a separate error message.
    let increment =
        increment.checked_add(Extended::ZERO).ok_or(CommandError::text("ERR value is NaN or Infinity"))?;
    key.check_kind(KIND)?;
    let current_value = key.field(field).map_or(Some(Extended::ZERO), |field| Extended::parse(field.value()));
    let current_value = current_value.ok_or(CommandError::text("ERR hash value is not a float"))?;
    let sum = current_value
        .checked_add(increment)
        .ok_or(CommandError::text("ERR increment would produce NaN or Infinity"))?;
    let sum = sum.to_text().into_bytes();
    key.increment(KIND, field, (0, amount), |key| _ = key.set_field(field, &sum, |expiry| expiry));
    Ok(Reply::Bulk(sum))
}

/// `HRANDFIELD key [count [WITHVALUES]]`.
fn hrandfield(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    sample_reply(key, KIND, args, "withvalues", value_reply)
}

#[cfg(test)]
mod tests {
    use crate::testing::Keyspace;

    #[test]
    fn replies_match_redis() {
        let lines = "
            hget key a                   = nil
            hgetall key                  = {}
            hrandfield key               = nil
            hrandfield key -5            = []
            hset key a 1 b 2 a 3         = 2
            hset key a                   = ERR wrong number of arguments for 'hset' command
            hmset key a 1 b              = ERR wrong number of arguments for 'hmset' command
            hmset key c '' a 4           = OK
            hsetnx key a 5               = 0
            hsetnx key d text            = 1
            hmget key a x c              = [4 nil '']
            hgetall key                  = {a: 4, b: 2, c: '', d: text}
            hlen key                     = 4
            hstrlen key d                = 4
            hstrlen key x                = 0
            hexists key d                = 1
            hexists key x                = 0
            hincrby key a -5             = -1
            hincrby key new 5            = 5
            hincrby key a x              = ERR value is not an integer or out of range
            hincrby key d 1              = ERR hash value is not an integer
            hincrby key a -9223372036854775808 = ERR increment or decrement would overflow
            hincrbyfloat key a 1.1       = 0.1
            hincrbyfloat key a 0.2       = 0.3
            hincrbyfloat key a x         = ERR value is not a valid float
            hincrbyfloat key a inf       = ERR value is NaN or Infinity
            hincrbyfloat key d 1         = ERR hash value is not a float
            hdel key a b c x a           = 3
            hdel key new                 = 1
            hkeys key                    = [d]
            hvals key                    = [text]
            hrandfield key               = d
            hrandfield key 5             = [d]
            hrandfield key -2            = [d d]
            hrandfield key -1 withValues = [d: text]
            hrandfield key 0 withvalues  = []
            hrandfield key 1 x           = ERR syntax error
            hrandfield key x x           = ERR value is not an integer or out of range
            hrandfield key 4611686018427387904 withvalues = ERR value is out of range
            sadd key a                   = WRONGTYPE Operation against a key holding the wrong kind of value
            hdel key d                   = 1
            sadd key a                   = 1
            hlen key                     = WRONGTYPE Operation against a key holding the wrong kind of value";
        Keyspace::default().check(lines);
    }
}
