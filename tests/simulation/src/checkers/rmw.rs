//! Checks read-modify-writes (RMWs). No RMW may ever execute twice. The RMWs of a key must also be *serial*,
//! that is, take effect one at a time. With strict quorums, the checker requires serial execution as long as
//! no replica has lost rows. With sloppy quorums, it does so only until the first fault is injected.

use std::collections::BTreeMap;

use gyre_cluster::coordinator::Tag;
use gyre_storage::{Record, UnixMillis, ValueView};

use super::journal::marker_tags;
use super::{Verdict, ensure};
use crate::history::{Operation, OperationStatus};
use crate::queue::Micros;

/// The checker state of a *log*: a string to which each APPEND adds the operation's *tag*, a number that is
/// unique to the operation.
#[derive(Default)]
pub(crate) struct LogChecker {
    /// The acknowledgment time of each APPEND, by tag.
    appended: BTreeMap<u64, Micros>,
    /// The number of APPENDs requested.
    pub(crate) appends_requested: usize,
}

impl LogChecker {
    /// Checks that no tag occurs twice in `value`, the result of a read.
    pub(crate) fn check_read(&self, value: &[u8], operation: &Operation) -> Verdict {
        let mut tags = marker_tags(value);
        let count = tags.len();
        tags.sort_unstable();
        tags.dedup();
        ensure!(
            tags.len() == count,
            "an operation's tag was appended twice: {}\n{operation}",
            String::from_utf8_lossy(value)
        );
        Ok(())
    }

    /// Records an APPEND that was acknowledged while RMWs are required to be serial.
    pub(crate) fn appended(&mut self, operation: &Operation) {
        self.appended.insert(operation.tag.0, operation.ended_at.unwrap_or_default());
    }

    /// Checks that a read returns every APPEND that was acknowledged before the read started. The check
    /// applies only while RMWs are required to be serial, and only if the read's quorum overlaps the quorums
    /// of the writes.
    pub(crate) fn check_no_append_missing(&self, record: &Record, operation: &Operation) -> Verdict {
        let levels = operation.levels;
        if levels.read == gyre_cluster::level::Consistency::One {
            return Ok(());
        }
        let present_tags = match record.view(UnixMillis(0)) {
            Some(ValueView::Bytes(value)) => marker_tags(value),
            _ => Vec::new(),
        };
        let started_at = operation.started_at.unwrap_or_default();
        for (tag, _) in self.appended.iter().filter(|(_, ended_at)| **ended_at < started_at) {
            ensure!(present_tags.contains(tag), "the acknowledged APPEND #{tag} is missing\n{operation}");
        }
        Ok(())
    }
}

/// The checker state of a counter whose increments are serial, so that each increment advances the counter
/// over a range of numbers that no other increment covers.
#[derive(Default)]
pub(crate) struct SequenceChecker {
    /// One entry for each increment. The map's key is the counter's value after the increment, which is also
    /// the reply. The entry holds the counter's value before the increment, and the operation's tag.
    ranges: BTreeMap<i64, (i64, Tag)>,
}

impl SequenceChecker {
    /// Checks an increment by a positive `delta` that was acknowledged with `reply`. The increment covers the
    /// range `reply - delta + 1..=reply`, and no other increment may have covered any of those numbers. In
    /// particular, no two increments may have the same reply.
    pub(crate) fn check_increment(&mut self, operation: &Operation, delta: i64, reply: i64) -> Verdict {
        let value_before = reply - delta;
        if let Some((other_reply, (other_value_before, other_tag))) =
            self.ranges.range(value_before + 1..).next()
        {
            ensure!(
                *other_value_before >= reply,
                "increments overlap: this one went from {value_before} to {reply}, and #{} from {other_value_before} to {other_reply}\n{operation}",
                other_tag.0
            );
        }
        self.ranges.insert(reply, (value_before, operation.tag));
        Ok(())
    }
}

/// The checker state of a lock: a key that is set only if absent, and deleted by the client that set it.
#[derive(Default)]
pub(crate) struct LockChecker {
    /// The tag of the SET NX that acquired the lock, or `None` while the lock is free.
    holder: Option<Tag>,
}

impl LockChecker {
    /// Checks a SET NX that was acknowledged while RMWs are required to be serial: no other client may hold
    /// the lock.
    pub(crate) fn check_acquisition(&mut self, operation: &Operation) -> Verdict {
        debug_assert_eq!(
            operation.status,
            OperationStatus::Done,
            "only a successful SET NX acquires the lock"
        );
        if let Some(holder) = self.holder {
            return Err(format!("the lock was granted while #{} held it\n{operation}", holder.0));
        }
        self.holder = Some(operation.tag);
        Ok(())
    }

    /// Records that the holder is about to release the lock.
    pub(crate) fn record_release(&mut self, holder: Tag) {
        if self.holder == Some(holder) {
            self.holder = None;
        }
    }
}
