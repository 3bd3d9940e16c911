//! The plan: the current ring assignment and any ring transition in progress.
//!
//! The owners decide each step by Paxos ([`crate::decide`]), and each step is a new epoch. Both sides of a
//! network partition therefore only ever use rings that a majority chose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::member::LABEL_BYTES_MAX;
use super::{MEMBERS_MAX, REPLICATION_FACTOR_MAX};
use crate::decide::Voter;
use crate::node::NodeId;
use crate::ring::{Ring, RingMember, VNODES_MAX};
use crate::wire::{Malformed, Reader, put_count, put_option, put_text};

/// The bits of an epoch above this position are its era.
pub(super) const ERA_SHIFT: u32 = 48;

/// One node's share of the ring.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share {
    /// The node's [`Member::disk`](super::Member::disk) when it became an owner. If the node has lost its
    /// disk since, it has lost its Paxos promises and has no vote.
    pub disk: u64,
    /// Its failure domain. `None` counts as its own rack.
    pub rack: Option<String>,
    /// Its weight, 1 to [`VNODES_MAX`].
    pub vnodes: u32,
    /// The node ID from which its tokens are derived: its own, or that of a node that it replaced, so that no
    /// other data moves.
    pub tokens: NodeId,
}

/// The inputs from which a ring is built.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Layout {
    /// Number of replicas of each key, 1 to [`REPLICATION_FACTOR_MAX`].
    pub replication_factor: u8,
    /// Each owner's share.
    pub owners: BTreeMap<NodeId, Share>,
}

/// The phase of a ring transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// New owners stream their future data. Requests still go to the old owners only.
    Fill,
    /// Each request needs a joint quorum of old and new owners, while the remaining differences are streamed.
    Bridge,
}

/// A ring transition in progress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The current phase.
    pub step: Step,
    /// The target layout.
    pub layout: Layout,
    /// Departing owners that are dead. The transition does not wait for them.
    pub given_up: BTreeSet<NodeId>,
}

/// The rings derived from a [`Plan`].
#[derive(Clone, Debug)]
pub struct Rings {
    /// The current ring.
    pub present: Arc<Ring>,
    /// The ring that routes requests. In the bridge phase it includes the new owners.
    pub requests: Arc<Ring>,
    /// The nodes that store each slot or are about to: both old and new owners, from the start of a
    /// transition.
    pub keepers: Arc<Ring>,
}

impl Default for Rings {
    /// Empty rings.
    fn default() -> Rings {
        let present = Arc::new(Ring::empty());
        let [requests, keepers] = [&present, &present].map(Arc::clone);
        Rings { present, requests, keepers }
    }
}

/// The ring assignment of one epoch. See the [module](self). Plans are ordered by epoch, and plans with the
/// same epoch are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Plan {
    /// The number of decisions so far, starting with 1 at bootstrap.
    pub epoch: u64,
    /// The epoch at which the current request routing took effect.
    pub routed_since: u64,
    /// The current layout.
    pub layout: Layout,
    /// The ring transition in progress, if any.
    pub change: Option<Change>,
}

impl Layout {
    /// Builds the ring.
    #[must_use]
    pub fn ring(&self) -> Ring {
        let member = |(&id, share): (&NodeId, &Share)| RingMember {
            id,
            rack: share.rack.clone(),
            vnodes: share.vnodes,
            tokens: share.tokens,
        };
        let members: Vec<RingMember> = self.owners.iter().map(member).collect();
        Ring::build(&members, usize::from(self.replication_factor))
    }

    /// Whether both layouts produce the same ring. Disk IDs are ignored.
    #[must_use]
    pub fn is_same_ring(&self, other: &Layout) -> bool {
        let parts = |layout: &Layout| -> Vec<(NodeId, Option<String>, u32, NodeId)> {
            let part = |(&id, share): (&NodeId, &Share)| (id, share.rack.clone(), share.vnodes, share.tokens);
            layout.owners.iter().map(part).collect()
        };
        self.replication_factor == other.replication_factor && parts(self) == parts(other)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.replication_factor);
        put_count(out, self.owners.len());
        for (id, share) in &self.owners {
            out.extend_from_slice(&id.0.to_le_bytes());
            out.extend_from_slice(&share.disk.to_le_bytes());
            put_option(out, share.rack.as_deref(), put_text);
            out.extend_from_slice(&share.vnodes.to_le_bytes());
            out.extend_from_slice(&share.tokens.0.to_le_bytes());
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Layout, Malformed> {
        let replication_factor = reader.u8()?;
        let owners = reader.list(MEMBERS_MAX, |reader| {
            let (id, disk) = (NodeId(reader.u64()?), reader.u64()?);
            let rack = reader.option(|reader| reader.text(LABEL_BYTES_MAX))?;
            Ok((id, Share { disk, rack, vnodes: reader.u32()?, tokens: NodeId(reader.u64()?) }))
        })?;
        let is_sound = (1..=REPLICATION_FACTOR_MAX).contains(&replication_factor)
            && owners.is_sorted_by(|a, b| a.0 < b.0)
            && owners.iter().all(|(id, share)| id.0 != 0 && (1..=VNODES_MAX).contains(&share.vnodes));
        if !is_sound {
            return Err(Malformed);
        }
        Ok(Layout { replication_factor, owners: owners.into_iter().collect() })
    }
}

impl Step {
    /// The name shown to operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Step::Fill => "fill",
            Step::Bridge => "bridge",
        }
    }
}

impl Plan {
    /// The phase of the ring transition, if one is in progress.
    #[must_use]
    pub fn step(&self) -> Option<Step> {
        self.change.as_ref().map(|change| change.step)
    }

    /// The initial plan of a new cluster.
    #[must_use]
    pub fn form(layout: Layout) -> Plan {
        Plan { epoch: 1, routed_since: 1, layout, change: None }
    }

    /// The number of forced recoveries without a majority of owners ([`recover`](super::Topology::recover)).
    pub fn era(&self) -> u64 {
        self.epoch >> ERA_SHIFT
    }

    /// The Paxos acceptors for the next epoch.
    #[must_use]
    pub fn voters(&self) -> Vec<Voter> {
        self.layout.owners.iter().map(|(&node, share)| Voter { node, disk: share.disk }).collect()
    }

    /// Builds the rings of this plan.
    #[must_use]
    pub fn rings(&self) -> Rings {
        let present = Arc::new(self.layout.ring());
        let Some(change) = &self.change else {
            let [requests, keepers] = [&present, &present].map(Arc::clone);
            return Rings { present, requests, keepers };
        };
        let keepers = Arc::new(present.joined_with(&change.layout.ring()));
        let requests = Arc::clone(if change.step == Step::Bridge { &keepers } else { &present });
        Rings { present, requests, keepers }
    }

    /// Encodes the plan, for the topology and as a value for [`crate::decide`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.routed_since.to_le_bytes());
        self.layout.encode(&mut out);
        put_option(&mut out, self.change.as_ref(), |out, change| {
            out.push(match change.step {
                Step::Fill => 0,
                Step::Bridge => 1,
            });
            change.layout.encode(out);
            put_count(out, change.given_up.len());
            change.given_up.iter().for_each(|id| out.extend_from_slice(&id.0.to_le_bytes()));
        });
        out
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Plan, Malformed> {
        let (epoch, routed_since) = (reader.u64()?, reader.u64()?);
        let layout = Layout::decode(reader)?;
        let change = reader.option(|reader| {
            let step = match reader.u8()? {
                0 => Step::Fill,
                1 => Step::Bridge,
                _ => return Err(Malformed),
            };
            let layout = Layout::decode(reader)?;
            let given_up = reader.list(MEMBERS_MAX, |reader| reader.u64().map(NodeId))?;
            if !given_up.is_sorted_by(|a, b| a < b) {
                return Err(Malformed);
            }
            Ok(Change { step, layout, given_up: given_up.into_iter().collect() })
        })?;
        if routed_since > epoch {
            return Err(Malformed);
        }
        Ok(Plan { epoch, routed_since, layout, change })
    }

    /// Decodes a plan that occupies all of `bytes`.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Plan, Malformed> {
        let mut reader = Reader::new(bytes);
        let plan = Plan::read(&mut reader)?;
        reader.end()?;
        Ok(plan)
    }
}
