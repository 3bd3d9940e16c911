//! `gyre backup`: copies the files of the nodes' checkpoints that the previous backup lacks.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read};
use std::num::NonZeroUsize;
use std::time::Instant;

use gyre_commands::error::ErrorCode;
use indicatif::HumanBytes;

use super::cut::{NodeSession, create_checkpoints};
use super::location::Location;
use super::{BackupError, PROGRESS_TEMPLATE, in_parallel};
use crate::operator::status::{CliError, NodeClient, progress_bar};

/// The options of `gyre backup`.
#[derive(Clone, Copy)]
pub struct TakeOptions {
    /// After a successful backup, delete all but this many of the cluster's newest backups.
    pub keep_count: Option<NonZeroUsize>,
    /// Share no files with the previous backup.
    pub is_full: bool,
    /// Fail if the backup is larger.
    pub bytes_max: u64,
}

/// Takes a backup of the cluster that `client` connects to. Returns a report for the operator.
pub fn take(
    client: &NodeClient,
    location: Location<'_>,
    options: TakeOptions,
) -> Result<String, BackupError> {
    let (started_at, mut repository) = (Instant::now(), location.open()?);
    repository.begin()?;
    let mut older = repository.list_by_age()?;
    let (mut sessions, mut manifest) = create_checkpoints(client)?;
    if manifest.total_bytes() > options.bytes_max {
        return Err(BackupError::NoSpace);
    }
    older.retain(|(name, older)| !name.is_empty() && older.cluster_id == manifest.cluster_id);
    let previous = older.last().filter(|_| !options.is_full).into_iter();
    let previous_files = HashMap::<_, _>::from_iter(
        previous.flat_map(|(name, manifest)| manifest.files().map(move |(path, file)| (path, (name, file)))),
    );
    let bar = progress_bar(manifest.total_bytes(), PROGRESS_TEMPLATE);
    let copied_bytes = in_parallel(sessions.iter_mut().zip(&mut manifest.nodes), |(session, node)| {
        let (dir, mut copied_bytes) = (node.store_dir(), 0);
        for file in &mut node.files {
            let path = dir.join(&file.name.0);
            if let Some(&(name, old)) = previous_files.get(&path)
                && old.is_same_sst(file)
                && repository.share(name, &path, old)
            {
                *file = old.clone();
            } else {
                let mut download = Download {
                    session,
                    name: file.name.0.clone(),
                    bytes: file.bytes,
                    hasher: blake3::Hasher::new(),
                    buffer: VecDeque::new(),
                };
                repository.put(&path, file, &mut download)?;
                file.checksum = download.hasher.finalize().to_string();
                copied_bytes += file.bytes;
            }
            bar.inc(file.bytes);
        }
        Ok(copied_bytes)
    })?;
    bar.finish_and_clear();
    let nodes = Vec::from_iter(sessions.into_iter().map(|session| session.client));
    let (name, total_bytes, seconds) =
        (location.of_backup(&manifest), manifest.total_bytes(), manifest.taken_at_ms / 1_000);
    repository.commit(manifest)?;
    let mut report = format!(
        "{name}: nodes: {}, total size: {}, copied: {}, time: {:.1} s",
        nodes.len(),
        HumanBytes(total_bytes),
        HumanBytes(copied_bytes.iter().sum()),
        started_at.elapsed().as_secs_f64()
    );
    for error in
        nodes.iter().filter_map(|node| node.query(&["GYRE", "BACKUP", "DONE", &seconds.to_string()]).err())
    {
        eprintln!("gyre: the backup is complete, but its time was not recorded: {error}");
    }
    if let Some(keep_count) = options.keep_count {
        let names = Vec::from_iter(older.into_iter().rev().skip(keep_count.get() - 1).map(|(name, _)| name));
        repository.delete(&names)?;
        names.iter().for_each(|name| report += &format!("\nDeleted the old backup {name}"));
    }
    Ok(report)
}

/// Reads one file of a checkpoint, and hashes it.
struct Download<'a> {
    session: &'a mut NodeSession,
    name: String,
    bytes: u64,
    hasher: blake3::Hasher,
    buffer: VecDeque<u8>,
}

impl Read for Download<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let offset = self.hasher.count();
        if self.buffer.is_empty() && offset < self.bytes {
            let chunk: Vec<u8> = self.session.call((&self.name, offset)).map_err(io::Error::other)?;
            if chunk.is_empty() || self.hasher.update(&chunk).count() > self.bytes {
                return Err(io::Error::other("the size of the file has changed on the node"));
            }
            self.buffer = chunk.into();
        }
        self.buffer.read(out)
    }
}

/// Takes the backup for `SAVE` or `BGSAVE` on `node`, as a client of the plaintext port with the user `default`.
pub fn take_for_save(node: &crate::worker::node::Node) -> Result<(), BackupError> {
    let (config, address) = (node.config.load_full(), node.local_member().client_addr);
    if config.port == 0 {
        return Err(BackupError::SaveUnavailable);
    }
    let password = (!config.requirepass.is_empty()).then(|| config.requirepass.expose().to_string());
    let client = NodeClient { host: address.host, port: address.port, user: None, password, tls: None };
    let (text, keep_count, bytes_max) = match config.backup_location.as_str() {
        "" => (
            config.dir.join("backups").display().to_string(),
            Some(NonZeroUsize::MIN),
            node.store.disk_stats().spare_bytes() / 2,
        ),
        location => (location.into(), None, u64::MAX),
    };
    let report = take(
        &client,
        Location { text: &text, encryption_key_file: None },
        TakeOptions { keep_count, is_full: false, bytes_max },
    )
    .map_err(|error| match error {
        BackupError::Node(CliError::Node { code: ErrorCode::NoAuth | ErrorCode::WrongPass, .. }) => {
            BackupError::SaveUnavailable
        }
        error => error,
    })?;
    tracing::info!(report, "took a backup");
    Ok(())
}
