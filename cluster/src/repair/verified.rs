//! *Verified times*, which record how recently anti-entropy has synchronized this node with each peer. There
//! is one verified time for each combination of a slot and a peer. Every row of the slot that this node or
//! the peer held before that time is now on both nodes.
//!
//! The times are persisted as one metadata record, with one entry for each peer and range of
//! adjacent slots that have the same verified time.
//!
//! To obtain a verified time, both nodes read their hybrid logical clocks when they start to compare the
//! slot, before either reads its rows. The lower reading is the verified time. A verified time says nothing
//! about rows that had reached neither node by then, even if those rows have older versions. Examples are
//! rows that were still in flight, and rows that a hint holder had not delivered yet.

use std::collections::BTreeMap;

use gyre_storage::{Hlc, SLOTS, Slot, SlotRange, SlotSet};

use crate::codec;
use crate::node::NodeId;
use crate::ring::Ring;
use crate::wire::Malformed;

const FORMAT: u8 = 2;

/// An entry of the persisted record: the peer, the first and last slot, and the verified time.
type Entry = (NodeId, Slot, Slot, Hlc);

/// The verified times of one node. For each peer, this holds a sorted list of ranges of slots, each with its
/// verified time. Adjacent ranges that have the same time are merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifiedTimes(BTreeMap<NodeId, Vec<(SlotRange, Hlc)>>);

impl VerifiedTimes {
    /// Records that the slots in `ranges` are in sync with `peer` as of `time`.
    pub fn record(&mut self, peer: NodeId, ranges: &[SlotRange], time: Hlc) {
        let peer_ranges = self.0.entry(peer).or_default();
        for &range in ranges {
            raise_times(peer_ranges, range, time);
        }
    }

    /// The verified time of `slot` with `peer`, or [`Hlc::ZERO`] if the slot has never been compared with
    /// that peer.
    pub fn get(&self, slot: Slot, peer: NodeId) -> Hlc {
        let ranges = self.0.get(&peer).map(Vec::as_slice).unwrap_or_default();
        let index = ranges.partition_point(|(range, _)| range.last < slot);
        ranges.get(index).filter(|(range, _)| range.first <= slot).map_or(Hlc::ZERO, |&(_, time)| time)
    }

    /// Divides `slots` into ranges in which the verified time with each of `peers` is constant.
    pub(crate) fn split<'a>(
        &'a self,
        slots: SlotRange,
        peers: &'a [NodeId],
    ) -> impl Iterator<Item = SlotRange> + 'a {
        slots.split_after(move |slot| {
            let last_slots = peers.iter().filter_map(|peer| {
                let ranges = self.0.get(peer)?;
                let (range, _) = ranges.get(ranges.partition_point(|(range, _)| range.last < slot))?;
                Some(if range.first <= slot { range.last } else { range.first - 1 })
            });
            last_slots.min().unwrap_or(slots.last)
        })
    }

    /// The slots whose verified time with `peer` is `cutoff` or later.
    pub fn slots_verified_since(&self, peer: NodeId, cutoff: Hlc) -> SlotSet {
        let ranges = self.0.get(&peer).map(Vec::as_slice).unwrap_or_default();
        let recent_ranges = ranges.iter().filter(|(_, time)| *time >= cutoff);
        SlotSet::from_ranges(&recent_ranges.map(|&(range, _)| range).collect::<Vec<SlotRange>>())
    }

    /// The oldest verified time with `peer` among `slots`, and the slot that has that time.
    pub fn oldest(&self, peer: NodeId, slots: &SlotSet) -> Option<(Hlc, Slot)> {
        let ranges = self.0.get(&peer).map(Vec::as_slice).unwrap_or_default();
        let (mut oldest, mut next_slot) = (None, slots.first_from(0));
        for &(range, time) in ranges {
            let Some(slot) = next_slot.filter(|&slot| slot >= range.first) else { break };
            if slot <= range.last {
                oldest = oldest.into_iter().chain([(time, slot)]).min();
                next_slot = slots.first_from(range.last + 1);
            }
        }
        // A slot that is left over is in none of the ranges.
        next_slot.map(|slot| (Hlc::ZERO, slot)).or(oldest)
    }

    /// The time of [`VerifiedTimes::oldest`]; zero if `slots` is empty.
    pub fn oldest_time(&self, peer: NodeId, slots: &SlotSet) -> Hlc {
        self.oldest(peer, slots).map_or(Hlc::ZERO, |(time, _)| time)
    }

    /// Keeps the verified time for a slot and a peer only if both `node` and that peer are still replicas of
    /// the slot. If they later share the slot again, they must compare it anew.
    pub fn retain_shared_slots(&mut self, ring: &Ring, node: NodeId) {
        for (&peer, ranges) in &mut self.0 {
            let mut retained_ranges = Vec::new();
            for (slot, time) in
                ranges.iter().flat_map(|&(range, time)| range.iter().map(move |slot| (slot, time)))
            {
                if ring.is_replica(node, slot) && ring.is_replica(peer, slot) {
                    push_range(&mut retained_ranges, u32::from(slot), u32::from(slot), time);
                }
            }
            *ranges = retained_ranges;
        }
        self.0.retain(|_, ranges| !ranges.is_empty());
    }

    /// Encodes the metadata record.
    pub fn encode(&self) -> Vec<u8> {
        let entries = self.0.iter().flat_map(|(&peer, ranges)| {
            ranges.iter().map(move |&(range, time)| (peer, range.first, range.last, time))
        });
        codec::encode(&(FORMAT, entries.collect::<Vec<Entry>>()))
    }

    /// Decodes a metadata record that spans all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<VerifiedTimes, Malformed> {
        let mut verified = VerifiedTimes::default();
        for (peer, first, last, time) in codec::decode_record::<Vec<Entry>>(FORMAT, bytes)? {
            if first > last || last >= SLOTS {
                return Err(Malformed);
            }
            verified.record(peer, &[SlotRange { first, last }], time);
        }
        Ok(verified)
    }
}

/// Raises the times of the slots in `range` to at least `time`.
fn raise_times(ranges: &mut Vec<(SlotRange, Hlc)>, range: SlotRange, time: Hlc) {
    let (first, last) = (u32::from(range.first), u32::from(range.last));
    // The first slot of `range` that has not been added to `updated_ranges` yet.
    let mut next_slot = first;
    let mut updated_ranges = Vec::with_capacity(ranges.len() + 2);
    for (existing_range, existing_time) in std::mem::take(ranges) {
        let (existing_first, existing_last) =
            (u32::from(existing_range.first), u32::from(existing_range.last));
        if existing_first < first {
            push_range(&mut updated_ranges, existing_first, existing_last.min(first - 1), existing_time);
        }
        if existing_last >= first && next_slot <= last {
            if next_slot < existing_first {
                push_range(&mut updated_ranges, next_slot, last.min(existing_first - 1), time);
                next_slot = existing_first;
            }
            push_range(&mut updated_ranges, next_slot, last.min(existing_last), existing_time.max(time));
            next_slot = next_slot.max(last.min(existing_last) + 1);
        }
        push_range(&mut updated_ranges, existing_first.max(last + 1), existing_last, existing_time);
    }
    push_range(&mut updated_ranges, next_slot, last, time);
    *ranges = updated_ranges;
}

/// Appends the slots `first..=last` to `ranges` with the verified time `time`, unless that range is empty. If
/// the last range is adjacent and has the same time, extends that range instead.
fn push_range(ranges: &mut Vec<(SlotRange, Hlc)>, first: u32, last: u32, time: Hlc) {
    let (Ok(first), Ok(last)) = (Slot::try_from(first), Slot::try_from(last)) else { return };
    if first > last {
        return;
    }
    match ranges.last_mut() {
        Some((range, range_time)) if *range_time == time && u32::from(range.last) + 1 == u32::from(first) => {
            range.last = last;
        }
        _ => ranges.push((SlotRange { first, last }, time)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ring::RingMember;

    fn range(first: Slot, last: Slot) -> SlotRange {
        SlotRange { first, last }
    }

    #[test]
    fn a_range_is_split_wherever_the_time_of_a_peer_changes() {
        let mut times = VerifiedTimes::default();
        times.record(NodeId(1), &[range(0, 4), range(9, 9)], Hlc(1));
        times.record(NodeId(2), &[range(7, 30)], Hlc(2));
        let parts: Vec<SlotRange> = times.split(range(2, 20), &[1, 2, 3].map(NodeId)).collect();
        assert_eq!(parts, [range(2, 4), range(5, 6), range(7, 8), range(9, 9), range(10, 20)]);
    }

    fn ring(node_count: u64, replication_factor: usize) -> Ring {
        let member = |id| RingMember::new(NodeId(id), 8);
        Ring::build(&(1..=node_count).map(member).collect::<Vec<_>>(), replication_factor)
    }

    proptest! {
        #[test]
        fn the_encoding_round_trips(
            updates in prop::collection::vec((1u64..4, 0..SLOTS, 0u16..500, any::<u64>()), 0..20),
        ) {
            let mut verified = VerifiedTimes::default();
            for (peer, first, length, time) in updates {
                verified.record(NodeId(peer), &[range(first, first.saturating_add(length).min(SLOTS - 1))], Hlc(time));
            }
            prop_assert_eq!(VerifiedTimes::decode(&verified.encode()), Ok(verified));
        }

        #[test]
        fn ranges_behave_like_a_map_from_slot_to_time(
            updates in prop::collection::vec((0..60u16, 0..20u16, 1..6u64), 0..12),
            cutoff in 0..7u64,
        ) {
            let (mut verified, mut model, peer) = (VerifiedTimes::default(), BTreeMap::new(), NodeId(2));
            for (first, length, time) in updates {
                verified.record(peer, &[range(first, first + length)], Hlc(time));
                for slot in first..=first + length {
                    let model_time = model.entry(slot).or_insert(Hlc::ZERO);
                    *model_time = Hlc(time).max(*model_time);
                }
            }
            let model_time = |slot: Slot| model.get(&slot).copied().unwrap_or_default();
            for slot in 0..90 {
                prop_assert_eq!(verified.get(slot, peer), model_time(slot), "{}", slot);
            }
            let recent_slots: Vec<Slot> = model.iter().filter(|(_, time)| **time >= Hlc(cutoff)).map(|(slot, _)| *slot).collect();
            prop_assert_eq!(verified.slots_verified_since(peer, Hlc(cutoff)).iter().collect::<Vec<_>>(), recent_slots);
            let slots = SlotSet::from_ranges(&[range(10, 30)]);
            let oldest = slots.iter().map(|slot| (model_time(slot), slot)).min();
            prop_assert_eq!(verified.oldest(peer, &slots), oldest);
            let ranges = verified.0.get(&peer).cloned().unwrap_or_default();
            prop_assert!(ranges.windows(2).all(|pair| {
                let ((a, time), (b, next_time)) = (pair[0], pair[1]);
                a.last < b.first && (a.last + 1 < b.first || time != next_time)
            }), "adjacent ranges with the same time must be merged: {:?}", ranges);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = VerifiedTimes::decode(&bytes);
        }
    }

    #[test]
    fn adjacent_slots_with_equal_times_share_one_entry() {
        let mut verified = VerifiedTimes::default();
        verified.record(NodeId(2), &[range(0, SLOTS - 1)], Hlc(7));
        verified.record(NodeId(3), &[range(0, SLOTS - 1)], Hlc(7));
        assert_eq!(codec::decode_record::<Vec<Entry>>(FORMAT, &verified.encode()).unwrap().len(), 2);
    }

    #[test]
    fn verified_times_never_decrease_and_are_zero_for_a_replica_that_was_never_compared() {
        let mut verified = VerifiedTimes::default();
        verified.record(NodeId(2), &[range(5, 9)], Hlc(7));
        verified.record(NodeId(2), &[range(9, 9)], Hlc(3));
        assert_eq!((verified.get(9, NodeId(2)), verified.get(4, NodeId(2))), (Hlc(7), Hlc::ZERO));
        assert_eq!(verified.get(9, NodeId(3)), Hlc::ZERO);
        verified.record(NodeId(3), &[range(9, 9)], Hlc(5));
        assert_eq!(verified.get(9, NodeId(3)), Hlc(5));
    }

    #[test]
    fn times_of_slots_that_are_no_longer_shared_are_dropped() {
        let three_node_ring = ring(3, 2);
        let slot = (0..SLOTS).find(|&slot| {
            three_node_ring.is_replica(NodeId(1), slot) && three_node_ring.is_replica(NodeId(2), slot)
        });
        let slot = slot.unwrap();
        let mut verified = VerifiedTimes::default();
        verified.record(NodeId(2), &[range(slot, slot)], Hlc(7));
        verified.record(NodeId(3), &[range(slot, slot)], Hlc(7));
        verified.retain_shared_slots(&three_node_ring, NodeId(1));
        assert_eq!([2, 3].map(|peer| verified.get(slot, NodeId(peer))), [Hlc(7), Hlc::ZERO]);
    }
}
