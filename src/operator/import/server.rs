//! Keys of a running server: `SCAN`, and for each key `DUMP` and `PTTL`. Any Redis allows that, also where replicas are not let in.
//!
//! Each key comes as it is when it is read. What is changed or deleted afterwards is not looked at again.

use std::collections::BTreeSet;
use std::time::Duration;

use gyre_rdb::restore;
use indicatif::ProgressBar;
use redis::{
    Client, Connection, ConnectionAddr, ConnectionInfo, ConnectionLike, FromRedisValue, IntoConnectionInfo,
    RedisError, Value,
};

use super::files::load_library;
use super::sink::{Content, Expiry, Sink};
use super::{ImportError, Tally, bar};
use crate::operator::status::Target;

/// A server that speaks no TLS waits for more of what it takes for a request.
const CONNECTED_WITHIN: Duration = Duration::from_secs(5);
/// How many names are asked for at a time.
const PAGE: usize = 1_000;
/// How many values are asked for at first, and how long the answers should be together.
const AHEAD: usize = 64;
const ANSWER_BYTES: usize = 4 << 20;
/// Longer strings go on as they came.
const STRING_BYTES_MAX: u64 = 1 << 30;

const TEMPLATE: &str = "{bar:30} {human_pos} of {human_len} keys  {per_sec}  {eta} left";

/// A key as a server has it.
pub(super) struct Key {
    pub(super) name: Vec<u8>,
    /// Milliseconds until it expires.
    pub(super) ttl_ms: Option<u64>,
    /// What `DUMP` answers.
    pub(super) payload: Vec<u8>,
}

/// Brings all keys over from the server at `url`; from all of its cluster, if it is in one.
pub(super) fn import(target: &Target, url: &str, keeps: bool) -> Result<Tally, ImportError> {
    let info = url.into_connection_info().map_err(|error| ImportError::server(url, &error))?;
    let name = info.addr().to_string();
    let failed = |error: RedisError| ImportError::server(&name, &error);
    let mut first = connect(info.clone()).map_err(failed)?;
    let mut tally = Tally::default();
    for library in libraries(&mut first) {
        load_library(target, &library, &mut tally)?;
    }
    let mut sink = Sink::open(target, keeps)?;
    let others = masters(&mut first, info.addr()).map_err(failed)?;
    if others.is_empty() {
        import_from(&mut first, &name, database(url), &mut sink)?;
    }
    for (host, port) in others {
        let name = format!("{host}:{port}");
        let address = match info.addr().clone() {
            ConnectionAddr::TcpTls { insecure, tls_params, .. } => {
                ConnectionAddr::TcpTls { host, port, insecure, tls_params }
            }
            _ => ConnectionAddr::Tcp(host, port),
        };
        let connection = connect(info.clone().set_addr(address));
        let mut connection = connection.map_err(|error| ImportError::server(&name, &error))?;
        import_from(&mut connection, &name, None, &mut sink)?;
    }
    tally.add(sink.finish()?);
    Ok(tally)
}

fn connect(info: ConnectionInfo) -> Result<Connection, RedisError> {
    Client::open(info)?.get_connection_with_timeout(CONNECTED_WITHIN)
}

/// The database that `url` names: `3` of `redis://host:6379/3`.
fn database(url: &str) -> Option<u64> {
    url.split_once("://")?.1.split_once('/')?.1.split('?').next()?.parse().ok()
}

fn import_from(
    connection: &mut Connection,
    name: &str,
    only: Option<u64>,
    sink: &mut Sink,
) -> Result<(), ImportError> {
    let (databases, keys) = databases(connection).map_err(|error| ImportError::server(name, &error))?;
    let bar = bar(keys, TEMPLATE);
    for db in only.map_or(databases, |only| vec![only]) {
        each_key(connection, name, db, &bar, |key| {
            let expiry = key.ttl_ms.map_or(Expiry::Never, |ms| Expiry::InMs(ms.max(1)));
            // A string is the first of all types.
            let string = key.payload.starts_with(&[0]).then(|| restore(&key.payload, STRING_BYTES_MAX));
            match string {
                Some(Ok(gyre_rdb::Value::String(string))) => {
                    sink.put(db, &key.name, expiry, Content::String(&string))
                }
                _ => sink.put(db, &key.name, expiry, Content::Dumped(&key.payload)),
            }
        })?;
    }
    bar.finish_and_clear();
    Ok(())
}

/// All databases, and about how many keys they have together. Gyre counts with a delay, so one without keys may have some.
pub fn databases(connection: &mut Connection) -> Result<(Vec<u64>, u64), RedisError> {
    let info: String = redis::cmd("INFO").arg("keyspace").query(connection)?;
    let keys = |line: &str| line.split_once(":keys=")?.1.split(',').next()?.parse::<u64>().ok();
    let keys = info.lines().filter_map(keys).sum();
    let mut databases = Vec::new();
    for db in 0.. {
        match redis::cmd("SELECT").arg(db).exec(connection) {
            Ok(()) => databases.push(db),
            Err(error) if db == 0 || error.is_io_error() => return Err(error),
            Err(_) => break,
        }
    }
    Ok((databases, keys))
}

/// The masters of the cluster that the server at `address` is in; none if it is in none.
fn masters(
    connection: &mut Connection,
    address: &ConnectionAddr,
) -> Result<BTreeSet<(String, u16)>, RedisError> {
    let info: String = redis::cmd("INFO").arg("cluster").query(connection)?;
    if !info.contains("cluster_enabled:1") {
        return Ok(BTreeSet::new());
    }
    let slots: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query(connection)?;
    // First and last slot, then the nodes: the master is the first.
    let master = |range: &Vec<Value>| {
        let node = range.get(2)?.as_sequence()?;
        let host = String::from_redis_value_ref(node.first()?).ok().filter(|host| !host.is_empty());
        let own = || match address {
            ConnectionAddr::Tcp(host, _) => host.clone(),
            _ => "127.0.0.1".into(),
        };
        Some((host.unwrap_or_else(own), u16::from_redis_value_ref(node.get(1)?).ok()?))
    };
    Ok(slots.iter().filter_map(master).collect())
}

/// The sources of its libraries of functions. Older servers have none.
pub(super) fn libraries(connection: &mut Connection) -> Vec<Vec<u8>> {
    let all = redis::cmd("FUNCTION").arg("LIST").arg("WITHCODE").query::<Vec<Value>>(connection);
    let code = |library: &Value| {
        let mut fields = library.as_map_iter()?;
        let (_, code) = fields
            .find(|(name, _)| String::from_redis_value_ref(name).is_ok_and(|name| name == "library_code"))?;
        Vec::from_redis_value_ref(code).ok()
    };
    all.unwrap_or_default().iter().filter_map(code).collect()
}

/// Calls `take` with each key of database `db`, and shows on `bar` how many there were. `name` is the server's, for errors.
pub(super) fn each_key(
    connection: &mut Connection,
    name: &str,
    db: u64,
    bar: &ProgressBar,
    mut take: impl FnMut(Key) -> Result<(), ImportError>,
) -> Result<(), ImportError> {
    let failed = |error: RedisError| ImportError::server(name, &error);
    redis::cmd("SELECT").arg(db).exec(connection).map_err(failed)?;
    let (mut next, mut names): (u64, Vec<Vec<u8>>) =
        redis::cmd("SCAN").arg(0).arg("COUNT").arg(PAGE).query(connection).map_err(failed)?;
    let mut ahead = AHEAD;
    while !names.is_empty() || next != 0 {
        let later = names.split_off(ahead.min(names.len()));
        let mut pipe = redis::pipe();
        for name in &names {
            pipe.cmd("DUMP").arg(name).cmd("PTTL").arg(name);
        }
        // With the last keys of a page the next page is asked for.
        let turns = later.is_empty() && next != 0;
        if turns {
            pipe.cmd("SCAN").arg(next).arg("COUNT").arg(PAGE);
        }
        let count = names.len() * 2 + usize::from(turns);
        let replies =
            connection.req_packed_commands(&pipe.get_packed_pipeline(), 0, count).map_err(failed)?;
        let mut replies = replies.into_iter().map(|reply| reply.extract_error().map_err(failed));
        let (mut bytes, keys) = (0, names.len());
        for name in names {
            let (payload, ttl) = (replies.next().transpose()?, replies.next().transpose()?);
            bar.inc(1);
            // Else it is gone meanwhile.
            if let (Some(Value::BulkString(payload)), Some(Value::Int(ttl @ -1..))) = (payload, ttl) {
                bytes += payload.len();
                take(Key { name, ttl_ms: u64::try_from(ttl).ok(), payload })?;
            }
        }
        names = later;
        if let Some(page) = replies.next() {
            (next, names) = redis::from_redis_value(page?).map_err(|error| failed(error.into()))?;
        }
        ahead = (keys * ANSWER_BYTES).checked_div(bytes).map_or(PAGE, |fits| fits.clamp(1, PAGE));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_may_name_a_database() {
        for (url, expected) in [
            ("redis://host", None),
            ("redis://host:6379/", None),
            ("redis://:secret@host:6379/3", Some(3)),
            ("redis://host/0?protocol=resp3", Some(0)),
            ("unix:///run/redis.sock", None),
        ] {
            assert_eq!(database(url), expected, "{url}");
        }
    }
}
