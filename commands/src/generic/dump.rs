//! `DUMP` and `RESTORE`. They use Redis's serialization format, so keys can be moved between Redis and Gyre
//! in both directions.

use std::io::{self, Read};

use gyre_protocol::{Args, OwnedArgs, Reply};
use gyre_rdb::Value;
use gyre_storage::{SpillSpace, UnixMillis, ValueView};

use crate::args::{is_keyword, parse_i64};
use crate::bloom::filter::Filter;
use crate::dump::{Decoded, from_payload, long_dump_reply, long_string_dump_reply, to_payload};
use crate::environment::{offload, read_pages};
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;
use crate::operation::{Rmw, RmwReply, SetCondition};
use crate::range_reply::StringRange;
use crate::replace::replace;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, ExpiryArgument, Group, Handler, Traits};
use crate::value::{collection_of, exists, is_streamed};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Generic.command("restore", -4, Handler::Keys(|cx, args| Box::pin(restore(cx, args))))
        .flags("write denyoom").acl("keyspace dangerous").key_specs(&[key("OW update")])
        .with(Traits::SIGNALS).events('g', |log| log.recreated("restore"))
        .expiry(ExpiryArgument::MillisUnlessZero(2))
        .arguments("key ttl:integer serialized-value:string [REPLACE] [ABSTTL] [IDLETIME seconds:integer] [FREQ frequency:integer]")
        .since("2.6.0").complexity("O(N log N) for a collection of N elements; O(B) for a string of B bytes")
        .summary("Load a payload in Redis's DUMP format into a key"),
    Group::Generic.command("dump", 2, Handler::Keys(|cx, args| Box::pin(dump(cx, args))))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output"])
        .arguments("key").since("2.6.0")
        .complexity("O(N) for a collection of N elements; O(B) for a string of B bytes")
        .summary("Export a value in Redis's binary format, for RESTORE on Gyre or Redis"),
    Group::Server.command("restore-asking", -4, Handler::Keys(|cx, args| Box::pin(restore(cx, args))))
        .flags("write denyoom asking").acl("keyspace dangerous").key_specs(&[key("OW update")])
        .with(Traits::SIGNALS).events('g', |log| log.recreated("restore"))
        .expiry(ExpiryArgument::MillisUnlessZero(2))
        .arguments("key ttl:integer serialized-value:string [REPLACE] [ABSTTL] [IDLETIME seconds:integer] [FREQ frequency:integer]")
        .since("3.0.0").complexity("O(N log N) for a collection of N elements; O(B) for a string of B bytes")
        .summary("Same as RESTORE; Redis Cluster sends this form when it runs MIGRATE"),
];

const KEY_EXISTS: CommandError = CommandError::text("BUSYKEY Target key name already exists.");
const BAD_TTL: CommandError = CommandError::text("ERR Invalid TTL value, must be >= 0");
const BAD_IDLE_TIME: CommandError = CommandError::text("ERR Invalid IDLETIME value, must be >= 0");
const BAD_FREQUENCY: CommandError = CommandError::text("ERR Invalid FREQ value, must be >= 0 and <= 255");

/// The type byte with which a `DUMP` payload begins if it holds a string.
const STRING_TYPE: u8 = 0;
/// The memory that a decoded collection may occupy is limited to the size of its payload multiplied by this
/// factor, plus [`EXPANDED_BYTES_BASE`]. LZF compresses by up to 88 times, and the contents of a listpack count twice.
const EXPANSION_FACTOR_MAX: usize = 180;
const EXPANDED_BYTES_BASE: usize = 32 << 20;

/// A larger payload of a collection is decoded on a disk thread.
const INLINE_PAYLOAD_BYTES_MAX: usize = 128 << 10;

/// `DUMP key`.
async fn dump(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let record = match cx.read_summary(cx.db(), args.get(1)).await? {
        record if !record.is_summary() => record,
        _ if cx.is_in_transaction() => cx.read(cx.db(), args.get(1)).await?,
        // A transaction moves to a node that stores the collection.
        _ => return Err(CommandError::NeedsOffload),
    };
    dump_record(cx, record, cx.can_defer_reply()).await
}

/// The reply to `DUMP` for the complete `record`. Unless `may_defer` is set, it must fit in the memory budget.
pub async fn dump_record(
    cx: &dyn DynKeyspace,
    record: gyre_storage::Record,
    may_defer: bool,
) -> CommandResult {
    let now = cx.now();
    if let Some(len) = record.text(now).filter(|_| may_defer && is_streamed(&record)).map(|text| text.len()) {
        return Ok(cx.defer_reply(long_string_dump_reply(StringRange { record, now, range: 0..len })));
    }
    let _expansion = Footprint::for_expansion(cx, record.assembled_bytes(), record.bytes())?;
    let Some(view) = record.view(now) else { return Ok(Reply::Null) };
    if let Some(text) = ValueView::text(view) {
        return Ok(Reply::Bulk(gyre_rdb::dump(&Value::String(text.into_owned()))));
    }
    // A Bloom filter is stored without its empty blocks.
    let key = collection_of(&record, cx);
    let filter_bytes = read_pages(cx, &[], move |_| Ok(Filter::read(&key).bytes())).await?;
    if record.bytes().max(filter_bytes) > cx.spill_space().inline_bytes_max() && may_defer {
        return Ok(
            long_dump_reply(collection_of(&record, cx)).map_or(Reply::Null, |reply| cx.defer_reply(reply))
        );
    }
    let _filter = Footprint::for_expansion(cx, 2 * filter_bytes, 0)?;
    let (_copy, collection) = (Footprint::for_paged_copy(cx, &record)?, collection_of(&record, cx));
    read_pages(cx, &[], move |_| Ok(to_payload(&collection).map_or(Reply::Null, Reply::Bulk))).await
}

/// The options of `RESTORE`. `IDLETIME` and `FREQ` are validated and then ignored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RestoreOptions {
    may_replace: bool,
    is_ttl_absolute: bool,
}

impl RestoreOptions {
    fn parse<'a>(mut args: impl Iterator<Item = &'a [u8]>) -> Result<RestoreOptions, CommandError> {
        let (mut options, mut has_idletime_or_freq) = (RestoreOptions::default(), false);
        while let Some(arg) = args.next() {
            let (max, error) = match () {
                () if is_keyword(arg, "replace") => {
                    options.may_replace = true;
                    continue;
                }
                () if is_keyword(arg, "absttl") => {
                    options.is_ttl_absolute = true;
                    continue;
                }
                () if is_keyword(arg, "idletime") && !has_idletime_or_freq => (i64::MAX, BAD_IDLE_TIME),
                () if is_keyword(arg, "freq") && !has_idletime_or_freq => (255, BAD_FREQUENCY),
                () => return Err(CommandError::SYNTAX),
            };
            let number = parse_i64(args.next().ok_or(CommandError::SYNTAX)?)?;
            if !(0..=max).contains(&number) {
                return Err(error);
            }
            has_idletime_or_freq = true;
        }
        Ok(options)
    }
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`.
async fn restore(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let options = RestoreOptions::parse(args.from(4))?;
    let key = args.get(1);
    if is_large_collection(args) && !cx.is_in_transaction() {
        // Avoid decoding the payload twice.
        return Err(CommandError::NeedsOffload);
    }
    let (expiry, value) = match parse(cx, args, options).await {
        Ok(parsed) => parsed,
        // If the key exists and an argument is also invalid, Redis replies with `BUSYKEY`.
        Err(_) if !options.may_replace && exists(cx, key).await? => return Err(KEY_EXISTS),
        Err(error) => return Err(error),
    };
    let only_if_absent = !options.may_replace;
    // A value that has already expired is not stored, but `REPLACE` still deletes the old value.
    if expiry.is_some_and(|at| at <= cx.now()) {
        if only_if_absent && exists(cx, key).await? {
            return Err(KEY_EXISTS);
        }
        if options.may_replace {
            cx.rmw(cx.db(), key, &Rmw::Delete).await?;
        }
        return Ok(Reply::Ok);
    }
    // Only a string is counted against the memory budget here, because a collection is counted inside
    // `replace`.
    let string_bytes = value.as_ref().err().map_or(0, Vec::len);
    let _expansion = Footprint::for_expansion(cx, string_bytes, args.get(3).len())?;
    let is_written = match value {
        Ok(collection) => match replace(cx, (cx.db(), key), only_if_absent, expiry, collection).await {
            // Only a transaction can replace a string with a collection.
            Err(CommandError::WRONG_TYPE) if !cx.is_in_transaction() => {
                return Ok(cx.run_as_transaction(args).await);
            }
            result => result?,
        },
        Err(string) if only_if_absent => {
            cx.rmw(cx.db(), key, &Rmw::set(&string, SetCondition::Nx, expiry)).await? == RmwReply::Done
        }
        Err(string) => {
            cx.write(cx.db(), key, Some(&string), expiry).await?;
            true
        }
    };
    if is_written { Ok(Reply::Ok) } else { Err(KEY_EXISTS) }
}

/// Parses the TTL and the payload of `RESTORE` into the key's expiry time and value.
async fn parse(
    cx: &dyn DynKeyspace,
    args: &OwnedArgs,
    options: RestoreOptions,
) -> Result<(Option<UnixMillis>, Decoded), CommandError> {
    let ttl = u64::try_from(parse_i64(args.get(2))?).map_err(|_| BAD_TTL)?;
    let base_ms = if options.is_ttl_absolute { 0 } else { cx.now().0 };
    let expiry = (ttl > 0).then(|| UnixMillis(base_ms.saturating_add(ttl)));
    let (now, bytes_max) = (cx.now(), decoded_bytes_max(cx, args));
    if !is_large_collection(args) {
        return Ok((expiry, decode(args, bytes_max, now, cx.spill_space())?));
    }
    let (args, space) = (args.clone(), cx.spill_space().clone());
    Ok((expiry, offload(cx, move || decode(&args, bytes_max, now, &space)).await?))
}

/// Whether the argument that follows `earlier`, and begins with `start`, may have a [spilled
/// prefix](OwnedArgs::spilled_prefix). That holds for the payload of a collection in `RESTORE`.
pub fn is_spillable_argument(earlier: Args<'_>, start: &[u8]) -> bool {
    earlier.len() == 3
        && ["restore", "restore-asking"].iter().any(|name| is_keyword(earlier.arg(0), name))
        && gyre_rdb::is_restored_in_parts(start)
}

fn spilled_bytes(args: &OwnedArgs) -> usize {
    args.spilled_prefix.as_ref().map_or(0, |prefix| prefix.bytes())
}

fn payload_bytes(args: &OwnedArgs) -> usize {
    spilled_bytes(args) + args.get(3).len()
}

fn is_string(args: &OwnedArgs) -> bool {
    args.spilled_prefix.is_none() && args.get(3).first() == Some(&STRING_TYPE)
}

fn is_large_collection(args: &OwnedArgs) -> bool {
    payload_bytes(args) > INLINE_PAYLOAD_BYTES_MAX && !is_string(args)
}

fn decode(
    args: &OwnedArgs,
    bytes_max: u64,
    now: UnixMillis,
    space: &SpillSpace,
) -> Result<Decoded, CommandError> {
    let open = || {
        let prefix = args.spilled_prefix.as_ref().map(|prefix| prefix.open());
        prefix.unwrap_or_else(|| Box::new(io::empty())).chain(args.get(3))
    };
    from_payload(open, payload_bytes(args) as u64, bytes_max, now, space)
}

/// The maximum memory that the decoded payload may take. The limit is lower for a collection than for a
/// string, because a small compressed payload can expand to a large collection, and writing a collection
/// takes several times as much memory as the collection itself. A spilled payload leaves its own size to the collection.
fn decoded_bytes_max(cx: &dyn DynKeyspace, args: &OwnedArgs) -> u64 {
    if is_string(args) {
        return cx.string_bytes_max();
    }
    let expanded_bytes_max =
        payload_bytes(args).saturating_mul(EXPANSION_FACTOR_MAX).saturating_add(EXPANDED_BYTES_BASE);
    cx.string_bytes_max().min(expanded_bytes_max.min(cx.memory_budget().bytes_max() / 2) as u64)
        + spilled_bytes(args) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<RestoreOptions, CommandError> {
        RestoreOptions::parse(text.split_whitespace().map(str::as_bytes))
    }

    #[test]
    fn options_are_parsed_as_in_redis() {
        assert_eq!(parse("replace ABSTTL"), Ok(RestoreOptions { may_replace: true, is_ttl_absolute: true }));
        assert_eq!(parse("IDLETIME 5"), Ok(RestoreOptions::default()));
        assert_eq!(parse("FREQ 256"), Err(BAD_FREQUENCY));
        assert_eq!(parse("IDLETIME -1"), Err(BAD_IDLE_TIME));
        assert_eq!(parse("FREQ x"), Err(CommandError::NOT_AN_INTEGER));
        for text in ["FOO", "FREQ", "FREQ 1 IDLETIME 1"] {
            assert_eq!(parse(text), Err(CommandError::SYNTAX), "{text}");
        }
    }
}
