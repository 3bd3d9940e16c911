//! Restore from a backup: writes rows with their original versions to all replicas of their key.
//!
//! A restore uses neither fallbacks nor hints. Hints have a maximum age, which is measured from the row's
//! version, so a hint for a row from an old backup would be dropped immediately.

use gyre_storage::{KeyRef, Record};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::read::send_repair;
use super::shell::{Shell, Tag};
use crate::level::{Consistency, QuorumMode, Scope};
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::time::Now;

impl Coordinator {
    /// Stores `rows`, which must not be empty, on every replica of `key`. On success, the outcome is
    /// [`Outcome::Written`]. The operation is idempotent.
    pub fn restore(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>, rows: Record) {
        let restore =
            AnyOperation::Restore(Box::new(RestoreOp { rows, needed: 0, awaited_replicas: Vec::new() }));
        self.start_operation(shell, now, Origin::admin_operation(tag, Consistency::All), key, restore);
    }
}

#[derive(Debug)]
pub(crate) struct RestoreOp {
    rows: Record,
    /// The number of replicas of the key. All of them must store the rows.
    needed: usize,
    /// The replicas that have not acknowledged the rows yet.
    awaited_replicas: Vec<NodeId>,
}

impl RestoreOp {
    /// How many replicas have stored the rows.
    pub(crate) fn acknowledged(&self) -> usize {
        self.needed - self.awaited_replicas.len()
    }
}

impl Operation for RestoreOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        let replicas = cx.env.replicas(cx.key, Scope::Global, QuorumMode::Strict);
        if let Some(failure) = cx.env.admission_error(&replicas, replicas.quorum(Consistency::All)) {
            return Action::fail(failure);
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        self.awaited_replicas = replicas.iter().map(|(_, node)| node).collect();
        self.needed = self.awaited_replicas.len();
        let request = cx.op.request(0);
        let is_sent = self.awaited_replicas.iter().all(|node| send_repair(cx, *node, request, &self.rows));
        if is_sent { Action::Wait } else { self.on_deadline(cx) }
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        if !self.awaited_replicas.contains(&response.from) {
            return Action::Wait;
        }
        if !matches!(response.body, ResponseBody::Applied | ResponseBody::Superseded { .. }) {
            return self.on_deadline(cx);
        }
        self.awaited_replicas.retain(|node| *node != response.from);
        if self.awaited_replicas.is_empty() {
            Action::Finish(Outcome::Written(self.rows.newest_version()))
        } else {
            Action::Wait
        }
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::time_out(self.needed, self.acknowledged())
    }
}
