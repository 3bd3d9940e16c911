//! Tests of write batches: encoding and decoding, the removal of superseded rows, and clearing.

use super::operations::Operation;
use super::*;
use crate::row::{Body, Cell};
use crate::version::UnixMillis;

fn row(expiry: Option<u64>) -> Row<'static> {
    Row {
        key: KeyRef::new(3, b"foo"),
        cell: Cell::Register,
        version: Version { hlc: Hlc(9), node: 1 },
        expiry: expiry.map(UnixMillis),
        body: Body::Value(b"bar"),
    }
}

#[test]
fn operations_are_decoded_in_the_order_in_which_they_were_added() {
    let mut batch = Batch::default();
    batch.push(&row(None));
    batch.push(&row(Some(7)));
    batch.put_meta("name", b"bytes");
    batch.put_hint(5, row(None).key, Hlc(9), 4);
    batch.delete(Family::Rows, b"row");
    batch.delete(Family::Hints, b"hint");
    assert_eq!((batch.len(), batch.newest_timestamp()), (2, Hlc(9)));
    let encoded = batch.encoded().to_vec();
    // The header counts 2 rows, 1 expiry index entry, 1 metadata record, 1 hint and 2 deletions.
    assert_eq!(encoded[8..12], 7u32.to_le_bytes());
    let decoded: Vec<Operation<'_>> = operations(&encoded).map(Result::unwrap).collect();
    let families: Vec<Family> = decoded.iter().map(|operation| operation.family).collect();
    use Family::{Expiry, Hints, Meta, Rows};
    assert_eq!(families, [Rows, Rows, Expiry, Meta, Hints, Rows, Hints]);
    assert_eq!(decoded[2].key[..8], 7u64.to_be_bytes());
    assert_eq!(decoded[2].key[8..], *decoded[1].key);
    assert_eq!((decoded[3].key, decoded[3].value), (&b"name"[..], Some(&b"bytes"[..])));
    assert_eq!(decoded[4].value, Some(&Hint::encode_value(Hlc(9), 4)[..]));
    assert_eq!((decoded[5].key, decoded[5].value), (&b"row"[..], None));
    assert_eq!((decoded[6].key, decoded[6].value), (&b"hint"[..], None));
}

#[test]
fn a_superseded_register_row_is_removed_from_the_batch_unless_it_has_an_expiry_or_a_very_long_value() {
    let newer_row = Row { version: Version { hlc: Hlc(10), node: 1 }, body: Body::Tombstone, ..row(None) };
    let batch_of = |rows: &[Row<'_>]| {
        let mut batch = Batch::default();
        rows.iter().for_each(|row| batch.push(row));
        batch
    };
    assert_eq!(batch_of(&[row(None), newer_row]).encoded(), batch_of(&[newer_row]).encoded());
    let long_value = vec![0; 2 * PART_BYTES];
    let counter_body = Body::Counter { base: Version::ZERO, sum: 1 };
    // Each of these rows must stay in the batch. The first is newer than `newer_row`, the second belongs to a
    // different key, and the third belongs to a different cell. The fourth has a value so long that it is
    // stored in several parts, and the fifth has an entry in the expiry index.
    for retained_row in [
        Row { version: Version { hlc: Hlc(11), node: 1 }, ..row(None) },
        Row { key: KeyRef::at_position(3, b"bar", newer_row.key.position), ..row(None) },
        Row { cell: Cell::Counter { actor: 1 }, body: counter_body, ..row(None) },
        Row { body: Body::Value(&long_value), ..row(None) },
        row(Some(7)),
    ] {
        assert_eq!(
            batch_of(&[retained_row, newer_row]).len(),
            2,
            "{:?}",
            (retained_row.key, retained_row.cell, retained_row.version, retained_row.expiry)
        );
    }
}

#[test]
fn a_cleared_batch_equals_a_new_one_and_releases_excess_capacity() {
    let mut batch = Batch::default();
    let large_value = vec![0; 3 * RETAINED_BYTES_MAX];
    batch.push(&Row { body: Body::Value(&large_value), ..row(None) });
    assert!(batch.bytes() > large_value.len());
    batch.clear();
    assert!(batch.is_empty() && batch.newest_timestamp() == Hlc::ZERO);
    assert!(batch.data.capacity() <= RETAINED_BYTES_MAX);
    assert_eq!(batch.encoded(), Batch::default().encoded());
}

#[test]
fn decoding_a_batch_that_is_truncated_within_an_operation_ends_with_an_error() {
    let mut batch = Batch::default();
    batch.push(&row(Some(7)));
    let encoded = batch.encoded().to_vec();
    for truncated_len in HEADER_BYTES + 1..encoded.len() {
        let results: Vec<_> = operations(&encoded[..truncated_len]).collect();
        assert!(results.len() <= 2);
        let ends_between_operations = results.iter().all(Result::is_ok) && results.len() == 1;
        assert!(
            ends_between_operations || results.last().is_some_and(Result::is_err),
            "truncated at {truncated_len}"
        );
    }
}
