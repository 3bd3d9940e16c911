//! Invariant 8: a key written with causal contexts returns exactly the causally maximal values, with no lost
//! and no false siblings.
//!
//! The check uses only client observations: the values that a read returned, and hence the values that a
//! write with that read's context superseded. It inspects versions, dots and version vectors only to
//! determine what survives after a machine has lost rows.
//!
//! - *No lost siblings*: a read that must observe a write returns it, unless a client has requested a write
//!   whose context covers it.
//! - *No false siblings*: a read that must observe a write returns no value that this write superseded,
//!   directly or transitively. Nor does it return two values of which one superseded the other.
//! - As for all other key kinds, quorum overlap determines what a read must observe (`quorum.rs`). A write that
//!   it must observe but does not return is superseded, and must never reappear.

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::siblings::Dot;
use gyre_storage::{Record, UnixMillis, View};

use super::journal::last_word;
use super::{Promised, Verdict, ensure};
use crate::history::{Action, Operation};

/// The maximum number of writes with a context to one key, because every read copies the checker's state for
/// them.
const WRITES_MAX: usize = 400;

/// The writes that a read must observe.
#[derive(Clone, Debug, Default)]
pub(crate) struct SiblingFloor {
    /// Writes and deletions, by operation tag.
    known: BTreeSet<u64>,
    /// Writes that have been superseded.
    gone: BTreeSet<u64>,
}

/// The checker state of one key.
pub(crate) struct SiblingWatch {
    /// Every requested write, with its expiry if it has one.
    asked: BTreeMap<u64, Option<u64>>,
    /// The writes that each read returned.
    shown: BTreeMap<u64, BTreeSet<u64>>,
    /// The writes that each write or deletion superseded, directly or transitively.
    past: BTreeMap<u64, BTreeSet<u64>>,
    /// Writes that some requested write or deletion would supersede.
    replaced: BTreeSet<u64>,
    /// Index `h - 1` holds the operations that at least h replicas have applied.
    by_holders: Vec<SiblingFloor>,
    /// Operations acknowledged at any level. The final state must reflect them.
    acknowledged: BTreeSet<u64>,
    /// Operations that at least two nodes had stored when they were acknowledged.
    durable: BTreeSet<u64>,
    /// Like `durable`, minus the operations that one of the two nodes has since lost.
    held_twice: BTreeSet<u64>,
    /// Whether a write had to merge excess siblings, which may lose values.
    is_merged: bool,
}

impl SiblingWatch {
    pub(crate) fn new(replicas: usize) -> SiblingWatch {
        SiblingWatch {
            asked: BTreeMap::new(),
            shown: BTreeMap::new(),
            past: BTreeMap::new(),
            replaced: BTreeSet::new(),
            by_holders: vec![SiblingFloor::default(); replicas],
            acknowledged: BTreeSet::new(),
            durable: BTreeSet::new(),
            held_twice: BTreeSet::new(),
            is_merged: false,
        }
    }

    /// Whether the key has reached its limit of writes.
    pub(crate) fn is_full(&self) -> bool {
        self.past.len() >= WRITES_MAX
    }

    /// Records that a node has started an operation.
    pub(crate) fn begin(&mut self, operation: &Operation) {
        let tag = operation.tag.0;
        let from = match operation.action {
            Action::SetSibling { from, .. } => {
                self.asked.insert(tag, operation.expiry_ms);
                from
            }
            Action::DeleteSiblings { from } => Some(from),
            _ => return,
        };
        let shown = from.and_then(|from| self.shown.get(&from.0)).cloned().unwrap_or_default();
        let mut past = shown.clone();
        shown.iter().filter_map(|write| self.past.get(write)).for_each(|older| past.extend(older));
        self.past.insert(tag, past);
        self.replaced.extend(shown);
    }

    /// The lower bound for a read of `needed` replicas.
    pub(crate) fn floor(&self, needed: usize) -> SiblingFloor {
        let holders = self.by_holders.len().checked_sub(needed);
        holders.and_then(|at| self.by_holders.get(at)).cloned().unwrap_or_default()
    }

    /// Checks that a completed read may return `record` at time `wall`. If later operations may rely on the read, `holders`
    /// replicas now hold its result.
    pub(crate) fn read(
        &mut self,
        operation: &Operation,
        record: &Record,
        wall: UnixMillis,
        holders: Option<usize>,
    ) -> Verdict {
        let shown = self.values(record, wall).map_err(|what| format!("{what}\n{operation}"))?;
        let floor = operation.siblings.as_deref().cloned().unwrap_or_default();
        self.check(&shown, &floor).map_err(|what| format!("{what}\n{operation}"))?;
        if let Some(holders) = holders {
            // An expiring value may have expired by one clock but not by another.
            let is_gone = |write: &&u64| !shown.contains(write) && !self.expires(write);
            let missing: Vec<u64> = floor.known.iter().filter(is_gone).copied().collect();
            for floor in self.by_holders.iter_mut().take(holders) {
                floor.known.extend(&shown);
                floor.gone.extend(&missing);
            }
        }
        self.shown.insert(operation.tag.0, shown);
        Ok(())
    }

    /// Records that a write or deletion was acknowledged, and that `holders` replicas have applied it.
    pub(crate) fn acknowledge(&mut self, operation: &Operation, holders: usize) {
        let tag = operation.tag.0;
        if operation.is_tainted {
            return;
        }
        if operation.is_binding {
            for floor in self.by_holders.iter_mut().take(holders) {
                floor.known.insert(tag);
            }
        }
        self.acknowledged.insert(tag);
        if holders >= 2 {
            self.durable.insert(tag);
            self.held_twice.insert(tag);
        }
    }

    /// Records that a write had to merge siblings.
    pub(crate) fn merged(&mut self) {
        self.is_merged = true;
    }

    /// Checks the final state. `record` is the result of a read at ALL.
    pub(crate) fn check_end(&self, record: &Record, wall: UnixMillis) -> Verdict {
        let shown = self.values(record, wall)?;
        let floor = SiblingFloor { known: self.acknowledged.clone(), gone: BTreeSet::new() };
        self.check(&shown, &floor)
    }

    /// Handles data loss on a replica. `records` is now the state of each replica, and `node_records` that of
    /// every node.
    pub(crate) fn rows_lost(
        &mut self,
        records: &[Record],
        anywhere: &[&Record],
        promised: Promised,
        dots: &BTreeMap<u64, Dot>,
    ) -> Verdict {
        for holders in 1..=self.by_holders.len() {
            let count =
                |holds: &dyn Fn(&Record) -> bool| records.iter().filter(|record| holds(record)).count();
            let mut floor = std::mem::take(&mut self.by_holders[holders - 1]);
            floor.known.retain(|&tag| count(&|record| self.knows(record, tag, dots)) >= holders);
            floor.gone.retain(|&write| count(&|record| is_gone(record, write, dots)) >= holders);
            self.by_holders[holders - 1] = floor;
        }
        let all = anywhere.iter().fold(Record::ABSENT, |all, record| all.merge(record));
        let is_left = |tag: &u64| self.knows(&all, *tag, dots);
        let lost = match promised {
            Promised::HeldTwice => self.held_twice.iter().find(|tag| !is_left(tag)),
            Promised::Durable => self.durable.iter().find(|tag| !is_left(tag)),
            Promised::Nothing => None,
        };
        ensure!(
            lost.is_none(),
            "data loss on one node lost write #{lost:?}, which two nodes had acknowledged"
        );
        let is_twice =
            |tag: &u64| anywhere.iter().filter(|record| self.knows(record, *tag, dots)).count() >= 2;
        let kept = |tags: &BTreeSet<u64>, is_kept: &dyn Fn(&u64) -> bool| {
            tags.iter().filter(|tag| is_kept(tag)).copied().collect()
        };
        let acknowledged: BTreeSet<u64> = kept(&self.acknowledged, &is_left);
        let durable: BTreeSet<u64> = kept(&self.durable, &is_left);
        self.held_twice = kept(&self.held_twice, &is_twice);
        (self.acknowledged, self.durable) = (acknowledged, durable);
        Ok(())
    }

    /// Whether `record` derives from a state that included the write or deletion `tag`.
    fn knows(&self, record: &Record, tag: u64, dots: &BTreeMap<u64, Dot>) -> bool {
        if let Some(dot) = dots.get(&tag) {
            return record.sibling_state().set.seen().covers(*dot);
        }
        // The operation was a deletion, or its value had already expired, so its only effect was to supersede
        // other writes.
        self.past.get(&tag).is_some_and(|past| past.iter().all(|write| is_gone(record, *write, dots)))
    }

    /// The writes whose values are live in `record`.
    fn values(&self, record: &Record, wall: UnixMillis) -> Result<BTreeSet<u64>, String> {
        let mut shown = BTreeSet::new();
        for sibling in record.siblings(wall) {
            let word = if let View::Bytes(value) = sibling.value { last_word(value) } else { None };
            let write = word.filter(|word| self.asked.contains_key(word));
            let write = write.ok_or_else(|| format!("found a value that no operation wrote: {sibling:?}"))?;
            ensure!(shown.insert(write), "write #{write} was returned twice");
        }
        Ok(shown)
    }

    /// Whether the operation's value has an expiry, or it wrote no value.
    fn expires(&self, write: &u64) -> bool {
        self.asked.get(write).is_none_or(Option::is_some)
    }

    fn check(&self, shown: &BTreeSet<u64>, floor: &SiblingFloor) -> Verdict {
        for write in floor.known.iter().filter(|write| !shown.contains(write)) {
            // Deletions return no value, and an expiring value may disappear slightly earlier on some node.
            ensure!(
                self.replaced.contains(write) || self.expires(write) || self.is_merged,
                "write #{write} is lost: no write superseded it, and the read returned {shown:?}"
            );
        }
        for write in floor.known.iter().chain(shown) {
            let past = self.past.get(write);
            if let Some(replaced) = past.and_then(|past| past.iter().find(|older| shown.contains(older))) {
                return Err(format!("write #{replaced} was returned although #{write} superseded it: {shown:?}"));
            }
        }
        if let Some(back) = floor.gone.iter().find(|write| shown.contains(write)) {
            return Err(format!("write #{back} was resurrected: {shown:?}"));
        }
        Ok(())
    }
}

/// Whether `record` derives from a state in which `write` was superseded.
fn is_gone(record: &Record, write: u64, dots: &BTreeMap<u64, Dot>) -> bool {
    let state = record.sibling_state();
    dots.get(&write).is_some_and(|dot| {
        let is_live = state.set.siblings().iter().any(|sibling| sibling.dot == *dot);
        state.set.seen().covers(*dot) && !is_live
    })
}
