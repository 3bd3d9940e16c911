//! `gyre restore`: writes rows back with their original versions, as if they came from a replica that had
//! been down.
//!
//! Writes and deletes that were made after the backup therefore win over the restored rows. For deletes, this
//! holds only while the cluster still has their tombstones.

use std::path::Path;
use std::time::{Duration, Instant};

use gyre_storage::{Cell, KeyRef, Record, RecordBuilder, Row};
use redis::{Connection, RedisError, Value};

use super::contents::now;
use super::{Backup, BackupError, MANIFEST_FILE, down_owners, number_field};
use crate::client::acl::users::is_users_key;
use crate::operator::import::server::databases;
use crate::operator::import::sink::{self, Sink};
use crate::operator::status::{NodeClient, field, key_count_text};

/// A collection is sent in chunks of about this many bytes, to keep the workers' event-loop iterations short.
const CHUNK_BYTES: usize = 128 << 10;
/// Approximate overhead of a row, in addition to its content.
const ROW_OVERHEAD_BYTES: usize = 40;
/// Interval at which [`check_age`] is repeated, because the backup may become too old during the restore.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Restores a backup into the cluster of the node `target`. `dir` is either one backup, or a directory of
/// backups, of which the newest is restored. With `allow_resurrection`, proceeds even if the backup is so old
/// that deleted keys may reappear.
pub fn restore(target: &NodeClient, dir: &Path, allow_resurrection: bool) -> Result<(), BackupError> {
    let started = Instant::now();
    let backup =
        if dir.join(MANIFEST_FILE).exists() { Some(Backup::open(dir)?) } else { Backup::newest(dir)? };
    let backup = backup.ok_or_else(|| BackupError::NoBackup { dir: dir.to_path_buf() })?;
    let status = target.query_json(&["GYRE", "STATUS"])?;
    let down_addresses: Vec<String> = down_owners(&status).map(|node| field(node, "address")).collect();
    if !down_addresses.is_empty() {
        return Err(BackupError::NodesDown { down_owners: down_addresses.join(", ") });
    }
    let is_other_cluster = status.get("cluster-id") != backup.manifest.get("cluster-id");
    let is_new_cluster = is_other_cluster
        && is_cluster_empty(&mut sink::connect(target)?).map_err(|error| target.error(&error))?;
    let (mut sink, mut restore_users_command, mut next_age_check_at) =
        (Sink::open(target, false)?, None, started);
    let key_count = backup.for_each_key(|db, key, record| {
        if !allow_resurrection && !is_new_cluster && Instant::now() >= next_age_check_at {
            check_age(target, &backup)?;
            next_age_check_at = Instant::now() + AGE_CHECK_INTERVAL;
        }
        if is_users_key(db, key) {
            restore_users_command = Some(restore_command(db, key, &record));
            return Ok(());
        }
        send_in_chunks(KeyRef::new(db, key), &record, |rows| {
            Ok(sink.queue_command(0, key, &restore_command(db, key, rows))?)
        })
    })?;
    let mut summary = sink.drain()?;
    // Restore the ACL users last, because they replace the cluster's current users. Afterward, the user that
    // runs the restore may no longer have access.
    if let Some(restore_users_command) = restore_users_command {
        let mut sink = Sink::open(target, false)?;
        sink.queue_command(0, b"ACL users", &restore_users_command)?;
        summary.add(sink.drain()?);
    }
    summary.check_no_failures()?;
    println!(
        "Merged {} from {} into the cluster in {:.1} s. Newer writes and deletions took precedence.",
        key_count_text(key_count),
        backup.dir.display(),
        started.elapsed().as_secs_f64()
    );
    if is_other_cluster && !is_new_cluster {
        println!(
            "The cluster's existing keys were kept. A restore deletes nothing, not even keys that an earlier \
             restore has added."
        );
    }
    // The cluster skips a restored key only if the key's database was flushed after the backup.
    if summary.keys_skipped > 0 {
        println!(
            "Some or all keys were not restored, because they were flushed after the backup. Restore into a new cluster to recover them."
        );
    }
    Ok(())
}

fn is_cluster_empty(connection: &mut Connection) -> Result<bool, RedisError> {
    let mut pipeline = redis::pipe();
    for db in databases(connection)?.0 {
        pipeline.cmd("SELECT").arg(db).ignore().cmd("DBSIZE");
    }
    Ok(pipeline.query::<Vec<u64>>(connection)?.iter().all(|key_count| *key_count == 0))
}

/// Checks that the backup is recent enough that it cannot bring back a deleted key: each tombstone must be in
/// the backup or still in the cluster. The backup includes all deletes up to the time `deletions-until-ms` in
/// its manifest. `GYRE TOMBSTONE-CUTOFF` returns the time up to which a node may have purged tombstones. On
/// every node, that cutoff must be earlier than `deletions-until-ms`.
fn check_age(target: &NodeClient, backup: &Backup) -> Result<(), BackupError> {
    let deletes_until_ms = number_field(&backup.manifest, "deletions-until-ms")?;
    for node in target.live_nodes()? {
        if !matches!(node.query(&["GYRE", "TOMBSTONE-CUTOFF"])?, Value::Int(cutoff_ms) if cutoff_ms.unsigned_abs() < deletes_until_ms)
        {
            return Err(BackupError::TooOld);
        }
    }
    Ok(())
}

/// Builds a `GYRE RESTORE` command. The database is an argument, because clients cannot SELECT the internal
/// databases of scripts and users.
fn restore_command(db: u8, key: &[u8], rows: &Record) -> redis::Cmd {
    let mut restore_command = redis::cmd("GYRE");
    restore_command.arg("RESTORE").arg(key).arg(u32::from(db)).arg(rows.encoded());
    restore_command
}

/// Splits `record` into chunks whose union is `record`, and calls `send` with each.
///
/// Chunks may arrive in any order, so each chunk includes one live element of the collection (the shortest
/// one). Otherwise a replica that has so far received only old tombstones could conclude that the key was
/// deleted long ago, and tombstone GC would remove the key.
fn send_in_chunks(
    key: KeyRef<'_>,
    record: &Record,
    mut send: impl FnMut(&Record) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let Some(kind) = record.collection_kind(now()).filter(|_| record.bytes() > CHUNK_BYTES) else {
        return send(record);
    };
    let shortest_element = record
        .elements()
        .and_then(|elements| elements.iter(kind, 0).min_by_key(|element| element.value().len()));
    let is_shortest = |row: &Row<'_>| {
        shortest_element.is_some_and(|shortest_element| row.cell == Cell::Element { id: shortest_element.id })
    };
    let (live_row, mut rows) = (record.rows(key).find(is_shortest), record.rows(key).peekable());
    while rows.peek().is_some() {
        let (mut chunk, mut bytes) = (RecordBuilder::default(), 0);
        live_row.iter().for_each(|row| chunk.add(row));
        while let Some(row) = rows.next_if(|_| bytes < CHUNK_BYTES) {
            bytes += ROW_OVERHEAD_BYTES + row.body.bytes().map_or(0, <[u8]>::len);
            chunk.add(&row);
        }
        send(&chunk.build())?;
    }
    Ok(())
}
