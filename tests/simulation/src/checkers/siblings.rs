//! Checks invariant 8 of `docs/simulation.md`: a key written with causal contexts returns exactly the values
//! that no other write has superseded. No such value may be missing (a *lost* sibling), and no superseded
//! value may appear (a *false* sibling).
//!
//! The check uses only what clients receive: the values that each read returned. A write that uses the
//! context from a read supersedes exactly the values that this read returned. The checker inspects versions,
//! version vectors and *dots* (the unique IDs of siblings) only to determine what survives after a machine
//! has lost rows. A read *reflects* a write if the write has taken effect in the state that the read returns,
//! even if another write has superseded its value.
//!
//! - *No lost siblings*: if a read must reflect a write, the read returns the written value, unless a client
//!   has requested another write whose context covers that value.
//! - *No false siblings*: a read that must reflect a write returns no value that this write superseded,
//!   directly or transitively. Nor does any read return two values of which one superseded the other.
//! - What a read must reflect depends on which earlier operations had a quorum that overlaps the read's
//!   quorum. The same rule applies to all other kinds of keys (see `quorum.rs`). If a read must reflect a
//!   write but does not return its value, the write counts as superseded, and must never reappear.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::siblings::Dot;
use gyre_storage::{Record, UnixMillis, ValueView};

use super::journal::last_marker_tag;
use super::{SurvivalGuarantee, Verdict, ensure};
use crate::history::{Action, Operation};

/// The maximum number of sibling writes and deletions on one key. The limit keeps the simulation fast,
/// because every read copies the set of writes that it must reflect.
const WRITES_MAX: usize = 400;

/// The writes that a read must reflect.
#[derive(Clone, Debug, Default)]
pub(crate) struct SiblingLowerBound {
    /// The writes and deletions that the read must reflect, each identified by its *tag*, the unique number
    /// of the operation.
    reflected: BTreeSet<u64>,
    /// Writes that have been superseded, and that the read therefore must not return.
    superseded: BTreeSet<u64>,
}

/// The checker state of one key.
pub(crate) struct SiblingChecker {
    /// The tag of every requested write, with the write's expiry time if it has one.
    requested_writes: BTreeMap<u64, Option<u64>>,
    /// The writes that each read returned.
    writes_by_read: BTreeMap<u64, BTreeSet<u64>>,
    /// The writes that each write or deletion superseded, directly or transitively.
    causal_past: BTreeMap<u64, BTreeSet<u64>>,
    /// Writes that the context of some requested write or deletion covers. They are superseded if that
    /// operation takes effect.
    possibly_superseded: BTreeSet<u64>,
    /// The entry at index `h - 1` holds the operations that at least `h` replicas have applied.
    by_holder_count: Vec<SiblingLowerBound>,
    /// Operations acknowledged at any level. The final state must reflect them.
    acknowledged: BTreeSet<u64>,
    /// Operations that were stored on at least two nodes at the time of their acknowledgment.
    acked_on_two_nodes: BTreeSet<u64>,
    /// The operations of `acked_on_two_nodes` that at least two nodes still hold, despite any data loss since
    /// then.
    still_on_two_nodes: BTreeSet<u64>,
    /// Whether a write has exceeded the limit on the number of siblings, so that Gyre kept only the newest
    /// value. Reads may then lack values that no write has superseded.
    has_dropped_siblings: bool,
}

impl SiblingChecker {
    pub(crate) fn new(replicas: usize) -> SiblingChecker {
        SiblingChecker {
            requested_writes: BTreeMap::new(),
            writes_by_read: BTreeMap::new(),
            causal_past: BTreeMap::new(),
            possibly_superseded: BTreeSet::new(),
            by_holder_count: vec![SiblingLowerBound::default(); replicas],
            acknowledged: BTreeSet::new(),
            acked_on_two_nodes: BTreeSet::new(),
            still_on_two_nodes: BTreeSet::new(),
            has_dropped_siblings: false,
        }
    }

    /// Whether the key has had [`WRITES_MAX`] writes and deletions, so that clients must request no more.
    pub(crate) fn has_reached_limit(&self) -> bool {
        self.causal_past.len() >= WRITES_MAX
    }

    /// Records that a node has started an operation.
    pub(crate) fn begin(&mut self, operation: &Operation) {
        let tag = operation.tag.0;
        let context_from = match operation.action {
            Action::SetSibling { context_from, .. } => {
                self.requested_writes.insert(tag, operation.expiry_ms);
                context_from
            }
            Action::DeleteSiblings { context_from } => Some(context_from),
            _ => return,
        };
        let returned_writes = context_from
            .and_then(|context_from| self.writes_by_read.get(&context_from.0))
            .cloned()
            .unwrap_or_default();
        let mut causal_past = returned_writes.clone();
        returned_writes
            .iter()
            .filter_map(|write| self.causal_past.get(write))
            .for_each(|older| causal_past.extend(older));
        self.causal_past.insert(tag, causal_past);
        self.possibly_superseded.extend(returned_writes);
    }

    /// The writes that a read must reflect if it queries `replicas_needed` replicas.
    pub(crate) fn lower_bound(&self, replicas_needed: usize) -> SiblingLowerBound {
        let index = self.by_holder_count.len().checked_sub(replicas_needed);
        index.and_then(|entry_index| self.by_holder_count.get(entry_index)).cloned().unwrap_or_default()
    }

    /// Checks that a completed read may return `record` at time `wall`. `holder_count` is the number of
    /// replicas that are now known to hold the read's result, or `None` if later operations need not reflect
    /// that result.
    pub(crate) fn check_read(
        &mut self,
        operation: &Operation,
        record: &Record,
        wall: UnixMillis,
        holder_count: Option<usize>,
    ) -> Verdict {
        let returned_writes =
            self.live_writes(record, wall).map_err(|message| format!("{message}\n{operation}"))?;
        let lower_bound = operation.sibling_bound.as_deref().cloned().unwrap_or_default();
        self.check_against_bound(&returned_writes, &lower_bound)
            .map_err(|message| format!("{message}\n{operation}"))?;
        if let Some(holder_count) = holder_count {
            // A missing value with an expiry does not count as superseded. It may have expired according to
            // the clock of this read's coordinator, but not according to another node's clock, so a later
            // read may still return it.
            let is_superseded = |write: &&u64| !returned_writes.contains(write) && !self.may_be_absent(write);
            let missing_writes: Vec<u64> =
                lower_bound.reflected.iter().filter(is_superseded).copied().collect();
            for lower_bound in self.by_holder_count.iter_mut().take(holder_count) {
                lower_bound.reflected.extend(&returned_writes);
                lower_bound.superseded.extend(&missing_writes);
            }
        }
        self.writes_by_read.insert(operation.tag.0, returned_writes);
        Ok(())
    }

    /// Records that a write or deletion was acknowledged, and that `holder_count` replicas have applied it.
    pub(crate) fn record_acknowledgment(&mut self, operation: &Operation, holder_count: usize) {
        let tag = operation.tag.0;
        if operation.is_affected_by_data_loss {
            return;
        }
        if operation.has_strict_quorum {
            for lower_bound in self.by_holder_count.iter_mut().take(holder_count) {
                lower_bound.reflected.insert(tag);
            }
        }
        self.acknowledged.insert(tag);
        if holder_count >= 2 {
            self.acked_on_two_nodes.insert(tag);
            self.still_on_two_nodes.insert(tag);
        }
    }

    /// Records that a write has exceeded the limit on the number of siblings, so that Gyre merged them by
    /// keeping only the newest value.
    pub(crate) fn record_dropped_siblings(&mut self) {
        self.has_dropped_siblings = true;
    }

    /// Checks the final state. `record` is the result of a read at ALL.
    pub(crate) fn check_final_state(&self, record: &Record, wall: UnixMillis) -> Verdict {
        let returned_writes = self.live_writes(record, wall)?;
        let lower_bound =
            SiblingLowerBound { reflected: self.acknowledged.clone(), superseded: BTreeSet::new() };
        self.check_against_bound(&returned_writes, &lower_bound)
    }

    /// Handles data loss on a replica. `replica_records` holds the key's record on each of its replicas after
    /// the loss. `node_records` holds the key's record on every node of the cluster, including fallbacks.
    pub(crate) fn handle_data_loss(
        &mut self,
        replica_records: &[Record],
        node_records: &[&Record],
        guarantee: SurvivalGuarantee,
        dots: &BTreeMap<u64, Dot>,
    ) -> Verdict {
        for holder_count in 1..=self.by_holder_count.len() {
            let count = |holds: &dyn Fn(&Record) -> bool| {
                replica_records.iter().filter(|record| holds(record)).count()
            };
            let mut lower_bound = std::mem::take(&mut self.by_holder_count[holder_count - 1]);
            lower_bound
                .reflected
                .retain(|&tag| count(&|record| self.reflects_operation(record, tag, dots)) >= holder_count);
            lower_bound
                .superseded
                .retain(|&write| count(&|record| is_superseded(record, write, dots)) >= holder_count);
            self.by_holder_count[holder_count - 1] = lower_bound;
        }
        let merged = node_records.iter().fold(Record::ABSENT, |merged, record| merged.merge(record));
        let survives = |tag: &u64| self.reflects_operation(&merged, *tag, dots);
        let lost_write = match guarantee {
            SurvivalGuarantee::StillOnTwoNodes => self.still_on_two_nodes.iter().find(|tag| !survives(tag)),
            SurvivalGuarantee::AckedOnTwoNodes => self.acked_on_two_nodes.iter().find(|tag| !survives(tag)),
            SurvivalGuarantee::Nothing => None,
        };
        ensure!(
            lost_write.is_none(),
            "write #{lost_write:?}, which two nodes had acknowledged, did not survive data loss on one node"
        );
        let is_on_two_nodes = |tag: &u64| {
            node_records.iter().filter(|record| self.reflects_operation(record, *tag, dots)).count() >= 2
        };
        let filter_tags = |tags: &BTreeSet<u64>, predicate: &dyn Fn(&u64) -> bool| {
            tags.iter().filter(|tag| predicate(tag)).copied().collect()
        };
        let acknowledged: BTreeSet<u64> = filter_tags(&self.acknowledged, &survives);
        let acked_on_two_nodes: BTreeSet<u64> = filter_tags(&self.acked_on_two_nodes, &survives);
        self.still_on_two_nodes = filter_tags(&self.still_on_two_nodes, &is_on_two_nodes);
        (self.acknowledged, self.acked_on_two_nodes) = (acknowledged, acked_on_two_nodes);
        Ok(())
    }

    /// Whether `record` reflects the write or deletion `tag`, even if the written value has since been
    /// superseded. `dots` holds the dot (the ID in the dotted version vector) of each write, by tag.
    fn reflects_operation(&self, record: &Record, tag: u64, dots: &BTreeMap<u64, Dot>) -> bool {
        if let Some(dot) = dots.get(&tag) {
            return record.sibling_state().set.version_vector().covers(*dot);
        }
        // The operation has no dot, so it was either a deletion, or a write of a value that had already
        // expired. Its only effect was to supersede other writes.
        self.causal_past
            .get(&tag)
            .is_some_and(|causal_past| causal_past.iter().all(|write| is_superseded(record, *write, dots)))
    }

    /// The writes whose values are live in `record`.
    fn live_writes(&self, record: &Record, wall: UnixMillis) -> Result<BTreeSet<u64>, String> {
        let mut returned_writes = BTreeSet::new();
        for sibling in record.siblings(wall) {
            let tag = if let ValueView::Bytes(value) = sibling.value { last_marker_tag(value) } else { None };
            let write = tag.filter(|tag| self.requested_writes.contains_key(tag));
            let write = write.ok_or_else(|| format!("found a value that no operation wrote: {sibling:?}"))?;
            ensure!(returned_writes.insert(write), "write #{write} was returned twice");
        }
        Ok(returned_writes)
    }

    /// Whether a read may omit `write` even if nothing has superseded it. That is the case if the written
    /// value has an expiry, or if `write` is a deletion and so has no value.
    fn may_be_absent(&self, write: &u64) -> bool {
        self.requested_writes.get(write).is_none_or(Option::is_some)
    }

    /// Checks the writes that a read has returned for lost siblings and false siblings.
    fn check_against_bound(
        &self,
        returned_writes: &BTreeSet<u64>,
        lower_bound: &SiblingLowerBound,
    ) -> Verdict {
        for write in lower_bound.reflected.iter().filter(|write| !returned_writes.contains(write)) {
            // A deletion has no value that a read could return. A value with an expiry may be missing too,
            // because it expires slightly earlier on a node whose clock is ahead.
            ensure!(
                self.possibly_superseded.contains(write)
                    || self.may_be_absent(write)
                    || self.has_dropped_siblings,
                "write #{write} is lost: no write superseded it, and the read returned {returned_writes:?}"
            );
        }
        for write in lower_bound.reflected.iter().chain(returned_writes) {
            let causal_past = self.causal_past.get(write);
            if let Some(stale_write) = causal_past
                .and_then(|causal_past| causal_past.iter().find(|older| returned_writes.contains(older)))
            {
                return Err(format!(
                    "write #{stale_write} was returned although #{write} superseded it: {returned_writes:?}"
                ));
            }
        }
        if let Some(resurrected_write) =
            lower_bound.superseded.iter().find(|write| returned_writes.contains(write))
        {
            return Err(format!("write #{resurrected_write} was resurrected: {returned_writes:?}"));
        }
        Ok(())
    }
}

/// Whether `record` shows that `write` was superseded: the record's version vector covers the write, but the
/// written value is no longer among the record's siblings.
fn is_superseded(record: &Record, write: u64, dots: &BTreeMap<u64, Dot>) -> bool {
    let state = record.sibling_state();
    dots.get(&write).is_some_and(|dot| {
        let is_live = state.set.siblings().iter().any(|sibling| sibling.dot == *dot);
        state.set.version_vector().covers(*dot) && !is_live
    })
}
