//! Read-modify-writes that are serial whoever leads.
//!
//! The leader makes the row from what it holds itself, and proposes it to the other replicas. One that holds the same
//! [accepts](crate::coordinator::accept) it. Once a majority has, the leader among them, the row is decided: whatever else is acknowledged
//! of the key, one of them has a part in it. Only then the leader stores the row, and sends it to those that hold something else.
//!
//! - **Of three replicas one more is a majority**, whichever it is. It stores the row at once: a single round.
//! - **Where more are needed**, with more replicas or while the ring changes, they hold the row, and store it in a second round, when a majority
//!   holds it. If one has given it up by then, the client hears that it may have been done.
//!
//! So nothing was stored anywhere if too few accept it. Then the leader lets go of the key, reads it as any read does, which brings the
//! replicas together, and tries again.
//!
//! A blind write that the leader has not seen may be older than the row. Its coordinator hears so from each of the majority
//! ([`Message::Overtaken`]), and stamps it anew.

use gyre_storage::{Hlc, Record, Version};

use super::{Context, Replicas, WriteRound};
use crate::coordinator::operation::{Content, Response};
use crate::level::{Consistency, Quorum, Quorums, Verdict};
use crate::message::{Levels, Message, Reason, RequestId};
use crate::modify::{ModifyReply, NewBody, NewRow};
use crate::node::NodeId;
use crate::ring::bit;

/// Who is asked to accept a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Acceptors {
    /// A mask; 0 if the leader decides alone.
    places: u8,
    /// No single one of them makes a majority with the leader.
    hold: bool,
    /// The leader is one of the majority.
    has_leader: bool,
}

impl Acceptors {
    /// Those of `replicas` other than `own`, the leader. `None`: too few owners are alive, or `levels` ask for less than a majority.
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

    /// Those of `replicas` other than `own`, a leader that has no vote. `None` if they are no majority.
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

    /// Whether the leader decides alone.
    pub(super) fn is_nobody(self) -> bool {
        self.places == 0
    }
}

/// A row that is proposed, or decided and not yet known to be everywhere.
#[derive(Debug)]
pub(super) struct Proposal {
    row: NewRow,
    version: Version,
    pub(super) reply: ModifyReply,
    /// The places that were asked, and those of them that hold something else.
    asked: u8,
    apart: u8,
    /// Those of them at which a transaction on the key is in doubt.
    blocked: u8,
    /// The place of the leader, as a mask, if it has a vote.
    leader: u8,
    /// The places of those that hold it, and what they call it.
    held: Vec<(usize, RequestId)>,
    /// The majority: who has stored it after having accepted it.
    accepted: Quorum,
    /// Whether it is held until it is decided.
    holds: bool,
    is_decided: bool,
    /// One that was asked to store it at once will not answer.
    is_in_doubt: bool,
}

/// Where a proposal stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Open,
    /// Whoever waits may be answered.
    Done,
    /// Nobody has stored it, nor will.
    Refused,
    /// The same, and no retry can succeed until a transaction on the key is decided.
    Blocked,
    /// Somebody may have it, or too few.
    InDoubt,
}

impl Proposal {
    /// Proposes `row`, made from `record`, to the `acceptors`. It is for a change that was asked for at `asked_at`.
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
        if let NewBody::Value(value, _) = &proposal.row.body {
            cx.shell.lend(value);
        }
        let (request, made_from, holds) = (write.request(cx), record.digest(), acceptors.hold);
        let row = proposal.row.row(cx.key, write.version);
        for (index, node) in write.replicas.iter().filter(|(index, _)| acceptors.places & bit(*index) != 0) {
            if cx.send(node, &Message::Change { request, asked_at, made_from, holds, quorums, row }) {
                proposal.asked |= bit(index);
            }
        }
        if acceptors.is_nobody() {
            proposal.decide(cx, write);
        }
        proposal
    }

    /// Takes in what `write` has taken in before.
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

    /// The row is stored here, by those who hold it, and by those who hold something else or were not asked.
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

    /// Tells those that hold the row what has become of it. What is not decided when all is over is dropped.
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
