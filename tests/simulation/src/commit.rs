//! Batched commits: a worker writes the rows of one event-loop iteration to disk as a single batch, and then
//! notifies the operations that wait for those rows.

use gyre_cluster::coordinator::CompletionTag;
use gyre_cluster::message::Reason;
use gyre_storage::{Batch, Hlc, Record, StorageError};

use crate::checkers::handoff::PendingHint;
use crate::checkers::receipts::RowId;
use crate::environment::Env;
use crate::node::Node;
use crate::queue::Micros;

/// A batch of uncommitted rows, and the operations that wait for it.
#[derive(Default)]
pub(crate) struct PendingCommit {
    pub(crate) batch: Batch,
    pub(crate) waiters: Vec<CommitWaiter>,
    /// A copy of the rows, by key name. The copy is made only if a planted bug (a deliberate defect that
    /// tests the checkers) is enabled and needs it.
    pub(crate) rows: Vec<(Vec<u8>, Record)>,
    /// The key hash and the version of each row in the batch.
    pub(crate) row_ids: Vec<RowId>,
    /// The hints in the batch.
    pub(crate) hints: Vec<PendingHint>,
    /// Whether the batch's commit is scheduled.
    pub(crate) is_scheduled: bool,
    /// The time at which the most recently scheduled commit completes. It may be in the future.
    pub(crate) last_commit_at: Micros,
}

/// An operation that waits for a row to be committed.
pub(crate) struct CommitWaiter {
    /// Tells the coordinator which of its requests the commit has completed.
    pub(crate) completion: CompletionTag,
    /// For a string write or a deletion, the hash of the key and the row's timestamp. After the commit, the
    /// worker uses them to check whether a read-modify-write with a newer version may have read the key
    /// before this row was stored. If so, the worker tells the coordinator that the write may have been
    /// superseded.
    pub(crate) register_write: Option<(u64, Hlc)>,
}

impl Node {
    /// Commits a worker's batch and notifies the waiting operations.
    pub(crate) fn commit(&mut self, env: &mut Env, worker: usize) {
        let Some(process) = &mut self.process else { return };
        let pending = &mut process.workers[worker].pending;
        let waiters = std::mem::take(&mut pending.waiters);
        let rows = std::mem::take(&mut pending.rows);
        let hints = std::mem::take(&mut pending.hints);
        pending.is_scheduled = false;
        let result = process.store.commit(&mut pending.batch).map_err(|error| match error {
            StorageError::Full { .. } => Reason::LOCAL_DISK_FULL,
            _ => Reason::Storage,
        });
        let is_stored = result.is_ok();
        let row_ids = std::mem::take(&mut pending.row_ids);
        if is_stored {
            if let Err(message) = row_ids.iter().try_for_each(|&id| env.forks.check_stored(id)) {
                env.journal.record_violation(message);
            }
            env.receipts.record_stored(self.index, row_ids, env.queue.now());
        }
        for hint in hints {
            if is_stored {
                env.handoff.record_stored_hint(hint);
            } else {
                env.handoff.exempt_row(hint.key, hint.version);
            }
        }
        process.store_bug.record_committed(rows);
        env.commits += 1;
        self.notify_waiters(env, worker, waiters, result);
    }

    fn notify_waiters(
        &mut self,
        env: &mut Env,
        worker: usize,
        waiters: Vec<CommitWaiter>,
        result: Result<(), Reason>,
    ) {
        self.step(env, worker, |core, shell, now| {
            for CommitWaiter { completion, register_write } in waiters {
                if register_write.is_some_and(|(hash, timestamp)| {
                    result.is_ok() && shell.store.may_have_newer_rmw(hash, timestamp)
                }) {
                    core.on_applied_superseded(shell, now, completion);
                } else {
                    core.on_applied(shell, now, completion, result);
                }
            }
        });
    }

    /// Implements a planted bug: notifies the waiting operations before the batch is on disk.
    pub(crate) fn acknowledge_early(&mut self, env: &mut Env, worker: usize) {
        let Some(process) = &mut self.process else { return };
        let waiters = std::mem::take(&mut process.workers[worker].pending.waiters);
        self.notify_waiters(env, worker, waiters, Ok(()));
    }
}
