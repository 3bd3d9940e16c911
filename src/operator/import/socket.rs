//! A raw connection to a server, for what the `redis` crate cannot read: the replication stream, which is not a sequence
//! of replies, and replies that do not fit in memory.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use redis::ConnectionAddr;
use socket2::{SockRef, Socket};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    self, ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme, StreamOwned,
};

use crate::operator::status::ClientTlsOptions;
use crate::tls::crypto_provider;

/// Timeout for connecting. Without it, a TLS connection to a port that does not use TLS would hang: the
/// server treats the TLS handshake as an incomplete request, and waits indefinitely for the rest.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending each request and for receiving each reply. It is long because `RESTORE` of a large
/// collection is slow.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) trait Stream: Read + Write + Send {}
impl<S: Read + Write + Send> Stream for S {}

/// Connects to `address`, with the options `tls` if it is a TLS address. Returns the stream, and its socket, whose
/// timeouts are [`IO_TIMEOUT`].
pub(super) fn connect(
    address: &ConnectionAddr,
    tls: &ClientTlsOptions,
) -> io::Result<(Box<dyn Stream>, Socket)> {
    let (stream, socket) = open(address, tls)?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    Ok((stream, socket))
}

fn open(address: &ConnectionAddr, tls: &ClientTlsOptions) -> io::Result<(Box<dyn Stream>, Socket)> {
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
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream).try_clone()?;
    if matches!(address, ConnectionAddr::Tcp(..)) {
        return Ok((Box::new(stream), socket));
    }
    let config = Arc::new(client_config(tls).map_err(io::Error::other)?);
    let tls = ClientConnection::new(config, host.clone().try_into().map_err(io::Error::other)?)
        .map_err(io::Error::other)?;
    Ok((Box::new(StreamOwned::new(tls, stream)), socket))
}

fn client_config(
    options: &ClientTlsOptions,
) -> Result<ClientConfig, Box<dyn std::error::Error + Send + Sync>> {
    let read = |path| CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>();
    let builder =
        ClientConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions()?;
    let builder = if options.is_insecure {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificateVerifier))
    } else {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &options.cacert {
            Some(path) => read(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        builder.with_root_certificates(roots)
    };
    Ok(match (&options.cert, &options.key) {
        (Some(cert), Some(key)) => {
            builder.with_client_auth_cert(read(cert)?, PrivateKeyDer::from_pem_file(key)?)?
        }
        _ => builder.with_no_client_auth(),
    })
}

/// Implements `--insecure`: the connection is encrypted, but the server is not authenticated.
#[derive(Debug)]
struct AnyCertificateVerifier;

impl ServerCertVerifier for AnyCertificateVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
