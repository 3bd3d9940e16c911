//! Access control: passwords, protected mode, cluster secrets and cluster names.

use std::net::{SocketAddr, UdpSocket};

use crate::support::cluster::seeds;
use crate::support::{Client, Cluster, Node, Reply, eventually_equals};

#[test]
fn commands_require_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--requirepass", "open sesame"]);
    let mut client = node.client_when_ready();
    let expected_error = Reply::Error("NOAUTH Authentication required.".into());
    for line in ["GET k", "SET k v", "PING", "CLUSTER INFO", "CONFIG GET requirepass", "FLUSHALL"] {
        assert_eq!(client.run(line), expected_error, "{line}");
    }
    let wrong_password_reply = client.run("AUTH sesame");
    assert!(wrong_password_reply.error().starts_with("WRONGPASS "), "{wrong_password_reply:?}");
    assert_eq!(client.run("GET k"), expected_error);
    assert_eq!(client.call(&[b"AUTH", b"open sesame"]), Reply::ok());
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET k v"));
    assert_eq!(client.run("GET k"), Reply::bulk("v"));
    // A new connection starts unauthenticated, and `HELLO` can authenticate it just as `AUTH` can.
    let mut other_client = node.client();
    assert_eq!(other_client.run("GET k"), expected_error);
    other_client.call(&[b"HELLO", b"2", b"AUTH", b"default", b"open sesame"]).array();
    assert_eq!(other_client.run("GET k"), Reply::bulk("v"));
}

/// A non-loopback address of this machine, if it has one.
fn non_loopback_address() -> Option<std::net::IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).unwrap();
    // Connecting a UDP socket sends no packet. It only selects the local address that packets to the
    // destination would have as their source.
    socket.connect(("198.51.100.1", 9)).ok()?;
    Some(socket.local_addr().unwrap().ip()).filter(|address| !address.is_loopback())
}

#[test]
fn protected_mode_rejects_remote_clients_with_an_explanation() {
    let Some(address) = non_loopback_address() else {
        eprintln!("skipped: this machine has only a loopback address");
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--bind", "0.0.0.0"]);
    let mut local_client = node.client_when_ready();
    let external_address = SocketAddr::new(address, node.port);
    let reply = Client::try_connect(external_address).unwrap().read_until_close().unwrap();
    let reply = String::from_utf8(reply).unwrap();
    assert!(
        reply.starts_with("-DENIED Gyre is running in protected mode") && reply.ends_with("\r\n"),
        "{reply}"
    );
    assert_eq!(local_client.run("CONFIG SET protected-mode no"), Reply::ok());
    assert_eq!(Client::try_connect(external_address).unwrap().run("PING"), Reply::Simple("PONG".into()));
}

#[test]
fn only_nodes_with_the_cluster_secret_can_join() {
    let mut cluster = Cluster::start_with(2, &["--cluster-secret", "right"]);
    assert_eq!(cluster.client(0).run("SET k v"), Reply::ok());
    assert_cannot_join(
        &mut cluster,
        &["--cluster-secret", "wrong"],
        "the peer does not know our cluster secret",
    );
    assert_cannot_join(&mut cluster, &[], "the peer does not know our cluster secret");
}

#[test]
fn a_node_with_another_cluster_name_cannot_join() {
    let mut cluster = Cluster::start_with(2, &["--cluster-name", "ours"]);
    assert_cannot_join(&mut cluster, &["--cluster-name", "theirs"], "this node to \"theirs\"");
}

/// Starts a node with `flags` and with the members of `cluster` as its seeds. Asserts that the node is
/// rejected: it logs `reason`, serves no requests, and does not become a member.
fn assert_cannot_join(cluster: &mut Cluster, flags: &[&str], reason: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut outsider = Node::new(dir.path(), "stranger");
    outsider.start(&[&["--seeds", &seeds(&cluster.nodes)], flags].concat());
    let mut client = outsider.client_when_listening();
    outsider.wait_for_log(reason);
    assert!(outsider.cluster_info().unwrap_err().contains("is still bootstrapping"));
    let reply = client.run("GET k");
    assert!(reply.error().starts_with("UNAVAILABLE"), "{reply:?}");
    cluster.wait_until_ready();
}

/// A malicious web page can make a browser send an HTTP request to the Redis port. The node must not run the
/// lines of such a request as inline commands.
#[test]
fn a_web_page_cannot_run_commands() {
    let dir = tempfile::tempdir().unwrap();
    for password in ["", "secret"] {
        let mut node = Node::new(dir.path(), &format!("node{password}"));
        let flags = ["--requirepass", password];
        node.start(if password.is_empty() { &[] } else { &flags });
        let mut client = node.client_when_ready();
        if !password.is_empty() {
            client.run(&format!("AUTH {password}"));
        }
        eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET mine kept"));
        let payload = "Content-Type: text/plain\r\n\r\nAUTH secret\r\nSET stolen 1\r\nFLUSHALL\r\n";
        for request_head in [
            "POST / HTTP/1.1\r\nHost: x\r\n",
            "PUT / HTTP/1.1\r\nHost: x\r\n",
            "GET / HTTP/1.1\r\n",
            "AUTH /secret HTTP/1.1\r\n",
            "SET /stolen HTTP/1.1\r\n",
            "Host: x\r\n",
            "*1\r\n$4\r\npost\r\n",
        ] {
            let mut browser = node.client();
            browser.send_raw(format!("{request_head}{payload}").as_bytes()).unwrap();
            // The server must close the connection without a reply. The client sees EOF, or a reset if the
            // server did not read the whole request.
            assert!(browser.read_until_close().unwrap_or_default().is_empty(), "{request_head}");
        }
        assert_eq!(client.run("KEYS *"), Reply::Array(vec![Reply::bulk("mine")]));
        node.wait_for_log("possibly a cross-protocol attack");
    }
}

/// A regression test for bugs that the command fuzzer found. A very long rack name caused a panic. A name
/// that was only slightly too long was stored in the topology, which the node then could not decode after a
/// restart.
#[test]
fn an_invalid_rack_name_is_rejected() {
    let cluster = Cluster::start(1);
    let (mut client, address) = (cluster.client(0), cluster.nodes[0].address());
    let mut set_rack = |rack: &str| client.run(&format!("GYRE TOPOLOGY SET {address} RACK {rack}"));
    for rack in ["r".repeat(65), "r".repeat(70_000), "a\x1bb".into()] {
        assert!(set_rack(&rack).error().starts_with("ERR RACK must be"));
    }
    assert_eq!(set_rack(&"r".repeat(64)), Reply::ok());
}

#[test]
fn a_keepalive_time_beyond_the_limit_of_the_kernel_does_not_lock_clients_out() {
    let cluster = Cluster::start(1);
    assert_eq!(cluster.client(0).run("CONFIG SET tcp-keepalive 864000"), Reply::ok());
    assert_eq!(cluster.client(0).run("SET k v"), Reply::ok());
}
