//! Primary selection and failover for read-modify-writes (RMWs). A key's *primary* is its first live replica,
//! which executes the key's RMWs one at a time. Other nodes [forward](super::forward) RMWs to it.
//!
//! A node that declines to act as primary has applied nothing, so the coordinator tries the next replica. An
//! unresponsive primary may have applied the RMW. If the RMW is committed by
//! [compare-and-set](super::cas_replica), it then *fails over* to the next replica:
//!
//! 1. The new primary fences the old one: it notifies all other replicas, which from then on reject the RMWs
//!    requested up to that time.
//! 2. It reads the key. If no row is newer than the request, the old primary has not applied the RMW and
//!    never will, so the new primary applies it. Otherwise the client learns that the outcome is unknown
//!    ([`Failure::Timeout`]).
//!
//! The coordinator announces whether it may fail over. A primary that would need fallbacks declines such a
//! request, because they can be neither fenced nor read by the new primary.

use gyre_storage::{Hlc, KeyRef, Sample};

use super::Coordinator;
use super::context::{Context, Environment};
use super::forward::{self, ForwardOp};
use super::operation::{AnyOperation, Origin};
use super::replicas::Replicas;
use super::shell::{OpId, Shell, Tag};
use super::statistics::OperationClass;
use crate::level::{Consistency, Quorums};
use crate::message::{Levels, Message};
use crate::modify::Modify;
use crate::node::NodeId;
use crate::outcome::{Failure, Outcome};
use crate::time::Now;

/// The result of the previous attempt to forward an RMW, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Former {
    Nobody,
    /// This node rejected the request and applied nothing.
    Refused(NodeId),
    /// The previous primary became unresponsive, and may have applied the RMW.
    Silent(Failover),
}

/// The first attempt of a read-modify-write whose primary became unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Failover {
    pub(crate) former_primary: NodeId,
    /// When the command was forwarded to it.
    pub(crate) asked_at: Hlc,
}

impl Coordinator {
    /// Executes an RMW on the first live replica of `key` or, with sloppy quorums, on a fallback if no
    /// replica is alive. Ends in [`Outcome::Modified`] or [`Outcome::Rejected`].
    pub fn modify(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        modify: &Modify<'_>,
        levels: impl Into<Levels>,
    ) {
        self.hot.note(now.mono, key, true);
        let levels = levels.into();
        let origin = Origin::Client { tag, class: OperationClass::Modify, level: levels.write };
        self.lead(shell, now, origin, key, (modify, levels), Former::Nobody);
    }

    /// Deletes the collection at `key` if a majority confirms that it has expired, since a client may have
    /// extended its TTL. Ends like [`Coordinator::read_modify_write`].
    pub fn close(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, key: KeyRef<'_>) {
        // Any run of commands, even an empty one, deletes an expired collection.
        self.modify_by_majority(shell, now, tag, key, &Modify::Run { commands: &[] });
    }

    /// Deletes a key if a majority confirms that it has not been written since it was sampled. Ends like
    /// [`Coordinator::read_modify_write`], with the reply 1 if the key was deleted.
    pub fn evict(&mut self, shell: &mut dyn Shell, now: Now, tag: Tag, victim: &Sample) {
        let (key, version) = (KeyRef::new(victim.db, &victim.key), victim.version);
        self.modify_by_majority(shell, now, tag, key, &Modify::DeleteIfVersion { version });
    }

    fn modify_by_majority(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        key: KeyRef<'_>,
        modify: &Modify<'_>,
    ) {
        let (read, write, quorums) = (Consistency::Quorum, Consistency::Quorum, Quorums::Strict);
        let levels = Levels { read, write, quorums };
        let origin = Origin::Client { tag, class: OperationClass::Admin, level: write };
        self.lead(shell, now, origin, key, (modify, levels), Former::Nobody);
    }

    fn lead(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        origin: Origin,
        key: KeyRef<'_>,
        (modify, levels): (&Modify<'_>, Levels),
        former: Former,
    ) {
        let (replicas, quorum) = self.env.places(key, modify, levels);
        let taken_over = if let Former::Silent(failover) = former { Some(failover) } else { None };
        let is_serial = !modify.has_context();
        let premature = || self.env.premature_fallback(&replicas, levels, now.mono).filter(|_| is_serial);
        if let Some(failure) = self.overload().or_else(premature) {
            let failure =
                taken_over.map_or(failure, |_| Failure::Timeout { needed: quorum.needed(), acked: 0 });
            return self.end(shell, origin, Outcome::Failed(failure));
        }
        for primary in replicas.leaders().filter(|&primary| former != Former::Refused(primary)) {
            if primary == self.env.config.node {
                return self.lead_here(
                    shell,
                    now,
                    (origin, None, taken_over),
                    key,
                    (modify, levels, replicas),
                );
            }
            let op = self.operations.next_id();
            let (request, deadline) = (op.request(0), forward::deadline(&self.env, now, modify));
            let asked_at = taken_over.map_or_else(|| self.env.asked_at(now), |failover| failover.asked_at);
            let former_primary = taken_over.map(|failover| failover.former_primary);
            let needed = replicas.quorum(levels.write).needed();
            let forward = ForwardOp::new(primary, needed, asked_at, (modify, levels, &replicas), former);
            let may_fail_over = forward.may_fail_over;
            let message = Message::Modify {
                request,
                key,
                deadline,
                asked_at,
                former_primary,
                may_fail_over,
                levels,
                modify: *modify,
            };
            if Context::new(&mut self.env, shell, now, op, key).send(primary, &message) {
                self.env.statistics.forwarded += 1;
                let deadline = self.env.timers.forwards.begin(now.mono, op);
                return self.operations.insert(op, key, origin, deadline, AnyOperation::Forward(forward));
            }
        }
        let failure = match taken_over {
            Some(_) => Failure::Timeout { needed: quorum.needed(), acked: 0 },
            None => replicas.unavailable(quorum).unwrap_or(Failure::NobodyLeads),
        };
        self.end(shell, origin, Outcome::Failed(failure));
    }

    /// Retries the RMW that `op` forwarded on another replica.
    pub(super) fn lead_elsewhere(&mut self, shell: &mut dyn Shell, now: Now, op: OpId, former: Former) {
        let Some(in_flight) = self.operations.remove(op) else { return };
        let (origin, key) = (in_flight.origin, in_flight.key.key());
        if let AnyOperation::Forward(ForwardOp { kept: Some((modify, levels)), .. }) = &in_flight.operation {
            self.lead(shell, now, origin, key, (&modify.modify(), *levels), former);
        }
    }
}

impl Environment {
    /// The replica set of `key` for an RMW that a peer has forwarded to this node. Returns `None` if this
    /// node may not act as primary.
    ///
    /// If this node is not in the set but sloppy quorums allow any member as a fallback, the peer's view of
    /// which replicas are down differs from the local one. This node then replaces the last replica,
    /// preferring one that is down: its own counter cells must be stored locally, and hinted handoff passes
    /// them on. If the peer has not learned of a new ring yet, the previous ring is used.
    pub(crate) fn led_here(
        &mut self,
        key: KeyRef<'_>,
        modify: &Modify<'_>,
        levels: Levels,
    ) -> Option<Replicas> {
        let led = self.led_now(key, modify, levels);
        let Some(former) = self.former_ring.take_if(|_| led.is_none()) else { return led };
        let ring = std::mem::replace(&mut self.ring, former);
        let is_complete = std::mem::replace(&mut self.peers.is_complete, false);
        let led = self.led_now(key, modify, levels);
        self.former_ring = Some(std::mem::replace(&mut self.ring, ring));
        self.peers.is_complete = is_complete;
        led
    }

    fn led_now(&self, key: KeyRef<'_>, modify: &Modify<'_>, levels: Levels) -> Option<Replicas> {
        let here = self.config.node;
        let (mut replicas, _) = self.places(key, modify, levels);
        if self.is_full(here) {
            // The peer did not know yet that the disk is full. The store reserves space for this case.
            replicas = replicas.with_full();
        }
        if replicas.index_of(here).is_none() {
            let is_strict = levels.quorums == Quorums::Strict;
            if is_strict || !self.takes_rows(here) || !self.ring.contains(here) {
                return None;
            }
            let last = replicas.len().checked_sub(1)?;
            let absent = (0..replicas.len()).rev().find(|&index| replicas.is_absent(index));
            replicas.stand_in(absent.unwrap_or(last), here);
        }
        Some(replicas)
    }
}
