//! Chooses the cluster, the quorum mode and the faults of a run with transactions.

use gyre_cluster::level::QuorumMode;
use gyre_storage::FsyncPolicy;

use super::{RING_CHANGE_FAULTS, RunPlan, SimulationOptions, faults, good_network};
use crate::fault::FaultKind;
use crate::network::NetworkConditions;
use crate::planted_bug::PlantedBug;
use crate::queue::{MS, SECOND};
use crate::random::{Random, mix};
use crate::transactions::TransactionSettings;

impl RunPlan {
    /// Whether transfers also write a JSON document and a Bloom filter.
    pub(crate) fn has_documents(&self) -> bool {
        self.seed % 5 == 2
    }

    /// Whether some transactions rewrite whole collections, in small chunks. In a sloppy quorum, that would discard
    /// concurrent additions. Its duration follows the size of the collection, so it has no latency bound.
    pub(crate) fn has_bulk_writes(&self) -> bool {
        let allows = |settings: TransactionSettings| {
            settings.quorum_mode == QuorumMode::Strict && !settings.has_latency_bound
        };
        (if self.is_active_active() { self.seed % 3 == 1 } else { self.seed % 2 == 1 })
            && self.transactions.is_some_and(allows)
    }

    /// Whether at most one node is faulty at a time, and each ring transition concerns a single node.
    pub(crate) fn has_one_fault_at_a_time(&self) -> bool {
        self.transactions.is_some_and(|settings| settings.has_latency_bound)
    }

    /// The plan of a run with transactions. Half of these runs combine many faults with STRICT quorums.
    pub(crate) fn for_transactions(seed: u64, options: SimulationOptions) -> RunPlan {
        let mut random = Random::new(mix(seed ^ 0x7472_616e));
        let node_count = options.nodes.unwrap_or_else(|| random.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6]));
        let plan = RunPlan::new(seed, SimulationOptions { nodes: Some(node_count), ..options });
        let replication_factor = random.pick(&[3, 3, 3, 5]);
        let settings = |quorum_mode, has_latency_bound| {
            let is_serializable =
                has_latency_bound || quorum_mode == QuorumMode::Strict || node_count <= replication_factor;
            // A cluster of two nodes has no latency bound: if one node is down, there is no majority, so a
            // transaction in flight waits until it times out.
            let has_latency_bound = has_latency_bound && node_count != 2;
            Some(TransactionSettings { quorum_mode, is_serializable, has_latency_bound })
        };
        let plan = RunPlan {
            initial_owner_count: node_count,
            replication_factor,
            keys: Vec::new(),
            client_count: random.within(3..9) as usize,
            think_time_max: random.log_uniform(20 * MS..400 * MS),
            duration: options.hours.map_or_else(|| random.within(8 * SECOND..24 * SECOND), |_| plan.duration),
            flushdb_interval: None,
            ends_with_repair: true,
            fault_interval: 200 * MS..4 * SECOND,
            fault_duration: 100 * MS..10 * SECOND,
            ..plan
        };
        match random.below(100) {
            _ if let Some(fault) = options.bug.and_then(PlantedBug::triggering_fault) => {
                RunPlan { transactions: settings(QuorumMode::Sloppy, false), faults: vec![fault], ..plan }
            }
            0..30 => RunPlan {
                transactions: settings(random.pick(&[QuorumMode::Strict, QuorumMode::Sloppy]), true),
                ..plan.with_one_fault_at_a_time(&mut random)
            },
            30..34 if node_count > 3 => RunPlan {
                transactions: settings(QuorumMode::Strict, true),
                initial_owner_count: node_count,
                fault_interval: 5 * SECOND..6 * SECOND,
                ..plan.with_ring_changes(&mut random).with_one_fault_at_a_time(&mut random)
            },
            34..40 if node_count > 3 => {
                let plan = plan.with_ring_changes(&mut random);
                let faults = faults(&mut random, &RING_CHANGE_FAULTS);
                RunPlan { transactions: settings(QuorumMode::Strict, false), faults, ..plan }
            }
            40..55 if node_count > 3 => RunPlan {
                transactions: settings(QuorumMode::Strict, false),
                replication_factor: 3,
                faults: vec![FaultKind::CommitCrashes],
                fault_interval: 100 * MS..SECOND,
                duration: 2 * plan.duration,
                ..plan
            },
            random_percent => {
                // Power and sync failures would lose acknowledged writes unless every write is synced.
                let is_allowed = |kind: &FaultKind| match kind {
                    FaultKind::PowerLosses | FaultKind::SyncFailures => plan.fsync == FsyncPolicy::Always,
                    FaultKind::ClockStorms | FaultKind::DiskLosses => false,
                    _ => true,
                };
                let kinds: Vec<FaultKind> = FaultKind::GENERAL
                    .into_iter()
                    .filter(is_allowed)
                    .chain([FaultKind::CommitCrashes])
                    .collect();
                RunPlan {
                    transactions: settings(
                        if random_percent < 80 { QuorumMode::Strict } else { QuorumMode::Sloppy },
                        false,
                    ),
                    faults: faults(&mut random, &kinds),
                    network_conditions: if random.chance(500) {
                        good_network()
                    } else {
                        plan.network_conditions
                    },
                    ..plan
                }
            }
        }
    }

    /// The network is good. Nodes are killed or paused, but each recovers before the next one fails.
    fn with_one_fault_at_a_time(self, random: &mut Random) -> RunPlan {
        RunPlan {
            faults: faults(random, &[FaultKind::Kills, FaultKind::Pauses]),
            fault_interval: 7 * SECOND..8 * SECOND,
            fault_duration: 50 * MS..3 * SECOND,
            network_conditions: NetworkConditions { loss_per_mille: 0, ..good_network() },
            slow_commits_per_mille: 0,
            ..self
        }
    }

    /// Nodes join and leave. The run is longer, so that it spans several ring transitions.
    fn with_ring_changes(self, random: &mut Random) -> RunPlan {
        RunPlan {
            initial_owner_count: random.within(3..self.node_count as u64 + 1) as usize,
            has_ring_changes: true,
            replication_factor: 3,
            repair_interval: Some(10 * SECOND),
            duration: 3 * self.duration,
            think_time_max: 3 * self.think_time_max,
            ..self
        }
    }
}
