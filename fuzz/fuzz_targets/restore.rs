//! Fuzzes the readers of RDB and append-only files, and the decoding of `RESTORE` payloads.
//!
//! The whole input is read first as an RDB file, and then as an append-only file. Next, the input is split
//! into parts at a separator. A valid checksum is appended to the first part, and the result is used as a
//! `RESTORE` payload. Each further part is run as a command on the restored key.
#![no_main]

use std::hint::black_box;

use crc::{CRC_64_REDIS, Crc};
use gyre_commands::{from_payload, replace_args};
use gyre_fuzz::{Key, NOW, parts, split_args};
use gyre_rdb::{AofReader, RdbReader};
use gyre_storage::SpillSpace;
use libfuzzer_sys::fuzz_target;

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
const VALUE_BYTES_MAX: u64 = 1 << 16;

fuzz_target!(|input: &[u8]| {
    if let Ok(rdb_reader) = RdbReader::<_>::open(input, VALUE_BYTES_MAX) {
        black_box(rdb_reader.count());
    }
    black_box(AofReader::new(input, VALUE_BYTES_MAX).take_while(Result::is_ok).count());
    let (mut key, mut parts) = (Key::default(), parts(input));
    let content = parts.next().unwrap_or_default();
    let payload = [content, &CHECKSUM.checksum(content).to_le_bytes()].concat();
    let (bytes, space) = (payload.len() as u64, &SpillSpace::default());
    if let Ok(Ok(collection)) = from_payload(|| &payload[..], bytes, VALUE_BYTES_MAX, NOW, space) {
        let args = replace_args(false, None, collection);
        key.run_collection_command(b"gyre.replace", &args.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    for args in parts.map(split_args) {
        let name = String::from_utf8_lossy(args[0]).to_ascii_lowercase();
        // Clients cannot call the internal `gyre.*` commands. Commands that return random elements, such as
        // `SRANDMEMBER`, can build a reply of 256 MiB, which would take all the fuzzer's time.
        if !name.starts_with("gyre.") && !name.contains("rand") {
            key.run_collection_command(args[0], &args[1..]);
        }
    }
    key.exercise_read_paths();
});
