//! `gyre restore`: writes rows back with their original versions, as if they came from a replica that had
//! been down.
//!
//! Writes and deletes that were made after the backup therefore win over the restored rows. For deletes, this
//! holds only while the cluster still has their tombstones.

use std::time::{Duration, Instant};

use gyre_storage::{Cell, KeyRef, Record, RecordBuilder, Row};
use redis::Value;

use super::contents::{Backup, now};
use super::location::Location;
use super::rollback::{Selection, roll_back};
use super::{BackupError, down_owners};
use crate::client::acl::users::is_users_key;
use crate::client::databases::is_client_db;
use crate::operator::import::server::database_sizes;
use crate::operator::import::sink::Sink;
use crate::operator::status::{NodeClient, field, key_count_text};

/// A collection is sent in chunks of about this many bytes, to keep the workers' event-loop iterations short.
const CHUNK_BYTES: usize = 128 << 10;
/// Approximate overhead of a row, in addition to its content.
const ROW_OVERHEAD_BYTES: usize = 40;
/// Interval at which [`check_age`] is repeated, because the backup may become too old during the restore.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How a restore treats the changes since the backup.
#[derive(Clone, Copy)]
pub enum RestoreMode {
    /// They are kept. With `allow_resurrection`, the backup may be so old that deleted keys reappear.
    Merge { allow_resurrection: bool },
    /// They are undone.
    Rollback,
}

/// Restores the selected keys of a backup into the cluster of the node `target`. Verifies the whole backup before it
/// changes anything, and fails if nothing has changed.
pub fn restore(
    target: &NodeClient,
    location: Location<'_>,
    selection: Selection<'_>,
    mode: RestoreMode,
) -> Result<(), BackupError> {
    // Report a wrong address or password before a long download.
    let (cluster_id, sizes) =
        (field(&target.query_json(&["GYRE", "STATUS"])?, "cluster-id"), database_sizes(target)?);
    let check_db = |db: u8| {
        if is_client_db(db) && !sizes.contains_key(&db.into()) {
            Err(BackupError::NoDatabase { db })
        } else {
            Ok(())
        }
    };
    selection.db.map_or(Ok(()), check_db)?;
    let may_be_foreign = matches!(mode, RestoreMode::Merge { .. }) || sizes.values().all(|size| *size == 0);
    let backup = location.fetch(Some(&cluster_id), may_be_foreign)?;
    backup.for_each_key(|db, key, _| if selection.contains(db, key) { check_db(db) } else { Ok(()) })?;
    match mode {
        RestoreMode::Merge { allow_resurrection } => merge(target, &backup, selection, allow_resurrection),
        RestoreMode::Rollback => roll_back(target, &backup, selection),
    }
}

fn merge(
    target: &NodeClient,
    backup: &Backup,
    selection: Selection<'_>,
    allow_resurrection: bool,
) -> Result<(), BackupError> {
    let (started, mut key_count) = (Instant::now(), 0);
    let status = target.query_json(&["GYRE", "STATUS"])?;
    let down_addresses: Vec<String> = down_owners(&status).map(|node| field(node, "address")).collect();
    if !down_addresses.is_empty() {
        return Err(BackupError::NodesDown { down_owners: down_addresses.join(", ") });
    }
    let is_other_cluster = field(&status, "cluster-id") != backup.manifest.cluster_id;
    let is_new_cluster = is_other_cluster && database_sizes(target)?.values().all(|size| *size == 0);
    let (mut sink, mut restore_users_command, mut next_age_check_at) =
        (Sink::open(target, false)?, None, started);
    backup.for_each_key(|db, key, record| {
        if !selection.contains(db, key) {
            return Ok(());
        }
        key_count += u64::from(is_client_db(db));
        if !allow_resurrection && !is_new_cluster && Instant::now() >= next_age_check_at {
            check_age(target, backup)?;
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
        let users_summary = sink.drain()?;
        if users_summary.keys_written > 0 {
            println!(
                "Restored the ACL users. The user default now also has the passwords and rules from the backup."
            );
        }
        summary.add(users_summary);
    }
    summary.check_no_failures()?;
    if summary.keys_written == 0 {
        return Err(BackupError::NothingMerged);
    }
    println!(
        "Merged {} from {} into the cluster in {:.1} s. Newer writes and deletions took precedence.",
        key_count_text(key_count),
        backup.manifest.name(),
        started.elapsed().as_secs_f64()
    );
    if is_other_cluster && !is_new_cluster {
        println!(
            "The cluster's existing keys were kept. A restore deletes nothing, not even keys that an earlier \
             restore has added."
        );
    }
    if summary.keys_skipped > 0 {
        println!(
            "The cluster already had some keys, or has changed or flushed them since the backup. To undo that, use --rollback."
        );
    }
    Ok(())
}

/// Checks that the backup is recent enough that it cannot bring back a deleted key: each tombstone must be in
/// the backup or still in the cluster. The backup includes all deletes up to the time `deletions-until-ms` in
/// its manifest. `GYRE TOMBSTONE-CUTOFF` returns the time up to which a node may have purged tombstones. On
/// every node, that cutoff must be earlier than `deletions-until-ms`.
fn check_age(target: &NodeClient, backup: &Backup) -> Result<(), BackupError> {
    let deletes_until_ms = backup.manifest.deletions_until_ms;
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
