//! Agreement on whether a transaction commits: Paxos Commit (Gray and Lamport, 2006), with one Paxos instance
//! per transaction.
//!
//! The *nodes of a transaction* are its coordinator, its participants and its Paxos acceptors. The acceptors
//! are replicas of one of the transaction's keys.
//!
//! Only the coordinator may use ballot zero. It proposes *commit* at that ballot, without Paxos phase 1, once
//! a majority of each key's replicas has prepared. If the coordinator fails, any other node of the
//! transaction may finish the transaction with a higher ballot: that node asks a majority of the acceptors
//! for their last votes, and proposes the decision of the vote with the highest ballot, or *abort* if none of
//! them has voted.
//!
//! Deviations from the paper:
//!
//! - In the paper, there is one Paxos instance per participant. Gyre runs one per transaction, and each node
//!   keeps its state in a [`TransactionRecord`], similar to CockroachDB's transaction records.
//! - Transaction records are deleted once every node of the transaction knows the decision. An acceptor that
//!   has deleted its record has forgotten its vote, so a delayed request must not make it vote again. An
//!   acceptor therefore votes at ballot zero only while it holds the intent. It votes at a higher ballot only
//!   if its record shows that ballot as its latest promise.
//! - An acceptor that may have lost its transaction record [abstains](PaxosReply::Abstained).
//!
//! The protocol relies on the links between nodes to deliver each request at most once. The tests in
//! `cluster/tests/commit` model-check the protocol, using the types of this module.

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Decision {
    Commit,
    Abort,
}

/// A Paxos ballot, ordered by round and then by the proposer's node ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    pub round: u32,
    pub node: u64,
}

impl Ballot {
    /// The coordinator's ballot.
    pub const ZERO: Ballot = Ballot { round: 0, node: 0 };

    /// A ballot that is higher than this one, for the proposer with the node ID `node`.
    #[must_use]
    pub const fn next(self, node: u64) -> Ballot {
        Ballot { round: self.round.saturating_add(1), node }
    }
}

/// A proposed decision, and the ballot at which it was proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    pub ballot: Ballot,
    pub decision: Decision,
}

/// A request to a node of a transaction. The node replies only when the resulting state is on its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PaxosRequest {
    /// Accept *commit* at ballot zero. If `is_decisive` is set, the receiver's vote completes a majority, so
    /// the receiver commits the transaction at once.
    AcceptCommit { is_decisive: bool },
    /// Paxos phase 1: promise to reject lower ballots from now on, and reply with the most recent vote.
    RequestPromise(Ballot),
    /// Paxos phase 2: accept this vote.
    Accept(Vote),
    /// The decision is final: apply or discard the intent.
    Decide(Decision),
}

/// The reply to a [`PaxosRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PaxosReply {
    /// The acceptor has promised `ballot`. `accepted` is its last vote, if any.
    Promised { ballot: Ballot, accepted: Option<Vote> },
    /// The acceptor has accepted the decision that was proposed at the given ballot.
    Accepted(Ballot),
    /// The acceptor has rejected the request. The value is the highest ballot that the acceptor has promised.
    Rejected(Ballot),
    /// The node knows the decision, and has applied or discarded its intent.
    Decided(Decision),
    /// The acceptor does not vote, either because it has lost data that may have included its transaction
    /// record, or because it has left the cluster.
    Abstained,
}

/// A node's durable state for the decision of one transaction, as a Paxos acceptor and learner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TransactionRecord {
    /// The highest ballot that the node has promised.
    pub promised: Ballot,
    /// The node's most recent vote, if any.
    pub accepted: Option<Vote>,
    /// The final decision, once the node knows it.
    pub decision: Option<Decision>,
}

impl PaxosRequest {
    /// Whether a node that has no record of the transaction creates one for this request. If not, such a node
    /// rejects the request.
    #[must_use]
    pub const fn creates_record(self) -> bool {
        matches!(self, PaxosRequest::RequestPromise(_) | PaxosRequest::Decide(_))
    }
}

impl TransactionRecord {
    /// Handles `request`. `is_prepared` says whether the node holds the transaction's intent.
    /// `is_store_intact` is `false` if the node may have lost data, and with it an earlier vote.
    pub fn handle(&mut self, request: PaxosRequest, is_prepared: bool, is_store_intact: bool) -> PaxosReply {
        if let Some(decision) = self.decision {
            return PaxosReply::Decided(decision);
        }
        match request {
            PaxosRequest::Decide(decision) => PaxosReply::Decided(*self.decision.insert(decision)),
            _ if !is_store_intact => PaxosReply::Abstained,
            PaxosRequest::AcceptCommit { is_decisive } if is_prepared && self.promised == Ballot::ZERO => {
                self.accepted = Some(Vote { ballot: Ballot::ZERO, decision: Decision::Commit });
                self.decision = is_decisive.then_some(Decision::Commit);
                self.decision.map_or(PaxosReply::Accepted(Ballot::ZERO), PaxosReply::Decided)
            }
            PaxosRequest::RequestPromise(ballot) if ballot > self.promised => {
                self.promised = ballot;
                PaxosReply::Promised { ballot, accepted: self.accepted }
            }
            PaxosRequest::Accept(vote) if vote.ballot == self.promised && vote.ballot != Ballot::ZERO => {
                self.accepted = Some(vote);
                PaxosReply::Accepted(vote.ballot)
            }
            _ => PaxosReply::Rejected(self.promised),
        }
    }
}

/// The next step of a [`Proposer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Wait for more replies.
    Pending,
    /// Phase 1 has succeeded: send [`PaxosRequest::Accept`] to the acceptors whose bits are set in
    /// `acceptors`.
    Propose { vote: Vote, acceptors: u16 },
    /// The decision is final.
    Decided(Decision),
    /// This ballot cannot succeed. A higher one may.
    Failed,
}

/// The proposer's state for one Paxos ballot. Acceptors are identified by their index, 0 to 7, and sets of
/// them are bitmasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Proposer {
    ballot: Ballot,
    /// The set of all acceptors.
    all_acceptors: u16,
    /// The decision that is being proposed in phase 2. `None` in phase 1.
    proposal: Option<Decision>,
    /// The vote with the highest ballot that any acceptor has reported in phase 1.
    highest_vote: Option<Vote>,
    /// The final decision, if an acceptor has replied that it knows it.
    learned_decision: Option<Decision>,
    /// The acceptors that have promised (in phase 1) or accepted (in phase 2).
    granted: u16,
    /// The acceptors that have rejected the request, or from which no reply will arrive. In phase 2, this set
    /// also includes the acceptors that had not promised by the end of phase 1.
    failed: u16,
    /// The acceptors that have replied with [`PaxosReply::Abstained`].
    abstained: u16,
}

impl Proposer {
    /// Creates the proposer for `ballot`. The caller must then send the acceptors
    /// [`PaxosRequest::AcceptCommit`] if `ballot` is zero, and [`PaxosRequest::RequestPromise`] otherwise.
    ///
    /// # Panics
    /// If `acceptor_count` is not between 1 and 16.
    #[must_use]
    pub fn new(ballot: Ballot, acceptor_count: usize) -> Proposer {
        assert!((1..=16).contains(&acceptor_count), "a transaction has 1 to 16 acceptors");
        Proposer {
            ballot,
            all_acceptors: u16::MAX >> (16 - acceptor_count),
            proposal: (ballot == Ballot::ZERO).then_some(Decision::Commit),
            highest_vote: None,
            learned_decision: None,
            granted: 0,
            failed: 0,
            abstained: 0,
        }
    }

    /// Counts the reply of acceptor `index` to the request of the current phase. `None` means that no reply
    /// will arrive.
    pub fn on_reply(&mut self, index: usize, reply: Option<PaxosReply>) {
        let acceptor_bit = 1 << index;
        debug_assert!(self.all_acceptors & acceptor_bit != 0, "acceptor {index} is unknown");
        match (reply, self.proposal) {
            (Some(PaxosReply::Decided(decision)), _) => self.learned_decision = Some(decision),
            (Some(PaxosReply::Promised { ballot, accepted }), None) if ballot == self.ballot => {
                self.granted |= acceptor_bit;
                self.highest_vote = self.highest_vote.max(accepted);
            }
            (Some(PaxosReply::Accepted(ballot)), Some(_)) if ballot == self.ballot => {
                self.granted |= acceptor_bit;
            }
            (Some(PaxosReply::Promised { .. } | PaxosReply::Accepted(_)), _) => {}
            (Some(PaxosReply::Abstained), _) if self.ballot != Ballot::ZERO => self.abstained |= acceptor_bit,
            (Some(PaxosReply::Rejected(_) | PaxosReply::Abstained) | None, _) => self.failed |= acceptor_bit,
        }
    }

    /// Whether one more vote would complete a majority.
    #[must_use]
    pub fn is_one_vote_short(&self) -> bool {
        2 * (self.granted.count_ones() + 1) > self.all_acceptors.count_ones()
    }

    /// Moves to phase 2 if the replies allow it, and returns the caller's next step.
    pub fn advance(&mut self) -> NextStep {
        if let Some(decision) = self.learned_decision {
            return NextStep::Decided(decision);
        }
        if !self.is_quorum(self.granted) {
            let may_succeed =
                self.is_quorum(self.granted | self.all_acceptors & !(self.failed | self.abstained));
            return if may_succeed { NextStep::Pending } else { NextStep::Failed };
        }
        if let Some(decision) = self.proposal {
            return NextStep::Decided(decision);
        }
        let decision = self.highest_vote.map_or(Decision::Abort, |vote| vote.decision);
        let promised_acceptors = std::mem::take(&mut self.granted);
        (self.proposal, self.failed) = (Some(decision), self.all_acceptors & !promised_acceptors);
        NextStep::Propose { vote: Vote { ballot: self.ballot, decision }, acceptors: promised_acceptors }
    }

    /// Whether `acceptor_set` is a quorum: either it is a majority, or it includes every acceptor that does
    /// not abstain. Any two quorums intersect, unless half or more of the acceptors have lost their
    /// transaction records. The second kind of quorum exists for exactly that case: no majority can then
    /// vote, so the transaction would otherwise stay in doubt forever.
    fn is_quorum(&self, acceptor_set: u16) -> bool {
        2 * acceptor_set.count_ones() > self.all_acceptors.count_ones()
            || acceptor_set | self.abstained == self.all_acceptors
    }
}
