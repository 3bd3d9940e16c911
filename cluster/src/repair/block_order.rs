//! The order in which a pair of nodes compares its shared slots during anti-entropy. Two pairs that have a
//! node in common use different orders.
//!
//! A node that has missed many rows runs anti-entropy sessions with all other replicas at once. If all of
//! these sessions went through the slots in the same order, every peer would send the node the same rows. The
//! ring is therefore divided into *blocks* of consecutive slots, and the pairs are scheduled as in a
//! round-robin tournament: a pair goes through the blocks in *rounds*, and in any one round a node compares a
//! given block with only one peer. By the time the node compares that block with the next peer, it has
//! already received the block's rows.
//!
//! Rounds only define an order, and are not synchronized between pairs. If a pair starts late or runs slowly,
//! two sessions of a node can still be comparing the same block at the same time. To limit duplicate
//! transfers in that case, each [session](super::session) compares the ranges within a block in its own
//! random order.

use gyre_storage::{SLOTS, Slot, SlotSet};

use crate::node::NodeId;

const SLOTS_PER_BLOCK: Slot = 2_048;
/// [`SLOTS_PER_BLOCK`] as a `usize`.
pub(super) const SLOTS_PER_BLOCK_USIZE: usize = SLOTS_PER_BLOCK as usize;

/// The block order of one pair of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotComparisonOrder {
    /// The sum of the two nodes' indexes in the list of members. This pair compares a block in round
    /// `(block + round_offset) % round_count`.
    round_offset: usize,
    /// Number of rounds, which equals the number of members of the ring.
    round_count: usize,
}

impl SlotComparisonOrder {
    /// The order for `node` and `peer`. `members` must be in the same order on all nodes.
    pub(super) fn new(node: NodeId, peer: NodeId, members: &[NodeId]) -> SlotComparisonOrder {
        let index_of = |id| members.iter().position(|&member| member == id).unwrap_or_default();
        SlotComparisonOrder {
            round_offset: index_of(node) + index_of(peer),
            round_count: members.len().max(1),
        }
    }

    /// Removes and returns the next slots of `remaining`: at most `slots_max`, all from one block.
    pub(super) fn take_next_slots(self, remaining: &mut SlotSet, slots_max: usize) -> SlotSet {
        let mut taken_slots = SlotSet::default();
        for block in self.blocks() {
            let slots = remaining
                .iter_from(block * SLOTS_PER_BLOCK)
                .take_while(|&slot| slot < (block + 1) * SLOTS_PER_BLOCK);
            slots.take(slots_max).for_each(|slot| taken_slots.insert(slot));
            if !taken_slots.is_empty() {
                break;
            }
        }
        remaining.subtract(&taken_slots);
        taken_slots
    }

    /// All blocks, in this pair's order.
    fn blocks(self) -> impl Iterator<Item = Slot> {
        let blocks_in_round =
            move |round| (0..SLOTS / SLOTS_PER_BLOCK).filter(move |&block| self.round_of(block) == round);
        (0..self.round_count).flat_map(blocks_in_round)
    }

    /// The round in which this pair compares `block`.
    fn round_of(self, block: Slot) -> usize {
        (usize::from(block) + self.round_offset) % self.round_count
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn block_order(node_count: u64, node: u64, peer: u64) -> SlotComparisonOrder {
        SlotComparisonOrder::new(NodeId(node), NodeId(peer), &(0..node_count).map(NodeId).collect::<Vec<_>>())
    }

    #[test]
    fn both_nodes_agree_on_an_order_that_covers_every_block() {
        for node_count in [1, 2, 3, 4, 7, 60] {
            let blocks: Vec<Slot> = block_order(node_count, 0, node_count - 1).blocks().collect();
            assert_eq!(blocks.len(), usize::from(SLOTS / SLOTS_PER_BLOCK));
            assert_eq!(blocks.iter().collect::<BTreeSet<_>>().len(), blocks.len());
            assert_eq!(
                block_order(node_count, 0, node_count - 1),
                block_order(node_count, node_count - 1, 0)
            );
        }
    }

    #[test]
    fn a_node_compares_a_block_with_one_peer_per_round() {
        for node_count in 3..=16u64 {
            for block in 0..SLOTS / SLOTS_PER_BLOCK {
                for node in 0..node_count {
                    let peers = (0..node_count).filter(|&peer| peer != node);
                    let rounds: BTreeSet<usize> =
                        peers.map(|peer| block_order(node_count, node, peer).round_of(block)).collect();
                    assert_eq!(
                        rounds.len() as u64,
                        node_count - 1,
                        "node {node} of {node_count} in block {block}"
                    );
                }
            }
        }
    }

    #[test]
    fn each_slot_is_taken_once_and_in_block_order() {
        let (block_order, mut remaining) = (block_order(3, 0, 1), SlotSet::all());
        remaining.remove(2 * SLOTS_PER_BLOCK);
        let first_slots = block_order.take_next_slots(&mut remaining, 3);
        // Blocks 2 and 5 are in round 0, because `(block + index of node + index of peer) % 3` is 0 for them.
        assert_eq!(first_slots.iter().collect::<Vec<_>>(), [1, 2, 3].map(|slot| 2 * SLOTS_PER_BLOCK + slot));
        assert_eq!(remaining.len(), usize::from(SLOTS) - 4);
        let rest_of_block = block_order.take_next_slots(&mut remaining, usize::MAX);
        assert_eq!(rest_of_block.len(), usize::from(SLOTS_PER_BLOCK) - 4, "the slots must be from one block");
        while !remaining.is_empty() {
            assert!(!block_order.take_next_slots(&mut remaining, 1_000).is_empty());
        }
        assert!(block_order.take_next_slots(&mut remaining, 1).is_empty());
    }
}
