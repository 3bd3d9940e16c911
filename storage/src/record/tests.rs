//! Tests of how records are merged and decoded, and of a record's *view*: the value that clients see.

use super::*;
use crate::elements::{ElementId, Patch};
use crate::hyperloglog::HyperLogLog;
use crate::key::KeyRef;
use crate::siblings::{Dot, NO_CONTEXT_ACTOR, Sibling, SiblingSet, VersionVector};

const NOW: UnixMillis = UnixMillis(1_000);

fn version(hlc: u64) -> Version {
    Version { hlc: Hlc(hlc), node: 7 }
}

fn counter_row(actor: u64, hlc: u64, base: Version, sum: i64) -> Row<'static> {
    Row {
        key: KeyRef::new(0, b"k"),
        cell: Cell::Counter { actor },
        version: version(hlc),
        expiry: None,
        body: Body::Counter { base, sum },
    }
}

#[test]
fn the_fast_paths_for_a_single_register_agree_with_the_general_ones() {
    let expiries = [None, Some(UnixMillis(NOW.0 - 1)), Some(NOW), Some(UnixMillis(NOW.0 + 1))];
    for expiry in expiries {
        for value in [None, Some(&b""[..]), Some(b"12"), Some(&[b'v'; 40])] {
            let register = Register { version: version(5), expiry, value, encoding: None };
            let mut builder = RecordBuilder::default();
            builder.add_register(register);
            let record = builder.build();
            assert_eq!(register.to_record().encoded(), record.encoded());
            assert_eq!(record.simple_string(), value.map(|value| (value, expiry)));

            // A superseded counter cell has no effect on the value, but rules out the fast path.
            builder.add(&counter_row(1, 2, version(1), 3));
            let general = builder.build();
            assert_eq!(general.simple_string(), None);
            let observe = |record: &Record| {
                let text = record.view(NOW).and_then(ValueView::text).map(|text| text.to_vec());
                (text, record.expiry(NOW), record.is_live(NOW))
            };
            assert_eq!(observe(&record), observe(&general), "{register:?}");
        }
    }
}

#[test]
fn a_register_round_trips_with_and_without_expiry() {
    for (expiry, value) in [(None, Some(&b"v"[..])), (Some(UnixMillis(2_000)), Some(b"")), (None, None)] {
        let record = Record::from_register(version(5), expiry, value);
        let decoded = Record::decode(record.encoded()).unwrap();
        assert_eq!(decoded.register(), Some(Register { version: version(5), expiry, value, encoding: None }));
        assert_eq!(decoded.view(NOW), value.map(ValueView::Bytes));
    }
}

#[test]
fn a_record_preserves_the_string_encoding() {
    let key = KeyRef::new(0, b"k");
    let row = |encoding| {
        let body = Body::string(b"17", encoding);
        Row { key, cell: Cell::Register, version: version(5), expiry: Some(UnixMillis(2_000)), body }
    };
    for encoding in [None, Some(StringEncoding::Embstr), Some(StringEncoding::Raw)] {
        let record = Record::from_row(&row(encoding));
        assert_eq!(Record::decode(record.encoded()), Ok(record.clone()));
        assert_eq!((record.encoding(NOW), record.encoding(UnixMillis(2_000))), (encoding, None));
        assert_eq!(record.rows(key).collect::<Vec<_>>(), [row(encoding)]);
        let incremented = record.merge(&Record::from_row(&counter_row(1, 6, version(5), 3)));
        assert_eq!((incremented.view(NOW), incremented.encoding(NOW)), (Some(ValueView::Integer(20)), None));
    }
}

#[test]
fn an_expired_register_is_invisible() {
    let record = Record::from_register(version(5), Some(UnixMillis(1_000)), Some(b"v"));
    assert_eq!(record.view(UnixMillis(999)), Some(ValueView::Bytes(b"v")));
    assert_eq!(record.view(NOW), None);
    assert_eq!(record.expiry(NOW), None);
}

/// A row is *swept* if its value has expired and the expiry sweeper has freed the value.
#[test]
fn a_swept_row_is_invisible_and_a_merge_with_the_unswept_row_restores_its_value() {
    let (expiry, value) = (Some(UnixMillis(2_000)), Some(&b"10"[..]));
    let [unswept, swept] = [value, None].map(|value| Record::from_register(version(5), expiry, value));
    assert_eq!(Record::decode(swept.encoded()).unwrap(), swept);
    assert!(swept.register().unwrap().is_swept() && !unswept.register().unwrap().is_swept());
    assert_eq!(swept.digest(), unswept.digest());
    assert_eq!(swept.state_digest(Version::ZERO), unswept.state_digest(Version::ZERO));
    for now in [1_999, 2_000] {
        assert_eq!(swept.view(UnixMillis(now)), None);
        assert_eq!(swept.expiry(UnixMillis(now)), None);
    }
    assert_eq!([unswept.merge(&swept), swept.merge(&unswept)], [unswept.clone(), unswept.clone()]);
    // Repair sends nothing in either direction.
    let key = KeyRef::new(0, b"k");
    assert_eq!(
        unswept.rows_missing_in(&swept, key).count() + swept.rows_missing_in(&unswept, key).count(),
        0
    );
    let later_tombstone = Record::from_register(version(6), None, None);
    assert_eq!(
        [unswept.merge(&later_tombstone), later_tombstone.merge(&swept)],
        [later_tombstone.clone(), later_tombstone.clone()]
    );
    // A counter cell that is based on the swept register counts as expired too.
    let incremented = swept.merge(&Record::from_row(&counter_row(1, 6, version(5), 3)));
    assert_eq!([1_999, 2_000].map(|now| incremented.view(UnixMillis(now))), [None, None]);
    assert!(!later_tombstone.register().unwrap().is_swept());
}

#[test]
fn counter_cells_are_added_to_their_base_until_a_newer_register_supersedes_them() {
    let register = Record::from_register(version(5), None, Some(b"10"));
    let record = register
        .merge(&Record::from_row(&counter_row(1, 6, version(5), 3)))
        .merge(&Record::from_row(&counter_row(2, 6, version(5), 4)));
    assert_eq!(record.view(NOW), Some(ValueView::Integer(17)));
    let overwritten = record.merge(&Record::from_register(version(9), None, Some(b"1")));
    assert_eq!(overwritten.view(NOW), Some(ValueView::Bytes(b"1")));
}

#[test]
fn a_counter_without_a_register_exists_until_a_tombstone_deletes_it() {
    let record = Record::from_row(&counter_row(1, 6, Version::ZERO, 3));
    assert_eq!(record.view(NOW), Some(ValueView::Integer(3)));
    let deleted = record.merge(&Record::from_register(version(7), None, None));
    assert_eq!(deleted.view(NOW), None);
}

#[test]
fn flushdb_hides_the_rows_up_to_its_version_and_keeps_newer_ones() {
    let old = Record::from_register(version(5), None, Some(b"v"));
    assert_eq!(old.apply_flush_version(version(5)).view(NOW), None);
    assert_eq!(old.apply_flush_version(version(4)).view(NOW), Some(ValueView::Bytes(b"v")));
    assert_eq!(Record::ABSENT.apply_flush_version(version(4)).base(), version(4));
    assert!(Record::ABSENT.apply_flush_version(Version::ZERO).is_absent());
}

#[test]
fn rows_are_reported_as_missing_only_in_the_older_of_two_records() {
    let key = KeyRef::new(0, b"k");
    let old = Record::from_register(version(5), None, Some(b"v"));
    let new = Record::from_register(version(6), None, Some(b"w")).merge(&Record::from_row(&counter_row(
        1,
        6,
        version(6),
        3,
    )));
    assert_eq!(new.rows_missing_in(&old, key).count(), 2);
    assert_eq!(old.rows_missing_in(&new, key).count(), 0);
    assert_eq!(old.merge(&new), new.merge(&old));
}

#[test]
fn superseded_counters_affect_neither_digests_nor_repairs() {
    let key = KeyRef::new(0, b"k");
    let register = Record::from_register(version(5), None, Some(b"v"));
    let with_superseded = register.merge(&Record::from_row(&counter_row(1, 4, version(3), 3)));
    assert_eq!(with_superseded.digest(), register.digest());
    assert_eq!(with_superseded.rows_missing_in(&register, key).count(), 0);
    let with_newer_base = register.merge(&Record::from_row(&counter_row(1, 7, version(6), 3)));
    assert_ne!(
        with_newer_base.digest(),
        register.digest(),
        "a counter cell with a newer base is not superseded, because the row of that base may still arrive"
    );
    assert_eq!(with_newer_base.rows_missing_in(&register, key).count(), 1);
}

#[test]
fn decoding_rejects_corrupt_records_without_panicking() {
    let record = Record::from_register(version(5), None, Some(b"value"))
        .merge(&Record::from_row(&counter_row(1, 6, version(5), 3)));
    let valid_bytes = record.encoded();
    for length in 1..66 {
        assert_eq!(
            Record::decode(&valid_bytes[..length]),
            Err(MalformedRecord),
            "truncated to {length} bytes"
        );
    }
    let [valid_encoding, invalid_encoding] = [1 << ENCODING_SHIFT, 3 << ENCODING_SHIFT];
    for flags in [
        0xff,
        TOMBSTONE_FLAG,
        EXPIRY_FLAG,
        REGISTER_FLAG | TOMBSTONE_FLAG | EXPIRY_FLAG,
        REGISTER_FLAG | invalid_encoding,
        valid_encoding,
    ] {
        let mut corrupted_bytes = valid_bytes.to_vec();
        corrupted_bytes[0] = flags;
        assert_eq!(Record::decode(&corrupted_bytes), Err(MalformedRecord), "flags {flags}");
    }
}

#[test]
fn integers_are_parsed_as_in_redis() {
    for (text, value) in
        [("0", 0), ("-1", -1), ("9223372036854775807", i64::MAX), ("-9223372036854775808", i64::MIN)]
    {
        assert_eq!(parse_integer(text.as_bytes()), Some(value));
    }
    for text in ["", "-", "-0", "01", "+1", " 1", "1 ", "9223372036854775808", "1.0", "0x1"] {
        assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
    }
}

/// A row of the sibling cell of `actor`, for a write of `value`. `seen_writes` is the write's causal context,
/// as pairs of an actor and the timestamp of the last write that was seen from that actor.
fn sibling_row(
    actor: u64,
    hlc: u64,
    base: Version,
    seen_writes: &[(u64, u64)],
    value: &'static [u8],
) -> Row<'static> {
    let mut set = SiblingSet::default();
    let mut context = VersionVector::default();
    seen_writes.iter().for_each(|&(actor, timestamp)| context.observe(Dot { timestamp, actor }));
    set.discard(&context);
    set.put(Sibling::new(Dot { timestamp: hlc, actor }, None, value));
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    let body = Body::Siblings { base, set: Vec::leak(bytes) };
    Row {
        key: KeyRef::new(0, b"k"),
        cell: Cell::Siblings { actor },
        version: version(hlc),
        expiry: None,
        body,
    }
}

fn from_rows(rows: &[Row<'_>]) -> Record {
    rows.iter().fold(Record::ABSENT, |record, row| record.merge(&Record::from_row(row)))
}

#[test]
fn a_record_drops_redundant_sibling_cells() {
    let base = version(5);
    let register = Record::from_register(base, None, Some(b"plain"));
    let [first, second] = [sibling_row(1, 6, base, &[], b"a"), sibling_row(2, 7, base, &[], b"b")];
    let concurrent = register.merge(&from_rows(&[first, second]));
    assert_eq!(concurrent.sibling_cells().count(), 2);
    assert_eq!(concurrent.siblings(NOW).len(), 3);
    let resolving_write = sibling_row(2, 8, base, &[(NO_CONTEXT_ACTOR, 5), (1, 6), (2, 7)], b"both");
    let merged = concurrent.merge(&Record::from_row(&resolving_write));
    assert_eq!(merged.sibling_cells().count(), 1);
    assert_eq!(merged.view(NOW), Some(ValueView::Bytes(b"both")));
    let key = KeyRef::new(0, b"k");
    assert!(merged.covers(&first) && !concurrent.covers(&resolving_write));
    assert_eq!(concurrent.rows_missing_in(&merged, key).count(), 0);
    assert_eq!(merged.rows_missing_in(&concurrent, key).collect::<Vec<_>>(), [resolving_write]);
    assert_eq!(merged.digest(), register.merge(&Record::from_row(&resolving_write)).digest());
    let replaced = merged.merge(&Record::from_register(version(9), None, None));
    assert!(replaced.is_register_only() && replaced.view(NOW).is_none());
    assert_eq!(
        merged.apply_flush_version(version(6)).view(NOW),
        None,
        "siblings are superseded if FLUSHDB has deleted the register that they are based on"
    );
}

/// The two cells have the same causal history and no values. If replicas did not all keep the same cell,
/// their digests would never converge.
#[test]
fn the_newer_of_two_equivalent_sibling_cells_wins_on_every_replica() {
    let seen_writes = [(1, 4), (2, 4)];
    let row_without_values = |actor: u64, hlc: u64| {
        let mut set = SiblingSet::default();
        let mut context = VersionVector::default();
        seen_writes.iter().for_each(|&(actor, timestamp)| context.observe(Dot { timestamp, actor }));
        set.discard(&context);
        let mut bytes = Vec::new();
        set.encode(&mut bytes);
        let body = Body::Siblings { base: Version::ZERO, set: Vec::leak(bytes) };
        Row { body, ..sibling_row(actor, hlc, Version::ZERO, &[], b"") }
    };
    let [older, newer] =
        [Record::from_row(&row_without_values(2, 6)), Record::from_row(&row_without_values(1, 7))];
    assert_eq!(older.merge(&newer), newer);
    assert_eq!(newer.merge(&older), newer);
    let key = KeyRef::new(0, b"k");
    assert_eq!(newer.rows_missing_in(&older, key).count(), 1, "repair must send the newer cell");
    assert_eq!(older.rows_missing_in(&newer, key).count(), 0);
    assert!(
        newer.view(NOW).is_none() && !newer.is_absent(),
        "the causal history remains after the last value is deleted"
    );
}

#[test]
fn the_newest_sibling_is_the_visible_value_until_it_expires() {
    let mut set = SiblingSet::default();
    set.put(Sibling::new(Dot { timestamp: 8, actor: 1 }, Some(NOW), b"newest"));
    set.put(Sibling::new(Dot { timestamp: 7, actor: 2 }, Some(UnixMillis(9_000)), b"middle"));
    set.put(Sibling::new(Dot { timestamp: 6, actor: 3 }, None, b"oldest"));
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    let body = Body::Siblings { base: Version::ZERO, set: &bytes };
    let row = Row { body, ..sibling_row(1, 8, Version::ZERO, &[], b"") };
    let record = Record::from_row(&row);
    assert_eq!(record.view(NOW), Some(ValueView::Bytes(b"middle")));
    assert_eq!(record.expiry(NOW), Some(UnixMillis(9_000)));
    assert_eq!(record.view(UnixMillis(9_000)), Some(ValueView::Bytes(b"oldest")));
    assert_eq!(record.expiry(UnixMillis(9_000)), None);
}

#[test]
fn a_counter_is_a_sibling_of_values_that_were_written_with_a_causal_context() {
    let incremented = Record::from_row(&counter_row(1, 6, Version::ZERO, 3));
    let sibling_write = sibling_row(2, 7, Version::ZERO, &[], b"text");
    let record = incremented.merge(&Record::from_row(&sibling_write));
    let values: Vec<ValueView<'_>> = record.siblings(NOW).iter().map(|sibling| sibling.value).collect();
    assert_eq!(values, [ValueView::Bytes(b"text"), ValueView::Integer(3)]);
    assert_eq!(record.sibling_state().causal_context().last_timestamp_of(NO_CONTEXT_ACTOR), 6);
    let replacing_write = sibling_row(2, 8, Version::ZERO, &[(NO_CONTEXT_ACTOR, 6), (2, 7)], b"new");
    let record = record.merge(&Record::from_row(&replacing_write));
    assert_eq!(record.siblings(NOW).len(), 1);
    let incremented_again = record.merge(&Record::from_row(&counter_row(1, 9, Version::ZERO, 4)));
    assert_eq!(incremented_again.siblings(NOW).len(), 2, "a new increment makes the counter a sibling again");
}

#[test]
fn corrupt_sibling_cells_are_rejected_without_panicking() {
    let rows = [sibling_row(1, 6, version(5), &[], b"a"), sibling_row(2, 7, version(5), &[], b"bc")];
    let record = from_rows(&rows).merge(&Record::from_register(version(5), None, Some(b"value")));
    let valid_bytes = record.encoded();
    assert_eq!(Record::decode(valid_bytes), Ok(record.clone()));
    for length in 1..valid_bytes.len() - b"value".len() {
        assert_eq!(
            Record::decode(&valid_bytes[..length]),
            Err(MalformedRecord),
            "truncated to {length} bytes"
        );
    }
    for offset in 0..valid_bytes.len() {
        for bits in [1, 0x80, 0xff] {
            let mut corrupted_bytes = valid_bytes.to_vec();
            corrupted_bytes[offset] ^= bits;
            if let Ok(record) = Record::decode(&corrupted_bytes) {
                let _ = record.siblings(NOW);
                let _ = (record.digest(), record.view(NOW), record.newest_version());
                assert_eq!(record.merge(&record), record);
            }
        }
    }
}

#[test]
fn a_key_with_hyperloglog_additions_but_no_stored_string_is_live() {
    let mut patch = Patch::default();
    patch.put(ElementId::sketch(1), b"", &HyperLogLog::default().into_bytes());
    let patch = patch.into_bytes();
    let sketch_record = |hlc| {
        Record::from_row(&Row {
            key: KeyRef::new(0, b"k"),
            cell: Cell::Patch,
            version: version(hlc),
            expiry: None,
            body: Body::Value(&patch),
        })
    };
    let deleted = Record::from_register(version(5), None, None);
    for record in [sketch_record(6), sketch_record(6).merge(&deleted)] {
        assert!(record.is_live(NOW) && !record.is_dead_at(Hlc(99)), "{record:?}");
        assert_eq!(record.view(NOW).is_some(), record.is_live(NOW));
    }
    assert!(sketch_record(4).merge(&deleted).is_dead_at(Hlc(99)));
    let expired = Record::from_register(version(5), Some(NOW), Some(b"v")).merge(&sketch_record(6));
    assert!(!expired.is_live(NOW) && expired.view(NOW).is_none());
}

/// A *chunk* is an element that holds a piece of a long string. Its ID determines its offset in the string.
#[test]
fn no_chunk_id_makes_a_string_much_longer_than_4_gib() {
    for raw in [1 << 20, u128::from(u64::MAX), u128::MAX - 1] {
        let mut elements = Elements::default();
        elements.put(ElementId { kind: crate::ElementKind::Chunk, raw }, version(1), Some(b"\0x"));
        let record = Record::ABSENT.with_elements(elements);
        assert!((1..=4 << 30).contains(&record.text(UnixMillis(0)).unwrap().len()));
    }
}

/// A *purge marker* is the placeholder record of a deleted key whose rows tombstone GC may remove. The
/// version on which new siblings are based is computed from the marker's expiry.
#[test]
fn the_sibling_base_of_a_purge_marker_does_not_overflow_at_the_maximum_expiry() {
    let purge_marker = Record::from_register(Version::ZERO, Some(UnixMillis(u64::MAX)), None);
    assert!(purge_marker.is_purge_marker() && purge_marker.sibling_state().base > Version::ZERO);
}
