//! Passes the [receipts](gyre_cluster::receipt) of a command's writes to the client's connection, where
//! `WAIT` uses them. A receipt states how many nodes have acknowledged a write.

use std::rc::Rc;

use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;

use super::CommandContext;
use crate::client::acknowledgments::Acknowledgments;
use crate::worker::OutcomeFuture;

impl CommandContext {
    /// Awaits the outcome of `write`, and keeps its receipt for `WAIT`.
    pub async fn await_write(&self, write: OutcomeFuture) -> Outcome {
        let (outcome, receipt) = write.with_receipt().await;
        self.add_receipts(receipt);
        outcome
    }

    /// Stores `receipts` in the connection, or in the command's context if the connection is on another
    /// worker or node.
    pub fn add_receipts(&self, receipts: impl IntoIterator<Item = Receipt>) {
        for receipt in receipts {
            match self.connection() {
                Some(connection) => connection.session.borrow_mut().acknowledgments.add(receipt),
                None => self.effects.acknowledgments.borrow_mut().add(receipt),
            }
        }
    }

    /// A copy of this context that discards receipts. The copy is for read-only commands that are sent to the
    /// key's primary as read-modify-writes. If such a command timed out, its receipt would look like that of
    /// an unacknowledged write, and would lower the count that `WAIT` returns.
    pub fn without_receipts(&self) -> CommandContext {
        CommandContext { connection_index: u32::MAX, effects: Rc::default(), ..self.copy() }
    }

    /// Removes and returns the receipts of a command whose client is connected to another worker or node. The
    /// caller sends the receipts to that worker or node together with the command's reply.
    pub fn take_receipts(&self) -> Acknowledgments {
        self.effects.acknowledgments.take()
    }
}
