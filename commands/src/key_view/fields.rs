//! Access to the fields of a hash, which have [attributes](FieldAttributes). An expired field is hidden from reads
//! until the key's primary deletes it.

use std::collections::BTreeSet;

use gyre_storage::{BulkChange, Element, ElementId, ElementKind, ElementScan, FieldAttributes, UnixMillis};

use super::{KeyView, UNCOMMITTED};
use crate::error::{CommandError, CommandResult};
use crate::order::{self, ORDERED_LEN_MAX};
use crate::range_reply::{QueryReply, RangeFormat, RangeReply};

const KIND: ElementKind = ElementKind::Hash;

impl KeyView {
    /// The field `name`, unless it has expired.
    pub(crate) fn field(&self, name: &[u8]) -> Option<&Element> {
        self.get(KIND, name).filter(|field| !field.is_expired(self.now()))
    }

    /// Applies `read` to the field `name`, unless it has expired. Unlike [`KeyView::field`], keeps nothing in memory.
    pub(crate) fn with_field<R>(&self, name: &[u8], read: impl FnOnce(&Element) -> R) -> Option<R> {
        self.with_element(ElementId::from_name(KIND, name), |field| {
            (!field.is_expired(self.now())).then(|| read(field))
        })?
    }

    /// Gives the existing fields with `ids` a new `expiry` in a bulk write. A time in the past deletes them. The view must
    /// be offloaded, and the command must not access the fields afterward.
    pub(crate) fn set_expiries_in_bulk(
        &mut self,
        ids: BTreeSet<ElementId>,
        expiry: Option<UnixMillis>,
    ) -> Result<(), CommandError> {
        if expiry.is_some_and(|at| at <= self.now()) {
            return self
                .remove_scanned(ids.into_iter().map(|id| Element::new(id, UNCOMMITTED, b"", b"")))
                .map(drop);
        }
        let rewrite = |old: &Element| {
            let attributes = old.attributes();
            let created_at =
                attributes.created_at.or(Some(old.version.hlc)).filter(|_| self.len(KIND) <= ORDERED_LEN_MAX);
            Element::with_attributes(
                old.id,
                UNCOMMITTED,
                old.name(),
                old.value(),
                FieldAttributes { created_at, expiry, ..attributes },
            )
        };
        let fields = ElementScan::spool(
            &self.spill_space(),
            ids.into_iter().filter_map(|id| self.with_element(id, rewrite)),
        );
        self.set_bulk_change(BulkChange::Update, fields);
        Ok(())
    }

    /// Sets a field, which keeps its place in the insertion order. `expiry` maps the old expiry to the new one; a time
    /// in the past deletes the field. Returns whether the field is new.
    pub(crate) fn set_field(
        &mut self,
        name: &[u8],
        value: &[u8],
        expiry: impl FnOnce(Option<UnixMillis>) -> Option<UnixMillis>,
    ) -> bool {
        let (id, len) = (ElementId::from_name(KIND, name), self.len(KIND));
        let stored = self.elements.get(id);
        let old = stored.filter(|field| !field.is_expired(self.now()));
        let (was_stored, is_new) = (stored.is_some(), old.is_none());
        let mut attributes = old.map(Element::attributes).unwrap_or_default();
        match old {
            _ if len > ORDERED_LEN_MAX => {
                attributes = FieldAttributes { expiry: attributes.expiry, ..FieldAttributes::default() }
            }
            Some(old) if old.version == UNCOMMITTED => {}
            Some(old) => attributes.created_at = attributes.created_at.or(Some(old.version.hlc)),
            None => {
                (attributes.position, self.added_field_count) =
                    (self.added_field_count, self.added_field_count.wrapping_add(1));
            }
        }
        attributes.expiry = expiry(attributes.expiry);
        if attributes.expiry.is_some_and(|at| at <= self.now()) {
            self.remove_by_id(id);
        } else {
            let mut new = Element::with_attributes(id, UNCOMMITTED, name, value, attributes);
            if let Some(old) = old.filter(|old| old.is_counter() && old.value() == value) {
                new = new.with_counter_of(old);
            }
            self.elements.put(id, Some(new), was_stored);
        }
        is_new
    }

    /// Removes the field `name`, unless it has expired. Returns whether it has done so.
    pub(crate) fn remove_field(&mut self, name: &[u8]) -> bool {
        self.with_field(name, |field| field.id).is_some_and(|id| self.remove_by_id(id))
    }

    /// Sets the element `id` to the encoded `content`, unless that is malformed.
    pub(crate) fn put_content(&mut self, id: ElementId, content: &[u8]) {
        if let Some(element) = Element::from_row(id, UNCOMMITTED, content).map(Element::without_counter) {
            self.added_field_count = self.added_field_count.max(element.attributes().position + 1);
            self.elements.put(id, Some(element), self.elements.get(id).is_some());
        }
    }

    /// Whether a scan may encounter expired fields.
    pub(crate) fn has_expiring_fields(&self) -> bool {
        self.elements.original().has_expiring_fields()
    }

    /// The reply that lists [`KeyView::scan_visible`]. For a small collection in memory, it copies no element.
    pub(crate) fn list_visible(&mut self, kind: ElementKind, format: RangeFormat) -> CommandResult {
        if !self.is_paged()
            && let Some(mut sorted) = order::sorted_if_small(self.elements(), kind)
        {
            if self.has_expiring_fields() {
                sorted.retain(|field| !field.is_expired(self.now()));
            }
            return Ok(format.reply(sorted.into_iter()));
        }
        self.compute_reply(|key| {
            let reply = RangeReply::new(key.scan_visible(kind), format);
            Ok(QueryReply::of(reply, key.defers_long_reply && key.is_paged()))
        })
    }

    /// The elements of a hash or a set as clients see them: without expired fields, and in Redis's [order].
    pub(crate) fn scan_visible(&self, kind: ElementKind) -> ElementScan {
        let all = order::scan(self.elements(), kind);
        if self.has_expiring_fields() {
            ElementScan::spool(&self.spill_space(), all.filter(|field| !field.is_expired(self.now())))
        } else {
            all
        }
    }
}
