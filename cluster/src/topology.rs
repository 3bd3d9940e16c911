//! The topology: the cluster's membership and metadata, replicated to every node as a state-based CRDT.
//!
//! Merging two topologies keeps the [plan](Plan) with the higher epoch. A plan says which members own the
//! ring and which ring transition is in progress, and the owners decide each plan by Paxos. For each member,
//! merging keeps the newer [entry](Member), the newer [directive](Directive) and the newer
//! [expiry](MemberExpiry). A directive is an operator's request to give the member a share of the ring, or to
//! remove the member. An expiry records that the member was down for so long that tombstone GC stopped
//! waiting for it. For each database, merging keeps the greater flush version (the version of the latest
//! `FLUSHDB` or `FLUSHALL`), and for each [setting](ClusterSettings), the newer value. Merging is therefore
//! commutative, associative and idempotent: nodes that have received the same topologies agree, regardless of
//! the order in which they received them.
//!
//! A topology is encoded as a format byte, followed by its fields in postcard (see `codec.rs`).

mod databases;
mod directive;
mod expiry;
mod member;
mod plan;
mod settings;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::Version;
use gyre_storage::key::murmur3_128;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use self::databases::DatabaseRange;
pub use self::directive::{Directive, Directives};
pub use self::expiry::MemberExpiry;
pub use self::member::{Endpoint, HOST_BYTES_MAX, LABEL_BYTES_MAX, Member, MemberState};
pub use self::plan::{Layout, OwnerShare, Plan, RingTransition, Rings, TransitionPhase};
pub use self::settings::ClusterSettings;
use crate::codec;
use crate::node::NodeId;
use crate::wire::Malformed;

/// Maximum number of members, including those that have left.
pub const MEMBERS_MAX: usize = 10_000;
/// Maximum length of a cluster name, in bytes.
pub const CLUSTER_NAME_BYTES_MAX: usize = 64;
/// Maximum replication factor.
pub const REPLICATION_FACTOR_MAX: u8 = 7;

/// Maximum sum of the replication factors of all datacenters. A ring transition needs room for one more replica.
pub const TOTAL_FACTOR_MAX: usize = crate::ring::PREFERENCE_LIST_LEN_MAX - 1;
const FORMAT: u8 = 7;

/// A cluster's identity, membership and ring assignment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// A random, nonzero ID chosen at bootstrap. Prevents two clusters from merging by accident.
    #[serde(serialize_with = "postcard::fixint::le::serialize", deserialize_with = "read_cluster_id")]
    pub cluster_id: u128,
    /// The configured, human-readable name.
    #[serde(deserialize_with = "codec::text::<CLUSTER_NAME_BYTES_MAX, _>")]
    pub cluster_name: String,
    /// The current owners of the ring, and any ring transition in progress.
    pub plan: Plan,
    /// All current and former members.
    #[serde(serialize_with = "write_members", deserialize_with = "read_members")]
    pub members: BTreeMap<NodeId, Member>,
    /// Operator directives: the desired state of the ring.
    pub directives: Directives,
    /// For each flushed database, the version of its latest `FLUSHDB` or `FLUSHALL`. Rows at or below that
    /// version count as deleted.
    #[serde(deserialize_with = "read_flush_versions")]
    pub flush_versions: BTreeMap<u8, Version>,
    /// For each member that tombstone GC has ever stopped waiting for, the record of the member's most recent
    /// expiry. The record is kept even after the member has rejoined.
    #[serde(deserialize_with = "codec::map::<MEMBERS_MAX, _, _, _>")]
    pub expiries: BTreeMap<NodeId, MemberExpiry>,
    /// The settings that have been changed for all nodes.
    pub settings: ClusterSettings,
}

/// The parts of a topology that a merge or update changed. Each field is `true` if that part changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopologyChanges {
    /// A member's entry, such as its address or incarnation.
    pub members: bool,
    /// The plan.
    pub plan: bool,
    /// An operator directive.
    pub directives: bool,
    /// A flush version.
    pub flush_versions: bool,
    /// A member's expiry.
    pub expiries: bool,
    /// A cluster-wide setting.
    pub settings: bool,
}

impl TopologyChanges {
    /// Whether anything changed. If so, the caller must persist and propagate the topology.
    #[must_use]
    pub const fn any(self) -> bool {
        self.members || self.plan || self.directives || self.flush_versions || self.expiries || self.settings
    }
}

/// Why a topology or a member is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopologyError {
    /// The peer belongs to a different cluster.
    #[error("the peer belongs to cluster {theirs:032x}, this node to {ours:032x}")]
    OtherCluster {
        /// This node's cluster ID.
        ours: u128,
        /// The peer's cluster ID.
        theirs: u128,
    },
    /// The cluster IDs match, but the names differ.
    #[error("the peer's cluster is named {theirs:?}, but this node's is named {ours:?}")]
    OtherClusterName {
        /// This node's cluster name.
        ours: String,
        /// The peer's cluster name.
        theirs: String,
    },
    /// The cluster would have more than [`MEMBERS_MAX`] members.
    #[error("a cluster has at most {MEMBERS_MAX} members")]
    TooManyMembers,
    /// A node requested admission under the ID of a member that has left.
    #[error("node {id} has left the cluster; it needs a new node ID to rejoin")]
    IdAlreadyUsed {
        /// The node ID.
        id: NodeId,
    },
    /// The node is not a member.
    #[error("node {id} is not a member")]
    NotAMember {
        /// The node ID.
        id: NodeId,
    },
    /// The member's entry has a field that is out of bounds.
    #[error("the topology entry of node {id} has a field that is out of range")]
    InvalidMember {
        /// The node ID.
        id: NodeId,
    },
    /// A member was started with another `datacenter` setting.
    #[error(
        "this node belongs to the datacenter {name:?}: to move it, decommission it and add it again with an empty data directory"
    )]
    OtherDatacenter {
        /// The datacenter in which the node has joined.
        name: String,
    },
    /// The bytes are not a valid topology.
    #[error("malformed topology")]
    Malformed,
    /// The topology has a format that this version of Gyre does not support.
    #[error("unsupported topology format {found}; this version supports only format {FORMAT}")]
    UnsupportedFormat {
        /// The format found.
        found: u8,
    },
}

impl From<Malformed> for TopologyError {
    fn from(_: Malformed) -> TopologyError {
        TopologyError::Malformed
    }
}

impl Topology {
    /// Creates the initial topology of a cluster, in which `members` own the ring.
    #[must_use]
    pub fn bootstrap(
        cluster_id: u128,
        cluster_name: &str,
        replication_factor: u8,
        members: impl IntoIterator<Item = Member>,
    ) -> Topology {
        let members: BTreeMap<NodeId, Member> =
            members.into_iter().map(|member| (member.id, member)).collect();
        let share = |member: &Member| OwnerShare {
            disk_id: member.disk_id,
            datacenter: member.datacenter.clone(),
            rack: member.rack.clone(),
            vnodes: member.vnodes,
            token_source: member.id,
        };
        // Further datacenters remain in the state `Joining`, and the ring transition reports why.
        let datacenters = BTreeSet::from_iter(members.values().map(|member| &member.datacenter));
        let datacenters = Vec::from_iter(
            datacenters.into_iter().take(TOTAL_FACTOR_MAX / usize::from(replication_factor.max(1))),
        );
        let owners =
            members.values().filter(|member| member.vnodes > 0 && datacenters.contains(&&member.datacenter));
        let owners = owners.map(|member| (member.id, share(member))).collect();
        Topology {
            cluster_id,
            cluster_name: cluster_name.to_owned(),
            plan: Plan::initial(Layout { replication_factor, datacenter_factors: BTreeMap::new(), owners }),
            members,
            directives: Directives::default(),
            flush_versions: BTreeMap::new(),
            expiries: BTreeMap::new(),
            settings: ClusterSettings::default(),
        }
    }

    /// Merges `other` into this topology, as described in the [module documentation](self). Member entries
    /// are compared by (incarnation, revision).
    ///
    /// # Errors
    /// If `other` has a different cluster ID or name, or the result would have too many members. Nothing
    /// changes in that case.
    pub fn merge(&mut self, other: &Topology) -> Result<TopologyChanges, TopologyError> {
        self.check_same_cluster(other)?;
        let new_member_count = other.members.keys().filter(|id| !self.members.contains_key(id)).count();
        if self.members.len() + new_member_count > MEMBERS_MAX {
            return Err(TopologyError::TooManyMembers);
        }
        let mut changes = TopologyChanges { plan: other.plan > self.plan, ..TopologyChanges::default() };
        if changes.plan {
            self.plan.clone_from(&other.plan);
        }
        changes.directives = self.directives.merge(&other.directives);
        changes.settings = self.settings.merge(&other.settings);
        for member in other.members.values() {
            self.merge_member(member, &mut changes);
        }
        for (&db, &flush_version) in &other.flush_versions {
            changes.flush_versions |= self.raise_flush_version(db, flush_version);
        }
        for (&id, &expiry) in &other.expiries {
            changes.expiries |= self.merge_expiry(id, expiry);
        }
        Ok(changes)
    }

    /// Admits a node that holds no data of this cluster. A new node is admitted in the state
    /// [`MemberState::Joining`]. An owner that has lost its disk is readmitted under a higher incarnation
    /// number. Repeating the call changes nothing.
    ///
    /// The `member` entry of a returning owner must have a higher incarnation than the one that the topology
    /// records. Otherwise nothing changes, and the node can look up the recorded incarnation in the topology
    /// and try again with a higher one. The node therefore never reuses an incarnation number from before it
    /// lost its disk.
    ///
    /// # Errors
    /// [`TopologyError::IdAlreadyUsed`] if a member with this ID has left, [`TopologyError::TooManyMembers`]
    /// if a new member would exceed [`MEMBERS_MAX`], and [`TopologyError::InvalidMember`] if a field of
    /// `member` is out of range.
    pub fn admit(&mut self, member: &Member) -> Result<TopologyChanges, TopologyError> {
        let id = member.id;
        if !member.is_valid() {
            return Err(TopologyError::InvalidMember { id });
        }
        let existing = self.members.get(&id).map(|existing| existing.incarnation);
        match self.member_state(id) {
            Some(MemberState::Left) => return Err(TopologyError::IdAlreadyUsed { id }),
            Some(MemberState::Active | MemberState::Leaving) if Some(member.incarnation) <= existing => {
                return Ok(TopologyChanges::default());
            }
            None if self.members.len() >= MEMBERS_MAX => return Err(TopologyError::TooManyMembers),
            _ => {}
        }
        let mut changes = TopologyChanges::default();
        // The node's disk is empty, so it gets a new disk ID: the incarnation with which it is admitted.
        // It keeps its datacenter, and stops in `update_member` if its setting differs.
        let datacenter = self.members.get(&id).unwrap_or(member).datacenter.clone();
        self.merge_member(
            &Member { disk_id: member.incarnation, datacenter, ..member.clone() },
            &mut changes,
        );
        changes.expiries = self.record_rejoin_with_empty_store(id, member.incarnation);
        Ok(changes)
    }

    /// Replaces a member's entry with `new_entry`, for example after the member's process has restarted. If
    /// the entry changes but the incarnation does not, the entry's revision is incremented. The incarnation
    /// and disk ID never decrease.
    ///
    /// # Errors
    /// [`TopologyError::NotAMember`], [`TopologyError::OtherDatacenter`], [`TopologyError::InvalidMember`].
    pub fn update_member(&mut self, new_entry: &Member) -> Result<TopologyChanges, TopologyError> {
        if !new_entry.is_valid() {
            return Err(TopologyError::InvalidMember { id: new_entry.id });
        }
        let Some(existing) = self.members.get(&new_entry.id) else {
            return Err(TopologyError::NotAMember { id: new_entry.id });
        };
        if existing.datacenter != new_entry.datacenter {
            return Err(TopologyError::OtherDatacenter { name: existing.datacenter.clone() });
        }
        let (incarnation, disk_id) =
            (new_entry.incarnation.max(existing.incarnation), new_entry.disk_id.max(existing.disk_id));
        let is_same_process = incarnation == existing.incarnation;
        let revision = if is_same_process { existing.revision } else { 0 };
        let mut updated_entry = Member { incarnation, disk_id, revision, ..new_entry.clone() };
        if is_same_process && updated_entry != *existing {
            updated_entry.revision += 1;
        }
        let mut changes = TopologyChanges::default();
        self.merge_member(&updated_entry, &mut changes);
        Ok(changes)
    }

    /// Raises the flush version of database `db` to `flush_version`. Returns whether it changed.
    pub fn raise_flush_version(&mut self, db: u8, flush_version: Version) -> bool {
        let is_newer = self.flush_version(db) < flush_version;
        if is_newer {
            self.flush_versions.insert(db, flush_version);
        }
        is_newer
    }

    /// Raises the flush version of each of `databases` to `flush_version`.
    pub fn raise_flush_versions(&mut self, databases: DatabaseRange, flush_version: Version) {
        for db in databases.iter() {
            self.raise_flush_version(db, flush_version);
        }
    }

    /// The flush version of database `db`, or [`Version::ZERO`] if it was never flushed.
    #[must_use]
    pub fn flush_version(&self, db: u8) -> Version {
        self.flush_versions.get(&db).copied().unwrap_or_default()
    }

    /// The flush versions, indexed by database, up to the highest database that was flushed.
    #[must_use]
    pub fn flush_versions_by_database(&self) -> Vec<Version> {
        let last_db = self.flush_versions.keys().next_back().copied();
        last_db.map_or_else(Vec::new, |last_db| (0..=last_db).map(|db| self.flush_version(db)).collect())
    }

    /// A hash of the whole topology. Nodes that have the same topology compute the same hash.
    #[must_use]
    pub fn digest(&self) -> u64 {
        // The low half of the hash.
        u64::try_from(murmur3_128(&self.encode()) & u128::from(u64::MAX)).unwrap_or_default()
    }

    /// Encodes the topology, to be stored on disk or sent to peers. The encoding is canonical: equal
    /// topologies have equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&(FORMAT, self))
    }

    /// Decodes a topology that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`TopologyError::UnsupportedFormat`], [`TopologyError::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Topology, TopologyError> {
        match bytes.split_first().ok_or(Malformed)? {
            (&FORMAT, fields) => Ok(codec::decode_canonical(fields)?),
            (&found, _) => Err(TopologyError::UnsupportedFormat { found }),
        }
    }

    fn check_same_cluster(&self, other: &Topology) -> Result<(), TopologyError> {
        if self.cluster_id != other.cluster_id {
            return Err(TopologyError::OtherCluster { ours: self.cluster_id, theirs: other.cluster_id });
        }
        if self.cluster_name != other.cluster_name {
            let (ours, theirs) = (self.cluster_name.clone(), other.cluster_name.clone());
            return Err(TopologyError::OtherClusterName { ours, theirs });
        }
        Ok(())
    }

    /// Stores the entry `member`, unless the topology has an equal or newer entry for the same node.
    fn merge_member(&mut self, member: &Member, changes: &mut TopologyChanges) {
        match self.members.entry(member.id) {
            Entry::Vacant(vacant) => {
                changes.members = true;
                vacant.insert(member.clone());
            }
            Entry::Occupied(mut existing) if member > existing.get() => {
                changes.members = true;
                existing.insert(member.clone());
            }
            Entry::Occupied(_) => {}
        }
    }
}

pub(crate) fn read_cluster_id<'de, D: Deserializer<'de>>(input: D) -> Result<u128, D::Error> {
    codec::check(postcard::fixint::le::deserialize(input)?, |&id| id != 0)
}

/// Omits the keys, because each member contains its ID.
fn write_members<S: Serializer>(members: &BTreeMap<NodeId, Member>, output: S) -> Result<S::Ok, S::Error> {
    output.collect_seq(members.values())
}

fn read_members<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<NodeId, Member>, D::Error> {
    let members = codec::list::<MEMBERS_MAX, Member, _>(input)?;
    codec::check(members, |members| members.is_sorted_by(|a, b| a.id < b.id))
        .map(|members| members.into_iter().map(|member| (member.id, member)).collect())
}

fn read_flush_versions<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<u8, Version>, D::Error> {
    codec::check(codec::map::<256, u8, Version, _>(input)?, |versions| {
        versions.values().all(|&version| version > Version::ZERO)
    })
}

#[cfg(test)]
mod tests;
