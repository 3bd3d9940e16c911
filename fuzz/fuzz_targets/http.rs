//! Fuzzes the HTTP request targets and headers that hyper accepts. The first input line is the target, and
//! each further line is a header value.
#![no_main]

use std::hint::black_box;

use gyre_cluster::level::Consistency;
use gyre_fuzz::NOW;
use gyre_fuzz::client::http::problem::Problem;
use gyre_fuzz::client::http::question::{self, Question};
use gyre_storage::Version;
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use hyper::{HeaderMap, Uri};
use libfuzzer_sys::fuzz_target;

const NAMES: [&str; 8] = ["consistency", "mode", "db", "ttl", "px", "prefix", "cursor", "limit"];

fn ask(target: &Uri) -> Result<(), Problem> {
    black_box(question::decoded(target.path()));
    let asked = Question::read(target.query(), &NAMES, (Consistency::One, Consistency::All).into(), 16)?;
    assert!(asked.db < 16 && asked.cursor < 1 << 32 && (1..=10_000).contains(&asked.keys_max), "{asked:?}");
    assert!(asked.expiry(NOW)?.is_none_or(|at| at > NOW), "{asked:?}");
    Ok(())
}

fuzz_target!(|input: &[u8]| {
    let mut lines = input.split(|byte| *byte == b'\n');
    let Ok(target) = Uri::try_from(lines.next().unwrap_or_default()) else { return };
    let given = [HOST, AUTHORIZATION, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE].into_iter().zip(lines);
    let headers: HeaderMap =
        given.filter_map(|(name, line)| Some((name, HeaderValue::from_bytes(line).ok()?))).collect();
    black_box(headers.get(HOST).and_then(|host| host.to_str().ok()).map(question::is_address));
    black_box(headers.get(AUTHORIZATION).and_then(question::credentials));
    black_box(question::is_known(&headers, Version::ZERO));
    for problem in [ask(&target).err(), question::condition(&headers).err()].into_iter().flatten() {
        assert_eq!(problem.into_answer().status(), 400);
    }
});
