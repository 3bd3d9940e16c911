//! Trim watermarks: list elements that are popped in the order in which they were pushed need no tombstones.
//!
//! A list element's ID consists of a *position* (the upper 64 bits) and the ID of the *actor* (one run of a
//! node's process) that pushed the element. Positions are assigned outward from [`LIST_MIDDLE`], the *middle*
//! of the list: they decrease on the left side and increase on the right side. Once all elements that an
//! actor pushed between the middle and some position have been popped, the actor records that position in a
//! single row, its *trim watermark*. A replica that receives the row drops those elements. Only the actor
//! that pushed the elements may write the watermark, because no other actor is guaranteed to know all of
//! them. A position is *covered* by a watermark, or *below* it, if it lies between the middle of the list and
//! the watermark's position. A watermark never supersedes a row whose version is newer than the watermark's,
//! even if it covers the row's position.
//!
//! Streams also have trim watermarks: see [`StreamTrim`](super::StreamTrim).

use std::collections::BTreeMap;

use super::sequence::{Codec, Item};
use super::small_bytes::SmallBytes;
use super::{Element, ElementId, ElementKind, Elements, StreamTrim};
use crate::version::Version;
use crate::wire::{Malformed, Reader};

/// The position that divides a list: elements pushed on the right have this position or a greater one, and
/// elements pushed on the left have a smaller one.
pub const LIST_MIDDLE: u64 = 1 << 63;

/// One write advances a watermark over about this many tombstones at most, because each replica drops them in one step.
pub(super) const TRIMMED_TOMBSTONES_MAX: usize = 16 << 10;

/// The row of a trim watermark.
#[derive(Clone, Debug)]
pub(super) struct TrimWatermark {
    pub(super) id: ElementId,
    pub(super) version: Version,
    /// For a list, this is the outermost position that the watermark covers, as a big-endian `u64`. For a
    /// stream, see [`StreamTrim::content`](super::StreamTrim).
    pub(super) content: SmallBytes,
}

impl Codec for TrimWatermark {
    fn encode(&self, out: &mut Vec<u8>) {
        Element { id: self.id, version: self.version, content: self.content.clone() }.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<TrimWatermark, Malformed> {
        Element::decode(reader).map(|Element { id, version, content }| TrimWatermark { id, version, content })
    }
}

impl Item for TrimWatermark {
    type Key = ElementId;

    fn key(&self) -> &ElementId {
        &self.id
    }
}

impl TrimWatermark {
    fn up_to(&self) -> u64 {
        self.content.first_chunk().map_or(0, |up_to| u64::from_be_bytes(*up_to))
    }

    fn covers(&self, id: ElementId) -> bool {
        if self.id.is_stream_watermark() {
            return self.covers_stream_element(id);
        }
        let (position, _) = id.halves();
        if position >= LIST_MIDDLE { position <= self.up_to() } else { position >= self.up_to() }
    }
}

impl ElementId {
    /// The ID of the watermark row that can cover the element `element_id`. Each actor has one such row for
    /// each side of the list. Returns `None` if `element_id` is not a list element.
    fn list_watermark_id(element_id: ElementId) -> Option<ElementId> {
        let (position, actor) = element_id.halves();
        // The upper 64 bits of the ID are 1 for the left side, and 2 for the right side.
        let side_tag = 1 + u128::from(position >= LIST_MIDDLE);
        (element_id.kind == ElementKind::List)
            .then_some(ElementId { kind: ElementKind::Metadata, raw: side_tag << 64 | u128::from(actor) })
    }
}

impl Elements {
    /// The watermark that applies to the list or stream element `element_id`, if one exists. It may not have
    /// advanced far enough to cover the element.
    fn watermark_for(&self, element_id: ElementId) -> Option<&TrimWatermark> {
        if self.watermarks.len() == 0 {
            return None;
        }
        self.watermarks
            .get(&ElementId::list_watermark_id(element_id).or_else(|| element_id.stream_watermark_id())?)
    }

    /// Whether a trim watermark supersedes the row of the element `id` that has the given `version`.
    /// `content` is `None` for a tombstone.
    pub(crate) fn is_trimmed(&self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        self.watermark_for(id).is_some_and(|watermark| {
            watermark.version >= version
                && watermark.covers(id)
                && (id.kind != ElementKind::StreamEntry
                    || watermark.author_has_observed(id, version, content))
        })
    }

    /// Whether a trim watermark covers `id`, regardless of versions.
    pub fn is_below_watermark(&self, id: ElementId) -> bool {
        self.watermark_for(id).is_some_and(|watermark| watermark.covers(id))
    }

    pub(super) fn put_watermark(&mut self, id: ElementId, version: Version, content: Option<&[u8]>) -> bool {
        let Some(content) = content.filter(|content| is_valid_watermark(id, content)) else { return false };
        let watermark = TrimWatermark { id, version, content: SmallBytes::from(content) };
        let existing = self.watermarks.get(&id).cloned();
        if existing.as_ref().is_some_and(|existing| existing.version >= version) {
            return false;
        }
        self.watermarks.put(watermark.clone());
        self.update_version_bounds(version);
        if id.is_stream_watermark() {
            self.drop_trimmed_from_stream(&watermark);
        } else {
            self.drop_trimmed_from_list(&watermark, existing.as_ref());
        }
        true
    }

    /// Drops the list elements and tombstones that `watermark` supersedes. The tombstones that the `previous`
    /// watermark covered were already dropped, so they are not searched for again.
    fn drop_trimmed_from_list(&mut self, watermark: &TrimWatermark, previous: Option<&TrimWatermark>) {
        let raw = |position: u64, actor: u64| u128::from(position) << 64 | u128::from(actor);
        let element_id = |raw| ElementId { kind: ElementKind::List, raw };
        let (up_to, is_right) = (watermark.up_to(), watermark.id.halves().0 == 2);
        let range = |from: u64| match is_right {
            true => (element_id(raw(from.max(LIST_MIDDLE), 0)), element_id(raw(up_to, u64::MAX))),
            false => (element_id(raw(up_to, 0)), element_id(raw(from.min(LIST_MIDDLE - 1), u64::MAX))),
        };
        let middle = if is_right { LIST_MIDDLE } else { LIST_MIDDLE - 1 };
        let (first, last) = range(middle);
        self.drop_trimmed_elements(first, last);
        let (first, last) = range(previous.map_or(middle, TrimWatermark::up_to));
        self.drop_trimmed_tombstones(first, last);
    }

    /// Drops the live elements from `first` to `last` that a watermark supersedes.
    pub(super) fn drop_trimmed_elements(&mut self, first: ElementId, last: ElementId) {
        let elements = self.live.scan_from(&first).take_while(|element| element.id <= last);
        let trimmed =
            elements.filter(|element| self.is_trimmed(element.id, element.version, Some(&element.content)));
        Vec::from_iter(trimmed.map(|element| element.id)).into_iter().for_each(|id| self.remove_live(id));
    }

    /// Drops the tombstones from `first` to `last` that a watermark supersedes.
    pub(super) fn drop_trimmed_tombstones(&mut self, first: ElementId, last: ElementId) {
        let tombstones = self.tombstones.scan_from(&first).take_while(|(id, _)| *id <= last);
        let trimmed = tombstones.filter(|(id, version)| self.is_trimmed(*id, *version, None));
        Vec::from_iter(trimmed.map(|(id, _)| id)).into_iter().for_each(|id| self.remove_tombstone(id));
    }

    /// Describes the right or left side of the list, as it will be once the writes in `changes` are applied.
    /// In `changes`, `None` stands for a deletion.
    pub fn list_side(&self, is_right: bool, changes: &BTreeMap<ElementId, Option<Element>>) -> ListSide {
        let middle =
            self.live.rank(&ElementId { kind: ElementKind::List, raw: u128::from(LIST_MIDDLE) << 64 });
        let mut side = self.live.scan(if is_right { middle..usize::MAX } else { 0..middle });
        let outward_elements = std::iter::from_fn(|| if is_right { side.next() } else { side.next_back() });
        let mut outward_elements =
            outward_elements.map(|element| element.id).take_while(|id| id.kind == ElementKind::List);
        let first_live = outward_elements.find(|id| !matches!(changes.get(id), Some(None)));
        let is_on_side =
            |id: &ElementId| id.kind == ElementKind::List && (id.halves().0 >= LIST_MIDDLE) == is_right;
        let changed_positions = |is_live: bool| {
            let changes = changes.iter().filter(move |(_, element)| element.is_some() == is_live);
            changes.map(|(id, _)| *id).filter(is_on_side).map(|id| id.halves().0)
        };
        let innermost_live = first_live
            .map(|id| id.halves().0)
            .into_iter()
            .chain(changed_positions(true))
            .reduce(inner_position);
        // If this side of the list has no live element, a watermark may cover all tombstones on this side.
        let outermost_tombstone = self
            .outermost_tombstone(is_right)
            .into_iter()
            .chain(changed_positions(false))
            .reduce(outer_position);
        ListSide {
            innermost_live,
            outermost_tombstone: outermost_tombstone.filter(|_| innermost_live.is_none()),
        }
    }

    /// Computes a watermark that deletes the element `popped_id`. `list_side` describes the side of the list
    /// that the element was on. Returns the ID of the watermark's row, and the position up to which the
    /// watermark trims the list. Returns `None` if the watermark would also cover the position of a live
    /// element, in which case the deletion needs a tombstone. It also needs one if the watermark stops short of
    /// the element, because very many tombstones lie in between.
    pub fn list_watermark_after_pop(
        &self,
        popped_id: ElementId,
        list_side: ListSide,
    ) -> Option<(ElementId, u64)> {
        let id = ElementId::list_watermark_id(popped_id)?;
        let existing_up_to = self.watermark_for(popped_id).map(TrimWatermark::up_to);
        let up_to = list_side
            .outermost_tombstone
            .into_iter()
            .chain(existing_up_to)
            .fold(popped_id.halves().0, outer_position);
        let is_covered = |innermost_live: u64| outer_position(innermost_live, up_to) == up_to;
        (!list_side.innermost_live.is_some_and(is_covered))
            .then(|| (id, self.limit_advance(existing_up_to, up_to)))
    }

    /// How far a list watermark may advance from the position `from` toward `to`. See [`TRIMMED_TOMBSTONES_MAX`].
    fn limit_advance(&self, from: Option<u64>, to: u64) -> u64 {
        if self.tombstones.len() <= TRIMMED_TOMBSTONES_MAX {
            return to;
        }
        let start = ElementId { kind: ElementKind::List, raw: u128::from(from.unwrap_or(LIST_MIDDLE)) << 64 };
        let distance = TRIMMED_TOMBSTONES_MAX.cast_signed() * if to >= LIST_MIDDLE { 1 } else { -1 };
        let last = self
            .tombstones
            .rank(&start)
            .checked_add_signed(distance)
            .and_then(|rank| self.tombstones.nth(rank));
        last.filter(|(id, _)| id.kind == ElementKind::List)
            .map_or(to, |(id, _)| inner_position(id.halves().0, to))
    }

    /// The outermost position on one side of the list that is known to have been used: by a live element, a
    /// tombstone, or the watermark of `actor`. The next push must use a position further from the middle, so
    /// that a replica that has missed a pop cannot confuse the new element with the popped one.
    pub fn outermost_position(&self, is_right: bool, actor: u64) -> Option<u64> {
        let end = ElementId { kind: ElementKind::List, raw: if is_right { u128::MAX } else { 0 } };
        let rank = self.live.rank(&end);
        let live = self.live.nth(if is_right { rank.wrapping_sub(1) } else { rank });
        let live = live.filter(|element| element.id.kind == ElementKind::List);
        let middle = if is_right { LIST_MIDDLE } else { LIST_MIDDLE - 1 };
        let own_middle_id =
            ElementId { kind: ElementKind::List, raw: u128::from(middle) << 64 | u128::from(actor) };
        let candidates = [
            live.map(|element| element.id.halves().0),
            self.outermost_tombstone(is_right),
            self.watermark_for(own_middle_id).map(TrimWatermark::up_to),
        ];
        candidates.into_iter().flatten().reduce(|a, b| if is_right { a.max(b) } else { a.min(b) })
    }

    /// The position of the outermost tombstone on one side of the list.
    fn outermost_tombstone(&self, is_right: bool) -> Option<u64> {
        let rank = self
            .tombstones
            .rank(&ElementId { kind: ElementKind::List, raw: if is_right { u128::MAX } else { 0 } });
        let tombstone = self.tombstones.nth(if is_right { rank.checked_sub(1)? } else { rank });
        let position = tombstone.filter(|(id, _)| id.kind == ElementKind::List)?.0.halves().0;
        Some(position).filter(|position| (*position >= LIST_MIDDLE) == is_right)
    }
}

/// Whether `content` is valid for the watermark row `id`.
pub(super) fn is_valid_watermark(id: ElementId, content: &[u8]) -> bool {
    if id.is_stream_watermark() { StreamTrim::is_valid_content(content) } else { content.len() == 8 }
}

/// The positions on one side of a list that limit how far a trim watermark can advance.
#[derive(Clone, Copy, Debug)]
pub struct ListSide {
    /// The position of the live (not deleted) element that is closest to the middle.
    innermost_live: Option<u64>,
    /// The position of the deleted element that is furthest from the middle. `None` if the side has a live
    /// element or no deleted element.
    outermost_tombstone: Option<u64>,
}

/// Returns whichever of two positions on the same side of a list is closer to the middle.
fn inner_position(a: u64, b: u64) -> u64 {
    if outer_position(a, b) == a { b } else { a }
}

/// Returns whichever of two positions on the same side of a list is further from the middle.
pub fn outer_position(a: u64, b: u64) -> u64 {
    if a >= LIST_MIDDLE { a.max(b) } else { a.min(b) }
}
