//! Sentinel discovery (`docs/coming-from-redis.md`). Every node acts as a sentinel, and names a healthy node as the master.
//!
//! All nodes accept writes, so no election is needed, and nodes may briefly disagree without harm.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_cluster::node::NodeId;
use gyre_commands::args::printable;
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, Reply};

use super::cluster::{self, view::AdvertisedNode};
use crate::client::context::SyncCommandContext;
use crate::client::shared::SharedState;
use crate::client::{channels, health};
use crate::worker::Worker;
use crate::worker::node::Node;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A node that has returned must stay healthy for this long before clients are moved back to it.
const STABLE_DURATION: Duration = Duration::from_secs(30);
/// How long a change of the master remains unannounced. After a crash, clients reconnect by themselves within this time,
/// and ioredis gives up for good if it receives `+switch-master` while it is reconnecting.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(1);

/// `ROLE`.
pub fn role() -> Reply {
    Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())])
}

/// The healthy nodes of the ring. There are none if this node is cut off, so that its clients ask another sentinel.
fn healthy_nodes(node: &Node) -> Vec<NodeId> {
    let ring = node.local_ring();
    let is_healthy = |id: &NodeId| {
        if *id == node.id {
            health::startup_wait_reason(node).is_none()
        } else {
            node.peers.is_up(*id) && !node.is_unresponsive(*id)
        }
    };
    let healthy = Vec::from_iter(ring.members().iter().copied().filter(is_healthy));
    if 2 * healthy.len() >= ring.members().len() { healthy } else { Vec::new() }
}

/// Chooses the healthy node with the lowest ID as the master, and tells this node's subscribers when that changes. Never returns.
pub async fn watch_master(worker: Rc<Worker>, shared: Arc<SharedState>) {
    let (node, mut failed_at, mut previous) = (worker.node(), BTreeMap::new(), Vec::new());
    // The first master that was replaced since the last announcement, and when the next one is due.
    let mut unannounced: Option<(NodeId, Instant)> = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let healthy = healthy_nodes(node);
        let master = healthy.iter().copied().min_by_key(|id| (failed_at.contains_key(id), *id));
        failed_at.retain(|id, at: &mut Instant| {
            if !healthy.contains(id) {
                *at = Instant::now();
            }
            at.elapsed() < STABLE_DURATION
        });
        failed_at.extend(previous.iter().filter(|id| !healthy.contains(id)).map(|id| (*id, Instant::now())));
        previous = healthy;
        let replaced = master.and_then(|new| shared.sentinel_master.lock().replace(new));
        if let Some(old) = replaced.filter(|old| Some(*old) != master) {
            unannounced =
                Some((unannounced.map_or(old, |(first, _)| first), Instant::now() + ANNOUNCEMENT_DELAY));
        }
        let Some((old, _)) = unannounced.take_if(|(_, due)| master.is_some() && *due <= Instant::now())
        else {
            continue;
        };
        let address = |id| {
            let topology = node.topology.load();
            let address = &(**topology).as_ref()?.members.get(&id)?.client_addr;
            Some(format!("{} {}", address.host, address.port))
        };
        let Some((old, new)) = address(old).zip(master.and_then(address)) else { continue };
        for name in worker.config().sentinel_master_names.split_whitespace() {
            channels::publish_locally(
                &worker,
                &shared,
                b"+switch-master",
                format!("{name} {old} {new}").as_bytes(),
            );
        }
    }
}

/// `SENTINEL subcommand [master-name]`.
pub fn sentinel(cx: &SyncCommandContext<'_>, args: Args<'_>) -> CommandResult {
    let (view, config, healthy) = (cluster::view(cx), cx.node.config.load(), healthy_nodes(cx.node));
    let names = config.sentinel_master_names.split_whitespace();
    let name = names
        .clone()
        .find(|name| name.as_bytes() == args.arg(2))
        .ok_or(CommandError::text("ERR No such master with that name"));
    let master_id = healthy.iter().min().map(|&lowest| {
        Some(*cx.shared.sentinel_master.lock().get_or_insert(lowest))
            .filter(|id| healthy.contains(id))
            .unwrap_or(lowest)
    });
    let master = master_id.and_then(|id| view.node(id));
    let describe_master = |name| {
        let numbers = [
            ("num-slaves", 0),
            ("num-other-sentinels", view.nodes.len().saturating_sub(1)),
            ("quorum", view.nodes.len() / 2 + 1),
        ];
        let fields = describe(
            master.or(view.node(view.myself))?,
            name,
            if master.is_some() { "master" } else { "master,s_down,o_down" },
        );
        Some(Reply::map(
            fields.chain(numbers.map(|(field, number)| (field, Reply::text(number.to_string())))),
        ))
    };
    Ok(match (&args.arg(1).to_ascii_lowercase()[..], args.len()) {
        (b"masters", 2) => Reply::Array(names.filter_map(describe_master).collect()),
        (b"master", 3) => describe_master(name?).unwrap_or(Reply::NullArray),
        (b"get-master-addr-by-name" | b"get-primary-addr-by-name", 3) => {
            name.ok().and(master).map_or(Reply::NullArray, |master| {
                Reply::Array(vec![Reply::text(&master.host), Reply::text(master.port.to_string())])
            })
        }
        (b"sentinels", 3) => {
            name?;
            let describe_peer = |peer: &AdvertisedNode| {
                Reply::map(describe(
                    peer,
                    &peer.id.to_string(),
                    if peer.is_up { "sentinel" } else { "sentinel,s_down,disconnected" },
                ))
            };
            Reply::Array(view.nodes.iter().filter(|peer| peer.id != view.myself).map(describe_peer).collect())
        }
        (b"replicas" | b"slaves", 3) => name.map(|_| Reply::Array(Vec::new()))?,
        (b"ckquorum", 3) if master.is_some() => {
            name.map(|_| Reply::simple(format!("OK {} usable Sentinels", healthy.len())))?
        }
        (b"ckquorum", 3) => {
            return Err(CommandError::text("NOQUORUM this node reaches fewer than half of the nodes"));
        }
        (b"myid", 2) => Reply::text(view.myself.to_string()),
        _ => {
            return Err(text_error(format!(
                "ERR unknown subcommand or wrong number of arguments for '{}'. Gyre supports only Sentinel's discovery commands",
                printable(args.arg(1))
            )));
        }
    })
}

fn describe(
    node: &AdvertisedNode,
    name: &str,
    flags: &str,
) -> impl Iterator<Item = (&'static str, Reply)> + use<> {
    let (port, id) = (node.port.to_string(), node.id.to_string());
    [("name", name), ("ip", &node.host), ("port", &port), ("runid", &id), ("flags", flags)]
        .map(|(field, text)| (field, Reply::text(text)))
        .into_iter()
}
