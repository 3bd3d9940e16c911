//! `gyre restore`: writes rows back with their original versions, as if they came from a replica that had
//! been down.
//!
//! Later writes and deletes therefore win, provided that the cluster still has the tombstones.

use std::path::Path;
use std::time::{Duration, Instant};

use gyre_storage::{Cell, KeyRef, Record, RecordBuilder, Row};
use indicatif::HumanCount;
use redis::{Connection, RedisError, Value};

use super::contents::now;
use super::{Backup, BackupError, MANIFEST, down, number};
use crate::client::acl::users::has_users;
use crate::operator::import::server::databases;
use crate::operator::import::sink::{self, Sink};
use crate::operator::status::{Target, field, json};

/// A collection is sent in chunks of about this size, to keep the workers' event-loop iterations short.
const PIECE_BYTES: usize = 128 << 10;
/// Approximate overhead of a row, in addition to its content.
const ROW_BYTES: usize = 40;
/// Interval at which the backup's age is rechecked: it may become too old during the restore.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// Restores the backup `dir`, or the newest backup in `dir`. With `allow_resurrection`, proceeds even if deleted keys
/// may be resurrected.
pub fn restore(target: &Target, dir: &Path, revives: bool) -> Result<(), BackupError> {
    let began = Instant::now();
    let backup = if dir.join(MANIFEST).exists() { Some(Backup::open(dir)?) } else { Backup::newest(dir)? };
    let backup = backup.ok_or_else(|| BackupError::NoBackup { dir: dir.to_path_buf() })?;
    let status = json(&target.ask(&["GYRE", "STATUS"])?);
    let down: Vec<String> = down(&status).map(|node| field(node, "address")).collect();
    if !down.is_empty() {
        return Err(BackupError::Down { down: down.join(", ") });
    }
    let is_other = status.get("cluster-id") != backup.manifest.get("cluster-id");
    let is_new = is_other && is_empty(&mut sink::connect(target)?).map_err(|error| target.error(&error))?;
    let (mut sink, mut users, mut check_at) = (Sink::open(target, false)?, None, began);
    let keys = backup.each_key(|db, key, record| {
        if !revives && !is_new && Instant::now() >= check_at {
            check_age(target, &backup)?;
            check_at = Instant::now() + CHECK_EVERY;
        }
        if has_users(db, key) {
            users = Some(command(db, key, &record));
            return Ok(());
        }
        in_pieces(KeyRef::new(db, key), &record, |rows| Ok(sink.send(0, key, &command(db, key, rows))?))
    })?;
    let mut tally = sink.finish()?;
    // Restore the ACL users last, since they may lock out the user that runs the restore.
    if let Some(users) = users {
        let mut sink = Sink::open(target, false)?;
        sink.send(0, b"the users", &users)?;
        tally.add(sink.finish()?);
    }
    tally.check()?;
    println!("{}: {} keys in {:.1} s", backup.dir.display(), HumanCount(keys), began.elapsed().as_secs_f64());
    if is_other && !is_new {
        println!(
            "The cluster's existing keys were kept: a restore deletes nothing, not even keys restored from an older backup."
        );
    }
    if tally.kept > 0 {
        println!(
            "Some or all keys were not restored, because they were flushed after the backup. Restore into a new cluster to recover them.");
    }
    Ok(())
}

fn is_empty(connection: &mut Connection) -> Result<bool, RedisError> {
    let mut sizes = redis::pipe();
    for db in databases(connection)?.0 {
        sizes.cmd("SELECT").arg(db).ignore().cmd("DBSIZE");
    }
    Ok(sizes.query::<Vec<u64>>(connection)?.iter().all(|keys| *keys == 0))
}

/// Checks that no delete can be undone: each tombstone must be in the backup or still in the cluster.
fn check_age(target: &Target, backup: &Backup) -> Result<(), BackupError> {
    let known_until = number(&backup.manifest, "deletions-until-ms")?;
    for node in target.everybody()? {
        if !matches!(node.ask(&["GYRE", "FORGOTTEN"])?, Value::Int(until) if until.unsigned_abs() < known_until)
        {
            return Err(BackupError::TooOld);
        }
    }
    Ok(())
}

/// Builds a `GYRE RESTORE` command. The database is an argument, because clients cannot SELECT the internal
/// databases of scripts and users.
fn command(db: u8, key: &[u8], rows: &Record) -> redis::Cmd {
    let mut command = redis::cmd("GYRE");
    command.arg("RESTORE").arg(key).arg(u32::from(db)).arg(rows.encoded());
    command
}

/// Splits `record` into chunks whose union is `record`, and calls `send` with each.
///
/// Chunks may arrive in any order, so each includes one live element. Otherwise a replica could conclude that
/// the key was deleted long ago, and remove it in tombstone GC.
fn in_pieces(
    key: KeyRef<'_>,
    record: &Record,
    mut send: impl FnMut(&Record) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let Some(kind) = record.kind(now()).filter(|_| record.bytes() > PIECE_BYTES) else { return send(record) };
    let shortest =
        record.elements().and_then(|elements| elements.iter(kind, 0).min_by_key(|one| one.value().len()));
    let is_shortest =
        |row: &Row<'_>| shortest.is_some_and(|shortest| row.cell == Cell::Element { place: shortest.place });
    let (living, mut rows) = (record.rows(key).find(is_shortest), record.rows(key).peekable());
    while rows.peek().is_some() {
        let (mut piece, mut bytes) = (RecordBuilder::default(), 0);
        living.iter().for_each(|row| piece.add(row));
        while let Some(row) = rows.next_if(|_| bytes < PIECE_BYTES) {
            bytes += ROW_BYTES + row.body.bytes().map_or(0, <[u8]>::len);
            piece.add(&row);
        }
        send(&piece.build())?;
    }
    Ok(())
}
