//! Recovery of an [in-doubt vote](crate::coordinator::cas_vote): the primary has proposed a row, and does not know whether
//! a replica has stored it.
//!
//! If the primary and the third replica continued without that row, repair would later merge it into a record
//! from which it was not computed. So the primary first reads the key from a majority:
//!
//! 1. **If the key has changed**, the vote is obsolete. The other two replicas have agreed on a later write,
//!    so either both had the row, or neither will accept it.
//! 2. **Otherwise, if all replicas are alive**, the primary cancels the proposal: each replica promises to
//!    reject it from now on. A read of all replicas then spreads the row if any of them has stored it.
//! 3. **Otherwise** the unreachable replica may have the row. Like a Paxos proposer that adopts a value that
//!    may have been chosen, the primary proposes the row again.
//!
//! A blind write changes the key without the agreement of two replicas. If it is older than the row, the row
//! could still overwrite it, so case 1 does not apply. In case 3, the primary then proposes the value of the
//! blind write with a new version, which supersedes the row.
//!
//! During a ring transition, the unreachable replica may be the only one that forms a majority of both rings
//! with the primary. A majority of the old ring then suffices in case 3, because it intersects every joint
//! quorum. It does not intersect the quorums of nodes that have already finished the transition, so the
//! client is told that the outcome is unknown.
//!
//! Cancellations and repeated proposals carry a *ballot*, a fresh timestamp, so that a cancellation covers
//! every earlier proposal but no later one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_storage::{Body, Cell, KeyRef, Projection, Record, Row, Version};

use super::cas_primary::Acceptors;
use crate::coordinator::Coordinator;
use crate::coordinator::cas_vote::{InDoubtVote, Proposal, VoteEntry};
use crate::coordinator::context::{Context, CoordinatorState};
use crate::coordinator::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use crate::coordinator::read::ReadRound;
use crate::coordinator::replicas::Replicas;
use crate::coordinator::shell::{CompletionTag, ReadMode, Shell};
use crate::level::{Consistency, Level};
use crate::message::{CasMode, Message};
use crate::outcome::Failure;
use crate::ring::bit;
use crate::time::{MonoMicros, Now};

/// After a restart or a network partition, links come up one by one. Recovery waits this long for the last
/// replica, because canceling an old proposal is preferable to applying it late.
const RECONNECT_GRACE: Duration = Duration::from_millis(200);
/// The pause between attempts grows by this much with each failure, up to [`BACKOFF_MAX`].
const BACKOFF_STEP: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// If the only other live replica still rejects the row after this many attempts (about a quarter of a
/// second), it has an in-doubt vote of its own or has fenced the row. Either lasts until the third replica
/// returns, so writers of the key then fail instead of waiting.
const REJECTED_ATTEMPTS_MAX: u32 = 8;
/// The maximum number of attempts that one check of the table starts.
const ATTEMPTS_PER_CHECK_MAX: usize = 1_024;

impl Coordinator {
    /// Starts the attempts that are due.
    pub(in crate::coordinator) fn recover_votes(&mut self, shell: &mut dyn Shell, now: Now) {
        let capacity = self.operations_max().saturating_sub(self.unfinished_operations());
        let mut attempts = Vec::new();
        self.env.config.transactions.for_each_vote(|entry| {
            if attempts.len() < capacity.min(ATTEMPTS_PER_CHECK_MAX) {
                attempts.extend(self.env.due_attempt(now.mono, entry));
            }
        });
        for attempt in attempts {
            let vote = Arc::clone(&attempt.vote);
            let mut key = vote.key.key();
            if key.projection == Projection::WholeIfReady {
                key = key.with_projection(Projection::Whole);
            }
            let operation = AnyOperation::CasRecovery(Box::new(attempt));
            self.start_operation(shell, now, Origin::Background, key, operation);
        }
    }
}

impl CoordinatorState {
    /// Returns an attempt to recover `entry`, if one is due and enough replicas are alive.
    fn due_attempt(&self, now: MonoMicros, entry: &mut VoteEntry) -> Option<CasRecoveryOp> {
        let recover_at = entry.recover_at?;
        let replicas = self.replicas_of_slot(entry.vote.key.key().slot()).with_disk_full_owners();
        let is_ready = replicas.len() > 0 && self.clock.is_trusted() && self.is_alive(self.config.node);
        if !is_ready || !replicas.has_live_majority() {
            *entry = VoteEntry::new(Arc::clone(&entry.vote));
            entry.awaits_all_replicas_until = now + RECONNECT_GRACE;
            return None;
        }
        if now < recover_at || replicas.has_absent_owners() && now < entry.awaits_all_replicas_until {
            return None;
        }
        entry.overdue_at.get_or_insert(now + self.config.request_timeout / 2);
        entry.recover_at = None;
        Some(CasRecoveryOp {
            vote: Arc::clone(&entry.vote),
            replicas,
            phase: Phase::ReadingMajority,
            read: None,
            round: 0,
            awaited_mask: 0,
            record: Record::ABSENT,
            ballot: Version::ZERO,
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    ReadingMajority,
    /// Reading all elements of a large collection, because the replicas differ in elements that the row does
    /// not access. The attempt ends after the read repair.
    RepairingWholeKey,
    Canceling,
    ReadingAll,
    /// Reading the local record, which must match before this node counts toward the majority again.
    ReadingLocal,
    Proposing,
    StoringLocally,
    Recovered,
}

/// One attempt to recover a vote, as described in the [module documentation](self).
#[derive(Debug)]
pub(crate) struct CasRecoveryOp {
    vote: Arc<InDoubtVote>,
    replicas: Replicas,
    phase: Phase,
    read: Option<ReadRound>,
    /// Distinguishes the replies to the current phase from late replies to an earlier one.
    round: u8,
    /// The mask of the replicas that have not yet answered the cancellation or the proposal.
    awaited_mask: u16,
    /// The result of the majority read.
    record: Record,
    /// The ballot of the repeated proposal.
    ballot: Version,
}

impl CasRecoveryOp {
    fn enter(&mut self, phase: Phase) {
        (self.phase, self.round, self.read) = (phase, self.round.wrapping_add(1), None);
    }

    fn start_read(&mut self, cx: &mut Context<'_>, phase: Phase, consistency: Consistency) -> Action {
        self.enter(phase);
        let level = Level { consistency, quorum_mode: self.vote.proposal().quorum_mode };
        let quorum = self.replicas.quorum(consistency);
        let read = ReadRound::new(cx, self.replicas, (level, quorum), self.round, ReadMode::Record);
        self.read.insert(read).send_initial_requests(cx);
        self.advance_read(cx)
    }

    fn advance_read(&mut self, cx: &mut Context<'_>) -> Action {
        let read = self.read.as_mut().expect("a read is in progress");
        let Some(result) = read.advance(cx) else { return Action::Wait };
        self.round = read.round;
        match (self.phase, result) {
            (Phase::ReadingMajority, Ok(record)) => self.on_majority_read(cx, record),
            (Phase::ReadingMajority, Err(Failure::LargeCollection)) => Action::SetProjection(None),
            (Phase::ReadingAll, Ok(record)) => self.finish(record.newest_effective_version()),
            (Phase::ReadingAll, Err(_)) => self.read_local(cx),
            _ => Action::Remove,
        }
    }

    fn on_majority_read(&mut self, cx: &mut Context<'_>, record: Record) -> Action {
        let newest_version = record.newest_effective_version();
        let is_unchanged = record.digest() == self.vote.proposal().expected_digest;
        if newest_version >= self.vote.id.version || !is_unchanged && !may_be_blind_write(&record, cx.key) {
            return self.finish(newest_version);
        }
        self.record = record;
        if self.replicas.has_absent_owners() { self.read_local(cx) } else { self.cancel(cx) }
    }

    fn cancel(&mut self, cx: &mut Context<'_>) -> Action {
        self.enter(Phase::Canceling);
        let (request, ballot) =
            (cx.op.request(self.round), cx.env.new_version_after(cx.now, self.vote.id.version).hlc);
        let peers = self.replicas.live_owners() & !self.replicas.index_of(cx.env.config.node).map_or(0, bit);
        self.awaited_mask =
            cx.send_to_replicas(&self.replicas, peers, &Message::CancelCas { request, ballot, key: cx.key });
        if peers != 0 && self.awaited_mask == peers { Action::Wait } else { self.read_local(cx) }
    }

    fn read_local(&mut self, cx: &mut Context<'_>) -> Action {
        // The vote protects nothing if this node has lost rows, or if the ring has changed so that it no
        // longer forms a majority with one other replica.
        if self.acceptor_mask(cx) == 0 || !cx.shell.is_complete(cx.key.slot()) {
            return self.finish(self.record.newest_effective_version());
        }
        self.enter(Phase::ReadingLocal);
        self.ballot = cx.env.new_version_after(cx.now, self.vote.id.version);
        cx.shell.begin_rmw(cx.key, self.ballot);
        let local_record = cx.read_local(self.round, ReadMode::Versions, Consistency::One);
        local_record.map_or(Action::Wait, |local_record| self.propose(cx, &local_record))
    }

    /// The mask of the live replicas that may accept the repeated proposal.
    fn acceptor_mask(&self, cx: &Context<'_>) -> u16 {
        majority_partners(cx, &self.replicas) | majority_partners(cx, &self.replicas.current_owners_only())
    }

    /// The original proposal if the key is unchanged, and otherwise the key's current value with a new version.
    fn proposal<'a>(&'a self, key: KeyRef<'a>) -> Proposal<'a> {
        let (original, expected_digest) = (self.vote.proposal(), self.record.digest());
        if expected_digest == original.expected_digest {
            return Proposal { row: Row { key, ..original.row }, ..original };
        }
        let register = self.record.rows(key).find(|row| row.cell == Cell::Register);
        let register = register.expect("the key's newest row is its register");
        // The tombstone of an expired value has kept that value's expiry, but a new tombstone has none.
        let expiry = register.expiry.filter(|_| register.body != Body::Tombstone);
        let row = Row { version: self.ballot, expiry, ..register };
        Proposal { row, requested_at: Proposal::NO_FAILOVER, expected_digest, ..original }
    }

    fn propose(&mut self, cx: &mut Context<'_>, local_record: &Record) -> Action {
        if local_record.digest() != self.record.digest() {
            return Action::Remove;
        }
        self.enter(Phase::Proposing);
        if self.acceptor_mask(cx) != majority_partners(cx, &self.replicas) {
            self.vote.has_old_ring_acceptor.store(true, Ordering::SeqCst);
        }
        let mode = CasMode::Repeat { ballot: self.ballot.hlc };
        let message = self.proposal(cx.key).message(cx.op.request(self.round), mode);
        self.awaited_mask = cx.send_to_replicas(&self.replicas, self.acceptor_mask(cx), &message);
        if self.awaited_mask == 0 { Action::Remove } else { Action::Wait }
    }

    /// Handles a replica's reply to the cancellation or the proposal.
    fn on_peer_reply(&mut self, cx: &mut Context<'_>, index: usize, is_accepted: bool) -> Action {
        self.awaited_mask &= !bit(index);
        match (self.phase, is_accepted) {
            (Phase::Canceling, false) => self.read_local(cx),
            (Phase::Proposing, true) => {
                self.enter(Phase::StoringLocally);
                let row = self.proposal(cx.key).row;
                cx.shell.apply(CompletionTag::Op(cx.op.request(self.round)), &row);
                let others = (0..self.replicas.len()).filter(|&other| other != index);
                for replica in others.map(|other| self.replicas.owner(other)) {
                    if !cx.is_self(replica) {
                        cx.shell.store_hint(replica, cx.key, row.version);
                    }
                }
                Action::Wait
            }
            _ if self.awaited_mask != 0 => Action::Wait,
            (Phase::Canceling, true) => self.start_read(cx, Phase::ReadingAll, Consistency::All),
            _ => Action::Remove,
        }
    }

    /// Ends the recovery. `newest_version` is the key's newest version on a majority of the replicas.
    fn finish(&mut self, newest_version: Version) -> Action {
        self.vote.is_committed.store(newest_version == self.vote.id.version, Ordering::SeqCst);
        self.enter(Phase::Recovered);
        Action::Remove
    }
}

/// The mask of the live `replicas` of which each forms a majority with this node.
fn majority_partners(cx: &Context<'_>, replicas: &Replicas) -> u16 {
    let levels = (Consistency::Quorum, Consistency::Quorum).into();
    Acceptors::of(replicas, cx.env.config.node, levels).map_or(0, Acceptors::one_phase_mask)
}

/// Whether the latest write of `record` has stored only a string value or a tombstone.
fn may_be_blind_write(record: &Record, key: KeyRef<'_>) -> bool {
    // A projection may omit elements that are newer than the register.
    let is_whole = record.elements().is_none_or(|elements| elements.omitted_kinds() == 0);
    is_whole
        && record.register().is_some_and(|register| {
            record.rows(key).all(|row| match row.body {
                Body::Counter { base, .. } | Body::Siblings { base, .. } => base < register.version,
                _ => row.cell == Cell::Register || row.version < register.version,
            })
        })
}

impl Operation for CasRecoveryOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.requests.start(cx.now.mono, cx.op);
        self.start_read(cx, Phase::ReadingMajority, Consistency::Quorum)
    }

    fn on_projection_changed(&mut self, cx: &mut Context<'_>) -> Action {
        self.start_read(cx, Phase::RepairingWholeKey, Consistency::Quorum)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        if let Some(read) = &mut self.read {
            read.receive(cx, response);
            return self.advance_read(cx);
        }
        let Some(index) = self.replicas.index_of(response.from).filter(|_| response.applies_to(self.round))
        else {
            return Action::Wait;
        };
        let is_accepted = matches!(response.body, ResponseBody::Applied | ResponseBody::Superseded { .. });
        match (self.phase, response.body) {
            (Phase::Proposing, ResponseBody::Superseded { .. }) => {
                self.finish(self.record.newest_effective_version())
            }
            (Phase::Canceling | Phase::Proposing, _) if self.awaited_mask & bit(index) != 0 => {
                self.on_peer_reply(cx, index, is_accepted)
            }
            _ if !cx.is_self(response.from) => Action::Wait,
            (Phase::ReadingLocal, ResponseBody::Versions(record)) => self.propose(cx, &record),
            (Phase::StoringLocally, _) if is_accepted => self.finish(self.proposal(cx.key).row.version),
            _ => Action::Remove,
        }
    }

    fn on_timer(&mut self, cx: &mut Context<'_>) -> Action {
        let Some(read) = &mut self.read else { return Action::Wait };
        read.hedge(cx);
        self.advance_read(cx)
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        Action::Remove
    }

    fn clean_up(&mut self, cx: &mut Context<'_>) {
        let (table, key_hash, now) = (&cx.env.config.transactions, cx.key.hash64(), cx.now.mono);
        if self.phase == Phase::Recovered {
            // This node may have learned that the key has changed without having stored the change. Only the vote has
            // kept it from accepting a delayed proposal that was computed from the same record, so fence those.
            cx.shell.record_unknown_outcome(
                cx.key,
                Version { hlc: cx.env.clock.latest(), ..self.vote.id.version },
            );
            table.remove_vote(key_hash);
            cx.env.record_shipping_gap(cx.now);
            return cx.env.delete_log_entries_soon(now, self.vote.id.log_keys());
        }
        let needs_absent_replica = self.phase == Phase::Proposing && self.replicas.has_absent_owners();
        table.update_vote(key_hash, |entry| {
            entry.recover_at =
                Some(now + BACKOFF_STEP.saturating_mul(entry.failed_attempts).min(BACKOFF_MAX));
            entry.failed_attempts = entry.failed_attempts.saturating_add(1);
            if needs_absent_replica && entry.failed_attempts >= REJECTED_ATTEMPTS_MAX {
                entry.overdue_at = Some(now);
            }
        });
    }
}
