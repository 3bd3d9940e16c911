//! The gossip entry that lists the targets of a node's hints.

use super::entry::ENTRY_BYTES_MAX;
use crate::node::NodeId;
use crate::wire::{Malformed, Reader, put_count};

/// Maximum number of targets listed.
const NAMED_MAX: usize = 16;
const _: () = assert!(2 + 8 * NAMED_MAX < ENTRY_BYTES_MAX, "the list must fit in one gossip entry");

/// The nodes for which a hint holder has hints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeptFor {
    /// In ascending order.
    named: Vec<NodeId>,
    /// Whether the list was truncated, in which case any node may be a target.
    are_more: bool,
}

impl KeptFor {
    /// Creates the set from `targets`, which must be in ascending order.
    #[must_use]
    pub fn of(targets: impl Iterator<Item = NodeId>) -> KeptFor {
        let mut named: Vec<NodeId> = targets.take(NAMED_MAX + 1).collect();
        let are_more = named.len() > NAMED_MAX;
        named.truncate(NAMED_MAX);
        KeptFor { named, are_more }
    }

    /// Whether there may be hints for `node`.
    #[must_use]
    pub fn may_include(&self, node: NodeId) -> bool {
        self.are_more || self.named.contains(&node)
    }

    /// Whether there are no hints.
    #[must_use]
    pub fn is_nobody(&self) -> bool {
        self.named.is_empty()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_count(out, self.named.len());
        self.named.iter().for_each(|node| out.extend_from_slice(&node.0.to_le_bytes()));
        out.push(u8::from(self.are_more));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<KeptFor, Malformed> {
        let named = reader.list(NAMED_MAX, |reader| reader.u64().map(NodeId))?;
        Ok(KeptFor { named, are_more: reader.bool()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_keeps_hints_for_more_than_can_be_named_may_keep_some_for_anybody() {
        let kept = |count: u64| KeptFor::of((1..=count).map(NodeId));
        assert!(kept(0).is_nobody() && kept(0) == KeptFor::default());
        for (count, included, others) in [(0, 0, false), (2, 2, false), (16, 16, false), (17, 17, true)] {
            let kept = kept(count);
            assert!((1..=included).all(|node| kept.may_include(NodeId(node))));
            assert_eq!(kept.may_include(NodeId(99)), others);
            let mut bytes = Vec::new();
            kept.encode(&mut bytes);
            let mut reader = Reader::new(&bytes);
            assert_eq!(KeptFor::decode(&mut reader), Ok(kept));
            assert_eq!(reader.end(), Ok(()));
        }
    }
}
