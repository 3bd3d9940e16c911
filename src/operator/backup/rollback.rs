//! `gyre restore --rollback`: returns keys to their state in a backup, with ordinary writes. Those have new versions,
//! so they override everything that has happened since the backup.

use gyre_commands::rmw::key_view;
use gyre_commands::{glob, to_payload};
use gyre_storage::{KeyRef, Record, UnixMillis};
use redis::{Connection, RedisResult};

use super::BackupError;
use super::contents::{Backup, now};
use crate::client::databases::is_client_db;
use crate::operator::import::compare::Comparer;
use crate::operator::import::payload::Payload;
use crate::operator::import::server::{DumpedKey, database_sizes, for_each_page};
use crate::operator::import::sink::{self, Sink};
use crate::operator::status::{NodeClient, key_count_text};

/// The keys that a restore applies to.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    pub db: Option<u8>,
    /// A glob pattern, as in `KEYS`.
    pub pattern: Option<&'a str>,
}

impl Selection<'_> {
    /// The internal keys of scripts and users are selected only if nothing is excluded.
    pub(super) fn contains(self, db: u8, key: &[u8]) -> bool {
        self.db.is_none_or(|selected| selected == db)
            && self.pattern.is_none_or(|pattern| {
                is_client_db(db) && (pattern == "*" || glob::matches(pattern.as_bytes(), key))
            })
    }
}

/// Rewrites the selected keys that differ from `backup`, and deletes those that it lacks.
pub(super) fn roll_back(
    target: &NodeClient,
    backup: &Backup,
    selection: Selection<'_>,
) -> Result<(), BackupError> {
    let (mut sink, mut comparer, connection) =
        (Sink::open(target, false)?, Comparer::open(target, 0)?, &mut sink::connect(target)?);
    let mut rewritten_count = 0;
    backup.for_each_key(|db, name, record| {
        if !is_client_db(db) || !selection.contains(db, name) {
            return Ok(());
        }
        if record.has_siblings() {
            rewritten_count += u64::from(
                roll_back_siblings(connection, KeyRef::new(db, name), &record)
                    .map_err(|error| target.error(&error))?,
            );
        } else if let Some(key) = dump(name, &record, now()) {
            for difference in comparer.push(db.into(), key)? {
                difference.key.queue_write(difference.db, &mut sink)?;
            }
        }
        Ok(())
    })?;
    for difference in comparer.flush()? {
        difference.key.queue_write(difference.db, &mut sink)?;
    }
    let rewritten = sink.drain()?;
    rewritten.check_no_failures()?;
    rewritten_count += rewritten.keys_written;
    let databases = database_sizes(target)?
        .into_iter()
        .filter(|(_, size)| *size > 0)
        .filter_map(|(db, _)| u8::try_from(db).ok());
    for db in databases.filter(|db| selection.db.is_none_or(|selected| selected == *db)) {
        for_each_page(target, db.into(), selection.pattern.unwrap_or("*"), |names| {
            for name in &names {
                if !backup.contains(KeyRef::new(db, name))? {
                    sink.queue_command(db.into(), name, redis::cmd("DEL").arg(name))?;
                }
            }
            Ok::<_, BackupError>(())
        })?;
    }
    let deleted = sink.drain()?;
    deleted.check_no_failures()?;
    if rewritten_count + deleted.keys_written == 0 {
        return Err(BackupError::NothingRolledBack);
    }
    println!(
        "Rolled back to {}: rewrote {}, and deleted {}.",
        backup.manifest.name(),
        key_count_text(rewritten_count),
        key_count_text(deleted.keys_written)
    );
    Ok(())
}

fn dump(name: &[u8], record: &Record, now: UnixMillis) -> Option<DumpedKey> {
    let payload = match record.view(now)?.text() {
        Some(text) => gyre_rdb::dump(&gyre_rdb::Value::String(text.into_owned())),
        None => to_payload(&key_view(record, now, 0))?,
    };
    let expiry_ms = record.expiry(now).map(|at| at.0);
    Some(DumpedKey { name: name.to_vec(), expiry_ms, payload: Payload::Memory(payload) })
}

/// Gives `key` the siblings of `record`, which a `DUMP` payload cannot hold. Returns whether it had others.
fn roll_back_siblings(connection: &mut Connection, key: KeyRef<'_>, record: &Record) -> RedisResult<bool> {
    let siblings = record.siblings(now());
    let siblings =
        Vec::from_iter(siblings.iter().filter_map(|sibling| Some((sibling.value.text()?, sibling.expiry))));
    redis::cmd("SELECT").arg(key.db).exec(connection)?;
    let current = redis::cmd("VC.GET").arg(key.key).query::<(String, Vec<Vec<u8>>)>(connection);
    if current.is_ok_and(|(_, values)| values.iter().eq(siblings.iter().map(|(value, _)| &value[..]))) {
        return Ok(false);
    }
    redis::cmd("DEL").arg(key.key).exec(connection)?;
    for (value, expiry) in siblings.into_iter().rev() {
        redis::cmd("VC.SET")
            .arg(key.key)
            .arg("")
            .arg(&value[..])
            .arg(expiry.map(|at| ("PXAT", at.0)))
            .exec(connection)?;
    }
    Ok(true)
}
