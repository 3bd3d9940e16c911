//! Trim watermarks for streams. From time to time, the tombstones of a stream's deleted elements are replaced
//! by a single watermark row. In this module, a *trim* means that replacement, not the `XTRIM` command.
//!
//! During a network partition, a stream may have several primaries. A primary's
//! [rank](ElementId::primary_rank) is its position in the key's preference list. (This is unrelated to the
//! rank of an item in a sorted sequence.) Each primary adds elements only at IDs that contain its own rank.
//! The primary therefore knows all elements whose IDs contain that rank, and can write a [trim
//! watermark](super::watermarks): a row that deletes all elements of that rank up to some ID, except for a
//! list of *retained* elements, which are still live. The watermark advances only if it removes several
//! tombstones for each element that it must list as retained. So a stream's size stays proportional to the
//! number of its live elements, even if an old element is never deleted.
//!
//! There is one exception to the rule that a primary knows all elements of its rank: stream entries whose IDs
//! were chosen by the client. A primary of any rank may have added such an entry, possibly on the other side
//! of a network partition, so the primary whose rank the ID contains may not know the entry. A watermark for
//! stream entries therefore carries a version vector ([`ObservedWrites`]). The primary that writes a
//! watermark is its *author*. The watermark removes an entry or tombstone that another primary wrote only if
//! the author had seen that row.

use std::collections::BTreeMap;

use super::element::split_content;
use super::watermarks::{TRIMMED_TOMBSTONES_MAX, TrimWatermark};
use super::{ElementId, ElementKind, Elements};
use crate::version::{Hlc, Version};

/// The rank that an element ID contains if the ID does not belong to any single primary. No trim watermark
/// covers these IDs, so their tombstones remain until tombstone GC removes them. A primary whose position in
/// the preference list is 15 or higher also uses this rank.
pub const SHARED_RANK: u8 = 15;
/// The position of the lowest bit of the primary's rank within the sequence number of a stream entry ID.
pub const RANK_SHIFT: u32 = 32;

/// A *trim* (the writing of a new watermark) is considered only once there are at least this many tombstones.
const TOMBSTONES_MIN: usize = 64;
/// Minimum number of tombstones that a trim must remove for each live element that it retains.
const TOMBSTONES_PER_RETAINED: usize = 4;
/// A trim advances past at most about this many live elements of other ranks. After a failover, the previous primary's
/// elements may be the whole stream.
const SKIPPED_ELEMENTS_MAX: usize = 16 << 10;

/// The upper 64 bits of the element ID of a watermark that trims stream entries.
const ENTRY_WATERMARK_TAG: u128 = 3;
/// The upper 64 bits of the element ID of a watermark that trims stream metadata, such as pending entries.
const METADATA_WATERMARK_TAG: u128 = 4;

/// A new trim watermark for a stream, which makes the tombstones below it unnecessary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamTrim {
    /// The element ID of the watermark's own row.
    pub watermark_id: ElementId,
    /// The highest element ID that the watermark covers, as an [`ElementId::raw`] value.
    pub up_to: u128,
    /// The number of tombstones that remain after this trim, plus the number of live elements below the
    /// watermark. The next trim has to examine all of those tombstones and elements again. To amortize that
    /// cost, the next trim is considered only once the number of tombstones has reached twice this value.
    pub rows_to_rescan: u64,
    /// The IDs of the live elements below the watermark, ascending. The trim does not delete them.
    pub retained_ids: Vec<ElementId>,
    /// The writes of other primaries that the watermark's author had seen, and that the watermark may
    /// therefore remove.
    pub observed_writes: ObservedWrites,
}

/// A version vector. For each primary rank and for each node, it holds the timestamp of the newest write that
/// the author of a watermark had received from that rank or node.
///
/// Both ranks and nodes are needed. A stream entry records the rank of the primary that added it, but a
/// tombstone has only its version, which identifies the node that wrote it.
pub type ObservedWrites = BTreeMap<WriteOrigin, Hlc>;

/// The writer of a row, identified either by its primary rank or by its node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteOrigin {
    Rank(u8),
    Node(u64),
}

impl WriteOrigin {
    fn encode(self) -> [u8; ORIGIN_BYTES] {
        let (tag, id) = match self {
            WriteOrigin::Rank(rank) => (0, u64::from(rank)),
            WriteOrigin::Node(node) => (1, node),
        };
        let mut bytes = [tag; ORIGIN_BYTES];
        bytes[1..].copy_from_slice(&id.to_be_bytes());
        bytes
    }

    fn decode([tag, id @ ..]: [u8; ORIGIN_BYTES]) -> WriteOrigin {
        let [.., rank] = id;
        if tag == 0 { WriteOrigin::Rank(rank) } else { WriteOrigin::Node(u64::from_be_bytes(id)) }
    }
}

impl StreamTrim {
    /// Whether the watermark covers `id`, so that deleting that element needs no tombstone.
    pub fn covers(&self, id: ElementId) -> bool {
        id.stream_watermark_id() == Some(self.watermark_id) && id.raw <= self.up_to
    }

    /// The content of the watermark's row. It consists of these big-endian fields: `up_to` (u128),
    /// `rows_to_rescan` (u64), the length of `observed_writes` (u16), each item of `observed_writes` (tag u8,
    /// rank or node u64, timestamp u64), and each ID in `retained_ids` (u128).
    pub(crate) fn content(&self) -> Vec<u8> {
        let count = u16::try_from(self.observed_writes.len()).unwrap_or(u16::MAX);
        let mut content = self.up_to.to_be_bytes().to_vec();
        content.extend_from_slice(&self.rows_to_rescan.to_be_bytes());
        content.extend_from_slice(&count.to_be_bytes());
        for (origin, hlc) in self.observed_writes.iter().take(count.into()) {
            content.extend_from_slice(&origin.encode());
            content.extend_from_slice(&hlc.0.to_be_bytes());
        }
        self.retained_ids.iter().for_each(|id| content.extend_from_slice(&{ id.raw }.to_be_bytes()));
        content
    }

    pub(super) fn is_valid_content(content: &[u8]) -> bool {
        split_observed_and_retained(content)
            .is_some_and(|(_, retained_ids)| retained_ids.len() % RAW_ID_BYTES == 0)
    }
}

/// The length of the first two fields of a watermark's content, `up_to` and `rows_to_rescan`.
const HEADER_BYTES: usize = 24;
const RAW_ID_BYTES: usize = 16;
const ORIGIN_BYTES: usize = 9;
/// The length of one encoded item of [`ObservedWrites`].
const OBSERVED_WRITE_BYTES: usize = ORIGIN_BYTES + size_of::<u64>();

/// Splits a watermark's content into its encoded version vector and its retained IDs.
fn split_observed_and_retained(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (count, lists) = content.get(HEADER_BYTES..)?.split_first_chunk()?;
    lists.split_at_checked(usize::from(u16::from_be_bytes(*count)) * OBSERVED_WRITE_BYTES)
}

impl TrimWatermark {
    /// See [`StreamTrim::up_to`].
    fn stream_up_to(&self) -> u128 {
        self.content.first_chunk().map_or(0, |raw| u128::from_be_bytes(*raw))
    }

    /// See [`StreamTrim::rows_to_rescan`].
    fn rows_to_rescan(&self) -> u64 {
        let rows_to_rescan = self.content.get(RAW_ID_BYTES..).and_then(<[u8]>::first_chunk);
        rows_to_rescan.map_or(0, |rows_to_rescan| u64::from_be_bytes(*rows_to_rescan))
    }

    fn observed_writes(&self) -> impl Iterator<Item = (WriteOrigin, Hlc)> {
        let (observed_writes, _) = split_observed_and_retained(&self.content).unwrap_or_default();
        observed_writes.as_chunks::<OBSERVED_WRITE_BYTES>().0.iter().filter_map(|entry| {
            Some((WriteOrigin::decode(*entry.first_chunk()?), Hlc(u64::from_be_bytes(*entry.last_chunk()?))))
        })
    }

    /// Whether `id` is at or below this stream watermark, and is not one of its retained elements.
    pub(super) fn covers_stream_element(&self, id: ElementId) -> bool {
        let (_, retained_ids) = split_observed_and_retained(&self.content).unwrap_or_default();
        let retained_ids = retained_ids.as_chunks::<RAW_ID_BYTES>().0;
        id.raw <= self.stream_up_to() && retained_ids.binary_search(&id.raw.to_be_bytes()).is_err()
    }

    /// Whether the author of this watermark had seen the row of a stream entry. `content` is `None` for a
    /// tombstone.
    pub(super) fn author_has_observed(
        &self,
        id: ElementId,
        version: Version,
        content: Option<&[u8]>,
    ) -> bool {
        // In a stream entry, the element's name begins with the rank of the primary that added the entry.
        let entry_rank = content.and_then(split_content).map(|(name, _)| name.first().copied().unwrap_or(0));
        let is_row_writer = |origin| {
            origin == WriteOrigin::Node(version.node) || Some(origin) == entry_rank.map(WriteOrigin::Rank)
        };
        version.node == self.version.node
            || entry_rank.is_some() && entry_rank == id.primary_rank()
            || self
                .observed_writes()
                .any(|(origin, newest_hlc)| is_row_writer(origin) && version.hlc <= newest_hlc)
    }
}

impl ElementId {
    /// The rank that this stream element ID contains, which identifies the primary that the ID belongs to.
    /// Returns `None` if the ID has the [`SHARED_RANK`], or if it is not the ID of a stream element.
    pub fn primary_rank(self) -> Option<u8> {
        let rank = match self.kind {
            ElementKind::StreamEntry => self.halves().1 >> RANK_SHIFT,
            ElementKind::Stream => self.halves().1 & u64::from(SHARED_RANK),
            _ => return None,
        };
        u8::try_from(rank).ok().filter(|rank| *rank < SHARED_RANK)
    }

    fn stream_watermark_for_rank(kind: ElementKind, rank: u8) -> ElementId {
        let tag = if kind == ElementKind::StreamEntry { ENTRY_WATERMARK_TAG } else { METADATA_WATERMARK_TAG };
        ElementId { kind: ElementKind::Metadata, raw: tag << 64 | u128::from(rank) }
    }

    /// The ID of the watermark row that can cover this stream element, if any.
    pub(super) fn stream_watermark_id(self) -> Option<ElementId> {
        self.primary_rank().map(|rank| ElementId::stream_watermark_for_rank(self.kind, rank))
    }

    /// Whether this is the ID of a stream's watermark row.
    pub(super) fn is_stream_watermark(self) -> bool {
        self.kind == ElementKind::Metadata
            && matches!(self.raw >> 64, ENTRY_WATERMARK_TAG | METADATA_WATERMARK_TAG)
    }
}

impl Elements {
    /// Computes the next trim watermark for the elements of `kind` that belong to the primary with `rank`.
    /// Returns `None` if there are too few tombstones to justify a trim.
    pub fn plan_stream_trim(&self, kind: ElementKind, rank: u8) -> Option<StreamTrim> {
        let watermark_id = ElementId::stream_watermark_for_rank(kind, rank);
        let previous = self.watermarks.get(&watermark_id);
        let tombstone_index = |raw| self.tombstones.rank(&ElementId { kind, raw });
        let (first, end) = (tombstone_index(0), tombstone_index(u128::MAX));
        let rows_to_rescan =
            usize::try_from(previous.map_or(0, TrimWatermark::rows_to_rescan)).unwrap_or(usize::MAX);
        let tombstones_min = rows_to_rescan.saturating_mul(2).max(TOMBSTONES_MIN);
        if end - first < tombstones_min {
            return None;
        }
        let end = end.min(first + tombstones_min + TRIMMED_TOMBSTONES_MAX);
        let has_own_rank = |id: &ElementId| id.primary_rank() == Some(rank);
        let deleted = self.tombstones.scan(first..end).map(|(id, _)| id);
        let deleted: Vec<ElementId> = deleted.filter(has_own_rank).collect();
        let live_ids = |indexes| self.scan(kind, indexes).map(|element| element.id);
        // The watermark must never move backward.
        let previous_up_to = previous.map_or(0, TrimWatermark::stream_up_to);
        let (mut up_to, mut live_count, mut trimmed_count) = (previous_up_to, 0, 0);
        let scan_end =
            self.rank_of(ElementId { kind, raw: previous_up_to }) + deleted.len() + SKIPPED_ELEMENTS_MAX;
        let first_unscanned_id = || live_ids(scan_end..usize::MAX).next();
        for id in live_ids(0..scan_end)
            .filter(has_own_rank)
            .map(Some)
            .chain(std::iter::once_with(first_unscanned_id))
        {
            trimmed_count += deleted
                .iter()
                .skip(trimmed_count)
                .take_while(|deleted| id.is_none_or(|id| **deleted < id))
                .count();
            if trimmed_count >= live_count * TOMBSTONES_PER_RETAINED
                && let Some(last) = trimmed_count.checked_sub(1).and_then(|last| deleted.get(last))
            {
                up_to = previous_up_to.max(last.raw);
            }
            live_count += 1;
            if live_count * TOMBSTONES_PER_RETAINED > deleted.len()
                && id.is_none_or(|id| id.raw > previous_up_to)
            {
                break;
            }
        }
        let retained_ids: Vec<ElementId> =
            live_ids(0..scan_end).take_while(|id| id.raw <= up_to).filter(has_own_rank).collect();
        let trimmed_count = deleted.partition_point(|id| id.raw <= up_to);
        let live_count_below = self.rank_of(ElementId { kind, raw: up_to });
        let observed_writes = if kind == ElementKind::StreamEntry {
            self.observed_writes(previous, end)
        } else {
            ObservedWrites::new()
        };
        Some(StreamTrim {
            watermark_id,
            up_to,
            rows_to_rescan: (end - first - trimmed_count + live_count_below) as u64,
            retained_ids,
            observed_writes,
        })
    }

    /// Computes the version vector for a new watermark: it includes the writes whose versions appear in the
    /// stream's current rows, and the writes that the author of the `previous` watermark had seen. Only the
    /// first `tombstone_count` tombstones are examined.
    fn observed_writes(&self, previous: Option<&TrimWatermark>, tombstone_count: usize) -> ObservedWrites {
        // A stream's metadata begins with one element for each rank. A primary rewrites the element for its
        // own rank whenever it executes `XADD`. The element's version is therefore that of the latest `XADD`
        // by a primary of that rank.
        let rank_elements = self.iter(ElementKind::Stream, 0).map_while(|element| {
            Some((u8::try_from(element.id.raw).ok().filter(|rank| *rank <= SHARED_RANK)?, element.version))
        });
        let by_node = |version: Version| (WriteOrigin::Node(version.node), version.hlc);
        let writes = rank_elements
            .flat_map(|(rank, version)| [(WriteOrigin::Rank(rank), version.hlc), by_node(version)])
            .chain(self.tombstones.scan(0..tombstone_count).map(|(_, version)| by_node(version)))
            .chain(
                previous
                    .into_iter()
                    .flat_map(|watermark| watermark.observed_writes().chain([by_node(watermark.version)])),
            );
        let mut observed_writes = ObservedWrites::new();
        for (origin, hlc) in writes {
            observed_writes
                .entry(origin)
                .and_modify(|newest_hlc| *newest_hlc = hlc.max(*newest_hlc))
                .or_insert(hlc);
        }
        observed_writes
    }

    /// Drops the stream elements and tombstones that `watermark` supersedes.
    pub(super) fn drop_trimmed_from_stream(&mut self, watermark: &TrimWatermark) {
        let kind = if watermark.id.raw >> 64 == ENTRY_WATERMARK_TAG {
            ElementKind::StreamEntry
        } else {
            ElementKind::Stream
        };
        let (first, last) = (ElementId { kind, raw: 0 }, ElementId { kind, raw: watermark.stream_up_to() });
        self.drop_trimmed_elements(first, last);
        self.drop_trimmed_tombstones(first, last);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::elements::Patch;

    fn version(hlc: u64) -> Version {
        Version { hlc: Hlc(hlc), node: 1 }
    }

    fn apply(elements: &mut Elements, hlc: u64, patch: Patch) {
        let patch = patch.into_bytes();
        for row in Patch::decode(&patch, version(hlc)).unwrap() {
            elements.put(row.id, row.version, row.content);
        }
    }

    #[test]
    fn a_trim_does_not_scan_all_live_entries_of_another_rank() {
        const LEN: u64 = 100_000;
        let id = |ms: u64, rank: u8| ElementId {
            kind: ElementKind::StreamEntry,
            raw: u128::from(ms) << 64 | u128::from(rank) << RANK_SHIFT,
        };
        let (mut elements, mut patch) = (Elements::default(), Patch::default());
        (0..100).for_each(|ms| patch.delete(id(ms, 1)));
        (100..LEN).for_each(|ms| patch.put(id(ms, 0), b"", b"value"));
        patch.put(id(LEN, 1), b"", b"value");
        (LEN + 1..LEN + 100).for_each(|ms| patch.delete(id(ms, 1)));
        apply(&mut elements, 1, patch);
        let trim = crate::with_scan_limit(1_024, || elements.plan_stream_trim(ElementKind::StreamEntry, 1));
        assert_eq!(
            trim.flatten().map(|trim| (trim.up_to, trim.retained_ids)),
            Some((id(99, 1).raw, Vec::new()))
        );
    }

    proptest! {
        /// The primary of rank 0 trims the stream. The elements whose numbers are in `other_rank_numbers`
        /// belong to a primary of another rank, and those in `never_deleted_numbers` are never deleted.
        #[test]
        fn trimming_limits_the_number_of_tombstones_and_preserves_live_elements(
            other_rank_numbers in prop::collection::btree_set(0u64..400, 0..16),
            never_deleted_numbers in prop::collection::btree_set(0u64..400, 0..16),
            is_metadata in any::<bool>(),
        ) {
            let element_id = |id: u64| {
                let has_other_rank = other_rank_numbers.contains(&id);
                match is_metadata {
                    true => ElementId { kind: ElementKind::Stream, raw: u128::from(id) << 4 | u128::from(has_other_rank) },
                    false => ElementId { kind: ElementKind::StreamEntry, raw: u128::from(id) << 64 | u128::from(has_other_rank) << RANK_SHIFT },
                }
            };
            let (mut elements, mut log) = (Elements::default(), Vec::new());
            let mut write = |elements: &mut Elements, hlc, patch: Patch| {
                log.push((hlc, patch.clone()));
                apply(elements, hlc, patch);
            };
            let mut tombstones_max = 0;
            for id in 0..400 {
                let hlc = id * 4 + 1;
                let mut patch = Patch::default();
                patch.put(element_id(id), b"", b"value");
                write(&mut elements, hlc, patch);
                if never_deleted_numbers.contains(&id) {
                    continue;
                }
                let mut patch = Patch::default();
                patch.delete(element_id(id));
                write(&mut elements, hlc + 1, patch.clone());
                if let Some(trim) = elements.plan_stream_trim(element_id(id).kind, 0) {
                    prop_assert!(trim.retained_ids.iter().all(|element_id| elements.get(*element_id).is_some()));
                    let mut patch = Patch::default();
                    patch.trim_stream(&trim);
                    write(&mut elements, hlc + 2, patch);
                }
                tombstones_max = tombstones_max.max(elements.tombstones.len());
            }
            let kind = element_id(0).kind;
            let remaining_ids: BTreeSet<ElementId> = elements.ids().collect();
            prop_assert_eq!(remaining_ids, never_deleted_numbers.iter().map(|id| element_id(*id)).collect::<BTreeSet<ElementId>>());
            // At least 384 elements were deleted, so without trimming there would be at least twice as many
            // tombstones as this limit.
            prop_assert!(tombstones_max <= 192, "the stream had up to {tombstones_max} tombstones");
            let mut replayed_in_reverse = Elements::default();
            log.iter().rev().for_each(|(hlc, patch)| apply(&mut replayed_in_reverse, *hlc, patch.clone()));
            prop_assert_eq!((replayed_in_reverse.digest(), replayed_in_reverse.len(kind)), (elements.digest(), elements.len(kind)));
        }
    }
}
