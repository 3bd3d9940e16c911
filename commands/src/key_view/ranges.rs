//! Access to ranges of elements that may be larger than memory.

use std::ops::Range;

use gyre_storage::{
    BulkChange, Element, ElementId, ElementKind, ElementScan, Sorter, SpillSpace, with_scan_limit,
};

use super::{End, KeyView};
use crate::error::{CommandError, CommandResult};
use crate::range_reply::{QueryReply, RangeFormat, RangeReply};

/// The [scan limit](with_scan_limit) of a search on a key's primary, which allows for about ten milliseconds.
const SEARCHED_LEAVES_MAX: usize = 4_096;
/// The same limit for a scan that keeps its elements, because an event loop cannot spill them to disk.
const BUFFERED_LEAVES_MAX: usize = 64;
/// The limit on the elements of a paged collection that an event loop looks up for one reply.
const INLINE_LOOKUPS_MAX: usize = 1_024;

impl KeyView {
    /// Lifts the limits that protect an event loop, and lets the command keep intermediate results in `space`.
    #[must_use]
    pub(crate) fn offloaded(self, space: &SpillSpace) -> KeyView {
        KeyView { spill_space: Some(space.clone()), ..self }
    }

    pub(crate) fn spill_space(&self) -> SpillSpace {
        self.spill_space.clone().unwrap_or_default()
    }

    /// Fails with [`CommandError::NeedsOffload`] if the command runs on an event loop.
    pub(crate) fn require_offload(&self) -> Result<(), CommandError> {
        self.spill_space.as_ref().map(drop).ok_or(CommandError::NeedsOffload)
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.elements.changed().next().is_some() || self.new_expiry.is_some()
    }

    /// Runs `search`, which scans elements. Fails with [`CommandError::NeedsOffload`] if that takes too long.
    pub(crate) fn search<R>(&self, search: impl FnOnce() -> R) -> Result<R, CommandError> {
        if self.spill_space.is_some() {
            return Ok(search());
        }
        with_scan_limit(SEARCHED_LEAVES_MAX, search).ok_or(CommandError::NeedsOffload)
    }

    /// The elements of `kind` at `indexes`, in the order of [`KeyView::iter`]. Later changes do not affect the scan.
    pub fn scan(&self, kind: ElementKind, indexes: Range<usize>) -> ElementScan {
        self.elements().scan(kind, indexes)
    }

    /// All elements of `kind`.
    pub(crate) fn scan_all(&self, kind: ElementKind) -> ElementScan {
        self.scan(kind, 0..usize::MAX)
    }

    /// Applies `read` to the element with `id`. Unlike [`KeyView::get_by_id`], keeps nothing in memory.
    pub(crate) fn with_element<R>(&self, id: ElementId, read: impl FnOnce(&Element) -> R) -> Option<R> {
        self.elements.with_element(id, read)
    }

    /// Runs `read`, and then releases the pages that it has visited. A loop over many elements needs this, because
    /// accessors such as [`KeyView::iter`] keep their pages in memory for as long as the view exists.
    pub(crate) fn with_temporary_pages<R>(&self, read: impl FnOnce(&KeyView) -> R) -> R {
        if self.is_paged() { read(&self.clone()) } else { read(self) }
    }

    /// Whether the elements are read from disk on demand.
    pub(crate) fn is_paged(&self) -> bool {
        self.elements.original().is_paged()
    }

    /// Removes `elements`, which must be distinct and exist. Returns their number. The command must not access
    /// their IDs afterward. Fails with [`CommandError::NeedsOffload`] if they are many.
    pub(crate) fn remove_scanned(
        &mut self,
        elements: impl Iterator<Item = Element>,
    ) -> Result<usize, CommandError> {
        self.remove_scanned_ids(elements.map(|element| element.id))
    }

    /// Like [`KeyView::remove_scanned`], for the IDs of the elements.
    pub(crate) fn remove_scanned_ids(
        &mut self,
        mut rest: impl Iterator<Item = ElementId>,
    ) -> Result<usize, CommandError> {
        let count_max = self.elements.original().inline_removals_max();
        let ids = self.search(|| Vec::from_iter(rest.by_ref().take(count_max + 1)))?;
        if ids.len() <= count_max {
            // The snapshot of the scan would make the removals copy the nodes that they modify.
            drop(rest);
            ids.iter().for_each(|id| self.elements.put(*id, None, true));
            return Ok(ids.len());
        }
        let space = self.spill_space.as_ref().ok_or(CommandError::NeedsOffload)?;
        let ids = ids.into_iter().chain(rest).inspect(|id| self.elements.count_removal(id.kind));
        let removed = ids.map(|id| Element::new(id, super::UNCOMMITTED, b"", b""));
        let removed = ElementScan::spool(space, Sorter::by_id(space).sort(removed));
        let count = removed.len();
        self.set_bulk_change(BulkChange::Remove, removed);
        Ok(count)
    }

    /// Overwrites existing elements with `elements`, which must be distinct, in a bulk write. The view must be offloaded,
    /// and the command must not access their IDs afterward.
    pub(crate) fn update_in_bulk(&mut self, elements: impl Iterator<Item = Element>) {
        let space = self.spill_space();
        self.set_bulk_change(
            BulkChange::Update,
            ElementScan::spool(&space, Sorter::by_id(&space).sort(elements)),
        );
    }

    pub(super) fn set_bulk_change(&mut self, change: BulkChange, elements: ElementScan) {
        assert!(
            self.bulk_change.replace(Box::new((change, elements))).is_none(),
            "a command makes at most one bulk write"
        );
    }

    /// Whether removing `count` elements takes a bulk write, whose reply may not fit in memory either.
    pub(crate) fn is_bulk_pop(&self, kind: ElementKind, count: usize) -> Result<bool, CommandError> {
        let is_bulk =
            self.is_paged() && count.min(self.len(kind)) > self.elements.original().inline_removals_max();
        if is_bulk && self.spill_space.is_none() { Err(CommandError::NeedsOffload) } else { Ok(is_bulk) }
    }

    /// Like [`KeyView::pop`] for any `count`, but returns the reply that lists the elements.
    pub(crate) fn pop_reply(
        &mut self,
        kind: ElementKind,
        end: End,
        count: usize,
        format: RangeFormat,
    ) -> CommandResult {
        if !self.is_bulk_pop(kind, count)? {
            return Ok(format.reply(self.pop(kind, end, count).into_iter()));
        }
        let len = self.len(kind);
        let ranks = if end == End::Left { 0..count.min(len) } else { len.saturating_sub(count)..len };
        let popped = if kind == ElementKind::SortedSet {
            self.elements().scan_by_score(ranks)
        } else {
            self.scan(kind, ranks)
        };
        self.remove_scanned(popped.clone())?;
        self.reply_with(popped.reversed_if(end == End::Right), format)
    }

    /// The reply that lists `elements`.
    pub(crate) fn reply_with(&mut self, elements: ElementScan, format: RangeFormat) -> CommandResult {
        self.compute_reply(|key| {
            Ok(QueryReply::of(RangeReply::new(elements, format), key.defers_long_reply && key.is_paged()))
        })
    }

    /// Returns the reply that `build` creates from `lookup_count` lookups. An event loop declines too many of them.
    pub(crate) fn reply_from_lookups(
        &mut self,
        lookup_count: usize,
        build: impl FnOnce(&KeyView) -> RangeReply,
    ) -> CommandResult {
        let may_defer = self.defers_long_reply && self.is_paged();
        if may_defer && self.spill_space.is_none() && lookup_count > INLINE_LOOKUPS_MAX {
            return Err(CommandError::LongReply);
        }
        self.compute_reply(|key| Ok(QueryReply::of(build(key), may_defer)))
    }

    /// Runs `compute`, which may scan many elements, and spool them to [`KeyView::spill_space`].
    pub(crate) fn compute_reply(
        &mut self,
        compute: impl FnOnce(&mut KeyView) -> Result<QueryReply, CommandError>,
    ) -> CommandResult {
        let is_on_event_loop = self.spill_space.is_none();
        let reply = if self.defers_long_reply && self.is_paged() && is_on_event_loop {
            with_scan_limit(BUFFERED_LEAVES_MAX, || compute(self)).ok_or(CommandError::LongReply)?
        } else {
            compute(self)
        };
        match reply? {
            QueryReply::Long(reply) if self.defers_long_reply => {
                self.long_reply = Some(reply);
                Err(CommandError::LongReply)
            }
            reply => Ok(reply.into_reply()),
        }
    }
}
