//! Writes a large collection. If the node's limits rule out a single `RESTORE`, the elements are added to a temporary
//! key, a few at a time, and `RENAME` then replaces the real key atomically.

use std::io::Read;
use std::time::Duration;

use gyre_rdb::{Part, Value};
use redis::{Arg, Cmd, Connection, RedisResult};

use super::payload::Payload;
use crate::worker::node::wall_us;

/// The position of the payload in a `RESTORE` command.
const PAYLOAD_INDEX: usize = 3;
/// The approximate size of the commands in one round trip.
const PIPELINE_BYTES: usize = 256 << 10;
/// How long `RESTORE` or `RENAME` may take, and how long the temporary key of an interrupted import remains.
const TIME_MAX: Duration = Duration::from_secs(3_600);

/// A large collection, and the options of its `RESTORE`.
#[derive(Debug)]
pub(super) struct LargeCollection {
    pub(super) payload: Payload,
    pub(super) expiry_ms: Option<u64>,
    pub(super) keep_existing: bool,
}

impl LargeCollection {
    /// Writes the collection to `key`, with the command `restore` if possible, whose payload is a placeholder. Returns a
    /// reply like that of `SET`.
    pub(super) fn write(
        &self,
        connection: &mut Connection,
        key: &[u8],
        restore: &Cmd,
    ) -> RedisResult<redis::Value> {
        connection.set_read_timeout(Some(TIME_MAX))?;
        let settings: Vec<(String, u64)> =
            redis::cmd("CONFIG").arg(&["GET", "proto-max-bulk-len"]).query(connection).unwrap_or_default();
        if settings.iter().all(|(_, bytes)| self.payload.bytes() <= *bytes) {
            match self.restore(connection, restore) {
                Err(error) if matches!(error.code(), Some("ERR" | "OOM")) => {}
                result => return result,
            }
        }
        let temporary = &format!("gyre-import:{:032x}", rand::random::<u128>());
        let result = match self.add_elements(connection, temporary) {
            Ok(true) => self.rename(connection, temporary, key),
            Ok(false) => self.restore(connection, restore),
            Err(error) => Err(error),
        };
        // If this fails, the key expires.
        let _ = redis::cmd("DEL").arg(temporary).exec(connection);
        result
    }

    /// Sends `restore` with the real payload, in pieces.
    fn restore(&self, connection: &mut Connection, restore: &Cmd) -> RedisResult<redis::Value> {
        let mut piece = format!("*{}\r\n", restore.args_iter().len()).into_bytes();
        for (index, arg) in restore.args_iter().enumerate() {
            let Arg::Simple(arg) = arg else { unreachable!("RESTORE has no cursor") };
            if index == PAYLOAD_INDEX {
                piece.extend(format!("${}\r\n", self.payload.bytes()).into_bytes());
                let mut payload = self.payload.reader();
                while payload.by_ref().take(PIPELINE_BYTES as u64).read_to_end(&mut piece)? > 0 {
                    connection.send_packed_command(&std::mem::take(&mut piece))?;
                }
            } else {
                piece.extend([format!("${}\r\n", arg.len()).as_bytes(), arg].concat());
            }
            piece.extend(b"\r\n");
        }
        connection.send_packed_command(&piece)?;
        connection.recv_response()?.extract_error()
    }

    /// Returns `false` if the value can be written only by `RESTORE`.
    fn add_elements(&self, connection: &mut Connection, key: &str) -> RedisResult<bool> {
        let (mut pipeline, mut bytes, mut result) = (redis::pipe(), 0, Ok(true));
        let mut add = |part: Part, is_last: bool| {
            let Some(commands) = add_commands(key, &part).filter(|_| matches!(result, Ok(true))) else {
                return result.iter_mut().for_each(|is_written| *is_written = false);
            };
            for command in commands {
                bytes += command.get_packed_command().len();
                pipeline.add_command(command);
            }
            if is_last || bytes >= PIPELINE_BYTES {
                result =
                    pipeline.cmd("EXPIRE").arg(key).arg(TIME_MAX.as_secs()).exec(connection).map(|()| true);
                (pipeline, bytes) = (redis::pipe(), 0);
            }
        };
        let Ok(last_part) = gyre_rdb::restore_in_parts(
            || self.payload.reader(),
            self.payload.bytes(),
            u64::MAX,
            &mut |part| add(part, false),
        ) else {
            return Ok(false);
        };
        add(Part::Elements(last_part), true);
        result
    }

    fn rename(&self, connection: &mut Connection, temporary: &str, key: &[u8]) -> RedisResult<redis::Value> {
        redis::cmd(if self.expiry_ms.is_some() { "PEXPIREAT" } else { "PERSIST" })
            .arg(temporary)
            .arg(self.expiry_ms)
            .exec(connection)?;
        match redis::cmd(if self.keep_existing { "RENAMENX" } else { "RENAME" })
            .arg(temporary)
            .arg(key)
            .query(connection)
        {
            Ok(redis::Value::Int(0)) => Ok(redis::Value::Nil),
            // The value has expired.
            Err(_) if self.expiry_ms.is_some_and(|at_ms| at_ms <= wall_us() / 1_000) => {
                if self.keep_existing {
                    Ok(redis::Value::Nil)
                } else {
                    redis::cmd("DEL").arg(key).query(connection)
                }
            }
            result => result,
        }
    }
}

/// The command that adds the elements of `part` to `key`.
fn add_commands(key: &str, part: &Part) -> Option<Vec<Cmd>> {
    let Part::Elements(part) = part else { return None };
    let mut command = Cmd::new();
    match part {
        Value::List(values) => command.arg("RPUSH").arg(key).arg(values),
        Value::Set(members) => command.arg("SADD").arg(key).arg(members),
        Value::Hash(fields) => command.arg("HSET").arg(key).arg(fields),
        Value::SortedSet(members) => members
            .iter()
            .fold(command.arg("ZADD").arg(key), |command, (name, score)| command.arg(score).arg(name)),
        Value::ExpiringHash(fields) => {
            return Some(Vec::from_iter(fields.iter().map(|(name, value, expiry_ms)| {
                redis::cmd("HSETEX")
                    .arg(key)
                    .arg(expiry_ms.map(|ms| ("PXAT", ms)))
                    .arg(("FIELDS", 1, name, value))
                    .take()
            })));
        }
        Value::String(_) | Value::Stream(_) | Value::Json(_) | Value::Bloom(_) => return None,
    };
    Some(vec![command])
}
