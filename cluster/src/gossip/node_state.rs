//! The state that a node gossips about itself (what Cassandra calls *application state*), and its encoding as
//! separately versioned items, called *entries*.

use gyre_storage::{Hlc, Store, UnixMillis};
use serde::{Deserialize, Serialize};

use super::entry::{GossipEntries, GossipEntry};
use super::hint_targets::HintTargetSet;
use crate::codec::{List, decode, encode};
use crate::shipping::ShippingState;
use crate::tombstone_gc::member_expiry::{ExpiryVote, VOTES_MAX};
use crate::topology::Topology;
use crate::transition::TransitionProgress;
use crate::wire::Malformed;

/// Entry kinds. The numbers are never reused. A node always publishes an entry of each kind listed here. It
/// also relays entries of kinds that are not listed here, which nodes that run a newer version of Gyre may
/// publish.
mod kind {
    pub(super) const IS_STOPPING: u8 = 1;
    pub(super) const TOPOLOGY: u8 = 6;
    pub(super) const OLDEST_HINT: u8 = 9;
    pub(super) const RETENTION_FLOOR: u8 = 10;
    pub(super) const STORE_HEALTH: u8 = 11;
    pub(super) const EXPIRY_VOTES: u8 = 12;
    pub(super) const IS_INCOMPLETE: u8 = 13;
    pub(super) const HINT_TARGETS: u8 = 14;
    pub(super) const PROGRESS: u8 = 15;
    pub(super) const SHIPPING: u8 = 16;
}

type ExpiryVotes = List<ExpiryVote, VOTES_MAX>;

/// The health of a node's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreHealth {
    /// The store accepts writes.
    #[default]
    Healthy,
    /// The disk is full. The store serves reads and accepts deletions, but rejects other writes. Coordinators
    /// send those writes to fallbacks instead.
    Full,
    /// The disk has failed, and the store serves neither reads nor writes. Peers mark the node down
    /// immediately.
    Failed,
}

impl StoreHealth {
    /// The current health of `store`.
    #[must_use]
    pub fn of(store: &Store) -> StoreHealth {
        match store.poison_error() {
            Some(_) => StoreHealth::Failed,
            None if store.is_full() => StoreHealth::Full,
            None => StoreHealth::Healthy,
        }
    }
}

/// A fingerprint of a topology, sufficient to tell whether two nodes have the same one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyFingerprint {
    /// The epoch of the topology's [plan](crate::topology::Plan), which assigns the slots to nodes.
    pub epoch: u64,
    /// A hash of the topology ([`Topology::digest`]).
    #[serde(with = "postcard::fixint::le")]
    pub digest: u64,
}

impl TopologyFingerprint {
    /// The fingerprint of `topology`.
    #[must_use]
    pub fn of(topology: &Topology) -> TopologyFingerprint {
        TopologyFingerprint { epoch: topology.plan.epoch, digest: topology.digest() }
    }
}

/// The state that a node publishes about itself through gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// Whether the process is shutting down. Peers mark the node down immediately.
    pub is_stopping: bool,
    /// The health of the node's store.
    pub store_health: StoreHealth,
    /// Whether the node may have lost data. If so, its store rejects reads of the affected slots until
    /// anti-entropy has completed.
    pub is_incomplete: bool,
    /// The fingerprint of the node's topology. [`Gossip`](super::Gossip) sets this field for the local node.
    pub topology_fingerprint: TopologyFingerprint,
    /// When the node's oldest hint was stored. A change between `None` and `Some` is published immediately,
    /// whereas a change of the time is published *lazily*, that is, only once every
    /// [`LAZY_PUBLISH_INTERVALS`](super::LAZY_PUBLISH_INTERVALS) gossip intervals.
    pub oldest_hint_at: Option<UnixMillis>,
    /// The peers for which the node holds hints.
    pub hint_targets: HintTargetSet,
    /// A lower bound on the timestamps of the rows that the node has yet to hand off to other nodes, whether
    /// or not it has hints for those rows. `None` if the bound is not known yet. Tombstone GC does not
    /// advance past this bound, because such a row could otherwise bring back a deleted key
    /// ([`crate::tombstone_gc::retention`]). Published lazily.
    pub retention_floor: Option<Hlc>,
    /// The node's votes to declare members expired, so that tombstone GC stops waiting for them
    /// ([`crate::tombstone_gc::member_expiry`]). The node casts a vote for each member that it has considered
    /// down for longer than `tombstone-grace`, up to [`VOTES_MAX`] votes.
    pub expiry_votes: Vec<ExpiryVote>,
    /// The node's progress in the current ring transition.
    pub progress: TransitionProgress,
    /// The state of the node's log shipping.
    pub shipping: ShippingState,
}

impl NodeState {
    /// The encoded entry values, sorted by kind.
    pub(super) fn encode_values(&self) -> [(u8, Vec<u8>); 10] {
        let expiry_votes: ExpiryVotes = self.expiry_votes.iter().copied().take(VOTES_MAX).collect();
        [
            (kind::IS_STOPPING, encode(&self.is_stopping)),
            (kind::TOPOLOGY, encode(&self.topology_fingerprint)),
            (kind::OLDEST_HINT, encode(&self.oldest_hint_at)),
            (kind::RETENTION_FLOOR, encode(&self.retention_floor)),
            (kind::STORE_HEALTH, encode(&self.store_health)),
            (kind::EXPIRY_VOTES, encode(&expiry_votes)),
            (kind::IS_INCOMPLETE, encode(&self.is_incomplete)),
            (kind::HINT_TARGETS, encode(&self.hint_targets)),
            (kind::PROGRESS, encode(&self.progress)),
            (kind::SHIPPING, encode(&self.shipping)),
        ]
    }

    /// Decodes the state from `entries`. Returns `None` if a required entry is missing, which means that the
    /// node's state has not arrived yet.
    pub(super) fn from_entries(entries: &GossipEntries) -> Option<NodeState> {
        Some(NodeState {
            is_stopping: read(entries, kind::IS_STOPPING)?,
            store_health: store_health(entries),
            is_incomplete: read(entries, kind::IS_INCOMPLETE)?,
            topology_fingerprint: read(entries, kind::TOPOLOGY)?,
            oldest_hint_at: read(entries, kind::OLDEST_HINT)?,
            hint_targets: hint_targets(entries).unwrap_or_default(),
            retention_floor: read(entries, kind::RETENTION_FLOOR).flatten(),
            expiry_votes: read(entries, kind::EXPIRY_VOTES)
                .map_or_else(Vec::new, |votes: ExpiryVotes| votes.0),
            progress: read(entries, kind::PROGRESS)?,
            shipping: read(entries, kind::SHIPPING).unwrap_or_default(),
        })
    }
}

/// Whether the node has announced that it is shutting down.
pub(super) fn is_stopping(entries: &GossipEntries) -> bool {
    entries.value(kind::IS_STOPPING) == Some(&[1])
}

/// The store health that the node has announced, or `Healthy` if that entry has not arrived.
pub(super) fn store_health(entries: &GossipEntries) -> StoreHealth {
    read(entries, kind::STORE_HEALTH).unwrap_or_default()
}

/// Whether the node has announced that it may have lost data.
pub(super) fn is_incomplete(entries: &GossipEntries) -> bool {
    read(entries, kind::IS_INCOMPLETE).unwrap_or_default()
}

/// The peers for which the node holds hints, or `None` if that entry has not arrived.
pub(super) fn hint_targets(entries: &GossipEntries) -> Option<HintTargetSet> {
    read(entries, kind::HINT_TARGETS)
}

/// Whether the change of an entry from `old`, its last published value, to `new` can wait for the next
/// periodic publication. This is true of changes that are frequent and that require no reaction from other
/// nodes.
pub(super) fn is_lazy(kind: u8, old: &[u8], new: &[u8]) -> bool {
    let has_hints = |value| decode::<Option<UnixMillis>>(value).map(|at| at.is_some());
    // Other nodes wait for these values, or display the percentage. The remaining counters can lag.
    let milestones = |value| {
        decode::<TransitionProgress>(value)
            .map(|progress| (progress.epoch, progress.fenced_at, progress.is_complete(), progress.percent()))
    };
    match kind {
        kind::RETENTION_FLOOR => true,
        kind::OLDEST_HINT => has_hints(old) == has_hints(new),
        kind::PROGRESS => milestones(old) == milestones(new),
        _ => false,
    }
}

/// Whether a change to this kind of entry must spread quickly. A node that learns of such a change includes
/// the changed member in the gossip digest of every exchange that it starts during the next
/// [`PIGGYBACK_ROUNDS`](super::PIGGYBACK_ROUNDS) rounds, even if the digest is too small to list all members.
pub(super) fn is_urgent(kind: u8) -> bool {
    !matches!(kind, kind::OLDEST_HINT | kind::RETENTION_FLOOR | kind::TOPOLOGY)
}

/// Rejects an entry of a known kind whose value is malformed.
pub(super) fn validate(entry: &GossipEntry) -> Result<(), Malformed> {
    match entry.kind {
        kind::IS_STOPPING => decode::<bool>(&entry.value).map(drop),
        kind::TOPOLOGY => decode::<TopologyFingerprint>(&entry.value).map(drop),
        kind::OLDEST_HINT => decode::<Option<UnixMillis>>(&entry.value).map(drop),
        kind::RETENTION_FLOOR => decode::<Option<Hlc>>(&entry.value).map(drop),
        kind::STORE_HEALTH => decode::<StoreHealth>(&entry.value).map(drop),
        kind::EXPIRY_VOTES => decode::<ExpiryVotes>(&entry.value).map(drop),
        kind::IS_INCOMPLETE => decode::<bool>(&entry.value).map(drop),
        kind::HINT_TARGETS => decode::<HintTargetSet>(&entry.value).map(drop),
        kind::SHIPPING => decode::<ShippingState>(&entry.value).map(drop),
        kind::PROGRESS => decode::<TransitionProgress>(&entry.value).map(drop),
        _ => Ok(()),
    }
}

fn read<'a, T: Deserialize<'a>>(entries: &'a GossipEntries, kind: u8) -> Option<T> {
    decode(entries.value(kind)?).ok()
}
