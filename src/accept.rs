//! The listener threads, which accept client, HTTP and peer connections and hand them to the workers.

mod handshakes;

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use socket2::{SockRef, Socket};

use crate::client::health::{self, HealthState};
use crate::client::shared::SharedState;
use crate::config::protected_mode_denies;
use crate::config::rules::PROTECTED_MODE_TEXT;
use crate::files;
use crate::net::DetachedStream;
use crate::worker::Worker;
use crate::worker::clients::MetricsRenderer;
use crate::worker::links;
use crate::worker::node::Node;

use handshakes::TlsHandshaker;

const TOO_MANY_CLIENTS_TEXT: &str = "ERR max number of clients reached";
/// The longest idle time that Linux accepts for TCP keepalive.
const KEEPALIVE_SECONDS_MAX: u64 = 32_767;

/// Maximum number of unauthenticated connections to the peer port. The limit keeps such connections from
/// using up the file descriptors that authenticated peer connections and the store need (see [`files`]). If a
/// real peer's connection is closed because of this limit, the peer connects again.
const PEER_HANDSHAKES_MAX: usize = 128;

/// A node's bound listening sockets.
pub struct ListenSockets {
    pub clients: Vec<TcpListener>,
    pub unix_clients: Option<UnixListener>,
    pub tls_clients: Vec<TcpListener>,
    pub http: Vec<TcpListener>,
    pub tls_http: Vec<TcpListener>,
    pub peers: Vec<TcpListener>,
}

/// Starts one accept thread per listener. The threads are never joined, and stop accepting connections when
/// the node shuts down.
pub fn start(
    node: &Arc<Node>,
    shared: &Arc<SharedState>,
    sockets: ListenSockets,
    render_metrics: &MetricsRenderer,
) -> io::Result<()> {
    let config = node.config.load();
    let tls_runtime = if config.uses_tls() { Some(handshakes::start(node)?) } else { None };
    let handshaker = |select_acceptor| {
        tls_runtime.as_ref().map(|runtime| TlsHandshaker::new(node, runtime, select_acceptor))
    };
    for listener in sockets.clients {
        accept_clients(node, shared, listener, None)?;
    }
    if let Some(listener) = sockets.unix_clients {
        accept_unix_clients(node, shared, listener)?;
    }
    for listener in sockets.tls_clients {
        accept_clients(node, shared, listener, handshaker(|credentials| Some(&credentials.client_acceptor)))?;
    }
    for listener in sockets.http {
        accept_http(node, shared, render_metrics, listener, None)?;
    }
    for listener in sockets.tls_http {
        let handshaker = handshaker(|credentials| Some(&credentials.client_acceptor));
        accept_http(node, shared, render_metrics, listener, handshaker)?;
    }
    // This `Arc` serves only as a counter (see `accept_peers`).
    let handshake_counter = Arc::new(());
    for listener in sockets.peers {
        let handshaker = if config.tls_cluster {
            handshaker(|credentials| credentials.peer_tls.as_ref().map(|peers| &peers.acceptor))
        } else {
            None
        };
        accept_peers(node, listener, handshaker, Arc::clone(&handshake_counter))?;
    }
    Ok(())
}

/// Starts a thread that distributes client connections round-robin among the workers, after a TLS handshake
/// if `handshaker` is set.
fn accept_clients(
    node: &Arc<Node>,
    shared: &Arc<SharedState>,
    listener: TcpListener,
    handshaker: Option<TlsHandshaker>,
) -> io::Result<()> {
    let (node, shared) = (Arc::clone(node), Arc::clone(shared));
    // Skip worker 0, which runs the control plane and serves no clients.
    let mut worker_indexes = (1..node.mailboxes.len()).cycle();
    let dispatch = move |node: &Arc<Node>, stream: TcpStream| {
        let Some(worker) = worker_indexes.next() else { return };
        let (rejection_error, permit) =
            (rejection_error(node, &shared, stream.peer_addr().ok()), shared.clients.permits.acquire());
        let hand_off = hand_off_to_worker(node, worker, |worker, stream| {
            worker.clients().accept(worker, stream, permit);
        });
        match (rejection_error, &handshaker) {
            (None, None) => hand_off(DetachedStream::Plain(stream)),
            (None, Some(handshaker)) => handshaker.handshake(stream, None, hand_off),
            (Some(text), None) => {
                // Best effort: the connection is closed whether or not the error fits in the socket buffer.
                let _ = io::Write::write_all(&mut &stream, format!("-{text}\r\n").as_bytes());
            }
            // Close the connection without a reply. Reporting that `maxclients` is reached is not worth the
            // cost of a TLS handshake.
            (Some(TOO_MANY_CLIENTS_TEXT), Some(_)) => {}
            (Some(text), Some(handshaker)) => {
                handshaker.handshake(stream, Some(format!("-{text}\r\n")), hand_off);
            }
        }
    };
    spawn("gyre-accept", move || {
        wait_until_ready(&node);
        accept_loop(&node, &listener, dispatch)
    })
}

/// Like [`accept_clients`], for the Unix socket.
fn accept_unix_clients(
    node: &Arc<Node>,
    shared: &Arc<SharedState>,
    listener: UnixListener,
) -> io::Result<()> {
    let (node, shared) = (Arc::clone(node), Arc::clone(shared));
    let mut worker_indexes = (1..node.mailboxes.len()).cycle();
    let dispatch = move |node: &Arc<Node>, stream: UnixStream| {
        if let Some(text) = rejection_error(node, &shared, None) {
            let _ = io::Write::write_all(&mut &stream, format!("-{text}\r\n").as_bytes());
        } else if let Some(worker) = worker_indexes.next() {
            let permit = shared.clients.permits.acquire();
            node.on_worker(worker, |worker| {
                worker.clients().accept(worker, DetachedStream::Unix(stream), permit);
            });
        }
    };
    spawn("gyre-accept", move || {
        wait_until_ready(&node);
        accept_loop(&node, &listener, dispatch)
    })
}

/// Like [`accept_clients`], but for HTTP connections, which are accepted even before the node is ready.
fn accept_http(
    node: &Arc<Node>,
    shared: &Arc<SharedState>,
    render_metrics: &MetricsRenderer,
    listener: TcpListener,
    handshaker: Option<TlsHandshaker>,
) -> io::Result<()> {
    let (node, shared, render_metrics) = (Arc::clone(node), Arc::clone(shared), Arc::clone(render_metrics));
    let mut worker_indexes = (1..node.mailboxes.len()).cycle();
    let dispatch = move |node: &Arc<Node>, stream: TcpStream| {
        // If there are too many HTTP connections, close the new one without a response. HTTP clients retry in
        // that case.
        if shared.http_permits.in_use() < files::http_connections_max(node.config.load().maxclients)
            && let Some(worker) = worker_indexes.next()
        {
            let (render_metrics, permit) = (Arc::clone(&render_metrics), shared.http_permits.acquire());
            let hand_off = hand_off_to_worker(node, worker, |worker, stream| {
                worker.clients().accept_http(worker, stream, permit, render_metrics);
            });
            hand_off_after_tls(handshaker.as_ref(), stream, hand_off);
        }
    };
    spawn("gyre-accept-http", move || accept_loop(&node, &listener, dispatch))
}

/// Starts a thread that accepts peer connections and hands them to worker 0, the control plane's worker.
///
/// The weak reference count of `handshake_counter` is the number of unauthenticated connections on all peer
/// listeners. Each connection holds a weak reference to the counter until the connection has completed the
/// handshake of the peer protocol, which follows the TLS handshake if TLS is used.
fn accept_peers(
    node: &Arc<Node>,
    listener: TcpListener,
    handshaker: Option<TlsHandshaker>,
    handshake_counter: Arc<()>,
) -> io::Result<()> {
    let node = Arc::clone(node);
    let dispatch = move |node: &Arc<Node>, stream| {
        if Arc::weak_count(&handshake_counter) < PEER_HANDSHAKES_MAX {
            let handshake_guard = Arc::downgrade(&handshake_counter);
            let hand_off =
                hand_off_to_worker(node, 0, |worker, stream| links::accept(worker, stream, handshake_guard));
            hand_off_after_tls(handshaker.as_ref(), stream, hand_off);
        }
    };
    spawn("gyre-accept-peer", move || accept_loop(&node, &listener, dispatch))
}

/// Starts a detached thread.
fn spawn(name: &str, body: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.into()).spawn(body).map(drop)
}

/// Passes `stream` to `hand_off`, after a TLS handshake if `handshaker` is set.
fn hand_off_after_tls(
    handshaker: Option<&TlsHandshaker>,
    stream: TcpStream,
    hand_off: impl FnOnce(DetachedStream) + Send + 'static,
) {
    match handshaker {
        None => hand_off(DetachedStream::Plain(stream)),
        Some(handshaker) => handshaker.handshake(stream, None, hand_off),
    }
}

/// Returns a callback that moves a connection to `worker` and calls `on_connection` there.
fn hand_off_to_worker(
    node: &Arc<Node>,
    worker: usize,
    on_connection: impl FnOnce(&Rc<Worker>, DetachedStream) + Send + 'static,
) -> impl FnOnce(DetachedStream) + Send + 'static {
    let node = Arc::clone(node);
    move |stream| node.on_worker(worker, |worker| on_connection(worker, stream))
}

/// Delays accepting clients until the node is ready, or a deadline passes.
///
/// A restarted node needs a few milliseconds to connect to its peers, check its clock against theirs and load
/// the ACL users and the cluster-wide settings. Clients that connect meanwhile wait in the listen backlog
/// instead of receiving errors. If too few peers are up, the deadline ensures that clients still get an error
/// promptly.
fn wait_until_ready(node: &Node) {
    // The maximum wait for a quorum of nodes to become reachable.
    const QUORUM_WAIT_MAX: Duration = Duration::from_secs(1);
    // The maximum wait while the node has not yet checked its clock against its peers' clocks. If the node
    // can reach no peer, it gives up on that check within this time, and trusts its own clock.
    const CLOCK_WAIT_MAX: Duration = Duration::from_secs(4);
    let started_at = Instant::now();
    while matches!(
        health::check(node).state,
        HealthState::Bootstrapping | HealthState::Starting | HealthState::Unavailable
    ) {
        let wait_max =
            if node.clock.is_trusted() || !node.is_bootstrapped() { QUORUM_WAIT_MAX } else { CLOCK_WAIT_MAX };
        if started_at.elapsed() >= wait_max {
            return;
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// Passes each new connection of `listener` to `dispatch`, until the node shuts down.
fn accept_loop<S: From<Socket>>(
    node: &Arc<Node>,
    listener: &impl AsFd,
    mut dispatch: impl FnMut(&Arc<Node>, S),
) -> io::Result<()> {
    loop {
        let (stream, address) = match SockRef::from(listener).accept() {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                // Usually the process is out of file descriptors: back off instead of spinning.
                tracing::warn!(%error, "cannot accept a connection");
                thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        if node.is_stopping.load(Ordering::Acquire) {
            return Ok(());
        }
        // Setting the socket options fails only if the connection is already closed. Drop such a connection.
        if stream.set_nonblocking(true).is_ok()
            && (address.is_unix() || set_tcp_options(node, &stream).is_ok())
        {
            dispatch(node, stream.into());
        }
    }
}

/// Returns the error with which to reject a new client, if any.
fn rejection_error(node: &Node, shared: &SharedState, address: Option<SocketAddr>) -> Option<&'static str> {
    let config = node.config.load();
    // A client without an address uses the Unix socket, or has already disconnected.
    let is_denied = address.is_some_and(|address| protected_mode_denies(&config, address.ip()));
    if is_denied {
        Some(PROTECTED_MODE_TEXT)
    } else if shared.clients.permits.in_use() >= config.maxclients {
        shared.clients.rejected_count.fetch_add(1, Ordering::Relaxed);
        Some(TOO_MANY_CLIENTS_TEXT)
    } else {
        None
    }
}

fn set_tcp_options(node: &Node, stream: &Socket) -> io::Result<()> {
    stream.set_tcp_nodelay(true)?;
    let keepalive_seconds = node.config.load().tcp_keepalive_seconds;
    if keepalive_seconds > 0 {
        let keepalive_options = socket2::TcpKeepalive::new()
            .with_time(Duration::from_secs(keepalive_seconds.min(KEEPALIVE_SECONDS_MAX)));
        stream.set_tcp_keepalive(&keepalive_options)?;
    }
    Ok(())
}
