//! Tests the shopping cart example of the Dynamo paper: clients on the two sides of a network partition add
//! different items to the same cart, and no item is lost.

use crate::network::Network;
use crate::processes::PRODUCTION_TIMEOUTS;
use crate::support::cart::{CartCluster, NetworkEvent, Side, run_cart_example};
use crate::support::{Client, Cluster, eventually_equals};
use crate::verify::pending_hints;

/// `LEFT` and `RIGHT` are the indices of the nodes on the two sides of the partition.
const LEFT: &[usize] = &[0, 1];
const RIGHT: &[usize] = &[2, 3, 4];
/// The number of keys that `wait_until_serving` tries on each node. Each key is tried on a new connection, so
/// that the requests reach all of the node's workers.
const PROBE_KEYS: usize = 20;

struct PartitionedCluster<'a> {
    network: &'a Network,
    cluster: Cluster,
}

impl CartCluster for PartitionedCluster<'_> {
    fn client(&mut self, side: Side) -> Client {
        self.cluster.client(match side {
            Side::Left => LEFT[1],
            Side::Any => RIGHT[0],
            Side::Right => RIGHT[1],
        })
    }

    fn apply_event(&mut self, event: NetworkEvent) {
        match event {
            NetworkEvent::Partition => {
                self.network.cut(LEFT, RIGHT);
                for (side, other_side) in [(LEFT, RIGHT), (RIGHT, LEFT)] {
                    for node in side {
                        let node = &self.cluster.nodes[*node];
                        eventually_equals("the other side is marked down", &other_side.len(), || {
                            node.down_count()
                        });
                    }
                }
                self.wait_until_serving();
            }
            NetworkEvent::Heal => {
                self.network.heal();
                self.cluster.wait_until_ready();
                eventually_equals("all hints are delivered", &0, || pending_hints(&self.cluster));
            }
        }
    }
}

impl PartitionedCluster<'_> {
    /// Waits until every worker of every node has detected the partition. A request that is sent earlier may
    /// time out, which would fail the test, because the cart example, unlike a real client, does not retry.
    fn wait_until_serving(&self) {
        for node in &self.cluster.nodes {
            eventually_equals("both sides serve requests", &PROBE_KEYS, || {
                let is_served = |probe: &usize| {
                    let mut client = node.client();
                    client.run(&format!("VC.GET probe:{probe}")).error().is_empty()
                        && client.run(&format!("INCR probe:{probe}")).error().is_empty()
                };
                (0..PROBE_KEYS).filter(is_served).count()
            });
        }
    }
}

#[test]
fn both_sides_of_a_partition_add_to_one_cart_and_no_item_is_lost() {
    let Some(network) = Network::start(5) else { return };
    let cluster = network.cluster(PRODUCTION_TIMEOUTS);
    run_cart_example(&mut PartitionedCluster { network: &network, cluster });
}
