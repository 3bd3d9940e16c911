//! Measures *garbage*: the disk space that a compaction would free.
//!
//! Some garbage is visible to a scan: superseded rows, and rows that a flush or a trim has deleted. The rest
//! consists of entries that were overwritten or deleted in the engine, for example by the expiry sweeper. It
//! shows only in that a range takes more disk space than its rows would take uncompressed.

use std::ops::AddAssign;
use std::sync::Arc;

use crate::encode::{KIND_REGISTER, VERSION_BYTES, decode_row_key, first_key_of_prefix};
use crate::engine::{Advance, Engine, Tier};
use crate::error::StorageError;
use crate::family::Family;
use crate::row::Cell;
use crate::superseded::SupersededFilter;
use crate::tree::PrefixRange;
use crate::version::Version;

/// An upper bound on what an entry takes in an SST file besides its key and value: its sequence number, its
/// lengths, and its share of the index and the Bloom filter.
const ENTRY_OVERHEAD_BYTES: usize = 16;
/// The usual size of a page. The engine reports sizes in whole blocks, and a block may hold a single large value. A
/// page must therefore span several entries for its size on disk to be accurate.
pub(crate) const PAGE: PageSize = PageSize { bytes: 128 << 10, entries: 8 };
/// The size of a sample within a large key. Samples extend forward, so long ones would underrepresent the beginning
/// of each key.
const IN_KEY_PAGE: PageSize = PageSize { bytes: 32 << 10, ..PAGE };
/// The number of pages from which [`estimate`] extrapolates.
const SAMPLE_COUNT: u64 = 8;
/// The step between the offsets of consecutive samples within their parts, as a fraction of 2^64. The fraction is
/// √2 − 1, whose multiples are spread evenly (a Weyl sequence).
const OFFSET_STEP: u64 = 0x6a09_e667_f3bc_c908;
/// The number of bytes that identify a cell within its key: the kinds of the cell and the element, and the ID.
const CELL_BYTES_MAX: usize = 18;

/// A page is full once it has reached both of these sizes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageSize {
    bytes: u64,
    entries: usize,
}

/// The uncompressed size of some rows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RowBytes {
    pub(crate) live: u64,
    pub(crate) obsolete: u64,
}

impl AddAssign for RowBytes {
    fn add_assign(&mut self, other: RowBytes) {
        self.live += other.live;
        self.obsolete += other.obsolete;
    }
}

impl RowBytes {
    /// The garbage in `disk_bytes`, which is the space that the range of these rows takes in SST files.
    pub(crate) fn garbage_in(self, disk_bytes: u64) -> u64 {
        let visible = scale(disk_bytes, self.obsolete, self.live + self.obsolete);
        visible.max(disk_bytes.saturating_sub(self.live))
    }
}

/// A run of consecutive rows, classified as live or obsolete.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) bytes: RowBytes,
    entry_count: usize,
    /// The keys of the obsolete entries that a compaction might not drop. The compaction filter must have seen the
    /// row that supersedes an entry. But a register sorts after its key's elements, and the elements or parts of a
    /// large value fill many files, which need not be compacted together.
    pub(crate) entries_to_delete: Vec<Vec<u8>>,
    /// The row key of the first row, and the number of its leading bytes that all rows of its key share.
    first_row: Option<(Vec<u8>, usize)>,
    /// The row key at which the next page starts; `None` at the end of the range.
    pub(crate) next: Option<Vec<u8>>,
}

/// The element rows of one key that count as live unless the key has a newer register.
#[derive(Default)]
struct PendingElements {
    key_prefix: Vec<u8>,
    /// The row key, version and size of each row.
    rows: Vec<(Vec<u8>, Version, u64)>,
}

impl Page {
    /// Reads the page that starts at the row key `start`. It ends before `end`, or once it has reached `size`.
    /// `filter` must be new, or have seen the pages that precede this one. May block.
    pub(crate) fn read(
        engine: &dyn Engine,
        filter: &mut SupersededFilter,
        start: &[u8],
        end: &[u8],
        size: PageSize,
    ) -> Result<Page, StorageError> {
        let (mut page, mut pending) = (Page::default(), PendingElements::default());
        engine.walk_range(Family::Rows, start, Some(end), &mut |row_key, value| {
            if let PageSize { bytes: 0, entries: 0 } = page.shortfall(size) {
                page.next = Some(row_key.to_vec());
                return Ok(Advance::Stop);
            }
            page.entry_count += 1;
            let row = decode_row_key(row_key)?;
            let bytes = (row_key.len() + value.len() + ENTRY_OVERHEAD_BYTES) as u64;
            page.first_row.get_or_insert_with(|| (row_key.to_vec(), row.key_prefix_len));
            let key_prefix = row_key.get(..row.key_prefix_len).unwrap_or_default();
            if key_prefix != pending.key_prefix {
                pending.rows.clear();
                key_prefix.clone_into(&mut pending.key_prefix);
            }
            let is_obsolete = filter.should_drop(row_key, value);
            *(if is_obsolete { &mut page.bytes.obsolete } else { &mut page.bytes.live }) += bytes;
            match (row.cell, row.part_index) {
                (Cell::Register, None) => page.supersede(&mut pending, row.version),
                _ if filter.is_flushed(row.db, row.version) => {}
                (Cell::Element { .. } | Cell::Register, _) if is_obsolete => {
                    page.entries_to_delete.push(row_key.to_vec());
                }
                (Cell::Element { .. }, _) => pending.rows.push((row_key.to_vec(), row.version, bytes)),
                _ => {}
            }
            Ok(Advance::Next)
        })?;
        if !pending.rows.is_empty()
            && page.next.is_some()
            && let Some(register_version) = register_version(engine, &pending.key_prefix)?
        {
            page.supersede(&mut pending, register_version);
        }
        Ok(page)
    }

    /// What the page lacks to reach `size`.
    fn shortfall(&self, size: PageSize) -> PageSize {
        PageSize {
            bytes: size.bytes.saturating_sub(self.bytes.live + self.bytes.obsolete),
            entries: size.entries.saturating_sub(self.entry_count),
        }
    }

    /// The space that the page takes in SST files, given the bounds with which it was read.
    fn disk_bytes(&self, engine: &dyn Engine, start: &[u8], end: &[u8]) -> u64 {
        let end = self.next.as_deref().unwrap_or(end);
        // The engine attributes a block to a key just after the block's last one. If no row begins with `start`,
        // the block that is attributed to `start` therefore precedes the page.
        if self.first_row.as_ref().is_some_and(|(row_key, _)| row_key.starts_with(start)) {
            engine.disk_bytes(start, end)
        } else {
            engine.disk_bytes(&end_of(start), end)
        }
    }

    /// If the page holds only the beginning of one key, the bytes with which that key's row keys begin.
    fn large_key(&self) -> Option<&[u8]> {
        let (row_key, key_prefix_len) = self.first_row.as_ref()?;
        row_key
            .get(..*key_prefix_len)
            .filter(|key_prefix| self.next.as_ref().is_some_and(|next| next.starts_with(key_prefix)))
    }

    fn supersede(&mut self, pending: &mut PendingElements, register_version: Version) {
        for (row_key, _, bytes) in pending.rows.drain(..).filter(|row| row.1 <= register_version) {
            self.bytes.live -= bytes;
            self.bytes.obsolete += bytes;
            self.entries_to_delete.push(row_key);
        }
    }
}

/// The version of the newest register row of the key whose row keys begin with `key_prefix`.
fn register_version(engine: &dyn Engine, key_prefix: &[u8]) -> Result<Option<Version>, StorageError> {
    let mut version = None;
    // A seek to the start of the key would step over every element that the caller has deleted so far.
    engine.walk_key(&[key_prefix, &[KIND_REGISTER]].concat(), Tier::Disk, &mut |row_key, _| {
        let row = decode_row_key(row_key)?;
        version = row.part_index.is_none().then_some(row.version);
        Ok(Advance::Stop)
    })?;
    Ok(version)
}

/// The space that the rows of `range` take in SST files.
pub(crate) fn disk_bytes(engine: &dyn Engine, range: PrefixRange) -> u64 {
    engine.disk_bytes(&first_key_of_prefix(range.from), &first_key_of_prefix(range.end))
}

/// The position prefix that holds byte number `offset` of `range` on disk, or the last prefix of `range` if it has
/// no such byte. `range` must not be empty.
pub(crate) fn prefix_at(engine: &dyn Engine, range: PrefixRange, offset: u64) -> u64 {
    let (mut low, mut high) = (range.from, range.end - 1);
    while low < high {
        let middle = low.midpoint(high);
        if disk_bytes(engine, PrefixRange { end: middle + 1, ..range }) > offset {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}

/// Estimates the garbage in `range`, in bytes, by stratified sampling: it divides the range into [`SAMPLE_COUNT`]
/// parts of equal size on disk, and reads one page of each, at an offset that `seed` selects. May block.
pub(crate) fn estimate(
    engine: &dyn Engine,
    flush_versions: &Arc<Vec<Version>>,
    range: PrefixRange,
    seed: u64,
) -> Result<u64, StorageError> {
    let stride_bytes = disk_bytes(engine, range) / SAMPLE_COUNT;
    if stride_bytes == 0 {
        return Ok(0);
    }
    let mut garbage_bytes = 0;
    for index in 0..SAMPLE_COUNT {
        // With the same offset in every part, keys of equal size could all be sampled at the same position.
        let offset = scale(stride_bytes, seed.wrapping_add(index.wrapping_mul(OFFSET_STEP)), u64::MAX);
        let (rows, disk_bytes) = sample(engine, flush_versions, range, index * stride_bytes + offset)?;
        garbage_bytes += scale(stride_bytes, rows.garbage_in(disk_bytes), disk_bytes);
    }
    Ok(garbage_bytes)
}

/// Reads a page at byte number `offset` of `range` on disk. Returns the size of its rows, and its size on disk.
fn sample(
    engine: &dyn Engine,
    flush_versions: &Arc<Vec<Version>>,
    range: PrefixRange,
    offset: u64,
) -> Result<(RowBytes, u64), StorageError> {
    let new_filter = || SupersededFilter::new(Arc::clone(flush_versions));
    let [first, start, end] =
        [range.from, prefix_at(engine, range, offset), range.end].map(first_key_of_prefix);
    let filter = &mut new_filter();
    let page = Page::read(engine, filter, &start, &end, PAGE)?;
    if let Some(key_prefix) = page.large_key().filter(|key_prefix| key_prefix.starts_with(&start)) {
        // Garbage is often concentrated at one end of a key. The filter has now seen the key's watermarks.
        let offset_in_key = offset.saturating_sub(engine.disk_bytes(&first, key_prefix));
        let (start, end) = (cell_at(engine, key_prefix, offset_in_key), end_of(key_prefix));
        let mut page = Page::read(engine, filter, &start, &end, IN_KEY_PAGE)?;
        let RowBytes { live, obsolete } = page.bytes;
        let may_be_rounding =
            obsolete == 0 && (live..3 * live).contains(&page.disk_bytes(engine, &start, &end));
        if let Some(next) = page.next.as_ref().filter(|_| may_be_rounding) {
            // Each file can add one block to the size on disk. A longer sample tells that error from garbage.
            let rest = Page::read(engine, filter, next, &end, PAGE)?;
            page.bytes += rest.bytes;
            page.next = rest.next;
        }
        return Ok((page.bytes, page.disk_bytes(engine, &start, &end)));
    }
    let (mut rows, mut disk_bytes) = (page.bytes, page.disk_bytes(engine, &start, &end));
    if page.next.is_none() {
        // Wrap around. Otherwise the first rows of the range would be sampled less often than the last ones.
        let rest = Page::read(engine, &mut new_filter(), &first, &start, page.shortfall(PAGE))?;
        rows += rest.bytes;
        disk_bytes += rest.disk_bytes(engine, &first, &start);
    }
    Ok((rows, disk_bytes))
}

/// The leading bytes of the row keys that lie within about a page of byte number `offset` of a key on disk.
fn cell_at(engine: &dyn Engine, key_prefix: &[u8], offset: u64) -> Vec<u8> {
    let (mut start, byte_values) = (key_prefix.to_vec(), Vec::from_iter(0..u8::MAX));
    while start.len() < key_prefix.len() + CELL_BYTES_MAX
        && engine.disk_bytes(&start, &end_of(&start)) > IN_KEY_PAGE.bytes / 2
    {
        let ends_before =
            |byte: &u8| engine.disk_bytes(key_prefix, &end_of(&[&start[..], &[*byte]].concat())) <= offset;
        start.push(byte_values.get(byte_values.partition_point(ends_before)).copied().unwrap_or(u8::MAX));
    }
    start
}

/// A key that sorts just after the row keys that begin with `start`.
fn end_of(start: &[u8]) -> Vec<u8> {
    [start, &[u8::MAX; CELL_BYTES_MAX + VERSION_BYTES + 1]].concat()
}

/// `value * numerator / denominator`, for a fraction of at most 1; 0 if `denominator` is 0.
fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(numerator)).checked_div(denominator.into()).unwrap_or(0);
    u64::try_from(scaled).unwrap_or(value)
}
