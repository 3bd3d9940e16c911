//! Single-decree Paxos (Lamport, *Paxos Made Simple*, 2001): the cluster members agree on one value for each
//! epoch.
//!
//! A proposer requests promises from all acceptors. It then asks them to accept the previously accepted value
//! with the highest ballot, or its own value if there is none. A value that a majority accepts in one ballot
//! is decided, and no later ballot can decide another. There is no distinguished leader: any proposer may
//! complete another's proposal. Values are opaque bytes to this module.
//!
//! # Differences from the paper
//! - **An acceptor is a disk**, not a node. A node that loses its disk has lost its promises. It returns with
//!   a new disk ID and has no vote until the others decide to give it one. It may propose in the meantime.
//! - **The acceptors change with each epoch.** The caller derives the next set from the decided value.
//! - **Validation.** An acceptor rejects a proposal that it can tell is invalid. This happens in phase 1,
//!   because the proposer may afterward have to adopt another value. A previously accepted value has already
//!   been validated by a majority. An acceptor that holds one therefore skips validation, and once a promise
//!   reveals one, the proposer repeats its prepare without a value. A value that may have been decided can
//!   thus always be completed, even if it is no longer valid.
//! - **Ballots** consist of a round and a [`Version`]. The paper requires ballot numbers that are unique
//!   across proposers and restarts, which versions already are. The round lets a proposer outbid a clock that
//!   was ahead.
//!
//! # Caller's obligations
//! - Timestamp each proposal with the hybrid logical clock, which never repeats, even across restarts.
//! - Perform [`Effect::Save`], and call [`Decide::saved`] once the write is *durable*. Replies are withheld
//!   until then. Only one save is in flight at a time, so saves cannot be reordered.
//! - When a value is decided, persist the resulting topology, [`Decide::enter`] the next epoch, and notify
//!   the other nodes. This module does not disseminate decisions. It only reports lagging nodes
//!   ([`Effect::Tell`]).
//! - Retry failed proposals. Dueling proposers can outbid each other forever, so stagger the retries.
//! - Choose a new disk ID when the data is lost, corrupted, or older than the state from which the node has
//!   already replied ([`crate::starts`]).

mod message;
mod proposal;
mod vote;

use std::collections::{BTreeMap, BTreeSet};

use gyre_storage::{Hlc, Version};

pub use self::message::{
    Accepted, Ballot, Content, DecideMessage, REASON_BYTES_MAX, Refusal, VALUE_BYTES_MAX,
};
pub use self::proposal::Standing;
use self::proposal::{Next, Proposal};
use self::vote::Vote;
use crate::node::NodeId;
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// The identity of an acceptor: a node together with the disk that it was registered with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Voter {
    /// The node.
    pub node: NodeId,
    /// The disk ID under which the node was registered. It changes after each disk loss.
    pub disk: u64,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Durably replace the acceptor's metadata record with these bytes, then call [`Decide::saved`].
    Save(Vec<u8>),
    /// Send the message; drop it if there is no link.
    Send {
        /// The recipient, which is never this node.
        to: NodeId,
        /// The message to send.
        message: DecideMessage,
    },
    /// Send the topology to this node, which has missed the last decision.
    Tell(NodeId),
    /// The value is decided, permanently. It may differ from the value that this node proposed.
    Decided {
        /// The epoch.
        epoch: u64,
        /// The value.
        value: Vec<u8>,
    },
    /// The proposal timed out, or too many acceptors rejected it. Another proposer may still get its value
    /// decided.
    Failed(Standing),
}

/// The value exceeds [`VALUE_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a Paxos value of {0} bytes exceeds the limit of {VALUE_BYTES_MAX} bytes")]
pub struct TooLong(pub usize);

/// One node's Paxos state: its acceptor, if it has a vote, and its current proposal, if any.
#[derive(Debug)]
pub struct Decide {
    me: Voter,
    /// The epoch whose value is to be decided.
    epoch: u64,
    voters: BTreeSet<Voter>,
    /// The acceptor state. It belongs to a later epoch if the persisted topology is older than it, and the
    /// node then has no vote.
    vote: Vote,
    /// Replies waiting for the next save: the latest one for each node.
    held: BTreeMap<NodeId, DecideMessage>,
    /// Replies waiting for the save in flight.
    saving: Option<BTreeMap<NodeId, DecideMessage>>,
    /// The round of the next ballot.
    round: u64,
    proposal: Option<Proposal>,
}

impl Decide {
    /// Starts Paxos on `me` for `epoch`, with `voters` as the acceptors. `saved` is the last persisted
    /// acceptor state.
    ///
    /// # Errors
    /// [`Malformed`] if `saved` is corrupt. The vote is then lost, as if the disk had been lost.
    pub fn start(
        me: Voter,
        epoch: u64,
        voters: BTreeSet<Voter>,
        saved: Option<&[u8]>,
    ) -> Result<Decide, Malformed> {
        let vote = saved.map(Vote::decode).transpose()?.unwrap_or_default();
        let (held, saving, proposal) = (BTreeMap::new(), None, None);
        let mut decide = Decide { me, epoch, voters, vote, held, saving, round: 0, proposal };
        decide.renew_vote();
        Ok(decide)
    }

    /// Advances to `epoch`. The previous epoch must be decided and its topology persisted. A pending proposal
    /// is dropped without an effect.
    ///
    /// Does nothing unless `epoch` is later than the current epoch.
    pub fn enter(&mut self, epoch: u64, voters: BTreeSet<Voter>) {
        if epoch > self.epoch {
            (self.epoch, self.voters) = (epoch, voters);
            (self.round, self.proposal) = (0, None);
            self.held.clear();
            self.renew_vote();
        }
    }

    /// Proposes `value` for the current epoch, replacing this node's earlier proposal. Ends with
    /// [`Effect::Decided`] or, by `deadline`, with [`Effect::Failed`].
    ///
    /// # Errors
    /// [`TooLong`] if `value` is too large. Nothing changes in that case.
    pub fn propose(
        &mut self,
        stamp: Hlc,
        until: MonoMicros,
        value: Vec<u8>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), TooLong> {
        if value.len() > VALUE_BYTES_MAX {
            return Err(TooLong(value.len()));
        }
        let stamp = Version { hlc: stamp, node: self.me.node.0 };
        let ballot = Ballot { round: self.round, stamp };
        self.proposal = Some(Proposal::new(ballot, value.clone(), until));
        self.ask(&Content::Prepare(Some(value)), effects);
        Ok(())
    }

    /// The status of the current proposal, if any.
    #[must_use]
    pub fn standing(&self) -> Option<Standing> {
        self.proposal.as_ref().map(|proposal| proposal.standing(&self.voters))
    }

    /// Fails the proposal if its deadline has passed. Call about once a second.
    pub fn tick(&mut self, now: MonoMicros, effects: &mut Vec<Effect>) {
        if self.proposal.as_ref().is_some_and(|proposal| proposal.until <= now) {
            self.fail(effects);
        }
    }

    /// Handles a message from an authenticated peer. `validate` validates a proposed value against this node's
    /// knowledge, and returns the reason if it is invalid.
    pub fn receive(
        &mut self,
        from: NodeId,
        message: DecideMessage,
        judge: &dyn Fn(&[u8]) -> Result<(), String>,
        effects: &mut Vec<Effect>,
    ) {
        let DecideMessage { epoch, ballot, content } = message;
        if epoch != self.epoch {
            return match content {
                Content::Promise { .. } | Content::Accepted { .. } | Content::Refused(_) => {}
                _ if epoch < self.epoch => effects.push(Effect::Tell(from)),
                _ => self.say(from, ballot, Content::Behind, effects),
            };
        }
        let disk = self.me.disk;
        let answer = match content {
            Content::Prepare(_) | Content::Accept(_) if !self.has_vote() => Err(Refusal::NoVote),
            Content::Prepare(value) => {
                let promise = self.vote.promise(ballot, value.as_deref(), judge);
                promise.map(|accepted| Content::Promise { disk, accepted })
            }
            Content::Accept(value) => self.vote.accept(ballot, value).map(|()| Content::Accepted { disk }),
            Content::Behind => return,
            answer => return self.answered(from, ballot, answer, effects),
        };
        match answer {
            Ok(content) => {
                self.held.insert(from, DecideMessage { epoch, ballot, content });
                self.save(effects);
            }
            // A rejection changes no state, so it need not wait for a save.
            Err(refusal) => self.say(from, ballot, Content::Refused(refusal), effects),
        }
    }

    /// Reports that the last requested save has finished. `is_durable` is false if it failed or may not
    /// survive a crash.
    pub fn saved(&mut self, is_durable: bool, effects: &mut Vec<Effect>) {
        let answers = self.saving.take().unwrap_or_default();
        for (to, message) in answers.into_iter().filter(|_| is_durable) {
            self.send(to, message, effects);
        }
        self.save(effects);
    }

    fn has_vote(&self) -> bool {
        self.vote.epoch == self.epoch && self.voters.contains(&self.me)
    }

    /// Discards the acceptor state of an earlier epoch.
    fn renew_vote(&mut self) {
        if self.vote.epoch < self.epoch {
            self.vote = Vote::on(self.epoch);
        }
    }

    fn say(&mut self, to: NodeId, ballot: Ballot, content: Content, effects: &mut Vec<Effect>) {
        self.send(to, DecideMessage { epoch: self.epoch, ballot, content }, effects);
    }

    fn save(&mut self, effects: &mut Vec<Effect>) {
        if self.saving.is_none() && !self.held.is_empty() {
            self.saving = Some(std::mem::take(&mut self.held));
            effects.push(Effect::Save(self.vote.encode()));
        }
    }

    /// Sends a message, or handles it directly if it is addressed to this node. A node does not validate its
    /// own proposal.
    fn send(&mut self, to: NodeId, message: DecideMessage, effects: &mut Vec<Effect>) {
        if to == self.me.node {
            self.receive(to, message, &|_| Ok(()), effects);
        } else {
            effects.push(Effect::Send { to, message });
        }
    }

    /// Sends a request to every acceptor that has not yet granted the current phase.
    fn ask(&mut self, content: &Content, effects: &mut Vec<Effect>) {
        let Some(proposal) = &self.proposal else { return };
        let ballot = proposal.ballot;
        let nodes = self.voters.iter().map(|voter| voter.node);
        let open: Vec<NodeId> = nodes.filter(|node| !proposal.has_answered(*node)).collect();
        for to in open {
            self.say(to, ballot, content.clone(), effects);
        }
    }

    /// Handles an acceptor's reply to this node's proposal.
    fn answered(&mut self, from: NodeId, ballot: Ballot, answer: Content, effects: &mut Vec<Effect>) {
        if let Content::Refused(Refusal::Promised(later)) = &answer {
            self.round = self.round.max(later.round.saturating_add(1));
        }
        let (count, majority) = (self.voters.len(), self.voters.len() / 2 + 1);
        let is_voter = |disk| self.voters.contains(&Voter { node: from, disk });
        let Some(proposal) = self.proposal.as_mut().filter(|proposal| proposal.ballot == ballot) else {
            return;
        };
        let next = match answer {
            Content::Promise { disk, accepted } if is_voter(disk) => {
                proposal.promised(from, accepted, majority)
            }
            Content::Accepted { disk } if is_voter(disk) => proposal.accepted(from, majority),
            Content::Refused(refusal) => proposal.refused(from, refusal, count, majority),
            _ => Next::Wait,
        };
        match next {
            Next::Wait => {}
            Next::AskAgain => self.ask(&Content::Prepare(None), effects),
            Next::Accept => {
                let value = proposal.value.clone();
                self.ask(&Content::Accept(value), effects);
            }
            Next::Decided => {
                let value = std::mem::take(&mut proposal.value);
                self.proposal = None;
                effects.push(Effect::Decided { epoch: self.epoch, value });
            }
            Next::Lost => self.fail(effects),
        }
    }

    fn fail(&mut self, effects: &mut Vec<Effect>) {
        effects.extend(self.standing().map(Effect::Failed));
        self.proposal = None;
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
