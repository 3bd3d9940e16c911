//! TLS: client and peer authentication by certificate, and certificate rotation.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::certificates::{
    CertificateAuthority, CertificateFiles, TlsClient, path_text, read_certificates,
};
use crate::support::cluster::seeds;
use crate::support::{Client, Node, Reply, eventually, eventually_equals, node, ports};

/// A node that serves TLS on `port`, with the credentials that its clients need.
struct TlsNode {
    node: Node,
    port: u16,
    authority: CertificateAuthority,
    node_identity: CertificateFiles,
    // This field is declared last, so that the directory is deleted only after the node has been stopped.
    _dir: tempfile::TempDir,
}

impl TlsNode {
    /// Starts a node that serves TLS with a newly issued certificate. `flags` are additional server flags.
    fn start(flags: &[&str]) -> TlsNode {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::new(dir.path().join("ca"));
        let node_identity = authority.issue("node");
        let (mut node, port) = (Node::new(dir.path(), "node"), ports::find_free());
        let (certificates, tls_port) = (authority.tls_flags(&node_identity), port.to_string());
        let certificates: Vec<&str> = certificates.iter().map(String::as_str).collect();
        node.start(&[&certificates, flags, &["--tls-port", &tls_port]].concat());
        let server = TlsNode { node, port, authority, node_identity, _dir: dir };
        eventually("the node accepts TLS clients", || server.ping(Some(&server.node_identity)));
        server
    }

    /// Connects with the client certificate `identity`, or without one if it is `None`, and returns the reply
    /// to `PING`.
    fn ping(&self, identity: Option<&CertificateFiles>) -> Result<String, String> {
        let ping = || TlsClient::connect(self.port, &self.authority, identity)?.request("PING");
        ping().map_err(|error| error.to_string())
    }
}

#[test]
fn the_metrics_show_when_the_current_certificate_expires() {
    let http_port = ports::find_free();
    let server = TlsNode::start(&["--http-port", &http_port.to_string()]);
    server.authority.issue_until("node", 2090);
    server.node.send_sighup();
    eventually("the metric has the new expiry time", || {
        let metrics = crate::operator::http_get(http_port, "/metrics").unwrap().1;
        let is_expected = |line: &str| {
            line.starts_with("gyre_tls_certificate_expiry_timestamp_seconds") && line.ends_with(" 3786912000")
        };
        if metrics.lines().any(is_expected) { Ok(()) } else { Err(metrics) }
    });
}

#[test]
fn tls_auth_clients_determines_whether_clients_need_a_certificate() {
    let server = TlsNode::start(&["--tls-auth-clients", "yes"]);
    let other_authority =
        CertificateAuthority::new(server.authority.certificate_path().with_file_name("other"));
    let (foreign_identity, expired_identity) =
        (other_authority.issue("foreign"), server.authority.issue_until("expired", 2020));
    let pong = Ok("+PONG".to_string());
    assert!(server.ping(None).is_err_and(|error| error.contains("CertificateRequired")));
    server.node.wait_for_log("peer sent no certificates");
    assert_eq!(server.ping(Some(&server.authority.issue("client"))), pong);
    let set_auth_mode = |value: &str| {
        let mut client =
            TlsClient::connect(server.port, &server.authority, Some(&server.node_identity)).unwrap();
        assert_eq!(client.request(&format!("CONFIG SET tls-auth-clients {value}")).unwrap(), "+OK");
    };
    for mode in ["yes", "optional"] {
        set_auth_mode(mode);
        assert!(
            server.ping(Some(&expired_identity)).is_err_and(|error| error.contains("CertificateExpired"))
        );
        assert!(server.ping(Some(&foreign_identity)).is_err_and(|error| error.contains("fatal alert")));
    }
    assert_eq!(server.ping(None), pong, "a client certificate is optional");
    set_auth_mode("no");
    assert_eq!(server.ping(Some(&foreign_identity)), pong, "the server requests no client certificate");
}

#[test]
fn an_unfinished_handshake_times_out_and_blocks_no_other_client() {
    let server = TlsNode::start(&["--tls-auth-clients", "no", "--maxclients", "20"]);
    let mut stalled_clients: Vec<TcpStream> =
        (0..10).map(|_| TcpStream::connect(("127.0.0.1", server.port)).unwrap()).collect();
    // Each client sends only the first bytes of a TLS `ClientHello` message.
    stalled_clients.iter_mut().for_each(|client| client.write_all(&[22, 3, 1, 2, 0, 1]).unwrap());
    assert_eq!(server.ping(None).unwrap(), "+PONG");
    let mut plaintext_client = Client::connect(server.port);
    plaintext_client.send_raw(b"*1\r\n$4\r\nPING\r\n").unwrap();
    let alert = plaintext_client.read_until_close().unwrap();
    assert!(alert.first() == Some(&21), "expected a TLS alert, got {alert:?}");
    server.node.wait_for_log("the other side does not use TLS");
    for mut client in stalled_clients {
        client.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
        // Expect EOF, or a reset because the server did not read all the input.
        assert_eq!(client.read(&mut [0]).unwrap_or(0), 0);
    }
    server.node.wait_for_log("the handshake took longer than 10 s");
    assert_eq!(server.ping(None).unwrap(), "+PONG");
}

#[test]
fn large_values_and_pipelines_work_over_tls() {
    let server = TlsNode::start(&["--tls-auth-clients", "no"]);
    let connect = || TlsClient::connect(server.port, &server.authority, None).unwrap();
    let value = "0123456789abcdef".repeat(1 << 20);
    let set_command = format!("*3\r\n$3\r\nSET\r\n$4\r\nlong\r\n${}\r\n{value}", value.len());
    eventually_equals("the value is written", &"+OK".to_string(), || {
        connect().request(&set_command).unwrap()
    });
    // The replies are too large to fit in the TLS and socket buffers, and the client reads them only after
    // sending all requests.
    let response = connect().request_until_close(&format!("{}QUIT\r\n", "GET long\r\n".repeat(5))).unwrap();
    let reply = format!("${}\r\n{value}\r\n", value.len());
    assert!(response == format!("{}+OK\r\n", reply.repeat(5)), "wrong response of {} bytes", response.len());
}

#[test]
fn certificates_can_be_renewed_under_load() {
    let server = TlsNode::start(&["--tls-auth-clients", "yes"]);
    let client_identity = server.authority.issue("client");
    let connect = || TlsClient::connect(server.port, &server.authority, Some(&client_identity)).unwrap();
    let (is_done, reply_count) = (AtomicBool::new(false), AtomicU64::new(0));
    let wait_for_certificate = |identity: &CertificateFiles| {
        let expected_certificate = read_certificates(&identity.cert).remove(0);
        eventually("the server presents the new certificate", || {
            if connect().server_certificate() == expected_certificate { Ok(()) } else { Err(()) }
        });
    };
    thread::scope(|scope| {
        // Generate load with one long-lived connection and many short-lived ones.
        scope.spawn(|| {
            let mut long_lived = connect();
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(long_lived.request("INCR n").unwrap().get(..1), Some(":"));
                assert_eq!(connect().request("PING").unwrap(), "+PONG");
                reply_count.fetch_add(1, Ordering::Relaxed);
            }
        });
        let original_certificate = connect().server_certificate();
        let renewed = server.authority.issue("node");
        assert_ne!(original_certificate, read_certificates(&renewed.cert)[0]);
        wait_for_certificate(&renewed);
        server.node.wait_for_log("reloaded the TLS certificates");
        // The server ignores an invalid certificate file, and keeps using the previous certificate.
        let valid_pem = fs::read(&renewed.cert).unwrap();
        fs::write(&renewed.cert, "no certificate").unwrap();
        server.node.wait_for_log("cannot load the changed TLS certificates: the previous ones remain in use");
        let replies_before = reply_count.load(Ordering::Relaxed);
        eventually("clients are served", || {
            if reply_count.load(Ordering::Relaxed) > replies_before + 10 { Ok(()) } else { Err(()) }
        });
        fs::write(&renewed.cert, valid_pem).unwrap();
        // A `CONFIG SET` that names a new certificate but not the matching private key is rejected and
        // changes nothing. A `CONFIG SET` that names both files replaces the certificate and the key
        // atomically.
        let replacement = server.authority.issue("other");
        let (cert, key) = (path_text(&replacement.cert), path_text(&replacement.key));
        let error = connect().request(&format!("CONFIG SET tls-cert-file {cert}")).unwrap();
        assert!(error.starts_with("-ERR CONFIG SET failed"), "{error}");
        assert_eq!(connect().server_certificate(), read_certificates(&renewed.cert)[0]);
        let set_both_files = format!("CONFIG SET tls-cert-file {cert} tls-key-file {key}");
        assert_eq!(connect().request(&set_both_files).unwrap(), "+OK");
        assert_eq!(connect().server_certificate(), read_certificates(&replacement.cert)[0]);
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn peer_links_require_a_certificate_from_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::new(dir.path().join("ca"));
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(dir.path(), &format!("node{index}"))).collect();
    let seeds = seeds(&nodes);
    let flags = ["--seeds", &seeds, "--tls-cluster", "yes"];
    for (index, node) in nodes.iter_mut().enumerate() {
        // Each node gets a TLS port in addition to its plaintext port. The clients of this test use the
        // plaintext port.
        let (node_identity, tls_port) =
            (authority.issue(&format!("node{index}")), ports::find_free().to_string());
        let certificates = authority.tls_flags(&node_identity);
        let certificates: Vec<&str> = certificates.iter().map(String::as_str).collect();
        node.start(&[&certificates, &flags[..], &["--tls-port", &tls_port]].concat());
    }
    let expected_info = ("ok".to_string(), 3);
    for node in &mut nodes {
        node.client_when_ready();
        eventually_equals("the cluster forms", &Ok(expected_info.clone()), || node.cluster_info());
    }
    let mut client = nodes[0].client();
    let value = "v".repeat(3 << 20);
    eventually_equals("the value is written", &Reply::ok(), || client.run(&format!("SET long {value}")));
    assert!(nodes.iter().all(|node| node.client().run("GET long") == Reply::bulk(&value)));

    let other_authority = CertificateAuthority::new(dir.path().join("other"));
    let expired_identity = authority.issue_until("expired", 2020);
    let outsiders: [(&str, Vec<String>, &str); 3] = [
        ("plain", Vec::new(), "cannot connect to a peer yet"),
        ("foreign", other_authority.tls_flags(&other_authority.issue("foreign")), "invalid peer certificate"),
        ("expired", authority.tls_flags(&expired_identity), "CertificateExpired"),
    ];
    for (name, certificates, reason) in outsiders {
        let mut outsider = Node::new(dir.path(), name);
        let mut flags = vec!["--seeds", &seeds];
        if !certificates.is_empty() {
            flags.extend(["--tls-cluster", "yes"]);
        }
        flags.extend(certificates.iter().map(String::as_str));
        outsider.start(&flags);
        let mut client = outsider.client_when_listening();
        outsider.wait_for_log(reason);
        let reply = client.run("GET long");
        assert!(reply.error().starts_with("UNAVAILABLE"), "{name}: {reply:?}");
        assert_eq!(nodes[0].cluster_info(), Ok(expected_info.clone()), "{name}");
    }
}

#[test]
fn http_is_served_over_tls() {
    let http_port = ports::find_free();
    let server =
        TlsNode::start(&["--tls-auth-clients", "optional", "--tls-http-port", &http_port.to_string()]);
    let request = |request_line: &str| {
        let client = TlsClient::connect(http_port, &server.authority, None).unwrap();
        client
            .request_until_close(&format!("{request_line}\r\nHost: localhost\r\nConnection: close\r\n\r\n"))
            .unwrap()
    };
    eventually("the node is healthy", || {
        let response = request("GET /healthz HTTP/1.1");
        if response.starts_with("HTTP/1.1 200 ") { Ok(()) } else { Err(response) }
    });
    assert!(request("GET /metrics HTTP/1.1").contains("\ngyre_"));
    assert!(request("GET /kv/none HTTP/1.1").starts_with("HTTP/1.1 404 "));
}

#[test]
fn missing_or_mismatched_tls_files_prevent_startup() {
    let dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::new(dir.path().join("ca"));
    let (identity, other_identity) = (authority.issue("one"), authority.issue("other"));
    let startup_error = |flags: &[String]| {
        let ports = [ports::find_free(), ports::find_free(), ports::find_free()].map(|port| port.to_string());
        let mut command = node::gyre();
        command.args(["server", "--port", &ports[0], "--peer-port", &ports[1], "--tls-port", &ports[2]]);
        command.args(["--http-port", "0", "--dir"]).arg(dir.path().join("data")).args(flags);
        let output = command.output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(startup_error(&[]).contains("TLS needs tls-cert-file"));
    let without_ca = &authority.tls_flags(&identity)[..4];
    assert!(startup_error(without_ca).contains("TLS needs tls-ca-cert-file, unless tls-auth-clients is no"));
    let mismatched = CertificateFiles { cert: identity.cert.clone(), key: other_identity.key };
    let text = startup_error(&authority.tls_flags(&mismatched));
    assert!(text.contains("tls-cert-file and tls-key-file: "), "{text}");
    let missing = CertificateFiles { cert: dir.path().join("none.crt"), key: identity.key };
    let text = startup_error(&authority.tls_flags(&missing));
    assert!(text.contains("tls-cert-file ") && text.contains("none.crt"), "{text}");
}
