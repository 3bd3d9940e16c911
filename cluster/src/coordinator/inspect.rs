//! `GYRE REPLICAS`: shows an operator each replica's record of a key, without writes or read repair.

use gyre_storage::KeyRef;

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::shell::{Shell, Tag, Wanted};
use crate::level::{Consistency, Quorums};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome, ReplicaState};
use crate::time::Now;

impl Coordinator {
    /// Reads the record of `key` from every replica. Ends in [`Outcome::Replicas`].
    pub fn replicas(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>) {
        let inspect = AnyOperation::Inspect(Box::default());
        self.begin(shell, now, Origin::admin(tag, Consistency::One), key, inspect);
    }
}

#[derive(Debug, Default)]
pub(crate) struct InspectOp {
    /// Each replica's state; `None` while its reply is outstanding.
    answers: Vec<(NodeId, Option<ReplicaState>)>,
}

impl InspectOp {
    /// Ends once every replica has replied or failed.
    fn advance(&mut self) -> Action {
        if self.answers.iter().any(|(_, answer)| answer.is_none()) {
            return Action::Wait;
        }
        let answers = self.answers.drain(..).filter_map(|(node, answer)| Some((node, answer?)));
        Action::Finish(Outcome::Replicas(answers.collect()))
    }
}

impl Operation for InspectOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if !cx.env.clock.is_settled() {
            return Action::fail(Failure::ClockUnsettled);
        }
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        let (key, request, level) = (cx.key, cx.op.request(0), Consistency::One.into());
        let replicas = cx.env.replicas(key, Quorums::Strict).with_full();
        for (index, node) in replicas.iter() {
            let answer = if cx.is_self(node) {
                cx.read_here(0, Wanted::Record, level).map(ReplicaState::Holds)
            } else if cx.send(node, &Message::Read { request, level, key }) {
                None
            } else {
                Some(ReplicaState::Silent)
            };
            self.answers.push((replicas.owner(index), answer));
        }
        self.advance()
    }

    fn on_response(&mut self, _: &mut Context<'_>, response: Response) -> Action {
        let replica = self.answers.iter_mut().find(|(replica, _)| *replica == response.from);
        if let Some((_, answer @ None)) = replica {
            *answer = Some(match response.content {
                Content::Found(record) => ReplicaState::Holds(record),
                _ => ReplicaState::Silent,
            });
        }
        self.advance()
    }

    /// Ends with the replies received so far.
    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        for (_, answer) in &mut self.answers {
            answer.get_or_insert(ReplicaState::Silent);
        }
        self.advance()
    }
}
