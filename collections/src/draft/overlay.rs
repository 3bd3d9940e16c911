//! A key's elements with an overlay of uncommitted changes.
//!
//! The base elements are shared and copy-on-write, so modifying them is expensive. Lookups by name, counts
//! and pops avoid that cost. The overlay is merged lazily, on the first ordered access after a change.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use gyre_storage::{Element, Elements, Kind, LIST_MIDDLE, Place, Side};

use super::{End, OWN};

#[derive(Clone, Debug)]
pub(super) struct Overlay {
    base: Elements,
    /// The new state of each changed element ID; `None` if removed.
    changed: BTreeMap<Place, Option<Element>>,
    /// The change in element count relative to `base`, by kind.
    grown: [isize; Kind::COUNT],
    /// Whether any element was added or replaced.
    has_new: bool,
    /// A lower bound on the number of `base` elements removed from each end.
    gone: BTreeMap<(Kind, End), usize>,
    /// The outermost element ID (its upper half) at each end of a list, cached for pushes.
    reach: BTreeMap<End, Option<u64>>,
    merged: OnceCell<Elements>,
    /// The state of each side of a list, cached for computing trim watermarks. No changes may follow once it
    /// is set.
    sides: [OnceCell<Side>; 2],
}

impl Overlay {
    pub(super) fn new(base: Elements) -> Overlay {
        Overlay {
            base,
            changed: BTreeMap::new(),
            grown: [0; Kind::COUNT],
            has_new: false,
            gone: BTreeMap::new(),
            reach: BTreeMap::new(),
            merged: OnceCell::new(),
            sides: [OnceCell::new(), OnceCell::new()],
        }
    }

    /// All elements, with the changes merged in.
    pub(super) fn all(&self) -> &Elements {
        if self.changed.is_empty() {
            return &self.base;
        }
        self.merged.get_or_init(|| {
            let mut merged = self.base.clone();
            self.changed.iter().for_each(|(place, element)| merged.force(*place, OWN, element.as_ref()));
            merged
        })
    }

    /// The new state of each changed element ID.
    pub(super) fn changed(&self) -> impl Iterator<Item = (Place, Option<&Element>)> {
        self.changed.iter().map(|(place, element)| (*place, element.as_ref()))
    }

    pub(super) fn get(&self, place: Place) -> Option<&Element> {
        self.changed.get(&place).map_or_else(|| self.base.get(place), Option::as_ref)
    }

    /// Sets or removes the element with ID `id`. `existed` is whether it existed before.
    pub(super) fn put(&mut self, place: Place, element: Option<Element>, was_there: bool) {
        if let Some(grown) = self.grown.get_mut(place.kind as usize) {
            *grown += isize::from(element.is_some()) - isize::from(was_there);
        }
        self.has_new |= element.is_some();
        for (end, reach) in self.reach.iter_mut().filter(|_| place.kind == Kind::List) {
            let high = place.halves().0;
            *reach = Some(reach.map_or(high, |reach| end.outer(reach, high)));
        }
        if let Some(merged) = self.merged.get_mut() {
            merged.force(place, OWN, element.as_ref());
        }
        self.changed.insert(place, element);
    }

    /// Number of elements of `kind`.
    pub(super) fn len(&self, kind: Kind) -> usize {
        let grown = self.grown.get(kind as usize).copied().unwrap_or_default();
        self.base.len(kind).saturating_add_signed(grown)
    }

    /// The collection's kind, or `None` if it is empty.
    pub(super) fn kind(&self) -> Option<Kind> {
        let has_any = |kind: &Kind| self.len(*kind) > 0 || self.base.has_others(*kind);
        Kind::TYPES.into_iter().find(has_any)
    }

    /// Whether all changes are removals and the overlay is not yet merged.
    fn has_only_lost(&self) -> bool {
        !self.has_new && self.merged.get().is_none()
    }

    /// The element at one end of a list, or the lowest or highest member of a sorted set.
    pub(super) fn outermost(&mut self, kind: Kind, end: End) -> Option<&Element> {
        if !self.has_only_lost() {
            return nth(self.all(), kind, end, 0);
        }
        let gone = self.gone.entry((kind, end)).or_default();
        while let Some(element) = nth(&self.base, kind, end, *gone)
            && self.changed.contains_key(&element.place)
        {
            *gone += 1;
        }
        nth(&self.base, kind, end, *gone)
    }

    /// The trim watermark that records the removal of `removed` from a list, if it needs no tombstone. See
    /// [`Elements::floor_above`].
    pub(super) fn floor_above(&self, taken: Place) -> Option<(Place, u64)> {
        let is_right = taken.halves().0 >= LIST_MIDDLE;
        let side = self.sides.get(usize::from(is_right))?;
        self.base.floor_above(taken, *side.get_or_init(|| self.base.side(is_right, &self.changed)))
    }

    /// A cached [`Elements::outermost`].
    pub(super) fn reach(&mut self, end: End, actor: u64) -> Option<u64> {
        if let Some(reach) = self.reach.get(&end) {
            return *reach;
        }
        let reach = self.all().outermost(end == End::Right, actor);
        self.reach.insert(end, reach);
        reach
    }

    /// The `base` element of `kind` at `index`, if it has not been removed and all changes are unmerged
    /// removals.
    pub(super) fn former(&self, kind: Kind, rank: usize) -> Option<&Element> {
        let element = self.base.nth(kind, rank).filter(|_| self.has_only_lost())?;
        (!self.changed.contains_key(&element.place)).then_some(element)
    }

    /// Number of elements of `kind` in `base`.
    pub(super) fn former_len(&self, kind: Kind) -> usize {
        self.base.len(kind)
    }
}

/// The element at `index`, counted from `end`.
fn nth(elements: &Elements, kind: Kind, end: End, rank: usize) -> Option<&Element> {
    let rank = match end {
        End::Left => rank,
        End::Right => elements.len(kind).checked_sub(rank + 1)?,
    };
    if kind == Kind::SortedSet { elements.nth_by_score(rank) } else { elements.nth(kind, rank) }
}
