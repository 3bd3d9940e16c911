//! Runs the commands of an append-only file, one after the other over one connection.
//!
//! A file has times at which keys expire that have passed since. If a key were gone at once, the commands behind that would make a new one of it,
//! which never expires. So all times are put off by [`LATER_MS`], and put back in the end.

use std::collections::HashSet;
use std::io::BufRead;
use std::path::Path;

use gyre_rdb::{Commands, Error};
use redis::{Cmd, Connection, ConnectionLike, Value};

use super::sink::{self, is_about_key};
use super::{ImportError, Tally};
use crate::operator::status::{StatusError, Target};

/// A thousand years.
const LATER_MS: u64 = 1_000 * 365 * 86_400_000;

/// What goes in one piece.
const BATCH_COMMANDS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

/// A key and its database.
type KeyAt = (u64, Vec<u8>);

/// The commands of one append-only file, which may be several files.
pub(super) struct Replay {
    target: Target,
    connection: Connection,
    /// What was selected last.
    db: u64,
    /// The last database that the cluster is known to have.
    db_max: u64,
    /// Keys that may expire too late.
    put_off: HashSet<KeyAt>,
}

impl Replay {
    pub(super) fn begin(target: &Target) -> Result<Replay, StatusError> {
        let connection = sink::connect(target)?;
        Ok(Replay { target: target.clone(), connection, db: 0, db_max: 0, put_off: HashSet::new() })
    }

    /// Runs `commands`. One at the end that was not written to its end is left out, as in Redis.
    pub(super) fn run<R: BufRead>(
        &mut self,
        commands: Commands<R>,
        file: &Path,
        tally: &mut Tally,
    ) -> Result<(), ImportError> {
        let (mut packed, mut names) = (Vec::new(), Vec::new());
        for command in commands {
            let mut words = match command {
                Ok(words) => words,
                Err(Error::Truncated) => break,
                Err(error) => return Err(ImportError::file(file, error)),
            };
            self.put_off.extend(put_off(&mut words, &mut self.db));
            if self.db > self.db_max {
                // Behind a SELECT that is refused commands would go to another database. This connection may be within MULTI.
                let selected = redis::cmd("SELECT").arg(self.db).exec(&mut sink::connect(&self.target)?);
                selected.map_err(|error| ImportError::Replay {
                    reason: format!("database {}: {error}", self.db),
                })?;
                self.db_max = self.db;
            }
            Cmd::new().arg(&words).write_packed_command(&mut packed);
            names.push(words.into_iter().take(2).collect::<Vec<_>>().join(&b' '));
            if names.len() == BATCH_COMMANDS || packed.len() >= BATCH_BYTES {
                self.send(&mut packed, &mut names, tally)?;
            }
        }
        self.send(&mut packed, &mut names, tally)
    }

    fn send(
        &mut self,
        packed: &mut Vec<u8>,
        names: &mut Vec<Vec<u8>>,
        tally: &mut Tally,
    ) -> Result<(), ImportError> {
        let replies = self.connection.req_packed_commands(packed, 0, names.len());
        let replies =
            replies.map_err(|error| ImportError::Replay { reason: self.target.error(&error).to_string() })?;
        for (name, reply) in names.iter().zip(&replies) {
            match reply {
                Value::ServerError(error) if is_about_key(error) => tally.fail(name, &sink::text(error)),
                Value::ServerError(error) => {
                    let reason = format!("{}: {error}", String::from_utf8_lossy(name));
                    return Err(ImportError::Replay { reason });
                }
                _ => tally.commands += 1,
            }
        }
        packed.clear();
        names.clear();
        Ok(())
    }

    /// Has keys expire when they should.
    pub(super) fn finish(mut self) -> Result<(), ImportError> {
        // The last one may be lost, or within a MULTI that was cut off.
        self.connection = sink::connect(&self.target)?;
        let keys: Vec<KeyAt> = self.put_off.drain().collect();
        for keys in keys.chunks(BATCH_COMMANDS) {
            let mut look = redis::pipe();
            for (db, key) in keys {
                look.cmd("SELECT").arg(db).ignore().cmd("PEXPIRETIME").arg(key);
            }
            let times: Vec<i64> =
                look.query(&mut self.connection).map_err(|error| self.target.error(&error))?;
            let mut put_back = redis::pipe();
            for ((db, key), time) in keys.iter().zip(times) {
                if let Some(time) = u64::try_from(time).ok().and_then(|time| time.checked_sub(LATER_MS)) {
                    put_back.cmd("SELECT").arg(db).ignore().cmd("PEXPIREAT").arg(key).arg(time).ignore();
                }
            }
            put_back.exec(&mut self.connection).map_err(|error| self.target.error(&error))?;
        }
        Ok(())
    }
}

/// Has the key of a command expire later than it says. Answers all keys that may do so now. `db` is the database, which the command may change.
fn put_off(words: &mut [Vec<u8>], db: &mut u64) -> Vec<KeyAt> {
    let [name, arguments @ ..] = words else { return Vec::new() };
    let number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse::<u64>().ok();
    let is = |word: &[u8], name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let later = |word: &mut Vec<u8>, unit_ms: u64| {
        // What was before 1970 is as well at its beginning.
        *word = (number(word).unwrap_or(0) + LATER_MS / unit_ms).to_string().into_bytes();
    };
    match (name.to_ascii_lowercase().as_slice(), arguments) {
        (b"select", [number_of]) => {
            *db = number(number_of).unwrap_or(*db);
            Vec::new()
        }
        (b"pexpireat", [key, time, ..]) => {
            later(time, 1);
            vec![(*db, key.clone())]
        }
        (b"expireat", [key, time, ..]) => {
            later(time, 1_000);
            vec![(*db, key.clone())]
        }
        (b"set", [key, _, options @ ..]) | (b"getex", [key, options @ ..]) => {
            let units = [("pxat", 1), ("exat", 1_000)];
            for (unit, unit_ms) in units {
                if let Some(at) = options.iter().position(|option| is(option, unit))
                    && let Some(time) = options.get_mut(at + 1)
                {
                    later(time, unit_ms);
                    return vec![(*db, key.clone())];
                }
            }
            Vec::new()
        }
        (b"restore", [key, time, _, options @ ..]) if options.iter().any(|option| is(option, "absttl")) => {
            if number(time) != Some(0) {
                later(time, 1);
            }
            vec![(*db, key.clone())]
        }
        (b"rename" | b"renamenx", [_, to]) => vec![(*db, to.clone())],
        (b"move", [key, to]) => number(to).map(|to| (to, key.clone())).into_iter().collect(),
        (b"copy", [_, to, options @ ..]) => {
            let other = options.iter().position(|option| is(option, "db"));
            let other = other.and_then(|at| number(options.get(at + 1)?));
            vec![(other.unwrap_or(*db), to.clone())]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_put_off_and_the_keys_known() {
        let mut db = 0;
        for (line, expected, keys) in [
            ("SET k v", "SET k v", ""),
            ("SET k v PXAT 5", "SET k v PXAT 31536000000005", "0 k"),
            ("set k v exat 5 nx", "set k v exat 31536000005 nx", "0 k"),
            ("SELECT 3", "SELECT 3", ""),
            ("PEXPIREAT k -5", "PEXPIREAT k 31536000000000", "3 k"),
            ("EXPIREAT k 1 GT", "EXPIREAT k 31536000001 GT", "3 k"),
            ("RESTORE k 7 d ABSTTL", "RESTORE k 31536000000007 d ABSTTL", "3 k"),
            ("RESTORE k 0 d ABSTTL", "RESTORE k 0 d ABSTTL", "3 k"),
            ("RENAME k l", "RENAME k l", "3 l"),
            ("COPY k l DB 5", "COPY k l DB 5", "5 l"),
            ("MOVE k 2", "MOVE k 2", "2 k"),
            ("PEXPIREAT", "PEXPIREAT", ""),
        ] {
            let mut words: Vec<Vec<u8>> = line.split(' ').map(|word| word.as_bytes().to_vec()).collect();
            let known = put_off(&mut words, &mut db);
            let known: Vec<String> =
                known.iter().map(|(db, key)| format!("{db} {}", String::from_utf8_lossy(key))).collect();
            assert_eq!(
                (words.join(&b' '), known.concat()),
                (expected.as_bytes().to_vec(), keys.to_string()),
                "{line}"
            );
        }
    }
}
