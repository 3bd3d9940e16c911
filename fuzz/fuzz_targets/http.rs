//! Fuzzes Gyre's parsing of HTTP request targets (path and query) and headers. Request targets and header
//! values that hyper, the HTTP library, would reject are skipped, because they never reach Gyre's code. The
//! first line of the input is the request target, and each further line is the value of one header.
#![no_main]

use std::hint::black_box;

use gyre_cluster::level::Consistency;
use gyre_fuzz::NOW;
use gyre_fuzz::client::http::problem::Problem;
use gyre_fuzz::client::http::request::{self, QueryParams};
use gyre_storage::Version;
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use hyper::{HeaderMap, Uri};
use libfuzzer_sys::fuzz_target;

const PARAM_NAMES: [&str; 8] = ["consistency", "mode", "db", "ttl", "px", "prefix", "cursor", "limit"];

fn check_request_target(target: &Uri) -> Result<(), Problem> {
    black_box(request::percent_decoded(target.path()));
    let params =
        QueryParams::parse(target.query(), &PARAM_NAMES, (Consistency::One, Consistency::All).into(), 16)?;
    assert!(
        params.db < 16 && params.cursor < 1 << 32 && (1..=10_000).contains(&params.keys_max),
        "{params:?}"
    );
    assert!(params.expiry(NOW)?.is_none_or(|expires_at| expires_at > NOW), "{params:?}");
    Ok(())
}

fuzz_target!(|input: &[u8]| {
    let mut lines = input.split(|byte| *byte == b'\n');
    let Ok(target) = Uri::try_from(lines.next().unwrap_or_default()) else { return };
    let header_lines =
        [HOST, AUTHORIZATION, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE].into_iter().zip(lines);
    let headers: HeaderMap =
        header_lines.filter_map(|(name, line)| Some((name, HeaderValue::from_bytes(line).ok()?))).collect();
    black_box(headers.get(HOST).and_then(|host| host.to_str().ok()).map(request::is_ip_or_localhost));
    black_box(headers.get(AUTHORIZATION).and_then(request::credentials));
    black_box(request::is_not_modified(&headers, Version::ZERO));
    for problem in
        [check_request_target(&target).err(), request::precondition(&headers).err()].into_iter().flatten()
    {
        assert_eq!(problem.into_response().status(), 400);
    }
});
