//! Changes that another node was asked for before, or has taken over from this one: see `lead`.

use std::time::Duration;

use gyre_storage::{Cell, Hlc, Record};

use super::ModifyOp;
use super::propose::Acceptors;
use crate::coordinator::context::Context;
use crate::coordinator::forward::Forwarder;
use crate::coordinator::lead::Failover;
use crate::coordinator::operation::Action;
use crate::level::Consistency;
use crate::message::Message;
use crate::outcome::Failure;

impl ModifyOp {
    /// Whoever was asked first has the row accepted by nobody from now on. What has been accepted shows when the key is read: the
    /// messages of a link keep their order.
    pub(super) fn take_over(&self, cx: &mut Context<'_>) {
        let Some(Failover { asked_at, .. }) = self.taken_over.filter(|_| self.seen.is_none()) else { return };
        let key_hash = cx.key.hash64();
        cx.shell.take_over(key_hash, asked_at);
        let here = cx.env.config.node;
        for (_, node) in self.replicas.iter().filter(|&(_, node)| node != here) {
            cx.send(node, &Message::TakeOver { key_hash, asked_at });
        }
    }

    /// The `acceptors` that may accept a row of `cell`; `None` if repeating the command is unsafe.
    ///
    /// The first attempt may be stored on one replica that the new primary has not read. A newer register row
    /// supersedes it, but element rows are merged, so the command would take effect twice. With three replicas, the
    /// one that is neither the old nor the new primary proves that there is no such row, by accepting. With more, the
    /// row may be on the former primary alone.
    pub(super) fn acceptors_for(&self, cell: Cell, acceptors: Acceptors) -> Option<Acceptors> {
        let Some(failover) = self.taken_over.filter(|_| cell != Cell::Register) else {
            return Some(acceptors);
        };
        let former =
            (0..self.replicas.len()).find(|&index| self.replicas.owner(index) == failover.former_primary);
        acceptors.except(former?).filter(|_| self.replicas.len() == 3)
    }

    /// Ends it, if `record` may have the very change already, or another replica leads it.
    pub(super) fn elsewhere(&self, cx: &Context<'_>, record: &Record) -> Option<Action> {
        if self.taken_over.is_some_and(|failover| record.newest_version().hlc > failover.asked_at) {
            return Some(Action::time_out(self.write_quorum().needed(), 0));
        }
        let is_led_elsewhere = self.is_taken_over(cx);
        is_led_elsewhere.then(|| Action::fail(Failure::NobodyLeads))
    }

    /// Who has forwarded it, or one that is made with it.
    pub(super) fn forwarders(&self) -> impl Iterator<Item = Forwarder> {
        self.forwarder.into_iter().chain(self.group.forwarders())
    }

    /// When it was forwarded here, if no other node was asked before, and one may be later.
    pub(super) fn asked_first_at(&self) -> Option<Hlc> {
        let forwarders =
            self.forwarders().filter(|_| self.taken_over.is_none() && self.modify.may_fail_over());
        forwarders.map(|forwarder| forwarder.asked_at).min()
    }

    /// Whether another replica leads it meanwhile. Where nobody is asked to accept the row nobody would say so. Then it is taken for granted
    /// before whoever has forwarded it [gives this node up](super::CoordinatorConfig::stall_timeout).
    pub(super) fn is_taken_over(&self, cx: &Context<'_>) -> bool {
        let Some(asked_at) = self.asked_first_at() else { return false };
        let may_be_taken_over = self.levels.read.min(self.levels.write) >= Consistency::Quorum;
        let waited = Duration::from_millis(cx.now.wall.0.saturating_sub(asked_at.millis()));
        let is_late = waited > cx.env.config.stall_timeout / 2;
        cx.shell.is_taken_over(cx.key.hash64(), asked_at)
            || self.acceptors.is_none() && may_be_taken_over && is_late
    }
}
