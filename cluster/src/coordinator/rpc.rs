//! RPCs whose payload the coordinator does not interpret. There are two kinds: pub/sub requests
//! ([`crate::pubsub`]) and forwarded transactions. On the receiving node, the shell (the I/O layer) handles
//! both.

use gyre_storage::{KeyRef, Version};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::rmw_buf::NO_KEY;
use super::shell::{Shell, Tag};
use crate::level::{Consistency, QuorumMode, Scope};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::Outcome;
use crate::shipping::{Delivery, Ticket};
use crate::time::Now;

impl Coordinator {
    /// Sends the request `payload` to each of `nodes`. The outcome is [`Outcome::RpcReplies`], which contains
    /// the replies of the live nodes that respond in time.
    pub fn send_rpc(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        nodes: Vec<NodeId>,
        payload: Vec<u8>,
    ) {
        self.begin_rpc(
            shell,
            now,
            tag,
            RpcOp { payload, is_transaction: false, awaited_nodes: nodes, replies: Vec::new() },
        );
    }

    /// Runs `commands` as one transaction on `node`. Reports the same outcome as
    /// [`send_rpc`](Coordinator::send_rpc). If that outcome contains no reply, it is unknown whether the
    /// transaction has committed.
    pub fn run_transaction_on(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        node: NodeId,
        commands: Vec<u8>,
    ) {
        let rpc =
            RpcOp { payload: commands, is_transaction: true, awaited_nodes: vec![node], replies: Vec::new() };
        self.begin_rpc(shell, now, tag, rpc);
    }

    fn begin_rpc(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, rpc: RpcOp) {
        let origin = Origin::admin_operation(tag, Consistency::One);
        self.start_operation(shell, now, origin, NO_KEY, AnyOperation::Rpc(Box::new(rpc)));
    }

    /// The node that runs transactions whose first key is `key`: the key's primary. Returns `None` if no
    /// replica is alive and no fallback can be used, for example because `quorum_mode` is strict.
    pub fn primary_of(&self, key: KeyRef<'_>, quorum_mode: QuorumMode) -> Option<NodeId> {
        let is_in_transition = self.env.ring.owner_masks(key.slot()).new != 0;
        if self.env.peers.are_all_writable && self.env.peers.incomplete.is_empty() && !is_in_transition {
            return self.replicas_of(key).first().copied();
        }
        self.env.replicas(key, Scope::Local, quorum_mode).primary_candidates().next()
    }

    /// This node's ID.
    pub fn node(&self) -> NodeId {
        self.env.config.node
    }

    /// The replicas of `key` in the current ring, whether they are alive or not.
    pub fn replicas_of(&self, key: KeyRef<'_>) -> &[NodeId] {
        self.env.ring.replicas(key.slot())
    }

    /// Whether this node is one of the [replicas](Coordinator::replicas_of) of `key`.
    pub fn is_replica_of(&self, key: KeyRef<'_>) -> bool {
        self.replicas_of(key).contains(&self.node())
    }

    /// Whether this node should read a large collection at `key` itself, instead of asking the key's primary.
    pub fn reads_locally(&self, key: KeyRef<'_>) -> bool {
        let is_usable =
            || !self.env.peers.incomplete.contains(&self.node()) && self.env.is_alive(self.node());
        self.is_replica_of(key)
            && (is_usable() || self.primary_of(key, QuorumMode::Strict) == Some(self.node()))
    }

    /// Assigns a version that is later than `previous`, for a row of a transaction.
    pub fn new_version_after(&self, now: Now, previous: Version) -> Version {
        self.env.new_version_after(now, previous)
    }

    /// Whether this node has checked its clock against its peers. Until then, it must not create versions.
    pub fn is_clock_trusted(&self) -> bool {
        self.env.clock.is_trusted()
    }

    /// The setting `max-clock-skew`.
    pub fn clock_skew_ms_max(&self) -> u64 {
        self.env.clock.skew_ms_max()
    }

    /// Whether a transaction on `keys` may fail only because this node has just started or resumed: the node
    /// has not checked its clock yet, or has not yet connected to a majority of each key's replicas.
    pub fn is_warming_up<'k>(&self, now: Now, mut keys: impl Iterator<Item = KeyRef<'k>>) -> bool {
        !self.is_clock_trusted()
            || !self.env.is_liveness_known(now.mono)
                && keys
                    .any(|key| !self.env.replicas(key, Scope::Local, QuorumMode::Strict).has_live_majority())
    }

    /// The [writer ID](super::CoordinatorConfig::writer_id) that identifies this node as the author of the
    /// list elements and increments that it writes to `key`.
    pub fn writer_id(&self, key: KeyRef<'_>, scope: Scope) -> u64 {
        self.env.writer_id(key.slot(), scope)
    }
}

#[derive(Debug)]
pub(crate) struct RpcOp {
    payload: Vec<u8>,
    /// Whether the request is a forwarded transaction rather than a pub/sub request.
    is_transaction: bool,
    /// The nodes that have not replied yet.
    awaited_nodes: Vec<NodeId>,
    replies: Vec<(NodeId, Vec<u8>)>,
}

impl RpcOp {
    fn advance(&mut self) -> Action {
        if !self.awaited_nodes.is_empty() {
            return Action::Wait;
        }
        Action::Finish(Outcome::RpcReplies(std::mem::take(&mut self.replies)))
    }
}

impl Operation for RpcOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        let (payload, request) = (std::mem::take(&mut self.payload), cx.op.request(0));
        let bytes = &payload[..];
        let message = if self.is_transaction {
            Message::RunTransaction { request, bytes }
        } else {
            Message::Rpc { request, bytes }
        };
        self.awaited_nodes.retain(|node| cx.send(*node, &message));
        self.advance()
    }

    fn on_response(&mut self, _: &mut Context<'_>, response: Response) -> Action {
        if let Some(at) = self.awaited_nodes.iter().position(|node| *node == response.from) {
            self.awaited_nodes.swap_remove(at);
            if let ResponseBody::RpcReply(reply) = response.body {
                self.replies.push((response.from, reply));
            }
        }
        self.advance()
    }

    /// Finishes the operation with the replies received so far.
    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        self.awaited_nodes.clear();
        self.advance()
    }
}

/// One attempt to deliver a fragment of [shipped writes](crate::shipping) to a gateway.
#[derive(Debug)]
pub(crate) struct ShipOp {
    gateway: NodeId,
    ticket: Ticket,
    bytes: Vec<u8>,
    delivery: Delivery,
}

impl ShipOp {
    pub(super) fn new(gateway: NodeId, ticket: Ticket, bytes: Vec<u8>) -> ShipOp {
        ShipOp { gateway, ticket, bytes, delivery: Delivery::Failed }
    }
}

impl Operation for ShipOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.scans.start(cx.now.mono, cx.op);
        let (request, bytes) = (cx.op.request(0), &std::mem::take(&mut self.bytes));
        if cx.send(self.gateway, &Message::Ship { request, bytes }) { Action::Wait } else { Action::Remove }
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        if response.from != self.gateway {
            return Action::Wait;
        }
        self.delivery = match response.body {
            ResponseBody::Applied => Delivery::Acknowledged,
            ResponseBody::Conflict => {
                cx.env.record_shipping_gap(cx.now);
                Delivery::Abandoned
            }
            _ => Delivery::Failed,
        };
        Action::Remove
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::Remove
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        cx.env.config.shipping_queue.finish(self.ticket, self.delivery, cx.now.mono);
    }
}
