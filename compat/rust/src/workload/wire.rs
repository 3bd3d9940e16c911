//! Test cases about connections: connecting, pipelines, error replies, reconnecting, selecting a database,
//! and reading a write through every node.

use std::time::{Duration, Instant};

use crate::adapter::{Adapter, Reply, ReplyResult, SetOptions};
use crate::job::Job;

use super::{CaseResult, call, ensure, expect_eq, expect_error, expect_range};

/// A SET without any options.
const PLAIN: SetOptions = SetOptions { expiry: None, condition: None, get: false };

/// A new connection can run PING, ECHO, INFO and CLIENT SETNAME, and can write keys in many slots.
pub(super) async fn connect<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    expect_eq(c.call_entry(&["PING"]).await, "PONG", "PING")?;
    expect_eq(c.call_entry(&["ECHO", "a\r\nb ✓"]).await, "a\r\nb ✓", "ECHO")?;
    let Reply::Text(info) = c.call_entry(&["INFO"]).await? else { return Err("INFO is not text".to_owned()) };
    let info = String::from_utf8_lossy(&info).into_owned();
    ensure(info.contains("redis_version:7."), "no redis_version:7 in INFO")?;
    ensure(info.contains("role:master"), "no role:master in INFO")?;
    expect_eq(c.call_entry(&["CLIENT", "SETNAME", "compat"]).await, "OK", "CLIENT SETNAME")?;
    expect_eq(c.call_entry(&["CLIENT", "GETNAME"]).await, "compat", "CLIENT GETNAME")?;
    for i in 0..20 {
        // The keys are in different slots, so that a cluster client has to connect to every node.
        let key = job.spread("connect", i);
        expect_eq(c.set(key.as_bytes(), b"v", PLAIN).await, "OK", "SET")?;
        expect_eq(c.del(&[key]).await, 1, "DEL")?;
    }
    Ok(())
}

/// A long pipeline gets its replies in order. A command that fails does not affect the other commands in its
/// pipeline.
pub(super) async fn pipeline<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let name = |i: usize| {
        if A::PIPELINE_NEEDS_ONE_SLOT { job.key("pipeline", i) } else { job.spread("pipeline", i) }
    };
    let args = |args: &[&str]| args.iter().map(|&arg| arg.to_owned()).collect::<Vec<_>>();
    let half = job.many / 2;
    let both = (0..half).flat_map(|i| [args(&["SET", &name(i), &i.to_string()]), args(&["GET", &name(i)])]);
    let replies = c.pipeline(both.collect()).await?;
    ensure(replies.len() == 2 * half, format!("wrong number of replies: {}", replies.len()))?;
    for (i, reply) in replies.into_iter().enumerate() {
        let expected = if i % 2 == 0 { "OK".to_owned() } else { (i / 2).to_string() };
        expect_eq(reply, expected.as_str(), "a reply in the pipeline")?;
    }
    let key = job.key("pipeline", "mixed");
    let commands: [&[&str]; 4] = [&["SET", &key, "text"], &["INCR", &key], &["GET", &key], &["DEL", &key]];
    let replies = c.pipeline(commands.iter().map(|each| args(each)).collect()).await;
    if A::PIPELINE_REPORTS_EACH_ERROR {
        let Ok([set, incr, get, del]) = <[ReplyResult; 4]>::try_from(replies?) else {
            return Err("expected four replies".to_owned());
        };
        expect_eq(set, "OK", "SET")?;
        expect_error(incr, "not an integer")?;
        expect_eq(get, "text", "GET after the failing command")?;
        expect_eq(del, 1, "DEL")?;
    } else {
        expect_error(replies.map(|_| Reply::Nil), "not an integer")?;
        expect_eq(c.exists(&[key]).await, 0, "EXISTS: DEL must run despite the failed INCR")?;
    }
    for reply in c.pipeline((0..half).map(|i| args(&["DEL", &name(i)])).collect()).await? {
        expect_eq(reply, 1, "DEL")?;
    }
    Ok(())
}

/// Error messages match Redis's, and the connection remains usable after each error.
pub(super) async fn errors<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let (key, none) = (job.key("errors", ""), job.key("errors", "none"));
    expect_eq(c.set(key.as_bytes(), b"text", PLAIN).await, "OK", "SET")?;
    expect_error(c.incr(&key).await, "value is not an integer or out of range")?;
    expect_error(call!(c, "INCRBYFLOAT", key, "1"), "value is not a valid float")?;
    expect_error(call!(c, "SET", key, "v", "BOGUS"), "syntax error")?;
    expect_error(call!(c, "SET", key, "v", "EX", "0"), "invalid expire time in 'set' command")?;
    expect_error(call!(c, "GET", key, "more"), "wrong number of arguments for 'get' command")?;
    expect_error(call!(c, "SETRANGE", key, "-1", "v"), "offset is out of range")?;
    expect_error(call!(c, "RENAME", none, key), "no such key")?;
    expect_eq(c.get(key.as_bytes()).await, "text", "GET")?;
    expect_eq(c.del(&[key]).await, 1, "DEL")
}

/// An unknown command gets an error reply, and the connection stays open.
pub(super) async fn unknown<A: Adapter>(c: &mut A) -> CaseResult {
    let before = c.call_entry(&["CLIENT", "ID"]).await?;
    expect_error(c.call_entry(&["FOO.BAR", "x"]).await, "unknown command")?;
    expect_error(c.call_entry(&["CLIENT", "NOSUCH"]).await, "unknown subcommand")?;
    expect_eq(c.call_entry(&["CLIENT", "ID"]).await, before, "CLIENT ID after unknown commands")
}

/// After CLIENT KILL has closed the client's own connection, the client reconnects and can run commands
/// again.
pub(super) async fn reconnect<A: Adapter>(c: &mut A, job: &Job) -> CaseResult {
    let Reply::Int(before) = c.call_entry(&["CLIENT", "ID"]).await? else {
        return Err("the reply to CLIENT ID is not an integer".to_owned());
    };
    let kill = c.call_entry(&["CLIENT", "KILL", "ID", &before.to_string(), "SKIPME", "no"]).await;
    expect_eq(kill, 1, "CLIENT KILL")?;
    let deadline = Instant::now() + Duration::from_secs(5);
    let after = loop {
        match c.call_entry(&["CLIENT", "ID"]).await {
            Ok(after) => break after,
            Err(error) => {
                ensure(Instant::now() < deadline, format!("the client did not reconnect: {error}"))?
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    ensure(after != Reply::Int(before), "the client ID has not changed")?;
    let key = job.key("reconnect", "");
    expect_eq(c.set(key.as_bytes(), b"v", PLAIN).await, "OK", "SET")?;
    expect_eq(c.get(key.as_bytes()).await, "v", "GET")?;
    expect_eq(c.del(&[key]).await, 1, "DEL")
}

/// Each database has its own keys, and FLUSHDB empties only one database. FLUSHDB is tested only if the job
/// allows flushing.
pub(super) async fn databases<A: Adapter>(db0: &mut A, job: &Job) -> CaseResult {
    let key = job.key("databases", "");
    let mut db9 = A::open(job, &job.entry, 9).await?;
    expect_eq(db0.set(key.as_bytes(), b"0", PLAIN).await, "OK", "SET in database 0")?;
    expect_eq(db9.get(key.as_bytes()).await, Reply::Nil, "GET in database 9")?;
    expect_eq(db9.set(key.as_bytes(), b"9", PLAIN).await, "OK", "SET in database 9")?;
    expect_eq(db0.get(key.as_bytes()).await, "0", "GET in database 0")?;
    expect_range(db9.call_entry(&["DBSIZE"]).await, 1, i64::MAX, "DBSIZE of database 9")?;
    if job.flush {
        expect_eq(db9.call_entry(&["FLUSHDB"]).await, "OK", "FLUSHDB")?;
        expect_eq(db9.call_entry(&["DBSIZE"]).await, 0, "DBSIZE after FLUSHDB")?;
    }
    expect_eq(db9.del(std::slice::from_ref(&key)).await, i64::from(!job.flush), "DEL in database 9")?;
    expect_eq(db0.del(&[key]).await, 1, "DEL in database 0")?;
    db9.close().await;
    Ok(())
}

/// A write or deletion that one node has acknowledged is visible through every node.
pub(super) async fn nodes<A: Adapter>(job: &Job) -> CaseResult {
    let mut clients = Vec::new();
    for address in &job.nodes {
        clients.push(A::open(job, address, 0).await?);
    }
    for writer in 0..clients.len() {
        let key = job.spread("nodes", writer);
        let value = writer.to_string();
        expect_eq(clients[writer].set(key.as_bytes(), value.as_bytes(), PLAIN).await, "OK", "SET")?;
        for reader in &mut clients {
            expect_eq(reader.get(key.as_bytes()).await, value.as_str(), "GET through another node")?;
        }
        let next = (writer + 1) % clients.len();
        expect_eq(clients[next].del(std::slice::from_ref(&key)).await, 1, "DEL through another node")?;
        for reader in &mut clients {
            expect_eq(reader.exists(std::slice::from_ref(&key)).await, 0, "EXISTS after DEL")?;
        }
    }
    for client in clients {
        client.close().await;
    }
    Ok(())
}
