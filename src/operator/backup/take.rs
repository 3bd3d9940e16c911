//! `gyre backup`: takes checkpoints (consistent snapshots of the store's files) on all nodes concurrently,
//! and downloads the files that the previous backup lacks.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Instant;
use std::{panic, thread};

use indicatif::{HumanBytes, HumanCount, ProgressBar};
use redis::Connection;
use serde_json::Value as Json;

use super::{
    Backup, BackupError, MANIFEST_FILE, PARTIAL_DIR, SST_SUFFIX, down_owners, file_error, file_name_field,
    number_field,
};
use crate::operator::import::sink;
use crate::operator::status::{NodeClient, field, json, list_field, progress_bar};

const PROGRESS_TEMPLATE: &str = "{bar:30} {bytes} of {total_bytes}  {bytes_per_sec}  {eta} left";
/// Timestamp format of a backup's name. Avoids colons, which `tar` and `scp` interpret as a host separator.
const NAME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3fZ";

/// Takes a backup of the cluster that `client` connects to, and stores it in `dir`. The backup is written to
/// the subdirectory [`PARTIAL_DIR`], and gets its final name only after it is complete and has been verified
/// by reading every key.
pub fn take(client: &NodeClient, dir: &Path) -> Result<(), BackupError> {
    if dir.to_string_lossy().contains("://") {
        return Err(BackupError::DestinationIsUrl { dir: dir.to_path_buf() });
    }
    let _lock = lock(dir)?;
    // Remove the files of a failed backup, which could fill the disk. If the removal fails, the next backup
    // tries again and reports the error.
    take_under_lock(client, dir).inspect_err(|_| drop(fs::remove_dir_all(dir.join(PARTIAL_DIR))))
}

fn take_under_lock(client: &NodeClient, dir: &Path) -> Result<(), BackupError> {
    let (started, final_dir) =
        (Instant::now(), dir.join(jiff::Timestamp::now().strftime(NAME_FORMAT).to_string()));
    let partial_dir = dir.join(PARTIAL_DIR);
    if partial_dir.exists() {
        fs::remove_dir_all(&partial_dir).map_err(file_error(&partial_dir))?;
    }
    // Make the directory accessible only to its owner, because the backup contains all keys, and Gyre's ACLs
    // do not apply to files.
    DirBuilder::new().mode(0o700).create(&partial_dir).map_err(file_error(&partial_dir))?;
    let (mut sources, manifest) = create_checkpoints(client)?;
    let (previous, mut backup) = (Backup::newest(dir)?, Backup { dir: partial_dir, manifest });
    let files = backup.nodes().iter().flat_map(|node| list_field(node, "files"));
    let total_bytes = files.map(|file| number_field(file, "bytes")).sum::<Result<u64, _>>()?;
    let bar = progress_bar(total_bytes, PROGRESS_TEMPLATE);
    let downloaded_bytes: u64 =
        in_parallel(&mut sources, |source| source.copy_files(&backup, previous.as_ref(), &bar))?.iter().sum();
    bar.finish_and_clear();
    drop(sources);
    backup.record_checksums()?;
    let key_count = backup.for_each_key(|_, _, _| Ok(()))?;
    let path = backup.dir.join(MANIFEST_FILE);
    fs::write(&path, backup.manifest.to_string()).map_err(file_error(&path))?;
    sync(&path)?;
    sync(&backup.dir)?;
    fs::rename(&backup.dir, &final_dir).map_err(file_error(&final_dir))?;
    sync(dir)?;
    println!(
        "{}: keys: {}, nodes: {}, total size: {}, downloaded: {}, time: {:.1} s",
        final_dir.display(),
        HumanCount(key_count),
        backup.nodes().len(),
        HumanBytes(total_bytes),
        HumanBytes(downloaded_bytes),
        started.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Takes a checkpoint on every node that is up. Returns those nodes and the manifest.
fn create_checkpoints(client: &NodeClient) -> Result<(Vec<CheckpointSource>, Json), BackupError> {
    let ring = client.query_json(&["GYRE", "RING"])?;
    let status = client.query_json(&["GYRE", "STATUS"])?;
    let sources = in_parallel(client.live_nodes()?, CheckpointSource::create_checkpoint)?;
    if client.query_json(&["GYRE", "STATUS"])?.get("epoch") != ring.get("epoch") {
        return Err(BackupError::RingChanged);
    }
    let mut downtime_seconds = 0;
    for node in down_owners(&status) {
        eprintln!(
            "gyre: {} is down: writes that reached only that node are not in this backup",
            field(node, "address")
        );
        downtime_seconds = downtime_seconds.max(number_field(node, "down-seconds").unwrap_or_default());
    }
    let nodes: Vec<&Json> = sources.iter().map(|source| &source.node_info).collect();
    let taken_at =
        nodes.iter().filter_map(|node| number_field(node, "taken-at-ms").ok()).min().unwrap_or_default();
    let manifest = serde_json::json!({
        "cluster-id": ring.get("cluster-id"),
        "taken-at-ms": taken_at,
        "deletions-until-ms": taken_at.saturating_sub(downtime_seconds.saturating_mul(1_000)),
        "nodes": nodes,
        "ranges": ring.get("ranges"),
    });
    Ok((sources, manifest))
}

/// A node that has taken a checkpoint, and the connection over which the checkpoint's files are downloaded.
struct CheckpointSource {
    client: NodeClient,
    connection: Connection,
    /// The node's reply to `GYRE BACKUP`, which gives the node's ID and lists the files of its checkpoint.
    node_info: Json,
}

impl CheckpointSource {
    fn create_checkpoint(client: NodeClient) -> Result<CheckpointSource, BackupError> {
        let mut connection = sink::connect(&client)?;
        let reply = redis::cmd("GYRE").arg("BACKUP").query(&mut connection);
        Ok(CheckpointSource {
            node_info: json(&reply.map_err(|error| client.error(&error))?),
            client,
            connection,
        })
    }

    /// Copies the checkpoint's files into `backup`. Returns the number of bytes downloaded, which excludes
    /// the files that were hard-linked from the `previous` backup.
    fn copy_files(
        &mut self,
        backup: &Backup,
        previous: Option<&Backup>,
        bar: &ProgressBar,
    ) -> Result<u64, BackupError> {
        let (node_info, mut downloaded_bytes) = (self.node_info.clone(), 0);
        let store = backup.store_dir(&node_info)?;
        fs::create_dir_all(&store).map_err(file_error(&store))?;
        let previous_store = previous.and_then(|previous| {
            let previous_node =
                previous.nodes().iter().find(|entry| entry.get("id") == node_info.get("id"))?;
            Some((previous.store_dir(previous_node).ok()?, list_field(previous_node, "files")))
        });
        for file in list_field(&node_info, "files") {
            let (name, bytes) = (file_name_field(file, "name")?, number_field(file, "bytes")?);
            let destination = store.join(&name);
            // Only SST files are immutable, so only they can be shared with the previous backup. Fall back to
            // downloading if the file system has no hard links.
            let previous_copy = previous_store
                .as_ref()
                .filter(|(_, files)| name.ends_with(SST_SUFFIX) && files.contains(file));
            if previous_copy.is_none_or(|(previous_dir, _)| {
                fs::hard_link(previous_dir.join(&name), &destination).is_err()
            }) {
                self.download(&name, bytes, &destination)?;
                downloaded_bytes += bytes;
            }
            bar.inc(bytes);
        }
        store.ancestors().take(2).try_for_each(sync)?;
        Ok(downloaded_bytes)
    }

    fn download(&mut self, name: &str, bytes: u64, destination: &Path) -> Result<(), BackupError> {
        let (mut file, mut offset) = (File::create_new(destination).map_err(file_error(destination))?, 0);
        while offset < bytes {
            let chunk = redis::cmd("GYRE").arg("BACKUP").arg(name).arg(offset).query(&mut self.connection);
            let chunk: Vec<u8> = chunk.map_err(|error| self.client.error(&error))?;
            if chunk.is_empty() {
                return Err(file_error(destination)(io::ErrorKind::UnexpectedEof.into()));
            }
            file.write_all(&chunk).map_err(file_error(destination))?;
            offset += chunk.len() as u64;
        }
        file.sync_all().map_err(file_error(destination))
    }
}

/// Runs `work` on all `items` in parallel, one thread per item.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T, BackupError> + Sync,
) -> Result<Vec<T>, BackupError> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)))
            .collect()
    })
}

/// Creates `dir` and locks it against concurrent backups until the returned file is dropped.
fn lock(dir: &Path) -> Result<File, BackupError> {
    let create_result =
        if dir.is_file() { Err(std::io::ErrorKind::NotADirectory.into()) } else { fs::create_dir_all(dir) };
    let file = create_result.and_then(|()| File::create(dir.join(".lock"))).map_err(file_error(dir))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(BackupError::BackupInProgress { dir: dir.to_path_buf() }),
        Err(TryLockError::Error(error)) => Err(file_error(dir)(error)),
    }
}

fn sync(path: &Path) -> Result<(), BackupError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(file_error(path))
}
