//! Parses the query parameters, preconditions and credentials of an HTTP request.

use std::borrow::Cow;
use std::net::IpAddr;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use gyre_cluster::level::Quorums;
use gyre_cluster::message::Levels;
use gyre_storage::{Hlc, UnixMillis, Version};
use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};
use percent_encoding::percent_decode;

use super::problem::Problem;
use crate::client::acl::DEFAULT;
use crate::client::commands::words::{is, level};

/// The maximum and the default number of keys in a page.
const PAGE_KEYS_MAX: usize = 10_000;
const PAGE_KEYS: usize = 1_000;

/// The parameters of a request, as far as they were given.
#[derive(Debug, PartialEq)]
pub struct Question {
    pub db: u8,
    /// How many there are.
    databases: usize,
    pub levels: Levels,
    /// In how many milliseconds the value expires.
    pub ttl_ms: Option<u64>,
    pub prefix: Vec<u8>,
    pub cursor: u64,
    pub keys_max: usize,
}

/// What must be the case for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Always,
    /// `If-None-Match: *`.
    Absent,
    /// `If-Match: *`.
    Present,
    /// `If-Match` with an entity tag.
    Unchanged(Version),
}

impl Question {
    /// Reads `query`, of a request that may have the parameters of `names`. What it does not say is as in `levels`.
    pub fn read(
        query: Option<&str>,
        names: &[&str],
        levels: Levels,
        databases: usize,
    ) -> Result<Question, Problem> {
        let (db, ttl_ms, prefix) = (0, None, Vec::new());
        let mut question = Question { db, databases, levels, ttl_ms, prefix, cursor: 0, keys_max: PAGE_KEYS };
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            // As forms have it.
            let value = value.replace('+', " ");
            let value = decoded(&value);
            let text = std::str::from_utf8(&value).unwrap_or_default();
            if !names.contains(&name) {
                return Err(Problem::bad(format!("unknown parameter {name}; expected one of: {}", names.join(", "))));
            }
            question
                .set(name, text, &value)
                .ok_or_else(|| Problem::bad(format!("{name} must be {}", expected(name))))?;
        }
        Ok(question)
    }

    fn set(&mut self, name: &str, text: &str, value: &[u8]) -> Option<()> {
        match name {
            "consistency" => {
                let level = level(value).ok()?;
                (self.levels.read, self.levels.write) = (level, level);
            }
            "mode" => {
                let modes = [Quorums::Sloppy, Quorums::Strict];
                self.levels.quorums = modes.into_iter().find(|mode| is(value, mode.name()))?;
            }
            "db" => self.db = text.parse().ok().filter(|db| usize::from(*db) < self.databases)?,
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

    /// When the value expires that is written at `now`.
    pub fn expiry(&self, now: UnixMillis) -> Result<Option<UnixMillis>, Problem> {
        let at = |ttl: u64| {
            let at = now.0.checked_add(ttl).filter(|&at| i64::try_from(at).is_ok());
            at.map(UnixMillis).ok_or_else(|| Problem::bad("the expiry time is out of range"))
        };
        self.ttl_ms.map(at).transpose()
    }
}

fn expected(name: &str) -> &'static str {
    match name {
        "consistency" => "one, quorum or all",
        "mode" => "sloppy or strict",
        "db" => "a database index below the `databases` setting",
        "ttl" => "a positive number of seconds",
        "px" => "a positive number of milliseconds",
        "cursor" => "the cursor from the previous page",
        "limit" => "a number from 1 to 10000",
        _ => "a valid value",
    }
}

/// Percent-encoded bytes, as they were.
pub fn decoded(text: &str) -> Cow<'_, [u8]> {
    percent_decode(text.as_bytes()).into()
}

/// The entity tag of `version`.
pub fn tag(version: Version) -> String {
    format!("\"{:016x}{:016x}\"", version.hlc.0, version.node)
}

fn version(tag: &str) -> Option<Version> {
    let digits = tag
        .trim()
        .strip_prefix('"')?
        .strip_suffix('"')
        .filter(|digits| digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
    let number = |digits| u64::from_str_radix(digits, 16).ok();
    Some(Version { hlc: Hlc(number(digits.get(..16)?)?), node: number(digits.get(16..)?)? })
}

/// Whether `If-None-Match` names `found`, what a reader has already; or anything, if it is `*`.
pub fn is_known(headers: &HeaderMap, found: Version) -> bool {
    let tags = headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok()).unwrap_or_default();
    tags.split(',')
        .map(str::trim)
        .any(|tag| tag == "*" || version(tag.trim_start_matches("W/")) == Some(found))
}

/// What `headers` demand of a write.
pub fn condition(headers: &HeaderMap) -> Result<Condition, Problem> {
    if headers.contains_key(header::IF_UNMODIFIED_SINCE) {
        return Err(Problem::bad("If-Unmodified-Since is too coarse to detect changes: use If-Match"));
    }
    let given = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default().trim());
    match (given(header::IF_MATCH), given(header::IF_NONE_MATCH)) {
        (None, None) => Ok(Condition::Always),
        (None, Some("*")) => Ok(Condition::Absent),
        (Some("*"), None) => Ok(Condition::Present),
        (Some(tag), None) => {
            let unknown = || Problem::bad("If-Match must be * or one ETag returned by GET");
            version(tag).map(Condition::Unchanged).ok_or_else(unknown)
        }
        (None, Some(_)) => Err(Problem::bad("If-None-Match must be * in a write")),
        (Some(_), Some(_)) => Err(Problem::bad("If-Match and If-None-Match cannot be combined")),
    }
}

/// Whether `host`, with or without a port, names no domain but this machine.
pub fn is_address(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let name = name.map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// The user and password of `Basic`, or of `Bearer password`: without a name the user is `default`.
pub fn credentials(header: &HeaderValue) -> Option<(Vec<u8>, Vec<u8>)> {
    let header = header.as_bytes();
    let (scheme, given) = header.split_at(header.iter().position(|&byte| byte == b' ')?);
    let given = given.trim_ascii();
    if scheme.eq_ignore_ascii_case(b"bearer") {
        return Some((DEFAULT.to_vec(), given.to_vec()));
    }
    let pair = BASE64_STANDARD.decode(given).ok().filter(|_| scheme.eq_ignore_ascii_case(b"basic"))?;
    let (name, password) = pair.split_at(pair.iter().position(|&byte| byte == b':')?);
    let name = if name.is_empty() { DEFAULT } else { name };
    Some((name.to_vec(), password.get(1..)?.to_vec()))
}

#[cfg(test)]
mod tests {
    use gyre_cluster::level::Consistency;

    use super::*;

    const NAMES: [&str; 8] = ["consistency", "mode", "db", "ttl", "px", "prefix", "cursor", "limit"];

    fn read(query: &str) -> Result<Question, Problem> {
        Question::read(Some(query), &NAMES, Levels::from((Consistency::One, Consistency::All)), 16)
    }

    #[test]
    fn parameters_are_read() {
        let asked =
            read("consistency=quorum&mode=strict&db=3&ttl=2&prefix=a%00%ff%2B+&cursor=7&limit=5").unwrap();
        let levels =
            Levels { read: Consistency::Quorum, write: Consistency::Quorum, quorums: Quorums::Strict };
        let prefix = b"a\0\xff+ ".to_vec();
        let expected =
            Question { db: 3, databases: 16, levels, ttl_ms: Some(2_000), prefix, cursor: 7, keys_max: 5 };
        assert_eq!(asked, expected);
        assert_eq!(read("px=12").unwrap().expiry(UnixMillis(5)).unwrap(), Some(UnixMillis(17)));
        assert_eq!(read("").unwrap().levels.write, Consistency::All);
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        for query in [
            "db=16",
            "db=x",
            "ttl=0",
            "ttl=-1",
            "px=",
            "limit=0",
            "limit=10001",
            "cursor=4294967296",
            "mode=x",
            "x=1",
        ] {
            assert_eq!(read(query).unwrap_err().status, 400, "{query}");
        }
        let late = read(&format!("px={}", u64::MAX)).unwrap();
        assert_eq!(late.expiry(UnixMillis(5)).unwrap_err().status, 400);
    }

    #[test]
    fn tags_come_back_as_versions() {
        let found = Version { hlc: Hlc(u64::MAX - 1), node: 7 };
        assert_eq!(version(&tag(found)), Some(found));
        for tag in
            ["", "\"\"", "x", "\"+0000000000000000000000000000000\"", "\"é00000000000000000000000000000\""]
        {
            assert_eq!(version(tag), None, "{tag}");
        }
        let headers = |name: HeaderName, value: &str| {
            HeaderMap::from_iter([(name, HeaderValue::from_str(value).unwrap())])
        };
        assert!(is_known(&headers(header::IF_NONE_MATCH, &format!("\"x\", W/{}", tag(found))), found));
        assert!(!is_known(&HeaderMap::new(), found));
        assert_eq!(condition(&headers(header::IF_MATCH, &tag(found))).unwrap(), Condition::Unchanged(found));
        assert_eq!(condition(&headers(header::IF_NONE_MATCH, "*")).unwrap(), Condition::Absent);
        assert_eq!(condition(&headers(header::IF_NONE_MATCH, &tag(found))).unwrap_err().status, 400);
    }

    #[test]
    fn the_password_comes_as_a_token_or_with_the_name_of_its_user() {
        let given = |header: &str| credentials(&HeaderValue::from_str(header).unwrap());
        let basic = |pair: &str| given(&format!("Basic {}", BASE64_STANDARD.encode(pair)));
        let known = |name: &str, password: &str| Some((name.into(), password.into()));
        assert_eq!(
            (given("Bearer a:b"), given("bearer a:b")),
            (known("default", "a:b"), known("default", "a:b"))
        );
        assert_eq!((basic("me:a:b"), basic(":a")), (known("me", "a:b"), known("default", "a")));
        for wrong in ["Basic a:b", "Digest a:b", "a:b", "", "Basic YTpi=", "Digest YTpi"] {
            assert_eq!(given(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn only_addresses_and_this_machine_are_no_domains() {
        for host in ["localhost:7379", "LOCALHOST", "127.0.0.1:80", "[::1]:7379", "10.0.0.1"] {
            assert!(is_address(host), "{host}");
        }
        for host in
            ["", "evil.example", "evil.example:7379", "127.0.0.1.evil.example", "localhost.evil.example:1"]
        {
            assert!(!is_address(host), "{host}");
        }
    }
}
