//! Trim watermarks for streams, which periodically replace the tombstones of deleted elements.
//!
//! Each primary adds elements only at IDs that contain its [rank](ElementId::rank), which is its position in the
//! key's preference list. It therefore knows all elements of that rank, and can write a [trim
//! watermark](super::watermarks): a row that deletes all of them up to some ID, except for a list of retained
//! ones. The watermark advances only over ranges with several tombstones per retained element. So a stream's
//! size stays proportional to its live elements, even if an old one is never deleted.
//!
//! The exception is an entry whose ID the client chose: a primary of any rank may have added it, possibly on
//! the other side of a network partition. The watermark of entries therefore carries a version vector
//! ([`Observed`]), and removes only the entries and tombstones of other primaries that its author had seen.

use std::collections::BTreeMap;

use super::element::parts;
use super::floors::Floor;
use super::{Elements, Kind, Place};
use crate::version::{Hlc, Version};

/// The rank of IDs that belong to no single primary. No trim watermark covers them, so their tombstones
/// remain until tombstone GC. Primaries from this position in the preference list on also use this rank.
pub const NOBODY: u8 = 15;
/// The bit position of the primary rank in the sequence number of a stream entry ID.
pub const RANK_SHIFT: u32 = 32;

/// Minimum number of tombstones before a trim is considered.
const DEAD_MIN: u64 = 64;
/// Minimum number of tombstones that a trim must remove for each live element that it retains.
const DEAD_PER_KEPT: usize = 4;

/// The upper 64 bits of the element IDs of the watermark rows: for stream entries, and for stream metadata.
const OF_ENTRIES: u128 = 3;
const OF_STREAM: u128 = 4;

/// A new trim watermark for a stream, which makes the tombstones below it unnecessary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clearing {
    /// The element ID of the watermark's own row.
    pub floor: Place,
    /// The highest raw element ID that the watermark covers.
    pub reach: u128,
    /// Number of remaining tombstones, plus the live elements below the watermark. The next trim is
    /// considered only once there are twice as many tombstones, which amortizes its cost.
    pub left: u64,
    /// The IDs of the live elements below the watermark, ascending. The trim does not delete them.
    pub kept: Vec<Place>,
    /// The writes of other primaries that it covers.
    pub observed: Observed,
}

/// A version vector: the newest write of each primary rank and of each node that the author of a watermark had seen.
///
/// An entry records the rank that added it. A tombstone has only its version, and so the node that wrote it.
pub type Observed = BTreeMap<Writer, Hlc>;

/// The key of an entry of [`Observed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writer {
    Rank(u8),
    Node(u64),
}

impl Writer {
    fn encode(self) -> [u8; WRITER_BYTES] {
        let (tag, id) = match self {
            Writer::Rank(rank) => (0, u64::from(rank)),
            Writer::Node(node) => (1, node),
        };
        let mut bytes = [tag; WRITER_BYTES];
        bytes[1..].copy_from_slice(&id.to_be_bytes());
        bytes
    }

    fn decode([tag, id @ ..]: [u8; WRITER_BYTES]) -> Writer {
        let [.., rank] = id;
        if tag == 0 { Writer::Rank(rank) } else { Writer::Node(u64::from_be_bytes(id)) }
    }
}

impl Clearing {
    /// Whether the watermark covers `id`, so that deleting that element needs no tombstone.
    pub fn covers(&self, place: Place) -> bool {
        place.of_clearing() == Some(self.floor) && place.at <= self.reach
    }

    /// The content of the watermark's row, all big-endian: `up_to` u128, `remaining` u64, the length of
    /// `observed` u16, its entries (tag u8, rank or node u64, clock u64), and each ID in `retained` u128.
    pub(crate) fn content(&self) -> Vec<u8> {
        let count = u16::try_from(self.observed.len()).unwrap_or(u16::MAX);
        let mut content = self.reach.to_be_bytes().to_vec();
        content.extend_from_slice(&self.left.to_be_bytes());
        content.extend_from_slice(&count.to_be_bytes());
        for (writer, clock) in self.observed.iter().take(count.into()) {
            content.extend_from_slice(&writer.encode());
            content.extend_from_slice(&clock.0.to_be_bytes());
        }
        self.kept.iter().for_each(|place| content.extend_from_slice(&{ place.at }.to_be_bytes()));
        content
    }

    pub(super) fn is_content(content: &[u8]) -> bool {
        lists_of(content).is_some_and(|(_, kept)| kept.len() % PLACE_BYTES == 0)
    }
}

const HEAD_BYTES: usize = 24;
const PLACE_BYTES: usize = 16;
const WRITER_BYTES: usize = 9;
const OBSERVED_BYTES: usize = WRITER_BYTES + size_of::<u64>();

/// Splits a watermark's content into its encoded version vector and its retained IDs.
fn lists_of(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (count, lists) = content.get(HEAD_BYTES..)?.split_first_chunk()?;
    lists.split_at_checked(usize::from(u16::from_be_bytes(*count)) * OBSERVED_BYTES)
}

impl Floor {
    /// The highest raw element ID that the watermark covers.
    fn end(&self) -> u128 {
        self.content.first_chunk().map_or(0, |end| u128::from_be_bytes(*end))
    }

    /// See [`Clearing::left`].
    fn left(&self) -> u64 {
        let left = self.content.get(PLACE_BYTES..).and_then(<[u8]>::first_chunk);
        left.map_or(0, |left| u64::from_be_bytes(*left))
    }

    fn observed(&self) -> impl Iterator<Item = (Writer, Hlc)> {
        let (observed, _) = lists_of(&self.content).unwrap_or_default();
        observed.as_chunks::<OBSERVED_BYTES>().0.iter().filter_map(|entry| {
            Some((Writer::decode(*entry.first_chunk()?), Hlc(u64::from_be_bytes(*entry.last_chunk()?))))
        })
    }

    /// Whether `id` is at or below this stream watermark, and is not one of its retained elements.
    pub(super) fn has_cleared(&self, place: Place) -> bool {
        let (_, kept) = lists_of(&self.content).unwrap_or_default();
        let kept = kept.as_chunks::<PLACE_BYTES>().0;
        place.at <= self.end() && kept.binary_search(&place.at.to_be_bytes()).is_err()
    }

    /// Whether the author of this watermark had seen the row of a stream entry. `content` is `None` for a tombstone.
    pub(super) fn has_observed(&self, place: Place, version: Version, content: Option<&[u8]>) -> bool {
        let rank = content.and_then(parts).map(|(name, _)| name.first().copied().unwrap_or(0));
        let is_author =
            |writer| writer == Writer::Node(version.node) || Some(writer) == rank.map(Writer::Rank);
        version.node == self.version.node
            || rank.is_some() && rank == place.rank()
            || self.observed().any(|(writer, newest)| is_author(writer) && version.hlc <= newest)
    }
}

impl Place {
    /// The rank of the primary that owns this stream element ID; `None` for a shared ID or another kind of
    /// element.
    pub fn rank(self) -> Option<u8> {
        let rank = match self.kind {
            Kind::Entry => self.halves().1 >> RANK_SHIFT,
            Kind::Stream => self.halves().1 & u64::from(NOBODY),
            _ => return None,
        };
        u8::try_from(rank).ok().filter(|rank| *rank < NOBODY)
    }

    fn clearing(kind: Kind, rank: u8) -> Place {
        let part = if kind == Kind::Entry { OF_ENTRIES } else { OF_STREAM };
        Place { kind: Kind::Head, at: part << 64 | u128::from(rank) }
    }

    /// The ID of the watermark row that can cover this stream element, if any.
    pub(super) fn of_clearing(self) -> Option<Place> {
        self.rank().map(|rank| Place::clearing(self.kind, rank))
    }

    /// Whether this is the ID of a stream's watermark row.
    pub(super) fn is_of_clearing(self) -> bool {
        self.kind == Kind::Head && matches!(self.at >> 64, OF_ENTRIES | OF_STREAM)
    }
}

impl Elements {
    /// Computes the next trim watermark for the elements of `kind` that belong to the primary with `rank`.
    /// Returns `None` if there are too few tombstones to justify a trim.
    pub fn clearing(&self, kind: Kind, rank: u8) -> Option<Clearing> {
        let floor = Place::clearing(kind, rank);
        let known = self.floors.get(&floor);
        let dead_at = |at| self.dead.rank(&Place { kind, at });
        let (first, end) = (dead_at(0), dead_at(u128::MAX));
        if ((end - first) as u64) < known.map_or(0, Floor::left).saturating_mul(2).max(DEAD_MIN) {
            return None;
        }
        let is_own = |place: &Place| place.rank() == Some(rank);
        let dead = self.dead.iter_from(first).take(end - first).map(|(place, _)| *place);
        let dead: Vec<Place> = dead.filter(is_own).collect();
        let living = || self.iter(kind, 0).map(|element| element.place).filter(is_own);
        // The watermark must never move backward.
        let cleared = known.map_or(0, Floor::end);
        let (mut reach, mut passed, mut gone) = (cleared, 0, 0);
        for place in living().map(Some).chain([None]) {
            gone +=
                dead.iter().skip(gone).take_while(|dead| place.is_none_or(|place| **dead < place)).count();
            if gone >= passed * DEAD_PER_KEPT
                && let Some(last) = gone.checked_sub(1).and_then(|last| dead.get(last))
            {
                reach = cleared.max(last.at);
            }
            passed += 1;
            if passed * DEAD_PER_KEPT > dead.len() && place.is_none_or(|place| place.at > cleared) {
                break;
            }
        }
        let kept: Vec<Place> = living().take_while(|place| place.at <= reach).collect();
        let gone = dead.partition_point(|place| place.at <= reach);
        let below = self.rank_of(Place { kind, at: reach });
        let observed = if kind == Kind::Entry { self.observed(known) } else { Observed::new() };
        Some(Clearing { floor, reach, left: (end - first - gone + below) as u64, kept, observed })
    }

    /// The version vector of this stream, which includes that of its `previous` watermark.
    fn observed(&self, previous: Option<&Floor>) -> Observed {
        // A stream's first elements are one for each rank, which every XADD of that rank rewrites.
        let heads = self.iter(Kind::Stream, 0).map_while(|head| {
            Some((u8::try_from(head.place.at).ok().filter(|rank| *rank <= NOBODY)?, head.version))
        });
        let by_node = |version: Version| (Writer::Node(version.node), version.hlc);
        let writes = heads
            .flat_map(|(rank, version)| [(Writer::Rank(rank), version.hlc), by_node(version)])
            .chain(self.dead.iter_from(0).map(|(_, version)| by_node(*version)))
            .chain(previous.into_iter().flat_map(|floor| floor.observed().chain([by_node(floor.version)])));
        let mut observed = Observed::new();
        for (writer, clock) in writes {
            observed.entry(writer).and_modify(|newest| *newest = clock.max(*newest)).or_insert(clock);
        }
        observed
    }

    /// Drops the stream elements and tombstones that `watermark` supersedes.
    pub(super) fn drop_cleared(&mut self, floor: &Floor) {
        let kind = if floor.place.at >> 64 == OF_ENTRIES { Kind::Entry } else { Kind::Stream };
        let (first, last) = (Place { kind, at: 0 }, Place { kind, at: floor.end() });
        let living = self.living.iter_from(self.living.rank(&first));
        let living = living.take_while(|element| element.place <= last);
        let living =
            living.filter(|element| self.is_taken(element.place, element.version, Some(&element.content)));
        let living: Vec<Place> = living.map(|element| element.place).collect();
        let dead =
            self.dead.iter_from(self.dead.rank(&first)).copied().take_while(|(place, _)| *place <= last);
        let dead: Vec<_> = dead.filter(|(place, version)| self.is_taken(*place, *version, None)).collect();
        living.into_iter().for_each(|place| self.forget(place));
        dead.into_iter().for_each(|(place, _)| self.exhume(place));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::elements::Patch;

    fn version(clock: u64) -> Version {
        Version { hlc: Hlc(clock), node: 1 }
    }

    fn take(elements: &mut Elements, clock: u64, patch: Patch) {
        let patch = patch.into_bytes();
        for row in Patch::read(&patch, version(clock)).unwrap() {
            elements.put(row.place, row.version, row.content);
        }
    }

    proptest! {
        /// Some of the elements belong to a primary of another rank.
        #[test]
        fn what_stays_stays_and_tombstones_go(
            others in prop::collection::btree_set(0u64..400, 0..16),
            stays in prop::collection::btree_set(0u64..400, 0..16),
            stream in any::<bool>(),
        ) {
            let place = |id: u64| {
                let is_other = others.contains(&id);
                match stream {
                    true => Place { kind: Kind::Stream, at: u128::from(id) << 4 | u128::from(is_other) },
                    false => Place { kind: Kind::Entry, at: u128::from(id) << 64 | u128::from(is_other) << RANK_SHIFT },
                }
            };
            let (mut elements, mut log) = (Elements::default(), Vec::new());
            let mut write = |elements: &mut Elements, clock, patch: Patch| {
                log.push((clock, patch.clone()));
                take(elements, clock, patch);
            };
            let mut most = 0;
            for id in 0..400 {
                let clock = id * 4 + 1;
                let mut patch = Patch::default();
                patch.put(place(id), b"", b"value");
                write(&mut elements, clock, patch);
                if stays.contains(&id) {
                    continue;
                }
                let mut patch = Patch::default();
                patch.delete(place(id));
                write(&mut elements, clock + 1, patch.clone());
                if let Some(clearing) = elements.clearing(place(id).kind, 0) {
                    prop_assert!(clearing.kept.iter().all(|place| elements.get(*place).is_some()));
                    let mut patch = Patch::default();
                    patch.clear(&clearing);
                    write(&mut elements, clock + 2, patch);
                }
                most = most.max(elements.dead.len());
            }
            let kind = place(0).kind;
            let left: BTreeSet<Place> = elements.places().collect();
            prop_assert_eq!(left, stays.iter().map(|id| place(*id)).collect::<BTreeSet<Place>>());
            // At least 384 elements were deleted.
            prop_assert!(most <= 192, "{most} tombstones");
            let mut back = Elements::default();
            log.iter().rev().for_each(|(clock, patch)| take(&mut back, *clock, patch.clone()));
            prop_assert_eq!((back.digest(), back.len(kind)), (elements.digest(), elements.len(kind)));
        }
    }
}
