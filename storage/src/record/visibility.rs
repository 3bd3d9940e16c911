//! Removes the invisible rows from a record: the rows that `FLUSHDB` has deleted, as determined by a flush
//! version, and the rows that tombstone GC hides, as determined by a GC watermark.

use super::{EXPIRY_FLAG, Record, RecordBuilder, Register, SIBLINGS_FLAG, TOMBSTONE_FLAG};
use crate::elements::{ElementId, ElementKind, Elements};
use crate::version::{Hlc, UnixMillis, Version};

impl Record {
    /// Applies `flush_version`, the version of the latest `FLUSHDB`: drops every row at or below it. Unless
    /// the register is newer than `flush_version`, the result has a tombstone with that version as its
    /// register. A `flush_version` of [`Version::ZERO`] means that the database was never flushed.
    pub fn apply_flush_version(&self, flush_version: Version) -> Record {
        let mut cell_versions =
            self.counters().map(|c| c.version).chain(self.all_sibling_cells().map(|c| c.version));
        if flush_version == Version::ZERO
            || self.purge_marker_base().is_some_and(|base| base > flush_version)
            || self.base() > flush_version && cell_versions.all(|version| version > flush_version)
        {
            return self.clone();
        }
        let mut builder = RecordBuilder::from(self);
        builder.counters.retain(|cell| cell.version > flush_version);
        builder.siblings.retain(|cell| cell.version > flush_version);
        if self.base() <= flush_version {
            builder.register =
                Some(Register { version: flush_version, expiry: None, value: None, encoding: None });
        }
        builder.build()
    }

    /// Drops the elements at or below `flush_version`, so that later readers of the record need not filter
    /// them out.
    pub(crate) fn without_flushed_elements(self, flush_version: Version) -> Record {
        match self.elements().map(|elements| elements.newer_than(flush_version)) {
            Some(elements) => self.with_elements(elements),
            None => self,
        }
    }

    /// A quick check of whether the record could be [dead](Record::is_dead_at) at some GC watermark. A string
    /// without an expiry or siblings is never dead, and neither is an absent key.
    pub fn may_be_dead(&self) -> bool {
        self.head().first().is_some_and(|flags| flags & (TOMBSTONE_FLAG | EXPIRY_FLAG | SIBLINGS_FLAG) != 0)
            || self.elements().is_some_and(|elements| !has_live_element(elements))
    }

    /// Whether the key is *dead* at `gc_watermark`, that is, was deleted or had expired by that time. For a
    /// string, this means that the timestamp of its register row is at or below the watermark, and that the
    /// row is either a tombstone on which no counter cell is based, or a value that had expired by then. The
    /// result depends only on the rows and the watermark, not on a clock, so replicas with the same rows
    /// agree.
    pub fn is_dead_at(&self, gc_watermark: Hlc) -> bool {
        if !self.may_be_dead() {
            return false;
        }
        // Expired elements are not dead until the expiry sweeper has written a tombstone for their key.
        let is_in_use = |elements| has_live_element(elements) || elements.newest_version().hlc > gc_watermark;
        if self.elements().is_some_and(is_in_use) {
            return false;
        }
        if self.has_siblings() {
            return self.siblings_are_dead_at(gc_watermark);
        }
        if self.head().is_empty() {
            return true;
        }
        let Some(register) =
            self.register().filter(|r| r.version.hlc <= gc_watermark && !self.is_purge_marker())
        else {
            return false;
        };
        let is_deleted = match self.string_expiry() {
            Some(expiry) => expiry.0 <= gc_watermark.millis(),
            None => !self.has_plain_value(),
        };
        // A counter cell whose base is newer than the register keeps the key alive. Such a base is the flush
        // version of a `FLUSHDB` that came after the register row.
        is_deleted && self.counters().all(|cell| cell.base <= register.version)
    }

    /// Whether the key was dead at `gc_watermark`, and has since been *recreated* by writes that did not see its
    /// old rows. The old register and cells must then stay hidden: they would supersede a new counter or sibling
    /// cell, and their expiry would apply to new elements.
    pub(crate) fn is_recreated_after(&self, gc_watermark: Hlc) -> bool {
        if self.is_register_only() || !self.may_be_dead() || self.base().hlc > gc_watermark {
            return false;
        }
        let counters = self.counters().map(|cell| (cell.version, cell.base));
        let cells = counters.chain(self.all_sibling_cells().map(|cell| (cell.version, cell.base)));
        let new_base = cells.filter(|(version, _)| version.hlc > gc_watermark).map(|(_, base)| base).max();
        let is_ttl_extended = self.register().is_some_and(|register| register.expiry.is_some())
            && self.has_string_in_register()
            && self.elements().and_then(Elements::expiry_override).is_some();
        if is_ttl_extended || new_base.is_some_and(|base| base >= self.sibling_base()) {
            return false;
        }
        let has_new_cell = new_base.is_some() && !self.elements().is_some_and(has_live_element);
        (has_new_cell || self.has_new_elements_on_expired_register(gc_watermark))
            && self.was_head_dead_at(gc_watermark)
    }

    /// Whether the register had expired by `gc_watermark`, and a write that did not see it has added elements. A
    /// write that sees an expired register marks it as [rewritten](ElementId::REWRITTEN), and overrides its expiry. A new
    /// string has only the marker. The marker of a first edit has the timestamp of the register that the edit has copied.
    fn has_new_elements_on_expired_register(&self, gc_watermark: Hlc) -> bool {
        // A projection knows the kinds of the elements that it omits, but not their versions.
        let is_new_value = |elements: &Elements| {
            elements.kind().is_some()
                || elements.has_any(ElementKind::Chunk)
                || elements.newest_version().hlc > gc_watermark
        };
        let has_seen_register = |elements: &Elements| {
            let is_first_edit = |marker: Version| marker.hlc == self.base().hlc;
            elements
                .rewrite_version()
                .is_some_and(|marker| is_first_edit(marker) || elements.expiry_override().is_some())
        };
        self.register().and_then(|register| register.expiry).is_some_and(|at| at.0 <= gc_watermark.millis())
            && self.elements().is_some_and(|elements| !has_seen_register(elements) && is_new_value(elements))
    }

    /// A builder with the register, and with the counter and sibling cells whose version satisfies `is_kept`.
    fn head_with_cells(&self, is_kept: impl Fn(Version) -> bool) -> RecordBuilder<'_> {
        RecordBuilder {
            register: self.register(),
            counters: self.counters().filter(|cell| is_kept(cell.version)).collect(),
            siblings: self.all_sibling_cells().filter(|cell| is_kept(cell.version)).map(Into::into).collect(),
            elements: Elements::default(),
        }
    }

    /// Whether a write to this dead key must supersede its rows, instead of treating the key as absent. The rows
    /// hold a value or an expiry that [`Record::is_recreated_after`] could not tell from a live one afterward.
    pub(crate) fn must_be_superseded(&self) -> bool {
        let affects_new_elements =
            |elements: &Elements| elements.expiry().is_some() || elements.has_any(ElementKind::Increments);
        self.has_string() || self.has_siblings() || self.elements().is_some_and(affects_new_elements)
    }

    /// Whether a write after `gc_watermark` may have made rows visible again that were hidden as dead. Such rows
    /// do not affect the value, but other replicas may have purged them.
    pub(crate) fn may_have_unhidden_rows(&self, gc_watermark: Hlc) -> bool {
        let has_old_expiry_tombstone = |elements: &Elements| {
            elements.expiry().is_none()
                && elements.version_of(ElementId::EXPIRY).is_some_and(|version| version.hlc <= gc_watermark)
        };
        !self.is_register_only()
            && self.base().hlc <= gc_watermark
            && self.newest_version().hlc > gc_watermark
            && (self.sibling_base() > self.base()
                || self.elements().is_some_and(has_old_expiry_tombstone)
                || self.was_head_dead_at(gc_watermark))
    }

    /// Whether the key is dead if its elements, and its cells after `gc_watermark`, are disregarded.
    fn was_head_dead_at(&self, gc_watermark: Hlc) -> bool {
        self.head_with_cells(|version| version.hlc <= gc_watermark).build().is_dead_at(gc_watermark)
    }

    /// Whether [`Record::apply_gc_watermark`] drops any rows.
    pub(crate) fn has_hidden_rows(&self, gc_watermark: Hlc) -> bool {
        self.is_dead_at(gc_watermark) || self.is_recreated_after(gc_watermark)
    }

    /// Applies `gc_watermark`: if the key is dead, drops the register and every older row. If the key was dead and
    /// has been written again as a new key, drops its old register, counter cells and sibling cells.
    ///
    /// If no newer row remains, the result is a *purge marker*: a record that has only a placeholder register
    /// of version zero. [`Record::rows`] returns nothing for such a record, and its digest is that of
    /// [`Record::ABSENT`]. The marker counts as expired (its expiry is the watermark), so a later increment
    /// writes a new register row, and a later `VC.SET` uses a new base. Those writes then supersede the old
    /// rows on replicas that do not hide the key yet.
    pub fn apply_gc_watermark(&self, gc_watermark: Hlc) -> Record {
        if !self.has_hidden_rows(gc_watermark) {
            return self.clone();
        }
        let mut builder = self.head_with_cells(|version| version.hlc > gc_watermark);
        if !self.is_dead_at(gc_watermark) {
            builder.register = None;
            return builder.build().with_collection(self.collection().cloned());
        }
        let expiry = Some(UnixMillis(gc_watermark.millis()));
        builder.register = Some(Register { version: Version::ZERO, expiry, value: None, encoding: None });
        builder.build()
    }

    /// Whether this record is the purge marker that [`Record::apply_gc_watermark`] returns for a dead key.
    pub fn is_purge_marker(&self) -> bool {
        self.register().is_some_and(|register| register.version == Version::ZERO)
    }
}

fn has_live_element(elements: &Elements) -> bool {
    elements.kind().is_some() || elements.has_string()
}
