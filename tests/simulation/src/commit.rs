//! Group commit: writes the rows of one event-loop iteration to disk as a batch, then notifies the waiting
//! operations.

use gyre_cluster::coordinator::Ticket;
use gyre_cluster::message::Reason;
use gyre_storage::{Batch, Hlc, Record, StorageError};

use crate::checkers::owed::Promise;
use crate::checkers::receipts::RowId;
use crate::node::Node;
use crate::queue::Micros;
use crate::surroundings::Env;

/// A batch of uncommitted rows, and the operations that wait for it.
#[derive(Default)]
pub(crate) struct Pending {
    pub(crate) batch: Batch,
    pub(crate) waiting: Vec<Waiting>,
    /// A copy of the rows, for a planted bug that needs them.
    pub(crate) rows: Vec<(Vec<u8>, Record)>,
    /// The keys and versions of the rows in the batch.
    pub(crate) row_ids: Vec<RowId>,
    /// The hints in the batch.
    pub(crate) hints: Vec<Promise>,
    /// Whether the batch's commit is scheduled.
    pub(crate) is_open: bool,
    pub(crate) last_commit_at: Micros,
}

/// An operation that waits for a row to be committed.
pub(crate) struct Waiting {
    pub(crate) ticket: Ticket,
    /// For a string write or a deletion, the key hash and the row's timestamp.
    pub(crate) string: Option<(u64, Hlc)>,
}

impl Node {
    /// Commits a worker's batch and notifies the waiting operations.
    pub(crate) fn commit(&mut self, env: &mut Env, worker: usize) {
        let Some(process) = &mut self.process else { return };
        let pending = &mut process.workers[worker].pending;
        let waiting = std::mem::take(&mut pending.waiting);
        let rows = std::mem::take(&mut pending.rows);
        let hints = std::mem::take(&mut pending.hints);
        pending.is_open = false;
        let stored = process.store.commit(&mut pending.batch).map_err(|error| match error {
            StorageError::Full { .. } => Reason::NO_ROOM,
            _ => Reason::Storage,
        });
        let is_stored = stored.is_ok();
        let row_ids = std::mem::take(&mut pending.row_ids);
        if is_stored {
            env.receipts.stored(self.index, row_ids, env.queue.now());
        }
        for hint in hints {
            if is_stored { env.owed.kept(hint) } else { env.owed.excuse(hint.key, hint.version) }
        }
        process.distortion.committed(rows);
        env.commits += 1;
        self.tell_applied(env, worker, waiting, stored);
    }

    fn tell_applied(
        &mut self,
        env: &mut Env,
        worker: usize,
        waiting: Vec<Waiting>,
        stored: Result<(), Reason>,
    ) {
        self.step(env, worker, |core, shell, now| {
            for Waiting { ticket, string } in waiting {
                if string
                    .is_some_and(|(hash, clock)| stored.is_ok() && shell.store.is_behind_change(hash, clock))
                {
                    core.applied_behind_change(shell, now, ticket);
                } else {
                    core.applied(shell, now, ticket, stored);
                }
            }
        });
    }

    /// Planted bug: notifies the waiting operations before the batch is on disk.
    pub(crate) fn acknowledge_early(&mut self, env: &mut Env, worker: usize) {
        let Some(process) = &mut self.process else { return };
        let waiting = std::mem::take(&mut process.workers[worker].pending.waiting);
        self.tell_applied(env, worker, waiting, Ok(()));
    }
}
