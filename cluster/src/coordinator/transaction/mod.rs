//! Atomic commit of transactions: two-phase commit with durable intents, whose outcome is decided by
//! [Paxos](crate::transaction::paxos). `docs/decisions/atomic-commit.md` has the reasons.
//!
//! | file | what |
//! |---|---|
//! | `commit` | the coordinator: prepare, propose, apply |
//! | `prepare` | a participant locks and validates its keys |
//! | `table` | the unfinished transactions of a node, and the keys that their intents block |
//! | `participant` | a node handles a request, persists the result, and applies or discards its intent |
//! | `log` | how the table is laid out on disk |
//! | `recovery` | a node finishes a transaction whose coordinator does not |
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

/// What one worker keeps about transactions, beside the [`TransactionTable`] of its node.
#[derive(Debug, Default)]
pub(crate) struct Housekeeping {
    /// When the table is next checked for overdue transactions; `None` if it was empty then.
    check_at: Option<MonoMicros>,
    /// Log entries to be deleted. They join the next write, so that a deletion costs no write of its own.
    obsolete: Vec<LogKey>,
    blocked_reads: Vec<BlockedRead>,
    retry_reads_at: MonoMicros,
}

impl Housekeeping {
    /// When the worker must tick next for it.
    pub(crate) fn next_deadline(&self) -> Option<MonoMicros> {
        let reads = (!self.blocked_reads.is_empty()).then_some(self.retry_reads_at);
        self.check_at.into_iter().chain(reads).min()
    }

    /// A peer has failed: if there are transactions, they are checked at the next tick.
    pub(crate) fn check_soon(&mut self, now: MonoMicros) {
        self.check_at = self.check_at.map(|_| now);
    }
}
