//! Maintains the secondary indexes of a collection: a sorted set's members by score, and a stream's
//! [pending entries](super::pending_index).
//!
//! Commands work on a clone of the elements, so an index that a command builds is lost afterward. The index of a
//! large collection is therefore built when elements are added, and all clones share it.

use super::element::ScoredMember;
use super::sequence::{Key, Sequence};
use super::{ELEMENT_OVERHEAD_BYTES, Element, ElementId, ElementKind, Elements, ScoreIndex};
use crate::version::Version;

/// A sorted set with at least this many members always has a score index.
const SCORE_INDEX_MEMBERS_MIN: usize = 64;
/// A stream with at least this many metadata elements always has an index of its pending entries. Consumers that
/// acknowledge their entries promptly stay below this number, and do not pay for the index.
const PENDING_INDEX_ELEMENTS_MIN: usize = 256;

impl Elements {
    /// Adds `element`, which has become live, to the index of its kind.
    pub(super) fn add_to_index(&mut self, element: Element) {
        match (element.id.kind, self.by_score.get_mut(), self.pending.get_mut()) {
            (ElementKind::SortedSet, ..) if self.is_score_index_deferred => {}
            (ElementKind::SortedSet, Some(by_score), _) => by_score.insert(element),
            (ElementKind::Stream, _, Some(pending)) => pending.insert(&element, &self.live),
            (ElementKind::SortedSet | ElementKind::Stream, ..) if !self.is_bulk_loading => {
                self.build_indexes();
            }
            _ => {}
        }
    }

    /// Removes `element`, which is no longer live, from the index of its kind.
    pub(super) fn remove_from_index(&mut self, element: Element) {
        match (element.id.kind, self.by_score.get_mut(), self.pending.get_mut()) {
            (ElementKind::SortedSet, Some(by_score), _) => by_score.remove(element),
            (ElementKind::Stream, _, Some(pending)) => pending.remove(&element, &self.live),
            _ => {}
        }
    }

    /// Builds the indexes that a collection of this size must have.
    fn build_indexes(&self) {
        if self.len(ElementKind::SortedSet) >= SCORE_INDEX_MEMBERS_MIN && !self.is_score_index_deferred {
            self.score_index();
        }
        if self.len(ElementKind::Stream) >= PENDING_INDEX_ELEMENTS_MIN {
            self.pending_index();
        }
    }

    /// Like [`Elements::put`], for the first row of an element, but leaves the score index to a later
    /// [`Elements::index_member`] of the same row. No other change may come in between.
    pub(crate) fn put_unindexed(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        self.is_score_index_deferred = true;
        let is_changed = self.put(id, version, content);
        self.is_score_index_deferred = false;
        is_changed
    }

    /// Completes [`Elements::put_unindexed`] for a live member of a sorted set. Returns whether anything changed.
    pub(crate) fn index_member(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        let member = content
            .filter(|_| version > self.base)
            .and_then(|content| Element::from_row(id, version, content))
            .map(|member| self.with_current_sum(member));
        self.by_score.get_or_init(|| ScoreIndex(Sequence::default()));
        self.by_score.get_mut().zip(member).map(|(by_score, member)| by_score.insert(member)).is_some()
    }

    /// Whether the score index, if there is one, has as many members as the sorted set.
    pub(crate) fn is_score_index_complete(&self) -> bool {
        self.by_score.get().is_none_or(|index| index.0.len() == self.len(ElementKind::SortedSet))
    }

    /// Like [`Elements::bytes`], with the indexes that a collection of this size must have.
    pub(crate) fn bytes_with_indexes(&self) -> usize {
        let indexed = [
            (ElementKind::SortedSet, SCORE_INDEX_MEMBERS_MIN),
            (ElementKind::Stream, PENDING_INDEX_ELEMENTS_MIN),
        ];
        let counts = indexed.into_iter().map(|(kind, min)| Some(self.len(kind)).filter(|len| *len >= min));
        self.bytes + counts.flatten().sum::<usize>() * ELEMENT_OVERHEAD_BYTES
    }

    /// Begins a bulk load: defers building the indexes until [`Elements::end_bulk_load`].
    pub(crate) fn begin_bulk_load(&mut self) {
        self.is_bulk_loading = true;
    }

    /// Ends a bulk load, and builds the indexes if the collection is large.
    #[must_use]
    pub(crate) fn end_bulk_load(mut self) -> Elements {
        if std::mem::take(&mut self.is_bulk_loading) {
            self.build_indexes();
        }
        self
    }

    pub(super) fn score_index(&self) -> &ScoreIndex {
        self.by_score.get_or_init(|| {
            let mut members = Vec::with_capacity(self.len(ElementKind::SortedSet));
            let unsorted = self.iter(ElementKind::SortedSet, 0).cloned().map(ScoredMember);
            members.extend(unsorted.map(|member| (member.interpolation_key(), member)));
            members.sort_unstable();
            ScoreIndex(members.into_iter().map(|(_, member)| member).collect())
        })
    }

    /// The sorted set member at zero-based `rank`, ordered by score and name.
    pub fn nth_by_score(&self, rank: usize) -> Option<&Element> {
        self.score_index().0.nth(rank).map(|ScoredMember(member)| member)
    }

    /// The sorted set members ordered by score and name, starting at `rank`.
    pub fn members_from_rank(&self, rank: usize) -> impl Iterator<Item = &Element> + Clone {
        self.score_index().0.iter_from(rank).map(|ScoredMember(member)| member)
    }

    /// The rank of the first sorted set member, in the order of score and name, for which `is_before` returns
    /// false.
    pub fn score_rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.score_index().rank(is_before)
    }
}
