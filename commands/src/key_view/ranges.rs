//! Access to ranges of elements that may be larger than memory.

use std::ops::Range;

use gyre_storage::{Element, ElementId, ElementKind, ElementScan, Sorter, SpillSpace, with_scan_limit};

use super::KeyView;
use crate::error::{CommandError, CommandResult};
use crate::range_reply::{RangeFormat, RangeReply};

/// The [scan limit](with_scan_limit) of a search on a key's primary, which allows for about ten milliseconds.
const SEARCHED_LEAVES_MAX: usize = 4_096;

impl KeyView {
    /// Lifts the limits that protect an event loop, and lets the command keep intermediate results in `space`.
    #[must_use]
    pub(crate) fn offloaded(self, space: &SpillSpace) -> KeyView {
        KeyView { spill_space: Some(space.clone()), ..self }
    }

    pub(crate) fn spill_space(&self) -> SpillSpace {
        self.spill_space.clone().unwrap_or_default()
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.elements.changed().next().is_some() || self.new_expiry.is_some()
    }

    /// Runs `search`, which scans elements. Fails with [`CommandError::NeedsOffload`] if that takes too long.
    pub(crate) fn search<R>(&self, search: impl FnOnce() -> R) -> Result<R, CommandError> {
        let leaves_max = if self.spill_space.is_some() { usize::MAX } else { SEARCHED_LEAVES_MAX };
        with_scan_limit(leaves_max, search).ok_or(CommandError::NeedsOffload)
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
        let (count_max, mut rest) =
            (self.elements.original().inline_removals_max(), elements.map(|element| element.id));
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
        assert!(self.bulk_removal.is_none(), "a command makes at most one bulk removal");
        Ok(self.bulk_removal.insert(Box::new(removed)).len())
    }

    /// The reply of a read-only command that lists `elements`.
    pub(crate) fn reply_with(&mut self, elements: ElementScan, format: RangeFormat) -> CommandResult {
        let reply = RangeReply::new(elements, format);
        if self.defers_long_reply && self.is_paged() && reply.is_long() {
            self.long_reply = Some(Box::new(reply));
            return Err(CommandError::LongReply);
        }
        Ok(reply.into_reply())
    }
}
