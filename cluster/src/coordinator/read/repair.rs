//! Blocking read repair: stores the merged record on a quorum before the read returns it.

use std::time::Duration;

use gyre_storage::{KeyRef, Record, RecordBuilder};

use super::{ReadPhase, ReadRound, ReplicaReply};
use crate::coordinator::Coordinator;
use crate::coordinator::context::Context;
use crate::coordinator::shell::{CompletionTag, ReadMode, Shell, Tag};
use crate::level::{Consistency, Level, Quorum, QuorumStatus};
use crate::message::{Message, RequestId};
use crate::node::NodeId;
use crate::outcome::Failure;
use crate::ring::bit;
use crate::time::Now;

impl Coordinator {
    /// Reads `key` from all its available replicas in this datacenter, so that read repair makes them equal. The
    /// outcome is that of [`Coordinator::read`]. Fails at once if a replica is down and a quorum read would contact
    /// all the others anyway.
    pub fn repair_replicas(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>) {
        let read = (ReadMode::Record, Level::strict(Consistency::LocalAll));
        self.start_read(shell, now, tag, key, read, |replicas, all| {
            let (all, available) = (replicas.quorum(all), replicas.complete_owners());
            let majority = replicas.quorum(Consistency::Quorum);
            let is_spare =
                |index| available & bit(index) != 0 && majority.is_met_with(available & !bit(index));
            if !all.is_met_with(available) && (0..replicas.len()).any(is_spare) {
                Quorum::of(available, available.count_ones() as usize)
            } else {
                all
            }
        });
    }
}

/// The time that a healthy cluster takes to apply a shipped write, in addition to the one-way delay.
const SHIPPING_TIME: Duration = Duration::from_millis(100);
/// Older rows are assumed to have been shipped.
const SHIPPED_AGE_MS: u64 = 1_000;

impl ReadRound {
    /// Starts the read repair. Across datacenters, it first waits if it could overtake a shipped transaction, of which
    /// it would deliver only one key.
    pub(super) fn schedule_repair(&mut self, cx: &mut Context<'_>, merged: Record) {
        if self.replicas.is_global() && merged.newest_version().hlc.millis() + SHIPPED_AGE_MS > cx.now.wall.0
        {
            self.phase = ReadPhase::AwaitShipping { merged, until: cx.now.mono + SHIPPING_TIME };
            cx.poll_soon();
        } else {
            self.begin_repair(cx, merged);
        }
    }

    pub(super) fn poll_shipping(&mut self, cx: &mut Context<'_>) {
        match &self.phase {
            ReadPhase::AwaitShipping { merged, until } if *until <= cx.now.mono => {
                self.begin_repair(cx, merged.clone());
            }
            _ => cx.poll_soon(),
        }
    }

    /// Sends each replica the rows of `merged` that the replica lacks.
    fn begin_repair(&mut self, cx: &mut Context<'_>, merged: Record) {
        if merged.bytes() > cx.env.config.large_record_bytes {
            self.exclude_fallbacks_from_repair();
        }
        let replicas = self.replicas;
        let in_preference_list =
            self.replies.iter().enumerate().filter(|&(index, _)| !replicas.is_extra_hint_holder(index));
        let stored = in_preference_list.filter_map(|(_, reply)| reply.record());
        let missing_rows = stored.map(|stored| missing_in(stored, &merged, cx.key));
        let missing_rows = missing_rows.fold(Record::ABSENT, |all, rows| all.merge(&rows));
        self.phase = ReadPhase::Repair { merged };
        let replied = self.mask(|reply| reply.record().is_some());
        for index in (0..replicas.len())
            .filter(|&index| replied & bit(index) != 0 && !replicas.is_extra_hint_holder(index))
        {
            self.repair(cx, index);
        }
        // Replicas that have not replied probably lack the same rows, so repair them in the background. Skip
        // fallbacks, which probably have no rows of the key and do not need any.
        for (index, node) in self.replicas.iter().filter(|&(index, _)| replied & bit(index) == 0) {
            let is_sent = !self.replicas.is_fallback(index)
                && !missing_rows.is_absent()
                && send_repair(cx, node, RequestId::NONE, &missing_rows);
            cx.env.statistics.repairs_background += u64::from(is_sent);
        }
    }

    /// Sends replica `index` the rows of the merged record that it lacks, or all rows if it has not replied.
    fn repair(&mut self, cx: &mut Context<'_>, index: usize) {
        let ReadPhase::Repair { merged } = &self.phase else { return };
        let Some(reply) = self.replies.get_mut(index) else { return };
        let missing_rows = missing_in(reply.record().unwrap_or(&Record::ABSENT), merged, cx.key);
        if missing_rows.is_absent() {
            return self.quorum.ack(index);
        }
        cx.env.statistics.repairs_blocking += u64::from(reply.record().is_some());
        let (node, request) = (self.replicas.contact(index), cx.op.request(self.round));
        if !send_repair(cx, node, request, &missing_rows) {
            return self.quorum.fail(index);
        }
        if reply.record().is_none() {
            *reply = ReplicaReply::Record(Record::ABSENT);
        }
        // If the node is a fallback, store a hint so that the rows also reach the replica that the fallback
        // replaces.
        let newest_version = merged.newest_version();
        if self.replicas.is_fallback(index)
            && !cx.store_hint_on(node, self.replicas.owner(index), newest_version)
        {
            cx.shell.record_dropped_hint(cx.key, newest_version);
        }
    }

    /// Checks the progress of the read repair, and returns `Some` once the read has ended. If a replica fails
    /// during the repair, another one takes its place: the rows are sent to a replica that has not replied to
    /// the read.
    pub(super) fn advance_repair(&mut self, cx: &mut Context<'_>) -> Option<Result<Record, Failure>> {
        loop {
            let ReadPhase::Repair { merged } = &self.phase else { return None };
            // Only the replicas that replied to the read were asked to acknowledge the repair.
            let (replied, pending) =
                (self.mask(|reply| reply.record().is_some()), self.quorum.pending_mask());
            match self.replicas.write_status(self.quorum.excluding(!replied)) {
                QuorumStatus::Met => return Some(Ok(merged.clone())),
                QuorumStatus::Pending => return None,
                QuorumStatus::Lost => {}
            }
            let is_spare_replica = |&(index, node): &(usize, NodeId)| {
                pending & !replied & bit(index) != 0 && cx.env.is_alive(node)
            };
            let Some((index, _)) = self.replicas.iter().find(is_spare_replica) else {
                return Some(Err(self.failure()));
            };
            self.repair(cx, index);
        }
    }
}

/// The rows of `merged` that `stored` lacks.
fn missing_in(stored: &Record, merged: &Record, key: KeyRef<'_>) -> Record {
    if stored.is_absent() && merged.elements().is_none() {
        return merged.clone();
    }
    let mut missing_rows = RecordBuilder::default();
    merged.rows_missing_in(stored, key).for_each(|row| missing_rows.add(&row));
    missing_rows.build()
}

/// Sends `rows` to `node`, which may be this node. Returns `false` if they cannot be sent.
pub(crate) fn send_repair(cx: &mut Context<'_>, node: NodeId, request: RequestId, rows: &Record) -> bool {
    if cx.is_self(node) {
        let completion =
            if request == RequestId::NONE { CompletionTag::Ignored } else { CompletionTag::Op(request) };
        apply_rows(cx.shell, completion, cx.key, rows);
        return true;
    }
    cx.send(node, &Message::MergeRows { request, key: cx.key, record: rows.clone() })
}

/// Stores all of `rows` locally, in one batch. Only the last row therefore carries the tag `completion`.
pub(crate) fn apply_rows(shell: &mut dyn Shell, completion: CompletionTag, key: KeyRef<'_>, rows: &Record) {
    if shell.apply_if_large(completion, key, rows) {
        return;
    }
    let mut rows = rows.rows(key).peekable();
    while let Some(row) = rows.next() {
        shell.apply(if rows.peek().is_some() { CompletionTag::Ignored } else { completion }, &row);
    }
}
