//! Tests that sample rows are encoded as fixed, known bytes, and that decoding an encoded row restores the
//! original row.
//!
//! Decoding must reject truncated row keys, and must never panic on corrupt bytes.

use proptest::prelude::*;

use super::*;
use crate::siblings::{Dot, Sibling};

fn row_key_of(row: &Row<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    put_row_key(&mut out, row);
    assert_eq!(out.len(), row_key_bytes(row));
    out
}

fn row_value_of(row: &Row<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    put_row_value(&mut out, row);
    assert_eq!(out.len(), row_value_bytes(row));
    out
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn sample_row(cell: Cell, expiry: Option<u64>, body: Body<'static>) -> Row<'static> {
    let version = Version { hlc: Hlc(0x0102_0304_0506_0708), node: 0x1112_1314_1516_1718 };
    Row { key: KeyRef::new(3, b"foo"), cell, version, expiry: expiry.map(UnixMillis), body }
}

/// The encoding must stay as it is, because existing data directories use it. A change would require a new
/// version of the storage format, and a migration of existing data.
#[test]
fn the_row_encoding_has_not_changed_since_storage_format_3() {
    let base = Version { hlc: Hlc(5), node: 6 };
    let cases = [
        (
            sample_row(Cell::Register, None, Body::Value(b"bar")),
            "be59fabe0303666f6f03fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "02626172",
        ),
        (
            sample_row(Cell::Register, Some(0x2122_2324), Body::Value(b"")),
            "be59fabe0303666f6f03fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "120000000021222324",
        ),
        (
            sample_row(
                Cell::Register,
                Some(0x2122_2324),
                Body::ValueWithEncoding(StringEncoding::Embstr, b"17"),
            ),
            "be59fabe0303666f6f03fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "1600000000212223243137",
        ),
        (
            sample_row(Cell::Register, None, Body::ValueWithEncoding(StringEncoding::Raw, b"bar")),
            "be59fabe0303666f6f03fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "07626172",
        ),
        (
            sample_row(Cell::Register, None, Body::Tombstone),
            "be59fabe0303666f6f03fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "01",
        ),
        (
            sample_row(Cell::Counter { actor: 0x31 }, None, Body::Counter { base, sum: -2 }),
            "be59fabe0303666f6f010000000000000031fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "0300000000000000050000000000000006fffffffffffffffe",
        ),
        (
            sample_row(
                Cell::Siblings { actor: 0x31 },
                None,
                Body::Siblings {
                    base,
                    set: b"\x01\x01\x31\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x01\0\x02\0\x03bar",
                },
            ),
            "be59fabe0303666f6f000000000000000031fefdfcfbfaf9f8f7eeedecebeae9e8e7",
            "040000000000000005000000000000000601013100000000000000090000000000000001000200\
             03626172",
        ),
    ];
    for (row, key, value) in cases {
        assert_eq!(hex(&row_key_of(&row)), key, "{row:?}");
        assert_eq!(hex(&row_value_of(&row)), value, "{row:?}");
    }
    let mut expiry_key = Vec::new();
    let (row, key, _) = cases[1];
    put_expiry_key(&mut expiry_key, row.expiry.unwrap(), &row);
    assert_eq!(hex(&expiry_key), format!("0000000021222324{key}"));
}

fn any_cell() -> impl Strategy<Value = Cell> {
    prop_oneof![
        Just(Cell::Register),
        any::<u64>().prop_map(|actor| Cell::Counter { actor }),
        any::<u64>().prop_map(|actor| Cell::Siblings { actor }),
    ]
}

proptest! {
    #[test]
    fn keys_and_values_round_trip(
        db in any::<u8>(), key in prop::collection::vec(any::<u8>(), 0..300), cell in any_cell(),
        hlc in any::<u64>(), node in any::<u64>(), expiry in any::<Option<u64>>(),
        value in prop::collection::vec(any::<u8>(), 0..100), kind in 0..4, sum in any::<i64>(),
    ) {
        let version = Version { hlc: Hlc(hlc), node };
        let mut siblings = SiblingSet::default();
        siblings.put(Sibling::new(Dot { timestamp: hlc | 1, actor: node | 1 }, None, &value));
        let mut set = Vec::new();
        siblings.encode(&mut set);
        let body = match kind {
            0 => Body::Tombstone,
            1 => Body::Value(&value),
            2 => Body::Siblings { base: version, set: &set },
            _ => Body::Counter { base: version, sum },
        };
        let key = KeyRef::new(db, &key);
        let row = Row { key, cell, version, expiry: expiry.map(UnixMillis), body };
        let (encoded_key, encoded_value) = (row_key_of(&row), row_value_of(&row));
        let decoded_key = decode_row_key(&encoded_key).unwrap();
        prop_assert_eq!(decoded_key.prefix, key.prefix());
        prop_assert_eq!((decoded_key.db, decoded_key.key), (db, key.key));
        prop_assert_eq!(assemble_row(key, &decoded_key, &decode_row_value(&encoded_value).unwrap()), row);
        let mut key_prefix = Vec::new();
        put_key(&mut key_prefix, key);
        prop_assert_eq!(&encoded_key[..decoded_key.key_prefix_len], &key_prefix[..]);
        for end in 0..encoded_key.len() {
            prop_assert!(decode_row_key(&encoded_key[..end]).is_err());
        }
    }

    #[test]
    fn decoding_corrupt_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        if let Ok(decoded_key) = decode_row_key(&bytes) {
            let key = KeyRef::at_position(decoded_key.db, decoded_key.key, u64::from(decoded_key.prefix) << 32);
            let row = Row { key, cell: decoded_key.cell, version: decoded_key.version, expiry: None, body: Body::Tombstone };
            prop_assert_eq!(row_key_of(&row), bytes.clone(), "a row key has only one valid encoding");
        }
        let _ = decode_row_value(&bytes);
        let _ = decode_expiry_key(&bytes);
    }

    #[test]
    fn newer_rows_of_a_cell_sort_first(a in any::<(u64, u64)>(), b in any::<(u64, u64)>(), cell in any_cell()) {
        let row = |(hlc, node)| Row {
            key: KeyRef::new(0, b"k"), cell, version: Version { hlc: Hlc(hlc), node }, expiry: None,
            body: Body::Tombstone,
        };
        let [a, b] = [row(a), row(b)];
        prop_assert_eq!(row_key_of(&a).cmp(&row_key_of(&b)), b.version.cmp(&a.version));
    }
}
