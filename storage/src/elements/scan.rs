//! Reads of many elements in constant memory. The accessors that return references keep the pages that they have
//! visited in memory, so they suit only short ranges.

use std::ops::Range;

use super::element::ScoredMember;
use super::sequence::Cursor;
use super::{Element, ElementId, ElementKind, Elements};

/// An iterator over a range of the live elements of a snapshot. It keeps at most one page in memory. If the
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
}

impl ElementScan {
    /// Makes the scan run from the last element to the first if `is_reversed` is set.
    #[must_use]
    pub fn reversed_if(self, is_reversed: bool) -> ElementScan {
        ElementScan { is_reversed, ..self }
    }
}

impl Iterator for ElementScan {
    type Item = Element;

    #[inline]
    fn next(&mut self) -> Option<Element> {
        match (&mut self.order, self.is_reversed) {
            (Order::Id(cursor), false) => cursor.next(),
            (Order::Id(cursor), true) => cursor.next_back(),
            (Order::Score(cursor), false) => cursor.next().map(|member| member.0),
            (Order::Score(cursor), true) => cursor.next_back().map(|member| member.0),
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        match &self.order {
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

    /// Like [`Elements::scan`], for the members of a sorted set in the order of score and name.
    pub fn scan_by_score(&self, ranks: Range<usize>) -> ElementScan {
        ElementScan { order: Order::Score(self.score_index().0.scan(ranks)), is_reversed: false }
    }

    /// Applies `read` to the live element at `id`.
    pub fn with_element<R>(&self, id: ElementId, read: impl FnOnce(&Element) -> R) -> Option<R> {
        (self.len(id.kind) > 0).then(|| self.live.with_item(&id, read))?
    }
}
