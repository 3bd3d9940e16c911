//! Test cases about keys: expiry, commands on several keys, and SCAN.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::adapter::{Adapter, Expiry, Reply, SetOptions};
use crate::job::Job;

use super::{CaseResult, call, ensure, expect_eq, expect_range, unix_seconds};

/// Keys expire on time, and EXPIRE and its variants respect the conditions NX, XX, GT and LT.
pub(super) async fn expiry<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let key = job.key("expiry", "");
    let options = SetOptions { expiry: Some(Expiry::Px(300)), ..SetOptions::default() };
    expect_eq(client.set(key.as_bytes(), b"v", options).await, "OK", "SET PX")?;
    let deadline = Instant::now() + Duration::from_secs(3);
    while client.get(key.as_bytes()).await? != Reply::Nil {
        ensure(Instant::now() < deadline, "the key has not expired")?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    expect_eq(call!(client, "TTL", key), -2, "TTL of an expired key")?;
    expect_eq(call!(client, "EXPIRE", key, "10"), 0, "EXPIRE of a missing key")?;
    expect_eq(client.set(key.as_bytes(), b"v", SetOptions::default()).await, "OK", "SET")?;
    expect_eq(call!(client, "EXPIRE", key, "100", "XX"), 0, "EXPIRE XX")?;
    expect_eq(call!(client, "EXPIRE", key, "100", "NX"), 1, "EXPIRE NX")?;
    expect_eq(call!(client, "EXPIRE", key, "50", "GT"), 0, "EXPIRE GT")?;
    expect_eq(call!(client, "PEXPIRE", key, "50000", "LT"), 1, "PEXPIRE LT")?;
    expect_range(call!(client, "PTTL", key), 48_000, 50_000, "PTTL after PEXPIRE LT")?;
    let expiry_seconds = unix_seconds() + 500;
    expect_eq(call!(client, "EXPIREAT", key, expiry_seconds.to_string()), 1, "EXPIREAT")?;
    expect_eq(call!(client, "EXPIRETIME", key), expiry_seconds, "EXPIRETIME")?;
    expect_eq(call!(client, "PEXPIREAT", key, (expiry_seconds * 1000 + 5).to_string()), 1, "PEXPIREAT")?;
    expect_eq(call!(client, "PEXPIRETIME", key), expiry_seconds * 1000 + 5, "PEXPIRETIME")?;
    expect_eq(call!(client, "PERSIST", key), 1, "PERSIST")?;
    expect_eq(call!(client, "TTL", key), -1, "TTL after PERSIST")?;
    expect_eq(call!(client, "EXPIRE", key, "-1"), 1, "EXPIRE with a negative TTL")?;
    expect_eq(client.exists(&[key]).await, 0, "EXISTS")
}

/// Builds a key name. For a cluster client, all keys of a case are in the same slot, so that one command may
/// use several of them. For a standalone (non-cluster) client, the keys are spread over many slots.
fn key_name<A: Adapter>(job: &Job, case: &str, suffix: impl std::fmt::Display) -> String {
    if A::IS_CLUSTER_CLIENT { job.key(case, suffix) } else { job.untagged_key(case, suffix) }
}

/// MSET and MGET write and read many keys at once, and MSETNX writes nothing if one of its keys exists.
pub(super) async fn mget_mset<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let keys: Vec<String> = (0..100).map(|i| key_name::<A>(job, "mget", i)).collect();
    let pairs: Vec<(String, String)> =
        keys.iter().enumerate().map(|(i, key)| (key.clone(), format!("v{i}"))).collect();
    expect_eq(client.mset(&pairs).await, "OK", "MSET")?;
    let values = pairs.iter().map(|(_, value)| Reply::text(value)).collect();
    expect_eq(client.mget(&keys).await, Reply::Array(values), "MGET")?;
    let keys_with_missing = [keys[0].clone(), key_name::<A>(job, "mget", "none"), keys[0].clone()];
    let expected = Reply::Array(vec![Reply::text("v0"), Reply::Nil, Reply::text("v0")]);
    expect_eq(client.mget(&keys_with_missing).await, expected, "MGET with a missing key")?;
    expect_eq(
        call!(client, "MSETNX", keys[0], "x", keys_with_missing[1], "x"),
        0,
        "MSETNX with an existing key",
    )?;
    expect_eq(client.exists(&[keys_with_missing[1].clone()]).await, 0, "EXISTS after a failed MSETNX")?;
    expect_eq(client.del(&keys).await, 100, "DEL")
}

/// DEL, UNLINK, EXISTS and TOUCH return the right number of keys, even if some keys are missing or repeated.
pub(super) async fn del_exists<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let [first, second, third, missing_key] =
        ["a", "b", "c", "none"].map(|suffix| key_name::<A>(job, "del", suffix));
    let pairs = [&first, &second, &third].map(|key| (key.clone(), "v".to_owned()));
    expect_eq(client.mset(&pairs).await, "OK", "MSET")?;
    expect_eq(
        client.exists(&[first.clone(), second.clone(), third.clone(), missing_key.clone()]).await,
        3,
        "EXISTS",
    )?;
    expect_eq(client.exists(&[first.clone(), first.clone()]).await, 2, "EXISTS of one key twice")?;
    expect_eq(call!(client, "TOUCH", first, second, missing_key), 2, "TOUCH")?;
    expect_eq(client.del(&[first.clone(), missing_key]).await, 1, "DEL with a missing key")?;
    expect_eq(client.del(&[second.clone(), second.clone()]).await, 1, "DEL of one key twice")?;
    expect_eq(call!(client, "UNLINK", third), 1, "UNLINK")?;
    expect_eq(client.exists(&[first, second, third]).await, 0, "EXISTS")
}

/// SCAN returns all of the keys that this case writes. A standalone client sees each key exactly once. A
/// cluster client may see duplicates, because it scans every node, and every Gyre node returns the keys of
/// the whole cluster.
pub(super) async fn scan<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let key_name =
        |i| if A::PIPELINE_NEEDS_ONE_SLOT { job.key("scan", i) } else { job.untagged_key("scan", i) };
    let expected: HashSet<String> = (0..job.item_count).map(key_name).collect();
    let command = |command_name: &str, key: &String| vec![command_name.to_owned(), key.clone()];
    let set_commands = expected.iter().map(|key| [command("SET", key), vec!["v".to_owned()]].concat());
    for reply in client.pipeline(set_commands.collect()).await? {
        expect_eq(reply, "OK", "SET")?;
    }
    let found_keys = client.scan(&format!("*{}:scan*", job.prefix)).await?;
    let distinct_keys: HashSet<String> = found_keys.iter().cloned().collect();
    ensure(distinct_keys == expected, format!("{} of {} keys found", distinct_keys.len(), expected.len()))?;
    ensure(
        A::IS_CLUSTER_CLIENT || found_keys.len() == expected.len(),
        format!("duplicates among the {} keys found", found_keys.len()),
    )?;
    for reply in client.pipeline(expected.iter().map(|key| command("UNLINK", key)).collect()).await? {
        expect_eq(reply, 1, "UNLINK")?;
    }
    Ok(())
}
