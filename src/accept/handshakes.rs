//! TLS handshakes run on a dedicated thread, so that a slow or hostile client cannot stall a worker. The same
//! thread reloads the certificates when their files change.

use std::io;
use std::net::{SocketAddr, TcpStream as StdTcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio_rustls::rustls::{Error, InvalidMessage};
use tokio_rustls::{TlsAcceptor, TlsStream, server};

use crate::net::Moving;
use crate::tls::{Credentials, Files};
use crate::worker::node::Node;
use crate::worker::shell::Pace;

/// Timeout of a TLS handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Interval at which the certificate files are polled for changes.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Performs the TLS handshakes of one listener.
pub struct Greeter {
    node: Arc<Node>,
    runtime: Handle,
    lines: Arc<Mutex<Pace>>,
    acceptor: fn(&Credentials) -> Option<&TlsAcceptor>,
}

/// Starts the TLS thread, which runs until the process exits, and returns a handle to its runtime.
pub fn start(node: &Arc<Node>) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (handle, node) = (runtime.handle().clone(), Arc::clone(node));
    thread::Builder::new().name("gyre-tls".into()).spawn(move || runtime.block_on(watch(&node)))?;
    Ok(handle)
}

impl Greeter {
    /// Creates a handshaker that runs on `runtime`. `acceptor` selects the listener's TLS acceptor from the
    /// current credentials.
    pub fn new(
        node: &Arc<Node>,
        runtime: &Handle,
        acceptor: fn(&Credentials) -> Option<&TlsAcceptor>,
    ) -> Greeter {
        let (node, runtime) = (Arc::clone(node), runtime.clone());
        Greeter { node, runtime, lines: Arc::default(), acceptor }
    }

    /// Performs the handshake on `socket` and passes the connection to `hand_off`. If `error_reply` is set,
    /// sends that error and closes the connection instead.
    pub fn greet(
        &self,
        socket: StdTcpStream,
        refusal: Option<String>,
        hand_over: impl FnOnce(Moving) + Send + 'static,
    ) {
        let credentials = self.node.tls.load();
        let acceptor = credentials.as_deref().and_then(self.acceptor).cloned();
        let lines = Arc::clone(&self.lines);
        self.runtime.spawn(async move {
            let (Some(acceptor), Ok(from)) = (acceptor, socket.peer_addr()) else { return };
            let greeting = tokio::time::timeout(HANDSHAKE_TIME_MAX, greet(&acceptor, socket));
            match (greeting.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())), refusal) {
                (Ok(stream), None) => hand_over(Moving::Tls(Box::new(TlsStream::Server(stream)))),
                (Ok(mut stream), Some(refusal)) => {
                    // Best effort: the connection is closed either way.
                    let farewell = async {
                        stream.write_all(refusal.as_bytes()).await?;
                        stream.shutdown().await
                    };
                    let _ = tokio::time::timeout(HANDSHAKE_TIME_MAX, farewell).await;
                }
                (Err(error), _) => tell(&error, from, &lines),
            }
        });
    }
}

async fn greet(acceptor: &TlsAcceptor, socket: StdTcpStream) -> io::Result<server::TlsStream<TcpStream>> {
    acceptor.accept(TcpStream::from_std(socket)?).await
}

/// Logs a failed handshake, subject to rate limiting.
fn tell(error: &io::Error, from: SocketAddr, lines: &Mutex<Pace>) {
    let why = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the other side does not use TLS".to_string()
        }
        _ if error.kind() == io::ErrorKind::TimedOut => {
            format!("the handshake took longer than {} s", HANDSHAKE_TIME_MAX.as_secs())
        }
        // Port probes and TCP health checks cause this constantly.
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            return tracing::debug!(%from, "a connection was closed during its TLS handshake");
        }
        _ => error.to_string(),
    };
    if lines.lock().may_pass() {
        tracing::warn!(%from, why, "rejected a connection: the TLS handshake failed");
    }
}

/// Reloads the certificates whenever their files change.
async fn watch(node: &Node) {
    let (mut seen, mut refused) = (None, None);
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let config = node.config.load_full();
        let files = Files::of(&config);
        let is_new = node.tls.load().is_none_or(|credentials| credentials.files != files);
        // Wait until the files are unchanged for one poll: they may still be being written.
        if is_new && seen.as_ref() == Some(&files) && refused.as_ref() != Some(&files) {
            match Credentials::read(&config) {
                Ok(credentials) => {
                    node.tls.replace(credentials);
                    tracing::info!("reloaded the TLS certificates: new connections use them");
                }
                Err(error) => {
                    tracing::error!(%error, "cannot load the changed TLS certificates: the previous ones remain in use");
                    refused = Some(files.clone());
                }
            }
        }
        seen = Some(files);
    }
}
