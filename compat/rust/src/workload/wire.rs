//! Test cases about connections: connecting, pipelines, error replies, reconnecting, selecting a database,
//! and reading a written value through every node.

use std::time::{Duration, Instant};

use crate::adapter::{Adapter, Reply, ReplyResult, SetOptions};
use crate::job::Job;

use super::{CaseResult, call, ensure, expect_eq, expect_error, expect_range};

/// A SET without any options.
const NO_OPTIONS: SetOptions = SetOptions { expiry: None, condition: None, return_previous: false };

/// A new connection can run PING, ECHO, INFO and CLIENT SETNAME, and can write keys in many slots.
pub(super) async fn connect<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    expect_eq(client.call_entry_node(&["PING"]).await, "PONG", "PING")?;
    expect_eq(client.call_entry_node(&["ECHO", "a\r\nb ✓"]).await, "a\r\nb ✓", "ECHO")?;
    let Reply::Text(info) = client.call_entry_node(&["INFO"]).await? else {
        return Err("INFO is not text".to_owned());
    };
    let info = String::from_utf8_lossy(&info).into_owned();
    ensure(info.contains("redis_version:8."), "no redis_version:8 in INFO")?;
    ensure(info.contains("role:master"), "no role:master in INFO")?;
    expect_eq(client.call_entry_node(&["CLIENT", "SETNAME", "compat"]).await, "OK", "CLIENT SETNAME")?;
    expect_eq(client.call_entry_node(&["CLIENT", "GETNAME"]).await, "compat", "CLIENT GETNAME")?;
    for i in 0..20 {
        // The keys are in different slots, so that a cluster client has to connect to every node.
        let key = job.untagged_key("connect", i);
        expect_eq(client.set(key.as_bytes(), b"v", NO_OPTIONS).await, "OK", "SET")?;
        expect_eq(client.del(&[key]).await, 1, "DEL")?;
    }
    Ok(())
}

/// A long pipeline gets its replies in order. A command that fails does not affect the other commands in its
/// pipeline.
pub(super) async fn pipeline<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let key_name = |i: usize| {
        if A::PIPELINE_NEEDS_ONE_SLOT { job.key("pipeline", i) } else { job.untagged_key("pipeline", i) }
    };
    let args = |args: &[&str]| args.iter().map(|&arg| arg.to_owned()).collect::<Vec<_>>();
    let key_count = job.item_count / 2;
    let set_get_commands = (0..key_count)
        .flat_map(|i| [args(&["SET", &key_name(i), &i.to_string()]), args(&["GET", &key_name(i)])]);
    let replies = client.pipeline(set_get_commands.collect()).await?;
    ensure(replies.len() == 2 * key_count, format!("wrong number of replies: {}", replies.len()))?;
    for (i, reply) in replies.into_iter().enumerate() {
        let expected = if i % 2 == 0 { "OK".to_owned() } else { (i / 2).to_string() };
        expect_eq(reply, expected.as_str(), "a reply in the pipeline")?;
    }
    let key = job.key("pipeline", "mixed");
    let commands: [&[&str]; 4] = [&["SET", &key, "text"], &["INCR", &key], &["GET", &key], &["DEL", &key]];
    let replies = client.pipeline(commands.iter().map(|command| args(command)).collect()).await;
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
        expect_eq(client.exists(&[key]).await, 0, "EXISTS: DEL must run despite the failed INCR")?;
    }
    for reply in client.pipeline((0..key_count).map(|i| args(&["DEL", &key_name(i)])).collect()).await? {
        expect_eq(reply, 1, "DEL")?;
    }
    Ok(())
}

/// Error messages match Redis's, and the connection remains usable after each error.
pub(super) async fn errors<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let (key, missing_key) = (job.key("errors", ""), job.key("errors", "none"));
    expect_eq(client.set(key.as_bytes(), b"text", NO_OPTIONS).await, "OK", "SET")?;
    expect_error(client.incr(&key).await, "value is not an integer or out of range")?;
    expect_error(call!(client, "INCRBYFLOAT", key, "1"), "value is not a valid float")?;
    expect_error(call!(client, "SET", key, "v", "BOGUS"), "syntax error")?;
    expect_error(call!(client, "SET", key, "v", "EX", "0"), "invalid expire time in 'set' command")?;
    expect_error(call!(client, "GET", key, "more"), "wrong number of arguments for 'get' command")?;
    expect_error(call!(client, "SETRANGE", key, "-1", "v"), "offset is out of range")?;
    expect_error(call!(client, "RENAME", missing_key, key), "no such key")?;
    expect_eq(client.get(key.as_bytes()).await, "text", "GET")?;
    expect_eq(client.del(&[key]).await, 1, "DEL")
}

/// An unknown command gets an error reply, and the connection stays open.
pub(super) async fn unknown_commands<A: Adapter>(client: &mut A) -> CaseResult {
    let id_before = client.call_entry_node(&["CLIENT", "ID"]).await?;
    expect_error(client.call_entry_node(&["FOO.BAR", "x"]).await, "unknown command")?;
    expect_error(client.call_entry_node(&["CLIENT", "NOSUCH"]).await, "unknown subcommand")?;
    expect_eq(client.call_entry_node(&["CLIENT", "ID"]).await, id_before, "CLIENT ID after unknown commands")
}

/// After CLIENT KILL has closed the client's own connection, the client reconnects and can run commands
/// again.
pub(super) async fn reconnect<A: Adapter>(client: &mut A, job: &Job) -> CaseResult {
    let Reply::Int(id_before) = client.call_entry_node(&["CLIENT", "ID"]).await? else {
        return Err("the reply to CLIENT ID is not an integer".to_owned());
    };
    let kill_reply =
        client.call_entry_node(&["CLIENT", "KILL", "ID", &id_before.to_string(), "SKIPME", "no"]).await;
    expect_eq(kill_reply, 1, "CLIENT KILL")?;
    let deadline = Instant::now() + Duration::from_secs(5);
    let id_after = loop {
        match client.call_entry_node(&["CLIENT", "ID"]).await {
            Ok(id_after) => break id_after,
            Err(error) => {
                ensure(Instant::now() < deadline, format!("the client did not reconnect: {error}"))?
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    ensure(id_after != Reply::Int(id_before), "the client ID has not changed")?;
    let key = job.key("reconnect", "");
    expect_eq(client.set(key.as_bytes(), b"v", NO_OPTIONS).await, "OK", "SET")?;
    expect_eq(client.get(key.as_bytes()).await, "v", "GET")?;
    expect_eq(client.del(&[key]).await, 1, "DEL")
}

/// Each database has its own keys, and FLUSHDB empties only one database. FLUSHDB is tested only if
/// `job.may_flush` is set.
pub(super) async fn databases<A: Adapter>(db0: &mut A, job: &Job) -> CaseResult {
    let key = job.key("databases", "");
    let mut db9 = A::open(job, &job.entry, 9).await?;
    expect_eq(db0.set(key.as_bytes(), b"0", NO_OPTIONS).await, "OK", "SET in database 0")?;
    expect_eq(db9.get(key.as_bytes()).await, Reply::Nil, "GET in database 9")?;
    expect_eq(db9.set(key.as_bytes(), b"9", NO_OPTIONS).await, "OK", "SET in database 9")?;
    expect_eq(db0.get(key.as_bytes()).await, "0", "GET in database 0")?;
    expect_range(db9.call_entry_node(&["DBSIZE"]).await, 1, i64::MAX, "DBSIZE of database 9")?;
    if job.may_flush {
        expect_eq(db9.call_entry_node(&["FLUSHDB"]).await, "OK", "FLUSHDB")?;
        expect_eq(db9.call_entry_node(&["DBSIZE"]).await, 0, "DBSIZE after FLUSHDB")?;
    }
    expect_eq(db9.del(std::slice::from_ref(&key)).await, i64::from(!job.may_flush), "DEL in database 9")?;
    expect_eq(db0.del(&[key]).await, 1, "DEL in database 0")?;
    db9.close().await;
    Ok(())
}

/// A write or deletion that one node has acknowledged is visible through every node.
pub(super) async fn read_through_every_node<A: Adapter>(job: &Job) -> CaseResult {
    let mut clients = Vec::new();
    for address in &job.nodes {
        clients.push(A::open(job, address, 0).await?);
    }
    for writer_index in 0..clients.len() {
        let key = job.untagged_key("nodes", writer_index);
        let value = writer_index.to_string();
        expect_eq(
            clients[writer_index].set(key.as_bytes(), value.as_bytes(), NO_OPTIONS).await,
            "OK",
            "SET",
        )?;
        for reader in &mut clients {
            expect_eq(reader.get(key.as_bytes()).await, value.as_str(), "GET through another node")?;
        }
        let next_index = (writer_index + 1) % clients.len();
        expect_eq(clients[next_index].del(std::slice::from_ref(&key)).await, 1, "DEL through another node")?;
        for reader in &mut clients {
            expect_eq(reader.exists(std::slice::from_ref(&key)).await, 0, "EXISTS after DEL")?;
        }
    }
    for client in clients {
        client.close().await;
    }
    Ok(())
}
