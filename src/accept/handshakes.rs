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

use crate::net::DetachedStream;
use crate::tls::{TlsCredentials, TlsFileState};
use crate::worker::node::Node;
use crate::worker::shell::LogLimiter;

/// Timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the certificate files are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Performs the TLS handshakes of one listener.
pub struct TlsHandshaker {
    node: Arc<Node>,
    runtime: Handle,
    log_limiter: Arc<Mutex<LogLimiter>>,
    select_acceptor: fn(&TlsCredentials) -> Option<&TlsAcceptor>,
}

/// Starts the TLS thread, which runs until the process exits, and returns a handle to its runtime.
pub fn start(node: &Arc<Node>) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (handle, node) = (runtime.handle().clone(), Arc::clone(node));
    thread::Builder::new()
        .name("gyre-tls".into())
        .spawn(move || runtime.block_on(watch_certificates(&node)))?;
    Ok(handle)
}

impl TlsHandshaker {
    /// Creates a handshaker that runs on `runtime`. `select_acceptor` selects the listener's TLS acceptor
    /// from the current credentials.
    pub fn new(
        node: &Arc<Node>,
        runtime: &Handle,
        select_acceptor: fn(&TlsCredentials) -> Option<&TlsAcceptor>,
    ) -> TlsHandshaker {
        let (node, runtime) = (Arc::clone(node), runtime.clone());
        TlsHandshaker { node, runtime, log_limiter: Arc::default(), select_acceptor }
    }

    /// Performs the handshake on `socket` and passes the connection to `hand_off`. If `error_reply` is set,
    /// does not call `hand_off`, but sends that error after the handshake and closes the connection.
    pub fn handshake(
        &self,
        socket: StdTcpStream,
        error_reply: Option<String>,
        hand_off: impl FnOnce(DetachedStream) + Send + 'static,
    ) {
        let credentials = self.node.tls.credentials();
        let acceptor = credentials.as_deref().and_then(self.select_acceptor).cloned();
        let log_limiter = Arc::clone(&self.log_limiter);
        self.runtime.spawn(async move {
            let (Some(acceptor), Ok(from)) = (acceptor, socket.peer_addr()) else { return };
            let timed_handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(&acceptor, socket));
            match (timed_handshake.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())), error_reply)
            {
                (Ok(stream), None) => hand_off(DetachedStream::Tls(Box::new(TlsStream::Server(stream)))),
                (Ok(mut stream), Some(error_reply)) => {
                    // Best effort: the connection is closed either way.
                    let send_error = async {
                        stream.write_all(error_reply.as_bytes()).await?;
                        stream.shutdown().await
                    };
                    let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, send_error).await;
                }
                (Err(error), _) => log_failure(&error, from, &log_limiter),
            }
        });
    }
}

async fn handshake(acceptor: &TlsAcceptor, socket: StdTcpStream) -> io::Result<server::TlsStream<TcpStream>> {
    acceptor.accept(TcpStream::from_std(socket)?).await
}

/// Logs a failed handshake, subject to rate limiting.
fn log_failure(error: &io::Error, from: SocketAddr, log_limiter: &Mutex<LogLimiter>) {
    let reason = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the other side does not use TLS".to_string()
        }
        _ if error.kind() == io::ErrorKind::TimedOut => {
            format!("the handshake took longer than {} s", HANDSHAKE_TIMEOUT.as_secs())
        }
        // Port scanners and TCP health checks constantly connect and disconnect without a handshake, so this
        // case is logged only at debug level.
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            return tracing::debug!(%from, "a connection was closed during its TLS handshake");
        }
        _ => error.to_string(),
    };
    if log_limiter.lock().allow() {
        tracing::warn!(%from, reason, "rejected a connection: the TLS handshake failed");
    }
}

/// Reloads the certificates whenever their files change.
async fn watch_certificates(node: &Node) {
    let (mut previous_files, mut rejected_files) = (None, None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let config = node.config.load_full();
        let files = TlsFileState::of(&config);
        let have_files_changed =
            node.tls.credentials().is_none_or(|credentials| credentials.file_state != files);
        // Load changed files only once two consecutive polls have found them in the same state, because
        // another process may still be writing them. Do not retry files that have already failed to load.
        if have_files_changed
            && previous_files.as_ref() == Some(&files)
            && rejected_files.as_ref() != Some(&files)
        {
            match TlsCredentials::read(&config) {
                Ok(credentials) => {
                    node.tls.replace(credentials);
                    tracing::info!("reloaded the TLS certificates: new connections use them");
                }
                Err(error) => {
                    tracing::error!(%error, "cannot load the changed TLS certificates: the previous ones remain in use");
                    rejected_files = Some(files.clone());
                }
            }
        }
        previous_files = Some(files);
    }
}
