//! `gyre dev`: a local cluster of real server processes.
//!
//! `gyre dev` starts the nodes, waits for the cluster to bootstrap, prints how to connect, and stops the
//! nodes on exit. It never restarts a node, so the user can kill one and observe the effect. Data and logs
//! are kept for the next run.

mod certificates;
mod child;
mod ready;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::config::{PEER_PORT_OFFSET, memory};
use certificates::DevCertificates;
use child::NodeProcess;

/// Interval at which child processes and signals are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the nodes may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between progress reports while the cluster bootstraps.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Environment variables that are specific to one node, and so are not passed to the child processes.
pub(crate) const PER_NODE_VARIABLES: &[&str] = &[
    "GYRE_NODE_ID",
    "GYRE_RACK",
    "GYRE_ANNOUNCE_HOST",
    "GYRE_ANNOUNCE_PORT",
    "GYRE_ANNOUNCE_TLS_PORT",
    "GYRE_ANNOUNCE_PEER_PORT",
    "GYRE_HTTP_PORT",
    "GYRE_TLS_PORT",
    "GYRE_TLS_HTTP_PORT",
    "GYRE_PEER_BIND",
];

/// The environment variable of the `memory` setting. If it is unset, `gyre dev` gives each node an equal
/// share of the machine's memory.
const MEMORY_VARIABLE: &str = "GYRE_MEMORY";

/// The options of `gyre dev`.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// Number of nodes, at least 1.
    pub node_count: u16,
    /// The number of datacenters, each with `node_count` nodes.
    pub datacenter_count: u16,
    /// The one-way delay between datacenters.
    pub wan_delay_ms: u64,
    /// The client port of the first node.
    pub first_port: u16,
    /// The directory for data and logs.
    pub dir: PathBuf,
    /// Whether all ports except HTTP require TLS.
    pub requires_tls: bool,
    /// Additional `gyre server` flags for every node.
    pub server_flags: Vec<String>,
}

/// An error in starting or running a dev cluster.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    /// A required port would exceed 65535.
    #[error(
        "with {nodes} nodes starting at port {port}, a peer port (client port + 10000) would exceed 65535; \
         choose a lower --port"
    )]
    PortOutOfRange {
        nodes: u16,
        /// The client port of the first node.
        port: u16,
    },
    /// A port is in use.
    #[error("port {port}, {purpose} of node {node}, is in use: {source}; choose other ports with --port")]
    PortInUse {
        port: u16,
        purpose: &'static str,
        /// The node's number, starting at 1.
        node: u16,
        source: io::Error,
    },
    /// A file, directory or process cannot be created.
    #[error("cannot {action}: {source}")]
    System { action: String, source: io::Error },
    /// A node exited during startup.
    #[error("node {node} exited during startup ({status}); last lines of {log}:\n{tail}", log = .log.display())]
    NodeExited {
        /// The node's number, starting at 1.
        node: u16,
        status: String,
        log: PathBuf,
        tail: String,
    },
    /// Every node has exited.
    #[error("all nodes have exited")]
    AllExited,
}

/// The ports and directory of one node of a dev cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DevNodeSpec {
    /// The node's number, starting at 1.
    pub(crate) number: u16,
    pub(crate) port: u16,
    pub(crate) peer_port: u16,
    /// Set if there are several.
    pub(crate) datacenter: Option<String>,
    pub(crate) dir: PathBuf,
}

impl DevNodeSpec {
    pub(crate) fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }
}

/// Runs a cluster until SIGINT, SIGTERM or SIGHUP.
///
/// # Errors
/// Fails if the cluster cannot be started, or if all of its nodes exit. Any running nodes are stopped before
/// the error is returned.
pub fn run(options: &DevOptions) -> Result<(), DevError> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).map_err(system_error("handle signals"))?;
    let program = std::env::current_exe().map_err(system_error("find this program"))?;
    let node_specs = node_specs(options)?;
    check_ports(&node_specs)?;
    let tls = options.requires_tls.then(|| DevCertificates::generate_if_missing(&options.dir)).transpose();
    let tls = tls.map_err(system_error("generate certificates"))?;
    let memory = std::env::var_os(MEMORY_VARIABLE)
        .unwrap_or_else(|| memory::default_bytes_per_node(node_specs.len()).to_string().into());
    let mut nodes = Vec::new();
    let start_result = node_specs.iter().try_for_each(|spec| {
        let arguments = server_arguments(options, &node_specs, spec, tls.as_ref());
        NodeProcess::start(&program, spec, &arguments, &memory).map(|node| nodes.push(node))
    });
    let result = start_result.and_then(|()| supervise(&mut nodes, &node_specs, tls.as_ref(), &mut signals));
    stop(&mut nodes, &mut signals);
    result
}

/// Converts an I/O error to the failure of `action`.
fn system_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> DevError {
    |source| DevError::System { action: action.into(), source }
}

fn node_specs(options: &DevOptions) -> Result<Vec<DevNodeSpec>, DevError> {
    let out_of_range = || DevError::PortOutOfRange { nodes: options.node_count, port: options.first_port };
    let dir =
        std::path::absolute(&options.dir).map_err(system_error(format!("find {}", options.dir.display())))?;
    let spec_at = |index: u16| {
        let port = options.first_port.checked_add(index).ok_or_else(out_of_range)?;
        let peer_port = port.checked_add(PEER_PORT_OFFSET).ok_or_else(out_of_range)?;
        let number = index + 1;
        let datacenter =
            (options.datacenter_count > 1).then(|| format!("dc{}", index / options.node_count + 1));
        Ok(DevNodeSpec { datacenter, number, port, peer_port, dir: dir.join(format!("node-{number}")) })
    };
    (0..options.node_count.saturating_mul(options.datacenter_count)).map(spec_at).collect()
}

/// The command-line arguments with which the node `spec` is started.
fn server_arguments(
    options: &DevOptions,
    node_specs: &[DevNodeSpec],
    spec: &DevNodeSpec,
    tls: Option<&DevCertificates>,
) -> Vec<String> {
    let seeds: Vec<String> = node_specs.iter().map(|spec| format!("127.0.0.1:{}", spec.peer_port)).collect();
    let mut server_arguments: Vec<String> = vec!["server".into()];
    for (flag, value) in [
        ("--dir", spec.dir.display().to_string()),
        ("--bind", "127.0.0.1".into()),
        ("--port", if tls.is_some() { 0 } else { spec.port }.to_string()),
        ("--peer-port", spec.peer_port.to_string()),
        ("--seeds", seeds.join(",")),
    ] {
        // A single node needs no seeds.
        if flag != "--seeds" || node_specs.len() > 1 {
            server_arguments.extend([flag.into(), value]);
        }
    }
    if let Some(name) = &spec.datacenter {
        server_arguments.extend(
            ["--datacenter", name, "--wan-delay-ms", &options.wan_delay_ms.to_string()].map(String::from),
        );
    }
    if let Some(tls) = tls {
        server_arguments.extend(tls.server_flags(spec.port));
    }
    server_arguments.extend(options.server_flags.iter().cloned());
    server_arguments
}

/// Checks that every port can be bound, before any node is started.
fn check_ports(node_specs: &[DevNodeSpec]) -> Result<(), DevError> {
    for spec in node_specs {
        for (port, purpose) in [(spec.port, "the client port"), (spec.peer_port, "the peer port")] {
            let node = spec.number;
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|source| DevError::PortInUse {
                port,
                purpose,
                node,
                source,
            })?;
        }
    }
    Ok(())
}

/// Waits for the cluster to bootstrap, and then until a signal arrives or all nodes have exited.
fn supervise(
    nodes: &mut [NodeProcess],
    node_specs: &[DevNodeSpec],
    tls: Option<&DevCertificates>,
    signals: &mut Signals,
) -> Result<(), DevError> {
    if !wait_for_bootstrap(nodes, node_specs, tls, signals)? {
        return Ok(());
    }
    print(&connection_instructions(node_specs, tls));
    let mut exited_nodes = BTreeSet::new();
    while signals.pending().next().is_none() {
        for node in nodes.iter_mut() {
            if let Some(status) = node.exit_status()
                && exited_nodes.insert(node.spec.number)
            {
                let (number, log) = (node.spec.number, node.spec.log_path());
                print(&format!(
                    "Node {number} (port {}) has exited: {status}. Its log: {}\n",
                    node.spec.port,
                    log.display()
                ));
            }
        }
        if exited_nodes.len() == nodes.len() {
            return Err(DevError::AllExited);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits for the cluster to bootstrap. Returns `false` if a signal arrives first.
fn wait_for_bootstrap(
    nodes: &mut [NodeProcess],
    node_specs: &[DevNodeSpec],
    tls: Option<&DevCertificates>,
    signals: &mut Signals,
) -> Result<bool, DevError> {
    print(&format!("Starting {} nodes, logs in {}\n", node_specs.len(), log_pattern(node_specs)));
    let started = Instant::now();
    let mut next_report_after = REPORT_INTERVAL;
    let mut unready_nodes: Vec<(&DevNodeSpec, String)> =
        node_specs.iter().map(|spec| (spec, String::from("starting"))).collect();
    while signals.pending().next().is_none() {
        for node in nodes.iter_mut() {
            if let Some(status) = node.exit_status() {
                let (number, log) = (node.spec.number, node.spec.log_path());
                return Err(DevError::NodeExited { node: number, status, tail: child::tail(&log), log });
            }
        }
        unready_nodes.retain_mut(|(spec, reason)| match ready::check(spec.port, tls, node_specs.len()) {
            Ok(()) => {
                print(&format!("Node {} on port {} has joined the ring\n", spec.number, spec.port));
                false
            }
            Err(latest_reason) => {
                *reason = latest_reason;
                true
            }
        });
        if unready_nodes.is_empty() {
            return Ok(true);
        }
        if started.elapsed() >= next_report_after {
            next_report_after += REPORT_INTERVAL;
            for (spec, reason) in &unready_nodes {
                print(&format!("Still waiting for node {} on port {}: {reason}\n", spec.number, spec.port));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Stops all nodes: sends them SIGTERM, waits up to [`STOP_TIMEOUT`], and then kills those that are still
/// running. If `gyre dev` receives a signal in the meantime, such as a second Ctrl-C, it kills the remaining
/// nodes immediately.
fn stop(nodes: &mut [NodeProcess], signals: &mut Signals) {
    let running_count =
        nodes.iter_mut().filter_map(|node| node.exit_status().is_none().then_some(())).count();
    if running_count == 0 {
        return;
    }
    print(&format!("Stopping the running nodes ({running_count})\n"));
    nodes.iter_mut().for_each(NodeProcess::terminate);
    let started = Instant::now();
    while started.elapsed() < STOP_TIMEOUT && signals.pending().next().is_none() {
        if nodes.iter_mut().all(|node| node.exit_status().is_some()) {
            print("Stopped. The data is kept for the next run\n");
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    for node in nodes.iter_mut().filter_map(|node| node.exit_status().is_none().then_some(node)) {
        print(&format!("Node {} did not stop in time and was killed\n", node.spec.number));
        node.kill();
    }
}

fn connection_instructions(node_specs: &[DevNodeSpec], tls: Option<&DevCertificates>) -> String {
    let tls = tls.map(DevCertificates::client_flags).unwrap_or_default();
    let mut text = String::from("\nThe cluster is ready. Any node serves any key:\n");
    for spec in node_specs {
        let datacenter = spec.datacenter.as_ref().map(|name| format!(" in {name}")).unwrap_or_default();
        text += &format!("  redis-cli{tls} -p {:<5}   node {}{datacenter}\n", spec.port, spec.number);
    }
    let port = node_specs.first().map_or(6379, |spec| spec.port);
    text += &format!("Nodes and ring:  gyre status{tls} --port {port}   gyre ring{tls} --port {port}\n");
    text += "Ctrl-C stops all nodes. Kill one node to see that the others keep serving.\n\n";
    text
}

fn log_pattern(node_specs: &[DevNodeSpec]) -> String {
    let parent = node_specs.first().and_then(|spec| spec.dir.parent()).unwrap_or(Path::new("."));
    parent.join("node-*").join("log").display().to_string()
}

/// Prints to standard output. Ignores errors, so that a closed pipe does not stop the cluster.
fn print(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(node_count: u16, first_port: u16) -> DevOptions {
        DevOptions {
            datacenter_count: 1,
            wan_delay_ms: 0,
            node_count,
            first_port,
            dir: "/d".into(),
            requires_tls: false,
            server_flags: vec!["--log-level".into(), "debug".into()],
        }
    }

    #[test]
    fn nodes_get_consecutive_ports_and_the_same_seeds() {
        let options = options(3, 7000);
        let node_specs = node_specs(&options).unwrap();
        assert_eq!(
            node_specs[2],
            DevNodeSpec {
                datacenter: None,
                number: 3,
                port: 7002,
                peer_port: 17002,
                dir: "/d/node-3".into()
            }
        );
        let line = server_arguments(&options, &node_specs, &node_specs[1], None).join(" ");
        assert_eq!(
            line,
            "server --dir /d/node-2 --bind 127.0.0.1 --port 7001 --peer-port 17001 \
             --seeds 127.0.0.1:17000,127.0.0.1:17001,127.0.0.1:17002 --log-level debug"
        );
    }

    #[test]
    fn a_single_node_has_no_seeds() {
        let options = options(1, 7000);
        let node_specs = node_specs(&options).unwrap();
        assert!(
            !server_arguments(&options, &node_specs, &node_specs[0], None).contains(&"--seeds".to_string())
        );
    }

    #[test]
    fn ports_above_65535_are_rejected() {
        assert!(node_specs(&options(3, 55_533)).is_ok());
        assert!(matches!(node_specs(&options(3, 55_534)), Err(DevError::PortOutOfRange { .. })));
        assert!(matches!(node_specs(&options(3, 65_535)), Err(DevError::PortOutOfRange { .. })));
    }

    #[test]
    fn a_port_in_use_is_reported_with_its_node() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let spec = DevNodeSpec { datacenter: None, number: 2, port, peer_port: 0, dir: "/d".into() };
        let error = check_ports(&[spec]).unwrap_err().to_string();
        assert!(error.starts_with(&format!("port {port}, the client port of node 2, is in use")), "{error}");
    }

    #[test]
    fn the_connection_instructions_list_every_port() {
        let node_specs = node_specs(&options(3, 7000)).unwrap();
        let text = connection_instructions(&node_specs, None);
        for port in 7000..7003 {
            assert!(text.contains(&format!("redis-cli -p {port}")), "{text}");
        }
        assert!(text.contains("gyre status --port 7000"));
        assert_eq!(log_pattern(&node_specs), "/d/node-*/log");
    }
}
