//! Passes the [receipts](gyre_cluster::receipt) of a command's writes to the client's connection, where
//! `WAIT` uses them. A receipt states how many nodes have acknowledged a write.
//!
//! The response to a forwarded request carries its *effects*: the receipts, and the changed keys that must be
//! invalidated in client-side caches.

use std::rc::Rc;

use gyre_cluster::outcome::Outcome;
use gyre_cluster::receipt::Receipt;
use gyre_cluster::tracking::UNKNOWN_VERSION;
use gyre_cluster::wire::{Malformed, Reader, put_length_prefixed};
use gyre_storage::{KeyRef, varint};

use crate::client::acknowledgments::Acknowledgments;
use crate::client::state::CommandContext;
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
        CommandContext { connection_index: u32::MAX, effects: Rc::default(), ..self.clone() }
    }

    /// Appends the receipts and the changed keys of a forwarded request to its response.
    pub fn encode_effects(&self, out: &mut Vec<u8>) {
        self.effects.acknowledgments.take().encode(out);
        let changed_keys = self.effects.changed_keys.take();
        varint::put(out, changed_keys.len() as u64);
        for (db, key) in changed_keys {
            out.push(db);
            put_length_prefixed(out, &key);
        }
    }

    /// Adds the [effects](Self::encode_effects) at the start of `response` to this context, and returns the
    /// rest.
    pub fn merge_effects<'a>(&self, response: &'a [u8]) -> Result<&'a [u8], Malformed> {
        let (acknowledgments, rest) = Acknowledgments::decode(response)?;
        self.add_receipts(acknowledgments.receipts());
        let mut reader = Reader::new(rest);
        for _ in 0..reader.varint()? {
            self.effects.changed_keys.borrow_mut().insert((reader.u8()?, reader.length_prefixed()?.to_vec()));
        }
        Ok(reader.take_remaining())
    }

    /// Invalidates the client-side cache entries for the keys that the client's transactions have changed.
    /// Some of those transactions may not have committed yet, so the keys are kept for the next call.
    pub async fn invalidate_changed_keys(&self) {
        if self.effects.changed_keys.borrow().is_empty() {
            return;
        }
        self.invalidate(|table| {
            let changed_keys = self.effects.changed_keys.borrow();
            table.on_writes(changed_keys.iter().map(|(db, key)| (KeyRef::new(*db, key), UNKNOWN_VERSION)))
        })
        .await;
    }
}
