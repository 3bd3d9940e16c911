//! The elements of a hash, set, sorted set, list or stream, as a CRDT: a last-write-wins (LWW) element map.
//!
//! Each element has an [element ID](ElementId) within its key, and the newest row for an ID wins. So if the
//! two sides of a network partition write different elements, all of those writes survive. The key's register
//! (the cell that holds its string value or tombstone) supersedes every element row that is not newer than
//! the register, so `DEL` and `SET` write one row regardless of the number of elements.
//!
//! A deleted element leaves a tombstone, whose only purpose is to supersede older rows of that element. An
//! element that is not deleted is *live*. Reads and counts ignore tombstones. The digest ignores them too,
//! unless no element is live (see [`Elements::digest`]).

mod attributes;
mod bucket_digests;
mod chunks;
mod codec;
mod delta;
mod element;
mod id;
mod increments;
mod indexes;
mod loader;
mod page;
mod paged;
mod patch;
mod pending_index;
mod scan;
mod sequence;
mod small_bytes;
mod spilled_pages;
mod spool;
mod stream_trim;
mod summary;
mod watermarks;

use std::sync::OnceLock;

use crate::record::mix;
use crate::row::{Cell, Row};
use crate::version::{Hlc, UnixMillis, Version};

pub use attributes::FieldAttributes;
pub(crate) use bucket_digests::BucketDigestsBuilder;
pub use bucket_digests::{BucketDiff, BucketDigests, DIGEST_BUCKETS_MAX};
pub use chunks::{CHUNK_BYTES, ChunkGeneration, ChunkedString};
pub(crate) use codec::{put_element_row, read_element_row};
pub use delta::DeltaCursor;
pub use element::{Element, ScoreIndex, encode_score};
pub use id::{ElementId, ElementKind};
pub use increments::Increment;
pub(crate) use loader::ElementLoader;
pub(crate) use page::{Page, PageId, PageSink, PageSource};
pub use page::{count_lookups, with_cached_pages, with_page_reads, with_scan_limit};
pub use patch::{Patch, PatchedElement};
use pending_index::PendingIndex;
pub use pending_index::{PENDING_MS_BITS, PENDING_SEQUENCE_BITS, PendingList, PendingListId};
pub use scan::ElementScan;
pub(crate) use sequence::NODE_ENTRIES_MAX;
use sequence::Sequence;
pub use spilled_pages::SharedSpillFile;
pub use spool::Sorter;
pub use stream_trim::{ObservedWrites, RANK_SHIFT, SHARED_RANK, StreamTrim, WriteOrigin};
use watermarks::TrimWatermark;
pub use watermarks::{LIST_MIDDLE, ListSide, outer_position};

/// The expiry of a collection.
#[derive(Clone, Copy, Debug)]
struct StoredExpiry {
    time: UnixMillis,
    /// `time` in the encoding that the expiry row uses.
    content: [u8; 8],
}

/// All elements of a key. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Elements {
    /// The live elements, sorted by ID.
    live: Sequence<Element>,
    /// The tombstones, sorted by ID.
    tombstones: Sequence<(ElementId, Version)>,
    /// The members of a sorted set, ordered by score. This *score index* is built when the set grows large,
    /// or on first use.
    by_score: OnceLock<ScoreIndex>,
    /// The pending entries of a stream, by consumer. Built under the same conditions as `by_score`.
    pending: OnceLock<PendingIndex>,
    /// Whether a *bulk load* is in progress, in which many elements are added one after another. If so, the
    /// indexes are not built until the load ends.
    is_bulk_loading: bool,
    /// Set during [`Elements::put_unindexed`].
    is_score_index_deferred: bool,
    /// Number of live elements, by kind.
    live_counts: [usize; ElementKind::COUNT],
    /// The trim watermarks, sorted by ID. Each one records a position in a list or stream up to which
    /// elements have been removed.
    watermarks: Sequence<TrimWatermark>,
    /// The version and content of the *expiry row*, which sets or removes the key's expiry. That row
    /// overrides the expiry in the register row.
    expiry_override: Option<(Version, Option<StoredExpiry>)>,
    /// The version of the [`ElementId::REWRITTEN`] marker, or zero. Deciding whether a key exists needs the
    /// marker, and must not read a page.
    rewrite_marker: Version,
    /// Sum of the hashes of the live elements.
    hash_sum: u64,
    /// The part of `hash_sum` that belongs to a stream's consumer groups.
    group_hash_sum: u64,
    /// The greatest version of any row.
    newest_version: Version,
    /// No row has a version below this one.
    version_lower_bound: Version,
    /// Rows at or below this version are ignored, because the key's register or a `FLUSHDB` supersedes them.
    base: Version,
    /// The approximate memory usage.
    bytes: usize,
    /// A bit mask that is 0 unless this value is a [projection](Elements::projection), which holds only some
    /// of the key's elements. The bit of an [`ElementKind`] is set if the projection omits live elements of
    /// that kind.
    omitted_kinds: u16,
    /// The number of hash fields that have an expiry.
    expiring_field_count: usize,
}

/// Two `Elements` values are equal if they have the same rows and omit the same kinds of elements.
impl PartialEq for Elements {
    fn eq(&self, other: &Elements) -> bool {
        let summaries_match = (self.hash_sum, self.newest_version, self.omitted_kinds)
            == (other.hash_sum, other.newest_version, other.omitted_kinds);
        summaries_match && self.rows().eq(other.rows())
    }
}

impl Eq for Elements {}

/// How many elements [`Elements::prefetch`] reads.
const PREFETCH_ELEMENTS_MAX: usize = 8;

/// Memory overhead of an element, in addition to its content.
pub(crate) const ELEMENT_OVERHEAD_BYTES: usize = size_of::<Element>() + 24;

impl Elements {
    /// Merges a row of the element `id`, and returns whether anything changed. `content` consists of the
    /// length of the element's name (a varint), the name and the value. It is `None` for a tombstone.
    pub fn put(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        if version <= self.base {
            return false;
        }
        if id == ElementId::EXPIRY {
            return self.put_expiry(version, content);
        }
        if id.kind == ElementKind::Metadata {
            return self.put_watermark(id, version, content);
        }
        if id.kind == ElementKind::Increments {
            return self.put_increments(id, version, content);
        }
        let new_element = content
            .and_then(|content| Element::from_row(id, version, content))
            .map(|element| self.with_current_sum(element));
        self.replace_if(id, version, new_element, |existing_version| existing_version < version)
    }

    /// Merges `row`, which holds either a single element or a [`Patch`] (a list of changes to several
    /// elements).
    pub(crate) fn put_row(&mut self, row: &Row<'_>) {
        match (row.cell, row.body.bytes()) {
            (Cell::Element { id }, content) => drop(self.put(id, row.version, content)),
            (_, patch) => {
                let patch = patch.and_then(|patch| Patch::decode(patch, row.version));
                for PatchedElement { id, version, content } in patch.unwrap_or_default() {
                    self.put(id, version, content);
                }
            }
        }
    }

    /// Sets or deletes the element at `id` without comparing versions. This is needed when one command
    /// changes an element twice, because both changes have the same version.
    pub fn overwrite(&mut self, id: ElementId, version: Version, element: Option<&Element>) {
        self.replace_if(id, version, element.cloned(), |_| true);
    }

    /// Stores `new_element` at `id`, or a tombstone if `new_element` is `None`. Returns whether anything was
    /// stored. An existing row is replaced only if `should_replace` returns true for its version. A row that
    /// a trim watermark supersedes is not stored.
    fn replace_if(
        &mut self,
        id: ElementId,
        version: Version,
        new_element: Option<Element>,
        should_replace: impl Fn(Version) -> bool,
    ) -> bool {
        if self.is_trimmed(id, version, new_element.as_ref().map(|new_element| &new_element.content[..])) {
            return false;
        }
        let live_version = self.live.with_item(&id, |element| element.version);
        let tombstone_version = if live_version.is_none() { self.tombstone_version(id) } else { None };
        if !live_version.or(tombstone_version).is_none_or(should_replace) {
            return false;
        }
        self.update_version_bounds(version);
        if tombstone_version.is_some() {
            self.remove_tombstone(id);
        }
        match new_element {
            Some(new_element) => self.insert_live(new_element),
            None => {
                if live_version.is_some() {
                    self.remove_live(id);
                }
                self.insert_tombstone(id, version);
            }
        }
        true
    }

    fn put_expiry(&mut self, version: Version, content: Option<&[u8]>) -> bool {
        if self.expiry_override.is_some_and(|(existing_version, _)| existing_version >= version) {
            return false;
        }
        let decode =
            |content: [u8; 8]| StoredExpiry { time: UnixMillis(u64::from_be_bytes(content)), content };
        self.expiry_override =
            Some((version, content.and_then(|content| content.try_into().ok()).map(decode)));
        self.update_version_bounds(version);
        true
    }

    fn update_version_bounds(&mut self, version: Version) {
        self.version_lower_bound =
            if self.is_empty() { version } else { self.version_lower_bound.min(version) };
        self.newest_version = self.newest_version.max(version);
    }

    /// The version of the tombstone at `id`.
    fn tombstone_version(&self, id: ElementId) -> Option<Version> {
        self.tombstones.with_item(&id, |(_, version)| *version)
    }

    fn insert_tombstone(&mut self, id: ElementId, version: Version) {
        self.tombstones.put((id, version));
        self.bytes += ELEMENT_OVERHEAD_BYTES / 2;
    }

    /// Removes the tombstone at `id`.
    fn remove_tombstone(&mut self, id: ElementId) {
        self.tombstones.remove(&id);
        self.bytes -= ELEMENT_OVERHEAD_BYTES / 2;
    }

    /// Inserts `element`, replacing any live element with the same ID.
    fn insert_live(&mut self, element: Element) {
        let replaced_element = self.live.put(element.clone());
        if let Some(replaced_element) = replaced_element {
            self.subtract_from_totals(replaced_element);
        }
        self.add_to_totals(element.id, element.version, &element.content);
        self.add_to_index(element);
    }

    /// Removes the live element at `id`, if any.
    fn remove_live(&mut self, id: ElementId) {
        if let Some(removed_element) = self.live.remove(&id) {
            self.subtract_from_totals(removed_element);
        }
    }

    /// Removes `removed_element` from the counts, the digest and the indexes.
    fn subtract_from_totals(&mut self, removed_element: Element) {
        if let Some(count) = self.live_counts.get_mut(removed_element.id.kind as usize) {
            *count -= 1;
        }
        self.add_hash(
            removed_element.id,
            hash_element(removed_element.id, removed_element.version).wrapping_neg(),
        );
        self.bytes -= ELEMENT_OVERHEAD_BYTES + removed_element.content.len();
        self.expiring_field_count -= usize::from(removed_element.attributes().expiry.is_some());
        if removed_element.id == ElementId::REWRITTEN {
            self.rewrite_marker = Version::ZERO;
        }
        self.remove_from_index(removed_element);
    }

    /// Adds a new element to the counts and the digest.
    fn add_to_totals(&mut self, id: ElementId, version: Version, content: &[u8]) {
        if let Some(count) = self.live_counts.get_mut(id.kind as usize) {
            *count += 1;
        }
        self.add_hash(id, hash_element(id, version));
        self.bytes += ELEMENT_OVERHEAD_BYTES + content.len();
        self.expiring_field_count += usize::from(FieldAttributes::expiry_in(content).is_some());
        if id == ElementId::REWRITTEN {
            self.rewrite_marker = version;
        }
    }

    fn add_hash(&mut self, id: ElementId, hash: u64) {
        self.hash_sum = self.hash_sum.wrapping_add(hash);
        if id.is_in_consumer_group() {
            self.group_hash_sum = self.group_hash_sum.wrapping_add(hash);
        }
    }

    /// Adds a row to the counts and the digest without storing it. This is used to
    /// [summarize](crate::read::large::LargeKeyReader::summary) a large collection without holding it in
    /// memory. Call it at most once per `id`.
    pub(crate) fn add_to_summary(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) {
        self.update_version_bounds(version);
        content.into_iter().for_each(|content| self.add_to_totals(id, version, content));
    }

    /// Whether all rows are known to be newer than `base`.
    pub(crate) fn is_newer_than(&self, base: Version) -> bool {
        base <= self.base || self.version_lower_bound > base
    }

    /// Returns a copy without the rows at or below `base`. The copy also ignores such rows in later merges.
    #[must_use]
    pub fn newer_than(&self, base: Version) -> Elements {
        if self.is_newer_than(base) {
            return Elements { base: base.max(self.base), ..self.clone() };
        }
        let mut filtered = Elements { base, omitted_kinds: self.omitted_kinds, ..Elements::default() };
        if self.newest_version <= base {
            return filtered;
        }
        filtered.live = self.live.iter_from(0).filter(|element| element.version > base).cloned().collect();
        for element in self.live.iter_from(0).filter(|element| element.version > base) {
            filtered.add_to_totals(element.id, element.version, &element.content);
        }
        filtered.tombstones =
            self.tombstones.iter_from(0).filter(|(_, version)| *version > base).copied().collect();
        filtered.bytes += filtered.tombstones.len() * (ELEMENT_OVERHEAD_BYTES / 2);
        filtered.watermarks =
            self.watermarks.iter_from(0).filter(|watermark| watermark.version > base).cloned().collect();
        filtered.expiry_override = self.expiry_override.filter(|(version, _)| *version > base);
        (filtered.version_lower_bound, filtered.newest_version) = (base, self.newest_version);
        self.iter(ElementKind::Increments, 0)
            .filter(|total| total.version <= base)
            .for_each(|total| filtered.recompute_sum(total));
        filtered
    }

    /// Drops all rows at or below `base`, and ignores such rows in later merges.
    pub fn raise_base(&mut self, base: Version) {
        if base > self.base {
            *self = self.newer_than(base);
        }
    }

    /// Returns a *projection*: a partial copy that has only the rows at `ids` and the collection-wide rows
    /// (the expiry, the trim watermarks and the [`ElementId::REWRITTEN`] marker). The projection also records
    /// the kinds of the live elements that it omits.
    #[must_use]
    pub fn projection(&self, ids: impl Iterator<Item = ElementId>) -> Elements {
        let (mut projection, mut omitted_counts) =
            (Elements { base: self.base, ..Elements::default() }, self.live_counts);
        for (id, version, content) in self.metadata_rows() {
            projection.put(id, version, content);
        }
        if let Some(version) = self.rewrite_version() {
            projection.overwrite(
                ElementId::REWRITTEN,
                version,
                Some(&Element::new(ElementId::REWRITTEN, version, b"", b"")),
            );
            omitted_counts.get_mut(ElementKind::Chunk as usize).into_iter().for_each(|count| *count -= 1);
        }
        for id in ids.flat_map(|id| self.increment_ids(id).into_iter().chain([id])) {
            match self.get(id) {
                Some(element) if projection.put(id, element.version, Some(&element.content)) => {
                    if let Some(count) = omitted_counts.get_mut(id.kind as usize) {
                        *count -= 1;
                    }
                }
                Some(_) => {}
                None => {
                    if let Some(version) = self.tombstone_version(id) {
                        projection.put(id, version, None);
                    }
                }
            }
        }
        let kinds = ElementKind::ALL.into_iter().zip(omitted_counts).filter(|(_, count)| *count > 0);
        let kinds = kinds.fold(0, |kinds, (kind, _)| kinds | kind.bit());
        projection.add_omitted_kinds(self.omitted_kinds | kinds);
        projection
    }

    /// The expiry, the trim watermarks and the [`ElementId::REWRITTEN`] marker, as a collection of their own.
    pub(crate) fn collection_wide_rows(&self) -> Elements {
        Elements { omitted_kinds: 0, ..self.projection(std::iter::empty()) }
    }

    /// Records that this projection omits elements of each kind in the bit mask `kinds`.
    pub(crate) fn add_omitted_kinds(&mut self, kinds: u16) {
        self.omitted_kinds |= kinds;
    }

    /// A bit mask with one bit set for each kind whose elements this projection omits, wholly or partly.
    pub fn omitted_kinds(&self) -> u16 {
        self.omitted_kinds
    }

    /// Whether this is a projection that omits elements of `kind`.
    pub fn omits_kind(&self, kind: ElementKind) -> bool {
        self.omitted_kinds & kind.bit() != 0
    }

    /// Whether the key has any live element of `kind`, even one that this projection omits.
    pub fn has_any(&self, kind: ElementKind) -> bool {
        self.len(kind) > 0 || self.omits_kind(kind)
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.newest_version == Version::ZERO && self.omitted_kinds == 0
    }

    /// The greatest version of any row.
    pub fn newest_version(&self) -> Version {
        self.newest_version
    }

    /// A digest of the IDs and versions of the live elements and of the expiry row. If no element is live,
    /// the result is a digest of the newest version instead. If there are no rows, the result is 0.
    ///
    /// As long as any element is live, the digest need not include tombstones. A replica that has missed a
    /// deletion still has the deleted element, so its digest differs anyway.
    pub fn digest(&self) -> u64 {
        self.digest_of(self.hash_sum)
    }

    /// Like [`Elements::digest`], but ignores a stream's consumer groups.
    pub(crate) fn digest_without_groups(&self) -> u64 {
        self.digest_of(self.hash_sum.wrapping_sub(self.group_hash_sum))
    }

    fn digest_of(&self, hash_sum: u64) -> u64 {
        if self.live_counts == [0; ElementKind::COUNT] && self.omitted_kinds == 0 {
            return if self.is_empty() {
                0
            } else {
                mix(mix(1, self.newest_version.hlc.0), self.newest_version.node)
            };
        }
        let hash_sum =
            if self.omitted_kinds == 0 { hash_sum } else { mix(hash_sum, self.omitted_kinds.into()) };
        self.expiry_override.map_or(hash_sum, |(version, _)| mix(mix(hash_sum, version.hlc.0), version.node))
    }

    /// The approximate memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Like [`Elements::bytes`], without the tombstones.
    pub fn live_bytes(&self) -> usize {
        self.bytes.saturating_sub(self.tombstones.len() * (ELEMENT_OVERHEAD_BYTES / 2))
    }

    /// Reads the first elements of a small collection, so that the CPU loads them into its cache. The result
    /// has no meaning.
    pub(crate) fn prefetch(&self) -> usize {
        let elements = self.live.root_items().iter().take(PREFETCH_ELEMENTS_MAX);
        let flags = usize::from(self.is_paged() ^ self.is_rewritten() ^ self.expiry_override.is_some());
        let header = self.bytes ^ self.live_counts.iter().sum::<usize>() ^ flags;
        elements.fold(header, |sum, element| {
            sum ^ element.id.kind as usize ^ element.content.first().map_or(0, |byte| usize::from(*byte))
        })
    }

    /// The collection's type; `None` if no element is live.
    pub fn kind(&self) -> Option<ElementKind> {
        ElementKind::TYPES.into_iter().find(|kind| self.has_any(*kind))
    }

    /// The collection's expiry time.
    pub fn expiry(&self) -> Option<UnixMillis> {
        self.expiry_override().flatten()
    }

    /// The expiry that was set after the register row was written, if any. It applies whether the key holds a
    /// collection or a string. `Some(None)` means that the expiry was removed.
    pub(crate) fn expiry_override(&self) -> Option<Option<UnixMillis>> {
        self.expiry_override.map(|(_, expiry)| expiry.map(|expiry| expiry.time))
    }

    /// Whether any hash field has an expiry. Expired fields count as live until they are deleted.
    pub fn has_expiring_fields(&self) -> bool {
        self.expiring_field_count > 0
    }

    /// The IDs of the live elements.
    pub fn ids(&self) -> impl Iterator<Item = ElementId> {
        self.live.scan(0..usize::MAX).map(|element| element.id)
    }

    /// The number of live elements of `kind`.
    pub fn len(&self, kind: ElementKind) -> usize {
        self.live_counts.get(kind as usize).copied().unwrap_or_default()
    }

    /// The *rank* (zero-based index) in `live` at which the elements of `kind` start. It equals the number of
    /// live elements whose kind sorts before `kind`.
    fn start_rank(&self, kind: ElementKind) -> usize {
        self.live_counts.iter().take(kind as usize).sum()
    }

    /// The live element at `id`.
    pub fn get(&self, id: ElementId) -> Option<&Element> {
        (self.len(id.kind) > 0).then(|| self.live.get(&id))?
    }

    /// The element of `kind` at zero-based `rank`, in ID order.
    pub fn nth(&self, kind: ElementKind, rank: usize) -> Option<&Element> {
        let element = self.live.nth(self.start_rank(kind).saturating_add(rank));
        element.filter(|element| element.id.kind == kind)
    }

    /// The elements of `kind` in ID order, starting at `rank`. For a long range, use [`Elements::scan`].
    pub fn iter(&self, kind: ElementKind, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        let first_rank = self.start_rank(kind).saturating_add(rank);
        self.live.iter_from(first_rank).take_while(move |element| element.id.kind == kind)
    }

    /// The number of live elements that have the same kind as `id` and sort before it.
    pub fn rank_of(&self, id: ElementId) -> usize {
        self.live.rank(&id) - self.start_rank(id.kind)
    }

    /// All rows, in the form that [`Elements::put`] accepts.
    pub fn rows(&self) -> impl Iterator<Item = (ElementId, Version, Option<&[u8]>)> {
        self.rows_to_compare(None)
    }

    /// Like [`Elements::rows`], but may omit live elements that `other` has in the same version. Two replicas
    /// share most of their elements, and a merge join skips those much faster than a lookup of each.
    pub(crate) fn rows_to_compare<'a>(
        &'a self,
        other: Option<&'a Elements>,
    ) -> impl Iterator<Item = (ElementId, Version, Option<&'a [u8]>)> {
        // If `other` is much larger, the lookups cost less than a scan of it.
        let other = other.filter(|other| other.live.len() / 2 <= self.live.len());
        let mut others = other.map(|other| other.live.iter_from(0).peekable());
        let live = self.live.iter_from(0).filter(move |element| {
            let Some(others) = &mut others else { return true };
            while others.next_if(|other| other.id < element.id).is_some() {}
            others.peek().is_none_or(|other| (other.id, other.version) != (element.id, element.version))
        });
        let live = live.map(|element| (element.id, element.version, Some(&*element.content)));
        self.metadata_rows()
            .chain(live)
            .chain(self.tombstones.iter_from(0).map(|(id, version)| (*id, *version, None)))
    }

    /// The collection-wide rows: the expiry and the trim watermarks.
    fn metadata_rows(&self) -> impl Iterator<Item = (ElementId, Version, Option<&[u8]>)> {
        let expiry = self
            .expiry_override
            .iter()
            .map(|(version, at)| (ElementId::EXPIRY, *version, at.as_ref().map(|at| &at.content[..])));
        let watermarks = self.watermarks.iter_from(0);
        let watermarks =
            watermarks.map(|watermark| (watermark.id, watermark.version, Some(&watermark.content[..])));
        expiry.chain(watermarks)
    }

    /// The version of the element or tombstone at `id`, if there is one.
    pub fn version_of(&self, id: ElementId) -> Option<Version> {
        if id == ElementId::EXPIRY {
            return self.expiry_override.as_ref().map(|(version, _)| *version);
        }
        if id.kind == ElementKind::Metadata {
            let mut watermarks = self.watermarks.iter_from(0);
            return watermarks.find(|watermark| watermark.id == id).map(|watermark| watermark.version);
        }
        self.with_element(id, |element| element.version).or_else(|| self.tombstone_version(id))
    }

    /// Whether any tombstone has a timestamp at or below `gc_watermark`.
    pub fn has_tombstones_up_to(&self, gc_watermark: Hlc) -> bool {
        self.tombstones.scan(0..usize::MAX).any(|(_, version)| version.hlc <= gc_watermark)
    }
}

fn hash_element(id: ElementId, version: Version) -> u64 {
    mix(mix(hash_id(id), version.hlc.0), version.node)
}

fn hash_id(id: ElementId) -> u64 {
    let (high, low) = id.halves();
    mix(mix(id.kind as u64, high), low)
}

#[cfg(test)]
mod tests;
