//! TLS credentials: the node's certificate and key, and the trusted CAs. They are loaded from files, and
//! reloaded when the files change.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_cert::der::Decode;

use crate::config::{Config, TlsClientAuth};

/// The node's current TLS credentials; empty if no port uses TLS.
#[derive(Default)]
pub struct TlsState(ArcSwapOption<TlsCredentials>);

/// The TLS configurations built from the certificate, key and CA files, as they were at one point in time.
pub struct TlsCredentials {
    /// The acceptor for RESP and HTTP clients.
    pub client_acceptor: TlsAcceptor,
    /// The configuration of peer connections, if they use TLS.
    pub peer_tls: Option<PeerTls>,
    /// The modification times and sizes that the files had when they were read.
    pub file_state: TlsFileState,
    /// For each certificate file, its setting and the Unix time in seconds at which it becomes unusable.
    pub expiries: Vec<(&'static str, u64)>,
}

/// The TLS configurations for inbound and outbound peer connections. Each side verifies the other's
/// certificate.
pub struct PeerTls {
    pub acceptor: TlsAcceptor,
    pub connector: TlsConnector,
}

/// Paths, modification times and sizes of the TLS files, for change detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFileState(Vec<(PathBuf, Option<(SystemTime, u64)>)>);

/// An error in loading the TLS credentials.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is missing or malformed.
    #[error("{setting} {path}: {source}", path = .path.display())]
    File { setting: &'static str, path: PathBuf, source: pem::Error },
    /// A certificate in the CA file is invalid.
    #[error("{setting} {path}: {source}", path = .path.display())]
    InvalidCa { setting: &'static str, path: PathBuf, source: Error },
    /// The CA file has no certificates.
    #[error("{setting} {path}: {source}", path = .path.display())]
    EmptyCa { setting: &'static str, path: PathBuf, source: VerifierBuilderError },
    /// `rustls` has rejected the certificate and key, usually because they do not match.
    #[error("tls-cert-file and tls-key-file: {0}{hint}", hint = hint(.0))]
    KeyPair(#[from] Error),
}

impl TlsState {
    /// Loads the credentials that `config` names.
    ///
    /// # Errors
    /// [`TlsError`] if a file is missing or invalid.
    pub fn new(config: &Config) -> Result<TlsState, TlsError> {
        let tls = TlsState::default();
        tls.replace(TlsCredentials::read(config)?);
        Ok(tls)
    }

    /// The current credentials.
    pub fn credentials(&self) -> Option<Arc<TlsCredentials>> {
        self.0.load_full()
    }

    /// Uses `credentials` for new connections. Existing connections are unaffected.
    pub fn replace(&self, credentials: Option<TlsCredentials>) {
        self.0.store(credentials.map(Arc::new));
    }
}

impl TlsCredentials {
    /// Reads the files that `config` names. Returns `None` if no port uses TLS.
    ///
    /// # Errors
    /// [`TlsError`] if a file is missing or invalid.
    pub fn read(config: &Config) -> Result<Option<TlsCredentials>, TlsError> {
        if !config.uses_tls() {
            return Ok(None);
        }
        let file_state = TlsFileState::of(config);
        let certificates = read_certificates("tls-cert-file", &config.tls_cert_file)?;
        let key = PrivateKeyDer::from_pem_file(&config.tls_key_file)
            .map_err(|source| file_error("tls-key-file", &config.tls_key_file, source))?;
        let trusted_ca = ("tls-ca-cert-file", config.tls_ca_cert_file.as_path());
        let client_cert_verifier = match config.tls_auth_clients {
            TlsClientAuth::No => WebPkiClientVerifier::no_client_auth(),
            // Only peer connections use TLS in this case, so no CA for client certificates is required.
            _ if config.tls_port == 0 && config.tls_http_port == 0 => WebPkiClientVerifier::no_client_auth(),
            mode => client_verifier(trusted_ca, mode == TlsClientAuth::Optional)?,
        };
        let build_acceptor = |verifier: Arc<dyn ClientCertVerifier>| -> Result<TlsAcceptor, TlsError> {
            let builder = ServerConfig::builder_with_provider(crypto_provider());
            let builder = builder.with_safe_default_protocol_versions()?.with_client_cert_verifier(verifier);
            let config = builder.with_single_cert(certificates.clone(), key.clone_key())?;
            Ok(TlsAcceptor::from(Arc::new(config)))
        };
        let peer_tls = if config.tls_cluster {
            let cluster_ca = ("tls-cluster-ca-cert-file", config.tls_cluster_ca_cert_file.as_path());
            let trusted_ca = if config.has_cluster_ca() { cluster_ca } else { trusted_ca };
            let builder = ClientConfig::builder_with_provider(crypto_provider())
                .with_safe_default_protocol_versions()?
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyHostNameVerifier(server_verifier(
                    trusted_ca,
                )?)));
            let outbound_config = builder.with_client_auth_cert(certificates.clone(), key.clone_key())?;
            Some(PeerTls {
                acceptor: build_acceptor(client_verifier(trusted_ca, false)?)?,
                connector: TlsConnector::from(Arc::new(outbound_config)),
            })
        } else {
            None
        };
        Ok(Some(TlsCredentials {
            expiries: expiries(config),
            client_acceptor: build_acceptor(client_cert_verifier)?,
            peer_tls,
            file_state,
        }))
    }
}

impl TlsFileState {
    /// The current state of the files that `config` names.
    pub fn of(config: &Config) -> TlsFileState {
        let paths = [
            &config.tls_cert_file,
            &config.tls_key_file,
            &config.tls_ca_cert_file,
            &config.tls_cluster_ca_cert_file,
        ];
        let state = |path: &Path| {
            let metadata = fs::metadata(path).ok()?;
            Some((metadata.modified().ok()?, metadata.len()))
        };
        TlsFileState(paths.into_iter().map(|path| (path.clone(), state(path))).collect())
    }
}

#[expect(
    deprecated,
    reason = "`rustls` deprecates its `ring` provider because it lacks post-quantum key exchange, but the \
              alternative provider has more build dependencies"
)]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Advice to append to the message of `error` if the certificate is not X.509 version 3. With its default
/// options, OpenSSL often produces a certificate of an older version. Returns an empty string for other
/// errors.
fn hint(error: &Error) -> &'static str {
    if let Error::InvalidCertificate(CertificateError::Other(cause)) = error
        && matches!(cause.0.downcast_ref(), Some(webpki::Error::UnsupportedCertVersion))
    {
        " (the certificate must be X.509 version 3; pass -extfile to `openssl x509 -req`)"
    } else {
        ""
    }
}

/// A chain expires with its first certificate to do so. A CA file is usable until its last one does, because it
/// holds both the old and the new CA during a rotation.
fn expiries(config: &Config) -> Vec<(&'static str, u64)> {
    let expiry = |setting, path: &Path, select: fn(u64, u64) -> u64| {
        let certificates = read_certificates(setting, path).ok()?;
        let certificates =
            certificates.iter().filter_map(|bytes| x509_cert::Certificate::from_der(bytes).ok());
        let times = certificates.map(|certificate| {
            certificate.tbs_certificate().validity().not_after.to_unix_duration().as_secs()
        });
        Some((setting, times.reduce(select)?))
    };
    [
        expiry("tls-cert-file", &config.tls_cert_file, u64::min),
        expiry("tls-ca-cert-file", &config.tls_ca_cert_file, u64::max),
        expiry("tls-cluster-ca-cert-file", &config.tls_cluster_ca_cert_file, u64::max),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn file_error(setting: &'static str, path: &Path, source: pem::Error) -> TlsError {
    TlsError::File { setting, path: path.into(), source }
}

fn read_certificates(setting: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let result =
        CertificateDer::pem_file_iter(path).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
    result.map_err(|source| file_error(setting, path, source))
}

/// The name of a setting that specifies a CA file, and the path of that file.
type CaFile<'a> = (&'static str, &'a Path);

fn root_certificates((setting, path): CaFile<'_>) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(setting, path)? {
        roots.add(certificate).map_err(|source| TlsError::InvalidCa {
            setting,
            path: path.into(),
            source,
        })?;
    }
    Ok(Arc::new(roots))
}

fn client_verifier(
    trusted_ca: CaFile<'_>,
    is_optional: bool,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let builder =
        WebPkiClientVerifier::builder_with_provider(root_certificates(trusted_ca)?, crypto_provider());
    let builder = if is_optional { builder.allow_unauthenticated() } else { builder };
    builder.build().map_err(|source| empty_ca_error(trusted_ca, source))
}

fn server_verifier(trusted_ca: CaFile<'_>) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    WebPkiServerVerifier::builder_with_provider(root_certificates(trusted_ca)?, crypto_provider())
        .build()
        .map_err(|source| empty_ca_error(trusted_ca, source))
}

fn empty_ca_error((setting, path): CaFile<'_>, source: VerifierBuilderError) -> TlsError {
    TlsError::EmptyCa { setting, path: path.into(), source }
}

/// Accepts any certificate that the trusted CA has signed, regardless of the host name in the certificate, as
/// Redis does between nodes. The name is not checked because a node's address may change, and because the CA
/// only certifies that the certificate's owner is a node of the cluster, not which node it is.
#[derive(Debug)]
struct AnyHostNameVerifier(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for AnyHostNameVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The inner verifier checks the host name last, so a host name error means that all other checks
        // passed.
        match self.0.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
