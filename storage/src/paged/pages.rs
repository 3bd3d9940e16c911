//! Reads and writes pages, through a cache of decoded pages.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use foldhash::quality::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::layout::{corrupt, page_key};
use crate::batch::Batch;
use crate::elements::{NODE_ENTRIES_MAX, Page, PageId, PageSink, PageSource};
use crate::engine::{Engine, WriteBatch, write_if_full};
use crate::error::StorageError;
use crate::family::Family;
use crate::options::StoreOptions;
use crate::wire::Malformed;

/// The memory that the cache needs for an entry, in addition to the page.
const ENTRY_OVERHEAD_BYTES: usize = 96;
const TYPICAL_PAGE_BYTES: usize = 4 << 10;

/// The cache has one lock for about this much of its capacity, up to [`SHARDS_MAX`] locks.
const SHARD_BYTES: usize = 8 << 20;
const SHARDS_MAX: usize = 64;

#[derive(Clone)]
struct PageWeighter;

impl Weighter<(u64, PageId), Page> for PageWeighter {
    fn weight(&self, _: &(u64, PageId), page: &Page) -> u64 {
        (page.bytes + ENTRY_OVERHEAD_BYTES) as u64
    }
}

/// The pages of all collections.
pub(super) struct PageStore {
    /// A record that outlives the store must not keep the database open.
    engine: Weak<dyn Engine>,
    /// Pages by collection ID and page ID. The eviction policy is a variant of CLOCK-Pro, so a scan of one
    /// collection does not evict the pages that are in frequent use. The hasher has no random seed, which keeps
    /// the simulation deterministic.
    cache: Cache<(u64, PageId), Page, PageWeighter, FixedState>,
    entries_max: usize,
    pub(super) read_count: AtomicU64,
    pub(super) write_count: AtomicU64,
}

impl PageStore {
    pub(super) fn new(engine: &Arc<dyn Engine>, options: &StoreOptions) -> PageStore {
        let bytes_max = options.page_cache_bytes;
        let cache_options = OptionsBuilder::new()
            .weight_capacity(bytes_max as u64)
            .estimated_items_capacity(bytes_max.div_ceil(TYPICAL_PAGE_BYTES))
            .shards((bytes_max / SHARD_BYTES).clamp(1, SHARDS_MAX))
            .build()
            .expect("both capacities are set");
        PageStore {
            engine: Arc::downgrade(engine),
            cache: Cache::with_options(
                cache_options,
                PageWeighter,
                FixedState::default(),
                DefaultLifecycle::default(),
            ),
            entries_max: options.page_entries_max.clamp(2, NODE_ENTRIES_MAX),
            read_count: AtomicU64::default(),
            write_count: AtomicU64::default(),
        }
    }

    pub(super) fn cached_bytes(&self) -> usize {
        usize::try_from(self.cache.weight()).unwrap_or(usize::MAX)
    }

    pub(super) fn evict(&self, collection_id: u64, page: PageId) {
        self.cache.remove(&(collection_id, page));
    }
}

/// The right to read the pages of one checkpoint. Every clone of a collection's elements holds a lease, and pages
/// are deleted only once no lease on their checkpoint or on an earlier one remains.
pub(super) struct Lease {
    pub(super) store: Arc<PageStore>,
    pub(super) collection_id: u64,
    /// Set when a page of the collection cannot be read. All leases on the collection share it.
    pub(super) has_failed: Arc<AtomicBool>,
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the pages of collection {}", self.collection_id)
    }
}

impl PageSource for Lease {
    fn cached(&self, id: PageId) -> Option<Page> {
        self.store.cache.get(&(self.collection_id, id))
    }

    fn read(
        &self,
        id: PageId,
        decode: &dyn Fn(&[u8]) -> Result<Page, Malformed>,
    ) -> Result<Page, StorageError> {
        let engine = self
            .store
            .engine
            .upgrade()
            .ok_or_else(|| StorageError::Failed { detail: "the store is closed".into() })?;
        self.store.read_count.fetch_add(1, Ordering::Relaxed);
        let page = engine.get(Family::Pages, &page_key(self.collection_id, id.number())).and_then(|bytes| {
            decode(&bytes.ok_or_else(|| StorageError::corrupt("a page of a collection is missing"))?)
                .map_err(corrupt)
        });
        match &page {
            Ok(page) => self.store.cache.insert((self.collection_id, id), page.clone()),
            Err(StorageError::Corrupt { .. }) => self.has_failed.store(true, Ordering::Release),
            Err(_) => {}
        }
        page
    }

    fn entries_max(&self) -> usize {
        self.store.entries_max
    }
}

/// Writes the pages of one checkpoint.
pub(super) struct PageWriter<'a> {
    pub(super) store: &'a PageStore,
    pub(super) collection_id: u64,
    /// Advances even if the checkpoint fails, because the cache may hold the pages that were written.
    pub(super) next_number: &'a mut u64,
    /// The pages that have not been written yet.
    pub(super) batch: &'a mut Batch,
    pub(super) write: WriteBatch<'a>,
}

impl PageSink for PageWriter<'_> {
    fn write(&mut self, page: Page, is_leaf: bool, bytes: &[u8]) -> Result<PageId, StorageError> {
        let id = PageId::new(*self.next_number, is_leaf);
        *self.next_number += 1;
        self.batch.put(Family::Pages, &page_key(self.collection_id, id.number()), bytes);
        write_if_full(self.batch, self.write)?;
        self.store.cache.insert((self.collection_id, id), page);
        self.store.write_count.fetch_add(1, Ordering::Relaxed);
        Ok(id)
    }
}
