//! Generates a test CA for `gyre dev --tls`, and one certificate signed by that CA. All nodes and clients
//! share this certificate.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

use crate::operator::status::ClientTlsOptions;

/// The certificate files of `gyre dev --tls`.
pub(super) struct DevCertificates {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

impl DevCertificates {
    /// Generates the files under `dir`, unless a previous run already did. The CA's private key is discarded.
    pub(super) fn generate_if_missing(dir: &Path) -> io::Result<DevCertificates> {
        let dir = std::path::absolute(dir)?.join("tls");
        let [ca, cert, key] = ["ca.crt", "gyre.crt", "gyre.key"].map(|name| dir.join(name));
        let files = DevCertificates { ca, cert, key };
        if [&files.ca, &files.cert, &files.key].into_iter().any(|file| !file.exists()) {
            let [ca, cert, key] = generate().map_err(io::Error::other)?;
            fs::create_dir_all(&dir)?;
            fs::write(&files.ca, ca)?;
            fs::write(&files.cert, cert)?;
            create_private_file(&files.key)?.write_all(key.as_bytes())?;
        }
        Ok(files)
    }

    /// The TLS flags of `gyre server` for a node that serves clients on `port`.
    pub(super) fn server_flags(&self, port: u16) -> Vec<String> {
        let pairs = [
            ("--tls-port", port.to_string()),
            ("--tls-cluster", "yes".into()),
            ("--tls-auth-clients", "optional".into()),
            ("--tls-cert-file", self.cert.display().to_string()),
            ("--tls-key-file", self.key.display().to_string()),
            ("--tls-ca-cert-file", self.ca.display().to_string()),
        ];
        pairs.into_iter().flat_map(|(flag, value)| [flag.into(), value]).collect()
    }

    /// The TLS flags for redis-cli and `gyre status`, with a leading space.
    pub(super) fn client_flags(&self) -> String {
        format!(" --tls --cacert {}", self.ca.display())
    }

    /// The TLS options for this process's own client connections.
    pub(super) fn client_options(&self) -> ClientTlsOptions {
        ClientTlsOptions { cacert: Some(self.ca.clone()), ..ClientTlsOptions::default() }
    }
}

/// Returns the CA certificate, the leaf certificate and the leaf's private key, in PEM.
fn generate() -> Result<[String; 3], rcgen::Error> {
    let mut ca = CertificateParams::new(Vec::new())?;
    ca.distinguished_name.push(DnType::CommonName, "Gyre test CA");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let mut leaf = CertificateParams::new(["localhost", "127.0.0.1", "::1"].map(String::from))?;
    leaf.distinguished_name.push(DnType::CommonName, "Gyre");
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    Ok([ca.pem(), leaf.signed_by(&key, &ca)?.pem(), key.serialize_pem()])
}

/// Creates a file that only its owner can access.
fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}
