//! The environment that all simulated nodes share: time, randomness, the network, and the checkers that
//! observe nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gyre_cluster::control::ControlSettings;
use gyre_cluster::coordinator::Tag;
use gyre_cluster::node::NodeId;
use gyre_cluster::outcome::Outcome;
use gyre_cluster::topology::{Plan as RingPlan, Rings, Topology};
use gyre_cluster::tracking::Invalidation;
use gyre_storage::{Hlc, Slot};

use crate::checkers::forks::ForkChecker;
use crate::checkers::handoff::HandoffChecker;
use crate::checkers::journal::Journal;
use crate::checkers::pages::PageChecker;
use crate::checkers::receipts::ReceiptChecker;
use crate::event::Event;
use crate::history::Key;
use crate::network::Network;
use crate::node::node_id;
use crate::plan::RunPlan;
use crate::planted_bug::PlantedBug;
use crate::queue::{MS, Micros, Queue, SECOND};
use crate::random::Random;
use crate::transactions::ForwardedRequest;

/// The ratio of `tombstone-grace` to `hint-window`. The default values of these settings have the same ratio.
const GRACE_TO_HINT_WINDOW_RATIO: Micros = 24;

/// A worker of `node` marked a peer as unresponsive, because the link to that peer had stalled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkStall {
    pub(crate) node: usize,
    pub(crate) at: Micros,
}

/// The shared environment of all nodes.
pub(crate) struct Env {
    pub(crate) queue: Queue<Event>,
    pub(crate) random: Random,
    pub(crate) network: Network,
    /// Every row ever created.
    pub(crate) journal: Journal,
    /// Checks that hinted handoff delivers every acknowledged row.
    pub(crate) handoff: HandoffChecker,
    /// Checks that `WAIT` never counts more nodes than have stored a write.
    pub(crate) receipts: ReceiptChecker,
    pub(crate) pages: PageChecker,
    pub(crate) forks: ForkChecker,
    /// The *planted bug* that is enabled in this run, if any: a deliberate defect that the checkers must
    /// detect.
    pub(crate) bug: Option<PlantedBug>,
    /// See [`SimulationOptions::trace`](crate::SimulationOptions::trace).
    pub(crate) trace: Option<crate::Trace>,
    /// The indices of the keys on which a write has exceeded the limit on siblings, so that only the newest
    /// sibling was kept. `World` passes the indices on to the checkers after each event.
    pub(crate) keys_with_dropped_siblings: Vec<usize>,
    /// Whether clients use client-side caching, so that nodes track the keys that clients have read.
    pub(crate) are_keys_tracked: bool,
    /// Whether the sets of the workload are hashes with field expiry. That needs a fast expiry sweeper.
    pub(crate) has_expiring_fields: bool,
    /// Invalidations of client-side cache entries that are not yet delivered, each with the index of the node
    /// whose clients will receive it.
    pub(crate) invalidations: Vec<(usize, Invalidation)>,
    /// Operations that have ended, but whose clients have not been notified yet.
    pub(crate) finished_operations: Vec<(Tag, Outcome)>,
    /// Forwarded requests that have arrived, but whose tasks have not been spawned yet.
    pub(crate) forwarded_requests: Vec<ForwardedRequest>,
    /// Coordinators treat a record as large if it has more bytes than this.
    pub(crate) large_record_bytes: usize,
    /// The incarnation number of each node's process. A real server sends this number in its handshake.
    pub(crate) incarnations: Vec<u64>,
    /// The index of each node, by node ID.
    pub(crate) node_indices: BTreeMap<NodeId, usize>,
    /// The cluster's initial topology.
    pub(crate) topology: Arc<Topology>,
    /// The hash rings that are derived from the initial topology.
    pub(crate) rings: Rings,
    /// The number of times that a node marked a peer as down.
    pub(crate) peers_marked_down: u64,
    pub(crate) link_stalls: Vec<LinkStall>,
    /// The number of times that a disk became full.
    pub(crate) disks_filled: u64,
    /// Whether a majority of the wall clocks stays within the allowed clock skew throughout the run.
    pub(crate) are_most_clocks_correct: bool,
    /// The number of times that a node used a time far from the true time, although most clocks were correct.
    pub(crate) undetected_clock_errors: u64,
    /// The number of batches committed.
    pub(crate) commits: u64,
    pub(crate) applied_chunks: u64,
    /// The number of records that hinted handoff has sent.
    pub(crate) hints_replayed: u64,
    /// The tombstone grace period. `None` disables tombstone GC.
    pub(crate) tombstone_grace: Option<Micros>,
    /// The slots that contain at least one of the run's keys.
    pub(crate) slots: Vec<Slot>,
    /// For each slot, the highest GC watermark that any of its replicas has used to hide tombstones and
    /// expired rows from reads.
    gc_watermark: BTreeMap<Slot, Hlc>,
    /// The number of keys whose rows tombstone GC has removed.
    pub(crate) keys_purged: u64,
    /// The settings of all nodes.
    pub(crate) settings: ControlSettings,
    /// The number of expired rows that the expiry sweeper has processed.
    pub(crate) rows_swept: u64,
    /// The anti-entropy interval, or `None` while anti-entropy is disabled.
    pub(crate) repair_interval: Option<Micros>,
    /// The number of completed anti-entropy sessions.
    pub(crate) repair_sessions: u64,
    /// The number of rows that anti-entropy sessions have sent.
    pub(crate) rows_repaired: u64,
    /// Whether idle workers wake up periodically to check their links for stalls, as they do in the server.
    pub(crate) has_idle_ticks: bool,
    pub(crate) datacenters: Option<crate::plan::DatacenterPlan>,
    /// Whether the run checks the latency of commands while a node is down.
    pub(crate) has_latency_bound: bool,
    /// The number of commits per thousand that are slow.
    slow_commits_per_mille: u64,
    /// The ring plan (the layout of the ring and the state of any transition) that was decided for each
    /// epoch.
    ring_plans: BTreeMap<u64, RingPlan>,
    /// Whether two nodes have adopted different ring plans for the same epoch, which Paxos must prevent.
    pub(crate) has_conflicting_plans: bool,
    /// If set, all processes are killed after this many further `Message::Voted` replies.
    pub(crate) votes_until_crash: Option<u64>,
}

impl Env {
    pub(crate) fn new(plan: &RunPlan, topology: Arc<Topology>) -> Env {
        let network = Network::new(plan.node_count, plan.network_conditions.clone());
        Env {
            queue: Queue::new(),
            random: Random::new(plan.seed),
            network,
            journal: Journal::new(plan),
            handoff: HandoffChecker::default(),
            receipts: ReceiptChecker::default(),
            pages: PageChecker::default(),
            forks: ForkChecker::new(plan.has_ring_changes),
            bug: plan.bug,
            trace: plan.trace,
            keys_with_dropped_siblings: Vec::new(),
            has_expiring_fields: plan.sweep_interval < SECOND,
            are_keys_tracked: plan.has_client_caching,
            invalidations: Vec::new(),
            finished_operations: Vec::new(),
            forwarded_requests: Vec::new(),
            large_record_bytes: large_record_bytes(plan),
            incarnations: vec![0; plan.node_count],
            node_indices: (0..plan.node_count).map(|index| (node_id(index), index)).collect(),
            rings: topology.plan.rings(),
            topology,
            peers_marked_down: 0,
            link_stalls: Vec::new(),
            disks_filled: 0,
            are_most_clocks_correct: plan.are_most_clocks_correct(),
            undetected_clock_errors: 0,
            commits: 0,
            applied_chunks: 0,
            hints_replayed: 0,
            tombstone_grace: plan.tombstone_grace,
            slots: slots_of(&plan.keys),
            gc_watermark: BTreeMap::new(),
            keys_purged: 0,
            settings: settings(plan),
            rows_swept: 0,
            repair_interval: plan.repair_interval,
            repair_sessions: 0,
            rows_repaired: 0,
            has_latency_bound: plan.transactions.is_some_and(|settings| settings.has_latency_bound),
            has_idle_ticks: plan.has_idle_ticks,
            datacenters: plan.datacenters,
            slow_commits_per_mille: plan.slow_commits_per_mille,
            ring_plans: BTreeMap::new(),
            has_conflicting_plans: false,
            votes_until_crash: None,
        }
    }

    /// The rings that are derived from `plan`. If `plan` is the initial ring plan, as it usually is, the
    /// rings that were built at the start of the run are reused.
    pub(crate) fn rings(&self, plan: &RingPlan) -> Rings {
        if *plan == self.topology.plan { self.rings.clone() } else { plan.rings() }
    }

    /// Records that a node has adopted `plan`.
    pub(crate) fn record_plan(&mut self, plan: &RingPlan) {
        let first_plan = self.ring_plans.entry(plan.epoch).or_insert_with(|| plan.clone());
        self.has_conflicting_plans |= first_plan != plan;
    }

    /// Records that a replica of `slot` now hides the rows of all keys that had been deleted or had expired
    /// by `timestamp`. This is the first phase of tombstone GC.
    pub(crate) fn raise_gc_watermark(&mut self, slot: Slot, timestamp: Hlc) {
        let gc_watermark = self.gc_watermark.entry(slot).or_default();
        *gc_watermark = timestamp.max(*gc_watermark);
    }

    /// The highest GC watermark that any replica of `slot` has used to hide tombstones and expired rows from
    /// reads.
    pub(crate) fn gc_watermark(&self, slot: Slot) -> Hlc {
        self.gc_watermark.get(&slot).copied().unwrap_or_default()
    }

    /// Whether most wall clocks are correct throughout the run, and every node has used approximately the
    /// correct time so far.
    pub(crate) fn is_time_correct(&self) -> bool {
        self.are_most_clocks_correct && self.undetected_clock_errors == 0
    }

    /// How long the next commit takes.
    pub(crate) fn commit_time(&mut self) -> Micros {
        if self.random.chance(self.slow_commits_per_mille) {
            self.random.log_uniform(5 * MS..500 * MS)
        } else {
            50 + self.random.below(MS)
        }
    }
}

/// The threshold is low, so that some simulated collections exercise the code for large records. In a third of
/// the runs with transactions, nearly all collections do.
fn large_record_bytes(plan: &RunPlan) -> usize {
    if plan.transactions.is_some() && plan.seed.is_multiple_of(3) { 100 } else { 1_000 }
}

fn settings(plan: &RunPlan) -> ControlSettings {
    let defaults = ControlSettings::default();
    let hint_window_for =
        |tombstone_grace| Duration::from_micros(tombstone_grace / GRACE_TO_HINT_WINDOW_RATIO);
    ControlSettings {
        // Without tombstone GC, the grace period never ends.
        tombstone_grace: plan.tombstone_grace.map_or(Duration::MAX, Duration::from_micros),
        hint_window: plan.tombstone_grace.map_or(defaults.hint_window, hint_window_for),
        repair_interval: Duration::from_micros(plan.repair_interval.unwrap_or_default()),
        sweep_interval: Duration::from_micros(plan.sweep_interval),
        ..defaults
    }
}

/// The distinct slots of `keys`, in ascending order.
pub(crate) fn slots_of(keys: &[Key]) -> Vec<Slot> {
    let slots: BTreeSet<Slot> = keys.iter().map(|key| key.key_ref().slot()).collect();
    slots.into_iter().collect()
}
