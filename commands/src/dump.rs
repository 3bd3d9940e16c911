//! Conversion between collections and values in Redis's dump format (RDB), for `DUMP` and `RESTORE`.

use std::io::Read;

use gyre_rdb::{BloomPart, Error, ExpiringField, Part, PayloadWriter, Value};
use gyre_storage::{
    Element, ElementId, ElementKind, ElementScan, FieldAttributes, Sorter, SpillSpace, UnixMillis, Version,
};
use itertools::{Either, Itertools};

use crate::bloom::filter::{Filter, LayerBuilder};
use crate::error::{CommandError, text_error};
use crate::multi_key::{list_element, named_element};
use crate::order::{self, ORDERED_LEN_MAX};
use crate::range_reply::{LongReply, PIECE_BYTES, StringRange};
use crate::{KeyView, NewCollection, json, score, stream};

const BAD_CHECKSUM: CommandError = CommandError::text("ERR DUMP payload version or checksum are wrong");
const BAD_DATA: CommandError = CommandError::text("ERR Bad data format");

/// A decoded payload: a collection, or else a string.
pub(crate) type Decoded = Result<NewCollection, Vec<u8>>;

/// The `DUMP` payload of the collection in `key`, or `None` if the key holds no collection.
pub fn to_payload(key: &KeyView) -> Option<Vec<u8>> {
    let (parts, mut writer, mut payload) =
        (Vec::from_iter(parts(key.clone())?), PayloadWriter::default(), Vec::new());
    for part in &parts {
        writer.measure(part);
    }
    for part in parts {
        writer.write(&mut payload, &part);
    }
    writer.finish(&mut payload);
    Some(payload)
}

/// The reply to `DUMP` for the collection in `key`. Its first pieces are empty, because the length of the payload
/// must be measured first.
pub(crate) fn long_dump_reply(key: KeyView) -> Option<LongReply> {
    Some(payload_reply(parts(key.clone())?, parts(key)?))
}

/// Like [`long_dump_reply`], for `string`.
pub(crate) fn long_string_dump_reply(string: StringRange) -> LongReply {
    let parts = |mut string: StringRange| {
        std::iter::from_fn(move || {
            (!string.range.is_empty()).then(|| Part::Elements(Value::String(string.take_prefix(PIECE_BYTES))))
        })
    };
    payload_reply(parts(string.clone()), parts(string))
}

/// Both iterators must yield the same parts.
fn payload_reply<P: Iterator<Item = Part> + Send + 'static>(parts: P, mut unwritten_parts: P) -> LongReply {
    let mut unmeasured_parts = Some(parts);
    let mut writer = PayloadWriter::default();
    LongReply::new(move |out, _, bytes_max| {
        if let Some(parts) = &mut unmeasured_parts {
            if !fills_piece(parts.map(|part| writer.measure(&part)), bytes_max) {
                out.extend_from_slice(format!("${}\r\n", writer.payload_bytes()).as_bytes());
                unmeasured_parts = None;
            }
            return false;
        }
        let is_last = !fills_piece(unwritten_parts.by_ref().map(|part| writer.write(out, &part)), bytes_max);
        if is_last {
            writer.finish(out);
            out.extend_from_slice(b"\r\n");
        }
        is_last
    })
}

/// Consumes the sizes of parts until they fill a piece of a long reply, and returns whether they did. An element takes
/// much less space in a payload than in memory, so these pieces are smaller than usual.
fn fills_piece(mut sizes: impl Iterator<Item = usize>, bytes_max: usize) -> bool {
    let mut bytes = 0;
    sizes.any(|size| {
        bytes += size;
        bytes >= bytes_max / 4
    })
}

/// The parts of the collection in `key`, which the iterator reads as it advances.
fn parts(key: KeyView) -> Option<impl Iterator<Item = Part>> {
    let kind = key.elements().kind()?;
    let mut remaining = Some(match kind {
        ElementKind::Bloom => return Some(Either::Left(Filter::parts(key).map(Part::Bloom))),
        ElementKind::Stream => key.scan_all(ElementKind::StreamEntry),
        _ => order::scan(key.elements(), kind),
    });
    let stream = (kind == ElementKind::Stream).then(|| key.clone());
    let element_parts = std::iter::from_fn(move || {
        let mut bytes = 0;
        let elements = Vec::from_iter(remaining.as_mut()?.take_while_inclusive(|element| {
            bytes += element.memory_bytes();
            bytes < PIECE_BYTES
        }));
        remaining.take_if(|remaining| remaining.len() == 0);
        Some(Part::Elements(to_value(&key, kind, &elements)))
    });
    Some(Either::Right(element_parts.chain(stream.into_iter().flat_map(stream::metadata_parts))))
}

/// Converts some `elements` of the collection in `key`, which has the type `kind`.
fn to_value(key: &KeyView, kind: ElementKind, elements: &[Element]) -> Value {
    let (name, value) =
        (|element: &Element| element.name().to_vec(), |element: &Element| element.value().to_vec());
    let items = elements.iter();
    match kind {
        ElementKind::Json => Value::Json(items.map(value).next().unwrap_or_default()),
        ElementKind::Hash if key.has_expiring_fields() => Value::ExpiringHash(
            items
                .map(|field| (name(field), value(field), field.attributes().expiry.map(|at| at.0)))
                .collect(),
        ),
        ElementKind::Hash => Value::Hash(items.map(|field| (name(field), value(field))).collect()),
        ElementKind::Set => Value::Set(items.map(name).collect()),
        ElementKind::SortedSet => {
            Value::SortedSet(items.map(|member| (name(member), member.score())).collect())
        }
        ElementKind::List => Value::List(items.map(value).collect()),
        _ => Value::Stream(stream::entries_to_rdb(elements)),
    }
}

/// Decodes a `DUMP` payload to a collection that can be stored with [`replace_args`](crate::replace_args), or else to a
/// string. Elements that outgrow a buffer go to `space`. See [`gyre_rdb::restore_in_parts`] for the first arguments.
///
/// # Errors
/// The error of `RESTORE` for a payload that is malformed, unsupported or too large.
pub fn from_payload<R: Read>(
    open: impl Fn() -> R,
    payload_bytes: u64,
    bytes_max: u64,
    now: UnixMillis,
    space: &SpillSpace,
) -> Result<Decoded, CommandError> {
    let mut builder = CollectionBuilder { space, now, sorter: Sorter::by_id(space), field_count: 0 };
    let (mut pending, mut verdict, mut layer) = (stream::PendingJoin::new(space), Ok(()), None);
    let last_part = gyre_rdb::restore_in_parts(open, payload_bytes, bytes_max, &mut |part| match part {
        Part::Elements(value) => drop(builder.add(value)),
        Part::Group(item) if verdict.is_ok() => verdict = pending.add(item),
        Part::Bloom(BloomPart::LayerHeader { layer: shape, expansion }) => {
            layer = LayerBuilder::new(shape, expansion);
        }
        // `Filter::check` rejects the filter if a layer is invalid.
        Part::Bloom(BloomPart::Bits(bits)) if let Some(layer) = &mut layer => {
            layer.add(&bits).for_each(|block| builder.sorter.push(block));
        }
        Part::Group(_) | Part::StreamMetadata(_) | Part::Bloom(_) => {}
    });
    let last_part = last_part.map_err(restore_error)?;
    match &last_part {
        Value::Json(text) => drop(json::document::parse(text)?),
        Value::Bloom(filter) => Filter::check(filter)?,
        _ => verdict?,
    }
    for element in pending.finish() {
        builder.sorter.push(element.ok_or(BAD_DATA)?);
    }
    match builder.finish(last_part) {
        Ok(collection) if collection.elements.len() == 0 => Err(BAD_DATA),
        decoded => Ok(decoded),
    }
}

fn restore_error(error: Error) -> CommandError {
    match error {
        Error::TooLarge { bytes_max } => text_error(format!(
            "ERR the payload expands to more than {bytes_max} bytes: write the value in smaller parts"
        )),
        Error::Unsupported(value) => {
            text_error(format!("ERR Bad data format: Gyre does not support {value}"))
        }
        Error::Checksum => BAD_CHECKSUM,
        _ => BAD_DATA,
    }
}

/// Collects the elements of a payload.
struct CollectionBuilder<'a> {
    space: &'a SpillSpace,
    now: UnixMillis,
    sorter: Sorter,
    /// The number of hash fields so far.
    field_count: usize,
}

impl CollectionBuilder<'_> {
    /// Adds the elements of `part`, and returns the type of the collection, or else the string that `part` holds.
    fn add(&mut self, part: Value) -> Result<ElementKind, Vec<u8>> {
        use ElementKind::{Hash, List, Set, SortedSet, Stream};
        let mut field = |(name, value, expiry_ms): ExpiringField| {
            let position = u16::try_from(self.field_count)
                .ok()
                .filter(|_| self.field_count < ORDERED_LEN_MAX)
                .unwrap_or(0);
            self.field_count += 1;
            let attributes =
                FieldAttributes { created_at: None, position, expiry: expiry_ms.map(UnixMillis) };
            Element::with_attributes(
                ElementId::from_name(Hash, &name),
                Version::ZERO,
                &name,
                &value,
                attributes,
            )
        };
        let (kind, elements): (_, &mut dyn Iterator<Item = Element>) = match part {
            Value::String(string) => return Err(string),
            Value::List(values) => (List, &mut values.into_iter().map(|value| list_element(&value))),
            Value::Set(names) => (Set, &mut names.into_iter().map(|name| named_element(Set, &name, b""))),
            Value::Hash(fields) => {
                (Hash, &mut fields.into_iter().map(|(name, value)| field((name, value, None))))
            }
            Value::ExpiringHash(fields) => (Hash, &mut fields.into_iter().map(field)),
            Value::Json(text) => (ElementKind::Json, &mut json::document::to_element(&text).into_iter()),
            Value::Bloom(filter) => (ElementKind::Bloom, &mut Filter::headers_of(filter)),
            Value::SortedSet(members) => (
                SortedSet,
                &mut members
                    .into_iter()
                    .map(|(name, score)| named_element(SortedSet, &name, &score::encode(score))),
            ),
            Value::Stream(stream) => (Stream, &mut stream::from_rdb(&stream, self.now)),
        };
        elements.for_each(|element| self.sorter.push(element));
        Ok(kind)
    }

    /// Adds the last part. Of several elements with the same name or stream ID, the last one wins.
    #[expect(clippy::result_large_err, reason = "`coalesce` returns both items in `Err`")]
    fn finish(mut self, last_part: Value) -> Decoded {
        let kind = self.add(last_part)?;
        let elements = self.sorter.sort([]).coalesce(|one, next| {
            if one.id == next.id && kind != ElementKind::List { Ok(next) } else { Err((one, next)) }
        });
        Ok(NewCollection { kind, elements: ElementScan::spool(self.space, elements) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::Keyspace;

    fn restore(payload: &[u8]) -> Result<Decoded, CommandError> {
        from_payload(|| payload, payload.len() as u64, u64::MAX, UnixMillis(1_000), &SpillSpace::default())
    }

    fn decode(payload: &[u8]) -> Option<Value> {
        gyre_rdb::restore(payload, u64::MAX).ok()
    }

    fn store_copy(keys: &mut Keyspace, payload: &[u8]) {
        let collection = restore(payload).unwrap().unwrap();
        let args = crate::replace_args(false, None, collection);
        let args: Vec<&[u8]> = [&b"copy"[..]].into_iter().chain(args.iter().map(Vec::as_slice)).collect();
        keys.run(b"gyre.replace", &args).unwrap();
    }

    /// Builds a key by running `commands`, and copies it as `DUMP` and `RESTORE` would. Returns the RDB
    /// values of the original and of the copy.
    fn dump_before_and_after_restore(commands: &[String]) -> (Option<Value>, Option<Value>) {
        let mut keys = Keyspace::default();
        commands.iter().for_each(|command| drop(keys.query(command)));
        let before = to_payload(&keys.key_view(b"key")).unwrap();
        store_copy(&mut keys, &before);
        (decode(&before), decode(&to_payload(&keys.key_view(b"copy")).unwrap()))
    }

    fn stream_with_pending_entries(consumers: impl Iterator<Item = usize>) -> Value {
        let pending = (1..).zip(consumers).map(|(id, consumer)| gyre_rdb::PendingEntry {
            id,
            consumer,
            delivered_ms: 7,
            delivery_count: 2,
        });
        let consumers = ["x", "y"].map(|name| gyre_rdb::StreamConsumer {
            name: name.into(),
            seen_ms: 9,
            active_ms: None,
        });
        let group = gyre_rdb::ConsumerGroup {
            name: "g".into(),
            last_id: 0,
            entries_read: None,
            consumers: consumers.into(),
            pending: pending.collect(),
        };
        Value::Stream(gyre_rdb::StreamValue { groups: vec![group], ..Default::default() })
    }

    #[test]
    fn many_pending_entries_are_dumped_in_small_pieces() {
        let payload = gyre_rdb::dump(&stream_with_pending_entries((0..30_000).map(|index| index % 2)));
        let mut keys = Keyspace::default();
        store_copy(&mut keys, &payload);
        let (mut reply, mut pieces, mut is_last) =
            (long_dump_reply(keys.key_view(b"copy")).unwrap(), Vec::new(), false);
        while !is_last {
            let mut piece = Vec::new();
            is_last = reply.write_piece(&mut piece, gyre_protocol::Resp::Two, PIECE_BYTES);
            assert!(piece.len() <= PIECE_BYTES);
            pieces.extend(piece);
        }
        assert!(pieces == [format!("${}\r\n", payload.len()).as_bytes(), &payload, b"\r\n"].concat());
    }

    #[test]
    fn a_pending_entry_without_a_consumer_is_rejected() {
        for consumers in [[2, 0, 1], [0, 1, 2]] {
            let payload = gyre_rdb::dump(&stream_with_pending_entries(consumers.into_iter()));
            assert_eq!(restore(&payload).err(), Some(BAD_DATA));
        }
    }

    proptest! {
        #[test]
        fn collections_round_trip_through_dump_and_restore(
            setup in prop_oneof![Just("hset key a 1 b 2"), Just("sadd key a b"), Just("zadd key 1 a -2.5 b inf c"), Just("rpush key a b a")],
            extra in prop::collection::vec("(hset key [a-z] 1|sadd key [a-z]|zadd key [0-9] [a-z]|lpush key [a-z])", 0..9),
        ) {
            let commands: Vec<String> = [setup.to_string()].into_iter().chain(extra).collect();
            let (mut before, mut after) = dump_before_and_after_restore(&commands);
            // The order of a set of strings is unspecified.
            if let (Some(gyre_rdb::Value::Set(before)), Some(gyre_rdb::Value::Set(after))) = (&mut before, &mut after) {
                before.sort();
                after.sort();
            }
            prop_assert!(before.is_some());
            prop_assert_eq!(before, after);
        }

        #[test]
        fn streams_are_restored_with_their_groups(
            commands in prop::collection::vec(
                "(xadd key \\* [a-c] 1|xadd key 1-\\* a 1 b 2|xdel key 1-[1-3]|xgroup\\|create key key [gh] 0|\
                  xreadgroup key [gh] [xy] 2 ack >|xack key [gh] 1-[0-2]|xnack key [gh] fail ids 1 1-[1-2]|\
                  xgroup\\|delconsumer key key [gh] [xy]|xgroup\\|createconsumer key key [gh] [xyz])",
                1..20,
            ),
        ) {
            let commands: Vec<String> = [String::from("xadd key 1-1 a 1")].into_iter().chain(commands).collect();
            let (before, mut after) = dump_before_and_after_restore(&commands);
            prop_assert!(matches!(after, Some(Value::Stream(_))));
            if let Some(Value::Stream(stream)) = &mut after {
                prop_assert!(stream.entries.iter().all(|entry| entry.id <= stream.last_id));
            }
            prop_assert_eq!(before, after);
        }
    }
}
