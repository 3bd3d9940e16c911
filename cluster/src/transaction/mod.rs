//! Transactions: several keys, read and changed atomically, by optimistic concurrency control.
//!
//! 1. A transaction runs on a [`Draft`]: the records that its node has read, with the transaction's own rows on top. That has no effect
//!    outside, so it can be discarded and run again.
//! 2. It is [committed](crate::coordinator::Coordinator::commit) by two-phase commit. A majority of each key's replicas validates what
//!    the run has read and persists an [`Intent`]. The outcome is then decided by [Paxos](paxos).
//! 3. If a key has changed in the meantime, the transaction runs again.

mod draft;
mod intent;
pub mod paxos;
pub(crate) mod wire;

pub use draft::{Around, Draft};
pub use intent::{Intent, Members, Part, TransactionId};
