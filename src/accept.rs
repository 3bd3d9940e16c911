//! Doors: who comes in is dealt out to the workers.

mod handshakes;

use std::io;
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use crate::client::health::{self, Word};
use crate::client::shared::Shared;
use crate::config::protected_mode_denies;
use crate::config::rules::PROTECTED_MODE_TEXT;
use crate::files;
use crate::net::Moving;
use crate::worker::Worker;
use crate::worker::clients::Exposition;
use crate::worker::links;
use crate::worker::node::Node;

use handshakes::Greeter;

const TOO_MANY_CLIENTS_TEXT: &str = "ERR max number of clients reached";
/// Connections to the peer port that have proven nothing yet, at most: they must not take the [`files`] that links and the store
/// need. A node that is refused dials again.
const PEER_HANDSHAKES_MAX: usize = 128;

/// The ports of a node, open.
pub struct Doors {
    pub clients: Vec<TcpListener>,
    pub tls_clients: Vec<TcpListener>,
    pub http: Vec<TcpListener>,
    pub tls_http: Vec<TcpListener>,
    pub peers: Vec<TcpListener>,
}

/// Accepts clients and peers, each listener on a thread of its own. They end with the process.
pub fn start(
    node: &Arc<Node>,
    shared: &Arc<Shared>,
    doors: Doors,
    exposition: &Exposition,
) -> io::Result<()> {
    let config = node.config.load();
    let handshakes = if config.uses_tls() { Some(handshakes::start(node)?) } else { None };
    let greeter = |acceptor| handshakes.as_ref().map(|runtime| Greeter::new(node, runtime, acceptor));
    for listener in doors.clients {
        accept_clients(node, shared, listener, None)?;
    }
    for listener in doors.tls_clients {
        accept_clients(node, shared, listener, greeter(|credentials| Some(&credentials.clients)))?;
    }
    for listener in doors.http {
        accept_http(node, shared, exposition, listener, None)?;
    }
    for listener in doors.tls_http {
        let greeter = greeter(|credentials| Some(&credentials.clients));
        accept_http(node, shared, exposition, listener, greeter)?;
    }
    let unproven = Arc::new(());
    for listener in doors.peers {
        let greeter = if config.tls_cluster {
            greeter(|credentials| credentials.peers.as_ref().map(|peers| &peers.accept))
        } else {
            None
        };
        accept_peers(node, listener, greeter, Arc::clone(&unproven))?;
    }
    Ok(())
}

/// Deals clients out, after a handshake if there is a `greeter`.
fn accept_clients(
    node: &Arc<Node>,
    shared: &Arc<Shared>,
    listener: TcpListener,
    greeter: Option<Greeter>,
) -> io::Result<()> {
    let (node, shared) = (Arc::clone(node), Arc::clone(shared));
    let mut workers = (1..node.mailboxes.len()).cycle();
    let deal = move |node: &Arc<Node>, stream: TcpStream| {
        let Some(worker) = workers.next() else { return };
        let hand_over = to_worker(node, worker, |worker, stream| worker.clients().accept(worker, stream));
        let greeting = greeter.as_ref().map_or(0, Greeter::under_way);
        match (refusal(node, &shared, greeting, &stream), &greeter) {
            (None, None) => hand_over(Moving::Plain(stream)),
            (None, Some(greeter)) => greeter.greet(stream, None, hand_over),
            (Some(text), None) => {
                // Announced as far as the socket takes it at once; the client is sent away anyhow.
                let _ = io::Write::write_all(&mut &stream, format!("-{text}\r\n").as_bytes());
            }
            // A handshake costs too much to say that there is no room.
            (Some(TOO_MANY_CLIENTS_TEXT), Some(_)) => {}
            (Some(text), Some(greeter)) => greeter.greet(stream, Some(format!("-{text}\r\n")), hand_over),
        }
    };
    thread::Builder::new().name("gyre-accept".into()).spawn(move || {
        wait_until_well(&node);
        accept(&node, &listener, deal)
    })?;
    Ok(())
}

fn accept_http(
    node: &Arc<Node>,
    shared: &Arc<Shared>,
    exposition: &Exposition,
    listener: TcpListener,
    greeter: Option<Greeter>,
) -> io::Result<()> {
    let (node, shared, exposition) = (Arc::clone(node), Arc::clone(shared), Arc::clone(exposition));
    let mut workers = (1..node.mailboxes.len()).cycle();
    let deal = move |node: &Arc<Node>, stream: TcpStream| {
        let greeting = greeter.as_ref().map_or(0, Greeter::under_way);
        // Without a word: who speaks HTTP tries again.
        if shared.http.load(Ordering::Relaxed) + greeting < files::http_part(node.config.load().maxclients)
            && let Some(worker) = workers.next()
        {
            let exposition = Arc::clone(&exposition);
            let hand_over = to_worker(node, worker, |worker, stream| {
                worker.clients().accept_http(worker, stream, exposition);
            });
            secure(greeter.as_ref(), stream, hand_over);
        }
    };
    thread::Builder::new().name("gyre-accept-http".into()).spawn(move || accept(&node, &listener, deal))?;
    Ok(())
}

/// Each connection, at whichever address, holds on weakly to `unproven` until its handshakes are over.
fn accept_peers(
    node: &Arc<Node>,
    listener: TcpListener,
    greeter: Option<Greeter>,
    unproven: Arc<()>,
) -> io::Result<()> {
    let node = Arc::clone(node);
    let deal = move |node: &Arc<Node>, stream| {
        if Arc::weak_count(&unproven) < PEER_HANDSHAKES_MAX {
            let counted = Arc::downgrade(&unproven);
            let hand_over = to_worker(node, 0, |worker, stream| links::accept(worker, stream, counted));
            secure(greeter.as_ref(), stream, hand_over);
        }
    };
    thread::Builder::new().name("gyre-accept-peer".into()).spawn(move || accept(&node, &listener, deal))?;
    Ok(())
}

/// Hands `stream` over, after a handshake if there is a `greeter`.
fn secure(greeter: Option<&Greeter>, stream: TcpStream, hand_over: impl FnOnce(Moving) + Send + 'static) {
    match greeter {
        None => hand_over(Moving::Plain(stream)),
        Some(greeter) => greeter.greet(stream, None, hand_over),
    }
}

/// Has `worker` take a connection over.
fn to_worker(
    node: &Arc<Node>,
    worker: usize,
    take: impl FnOnce(&Rc<Worker>, Moving) + Send + 'static,
) -> impl FnOnce(Moving) + Send + 'static {
    let node = Arc::clone(node);
    move |stream| node.on_worker(worker, |worker| take(worker, stream))
}

/// A node that is back needs some milliseconds to find the others, to compare its clock with theirs, and to read who may do what. Clients
/// that come meanwhile wait in the listener's queue, and are served, not refused. If too few others are there they hear so soon enough.
fn wait_until_well(node: &Node) {
    const QUORUM_WAIT_MAX: Duration = Duration::from_secs(1);
    // Without anybody to compare with a node goes by its own clock before this is over.
    const CLOCK_WAIT_MAX: Duration = Duration::from_secs(4);
    let begun = Instant::now();
    while matches!(health::of(node).word, Word::Forming | Word::Starting | Word::Unavailable) {
        let wait_max =
            if node.clock.is_settled() || !node.has_formed() { QUORUM_WAIT_MAX } else { CLOCK_WAIT_MAX };
        if begun.elapsed() >= wait_max {
            return;
        }
        thread::sleep(Duration::from_millis(5));
    }
}

fn accept(
    node: &Arc<Node>,
    listener: &TcpListener,
    mut hand_over: impl FnMut(&Arc<Node>, TcpStream),
) -> io::Result<()> {
    loop {
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Out of descriptors, mostly: wait until some are free rather than spin.
                tracing::warn!(%error, "cannot accept a connection");
                thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        if node.stopping.load(Ordering::Acquire) {
            return Ok(());
        }
        // One that cannot be prepared is gone.
        if prepare(node, &stream).is_ok() {
            hand_over(node, stream);
        }
    }
}

/// Why a client may not come in, while so many others are `greeting`.
fn refusal(node: &Node, shared: &Shared, greeting: usize, stream: &TcpStream) -> Option<&'static str> {
    let config = node.config.load();
    // One without an address is gone.
    let is_stranger = stream.peer_addr().is_ok_and(|address| protected_mode_denies(&config, address.ip()));
    let refusal = if is_stranger {
        PROTECTED_MODE_TEXT
    } else if shared.clients.len() + greeting >= config.maxclients {
        TOO_MANY_CLIENTS_TEXT
    } else {
        return None;
    };
    shared.clients.refused.fetch_add(1, Ordering::Relaxed);
    Some(refusal)
}

fn prepare(node: &Node, stream: &TcpStream) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    let keepalive = node.config.load().tcp_keepalive_seconds;
    if keepalive > 0 {
        let probes = socket2::TcpKeepalive::new().with_time(Duration::from_secs(keepalive));
        socket2::SockRef::from(stream).set_tcp_keepalive(&probes)?;
    }
    Ok(())
}
