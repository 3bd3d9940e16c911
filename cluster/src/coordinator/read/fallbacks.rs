//! Reads of a large record while fallbacks or hint holders store some of its rows.
//!
//! Such a node has only the rows that were written during an outage, so its digest never matches that of the
//! key's own replicas, the *owners*. Merging all copies would transfer the whole record in every read. If the
//! owners can form the quorum, the read therefore fetches only the fallbacks' rows, and checks that the record
//! on which the owners agree *covers* them: it has the same rows or newer ones. This module uses "fallback"
//! for hint holders too.

use gyre_storage::{Elements, KeyRef, Record};

use super::{ReadPhase, ReadRound, ReplicaReply};
use crate::coordinator::context::Context;
use crate::ring::bit;

impl ReadRound {
    /// Whether the replicas in the mask `agreeing`, which have `record`, form a quorum.
    pub(super) fn is_confirmed(&self, record: &Record, agreeing: u16, key: KeyRef<'_>) -> bool {
        let countable = || {
            let covered = self.fallback_records().filter(|(_, rows)| covers(record, rows, key));
            let without_new_rows =
                covered.fold(self.mask(ReplicaReply::has_no_rows), |mask, (index, _)| mask | bit(index));
            self.replicas.countable_replies(agreeing, without_new_rows)
        };
        self.quorum.is_met_with(agreeing)
            && (!self.replicas.has_stale_or_fallbacks() || self.quorum.is_met_with(countable()))
    }

    /// Whether a fallback has returned a row that the record of replica `index` lacks.
    pub(super) fn lacks_fallback_rows(&self, index: usize, key: KeyRef<'_>) -> bool {
        let record = self.replies.get(index).and_then(ReplicaReply::record);
        record.is_some_and(|record| self.fallback_records().any(|(_, rows)| !covers(record, rows, key)))
    }

    /// Whether a quorum of owners has replied, and the read waits for further nodes only because an owner may be stale.
    pub(crate) fn is_waiting_beyond_quorum(&self) -> bool {
        matches!(self.phase, ReadPhase::GatherReplies)
            && !self.is_quorum_met_by(ReplicaReply::has_arrived)
            && self.quorum.is_met_with(self.mask(ReplicaReply::has_arrived) & self.replicas.live_owners())
    }

    /// The mask of the owners that were alive when the read began, and have not failed since.
    pub(super) fn usable_owners(&self) -> u16 {
        self.replicas.live_owners() & !self.mask(|reply| matches!(reply, ReplicaReply::Failed))
    }

    /// Whether the quorum can be met only with the reply of a fallback that has rows of the key.
    pub(super) fn depends_on_fallback_rows(&self) -> bool {
        let with_rows = self.mask(|reply| reply.has_arrived() && !reply.has_no_rows());
        let owners = self.usable_owners();
        with_rows & !owners != 0
            && !self.quorum.is_met_with(self.replicas.countable_replies(owners, !with_rows))
    }

    /// Requests the records of the fallbacks whose digests show that they have rows. Returns whether any
    /// request was sent.
    pub(super) fn request_fallback_rows(&mut self, cx: &mut Context<'_>) -> bool {
        let wanted = self.mask(|reply| matches!(reply, ReplicaReply::Digest(_)) && !reply.has_no_rows())
            & !self.replicas.live_owners();
        for index in (0..self.replicas.len()).filter(|&index| wanted & bit(index) != 0) {
            self.request_record(cx, index);
        }
        self.mask(ReplicaReply::is_pending) & wanted != 0
    }

    /// Excludes the fallbacks from the read repair if enough owners have replied. A fallback would receive
    /// the whole record, and later hand all of it off. It is still used if an owner fails during the repair.
    pub(super) fn exclude_fallbacks_from_repair(&mut self) {
        if self.has_quorum_of_owner_records() {
            self.discard_replies(!self.replicas.live_owners());
        }
    }

    /// Whether the read covers only some elements of a collection (a *projection*), and the replicas disagree
    /// on which [kinds of elements](gyre_storage::ElementKind) the key has besides the requested ones. For
    /// example, one replica has further hash fields and another has none. Read repair of the requested
    /// elements cannot remove that difference, so the whole key must be read. A fallback may lack further
    /// elements if the quorum does not need it.
    pub(super) fn replicas_differ_outside_projection(&self) -> bool {
        let all_kinds = self.records().fold(0, |kinds, (_, record)| kinds | omitted_kinds(record));
        let may_lack_elements = |index, record: &Record| {
            self.replicas.is_fallback(index) && (record.is_absent() || self.has_quorum_of_owner_records())
        };
        self.records()
            .any(|(index, record)| omitted_kinds(record) != all_kinds && !may_lack_elements(index, record))
    }

    fn has_quorum_of_owner_records(&self) -> bool {
        self.quorum.is_met_with(self.mask(|reply| reply.record().is_some()) & self.replicas.live_owners())
    }

    /// The records that have arrived, each with the index of its replica.
    fn records(&self) -> impl Iterator<Item = (usize, &Record)> {
        self.replies.iter().enumerate().filter_map(|(index, reply)| Some((index, reply.record()?)))
    }

    fn fallback_records(&self) -> impl Iterator<Item = (usize, &Record)> {
        self.records().filter(|&(index, _)| self.replicas.is_fallback(index))
    }
}

/// Whether merging `other` into `record` would add nothing.
fn covers(record: &Record, other: &Record, key: KeyRef<'_>) -> bool {
    omitted_kinds(other) & !omitted_kinds(record) == 0 && other.rows_missing_in(record, key).next().is_none()
}

fn omitted_kinds(record: &Record) -> u16 {
    record.elements().map_or(0, Elements::omitted_kinds)
}
