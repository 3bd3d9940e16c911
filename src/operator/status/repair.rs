//! `gyre repair`: starts anti-entropy, which is also called repair, and shows its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::thread;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar};
use serde_json::Value as Json;

use super::{CliError, NodeClient, field, list_field, print, progress_bar, table};

/// Interval at which the nodes are polled for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The repair counts as done once this many consecutive polls have found no running or waiting session. (In a
/// *session*, two nodes compare the slots that they share.) One poll is not enough: when one node asks
/// another to start a session, the session may not appear in either node's status until the next poll.
const IDLE_POLLS_UNTIL_DONE: u32 = 3;

/// The data to repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairScope {
    /// The slots of the node that receives the command. That node compares each slot with all other replicas
    /// of the slot.
    Node,
    Slot(u16),
    /// All slots on all nodes.
    All,
}

/// Starts a repair, waits for it to finish, and prints the repair status. Fails if a replica was down and
/// could not be repaired. If `is_full`, the repair reads all rows instead of the recent changes.
pub fn run(target: &NodeClient, scope: RepairScope, is_full: bool, as_json: bool) -> Result<(), CliError> {
    let slot_argument;
    let args: &[&str] = match scope {
        RepairScope::Node => &["GYRE", "REPAIR"],
        RepairScope::All => &["GYRE", "REPAIR", "ALL"],
        RepairScope::Slot(number) => {
            slot_argument = number.to_string();
            &["GYRE", "REPAIR", "SLOT", &slot_argument]
        }
    };
    let targets = if scope == RepairScope::Node { vec![target.clone()] } else { target.live_nodes()? };
    target.query(&[args, is_full.then_some("FULL").as_slice()].concat())?;
    let mut bars = ProgressBars::new(!as_json && io::stderr().is_terminal());
    let (mut idle_polls, mut down_addresses) = (0, BTreeSet::new());
    while idle_polls < IDLE_POLLS_UNTIL_DONE {
        thread::sleep(POLL_INTERVAL);
        let mut is_busy = false;
        down_addresses.clear();
        for target in &targets {
            let status = target.query_json(&["GYRE", "REPAIR", "STATUS"])?;
            is_busy |= bars.update(&status);
            down_addresses.extend(down_peer_addresses(&status));
        }
        idle_polls = if is_busy { 0 } else { idle_polls + 1 };
    }
    bars.finish();
    status(target, as_json)?;
    if down_addresses.is_empty() {
        eprintln!("Repair complete.");
        return Ok(());
    }
    Err(CliError::RepairIncomplete { down: down_addresses.into_iter().collect::<Vec<_>>().join(", ") })
}

/// Addresses of the replicas that are down.
fn down_peer_addresses(status: &Json) -> impl Iterator<Item = String> {
    list_field(status, "peers")
        .iter()
        .filter(|peer| field(peer, "state") == "down")
        .map(|peer| field(peer, "address"))
}

/// Prints the repair status.
pub fn status(target: &NodeClient, as_json: bool) -> Result<(), CliError> {
    print(&target.query_json(&["GYRE", "REPAIR", "STATUS"])?, as_json, render_text)
}

/// One progress bar per anti-entropy session.
struct ProgressBars {
    /// The display that holds all bars; `None` if no bars are shown.
    display: Option<MultiProgress>,
    /// The bar of each running session, by the IDs of the reporting node and of its peer.
    bars: BTreeMap<(String, String), ProgressBar>,
}

impl ProgressBars {
    fn new(is_shown: bool) -> ProgressBars {
        ProgressBars { display: is_shown.then(MultiProgress::new), bars: BTreeMap::new() }
    }

    /// Updates the bars from one node's status. Returns whether the node has running or waiting sessions.
    fn update(&mut self, status: &Json) -> bool {
        let node = field(status, "node");
        let mut is_busy = false;
        for peer in list_field(status, "peers") {
            let state = field(peer, "state");
            is_busy |= state == "running" || state == "waiting";
            let key = (node.clone(), field(peer, "id"));
            if state == "running" {
                let message = format!(
                    "node {} with peer {}: {} rows received, {} sent",
                    short_id(&node),
                    field(peer, "address"),
                    field(peer, "rows-received"),
                    field(peer, "rows-sent")
                );
                if let Some(display) = &self.display {
                    let bar = self.bars.entry(key).or_insert_with(|| display.add(new_bar()));
                    bar.set_length(number_field(peer, "slots-total"));
                    bar.set_position(number_field(peer, "slots-done"));
                    bar.set_message(message);
                }
            } else if let Some(bar) = self.bars.remove(&key) {
                bar.finish();
            }
        }
        is_busy
    }

    fn finish(self) {
        self.bars.into_values().for_each(|bar| bar.finish());
    }
}

fn new_bar() -> ProgressBar {
    progress_bar(0, "{bar:30} {pos:>5}/{len} slots  {elapsed}  {msg}")
}

fn render_text(status: &Json) -> String {
    let get = |name| field(status, name);
    let interval = match number_field(status, "interval-seconds") {
        0 => "on request only".to_string(),
        seconds => format!("every {seconds} s"),
    };
    let mut text = format!("Node     {}\n", get("node"));
    text += &format!("Repair   runs {interval}, and transfers up to {} records/s\n", get("rate"));
    if list_field(status, "peers").is_empty() {
        return text + "Anti-entropy is idle, because this node shares no slots with another node.\n";
    }
    let (oldest, slot) = (get("oldest-unrepaired-seconds"), get("oldest-unrepaired-slot"));
    text += &format!(
        "Slots    the least recently repaired is slot {slot} ({oldest} s ago); {} are marked for repair\n",
        get("marked-slots")
    );
    text += &format!(
        "Sessions {} completed and {} failed, counting only those that this node started\n\
         Traffic  rows (values, collection elements and tombstones): {} sent, {} received; bytes: {} sent, {} received\n",
        get("completed"),
        get("failed"),
        get("rows-sent"),
        get("rows-received"),
        get("bytes-sent"),
        get("bytes-received")
    );
    text += &format!(
        "Merkle   keys in the trees: {}; size of the trees: {} bytes; changed key ranges to rehash: {}\n\n",
        get("tree-keys"),
        get("tree-bytes"),
        get("dirty-segments")
    );
    let header = [
        "ADDRESS",
        "STATE",
        "INITIATOR",
        "SLOTS",
        "DONE",
        "TOTAL",
        "OLDEST s",
        "FAILURES",
        "LAST ERROR",
        "NODE",
    ];
    let rows = list_field(status, "peers").iter().map(|peer| {
        let initiator =
            if peer.get("initiator").and_then(Json::as_bool) == Some(true) { "local" } else { "peer" };
        let names = ["address", "state", "slots", "slots-done", "slots-total", "oldest-unrepaired-seconds"];
        let [address, state, slots, done, total, oldest] = names.map(|name| field(peer, name));
        let [failures, last_error, id] = ["failures", "last-error", "id"].map(|name| field(peer, name));
        [address, state, initiator.to_string(), slots, done, total, oldest, failures, last_error, id]
    });
    text + &table(&header, rows) + LEGEND
}

/// Explains the table of peers in the output of `gyre repair`.
const LEGEND: &str = "
The table lists the peers that share slots with this node. SLOTS: the number of shared slots.
INITIATOR: whether this node (local) or the peer starts the anti-entropy sessions between the two.
DONE, TOTAL: the slots compared so far, and all slots to compare, in the running or requested session.
OLDEST s: the seconds since the least recently repaired slot was compared with the peer.
FAILURES: the number of consecutive failed sessions.
";

fn number_field(object: &Json, name: &str) -> u64 {
    object.get(name).and_then(Json::as_u64).unwrap_or(0)
}

/// The first eight characters of the node ID `id`.
fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use indicatif::{ProgressDrawTarget, TermLike};
    use serde_json::json;

    use super::*;

    fn status_with_peer_state(state: &str) -> Json {
        json!({"node": "00ab00ab00ab", "interval-seconds": 600, "rate": 2000, "oldest-unrepaired-seconds": 61,
            "peers": [{"id": "00cd", "address": "a:1", "state": state, "initiator": true, "slots": 16384,
                "slots-done": 5, "slots-total": 10, "rows-received": 7, "failures": 0, "last-error": null}]})
    }

    #[test]
    fn the_repair_status_shows_a_line_for_each_peer() {
        let text = render_text(&status_with_peer_state("running"));
        assert!(text.contains("every 600 s"), "{text}");
        let line: Vec<&str> =
            text.lines().find(|line| line.starts_with("a:1")).unwrap().split_whitespace().collect();
        assert_eq!(line, ["a:1", "running", "local", "16384", "5", "10", "-", "0", "-", "00cd"]);
        assert!(super::render_text(&json!({"peers": []})).contains("shares no slots"));
    }

    /// A fake terminal that records its output.
    #[derive(Clone, Debug, Default)]
    struct Terminal(Arc<Mutex<String>>);

    impl TermLike for Terminal {
        fn width(&self) -> u16 {
            120
        }

        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn write_line(&self, line: &str) -> io::Result<()> {
            self.write_str(line)
        }

        fn write_str(&self, text: &str) -> io::Result<()> {
            self.0.lock().unwrap().push_str(text);
            Ok(())
        }

        fn clear_line(&self) -> io::Result<()> {
            Ok(())
        }

        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_terminal_shows_a_bar_for_each_running_session() {
        let terminal = Terminal::default();
        let target = ProgressDrawTarget::term_like(Box::new(terminal.clone()));
        let mut bars = ProgressBars {
            display: Some(MultiProgress::with_draw_target(target)),
            bars: BTreeMap::default(),
        };
        let terminal_output = || terminal.0.lock().unwrap().clone();
        bars.update(&status_with_peer_state("waiting"));
        assert_eq!(terminal_output(), "", "a waiting session has no bar");
        bars.update(&status_with_peer_state("running"));
        let text = terminal_output();
        assert!(
            text.contains("5/10 slots") && text.contains("00ab00ab with peer a:1: 7 rows received"),
            "{text}"
        );
        assert_eq!(bars.bars.len(), 1);
        bars.update(&status_with_peer_state("idle"));
        assert!(
            terminal_output().contains("10/10 slots") && bars.bars.is_empty(),
            "the bar is full when the session ends"
        );
    }

    #[test]
    fn only_the_addresses_of_peers_that_are_down_are_listed() {
        assert_eq!(down_peer_addresses(&status_with_peer_state("down")).collect::<Vec<_>>(), ["a:1"]);
        assert_eq!(down_peer_addresses(&status_with_peer_state("idle")).count(), 0);
    }

    #[test]
    fn a_node_is_busy_only_while_a_session_is_running_or_waiting() {
        let mut bars = ProgressBars::new(false);
        let busy =
            ["running", "waiting", "idle", "down"].map(|state| bars.update(&status_with_peer_state(state)));
        assert_eq!(busy, [true, true, false, false]);
    }
}
