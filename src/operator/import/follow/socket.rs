//! A raw connection to a Redis server. The `redis` crate cannot read the replication stream, which is not a sequence
//! of replies.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use redis::ConnectionAddr;
use socket2::{SockRef, Socket};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::operator::import::source::CONNECT_TIMEOUT;
use crate::tls::crypto_provider;

pub(super) trait Stream: Read + Write {}
impl<S: Read + Write> Stream for S {}

/// Connects to `address`. Returns the stream, and its socket, for setting timeouts.
pub(super) fn connect(address: &ConnectionAddr) -> io::Result<(Box<dyn Stream>, Socket)> {
    let (host, port) = match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => (host, *port),
        ConnectionAddr::Unix(path) => {
            let stream = UnixStream::connect(path)?;
            return Ok((Box::new(stream.try_clone()?), stream.into()));
        }
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in (host.as_str(), port).to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let stream = result?;
    let socket = SockRef::from(&stream).try_clone()?;
    if matches!(address, ConnectionAddr::Tcp(..)) {
        return Ok((Box::new(stream), socket));
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    let config = Arc::new(config.with_root_certificates(roots).with_no_client_auth());
    let tls = ClientConnection::new(config, host.clone().try_into().map_err(io::Error::other)?)
        .map_err(io::Error::other)?;
    Ok((Box::new(StreamOwned::new(tls, stream)), socket))
}
