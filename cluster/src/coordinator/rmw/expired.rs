//! RMWs on expired keys in a cluster with several datacenters.
//!
//! An RMW normally replaces an expired key with a newer row, which would supersede what other datacenters have written
//! since the expiry. Instead, each datacenter first writes [the same tombstone](Record::expiry_tombstone).

use gyre_commands::rmw::Rmw;
use gyre_storage::{Body, Cell, Record, Row, Version};

use super::{RmwOp, RmwPhase};
use crate::coordinator::context::Context;
use crate::coordinator::operation::Action;
use crate::coordinator::write::WriteRound;
use crate::level::QuorumStatus;
use crate::transaction::Dependencies;

impl RmwOp {
    /// The version of the tombstone that must precede this RMW's row, if any.
    pub(super) fn expiry_tombstone(&self, cx: &Context<'_>, record: &Record) -> Option<Version> {
        (cx.env.has_datacenters() && !matches!(self.rmw.as_rmw(), Rmw::Set { .. }))
            .then(|| record.expiry_tombstone(cx.now.wall))?
    }

    pub(super) fn delete_expired(&mut self, cx: &mut Context<'_>, version: Version) -> Action {
        self.round = self.round.wrapping_add(1);
        let mut write = WriteRound::new(self.replicas, self.write_quorum(), self.round, version);
        write.required_local_index = self.replicas.index_of(cx.env.config.node);
        write.send(
            cx,
            &Row { key: cx.key, cell: Cell::Register, version, expiry: None, body: Body::Tombstone },
            &Dependencies::NONE,
        );
        (self.phase, self.write_round) = (RmwPhase::DeletingExpired, Some(write));
        self.advance_deletion(cx)
    }

    /// Starts over once the tombstone is stored.
    pub(super) fn advance_deletion(&mut self, cx: &mut Context<'_>) -> Action {
        let write = self.write_round.expect("the tombstone has been sent");
        match write.status() {
            QuorumStatus::Pending => Action::Wait,
            QuorumStatus::Lost => write.failure_action(),
            QuorumStatus::Met => self.start_quorum_read(cx),
        }
    }
}
