//! Slot availability while some nodes are down.

use super::{Ring, quorum};
use crate::node::NodeId;
use gyre_storage::SLOTS;

/// The number of slots at each level of availability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Slots that have at least one replica, whether it is up or down.
    pub assigned_slots: u32,
    /// Slots with a live majority of replicas.
    pub majority_slots: u32,
    /// Slots that would still have a live majority if one more of their replicas failed.
    pub redundant_slots: u32,
    /// Slots with a live replica but no majority. Without fallbacks, they are available only at consistency
    /// level ONE.
    pub minority_slots: u32,
    /// Slots without any live replica.
    pub unavailable_slots: u32,
}

impl Coverage {
    /// Whether every slot has a live majority.
    #[must_use]
    pub fn has_majority_everywhere(&self) -> bool {
        self.majority_slots == u32::from(SLOTS)
    }

    /// Whether every slot would still have a live majority if one more node failed, whichever node that is.
    #[must_use]
    pub fn tolerates_one_failure(&self) -> bool {
        self.redundant_slots == u32::from(SLOTS)
    }
}

impl Ring {
    /// Computes the availability of the slots, given that exactly the nodes that satisfy `is_live` are up.
    #[must_use]
    pub fn coverage(&self, is_live: impl Fn(NodeId) -> bool) -> Coverage {
        let mut coverage = Coverage::default();
        for range in self.replica_set_ranges() {
            let slot_count = u32::from(range.last - range.first) + 1;
            let (quorum_size, live_count) =
                (quorum(range.replicas.len()), range.replicas.iter().filter(|id| is_live(**id)).count());
            coverage.assigned_slots += slot_count;
            match live_count {
                0 => coverage.unavailable_slots += slot_count,
                live_count if live_count < quorum_size => coverage.minority_slots += slot_count,
                _ => coverage.majority_slots += slot_count,
            }
            coverage.redundant_slots += if live_count > quorum_size { slot_count } else { 0 };
        }
        coverage
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::RingMember;

    fn coverage(members: u64, down: &[u64]) -> Coverage {
        let members: Vec<RingMember> = (1..=members).map(|id| RingMember::new(NodeId(id), 150)).collect();
        Ring::build(&members, 3).coverage(|id| !down.contains(&id.0))
    }

    #[test]
    fn three_nodes_tolerate_one_failure_but_not_two() {
        let all_slots = u32::from(SLOTS);
        let healthy = Coverage {
            assigned_slots: all_slots,
            majority_slots: all_slots,
            redundant_slots: all_slots,
            ..Coverage::default()
        };
        assert_eq!(coverage(3, &[]), healthy);
        assert_eq!(coverage(3, &[2]), Coverage { redundant_slots: 0, ..healthy });
        assert_eq!(
            coverage(3, &[2, 3]),
            Coverage { majority_slots: 0, redundant_slots: 0, minority_slots: all_slots, ..healthy }
        );
        assert_eq!(
            coverage(3, &[1, 2, 3]),
            Coverage { majority_slots: 0, redundant_slots: 0, unavailable_slots: all_slots, ..healthy }
        );
    }

    #[test]
    fn one_or_two_nodes_tolerate_no_failure() {
        for members in [1, 2] {
            let coverage = coverage(members, &[]);
            assert!(coverage.has_majority_everywhere() && !coverage.tolerates_one_failure(), "{members}");
        }
        assert!(!Ring::empty().coverage(|_| true).has_majority_everywhere());
    }

    #[test]
    fn availability_differs_per_slot_in_a_larger_ring() {
        let (one_down, two_down) = (coverage(6, &[2]), coverage(6, &[2, 3]));
        assert!(
            one_down.has_majority_everywhere()
                && !one_down.tolerates_one_failure()
                && one_down.redundant_slots > 0
        );
        assert!(
            two_down.minority_slots > 0 && two_down.majority_slots > 0 && two_down.unavailable_slots == 0
        );
        assert_eq!(two_down.majority_slots + two_down.minority_slots, u32::from(SLOTS));
    }
}
