//! How the receipts of a command's writes reach its connection.

use std::rc::Rc;

use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;

use super::CommandContext;
use crate::client::acknowledgements::Acknowledgements;
use crate::worker::OutcomeFuture;

impl CommandContext {
    /// Awaits the outcome of `write`, and keeps its receipt for `WAIT`.
    pub async fn await_write(&self, write: OutcomeFuture) -> Outcome {
        let (outcome, receipt) = write.with_receipt().await;
        self.add_receipts(receipt);
        outcome
    }

    /// Keeps `receipts` with the connection, or with the command if that runs for another worker or node.
    pub fn add_receipts(&self, receipts: impl IntoIterator<Item = Receipt>) {
        for receipt in receipts {
            match self.connection() {
                Some(connection) => connection.session.borrow_mut().acknowledgements.add(receipt),
                None => self.effects.acknowledgements.borrow_mut().add(receipt),
            }
        }
    }

    /// The same context for a read that the key's primary executes like a write. Its timeout must not lower the count of `WAIT`.
    pub fn without_receipts(&self) -> CommandContext {
        CommandContext { connection_index: u32::MAX, effects: Rc::default(), ..self.copy() }
    }

    /// Removes the receipts of a command that ran for another worker or node, to be sent with its reply.
    pub fn take_receipts(&self) -> Acknowledgements {
        self.effects.acknowledgements.take()
    }
}
