//! Receipts for writes, which are used to implement `WAIT`. A receipt states how many nodes have acknowledged
//! a write so far, and which worker can be asked for an updated count.
//!
//! The outcome of every write comes with a receipt. If the write was forwarded to another node, that node
//! sends the receipt back with its reply. Each worker keeps a *ledger*: a table with the acknowledgment
//! counts of the recent writes that it has coordinated. While acknowledgments of a write are outstanding, the
//! receipt is *pending*, and names the write's entry in that ledger. On request, the worker
//! [refreshes](crate::coordinator::Coordinator::refresh_receipt) the receipt with the entry's current count.

use crate::node::NodeId;
use crate::wire::{Malformed, Reader, put_option};

/// Identifies the ledger of one worker of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LedgerId {
    pub node: NodeId,
    /// Identifies one run of the node (not an OS PID). After a restart, the entries of a ledger are numbered
    /// from zero again. Without this field, a receipt from before the restart could refer to the entry of an
    /// unrelated, newer write.
    pub process_id: u64,
    pub worker: u16,
}

/// The entries `first..=last` of a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerRange {
    pub ledger: LedgerId,
    pub first: u64,
    pub last: u64,
}

/// The replication state of one write, or of several that were [merged](Receipt::merge).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// At least this many nodes, fallbacks included, have acknowledged each row of each write.
    pub ack_count: u8,
    /// The ledger entries that track further acknowledgments; `None` if `ack_count` is final.
    pub pending_entries: Option<LedgerRange>,
}

impl Receipt {
    /// The receipt of a write that may have been applied, but that no replica is known to hold.
    pub const UNKNOWN: Receipt = Receipt::finalized(0);

    /// A receipt whose count is final.
    #[must_use]
    pub const fn finalized(ack_count: u8) -> Receipt {
        Receipt { ack_count, pending_entries: None }
    }

    /// The ledger that can refresh this receipt; `None` if its count is final.
    #[must_use]
    pub fn ledger(&self) -> Option<LedgerId> {
        self.pending_entries.map(|range| range.ledger)
    }

    /// Combines two receipts into one that covers the writes of both, with the lower of the two counts.
    ///
    /// Refreshing the merged receipt never yields a higher count than refreshing the two separately, but it
    /// can yield a lower one, for two reasons. First, the merged range also includes any unrelated entries
    /// between the two ranges, and those entries may have fewer acknowledgments. Second, unless both receipts
    /// are pending in the same ledger, the merged count is final, so later acknowledgments do not raise it.
    #[must_use]
    pub fn merge(self, other: Receipt) -> Receipt {
        let ranges = self.pending_entries.zip(other.pending_entries).filter(|(a, b)| a.ledger == b.ledger);
        let pending_entries =
            ranges.map(|(a, b)| LedgerRange { first: a.first.min(b.first), last: a.last.max(b.last), ..a });
        Receipt { ack_count: self.ack_count.min(other.ack_count), pending_entries }
    }

    /// Appends the encoded receipt to `out`: `ack_count`, and then, if the receipt is pending, the ledger ID
    /// (node, process and worker) and the first and last entry numbers.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.ack_count);
        put_option(out, self.pending_entries, |out, LedgerRange { ledger, first, last }| {
            out.extend(ledger.node.0.to_le_bytes());
            out.extend(ledger.process_id.to_le_bytes());
            out.extend(ledger.worker.to_le_bytes());
            out.extend(first.to_le_bytes());
            out.extend(last.to_le_bytes());
        });
    }

    /// Reads the output of [`Receipt::encode`].
    pub fn read(reader: &mut Reader<'_>) -> Result<Receipt, Malformed> {
        let ack_count = reader.u8()?;
        let pending_entries = reader.option(|reader| {
            let ledger =
                LedgerId { node: NodeId(reader.u64()?), process_id: reader.u64()?, worker: reader.u16()? };
            let (first, last) = (reader.u64()?, reader.u64()?);
            if first <= last { Ok(LedgerRange { ledger, first, last }) } else { Err(Malformed) }
        })?;
        Ok(Receipt { ack_count, pending_entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending_receipt(ack_count: u8, worker: u16, first: u64, last: u64) -> Receipt {
        let ledger = LedgerId { node: NodeId(1), process_id: u64::MAX, worker };
        Receipt { ack_count, pending_entries: Some(LedgerRange { ledger, first, last }) }
    }

    #[test]
    fn a_receipt_round_trips_and_a_truncated_one_is_rejected() {
        for receipt in [Receipt::UNKNOWN, pending_receipt(2, 7, 5, 9)] {
            let mut bytes = Vec::new();
            receipt.encode(&mut bytes);
            assert!(
                (0..bytes.len()).all(|length| Receipt::read(&mut Reader::new(&bytes[..length])).is_err())
            );
            bytes.push(42);
            let mut reader = Reader::new(&bytes);
            assert_eq!((Receipt::read(&mut reader), reader.take_remaining()), (Ok(receipt), &[42][..]));
        }
    }

    #[test]
    fn a_merged_receipt_is_pending_only_if_both_receipts_are_pending_in_the_same_ledger() {
        assert_eq!(
            pending_receipt(2, 1, 9, 9).merge(pending_receipt(1, 1, 3, 4)),
            pending_receipt(1, 1, 3, 9)
        );
        assert_eq!(pending_receipt(2, 1, 9, 9).merge(pending_receipt(1, 2, 3, 4)), Receipt::finalized(1));
        assert_eq!(pending_receipt(2, 1, 9, 9).merge(Receipt::finalized(3)), Receipt::finalized(2));
    }
}
