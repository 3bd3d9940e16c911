//! Tests that anti-entropy messages round-trip through the wire format, and that the decoder never panics.

use crate::repair::work::{ElementsRequest, LargeKey};
use crate::repair::{Comparison, ComparisonBounds, RepairMode};
use gyre_storage::tree::{PrefixRange, RangeDigest};
use gyre_storage::{
    BucketDiff, BucketDigests, ChangeWindow, ElementId, ElementKind, Hlc, PREFIX_END, Record, SLOTS,
    SlotRange, Version,
};
use proptest::prelude::*;

use super::super::message::{RepairMessage, RepairRejection};
use super::super::work::{KeyEntry, KeyRecord, KeyRequest, PageEnd, RepairWork, Split, WorkOutput};
use crate::wire::Malformed;

fn version() -> impl Strategy<Value = Version> {
    (any::<u64>(), any::<u64>()).prop_map(|(hlc, node)| Version { hlc: Hlc(hlc), node })
}

fn range() -> impl Strategy<Value = PrefixRange> {
    (0..PREFIX_END, 1..=PREFIX_END).prop_map(|(from, length)| {
        let end = (from + length).min(PREFIX_END);
        PrefixRange { from, end }
    })
}

fn key_record() -> impl Strategy<Value = KeyRecord> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..40);
    let value = prop::option::of(bytes());
    (any::<u8>(), bytes(), version(), value).prop_map(|(db, key, version, value)| {
        let record = Record::from_register(version, None, value.as_deref());
        KeyRecord::new(db, &key, record)
    })
}

fn short_vec<T: std::fmt::Debug>(item: impl Strategy<Value = T>) -> impl Strategy<Value = Vec<T>> {
    prop::collection::vec(item, 0..6)
}

fn element_id() -> impl Strategy<Value = ElementId> {
    any::<u128>().prop_map(|raw| ElementId { kind: ElementKind::Set, raw })
}

fn hlc() -> impl Strategy<Value = Hlc> {
    any::<u64>().prop_map(Hlc)
}

fn mode() -> impl Strategy<Value = RepairMode> {
    prop_oneof![Just(RepairMode::Incremental), Just(RepairMode::Full)]
}

fn work() -> impl Strategy<Value = RepairWork> {
    let hashes = prop::collection::btree_set(any::<u64>(), 0..5);
    let request =
        (range(), hashes).prop_map(|(range, hashes)| KeyRequest::new(range, hashes.into_iter().collect()));
    let large_key = || (range(), any::<u64>()).prop_map(|(range, hash)| LargeKey { range, hash });
    let differing_buckets = (any::<u16>(), short_vec(any::<u16>()))
        .prop_map(|(bucket_count, differing_indexes)| BucketDiff { bucket_count, differing_indexes });
    let elements = (large_key(), differing_buckets, element_id())
        .prop_map(|(key, differing_buckets, from)| ElementsRequest { key, differing_buckets, from });
    let split = (range(), 1u8..=16).prop_map(|(range, subrange_count)| Split { range, subrange_count });
    let window = (hlc(), hlc()).prop_map(|(since, until)| ChangeWindow { since, until });
    prop_oneof![
        large_key().prop_map(RepairWork::BucketDigests),
        elements.prop_map(RepairWork::Elements),
        (slot_ranges(), any::<bool>(), hlc(), hlc()).prop_map(
            |(slot_ranges, discards_digests, start, verified_time)| {
                RepairWork::Begin(Comparison { slot_ranges, discards_digests, start, verified_time })
            }
        ),
        (short_vec(split), prop::option::of(window))
            .prop_map(|(splits, window)| RepairWork::Digests(splits, window)),
        short_vec(range()).prop_map(RepairWork::Keys),
        short_vec(request).prop_map(RepairWork::Fetch),
        short_vec(key_record()).prop_map(RepairWork::Merge),
        short_vec((0..SLOTS, any::<u64>().prop_map(Hlc))).prop_map(RepairWork::Mark),
    ]
}

fn output() -> impl Strategy<Value = WorkOutput> {
    let range_digest = (any::<u64>(), any::<u64>())
        .prop_map(|(range_digest, keys)| RangeDigest { sum: if keys > 0 { range_digest } else { 0 }, keys });
    let key_entry = (any::<u64>(), any::<u64>(), version(), any::<bool>()).prop_map(
        |(hash, digest, newest_version, is_large)| KeyEntry { hash, digest, newest_version, is_large },
    );
    let page_end = || {
        prop::option::of(
            (any::<u16>(), any::<u64>()).prop_map(|(range_index, prefix)| PageEnd { range_index, prefix }),
        )
    };
    prop_oneof![
        short_vec(range_digest).prop_map(WorkOutput::Digests),
        (short_vec(short_vec(key_entry)), page_end())
            .prop_map(|(lists, next)| WorkOutput::Keys { lists, next }),
        (short_vec(key_record()), page_end())
            .prop_map(|(entries, next)| WorkOutput::Records { entries, next }),
        short_vec(any::<u16>()).prop_map(WorkOutput::Merged),
        short_vec(any::<u64>()).prop_map(BucketDigests).prop_map(WorkOutput::BucketDigests),
        (prop::option::of(key_record()), prop::option::of(element_id()))
            .prop_map(|(entry, next)| WorkOutput::Elements { entry, next }),
        Just(WorkOutput::Marked),
        Just(WorkOutput::WindowExpired),
        (hlc(), prop::option::of(hlc()), any::<u64>()).prop_map(
            |(verified_time, changes_since, key_count)| {
                WorkOutput::Begun(ComparisonBounds { verified_time, changes_since, key_count })
            }
        ),
    ]
}

fn slot_ranges() -> impl Strategy<Value = Vec<SlotRange>> {
    prop::collection::btree_set(0..SLOTS, 0..20).prop_map(|boundaries| {
        let boundaries: Vec<u16> = boundaries.into_iter().collect();
        boundaries.as_chunks().0.iter().map(|&[first, last]| SlotRange { first, last }).collect()
    })
}

fn message() -> impl Strategy<Value = RepairMessage> {
    let rejection = prop_oneof![
        Just(RepairRejection::NotReplica),
        Just(RepairRejection::Overloaded),
        Just(RepairRejection::Storage)
    ];
    let (id, process_id, clock) = (any::<u64>(), any::<u64>(), any::<u64>().prop_map(Hlc));
    prop_oneof![
        (id, work()).prop_map(|(id, work)| RepairMessage::Request { id, work }),
        (any::<u64>(), process_id, clock, output()).prop_map(|(id, process_id, clock, output)| {
            RepairMessage::Response { id, process_id, clock, output }
        }),
        (any::<u64>(), rejection).prop_map(|(id, reason)| RepairMessage::Rejected { id, reason }),
        (any::<u64>(), mode(), hlc(), slot_ranges()).prop_map(|(process_id, mode, clock, slot_ranges)| {
            RepairMessage::Verified { process_id, mode, clock, slot_ranges }
        }),
        (mode(), slot_ranges())
            .prop_map(|(mode, slot_ranges)| RepairMessage::RequestSession { mode, slot_ranges }),
        (mode(), slot_ranges())
            .prop_map(|(mode, slot_ranges)| RepairMessage::RepairSlots { mode, slot_ranges }),
    ]
}

fn encoded(message: &RepairMessage) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

proptest! {
    #[test]
    fn every_message_round_trips(message in message()) {
        prop_assert_eq!(RepairMessage::decode(&encoded(&message)), Ok(message));
    }

    #[test]
    fn decoding_a_truncated_or_corrupted_message_never_panics(
        message in message(),
        truncate_at in any::<prop::sample::Index>(),
        corruption in any::<(prop::sample::Index, u8)>(),
    ) {
        let mut bytes = encoded(&message);
        prop_assert_eq!(RepairMessage::decode(&bytes[..truncate_at.index(bytes.len())]), Err(Malformed));
        let index = corruption.0.index(bytes.len());
        bytes[index] ^= corruption.1;
        let _ = RepairMessage::decode(&bytes);
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        kind in 0u8..7,
    ) {
        let _ = RepairMessage::decode(&bytes);
        let mut bytes = bytes;
        bytes.insert(0, kind);
        let _ = RepairMessage::decode(&bytes);
    }
}

/// The decoder rejects a request that asks for more work than is allowed in one request. It also rejects a
/// request to split a range into zero subranges, and a request whose key hashes are not in ascending order.
#[test]
fn oversized_or_invalid_requests_are_rejected() {
    let whole_ring = PrefixRange { from: 0, end: PREFIX_END };
    let invalid_requests = [
        RepairWork::Digests(vec![Split { range: whole_ring, subrange_count: 17 }], None),
        RepairWork::Digests(vec![Split { range: whole_ring, subrange_count: 0 }], None),
        RepairWork::Digests(vec![Split { range: whole_ring, subrange_count: 1 }; 129], None),
        RepairWork::Keys(vec![whole_ring; 129]),
        RepairWork::Fetch(vec![KeyRequest::new(whole_ring, (0..513).collect())]),
        RepairWork::Fetch(vec![KeyRequest::new(whole_ring, vec![2, 1])]),
        RepairWork::Merge(vec![KeyRecord::new(0, b"", Record::ABSENT); 513]),
    ];
    for work in invalid_requests {
        let bytes = encoded(&RepairMessage::Request { id: 1, work });
        assert_eq!(RepairMessage::decode(&bytes), Err(Malformed));
    }
}

#[test]
fn the_encoding_of_a_request_does_not_change() {
    let split = Split { range: PrefixRange { from: 256, end: 384 }, subrange_count: 3 };
    let bytes = encoded(&RepairMessage::Request { id: 200, work: RepairWork::Digests(vec![split], None) });
    assert_eq!(bytes, [0, 200, 1, 1, 1, 128, 2, 128, 1, 3, 0]);
}
