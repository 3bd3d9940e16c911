//! The plan of a run with two or three datacenters.

use gyre_cluster::level::QuorumMode;
use gyre_storage::FsyncPolicy;

use super::{RING_CHANGE_FAULTS, RunPlan, SimulationOptions, faults, good_network};
use crate::fault::FaultKind;
use crate::network::NetworkConditions;
use crate::queue::{MS, Micros, SECOND};
use crate::random::{Random, mix};
use crate::transactions::TransactionSettings;

/// What the clients do, and what goes wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatacenterWorkload {
    /// Local levels. The only fault is an outage of the link between two datacenters.
    LinkOutage,
    /// Local levels, under all faults.
    Local,
    /// The transaction workload at QUORUM STRICT, under all faults.
    Global,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct DatacenterPlan {
    pub(crate) workload: DatacenterWorkload,
    pub(crate) nodes_per_datacenter: usize,
    pub(crate) one_way_delay: Micros,
    /// Whether some reads of single keys use the level ALL, until the link fails.
    pub(crate) has_global_reads: bool,
    /// If set, the shipping queues are so small that they overflow.
    pub(crate) queue_bytes: Option<usize>,
}

impl RunPlan {
    pub(crate) fn for_datacenters(seed: u64, options: SimulationOptions) -> RunPlan {
        use DatacenterWorkload::{Global, LinkOutage, Local};
        let (mut random, workload) =
            (Random::new(mix(seed ^ 0x6463)), [LinkOutage, Local, Local, Global][seed as usize % 4]);
        let (count, nodes_per_datacenter) = if workload == LinkOutage {
            (2, 3 + random.index(2))
        } else {
            random.pick(&[(2, 3), (2, 3), (2, 4), (3, 1), (3, 3)])
        };
        let plan =
            RunPlan::new(seed, SimulationOptions { nodes: Some(count * nodes_per_datacenter), ..options });
        let duration = options
            .hours
            .map_or_else(|| random.within(15 * SECOND..30 * SECOND), |_| plan.duration + 12 * SECOND);
        let one_way_delay = random.within(2 * MS..if workload == Global { 20 * MS } else { 100 * MS });
        // Strict serializability is not promised if most clocks are wrong, or if a replica forgets its votes.
        let is_allowed = |kind: &FaultKind| match kind {
            FaultKind::ClockStorms => workload == Local,
            FaultKind::DiskLosses => workload == Local && nodes_per_datacenter >= 3,
            _ => true,
        };
        let kinds = FaultKind::GENERAL.into_iter().filter(is_allowed).chain([FaultKind::CommitCrashes]);
        let plan = RunPlan {
            datacenters: Some(DatacenterPlan {
                workload,
                nodes_per_datacenter,
                one_way_delay,
                has_global_reads: seed % 16 == 8,
                queue_bytes: (seed % 8 >= 4).then_some(4_000),
            }),
            transactions: Some(TransactionSettings {
                quorum_mode: QuorumMode::Strict,
                is_serializable: workload == Global,
                has_latency_bound: false,
            }),
            initial_owner_count: plan.node_count,
            replication_factor: 3,
            fsync: FsyncPolicy::Always,
            keys: Vec::new(),
            client_count: 6,
            think_time_max: duration / if workload == Global { 15 } else { random.within(50..300) },
            duration,
            flushdb_interval: None,
            faults: faults(&mut random, &Vec::from_iter(kinds)),
            fault_interval: 200 * MS..4 * SECOND,
            fault_duration: 100 * MS..10 * SECOND,
            network_conditions: good_network(),
            ..plan
        };
        if workload != LinkOutage && nodes_per_datacenter > 3 {
            return RunPlan {
                initial_owner_count: plan.node_count - 1,
                has_ring_changes: true,
                repair_interval: Some(10 * SECOND),
                duration: 3 * plan.duration,
                think_time_max: 3 * plan.think_time_max,
                faults: faults(&mut random, &RING_CHANGE_FAULTS),
                ..plan
            };
        }
        if workload != LinkOutage {
            return plan;
        }
        RunPlan {
            faults: Vec::new(),
            partition_in_half: Some((8 * SECOND, duration - 12 * SECOND)),
            network_conditions: NetworkConditions { loss_per_mille: 0, ..good_network() },
            slow_commits_per_mille: 0,
            repair_interval: None,
            ..plan
        }
    }

    /// Whether the clients use local levels in several datacenters.
    pub(crate) fn is_active_active(&self) -> bool {
        self.datacenters.is_some_and(|plan| plan.workload != DatacenterWorkload::Global)
    }
}

impl DatacenterPlan {
    pub(crate) fn datacenter_of(self, node: usize) -> usize {
        node / self.nodes_per_datacenter
    }
}
