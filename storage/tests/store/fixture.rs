//! Format compatibility tests against a data directory that was written when the current on-disk format was
//! introduced. A later version of Gyre must either read that directory (the *fixture*), or use another format
//! number and reject the directory.
//!
//! To regenerate the fixture (only for a new format): `GYRE_FIXTURE_OUT=DIR cargo test -p gyre-storage
//! --release --features rocksdb --test store this_program_writes`.

use std::path::{Path, PathBuf};

use crate::common::{commit, copy_with_fresh_trees, counter, delete, expiring, in_db, set, version};
use gyre_storage::tree::PrefixRange;
use gyre_storage::{
    Cell, FORMAT, KeyRef, PREFIX_END, Row, SLOTS, StorageError, Store, StoreOptions, UnixMillis, ValueView,
};

fn fixture_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/format-{FORMAT}"))
}

/// An encoded patch (a list of element writes) that adds the member `a` to a set. The text `sixteen bytes at`
/// serves as an arbitrary 16-byte element ID.
const ADD_MEMBER_PATCH: &[u8] = b"\x02sixteen bytes at\x03\x01a";

/// The rows that the fixture holds in SST files. Do not edit their keys or values: they are stored in the
/// fixture's files, which are checked in.
fn rows_in_files() -> Vec<Row<'static>> {
    vec![
        set(b"plain", 5, b"value"),
        set(b"", 6, b"empty key"),
        delete(b"deleted", 7),
        set(b"number", 8, b"40"),
        counter(b"number", 1, 9, version(8, 1), 3),
        in_db(9, set(b"plain", 10, b"elsewhere")),
        set(b"flushed", 11, b"older than the flush"),
        Row { cell: Cell::Patch, ..set(b"members", 15, ADD_MEMBER_PATCH) },
    ]
}

/// The rows that the fixture holds only in its write-ahead log.
fn rows_in_log() -> Vec<Row<'static>> {
    vec![
        counter(b"number", 2, 12, version(8, 1), -1),
        expiring(b"expiring", 13, b"soon", 99_000),
        in_db(3, set(b"flushed", 14, b"gone")),
    ]
}

fn options(dir: &Path) -> StoreOptions {
    StoreOptions { memtable_bytes: 64 << 10, ..StoreOptions::new(dir) }
}

fn write_fixture(dir: &Path) {
    let store = Store::open(&options(dir)).unwrap();
    commit(&store, &rows_in_files());
    store.refresh_tree(usize::MAX).unwrap();
    store.compact().unwrap();
    commit(&store, &rows_in_log());
    store.set_flush_versions(&[version(0, 0), version(0, 0), version(0, 0), version(20, 1)]).unwrap();
    store.meta_put("document", b"bytes").unwrap();
}

fn check_contents(dir: &Path) {
    let store = Store::open(&options(dir)).unwrap();
    let now = UnixMillis(50_000);
    let view = |db: u8, key: &[u8]| {
        let record = store.read(KeyRef::new(db, key)).unwrap();
        record.view(now).map(|view| match view {
            ValueView::Bytes(bytes) => String::from_utf8(bytes.to_vec()).unwrap(),
            ValueView::Integer(integer) => format!("integer {integer}"),
            ValueView::Elements(kind) => format!("{kind:?}"),
        })
    };
    for (db, key, expected) in [
        (0, &b"plain"[..], Some("value")),
        (0, b"", Some("empty key")),
        (0, b"deleted", None),
        (0, b"members", Some("Set")),
        (0, b"number", Some("integer 42")),
        (9, b"plain", Some("elsewhere")),
        (0, b"flushed", Some("older than the flush")),
        (3, b"flushed", None),
        (0, b"expiring", Some("soon")),
        (0, b"nothing", None),
    ] {
        assert_eq!(view(db, key).as_deref(), expected, "{db} {key:?}");
    }
    assert_eq!(store.read(KeyRef::new(0, b"deleted")).unwrap().base(), version(7, 1));
    assert_eq!(store.scan(None, 0, PREFIX_END, 100, 10_000, true).unwrap().entries.len(), 8);
    assert_eq!(store.due_entries(UnixMillis(99_000), 10).unwrap().len(), 1);
    assert_eq!(store.flush_version(3), version(20, 1));
    assert_eq!(store.meta_get("document").unwrap().as_deref(), Some(&b"bytes"[..]));
    assert!(store.clock_ceiling() >= version(15, 0).hlc);
}

fn copy_of_fixture() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(fixture_dir()).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), dir.path().join(entry.file_name())).unwrap();
    }
    dir
}

/// Checks that `expected_stale_slots` slots need a full rehash when the store is opened, and that the Merkle
/// digests then match those computed from scratch.
fn check_trees(dir: &Path, expected_stale_slots: u64) {
    let store = Store::open(&options(dir)).unwrap();
    assert_eq!(store.tree_stats().stale_slots, expected_stale_slots);
    let slots: Vec<PrefixRange> = (0..SLOTS).map(PrefixRange::of_slot).collect();
    assert_eq!(
        store.range_digests(&slots).unwrap(),
        copy_with_fresh_trees(&store).range_digests(&slots).unwrap()
    );
    assert_eq!(store.tree_stats().keys, 8);
}

#[test]
fn a_directory_in_the_current_format_is_readable() {
    let dir = copy_of_fixture();
    check_contents(dir.path());
    // Six slots had keys when `write_fixture` called `set_flush_versions` (as `FLUSHDB` does), so their
    // Merkle trees are stale (they need a full rehash). The first call of `check_trees` rehashes them, so the
    // second call finds no stale slots.
    check_trees(dir.path(), 6);
    check_trees(dir.path(), 0);
}

#[test]
fn this_program_writes_what_the_fixture_holds() {
    assert_eq!(FORMAT, 10, "a new format needs a fixture of its own");
    let dir = tempfile::tempdir().unwrap();
    let output_dir =
        std::env::var("GYRE_FIXTURE_OUT").map_or_else(|_| dir.path().to_path_buf(), PathBuf::from);
    write_fixture(&output_dir);
    if output_dir == dir.path() {
        check_contents(&output_dir);
    }
}

#[test]
fn a_directory_in_another_format_is_rejected_with_migration_instructions() {
    // Gyre 1.0 wrote format 3.
    for format_version in ["3", "11"] {
        let dir = tempfile::tempdir().unwrap();
        {
            let mut options = rocksdb::Options::default();
            options.create_if_missing(true);
            options.create_missing_column_families(true);
            let families = ["default", "expiry", "meta", "family_of_a_future_format"];
            let db = rocksdb::DB::open_cf(&options, dir.path(), families).unwrap();
            db.put_cf(&db.cf_handle("meta").unwrap(), "storage.format", format_version).unwrap();
        }
        let error = Store::open(&options(dir.path())).unwrap_err();
        assert_eq!(error, StorageError::UnknownFormat { found: format_version.into(), supported: 10 });
        let text = error.to_string();
        assert!(
            text.contains(&format!("format {format_version}, but this program supports format 10")),
            "{text}"
        );
        assert!(text.contains("gyre export") && text.contains("gyre import"), "{text}");
    }
}
