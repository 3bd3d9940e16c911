//! Ring transitions under load: nodes join, leave and are replaced, and some are killed mid-transition.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::load::{self, Group, Level};
use crate::processes::FLAGS;
use crate::report::{Report, conclude};
use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually_within};

/// The number of operations that each group completes between two steps of a scenario.
const SOME: u64 = 60;
/// Clients per group.
const CLIENTS: usize = 3;
/// A transition waits a few seconds before it starts, has two steps, and may wait half a minute before fences
/// are forced.
const CHANGED_WITHIN: Duration = Duration::from_secs(240);

/// The current transition step and the number of ring owners, according to node `index`.
fn ring(cluster: &Cluster, index: usize) -> (String, usize) {
    let status = cluster.client(index).run("GYRE TOPOLOGY");
    let is_changing = status.field("changing") != Some(&Reply::Integer(0));
    let step = status.field("step").cloned().map(Reply::text).unwrap_or_default();
    let nodes = status.field("nodes").cloned().map(Reply::array).unwrap_or_default();
    let is_owner = |node: &&Reply| {
        let state = node.field("state").cloned().map(Reply::text).unwrap_or_default();
        state == "active" || state == "leaving"
    };
    let step = if is_changing && step == "none" { "soon".into() } else { step };
    (step, nodes.iter().filter(is_owner).count())
}

/// The index of the owner that proposes the next step: the one with the lowest ID.
fn proposer(cluster: &Cluster) -> usize {
    let nodes = cluster.client(0).run("GYRE TOPOLOGY").field("nodes").cloned().map(Reply::array).unwrap();
    let text = |node: &Reply, field| node.field(field).cloned().map(Reply::text).unwrap();
    let owners = nodes.iter().filter(|node| text(node, "state") == "active");
    let least = owners.min_by_key(|node| text(node, "id")).expect("the ring has an owner");
    let address = text(least, "address");
    cluster.nodes.iter().position(|node| node.address().to_string() == address).expect("the owner is a node of this cluster")
}

/// Waits until node `index` reports that the transition has reached the given step.
fn wait_for_step(cluster: &Cluster, index: usize, wanted: &str) {
    eventually_within(CHANGED_WITHIN, wanted, || match ring(cluster, index) {
        (step, _) if step == wanted => Ok(()),
        other => Err(other),
    });
}

/// Waits until node `index` reports `owners` ring owners and no pending transition.
fn wait_for_owners(cluster: &Cluster, index: usize, owners: usize) {
    eventually_within(CHANGED_WITHIN, "the ring has the expected owners", || match ring(cluster, index) {
        (step, count) if step == "none" && count == owners => Ok(()),
        other => Err(other),
    });
}

/// Clients at ONE and at QUORUM, all through node `index`.
fn through(cluster: &Cluster, index: usize) -> Vec<Group> {
    let groups = Group::of_each(&[Level::One, Level::Quorum], &[cluster.nodes[index].address()]);
    groups.into_iter().map(|group| Group { clients: CLIENTS, ..group }).collect()
}

fn expect_no_failure(report: &Report) {
    for (group, _) in &report.groups {
        let failures = &group.ledger.failures;
        let failed = failures.unavailable + failures.timeout + failures.connection;
        assert_eq!(failed, 0, "{}: operations failed without any fault", group.group.name());
    }
}

#[test]
fn three_nodes_become_six_and_three_again_and_no_operation_fails() {
    let mut cluster = Cluster::start_with(3, FLAGS);
    let groups = load::run(&through(&cluster, 0), |progress| {
        progress.wait_for(SOME);
        let began = Instant::now();
        (0..3).for_each(|_| cluster.add(FLAGS));
        wait_for_owners(&cluster, 0, 6);
        eprintln!("three nodes joined in {:.0?}", began.elapsed());
        progress.wait_for(SOME);
        // Only one of the remaining nodes is an original member.
        let began = Instant::now();
        for leaving in 1..4 {
            assert_eq!(cluster.client(leaving).run("GYRE TOPOLOGY LEAVE"), Reply::ok());
        }
        wait_for_owners(&cluster, 0, 3);
        eprintln!("three nodes left in {:.0?}", began.elapsed());
        for mut left in cluster.nodes.drain(1..4) {
            assert!(left.wait_end().success(), "a node that has left must exit successfully");
        }
        progress.wait_for(SOME);
    });
    let report = conclude("3 nodes to 6 and back", &mut cluster, groups);
    report.expect_all_done();
    expect_no_failure(&report);
}

#[test]
fn a_change_of_the_ring_survives_whoever_is_killed_in_it() {
    let mut cluster = Cluster::start_with(3, FLAGS);
    // The victims: the joining node, and the node that proposes each step and also streams data to it.
    let (joiner, proposer) = (3, proposer(&cluster));
    let entry = usize::from(proposer == 0);
    let groups = load::run(&through(&cluster, entry), |progress| {
        progress.wait_for(SOME);
        cluster.add(FLAGS);
        for (step, victims) in [("fill", [joiner, proposer]), ("bridge", [joiner, proposer])] {
            wait_for_step(&cluster, entry, step);
            for victim in victims {
                cluster.nodes[victim].kill();
                progress.wait_for(SOME);
                cluster.nodes[victim].restart();
                cluster.nodes[victim].client_soon();
            }
        }
        wait_for_owners(&cluster, entry, 4);
        progress.wait_for(SOME);
    });
    conclude("kill -9 in each step of a join", &mut cluster, groups).expect_all_done();
}

#[test]
fn a_node_that_is_gone_is_replaced_by_the_others() {
    let flags = [FLAGS, &["--replace-after", "10"]].concat();
    let mut cluster = Cluster::start_with(4, &flags);
    let groups = load::run(&through(&cluster, 0), |progress| {
        progress.wait_for(SOME);
        cluster.nodes[2].kill();
        wait_for_owners(&cluster, 0, 3);
        progress.wait_for(SOME);
        // The node may rejoin with its existing data.
        cluster.nodes[2].restart();
        wait_for_owners(&cluster, 0, 4);
        progress.wait_for(SOME);
    });
    conclude("a dead node is replaced and rejoins", &mut cluster, groups).expect_all_done();
}

/// Two of three nodes lose their disks and restart with their old IDs. No majority retains its state, so an
/// operator must force the recovery.
#[test]
fn a_ring_whose_majority_lost_its_disks_goes_on_when_a_person_says_so() {
    let mut cluster = Cluster::start_with(3, FLAGS);
    let mut client = cluster.client(0);
    (0..500).for_each(|key| assert_eq!(client.run(&format!("SET k:{key} v")), Reply::ok()));
    let (lost, seeds) = ([1, 2], seeds(&cluster.nodes));
    let ids = lost.map(|node| cluster.client(node).status("node"));
    lost.iter().for_each(|&node| cluster.nodes[node].kill());
    for (node, id) in lost.into_iter().zip(&ids) {
        cluster.nodes[node].lose_disk();
        cluster.nodes[node].start(&[&["--seeds", &seeds, "--node-id", id], FLAGS].concat());
    }
    cluster.wait_formed();
    let addresses = lost.map(|node| cluster.nodes[node].address().to_string());
    let recover =
        [&["topology", "recover", "--without"], &addresses.each_ref().map(String::as_str)[..]].concat();
    let output = cluster.nodes[0].operate(&recover);
    assert!(output.status.success(), "{output:?}");
    wait_for_owners(&cluster, 0, 3);
    for client in &mut cluster.clients() {
        (0..500).for_each(|key| assert_eq!(client.run(&format!("GET k:{key}")), Reply::bulk("v")));
    }
}

/// A coordinator is frozen while the other nodes change the ring without it. It resumes with an outdated
/// ring, and immediately receives requests.
#[test]
#[ignore = "long: make nightly"]
fn a_node_that_was_frozen_while_the_ring_changed_answers_nothing_old() {
    const SLEEPER: usize = 2;
    let mut cluster = Cluster::start_with(4, FLAGS);
    let key = |number| format!("slept:{number}");
    let write = |cluster: &Cluster, value| {
        let mut client = cluster.client(0);
        (0..200)
            .for_each(|number| assert_eq!(client.run(&format!("SET {} {value}", key(number))), Reply::ok()));
    };
    let groups = load::run(&through(&cluster, 0), |progress| {
        progress.wait_for(SOME);
        write(&cluster, "old");
        let mut asking: Vec<Client> = (0..8).map(|_| cluster.client(SLEEPER)).collect();
        cluster.nodes[SLEEPER].freeze();
        let remove = format!("GYRE TOPOLOGY LEAVE {} DEAD", cluster.nodes[SLEEPER].address());
        let is_noticed = || match cluster.client(0).run(&remove) {
            reply if reply == Reply::ok() => Ok(()),
            other => Err(other),
        };
        eventually_within(Duration::from_secs(60), "the frozen node is marked down and removed", is_noticed);
        wait_for_owners(&cluster, 0, 3);
        write(&cluster, "new");
        cluster.nodes[SLEEPER].thaw();
        let (mut answered, woken) = (0, Instant::now());
        while woken.elapsed() < Duration::from_secs(8) {
            let clients = asking.iter_mut().enumerate();
            let replies = clients.filter_map(|(at, client)| {
                client.try_run(&format!("GET {}", key(answered % 25 * 8 + at))).ok()
            });
            for reply in replies.collect::<Vec<_>>() {
                assert_ne!(reply, Reply::bulk("old"), "after {:?}", woken.elapsed());
                answered += 1;
            }
        }
        eprintln!("the thawed node sent {answered} replies");
        assert!(cluster.nodes[SLEEPER].wait_end().success(), "a node that has left must exit successfully");
        cluster.nodes.remove(SLEEPER);
        progress.wait_for(SOME);
    });
    conclude("SIGSTOP of a node during a whole ring transition", &mut cluster, groups).expect_all_done();
}

#[test]
#[ignore = "long: make nightly"]
fn nothing_moves_while_a_rack_is_away() {
    let flags = [FLAGS, &["--replace-after", "10"]].concat();
    let in_racks = |index: usize, dir: &Path, name: &str| {
        let mut node = Node::new(dir, name);
        node.set_environment("GYRE_RACK", ["a", "b", "c"][index % 3]);
        node
    };
    let mut cluster = Cluster::start_as(6, &flags, in_racks);
    let groups = load::run(&through(&cluster, 0), |progress| {
        progress.wait_for(SOME);
        let before = cluster.client(0).run("GYRE TOPOLOGY").field("epoch").cloned();
        let away = [2, 5];
        away.iter().for_each(|&node| cluster.nodes[node].kill());
        cluster.wait_noticed(&away);
        thread::sleep(Duration::from_secs(25));
        assert_eq!(ring(&cluster, 0), ("none".into(), 6), "a rack outage must not remove nodes");
        assert_eq!(cluster.client(0).run("GYRE TOPOLOGY").field("epoch").cloned(), before);
        away.iter().for_each(|&node| cluster.nodes[node].restart());
        cluster.wait_formed();
        progress.wait_for(SOME);
    });
    conclude("one rack down", &mut cluster, groups).expect_all_done();
}
