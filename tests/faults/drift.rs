//! Tests the repair of replicas that have drifted apart: a node misses many writes while hints are disabled,
//! and anti-entropy alone makes the replicas converge.

use std::io::{self, Write};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::{Cluster, Reply};
use crate::verify::diverged_keys;

const KEYS: usize = 200_000;
const UPDATED_KEYS: usize = 100_000;
const DELETED_KEYS: usize = 10_000;
const KEYS_PER_PIPELINE: usize = 1_000;
/// The repair rate in records per second. It is ten times the default rate, so that the test finishes sooner.
const REPAIR_RATE: &str = "20000";
/// How long the test waits for anti-entropy to finish. This is enough even on a busy machine.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(300);

fn key(number: usize) -> String {
    format!("drift:{number}")
}

/// Runs the commands in `lines` through node 0, and asserts that all of them succeed.
fn run_commands(cluster: &Cluster, lines: impl Iterator<Item = String>) {
    let mut client = cluster.client(0);
    let lines: Vec<String> = lines.collect();
    for chunk in lines.chunks(KEYS_PER_PIPELINE) {
        let replies = client.pipeline(chunk);
        let failed = replies.iter().find(|reply| !matches!(reply, Reply::Simple(_) | Reply::Integer(1)));
        assert_eq!(failed, None);
    }
}

fn status(cluster: &Cluster, node: usize) -> Reply {
    cluster.client(node).run("GYRE REPAIR STATUS")
}

fn integer_field(reply: &Reply, name: &str) -> i64 {
    reply.field(name).cloned().map_or(0, Reply::integer)
}

/// The number of bytes and the number of rows that anti-entropy on `nodes` has sent since those nodes
/// started.
fn repair_traffic(cluster: &Cluster, nodes: &[usize]) -> (i64, i64) {
    let sum = |name: &str| nodes.iter().map(|&node| integer_field(&status(cluster, node), name)).sum();
    (sum("bytes-sent"), sum("rows-sent"))
}

/// Whether anti-entropy is idle on all nodes, and no slot is marked for repair.
fn is_anti_entropy_idle(cluster: &Cluster) -> bool {
    (0..cluster.nodes.len()).all(|node| {
        let status = status(cluster, node);
        let peers = status.field("peers").cloned().map(Reply::array).unwrap_or_default();
        let is_idle = |peer: &Reply| peer.field("state") == Some(&Reply::bulk("idle"));
        integer_field(&status, "marked-slots") == 0 && peers.len() == 2 && peers.iter().all(is_idle)
    })
}

/// Waits until anti-entropy has finished on all nodes, and returns how long it took.
fn wait_for_anti_entropy(cluster: &Cluster) -> Duration {
    let started = Instant::now();
    // A node checks for slots that are marked for repair only every few seconds. Anti-entropy therefore
    // counts as finished only once it has been idle for longer than the interval between two such checks.
    let mut idle_since: Option<Instant> = None;
    while idle_since.is_none_or(|since| since.elapsed() < Duration::from_secs(7)) {
        assert!(
            started.elapsed() < REPAIR_TIMEOUT,
            "anti-entropy has not finished: {:?}",
            status(cluster, 0)
        );
        thread::sleep(Duration::from_millis(100));
        idle_since = is_anti_entropy_idle(cluster).then(|| idle_since.unwrap_or_else(Instant::now));
    }
    idle_since.map_or(Duration::ZERO, |since| since - started)
}

#[test]
fn anti_entropy_alone_repairs_a_node_that_missed_110_000_writes() {
    let mut cluster = Cluster::start_with(3, &["--max-hint-bytes", "0", "--repair-rate", REPAIR_RATE]);
    run_commands(&cluster, (0..KEYS).map(|n| format!("SET {} before-{n}", key(n))));
    // Let in-flight writes arrive. No replica has missed a write yet.
    wait_for_anti_entropy(&cluster);
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    let updates = (0..UPDATED_KEYS).map(|n| format!("SET {} after-{n}", key(n * 17 % KEYS)));
    let deletions = (0..DELETED_KEYS).map(|n| format!("DEL {}", key((UPDATED_KEYS + n) * 17 % KEYS)));
    run_commands(&cluster, updates.chain(deletions));
    for node in [0, 1] {
        assert_eq!(integer_field(&cluster.client(node).run("GYRE HINTS"), "stored"), 0, "hints are disabled");
    }
    let before = repair_traffic(&cluster, &[0, 1]);
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    let elapsed = wait_for_anti_entropy(&cluster);
    let after = repair_traffic(&cluster, &[0, 1, 2]);
    let (bytes, rows) = (after.0 - before.0, after.1 - before.1);
    // Inspect each replica directly, which does not trigger read repair.
    let keys: Vec<String> = (0..KEYS).map(key).collect();
    let differing_keys = diverged_keys(&mut cluster.client(1), &keys);
    assert!(differing_keys.is_empty(), "{} keys differ, such as {}", differing_keys.len(), differing_keys[0]);
    let mut restarted_node = cluster.client(2);
    assert_eq!(restarted_node.run("CONSISTENCY ONE"), Reply::ok());
    for n in (0..UPDATED_KEYS).step_by(97) {
        assert_eq!(
            restarted_node.run(&format!("GET {}", key(n * 17 % KEYS))),
            Reply::bulk(&format!("after-{n}"))
        );
    }
    for n in (0..DELETED_KEYS).step_by(31) {
        assert_eq!(restarted_node.run(&format!("GET {}", key((UPDATED_KEYS + n) * 17 % KEYS))), Reply::Null);
    }
    // Write to standard error directly, so that the measurements are shown even if the test passes.
    let _ = writeln!(
        io::stderr(),
        "\n{UPDATED_KEYS} of {KEYS} keys were updated and {DELETED_KEYS} deleted while a node was down, without hints; replicas converged \
         {:.1} s after the node restarted (at {REPAIR_RATE} records/s); the nodes sent {rows} rows and {bytes} bytes in total\n",
        elapsed.as_secs_f64()
    );
    assert!(rows <= i64::try_from((UPDATED_KEYS + DELETED_KEYS) * 11 / 10 + 100).unwrap(), "{rows} rows");
}
