//! Transactions: atomic reads and writes of several keys, by optimistic concurrency control.
//!
//! 1. A transaction runs on a [`WriteSet`], which despite its name also holds the read set: it contains every
//!    record that the transaction has read, with the transaction's own rows applied on top. Running the
//!    transaction has no external effect, so its result can be discarded and it can be run again.
//! 2. The transaction is [committed](crate::coordinator::Coordinator::commit) by two-phase commit. For each
//!    key, a majority of the replicas must confirm that the key has not changed since the transaction read
//!    it. Those replicas persist the transaction's writes as an [`Intent`], which is durable but not yet
//!    visible. The outcome is then decided by [Paxos](paxos).
//! 3. If a key has changed since it was read, the transaction runs again.

mod dependencies;
mod intent;
pub mod paxos;
pub(crate) mod wire;
mod write_set;

pub(crate) use dependencies::Dependencies;
pub(crate) use intent::{BulkPart, ExpiryAccess};
pub use intent::{Intent, TransactionId, TransactionMembers, TransactionPart};
pub use write_set::{Evaluation, EvaluationCache, SpillTask, WriteSet, WriteSetEnv};
