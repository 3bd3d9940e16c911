//! The startup banner: the summary that a node logs when it starts.

use crate::config::{Config, memory, peer_bind};
use crate::worker::node::Node;

/// Logs the node's identity, listening addresses, cache sizes and security warnings.
pub fn log(node: &Node) {
    let config = node.config.load();
    let peers = peer_bind(&config).map_or_else(|_| String::new(), |address| address.to_string());
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        pid = std::process::id(),
        node = %node.id,
        cluster_name = config.cluster_name,
        client_address = format!("{} port {}", config.bind, config.port),
        tls_port = config.tls_port,
        peer_address = format!("{peers} port {}", config.peer_port),
        http_port = config.http_port(),
        tls_http_port = config.tls_http_port,
        tls_cluster = config.tls_cluster,
        dir = %config.dir.display(),
        workers = config.workers,
        appendfsync = crate::config::table::show_fsync(&config.appendfsync),
        replication_factor = config.replication_factor,
        bootstrapped = node.is_bootstrapped(),
        "starting Gyre"
    );
    let (available_bytes, budget_bytes) = (memory::available_bytes(), config.cache_and_memtable_bytes());
    tracing::info!(
        system_memory_mb = available_bytes >> 20,
        budget_mb = budget_bytes >> 20,
        row_cache_mb = config.row_cache_size >> 20,
        block_cache_mb = config.block_cache_size >> 20,
        memtable_mb = config.memtable_size >> 20,
        "memory for caches and memtables"
    );
    if budget_bytes > available_bytes {
        tracing::warn!(
            "caches and memtables may exceed the available memory: reduce the `memory` setting, or any \
             cache or memtable size that is set explicitly"
        );
    }
    for warning in security_warnings(&config) {
        tracing::warn!("{warning}");
    }
}

/// Warnings about the node's security configuration.
fn security_warnings(config: &Config) -> Vec<String> {
    let mut security_warnings = Vec::new();
    let has_users = !config.aclfile.as_os_str().is_empty()
        || config.redis_conf.as_ref().is_some_and(|conf| !conf.users.is_empty());
    let is_exposed_without_password =
        !has_users && !config.bind.are_loopback() && config.requirepass.is_empty();
    if is_exposed_without_password && config.protected_mode {
        security_warnings
            .push("no password is set: clients from other machines are rejected (see protected-mode)".into());
    }
    if is_exposed_without_password && !config.protected_mode {
        security_warnings.push(format!(
            "no password is set and protected-mode is off: any client that can reach {} port {} can read and write all data",
            config.bind,
            config.client_port()
        ));
    }
    if !config.has_peer_authentication() && !config.seeds.is_empty() {
        security_warnings.push("no cluster-secret is set: only nodes on this machine can be peers".into());
    }
    security_warnings
}

#[cfg(test)]
mod tests {
    use gyre_cluster::topology::Endpoint;

    use super::*;
    use crate::config::{Addresses, SecretString};

    #[test]
    fn warnings_report_a_missing_password_or_cluster_secret() {
        let loopback_config =
            Config { bind: Addresses::parse("127.0.0.1 ::1").unwrap(), ..Config::default() };
        assert!(security_warnings(&loopback_config).is_empty());
        assert!(security_warnings(&Config::default())[0].contains("rejected"));
        let unprotected_config = Config { protected_mode: false, ..Config::default() };
        assert!(security_warnings(&unprotected_config)[0].contains("any client"));
        let with_password = Config { requirepass: SecretString::new("p"), ..Config::default() };
        assert!(security_warnings(&with_password).is_empty());
        let seeds = vec![Endpoint::new("localhost", 1)];
        assert!(security_warnings(&Config { seeds, ..with_password })[0].contains("cluster-secret"));
    }
}
