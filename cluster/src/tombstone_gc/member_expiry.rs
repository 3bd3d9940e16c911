//! Member expiry: detects members that have been down for longer than the grace period (`tombstone-grace`),
//! so that tombstone GC can proceed without them.
//!
//! Each node tracks how long it has observed each member to be down, and persists these downtimes
//! periodically. Downtime accrues only while the observing node is running and sees that a majority of the
//! members are up. So no downtime accrues while the whole cluster is shut down, or while the observer is cut
//! off from the other nodes. A member's downtime is reset when the member is seen to be up or has restarted.
//! Once a member's downtime exceeds the grace period, the observer gossips a vote to expire it
//! ([`DowntimeTracker::votes`]).
//!
//! A member expires ([`Topology::expire_member`](crate::topology::Topology::expire_member)) when all of the
//! following hold:
//!
//! - *All other* unexpired members are up and vote for the expiry. Requiring fewer votes would gain nothing,
//!   because tombstone GC cannot proceed anyway while a second member is down. Requiring all votes also gives
//!   a veto to any node that has seen the member recently.
//! - The voters are a majority of all members, so only one side of a network partition can expire a member.
//! - In each of the member's slots, no other replica is expired, and all other replicas have complete data. A
//!   node's data counts as complete if, since its last start, the node has gossiped a
//!   [retention floor](super::retention), which is the timestamp of the oldest data that it holds for other
//!   nodes. A floor is evidence of complete data because a node that has rejoined with an empty store gossips
//!   one only after anti-entropy has compared each of its slots with all other replicas. An expired member
//!   must discard its data, so this rule ensures that a slot loses at most one replica at a time, as with a
//!   disk failure, and is fully replicated again before it can lose another.
//! - Each of the member's slots has another replica.
//!
//! This is a pure core: the shell reports which members are up, persists the downtimes, and performs the
//! effects.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gyre_storage::SLOTS;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::node::NodeId;
use crate::ring::Ring;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// Maximum number of members that a node votes to expire at a time.
pub const VOTES_MAX: usize = 16;
/// The maximum downtime that can accrue between two calls of [`DowntimeTracker::step`]. A longer gap between
/// two calls means that this node's process was frozen and observed nothing.
const STEP_GAP_MAX: Duration = Duration::from_secs(10);
/// Downtimes are persisted this many times per grace period, but at most once per `SAVE_INTERVAL_MIN`. If
/// this node crashes, it loses only the downtime that has accrued since the last save.
const SAVES_PER_GRACE: u32 = 72;
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const FORMAT: u8 = 2;
/// Maximum number of persisted downtimes.
const DOWNTIMES_MAX: usize = crate::topology::MEMBERS_MAX;

/// A vote to expire a member: the voter has observed the given incarnation of the member to be down for
/// longer than the grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ExpiryVote {
    pub member: NodeId,
    /// The member's latest known incarnation.
    pub incarnation: u64,
}

/// The observed state of another member.
#[derive(Clone, Debug, Default)]
pub struct ObservedMember {
    pub is_up: bool,
    /// The member's latest incarnation in the topology.
    pub incarnation: u64,
    /// Whether the member has gossiped a retention floor, which implies that its data is complete.
    pub has_complete_data: bool,
    /// The votes that the member has cast to expire other members.
    pub votes: Vec<ExpiryVote>,
}

/// An action for the shell to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberExpiryEffect {
    /// Persist the encoded downtimes.
    Save(Vec<u8>),
    /// Mark the member as expired in the topology.
    Expire(ExpiryVote),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Downtime {
    incarnation: u64,
    duration: Duration,
}

/// How long this node has observed each member to be down. See the [module documentation](self).
#[derive(Debug)]
pub struct DowntimeTracker {
    node: NodeId,
    downtimes: BTreeMap<NodeId, Downtime>,
    votes: Vec<ExpiryVote>,
    stepped_at: MonoMicros,
    saved_at: MonoMicros,
    /// The members whose downtimes were included in the last save.
    saved_members: BTreeSet<NodeId>,
}

impl DowntimeTracker {
    /// Creates the tracker of `node`, resuming from the persisted downtimes in `saved_downtimes`, if any.
    pub fn new(
        node: NodeId,
        saved_downtimes: Option<&[u8]>,
        now: MonoMicros,
    ) -> Result<DowntimeTracker, Malformed> {
        let downtimes = saved_downtimes.map_or(Ok(BTreeMap::new()), decode)?;
        let saved_members = downtimes.keys().copied().collect();
        Ok(DowntimeTracker {
            node,
            downtimes,
            votes: Vec::new(),
            stepped_at: now,
            saved_at: now,
            saved_members,
        })
    }

    /// This node's expiry votes as of the last step; at most [`VOTES_MAX`].
    pub fn votes(&self) -> &[ExpiryVote] {
        &self.votes
    }

    /// The observed downtime of `member`; `None` if it is not down.
    pub fn downtime(&self, member: NodeId) -> Option<Duration> {
        self.downtimes.get(&member).map(|downtime| downtime.duration)
    }

    /// Advances to `now`. `observed` has an entry for each of the other members of `ring`, `expired_members`
    /// holds the members that have already expired, and `has_complete_data` says whether this node's data is
    /// complete (see [`ObservedMember::has_complete_data`]).
    pub fn step(
        &mut self,
        now: MonoMicros,
        grace: Duration,
        ring: &Ring,
        observed: &BTreeMap<NodeId, ObservedMember>,
        expired_members: &BTreeSet<NodeId>,
        has_complete_data: bool,
    ) -> Vec<MemberExpiryEffect> {
        let elapsed = now.since(self.stepped_at).min(STEP_GAP_MAX);
        self.stepped_at = now;
        let up_count = 1 + observed.values().filter(|observed| observed.is_up).count();
        let sees_majority = 2 * up_count > ring.members().len();
        self.accrue(elapsed, sees_majority, observed, expired_members);
        let past_grace_period = self.downtimes.iter().filter(|(_, downtime)| downtime.duration >= grace);
        self.votes = past_grace_period
            .map(|(&member, downtime)| ExpiryVote { member, incarnation: downtime.incarnation })
            .take(VOTES_MAX)
            .collect();
        let mut effects = Vec::new();
        if self.needs_save(now, grace) {
            (self.saved_at, self.saved_members) = (now, self.downtimes.keys().copied().collect());
            effects.push(MemberExpiryEffect::Save(self.encode()));
        }
        if sees_majority && has_complete_data {
            let agreed_vote =
                self.votes.iter().find(|vote| may_expire(**vote, ring, observed, expired_members));
            effects.extend(agreed_vote.map(|vote| MemberExpiryEffect::Expire(*vote)));
        }
        effects
    }

    /// Updates which members are down. If this node sees that a majority of all members are up
    /// (`sees_majority`), adds `elapsed` to the downtime of each member that is down.
    fn accrue(
        &mut self,
        elapsed: Duration,
        sees_majority: bool,
        observed: &BTreeMap<NodeId, ObservedMember>,
        expired_members: &BTreeSet<NodeId>,
    ) {
        let is_down = |member: &NodeId| {
            !expired_members.contains(member) && observed.get(member).is_some_and(|observed| !observed.is_up)
        };
        self.downtimes.retain(|member, _| is_down(member));
        for (&member, observed) in
            observed.iter().filter(|(member, _)| **member != self.node && is_down(member))
        {
            let zero_downtime = Downtime { incarnation: observed.incarnation, duration: Duration::ZERO };
            let downtime = self.downtimes.entry(member).or_insert(zero_downtime);
            if downtime.incarnation != observed.incarnation {
                *downtime = zero_downtime;
            }
            if sees_majority {
                downtime.duration += elapsed;
            }
        }
    }

    fn needs_save(&self, now: MonoMicros, grace: Duration) -> bool {
        let has_changed = !self.saved_members.iter().eq(self.downtimes.keys());
        let save_interval = (grace / SAVES_PER_GRACE).max(SAVE_INTERVAL_MIN);
        has_changed || (!self.downtimes.is_empty() && now.since(self.saved_at) >= save_interval)
    }

    /// Encodes the downtimes as a format byte and a list of (member, incarnation, milliseconds).
    fn encode(&self) -> Vec<u8> {
        let entries = self.downtimes.iter().map(|(member, Downtime { incarnation, duration })| {
            (member, incarnation, u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
        });
        codec::encode(&(FORMAT, Vec::from_iter(entries)))
    }
}

/// Whether the member that `vote` names may expire under the rules in the [module documentation](self).
/// `vote` is this node's own vote, so only the votes of the other members are checked. The caller checks that
/// the voters are a majority.
fn may_expire(
    vote: ExpiryVote,
    ring: &Ring,
    observed: &BTreeMap<NodeId, ObservedMember>,
    expired_members: &BTreeSet<NodeId>,
) -> bool {
    let mut other_nodes =
        observed.iter().filter(|(member, _)| **member != vote.member && !expired_members.contains(member));
    let all_agree =
        other_nodes.all(|(_, other)| other.is_up && other.has_complete_data && other.votes.contains(&vote));
    all_agree
        && (0..SLOTS).filter(|&slot| ring.is_replica(vote.member, slot)).all(|slot| {
            let other_replicas = ring.replicas(slot).iter().filter(|&&replica| replica != vote.member);
            let (replica_count, expired_count) =
                other_replicas.fold((0, 0), |(replica_count, expired_count), replica| {
                    (replica_count + 1, expired_count + usize::from(expired_members.contains(replica)))
                });
            replica_count > 0 && expired_count == 0
        })
}

fn decode(bytes: &[u8]) -> Result<BTreeMap<NodeId, Downtime>, Malformed> {
    let entries: codec::List<_, DOWNTIMES_MAX> = codec::decode_record(FORMAT, bytes)?;
    let downtime = |(member, incarnation, duration_ms)| {
        (member, Downtime { incarnation, duration: Duration::from_millis(duration_ms) })
    };
    Ok(entries.0.into_iter().map(downtime).collect())
}

#[cfg(test)]
mod tests;
