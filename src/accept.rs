//! Listener threads: accept client, HTTP and peer connections and hand them to the workers.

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
/// Maximum number of unauthenticated connections to the peer port, so that they cannot exhaust the file
/// descriptors ([`files`]) that peer connections and the store need. A rejected node reconnects.
const PEER_HANDSHAKES_MAX: usize = 128;

/// A node's bound listening sockets.
pub struct Doors {
    pub clients: Vec<TcpListener>,
    pub tls_clients: Vec<TcpListener>,
    pub http: Vec<TcpListener>,
    pub tls_http: Vec<TcpListener>,
    pub peers: Vec<TcpListener>,
}

/// Starts one accept thread per listener. The threads run until the process exits.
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

/// Distributes client connections round-robin among the workers, after a TLS handshake if `handshaker` is set.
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
        let (refusal, permit) = (refusal(node, &shared, &stream), shared.clients.permits.take());
        let hand_over =
            to_worker(node, worker, |worker, stream| worker.clients().accept(worker, stream, permit));
        match (refusal, &greeter) {
            (None, None) => hand_over(Moving::Plain(stream)),
            (None, Some(greeter)) => greeter.greet(stream, None, hand_over),
            (Some(text), None) => {
                // Best effort: the connection is closed whether or not the error fits in the socket buffer.
                let _ = io::Write::write_all(&mut &stream, format!("-{text}\r\n").as_bytes());
            }
            // A TLS handshake is too expensive just to report that `maxclients` is reached.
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
        // Over the limit, close the connection without a response: HTTP clients retry.
        if shared.http.in_use() < files::http_part(node.config.load().maxclients)
            && let Some(worker) = workers.next()
        {
            let (exposition, permit) = (Arc::clone(&exposition), shared.http.take());
            let hand_over = to_worker(node, worker, |worker, stream| {
                worker.clients().accept_http(worker, stream, permit, exposition);
            });
            secure(greeter.as_ref(), stream, hand_over);
        }
    };
    thread::Builder::new().name("gyre-accept-http".into()).spawn(move || accept(&node, &listener, deal))?;
    Ok(())
}

/// Accepts peer connections. Each one holds a weak reference to `unauthenticated` until its handshakes complete, so
/// the weak count is the number of unauthenticated connections across all peer listeners.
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

/// Passes `stream` to `hand_off`, after a TLS handshake if `handshaker` is set.
fn secure(greeter: Option<&Greeter>, stream: TcpStream, hand_over: impl FnOnce(Moving) + Send + 'static) {
    match greeter {
        None => hand_over(Moving::Plain(stream)),
        Some(greeter) => greeter.greet(stream, None, hand_over),
    }
}

/// Returns a callback that moves a connection to `worker` and calls `on_connection` there.
fn to_worker(
    node: &Arc<Node>,
    worker: usize,
    take: impl FnOnce(&Rc<Worker>, Moving) + Send + 'static,
) -> impl FnOnce(Moving) + Send + 'static {
    let node = Arc::clone(node);
    move |stream| node.on_worker(worker, |worker| take(worker, stream))
}

/// Delays accepting clients until the node is ready, or a deadline passes.
///
/// A restarted node needs a few milliseconds to connect to its peers, check its clock against theirs and load
/// the ACL. Clients that connect meanwhile wait in the listen backlog instead of receiving errors. If too few
/// peers are up, the deadline ensures that clients still get an error promptly.
fn wait_until_well(node: &Node) {
    const QUORUM_WAIT_MAX: Duration = Duration::from_secs(1);
    // A node with no peer to check its clock against falls back to its own clock within this time.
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
                // Usually the process is out of file descriptors: back off instead of spinning.
                tracing::warn!(%error, "cannot accept a connection");
                thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        if node.stopping.load(Ordering::Acquire) {
            return Ok(());
        }
        // If the socket options cannot be set, the connection is already closed.
        if prepare(node, &stream).is_ok() {
            hand_over(node, stream);
        }
    }
}

/// Returns the error with which to reject a new client, if any.
fn refusal(node: &Node, shared: &Shared, stream: &TcpStream) -> Option<&'static str> {
    let config = node.config.load();
    // A socket without a peer address is already disconnected.
    let is_stranger = stream.peer_addr().is_ok_and(|address| protected_mode_denies(&config, address.ip()));
    if is_stranger {
        Some(PROTECTED_MODE_TEXT)
    } else if shared.clients.permits.in_use() >= config.maxclients {
        shared.clients.refused.fetch_add(1, Ordering::Relaxed);
        Some(TOO_MANY_CLIENTS_TEXT)
    } else {
        None
    }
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
