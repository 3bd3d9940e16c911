//! The primary's side of the compare-and-set (CAS) that serializes read-modify-writes (RMWs), even if several
//! nodes act as primary.
//!
//! The primary computes the row from its local record and proposes it to the other replicas. A replica with
//! the same record [accepts](crate::coordinator::cas_replica) it. The row is decided once a majority, including
//! the primary, has accepted it: that majority intersects the quorum of every other acknowledged write of the
//! key. Only then does the primary store the row and send it to the replicas that reported a conflict.
//!
//! - **With three replicas, any one acceptor completes the majority.** It stores the row immediately, so the
//!   CAS takes a single round.
//! - **If several acceptors are needed**, with more replicas or during a ring transition, the CAS is a
//!   two-phase commit. The acceptors prepare the row, and store it in a second round once a majority has
//!   prepared. If an acceptor has dropped the row by then, the client learns that the outcome is unknown.
//!
//! If too few replicas accept, no replica has stored the row. The primary then unlocks the key, performs a
//! normal read, whose read repair makes the replicas converge, and retries.
//!
//! A blind write that the primary has missed may have an older version than the row. Every replica in the
//! majority reports that to the write's coordinator ([`Message::Superseded`]), which resends the write with a
//! new version.

use gyre_storage::{Hlc, Record, Version};

use super::{Context, Replicas, WriteRound};
use crate::coordinator::operation::{Content, Response};
use crate::level::{Consistency, Quorum, Quorums, Verdict};
use crate::message::{CasMode, Levels, Message, Reason, RequestId};
use crate::modify::{ModifyReply, NewBody, NewRow};
use crate::node::NodeId;
use crate::ring::bit;

/// The replicas that are asked to accept a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Acceptors {
    /// A mask of replica indexes; 0 if the primary decides alone.
    places: u8,
    /// Whether two phases are needed, because no single acceptor forms a majority with the primary.
    hold: bool,
    /// Whether the primary counts toward the majority.
    has_leader: bool,
}

impl Acceptors {
    /// The acceptors among `replicas` for the primary `primary`. Returns `None` if too few owners are alive, or
    /// if `levels` require less than a majority.
    pub(super) fn of(replicas: &Replicas, own: NodeId, levels: Levels) -> Option<Acceptors> {
        if levels.read.min(levels.write) < Consistency::Quorum {
            return None;
        }
        let (here, majority) = (replicas.own_place_of(own)?, replicas.quorum(Consistency::Quorum));
        let all = replicas.live_owners() & !bit(here);
        let owners = (0..replicas.len()).map(bit).filter(|place| all & place != 0);
        let decide = owners
            .filter(|place| majority.is_met_with(bit(here) | place))
            .fold(0, |mask, place| mask | place);
        match () {
            () if majority.is_met_with(bit(here)) => {
                Some(Acceptors { places: 0, hold: false, has_leader: true })
            }
            () if decide != 0 => Some(Acceptors { places: decide, hold: false, has_leader: true }),
            () if majority.is_met_with(bit(here) | all) => {
                Some(Acceptors { places: all, hold: true, has_leader: true })
            }
            () => None,
        }
    }

    /// The acceptors among `replicas` for a primary `primary` that has no vote. Returns `None` if they are not a
    /// majority.
    pub(super) fn without(replicas: &Replicas, own: NodeId) -> Option<Acceptors> {
        let places = replicas.live_owners() & !replicas.index_of(own).map_or(0, bit);
        let is_majority = replicas.quorum(Consistency::Quorum).is_met_with(places);
        is_majority.then_some(Acceptors { places, hold: true, has_leader: false })
    }

    /// These acceptors without the replica at `index`, if a single one of the rest still decides.
    pub(super) fn except(self, index: usize) -> Option<Acceptors> {
        let places = self.places & !bit(index);
        (places != 0 && !self.hold).then_some(Acceptors { places, ..self })
    }

    /// Whether the primary decides alone.
    pub(super) fn is_nobody(self) -> bool {
        self.places == 0
    }
}

/// A row that is proposed, or decided but not yet acknowledged by all replicas.
#[derive(Debug)]
pub(super) struct Proposal {
    row: NewRow,
    version: Version,
    pub(super) reply: ModifyReply,
    /// The fields of the same names in [`Message::Change`].
    asked_at: Hlc,
    made_from: u64,
    quorums: Quorums,
    /// Masks of the replicas that were asked to accept, and of those that reported a conflict.
    asked: u8,
    apart: u8,
    /// The mask of the replicas on which a transaction on the key is in doubt.
    blocked: u8,
    /// The primary's bit in these masks; 0 if it has no vote.
    leader: u8,
    /// The index of each replica that has prepared the row, and that replica's ID for it.
    held: Vec<(usize, RequestId)>,
    /// Tracks the majority of replicas that have accepted and stored the row.
    accepted: Quorum,
    /// Whether acceptors only prepare the row until it is decided.
    holds: bool,
    is_decided: bool,
    /// Whether an acceptor may have stored the row without acknowledging it.
    is_in_doubt: bool,
}

/// The state of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Open,
    /// The row is decided and the write level is met, so the reply can be sent.
    Done,
    /// No replica has stored the row, and none will.
    Refused,
    /// Like `Rejected`, and no retry can succeed until a transaction on the key is decided.
    Blocked,
    /// The outcome is unknown: the row may be stored, but too few replicas have acknowledged it.
    InDoubt,
}

impl Proposal {
    /// Proposes `row`, computed from `record`, to the `acceptors`. `requested_at` is the time at which the RMW
    /// was requested.
    pub(super) fn send(
        cx: &mut Context<'_>,
        write: &mut WriteRound,
        (acceptors, asked_at, quorums): (Acceptors, Hlc, Quorums),
        record: &Record,
        row: NewRow,
        reply: ModifyReply,
    ) -> Proposal {
        let mut proposal = Proposal {
            row,
            version: write.version,
            reply,
            asked_at,
            made_from: record.digest(),
            quorums,
            asked: 0,
            apart: 0,
            blocked: 0,
            leader: write
                .replicas
                .index_of(cx.env.config.node)
                .filter(|_| acceptors.has_leader)
                .map_or(0, bit),
            held: Vec::new(),
            accepted: write.replicas.quorum(Consistency::Quorum),
            holds: acceptors.hold,
            is_decided: false,
            is_in_doubt: false,
        };
        let mode = if acceptors.hold { CasMode::Prepare } else { CasMode::Store };
        proposal.send_to(cx, write, acceptors.places, mode);
        if acceptors.is_nobody() {
            proposal.decide(cx, write);
        }
        proposal
    }

    /// Sends the CAS request to the replicas in the mask `acceptors`.
    fn send_to(&mut self, cx: &mut Context<'_>, write: &WriteRound, acceptors: u8, mode: CasMode) {
        if let NewBody::Value(value, _) = &self.row.body {
            cx.shell.lend(value);
        }
        let Proposal { asked_at, made_from, quorums, .. } = *self;
        let (request, row) = (write.request(cx), self.row.row(cx.key, self.version));
        for (index, node) in write.replicas.iter().filter(|(index, _)| acceptors & bit(*index) != 0) {
            if cx.send(node, &Message::Change { request, asked_at, made_from, mode, quorums, row }) {
                self.asked |= bit(index);
            }
        }
    }

    /// Whether the row is undecided, and an acceptor that could decide it has reported a conflict.
    pub(super) fn may_repeat(&self) -> bool {
        !self.is_decided && !self.holds && self.apart != 0
    }

    /// Whether `record` is the one from which the row was computed, or has the row as its newest.
    pub(super) fn applies_to(&self, record: &Record) -> bool {
        record.digest() == self.made_from || record.newest_version() == self.version
    }

    /// Proposes the row again, in the new round `write`, to the acceptors that have reported a conflict.
    pub(super) fn repeat(&mut self, cx: &mut Context<'_>, write: &WriteRound) {
        assert!(self.may_repeat() && self.is_in_doubt, "only a CAS with an unknown outcome is repeated");
        let acceptors = std::mem::take(&mut self.apart);
        (self.asked, self.accepted) = (0, self.accepted.anew());
        self.send_to(cx, write, acceptors, CasMode::Resolve);
    }

    /// Handles a response that `write` has already processed.
    pub(super) fn on_response(&mut self, cx: &mut Context<'_>, write: &mut WriteRound, response: &Response) {
        let place = write.replicas.index_of(response.from).filter(|_| write.is_answered_by(response));
        let Some(index) = place.filter(|&index| self.asked & bit(index) != 0) else { return };
        let has_accepted = self.apart & bit(index) == 0;
        match response.content {
            Content::Held(held) => {
                self.held.push((index, held));
                if self.is_decided {
                    self.settle(cx, write);
                }
            }
            Content::Applied | Content::Overtaken { .. } if has_accepted => self.accepted.ack(index),
            Content::Apart => {
                self.apart |= bit(index);
                self.accepted.fail(index);
                if self.is_decided {
                    write.send_to(cx, &self.row.row(cx.key, self.version), bit(index));
                }
            }
            Content::Refused(_) | Content::Lost if has_accepted && !self.accepted.has_acked(index) => {
                self.accepted.fail(index);
                let is_unsaid = matches!(response.content, Content::Refused(Reason::Storage) | Content::Lost);
                self.is_in_doubt |= is_unsaid && !self.holds;
                if matches!(response.content, Content::Refused(Reason::InDoubt)) {
                    self.blocked |= bit(index);
                }
                self.held.retain(|(place, _)| *place != index);
            }
            _ => {}
        }
        if !self.is_decided && self.accepted.is_met_with(self.leader | self.holders()) {
            self.decide(cx, write);
        }
    }

    fn holders(&self) -> u8 {
        self.held.iter().fold(0, |mask, (index, _)| mask | bit(*index))
    }

    /// Commits the row: stores it locally, on the prepared acceptors, and on the replicas that reported a
    /// conflict or were not asked.
    fn decide(&mut self, cx: &mut Context<'_>, write: &mut WriteRound) {
        self.is_decided = true;
        write.required = write.replicas.index_of(cx.env.config.node);
        write
            .required
            .into_iter()
            .filter(|&here| self.leader == bit(here))
            .for_each(|here| self.accepted.ack(here));
        self.settle(cx, write);
        write.send_to(cx, &self.row.row(cx.key, self.version), !self.asked | self.apart);
    }

    /// Sends the decision to the prepared acceptors. A row that is still undecided when the attempt ends is
    /// aborted.
    pub(super) fn settle(&mut self, cx: &mut Context<'_>, write: &WriteRound) {
        for (index, held) in std::mem::take(&mut self.held) {
            let (request, is_decided) = (write.request(cx), self.is_decided);
            let is_sent =
                cx.send(write.replicas.contact(index), &Message::Settle { request, held, is_decided });
            if !is_sent {
                self.accepted.fail(index);
            }
        }
    }

    pub(super) fn progress(&self, write: &WriteRound) -> Progress {
        if self.is_decided {
            return match (self.accepted.verdict(), write.verdict()) {
                (Verdict::Lost, _) | (_, Verdict::Lost) => Progress::InDoubt,
                (Verdict::Met, Verdict::Met) => Progress::Done,
                _ => Progress::Open,
            };
        }
        let unanswered = self.asked & self.accepted.pending() & !self.holders();
        match () {
            () if unanswered != 0 => Progress::Open,
            () if self.is_in_doubt => Progress::InDoubt,
            () if self.blocked != 0
                && !self.accepted.is_met_with(self.leader | self.asked & !self.blocked) =>
            {
                Progress::Blocked
            }
            () => Progress::Refused,
        }
    }
}
