//! Rereading replicas during a quorum read. Without this second read, merging the records of a counter or a
//! collection could produce a state that the key never had.
//!
//! Replicas are not read at the same instant. Suppose that write W1 is followed by write W2. If one replica
//! is read before it receives W1, and another has missed W1 but has received W2, their merged record contains
//! W2 without W1: a list with a gap, or an increment without the value to which it was added.
//!
//! However, a majority of the replicas had W1 before W2 was computed. So once the coordinator has seen W2, it
//! rereads each replica that lacked W2, and extends the merged record with the rows that are older than W2.
//! The coordinator ignores newer rows, which could introduce new gaps. One limitation remains: if a newer row
//! has already overwritten the element that W1 wrote, the result still lacks W1.
//!
//! A counter is an exception: a newer register row (from `SET` or `DEL`) discards the increments that the
//! merged record may lack, so the result includes that row. This is safe only if the row is a complete write. If
//! the key has elements as well, the row may be the first half of a transaction, and the merge starts over.

use gyre_storage::{Cell, KeyRef, Record, RecordBuilder};

use super::{ReadRound, ReplicaReply};
use crate::coordinator::context::Context;
use crate::ring::bit;

impl ReadRound {
    /// Merges the fetched records. If some replicas must be read again first, sends those requests and
    /// returns `None`.
    pub(super) fn merge(&mut self, cx: &mut Context<'_>) -> Option<Record> {
        let records = self.replies.iter().filter_map(ReplicaReply::record);
        if let Some(first_merge) = self.first_merge.take() {
            let may_split_write =
                |record| replaces_counter(record, &first_merge) && record.elements().is_some();
            if !records.clone().any(may_split_write) {
                let add_preceding_rows =
                    |merged: Record, record| merged.merge(&preceding_rows(record, &first_merge, cx.key));
                return Some(records.fold(first_merge.clone(), add_preceding_rows));
            }
            self.last_read_mask = 0;
        }
        let merged = records.fold(Record::ABSENT, |all, record| all.merge(record));
        if !merged.has_counters() && merged.elements().is_none() {
            return Some(merged);
        }
        let lacks_rows = |record: &Record| merged.rows_missing_in(record, cx.key).next().is_some();
        let replicas_lacking_rows =
            self.replies.iter().enumerate().filter(|(_, reply)| reply.record().is_some_and(lacks_rows));
        let replicas_lacking_rows = replicas_lacking_rows.fold(0, |mask, (index, _)| mask | bit(index));
        let needs_second_read_mask =
            replicas_lacking_rows & self.replicas.live_owners() & !self.last_read_mask;
        // If each replica of a quorum has all rows of `merged`, no second read is needed: every earlier write
        // had reached at least one of those replicas by the time they were read.
        let is_held_by_quorum =
            self.is_quorum_met_by(|reply| reply.record().is_some_and(|record| !lacks_rows(record)));
        if needs_second_read_mask == 0 || is_held_by_quorum {
            return Some(merged);
        }
        // Replies to earlier requests no longer count.
        self.round = self.round.wrapping_add(1);
        self.discard_replies(self.mask(ReplicaReply::is_pending));
        self.first_merge = Some(merged);
        for index in (0..self.replicas.len()).filter(|&index| needs_second_read_mask & bit(index) != 0) {
            self.request_record(cx, index);
        }
        None
    }
}

/// Whether `merged` is a counter, and `record` has a register row that is newer than all of its rows.
fn replaces_counter(record: &Record, merged: &Record) -> bool {
    merged.counters().any(|cell| cell.base >= merged.base()) && record.base() > merged.newest_version()
}

/// The rows of `record` that `merged` lacks and that are older than the newest row of `merged`, and the register
/// row if it [replaces a counter](replaces_counter). A register row cannot introduce a gap, because it depends
/// on no earlier row.
fn preceding_rows(record: &Record, merged: &Record, key: KeyRef<'_>) -> Record {
    let (newest_version, mut rows) = (merged.newest_version(), RecordBuilder::default());
    let needs_register = replaces_counter(record, merged);
    record
        .rows_missing_in(merged, key)
        .filter(|row| row.version < newest_version || row.cell == Cell::Register && needs_register)
        .for_each(|row| rows.add(&row));
    rows.build()
}
