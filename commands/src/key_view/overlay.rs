//! A key's elements with an overlay of uncommitted changes.
//!
//! The key's original elements are shared with other readers of the key, and are copied on write, so applying
//! the changes to them is expensive. The changes are therefore kept in a separate map, which suffices for
//! lookups by ID, for counts, ranks and most pops. A *merged* copy, with the changes applied, is built only when
//! an operation needs the elements in order.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use gyre_storage::{Element, ElementId, ElementKind, Elements, LIST_MIDDLE, ListSide, ScoreIndex};

use super::{End, UNCOMMITTED};

#[derive(Clone, Debug)]
pub(super) struct Overlay {
    /// The key's elements before any change.
    original: Elements,
    /// For each changed element, its ID and its new state, which is `None` if the element was removed.
    changed: BTreeMap<ElementId, Option<Element>>,
    /// The change in element count relative to `original`, for each kind.
    len_delta: [isize; ElementKind::COUNT],
    /// Whether any element was added or replaced.
    has_puts: bool,
    /// For each end of a list or sorted set, how many consecutive `original` elements are known to have been
    /// removed there. The next pop skips them without checking them again.
    removed_from_end: BTreeMap<(ElementKind, End), usize>,
    /// The outermost position that has been used at each end of a list. It is cached so that consecutive
    /// pushes need not compute it again. A *position* is the upper 64 bits of a list element's ID.
    outermost_position: BTreeMap<End, Option<u64>>,
    /// `original` with the changes applied. It is built on first use, and kept up to date afterward.
    merged: OnceCell<Elements>,
    /// The changes to a sorted set. Built on first use, and kept up to date afterward.
    score_changes: OnceCell<ScoreChanges>,
    /// One entry for each side of a list: the left side is below [`LIST_MIDDLE`], and the right side is above
    /// it. An entry holds the positions that limit how far a *trim watermark* can advance on that side. (A
    /// trim watermark records that elements up to a position were removed, so that they need no tombstones.)
    /// Each entry is computed once and never updated, so the overlay must not be changed after the first call
    /// to [`Overlay::trim_watermark_for`].
    list_sides: [OnceCell<ListSide>; 2],
}

/// The members that differ from those of the original sorted set. A member with a new score is in both indexes.
#[derive(Clone, Debug, Default)]
struct ScoreChanges {
    added: ScoreIndex,
    removed: ScoreIndex,
}

impl ScoreChanges {
    fn record(&mut self, original: Option<&Element>, new: Option<&Element>) {
        original.into_iter().for_each(|member| self.removed.insert(member.clone()));
        new.into_iter().for_each(|member| self.added.insert(member.clone()));
    }
}

impl Overlay {
    pub(super) fn new(original: Elements) -> Overlay {
        Overlay {
            original,
            changed: BTreeMap::new(),
            len_delta: [0; ElementKind::COUNT],
            has_puts: false,
            removed_from_end: BTreeMap::new(),
            outermost_position: BTreeMap::new(),
            merged: OnceCell::new(),
            score_changes: OnceCell::new(),
            list_sides: [OnceCell::new(), OnceCell::new()],
        }
    }

    /// All elements, with the changes merged in.
    pub(super) fn with_changes(&self) -> &Elements {
        if self.changed.is_empty() {
            return &self.original;
        }
        self.merged.get_or_init(|| {
            let mut merged = self.original.clone();
            self.changed
                .iter()
                .for_each(|(id, element)| merged.overwrite(*id, UNCOMMITTED, element.as_ref()));
            merged
        })
    }

    /// Iterates over the ID and the new state of each changed element. The state is `None` if the element was
    /// removed.
    pub(super) fn changed(&self) -> impl Iterator<Item = (ElementId, Option<&Element>)> {
        self.changed.iter().map(|(id, element)| (*id, element.as_ref()))
    }

    pub(super) fn original(&self) -> &Elements {
        &self.original
    }

    pub(super) fn get(&self, id: ElementId) -> Option<&Element> {
        self.changed.get(&id).map_or_else(|| self.original.get(id), Option::as_ref)
    }

    pub(super) fn with_element<R>(&self, id: ElementId, read: impl FnOnce(&Element) -> R) -> Option<R> {
        match self.changed.get(&id) {
            Some(element) => element.as_ref().map(read),
            None => self.original.with_element(id, read),
        }
    }

    /// Sets the element with ID `id`, or removes it if `element` is `None`. `existed` must say whether the
    /// element existed before this call.
    pub(super) fn put(&mut self, id: ElementId, element: Option<Element>, existed: bool) {
        if let Some(len_delta) = self.len_delta.get_mut(id.kind as usize) {
            *len_delta += isize::from(element.is_some()) - isize::from(existed);
        }
        self.has_puts |= element.is_some();
        for (end, outermost_position) in
            self.outermost_position.iter_mut().filter(|_| id.kind == ElementKind::List)
        {
            let position = id.halves().0;
            *outermost_position = Some(
                outermost_position
                    .map_or(position, |outermost_position| end.farther(outermost_position, position)),
            );
        }
        if let Some(merged) = self.merged.get_mut() {
            merged.overwrite(id, UNCOMMITTED, element.as_ref());
        }
        if let Some(changes) = self.score_changes.get_mut().filter(|_| id.kind == ElementKind::SortedSet) {
            if let Some(Some(previous)) = self.changed.get(&id) {
                changes.added.remove(previous.clone());
            }
            changes.record(self.original.get(id), element.as_ref());
        }
        self.changed.insert(id, element);
    }

    /// Subtracts an element that is removed by other means from the length.
    pub(super) fn count_removal(&mut self, kind: ElementKind) {
        self.len_delta.get_mut(kind as usize).into_iter().for_each(|len_delta| *len_delta -= 1);
    }

    /// Like [`Elements::score_rank`], with the changes applied.
    pub(super) fn score_rank(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        let ScoreChanges { added, removed } = self.score_changes.get_or_init(|| {
            let mut changes = ScoreChanges::default();
            for (id, element) in self.changed().filter(|(id, _)| id.kind == ElementKind::SortedSet) {
                changes.record(self.original.get(id), element);
            }
            changes
        });
        self.original.score_rank(&is_before) + added.rank(&is_before) - removed.rank(&is_before)
    }

    /// Number of elements of `kind`.
    pub(super) fn len(&self, kind: ElementKind) -> usize {
        let len_delta = self.len_delta.get(kind as usize).copied().unwrap_or_default();
        self.original.len(kind).saturating_add_signed(len_delta)
    }

    /// The collection's kind, or `None` if it is empty.
    pub(super) fn kind(&self) -> Option<ElementKind> {
        // `original` may be a partial copy of a large collection. If that copy omits elements, the collection
        // is not empty, even if its length here is 0.
        let has_any = |kind: &ElementKind| self.len(*kind) > 0 || self.original.omits_kind(*kind);
        ElementKind::TYPES.into_iter().find(has_any)
    }

    /// Whether all changes are removals and the `merged` copy has not been built.
    fn has_only_unmerged_removals(&self) -> bool {
        !self.has_puts && self.merged.get().is_none()
    }

    /// The element at one end of a list, or the lowest or highest member of a sorted set.
    pub(super) fn outermost(&mut self, kind: ElementKind, end: End) -> Option<&Element> {
        if !self.has_only_unmerged_removals() {
            return nth(self.with_changes(), kind, end, 0);
        }
        let removed_from_end = self.removed_from_end.entry((kind, end)).or_default();
        while let Some(element) = nth(&self.original, kind, end, *removed_from_end)
            && self.changed.contains_key(&element.id)
        {
            *removed_from_end += 1;
        }
        nth(&self.original, kind, end, *removed_from_end)
    }

    /// Finds a trim watermark that can record the removal of the list element `removed_id`. Returns the
    /// watermark's element ID, and the position up to which the watermark trims. Returns `None` if the
    /// removal needs a tombstone instead. See [`Elements::list_watermark_after_pop`].
    pub(super) fn trim_watermark_for(&self, removed_id: ElementId) -> Option<(ElementId, u64)> {
        let is_right = removed_id.halves().0 >= LIST_MIDDLE;
        let side = self.list_sides.get(usize::from(is_right))?;
        self.original.list_watermark_after_pop(
            removed_id,
            *side.get_or_init(|| self.original.list_side(is_right, &self.changed)),
        )
    }

    /// The outermost position that has been used at `end` of a list. The first call computes it with
    /// [`Elements::outermost_position`], and later calls return the cached value.
    pub(super) fn outermost_position(&mut self, end: End, actor: u64) -> Option<u64> {
        if let Some(outermost_position) = self.outermost_position.get(&end) {
            return *outermost_position;
        }
        let outermost_position = self.with_changes().outermost_position(end == End::Right, actor);
        self.outermost_position.insert(end, outermost_position);
        outermost_position
    }

    /// The element of `kind` at `index` in `original`. Returns `None` if that element has been removed. If
    /// any elements have been added or replaced, or if the `merged` copy already exists, the result is always
    /// `None`, and the caller should use [`Overlay::with_changes`] instead.
    pub(super) fn unchanged_original_element(&self, kind: ElementKind, index: usize) -> Option<&Element> {
        let element = self.original.nth(kind, index).filter(|_| self.has_only_unmerged_removals())?;
        (!self.changed.contains_key(&element.id)).then_some(element)
    }

    /// Number of elements of `kind` in `original`.
    pub(super) fn original_len(&self, kind: ElementKind) -> usize {
        self.original.len(kind)
    }
}

/// The element at `index`, counted from `end`.
fn nth(elements: &Elements, kind: ElementKind, end: End, index: usize) -> Option<&Element> {
    let index = match end {
        End::Left => index,
        End::Right => elements.len(kind).checked_sub(index + 1)?,
    };
    if kind == ElementKind::SortedSet { elements.nth_by_score(index) } else { elements.nth(kind, index) }
}
