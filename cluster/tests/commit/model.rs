//! A model of the commit of one transaction, as a state machine for the model checker `stateright`. For the
//! Paxos acceptors and proposers, the model uses the same types as the server. A *recovery* is a node's
//! attempt to finish the transaction in place of the coordinator, by running Paxos with a higher ballot.
//!
//! The network is a set of requests. Each request is delivered either once, at any later time, or never. That
//! covers message loss, reordering, pauses and partitions. A reply either reaches the sender of the request
//! immediately, or is lost. Delayed replies need not be modeled, because the sender acts on a reply in a
//! separate action, which can itself be delayed. Any node may crash at any time and any number of times.

use std::collections::BTreeSet;

use gyre_cluster::transaction::paxos::{
    Ballot, Decision, NextStep, PaxosReply, PaxosRequest, Proposer, TransactionRecord,
};
use stateright::{Model, Property};

const COORDINATOR: usize = 0;

/// A planted bug: a deviation from the protocol that the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// As in Gyre 1.0, intents are kept in memory only.
    IntentInMemory,
    /// As in Gyre 1.0, a participant drops its intent after a timeout.
    IntentTimesOut,
    /// The coordinator creates its own [`Entry`] only when it proposes *commit*, instead of when it sends the
    /// prepare requests. It therefore does not notice that a recovery has already aborted the transaction.
    CoordinatorCreatesEntryLate,
    /// A node without a transaction record acknowledges a decision without persisting it.
    DecisionNotPersisted,
    /// The coordinator ignores a decision that a recovery has announced to the coordinator's node. In
    /// addition, the coordinator requests votes even from acceptors that had not yet prepared when it
    /// proposed *commit*.
    CoordinatorIgnoresDecision,
    /// Transaction records are deleted as soon as a majority of the nodes knows the decision, instead of only
    /// when all nodes know it.
    RecordsDeletedEarly,
}

/// The parameters of the modeled transaction. A node is identified by its index, and a `u8` that stands for a
/// set of nodes is a bitmask.
#[derive(Clone, Debug)]
pub(crate) struct CommitModel {
    /// The number of nodes.
    pub(crate) node_count: usize,
    /// For each key, the set of its replicas.
    pub(crate) replicas_by_key: Vec<u8>,
    /// The nodes that are the transaction's Paxos acceptors.
    pub(crate) acceptors: Vec<usize>,
    /// The maximum number of recoveries that may start. The recoveries that `is_recoverable` simulates in
    /// every state do not count toward this limit.
    pub(crate) recoveries_max: u8,
    pub(crate) bug: Option<Bug>,
}

/// What a node knows about the transaction: whether it holds the intent, and its Paxos state (the
/// *transaction record*).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Entry {
    is_prepared: bool,
    record: TransactionRecord,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    /// The node's current entry. A crash replaces it with `disk_entry`.
    memory_entry: Option<Entry>,
    /// The entry that the node has persisted.
    disk_entry: Option<Entry>,
    /// Whether the node has applied the transaction's writes.
    has_applied: bool,
    /// The recovery that the node is running, if any.
    recovery: Option<Recovery>,
}

/// The progress of a recovery. A recovery first runs Paxos, and then announces the decision to all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Recovery {
    Proposing(Proposer),
    Announcing { acknowledged: u8 },
}

/// The progress of the coordinator.
///
/// In `Proposing`, `asked_nodes` is the set of nodes whose votes the coordinator has requested, and
/// `learned_decision` is a decision that the coordinator has found in its own node's transaction record. In
/// `Applying`, `is_announced` says whether it has sent out the decision to commit, and `applied_nodes` is the
/// set of nodes that have acknowledged that decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum CoordinatorPhase {
    Preparing,
    Proposing { proposer: Proposer, asked_nodes: u8, learned_decision: Option<Decision> },
    Applying { is_announced: bool, applied_nodes: u8 },
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum NetworkMessage {
    Prepare,
    /// Drop the intent, but keep any Paxos state.
    Cancel,
    /// Delete the node's whole [`Entry`].
    Forget,
    FromCoordinator(PaxosRequest),
    /// A request from the recovery that runs on the given node.
    FromRecovery(usize, PaxosRequest),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    nodes: Vec<Node>,
    /// The messages in flight, each with the index of its receiver.
    network: BTreeSet<(usize, NetworkMessage)>,
    phase: CoordinatorPhase,
    /// The nodes that the coordinator knows to have prepared.
    prepared_nodes: u8,
    /// The value of `prepared_nodes` at the time when the coordinator proposed *commit*.
    prepared_at_proposal: u8,
    /// The outcome as known to the coordinator. After an abort, a real coordinator runs the transaction's
    /// commands again, so no write of the aborted attempt may ever become visible.
    outcome: Option<Decision>,
    /// The number of recoveries that have started.
    recovery_count: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Deliver {
        to: usize,
        message: NetworkMessage,
        is_reply_lost: bool,
    },
    /// The coordinator aborts the transaction. This is possible only before it has proposed *commit*.
    Abort,
    /// The coordinator proposes *commit*.
    Propose,
    /// The coordinator, which has already proposed *commit*, takes its next step.
    AdvanceCoordinator,
    /// The given node starts a recovery.
    StartRecovery(usize),
    /// The recovery on the given node takes its next step.
    AdvanceRecovery(usize),
    Crash(usize),
    /// The given node drops its intent. This happens only with [`Bug::IntentTimesOut`].
    TimeOut(usize),
}

fn bit(node: usize) -> u8 {
    1 << node
}

impl CommitModel {
    fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// The indexes of the bits that are set in `mask`, up to the number of nodes.
    fn nodes_in(&self, mask: u8) -> impl Iterator<Item = usize> + use<> {
        (0..self.node_count).filter(move |node| mask & bit(*node) != 0)
    }

    /// Handles a request and persists the result, as `coordinator/transaction/participant.rs` does.
    fn handle_request(&self, node: &mut Node, request: PaxosRequest) -> PaxosReply {
        if node.memory_entry.is_none() {
            match request {
                PaxosRequest::Decide(decision) if self.has_bug(Bug::DecisionNotPersisted) => {
                    return PaxosReply::Decided(decision);
                }
                _ if !request.creates_record() => return PaxosReply::Rejected(Ballot::ZERO),
                _ => {}
            }
        }
        let entry = node.memory_entry.get_or_insert_default();
        let reply = entry.record.handle(request, entry.is_prepared, true);
        if let Some(decision) = entry.record.decision {
            node.has_applied |= std::mem::take(&mut entry.is_prepared) && decision == Decision::Commit;
        }
        node.disk_entry = node.memory_entry;
        reply
    }

    fn deliver(&self, state: &mut State, to: usize, message: NetworkMessage, is_reply_lost: bool) {
        let node = &mut state.nodes[to];
        let acceptor = self.acceptors.iter().position(|acceptor| *acceptor == to);
        match message {
            NetworkMessage::Prepare if node.memory_entry.is_none() => {
                node.memory_entry = Some(Entry { is_prepared: true, ..Entry::default() });
                node.disk_entry = node.memory_entry;
                state.prepared_nodes |=
                    if is_reply_lost || state.phase == CoordinatorPhase::Ended { 0 } else { bit(to) };
            }
            NetworkMessage::Prepare => {}
            // The deletion of an intent or entry reaches the disk only later, so a crash may undo it. These
            // two messages have no reply, so `is_reply_lost` is reused to mean that the deletion does not
            // reach the disk.
            NetworkMessage::Cancel | NetworkMessage::Forget => {
                let remaining = node
                    .memory_entry
                    .filter(|entry| message == NetworkMessage::Cancel && entry.record != Default::default());
                node.memory_entry = remaining.map(|entry| Entry { is_prepared: false, ..entry });
                node.recovery = node.recovery.filter(|_| remaining.is_some());
                node.disk_entry = if is_reply_lost { node.disk_entry } else { node.memory_entry };
            }
            NetworkMessage::FromCoordinator(request) => {
                match (self.handle_request(node, request), &mut state.phase, acceptor) {
                    _ if is_reply_lost => {}
                    (reply, CoordinatorPhase::Proposing { proposer, .. }, Some(index)) => {
                        proposer.on_reply(index, Some(reply));
                    }
                    (PaxosReply::Decided(_), CoordinatorPhase::Applying { applied_nodes, .. }, _) => {
                        *applied_nodes |= bit(to);
                    }
                    _ => {}
                }
            }
            NetworkMessage::FromRecovery(from, request) => {
                match (self.handle_request(node, request), &mut state.nodes[from].recovery, acceptor) {
                    _ if is_reply_lost => {}
                    (PaxosReply::Decided(_), Some(Recovery::Announcing { acknowledged }), _) => {
                        *acknowledged |= bit(to);
                    }
                    (PaxosReply::Rejected(_), ..) => {}
                    (reply, Some(Recovery::Proposing(proposer)), Some(index)) => {
                        proposer.on_reply(index, Some(reply));
                    }
                    _ => {}
                }
            }
        }
    }

    /// The coordinator proposes *commit*, and persists its own intent and vote. If its own node rejects the
    /// proposal, the coordinator aborts instead.
    fn propose(&self, state: &mut State) {
        let node = &mut state.nodes[COORDINATOR];
        if self.has_bug(Bug::CoordinatorCreatesEntryLate) {
            node.memory_entry.get_or_insert(Entry { is_prepared: true, ..Entry::default() });
        }
        let reply = self.handle_request(node, PaxosRequest::AcceptCommit { is_decisive: false });
        let mut proposer = Proposer::new(Ballot::ZERO, self.acceptors.len());
        if let Some(index) = self.acceptors.iter().position(|acceptor| *acceptor == COORDINATOR) {
            proposer.on_reply(index, Some(reply));
        }
        state.prepared_at_proposal = state.prepared_nodes;
        state.phase = match reply {
            PaxosReply::Accepted(_) => CoordinatorPhase::Proposing {
                proposer,
                asked_nodes: bit(COORDINATOR),
                learned_decision: None,
            },
            _ => return self.abort(state),
        };
    }

    fn abort(&self, state: &mut State) {
        state.network.extend(self.nodes_in(!bit(COORDINATOR)).map(|node| (node, NetworkMessage::Cancel)));
        self.deliver(state, COORDINATOR, NetworkMessage::Cancel, false);
        (state.phase, state.outcome) = (CoordinatorPhase::Ended, Some(Decision::Abort));
    }

    /// Takes the coordinator's next step after it has proposed *commit*.
    fn advance_coordinator(&self, state: &mut State) {
        match state.phase {
            CoordinatorPhase::Proposing { mut proposer, asked_nodes, learned_decision } => {
                match (learned_decision, proposer.advance()) {
                    (Some(decision), _) | (_, NextStep::Decided(decision)) => {
                        state.outcome = Some(decision);
                        let applying = CoordinatorPhase::Applying { is_announced: false, applied_nodes: 0 };
                        state.phase =
                            if decision == Decision::Commit { applying } else { CoordinatorPhase::Ended };
                    }
                    _ => {
                        let message = NetworkMessage::FromCoordinator(PaxosRequest::AcceptCommit {
                            is_decisive: proposer.is_one_vote_short(),
                        });
                        let voters = if self.has_bug(Bug::CoordinatorIgnoresDecision) {
                            state.prepared_nodes
                        } else {
                            state.prepared_at_proposal
                        };
                        let unasked_acceptors =
                            self.nodes_in(voters & !asked_nodes).filter(|node| self.acceptors.contains(node));
                        state.network.extend(unasked_acceptors.map(|node| (node, message)));
                        state.phase =
                            CoordinatorPhase::Proposing { proposer, asked_nodes: voters, learned_decision };
                    }
                }
            }
            CoordinatorPhase::Applying { applied_nodes, .. }
                if applied_nodes & state.prepared_at_proposal == state.prepared_at_proposal =>
            {
                state.network.extend(
                    self.nodes_in(state.prepared_at_proposal).map(|node| (node, NetworkMessage::Forget)),
                );
                state.phase = CoordinatorPhase::Ended;
            }
            CoordinatorPhase::Applying { is_announced: false, applied_nodes } => {
                let message = |node| match state.prepared_nodes & bit(node) {
                    0 => NetworkMessage::Cancel,
                    _ => NetworkMessage::FromCoordinator(PaxosRequest::Decide(Decision::Commit)),
                };
                state
                    .network
                    .extend(Vec::from_iter(self.nodes_in(u8::MAX).map(|node| (node, message(node)))));
                state.phase = CoordinatorPhase::Applying { is_announced: true, applied_nodes };
            }
            _ => {}
        }
    }

    /// Sends `request` to `nodes` on behalf of the recovery on node `from`. If `nodes` includes `from`, that
    /// node handles the request at once.
    fn send(
        &self,
        state: &mut State,
        from: usize,
        nodes: impl Iterator<Item = usize>,
        request: PaxosRequest,
    ) {
        for to in nodes {
            let message = NetworkMessage::FromRecovery(from, request);
            if to == from {
                self.deliver(state, to, message, false);
            } else {
                state.network.insert((to, message));
            }
        }
    }

    fn announce(&self, state: &mut State, from: usize, decision: Decision) {
        state.nodes[from].recovery = Some(Recovery::Announcing { acknowledged: 0 });
        self.send(state, from, self.nodes_in(u8::MAX), PaxosRequest::Decide(decision));
    }

    /// Takes the next step of the recovery on node `from`. Returns `None` if no step is possible.
    fn advance_recovery(&self, state: &mut State, from: usize) -> Option<()> {
        let node = &mut state.nodes[from];
        match (node.recovery.as_mut()?, node.memory_entry?.record.decision) {
            (Recovery::Proposing(_), Some(decision)) => self.announce(state, from, decision),
            (Recovery::Proposing(proposer), None) => match proposer.advance() {
                NextStep::Propose { vote, acceptors } => {
                    let promised = self
                        .nodes_in(acceptors.try_into().expect("the model has few acceptors"))
                        .map(|index| self.acceptors[index]);
                    self.send(state, from, promised, PaxosRequest::Accept(vote));
                }
                NextStep::Decided(decision) => self.announce(state, from, decision),
                NextStep::Pending | NextStep::Failed => return None,
            },
            (Recovery::Announcing { acknowledged }, _) => {
                let needed = if self.has_bug(Bug::RecordsDeletedEarly) {
                    self.node_count / 2 + 1
                } else {
                    self.node_count
                };
                (acknowledged.count_ones() as usize >= needed).then_some(())?;
                node.recovery = None;
                state.network.extend(self.nodes_in(u8::MAX).map(|node| (node, NetworkMessage::Forget)));
            }
        }
        Some(())
    }

    /// Whether a node has applied the transaction, or the coordinator has reported it as committed.
    fn is_visible(state: &State) -> bool {
        state.outcome == Some(Decision::Commit) || state.nodes.iter().any(|node| node.has_applied)
    }

    /// The property "atomic": if any write of the transaction is visible, two conditions hold. First, the
    /// coordinator has not reported an abort. Second, for each key, a majority of the replicas either have
    /// applied the transaction or hold its intent. (An intent makes reads of the key wait.)
    fn is_atomic(&self, state: &State) -> bool {
        let has_rows_or_intent = |node: &usize| {
            let Node { has_applied, memory_entry, disk_entry, .. } = state.nodes[*node];
            has_applied
                || [memory_entry, disk_entry].iter().all(|entry| entry.is_some_and(|entry| entry.is_prepared))
        };
        let has_majority = |replicas: &u8| {
            2 * self.nodes_in(*replicas).filter(has_rows_or_intent).count() > replicas.count_ones() as usize
        };
        !CommitModel::is_visible(state)
            || state.outcome != Some(Decision::Abort) && self.replicas_by_key.iter().all(has_majority)
    }

    /// The property "recoverable": while some node holds an intent, a recovery arrives at a decision no
    /// matter which majority of the acceptors responds, and that decision preserves atomicity.
    fn is_recoverable(&self, state: &State) -> bool {
        let acceptor_count = self.acceptors.len();
        let majorities =
            (0..1_u8 << acceptor_count).filter(|set| set.count_ones() as usize == acceptor_count / 2 + 1);
        let holds_intent =
            |node: &usize| state.nodes[*node].memory_entry.is_some_and(|entry| entry.is_prepared);
        let recovers_atomically = |majority: u8| {
            let (mut state, ballot) = (state.clone(), Ballot { round: u32::MAX, node: 0 });
            let (mut proposer, mut request) =
                (Proposer::new(ballot, acceptor_count), PaxosRequest::RequestPromise(ballot));
            let decision = loop {
                for index in self.nodes_in(majority) {
                    proposer.on_reply(
                        index,
                        Some(self.handle_request(&mut state.nodes[self.acceptors[index]], request)),
                    );
                }
                match proposer.advance() {
                    NextStep::Propose { vote, .. } => request = PaxosRequest::Accept(vote),
                    NextStep::Decided(decision) => break decision,
                    NextStep::Pending | NextStep::Failed => return false,
                }
            };
            state
                .nodes
                .iter_mut()
                .for_each(|node| _ = self.handle_request(node, PaxosRequest::Decide(decision)));
            self.is_atomic(&state)
        };
        !self.nodes_in(u8::MAX).any(|node| holds_intent(&node))
            || majorities.into_iter().all(recovers_atomically)
    }
}

impl Model for CommitModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut nodes = vec![Node::default(); self.node_count];
        if !self.has_bug(Bug::CoordinatorCreatesEntryLate) {
            nodes[COORDINATOR].memory_entry = Some(Entry { is_prepared: true, ..Entry::default() });
        }
        let network = self.nodes_in(!bit(COORDINATOR)).map(|node| (node, NetworkMessage::Prepare)).collect();
        let (phase, prepared_nodes) = (CoordinatorPhase::Preparing, bit(COORDINATOR));
        vec![State {
            nodes,
            network,
            phase,
            prepared_nodes,
            prepared_at_proposal: 0,
            outcome: None,
            recovery_count: 0,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for &(to, message) in &state.network {
            actions.extend([false, true].map(|is_reply_lost| Action::Deliver { to, message, is_reply_lost }));
        }
        let has_majority =
            |replicas: &u8| 2 * (replicas & state.prepared_nodes).count_ones() > replicas.count_ones();
        match state.phase {
            CoordinatorPhase::Preparing if self.replicas_by_key.iter().all(has_majority) => {
                actions.extend([Action::Propose, Action::Abort]);
            }
            CoordinatorPhase::Preparing => actions.push(Action::Abort),
            CoordinatorPhase::Ended => {}
            _ => actions.push(Action::AdvanceCoordinator),
        }
        for (index, node) in state.nodes.iter().enumerate() {
            actions.extend([Action::Crash(index), Action::AdvanceRecovery(index)]);
            if node.memory_entry.is_some() && state.recovery_count < self.recoveries_max {
                actions.push(Action::StartRecovery(index));
            }
            if self.has_bug(Bug::IntentTimesOut) {
                actions.push(Action::TimeOut(index));
            }
        }
    }

    fn next_state(&self, previous: &State, action: Action) -> Option<State> {
        let mut state = previous.clone();
        match action {
            Action::Deliver { to, message, is_reply_lost } => {
                state.network.remove(&(to, message));
                self.deliver(&mut state, to, message, is_reply_lost);
            }
            Action::Abort => self.abort(&mut state),
            Action::Propose => self.propose(&mut state),
            Action::AdvanceCoordinator => self.advance_coordinator(&mut state),
            Action::StartRecovery(node) => {
                state.recovery_count += 1;
                let record = state.nodes[node].memory_entry?.record;
                if let Some(decision) = record.decision {
                    self.announce(&mut state, node, decision);
                } else {
                    let ballot = record.promised.next(node as u64);
                    state.nodes[node].recovery =
                        Some(Recovery::Proposing(Proposer::new(ballot, self.acceptors.len())));
                    self.send(
                        &mut state,
                        node,
                        self.acceptors.iter().copied(),
                        PaxosRequest::RequestPromise(ballot),
                    );
                }
            }
            Action::AdvanceRecovery(node) => self.advance_recovery(&mut state, node)?,
            Action::Crash(index) => {
                let node = &mut state.nodes[index];
                node.disk_entry
                    .iter_mut()
                    .for_each(|entry| entry.is_prepared &= !self.has_bug(Bug::IntentInMemory));
                (node.memory_entry, node.recovery) = (node.disk_entry, None);
                if index == COORDINATOR {
                    state.phase = CoordinatorPhase::Ended;
                }
            }
            Action::TimeOut(node) => self.deliver(&mut state, node, NetworkMessage::Cancel, false),
        }
        if let CoordinatorPhase::Proposing { learned_decision, .. } = &mut state.phase
            && !self.has_bug(Bug::CoordinatorIgnoresDecision)
        {
            *learned_decision = learned_decision
                .or(state.nodes[COORDINATOR].memory_entry.and_then(|entry| entry.record.decision));
        }
        if state.phase == CoordinatorPhase::Ended {
            (state.prepared_nodes, state.prepared_at_proposal) = (0, 0);
        }
        (state != *previous).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("atomic", CommitModel::is_atomic),
            Property::always("recoverable", CommitModel::is_recoverable),
            // In some state, all nodes have applied the transaction and deleted their entries. This shows
            // that the model does not satisfy the other properties merely by never committing.
            Property::sometimes("committed and forgotten", |_, state: &State| {
                state.nodes.iter().all(|node| node.has_applied && node.disk_entry.is_none())
            }),
        ]
    }
}
