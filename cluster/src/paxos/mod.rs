//! Single-decree Paxos (Lamport, *Paxos Made Simple*, 2001): the cluster members agree on one value for each
//! epoch, that is, for each step of a ring transition.
//!
//! A proposer requests promises from all acceptors (phase 1). Each promise reports the value that the
//! acceptor has previously accepted, if any. The proposer then asks the acceptors to accept a value (phase
//! 2): the reported value with the highest ballot, or the proposer's own value if no value was reported. A
//! value that a majority accepts in one ballot is decided, and no later ballot can decide another. There is
//! no distinguished leader: any proposer may complete a proposal that another proposer has started. Values
//! are opaque bytes to this module.
//!
//! # Differences from the paper
//! - **An acceptor is identified by a node and its disk** ([`Voter`]), not by the node alone. A node that
//!   loses its disk has lost its promises. It returns with a new disk ID, and has no vote until the remaining
//!   acceptors decide on a value that makes it an acceptor again. The node may still make proposals in the
//!   meantime.
//! - **The acceptors change with each epoch.** The caller derives the acceptors of the next epoch from the
//!   decided value.
//! - **Acceptors validate proposals.** The `Prepare` message of phase 1 carries the proposer's value, and an
//!   acceptor rejects the message if the value is invalid in that acceptor's view of the cluster. Phase 2
//!   does not validate, because by then the proposer may have had to adopt a previously accepted value. Such
//!   a value is never validated again, since a majority validated it when it was first proposed. For the same
//!   reason, an acceptor that has already accepted a value does not validate later `Prepare` messages. And
//!   once a promise reports an accepted value, the proposer sends its `Prepare` again, this time without a
//!   value, so that the other acceptors have nothing to validate. A proposal that may already have been
//!   decided can thus always be completed, even if its value has become invalid since.
//! - **Ballots** consist of a round number and a [`Version`], and are ordered by the round first. The paper
//!   requires ballots to be unique across proposers and restarts, and the version provides that uniqueness.
//!   By raising its round, a proposer can outbid a ballot whose timestamp came from a clock that was ahead.
//!
//! # Caller's obligations
//! - Timestamp each proposal with the hybrid logical clock, which never repeats, even across restarts.
//! - Perform [`PaxosEffect::Save`], and call [`Paxos::on_saved`] once the write is *durable*. The acceptor's
//!   replies are withheld until then. Only one save is in flight at a time, so saves cannot be reordered.
//! - When a value is decided, persist the resulting topology, call [`Paxos::enter_epoch`] with the next
//!   epoch, and notify the other nodes. This module does not disseminate decisions. It only reports the nodes
//!   that are still in an earlier epoch ([`PaxosEffect::SendTopology`]).
//! - Retry failed proposals. Competing proposers can outbid each other forever, so make sure that they retry
//!   at different times.
//! - Choose a new disk ID when the node's data is lost or corrupted, or when the data directory is stale, for
//!   example after it was restored from an old copy ([`crate::incarnation`]). In each case the acceptor may
//!   have lost promises that it has already sent.

mod acceptor;
mod message;
mod proposal;

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::{Hlc, Version};

use self::acceptor::AcceptorState;
pub use self::message::{
    AcceptedValue, EpochBallot, PaxosBody, PaxosMessage, PaxosRejection, REASON_BYTES_MAX, VALUE_BYTES_MAX,
};
pub use self::proposal::ProposalStatus;
use self::proposal::{NextAction, Proposal};
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// The identity of an acceptor: a node together with the ID of the disk that it had when it became an
/// acceptor. "Voter" and "acceptor" mean the same in this module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Voter {
    /// The node.
    pub node: NodeId,
    /// The ID of the node's disk. A node gets a new disk ID each time it loses its data.
    pub disk_id: u64,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PaxosEffect {
    /// Durably replace the persisted acceptor state with these bytes, then call [`Paxos::on_saved`].
    Save(Vec<u8>),
    /// Send the message; drop it if there is no link to the recipient.
    Send {
        /// The recipient, which is never this node.
        to: NodeId,
        /// The message to send.
        message: PaxosMessage,
    },
    /// Send the topology to the given node, which has missed the last decision.
    SendTopology(NodeId),
    /// A value has been decided for the epoch, and can never change. It may differ from the value that this
    /// node proposed.
    Decided {
        /// The epoch for which the value was decided.
        epoch: u64,
        /// The decided value.
        value: Vec<u8>,
    },
    /// The proposal timed out, or too many acceptors rejected it. Its value may nevertheless be decided
    /// later, if another proposer adopts it.
    Failed(ProposalStatus),
}

/// The error for a proposed value that is longer than [`VALUE_BYTES_MAX`]. Holds the length of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a Paxos value of {0} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes")]
pub struct ValueTooLong(pub usize);

/// One node's Paxos state: its acceptor, if it has a vote, and its current proposal, if any.
#[derive(Debug)]
pub struct Paxos {
    local_voter: Voter,
    /// The epoch whose value is to be decided.
    epoch: u64,
    voters: BTreeSet<Voter>,
    /// The acceptor state. After a restart with an outdated topology, this state can belong to a later epoch
    /// than `self.epoch`. The node then has no vote until it reaches that later epoch.
    acceptor: AcceptorState,
    /// Responses that may be sent only after a save that has not started yet. Only the latest response to
    /// each node is kept.
    responses_for_next_save: BTreeMap<NodeId, PaxosMessage>,
    /// Responses that are sent when the save in flight completes; `None` if no save is in flight.
    responses_for_current_save: Option<BTreeMap<NodeId, PaxosMessage>>,
    /// The round of the next ballot.
    next_round: u64,
    proposal: Option<Proposal>,
}

impl Paxos {
    /// Creates this node's Paxos state for `epoch`. `local_voter` identifies this node and its disk, and
    /// `voters` are the acceptors. `saved_state` is the last persisted acceptor state.
    ///
    /// # Errors
    /// [`Malformed`] if `saved_state` is corrupt. The acceptor's promises are then lost, so the caller must
    /// proceed as if the node had lost its disk.
    pub fn start(
        local_voter: Voter,
        epoch: u64,
        voters: BTreeSet<Voter>,
        saved_state: Option<&[u8]>,
    ) -> Result<Paxos, Malformed> {
        let acceptor = saved_state.map(AcceptorState::decode).transpose()?.unwrap_or_default();
        let (responses_for_next_save, responses_for_current_save, proposal) = (BTreeMap::new(), None, None);
        let mut paxos = Paxos {
            local_voter,
            epoch,
            voters,
            acceptor,
            responses_for_next_save,
            responses_for_current_save,
            next_round: 0,
            proposal,
        };
        paxos.reset_stale_acceptor();
        Ok(paxos)
    }

    /// Advances to `epoch`. The value of the previous epoch must have been decided, and the resulting
    /// topology must have been persisted. A pending proposal is dropped, and no [`PaxosEffect::Failed`] is
    /// emitted for it.
    ///
    /// Does nothing unless `epoch` is later than the current epoch.
    pub fn enter_epoch(&mut self, epoch: u64, voters: BTreeSet<Voter>) {
        if epoch > self.epoch {
            (self.epoch, self.voters) = (epoch, voters);
            (self.next_round, self.proposal) = (0, None);
            self.responses_for_next_save.clear();
            self.reset_stale_acceptor();
        }
    }

    /// Proposes `value` for the current epoch, replacing this node's earlier proposal. `stamp` is a new
    /// timestamp for the ballot. The proposal ends with [`PaxosEffect::Decided`] or [`PaxosEffect::Failed`],
    /// at the latest in the first [`tick`](Paxos::tick) after `deadline`.
    ///
    /// # Errors
    /// [`ValueTooLong`] if `value` is too large. Nothing changes in that case.
    pub fn propose(
        &mut self,
        stamp: Hlc,
        deadline: MonoMicros,
        value: Vec<u8>,
        effects: &mut Vec<PaxosEffect>,
    ) -> Result<(), ValueTooLong> {
        if value.len() > VALUE_BYTES_MAX {
            return Err(ValueTooLong(value.len()));
        }
        let stamp = Version { hlc: stamp, node: self.local_voter.node.0 };
        let ballot = EpochBallot { round: self.next_round, stamp };
        self.proposal = Some(Proposal::new(ballot, value.clone(), deadline));
        self.broadcast(&PaxosBody::Prepare(Some(value)), effects);
        Ok(())
    }

    /// The status of the current proposal, if any.
    #[must_use]
    pub fn status(&self) -> Option<ProposalStatus> {
        self.proposal.as_ref().map(|proposal| proposal.status(&self.voters))
    }

    /// Ends the current proposal with [`PaxosEffect::Failed`] if its deadline has passed. Call this about
    /// once a second.
    pub fn tick(&mut self, now: MonoMicros, effects: &mut Vec<PaxosEffect>) {
        if self.proposal.as_ref().is_some_and(|proposal| proposal.deadline <= now) {
            self.fail_proposal(effects);
        }
    }

    /// Handles a message from an authenticated peer. `validate` checks a proposed value against this node's
    /// view of the cluster, and returns the reason if the value is invalid.
    pub fn receive(
        &mut self,
        from: NodeId,
        message: PaxosMessage,
        validate: &dyn Fn(&[u8]) -> Result<(), String>,
        effects: &mut Vec<PaxosEffect>,
    ) {
        let PaxosMessage { epoch, ballot, body } = message;
        if epoch != self.epoch {
            return match body {
                PaxosBody::Promise { .. } | PaxosBody::Accepted { .. } | PaxosBody::Rejected(_) => {}
                _ if epoch < self.epoch => effects.push(PaxosEffect::SendTopology(from)),
                _ => self.send_body(from, ballot, PaxosBody::EpochNotReached, effects),
            };
        }
        let disk_id = self.local_voter.disk_id;
        let response = match body {
            PaxosBody::Prepare(_) | PaxosBody::Accept(_) if !self.has_vote() => {
                Err(PaxosRejection::NotAVoter)
            }
            PaxosBody::Prepare(value) => {
                let promise = self.acceptor.promise(ballot, value.as_deref(), validate);
                promise.map(|accepted| PaxosBody::Promise { disk_id, accepted })
            }
            PaxosBody::Accept(value) => {
                self.acceptor.accept(ballot, value).map(|()| PaxosBody::Accepted { disk_id })
            }
            PaxosBody::EpochNotReached => return,
            response => return self.handle_response(from, ballot, response, effects),
        };
        match response {
            Ok(body) => {
                self.responses_for_next_save.insert(from, PaxosMessage { epoch, ballot, body });
                self.start_save_if_needed(effects);
            }
            // A rejection changes no state, so it need not wait for a save.
            Err(rejection) => self.send_body(from, ballot, PaxosBody::Rejected(rejection), effects),
        }
    }

    /// Reports that the last requested save has finished. `is_durable` is false if the save failed or may not
    /// survive a crash.
    pub fn on_saved(&mut self, is_durable: bool, effects: &mut Vec<PaxosEffect>) {
        let responses = self.responses_for_current_save.take().unwrap_or_default();
        for (to, message) in responses.into_iter().filter(|_| is_durable) {
            self.send(to, message, effects);
        }
        self.start_save_if_needed(effects);
    }

    fn has_vote(&self) -> bool {
        self.acceptor.epoch == self.epoch && self.voters.contains(&self.local_voter)
    }

    /// Discards the acceptor state of an earlier epoch.
    fn reset_stale_acceptor(&mut self) {
        if self.acceptor.epoch < self.epoch {
            self.acceptor = AcceptorState::new(self.epoch);
        }
    }

    fn send_body(
        &mut self,
        to: NodeId,
        ballot: EpochBallot,
        body: PaxosBody,
        effects: &mut Vec<PaxosEffect>,
    ) {
        self.send(to, PaxosMessage { epoch: self.epoch, ballot, body }, effects);
    }

    /// Starts a save of the acceptor state if responses are waiting for one and no other save is in flight.
    fn start_save_if_needed(&mut self, effects: &mut Vec<PaxosEffect>) {
        if self.responses_for_current_save.is_none() && !self.responses_for_next_save.is_empty() {
            self.responses_for_current_save = Some(std::mem::take(&mut self.responses_for_next_save));
            effects.push(PaxosEffect::Save(self.acceptor.encode()));
        }
    }

    /// Sends a message, or handles it directly if it is addressed to this node. A node does not validate its
    /// own proposal.
    fn send(&mut self, to: NodeId, message: PaxosMessage, effects: &mut Vec<PaxosEffect>) {
        if to == self.local_voter.node {
            self.receive(to, message, &|_| Ok(()), effects);
        } else {
            effects.push(PaxosEffect::Send { to, message });
        }
    }

    /// Sends a request to every acceptor that has not yet acknowledged the current phase.
    fn broadcast(&mut self, body: &PaxosBody, effects: &mut Vec<PaxosEffect>) {
        let Some(proposal) = &self.proposal else { return };
        let ballot = proposal.ballot;
        let nodes = self.voters.iter().map(|voter| voter.node);
        let recipients: Vec<NodeId> = nodes.filter(|node| !proposal.has_acknowledged(*node)).collect();
        for to in recipients {
            self.send_body(to, ballot, body.clone(), effects);
        }
    }

    /// Handles an acceptor's reply to this node's proposal.
    fn handle_response(
        &mut self,
        from: NodeId,
        ballot: EpochBallot,
        response: PaxosBody,
        effects: &mut Vec<PaxosEffect>,
    ) {
        if let PaxosBody::Rejected(PaxosRejection::Promised(higher_ballot)) = &response {
            self.next_round = self.next_round.max(higher_ballot.round.saturating_add(1));
        }
        let (voter_count, majority) = (self.voters.len(), self.voters.len() / 2 + 1);
        let is_voter = |disk_id| self.voters.contains(&Voter { node: from, disk_id });
        let Some(proposal) = self.proposal.as_mut().filter(|proposal| proposal.ballot == ballot) else {
            return;
        };
        let next_action = match response {
            PaxosBody::Promise { disk_id, accepted } if is_voter(disk_id) => {
                proposal.promised(from, accepted, majority)
            }
            PaxosBody::Accepted { disk_id } if is_voter(disk_id) => proposal.accepted(from, majority),
            PaxosBody::Rejected(rejection) => proposal.rejected(from, rejection, voter_count, majority),
            _ => NextAction::Wait,
        };
        match next_action {
            NextAction::Wait => {}
            NextAction::ResendPrepare => self.broadcast(&PaxosBody::Prepare(None), effects),
            NextAction::Accept => {
                let value = proposal.value.clone();
                self.broadcast(&PaxosBody::Accept(value), effects);
            }
            NextAction::Decided => {
                let value = std::mem::take(&mut proposal.value);
                self.proposal = None;
                effects.push(PaxosEffect::Decided { epoch: self.epoch, value });
            }
            NextAction::Failed => self.fail_proposal(effects),
        }
    }

    fn fail_proposal(&mut self, effects: &mut Vec<PaxosEffect>) {
        effects.extend(self.status().map(PaxosEffect::Failed));
        self.proposal = None;
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
