//! How far the replication of a shard has come.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::operator::import::TransferSummary;

/// A position in a replication stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) replication_id: String,
    /// The number of bytes of the stream up to here.
    pub(super) offset: u64,
    /// The selected database.
    pub(super) db: u64,
}

/// The state that the threads of one shard share with the main thread.
#[derive(Default)]
pub(super) struct Progress {
    /// The cluster has all writes up to this position. `None` until a snapshot has been imported.
    pub(super) applied: Option<Position>,
    pub(super) is_linked: bool,
    /// Makes the link request a new snapshot.
    pub(super) needs_snapshot: bool,
    /// The number of replicated writes other than deletions. Expiry causes deletions even without any client.
    pub(super) write_count: u64,
    pub(super) summary: TransferSummary,
}

/// The contents of the `--state` file.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedState {
    pub(super) cluster_id: String,
    pub(super) only_db: Option<u64>,
    /// By the address of the shard.
    pub(super) positions: BTreeMap<String, Option<Position>>,
}

impl SavedState {
    /// Returns `None` if the file does not exist.
    pub(super) fn load(path: &Path) -> io::Result<Option<SavedState>> {
        match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }

    pub(super) fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.as_file().sync_all()?;
        Ok(file.persist(path).map(drop)?)
    }
}
