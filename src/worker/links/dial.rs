//! Maintains this worker's outbound link to every other member. To *dial* a node is to open a connection to
//! it. Seed nodes are dialed until the cluster has bootstrapped. After that, they are dialed again whenever a
//! member is unreachable, because the member may have a new address that a seed knows.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::control::{ControlInput, SeedEvent};
use gyre_cluster::handshake::HandshakeError;
use gyre_cluster::message::Message;
use gyre_cluster::topology::Endpoint;
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::net::NetStream;
use crate::peer::link::{self, Link};
use crate::worker::Worker;
use crate::worker::control_plane::DialTarget;
use crate::worker::links::error::ConnectError;
use crate::worker::links::handshake;
use crate::worker::links::receive::{LinkKind, read_frames};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial reconnect delay, which doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The control plane redials members well within `bootstrap-settle-ms`. Seeds that have all lost their disks would
/// otherwise form a second cluster before they hear from this one.
const CONTROL_RETRY_DELAY_MAX: Duration = Duration::from_millis(150);

/// Spawns a dial task for each peer for which `worker` has no dial task yet.
pub(super) fn spawn_member_dial_tasks(worker: &Rc<Worker>) {
    let topology = worker.node().topology.load();
    let Some(topology) = topology.as_ref() else { return };
    for member in topology.current_members() {
        if member.id != worker.node().id && worker.dialed_members.borrow_mut().insert(member.id) {
            spawn_local(maintain_link(Rc::clone(worker), DialTarget::Member(member.id)));
        }
    }
}

/// Keeps a link to `target` open, reconnecting for as long as the target is needed.
pub async fn maintain_link(worker: Rc<Worker>, target: DialTarget) {
    let mut retry_delay = RETRY_DELAY_MIN;
    let mut last_error = String::new();
    // If `target` is a seed: the ID of the node at the seed's address, once a handshake has revealed it.
    let mut seed_node = None;
    let report_seed_event = |event| {
        if let (&DialTarget::Seed(seed_index), Some(plane)) = (&target, worker.control_plane()) {
            plane.handle(ControlInput::Seed { seed_index, event });
        }
    };
    if matches!(target, DialTarget::Seed(_)) && worker.node().is_bootstrapped() {
        // Delay dialing the seed, so that the tasks that dial members connect first. The members' stored
        // addresses are most likely still valid.
        tokio::time::sleep(RETRY_DELAY_MAX).await;
    }
    while let Some(address) = address(&worker, &target) {
        if worker.node().is_stopping.load(Ordering::Acquire) {
            return;
        }
        let is_linked = |id| worker.is_connected(id);
        let is_redundant = match target {
            DialTarget::Member(id) | DialTarget::Discovered(id, _) => is_linked(id),
            DialTarget::Seed(_) => {
                // Dial each seed at least once, even if all members are connected, because another process
                // with this node's ID may be running at the seed's address. Once the node at that address is
                // known, skip the seed if this worker has a link to that node, or has links to all members.
                let can_skip_seed =
                    seed_node.is_some_and(|id| is_linked(id) || !is_any_member_unconnected(&worker));
                worker.node().is_bootstrapped() && can_skip_seed
            }
        };
        if !is_redundant {
            match connect_and_serve(&worker, &address, &target).await {
                Ok(()) => (retry_delay, last_error) = (RETRY_DELAY_MIN, String::new()),
                Err(ConnectError::AlreadyConnected(id)) => seed_node = Some(id),
                // A member is dialed again instead: this node has taken over its address, and will learn its new one.
                Err(ConnectError::Handshake(HandshakeError::SelfConnection))
                    if !matches!(target, DialTarget::Member(_)) =>
                {
                    report_seed_event(SeedEvent::IsSelf);
                    return;
                }
                Err(error) => {
                    // Log each new error once, not on every attempt.
                    let text = error.to_string();
                    if text != last_error {
                        // An unreachable peer is normal during a restart, but a rejection needs an operator.
                        if matches!(error, ConnectError::Handshake(_)) {
                            tracing::warn!(address, error = %text, "cannot connect to a peer yet, retrying");
                        } else {
                            tracing::info!(address, error = %text, "cannot connect to a peer yet, retrying");
                        }
                        report_seed_event(SeedEvent::Failed(text.clone()));
                        last_error = text;
                    }
                }
            }
        }
        back_off(&worker, &target, retry_delay).await;
        let is_urgent = matches!(target, DialTarget::Member(_)) && worker.control_plane().is_some();
        retry_delay =
            (retry_delay * 2).min(if is_urgent { CONTROL_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX });
    }
}

/// Waits for `delay_max` before the next connection attempt. The wait ends early if the peer connects to this
/// node, which a peer does as soon as it is running again.
async fn back_off(worker: &Worker, target: &DialTarget, delay_max: Duration) {
    let inbound_handshakes = || match target {
        DialTarget::Member(id) | DialTarget::Discovered(id, _) => worker.node().peers.inbound_handshakes(*id),
        DialTarget::Seed(_) => 0,
    };
    let (handshakes_before, mut waited) = (inbound_handshakes(), Duration::ZERO);
    while waited < delay_max && inbound_handshakes() == handshakes_before {
        let step = RETRY_DELAY_MIN.min(delay_max - waited);
        tokio::time::sleep(step).await;
        waited += step;
    }
}

/// Whether there is another member to which this worker has no outbound link.
fn is_any_member_unconnected(worker: &Worker) -> bool {
    let topology = worker.node().topology.load();
    let Some(topology) = topology.as_ref() else { return false };
    topology.current_members().any(|member| member.id != worker.node().id && !worker.is_connected(member.id))
}

/// The current address of `target`, or `None` once it should no longer be dialed.
fn address(worker: &Worker, target: &DialTarget) -> Option<String> {
    let node = worker.node();
    match target {
        DialTarget::Seed(index) => worker.config().seeds.get(*index).map(Endpoint::to_string),
        DialTarget::Discovered(_, address) => (!node.is_bootstrapped()).then(|| address.clone()),
        DialTarget::Member(id) => {
            let topology = node.topology.load();
            let member = topology.as_ref().as_ref()?.current_members().find(|member| member.id == *id)?;
            Some(member.peer_addr.to_string())
        }
    }
}

/// Opens a connection, with TLS if `tls-cluster` is on.
async fn open_stream(worker: &Worker, address: &str) -> Result<NetStream, ConnectError> {
    let connecting = TcpStream::connect(address);
    let socket =
        tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| ConnectError::TimedOut)??;
    link::set_socket_options(&socket2::SockRef::from(&socket))?;
    let socket = super::delay::add_wan_delay(worker.node(), address, socket).await?;
    let credentials = worker.node().tls.credentials();
    let Some(peer_tls) = credentials.as_ref().and_then(|credentials| credentials.peer_tls.as_ref()) else {
        return Ok(NetStream::Plain(socket));
    };
    let server_name = ServerName::IpAddress(socket.peer_addr()?.ip().into());
    let stream =
        handshake::with_timeout(async { Ok(peer_tls.connector.connect(server_name, socket).await?) }).await?;
    Ok(NetStream::Tls(Box::new(TlsStream::Client(stream))))
}

/// Connects, performs the handshake, and reads from the link until it closes.
async fn connect_and_serve(
    worker: &Rc<Worker>,
    address: &str,
    target: &DialTarget,
) -> Result<(), ConnectError> {
    let mut stream = open_stream(worker, address).await?;
    let is_bootstrapped = worker.node().is_bootstrapped();
    let is_redundant = |id| match *target {
        DialTarget::Seed(_) => is_bootstrapped && worker.is_connected(id),
        // Another member has taken over the address. Serving that member here would keep this task from dialing
        // its own target. A node that is not a member may be the target with an empty disk, and needs the link.
        DialTarget::Member(member) => id != member && worker.dialed_members.borrow().contains(&id),
        DialTarget::Discovered(..) => false,
    };
    let (peer, leftover_bytes) = handshake::outbound(&mut stream, worker, &is_redundant).await?;
    let id = peer.identity.node;
    if is_redundant(id) {
        return Err(ConnectError::AlreadyConnected(id));
    }
    if worker.node().is_expired_member(peer.identity.node, peer.identity.incarnation) {
        return Err(ConnectError::ExpiredMember);
    }
    let (reader, writer) = stream.split();
    let link = Link::to_peer(&peer, writer, &worker.node().peers);
    let link_id = worker.step(|tick| {
        if tick.shell.outboxes.register_outbound(Rc::clone(&link)) {
            // The new link has replaced an older link to the same peer, so the replies that were outstanding
            // on the older link are lost.
            tick.core.peer_down(tick.shell, tick.now, id);
        }
        // The first message must be a `Ping`. If this node's clock is too far ahead, the peer still answers a
        // `Ping`, but closes the link as soon as it receives any other kind of message. The answer to the
        // `Ping` contains the peer's time, which this node needs in order to correct its clock.
        tick.shell.outboxes.send(id, &Message::Ping { nonce: tick.now.mono.0 }, tick.node.clock.latest());
        tick.core.peer_up(tick.shell, id);
        tick.worker.clients().send_subscriptions(tick, id);
        tick.shell.outboxes.assign_id(Rc::clone(&link))
    });
    if let Some(plane) = worker.control_plane() {
        plane.link_opened(&peer, target);
    }
    if worker.node().peers.record_connected(id, peer.identity.instance_id) {
        tracing::info!(peer = %id, address, "peer is up");
    }
    let reason = read_frames(worker, reader, leftover_bytes, &peer, LinkKind::Outbound(link_id)).await;
    link.close();
    let was_current_link = worker.step(|tick| {
        tick.shell.outboxes.remove_id(link_id);
        let was_current_link = tick.shell.outboxes.unregister_outbound(&link);
        if was_current_link {
            tick.core.peer_down(tick.shell, tick.now, id);
        }
        was_current_link
    });
    if let Some(plane) = worker.control_plane() {
        plane.link_closed(id, target, was_current_link);
    }
    if worker.node().peers.record_disconnected(id) && !worker.node().is_stopping.load(Ordering::Acquire) {
        tracing::warn!(peer = %id, address, reason, "peer is down");
    }
    Ok(())
}
