//! Simulated clients. A client works in *steps*: it sends one or several operations to its node, waits for
//! their outcomes, and then pauses for a random *think time*. After a failure, it usually switches to another
//! node.

use gyre_cluster::coordinator::Tag;

use crate::history::{Action, OperationStatus};
use crate::network::WORKERS;
use crate::random::Random;
use crate::workload::PlannedOperation;

/// The maximum number of retries of a failed operation.
const RETRIES_MAX: u32 = 2;
/// The number of SETs per thousand that are immediately followed by another SET of the same key.
const IMMEDIATE_OVERWRITE_PER_MILLE: u64 = 300;

#[derive(Debug, Default)]
pub(crate) struct Client {
    /// The node that the client is connected to.
    pub(crate) node: usize,
    /// The worker of that node that serves the connection.
    pub(crate) worker: usize,
    /// The tags (unique numbers) of the operations whose outcomes the client is waiting for.
    pub(crate) pending_tags: Vec<Tag>,
    /// Queued operations, which run before any new one is generated.
    pub(crate) queued_operations: Vec<PlannedOperation>,
    /// Whether the client sends the queued operations immediately, without its usual pause.
    pub(crate) skips_think_time: bool,
    /// How many times the failed operation has been retried so far.
    retries: u32,
}

impl Client {
    pub(crate) fn new(random: &mut Random, nodes: usize) -> Client {
        let mut client = Client::default();
        client.reconnect(random, nodes);
        client
    }

    /// Reconnects to a random node, which may be the same one.
    pub(crate) fn reconnect(&mut self, random: &mut Random, nodes: usize) {
        self.node = random.index(nodes);
        self.worker = random.index(WORKERS);
    }

    /// Handles the outcome of operation `tag`, or the loss of the connection on which it was sent. After a
    /// success, queues any follow-up operations. After a failure, retries the operation if that is safe,
    /// usually on another node.
    pub(crate) fn handle_outcome(
        &mut self,
        random: &mut Random,
        nodes: usize,
        tag: Tag,
        planned_operation: PlannedOperation,
        status: OperationStatus,
    ) {
        self.pending_tags.retain(|pending| *pending != tag);
        match status {
            OperationStatus::Done | OperationStatus::NoEffect | OperationStatus::Pending => {
                self.retries = 0;
                if status == OperationStatus::Done {
                    let actions = follow_up_actions(random, planned_operation.action, tag);
                    self.queued_operations.extend(
                        actions.into_iter().map(|action| PlannedOperation { action, ..planned_operation }),
                    );
                    self.skips_think_time = matches!(planned_operation.action, Action::Set { .. })
                        && random.chance(IMMEDIATE_OVERWRITE_PER_MILLE);
                    if self.skips_think_time {
                        // Repeat the SET immediately, usually through another node. This tests that the
                        // second write supersedes the one just acknowledged, even if the nodes' clocks
                        // differ.
                        self.reconnect(random, nodes);
                        self.queued_operations.push(planned_operation);
                    }
                }
            }
            OperationStatus::Unavailable
            | OperationStatus::TimedOut
            | OperationStatus::Overloaded
            | OperationStatus::Lost => {
                if random.chance(700) {
                    self.reconnect(random, nodes);
                }
                // A read-modify-write is not idempotent, so retry it only if it was rejected as unavailable
                // and therefore had no effect.
                let is_safe_to_retry =
                    !planned_operation.action.is_rmw() || status == OperationStatus::Unavailable;
                if is_safe_to_retry && self.retries < RETRIES_MAX {
                    self.retries += 1;
                    self.queued_operations.push(planned_operation);
                } else {
                    self.retries = 0;
                }
            }
        }
    }

    /// Stops waiting for operation `tag`, and reconnects. Returns `false`, and does nothing, if the client
    /// was not waiting for that operation.
    pub(crate) fn give_up(&mut self, random: &mut Random, nodes: usize, tag: Tag) -> bool {
        let was_waiting = self.pending_tags.contains(&tag);
        self.pending_tags.retain(|pending| *pending != tag);
        if was_waiting {
            self.reconnect(random, nodes);
        }
        was_waiting
    }
}

/// The actions that a client runs next, after operation `tag` has successfully executed `action`. The client
/// releases the lock that it acquired, may remove the set member that it added, and may overwrite or delete
/// the siblings that it read. Sometimes it sends the same removal twice, or writes twice with the same causal
/// context, as two threads of one application might.
fn follow_up_actions(random: &mut Random, action: Action, tag: Tag) -> Vec<Action> {
    match action {
        Action::Acquire => vec![Action::Release { holder: tag }],
        Action::AddMember => match random.below(100) {
            0..50 => vec![Action::RemoveMember { added_by: tag }],
            50..60 => vec![Action::RemoveMember { added_by: tag }, Action::RemoveMember { added_by: tag }],
            _ => Vec::new(),
        },
        Action::GetSiblings => {
            let set_sibling = Action::SetSibling { context_from: Some(tag), ttl_ms: None };
            match random.below(100) {
                0..55 => vec![set_sibling],
                55..65 => vec![set_sibling, set_sibling],
                65..80 => vec![Action::DeleteSiblings { context_from: tag }],
                _ => Vec::new(),
            }
        }
        _ => Vec::new(),
    }
}
