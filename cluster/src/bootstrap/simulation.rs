//! Deterministic simulation of bootstrap under faults. Each *world* is one run, determined by a random seed,
//! in which processes start late, crash at any point and restart, while the network delays, reorders, drops
//! and duplicates messages, and links between processes are cut. A process is *fresh* until it belongs to a
//! cluster. Except in "random seed", the word "seed" means a seed node.
//!
//! The simulation checks two properties. The safety property, which is checked whenever a process joins a
//! cluster, is that all persisted topologies belong to one cluster. The liveness property, which is checked
//! after the faults have stopped, is that every process is a member of that cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use fastrand::Rng;

use super::*;
use crate::ring::VNODES_DEFAULT;

/// Default number of simulated worlds. The environment variable `GYRE_BOOTSTRAP_WORLDS` overrides it, and
/// `GYRE_BOOTSTRAP_SEED` sets the random seed of the first world.
const WORLD_COUNT_DEFAULT: u64 = 300;
/// The simulated time at which faults stop.
const FAULTS_UNTIL_MS: u64 = 25_000;
const END_MS: u64 = 60_000;
const TICK_MS: u64 = 100;
/// The value of [`BootstrapOptions::settle_ms`] in a fault-free world.
pub(super) const SETTLE_MS: u64 = 500;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    Tick { process: usize, incarnation: u64 },
    Start { process: usize },
    Crash { process: usize },
    Partition { pair: (usize, usize) },
    Heal { pair: (usize, usize) },
    LinkEstablished { from: usize, incarnation: u64, to: usize, is_seed: bool },
    Deliver { from: usize, to: usize, bytes: Vec<u8> },
}

enum Role {
    Down,
    Fresh(Box<Bootstrap>),
    Member,
}

struct Process {
    id: NodeId,
    /// The process's seed nodes, as indexes into `World::processes`.
    seeds: Vec<usize>,
    role: Role,
    /// How many times the process has been started, which is also its incarnation number.
    incarnation: u64,
    /// The process's encoded [`Promise`] on the simulated disk.
    promise: Option<Vec<u8>>,
    /// The encoded topology on the simulated disk.
    topology: Option<Vec<u8>>,
    /// The processes that this one can send to.
    links: BTreeSet<usize>,
    /// The seed processes with which a handshake has completed.
    resolved_seeds: BTreeSet<usize>,
}

pub(super) struct World {
    rng: Rng,
    now_ms: u64,
    /// Number of events scheduled so far. It orders events that are scheduled for the same time.
    event_count: u64,
    queue: BinaryHeap<Reverse<(u64, u64, SimEvent)>>,
    processes: Vec<Process>,
    partitioned_pairs: BTreeSet<(usize, usize)>,
    drop_percent: u64,
    /// Maximum delay of a message or a connection attempt while faults are enabled.
    delay_ms_max: u64,
    /// The probability, in thousandths, that a process crashes just before it performs an effect.
    crash_per_mille: u64,
    settle_ms: u64,
    /// Whether a process may propose a cluster even if it does not have the lowest ID among itself and its
    /// direct and indirect seeds.
    has_competing_proposers: bool,
    /// Maximum downtime of a crashed process.
    downtime_ms_max: u64,
    faults_until_ms: u64,
    /// If set, seed lists change across restarts, and every list includes the process with this index.
    common_seed: Option<usize>,
}

impl World {
    fn new(random_seed: u64) -> World {
        let mut rng = Rng::with_seed(random_seed);
        let process_count = 1 + rng.usize(..8);
        let common_seed = (rng.u64(..100) < 40).then(|| rng.usize(..process_count));
        let seeds = match common_seed {
            Some(common_seed) => {
                (0..process_count).map(|_| generate_seed_list(&mut rng, process_count, common_seed)).collect()
            }
            None => generate_seed_lists(&mut rng, process_count),
        };
        let drop_percent = [0, 5, 30, 60][rng.usize(..4)];
        let delay_ms_max = [2, 50, 400, 3_000][rng.usize(..4)];
        let crash_per_mille = [0, 1, 5, 20][rng.usize(..4)];
        let settle_ms = [0, 100, 1_000][rng.usize(..3)];
        let downtime_ms_max = [20, 500, 8_000][rng.usize(..3)];
        let has_competing_proposers = rng.u64(..100) < 50;
        let mut world = World::with_seed_lists(seeds, rng);
        world.drop_percent = drop_percent;
        world.delay_ms_max = delay_ms_max;
        world.crash_per_mille = crash_per_mille;
        world.settle_ms = settle_ms;
        world.downtime_ms_max = downtime_ms_max;
        world.has_competing_proposers = has_competing_proposers;
        world.faults_until_ms = FAULTS_UNTIL_MS;
        world.common_seed = common_seed;
        world.plan_faults();
        world
    }

    fn with_seed_lists(seeds: Vec<Vec<usize>>, mut rng: Rng) -> World {
        let processes = seeds
            .into_iter()
            .map(|seeds| Process {
                id: NodeId::from_random(rng.u64(..)),
                seeds,
                role: Role::Down,
                incarnation: 0,
                promise: None,
                topology: None,
                links: BTreeSet::new(),
                resolved_seeds: BTreeSet::new(),
            })
            .collect();
        World {
            rng,
            now_ms: 0,
            event_count: 0,
            queue: BinaryHeap::new(),
            processes,
            partitioned_pairs: BTreeSet::new(),
            drop_percent: 0,
            delay_ms_max: 0,
            crash_per_mille: 0,
            settle_ms: SETTLE_MS,
            has_competing_proposers: false,
            downtime_ms_max: 1,
            faults_until_ms: 0,
            common_seed: None,
        }
    }

    /// A fault-free world. Each entry of `processes` holds the indexes of the seed nodes of one process, and
    /// its start time in milliseconds.
    pub(super) fn fault_free(processes: &[(&[usize], u64)]) -> World {
        let seeds = processes.iter().map(|(seeds, _)| seeds.to_vec()).collect();
        let mut world = World::with_seed_lists(seeds, Rng::with_seed(processes.len() as u64));
        for (process, &(_, at_ms)) in processes.iter().enumerate() {
            world.schedule(at_ms, SimEvent::Start { process });
        }
        world
    }

    /// Runs until `end_ms`, and returns each process's membership state according to its own topology.
    pub(super) fn states_at(&mut self, end_ms: u64) -> Vec<Option<MemberState>> {
        self.run_until(end_ms);
        let topologies = self.topologies();
        let states = self.processes.iter().enumerate();
        states.map(|(index, process)| topologies.get(&index)?.member_state(process.id)).collect()
    }

    pub(super) fn wait_reason(&self, process: usize) -> WaitReason {
        match &self.processes[process].role {
            Role::Fresh(bootstrap) => bootstrap.wait_reason(self.now()),
            Role::Down | Role::Member => WaitReason::Done,
        }
    }

    fn plan_faults(&mut self) {
        let process_count = self.processes.len();
        let start_window_ms = [1, 500, 10_000][self.rng.usize(..3)];
        let crashes_max = [2, 20][self.rng.usize(..2)];
        for process in 0..process_count {
            let at_ms = self.rng.u64(..start_window_ms);
            self.schedule(at_ms, SimEvent::Start { process });
            // Start the process again after the faults stop, in case it is down then.
            self.schedule(FAULTS_UNTIL_MS + 100, SimEvent::Start { process });
            let crashes = if self.rng.u64(..100) < 40 { 1 + self.rng.u64(..crashes_max) } else { 0 };
            for _ in 0..crashes {
                let at_ms = self.rng.u64(..FAULTS_UNTIL_MS);
                self.schedule(at_ms, SimEvent::Crash { process });
            }
        }
        for _ in 0..self.rng.u64(..6) {
            let pair = (self.rng.usize(..process_count), self.rng.usize(..process_count));
            let pair = (pair.0.min(pair.1), pair.0.max(pair.1));
            let (start_ms, duration_ms) = (self.rng.u64(..FAULTS_UNTIL_MS), self.rng.u64(..15_000));
            self.schedule(start_ms, SimEvent::Partition { pair });
            self.schedule((start_ms + duration_ms).min(FAULTS_UNTIL_MS), SimEvent::Heal { pair });
        }
    }

    fn schedule(&mut self, delay_ms: u64, sim_event: SimEvent) {
        self.event_count += 1;
        self.queue.push(Reverse((self.now_ms + delay_ms, self.event_count, sim_event)));
    }

    fn are_faults_enabled(&self) -> bool {
        self.now_ms < self.faults_until_ms
    }

    fn delay(&mut self) -> u64 {
        let delay_ms_max = if self.are_faults_enabled() { self.delay_ms_max } else { 20 };
        1 + self.rng.u64(..delay_ms_max)
    }

    fn now(&self) -> MonoMicros {
        MonoMicros(1).plus_millis(self.now_ms)
    }

    fn is_up(&self, process: usize) -> bool {
        !matches!(self.processes[process].role, Role::Down)
    }

    fn can_reach(&self, a: usize, b: usize) -> bool {
        self.is_up(a) && self.is_up(b) && !self.partitioned_pairs.contains(&(a.min(b), a.max(b)))
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.processes.iter().position(|process| process.id == node)
    }

    fn run(&mut self) {
        self.run_until(END_MS);
        self.assert_all_joined();
    }

    fn run_until(&mut self, end_ms: u64) {
        while self.queue.peek().is_some_and(|Reverse((at_ms, ..))| *at_ms <= end_ms) {
            let Some(Reverse((at_ms, _, sim_event))) = self.queue.pop() else { break };
            self.now_ms = at_ms;
            self.handle_event(sim_event);
        }
        self.now_ms = end_ms;
    }

    fn handle_event(&mut self, sim_event: SimEvent) {
        match sim_event {
            SimEvent::Start { process } if !self.is_up(process) => self.start(process),
            SimEvent::Start { .. } => {}
            SimEvent::Crash { process } => self.crash(process),
            SimEvent::Tick { process, incarnation } => {
                if self.processes[process].incarnation == incarnation && self.is_up(process) {
                    self.schedule(TICK_MS, SimEvent::Tick { process, incarnation });
                    self.dial_seeds(process);
                    self.step_process(process, BootstrapEvent::Tick);
                }
            }
            SimEvent::Partition { pair } => {
                self.partitioned_pairs.insert(pair);
                self.unlink(pair.0, pair.1);
                self.unlink(pair.1, pair.0);
            }
            SimEvent::Heal { pair } => {
                self.partitioned_pairs.remove(&pair);
            }
            SimEvent::LinkEstablished { from, incarnation, to, is_seed } => {
                if self.processes[from].incarnation == incarnation && self.can_reach(from, to) {
                    self.on_linked(from, to, is_seed);
                }
            }
            SimEvent::Deliver { from, to, bytes } => {
                // `can_reach(to, to)` checks only the recipient, because a message in flight arrives even if
                // its sender has crashed in the meantime.
                if self.can_reach(to, to) {
                    self.deliver(from, to, &bytes);
                }
            }
        }
    }

    fn start(&mut self, index: usize) {
        if let Some(common_seed) = self.common_seed
            && self.rng.u64(..100) < 50
        {
            self.processes[index].seeds =
                generate_seed_list(&mut self.rng, self.processes.len(), common_seed);
        }
        let (random_bits, now, settle_ms) = (u128::from(self.rng.u64(..)) << 64, self.now(), self.settle_ms);
        // A process that starts after the faults have stopped never acts as a competing proposer, so that the
        // regular proposer, the one with the lowest ID, can succeed.
        let has_competing_proposers = self.has_competing_proposers && self.are_faults_enabled();
        let process = &mut self.processes[index];
        process.incarnation += 1;
        let (incarnation, member) = (process.incarnation, member(process.id, index, process.incarnation));
        self.schedule(self.now_ms % 7, SimEvent::Tick { process: index, incarnation });
        let process = &mut self.processes[index];
        if let Some(topology) = &mut process.topology {
            let mut updated_topology = Topology::decode(topology).unwrap();
            updated_topology.update_member(&member).unwrap();
            *topology = updated_topology.encode();
            process.role = Role::Member;
            return;
        }
        let options = BootstrapOptions {
            member,
            cluster_name: "world".into(),
            replication_factor: 3,
            seeds: process.seeds.iter().map(|&seed| address(seed)).collect(),
            settle_ms,
            random_bits: random_bits | u128::from(process.incarnation),
            has_previous_cluster_data: false,
        };
        let promise = process.promise.as_ref().map(|bytes| Promise::decode(bytes).unwrap());
        let mut effects = Vec::new();
        let mut bootstrap = Bootstrap::start(options, promise, now, &mut effects);
        // If competing proposers are enabled, about two out of three processes take that role.
        bootstrap.is_competing_proposer = has_competing_proposers && now.0 % 3 != 0;
        process.role = Role::Fresh(Box::new(bootstrap));
        self.perform(index, effects);
    }

    fn crash(&mut self, index: usize) {
        if !self.are_faults_enabled() {
            return;
        }
        self.processes[index].role = Role::Down;
        for other in 0..self.processes.len() {
            self.unlink(other, index);
        }
        self.processes[index].links.clear();
        self.processes[index].resolved_seeds.clear();
        let downtime_ms = self.rng.u64(..self.downtime_ms_max);
        self.schedule(downtime_ms, SimEvent::Start { process: index });
    }

    fn unlink(&mut self, from: usize, to: usize) {
        self.processes[from].links.remove(&to);
        if self.processes[from].resolved_seeds.remove(&to) {
            let seed_indexes: Vec<usize> = self.seed_indexes(from, to);
            for seed_index in seed_indexes {
                self.step_process(from, BootstrapEvent::SeedLost { seed_index });
            }
        }
    }

    /// The positions at which the process `to` appears in the seed list of the process `from`.
    fn seed_indexes(&self, from: usize, to: usize) -> Vec<usize> {
        let seeds = self.processes[from].seeds.iter().enumerate();
        seeds.filter(|&(_, &target)| target == to).map(|(seed, _)| seed).collect()
    }

    fn dial_seeds(&mut self, from: usize) {
        let (incarnation, seeds) = (self.processes[from].incarnation, self.processes[from].seeds.clone());
        for to in seeds {
            if !self.processes[from].resolved_seeds.contains(&to) {
                let delay = self.delay();
                self.schedule(delay, SimEvent::LinkEstablished { from, incarnation, to, is_seed: true });
            }
        }
    }

    fn on_linked(&mut self, from: usize, to: usize, is_seed: bool) {
        if from != to {
            self.processes[to].links.insert(from);
        }
        self.processes[from].links.insert(to);
        if !is_seed {
            return;
        }
        self.processes[from].resolved_seeds.insert(to);
        for seed_index in self.seed_indexes(from, to) {
            let node = self.processes[to].id;
            let is_self = from == to;
            self.step_process(
                from,
                if is_self {
                    BootstrapEvent::SeedIsSelf { seed_index }
                } else {
                    BootstrapEvent::SeedResolved { seed_index, node }
                },
            );
        }
    }

    fn deliver(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let message = BootstrapMessage::decode(bytes).expect("an encoded message must be decodable");
        let from = self.processes[from].id;
        if !matches!(self.processes[to].role, Role::Member) {
            return self.step_process(to, BootstrapEvent::Message { from, message });
        }
        let mut topology = Topology::decode(self.processes[to].topology.as_ref().unwrap()).unwrap();
        let own_addr = topology.members[&self.processes[to].id].peer_addr.clone();
        let (changes, reply) = handle_fresh_node(&mut topology, &own_addr, from, &message);
        if changes.any() {
            self.processes[to].topology = Some(topology.encode());
        }
        if let Some(message) = reply {
            self.perform(to, vec![BootstrapEffect::Send { to: from, message }]);
        }
    }

    fn step_process(&mut self, index: usize, event: BootstrapEvent) {
        let now = self.now();
        let mut effects = Vec::new();
        if let Role::Fresh(bootstrap) = &mut self.processes[index].role {
            bootstrap.step(now, event, &mut effects);
        }
        self.perform(index, effects);
    }

    /// Performs the effects of the process `index` in order. The process may crash before any effect other
    /// than `Dial`.
    fn perform(&mut self, index: usize, effects: Vec<BootstrapEffect>) {
        for effect in effects {
            let is_crash_point = !matches!(effect, BootstrapEffect::Dial { .. });
            if is_crash_point && self.are_faults_enabled() && self.rng.u64(..1_000) < self.crash_per_mille {
                return self.crash(index);
            }
            match effect {
                BootstrapEffect::SavePromise(promise) => {
                    self.processes[index].promise = Some(promise.encode());
                }
                BootstrapEffect::Join { topology, .. } => {
                    assert!(topology.members.contains_key(&self.processes[index].id));
                    self.processes[index].topology = Some(topology.encode());
                    self.processes[index].role = Role::Member;
                    self.assert_one_cluster();
                }
                BootstrapEffect::Send { to, message } => self.send(index, to, &message),
                BootstrapEffect::Dial { node, addr } => {
                    let to = usize::from(addr.port);
                    assert_eq!(self.processes[to].id, node);
                    if !self.processes[index].links.contains(&to) {
                        let (delay, incarnation) = (self.delay(), self.processes[index].incarnation);
                        self.schedule(
                            delay,
                            SimEvent::LinkEstablished { from: index, incarnation, to, is_seed: false },
                        );
                    }
                }
                BootstrapEffect::Rejected(error) => {
                    panic!("{:?} was rejected: {error}", self.processes[index].id)
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: NodeId, message: &BootstrapMessage) {
        let Some(to) = self.index_of(to) else { panic!("the recipient is not a known node") };
        assert_ne!(from, to, "a node must not send to itself");
        let has_no_link = !self.processes[from].links.contains(&to);
        if has_no_link || (self.are_faults_enabled() && self.rng.u64(..100) < self.drop_percent) {
            return;
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        // Deliver 5% of the messages twice.
        for _ in 0..=u64::from(self.rng.u64(..100) < 5) {
            let delay = self.delay();
            self.schedule(delay, SimEvent::Deliver { from, to, bytes: bytes.clone() });
        }
    }

    fn topologies(&self) -> BTreeMap<usize, Topology> {
        let stored = self.processes.iter().enumerate();
        stored
            .filter_map(|(index, process)| process.topology.as_ref().map(|bytes| (index, bytes)))
            .map(|(index, bytes)| (index, Topology::decode(bytes).unwrap()))
            .collect()
    }

    fn assert_one_cluster(&self) {
        let clusters: BTreeSet<u128> =
            self.topologies().values().map(|topology| topology.cluster_id).collect();
        assert!(clusters.len() <= 1, "more than one cluster has formed: {clusters:x?}");
    }

    fn assert_all_joined(&self) {
        self.assert_one_cluster();
        let topologies = self.topologies();
        for (index, process) in self.processes.iter().enumerate() {
            let wait_reason = self.wait_reason(index);
            let has_joined =
                topologies.get(&index).is_some_and(|topology| topology.members.contains_key(&process.id));
            assert!(has_joined, "process {index} has not joined a cluster: {wait_reason}");
        }
    }
}

pub(super) fn address(index: usize) -> Endpoint {
    Endpoint::new("sim", u16::try_from(index).unwrap())
}

pub(super) fn member(id: NodeId, index: usize, incarnation: u64) -> Member {
    Member {
        id,
        incarnation,
        revision: 0,
        disk_id: 0,
        client_addr: address(index),
        tls_port: 0,
        peer_addr: address(index),
        rack: None,
        vnodes: VNODES_DEFAULT,
        datacenter: String::new(),
        build: String::new(),
    }
}

/// A randomly chosen list of seed nodes that includes `common_seed`.
fn generate_seed_list(rng: &mut Rng, process_count: usize, common_seed: usize) -> Vec<usize> {
    let mut list: Vec<usize> = (0..rng.u64(..3)).map(|_| rng.usize(..process_count)).collect();
    list.push(common_seed);
    list
}

/// A randomly chosen list of seed nodes for each process, such that some node is a direct or indirect seed of
/// all other nodes. Bootstrap guarantees a single cluster under that condition.
fn generate_seed_lists(rng: &mut Rng, process_count: usize) -> Vec<Vec<usize>> {
    loop {
        let seeds_max = 1 + rng.u64(..3);
        let mut lists: Vec<Vec<usize>> = (0..process_count)
            .map(|_| {
                (0..rng.u64(..seeds_max + 1)).map(|_| rng.usize(..process_count)).collect::<Vec<usize>>()
            })
            .collect();
        if rng.u64(..100) < 25 {
            let shared_list: Vec<usize> = (0..process_count).filter(|_| rng.u64(..100) < 50).collect();
            lists = vec![shared_list; process_count];
        }
        if (0..process_count)
            .any(|common_seed| (0..process_count).all(|node| has_transitive_seed(&lists, node, common_seed)))
        {
            return lists;
        }
    }
}

/// Whether `common_seed` is `node` itself, or a direct or indirect seed of `node`.
fn has_transitive_seed(lists: &[Vec<usize>], node: usize, common_seed: usize) -> bool {
    let (mut visited, mut to_visit) = (BTreeSet::from([node]), vec![node]);
    while let Some(node) = to_visit.pop() {
        to_visit.extend(lists[node].iter().copied().filter(|&next| visited.insert(next)));
    }
    visited.contains(&common_seed)
}

#[test]
fn fresh_nodes_form_one_cluster_despite_faults() {
    let world_count = std::env::var("GYRE_BOOTSTRAP_WORLDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(WORLD_COUNT_DEFAULT);
    let first_random_seed =
        std::env::var("GYRE_BOOTSTRAP_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    for random_seed in first_random_seed..first_random_seed + world_count {
        let outcome = std::panic::catch_unwind(|| World::new(random_seed).run());
        if let Err(panic) = outcome {
            eprintln!("bootstrap failed with GYRE_BOOTSTRAP_SEED={random_seed}");
            std::panic::resume_unwind(panic);
        }
    }
}
