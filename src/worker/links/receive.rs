//! The receive side of inbound and outbound peer connections (*links*): reads frames and dispatches messages.

use std::borrow::Cow;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use gyre_cluster::control::ControlInput;
use gyre_cluster::coordinator::{LinkId, Shell};
use gyre_cluster::frame::{FrameLimits, IncomingMessage, Reassembler};
use gyre_cluster::handshake::{AuthenticatedPeer, HandshakeError, partner_worker};
use gyre_cluster::message::{DecodeError, Message};
use gyre_cluster::time::MonoMicros;
use gyre_storage::PREFETCH_KEYS_MAX;
use tokio::io::AsyncReadExt;
use tokio::task::spawn_local;

use crate::net::{DetachedStream, NetStream, StreamReader};
use crate::peer::link::{self, Link, MESSAGE_FRAME, RemoteEnd};
use crate::peer::shared_buffers::SharedBuffers;
use crate::worker::clients::RequestOrigin;
use crate::worker::large::LARGE_VALUE_BYTES;
use crate::worker::links::error::ConnectError;
use crate::worker::links::handshake;
use crate::worker::node::wall_us;
use crate::worker::shell::LogLimiter;
use crate::worker::{Tick, Worker};

/// Minimum free buffer space for each read.
const READ_BYTES_MIN: usize = 64 << 10;
/// How long a connection from an expired member (a node that was down for longer than `tombstone-grace`) is
/// kept open, so that the member can report that it has rejoined with an empty store.
const EXPIRED_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

thread_local! {
    /// Rate-limits the warning about rejected peers, which keep reconnecting and would otherwise flood the log.
    static REJECTION_LOG_LIMITER: RefCell<LogLimiter> = RefCell::default();
}

/// Which side has opened a link, and whether the peer may use it for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// This node has opened the link, and sends its requests and replies on it. The peer replies on this link
    /// only while it has no outbound link of its own to this worker.
    Outbound(LinkId),
    /// The peer has opened the link, and sends its requests and replies on it.
    Inbound(LinkId),
    /// An expired member has opened the link. All messages from that member are ignored, except those that
    /// carry its copy of the topology.
    ExpiredMember,
}

/// Performs the handshake on an inbound connection, and hands the link to the local worker that is the remote
/// worker's [partner](partner_worker). Runs on the control plane's worker, so that a slow handshake delays no
/// client. `handshake_guard` counts this connection toward the limit on unauthenticated peer connections, and
/// is held until the handshake is over.
pub fn accept(worker: &Rc<Worker>, stream: DetachedStream, handshake_guard: Weak<()>) {
    let worker = Rc::clone(worker);
    spawn_local(async move {
        let _handshake_guard = handshake_guard;
        let Ok(mut stream) = stream.attach() else { return };
        if let Err(error) = link::set_socket_options(&stream.socket()) {
            return tracing::warn!(%error, "cannot set the socket options of a peer connection");
        }
        match handshake::inbound(&mut stream, &worker).await {
            Ok((peer, leftover_bytes)) => {
                let node = worker.node();
                node.peers.record_inbound_handshake(peer.identity.node);
                if node.is_expired_member(peer.identity.node, peer.identity.incarnation) {
                    notify_expired_member(&worker, stream, &peer, leftover_bytes).await;
                } else if let Ok(stream) = stream.detach() {
                    let partner = partner_worker(peer.worker, node.client_worker_count());
                    node.on_worker(partner.into(), move |worker| {
                        spawn_local(serve(Rc::clone(worker), stream, peer, leftover_bytes));
                    });
                }
            }
            Err(
                error @ (ConnectError::DuplicateProcess
                | ConnectError::Handshake(HandshakeError::DuplicateProcess { .. })),
            ) => {
                tracing::error!(%error, from = stream.peer_addr().ok().map(|at| at.to_string()), "rejected a peer");
            }
            Err(
                error @ (ConnectError::OtherUnixUser
                | ConnectError::Handshake(HandshakeError::OtherClusterId { .. })),
            ) if REJECTION_LOG_LIMITER.with_borrow_mut(LogLimiter::allow) => {
                tracing::warn!(%error, "rejected a peer");
            }
            Err(error) => tracing::debug!(%error, "the handshake of an inbound peer connection failed"),
        }
    });
}

/// Serves a peer's requests until the link closes. `leftover_bytes` holds the bytes that were read together
/// with the handshake, but are not part of it.
async fn serve(
    worker: Rc<Worker>,
    stream: DetachedStream,
    peer: AuthenticatedPeer,
    leftover_bytes: BytesMut,
) {
    let Ok(stream) = stream.attach() else { return };
    let (reader, writer) = stream.split();
    let from = peer.identity.node;
    let link = Link::to_peer(&peer, writer, &worker.node().peers);
    let link_id = worker.step(|tick| tick.shell.outboxes.assign_id(Rc::clone(&link)));
    if worker.node().has_left(from) {
        // No member connects to a node that has left, so only this link can tell the peer of its removal.
        send_topology(&worker, &link);
    }
    let reason = read_frames(&worker, reader, leftover_bytes, &peer, LinkKind::Inbound(link_id)).await;
    tracing::debug!(peer = %peer.identity.node, reason, "an inbound peer connection has closed");
    // Send the queued messages before closing, so that a peer whose messages were rejected for clock skew
    // still receives the reply to its `Ping`. The peer needs this node's time, which is in that reply, to
    // correct its clock.
    link.flush();
    link.close();
    worker.clients().link_closed(&worker, link_id);
    worker.step(|tick| {
        tick.shell.outboxes.remove_id(link_id);
        tick.core.link_closed(tick.shell, tick.now, link_id);
        if tick.shell.outboxes.expects_replies_on(&link) {
            // The outbound link is still open, but the replies expected on this link are lost. Report the
            // peer as down, so that the coordinator stops waiting for those replies, and then as up again.
            tick.core.peer_down(tick.shell, tick.now, from);
            tick.core.peer_up(tick.shell, from);
        }
    });
}

/// Sends this node's topology to an expired member, so that the member learns that it has expired. Then waits
/// briefly in case the member sends back a topology which shows that it has already rejoined with an empty store.
async fn notify_expired_member(
    worker: &Rc<Worker>,
    stream: NetStream,
    peer: &AuthenticatedPeer,
    leftover_bytes: BytesMut,
) {
    let from = peer.identity.node;
    tracing::warn!(
        peer = %from,
        "rejected a peer that was down for longer than tombstone-grace; the peer was notified that it \
         must rejoin with an empty store"
    );
    let (reader, writer) = stream.split();
    let link = Link::to_peer(peer, writer, &worker.node().peers);
    send_topology(worker, &link);
    let read_future = read_frames(worker, reader, leftover_bytes, peer, LinkKind::ExpiredMember);
    // A timeout is not an error: the peer connects again after the link is closed, whether or not it has
    // rejoined.
    let _ = tokio::time::timeout(EXPIRED_MEMBER_TIMEOUT, read_future).await;
    link.close();
}

/// Sends this node's topology on the inbound `link`.
fn send_topology(worker: &Worker, link: &Rc<Link>) {
    if let Some(topology) = worker.node().topology.load().as_ref() {
        let message = Message::Topology { bytes: &topology.encode() };
        link.push(&message, worker.node().clock.latest(), &mut SharedBuffers::default());
        link.flush();
    }
}

/// Dispatches each message on the link until the link closes. Returns the reason why it closed.
pub async fn read_frames(
    worker: &Rc<Worker>,
    mut reader: StreamReader,
    mut buffer: BytesMut,
    peer: &AuthenticatedPeer,
    link_kind: LinkKind,
) -> String {
    let mut reassembler = Reassembler::new(FrameLimits::default());
    let remote_end = RemoteEnd::of(peer);
    loop {
        if !buffer.is_empty() {
            let result = worker.step(|tick| {
                if tick.shell.outboxes.record_progress(remote_end, tick.now.mono) {
                    tick.core.on_peer_activity(remote_end.node);
                }
                process_frames(tick, &mut reassembler, &buffer, peer, link_kind)
            });
            worker.dispatch_accumulated_work();
            match result {
                Ok((consumed, needed)) => {
                    buffer.advance(consumed);
                    buffer.reserve(needed.saturating_sub(buffer.len()));
                }
                Err(reason) => return reason,
            }
        }
        buffer.reserve(READ_BYTES_MIN);
        match reader.read_buf(&mut buffer).await {
            Ok(0) => return "the peer closed the connection".into(),
            Ok(_) => {}
            Err(error) => return error.to_string(),
        }
    }
}

/// Processes all complete frames in `buffer`. Returns the number of bytes consumed, and the number of bytes
/// that must be in the buffer before the next frame can be processed.
fn process_frames(
    tick: &mut Tick<'_>,
    reassembler: &mut Reassembler,
    buffer: &[u8],
    peer: &AuthenticatedPeer,
    link_kind: LinkKind,
) -> Result<(usize, usize), String> {
    let mut consumed = 0;
    let mut batch = Vec::with_capacity(PREFETCH_KEYS_MAX);
    loop {
        let (mut result, mut large_message) = (None, None);
        while batch.len() < PREFETCH_KEYS_MAX && result.is_none() && large_message.is_none() {
            match reassembler.next(buffer.get(consumed..).unwrap_or_default()) {
                Ok(step) => {
                    consumed += step.consumed_bytes;
                    match step.message {
                        // Only a large message, which was reassembled from chunks, owns its payload.
                        Some(IncomingMessage { kind, hlc, payload: Cow::Owned(bytes) }) => {
                            large_message = Some((kind, hlc, Bytes::from(bytes)));
                        }
                        Some(incoming) => batch.push(incoming),
                        None => result = Some(Ok((consumed, step.needed_bytes))),
                    }
                }
                Err(error) => result = Some(Err(error.to_string())),
            }
        }
        process_messages(tick, &batch, peer, link_kind)?;
        batch.clear();
        if let Some((kind, hlc, payload)) = large_message {
            tick.shell.outboxes.shared_buffers.register(payload.clone());
            let incoming = IncomingMessage { kind, hlc, payload: Cow::Borrowed(&payload) };
            process_messages(tick, &[incoming], peer, link_kind)?;
            // Release the buffer by replacing it with an empty one.
            tick.shell.outboxes.shared_buffers.register(Bytes::new());
        }
        if let Some(result) = result {
            // A request must not time out while the chunks of its reply are still arriving.
            for request in reassembler.partial_payloads().filter_map(Message::large_reply_id) {
                tick.core.extend_deadline(request, tick.now.mono);
            }
            return result;
        }
    }
}

/// Processes a batch of up to [`PREFETCH_KEYS_MAX`] messages.
fn process_messages(
    tick: &mut Tick<'_>,
    batch: &[IncomingMessage<'_>],
    peer: &AuthenticatedPeer,
    link_kind: LinkKind,
) -> Result<(), String> {
    let messages: Vec<_> = batch.iter().map(|incoming| Message::decode(&incoming.payload)).collect();
    let keys_to_read = messages.iter().filter_map(|message| message.as_ref().ok()?.key_to_read());
    tick.node.store.prefetch(keys_to_read.map(|key| key.hash64()));
    let keys_to_write = messages.iter().filter_map(|message| match message {
        Ok(Message::Cas { row, .. }) => Some(row.key.hash64()),
        _ => None,
    });
    tick.node.store.prefetch_for_write(keys_to_write);
    for (incoming, message) in batch.iter().zip(messages) {
        process_message(tick, incoming, message, peer, link_kind)?;
    }
    Ok(())
}

fn process_message(
    tick: &mut Tick<'_>,
    incoming: &IncomingMessage<'_>,
    message: Result<Message<'_>, DecodeError>,
    peer: &AuthenticatedPeer,
    link_kind: LinkKind,
) -> Result<(), String> {
    let from = peer.identity.node;
    let (LinkKind::Outbound(link) | LinkKind::Inbound(link)) = link_kind else {
        return process_expired_member_message(tick, incoming, message.as_ref().ok(), peer);
    };
    if incoming.kind == MESSAGE_FRAME && Message::is_ping_or_pong(&incoming.payload) {
        return process_clock_message(tick, incoming, message, peer, link_kind);
    }
    if let Err(skew) = tick.node.clock.observe(incoming.hlc, tick.now.wall) {
        tick.node.clock_rejections.fetch_add(1, Ordering::Relaxed);
        tracing::error!(peer = %from, %skew, "a peer's clock is too far ahead: rejecting its messages");
        return Err(skew.to_string());
    }
    if incoming.kind != MESSAGE_FRAME {
        tracing::debug!(kind = incoming.kind, "skipped a frame of unknown kind");
        return Ok(());
    }
    match message {
        Ok(Message::Topology { bytes }) => tick.node.merge_topology(from, bytes),
        Ok(Message::Busy { workers }) => on_peer_busy(tick, RemoteEnd::of(peer), workers),
        Ok(Message::Closing) => {
            if tick.shell.outboxes.has_outbound_link_to(RemoteEnd::of(peer)) {
                tick.core.peer_closing(tick.shell, tick.now, from);
            }
        }
        Ok(Message::Rpc { request, bytes }) => {
            let clients = tick.worker.clients();
            clients
                .handle_pubsub_message(tick, (from, link), request, bytes)
                .map_err(|error| error.to_string())?;
        }
        Ok(Message::RunTransaction { request, bytes }) => {
            tick.worker.clients().run_transaction(tick.worker, RequestOrigin::Peer { link, request }, bytes);
        }
        Ok(message) if is_for_control_plane(&message) => {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            tick.node.on_control_plane(move |plane| plane.receive(from, link, &bytes));
        }
        Ok(message) => {
            if let Message::MergeRows { record, .. } = &message
                && record.is_register_only()
                && record.encoded().len() >= LARGE_VALUE_BYTES
            {
                // Share the record's buffer, so that storing it needs no further copy.
                tick.shell.outboxes.shared_buffers.register(Bytes::from_owner(record.clone()));
            }
            tick.core.receive(tick.shell, tick.now, from, link, message);
        }
        // Ignore a message of an unknown kind. A peer that runs a newer release may send one during a rolling
        // upgrade.
        Err(DecodeError::UnknownKind { .. }) => {}
        Err(error) => return Err(error.to_string()),
    }
    Ok(())
}

/// Makes the client workers keep waiting for the node of `sender`, and counts its report as progress on the
/// links to its `busy_workers`.
fn on_peer_busy(tick: &Tick<'_>, sender: RemoteEnd, busy_workers: Vec<u16>) {
    let reported_at = tick.now;
    let report = move |worker: &Rc<Worker>| {
        worker.step(|tick| {
            let mut remote_ends = busy_workers.iter().map(|&worker| RemoteEnd { worker, ..sender });
            if remote_ends.any(|remote_end| tick.shell.outboxes.record_progress(remote_end, tick.now.mono)) {
                tick.core.on_peer_activity(sender.node);
            }
            tick.core.on_busy(reported_at, sender.node);
        });
    };
    (1..=tick.node.client_worker_count()).for_each(|index| tick.node.on_worker(index.into(), report.clone()));
}

fn is_for_control_plane(message: &Message<'_>) -> bool {
    matches!(
        message,
        Message::Bootstrap { .. }
            | Message::Gossip { .. }
            | Message::AntiEntropy { .. }
            | Message::TombstoneGc { .. }
            | Message::KeyUsage { .. }
            | Message::ChangesRequest { .. }
            | Message::Changes { .. }
            | Message::RingPaxos { .. }
    )
}

/// Handles a message from an expired member. Ignores the message unless it carries the member's topology.
/// Once the member has rejoined with an empty store, returns an error so that the caller closes the link.
fn process_expired_member_message(
    tick: &mut Tick<'_>,
    incoming: &IncomingMessage<'_>,
    message: Option<&Message<'_>>,
    peer: &AuthenticatedPeer,
) -> Result<(), String> {
    if incoming.kind == MESSAGE_FRAME
        && let Some(Message::Topology { bytes }) = message
    {
        tick.node.merge_topology(peer.identity.node, bytes);
    }
    if tick.node.is_expired_member(peer.identity.node, peer.identity.incarnation) {
        Ok(())
    } else {
        Err("the peer has rejoined with an empty store".into())
    }
}

/// Handles a `Ping` or its reply, a `Pong`. Nodes use these two messages to compare their clocks. Unlike
/// other messages, they are accepted even if their timestamp is too far ahead, because they are needed to
/// determine which node's clock is wrong.
fn process_clock_message(
    tick: &mut Tick<'_>,
    incoming: &IncomingMessage<'_>,
    message: Result<Message<'_>, DecodeError>,
    peer: &AuthenticatedPeer,
    link_kind: LinkKind,
) -> Result<(), String> {
    match message.map_err(|error| error.to_string())? {
        Message::Pong { nonce, reading } => {
            tick.node.peers.record_pong(peer.identity.node, peer.identity.instance_id, MonoMicros(nonce));
            let (peer, sent_at, hlc) = (peer.identity.node, MonoMicros(nonce), incoming.hlc);
            tick.node.notify_control(ControlInput::ClockReading { peer, sent_at, reading, hlc });
        }
        Message::Ping { nonce } => {
            if let LinkKind::Inbound(link) = link_kind {
                let reading = tick.node.clock.reading(tick.node.now().mono, wall_us());
                tick.shell.respond(link, &Message::Pong { nonce, reading });
            }
        }
        _ => {}
    }
    Ok(())
}
