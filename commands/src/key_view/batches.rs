//! The size limit of commands that return a part of a collection, and continue in the next call.

use gyre_storage::ElementKind;

use super::KeyView;

/// On a paged collection, such a command stops after elements of this total size, because its reply is built in memory.
const BATCH_BYTES_MAX: usize = 2 << 20;
/// What processing an element costs in memory and time, however small it is, as a number of bytes.
const ELEMENT_COST_BYTES: usize = 1 << 10;

impl KeyView {
    /// Lowers `count` so that the cost of elements of the given `sizes` exceeds [`BATCH_BYTES_MAX`] by at most one element.
    pub(crate) fn limit_count<I: Iterator<Item = usize>>(
        &self,
        count: usize,
        sizes: impl FnOnce() -> I,
    ) -> usize {
        let mut bytes = 0;
        let is_last = |size: usize| {
            bytes += size.max(ELEMENT_COST_BYTES);
            self.is_batch_full(bytes)
        };
        self.is_paged()
            .then(|| sizes().take(count).position(is_last))
            .flatten()
            .map_or(count, |index| index + 1)
    }

    /// Whether a command that names `count` elements of `kind` is *wide*: it must not hold them all in memory.
    pub(crate) fn is_wide(&self, kind: ElementKind, count: usize) -> bool {
        let stored = self.elements.original();
        let mean_bytes = || stored.live_bytes() / stored.len(kind).max(1);
        self.is_paged()
            && (count > stored.inline_removals_max() || count.saturating_mul(mean_bytes()) > BATCH_BYTES_MAX)
    }

    /// Whether a reply with `bytes` of elements must take no further one.
    pub(crate) fn is_batch_full(&self, bytes: usize) -> bool {
        bytes >= BATCH_BYTES_MAX && self.is_paged()
    }
}
