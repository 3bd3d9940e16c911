//! Fuzzes the cursor and options of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`. An element scan must advance or
//! end.
#![no_main]

use std::hint::black_box;
use std::sync::LazyLock;

use gyre_cluster::modify::ModifyReply;
use gyre_collections::{Answer, glob};
use gyre_fuzz::client::commands::options::{parse_cursor, parse_scan};
use gyre_fuzz::{Key, words};
use libfuzzer_sys::fuzz_target;

/// Pairs of a scan command and a key with more elements than fit in one reply.
static KEYS: LazyLock<[(&str, Key); 3]> = LazyLock::new(|| {
    let numbers: Vec<String> = (0..300).map(|number| number.to_string()).collect();
    [("hset", "hscan"), ("sadd", "sscan"), ("zadd", "zscan")].map(|(add, scan)| {
        let mut key = Key::default();
        key.run(add.as_bytes(), &words(numbers.join(" ").as_bytes()));
        (scan, key)
    })
});

fuzz_target!(|input: &[u8]| {
    let words = words(input);
    let cursor = parse_cursor(words[0]);
    if let Some(pattern) = parse_scan(words[1..].iter().copied()).ok().and_then(|options| options.pattern) {
        black_box((glob::is_literal(pattern), glob::matches(pattern, input)));
    }
    let (scan, key) = &KEYS[input.len() % KEYS.len()];
    if let Some(ModifyReply::Answers(answers)) = key.clone().run(scan.as_bytes(), &words)
        && let [Ok(Answer::Array(page))] = &answers[..]
    {
        let Answer::Bytes(next) = &page[0] else { panic!("a page begins with its cursor") };
        let next = parse_cursor(next).expect("a cursor that was given is taken");
        assert!(cursor.is_ok_and(|cursor| next == 0 || next > cursor));
    }
});
