//! Tests client-side caching on a node that is partitioned from its peers, and therefore does not learn which
//! keys other clients write through those peers.

use std::time::{Duration, Instant};

use crate::network::Network;
use crate::processes::PRODUCTION_TIMEOUTS;
use crate::support::{Reply, eventually};

/// The default of `tracking-staleness-ms`: the longest time for which a client's cache entry may be stale.
const STALENESS_MAX: Duration = Duration::from_secs(1);

/// The push message that invalidates the keys in `names`, or the whole cache if `names` is null.
fn invalidation(names: Reply) -> Reply {
    Reply::Push(vec![Reply::bulk("invalidate"), names])
}

#[test]
fn an_isolated_node_invalidates_the_caches_of_its_clients() {
    let Some(network) = Network::start(3) else { return };
    let cluster = network.cluster(PRODUCTION_TIMEOUTS);
    let (mut reader, mut writer) = (cluster.client(0), cluster.client(1));
    reader.run("HELLO 3");
    assert_eq!(reader.run("CLIENT TRACKING ON"), Reply::ok());
    assert_eq!(writer.run("SET k old"), Reply::ok());
    assert_eq!(reader.run("GET k"), Reply::bulk("old"));
    network.cut(&[0], &[1, 2]);
    assert_eq!(writer.run("SET k new"), Reply::ok());
    let written_at = Instant::now();
    assert_eq!(reader.receive().unwrap(), invalidation(Reply::Array(vec![Reply::bulk("k")])));
    assert!(written_at.elapsed() < STALENESS_MAX, "the invalidation took {:?}", written_at.elapsed());
    network.heal();
    // Until the node has reconnected to its peers, it sends an invalidation right after the reply to every
    // read, so that the client does not cache the value.
    eventually("reads are cacheable again", || {
        reader.send_raw(b"GET k\r\nPING end\r\n").unwrap();
        let replies: Vec<Reply> =
            std::iter::from_fn(|| reader.receive().ok().filter(|reply| *reply != Reply::bulk("end")))
                .collect();
        if replies == [Reply::bulk("new")] { Ok(()) } else { Err(format!("{replies:?}")) }
    });
    assert_eq!(writer.run("SET k newer"), Reply::ok());
    assert_eq!(reader.receive().unwrap(), invalidation(Reply::Array(vec![Reply::bulk("k")])));
}
