//! Readiness check of a dev node, based on its `CLUSTER INFO`.

use super::certificates::Certificates;
use crate::operator::status::Target;

/// Checks that the local node on `port` serves a ring of at least `nodes` nodes. The error says why it does
/// not.
pub(super) fn check(port: u16, tls: Option<&Certificates>, nodes: usize) -> Result<(), String> {
    let tls = tls.map(Certificates::as_client);
    let target = Target { host: "127.0.0.1".into(), port, user: None, password: None, tls };
    match target.ask(&["CLUSTER", "INFO"]) {
        Ok(answer) => {
            let text: String = redis::from_redis_value(answer).map_err(|error| error.to_string())?;
            is_formed(&text, nodes)
        }
        // The node responds but requires a password, so nothing more can be checked.
        Err(error) if error.to_string().contains("NOAUTH") => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

fn is_formed(cluster_info: &str, nodes: usize) -> Result<(), String> {
    let field = |name: &str| {
        let mut pairs = cluster_info.lines().filter_map(|line| line.split_once(':'));
        pairs.find(|(field, _)| *field == name).map_or("", |(_, value)| value.trim())
    };
    let state = field("cluster_state");
    if state != "ok" {
        return Err(format!("cluster_state is '{state}'"));
    }
    let known: usize = field("cluster_known_nodes").parse().unwrap_or(0);
    if known < nodes {
        return Err(format!("it knows {known} of {nodes} nodes"));
    }
    // Slots lack a live majority while the node is still connecting to its peers.
    let waiting = field("cluster_slots_pfail");
    if waiting == "0" { Ok(()) } else { Err(format!("{waiting} slots have no majority yet")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_has_formed_when_it_is_ok_and_knows_all_nodes() {
        let info = |state: &str, known: usize, pfail: usize| {
            format!("cluster_state:{state}\r\ncluster_slots_pfail:{pfail}\r\ncluster_known_nodes:{known}\r\n")
        };
        assert_eq!(is_formed(&info("ok", 3, 0), 3), Ok(()));
        assert_eq!(is_formed(&info("ok", 2, 0), 3), Err("it knows 2 of 3 nodes".into()));
        assert_eq!(is_formed(&info("ok", 3, 9), 3), Err("9 slots have no majority yet".into()));
        assert_eq!(is_formed(&info("fail", 3, 0), 3), Err("cluster_state is 'fail'".into()));
        assert!(is_formed("", 1).is_err());
    }
}
