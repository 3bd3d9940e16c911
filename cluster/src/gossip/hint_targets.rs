//! The item of a node's gossiped state that lists its hint *targets*: the nodes for which it holds hints.

use super::entry::ENTRY_BYTES_MAX;
use crate::node::NodeId;
use crate::wire::{Malformed, Reader, put_count};

/// Maximum number of targets that the set lists. If there are more, the list is truncated.
const LISTED_TARGETS_MAX: usize = 16;
const _: () = assert!(2 + 8 * LISTED_TARGETS_MAX < ENTRY_BYTES_MAX, "the list must fit in one gossip entry");

/// The nodes for which a hint holder has hints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HintTargetSet {
    /// The IDs of the targets, in ascending order.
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

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_count(out, self.listed_targets.len());
        self.listed_targets.iter().for_each(|node| out.extend_from_slice(&node.0.to_le_bytes()));
        out.push(u8::from(self.is_truncated));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<HintTargetSet, Malformed> {
        let listed_targets = reader.list(LISTED_TARGETS_MAX, |reader| reader.u64().map(NodeId))?;
        Ok(HintTargetSet { listed_targets, is_truncated: reader.bool()? })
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
            let mut bytes = Vec::new();
            targets.encode(&mut bytes);
            let mut reader = Reader::new(&bytes);
            assert_eq!(HintTargetSet::decode(&mut reader), Ok(targets));
            assert_eq!(reader.expect_end(), Ok(()));
        }
    }
}
