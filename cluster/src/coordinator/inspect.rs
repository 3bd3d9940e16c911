//! `GYRE REPLICAS`: shows an operator each replica's record of a key, without writing anything, not even a
//! read repair.

use gyre_storage::KeyRef;

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::shell::{ReadMode, Shell, Tag};
use crate::level::{Consistency, QuorumMode, Scope};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome, ReplicaState};
use crate::time::Now;

impl Coordinator {
    /// Reads the record of `key` from every replica. On success, the outcome is [`Outcome::Replicas`].
    pub fn inspect_replicas(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>) {
        let inspect = AnyOperation::Inspect(Box::default());
        self.start_operation(shell, now, Origin::admin_operation(tag, Consistency::One), key, inspect);
    }
}

#[derive(Debug, Default)]
pub(crate) struct InspectOp {
    /// Each replica's state; `None` while its reply is outstanding.
    states: Vec<(NodeId, Option<ReplicaState>)>,
}

impl InspectOp {
    /// Finishes the operation once every replica has replied or failed.
    fn advance(&mut self) -> Action {
        if self.states.iter().any(|(_, state)| state.is_none()) {
            return Action::Wait;
        }
        let states = self.states.drain(..).filter_map(|(node, state)| Some((node, state?)));
        Action::Finish(Outcome::Replicas(states.collect()))
    }
}

impl Operation for InspectOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if !cx.env.clock.is_trusted() {
            return Action::fail(Failure::ClockUnverified);
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        let (key, request, level) = (cx.key, cx.op.request(0), Consistency::One.into());
        // Ask only the key's own replicas and no fallbacks, but include the replicas whose disks are full.
        let replicas = cx.env.replicas(key, Scope::Global, QuorumMode::Strict).with_disk_full_owners();
        for (index, node) in replicas.iter() {
            let state = if cx.is_self(node) {
                cx.read_local(0, ReadMode::Record, level).map(ReplicaState::Record)
            } else if cx.send(node, &Message::Read { request, level, key }) {
                None
            } else {
                Some(ReplicaState::Unresponsive)
            };
            self.states.push((replicas.owner(index), state));
        }
        self.advance()
    }

    fn on_response(&mut self, _: &mut Context<'_>, response: Response) -> Action {
        let replica = self.states.iter_mut().find(|(replica, _)| *replica == response.from);
        if let Some((_, state @ None)) = replica {
            *state = Some(match response.body {
                ResponseBody::Found(record) => ReplicaState::Record(record),
                _ => ReplicaState::Unresponsive,
            });
        }
        self.advance()
    }

    /// Finishes the operation with the replies received so far.
    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        for (_, state) in &mut self.states {
            state.get_or_insert(ReplicaState::Unresponsive);
        }
        self.advance()
    }
}
