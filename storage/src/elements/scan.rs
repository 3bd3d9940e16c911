//! Reads of many elements in constant memory. The accessors that return references keep the pages that they have
//! visited in memory, so they suit only short ranges.

use std::ops::Range;

use super::element::ScoredMember;
use super::sequence::Cursor;
use super::spool::Spool;
use super::{Element, ElementId, ElementKind, Elements};
use crate::spill::SpillSpace;

/// An iterator over a range of the live elements of a snapshot, or over computed elements. It keeps at most one page in memory. If the
/// collection is paged, it must be advanced within [`with_page_reads`](super::with_page_reads) or
/// [`with_cached_pages`](super::with_cached_pages).
#[derive(Clone, Debug)]
pub struct ElementScan {
    order: Order,
    is_reversed: bool,
}

#[derive(Clone, Debug)]
enum Order {
    Id(Cursor<Element>),
    Score(Cursor<ScoredMember>),
    Spooled(Spool),
    Listed(std::vec::IntoIter<Element>),
}

impl ElementScan {
    /// Stores `elements`, in a spill file if necessary. The resulting scan cannot be reversed.
    pub fn spool(space: &SpillSpace, elements: impl IntoIterator<Item = Element>) -> ElementScan {
        ElementScan { order: Order::Spooled(Spool::new(space, elements.into_iter())), is_reversed: false }
    }

    /// Makes the scan run from the last element to the first if `is_reversed` is set.
    #[must_use]
    pub fn reversed_if(self, is_reversed: bool) -> ElementScan {
        debug_assert!(matches!(self.order, Order::Id(_) | Order::Score(_)));
        ElementScan { is_reversed, ..self }
    }
}

/// For a few elements, because a clone of the scan copies them.
impl From<Vec<Element>> for ElementScan {
    fn from(elements: Vec<Element>) -> ElementScan {
        ElementScan { order: Order::Listed(elements.into_iter()), is_reversed: false }
    }
}

impl Iterator for ElementScan {
    type Item = Element;

    #[inline]
    fn next(&mut self) -> Option<Element> {
        match (&mut self.order, self.is_reversed) {
            (Order::Spooled(spool), _) => spool.next(),
            (Order::Listed(elements), _) => elements.next(),
            (Order::Id(cursor), false) => cursor.next(),
            (Order::Id(cursor), true) => cursor.next_back(),
            (Order::Score(cursor), false) => cursor.next().map(|member| member.0),
            (Order::Score(cursor), true) => cursor.next_back().map(|member| member.0),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match &self.order {
            Order::Spooled(spool) => spool.size_hint(),
            Order::Listed(elements) => elements.size_hint(),
            Order::Id(cursor) => cursor.size_hint(),
            Order::Score(cursor) => cursor.size_hint(),
        }
    }
}

impl ExactSizeIterator for ElementScan {}

impl Elements {
    /// The elements of `kind` at the zero-based `ranks`, in ID order. The range may extend beyond the end.
    pub fn scan(&self, kind: ElementKind, ranks: Range<usize>) -> ElementScan {
        let [start, end] =
            [ranks.start, ranks.end].map(|rank| self.start_rank(kind) + rank.min(self.len(kind)));
        ElementScan { order: Order::Id(self.live.scan(start..end)), is_reversed: false }
    }

    /// All elements of a collection of type `kind`, in ID order. For a stream, these are its metadata and its entries.
    pub fn scan_collection(&self, kind: ElementKind) -> ElementScan {
        let last_kind = if kind == ElementKind::Stream { ElementKind::StreamEntry } else { kind };
        let ranks = self.start_rank(kind)..self.start_rank(last_kind) + self.len(last_kind);
        ElementScan { order: Order::Id(self.live.scan(ranks)), is_reversed: false }
    }

    /// Like [`Elements::scan`], for the members of a sorted set in the order of score and name.
    pub fn scan_by_score(&self, ranks: Range<usize>) -> ElementScan {
        ElementScan { order: Order::Score(self.score_index().0.scan(ranks)), is_reversed: false }
    }

    /// Applies `read` to the live element at `id`.
    pub fn with_element<R>(&self, id: ElementId, read: impl FnOnce(&Element) -> R) -> Option<R> {
        (self.len(id.kind) > 0).then(|| self.live.with_item(&id, read))?
    }
}
