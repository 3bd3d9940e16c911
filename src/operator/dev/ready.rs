//! Checks whether a node that `gyre dev` has started is ready.

use gyre_commands::error::ErrorCode;

use super::certificates::DevCertificates;
use crate::operator::status::{CliError, NodeClient};

/// Checks that the local node on `port` is ready to serve requests, and that it considers at least
/// `expected_nodes` nodes up. If the node is not ready, the error gives the reason.
pub(super) fn check(port: u16, tls: Option<&DevCertificates>, expected_nodes: usize) -> Result<(), String> {
    let tls = tls.map(DevCertificates::client_options);
    let client = NodeClient { host: "127.0.0.1".into(), port, user: None, password: None, tls };
    match client.query(&["CLUSTER", "INFO"]) {
        Ok(reply) => {
            let text: String = redis::from_redis_value(reply).map_err(|error| error.to_string())?;
            let live_nodes = client.live_nodes().map_err(|error| error.to_string())?.len();
            check_cluster_info(&text, live_nodes, expected_nodes)
        }
        // The node responds but requires a password, so nothing more can be checked. Treat it as ready.
        Err(CliError::Node { code: ErrorCode::NoAuth, .. }) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

fn check_cluster_info(cluster_info: &str, live_nodes: usize, expected_nodes: usize) -> Result<(), String> {
    let field = |name: &str| {
        let mut pairs = cluster_info.lines().filter_map(|line| line.split_once(':'));
        pairs.find(|(field, _)| *field == name).map_or("", |(_, value)| value.trim())
    };
    let state = field("cluster_state");
    if state != "ok" {
        return Err(format!("cluster_state is '{state}'"));
    }
    // The state is already `ok` when the node has connected to a majority of the replicas.
    if live_nodes < expected_nodes {
        return Err(format!("the node is connected to only {live_nodes} of the {expected_nodes} nodes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_when_its_state_is_ok_and_all_nodes_are_up() {
        let info = |state: &str| format!("cluster_state:{state}\r\ncluster_known_nodes:3\r\n");
        assert_eq!(check_cluster_info(&info("ok"), 3, 3), Ok(()));
        assert_eq!(
            check_cluster_info(&info("ok"), 2, 3),
            Err("the node is connected to only 2 of the 3 nodes".into())
        );
        assert_eq!(check_cluster_info(&info("fail"), 3, 3), Err("cluster_state is 'fail'".into()));
        assert!(check_cluster_info("", 1, 1).is_err());
    }
}
