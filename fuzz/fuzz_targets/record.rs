//! Fuzzes the rows, records and read-modify-writes that peers send for one key. Each row or record is
//! compared with the key's current record and merged into it, and each read-modify-write is applied to that
//! record. At the end, the key is read.
#![no_main]

use std::hint::black_box;

use gyre_cluster::message::Message;
use gyre_fuzz::{KEY, Key, parts};
use gyre_storage::{KeyRef, Record};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let (mut key, key_ref) = (Key::default(), KeyRef::new(0, KEY));
    for bytes in parts(input) {
        match Message::decode(bytes) {
            Ok(Message::Apply { row, .. } | Message::Cas { row, .. }) => {
                black_box(key.0.covers(&row));
                key.0.add(&row);
            }
            Ok(Message::Found { record, .. } | Message::MergeRows { record, .. }) => {
                black_box(record.rows_missing_in(&key.0, key_ref).count());
                record.for_each_row(key_ref, |row| drop(black_box(Record::from_row(row))));
                key.0 = key.0.merge(&record);
            }
            Ok(Message::Rmw { rmw, .. }) => drop(key.apply_rmw(&rmw)),
            _ => break,
        }
    }
    key.exercise_read_paths();
});
