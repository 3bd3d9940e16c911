//! RPCs that the shells of other nodes handle: pub/sub requests ([`crate::channels`]) and forwarded
//! transactions.

use gyre_storage::KeyRef;

use super::Coordinator;
use super::context::Context;
use super::kept::NO_KEY;
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::shell::{Shell, Tag};
use crate::level::{Consistency, Quorums};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::time::Now;

impl Coordinator {
    /// Sends the request `payload` to each of `nodes`. Ends in [`Outcome::RpcReplies`], with the replies of the live
    /// nodes that respond in time.
    pub fn ask(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, nodes: Vec<NodeId>, step: Vec<u8>) {
        self.begin_asking(
            shell,
            now,
            tag,
            AskOp { step, is_run: false, awaited: nodes, answers: Vec::new() },
        );
    }

    /// Runs `commands` as one transaction on `node`. Ends like [`send_rpc`](Coordinator::send_rpc). Without a reply,
    /// the outcome is unknown.
    pub fn run_at(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, node: NodeId, commands: Vec<u8>) {
        let ask = AskOp { step: commands, is_run: true, awaited: vec![node], answers: Vec::new() };
        self.begin_asking(shell, now, tag, ask);
    }

    fn begin_asking(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, ask: AskOp) {
        let origin = Origin::admin(tag, Consistency::One);
        self.begin(shell, now, origin, NO_KEY, AnyOperation::Ask(Box::new(ask)));
    }

    /// The node that runs transactions whose first key is `key`: the key's primary. Returns `None` if no
    /// candidate is alive.
    pub fn leader_of(&self, key: KeyRef<'_>, quorums: Quorums) -> Option<NodeId> {
        self.env.replicas(key, quorums).leaders().next()
    }

    /// The writer ID under which this node modifies the collection at `key`.
    pub fn pusher(&self, key: KeyRef<'_>) -> u64 {
        self.env.pusher(key.slot())
    }
}

#[derive(Debug)]
pub(crate) struct AskOp {
    step: Vec<u8>,
    /// Whether the request is a transaction.
    is_run: bool,
    awaited: Vec<NodeId>,
    answers: Vec<(NodeId, Vec<u8>)>,
}

impl AskOp {
    fn advance(&mut self) -> Action {
        if !self.awaited.is_empty() {
            return Action::Wait;
        }
        Action::Finish(Outcome::Told(std::mem::take(&mut self.answers)))
    }
}

impl Operation for AskOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        let (step, request) = (std::mem::take(&mut self.step), cx.op.request(0));
        let bytes = &step[..];
        let message =
            if self.is_run { Message::Run { request, bytes } } else { Message::Channels { request, bytes } };
        self.awaited.retain(|node| cx.send(*node, &message));
        self.advance()
    }

    fn on_response(&mut self, _: &mut Context<'_>, response: Response) -> Action {
        if let Some(at) = self.awaited.iter().position(|node| *node == response.from) {
            self.awaited.swap_remove(at);
            if let Content::Told(answer) = response.content {
                self.answers.push((response.from, answer));
            }
        }
        self.advance()
    }

    /// Ends with the replies received so far.
    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        self.awaited.clear();
        self.advance()
    }
}
