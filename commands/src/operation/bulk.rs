//! Writes that change too many elements for one row. Only a transaction can make them.

use gyre_storage::{
    BulkChange, Element, ElementId, ElementKind, ElementScan, LIST_MIDDLE, Patch, UnixMillis,
};

use super::{NewRow, RmwReply, row_from_patch};
use crate::error::CommandError;

/// A *bulk write* of one key.
#[derive(Debug)]
pub struct BulkWrite {
    pub change: BulkChange,
    /// The rows to write first, with ascending versions. The elements get the version of the last one.
    pub leading_rows: Vec<NewRow>,
    elements: ElementScan,
}

impl BulkWrite {
    /// Overwrites a key with `elements`, which must be in ID order unless they form a list.
    pub(crate) fn replace(elements: ElementScan, expiry: Option<UnixMillis>) -> BulkWrite {
        let mut patch = Patch::default();
        patch.set_expiry(expiry);
        BulkWrite {
            change: BulkChange::Replace,
            leading_rows: vec![NewRow::tombstone(), row_from_patch(patch)],
            elements,
        }
    }

    /// Updates or removes `elements`, which must be in ID order.
    pub(crate) fn modify(change: BulkChange, elements: ElementScan) -> BulkWrite {
        let mut patch = Patch::default();
        patch.delete(ElementId::UNUSED);
        BulkWrite { change, leading_rows: vec![row_from_patch(patch)], elements }
    }

    /// The elements to write or remove, in ID order. New list elements count as pushed by `actor`.
    pub fn into_elements(self, actor: u64) -> impl Iterator<Item = Element> {
        self.elements.zip(LIST_MIDDLE..).map(move |(mut element, position)| {
            if (self.change, element.id.kind) == (BulkChange::Replace, ElementKind::List) {
                element.id.raw = u128::from(position) << 64 | u128::from(actor);
            }
            element.without_counter()
        })
    }
}

impl RmwReply {
    /// Whether the last commands of an [`Rmw::Collection`](super::Rmw::Collection) have not run, because the first of
    /// them [is too large](CommandError::NeedsOffload). Neither has an RMW that was chained to them.
    pub fn needs_offload(&self) -> bool {
        matches!(self, RmwReply::Replies(results) if matches!(results.last(), Some(Err(CommandError::NeedsOffload))))
    }
}
