//! RocksDB options that select Gyre's custom memtable, which is implemented in
//! `storage/memtable/rows.cc`. It sorts rows into *buckets* by the first four bytes of their keys.

use rocksdb::Options;

/// The number of buckets is the memtable's size divided by this value, which gives about one bucket per small
/// row.
const MEMTABLE_BYTES_PER_BUCKET: usize = 256;

/// Returns `base` with the memtable of `storage/memtable/rows.cc`, with enough buckets for a memtable of size
/// `memtable_bytes`. The database must not allow concurrent memtable writes.
///
/// The memtable is designed for keys whose first four bytes are a big-endian integer of
/// `position_bits` uniformly distributed bits. Other keys, such as
/// those of the expiry index, end up in one skip list. That list is still cheaper than RocksDB's, because it
/// compares keys without virtual calls.
#[expect(
    clippy::expect_used,
    reason = "the memtable is statically linked, so its option string always parses"
)]
pub(super) fn bucketed_memtable_options(
    mut base: Options,
    memtable_bytes: usize,
    position_bits: u32,
) -> Options {
    // The memtable rounds the number of buckets up to a power of two.
    let bucket_count = memtable_bytes / MEMTABLE_BYTES_PER_BUCKET;
    base.get_options_from_string(format!(
        "memtable_factory={{id=GyreRows;buckets={bucket_count};position_bits={position_bits}}}"
    ))
    .expect("the GyreRows memtable is registered")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a panic in a test is a test failure")]

    use std::collections::BTreeMap;
    use std::fs;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;

    use proptest::prelude::*;
    use rocksdb::{DB, DBRawIterator, properties};
    use tempfile::TempDir;

    use super::*;

    /// A write buffer size that no test reaches, so that all entries stay in the memtable.
    const NEVER_FLUSH_BYTES: usize = 64 << 20;

    fn open(memtable_bytes: usize, position_bits: u32) -> (TempDir, DB) {
        let dir = tempfile::tempdir().unwrap();
        let mut options = bucketed_memtable_options(Options::default(), memtable_bytes, position_bits);
        options.create_if_missing(true);
        options.set_write_buffer_size(NEVER_FLUSH_BYTES);
        options.set_allow_concurrent_memtable_write(false);
        let db = DB::open(&options, dir.path()).unwrap();
        (dir, db)
    }

    fn current_entry(iterator: &DBRawIterator<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
        iterator.item().map(|(key, value)| (key.to_vec(), value.to_vec()))
    }

    /// Reads all entries twice, once by iterating forward and once by iterating backward. Returns both lists
    /// in ascending order.
    fn forward_and_backward(db: &DB) -> [Vec<(Vec<u8>, Vec<u8>)>; 2] {
        let mut iterator = db.raw_iterator();
        let mut forward = Vec::new();
        iterator.seek_to_first();
        while let Some(entry) = current_entry(&iterator) {
            forward.push(entry);
            iterator.next();
        }
        let mut backward = Vec::new();
        iterator.seek_to_last();
        while let Some(entry) = current_entry(&iterator) {
            backward.push(entry);
            iterator.prev();
        }
        backward.reverse();
        [forward, backward]
    }

    #[test]
    fn the_options_file_of_rocksdb_shows_that_the_custom_memtable_is_in_use() {
        let (dir, _db) = open(2 << 20, 18);
        let options = fs::read_dir(dir.path())
            .unwrap()
            .map(|file| file.unwrap().path())
            .find(|path| path.file_name().unwrap().to_string_lossy().starts_with("OPTIONS"))
            .unwrap();
        let options = fs::read_to_string(options).unwrap();
        let line = options.lines().find(|line| line.contains("memtable_factory={id=GyreRows;")).unwrap();
        assert!(line.contains("buckets=8192;") && line.contains("position_bits=18;"), "{line}");
    }

    /// Generates keys whose first four bytes, the ring position, are often equal or close and sometimes
    /// random, so that buckets hold zero, one or many entries.
    fn any_key() -> impl Strategy<Value = Vec<u8>> {
        let position = prop_oneof![
            6 => Just(0x4000_0000_u32),
            2 => 0x4000_0000_u32..0x4000_0010,
            1 => Just(0),
            2 => 0..1_u32 << 19,
            1 => Just(u32::MAX),
            3 => any::<u32>(),
        ];
        let positioned_key = (position, prop::collection::vec(0..4_u8, 0..4));
        prop_oneof![
            9 => positioned_key.prop_map(|(position, suffix)| [&position.to_be_bytes(), suffix.as_slice()].concat()),
            1 => prop::collection::vec(any::<u8>(), 0..4),
            // Key lengths around the point at which the length prefix of a memtable entry, a varint, needs a
            // second byte.
            1 => (0..4_u8, 114..118_usize).prop_map(|(byte, count)| [vec![0x40, 0, 0, 0], vec![byte; count]].concat()),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn the_memtable_behaves_like_an_ordered_map(
            memtable_bytes in prop_oneof![Just(0), Just(16 << 10), Just(2_usize << 20)],
            position_bits in prop_oneof![Just(32_u32), Just(18), Just(4)],
            writes in prop::collection::vec((any_key(), prop::option::weighted(0.9, any::<u16>())), 0..300),
            probes in prop::collection::vec(any_key(), 20),
        ) {
            let (_dir, db) = open(memtable_bytes, position_bits);
            let mut model = BTreeMap::new();
            for (key, value) in &writes {
                if let Some(value) = value {
                    db.put(key, value.to_be_bytes()).unwrap();
                    model.insert(key.clone(), value.to_be_bytes().to_vec());
                } else {
                    db.delete(key).unwrap();
                    model.remove(key);
                }
            }
            let expected_entries: Vec<_> = model.clone().into_iter().collect();
            prop_assert_eq!(forward_and_backward(&db), [expected_entries.clone(), expected_entries]);
            let to_owned_entry = |(key, value): (&Vec<u8>, &Vec<u8>)| (key.clone(), value.clone());
            let mut iterator = db.raw_iterator();
            for probe in writes.iter().map(|(key, _)| key).chain(&probes) {
                prop_assert_eq!(db.get(probe).unwrap(), model.get(probe).cloned());
                iterator.seek(probe);
                prop_assert_eq!(current_entry(&iterator), model.range(probe.clone()..).next().map(to_owned_entry));
                iterator.seek_for_prev(probe);
                prop_assert_eq!(current_entry(&iterator), model.range(..=probe.clone()).next_back().map(to_owned_entry));
            }
            prop_assert_eq!(db.property_int_value(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE).unwrap(), Some(writes.len() as u64));
        }
    }

    const WRITERS: u32 = 4;
    const KEYS_PER_WRITER: u32 = 50_000;

    /// The key that the thread `writer` writes in iteration `number` of its loop. Half of the keys share one
    /// bucket, so that the memtable converts that bucket to a skip list while it is being read. The other
    /// keys are spread over all buckets.
    fn key_of(writer: u32, number: u32) -> Vec<u8> {
        let mixed = (number * WRITERS + writer).wrapping_mul(0x9e37_79b1);
        let position = if number.is_multiple_of(2) { 7 } else { mixed };
        [position.to_be_bytes(), mixed.to_be_bytes()].concat()
    }

    #[test]
    fn a_reader_sees_consistent_snapshots_during_concurrent_writes() {
        let (_dir, db) = open(1 << 20, 32);
        let completed_writes: [AtomicU32; WRITERS as usize] = Default::default();
        thread::scope(|scope| {
            for (writer, completed_writes) in (0_u32..).zip(&completed_writes) {
                let db = &db;
                scope.spawn(move || {
                    for number in 0..KEYS_PER_WRITER {
                        db.put(key_of(writer, number), []).unwrap();
                        completed_writes.store(number + 1, Ordering::Release);
                    }
                });
            }
            let counts = || -> Vec<u32> {
                completed_writes.iter().map(|count| count.load(Ordering::Acquire)).collect()
            };
            loop {
                let counts_before = counts();
                let [forward, backward] = forward_and_backward(&db);
                assert!(forward.is_sorted_by(|a, b| a.0 < b.0));
                assert!(
                    forward.len() >= counts_before.iter().sum::<u32>() as usize,
                    "read {} keys, but the writers had completed {counts_before:?} writes",
                    forward.len()
                );
                assert_eq!(forward, backward, "both directions of one iterator must see the same snapshot");
                for (writer, count) in (0..).zip(&counts_before).filter(|(_, count)| **count > 0) {
                    let last_key = key_of(writer, count - 1);
                    assert!(db.get(&last_key).unwrap().is_some());
                    assert!(forward.binary_search_by(|(key, _)| key.cmp(&last_key)).is_ok());
                }
                if counts_before.iter().all(|count| *count == KEYS_PER_WRITER) {
                    break;
                }
            }
        });
        let mut expected_keys: Vec<_> = (0..WRITERS)
            .flat_map(|writer| (0..KEYS_PER_WRITER).map(move |number| key_of(writer, number)))
            .collect();
        expected_keys.sort();
        expected_keys.dedup();
        let found_keys: Vec<_> = forward_and_backward(&db)[0].iter().map(|(key, _)| key.clone()).collect();
        assert!(found_keys == expected_keys, "found {} of {} keys", found_keys.len(), expected_keys.len());
    }
}
