//! Runs the shopping cart example of `docs/siblings.md` verbatim.

use std::collections::{BTreeSet, HashMap};
use std::thread;
use std::time::{Duration, SystemTime};

use super::{Client, Reply};

const DOCUMENT: &str = include_str!("../../docs/siblings.md");
/// The minimum delay between two commands, measured on the wall clock. The example relies on a later write
/// getting the greater version. If both sides of the network partition in the example wrote within the same
/// millisecond, either write could get the greater version.
const COMMAND_GAP: Duration = Duration::from_millis(5);

/// The side of the partition to which a command of the example is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// Any node, while there is no partition.
    Any,
    /// A node on one side of the network partition.
    Left,
    /// A node on the other side.
    Right,
}

/// A network event between two commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkEvent {
    Partition,
    Heal,
}

/// The cluster on which the example runs.
pub(crate) trait CartCluster {
    /// A connection to a node on the given side of the partition.
    fn client(&mut self, side: Side) -> Client;
    /// Partitions or heals the network. Returns once the nodes have detected the change.
    fn apply_event(&mut self, event: NetworkEvent);
}

/// Runs the example and checks every reply. Siblings may be returned in any order, because their order
/// depends on clocks.
pub(crate) fn run_cart_example(cluster: &mut impl CartCluster) {
    // The real causal context for each placeholder that the example uses, such as `C1`.
    let mut contexts: HashMap<String, String> = HashMap::new();
    let mut commands_run = 0;
    for step in parse_steps() {
        let (side, command) = match step.line {
            Line::NetworkEvent(event) => {
                cluster.apply_event(event);
                continue;
            }
            Line::Command(side, command) => (side, command),
        };
        let resolved_command: Vec<String> =
            command.iter().map(|arg| contexts.get(arg).cloned().unwrap_or_else(|| arg.clone())).collect();
        let arguments: Vec<&[u8]> = resolved_command.iter().map(String::as_bytes).collect();
        wait_for_clock_to_advance();
        let reply = cluster.client(side).call(&arguments);
        check_reply(&command.join(" "), reply, &step.expected_reply, &mut contexts);
        commands_run += 1;
    }
    assert!(commands_run > 8, "the example was not found in docs/siblings.md");
}

/// Waits until the wall clock, which all local nodes share, has advanced by [`COMMAND_GAP`].
fn wait_for_clock_to_advance() {
    let started = SystemTime::now();
    while started.elapsed().is_ok_and(|elapsed| elapsed < COMMAND_GAP) {
        thread::sleep(Duration::from_millis(1));
    }
}

/// A line of the example that is not part of a reply.
enum Line {
    NetworkEvent(NetworkEvent),
    Command(Side, Vec<String>),
}

/// A command with the lines of its expected reply, or a network event.
struct Step {
    line: Line,
    expected_reply: Vec<String>,
}

/// Parses the example, which is the first `text` code block of the document.
fn parse_steps() -> Vec<Step> {
    let block = DOCUMENT
        .split("```text\n")
        .nth(1)
        .and_then(|from_block_start| from_block_start.split("```").next())
        .expect("the document has a `text` code block");
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let split_arguments =
            |text: &str| text.split_whitespace().map(|arg| arg.replace("\"\"", "")).collect();
        let command = |side, text: &str| Line::Command(side, split_arguments(text));
        let parsed_line = match line.split_once('>') {
            Some(("client", text)) => command(Side::Any, text),
            Some(("left", text)) => command(Side::Left, text),
            Some(("right", text)) => command(Side::Right, text),
            _ if line == "(the network breaks)" => Line::NetworkEvent(NetworkEvent::Partition),
            _ if line == "(the network heals)" => Line::NetworkEvent(NetworkEvent::Heal),
            _ => {
                steps.last_mut().expect("a reply follows a command").expected_reply.push(line.to_string());
                continue;
            }
        };
        steps.push(Step { line: parsed_line, expected_reply: Vec::new() });
    }
    steps
}

/// Compares `reply` with the `expected` lines of the example. If the first line names a placeholder, as in
/// `context C1`, saves the causal context of the reply in `contexts` under that placeholder.
fn check_reply(command: &str, reply: Reply, expected: &[String], contexts: &mut HashMap<String, String>) {
    let Some(placeholder) = expected.first().and_then(|line| line.strip_prefix("context ")) else {
        let text = match reply {
            Reply::Integer(number) => number.to_string(),
            other => other.text(),
        };
        assert_eq!([text].as_slice(), expected, "{command}");
        return;
    };
    let [context, values] =
        <[Reply; 2]>::try_from(reply.array()).expect("the reply has a context and values");
    let values: Vec<String> = values.array().into_iter().map(Reply::text).collect();
    let as_set = |values: &[String]| values.iter().cloned().collect::<BTreeSet<String>>();
    assert_eq!(as_set(&values), as_set(&expected[1..]), "{command}");
    contexts.insert(placeholder.to_string(), context.text());
}
