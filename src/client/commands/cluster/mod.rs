//! The `CLUSTER` subcommands, which describe the cluster to Redis Cluster clients. Every node appears as a
//! master, no slot is ever shown as migrating, and no node ever replies with `MOVED`.

pub mod render;
pub mod view;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::node::NodeId;
use gyre_cluster::ring::Ring;
use gyre_cluster::topology::{Member, Topology};
use gyre_commands::args::{parse_text, printable};
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply};
use gyre_storage::key::slot_of;
use view::{AdvertisedCluster, AdvertisedNode};

use crate::client::context::SyncCommandContext;
use crate::client::health;

/// `CLUSTER INFO`.
pub fn info(cx: &SyncCommandContext<'_>) -> Reply {
    render::info(&view(cx), health::startup_wait_reason(cx.node).is_none())
}

/// `CLUSTER NODES`.
pub fn nodes(cx: &SyncCommandContext<'_>) -> Reply {
    render::nodes(&view(cx))
}

/// `CLUSTER SLOTS`.
pub fn slots(cx: &SyncCommandContext<'_>) -> Reply {
    render::slots(&view(cx))
}

/// `CLUSTER SHARDS`.
pub fn shards(cx: &SyncCommandContext<'_>) -> Reply {
    render::shards(&view(cx))
}

/// `CLUSTER MYID` and `CLUSTER MYSHARDID`. Both return the node ID, because each node is advertised as a
/// separate shard.
pub fn myid(cx: &SyncCommandContext<'_>) -> Reply {
    Reply::text(cx.node.id.to_string())
}

/// `CLUSTER KEYSLOT key`.
pub fn keyslot(args: Args<'_>) -> Reply {
    Reply::Integer(slot_of(args.arg(2)).into())
}

/// `CLUSTER LINKS`: returns one entry for each live peer. Each worker of this node has its own link to the
/// peer, and the entry summarizes all of those links.
pub fn links(cx: &SyncCommandContext<'_>) -> Reply {
    let link = |(id, queued_bytes): (NodeId, usize)| {
        Reply::map([
            ("direction", Reply::text("to")),
            ("node", Reply::text(id.to_string())),
            ("create-time", Reply::Integer(0)),
            ("events", Reply::text("rw")),
            ("send-buffer-allocated", Reply::count(queued_bytes)),
            ("send-buffer-used", Reply::count(queued_bytes)),
        ])
    };
    let peers = cx.node.peers.snapshot().into_iter();
    Reply::Array(
        peers
            .filter(|(_, is_up, _)| *is_up)
            .map(|(id, _, traffic)| link((id, traffic.queued_bytes())))
            .collect(),
    )
}

/// `CLUSTER COUNT-FAILURE-REPORTS id`: 1 if this node considers the node `id` down, and 0 otherwise. Unlike
/// in Redis, failure reports from other nodes are not collected.
pub fn count_failure_reports(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    let view = view(cx);
    let node = find_node(&view, args.arg(2))?;
    Ok(Reply::Integer(i64::from(!node.is_up)))
}

/// `CLUSTER REPLICAS id`: always empty, because Gyre has no replicas in Redis's sense, that is, nodes that
/// mirror another node.
pub fn replicas(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    find_node(&view(cx), args.arg(2))?;
    Ok(Reply::Array(Vec::new()))
}

/// Finds the member with the 40-digit node ID `id`.
fn find_node<'v>(view: &'v AdvertisedCluster, id: &[u8]) -> Result<&'v AdvertisedNode, CommandError> {
    parse_text(id)
        .and_then(|id| view.node(id))
        .ok_or_else(|| text_error(format!("ERR Unknown node {}", printable(id))))
}

/// The inputs from which a view (an [`AdvertisedCluster`]) was built. The ring and the topology are
/// identified by pointer, so comparing two cache keys does not compare their contents.
#[derive(PartialEq)]
struct ViewCacheKey {
    ring: *const Ring,
    topology: *const Option<Topology>,
    /// For each current member, whether it is up.
    is_member_up: Vec<bool>,
    /// Whether the view is for clients that use TLS.
    uses_tls: bool,
}

/// A cached view. `_pinned` keeps alive the ring and the topology from which the view was built. Otherwise a
/// newer ring or topology could be allocated at an address in `cache_key`, and be mistaken for the old one.
struct CachedView {
    cache_key: ViewCacheKey,
    _pinned: (Arc<Ring>, Arc<Option<Topology>>),
    view: Rc<AdvertisedCluster>,
}

thread_local! {
    /// The latest view that this worker has built. It is cached because clients request the slot assignment
    /// far more often than the cluster changes.
    static LATEST: RefCell<Option<CachedView>> = const { RefCell::new(None) };
}

/// The current view of the cluster, rebuilt only if its inputs have changed.
pub fn view(cx: &SyncCommandContext<'_>) -> Rc<AdvertisedCluster> {
    let (ring, topology) = (cx.node.local_ring(), cx.node.topology.load_full());
    let members: Vec<&Member> = topology
        .as_ref()
        .as_ref()
        .map(|topology| topology.current_members().filter(|member| !cx.node.is_remote(member.id)).collect())
        .unwrap_or_default();
    let is_member_up: Vec<bool> = members.iter().map(|member| cx.node.peers.is_up(member.id)).collect();
    let uses_tls = uses_tls(cx);
    let cache_key =
        ViewCacheKey { ring: Arc::as_ptr(&ring), topology: Arc::as_ptr(&topology), is_member_up, uses_tls };
    LATEST.with_borrow_mut(|latest| {
        if let Some(cached) = latest.as_ref().filter(|cached| cached.cache_key == cache_key) {
            return Rc::clone(&cached.view);
        }
        let epoch = topology.as_ref().as_ref().map_or(0, |topology| topology.plan.epoch);
        let nodes = if members.is_empty() {
            vec![standalone_node(cx)]
        } else {
            advertised_nodes(&members, &cache_key)
        };
        let view = Rc::new(AdvertisedCluster::build(nodes, cx.node.id, &ring, epoch));
        // Do not cache the view until the cluster has been bootstrapped. Until then, the view contains the
        // address that this particular client connected to.
        *latest = topology.is_some().then(|| {
            let pinned = (Arc::clone(&ring), Arc::clone(&topology));
            CachedView { cache_key, _pinned: pinned, view: Rc::clone(&view) }
        });
        view
    })
}

/// Whether the client is connected to the TLS port.
fn uses_tls(cx: &SyncCommandContext<'_>) -> bool {
    !cx.client.is_on_unix_socket() && cx.client.local_address.port() == cx.node.config.load().tls_port
}

fn advertised_nodes(members: &[&Member], cache_key: &ViewCacheKey) -> Vec<AdvertisedNode> {
    let advertise = |(member, is_up): (&&Member, &bool)| AdvertisedNode {
        id: member.id,
        host: member.client_addr.host.clone(),
        port: if cache_key.uses_tls && member.tls_port != 0 {
            member.tls_port
        } else {
            member.client_addr.port
        },
        tls_port: member.tls_port,
        peer_port: member.peer_addr.port,
        is_up: *is_up,
        ranges: Vec::new(),
    };
    members.iter().zip(&cache_key.is_member_up).map(advertise).collect()
}

/// Describes this node before bootstrap, when there is no list of members yet. Unless `announce-host` is set,
/// the advertised host is the address that the client connected to.
fn standalone_node(cx: &SyncCommandContext<'_>) -> AdvertisedNode {
    let config = cx.node.config.load();
    let tls_port = config.announce_tls_port.unwrap_or(config.tls_port);
    let port = config.announce_port.unwrap_or(config.client_port());
    AdvertisedNode {
        id: cx.node.id,
        host: config.announce_host.clone().unwrap_or_else(|| cx.client.local_address.ip().to_string()),
        port: if uses_tls(cx) { tls_port } else { port },
        tls_port,
        peer_port: config.announce_peer_port.unwrap_or(config.peer_port),
        is_up: true,
        ranges: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;

    #[test]
    fn find_node_accepts_only_the_id_of_a_member() {
        let (view, _) = view::tests::view(3, &[]);
        let id = NodeId(2).to_string();
        assert_eq!(find_node(&view, id.as_bytes()).unwrap().id, NodeId(2));
        for id in [&b"abc"[..], NodeId(9).to_string().as_bytes(), b"\xff"] {
            let Err(CommandError::Text(text)) = find_node(&view, id) else { panic!("expected an error") };
            assert_eq!(text, format!("ERR Unknown node {}", String::from_utf8_lossy(id)));
        }
    }

    #[test]
    fn keyslot_uses_the_hash_tag() {
        let slot = |key: &str| keyslot(["CLUSTER", "KEYSLOT", key].iter().collect::<OwnedArgs>().args());
        assert_eq!(slot("a"), Reply::Integer(15495));
        assert_eq!(slot("{a}b"), slot("a"));
    }
}
