//! The HTTP key-value API, as used by a program without a Redis client.
//!
//! Several tests log in with the header `Authorization: Basic YTpi`. `YTpi` is the Base64 encoding of `a:b`:
//! the user `a` with the password `b`.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use tempfile::TempDir;

use crate::support::certificates::CertificateAuthority;
use crate::support::cluster::seeds;
use crate::support::{Node, Reply, eventually, ports};

/// An HTTP response. `head` holds the status line and the headers. The server sends header names in
/// lowercase.
#[derive(Debug)]
struct HttpResponse {
    status: u16,
    head: String,
    body: Vec<u8>,
}

impl HttpResponse {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

/// Sends one HTTP request. `headers` are lines without line terminators.
fn send(port: u16, method: &str, path: &str, headers: &[&str], body: &[u8]) -> HttpResponse {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost:{port}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
    )
    .unwrap();
    // The server may reject an oversized request before the client has sent the whole body.
    let _ = stream.write_all(body);
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let head_end = response
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .expect("a response has a header section");
    let head = String::from_utf8(response[..head_end].to_vec()).unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    HttpResponse { status, head, body: response[head_end + 4..].to_vec() }
}

fn get(port: u16, path: &str) -> HttpResponse {
    send(port, "GET", path, &[], b"")
}

/// Starts nodes and waits until they are ready. Returns the nodes, their HTTP ports, and the directory that
/// holds their data.
pub(crate) fn start_nodes(count: usize, flags: &[&str]) -> (Vec<Node>, Vec<u16>, TempDir) {
    start_in_datacenters(count, 1, flags)
}

fn start_in_datacenters(
    count: usize,
    datacenter_count: usize,
    flags: &[&str],
) -> (Vec<Node>, Vec<u16>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> = (0..count)
        .map(|index| Node::new(dir.path(), &index.to_string()).in_datacenter(index % datacenter_count))
        .collect();
    let (seeds, http_ports) = (seeds(&nodes), (0..count).map(|_| ports::find_free()).collect::<Vec<u16>>());
    for (node, port) in nodes.iter_mut().zip(&http_ports) {
        node.start(&[flags, &["--seeds", &seeds, "--http-port", &port.to_string()]].concat());
    }
    for &port in &http_ports {
        eventually("the node is healthy", || match TcpStream::connect(("127.0.0.1", port)) {
            Ok(_) if get(port, "/healthz").status == 200 => Ok(()),
            other => Err(other),
        });
    }
    (nodes, http_ports, dir)
}

#[test]
fn any_node_serves_any_key() {
    let (nodes, http_ports, _dir) = start_nodes(3, &[]);
    let (first_port, second_port) = (http_ports[0], http_ports[1]);
    let value: Vec<u8> = (0..=255).cycle().take(300_000).collect();
    let put_response = send(first_port, "PUT", "/kv/a%2Fb%00%ff?consistency=all", &[], &value);
    assert_eq!(put_response.status, 204, "{put_response:?}");
    let get_response = get(second_port, "/kv/a%2Fb%00%ff?mode=strict");
    assert_eq!((get_response.status, get_response.body == value), (200, true), "{}", get_response.head);
    assert_eq!(get_response.header("etag"), put_response.header("etag"));
    assert_eq!(nodes[2].client().call(&[b"GET", b"a/b\0\xff"]), Reply::Bulk(value));

    let if_none_match = format!("If-None-Match: {}", get_response.header("etag").unwrap());
    assert_eq!(send(second_port, "GET", "/kv/a/b%00%FF", &[&if_none_match], b"").status, 304);
    assert_eq!(send(second_port, "DELETE", "/kv/a/b%00%ff", &[], b"").status, 204);
    let response_after_delete = get(first_port, "/kv/a%2Fb%00%ff");
    assert_eq!(
        (response_after_delete.status, response_after_delete.header("content-type")),
        (404, Some("application/problem+json"))
    );
}

#[test]
fn conditional_writes_check_the_etag() {
    let (_nodes, http_ports, _dir) = start_nodes(1, &[]);
    let port = http_ports[0];
    let put = |header: &str, value: &[u8]| send(port, "PUT", "/kv/k", &[header], value).status;
    assert_eq!(
        (put("If-Match: *", b"0"), put("If-None-Match: *", b"1"), put("If-None-Match: *", b"2")),
        (412, 204, 412)
    );
    assert_eq!([r#"If-Match: "x", W/"y""#, "If-Match: x"].map(|header| put(header, b"3")), [412, 400]);
    let if_match = format!("If-Match: {}", get(port, "/kv/k").header("etag").unwrap());
    assert_eq!((put(&if_match, b"3"), put(&if_match, b"4")), (204, 412));
    assert_eq!(get(port, "/kv/k").text(), "3");
    assert_eq!(send(port, "DELETE", "/kv/k", &[&if_match], b"").status, 412);
    assert_eq!(
        send(port, "PUT", "/kv/k", &["Content-Type: application/x-www-form-urlencoded"], b"a=b").status,
        415
    );
    let ttl_response = send(port, "PUT", "/kv/brief?ttl=1000", &[], b"v");
    assert_eq!((ttl_response.status, get(port, "/kv/brief").header("expires").is_some()), (204, true));
}

#[test]
fn concurrent_writes_are_returned_as_siblings() {
    let (_nodes, http_ports, _dir) = start_nodes(1, &[]);
    let port = http_ports[0];
    // The header `Gyre-Context` carries the causal context. A write with an empty context keeps all existing
    // siblings.
    for value in ["tea", "milk"] {
        assert_eq!(send(port, "PUT", "/kv/cart", &["Gyre-Context:"], value.as_bytes()).status, 204);
    }
    let response = get(port, "/kv/cart");
    assert_eq!(response.status, 300, "{response:?}");
    assert!(response.text().contains("\r\n\r\ntea\r\n--") && response.text().contains("\r\n\r\nmilk\r\n--"));
    let context = format!("Gyre-Context: {}", response.header("gyre-context").unwrap());
    assert_eq!(send(port, "PUT", "/kv/cart", &[&context], b"tea, milk").status, 204);
    assert_eq!(get(port, "/kv/cart").text(), "tea, milk");
}

#[test]
fn a_response_is_sent_while_the_next_request_is_incomplete() {
    let (_nodes, http_ports, _dir) = start_nodes(1, &[]);
    let mut stream = TcpStream::connect(("127.0.0.1", http_ports[0])).unwrap();
    // The body is followed by the extra CRLF that some clients send, and by the start of the next request.
    stream
        .write_all(b"PUT /kv/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv\r\nGET /kv/ HT")
        .unwrap();
    let mut response = [0; 12];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"HTTP/1.1 204");
    // A client that has half-closed the connection still receives its response.
    stream.write_all(b"TP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut remaining_output = String::new();
    stream.read_to_string(&mut remaining_output).unwrap();
    assert!(
        remaining_output.contains("HTTP/1.1 200 OK") && remaining_output.ends_with("\r\n\r\nv"),
        "{remaining_output}"
    );
}

#[test]
fn a_disconnected_client_does_not_delay_shutdown() {
    let (mut nodes, http_ports, _dir) = start_nodes(3, &["--request-timeout-ms", "5000"]);
    nodes[1].freeze();
    nodes[2].freeze();
    // Each client sends a write, which has to wait for the frozen nodes, and then disconnects.
    for _ in 0..5 {
        let mut stream = TcpStream::connect(("127.0.0.1", http_ports[0])).unwrap();
        stream.write_all(b"PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv").unwrap();
    }
    nodes[1].thaw();
    nodes[2].thaw();
    assert!(nodes[0].terminate().success());
    assert!(!nodes[0].log().contains("commands were still in progress"));
}

#[test]
fn cross_origin_browser_requests_are_rejected() {
    let (_nodes, http_ports, _dir) = start_nodes(1, &[]);
    let status_with = |header| send(http_ports[0], "GET", "/kv", &[header], b"").status;
    let site_headers = ["Sec-Fetch-Site: cross-site", "Sec-Fetch-Site: same-site", "Sec-Fetch-Site: none"];
    assert_eq!(site_headers.map(status_with), [403, 403, 200]);
}

#[test]
fn pagination_returns_every_key_once() {
    let (nodes, http_ports, _dir) = start_nodes(1, &[]);
    let (port, mut client) = (http_ports[0], nodes[0].client());
    for key in 0..500 {
        assert_eq!(client.run(&format!("SET {}:{key} v", ["a", "b"][key % 2])), Reply::ok());
    }
    let (mut keys, mut path) = (Vec::new(), "/kv?prefix=a%3A&limit=40".to_string());
    loop {
        let page: serde_json::Value = serde_json::from_slice(&get(port, &path).body).unwrap();
        keys.extend(page["keys"].as_array().unwrap().iter().map(|key| key.as_str().unwrap().to_string()));
        let Some(cursor) = page["cursor"].as_str() else { break };
        path = format!("/kv?prefix=a%3A&limit=40&cursor={cursor}");
    }
    keys.sort();
    let count_with_duplicates = keys.len();
    keys.dedup();
    assert_eq!((keys.len(), count_with_duplicates), (250, 250));
    assert!(keys.iter().all(|key| key.starts_with("a%3A")));
}

#[test]
fn access_to_keys_requires_the_password_and_fails_with_503_without_a_quorum() {
    let (mut nodes, http_ports, _dir) =
        start_nodes(3, &["--requirepass", "secret", "--stall-timeout-ms", "800"]);
    let port = http_ports[0];
    assert_eq!((get(port, "/kv/k").status, get(port, "/healthz").status), (401, 200));
    let authorization = "Authorization: Bearer secret";
    assert_eq!(send(port, "PUT", "/kv/k", &[authorization], b"v").status, 204);
    nodes[1].kill();
    nodes[2].kill();
    let rejection = eventually("both peers are considered down", || {
        match send(port, "GET", "/kv/k?mode=strict", &[authorization], b"") {
            response if response.status == 503 => Ok(response),
            response => Err(response),
        }
    });
    assert!(rejection.text().contains("UNAVAILABLE needed 2 alive 1"), "{rejection:?}");
    assert_eq!(send(port, "GET", "/kv/k?consistency=one", &[authorization], b"").text(), "v");
}

#[test]
fn the_web_ui_shows_the_cluster_overview_only_to_authorized_users() {
    let (nodes, http_ports, _dir) = start_nodes(1, &["--requirepass", "secret"]);
    let page = get(http_ports[0], "/");
    assert!(page.header("content-security-policy").unwrap().starts_with("default-src 'none'"));
    let mut admin = nodes[0].client();
    assert_eq!(admin.run("AUTH secret"), Reply::ok());
    assert_eq!(admin.run("ACL SETUSER a on >b ~* +@all -@admin"), Reply::ok());
    let status = |headers: &[&str]| send(http_ports[0], "GET", "/overview", headers, b"").status;
    let authorization = "Authorization: Basic YTpi";
    assert_eq!((status(&[]), status(&[authorization])), (401, 403));
    assert_eq!(admin.run("ACL SETUSER a resetkeys -@all +gyre|overview"), Reply::ok());
    assert_eq!(
        (status(&[authorization]), status(&[authorization, "Sec-Fetch-Site: cross-site"])),
        (200, 403)
    );
}

#[test]
fn a_decommissioned_node_is_not_reported_as_a_down_peer() {
    let (nodes, http_ports, _dir) = start_nodes(2, &["--replication-factor", "1"]);
    let has_peer_metric = || get(http_ports[0], "/metrics").text().contains("gyre_peer_up{");
    assert!(has_peer_metric());
    assert_eq!(nodes[1].client().run("GYRE TOPOLOGY LEAVE"), Reply::ok());
    eventually("the peer is removed from the metrics", || if has_peer_metric() { Err(()) } else { Ok(()) });
}

#[test]
fn the_dashboard_and_alerts_use_only_exported_metrics() {
    let authority_dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::new(authority_dir.path().join("ca"));
    let certificates = authority.tls_flags(&authority.issue("node"));
    let flags = Vec::from_iter(certificates.iter().map(String::as_str).chain([
        "--tls-cluster",
        "yes",
        "--cluster-secret",
        "a secret of the test cluster",
    ]));
    let (nodes, http_ports, _dir) = start_in_datacenters(3, 2, &flags);
    nodes[0].client().run("PING");
    let dashboard_and_alerts =
        concat!(include_str!("../../contrib/grafana.json"), include_str!("../../contrib/alerts.yml"));
    let tokens = dashboard_and_alerts.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let used_metrics: Vec<_> =
        tokens.filter(|token| token.starts_with("gyre_") || token.starts_with("process_")).collect();
    assert!(used_metrics.len() > 20);
    eventually("all metrics are exported", || {
        let metrics = get(http_ports[0], "/metrics");
        let exported_metrics: Vec<_> =
            metrics.text().lines().filter_map(|line| line.split([' ', '{']).next()).collect();
        used_metrics.iter().find(|name| !exported_metrics.contains(name)).map_or(Ok(()), Err)
    });
}

#[test]
fn query_parameters_need_the_permissions_of_the_equivalent_redis_commands() {
    let (nodes, http_ports, _dir) = start_nodes(1, &[]);
    let mut admin = nodes[0].client();
    admin.run("ACL SETUSER a on >b ~k +get +set +del +scan +select|1");
    let authorization = "Authorization: Basic YTpi";
    let status = |method: &str, path: &str| send(http_ports[0], method, path, &[authorization], b"").status;
    for (method, path, success_status) in
        [("PUT", "/kv/k", 204), ("GET", "/kv/k", 200), ("GET", "/kv", 200), ("DELETE", "/kv/k", 204)]
    {
        for (query, expected) in
            [("", success_status), ("?db=1", success_status), ("?db=2", 403), ("?consistency=one", 403)]
        {
            assert_eq!(status(method, &format!("{path}{query}")), expected, "{method} {path}{query}");
        }
    }
    let context = format!("Gyre-Context: {}", get(http_ports[0], "/kv/k").header("gyre-context").unwrap());
    assert_eq!(
        send(http_ports[0], "PUT", "/kv/k", &[authorization, &context], b"").status,
        403,
        "a PUT with a context needs the VC.SET permission"
    );
}

#[test]
fn an_upload_is_authorized_again_when_its_body_has_arrived() {
    let (nodes, http_ports, _dir) = start_nodes(1, &[]);
    let mut admin = nodes[0].client();
    admin.run("ACL SETUSER a on >b ~* &* +@all");
    let mut stream = TcpStream::connect(("127.0.0.1", http_ports[0])).unwrap();
    let head = "PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Basic YTpi\r\nExpect: 100-continue";
    write!(stream, "{head}\r\nContent-Length: 1\r\nConnection: close\r\n\r\n").unwrap();
    // The server sends `100 Continue` once it has authorized the request and is waiting for the body.
    stream.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).unwrap();
    assert_eq!(admin.run("ACL DELUSER a"), Reply::Integer(1));
    stream.write_all(b"v").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    assert_eq!(admin.run("GET k"), Reply::Null);
}

#[test]
fn failed_logins_appear_in_the_acl_log_and_error_codes_from_scripts_stay_out_of_the_metrics() {
    let (nodes, http_ports, _dir) = start_nodes(1, &[]);
    let mut admin = nodes[0].client();
    assert_eq!(send(http_ports[0], "GET", "/kv/k", &["Authorization: Basic YTpi"], b"").status, 401);
    let entry = admin.run("ACL LOG").array().remove(0);
    assert_eq!(
        (entry.field("reason"), entry.field("username")),
        (Some(&Reply::bulk("auth")), Some(&Reply::bulk("a")))
    );
    // A script can return any text as an error code, even a secret. So the metrics must count an unknown code
    // under the label `OTHER`, instead of revealing it.
    assert!(admin.call(&[b"EVAL", b"return {err = 'HUNTER2 leaked'}", b"0"]).error().starts_with("HUNTER2"));
    let metrics = get(http_ports[0], "/metrics");
    assert!(!metrics.text().contains("HUNTER2") && metrics.text().contains("code=\"OTHER\"} 1"));
}

#[test]
fn the_connection_limit_holds_when_many_connections_arrive_at_once() {
    let (nodes, http_ports, _dir) = start_nodes(1, &["--maxclients", "40"]);
    nodes[0].freeze_and_wait();
    let connect = |_| TcpStream::connect(("127.0.0.1", http_ports[0])).unwrap();
    let streams: Vec<TcpStream> = (0..100).map(connect).collect();
    nodes[0].thaw();
    let is_served = |&(mut stream): &&TcpStream| {
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").is_ok()
            && stream.read(&mut [0; 1]).is_ok_and(|bytes| bytes == 1)
    };
    let served_count = streams.iter().filter(is_served).count();
    // The limit on HTTP connections is a quarter of `maxclients`.
    assert!((1..=10).contains(&served_count), "{served_count} connections were served");
}

#[test]
fn unread_key_listings_count_against_the_memory_budget() {
    let (nodes, http_ports, _dir) = start_nodes(1, &[]);
    let script = "for i = 1, 100 do redis.call('set', string.rep('-', 60000) .. i, 1) end";
    assert_eq!(nodes[0].client().call(&[b"EVAL", script.as_bytes(), b"0"]), Reply::Null);
    // Each response lists 6 MB of key names, which take 18 MB once they are percent-encoded. So 60 unread
    // responses would exceed the memory budget of 640 MiB.
    let request = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", http_ports[0])).unwrap();
        stream.write_all(b"GET /kv?limit=1000 HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        stream
    };
    let mut streams: Vec<TcpStream> = (0..60).map(request).collect();
    let status_line = |stream: &mut TcpStream| {
        let mut line = [0; 12];
        stream.read_exact(&mut line).unwrap();
        line
    };
    let rejected_count = streams.iter_mut().map(status_line).filter(|line| line == b"HTTP/1.1 503").count();
    assert!(rejected_count >= 20, "only {rejected_count} requests were rejected");
}
