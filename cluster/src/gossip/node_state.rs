//! The state that a node gossips about itself (what Cassandra calls *application state*), and its encoding as
//! separately versioned items, called *entries*.

use gyre_storage::{Hlc, Store, UnixMillis};

use super::entry::{GossipEntries, GossipEntry};
use super::hint_targets::HintTargetSet;
use crate::node::NodeId;
use crate::tombstone_gc::member_expiry::{ExpiryVote, VOTES_MAX};
use crate::topology::Topology;
use crate::transition::TransitionProgress;
use crate::wire::{Malformed, Reader, put_count, put_option};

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
}

/// The health of a node's store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopologyFingerprint {
    /// The epoch of the topology's [plan](crate::topology::Plan), which assigns the slots to nodes.
    pub epoch: u64,
    /// A hash of the topology ([`Topology::digest`]).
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
}

impl NodeState {
    /// The encoded entry values, sorted by kind.
    pub(super) fn encode_values(&self) -> [(u8, Vec<u8>); 9] {
        let (mut topology_fingerprint, mut oldest_hint_at) = (Vec::new(), Vec::new());
        topology_fingerprint.extend_from_slice(&self.topology_fingerprint.epoch.to_le_bytes());
        topology_fingerprint.extend_from_slice(&self.topology_fingerprint.digest.to_le_bytes());
        put_option(&mut oldest_hint_at, self.oldest_hint_at, |out, at| {
            out.extend_from_slice(&at.0.to_le_bytes());
        });
        let mut retention_floor = Vec::new();
        put_option(&mut retention_floor, self.retention_floor, |out, timestamp| {
            out.extend_from_slice(&timestamp.0.to_le_bytes());
        });
        let mut expiry_votes = Vec::new();
        put_count(&mut expiry_votes, self.expiry_votes.len().min(VOTES_MAX));
        for ExpiryVote { member, incarnation } in self.expiry_votes.iter().take(VOTES_MAX) {
            expiry_votes.extend_from_slice(&member.0.to_le_bytes());
            expiry_votes.extend_from_slice(&incarnation.to_le_bytes());
        }
        let mut hint_targets = Vec::new();
        self.hint_targets.encode(&mut hint_targets);
        let mut progress = vec![u8::from(self.progress.is_complete())];
        progress.push(self.progress.percent());
        progress.extend_from_slice(&self.progress.epoch.to_le_bytes());
        progress.extend_from_slice(&self.progress.fenced_at.map_or(0, |timestamp| timestamp.0).to_le_bytes());
        progress.extend_from_slice(&self.progress.units_done.to_le_bytes());
        progress.extend_from_slice(&self.progress.units_total.to_le_bytes());
        progress.extend_from_slice(&self.progress.elapsed_seconds.to_le_bytes());
        progress.extend_from_slice(&self.progress.bytes_received.to_le_bytes());
        let store_health = match self.store_health {
            StoreHealth::Healthy => 0,
            StoreHealth::Full => 1,
            StoreHealth::Failed => 2,
        };
        [
            (kind::IS_STOPPING, vec![u8::from(self.is_stopping)]),
            (kind::TOPOLOGY, topology_fingerprint),
            (kind::OLDEST_HINT, oldest_hint_at),
            (kind::RETENTION_FLOOR, retention_floor),
            (kind::STORE_HEALTH, vec![store_health]),
            (kind::EXPIRY_VOTES, expiry_votes),
            (kind::IS_INCOMPLETE, vec![u8::from(self.is_incomplete)]),
            (kind::HINT_TARGETS, hint_targets),
            (kind::PROGRESS, progress),
        ]
    }

    /// Decodes the state from `entries`. Returns `None` if a required entry is missing, which means that the
    /// node's state has not arrived yet.
    pub(super) fn from_entries(entries: &GossipEntries) -> Option<NodeState> {
        fn read<'a, T>(
            entries: &'a GossipEntries,
            kind: u8,
            read_value: impl FnOnce(&mut Reader<'a>) -> Result<T, Malformed>,
        ) -> Option<T> {
            read_value(&mut Reader::new(entries.value(kind)?)).ok()
        }
        Some(NodeState {
            is_stopping: read(entries, kind::IS_STOPPING, read_flag)?,
            store_health: store_health(entries),
            is_incomplete: read(entries, kind::IS_INCOMPLETE, read_flag)?,
            topology_fingerprint: read(entries, kind::TOPOLOGY, read_fingerprint)?,
            oldest_hint_at: read(entries, kind::OLDEST_HINT, read_oldest_hint)?,
            // Older versions of Gyre do not publish this entry.
            hint_targets: hint_targets(entries).unwrap_or_default(),
            retention_floor: read(entries, kind::RETENTION_FLOOR, read_retention_floor).flatten(),
            expiry_votes: read(entries, kind::EXPIRY_VOTES, read_expiry_votes).unwrap_or_default(),
            progress: read(entries, kind::PROGRESS, read_progress)?,
        })
    }
}

/// Whether the node has announced that it is shutting down.
pub(super) fn is_stopping(entries: &GossipEntries) -> bool {
    entries.value(kind::IS_STOPPING) == Some(&[1])
}

/// The store health that the node has announced, or `Healthy` if that entry has not arrived.
pub(super) fn store_health(entries: &GossipEntries) -> StoreHealth {
    entries
        .value(kind::STORE_HEALTH)
        .and_then(|value| read_store_health(&mut Reader::new(value)).ok())
        .unwrap_or_default()
}

/// The peers for which the node holds hints, or `None` if that entry has not arrived.
pub(super) fn hint_targets(entries: &GossipEntries) -> Option<HintTargetSet> {
    HintTargetSet::decode(&mut Reader::new(entries.value(kind::HINT_TARGETS)?)).ok()
}

/// Whether the change of an entry from `old`, its last published value, to `new` can wait for the next
/// periodic publication. This is true of changes that are frequent and that require no reaction from other
/// nodes.
pub(super) fn is_lazy(kind: u8, old: &[u8], new: &[u8]) -> bool {
    match kind {
        kind::RETENTION_FLOOR => true,
        // The first byte tells whether the node has any hints. Only a change of that byte is published
        // immediately.
        kind::OLDEST_HINT => old.first() == new.first(),
        kind::PROGRESS => old.get(..PROGRESS_COUNTERS_OFFSET) == new.get(..PROGRESS_COUNTERS_OFFSET),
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
    let mut reader = Reader::new(&entry.value);
    match entry.kind {
        kind::IS_STOPPING => read_flag(&mut reader).map(|_| ())?,
        kind::TOPOLOGY => read_fingerprint(&mut reader).map(|_| ())?,
        kind::OLDEST_HINT => read_oldest_hint(&mut reader).map(|_| ())?,
        kind::RETENTION_FLOOR => read_retention_floor(&mut reader).map(|_| ())?,
        kind::STORE_HEALTH => read_store_health(&mut reader).map(|_| ())?,
        kind::IS_INCOMPLETE => read_flag(&mut reader).map(|_| ())?,
        kind::EXPIRY_VOTES => read_expiry_votes(&mut reader).map(|_| ())?,
        kind::HINT_TARGETS => HintTargetSet::decode(&mut reader).map(|_| ())?,
        kind::PROGRESS => read_progress(&mut reader).map(|_| ())?,
        _ => return Ok(()),
    }
    reader.expect_end()
}

fn read_flag(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed),
    }
}

fn read_store_health(reader: &mut Reader<'_>) -> Result<StoreHealth, Malformed> {
    match reader.u8()? {
        0 => Ok(StoreHealth::Healthy),
        1 => Ok(StoreHealth::Full),
        2 => Ok(StoreHealth::Failed),
        _ => Err(Malformed),
    }
}

fn read_fingerprint(reader: &mut Reader<'_>) -> Result<TopologyFingerprint, Malformed> {
    Ok(TopologyFingerprint { epoch: reader.u64()?, digest: reader.u64()? })
}

fn read_oldest_hint(reader: &mut Reader<'_>) -> Result<Option<UnixMillis>, Malformed> {
    reader.option(|reader| reader.u64().map(UnixMillis))
}

fn read_expiry_votes(reader: &mut Reader<'_>) -> Result<Vec<ExpiryVote>, Malformed> {
    reader.list(VOTES_MAX, |reader| {
        Ok(ExpiryVote { member: NodeId(reader.u64()?), incarnation: reader.u64()? })
    })
}

/// Byte offset of the counters (units of work, seconds and bytes) in an encoded [`TransitionProgress`].
/// Changes to the counters are published lazily. The fields before this offset are published as soon as they
/// change: the percentage, and the fields that other nodes wait for (the completion flag, `epoch` and
/// `fenced_at`, the time at which the node began to reject requests from outdated epochs).
const PROGRESS_COUNTERS_OFFSET: usize = 18;

fn read_progress(reader: &mut Reader<'_>) -> Result<TransitionProgress, Malformed> {
    let (is_complete, percent) = (reader.bool()?, reader.u8()?);
    let (epoch, fenced_at) = (reader.u64()?, Some(Hlc(reader.u64()?)).filter(|fenced_at| fenced_at.0 > 0));
    let (units_done, units_total) = (reader.u32()?, reader.u32()?);
    let progress = TransitionProgress {
        epoch,
        fenced_at,
        units_done,
        units_total,
        elapsed_seconds: reader.u32()?,
        bytes_received: reader.u64()?,
    };
    if (progress.is_complete(), progress.percent()) == (is_complete, percent) {
        Ok(progress)
    } else {
        Err(Malformed)
    }
}

fn read_retention_floor(reader: &mut Reader<'_>) -> Result<Option<Hlc>, Malformed> {
    reader.option(|reader| reader.u64().map(Hlc))
}
