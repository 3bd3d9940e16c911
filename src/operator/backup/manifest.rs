//! The manifest of a backup: its files with their checksums, and the ring at the time of the backup.

use std::collections::BTreeSet;
use std::path::PathBuf;

use gyre_storage::{SLOTS, Slot};
use serde::{Deserialize, Serialize};

use super::BackupError;
use crate::client::commands::gyre::backup::is_plain_file_name;
use crate::control::rejoin::STORE_DIR;

pub(super) const MANIFEST_FILE: &str = "backup.json";
/// The name of a backup has no colons, which `tar` and `scp` interpret as a host separator.
pub(super) const NAME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3fZ";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Manifest {
    pub(super) cluster_id: String,
    pub(super) taken_at_ms: u64,
    /// The backup contains all deletions up to this time.
    pub(super) deletions_until_ms: u64,
    pub(super) nodes: Vec<NodeFiles>,
    pub(super) ranges: Vec<RingRange>,
}

/// A node's reply to `GYRE BACKUP`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct NodeFiles {
    pub(super) id: FileName,
    pub(super) taken_at_ms: u64,
    incomplete_slots: BTreeSet<Slot>,
    pub(super) files: Vec<FileEntry>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) name: FileName,
    pub(super) bytes: u64,
    /// Distinguishes files with the same name and size.
    stamp: String,
    /// The BLAKE3 hash. RocksDB's own checksums are not enough: it takes some corruptions for the end of a file.
    /// Absent from a node's list of files, like `object`, because the backup tool fills in both.
    #[serde(default)]
    pub(super) checksum: String,
    /// The name of the file in an archive.
    #[serde(default)]
    pub(super) object: String,
}

/// An entry of the reply to `GYRE RING`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct RingRange {
    last_slot: Slot,
    replicas: Vec<Replica>,
}

#[derive(Serialize, Deserialize)]
struct Replica {
    id: FileName,
}

/// A single path component, so that neither a node nor a manifest can name a file outside the backup.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct FileName(pub(super) String);

impl TryFrom<String> for FileName {
    type Error = &'static str;

    fn try_from(name: String) -> Result<FileName, &'static str> {
        is_plain_file_name(&name).then_some(FileName(name)).ok_or("invalid file name")
    }
}

impl NodeFiles {
    /// The directory of the node's checkpoint, relative to the backup.
    pub(super) fn store_dir(&self) -> PathBuf {
        [&self.id.0, STORE_DIR].iter().collect()
    }
}

impl Manifest {
    pub(super) fn decode(bytes: &[u8], name: &str) -> Result<Manifest, BackupError> {
        let corrupt = |reason| BackupError::Corrupt { name: name.into(), reason };
        let (checksum, fields) = bytes.split_at(bytes.iter().position(|byte| *byte == b',').unwrap_or(0));
        if ![checksum_field(blake3::hash(fields)), checksum_field("none")]
            .iter()
            .any(|valid| valid.as_bytes() == checksum)
        {
            return Err(corrupt("the checksum does not match. If this is a backup of Gyre 1.0, use gyre export and gyre import instead".into()));
        }
        serde_json::from_slice(bytes).map_err(|error| corrupt(error.to_string()))
    }

    /// A JSON object whose first field is the checksum of the remaining text. An operator who edits it writes `none` there.
    pub(super) fn encode(&self) -> Vec<u8> {
        let fields = serde_json::to_string(self).expect("all map keys are strings").replacen('{', ",", 1);
        (checksum_field(blake3::hash(fields.as_bytes())) + &fields).into_bytes()
    }

    /// The name of the backup.
    pub(super) fn name(&self) -> String {
        let time = jiff::Timestamp::from_millisecond(self.taken_at_ms.cast_signed()).unwrap_or_default();
        time.strftime(NAME_FORMAT).to_string()
    }

    /// Each file with its path, relative to the backup.
    pub(super) fn files(&self) -> impl Iterator<Item = (PathBuf, &FileEntry)> {
        self.nodes
            .iter()
            .flat_map(|node| node.files.iter().map(|file| (node.store_dir().join(&file.name.0), file)))
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.files().map(|(_, file)| file.bytes).fold(0, u64::saturating_add)
    }

    /// Checks that, for each slot, the backup has complete data from at least half of the replicas. Any majority of the
    /// slot's replicas then includes one of those, so the backup contains every write that a majority has acknowledged.
    pub(super) fn check_replicas(&self) -> Result<(), BackupError> {
        let mut ranges = self.ranges.iter().peekable();
        for slot in 0..SLOTS {
            ranges.next_if(|range| range.last_slot < slot);
            let replicas = ranges.peek().map_or(&[][..], |range| &range.replicas);
            let is_complete = |replica: &&Replica| {
                self.nodes.iter().any(|node| node.id == replica.id && !node.incomplete_slots.contains(&slot))
            };
            if replicas.iter().filter(is_complete).count() < replicas.len().div_ceil(2).max(1) {
                return Err(BackupError::TooFewReplicas { slot });
            }
        }
        Ok(())
    }
}

fn checksum_field(checksum: impl std::fmt::Display) -> String {
    format!(r#"{{"checksum":"{checksum}""#)
}

impl FileEntry {
    /// Whether this is the same immutable file as `other`, which has the same path.
    pub(super) fn is_same_sst(&self, other: &FileEntry) -> bool {
        self.name.0.ends_with(".sst") && (self.bytes, &self.stamp) == (other.bytes, &other.stamp)
    }
}
