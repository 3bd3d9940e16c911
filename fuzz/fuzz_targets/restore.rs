//! Fuzzes import files and `RESTORE` payloads with a valid checksum, then runs arbitrary commands on the
//! restored key.
#![no_main]

use std::hint::black_box;

use crc::{CRC_64_REDIS, Crc};
use gyre_collections::{replacement, restored};
use gyre_fuzz::{Key, NOW, parts, words};
use gyre_rdb::{Commands, File};
use libfuzzer_sys::fuzz_target;

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
const VALUE_BYTES_MAX: u64 = 1 << 16;

fuzz_target!(|input: &[u8]| {
    if let Ok(file) = File::open(input, VALUE_BYTES_MAX) {
        black_box(file.count());
    }
    black_box(Commands::new(input, VALUE_BYTES_MAX).take_while(Result::is_ok).count());
    let (mut key, mut parts) = (Key::default(), parts(input));
    let summed = parts.next().unwrap_or_default();
    let payload = [summed, &CHECKSUM.checksum(summed).to_le_bytes()].concat();
    if let Ok(Ok(stored)) = gyre_rdb::restore(&payload, VALUE_BYTES_MAX).map(|value| restored(value, NOW)) {
        let arguments = replacement(false, None, stored);
        key.run(b"gyre.replace", &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    for words in parts.map(words) {
        let name = String::from_utf8_lossy(words[0]).to_ascii_lowercase();
        // Clients cannot call the internal `gyre.*` commands. The random-element commands may reply with 256
        // MiB, which would take all the fuzzer's time.
        if !name.starts_with("gyre.") && !name.contains("rand") {
            key.run(words[0], &words[1..]);
        }
    }
    key.read();
});
