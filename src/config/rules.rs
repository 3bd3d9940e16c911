//! Checks combinations of settings, and decides which clients are rejected in protected mode.

use std::net::{IpAddr, Ipv4Addr};

use super::addresses::is_loopback;
use super::error::ConfigError;
use super::{Addresses, Config, TlsClientAuth};

/// The error that a remote client receives in protected mode, before its connection is closed.
pub const PROTECTED_MODE_TEXT: &str = "DENIED Gyre is running in protected mode because protected mode is enabled \
and no password is set for clients. In this mode connections are only accepted from the loopback interface. If you \
want to connect from external computers to Gyre you may adopt one of the following solutions: 1) Just disable \
protected mode sending the command 'CONFIG SET protected-mode no' from the loopback interface by connecting to Gyre \
from the same host the server is running, however MAKE SURE Gyre is not publicly accessible from internet if you do \
so. Use CONFIG REWRITE to make this change permanent. 2) Alternatively you can just disable the protected mode by \
editing the Gyre configuration file, and setting the protected mode option to 'no', and then restarting the server. \
3) If you started the server manually just for testing, restart it with the '--protected-mode no' option. 4) Set a \
password with '--requirepass'. NOTE: You only need to do one of the above things in order for the server to start \
accepting connections from the outside.";

/// Whether a client with the address `client_ip` is rejected with [`PROTECTED_MODE_TEXT`]: protected mode is
/// on, no password is set, and the client is not on loopback.
pub fn protected_mode_denies(config: &Config, client_ip: IpAddr) -> bool {
    config.protected_mode && config.requirepass.is_empty() && !is_loopback(client_ip)
}

/// The addresses on which the node listens for peers: `peer-bind`, or else `bind`. The peer port gives read
/// and write access to all data, so it is restricted to loopback unless peers are authenticated. Without
/// authentication, a non-loopback `bind` is replaced with 127.0.0.1, and a non-loopback `peer-bind` is an
/// error.
pub fn peer_bind(config: &Config) -> Result<Addresses, ConfigError> {
    let configured_addresses = config.peer_bind.as_ref().unwrap_or(&config.bind);
    match &config.peer_bind {
        _ if config.has_peer_authentication() || configured_addresses.are_loopback() => {
            Ok(configured_addresses.clone())
        }
        None => Ok(IpAddr::from(Ipv4Addr::LOCALHOST).into()),
        Some(addresses) => Err(ConfigError::InvalidCombination(format!(
            "peer-bind {addresses} needs a cluster-secret: without one, the peer port is bound to loopback only, because it gives read \
             and write access to all data"
        ))),
    }
}

/// Validates the constraints that involve more than one setting.
pub(super) fn check(config: &Config) -> Result<(), ConfigError> {
    peer_bind(config)?;
    if config.maxclients > config.maxclients_limit {
        return Err(ConfigError::TooManyClients { possible: config.maxclients_limit });
    }
    if config.client_port() == 0 {
        return Err(ConfigError::InvalidCombination(
            "port and tls-port are both 0, so clients cannot connect; set one of them".into(),
        ));
    }
    if config.peer_port == 0 {
        return Err(ConfigError::InvalidCombination(format!(
            "port {} is too high for the default peer port (port + 10000); set peer-port",
            config.client_port()
        )));
    }
    check_tls(config)?;
    let ports = [
        ("port", config.port),
        ("tls-port", config.tls_port),
        ("peer-port", config.peer_port),
        ("http-port", config.http_port().unwrap_or(0)),
        ("tls-http-port", config.tls_http_port),
    ];
    for (index, (name, port)) in ports.iter().enumerate().filter(|(_, (_, port))| *port != 0) {
        if let Some((other, _)) = ports.iter().skip(index + 1).find(|(_, other)| other == port) {
            return Err(ConfigError::InvalidCombination(format!("{name} and {other} are both {port}")));
        }
    }
    if !config.has_peer_authentication() {
        let remote_seed = config
            .seeds
            .iter()
            .find(|seed| seed.host.parse::<IpAddr>().is_ok_and(|address| !is_loopback(address)));
        if let Some(seed) = remote_seed {
            return Err(ConfigError::InvalidCombination(format!(
                "seed {seed} is on another machine, so every node needs a cluster-secret: without one, the \
                 peer port is bound to loopback only"
            )));
        }
    }
    Ok(())
}

/// Checks the TLS settings. If TLS is used, a certificate and a key must be configured. If the certificates
/// of clients or peers are verified, a CA must be configured too.
fn check_tls(config: &Config) -> Result<(), ConfigError> {
    if config.has_cluster_ca() && !config.tls_cluster {
        let text = "tls-cluster-ca-cert-file can be used only if tls-cluster is set to yes";
        return Err(ConfigError::InvalidCombination(text.into()));
    }
    if config.has_cluster_ca() && config.tls_cluster_ca_cert_file == config.tls_ca_cert_file {
        let text = "tls-cluster-ca-cert-file must differ from tls-ca-cert-file, or any client could authenticate as a node";
        return Err(ConfigError::InvalidCombination(text.into()));
    }
    let verifies_clients =
        (config.tls_port != 0 || config.tls_http_port != 0) && config.tls_auth_clients != TlsClientAuth::No;
    let file_requirements = [
        (config.uses_tls(), "tls-cert-file", &config.tls_cert_file, ""),
        (config.uses_tls(), "tls-key-file", &config.tls_key_file, ""),
        (
            config.tls_cluster && !config.has_cluster_ca(),
            "tls-ca-cert-file",
            &config.tls_ca_cert_file,
            ", because tls-cluster is enabled",
        ),
        (verifies_clients, "tls-ca-cert-file", &config.tls_ca_cert_file, ", unless tls-auth-clients is no"),
    ];
    match file_requirements.iter().find(|(is_needed, _, path, _)| *is_needed && path.as_os_str().is_empty()) {
        Some((_, name, _, explanation)) => {
            Err(ConfigError::InvalidCombination(format!("TLS needs {name}{explanation}")))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use gyre_cluster::topology::Endpoint;

    use super::*;
    use crate::config::SecretString;

    const REMOTE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    #[test]
    fn protected_mode_rejects_remote_clients_only_while_no_password_is_set() {
        let mut config = Config::default();
        assert!(protected_mode_denies(&config, REMOTE_IP));
        assert!(protected_mode_denies(&config, "::ffff:10.0.0.1".parse().unwrap()));
        for local_ip in ["127.0.0.1", "127.1.2.3", "::1", "::ffff:127.0.0.1"] {
            assert!(!protected_mode_denies(&config, local_ip.parse().unwrap()), "{local_ip}");
        }
        config.requirepass = SecretString::new("p");
        assert!(!protected_mode_denies(&config, REMOTE_IP));
        let config = Config { protected_mode: false, ..Config::default() };
        assert!(!protected_mode_denies(&config, REMOTE_IP));
    }

    #[test]
    fn without_a_cluster_secret_the_peer_port_is_bound_only_to_loopback() {
        let mut config = Config::default();
        assert!(peer_bind(&config).unwrap().are_loopback());
        config.bind = Addresses::parse("127.0.0.2 ::1").unwrap();
        assert_eq!(peer_bind(&config).unwrap(), config.bind);
        config.peer_bind = Some(REMOTE_IP.into());
        let text = peer_bind(&config).unwrap_err().to_string();
        assert!(text.contains("peer-bind 10.0.0.1") && text.contains("cluster-secret"), "{text}");
    }

    #[test]
    fn with_a_cluster_secret_the_peer_port_is_bound_as_configured() {
        let mut config = Config { cluster_secret: SecretString::new("s"), ..Config::default() };
        assert_eq!(peer_bind(&config).unwrap(), config.bind);
        config.peer_bind = Some(REMOTE_IP.into());
        assert_eq!(peer_bind(&config).unwrap(), REMOTE_IP.into());
    }

    #[test]
    fn a_seed_on_another_machine_requires_a_cluster_secret() {
        let seeds = vec![Endpoint::new("10.0.0.2", 16379)];
        let mut config = Config { seeds, ..Config::default() };
        assert!(check(&config).unwrap_err().to_string().contains("10.0.0.2:16379"));
        config.cluster_secret = SecretString::new("s");
        assert!(check(&config).is_ok());
    }

    #[test]
    fn a_separate_cluster_ca_makes_the_cluster_secret_unnecessary() {
        let mut config = Config { peer_bind: Some(REMOTE_IP.into()), tls_cluster: true, ..Config::default() };
        (config.tls_cert_file, config.tls_key_file) = ("crt".into(), "key".into());
        config.tls_ca_cert_file = "shared-ca".into();
        assert!(
            check(&config).is_err(),
            "a CA that also issues client certificates cannot authenticate nodes"
        );
        config.tls_cluster_ca_cert_file = "shared-ca".into();
        assert!(check(&config).is_err(), "the node CA is the same as the client CA");
        config.tls_cluster_ca_cert_file = "node-ca".into();
        assert!(check(&config).is_ok());
        config.tls_cluster = false;
        assert!(check(&config).is_err(), "without tls-cluster, peers present no certificate");
    }

    #[test]
    fn maxclients_must_not_exceed_what_the_open_file_limit_allows() {
        let config = Config { maxclients_limit: 512, ..Config::default() };
        let text = check(&config).unwrap_err().reply_text();
        assert!(text.contains("'maxclients'") && text.ends_with("try with 512"), "{text}");
    }

    #[test]
    fn a_missing_tls_file_setting_is_named_in_the_error() {
        let mut config = Config { tls_port: 6380, ..Config::default() };
        let error_of = |config: &Config| check(config).err().map(|error| error.to_string());
        assert_eq!(error_of(&config).as_deref(), Some("TLS needs tls-cert-file"));
        (config.tls_cert_file, config.tls_key_file) = ("crt".into(), "key".into());
        assert!(error_of(&config).unwrap().ends_with("unless tls-auth-clients is no"));
        config.tls_auth_clients = TlsClientAuth::No;
        assert_eq!(error_of(&config), None);
        config.tls_cluster = true;
        assert!(error_of(&config).unwrap().starts_with("TLS needs tls-ca-cert-file"));
    }

    #[test]
    fn ports_must_be_distinct_and_in_range() {
        let config = Config { peer_port: 6379, ..Config::default() };
        assert_eq!(check(&config).unwrap_err().to_string(), "port and peer-port are both 6379");
        let config = Config { http_port: Some(16379), ..Config::default() };
        assert_eq!(check(&config).unwrap_err().to_string(), "peer-port and http-port are both 16379");
        let config = Config { port: 60000, peer_port: 0, ..Config::default() };
        assert!(check(&config).unwrap_err().to_string().contains("set peer-port"));
    }
}
