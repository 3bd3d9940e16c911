//! The text output of `gyre status`.

use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::Value as Json;

use super::{field, list_field, plain_text, table_within, topology};

const COLUMNS_MAX: usize = 120;
/// The table shows this many digits of a node's ID, which `--node-id` accepts.
const ID_DIGITS: usize = 16;

/// Formats the reply to `GYRE STATUS`.
pub(super) fn status_text(status: &Json) -> String {
    let mut text = format!("Cluster  {} ({})\n", field(status, "cluster-name"), field(status, "cluster-id"));
    let (state, epoch, factor) =
        (field(status, "state"), field(status, "epoch"), topology::replication_factor_text(status));
    text += &format!("State    {state}: {}\n", field(status, "reason"));
    text += &format!("Ring     epoch {epoch}, replication factor {factor}\n");
    text += &match field(status, "transition").as_str() {
        "-" => String::new(),
        transition => format!("Ring transition: {transition}\n"),
    };
    text +=
        &format!("Queried  node {}, uptime {} s\n", field(status, "node"), field(status, "uptime-seconds"));
    text += &match field(status, "oldest-unrepaired-seconds").as_str() {
        "-" => "Anti-entropy: idle, because this node shares no slots with another node\n".to_string(),
        oldest => format!("Oldest unrepaired range: {oldest} s\n"),
    };
    text += &tombstone_gc_text(status);
    let has_datacenters =
        list_field(status, "nodes").chunk_by(|one, next| one["datacenter"] == next["datacenter"]).count() > 1;
    text.extend(list_field(status, "datacenters").iter().filter(|_| has_datacenters).map(datacenter_text));
    let warnings = list_field(status, "warnings");
    text += &warnings.iter().map(|warning| format!("WARNING  {}\n", plain_text(warning))).collect::<String>();
    let mut text = String::from_iter(text.lines().map(wrap)) + "\n";
    let header = [
        "",
        "ADDRESS",
        if has_datacenters { "DATACENTER/RACK" } else { "RACK" },
        "DATA",
        "OWNS",
        "PHI",
        "SKEW ms",
        "VERSION",
        "NODE",
    ];
    let nodes = list_field(status, "nodes");
    let rows = nodes.iter().map(|node| {
        [
            state_code(node),
            field(node, "address"),
            if has_datacenters { field(node, "datacenter") + "/" } else { String::new() }
                + &field(node, "rack"),
            node["data-bytes"].as_u64().map_or_else(|| "-".into(), |bytes| HumanBytes(bytes).to_string()),
            percent(node, "replica-share"),
            one_decimal(node, "phi"),
            one_decimal(node, "clock-skew-ms"),
            field(node, "version"),
            field(node, "id").chars().take(ID_DIGITS).collect(),
        ]
    });
    text += &table_within(&header, rows, COLUMNS_MAX);
    text + STATUS_LEGEND
}

/// Explains the table of nodes in the output of `gyre status`.
const STATUS_LEGEND: &str = "
First letter: U = up, D = down.
Second letter: N = normal (active), J = joining, L = leaving or left, F = store failed, R = read-only (disk full).
DATA: the size of the node's store.
OWNS: the share of all slots for which the node is a replica.
PHI: the failure detector's suspicion level. A node is shown as down above phi-threshold, or if it is disconnected.
SKEW: how far the node's clock is ahead of the queried node's clock.
Use --json for peer addresses, virtual nodes and send queues.
";

/// The line about tombstone GC in the output of `gyre status`.
fn tombstone_gc_text(status: &Json) -> String {
    let duration = |seconds| indicatif::HumanDuration(Duration::from_secs(seconds));
    let grace = duration(status["tombstone-grace-seconds"].as_u64().unwrap_or_default());
    let progress = match status.get("gc-watermark-age-seconds").and_then(Json::as_u64) {
        Some(seconds) => format!("currently purges tombstones older than about {}", duration(seconds)),
        None => "nothing purged yet".into(),
    };
    let blocked_by = match field(status, "gc-blocked-by").as_str() {
        "-" => String::new(),
        nodes => format!("; blocked by {nodes}"),
    };
    format!("Tombstone GC: {progress} (tombstones are kept for at least {grace}){blocked_by}\n")
}

/// A two-letter code in the style of Cassandra's `nodetool status`: up or down, then the node's state.
fn state_code(node: &Json) -> String {
    let liveness_letter = if node["up"] == true { 'U' } else { 'D' };
    match field(node, "health").as_str() {
        "failed" => return format!("{liveness_letter}F"),
        "full" => return format!("{liveness_letter}R"),
        _ => {}
    }
    let state = match field(node, "state").as_str() {
        "active" => 'N',
        "joining" => 'J',
        _ => 'L',
    };
    format!("{liveness_letter}{state}")
}

fn one_decimal(node: &Json, name: &str) -> String {
    // Adding zero turns a negative zero into a positive one.
    let rounded = node.get(name).and_then(Json::as_f64).map(|number| (number * 10.0).round() / 10.0 + 0.0);
    rounded.map_or_else(|| "-".into(), |number| format!("{number:.1}"))
}

fn percent(node: &Json, name: &str) -> String {
    let share = node.get(name).and_then(Json::as_f64);
    share.map_or_else(|| "-".into(), |share| format!("{:.1}%", share * 100.0))
}

/// Breaks `line` at spaces, and indents the continuation lines.
fn wrap(line: &str) -> String {
    const INDENT: &str = "         ";
    let (mut text, mut column) = (String::new(), 0);
    for word in line.split_inclusive(' ') {
        if column + word.len() > COLUMNS_MAX {
            text = format!("{}\n{INDENT}", text.trim_end());
            column = INDENT.len();
        }
        text += word;
        column += word.len();
    }
    text + "\n"
}

fn datacenter_text(datacenter: &Json) -> String {
    let [name, nodes, factor] = ["name", "nodes", "replication-factor"].map(|name| field(datacenter, name));
    let queued = HumanBytes(datacenter["queued-bytes"].as_u64().unwrap_or_default());
    let lag = datacenter["lag-seconds"]
        .as_f64()
        .map(|lag| format!(", replication lag {lag:.2} s, {queued} queued"));
    format!("Datacenter {name}: {nodes} nodes, replication factor {factor}{}\n", lag.unwrap_or_default())
}
