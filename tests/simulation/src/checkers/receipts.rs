//! Checks that `WAIT` would never report more replicas for a write than have actually stored the write's
//! rows.
//!
//! Together with the outcome of a write, a coordinator returns a *receipt*, which states how many nodes have
//! acknowledged the write so far. The coordinator can later *refresh* the receipt with the current count.
//! Each receipt is checked when the client gets it. It is then refreshed and checked again whenever the
//! coordinator handles an input, such as a further acknowledgment.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use gyre_cluster::coordinator::{Coordinator, Tag};
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_storage::Version;

use crate::planted_bug::PlantedBug;
use crate::queue::Micros;

/// The hash of a key, and the version of one of its rows.
pub(crate) type RowId = (u64, Version);

/// The rows that a receipt covers.
#[derive(Debug)]
enum CoveredRows {
    /// Any one of the key's rows that were first stored during `period`. This variant is needed because the
    /// checker does not learn which version a read-modify-write has written.
    AnyRow { key_hash: u64, period: RangeInclusive<Micros> },
    /// All of these rows.
    Rows(Vec<RowId>),
}

/// A receipt that a client holds.
struct IssuedReceipt {
    tag: Tag,
    receipt: Receipt,
    covered_rows: CoveredRows,
    /// The amount that a planted bug adds to the receipt's count. A planted bug ([`PlantedBug`]) is a
    /// deliberate defect that tests the checkers.
    overcount: usize,
}

/// Tracks which nodes have stored each row, and checks receipts against that.
#[derive(Default)]
pub(crate) struct ReceiptChecker {
    /// The nodes that have ever committed each row. A node stays in the list even if it later loses its disk,
    /// because a receipt that counted the node was correct at the time.
    holders: HashMap<RowId, Vec<usize>, foldhash::fast::FixedState>,
    /// For each key hash, a chronological list of the key's versions, each with the time at which some node
    /// first stored that version.
    first_stored: BTreeMap<u64, Vec<(Micros, Version)>>,
    /// The rows of each write that is in progress, by the tag (the unique number) of its operation.
    writes_in_progress: BTreeMap<u64, CoveredRows>,
    /// The receipts whose count can still rise, by the node and worker that collect their acknowledgments.
    pending_receipts: BTreeMap<(NodeId, usize), Vec<IssuedReceipt>>,
    violation: Option<String>,
}

impl ReceiptChecker {
    /// Records that a client starts the write or read-modify-write whose tag is `tag`.
    pub(crate) fn begin(&mut self, tag: Tag, key_hash: u64, started_at: Micros) {
        self.writes_in_progress
            .insert(tag.0, CoveredRows::AnyRow { key_hash, period: started_at..=Micros::MAX });
    }

    /// Records that a client commits a transaction that writes `rows`.
    pub(crate) fn begin_transaction(&mut self, tag: Tag, rows: Vec<RowId>) {
        self.writes_in_progress.insert(tag.0, CoveredRows::Rows(rows));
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
        bug: Option<PlantedBug>,
        now: Micros,
    ) {
        let (Some(covered_rows), Some(receipt)) = (self.writes_in_progress.remove(&tag.0), receipt) else {
            return;
        };
        let is_overcounted = match bug {
            None => false,
            Some(PlantedBug::WaitOvercounts) => matches!(outcome, Outcome::RmwDone(_)),
            Some(PlantedBug::WaitCountsIntents) => matches!(outcome, Outcome::Committed),
            // Skip the check under all other planted bugs. Several of those bugs forge acknowledgments. This
            // checker would report the forgery first, and the checker that the bug is meant to test would
            // never be exercised.
            Some(_) => return,
        };
        let covered_rows = match (covered_rows, outcome) {
            (CoveredRows::AnyRow { key_hash, .. }, Outcome::Written(version)) => {
                CoveredRows::Rows(vec![(key_hash, *version)])
            }
            (CoveredRows::AnyRow { key_hash, period }, Outcome::RmwDone(_)) => {
                CoveredRows::AnyRow { key_hash, period: *period.start()..=now }
            }
            // Leave the period open-ended, because the row of a write that timed out may still be stored
            // later.
            (covered_rows, _) => covered_rows,
        };
        let overcount = usize::from(is_overcounted && receipt.pending_entries.is_some());
        self.check(IssuedReceipt { tag, receipt, covered_rows, overcount });
    }

    /// Refreshes and rechecks the pending receipts of `worker` on `node`, after the worker's coordinator
    /// `core` has handled an input.
    pub(crate) fn refresh(&mut self, node: NodeId, worker: usize, core: &Coordinator) {
        for issued_receipt in self.pending_receipts.remove(&(node, worker)).unwrap_or_default() {
            self.check(IssuedReceipt {
                receipt: core.refresh_receipt(issued_receipt.receipt),
                overcount: 0,
                ..issued_receipt
            });
        }
    }

    /// How many nodes have stored `covered_rows`. If the receipt covers all rows of a list, the least
    /// replicated row determines the result. If it covers any one of several rows, the most replicated row
    /// does.
    fn stored_count(&self, covered_rows: &CoveredRows) -> usize {
        let holders = |row: RowId| self.holders.get(&row).map_or(0, Vec::len);
        let stored_count = match covered_rows {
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

    /// Checks the count of a receipt. If the count can still rise, keeps the receipt for later checks.
    fn check(&mut self, issued_receipt: IssuedReceipt) {
        let stored_count = self.stored_count(&issued_receipt.covered_rows);
        let count = usize::from(issued_receipt.receipt.ack_count) + issued_receipt.overcount;
        if count > stored_count {
            let IssuedReceipt { tag, covered_rows, .. } = &issued_receipt;
            let message = format!(
                "WAIT counts {count} replicas of write #{}, but only {stored_count} stored it: {covered_rows:?}",
                tag.0
            );
            self.violation.get_or_insert(message);
        }
        // A *ledger* is the table in which a worker counts the acknowledgments that arrive after the reply.
        if let Some(ledger) = issued_receipt.receipt.ledger() {
            self.pending_receipts
                .entry((ledger.node, ledger.worker.into()))
                .or_default()
                .push(issued_receipt);
        }
    }

    /// Removes and returns the description of the first receipt whose count was too high, if any.
    pub(crate) fn take_violation(&mut self) -> Option<String> {
        self.violation.take()
    }
}
