//! Tests with wall clocks that jump or are off by an hour. A preloaded library (`fake_clock.c`) offsets a
//! node's wall clock and leaves its monotonic clock unchanged, as when an operator sets the system time.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::load;
use crate::processes::{PRODUCTION_TIMEOUTS, groups_at_one_and_quorum};
use crate::report::verify_and_report;
use crate::support::{Cluster, Node, Reply, eventually, eventually_equals};

/// The number of operations that each group of clients completes between two steps of a scenario.
const OPERATIONS_PER_STEP: u64 = 60;
/// The node whose clock is wrong.
const SKEWED_NODE: usize = 1;
const LIBRARY_SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/faults/fake_clock.c");

/// A wall clock that the test controls.
pub(crate) struct FakeClock {
    library: PathBuf,
    offset_path: PathBuf,
    offset_file: File,
}

impl FakeClock {
    /// Creates a clock that initially shows the system time. The compiled library, and the file that holds
    /// the clock's offset, are stored in `dir`. Prints a warning and returns `None` if the library cannot be
    /// built.
    pub(crate) fn new(dir: &Path) -> Option<FakeClock> {
        let library = dir.join("fake_clock.so");
        let compiler_result = Command::new("cc")
            .args(["-O1", "-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(LIBRARY_SOURCE)
            .output();
        let problem = match &compiler_result {
            Ok(output) if output.status.success() => None,
            Ok(output) => Some(String::from_utf8_lossy(&output.stderr).into_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(problem) = problem.or_else(|| (!cfg!(target_os = "linux")).then(|| "not Linux".into())) {
            let name = std::thread::current().name().unwrap_or_default().to_string();
            // Write to standard error directly, so that the test harness does not hide the warning.
            let _ = writeln!(
                io::stderr(),
                "\n*** SKIPPED {name}: cannot build the fake clock library ({problem}).\n*** This test requires Linux and a C compiler.\n"
            );
            return None;
        }
        let offset_path = dir.join("clock");
        let offset_file = File::create(&offset_path).unwrap();
        let clock = FakeClock { library, offset_path, offset_file };
        clock.set_offset_seconds(0);
        Some(clock)
    }

    /// Immediately sets the clock `ahead_seconds` ahead of the system clock.
    fn set_offset_seconds(&self, ahead_seconds: i64) {
        self.set_offset_ms(1_000 * ahead_seconds);
    }

    /// Immediately sets the clock `ahead_ms` ahead of the system clock.
    pub(crate) fn set_offset_ms(&self, ahead_ms: i64) {
        self.offset_file.write_all_at(&ahead_ms.to_ne_bytes(), 0).unwrap();
    }

    /// Makes `node` use this clock from its next start on.
    pub(crate) fn install_in(&self, node: &mut Node) {
        node.set_environment("LD_PRELOAD", self.library.to_str().unwrap());
        node.set_environment("FAKE_CLOCK", self.offset_path.to_str().unwrap());
    }
}

/// Starts three nodes, one of which uses `clock`.
fn cluster(clock: &FakeClock) -> Cluster {
    Cluster::start_with_node_factory(3, PRODUCTION_TIMEOUTS, |index, dir, name| {
        let mut node = Node::new(dir, name);
        if index == SKEWED_NODE {
            clock.install_in(&mut node);
        }
        node
    })
}

/// Waits until the node with the wrong clock reports `state`. The state is `agreed` if the node's clock
/// matches the clocks of most nodes, `outvoted` if the node ignores its own clock and uses the time of that
/// majority, and `unconfirmed` if the node's clock has jumped and too few peers are reachable to confirm the
/// new time.
fn wait_for_clock_state(cluster: &Cluster, state: &str) {
    let mut client = cluster.client(SKEWED_NODE);
    eventually_equals("the node reports the expected clock state", &state.to_string(), || {
        client.status("clock")
    });
}

#[test]
fn no_acknowledged_write_is_lost_when_a_clock_jumps_an_hour_back_and_forth() {
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return };
    let mut cluster = cluster(&clock);
    let groups = load::run(&groups_at_one_and_quorum(&cluster), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        for ahead_seconds in [3_600, -3_600, 3_600] {
            clock.set_offset_seconds(ahead_seconds);
            wait_for_clock_state(&cluster, "outvoted");
            progress.wait_for(OPERATIONS_PER_STEP);
        }
        // Kill the node with the wrong clock, so that its clients fail over to other nodes. The writes that
        // the clients then make must still supersede the writes that the killed node coordinated.
        cluster.nodes[SKEWED_NODE].kill();
        progress.wait_for(OPERATIONS_PER_STEP);
        clock.set_offset_seconds(-3_600);
        cluster.nodes[SKEWED_NODE].restart();
        cluster.wait_until_ready();
        wait_for_clock_state(&cluster, "outvoted");
        progress.wait_for(OPERATIONS_PER_STEP);
        clock.set_offset_seconds(0);
        wait_for_clock_state(&cluster, "agreed");
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report("a clock that jumps by an hour", &mut cluster, groups).assert_all_succeeded();
}

#[test]
fn a_wrong_clock_is_reported_by_the_node_and_its_peers_and_does_not_make_keys_expire_early() {
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return };
    let cluster = cluster(&clock);
    clock.set_offset_seconds(3_600);
    wait_for_clock_state(&cluster, "outvoted");
    let (mut skewed_client, mut correct_client) = (cluster.client(SKEWED_NODE), cluster.client(0));
    let warnings = skewed_client.status("warnings");
    assert!(warnings.contains("ahead of those of most members"), "{warnings}");
    eventually("a peer reports the wrong clock", || {
        let warnings = correct_client.status("warnings");
        if warnings.contains("the wall clock of node") { Ok(()) } else { Err(warnings) }
    });
    cluster.nodes[SKEWED_NODE].wait_for_log("ms ahead of those of most members");
    cluster.nodes[0].wait_for_log("a peer's wall clock is");
    assert_eq!(correct_client.status("clock"), "agreed");
    // Write one key through the node with the wrong clock and another through a node with a correct clock,
    // each with a TTL of one minute. Both nodes must find both keys, and report the correct TTL.
    assert_eq!(correct_client.run("SET from-correct v EX 60"), Reply::ok());
    assert_eq!(skewed_client.run("SET from-skewed v EX 60"), Reply::ok());
    for client in [&mut skewed_client, &mut correct_client] {
        for key in ["from-correct", "from-skewed"] {
            assert_eq!(client.run(&format!("GET {key}")), Reply::bulk("v"), "{key}");
            let Reply::Integer(ttl) = client.run(&format!("TTL {key}")) else {
                panic!("TTL did not return a number")
            };
            assert!((50..=60).contains(&ttl), "{key} has {ttl} s left");
        }
    }
}

/// A node without peers trusts its own clock. Even so, a new write must get a higher version than every write
/// that the node has already acknowledged.
#[test]
fn a_single_node_keeps_versions_monotonic_when_its_clock_is_set_back_during_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return };
    let mut node = Node::new(dir.path(), "alone");
    clock.install_in(&mut node);
    node.start(PRODUCTION_TIMEOUTS);
    let mut client = node.client_when_ready();
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET k before"));
    node.kill();
    clock.set_offset_seconds(-3_600);
    node.restart();
    let mut client = node.client_when_ready();
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET k after"));
    assert_eq!(client.run("GET k"), Reply::bulk("after"));
    node.wait_for_log("behind the timestamps that it assigned before the restart");
}

#[test]
fn the_idle_timeout_is_unaffected_by_clock_jumps() {
    const TIMEOUT: Duration = Duration::from_secs(3);
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return };
    let mut node = Node::new(dir.path(), "alone");
    clock.install_in(&mut node);
    node.start(&["--timeout", "3"]);
    node.client_when_ready();
    for ahead_seconds in [3_600, -3_600] {
        let (mut client, started) = (node.client(), Instant::now());
        assert_eq!(client.run("PING"), Reply::Simple("PONG".into()));
        clock.set_offset_seconds(ahead_seconds);
        assert_eq!(client.read_until_close().unwrap(), b"");
        let idle_time = started.elapsed();
        assert!(
            (TIMEOUT..2 * TIMEOUT).contains(&idle_time),
            "closed after {idle_time:?}, offset {ahead_seconds} s"
        );
    }
}

#[test]
fn a_node_whose_messages_are_rejected_still_learns_the_time_from_its_peers() {
    let dir = tempfile::tempdir().unwrap();
    let Some(clock) = FakeClock::new(dir.path()) else { return };
    let mut cluster = cluster(&clock);
    cluster.nodes.iter_mut().for_each(Node::kill);
    // With its peers down, the node has to trust its own clock, which is an hour ahead. When the clock is
    // then corrected, no peer can confirm the new time, so the node stays an hour ahead. Once the peers have
    // restarted, they reject the node's messages, because the timestamps in those messages are too far in the
    // future.
    clock.set_offset_seconds(3_600);
    cluster.nodes[SKEWED_NODE].restart();
    let mut client = cluster.nodes[SKEWED_NODE].client_when_ready();
    client.run("CONSISTENCY ONE");
    eventually_equals("the node accepts a write", &Reply::ok(), || client.run("SET key value"));
    clock.set_offset_seconds(0);
    wait_for_clock_state(&cluster, "unconfirmed");
    [0, 2].into_iter().for_each(|index| cluster.nodes[index].restart());
    wait_for_clock_state(&cluster, "agreed");
}
