//! Derives a run's parameters from its seed: cluster size, network and disk quality, client workload, and
//! faults.
//!
//! Every seed enables its own subset of features (swarm testing; Groce et al., 2012), because a run in which
//! all faults occur constantly would hide the bugs that need a quiet minute between two faults.

mod datacenters;
mod transactions;

pub(crate) use datacenters::DatacenterPlan;

use gyre_storage::{FsyncPolicy, StoreOptions};

use crate::fault::FaultKind;
use crate::history::{Key, KeyKind};
use crate::network::NetworkConditions;
use crate::planted_bug::PlantedBug;
use crate::queue::{HOUR, MINUTE, MS, Micros, SECOND};
use crate::random::{Random, mix};
use crate::split::{PARTITION_DURATION, PARTITION_START};
use crate::transactions::TransactionSettings;

/// The parameters that the caller sets explicitly. The seed determines all other parameters.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimulationOptions {
    /// The number of nodes, from 1 to 1,000.
    pub nodes: Option<usize>,
    /// The duration of the workload, in simulated hours.
    pub hours: Option<f64>,
    /// The planted bug (a deliberate defect that tests the checkers) to enable.
    pub bug: Option<PlantedBug>,
    /// Whether to test tombstone GC. Such a run has long node outages, and lasts four hours by default.
    pub has_tombstone_gc: bool,
    /// Whether nodes join, leave or change their weight during the run.
    pub has_ring_changes: bool,
    /// Whether clients use client-side caching.
    pub has_client_caching: bool,
    /// Whether clients run only the transaction workload.
    pub has_transactions: bool,
    /// Whether the cluster has two or three datacenters.
    pub has_datacenters: bool,
    /// The period of the run whose events are printed (`--trace`).
    pub trace: Option<crate::Trace>,
}

/// All parameters of a run, fixed before it starts.
#[derive(Clone, Debug)]
pub(crate) struct RunPlan {
    pub(crate) seed: u64,
    pub(crate) trace: Option<crate::Trace>,
    pub(crate) node_count: usize,
    /// The number of nodes that initially own the ring.
    pub(crate) initial_owner_count: usize,
    /// Set if the nodes are in several datacenters.
    pub(crate) datacenters: Option<DatacenterPlan>,
    /// Whether nodes join, leave or change their weight during the run.
    pub(crate) has_ring_changes: bool,
    /// Whether clients use client-side caching.
    pub(crate) has_client_caching: bool,
    /// The transaction settings, if clients run transactions.
    pub(crate) transactions: Option<TransactionSettings>,
    pub(crate) replication_factor: usize,
    /// The duration of the workload.
    pub(crate) duration: Micros,
    pub(crate) bug: Option<PlantedBug>,
    pub(crate) network_conditions: NetworkConditions,
    pub(crate) slow_commits_per_mille: u64,
    /// Whether idle workers wake up periodically to check their links for stalls. This is off in long runs
    /// and large clusters, where these checks would make up most of the events.
    pub(crate) has_idle_ticks: bool,
    /// How often nodes sweep expired rows.
    pub(crate) sweep_interval: Micros,
    /// The anti-entropy interval. `None` disables anti-entropy at least until the faults have ended.
    pub(crate) repair_interval: Option<Micros>,
    /// The tombstone grace period. `None` disables tombstone GC.
    pub(crate) tombstone_grace: Option<Micros>,
    /// The range of times between two `FLUSHDB` commands, or `None` if the run has no `FLUSHDB`.
    pub(crate) flushdb_interval: Option<std::ops::Range<Micros>>,
    /// The possible durations of long node outages. Empty if there are none.
    pub(crate) outage_durations: Vec<Micros>,
    /// Whether the final checks require anti-entropy alone to make all replicas equal, without read repair.
    pub(crate) ends_with_repair: bool,
    /// A reduced limit on the total size of a node's hints, so that anti-entropy has more rows to repair.
    pub(crate) hint_bytes_max: Option<u64>,
    pub(crate) fsync: FsyncPolicy,
    pub(crate) row_cache_bytes: usize,
    /// Whether every read that misses the row cache has to wait for the disk, as if no data were in memory.
    pub(crate) has_cold_disk: bool,
    /// The maximum initial offset of a wall clock from the true time, in microseconds.
    pub(crate) clock_skew_max: Micros,
    pub(crate) keys: Vec<Key>,
    pub(crate) client_count: usize,
    /// The maximum pause between the end of a client's operation and the start of its next one.
    pub(crate) think_time_max: Micros,
    /// How long a client waits for a reply.
    pub(crate) client_timeout: Micros,
    /// Whether all operations are at QUORUM.
    pub(crate) is_quorum_only: bool,
    /// The start time and duration of a network partition that splits the cluster in half.
    pub(crate) partition_in_half: Option<(Micros, Micros)>,
    /// The number of operations per thousand that use sloppy quorums.
    pub(crate) sloppy_per_mille: u64,
    /// The number of operations per thousand that go to a hot key. The first key of each kind is hot.
    pub(crate) hot_per_mille: u64,
    pub(crate) faults: Vec<FaultKind>,
    /// The range of times between two faults.
    pub(crate) fault_interval: std::ops::Range<Micros>,
    /// The range of fault durations.
    pub(crate) fault_duration: std::ops::Range<Micros>,
}

/// The cluster sizes that a seed chooses from. Small sizes are favored: in a small cluster every node is a
/// replica of every key, so every fault affects every key.
const CLUSTER_SIZES: [usize; 12] = [1, 2, 3, 3, 3, 4, 5, 5, 6, 8, 12, 20];

/// Stores treat a collection as large if it has more elements than this, deleted ones included.
const LARGE_COLLECTION_THRESHOLD: usize = 3;

/// In clusters with more nodes than this, idle workers do not check their links for stalls.
const IDLE_TICKS_NODES_MAX: usize = 6;

/// The minimum cluster size for a multi-day run. With fewer nodes, the outage of one node stops all
/// operations, so nothing would be tested during that outage.
const MULTI_DAY_NODES_MIN: usize = 3;
/// The maximum duration of a fault: one hour more than the default `hint-window`. Without this limit, the
/// faults of a long run would be so long that several always overlap, and most operations would be rejected.
const FAULT_DURATION_MAX: Micros = 4 * HOUR;

/// The number of keys in a sparse plan: one with many keys, most of which are rarely accessed.
const SPARSE_KEYS: usize = 120;
/// The faults of a sparse plan. The list includes only faults that cannot cause a hint to be lost.
const SPARSE_FAULTS: [FaultKind; 6] = [
    FaultKind::Partitions,
    FaultKind::PairPartitions,
    FaultKind::Disconnects,
    FaultKind::Kills,
    FaultKind::RestartStorms,
    FaultKind::Pauses,
];
/// The faults injected during ring transitions.
const RING_CHANGE_FAULTS: [FaultKind; 12] = [
    FaultKind::Partitions,
    FaultKind::OneWayPartitions,
    FaultKind::PairPartitions,
    FaultKind::Disconnects,
    FaultKind::FrozenLinks,
    FaultKind::SlowNodes,
    FaultKind::Kills,
    FaultKind::RestartStorms,
    FaultKind::Pauses,
    FaultKind::ClockSteps,
    FaultKind::ClockDrifts,
    FaultKind::SlowDisks,
];
/// The number of keys in a tombstone GC plan. It is high, so that most deleted keys stay deleted until GC.
const TOMBSTONE_GC_KEYS: usize = 960;
/// The database that `FLUSHDB` empties periodically, in plans that have a `flushdb_interval`.
pub(crate) const FLUSHED_DATABASE: u8 = 1;
/// The number of keys in a client-side caching plan.
const CLIENT_CACHING_KEYS: usize = 12;
/// The number of keys in the `--split` scenario.
const SPLIT_KEYS: usize = 300;
/// The number of keys and the workload duration in the `--freeze` scenario.
const FREEZE_KEYS: usize = 60;
const FREEZE_RUN_TIME: Micros = 120 * SECOND;
/// The number of keys and the workload duration in the `--crash` scenario.
const CRASH_KEYS: usize = 120;
const CRASH_RUN_TIME: Micros = 120 * SECOND;

impl RunPlan {
    /// The plan of `seed` under `options`.
    pub(crate) fn new(seed: u64, options: SimulationOptions) -> RunPlan {
        let mut random = Random::new(mix(seed ^ 0x706c_616e));
        let node_count = random.pick(&CLUSTER_SIZES);
        let is_multi_day = options.hours.is_some_and(|hours| hours > 24.0);
        let node_count = if is_multi_day { node_count.max(MULTI_DAY_NODES_MIN) } else { node_count };
        let node_count = options.nodes.map_or(node_count, |node_count| node_count.clamp(1, 1_000));
        let hours = options.hours.map(|hours| (hours * HOUR as f64) as Micros);
        let duration = random.log_uniform(10 * SECOND..120 * SECOND);
        let duration = hours.unwrap_or(duration);
        let is_fault_free = random.chance(150);
        let is_long = duration > 10 * MINUTE;
        let fault_interval =
            if is_long { 5 * SECOND..(duration / 20).max(4 * MINUTE) } else { 300 * MS..8 * SECOND };
        let fault_duration = if is_long {
            SECOND..(duration / 6).clamp(20 * MINUTE, FAULT_DURATION_MAX)
        } else {
            100 * MS..40 * SECOND
        };
        let client_count = random.within(3..10) as usize;
        let is_sparse = !is_fault_free && random.chance(250);
        let think_time_max = if is_long {
            random.log_uniform(SECOND..20 * SECOND)
        } else {
            random.log_uniform(20 * MS..600 * MS)
        };
        let mut repair_random = Random::new(mix(seed ^ 0x636f_6d70));
        let short_intervals = [None, None, Some(2 * SECOND), Some(10 * SECOND), Some(60 * SECOND)];
        let repair_interval = if is_long {
            repair_random.pick(&[None, Some(10 * MINUTE)])
        } else {
            repair_random.pick(&short_intervals)
        };
        // Multi-day runs keep anti-entropy enabled throughout, as in production.
        let repair_interval = if is_multi_day { Some(10 * MINUTE) } else { repair_interval };
        let ends_with_repair = repair_interval.is_some() || repair_random.chance(500);
        let hint_bytes_max = repair_random.pick(&[None, Some(0), Some(500)]).filter(|_| ends_with_repair);
        let flushdb_interval = flushdb_interval(seed, duration, options);
        let has_flushdb = flushdb_interval.is_some();
        let assign_database = |key: Key| match key.kind {
            // Expose only these kinds of key to `FLUSHDB`, because for them it is equivalent to a deletion.
            KeyKind::Register | KeyKind::Expiring if has_flushdb => Key { db: FLUSHED_DATABASE, ..key },
            _ => key,
        };
        RunPlan {
            seed,
            node_count,
            initial_owner_count: node_count,
            has_ring_changes: false,
            has_client_caching: false,
            transactions: None,
            replication_factor: if random.chance(100) { 5 } else { 3 },
            duration,
            bug: options.bug,
            trace: options.trace,
            network_conditions: network_conditions(&mut random, is_fault_free || is_sparse),
            slow_commits_per_mille: random.pick(&[0, 2, 20]),
            datacenters: None,
            has_idle_ticks: !is_long && node_count <= IDLE_TICKS_NODES_MAX,
            // Drawn from a separate generator, so that it does not affect the seed's other parameters.
            sweep_interval: Random::new(mix(seed ^ 0x7377_6565)).pick(&[200 * MS, SECOND, 10 * SECOND]),
            repair_interval,
            tombstone_grace: None,
            flushdb_interval,
            outage_durations: Vec::new(),
            ends_with_repair,
            hint_bytes_max,
            fsync: random.pick(&[
                FsyncPolicy::EverySecond,
                FsyncPolicy::EverySecond,
                FsyncPolicy::Always,
                FsyncPolicy::No,
            ]),
            row_cache_bytes: random.pick(&[0, 600 << 10, 16 << 20, 16 << 20]),
            has_cold_disk: random.chance(300),
            clock_skew_max: random.pick(&[0, 5 * MS, 100 * MS, 240 * MS]),
            keys: (if is_sparse { sparse_keys() } else { keys(&mut random) })
                .into_iter()
                .map(assign_database)
                .collect(),
            client_count,
            think_time_max,
            client_timeout: random.within(SECOND..6 * SECOND),
            is_quorum_only: false,
            partition_in_half: None,
            sloppy_per_mille: if is_sparse { 1_000 } else { random.pick(&[0, 200, 500, 1_000]) },
            hot_per_mille: random.pick(&[0, 100, 600]),
            faults: match (is_fault_free, is_sparse) {
                _ if let Some(fault) = options.bug.and_then(PlantedBug::triggering_fault) => vec![fault],
                (true, _) => Vec::new(),
                (false, true) => faults(&mut random, &SPARSE_FAULTS),
                (false, false) if is_long || random.chance(100) => faults(&mut random, &FaultKind::GENERAL),
                // Most short runs omit clock storms, in which a majority of the clocks may jump. Nodes then
                // reject each other's messages for up to an hour, so a short run would test nothing else.
                (false, false) => {
                    let kinds = FaultKind::GENERAL.into_iter().filter(|kind| *kind != FaultKind::ClockStorms);
                    faults(&mut random, &kinds.collect::<Vec<FaultKind>>())
                }
            },
            fault_interval,
            fault_duration,
        }
    }

    /// The plan of a tombstone GC run: many rarely used keys, and node outages of 2 h, 4 h, 80 h and 200 h
    /// with a grace period of 72 h. In a run of less than 100 hours, these times are divided by 120.
    pub(crate) fn for_tombstone_gc(seed: u64, options: SimulationOptions) -> RunPlan {
        let mut random = Random::new(mix(seed ^ 0x7075_7267));
        let is_full_scale = options.hours.is_some_and(|hours| hours >= 100.0);
        let scale = if is_full_scale { 120 } else { 1 };
        let hours = options.hours.unwrap_or(4.0);
        let plan = RunPlan::new(seed, SimulationOptions { hours: Some(hours), ..options });
        let kinds =
            [KeyKind::Register, KeyKind::Register, KeyKind::Mixed, KeyKind::Expiring, KeyKind::Counter];
        let keys = (0..TOMBSTONE_GC_KEYS).map(|index| Key::new(index, kinds[index % kinds.len()]));
        let tombstone_grace = scale * 36 * MINUTE;
        let faults = FaultKind::GENERAL.into_iter().filter(|kind| *kind != FaultKind::ClockJumps);
        let node_count = options.nodes.unwrap_or_else(|| random.pick(&[3, 3, 4, 5, 6]));
        RunPlan {
            node_count,
            initial_owner_count: node_count,
            replication_factor: 3,
            keys: keys.collect(),
            think_time_max: scale * random.within(20 * SECOND..60 * SECOND),
            client_count: 6,
            repair_interval: Some(random.pick(&[MINUTE, 3 * MINUTE, 10 * MINUTE])),
            ends_with_repair: true,
            tombstone_grace: Some(tombstone_grace),
            flushdb_interval: None,
            outage_durations: [1, 2, 40, 100].map(|minutes| scale * minutes * MINUTE).to_vec(),
            faults: self::faults(&mut random, &faults.collect::<Vec<FaultKind>>()),
            fault_interval: scale * MINUTE..scale * 20 * MINUTE,
            fault_duration: SECOND..scale * 2 * MINUTE,
            ..plan
        }
    }

    /// The plan of a run with ring transitions. It omits the faults that destroy data, because the checks
    /// that account for lost data need a fixed ring.
    pub(crate) fn for_ring_changes(seed: u64, options: SimulationOptions) -> RunPlan {
        let mut random = Random::new(mix(seed ^ 0x7269_6e67));
        let node_count = options.nodes.unwrap_or_else(|| random.pick(&[4, 5, 5, 6, 8]));
        let plan = RunPlan::new(seed, SimulationOptions { nodes: Some(node_count), ..options });
        let faults: Vec<FaultKind> = RING_CHANGE_FAULTS.into_iter().filter(|_| random.chance(300)).collect();
        RunPlan {
            initial_owner_count: random.within(3..node_count.max(4) as u64) as usize,
            has_ring_changes: true,
            replication_factor: 3,
            duration: options.hours.map_or_else(|| random.within(MINUTE..4 * MINUTE), |_| plan.duration),
            flushdb_interval: None,
            ends_with_repair: true,
            repair_interval: Some(10 * SECOND),
            is_quorum_only: true,
            sloppy_per_mille: 0,
            fault_duration: 100 * MS..60 * SECOND,
            faults,
            ..plan
        }
    }

    /// The plan of a run with client-side caching. It has only a few keys.
    pub(crate) fn for_client_caching(seed: u64, options: SimulationOptions) -> RunPlan {
        let plan = RunPlan::new(seed, options);
        let kinds = [KeyKind::Register, KeyKind::String, KeyKind::Register, KeyKind::Counter];
        let keys =
            (0..CLIENT_CACHING_KEYS).map(|index| Key::new(index, kinds[index % kinds.len()])).collect();
        RunPlan {
            has_client_caching: true,
            keys,
            flushdb_interval: None,
            sloppy_per_mille: plan.sloppy_per_mille / 2,
            ..plan
        }
    }

    /// The plan of [`crate::split`]. It has many keys, and all operations are at SLOPPY QUORUM.
    pub(crate) fn for_split(seed: u64, node_count: usize) -> RunPlan {
        let kinds = [
            KeyKind::Register,
            KeyKind::Register,
            KeyKind::Set,
            KeyKind::Counter,
            KeyKind::Expiring,
            KeyKind::Log,
            KeyKind::Siblings,
        ];
        RunPlan {
            duration: PARTITION_START + PARTITION_DURATION + SECOND,
            client_count: 2 * node_count,
            think_time_max: SECOND,
            partition_in_half: Some((PARTITION_START, PARTITION_DURATION)),
            hot_per_mille: 50,
            ..RunPlan::fault_free(seed, node_count, &kinds, SPLIT_KEYS)
        }
    }

    /// The plan of [`crate::grow`], in which a sixth of the nodes are not ring owners at the start.
    pub(crate) fn for_grow(seed: u64, node_count: usize) -> RunPlan {
        RunPlan {
            initial_owner_count: node_count - node_count / 6,
            has_ring_changes: true,
            // `grow` itself keeps the clients running until the ring transition has completed.
            duration: 0,
            partition_in_half: None,
            sloppy_per_mille: 500,
            has_idle_ticks: false,
            repair_interval: Some(MINUTE),
            ends_with_repair: true,
            ..RunPlan::for_split(seed, node_count)
        }
    }

    /// The plan of [`crate::freeze`]. Most of its writes are increments or other read-modify-writes.
    pub(crate) fn for_freeze(seed: u64, node_count: usize) -> RunPlan {
        let kinds = [
            KeyKind::Register,
            KeyKind::Counter,
            KeyKind::Counter,
            KeyKind::Log,
            KeyKind::Lock,
            KeyKind::Siblings,
        ];
        RunPlan {
            duration: FREEZE_RUN_TIME,
            client_count: 4 * node_count,
            think_time_max: 100 * MS,
            hot_per_mille: 200,
            ..RunPlan::fault_free(seed, node_count, &kinds, FREEZE_KEYS)
        }
    }

    /// The plan of [`crate::crash`], with strings and counters. It has no packet loss and no slow commits, so
    /// a write nearly always reaches its third replica before the two nodes that acknowledged it are killed.
    pub(crate) fn for_crash(seed: u64, node_count: usize) -> RunPlan {
        let kinds = [KeyKind::Register, KeyKind::Register, KeyKind::Register, KeyKind::Counter, KeyKind::Log];
        let plan = RunPlan::fault_free(seed, node_count, &kinds, CRASH_KEYS);
        RunPlan {
            network_conditions: NetworkConditions { loss_per_mille: 0, ..plan.network_conditions },
            slow_commits_per_mille: 0,
            duration: CRASH_RUN_TIME,
            client_count: 8 * node_count,
            think_time_max: 100 * MS,
            hot_per_mille: 100,
            ..plan
        }
    }

    /// A fault-free plan: a good network, equally many keys of each of `kinds`, and only SLOPPY QUORUM.
    fn fault_free(seed: u64, node_count: usize, kinds: &[KeyKind], keys: usize) -> RunPlan {
        let plan =
            RunPlan::new(seed, SimulationOptions { nodes: Some(node_count), ..SimulationOptions::default() });
        let keys = (0..keys).map(|index| Key::new(index, kinds[index % kinds.len()]));
        RunPlan {
            replication_factor: 3,
            // The scenarios that use this plan test hinted handoff, which must work without anti-entropy.
            repair_interval: None,
            flushdb_interval: None,
            ends_with_repair: false,
            hint_bytes_max: None,
            has_idle_ticks: true,
            network_conditions: good_network(),
            slow_commits_per_mille: 2,
            keys: keys.collect(),
            is_quorum_only: true,
            sloppy_per_mille: 1_000,
            faults: Vec::new(),
            ..plan
        }
    }

    /// Whether the plan has no faults other than a slow and lossy network.
    pub(crate) fn is_fault_free(&self) -> bool {
        self.faults.is_empty() && self.partition_in_half.is_none()
    }

    /// Whether wall clocks stay within the allowed skew of each other.
    pub(crate) fn clocks_are_close(&self) -> bool {
        self.are_most_clocks_correct() && !self.faults.contains(&FaultKind::ClockJumps)
    }

    /// Whether most wall clocks stay within the allowed skew.
    pub(crate) fn are_most_clocks_correct(&self) -> bool {
        !self.faults.contains(&FaultKind::ClockStorms)
    }

    /// The options with which nodes open their stores.
    pub(crate) fn store_options(&self) -> StoreOptions {
        let defaults = StoreOptions::new("");
        StoreOptions {
            fsync: self.fsync,
            row_cache_bytes: self.row_cache_bytes,
            hint_bytes_max: self.hint_bytes_max.unwrap_or(defaults.hint_bytes_max),
            large_collection_threshold: LARGE_COLLECTION_THRESHOLD,
            page_cache_bytes: self.row_cache_bytes / 128,
            page_entries_max: 2,
            spill_buffer_bytes: if self.has_bulk_writes() { 400 } else { defaults.spill_buffer_bytes },
            ..defaults
        }
    }
}

/// Chooses the range of times between `FLUSHDB` commands, with a separate random generator. Runs with a
/// planted bug have no `FLUSHDB`, because it would alter the runs of the seeds known to catch each bug.
fn flushdb_interval(
    seed: u64,
    duration: Micros,
    options: SimulationOptions,
) -> Option<std::ops::Range<Micros>> {
    let mut random = Random::new(mix(seed ^ 0x666c_7573));
    let has_flushdb = options.bug.is_none() && random.chance(250);
    let gap_max = (duration / random.within(2..20)).max(2 * SECOND);
    has_flushdb.then_some(SECOND..gap_max)
}

fn good_network() -> NetworkConditions {
    NetworkConditions {
        latency: 100,
        jitter: 2 * MS,
        tail_per_mille: 5,
        tail_delay_max: 20 * MS,
        loss_per_mille: 1,
        duplicates_per_mille: 0,
        queue_full_per_10k: 0,
    }
}

/// Chooses the network conditions. If `has_unbounded_queues` is set, send queues are never full.
fn network_conditions(random: &mut Random, has_unbounded_queues: bool) -> NetworkConditions {
    let (latency, jitter) = random.pick(&[(50, 200), (100, 2 * MS), (5 * MS, 5 * MS), (20 * MS, 60 * MS)]);
    NetworkConditions {
        latency,
        jitter,
        tail_per_mille: random.pick(&[0, 5, 30]),
        tail_delay_max: random.pick(&[20 * MS, 200 * MS, 3 * SECOND]),
        loss_per_mille: random.pick(&[0, 0, 10, 50, 200]),
        duplicates_per_mille: random.pick(&[0, 0, 10, 100]),
        queue_full_per_10k: if has_unbounded_queues { 0 } else { random.pick(&[0, 0, 5, 50]) },
    }
}

/// Keys of every kind. There are only a few of each kind, so that operations contend for them.
fn keys(random: &mut Random) -> Vec<Key> {
    let kinds = KeyKind::ALL.into_iter().flat_map(|kind| {
        let count = random.within(1..5) as usize;
        std::iter::repeat_n(kind, count).collect::<Vec<KeyKind>>()
    });
    let kinds: Vec<KeyKind> = kinds.collect();
    kinds.into_iter().enumerate().map(|(index, kind)| Key::new(index, kind)).collect()
}

/// The keys of a sparse plan. There are so many that most are not written again after the faults end. Their
/// replicas then have to converge through hints, and not through a later write.
fn sparse_keys() -> Vec<Key> {
    (0..SPARSE_KEYS).map(|index| Key::new(index, KeyKind::Register)).collect()
}

/// A nonempty random subset of `kinds`.
fn faults(random: &mut Random, kinds: &[FaultKind]) -> Vec<FaultKind> {
    let per_mille = random.pick(&[150, 300, 600]);
    let mut faults = kinds.to_vec();
    faults.retain(|_| random.chance(per_mille));
    if faults.is_empty() {
        faults.push(random.pick(kinds));
    }
    faults
}
