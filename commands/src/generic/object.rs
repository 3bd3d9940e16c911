//! Metadata about a key's value: `OBJECT` and `MEMORY USAGE`.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{
    EMBSTR_BYTES_MAX, Element, ElementKind, Record, StringEncoding, UnixMillis, ValueView, parse_integer,
};

use crate::args::{is_keyword, magnitude, parse_i64};
use crate::collection::CollectionCommand;
use crate::environment::ENCODING_LIMITS;
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::keyspace::DynKeyspace;
use crate::spec::key_spec::keys;
use crate::spec::{CommandSpec, Group, Handler, ServerCommand, Traits};
use crate::value::collection_of;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Server.container("memory").since("4.0.0").summary("Show the memory usage of keys"),
    Group::Server.command("memory|usage", -3, Handler::Keys(|cx, args| Box::pin(memory_usage(cx, args))))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO")])
        .with(Traits::NO_KEY_MISS)
        .arguments("key [SAMPLES count:integer]").since("4.0.0")
        .summary("Report roughly how many bytes a key takes in one replica's row cache; SAMPLES is ignored"),
    Group::Server.command("memory|stats", 2, Handler::Server(ServerCommand::MemoryStats))
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]).since("4.0.0")
        .summary("Report this node's memory usage, and the cluster's number of keys in this database"),
    Group::Server.help("memory|help").since("4.0.0"),
    Group::Generic.container("object").since("2.2.3").summary("Show metadata about a key's value"),
    Group::Generic.command("object|encoding", 3,
        Handler::Keys(|cx, args| Box::pin(object(cx, args, ObjectSubcommand::Encoding))))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO")]).tips(&["nondeterministic_output"])
        .with(Traits::NO_KEY_MISS)
        .arguments("key").since("2.2.3").complexity("O(N) for a list of N elements; O(1) for other types")
        .summary("Report the encoding that Redis would choose for this value"),
    Group::Generic.command("object|freq", 3,
        Handler::Keys(|cx, args| Box::pin(object(cx, args, ObjectSubcommand::Frequency))))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO")]).tips(&["nondeterministic_output"])
        .with(Traits::NO_KEY_MISS)
        .arguments("key").since("4.0.0")
        .summary("Report how often this node has recently seen the key read, if it evicts by frequency"),
    Group::Generic.command("object|idletime", 3,
        Handler::Keys(|cx, args| Box::pin(object(cx, args, ObjectSubcommand::IdleTime))))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO")]).tips(&["nondeterministic_output"])
        .with(Traits::NO_KEY_MISS)
        .arguments("key").since("2.2.3")
        .summary("Show how many seconds ago a key was last written; reads do not reset this time"),
    Group::Generic.command("object|refcount", 3,
        Handler::Keys(|cx, args| Box::pin(object(cx, args, ObjectSubcommand::RefCount))))
        .flags("readonly").key_specs(&[keys(2, 0, 1, "RO")]).tips(&["nondeterministic_output"])
        .with(Traits::NO_KEY_MISS)
        .arguments("key").since("2.2.3")
        .summary("Reply 1 if the key exists, because values are never shared"),
    Group::Generic.help("object|help").since("6.2.0"),
];

/// The internal command `gyre.encoding`: `OBJECT ENCODING` of a collection. It can run on the key's primary,
/// so that a large collection need not be transferred.
pub(crate) const ENCODING: CollectionCommand = CollectionCommand::internal("gyre.encoding", |key, args| {
    let limits = args.first().and_then(|limits| limits.as_chunks().0.first_chunk());
    let encoding = collection_encoding(
        key,
        limits.map_or(ENCODING_LIMITS.map(|(_, default)| default), |limits| limits.map(i64::from_le_bytes)),
    );
    Ok(if encoding.is_empty() { Reply::Null } else { Reply::bulk(encoding.as_bytes()) })
});

const FREQUENCY_NOT_TRACKED: CommandError = CommandError::text(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching \
     between policies at runtime LRU and LFU data will take some time to adjust.",
);

/// The memory that a key takes in the row cache in addition to its record and its name: the size of the cache
/// entry itself, plus the overhead of two heap allocations.
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 64;

/// The largest list that Redis stores as a single listpack, in bytes.
const LISTPACK_BYTES_MAX: usize = 8 << 10;
/// Caps the configured limits, because the elements are examined on an event loop.
const COMPACT_LEN_MAX: usize = 16 << 10;

/// A subcommand of `OBJECT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ObjectSubcommand {
    /// `ENCODING`: the encoding that Redis would use for the value.
    Encoding,
    /// `FREQ`: returns an error, because Gyre does not report access frequencies.
    Frequency,
    /// `IDLETIME`: seconds since the last write. Unlike in Redis, a read does not reset the idle time.
    IdleTime,
    /// `REFCOUNT`: always 1.
    RefCount,
}

/// `OBJECT ENCODING|FREQ|IDLETIME|REFCOUNT key`: null for a key that does not exist.
async fn object(cx: &dyn DynKeyspace, args: &OwnedArgs, subcommand: ObjectSubcommand) -> CommandResult {
    let record = cx.read_summary(cx.db(), args.get(2)).await?;
    let now = cx.now();
    if !record.is_live(now) {
        return Ok(Reply::Null);
    }
    Ok(match subcommand {
        // The encoding depends on the elements, which the summary of a large collection omits.
        ObjectSubcommand::Encoding if record.is_summary() && record.collection_kind(now).is_some() => {
            cx.query(ENCODING, args.get(2), &[cx.encoding_limits().map(i64::to_le_bytes).as_flattened()])
                .await?
        }
        // Avoid assembling a long string from its chunks.
        ObjectSubcommand::Encoding if record.text(now).is_some_and(|text| text.len() > EMBSTR_BYTES_MAX) => {
            Reply::text("raw")
        }
        ObjectSubcommand::Encoding => Reply::text(match record.view(now).and_then(ValueView::text) {
            Some(value) => string_encoding(&value, record.encoding(now)),
            None => collection_encoding(&collection_of(&record, cx), cx.encoding_limits()),
        }),
        ObjectSubcommand::Frequency => {
            Reply::Integer(cx.access_frequency(args.get(2)).ok_or(FREQUENCY_NOT_TRACKED)?.into())
        }
        ObjectSubcommand::IdleTime => Reply::Integer(idle_seconds(&record, now)),
        ObjectSubcommand::RefCount => Reply::Integer(1),
    })
}

/// `MEMORY USAGE key [SAMPLES count]`: the approximate size of the key in one replica's row cache, in bytes.
async fn memory_usage(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let mut options = args.from(3);
    while let Some(option) = options.next() {
        let argument = options.next().ok_or(CommandError::SYNTAX)?;
        if !is_keyword(option, "samples") || parse_i64(argument)? < 0 {
            return Err(CommandError::SYNTAX);
        }
    }
    let record = cx.read_summary(cx.db(), args.get(2)).await?;
    if !record.is_live(cx.now()) {
        return Ok(Reply::Null);
    }
    Ok(Reply::count(record.bytes() + args.get(2).len() + CACHE_ENTRY_OVERHEAD_BYTES))
}

fn string_encoding(value: &[u8], stored_encoding: Option<StringEncoding>) -> &'static str {
    match stored_encoding {
        None if parse_integer(value).is_some() => "int",
        None | Some(StringEncoding::Embstr) if value.len() <= EMBSTR_BYTES_MAX => "embstr",
        _ => "raw",
    }
}

/// The encoding that Redis would use for these elements, with its default `*-max-listpack-*` settings.
/// Returns an empty string if the key holds no collection.
fn collection_encoding(elements: &KeyView, [list_size, limits @ ..]: [i64; 8]) -> &'static str {
    let [hash_len, hash_bytes, intset_len, set_len, set_bytes, zset_len, zset_bytes] =
        limits.map(|limit| magnitude(limit).min(COMPACT_LEN_MAX));
    let Some(kind) = ElementKind::TYPES.into_iter().find(|kind| elements.len(*kind) > 0) else { return "" };
    let element_bytes = |element: &Element| element.name().len().max(element.value().len());
    let fits_in_listpack = |count_max, bytes_max| {
        let mut element_iter = elements.iter(kind, 0);
        elements.len(kind) <= count_max && element_iter.all(|element| element_bytes(element) <= bytes_max)
    };
    match kind {
        ElementKind::Hash if fits_in_listpack(hash_len, hash_bytes) => {
            if elements.has_expiring_fields() {
                "listpackex"
            } else {
                "listpack"
            }
        }
        ElementKind::Hash => "hashtable",
        ElementKind::Set if elements.len(kind) <= intset_len && all_integers(elements) => "intset",
        ElementKind::Set if fits_in_listpack(set_len, set_bytes) => "listpack",
        ElementKind::Set => "hashtable",
        ElementKind::SortedSet if fits_in_listpack(zset_len, zset_bytes) => "listpack",
        ElementKind::SortedSet => "skiplist",
        ElementKind::List
            if (list_size < 0 || elements.len(kind) <= magnitude(list_size).max(1))
                && is_short_list(elements, list_size) =>
        {
            "listpack"
        }
        ElementKind::List => "quicklist",
        ElementKind::Stream | ElementKind::StreamEntry => "stream",
        ElementKind::Json | ElementKind::Bloom => "raw",
        ElementKind::Metadata | ElementKind::Chunk | ElementKind::Sketch | ElementKind::Increments => "",
    }
}

fn is_short_list(list: &KeyView, size: i64) -> bool {
    let bytes_max =
        if size < 0 { (LISTPACK_BYTES_MAX / 4) << magnitude(size).min(5) } else { LISTPACK_BYTES_MAX };
    let subtract = |bytes_left: usize, element: Element| bytes_left.checked_sub(element.value().len().max(1));
    list.scan_all(ElementKind::List).try_fold(bytes_max, subtract).is_some()
}

fn all_integers(set: &KeyView) -> bool {
    set.iter(ElementKind::Set, 0).all(|member| parse_integer(member.name()).is_some())
}

fn idle_seconds(record: &Record, now: UnixMillis) -> i64 {
    let idle_ms = now.0.saturating_sub(record.newest_version().hlc.millis());
    i64::try_from(idle_ms / 1_000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use gyre_storage::{Hlc, Version};

    use super::*;

    #[test]
    fn the_reported_encoding_depends_on_the_value_and_its_stored_encoding() {
        for (value, stored_encoding, expected) in [
            (&b"-17"[..], None, "int"),
            (b"017", None, "embstr"),
            (b"", None, "embstr"),
            (&[b'x'; 44], None, "embstr"),
            (&[b'x'; 45], None, "raw"),
            (b"17", Some(StringEncoding::Embstr), "embstr"),
            (b"17", Some(StringEncoding::Raw), "raw"),
        ] {
            assert_eq!(string_encoding(value, stored_encoding), expected, "{value:?} {stored_encoding:?}");
        }
    }

    #[test]
    fn idle_time_counts_from_the_last_write() {
        let version = Version { hlc: Hlc::from_millis(5_000), node: 1 };
        let record = Record::from_register(version, None, Some(b"v"));
        assert_eq!(idle_seconds(&record, UnixMillis(12_999)), 7);
        assert_eq!(idle_seconds(&record, UnixMillis(1)), 0, "the write's timestamp is in the future");
    }
}
