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
    let (mut state, key) = (Key::default(), KeyRef::new(0, KEY));
    for bytes in parts(input) {
        match Message::decode(bytes) {
            Ok(Message::Apply { row, .. } | Message::Cas { row, .. }) => {
                black_box(state.0.covers(&row));
                state.0.add(&row);
            }
            Ok(Message::Found { record, .. } | Message::MergeRows { record, .. }) => {
                black_box(record.rows_missing_in(&state.0, key).count());
                record.for_each_row(key, |row| drop(black_box(Record::from_row(row))));
                state.0 = state.0.merge(&record);
            }
            Ok(Message::Rmw { rmw, .. }) => drop(state.apply_rmw(&rmw)),
            _ => break,
        }
    }
    state.exercise_read_paths();
});
