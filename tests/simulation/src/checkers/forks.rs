//! Checks that the history of a string or counter never *forks*: of the rows that one-phase compare-and-sets
//! of one datacenter have computed from the same record, at most one is ever stored on any node.
//!
//! Clients observe a fork only in rare interleavings, so this check inspects the replicas instead. It covers
//! the records whose digest never recurs, which excludes absent keys and updates of collections.

use std::collections::BTreeMap;

use gyre_storage::{Cell, Record, Row, Version};

use super::receipts::RowId;
use super::{Verdict, ensure};

#[derive(Debug, Default)]
pub(crate) struct ForkChecker {
    /// The datacenter and the expected digest of each row that was proposed and is not stored yet.
    proposals: BTreeMap<RowId, (usize, u64)>,
    /// For each key hash, datacenter and expected digest, the version of the stored row.
    successors: BTreeMap<(u64, (usize, u64)), Version>,
    /// Set if a vote may be ineffective, because the ring changes or a node has lost data.
    pub(crate) is_disabled: bool,
}

impl ForkChecker {
    pub(crate) fn new(has_ring_changes: bool) -> ForkChecker {
        ForkChecker { is_disabled: has_ring_changes, ..ForkChecker::default() }
    }

    pub(crate) fn record_proposal(&mut self, row: &Row<'_>, expected_digest: u64, datacenter: usize) {
        if row.cell != Cell::Patch && expected_digest != Record::ABSENT.digest() {
            self.proposals.insert((row.key.hash64(), row.version), (datacenter, expected_digest));
        }
    }

    /// Checks a row that a node has committed.
    pub(crate) fn check_stored(&mut self, id @ (key_hash, version): RowId) -> Verdict {
        let Some(digest) = self.proposals.remove(&id).filter(|_| !self.is_disabled) else { return Ok(()) };
        let first = *self.successors.entry((key_hash, digest)).or_insert(version);
        ensure!(first == version, "the rows {first:?} and {version:?} were computed from the same record");
        Ok(())
    }
}
