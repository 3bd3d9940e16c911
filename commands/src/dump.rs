//! Conversion between collections and values in Redis's dump format (RDB), for `DUMP` and `RESTORE`.

use gyre_rdb::Value;
use gyre_storage::{Element, ElementKind, UnixMillis};

use crate::error::CommandError;
use crate::limits::{check_group_or_consumer_name, check_pending_name_bytes};
use crate::{KeyView, NewCollection, score, stream};

/// The collection in `key` as an RDB value, or `None` if the key holds no collection.
pub fn to_rdb(key: &KeyView) -> Option<Value> {
    let name = |element: &Element| element.name().to_vec();
    let value = |element: &Element| element.value().to_vec();
    let has_elements_of = |kind: ElementKind| key.len(kind) > 0;
    Some(match () {
        () if has_elements_of(ElementKind::Hash) => {
            Value::Hash(key.scan_all(ElementKind::Hash).map(|field| (name(&field), value(&field))).collect())
        }
        () if has_elements_of(ElementKind::Set) => {
            Value::Set(key.scan_all(ElementKind::Set).map(|member| name(&member)).collect())
        }
        () if has_elements_of(ElementKind::SortedSet) => {
            let members = key.elements().scan_by_score(0..usize::MAX);
            Value::SortedSet(members.map(|member| (name(&member), member.score())).collect())
        }
        () if has_elements_of(ElementKind::List) => {
            Value::List(key.scan_all(ElementKind::List).map(|element| value(&element)).collect())
        }
        () if has_elements_of(ElementKind::Stream) => Value::Stream(stream::to_rdb(key)),
        () => return None,
    })
}

/// If `value` is a stream, checks that it is within Gyre's limits on the names of consumer groups and
/// consumers. Call this function before [`from_rdb`].
///
/// # Errors
/// Fails if a group or consumer name is too long, or if the pending entries (those delivered to a consumer
/// but not yet acknowledged) would take too much space. Each pending entry stores a copy of its consumer's
/// name.
pub fn check_restorable(value: &Value) -> Result<(), CommandError> {
    let Value::Stream(stream) = value else { return Ok(()) };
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
    let unnamed = |value: Vec<u8>| (Vec::new(), value);
    let without_value = |name: Vec<u8>| (name, Vec::new());
    let (kind, elements) = match value {
        Value::String(string) => return Err(string),
        Value::List(elements) => (ElementKind::List, elements.into_iter().map(unnamed).collect()),
        Value::Set(members) => (ElementKind::Set, members.into_iter().map(without_value).collect()),
        Value::Hash(fields) => (ElementKind::Hash, fields),
        Value::SortedSet(members) => {
            let member = |(name, score)| (name, score::encode(score).to_vec());
            (ElementKind::SortedSet, members.into_iter().map(member).collect())
        }
        Value::Stream(stream) => (ElementKind::Stream, stream::from_rdb(&stream, now)),
    };
    Ok(NewCollection { kind, elements })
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
            let (before, after) = dump_before_and_after_restore(&commands);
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
