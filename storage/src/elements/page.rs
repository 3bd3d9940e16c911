//! *Pages* are the immutable, stored form of the nodes of a collection's B-trees. This module defines how a tree
//! reaches its pages, and how a page that cannot be reached is reported.
//!
//! Commands see a paged collection through the same infallible methods as any other. If such a method cannot get a
//! page, it unwinds to the innermost [`with_page_reads`] or [`with_cached_pages`], which returns an error. So no
//! code ever continues with a collection from which a page is missing. Salsa cancels its queries in the same way.

use std::any::Any;
use std::cell::Cell;
use std::fmt::Debug;
use std::num::NonZeroU64;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::error::StorageError;
use crate::varint;
use crate::version::Hlc;
use crate::wire::{Malformed, Reader};

/// Identifies a page within its collection. A page has a higher number than the pages that it refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PageId(NonZeroU64);

impl PageId {
    /// The ID of the page with `number`, which must be in `1..1 << 63`.
    pub(crate) fn new(number: u64, is_leaf: bool) -> PageId {
        PageId(NonZeroU64::new(number << 1 | u64::from(is_leaf)).expect("page numbers start at 1"))
    }

    pub(crate) fn number(self) -> u64 {
        self.0.get() >> 1
    }

    pub(crate) fn is_leaf(self) -> bool {
        self.0.get() & 1 == 1
    }

    /// Appends a list of IDs. A branch page begins with the list of its children.
    pub(crate) fn put_list(ids: impl ExactSizeIterator<Item = PageId>, out: &mut Vec<u8>) {
        varint::put(out, ids.len() as u64);
        ids.for_each(|id| varint::put(out, id.0.get()));
    }

    /// Reads the output of [`PageId::put_list`]. All page numbers must be below `number_end`, which rules out
    /// cycles.
    pub(crate) fn read_list(reader: &mut Reader<'_>, number_end: u64) -> Result<Vec<PageId>, Malformed> {
        let ids = (0..reader.varint()?).map(|_| NonZeroU64::new(reader.varint().ok()?).map(PageId));
        ids.map(|id| id.filter(|id| id.number() < number_end).ok_or(Malformed)).collect()
    }
}

/// What a branch knows about a child that is stored as a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageRef {
    pub(crate) id: PageId,
    /// The highest timestamp in the subtree.
    pub(crate) newest: Hlc,
}

/// A decoded page.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    /// The node, whose type depends on the tree that the page belongs to.
    pub(crate) node: Arc<dyn Any + Send + Sync>,
    /// The memory that the node takes.
    pub(crate) bytes: usize,
}

/// Provides the pages of one collection. They remain readable for as long as this value exists.
pub(crate) trait PageSource: Debug + Send + Sync {
    /// The page `id`, if it is in memory.
    fn cached(&self, id: PageId) -> Option<Page>;

    /// Reads the page `id` from disk, and decodes it with `decode`.
    fn read(
        &self,
        id: PageId,
        decode: &dyn Fn(&[u8]) -> Result<Page, Malformed>,
    ) -> Result<Page, StorageError>;

    /// The maximum number of entries in a node.
    fn entries_max(&self) -> usize;

    /// The sink for further pages, if the source is a temporary file.
    fn spill_sink(&self) -> Option<Box<dyn PageSink + '_>> {
        None
    }
}

/// Stores the pages of one collection.
pub(crate) trait PageSink {
    /// Stores `page`, whose encoded form is `bytes`, under a new ID.
    fn write(&mut self, page: Page, is_leaf: bool, bytes: &[u8]) -> Result<PageId, StorageError>;
}

/// What the current thread does about a page that is not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The thread reads the page, but no caller would handle an error.
    Unguarded,
    Disk,
    CacheOnly,
}

thread_local! {
    static ACCESS: Cell<Access> = const { Cell::new(Access::Unguarded) };
    /// What remains of the limit of [`with_scan_limit`], in lookups.
    static SCAN_BUDGET: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The payload of the unwinding.
enum PageFault {
    NotCached,
    Unreadable(StorageError),
}

/// Runs `work`, which may access the elements of [paged](crate::Record::is_paged) records. Blocks while pages are
/// read from disk.
///
/// # Errors
/// If a page cannot be read. `work` is abandoned at that access, so any state that it was modifying must be
/// discarded.
#[inline]
pub fn with_page_reads<R>(work: impl FnOnce() -> R) -> Result<R, StorageError> {
    guard(Access::Disk, work).map_err(|fault| match fault {
        PageFault::Unreadable(error) => error,
        PageFault::NotCached => unreachable!("a missing page is read from disk"),
    })
}

/// Like [`with_page_reads`], but never blocks. Abandons `work` and returns `None` if a page is not in memory.
#[inline]
pub fn with_cached_pages<R>(work: impl FnOnce() -> R) -> Option<R> {
    guard(Access::CacheOnly, work).ok()
}

#[inline]
fn guard<R>(access: Access, work: impl FnOnce() -> R) -> Result<R, PageFault> {
    let outer_access = ACCESS.replace(access);
    let result = catch_unwind(AssertUnwindSafe(work));
    ACCESS.set(outer_access);
    result.map_err(|payload| *payload.downcast().unwrap_or_else(|panic| resume_unwind(panic)))
}

/// The payload with which a scan unwinds to [`with_scan_limit`].
struct ScanLimitExceeded;

/// A leaf of a paged collection counts as this many resident leaves toward a scan limit.
const STORED_LEAF_COST: usize = 8;
/// Scanning a resident leaf takes about as long as this many lookups.
const LOOKUPS_PER_LEAF: usize = 4;

/// Runs `work`, but abandons it and returns `None` if its [scans](super::ElementScan) visit more than `leaves_max`
/// leaves, each of up to 63 elements, or if it [reports](count_lookups) the equivalent in lookups. This bounds the time
/// that a command spends on an event loop.
pub fn with_scan_limit<R>(leaves_max: usize, work: impl FnOnce() -> R) -> Option<R> {
    let outer_budget = SCAN_BUDGET.replace(Some(leaves_max * LOOKUPS_PER_LEAF));
    let result = catch_unwind(AssertUnwindSafe(work));
    SCAN_BUDGET.set(outer_budget);
    result
        .map_err(|payload| {
            payload.downcast::<ScanLimitExceeded>().unwrap_or_else(|other| resume_unwind(other))
        })
        .ok()
}

/// Counts a leaf that a scan is about to visit. Unwinds if that exceeds the limit of [`with_scan_limit`].
pub(super) fn count_scanned_leaf(is_paged: bool) {
    count_lookups(LOOKUPS_PER_LEAF * if is_paged { STORED_LEAF_COST } else { 1 });
}

/// Counts work that a scan does for individual elements, which can take far longer than visiting their leaves. Unwinds
/// if that exceeds the limit of [`with_scan_limit`], and does nothing outside of that function.
pub fn count_lookups(count: usize) {
    if let Some(budget) = SCAN_BUDGET.get() {
        let remaining = budget.checked_sub(count);
        SCAN_BUDGET.set(remaining.or_else(|| resume_unwind(Box::new(ScanLimitExceeded))));
    }
}

/// Runs `access`, which reads a page or uses a spill file, or unwinds as the [module documentation](self) describes.
pub(super) fn access_disk<R>(access: impl FnOnce() -> Result<R, StorageError>) -> R {
    let result = match ACCESS.get() {
        Access::CacheOnly => Err(PageFault::NotCached),
        Access::Disk => access().map_err(PageFault::Unreadable),
        Access::Unguarded => Ok(access().expect("pages are accessed within `with_page_reads`")),
    };
    result.unwrap_or_else(|fault| resume_unwind(Box::new(fault)))
}

/// Returns the page `id`, or unwinds as the [module documentation](self) describes.
pub(super) fn load(
    source: &dyn PageSource,
    id: PageId,
    decode: &dyn Fn(&[u8]) -> Result<Page, Malformed>,
) -> Page {
    source.cached(id).unwrap_or_else(|| access_disk(|| source.read(id, decode)))
}
