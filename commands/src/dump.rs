//! Conversion between collections and values in Redis's dump format (RDB), for `DUMP` and `RESTORE`.

use gyre_rdb::{ExpiringField, PayloadWriter, Value};
use gyre_storage::{
    Element, ElementId, ElementKind, ElementScan, FieldAttributes, Sorter, SpillSpace, UnixMillis, Version,
};
use itertools::Itertools;

use crate::bloom::filter::Filter;
use crate::error::CommandError;
use crate::limits::{check_group_or_consumer_name, check_pending_name_bytes};
use crate::multi_key::{list_element, named_element};
use crate::order::{self, ORDERED_LEN_MAX};
use crate::range_reply::{LongReply, PIECE_BYTES};
use crate::{KeyView, NewCollection, json, score, stream};

/// The collection in `key` as an RDB value, or `None` if the key holds no collection.
pub fn to_rdb(key: &KeyView) -> Option<Value> {
    Parts::new(key.clone()).map(|mut parts| parts.next(usize::MAX).0)
}

/// The reply to `DUMP` for the collection in `key`. Its first pieces are empty, because the length of the payload
/// must be measured first.
pub(crate) fn long_dump_reply(key: KeyView) -> Option<LongReply> {
    let (mut parts, mut writer) = (Parts::new(key)?, PayloadWriter::default());
    let mut unmeasured_parts = Some(parts.clone());
    Some(LongReply::new(move |out, _| {
        if let Some((part, is_last)) = unmeasured_parts.as_mut().map(|parts| parts.next(PIECE_BYTES)) {
            if let Some(length) = writer.measure(&part, is_last) {
                out.extend_from_slice(format!("${length}\r\n").as_bytes());
                unmeasured_parts = None;
            }
            return false;
        }
        let (part, is_last) = parts.next(PIECE_BYTES);
        writer.write(out, &part, is_last);
        if is_last {
            out.extend_from_slice(b"\r\n");
        }
        is_last
    }))
}

/// Converts a collection to RDB values, a few elements at a time.
#[derive(Clone)]
struct Parts {
    key: KeyView,
    kind: ElementKind,
    elements: ElementScan,
}

impl Parts {
    fn new(key: KeyView) -> Option<Parts> {
        let kind = key.elements().kind()?;
        let elements = match kind {
            // A filter is converted in one part.
            ElementKind::Bloom => Vec::new().into(),
            ElementKind::Stream => key.scan_all(ElementKind::StreamEntry),
            _ => order::scan(key.elements(), kind),
        };
        Some(Parts { key, kind, elements })
    }

    /// The next part, of about `bytes_max` bytes, and whether it is the last one.
    fn next(&mut self, bytes_max: usize) -> (Value, bool) {
        let mut bytes = 0;
        let elements = Vec::from_iter(self.elements.by_ref().take_while_inclusive(|element| {
            bytes += element.memory_bytes();
            bytes < bytes_max
        }));
        let (name, value) =
            (|element: &Element| element.name().to_vec(), |element: &Element| element.value().to_vec());
        let (items, is_last) = (elements.iter(), self.elements.len() == 0);
        let part = match self.kind {
            ElementKind::Json => Value::Json(items.map(value).next().unwrap_or_default()),
            ElementKind::Bloom => Value::Bloom(Filter::read(&self.key).to_rdb(Some(&self.key))),
            ElementKind::Hash if self.key.has_expiring_fields() => Value::ExpiringHash(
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
            _ => Value::Stream(stream::to_rdb(&elements, is_last.then_some(&self.key))),
        };
        (part, is_last)
    }
}

/// If `value` is a stream, checks that it is within Gyre's limits on the names of consumer groups and
/// consumers. Call this function before [`from_rdb`].
///
/// # Errors
/// Fails if a group or consumer name is too long, or if the pending entries (those delivered to a consumer
/// but not yet acknowledged) would take too much space. Each pending entry stores a copy of its consumer's
/// name.
pub fn check_restorable(value: &Value) -> Result<(), CommandError> {
    let stream = match value {
        Value::Stream(stream) => stream,
        Value::Json(text) => return json::document::parse(text).map(drop),
        Value::Bloom(filter) => return Filter::check(filter),
        _ => return Ok(()),
    };
    for group in &stream.groups {
        check_group_or_consumer_name(&group.name)?;
        group.consumers.iter().try_for_each(|consumer| check_group_or_consumer_name(&consumer.name))?;
    }
    let pending_consumers = stream
        .groups
        .iter()
        .flat_map(|group| group.pending.iter().filter_map(|pending| group.consumers.get(pending.consumer)));
    check_pending_name_bytes(pending_consumers.map(|consumer| consumer.name.as_slice()))
}

/// Converts `value` to a collection that can be stored with [`replace_args`](crate::replace_args). `now` is
/// the current time. If `value` is a string rather than a collection, returns the string as the `Err`.
pub fn from_rdb(value: Value, now: UnixMillis) -> Result<NewCollection, Vec<u8>> {
    CollectionBuilder::new(&SpillSpace::default(), now).finish(value)
}

/// Like [`from_rdb`], for a value that is [decoded in parts](gyre_rdb::restore_in_parts).
pub(crate) struct CollectionBuilder<'a> {
    space: &'a SpillSpace,
    now: UnixMillis,
    sorter: Sorter,
    /// The number of hash fields so far.
    field_count: usize,
}

impl CollectionBuilder<'_> {
    pub(crate) fn new(space: &SpillSpace, now: UnixMillis) -> CollectionBuilder<'_> {
        CollectionBuilder { space, now, sorter: Sorter::by_id(space), field_count: 0 }
    }

    /// Adds the elements of `part`, and returns the type of the collection, or else the string that `part` holds.
    pub(crate) fn add(&mut self, part: Value) -> Result<ElementKind, Vec<u8>> {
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
            Value::Bloom(filter) => (ElementKind::Bloom, &mut Filter::elements_of(filter)),
            Value::SortedSet(members) => (
                SortedSet,
                &mut members
                    .into_iter()
                    .map(|(name, score)| named_element(SortedSet, &name, &score::encode(score))),
            ),
            Value::Stream(stream) => {
                (Stream, &mut stream::from_rdb(&stream, self.now, |pending| self.sorter.push(pending)))
            }
        };
        elements.for_each(|element| self.sorter.push(element));
        Ok(kind)
    }

    /// Adds the last part. Of several elements with the same name or stream ID, the last one wins.
    #[expect(clippy::result_large_err, reason = "`coalesce` returns both items in `Err`")]
    pub(crate) fn finish(mut self, last_part: Value) -> Result<NewCollection, Vec<u8>> {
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

    /// Builds a key by running `commands`, and copies it as `DUMP` and `RESTORE` would. Returns the RDB
    /// values of the original and of the copy.
    fn dump_before_and_after_restore(commands: &[String]) -> (Option<Value>, Option<Value>) {
        let mut keys = Keyspace::default();
        commands.iter().for_each(|command| drop(keys.query(command)));
        let before = to_rdb(&keys.key_view(b"key"));
        let Some(Ok(collection)) = before.clone().map(|value| from_rdb(value, UnixMillis(1_000))) else {
            return (before, None);
        };
        let args = crate::replace_args(false, None, collection);
        let args: Vec<&[u8]> = [&b"copy"[..]].into_iter().chain(args.iter().map(Vec::as_slice)).collect();
        keys.run(b"gyre.replace", &args).unwrap();
        (before, to_rdb(&keys.key_view(b"copy")))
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
                  xreadgroup key [gh] [xy] 2 ack >|xack key [gh] 1-[0-2]|xgroup\\|createconsumer key key [gh] [xyz])",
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
