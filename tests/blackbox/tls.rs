//! TLS: client and peer authentication by certificate, and certificate rotation.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::certificates::{Authority, Pair, TlsClient, certificates, text};
use crate::support::cluster::seeds;
use crate::support::{Client, Node, Reply, eventually, eventually_equals, node, ports};

/// A node that serves TLS on `port`, with the credentials that its clients need.
struct Secured {
    node: Node,
    port: u16,
    authority: Authority,
    own: Pair,
    // Declared after the node, so that it is dropped after it.
    _dir: tempfile::TempDir,
}

impl Secured {
    /// Starts a node with the TLS flags plus `flags`.
    fn start(flags: &[&str]) -> Secured {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new(dir.path().join("ca"));
        let own = authority.issue("node");
        let (mut node, port) = (Node::new(dir.path(), "node"), ports::free());
        let (certificates, tls_port) = (authority.flags(&own), port.to_string());
        let certificates: Vec<&str> = certificates.iter().map(String::as_str).collect();
        node.start(&[&certificates, flags, &["--tls-port", &tls_port]].concat());
        let secured = Secured { node, port, authority, own, _dir: dir };
        eventually("the node accepts TLS clients", || secured.ask(Some(&secured.own)));
        secured
    }

    /// Returns the reply to PING for a client that presents the given certificate, if any.
    fn ask(&self, pair: Option<&Pair>) -> Result<String, String> {
        let ask = || TlsClient::connect(self.port, &self.authority, pair)?.ask("PING");
        ask().map_err(|error| error.to_string())
    }
}

#[test]
fn clients_need_a_certificate_unless_it_is_optional() {
    let secured = Secured::start(&["--tls-auth-clients", "yes"]);
    let other = Authority::new(secured.authority.file().with_file_name("other"));
    let (foreign, expired) = (other.issue("foreign"), secured.authority.issue_until("expired", 2020));
    let pong = Ok("+PONG".to_string());
    assert!(secured.ask(None).is_err_and(|error| error.contains("CertificateRequired")));
    secured.node.wait_for_log("peer sent no certificates");
    assert_eq!(secured.ask(Some(&secured.authority.issue("client"))), pong);
    let set = |value: &str| {
        let mut client = TlsClient::connect(secured.port, &secured.authority, Some(&secured.own)).unwrap();
        assert_eq!(client.ask(&format!("CONFIG SET tls-auth-clients {value}")).unwrap(), "+OK");
    };
    for asked in ["yes", "optional"] {
        set(asked);
        assert!(secured.ask(Some(&expired)).is_err_and(|error| error.contains("CertificateExpired")));
        assert!(secured.ask(Some(&foreign)).is_err_and(|error| error.contains("fatal alert")));
    }
    assert_eq!(secured.ask(None), pong, "a client certificate is optional");
    set("no");
    assert_eq!(secured.ask(Some(&foreign)), pong, "the server requests no client certificate");
}

#[test]
fn who_does_not_finish_a_handshake_is_sent_away_and_keeps_nobody_waiting() {
    let secured = Secured::start(&["--tls-auth-clients", "no", "--maxclients", "20"]);
    let mut slow: Vec<TcpStream> =
        (0..10).map(|_| TcpStream::connect(("127.0.0.1", secured.port)).unwrap()).collect();
    // The beginning of a ClientHello.
    slow.iter_mut().for_each(|client| client.write_all(&[22, 3, 1, 2, 0, 1]).unwrap());
    assert_eq!(secured.ask(None).unwrap(), "+PONG");
    let mut plain = Client::connect(secured.port);
    plain.send_raw(b"*1\r\n$4\r\nPING\r\n").unwrap();
    let alert = plain.rest().unwrap();
    assert!(alert.first() == Some(&21), "expected a TLS alert, got {alert:?}");
    secured.node.wait_for_log("the other side does not use TLS");
    for mut client in slow {
        client.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
        // Expect EOF, or a reset because the server did not read all the input.
        assert_eq!(client.read(&mut [0]).unwrap_or(0), 0);
    }
    secured.node.wait_for_log("the handshake took longer than 10 s");
    assert_eq!(secured.ask(None).unwrap(), "+PONG");
}

#[test]
fn long_values_and_pipelines_pass() {
    let secured = Secured::start(&["--tls-auth-clients", "no"]);
    let connect = || TlsClient::connect(secured.port, &secured.authority, None).unwrap();
    let value = "0123456789abcdef".repeat(1 << 20);
    let set = format!("*3\r\n$3\r\nSET\r\n$4\r\nlong\r\n${}\r\n{value}", value.len());
    eventually_equals("the value is written", &"+OK".to_string(), || connect().ask(&set).unwrap());
    // The replies exceed all intermediate buffers, and the client reads them only after sending all requests.
    let answer = connect().rest_after(&format!("{}QUIT\r\n", "GET long\r\n".repeat(5))).unwrap();
    let reply = format!("${}\r\n{value}\r\n", value.len());
    assert!(answer == format!("{}+OK\r\n", reply.repeat(5)), "{} bytes", answer.len());
}

#[test]
fn certificates_are_renewed_under_load() {
    let secured = Secured::start(&["--tls-auth-clients", "yes"]);
    let client = secured.authority.issue("client");
    let connect = || TlsClient::connect(secured.port, &secured.authority, Some(&client)).unwrap();
    let (is_over, answered) = (AtomicBool::new(false), AtomicU64::new(0));
    let shown_becomes = |pair: &Pair| {
        let new = certificates(&pair.cert).remove(0);
        eventually(
            "the server presents the new certificate",
            || if connect().shown() == new { Ok(()) } else { Err(()) },
        );
    };
    thread::scope(|scope| {
        // One long-lived connection and many short-lived ones.
        scope.spawn(|| {
            let mut lasting = connect();
            while !is_over.load(Ordering::Relaxed) {
                assert_eq!(lasting.ask("INCR n").unwrap().get(..1), Some(":"));
                assert_eq!(connect().ask("PING").unwrap(), "+PONG");
                answered.fetch_add(1, Ordering::Relaxed);
            }
        });
        let first = connect().shown();
        let renewed = secured.authority.issue("node");
        assert_ne!(first, certificates(&renewed.cert)[0]);
        shown_becomes(&renewed);
        secured.node.wait_for_log("reloaded the TLS certificates");
        // An invalid file is ignored.
        let good = fs::read(&renewed.cert).unwrap();
        fs::write(&renewed.cert, "no certificate").unwrap();
        secured.node.wait_for_log("cannot load the changed TLS certificates: the previous ones remain in use");
        let before = answered.load(Ordering::Relaxed);
        eventually("clients are served", || {
            if answered.load(Ordering::Relaxed) > before + 10 { Ok(()) } else { Err(()) }
        });
        fs::write(&renewed.cert, good).unwrap();
        // Switching files with CONFIG SET is atomic.
        let other = secured.authority.issue("other");
        let (cert, key) = (text(&other.cert), text(&other.key));
        let refusal = connect().ask(&format!("CONFIG SET tls-cert-file {cert}")).unwrap();
        assert!(refusal.starts_with("-ERR CONFIG SET failed"), "{refusal}");
        assert_eq!(connect().shown(), certificates(&renewed.cert)[0]);
        let both = format!("CONFIG SET tls-cert-file {cert} tls-key-file {key}");
        assert_eq!(connect().ask(&both).unwrap(), "+OK");
        assert_eq!(connect().shown(), certificates(&other.cert)[0]);
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn links_between_nodes_need_a_certificate_of_the_ca() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path().join("ca"));
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(dir.path(), &format!("node{index}"))).collect();
    let seeds = seeds(&nodes);
    let flags = ["--seeds", &seeds, "--tls-cluster", "yes"];
    for (index, node) in nodes.iter_mut().enumerate() {
        // Plaintext clients are served alongside TLS clients.
        let (own, tls_port) = (authority.issue(&format!("node{index}")), ports::free().to_string());
        let certificates = authority.flags(&own);
        let certificates: Vec<&str> = certificates.iter().map(String::as_str).collect();
        node.start(&[&certificates, &flags[..], &["--tls-port", &tls_port]].concat());
    }
    let formed = ("ok".to_string(), 3);
    for node in &mut nodes {
        node.client_soon();
        eventually_equals("the cluster forms", &Ok(formed.clone()), || node.cluster_info());
    }
    let mut client = nodes[0].client();
    let value = "v".repeat(3 << 20);
    eventually_equals("the value is written", &Reply::ok(), || client.run(&format!("SET long {value}")));
    assert!(nodes.iter().all(|node| node.client().run("GET long") == Reply::bulk(&value)));

    let other = Authority::new(dir.path().join("other"));
    let expired = authority.issue_until("expired", 2020);
    let strangers: [(&str, Vec<String>, &str); 3] = [
        ("plain", Vec::new(), "cannot connect to a peer yet"),
        ("foreign", other.flags(&other.issue("foreign")), "invalid peer certificate"),
        ("expired", authority.flags(&expired), "CertificateExpired"),
    ];
    for (name, certificates, reason) in strangers {
        let mut stranger = Node::new(dir.path(), name);
        let mut flags = vec!["--seeds", &seeds];
        if !certificates.is_empty() {
            flags.extend(["--tls-cluster", "yes"]);
        }
        flags.extend(certificates.iter().map(String::as_str));
        stranger.start(&flags);
        let mut client = stranger.client_before_ready();
        stranger.wait_for_log(reason);
        let refused = client.run("GET long");
        assert!(refused.error().starts_with("UNAVAILABLE"), "{name}: {refused:?}");
        assert_eq!(nodes[0].cluster_info(), Ok(formed.clone()), "{name}");
    }
}

#[test]
fn http_is_served_by_tls_too() {
    let http_port = ports::free();
    let secured =
        Secured::start(&["--tls-auth-clients", "optional", "--tls-http-port", &http_port.to_string()]);
    let ask = |request: &str| {
        let client = TlsClient::connect(http_port, &secured.authority, None).unwrap();
        client.rest_after(&format!("{request}\r\nHost: localhost\r\nConnection: close\r\n\r\n")).unwrap()
    };
    eventually("the node is healthy", || {
        let answer = ask("GET /healthz HTTP/1.1");
        if answer.starts_with("HTTP/1.1 200 ") { Ok(()) } else { Err(answer) }
    });
    assert!(ask("GET /metrics HTTP/1.1").contains("\ngyre_"));
    assert!(ask("GET /kv/none HTTP/1.1").starts_with("HTTP/1.1 404 "));
}

#[test]
fn tls_without_its_files_stops_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path().join("ca"));
    let (one, other) = (authority.issue("one"), authority.issue("other"));
    let refusal = |flags: &[String]| {
        let ports = [ports::free(), ports::free(), ports::free()].map(|port| port.to_string());
        let mut command = node::gyre();
        command.args(["server", "--port", &ports[0], "--peer-port", &ports[1], "--tls-port", &ports[2]]);
        command.args(["--http-port", "0", "--dir"]).arg(dir.path().join("data")).args(flags);
        let output = command.output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(refusal(&[]).contains("TLS needs tls-cert-file"));
    let without_ca = &authority.flags(&one)[..4];
    assert!(refusal(without_ca).contains("TLS needs tls-ca-cert-file, or tls-auth-clients no"));
    let mixed = Pair { cert: one.cert.clone(), key: other.key };
    let text = refusal(&authority.flags(&mixed));
    assert!(text.contains("tls-cert-file and tls-key-file: "), "{text}");
    let missing = Pair { cert: dir.path().join("none.crt"), key: one.key };
    let text = refusal(&authority.flags(&missing));
    assert!(text.contains("tls-cert-file ") && text.contains("none.crt"), "{text}");
}
