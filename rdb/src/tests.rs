//! Tests that read RDB files, both intact and corrupted, and round-trip tests of values. The files were
//! written by several versions of Redis and Valkey, using `testdata/make.py`.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const FILES: &[(&str, &[u8])] = &[
    ("redis-6.2", include_bytes!("../testdata/redis-6.2.rdb")),
    ("redis-7.0", include_bytes!("../testdata/redis-7.0.rdb")),
    ("redis-7.2", include_bytes!("../testdata/redis-7.2.rdb")),
    ("redis-8.8", include_bytes!("../testdata/redis-8.8.rdb")),
    ("valkey-9.1", include_bytes!("../testdata/valkey-9.1.rdb")),
];
const VALUE_BYTES_MAX: u64 = 1 << 20;

fn entries(file: &[u8]) -> BTreeMap<Vec<u8>, DumpEntry> {
    let items = RdbReader::<_>::open(file, VALUE_BYTES_MAX).unwrap().map(Result::unwrap);
    let entries = items.filter_map(|item| if let FileItem::Entry(entry) = item { Some(entry) } else { None });
    entries.map(|entry| (entry.key.clone(), entry)).collect()
}

fn byte_strings<T: ToString>(byte_strings: impl IntoIterator<Item = T>) -> Vec<Vec<u8>> {
    byte_strings.into_iter().map(|item| item.to_string().into_bytes()).collect()
}

fn pairs<A: ToString, B>(pairs: impl IntoIterator<Item = (A, B)>) -> Vec<(Vec<u8>, B)> {
    pairs.into_iter().map(|(name, value)| (name.to_string().into_bytes(), value)).collect()
}

/// The keys that `make.py` writes, except for the stream. The elements of sets, hashes and sorted sets are in
/// the order that [`sort_elements`] produces.
fn expected_values() -> Vec<(&'static str, Value)> {
    let text = |text: &str| Value::String(text.into());
    let compressible_bytes: Vec<u8> = b"abc".repeat(1_000).into_iter().chain(0..=255).collect();
    let short_elements =
        ["a", "0", "127", "-1", "4095", "-4096", "30000", "-8000000", "2000000000", "5000000000"];
    let long_elements = [63, 64, 300].map(|length| "x".repeat(length));
    let list = byte_strings(short_elements).into_iter().chain(byte_strings(long_elements)).collect();
    let elements = (0..2_000).map(|number| format!("element:{number}")).chain(["y".repeat(20_000)]);
    let members = || (0..20u8).map(|number| (format!("member:{number}"), f64::from(number) / 4.0));
    let fields = (0..20).map(|number| (format!("field:{number}"), number.to_string().into_bytes()));
    let scores = [("a", 1.0), ("b", -2.5), ("c", f64::INFINITY), ("d", f64::NEG_INFINITY), ("e", 1e300)];
    let mut expected = vec![
        ("string", text("text")),
        ("empty", text("")),
        ("expires", text("text")),
        ("elsewhere", text("text")),
        ("repeats", Value::String(compressible_bytes)),
        ("number:7", text("7")),
        ("number:-200", text("-200")),
        ("number:70000", text("70000")),
        ("number:5000000000", text("5000000000")),
        ("list:short", Value::List(list)),
        ("list:long", Value::List(byte_strings(elements))),
        ("set:short", Value::Set(byte_strings(["1", "a", "b"]))),
        ("set:long", Value::Set(byte_strings((0..600).map(|number| format!("member:{number}"))))),
        ("set:16", Value::Set(byte_strings([-30_000, 1]))),
        ("set:32", Value::Set(byte_strings([-70_000, 1]))),
        ("set:64", Value::Set(byte_strings([1, 5_000_000_000i64]))),
        ("hash:short", Value::Hash(pairs([("1", b"2".to_vec()), ("a", b"b".to_vec())]))),
        ("hash:long", Value::Hash(pairs(fields))),
        ("zset:short", Value::SortedSet(pairs(scores))),
        ("zset:long", Value::SortedSet(pairs(members()))),
    ];
    expected.iter_mut().for_each(|(_, value)| sort_elements(value));
    expected
}

/// Sorts the elements of a set, hash or sorted set by name, so that values can be compared regardless of the
/// order in which the server wrote the elements.
fn sort_elements(value: &mut Value) {
    match value {
        Value::Set(members) => members.sort(),
        Value::SortedSet(members) => members.sort_by(|one, other| one.0.cmp(&other.0)),
        Value::Hash(fields) => fields.sort(),
        _ => {}
    }
}

#[test]
fn values_of_every_type_are_read_from_redis_and_valkey_files() {
    for (name, file) in FILES {
        let mut entries = entries(file);
        for (key, expected) in expected_values() {
            let entry = entries.remove(key.as_bytes()).unwrap_or_else(|| panic!("{name}: no key {key}"));
            let mut value = entry.value.unwrap();
            sort_elements(&mut value);
            assert!(value == expected, "{name}: {key} is {value:?}");
            assert_eq!(entry.expiry_ms, (key == "expires").then_some(4_102_444_800_000), "{name}: {key}");
            assert_eq!(entry.db, if key == "elsewhere" { 3 } else { 0 }, "{name}: {key}");
        }
        assert_eq!(entries.into_keys().collect::<Vec<_>>(), [b"stream"], "{name}");
    }
}

#[test]
fn streams_are_read_with_their_consumer_groups() {
    for (name, file) in FILES {
        let Some(Ok(Value::Stream(stream))) = entries(file).remove(&b"stream"[..]).map(|entry| entry.value)
        else {
            panic!("{name}: no stream")
        };
        let id = |ms: u128, number: u128| ms << 64 | number;
        let undeleted_numbers: Vec<u128> = (0..250).filter(|number| *number != 2).collect();
        let ids = undeleted_numbers.iter().map(|number| id(1_000 + number / 2, *number));
        assert!(stream.entries.iter().map(|entry| entry.id).eq(ids), "{name}");
        for (entry, number) in stream.entries.iter().zip(undeleted_numbers) {
            let number = number.to_string();
            let has_two_fields = number.parse::<u8>().unwrap() % 3 == 0;
            let expected =
                if has_two_fields { vec!["other", &number, "more", "x"] } else { vec!["same", &number] };
            assert_eq!(entry.fields_and_values, byte_strings(expected), "{name}");
        }
        // Redis 6.2 stores neither the greatest deleted ID nor the number of entries ever added.
        let is_redis_6 = *name == "redis-6.2";
        assert_eq!(stream.last_id, id(1_124, 249), "{name}");
        let (max_deleted_id, entries_added) = if is_redis_6 { (0, 249) } else { (id(1_001, 2), 250) };
        assert_eq!((stream.max_deleted_id, stream.entries_added), (max_deleted_id, entries_added), "{name}");
        let [group] = &stream.groups[..] else { panic!("{name}: {:?}", stream.groups) };
        assert_eq!((&group.name[..], group.last_id), (&b"group"[..], id(1_002, 5)), "{name}");
        let consumers: Vec<&[u8]> = group.consumers.iter().map(|consumer| &consumer.name[..]).collect();
        assert_eq!(consumers, [b"one", b"two"], "{name}");
        let pending: Vec<(u128, usize, u64)> = group
            .pending
            .iter()
            .map(|pending| (pending.id, pending.consumer, pending.delivery_count))
            .collect();
        let expected =
            [(id(1_000, 0), 0, 1), (id(1_001, 3), 0, 1), (id(1_002, 4), 1, 1), (id(1_002, 5), 1, 1)];
        assert_eq!(pending, expected, "{name}");
        assert!(group.pending.iter().all(|pending| pending.delivered_ms > 1_700_000_000_000), "{name}");
    }
}

#[test]
fn function_libraries_are_read() {
    for (name, file) in FILES {
        let items = RdbReader::<_>::open(*file, VALUE_BYTES_MAX).unwrap().map(Result::unwrap);
        let libraries =
            items.filter(|item| matches!(item, FileItem::Library(source) if source.starts_with(b"#!lua")));
        assert_eq!(libraries.count(), usize::from(*name != "redis-6.2"), "{name}");
    }
}

#[test]
fn files_round_trip_through_the_writer() {
    for (name, file) in FILES {
        let mut writer = RdbWriter::new(Vec::new(), crate::Dialect::Redis).unwrap();
        let items: Vec<FileItem> =
            RdbReader::<_>::open(*file, VALUE_BYTES_MAX).unwrap().map(Result::unwrap).collect();
        for item in &items {
            match item {
                FileItem::LargeEntry(_) => panic!("the files are small"),
                FileItem::Library(source) => writer.add_library(source).unwrap(),
                FileItem::Entry(entry) => {
                    let payload = dump(entry.value.as_ref().unwrap());
                    writer.add_entry(entry.db, &entry.key, entry.expiry_ms, &payload).unwrap();
                }
            }
        }
        let written_file = writer.finish().unwrap();
        let reread_items = RdbReader::<_>::open(&written_file[..], VALUE_BYTES_MAX)
            .unwrap()
            .map(Result::unwrap)
            .map(without_active_times);
        assert!(reread_items.eq(items.into_iter().map(without_active_times)), "{name}");
    }
}

/// Clears each stream consumer's `active_ms`, which the encoder does not write.
fn without_active_times(mut item: FileItem) -> FileItem {
    if let FileItem::Entry(DumpEntry { value: Ok(Value::Stream(stream)), .. }) = &mut item {
        let consumers = stream.groups.iter_mut().flat_map(|group| &mut group.consumers);
        consumers.for_each(|consumer| consumer.active_ms = None);
    }
    item
}

#[test]
fn bytes_after_the_checksum_of_an_rdb_file_are_left_unread() {
    let input = [FILES[0].1, b"more"].concat();
    let mut file = RdbReader::<_>::open(&input[..], VALUE_BYTES_MAX).unwrap();
    assert!(file.by_ref().all(|item| item.is_ok()));
    assert_eq!(file.into_input(), b"more");
}

#[test]
fn corrupt_files_are_rejected() {
    let error_of = |file: &[u8]| {
        RdbReader::<_>::open(file, VALUE_BYTES_MAX)
            .and_then(|file| file.collect::<Result<Vec<FileItem>, _>>())
            .err()
    };
    let (_, file) = FILES[2];
    for end in (0..file.len()).step_by(61) {
        assert!(matches!(error_of(&file[..end]), Some(Error::Truncated)), "{end}");
    }
    let mut corrupted_file = file.to_vec();
    let position = file.windows(4).position(|item| item == b"text").unwrap();
    corrupted_file[position] ^= 1;
    assert!(matches!(error_of(&corrupted_file), Some(Error::Checksum)));
    assert!(matches!(error_of(b"SQLite format 3"), Some(Error::NotRdb)));
}

#[test]
fn unsupported_values_are_reported_and_skipped() {
    // Build a file that starts with a module value. `module_id` encodes the name "TSDB-TYPE" and
    // version 3.
    let letters = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let position = |letter: &u8| letters.iter().position(|candidate| candidate == letter).unwrap() as u64;
    let module_id =
        b"TSDB-TYPE".iter().fold(0, |module_id, letter| module_id << 6 | position(letter)) << 10 | 3;
    let mut file = b"REDIS0012\x07\x01a\x81".to_vec();
    file.extend_from_slice(&module_id.to_be_bytes());
    file.extend_from_slice(b"\x05\x03{}!\x02\x05\x04\0\0\0\0\0\0\0\0\x00");
    // Append a hash with a field that expires, and a hash without such a field.
    file.extend_from_slice(
        b"\x18\x01b\0\0\0\0\0\0\0\0\x01\x07\x01f\x01v\x18\x01c\0\0\0\0\0\0\0\0\x01\x00\x01f\x01v",
    );
    file.extend_from_slice(b"\xff\0\0\0\0\0\0\0\0");
    let values = RdbReader::<_>::open(&file[..], VALUE_BYTES_MAX).unwrap().map(|item| match item.unwrap() {
        FileItem::Entry(entry) => entry.value.map_err(|unsupported| unsupported.to_string()),
        item => panic!("unexpected item: {item:?}"),
    });
    let hash = Value::ExpiringHash(vec![(b"f".to_vec(), b"v".to_vec(), None)]);
    let expected = [
        Err("a value of the module TSDB-TYPE".into()),
        Ok(Value::ExpiringHash(vec![(b"f".to_vec(), b"v".to_vec(), Some(6))])),
        Ok(hash),
    ];
    assert_eq!(Vec::from_iter(values), expected);
}

#[test]
fn no_value_takes_more_memory_than_allowed() {
    // The inputs are a compressed string and a plain string that each declare a length of 200 MiB, and a list
    // of 65,536 empty elements.
    let mut long_list = vec![1, 0x80, 0, 1, 0, 0];
    long_list.extend([0; 1 << 16]);
    for content in
        [&b"\x00\xc3\x05\x80\x0c\x80\x00\x00\x00a\xff\xff\x00"[..], b"\x00\x80\x0c\x80\x00\x00", &long_list]
    {
        let payload = with_footer(content);
        assert!(
            matches!(restore(&payload, VALUE_BYTES_MAX), Err(Error::TooLarge { .. })),
            "{:?}",
            restore(&payload, VALUE_BYTES_MAX)
        );
    }
    // A list that declares `u64::MAX` elements, but has none.
    assert!(matches!(
        restore(&with_footer(b"\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff"), VALUE_BYTES_MAX),
        Err(Error::Truncated)
    ));
}

/// Turns `content` into a `DUMP` payload by appending an RDB version and a checksum.
fn with_footer(content: &[u8]) -> Vec<u8> {
    let mut payload = [content, &11u16.to_le_bytes()].concat();
    let checksum = source::CHECKSUM.checksum(&payload);
    payload.extend_from_slice(&checksum.to_le_bytes());
    payload
}

#[test]
fn a_valid_payload_is_restored_and_truncated_or_malformed_payloads_are_rejected() {
    // Redis 5's `DUMP` payload for the string "10".
    let payload = b"\x00\xc0\n\t\x00\xbem\x06\x89Z(\x00\n";
    assert_eq!(restore(payload, VALUE_BYTES_MAX).unwrap(), Value::String(b"10".to_vec()));
    for end in 0..payload.len() {
        assert!(matches!(restore(&payload[..end], VALUE_BYTES_MAX), Err(Error::Checksum)), "{end}");
    }
    assert!(matches!(restore(&with_footer(b"\x00\x01ab"), VALUE_BYTES_MAX), Err(Error::Malformed(_))));
    assert!(matches!(restore(&with_footer(b"\x63\x01a"), VALUE_BYTES_MAX), Err(Error::UnknownType(0x63))));
}

fn string() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![8 => prop::collection::vec(any::<u8>(), 0..9), 1 => (0usize..20_000).prop_map(|length| vec![1; length])]
}

fn stream() -> impl Strategy<Value = StreamValue> {
    let field = prop_oneof![Just(b"f".to_vec()), string()];
    let fields = prop::collection::vec((field, string()), 1..4);
    let entries = prop::collection::btree_map(any::<u128>(), fields, 0..250);
    let pending = prop::collection::btree_map(any::<u128>(), (0usize..2, any::<u64>(), any::<u64>()), 0..9);
    let group = (string(), any::<u128>(), 0u64..9, pending);
    (entries, any::<u128>(), any::<u64>(), prop::collection::vec(group, 0..3)).prop_map(
        |(entries, last_id, entries_added, groups)| {
            let flatten = |fields: Vec<(Vec<u8>, Vec<u8>)>| {
                fields.into_iter().flat_map(|(field, value)| [field, value]).collect()
            };
            let entries = entries
                .into_iter()
                .map(|(id, fields)| StreamEntry { id, fields_and_values: flatten(fields) })
                .collect();
            let groups =
                groups.into_iter().map(|(name, last_id, entries_read, pending)| {
                    let consumer = |name: &[u8]| StreamConsumer {
                        name: name.to_vec(),
                        seen_ms: entries_read,
                        active_ms: None,
                    };
                    let pending = pending.into_iter().map(|(id, (consumer, delivered_ms, count))| {
                        PendingEntry { id, consumer, delivered_ms, delivery_count: count }
                    });
                    let consumers = vec![consumer(b"a"), consumer(b"b")];
                    ConsumerGroup {
                        name,
                        last_id,
                        entries_read: entries_read.checked_sub(1),
                        consumers,
                        pending: pending.collect(),
                    }
                });
            StreamValue {
                entries,
                last_id,
                max_deleted_id: last_id / 2,
                entries_added,
                groups: groups.collect(),
            }
        },
    )
}

fn value() -> impl Strategy<Value = Value> {
    let strings = || prop::collection::vec(string(), 0..99);
    let score = any::<f64>().prop_filter("must not be NaN", |score| !score.is_nan());
    prop_oneof![
        string().prop_map(Value::String),
        strings().prop_map(Value::List),
        strings().prop_map(Value::Set),
        prop::collection::vec((string(), score), 0..99).prop_map(Value::SortedSet),
        prop::collection::vec((string(), string()), 0..99).prop_map(Value::Hash),
        stream().prop_map(Value::Stream),
    ]
}

#[test]
fn only_a_large_collection_stays_encoded() {
    let list = |len| Value::List(vec![vec![b'v'; 1_000]; len]);
    let mut writer = RdbWriter::new(Vec::new(), Dialect::Redis).unwrap();
    for len in [2_000, 200] {
        writer.add_entry(3, b"key", Some(7), &dump(&list(len))).unwrap();
    }
    let file = writer.finish().unwrap();
    let items = Vec::from_iter(RdbReader::<_>::open(&file[..], u64::MAX).unwrap().map(Result::unwrap));
    let [FileItem::LargeEntry(large), FileItem::Entry(small)] = &items[..] else {
        panic!("wrong kinds of item")
    };
    assert_eq!(
        (large.db, large.expiry_ms, restore(&large.value, u64::MAX).unwrap()),
        (3, Some(7), list(2_000))
    );
    assert_eq!(small.value, Ok(list(200)));
}

#[test]
fn the_expiry_times_of_a_large_hash_are_rewritten_in_either_dialect() {
    let hash = |offset_ms: u64| {
        let field = |number: u64| {
            (
                number.to_string().into(),
                vec![b'v'; 1_000],
                (!number.is_multiple_of(3)).then_some(number + offset_ms),
            )
        };
        Value::ExpiringHash((0..2_000).map(field).collect())
    };
    for dialect in [Dialect::Redis, Dialect::Valkey] {
        let mut writer = RdbWriter::new(Vec::new(), dialect).unwrap();
        writer.add_entry(0, b"key", None, &dump(&hash(0))).unwrap();
        let (file, mut mapped) = (writer.finish().unwrap(), Vec::new());
        let items = Vec::from_iter(RdbReader::<_>::open(&file[..], u64::MAX).unwrap().map(Result::unwrap));
        let [FileItem::LargeEntry(DumpEntry { value, .. })] = &items[..] else {
            panic!("the hash was decoded")
        };
        assert!(is_expiring_hash(value[0]) && restore(value, u64::MAX).unwrap() == hash(0));
        map_field_expiries(|| &value[..], value.len() as u64, |at_ms| at_ms + 7, &mut mapped).unwrap();
        assert!(mapped == dump(&hash(7)));
    }
}

#[test]
fn a_collection_that_is_large_only_once_decompressed_stays_encoded() {
    // An LZF string of 1 + 30 * 264 = 0x1ef1 bytes: one literal byte, and thirty back-references.
    let string = [&[0xc3, 0x40, 92, 0x5e, 0xf1, 0, b'v'][..], &[0xe0, 255, 0].repeat(30)].concat();
    // A list of 0x7d0 = 2,000 such strings at the key `k`, and no checksum.
    let file = [&b"REDIS0009\x01\x01k\x47\xd0"[..], &string.repeat(2_000), &[255], &[0; 8]].concat();
    let items = Vec::from_iter(RdbReader::<_>::open(&file[..], u64::MAX).unwrap().map(Result::unwrap));
    let [FileItem::LargeEntry(large)] = &items[..] else { panic!("the list was decoded") };
    assert!(restore(&large.value, u64::MAX).unwrap() == Value::List(vec![vec![b'v'; 0x1ef1]; 2_000]));
}

proptest! {
    #[test]
    fn values_round_trip_through_dump_and_restore(value in value()) {
        prop_assert_eq!(restore(&dump(&value), 1 << 30).unwrap(), value);
    }

    #[test]
    fn corrupt_input_never_causes_a_panic(
        file in 0..FILES.len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..9),
    ) {
        let mut bytes = FILES[file].1.to_vec();
        for (position, byte) in &changes {
            let position = position.index(bytes.len());
            bytes[position] = *byte;
        }
        if let Ok(file) = RdbReader::<_>::open(&bytes[..], VALUE_BYTES_MAX) {
            file.for_each(drop);
        }
        // The changes above rarely affect the decoding of small values, because a few large keys hold most of
        // a file's bytes, and reading stops at the first error. So also corrupt each value separately.
        for item in RdbReader::<_>::open(FILES[file].1, VALUE_BYTES_MAX).unwrap() {
            let FileItem::Entry(DumpEntry { value: Ok(value), .. }) = item.unwrap() else { continue };
            let mut content = dump(&value);
            // Remove the RDB version and the checksum.
            content.truncate(content.len() - 10);
            for (position, byte) in &changes {
                let position = position.index(content.len());
                content[position] = *byte;
            }
            let _ = restore(&with_footer(&content), VALUE_BYTES_MAX);
        }
    }

    #[test]
    fn arbitrary_payloads_never_cause_a_panic(code in 0u8..30, content: Vec<u8>) {
        let _ = restore(&with_footer(&[&[code][..], &content].concat()), VALUE_BYTES_MAX);
    }
}
