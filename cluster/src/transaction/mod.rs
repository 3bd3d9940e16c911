//! Transactions: atomic reads and writes of several keys, by optimistic concurrency control.
//!
//! 1. A transaction runs on a [`WriteSet`], which holds both its read set and its write set: the records that
//!    its node has read, overlaid with the transaction's own rows. The run has no external effect, so it can
//!    be discarded and repeated.
//! 2. It is [committed](crate::coordinator::Coordinator::commit) by two-phase commit. A majority of each
//!    key's replicas validates the read set and persists an [`Intent`]. The outcome is then decided by
//!    [Paxos](paxos).
//! 3. If a key has changed in the meantime, the transaction runs again.

mod intent;
pub mod paxos;
pub(crate) mod wire;
mod write_set;

pub use intent::{Intent, Part, TransactionId, TransactionMembers};
pub use write_set::{WriteSet, WriteSetEnv};
