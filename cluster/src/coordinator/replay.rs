//! Hinted handoff of one key: *replays* a hint by sending the local record to the node that missed a write.

use gyre_storage::{Hlc, KeyRef, Record};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::shell::{ReadMode, Shell, Tag};
use crate::level::{Consistency, QuorumMode, Scope};
use crate::message::Message;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::time::Now;

/// Each request ID contains a *round*, a number that identifies a step of the operation. This is the round of
/// the local read.
const LOCAL_READ_ROUND: u8 = 1;
/// The round of the request that sends the record to the target.
const SEND_ROUND: u8 = 2;

impl Coordinator {
    /// Sends the newest local record of `key` to `target`, which has missed some of its rows. `missed_since`
    /// is the timestamp of the oldest row that `target` is known to have missed. The outcome is
    /// [`Outcome::Replayed`] once `target` has stored the record, with the same durability as for an ordinary
    /// write.
    pub fn replay(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        (target, missed_since): (NodeId, Hlc),
        key: KeyRef<'_>,
    ) {
        let replay =
            AnyOperation::Replay(Box::new(ReplayOp { target, missed_since, record: Record::ABSENT }));
        self.start_operation(shell, now, Origin::admin_operation(tag, Consistency::One), key, replay);
    }
}

#[derive(Debug)]
pub(crate) struct ReplayOp {
    target: NodeId,
    missed_since: Hlc,
    /// The record that was sent.
    record: Record,
}

impl ReplayOp {
    fn send(&mut self, cx: &mut Context<'_>, record: Record) -> Action {
        if record.is_absent() {
            // No rows remain to be handed off.
            return Action::Finish(Outcome::Replayed(record));
        }
        // Restart the timeout, because the local read of a large string may have used up much of it.
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        let (key, request) = (cx.key, cx.op.request(SEND_ROUND));
        // For a large collection, a replica sends only the elements that `target` may have missed. A fallback
        // deletes its rows after the handoff, so it must send all of them.
        let is_replica = cx
            .env
            .replicas(key, Scope::Local, QuorumMode::Strict)
            .owner_index_of(cx.env.config.node)
            .is_some();
        let is_large = record.bytes() > cx.env.config.large_record_bytes;
        let record =
            record.retain_elements_since(if is_replica && is_large { self.missed_since } else { Hlc::ZERO });
        self.record = record.clone();
        let is_sent = cx.send(self.target, &Message::MergeRows { request, key, record });
        if is_sent { Action::Wait } else { self.on_deadline(cx) }
    }
}

impl Operation for ReplayOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        if !cx.env.is_alive(self.target) {
            return Action::fail(Failure::Unavailable { needed: 1, alive: 0 });
        }
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        match cx.read_local(LOCAL_READ_ROUND, ReadMode::Record, Consistency::One) {
            Some(record) => self.send(cx, record),
            None => Action::Wait,
        }
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let expected_sender =
            if response.round == LOCAL_READ_ROUND { cx.env.config.node } else { self.target };
        match response.body {
            _ if response.from != expected_sender => Action::Wait,
            ResponseBody::Found(record) => self.send(cx, record),
            ResponseBody::Applied | ResponseBody::Superseded { .. } => {
                cx.env.statistics.replayed_hints += 1;
                Action::Finish(Outcome::Replayed(std::mem::take(&mut self.record)))
            }
            // The outcome is unknown: the target may have stored the record.
            _ => self.on_deadline(cx),
        }
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::time_out(1, 0)
    }
}
