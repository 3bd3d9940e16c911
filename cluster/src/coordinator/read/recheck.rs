//! Second reads, which keep the merged record of a counter or a collection from being a state that the key
//! never had.
//!
//! Replicas are not read at the same instant. If one is read before the write P, and another has missed P but
//! has received the later write R, their merge contains R without P: a list with a gap, or an increment
//! without the value to which it was added. A majority had P before R was computed. So the coordinator reads
//! each replica that lacked R once more, now that R is known to exist, and adds the rows that precede R.
//! It ignores newer rows, which could have gaps of their own. If a newer row has already overwritten the
//! element that P wrote, the result still lacks P.

use gyre_storage::{Cell, KeyRef, Record, RecordBuilder};

use super::{ReadRound, ReplicaReply};
use crate::coordinator::context::Context;
use crate::ring::bit;

impl ReadRound {
    /// The merge of the fetched records. Returns `None` if replicas must be read again first, and sends those
    /// requests.
    pub(super) fn merge(&mut self, cx: &mut Context<'_>) -> Option<Record> {
        let records = self.replies.iter().filter_map(ReplicaReply::record);
        if let Some(first) = self.first_merge.take() {
            let add = |merged: Record, record| merged.merge(&preceding_rows(record, &first, cx.key));
            return Some(records.fold(first.clone(), add));
        }
        let merged = records.fold(Record::ABSENT, |all, record| all.merge(record));
        if !merged.has_counters() && merged.elements().is_none() {
            return Some(merged);
        }
        let lacks_rows = |record| merged.rows_missing_in(record, cx.key).next().is_some();
        let lacking =
            self.replies.iter().enumerate().filter(|(_, reply)| reply.record().is_some_and(lacks_rows));
        let lacking = lacking.fold(0, |mask, (index, _)| mask | bit(index));
        let read_early = lacking & self.replicas.live_owners() & !self.last_read_replica;
        if read_early == 0 {
            return Some(merged);
        }
        // Replies to earlier requests no longer count.
        self.round = self.round.wrapping_add(1);
        self.replies
            .iter_mut()
            .filter(|reply| reply.is_pending())
            .for_each(|reply| *reply = ReplicaReply::Idle);
        self.first_merge = Some(merged);
        for index in (0..self.replicas.len()).filter(|&index| read_early & bit(index) != 0) {
            self.request_record(cx, index);
        }
        None
    }
}

/// The rows of `record` that `merged` lacks although they precede its newest row. For a counter, these
/// include any newer register, which may have replaced the missing base and needs no other row.
fn preceding_rows(record: &Record, merged: &Record, key: KeyRef<'_>) -> Record {
    let (newest, mut rows) = (merged.newest_version(), RecordBuilder::default());
    record
        .rows_missing_in(merged, key)
        .filter(|row| row.version < newest || row.cell == Cell::Register && merged.has_counters())
        .for_each(|row| rows.add(&row));
    rows.build()
}
