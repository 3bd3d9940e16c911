//! `gyre compact`: compacts a node's store, and shows the progress.

use std::thread;
use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::Value as Json;

use super::{CliError, NodeClient, field, print, progress_bar};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Compacts the store of `target`, or with `is_cluster_wide` those of all live nodes, one after the other. Prints
/// the result for each node.
pub fn run(target: &NodeClient, is_cluster_wide: bool, as_json: bool) -> Result<(), CliError> {
    let targets = if is_cluster_wide { target.live_nodes()? } else { vec![target.clone()] };
    let statuses = targets.iter().map(compact).collect::<Result<Json, _>>()?;
    print(&statuses, as_json, |statuses| statuses.as_array().into_iter().flatten().map(result_line).collect())
}

/// Starts a compaction on `target`, waits for it to finish, and returns its final status.
fn compact(target: &NodeClient) -> Result<Json, CliError> {
    target.query(&["GYRE", "COMPACT"])?;
    let bar = progress_bar(0, "{bar:30} {bytes}/{total_bytes}  {elapsed}  {msg}");
    bar.set_message(format!("{}:{}", target.host, target.port));
    let status = loop {
        let status = target.query_json(&["GYRE", "COMPACT", "STATUS"])?;
        if field(&status, "state") != "running" {
            break status;
        }
        bar.set_length(bytes(&status, "total-bytes"));
        bar.set_position(bytes(&status, "done-bytes"));
        thread::sleep(POLL_INTERVAL);
    };
    bar.finish_and_clear();
    let reason = match field(&status, "state").as_str() {
        "done" => return Ok(status),
        "failed" => field(&status, "error"),
        _ => "the node has restarted".into(),
    };
    Err(CliError::CompactionFailed { host: target.host.clone(), port: target.port, reason })
}

fn result_line(status: &Json) -> String {
    let [before, after] = ["total-bytes", "disk-bytes"].map(|name| HumanBytes(bytes(status, name)));
    format!("Node {} compacted from {before} to {after}.\n", field(status, "node"))
}

fn bytes(status: &Json, name: &str) -> u64 {
    status.get(name).and_then(Json::as_u64).unwrap_or(0)
}
