//! Test cases about values: the options of SET, string commands, binary and large values, and counters.

use crate::adapter::{Adapter, Condition, Expiry, Reply, SetOptions};
use crate::job::Job;

use super::{CaseResult, call, ensure, expect_eq, expect_error, expect_range, unix_seconds};

/// A SET without any options.
const PLAIN: SetOptions = SetOptions { expiry: None, condition: None, get: false };

fn with_expiry(expiry: Expiry) -> SetOptions {
    SetOptions { expiry: Some(expiry), ..PLAIN }
}

fn with_condition(condition: Condition) -> SetOptions {
    SetOptions { condition: Some(condition), ..PLAIN }
}

/// Every option of SET has its documented effect, alone and in combination with other options.
pub(super) async fn set<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let name = job.key("set", "k");
    let key = name.as_bytes();
    let at = unix_seconds() + 200;
    let unsigned = u64::try_from(at).map_err(|error| error.to_string())?;
    let get = SetOptions { get: true, ..PLAIN };
    expect_eq(c.set(key, b"1", PLAIN).await, "OK", "SET")?;
    expect_eq(c.get(key).await, "1", "GET")?;
    expect_eq(call!(c, "TTL", key), -1, "TTL")?;
    expect_eq(c.set(key, b"2", with_expiry(Expiry::Ex(100))).await, "OK", "SET EX")?;
    expect_range(call!(c, "TTL", key), 98, 100, "TTL after EX 100")?;
    expect_eq(c.set(key, b"3", with_expiry(Expiry::Px(100_000))).await, "OK", "SET PX")?;
    expect_range(call!(c, "PTTL", key), 98_000, 100_000, "PTTL after PX 100000")?;
    expect_eq(c.set(key, b"4", with_expiry(Expiry::ExAt(unsigned))).await, "OK", "SET EXAT")?;
    expect_eq(call!(c, "EXPIRETIME", key), at, "EXPIRETIME")?;
    expect_eq(c.set(key, b"5", with_expiry(Expiry::PxAt(unsigned * 1000 + 7))).await, "OK", "SET PXAT")?;
    expect_eq(call!(c, "PEXPIRETIME", key), at * 1000 + 7, "PEXPIRETIME")?;
    expect_eq(c.set(key, b"6", with_expiry(Expiry::Keep)).await, "OK", "SET KEEPTTL")?;
    expect_eq(call!(c, "PEXPIRETIME", key), at * 1000 + 7, "PEXPIRETIME after KEEPTTL")?;
    expect_eq(c.set(key, b"7", with_condition(Condition::Nx)).await, Reply::Nil, "SET NX, key exists")?;
    expect_eq(c.set(key, b"8", with_condition(Condition::Xx)).await, "OK", "SET XX, key exists")?;
    expect_eq(call!(c, "TTL", key), -1, "TTL after a plain SET")?;
    expect_eq(c.set(key, b"9", get).await, "8", "SET GET")?;
    expect_eq(
        c.set(key, b"10", SetOptions { get: true, ..with_condition(Condition::Nx) }).await,
        "9",
        "SET NX GET",
    )?;
    let all = SetOptions { expiry: Some(Expiry::Px(50_000)), condition: Some(Condition::Xx), get: true };
    expect_eq(c.set(key, b"11", all).await, "9", "SET PX XX GET")?;
    expect_range(call!(c, "PTTL", key), 48_000, 50_000, "PTTL after PX XX GET")?;
    expect_eq(c.del(std::slice::from_ref(&name)).await, 1, "DEL")?;
    expect_eq(c.set(key, b"12", with_condition(Condition::Xx)).await, Reply::Nil, "SET XX, key is missing")?;
    expect_eq(c.set(key, b"13", get).await, Reply::Nil, "SET GET, key is missing")?;
    expect_eq(c.del(std::slice::from_ref(&name)).await, 1, "DEL")?;
    let fresh = SetOptions { expiry: Some(Expiry::Ex(10)), ..with_condition(Condition::Nx) };
    expect_eq(c.set(key, b"14", fresh).await, "OK", "SET EX NX")?;
    expect_eq(c.get(key).await, "14", "GET")?;
    expect_eq(c.del(std::slice::from_ref(&name)).await, 1, "DEL")
}

/// Tests the string commands other than SET, and the generic commands TYPE, RENAME and COPY.
pub(super) async fn strings<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let (key, other) = (job.key("strings", "k"), job.key("strings", "other"));
    expect_eq(call!(c, "SETNX", key, "Hello"), 1, "SETNX")?;
    expect_eq(call!(c, "APPEND", key, " World"), 11, "APPEND")?;
    expect_eq(call!(c, "STRLEN", key), 11, "STRLEN")?;
    expect_eq(call!(c, "GETRANGE", key, "-5", "-1"), "World", "GETRANGE")?;
    expect_eq(call!(c, "SETRANGE", key, "6", "Redis"), 11, "SETRANGE")?;
    expect_eq(call!(c, "GETSET", key, "new"), "Hello Redis", "GETSET")?;
    expect_eq(call!(c, "GETEX", key, "EX", "100"), "new", "GETEX EX")?;
    expect_range(call!(c, "TTL", key), 98, 100, "TTL after GETEX EX")?;
    expect_eq(call!(c, "GETEX", key, "PERSIST"), "new", "GETEX PERSIST")?;
    expect_eq(call!(c, "TTL", key), -1, "TTL after GETEX PERSIST")?;
    expect_eq(call!(c, "SETEX", key, "100", "s"), "OK", "SETEX")?;
    expect_eq(call!(c, "PSETEX", key, "100000", "p"), "OK", "PSETEX")?;
    expect_eq(call!(c, "TYPE", key), "string", "TYPE")?;
    expect_eq(call!(c, "SETBIT", key, "7", "1"), 0, "SETBIT")?;
    expect_eq(call!(c, "GETBIT", key, "7"), 1, "GETBIT")?;
    expect_eq(call!(c, "BITCOUNT", key), 4, "BITCOUNT")?;
    expect_eq(call!(c, "RENAME", key, other), "OK", "RENAME")?;
    expect_range(call!(c, "TTL", other), 95, 100, "TTL after RENAME")?;
    expect_eq(call!(c, "COPY", other, key), 1, "COPY")?;
    expect_eq(call!(c, "RENAMENX", key, other), 0, "RENAMENX")?;
    expect_eq(call!(c, "GETDEL", key), "q", "GETDEL")?;
    expect_eq(call!(c, "GETDEL", key), Reply::Nil, "GETDEL of a missing key")?;
    expect_eq(c.del(&[other]).await, 1, "DEL")
}

/// Keys and values may contain every byte value.
pub(super) async fn binary<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let all_bytes: Vec<u8> = (0..=255).chain(*b"\r\n$5\r\n\0").collect();
    let key = [job.key("binary", "").into_bytes(), all_bytes.clone()].concat();
    expect_eq(c.set(&key, &all_bytes, PLAIN).await, "OK", "SET")?;
    expect_eq(c.get(&key).await, all_bytes.as_slice(), "GET")?;
    expect_eq(call!(c, "STRLEN", key), i64::try_from(all_bytes.len()).unwrap_or(-1), "STRLEN")?;
    expect_eq(call!(c, "DEL", key), 1, "DEL")
}

/// An empty string is distinct from a missing key, which reads as nil.
pub(super) async fn empty<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let key = job.key("empty", "");
    expect_eq(c.get(key.as_bytes()).await, Reply::Nil, "GET of a missing key")?;
    expect_eq(c.set(key.as_bytes(), b"", PLAIN).await, "OK", "SET")?;
    expect_eq(c.get(key.as_bytes()).await, "", "GET")?;
    expect_eq(c.exists(std::slice::from_ref(&key)).await, 1, "EXISTS")?;
    expect_eq(call!(c, "STRLEN", key), 0, "STRLEN")?;
    expect_eq(c.del(&[key]).await, 1, "DEL")
}

/// Keys and values may contain non-ASCII text.
pub(super) async fn unicode<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    for name in ["ключ", "鍵", "🔑 clé", "a\u{301}"] {
        let key = job.key("unicode", name);
        expect_eq(c.set(key.as_bytes(), name.as_bytes(), PLAIN).await, "OK", "SET")?;
        expect_eq(c.get(key.as_bytes()).await, name, "GET")?;
        expect_eq(c.del(&[key]).await, 1, "DEL")?;
    }
    Ok(())
}

/// A value of `size` bytes is read back unchanged.
pub(super) async fn big_value<A: Adapter>(c: &mut A, key: &str, size: usize) -> CaseResult {
    // The bytes repeat with a period of 65,537, which is not a multiple of any usual buffer size. The test
    // therefore notices if a chunk of the value ends up at the wrong offset.
    let period: Vec<u8> = (0..65_537_u32).map(|i| (i * 7 + (i >> 8) * 13).to_le_bytes()[0]).collect();
    let mut value = period.repeat(size / period.len() + 1);
    value.truncate(size);
    expect_eq(c.set(key.as_bytes(), &value, PLAIN).await, "OK", "SET")?;
    expect_eq(c.get(key.as_bytes()).await, value.as_slice(), "GET")?;
    expect_eq(call!(c, "STRLEN", key), i64::try_from(size).unwrap_or(-1), "STRLEN")?;
    expect_eq(c.del(&[key.to_owned()]).await, 1, "DEL")
}

/// Tests INCR and its variants, an overflow, and a pipeline of 500 INCR commands.
pub(super) async fn counters<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let key = job.key("counters", "");
    expect_eq(c.incr(&key).await, 1, "INCR")?;
    expect_eq(call!(c, "INCRBY", key, "41"), 42, "INCRBY")?;
    expect_eq(call!(c, "DECR", key), 41, "DECR")?;
    expect_eq(call!(c, "DECRBY", key, "100"), -59, "DECRBY")?;
    expect_eq(call!(c, "INCRBYFLOAT", key, "0.5"), "-58.5", "INCRBYFLOAT")?;
    expect_eq(c.set(key.as_bytes(), b"9223372036854775807", PLAIN).await, "OK", "SET")?;
    expect_error(c.incr(&key).await, "increment or decrement would overflow")?;
    expect_eq(c.del(std::slice::from_ref(&key)).await, 1, "DEL")?;
    let replies = c.pipeline(vec![vec!["INCR".to_owned(), key.clone()]; 500]).await?;
    for (expected, reply) in (1..).zip(replies.clone()) {
        expect_eq(reply, expected, "INCR in a pipeline")?;
    }
    ensure(replies.len() == 500, "expected 500 replies")?;
    expect_eq(c.del(&[key]).await, 1, "DEL")
}
