//! Parses the query parameters, preconditions and credentials of an HTTP request.

use std::borrow::Cow;
use std::net::IpAddr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gyre_cluster::message::Levels;
use gyre_storage::{Hlc, UnixMillis, Version};
use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};
use percent_encoding::percent_decode;

use super::problem::Problem;
use crate::client::acl::DEFAULT_USER_NAME;
use crate::client::commands::args::parse_level;

/// The maximum and the default number of keys in a page.
const PAGE_KEYS_MAX: usize = 10_000;
const PAGE_KEYS_DEFAULT: usize = 1_000;

/// The query parameters of a request, with defaults for those that are missing.
#[derive(Debug, PartialEq)]
pub struct QueryParams {
    pub db: u8,
    /// The number of databases. `db` must be less than this number.
    database_count: usize,
    pub levels: Levels,
    /// The value's time to live, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Only keys that begin with this prefix are listed.
    pub prefix: Vec<u8>,
    pub cursor: u64,
    /// The `limit` parameter: the requested number of keys in a page.
    pub keys_max: usize,
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The request has no precondition, so the write is always executed.
    Unconditional,
    /// `If-None-Match: *`: the key must not exist.
    KeyAbsent,
    /// `If-Match: *`: the key must exist.
    KeyExists,
    /// `If-Match` with an entity tag (ETag): the key must still have this version.
    KeyHasVersion(Version),
}

impl QueryParams {
    /// Parses `query`, which may contain only the parameters in `allowed_names`. `levels` are the default
    /// consistency levels.
    pub fn parse(
        query: Option<&str>,
        allowed_names: &[&str],
        levels: Levels,
        database_count: usize,
    ) -> Result<QueryParams, Problem> {
        let (db, ttl_ms, prefix) = (0, None, Vec::new());
        let mut params = QueryParams {
            db,
            database_count,
            levels,
            ttl_ms,
            prefix,
            cursor: 0,
            keys_max: PAGE_KEYS_DEFAULT,
        };
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            // As in form encoding, `+` stands for a space.
            let value = value.replace('+', " ");
            let value = percent_decoded(&value);
            let text = std::str::from_utf8(&value).unwrap_or_default();
            if !allowed_names.contains(&name) {
                return Err(Problem::bad_request(format!(
                    "unknown parameter {name}; expected one of: {}",
                    allowed_names.join(", ")
                )));
            }
            params.set(name, text, &value).ok_or_else(|| {
                Problem::bad_request(format!("{name} must be {}", describe_valid_values(name)))
            })?;
        }
        Ok(params)
    }

    /// Sets the parameter `name` to `value`. `text` is the same value as a string. Returns `None` if the name
    /// or the value is invalid.
    fn set(&mut self, name: &str, text: &str, value: &[u8]) -> Option<()> {
        match name {
            "consistency" => {
                let level = parse_level(value).ok()?;
                (self.levels.read, self.levels.write) = (level, level);
            }
            "mode" => self.levels.quorum_mode = text.parse().ok()?,
            "db" => self.db = text.parse().ok().filter(|db| usize::from(*db) < self.database_count)?,
            "ttl" | "px" if self.ttl_ms.is_some() => return None,
            "ttl" => self.ttl_ms = Some(text.parse::<u64>().ok().filter(|&ttl| ttl > 0)?.checked_mul(1_000)?),
            "px" => self.ttl_ms = Some(text.parse().ok().filter(|&ttl| ttl > 0)?),
            "prefix" => self.prefix = value.to_vec(),
            "cursor" => self.cursor = text.parse().ok().filter(|cursor| *cursor < 1 << 32)?,
            "limit" => {
                self.keys_max = text.parse().ok().filter(|limit| (1..=PAGE_KEYS_MAX).contains(limit))?;
            }
            _ => return None,
        }
        Some(())
    }

    /// The expiry time of a value that is written at `now`.
    pub fn expiry(&self, now: UnixMillis) -> Result<Option<UnixMillis>, Problem> {
        let at = |ttl: u64| {
            let at = now.0.checked_add(ttl).filter(|&at| i64::try_from(at).is_ok());
            at.map(UnixMillis).ok_or_else(|| Problem::bad_request("the expiry time is out of range"))
        };
        self.ttl_ms.map(at).transpose()
    }
}

/// A description of the valid values of the parameter `name`, for error messages.
fn describe_valid_values(name: &str) -> &'static str {
    match name {
        "consistency" => "local_one, local_quorum, local_all, each_quorum, one, quorum or all",
        "mode" => "sloppy or strict",
        "db" => "a database index below the `databases` setting",
        "ttl" => "a positive number of seconds, and the only expiry",
        "px" => "a positive number of milliseconds, and the only expiry",
        "cursor" => "the cursor from the previous page",
        "limit" => "a number from 1 to 10000",
        _ => "a valid value",
    }
}

/// Decodes percent-encoded `text`.
pub fn percent_decoded(text: &str) -> Cow<'_, [u8]> {
    percent_decode(text.as_bytes()).into()
}

/// The entity tag (ETag) of a value with this `version`.
pub fn etag(version: Version) -> String {
    format!("\"{:016x}{:016x}\"", version.hlc.0, version.node)
}

fn parse_etag(etag: &str) -> Option<Version> {
    let digits = etag
        .trim()
        .strip_prefix('"')?
        .strip_suffix('"')
        .filter(|digits| digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
    let number = |digits| u64::from_str_radix(digits, 16).ok();
    Some(Version { hlc: Hlc(number(digits.get(..16)?)?), node: number(digits.get(16..)?)? })
}

/// Whether `If-None-Match` is `*` or lists the ETag of `current_version`, which means that the client's
/// cached value is up to date.
pub fn is_not_modified(headers: &HeaderMap, current_version: Version) -> bool {
    let etags = headers.get(header::IF_NONE_MATCH).and_then(|etags| etags.to_str().ok()).unwrap_or_default();
    etags
        .split(',')
        .map(str::trim)
        .any(|etag| etag == "*" || parse_etag(etag.trim_start_matches("W/")) == Some(current_version))
}

/// The precondition that `headers` specify for a write.
pub fn precondition(headers: &HeaderMap) -> Result<Precondition, Problem> {
    if headers.contains_key(header::IF_UNMODIFIED_SINCE) {
        return Err(Problem::bad_request(
            "If-Unmodified-Since is too coarse to detect changes: use If-Match",
        ));
    }
    let header_text =
        |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default().trim());
    match (header_text(header::IF_MATCH), header_text(header::IF_NONE_MATCH)) {
        (None, None) => Ok(Precondition::Unconditional),
        (None, Some("*")) => Ok(Precondition::KeyAbsent),
        (Some("*"), None) => Ok(Precondition::KeyExists),
        // A well-formed ETag from elsewhere, or a weak one, matches no version (RFC 9110, section 13.1.1).
        (Some(etags), None) if etags.split(',').all(is_foreign_etag) => {
            Ok(Precondition::KeyHasVersion(Version::ZERO))
        }
        (Some(etag), None) => {
            let invalid_etag_error =
                || Problem::bad_request("If-Match must be * or one ETag returned by GET");
            let mut own_etags = etag.split(',').filter(|etag| !is_foreign_etag(etag));
            own_etags
                .next()
                .filter(|_| own_etags.next().is_none())
                .and_then(parse_etag)
                .map(Precondition::KeyHasVersion)
                .ok_or_else(invalid_etag_error)
        }
        (None, Some(_)) => Err(Problem::bad_request("If-None-Match must be * in a write")),
        (Some(_), Some(_)) => Err(Problem::bad_request("If-Match and If-None-Match cannot be combined")),
    }
}

/// Whether `host`, with or without a port, is an IP address or `localhost`.
pub fn is_ip_or_localhost(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let name = name.map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// The user name and password in a `Basic` or `Bearer` authorization header. A bearer token is treated as the
/// password of the user `default`. An empty user name in a `Basic` header also means `default`.
pub fn credentials(header: &HeaderValue) -> Option<(Vec<u8>, Vec<u8>)> {
    let header = header.as_bytes();
    let (scheme, token) = header.split_at(header.iter().position(|&byte| byte == b' ')?);
    let token = token.trim_ascii();
    if scheme.eq_ignore_ascii_case(b"bearer") {
        return Some((DEFAULT_USER_NAME.to_vec(), token.to_vec()));
    }
    let pair = BASE64_STANDARD.decode(token).ok().filter(|_| scheme.eq_ignore_ascii_case(b"basic"))?;
    let (name, password) = pair.split_at(pair.iter().position(|&byte| byte == b':')?);
    let name = if name.is_empty() { DEFAULT_USER_NAME } else { name };
    Some((name.to_vec(), password.get(1..)?.to_vec()))
}

fn is_foreign_etag(etag: &str) -> bool {
    let opaque =
        etag.trim().trim_start_matches("W/").strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    opaque.is_some_and(|opaque| !opaque.contains(['"', ' '])) && parse_etag(etag).is_none()
}

#[cfg(test)]
mod tests {
    use gyre_cluster::level::{Consistency, QuorumMode};

    use super::*;

    const NAMES: [&str; 8] = ["consistency", "mode", "db", "ttl", "px", "prefix", "cursor", "limit"];

    fn parse(query: &str) -> Result<QueryParams, Problem> {
        QueryParams::parse(Some(query), &NAMES, Levels::from((Consistency::One, Consistency::All)), 16)
    }

    #[test]
    fn query_parameters_are_parsed() {
        let params =
            parse("consistency=quorum&mode=strict&db=3&ttl=2&prefix=a%00%ff%2B+&cursor=7&limit=5").unwrap();
        let levels =
            Levels { read: Consistency::Quorum, write: Consistency::Quorum, quorum_mode: QuorumMode::Strict };
        let prefix = b"a\0\xff+ ".to_vec();
        let expected = QueryParams {
            db: 3,
            database_count: 16,
            levels,
            ttl_ms: Some(2_000),
            prefix,
            cursor: 7,
            keys_max: 5,
        };
        assert_eq!(params, expected);
        assert_eq!(parse("px=12").unwrap().expiry(UnixMillis(5)).unwrap(), Some(UnixMillis(17)));
        assert_eq!(parse("").unwrap().levels.write, Consistency::All);
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        for query in [
            "db=16",
            "db=x",
            "ttl=0",
            "ttl=-1",
            "ttl=5&px=5",
            "px=",
            "limit=0",
            "limit=10001",
            "cursor=4294967296",
            "mode=x",
            "x=1",
        ] {
            assert_eq!(parse(query).unwrap_err().status, 400, "{query}");
        }
        let out_of_range = parse(&format!("px={}", u64::MAX)).unwrap();
        assert_eq!(out_of_range.expiry(UnixMillis(5)).unwrap_err().status, 400);
    }

    #[test]
    fn an_etag_identifies_its_version_in_conditional_requests() {
        let current_version = Version { hlc: Hlc(u64::MAX - 1), node: 7 };
        assert_eq!(parse_etag(&etag(current_version)), Some(current_version));
        for etag in
            ["", "\"\"", "x", "\"+0000000000000000000000000000000\"", "\"é00000000000000000000000000000\""]
        {
            assert_eq!(parse_etag(etag), None, "{etag}");
        }
        let headers = |name: HeaderName, value: &str| {
            HeaderMap::from_iter([(name, HeaderValue::from_str(value).unwrap())])
        };
        assert!(is_not_modified(
            &headers(header::IF_NONE_MATCH, &format!("\"x\", W/{}", etag(current_version))),
            current_version
        ));
        assert!(!is_not_modified(&HeaderMap::new(), current_version));
        assert_eq!(
            precondition(&headers(header::IF_MATCH, &etag(current_version))).unwrap(),
            Precondition::KeyHasVersion(current_version)
        );
        assert_eq!(precondition(&headers(header::IF_NONE_MATCH, "*")).unwrap(), Precondition::KeyAbsent);
        assert_eq!(
            precondition(&headers(header::IF_NONE_MATCH, &etag(current_version))).unwrap_err().status,
            400
        );
    }

    #[test]
    fn bearer_and_basic_credentials_are_parsed() {
        let parse_header = |header: &str| credentials(&HeaderValue::from_str(header).unwrap());
        let basic = |pair: &str| parse_header(&format!("Basic {}", BASE64_STANDARD.encode(pair)));
        let expected = |name: &str, password: &str| Some((name.into(), password.into()));
        assert_eq!(
            (parse_header("Bearer a:b"), parse_header("bearer a:b")),
            (expected("default", "a:b"), expected("default", "a:b"))
        );
        assert_eq!((basic("me:a:b"), basic(":a")), (expected("me", "a:b"), expected("default", "a")));
        for invalid_header in ["Basic a:b", "Digest a:b", "a:b", "", "Basic YTpi=", "Digest YTpi"] {
            assert_eq!(parse_header(invalid_header), None, "{invalid_header}");
        }
    }

    #[test]
    fn only_ip_addresses_and_localhost_pass_the_host_check() {
        for host in ["localhost:7379", "LOCALHOST", "127.0.0.1:80", "[::1]:7379", "10.0.0.1"] {
            assert!(is_ip_or_localhost(host), "{host}");
        }
        for host in
            ["", "evil.example", "evil.example:7379", "127.0.0.1.evil.example", "localhost.evil.example:1"]
        {
            assert!(!is_ip_or_localhost(host), "{host}");
        }
    }
}
