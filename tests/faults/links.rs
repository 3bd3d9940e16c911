//! Network faults: partitions, packet loss and delay. The tests use network namespaces, and are skipped with
//! a warning if the namespaces cannot be created.

use std::thread;
use std::time::Duration;

use crate::load;
use crate::network::Network;
use crate::processes::{PRODUCTION_TIMEOUTS, groups_at_one_and_quorum};
use crate::report::verify_and_report;
use crate::switch::LinkCondition;

/// A node closes a connection to a peer if it receives nothing within a timeout. `SHORT_PARTITION` is shorter
/// than that timeout, and `LONG_PARTITION` is longer.
const SHORT_PARTITION: Duration = Duration::from_secs(5);
const LONG_PARTITION: Duration = Duration::from_secs(15);
/// The number of operations that each group of clients completes between two steps of a scenario.
const OPERATIONS_PER_STEP: u64 = 60;

/// Runs three nodes under load, injects a network fault, and heals it after `duration`.
fn run_partition(scenario: &str, duration: Duration, inject: impl FnOnce(&Network)) {
    let Some(network) = Network::start(3) else { return };
    let mut cluster = network.cluster(PRODUCTION_TIMEOUTS);
    let groups = load::run(&groups_at_one_and_quorum(&cluster), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        inject(&network);
        thread::sleep(duration);
        network.heal();
        cluster.wait_until_ready();
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report(&format!("{scenario} for {} s", duration.as_secs()), &mut cluster, groups);
}

#[test]
fn isolating_a_node_loses_no_acknowledged_write() {
    run_partition("one of three nodes isolated", LONG_PARTITION, |network| network.cut(&[2], &[0, 1]));
}

#[test]
#[ignore = "long: make nightly"]
fn isolating_a_node_for_60_s_loses_no_acknowledged_write() {
    run_partition("one of three nodes isolated", Duration::from_secs(60), |network| {
        network.cut(&[2], &[0, 1]);
    });
}

#[test]
fn dropping_inbound_packets_of_a_node_loses_no_acknowledged_write() {
    run_partition("inbound packets of one node dropped", SHORT_PARTITION, |network| {
        network.cut_one_way(&[0, 1], &[2]);
    });
}

#[test]
fn dropping_outbound_packets_of_a_node_loses_no_acknowledged_write() {
    run_partition("outbound packets of one node dropped", SHORT_PARTITION, |network| {
        network.cut_one_way(&[2], &[0, 1]);
    });
}

/// Runs three nodes under load, and applies `condition` to all links between them until every group of
/// clients has completed `operation_count` operations.
fn run_degraded(scenario: &str, condition: LinkCondition, operation_count: u64) {
    let Some(network) = Network::start(3) else { return };
    let mut cluster = network.cluster(PRODUCTION_TIMEOUTS);
    let groups = load::run(&groups_at_one_and_quorum(&cluster), |progress| {
        progress.wait_for(OPERATIONS_PER_STEP);
        network.set_condition_on_all_links(condition);
        progress.wait_for(operation_count);
        network.heal();
        progress.wait_for(OPERATIONS_PER_STEP);
    });
    verify_and_report(scenario, &mut cluster, groups).assert_all_succeeded();
}

#[test]
fn five_percent_packet_loss_loses_no_acknowledged_write() {
    run_degraded(
        "5 % of packets lost",
        LinkCondition { loss_per_mille: 50, ..LinkCondition::default() },
        400,
    );
}

#[test]
fn a_delay_of_100_ms_loses_no_acknowledged_write() {
    let delay = Duration::from_millis(100);
    run_degraded(
        "100 ms added latency each way",
        LinkCondition { delay, ..LinkCondition::default() },
        OPERATIONS_PER_STEP,
    );
}
