//! Deterministic simulation of Paxos under faults. In each seeded world, one to seven nodes propose
//! concurrently, crash at any point, lose disks and lag epochs behind, while the network delays, reorders,
//! duplicates and drops messages.
//!
//! Safety: each epoch has one value, which was proposed for that epoch and validated by a majority. Liveness:
//! after the faults stop, another epoch is decided in bounded time. Planted bugs show that the faults are
//! severe enough.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::*;

/// Default number of simulated worlds. `GYRE_PAXOS_WORLDS` overrides it.
const WORLDS: u64 = 20_000;
/// Number of worlds within which each planted bug must be found.
const WORLDS_WITH_BUG: u64 = 20_000;
const FAULTS_UNTIL_MS: u64 = 400;
const TICK_MS: u64 = 10;
/// Length of the time slice in which only one node proposes, after the faults stop.
const TURN_MS: u64 = 40;
/// One time slice to learn the existing ballots, one to win, and one for messages still in flight.
const TURNS_PER_NODE: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    /// Replies are sent before the save, so a crash loses an acceptor's promise.
    AnswersBeforeSave,
    /// A node that has lost its disk votes under its old disk ID.
    LostDiskVotes,
    /// The proposer ignores previously accepted values.
    IgnoresAccepted,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Happening {
    Tick(usize),
    Start(usize),
    Crash { node: usize, with_disk: bool },
    Saved { node: usize, life: u64, document: Vec<u8> },
    Arrive { from: usize, to: usize, bytes: Vec<u8> },
    Topology { to: usize, epoch: u64 },
}

struct Node {
    core: Option<Decide>,
    life: u64,
    disk: u64,
    /// Persisted state: the topology epoch and the acceptor state.
    epoch: u64,
    vote: Option<Vec<u8>>,
    /// How far the node's clock is ahead.
    ahead_ms: u64,
}

/// A proposed value, which names the next epoch's acceptors.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Proposed {
    number: u64,
    by: u64,
    /// Whether the value passes validation on every node.
    is_plain: bool,
    voters: BTreeSet<Voter>,
}

struct World {
    random: fastrand::Rng,
    bug: Bug,
    now_ms: u64,
    order: u64,
    agenda: BinaryHeap<Reverse<(u64, u64, Happening)>>,
    nodes: Vec<Node>,
    /// The acceptors of each epoch, starting at 0. The last epoch is undecided.
    voters: Vec<BTreeSet<Voter>>,
    decided: Vec<Vec<u8>>,
    proposed: BTreeMap<(u64, Vec<u8>), Proposed>,
    lost: BTreeSet<Voter>,
    drop: usize,
    delay_ms: usize,
    eager: usize,
    doubt: u64,
    /// The node whose proposal failed last, and why.
    failed: Option<(usize, Standing)>,
    error: Option<String>,
}

impl World {
    fn new(seed: u64, bug: Bug) -> World {
        let mut random = fastrand::Rng::with_seed(seed);
        let count = 1 + random.usize(..7);
        let ahead = (random.usize(..3) == 0).then(|| random.usize(..count));
        let node = |at| {
            let ahead_ms = if ahead == Some(at) { 1 << 40 } else { 0 };
            Node { core: None, life: 0, disk: 1, epoch: 0, vote: None, ahead_ms }
        };
        let nodes: Vec<Node> = (0..count).map(node).collect();
        let first = (0..=random.usize(..count)).map(|at| Voter { node: id(at), disk: 1 }).collect();
        let mut world = World {
            bug,
            now_ms: 0,
            order: 0,
            agenda: BinaryHeap::new(),
            nodes,
            voters: vec![first],
            decided: Vec::new(),
            proposed: BTreeMap::new(),
            lost: BTreeSet::new(),
            drop: [0, 5, 30][random.usize(..3)],
            delay_ms: [3, 20, 150][random.usize(..3)],
            eager: [2, 10, 40][random.usize(..3)],
            doubt: [0, 20, 60][random.usize(..3)],
            failed: None,
            error: None,
            random,
        };
        let crashes = [0, 2, 8][world.random.usize(..3)];
        for at in 0..count {
            world.after(0, Happening::Start(at));
            world.after(at as u64, Happening::Tick(at));
            for _ in 0..crashes {
                let (ms, with_disk) = (world.random.usize(..400) as u64, world.random.bool());
                world.after(ms, Happening::Crash { node: at, with_disk });
            }
            world.after(FAULTS_UNTIL_MS, Happening::Start(at));
        }
        world
    }

    /// Runs to the end, or to the first invariant violation.
    fn run(mut self) -> Result<usize, String> {
        let end_ms = FAULTS_UNTIL_MS + 150 + TURN_MS * TURNS_PER_NODE * self.nodes.len() as u64;
        let mut decided_in_faults = None;
        while let Some(Reverse((at, _, happening))) = self.agenda.pop() {
            self.now_ms = at;
            self.happen(happening);
            if let Some(error) = self.error {
                return Err(error);
            }
            if !self.has_faults() {
                let before = *decided_in_faults.get_or_insert(self.decided.len());
                if self.decided.len() > before {
                    return Ok(self.decided.len());
                }
            }
            if at > end_ms {
                break;
            }
        }
        let (epoch, epochs) =
            (self.decided.len(), self.nodes.iter().map(|node| node.epoch).collect::<Vec<_>>());
        Err(format!(
            "epoch {epoch} is not decided; the nodes know {epochs:?}; the last failure: {:?}",
            self.failed
        ))
    }

    fn after(&mut self, ms: u64, happening: Happening) {
        self.order += 1;
        self.agenda.push(Reverse((self.now_ms + ms, self.order, happening)));
    }

    fn has_faults(&self) -> bool {
        self.now_ms < FAULTS_UNTIL_MS
    }

    fn delay(&mut self) -> u64 {
        let longest = if self.has_faults() { self.delay_ms } else { 3 };
        1 + self.random.usize(..longest) as u64
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Tick(at) => {
                self.after(TICK_MS, Happening::Tick(at));
                self.tick(at);
            }
            Happening::Start(at) => self.start(at),
            Happening::Crash { node, with_disk } => self.crash(node, with_disk),
            Happening::Saved { node, life, document } => self.saved(node, life, document),
            Happening::Arrive { from, to, bytes } => self.arrive(from, to, &bytes),
            Happening::Topology { to, epoch } => self.enter(to, epoch),
        }
    }

    /// Completes a save, possibly with a failure, unless the node has crashed since requesting it.
    fn saved(&mut self, at: usize, life: u64, document: Vec<u8>) {
        if self.nodes[at].life != life || self.nodes[at].core.is_none() {
            return;
        }
        let is_durable = !self.has_faults() || self.random.usize(..50) > 0;
        if is_durable {
            self.nodes[at].vote = Some(document);
        }
        if self.bug != Bug::AnswersBeforeSave {
            self.with(at, |core, effects| core.saved(is_durable, effects));
        }
    }

    fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.core.is_none() {
            node.life += 1;
            let me = Voter { node: id(at), disk: node.disk };
            let voters = self.voters[usize::try_from(node.epoch).unwrap()].clone();
            node.core = Some(Decide::start(me, node.epoch, voters, node.vote.as_deref()).unwrap());
        }
    }

    fn crash(&mut self, at: usize, with_disk: bool) {
        self.nodes[at].core = None;
        let pause = self.random.usize(..100) as u64;
        self.after(pause, Happening::Start(at));
        let me = Voter { node: id(at), disk: self.nodes[at].disk };
        if with_disk && self.can_lose(me) {
            self.lost.insert(me);
            // The node receives the topology from a random node.
            let other = self.random.usize(..self.nodes.len());
            let epoch = self.nodes[other].epoch;
            let node = &mut self.nodes[at];
            (node.vote, node.epoch) = (None, epoch);
            if self.bug != Bug::LostDiskVotes {
                node.disk += 1;
            }
        }
    }

    /// Whether losing `disk_id` leaves an intact majority in every acceptor set that still matters: those of
    /// epochs that some node has yet to learn, and those proposed for the next epoch.
    fn can_lose(&self, disk: Voter) -> bool {
        let known = self.nodes.iter().map(|node| usize::try_from(node.epoch).unwrap()).min().unwrap();
        let open = self.decided.len() as u64;
        let next = self.proposed.range((open, Vec::new())..).map(|(_, proposed)| &proposed.voters);
        next.chain(&self.voters[known..]).all(|voters| {
            let left = voters.iter().filter(|voter| **voter != disk && !self.lost.contains(voter));
            left.count() > voters.len() / 2
        })
    }

    fn enter(&mut self, at: usize, epoch: u64) {
        let node = &mut self.nodes[at];
        if let Some(core) = &mut node.core
            && epoch > node.epoch
        {
            node.epoch = epoch;
            core.enter(epoch, self.voters[usize::try_from(epoch).unwrap()].clone());
        }
    }

    fn tick(&mut self, at: usize) {
        let now = MonoMicros(0).plus_millis(self.now_ms);
        self.with(at, |core, effects| core.tick(now, effects));
        let count = self.nodes.len();
        let may_propose = if self.has_faults() {
            self.random.usize(..100) < self.eager
        } else {
            let turn = usize::try_from(self.now_ms / TURN_MS).unwrap() % count;
            let is_idle = self.nodes[at].core.as_ref().is_some_and(|core| core.standing().is_none());
            turn == at && is_idle && self.now_ms % TURN_MS < TICK_MS
        };
        if may_propose && self.nodes[at].core.is_some() {
            self.propose(at, now);
        }
        if !self.has_faults() || self.random.usize(..10) == 0 {
            let (to, epoch) = (self.random.usize(..count), self.nodes[at].epoch);
            self.tell(to, epoch);
        }
    }

    fn propose(&mut self, at: usize, now: MonoMicros) {
        self.order += 1;
        let (number, is_plain, epoch) = (self.order, !self.has_faults(), self.nodes[at].epoch);
        let voters: Vec<Voter> = (0..self.nodes.len())
            .map(|at| Voter { node: id(at), disk: self.nodes[at].disk })
            .filter(|voter| !self.lost.contains(voter))
            .collect();
        if voters.is_empty() {
            return;
        }
        let size = 1 + self.random.usize(..voters.len());
        let voters = self.random.choose_multiple(voters, size).into_iter().collect();
        let value = number.to_le_bytes().to_vec();
        self.proposed.insert((epoch, value.clone()), Proposed { number, by: id(at).0, is_plain, voters });
        // A sequence number in the low bits makes each timestamp unique.
        let stamp = Hlc(((self.now_ms + self.nodes[at].ahead_ms) << 16) + (number & 0xffff));
        let patience =
            if self.has_faults() { 10 + self.random.usize(..200) as u64 } else { TURN_MS - TICK_MS };
        self.with(at, |core, effects| {
            core.propose(stamp, now.plus_millis(patience), value, effects).unwrap();
        });
    }

    fn arrive(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let mut message = DecideMessage::decode(bytes).expect("an encoded message decodes");
        if let (Bug::IgnoresAccepted, Content::Promise { accepted, .. }) = (self.bug, &mut message.content) {
            *accepted = None;
        }
        let (proposed, doubt, epoch) = (std::mem::take(&mut self.proposed), self.doubt, message.epoch);
        let judge = |value: &[u8]| {
            let is_true = proposed[&(epoch, value.to_vec())].is_true_for(id(to), doubt);
            if is_true { Ok(()) } else { Err("validation failed".to_string()) }
        };
        let mut effects = Vec::new();
        if let Some(core) = &mut self.nodes[to].core {
            core.receive(id(from), message, &judge, &mut effects);
        }
        self.proposed = proposed;
        self.perform(to, effects);
    }

    fn with(&mut self, at: usize, call: impl FnOnce(&mut Decide, &mut Vec<Effect>)) {
        let mut effects = Vec::new();
        if let Some(core) = &mut self.nodes[at].core {
            call(core, &mut effects);
        }
        self.perform(at, effects);
    }

    fn perform(&mut self, at: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Save(document) => {
                    let (delay, life) = (self.delay(), self.nodes[at].life);
                    self.after(delay, Happening::Saved { node: at, life, document });
                    if self.bug == Bug::AnswersBeforeSave {
                        self.with(at, |core, effects| core.saved(true, effects));
                    }
                }
                Effect::Send { to, message } => {
                    assert_ne!(to, id(at), "a node must not send to itself");
                    self.send(at, to, &message);
                }
                Effect::Tell(node) => self.tell(index(node), self.nodes[at].epoch),
                Effect::Decided { epoch, value } => {
                    self.decide(epoch, value);
                    if !self.has_faults() || self.random.usize(..10) < 9 {
                        self.enter(at, epoch + 1);
                    }
                }
                Effect::Failed(standing) => self.failed = Some((at, standing)),
            }
        }
    }

    fn send(&mut self, from: usize, to: NodeId, message: &DecideMessage) {
        if self.has_faults() && self.random.usize(..100) < self.drop {
            return;
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        for _ in 0..=usize::from(self.random.usize(..20) == 0) {
            let delay = self.delay();
            self.after(delay, Happening::Arrive { from, to: index(to), bytes: bytes.clone() });
        }
    }

    fn tell(&mut self, to: usize, epoch: u64) {
        if !self.has_faults() || self.random.usize(..100) >= self.drop {
            let delay = self.delay();
            self.after(delay, Happening::Topology { to, epoch });
        }
    }

    fn decide(&mut self, epoch: u64, value: Vec<u8>) {
        let at = usize::try_from(epoch).unwrap();
        if let Some(decided) = self.decided.get(at) {
            if *decided != value {
                self.error = Some(format!("epoch {epoch} has two values"));
            }
            return;
        }
        let Some(proposed) = self.proposed.get(&(epoch, value.clone())) else {
            self.error = Some(format!("the value of epoch {epoch} was never proposed"));
            return;
        };
        let consent = self.voters[at].iter().filter(|voter| proposed.is_true_for(voter.node, self.doubt));
        if consent.count() <= self.voters[at].len() / 2 {
            self.error = Some(format!("no majority validated the value of epoch {epoch}"));
        }
        self.voters.push(proposed.voters.clone());
        self.decided.push(value);
    }
}

impl Proposed {
    fn is_true_for(&self, node: NodeId, doubt: u64) -> bool {
        self.is_plain
            || self.by == node.0
            || fastrand::Rng::with_seed(self.number ^ (node.0 << 32)).u64(..100) >= doubt
    }
}

fn id(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

fn index(node: NodeId) -> usize {
    usize::try_from(node.0 - 1).unwrap()
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

#[test]
fn every_epoch_has_one_value_and_faults_that_end_let_the_next_be_decided() {
    let first = setting("GYRE_PAXOS_SEED", 0);
    let mut epochs = 0;
    for seed in first..first + setting("GYRE_PAXOS_WORLDS", WORLDS) {
        match World::new(seed, Bug::None).run() {
            Ok(decided) => epochs += decided,
            Err(error) => panic!("failed with GYRE_PAXOS_SEED={seed}: {error}"),
        }
    }
    eprintln!("{epochs} epochs were decided");
}

#[test]
fn deliberate_bugs_are_found() {
    for bug in [Bug::AnswersBeforeSave, Bug::LostDiskVotes, Bug::IgnoresAccepted] {
        let has_two_values =
            |seed: &u64| World::new(*seed, bug).run().is_err_and(|error| error.contains("two values"));
        let found = (0..WORLDS_WITH_BUG).find(has_two_values);
        assert!(found.is_some(), "planted bug {bug:?} was not detected");
        eprintln!("planted bug {bug:?} was detected with seed {found:?}");
    }
}
