//! The identity of this process: its node ID and incarnation.
//!
//! Both are stored in the data directory, which may be a stale copy. In every handshake, the peer reports the
//! latest incarnation of this node that it has seen. If the directory has no record of that incarnation,
//! another process has run as this node since the copy was made. This process then moves to a higher
//! incarnation, and serves no replica reads until anti-entropy has completed ([`Identity::succeed`]).
//! Identity fencing by the peers ensures that the other process has exited (see `fencing` in
//! [`crate::worker::links`]).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use gyre_cluster::coordinator::TransactionTable;
use gyre_cluster::node::NodeId;
use gyre_cluster::ring::Ring;
use gyre_cluster::starts::Starts;
use gyre_storage::{ExpiryPass, Hlc, SLOTS, SlotSet, StorageError, Store, UnixMillis};
use parking_lot::Mutex;

use crate::error::StartError;

pub(crate) const META_NODE_ID: &str = "node-id";
pub(crate) const META_INCARNATION: &str = "incarnation";
/// The node's copy of the ACL users: an encoded record.
pub(crate) const META_USERS: &str = "users";
/// Name of the new cluster for which the directory left its old one ([`leave_cluster`]).
const META_NEW_CLUSTER: &str = "new-cluster";
/// Number of hints scanned per step.
const HINTS: usize = 10_000;

/// The node's ID and incarnation history.
pub struct Identity {
    pub node: NodeId,
    starts: Mutex<Starts>,
    /// Held while the process moves to a higher incarnation.
    succeeding: Mutex<()>,
    /// The latest incarnation, which identifies this process.
    incarnation: AtomicU64,
    /// Approximately when the directory was last in use before this start; zero if never.
    last_used: Hlc,
}

impl Identity {
    /// Loads the identity from `store` and begins a new incarnation. A new store gets the ID `configured`, or a
    /// random one.
    ///
    /// # Errors
    /// [`StartError`] if the store belongs to a node other than `configured`, or cannot be read or written.
    pub fn begin(store: &Store, wanted: Option<NodeId>) -> Result<Identity, StartError> {
        let node = node_id(store, wanted)?;
        let damaged = |_| damaged(META_INCARNATION);
        let stored = store.meta_get(META_INCARNATION)?.unwrap_or_default();
        let mut starts = Starts::decode(&stored).map_err(damaged)?;
        starts.begin(rand::random());
        store.meta_put(META_INCARNATION, &starts.encode())?;
        Ok(Identity {
            node,
            incarnation: AtomicU64::new(starts.current()),
            starts: Mutex::new(starts),
            succeeding: Mutex::default(),
            last_used: store.clock_mark(),
        })
    }

    /// The current incarnation. It increases at every start, and sometimes while the process runs. No two
    /// processes share one.
    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Acquire)
    }

    /// Whether `incarnation` is in the directory's history of this node; 0 means no incarnation.
    pub fn knows(&self, incarnation: u64) -> bool {
        self.starts.lock().knows(incarnation)
    }

    /// Calls [`Identity::go_on_after`] if the directory has no record of incarnation `other`, which means
    /// that it is a stale copy.
    pub fn succeed(&self, store: &Store, other: u64, ring: &Ring) -> Result<(), StorageError> {
        let _exclusive = self.succeeding.lock();
        if self.knows(other) { Ok(()) } else { self.go_on_after(store, other, ring) }
    }

    /// Moves to an incarnation above `other`, which may have had data that this directory lacks. Slots that
    /// have other replicas in `ring` serve no replica reads until anti-entropy has completed. May block on
    /// disk I/O.
    pub fn go_on_after(&self, store: &Store, other: u64, ring: &Ring) -> Result<(), StorageError> {
        // Mark the slots before recording the incarnation, so that a crash in between repeats both steps.
        store.distrust(&shared(ring, self.node))?;
        let mut starts = self.starts.lock().clone();
        starts.succeed(other, rand::random());
        store.meta_put(META_INCARNATION, &starts.encode())?;
        self.incarnation.store(starts.current(), Ordering::Release);
        *self.starts.lock() = starts;
        Ok(())
    }

    /// How long the directory had been unused when this process started.
    pub fn idle_before(&self, started_at: UnixMillis) -> Duration {
        Duration::from_millis(started_at.0.saturating_sub(self.last_used.millis()))
    }
}

/// Detaches `store`, a copy of a node's data, from its cluster: it keeps its keys, but loses its membership
/// and node ID. The node then bootstraps the cluster `name`, alone or with its seeds. Idempotent, so the node
/// can be restarted with the same flags.
///
/// # Errors
/// [`StorageError`]. The call must then be repeated.
pub fn leave_cluster(store: &Store, name: &str) -> Result<(), StorageError> {
    if store.meta_get(META_NODE_ID)?.is_none() || is_left_for(store, name)? {
        return Ok(());
    }
    TransactionTable::clear_log(store)?;
    // Hints name nodes of the old cluster, so drop them and mark all slots for repair. A marked slot goes
    // through anti-entropy, or is handed off to its new replicas.
    let mut pass = Some(ExpiryPass::default());
    while let Some(step) = pass {
        pass = store.expire_hints(step, Hlc(u64::MAX), HINTS)?;
    }
    let clock = store.clock_mark();
    store.mark_slots(&(0..SLOTS).map(|slot| (slot, clock)).collect::<Vec<_>>())?;
    // The users protect the data in the new cluster as well, even before their replicas there have received them.
    let users = store.meta_get(META_USERS)?;
    let users = users.as_deref().map(|users| (META_USERS, users));
    store.meta_keep(&Vec::from_iter([(META_NEW_CLUSTER, name.as_bytes())].into_iter().chain(users)))?;
    tracing::warn!(name, "detached the data directory from its cluster: this node bootstraps a new cluster under a new node ID");
    Ok(())
}

fn is_left_for(store: &Store, name: &str) -> Result<bool, StorageError> {
    Ok(store.meta_get(META_NEW_CLUSTER)?.is_some_and(|left_for| left_for == name.as_bytes()))
}

/// Whether `store` holds data from a previous cluster ([`leave_cluster`]).
pub fn has_data(store: &Store) -> Result<bool, StorageError> {
    Ok(store.meta_get(META_NEW_CLUSTER)?.is_some())
}

/// The slots that `node` replicates together with at least one other node.
pub(crate) fn shared(ring: &Ring, node: NodeId) -> SlotSet {
    let is_shared = |slot: &u16| ring.is_replica(node, *slot) && ring.replicas(*slot).len() > 1;
    let mut shared = SlotSet::default();
    (0..SLOTS).filter(is_shared).for_each(|slot| shared.insert(slot));
    shared
}

fn node_id(store: &Store, wanted: Option<NodeId>) -> Result<NodeId, StartError> {
    let stored = match store.meta_get(META_NODE_ID)? {
        Some(bytes) => {
            let number = bytes.try_into().map(u64::from_be_bytes).map_err(|_| damaged(META_NODE_ID))?;
            Some(NodeId(number))
        }
        None => None,
    };
    match (stored, wanted) {
        (Some(stored), Some(wanted)) if stored != wanted => Err(StartError::Identity {
            what: format!("`node-id` is {wanted}, but the data directory belongs to node {stored}"),
        }),
        (Some(stored), _) => Ok(stored),
        (None, wanted) => {
            let id = wanted.unwrap_or_else(|| NodeId::from_random(rand::random()));
            store.meta_put(META_NODE_ID, &id.0.to_be_bytes())?;
            Ok(id)
        }
    }
}

fn damaged(name: &str) -> StartError {
    StartError::Identity { what: format!("the stored metadata record `{name}` is corrupt") }
}
