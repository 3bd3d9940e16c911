//! The replica's side of the compare-and-set (CAS) that commits a read-modify-write (RMW). A replica
//! *accepts* the primary's row if its own record of the key has the digest that the primary expects.
//!
//! The key stays locked from the comparison until the row is committed. If the primary needs more than one
//! acceptor, the CAS has two phases: this replica *prepares* the row, and stores it when the primary sends
//! the decision to commit.

use bytes::Bytes;
use gyre_storage::{Body, Cell, Form, Hlc, Record, Row, UnixMillis, Version};

use super::Coordinator;
use super::context::Context;
use super::locks::{Claim, Lock, Waits};
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::shell::{LinkId, OpId, Shell, Ticket, Wanted};
use crate::level::{Consistency, Quorums};
use crate::message::{CasMode, Message, Reason, RequestId};
use crate::node::NodeId;
use crate::time::Now;

/// The round that reads the local record.
const READING: u8 = 1;
/// The round that stores the row.
const STORING: u8 = 2;

impl Coordinator {
    /// Handles a CAS request that `primary` sent over `link`. If the local record matches `condition`, stores
    /// `row`, or only prepares it, depending on `mode`.
    pub(super) fn accept(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        leader: NodeId,
        (link, request): (LinkId, RequestId),
        (mut offer, mode): (Offer, CasMode),
        row: &Row<'_>,
    ) {
        let replicas = self.env.ring.replicas(row.key.slot());
        let place = replicas.iter().position(|&replica| replica == leader).unwrap_or(replicas.len());
        let holds = mode == CasMode::Prepare;
        let waits = if mode == CasMode::Resolve { Waits::All } else { Waits::Later };
        let claim = Claim::of_change(leader, place, waits);
        let (op, key_hash) = (self.operations.next_id(), row.key.hash64());
        let lock = if self.overload().is_some() { Lock::Refused } else { shell.lock(key_hash, op, claim) };
        let cx = &mut Context::new(&mut self.env, shell, now, op, row.key);
        let look = match lock {
            Lock::Taken => offer.look(cx, link),
            Lock::Queued => Look::Later,
            Lock::Refused => Look::Apart,
        };
        match look {
            // Fast path: the common case needs no operation state.
            Look::Same if !holds => return shell.apply(Ticket::Accepted { link, request, key_hash }, row),
            Look::Same => shell.respond(link, &Message::Held { request, held: op.request(0) }),
            Look::Later => {}
            Look::Stored | Look::Apart | Look::InDoubt => {
                if lock == Lock::Taken {
                    shell.unlock(key_hash);
                }
                return shell.respond(link, &refusal(request, look));
            }
        }
        let value = match row.body {
            Body::Value(value) => HeldBody::String(shell.keep(value), None),
            Body::Formed(form, value) => HeldBody::String(shell.keep(value), Some(form)),
            Body::Tombstone => HeldBody::Fixed(Body::Tombstone),
            Body::Counter { base, sum } => HeldBody::Fixed(Body::Counter { base, sum }),
            Body::Siblings { base, set } => HeldBody::Siblings(base, shell.keep(set)),
        };
        let accept = AcceptOp {
            leader,
            link,
            request,
            offer,
            holds,
            cell: row.cell,
            expiry: row.expiry,
            value,
            phase: if look == Look::Same { Phase::Holding } else { Phase::Comparing },
            is_locked: lock == Lock::Taken,
        };
        let deadline = self.env.timers.requests.begin(now.mono, op);
        let origin = Origin::Peer { link, request };
        self.operations.insert(op, row.key, origin, deadline, AnyOperation::Accept(Box::new(accept)));
    }

    /// Commits or aborts the prepared row `prepared_id`, as `primary` has decided.
    pub(super) fn settle(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        leader: NodeId,
        (link, request): (LinkId, RequestId),
        held: RequestId,
        is_decided: bool,
    ) {
        let op = OpId::of_request(held).0;
        let phase = self.operations.get(op).and_then(|in_flight| match &in_flight.operation {
            AnyOperation::Accept(accept) if accept.link == link => Some(accept.phase),
            _ => None,
        });
        match phase {
            Some(Phase::Holding) => {
                let settled =
                    Response { from: leader, round: 0, content: Content::Settled { request, is_decided } };
                self.drive(shell, now, op, |operation, cx| operation.on_response(cx, settled));
            }
            // A duplicate message: the reply follows once the row is stored.
            Some(Phase::Storing) => {}
            // The prepared row was dropped, and another row may have been accepted since.
            _ if is_decided && request != RequestId::NONE => {
                shell.respond(link, &Message::Failed { request, reason: Reason::NotReplica });
            }
            _ => {}
        }
    }
}

/// The result of comparing the locked key with a CAS request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Look {
    /// The record has the expected digest.
    Same,
    /// The record already contains the row: the request is a duplicate.
    Stored,
    Apart,
    /// A transaction on the key is in doubt on this node.
    InDoubt,
    /// The result is not known yet: the comparison waits for the lock or for a disk read.
    Later,
}

/// The preconditions of a CAS request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    version: Version,
    /// When the RMW was requested.
    asked_at: Hlc,
    /// The expected digest: that of the record from which the primary computed the row.
    made_from: u64,
    quorums: Quorums,
    /// Whether the row is newer than every in-doubt RMW of the key. If not, the CAS fails and the primary
    /// retries with a later version.
    is_newest: bool,
}

impl Offer {
    pub(super) fn new(version: Version, asked_at: Hlc, made_from: u64, quorums: Quorums) -> Offer {
        Offer { version, asked_at, made_from, quorums, is_newest: false }
    }

    /// Compares the local record with the request that arrived over `link`.
    fn look(&mut self, cx: &mut Context<'_>, link: LinkId) -> Look {
        let (key_hash, asked_at) = (cx.key.hash64(), self.asked_at);
        if cx.shell.is_taken_over(key_hash, asked_at) {
            // The sender has missed the primary failover, and would retry unless notified.
            cx.shell.respond(link, &Message::TakeOver { key_hash, asked_at });
            return Look::Apart;
        }
        if let Some(reason) = cx.env.config.transactions.conflict(key_hash, true, self.quorums, cx.now.mono) {
            return if reason == Reason::InDoubt { Look::InDoubt } else { Look::Apart };
        }
        self.is_newest = cx.shell.begin_change(cx.key, self.version);
        cx.read_here(READING, Wanted::Versions, Consistency::One)
            .map_or(Look::Later, |record| self.compare(&record))
    }

    fn compare(self, record: &Record) -> Look {
        match () {
            () if record.newest_version() == self.version => Look::Stored,
            () if self.is_newest && record.digest() == self.made_from => Look::Same,
            () => Look::Apart,
        }
    }
}

/// The reply after the store has committed or rejected the row.
pub(super) fn answer(request: RequestId, content: &Content) -> Message<'static> {
    match *content {
        Content::Refused(reason) => Message::Failed { request, reason },
        _ => Message::Applied { request },
    }
}

/// The reply if there is nothing to store.
fn refusal(request: RequestId, look: Look) -> Message<'static> {
    match look {
        Look::Stored => Message::Applied { request },
        Look::InDoubt => Message::Failed { request, reason: Reason::InDoubt },
        _ => Message::Apart { request },
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Comparing,
    /// Prepared, and waiting for the primary's decision.
    Holding,
    Storing,
}

/// An owned row body, which outlives the receive buffer.
#[derive(Debug)]
enum HeldBody {
    String(Bytes, Option<Form>),
    Siblings(Version, Bytes),
    Fixed(Body<'static>),
}

#[derive(Debug)]
pub(crate) struct AcceptOp {
    leader: NodeId,
    link: LinkId,
    request: RequestId,
    offer: Offer,
    holds: bool,
    cell: Cell,
    expiry: Option<UnixMillis>,
    value: HeldBody,
    phase: Phase,
    is_locked: bool,
}

impl AcceptOp {
    fn looked(&mut self, cx: &mut Context<'_>, look: Look) -> Action {
        match look {
            Look::Later => Action::Wait,
            Look::Stored | Look::Apart | Look::InDoubt => self.end(cx, &refusal(self.request, look)),
            Look::Same if !self.holds => self.store(cx),
            Look::Same => {
                self.phase = Phase::Holding;
                cx.shell.respond(self.link, &Message::Held { request: self.request, held: cx.op.request(0) });
                Action::Wait
            }
        }
    }

    fn store(&mut self, cx: &mut Context<'_>) -> Action {
        self.phase = Phase::Storing;
        let body = match &self.value {
            HeldBody::String(value, form) => Body::string(value, *form),
            HeldBody::Siblings(base, set) => Body::Siblings { base: *base, set },
            HeldBody::Fixed(body) => *body,
        };
        let (version, expiry) = (self.offer.version, self.expiry);
        let row = Row { key: cx.key, cell: self.cell, version, expiry, body };
        cx.shell.apply(Ticket::Op(cx.op.request(STORING)), &row);
        Action::Wait
    }

    /// Abandons the CAS because the primary appears to have abandoned it.
    fn give_up(&self, cx: &mut Context<'_>) -> Action {
        match self.phase {
            // The primary may still be waiting for a reply.
            Phase::Comparing => self.end(cx, &Message::Apart { request: self.request }),
            Phase::Holding => {
                cx.shell.doubt(cx.key, self.offer.version);
                Action::Forget
            }
            // The lock must be held until the row is committed.
            Phase::Storing => Action::Wait,
        }
    }

    fn end(&self, cx: &mut Context<'_>, answer: &Message<'_>) -> Action {
        cx.shell.respond(self.link, answer);
        Action::Forget
    }
}

impl Operation for AcceptOp {
    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        match response.content {
            Content::Settled { request, is_decided: true } => {
                self.request = request;
                self.store(cx)
            }
            Content::Settled { .. } => Action::Forget,
            Content::Lost if response.from == self.leader => self.give_up(cx),
            _ if !cx.is_self(response.from) => Action::Wait,
            Content::Locked => {
                self.is_locked = true;
                let look = self.offer.look(cx, self.link);
                self.looked(cx, look)
            }
            Content::Found(record) | Content::Versions(record) => {
                self.looked(cx, self.offer.compare(&record))
            }
            Content::Refused(Reason::Large) => self.end(cx, &Message::Apart { request: self.request }),
            content @ (Content::Applied | Content::Overtaken { .. } | Content::Refused(_)) => {
                self.end(cx, &answer(self.request, &content))
            }
            _ => Action::Wait,
        }
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        self.give_up(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        if self.is_locked {
            cx.shell.unlock(cx.key.hash64());
        }
    }
}
