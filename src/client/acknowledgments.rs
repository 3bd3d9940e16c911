//! The [receipts](gyre_cluster::receipt) of a connection's writes, from which `WAIT` computes its reply.
//!
//! A *receipt* states how many nodes have acknowledged a write. While more acknowledgments may arrive, the
//! receipt is *pending*, and names an entry in a *ledger*: the table in which the coordinating worker counts
//! the acknowledgments of its recent writes. To *refresh* a receipt is to ask that worker for the current
//! count.

use std::collections::BTreeSet;

use gyre_cluster::receipt::{LedgerId, Receipt};
use gyre_cluster::wire::{Malformed, Reader};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::worker::node::Node;

/// Up to this many pending receipts are stored separately. Each further receipt is merged with the latest
/// stored receipt of the same ledger, if there is one. The merged receipt names a range of ledger entries,
/// and its count is the lowest count in that range. The range also includes any writes that other connections
/// made in between, so the count can be too low, but never too high.
const SEPARATE_RECEIPTS_MAX: usize = 64;
/// The maximum number of pending receipts. If this limit has been reached and a new receipt cannot be merged,
/// the oldest receipt is evicted. The evicted receipt's acknowledgment count is kept, but can no longer be
/// refreshed.
const RECEIPTS_MAX: usize = 256;

/// A set of receipts that takes bounded memory. Merging and evicting receipts never makes the set's
/// [count](Self::min_acked) overstate how many nodes have acknowledged any of the writes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Acknowledgments {
    /// The lowest acknowledgment count among the receipts that can no longer be refreshed.
    finalized_min_acked: Option<u8>,
    /// Receipts whose count may still rise, oldest first. One receipt is stored inline, so a set with a
    /// single receipt, such as that of a transaction, needs no allocation.
    pending: SmallVec<Receipt, 1>,
}

impl Acknowledgments {
    /// Adds the receipt of a write.
    pub fn add(&mut self, receipt: Receipt) {
        let Some(ledger) = receipt.ledger() else { return self.add_finalized(receipt.ack_count) };
        if self.pending.len() >= SEPARATE_RECEIPTS_MAX
            && let Some(latest_receipt) =
                self.pending.iter_mut().rfind(|existing| existing.ledger() == Some(ledger))
        {
            *latest_receipt = latest_receipt.merge(receipt);
            return;
        }
        if self.pending.len() >= RECEIPTS_MAX {
            let oldest_receipt = self.pending.remove(0);
            self.add_finalized(oldest_receipt.ack_count);
        }
        self.pending.push(receipt);
    }

    fn add_finalized(&mut self, acked: u8) {
        self.finalized_min_acked = Some(
            self.finalized_min_acked.map_or(acked, |finalized_min_acked| finalized_min_acked.min(acked)),
        );
    }

    /// Receipts that together cover all writes that were added: one finalized receipt with the count
    /// `finalized_min_acked`, if that field is set, followed by the pending receipts.
    pub fn receipts(&self) -> impl Iterator<Item = Receipt> {
        self.finalized_min_acked.map(Receipt::finalized).into_iter().chain(self.pending.iter().copied())
    }

    /// The lowest number of nodes that have acknowledged any one of the writes; `None` if there was no write.
    pub fn min_acked(&self) -> Option<usize> {
        self.receipts().map(|receipt| receipt.ack_count.into()).min()
    }

    /// The ledgers of the pending receipts.
    pub fn ledgers(&self) -> BTreeSet<LedgerId> {
        self.pending.iter().filter_map(Receipt::ledger).collect()
    }

    /// The pending receipts of `ledger`.
    pub fn of_ledger(&self, ledger: LedgerId) -> Acknowledgments {
        self.receipts().filter(|receipt| receipt.ledger() == Some(ledger)).collect()
    }

    /// Removes the receipts in `old` from this set, and adds their `refreshed` versions.
    pub fn replace(&mut self, old: &Acknowledgments, refreshed: &Acknowledgments) {
        self.pending.retain(|receipt| !old.pending.contains(receipt));
        refreshed.receipts().for_each(|receipt| self.add(receipt));
    }

    /// Asks this node's worker with the index `worker` to refresh the receipts, and returns the refreshed
    /// copy. All pending receipts must belong to that worker's ledger. Returns `None` if there is no such
    /// worker.
    pub async fn refresh_on_worker(&self, node: &Node, worker: u16) -> Option<Acknowledgments> {
        let (receipts, (sender, refreshed)) = (Vec::from_iter(self.receipts()), oneshot::channel());
        node.on_worker(worker.into(), move |worker| {
            let refreshed = worker
                .inspect(|core| receipts.iter().map(|&receipt| core.refresh_receipt(receipt)).collect());
            // The receiver is gone if the `WAIT` command has timed out.
            let _ = sender.send(refreshed);
        });
        refreshed.await.ok()
    }

    /// Appends the receipts to `out`, each prefixed with the byte 1, and terminates the list with the byte 0.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for receipt in self.receipts() {
            out.push(1);
            receipt.encode(out);
        }
        out.push(0);
    }

    /// Decodes the set at the start of `bytes`, and returns it with the remaining bytes.
    ///
    /// # Errors
    /// [`Malformed`] if the bytes do not start with an encoded set.
    pub fn decode(bytes: &[u8]) -> Result<(Acknowledgments, &[u8]), Malformed> {
        let mut reader = Reader::new(bytes);
        let receipts = std::iter::from_fn(|| reader.option(Receipt::read).transpose());
        Ok((receipts.collect::<Result<_, _>>()?, reader.take_remaining()))
    }
}

impl FromIterator<Receipt> for Acknowledgments {
    fn from_iter<I: IntoIterator<Item = Receipt>>(receipts: I) -> Acknowledgments {
        let mut acknowledgments = Acknowledgments::default();
        receipts.into_iter().for_each(|receipt| acknowledgments.add(receipt));
        acknowledgments
    }
}

#[cfg(test)]
mod tests {
    use gyre_cluster::node::NodeId;
    use gyre_cluster::receipt::LedgerRange;

    use super::*;

    fn ledger(node: u64) -> LedgerId {
        LedgerId { node: NodeId(node), process_id: 1, worker: 1 }
    }

    fn pending(ack_count: u8, node: u64, number: u64) -> Receipt {
        Receipt {
            ack_count,
            pending_entries: Some(LedgerRange { ledger: ledger(node), first: number, last: number }),
        }
    }

    #[test]
    fn a_bounded_number_of_receipts_covers_any_number_of_writes() {
        let acknowledgments: Acknowledgments =
            (0..1_000).map(|number| pending(2, number % 3, number)).collect();
        assert_eq!(
            (acknowledgments.pending.len(), acknowledgments.finalized_min_acked),
            (SEPARATE_RECEIPTS_MAX, None)
        );
        for number in 0..1_000 {
            let ledger_receipts = acknowledgments.of_ledger(ledger(number % 3));
            let mut ranges = ledger_receipts.receipts().filter_map(|receipt| receipt.pending_entries);
            assert!(ranges.any(|range| (range.first..=range.last).contains(&number)), "{number}");
        }
    }

    #[test]
    fn an_evicted_receipt_is_still_included_in_the_minimum_count() {
        let acknowledgments: Acknowledgments =
            (0..1_000).map(|node| pending(if node == 0 { 1 } else { 2 }, node, 0)).collect();
        assert_eq!((acknowledgments.pending.len(), acknowledgments.min_acked()), (RECEIPTS_MAX, Some(1)));
    }

    #[test]
    fn the_count_remains_the_minimum_over_all_ledgers_after_each_refresh() {
        let mut acknowledgments: Acknowledgments = [pending(1, 1, 0), pending(2, 2, 0)].into_iter().collect();
        let fully_acknowledged = Acknowledgments::from_iter([Receipt::finalized(3)]);
        acknowledgments.replace(&acknowledgments.of_ledger(ledger(1)), &fully_acknowledged);
        assert_eq!(acknowledgments.min_acked(), Some(2));
        acknowledgments.replace(&acknowledgments.of_ledger(ledger(2)), &fully_acknowledged);
        assert_eq!(acknowledgments, fully_acknowledged);
    }

    #[test]
    fn a_set_round_trips_through_encoding() {
        let acknowledgments: Acknowledgments =
            [pending(1, 1, 0), Receipt::finalized(2)].into_iter().collect();
        let mut bytes = Vec::new();
        acknowledgments.encode(&mut bytes);
        assert!((0..bytes.len()).all(|length| Acknowledgments::decode(&bytes[..length]).is_err()));
        assert_eq!(Acknowledgments::decode(&bytes), Ok((acknowledgments, &[][..])));
    }
}
