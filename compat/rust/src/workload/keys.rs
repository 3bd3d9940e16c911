//! Test cases about keys: expiry, commands on several keys, and SCAN.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::adapter::{Adapter, Expiry, Reply, SetOptions};
use crate::job::Job;

use super::{CaseResult, call, ensure, expect_eq, expect_range, unix_seconds};

/// Keys expire on time, and EXPIRE and its variants respect the conditions NX, XX, GT and LT.
pub(super) async fn expiry<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let key = job.key("expiry", "");
    let options = SetOptions { expiry: Some(Expiry::Px(300)), ..SetOptions::default() };
    expect_eq(c.set(key.as_bytes(), b"v", options).await, "OK", "SET PX")?;
    let deadline = Instant::now() + Duration::from_secs(3);
    while c.get(key.as_bytes()).await? != Reply::Nil {
        ensure(Instant::now() < deadline, "the key has not expired")?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    expect_eq(call!(c, "TTL", key), -2, "TTL of an expired key")?;
    expect_eq(call!(c, "EXPIRE", key, "10"), 0, "EXPIRE of a missing key")?;
    expect_eq(c.set(key.as_bytes(), b"v", SetOptions::default()).await, "OK", "SET")?;
    expect_eq(call!(c, "EXPIRE", key, "100", "XX"), 0, "EXPIRE XX")?;
    expect_eq(call!(c, "EXPIRE", key, "100", "NX"), 1, "EXPIRE NX")?;
    expect_eq(call!(c, "EXPIRE", key, "50", "GT"), 0, "EXPIRE GT")?;
    expect_eq(call!(c, "PEXPIRE", key, "50000", "LT"), 1, "PEXPIRE LT")?;
    expect_range(call!(c, "PTTL", key), 48_000, 50_000, "PTTL after PEXPIRE LT")?;
    let at = unix_seconds() + 500;
    expect_eq(call!(c, "EXPIREAT", key, at.to_string()), 1, "EXPIREAT")?;
    expect_eq(call!(c, "EXPIRETIME", key), at, "EXPIRETIME")?;
    expect_eq(call!(c, "PEXPIREAT", key, (at * 1000 + 5).to_string()), 1, "PEXPIREAT")?;
    expect_eq(call!(c, "PEXPIRETIME", key), at * 1000 + 5, "PEXPIRETIME")?;
    expect_eq(call!(c, "PERSIST", key), 1, "PERSIST")?;
    expect_eq(call!(c, "TTL", key), -1, "TTL after PERSIST")?;
    expect_eq(call!(c, "EXPIRE", key, "-1"), 1, "EXPIRE with a negative TTL")?;
    expect_eq(c.exists(&[key]).await, 0, "EXISTS")
}

/// Builds a key name. For a cluster client, all keys of a case are in the same slot, so that one command may
/// use several of them. For a standalone client, they are spread over many slots.
fn name<A: Adapter>(job: &Job, case: &str, name: impl std::fmt::Display) -> String {
    if A::CLUSTER { job.key(case, name) } else { job.spread(case, name) }
}

/// MSET and MGET write and read many keys at once, and MSETNX writes nothing if one of its keys exists.
pub(super) async fn mget<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let keys: Vec<String> = (0..100).map(|i| name::<A>(job, "mget", i)).collect();
    let pairs: Vec<(String, String)> =
        keys.iter().enumerate().map(|(i, key)| (key.clone(), format!("v{i}"))).collect();
    expect_eq(c.mset(&pairs).await, "OK", "MSET")?;
    let values = pairs.iter().map(|(_, value)| Reply::text(value)).collect();
    expect_eq(c.mget(&keys).await, Reply::List(values), "MGET")?;
    let mixed = [keys[0].clone(), name::<A>(job, "mget", "none"), keys[0].clone()];
    let expected = Reply::List(vec![Reply::text("v0"), Reply::Nil, Reply::text("v0")]);
    expect_eq(c.mget(&mixed).await, expected, "MGET with a missing key")?;
    expect_eq(call!(c, "MSETNX", keys[0], "x", mixed[1], "x"), 0, "MSETNX with an existing key")?;
    expect_eq(c.exists(&[mixed[1].clone()]).await, 0, "EXISTS after a failed MSETNX")?;
    expect_eq(c.del(&keys).await, 100, "DEL")
}

/// DEL, UNLINK, EXISTS and TOUCH return the right number of keys, even if some keys are missing or repeated.
pub(super) async fn del_exists<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let [first, second, third, none] = ["a", "b", "c", "none"].map(|each| name::<A>(job, "del", each));
    let pairs = [&first, &second, &third].map(|key| (key.clone(), "v".to_owned()));
    expect_eq(c.mset(&pairs).await, "OK", "MSET")?;
    expect_eq(c.exists(&[first.clone(), second.clone(), third.clone(), none.clone()]).await, 3, "EXISTS")?;
    expect_eq(c.exists(&[first.clone(), first.clone()]).await, 2, "EXISTS of one key twice")?;
    expect_eq(call!(c, "TOUCH", first, second, none), 2, "TOUCH")?;
    expect_eq(c.del(&[first.clone(), none]).await, 1, "DEL with a missing key")?;
    expect_eq(c.del(&[second.clone(), second.clone()]).await, 1, "DEL of one key twice")?;
    expect_eq(call!(c, "UNLINK", third), 1, "UNLINK")?;
    expect_eq(c.exists(&[first, second, third]).await, 0, "EXISTS")
}

/// SCAN returns all of the keys that this case writes. A standalone client sees each key exactly once. A
/// cluster client may see duplicates, because it scans every node, and every Gyre node returns the keys of
/// the whole cluster.
pub(super) async fn scan<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let name = |i| if A::PIPELINE_NEEDS_ONE_SLOT { job.key("scan", i) } else { job.spread("scan", i) };
    let expected: HashSet<String> = (0..job.many).map(name).collect();
    let command = |arg: &str, key: &String| vec![arg.to_owned(), key.clone()];
    let sets = expected.iter().map(|key| [command("SET", key), vec!["v".to_owned()]].concat());
    for reply in c.pipeline(sets.collect()).await? {
        expect_eq(reply, "OK", "SET")?;
    }
    let found = c.scan(&format!("*{}:scan*", job.prefix)).await?;
    let distinct: HashSet<String> = found.iter().cloned().collect();
    ensure(distinct == expected, format!("{} of {} keys found", distinct.len(), expected.len()))?;
    ensure(A::CLUSTER || found.len() == expected.len(), format!("duplicates in {} keys", found.len()))?;
    for reply in c.pipeline(expected.iter().map(|key| command("UNLINK", key)).collect()).await? {
        expect_eq(reply, 1, "UNLINK")?;
    }
    Ok(())
}
