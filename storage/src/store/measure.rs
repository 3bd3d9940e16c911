//! The store's role in eviction: it measures the size of the live data, and samples keys, with their access
//! statistics, as candidates for eviction.
//!
//! Measuring requires a scan. File sizes do not show the amount of live data, because files retain
//! overwritten and deleted rows until they are compacted.

use super::Store;
use crate::access_stats::AccessStats;
use crate::error::StorageError;
use crate::key::KeyRef;
use crate::scan::{self, Detail, PREFIX_END, ScanSpec};
use crate::slots::{SlotRange, SlotSet};
use crate::tree::PrefixRange;
use crate::version::{UnixMillis, Version};

/// Bytes that are counted for each key, in addition to the size of its name and its record.
const KEY_OVERHEAD_BYTES: usize = 8;

/// A request to measure one page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeasureRequest {
    /// The position prefix (the top 32 bits of a ring position) at which the page begins.
    pub from: u64,
    /// Once this many keys have been scanned, including deleted and expired ones, the page ends before the
    /// next key that has a different prefix.
    pub keys_max: usize,
    /// Keys that have expired at this time are not counted.
    pub now: UnixMillis,
    /// The slots whose total size is reported in [`MeasuredPage::selected_bytes`].
    pub selected_slots: SlotSet,
    /// Whether to scan only `selected_slots`, and return their keys as eviction candidates.
    pub with_samples: bool,
}

/// The result of measuring one page of keys. Sizes cover keys and values, before compression.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeasuredPage {
    pub bytes: u64,
    /// The part of `bytes` in the selected slots.
    pub selected_bytes: u64,
    /// The part of `bytes` in keys without an expiry.
    pub persistent_bytes: u64,
    pub samples: Vec<EvictionSample>,
    /// The position prefix of the next page; `None` at the end of the ring.
    pub next: Option<u64>,
}

/// An eviction candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionSample {
    pub db: u8,
    pub key: Vec<u8>,
    /// The version of the key's newest row.
    pub version: Version,
    pub bytes: u64,
    pub expiry: Option<UnixMillis>,
    /// The time of the key's last write, or of its last read that [`AccessStats`] has recorded, whichever is
    /// later.
    pub last_used_at: UnixMillis,
    /// The number of recent reads of the key.
    pub recent_reads: u16,
}

impl Store {
    /// Measures a page of live keys. May block.
    pub fn measure(&self, request: &MeasureRequest) -> Result<MeasuredPage, StorageError> {
        let (mut page, mut keys_left) = (MeasuredPage::default(), request.keys_max);
        let ranges =
            if request.with_samples { request.selected_slots.ranges() } else { SlotSet::all().ranges() };
        for range in ranges.into_iter().map(SlotRange::prefixes).filter(|range| range.end > request.from) {
            let range = PrefixRange { from: range.from.max(request.from), ..range };
            keys_left = keys_left.saturating_sub(self.measure_range(request, range, keys_left, &mut page)?);
            if keys_left == 0 {
                page.next = page.next.or((range.end < PREFIX_END).then_some(range.end));
                break;
            }
        }
        Ok(page)
    }

    /// Scans about `keys_max` keys of `range`, and adds the sizes of the live ones to `page`. Returns the
    /// number of keys scanned.
    fn measure_range(
        &self,
        request: &MeasureRequest,
        range: PrefixRange,
        keys_max: usize,
        page: &mut MeasuredPage,
    ) -> Result<usize, StorageError> {
        let visibility = self.visibility();
        let spec =
            ScanSpec { db: None, from: range.from, end: range.end, detail: Detail::Digest(&visibility) };
        let mut keys_scanned = 0;
        page.next = scan::for_each_key(self.engine.as_ref(), spec, &|_, _| true, &mut |scanned_key| {
            keys_scanned = scanned_key.keys_scanned;
            let Some((db, key, record)) = scanned_key.entry else { return true };
            let record = visibility
                .apply_gc_watermark(scanned_key.slot, record)
                .without_flushed_elements(visibility.flush_version(db));
            let effective_expiry = record.effective_expiry(visibility.flush_version(db));
            if effective_expiry.is_live_at(request.now) {
                let bytes =
                    (KEY_OVERHEAD_BYTES + key.len() + record.bytes() + scanned_key.omitted_string_bytes)
                        as u64;
                let is_selected = request.selected_slots.contains(scanned_key.slot);
                page.bytes += bytes;
                page.persistent_bytes += if effective_expiry.expires_at().is_none() { bytes } else { 0 };
                page.selected_bytes += if is_selected { bytes } else { 0 };
                if request.with_samples {
                    let (last_read_at, recent_reads) = self.access_stats.get(KeyRef::new(db, key).hash64());
                    let (version, expiry) =
                        (record.newest_version(), effective_expiry.expires_at().map(UnixMillis));
                    let last_used_at = last_read_at.max(UnixMillis(version.hlc.millis()));
                    page.samples.push(EvictionSample {
                        db,
                        key: key.to_vec(),
                        version,
                        bytes,
                        expiry,
                        last_used_at,
                        recent_reads,
                    });
                }
            }
            keys_scanned < keys_max
        })?;
        Ok(keys_scanned)
    }

    /// Total size of the rows committed since the store was opened.
    pub fn bytes_written(&self) -> u64 {
        self.space.bytes_written()
    }

    /// The access statistics of keys.
    pub fn access_stats(&self) -> &AccessStats {
        &self.access_stats
    }
}
