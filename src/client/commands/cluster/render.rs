//! Renders an [`AdvertisedCluster`] for `CLUSTER NODES`, `SLOTS`, `SHARDS` and `INFO`, in the formats of
//! Redis 7.2.

use std::fmt::Write;

use gyre_protocol::Reply;

use crate::client::commands::cluster::view::{AdvertisedCluster, AdvertisedNode, AdvertisedRange};

/// `CLUSTER NODES`.
pub fn nodes(view: &AdvertisedCluster) -> Reply {
    let lines: Vec<String> = view.nodes.iter().map(|node| node_line(view, node)).collect();
    Reply::verbatim(lines.concat())
}

/// The line of `CLUSTER NODES` that describes one node:
/// `id host:port@peer-port flags master ping pong epoch link slots…`. The ping and pong times are 0, because
/// Gyre does not use Redis's cluster bus.
fn node_line(view: &AdvertisedCluster, node: &AdvertisedNode) -> String {
    let AdvertisedNode { id, host, port, peer_port, .. } = node;
    let (flags, link) = match (*id == view.myself, node.is_up) {
        (true, _) => ("myself,master", "connected"),
        (false, true) => ("master", "connected"),
        (false, false) => ("master,fail", "disconnected"),
    };
    let mut line = format!("{id} {host}:{port}@{peer_port} {flags} - 0 0 {} {link}", view.epoch);
    for (first, last) in &node.ranges {
        // Writing to a string cannot fail.
        let _infallible =
            if first == last { write!(line, " {first}") } else { write!(line, " {first}-{last}") };
    }
    line.push('\n');
    line
}

/// `CLUSTER SLOTS`: lists one node per slot range.
pub fn slots(view: &AdvertisedCluster) -> Reply {
    let entry = |range: &AdvertisedRange| {
        let node = view.nodes.get(range.node_index)?;
        let endpoint = Reply::Array(vec![
            Reply::text(node.host.as_str()),
            Reply::Integer(node.port.into()),
            Reply::text(node.id.to_string()),
            Reply::Map(Vec::new()),
        ]);
        Some(Reply::Array(vec![
            Reply::Integer(range.first.into()),
            Reply::Integer(range.last.into()),
            endpoint,
        ]))
    };
    Reply::Array(view.ranges.iter().filter_map(entry).collect())
}

/// `CLUSTER SHARDS`: lists each node as a separate shard.
pub fn shards(view: &AdvertisedCluster) -> Reply {
    let shard = |node: &AdvertisedNode| {
        let slots = node.ranges.iter().flat_map(|(first, last)| [first, last]);
        Reply::map([
            ("slots", Reply::Array(slots.map(|slot| Reply::Integer((*slot).into())).collect())),
            ("nodes", Reply::Array(vec![shard_node(node)])),
        ])
    };
    Reply::Array(view.nodes.iter().map(shard).collect())
}

fn shard_node(node: &AdvertisedNode) -> Reply {
    let tls_port = (node.tls_port != 0).then(|| ("tls-port", Reply::Integer(node.tls_port.into())));
    let fields = [
        ("id", Reply::text(node.id.to_string())),
        ("port", Reply::Integer(node.port.into())),
        ("ip", Reply::text(node.host.as_str())),
        ("endpoint", Reply::text(node.host.as_str())),
        ("role", Reply::text("master")),
        ("replication-offset", Reply::Integer(0)),
        ("health", Reply::text(if node.is_up { "online" } else { "fail" })),
    ];
    Reply::map(fields.into_iter().chain(tls_port))
}

/// `CLUSTER INFO`. A slot counts as `ok` if a majority of its replicas is up, as `pfail` if only a minority
/// is up (the slot can still be served at level ONE), and as `fail` if none is up. `cluster_state` is `fail`
/// if any slot is not `ok`, or if `is_ready` is false. A node is ready once it has compared its clock with
/// its peers' clocks and loaded the ACL users.
pub fn info(view: &AdvertisedCluster, is_ready: bool) -> Reply {
    let coverage = view.coverage;
    let serving_node_count = view.nodes.iter().filter(|node| !node.ranges.is_empty()).count();
    Reply::verbatim(format!(
        "cluster_state:{}\r\ncluster_slots_assigned:{}\r\ncluster_slots_ok:{}\r\ncluster_slots_pfail:{}\r\n\
         cluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{serving_node_count}\r\ncluster_current_epoch:{}\r\n\
         cluster_my_epoch:{}\r\n",
        if view.has_quorum_for_every_slot() && is_ready { "ok" } else { "fail" },
        coverage.assigned_slots,
        coverage.majority_slots,
        coverage.minority_slots,
        coverage.unavailable_slots,
        view.nodes.len(),
        view.epoch,
        view.epoch,
    ))
}

#[cfg(test)]
mod tests {
    use gyre_cluster::node::NodeId;

    use super::*;
    use crate::client::commands::cluster::view::tests::view;

    fn text(reply: &Reply) -> String {
        match reply {
            Reply::Verbatim { text, .. } => String::from_utf8(text.clone()).unwrap(),
            other => panic!("not a text reply: {other:?}"),
        }
    }

    #[test]
    fn a_dead_node_is_flagged_and_shown_without_slots() {
        let (view, _) = view(3, &[2]);
        let text = text(&nodes(&view));
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 3);
        let dead_id = NodeId(2);
        assert!(
            lines.contains(&&*format!("{dead_id} 127.0.0.1:7002@17002 master,fail - 0 0 4 disconnected"))
        );
        let own_line = lines.iter().find(|line| line.contains("myself,master")).unwrap();
        assert!(
            own_line
                .starts_with(&format!("{} 127.0.0.1:7001@17001 myself,master - 0 0 4 connected ", NodeId(1)))
        );
        assert!(lines.iter().filter(|line| !line.contains("fail")).all(|line| line.split(' ').count() > 8));
    }

    #[test]
    fn a_single_slot_is_shown_as_a_number_and_consecutive_slots_as_a_range() {
        let (mut view, _) = view(1, &[]);
        view.nodes[0].ranges = vec![(0, 0), (2, 5)];
        assert!(text(&nodes(&view)).ends_with("connected 0 2-5\n"));
    }

    #[test]
    fn cluster_slots_lists_one_node_per_range() {
        let (view, _) = view(3, &[2, 3]);
        assert_eq!(
            slots(&view),
            Reply::Array(vec![Reply::Array(vec![
                Reply::Integer(0),
                Reply::Integer(16383),
                Reply::Array(vec![
                    Reply::text("127.0.0.1"),
                    Reply::Integer(7001),
                    Reply::text(NodeId(1).to_string()),
                    Reply::Map(Vec::new()),
                ]),
            ])])
        );
    }

    #[test]
    fn cluster_shards_reports_which_nodes_are_online() {
        let (view, _) = view(3, &[3]);
        let Reply::Array(shards) = shards(&view) else { panic!("expected an array") };
        let coverage: Vec<String> = shards
            .iter()
            .map(|shard| format!("{shard:?}"))
            .map(|shard| if shard.contains(&format!("{:?}", b"online")) { "online" } else { "fail" }.into())
            .collect();
        assert_eq!(coverage, ["online", "online", "fail"]);
    }

    #[test]
    fn cluster_info_reports_ok_only_if_every_slot_has_a_quorum_and_the_node_is_ready() {
        let (healthy_view, _) = view(3, &[2]);
        let lines = text(&info(&healthy_view, true));
        for line in [
            "cluster_state:ok",
            "cluster_slots_assigned:16384",
            "cluster_slots_ok:16384",
            "cluster_known_nodes:3",
            "cluster_size:2",
            "cluster_my_epoch:4",
        ] {
            assert!(lines.contains(&format!("{line}\r\n")), "{line}");
        }
        let (view_without_quorum, _) = view(6, &[2, 3, 4]);
        for (view, is_ready) in [(&view_without_quorum, true), (&healthy_view, false)] {
            assert!(text(&info(view, is_ready)).starts_with("cluster_state:fail\r\n"));
        }
    }
}
