//! Access to ranges of elements that may be larger than memory.

use std::ops::Range;

use gyre_storage::{Element, ElementId, ElementKind, ElementScan};

use super::KeyView;
use crate::error::{CommandError, CommandResult};
use crate::range_reply::{RangeFormat, RangeReply};

impl KeyView {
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

    /// Removes `elements`, which must be distinct and exist. Returns their number.
    pub(crate) fn remove_scanned(&mut self, elements: impl Iterator<Item = Element>) -> usize {
        // Finish the scan first. Its snapshot would make the removals copy the nodes that they modify.
        let ids = Vec::from_iter(elements.map(|element| element.id));
        ids.iter().for_each(|id| self.elements.put(*id, None, true));
        ids.len()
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
