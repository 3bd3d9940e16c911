//! Atomic commit of transactions: two-phase commit with durable intents, whose outcome is decided by
//! [Paxos](crate::transaction::paxos). See `docs/decisions/atomic-commit.md` for the rationale.
//!
//! | file | contents |
//! |---|---|
//! | `commit` | the coordinator: prepare, propose, apply |
//! | `prepare` | a participant locks and validates its keys |
//! | `table` | the unfinished transactions of a node, and the keys that their intents block |
//! | `participant` | a node handles a request, persists the result, and applies or discards its intent |
//! | `log` | the on-disk layout of the table |
//! | `recovery` | a node finishes a transaction that its coordinator has left unfinished |
//! | `reads` | reads wait for intents |
//! | `key_locks` | the locks of several keys |

mod commit;
mod key_locks;
mod log;
mod participant;
mod prepare;
mod reads;
mod recovery;
mod table;

pub(super) use commit::CommitOp;
pub(super) use participant::Requester;
pub(super) use prepare::PrepareOp;
pub(super) use recovery::RecoveryOp;
pub use table::TransactionTable;

use self::reads::BlockedRead;
use crate::coordinator::shell::LogKey;
use crate::time::MonoMicros;

/// Per-worker transaction state, in addition to the node's shared [`TransactionTable`].
#[derive(Debug, Default)]
pub(crate) struct WorkerTransactionState {
    /// When the table is next checked for overdue transactions; `None` if it was empty at the last check.
    check_at: Option<MonoMicros>,
    /// Log entries to be deleted. They join the next write, so that a deletion costs no write of its own.
    obsolete_log_keys: Vec<LogKey>,
    blocked_reads: Vec<BlockedRead>,
    retry_reads_at: MonoMicros,
}

impl WorkerTransactionState {
    /// When the worker must next tick for this state.
    pub(crate) fn next_deadline(&self) -> Option<MonoMicros> {
        let reads = (!self.blocked_reads.is_empty()).then_some(self.retry_reads_at);
        self.check_at.into_iter().chain(reads).min()
    }

    /// Moves any pending check of the table to the next tick, because a peer has failed.
    pub(crate) fn check_soon(&mut self, now: MonoMicros) {
        self.check_at = self.check_at.map(|_| now);
    }
}
