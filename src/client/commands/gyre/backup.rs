//! The server side of `gyre backup` and `gyre restore`.
//!
//! A backup copies a *checkpoint*, which is a consistent snapshot of the files of a node's store. Clients
//! cannot choose where a checkpoint is created: it is stored inside the data directory, in a subdirectory
//! named after the ID of the connection that created it. Only that connection can read the checkpoint. When
//! the connection closes, the checkpoint is deleted.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::level::Consistency;
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::tracking::UNKNOWN_VERSION;
use gyre_commands::args::{is_keyword, number, parse_i64};
use gyre_commands::environment::read_pages;
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult, table};
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{Body, Cell, KeyRef, Record, SLOTS, Store};
use tokio::task::{spawn_blocking, spawn_local};

use crate::client::context::outcome_error;
use crate::client::databases::is_client_db;
use crate::client::state::CommandContext;
use crate::worker::node::Node;

/// The subdirectory of the data directory that holds the checkpoints.
const CHECKPOINTS_DIR: &str = "checkpoints";
/// The maximum number of bytes of a checkpoint file in one reply.
const CHUNK_BYTES: u64 = 1 << 20;
/// How often to check whether the connection that owns a checkpoint is still open.
const CONNECTION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `GYRE BACKUP` creates a checkpoint and lists its files. `GYRE BACKUP file offset` returns a chunk of one
/// file. The other forms are the steps around the checkpoint (`docs/decisions/backups.md`):
///
/// - `FLUSH` flushes the memtables, so that the checkpoint takes less time.
/// - `PAUSE` delays new writes, and returns whether it did. `RESUME` returns whether the pause has lasted.
/// - `TRANSACTIONS` returns the number of transactions so far, or null while one is unfinished.
/// - `DONE seconds` records the time of a complete backup.
pub async fn backup(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    if let Some(user) = cx.restricted_user()
        && !table::resolve(args.args())
            .is_ok_and(|command| user.may_run_and_read_all_keys(command, args.args()))
    {
        return Err(CommandError::text("NOPERM a backup requires permission to read all keys"));
    }
    let connection =
        cx.connection().ok_or(CommandError::text("ERR a backup requires a client connection"))?;
    let client_id = connection.session.borrow().settings.id;
    let dir = cx.node().config.load().dir.join(CHECKPOINTS_DIR).join(client_id.to_string());
    let (backups, store, now) = (&cx.shared().backups, Arc::clone(&cx.node().store), cx.worker().now());
    let is_step = |name| is_keyword(args.get(2), name);
    match args.len() {
        3 if is_step("FLUSH") => {
            run_blocking(move || store.flush_memtables().map(|()| Reply::Ok).map_err(io::Error::other)).await
        }
        3 if is_step("PAUSE") => Ok(Reply::flag(backups.pause(client_id, now.mono))),
        3 if is_step("RESUME") => Ok(Reply::flag(backups.resume(client_id, now.mono))),
        3 if is_step("TRANSACTIONS") => {
            Ok(cx.node().transactions.quiescent_count().map_or(Reply::Null, number))
        }
        4 if is_step("DONE") => {
            let (seconds, shared) = (
                parse_i64(args.get(3))?.unsigned_abs().min(now.wall.0 / 1_000),
                Arc::clone(&cx.connections().shared),
            );
            run_blocking(move || {
                shared.backups.record(&store, seconds).map(|()| Reply::Ok).map_err(io::Error::other)
            })
            .await
        }
        2 => create_backup_checkpoint(cx, dir).await,
        4 => {
            let name = str::from_utf8(args.get(2)).ok().filter(|name| is_plain_file_name(name));
            let file = dir.join(name.ok_or(CommandError::text("ERR invalid checkpoint file name"))?);
            let offset = u64::try_from(parse_i64(args.get(3))?).map_err(|_| CommandError::NOT_AN_INTEGER)?;
            run_blocking(move || read_chunk(&file, offset)).await
        }
        _ => Err(CommandError::SYNTAX),
    }
}

/// Whether `name` is a single path component, so that it cannot escape the directory that it is joined to.
pub fn is_plain_file_name(name: &str) -> bool {
    Path::new(name).file_name().is_some_and(|file_name| file_name == name)
}

async fn create_backup_checkpoint(cx: &CommandContext, dir: PathBuf) -> CommandResult {
    if cx.node().is_expired() {
        return Err(CommandError::text(
            "ERR cannot back up an expired member: this node was down for too long",
        ));
    }
    let (store, checkpoint_dir, now) = (Arc::clone(&cx.node().store), dir.clone(), cx.now());
    let incomplete_slots = Vec::from_iter(store.incomplete_slots().iter().map(|slot| number(slot.into())));
    let files = run_blocking(move || create_and_list_checkpoint(&store, &checkpoint_dir)).await?;
    spawn_local(remove_when_disconnected(cx.clone(), dir));
    let id = Reply::text(cx.node().id.to_string());
    Ok(Reply::map([
        ("id", id),
        ("taken-at-ms", number(now.0)),
        ("incomplete-slots", Reply::Array(incomplete_slots)),
        ("files", files),
    ]))
}

fn create_and_list_checkpoint(store: &Store, checkpoint_dir: &Path) -> io::Result<Reply> {
    checkpoint_dir.parent().map_or(Ok(()), fs::create_dir_all)?;
    store.checkpoint(checkpoint_dir).map_err(io::Error::other)?;
    let describe = |entry: fs::DirEntry| {
        let metadata = entry.metadata()?;
        Ok(Reply::map([
            ("name", Reply::text(entry.file_name().to_string_lossy().into_owned())),
            ("bytes", number(metadata.len())),
            // The `stamp` field (inode number and modification time) identifies the file across backups. The
            // name alone is not enough, because file names are reused when a store is recreated.
            (
                "stamp",
                Reply::text(format!("{}@{}.{:09}", metadata.ino(), metadata.mtime(), metadata.mtime_nsec())),
            ),
        ]))
    };
    let files =
        fs::read_dir(checkpoint_dir).and_then(|entries| entries.map(|entry| describe(entry?)).collect());
    files.map(Reply::Array).inspect_err(|_| remove_dir_or_warn(checkpoint_dir))
}

fn read_chunk(path: &Path, offset: u64) -> io::Result<Reply> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(offset))?;
    file.take(CHUNK_BYTES).read_to_end(&mut bytes)?;
    Ok(Reply::Bulk(bytes))
}

async fn run_blocking(work: impl FnOnce() -> io::Result<Reply> + Send + 'static) -> CommandResult {
    let result = spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| text_error(format!("ERR cannot create or read the checkpoint: {error}")))
}

async fn remove_when_disconnected(cx: CommandContext, dir: PathBuf) {
    cx.shared().backups.checkpoint_count.fetch_add(1, Ordering::Relaxed);
    while cx.connection().is_some() {
        tokio::time::sleep(CONNECTION_POLL_INTERVAL).await;
    }
    cx.shared().backups.checkpoint_count.fetch_sub(1, Ordering::Relaxed);
    spawn_blocking(move || remove_dir_or_warn(&dir));
}

/// Removes the checkpoints that an earlier process left in the data directory `dir`.
pub fn remove_checkpoints(dir: &Path) {
    remove_dir_or_warn(&dir.join(CHECKPOINTS_DIR));
}

fn remove_dir_or_warn(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "cannot remove a checkpoint");
    }
}

/// `GYRE TOMBSTONE-CUTOFF`: returns a time in Unix milliseconds. This node has purged, or will soon purge,
/// the tombstones that were written up to that time. Restoring a backup that was taken at or before that time
/// can bring deleted keys back.
pub fn tombstone_cutoff(node: &Node) -> Reply {
    let grace_ms = node.config.load().tombstone_grace_seconds().saturating_mul(1_000);
    // Tombstones are normally kept for the grace period (`tombstone-grace`). But the grace period may have
    // been shorter in the past, in which case newer tombstones may already have been purged. So use the later
    // of two times: the current time minus the grace period, and the newest GC watermark of any slot.
    let watermarks = (0..SLOTS).map(|slot| node.store.gc_watermark(slot).hidden.millis());
    let purged_up_to_ms = watermarks.fold(node.now().wall.0.saturating_sub(grace_ms), u64::max);
    // A backup may lack a deletion that was still in flight when the backup was taken. Tombstone GC assumes
    // that a write is in flight for at most a sixth of the grace period, so add the same margin here.
    number(purged_up_to_ms.saturating_add(grace_ms / 6))
}

/// `GYRE RESTORE key database rows`, where `rows` is an [encoded](Record::encoded) record from a backup.
/// Writes the rows with their original versions. Returns null if that adds no data, because a replica
/// already had the same or newer rows, or because the database has been flushed since.
pub async fn restore(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    // Only a user with all permissions may restore. Any other user could gain permissions by overwriting the
    // key that stores the ACL users.
    if cx.restricted_user().is_some() {
        return Err(CommandError::text("ERR restoring a backup requires a user with all permissions"));
    }
    let node = cx.node();
    let db_exists = |db: &u8| !is_client_db(*db) || usize::from(*db) < node.config.load().databases;
    let db = u8::try_from(parse_i64(args.get(3))?).ok().filter(db_exists);
    let key = KeyRef::new(db.ok_or(CommandError::text("ERR DB index is out of range"))?, args.get(2));
    let rows = Record::decode(args.get(4)).ok().filter(|rows| rows.rows(key).next().is_some());
    let rows = rows.ok_or(CommandError::text("ERR Bad data format"))?;
    if rows.newest_version() <= node.store.flush_version(key.db) {
        return Ok(Reply::Null);
    }
    // Reject a row whose timestamp is too far in the future, because later writes would have lower versions
    // and so could not overwrite that row.
    if node.clock.observe(rows.newest_version().hlc, cx.now()).is_err() {
        return Err(CommandError::text(
            "ERR the key's timestamp is in the future according to this node's clock",
        ));
    }
    let is_redundant = is_redundant(cx, key, &rows).await;
    cx.worker().wait_for_send_capacity(rows.bytes()).await;
    match cx
        .await_write(cx.worker().execute(|core, shell, now, tag| core.restore(shell, now, tag, key, rows)))
        .await
    {
        Outcome::Written(_) => {
            cx.invalidate_key(key, UNKNOWN_VERSION).await;
            Ok(if is_redundant { Reply::Null } else { Reply::Ok })
        }
        other => Err(outcome_error(other)),
    }
}

/// Whether a replica of `key` is known to have the values in `rows`, or newer ones.
async fn is_redundant(cx: &CommandContext, key: KeyRef<'_>, rows: &Record) -> bool {
    let ids = || {
        Some(
            rows.rows(key)
                .filter_map(|row| if let Cell::Element { id } = row.cell { Some(id) } else { None })
                .collect(),
        )
    };
    let cx = cx.with_levels(Levels { read: Consistency::One, ..cx.levels() });
    let (Ok(stored), rows) = (cx.read_elements(key.db, key.key, ReadMode::Record, ids).await, rows.clone())
    else {
        return false;
    };
    let covers = move |_: &[&[u8]]| {
        Ok(rows.rows(KeyRef::new(0, b"")).all(|row| row.body == Body::Tombstone || stored.covers(&row)))
    };
    read_pages(&cx, &[], covers).await.unwrap_or(false)
}
