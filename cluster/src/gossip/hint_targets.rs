//! The item of a node's gossiped state that lists its hint *targets*: the nodes for which it holds hints.

use serde::{Deserialize, Serialize};

use super::entry::ENTRY_BYTES_MAX;
use crate::codec;
use crate::node::NodeId;

/// Maximum number of targets that the set lists. If there are more, the list is truncated.
const LISTED_TARGETS_MAX: usize = 16;
const _: () = assert!(2 + 8 * LISTED_TARGETS_MAX < ENTRY_BYTES_MAX, "the list must fit in one gossip entry");

/// The nodes for which a hint holder has hints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintTargetSet {
    /// The IDs of the targets, in ascending order.
    #[serde(deserialize_with = "codec::list::<LISTED_TARGETS_MAX, _, _>")]
    listed_targets: Vec<NodeId>,
    /// Whether the list was truncated, in which case any node may be a target.
    is_truncated: bool,
}

impl HintTargetSet {
    /// Creates the set from `targets`, which must be in ascending order.
    #[must_use]
    pub fn new(targets: impl Iterator<Item = NodeId>) -> HintTargetSet {
        let mut listed_targets: Vec<NodeId> = targets.take(LISTED_TARGETS_MAX + 1).collect();
        let is_truncated = listed_targets.len() > LISTED_TARGETS_MAX;
        listed_targets.truncate(LISTED_TARGETS_MAX);
        HintTargetSet { listed_targets, is_truncated }
    }

    /// Whether the hint holder may have hints for `node`.
    #[must_use]
    pub fn may_include(&self, node: NodeId) -> bool {
        self.is_truncated || self.listed_targets.contains(&node)
    }

    /// Whether the hint holder has no hints for any node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.listed_targets.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_set_may_include_any_node() {
        let targets = |count: u64| HintTargetSet::new((1..=count).map(NodeId));
        assert!(targets(0).is_empty() && targets(0) == HintTargetSet::default());
        for (count, included_count, may_include_others) in
            [(0, 0, false), (2, 2, false), (16, 16, false), (17, 17, true)]
        {
            let targets = targets(count);
            assert!((1..=included_count).all(|node| targets.may_include(NodeId(node))));
            assert_eq!(targets.may_include(NodeId(99)), may_include_others);
            assert_eq!(codec::decode(&codec::encode(&targets)), Ok(targets));
        }
    }
}
