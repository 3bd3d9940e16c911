//! The *ledger* of write acknowledgments, which `WAIT` relies on. A client often gets the reply to a write
//! before all replicas have responded. The ledger records how many replicas have acknowledged such a write.
//!
//! Each such write gets a numbered entry, and the [`Receipt`] that is reported with the write's outcome
//! contains that number. An entry is *open* while its operation still collects acknowledgments in the
//! background, and during that time the entry refers to the operation. Once the operation ends, the entry is
//! *closed*, and only its final count remains.
//!
//! The ledger has two parts. The *window* stores entries individually, from the oldest open entry to the
//! newest entry. Older entries are run-length encoded: consecutive entries with the same count form one
//! *run*, so the whole history of a healthy cluster is a single run. Both parts are limited in size. When a
//! limit is reached, the ledger may report too few acknowledgments for old writes, but never too many.

use std::collections::VecDeque;

use super::Coordinator;
use super::operation::AnyOperation;
use super::shell::OpId;
use crate::outcome::{Failure, Outcome};
use crate::receipt::{LedgerId, LedgerRange, Receipt};

/// The maximum number of entries in the window. Each takes 16 bytes. When the window is full, the oldest
/// entry is closed with the count that it had when it was opened.
const WINDOW_ENTRIES_MAX: usize = 1 << 18;
/// The maximum number of runs. Each takes 16 bytes. When the limit is reached, the two oldest runs are merged
/// into one, which keeps the lower of their counts.
const RUNS_MAX: usize = 1 << 14;

#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The operation that is collecting the acknowledgments; `None` once the entry is closed.
    op: Option<OpId>,
    /// The number of acknowledgments when the entry was opened, or the final number once it is closed.
    acked: u8,
}

/// Consecutive closed entries, each of which ended with at least `acked` acknowledgments. A run extends from
/// the entry numbered `first_entry` to the start of the next run or of the window.
#[derive(Clone, Copy, Debug)]
struct Run {
    first_entry: u64,
    acked: u8,
}

/// The acknowledgment counts of one worker's writes. See the [module documentation](self).
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// All entries before the window, in order.
    runs: VecDeque<Run>,
    /// The number of the first entry of the window.
    window_start: u64,
    /// The oldest entry that is still open (counting acknowledgments), and all later ones.
    window: VecDeque<Entry>,
}

impl Ledger {
    /// Adds an entry for `op`, which has `acked` acknowledgments so far, and returns its number.
    fn open(&mut self, op: OpId, acked: u8) -> u64 {
        if self.window.len() >= WINDOW_ENTRIES_MAX {
            self.close(self.window_start, 0);
        }
        self.window.push_back(Entry { op: Some(op), acked });
        self.next_number() - 1
    }

    /// Closes entry `number`. Its final count is the greater of `acked` and its current count. Does nothing
    /// if the entry has left the window.
    fn close(&mut self, number: u64, acked: u8) {
        let index = number.checked_sub(self.window_start).and_then(|index| usize::try_from(index).ok());
        let Some(entry) = index.and_then(|index| self.window.get_mut(index)) else { return };
        *entry = Entry { op: None, acked: entry.acked.max(acked) };
        while let Some(&Entry { op: None, acked }) = self.window.front() {
            self.window.pop_front();
            if self.runs.back().is_none_or(|run| run.acked != acked) {
                self.push_run(Run { first_entry: self.window_start, acked });
            }
            self.window_start += 1;
        }
    }

    fn push_run(&mut self, run: Run) {
        if self.runs.len() >= RUNS_MAX
            && let Some(oldest) = self.runs.pop_front()
            && let Some(next) = self.runs.front_mut()
        {
            *next = Run { first_entry: oldest.first_entry, acked: oldest.acked.min(next.acked) };
        }
        self.runs.push_back(run);
    }

    /// The number that the next new entry will get.
    fn next_number(&self) -> u64 {
        self.window_start + self.window.len() as u64
    }

    /// The lowest count among the entries `first..=last`, and whether any of them is open. The callback
    /// `current_count` supplies the count of an open entry. The result is `None` if the range is empty or
    /// extends past the newest entry.
    fn lowest_count(&self, first: u64, last: u64, current_count: impl Fn(OpId) -> u8) -> Option<(u8, bool)> {
        if first > last || last >= self.next_number() {
            return None;
        }
        let first_run_index = if first < self.window_start {
            self.runs.partition_point(|run| run.first_entry <= first) - 1
        } else {
            self.runs.len()
        };
        let runs = self.runs.range(first_run_index..).take_while(|run| run.first_entry <= last);
        let index = |number: u64| usize::try_from(number.saturating_sub(self.window_start)).ok();
        let entries = self.window.range(index(first)?..index(last + 1)?);
        let entries = entries.map(|entry| (entry.op.map_or(entry.acked, &current_count), entry.op.is_some()));
        runs.map(|run| (run.acked, false)).chain(entries).reduce(|a, b| (a.0.min(b.0), a.1 || b.1))
    }
}

impl Coordinator {
    /// Returns a copy of `receipt` with the current number of acknowledgments. That number never decreases.
    /// If the receipt was issued by another ledger, for example before a restart, the copy has the same
    /// count, marked as final.
    #[must_use]
    pub fn refresh_receipt(&self, receipt: Receipt) -> Receipt {
        let current_count = |op| {
            let in_flight =
                self.operations.get(op).expect("an entry is closed when its operation is removed");
            ack_count(&in_flight.operation).expect("ledger entry for an operation without rows")
        };
        let range = receipt.pending_entries.filter(|range| range.ledger == self.ledger_id());
        match range.and_then(|range| self.ledger.lowest_count(range.first, range.last, current_count)) {
            Some((acked, is_open)) => Receipt {
                ack_count: acked.max(receipt.ack_count),
                pending_entries: range.filter(|_| is_open),
            },
            None => Receipt::finalized(receipt.ack_count),
        }
    }

    fn ledger_id(&self) -> LedgerId {
        let config = &self.env.config;
        LedgerId { node: config.node, process_id: config.process_id, worker: config.worker_index }
    }

    /// The receipt for the rows that `op` has written, if any. If `keeps_counting` is set, a ledger entry is
    /// opened to count the acknowledgments that arrive later.
    pub(super) fn issue_receipt(&mut self, op: OpId, keeps_counting: bool) -> Option<Receipt> {
        let ledger = self.ledger_id();
        let in_flight = self.operations.get_mut(op)?;
        if let AnyOperation::Forward(forward) = &in_flight.operation {
            return forward.receipt;
        }
        let ack_count = ack_count(&in_flight.operation)?;
        in_flight.ledger_entry = keeps_counting.then(|| self.ledger.open(op, ack_count));
        let pending_entries =
            in_flight.ledger_entry.map(|number| LedgerRange { ledger, first: number, last: number });
        Some(Receipt { ack_count, pending_entries })
    }

    /// Closes ledger entry `number` with the final acknowledgment count of `operation`, which is being
    /// removed.
    pub(super) fn close_ledger_entry(&mut self, number: u64, operation: &AnyOperation) {
        self.ledger.close(number, ack_count(operation).expect("ledger entry for an operation without rows"));
    }
}

fn ack_count(operation: &AnyOperation) -> Option<u8> {
    operation.acknowledged().map(|acked| u8::try_from(acked).unwrap_or(u8::MAX))
}

/// The receipt to report with `outcome`, given the `receipt` that was issued to the operation. An operation
/// that was rejected or has failed reports no receipt, unless it has timed out, in which case its write may
/// have been stored.
pub(super) fn receipt_for(outcome: &Outcome, receipt: Option<Receipt>) -> Option<Receipt> {
    match outcome {
        Outcome::Failed(Failure::Timeout { .. }) => receipt.or(Some(Receipt::UNKNOWN)),
        Outcome::Failed(_) | Outcome::Rejected(_) => None,
        _ => receipt,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queries `ledger` as if every open entry had two acknowledgments.
    fn lowest_count(ledger: &Ledger, first: u64, last: u64) -> Option<(u8, bool)> {
        ledger.lowest_count(first, last, |_| 2)
    }

    fn add_closed_entry(ledger: &mut Ledger, acked: u8) -> u64 {
        let number = ledger.open(OpId::default(), 1);
        ledger.close(number, acked);
        number
    }

    #[test]
    fn querying_a_range_returns_the_lowest_count_among_its_entries() {
        let (mut ledger, counts) = (Ledger::default(), [3, 3, 1, 3, 2, 2, 3, 2, 3, 1, 3]);
        let open_number = 7;
        for (number, acked) in counts.into_iter().enumerate() {
            if number == open_number {
                ledger.open(OpId::default(), 1)
            } else {
                add_closed_entry(&mut ledger, acked)
            };
        }
        for last in 0..counts.len() {
            for first in 0..=last {
                let expected =
                    (*counts[first..=last].iter().min().unwrap(), (first..=last).contains(&open_number));
                assert_eq!(
                    lowest_count(&ledger, first as u64, last as u64),
                    Some(expected),
                    "{first}..={last}"
                );
            }
        }
        assert_eq!(lowest_count(&ledger, 3, 11), None);
        assert_eq!(lowest_count(&ledger, 0, u64::MAX), None);
    }

    #[test]
    fn fully_replicated_writes_take_constant_memory() {
        let mut ledger = Ledger::default();
        (0..100_000).for_each(|_| _ = add_closed_entry(&mut ledger, 3));
        assert_eq!((ledger.runs.len(), ledger.window.len()), (1, 0));
        assert_eq!(lowest_count(&ledger, 0, 0), Some((3, false)));
    }

    #[test]
    fn exceeding_a_size_limit_lowers_only_the_oldest_counts() {
        let mut ledger = Ledger::default();
        let oldest_entry = ledger.open(OpId::default(), 1);
        for _ in 0..WINDOW_ENTRIES_MAX {
            add_closed_entry(&mut ledger, 2);
            add_closed_entry(&mut ledger, 3);
        }
        ledger.close(oldest_entry, 3);
        assert_eq!((ledger.runs.len(), ledger.window.len()), (RUNS_MAX, 0));
        assert_eq!(lowest_count(&ledger, 2, 2), Some((1, false)));
        let last = ledger.next_number() - 1;
        assert_eq!(lowest_count(&ledger, last, last), Some((3, false)));
        assert_eq!(lowest_count(&ledger, last - 1, last - 1), Some((2, false)));
    }
}
