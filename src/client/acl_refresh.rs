//! Keeps a node's copy of the [users](super::acl::users) up to date.
//!
//! The users are stored in one replicated key. Each node reads that key with a strict quorum once a second,
//! and immediately when a peer reports a change. The node also persists its copy. After a restart, it uses
//! the persisted copy until the key's replicas are reachable.
//!
//! If the key is empty, only the user `default` exists, and every client has full access. That is correct
//! for a new cluster, but the key also appears empty after its replicas have lost their disks. So the result
//! of a read never simply replaces the node's copy: the two are merged like any two versions of a record, and
//! rows that the replicas lack are written back to them. A node that has no copy yet first asks the other
//! members for their copies.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::coordinator::ReadMode;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::outcome::Outcome;
use gyre_storage::{Hlc, KeyRef, Record};

use crate::client::acl::users::{USERS_DB, USERS_KEY, Users, encoded_users};
use crate::client::acl::{DEFAULT_USER_NAME, User};
use crate::client::acl_file;
use crate::client::rpc::{GET_USERS, HAS_COPY_PREFIX, REFRESH_USERS, call_all_peers};
use crate::client::shared::SharedState;
use crate::client::state::CommandContext;
use crate::error::NodeError;
use crate::identity::META_USERS;
use crate::worker::Worker;
use crate::worker::disk::blocking;
use crate::worker::node::Node;

/// The interval at which a node checks for changes that it was not notified of.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The shorter interval that applies after startup, until the first refresh has succeeded.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The consistency level at which the users are read. It is strict, so that only the key's own replicas are
/// read: a fallback might not have the users.
const READ_LEVEL: Level = Level::strict(Consistency::LocalQuorum);

/// Installs the copy that `node` persisted before it stopped, if there is one.
///
/// # Errors
/// Fails if the store cannot be read, or if the copy is corrupt.
pub fn load_persisted(node: &Node, users: &Users) -> Result<(), NodeError> {
    if let Some(bytes) = node.store.meta_get(META_USERS)? {
        let message =
            "the data directory's copy of the ACL users is corrupt: start this node with an empty directory";
        install(
            node,
            users,
            Record::decode(&bytes).map_err(|_| NodeError::Identity { reason: message.into() })?,
        );
    }
    Ok(())
}

/// Refreshes the users periodically, for as long as the node runs.
pub async fn run(worker: Rc<Worker>, shared: Arc<SharedState>) {
    loop {
        refresh(&worker, &shared.users).await;
        let has_refreshed = worker.node().are_users_loaded.load(Ordering::Relaxed);
        tokio::time::sleep(if has_refreshed { REFRESH_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

/// Reads the key that holds the users from its replicas, and merges the result into this node's copy. Returns
/// `true` once all connections of this node use the updated copy. Returns `false`, and changes nothing, if
/// too few nodes replied.
pub async fn refresh(worker: &Rc<Worker>, users: &Users) -> bool {
    let node = worker.node();
    if !node.is_bootstrapped() {
        return false;
    }
    let _refresh_guard = users.refresh_lock.lock().await;
    let key = KeyRef::new(USERS_DB, USERS_KEY);
    let quorum_record =
        worker.execute(|core, shell, now, tag| core.read(shell, now, tag, key, ReadMode::Record, READ_LEVEL));
    let Outcome::Record(quorum_record) = quorum_record.await else { return false };
    let Ok(quorum_record) = quorum_record.into_resident() else { return false };
    if let Some(changes) = users.startup_changes.load_full() {
        if acl_file::apply(worker, &changes, &quorum_record).await {
            users.startup_changes.store(None);
        }
        return false;
    }
    let local_copy = users.record();
    let previous_copy = match &local_copy {
        Some(local_copy) => Some(local_copy.clone()),
        None => combine_copies(&users_of_peers(worker).await, &quorum_record),
    };
    let Some(previous_copy) = previous_copy else { return false };
    let grace_ms = node.config.load().tombstone_grace_seconds().saturating_mul(1_000);
    let merged =
        merge(&previous_copy, &quorum_record, Hlc::from_millis(node.now().wall.0.saturating_sub(grace_ms)));
    if local_copy.as_ref() != Some(&merged) {
        install(node, users, merged.clone());
        // Wait until all workers have updated their connections.
        node.query_workers(|worker| worker.clients().users_changed(worker)).await;
        persist(node, merged.clone()).await;
    }
    node.are_users_loaded.store(true, Ordering::Relaxed);
    if !encoded_users(&merged).eq(encoded_users(&quorum_record)) && merged.rows(key).next().is_some() {
        // Write the rows that the replicas lack back to them. If that fails, the next refresh tries again.
        let write_outcome =
            worker.execute(|core, shell, now, tag| core.restore(shell, now, tag, key, merged)).await;
        if let Outcome::Written(_) = write_outcome {
            tracing::warn!(
                "the replicas of the ACL users had lost changes; restored them from this node's copy"
            );
        }
    }
    true
}

/// Merges `previous_copy`, a copy of the users from before this refresh, with `quorum_record`, which was just
/// read from the replicas.
///
/// Tombstone GC may have removed tombstones older than `purged_before` from the replicas. If such tombstones
/// are the only rows of `previous_copy` that `quorum_record` lacks, the result is `quorum_record` itself, so
/// that the tombstones of deleted users do not accumulate in the copy.
fn merge(previous_copy: &Record, quorum_record: &Record, purged_before: Hlc) -> Record {
    let (merged, key) = (previous_copy.merge(quorum_record), KeyRef::new(USERS_DB, USERS_KEY));
    let lacks_only_old_tombstones = encoded_users(&merged).eq(encoded_users(quorum_record))
        && merged.rows(key).all(|row| row.version.hlc < purged_before || quorum_record.covers(&row));
    if lacks_only_old_tombstones { quorum_record.clone() } else { merged }
}

/// Another member's reply to a request for its copy of the users.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerCopy {
    /// The member's copy.
    HasCopy(Record),
    /// The member replied that it has no copy.
    NoCopy,
    /// The member is down or did not reply, and may have a copy.
    NoReply,
}

/// Merges the `copies` of all other members, for a node that has no copy of its own. `quorum_record` is the
/// record that the node has just read from the replicas.
///
/// Returns `None` if `quorum_record` contains no users, no member has sent a copy, and at least one member
/// did not reply. In that case, the node cannot tell whether the cluster is new or the replicas have lost the
/// users.
fn combine_copies(copies: &[PeerCopy], quorum_record: &Record) -> Option<Record> {
    let received_copies = copies.iter().filter_map(|copy| match copy {
        PeerCopy::HasCopy(record) => Some(record.clone()),
        PeerCopy::NoCopy | PeerCopy::NoReply => None,
    });
    let is_conclusive = encoded_users(quorum_record).next().is_some() || !copies.contains(&PeerCopy::NoReply);
    received_copies
        .reduce(|merged_copy, copy| merged_copy.merge(&copy))
        .or(is_conclusive.then_some(Record::ABSENT))
}

/// Makes `record` this node's copy of the users, and updates `Node::restricts_anonymous_clients` to match.
fn install(node: &Node, users: &Users, record: Record) {
    users.install(record);
    let permits_everything_anonymously =
        |user: Arc<User>| user.allows_anonymous_login() && user.is_unrestricted();
    node.restricts_anonymous_clients
        .store(!users.get(DEFAULT_USER_NAME).is_some_and(permits_everything_anonymously), Ordering::Release);
}

async fn persist(node: &Node, record: Record) {
    let store = Arc::clone(&node.store);
    if let Err(error) = blocking(move || store.meta_put_or_fail(META_USERS, record.encoded())).await {
        tracing::warn!(%error, "cannot persist the ACL users: after a restart this node will start with an older copy");
    }
}

/// Makes all live nodes reload the ACL users after a change.
pub async fn refresh_users_on_all_nodes(cx: &CommandContext) {
    // A node that does not respond picks up the change with its periodic refresh, within a second.
    tokio::join!(refresh(cx.worker(), &cx.shared().users), call_all_peers(cx.worker(), &[REFRESH_USERS]));
}

/// Asks every other member for its copy of the ACL users.
pub async fn users_of_peers(worker: &Rc<Worker>) -> Vec<PeerCopy> {
    let decode =
        |reply: Option<Vec<u8>>| match reply.as_deref().map(|reply| reply.strip_prefix(HAS_COPY_PREFIX)) {
            Some(Some(record)) => Record::decode(record).map_or(PeerCopy::NoReply, PeerCopy::HasCopy),
            Some(None) => PeerCopy::NoCopy,
            None => PeerCopy::NoReply,
        };
    call_all_peers(worker, &[GET_USERS]).await.into_iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::PeerCopy::{HasCopy, NoCopy, NoReply};
    use super::*;

    #[test]
    fn an_empty_read_is_trusted_only_if_a_member_has_sent_a_copy_or_all_members_have_replied() {
        let combined = |copies: &[PeerCopy]| combine_copies(copies, &Record::ABSENT);
        assert_eq!(combined(&[]), Some(Record::ABSENT));
        assert_eq!(combined(&[NoCopy, NoCopy]), Some(Record::ABSENT));
        assert_eq!(combined(&[HasCopy(Record::ABSENT), NoReply]), Some(Record::ABSENT));
        assert_eq!(combined(&[NoCopy, NoCopy, NoReply]), None);
    }
}
