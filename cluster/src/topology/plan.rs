//! The plan: the part of the topology that says which nodes currently own which share of the ring, and which
//! ring transition is in progress, if any.
//!
//! The owners decide each change to the plan by Paxos ([`crate::paxos`]), and each change starts a new epoch.
//! Even during a network partition, a node therefore uses only rings that a majority of the owners has
//! chosen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use super::member::LABEL_BYTES_MAX;
use super::{MEMBERS_MAX, REPLICATION_FACTOR_MAX};
use crate::codec;
use crate::node::NodeId;
use crate::paxos::Voter;
use crate::ring::{Datacenter, Ring, RingMember, VNODES_MAX};
use crate::wire::Malformed;

/// Shifting an epoch right by this many bits gives the number of forced recoveries so far
/// ([`Plan::forced_recovery_count`]).
pub(super) const FORCED_RECOVERY_SHIFT: u32 = 48;

/// One node's share of the ring.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OwnerShare {
    /// The node's [`Member::disk_id`](super::Member::disk_id) when it became an owner. If the node loses its
    /// disk, it also loses its Paxos promises, so it may not vote until a new plan records its new disk ID
    /// here.
    pub disk_id: u64,
    /// The node's datacenter.
    #[serde(deserialize_with = "codec::text::<LABEL_BYTES_MAX, _>")]
    pub datacenter: String,
    /// The node's failure domain. With `None`, the node is treated as the only node of a separate rack.
    #[serde(deserialize_with = "read_rack")]
    pub rack: Option<String>,
    /// The node's number of virtual nodes, from 1 to [`VNODES_MAX`].
    #[serde(deserialize_with = "read_vnodes")]
    pub vnodes: u32,
    /// The node ID from which the node's tokens are derived. This is normally its own ID. A node that
    /// replaces another one inherits that node's tokens, so that only the data of the replaced node has to
    /// move.
    pub token_source: NodeId,
}

/// The inputs from which a ring is built.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Layout {
    /// Number of replicas of each key in each datacenter, 1 to [`REPLICATION_FACTOR_MAX`].
    #[serde(deserialize_with = "read_factor")]
    pub replication_factor: u8,
    /// The datacenters that have their own replication factor.
    #[serde(deserialize_with = "read_datacenter_factors")]
    pub datacenter_factors: BTreeMap<String, u8>,
    /// Each owner's share.
    #[serde(deserialize_with = "codec::map::<MEMBERS_MAX, _, _, _>")]
    pub owners: BTreeMap<NodeId, OwnerShare>,
}

/// The phase of a ring transition.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "lowercase")]
pub enum TransitionPhase {
    /// The new owners copy the data of the slots that they will own. Requests still go to the old owners
    /// only.
    Streaming,
    /// Each request needs a quorum of the slot's old replicas and a quorum of its new replicas. Meanwhile, the
    /// new owners copy the rows that they still lack.
    Joint,
}

/// A ring transition in progress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RingTransition {
    /// The current phase.
    pub phase: TransitionPhase,
    /// The layout that the ring will have once the transition has completed.
    pub target_layout: Layout,
    /// Departing owners that are dead. The transition does not wait for them.
    #[serde(deserialize_with = "read_node_set")]
    pub dead_owners: BTreeSet<NodeId>,
}

/// The rings derived from a [`Plan`].
#[derive(Clone, Debug)]
pub struct Rings {
    /// The current ring.
    pub current: Arc<Ring>,
    /// The ring that routes requests. It is the same as `joint` in the joint phase, and the same as
    /// `current` at all other times.
    pub routing: Arc<Ring>,
    /// The ring that lists, for each slot, all nodes that store the slot or will store it. During either
    /// phase of a transition, it includes both the old and the new owners. Otherwise it is the same as
    /// `current`.
    pub joint: Arc<Ring>,
}

impl Default for Rings {
    /// Empty rings.
    fn default() -> Rings {
        let current = Arc::new(Ring::empty());
        let [routing, joint] = [&current, &current].map(Arc::clone);
        Rings { current, routing, joint }
    }
}

/// The layout of the ring and the state of any transition, as decided for one epoch. See the module documentation.
/// Plans are ordered by epoch. Paxos decides only one plan for each epoch, so plans with the same epoch are
/// equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Plan {
    /// The plan's sequence number. It is 1 at bootstrap, and each Paxos decision increments it. A forced
    /// recovery makes it jump ahead ([`Plan::forced_recovery_count`]).
    pub epoch: u64,
    /// The epoch in which the ring that now routes requests ([`Rings::routing`]) took effect. A plan that
    /// does not affect routing, such as the one that starts the streaming phase, leaves this field unchanged.
    pub routing_epoch: u64,
    /// The current layout.
    pub layout: Layout,
    /// The ring transition in progress, if any.
    pub transition: Option<RingTransition>,
}

codec::validated!(Plan { epoch, routing_epoch, layout, transition }, |plan| plan.routing_epoch <= plan.epoch);

impl Layout {
    /// Builds the ring.
    #[must_use]
    pub fn ring(&self) -> Ring {
        Ring::spanning(self.local_rings())
    }

    /// The replication factor of `datacenter`.
    #[must_use]
    pub fn factor(&self, datacenter: &str) -> u8 {
        self.datacenter_factors.get(datacenter).copied().unwrap_or(self.replication_factor)
    }

    /// The number of owners in each datacenter.
    #[must_use]
    pub fn owner_counts(&self) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        self.owners.values().for_each(|share| *counts.entry(&share.datacenter[..]).or_default() += 1);
        counts
    }

    /// The sum of the replication factors of all datacenters.
    #[must_use]
    pub fn total_factor(&self) -> usize {
        self.owner_counts().keys().map(|name| usize::from(self.factor(name))).sum()
    }

    fn local_rings(&self) -> Vec<Datacenter> {
        Vec::from_iter(self.owner_counts().into_keys().map(|name| Datacenter {
            name: name.into(),
            ring: Arc::new(self.local_ring(name)),
            is_joining: false,
        }))
    }

    fn local_ring(&self, datacenter: &str) -> Ring {
        let member = |(&id, share): (&NodeId, &OwnerShare)| RingMember {
            id,
            rack: share.rack.clone(),
            vnodes: share.vnodes,
            token_source: share.token_source,
        };
        let members: Vec<RingMember> =
            self.owners.iter().filter(|(_, share)| share.datacenter == datacenter).map(member).collect();
        Ring::build(&members, usize::from(self.factor(datacenter)))
    }

    /// Whether both layouts produce the same ring. Disk IDs are ignored.
    #[must_use]
    pub fn is_same_ring(&self, other: &Layout) -> bool {
        let placements = |layout: &Layout| -> Vec<(NodeId, Option<String>, u32, NodeId)> {
            let placement = |(&id, share): (&NodeId, &OwnerShare)| {
                (id, share.rack.clone(), share.vnodes, share.token_source)
            };
            layout.owners.iter().map(placement).collect()
        };
        self.replication_factor == other.replication_factor
            && self.owner_counts().keys().all(|name| self.factor(name) == other.factor(name))
            && placements(self) == placements(other)
    }
}

impl TransitionPhase {
    /// The name shown to operators.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Plan {
    /// The phase of the ring transition, if one is in progress.
    #[must_use]
    pub fn phase(&self) -> Option<TransitionPhase> {
        self.transition.as_ref().map(|transition| transition.phase)
    }

    /// The initial plan of a new cluster.
    #[must_use]
    pub fn initial(layout: Layout) -> Plan {
        Plan { epoch: 1, routing_epoch: 1, layout, transition: None }
    }

    /// The number of times that an operator has forced a recovery because a majority of the
    /// owners was lost ([`force_recovery`](super::Topology::force_recovery)). The count is stored in the high
    /// bits of the epoch.
    pub fn forced_recovery_count(&self) -> u64 {
        self.epoch >> FORCED_RECOVERY_SHIFT
    }

    /// The Paxos acceptors that decide the plan of the next epoch: the current owners.
    #[must_use]
    pub fn voters(&self) -> Vec<Voter> {
        self.layout.owners.iter().map(|(&node, share)| Voter { node, disk_id: share.disk_id }).collect()
    }

    /// Builds the rings of this plan.
    #[must_use]
    pub fn rings(&self) -> Rings {
        let local_rings = self.layout.local_rings();
        let current = Arc::new(Ring::spanning(local_rings.clone()));
        let Some(transition) = &self.transition else {
            let [routing, joint] = [&current, &current].map(Arc::clone);
            return Rings { current, routing, joint };
        };
        let mut datacenters = transition.target_layout.local_rings();
        let joint = current.joined_with(&Ring::spanning(datacenters.clone()));
        for next in &mut datacenters {
            match local_rings.iter().find(|old| old.name == next.name) {
                Some(old) => next.ring = Arc::new(old.ring.joined_with(&next.ring)),
                None => next.is_joining = true,
            }
        }
        let joint = Arc::new(joint.with_datacenters(datacenters));
        let routing = Arc::clone(if transition.phase == TransitionPhase::Joint { &joint } else { &current });
        Rings { current, routing, joint }
    }

    /// Encodes the plan. The result is part of an encoded topology, and is also the value that is proposed in
    /// [`crate::paxos`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a plan that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`] if `bytes` are not an encoded plan.
    pub fn decode(bytes: &[u8]) -> Result<Plan, Malformed> {
        codec::decode_canonical(bytes)
    }
}

pub(super) fn read_rack<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    codec::check(Option::<String>::deserialize(input)?, |rack| {
        rack.as_ref().is_none_or(|rack| rack.len() <= LABEL_BYTES_MAX)
    })
}

pub(super) fn read_vnodes<'de, D: Deserializer<'de>>(input: D) -> Result<u32, D::Error> {
    codec::check(u32::deserialize(input)?, |vnodes| (1..=VNODES_MAX).contains(vnodes))
}

fn read_factor<'de, D: Deserializer<'de>>(input: D) -> Result<u8, D::Error> {
    codec::check(u8::deserialize(input)?, |factor| (1..=REPLICATION_FACTOR_MAX).contains(factor))
}

fn read_node_set<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeSet<NodeId>, D::Error> {
    Ok(codec::map::<MEMBERS_MAX, NodeId, (), _>(input)?.into_keys().collect())
}

fn read_datacenter_factors<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<String, u8>, D::Error> {
    codec::check(codec::map::<MEMBERS_MAX, String, u8, _>(input)?, |factors| {
        factors.values().all(|factor| (1..=REPLICATION_FACTOR_MAX).contains(factor))
    })
}
