//! Removes the invisible rows from a record: the rows that `FLUSHDB` has deleted, as determined by a flush
//! version, and the rows that tombstone GC hides, as determined by a GC watermark.

use super::{EXPIRY_FLAG, Record, RecordBuilder, Register, SIBLINGS_FLAG, TOMBSTONE_FLAG};
use crate::elements::Elements;
use crate::version::{Hlc, UnixMillis, Version};

impl Record {
    /// Applies `flush_version`, the version of the latest `FLUSHDB`: drops every row at or below it. Unless
    /// the register is newer than `flush_version`, the result has a tombstone with that version as its
    /// register. A `flush_version` of [`Version::ZERO`] means that the database was never flushed.
    pub fn apply_flush_version(&self, flush_version: Version) -> Record {
        let mut cell_versions =
            self.counters().map(|c| c.version).chain(self.all_sibling_cells().map(|c| c.version));
        if flush_version == Version::ZERO
            || self.is_purge_marker()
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
        let has_no_live_element = |elements: &Elements| elements.kind().is_none();
        self.head().first().is_some_and(|flags| flags & (TOMBSTONE_FLAG | EXPIRY_FLAG | SIBLINGS_FLAG) != 0)
            || self.elements().is_some_and(has_no_live_element)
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
        if self
            .elements()
            .is_some_and(|elements| elements.kind().is_some() || elements.newest_version().hlc > gc_watermark)
        {
            return false;
        }
        if self.has_siblings() {
            return self.siblings_are_dead_at(gc_watermark);
        }
        let has_expired = self.string_expiry().is_some_and(|at| at.0 <= gc_watermark.millis());
        if self.head().is_empty() {
            return has_expired || !self.has_string();
        }
        let Some(register) =
            self.register().filter(|r| r.version.hlc <= gc_watermark && !self.is_purge_marker())
        else {
            return false;
        };
        let is_deleted = match self.string_expiry() {
            Some(_) => has_expired,
            None => !self.has_plain_value(),
        };
        // A counter cell whose base is newer than the register keeps the key alive. Such a base is the flush
        // version of a `FLUSHDB` that came after the register row.
        is_deleted && self.counters().all(|cell| cell.base <= register.version)
    }

    /// Applies `gc_watermark`: if the key is dead, drops the register and every older row.
    ///
    /// If no newer row remains, the result is a *purge marker*: a record that has only a placeholder register
    /// of version zero. [`Record::rows`] returns nothing for such a record, and its digest is that of
    /// [`Record::ABSENT`]. The marker counts as expired (its expiry is the watermark), so a later increment
    /// writes a new register row, and a later `VC.SET` uses a new base. Those writes then supersede the old
    /// rows on replicas that do not hide the key yet.
    pub fn apply_gc_watermark(&self, gc_watermark: Hlc) -> Record {
        if !self.is_dead_at(gc_watermark) {
            return self.clone();
        }
        let mut builder = RecordBuilder::from(self);
        builder.counters.retain(|cell| cell.version.hlc > gc_watermark);
        builder.siblings.retain(|cell| cell.version.hlc > gc_watermark);
        builder.elements = Elements::default();
        let expiry = Some(UnixMillis(gc_watermark.millis()));
        builder.register = Some(Register { version: Version::ZERO, expiry, value: None, encoding: None });
        builder.build()
    }

    /// Whether this record is the purge marker that [`Record::apply_gc_watermark`] returns for a dead key.
    pub fn is_purge_marker(&self) -> bool {
        self.register().is_some_and(|register| register.version == Version::ZERO)
    }
}
