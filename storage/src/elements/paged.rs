//! The methods with which the store keeps the [`Elements`] of a [paged collection](crate::paged).
//!
//! ```text
//! summary  base, newest version, version lower bound, version of the rewrite marker | hash sums (2 × u64) |
//!          size, live count of each kind (varints) | length, collection-wide rows |
//!          root of the live elements | root of the tombstones | [root of the score index] | [root of the pending index]
//! ```

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use super::codec::{put_element_row, read_element_row};
use super::element::ScoredMember;
use super::page::{PageId, PageSink, PageSource};
use super::pending_index::PendingIndex;
use super::sequence::{PagedTree, Sequence, WrittenNodes};
use super::{Element, ElementId, ElementKind, Elements, ScoreIndex};
use crate::error::StorageError;
use crate::varint;
use crate::version::{Hlc, Version};
use crate::wire::{Malformed, Reader, put_length_prefixed, put_u64, put_version};

/// The result of [`Elements::write_back`].
#[derive(Debug, Default)]
pub(crate) struct WrittenElements {
    /// The encoding of everything that is not in a page.
    pub(crate) summary: Vec<u8>,
    /// The pages that the roots of the trees refer to.
    pub(crate) top_pages: Vec<PageId>,
    nodes: WrittenNodes,
}

impl Elements {
    /// The trees, with `None` for an index that has not been built.
    fn trees(&self) -> [Option<&dyn PagedTree>; 4] {
        let (by_score, pending) = (self.by_score.get(), self.pending.get());
        [
            Some(&self.live),
            Some(&self.tombstones),
            by_score.map(|index| &index.0 as _),
            pending.map(|index| &index.0 as _),
        ]
    }

    pub(super) fn trees_mut(&mut self) -> impl Iterator<Item = &mut dyn PagedTree> {
        let (by_score, pending) = (self.by_score.get_mut(), self.pending.get_mut());
        let trees: [Option<&mut dyn PagedTree>; 4] = [
            Some(&mut self.live),
            Some(&mut self.tombstones),
            by_score.map(|index| &mut index.0 as _),
            pending.map(|index| &mut index.0 as _),
        ];
        trees.into_iter().flatten()
    }

    /// Whether an access to an element may read a page.
    #[inline]
    pub fn is_paged(&self) -> bool {
        self.live.has_pages()
            || self.tombstones.has_pages()
            || self.by_score.get().is_some_and(|index| index.0.has_pages())
            || self.pending.get().is_some_and(|index| index.0.has_pages())
    }

    /// An estimate of the memory that the trees take outside the page cache, once they are attached.
    pub(crate) fn resident_bytes(&self) -> usize {
        self.trees().into_iter().flatten().map(PagedTree::resident_bytes).sum()
    }

    /// How many elements an event loop removes in one step. A removal from a paged collection may copy a page.
    pub fn inline_removals_max(&self) -> usize {
        const RESIDENT_REMOVALS_MAX: usize = 16 << 10;
        const PAGED_BYTES_MAX: usize = 4 << 20;
        let Some(source) = self.live.source() else { return RESIDENT_REMOVALS_MAX };
        let mean_bytes = self.live_bytes() / self.live.len().max(1);
        (source.entries_max().pow(2) / 2).min(PAGED_BYTES_MAX.div_ceil(mean_bytes.max(1)))
    }

    /// Whether the rows can be divided among pages. A single row is the root of its tree, which stays in memory.
    pub(crate) fn has_several_rows(&self) -> bool {
        self.live.len().max(self.tombstones.len()) > 1
    }

    /// The number of live elements and tombstones.
    pub(crate) fn row_count(&self) -> usize {
        self.live.len() + self.tombstones.len()
    }

    /// Attaches the trees that have no page source yet to `source`.
    pub(crate) fn attach(&mut self, source: &Arc<dyn PageSource>) {
        self.trees_mut().for_each(|tree| tree.attach(source));
    }

    /// Whether [`Elements::raise_base`] would have to read all pages, because `base` supersedes only some rows.
    pub(crate) fn is_split_by(&self, base: Version) -> bool {
        self.is_paged() && !self.is_newer_than(base) && self.newest_version > base
    }

    /// Accesses the pages that [`Elements::put`] usually needs for this row.
    pub(crate) fn touch_pages(&self, id: ElementId, version: Version, content: Option<&[u8]>) {
        let old = self.live.get(&id);
        if old.is_none() || content.is_none() {
            self.tombstones.get(&id);
        }
        if let Some(index) = self.by_score.get().filter(|_| id.kind == ElementKind::SortedSet) {
            let new = content.and_then(|content| Element::from_row(id, version, content));
            for member in old.cloned().into_iter().chain(new) {
                index.0.get(&ScoredMember(member));
            }
        }
    }

    /// Examines up to `count` tombstones, starting at `first_id`, and removes those at or below `gc_watermark`.
    /// Returns the ID at which to continue, or `None` at the end.
    pub(crate) fn purge_tombstones(
        &mut self,
        first_id: ElementId,
        count: usize,
        gc_watermark: Hlc,
    ) -> Option<ElementId> {
        let mut tombstones = self.tombstones.scan_from(&first_id);
        let purged = Vec::from_iter(
            tombstones.by_ref().take(count).filter(|(_, version)| version.hlc <= gc_watermark),
        );
        let next = tombstones.next().map(|(id, _)| id);
        purged.into_iter().for_each(|(id, _)| self.remove_tombstone(id));
        if next.is_none() && self.newest_version.hlc <= gc_watermark {
            // The newest row may be gone. Some digests cover its version, which must therefore be the same as on a
            // replica that reads the remaining rows.
            let mut newest_version = Version::ZERO;
            let _ = self.for_each_row_since(self.live.newest_timestamp(), |_, version, _| {
                newest_version = newest_version.max(version);
                ControlFlow::Continue(())
            });
            self.newest_version = newest_version;
        }
        next
    }

    /// Writes the resident nodes of all trees to `sink`.
    pub(crate) fn write_back(&self, sink: &mut dyn PageSink) -> Result<WrittenElements, StorageError> {
        let (mut written, mut metadata) = (WrittenElements::default(), Vec::new());
        let out = &mut written.summary;
        for version in [self.base, self.newest_version, self.version_lower_bound, self.rewrite_marker] {
            put_version(out, version);
        }
        [self.hash_sum, self.group_hash_sum].into_iter().for_each(|sum| put_u64(out, sum));
        [self.bytes, self.expiring_field_count]
            .into_iter()
            .chain(self.live_counts)
            .for_each(|number| varint::put(out, number as u64));
        self.metadata_rows()
            .for_each(|(id, version, content)| put_element_row(&mut metadata, id, version, content));
        put_length_prefixed(out, &metadata);
        for tree in self.trees() {
            out.push(u8::from(tree.is_some()));
            tree.map_or(Ok(()), |tree| {
                tree.write_back(sink, &mut written.nodes, out, &mut written.top_pages)
            })?;
        }
        Ok(written)
    }

    /// Frees the nodes that are unchanged since [`Elements::write_back`] wrote an earlier clone of this value. That
    /// clone must still exist. `source` provides all pages from now on.
    pub(crate) fn release(&mut self, written: &WrittenElements, source: &Arc<dyn PageSource>) {
        self.trees_mut().for_each(|tree| tree.release(&written.nodes, source));
    }

    /// Decodes [`WrittenElements::summary`]. All pages have numbers below `number_end`.
    pub(crate) fn from_pages(
        summary: &[u8],
        source: &Arc<dyn PageSource>,
        number_end: u64,
    ) -> Result<Elements, Malformed> {
        let (reader, mut elements) = (&mut Reader::new(summary), Elements::default());
        let versions = [reader.version()?, reader.version()?, reader.version()?, reader.version()?];
        (elements.hash_sum, elements.group_hash_sum) = (reader.u64()?, reader.u64()?);
        for number in [&mut elements.bytes, &mut elements.expiring_field_count]
            .into_iter()
            .chain(&mut elements.live_counts)
        {
            *number =
                usize::try_from(reader.varint()?).ok().filter(|number| *number < 1 << 56).ok_or(Malformed)?;
        }
        for (id, version, content) in Reader::new(reader.length_prefixed()?).until_end(read_element_row)? {
            elements.put(id, version, content);
        }
        [elements.base, elements.newest_version, elements.version_lower_bound, elements.rewrite_marker] =
            versions;
        elements.live =
            reader.option(|reader| Sequence::decode_root(reader, source, number_end))?.ok_or(Malformed)?;
        elements.tombstones =
            reader.option(|reader| Sequence::decode_root(reader, source, number_end))?.ok_or(Malformed)?;
        let by_score = reader.option(|reader| Sequence::decode_root(reader, source, number_end))?;
        elements.by_score = by_score.map(ScoreIndex).map(OnceLock::from).unwrap_or_default();
        let pending = reader.option(|reader| Sequence::decode_root(reader, source, number_end))?;
        elements.pending = pending.map(PendingIndex).map(OnceLock::from).unwrap_or_default();
        let is_consistent = elements.live.len() == elements.live_counts.iter().sum::<usize>();
        reader.expect_end().and(is_consistent.then_some(elements).ok_or(Malformed))
    }

    /// Visits the rows whose timestamp is `since` or later. Unlike [`Elements::rows`], reads only the pages that
    /// have such rows, and keeps none of them in memory.
    pub(crate) fn for_each_row_since(
        &self,
        since: Hlc,
        mut visit: impl FnMut(ElementId, Version, Option<&[u8]>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut metadata = self.metadata_rows().filter(|(_, version, _)| version.hlc >= since);
        metadata.try_for_each(|(id, version, content)| visit(id, version, content))?;
        self.live.for_each_since(since, &ElementId::FIRST, &mut |element| {
            visit(element.id, element.version, Some(&element.content))
        })?;
        self.tombstones
            .for_each_since(since, &ElementId::FIRST, &mut |(id, version)| visit(*id, *version, None))
    }
}
