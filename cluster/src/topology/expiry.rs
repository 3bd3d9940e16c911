//! Member expiry: invalidates the data of a member that was down for longer than tombstones are kept.
//!
//! Tombstone GC removes a tombstone once the tombstone is on all replicas and is older than the grace period
//! (`tombstone-grace`). A member that stays down for longer than the grace period would block GC until it
//! returned, so the other members continue GC without it, and the absent member *expires*. An expired member
//! may have missed a tombstone that has since been removed, in which case the member's data would resurrect
//! the deleted key. Expiry is recorded in the topology, because a node that runs GC without a member must be
//! sure that all other nodes reject that member's data.

use std::collections::BTreeSet;

use super::Topology;
use crate::codec;
use crate::node::NodeId;

/// The record that a member has expired. Two expiries of one member are ordered by `incarnation`, then by
/// `rejoin_incarnation`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberExpiry {
    /// The member's incarnation (a number that increases at each restart) when the member expired. Never
    /// zero.
    pub incarnation: u64,
    /// The member's incarnation when it returned with an empty store, or zero if that has not happened yet. A
    /// nonzero value is greater than `incarnation`.
    pub rejoin_incarnation: u64,
}

codec::validated!(MemberExpiry { incarnation, rejoin_incarnation }, |expiry| expiry.is_valid());

impl MemberExpiry {
    /// Whether this expiry applies to the member's process with the incarnation number `incarnation`.
    ///
    /// Until the member returns with an empty store, the result is `true` for every incarnation, because a
    /// restart raises the incarnation without wiping the disk.
    #[must_use]
    pub const fn applies_to(self, incarnation: u64) -> bool {
        self.rejoin_incarnation == 0 || incarnation < self.rejoin_incarnation
    }

    fn is_valid(self) -> bool {
        self.incarnation > 0 && (self.rejoin_incarnation == 0 || self.rejoin_incarnation > self.incarnation)
    }
}

impl Topology {
    /// Expires `member`, whose latest known incarnation is `incarnation`. Returns whether anything changed.
    ///
    /// Does nothing if the member is not an owner (has no tokens on the ring), is already expired, or has an
    /// incarnation other than `incarnation` in the topology (for example because it has restarted).
    pub fn expire_member(&mut self, member: NodeId, incarnation: u64) -> bool {
        let is_current_incarnation =
            self.members.get(&member).is_some_and(|existing| existing.incarnation == incarnation);
        let may_expire =
            is_current_incarnation && incarnation > 0 && self.plan.layout.owners.contains_key(&member);
        may_expire
            && !self.is_expired(member, incarnation)
            && self.merge_expiry(member, MemberExpiry { incarnation, rejoin_incarnation: 0 })
    }

    /// Records that the expired `member` has returned with an empty store and the incarnation number
    /// `incarnation`. That number also becomes the member's `disk_id`, which identifies the new store.
    /// Returns whether anything changed.
    pub fn record_rejoin_with_empty_store(&mut self, member: NodeId, incarnation: u64) -> bool {
        let Some(expiry) = self.expiries.get(&member).filter(|expiry| expiry.applies_to(incarnation)) else {
            return false;
        };
        let updated_expiry = MemberExpiry { rejoin_incarnation: incarnation, ..*expiry };
        if let Some(existing) = self.members.get_mut(&member).filter(|_| updated_expiry.is_valid()) {
            existing.disk_id = existing.disk_id.max(incarnation);
        }
        updated_expiry.is_valid() && self.merge_expiry(member, updated_expiry)
    }

    /// Whether the process of `member` with the incarnation number `incarnation` counts as expired. If so,
    /// all nodes must reject data from that process.
    #[must_use]
    pub fn is_expired(&self, member: NodeId, incarnation: u64) -> bool {
        self.expiries.get(&member).is_some_and(|expiry| expiry.applies_to(incarnation))
    }

    /// The expired members that have not yet returned with an empty store.
    #[must_use]
    pub fn expired_members(&self) -> BTreeSet<NodeId> {
        self.expiries.iter().filter(|(_, expiry)| expiry.rejoin_incarnation == 0).map(|(&id, _)| id).collect()
    }

    /// Keeps the greater of `expiry` and the member's recorded expiry. Returns whether the recorded expiry
    /// changed.
    pub(super) fn merge_expiry(&mut self, member: NodeId, expiry: MemberExpiry) -> bool {
        let existing = self.expiries.entry(member).or_default();
        let is_later = expiry > *existing;
        *existing = expiry.max(*existing);
        is_later
    }
}
