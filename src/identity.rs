//! Who this process is: which node, and which of its starts.
//!
//! Both stand in the data directory, and a directory can be copied. Peers tell, at the start of every link, the latest start
//! of this node that they have heard of. If the directory does not know it, another process has been this node since the
//! copy was made: this one goes on as a later start, and answers for nothing that it has not compared
//! ([`Identity::succeed`]). That the other process has ended the peers have made sure ([`crate::peer::seat`]).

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
/// For which cluster name the directory was given up by its cluster ([`leave_cluster`]).
const META_NEW_CLUSTER: &str = "new-cluster";
/// Hints that are looked at in one step.
const HINTS: usize = 10_000;

/// The node and its starts.
pub struct Identity {
    pub node: NodeId,
    starts: Mutex<Starts>,
    /// Held while the process becomes a later start.
    succeeding: Mutex<()>,
    /// The last of them, which is this process.
    incarnation: AtomicU64,
    /// About when the directory was last in use before this start; zero if never.
    last_used: Hlc,
}

impl Identity {
    /// Whose `store` it is, with one more start. A fresh one gets the id `wanted`, or a random one.
    ///
    /// # Errors
    /// [`StartError`] if the store belongs to another node than `wanted`, or cannot be read or written.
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

    /// The incarnation: greater with each start, and at times within one. No two processes have the same.
    pub fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Acquire)
    }

    /// Whether the directory knows the start `incarnation` of this node; 0 stands for none.
    pub fn knows(&self, incarnation: u64) -> bool {
        self.starts.lock().knows(incarnation)
    }

    /// As [`Identity::go_on_after`], if the directory does not know `other`: it was copied since.
    pub fn succeed(&self, store: &Store, other: u64, ring: &Ring) -> Result<(), StorageError> {
        let _exclusive = self.succeeding.lock();
        if self.knows(other) { Ok(()) } else { self.go_on_after(store, other, ring) }
    }

    /// Goes on as a later start than `other`, which held what this directory may lack. Whatever other nodes of `ring` keep, too,
    /// is not answered for until it was compared with them. May wait for the disk.
    pub fn go_on_after(&self, store: &Store, other: u64, ring: &Ring) -> Result<(), StorageError> {
        // Before it counts as known: a crash between the two has it done again.
        store.distrust(&shared(ring, self.node))?;
        let mut starts = self.starts.lock().clone();
        starts.succeed(other, rand::random());
        store.meta_put(META_INCARNATION, &starts.encode())?;
        self.incarnation.store(starts.current(), Ordering::Release);
        *self.starts.lock() = starts;
        Ok(())
    }

    /// For how long the directory had not been in use when this process started.
    pub fn idle_before(&self, started_at: UnixMillis) -> Duration {
        Duration::from_millis(started_at.0.saturating_sub(self.last_used.millis()))
    }
}

/// Makes `store`, which holds a copy of what a cluster holds, that of a fresh node with data: it has its keys, and no longer
/// belongs to that cluster or is that node. It then forms the cluster `name`, alone or with its seeds. Does nothing if that was
/// done before, so that a start may be repeated with the same flags.
///
/// # Errors
/// [`StorageError`]; then it is to be done again.
pub fn leave_cluster(store: &Store, name: &str) -> Result<(), StorageError> {
    if store.meta_get(META_NODE_ID)?.is_none() || is_left_for(store, name)? {
        return Ok(());
    }
    TransactionTable::clear_log(store)?;
    // Who missed what, by node, tells nobody anything any more. Marked slots are compared, or handed to whom they belong to now.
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
    tracing::warn!(name, "this data directory has left its cluster and begins one of its own, as a new node");
    Ok(())
}

fn is_left_for(store: &Store, name: &str) -> Result<bool, StorageError> {
    Ok(store.meta_get(META_NEW_CLUSTER)?.is_some_and(|left_for| left_for == name.as_bytes()))
}

/// Whether `store` holds data of an earlier cluster ([`leave_cluster`]).
pub fn has_data(store: &Store) -> Result<bool, StorageError> {
    Ok(store.meta_get(META_NEW_CLUSTER)?.is_some())
}

/// What `node` keeps and others keep, too.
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
    StartError::Identity { what: format!("the stored document `{name}` is damaged") }
}
