//! A digest of the value in a `DUMP` payload that does not depend on how a server has encoded the value.
//!
//! It is the sum of the hashes of the value's items (AdHash; Bellare and Micciancio, 1997), so the items may come in
//! any order, and need not be in memory together. An item of an ordered value includes its position.

use gyre_rdb::{BloomPart, GroupItem, Part, Value};
use gyre_storage::hyperloglog::HyperLogLog;

use super::payload::Payload;

/// The digest of a value. It omits the encoding of a HyperLogLog, and the statistics of consumer groups, which Redis
/// does not replicate either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ValueDigest(u128);

impl ValueDigest {
    /// The digest of a collection without elements.
    pub(super) const EMPTY: ValueDigest = ValueDigest(0);

    /// Ignores the hash fields that expire by the Unix time `expired_until_ms`. Returns `None` if `payload` cannot be
    /// decoded.
    pub(super) fn of(payload: &Payload, expired_until_ms: u64) -> Option<ValueDigest> {
        let mut builder = Builder { expired_until_ms, ..Builder::default() };
        let add_part = &mut |part| builder.add_part(part);
        let rest =
            gyre_rdb::restore_in_parts(|| payload.reader(), payload.bytes(), u64::MAX, add_part).ok()?;
        builder.add_metadata(&rest)?;
        builder.add_elements(rest);
        Some(builder.digest)
    }
}

#[derive(Default)]
struct Builder {
    digest: ValueDigest,
    expired_until_ms: u64,
    /// The number of ordered items so far.
    position: u64,
    /// The names of the group and the consumer that the next pending entries belong to.
    group: Vec<u8>,
    consumer: Vec<u8>,
}

impl Builder {
    fn add<'a>(&mut self, kind: &str, fields: impl IntoIterator<Item = &'a [u8]>) {
        let (mut hasher, mut hash) = (blake3::Hasher::new(), [0; 16]);
        let mut update = |field: &[u8]| _ = hasher.update(&field.len().to_le_bytes()).update(field);
        update(kind.as_bytes());
        fields.into_iter().for_each(update);
        hasher.finalize_xof().fill(&mut hash);
        self.digest.0 = self.digest.0.wrapping_add(u128::from_le_bytes(hash));
    }

    fn add_ordered(&mut self, kind: &str, content: &[u8]) {
        self.position += 1;
        self.add(kind, [&self.position.to_le_bytes(), content]);
    }

    fn add_part(&mut self, part: Part) {
        match part {
            Part::Elements(value) => self.add_elements(value),
            Part::Group(GroupItem::Header { name, last_id, .. }) => {
                self.add("group", [&name[..], &last_id.to_le_bytes()]);
                self.group = name;
            }
            // Redis does not replicate a consumer that has only polled, or a consumer's rereading of its entries.
            Part::Group(GroupItem::Consumer(consumer)) => self.consumer = consumer.name,
            Part::Group(GroupItem::OwnedId(id)) => {
                self.add("pending", [&self.group.clone()[..], &self.consumer.clone(), &id.to_le_bytes()]);
            }
            Part::Bloom(BloomPart::Bits(bits)) if !bits.is_empty() => self.add_ordered("bits", &bits),
            Part::Group(_) | Part::Bloom(_) | Part::StreamMetadata(_) => {}
        }
    }

    fn add_elements(&mut self, value: Value) {
        match value {
            Value::List(elements) => elements.iter().for_each(|element| self.add_ordered("list", element)),
            Value::Set(members) => members.iter().for_each(|member| self.add("set", [&member[..]])),
            Value::SortedSet(members) => {
                for (name, score) in members {
                    // The addition turns -0 into 0.
                    self.add("zset", [&name[..], &(score + 0.0).to_le_bytes()]);
                }
            }
            Value::Hash(fields) => {
                fields.iter().for_each(|(name, value)| self.add("hash", [&name[..], value]));
            }
            Value::ExpiringHash(fields) => {
                for (name, value, expiry_ms) in fields {
                    match expiry_ms {
                        None => self.add("hash", [&name[..], &value]),
                        Some(at_ms) if at_ms <= self.expired_until_ms => {}
                        Some(at_ms) => self.add("hash", [&name[..], &value, &at_ms.to_le_bytes()]),
                    }
                }
            }
            Value::Stream(stream) => {
                for entry in stream.entries {
                    let fields = entry.fields_and_values.iter().map(Vec::as_slice);
                    self.add("entry", [&entry.id.to_le_bytes()[..]].into_iter().chain(fields));
                }
            }
            Value::String(_) | Value::Json(_) | Value::Bloom(_) => {}
        }
    }

    /// Adds what is not an element. Returns `None` if the value is invalid.
    fn add_metadata(&mut self, value: &Value) -> Option<()> {
        match value {
            Value::String(string) => match HyperLogLog::parse(string) {
                Ok(sketch) => self.add("hyperloglog", [&Vec::from_iter(sketch.registers())[..]]),
                Err(_) => self.add("string", [&string[..]]),
            },
            Value::Json(text) => {
                let document = serde_json::from_slice::<serde_json::Value>(text).ok()?;
                self.add("json", [document.to_string().as_bytes()]);
            }
            Value::Stream(stream) => {
                let numbers = [stream.last_id, stream.max_deleted_id, stream.entries_added.into()];
                self.add("stream", [numbers.map(u128::to_le_bytes).as_flattened()]);
            }
            Value::Bloom(filter) => {
                self.add("bloom", [&filter.expansion.to_le_bytes()[..]]);
                for (layer, _) in &filter.layers {
                    let (error_rate, hash_count) = (layer.error_rate.to_bits(), layer.hash_count.into());
                    let numbers = [layer.capacity, error_rate, hash_count, layer.bit_count, layer.item_count];
                    self.add_ordered("layer", numbers.map(u64::to_le_bytes).as_flattened());
                }
            }
            Value::List(_)
            | Value::Set(_)
            | Value::SortedSet(_)
            | Value::Hash(_)
            | Value::ExpiringHash(_) => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use gyre_rdb::{ConsumerGroup, PendingEntry, StreamConsumer, StreamEntry, StreamValue};

    use super::*;

    fn digest(value: &Value) -> ValueDigest {
        ValueDigest::of(&Payload::Memory(gyre_rdb::dump(value)), 100).unwrap()
    }

    fn names(numbers: impl Iterator<Item = u32>) -> Vec<Vec<u8>> {
        numbers.map(|number| number.to_string().into()).collect()
    }

    /// A stream whose only pending entry belongs to `consumers[owner]`.
    fn stream(consumers: &[&str], owner: usize, delivery_count: u64) -> Value {
        let consumer = |name: &&str| StreamConsumer { name: (*name).into(), seen_ms: 0, active_ms: None };
        let group = ConsumerGroup {
            name: "group".into(),
            last_id: 1,
            entries_read: None,
            consumers: consumers.iter().map(consumer).collect(),
            pending: vec![PendingEntry { id: 1, consumer: owner, delivered_ms: 0, delivery_count }],
        };
        let entries = (1..300).map(|id| StreamEntry { id, fields_and_values: names(0..2) }).collect();
        Value::Stream(StreamValue { entries, last_id: 300, groups: vec![group], ..StreamValue::default() })
    }

    #[test]
    fn equal_values_have_the_same_digest() {
        let fields = vec![("a".into(), "b".into(), None), ("expired".into(), "b".into(), Some(100))];
        for (one, other) in [
            (Value::Set(names(0..300)), Value::Set(names((0..300).rev()))),
            (Value::Hash(vec![("a".into(), "b".into())]), Value::ExpiringHash(fields)),
            (Value::SortedSet(vec![("a".into(), 0.0)]), Value::SortedSet(vec![("a".into(), -0.0)])),
            (stream(&["a"], 0, 1), stream(&["idle", "a"], 1, 5)),
        ] {
            assert_eq!(digest(&one), digest(&other), "{one:?}");
        }
    }

    #[test]
    fn different_values_have_different_digests() {
        let values = [
            Value::Set(Vec::new()),
            Value::String(Vec::new()),
            Value::Set(names(0..300)),
            Value::Set(names(1..300)),
            Value::List(names(0..300)),
            Value::List(names((0..300).rev())),
            Value::Hash(vec![("a".into(), "bc".into())]),
            Value::Hash(vec![("ab".into(), "c".into())]),
            Value::ExpiringHash(vec![("ab".into(), "c".into(), Some(101))]),
            Value::SortedSet(vec![("a".into(), 1.0)]),
            Value::SortedSet(vec![("a".into(), 2.0)]),
            Value::Stream(StreamValue::default()),
            stream(&["a", "b"], 0, 1),
            stream(&["a", "b"], 1, 1),
        ];
        assert_eq!(BTreeSet::from_iter(values.iter().map(|value| digest(value).0)).len(), values.len());
        assert_eq!(digest(&values[0]), ValueDigest::EMPTY);
    }
}
