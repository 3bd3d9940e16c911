//! Tracks a simulated client's pipelined transactions, and checks that they take effect in order.

use std::rc::Rc;

use gyre_executor::{Transaction, TransactionFlags};

use super::invariants::TransactionStatus;
use super::program::{Observations, Program};
use crate::checkers::ensure;
use crate::network::WorkerAddress;
use crate::queue::Micros;

/// One single-key command, or one or more transactions that a client has sent together.
pub(super) struct Pipeline {
    pub(super) client: usize,
    pub(super) address: WorkerAddress,
    pub(super) started_at: Micros,
    pub(super) steps: Vec<Step>,
}

/// One transaction or command of a [`Pipeline`].
pub(super) struct Step {
    pub(super) id: u64,
    pub(super) program: Program,
    pub(super) transaction: Rc<Transaction>,
    /// Whether the step may commit even if the client receives no reply. Set when a single-key command
    /// starts, and when a transaction has run all its commands or has been forwarded to another node.
    pub(super) may_have_effect: bool,
    pub(super) commit: Option<CommitPoint>,
    /// `None` while the step is in progress.
    pub(super) status: Option<TransactionStatus>,
    pub(super) observed: Observations,
}

/// The successful commit of a transaction.
#[derive(Clone, Copy)]
pub(super) struct CommitPoint {
    /// The transaction's position in the commit order of the whole run. Transactions that share a commit are
    /// numbered in their order of execution.
    pub(super) position: u64,
    pub(super) started_at: Micros,
}

impl Step {
    pub(super) fn new(id: u64, program: Program, plan: &crate::plan::RunPlan) -> Step {
        let (transaction, observed) = (Rc::new(program.transaction(id, plan)), Observations::default());
        Step { id, program, transaction, may_have_effect: false, commit: None, status: None, observed }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.status, Some(TransactionStatus::Done(_)))
    }

    /// The status after a timeout, or after a crash of the client's node.
    pub(super) fn status_without_result(&self) -> TransactionStatus {
        if self.may_have_effect { TransactionStatus::OutcomeUnknown } else { TransactionStatus::Rejected }
    }

    fn must_precede(&self, later: &Step) -> bool {
        (self.transaction.flags | later.transaction.flags).contains(TransactionFlags::ORDER)
            || self.program.keys().iter().any(|key| later.program.keys().contains(key))
    }

    /// Whether this step has read the effect of the money transfer `other`. Returns `None` if `other` is not
    /// a transfer, or if this step has not read the accounts.
    fn has_seen(&self, other: &Step) -> Option<bool> {
        let Program::Transfer { from, .. } = other.program else { return None };
        Some(self.observed.accounts.get(from)?.1.contains(&other.id))
    }
}

impl Pipeline {
    /// Checks that any two acknowledged transactions have committed in pipeline order if they share a key or
    /// if one of them has [`TransactionFlags::ORDER`]. In a serializable run, their replies must show that
    /// order too.
    pub(super) fn check_order(&self, is_serializable: bool) -> Result<(), String> {
        let done = Vec::from_iter(self.steps.iter().filter(|step| step.is_done()));
        for (index, later) in done.iter().enumerate() {
            for earlier in done[..index].iter().filter(|earlier| earlier.must_precede(later)) {
                let commits = earlier.commit.zip(later.commit);
                let numbers = earlier.observed.sequence_value.zip(later.observed.sequence_value);
                let are_replies_ordered = numbers.is_none_or(|(first, second)| first < second)
                    && later.has_seen(earlier) != Some(false)
                    && earlier.has_seen(later) != Some(true);
                ensure!(
                    commits.is_some_and(|(first, second)| first.position < second.position)
                        && (are_replies_ordered || !is_serializable),
                    "the pipelined transactions {} and {} took effect out of order",
                    earlier.id,
                    later.id
                );
            }
        }
        Ok(())
    }
}
