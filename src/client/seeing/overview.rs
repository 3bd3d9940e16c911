//! `GYRE OVERVIEW` and `/overview`: the reports of all nodes, added up. The page and `gyre top` show it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gyre_cluster::topology::{Member, MemberState};
use gyre_protocol::Reply;
use serde::{Deserialize, Serialize};

use super::report::{Calls, Hot, Load, Report, Slow};
use super::{REPORT, SEE, ask_all};
use crate::client::commands::gyre::{status, topology};
use crate::client::commands::{Answer, Context};
use crate::client::metrics::Durations;
use crate::client::{health, table};
use crate::worker::node::Node;

/// How many hot keys and slow commands are shown.
const ENTRIES_MAX: usize = 10;

/// The cluster at one moment.
#[derive(Default, Serialize, Deserialize)]
pub struct Overview {
    pub cluster: String,
    /// The health of the node that was asked, and why.
    pub state: String,
    pub reason: String,
    pub warnings: Vec<String>,
    pub replicas: usize,
    /// How the ring changes, if it does.
    pub change: Option<String>,
    /// Runs of slots: the first, the last, and which of `nodes` is their primary.
    pub ring: Vec<(u16, u16, usize)>,
    pub nodes: Vec<NodeView>,
    pub traffic: Traffic,
    /// By name, the most frequent first.
    pub commands: Vec<(String, Traffic)>,
    pub hot_keys: Vec<Hot>,
    /// The newest first.
    pub slow: Vec<Slow>,
}

/// One member.
#[derive(Default, Serialize, Deserialize)]
pub struct NodeView {
    pub id: String,
    pub address: String,
    pub rack: Option<String>,
    pub version: String,
    /// What is wrong with it, such as `down`; else what it is to the ring, such as `active`.
    pub state: String,
    /// Of how many slots it is a replica.
    pub owns_percent: f64,
    /// How much it has of what a change of the ring gives it, until that is all.
    pub filled_percent: Option<u64>,
    pub traffic: Traffic,
    /// `None`: it has not answered.
    pub load: Option<Load>,
}

/// How many calls there are, and how long they take.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    pub per_second: f64,
    pub errors_per_second: f64,
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
}

/// `GYRE OVERVIEW`.
pub async fn overview(cx: &Context) -> Answer {
    Ok(Reply::verbatim(json(cx).await))
}

/// Asks all nodes. Answers an [`Overview`].
pub async fn json(cx: &Context) -> Vec<u8> {
    let answers = ask_all(cx, &[SEE, REPORT]).await;
    let (here, ring, health) = (cx.node(), cx.node().ring(), health::of(cx.node()));
    let runs = ring.primary_ranges().into_iter().filter_map(|range| {
        let primary = answers.iter().position(|(member, _)| Some(member.id) == range.primary())?;
        Some((range.first, range.last, primary))
    });
    let (mut nodes, mut reports, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    for (member, answer) in &answers {
        let report = answer.as_ref().and_then(|answer| serde_json::from_slice::<Report>(answer).ok());
        let said = report.iter().flat_map(|report| &report.warnings);
        warnings.extend(said.map(|warning| format!("{}: {warning}", member.client_addr)));
        nodes.push(NodeView::of(here, member, report.as_ref()));
        reports.extend(report);
    }
    let overview = Overview {
        cluster: here.config.load().cluster_name.clone(),
        state: health.word.name().into(),
        reason: health.reason,
        warnings,
        replicas: ring.replicas_per_slot(),
        change: topology::change(here),
        ring: runs.collect(),
        nodes,
        traffic: Traffic::of(reports.iter().flat_map(|report| &report.commands)),
        commands: commands(&reports),
        hot_keys: hot_keys(&reports),
        slow: slow(&reports),
    };
    serde_json::to_vec(&overview).unwrap_or_default()
}

impl NodeView {
    fn of(here: &Node, member: &Member, report: Option<&Report>) -> NodeView {
        let known = here.topology.load();
        let known = (**known).as_ref();
        let state = match (report, status::health_of(here, member.id)) {
            (None, _) if here.peers.is_up(member.id) => "unresponsive",
            (None, _) => "down",
            (_, Some(health)) if health != "ok" => health,
            _ => known.and_then(|known| known.state(member.id)).map_or("bootstrapping", MemberState::name),
        };
        let epoch = known.map_or(0, |known| known.plan.epoch);
        let progress = topology::progress(here, &here.control.load(), epoch, member.id);
        NodeView {
            id: member.id.to_string(),
            address: member.client_addr.to_string(),
            rack: member.rack.clone(),
            version: member.build.clone(),
            state: state.into(),
            owns_percent: here.ring().ownership(member.id).replica_share() * 100.0,
            filled_percent: (!progress.is_filled()).then(|| progress.percent().into()),
            traffic: Traffic::of(report.iter().flat_map(|report| &report.commands)),
            load: report.map(|report| report.load.clone()),
        }
    }
}

impl Traffic {
    /// Quantiles cannot be added, so histograms are. Commands that are asked to wait have no part in them.
    fn of<'a>(all: impl IntoIterator<Item = &'a Calls>) -> Traffic {
        let (mut sum, mut durations) = (Traffic::default(), Durations::default());
        for calls in all {
            sum.per_second += calls.per_second;
            sum.errors_per_second += calls.errors_per_second;
            if table::by_full_name(calls.name.as_bytes())
                .is_none_or(|command| !command.waits && !command.flags.has("blocking"))
            {
                durations = durations.with(&calls.durations);
            }
        }
        let quantile = |share| (durations.count() > 0).then(|| durations.quantile(share));
        Traffic { p50_us: quantile(0.5), p99_us: quantile(0.99), ..sum }
    }
}

fn commands(reports: &[Report]) -> Vec<(String, Traffic)> {
    let mut by_name = BTreeMap::<&str, Vec<&Calls>>::new();
    for calls in reports.iter().flat_map(|report| &report.commands) {
        by_name.entry(&calls.name).or_default().push(calls);
    }
    let mut all: Vec<_> =
        by_name.into_iter().map(|(name, calls)| (name.into(), Traffic::of(calls))).collect();
    all.sort_by(|(_, one), (_, other)| other.per_second.total_cmp(&one.per_second));
    all
}

fn hot_keys(reports: &[Report]) -> Vec<Hot> {
    let mut by_key = BTreeMap::new();
    for (hash, hot) in reports.iter().flat_map(|report| &report.hot_keys) {
        let add = |sum: &mut Hot| {
            sum.reads_per_second = sum.reads_per_second.saturating_add(hot.reads_per_second);
            sum.writes_per_second = sum.writes_per_second.saturating_add(hot.writes_per_second);
        };
        by_key.entry((hot.db, hash)).and_modify(add).or_insert_with(|| hot.clone());
    }
    let mut all: Vec<Hot> = by_key.into_values().collect();
    all.sort_by_key(|hot| Reverse(hot.reads_per_second.saturating_add(hot.writes_per_second)));
    all.truncate(ENTRIES_MAX);
    all
}

fn slow(reports: &[Report]) -> Vec<Slow> {
    let mut all: Vec<&Slow> = reports.iter().flat_map(|report| &report.slow).collect();
    all.sort_by_key(|slow| (slow.age_seconds, Reverse(slow.duration_us)));
    all.into_iter().take(ENTRIES_MAX).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::metrics::Metrics;

    fn calls(name: &str, count: u32, micros: u64) -> Calls {
        let metrics = Metrics::new(1);
        let worker = metrics.worker(0);
        (0..count).for_each(|_| worker.record(table::lookup(name.as_bytes()).unwrap(), micros));
        let durations = metrics.commands().remove(0).latency;
        Calls { name: name.into(), per_second: count.into(), errors_per_second: 1.0, durations }
    }

    #[test]
    fn quantiles_are_of_the_calls_of_all_nodes_but_for_those_that_wait() {
        let sum = Traffic::of(&[calls("get", 90, 8), calls("get", 10, 1024), calls("blpop", 50, 9_000_000)]);
        assert_eq!(
            sum,
            Traffic { per_second: 150.0, errors_per_second: 3.0, p50_us: Some(8), p99_us: Some(1024) }
        );
    }

    #[test]
    fn a_key_is_as_hot_as_at_all_nodes_together() {
        let hot = |reads_per_second| Hot { key: "cut".into(), db: 0, reads_per_second, writes_per_second: 0 };
        let reports = [vec![(1, hot(5)), (2, hot(4))], vec![(2, hot(3))]];
        let sums = hot_keys(&reports.map(|hot_keys| Report { hot_keys, ..Report::default() }));
        assert_eq!(sums.iter().map(|hot| hot.reads_per_second).collect::<Vec<_>>(), [7, 5]);
    }
}
