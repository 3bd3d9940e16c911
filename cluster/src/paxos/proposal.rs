//! The Paxos proposer, for one ballot.

use std::collections::{BTreeMap, BTreeSet};

use super::Voter;
use super::message::{AcceptedValue, EpochBallot, PaxosRejection};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The acceptors that are holding up a proposal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProposalStatus {
    /// The acceptors that have not replied.
    pub unresponsive: BTreeSet<NodeId>,
    /// The acceptors that rejected the proposal, with their reasons.
    pub rejected: BTreeMap<NodeId, PaxosRejection>,
}

/// The proposer's next action after a reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Wait for more replies.
    Wait,
    /// The proposer has adopted a previously accepted value: resend the prepare, without validation, to
    /// acceptors that have not promised.
    ResendPrepare,
    /// A majority has promised: start phase 2.
    Accept,
    /// A majority has accepted the value.
    Decided,
    /// A majority is no longer possible.
    Failed,
}

#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) ballot: EpochBallot,
    /// The caller's value, until a previously accepted value is adopted.
    pub(super) value: Vec<u8>,
    pub(super) deadline: MonoMicros,
    /// The ballot in which `value` was previously accepted, if it was adopted.
    adopted_ballot: Option<EpochBallot>,
    /// Whether a majority has promised. From then on, `acknowledged` counts acceptances.
    has_promises: bool,
    granted: BTreeSet<NodeId>,
    rejected: BTreeMap<NodeId, PaxosRejection>,
}

impl Proposal {
    pub(super) fn new(ballot: EpochBallot, value: Vec<u8>, deadline: MonoMicros) -> Proposal {
        let (granted, rejected) = (BTreeSet::new(), BTreeMap::new());
        Proposal { ballot, value, deadline, adopted_ballot: None, has_promises: false, granted, rejected }
    }

    /// Handles a promise from `from`.
    pub(super) fn promised(
        &mut self,
        from: NodeId,
        accepted: Option<AcceptedValue>,
        majority: usize,
    ) -> Next {
        if self.has_promises {
            return Next::Wait;
        }
        self.granted.insert(from);
        self.rejected.remove(&from);
        let had_own_value = self.adopted_ballot.is_none();
        if let Some((ballot, value)) = accepted
            && self.adopted_ballot < Some(ballot)
        {
            (self.adopted_ballot, self.value) = (Some(ballot), value);
        }
        let is_newly_adopted = had_own_value && self.adopted_ballot.is_some();
        self.has_promises = self.granted.len() >= majority;
        if self.has_promises || is_newly_adopted {
            // Validation failures no longer matter.
            self.rejected.retain(|_, rejection| !matches!(rejection, PaxosRejection::Invalid(_)));
        }
        if self.has_promises {
            self.granted.clear();
            Next::Accept
        } else if is_newly_adopted {
            Next::ResendPrepare
        } else {
            Next::Wait
        }
    }

    /// Handles an acceptance from `from`.
    pub(super) fn accepted(&mut self, from: NodeId, majority: usize) -> Next {
        self.granted.insert(from);
        if self.granted.len() >= majority { Next::Decided } else { Next::Wait }
    }

    /// Handles a rejection from `from`. `voters` is the number of acceptors.
    pub(super) fn rejected(
        &mut self,
        from: NodeId,
        rejection: PaxosRejection,
        voters: usize,
        majority: usize,
    ) -> Next {
        let is_late = self.has_promises || self.adopted_ballot.is_some();
        if is_late && matches!(rejection, PaxosRejection::Invalid(_)) {
            return Next::Wait;
        }
        self.rejected.insert(from, rejection);
        if voters.saturating_sub(self.rejected.len()) < majority { Next::Failed } else { Next::Wait }
    }

    /// Whether `node` has acknowledged the current phase (promised or accepted), and so need not be asked
    /// again.
    pub(super) fn has_granted(&self, node: NodeId) -> bool {
        self.granted.contains(&node)
    }

    pub(super) fn status(&self, voters: &BTreeSet<Voter>) -> ProposalStatus {
        let is_unresponsive =
            |node: &NodeId| !self.granted.contains(node) && !self.rejected.contains_key(node);
        let unresponsive = voters.iter().map(|voter| voter.node).filter(is_unresponsive).collect();
        ProposalStatus { unresponsive, rejected: self.rejected.clone() }
    }
}
