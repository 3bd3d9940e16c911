//! `gyre topology`, `gyre decommission` and `gyre remove`: request ring transitions and show their progress.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::thread;
use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::Value as Json;

use super::{CliError, NodeClient, field, list_field, print, progress_bar, table};

/// Interval at which the node is polled for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// [`wait_for_transition`] returns once this many consecutive polls have found no ring transition in
/// progress, and the same reason for waiting, if any. Together, these polls take five seconds. One poll is
/// not enough, because the queried node may not yet know of a new node that is about to join.
const IDLE_POLLS_UNTIL_DONE: u32 = 10;

/// Output options.
#[derive(Clone, Copy, Debug)]
pub struct OutputOptions {
    pub as_json: bool,
    /// Whether to wait until the ring transition has completed.
    pub should_wait: bool,
}

/// Prints the state of the ring transition.
pub fn show(
    target: &NodeClient,
    OutputOptions { as_json, should_wait }: OutputOptions,
) -> Result<(), CliError> {
    if should_wait {
        wait_for_transition(target)?;
    }
    print(&target.query_json(&["GYRE", "TOPOLOGY"])?, as_json, render_text)
}

/// Requests a ring transition by sending `GYRE TOPOLOGY` with the arguments `args`. On a terminal, shows
/// progress until the transition completes. Interrupting the CLI command does not cancel the transition.
pub fn request_change(target: &NodeClient, args: &[&str], output: OutputOptions) -> Result<(), CliError> {
    let command: Vec<&str> = ["GYRE", "TOPOLOGY"].iter().chain(args).copied().collect();
    target.query(&command)?;
    let should_wait = output.should_wait || !output.as_json && io::stderr().is_terminal();
    show(target, OutputOptions { should_wait, ..output })
}

/// Cancels the pending ring transitions, and reports whether there were any.
pub fn cancel(target: &NodeClient, output: OutputOptions) -> Result<(), CliError> {
    let was_pending = has_pending_change(&target.query_json(&["GYRE", "TOPOLOGY"])?);
    match request_change(target, &["CANCEL"], output) {
        Err(CliError::TransitionCanceled { .. }) => {}
        result => result?,
    }
    if was_pending {
        eprintln!("The pending changes were canceled.");
    } else {
        eprintln!("Nothing to cancel.");
    }
    Ok(())
}

/// Waits until no ring transition is in progress. Fails if a requested transition cannot start, or if the join or the
/// departure of a node is canceled.
fn wait_for_transition(target: &NodeClient) -> Result<(), CliError> {
    let bar = progress_bar(100, "{bar:30} {percent:>3} %  {elapsed}, {eta} left  {msg}");
    let (mut idle_polls, mut last_reason) = (0, None);
    let mut node_states = BTreeMap::new();
    while idle_polls < IDLE_POLLS_UNTIL_DONE {
        let status = target.query_json(&["GYRE", "TOPOLOGY"])?;
        for node in list_field(&status, "nodes") {
            let state = field(node, "state");
            let first_state: &String = node_states.entry(field(node, "id")).or_insert_with(|| state.clone());
            if matches!((first_state.as_str(), state.as_str()), ("leaving", "active") | ("joining", "left")) {
                bar.finish_and_clear();
                return Err(CliError::TransitionCanceled { address: field(node, "address"), state });
            }
        }
        let is_busy =
            ["changing", "restoring"].iter().any(|name| status.get(name) == Some(&Json::Bool(true)));
        let reason = status.get("waiting").and_then(Json::as_str).map(str::to_string);
        idle_polls = if is_busy || reason != last_reason { 0 } else { idle_polls + 1 };
        let message = match &reason {
            Some(reason) => format!("{}; {reason}", step_text(&status)),
            None if is_busy => step_text(&status),
            None => "checking that no further change is pending".into(),
        };
        if bar.is_hidden() && is_busy && reason.is_some() && reason != last_reason {
            eprintln!("{message}");
        }
        bar.set_position(lowest_progress_percent(&status));
        bar.set_message(message);
        last_reason = reason;
        thread::sleep(POLL_INTERVAL);
    }
    bar.finish_and_clear();
    last_reason.map_or(Ok(()), |reason| Err(CliError::TransitionBlocked { reason }))
}

/// The progress of the data transfer, in percent, on the node that is furthest behind.
fn lowest_progress_percent(status: &Json) -> u64 {
    list_field(status, "nodes").iter().filter_map(|node| node.get("percent")?.as_u64()).min().unwrap_or(100)
}

/// Whether a ring transition is in progress, or has been requested and has not started yet.
fn has_pending_change(status: &Json) -> bool {
    field(status, "step") != "none" || status["changing"] == true || !status["waiting"].is_null()
}

/// Describes the replication factor, with any requested change and any shortage of nodes.
pub(super) fn replication_factor_text(status: &Json) -> String {
    let factor = &status["replication-factor"];
    let requested = status.get("requested-replication-factor").unwrap_or(factor);
    let mut text = field(status, "replication-factor");
    if requested != factor {
        text += &format!(" (changing to {requested})");
    }
    let node_count = list_field(status, "nodes").iter().filter(|node| node["state"] != "left").count();
    if node_count > 0 && requested.as_u64() > Some(node_count as u64) {
        text += &format!(", but limited to {node_count} by the number of nodes");
    }
    text
}

/// Describes the current step of the ring transition.
fn step_text(status: &Json) -> String {
    let percent = lowest_progress_percent(status);
    match field(status, "step").as_str() {
        "none" if has_pending_change(status) => "requested, but not started yet".into(),
        "none" if status["restoring"] == true => {
            "none in progress, but anti-entropy is still restoring data".into()
        }
        "none" => "none in progress".into(),
        "streaming" => format!("step 1 of 2, streaming data to the new replicas ({percent} % done)"),
        "joint" => format!(
            "step 2 of 2, catching up under a joint quorum of old and new replicas ({percent} % done)"
        ),
        step => step.into(),
    }
}

fn render_text(status: &Json) -> String {
    let (epoch, factor) = (field(status, "epoch"), replication_factor_text(status));
    let mut text = format!("Ring        epoch {epoch}, replication factor {factor}\n");
    text += &format!("Transition  {}\n", step_text(status));
    text += &match field(status, "waiting").as_str() {
        "-" => String::new(),
        waiting => format!("Status      {waiting}\n"),
    };
    text.push('\n');
    let rows = list_field(status, "nodes").iter().map(|node| {
        let bytes = |name| HumanBytes(node.get(name).and_then(Json::as_u64).unwrap_or_default());
        let [progress, copied_bytes, speed, time_left] = match field(node, "percent").as_str() {
            "100" => ["-"; 4].map(str::to_string),
            percent => [
                format!("{percent} %"),
                bytes("bytes").to_string(),
                format!("{}/s", bytes("bytes-per-second")),
                format!("{} s", field(node, "seconds-left")),
            ],
        };
        [
            field(node, "address"),
            field(node, "state") + if node["up"] == false { " (down)" } else { "" },
            progress,
            copied_bytes,
            speed,
            time_left,
            field(node, "datacenter"),
            field(node, "id"),
        ]
    });
    text + &table(
        &["ADDRESS", "STATE", "PROGRESS", "COPIED", "SPEED", "TIME LEFT", "DATACENTER", "NODE"],
        rows,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_shows_a_requested_change_that_has_not_started_and_marks_nodes_that_are_down() {
        let output = render_text(&serde_json::json!({
            "epoch": 1, "replication-factor": 2, "requested-replication-factor": 3, "step": "none",
            "changing": true, "nodes": [{"state": "active", "up": true}, {"state": "active", "up": false}],
        }));
        for part in
            ["factor 2 (changing to 3), but limited to 2", "requested, but not started", "active (down)"]
        {
            assert!(output.contains(part), "{part} is missing from\n{output}");
        }
    }

    #[test]
    fn the_output_shows_the_current_step_the_reason_for_waiting_and_the_progress_of_each_node() {
        let status = serde_json::json!({
            "epoch": 2, "replication-factor": 3, "step": "streaming", "waiting": "waiting for node 00ab",
            "nodes": [
                {"address": "a:1", "state": "active", "percent": 100, "id": "1"},
                {"address": "b:2", "state": "joining", "percent": 25, "bytes": 2048, "bytes-per-second": 1024,
                    "seconds-left": 6, "id": "2"},
            ],
        });
        let output = render_text(&status);
        for part in [
            "streaming data to the new replicas (25 % done)",
            "Status      waiting for node 00ab",
            "b:2      joining  25 %      2.00 KiB  1.00 KiB/s  6 s",
        ] {
            assert!(output.contains(part), "{part} is missing from\n{output}");
        }
    }
}
