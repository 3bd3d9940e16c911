//! Imports from a running server: lists the keys with `SCAN`, and reads each key with `DUMP` and `PTTL`. This
//! works with any Redis, even one that does not allow replication.
//!
//! The result is not a point-in-time snapshot: each key is copied with the value that it has when it is read,
//! and later changes or deletes are not picked up.
//!
//! A write between `DUMP` and `PTTL` would pair a value with the expiry of another value. The expiry is
//! therefore read both before and after the `DUMP`, and if it has changed, the key is read again in a
//! transaction. Using a transaction for every key would be much slower if the source is a Gyre cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gyre_commands::error::ErrorCode;
use indicatif::ProgressBar;
use redis::{Connection, FromRedisValue, RedisError, RedisResult, Value};

use super::dump_connection::{DumpConnection, Reply};
use super::payload::Payload;
use super::sink::{ImportValue, Sink, connect, load_library};
use super::source::Shard;
use super::{ImportError, TransferSummary, users};
use crate::operator::status::{CliError, NodeClient, error_code, error_text, progress_bar};
use crate::worker::node::wall_us;

/// The `COUNT` of each `SCAN`.
const SCAN_COUNT: usize = 1_000;
/// The initial number of keys per pipeline. The size of each later pipeline is chosen so that its replies add
/// up to about `PIPELINE_REPLY_BYTES`.
const PIPELINE_KEYS_INITIAL: usize = 64;
const PIPELINE_REPLY_BYTES: u64 = 4 << 20;
/// The maximum size of a string that is decoded and written with `SET`. A longer string is passed to
/// `RESTORE` as a `DUMP` payload.
const STRING_BYTES_MAX: u64 = 1 << 30;

/// The template of the progress bar that is shown while keys are copied.
pub(super) const PROGRESS_TEMPLATE: &str = "{bar:30} {human_pos} of {human_len} keys  {per_sec}  {eta} left";

/// A key read from a server.
pub struct DumpedKey {
    pub name: Vec<u8>,
    /// When the key expires, as a Unix time in milliseconds.
    pub expiry_ms: Option<u64>,
    /// The reply to `DUMP`.
    pub payload: Payload,
}

impl DumpedKey {
    /// The key `name`, according to the replies to `DUMP` and to [`ExpirySource::command`]; `None` if it does not exist.
    pub(super) fn new(name: Vec<u8>, dump: Reply, ttl: i64, base_time_ms: u64) -> Option<DumpedKey> {
        let expiry_ms = (ttl >= 0).then(|| ttl.saturating_add_unsigned(base_time_ms).unsigned_abs());
        Some(DumpedKey { name, expiry_ms, payload: dump.into_payload().filter(|_| ttl >= -1)? })
    }

    /// Queues a command that writes this key to database `db`.
    pub fn queue_write(self, db: u64, sink: &mut Sink) -> Result<(), ImportError> {
        let DumpedKey { name, expiry_ms, payload } = self;
        // The type code 0 denotes a string. Decode it, because `SET` is faster than `RESTORE`.
        if payload.type_code().map_err(ImportError::payload)? == Some(0)
            && let Ok(gyre_rdb::Value::String(string)) =
                gyre_rdb::restore(&payload.load().map_err(ImportError::payload)?, STRING_BYTES_MAX)
        {
            return sink.queue_key(db, &name, expiry_ms, ImportValue::String(&string));
        }
        if payload.is_large() {
            return sink.write_large(db, &name, expiry_ms, payload);
        }
        let payload = payload.load().map_err(ImportError::payload)?;
        sink.queue_key(db, &name, expiry_ms, ImportValue::DumpPayload(&payload))
    }
}

/// How the absolute expiry time of a key is read from a server.
#[derive(Clone, Copy, Debug)]
pub(super) enum ExpirySource {
    /// With `PEXPIRETIME`, which needs Redis 7.
    Absolute,
    /// With `PTTL`. The expiry time is the TTL plus the current time on the node to which the key is copied.
    /// That node's clock is `skew_ms` ahead of this machine's clock.
    Relative { skew_ms: i64 },
}

impl ExpirySource {
    /// Returns [`ExpirySource::Relative`] with the measured clock skew of `target`. Assumes no skew if `TIME`
    /// fails on `target`, for example because the ACL user may not run it.
    fn for_target(target: &NodeClient) -> ExpirySource {
        let time =
            target.query(&["TIME"]).ok().and_then(|time| redis::from_redis_value::<(i64, i64)>(time).ok());
        let time_ms =
            time.map(|(seconds, micros)| seconds.saturating_mul(1_000).saturating_add(micros / 1_000));
        ExpirySource::Relative {
            skew_ms: time_ms.map_or(0, |time_ms| time_ms.saturating_sub_unsigned(now_ms())),
        }
    }

    /// The most exact method that the server on `connection` supports.
    pub(super) fn of(connection: &mut Connection) -> ExpirySource {
        match redis::cmd("PEXPIRETIME").arg("").exec(connection) {
            Err(error) if matches!(error_code(&error), ErrorCode::UnknownCommand | ErrorCode::NoPerm) => {
                ExpirySource::Relative { skew_ms: 0 }
            }
            _ => ExpirySource::Absolute,
        }
    }

    pub(super) fn command(self) -> &'static str {
        match self {
            ExpirySource::Absolute => "PEXPIRETIME",
            ExpirySource::Relative { .. } => "PTTL",
        }
    }

    /// The number of milliseconds to add to the result of [`ExpirySource::command`] to obtain an absolute
    /// expiry time. For `PTTL` that number is the current Unix time, so call this method just before
    /// sending the command. Its reply may arrive much later, behind that to a `DUMP`.
    pub(super) fn base_time_ms(self) -> u64 {
        match self {
            ExpirySource::Absolute => 0,
            ExpirySource::Relative { skew_ms } => now_ms().saturating_add_signed(skew_ms),
        }
    }
}

pub(super) fn now_ms() -> u64 {
    wall_us() / 1_000
}

/// Imports all keys, function libraries and users of `shards`.
pub(super) fn import(
    target: &NodeClient,
    shards: &[Shard],
    keep_existing: bool,
) -> Result<TransferSummary, ImportError> {
    let (mut sink, expiry_source) = (Sink::open(target, keep_existing)?, ExpirySource::for_target(target));
    let mut summary = TransferSummary::default();
    for shard in shards {
        let connection = &mut shard.connect()?;
        copy_libraries(target, shard, connection, &mut summary)?;
        let (databases, key_count) = shard_databases(shard, connection)?;
        let bar = progress_bar(key_count, PROGRESS_TEMPLATE);
        let connection = &mut shard.connect_for_dumps()?;
        for db in databases {
            for_each_key(connection, &shard.name(), (db, expiry_source), &bar, |key| {
                key.queue_write(db, &mut sink)
            })?;
        }
        bar.finish_and_clear();
    }
    summary.add(sink.drain()?);
    users::import(target, shards, keep_existing, &[])?;
    Ok(summary)
}

/// Loads the function libraries of `shard` into `target`.
pub(super) fn copy_libraries(
    target: &NodeClient,
    shard: &Shard,
    connection: &mut Connection,
    summary: &mut TransferSummary,
) -> Result<(), ImportError> {
    match libraries(connection) {
        Ok(libraries) => libraries.iter().try_for_each(|library| load_library(target, library, summary))?,
        Err(error) if error.code().is_some() => {
            summary.record_failure(b"function libraries (FUNCTION LIST)", &error_text(&error));
        }
        Err(error) => return Err(shard.error()(error)),
    }
    Ok(())
}

/// Like [`databases`], for those that are imported from `shard`.
pub(super) fn shard_databases(
    shard: &Shard,
    connection: &mut Connection,
) -> Result<(Vec<u64>, u64), ImportError> {
    let result = match shard.only_db {
        Some(db) => key_counts(connection).map(|counts| (vec![db], counts.get(&db).copied().unwrap_or(0))),
        None => databases(connection),
    };
    result.map_err(shard.error())
}

/// Calls `visit` with each page of the keys in database `db` of `target` whose names match `pattern`.
pub fn for_each_page<E: From<CliError>>(
    target: &NodeClient,
    db: u64,
    pattern: &str,
    mut visit: impl FnMut(Vec<Vec<u8>>) -> Result<(), E>,
) -> Result<(), E> {
    let (connection, mut cursor) = (&mut connect(target)?, 0u64);
    redis::cmd("SELECT").arg(db).exec(connection).map_err(|error| target.error(&error))?;
    loop {
        let page = redis::cmd("SCAN")
            .arg(cursor)
            .arg("MATCH")
            .arg(pattern)
            .arg("COUNT")
            .arg(SCAN_COUNT)
            .query(connection);
        let (next, names) = page.map_err(|error| target.error(&error))?;
        visit(names)?;
        if next == 0 {
            return Ok(());
        }
        cursor = next;
    }
}

/// The number of keys in each database of `target`.
pub fn database_sizes(target: &NodeClient) -> Result<BTreeMap<u64, u64>, CliError> {
    let connection = &mut connect(target)?;
    let sizes = databases(connection).and_then(|(databases, _)| {
        let mut pipeline = redis::pipe();
        for db in &databases {
            pipeline.cmd("SELECT").arg(db).ignore().cmd("DBSIZE");
        }
        Ok(databases.into_iter().zip(pipeline.query::<Vec<u64>>(connection)?).collect())
    });
    sizes.map_err(|error| target.error(&error))
}

/// Returns the indexes of all databases of the server, and the approximate total number of keys. Databases
/// that `INFO` reports as empty are included, because the server may be a Gyre node, whose key counts in
/// `INFO` can be out of date.
pub fn databases(connection: &mut Connection) -> Result<(Vec<u64>, u64), RedisError> {
    let (counts, mut databases) = (key_counts(connection)?, Vec::new());
    for db in 0.. {
        let Err(error) = redis::cmd("SELECT").arg(db).exec(connection) else {
            databases.push(db);
            continue;
        };
        // The previous database was the last one only if `SELECT` fails with `ERR` or `NOPERM`, and `INFO`
        // lists no keys in this or a later database. Any other failure, such as `BUSY`, is a real error.
        let is_past_last =
            matches!(error_code(&error), ErrorCode::Generic | ErrorCode::UnknownCommand | ErrorCode::NoPerm)
                && counts.range(db..).next().is_none();
        if db == 0 || !is_past_last {
            return Err(error);
        }
        break;
    }
    Ok((databases, counts.values().sum()))
}

/// The number of keys in each database that `INFO` lists.
fn key_counts(connection: &mut Connection) -> Result<BTreeMap<u64, u64>, RedisError> {
    let info: String = redis::cmd("INFO").arg("keyspace").query(connection)?;
    let parse_line = |line: &str| {
        let (db, fields) = line.strip_prefix("db")?.split_once(":keys=")?;
        Some((db.parse().ok()?, fields.split(',').next()?.parse().ok()?))
    };
    Ok(info.lines().filter_map(parse_line).collect())
}

/// The source code of the server's function libraries. Empty if the server is too old to support functions.
pub(super) fn libraries(connection: &mut Connection) -> Result<Vec<Vec<u8>>, RedisError> {
    let libraries_reply =
        match redis::cmd("FUNCTION").arg("LIST").arg("WITHCODE").query::<Vec<Value>>(connection) {
            Err(error) if error_code(&error) == ErrorCode::UnknownCommand => Vec::new(),
            other => other?,
        };
    let code = |library: &Value| {
        let mut fields = library.as_map_iter()?;
        let (_, code) = fields
            .find(|(name, _)| String::from_redis_value_ref(name).is_ok_and(|name| name == "library_code"))?;
        Vec::from_redis_value_ref(code).ok()
    };
    Ok(libraries_reply.iter().filter_map(code).collect())
}

/// Calls `visit` with each key of database `db`, and advances `bar`. `name` identifies the server in errors.
pub(super) fn for_each_key(
    connection: &mut DumpConnection,
    name: &str,
    (db, expiry_source): (u64, ExpirySource),
    bar: &ProgressBar,
    mut visit: impl FnMut(DumpedKey) -> Result<(), ImportError>,
) -> Result<(), ImportError> {
    let to_error = |error: RedisError| ImportError::server(name, &error);
    connection.request(redis::pipe().cmd("SELECT").arg(db)).map_err(to_error)?;
    let (mut cursor, mut pipeline_keys) = (0u64, PIPELINE_KEYS_INITIAL);
    loop {
        let page = connection.request(redis::pipe().cmd("SCAN").arg(cursor).arg("COUNT").arg(SCAN_COUNT));
        let page = page.and_then(|mut replies| replies.take().parse::<(u64, Vec<Vec<u8>>)>());
        let (next_cursor, mut names) = page.map_err(to_error)?;
        while !names.is_empty() {
            let batch = Vec::from_iter(names.drain(..pipeline_keys.min(names.len())));
            let key_count = batch.len() as u64;
            let keys = read_keys(connection, batch, expiry_source).map_err(to_error)?;
            let bytes = keys.iter().map(|key| key.payload.bytes()).sum();
            let fitting_keys = (key_count * PIPELINE_REPLY_BYTES).checked_div(bytes);
            pipeline_keys = fitting_keys
                .and_then(|count| count.try_into().ok())
                .unwrap_or(SCAN_COUNT)
                .clamp(1, SCAN_COUNT);
            keys.into_iter().try_for_each(&mut visit)?;
            bar.inc(key_count);
        }
        if next_cursor == 0 {
            return Ok(());
        }
        cursor = next_cursor;
    }
}

/// Reads the keys `names` in two pipelines, and omits those that do not exist.
fn read_keys(
    connection: &mut DumpConnection,
    names: Vec<Vec<u8>>,
    expiry_source: ExpirySource,
) -> RedisResult<Vec<DumpedKey>> {
    let (mut dump_pipeline, mut expiry_pipeline) = (redis::pipe(), redis::pipe());
    let (mut keys, expiry_command, started_at) = (Vec::new(), expiry_source.command(), Instant::now());
    for name in &names {
        dump_pipeline.cmd(expiry_command).arg(name).cmd("DUMP").arg(name);
        expiry_pipeline.cmd(expiry_command).arg(name);
    }
    let mut dumps = connection.request(&dump_pipeline)?;
    // The TTLs that are used get a round trip of their own, because a large `DUMP` would blur the time of reading.
    let base_time_ms = expiry_source.base_time_ms();
    let (mut ttls, elapsed) = (connection.request(&expiry_pipeline)?, started_at.elapsed());
    for name in names {
        let (ttl_before, payload, ttl) = (dumps.take().parse()?, dumps.take(), ttls.take().parse()?);
        if is_same_expiry(ttl_before, ttl, elapsed) {
            keys.extend(DumpedKey::new(name, payload, ttl, base_time_ms));
            continue;
        }
        let (mut transaction, base_time_ms) = (redis::pipe(), expiry_source.base_time_ms());
        transaction.cmd("MULTI").cmd(expiry_command).arg(&name).cmd("DUMP").arg(&name).cmd("EXEC");
        let [ttl, payload] = connection.request(&transaction)?.take_after(3).into_array()?;
        keys.extend(DumpedKey::new(name, payload, ttl.parse()?, base_time_ms));
    }
    Ok(keys)
}

/// Whether two replies to `PTTL` or `PEXPIRETIME`, which the server computed at most `elapsed` apart,
/// describe the same expiry. A negative reply means that the key has no expiry or does not exist.
fn is_same_expiry(first: i64, second: i64, elapsed: Duration) -> bool {
    if first < 0 || second < 0 {
        return first == second;
    }
    u128::try_from(first - second).is_ok_and(|decrease_ms| decrease_ms <= elapsed.as_millis() + 1)
}

#[cfg(test)]
mod tests {
    use super::super::dump_connection::tests::mock_connection;
    use super::super::source::database_in_url;
    use super::*;

    /// Reads the only key of a server that reports the given TTLs before and after the `DUMP`. If the key is read
    /// again in a transaction, the server returns a new value without an expiry. Returns the payload and the
    /// expiry time that are imported.
    fn read_key([before, after]: [i64; 2]) -> (Vec<u8>, Option<u64>) {
        let (scan, transaction) = ("+OK *2 $1 0 *1 $3 key", "+OK +QUEUED +QUEUED *2 :-1 $3 new");
        let mut server = mock_connection(&format!("{scan} :{before} $3 old :{after} {transaction} "));
        let (source, mut keys) = ((0, ExpirySource::Relative { skew_ms: 0 }), Vec::new());
        let collect = |key: DumpedKey| {
            keys.push((key.payload.load().unwrap().into_owned(), key.expiry_ms));
            Ok(())
        };
        for_each_key(&mut server, "source", source, &ProgressBar::hidden(), collect).unwrap();
        keys.pop().unwrap()
    }

    #[test]
    fn a_key_is_read_again_if_its_expiry_changes_during_the_read() {
        for ttls in [[5_000, -1], [-1, 5_000], [5_000, 9_000], [900_000_000, 5_000], [-2, -1]] {
            assert_eq!(read_key(ttls), (b"new".to_vec(), None), "{ttls:?}");
        }
        assert_eq!(read_key([-1, -1]), (b"old".to_vec(), None));
        assert_eq!(read_key([5_000, 4_999]).0, b"old");
    }

    #[test]
    fn an_expiry_time_does_not_exceed_the_largest_one_that_a_node_accepts() {
        assert_eq!(read_key([i64::MAX - 5; 2]).1, Some(i64::MAX.unsigned_abs()));
    }

    #[test]
    fn the_optional_database_number_is_parsed_from_a_url() {
        for (url, expected) in [
            ("redis://host", None),
            ("redis://host:6379/", None),
            ("redis://:secret@host:6379/3", Some(3)),
            ("redis://host/0?protocol=resp3", Some(0)),
            ("unix:///run/redis.sock", None),
        ] {
            assert_eq!(database_in_url(url), expected, "{url}");
        }
    }
}
