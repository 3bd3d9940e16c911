//! Deletes the pages that no checkpoint and no reader refers to any more.
//!
//! A checkpoint shares whole subtrees with its predecessor. The predecessor's other pages are garbage. They are
//! found by comparing the two, so the trees need no reference counts.

use std::collections::HashSet;
use std::sync::Weak;

use super::layout::{checkpoint_key, corrupt, directory_key, garbage_key, page_key};
use super::pages::PageStore;
use crate::batch::Batch;
use crate::elements::PageId;
use crate::engine::{Engine, WriteBatch, delete_range, write_if_full};
use crate::error::StorageError;
use crate::family::Family;
use crate::wire::{Malformed, Reader};

/// Pages that can be deleted once their readers have finished. The garbage of one collection must be deleted in
/// the order in which it arose, because an older checkpoint may refer to the same pages.
pub(super) struct Garbage {
    pub(super) collection_id: u64,
    /// A value that exists for as long as the pages may be read, such as their [lease](super::pages::Lease).
    pub(super) readers: Weak<dyn Send + Sync>,
    /// `None` if the whole collection has been dropped.
    pub(super) change: Option<CheckpointChange>,
}

/// The replacement of one checkpoint by the next.
#[derive(Clone, Debug)]
pub(super) struct CheckpointChange {
    /// The pages with this number or a higher one were written for the new checkpoint.
    pub(super) first_page_number: u64,
    pub(super) old_top_pages: Vec<PageId>,
    pub(super) new_top_pages: Vec<PageId>,
}

impl CheckpointChange {
    pub(super) fn put(&self, collection_id: u64, batch: &mut Batch) {
        let mut value = Vec::new();
        for pages in [&self.old_top_pages, &self.new_top_pages] {
            PageId::put_list(pages.iter().copied(), &mut value);
        }
        batch.put(Family::Pages, &garbage_key(collection_id, self.first_page_number), &value);
    }

    pub(super) fn decode(first_page_number: u64, value: &[u8]) -> Result<CheckpointChange, Malformed> {
        let reader = &mut Reader::new(value);
        let old_top_pages = PageId::read_list(reader, first_page_number)?;
        Ok(CheckpointChange {
            first_page_number,
            old_top_pages,
            new_top_pages: PageId::read_list(reader, u64::MAX)?,
        })
    }
}

/// Deletes the garbage of one collection.
pub(super) struct Collector<'a> {
    pub(super) engine: &'a dyn Engine,
    pub(super) store: &'a PageStore,
    pub(super) write: WriteBatch<'a>,
    pub(super) collection_id: u64,
    pub(super) batch: Batch,
    pub(super) deleted_count: usize,
}

impl Collector<'_> {
    /// Deletes the pages that `change` has left unused, or everything if it is `None`. Can be repeated after a crash.
    pub(super) fn collect(&mut self, change: Option<&CheckpointChange>) -> Result<(), StorageError> {
        let id = self.collection_id;
        if let Some(change) = change {
            let shared_pages = self.shared_pages(change)?;
            change.old_top_pages.iter().try_for_each(|page| self.delete_subtree(*page, &shared_pages))?;
            self.batch.delete(Family::Pages, &garbage_key(id, change.first_page_number));
        } else {
            self.deleted_count += delete_range(
                self.engine,
                Family::Pages,
                self.write,
                checkpoint_key(id),
                &page_key(id, u64::MAX),
            )?;
            delete_range(
                self.engine,
                Family::Pages,
                self.write,
                garbage_key(id, 0),
                &garbage_key(id, u64::MAX),
            )?;
            self.batch.delete(Family::Pages, &directory_key(id));
        }
        (self.write)(&mut self.batch)
    }

    /// The roots of the subtrees that the new checkpoint shares with the old one.
    fn shared_pages(&self, change: &CheckpointChange) -> Result<HashSet<PageId>, StorageError> {
        let (mut shared_pages, mut unvisited) = (HashSet::new(), change.new_top_pages.clone());
        while let Some(page) = unvisited.pop() {
            if page.number() < change.first_page_number {
                shared_pages.insert(page);
            } else {
                // Without this page, the shared subtrees below it would be taken for garbage.
                unvisited.extend(self.children(page)?.ok_or_else(|| corrupt(Malformed))?);
            }
        }
        Ok(shared_pages)
    }

    /// Deletes children before their parent. A missing page therefore has no descendants left to delete.
    fn delete_subtree(&mut self, page: PageId, shared_pages: &HashSet<PageId>) -> Result<(), StorageError> {
        if shared_pages.contains(&page) {
            return Ok(());
        }
        for child in self.children(page)?.unwrap_or_default() {
            self.delete_subtree(child, shared_pages)?;
        }
        self.store.evict(self.collection_id, page);
        self.batch.delete(Family::Pages, &page_key(self.collection_id, page.number()));
        self.deleted_count += 1;
        write_if_full(&mut self.batch, self.write)
    }

    /// The pages that `page` refers to; `None` if it is a branch that does not exist.
    fn children(&self, page: PageId) -> Result<Option<Vec<PageId>>, StorageError> {
        if page.is_leaf() {
            return Ok(Some(Vec::new()));
        }
        let bytes = self.engine.get(Family::Pages, &page_key(self.collection_id, page.number()))?;
        bytes
            .map(|bytes| PageId::read_list(&mut Reader::new(&bytes), page.number()).map_err(corrupt))
            .transpose()
    }
}
