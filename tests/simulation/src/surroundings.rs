//! What all nodes of a world share: time, chance, the network, and what watches them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::control::Settings;
use gyre_cluster::coordinator::Tag;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::topology::{Plan as RingPlan, Rings, Topology};
use gyre_cluster::tracking::Outdated;
use gyre_storage::{Hlc, Slot};

use crate::checkers::journal::Journal;
use crate::checkers::owed::Owed;
use crate::checkers::receipts::ReceiptWatch;
use crate::event::Event;
use crate::history::Key;
use crate::mutation::Mutation;
use crate::network::Network;
use crate::node::node_id;
use crate::plan::Plan;
use crate::queue::{MS, Micros, Queue};
use crate::random::Random;

/// Hints wait for this part of the grace period, as they do by default.
const WINDOW_PARTS: Micros = 24;

/// The surroundings of all nodes.
pub(crate) struct Env {
    pub(crate) queue: Queue<Event>,
    pub(crate) random: Random,
    pub(crate) network: Network,
    /// Every row ever stamped.
    pub(crate) journal: Journal,
    pub(crate) owed: Owed,
    pub(crate) receipts: ReceiptWatch,
    pub(crate) mutation: Option<Mutation>,
    /// Keys of which a write has merged siblings, since the world last looked.
    pub(crate) merged_siblings: Vec<usize>,
    /// Whether clients keep copies of what they read, and which of these are old, by node.
    pub(crate) are_keys_tracked: bool,
    pub(crate) outdated: Vec<(usize, Outdated)>,
    /// Operations that have ended and whose clients are to be told.
    pub(crate) finished: Vec<(Tag, Outcome)>,
    /// The incarnation of each node's process, as it says when it makes a link.
    pub(crate) incarnations: Vec<u64>,
    pub(crate) names: BTreeMap<NodeId, usize>,
    /// The document that names all nodes, as it was first, and its rings.
    pub(crate) topology: Arc<Topology>,
    pub(crate) rings: Rings,
    /// How often a node has taken another for dead.
    pub(crate) suspicions: u64,
    /// How often a worker has passed a peer over from then on, since its link stood still.
    pub(crate) silences: u64,
    /// How often a disk was found full.
    pub(crate) fillings: u64,
    /// Whether at most a minority of wall clocks is ever wrong by more than the allowed drift.
    pub(crate) are_most_clocks_right: bool,
    /// How often a node went by a time that was far from the truth though most clocks were right.
    pub(crate) strays: u64,
    /// Batches committed.
    pub(crate) commits: u64,
    /// Records handed over for hints.
    pub(crate) replayed: u64,
    /// How old a deletion must be before its record may go; `None`: nothing is purged.
    pub(crate) grace: Option<Micros>,
    /// The slots that have keys.
    pub(crate) slots: Vec<Slot>,
    /// Up to when some replica hides what is dead.
    hidden: BTreeMap<Slot, Hlc>,
    pub(crate) purged: u64,
    /// What the operator has set on all nodes.
    pub(crate) settings: Settings,
    /// Rows swept.
    pub(crate) swept: u64,
    /// How often nodes compare what they hold; `None` while they do not.
    pub(crate) compare_interval: Option<Micros>,
    /// Exchanges that ended well, and rows that they have sent.
    pub(crate) exchanges: u64,
    pub(crate) exchanged: u64,
    /// Whether workers without anything under way look after their links, as they do in the server.
    pub(crate) has_idle_ticks: bool,
    /// How many commits in a thousand take long.
    slow_commits_per_mille: u64,
    /// What was decided for each epoch of the ring.
    plans: BTreeMap<u64, RingPlan>,
    /// Two nodes go by different ones.
    pub(crate) is_ring_torn: bool,
}

impl Env {
    pub(crate) fn new(plan: &Plan, topology: Arc<Topology>) -> Env {
        Env {
            queue: Queue::new(),
            random: Random::new(plan.seed),
            network: Network::new(plan.nodes, plan.weather.clone()),
            journal: Journal::new(plan),
            owed: Owed::default(),
            receipts: ReceiptWatch::default(),
            mutation: plan.mutation,
            merged_siblings: Vec::new(),
            are_keys_tracked: plan.is_tracking,
            outdated: Vec::new(),
            finished: Vec::new(),
            incarnations: vec![0; plan.nodes],
            names: (0..plan.nodes).map(|index| (node_id(index), index)).collect(),
            rings: topology.plan.rings(),
            topology,
            suspicions: 0,
            silences: 0,
            fillings: 0,
            are_most_clocks_right: plan.are_most_clocks_right(),
            strays: 0,
            commits: 0,
            replayed: 0,
            grace: plan.grace,
            slots: slots_of(&plan.keys),
            hidden: BTreeMap::new(),
            purged: 0,
            settings: settings(plan),
            swept: 0,
            compare_interval: plan.compare_interval,
            exchanges: 0,
            exchanged: 0,
            has_idle_ticks: plan.has_idle_ticks,
            slow_commits_per_mille: plan.slow_commits_per_mille,
            plans: BTreeMap::new(),
            is_ring_torn: false,
        }
    }

    /// The rings by `plan`. Most often that is the first one.
    pub(crate) fn rings(&self, plan: &RingPlan) -> Rings {
        if *plan == self.topology.plan { self.rings.clone() } else { plan.rings() }
    }

    /// A node goes by `plan` from now on.
    pub(crate) fn decided(&mut self, plan: &RingPlan) {
        let known = self.plans.entry(plan.epoch).or_insert_with(|| plan.clone());
        self.is_ring_torn |= known != plan;
    }

    /// A replica hides what is dead up to `clock`.
    pub(crate) fn hide(&mut self, slot: Slot, clock: Hlc) {
        let hidden = self.hidden.entry(slot).or_default();
        *hidden = clock.max(*hidden);
    }

    /// Up to when some replica of `slot` hides what is dead.
    pub(crate) fn hidden(&self, slot: Slot) -> Hlc {
        self.hidden.get(&slot).copied().unwrap_or_default()
    }

    /// Whether every node has gone by about the right time all the while.
    pub(crate) fn are_times_right(&self) -> bool {
        self.are_most_clocks_right && self.strays == 0
    }

    /// How long the next commit takes.
    pub(crate) fn commit_time(&mut self) -> Micros {
        if self.random.chance(self.slow_commits_per_mille) {
            self.random.skewed(5 * MS..500 * MS)
        } else {
            50 + self.random.below(MS)
        }
    }
}

fn settings(plan: &Plan) -> Settings {
    let usual = Settings::default();
    let window = |grace| Duration::from_micros(grace / WINDOW_PARTS);
    Settings {
        // Where nothing is to be purged, nothing ever is so old.
        grace: plan.grace.map_or(Duration::MAX, Duration::from_micros),
        hint_window: plan.grace.map_or(usual.hint_window, window),
        repair_interval: Duration::from_micros(plan.compare_interval.unwrap_or_default()),
        sweep_interval: Duration::from_micros(plan.sweep_interval),
        ..usual
    }
}

/// The slots of `keys`, ascending.
pub(crate) fn slots_of(keys: &[Key]) -> Vec<Slot> {
    let slots: BTreeSet<Slot> = keys.iter().map(|key| key.key_ref().slot()).collect();
    slots.into_iter().collect()
}
