//! Ring transitions under load: nodes join, leave and are replaced, and some are killed mid-transition.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::load::{self, ClientGroup, Level};
use crate::processes::PRODUCTION_TIMEOUTS;
use crate::report::{Report, verify_and_report};
use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually_within};

/// The number of operations that each group of clients completes between two steps of a scenario.
const OPERATIONS_PER_STEP: u64 = 60;
/// The number of clients in each group.
const CLIENTS: usize = 3;
/// How long the tests wait for a ring transition. A transition starts a few seconds after the membership has
/// changed, and has two steps: `streaming`, which copies the data to the new owners, and `joint`, in which
/// requests need a quorum of both the old and the new owners. Each step may wait half a minute for
/// unresponsive nodes before it proceeds without them.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(240);

/// The current step of the ring transition and the number of ring *owners* (nodes that have tokens on the
/// ring), according to node `index`. The step is `pending` if a transition is due but has not started, and
/// `none` if no transition is due.
fn ring_state(cluster: &Cluster, index: usize) -> (String, usize) {
    let status = cluster.client(index).run("GYRE TOPOLOGY");
    let is_changing = status.field("changing") != Some(&Reply::Integer(0));
    let step = status.field("step").cloned().map(Reply::text).unwrap_or_default();
    let nodes = status.field("nodes").cloned().map(Reply::array).unwrap_or_default();
    let is_owner = |node: &&Reply| {
        let state = node.field("state").cloned().map(Reply::text).unwrap_or_default();
        state == "active" || state == "leaving"
    };
    let step = if is_changing && step == "none" { "pending".into() } else { step };
    (step, nodes.iter().filter(is_owner).count())
}

/// The index of the *proposer*, the node that proposes each step of a ring transition to the other owners by
/// Paxos. The proposer is the owner with the lowest node ID.
fn proposer(cluster: &Cluster) -> usize {
    let nodes = cluster.client(0).run("GYRE TOPOLOGY").field("nodes").cloned().map(Reply::array).unwrap();
    let text = |node: &Reply, field| node.field(field).cloned().map(Reply::text).unwrap();
    let owners = nodes.iter().filter(|node| text(node, "state") == "active");
    let lowest_id_owner = owners.min_by_key(|node| text(node, "id")).expect("the ring has an owner");
    let address = text(lowest_id_owner, "address");
    cluster
        .nodes
        .iter()
        .position(|node| node.address().to_string() == address)
        .expect("the owner is a node of this cluster")
}

/// Waits until node `index` reports that the transition has reached the given step.
fn wait_for_step(cluster: &Cluster, index: usize, expected: &str) {
    eventually_within(TRANSITION_TIMEOUT, expected, || match ring_state(cluster, index) {
        (step, _) if step == expected => Ok(()),
        other => Err(other),
    });
}

/// Waits until node `index` reports `owner_count` ring owners and no pending transition.
fn wait_for_owners(cluster: &Cluster, index: usize, owner_count: usize) {
    eventually_within(TRANSITION_TIMEOUT, "the ring has the expected owners", || {
        match ring_state(cluster, index) {
            (step, count) if step == "none" && count == owner_count => Ok(()),
            other => Err(other),
        }
    });
}

/// Client groups at ONE and at QUORUM STRICT, whose clients all connect to node `index`.
fn groups_connected_to(cluster: &Cluster, index: usize) -> Vec<ClientGroup> {
    let groups =
        ClientGroup::for_levels(&[Level::One, Level::StrictQuorum], &[cluster.nodes[index].address()]);
    groups.into_iter().map(|group| ClientGroup { client_count: CLIENTS, ..group }).collect()
}

fn assert_no_failure(report: &Report) {
    for (group, _) in &report.groups {
        let failures = &group.ledger.failures;
        let failed_attempts = failures.unavailable + failures.timeout + failures.connection;
        assert_eq!(
            failed_attempts,
            0,
            "{}: operations failed although no fault was injected",
            group.group.name()
        );
    }
}

#[test]
fn no_operation_fails_while_scaling_from_three_to_six_nodes_and_back() {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    let groups = load::run(&groups_connected_to(&cluster, 0), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        let started = Instant::now();
        (0..3).for_each(|_| cluster.add(PRODUCTION_TIMEOUTS));
        wait_for_owners(&cluster, 0, 6);
        eprintln!("three nodes joined in {:.0?}", started.elapsed());
        progress.wait_for(OPERATIONS_PER_STEP);
        // Remove nodes 1 to 3, so that node 0 is the only one of the three original nodes that remains.
        let started = Instant::now();
        for leaving_node in 1..4 {
            assert_eq!(cluster.client(leaving_node).run("GYRE TOPOLOGY LEAVE"), Reply::ok());
        }
        wait_for_owners(&cluster, 0, 3);
        eprintln!("three nodes left in {:.0?}", started.elapsed());
        for mut removed_node in cluster.nodes.drain(1..4) {
            assert!(removed_node.wait_for_exit().success(), "a node that has left must exit successfully");
        }
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    let report = verify_and_report("3 nodes to 6 and back", &mut cluster, groups);
    report.assert_all_succeeded();
    assert_no_failure(&report);
}

#[test]
fn a_ring_transition_survives_crashes_of_the_joining_node_and_the_proposer() {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    // Two nodes will be killed: the joining node, and the proposer, which proposes each step and also streams
    // data to the joining node.
    let (joiner, proposer) = (3, proposer(&cluster));
    let client_node = usize::from(proposer == 0);
    let groups = load::run(&groups_connected_to(&cluster, client_node), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        cluster.add(PRODUCTION_TIMEOUTS);
        for (step, victims) in [("streaming", [joiner, proposer]), ("joint", [joiner, proposer])] {
            wait_for_step(&cluster, client_node, step);
            for victim in victims {
                cluster.nodes[victim].kill();
                progress.wait_for(OPERATIONS_PER_STEP);
                cluster.nodes[victim].restart();
                cluster.nodes[victim].client_when_ready();
            }
        }
        wait_for_owners(&cluster, client_node, 4);
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report("kill -9 in each step of a join", &mut cluster, groups).assert_all_succeeded();
}

/// A node that is down for longer than `replace-after` is *replaced*: it is removed from the ring, and the
/// remaining nodes re-replicate its data. No new node is added.
#[test]
fn a_dead_node_is_replaced_automatically() {
    let flags = [PRODUCTION_TIMEOUTS, &["--replace-after", "10"]].concat();
    let mut cluster = Cluster::start_with(4, &flags);
    let groups = load::run(&groups_connected_to(&cluster, 0), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        cluster.nodes[2].kill();
        wait_for_owners(&cluster, 0, 3);
        progress.wait_for(OPERATIONS_PER_STEP);
        // A node that has been replaced is allowed to rejoin with its existing data.
        cluster.nodes[2].restart();
        wait_for_owners(&cluster, 0, 4);
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report("a dead node is replaced and rejoins", &mut cluster, groups).assert_all_succeeded();
}

/// Two of three nodes lose their disks and restart with their old IDs. A majority of the nodes have then lost
/// their Paxos state, so no ring transition can be decided until an operator forces the recovery.
#[test]
fn an_operator_can_recover_the_ring_after_a_majority_of_the_nodes_lose_their_disks() {
    let mut cluster = Cluster::start_with(3, PRODUCTION_TIMEOUTS);
    let mut client = cluster.client(0);
    (0..500).for_each(|key| assert_eq!(client.run(&format!("SET k:{key} v")), Reply::ok()));
    let (wiped_nodes, seeds) = ([1, 2], seeds(&cluster.nodes));
    let ids = wiped_nodes.map(|node| cluster.client(node).status("node"));
    wiped_nodes.iter().for_each(|&node| cluster.nodes[node].kill());
    for (node, id) in wiped_nodes.into_iter().zip(&ids) {
        cluster.nodes[node].lose_disk();
        cluster.nodes[node].start(&[&["--seeds", &seeds, "--node-id", id], PRODUCTION_TIMEOUTS].concat());
    }
    cluster.wait_until_ready();
    let addresses = wiped_nodes.map(|node| cluster.nodes[node].address().to_string());
    let recover_args =
        [&["topology", "recover", "--without"], &addresses.each_ref().map(String::as_str)[..]].concat();
    let output = cluster.nodes[0].run_cli(&recover_args);
    assert!(output.status.success(), "{output:?}");
    wait_for_owners(&cluster, 0, 3);
    for client in &mut cluster.clients() {
        (0..500).for_each(|key| assert_eq!(client.run(&format!("GET k:{key}")), Reply::bulk("v")));
    }
}

/// A node is frozen while the other nodes remove it from the ring. When the node resumes, it still has the
/// outdated ring, and clients immediately send it reads.
#[test]
#[ignore = "long: make nightly"]
fn a_node_frozen_during_a_ring_transition_serves_no_stale_read() {
    const FROZEN_NODE: usize = 2;
    let mut cluster = Cluster::start_with(4, PRODUCTION_TIMEOUTS);
    let key = |number| format!("frozen:{number}");
    let write = |cluster: &Cluster, value| {
        let mut client = cluster.client(0);
        (0..200)
            .for_each(|number| assert_eq!(client.run(&format!("SET {} {value}", key(number))), Reply::ok()));
    };
    let groups = load::run(&groups_connected_to(&cluster, 0), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        write(&cluster, "old");
        let mut readers: Vec<Client> = (0..8).map(|_| cluster.client(FROZEN_NODE)).collect();
        cluster.nodes[FROZEN_NODE].freeze();
        let remove_command = format!("GYRE TOPOLOGY LEAVE {} DEAD", cluster.nodes[FROZEN_NODE].address());
        let try_remove = || match cluster.client(0).run(&remove_command) {
            reply if reply == Reply::ok() => Ok(()),
            other => Err(other),
        };
        eventually_within(Duration::from_secs(60), "the frozen node is marked down and removed", try_remove);
        wait_for_owners(&cluster, 0, 3);
        write(&cluster, "new");
        cluster.nodes[FROZEN_NODE].thaw();
        let (mut reply_count, thawed_at) = (0, Instant::now());
        while thawed_at.elapsed() < Duration::from_secs(8) {
            let clients = readers.iter_mut().enumerate();
            let replies = clients.filter_map(|(index, client)| {
                client.try_run(&format!("GET {}", key(reply_count % 25 * 8 + index))).ok()
            });
            for reply in replies.collect::<Vec<_>>() {
                assert_ne!(reply, Reply::bulk("old"), "stale read {:?} after the thaw", thawed_at.elapsed());
                reply_count += 1;
            }
        }
        eprintln!("the thawed node sent {reply_count} replies");
        assert!(
            cluster.nodes[FROZEN_NODE].wait_for_exit().success(),
            "a node that has left must exit successfully"
        );
        cluster.nodes.remove(FROZEN_NODE);
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report("SIGSTOP of a node during a whole ring transition", &mut cluster, groups)
        .assert_all_succeeded();
}

#[test]
#[ignore = "long: make nightly"]
fn a_rack_outage_does_not_trigger_rebalancing() {
    let flags = [PRODUCTION_TIMEOUTS, &["--replace-after", "10"]].concat();
    let node_in_rack = |index: usize, dir: &Path, name: &str| {
        let mut node = Node::new(dir, name);
        node.set_environment("GYRE_RACK", ["a", "b", "c"][index % 3]);
        node
    };
    let mut cluster = Cluster::start_with_node_factory(6, &flags, node_in_rack);
    let groups = load::run(&groups_connected_to(&cluster, 0), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        let epoch_before = cluster.client(0).run("GYRE TOPOLOGY").field("epoch").cloned();
        let rack_nodes = [2, 5];
        rack_nodes.iter().for_each(|&node| cluster.nodes[node].kill());
        cluster.wait_until_marked_down(&rack_nodes);
        thread::sleep(Duration::from_secs(25));
        assert_eq!(ring_state(&cluster, 0), ("none".into(), 6), "a rack outage must not remove nodes");
        assert_eq!(cluster.client(0).run("GYRE TOPOLOGY").field("epoch").cloned(), epoch_before);
        rack_nodes.iter().for_each(|&node| cluster.nodes[node].restart());
        cluster.wait_until_ready();
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report("one rack down", &mut cluster, groups).assert_all_succeeded();
}
