//! Applying (committing) rows to a store is commutative, associative and idempotent. These tests check those
//! laws on whole stores, with random sequences of rows. With every storage engine, a store must end up with
//! the same records, regardless of the order of the rows, how often they arrive, and how they are split into
//! batches.

use crate::common::{self, Disk, commit, live_key_count, scan_all_records, set, version};
use gyre_storage::siblings::{Sibling, SiblingSet};
use gyre_storage::{Body, Cell, Hlc, KeyRef, Record, Row, Store, SweepPass, UnixMillis, ValueView, Version};
use proptest::prelude::*;

const KEYS: [&[u8]; 5] = [b"", b"a", b"aa", b"{a}b", b"\xff"];
const VALUES: [&[u8]; 4] = [b"", b"1", b"27", b"text"];

/// A time after every expiry.
const AFTER_EXPIRY: UnixMillis = UnixMillis(10_000);

/// A random row. Its content is derived from its version, so two rows of a key with equal versions are the
/// same row. The row may be *swept*: a replica's expiry sweeper has already removed its expired values.
fn any_row() -> impl Strategy<Value = Row<'static>> {
    (unswept_row(), any::<bool>()).prop_map(|(row, is_swept)| if is_swept { swept(row) } else { row })
}

/// `row` after the expiry sweeper has processed it.
fn swept(row: Row<'static>) -> Row<'static> {
    match (row.expiry, row.body) {
        (Some(_), _) => Row { body: Body::Tombstone, ..row },
        (None, Body::Siblings { base, set }) => {
            Row { body: Body::Siblings { base, set: sweep_expiring_values(set) }, ..row }
        }
        _ => row,
    }
}

fn unswept_row() -> impl Strategy<Value = Row<'static>> {
    (0..2u8, 0..KEYS.len(), 0..5u64, 0..12u64, 0..3u64).prop_map(|(db, key, kind, hlc, node)| {
        let version = version(hlc + 1, 5 * node + kind);
        let expiry = (hlc % 3 == 0).then_some(UnixMillis(hlc * 100));
        let template = Row { key: KeyRef::new(db, KEYS[key]), version, ..set(b"", 0, b"") };
        match kind {
            0 => Row { body: Body::Tombstone, ..template },
            1 => Row { body: Body::Value(VALUES[hlc as usize % 4]), expiry, ..template },
            4 => siblings(template, node + 1, hlc + 1),
            actor => {
                let base = common::version(hlc / 2, 1);
                let body = Body::Counter { base, sum: hlc as i64 - 5 };
                Row { cell: Cell::Counter { actor }, body, ..template }
            }
        }
    })
}

/// The encoded sibling set `set`, after the values of all siblings that have an expiry were removed.
fn sweep_expiring_values(set: &[u8]) -> &'static [u8] {
    let set = SiblingSet::decode(set).unwrap();
    let mut swept = SiblingSet::default();
    for sibling in set.siblings() {
        let is_swept = sibling.expiry.is_some();
        swept.put(Sibling { is_swept, value: if is_swept { b"" } else { sibling.value }, ..*sibling });
    }
    set.version_vector().iter().for_each(|dot| swept.observe(dot));
    let mut bytes = Vec::new();
    swept.encode(&mut bytes);
    Vec::leak(bytes)
}

/// The row of `actor`'s sibling cell at timestamp `hlc`. The row's causal context covers the writes of all
/// three actors up to timestamp `hlc - 3`. The row's base version increases with `hlc`. Some values expire.
fn siblings(template: Row<'static>, actor: u64, hlc: u64) -> Row<'static> {
    let context_entries = [1, 2, 3].map(|context_actor| (context_actor, hlc.saturating_sub(3)));
    let expiry = hlc.is_multiple_of(2).then_some(hlc * 100);
    let value = VALUES[hlc as usize % 4];
    let row =
        common::siblings(b"", actor, hlc, version(hlc / 2, 1), &context_entries, &[(hlc, expiry, value)]);
    Row { cell: row.cell, body: row.body, ..template }
}

fn apply(store: &Store, rows: &[Row<'_>], batch_rows: usize) {
    for batch in rows.chunks(batch_rows.max(1)) {
        commit(store, batch);
    }
}

/// The state of a key once all expiry times have passed: the database, the key, its digest in the Merkle
/// tree, and its value at `AFTER_EXPIRY`.
type FinalState<'a> = (u8, &'a [u8], Option<u64>, Option<ValueView<'a>>);

fn final_state(state: &[(u8, Vec<u8>, Record)]) -> Vec<FinalState<'_>> {
    state
        .iter()
        .map(|(db, key, record)| {
            (*db, &key[..], record.state_digest(Version::ZERO), record.view(AFTER_EXPIRY))
        })
        .collect()
}

/// Sweeps every row that has an expiry, a few rows per step.
fn sweep(store: &Store) {
    let mut pass = Some(SweepPass::default());
    while let Some(from) = pass {
        pass = store.sweep(from, AFTER_EXPIRY, 3).unwrap().next;
    }
}

/// Checks that reads and key counts agree with the result of a scan. The comparison ignores counter cells
/// that the key's register has superseded.
fn check_reads_match_scan(store: &Store) {
    let state = scan_all_records(store);
    for db in 0..2 {
        let live_count = state
            .iter()
            .filter(|(key_db, _, record)| *key_db == db && record.view(AFTER_EXPIRY).is_some())
            .count();
        assert_eq!(live_key_count(store, db, AFTER_EXPIRY), live_count as u64);
        for key in KEYS {
            let scanned = state.iter().find(|(d, k, _)| *d == db && k == key).map(|(_, _, record)| record);
            let read = store.read(KeyRef::new(db, key)).unwrap();
            let flush_version = store.flush_version(db);
            let scanned = scanned.cloned().unwrap_or_default().apply_flush_version(flush_version);
            assert_eq!(read.digest(), scanned.digest(), "read {read:?}, scanned {scanned:?}");
            assert_eq!(read.view(AFTER_EXPIRY), scanned.view(AFTER_EXPIRY));
        }
    }
}

fn check_laws(rows: &[Row<'static>], shuffled: &[Row<'static>], batch_rows: usize, disk: impl Fn() -> Disk) {
    let [first, second, third] = [disk(), disk(), disk()];
    let in_order = first.open();
    apply(&in_order, rows, batch_rows);
    let expected = scan_all_records(&in_order);
    let reordered = second.open();
    apply(&reordered, shuffled, batch_rows + 1);
    assert_eq!(
        final_state(&scan_all_records(&reordered)),
        final_state(&expected),
        "order and batching do not matter"
    );
    let repeated = third.open();
    apply(&repeated, shuffled, 2);
    sweep(&repeated);
    apply(&repeated, rows, 3);
    assert_eq!(
        final_state(&scan_all_records(&repeated)),
        final_state(&expected),
        "applying rows again changes nothing, even after a sweep"
    );
    for store in [&in_order, &reordered, &repeated] {
        check_reads_match_scan(store);
        sweep(store);
        assert!(store.due_entries(AFTER_EXPIRY, 1).unwrap().is_empty());
    }
    let expected = scan_all_records(&in_order);
    for store in [&in_order, &reordered, &repeated] {
        assert_eq!(scan_all_records(store), expected, "after sweeping, all stores are byte-identical");
        check_reads_match_scan(store);
        store.compact().unwrap();
        assert_eq!(scan_all_records(store), expected, "compaction changes nothing");
    }
}

/// Random rows, the same rows shuffled, and a number of rows per batch.
fn any_history() -> impl Strategy<Value = (Vec<Row<'static>>, Vec<Row<'static>>, usize)> {
    prop::collection::vec(any_row(), 1..40)
        .prop_flat_map(|rows| (Just(rows.clone()), Just(rows).prop_shuffle(), 1..6usize))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn applying_rows_is_commutative_associative_and_idempotent((rows, shuffled, batch_rows) in any_history()) {
        check_laws(&rows, &shuffled, batch_rows, Disk::memory);
    }

    #[test]
    fn merging_is_commutative_associative_and_idempotent(rows in prop::collection::vec(any_row(), 3..12)) {
        let record = |part: &[Row<'static>]| {
            part.iter().fold(Record::ABSENT, |record, row| record.merge(&Record::from_row(row)))
        };
        let third = rows.len() / 3;
        // The third record includes the rows of the first in swept form.
        let last: Vec<Row<'static>> =
            rows[2 * third..].iter().copied().chain(rows[..third].iter().copied().map(swept)).collect();
        let [a, b, c] = [&rows[..third], &rows[third..2 * third], &last].map(record);
        prop_assert_eq!(a.merge(&b), b.merge(&a));
        prop_assert_eq!(a.merge(&c), c.merge(&a));
        prop_assert_eq!(a.merge(&b).merge(&c), a.merge(&b.merge(&c)));
        prop_assert_eq!(&a.merge(&a), &a);
        let flush_version = version(6, 0);
        prop_assert_eq!(
            a.merge(&b).apply_flush_version(flush_version),
            a.apply_flush_version(flush_version).merge(&b.apply_flush_version(flush_version)),
            "a FLUSHDB has the same effect before and after a merge"
        );
    }
}

#[cfg(feature = "rocksdb")]
proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn the_laws_of_applying_rows_hold_on_rocksdb((rows, shuffled, batch_rows) in any_history()) {
        check_laws(&rows, &shuffled, batch_rows, Disk::rocks);
    }

    #[test]
    fn engines_agree_on_random_histories((rows, _, batch_rows) in any_history(), flush_version in 0..12u64) {
        let [memory, rocks] = [Disk::memory(), Disk::rocks()];
        let stores = [memory.open(), rocks.open()];
        let half = rows.len() / 2;
        for store in &stores {
            apply(store, &rows[..half], batch_rows);
            store.set_flush_versions(&[version(flush_version, 0)]).unwrap();
            store.compact().unwrap();
            apply(store, &rows[half..], batch_rows);
        }
        prop_assert_eq!(scan_all_records(&stores[0]), scan_all_records(&stores[1]));
        let now = UnixMillis(500);
        prop_assert_eq!(
            live_key_count(&stores[0], 0, now),
            live_key_count(&stores[1], 0, now)
        );
        prop_assert_eq!(stores[0].due_entries(now, 100).unwrap(), stores[1].due_entries(now, 100).unwrap());
        for store in &stores {
            check_reads_match_scan(store);
        }
        drop(stores);
        prop_assert_eq!(scan_all_records(&memory.open()), scan_all_records(&rocks.open()));
    }
}

#[test]
fn a_row_that_is_older_than_a_flush_of_its_database_is_reported_as_superseded() {
    let (store, version) = (Store::in_memory(), |hlc| Version { hlc: Hlc(hlc), node: 1 });
    store.set_flush_versions(&[Version::ZERO, version(100)]).unwrap();
    let is_superseded = |db, hlc| store.may_have_newer_row(KeyRef::new(db, b"k"), version(hlc));
    assert_eq!([is_superseded(1, 99), is_superseded(1, 101), is_superseded(0, 99)], [true, false, false]);
}
