//! Applies any number of rows to a private copy of a collection, in bounded memory.

use super::page::access_disk;
use super::sequence::PagedTree;
use super::spilled_pages::spill;
use super::spool::Sorter;
use super::{ELEMENT_OVERHEAD_BYTES, Element, ElementId, ElementKind, Elements, ScoreIndex};
use crate::spill::SpillSpace;
use crate::version::Version;

/// Each spill rewrites the paths to the last modified leaves, so a smaller interval would mostly write those.
const SPILL_INTERVAL_BYTES_MIN: usize = 64 << 10;

/// Takes rows roughly in the order of their IDs, at most one for each element. The changes to the score index are
/// sorted and applied last, so that each page is written about once.
#[derive(Debug)]
pub(crate) struct ElementLoader {
    elements: Elements,
    score_index: ScoreIndex,
    added_members: Sorter,
    removed_members: Sorter,
    trigger: SpillTrigger,
}

impl ElementLoader {
    pub(crate) fn new(mut elements: Elements, space: &SpillSpace) -> ElementLoader {
        let score_index = elements.score_index().clone();
        elements.by_score.take();
        let (added_members, removed_members) = (Sorter::by_score(space), Sorter::by_score(space));
        let trigger = SpillTrigger { space: space.clone(), added_bytes: 0 };
        ElementLoader { elements, score_index, added_members, removed_members, trigger }
    }

    /// Like [`Elements::put`].
    pub(crate) fn put(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) {
        let is_member = id.kind == ElementKind::SortedSet;
        let old_member = is_member.then(|| self.elements.with_element(id, Element::clone)).flatten();
        if self.elements.put_unindexed(id, version, content) && is_member {
            let new_member = content.and_then(|content| Element::from_row(id, version, content));
            old_member.into_iter().for_each(|member| self.removed_members.push(member));
            new_member.into_iter().for_each(|member| self.added_members.push(member));
        }
        if self.trigger.is_due(content.map_or(0, <[u8]>::len), self.elements.resident_bytes()) {
            self.elements.trees_mut().for_each(|tree| self.trigger.spill(tree));
        }
    }

    pub(crate) fn finish(self) -> Elements {
        let ElementLoader { mut elements, mut score_index, added_members, removed_members, mut trigger } =
            self;
        for (members, is_added) in [(removed_members, false), (added_members, true)] {
            for member in members.sort([]) {
                if trigger.is_due(member.content.len(), score_index.0.resident_bytes()) {
                    trigger.spill(&mut score_index.0);
                }
                if is_added { score_index.insert(member) } else { score_index.remove(member) }
            }
        }
        elements.by_score = score_index.into();
        debug_assert!(elements.is_score_index_complete());
        elements
    }
}

/// Decides when to spill.
#[derive(Debug)]
struct SpillTrigger {
    space: SpillSpace,
    /// The size of the rows since the last spill. A tree counts its resident bytes only once it has a page source.
    added_bytes: usize,
}

impl SpillTrigger {
    fn is_due(&mut self, content_bytes: usize, resident_bytes: usize) -> bool {
        self.added_bytes += ELEMENT_OVERHEAD_BYTES + content_bytes;
        self.added_bytes.max(resident_bytes) > self.space.buffer_bytes().max(SPILL_INTERVAL_BYTES_MIN)
    }

    fn spill(&mut self, tree: &mut dyn PagedTree) {
        self.added_bytes = 0;
        access_disk(|| spill(tree, &self.space));
    }
}
