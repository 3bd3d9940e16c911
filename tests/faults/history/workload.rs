//! The interface of a workload, the operations of a history, and the anomalies that a checker can report.

use std::fmt::Debug;
use std::time::Duration;

use super::session::{Outcome, Session};
use crate::rng::Rng;

/// Generates, executes and checks the operations on one *key group*: the keys that share a prefix.
///
/// No operation spans two groups. Each group can therefore be treated as a single object and checked on its
/// own, because a history is linearizable if the history of each object is (the locality property; Herlihy
/// and Wing, 1990).
pub(super) trait Workload: Sync {
    type Input: Debug + Send;
    type Output: Debug + Send;

    fn name(&self) -> &'static str;
    /// A random operation. `id` is unique within the key group.
    fn generate(&self, rng: &mut Rng, id: i64) -> Self::Input;
    /// An operation that reads the whole key group atomically.
    fn final_read() -> Self::Input;
    /// The kind of operation that `input` is, such as "Lua" or "MULTI". The report counts operations by kind.
    fn label(input: &Self::Input) -> &'static str;
    fn execute(session: &mut Session, prefix: &str, input: &Self::Input) -> Outcome<Self::Output>;
    /// Checks the history of one key group. The last operation of the history is an acknowledged
    /// [`Workload::final_read`], which was invoked after all other operations had completed.
    fn check(history: &[Operation<Self::Input, Self::Output>]) -> Vec<Violation>;
}

/// One entry of a history. Times are measured from the start of the run, on the test's monotonic clock.
#[derive(Debug)]
pub(super) struct Operation<I, O> {
    #[expect(dead_code, reason = "only read by `Debug`, when an anomaly is reported")]
    pub(super) node: usize,
    pub(super) invoked_at: Duration,
    pub(super) completed_at: Duration,
    pub(super) input: I,
    pub(super) outcome: Outcome<O>,
}

impl<I, O> Operation<I, O> {
    /// An operation of a hand-written history, with times in seconds.
    pub(super) fn with_times(invoked_at: u64, completed_at: u64, input: I, outcome: Outcome<O>) -> Self {
        let [invoked_at, completed_at] = [invoked_at, completed_at].map(Duration::from_secs);
        Operation { node: 0, invoked_at, completed_at, input, outcome }
    }

    /// Real-time order: whether this operation was acknowledged before `other` was invoked.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.outcome.is_ok() && self.completed_at < other.invoked_at
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Anomaly {
    /// An acknowledged write is missing from the final state.
    LostWrite,
    /// A list contains an element twice.
    DuplicateWrite,
    /// A write of a rejected transaction is visible (Adya's G1a).
    AbortedWrite,
    /// The state contains a write that no operation accounts for.
    UnexplainedWrite,
    /// The final state contains some, but not all, writes of a transaction.
    PartialTransaction,
    /// A list, or the length that RPUSH returned, contradicts the final order of the list.
    IncompatibleOrder,
    /// A key's value differs between two steps of a transaction, although the transaction did not write the
    /// key in between.
    InternalInconsistency,
    /// The dependency graph has a cycle, so the history is not strictly serializable.
    Cycle,
    /// The sum of the account balances is not 0.
    WrongTotal,
    /// Two increments returned the same value.
    DuplicateReply,
    /// A GET returned a lower value than an earlier increment had returned.
    StaleRead,
    /// A GET returned a lower value than an earlier GET had returned.
    NonMonotonicRead,
}

/// An anomaly, and a description of the operations that show it.
pub(super) type Violation = (Anomaly, String);

/// The distinct anomalies among `violations`, in declaration order.
pub(super) fn anomalies(violations: &[Violation]) -> Vec<Anomaly> {
    let mut anomalies: Vec<Anomaly> = violations.iter().map(|(anomaly, _)| *anomaly).collect();
    anomalies.sort_unstable();
    anomalies.dedup();
    anomalies
}
