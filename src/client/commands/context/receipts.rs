//! Passes the [receipts](gyre_cluster::receipt) of a command's writes to its connection, where `WAIT` uses
//! them.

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

    /// A copy of this context that discards receipts. It is for reads that the key's primary executes like
    /// writes: if one of them times out, that must not lower the count that `WAIT` returns.
    pub fn without_receipts(&self) -> CommandContext {
        CommandContext { connection_index: u32::MAX, effects: Rc::default(), ..self.copy() }
    }

    /// Removes the receipts of a command that ran for another worker or node, to be sent with its reply.
    pub fn take_receipts(&self) -> Acknowledgments {
        self.effects.acknowledgments.take()
    }
}
