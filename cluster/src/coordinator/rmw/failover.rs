//! Primary failover of a read-modify-write (RMW), as seen by the new and by the former primary. See
//! [`crate::coordinator::primary`] for the protocol.

use gyre_storage::{Cell, Hlc, Record};

use super::RmwOp;
use super::cas_primary::Acceptors;
use crate::coordinator::context::Context;
use crate::coordinator::forward::Forwarder;
use crate::coordinator::operation::Action;
use crate::outcome::Failure;

impl RmwOp {
    /// Narrows `acceptors` to the replicas that may safely accept a row of `cell` after a failover. Returns
    /// `None` if repeating the command is unsafe. Without a failover, returns `acceptors` unchanged.
    ///
    /// The first attempt of the RMW may have stored a row on a replica whose record the new primary has not
    /// read. If the key holds a string, that is harmless, because the new row supersedes the earlier one. But
    /// the element rows of a collection are merged, so the command would take effect twice.
    ///
    /// With three replicas, the only permitted acceptor is therefore the replica that is neither the former
    /// nor the new primary. If that replica accepts the new row, it cannot have accepted the row of the first
    /// attempt. The former primary stores its row only after another replica has accepted it, so no replica
    /// has stored that row. With more replicas, no such proof is possible, because the former primary may be
    /// the only replica that has stored the row.
    pub(super) fn acceptors_for(&self, cell: Cell, acceptors: Acceptors) -> Option<Acceptors> {
        let Some(first_attempt) = self.failover.filter(|_| cell != Cell::Register) else {
            return Some(acceptors);
        };
        let former_primary_index = (0..self.replicas.len())
            .find(|&index| self.replicas.owner(index) == first_attempt.former_primary);
        acceptors.without(former_primary_index?).filter(|_| self.replicas.len() == 3)
    }

    /// Returns an action that ends the operation in two cases: if this node is the new primary and `record`
    /// may already contain the former primary's row for this RMW, or if this node is the former primary and
    /// the RMW has failed over to another replica.
    pub(super) fn check_failover(&self, cx: &Context<'_>, record: &Record) -> Option<Action> {
        if self.failover.is_some_and(|first_attempt| record.newest_version().hlc > first_attempt.requested_at)
        {
            return Some(Action::time_out(self.write_quorum().needed(), 0));
        }
        let is_fenced = self.is_fenced_by_failover(cx);
        is_fenced.then(|| Action::fail(Failure::NoPrimary))
    }

    /// The nodes that forwarded this RMW or another RMW in the same group commit.
    pub(super) fn forwarders(&self) -> impl Iterator<Item = Forwarder> {
        self.forwarder.into_iter().chain(self.group.forwarders())
    }

    /// Whether the operating system has suspended this worker for so long that a forwarding node has stopped
    /// waiting for its reply. This covers the forwarders of all RMWs in the group commit.
    pub(super) fn has_forwarder_timed_out(&self, cx: &Context<'_>) -> bool {
        self.forwarders().any(|forwarder| cx.env.timers.has_expired(forwarder.deadline, cx.now))
            && cx.env.has_paused_since(self.started_at, cx.now.mono)
    }

    /// Whether a forwarding node has become unreachable. A stall of this worker's link to that node does not
    /// count while the request is recent, because the request shows that the node's own link works.
    pub(super) fn has_lost_forwarder(&self, cx: &Context<'_>) -> bool {
        let is_recent = cx.now.mono.since(self.started_at) < cx.env.config.stall_timeout / 4;
        let is_reachable = |node| cx.env.is_alive(node) || is_recent && cx.env.peers.linked.contains(&node);
        self.forwarders().any(|forwarder| !is_reachable(forwarder.node))
    }

    /// The earliest request time among those RMWs in the group commit that were forwarded and may still fail
    /// over; `None` if there are no such RMWs.
    pub(super) fn earliest_requested_at(&self) -> Option<Hlc> {
        let forwarders = self.forwarders().filter(|forwarder| forwarder.may_fail_over);
        forwarders.map(|forwarder| forwarder.requested_at).min()
    }

    /// Whether the RMW has failed over from this node to another replica, so that this node must not apply
    /// it.
    pub(super) fn is_fenced_by_failover(&self, cx: &Context<'_>) -> bool {
        self.earliest_requested_at()
            .is_some_and(|requested_at| cx.shell.is_fenced_by_failover(cx.key.hash64(), requested_at))
    }
}
