//! Operator directives: the changes to the ring that operators have requested, such as the removal of a node.
//!
//! There is at most one directive for each member, and at most one for the replication factor. If two
//! directives concern the same member, or both concern the replication factor, the one with the greater
//! version wins. An *owner* is a member that has a share of the ring. An owner without a directive keeps its
//! current share. A member that has no directive and is not yet an owner should receive the share that its
//! own settings (`rack` and `vnodes`) specify.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::Version;
use serde::{Deserialize, Deserializer, Serialize};

use super::member::LABEL_BYTES_MAX;
use super::plan::{FORCED_RECOVERY_SHIFT, read_rack, read_vnodes};
use super::{Layout, MEMBERS_MAX, Member, MemberState, OwnerShare, Plan, REPLICATION_FACTOR_MAX, Topology};
use crate::codec;
use crate::node::NodeId;
use crate::ring::VNODES_MAX;

/// The desired state of a member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Directive {
    /// The member should own a share of the ring.
    OwnShare {
        /// The member's failure domain. With `None`, the member is treated as the only node of a separate
        /// rack.
        #[serde(deserialize_with = "read_rack")]
        rack: Option<String>,
        /// The member's number of virtual nodes, from 1 to [`VNODES_MAX`].
        #[serde(deserialize_with = "read_vnodes")]
        vnodes: u32,
    },
    /// The member should hand off its data and leave permanently.
    Leave {
        /// Whether the member is dead, so that its data must be streamed from the other replicas.
        is_dead: bool,
    },
}

/// All operator directives, each with the version at which it was issued.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directives {
    #[serde(deserialize_with = "codec::map::<MEMBERS_MAX, _, _, _>")]
    members: BTreeMap<NodeId, (Version, Directive)>,
    /// The desired replication factor.
    #[serde(deserialize_with = "read_factor_directive")]
    replication_factor: Option<(Version, u8)>,
    /// The requested factors of single datacenters. A later `replication_factor` overrides them.
    #[serde(deserialize_with = "read_datacenter_directives")]
    datacenter_factors: BTreeMap<String, (Version, u8)>,
}

impl Directives {
    /// The directive for `member`, if any.
    #[must_use]
    pub fn get(&self, member: NodeId) -> Option<&Directive> {
        self.members.get(&member).map(|(_, directive)| directive)
    }

    /// Adopts each directive of `other` that is newer than the corresponding one in `self`. Returns whether
    /// anything changed.
    pub(super) fn merge(&mut self, other: &Directives) -> bool {
        let mut is_changed = other.replication_factor > self.replication_factor;
        self.replication_factor = self.replication_factor.max(other.replication_factor);
        for (name, directive) in &other.datacenter_factors {
            if self.datacenter_factors.get(name) < Some(directive) {
                self.datacenter_factors.insert(name.clone(), *directive);
                is_changed = true;
            }
        }
        for (&member, directive) in &other.members {
            if self.members.get(&member).is_none_or(|existing| existing < directive) {
                self.members.insert(member, directive.clone());
                is_changed = true;
            }
        }
        is_changed
    }
}

impl Directive {
    fn is_valid(&self) -> bool {
        let Directive::OwnShare { rack, vnodes } = self else { return true };
        (1..=VNODES_MAX).contains(vnodes) && rack.as_ref().is_none_or(|rack| rack.len() <= LABEL_BYTES_MAX)
    }
}

impl Topology {
    /// Issues a directive for `member`. The directive gets the version `version`, which must be newer than
    /// every version that this node knows. Returns `false` if there is no such member, or if the directive
    /// has an invalid number of virtual nodes or a rack name that is too long.
    pub fn set_directive(&mut self, member: NodeId, version: Version, directive: Directive) -> bool {
        let is_valid = self.members.contains_key(&member) && directive.is_valid();
        if is_valid {
            self.directives.members.insert(member, (version, directive));
        }
        is_valid
    }

    /// Issues a directive, with the version `version`, that sets the desired replication factor. Returns
    /// `false` if `factor` is out of bounds.
    pub fn set_replication_factor(&mut self, version: Version, factor: u8) -> bool {
        let is_valid = (1..=REPLICATION_FACTOR_MAX).contains(&factor);
        if is_valid {
            self.directives.replication_factor = Some((version, factor));
        }
        is_valid
    }

    /// Requests `factor` replicas of each key in `datacenter`. Returns `false` if the factor is out of range.
    pub fn set_datacenter_factor(&mut self, datacenter: &str, version: Version, factor: u8) -> bool {
        let is_valid = (1..=REPLICATION_FACTOR_MAX).contains(&factor);
        if is_valid {
            self.directives.datacenter_factors.insert(datacenter.into(), (version, factor));
        }
        is_valid
    }

    /// Cancels all pending changes to the ring, such as joins and departures, by issuing directives that
    /// describe the ring as it is now. These directives get the version `version`.
    pub fn cancel_pending_changes(&mut self, version: Version) {
        let desired = self.desired_layout();
        let layout = self.plan.layout.clone();
        let ids: BTreeSet<NodeId> = desired.owners.keys().chain(layout.owners.keys()).copied().collect();
        for id in ids.into_iter().filter(|id| desired.owners.get(id) != layout.owners.get(id)) {
            let keep_share =
                |share: &OwnerShare| Directive::OwnShare { rack: share.rack.clone(), vnodes: share.vnodes };
            let directive = layout.owners.get(&id).map_or(Directive::Leave { is_dead: false }, keep_share);
            self.set_directive(id, version, directive);
        }
        if desired.replication_factor != layout.replication_factor
            || desired.datacenter_factors != layout.datacenter_factors
        {
            for (name, factor) in &layout.datacenter_factors {
                self.set_datacenter_factor(name, version, *factor);
            }
            self.set_replication_factor(version, layout.replication_factor);
        }
    }

    /// Forced recovery: removes the owners in `lost` from the ring without a Paxos decision, for use when a
    /// majority of the owners is permanently lost. The directives that record the removal get the version
    /// `version`. Returns `false` if no owner would remain.
    ///
    /// An operator must have confirmed that the data on the nodes in `lost` cannot be recovered. Rows that
    /// only those nodes held are lost. A node in `lost` that has returned with an empty disk is also removed
    /// from the ring, but gets no directive to leave, so it then joins again like a new node.
    ///
    /// A forced recovery increments the high bits of the epoch ([`Plan::forced_recovery_count`]), so
    /// that the new epoch exceeds all earlier ones. If two nodes force a recovery concurrently, all nodes end
    /// up with the plan of the later recovery.
    pub fn force_recovery(&mut self, lost: &BTreeSet<NodeId>, version: Version) -> bool {
        let mut owners = self.plan.layout.owners.clone();
        owners.retain(|id, _| !lost.contains(id));
        if owners.is_empty() {
            return false;
        }
        for &id in lost {
            if !self.has_lost_disk(id) {
                self.set_directive(id, version, Directive::Leave { is_dead: true });
            }
        }
        // The low bits of the new epoch are the time of the recovery, so a later recovery gets a higher
        // epoch.
        let epoch = (self.plan.forced_recovery_count() + 1) << FORCED_RECOVERY_SHIFT
            | (version.hlc.millis() & ((1 << FORCED_RECOVERY_SHIFT) - 1));
        let layout = Layout { owners, ..self.plan.layout.clone() };
        self.plan = Plan { epoch, routing_epoch: epoch, layout, transition: None };
        true
    }

    /// Whether the owner `id` has returned with an empty disk, and the plan still records the ID of its old
    /// disk.
    #[must_use]
    pub fn has_lost_disk(&self, id: NodeId) -> bool {
        let (share, member) = (self.plan.layout.owners.get(&id), self.members.get(&id));
        share.zip(member).is_some_and(|(share, member)| share.disk_id != member.disk_id)
    }

    /// The layout that the ring should have, given the members and the directives. In this layout, the tokens
    /// of a joining node are derived from its own ID. That choice is provisional: when the ring transition
    /// starts, the joining node may inherit the tokens of a departing node instead.
    #[must_use]
    pub fn desired_layout(&self) -> Layout {
        let layout = &self.plan.layout;
        let share = |member: &Member| -> Option<OwnerShare> {
            let current_share = layout.owners.get(&member.id);
            let (rack, vnodes) = match (self.directives.get(member.id), current_share) {
                (Some(Directive::Leave { .. }), _) => return None,
                (Some(Directive::OwnShare { rack, vnodes }), _) => (rack.clone(), *vnodes),
                (None, Some(share)) => (share.rack.clone(), share.vnodes),
                (None, None) => (member.rack.clone(), member.vnodes),
            };
            let token_source = current_share.map_or(member.id, |share| share.token_source);
            (vnodes > 0).then(|| OwnerShare {
                disk_id: member.disk_id,
                datacenter: member.datacenter.clone(),
                rack,
                vnodes,
                token_source,
            })
        };
        let owners = self.members.values().filter_map(|member| Some((member.id, share(member)?))).collect();
        let requested_factor = self.directives.replication_factor.map(|(_, factor)| factor);
        let overridden_before = self.directives.replication_factor.map(|(version, _)| version);
        let factors = self
            .directives
            .datacenter_factors
            .iter()
            .filter(|(_, (version, _))| Some(*version) >= overridden_before);
        let datacenter_factors = factors.map(|(name, (_, factor))| (name.clone(), *factor)).collect();
        Layout {
            replication_factor: requested_factor.unwrap_or(layout.replication_factor),
            datacenter_factors,
            owners,
        }
    }

    /// The lifecycle state of `member`, or `None` if it is not a member.
    #[must_use]
    pub fn member_state(&self, member: NodeId) -> Option<MemberState> {
        self.members.get(&member)?;
        let is_owner = self.plan.layout.owners.contains_key(&member);
        // A member of the transition's target layout may in fact be an owner already: the transition may have
        // been completed by a Paxos decision that this node has not received yet.
        let is_future_owner = self
            .plan
            .transition
            .as_ref()
            .is_some_and(|transition| transition.target_layout.owners.contains_key(&member));
        Some(match self.directives.get(member) {
            Some(Directive::Leave { .. }) if is_owner || is_future_owner => MemberState::Leaving,
            Some(Directive::Leave { .. }) => MemberState::Left,
            _ if is_owner => MemberState::Active,
            _ => MemberState::Joining,
        })
    }

    /// The members that have not left.
    pub fn current_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| self.member_state(member.id) != Some(MemberState::Left))
    }
}

fn read_factor_directive<'de, D: Deserializer<'de>>(input: D) -> Result<Option<(Version, u8)>, D::Error> {
    codec::check(Option::<(Version, u8)>::deserialize(input)?, |directive| {
        directive.is_none_or(|(_, factor)| (1..=REPLICATION_FACTOR_MAX).contains(&factor))
    })
}

fn read_datacenter_directives<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, (Version, u8)>, D::Error> {
    codec::check(codec::map::<MEMBERS_MAX, String, (Version, u8), _>(input)?, |directives| {
        directives.values().all(|(_, factor)| (1..=REPLICATION_FACTOR_MAX).contains(factor))
    })
}
