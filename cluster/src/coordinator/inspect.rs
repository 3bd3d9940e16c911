//! `GYRE REPLICAS`: shows an operator each replica's record of a key, without writing anything, not even a
//! read repair.

use std::collections::BTreeMap;

use gyre_storage::{KeyRef, Projection};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::shell::{ReadMode, Shell, Tag};
use crate::level::{Consistency, QuorumMode, Scope};
use crate::message::{DigestScope, Message, Reason};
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
    /// The digests of the replicas on which the key is paged.
    digests: BTreeMap<NodeId, u64>,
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
            } else if cx.send(
                node,
                &Message::Read { request, level, key: key.with_projection(Projection::WholeUnlessPaged) },
            ) {
                None
            } else {
                Some(ReplicaState::Unresponsive)
            };
            self.states.push((replicas.owner(index), state));
        }
        self.advance()
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let replica = self.states.iter_mut().find(|(replica, _)| *replica == response.from);
        if let Some((_, state @ None)) = replica {
            let (request, level, key) = (cx.op.request(0), Consistency::One.into(), cx.key);
            let mut ask = |message| (!cx.send(response.from, &message)).then_some(ReplicaState::Unresponsive);
            *state = match response.body {
                // A paged collection may not fit in memory, so request its digest, and then its other rows.
                ResponseBody::Failed(Reason::LargeCollection) => {
                    ask(Message::Digest { request, level, scope: DigestScope::Contents, key })
                }
                ResponseBody::DigestReply(digest) => {
                    self.digests.insert(response.from, digest);
                    ask(Message::Read { request, level, key: key.with_projection(Projection::NO_ELEMENTS) })
                }
                ResponseBody::Found(head) if let Some(&digest) = self.digests.get(&response.from) => {
                    Some(ReplicaState::Paged { head, digest })
                }
                ResponseBody::Found(record) => Some(ReplicaState::Record(record)),
                _ => Some(ReplicaState::Unresponsive),
            };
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
