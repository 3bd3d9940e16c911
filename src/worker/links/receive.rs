//! The receive side of inbound and outbound peer connections: reads frames and dispatches messages.

use std::borrow::Cow;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use gyre_cluster::control::Input;
use gyre_cluster::coordinator::LinkId;
use gyre_cluster::frame::{FrameLimits, Incoming, Reassembler};
use gyre_cluster::handshake::{HandshakeError, Peer, partner};
use gyre_cluster::message::{DecodeError, Message};
use gyre_cluster::time::MonoMicros;
use gyre_storage::TOUCHED_MAX;
use tokio::io::AsyncReadExt;
use tokio::task::spawn_local;

use crate::net::{Moving, Reader, Stream};
use crate::peer::link::{self, FarEnd, Link, MESSAGE_FRAME};
use crate::peer::operands::Operands;
use crate::worker::clients::Asker;
use crate::worker::links::greet::{self, GreetError};
use crate::worker::long::LONG_BYTES;
use crate::worker::node::wall_us;
use crate::worker::shell::Pace;
use crate::worker::{Turn, Worker};

/// Minimum free buffer space for each read.
const READ_BYTES_MIN: usize = 64 << 10;
/// How long the connection of an expired member is kept open.
const INFORM_TIME_MAX: Duration = Duration::from_secs(1);

thread_local! {
    /// Limits the rate at which other local users can cause log lines.
    static OTHER_USER_LINES: RefCell<Pace> = RefCell::default();
}

/// The direction in which a link was established.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Outbound, with this ID. Carries this node's messages. The peer replies on it only while it has no
    /// outbound link of its own.
    Ours(LinkId),
    /// Inbound, with this ID. Carries the peer's requests and replies.
    Theirs(LinkId),
    /// Inbound from an expired member. Only its topology is accepted.
    Lapsed,
}

/// Performs the handshake on an inbound connection, and hands the link to the partner of the remote worker.
/// Runs on the control plane's worker, so that a slow handshake delays no client. `handshake_guard` is held until the
/// handshake is over.
pub fn accept(worker: &Rc<Worker>, stream: Moving, counted: Weak<()>) {
    let worker = Rc::clone(worker);
    spawn_local(async move {
        let _counted = counted;
        let Ok(mut stream) = stream.arrive() else { return };
        if let Err(error) = link::prepare(stream.socket()) {
            return tracing::warn!(%error, "cannot set the socket options of a peer connection");
        }
        match greet::accepted(&mut stream, &worker).await {
            Ok((peer, rest)) => {
                let node = worker.node();
                node.peers.greeted(peer.identity.node);
                if node.has_lapsed(peer.identity.node, peer.identity.incarnation) {
                    inform(&worker, stream, &peer, rest).await;
                } else if let Ok(stream) = stream.depart() {
                    let partner = partner(peer.worker, node.client_workers());
                    node.on_worker(partner.into(), move |worker| {
                        spawn_local(serve(Rc::clone(worker), stream, peer, rest));
                    });
                }
            }
            Err(error @ (GreetError::Second | GreetError::Handshake(HandshakeError::Twin { .. }))) => {
                tracing::error!(%error, from = stream.socket().peer_addr().ok().map(|at| at.to_string()), "rejected a peer");
            }
            Err(error @ GreetError::OtherUser) if OTHER_USER_LINES.with_borrow_mut(Pace::may_pass) => {
                tracing::warn!(%error, "rejected a peer");
            }
            Err(error) => tracing::debug!(%error, "the handshake of an inbound peer connection failed"),
        }
    });
}

/// Serves a peer's requests until it closes the link.
async fn serve(worker: Rc<Worker>, stream: Moving, peer: Peer, rest: BytesMut) {
    let Ok(stream) = stream.arrive() else { return };
    let (read, write) = stream.split();
    let from = peer.identity.node;
    let link = Link::to(&peer, write, &worker.node().peers);
    let id = worker.step(|turn| turn.shell.outboxes.number(Rc::clone(&link)));
    let reason = read_frames(&worker, read, rest, &peer, Direction::Theirs(id)).await;
    tracing::debug!(peer = %peer.identity.node, reason, "an inbound peer connection has closed");
    // Flush first, so that a peer rejected for clock skew still learns this node's clock.
    link.flush();
    link.close();
    worker.clients().link_closed(&worker, id);
    worker.step(|turn| {
        turn.shell.outboxes.forget(id);
        turn.core.link_closed(id);
        if turn.shell.outboxes.is_answered_by(&link) {
            // The outbound link is still open, but the replies expected on this link are lost.
            turn.core.peer_down(turn.shell, turn.now, from);
            turn.core.peer_up(turn.shell, from);
        }
    });
}

/// Sends an expired member the topology that marks it as expired, and listens for a topology showing that it
/// has rejoined empty.
async fn inform(worker: &Rc<Worker>, stream: Stream, peer: &Peer, rest: BytesMut) {
    let from = peer.identity.node;
    tracing::warn!(
        peer = %from,
        "rejected a peer that was down for longer than tombstone-grace, and notified it that it must rejoin empty"
    );
    let (read, write) = stream.split();
    let link = Link::to(peer, write, &worker.node().peers);
    if let Some(topology) = worker.node().topology.load().as_ref() {
        let message = Message::Topology { bytes: &topology.encode() };
        link.push(&message, worker.node().clock.now(), &mut Operands::default());
        link.flush();
    }
    let reading = read_frames(worker, read, rest, peer, Direction::Lapsed);
    // The peer reconnects afterward, whatever its state.
    let _ = tokio::time::timeout(INFORM_TIME_MAX, reading).await;
    link.close();
}

/// Dispatches each message on the link until it closes. Returns the reason why it closed.
pub async fn read_frames(
    worker: &Rc<Worker>,
    mut read: Reader,
    mut buffer: BytesMut,
    peer: &Peer,
    direction: Direction,
) -> String {
    let mut reassembler = Reassembler::new(FrameLimits::default());
    let far_end = FarEnd::of(peer);
    loop {
        if !buffer.is_empty() {
            let taken = worker.step(|turn| {
                if turn.shell.outboxes.heard(far_end, turn.now.mono) {
                    turn.core.heard(far_end.node);
                }
                take_frames(turn, &mut reassembler, &buffer, peer, direction)
            });
            worker.end_full_turn();
            match taken {
                Ok((consumed, needed)) => {
                    buffer.advance(consumed);
                    buffer.reserve(needed.saturating_sub(buffer.len()));
                }
                Err(reason) => return reason,
            }
        }
        buffer.reserve(READ_BYTES_MIN);
        match read.read_buf(&mut buffer).await {
            Ok(0) => return "the peer closed the connection".into(),
            Ok(_) => {}
            Err(error) => return error.to_string(),
        }
    }
}

/// Processes all complete frames in `buffer`. Returns the bytes consumed, and the bytes that the next frame
/// needs.
fn take_frames(
    turn: &mut Turn<'_>,
    reassembler: &mut Reassembler,
    buffer: &[u8],
    peer: &Peer,
    direction: Direction,
) -> Result<(usize, usize), String> {
    let mut consumed = 0;
    let mut arrived = Vec::with_capacity(TOUCHED_MAX);
    loop {
        let (mut end, mut long) = (None, None);
        while arrived.len() < TOUCHED_MAX && end.is_none() && long.is_none() {
            match reassembler.next(buffer.get(consumed..).unwrap_or_default()) {
                Ok(step) => {
                    consumed += step.consumed;
                    match step.message {
                        Some(Incoming { kind, hlc, payload: Cow::Owned(bytes) }) => {
                            long = Some((kind, hlc, Bytes::from(bytes)));
                        }
                        Some(incoming) => arrived.push(incoming),
                        None => end = Some(Ok((consumed, step.needed))),
                    }
                }
                Err(error) => end = Some(Err(error.to_string())),
            }
        }
        take_messages(turn, &arrived, peer, direction)?;
        arrived.clear();
        if let Some((kind, hlc, payload)) = long {
            turn.shell.outboxes.operands.lend(payload.clone());
            let incoming = Incoming { kind, hlc, payload: Cow::Borrowed(&payload) };
            take_messages(turn, &[incoming], peer, direction)?;
            turn.shell.outboxes.operands.lend(Bytes::new());
        }
        if let Some(end) = end {
            for request in reassembler.unfinished().filter_map(Message::answered_in) {
                turn.core.moved(request, turn.now.mono);
            }
            return end;
        }
    }
}

/// Processes a batch of up to [`TOUCHED_MAX`] messages.
fn take_messages(
    turn: &mut Turn<'_>,
    arrived: &[Incoming<'_>],
    peer: &Peer,
    direction: Direction,
) -> Result<(), String> {
    let messages: Vec<_> = arrived.iter().map(|incoming| Message::decode(&incoming.payload)).collect();
    let read = messages.iter().filter_map(|message| message.as_ref().ok()?.key_read());
    turn.node.store.touch(read.map(|key| key.hash64()));
    for (incoming, message) in arrived.iter().zip(messages) {
        take_message(turn, incoming, message, peer, direction)?;
    }
    Ok(())
}

fn take_message(
    turn: &mut Turn<'_>,
    incoming: &Incoming<'_>,
    message: Result<Message<'_>, DecodeError>,
    peer: &Peer,
    direction: Direction,
) -> Result<(), String> {
    let from = peer.identity.node;
    if direction == Direction::Lapsed {
        return take_document(turn, incoming, message.as_ref().ok(), peer);
    }
    if incoming.kind == MESSAGE_FRAME && Message::is_about_clocks(&incoming.payload) {
        return take_clock_message(turn, incoming, message, peer, direction);
    }
    if let Err(drift) = turn.node.clock.observe(incoming.hlc, turn.now.wall) {
        turn.node.clock_refusals.fetch_add(1, Ordering::Relaxed);
        tracing::error!(peer = %from, %drift, "a peer's clock is too far ahead: rejecting its messages");
        return Err(drift.to_string());
    }
    if incoming.kind != MESSAGE_FRAME {
        tracing::debug!(kind = incoming.kind, "skipped a frame of unknown kind");
        return Ok(());
    }
    match message {
        Ok(Message::Topology { bytes }) => turn.node.merge_topology(from, bytes),
        Ok(Message::Closing) => {
            if turn.shell.outboxes.leads_to(FarEnd::of(peer)) {
                turn.core.peer_closes(turn.shell, turn.now, from);
            }
        }
        Ok(Message::Channels { request, bytes }) => {
            if let Direction::Ours(link) | Direction::Theirs(link) = direction {
                let clients = turn.worker.clients();
                clients.take_step(turn, (from, link), request, bytes).map_err(|error| error.to_string())?;
            }
        }
        Ok(Message::Run { request, bytes }) => {
            if let Direction::Ours(link) | Direction::Theirs(link) = direction {
                turn.worker.clients().run(turn.worker, Asker::Peer { link, request }, bytes);
            }
        }
        Ok(message) => match direction {
            Direction::Ours(link) | Direction::Theirs(link) if is_for_control_plane(&message) => {
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                turn.node.on_control_plane(move |plane| plane.receive(from, link, &bytes));
            }
            Direction::Ours(link) | Direction::Theirs(link) => {
                if let Message::Repair { record, .. } = &message
                    && record.is_plain()
                    && record.encoded().len() >= LONG_BYTES
                {
                    // Share the record's buffer, so that storing it needs no further copy.
                    turn.shell.outboxes.operands.lend(Bytes::from_owner(record.clone()));
                }
                turn.core.receive(turn.shell, turn.now, from, link, message);
            }
            Direction::Lapsed => {}
        },
        // Sent by a newer peer during a rolling upgrade.
        Err(DecodeError::UnknownKind { .. }) => {}
        Err(error) => return Err(error.to_string()),
    }
    Ok(())
}

fn is_for_control_plane(message: &Message<'_>) -> bool {
    matches!(
        message,
        Message::Forming { .. }
            | Message::Gossip { .. }
            | Message::Exchange { .. }
            | Message::Purge { .. }
            | Message::Used { .. }
            | Message::AskChanges { .. }
            | Message::Changes { .. }
            | Message::Decide { .. }
    )
}

/// Handles a message from an expired member, ignoring everything but its topology. Closes the link once the
/// member has rejoined empty.
fn take_document(
    turn: &mut Turn<'_>,
    incoming: &Incoming<'_>,
    message: Option<&Message<'_>>,
    peer: &Peer,
) -> Result<(), String> {
    if incoming.kind == MESSAGE_FRAME
        && let Some(Message::Topology { bytes }) = message
    {
        turn.node.merge_topology(peer.identity.node, bytes);
    }
    if turn.node.has_lapsed(peer.identity.node, peer.identity.incarnation) {
        Ok(())
    } else {
        Err("the peer has rejoined empty".into())
    }
}

/// Handles a clock probe or its reply. These bypass the drift check, because they are needed to determine
/// which clock is wrong.
fn take_clock_message(
    turn: &mut Turn<'_>,
    incoming: &Incoming<'_>,
    message: Result<Message<'_>, DecodeError>,
    peer: &Peer,
    direction: Direction,
) -> Result<(), String> {
    match message.map_err(|error| error.to_string())? {
        Message::Pong { nonce, reading } => {
            turn.node.peers.answered(peer.identity.node, peer.identity.instance, MonoMicros(nonce));
            if let Some(reading) = reading {
                let (peer, asked_at, hlc) = (peer.identity.node, MonoMicros(nonce), incoming.hlc);
                turn.node.tell_control(Input::Clock { peer, asked_at, reading, hlc });
            }
        }
        Message::Ping { nonce } => {
            if let Direction::Theirs(link) = direction {
                let clock = &turn.node.clock;
                let reading = clock.reading(turn.node.now().mono, wall_us());
                let pong = Message::Pong { nonce, reading: Some(reading) };
                turn.shell.outboxes.respond(link, &pong, clock.now());
            }
        }
        _ => {}
    }
    Ok(())
}
