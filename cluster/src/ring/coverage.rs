//! Slot availability while some nodes are down.

use super::{Ring, quorum};
use crate::node::NodeId;
use gyre_storage::SLOTS;

/// The number of slots at each level of availability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// Slots that have at least one replica, whether it is up or down.
    pub assigned: u32,
    /// Slots with a live majority of replicas.
    pub majority: u32,
    /// Slots that would still have a live majority if one more of their replicas failed.
    pub redundant: u32,
    /// Slots with a live replica but no majority, which are available only at consistency level ONE.
    pub minority: u32,
    /// Slots without any live replica.
    pub lost: u32,
}

impl Coverage {
    /// Whether every slot has a live majority.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.majority == u32::from(SLOTS)
    }

    /// Whether every slot would still have a live majority if one more node failed, whichever node that is.
    #[must_use]
    pub fn tolerates_one_failure(&self) -> bool {
        self.redundant == u32::from(SLOTS)
    }
}

impl Ring {
    /// Computes the availability of the slots, given that exactly the nodes that satisfy `is_live` are up.
    #[must_use]
    pub fn coverage(&self, is_live: impl Fn(NodeId) -> bool) -> Coverage {
        let mut coverage = Coverage::default();
        for run in self.replica_set_ranges() {
            let slots = u32::from(run.last - run.first) + 1;
            let (needed, live) =
                (quorum(run.replicas.len()), run.replicas.iter().filter(|id| is_live(**id)).count());
            coverage.assigned += slots;
            match live {
                0 => coverage.lost += slots,
                live if live < needed => coverage.minority += slots,
                _ => coverage.majority += slots,
            }
            coverage.redundant += if live > needed { slots } else { 0 };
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
        let all = u32::from(SLOTS);
        let healthy = Coverage { assigned: all, majority: all, redundant: all, ..Coverage::default() };
        assert_eq!(coverage(3, &[]), healthy);
        assert_eq!(coverage(3, &[2]), Coverage { redundant: 0, ..healthy });
        assert_eq!(coverage(3, &[2, 3]), Coverage { majority: 0, redundant: 0, minority: all, ..healthy });
        assert_eq!(coverage(3, &[1, 2, 3]), Coverage { majority: 0, redundant: 0, lost: all, ..healthy });
    }

    #[test]
    fn one_or_two_nodes_tolerate_no_failure() {
        for members in [1, 2] {
            let coverage = coverage(members, &[]);
            assert!(coverage.is_complete() && !coverage.tolerates_one_failure(), "{members}");
        }
        assert!(!Ring::empty().coverage(|_| true).is_complete());
    }

    #[test]
    fn availability_differs_per_slot_in_a_larger_ring() {
        let (one_down, two_down) = (coverage(6, &[2]), coverage(6, &[2, 3]));
        assert!(one_down.is_complete() && !one_down.tolerates_one_failure() && one_down.redundant > 0);
        assert!(two_down.minority > 0 && two_down.majority > 0 && two_down.lost == 0);
        assert_eq!(two_down.majority + two_down.minority, u32::from(SLOTS));
    }
}
