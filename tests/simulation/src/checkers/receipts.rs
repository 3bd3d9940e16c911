//! Checks that the count that `WAIT` would report for a write never exceeds the number of nodes that have
//! stored its rows.
//!
//! A coordinator returns that count in a *receipt*, and refreshes it as more acknowledgments arrive. A
//! receipt is checked when the client gets it, and again after every input to the worker that can refresh it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use gyre_cluster::coordinator::{Coordinator, Tag};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_storage::Version;

use crate::mutation::Mutation;
use crate::queue::Micros;

/// The hash of a key, and the version of one of its rows.
pub(crate) type RowId = (u64, Version);

/// The rows that a receipt covers.
#[derive(Debug)]
enum CoveredRows {
    /// Any one row of the key that was first stored in this period. The checker does not learn the version of
    /// a read-modify-write's row.
    AnyRow { key_hash: u64, period: RangeInclusive<Micros> },
    /// All of these rows.
    Rows(Vec<RowId>),
}

/// A receipt that a client holds.
struct IssuedReceipt {
    tag: Tag,
    receipt: Receipt,
    write: CoveredRows,
    /// The amount that a planted bug adds to the count.
    overcount: usize,
}

/// Tracks which nodes have stored each row, and checks receipts against that.
#[derive(Default)]
pub(crate) struct ReceiptChecker {
    /// The nodes that have ever committed each row. A later loss of the disk does not make an earlier count
    /// wrong.
    holders: BTreeMap<RowId, Vec<usize>>,
    /// By key hash, the versions in the order in which they were first stored.
    first_stored: BTreeMap<u64, Vec<(Micros, Version)>>,
    writes: BTreeMap<u64, CoveredRows>,
    /// The receipts whose count can still rise, by the node and worker that collect their acknowledgments.
    pending: BTreeMap<(NodeId, usize), Vec<IssuedReceipt>>,
    violation: Option<String>,
}

impl ReceiptChecker {
    /// Records that a client starts the write or read-modify-write `tag`.
    pub(crate) fn begin(&mut self, tag: Tag, key_hash: u64, started_at: Micros) {
        self.writes.insert(tag.0, CoveredRows::AnyRow { key_hash, period: started_at..=Micros::MAX });
    }

    /// Records that a client commits a transaction that writes `rows`.
    pub(crate) fn begin_transaction(&mut self, tag: Tag, rows: Vec<RowId>) {
        self.writes.insert(tag.0, CoveredRows::Rows(rows));
    }

    /// Records that `node` has committed `rows`.
    pub(crate) fn record_stored(&mut self, node: usize, rows: impl IntoIterator<Item = RowId>, now: Micros) {
        for row @ (key_hash, version) in rows {
            let holders = self.holders.entry(row).or_default();
            if holders.is_empty() {
                self.first_stored.entry(key_hash).or_default().push((now, version));
            }
            if !holders.contains(&node) {
                holders.push(node);
            }
        }
    }

    /// Checks the receipt of operation `tag`, which has ended.
    pub(crate) fn end(
        &mut self,
        tag: Tag,
        outcome: &Outcome,
        receipt: Option<Receipt>,
        bug: Option<Mutation>,
        now: Micros,
    ) {
        let (Some(write), Some(receipt)) = (self.writes.remove(&tag.0), receipt) else { return };
        let is_overcounted = match bug {
            None => false,
            Some(Mutation::WaitOvercounts) => matches!(outcome, Outcome::Modified(_)),
            Some(Mutation::WaitCountsIntents) => matches!(outcome, Outcome::Committed),
            // Several other planted bugs forge acknowledgments, and exist to test other checkers.
            Some(_) => return,
        };
        let write = match (write, outcome) {
            (CoveredRows::AnyRow { key_hash, .. }, Outcome::Written(version)) => {
                CoveredRows::Rows(vec![(key_hash, *version)])
            }
            (CoveredRows::AnyRow { key_hash, period }, Outcome::Modified(_)) => {
                CoveredRows::AnyRow { key_hash, period: *period.start()..=now }
            }
            // The row of a write that timed out may be stored later.
            (write, _) => write,
        };
        let overcount = usize::from(is_overcounted && receipt.pending.is_some());
        self.check(IssuedReceipt { tag, receipt, write, overcount });
    }

    /// Rechecks the pending receipts of `worker` at `node`, after its coordinator `core` has handled an
    /// input.
    pub(crate) fn refresh(&mut self, node: NodeId, worker: usize, core: &Coordinator) {
        for issued in self.pending.remove(&(node, worker)).unwrap_or_default() {
            self.check(IssuedReceipt {
                receipt: core.refresh_receipt(issued.receipt),
                overcount: 0,
                ..issued
            });
        }
    }

    /// How many nodes have stored the least replicated row of `write`.
    fn stored_count(&self, write: &CoveredRows) -> usize {
        let holders = |row: RowId| self.holders.get(&row).map_or(0, Vec::len);
        let stored_count = match write {
            CoveredRows::Rows(rows) => rows.iter().copied().map(holders).min(),
            CoveredRows::AnyRow { key_hash, period } => {
                let newest_first = self.first_stored.get(key_hash).into_iter().flatten().rev();
                let rows = newest_first
                    .take_while(|(at, _)| at >= period.start())
                    .filter(|(at, _)| period.contains(at));
                rows.map(|(_, version)| holders((*key_hash, *version))).max()
            }
        };
        stored_count.unwrap_or(0)
    }

    fn check(&mut self, issued: IssuedReceipt) {
        let stored_count = self.stored_count(&issued.write);
        let count = usize::from(issued.receipt.acked) + issued.overcount;
        if count > stored_count {
            let IssuedReceipt { tag, write, .. } = &issued;
            let message = format!(
                "WAIT counts {count} replicas of write #{}, but {stored_count} have stored it: {write:?}",
                tag.0
            );
            self.violation.get_or_insert(message);
        }
        if let Some(ledger) = issued.receipt.ledger() {
            self.pending.entry((ledger.node, ledger.worker.into())).or_default().push(issued);
        }
    }

    /// The first overcount, if there was one.
    pub(crate) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }
}
