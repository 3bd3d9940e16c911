//! What an owner of keys does with a transaction of another node: it *agrees* if it holds what that has seen of all keys that it owns. Then it
//! holds the rows, and stores them when it is told so.
//!
//! Its keys are locked from the comparison until the executor says that enough nodes have the rows. If that falls silent before, this node has
//! the whole transaction, and once it has stored it, sees to it that all owners get it.

use std::sync::Arc;

use gyre_storage::{Hlc, Version};

use super::Coordinator;
use super::commit::{doubt, has_found_it, look, store};
use super::context::Context;
use super::kept::NO_KEY;
use super::key_locks::KeyLocks;
use super::locks::{Lock, Waits};
use super::operation::{Action, AnyOperation, Content, Operation, Origin, Response};
use super::shell::{LinkId, Shell, Ticket};
use crate::message::{Message, Reason, RequestId};
use crate::node::NodeId;
use crate::time::Now;
use crate::transaction::{self, Part};

/// This node's records are being read.
const COMPARING: u8 = 1;
/// The rows are being stored.
const STORING: u8 = 2;

impl Coordinator {
    /// Holds the rows of a transaction, for which `executor` asks by `link`, if all is as that has seen it.
    pub(super) fn take_unit(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        executor: NodeId,
        (link, request): (LinkId, RequestId),
        asked_at: Hlc,
        bytes: &[u8],
    ) {
        let parts = transaction::decode(bytes).unwrap_or_default();
        if parts.is_empty() || self.overload().is_some() {
            return shell.respond(link, &Message::Failed { request, reason: Reason::Overloaded });
        }
        let unit = UnitOp::new((executor, asked_at), (link, request), parts);
        self.begin(shell, now, Origin::Peer { link, request }, NO_KEY, AnyOperation::Unit(Box::new(unit)));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Locking,
    Comparing,
    /// Waiting for the executor's word.
    Holding,
    Storing,
    /// Waiting to hear that enough others have stored it.
    Stored,
}

/// A transaction of another node.
#[derive(Debug)]
pub(crate) struct UnitOp {
    executor: NodeId,
    /// When it ran first.
    asked_at: Hlc,
    link: LinkId,
    request: RequestId,
    parts: Vec<Part>,
    phase: Phase,
    /// Of the keys that this node owns.
    locks: KeyLocks,
    /// How many parts were compared.
    compared: usize,
    /// How many rows are on their way into the store, and whether one was refused.
    storing: usize,
    is_refused: bool,
    /// Nothing more is heard of the executor.
    is_left: bool,
}

impl UnitOp {
    fn new(
        (executor, asked_at): (NodeId, Hlc),
        (link, request): (LinkId, RequestId),
        parts: Vec<Part>,
    ) -> UnitOp {
        UnitOp {
            executor,
            asked_at,
            link,
            request,
            parts,
            phase: Phase::Locking,
            locks: KeyLocks::default(),
            compared: 0,
            storing: 0,
            is_refused: false,
            is_left: false,
        }
    }

    /// Whether it is one that `link` has brought.
    pub(super) fn is_of(&self, link: LinkId) -> bool {
        self.link == link
    }

    fn lock(&mut self, cx: &mut Context<'_>) -> Action {
        let rank = Version { hlc: self.asked_at, node: self.executor.0 };
        // If the executor has locked the keys as well, its others have given them up: they are being stored, or about to be called off.
        let is_locked_there = self.parts.iter().all(|part| part.owners.contains(&self.executor));
        let first = if is_locked_there { Waits::LaterOrOwn } else { Waits::Later };
        match self.locks.take(cx, rank, first, Waits::Later) {
            Lock::Taken => {}
            Lock::Queued => return Action::Wait,
            Lock::Refused => return self.is_busy(cx),
        }
        self.phase = Phase::Comparing;
        self.compare(cx)
    }

    /// This node holds something else than the run has seen.
    fn refuse(&self, cx: &mut Context<'_>) -> Action {
        cx.shell.respond(self.link, &Message::Apart { request: self.request });
        Action::Forget
    }

    /// Others have the keys.
    fn is_busy(&self, cx: &mut Context<'_>) -> Action {
        cx.shell.respond(self.link, &Message::Failed { request: self.request, reason: Reason::Busy });
        Action::Forget
    }

    fn compare(&mut self, cx: &mut Context<'_>) -> Action {
        let here = cx.env.config.node;
        while let Some(part) = self.parts.get(self.compared) {
            if part.owners.contains(&here) {
                match look(cx, part, Ticket::Versions(cx.op.request(COMPARING))) {
                    Some(true) => {}
                    Some(false) => return self.refuse(cx),
                    None => return Action::Wait,
                }
            }
            self.compared += 1;
        }
        if !self.parts.iter().any(Part::writes) {
            cx.shell.respond(self.link, &Message::Applied { request: self.request, digest: None });
            return Action::Forget;
        }
        self.phase = Phase::Holding;
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        cx.shell.respond(self.link, &Message::Held { request: self.request, held: cx.op.request(0) });
        Action::Wait
    }

    fn store(&mut self, cx: &mut Context<'_>) -> Action {
        self.phase = Phase::Storing;
        let here = cx.env.config.node;
        for part in self.parts.iter().filter(|part| part.writes() && part.owners.contains(&here)) {
            self.storing += store(cx, part, STORING);
        }
        if self.storing == 0 { self.stored(cx) } else { Action::Wait }
    }

    fn stored(&mut self, cx: &mut Context<'_>) -> Action {
        if self.is_refused {
            cx.shell.respond(self.link, &Message::Failed { request: self.request, reason: Reason::Storage });
            return Action::Forget;
        }
        self.phase = Phase::Stored;
        cx.shell.respond(self.link, &Message::Applied { request: self.request, digest: None });
        if self.is_left { self.give_up(cx) } else { Action::Wait }
    }

    /// Nothing more is heard of the executor. What is stored here goes to all others.
    fn give_up(&mut self, cx: &mut Context<'_>) -> Action {
        self.is_left = true;
        match self.phase {
            Phase::Storing => return Action::Wait,
            // It may still wait.
            Phase::Locking | Phase::Comparing => return self.is_busy(cx),
            Phase::Holding => {
                // Others may be told to store the rows.
                doubt(cx, &self.parts);
                return Action::Forget;
            }
            Phase::Stored => {}
        }
        let (here, ring) = (cx.env.config.node, Arc::clone(&cx.env.ring));
        for part in self.parts.iter().filter(|part| part.writes()) {
            // Also those that the executor could not ask.
            for owner in ring.replicas(part.key().slot()).iter().copied().filter(|owner| *owner != here) {
                let (request, record) = (RequestId::NONE, part.rows.clone());
                let is_sent = cx.send(owner, &Message::Repair { request, key: part.key(), record });
                if !is_sent && part.owners.contains(&here) {
                    cx.shell.hint(owner, part.key(), part.rows.newest_version());
                }
            }
        }
        Action::Forget
    }
}

impl Operation for UnitOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.requests.begin(cx.now.mono, cx.op);
        let here = cx.env.config.node;
        self.locks = KeyLocks::of(self.parts.iter().filter(|part| part.owners.contains(&here)));
        self.lock(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let is_own = cx.is_self(response.from);
        match (self.phase, &response.content) {
            // Others may have been told to store it, and send it here.
            (Phase::Holding, Content::Lost) => Action::Wait,
            (_, Content::Lost) if response.from == self.executor => self.give_up(cx),
            (Phase::Locking, Content::Settled { is_decided: true, .. }) => self.is_busy(cx),
            (Phase::Holding, Content::Settled { request, is_decided: true }) if *request != self.request => {
                self.request = *request;
                self.store(cx)
            }
            (Phase::Stored, Content::Settled { request: RequestId::NONE, is_decided: true }) => {
                Action::Forget
            }
            (Phase::Storing, Content::Settled { is_decided: false, .. }) => Action::Wait,
            (Phase::Stored, Content::Settled { is_decided: false, .. }) => self.give_up(cx),
            (_, Content::Settled { is_decided: false, .. }) => Action::Forget,
            (Phase::Locking, Content::Locked) => {
                self.locks.took_next();
                self.lock(cx)
            }
            (Phase::Comparing, content) if is_own && response.round == COMPARING => {
                let is_same = self.parts.get(self.compared).is_some_and(|part| has_found_it(part, content));
                self.compared += 1;
                if is_same { self.compare(cx) } else { self.refuse(cx) }
            }
            (Phase::Storing, content) if is_own && response.round == STORING => {
                self.is_refused |= matches!(content, Content::Refused(_));
                self.storing -= 1;
                if self.storing == 0 { self.stored(cx) } else { Action::Wait }
            }
            _ => Action::Wait,
        }
    }

    fn on_deadline(&mut self, cx: &mut Context<'_>) -> Action {
        self.give_up(cx)
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        self.locks.give_back(cx.shell);
    }
}
