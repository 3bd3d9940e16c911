//! Test cases about values: the options of SET, string commands, binary and large values, and counters.

use crate::adapter::{Adapter, Condition, Expiry, Reply, SetOptions};
use crate::job::Job;

use super::{CaseResult, call, ensure, expect_eq, expect_error, expect_range, unix_seconds};

/// A SET without any options.
const NO_OPTIONS: SetOptions = SetOptions { expiry: None, condition: None, return_previous: false };

fn with_expiry(expiry: Expiry) -> SetOptions {
    SetOptions { expiry: Some(expiry), ..NO_OPTIONS }
}

fn with_condition(condition: Condition) -> SetOptions {
    SetOptions { condition: Some(condition), ..NO_OPTIONS }
}

/// Every option of SET has its documented effect, alone and in combination with other options.
pub(super) async fn set<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let key_string = job.key("set", "k");
    let key = key_string.as_bytes();
    let expiry_seconds = unix_seconds() + 200;
    let expiry_seconds_u64 = u64::try_from(expiry_seconds).map_err(|error| error.to_string())?;
    let with_get = SetOptions { return_previous: true, ..NO_OPTIONS };
    expect_eq(client.set(key, b"1", NO_OPTIONS).await, "OK", "SET")?;
    expect_eq(client.get(key).await, "1", "GET")?;
    expect_eq(call!(client, "TTL", key), -1, "TTL")?;
    expect_eq(client.set(key, b"2", with_expiry(Expiry::Ex(100))).await, "OK", "SET EX")?;
    expect_range(call!(client, "TTL", key), 98, 100, "TTL after EX 100")?;
    expect_eq(client.set(key, b"3", with_expiry(Expiry::Px(100_000))).await, "OK", "SET PX")?;
    expect_range(call!(client, "PTTL", key), 98_000, 100_000, "PTTL after PX 100000")?;
    expect_eq(client.set(key, b"4", with_expiry(Expiry::ExAt(expiry_seconds_u64))).await, "OK", "SET EXAT")?;
    expect_eq(call!(client, "EXPIRETIME", key), expiry_seconds, "EXPIRETIME")?;
    expect_eq(
        client.set(key, b"5", with_expiry(Expiry::PxAt(expiry_seconds_u64 * 1000 + 7))).await,
        "OK",
        "SET PXAT",
    )?;
    expect_eq(call!(client, "PEXPIRETIME", key), expiry_seconds * 1000 + 7, "PEXPIRETIME")?;
    expect_eq(client.set(key, b"6", with_expiry(Expiry::KeepTtl)).await, "OK", "SET KEEPTTL")?;
    expect_eq(call!(client, "PEXPIRETIME", key), expiry_seconds * 1000 + 7, "PEXPIRETIME after KEEPTTL")?;
    expect_eq(client.set(key, b"7", with_condition(Condition::Nx)).await, Reply::Nil, "SET NX, key exists")?;
    expect_eq(client.set(key, b"8", with_condition(Condition::Xx)).await, "OK", "SET XX, key exists")?;
    expect_eq(call!(client, "TTL", key), -1, "TTL after a plain SET")?;
    expect_eq(client.set(key, b"9", with_get).await, "8", "SET GET")?;
    expect_eq(
        client.set(key, b"10", SetOptions { return_previous: true, ..with_condition(Condition::Nx) }).await,
        "9",
        "SET NX GET",
    )?;
    let px_xx_get = SetOptions {
        expiry: Some(Expiry::Px(50_000)),
        condition: Some(Condition::Xx),
        return_previous: true,
    };
    expect_eq(client.set(key, b"11", px_xx_get).await, "9", "SET PX XX GET")?;
    expect_range(call!(client, "PTTL", key), 48_000, 50_000, "PTTL after PX XX GET")?;
    expect_eq(client.del(std::slice::from_ref(&key_string)).await, 1, "DEL")?;
    expect_eq(
        client.set(key, b"12", with_condition(Condition::Xx)).await,
        Reply::Nil,
        "SET XX, key is missing",
    )?;
    expect_eq(client.set(key, b"13", with_get).await, Reply::Nil, "SET GET, key is missing")?;
    expect_eq(client.del(std::slice::from_ref(&key_string)).await, 1, "DEL")?;
    let ex_nx = SetOptions { expiry: Some(Expiry::Ex(10)), ..with_condition(Condition::Nx) };
    expect_eq(client.set(key, b"14", ex_nx).await, "OK", "SET EX NX")?;
    expect_eq(client.get(key).await, "14", "GET")?;
    expect_eq(client.del(std::slice::from_ref(&key_string)).await, 1, "DEL")
}

/// Tests the string commands other than SET, and the generic commands TYPE, RENAME and COPY.
pub(super) async fn strings<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let (key, other_key) = (job.key("strings", "k"), job.key("strings", "other"));
    expect_eq(call!(client, "SETNX", key, "Hello"), 1, "SETNX")?;
    expect_eq(call!(client, "APPEND", key, " World"), 11, "APPEND")?;
    expect_eq(call!(client, "STRLEN", key), 11, "STRLEN")?;
    expect_eq(call!(client, "GETRANGE", key, "-5", "-1"), "World", "GETRANGE")?;
    expect_eq(call!(client, "SETRANGE", key, "6", "Redis"), 11, "SETRANGE")?;
    expect_eq(call!(client, "GETSET", key, "new"), "Hello Redis", "GETSET")?;
    expect_eq(call!(client, "GETEX", key, "EX", "100"), "new", "GETEX EX")?;
    expect_range(call!(client, "TTL", key), 98, 100, "TTL after GETEX EX")?;
    expect_eq(call!(client, "GETEX", key, "PERSIST"), "new", "GETEX PERSIST")?;
    expect_eq(call!(client, "TTL", key), -1, "TTL after GETEX PERSIST")?;
    expect_eq(call!(client, "SETEX", key, "100", "s"), "OK", "SETEX")?;
    expect_eq(call!(client, "PSETEX", key, "100000", "p"), "OK", "PSETEX")?;
    expect_eq(call!(client, "TYPE", key), "string", "TYPE")?;
    expect_eq(call!(client, "SETBIT", key, "7", "1"), 0, "SETBIT")?;
    expect_eq(call!(client, "GETBIT", key, "7"), 1, "GETBIT")?;
    expect_eq(call!(client, "BITCOUNT", key), 4, "BITCOUNT")?;
    expect_eq(call!(client, "RENAME", key, other_key), "OK", "RENAME")?;
    expect_range(call!(client, "TTL", other_key), 95, 100, "TTL after RENAME")?;
    expect_eq(call!(client, "COPY", other_key, key), 1, "COPY")?;
    expect_eq(call!(client, "RENAMENX", key, other_key), 0, "RENAMENX")?;
    expect_eq(call!(client, "GETDEL", key), "q", "GETDEL")?;
    expect_eq(call!(client, "GETDEL", key), Reply::Nil, "GETDEL of a missing key")?;
    expect_eq(client.del(&[other_key]).await, 1, "DEL")
}

/// Keys and values may contain every byte value.
pub(super) async fn binary<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let all_bytes: Vec<u8> = (0..=255).chain(*b"\r\n$5\r\n\0").collect();
    let key = [job.key("binary", "").into_bytes(), all_bytes.clone()].concat();
    expect_eq(client.set(&key, &all_bytes, NO_OPTIONS).await, "OK", "SET")?;
    expect_eq(client.get(&key).await, all_bytes.as_slice(), "GET")?;
    expect_eq(call!(client, "STRLEN", key), i64::try_from(all_bytes.len()).unwrap_or(-1), "STRLEN")?;
    expect_eq(call!(client, "DEL", key), 1, "DEL")
}

/// An empty string is distinct from a missing key, which reads as nil.
pub(super) async fn empty<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let key = job.key("empty", "");
    expect_eq(client.get(key.as_bytes()).await, Reply::Nil, "GET of a missing key")?;
    expect_eq(client.set(key.as_bytes(), b"", NO_OPTIONS).await, "OK", "SET")?;
    expect_eq(client.get(key.as_bytes()).await, "", "GET")?;
    expect_eq(client.exists(std::slice::from_ref(&key)).await, 1, "EXISTS")?;
    expect_eq(call!(client, "STRLEN", key), 0, "STRLEN")?;
    expect_eq(client.del(&[key]).await, 1, "DEL")
}

/// Keys and values may contain non-ASCII text.
pub(super) async fn unicode<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    for text in ["ключ", "鍵", "🔑 clé", "a\u{301}"] {
        let key = job.key("unicode", text);
        expect_eq(client.set(key.as_bytes(), text.as_bytes(), NO_OPTIONS).await, "OK", "SET")?;
        expect_eq(client.get(key.as_bytes()).await, text, "GET")?;
        expect_eq(client.del(&[key]).await, 1, "DEL")?;
    }
    Ok(())
}

/// A value of `size` bytes is read back unchanged.
pub(super) async fn big_value<A: Adapter>(client: &mut A, key: &str, size: usize) -> CaseResult {
    // The bytes repeat with a period of 65,537, which is not a multiple of any usual buffer size. The test
    // therefore notices if a chunk of the value ends up at the wrong offset.
    let pattern: Vec<u8> = (0..65_537_u32).map(|i| (i * 7 + (i >> 8) * 13).to_le_bytes()[0]).collect();
    let mut value = pattern.repeat(size / pattern.len() + 1);
    value.truncate(size);
    expect_eq(client.set(key.as_bytes(), &value, NO_OPTIONS).await, "OK", "SET")?;
    expect_eq(client.get(key.as_bytes()).await, value.as_slice(), "GET")?;
    expect_eq(call!(client, "STRLEN", key), i64::try_from(size).unwrap_or(-1), "STRLEN")?;
    expect_eq(client.del(&[key.to_owned()]).await, 1, "DEL")
}

/// Tests INCR and its variants, an overflow, and a pipeline of 500 INCR commands.
pub(super) async fn counters<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let key = job.key("counters", "");
    expect_eq(client.incr(&key).await, 1, "INCR")?;
    expect_eq(call!(client, "INCRBY", key, "41"), 42, "INCRBY")?;
    expect_eq(call!(client, "DECR", key), 41, "DECR")?;
    expect_eq(call!(client, "DECRBY", key, "100"), -59, "DECRBY")?;
    expect_eq(call!(client, "INCRBYFLOAT", key, "0.5"), "-58.5", "INCRBYFLOAT")?;
    expect_eq(client.set(key.as_bytes(), b"9223372036854775807", NO_OPTIONS).await, "OK", "SET")?;
    expect_error(client.incr(&key).await, "increment or decrement would overflow")?;
    expect_eq(client.del(std::slice::from_ref(&key)).await, 1, "DEL")?;
    let replies = client.pipeline(vec![vec!["INCR".to_owned(), key.clone()]; 500]).await?;
    for (expected, reply) in (1..).zip(replies.clone()) {
        expect_eq(reply, expected, "INCR in a pipeline")?;
    }
    ensure(replies.len() == 500, "expected 500 replies")?;
    expect_eq(client.del(&[key]).await, 1, "DEL")
}
