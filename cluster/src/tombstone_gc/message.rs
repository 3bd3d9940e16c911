//! Wire format of the progress reports that replicas exchange for tombstone GC. A long report is split into
//! several messages, called its *parts*. A complete report consists of all parts with the same report number,
//! in order. Slots are in ascending order.

use gyre_storage::{Hlc, SLOTS, Slot};
use serde::{Deserialize, Deserializer, Serialize};

use crate::codec;
use crate::wire::Malformed;

/// Maximum number of slot ranges per message, which keeps a message under 32 KiB.
const RANGES_PER_MESSAGE_MAX: usize = 1_024;

/// A replica's GC progress in one slot. Unless the replica loses data, these three timestamps never decrease,
/// so a reported timestamp remains a valid lower bound on the replica's current progress. The [parent
/// module](super) explains the watermarks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotGcProgress {
    /// The time up to which anti-entropy has verified the replica's copy of the slot against every other
    /// replica. It is zero until the replica has removed the rows that it hides, which keeps the other replicas
    /// from advancing to a watermark that this replica cannot adopt yet.
    pub verified_time: Hlc,
    /// The watermark up to which the replica hides dead (deleted or expired) keys.
    pub hidden: Hlc,
    /// The watermark for which the replica has *settled*. This means that all replicas hide the keys that are
    /// dead at this watermark, and that this replica has since completed another anti-entropy session with
    /// each of the other replicas. It has therefore received every counter increment that was written on top
    /// of the tombstone or expired value of one of those keys.
    pub settled: Hlc,
}

impl SlotGcProgress {
    /// The field-wise minimum.
    pub fn field_min(self, other: SlotGcProgress) -> SlotGcProgress {
        SlotGcProgress {
            verified_time: self.verified_time.min(other.verified_time),
            hidden: self.hidden.min(other.hidden),
            settled: self.settled.min(other.settled),
        }
    }
}

/// A replica's GC progress in a range of adjacent slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeGcProgress {
    pub first_slot: Slot,
    pub last_slot: Slot,
    /// The progress in each slot of the range.
    pub progress: SlotGcProgress,
}

codec::validated!(RangeGcProgress { first_slot, last_slot, progress }, |range| {
    range.first_slot <= range.last_slot && range.last_slot < SLOTS
});

/// One part of a replica's progress report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcMessage {
    /// The sender's sequence number for the report. All parts of a report have the same number.
    pub report_number: u64,
    /// The index of this part within the report, starting at 0.
    pub part_index: u16,
    pub is_last: bool,
    /// The ranges of slots that this part covers, sorted by slot.
    #[serde(deserialize_with = "read_ranges")]
    pub ranges: Vec<RangeGcProgress>,
}

impl GcMessage {
    /// Splits the report that consists of `ranges` into messages.
    pub(super) fn split(
        report_number: u64,
        ranges: &[RangeGcProgress],
    ) -> impl Iterator<Item = GcMessage> + '_ {
        let part_count = ranges.len().div_ceil(RANGES_PER_MESSAGE_MAX);
        ranges.chunks(RANGES_PER_MESSAGE_MAX).enumerate().map(move |(part_index, ranges)| GcMessage {
            report_number,
            // There are never more parts than slots.
            part_index: u16::try_from(part_index).unwrap_or(u16::MAX),
            is_last: part_index + 1 == part_count,
            ranges: ranges.to_vec(),
        })
    }

    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a message that spans all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<GcMessage, Malformed> {
        codec::decode(bytes)
    }
}

fn read_ranges<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<RangeGcProgress>, D::Error> {
    let ranges = codec::list::<RANGES_PER_MESSAGE_MAX, RangeGcProgress, _>(input)?;
    codec::check(ranges, |ranges| ranges.is_sorted_by(|a, b| a.last_slot < b.first_slot))
}
