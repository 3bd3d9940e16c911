//! Moves the resident nodes of a tree to a [spill file](crate::spill). A transaction can thus hold and modify its
//! private copies of collections in bounded memory.

use std::sync::Arc;

use quick_cache::sync::Cache;

use super::Elements;
use super::page::{Page, PageId, PageSink, PageSource};
use super::sequence::{NODE_ENTRIES_MAX, NodeLimits, PagedTree, WrittenNodes};
use crate::error::StorageError;
use crate::spill::{SpillFile, SpillSpace};
use crate::wire::Malformed;

/// The number of a spilled page is this plus its offset, and so exceeds the numbers of the pages that it refers to.
const FIRST_PAGE_NUMBER: u64 = 1 << 62;
const CACHED_BRANCHES_MAX: usize = 64;
/// The nodes in a [`SharedSpillFile`] are small, because a transaction keeps one path of each tree in memory when it
/// merges or modifies its collections.
const SHARED_NODE_LIMITS: NodeLimits = NodeLimits { entries_max: 12, leaf_heap_bytes_max: 1 << 10 };

#[derive(Debug)]
struct SpilledPages {
    file: Arc<SpillFile>,
    /// Provides the pages that the tree had before.
    base: Option<Arc<dyn PageSource>>,
    branches: Cache<PageId, Page>,
}

impl SpilledPages {
    fn new(file: Arc<SpillFile>, base: Option<Arc<dyn PageSource>>) -> Arc<SpilledPages> {
        Arc::new(SpilledPages { file, base, branches: Cache::new(CACHED_BRANCHES_MAX) })
    }

    fn base_for(&self, id: PageId) -> Option<&Arc<dyn PageSource>> {
        self.base.as_ref().filter(|_| id.number() < FIRST_PAGE_NUMBER)
    }
}

impl PageSource for SpilledPages {
    fn cached(&self, id: PageId) -> Option<Page> {
        self.base_for(id).map_or_else(|| self.branches.get(&id), |base| base.cached(id))
    }

    fn read(
        &self,
        id: PageId,
        decode: &dyn Fn(&[u8]) -> Result<Page, Malformed>,
    ) -> Result<Page, StorageError> {
        if let Some(base) = self.base_for(id) {
            return base.read(id, decode);
        }
        let bytes = self.file.read(&mut (id.number() - FIRST_PAGE_NUMBER))?;
        let page = decode(&bytes).map_err(|_| StorageError::corrupt("malformed page in a temporary file"))?;
        if !id.is_leaf() {
            self.branches.insert(id, page.clone());
        }
        Ok(page)
    }

    fn entries_max(&self) -> usize {
        self.base.as_ref().map_or(NODE_ENTRIES_MAX, |base| base.entries_max())
    }

    fn spill_sink(&self) -> Option<Box<dyn PageSink + '_>> {
        Some(Box::new(&*self.file))
    }
}

impl PageSink for &SpillFile {
    fn write(&mut self, _: Page, is_leaf: bool, bytes: &[u8]) -> Result<PageId, StorageError> {
        Ok(PageId::new(FIRST_PAGE_NUMBER + self.append(bytes)?, is_leaf))
    }
}

/// Frees all resident nodes of `tree` but the root. Unless the tree has been spilled before, they go to a new file.
pub(super) fn spill(tree: &mut dyn PagedTree, space: &SpillSpace) -> Result<(), StorageError> {
    spill_with(tree, |base| Ok(SpilledPages::new(space.create_file()?, base)))
}

/// `wrap` takes the tree's page source, if that is no spill file, and returns a spill file on top of it.
fn spill_with(
    tree: &mut dyn PagedTree,
    wrap: impl FnOnce(Option<Arc<dyn PageSource>>) -> Result<Arc<SpilledPages>, StorageError>,
) -> Result<(), StorageError> {
    let source = match tree.source().cloned() {
        Some(source) if source.spill_sink().is_some() => source,
        base => wrap(base)?,
    };
    let (mut sink, mut written) =
        (source.spill_sink().expect("the source is a spill file"), WrittenNodes::default());
    tree.write_back(&mut *sink, &mut written, &mut Vec::new(), &mut Vec::new())?;
    tree.release(&written, &source);
    Ok(())
}

/// One spill file that holds the pages of any number of collections. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SharedSpillFile(Arc<SpilledPages>);

impl SharedSpillFile {
    /// Creates an empty file, which exists until this value and all records that use it are dropped.
    ///
    /// # Errors
    /// If too many spill files are open, or the file system fails.
    pub fn create(space: &SpillSpace) -> Result<SharedSpillFile, StorageError> {
        Ok(SharedSpillFile(SpilledPages::new(space.create_file()?, None)))
    }

    /// A copy of `elements` of which only the roots are resident.
    pub(crate) fn spill(&self, elements: &Elements) -> Result<Elements, StorageError> {
        let mut copy = elements.clone();
        for tree in copy.trees_mut() {
            if !tree.has_pages() {
                tree.repack(SHARED_NODE_LIMITS);
            }
            spill_with(tree, |base| {
                Ok(if base.is_some() {
                    SpilledPages::new(Arc::clone(&self.0.file), base)
                } else {
                    Arc::clone(&self.0)
                })
            })?;
        }
        Ok(copy)
    }
}
