//! The proposer's side of Paxos: the state of one proposal, which uses a single ballot. Unlike in classic
//! Paxos, `Prepare` carries the proposed value, so that acceptors can validate that value before they
//! promise.

use std::collections::{BTreeMap, BTreeSet};

use super::Voter;
use super::message::{AcceptedValue, EpochBallot, PaxosRejection};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The status of a proposal. It lists the acceptors from which the proposer has received no promise (in phase
/// 1) or no acceptance (in phase 2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProposalStatus {
    /// The acceptors that have not replied.
    pub unresponsive_acceptors: BTreeSet<NodeId>,
    /// The acceptors that rejected the proposal, with their reasons.
    pub rejections: BTreeMap<NodeId, PaxosRejection>,
}

/// The proposer's next action after a reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    /// Wait for more replies.
    Wait,
    /// The proposer has adopted a previously accepted value, which needs no validation. Resend `Prepare`
    /// without a value to the acceptors that have not promised, since they may have rejected the original
    /// value as invalid.
    ResendPrepare,
    /// A majority has promised: start phase 2.
    Accept,
    /// A majority has accepted the value.
    Decided,
    /// So many acceptors have rejected the proposal that a majority is no longer possible.
    Failed,
}

#[derive(Debug, Default)]
pub(super) struct Proposal {
    pub(super) ballot: EpochBallot,
    /// The value to propose: at first the caller's value. If a promise reports a previously accepted value,
    /// the proposer *adopts* that value instead, as Paxos requires.
    pub(super) value: Vec<u8>,
    pub(super) deadline: MonoMicros,
    /// The ballot in which `value` was previously accepted, if it was adopted.
    adopted_ballot: Option<EpochBallot>,
    /// Whether a majority has promised. Phase 2 starts at that point.
    is_in_phase_two: bool,
    /// In phase 1, the acceptors that have promised. In phase 2, those that have accepted.
    acknowledged_by: BTreeSet<NodeId>,
    rejected: BTreeMap<NodeId, PaxosRejection>,
}

impl Proposal {
    pub(super) fn new(ballot: EpochBallot, value: Vec<u8>, deadline: MonoMicros) -> Proposal {
        Proposal { ballot, value, deadline, ..Proposal::default() }
    }

    /// Handles a promise from `from`.
    pub(super) fn promised(
        &mut self,
        from: NodeId,
        accepted: Option<AcceptedValue>,
        majority: usize,
    ) -> NextAction {
        if self.is_in_phase_two {
            return NextAction::Wait;
        }
        self.acknowledged_by.insert(from);
        self.rejected.remove(&from);
        let had_own_value = self.adopted_ballot.is_none();
        if let Some((ballot, value)) = accepted
            && self.adopted_ballot < Some(ballot)
        {
            (self.adopted_ballot, self.value) = (Some(ballot), value);
        }
        let is_newly_adopted = had_own_value && self.adopted_ballot.is_some();
        self.is_in_phase_two = self.acknowledged_by.len() >= majority;
        if self.is_in_phase_two || is_newly_adopted {
            // The value has been validated by a majority, now or in an earlier ballot, so rejections for
            // failed validation no longer count against the proposal.
            self.rejected.retain(|_, rejection| !matches!(rejection, PaxosRejection::Invalid(_)));
        }
        if self.is_in_phase_two {
            self.acknowledged_by.clear();
            NextAction::Accept
        } else if is_newly_adopted {
            NextAction::ResendPrepare
        } else {
            NextAction::Wait
        }
    }

    /// Handles an acceptance from `from`.
    pub(super) fn accepted(&mut self, from: NodeId, majority: usize) -> NextAction {
        self.acknowledged_by.insert(from);
        if self.acknowledged_by.len() >= majority { NextAction::Decided } else { NextAction::Wait }
    }

    /// Handles a rejection from `from`. `acceptor_count` is the total number of acceptors.
    pub(super) fn rejected(
        &mut self,
        from: NodeId,
        rejection: PaxosRejection,
        acceptor_count: usize,
        majority: usize,
    ) -> NextAction {
        let is_validation_obsolete = self.is_in_phase_two || self.adopted_ballot.is_some();
        if is_validation_obsolete && matches!(rejection, PaxosRejection::Invalid(_)) {
            return NextAction::Wait;
        }
        self.rejected.insert(from, rejection);
        if acceptor_count.saturating_sub(self.rejected.len()) < majority {
            NextAction::Failed
        } else {
            NextAction::Wait
        }
    }

    /// Whether `node` has acknowledged the current phase (promised or accepted), and so need not be asked
    /// again.
    pub(super) fn has_acknowledged(&self, node: NodeId) -> bool {
        self.acknowledged_by.contains(&node)
    }

    pub(super) fn status(&self, voters: &BTreeSet<Voter>) -> ProposalStatus {
        let is_unresponsive =
            |node: &NodeId| !self.acknowledged_by.contains(node) && !self.rejected.contains_key(node);
        let unresponsive_acceptors = voters.iter().map(|voter| voter.node).filter(is_unresponsive).collect();
        ProposalStatus { unresponsive_acceptors, rejections: self.rejected.clone() }
    }
}
