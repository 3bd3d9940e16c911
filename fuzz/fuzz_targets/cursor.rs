//! Fuzzes the cursor and options of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`. A scan of a collection must return
//! either a cursor greater than the one that it was given, or 0, which ends the scan.
#![no_main]

use std::hint::black_box;
use std::sync::LazyLock;

use gyre_protocol::Reply;
use gyre_cluster::rmw::RmwReply;
use gyre_commands::options::{parse_cursor, parse_scan};
use gyre_commands::{glob};
use gyre_fuzz::{Key, split_args};
use libfuzzer_sys::fuzz_target;

/// Each scan command, paired with a key that holds the type of collection that the command scans. Each
/// collection is too large to be returned in one reply.
static SCAN_FIXTURES: LazyLock<[(&str, Key); 3]> = LazyLock::new(|| {
    let numbers: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    [("hset", "hscan"), ("sadd", "sscan"), ("zadd", "zscan")].map(|(add_command, scan_command)| {
        let mut key = Key::default();
        key.run_collection_command(add_command.as_bytes(), &split_args(numbers.join(" ").as_bytes()));
        (scan_command, key)
    })
});

fuzz_target!(|input: &[u8]| {
    let args = split_args(input);
    let cursor = parse_cursor(args[0]);
    if let Some(pattern) = parse_scan(args[1..].iter().copied()).ok().and_then(|options| options.pattern) {
        black_box(glob::is_literal(pattern));
        if let Ok(matcher) = glob::Matcher::new(pattern) {
            assert_eq!(matcher.matches(input), glob::matches(pattern, input));
        }
    }
    let (scan_command, key) = &SCAN_FIXTURES[input.len() % SCAN_FIXTURES.len()];
    if let Some(RmwReply::Replies(replies)) =
        key.clone().run_collection_command(scan_command.as_bytes(), &args)
        && let [Ok(Reply::Array(page))] = &replies[..]
    {
        let Reply::Bulk(next_cursor) = &page[0] else {
            panic!("a page must start with its cursor")
        };
        let next_cursor = parse_cursor(next_cursor).expect("a returned cursor must parse");
        assert!(cursor.is_ok_and(|cursor| next_cursor == 0 || next_cursor > cursor));
    }
});
