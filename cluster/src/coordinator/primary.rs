//! Primary selection and failover for read-modify-writes (RMWs). A key's *primary* is its first live replica,
//! which executes the key's RMWs one at a time. Other nodes [forward](super::forward) RMWs to it.
//!
//! A node that declines to act as primary has applied nothing, so the coordinator tries the next replica. An
//! unresponsive primary may have applied the RMW. In that case, the RMW *fails over* to the next replica only
//! if it is committed by [compare-and-set](super::cas_replica) and is not an increment. Failover has two
//! steps:
//!
//! 1. The new primary fences the old one: it tells all other replicas the time at which the RMW was
//!    requested. From then on, those replicas reject the old primary's proposals for this RMW and for RMWs
//!    that were requested earlier.
//! 2. The new primary reads the key. If no row is newer than the request, the old primary has not applied the
//!    RMW and never will, so the new primary applies it. Otherwise the client learns that the outcome is
//!    unknown ([`Failure::Timeout`]).
//!
//! The forwarded request states whether the RMW may fail over. A primary that would need fallbacks to reach a
//! quorum declines an RMW that may fail over, because a new primary would neither send the fence to those
//! fallbacks nor read from them.

use gyre_storage::{EvictionSample, Hlc, KeyRef};

use super::Coordinator;
use super::context::{Context, CoordinatorState};
use super::forward::{self, ForwardOp};
use super::operation::{AnyOperation, Origin};
use super::replicas::Replicas;
use super::shell::{OpId, Shell, Tag};
use super::statistics::OperationClass;
use crate::level::{Consistency, QuorumMode};
use crate::message::{Levels, Message};
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::rmw::Rmw;
use crate::time::Now;

/// The result of the previous attempt to forward an RMW, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreviousAttempt {
    None,
    /// The given node declined to act as primary, and has applied nothing.
    Declined(NodeId),
    /// The previous primary became unresponsive, and may have applied the RMW.
    Unresponsive(Failover),
}

/// Describes the first attempt to run an RMW, during which the primary became unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Failover {
    pub(crate) former_primary: NodeId,
    /// When the command was forwarded to `former_primary`.
    pub(crate) requested_at: Hlc,
}

impl Coordinator {
    /// Executes an RMW on the first live replica of `key` or, with sloppy quorums, on a fallback if no
    /// replica is alive. If the RMW runs, the outcome is [`Outcome::RmwDone`], or [`Outcome::Rejected`] if
    /// the command itself returns an error.
    pub fn read_modify_write(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
        levels: impl Into<Levels>,
    ) {
        self.hot_keys.sample(now.mono, key, true);
        let levels = levels.into();
        let origin = Origin::Client { tag, class: OperationClass::Rmw, level: levels.write };
        self.route_rmw(shell, now, origin, key, (rmw, levels), PreviousAttempt::None);
    }

    /// Deletes the collection at `key` if a majority of its replicas confirms that it has expired. The local
    /// record is not enough, because this node may have missed a write that extended the TTL. Reports the
    /// same outcomes as [`Coordinator::read_modify_write`].
    pub fn delete_if_expired(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>) {
        // An RMW on a collection always deletes the collection first if it has expired, so an empty list of
        // commands is enough.
        self.rmw_at_quorum(shell, now, tag, key, &Rmw::Collection { commands: &[] });
    }

    /// Like [`Coordinator::delete_if_expired`], for fields of a hash. See [`gyre_commands::delete_expired_fields`].
    pub fn delete_expired_fields(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        fields: &gyre_storage::DueFields,
    ) {
        let commands = &gyre_commands::delete_expired_fields(&fields.ids);
        self.rmw_at_quorum(
            shell,
            now,
            tag,
            KeyRef::new(fields.db, &fields.key),
            &Rmw::Collection { commands },
        );
    }

    /// Deletes the key of `victim` if a majority of its replicas confirms that the key has not been written
    /// since it was selected for eviction. Reports the same outcomes as [`Coordinator::read_modify_write`],
    /// with the reply 1 if the key was deleted.
    pub fn evict(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, victim: &EvictionSample) {
        let (key, version) = (KeyRef::new(victim.db, &victim.key), victim.version);
        self.rmw_at_quorum(shell, now, tag, key, &Rmw::DeleteIfVersion { version });
    }

    fn rmw_at_quorum(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>, rmw: &Rmw<'_>) {
        let (read, write, quorum_mode) =
            (Consistency::LocalQuorum, Consistency::LocalQuorum, QuorumMode::Strict);
        let levels = Levels { read, write, quorum_mode };
        let origin = Origin::Client { tag, class: OperationClass::Admin, level: write };
        self.route_rmw(shell, now, origin, key, (rmw, levels), PreviousAttempt::None);
    }

    /// Executes `rmw` locally if this node is the primary of `key`, and otherwise forwards it to the primary.
    /// A node that declined the RMW in `previous_attempt` is skipped.
    fn route_rmw(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        origin: Origin,
        key: KeyRef<'_>,
        (rmw, levels): (&Rmw<'_>, Levels),
        previous_attempt: PreviousAttempt,
    ) {
        let (replicas, quorum) = self.env.rmw_replicas(key, rmw, levels);
        let failover = if let PreviousAttempt::Unresponsive(first_attempt) = previous_attempt {
            Some(first_attempt)
        } else {
            None
        };
        // Sibling writes do not use a CAS. Other RMWs may rely on fallback nodes only once the missing replicas
        // are known to be down.
        let uses_cas = !rmw.has_causal_context();
        let fallback_error =
            || self.env.premature_fallback_error(&replicas, levels, now.mono).filter(|_| uses_cas);
        if let Some(failure) = self.overload_error().or_else(fallback_error) {
            let failure =
                failover.map_or(failure, |_| Failure::Timeout { needed: quorum.needed(), acked: 0 });
            return self.report_without_receipt(shell, origin, Outcome::Failed(failure));
        }
        for primary in replicas
            .primary_candidates()
            .filter(|&primary| previous_attempt != PreviousAttempt::Declined(primary))
        {
            if primary == self.env.config.node {
                return self.execute_rmw(shell, now, (origin, None, failover), key, (rmw, levels, replicas));
            }
            let op = self.operations.next_id();
            let (request, deadline) = (op.request(0), forward::deadline(&self.env, now, rmw));
            let requested_at = failover
                .map_or_else(|| self.env.request_timestamp(now), |first_attempt| first_attempt.requested_at);
            let former_primary = failover.map(|first_attempt| first_attempt.former_primary);
            let needed = replicas.quorum(levels.write).needed();
            let forward =
                ForwardOp::new(primary, needed, requested_at, (rmw, levels, &replicas), previous_attempt);
            let may_fail_over = forward.may_fail_over;
            let message = Message::Rmw {
                request,
                key,
                deadline,
                requested_at,
                former_primary,
                may_fail_over,
                levels,
                rmw: *rmw,
            };
            if Context::new(&mut self.env, shell, now, op, key).send(primary, &message) {
                self.env.statistics.forwarded_rmws += 1;
                let deadline = self.env.timers.forwards.start(now.mono, op);
                return self.operations.insert(op, key, origin, deadline, AnyOperation::Forward(forward));
            }
        }
        let failure = match failover {
            Some(_) => Failure::Timeout { needed: quorum.needed(), acked: 0 },
            None => replicas.availability_error(quorum).unwrap_or(Failure::NoPrimary),
        };
        self.report_without_receipt(shell, origin, Outcome::Failed(failure));
    }

    /// Retries the forwarded RMW `op` on another replica, after `previous_attempt` has failed.
    pub(super) fn reroute_rmw(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        op: OpId,
        previous_attempt: PreviousAttempt,
    ) {
        let Some(in_flight) = self.operations.remove(op) else { return };
        let (origin, key) = (in_flight.origin, in_flight.key.key());
        if let AnyOperation::Forward(ForwardOp { retained_rmw: Some((rmw, levels)), .. }) =
            &in_flight.operation
        {
            self.route_rmw(shell, now, origin, key, (&rmw.as_rmw(), *levels), previous_attempt);
        }
    }
}

impl CoordinatorState {
    /// The replica set of `key` for an RMW that a peer has forwarded to this node. Returns `None` if this
    /// node may not act as primary.
    ///
    /// The peer may have chosen this node as a fallback because the two nodes disagree about which replicas
    /// are down. This node is then missing from the set that it computes itself. With sloppy quorums, this
    /// node takes the place of the last replica that is down, or of the last replica if none is down. This
    /// node must be in the set so that it stores the new row: it will compute the next row of its own counter
    /// cell from that stored row. Hinted handoff later delivers the rows to the replica that was replaced.
    ///
    /// If this node may not act as primary under the current ring, the previous ring is tried, because the
    /// peer may not have learned of the new one yet.
    pub(crate) fn replicas_as_primary(
        &mut self,
        key: KeyRef<'_>,
        rmw: &Rmw<'_>,
        levels: Levels,
    ) -> Option<Replicas> {
        let replicas = self.try_replicas_as_primary(key, rmw, levels);
        let Some(former_ring) = self.former_ring.take_if(|_| replicas.is_none()) else { return replicas };
        let ring = self.replace_ring(former_ring);
        let are_all_writable = std::mem::replace(&mut self.peers.are_all_writable, false);
        let replicas = self.try_replicas_as_primary(key, rmw, levels);
        self.former_ring = Some(self.replace_ring(ring));
        self.peers.are_all_writable = are_all_writable;
        replicas
    }

    /// Like `replicas_as_primary`, but considers only `self.ring`. To try the previous ring, the caller
    /// temporarily stores that ring in `self.ring`.
    fn try_replicas_as_primary(&self, key: KeyRef<'_>, rmw: &Rmw<'_>, levels: Levels) -> Option<Replicas> {
        let local = self.config.node;
        let (mut replicas, _) = self.rmw_replicas(key, rmw, levels);
        if self.has_full_disk(local) {
            // The peer did not know yet that this node's disk is full. The RMW can run anyway, because the
            // store reserves space for this case.
            replicas = replicas.with_disk_full_owners();
        }
        if replicas.index_of(local).is_none() {
            let is_strict = levels.quorum_mode == QuorumMode::Strict || replicas.is_global();
            if is_strict || !self.accepts_writes(local) || !self.ring.contains(local) {
                return None;
            }
            let last_index = replicas.len().checked_sub(1)?;
            let absent_index = (0..replicas.len()).rev().find(|&index| replicas.is_absent(index));
            replicas.set_fallback(absent_index.unwrap_or(last_index), local);
        }
        Some(replicas)
    }
}
