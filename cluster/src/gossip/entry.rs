//! Versioned gossip entries: one node's state as other nodes store it.
//!
//! An *entry* is one item of a node's state, such as its health. Only that node writes its entries. It
//! numbers its updates within each incarnation (one run of its process), and the *version* of an entry is the
//! number of the update that wrote it. A peer therefore only needs to report the highest version that it has
//! received: the entries that it lacks are exactly those with a higher version. This is Scuttlebutt
//! reconciliation (van Renesse, Dumitriu, Gough and Thomas, "Efficient Reconciliation and Flow Control for
//! Anti-Entropy Protocols", LADIS 2008).

use std::sync::Arc;

use super::node_state;
use crate::wire::{Malformed, Reader, put_varint, varint_bytes};

/// Maximum number of entries per node, including entries of kinds that later releases of Gyre may add.
pub const ENTRIES_MAX: usize = 32;
/// Maximum size of an entry's value.
pub const ENTRY_BYTES_MAX: usize = 512;
/// Maximum total size of the values of one node's entries. This limit ensures that all of a node's entries
/// fit in one message.
pub const ENTRIES_TOTAL_BYTES_MAX: usize = 2_048;

/// One versioned item of a node's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipEntry {
    /// Which item of the state this is, such as the store's health. A node has one entry of each kind.
    pub kind: u8,
    /// The number of the update that wrote this entry, starting at 1.
    pub version: u64,
    /// The value, in the encoding of its kind. At most [`ENTRY_BYTES_MAX`] bytes.
    pub value: Box<[u8]>,
}

impl GossipEntry {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind);
        put_varint(out, self.version);
        put_varint(out, self.value.len() as u64);
        out.extend_from_slice(&self.value);
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        1 + varint_bytes(self.version) + varint_bytes(self.value.len() as u64) + self.value.len()
    }

    /// Decodes an entry. The value is validated if the kind is known, and accepted as is otherwise.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<GossipEntry, Malformed> {
        let (kind, version) = (reader.u8()?, reader.varint()?);
        let length = usize::try_from(reader.varint()?).map_err(|_| Malformed)?;
        if version == 0 || length > ENTRY_BYTES_MAX {
            return Err(Malformed);
        }
        let entry = GossipEntry { kind, version, value: reader.bytes(length)?.into() };
        node_state::validate(&entry)?;
        Ok(entry)
    }
}

/// The entries of one node within one incarnation.
///
/// For each kind of entry, merging keeps the entry with the higher version, so merging is commutative,
/// associative and idempotent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GossipEntries {
    /// The highest version, or 0 if there are no entries.
    version: u64,
    /// The entries, sorted by kind. A message that carries all of them shares this allocation.
    list: Arc<[GossipEntry]>,
}

impl GossipEntries {
    /// The highest version, or 0 if there are no entries.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// All entries, sorted by kind.
    pub fn list(&self) -> &[GossipEntry] {
        &self.list
    }

    pub fn value(&self, kind: u8) -> Option<&[u8]> {
        self.list.iter().find(|entry| entry.kind == kind).map(|entry| &*entry.value)
    }

    /// The entries with a version above `after_version`, sorted by kind.
    pub fn newer_than(&self, after_version: u64) -> Arc<[GossipEntry]> {
        if after_version == 0 {
            return Arc::clone(&self.list);
        }
        self.list.iter().filter(|entry| entry.version > after_version).cloned().collect()
    }

    /// Publishes `values` under a new version. Call this only on the local node's own entries.
    pub(super) fn publish(&mut self, values: Vec<(u8, Vec<u8>)>) {
        let version = self.version + 1;
        let entries =
            values.into_iter().map(|(kind, value)| GossipEntry { kind, version, value: value.into() });
        self.merge(&entries.collect());
    }

    /// Merges `entries`, which are sorted by kind, keeping the higher versions. Returns whether an entry of
    /// an [urgent](node_state::is_urgent) kind has changed, in which case the caller should spread the change
    /// ahead of routine updates. Does nothing if the result would exceed the size limits.
    pub(super) fn merge(&mut self, entries: &Arc<[GossipEntry]>) -> bool {
        if self.list.is_empty() && is_within_limits(entries) {
            self.replace(Arc::clone(entries));
            return entries.iter().any(|entry| node_state::is_urgent(entry.kind));
        }
        // Return early if nothing is new. This is common during a burst of updates, because several peers
        // relay the same entries.
        if entries.iter().all(|entry| self.list.contains(entry)) {
            return false;
        }
        let mut merged = self.list.to_vec();
        let mut is_urgent = false;
        for entry in entries.iter() {
            match merged.binary_search_by_key(&entry.kind, |existing| existing.kind) {
                Err(index) => {
                    is_urgent |= node_state::is_urgent(entry.kind);
                    merged.insert(index, entry.clone());
                }
                Ok(index) => {
                    let Some(existing) = merged.get_mut(index) else { continue };
                    // Entries with equal versions have equal values, unless a node misbehaves. If the values
                    // differ, the greater one wins, so that all nodes still keep the same entry.
                    if (entry.version, &entry.value) > (existing.version, &existing.value) {
                        is_urgent |= node_state::is_urgent(entry.kind);
                        *existing = entry.clone();
                    }
                }
            }
        }
        if !is_within_limits(&merged) {
            return false;
        }
        self.replace(merged.into());
        is_urgent
    }

    fn replace(&mut self, list: Arc<[GossipEntry]>) {
        self.version = list.iter().map(|entry| entry.version).max().unwrap_or(0);
        self.list = list;
    }
}

/// Whether `entries` are within the per-node limits.
pub(super) fn is_within_limits(entries: &[GossipEntry]) -> bool {
    let bytes: usize = entries.iter().map(|entry| entry.value.len()).sum();
    entries.len() <= ENTRIES_MAX && bytes <= ENTRIES_TOTAL_BYTES_MAX
}
