//! The operator interface: settings, status, metrics and `gyre dev`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Client, Cluster, Node, Reply, eventually, eventually_equals, node, ports};

/// Runs `gyre server` with a configuration file that contains `config_text`, with the command-line arguments
/// `flags`, and with the environment variables `variables`. The server must fail to start. Returns its error
/// output.
fn startup_error(config_text: &str, flags: &[&str], variables: &[(&str, &str)]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("gyre.toml");
    fs::write(&path, config_text).unwrap();
    let mut command = node::gyre();
    command.arg("server").arg("--config").arg(&path).arg("--dir").arg(dir.path().join("data"));
    let output = command.args(flags).envs(variables.iter().copied()).output().unwrap();
    assert!(!output.status.success());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn an_invalid_setting_is_rejected_with_an_error_that_names_it() {
    let text = startup_error("prot = 7000\n", &[], &[]);
    assert!(text.contains("prot in ") && text.contains("did you mean port?"), "{text}");
    let text = startup_error("appendfsync = \"sometimes\"\n", &[], &[]);
    assert!(
        text.contains("appendfsync") && text.contains("sometimes") && text.contains("everysec"),
        "{text}"
    );
    let text = startup_error("", &[], &[("GYRE_NO_SUCH", "1")]);
    assert!(text.contains("GYRE_NO_SUCH"), "{text}");
    let text = startup_error("", &["--port", "many"], &[]);
    assert!(text.contains("--port") && text.contains("many"), "{text}");
    let text = startup_error("port = 7000\npeer-port = 7000\n", &[], &[]);
    assert!(text.contains("port and peer-port are both 7000"), "{text}");
    let text = startup_error("", &["--seeds", "192.0.2.1:16379"], &[]);
    assert!(text.contains("cluster-secret"), "{text}");
}

#[test]
fn an_unusable_directory_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let (file, conflicting_dir) = (dir.path().join("file"), dir.path().join("taken"));
    fs::write(&file, "").unwrap();
    fs::create_dir(&conflicting_dir).unwrap();
    fs::write(conflicting_dir.join("store"), "").unwrap();
    for (data, expected_path) in
        [(file.join("data"), file.join("data")), (conflicting_dir.clone(), conflicting_dir.join("store"))]
    {
        let ports = [ports::find_free(), ports::find_free()].map(|port| port.to_string());
        let mut command = node::gyre();
        command.args(["server", "--port", &ports[0], "--peer-port", &ports[1], "--dir"]).arg(data);
        let output = command.output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && text.contains(expected_path.to_str().unwrap()), "{text}");
    }
}

#[test]
fn the_store_of_a_node_is_rejected_as_a_data_directory() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].kill();
    let ports = [ports::find_free(), ports::find_free()].map(|port| port.to_string());
    let mut command = node::gyre();
    command
        .args(["server", "--port", &ports[0], "--peer-port", &ports[1], "--dir"])
        .arg(cluster.nodes[0].store_dir());
    assert!(String::from_utf8(command.output().unwrap().stderr).unwrap().contains("parent directory"));
}

#[test]
fn a_port_in_the_host_option_is_rejected_with_advice() {
    for host in ["127.0.0.1:6379", "[::1]:6379", "redis://127.0.0.1:6379"] {
        let output = node::gyre().args(["status", "--host", host]).output().unwrap();
        assert!(String::from_utf8(output.stderr).unwrap().contains("with --port"), "{host}");
    }
}

#[test]
fn settings_come_from_the_file_and_flags_and_can_be_changed_at_run_time() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("gyre.toml");
    fs::write(&file, "# kept\nslowlog-max-len = 11\ntimeout = 22\n").unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.start(&["--config", file.to_str().unwrap(), "--timeout", "33"]);
    let mut client = node.client_when_ready();
    let mut config_get = |name: &str| client.run(&format!("CONFIG GET {name}")).array().pop().unwrap().text();
    assert_eq!(
        (config_get("slowlog-max-len"), config_get("timeout"), config_get("appendonly")),
        ("11".into(), "33".into(), "yes".into())
    );
    assert_eq!(client.run("CONFIG SET slowlog-max-len 44"), Reply::ok());
    assert_eq!(client.run("CONFIG REWRITE"), Reply::ok());
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("# kept") && text.contains("slowlog-max-len = 44"), "{text}");
}

#[test]
fn a_node_listens_on_every_address_it_is_given() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    // The last address is in a range reserved for documentation, so it cannot be bound on any machine. As in
    // Redis, the prefix `-` makes an address optional.
    node.start(&["--bind", "127.0.0.1 127.0.0.2 -192.0.2.1"]);
    node.client_when_ready();
    for host in ["127.0.0.1", "127.0.0.2"] {
        assert_eq!(Client::try_connect((host, node.port)).unwrap().run("PING"), Reply::Simple("PONG".into()));
    }
    let text =
        startup_error("", &["--bind", "127.0.0.1 192.0.2.1", "--port", &ports::find_free().to_string()], &[]);
    assert!(text.contains("192.0.2.1") && text.contains("`port`"), "{text}");
}

#[test]
fn a_node_keeps_running_after_sighup() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].send_sighup();
    cluster.nodes[0].wait_for_log("SIGHUP");
    assert_eq!(cluster.client(0).run("PING"), Reply::Simple("PONG".into()));
    assert!(cluster.nodes[0].terminate().success());
}

#[test]
fn an_idle_worker_thread_rarely_wakes_up() {
    let cluster = Cluster::start(1);
    for mut client in [cluster.client(0), cluster.client(0)] {
        assert_eq!(client.run("SET k v"), Reply::ok());
        assert_eq!(client.run("INCR n").error(), "");
    }
    let wakeups = || cluster.nodes[0].context_switches("gyre-worker-1");
    let (started, wakeups_before) = (Instant::now(), wakeups());
    thread::sleep(Duration::from_secs(2));
    let wakeups_per_second = (wakeups() - wakeups_before) / started.elapsed().as_secs();
    assert!(wakeups_per_second < 50, "the worker wakes up {wakeups_per_second} times per second");
}

#[test]
fn clients_cannot_use_up_the_file_descriptors_that_the_store_needs() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "node");
    node.limit_open_files(128, 700);
    node.start(&["--requirepass", "p"]);
    let mut client = node.client_when_ready();
    client.run("AUTH p");
    // Of the 700 descriptors, 256 are reserved for SST files, and 256 for peer connections and other uses. A
    // quarter of the remaining 188 descriptors is reserved for HTTP connections, which leaves 141 for Redis
    // clients.
    assert_eq!(
        client.run("CONFIG GET maxclients").array()[1],
        Reply::bulk("141"),
        "`maxclients` must be reduced to fit the limit on open files"
    );
    node.wait_for_log("maxclients has been reduced from 10000 to 141");
    let reply = client.run("CONFIG SET maxclients 142");
    assert!(reply.error().ends_with("try with 141"), "{reply:?}");

    let idle_clients: Vec<Client> = (0..600).map(|_| node.client()).collect();
    let rejection = node.client().read_until_close().unwrap();
    assert_eq!(rejection, b"-ERR max number of clients reached\r\n");
    // Force the store to write SST files and open them for reading.
    for round in 0..20 {
        for key in 0..20 {
            let value = vec![b'v'; 1 << 20];
            assert_eq!(client.call(&[b"SET", format!("{key}").as_bytes(), &value]), Reply::ok(), "{round}");
        }
    }
    assert_eq!(client.run("STRLEN 7"), Reply::Integer(1 << 20));
    drop(idle_clients);
    eventually_equals("new clients are accepted again", &Reply::ok(), || {
        node.client().try_run("AUTH p").unwrap_or(Reply::Null)
    });
}

/// Sends an HTTP GET request and returns the status line and body of the response.
pub(crate) fn http_get(port: u16, path: &str) -> Result<(String, String), String> {
    let request = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: gyre\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    let response = request().map_err(|error| error.to_string())?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("no body")?;
    Ok((head.lines().next().unwrap_or_default().to_string(), body.to_string()))
}

#[test]
fn a_client_that_is_running_the_wait_command_counts_as_blocked() {
    let cluster = Cluster::start(1);
    let (mut waiting_client, mut client) = (cluster.client(0), cluster.client(0));
    assert_eq!(waiting_client.run("SET k v"), Reply::ok());
    waiting_client.send_raw(b"WAIT 7 2000\r\n").unwrap();
    let wait_for_blocked_clients = |client: &mut Client, count: u32| {
        eventually("blocked_clients is updated", || {
            let info = client.run("INFO clients").text();
            if info.contains(&format!("blocked_clients:{count}\r\n")) { Ok(()) } else { Err(info) }
        });
    };
    wait_for_blocked_clients(&mut client, 1);
    assert_eq!(waiting_client.receive().unwrap(), Reply::Integer(1));
    wait_for_blocked_clients(&mut client, 0);
}

#[test]
fn health_and_metrics_are_served_over_http() {
    let dir = tempfile::tempdir().unwrap();
    let http_port = ports::find_free();
    let http_port_text = http_port.to_string();
    let mut nodes = [Node::new(dir.path(), "early"), Node::new(dir.path(), "late")];
    let seeds = crate::support::cluster::seeds(&nodes);
    nodes[0].start(&["--seeds", &seeds, "--http-port", &http_port_text]);
    let (status, body) = eventually("the node responds over HTTP", || http_get(http_port, "/healthz"));
    assert!(
        status.contains(" 503 ") && body.starts_with("bootstrapping: the cluster is still bootstrapping"),
        "{status} {body}"
    );
    nodes[1].start(&["--seeds", &seeds]);
    eventually("the node is healthy", || match http_get(http_port, "/healthz") {
        Ok((status, _)) if status.contains(" 200 ") => Ok(()),
        other => Err(other),
    });
    let mut client = nodes[0].client();
    eventually_equals("the node serves requests", &Reply::ok(), || client.run("SET k v"));
    client.run("GET k");
    let (status, body) = http_get(http_port, "/metrics").unwrap();
    assert!(status.contains(" 200 "), "{status}");
    for line in ["gyre_ring_bootstrapped 1", "gyre_ring_members 2", "gyre_commands_total{command=\"get\"} 1"]
    {
        assert!(body.lines().any(|exported_line| exported_line == line), "no {line} in\n{body}");
    }
}

#[test]
fn hot_keys_are_reported() {
    let cluster = Cluster::start(3);
    let mut clients = cluster.clients();
    assert_eq!(clients[0].run("SET viral twelve-bytes"), Reply::ok());
    for round in 0..2_000 {
        clients[round % 3].run("GET viral");
        clients[round % 3].run(&format!("SET once:{round} v"));
    }
    let hot_keys = cluster.nodes[1].run_cli_json(&["hot"]);
    let hottest_key = &hot_keys[0];
    assert_eq!((&hottest_key["key"], &hottest_key["db"]), (&"viral".into(), &0.into()), "{hot_keys}");
    let number = |name: &str| hottest_key[name].as_u64().unwrap();
    let (reads, writes) = (number("reads-per-second"), number("writes-per-second"));
    // Each read or write of the key transfers its 12-byte value.
    assert!(reads > 0 && number("bytes-per-second") == (reads + writes) * 12, "{hot_keys}");
}

#[test]
fn gyre_status_and_gyre_ring_describe_the_cluster() {
    let mut cluster = Cluster::start(3);
    let status = cluster.nodes[1].run_cli_json(&["status"]);
    assert_eq!((&status["state"], &status["replication-factor"]), (&"ok".into(), &3.into()));
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    assert!(nodes.iter().all(|node| node["up"] == true && node["state"] == "active"), "{status}");

    let ring = cluster.nodes[1].run_cli_json(&["ring"]);
    let mut next_slot = 0;
    for range in ring["ranges"].as_array().unwrap() {
        assert_eq!(range["first-slot"], next_slot);
        assert_eq!(range["replicas"].as_array().unwrap().len(), 3);
        next_slot = range["last-slot"].as_i64().unwrap() + 1;
    }
    assert_eq!(next_slot, 16384);

    cluster.nodes[2].kill();
    // `gyre status` marks a node with `DN` if it is down, and with `UN` if it is up.
    let down_prefix = format!("DN  127.0.0.1:{}", cluster.nodes[2].port);
    let output_of = |command| String::from_utf8(cluster.nodes[1].run_cli(&[command]).stdout).unwrap();
    eventually("the dead node is shown", || {
        let text = output_of("status");
        if text.lines().any(|line| line.starts_with(&down_prefix)) { Ok(()) } else { Err(text) }
    });
    assert!(output_of("ring").contains("PRIMARY"));
}

#[test]
fn gyre_replicas_reports_the_state_of_each_replica() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.run("SET k first");
    cluster.nodes[2].kill();
    cluster.wait_until_marked_down(&[2]);
    client.run("SET k second EX 1000");
    let dead_address = Reply::bulk(&cluster.nodes[2].address().to_string());
    let report = client.run("GYRE REPLICAS k");
    assert_eq!(report.field("agree"), Some(&Reply::Integer(0)));
    let replicas = report.field("replicas").unwrap().clone().array();
    assert_eq!(replicas.len(), 3);
    let versions: BTreeSet<_> =
        replicas.iter().map(|replica| replica.field("version").unwrap().clone()).collect();
    assert_eq!(
        versions.len(),
        2,
        "the two live replicas must report the same version, and the dead replica no version: {report:?}"
    );
    for replica in &replicas {
        let (state, bytes) = match replica.field("address") == Some(&dead_address) {
            true => (Reply::bulk("unresponsive"), Reply::Null),
            false => (Reply::bulk("live"), Reply::Integer(6)),
        };
        assert_eq!((replica.field("state"), replica.field("bytes")), (Some(&state), Some(&bytes)));
    }
    cluster.nodes[2].restart();
    cluster.wait_until_ready();
    client.run("CONSISTENCY READ ALL");
    assert_eq!(client.run("GET k"), Reply::bulk("second"));
    eventually_equals("all replicas have the newest version", &Some(Reply::Integer(1)), || {
        client.run("GYRE REPLICAS k").field("agree").cloned()
    });
}

/// A `gyre dev` process. When this value is dropped, the process is shut down gracefully, so that its nodes
/// stop too.
struct DevCluster(Child);

impl Drop for DevCluster {
    fn drop(&mut self) {
        if self.0.try_wait().unwrap().is_none() {
            // On SIGTERM, `gyre dev` stops its nodes. SIGKILL would leave them running.
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
            let _ = self.0.wait();
        }
    }
}

impl DevCluster {
    /// Runs `gyre dev` with `flags` and three nodes, on consecutive ports starting at `first_port`. Returns
    /// the process and the connection instructions that it printed.
    fn start(dir: &Path, first_port: u16, flags: &[&str]) -> (DevCluster, String) {
        let mut command = node::gyre();
        command.args(["dev", "--nodes", "3", "--port", &first_port.to_string(), "--dir"]).arg(dir);
        command.args(flags).args(["--", "--workers", "1"]);
        let mut dev = DevCluster(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(dev.0.stdout.take().unwrap()).lines().map(Result::unwrap);
        let instructions =
            lines.skip_while(|line| !line.contains("redis-cli")).take(4).collect::<Vec<_>>().join("\n");
        assert!(
            instructions.contains(&format!("-p {first_port}")),
            "missing connection instructions: {instructions}"
        );
        (dev, instructions)
    }
}

#[test]
fn gyre_dev_runs_a_cluster_until_it_is_interrupted_and_keeps_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let first_port = ports::find_free_range(3);
    let (mut dev, _) = DevCluster::start(dir.path(), first_port, &[]);
    assert_eq!(Client::connect(first_port).run("SET k v"), Reply::ok());
    assert_eq!(Client::connect(first_port + 2).run("GET k"), Reply::bulk("v"));
    kill_process(Pid::from_child(&dev.0), Signal::INT).unwrap();
    let status = eventually("gyre dev exits", || dev.0.try_wait().unwrap().ok_or("still running"));
    assert!(status.success(), "{status}");
    assert!((first_port..first_port + 3).all(|port| Client::try_connect(("127.0.0.1", port)).is_err()));

    let _dev = DevCluster::start(dir.path(), first_port, &[]);
    assert_eq!(Client::connect(first_port + 1).run("GET k"), Reply::bulk("v"));
}

#[test]
fn gyre_dev_with_tls_prints_working_connection_flags() {
    let dir = tempfile::tempdir().unwrap();
    let first_port = ports::find_free_range(3);
    let (_dev, instructions) = DevCluster::start(dir.path(), first_port, &["--tls"]);
    let line = instructions.lines().last().unwrap();
    let args = line.split("gyre status ").nth(1).unwrap().split("  ").next().unwrap();
    let run_subcommand = |command: &str| {
        let output = node::gyre().arg(command).args(args.split(' ')).output().unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let status = run_subcommand("status");
    assert_eq!(status.matches("UN ").count(), 3, "{status}");
    // `gyre hot` connects to every node, so its success shows that the printed flags work for all nodes.
    run_subcommand("hot");
    assert!(Client::connect(first_port).try_run("PING").is_err());
}

#[test]
fn the_first_client_of_a_restarted_node_gets_the_settings_that_changed_while_it_was_down() {
    let mut cluster = Cluster::start(3);
    for mode in ["STRICT", "SLOPPY"].repeat(3) {
        cluster.nodes[2].kill();
        assert_eq!(cluster.client(0).run(&format!("CONFIG SET quorum-mode {mode}")), Reply::ok());
        cluster.nodes[2].restart();
        let levels = cluster.nodes[2].client_when_listening().run("CONSISTENCY");
        assert_eq!(levels.array().pop().unwrap().text(), mode);
    }
}

#[test]
fn a_cluster_wide_setting_reaches_every_node_and_survives_restarts() {
    let mut cluster = Cluster::start_with(3, &["--quorum-mode", "sloppy"]);
    let get =
        |client: &mut Client, name: &str| client.run(&format!("CONFIG GET {name}")).array().remove(1).text();
    cluster.nodes[2].kill();
    assert_eq!(cluster.client(0).run("CONFIG SET QUORUM-MODE strict maxclients 77"), Reply::ok());
    assert!(cluster.client(0).run("CONFIG SET quorum-mode sloppy timeout soon").error().starts_with("ERR"));
    assert_eq!(get(&mut cluster.client(1), "quorum-mode"), "strict");
    assert_ne!(get(&mut cluster.client(1), "maxclients"), "77");

    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    cluster.nodes[1].restart();
    assert_eq!(get(&mut cluster.nodes[1].client_when_listening(), "quorum-mode"), "strict");

    cluster.nodes[0].restart();
    cluster.nodes[2].restart();
    cluster.add(&[]);
    for node in &mut cluster.nodes[2..] {
        let mut client = node.client_when_ready();
        eventually_equals("the node has the setting", &"strict".to_string(), || {
            get(&mut client, "quorum-mode")
        });
    }
}
