//! `GYRE OVERVIEW` and `/overview`: aggregates the reports of all nodes, for the web page and `gyre top`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gyre_cluster::topology::{Member, MemberState};
use gyre_commands::{CommandResult, Flags, Traits, table};
use gyre_protocol::Reply;
use gyre_storage::SlotSet;
use serde::{Deserialize, Serialize};

use super::report::{HotKeyStats, NodeLoad, NodeReport, SlowCommand};
use super::{MONITORING_RPC, REPORT_REQUEST, query_all_nodes};
use crate::client::commands::gyre::{status, topology};
use crate::client::commands::info::KEY_COUNT_TIMEOUT;
use crate::client::health;
use crate::client::metrics::DurationHistogram;
use crate::client::metrics::rates::CommandTraffic;
use crate::client::state::CommandContext;
use crate::worker::node::Node;

/// The maximum length of the list of hot keys, and of the list of slow commands.
const ENTRIES_MAX: usize = 10;

/// A snapshot of the cluster.
#[derive(Default, Serialize, Deserialize)]
pub struct Overview {
    /// The name of the cluster.
    pub cluster: String,
    /// The health state of the node that has assembled this overview. `reason` explains that state.
    pub state: String,
    pub reason: String,
    pub warnings: Vec<String>,
    /// The number of replicas of each key.
    pub replicas: usize,
    /// The number of keys in all databases; `None` if they cannot be counted quickly.
    pub keys: Option<u64>,
    /// A description of the ring transition in progress, if any.
    pub transition: Option<String>,
    /// Slot ranges: the first slot, the last slot, and the index of their primary in `nodes`.
    pub ring: Vec<(u16, u16, usize)>,
    pub nodes: Vec<NodeOverview>,
    pub traffic: TrafficStats,
    /// Each command's name and traffic, starting with the most frequently called command.
    pub commands: Vec<(String, TrafficStats)>,
    pub hot_keys: Vec<HotKeyStats>,
    /// The entries of all nodes' slow logs, the newest first.
    pub slow_commands: Vec<SlowCommand>,
}

/// The overview's entry for one member of the cluster.
#[derive(Default, Serialize, Deserialize)]
pub struct NodeOverview {
    pub id: String,
    pub address: String,
    pub rack: Option<String>,
    pub datacenter: String,
    /// The version of Gyre that the node runs.
    pub version: String,
    /// If the node is unhealthy, a word that describes the problem, such as `down`. Otherwise the node's
    /// membership state, such as `active`.
    pub state: String,
    /// The percentage of slots for which the node is a replica.
    pub ownership_percent: f64,
    /// How much the node has received so far, as a percentage of all the data that the current ring
    /// transition moves to the node. `None` if the node has nothing left to receive.
    pub streamed_percent: Option<u64>,
    pub traffic: TrafficStats,
    /// The node's resource usage and replication backlog; `None` if the node has not responded.
    pub load: Option<NodeLoad>,
}

/// Call rates and latency percentiles.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficStats {
    /// The number of calls per second.
    pub per_second: f64,
    pub errors_per_second: f64,
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
}

/// `GYRE OVERVIEW`.
pub async fn overview(cx: &CommandContext) -> CommandResult {
    Ok(Reply::verbatim(json(cx).await))
}

/// Queries all nodes, and returns an [`Overview`] as JSON.
pub async fn json(cx: &CommandContext) -> Vec<u8> {
    let responses = query_all_nodes(cx, &[MONITORING_RPC, REPORT_REQUEST]).await;
    let (local_node, ring, health) = (cx.node(), cx.node().local_ring(), health::check(cx.node()));
    let ranges = ring.primary_ranges().into_iter().filter_map(|range| {
        let primary = responses.iter().position(|(member, _)| Some(member.id) == range.primary())?;
        Some((range.first, range.last, primary))
    });
    let (mut nodes, mut reports, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    for (member, response) in &responses {
        let report =
            response.as_ref().and_then(|response| serde_json::from_slice::<NodeReport>(response).ok());
        let node_warnings = report.iter().flat_map(|report| &report.warnings);
        warnings.extend(node_warnings.map(|warning| format!("{}: {warning}", member.client_addr)));
        nodes.push(NodeOverview::new(local_node, member, report.as_ref()));
        reports.extend(report);
    }
    let overview = Overview {
        cluster: local_node.config.load().cluster_name.clone(),
        state: health.state.name().into(),
        reason: health.reason,
        warnings,
        replicas: ring.replicas_per_slot(),
        keys: count_keys(cx).await,
        transition: topology::describe_transition(local_node),
        ring: ranges.collect(),
        nodes,
        traffic: TrafficStats::aggregate(reports.iter().flat_map(|report| &report.commands)),
        commands: commands(&reports),
        hot_keys: hot_keys(&reports),
        slow_commands: slow_commands(&reports),
    };
    serde_json::to_vec(&overview).unwrap_or_default()
}

async fn count_keys(cx: &CommandContext) -> Option<u64> {
    let counts = tokio::time::timeout(KEY_COUNT_TIMEOUT, cx.count_keys(&SlotSet::all())).await.ok()?.ok()?;
    Some(counts.iter().take(cx.node().config.load().databases).map(|count| count.keys).sum())
}

impl NodeOverview {
    fn new(local_node: &Node, member: &Member, report: Option<&NodeReport>) -> NodeOverview {
        let membership = local_node.topology.load();
        let membership = (**membership).as_ref();
        let state = match (report, status::health_of(local_node, member.id)) {
            (None, _) if local_node.peers.is_up(member.id) => "unresponsive",
            (None, _) => "down",
            (_, Some(health)) if health != "ok" => health,
            _ => membership
                .and_then(|membership| membership.member_state(member.id))
                .map_or("bootstrapping", MemberState::name),
        };
        let epoch = membership.map_or(0, |membership| membership.plan.epoch);
        let progress = topology::progress(local_node, &local_node.control_status.load(), epoch, member.id);
        NodeOverview {
            id: member.id.to_string(),
            address: member.client_addr.to_string(),
            rack: member.rack.clone(),
            datacenter: member.datacenter.clone(),
            version: member.build.clone(),
            state: state.into(),
            ownership_percent: local_node.ring().ownership(member.id).replica_share() * 100.0,
            streamed_percent: (!progress.is_complete()).then(|| progress.percent().into()),
            traffic: TrafficStats::aggregate(report.iter().flat_map(|report| &report.commands)),
            load: report.map(|report| report.load.clone()),
        }
    }
}

impl TrafficStats {
    /// Sums the rates, and computes the percentiles from the merged histograms, because percentiles cannot be
    /// added. Commands that wait on purpose, such as `BLPOP` and `WAIT`, are excluded from the percentiles.
    fn aggregate<'a>(command_traffic: impl IntoIterator<Item = &'a CommandTraffic>) -> TrafficStats {
        let (mut sum, mut durations) = (TrafficStats::default(), DurationHistogram::default());
        for traffic in command_traffic {
            sum.per_second += traffic.per_second;
            sum.errors_per_second += traffic.errors_per_second;
            if table::by_full_name(traffic.name.as_bytes()).is_none_or(|command| {
                !command.has(Traits::LATENCY_EXEMPT) && !command.flags.contains(Flags::BLOCKING)
            }) {
                durations = durations.merged(&traffic.durations);
            }
        }
        let quantile = |fraction| (durations.count() > 0).then(|| durations.quantile(fraction));
        TrafficStats { p50_us: quantile(0.5), p99_us: quantile(0.99), ..sum }
    }
}

fn commands(reports: &[NodeReport]) -> Vec<(String, TrafficStats)> {
    let mut by_name = BTreeMap::<&str, Vec<&CommandTraffic>>::new();
    for traffic in reports.iter().flat_map(|report| &report.commands) {
        by_name.entry(&traffic.name).or_default().push(traffic);
    }
    let mut stats: Vec<_> =
        by_name.into_iter().map(|(name, traffic)| (name.into(), TrafficStats::aggregate(traffic))).collect();
    stats.sort_by(|(_, left), (_, right)| right.per_second.total_cmp(&left.per_second));
    stats
}

fn hot_keys(reports: &[NodeReport]) -> Vec<HotKeyStats> {
    let mut by_key = BTreeMap::new();
    for (hash, hot_key) in reports.iter().flat_map(|report| &report.hot_keys) {
        let add = |sum: &mut HotKeyStats| {
            sum.reads_per_second = sum.reads_per_second.saturating_add(hot_key.reads_per_second);
            sum.writes_per_second = sum.writes_per_second.saturating_add(hot_key.writes_per_second);
        };
        by_key.entry((hot_key.db, hash)).and_modify(add).or_insert_with(|| hot_key.clone());
    }
    let mut summed_hot_keys: Vec<HotKeyStats> = by_key.into_values().collect();
    summed_hot_keys
        .sort_by_key(|hot_key| Reverse(hot_key.reads_per_second.saturating_add(hot_key.writes_per_second)));
    summed_hot_keys.truncate(ENTRIES_MAX);
    summed_hot_keys
}

fn slow_commands(reports: &[NodeReport]) -> Vec<SlowCommand> {
    let mut entries: Vec<&SlowCommand> = reports.iter().flat_map(|report| &report.slow_commands).collect();
    entries.sort_by_key(|entry| (entry.age_seconds, Reverse(entry.duration_us)));
    entries.into_iter().take(ENTRIES_MAX).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::metrics::Metrics;

    fn command_traffic(name: &str, count: u32, micros: u64) -> CommandTraffic {
        let metrics = Metrics::new(1);
        let worker = metrics.worker(0);
        (0..count).for_each(|_| worker.record(table::lookup(name.as_bytes()).unwrap(), micros));
        let durations = metrics.commands().remove(0).latency;
        CommandTraffic { name: name.into(), per_second: count.into(), errors_per_second: 1.0, durations }
    }

    #[test]
    fn percentiles_cover_all_nodes_and_exclude_blocking_commands() {
        let sum = TrafficStats::aggregate(&[
            command_traffic("get", 90, 8),
            command_traffic("get", 10, 1024),
            command_traffic("blpop", 50, 9_000_000),
        ]);
        assert_eq!(
            sum,
            TrafficStats { per_second: 150.0, errors_per_second: 3.0, p50_us: Some(8), p99_us: Some(1024) }
        );
    }

    #[test]
    fn hot_key_rates_are_summed_over_all_nodes() {
        let hot_key = |reads_per_second| HotKeyStats {
            key: "truncated name".into(),
            db: 0,
            reads_per_second,
            writes_per_second: 0,
        };
        let reports = [vec![(1, hot_key(5)), (2, hot_key(4))], vec![(2, hot_key(3))]];
        let sums = hot_keys(&reports.map(|hot_keys| NodeReport { hot_keys, ..NodeReport::default() }));
        assert_eq!(sums.iter().map(|hot_key| hot_key.reads_per_second).collect::<Vec<_>>(), [7, 5]);
    }
}
