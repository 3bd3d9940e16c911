//! Lets an expired member rejoin the cluster. A member expires if it is down for longer than
//! `tombstone-grace`. Its data could then bring back deleted keys, so it must come back with an empty store.
//!
//! The topology marks the node as expired, and peers ignore all of its messages except topology messages. The
//! node learns that it has expired when the first peer that it reaches sends it the current topology. It then
//! saves its identity in the file `rejoin` in its data directory, shuts down gracefully and re-executes
//! itself. The new process renames the `store` directory to `store.expired-N`, where N is the new
//! [incarnation number](gyre_cluster::incarnation), and starts as the same member with an empty store.
//!
//! No data is deleted: it is up to the operator to inspect and remove the old store. The `rejoin` file is
//! removed last, so after a crash the next process finds it and completes the remaining steps. The file's
//! format is:
//!
//! ```text
//! "gyre rejoin 1\n" | node ID, incarnation, clock (each a little-endian u64) | the topology
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::Ordering;

use gyre_cluster::node::NodeId;
use gyre_cluster::topology::Topology;
use gyre_storage::wire::Reader;
use gyre_storage::{Hlc, Store};

use crate::error::NodeError;
use crate::identity::{self, META_INCARNATION, META_NODE_ID};
use crate::worker::node::{META_TOPOLOGY, Node};

const REJOIN_FILE: &str = "rejoin";
const HEADER: &[u8] = b"gyre rejoin 1\n";
/// Name of the store's subdirectory in the data directory.
pub const STORE_DIR: &str = "store";

/// The identity with which a node rejoins.
pub struct RejoinIdentity {
    node: NodeId,
    incarnation: u64,
    /// An upper bound on the timestamps that the node has assigned.
    clock: Hlc,
    topology: Topology,
}

/// If the topology marks this node as expired, writes the rejoin file and shuts the process down.
pub fn start_if_expired(node: &Node) {
    let topology = node.topology.load_full();
    let Some(topology) = (*topology).as_ref() else { return };
    if !node.is_expired() || node.must_rejoin.swap(true, Ordering::AcqRel) {
        return;
    }
    tracing::error!(
        "THIS NODE WAS DOWN FOR LONGER THAN tombstone-grace: its peers may have purged tombstones that it missed, so they reject its \
         data. The data is moved to {}.expired-*, and the node rejoins with an empty store",
        node.config.load().dir.join(STORE_DIR).display()
    );
    if let Err(error) = RejoinIdentity::for_expired_node(node, topology).save(&node.config.load().dir) {
        tracing::error!(%error, "cannot write the rejoin file: stopping");
    }
    // The SIGTERM handler is installed for the life of the process, and raising the signal cannot fail.
    let _ = signal_hook::low_level::raise(signal_hook::consts::SIGTERM);
}

/// If a rejoin is pending in `dir`, moves the expired store aside and returns the contents of the rejoin
/// file. Must be called before the store is opened.
///
/// # Errors
/// [`NodeError`] if the directory cannot be modified, or the rejoin file is corrupt.
pub fn prepare(dir: &Path) -> Result<Option<RejoinIdentity>, NodeError> {
    let bytes = match fs::read(dir.join(REJOIN_FILE)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(directory_error(dir, error)),
    };
    let rejoin = RejoinIdentity::decode(&bytes).ok_or_else(|| NodeError::Identity {
        reason: format!(
            "{} is corrupt; move it and the {STORE_DIR} directory away to start this node with an empty store",
            dir.join(REJOIN_FILE).display()
        ),
    })?;
    let old_store = dir.join(format!("{STORE_DIR}.expired-{}", rejoin.incarnation));
    // If `old_store` exists, an interrupted rejoin already moved the old store, and `store` is the new one.
    if dir.join(STORE_DIR).exists() && !old_store.exists() {
        fs::rename(dir.join(STORE_DIR), &old_store)
            .and_then(|()| sync_dir(dir))
            .map_err(|error| directory_error(dir, error))?;
        tracing::warn!("this node's previous data was moved to {}", old_store.display());
    }
    Ok(Some(rejoin))
}

impl RejoinIdentity {
    fn for_expired_node(node: &Node, topology: &Topology) -> RejoinIdentity {
        let incarnation_in_topology = topology.members.get(&node.id).map_or(0, |member| member.incarnation);
        let incarnation = node.incarnation().max(incarnation_in_topology) + 1;
        let mut topology = topology.clone();
        topology.record_rejoin_with_empty_store(node.id, incarnation);
        RejoinIdentity { node: node.id, incarnation, clock: node.clock.latest(), topology }
    }

    /// Initializes the empty `store` with this member's identity, and removes the rejoin file.
    pub fn finish(&self, store: &Store, dir: &Path) -> Result<(), NodeError> {
        store.meta_put(META_NODE_ID, &self.node.0.to_be_bytes())?;
        // Store one less than the new incarnation number, because `LocalIdentity::load` increases the stored
        // number later during startup.
        store.meta_put(META_INCARNATION, &(self.incarnation - 1).to_be_bytes())?;
        store.meta_put(META_TOPOLOGY, &self.topology.encode())?;
        store.persist_clock(self.clock)?;
        // The store is empty, so the node serves no reads from it until anti-entropy has refilled it.
        store.mark_incomplete(&identity::shared_slots(&self.topology.plan.rings().joint, self.node))?;
        store.sync()?;
        fs::remove_file(dir.join(REJOIN_FILE))
            .and_then(|()| sync_dir(dir))
            .map_err(|error| directory_error(dir, error))
    }

    fn save(&self, dir: &Path) -> io::Result<()> {
        let temporary_path = dir.join(format!("{REJOIN_FILE}.new"));
        let mut file = File::create(&temporary_path)?;
        file.write_all(&self.encode())?;
        file.sync_all()?;
        fs::rename(&temporary_path, dir.join(REJOIN_FILE))?;
        sync_dir(dir)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = HEADER.to_vec();
        for number in [self.node.0, self.incarnation, self.clock.0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.topology.encode());
        out
    }

    fn decode(bytes: &[u8]) -> Option<RejoinIdentity> {
        let mut reader = Reader::new(bytes.strip_prefix(HEADER)?);
        let (node, incarnation, clock) = (reader.u64().ok()?, reader.u64().ok()?, reader.u64().ok()?);
        let topology = Topology::decode(reader.take_remaining()).ok()?;
        let node = NodeId::new(node).filter(|_| incarnation > 0)?;
        Some(RejoinIdentity { node, incarnation, clock: Hlc(clock), topology })
    }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn directory_error(dir: &Path, source: io::Error) -> NodeError {
    NodeError::Directory { dir: dir.to_path_buf(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejoin() -> RejoinIdentity {
        let topology = Topology::bootstrap(7, "test", 3, []);
        RejoinIdentity { node: NodeId(5), incarnation: 9, clock: Hlc(77), topology }
    }

    #[test]
    fn a_rejoin_moves_the_old_store_aside_only_once_and_deletes_no_data() {
        let dir = tempfile::tempdir().unwrap();
        assert!(prepare(dir.path()).unwrap().is_none());
        fs::create_dir(dir.path().join(STORE_DIR)).unwrap();
        fs::write(dir.path().join(STORE_DIR).join("data"), "old").unwrap();
        rejoin().save(dir.path()).unwrap();
        let loaded_identity = prepare(dir.path()).unwrap().unwrap();
        assert_eq!(
            (loaded_identity.node, loaded_identity.incarnation, loaded_identity.clock),
            (NodeId(5), 9, Hlc(77))
        );
        let old_store = dir.path().join("store.expired-9");
        assert_eq!(fs::read(old_store.join("data")).unwrap(), b"old");
        assert!(!dir.path().join(STORE_DIR).exists());
        // If `prepare` runs again after a crash during the rejoin, it does not move the new store.
        fs::create_dir(dir.path().join(STORE_DIR)).unwrap();
        prepare(dir.path()).unwrap().unwrap();
        assert!(dir.path().join(STORE_DIR).exists());
        let store = Store::in_memory();
        loaded_identity.finish(&store, dir.path()).unwrap();
        assert_eq!(store.meta_get(META_INCARNATION).unwrap(), Some(8_u64.to_be_bytes().to_vec()));
        assert!(prepare(dir.path()).unwrap().is_none());
    }

    #[test]
    fn a_corrupt_rejoin_file_prevents_startup() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = rejoin().encode();
        for length in 0..bytes.len() {
            assert!(RejoinIdentity::decode(&bytes[..length]).is_none());
        }
        fs::write(dir.path().join(REJOIN_FILE), &bytes[..20]).unwrap();
        assert!(prepare(dir.path()).is_err());
    }
}
