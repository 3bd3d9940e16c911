//! Checks whether a node that `gyre dev` has started is ready, based on its reply to `CLUSTER INFO`.

use gyre_commands::error::ErrorCode;

use super::certificates::DevCertificates;
use crate::operator::status::{CliError, NodeClient};

/// Checks that the local node on `port` is ready to serve requests, and that its `CLUSTER INFO` reports at
/// least `expected_nodes` known nodes. If the node is not ready, the error gives the reason.
pub(super) fn check(port: u16, tls: Option<&DevCertificates>, expected_nodes: usize) -> Result<(), String> {
    let tls = tls.map(DevCertificates::client_options);
    let client = NodeClient { host: "127.0.0.1".into(), port, user: None, password: None, tls };
    match client.query(&["CLUSTER", "INFO"]) {
        Ok(reply) => {
            let text: String = redis::from_redis_value(reply).map_err(|error| error.to_string())?;
            check_cluster_info(&text, expected_nodes)
        }
        // The node responds but requires a password, so nothing more can be checked. Treat it as ready.
        Err(CliError::Node { code: ErrorCode::NoAuth, .. }) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

fn check_cluster_info(cluster_info: &str, expected_nodes: usize) -> Result<(), String> {
    let field = |name: &str| {
        let mut pairs = cluster_info.lines().filter_map(|line| line.split_once(':'));
        pairs.find(|(field, _)| *field == name).map_or("", |(_, value)| value.trim())
    };
    let state = field("cluster_state");
    if state != "ok" {
        return Err(format!("cluster_state is '{state}'"));
    }
    let known_nodes: usize = field("cluster_known_nodes").parse().unwrap_or(0);
    if known_nodes < expected_nodes {
        return Err(format!("the node knows only {known_nodes} of the {expected_nodes} nodes"));
    }
    // Gyre reports a slot as `pfail` if only a minority of the slot's replicas is up. That is the case while
    // the node is still connecting to its peers.
    let slots_without_quorum = field("cluster_slots_pfail");
    if slots_without_quorum == "0" {
        Ok(())
    } else {
        Err(format!("{slots_without_quorum} slots have no quorum yet"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_when_its_state_is_ok_and_it_knows_all_nodes() {
        let info = |state: &str, known_nodes: usize, pfail: usize| {
            format!(
                "cluster_state:{state}\r\ncluster_slots_pfail:{pfail}\r\ncluster_known_nodes:{known_nodes}\r\n"
            )
        };
        assert_eq!(check_cluster_info(&info("ok", 3, 0), 3), Ok(()));
        assert_eq!(
            check_cluster_info(&info("ok", 2, 0), 3),
            Err("the node knows only 2 of the 3 nodes".into())
        );
        assert_eq!(check_cluster_info(&info("ok", 3, 9), 3), Err("9 slots have no quorum yet".into()));
        assert_eq!(check_cluster_info(&info("fail", 3, 0), 3), Err("cluster_state is 'fail'".into()));
        assert!(check_cluster_info("", 1).is_err());
    }
}
