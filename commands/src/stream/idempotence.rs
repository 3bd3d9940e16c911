//! Idempotent producers: `XADD … IDMP` ignores a message whose producer has recently added it.
//!
//! The state is in the sections of the group number 0. Section 1 has the settings, and section 2 has each producer's
//! messages. A producer's messages use a ring of element IDs, so that replacing old ones leaves no tombstones.

use std::collections::BTreeSet;

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementId, ElementScan, SHARED_RANK, varint};

use super::id::Id;
use super::state::{KIND, RANK_BITS, VarintReader, element_id, hash, put_id, stream_exists};
use super::{NO_SUCH_KEY, entry};
use crate::args::{is_keyword, number, parse_i64};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Stream.command("xcfgset", -2, Handler::Collection(xcfgset))
        .flags("write fast").key_specs(&[key("RW update")]).events('t', |_| {})
        .arguments("key [IDMP-DURATION duration:integer] [IDMP-MAXSIZE maxsize:integer]").since("8.6.0")
        .summary("Set how many messages of each idempotent producer a stream remembers, and for how long"),
    Group::Stream.command("xidmprecord", 5, Handler::Collection(xidmprecord))
        .flags("write denyoom fast").key_specs(&[key("RW update")]).events('t', |_| {})
        .arguments("key pid iid stream-id").since("8.6.2")
        .summary("Record the producer of an existing entry, as in an append-only file"),
];

const MESSAGES_SECTION: u128 = 2;
/// The item number of a message consists of the hash of its producer and its index in the ring.
const PRODUCER_BITS: u32 = 64;
const INDEX_BITS: u32 = 16;
/// The number of other messages that each new one checks for expiry, so that idle producers are forgotten.
const EXPIRY_CHECKS: usize = 2;

#[derive(Clone, Copy, PartialEq)]
struct Settings {
    duration_seconds: u64,
    messages_max: u64,
    added_count: u64,
    duplicate_count: u64,
}

impl Settings {
    fn id() -> ElementId {
        element_id(0, 1, 0, SHARED_RANK)
    }

    fn read(key: &KeyView) -> Settings {
        let decode = |element: &Element| {
            let mut reader = VarintReader(element.value());
            [(); 4].map(|()| reader.number())
        };
        let [duration_seconds, messages_max, added_count, duplicate_count] =
            key.get_by_id(Settings::id()).map_or([100, 100, 0, 0], decode);
        Settings { duration_seconds, messages_max, added_count, duplicate_count }
    }

    fn write(self, key: &mut KeyView) {
        let value = &mut Vec::new();
        [self.duration_seconds, self.messages_max, self.added_count, self.duplicate_count]
            .into_iter()
            .for_each(|number| varint::put(value, number));
        key.put_by_id(Settings::id(), b"", value);
    }

    fn is_current(self, key: &KeyView, message: &Element) -> bool {
        key.now().0.saturating_sub(entry_id(message).parts().0) / 1_000 < self.duration_seconds
    }
}

fn entry_id(message: &Element) -> Id {
    VarintReader(message.value()).id()
}

fn message_id(item: u128) -> ElementId {
    element_id(0, MESSAGES_SECTION, item, SHARED_RANK)
}

fn all_messages(key: &KeyView) -> std::ops::Range<usize> {
    key.index_of(message_id(0))..key.index_of(element_id(0, MESSAGES_SECTION + 1, 0, 0))
}

/// The identity of a message. Without an `id`, its fields and values identify it, in any order.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    producer: &'a [u8],
    id: Option<&'a [u8]>,
}

impl<'a> Message<'a> {
    /// Moves an option `IDMP` or `IDMPAUTO` from the start of `args` to `message`. Returns whether there was one.
    pub(super) fn parse_option(
        args: &mut &[&'a [u8]],
        message: &mut Option<Message<'a>>,
    ) -> Result<bool, CommandError> {
        let (option, producer, id, rest) = match **args {
            [option, producer, ref rest @ ..] if is_keyword(option, "idmpauto") => {
                ("IDMPAUTO", producer, None, rest)
            }
            [option, producer, id, ref rest @ ..] if is_keyword(option, "idmp") => {
                ("IDMP", producer, Some(id), rest)
            }
            _ => return Ok(false),
        };
        *args = rest;
        match (message.replace(Message { producer, id }), producer, id) {
            (Some(_), ..) => {
                Err(CommandError::text("ERR syntax error, IDMP/IDMPAUTO specified multiple times"))
            }
            (_, [], _) => {
                Err(text_error(format!("ERR syntax error, {option} requires a non-empty producer ID")))
            }
            (.., Some([])) => {
                Err(CommandError::text("ERR syntax error, IDMP requires a non-empty idempotent ID"))
            }
            _ => Ok(true),
        }
    }

    fn digest(self, fields: &[&[u8]]) -> [u8; 16] {
        let pairs = fields.as_chunks().0.iter().map(|[name, value]| {
            hash([hash(name, 128), hash(value, 128)].map(u128::to_le_bytes).as_flattened(), 128)
        });
        self.id.map_or_else(|| pairs.fold(0, u128::wrapping_add), |id| hash(id, 128)).to_le_bytes()
    }

    fn ring_id(self, index: u16) -> ElementId {
        message_id(hash(self.producer, PRODUCER_BITS) << INDEX_BITS | u128::from(index))
    }

    fn ring(self, key: &KeyView) -> ElementScan {
        key.scan(KIND, key.index_of(self.ring_id(0))..key.index_of(self.ring_id(u16::MAX)))
    }

    fn find(self, key: &KeyView, fields: &[&[u8]]) -> Option<Id> {
        let (settings, digest) = (Settings::read(key), self.digest(fields));
        self.ring(key)
            .find(|message| message.name() == digest && settings.is_current(key, message))
            .as_ref()
            .map(entry_id)
    }

    /// If the message is a duplicate, counts it, and returns the ID of the original entry.
    pub(super) fn find_duplicate(self, key: &mut KeyView, fields: &[&[u8]]) -> Option<Id> {
        let (id, settings) = (self.find(key, fields)?, Settings::read(key));
        Settings { duplicate_count: settings.duplicate_count.wrapping_add(1), ..settings }.write(key);
        Some(id)
    }

    /// Remembers that the entry `id` holds the message.
    pub(super) fn record(self, key: &mut KeyView, fields: &[&[u8]], id: Id) {
        let (settings, ring, first_id) = (Settings::read(key), self.ring(key), self.ring_id(0));
        let used_count = ring
            .clone()
            .zip(0..u16::MAX)
            .take_while(|(message, index)| message.id.raw == first_id.raw + (u128::from(*index) << RANK_BITS))
            .last()
            .map_or(0, |(_, index)| index + 1);
        let oldest = ring.min_by_key(entry_id).filter(|_| u64::from(used_count) >= settings.messages_max);
        let value = &mut Vec::new();
        put_id(value, id);
        for _ in 0..EXPIRY_CHECKS.min(all_messages(key).len()) {
            let index = all_messages(key).start + key.random_below(all_messages(key).len());
            key.remove_all(
                key.scan(KIND, index..index + 1)
                    .find(|message| !settings.is_current(key, message))
                    .map(|message| message.id),
            );
        }
        key.put_by_id(
            oldest.map_or(self.ring_id(used_count), |oldest| oldest.id),
            &self.digest(fields),
            value,
        );
        Settings { added_count: settings.added_count.wrapping_add(1), ..settings }.write(key);
    }
}

/// The fields for `XINFO STREAM`.
pub(super) fn info(key: &KeyView) -> [(&'static str, Reply); 6] {
    let settings = Settings::read(key);
    let messages = key.scan(KIND, all_messages(key)).filter(|message| settings.is_current(key, message));
    let producers =
        BTreeSet::from_iter(messages.clone().map(|message| message.id.raw >> (RANK_BITS + INDEX_BITS)));
    [
        ("idmp-duration", number(settings.duration_seconds)),
        ("idmp-maxsize", number(settings.messages_max)),
        ("pids-tracked", Reply::count(producers.len())),
        ("iids-tracked", Reply::count(messages.count())),
        ("iids-added", number(settings.added_count)),
        ("iids-duplicates", number(settings.duplicate_count)),
    ]
}

fn xcfgset(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    stream_exists(key)?.then_some(()).ok_or(NO_SUCH_KEY)?;
    args.first().ok_or(CommandError::text("ERR At least one parameter must be specified"))?;
    let (mut settings, mut seen) = (Settings::read(key), BTreeSet::new());
    for option in args.chunks(2) {
        let (name, value, setting, max, unit) = match option {
            [name, value] if is_keyword(name, "idmp-duration") => {
                ("IDMP-DURATION", value, &mut settings.duration_seconds, 86_400, "seconds")
            }
            [name, value] if is_keyword(name, "idmp-maxsize") => {
                ("IDMP-MAXSIZE", value, &mut settings.messages_max, 10_000, "entries")
            }
            _ => return Err(CommandError::SYNTAX),
        };
        if !seen.insert(name) {
            return Err(text_error(format!("ERR {name} specified multiple times")));
        }
        let value = u64::try_from(parse_i64(value)?).ok().filter(|value| (1..=max).contains(value));
        *setting =
            value.ok_or_else(|| text_error(format!("ERR {name} must be between 1 and {max} {unit}")))?;
    }
    if settings != Settings::read(key) {
        settings.write(key);
        key.remove_scanned(key.scan(KIND, all_messages(key)))?;
    }
    Ok(Reply::Ok)
}

fn xidmprecord(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[producer, message_id, id] = args else { return Err(CommandError::SYNTAX) };
    let (message, id) = (Message { producer, id: Some(message_id) }, Id::parse(id, 0)?);
    stream_exists(key)?.then_some(()).ok_or(NO_SUCH_KEY)?;
    key.get_by_id(entry::element_id(id)).ok_or(CommandError::text("ERR No such message in stream"))?;
    match message.find(key, &[]) {
        None => message.record(key, &[], id),
        Some(other_id) if other_id != id => {
            return Err(CommandError::text(
                "ERR IID already exists for this producer with a different stream ID",
            ));
        }
        Some(_) => {}
    }
    Ok(Reply::Ok)
}
