//! Deterministic simulation of Paxos under faults. A *world* is one simulated cluster, whose random choices
//! all derive from one seed. In each world, one to seven nodes decide a sequence of values, one for each
//! *epoch*. The nodes propose concurrently, crash at any point, lose their disks and fall several epochs
//! behind, while the network delays, reorders, duplicates and drops messages.
//!
//! The simulation checks safety: only one value is decided for each epoch, that value was proposed for that
//! epoch, and a majority has validated it. It also checks liveness: after the faults stop, at least one more
//! value is decided within a bounded time. A second test plants deliberate bugs, to show that the faults are
//! severe enough to expose them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::*;

/// Default number of simulated worlds. `GYRE_PAXOS_WORLDS` overrides it.
const WORLD_COUNT_DEFAULT: u64 = 20_000;
/// Maximum number of worlds that are simulated to detect one planted bug. If none of them exposes the bug,
/// the test fails.
const WORLDS_PER_BUG_MAX: u64 = 20_000;
/// The simulated time at which the faults stop.
const FAULTS_UNTIL_MS: u64 = 400;
const TICK_MS: u64 = 10;
/// After the faults stop, the nodes take turns proposing, so that they do not outbid each other forever. This
/// is the length of one turn.
const TURN_MS: u64 = 40;
/// The number of turns that each node gets before the liveness check fails: one to learn the existing ballots
/// from rejections, one to win with a higher ballot, and a spare one, in case messages that are still in
/// flight disrupt one of those turns.
const TURNS_PER_NODE: u64 = 3;

/// A bug that is deliberately planted in a world.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// An acceptor replies before its state has been saved, so a crash can lose a promise that it has sent.
    RespondsBeforeSave,
    /// A node that has lost its disk keeps its old disk ID, and so continues to vote although it has
    /// forgotten its promises.
    VotesAfterDiskLoss,
    /// The proposer ignores previously accepted values.
    IgnoresAcceptedValues,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    Tick(usize),
    Start(usize),
    Crash { node: usize, loses_disk: bool },
    Saved { node: usize, incarnation: u64, state: Vec<u8> },
    Deliver { from: usize, to: usize, bytes: Vec<u8> },
    DeliverTopology { to: usize, epoch: u64 },
}

struct Node {
    /// The node's Paxos state machine; `None` while the node is down.
    core: Option<Paxos>,
    /// The number of times that the node has started.
    incarnation: u64,
    disk_id: u64,
    /// The epoch of the node's persisted topology.
    epoch: u64,
    /// The persisted acceptor state.
    saved_acceptor_state: Option<Vec<u8>>,
    /// How far the node's clock is ahead of the simulated time.
    clock_ahead_ms: u64,
}

/// What the simulation knows about a proposed value. As in a real cluster, the value determines the next
/// epoch's acceptors.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ProposedValue {
    /// A number that is unique to this value. The bytes that are passed to Paxos are the encoding of this
    /// number.
    number: u64,
    proposer: u64,
    /// Whether the value passes validation on every node.
    is_always_valid: bool,
    voters: BTreeSet<Voter>,
}

struct World {
    rng: fastrand::Rng,
    bug: Bug,
    now_ms: u64,
    last_sequence_number: u64,
    queue: BinaryHeap<Reverse<(u64, u64, SimEvent)>>,
    nodes: Vec<Node>,
    /// The acceptors of each epoch, indexed by epoch. No value has been decided for the last epoch yet.
    voters_by_epoch: Vec<BTreeSet<Voter>>,
    /// The decided values, indexed by epoch.
    decided_values: Vec<Vec<u8>>,
    proposed_values: BTreeMap<(u64, Vec<u8>), ProposedValue>,
    lost_disks: BTreeSet<Voter>,
    /// The probability, in percent, that a message is dropped while faults are enabled.
    drop_percent: usize,
    /// The maximum time that it takes to deliver a message or to save an acceptor's state while faults are
    /// enabled.
    delay_ms_max: usize,
    /// The probability, in percent, that a node makes a proposal in a given tick while faults are enabled.
    propose_percent: usize,
    /// The probability, in percent, that a node finds another node's proposed value invalid.
    invalid_percent: u64,
    /// The most recent failure of a proposal: the index of the proposer, and the status of the proposal.
    last_failure: Option<(usize, ProposalStatus)>,
    safety_violation: Option<String>,
}

impl World {
    fn new(seed: u64, bug: Bug) -> World {
        let mut rng = fastrand::Rng::with_seed(seed);
        let node_count = 1 + rng.usize(..7);
        let fast_clock_node = (rng.usize(..3) == 0).then(|| rng.usize(..node_count));
        let new_node = |node_index| {
            let clock_ahead_ms = if fast_clock_node == Some(node_index) { 1 << 40 } else { 0 };
            Node {
                core: None,
                incarnation: 0,
                disk_id: 1,
                epoch: 0,
                saved_acceptor_state: None,
                clock_ahead_ms,
            }
        };
        let nodes: Vec<Node> = (0..node_count).map(new_node).collect();
        let first_voters = (0..=rng.usize(..node_count))
            .map(|node_index| Voter { node: node_id(node_index), disk_id: 1 })
            .collect();
        let mut world = World {
            bug,
            now_ms: 0,
            last_sequence_number: 0,
            queue: BinaryHeap::new(),
            nodes,
            voters_by_epoch: vec![first_voters],
            decided_values: Vec::new(),
            proposed_values: BTreeMap::new(),
            lost_disks: BTreeSet::new(),
            drop_percent: [0, 5, 30][rng.usize(..3)],
            delay_ms_max: [3, 20, 150][rng.usize(..3)],
            propose_percent: [2, 10, 40][rng.usize(..3)],
            invalid_percent: [0, 20, 60][rng.usize(..3)],
            last_failure: None,
            safety_violation: None,
            rng,
        };
        let crashes_per_node = [0, 2, 8][world.rng.usize(..3)];
        for node_index in 0..node_count {
            world.schedule(0, SimEvent::Start(node_index));
            world.schedule(node_index as u64, SimEvent::Tick(node_index));
            for _ in 0..crashes_per_node {
                let (delay_ms, loses_disk) = (world.rng.usize(..400) as u64, world.rng.bool());
                world.schedule(delay_ms, SimEvent::Crash { node: node_index, loses_disk });
            }
            world.schedule(FAULTS_UNTIL_MS, SimEvent::Start(node_index));
        }
        world
    }

    /// Runs until the first decision after the faults have stopped, and returns the number of epochs for
    /// which a value was decided. Fails at the first safety violation, or if no value is decided in time.
    fn run(mut self) -> Result<usize, String> {
        // A message that is sent just before the faults stop can take up to 150 ms to arrive.
        let end_ms = FAULTS_UNTIL_MS + 150 + TURN_MS * TURNS_PER_NODE * self.nodes.len() as u64;
        let mut decided_during_faults = None;
        while let Some(Reverse((at_ms, _, event))) = self.queue.pop() {
            self.now_ms = at_ms;
            self.handle_event(event);
            if let Some(safety_violation) = self.safety_violation {
                return Err(safety_violation);
            }
            if !self.are_faults_enabled() {
                let earlier_decision_count = *decided_during_faults.get_or_insert(self.decided_values.len());
                if self.decided_values.len() > earlier_decision_count {
                    return Ok(self.decided_values.len());
                }
            }
            if at_ms > end_ms {
                break;
            }
        }
        let (epoch, node_epochs) =
            (self.decided_values.len(), self.nodes.iter().map(|node| node.epoch).collect::<Vec<_>>());
        Err(format!(
            "epoch {epoch} is not decided; the nodes are in epochs {node_epochs:?}; last failed proposal: {:?}",
            self.last_failure
        ))
    }

    fn schedule(&mut self, delay_ms: u64, event: SimEvent) {
        self.last_sequence_number += 1;
        self.queue.push(Reverse((self.now_ms + delay_ms, self.last_sequence_number, event)));
    }

    fn are_faults_enabled(&self) -> bool {
        self.now_ms < FAULTS_UNTIL_MS
    }

    fn random_delay_ms(&mut self) -> u64 {
        let delay_ms_max = if self.are_faults_enabled() { self.delay_ms_max } else { 3 };
        1 + self.rng.usize(..delay_ms_max) as u64
    }

    fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::Tick(node_index) => {
                self.schedule(TICK_MS, SimEvent::Tick(node_index));
                self.tick(node_index);
            }
            SimEvent::Start(node_index) => self.start(node_index),
            SimEvent::Crash { node, loses_disk } => self.crash(node, loses_disk),
            SimEvent::Saved { node, incarnation, state } => self.complete_save(node, incarnation, state),
            SimEvent::Deliver { from, to, bytes } => self.deliver(from, to, &bytes),
            SimEvent::DeliverTopology { to, epoch } => self.enter_epoch(to, epoch),
        }
    }

    /// Finishes saving an acceptor's `state`, unless the node has crashed since it requested the save. While
    /// faults are enabled, the save occasionally fails.
    fn complete_save(&mut self, node_index: usize, incarnation: u64, state: Vec<u8>) {
        if self.nodes[node_index].incarnation != incarnation || self.nodes[node_index].core.is_none() {
            return;
        }
        let is_durable = !self.are_faults_enabled() || self.rng.usize(..50) > 0;
        if is_durable {
            self.nodes[node_index].saved_acceptor_state = Some(state);
        }
        if self.bug != Bug::RespondsBeforeSave {
            self.with_core(node_index, |core, effects| core.on_saved(is_durable, effects));
        }
    }

    fn start(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if node.core.is_none() {
            node.incarnation += 1;
            let voter = Voter { node: node_id(node_index), disk_id: node.disk_id };
            let voters = self.voters_by_epoch[usize::try_from(node.epoch).unwrap()].clone();
            node.core =
                Some(Paxos::start(voter, node.epoch, voters, node.saved_acceptor_state.as_deref()).unwrap());
        }
    }

    fn crash(&mut self, node_index: usize, loses_disk: bool) {
        self.nodes[node_index].core = None;
        let downtime_ms = self.rng.usize(..100) as u64;
        self.schedule(downtime_ms, SimEvent::Start(node_index));
        let voter = Voter { node: node_id(node_index), disk_id: self.nodes[node_index].disk_id };
        if loses_disk && self.can_lose_disk(voter) {
            self.lost_disks.insert(voter);
            // The node has lost its topology with its disk, and copies the topology of a random node.
            let topology_source = self.rng.usize(..self.nodes.len());
            let epoch = self.nodes[topology_source].epoch;
            let node = &mut self.nodes[node_index];
            (node.saved_acceptor_state, node.epoch) = (None, epoch);
            if self.bug != Bug::VotesAfterDiskLoss {
                node.disk_id += 1;
            }
        }
    }

    /// Whether Paxos can still make progress after the loss of `lost_disk`. That requires a majority of
    /// acceptors with intact disks in every epoch whose decision some node has yet to learn, and in every set
    /// of acceptors that has been proposed for the next epoch.
    fn can_lose_disk(&self, lost_disk: Voter) -> bool {
        let oldest_epoch = self.nodes.iter().map(|node| usize::try_from(node.epoch).unwrap()).min().unwrap();
        let undecided_epoch = self.decided_values.len() as u64;
        let proposed_voter_sets =
            self.proposed_values.range((undecided_epoch, Vec::new())..).map(|(_, proposal)| &proposal.voters);
        proposed_voter_sets.chain(&self.voters_by_epoch[oldest_epoch..]).all(|voters| {
            let intact_voters =
                voters.iter().filter(|voter| **voter != lost_disk && !self.lost_disks.contains(voter));
            intact_voters.count() > voters.len() / 2
        })
    }

    fn enter_epoch(&mut self, node_index: usize, epoch: u64) {
        let node = &mut self.nodes[node_index];
        if let Some(core) = &mut node.core
            && epoch > node.epoch
        {
            node.epoch = epoch;
            core.enter_epoch(epoch, self.voters_by_epoch[usize::try_from(epoch).unwrap()].clone());
        }
    }

    fn tick(&mut self, node_index: usize) {
        let now = MonoMicros(0).plus_millis(self.now_ms);
        self.with_core(node_index, |core, effects| core.tick(now, effects));
        let node_count = self.nodes.len();
        let may_propose = if self.are_faults_enabled() {
            self.rng.usize(..100) < self.propose_percent
        } else {
            let proposer = usize::try_from(self.now_ms / TURN_MS).unwrap() % node_count;
            let is_idle = self.nodes[node_index].core.as_ref().is_some_and(|core| core.status().is_none());
            proposer == node_index && is_idle && self.now_ms % TURN_MS < TICK_MS
        };
        if may_propose && self.nodes[node_index].core.is_some() {
            self.propose(node_index, now);
        }
        if !self.are_faults_enabled() || self.rng.usize(..10) == 0 {
            let (to, epoch) = (self.rng.usize(..node_count), self.nodes[node_index].epoch);
            self.send_topology(to, epoch);
        }
    }

    fn propose(&mut self, node_index: usize, now: MonoMicros) {
        self.last_sequence_number += 1;
        let (number, is_always_valid, epoch) =
            (self.last_sequence_number, !self.are_faults_enabled(), self.nodes[node_index].epoch);
        let voters: Vec<Voter> = (0..self.nodes.len())
            .map(|node_index| Voter { node: node_id(node_index), disk_id: self.nodes[node_index].disk_id })
            .filter(|voter| !self.lost_disks.contains(voter))
            .collect();
        if voters.is_empty() {
            return;
        }
        let voter_count = 1 + self.rng.usize(..voters.len());
        let voters = self.rng.choose_multiple(voters, voter_count).into_iter().collect();
        let value = number.to_le_bytes().to_vec();
        self.proposed_values.insert(
            (epoch, value.clone()),
            ProposedValue { number, proposer: node_id(node_index).0, is_always_valid, voters },
        );
        // A sequence number in the low bits makes each timestamp unique.
        let stamp = Hlc(((self.now_ms + self.nodes[node_index].clock_ahead_ms) << 16) + (number & 0xffff));
        let timeout_ms =
            if self.are_faults_enabled() { 10 + self.rng.usize(..200) as u64 } else { TURN_MS - TICK_MS };
        self.with_core(node_index, |core, effects| {
            core.propose(stamp, now.plus_millis(timeout_ms), value, effects).unwrap();
        });
    }

    fn deliver(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let mut message = PaxosMessage::decode(bytes).expect("an encoded message decodes");
        if let (Bug::IgnoresAcceptedValues, PaxosBody::Promise { accepted, .. }) =
            (self.bug, &mut message.body)
        {
            *accepted = None;
        }
        let (proposed_values, invalid_percent, epoch) =
            (std::mem::take(&mut self.proposed_values), self.invalid_percent, message.epoch);
        let validate = |value: &[u8]| {
            let is_valid =
                proposed_values[&(epoch, value.to_vec())].is_valid_on(node_id(to), invalid_percent);
            if is_valid { Ok(()) } else { Err("validation failed".to_string()) }
        };
        let mut effects = Vec::new();
        if let Some(core) = &mut self.nodes[to].core {
            core.receive(node_id(from), message, &validate, &mut effects);
        }
        self.proposed_values = proposed_values;
        self.perform_effects(to, effects);
    }

    fn with_core(&mut self, node_index: usize, call: impl FnOnce(&mut Paxos, &mut Vec<PaxosEffect>)) {
        let mut effects = Vec::new();
        if let Some(core) = &mut self.nodes[node_index].core {
            call(core, &mut effects);
        }
        self.perform_effects(node_index, effects);
    }

    fn perform_effects(&mut self, node_index: usize, effects: Vec<PaxosEffect>) {
        for effect in effects {
            match effect {
                PaxosEffect::Save(state) => {
                    let (delay_ms, incarnation) =
                        (self.random_delay_ms(), self.nodes[node_index].incarnation);
                    self.schedule(delay_ms, SimEvent::Saved { node: node_index, incarnation, state });
                    if self.bug == Bug::RespondsBeforeSave {
                        self.with_core(node_index, |core, effects| core.on_saved(true, effects));
                    }
                }
                PaxosEffect::Send { to, message } => {
                    assert_ne!(to, node_id(node_index), "a node must not send to itself");
                    self.send(node_index, to, &message);
                }
                PaxosEffect::SendTopology(node) => {
                    self.send_topology(index_of(node), self.nodes[node_index].epoch);
                }
                PaxosEffect::Decided { epoch, value } => {
                    self.record_decision(epoch, value);
                    if !self.are_faults_enabled() || self.rng.usize(..10) < 9 {
                        self.enter_epoch(node_index, epoch + 1);
                    }
                }
                PaxosEffect::Failed(status) => self.last_failure = Some((node_index, status)),
            }
        }
    }

    fn send(&mut self, from: usize, to: NodeId, message: &PaxosMessage) {
        if self.are_faults_enabled() && self.rng.usize(..100) < self.drop_percent {
            return;
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        for _ in 0..=usize::from(self.rng.usize(..20) == 0) {
            let delay_ms = self.random_delay_ms();
            self.schedule(delay_ms, SimEvent::Deliver { from, to: index_of(to), bytes: bytes.clone() });
        }
    }

    fn send_topology(&mut self, to: usize, epoch: u64) {
        if !self.are_faults_enabled() || self.rng.usize(..100) >= self.drop_percent {
            let delay_ms = self.random_delay_ms();
            self.schedule(delay_ms, SimEvent::DeliverTopology { to, epoch });
        }
    }

    fn record_decision(&mut self, epoch: u64, value: Vec<u8>) {
        let epoch_index = usize::try_from(epoch).unwrap();
        if let Some(decided_value) = self.decided_values.get(epoch_index) {
            if *decided_value != value {
                self.safety_violation = Some(format!("epoch {epoch} has two values"));
            }
            return;
        }
        let Some(proposal) = self.proposed_values.get(&(epoch, value.clone())) else {
            self.safety_violation = Some(format!("the value of epoch {epoch} was never proposed"));
            return;
        };
        let validators = self.voters_by_epoch[epoch_index]
            .iter()
            .filter(|voter| proposal.is_valid_on(voter.node, self.invalid_percent));
        if validators.count() <= self.voters_by_epoch[epoch_index].len() / 2 {
            self.safety_violation = Some(format!("no majority validated the value of epoch {epoch}"));
        }
        self.voters_by_epoch.push(proposal.voters.clone());
        self.decided_values.push(value);
    }
}

impl ProposedValue {
    fn is_valid_on(&self, node: NodeId, invalid_percent: u64) -> bool {
        self.is_always_valid
            || self.proposer == node.0
            || fastrand::Rng::with_seed(self.number ^ (node.0 << 32)).u64(..100) >= invalid_percent
    }
}

fn node_id(node_index: usize) -> NodeId {
    NodeId(node_index as u64 + 1)
}

fn index_of(node: NodeId) -> usize {
    usize::try_from(node.0 - 1).unwrap()
}

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn only_one_value_is_decided_per_epoch_and_progress_resumes_after_faults() {
    let first_seed = env_or("GYRE_PAXOS_SEED", 0);
    let mut total_decisions = 0;
    for seed in first_seed..first_seed + env_or("GYRE_PAXOS_WORLDS", WORLD_COUNT_DEFAULT) {
        match World::new(seed, Bug::None).run() {
            Ok(decision_count) => total_decisions += decision_count,
            Err(error) => panic!("failed with GYRE_PAXOS_SEED={seed}: {error}"),
        }
    }
    eprintln!("{total_decisions} epochs were decided");
}

#[test]
fn planted_bugs_are_detected() {
    for bug in [Bug::RespondsBeforeSave, Bug::VotesAfterDiskLoss, Bug::IgnoresAcceptedValues] {
        let has_two_values =
            |seed: &u64| World::new(*seed, bug).run().is_err_and(|error| error.contains("two values"));
        let detecting_seed = (0..WORLDS_PER_BUG_MAX).find(has_two_values);
        assert!(detecting_seed.is_some(), "planted bug {bug:?} was not detected");
        eprintln!("planted bug {bug:?} was detected with seed {detecting_seed:?}");
    }
}
