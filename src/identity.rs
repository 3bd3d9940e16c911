//! The identity of this process: its node ID and its *incarnation*, a number that identifies one start of the
//! node.
//!
//! Both are stored in the data directory, which may be a stale copy. In every handshake, the peer reports the
//! latest incarnation of this node that it has seen. If the directory has no record of that incarnation,
//! another process has run as this node since the copy was made. This process then moves to a higher
//! incarnation, and serves no reads from its own store until anti-entropy has completed
//! ([`LocalIdentity::advance_if_stale`]). The two processes never serve as this node at the same time,
//! because a peer accepts a new process only once its connections to the previous process with that node ID
//! have closed (see `fencing` in [`crate::worker::links`]).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gyre_cluster::coordinator::TransactionTable;
use gyre_cluster::incarnation::IncarnationHistory;
use gyre_cluster::node::NodeId;
use gyre_cluster::ring::Ring;
use gyre_storage::{HintExpiryPass, Hlc, SLOTS, SlotSet, StorageError, Store, UnixMillis};
use parking_lot::Mutex;

use crate::error::NodeError;

pub(crate) const META_NODE_ID: &str = "node-id";
pub(crate) const META_INCARNATION: &str = "incarnation";
/// The metadata key of the node's local copy of the ACL users. The cluster stores the users in one replicated
/// internal key, and the local copy is the encoded record of that key.
pub(crate) const META_USERS: &str = "users";
/// The metadata key that [`detach_from_cluster`] writes. Its value is the name of the new cluster that is
/// bootstrapped from this data directory.
const META_NEW_CLUSTER: &str = "new-cluster";
/// Number of hints that [`detach_from_cluster`] scans at a time while it deletes them.
const HINTS_PER_STEP: usize = 10_000;

/// The node's ID and incarnation history.
pub struct LocalIdentity {
    pub node: NodeId,
    history: Mutex<IncarnationHistory>,
    /// This lock is held while the process moves to a higher incarnation.
    advance_lock: Mutex<()>,
    /// The latest incarnation, which identifies this process.
    incarnation: AtomicU64,
    /// Approximately when the directory was last in use before this start; zero if never.
    last_used_at: Hlc,
}

impl LocalIdentity {
    /// Loads the identity from `store` and begins a new incarnation. A new store gets the node ID
    /// `configured_id`, or a random ID if none is configured.
    ///
    /// # Errors
    /// [`NodeError`] if the store belongs to a node other than `configured_id`, or cannot be read or
    /// written.
    pub fn load(store: &Store, configured_id: Option<NodeId>) -> Result<LocalIdentity, NodeError> {
        let node = load_or_create_node_id(store, configured_id)?;
        let to_error = |_| corrupt_metadata(META_INCARNATION);
        let encoded_history = store.meta_get(META_INCARNATION)?.unwrap_or_default();
        let mut history = IncarnationHistory::decode(&encoded_history).map_err(to_error)?;
        history.record_start(rand::random());
        store.meta_put(META_INCARNATION, &history.encode())?;
        Ok(LocalIdentity {
            node,
            incarnation: AtomicU64::new(history.current()),
            history: Mutex::new(history),
            advance_lock: Mutex::default(),
            last_used_at: store.clock_ceiling(),
        })
    }

    /// The current incarnation. It increases at every start, and sometimes while the process runs. No two
    /// processes have the same incarnation.
    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Acquire)
    }

    /// Whether the data directory has a record of `incarnation`. A number that is older than the whole
    /// recorded history counts as known, and so does 0, which means "no incarnation".
    pub fn is_known_incarnation(&self, incarnation: u64) -> bool {
        self.history.lock().knows(incarnation)
    }

    /// Calls [`LocalIdentity::advance_past`] if the directory has no record of `reported_incarnation`, which
    /// a peer has seen for this node. A missing record means that the directory is a stale copy.
    pub fn advance_if_stale(
        &self,
        store: &Store,
        reported_incarnation: u64,
        ring: &Ring,
    ) -> Result<(), StorageError> {
        let _exclusive = self.advance_lock.lock();
        if self.is_known_incarnation(reported_incarnation) {
            Ok(())
        } else {
            self.advance_past(store, reported_incarnation, ring)
        }
    }

    /// Moves to an incarnation above `unknown_incarnation`. The process that had that incarnation may have
    /// stored data that this directory lacks, so this node serves no reads from its own store until
    /// anti-entropy has completed. The exception is slots that have no other replica in `ring`, which the
    /// node keeps serving. May block on disk I/O.
    pub fn advance_past(
        &self,
        store: &Store,
        unknown_incarnation: u64,
        ring: &Ring,
    ) -> Result<(), StorageError> {
        // Mark the slots as incomplete before recording the new incarnation. After a crash between the two
        // steps, the directory then still counts as stale, and both steps are repeated.
        store.mark_incomplete(&shared_slots(ring, self.node))?;
        let mut history = self.history.lock().clone();
        history.advance_past(unknown_incarnation, rand::random());
        store.meta_put(META_INCARNATION, &history.encode())?;
        self.incarnation.store(history.current(), Ordering::Release);
        *self.history.lock() = history;
        Ok(())
    }

    /// How long the directory had been unused when this process started.
    pub fn downtime_before(&self, started_at: UnixMillis) -> Duration {
        Duration::from_millis(started_at.0.saturating_sub(self.last_used_at.millis()))
    }
}

/// Detaches `store`, a copy of a node's data, from its cluster: the store keeps its keys, but loses its
/// membership and node ID. The node then bootstraps a new cluster called `name`, alone or with its seeds. A
/// second call with the same `name` does nothing, so the node can be restarted with the same flags, including
/// `--new-cluster`.
///
/// # Errors
/// Fails if the store cannot be read or written. The call must then be repeated.
pub fn detach_from_cluster(store: &Store, name: &str) -> Result<(), StorageError> {
    if is_already_detached_for(store, name)? {
        return Ok(());
    }
    if store.meta_get(META_NODE_ID)?.is_none() {
        tracing::warn!("--new-cluster was given, but --dir has no node's data: this node starts empty");
        return Ok(());
    }
    TransactionTable::clear_log(store)?;
    // The hints are for nodes of the old cluster, so drop them and mark all slots for repair. Each marked
    // slot is then compared by anti-entropy or, if this node is no longer one of its replicas, handed off to
    // the new replicas.
    let mut pass = Some(HintExpiryPass::default());
    while let Some(step) = pass {
        pass = store.expire_hints(step, Hlc(u64::MAX), HINTS_PER_STEP)?;
    }
    let clock = store.clock_ceiling();
    store.mark_for_repair(&(0..SLOTS).map(|slot| (slot, clock)).collect::<Vec<_>>())?;
    // Keep the local copy of the ACL users, so that access control applies in the new cluster from the start,
    // even before the key that holds the users has reached its new replicas.
    let users = store.meta_get(META_USERS)?;
    let users = users.as_deref().map(|users| (META_USERS, users));
    store
        .meta_replace_all(&Vec::from_iter([(META_NEW_CLUSTER, name.as_bytes())].into_iter().chain(users)))?;
    tracing::warn!(
        name,
        "detached the data directory from its cluster: this node bootstraps a new cluster under a new node ID"
    );
    Ok(())
}

fn is_already_detached_for(store: &Store, name: &str) -> Result<bool, StorageError> {
    Ok(store.meta_get(META_NEW_CLUSTER)?.is_some_and(|stored_name| stored_name == name.as_bytes()))
}

/// Whether `store` holds data from a previous cluster ([`detach_from_cluster`]).
pub fn has_data_from_previous_cluster(store: &Store) -> Result<bool, StorageError> {
    Ok(store.meta_get(META_NEW_CLUSTER)?.is_some())
}

/// The slots whose replicas are `node` and at least one other node.
pub(crate) fn shared_slots(ring: &Ring, node: NodeId) -> SlotSet {
    let is_shared = |slot: &u16| ring.is_replica(node, *slot) && ring.replicas(*slot).len() > 1;
    (0..SLOTS).filter(is_shared).collect()
}

fn load_or_create_node_id(store: &Store, configured_id: Option<NodeId>) -> Result<NodeId, NodeError> {
    let stored_id = match store.meta_get(META_NODE_ID)? {
        Some(bytes) => {
            let number =
                bytes.try_into().map(u64::from_be_bytes).map_err(|_| corrupt_metadata(META_NODE_ID))?;
            Some(NodeId(number))
        }
        None => None,
    };
    match (stored_id, configured_id) {
        (Some(stored_id), Some(configured_id)) if stored_id != configured_id => Err(NodeError::Identity {
            reason: format!(
                "`node-id` is {configured_id}, but the data directory belongs to node {stored_id}"
            ),
        }),
        (Some(stored_id), _) => Ok(stored_id),
        (None, configured_id) => {
            let id = configured_id.unwrap_or_else(|| NodeId::from_random(rand::random()));
            store.meta_put(META_NODE_ID, &id.0.to_be_bytes())?;
            Ok(id)
        }
    }
}

fn corrupt_metadata(name: &str) -> NodeError {
    NodeError::Identity { reason: format!("the stored metadata record `{name}` is corrupt") }
}
