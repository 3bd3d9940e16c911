//! A *delta* consists of the rows of a collection that were written since some time. Read repair exchanges deltas
//! instead of whole paged collections.

use std::num::NonZeroU8;
use std::ops::ControlFlow;

use super::{ELEMENT_OVERHEAD_BYTES, Element, ElementId, ElementKind, Elements};
use crate::version::Hlc;

/// A batch of a delta ends once its live elements or its tombstones take this much memory. A node holds several copies
/// of each batch in flight.
const BATCH_BYTES: usize = 256 << 10;
/// A [shared](DeltaCursor::shared_by) batch is at least [`BATCH_BYTES`] divided by this.
const BATCH_DIVISOR_MAX: NonZeroU8 = NonZeroU8::new(16).unwrap();

/// Selects one batch of a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaCursor {
    since: Hlc,
    /// The last element of the previous batch.
    after: ElementId,
    batch_divisor: NonZeroU8,
}

impl DeltaCursor {
    /// The first batch of the rows whose timestamp is `since` or later.
    pub fn since(since: Hlc) -> DeltaCursor {
        DeltaCursor { since, after: ElementId::FIRST, batch_divisor: NonZeroU8::MIN }
    }

    /// Selects a smaller batch, so that `delta_count` concurrent deltas together take about as much memory as one.
    #[must_use]
    pub fn shared_by(self, delta_count: usize) -> DeltaCursor {
        let divisor = NonZeroU8::new(u8::try_from(delta_count).unwrap_or(u8::MAX)).unwrap_or(NonZeroU8::MIN);
        DeltaCursor { batch_divisor: divisor.min(BATCH_DIVISOR_MAX), ..self }
    }

    fn batch_bytes(self) -> usize {
        BATCH_BYTES / usize::from(self.batch_divisor.get())
    }

    /// The cursor that follows `batch`, which this cursor has selected; `None` after the last batch.
    pub fn after(self, batch: &Elements) -> Option<DeltaCursor> {
        let ids =
            batch.rows().map(|(id, ..)| id).filter(|id| *id != ElementId::REWRITTEN && *id > self.after);
        Some(DeltaCursor { after: (batch.bytes >= self.batch_bytes()).then(|| ids.max())??, ..self })
    }

    /// The form that [`Projection::Delta`](crate::Projection::Delta) takes.
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = self.since.0.to_le_bytes().to_vec();
        bytes.push(self.batch_divisor.get());
        self.after.put(&mut bytes);
        bytes
    }

    /// The inverse of [`DeltaCursor::encode`]; `None` if `bytes` is malformed.
    pub fn decode(bytes: &[u8]) -> Option<DeltaCursor> {
        let (since, [batch_divisor, after @ ..]) = bytes.split_first_chunk()? else { return None };
        Some(DeltaCursor {
            since: Hlc(u64::from_le_bytes(*since)),
            after: ElementId::decode_all(after).next()?,
            batch_divisor: NonZeroU8::new(*batch_divisor)?,
        })
    }
}

impl Elements {
    /// No row has a timestamp below this one.
    pub fn oldest_timestamp(&self) -> Hlc {
        self.version_lower_bound.hlc
    }

    /// Whether a delta of all rows consists of a single batch.
    pub fn fits_in_one_delta_batch(&self) -> bool {
        self.bytes < BATCH_BYTES
    }

    /// Whether a subset of the rows is meaningful. The sketches of a HyperLogLog are not.
    pub(crate) fn is_divisible(&self) -> bool {
        self.len(ElementKind::Sketch) == 0
    }

    /// The batch that `cursor` selects, together with all collection-wide rows. For a string that is stored in chunks,
    /// the [`ElementId::REWRITTEN`] marker is instead selected like a chunk, so it follows the last one.
    pub(crate) fn delta(&self, cursor: DeltaCursor) -> Elements {
        let (since, after, bytes_max) = (cursor.since, cursor.after, cursor.batch_bytes());
        let mut batch = self.collection_wide_rows();
        if self.has_chunks() {
            batch.remove_live(ElementId::REWRITTEN);
        }
        batch.begin_bulk_load();
        let continue_below_limit =
            |bytes| if bytes < bytes_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) };
        let (mut live, mut live_bytes) = (Vec::<Element>::new(), 0);
        let flow = self.live.for_each_since(since, &after, &mut |element| {
            live.push(element.clone());
            live_bytes += ELEMENT_OVERHEAD_BYTES + element.content.len();
            continue_below_limit(live_bytes)
        });
        // The batch ends with whichever of the two trees reaches the limit at the lower ID.
        let mut last_id = live.last().filter(|_| flow.is_break()).map(|element| element.id);
        let _ = self.tombstones.for_each_since(since, &after, &mut |&(id, version)| {
            if last_id.is_some_and(|last_id| id > last_id) {
                return ControlFlow::Break(());
            }
            batch.put(id, version, None);
            continue_below_limit(batch.bytes).map_break(|()| last_id = Some(id))
        });
        for element in live.iter().take_while(|element| last_id.is_none_or(|last_id| element.id <= last_id)) {
            batch.overwrite(element.id, element.version, Some(element));
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::Version;

    #[test]
    fn the_batches_of_a_delta_hold_each_recent_row_once() {
        // In the first case the live elements fill the batches, and in the second case the tombstones do.
        for (row_count, live_interval, content) in [(9_000, 2, &[0; 4_000][..]), (200_000, 50, &[0])] {
            let mut elements = Elements::default();
            for number in 0..row_count {
                let id = ElementId { kind: ElementKind::List, raw: number.into() };
                let version = Version { hlc: Hlc(1 + number % 3), node: 1 };
                elements.put(id, version, (number % live_interval == 0).then_some(content));
            }
            let (mut next, mut ids, mut batch_count) = (Some(DeltaCursor::since(Hlc(2))), Vec::new(), 0);
            while let Some(cursor) = next.map(|cursor| cursor.shared_by(batch_count % 20)) {
                let batch = elements.delta(DeltaCursor::decode(&cursor.encode()).unwrap());
                assert!(batch.bytes() < 2 * BATCH_BYTES / (batch_count % 20).clamp(1, 16));
                ids.extend(batch.rows().map(|(id, ..)| id.raw));
                (next, batch_count) = (cursor.after(&batch), batch_count + 1);
            }
            ids.sort_unstable();
            assert!(
                batch_count > 1 && ids.into_iter().eq((0..row_count.into()).filter(|number| number % 3 != 0))
            );
        }
    }
}
