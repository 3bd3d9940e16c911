//! Atomic commit of transactions: two-phase commit with durable intents, whose outcome is decided by
//! [Paxos](crate::transaction::paxos). See `docs/decisions/atomic-commit.md` for the rationale.
//!
//! The *participants* of a transaction are the nodes that are asked to prepare it, normally the live replicas
//! of its keys.
//!
//! | file | contents |
//! |---|---|
//! | `commit` | how the coordinator runs the prepare, vote and apply phases |
//! | `prepare` | how a participant locks and validates the keys that it stores |
//! | `staging` | how a participant stores the chunks of bulk writes before it prepares |
//! | `recent_commits` | how the coordinator detects conflicts on keys whose quorum needs fallbacks |
//! | `table` | the table of a node's unfinished transactions, and the keys that their intents block |
//! | `participant` | how a node persists an intent and its Paxos votes, and applies or discards the intent |
//! | `log` | the *transaction log*, which is the on-disk form of that table |
//! | `recovery` | how a node finishes a transaction that the coordinator has left unfinished |
//! | `reads` | how reads wait for intents |
//! | `key_locks` | how a transaction acquires the locks of its keys |

mod commit;
mod key_locks;
mod log;
mod participant;
mod prepare;
mod reads;
mod recent_commits;
mod recovery;
mod staging;
mod table;

pub(super) use commit::CommitOp;
pub use commit::CommitRequest;
pub(super) use participant::Requester;
pub(super) use prepare::PrepareOp;
pub use recent_commits::ReadPoint;
pub(super) use recovery::RecoveryOp;
pub use table::TransactionTable;

use self::reads::BlockedRead;
use crate::coordinator::shell::{CompletionTag, LogKey};
use crate::time::MonoMicros;
use crate::transaction::TransactionId;

/// The transaction state that each worker keeps for itself. All other transaction state is in the
/// [`TransactionTable`], which all workers of a node share.
#[derive(Debug, Default)]
pub(crate) struct WorkerTransactionState {
    /// When this worker next checks the table for transactions that need recovery; `None` if the table was
    /// empty at the last check.
    check_table_at: Option<MonoMicros>,
    /// The keys of the entries that must be deleted from the transaction log. The deletions are added to the
    /// next write to the log, so that they usually need no disk write of their own.
    obsolete_log_keys: Vec<LogKey>,
    /// The staged chunks that this worker is writing, each with its transaction.
    pending_chunks: Vec<(CompletionTag, TransactionId)>,
    /// The reads that are waiting for an intent to be applied or discarded.
    blocked_reads: Vec<BlockedRead>,
    /// When to check again whether the blocked reads can proceed.
    retry_reads_at: MonoMicros,
}

impl WorkerTransactionState {
    /// When the worker must next call `Coordinator::tick`, to check the table or to retry blocked reads.
    pub(crate) fn next_deadline(&self) -> Option<MonoMicros> {
        let retry_reads_at = (!self.blocked_reads.is_empty()).then_some(self.retry_reads_at);
        self.check_table_at.into_iter().chain(retry_reads_at).min()
    }

    /// If a check of the table is scheduled, makes it due immediately. Called when a peer has failed, because
    /// the transactions that the peer coordinates must then be recovered.
    pub(crate) fn expedite_check(&mut self, now: MonoMicros) {
        self.check_table_at = self.check_table_at.map(|_| now);
    }
}
