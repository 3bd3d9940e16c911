//! Certificate authorities (CAs) for tests, their certificate files, and a TLS client.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// How long a client waits for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);

/// A CA and the directory that holds its files.
pub(crate) struct CertificateAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
}

/// The paths of a certificate and of its private key.
#[derive(Clone)]
pub(crate) struct CertificateFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

impl CertificateAuthority {
    /// Creates a CA, and the directory `dir` for its files.
    pub(crate) fn new(dir: PathBuf) -> CertificateAuthority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "test CA");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("ca.crt"), issuer.pem()).unwrap();
        CertificateAuthority { issuer, dir }
    }

    /// The path of the CA's own certificate.
    pub(crate) fn certificate_path(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    /// Issues a certificate, and writes it and its private key to the files `{name}.crt` and `{name}.key`.
    /// Existing files are overwritten.
    pub(crate) fn issue(&self, name: &str) -> CertificateFiles {
        self.issue_until(name, 2096)
    }

    /// Issues a certificate that expires at the start of `year`.
    pub(crate) fn issue_until(&self, name: &str, year: i32) -> CertificateFiles {
        let mut params = CertificateParams::new(vec!["localhost".into(), "127.0.0.1".into()]).unwrap();
        params.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let identity = CertificateFiles {
            cert: self.dir.join(format!("{name}.crt")),
            key: self.dir.join(format!("{name}.key")),
        };
        fs::write(&identity.cert, certificate.pem()).unwrap();
        fs::write(&identity.key, key.serialize_pem()).unwrap();
        identity
    }

    /// The command-line flags that make a node present the certificate `identity` and trust this CA.
    pub(crate) fn tls_flags(&self, identity: &CertificateFiles) -> Vec<String> {
        let files = [("cert", &identity.cert), ("key", &identity.key), ("ca-cert", &self.certificate_path())];
        let flag = |(name, file): (&str, &PathBuf)| [format!("--tls-{name}-file"), path_text(file)];
        files.into_iter().flat_map(flag).collect()
    }
}

/// A path as text.
pub(crate) fn path_text(path: &Path) -> String {
    path.to_str().unwrap().to_string()
}

/// The certificates in a PEM file.
pub(crate) fn read_certificates(path: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(path).unwrap().map(Result::unwrap).collect()
}

/// A TLS connection.
pub(crate) struct TlsClient {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
}

impl TlsClient {
    /// Connects to the local `port` as a client that trusts `authority` and presents the given certificate,
    /// if any.
    pub(crate) fn connect(
        port: u16,
        authority: &CertificateAuthority,
        identity: Option<&CertificateFiles>,
    ) -> io::Result<TlsClient> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_certificates(&authority.certificate_path()));
        #[expect(deprecated, reason = "the test must use the same crypto provider as the server")]
        let provider = ring::default_provider();
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some(CertificateFiles { cert, key }) => builder
                .with_client_auth_cert(read_certificates(cert), PrivateKeyDer::from_pem_file(key).unwrap())
                .unwrap(),
        };
        let name = ServerName::try_from("localhost").unwrap();
        let connection = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut client = TlsClient { stream: BufReader::new(StreamOwned::new(connection, socket)) };
        // Complete the client's side of the handshake. This may succeed even if the server rejects the
        // client's certificate, because the server reports that only afterward.
        client.stream.get_mut().flush()?;
        Ok(client)
    }

    /// Sends a line and returns the first line of the reply.
    pub(crate) fn request(&mut self, line: &str) -> io::Result<String> {
        self.stream.get_mut().write_all(format!("{line}\r\n").as_bytes())?;
        let mut reply = String::new();
        match self.stream.read_line(&mut reply)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(reply.trim_end().to_string()),
        }
    }

    /// Sends `request` and returns everything received until the server closes the connection.
    pub(crate) fn request_until_close(mut self, request: &str) -> io::Result<String> {
        self.stream.get_mut().write_all(request.as_bytes())?;
        let mut reply = Vec::new();
        match self.stream.read_to_end(&mut reply) {
            // Tolerate `UnexpectedEof`, which means that the connection closed without the TLS `close_notify`
            // alert. The server cannot send that alert if its socket buffer is full when it closes the
            // connection.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => String::from_utf8(reply).map_err(io::Error::other),
        }
    }

    /// The certificate that the server presented.
    pub(crate) fn server_certificate(&self) -> CertificateDer<'static> {
        self.stream.get_ref().conn.peer_certificates().unwrap()[0].clone().into_owned()
    }
}
