//! The startup banner in the log.

use crate::config::{Config, memory, peer_bind};
use crate::worker::node::Node;

/// Logs the node's identity, listening addresses, memory budget and security warnings.
pub fn say(node: &Node) {
    let config = node.config.load();
    let peers = peer_bind(&config).map_or_else(|_| String::new(), |address| address.to_string());
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        pid = std::process::id(),
        node = %node.id,
        cluster = config.cluster_name,
        clients = format!("{} port {}", config.bind, config.port),
        tls_port = config.tls_port,
        peers = format!("{peers} port {}", config.peer_port),
        http_port = config.http_port(),
        tls_http_port = config.tls_http_port,
        tls_cluster = config.tls_cluster,
        dir = %config.dir.display(),
        workers = config.workers,
        appendfsync = crate::config::table::show_fsync(&config.appendfsync),
        replication_factor = config.replication_factor,
        formed = node.has_formed(),
        "starting Gyre"
    );
    let (available, taken) = (memory::available(), config.memory_taken());
    tracing::info!(
        available_mb = available >> 20,
        taken_mb = taken >> 20,
        row_cache_mb = config.row_cache_size >> 20,
        block_cache_mb = config.block_cache_size >> 20,
        memtable_mb = config.memtable_size >> 20,
        "memory for caches and memtables"
    );
    if taken > available {
        tracing::warn!(
            "caches and memtables may exceed the available memory: lower `memory`, or the sizes that are set explicitly"
        );
    }
    for remark in remarks(&config) {
        tracing::warn!("{remark}");
    }
}

/// Warnings about the node's security configuration.
fn remarks(config: &Config) -> Vec<String> {
    let mut remarks = Vec::new();
    let open = !config.bind.are_loopback() && config.requirepass.is_empty();
    if open && config.protected_mode {
        remarks.push(
            "no password is set: clients from other machines are rejected (see protected-mode)".into(),
        );
    }
    if open && !config.protected_mode {
        remarks.push(format!(
            "no password is set and protected-mode is off: any client that can reach {} port {} can read and write all data",
            config.bind,
            config.client_port()
        ));
    }
    if !config.are_peers_proven() && !config.seeds.is_empty() {
        remarks.push("no cluster-secret is set: only nodes on this machine can be peers".into());
    }
    remarks
}

#[cfg(test)]
mod tests {
    use gyre_cluster::topology::Endpoint;

    use super::*;
    use crate::config::{Addresses, Secret};

    #[test]
    fn remarks_name_what_is_unprotected() {
        let loopback = Config { bind: Addresses::parse("127.0.0.1 ::1").unwrap(), ..Config::default() };
        assert!(remarks(&loopback).is_empty());
        assert!(remarks(&Config::default())[0].contains("rejected"));
        let open = Config { protected_mode: false, ..Config::default() };
        assert!(remarks(&open)[0].contains("any client"));
        let guarded = Config { requirepass: Secret::new("p"), ..Config::default() };
        assert!(remarks(&guarded).is_empty());
        let seeds = vec![Endpoint::new("localhost", 1)];
        assert!(remarks(&Config { seeds, ..guarded })[0].contains("cluster-secret"));
    }
}
