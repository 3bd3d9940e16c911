//! The Paxos proposer, for one ballot.

use std::collections::{BTreeMap, BTreeSet};

use super::Voter;
use super::message::{Accepted, Ballot, Refusal};
use crate::node::NodeId;
use crate::time::MonoMicros;

/// The acceptors that are holding up a proposal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The acceptors that have not replied.
    pub silent: BTreeSet<NodeId>,
    /// The acceptors that rejected the proposal, with their reasons.
    pub refused: BTreeMap<NodeId, Refusal>,
}

/// The proposer's next action after a reply.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Wait for more replies.
    Wait,
    /// The proposer has adopted a previously accepted value: resend the prepare, without validation, to
    /// acceptors that have not promised.
    AskAgain,
    /// A majority has promised: start phase 2.
    Accept,
    /// A majority has accepted the value.
    Decided,
    /// A majority is no longer possible.
    Lost,
}

#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) ballot: Ballot,
    /// The caller's value, until a previously accepted value is adopted.
    pub(super) value: Vec<u8>,
    pub(super) until: MonoMicros,
    /// The ballot in which `value` was previously accepted, if it was adopted.
    bound: Option<Ballot>,
    /// Whether a majority has promised. From then on, `granted` counts acceptances.
    has_promises: bool,
    answered: BTreeSet<NodeId>,
    refused: BTreeMap<NodeId, Refusal>,
}

impl Proposal {
    pub(super) fn new(ballot: Ballot, value: Vec<u8>, until: MonoMicros) -> Proposal {
        let (answered, refused) = (BTreeSet::new(), BTreeMap::new());
        Proposal { ballot, value, until, bound: None, has_promises: false, answered, refused }
    }

    pub(super) fn promised(&mut self, from: NodeId, accepted: Option<Accepted>, majority: usize) -> Next {
        if self.has_promises {
            return Next::Wait;
        }
        self.answered.insert(from);
        self.refused.remove(&from);
        let was_free = self.bound.is_none();
        if let Some((ballot, value)) = accepted
            && self.bound < Some(ballot)
        {
            (self.bound, self.value) = (Some(ballot), value);
        }
        let is_newly_bound = was_free && self.bound.is_some();
        self.has_promises = self.answered.len() >= majority;
        if self.has_promises || is_newly_bound {
            // Validation failures no longer matter.
            self.refused.retain(|_, refusal| !matches!(refusal, Refusal::Untrue(_)));
        }
        if self.has_promises {
            self.answered.clear();
            Next::Accept
        } else if is_newly_bound {
            Next::AskAgain
        } else {
            Next::Wait
        }
    }

    pub(super) fn accepted(&mut self, from: NodeId, majority: usize) -> Next {
        self.answered.insert(from);
        if self.answered.len() >= majority { Next::Decided } else { Next::Wait }
    }

    pub(super) fn refused(&mut self, from: NodeId, refusal: Refusal, voters: usize, majority: usize) -> Next {
        let is_late = self.has_promises || self.bound.is_some();
        if is_late && matches!(refusal, Refusal::Untrue(_)) {
            return Next::Wait;
        }
        self.refused.insert(from, refusal);
        if voters.saturating_sub(self.refused.len()) < majority { Next::Lost } else { Next::Wait }
    }

    /// Whether `node` has granted the current phase, and so need not be asked again.
    pub(super) fn has_answered(&self, node: NodeId) -> bool {
        self.answered.contains(&node)
    }

    pub(super) fn standing(&self, voters: &BTreeSet<Voter>) -> Standing {
        let is_silent = |node: &NodeId| !self.answered.contains(node) && !self.refused.contains_key(node);
        let silent = voters.iter().map(|voter| voter.node).filter(is_silent).collect();
        Standing { silent, refused: self.refused.clone() }
    }
}
