//! Maintains this worker's outbound link to every member. Seeds are dialed until the cluster has
//! bootstrapped, and whenever a member is unreachable: it may have a new address that a seed knows.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::control::{Input, SeedNews};
use gyre_cluster::handshake::HandshakeError;
use gyre_cluster::node::NodeId;
use gyre_cluster::topology::Endpoint;
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::net::Stream;
use crate::peer::link::{self, Link};
use crate::worker::Worker;
use crate::worker::links::greet::{self, GreetError};
use crate::worker::links::receive::{Direction, read_frames};

const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);
/// Initial reconnect delay, which doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The destination of a dial task.
pub enum Target {
    /// A seed, by its index in the settings.
    Seed(usize),
    /// A member, at its address in the topology.
    Member(NodeId),
    /// A new node discovered through a seed, at the address that it advertised.
    Fresh(NodeId, String),
}

/// Spawns a dial task for each member that `worker` does not dial yet.
pub(super) fn members(worker: &Rc<Worker>) {
    let topology = worker.node().topology.load();
    let Some(topology) = topology.as_ref() else { return };
    for member in topology.present() {
        if member.id != worker.node().id && worker.dialled.borrow_mut().insert(member.id) {
            spawn_local(keep(Rc::clone(worker), Target::Member(member.id)));
        }
    }
}

/// Keeps a link to `target` open, reconnecting for as long as the target is needed.
pub async fn keep(worker: Rc<Worker>, target: Target) {
    let mut retry = RETRY_MIN;
    let mut last_error = String::new();
    // The node that was found at the seed's address.
    let mut leads_to = None;
    if matches!(target, Target::Seed(_)) && worker.node().has_formed() {
        // Try the members first: their addresses are most likely unchanged.
        tokio::time::sleep(RETRY_MAX).await;
    }
    while let Some(address) = address(&worker, &target) {
        if worker.node().stopping.load(Ordering::Acquire) {
            return;
        }
        let is_linked = |id| worker.is_connected(id);
        let is_needless = match target {
            Target::Member(id) | Target::Fresh(id, _) => is_linked(id),
            Target::Seed(_) => {
                // Dial each seed once even if all members are connected: another process with this node's ID
                // may be running there.
                let is_known = leads_to.is_some_and(|id| is_linked(id) || !is_any_missing(&worker));
                worker.node().has_formed() && is_known
            }
        };
        if !is_needless {
            match connect(&worker, &address, &target).await {
                Ok(()) => (retry, last_error) = (RETRY_MIN, String::new()),
                Err(GreetError::Linked(id)) => leads_to = Some(id),
                Err(GreetError::Handshake(HandshakeError::SelfConnection)) => {
                    if let (Target::Seed(seed), Some(plane)) = (target, worker.control_plane()) {
                        plane.take(Input::Seed { seed, news: SeedNews::IsSelf });
                    }
                    return;
                }
                Err(error) => {
                    // Log each new error once, not on every attempt.
                    let text = error.to_string();
                    if text != last_error {
                        tracing::info!(address, error = %text, "cannot connect to a peer yet, retrying");
                        if let (Target::Seed(seed), Some(plane)) = (&target, worker.control_plane()) {
                            plane.take(Input::Seed { seed: *seed, news: SeedNews::Failed(text.clone()) });
                        }
                        last_error = text;
                    }
                }
            }
        }
        pause(&worker, &target, retry).await;
        retry = (retry * 2).min(RETRY_MAX);
    }
}

/// Waits before the next attempt: for `delay_max`, or until the peer connects to this node, which it does as
/// soon as it is back.
async fn pause(worker: &Worker, target: &Target, at_most: Duration) {
    let greetings = || match target {
        Target::Member(id) | Target::Fresh(id, _) => worker.node().peers.greetings(*id),
        Target::Seed(_) => 0,
    };
    let (before, mut waited) = (greetings(), Duration::ZERO);
    while waited < at_most && greetings() == before {
        let step = RETRY_MIN.min(at_most - waited);
        tokio::time::sleep(step).await;
        waited += step;
    }
}

/// Whether any member lacks a link from this worker.
fn is_any_missing(worker: &Worker) -> bool {
    let topology = worker.node().topology.load();
    let Some(topology) = topology.as_ref() else { return false };
    topology.present().any(|member| member.id != worker.node().id && !worker.is_connected(member.id))
}

/// The current address of `target`, or `None` once it should no longer be dialed.
fn address(worker: &Worker, target: &Target) -> Option<String> {
    let node = worker.node();
    match target {
        Target::Seed(index) => worker.config().seeds.get(*index).map(Endpoint::to_string),
        Target::Fresh(_, address) => (!node.has_formed()).then(|| address.clone()),
        Target::Member(id) => {
            let topology = node.topology.load();
            let member = topology.as_ref().as_ref()?.present().find(|member| member.id == *id)?;
            Some(member.peer_addr.to_string())
        }
    }
}

/// Opens a connection, with TLS if `tls-cluster` is on.
async fn open(worker: &Worker, address: &str) -> Result<Stream, GreetError> {
    let connecting = TcpStream::connect(address);
    let socket =
        tokio::time::timeout(CONNECT_TIME_MAX, connecting).await.map_err(|_| GreetError::Silent)??;
    link::prepare(&socket)?;
    let credentials = worker.node().tls.load();
    let Some(peers) = credentials.as_ref().and_then(|credentials| credentials.peers.as_ref()) else {
        return Ok(Stream::Plain(socket));
    };
    let name = ServerName::IpAddress(socket.peer_addr()?.ip().into());
    let stream = greet::bounded(async { Ok(peers.dial.connect(name, socket).await?) }).await?;
    Ok(Stream::Tls(Box::new(TlsStream::Client(stream))))
}

/// Connects, performs the handshake, and reads from the link until it closes.
async fn connect(worker: &Rc<Worker>, address: &str, target: &Target) -> Result<(), GreetError> {
    let mut stream = open(worker, address).await?;
    let may_be_known = matches!(target, Target::Seed(_)) && worker.node().has_formed();
    let is_needless = |id| may_be_known && worker.is_connected(id);
    let (peer, rest) = greet::dialled(&mut stream, worker, &is_needless).await?;
    let id = peer.identity.node;
    if is_needless(id) {
        return Err(GreetError::Linked(id));
    }
    if worker.node().has_lapsed(peer.identity.node, peer.identity.incarnation) {
        return Err(GreetError::Lapsed);
    }
    let (read, write) = stream.split();
    let link = Link::to(&peer, write, &worker.node().peers);
    let number = worker.step(|turn| {
        if turn.shell.outboxes.connect(Rc::clone(&link)) {
            // Replies outstanding on the replaced link are lost.
            turn.core.peer_down(turn.shell, turn.now, id);
        }
        turn.core.peer_up(turn.shell, id);
        turn.worker.clients().introduce(turn, id);
        turn.shell.outboxes.number(Rc::clone(&link))
    });
    if let Some(plane) = worker.control_plane() {
        plane.linked(&peer, target);
    }
    if worker.node().peers.connected(id, peer.identity.instance) {
        tracing::info!(peer = %id, address, "peer is up");
    }
    let reason = read_frames(worker, read, rest, &peer, Direction::Ours(number)).await;
    link.close();
    let is_lost = worker.step(|turn| {
        turn.shell.outboxes.forget(number);
        let was_in_use = turn.shell.outboxes.disconnect(&link);
        if was_in_use {
            turn.core.peer_down(turn.shell, turn.now, id);
        }
        was_in_use
    });
    if let Some(plane) = worker.control_plane() {
        plane.unlinked(id, target, is_lost);
    }
    if worker.node().peers.disconnected(id) && !worker.node().stopping.load(Ordering::Acquire) {
        tracing::warn!(peer = %id, address, reason, "peer is down");
    }
    Ok(())
}
