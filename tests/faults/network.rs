//! A per-test network of Linux namespaces, whose links can be cut, delayed or made lossy.
//!
//! Each node gets a namespace with one network device and its own address: 198.18.n.1, 198.18.n.2 and so on,
//! where n identifies the network. RFC 2544 reserves these addresses for benchmarks. The test process is also
//! a host on the network, and the clients that it runs can reach every node, regardless of faults between the
//! nodes.

use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::support::{Cluster, Node};
use crate::switch::{LinkCondition, Switch, tun_device};

/// The last byte of the test process's address.
const CLIENT_HOST_BYTE: u8 = 254;
/// A namespace and its device are named `gy<process>-<network>-<host>`. The prefix is short because Linux
/// limits device names to 15 bytes.
const NAME_PREFIX: &str = "gy";

/// One namespace per node, and the switch that connects them.
pub(crate) struct Network {
    subnet: u8,
    namespaces: Vec<String>,
    /// The device in this process's own namespace.
    own_device: String,
    switch: Switch,
}

impl Network {
    /// Creates a network for `node_count` nodes. Prints a warning and returns `None` if the system does not
    /// allow the namespaces or their devices to be created.
    pub(crate) fn start(node_count: usize) -> Option<Network> {
        remove_leftovers();
        match Network::try_start(node_count) {
            Ok(network) => Some(network),
            Err(reason) => {
                let name = std::thread::current().name().unwrap_or_default().to_string();
                // Write to standard error directly, so that the test harness does not hide the warning.
                let _ = writeln!(
                    io::stderr(),
                    "\n*** SKIPPED {name}: cannot create network namespaces ({reason}).\n*** This test requires Linux, \
                     root (CAP_NET_ADMIN, CAP_SYS_ADMIN), /dev/net/tun and the program `ip` (iproute2).\n"
                );
                None
            }
        }
    }

    fn try_start(node_count: usize) -> Result<Network, String> {
        static NEXT_NETWORK_NUMBER: AtomicU8 = AtomicU8::new(0);
        let network_number = NEXT_NETWORK_NUMBER.fetch_add(1, Ordering::Relaxed);
        let process_id = std::process::id();
        // Derive the subnet from the process ID, so that two concurrent test runs are unlikely to use the
        // same one.
        let subnet = (process_id as u8).wrapping_mul(17).wrapping_add(network_number);
        let name = |host: usize| format!("{NAME_PREFIX}{process_id}-{network_number}-{host}");
        let device =
            |name: &str| tun_device(name).map_err(|error| format!("cannot create a TUN device: {error}"));
        let mut guard = NamespaceGuard::default();
        let mut devices = Vec::new();
        for host in 0..node_count {
            let name = &name(host);
            guard.create(name)?;
            devices.push(device(name)?);
            ip(&["link", "set", name, "netns", name])?;
            let address = format!("{}/24", address(subnet, host_byte(host)));
            ip(&["-n", name, "address", "add", &address, "dev", name])?;
            ip(&["-n", name, "link", "set", name, "up"])?;
            ip(&["-n", name, "link", "set", "lo", "up"])?;
        }
        let own_device = name(node_count);
        devices.push(device(&own_device)?);
        let own_address = format!("{}/24", address(subnet, CLIENT_HOST_BYTE));
        ip(&["address", "add", &own_address, "dev", &own_device])?;
        ip(&["link", "set", &own_device, "up"])?;
        let switch = Switch::start(devices, move |[.., third_byte, last_byte]| match last_byte {
            _ if third_byte != subnet => None,
            CLIENT_HOST_BYTE => Some(node_count),
            last_byte => usize::from(last_byte).checked_sub(1).filter(|host| *host < node_count),
        });
        Ok(Network { subnet, namespaces: std::mem::take(&mut guard.0), own_device, switch })
    }

    /// Starts a cluster with one node in each namespace, all with `flags`, and waits for it to bootstrap.
    pub(crate) fn cluster(&self, flags: &[&str]) -> Cluster {
        self.datacenters(self.namespaces.len(), flags)
    }

    /// Like [`Network::cluster`], with `size` consecutive nodes in each datacenter.
    pub(crate) fn datacenters(&self, size: usize, flags: &[&str]) -> Cluster {
        let required_flags = ["--cluster-secret", "between namespaces", "--protected-mode", "no"];
        Cluster::start_with_node_factory(
            self.namespaces.len(),
            &[&required_flags, flags].concat(),
            |index, dir: &Path, name: &str| {
                Node::in_namespace(&self.namespaces[index], address(self.subnet, host_byte(index)), dir, name)
                    .in_datacenter(index / size)
            },
        )
    }

    /// Applies `condition` to packets from the nodes in `from` to the nodes in `to`.
    pub(crate) fn set_condition(&self, from: &[usize], to: &[usize], condition: LinkCondition) {
        for from in from {
            for to in to.iter().filter(|to| *to != from) {
                self.switch.set_condition(*from, *to, condition);
            }
        }
    }

    /// Drops all packets, in both directions, between the nodes in `side_a` and the nodes in `side_b`.
    pub(crate) fn cut(&self, side_a: &[usize], side_b: &[usize]) {
        self.cut_one_way(side_a, side_b);
        self.cut_one_way(side_b, side_a);
    }

    /// Drops all packets from the nodes in `from` to the nodes in `to`.
    pub(crate) fn cut_one_way(&self, from: &[usize], to: &[usize]) {
        self.set_condition(from, to, LinkCondition { is_cut: true, ..LinkCondition::default() });
    }

    /// Applies `condition` between every pair of nodes.
    pub(crate) fn set_condition_on_all_links(&self, condition: LinkCondition) {
        let nodes: Vec<usize> = (0..self.namespaces.len()).collect();
        self.set_condition(&nodes, &nodes, condition);
    }

    /// Removes all network faults.
    pub(crate) fn heal(&self) {
        self.set_condition_on_all_links(LinkCondition::default());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // The nodes have already stopped. The switch's threads are blocked in reads from the devices. Delete
        // the devices before stopping the switch, so that those reads fail and the threads can exit.
        for name in &self.namespaces {
            log_cleanup_error(&ip(&["-n", name, "link", "delete", name]));
            log_cleanup_error(&ip(&["netns", "delete", name]));
        }
        log_cleanup_error(&ip(&["link", "delete", &self.own_device]));
        self.switch.stop();
    }
}

/// The namespaces created so far, which are deleted if the rest of the setup fails. Devices need no such
/// guard, because the kernel deletes a device when its file is closed.
#[derive(Default)]
struct NamespaceGuard(Vec<String>);

impl NamespaceGuard {
    fn create(&mut self, name: &str) -> Result<(), String> {
        ip(&["netns", "add", name])?;
        self.0.push(name.to_string());
        Ok(())
    }
}

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        for namespace in &self.0 {
            log_cleanup_error(&ip(&["netns", "delete", namespace]));
        }
    }
}

fn address(subnet: u8, host: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(198, 18, subnet, host))
}

/// The last byte of the address of the node with index `host`.
fn host_byte(host: usize) -> u8 {
    u8::try_from(host + 1).unwrap()
}

/// Runs `ip` with `arguments` and returns its output.
fn ip(arguments: &[&str]) -> Result<String, String> {
    let output = Command::new("ip").args(arguments).output().map_err(|error| format!("ip: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("ip {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
}

fn log_cleanup_error(result: &Result<String, String>) {
    if let Err(error) = result {
        eprintln!("cleanup failed: {error}");
    }
}

/// Removes the namespaces that killed test processes have left behind.
fn remove_leftovers() {
    let Ok(list) = ip(&["netns", "list"]) else { return };
    let names = list.lines().filter_map(|line| line.split_whitespace().next());
    for name in names {
        let process_id = name.strip_prefix(NAME_PREFIX).and_then(|rest| rest.split('-').next());
        let is_test_namespace =
            process_id.is_some_and(|id| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit()));
        if is_test_namespace && process_id.is_some_and(|id| fs::metadata(format!("/proc/{id}")).is_err()) {
            log_cleanup_error(&ip(&["netns", "delete", name]));
        }
    }
}
